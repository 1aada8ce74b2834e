//! A streaming S3 client for another S3 store (a remote). It signs requests, and applies timeouts
//! to connecting, sending and receiving. Requests that are safe to repeat are retried here.

mod listing;
mod object;
mod subresource;

pub use listing::{ListQuery, ListedVersion, ListingPage};
pub use object::{KmsEncryption, ObjectHead};

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::Uri;
use hyper::body::{Frame, Incoming};
use hyper::header::HeaderValue;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use tenfour_kms::KeyError;
use tenfour_outbound::http_client::{HttpClientOptions, PooledClient};
use tenfour_types::Scaled as _;
use tenfour_types::sigv4::{self, CanonicalRequest, Signer};
use tenfour_types::xml::{element_text, has_complete_root};
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};
use zeroize::Zeroizing;

pub use hyper::{HeaderMap, Method};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum wait for a response's headers, and for each chunk of the response body.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Slowest upload rate that does not time out. A request's timeout is extended by the time that its
/// body would take to send at this rate.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// Maximum size of an XML or JSON response body. Large enough for a listing of 1,000 keys of 1,024
/// bytes each, even when percent-encoded.
const TEXT_BODY_BYTES_MAX: usize = 8 << 20;
/// A remote's error code and message are each truncated to this many characters.
const ERROR_TEXT_CHARS_MAX: usize = 300;
/// The delay before each retry. A remote that cannot be reached gets only the first
/// `CONNECTION_RETRIES_MAX` retries, so that clients soon learn of an outage.
const RETRY_DELAYS_MS: [u64; 4] = [50, 150, 450, 1350];
const CONNECTION_RETRIES_MAX: usize = 2;
/// A request is not retried once it has taken this long.
const RETRY_WINDOW: Duration = Duration::from_secs(10);

type BoxError = Box<dyn std::error::Error + Send + Sync>;
type RequestBody = UnsyncBoxBody<Bytes, BoxError>;

/// Why a request to a remote failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RemoteError {
    #[error("{0}")]
    Configuration(String),
    #[error("failed to encrypt or decrypt the remote's secret key: {0}")]
    SecretKey(#[from] KeyError),
    /// The connection failed or timed out. The request may have taken effect.
    #[error("the remote is unreachable: {0}")]
    Unreachable(String),
    /// The remote returned an error status. `code` is the S3 error code, or empty if the response
    /// has no body (as for HEAD).
    #[error("the remote responded with {status} {code}: {message}")]
    ErrorResponse {
        status: u16,
        code: String,
        message: String,
    },
    #[error("invalid response from the remote: {0}")]
    InvalidResponse(String),
}

impl RemoteError {
    /// Whether the same request may succeed later without an operator's help.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable(_) | Self::SecretKey(KeyError::Unavailable(_)) => true,
            Self::ErrorResponse { status, .. } => is_transient_status(*status),
            _ => false,
        }
    }

    /// Returns the HTTP status, if the remote responded with an error.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::ErrorResponse { status, .. } => Some(*status),
            _ => None,
        }
    }
}

const fn is_transient_status(status: u16) -> bool {
    matches!(status, 408 | 429 | 500 | 502..)
}

/// The address of a remote, and the access key used to sign requests to it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Endpoint {
    /// Scheme and authority, without a trailing slash.
    pub url: String,
    pub region: String,
    pub access_key: String,
    /// Whether the bucket is part of the host name instead of the path.
    pub is_virtual_hosted: bool,
    /// Path of a PEM file with root certificates to use instead of the system's. The file must
    /// exist on every gateway.
    pub ca_file: Option<PathBuf>,
}

impl Endpoint {
    /// Validates the URL, and returns an endpoint that uses path-style requests and the system's
    /// root certificates.
    pub fn new(url: &str, region: &str, access_key: &str) -> Result<Self, RemoteError> {
        let url = url.trim_end_matches('/');
        let is_valid = url.parse::<Uri>().is_ok_and(|uri| {
            matches!(uri.scheme_str(), Some("http" | "https"))
                && uri.path() == "/"
                && !url.contains(['@', '?', '#'])
        });
        if !is_valid {
            return Err(RemoteError::Configuration(
                "invalid URL: expected http://HOST[:PORT] or https://HOST[:PORT], without credentials or a bucket".to_owned(),
            ));
        }
        Ok(Self {
            url: url.to_owned(),
            region: region.to_owned(),
            access_key: access_key.to_owned(),
            is_virtual_hosted: false,
            ca_file: None,
        })
    }
}

pub struct RemoteClient {
    endpoint: Endpoint,
    secret_key: Zeroizing<String>,
    http_client: PooledClient<RequestBody>,
}

impl RemoteClient {
    /// Creates a client. Connections are opened on demand.
    pub fn new(endpoint: Endpoint, secret_key: &str) -> Result<Self, RemoteError> {
        let options = HttpClientOptions {
            ca_file: endpoint.ca_file.as_deref(),
            pinned_addresses: None,
            connect_timeout: Some(CONNECT_TIMEOUT),
        };
        let http_client = PooledClient::new(options)
            .map_err(|error| RemoteError::Configuration(error.to_string()))?;
        Ok(Self {
            endpoint,
            secret_key: Zeroizing::new(secret_key.to_owned()),
            http_client,
        })
    }

    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Starts building a request. Pass an empty `key` for a bucket request, and an empty `bucket`
    /// for a service request such as ListBuckets.
    pub fn request(&self, method: Method, bucket: &str, key: &str) -> Request<'_> {
        let (scheme, authority) = self.endpoint.url.split_once("://").unwrap_or_default();
        let (host, path) = match (bucket, key) {
            ("", _) => (authority.to_owned(), "/".to_owned()),
            _ if self.endpoint.is_virtual_hosted => {
                (format!("{bucket}.{authority}"), format!("/{key}"))
            }
            (_, "") => (authority.to_owned(), format!("/{bucket}")),
            _ => (authority.to_owned(), format!("/{bucket}/{key}")),
        };
        Request {
            client: self,
            is_idempotent: matches!(method, Method::GET | Method::HEAD),
            method,
            scheme_and_host: format!("{scheme}://{host}"),
            path: sigv4::encode_path(&path),
            query: Vec::new(),
            headers: vec![("host".to_owned(), host)],
            body: Bytes::new(),
            streamed_body: None,
            body_bytes: 0,
            payload_hash: sigv4::sha256_hex(b""),
        }
    }
}

/// A request that is not yet signed.
#[must_use]
pub struct Request<'a> {
    client: &'a RemoteClient,
    method: Method,
    scheme_and_host: String,
    path: String,
    query: Vec<(String, String)>,
    headers: Vec<(String, String)>,
    is_idempotent: bool,
    body: Bytes,
    streamed_body: Option<RequestBody>,
    body_bytes: u64,
    payload_hash: String,
}

impl Request<'_> {
    /// Adds a query parameter. For an S3 subresource such as `?tagging`, pass an empty value.
    pub fn query(mut self, name: &str, value: &str) -> Self {
        self.query.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Adds a query parameter if there is a value.
    pub fn optional_query(self, name: &str, value: Option<&str>) -> Self {
        match value {
            Some(value) => self.query(name, value),
            None => self,
        }
    }

    /// Adds a header that the signature covers.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers
            .push((name.to_ascii_lowercase(), value.to_owned()));
        self
    }

    /// Sets a body that the signature covers.
    pub fn body(mut self, bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        self.payload_hash = sigv4::sha256_hex(&bytes);
        self.body_bytes = bytes.len() as u64;
        self.body = bytes;
        self
    }

    /// Sets a streamed body of exactly `body_bytes` bytes. The signature does not cover the body.
    /// If the stream fails, the connection is closed, so the remote stores nothing.
    pub fn streaming_body<E: Into<BoxError>>(
        mut self,
        body_bytes: u64,
        chunks: impl Stream<Item = Result<Bytes, E>> + Send + 'static,
    ) -> Self {
        let frames = chunks.map(|chunk| chunk.map(Frame::data).map_err(Into::into));
        self.payload_hash = sigv4::payload_hash(None);
        self.body_bytes = body_bytes;
        self.streamed_body = Some(UnsyncBoxBody::new(StreamBody::new(frames)));
        self.is_idempotent = false;
        self
    }

    /// Allows retries of a write that has the same effect when it is repeated.
    pub fn idempotent(mut self) -> Self {
        self.is_idempotent = self.streamed_body.is_none();
        self
    }

    /// Sends the request. Any status but 2xx is an error.
    pub async fn send(self) -> Result<Response, RemoteError> {
        self.send_with_retries(Response::require_success).await
    }

    /// Like `send`, but only a status that reports a transient failure is an error.
    pub async fn send_ignoring_status(self) -> Result<Response, RemoteError> {
        self.send_with_retries(futures::future::ok).await
    }

    /// Sends the request, and returns the response's headers and text. Unlike with `send`, a body
    /// that is cut off or that holds an S3 error is retried too.
    pub async fn fetch_text(self) -> Result<(HeaderMap, String), RemoteError> {
        self.send_with_retries(|response| async move {
            let mut response = response.require_success().await?;
            let headers = std::mem::take(&mut response.headers);
            let text = response.read_text().await?;
            if has_complete_root(&text, "Error") {
                return Err(parse_error(500, &text));
            }
            Ok((headers, text))
        })
        .await
    }

    async fn send_with_retries<T, F: Future<Output = Result<T, RemoteError>>>(
        mut self,
        read_response: impl Fn(Response) -> F,
    ) -> Result<T, RemoteError> {
        let started_at = Instant::now();
        let mut retry_count = 0;
        loop {
            let error = match self.send_once().await {
                Ok(response) if is_transient_status(response.status) => response.into_error().await,
                Ok(response) if response.is_proxy_not_found_page() => RemoteError::Unreachable(
                    "a server that does not speak S3 responded with 404".to_owned(),
                ),
                Ok(response) => match read_response(response).await {
                    Ok(value) => return Ok(value),
                    Err(error) => error,
                },
                Err(error) => error,
            };
            let retries_max = match error {
                RemoteError::Unreachable(_) => CONNECTION_RETRIES_MAX,
                _ => RETRY_DELAYS_MS.len(),
            };
            if !(self.is_idempotent && error.is_transient())
                || retry_count >= retries_max
                || started_at.elapsed() > RETRY_WINDOW
            {
                return Err(error);
            }
            sleep(Duration::from_millis(RETRY_DELAYS_MS[retry_count]).scaled()).await;
            retry_count += 1;
        }
    }

    async fn send_once(&mut self) -> Result<Response, RemoteError> {
        let response_timeout =
            IDLE_TIMEOUT + Duration::from_secs(self.body_bytes / UPLOAD_BYTES_PER_SECOND_MIN);
        let request = self.build_signed_request()?;
        let response = timeout(response_timeout, self.client.http_client.send(request))
            .await
            .map_err(|_| timeout_error())?
            .map_err(|error| RemoteError::Unreachable(error.to_string()))?;
        let (head, body) = response.into_parts();
        Ok(Response {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
        })
    }

    fn build_signed_request(&mut self) -> Result<hyper::Request<RequestBody>, RemoteError> {
        let mut headers = vec![("x-amz-content-sha256", self.payload_hash.as_str())];
        headers.extend(self.headers.iter().map(|(name, value)| (&**name, &**value)));
        let query_string = sigv4::canonical_query(
            self.query
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_str())),
        );
        let signer = Signer {
            access_key: &self.client.endpoint.access_key,
            secret_key: &self.client.secret_key,
            region: &self.client.endpoint.region,
            service: "s3",
        };
        let canonical_request = CanonicalRequest {
            method: self.method.as_str(),
            path: &self.path,
            query: &query_string,
            headers: &headers,
            payload_hash: &self.payload_hash,
        };
        let mut builder = hyper::Request::builder()
            .method(&self.method)
            .uri(canonical_request.url(&self.scheme_and_host));
        if matches!(self.method, Method::PUT | Method::POST) {
            builder = builder.header("content-length", HeaderValue::from(self.body_bytes));
        }
        for (name, value) in signer.sign(&canonical_request, SystemTime::now()) {
            builder = builder.header(name, value.as_bytes());
        }
        let body = self.streamed_body.take();
        let body = body.unwrap_or_else(|| full_body(self.body.clone()));
        builder.body(body).map_err(|error| {
            RemoteError::Configuration(format!("failed to build a request to the remote: {error}"))
        })
    }
}

/// A response whose body has not been read yet.
pub struct Response {
    pub status: u16,
    pub headers: HeaderMap,
    body: Incoming,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the next chunk of the body, or `None` at its end. A truncated body is an error.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, RemoteError> {
        while let Some(frame) = timeout(IDLE_TIMEOUT, self.body.frame())
            .await
            .map_err(|_| timeout_error())?
        {
            let frame = frame.map_err(|error| RemoteError::Unreachable(error.to_string()))?;
            if let Ok(chunk) = frame.into_data() {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }

    /// Reads the whole body as UTF-8 text, up to `TEXT_BODY_BYTES_MAX` bytes.
    pub async fn read_text(mut self) -> Result<String, RemoteError> {
        let mut bytes = Vec::new();
        while let Some(chunk) = self.next_chunk().await? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > TEXT_BODY_BYTES_MAX {
                return Err(invalid_response("the response body is larger than 8 MiB"));
            }
        }
        String::from_utf8(bytes)
            .map_err(|_| invalid_response("the response body is not valid UTF-8"))
    }

    /// Reads the body and parses it as an S3 XML error.
    pub async fn into_error(self) -> RemoteError {
        let status = self.status;
        parse_error(status, &self.read_text().await.unwrap_or_default())
    }

    async fn require_success(self) -> Result<Self, RemoteError> {
        if (200..300).contains(&self.status) {
            return Ok(self);
        }
        Err(self.into_error().await)
    }

    /// Whether this is the 404 page of a load balancer, which says nothing about the resource.
    fn is_proxy_not_found_page(&self) -> bool {
        let content_type = self.header("content-type").unwrap_or_default();
        self.status == 404
            && self.header("x-amz-request-id").is_none()
            && (content_type.starts_with("text/html") || content_type.starts_with("text/plain"))
    }
}

fn parse_error(status: u16, xml: &str) -> RemoteError {
    let [code, message] = ["Code", "Message"].map(|element_name| {
        let text = element_text(xml, element_name).unwrap_or_default();
        text.chars()
            .filter(|character| !character.is_control())
            .take(ERROR_TEXT_CHARS_MAX)
            .collect()
    });
    RemoteError::ErrorResponse {
        status,
        code,
        message,
    }
}

/// Whether the headers of a response name MinIO as the server.
pub(crate) fn is_minio(headers: &HeaderMap) -> bool {
    let server = headers.get("server");
    server.is_some_and(|name| name.as_bytes().starts_with(b"MinIO"))
}

fn full_body(bytes: Bytes) -> RequestBody {
    Full::new(bytes).map_err(BoxError::from).boxed_unsync()
}

fn timeout_error() -> RemoteError {
    RemoteError::Unreachable("timed out waiting for a response".to_owned())
}

fn invalid_response(reason: &str) -> RemoteError {
    RemoteError::InvalidResponse(reason.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_url_allows_only_scheme_host_and_port() {
        let parse_endpoint_url =
            |url| Endpoint::new(url, "us-east-1", "key").map(|endpoint| endpoint.url);
        assert_eq!(
            parse_endpoint_url("https://s3.example:9000/").unwrap(),
            "https://s3.example:9000"
        );
        for url in [
            "s3.example",
            "ftp://s3.example",
            "http://a:b@s3.example",
            "http://s3.example/bucket",
            "http://s3.example?a",
        ] {
            assert!(parse_endpoint_url(url).is_err(), "{url}");
        }
    }
}
