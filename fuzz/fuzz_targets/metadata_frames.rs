//! Fuzz target for `tenfour_metadata::fuzz::frames`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_metadata::fuzz::frames(bytes);
});
