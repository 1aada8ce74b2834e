//! Headers of requests: which an object keeps, and which ask for what is not there.

pub use super::unsupported::check_headers as refuse_unsupported;
use crate::encoded_words;
use crate::errors::{self, Refusal};
use hyper::HeaderMap;
use hyper::header::HeaderName;
use s3s::S3ErrorCode;
use tenfour_access::acl_request::{AclError, Asked, asks};
use tenfour_ops::headers::{USER, check_size, is_kept};
use tenfour_types::Headers;

/// What is kept of a request's headers.
pub fn kept(headers: &HeaderMap) -> Result<Headers, Refusal> {
    let mut kept = Headers::default();
    for name in headers.keys().filter(|name| is_kept(name.as_str())) {
        let Some(value) = value(headers, name)? else { continue };
        kept.0.push((name.as_str().to_owned(), value));
    }
    check_size(&kept)?;
    Ok(kept)
}

/// What a decision reads of a header: all its values, joined as an object keeps them. One that is not text is there all the same.
pub fn joined(headers: &HeaderMap, name: &str) -> Option<String> {
    let mut values = headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    let first = values.next()?.into_owned();
    Some(
        values.fold(
            first,
            |joined, value| if joined.is_empty() { value.into() } else { joined + "," + &value },
        ),
    )
}

/// All values of a header, joined; `None` when nothing is left to keep.
fn value(headers: &HeaderMap, name: &HeaderName) -> Result<Option<String>, Refusal> {
    let mut joined = String::new();
    for value in headers.get_all(name) {
        let text = std::str::from_utf8(value.as_bytes()).map_err(|_| {
            errors::refusal(S3ErrorCode::InvalidArgument, format!("The header {name} is not UTF-8."))
        })?;
        if !joined.is_empty() {
            joined.push(',');
        }
        let is_metadata = name.as_str().starts_with(USER);
        joined.push_str(&if is_metadata { encoded_words::decode(text) } else { text.into() });
    }
    if name.as_str() == "content-encoding" {
        joined = without_aws_chunked(&joined);
    }
    Ok((!joined.is_empty() || name.as_str().starts_with(USER)).then_some(joined))
}

fn without_aws_chunked(encodings: &str) -> String {
    let kept = |encoding: &&str| !encoding.is_empty() && !encoding.eq_ignore_ascii_case("aws-chunked");
    encodings.split(',').map(str::trim).filter(kept).collect::<Vec<_>>().join(",")
}

/// The access control list that a request asks for.
pub fn asked_acl(headers: &HeaderMap) -> Result<Asked, Refusal> {
    let named = headers.iter().filter(|(name, _)| asks(name.as_str()));
    let mut read = Vec::new();
    for (name, value) in named {
        read.push((name.as_str(), std::str::from_utf8(value.as_bytes()).map_err(|_| AclError::Format)?));
    }
    Ok(Asked::of_headers(read.into_iter())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::query::Query;
    use crate::request::hoisted::take_moved;
    use hyper::header::HeaderValue;
    use tenfour_types::limits::HEADERS_BYTES_MAX;

    fn map(headers: &[(&'static str, &str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        map
    }

    #[test]
    fn standard_headers_and_metadata_are_kept_and_no_others() {
        let kept = kept(&map(&[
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
        let text = |name: &str| kept.get(name).map(str::to_owned);
        assert_eq!(text("content-encoding").as_deref(), Some("gzip"));
        assert_eq!(text("x-amz-meta-a").as_deref(), Some("1,2"));
        assert_eq!(text("x-amz-meta-empty").as_deref(), Some(""));
        assert_eq!(kept.0.len(), 5);
        assert_eq!(super::kept(&map(&[("content-encoding", "aws-chunked")])).unwrap().0.len(), 0);
    }

    #[test]
    fn metadata_is_kept_as_text_and_other_headers_as_they_come() {
        let kept = kept(&map(&[
            ("x-amz-meta-a", "ä"),
            ("x-amz-meta-b", "=?UTF-8?B?w6Q=?="),
            ("x-amz-meta-b", "=?UTF-8?Q?=C3=B6?="),
            ("content-disposition", "attachment; filename=\"=?UTF-8?B?w6Q=?= 名.pdf\""),
        ]));
        let kept = kept.unwrap();
        assert_eq!(kept.get("x-amz-meta-a"), Some("ä"));
        assert_eq!(kept.get("x-amz-meta-b"), Some("ä,ö"));
        assert_eq!(kept.get("content-disposition"), Some("attachment; filename=\"=?UTF-8?B?w6Q=?= 名.pdf\""));
    }

    #[test]
    fn owners_are_expected_in_the_query_too() {
        let moved = |query: &str| {
            let mut headers = HeaderMap::new();
            take_moved(&mut headers, &Query::parse(Some(query)).unwrap()).unwrap();
            let owner = |name: &str| joined(&headers, name);
            ["x-amz-expected-bucket-owner", "x-amz-source-expected-bucket-owner"].map(owner)
        };
        let owners = "x-amz-expected-bucket-owner=1&x-amz-source-expected-bucket-owner=2";
        assert_eq!(moved(owners), [Some("1".to_owned()), Some("2".to_owned())]);
        assert_eq!(moved("X-Amz-Expected-Bucket-Owner=1&x-amz-copy-source=b%2Fk"), [None, None]);
    }

    #[test]
    fn a_decision_reads_what_an_object_would_keep() {
        let headers = map(&[
            ("x-amz-tagging", "a=ä"),
            ("x-amz-object-lock-legal-hold", ""),
            ("x-amz-object-lock-legal-hold", "ON"),
            ("cache-control", "a"),
            ("cache-control", "b"),
        ]);
        let kept = kept(&headers).unwrap();
        for name in ["x-amz-tagging", "x-amz-object-lock-legal-hold", "cache-control"] {
            assert_eq!(joined(&headers, name).as_deref(), kept.get(name), "{name}");
        }
        let mut headers = HeaderMap::new();
        headers.insert("x-amz-tagging", HeaderValue::from_bytes(b"a=\xff").unwrap());
        assert!(joined(&headers, "x-amz-tagging").is_some() && joined(&headers, "x-amz-acl").is_none());
    }

    #[test]
    fn too_much_metadata_is_refused() {
        let most = "x".repeat(2047);
        assert!(kept(&map(&[("x-amz-meta-a", &most)])).is_ok());
        let long = "x".repeat(2049);
        assert_eq!(kept(&map(&[("x-amz-meta-a", &long)])).unwrap_err().code(), "MetadataTooLarge");
        let long = "x".repeat(HEADERS_BYTES_MAX + 1);
        assert_eq!(kept(&map(&[("cache-control", &long)])).unwrap_err().code(), "MetadataTooLarge");
    }

    #[test]
    fn what_is_not_there_is_refused_clearly() {
        let code = |name: &'static str, value: &str| {
            refuse_unsupported(&map(&[(name, value)])).err().map(|refusal| refusal.code().to_owned())
        };
        let is =
            |name, value, expected: &str| assert_eq!(code(name, value).as_deref(), Some(expected), "{name}");
        is("x-amz-website-redirect-location", "/", "NotImplemented");
        is("x-amz-write-offset-bytes", "1", "NotImplemented");
        assert_eq!(code("x-amz-acl", "public-read"), None);
    }
}
