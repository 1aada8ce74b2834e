//! The tenfour SDK: S3 over RDMA, with retries and an optional fallback to HTTP.
//!
//! Start at [`native::Client`]. The crate also has these clients:
//!
//! - [`token`] sends requests over HTTP and bodies over RDMA.
//! - [`S3`] is a minimal HTTP client with SigV4, for demos, load generation and tests against any
//!   S3 endpoint. It keeps no state except its connections. It never retries, because a load
//!   generator must see every failure.
//!
//! # Examples
//!
//! Configure a client:
//!
//! ```
//! use tenfour_client::native::ClientConfig;
//!
//! let mut config = ClientConfig::new("access-key", "secret-key");
//! config.endpoints = vec!["tcp:127.0.0.1:9100".parse()?];
//!
//! // The client falls back to HTTP only if it is given an address.
//! assert!(config.fallback_http.is_none());
//! config.fallback_http = Some("http://127.0.0.1:9000".to_owned());
//!
//! // Debug output omits the secret key.
//! assert!(!format!("{config:?}").contains("secret-key"));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Store an object in an existing bucket, and read it back:
//!
//! ```no_run
//! use tenfour_client::native::{Client, ClientConfig, GetOptions, PutOptions};
//!
//! # async fn example(config: ClientConfig) -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect(config).await?;
//!
//! // Buffers come from the client's pool of registered memory.
//! let mut body = client.buffer(5).await?;
//! body.copy_from_slice(b"hello");
//! client.put_object("notes", "greeting", &body.freeze(), &PutOptions::default()).await?;
//!
//! let destination = client.buffer(5).await?;
//! let options = GetOptions::default();
//! let (buffer, result) = client.get_object("notes", "greeting", destination, &options).await;
//! assert_eq!(result?.bytes, 5);
//! assert_eq!(buffer.as_deref(), Some(&b"hello"[..]));
//! # Ok(())
//! # }
//! ```
#![warn(missing_docs)]

pub mod admin;
pub mod aws_profile;
mod body;
mod multipart;
pub mod native;
mod signed;
mod tls;
pub mod token;
mod xml;

pub use body::{Body, Pattern};

use bytes::Bytes;
use http::{HeaderMap, Method, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::{Frame, Incoming};
use signed::{SignedHttpClient, SignedHttpConfig, UnsignedRequest, bucket_path, object_path};
use std::path::Path;
use std::time::Duration;
use tenfour_types::{NameError, Scaled};
use thiserror::Error;

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the start of a response. If the request transfers data, the function
/// `response_timeout` adds the time allowed for the transfer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Slowest transfer rate that timeouts allow for, in bytes per second.
const BYTES_PER_SECOND_MIN: u64 = 256 << 10;
/// Maximum wait between two frames of a response body.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns `base_timeout` plus the time to transfer `transfer_bytes` at the slowest allowed rate.
pub(crate) fn response_timeout(base_timeout: Duration, transfer_bytes: u64) -> Duration {
    base_timeout + Duration::from_secs(transfer_bytes / BYTES_PER_SECOND_MIN)
}

/// The error of a failed request.
#[derive(Debug, Clone, Error)]
pub enum ClientError {
    /// The endpoint is not a URL with a host.
    #[error("invalid S3 endpoint URL {0:?}: expected a URL such as http://127.0.0.1:9000")]
    Endpoint(String),
    /// The bucket name or key is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// Connecting failed, so nothing was sent.
    #[error("{0}")]
    Unreachable(String),
    /// The connection failed after it was established, so the request may have been sent.
    #[error("{0}")]
    Connection(String),
    /// The server did not respond in time.
    #[error("timed out waiting for a response from the S3 endpoint")]
    TimedOut,
    /// The server returned an error status.
    #[error("{status}: {text}")]
    Status {
        /// HTTP status.
        status: StatusCode,
        /// The S3 error code and message, as received.
        text: String,
    },
    /// The response is not a valid S3 response.
    #[error("malformed response: {0}")]
    Malformed(String),
    /// The object's content differs from what was expected.
    #[error("content mismatch: {0}")]
    Content(String),
}

/// A minimal S3 client over HTTP, for one bucket at one endpoint. It never retries.
#[derive(Clone)]
pub struct S3 {
    bucket: String,
    signed_client: SignedHttpClient,
}

/// A response whose body has been read completely.
#[derive(Debug, Clone)]
pub struct Answer {
    /// The response headers.
    pub headers: HeaderMap,
    /// The response body.
    pub body: Bytes,
}

impl Answer {
    /// Returns a header's value, or `None` if the header is missing or is not visible ASCII.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

/// One page of a listing.
pub struct Listing {
    /// Keys with their sizes.
    pub objects: Vec<(String, u64)>,
    /// Common prefixes.
    pub prefixes: Vec<String>,
    /// The continuation token, if there is another page.
    pub next: Option<String>,
}

impl S3 {
    /// Creates a client for `bucket` at `endpoint`, with path-style addressing.
    pub fn new(
        endpoint: &str,
        region: &str,
        bucket: &str,
        access_key: &str,
        secret_key: &str,
    ) -> Result<Self, ClientError> {
        Self::with_ca_bundle(endpoint, region, bucket, access_key, secret_key, None)
    }

    /// Like `new`, but verifies an `https://` endpoint against the PEM file `ca_bundle`, which must
    /// contain the endpoint's certificate or its CA. With `None`, uses the system's trust store.
    pub fn with_ca_bundle(
        endpoint: &str,
        region: &str,
        bucket: &str,
        access_key: &str,
        secret_key: &str,
        ca_bundle: Option<&Path>,
    ) -> Result<Self, ClientError> {
        bucket_path(bucket)?;
        let config = SignedHttpConfig {
            endpoint,
            region,
            access_key,
            secret_key,
            session_token: None,
        };
        let signed_client =
            SignedHttpClient::with_tls(ca_bundle, &config, CONNECT_TIMEOUT, RESPONSE_TIMEOUT)?;
        Ok(Self {
            bucket: bucket.to_owned(),
            signed_client,
        })
    }

    /// The bucket's name.
    pub fn bucket(&self) -> &str {
        &self.bucket
    }

    /// Creates the bucket; succeeds if this user already owns it.
    pub async fn create_bucket(&self) -> Result<(), ClientError> {
        let request = UnsignedRequest::for_bucket(Method::PUT, &self.bucket)?;
        match self.signed_client.send(request).await {
            Ok(_) => Ok(()),
            Err(ClientError::Status {
                status: StatusCode::CONFLICT,
                text,
            }) if text.contains("BucketAlreadyOwnedByYou") => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Enables versioning on the bucket.
    pub async fn enable_versioning(&self) -> Result<(), ClientError> {
        let configuration_xml = "<VersioningConfiguration xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
                      <Status>Enabled</Status></VersioningConfiguration>";
        let request = UnsignedRequest::for_bucket(Method::PUT, &self.bucket)?
            .query("versioning", "")
            .body(configuration_xml.to_owned().into());
        self.signed_client.send(request).await.map(drop)
    }

    /// Returns the number of versions and delete markers on the first page of a ListObjectVersions
    /// listing of `prefix`.
    pub async fn list_versions(&self, prefix: &str) -> Result<usize, ClientError> {
        let request = UnsignedRequest::for_listing(&self.bucket, prefix)?.query("versions", "");
        Ok(xml::element_contents(&self.fetch_text(request).await?, "VersionId").count())
    }

    /// Stores an object; returns its ETag without quotes.
    pub async fn put(&self, key: &str, body: impl Into<Body>) -> Result<String, ClientError> {
        let request = self.object_request(Method::PUT, key)?;
        self.upload(request.body(body.into())).await
    }

    /// Sends a GET for an object, and returns the response with its body still unread. `range`
    /// gives the offsets of the first and last byte to read, both inclusive.
    pub async fn get(
        &self,
        key: &str,
        range: Option<(u64, u64)>,
    ) -> Result<Response<Incoming>, ClientError> {
        let range = range.map(|(first, last)| format!("bytes={first}-{last}"));
        let request = self
            .object_request(Method::GET, key)?
            .optional_header("range", range);
        self.signed_client.send(request).await
    }

    /// Sends an arbitrary request for an object, or for the bucket if `key` is `None`, and reads
    /// the whole response. Pass query parameters without percent-encoding, and header names in
    /// lower case.
    pub async fn ask(
        &self,
        method: &str,
        key: Option<&str>,
        query: &[(&str, &str)],
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> Result<Answer, ClientError> {
        let path = match key {
            Some(key) => object_path(&self.bucket, key)?,
            None => bucket_path(&self.bucket)?,
        };
        let method = method
            .parse()
            .map_err(|_| ClientError::Malformed(format!("invalid HTTP method {method:?}")))?;
        let mut request = UnsignedRequest::new(method, path).body(body.into());
        for (name, value) in query {
            request = request.query(name, value);
        }
        for (name, value) in headers {
            request = request.header(name, value);
        }
        let (response_head, body) = self.signed_client.send(request).await?.into_parts();
        Ok(Answer {
            headers: response_head.headers,
            body: read_body(body).await?.into(),
        })
    }

    /// Sends an object or a part, and returns its ETag without quotes.
    async fn upload(&self, request: UnsignedRequest<'_>) -> Result<String, ClientError> {
        let response = self.signed_client.send(request).await?;
        unquote_etag(response.headers().get(header::ETAG))
            .ok_or_else(|| ClientError::Malformed("the PUT response has no ETag header".to_owned()))
    }

    async fn fetch_text(&self, request: UnsignedRequest<'_>) -> Result<String, ClientError> {
        let body = read_body(self.signed_client.send(request).await?.into_body()).await?;
        String::from_utf8(body).map_err(|error| ClientError::Malformed(error.to_string()))
    }

    fn object_request(
        &self,
        method: Method,
        key: &str,
    ) -> Result<UnsignedRequest<'static>, ClientError> {
        Ok(UnsignedRequest::new(
            method,
            object_path(&self.bucket, key)?,
        ))
    }

    /// Reads a whole object, or a range of it, into memory.
    pub async fn get_bytes(
        &self,
        key: &str,
        range: Option<(u64, u64)>,
    ) -> Result<Bytes, ClientError> {
        read_body(self.get(key, range).await?.into_body())
            .await
            .map(Bytes::from)
    }

    /// Streams a whole object and compares it with `expected`. Holds only one HTTP body frame in
    /// memory at a time. Returns the object's size.
    pub async fn get_compare(&self, key: &str, expected: &Pattern) -> Result<u64, ClientError> {
        let mut body = self.get(key, None).await?.into_body();
        let mut position = 0;
        while let Some(frame) = next_frame(&mut body).await? {
            let Ok(data) = frame.into_data() else {
                continue;
            };
            if !expected.matches(position, &data) {
                return Err(ClientError::Content(format!(
                    "{key}: the object differs from the expected pattern within the {} bytes at offset {position}",
                    data.len()
                )));
            }
            position += data.len() as u64;
        }
        if position == expected.len() {
            return Ok(position);
        }
        Err(ClientError::Content(format!(
            "{key}: received {position} bytes, expected {}",
            expected.len()
        )))
    }

    /// Deletes an object.
    pub async fn delete(&self, key: &str) -> Result<(), ClientError> {
        self.signed_client
            .send(self.object_request(Method::DELETE, key)?)
            .await
            .map(drop)
    }

    /// Returns one page of a ListObjectsV2 listing. To get a later page, pass the previous page's
    /// [`Listing::next`] as `continuation_token`.
    pub async fn list(
        &self,
        prefix: &str,
        delimiter: Option<&str>,
        continuation_token: Option<&str>,
    ) -> Result<Listing, ClientError> {
        let request = UnsignedRequest::for_listing(&self.bucket, prefix)?
            .query("list-type", "2")
            .optional_query("delimiter", delimiter)
            .optional_query("continuation-token", continuation_token);
        let page = xml::parse_object_page(&self.fetch_text(request).await?)?;
        Ok(Listing {
            objects: page
                .objects
                .into_iter()
                .map(|object| (object.key, object.size))
                .collect(),
            prefixes: page.prefixes,
            next: page.next_token,
        })
    }
}

/// Returns the next frame of a body, or `None` at its end.
pub async fn next_frame(body: &mut Incoming) -> Result<Option<Frame<Bytes>>, ClientError> {
    let frame = tokio::time::timeout(FRAME_TIMEOUT.scaled(), body.frame())
        .await
        .map_err(|_| ClientError::TimedOut)?;
    frame.transpose().map_err(connection_error)
}

/// Reads a whole body into memory.
pub(crate) async fn read_body(mut body: Incoming) -> Result<Vec<u8>, ClientError> {
    let mut bytes = Vec::new();
    while let Some(frame) = next_frame(&mut body).await? {
        bytes.extend(frame.into_data().unwrap_or_default());
    }
    Ok(bytes)
}

fn unquote_etag(etag: Option<&http::HeaderValue>) -> Option<String> {
    Some(etag?.to_str().ok()?.trim_matches('"').to_owned())
}

fn connection_error(error: hyper::Error) -> ClientError {
    ClientError::Connection(error_chain(&error))
}

/// Formats an error with its causes, since hyper's own message omits details such as "connection
/// refused".
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}
