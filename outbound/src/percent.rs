//! Percent-encoding and decoding.

/// Decodes escapes such as `%41`. If `plus_is_space` is set, also decodes `+` as a space, as in
/// query strings. Returns `None` if an escape is malformed or the result is not UTF-8.
pub fn percent_decode(text: &str, plus_is_space: bool) -> Option<String> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        out.push(match byte {
            b'%' => {
                let high = parse_hex_digit(bytes.next()?)?;
                let low = parse_hex_digit(bytes.next()?)?;
                high << 4 | low
            }
            b'+' if plus_is_space => b' ',
            other => other,
        });
    }
    String::from_utf8(out).ok()
}

fn parse_hex_digit(byte: u8) -> Option<u8> {
    char::from(byte)
        .to_digit(16)
        .and_then(|digit| u8::try_from(digit).ok())
}

/// Encodes everything except unreserved characters and slashes, as S3 does for keys in listings
/// (`encoding-type=url`).
pub fn percent_encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~/".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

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
