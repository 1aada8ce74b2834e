//! Delivers events to a webhook as HTTP POST requests.

use super::{EventsConfigError, SecretToken, SendError};
use crate::http_client::{HttpClient, HttpClientOptions};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, USER_AGENT};
use hyper::{Method, Request, StatusCode, Uri};
use std::sync::OnceLock;

/// Maximum number of response body bytes to read and discard. Draining the body lets the connection
/// be reused.
const DRAINED_BODY_BYTES_MAX: usize = 64 << 10;

/// An HTTP endpoint that receives messages as POST requests.
pub struct Webhook {
    url: Uri,
    authorization_header: Option<HeaderValue>,
    http_client: OnceLock<HttpClient>,
}

impl Webhook {
    /// Validates the URL and the bearer token. Does not connect.
    pub fn new(url: &str, token: Option<SecretToken>) -> Result<Self, EventsConfigError> {
        let is_http_url =
            |uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some();
        let parsed_url = url.parse().ok().filter(is_http_url);
        let authorization_header = token.map(|SecretToken(token)| {
            let mut value = HeaderValue::from_str(&format!("Bearer {token}"))?;
            value.set_sensitive(true);
            Ok::<_, hyper::header::InvalidHeaderValue>(value)
        });
        Ok(Self {
            url: parsed_url.ok_or_else(|| EventsConfigError::InvalidUrl(url.to_owned()))?,
            authorization_header: authorization_header
                .transpose()
                .map_err(|_| EventsConfigError::InvalidToken(url.to_owned()))?,
            http_client: OnceLock::new(),
        })
    }

    /// Posts a message. Any 2xx status counts as delivered.
    pub async fn send(&self, message: Bytes) -> Result<(), SendError> {
        let mut request = Request::new(Full::new(message));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.url.clone();
        let headers = request.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(USER_AGENT, HeaderValue::from_static("tenfour"));
        if let Some(authorization) = &self.authorization_header {
            headers.insert(AUTHORIZATION, authorization.clone());
        }
        let http_client = match self.http_client.get() {
            Some(http_client) => http_client,
            None => {
                let http_client =
                    HttpClient::new(HttpClientOptions::default()).map_err(SendError::new)?;
                self.http_client.get_or_init(|| http_client)
            }
        };
        let response = http_client
            .send(request)
            .await
            .map_err(|error| SendError::new(error.message_with_stage()))?;
        let status = response.status();
        drop(
            Limited::new(response.into_body(), DRAINED_BODY_BYTES_MAX)
                .collect()
                .await,
        );
        let reason = format!("the webhook responded with {status}");
        match status {
            _ if status.is_success() => Ok(()),
            // These statuses indicate a temporary problem, not a rejection of this event.
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_EARLY | StatusCode::TOO_MANY_REQUESTS => {
                Err(SendError::new(reason))
            }
            _ if status.is_client_error() => Err(SendError::new_rejection(reason)),
            _ => Err(SendError::new(reason)),
        }
    }
}
