//! Normalizes `x-amz-copy-source` for the S3 library (s3s). Amazon S3 decodes `+` in this header as
//! a space, and accepts unencoded non-ASCII characters. s3s does neither, so this module rewrites
//! `+` to `%20` and percent-encodes non-ASCII bytes.

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};

const COPY_SOURCE_HEADER: HeaderName = HeaderName::from_static("x-amz-copy-source");

/// Returns the header's name and new value, or `None` if the copy source needs no rewriting.
pub fn rewrite_header(headers: &HeaderMap) -> Option<(HeaderName, Option<HeaderValue>)> {
    let original_value = headers.get(COPY_SOURCE_HEADER)?;
    let escape_byte = |byte: &u8| match byte {
        b'+' => "%20".to_owned(),
        byte if byte.is_ascii() => char::from(*byte).to_string(),
        byte => format!("%{byte:02X}"),
    };
    let encoded_source: String = original_value.as_bytes().iter().map(escape_byte).collect();
    let rewritten_value = HeaderValue::from_str(&encoded_source)
        .ok()
        .filter(|value| value != original_value)?;
    Some((COPY_SOURCE_HEADER, Some(rewritten_value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plus_is_decoded_as_space() {
        let rewrite = |source: &str| {
            let source = HeaderValue::from_bytes(source.as_bytes()).unwrap();
            let (_, rewritten_value) =
                rewrite_header(&HeaderMap::from_iter([(COPY_SOURCE_HEADER, source)]))?;
            Some(rewritten_value?.to_str().unwrap().to_owned())
        };
        assert_eq!(rewrite("/b/a+b%2Bc").as_deref(), Some("/b/a%20b%2Bc"));
        assert_eq!(
            rewrite("b/ä?versionId=null").as_deref(),
            Some("b/%C3%A4?versionId=null")
        );
        assert_eq!(rewrite("/b/a%20b%2Bc"), None);
        assert_eq!(rewrite_header(&HeaderMap::new()), None);
    }
}
