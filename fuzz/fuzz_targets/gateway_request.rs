//! Fuzz target for `tenfour_s3::fuzz::request`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_s3::fuzz::request(bytes);
});
