//! HTTP client for external key services (Vault or AWS KMS). A request is attempted a few times,
//! and each attempt has its own timeout. If all attempts fail, new requests fail immediately during
//! a short cooldown.

use super::super::KeyError;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{HeaderMap, Method, Request, StatusCode, Uri};
use parking_lot::Mutex;
use std::path::Path;
use std::time::{Duration, Instant};
use tenfour_outbound::http_client::{HttpClient, HttpClientOptions, RequestError};
use tenfour_outbound::tls_client::TlsClientError;
use tenfour_types::Scaled as _;
use thiserror::Error;
use tokio::sync::{AcquireError, Semaphore};
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

/// Maximum number of attempts per request.
const ATTEMPTS_MAX: u32 = 3;
/// Backoff after the first failed attempt. It doubles after each further failure.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
/// After a request has failed all its attempts, new requests fail immediately for this long.
const FAILURE_COOLDOWN: Duration = Duration::from_secs(1);
/// Maximum number of concurrent requests. Further requests wait for one of these to finish.
const CONCURRENT_REQUESTS_MAX: usize = 64;
/// Maximum size of a response body.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Why a key service client could not be created.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ClientError {
    #[error("invalid URL {0:?}: must start with http:// or https://")]
    InvalidUrl(String),
    /// The certificates for verifying the service could not be loaded.
    #[error(transparent)]
    Tls(#[from] TlsClientError),
}

/// Why one attempt failed. Failed attempts are retried.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error(transparent)]
    SemaphoreClosed(#[from] AcquireError),
    #[error("the URL of the request to the key service is invalid")]
    InvalidUrl,
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("failed to read the key service's response: {0}")]
    ReadBody(Box<dyn std::error::Error + Send + Sync>),
    #[error("the key service responded with {0}")]
    RetryableStatus(StatusCode),
}

/// A request to a key service. It may be sent more than once.
pub struct ServiceRequest {
    /// Path relative to the service's URL, starting with a slash.
    pub path: String,
    pub headers: HeaderMap,
    /// The JSON body. It never contains a plaintext key, so it need not be zeroized.
    pub body: Bytes,
}

pub struct ServiceResponse {
    pub status: StatusCode,
    /// The JSON body. Zeroized on drop, since it may contain a plaintext key.
    pub body: Zeroizing<Vec<u8>>,
}

/// A client for one key service.
pub struct KeyServiceClient {
    base_url: String,
    http_client: HttpClient,
    attempt_timeout: Duration,
    request_permits: Semaphore,
    /// When and why a request last failed on all its attempts. Cleared by a successful request.
    last_failure: Mutex<Option<(Instant, String)>>,
}

impl KeyServiceClient {
    /// Creates a client that trusts the certificates in `ca_file`, or the system's certificates if
    /// `ca_file` is `None`.
    pub fn new(
        base_url: &str,
        ca_file: Option<&Path>,
        attempt_timeout: Duration,
    ) -> Result<Self, ClientError> {
        let base_url = base_url.trim_end_matches('/').to_owned();
        let is_http_url =
            |uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some();
        if !base_url.parse().is_ok_and(|uri| is_http_url(&uri)) {
            return Err(ClientError::InvalidUrl(base_url));
        }
        let http_client = HttpClient::new(HttpClientOptions {
            ca_file,
            ..HttpClientOptions::default()
        })?;
        Ok(Self {
            base_url,
            http_client,
            attempt_timeout,
            request_permits: Semaphore::new(CONCURRENT_REQUESTS_MAX),
            last_failure: Mutex::default(),
        })
    }

    pub fn base_url(&self) -> &str {
        &self.base_url
    }

    /// Sends a request, retrying on transport errors, timeouts, 429 and 5xx responses.
    pub async fn send(
        &self,
        service_request: &ServiceRequest,
    ) -> Result<ServiceResponse, KeyError> {
        if let Some((failed_at, reason)) = &*self.last_failure.lock()
            && failed_at.elapsed() < FAILURE_COOLDOWN
        {
            return Err(KeyError::Unavailable(reason.clone()));
        }
        let mut backoff = FIRST_BACKOFF;
        let mut failure_reason = String::new();
        for attempt_number in 1..=ATTEMPTS_MAX {
            let attempt_future = timeout(self.attempt_timeout.scaled(), async {
                let _permit = self.request_permits.acquire().await?;
                self.send_once(service_request).await
            });
            match attempt_future.await {
                Ok(Ok(response)) => {
                    *self.last_failure.lock() = None;
                    return Ok(response);
                }
                Ok(Err(error)) => failure_reason = error.to_string(),
                Err(_) => {
                    failure_reason = format!(
                        "the key service sent no response within {} s",
                        self.attempt_timeout.scaled().as_secs_f32()
                    );
                }
            }
            if attempt_number < ATTEMPTS_MAX {
                sleep(backoff.scaled()).await;
                backoff *= 2;
            }
        }
        tracing::warn!(
            url = self.base_url,
            "request to the key service failed: {failure_reason}"
        );
        *self.last_failure.lock() = Some((Instant::now(), failure_reason.clone()));
        Err(KeyError::Unavailable(failure_reason))
    }

    async fn send_once(
        &self,
        service_request: &ServiceRequest,
    ) -> Result<ServiceResponse, AttemptError> {
        let mut request = Request::new(Full::new(service_request.body.clone()));
        let url = format!("{}{}", self.base_url, service_request.path);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = url.parse().map_err(|_| AttemptError::InvalidUrl)?;
        *request.headers_mut() = service_request.headers.clone();
        let response = self.http_client.send(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
            .collect()
            .await;
        let body = Zeroizing::new(body.map_err(AttemptError::ReadBody)?.to_bytes().to_vec());
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            return Err(AttemptError::RetryableStatus(status));
        }
        Ok(ServiceResponse { status, body })
    }
}
