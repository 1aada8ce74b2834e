//! Handles headers sent as query parameters. SDKs move ("hoist") headers into the query when they
//! presign a URL, and S3 accepts both forms.
//!
//! These parameters are copied into the headers before anything else reads the request. The
//! signature still covers them: SigV4 signs them as part of the query, and SigV2 signs them as
//! headers.

use super::headers::joined_header_values;
use super::signature::SignatureKind;
use crate::errors::{self, Rejection};
use crate::query::Query;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Method};
use tenfour_ops::headers::is_stored;

/// `x-amz-*` query parameters that are not hoisted headers, because they describe the signature,
/// the body framing or the client. The `x-amz-` prefix is omitted here.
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

/// Copies hoisted headers from `query` into `headers`. Which parameters count as headers depends on
/// the kind of `signature`.
pub fn merge_hoisted_headers(
    headers: &mut HeaderMap,
    method: &Method,
    query: &Query,
    signature: &SignatureKind,
) -> Result<(), Rejection> {
    match signature {
        SignatureKind::Form => Ok(()),
        // If a header and a query parameter conflict, keep the header. This is safe, because the
        // SigV2 signature is then verified against the header's value.
        SignatureKind::HeaderV2 | SignatureKind::PresignedV2 => {
            copy_missing_headers(headers, query, has_amz_prefix)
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

/// Copies the hoisted `x-amz-*` parameters from `query` into `headers`. Fails if a header of the
/// same name has a different value.
pub fn merge_amz_parameters(headers: &mut HeaderMap, query: &Query) -> Result<(), Rejection> {
    for (name, value) in query.pairs().filter(|(name, value)| {
        is_hoisted_amz_header(name) && !is_ignorable_empty_parameter(name, value)
    }) {
        match joined_header_values(headers, name).filter(|header_value| !header_value.is_empty()) {
            None => insert_header(headers, name, value)?,
            Some(header_value) if header_value.trim() == value.trim() => {}
            Some(_) => {
                let message = format!(
                    "The header {name} conflicts with the query parameter of the same name."
                );
                return Err(errors::invalid_request(message));
            }
        }
    }
    Ok(())
}

fn has_amz_prefix(name: &str) -> bool {
    name.get(..6)
        .is_some_and(|prefix| prefix.eq_ignore_ascii_case("x-amz-"))
}

fn is_hoisted_amz_header(name: &str) -> bool {
    if !has_amz_prefix(name) {
        return false;
    }
    let lowercase_name = name.to_ascii_lowercase();
    match lowercase_name.trim_start_matches("x-amz-") {
        // As in S3, these two parameters are honoured only if they are in lower case. Older Go SDKs
        // capitalize the names, and S3 then ignores the parameters.
        "expected-bucket-owner" | "source-expected-bucket-owner" => name == lowercase_name,
        "checksum-algorithm" | "checksum-mode" | "checksum-type" => true,
        // Ignore checksum values. The JavaScript SDK puts the checksum of an empty body into
        // presigned URLs, which would not match the uploaded data.
        suffix => !suffix.starts_with("checksum-") && !NON_HEADER_PARAMETERS.contains(&suffix),
    }
}

/// Whether to ignore a parameter because its value is empty. The empty value could otherwise
/// conflict with a header of the same name.
fn is_ignorable_empty_parameter(name: &str, value: &str) -> bool {
    value.is_empty() && !super::normalize::is_significant_when_empty(&name.to_ascii_lowercase())
}

/// Copies the parameters whose lower-case name matches `should_copy`, unless the request already
/// has that header.
fn copy_missing_headers(
    headers: &mut HeaderMap,
    query: &Query,
    should_copy: fn(&str) -> bool,
) -> Result<(), Rejection> {
    for (name, value) in query.pairs() {
        if should_copy(&name.to_ascii_lowercase()) && !headers.contains_key(name) {
            insert_header(headers, name, value)?;
        }
    }
    Ok(())
}

fn insert_header(headers: &mut HeaderMap, name: &str, value: &str) -> Result<(), Rejection> {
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
            errors::invalid_argument(message)
        })
}
