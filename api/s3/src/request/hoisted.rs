//! Handles headers sent as query parameters. SDKs hoist headers into the query when they presign a
//! URL, and S3 accepts both forms.
//!
//! These parameters are copied into the headers before anything else reads the request. SigV4 signs
//! them as part of the query, and SigV2 as headers.

use super::headers::joined_values;
use super::signature::SignatureKind;
use crate::errors::{self, Rejection};
use crate::query::Query;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Method};
use s3s::S3ErrorCode;
use tenfour_ops::headers::is_stored;

/// Parameters that describe the signature or the body framing, and so are not headers. The `x-amz-`
/// prefix is omitted.
const NON_HEADER_PARAMETERS: [&str; 12] = [
    "algorithm",
    "content-sha256",
    "credential",
    "date",
    "decoded-content-length",
    "expires",
    "sdk-checksum-algorithm",
    "security-token",
    "signature",
    "signedheaders",
    "trailer",
    "user-agent",
];

/// Copies header parameters from `query` into `headers`, if `signature` covers them.
pub fn merge_query_headers(
    headers: &mut HeaderMap,
    method: &Method,
    query: &Query,
    signature: &SignatureKind,
) -> Result<(), Rejection> {
    match signature {
        SignatureKind::Form => Ok(()),
        // If a header conflicts with the query, the header is kept, and the signature check
        // verifies its value.
        SignatureKind::HeaderV2 | SignatureKind::PresignedV2 => {
            copy_missing_headers(headers, query, is_amz)
        }
        SignatureKind::PresignedV4 if method == Method::PUT => {
            merge_amz_parameters(headers, query)?;
            copy_missing_headers(headers, query, |name| {
                name == "content-md5" || is_stored(name)
            })
        }
        _ => merge_amz_parameters(headers, query),
    }
}

/// Copies the `x-amz-*` headers in `query`. A value that is in both places counts once; different
/// values are an error.
pub fn merge_amz_parameters(headers: &mut HeaderMap, query: &Query) -> Result<(), Rejection> {
    for (name, value) in query
        .pairs()
        .filter(|(name, value)| is_hoisted_header(name) && !is_ignored(name, value))
    {
        match joined_values(headers, name).filter(|header_value| !header_value.is_empty()) {
            None => insert(headers, name, value)?,
            Some(header_value) if header_value.trim() == value.trim() => {}
            Some(_) => {
                let message = format!(
                    "The header {name} conflicts with the query parameter of the same name."
                );
                return Err(errors::rejection(S3ErrorCode::InvalidRequest, message));
            }
        }
    }
    Ok(())
}

fn is_amz(name: &str) -> bool {
    name.get(..6)
        .is_some_and(|prefix| prefix.eq_ignore_ascii_case("x-amz-"))
}

fn is_hoisted_header(name: &str) -> bool {
    if !is_amz(name) {
        return false;
    }
    let lowercase_name = name.to_ascii_lowercase();
    match lowercase_name.trim_start_matches("x-amz-") {
        // As in S3, these are honoured only in lower case. Older Go SDKs capitalize them.
        "expected-bucket-owner" | "source-expected-bucket-owner" => name == lowercase_name,
        "checksum-algorithm" | "checksum-mode" | "checksum-type" => true,
        // The SDK for JavaScript presigns the checksum of an empty body.
        suffix => !suffix.starts_with("checksum-") && !NON_HEADER_PARAMETERS.contains(&suffix),
    }
}

/// Whether a parameter is ignored because its value is empty, so that it cannot conflict with a
/// header.
fn is_ignored(name: &str, value: &str) -> bool {
    value.is_empty() && !super::normalize::keeps_empty_value(&name.to_ascii_lowercase())
}

/// Copies the parameters whose lower-case name matches `predicate`, unless the request already has
/// that header.
fn copy_missing_headers(
    headers: &mut HeaderMap,
    query: &Query,
    predicate: fn(&str) -> bool,
) -> Result<(), Rejection> {
    for (name, value) in query.pairs() {
        if predicate(&name.to_ascii_lowercase()) && !headers.contains_key(name) {
            insert(headers, name, value)?;
        }
    }
    Ok(())
}

fn insert(headers: &mut HeaderMap, name: &str, value: &str) -> Result<(), Rejection> {
    let (name, value) = parse_header(name, value)?;
    headers.insert(name, value);
    Ok(())
}

/// Converts a query parameter or form field to a header.
pub fn parse_header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue), Rejection> {
    name.parse()
        .ok()
        .zip(HeaderValue::from_bytes(value.trim().as_bytes()).ok())
        .ok_or_else(|| {
            let message = format!(
                "The name or value of {name:?} contains characters that are not valid in an HTTP \
             header."
            );
            errors::rejection(S3ErrorCode::InvalidArgument, message)
        })
}
