//! Fuzz target for `tenfour_types::fuzz::manifests_and_stripe_rows`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    tenfour_types::fuzz::manifests_and_stripe_rows(bytes);
});
