//! Verifies the session token of temporary (STS) credentials.
//!
//! The decoded session is stored in the request's extensions. At this point the request's signature
//! has not been verified yet. Once it has,
//! [`Requester::with_session`](tenfour_ops::requester::Requester::with_session) accepts the session
//! only if it belongs to the access key that signed the request.

use super::signature::claimed_access_key;
use crate::errors::{self, Rejection};
use crate::query::Query;
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::request::Parts;
use s3s::S3ErrorCode;
use std::sync::Arc;
use tenfour_access::Session;
use tenfour_ops::sessions::{self, TokenError};
use tenfour_ops::{Backend, now_ms};
use tenfour_types::native::Retry;

const TOKEN_HEADER: HeaderName = HeaderName::from_static("x-amz-security-token");
/// Query parameter that carries the token in SigV4 presigned URLs.
const SIGV4_TOKEN_PARAMETER: &str = "X-Amz-Security-Token";

/// Verifies the request's session token, if any, and stores the session in the request's
/// extensions.
pub fn attach_session(parts: &mut Parts, backend: &dyn Backend) -> Result<(), Rejection> {
    // A later stage rejects a malformed query.
    let Some(query) = Query::parse(parts.uri.query()) else {
        return Ok(());
    };
    let header_token = parts
        .headers
        .get(&TOKEN_HEADER)
        .map(|value| value.to_str().unwrap_or_default().to_owned());
    // A SigV2 presigned URL carries the token as a query parameter, but signs it as a header. The
    // token is copied into the headers below, so that the S3 library (s3s) can verify the
    // signature.
    let sigv2_query_token = query.get(TOKEN_HEADER.as_str()).map(str::to_owned);
    let candidate_tokens = [
        header_token,
        query.get(SIGV4_TOKEN_PARAMETER).map(str::to_owned),
        sigv2_query_token.clone(),
    ];
    let mut nonempty_tokens = candidate_tokens
        .into_iter()
        .flatten()
        .filter(|token| !token.is_empty());
    let token = nonempty_tokens.next();
    let access_key = claimed_access_key(parts, &query);
    let Some(token) = token else {
        return match access_key {
            Some(access_key)
                if sessions::is_session_access_key(&access_key)
                    && !backend.config().users.contains_key(&access_key) =>
            {
                let message = "The AWS Access Key Id you provided does not exist in our records.";
                Err(errors::rejection(S3ErrorCode::InvalidAccessKeyId, message))
            }
            _ => Ok(()),
        };
    };
    if nonempty_tokens.any(|other_token| other_token != token) {
        return Err(token_rejection(TokenError::Invalid));
    }
    let session = verify_token(&token, &access_key.unwrap_or_default(), backend)?;
    if let Some(token) = sigv2_query_token.and_then(|token| HeaderValue::from_str(&token).ok()) {
        parts.headers.insert(TOKEN_HEADER, token);
    }
    parts.extensions.insert(session);
    Ok(())
}

/// Verifies a token against its access key, and returns the session.
pub fn verify_token(
    token: &str,
    access_key: &str,
    backend: &dyn Backend,
) -> Result<Arc<Session>, Rejection> {
    sessions::verify_token(&backend.config(), token, access_key, now_ms() / 1000)
        .map(Arc::new)
        .map_err(token_rejection)
}

fn token_rejection(error: TokenError) -> Rejection {
    match error {
        TokenError::Invalid => errors::custom_rejection(
            "InvalidToken",
            400,
            "The provided token is malformed or otherwise invalid.",
        ),
        TokenError::Expired => {
            errors::custom_rejection("ExpiredToken", 400, "The provided token has expired.")
        }
        // The token was issued under a newer cluster configuration than this gateway has cached.
        // The gateway usually catches up within milliseconds, so ask the client to retry.
        TokenError::NewerThanConfig => {
            let message = "The provided token is newer than this gateway's copy of the configuration. \
                 Please try again.";
            errors::rejection(S3ErrorCode::ServiceUnavailable, message)
                .with_header("retry-after", "1")
                .with_retry(Retry::Later)
        }
    }
}
