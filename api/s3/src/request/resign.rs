//! Replaces a valid SigV4 signature that the S3 library (s3s) would reject. There are three causes:
//!
//! - A proxy has removed a prefix from the path ([`super::path_prefix`]).
//! - A proxy has changed or removed `Accept-Encoding`, which the gateway does not act on.
//! - The region has characters that Amazon's regions lack, as in `US` or `RegionOne`.
//!
//! The signature is verified against the request as the client must have sent it. If it matches,
//! the request is signed again, as it is now, with the same key and date. s3s then makes all of its
//! usual checks. The new signature never leaves the process.

use super::canonical::{CREDENTIAL_PARAMETER, SIGNATURE_PARAMETER, SignedRequest, canonical_path};
use super::credentials::fetch_secret_key;
use super::path_prefix::{PathPrefix, signed_paths};
use super::signature::{DEFAULT_REGION, SignatureKind};
use crate::errors::{self, Rejection};
use crate::query::{percent_decode, percent_encode};
use hyper::header::{ACCEPT_ENCODING, AUTHORIZATION, HeaderValue};
use hyper::http::request::Parts;
use s3s::S3ErrorCode;
use s3s::auth::S3Auth;
use tenfour_types::sigv4::{ALGORITHM, SigningKey};

/// The values of `Accept-Encoding` that clients sign. The AWS SDK for Go v2 signs the first in
/// every request, and rclone signs the second in downloads.
pub const SIGNED_ACCEPT_ENCODINGS: [&str; 2] = ["identity", "gzip"];

/// Whether s3s might reject the request's signature although it is valid.
pub(crate) fn may_need_resigning(parts: &Parts, signature: &SignatureKind) -> bool {
    let has_prefix = parts.extensions.get::<PathPrefix>().is_some();
    let needs_resigning = |scope: &str, is_encoding_signed: bool| {
        let encoding = parts.headers.get(ACCEPT_ENCODING);
        let is_identity = encoding.is_some_and(|value| value == "identity");
        has_prefix || !has_amazon_style_region(scope) || (is_encoding_signed && !is_identity)
    };
    match signature {
        SignatureKind::HeaderV4(authorization) => {
            let mut signed_names = authorization.signed_headers.iter();
            let is_encoding_signed = signed_names.any(|name| name == ACCEPT_ENCODING.as_str());
            needs_resigning(&authorization.credential_scope, is_encoding_signed)
        }
        SignatureKind::PresignedV4 => {
            has_prefix
                || parse(parts).is_some_and(|request| {
                    let is_encoding_signed = request.headers.contains_key(ACCEPT_ENCODING.as_str());
                    needs_resigning(&request.scope, is_encoding_signed)
                })
        }
        _ => false,
    }
}

fn has_amazon_style_region(scope: &str) -> bool {
    let region = scope.split('/').nth(1).unwrap_or_default();
    region
        .bytes()
        .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

fn parse(parts: &Parts) -> Option<SignedRequest> {
    SignedRequest::parse(&parts.method, &parts.uri, &parts.headers)
}

/// Signs the request again if its signature is valid. Otherwise it is left to s3s, unless s3s could
/// accept it for the wrong bucket.
pub(crate) async fn resign_if_valid(
    parts: &mut Parts,
    secret_key_provider: &impl S3Auth,
) -> Result<(), Rejection> {
    let mismatch_error = || {
        let message = "The request signature does not match. Check your secret key, and that the \
             proxy removes the path that it names in X-Forwarded-Prefix.";
        errors::rejection(S3ErrorCode::SignatureDoesNotMatch, message)
    };
    if let Some(mut request) = parse(parts) {
        let secret_key = fetch_secret_key(secret_key_provider, &request.access_key).await?;
        if restore_signed_request(&mut request, &signed_paths(parts), secret_key.expose()) {
            return resign(parts, &request, secret_key.expose()).ok_or_else(mismatch_error);
        }
    }
    match parts.extensions.get::<PathPrefix>() {
        Some(prefix) if prefix.is_prefix_of(parts.uri.path()) => Err(mismatch_error()),
        _ => Ok(()),
    }
}

/// Returns whether the signature is valid for one of `paths`. If so, `request` is left with the
/// `Accept-Encoding` that was signed.
fn restore_signed_request(request: &mut SignedRequest, paths: &[String], secret_key: &str) -> bool {
    let signing_key = SigningKey::derive_for_scope(secret_key, &request.scope);
    let signature = hex::decode(&request.signature_hex).unwrap_or_default();
    // Like s3s, also accept a signature over a path that the client did not encode fully.
    let mut encoded_paths: Vec<String> = paths
        .iter()
        .flat_map(|path| canonical_path(path).into_iter().chain([path.clone()]))
        .collect();
    encoded_paths.dedup();
    let is_valid = |request: &SignedRequest| {
        encoded_paths
            .iter()
            .any(|path| signing_key.verify(request.string_to_sign(path).as_bytes(), &signature))
    };
    is_valid(request)
        || SIGNED_ACCEPT_ENCODINGS.iter().any(|encoding| {
            let Some(value) = request.headers.get_mut(ACCEPT_ENCODING.as_str()) else {
                return false;
            };
            (*encoding).clone_into(value);
            is_valid(request)
        })
}

fn resign(parts: &mut Parts, verified: &SignedRequest, secret_key: &str) -> Option<()> {
    if let Some(encoding) = verified.headers.get(ACCEPT_ENCODING.as_str()) {
        let encoding = HeaderValue::from_str(encoding).ok()?;
        parts.headers.insert(ACCEPT_ENCODING, encoding);
    }
    let scope = if has_amazon_style_region(&verified.scope) {
        verified.scope.clone()
    } else {
        let (date, _) = verified.scope.split_once('/')?;
        format!("{date}/{DEFAULT_REGION}/s3/aws4_request")
    };
    let credential = format!("{}/{scope}", verified.access_key);
    let is_presigned = !parts.headers.contains_key(AUTHORIZATION);
    if is_presigned {
        replace_parameter(parts, CREDENTIAL_PARAMETER, &credential)?;
    }
    let mut request = parse(parts)?;
    request.scope = scope;
    let string_to_sign = request.string_to_sign(&canonical_path(parts.uri.path())?);
    let signing_key = SigningKey::derive_for_scope(secret_key, &request.scope);
    let signature = hex::encode(signing_key.sign(string_to_sign.as_bytes()));
    if is_presigned {
        return replace_parameter(parts, SIGNATURE_PARAMETER, &signature);
    }
    let signed_names = Vec::from_iter(request.headers.into_keys()).join(";");
    let authorization = format!(
        "{ALGORITHM} Credential={credential}, SignedHeaders={signed_names}, Signature={signature}"
    );
    let authorization = HeaderValue::try_from(authorization).ok()?;
    parts.headers.insert(AUTHORIZATION, authorization);
    Some(())
}

fn replace_parameter(parts: &mut Parts, name: &str, value: &str) -> Option<()> {
    let replace_pair = |pair: &str| {
        let (encoded_name, _) = pair.split_once('=').unwrap_or((pair, ""));
        if percent_decode(encoded_name, true).as_deref() == Some(name) {
            format!("{name}={}", percent_encode(value))
        } else {
            pair.to_owned()
        }
    };
    let query = Vec::from_iter(parts.uri.query()?.split('&').map(replace_pair)).join("&");
    parts.uri = format!("{}?{query}", parts.uri.path()).parse().ok()?;
    Some(())
}
