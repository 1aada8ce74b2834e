//! The audit record of a request, and its JSON format.

use crate::dates::iso_date;
use crate::requester::Verdict;
use serde::Serialize;
use std::borrow::Cow;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::time::Duration;

/// Maximum length of a path or resource field. This is just enough for a percent-encoded 1,024-byte
/// object key. Lines must stay short, because many syslog servers truncate messages at 8 KiB.
pub(super) const FIELD_BYTES_MAX: usize = 3200;
/// Maximum length in bytes of short fields, such as user agents, version ids and decision reasons.
pub(super) const SHORT_FIELD_BYTES_MAX: usize = 400;
/// Maximum length of an admin command's arguments, each of which is already shortened.
pub(super) const ARGUMENTS_BYTES_MAX: usize = 2000;
/// Maximum length of the HTTP method. A limit is needed because clients can send arbitrary method
/// names.
pub(super) const METHOD_BYTES_MAX: usize = 32;

/// One line of the audit log.
#[derive(Clone, Copy, Debug)]
pub struct AuditRecord<'a> {
    /// Arrival time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The request id returned to the client.
    pub request_id: &'a str,
    /// Zero-based position of this record among the request's records. A request that touches
    /// several objects has one record per object.
    pub entry_index: usize,
    /// The client's address, if known.
    pub client_ip: Option<IpAddr>,
    /// One of:
    ///
    /// - `http`;
    /// - `http+verbs`, for an HTTP request whose body was transferred by RDMA;
    /// - `rdma`, for a request in Tenfour's native RDMA protocol.
    pub transport: &'a str,
    /// The access key that signed the request.
    pub access_key: Option<&'a str>,
    /// The authorization decision, with the principal, action and resource that it applies to.
    pub verdict: Option<&'a Verdict>,
    /// The id of the object version that the request acted on, if known.
    pub version_id: Option<&'a str>,
    /// The HTTP method, or the name of the RDMA operation. Empty if unknown.
    pub method: &'a str,
    /// The URL path, without the query. Empty for the native RDMA protocol.
    pub path: &'a str,
    /// For an admin command, its arguments as JSON, without secrets.
    pub admin_arguments: Option<&'a str>,
    /// The HTTP status. `None` if the client disconnected before the response, or if a native RDMA
    /// request failed.
    pub status: Option<u16>,
    /// The S3 error code, such as `AccessDenied`.
    pub error_code: Option<&'a str>,
    /// Size of the request body, if it was received completely.
    pub bytes_in: Option<u64>,
    /// Bytes of the response body that were sent.
    pub bytes_out: u64,
    /// Time from the arrival of the request to the last byte of the response.
    pub duration: Duration,
    pub user_agent: Option<&'a str>,
    /// Whether the request was rejected because the audit log was unavailable. When the queue of
    /// unwritten lines fills up, the lines of such requests are dropped first.
    pub is_rejected_because_log_unavailable: bool,
}

/// The JSON form of a record, with the fields in output order.
#[derive(Serialize)]
struct JsonLine<'a> {
    time: String,
    request_id: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    entry: Option<NonZeroUsize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<IpAddr>,
    transport: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    principal: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    access_key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    action: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    resource: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version_id: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decision: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "str::is_empty")]
    method: Cow<'a, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    path: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    arguments: Option<Cow<'a, str>>,
    status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes_in: Option<u64>,
    bytes_out: u64,
    duration_ms: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_agent: Option<Cow<'a, str>>,
}

impl AuditRecord<'_> {
    /// Returns the record as a newline-terminated JSON line.
    pub(super) fn format_json_line(&self) -> String {
        let verdict = self.verdict;
        let json_line = JsonLine {
            time: iso_date(self.time_ms),
            request_id: self.request_id,
            entry: NonZeroUsize::new(self.entry_index),
            source: self.client_ip.map(|address| address.to_canonical()),
            transport: self.transport,
            principal: verdict.map(|verdict| verdict.principal_arn.as_str()),
            access_key: self.access_key,
            action: verdict.map(|verdict| verdict.action.as_str()),
            resource: verdict
                .map(|verdict| truncate_with_ellipsis(&verdict.resource_arn, FIELD_BYTES_MAX)),
            version_id: self
                .version_id
                .map(|id| truncate_with_ellipsis(id, SHORT_FIELD_BYTES_MAX)),
            decision: verdict.map(|verdict| {
                if verdict.decision.is_allowed {
                    "allow"
                } else {
                    "deny"
                }
            }),
            reason: verdict.map(|verdict| {
                truncate_with_ellipsis(&verdict.decision.reason, SHORT_FIELD_BYTES_MAX)
            }),
            method: truncate_with_ellipsis(self.method, METHOD_BYTES_MAX),
            path: truncate_with_ellipsis(self.path, FIELD_BYTES_MAX),
            arguments: self
                .admin_arguments
                .map(|text| truncate_with_ellipsis(text, ARGUMENTS_BYTES_MAX)),
            status: self.status,
            error: self.error_code,
            bytes_in: self.bytes_in,
            bytes_out: self.bytes_out,
            duration_ms: (self.duration.as_secs_f64() * 1e6).round() / 1e3,
            user_agent: self
                .user_agent
                .map(|text| truncate_with_ellipsis(text, SHORT_FIELD_BYTES_MAX)),
        };
        // Serializing strings and numbers cannot fail.
        let mut json = serde_json::to_string(&json_line).unwrap_or_default();
        json.push('\n');
        json
    }
}

/// Truncates `text` to at most `max_bytes` bytes. If anything was cut off, appends an ellipsis,
/// which does not count towards the limit.
pub(super) fn truncate_with_ellipsis(text: &str, max_bytes: usize) -> Cow<'_, str> {
    if text.len() <= max_bytes {
        return Cow::Borrowed(text);
    }
    Cow::Owned(format!("{}…", &text[..text.floor_char_boundary(max_bytes)]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_access::Decision;

    #[test]
    fn line_is_valid_json_for_any_input() {
        let verdict = Verdict {
            principal_arn: "arn:aws:iam::000000000000:user/alice".into(),
            action: "s3:GetObject".into(),
            resource_arn: "arn:aws:s3:::photos/a\n\"b\"".into(),
            decision: Decision {
                is_allowed: false,
                reason: "é".repeat(SHORT_FIELD_BYTES_MAX),
            },
        };
        let record = AuditRecord {
            time_ms: 784_111_777_123,
            request_id: "00AB",
            entry_index: 0,
            version_id: None,
            admin_arguments: None,
            client_ip: Some("::ffff:10.0.0.9".parse().unwrap()),
            transport: "http",
            access_key: Some("ALICE"),
            verdict: Some(&verdict),
            method: "GET",
            path: "/photos/a%0A%22b%22",
            status: Some(403),
            error_code: Some("AccessDenied"),
            bytes_in: None,
            bytes_out: 243,
            duration: Duration::from_micros(1500),
            user_agent: Some("a\"b"),
            is_rejected_because_log_unavailable: false,
        };
        let line = record.format_json_line();
        assert!(
            line.ends_with("}\n") && line.matches('\n').count() == 1,
            "{line}"
        );
        let json_value: serde_json::Value = serde_json::from_str(&line).unwrap();
        let string_field = |name: &str| json_value[name].as_str().unwrap_or_default().to_owned();
        assert_eq!(string_field("time"), "1994-11-06T08:49:37.123Z");
        assert_eq!(
            (string_field("source"), string_field("decision")),
            ("10.0.0.9".into(), "deny".into())
        );
        assert_eq!(
            (string_field("resource"), string_field("user_agent")),
            (verdict.resource_arn.clone(), "a\"b".into())
        );
        assert!(
            string_field("reason").ends_with("é…")
                && string_field("reason").len() <= SHORT_FIELD_BYTES_MAX + 3
        );
        assert_eq!(
            (
                json_value["status"].as_u64(),
                json_value["duration_ms"].as_f64()
            ),
            (Some(403), Some(1.5))
        );
        assert!(json_value.get("bytes_in").is_none());
        let unauthenticated_record = AuditRecord {
            verdict: None,
            status: None,
            access_key: None,
            ..record
        };
        let json_value: serde_json::Value =
            serde_json::from_str(&unauthenticated_record.format_json_line()).unwrap();
        assert!(json_value["status"].is_null() && json_value.get("principal").is_none());
        assert_eq!(json_value["path"], "/photos/a%0A%22b%22");
    }

    #[test]
    fn line_fits_in_udp_datagram() {
        const DATAGRAM_BYTES_MAX: usize = 65_507;
        // Control characters have the longest JSON escapes.
        let long_text = "\u{1}".repeat(DATAGRAM_BYTES_MAX);
        let verdict = Verdict {
            principal_arn: "arn:aws:iam::000000000000:user/alice".into(),
            action: "s3:GetObject".into(),
            resource_arn: long_text.clone(),
            decision: Decision {
                is_allowed: false,
                reason: long_text.clone(),
            },
        };
        let record = AuditRecord {
            time_ms: 0,
            request_id: "00AB",
            entry_index: 0,
            version_id: None,
            admin_arguments: None,
            client_ip: None,
            transport: "http",
            access_key: None,
            verdict: Some(&verdict),
            method: &long_text,
            path: &long_text,
            status: None,
            error_code: None,
            bytes_in: None,
            bytes_out: 0,
            duration: Duration::ZERO,
            user_agent: Some(&long_text),
            is_rejected_because_log_unavailable: false,
        };
        assert!(
            record.format_json_line().len() < DATAGRAM_BYTES_MAX - 1000,
            "{}",
            record.format_json_line().len()
        );
    }
}
