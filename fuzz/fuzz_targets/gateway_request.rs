//! Fuzzes `tenfour_s3::fuzz::request`, which says what must hold.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_s3::fuzz::request(bytes);
});
