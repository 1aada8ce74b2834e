//! Fuzz target for `tenfour_placement::fuzz::map`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_placement::fuzz::map(bytes);
});
