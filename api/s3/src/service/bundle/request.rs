//! Parses the headers and the key list of a bundle request (`POST ?bundle`), which fetches many
//! objects as one tar archive.

use crate::errors::{Rejection, not_implemented};
use crate::query::Query;
use crate::request::headers::{check_append_headers, joined_header_values, reject_unsupported};
use hyper::HeaderMap;
use quick_xml::Reader;
use quick_xml::escape::unescape;
use quick_xml::events::Event;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::fmt;

const KEYS_MAX: usize = 5000;
const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";
const FORMAT_HEADER: &str = "x-tigris-bundle-format";
const ON_ERROR_HEADER: &str = "x-tigris-bundle-on-error";
const COMPRESSION_HEADER: &str = "x-tigris-bundle-compression";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum KeyErrorMode {
    Skip,
    Fail,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Compression {
    None,
    Gzip,
    Zstd,
}

pub(super) struct BundleOptions {
    pub(super) key_error_mode: KeyErrorMode,
    pub(super) compression: Compression,
}

impl BundleOptions {
    pub(super) fn from_headers(headers: &HeaderMap) -> Result<Self, Rejection> {
        reject_unsupported(headers)?;
        check_append_headers("a bundle request", &hyper::Method::POST, headers)?;
        let is_unsupported_header = |name: &&str| {
            *name == "range"
                || name.starts_with("if-")
                || name.starts_with("x-tigris-snapshot")
                || name.starts_with("x-tigris-bundle-")
                    && ![FORMAT_HEADER, ON_ERROR_HEADER, COMPRESSION_HEADER].contains(name)
        };
        if let Some(name) = headers
            .keys()
            .map(hyper::header::HeaderName::as_str)
            .find(is_unsupported_header)
        {
            return Err(not_implemented(&format!(
                "The header {name} on a bundle request"
            )));
        }
        let invalid_header_error = |name: &str, allowed_values: &str| {
            Rejection::new(
                "InvalidArgument",
                format!("The header {name} must be {allowed_values}."),
            )
        };
        if joined_header_values(headers, FORMAT_HEADER).as_deref() != Some("tar") {
            return Err(invalid_header_error(FORMAT_HEADER, "tar"));
        }
        let key_error_mode = match joined_header_values(headers, ON_ERROR_HEADER).as_deref() {
            None | Some("skip") => KeyErrorMode::Skip,
            Some("fail") => KeyErrorMode::Fail,
            Some(_) => return Err(invalid_header_error(ON_ERROR_HEADER, "skip or fail")),
        };
        let compression = match joined_header_values(headers, COMPRESSION_HEADER).as_deref() {
            None | Some("none") => Compression::None,
            Some("gzip") => Compression::Gzip,
            Some("zstd") => Compression::Zstd,
            Some(_) => {
                return Err(invalid_header_error(
                    COMPRESSION_HEADER,
                    "none, gzip or zstd",
                ));
            }
        };
        Ok(Self {
            key_error_mode,
            compression,
        })
    }
}

/// Rejects query parameters that would otherwise be silently ignored, such as `versionId`.
pub(super) fn check_query(query: Option<&str>) -> Result<(), Rejection> {
    let is_supported = |name: &str| {
        // Some SDKs add `x-id`. The names after it belong to presigned URLs.
        matches!(
            name,
            "bundle" | "x-id" | "AWSAccessKeyId" | "Expires" | "Signature"
        ) || name.to_ascii_lowercase().starts_with("x-amz-")
    };
    let query = Query::parse(query).unwrap_or_default();
    match query.pairs().find(|(name, _)| !is_supported(name)) {
        Some((name, _)) => Err(not_implemented(&format!(
            "The query parameter {name:?} on a bundle request"
        ))),
        None => Ok(()),
    }
}

/// Parses the key list, which is either JSON (`{"keys": [...]}`) or XML
/// (`<Bundle><Object><Key>...`).
pub fn parse_keys(body: &[u8]) -> Result<Vec<String>, Rejection> {
    let body = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body);
    let parse_result = if body.trim_ascii_start().starts_with(b"<") {
        parse_xml_keys(body).ok_or_else(|| {
            "the XML does not have the form <Bundle><Object><Key>...</Key></Object></Bundle>"
                .to_owned()
        })
    } else {
        let json_result = serde_json::from_slice::<JsonKeyList>(body);
        json_result.map(|key_list| key_list.keys).map_err(|error| {
            format!(
                "the JSON is not an object with only a 'keys' array of strings (line {}, column {})",
                error.line(),
                error.column()
            )
        })
    };
    let checked_keys = parse_result.and_then(|keys| match keys.len() {
        1..=KEYS_MAX => Ok(keys),
        0 => Err("the list is empty".to_owned()),
        _ => Err("the list has too many keys".to_owned()),
    });
    checked_keys.map_err(|reason| {
        let message = format!(
            "The body of a multi-object download (POST ?bundle) must list 1 to {KEYS_MAX} \
                 keys, but {reason}."
        );
        Rejection::new("InvalidArgument", message)
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonKeyList {
    #[serde(deserialize_with = "deserialize_bounded_keys")]
    keys: Vec<String>,
}

/// Keeps at most `KEYS_MAX + 1` keys, which is enough to detect an oversized list. The rest are
/// dropped to bound memory, because a parsed key takes more memory than its JSON text.
fn deserialize_bounded_keys<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<String>, D::Error> {
    struct KeysVisitor;
    impl<'de> Visitor<'de> for KeysVisitor {
        type Value = Vec<String>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list of keys")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<String>, A::Error> {
            let mut keys = Vec::new();
            while let Some(key) = list.next_element()? {
                if keys.len() <= KEYS_MAX {
                    keys.push(key);
                }
            }
            Ok(keys)
        }
    }
    deserializer.deserialize_seq(KeysVisitor)
}

fn parse_xml_keys(body: &[u8]) -> Option<Vec<String>> {
    let text = std::str::from_utf8(body).ok()?;
    let mut reader = Reader::from_str(text);
    let mut keys = Vec::new();
    let mut depth = 0_usize;
    loop {
        match reader.read_event().ok()? {
            Event::Start(element) => match (depth, element.local_name().as_ref()) {
                (0, b"Bundle") | (1, b"Object") => depth += 1,
                (2, b"Key") => {
                    let content_span = reader.read_to_end(element.name()).ok()?;
                    let escaped_key =
                        text.get(content_span.start as usize..content_span.end as usize)?;
                    keys.push(
                        unescape(escaped_key)
                            .ok()
                            .filter(|_| !escaped_key.contains('<'))?
                            .into_owned(),
                    );
                }
                _ => return None,
            },
            Event::End(_) => depth = depth.checked_sub(1)?,
            Event::Text(text) if text.trim_ascii().is_empty() => {}
            Event::Decl(_) | Event::Comment(_) => {}
            Event::Eof => return (depth == 0).then_some(keys),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_xml_list_the_same_keys() {
        let xml = "<?xml version=\"1.0\"?>\n<Bundle xmlns=\"x\">\n<Object><Key>a&amp;b</Key></Object>\
                   <Object><Key> c</Key></Object></Bundle>";
        for body in [xml, r#"{"keys": ["a&b", " c"]}"#] {
            for body in [body.to_owned(), format!("\u{feff}{body}")] {
                assert_eq!(parse_keys(body.as_bytes()).unwrap(), ["a&b", " c"]);
            }
        }
    }

    #[test]
    fn parameters_that_would_be_ignored_are_rejected() {
        assert!(check_query(Some("bundle=&X-Amz-Expires=60")).is_ok());
        let error = check_query(Some("bundle&versionId=1")).unwrap_err();
        assert_eq!(error.code(), "NotImplemented");
    }

    #[test]
    fn malformed_and_oversized_lists_are_rejected() {
        let json_with_keys =
            |key_count| serde_json::json!({ "keys": vec!["k"; key_count] }).to_string();
        assert_eq!(
            parse_keys(json_with_keys(KEYS_MAX).as_bytes())
                .unwrap()
                .len(),
            KEYS_MAX
        );
        for body in [
            "",
            &json_with_keys(0),
            &json_with_keys(KEYS_MAX + 1),
            r#"{"keys": [1]}"#,
            r#"{"keys": ["a"], "versions": ["1"]}"#,
            "<Bundle><Object><Key>a</Key><VersionId>1</VersionId></Object></Bundle>",
            "<Bundle><Object><Key>a</Key>",
        ] {
            assert_eq!(
                parse_keys(body.as_bytes()).unwrap_err().code(),
                "InvalidArgument"
            );
        }
    }
}
