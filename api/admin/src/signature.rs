//! Verifies AWS Signature Version 4 for IAM, STS and admin API calls. The s3s crate, which
//! implements the S3 protocol, verifies only S3 requests.
//!
//! The signature is in the `Authorization` header or in the query. It covers the method, path,
//! query, signed headers and body.
//!
//! The credential scope may name any region, because IAM clients sign for us-east-1 regardless of
//! the cluster's region.

use crate::response::ApiError;
use hyper::http::request::Parts;
use hyper::{HeaderMap, header};
use s3s::auth::S3Auth;
use tenfour_s3::errors::Rejection;
use tenfour_s3::query::Query;
use tenfour_s3::request::path_prefix::signed_paths;
use tenfour_s3::request::resign::SIGNED_ACCEPT_ENCODINGS;
use tenfour_s3::request::signature::CLOCK_SKEW_MAX_SECONDS;
use tenfour_types::sigv4::{ALGORITHM, CanonicalRequest, SigningKey, canonical_query, sha256_hex};
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;
use time::{Duration, OffsetDateTime, PrimitiveDateTime};

/// Format of signature timestamps, such as `20261123T071954Z`.
const TIMESTAMP_FORMAT: &[BorrowedFormatItem<'_>] =
    format_description!("[year][month][day]T[hour][minute][second]Z");
/// Maximum number of signed headers.
const SIGNED_HEADERS_MAX: usize = 200;

/// The credentials that signed a request.
pub struct SigningCredentials {
    pub access_key: String,
    pub secret_key: String,
}

/// The signature parameters of a request, not yet verified.
struct SignatureParams {
    access_key: String,
    /// Has the form `date/region/service/aws4_request`.
    credential_scope: String,
    signed_headers: Vec<String>,
    signature_hex: String,
    timestamp: String,
    /// How long after `timestamp` the signature is valid. Set only for a presigned request, whose
    /// signature is in the query.
    expires_in: Option<Duration>,
}

/// Verifies the request's signature, and returns the credentials that signed it. Returns `None` for
/// an unsigned request.
pub async fn verify_signature(
    parts: &Parts,
    body: &[u8],
    service_name: &str,
    secret_key_provider: &impl S3Auth,
) -> Result<Option<SigningCredentials>, ApiError> {
    let query = Query::parse(parts.uri.query()).ok_or_else(|| {
        ApiError::new(
            "MalformedQueryString",
            400,
            "The query string is not valid percent-encoded UTF-8.",
        )
    })?;
    let Some(params) = parse_signature(&parts.headers, &query)? else {
        return Ok(None);
    };
    check_credential_scope(&params, service_name)?;
    check_signature_age(&params, OffsetDateTime::now_utc())?;
    let secret_key = secret_key_provider
        .get_secret_key(&params.access_key)
        .await
        .map_err(|error| match error.code().as_str() {
            "InvalidAccessKeyId" => unknown_key_error(),
            code => ApiError::new(
                code.to_owned(),
                503,
                error.message().unwrap_or_default().to_owned(),
            ),
        })?;
    let strings_to_sign = build_strings_to_sign(parts, &query, &params, body)?;
    if !signature_matches(secret_key.expose(), &params, &strings_to_sign) {
        let message = "The request signature we calculated does not match the signature you provided. Check \
             your AWS Secret Access Key and signing method. Consult the service documentation for \
             details.";
        return Err(ApiError::new("SignatureDoesNotMatch", 403, message));
    }
    Ok(Some(SigningCredentials {
        access_key: params.access_key,
        secret_key: secret_key.expose().to_owned(),
    }))
}

/// Returns the error for an unknown access key or a disabled user.
pub fn unknown_key_error() -> ApiError {
    ApiError::new(
        "InvalidClientTokenId",
        403,
        "The security token included in the request is invalid.",
    )
}

/// Converts S3's session token errors to their IAM and STS equivalents.
pub fn convert_session_token_error(error: Rejection) -> ApiError {
    match error.code() {
        "InvalidToken" | "InvalidAccessKeyId" => unknown_key_error(),
        "ExpiredToken" => ApiError::new(
            "ExpiredToken",
            403,
            "The security token included in the request is expired",
        ),
        _ => error.into(),
    }
}

fn incomplete_signature_error(message: impl Into<String>) -> ApiError {
    ApiError::new("IncompleteSignature", 400, message.into())
}

fn parse_signature(
    headers: &HeaderMap,
    query: &Query,
) -> Result<Option<SignatureParams>, ApiError> {
    let mut authorization_headers = headers.get_all(header::AUTHORIZATION).iter();
    let authorization = authorization_headers.next();
    let has_query_signature = query.has("X-Amz-Signature") || query.has("X-Amz-Credential");
    if authorization_headers.next().is_some() || authorization.is_some() && has_query_signature {
        return Err(incomplete_signature_error(
            "The request has more than one signature. Use either one Authorization header or the X-Amz-Signature query parameter.",
        ));
    }
    if let Some(value) = authorization {
        let header_value = value.to_str().unwrap_or_default();
        return parse_header_signature(header_value, headers).map(Some);
    }
    if has_query_signature {
        parse_query_signature(query).map(Some)
    } else {
        Ok(None)
    }
}

fn parse_header_signature(
    header_value: &str,
    headers: &HeaderMap,
) -> Result<SignatureParams, ApiError> {
    let fields = header_value.strip_prefix(ALGORITHM).ok_or_else(|| {
        incomplete_signature_error(format!(
            "Unsupported authorization scheme. Sign the request with {ALGORITHM}."
        ))
    })?;
    let required_field = |name: &str| {
        let field = fields
            .split(',')
            .map(str::trim)
            .find_map(|field| field.strip_prefix(name));
        let value = field
            .and_then(|field| field.strip_prefix('='))
            .filter(|value| !value.is_empty());
        value.ok_or_else(|| {
            incomplete_signature_error(format!("Authorization header requires '{name}' parameter."))
        })
    };
    let timestamp = headers
        .get("x-amz-date")
        .or_else(|| headers.get(header::DATE));
    let timestamp = timestamp
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    SignatureParams::new(
        required_field("Credential")?,
        required_field("SignedHeaders")?,
        required_field("Signature")?,
        timestamp,
        None,
    )
}

fn parse_query_signature(query: &Query) -> Result<SignatureParams, ApiError> {
    let required_parameter = |name: &str| {
        query.get(name).ok_or_else(|| {
            incomplete_signature_error(format!(
                "The query string lacks the required signature parameter '{name}'."
            ))
        })
    };
    if required_parameter("X-Amz-Algorithm")? != ALGORITHM || query.has_duplicates() {
        return Err(incomplete_signature_error(format!(
            "X-Amz-Algorithm must be {ALGORITHM}, and query parameters must not be repeated."
        )));
    }
    // `X-Amz-Expires` defaults to 15 minutes, as in AWS.
    let expires_s = query
        .get("X-Amz-Expires")
        .map_or(Some(900), |text| text.parse::<u32>().ok());
    let expires_s = expires_s.filter(|seconds| *seconds <= 7 * 24 * 3600);
    let expires_s = expires_s.ok_or_else(|| {
        incomplete_signature_error("X-Amz-Expires must be a number of seconds, at most one week.")
    })?;
    let expires_in = Some(Duration::seconds(i64::from(expires_s)));
    let credential = required_parameter("X-Amz-Credential")?;
    let signature_hex = required_parameter("X-Amz-Signature")?;
    SignatureParams::new(
        credential,
        required_parameter("X-Amz-SignedHeaders")?,
        signature_hex,
        required_parameter("X-Amz-Date")?,
        expires_in,
    )
}

impl SignatureParams {
    fn new(
        credential: &str,
        signed_headers_text: &str,
        signature_hex: &str,
        timestamp: &str,
        expires_in: Option<Duration>,
    ) -> Result<Self, ApiError> {
        let scope_separator_index = credential
            .rmatch_indices('/')
            .nth(3)
            .map(|(slash_index, _)| slash_index);
        let (access_key, credential_scope) = scope_separator_index
            .and_then(|slash_index| {
                Some((
                    credential.get(..slash_index)?,
                    credential.get(slash_index + 1..)?,
                ))
            })
            .filter(|(access_key, scope)| {
                !access_key.is_empty() && scope.ends_with("/aws4_request")
            })
            .ok_or_else(|| {
                incomplete_signature_error(
                    "Credential must be KEY/DATE/REGION/SERVICE/aws4_request.",
                )
            })?;
        let signed_headers: Vec<String> = signed_headers_text
            .split(';')
            .map(str::to_ascii_lowercase)
            .collect();
        if signed_headers.len() > SIGNED_HEADERS_MAX {
            return Err(incomplete_signature_error(
                "The request's signature lists too many signed headers.",
            ));
        }
        Ok(Self {
            access_key: access_key.to_owned(),
            credential_scope: credential_scope.to_owned(),
            signed_headers,
            signature_hex: signature_hex.to_owned(),
            timestamp: timestamp.to_owned(),
            expires_in,
        })
    }
}

fn check_credential_scope(params: &SignatureParams, service_name: &str) -> Result<(), ApiError> {
    let mut scope_parts = params.credential_scope.split('/');
    let date = scope_parts.next().unwrap_or_default();
    let scoped_service = scope_parts.nth(1).unwrap_or_default();
    let mismatch_error = |message: String| ApiError::new("SignatureDoesNotMatch", 403, message);
    if scoped_service != service_name {
        return Err(mismatch_error(format!(
            "Credential should be scoped to correct service: '{service_name}'."
        )));
    }
    if params.timestamp.split('T').next() != Some(date) {
        let message = format!(
            "Date in Credential scope does not match YYYYMMDD from ISO-8601 version of date from \
             HTTP: {date}"
        );
        return Err(mismatch_error(message));
    }
    Ok(())
}

fn check_signature_age(params: &SignatureParams, now: OffsetDateTime) -> Result<(), ApiError> {
    let signed_at = PrimitiveDateTime::parse(&params.timestamp, TIMESTAMP_FORMAT)
        .map(PrimitiveDateTime::assume_utc);
    let signed_at = signed_at.map_err(|_| {
        incomplete_signature_error("X-Amz-Date must have the form 20261123T071954Z.")
    })?;
    let max_skew = Duration::seconds(i64::from(CLOCK_SKEW_MAX_SECONDS));
    let age = now - signed_at;
    if age > params.expires_in.unwrap_or(max_skew) {
        let message = format!(
            "Signature expired: {} is too far in the past",
            params.timestamp
        );
        return Err(ApiError::new("SignatureDoesNotMatch", 403, message));
    }
    if -age > max_skew {
        let message = format!(
            "Signature not yet current: {} is later than the server's time",
            params.timestamp
        );
        return Err(ApiError::new("SignatureDoesNotMatch", 403, message));
    }
    Ok(())
}

/// Returns each string that the client may have signed. There are several if a proxy may have
/// changed the path or `Accept-Encoding`.
fn build_strings_to_sign(
    parts: &Parts,
    query: &Query,
    params: &SignatureParams,
    body: &[u8],
) -> Result<Vec<String>, ApiError> {
    let is_signed = |name: &str| {
        params
            .signed_headers
            .iter()
            .any(|signed_header| signed_header == name)
    };
    let must_be_signed =
        |name: &str| name == "host" || name.starts_with("x-amz-") && name != "x-amz-content-sha256";
    if let Some(name) = parts
        .headers
        .keys()
        .find(|name| must_be_signed(name.as_str()) && !is_signed(name.as_str()))
    {
        let message = format!("'{name}' must be a 'SignedHeader' in the AWS Authorization.");
        return Err(ApiError::new("SignatureDoesNotMatch", 403, message));
    }
    let body_hash = sha256_hex(body);
    let declared_hash = parts
        .headers
        .get("x-amz-content-sha256")
        .map(header::HeaderValue::as_bytes);
    if declared_hash.is_some_and(|declared_hash| declared_hash != body_hash.as_bytes()) {
        let message = "The x-amz-content-sha256 header does not match the SHA-256 of the body.";
        return Err(ApiError::new("SignatureDoesNotMatch", 403, message));
    }
    let header_names = params.signed_headers.iter().map(String::as_str);
    let header_values = header_names
        .clone()
        .map(|name| canonical_header_value(&parts.headers, name));
    let header_values = header_values.collect::<Result<Vec<_>, _>>()?;
    let headers: Vec<_> = header_names
        .zip(header_values.iter().map(String::as_str))
        .collect();
    let mut header_sets = vec![headers.clone()];
    if let Some(index) = headers
        .iter()
        .position(|(name, _)| *name == header::ACCEPT_ENCODING.as_str())
    {
        for encoding in SIGNED_ACCEPT_ENCODINGS {
            let mut signed_headers = headers.clone();
            signed_headers[index].1 = encoding;
            header_sets.push(signed_headers);
        }
    }
    let query = canonical_query(query.pairs().filter(|(name, _)| *name != "X-Amz-Signature"));
    let mut strings_to_sign = Vec::new();
    for path in signed_paths(parts) {
        for headers in &header_sets {
            let request = CanonicalRequest {
                method: parts.method.as_str(),
                path: &path,
                query: &query,
                headers,
                payload_hash: &body_hash,
            };
            strings_to_sign
                .push(request.string_to_sign(&params.timestamp, &params.credential_scope));
        }
    }
    Ok(strings_to_sign)
}

fn canonical_header_value(headers: &HeaderMap, name: &str) -> Result<String, ApiError> {
    let values: Option<Vec<String>> = headers
        .get_all(name)
        .iter()
        .map(|value| {
            let text = std::str::from_utf8(value.as_bytes()).ok()?;
            Some(
                text.split(' ')
                    .filter(|word| !word.is_empty())
                    .collect::<Vec<_>>()
                    .join(" "),
            )
        })
        .collect();
    let values = values.ok_or_else(|| {
        incomplete_signature_error(format!(
            "The value of the signed header {name} is not valid UTF-8."
        ))
    })?;
    Ok(values.join(","))
}

/// Whether `params.signature` was made with `secret_key`. Compares in constant time.
fn signature_matches(
    secret_key: &str,
    params: &SignatureParams,
    strings_to_sign: &[String],
) -> bool {
    let signature = hex::decode(&params.signature_hex).unwrap_or_default();
    let signing_key = SigningKey::derive_for_scope(secret_key, &params.credential_scope);
    strings_to_sign
        .iter()
        .any(|text| signing_key.verify(text.as_bytes(), &signature))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::Request;

    const SECRET_KEY: &str = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY";
    const CREDENTIAL_SCOPE: &str = "20150830/us-east-1/iam/aws4_request";
    const EXAMPLE_SIGNATURE: &str =
        "5d672d79c15b13162d9279b0855cfba6789a8edb4c82c400e06b5924a6f2b5d7";

    /// The example request from the AWS documentation.
    fn example_request(signed_headers: &str) -> Parts {
        let authorization = format!(
            "{ALGORITHM} Credential=AKIDEXAMPLE/{CREDENTIAL_SCOPE}, SignedHeaders={signed_headers}, Signature={EXAMPLE_SIGNATURE}"
        );
        let request = Request::get("/?Action=ListUsers&Version=2010-05-08")
            .header("host", "iam.amazonaws.com")
            .header(
                "content-type",
                "application/x-www-form-urlencoded; charset=utf-8",
            )
            .header("x-amz-date", "20150830T123600Z")
            .header("authorization", authorization);
        request.body(()).unwrap().into_parts().0
    }

    fn is_signature_valid(parts: &Parts, body: &[u8]) -> Result<bool, ApiError> {
        let query = Query::parse(parts.uri.query()).unwrap();
        let params =
            parse_signature(&parts.headers, &query)?.expect("the request should be signed");
        Ok(signature_matches(
            SECRET_KEY,
            &params,
            &build_strings_to_sign(parts, &query, &params, body)?,
        ))
    }

    #[test]
    fn aws_documentation_example_verifies() {
        let parts = example_request("content-type;host;x-amz-date");
        assert_eq!(is_signature_valid(&parts, b""), Ok(true));
        assert_eq!(is_signature_valid(&parts, b"more"), Ok(false));
        let mut tampered_request = example_request("content-type;host;x-amz-date");
        tampered_request.uri = "/?Action=ListRoles&Version=2010-05-08".parse().unwrap();
        assert_eq!(is_signature_valid(&tampered_request, b""), Ok(false));
    }

    #[test]
    fn host_and_amz_headers_must_be_signed() {
        for signed_headers in ["content-type;x-amz-date", "content-type;host"] {
            assert_eq!(
                is_signature_valid(&example_request(signed_headers), b"")
                    .unwrap_err()
                    .code(),
                "SignatureDoesNotMatch"
            );
        }
        let mut request_with_token = example_request("content-type;host;x-amz-date");
        request_with_token
            .headers
            .insert("x-amz-security-token", "t".parse().unwrap());
        assert_eq!(
            is_signature_valid(&request_with_token, b"")
                .unwrap_err()
                .code(),
            "SignatureDoesNotMatch"
        );
    }

    #[test]
    fn scope_and_time_are_checked() {
        let parts = example_request("host");
        let query = Query::parse(None).unwrap();
        let mut params = parse_signature(&parts.headers, &query).unwrap().unwrap();
        assert!(
            check_credential_scope(&params, "iam").is_ok()
                && check_credential_scope(&params, "sts").is_err()
        );
        let signed_at = OffsetDateTime::from_unix_timestamp(1_440_938_160).unwrap();
        let is_valid_after_minutes = |params: &SignatureParams, minutes| {
            check_signature_age(params, signed_at + Duration::minutes(minutes)).is_ok()
        };
        assert_eq!(
            [-16, -14, 0, 14, 16].map(|minutes| is_valid_after_minutes(&params, minutes)),
            [false, true, true, true, false]
        );
        params.expires_in = Some(Duration::minutes(1));
        assert_eq!(
            [-14, 0, 2].map(|minutes| is_valid_after_minutes(&params, minutes)),
            [true, true, false]
        );
        params.timestamp = "20150831T123600Z".into();
        assert!(check_credential_scope(&params, "iam").is_err());
    }
}
