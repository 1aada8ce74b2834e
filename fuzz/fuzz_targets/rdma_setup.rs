//! Fuzz target for `tenfour_rdma::fuzz::setup`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_rdma::fuzz::setup(bytes);
});
