//! Questions to a key service over HTTP: a few attempts, each with an end, and none for a moment after all have failed.

use super::super::KeyError;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{HeaderMap, Method, Request, StatusCode, Uri};
use parking_lot::Mutex;
use std::path::Path;
use std::time::{Duration, Instant};
use tenfour_outbound::http_client::{HttpClient, Options, RequestError};
use tenfour_outbound::tls_client::TlsClientError;
use tenfour_types::Scaled as _;
use thiserror::Error;
use tokio::sync::{AcquireError, Semaphore};
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

/// So often a question is asked.
const ATTEMPTS_MAX: u32 = 3;
/// The pause after the first attempt, doubled after each.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
/// So long nobody asks a service that did not answer.
const FAILURE_COOLDOWN: Duration = Duration::from_secs(1);
/// Questions at once; others wait.
const CONCURRENT_REQUESTS_MAX: usize = 64;
/// Longest answer.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Why a service cannot be asked.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ClientError {
    /// Not a URL.
    #[error("invalid URL {0:?}: must start with http:// or https://")]
    Url(String),
    /// Its certificate cannot be verified.
    #[error(transparent)]
    Tls(#[from] TlsClientError),
}

/// Why one attempt failed. It is retried.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error(transparent)]
    Closed(#[from] AcquireError),
    #[error("invalid request URL")]
    Url,
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("{0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("the key service responded with {0}")]
    Status(StatusCode),
}

/// A question, to be sent as often as it takes.
pub struct ServiceRequest {
    /// Where to, below the service's URL: begins with a slash.
    pub path: String,
    /// Those that it needs.
    pub headers: HeaderMap,
    /// JSON. It holds no key in plain text.
    pub body: Bytes,
}

/// What a service says.
pub struct ServiceResponse {
    /// Whether it is an error.
    pub status: StatusCode,
    /// JSON.
    pub body: Zeroizing<Vec<u8>>,
}

/// Asks one service.
pub struct Client {
    url: String,
    pool: HttpClient,
    attempt_timeout: Duration,
    permits: Semaphore,
    /// When all attempts had failed, and why.
    last_failure: Mutex<Option<(Instant, String)>>,
}

impl Client {
    /// One that asks there. It believes the certificates of the file, or those that the system does. Each attempt has so long.
    pub fn new(url: &str, ca_file: Option<&Path>, attempt_timeout: Duration) -> Result<Self, ClientError> {
        let url = url.trim_end_matches('/').to_owned();
        let is_url = |uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some();
        if !url.parse().is_ok_and(|uri| is_url(&uri)) {
            return Err(ClientError::Url(url));
        }
        let pool = HttpClient::new(Options { ca_file, ..Options::default() })?;
        Ok(Self {
            url,
            pool,
            attempt_timeout,
            permits: Semaphore::new(CONCURRENT_REQUESTS_MAX),
            last_failure: Mutex::default(),
        })
    }

    /// Where it asks.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Asks until there is an answer. One of its own errors (5xx) is none.
    pub async fn send(&self, call: &ServiceRequest) -> Result<ServiceResponse, KeyError> {
        if let Some((at, reason)) = &*self.last_failure.lock()
            && at.elapsed() < FAILURE_COOLDOWN
        {
            return Err(KeyError::Unavailable(reason.clone()));
        }
        let (mut backoff, mut reason) = (FIRST_BACKOFF, String::new());
        for attempt in 1..=ATTEMPTS_MAX {
            let attempt_future = timeout(self.attempt_timeout.scaled(), async {
                let _permit = self.permits.acquire().await?;
                self.attempt(call).await
            });
            match attempt_future.await {
                Ok(Ok(response)) => {
                    *self.last_failure.lock() = None;
                    return Ok(response);
                }
                Ok(Err(error)) => reason = error.to_string(),
                Err(_) => {
                    reason = format!("no response within {} s", self.attempt_timeout.scaled().as_secs_f32())
                }
            }
            if attempt < ATTEMPTS_MAX {
                sleep(backoff.scaled()).await;
                backoff *= 2;
            }
        }
        tracing::warn!(url = self.url, "request to the key service failed: {reason}");
        *self.last_failure.lock() = Some((Instant::now(), reason.clone()));
        Err(KeyError::Unavailable(reason))
    }

    async fn attempt(&self, call: &ServiceRequest) -> Result<ServiceResponse, AttemptError> {
        let mut request = Request::new(Full::new(call.body.clone()));
        let url = format!("{}{}", self.url, call.path);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = url.parse().map_err(|_| AttemptError::Url)?;
        *request.headers_mut() = call.headers.clone();
        let response = self.pool.send(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        let body = Zeroizing::new(body.map_err(AttemptError::Body)?.to_bytes().to_vec());
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            return Err(AttemptError::Status(status));
        }
        Ok(ServiceResponse { status, body })
    }
}
