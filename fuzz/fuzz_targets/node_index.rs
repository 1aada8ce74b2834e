//! Fuzz target for `tenfour_node::store::fuzz::index`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_node::store::fuzz::index(bytes);
});
