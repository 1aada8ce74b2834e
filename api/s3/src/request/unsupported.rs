//! Rejects headers and XML elements that request an unsupported feature.
//!
//! The S3 library (s3s) ignores unknown headers and elements. Without the tables in this module,
//! such a request would succeed without the feature that it asked for. `gateway/tests/s3_model.py`
//! checks the tables against botocore's model of S3.

use crate::errors::{Rejection, not_implemented};
use hyper::header::{IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use hyper::{HeaderMap, Method};
use tenfour_ops::attributes::{LEGAL_HOLD_HEADER, LOCK_MODE_HEADER, RETAIN_UNTIL_HEADER};
use tenfour_ops::encryption::request_headers::{
    BUCKET_KEY_HEADER, ENCRYPTION_CONTEXT_HEADER, KMS_KEY_ID_HEADER, SSE_C_HEADERS,
};
use tenfour_types::append::{OFFSET_HEADER, WAIT_HEADER, WRITER_HEADER};

/// An unsupported feature. The fields are:
///
/// 1. The name of the header or XML element.
/// 2. The value that turns the feature off, if there is one. Any other value is rejected.
/// 3. A description for the error message.
type UnsupportedFeature = (&'static str, Option<&'static str>, &'static str);

const EVENT_HOLD_DESCRIPTION: &str = "An Object Lock event hold";

const UNSUPPORTED_HEADERS: [UnsupportedFeature; 4] = [
    (
        "x-amz-bucket-namespace",
        Some("global"),
        "An account regional bucket namespace",
    ),
    (
        "x-amz-object-lock-event-hold",
        Some("OFF"),
        EVENT_HOLD_DESCRIPTION,
    ),
    ("x-amz-rename-source", None, "Renaming an object"),
    (
        "x-amz-website-redirect-location",
        None,
        "Website redirection",
    ),
];

const UNSUPPORTED_ELEMENTS: [UnsupportedFeature; 3] = [
    ("DefaultEventHold", None, EVENT_HOLD_DESCRIPTION),
    ("EventHold", Some("OFF"), EVENT_HOLD_DESCRIPTION),
    ("EventHoldDuration", None, EVENT_HOLD_DESCRIPTION),
];

/// Prefixes of the headers for Object Lock, encryption and preconditions. Each prefix is paired
/// with the headers under it that are implemented. Any other header with such a prefix is rejected,
/// because ignoring it could leave data unprotected.
const PROTECTION_HEADER_PREFIXES: [(&str, &[&str]); 3] = [
    (
        "x-amz-object-lock-",
        &[LOCK_MODE_HEADER, RETAIN_UNTIL_HEADER, LEGAL_HOLD_HEADER],
    ),
    (
        "x-amz-server-side-encryption-",
        &[
            KMS_KEY_ID_HEADER,
            ENCRYPTION_CONTEXT_HEADER,
            BUCKET_KEY_HEADER,
            SSE_C_HEADERS.algorithm,
            SSE_C_HEADERS.key,
            SSE_C_HEADERS.md5,
        ],
    ),
    (
        "x-amz-if-",
        &[
            "x-amz-if-match-size",
            "x-amz-if-match-last-modified-time",
            "x-amz-if-match-initiated-time",
        ],
    ),
];

/// Returns an error if the header or element `name` is in `features`, and `value` does not turn
/// that feature off. Returns `None` if `features` does not list `name`.
fn check_feature(
    features: &[UnsupportedFeature],
    name: &str,
    value: &[u8],
) -> Option<Result<(), Rejection>> {
    let (_, off_value, description) = features
        .iter()
        .find(|(feature_name, ..)| *feature_name == name)?;
    let is_turned_off = off_value.is_some_and(|off_value| off_value.as_bytes() == value);
    Some(if is_turned_off {
        Ok(())
    } else {
        Err(not_implemented(description))
    })
}

/// Rejects headers that request an unsupported feature.
pub fn check_headers(headers: &HeaderMap) -> Result<(), Rejection> {
    for (name, value) in headers {
        let name = name.as_str();
        if let Some(result) = check_feature(&UNSUPPORTED_HEADERS, name, value.as_bytes()) {
            result?;
        } else if is_unknown_protection_header(name) || is_other_vendor_copy_source(name) {
            return Err(not_implemented(&format!("The header {name}")));
        }
    }
    Ok(())
}

/// Rejects the headers of appends and waiting reads where they have no effect. A copy, for example,
/// would replace the object that it was meant to extend.
pub fn check_append_headers(
    operation_name: &str,
    method: &Method,
    headers: &HeaderMap,
) -> Result<(), Rejection> {
    let is_put = operation_name == "PutObject" && method == Method::PUT;
    let is_read = matches!(operation_name, "GetObject" | "HeadObject");
    for (name, is_supported) in [
        (OFFSET_HEADER, is_put),
        (WRITER_HEADER, is_put),
        (WAIT_HEADER, is_read),
    ] {
        if !is_supported && headers.contains_key(name) {
            return Err(not_implemented(&format!(
                "The header {name} in {operation_name}"
            )));
        }
    }
    Ok(())
}

fn is_unknown_protection_header(name: &str) -> bool {
    PROTECTION_HEADER_PREFIXES
        .iter()
        .any(|(prefix, implemented_headers)| {
            name.starts_with(prefix) && !implemented_headers.contains(&name)
        })
}

/// Whether the header marks another vendor's copy request, such as `x-goog-copy-source`. Such a
/// request has no body, so treating it as a PUT would store an empty object.
fn is_other_vendor_copy_source(name: &str) -> bool {
    name == "x-copy-from" || name.ends_with("-copy-source") && !name.starts_with("x-amz-")
}

/// Rejects an XML element that requests an unsupported feature.
pub fn check_element(name: &str, text: &str) -> Result<(), Rejection> {
    check_feature(&UNSUPPORTED_ELEMENTS, name, text.trim().as_bytes()).unwrap_or(Ok(()))
}

/// Rejects a write whose HTTP precondition the gateway would otherwise ignore.
pub fn check_preconditions(method: &Method, headers: &HeaderMap) -> Result<(), Rejection> {
    let unevaluated_headers = match *method {
        Method::PUT | Method::POST => [Some(IF_UNMODIFIED_SINCE), None],
        Method::DELETE => [Some(IF_UNMODIFIED_SINCE), Some(IF_NONE_MATCH)],
        _ => return Ok(()),
    };
    match unevaluated_headers
        .into_iter()
        .flatten()
        .find(|name| headers.get(name).is_some_and(|value| !value.is_empty()))
    {
        Some(name) => Err(not_implemented(&format!(
            "The header {name} on a {method} request"
        ))),
        None => Ok(()),
    }
}
