//! Fuzz target for `tenfour_access::fuzz::policy`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_access::fuzz::policy(bytes);
});
