//! Fuzz target for `tenfour_rdma::fuzz::frame`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_rdma::fuzz::frame(bytes);
});
