//! Percent-encoding and decoding.

pub use tenfour_types::sigv4::{encode_path as percent_encode, percent_decode};

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn percent_encoding_round_trips(text in ".*") {
            prop_assert_eq!(percent_decode(&percent_encode(&text), true), Some(text.clone()));
            prop_assert_eq!(percent_decode(&percent_encode(&text), false), Some(text));
        }
    }

    #[test]
    fn malformed_escapes_are_rejected() {
        for malformed_text in ["%", "%4", "%zz", "%+1", "%ff"] {
            assert_eq!(
                percent_decode(malformed_text, false),
                None,
                "{malformed_text}"
            );
        }
    }
}
