//! Records a request and its response for two logs: the gateway's audit log, and the S3 server
//! access log of the request's bucket. The record is written when the last response byte has been
//! sent, or when the client disconnects.

use crate::body::progress::BodyProgress;
use crate::query::percent_decode;
use crate::request::host;
use crate::response::headers::TRANSPORT_HEADER;
use hyper::header::{
    AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, HOST, HeaderValue, REFERER, USER_AGENT,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Uri, Version};
use s3s::HttpResponse;
use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::Instant;
use tenfour_metadata_client::api::Config;
use tenfour_ops::audit::buckets::{self, AccessLogBuffer, BucketLogWriter};
use tenfour_ops::audit::{AuditLog, AuditRecord};
use tenfour_ops::now_ms;
use tenfour_ops::requester::RequestContext;
use tokio_rustls::rustls::ServerConnection;

/// Replaces secrets in logged URLs.
const REDACTION_PLACEHOLDER: &str = "HIDDEN";

/// The remote end of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    pub address: SocketAddr,
    /// TLS version and cipher suite, if the connection uses TLS.
    pub tls_version_and_cipher: Option<(&'static str, String)>,
}

impl Peer {
    pub fn new(address: SocketAddr, tls_session: Option<&ServerConnection>) -> Self {
        let version_and_cipher = |tls_session: &ServerConnection| {
            let version = match tls_session.protocol_version()?.as_str()? {
                "TLSv1_2" => "TLSv1.2",
                "TLSv1_3" => "TLSv1.3",
                other => other,
            };
            Some((
                version,
                openssl_cipher_name(tls_session.negotiated_cipher_suite()?.suite().as_str()?),
            ))
        };
        Self {
            address,
            tls_version_and_cipher: tls_session.and_then(version_and_cipher),
        }
    }
}

/// Converts a cipher suite name to the OpenSSL form used in Amazon's logs.
fn openssl_cipher_name(suite_name: &str) -> String {
    if let Some(rest) = suite_name.strip_prefix("TLS13_") {
        return format!("TLS_{rest}");
    }
    let hyphenated_name = suite_name
        .trim_start_matches("TLS_")
        .replace("_WITH_", "-")
        .replace("AES_", "AES")
        .replace('_', "-");
    hyphenated_name
        .strip_suffix("POLY1305-SHA256")
        .map_or_else(|| hyphenated_name.clone(), |rest| format!("{rest}POLY1305"))
}

/// The destinations of request logs.
#[derive(Clone)]
pub struct RequestLogs {
    /// Receives all requests.
    pub audit_log: AuditLog,
    /// Receives requests to buckets that have access logging enabled.
    pub access_log_buffer: AccessLogBuffer,
}

/// The log record of a request in progress. Written when dropped.
pub struct RequestLogRecord {
    audit_log: AuditLog,
    access_log_writer: Option<BucketLogWriter>,
    start_time_ms: u64,
    started_at: Instant,
    request_context: RequestContext,
    tls_version_and_cipher: Option<(&'static str, String)>,
    body_progress: BodyProgress,
    request: LoggedRequest,
    response: Option<LoggedResponse>,
    bytes_sent: u64,
}

struct LoggedRequest {
    method: Method,
    uri: Uri,
    http_version: Version,
    /// Whether the request is virtual-hosted-style.
    has_bucket_in_host: bool,
    is_copy: bool,
    content_length: Option<u64>,
    decoded_content_length: Option<u64>,
    authorization: Option<HeaderValue>,
    host: Option<HeaderValue>,
    referer: Option<HeaderValue>,
    user_agent: Option<HeaderValue>,
}

struct LoggedResponse {
    status: u16,
    /// Whether the request was rejected because the audit log was unavailable.
    is_audit_log_unavailable: bool,
    s3_error_code: Option<String>,
    loggable_access_key: Option<String>,
    transport_header: Option<HeaderValue>,
    version_id: Option<HeaderValue>,
    object_size: Option<u64>,
    first_byte_ms: u64,
}

fn header_u64(headers: &HeaderMap, name: &str) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

fn header_text(value: Option<&HeaderValue>) -> Option<Cow<'_, str>> {
    value.map(|value| String::from_utf8_lossy(value.as_bytes()))
}

impl RequestLogs {
    /// Starts a log record for the request. Returns `None` if neither the audit log nor the
    /// bucket's access log is enabled.
    pub fn start_record(
        &self,
        parts: &Parts,
        request_context: &RequestContext,
        peer: &Peer,
        body_progress: &BodyProgress,
        (config, domain): (&Config, Option<&str>),
    ) -> Option<Box<RequestLogRecord>> {
        let find_bucket_and_key =
            || host::bucket_and_encoded_key(&parts.headers, &parts.uri, domain);
        let bucket_and_key = if config.settings.is_empty() {
            None
        } else {
            find_bucket_and_key()
        };
        let access_log_writer = bucket_and_key
            .and_then(|(bucket, _)| self.access_log_buffer.writer_for_bucket(&bucket, config));
        if access_log_writer.is_none() && !self.audit_log.is_enabled() {
            return None;
        }
        let headers = &parts.headers;
        let path = parts.uri.path();
        let content_length = header_u64(headers, CONTENT_LENGTH.as_str());
        let request = LoggedRequest {
            method: parts.method.clone(),
            uri: parts.uri.clone(),
            http_version: parts.version,
            has_bucket_in_host: find_bucket_and_key()
                .is_some_and(|(_, key)| key.len() + 1 == path.len()),
            is_copy: headers.contains_key("x-amz-copy-source"),
            content_length,
            decoded_content_length: header_u64(headers, "x-amz-decoded-content-length")
                .or(content_length),
            authorization: headers.get(AUTHORIZATION).cloned(),
            host: headers.get(HOST).cloned(),
            referer: headers.get(REFERER).cloned(),
            user_agent: headers.get(USER_AGENT).cloned(),
        };
        Some(Box::new(RequestLogRecord {
            audit_log: self.audit_log.clone(),
            access_log_writer,
            start_time_ms: now_ms(),
            started_at: Instant::now(),
            request_context: request_context.clone(),
            tls_version_and_cipher: peer.tls_version_and_cipher.clone(),
            body_progress: body_progress.clone(),
            request,
            response: None,
            bytes_sent: 0,
        }))
    }
}

impl RequestLogRecord {
    /// Records the response's status and headers.
    pub fn record_response(
        &mut self,
        response: &HttpResponse,
        is_audit_log_unavailable: bool,
        config: &Config,
    ) {
        let headers = response.headers();
        let status = response.status();
        let is_error = status.is_client_error() || status.is_server_error();
        let content_range = headers
            .get(CONTENT_RANGE)
            .and_then(|range| range.to_str().ok());
        let size_from_content_range =
            content_range.and_then(|range| range.rsplit('/').next()?.parse().ok());
        let is_put_request = self.request.method == Method::PUT;
        let content_size = if is_put_request {
            self.request.decoded_content_length
        } else {
            header_u64(headers, CONTENT_LENGTH.as_str())
        };
        self.response = Some(LoggedResponse {
            status: status.as_u16(),
            is_audit_log_unavailable,
            s3_error_code: is_error.then(|| parse_error_code(response)).flatten(),
            loggable_access_key: self
                .request
                .claimed_access_key()
                .filter(|access_key| is_safe_to_log(access_key, config))
                .or_else(|| self.request_context.audit_trail().form_access_key()),
            transport_header: headers.get(TRANSPORT_HEADER).cloned(),
            version_id: headers.get("x-amz-version-id").cloned(),
            object_size: size_from_content_range
                .or(content_size)
                .filter(|_| status.is_success()),
            first_byte_ms: self.elapsed_ms(),
        });
    }

    /// Counts response body bytes as sent.
    pub fn record_bytes_sent(&mut self, byte_count: usize) {
        self.bytes_sent += byte_count as u64;
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn write_audit_record(&self) {
        let response = self.response.as_ref();
        let transport_header =
            header_text(response.and_then(|response| response.transport_header.as_ref()))
                .unwrap_or_default();
        let client_protocol = transport_header.split(';').next().unwrap_or_default();
        let version_id = header_text(response.and_then(|response| response.version_id.as_ref()));
        let user_agent = header_text(self.request.user_agent.as_ref());
        let record = AuditRecord {
            entry_index: 0,
            time_ms: self.start_time_ms,
            request_id: &self.request_context.request_id,
            client_ip: self.request_context.client_ip,
            transport: if client_protocol.is_empty() {
                "http"
            } else {
                client_protocol
            },
            access_key: response.and_then(|response| response.loggable_access_key.as_deref()),
            verdict: None,
            admin_arguments: None,
            version_id: version_id.as_deref(),
            method: self.request.method.as_str(),
            path: self.request.uri.path(),
            status: response.map(|response| response.status),
            error_code: response.and_then(|response| response.s3_error_code.as_deref()),
            bytes_in: self
                .request
                .content_length
                .filter(|_| self.body_progress.is_drained()),
            bytes_out: self.bytes_sent,
            duration: self.started_at.elapsed(),
            user_agent: user_agent.as_deref(),
            is_rejected_because_log_unavailable: response
                .is_some_and(|response| response.is_audit_log_unavailable),
        };
        self.audit_log
            .write_entries(&record, &self.request_context.audit_trail().entries());
    }

    fn write_access_log(&self, access_log_writer: &BucketLogWriter) {
        let request = &self.request;
        let response = self.response.as_ref();
        let path = request.uri.path().trim_start_matches('/');
        let key = if request.has_bucket_in_host {
            path
        } else {
            path.split_once('/').map_or("", |(_, key)| key)
        };
        let method = request.method.as_str();
        let query = request.uri.query();
        let authorization_verdict = self.request_context.first_verdict();
        let principal_arn = authorization_verdict
            .as_ref()
            .map(|verdict| verdict.principal_arn.as_str());
        let (signature_version, authentication_type) = request.signature_version_and_auth_type();
        let object_size = response
            .and_then(|response| response.object_size)
            .filter(|_| !key.is_empty());
        let loggable_access_key =
            response.and_then(|response| response.loggable_access_key.as_deref());
        let url = redact_secrets(&request.uri.to_string(), loggable_access_key);
        access_log_writer.write(&buckets::AccessLogEntry {
            time_ms: self.start_time_ms,
            client_ip: self.request_context.client_ip,
            requester_id: principal_arn.or(loggable_access_key),
            request_id: &self.request_context.request_id,
            operation_name: &buckets::operation_name(
                method,
                !key.is_empty(),
                query,
                request.is_copy,
            ),
            key: Some(key),
            request_line: (method, &url, &format!("{:?}", request.http_version)),
            http_status: response.map(|response| response.status),
            error_code: response.and_then(|response| response.s3_error_code.as_deref()),
            bytes_sent: self.bytes_sent,
            object_size,
            total_ms: self.elapsed_ms(),
            // S3's turn-around time runs from the last request byte to the first response byte.
            // Omit it for a request with a body, because the arrival time of that last byte is not
            // recorded.
            turn_around_ms: response
                .map(|response| response.first_byte_ms)
                .filter(|_| request.content_length.unwrap_or(0) == 0),
            referer: header_text(request.referer.as_ref())
                .map(|text| redact_secrets(&text, loggable_access_key))
                .as_deref(),
            user_agent: header_text(request.user_agent.as_ref()).as_deref(),
            version_id: header_text(response.and_then(|response| response.version_id.as_ref()))
                .as_deref(),
            signature_version,
            cipher_suite: self
                .tls_version_and_cipher
                .as_ref()
                .map(|(_, cipher)| cipher.as_str()),
            authentication_type,
            host: header_text(request.host.as_ref()).as_deref(),
            tls_version: self
                .tls_version_and_cipher
                .as_ref()
                .map(|(version, _)| *version),
        });
    }
}

impl Drop for RequestLogRecord {
    fn drop(&mut self) {
        if self.audit_log.is_enabled() {
            self.write_audit_record();
        }
        if let Some(access_log_writer) = &self.access_log_writer {
            self.write_access_log(access_log_writer);
        }
    }
}

impl LoggedRequest {
    /// Returns the access key that the request claims, whether or not its signature is valid.
    fn claimed_access_key(&self) -> Option<String> {
        let authorization = self
            .authorization
            .as_ref()
            .and_then(|value| value.to_str().ok());
        match authorization {
            Some(text) if text.starts_with("AWS ") => {
                Some(text[4..].rsplit_once(':')?.0.to_owned())
            }
            Some(text) => access_key_from_credential(
                text.split_once("Credential=")?.1.split([',', ' ']).next()?,
            ),
            None => query_pairs(self.uri.query()?)
                .find_map(|(name, value)| access_key_from_parameter(&name, value)),
        }
    }

    fn signature_version_and_auth_type(&self) -> (Option<&'static str>, Option<&'static str>) {
        let version_name = |is_v2| Some(if is_v2 { "SigV2" } else { "SigV4" });
        if let Some(value) = &self.authorization {
            return (
                version_name(value.as_bytes().starts_with(b"AWS ")),
                Some("AuthHeader"),
            );
        }
        let mut parameter_names =
            query_pairs(self.uri.query().unwrap_or_default()).map(|(name, _)| name);
        let signature_parameter =
            parameter_names.find(|name| ["X-Amz-Signature", "Signature"].contains(&name.as_ref()));
        signature_parameter.map_or((None, None), |name| {
            (version_name(name == "Signature"), Some("QueryString"))
        })
    }
}

/// Extracts the access key from a SigV4 credential, which is
/// `key/date/region/service/aws4_request`. The key may itself contain slashes, so the fields are
/// counted from the end.
fn access_key_from_credential(credential: &str) -> Option<String> {
    let key_end = credential.rmatch_indices('/').nth(3)?.0;
    Some(credential[..key_end].to_owned())
}

/// Extracts the access key from a query parameter, if it carries one.
fn access_key_from_parameter(name: &str, value: &str) -> Option<String> {
    match name {
        "X-Amz-Credential" => access_key_from_credential(&percent_decode(value, true)?),
        "AWSAccessKeyId" => percent_decode(value, true),
        _ => None,
    }
}

/// Returns whether a claimed access key is safe to log. It is safe if it belongs to a user, or has
/// the form of a temporary access key. Any other value could be a secret key sent by mistake.
fn is_safe_to_log(access_key: &str, config: &Config) -> bool {
    let is_temporary = || {
        access_key.len() == 20
            && access_key.starts_with("ASIA")
            && access_key.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };
    config.users.contains_key(access_key) || is_temporary()
}

/// Splits a query into pairs of a percent-decoded name and a still-encoded value.
fn query_pairs(query: &str) -> impl Iterator<Item = (Cow<'_, str>, &str)> {
    query.split('&').map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (
            percent_decode(name, true).map_or(Cow::Borrowed(name), Cow::Owned),
            value,
        )
    })
}

/// Redacts the secrets in a URL's query: signatures, tokens, SSE-C keys, and every access key
/// except `loggable_access_key`.
fn redact_secrets(url: &str, loggable_access_key: Option<&str>) -> String {
    let Some((path, query)) = url.split_once('?') else {
        return url.to_owned();
    };
    let is_secret = |name: &str, value: &str| {
        let access_key = access_key_from_parameter(name, value);
        if access_key.is_some() && access_key.as_deref() == loggable_access_key {
            return false;
        }
        let name = name.to_ascii_lowercase();
        [
            "signature",
            "security-token",
            "webidentitytoken",
            "rdma",
            "customer-key",
            "x-amz-credential",
            "awsaccesskeyid",
        ]
        .iter()
        .any(|secret_name| name.contains(secret_name))
    };
    let redacted_pairs = query
        .split('&')
        .zip(query_pairs(query))
        .map(|(pair, (name, value))| {
            if value.is_empty() || !is_secret(&name, value) {
                Cow::Borrowed(pair)
            } else {
                format!("{name}={REDACTION_PLACEHOLDER}").into()
            }
        });
    format!("{path}?{}", redacted_pairs.collect::<Vec<_>>().join("&"))
}

/// Extracts the error code from an XML or JSON error body.
pub fn parse_error_code(response: &HttpResponse) -> Option<String> {
    let body = response.body().bytes()?;
    let text = std::str::from_utf8(&body).ok()?;
    // Check for JSON first, because a JSON error's message may echo client input that contains
    // `<Code>`.
    let code_and_rest = match text.strip_prefix("{\"code\":\"") {
        Some(rest) => rest.split_once('"')?,
        None => text.split_once("<Code>")?.1.split_once("</Code>")?,
    };
    Some(code_and_rest.0.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ciphers_use_openssl_names() {
        for (suite_name, expected) in [
            ("TLS13_AES_256_GCM_SHA384", "TLS_AES_256_GCM_SHA384"),
            (
                "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
                "ECDHE-RSA-AES128-GCM-SHA256",
            ),
            (
                "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
                "ECDHE-ECDSA-CHACHA20-POLY1305",
            ),
        ] {
            assert_eq!(openssl_cipher_name(suite_name), expected);
        }
    }

    #[test]
    fn query_secrets_are_redacted() {
        let url = "/b/k?x-id=GetObject&X-Amz-Signature=ab&X%2DAmz%2DSecurity%2DToken=cd&Signature=e&acl&continuation-token=f";
        let redacted_url = "/b/k?x-id=GetObject&X-Amz-Signature=HIDDEN&X-Amz-Security-Token=HIDDEN&Signature=HIDDEN&acl&continuation-token=f";
        assert_eq!(redact_secrets(url, None), redacted_url);
        assert_eq!(redact_secrets("/b/k", None), "/b/k");
    }

    #[test]
    fn only_known_access_keys_are_logged() {
        let v4_url = |access_key: &str| {
            format!("/b/k?X-Amz-Credential={access_key}%2F20261122%2Fus-east-1%2Fs3%2Faws4_request")
        };
        let v2_url = |access_key: &str| format!("/b/k?AWSAccessKeyId={access_key}");
        for url in [v4_url("ALICE"), v2_url("ALICE")] {
            assert_eq!(redact_secrets(&url, Some("ALICE")), url);
        }
        let url_without_scope = "/b/k?X-Amz-Credential=alice-secret".to_owned();
        for (url, loggable_access_key) in [
            (v4_url("ALICE"), None),
            (v4_url("se%2Fcret"), Some("ALICE")),
            (v2_url("secret"), None),
            (url_without_scope, None),
        ] {
            let redacted_url = redact_secrets(&url, loggable_access_key);
            assert!(redacted_url.ends_with("=HIDDEN"), "{redacted_url}");
        }
    }
}
