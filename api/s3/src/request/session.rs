//! Temporary credentials: the token that comes with a request.
//!
//! What it says is left among the request's extensions. Whether the request was signed with the session's keys is found out later, and
//! [`Requester::with_session`](tenfour_ops::requester::Requester::with_session) takes the session of who signed, and no other.

use super::signature::signed_by;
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

const TOKEN: HeaderName = HeaderName::from_static("x-amz-security-token");
/// Where presigned URLs of version 4 have it.
const TOKEN_V4: &str = "X-Amz-Security-Token";

/// Verifies the token of a request that has one, and leaves what it says among the request's extensions.
pub fn admit(parts: &mut Parts, backend: &dyn Backend) -> Result<(), Rejection> {
    // One that is malformed is refused by who reads it next.
    let Some(query) = Query::parse(parts.uri.query()) else { return Ok(()) };
    let in_header = parts.headers.get(&TOKEN).map(|value| value.to_str().unwrap_or_default().to_owned());
    // Of version 2 the signature covers it as if it were a header: that is where the library looks for it.
    let v2_token = query.get(TOKEN.as_str()).map(str::to_owned);
    let candidates = [in_header, query.get(TOKEN_V4).map(str::to_owned), v2_token.clone()];
    let mut tokens = candidates.into_iter().flatten().filter(|token| !token.is_empty());
    let token = tokens.next();
    let access_key = signed_by(parts, &query);
    let Some(token) = token else {
        return match access_key {
            Some(key) if sessions::is_session_key(&key) && !backend.config().users.contains_key(&key) => {
                let text = "The AWS Access Key Id you provided does not exist in our records.";
                Err(errors::rejection(S3ErrorCode::InvalidAccessKeyId, text))
            }
            _ => Ok(()),
        };
    };
    if tokens.any(|another| another != token) {
        return Err(rejection(TokenError::Invalid));
    }
    let session = open(&token, &access_key.unwrap_or_default(), backend)?;
    if let Some(token) = v2_token.and_then(|token| HeaderValue::from_str(&token).ok()) {
        parts.headers.insert(TOKEN, token);
    }
    parts.extensions.insert(session);
    Ok(())
}

/// The session of a token that came with an access key.
pub fn open(token: &str, access_key: &str, backend: &dyn Backend) -> Result<Arc<Session>, Rejection> {
    sessions::session(&backend.config(), token, access_key, now_ms() / 1000).map(Arc::new).map_err(rejection)
}

fn rejection(error: TokenError) -> Rejection {
    match error {
        TokenError::Invalid => {
            errors::custom("InvalidToken", 400, "The provided token is malformed or otherwise invalid.")
        }
        TokenError::Expired => errors::custom("ExpiredToken", 400, "The provided token has expired."),
        // The gateway hears of it within milliseconds, as a rule.
        TokenError::Newer => {
            let text = "The provided token is newer than this gateway's copy of the configuration. Please try again.";
            errors::rejection(S3ErrorCode::ServiceUnavailable, text)
                .header("retry-after", "1")
                .with_retry(Retry::Later)
        }
    }
}
