//! Extracts the request headers that are stored with an object, recognizes the names of RDMA
//! headers, and re-exports the check for unsupported headers.

pub use super::unsupported::{check_append_headers, check_headers as reject_unsupported};
use crate::errors::{self, Rejection};
use hyper::HeaderMap;
use hyper::header::HeaderName;
use tenfour_access::acl_request::{AclError, RequestedAcl, is_acl_header};
use tenfour_ops::encoded_words;
use tenfour_ops::headers::{USER_METADATA_PREFIX, is_stored, validate};
use tenfour_types::Headers;

/// Returns the headers to store with an object.
pub fn extract_stored_headers(headers: &HeaderMap) -> Result<Headers, Rejection> {
    let mut headers_to_store = Headers::default();
    for name in headers.keys().filter(|name| is_stored(name.as_str())) {
        let Some(value) = stored_value(headers, name)? else {
            continue;
        };
        headers_to_store.0.push((name.as_str().to_owned(), value));
    }
    validate(&headers_to_store)?;
    Ok(headers_to_store)
}

/// Whether a word of a header's or query parameter's name starts or ends with `rdma`, as in
/// `x-scal-rdma` and `x-s3rdma-key`, but not in `x-forwardmap`.
pub fn has_rdma_word(name: &str) -> bool {
    let is_rdma = |letters: Option<&[u8; 4]>| {
        letters.is_some_and(|letters| letters.eq_ignore_ascii_case(b"rdma"))
    };
    name.as_bytes()
        .split(|byte| !byte.is_ascii_alphabetic())
        .any(|word| is_rdma(word.first_chunk()) || is_rdma(word.last_chunk()))
}

/// Returns a header's values for use in authorization, joined as they would be stored with the
/// object. Invalid UTF-8 is converted lossily, so that the header still counts as present.
pub fn joined_header_values(headers: &HeaderMap, name: &str) -> Option<String> {
    let mut values = headers
        .get_all(name)
        .iter()
        .map(|value| String::from_utf8_lossy(value.as_bytes()));
    let first_value = values.next()?.into_owned();
    Some(values.fold(first_value, |joined_text, value| {
        if joined_text.is_empty() {
            value.into()
        } else {
            joined_text + "," + &value
        }
    }))
}

/// Returns the value to store for a header: its values joined by commas. Returns `None` if the
/// joined value is empty, except for user metadata, which may be empty.
fn stored_value(headers: &HeaderMap, name: &HeaderName) -> Result<Option<String>, Rejection> {
    let mut joined_value = String::new();
    for value in headers.get_all(name) {
        let text = std::str::from_utf8(value.as_bytes())
            .map_err(|_| errors::invalid_argument(format!("The header {name} is not UTF-8.")))?;
        if !joined_value.is_empty() {
            joined_value.push(',');
        }
        let is_user_metadata = name.as_str().starts_with(USER_METADATA_PREFIX);
        joined_value.push_str(&if is_user_metadata {
            encoded_words::decode(text)
        } else {
            text.into()
        });
    }
    if name.as_str() == "content-encoding" {
        joined_value = without_aws_chunked(&joined_value);
    }
    Ok(
        (!joined_value.is_empty() || name.as_str().starts_with(USER_METADATA_PREFIX))
            .then_some(joined_value),
    )
}

fn without_aws_chunked(encodings: &str) -> String {
    let should_keep =
        |encoding: &&str| !encoding.is_empty() && !encoding.eq_ignore_ascii_case("aws-chunked");
    encodings
        .split(',')
        .map(str::trim)
        .filter(should_keep)
        .collect::<Vec<_>>()
        .join(",")
}

/// Parses the ACL in a request's headers.
pub fn requested_acl(headers: &HeaderMap) -> Result<RequestedAcl, Rejection> {
    let acl_headers = headers
        .iter()
        .filter(|(name, _)| is_acl_header(name.as_str()));
    let mut acl_header_pairs = Vec::new();
    for (name, value) in acl_headers {
        acl_header_pairs.push((
            name.as_str(),
            std::str::from_utf8(value.as_bytes()).map_err(|_| AclError::InvalidHeader)?,
        ));
    }
    Ok(RequestedAcl::from_headers(acl_header_pairs.into_iter())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::query::Query;
    use crate::request::hoisted::merge_amz_parameters;
    use hyper::header::HeaderValue;
    use tenfour_types::limits::HEADERS_BYTES_MAX;

    fn header_map(headers: &[(&'static str, &str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        map
    }

    #[test]
    fn only_standard_headers_and_metadata_are_stored() {
        let object_headers = extract_stored_headers(&header_map(&[
            ("content-type", "text/plain"),
            ("content-encoding", "aws-chunked, gzip"),
            ("content-length", "5"),
            ("x-amz-date", "d"),
            ("x-amz-meta-a", "1"),
            ("x-amz-meta-a", "2"),
            ("x-amz-meta-empty", ""),
            ("expires", "Thu, 01 Dec 1994 16:00:00 GMT"),
        ]))
        .unwrap();
        let stored_value_of = |name: &str| object_headers.get(name).map(str::to_owned);
        assert_eq!(stored_value_of("content-encoding").as_deref(), Some("gzip"));
        assert_eq!(stored_value_of("x-amz-meta-a").as_deref(), Some("1,2"));
        assert_eq!(stored_value_of("x-amz-meta-empty").as_deref(), Some(""));
        assert_eq!(object_headers.0.len(), 5);
        assert_eq!(
            super::extract_stored_headers(&header_map(&[("content-encoding", "aws-chunked")]))
                .unwrap()
                .0
                .len(),
            0
        );
    }

    #[test]
    fn metadata_is_decoded_and_other_headers_are_verbatim() {
        let object_headers = extract_stored_headers(&header_map(&[
            ("x-amz-meta-a", "ä"),
            ("x-amz-meta-b", "=?UTF-8?B?w6Q=?="),
            ("x-amz-meta-b", "=?UTF-8?Q?=C3=B6?="),
            (
                "content-disposition",
                "attachment; filename=\"=?UTF-8?B?w6Q=?= 名.pdf\"",
            ),
        ]));
        let object_headers = object_headers.unwrap();
        assert_eq!(object_headers.get("x-amz-meta-a"), Some("ä"));
        assert_eq!(object_headers.get("x-amz-meta-b"), Some("ä,ö"));
        assert_eq!(
            object_headers.get("content-disposition"),
            Some("attachment; filename=\"=?UTF-8?B?w6Q=?= 名.pdf\"")
        );
    }

    #[test]
    fn expected_owner_is_read_from_lowercase_query() {
        let expected_owners_from_query = |query: &str| {
            let mut headers = HeaderMap::new();
            merge_amz_parameters(&mut headers, &Query::parse(Some(query)).unwrap()).unwrap();
            let header_value = |name: &str| joined_header_values(&headers, name);
            [
                "x-amz-expected-bucket-owner",
                "x-amz-source-expected-bucket-owner",
            ]
            .map(header_value)
        };
        let owners_query = "x-amz-expected-bucket-owner=1&x-amz-source-expected-bucket-owner=2";
        assert_eq!(
            expected_owners_from_query(owners_query),
            [Some("1".to_owned()), Some("2".to_owned())]
        );
        assert_eq!(
            expected_owners_from_query("X-Amz-Expected-Bucket-Owner=1&x-amz-copy-source=b%2Fk"),
            [None, None]
        );
    }

    #[test]
    fn authorization_sees_the_stored_header_value() {
        let headers = header_map(&[
            ("x-amz-tagging", "a=ä"),
            ("x-amz-object-lock-legal-hold", ""),
            ("x-amz-object-lock-legal-hold", "ON"),
            ("cache-control", "a"),
            ("cache-control", "b"),
        ]);
        let object_headers = extract_stored_headers(&headers).unwrap();
        for name in [
            "x-amz-tagging",
            "x-amz-object-lock-legal-hold",
            "cache-control",
        ] {
            assert_eq!(
                joined_header_values(&headers, name).as_deref(),
                object_headers.get(name),
                "{name}"
            );
        }
        let mut headers = HeaderMap::new();
        headers.insert("x-amz-tagging", HeaderValue::from_bytes(b"a=\xff").unwrap());
        assert!(
            joined_header_values(&headers, "x-amz-tagging").is_some()
                && joined_header_values(&headers, "x-amz-acl").is_none()
        );
    }

    #[test]
    fn too_much_metadata_is_rejected() {
        let longest_value = "x".repeat(2047);
        assert!(extract_stored_headers(&header_map(&[("x-amz-meta-a", &longest_value)])).is_ok());
        let oversized_value = "x".repeat(2049);
        assert_eq!(
            extract_stored_headers(&header_map(&[("x-amz-meta-a", &oversized_value)]))
                .unwrap_err()
                .code(),
            "MetadataTooLarge"
        );
        let oversized_value = "x".repeat(HEADERS_BYTES_MAX + 1);
        assert_eq!(
            extract_stored_headers(&header_map(&[("cache-control", &oversized_value)]))
                .unwrap_err()
                .code(),
            "MetadataTooLarge"
        );
    }

    #[test]
    fn unsupported_features_are_rejected() {
        let error_code = |name: &'static str, value: &str| {
            reject_unsupported(&header_map(&[(name, value)]))
                .err()
                .map(|error| error.code().to_owned())
        };
        let assert_code = |name, value, expected_code: &str| {
            assert_eq!(
                error_code(name, value).as_deref(),
                Some(expected_code),
                "{name}"
            );
        };
        assert_code("x-amz-website-redirect-location", "/", "NotImplemented");
        assert_eq!(error_code("x-amz-acl", "public-read"), None);
    }
}
