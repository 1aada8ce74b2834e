//! Fuzz target for `tenfour_types::fuzz::native`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_types::fuzz::native(bytes);
});
