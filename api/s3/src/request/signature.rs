//! Checks how a request is signed. A request may have at most one signature. That signature must be
//! of an allowed kind, and must cover every header that affects the request.
//!
//! The S3 library (s3s) does the cryptographic verification, but does not enforce these rules.

use super::normalize::dates;
use crate::errors::{self, Rejection};
use crate::query::Query;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Uri, header};
use s3s::S3ErrorCode;
use std::collections::HashSet;
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;
use time::{Duration, OffsetDateTime, UtcOffset};

/// Maximum clock skew of a request, as in S3.
pub const CLOCK_SKEW_MAX_SECONDS: u32 = 15 * 60;
/// ISO 8601 basic format, such as `20261123T071954Z`.
const BASIC_DATE_FORMAT: &[BorrowedFormatItem<'_>] =
    format_description!("[year][month][day]T[hour][minute][second]Z");

/// The header in which SDKs send the request date.
pub(super) const AMZ_DATE_HEADER: &str = "x-amz-date";

/// Header in which the Dell backend of NVIDIA's NIXL transfer library sends its RDMA descriptor.
/// The header affects the request, so it must be signed like an `x-amz-*` header.
pub const RDMA_INFO_HEADER: &str = "x-rdma-info";
/// Maximum validity of a SigV4 presigned URL (the S3 limit).
const EXPIRES_MAX_SECONDS: i64 = 7 * 24 * 60 * 60;
/// The region that clients use in signatures until they have discovered the gateway's region.
pub(super) const DEFAULT_REGION: &str = "us-east-1";

/// Query parameters that identify presigned URLs.
const PRESIGNED_V4_PARAMETERS: [&str; 3] =
    ["X-Amz-Signature", "X-Amz-Algorithm", "X-Amz-Credential"];
const PRESIGNED_V2_PARAMETERS: [&str; 2] = ["Signature", "AWSAccessKeyId"];

/// The kinds of request that may be signed with SigV2.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SigV2 {
    /// SigV2 is rejected.
    Off,
    /// SigV2 is accepted in presigned URLs and POST forms. This is the default, because boto3
    /// presigns with SigV2 for non-AWS endpoints.
    #[default]
    Presigned,
    /// SigV2 is also accepted in the `Authorization` header.
    On,
}

/// Settings against which requests are validated.
#[derive(Debug, Clone)]
pub struct RequestRules {
    /// The gateway's region.
    pub region: String,
    /// Whether signatures may name other regions than the gateway's.
    pub accepts_any_region: bool,
    /// The kinds of request that may be signed with SigV2.
    pub sigv2: SigV2,
    /// The domain for virtual-hosted-style buckets.
    pub domain: Option<String>,
}

impl RequestRules {
    pub(super) fn accepts_region(&self, region: &str) -> bool {
        self.accepts_any_region || region == self.region
    }
}

/// How a request is signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SignatureKind {
    /// `Authorization: AWS4-HMAC-SHA256 …`.
    HeaderV4(AuthorizationV4),
    /// `X-Amz-Signature` in the query.
    PresignedV4,
    /// `Signature` in the query.
    PresignedV2,
    /// `Authorization: AWS …`.
    HeaderV2,
    /// A browser POST form. Its signature, if it has one, is in its fields.
    Form,
    /// The request is unsigned, so it can access only public resources.
    Anonymous,
}

/// The fields of a SigV4 `Authorization` header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthorizationV4 {
    /// `date/region/service/aws4_request`.
    pub credential_scope: String,
    /// Header names, in lower case.
    pub signed_headers: Vec<String>,
    /// The signature, in hex.
    pub signature: String,
}

/// Returns whether the headers or query carry a signature. Does not verify it.
pub fn is_signed(headers: &HeaderMap, uri: &Uri) -> bool {
    let query = Query::parse(uri.query());
    headers.contains_key(header::AUTHORIZATION)
        || query.is_some_and(|query| {
            query.has_any(&PRESIGNED_V4_PARAMETERS) || query.has_any(&PRESIGNED_V2_PARAMETERS)
        })
}

/// Returns the access key claimed in the headers or query. Does not verify it.
pub fn claimed_access_key(parts: &Parts, query: &Query) -> Option<String> {
    let authorization = parts
        .headers
        .get(header::AUTHORIZATION)
        .and_then(|value| value.to_str().ok());
    let access_key_from_credential =
        |credential: &str| Some(split_credential(credential)?.0.to_owned());
    match authorization {
        Some(authorization_header) => match authorization_header.strip_prefix("AWS ") {
            Some(v2_credentials) => v2_credentials
                .rsplit_once(':')
                .map(|(access_key, _)| access_key.to_owned()),
            None => access_key_from_credential(credential_field(authorization_header)?),
        },
        None => match query.get("X-Amz-Credential") {
            Some(credential) => access_key_from_credential(credential),
            None => query.get("AWSAccessKeyId").map(str::to_owned),
        },
    }
}

/// Determines how the request is signed, and checks that the signature covers every header that
/// affects the request.
pub fn classify_and_check_signature(
    parts: &Parts,
    query: &Query,
    rules: &RequestRules,
) -> Result<SignatureKind, Rejection> {
    let authorization = parts
        .headers
        .get(header::AUTHORIZATION)
        .map(|value| value.to_str().unwrap_or_default());
    let is_presigned_v4 = query.has_any(&PRESIGNED_V4_PARAMETERS);
    let is_presigned_v2 = query.has_any(&PRESIGNED_V2_PARAMETERS);
    if [authorization.is_some(), is_presigned_v4, is_presigned_v2]
        .into_iter()
        .filter(|&is_present| is_present)
        .count()
        > 1
    {
        let message = "Only one auth mechanism allowed; only the X-Amz-Algorithm query parameter, Signature \
             query string parameter or the Authorization header should be specified";
        return Err(errors::invalid_argument(message));
    }
    if detect_form_upload(parts, query)? {
        if authorization.is_some() || is_presigned_v4 || is_presigned_v2 {
            let message = "A POST form must be signed in its fields only, not in a header or the query \
                 string.";
            return Err(errors::invalid_argument(message));
        }
        check_required_headers_signed(&parts.headers, &[])?;
        return Ok(SignatureKind::Form);
    }
    match authorization {
        Some("") => Err(errors::rejection(
            S3ErrorCode::AccessDenied,
            "The Authorization header is empty.",
        )),
        Some(authorization_header) if authorization_header.starts_with("AWS ") => {
            check_sigv2(parts, query, rules.sigv2 == SigV2::On, "on")?;
            if !authorization_header.contains(':') {
                let message =
                    "AWS authorization header is invalid. Expected AwsAccessKeyId:signature";
                return Err(errors::invalid_argument(message));
            }
            check_clock_skew(&parts.headers, OffsetDateTime::now_utc())?;
            Ok(SignatureKind::HeaderV2)
        }
        Some(authorization_header) => {
            let authorization_v4 = parse_authorization(authorization_header).ok_or_else(|| {
                errors::rejection(
                    S3ErrorCode::AuthorizationHeaderMalformed,
                    "The authorization header that you provided is not valid.",
                )
            })?;
            let error_code = S3ErrorCode::AuthorizationHeaderMalformed;
            check_credential_scope(
                &authorization_v4.credential_scope,
                rules,
                is_region_discovery(parts, query),
                error_code,
                "header",
            )?;
            check_required_headers_signed(&parts.headers, &authorization_v4.signed_headers)?;
            Ok(SignatureKind::HeaderV4(authorization_v4))
        }
        None if is_presigned_v4 => check_presigned_v4(parts, query, rules),
        None if is_presigned_v2 => {
            check_sigv2(parts, query, rules.sigv2 != SigV2::Off, "presigned")?;
            if query
                .get("Expires")
                .is_none_or(|expires| expires.parse::<u64>().is_err())
            {
                let message = "Query-string authentication requires the Expires parameter, in seconds since \
                     the epoch.";
                return Err(errors::rejection(S3ErrorCode::AccessDenied, message));
            }
            Ok(SignatureKind::PresignedV2)
        }
        None => Ok(SignatureKind::Anonymous),
    }
}

/// Checks whether a SigV2 request is acceptable. `required_setting` is the value of the `sigv2`
/// option that would enable this kind of request. It is used only in the error message.
fn check_sigv2(
    parts: &Parts,
    query: &Query,
    is_sigv2_enabled: bool,
    required_setting: &str,
) -> Result<(), Rejection> {
    if !is_sigv2_enabled {
        let message = format!(
            "The authorization mechanism you have provided is not supported. Please use \
             AWS4-HMAC-SHA256. To accept SigV2, set `sigv2 = \"{required_setting}\"` in the gateway's \
             configuration (`tenfour up --sigv2 {required_setting}`)."
        );
        return Err(errors::invalid_request(message));
    }
    if parts.headers.contains_key(RDMA_INFO_HEADER) {
        let message = format!(
            "SigV2 does not sign the header {RDMA_INFO_HEADER}. Please use AWS4-HMAC-SHA256."
        );
        return Err(errors::rejection(S3ErrorCode::AccessDenied, message));
    }
    reject_duplicate_parameters(query)
}

/// Whether the request is GetBucketLocation or ListBuckets, which clients use to discover the
/// region.
fn is_region_discovery(parts: &Parts, query: &Query) -> bool {
    let is_list_buckets =
        || parts.uri.path() == "/" && !query.has_any(&["list-type", "delimiter", "marker"]);
    parts.method == Method::GET && (query.has("location") || is_list_buckets())
}

/// Rejects an `X-Amz-Expires` that is out of range. s3s checks later whether the URL has expired.
fn check_expires_range(query: &Query) -> Result<(), Rejection> {
    let invalid_parameter_error = |message: &'static str| {
        errors::rejection(S3ErrorCode::AuthorizationQueryParametersError, message)
    };
    match query.get("X-Amz-Expires").map(str::parse::<i64>) {
        None | Some(Ok(0..=EXPIRES_MAX_SECONDS)) => Ok(()),
        Some(Ok(..0)) => Err(errors::rejection(
            S3ErrorCode::AccessDenied,
            "Request has expired",
        )),
        Some(Ok(_)) => Err(invalid_parameter_error(
            "X-Amz-Expires must be at most a week (604800 seconds).",
        )
        .with_status(403)),
        Some(Err(_)) => Err(invalid_parameter_error("X-Amz-Expires should be a number.")),
    }
}

fn check_presigned_v4(
    parts: &Parts,
    query: &Query,
    rules: &RequestRules,
) -> Result<SignatureKind, Rejection> {
    let signed_header_list = query.get("X-Amz-SignedHeaders").unwrap_or_default();
    let signed_headers: Vec<String> = signed_header_list
        .split(';')
        .map(str::to_ascii_lowercase)
        .collect();
    let credential = query.get("X-Amz-Credential").unwrap_or_default();
    let error_code = S3ErrorCode::AuthorizationQueryParametersError;
    let Some((_, credential_scope)) = split_credential(credential) else {
        return Err(errors::rejection(
            error_code,
            "Error parsing the X-Amz-Credential parameter.",
        ));
    };
    check_credential_scope(
        credential_scope,
        rules,
        is_region_discovery(parts, query),
        error_code,
        "query string",
    )?;
    check_expires_range(query)?;
    check_required_headers_signed(&parts.headers, &signed_headers)?;
    Ok(SignatureKind::PresignedV4)
}

/// Splits a SigV4 credential into the access key and the scope
/// (`date/region/service/aws4_request`). The access key may itself contain slashes.
pub(super) fn split_credential(credential: &str) -> Option<(&str, &str)> {
    let slash_index = credential.rmatch_indices('/').nth(3)?.0;
    let (access_key, scope) = credential.split_at(slash_index);
    let scope = scope.strip_prefix('/')?;
    (!access_key.is_empty() && scope.ends_with("/aws4_request")).then_some((access_key, scope))
}

/// Rejects a SigV2 request with a repeated query parameter. SigV2 signs only one value per
/// parameter, and the operation might read a different, unsigned value.
fn reject_duplicate_parameters(query: &Query) -> Result<(), Rejection> {
    if query.has_duplicates() {
        let message =
            "A parameter appears more than once in the query of a request signed with SigV2.";
        return Err(errors::invalid_argument(message));
    }
    Ok(())
}

/// Checks that the date of a SigV2 header signature is within the allowed clock skew.
fn check_clock_skew(headers: &HeaderMap, now: OffsetDateTime) -> Result<(), Rejection> {
    let date_header = headers
        .get(AMZ_DATE_HEADER)
        .or_else(|| headers.get(header::DATE));
    let date_text = date_header
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let Some(date) = dates::parse(date_text).filter(|date| date.unix_timestamp() >= 0) else {
        let message = "AWS authentication requires a valid Date or x-amz-date header";
        return Err(errors::rejection(S3ErrorCode::AccessDenied, message));
    };
    if (now - date).abs() > Duration::seconds(i64::from(CLOCK_SKEW_MAX_SECONDS)) {
        let message = "The difference between the request time and the server's time is too large.";
        return Err(errors::rejection(
            S3ErrorCode::RequestTimeTooSkewed,
            message,
        ));
    }
    Ok(())
}

/// Copies `Date` to `x-amz-date` if a SigV4 request has no `x-amz-date`. s3s ignores `Date`. The
/// copy is safe, because a SigV4 signature covers the date regardless of which header carries it.
pub fn copy_date_header(headers: &mut HeaderMap, signature: &SignatureKind) {
    if !matches!(signature, SignatureKind::HeaderV4(_)) || headers.contains_key(AMZ_DATE_HEADER) {
        return;
    }
    let date = headers
        .get(header::DATE)
        .and_then(|value| dates::parse(value.to_str().ok()?));
    // Converting to UTC can overflow for a date late in the year 9999.
    let amz_date = date.and_then(|date| {
        date.checked_to_offset(UtcOffset::UTC)?
            .format(BASIC_DATE_FORMAT)
            .ok()
    });
    if let Some(amz_date) = amz_date.and_then(|amz_date| HeaderValue::from_str(&amz_date).ok()) {
        headers.insert(AMZ_DATE_HEADER, amz_date);
    }
}

/// Returns the names of the headers that a SigV4 signature covers, separated by semicolons.
pub(super) fn signed_header_list(headers: &HeaderMap, query: Option<&str>) -> Option<String> {
    match headers.get(header::AUTHORIZATION) {
        Some(value) => {
            authorization_field(value.to_str().ok()?, "SignedHeaders").map(str::to_owned)
        }
        None => Query::parse(query)?
            .get("X-Amz-SignedHeaders")
            .map(str::to_owned),
    }
}

/// Puts back signed headers that proxies remove: Caddy and Traefik drop `Content-Length: 0`, and
/// nginx drops `Expect`. Each has only one possible value, which the signature then confirms.
pub fn restore_dropped_headers(parts: &mut Parts) {
    let Some(signed_headers) = signed_header_list(&parts.headers, parts.uri.query()) else {
        return;
    };
    for name in signed_headers.split(';') {
        let (name, value) = match name {
            "expect" => (header::EXPECT, "100-continue"),
            "content-length" if !parts.headers.contains_key(header::TRANSFER_ENCODING) => {
                (header::CONTENT_LENGTH, "0")
            }
            _ => continue,
        };
        parts
            .headers
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
}

/// Rewrites a SigV4 `Authorization` header into the exact field order and punctuation that s3s
/// requires. This is safe because the header itself is not signed.
pub fn normalize_authorization(headers: &mut HeaderMap) {
    const FIELD_NAMES: [&str; 3] = ["Credential", "SignedHeaders", "Signature"];
    let original_text = headers
        .get(header::AUTHORIZATION)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let [Some(credential), Some(signed_headers), Some(signature)] =
        FIELD_NAMES.map(|name| authorization_field(original_text, name))
    else {
        return;
    };
    let normalized_text = format!(
        "AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders={signed_headers}, Signature={signature}"
    );
    if normalized_text != original_text
        && let Ok(normalized_value) = HeaderValue::try_from(normalized_text)
    {
        headers.insert(header::AUTHORIZATION, normalized_value);
    }
}

fn check_credential_scope(
    credential_scope: &str,
    rules: &RequestRules,
    is_region_discovery: bool,
    error_code: S3ErrorCode,
    signature_location: &str,
) -> Result<(), Rejection> {
    if credential_scope.split('/').nth(2) != Some("s3") {
        let message = format!(
            "The authorization {signature_location} is malformed; the service must be 's3'."
        );
        return Err(errors::rejection(error_code, message));
    }
    match credential_scope.split('/').nth(1) {
        Some(region)
            if rules.accepts_region(region) || is_region_discovery && region == DEFAULT_REGION =>
        {
            Ok(())
        }
        region => {
            let region = region.unwrap_or_default();
            let message = format!(
                "The authorization {signature_location} is malformed; the region '{region}' is wrong; \
                 expecting '{}'",
                rules.region
            );
            Err(errors::rejection(error_code, message)
                .with_header(errors::BUCKET_REGION_HEADER, &rules.region))
        }
    }
}

/// Checks that `host`, `x-rdma-info` and every `x-amz-*` header are signed. For a form,
/// `signed_headers` is empty, and `host` need not be signed.
///
/// `x-amz-content-sha256` is exempt. A signature that includes the payload hash already covers this
/// header's value. With any other signature, forging the header gains nothing, since it only adds a
/// check of the body.
fn check_required_headers_signed(
    headers: &HeaderMap,
    signed_headers: &[String],
) -> Result<(), Rejection> {
    // Use a set to avoid quadratic time: a request may list thousands of signed header names.
    let signed_headers: HashSet<&str> = signed_headers.iter().map(String::as_str).collect();
    let is_header_signed = |name: &str| signed_headers.contains(name);
    let unsigned_header = headers
        .keys()
        .map(header::HeaderName::as_str)
        .filter(|name| name.starts_with("x-amz-") || *name == RDMA_INFO_HEADER)
        .find(|name| *name != "x-amz-content-sha256" && !is_header_signed(name));
    if let Some(name) = unsigned_header {
        let message =
            format!("There were headers present in the request which were not signed: {name}");
        return Err(errors::rejection(S3ErrorCode::AccessDenied, message));
    }
    if !signed_headers.is_empty() && !is_header_signed("host") {
        let message = "The Host header must be among the signed headers.";
        return Err(errors::rejection(S3ErrorCode::AccessDenied, message));
    }
    Ok(())
}

/// Returns a field of a SigV4 `Authorization` header.
pub(super) fn authorization_field<'a>(
    authorization_header: &'a str,
    name: &str,
) -> Option<&'a str> {
    let fields = authorization_header.strip_prefix("AWS4-HMAC-SHA256")?;
    let field = fields
        .split([',', ' ', '\t'])
        .find_map(|field| field.strip_prefix(name));
    field
        .and_then(|field| field.strip_prefix('='))
        .filter(|value| !value.is_empty())
}

fn credential_field(authorization_header: &str) -> Option<&str> {
    authorization_field(authorization_header, "Credential")
}

fn parse_authorization(authorization_header: &str) -> Option<AuthorizationV4> {
    let get_field = |name: &str| authorization_field(authorization_header, name);
    let (_, credential_scope) = split_credential(credential_field(authorization_header)?)?;
    Some(AuthorizationV4 {
        credential_scope: credential_scope.to_owned(),
        signed_headers: get_field("SignedHeaders")?
            .split(';')
            .map(str::to_ascii_lowercase)
            .collect(),
        signature: get_field("Signature")?.to_owned(),
    })
}

/// Returns whether the request is a browser POST form. Fails if the content type is ambiguous, so
/// that s3s and the gateway might classify the request differently.
fn detect_form_upload(parts: &Parts, query: &Query) -> Result<bool, Rejection> {
    let content_type = parts.headers.get(header::CONTENT_TYPE);
    // Parse as s3s does: a media type parameter may contain non-ASCII characters.
    let content_type = content_type.and_then(|value| std::str::from_utf8(value.as_bytes()).ok());
    let media_type = content_type
        .and_then(|value| value.split(';').next())
        .unwrap_or_default();
    let media_type = media_type.trim().to_ascii_lowercase();
    if parts.method != Method::POST || !media_type.starts_with("multipart/") {
        return Ok(false);
    }
    // s3s ignores a media type's `+suffix`, so it would take `multipart/form-data+xml` for a form.
    let s3s_treats_as_form = media_type.split('+').next() == Some("multipart/form-data");
    if query.has("uploads") && !s3s_treats_as_form {
        return Ok(false);
    }
    if media_type != "multipart/form-data" {
        let message = "The Content-Type of a form must be multipart/form-data.";
        return Err(errors::invalid_request(message));
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::super::guard::admit_request;
    use super::super::test_requests::{
        admission_error_code, request_parts, request_rules, v4_authorization_header,
    };
    use super::*;

    const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn unsigned_amz_headers_are_rejected() {
        let authorization_header = v4_authorization_header("host;x-amz-content-sha256;x-amz-date");
        let base_headers = [
            ("host", "a"),
            ("authorization", &authorization_header),
            ("x-amz-date", "d"),
            ("x-amz-content-sha256", EMPTY_SHA256),
            ("content-length", "0"),
        ];
        assert!(
            admit_request(
                &mut request_parts("PUT", "/b/k", &base_headers),
                &request_rules(SigV2::Presigned)
            )
            .is_ok()
        );
        for extra_header_name in ["x-amz-acl", "x-amz-copy-source", "x-amz-meta-a"] {
            let headers: Vec<_> = base_headers
                .iter()
                .copied()
                .chain([(extra_header_name, "v")])
                .collect();
            assert_eq!(
                admission_error_code(&request_parts("PUT", "/b/k", &headers), SigV2::Presigned),
                "AccessDenied",
                "{extra_header_name}"
            );
            let uri = "/b/k?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=AK%2F20261123%2Fus-east-1%2Fs3%2Faws4_request&X-Amz-SignedHeaders=host&X-Amz-Signature=ab";
            assert!(
                admit_request(
                    &mut request_parts("PUT", uri, &[("content-length", "1")]),
                    &request_rules(SigV2::Off)
                )
                .is_ok()
            );
            assert_eq!(
                admission_error_code(
                    &request_parts(
                        "PUT",
                        uri,
                        &[("content-length", "1"), (extra_header_name, "v")]
                    ),
                    SigV2::Presigned
                ),
                "AccessDenied"
            );
            assert!(
                admit_request(
                    &mut request_parts(
                        "PUT",
                        &uri.replace("=host", &format!("=host%3B{extra_header_name}")),
                        &[("content-length", "1"), (extra_header_name, "v")]
                    ),
                    &request_rules(SigV2::Off)
                )
                .is_ok()
            );
        }
    }

    #[test]
    fn host_must_be_signed_and_region_must_match() {
        let authorization_header = v4_authorization_header("x-amz-date");
        assert_eq!(
            admission_error_code(
                &request_parts(
                    "GET",
                    "/b",
                    &[
                        ("authorization", &authorization_header),
                        ("x-amz-date", "d")
                    ]
                ),
                SigV2::On
            ),
            "AccessDenied"
        );
        let wrong_region_authorization =
            v4_authorization_header("host").replace("us-east-1", "eu-west-1");
        let error = admit_request(
            &mut request_parts(
                "GET",
                "/b",
                &[("authorization", &wrong_region_authorization)],
            ),
            &request_rules(SigV2::On),
        )
        .unwrap_err();
        assert_eq!(error.code(), "AuthorizationHeaderMalformed");
        assert!(error.message().contains("expecting 'us-east-1'"));
    }

    #[test]
    fn multiple_signatures_are_rejected() {
        let v4_authorization = v4_authorization_header("host");
        assert_eq!(
            admission_error_code(
                &request_parts(
                    "GET",
                    "/b?Signature=x&AWSAccessKeyId=y",
                    &[("authorization", &v4_authorization)]
                ),
                SigV2::On
            ),
            "InvalidArgument"
        );
        assert_eq!(
            admission_error_code(
                &request_parts(
                    "GET",
                    "/b",
                    &[
                        ("authorization", &v4_authorization),
                        ("authorization", &v4_authorization)
                    ]
                ),
                SigV2::On
            ),
            "InvalidRequest"
        );
        assert_eq!(
            admission_error_code(
                &request_parts("GET", "/b", &[("authorization", "Basic abc")]),
                SigV2::On
            ),
            "AuthorizationHeaderMalformed"
        );
        assert_eq!(
            admission_error_code(
                &request_parts(
                    "GET",
                    "/b",
                    &[
                        ("authorization", &v4_authorization),
                        ("x-amz-security-token", "t")
                    ]
                ),
                SigV2::On
            ),
            "AccessDenied"
        );
    }

    #[test]
    fn sigv2_is_accepted_only_where_enabled() {
        let presigned_request =
            request_parts("GET", "/b/k?AWSAccessKeyId=AK&Signature=s&Expires=1", &[]);
        assert_eq!(
            admission_error_code(&presigned_request, SigV2::Off),
            "InvalidRequest"
        );
        assert_eq!(
            admit_request(
                &mut presigned_request.clone(),
                &request_rules(SigV2::Presigned)
            )
            .unwrap()
            .signature,
            SignatureKind::PresignedV2
        );
        let current_http_date = crate::response::headers::http_date(tenfour_ops::now_ms());
        let request_with_date = |date: &str| {
            request_parts(
                "GET",
                "/b/k",
                &[("authorization", "AWS AK:sig"), ("date", date)],
            )
        };
        assert_eq!(
            admission_error_code(&request_with_date(&current_http_date), SigV2::Presigned),
            "InvalidRequest"
        );
        assert_eq!(
            admit_request(
                &mut request_with_date(&current_http_date),
                &request_rules(SigV2::On)
            )
            .unwrap()
            .signature,
            SignatureKind::HeaderV2
        );
        assert_eq!(
            admission_error_code(
                &request_with_date("Sun, 06 Nov 1994 08:49:37 GMT"),
                SigV2::On
            ),
            "RequestTimeTooSkewed"
        );
        assert_eq!(
            admission_error_code(&request_with_date("yesterday"), SigV2::On),
            "AccessDenied"
        );
        let duplicate_parameter_uri =
            "/b/k?AWSAccessKeyId=AK&Signature=s&Expires=1&uploadId=a&uploadId=b";
        assert_eq!(
            admission_error_code(
                &request_parts("GET", duplicate_parameter_uri, &[]),
                SigV2::On
            ),
            "InvalidArgument"
        );
    }

    #[test]
    fn sigv2_dates_are_parsed() {
        let parse_unix_timestamp =
            |text: &str| dates::parse(text).map(OffsetDateTime::unix_timestamp);
        for text in [
            "Sun, 06 Nov 1994 08:49:37 GMT",
            "Sun, 06 Nov 1994 08:49:37 +0000",
            "19941106T084937Z",
        ] {
            assert_eq!(parse_unix_timestamp(text), Some(784_111_777), "{text}");
        }
        assert_eq!(parse_unix_timestamp(""), None);
    }

    #[test]
    fn date_is_accepted_in_either_header() {
        let v4_authorization = v4_authorization_header("host;date");
        let copied_amz_date = |headers: &[(&str, &str)]| {
            let all_headers: Vec<_> = [("authorization", v4_authorization.as_str())]
                .into_iter()
                .chain(headers.iter().copied())
                .collect();
            let mut parts = request_parts("GET", "/b/k", &all_headers);
            let signature = classify_and_check_signature(
                &parts,
                &Query::parse(None).unwrap(),
                &request_rules(SigV2::Off),
            )
            .unwrap();
            copy_date_header(&mut parts.headers, &signature);
            parts
                .headers
                .get(AMZ_DATE_HEADER)
                .map(|value| value.to_str().unwrap().to_owned())
        };
        for date in [
            "Sun, 06 Nov 1994 08:49:37 GMT",
            "Sun, 06 Nov 1994 09:49:37 +0100",
            "19941106T084937Z",
        ] {
            assert_eq!(
                copied_amz_date(&[("date", date)]).as_deref(),
                Some("19941106T084937Z"),
                "{date}"
            );
        }
        for date in ["yesterday", "Fri, 31 Dec 9999 23:59:59 -0100"] {
            assert_eq!(copied_amz_date(&[("date", date)]), None, "{date}");
        }
        assert_eq!(copied_amz_date(&[]), None);
    }

    #[test]
    fn form_needs_exact_content_type_and_no_other_signature() {
        let v4_authorization = v4_authorization_header("host");
        let post_request = |content_type: &str, uri: &str, extra_headers: &[(&str, &str)]| {
            let base_headers = [("content-type", content_type), ("content-length", "9")];
            let headers: Vec<_> = base_headers
                .into_iter()
                .chain(extra_headers.iter().copied())
                .collect();
            request_parts("POST", uri, &headers)
        };
        let form_admission = admit_request(
            &mut post_request("Multipart/Form-Data; boundary=x", "/b", &[]),
            &request_rules(SigV2::On),
        );
        assert_eq!(form_admission.unwrap().signature, SignatureKind::Form);
        for content_type in [
            "multipart/form-datax",
            "multipart/form-data+xml",
            "multipart/mixed",
        ] {
            let code = admission_error_code(
                &post_request(content_type, "/b", &[("authorization", &v4_authorization)]),
                SigV2::On,
            );
            assert_eq!(code, "InvalidRequest", "{content_type}");
        }
        // In CreateMultipartUpload, `Content-Type` is the type of the object to be created, so a
        // multipart type need not mean a form.
        let admit_create_upload = |content_type: &str| {
            admit_request(
                &mut post_request(
                    content_type,
                    "/b/k?uploads",
                    &[("authorization", &v4_authorization)],
                ),
                &request_rules(SigV2::On),
            )
        };
        assert!(matches!(
            admit_create_upload("multipart/related; boundary=x")
                .unwrap()
                .signature,
            SignatureKind::HeaderV4(_)
        ));
        for content_type in [
            "multipart/form-data",
            "multipart/form-data+xml",
            "Multipart/Form-Data;a=b",
        ] {
            assert!(admit_create_upload(content_type).is_err(), "{content_type}");
        }
        let signed_request = post_request(
            "multipart/form-data",
            "/b",
            &[("authorization", &v4_authorization)],
        );
        assert_eq!(
            admission_error_code(&signed_request, SigV2::On),
            "InvalidArgument"
        );
        let mut non_ascii_request = signed_request;
        let content_type = "multipart/form-data; boundary=x; a=\"é\"".as_bytes();
        non_ascii_request.headers.insert(
            header::CONTENT_TYPE,
            header::HeaderValue::from_bytes(content_type).unwrap(),
        );
        assert_eq!(
            admission_error_code(&non_ascii_request, SigV2::On),
            "InvalidArgument"
        );
        let presigned_request = post_request(
            "multipart/form-data",
            "/b?Signature=s&AWSAccessKeyId=k&Expires=1",
            &[],
        );
        assert_eq!(
            admission_error_code(&presigned_request, SigV2::On),
            "InvalidArgument"
        );
    }

    #[test]
    fn scope_service_must_be_s3() {
        let sts_authorization = v4_authorization_header("host").replace("/s3/", "/sts/");
        let sts_request = request_parts("GET", "/b", &[("authorization", &sts_authorization)]);
        assert_eq!(
            admission_error_code(&sts_request, SigV2::On),
            "AuthorizationHeaderMalformed"
        );
    }
}
