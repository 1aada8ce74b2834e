//! Fuzz target for `tenfour_metadata::fuzz::marks`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_metadata::fuzz::marks(bytes);
});
