//! Encodes non-ASCII object metadata in HTTP headers as S3 does, using the "encoded words" of RFC
//! 2047. For example, `ä` becomes `=?UTF-8?B?w6Q=?=`.
//!
//! Objects store the decoded text, whether it arrived as raw UTF-8 or as encoded words. Responses
//! use encoded words, because many SDKs read headers as ASCII or Latin-1.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use std::borrow::Cow;

/// Encodes text for a header. Printable ASCII is unchanged. As in S3, any other text becomes a
/// single encoded word, regardless of its length.
pub fn encode(text: &str) -> Cow<'_, str> {
    if text.bytes().all(|byte| matches!(byte, b'\t' | b' '..=b'~')) {
        return Cow::Borrowed(text);
    }
    Cow::Owned(format!("=?UTF-8?B?{}?=", STANDARD.encode(text)))
}

/// Decodes a header value. Malformed encoded words are left unchanged.
pub fn decode(value: &str) -> Cow<'_, str> {
    if !value.contains("=?") {
        return Cow::Borrowed(value);
    }
    let mut decoded_text = String::with_capacity(value.len());
    let mut rest = value;
    let mut follows_encoded_word = false;
    while !rest.is_empty() {
        let (whitespace, after_whitespace) = split_at_first(rest, |ch| !is_space_or_tab(ch));
        let (token, after_token) = split_at_first(after_whitespace, is_space_or_tab);
        let decoded_word = decode_word(token);
        // Drop the whitespace between two encoded words. It only separates the pieces of a long
        // text that the sender has split.
        if !(follows_encoded_word && decoded_word.is_some()) {
            decoded_text.push_str(whitespace);
        }
        follows_encoded_word = decoded_word.is_some();
        decoded_text.push_str(decoded_word.as_deref().unwrap_or(token));
        rest = after_token;
    }
    Cow::Owned(decoded_text)
}

fn is_space_or_tab(ch: char) -> bool {
    matches!(ch, ' ' | '\t')
}

fn split_at_first(text: &str, predicate: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(predicate).unwrap_or(text.len()))
}

/// Decodes `=?charset?encoding?text?=`. Returns `None` if the word is malformed. Also returns
/// `None` if the decoded text has control characters, because a response header could not carry
/// them.
fn decode_word(token: &str) -> Option<String> {
    let mut fields = token.strip_prefix("=?")?.strip_suffix("?=")?.splitn(3, '?');
    let charset = fields.next()?;
    let encoding = fields.next()?;
    let encoded_text = fields.next()?;
    let bytes = match encoding {
        "B" | "b" => STANDARD.decode(encoded_text).ok()?,
        "Q" | "q" => decode_q_encoding(encoded_text)?,
        _ => return None,
    };
    // The charset may have a language suffix (RFC 2231, section 5).
    let charset = charset
        .split('*')
        .next()
        .unwrap_or_default()
        .to_ascii_lowercase();
    let text = match charset.as_str() {
        "utf-8" | "utf8" | "us-ascii" => String::from_utf8(bytes).ok()?,
        "iso-8859-1" => bytes.into_iter().map(char::from).collect(),
        _ => return None,
    };
    (!text.contains(|ch: char| ch.is_ascii_control())).then_some(text)
}

/// Decodes the Q encoding, as in `caf=C3=A9_noir`.
fn decode_q_encoding(encoded_text: &str) -> Option<Vec<u8>> {
    let mut decoded_bytes = Vec::with_capacity(encoded_text.len());
    let mut encoded_bytes = encoded_text.bytes();
    while let Some(byte) = encoded_bytes.next() {
        decoded_bytes.push(match byte {
            b'=' => {
                let mut next_digit = || char::from(encoded_bytes.next()?).to_digit(16);
                u8::try_from(next_digit()? << 4 | next_digit()?).ok()?
            }
            b'_' => b' ',
            other => other,
        });
    }
    Some(decoded_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn encoded_text_is_ascii_and_round_trips(text in "[^=\\pC]*") {
            let encoded = encode(&text);
            prop_assert!(encoded.is_ascii());
            prop_assert_eq!(decode(&encoded), &*text);
        }

        #[test]
        fn decoded_text_has_no_control_characters(value in "[=?bqUTF8 A-F0-9ä-]*") {
            prop_assert!(!decode(&value).contains(|character: char| character.is_ascii_control()));
        }
    }

    #[test]
    fn ascii_is_not_encoded() {
        for text in ["", "a b", "a\tb", "=?UTF-8?B?w6Q=?=", "100 % ~"] {
            assert_eq!(encode(text), text);
        }
        assert_eq!(encode("ä"), "=?UTF-8?B?w6Q=?=");
    }

    #[test]
    fn b_and_q_encodings_are_decoded() {
        for (header_value, expected_text) in [
            ("=?UTF-8?B?w6Q=?=", "ä"),
            ("=?utf-8?b?w6Q=?=", "ä"),
            ("=?UTF-8?Q?caf=C3=A9_noir?=", "café noir"),
            ("=?iso-8859-1?q?caf=E9?=", "café"),
            ("=?utf-8*en?B?w6Q=?=", "ä"),
            ("=?UTF-8?B?w6Q=?= =?UTF-8?B?w7Y=?=", "äö"),
            ("an =?UTF-8?B?w6Q=?= and  more ", "an ä and  more "),
        ] {
            assert_eq!(decode(header_value), expected_text, "{header_value}");
        }
    }

    #[test]
    fn malformed_encoded_words_are_left_unchanged() {
        for value in [
            "=?",
            "=??=",
            "=?UTF-8?B?w6Q?=",
            "=?UTF-8?X?w6Q=?=",
            "=?UTF-8?Q?=C3?=",
            "=?UTF-8?Q?=G0?=",
            "=?koi8-r?B?w6Q=?=",
            "x=?UTF-8?B?w6Q=?=",
            // Decodes to a CRLF followed by an injected header.
            "=?UTF-8?B?DQphOiBi?=",
        ] {
            assert_eq!(decode(value), value);
        }
    }
}
