//! Fuzz target for `tenfour_metadata::fuzz::snapshot`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_metadata::fuzz::snapshot(bytes);
});
