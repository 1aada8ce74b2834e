//! An HTTP test client with its own SigV4 implementation, so that tests can also send incorrectly
//! signed requests.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Collected, Full};
use hyper::header::HeaderValue;
use hyper::{HeaderMap, Request, StatusCode};
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::net::TcpStream;

/// A request that is signed only when it is built or sent.
#[derive(Clone)]
pub struct TestRequest {
    pub method: &'static str,
    pub path: String,
    pub headers: Vec<(String, String)>,
    /// Headers that are sent but not signed.
    pub unsigned_headers: Vec<(String, String)>,
    pub body: Bytes,
    pub payload_hash: String,
    pub credentials: (String, String),
    pub region: String,
    /// The service name in the signature's scope.
    pub service: &'static str,
    /// The header that carries the request date.
    pub date_header: &'static str,
}

pub struct TestResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Result<Bytes, String>,
}

impl TestResponse {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(self.body.as_ref().unwrap()).into_owned()
    }

    /// Returns the `<Code>` of an error response, or an empty string.
    pub fn code(&self) -> String {
        let body_text = self.text();
        let code_and_rest = body_text
            .split_once("<Code>")
            .and_then(|(_, rest)| rest.split_once("</Code>"));
        code_and_rest.map_or_else(String::new, |(code, _)| code.to_owned())
    }
}

impl TestRequest {
    pub fn new(method: &'static str, path: &str, credentials: (&str, &str)) -> Self {
        Self {
            method,
            path: path.to_owned(),
            headers: Vec::new(),
            unsigned_headers: Vec::new(),
            body: Bytes::new(),
            payload_hash: "UNSIGNED-PAYLOAD".to_owned(),
            credentials: (credentials.0.to_owned(), credentials.1.to_owned()),
            region: "us-east-1".to_owned(),
            service: "s3",
            date_header: "x-amz-date",
        }
    }

    pub fn body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    pub fn unsigned_header(mut self, name: &str, value: &str) -> Self {
        self.unsigned_headers
            .push((name.to_owned(), value.to_owned()));
        self
    }

    pub fn payload_hash(mut self, hash: &str) -> Self {
        self.payload_hash = hash.to_owned();
        self
    }

    /// Sets the region in the signature's scope.
    pub fn region(mut self, region: &str) -> Self {
        self.region = region.to_owned();
        self
    }

    /// Signs for a service other than S3. Call this after setting the body: other services require
    /// a signed payload, so this method hashes the body.
    pub fn service(mut self, service: &'static str) -> Self {
        self.payload_hash = hex::encode(digest(&SHA256, &self.body));
        Self { service, ..self }
    }

    /// Sends the request date in the header `name`, instead of in `x-amz-date`.
    pub fn date_header(mut self, name: &'static str) -> Self {
        self.date_header = name;
        self
    }

    /// Builds the signed request.
    pub fn build(&self, address: SocketAddr) -> Request<Full<Bytes>> {
        let (timestamp, scope) = timestamp_and_scope(OffsetDateTime::now_utc());
        let scope = scope.replace("us-east-1/s3", &format!("{}/{}", self.region, self.service));
        let mut headers = self.headers.clone();
        // Keep a `Host` header that the test has set.
        if !headers.iter().any(|(name, _)| name == "host") {
            headers.push(("host".into(), address.to_string()));
        }
        headers.push((self.date_header.into(), timestamp.clone()));
        headers.push(("x-amz-content-sha256".into(), self.payload_hash.clone()));
        headers.sort();
        let signed_header_names: Vec<&str> =
            headers.iter().map(|(name, _)| name.as_str()).collect();
        let signed_header_list = signed_header_names.join(";");
        let (path, query) = self.path.split_once('?').unwrap_or((&self.path, ""));
        let mut canonical_query_pairs: Vec<String> = query
            .split('&')
            .filter(|pair| !pair.is_empty())
            .map(|pair| {
                if pair.contains('=') {
                    pair.to_owned()
                } else {
                    format!("{pair}=")
                }
            })
            .collect();
        canonical_query_pairs.sort();
        let canonical_headers: String = headers
            .iter()
            .map(|(name, value)| format!("{name}:{value}\n"))
            .collect();
        let canonical_request = format!(
            "{}\n{path}\n{}\n{canonical_headers}\n{signed_header_list}\n{}",
            self.method,
            canonical_query_pairs.join("&"),
            self.payload_hash
        );
        let string_to_sign = format!(
            "AWS4-HMAC-SHA256\n{timestamp}\n{scope}\n{}",
            hex::encode(digest(&SHA256, canonical_request.as_bytes()))
        );
        let signature = sigv4_signature(&self.credentials.1, &scope, &string_to_sign);
        let authorization_header = format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={signed_header_list}, Signature={signature}",
            self.credentials.0
        );
        let mut request = Request::builder()
            .method(self.method)
            .uri(&self.path)
            .header("authorization", authorization_header);
        for (name, value) in headers.iter().chain(&self.unsigned_headers) {
            request = request.header(name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        request.body(Full::new(self.body.clone())).unwrap()
    }

    /// Returns the request line and headers as text.
    pub fn request_head_text(&self, address: SocketAddr) -> String {
        let request = self.build(address);
        let mut text = format!("{} {} HTTP/1.1\r\n", request.method(), request.uri());
        for (name, value) in request.headers() {
            text.push_str(&format!("{name}: {}\r\n", value.to_str().unwrap()));
        }
        text + "\r\n"
    }

    pub async fn send(&self, address: SocketAddr) -> TestResponse {
        send_on_new_connection(address, self.build(address)).await
    }
}

/// Builds a browser-based (POST form) upload of the object `k`, with the given signing and
/// expiration times.
pub fn post_form_request(
    path: &str,
    credentials: (&str, &str),
    signed_at: OffsetDateTime,
    expires_at: OffsetDateTime,
) -> Request<Full<Bytes>> {
    let (timestamp, scope) = timestamp_and_scope(signed_at);
    let access_key_and_scope = format!("{}/{scope}", credentials.0);
    let form_fields = [
        ("key", "k"),
        ("x-amz-algorithm", "AWS4-HMAC-SHA256"),
        ("x-amz-credential", &access_key_and_scope),
        ("x-amz-date", &timestamp),
    ];
    let policy_conditions = form_fields
        .map(|(name, value)| format!("{{\"{name}\":\"{value}\"}}"))
        .join(",");
    let expiration_text = expires_at.format(&Rfc3339).unwrap();
    let policy = STANDARD.encode(format!(
        "{{\"expiration\":\"{expiration_text}\",\"conditions\":[{policy_conditions}]}}"
    ));
    let signature = sigv4_signature(credentials.1, &scope, &policy);
    let signature_fields = [("policy", policy.as_str()), ("x-amz-signature", &signature)];
    let mut body = String::new();
    for (name, value) in form_fields.into_iter().chain(signature_fields) {
        body +=
            &format!("--x\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n");
    }
    body += "--x\r\nContent-Disposition: form-data; name=\"file\"; filename=\"f\"\r\n\r\nhello\r\n--x--\r\n";
    let request = Request::post(path).header("host", "localhost");
    let request = request.header("content-type", "multipart/form-data; boundary=x");
    request.body(Full::new(body.into())).unwrap()
}

/// Returns the SigV4 timestamp and credential scope for `time`.
fn timestamp_and_scope(time: OffsetDateTime) -> (String, String) {
    let date = format!(
        "{:04}{:02}{:02}",
        time.year(),
        u8::from(time.month()),
        time.day()
    );
    let timestamp = format!(
        "{date}T{:02}{:02}{:02}Z",
        time.hour(),
        time.minute(),
        time.second()
    );
    (timestamp, format!("{date}/us-east-1/s3/aws4_request"))
}

fn sigv4_signature(secret_key: &str, credential_scope: &str, string_to_sign: &str) -> String {
    let prefixed_secret = format!("AWS4{secret_key}").into_bytes();
    let signing_key = credential_scope
        .split('/')
        .fold(prefixed_secret, |signing_key, scope_part| {
            hmac_sha256(&signing_key, scope_part.as_bytes())
        });
    hex::encode(hmac_sha256(&signing_key, string_to_sign.as_bytes()))
}

fn hmac_sha256(key: &[u8], message: &[u8]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message)
        .as_ref()
        .to_vec()
}

pub async fn send_on_new_connection(
    address: SocketAddr,
    request: Request<Full<Bytes>>,
) -> TestResponse {
    let stream = TcpStream::connect(address).await.unwrap();
    let mut connection_builder = hyper::client::conn::http1::Builder::new();
    let (mut sender, connection) = connection_builder
        .max_headers(4096)
        .handshake(TokioIo::new(stream))
        .await
        .unwrap();
    let connection_task = tokio::spawn(connection);
    let response = sender.send_request(request).await.unwrap();
    let (response_head, body) = response.into_parts();
    let body = body
        .collect()
        .await
        .map(Collected::to_bytes)
        .map_err(|error| error.to_string());
    connection_task.abort();
    TestResponse {
        status: response_head.status,
        headers: response_head.headers,
        body,
    }
}
