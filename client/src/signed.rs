//! Builds and sends HTTP requests, signed with SigV4 in the `Authorization` header. All of this
//! crate's HTTP clients use it.
//!
//! Paths are built without a URL library, because a library would resolve `.` and `..` segments in
//! a key. The request would then be validly signed, but address the wrong object or bucket.
//!
//! Invariants:
//!
//! - A request is sent exactly as it was signed.
//! - The signature covers every header except `Content-Length`.
//! - Paths contain only validated bucket names and keys.

use crate::tls::{self, HttpPool};
use crate::{Body, ClientError, error_chain, next_frame, response_timeout};
use http::{Method, Request, Response, header};
use hyper::body::{Body as _, Incoming};
use hyper_util::client::legacy::connect::HttpConnector;
use std::path::Path;
use std::time::{Duration, SystemTime};
use tenfour_types::sigv4::{
    CanonicalRequest, Signer, canonical_query, encode_path, payload_hash, sha256_hex,
};
use tenfour_types::{BucketName, NameError, ObjectKey, Scaled};
use tokio::time::timeout;

/// TCP keepalive idle time and probe interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The connection is closed if data or keepalive probes stay unacknowledged for this long. This is
/// twice the longest time for which a healthy gateway stops reading from the socket while it waits
/// for storage nodes.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of an error body that is read and reported.
const ERROR_TEXT_BYTES_MAX: usize = 4096;

/// Endpoint and credentials of an S3 service.
pub(crate) struct SignedHttpConfig<'a> {
    pub(crate) endpoint: &'a str,
    pub(crate) region: &'a str,
    pub(crate) access_key: &'a str,
    pub(crate) secret_key: &'a str,
    /// Session token of temporary credentials.
    pub(crate) session_token: Option<&'a str>,
}

/// A client for an S3 service, with one user's credentials. Clones share their connections.
#[derive(Clone)]
pub(crate) struct SignedHttpClient {
    /// The URL's scheme and authority, such as `http://host:9000`.
    origin: String,
    host: String,
    /// Prefix of every path, without a trailing slash.
    path_prefix: String,
    region: String,
    access_key: String,
    secret_key: String,
    session_token: Option<String>,
    /// The service name in the SigV4 credential scope, such as `s3`.
    service_name: &'static str,
    base_response_timeout: Duration,
    connection_pool: HttpPool,
}

/// An unsigned request.
pub(crate) struct UnsignedRequest<'a> {
    pub(crate) method: Method,
    /// Built by [`bucket_path`] or [`object_path`].
    pub(crate) path: String,
    /// Query parameters, not yet percent-encoded.
    pub(crate) query: Vec<(&'a str, String)>,
    /// Header names must be lower case.
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Body,
    pub(crate) payload_hash: String,
}

impl<'a> UnsignedRequest<'a> {
    pub(crate) fn new(method: Method, path: String) -> Self {
        Self {
            method,
            path,
            query: Vec::new(),
            headers: Vec::new(),
            body: Body::empty(),
            payload_hash: payload_hash(None),
        }
    }

    pub(crate) fn for_bucket(method: Method, bucket: &str) -> Result<Self, NameError> {
        Ok(Self::new(method, bucket_path(bucket)?))
    }

    /// Starts a listing of objects or versions.
    pub(crate) fn for_listing(bucket: &str, prefix: &str) -> Result<Self, NameError> {
        let request = Self::for_bucket(Method::GET, bucket)?;
        Ok(request
            .query("encoding-type", "url")
            .query("prefix", prefix))
    }

    pub(crate) fn query(self, name: &'a str, value: &str) -> Self {
        self.optional_query(name, Some(value))
    }

    pub(crate) fn optional_query(mut self, name: &'a str, value: Option<&str>) -> Self {
        self.query.extend(value.map(|text| (name, text.to_owned())));
        self
    }

    pub(crate) fn header(self, name: &str, value: impl ToString) -> Self {
        self.optional_header(name, Some(value))
    }

    pub(crate) fn optional_header(self, name: &str, value: Option<impl ToString>) -> Self {
        self.headers(value.map(|value| (name.to_owned(), value.to_string())))
    }

    pub(crate) fn headers(mut self, headers: impl IntoIterator<Item = (String, String)>) -> Self {
        self.headers.extend(headers);
        self
    }

    /// Sets a body that the signature does not cover.
    pub(crate) fn body(self, body: Body) -> Self {
        Self { body, ..self }
    }

    pub(crate) fn signed_body(mut self, text: String) -> Self {
        self.payload_hash = sha256_hex(text.as_bytes());
        self.body(text.into())
    }
}

impl SignedHttpClient {
    pub(crate) fn new(
        config: &SignedHttpConfig<'_>,
        connect_timeout: Duration,
        base_response_timeout: Duration,
    ) -> Result<Self, ClientError> {
        if !config.endpoint.to_ascii_lowercase().starts_with("http://") {
            return Err(ClientError::Endpoint(config.endpoint.to_owned()));
        }
        Self::with_tls(None, config, connect_timeout, base_response_timeout)
    }

    /// Like `new`, but also accepts HTTPS endpoints. Their certificates are verified against
    /// `ca_bundle` or, if it is `None`, the system's trust store.
    pub(crate) fn with_tls(
        ca_bundle: Option<&Path>,
        config: &SignedHttpConfig<'_>,
        connect_timeout: Duration,
        base_response_timeout: Duration,
    ) -> Result<Self, ClientError> {
        let invalid_endpoint_error = || ClientError::Endpoint(config.endpoint.to_owned());
        let uri: http::Uri = config
            .endpoint
            .parse()
            .map_err(|_| invalid_endpoint_error())?;
        let scheme = uri
            .scheme_str()
            .filter(|scheme| matches!(*scheme, "http" | "https"))
            .ok_or_else(invalid_endpoint_error)?;
        let host = uri.authority().ok_or_else(invalid_endpoint_error)?.as_str();
        if host.contains('@') || uri.query().is_some() {
            return Err(invalid_endpoint_error());
        }
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(connect_timeout.scaled()));
        connector.set_keepalive(Some(KEEPALIVE_INTERVAL.scaled()));
        connector.set_keepalive_interval(Some(KEEPALIVE_INTERVAL.scaled()));
        connector.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT.scaled()));
        Ok(Self {
            origin: format!("{scheme}://{host}"),
            host: host.to_owned(),
            path_prefix: uri.path().trim_end_matches('/').to_owned(),
            region: config.region.to_owned(),
            access_key: config.access_key.to_owned(),
            secret_key: config.secret_key.to_owned(),
            session_token: config.session_token.map(str::to_owned),
            service_name: "s3",
            base_response_timeout,
            connection_pool: tls::new_pool(connector, scheme == "https", ca_bundle)?,
        })
    }

    /// Sets the service name used in signatures, for services other than S3.
    pub(crate) fn with_service_name(self, service_name: &'static str) -> Self {
        Self {
            service_name,
            ..self
        }
    }

    /// Signs and sends a request. Any status other than 2xx is an error.
    pub(crate) async fn send(
        &self,
        unsigned_request: UnsignedRequest<'_>,
    ) -> Result<Response<Incoming>, ClientError> {
        let body_len = unsigned_request.body.size_hint().exact().unwrap_or(0);
        let request = self.sign(unsigned_request, SystemTime::now())?;
        let request_timeout = response_timeout(self.base_response_timeout, body_len).scaled();
        let result = timeout(request_timeout, self.connection_pool.request(request))
            .await
            .map_err(|_| ClientError::TimedOut)?;
        let response = result.map_err(|error| match error.is_connect() {
            true => ClientError::Unreachable(format!(
                "failed to reach {}: {}",
                self.origin,
                error_chain(&error)
            )),
            false => ClientError::Connection(error_chain(&error)),
        })?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        Err(ClientError::Status {
            status,
            text: read_error_text(response.into_body()).await,
        })
    }

    fn sign(
        &self,
        request: UnsignedRequest<'_>,
        now: SystemTime,
    ) -> Result<Request<Body>, ClientError> {
        let mut headers = vec![
            ("host", self.host.as_str()),
            ("x-amz-content-sha256", request.payload_hash.as_str()),
        ];
        let session_token = self.session_token.as_deref();
        headers.extend(session_token.map(|token| ("x-amz-security-token", token)));
        for (name, value) in &request.headers {
            headers.push((name.as_str(), value.as_str()));
        }
        let canonical_request = CanonicalRequest {
            method: request.method.as_str(),
            path: &format!("{}{}", self.path_prefix, request.path),
            query: &canonical_query(request.query.iter().map(|(name, value)| (*name, &**value))),
            headers: &headers,
            payload_hash: &request.payload_hash,
        };
        let signer = Signer {
            access_key: &self.access_key,
            secret_key: &self.secret_key,
            region: &self.region,
            service: self.service_name,
        };
        let mut builder = Request::builder()
            .method(&request.method)
            .uri(canonical_request.url(&self.origin));
        if request.method == Method::PUT
            && let Some(body_len) = request.body.size_hint().exact()
        {
            builder = builder.header(header::CONTENT_LENGTH, body_len);
        }
        for (name, value) in signer.sign(&canonical_request, now) {
            builder = builder.header(name, value.as_bytes());
        }
        builder
            .body(request.body)
            .map_err(|error| ClientError::Malformed(error.to_string()))
    }
}

/// Reads up to `ERROR_TEXT_BYTES_MAX` of an error response's body. If reading fails or times out,
/// returns the text received so far.
async fn read_error_text(mut body: Incoming) -> String {
    let mut text = Vec::new();
    while text.len() < ERROR_TEXT_BYTES_MAX
        && let Ok(Some(frame)) = next_frame(&mut body).await
    {
        text.extend(frame.into_data().unwrap_or_default());
    }
    text.truncate(ERROR_TEXT_BYTES_MAX);
    String::from_utf8_lossy(&text).into_owned()
}

pub(crate) fn bucket_path(bucket: &str) -> Result<String, NameError> {
    Ok(format!("/{}", BucketName::new(bucket)?))
}

pub(crate) fn object_path(bucket: &str, key: &str) -> Result<String, NameError> {
    Ok(format!(
        "{}/{}",
        bucket_path(bucket)?,
        encode_path(ObjectKey::new(key)?.as_str())
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::UNIX_EPOCH;

    const SIGNING_TIME: Duration = Duration::from_secs(784_111_777);

    fn test_config(endpoint: &str) -> SignedHttpConfig<'_> {
        SignedHttpConfig {
            endpoint,
            region: "us-east-1",
            access_key: "a",
            secret_key: "s",
            session_token: Some("t"),
        }
    }

    fn new_client(endpoint: &str) -> Result<SignedHttpClient, ClientError> {
        let config = test_config(endpoint);
        SignedHttpClient::new(&config, Duration::from_secs(1), Duration::from_secs(1))
    }

    fn sign_test_request(endpoint: &str, unsigned_request: UnsignedRequest<'_>) -> Request<Body> {
        new_client(endpoint)
            .unwrap()
            .sign(unsigned_request, UNIX_EPOCH + SIGNING_TIME)
            .unwrap()
    }

    #[test]
    fn timestamps_and_paths_follow_sigv4() {
        let request = UnsignedRequest::new(Method::GET, "/".to_owned());
        let request = sign_test_request("http://host", request);
        assert_eq!(request.headers()["x-amz-date"], "19941106T084937Z");
        assert_eq!(
            object_path("bucket", "a key/ä+").unwrap(),
            "/bucket/a%20key/%C3%A4%2B"
        );
    }

    #[test]
    fn paths_are_validated_and_not_normalized() {
        for key in ["x/../y", "x/..", "..", ".", "./x", "/", "//x", "%2e%2e/x"] {
            let path = object_path("bucket", key).unwrap();
            let request = sign_test_request(
                "http://host:9000",
                UnsignedRequest::new(Method::DELETE, path.clone()),
            );
            assert_eq!(request.uri().path(), path);
            assert_eq!(path, format!("/bucket/{}", key.replace('%', "%25")));
        }
        for (bucket, key) in [
            ("..", "k"),
            (".", "k"),
            ("bucket", ""),
            ("a/b", "k"),
            ("bucket?x", "k"),
        ] {
            assert!(object_path(bucket, key).is_err(), "{bucket:?} {key:?}");
        }
        let prefixed_request = sign_test_request(
            "http://host/s3/",
            UnsignedRequest::new(Method::GET, bucket_path("bucket").unwrap()),
        );
        assert_eq!(prefixed_request.uri(), "http://host/s3/bucket");
    }

    #[test]
    fn signed_request_matches_sent_request() {
        let mut unsigned_request =
            UnsignedRequest::new(Method::PUT, object_path("bucket", "k").unwrap());
        unsigned_request.query = vec![("uploadId", "a/b=".into()), ("partNumber", "3".into())];
        let headers = [
            ("x-amz-meta-b", "two  words "),
            ("x-amz-meta-a", "ä"),
            ("x-amz-meta-a", "2"),
        ];
        unsigned_request.headers = headers
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
        unsigned_request.payload_hash = payload_hash(Some([0xab; 32]));
        let request = sign_test_request("http://host:9000", unsigned_request);
        assert_eq!(
            request.uri().query(),
            Some("partNumber=3&uploadId=a%2Fb%3D")
        );
        let header_value = |name: &str| request.headers().get(name).unwrap().as_bytes();
        assert_eq!(header_value("x-amz-meta-a"), "ä,2".as_bytes());
        assert_eq!(
            header_value("x-amz-content-sha256"),
            "ab".repeat(32).as_bytes()
        );
        let authorization = std::str::from_utf8(header_value("authorization")).unwrap();
        assert_eq!(header_value("x-amz-security-token"), b"t");
        let signed_headers = "SignedHeaders=host;x-amz-content-sha256;x-amz-date;x-amz-meta-a;x-amz-meta-b;x-amz-security-token,";
        assert!(authorization.contains(signed_headers), "{authorization}");
    }

    /// Finds the client's socket in `/proc/self/net/tcp` and checks that its timer type is `02`,
    /// the keepalive timer.
    #[tokio::test]
    async fn idle_connection_uses_keepalive() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let client =
            SignedHttpClient::new(&test_config(&endpoint), TCP_USER_TIMEOUT, TCP_USER_TIMEOUT)
                .unwrap();
        let unsigned_request = UnsignedRequest::new(Method::GET, bucket_path("bucket").unwrap());
        let request_task =
            tokio::spawn(async move { client.send(unsigned_request).await.map(drop) });
        let (_connection, client_address) = listener.accept().await.unwrap();
        let address_in_proc_format = format!("0100007F:{:04X}", client_address.port());
        let has_keepalive_timer = || {
            let socket_table = std::fs::read_to_string("/proc/self/net/tcp").unwrap();
            let mut rows = socket_table
                .lines()
                .map(|line| line.split_whitespace().collect::<Vec<_>>());
            rows.any(|fields| fields[1] == address_in_proc_format && fields[5].starts_with("02:"))
        };
        while !has_keepalive_timer() {
            assert!(
                !request_task.is_finished(),
                "the request ended before a keepalive timer was set on its connection"
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        request_task.abort();
    }

    #[test]
    fn endpoint_must_be_an_http_url() {
        for endpoint in [
            "nonsense",
            "https://host",
            "host:9000",
            "http://",
            "http://u:p@host",
            "http://host/?a=b",
        ] {
            assert!(
                matches!(new_client(endpoint), Err(ClientError::Endpoint(_))),
                "{endpoint}"
            );
        }
    }
}
