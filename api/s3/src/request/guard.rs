//! Validates a request before the S3 library (s3s) sees it, and determines how its body is framed.
//!
//! The pinned version of s3s verifies signatures, but it has three gaps. It accepts unsigned
//! headers, accepts SigV2 on any request, and buffers each aws-chunked chunk whole. This module
//! therefore enforces three rules:
//!
//! - Every `x-amz-*` header is signed.
//! - A request has at most one signature, and that signature is of an allowed kind.
//! - The body's length is known and bounded.
//!
//! Unsigned requests may only read, upload whole objects and delete objects.
//!
//! Authorization happens later. This module only captures the request values that policy conditions
//! test.

use super::auth;
use super::auth::conditions::HttpConditionSource;
use super::form::FIELDS_BYTES_MAX;
use super::host::addresses_object;
use super::normalize::document::XML_BYTES_MAX;
use super::signature::{RequestRules, SignatureKind, classify_and_check_signature};
use super::{hoisted, host, normalize, unsupported};
use crate::body::payload::{Framing, PayloadInfo};
use crate::errors::{self, Rejection};
use crate::query::Query;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, header};
use s3s::S3ErrorCode;
use tenfour_ops::requester::RequestContext;
use tenfour_types::limits::PUT_BYTES_MAX;
use tenfour_types::rdma_token::headers::CONTROL_PATH_PREFIXES;

/// Maximum number of XML start and end tags in a body. This bounds memory, since s3s allocates a
/// few hundred bytes even for an empty element. The longest valid CompleteMultipartUpload body has
/// 160,000 tags.
pub const XML_TAGS_MAX: usize = 200_000;
/// Maximum size of a browser form upload, including the fields before and after its file.
const FORM_BYTES_MAX: u64 = PUT_BYTES_MAX + 2 * FIELDS_BYTES_MAX as u64;
/// Headers that must not be repeated, because different parsers could pick different values.
const SINGLE_VALUE_HEADERS: [&str; 16] = [
    "authorization",
    "content-type",
    "date",
    "if-match",
    "if-none-match",
    "host",
    "content-length",
    "content-md5",
    "x-amz-content-sha256",
    "x-amz-copy-source",
    "x-amz-date",
    "x-amz-decoded-content-length",
    "x-amz-rdma-token",
    "x-amz-security-token",
    "x-amz-trailer",
    "x-rdma-info",
];
/// Subresources whose PUT has an XML body or no body, never object data.
const NON_OBJECT_DATA_SUBRESOURCES: [&str; 10] = [
    "acl",
    "tagging",
    "retention",
    "legal-hold",
    "torrent",
    "encryption",
    "renameObject",
    "attributes",
    "restore",
    "annotation",
];

/// A request that passed validation and may be handed to s3s.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdmittedRequest {
    /// How the request is signed.
    pub signature: SignatureKind,
    /// Set if the body is the data of an object or a part.
    pub payload_info: Option<PayloadInfo>,
}

/// Validates a request, and updates `parts` in two ways:
///
/// - Headers that the client sent as query parameters are copied into `parts.headers`.
/// - The values that policy conditions test are saved in the request's `RequestContext`.
pub fn admit_request(
    parts: &mut Parts,
    rules: &RequestRules,
) -> Result<AdmittedRequest, Rejection> {
    let query = Query::parse(parts.uri.query()).ok_or_else(|| {
        errors::rejection(
            S3ErrorCode::InvalidURI,
            "The query string of the request URI is malformed.",
        )
    })?;
    reject_duplicate_headers(&parts.headers)?;
    reject_s3_control(parts)?;
    let signature = classify_and_check_signature(parts, &query, rules)?;
    hoisted::merge_hoisted_headers(&mut parts.headers, &parts.method, &query, &signature)?;
    unsupported::check_preconditions(&parts.method, &parts.headers)?;
    if let Some(request_context) = parts.extensions.get::<RequestContext>() {
        // Evaluate policy conditions on the headers as normalized for s3s, so that the policy and
        // the operation see the same values.
        let canonicalized_parts = normalize::canonicalize_headers(&parts.headers).map(|headers| {
            let mut canonical_parts = parts.clone();
            canonical_parts.headers = headers;
            canonical_parts
        });
        let effective_parts = canonicalized_parts.as_ref().unwrap_or(parts);
        request_context.set_condition_key_source(HttpConditionSource::new(
            effective_parts,
            &signature,
            request_context.is_tls,
            is_rdma_control_request(parts, rules),
        ));
    }
    let body_len = content_length(&parts.headers)?;
    let has_object_data = carries_object_data(parts, &query, rules);
    let is_anonymous = signature == SignatureKind::Anonymous;
    // Anonymous requests get AccessDenied even for an invalid bucket name.
    if is_anonymous
        && !(may_be_anonymous(parts, &query, rules, has_object_data)
            && check_bucket_name(parts, rules).is_ok())
    {
        return Err(errors::rejection(
            S3ErrorCode::AccessDenied,
            "Access Denied",
        ));
    }
    if !has_object_data {
        let max_bytes = if signature == SignatureKind::Form {
            FORM_BYTES_MAX
        } else {
            XML_BYTES_MAX
        };
        return match body_len {
            Some(length) if length > max_bytes => Err(too_large_error(max_bytes)),
            None if signature == SignatureKind::Form => Err(missing_length_error()),
            _ => Ok(AdmittedRequest {
                signature,
                payload_info: None,
            }),
        };
    }
    let payload_info = parse_payload_info(&parts.headers, &signature, body_len)?;
    if payload_info.size > PUT_BYTES_MAX {
        return Err(too_large_error(PUT_BYTES_MAX));
    }
    Ok(AdmittedRequest {
        signature,
        payload_info: Some(payload_info),
    })
}

/// Rejects requests for the AWS S3 Control API. Clients such as Terraform try that API first when
/// they read bucket tags. `MethodNotAllowed` makes them fall back to the S3 API.
fn reject_s3_control(parts: &Parts) -> Result<(), Rejection> {
    if parts.uri.path().starts_with("/v20180820/") && parts.headers.contains_key("x-amz-account-id")
    {
        let message = "The S3 Control API is not supported. For the tags of a bucket, use GetBucketTagging \
             and PutBucketTagging.";
        return Err(errors::rejection(S3ErrorCode::MethodNotAllowed, message));
    }
    Ok(())
}

/// Whether this kind of request is allowed without a signature. The allowed kinds are GET and HEAD
/// without a body, PutObject, DeleteObject and DeleteObjects.
fn may_be_anonymous(
    parts: &Parts,
    query: &Query,
    rules: &RequestRules,
    has_object_data: bool,
) -> bool {
    let has_body = parts.headers.contains_key(header::TRANSFER_ENCODING)
        || parts
            .headers
            .get(header::CONTENT_LENGTH)
            .is_some_and(|length| length != "0");
    match parts.method {
        Method::GET | Method::HEAD => !has_body,
        Method::PUT => has_object_data && !query.has("uploadId"),
        Method::DELETE => !has_body && addresses_object(parts, rules),
        Method::POST => query.has("delete") && !addresses_object(parts, rules),
        _ => false,
    }
}

fn too_large_error(max_bytes: u64) -> Rejection {
    let message = format!(
        "Your proposed upload exceeds the maximum allowed size of {max_bytes} bytes for this \
         request."
    );
    errors::rejection(S3ErrorCode::EntityTooLarge, message)
}

fn missing_length_error() -> Rejection {
    errors::rejection(
        S3ErrorCode::MissingContentLength,
        "You must provide the Content-Length HTTP header.",
    )
}

fn reject_duplicate_headers(headers: &HeaderMap) -> Result<(), Rejection> {
    match SINGLE_VALUE_HEADERS
        .iter()
        .find(|&&name| headers.get_all(name).iter().count() > 1)
    {
        Some(name) => {
            let message = format!("The header {name} was sent more than once.");
            Err(errors::invalid_request(message))
        }
        None => Ok(()),
    }
}

/// Whether the request's body is the data of an object or a part.
fn carries_object_data(parts: &Parts, query: &Query, rules: &RequestRules) -> bool {
    parts.method == Method::PUT
        && !parts.headers.contains_key("x-amz-copy-source")
        && !query.has_any(&NON_OBJECT_DATA_SUBRESOURCES)
        && !is_rdma_control_request(parts, rules)
        && addresses_object(parts, rules)
}

/// Rejects an invalid bucket name in the path. s3s would reject it too, but without saying what is
/// wrong with the name.
pub fn check_bucket_name(parts: &Parts, rules: &RequestRules) -> Result<(), Rejection> {
    let path = parts.uri.path().trim_start_matches('/');
    let bucket_name = path.split_once('/').map_or(path, |(name, _)| name);
    if bucket_name.is_empty()
        || bucket_name.contains('%')
        || host::is_virtual_hosted(&parts.headers, rules)
    {
        return Ok(());
    }
    auth::parse_bucket_name(bucket_name).map(drop)
}

/// Whether the request sets up or controls an RDMA connection or transfer, rather than addressing a
/// bucket.
pub fn is_rdma_control_request(parts: &Parts, rules: &RequestRules) -> bool {
    CONTROL_PATH_PREFIXES
        .iter()
        .any(|prefix| parts.uri.path().starts_with(prefix))
        && !host::is_virtual_hosted(&parts.headers, rules)
}

fn content_length(headers: &HeaderMap) -> Result<Option<u64>, Rejection> {
    parse_numeric_header(headers, header::CONTENT_LENGTH.as_str())
}

fn parse_numeric_header(headers: &HeaderMap, name: &str) -> Result<Option<u64>, Rejection> {
    let Some(value) = headers.get(name) else {
        return Ok(None);
    };
    let digits = value
        .to_str()
        .ok()
        .filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
    match digits.and_then(|text| text.parse().ok()) {
        Some(number) => Ok(Some(number)),
        None => Err(errors::invalid_argument(format!(
            "The header {name} must be a non-negative integer."
        ))),
    }
}

fn parse_payload_info(
    headers: &HeaderMap,
    signature: &SignatureKind,
    body_len: Option<u64>,
) -> Result<PayloadInfo, Rejection> {
    let (framing, sha256) = parse_framing_and_sha256(headers)?;
    let is_chunked_encoding_allowed = match signature {
        SignatureKind::HeaderV4(_) => true,
        // An anonymous request may use unsigned chunks, because it has no payload signature that
        // they could bypass.
        SignatureKind::Anonymous => framing == Framing::UnsignedChunks,
        _ => false,
    };
    if framing != Framing::Plain && !is_chunked_encoding_allowed {
        let message = "Chunked payloads must be authenticated by the Authorization header.";
        return Err(errors::invalid_request(message));
    }
    let size = match framing {
        Framing::Plain => body_len,
        _ => parse_numeric_header(headers, "x-amz-decoded-content-length")?,
    };
    Ok(PayloadInfo {
        size: size.ok_or_else(missing_length_error)?,
        framing,
        sha256,
    })
}

fn parse_framing_and_sha256(headers: &HeaderMap) -> Result<(Framing, Option<[u8; 32]>), Rejection> {
    let Some(value) = headers.get("x-amz-content-sha256") else {
        return Ok((Framing::Plain, None));
    };
    Ok(match value.to_str().unwrap_or_default() {
        "UNSIGNED-PAYLOAD" => (Framing::Plain, None),
        "STREAMING-UNSIGNED-PAYLOAD-TRAILER" => (Framing::UnsignedChunks, None),
        "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" => (
            Framing::SignedChunks {
                has_trailers: false,
            },
            None,
        ),
        "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER" => {
            (Framing::SignedChunks { has_trailers: true }, None)
        }
        text if text.starts_with("STREAMING-AWS4-ECDSA") => {
            let message = "Signature Version 4A is not supported; sign with AWS4-HMAC-SHA256.";
            return Err(errors::rejection(S3ErrorCode::NotImplemented, message));
        }
        text => {
            let mut sha256 = [0; 32];
            if hex::decode_to_slice(text, &mut sha256).is_err() {
                let message = "x-amz-content-sha256 must be UNSIGNED-PAYLOAD, \
                     STREAMING-UNSIGNED-PAYLOAD-TRAILER, STREAMING-AWS4-HMAC-SHA256-PAYLOAD, \
                     STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER, or a valid sha256 value.";
                return Err(errors::invalid_argument(message));
            }
            (Framing::Plain, Some(sha256))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::super::signature::SigV2;
    use super::super::test_requests::{
        admission_error_code, request_parts, request_rules, v4_authorization_header,
    };
    use super::*;

    #[test]
    fn body_length_is_required_and_bounded() {
        let authorization_header = v4_authorization_header(
            "host;x-amz-content-sha256;x-amz-decoded-content-length;x-amz-trailer",
        );
        let admit_put = |headers: &[(&str, &str)]| {
            let all_headers: Vec<_> = [("authorization", authorization_header.as_str())]
                .into_iter()
                .chain(headers.iter().copied())
                .collect();
            admit_request(
                &mut request_parts("PUT", "/b/k", &all_headers),
                &request_rules(SigV2::Off),
            )
            .map_err(|error| error.code().to_owned())
        };
        assert_eq!(
            admit_put(&[("x-amz-content-sha256", "UNSIGNED-PAYLOAD")]).unwrap_err(),
            "MissingContentLength"
        );
        let chunked_headers = [
            ("x-amz-content-sha256", "STREAMING-UNSIGNED-PAYLOAD-TRAILER"),
            ("content-length", "9"),
        ];
        assert_eq!(
            admit_put(&chunked_headers).unwrap_err(),
            "MissingContentLength"
        );
        let chunked_headers = [
            chunked_headers[0],
            chunked_headers[1],
            ("x-amz-decoded-content-length", "5"),
        ];
        let payload_info = admit_put(&chunked_headers).unwrap().payload_info.unwrap();
        assert_eq!(
            (payload_info.size, payload_info.framing),
            (5, Framing::UnsignedChunks)
        );
        assert_eq!(
            admit_put(&[("content-length", "5368709121")]).unwrap_err(),
            "EntityTooLarge"
        );
        assert_eq!(
            admit_put(&[
                ("content-length", "5"),
                ("x-amz-content-sha256", "nonsense")
            ])
            .unwrap_err(),
            "InvalidArgument"
        );
        let ecdsa_payload_hash_type = "STREAMING-AWS4-ECDSA-P256-SHA256-PAYLOAD";
        assert_eq!(
            admit_put(&[
                ("content-length", "5"),
                ("x-amz-content-sha256", ecdsa_payload_hash_type)
            ])
            .unwrap_err(),
            "NotImplemented"
        );
        let post_request = request_parts(
            "POST",
            "/b?delete",
            &[
                ("authorization", &authorization_header),
                ("content-length", "4194305"),
            ],
        );
        assert_eq!(
            admission_error_code(&post_request, SigV2::Off),
            "EntityTooLarge"
        );
        let form_headers = [("content-type", "multipart/form-data; boundary=x")];
        assert_eq!(
            admission_error_code(&request_parts("POST", "/b", &form_headers), SigV2::Off),
            "MissingContentLength"
        );
        let form_headers = [form_headers[0], ("content-length", "6000000000")];
        assert_eq!(
            admission_error_code(&request_parts("POST", "/b", &form_headers), SigV2::Off),
            "EntityTooLarge"
        );
    }

    #[test]
    fn anonymous_requests_are_limited_to_object_operations() {
        let is_admitted = |method: &str, uri: &str, headers: &[(&str, &str)]| {
            admit_request(
                &mut request_parts(method, uri, headers),
                &request_rules(SigV2::Off),
            )
            .is_ok()
        };
        assert!(
            is_admitted("GET", "/bucket?list-type=2", &[])
                && is_admitted("HEAD", "/bucket/k", &[("content-length", "0")])
        );
        assert!(is_admitted("PUT", "/bucket/k", &[("content-length", "5")]));
        let chunked_headers = |payload_hash_type| {
            [
                ("content-length", "9"),
                ("x-amz-decoded-content-length", "5"),
                ("x-amz-content-sha256", payload_hash_type),
            ]
        };
        assert!(is_admitted(
            "PUT",
            "/bucket/k",
            &chunked_headers("STREAMING-UNSIGNED-PAYLOAD-TRAILER")
        ));
        assert!(!is_admitted(
            "PUT",
            "/bucket/k",
            &chunked_headers("STREAMING-AWS4-HMAC-SHA256-PAYLOAD")
        ));
        for (method, uri) in [
            ("GET", "/bucket/k"),
            ("PUT", "/bucket"),
            ("PUT", "/bucket?policy"),
            ("PUT", "/bucket/k?tagging"),
            ("PUT", "/bucket/k?partNumber=1&uploadId=x"),
            ("POST", "/bucket/k?uploads"),
            ("DELETE", "/bucket/k"),
        ] {
            assert_eq!(
                admission_error_code(
                    &request_parts(method, uri, &[("content-length", "5")]),
                    SigV2::Off
                ),
                "AccessDenied",
                "{method} {uri}"
            );
        }
    }

    #[test]
    fn object_payloads_are_distinguished_from_other_bodies() {
        let authorization_header = v4_authorization_header("host;x-amz-copy-source");
        let is_object_payload = |method: &str, uri: &str, headers: &[(&str, &str)]| {
            let all_headers: Vec<_> = [
                ("authorization", authorization_header.as_str()),
                ("content-length", "3"),
            ]
            .into_iter()
            .chain(headers.iter().copied())
            .collect();
            admit_request(
                &mut request_parts(method, uri, &all_headers),
                &request_rules(SigV2::Off),
            )
            .unwrap()
            .payload_info
            .is_some()
        };
        assert!(is_object_payload("PUT", "/bucket/key", &[]));
        assert!(is_object_payload(
            "PUT",
            "/bucket/key?partNumber=1&uploadId=x",
            &[]
        ));
        assert!(is_object_payload(
            "PUT",
            "/key",
            &[("host", "bucket.s3.example:9000")]
        ));
        assert!(!is_object_payload(
            "PUT",
            "/",
            &[("host", "bucket.s3.example:9000")]
        ));
        assert!(!is_object_payload("PUT", "/bucket", &[]));
        assert!(!is_object_payload("PUT", "/bucket/", &[]));
        assert!(!is_object_payload("PUT", "/bucket/key?tagging", &[]));
        assert!(!is_object_payload(
            "PUT",
            "/bucket/key",
            &[("x-amz-copy-source", "/b/k")]
        ));
        assert!(!is_object_payload("POST", "/bucket/key?uploads", &[]));
    }
}
