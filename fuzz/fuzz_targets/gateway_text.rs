//! Fuzz target for `tenfour_s3::fuzz::text`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_s3::fuzz::text(bytes);
});
