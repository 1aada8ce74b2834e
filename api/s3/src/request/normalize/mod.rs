//! Normalizes requests that Amazon S3 accepts, but that the S3 library (s3s) rejects:
//!
//! - An invalid `Range` (malformed, reversed, multiple ranges or another unit) is dropped. The
//!   response then has the whole object, as in S3 and RFC 9110 (section 14.2).
//! - Empty `x-amz-*` headers are dropped.
//! - Alternative spellings of values are rewritten (`HEADER_REWRITES`, `PARAMETER_REWRITES`).
//! - Other date formats are converted ([`dates`]).
//! - XML documents that S3 parses more leniently are rewritten ([`xml`]).
//! - In a copy source, `+` becomes a space ([`copy_source`]).
//! - Object metadata headers are hidden from s3s if they are non-ASCII or repeated.
//!
//! The signature may cover any of these values, so they cannot be changed before it is verified.
//! s3s first verifies the original request and passes it to [`NormalizingRoute`]. The route
//! normalizes the request, strips its signature, and stores the verified requester in its
//! extensions. It then passes the request back to s3s. The requester cannot be forged, because a
//! client cannot set a request's extensions.

mod copy_source;
pub mod dates;
pub mod document;
pub mod xml;

use crate::errors::{self, to_s3_error};
use crate::query::{percent_decode, percent_encode};
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue, RANGE};
use hyper::http::{Extensions, request};
use hyper::{HeaderMap, Method, Request, Uri};
use s3s::dto::Range;
use s3s::route::S3Route;
use s3s::service::S3Service;
use s3s::{Body, S3ErrorCode, S3Request, S3Response, S3Result};
use tenfour_ops::attributes::RETAIN_UNTIL_HEADER;
use tenfour_ops::headers::{USER_METADATA_PREFIX, is_stored};
use tenfour_ops::requester::Requester;

/// `unparsable_header_names` skips this header, although it is stored with objects. The [`dates`]
/// module already rewrites or removes a value that s3s cannot parse.
const EXPIRES_HEADER: &str = "expires";

/// Returns the canonical spelling of a value, or `None` to leave the value unchanged. For a query
/// parameter, an empty string removes the parameter.
type RewriteFn = fn(&str) -> Option<String>;

const HEADER_REWRITES: [(&str, RewriteFn); 4] = [
    (RETAIN_UNTIL_HEADER, dates::to_rfc3339),
    ("x-amz-bucket-object-lock-enabled", to_lowercase_if_needed),
    ("x-amz-bypass-governance-retention", to_lowercase_if_needed),
    (
        "x-amz-server-side-encryption-bucket-key-enabled",
        to_lowercase_if_needed,
    ),
];

const PARAMETER_REWRITES: [(&str, RewriteFn); 8] = [
    ("encoding-type", remove_if_empty),
    ("fetch-owner", |value| {
        remove_if_empty(value).or_else(|| to_lowercase_if_needed(value))
    }),
    ("max-buckets", remove_if_empty),
    ("max-keys", remove_if_empty),
    ("max-parts", remove_if_empty),
    ("max-uploads", remove_if_empty),
    ("part-number-marker", remove_if_empty),
    ("response-expires", dates::to_http_date),
];

fn to_lowercase_if_needed(value: &str) -> Option<String> {
    Some(value.to_ascii_lowercase()).filter(|lowercase_value| lowercase_value != value)
}

fn remove_if_empty(value: &str) -> Option<String> {
    value.is_empty().then(String::new)
}

/// Returns whether an `x-amz-*` header must be kept even when empty. User metadata may legitimately
/// be empty. If an empty copy source or RDMA header were dropped, the PUT would store an empty
/// object. Without its offset, an append would replace the object.
pub fn is_significant_when_empty(name: &str) -> bool {
    name.starts_with(USER_METADATA_PREFIX)
        || name == "x-amz-copy-source"
        || name.contains("rdma")
        || name == tenfour_types::append::OFFSET_HEADER
}

/// Returns the headers in canonical form, or `None` if they already are. Canonical form drops empty
/// `x-amz-*` headers unless `is_significant_when_empty`, and applies `HEADER_REWRITES`. Operations
/// and policy conditions both read this form.
pub fn canonicalize_headers(headers: &HeaderMap) -> Option<HeaderMap> {
    // The closure returns `None` to keep a header, `Some(None)` to remove it, and `Some(Some(_))`
    // to replace its value.
    let rewrite_header = |name: &HeaderName, value: &HeaderValue| {
        let name = name.as_str();
        if value.is_empty() {
            return (name.starts_with("x-amz-") && !is_significant_when_empty(name))
                .then_some(None);
        }
        let (_, rewrite_value) = HEADER_REWRITES
            .iter()
            .find(|(header_name, _)| *header_name == name)?;
        HeaderValue::try_from(rewrite_value(value.to_str().ok()?)?)
            .ok()
            .map(Some)
    };
    headers
        .iter()
        .find_map(|(name, value)| rewrite_header(name, value))?;
    let canonicalize_header = |(name, value): (&HeaderName, &HeaderValue)| {
        Some((
            name.clone(),
            rewrite_header(name, value).unwrap_or_else(|| Some(value.clone()))?,
        ))
    };
    Some(headers.iter().filter_map(canonicalize_header).collect())
}

/// Request extension that marks a request for normalization. It lists the changes to make once the
/// signature is verified.
#[derive(Clone)]
struct PendingRewrites {
    /// Headers to replace, or to remove if the value is `None`.
    header_rewrites: Vec<(HeaderName, Option<HeaderValue>)>,
    has_xml_body: bool,
}

/// Request extension with the headers after [`canonicalize_headers`], but before further rewriting
/// for s3s. The headers that are stored with an object are taken from this copy.
#[derive(Clone)]
struct CanonicalHeaders(HeaderMap);

/// Marks a request for normalization if S3 would accept it but s3s might not.
pub fn mark_for_normalization(parts: &mut request::Parts, has_xml_body: bool) {
    let mut header_rewrites = dates::rewrite_headers(&parts.headers);
    header_rewrites.extend(copy_source::rewrite_header(&parts.headers));
    header_rewrites.extend(unparsable_header_names(&parts.headers).map(|name| (name, None)));
    let is_read = matches!(parts.method, Method::GET | Method::HEAD);
    if is_read && has_invalid_range(&parts.headers) {
        header_rewrites.push((RANGE, None));
    }
    let has_rewritable_parameter = is_read
        && parts.uri.query().is_some_and(|query| {
            query
                .split('&')
                .any(|pair| rewrite_parameter(pair).is_some())
        });
    if has_xml_body
        || has_rewritable_parameter
        || !header_rewrites.is_empty()
        || canonicalize_headers(&parts.headers).is_some()
    {
        parts.extensions.insert(PendingRewrites {
            header_rewrites,
            has_xml_body,
        });
    }
}

/// Returns the names of the headers that must be stored with the object, but that s3s would reject.
/// Removing them from the request loses nothing, because the stored values come from
/// `CanonicalHeaders`.
fn unparsable_header_names(headers: &HeaderMap) -> impl Iterator<Item = HeaderName> {
    let is_unparsable = |name: &&HeaderName| {
        let mut values = headers.get_all(*name).iter();
        // s3s decodes RFC 2047 encoded words (`=?...?=`) in metadata, and rejects text that only
        // resembles one.
        let is_plain_text =
            |value: &HeaderValue| value.to_str().is_ok_and(|text| !text.contains("=?"));
        !values.next().is_some_and(is_plain_text) || values.next().is_some()
    };
    let stored_header_names = headers
        .keys()
        .filter(|name| is_stored(name.as_str()) && *name != EXPIRES_HEADER);
    stored_header_names.filter(is_unparsable).cloned()
}

fn has_invalid_range(headers: &HeaderMap) -> bool {
    let mut ranges = headers.get_all(RANGE).iter();
    let first_range = ranges.next();
    let second_range = ranges.next();
    // Treat `bytes=-` as invalid, although s3s would parse it as a suffix of zero bytes.
    let is_valid =
        |text: &str| text.is_empty() || (text != "bytes=-" && Range::parse(text).is_ok());
    first_range.is_some_and(|first| second_range.is_some() || !first.to_str().is_ok_and(is_valid))
}

/// Returns the request's headers in canonical form, as they were before being rewritten for s3s.
pub fn canonical_headers<T>(request: &S3Request<T>) -> &HeaderMap {
    request
        .extensions
        .get::<CanonicalHeaders>()
        .map_or(&request.headers, |canonical_headers| &canonical_headers.0)
}

/// Like `canonical_headers`, but returns a copy. Returns `None` if the request was not normalized.
pub fn cloned_canonical_headers(extensions: &Extensions) -> Option<HeaderMap> {
    extensions
        .get::<CanonicalHeaders>()
        .map(|canonical_headers| canonical_headers.0.clone())
}

/// An s3s route for the requests that [`mark_for_normalization`] has marked. It normalizes each
/// request, strips its signature, and forwards it to the wrapped service.
pub struct NormalizingRoute(pub S3Service);

#[async_trait::async_trait]
impl S3Route for NormalizingRoute {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, extensions: &mut Extensions) -> bool {
        extensions.get::<PendingRewrites>().is_some()
    }

    /// Allows anonymous requests too, because the wrapped service authorizes every request.
    async fn check_access(&self, _: &mut S3Request<Body>) -> S3Result<()> {
        Ok(())
    }

    async fn call(&self, mut request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let internal_error = |reason: &str| {
            to_s3_error(errors::rejection(
                S3ErrorCode::InternalError,
                reason.to_owned(),
            ))
        };
        let signer_credentials = request.credentials.as_ref();
        let requester = signer_credentials.map(|credentials| {
            Requester::new(&credentials.access_key, credentials.secret_key.expose())
        });
        let requester = requester.unwrap_or_else(Requester::anonymous);
        let pending_rewrites = request
            .extensions
            .remove::<PendingRewrites>()
            .ok_or_else(|| {
                internal_error(
                    "internal error: the request was routed to request normalization, but has no \
                 pending rewrites",
                )
            })?;
        let body = if pending_rewrites.has_xml_body {
            document::read_and_normalize(&mut request).await?
        } else {
            std::mem::take(&mut request.input)
        };
        let canonical_headers = canonicalize_headers(&request.headers).unwrap_or(request.headers);
        let mut normalized_request = Request::new(body);
        *normalized_request.method_mut() = request.method;
        *normalized_request.uri_mut() = normalize_uri(&request.uri).ok_or_else(|| {
            internal_error(
                "internal error: failed to rebuild the request's URI after normalizing the request",
            )
        })?;
        *normalized_request.headers_mut() =
            apply_header_rewrites(canonical_headers.clone(), pending_rewrites.header_rewrites);
        *normalized_request.extensions_mut() = request.extensions;
        normalized_request.extensions_mut().insert(requester);
        normalized_request
            .extensions_mut()
            .insert(CanonicalHeaders(canonical_headers));
        let response = self.0.call(normalized_request).await.map_err(|_| {
            internal_error(
                "internal error: failed to build the response after normalizing the request",
            )
        })?;
        let (parts, body) = response.into_parts();
        let mut response = S3Response::with_headers(body, parts.headers);
        (response.status, response.extensions) = (Some(parts.status), parts.extensions);
        Ok(response)
    }
}

/// Applies `header_rewrites`, and removes the `Authorization` header.
fn apply_header_rewrites(
    mut headers: HeaderMap,
    header_rewrites: Vec<(HeaderName, Option<HeaderValue>)>,
) -> HeaderMap {
    headers.remove(AUTHORIZATION);
    for (name, value) in header_rewrites {
        match value {
            Some(value) => drop(headers.insert(name, value)),
            None => drop(headers.remove(name)),
        }
    }
    headers
}

/// Returns the replacement for a `name=value` query pair that s3s would reject. An empty result
/// means that the pair is removed.
fn rewrite_parameter(pair: &str) -> Option<String> {
    let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
    let (_, rewrite_value) = PARAMETER_REWRITES
        .iter()
        .find(|(parameter_name, _)| *parameter_name == name)?;
    let value = percent_decode(value, true)?;
    match rewrite_value(&value)? {
        rewritten_value if rewritten_value.is_empty() => Some(rewritten_value),
        rewritten_value => (rewritten_value != value)
            .then(|| format!("{name}={}", percent_encode(&rewritten_value))),
    }
}

/// Returns the URI without signature parameters, and with the other parameters normalized.
pub fn normalize_uri(uri: &Uri) -> Option<Uri> {
    let is_signature_parameter = |pair: &&str| {
        let name = pair.split('=').next().unwrap_or_default();
        let name = percent_decode(name, true).unwrap_or_default();
        name.starts_with("X-Amz-")
            || ["Signature", "AWSAccessKeyId", "Expires"].contains(&name.as_str())
    };
    let query = uri.query().unwrap_or_default();
    let non_signature_pairs = query
        .split('&')
        .filter(|pair| !pair.is_empty() && !is_signature_parameter(pair));
    let normalized_pairs: Vec<String> = non_signature_pairs
        .map(|pair| rewrite_parameter(pair).unwrap_or_else(|| pair.to_owned()))
        .collect();
    format!("{}?{}", uri.path(), normalized_pairs.join("&"))
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_marked_for_normalization(method: Method, range_headers: &[&str]) -> bool {
        let mut request_builder = Request::builder().method(method);
        for range in range_headers {
            request_builder = request_builder.header(RANGE, *range);
        }
        let mut parts = request_builder.body(()).unwrap().into_parts().0;
        mark_for_normalization(&mut parts, false);
        parts.extensions.get::<PendingRewrites>().is_some()
    }

    #[test]
    fn only_invalid_ranges_need_normalization() {
        for range in [
            "bytes=5-2",
            "bytes=0-1,4-5",
            "bytes=a-b",
            "lines=1-2",
            "bytes=-",
            "bytes",
        ] {
            assert!(
                is_marked_for_normalization(Method::GET, &[range]),
                "{range}"
            );
            assert!(
                is_marked_for_normalization(Method::HEAD, &[range]),
                "{range}"
            );
            assert!(
                !is_marked_for_normalization(Method::PUT, &[range]),
                "{range}"
            );
        }
        for range in ["bytes=0-0", "bytes=7-", "bytes=-9", "bytes=-0", ""] {
            assert!(
                !is_marked_for_normalization(Method::GET, &[range]),
                "{range}"
            );
        }
        assert!(!is_marked_for_normalization(Method::GET, &[]));
        assert!(is_marked_for_normalization(
            Method::GET,
            &["bytes=0-0", "bytes=0-0"]
        ));
    }

    #[test]
    fn signature_is_stripped_from_uri() {
        let signed_uri = "/b/k?X-Amz-Signature=s&response-content-type=a&X%2DAmz-Date=d&Signature=x&partNumber=1";
        let uri = normalize_uri(&signed_uri.parse().unwrap()).unwrap();
        assert_eq!(uri, "/b/k?response-content-type=a&partNumber=1");
    }

    #[test]
    fn query_date_is_rewritten() {
        let canonical_uri = "/b/k?response-expires=Tue%2C%2009%20Aug%202022%2001%3A01%3A01%20GMT";
        let needs_normalization = |method: Method, uri: &str| {
            let mut parts = Request::builder()
                .method(method)
                .uri(uri)
                .body(())
                .unwrap()
                .into_parts()
                .0;
            mark_for_normalization(&mut parts, false);
            parts.extensions.get::<PendingRewrites>().is_some()
        };
        for nonstandard_date in [
            "Tue%2C%209%20Aug%202022%2001%3A01%3A01%20GMT",
            "Tue,+09+Aug+2022+01:01:01.5+GMT",
        ] {
            let uri = format!("/b/k?X-Amz-Signature=s&response-expires={nonstandard_date}");
            assert!(
                needs_normalization(Method::GET, &uri) && needs_normalization(Method::HEAD, &uri),
                "{nonstandard_date}"
            );
            assert!(
                !needs_normalization(Method::PUT, &uri),
                "{nonstandard_date}"
            );
            assert_eq!(
                normalize_uri(&uri.parse().unwrap()).unwrap(),
                canonical_uri,
                "{nonstandard_date}"
            );
        }
        assert!(
            !needs_normalization(Method::GET, canonical_uri)
                && !needs_normalization(Method::GET, "/b/k?response-expires=0")
        );
    }
}
