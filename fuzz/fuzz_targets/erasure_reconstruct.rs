//! Fuzz target for `tenfour_erasure::fuzz::reconstruct`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_erasure::fuzz::reconstruct(bytes);
});
