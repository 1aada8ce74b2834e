//! A client for token-based S3 over RDMA. Requests are sent over HTTP, with a header (the token)
//! that describes a buffer in the client's memory. Object data moves between the gateway and that
//! buffer over an RDMA reliable connection (RC).
//!
//! There are two protocols. In `s3rdma-rc`, one [`TokenConnection`] serves many requests. In
//! `hipobj-rc-v2`, each transfer is negotiated separately ([`TokenClient::put_agreed`],
//! [`TokenClient::get_agreed`]).
//!
//! Other vendors' clients use these protocols, and this module exists to test the gateway's support
//! for them. Applications should prefer [`crate::native`], which needs no HTTP, authenticates every
//! message, and also runs over `shm` and `tcp`.
//!
//! This client never retries, and never falls back to HTTP bodies. If RDMA is unavailable, calls
//! fail. [`TokenClient::open`] fails if `tenfour-rdma` was built without the `verbs` feature.

mod connection;
mod hipobj;

pub use connection::TokenConnection;

use crate::signed::{SignedHttpClient, SignedHttpConfig, UnsignedRequest};
use crate::{CONNECT_TIMEOUT, ClientError, RESPONSE_TIMEOUT};
use http::{HeaderMap, Method, StatusCode};
use std::net::IpAddr;
use tenfour_rdma::{
    Buffer, ForeignConfig, ForeignDomain, ForeignError, LeaseError, OpenError, OperationError,
    QueuePairAddress, Tunables,
};
use tenfour_types::NameError;
use tenfour_types::rdma_token::control::{ControlError, HeaderList, HeaderLookup};
use tenfour_types::rdma_token::{Psn, QueuePairToken};
use thiserror::Error;

/// Configuration of a [`TokenClient`].
#[derive(Clone)]
pub struct TokenClientConfig {
    /// URL of the gateway's S3 endpoint, such as `http://10.0.0.4:9000`.
    pub endpoint: String,
    /// The user's access key.
    pub access_key: String,
    /// The user's secret key. It is never transmitted.
    pub secret_key: String,
    /// The STS session token, for temporary credentials. Defaults to `None`.
    pub session_token: Option<String>,
    /// The region of the cluster; `us-east-1` by default.
    pub region: String,
    /// Size of the registered memory pool; 64 MiB by default.
    pub pool_bytes: usize,
    /// The IP address of the RDMA device to use. By default, the first device is used.
    pub address: Option<IpAddr>,
    /// Timeouts, retry counts and traffic class of the RDMA connections.
    pub tunables: Tunables,
}

impl TokenClientConfig {
    /// Creates a configuration with defaults for all other fields.
    pub fn new(endpoint: &str, access_key: &str, secret_key: &str) -> Self {
        Self {
            endpoint: endpoint.to_owned(),
            access_key: access_key.to_owned(),
            secret_key: secret_key.to_owned(),
            session_token: None,
            region: "us-east-1".to_owned(),
            pool_bytes: 64 << 20,
            address: None,
            tunables: Tunables::default(),
        }
    }
}

impl std::fmt::Debug for TokenClientConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut debug_struct = f.debug_struct("TokenClientConfig");
        debug_struct
            .field("endpoint", &self.endpoint)
            .field("access_key", &self.access_key)
            .finish_non_exhaustive()
    }
}

/// Error of a [`TokenClient`] call.
#[derive(Debug, Error)]
pub enum TokenCallError {
    /// RDMA is not available on this machine.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// No registered memory is available.
    #[error(transparent)]
    Memory(#[from] LeaseError),
    /// A queue pair could not be created or connected, or the buffer was allocated by another
    /// `TokenClient`.
    #[error(transparent)]
    Device(#[from] ForeignError),
    /// The gateway rejected the request, or could not be reached.
    #[error(transparent)]
    Http(#[from] ClientError),
    /// The gateway does not support RDMA transfers, or declined this transfer. Nothing was stored.
    #[error("the gateway declined the RDMA transfer: {0}")]
    Declined(String),
    /// The gateway's response was malformed.
    #[error("malformed response from the gateway: {0}")]
    Malformed(String),
    /// The RDMA transfer failed.
    #[error("the RDMA transfer failed: {0}")]
    Transfer(#[from] OperationError),
    /// The number of bytes transferred differs from the number requested.
    #[error("the RDMA transfer moved {moved} bytes, but {wanted} were requested")]
    Length {
        /// Bytes transferred, as reported by the gateway.
        moved: u64,
        /// Bytes requested.
        wanted: u64,
    },
}

impl TokenCallError {
    /// Returns whether a retry can succeed. After [`TokenCallError::Transfer`], the retry needs a
    /// new connection.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Memory(error) => error.is_retryable(),
            Self::Device(error) => error.is_retryable(),
            Self::Http(error) => {
                let is_server_error = |status: &StatusCode| status.is_server_error();
                matches!(error, ClientError::Status { status, .. } if is_server_error(status))
                    || matches!(
                        error,
                        ClientError::Unreachable(_)
                            | ClientError::Connection(_)
                            | ClientError::TimedOut
                    )
            }
            Self::Transfer(_) => true,
            Self::Open(_) | Self::Declined(_) | Self::Malformed(_) | Self::Length { .. } => false,
        }
    }
}

impl From<NameError> for TokenCallError {
    fn from(error: NameError) -> Self {
        Self::Http(error.into())
    }
}

impl From<ControlError> for TokenCallError {
    fn from(error: ControlError) -> Self {
        Self::Malformed(error.to_string())
    }
}

/// Result of a PUT.
#[derive(Debug, Clone)]
pub struct TokenStored {
    /// The ETag, without quotes.
    pub etag: String,
    /// All response headers.
    pub headers: HeaderMap,
}

/// Result of a GET.
#[derive(Debug)]
pub struct TokenRead {
    /// The buffer, with the data at its start.
    pub buffer: Buffer,
    /// Number of bytes read.
    pub bytes: usize,
    /// All response headers.
    pub headers: HeaderMap,
}

/// A client for one gateway, with its own pool of registered memory.
pub struct TokenClient {
    domain: ForeignDomain,
    http: SignedHttpClient,
}

impl TokenClient {
    /// Opens the RDMA device. Nothing is sent yet.
    pub fn open(config: TokenClientConfig) -> Result<Self, TokenCallError> {
        let TokenClientConfig {
            endpoint,
            access_key,
            secret_key,
            region,
            ..
        } = &config;
        let session_token = config.session_token.as_deref();
        let http_config = SignedHttpConfig {
            endpoint,
            region,
            access_key,
            secret_key,
            session_token,
        };
        let http = SignedHttpClient::new(&http_config, CONNECT_TIMEOUT, RESPONSE_TIMEOUT)?;
        let domain = ForeignDomain::open(ForeignConfig {
            name: "client-tokens".to_owned(),
            pool_bytes: config.pool_bytes,
            address: config.address,
            tunables: config.tunables,
        })?;
        Ok(Self { domain, http })
    }

    /// Allocates `bytes` of registered memory, waiting until enough is free.
    pub async fn buffer(&self, bytes: usize) -> Result<Buffer, TokenCallError> {
        Ok(self.domain.pool().lease(bytes).await?)
    }

    /// Returns the number of free bytes in the registered pool.
    pub fn free_bytes(&self) -> usize {
        self.domain.pool().free_bytes()
    }

    /// Sends a request without an HTTP body, and returns the response headers.
    async fn send_request(
        &self,
        method: Method,
        path: String,
        query: Vec<(&str, String)>,
        extra_headers: &[(&str, String)],
    ) -> Result<HeaderMap, TokenCallError> {
        let mut request = UnsignedRequest::new(method, path);
        request.query = query;
        for (name, value) in extra_headers {
            request = request.header(name, value);
        }
        match self.http.send(request).await {
            Ok(response) => Ok(response.headers().clone()),
            Err(ClientError::Status {
                status: StatusCode::NOT_IMPLEMENTED,
                text,
            }) => Err(TokenCallError::Declined(text)),
            Err(error) => Err(error.into()),
        }
    }

    async fn send_control_request(
        &self,
        path: &str,
        extra_headers: &HeaderList,
    ) -> Result<HeaderMap, TokenCallError> {
        self.send_request(Method::POST, path.to_owned(), Vec::new(), extra_headers)
            .await
    }
}

struct HeaderMapLookup<'a>(&'a HeaderMap);

impl HeaderLookup for HeaderMapLookup<'_> {
    fn header(&self, name: &str) -> Option<&str> {
        self.0.get(name).and_then(|value| value.to_str().ok())
    }
}

fn queue_pair_token(local_address: &QueuePairAddress) -> QueuePairToken {
    QueuePairToken::new(
        local_address.number,
        local_address.gid,
        local_address.port,
        local_address.lid,
    )
}

fn queue_pair_address(token: &QueuePairToken, psn: Psn) -> QueuePairAddress {
    QueuePairAddress {
        number: token.number,
        gid: token.gid,
        psn: psn.get(),
        port: token.port,
        lid: token.lid,
    }
}

/// Builds the error for an empty or inverted range, which is rejected without sending a request.
/// Uses the same error code as [`crate::native`].
fn empty_range_error() -> TokenCallError {
    TokenCallError::Http(ClientError::Status {
        status: StatusCode::BAD_REQUEST,
        text: "InvalidArgument: The range is empty or ends before it starts.".to_owned(),
    })
}

/// Returns the number of bytes transferred, as reported by the gateway.
fn parse_bytes_transferred(headers: &HeaderMap) -> Result<u64, TokenCallError> {
    let header_name = tenfour_types::rdma_token::headers::BYTES_TRANSFERRED;
    let byte_count = HeaderMapLookup(headers)
        .header(header_name)
        .and_then(|text| text.parse().ok());
    byte_count.ok_or_else(|| TokenCallError::Malformed(format!("missing header {header_name}")))
}

fn parse_unquoted_header(headers: &HeaderMap, header_name: &str) -> Result<String, TokenCallError> {
    let value = HeaderMapLookup(headers)
        .header(header_name)
        .map(|value| value.trim_matches('"').to_owned());
    value.ok_or_else(|| TokenCallError::Malformed(format!("missing header {header_name}")))
}
