//! Formats a line of an S3 server access log: space-separated fields in a fixed order, with `-` for
//! unknown values.

use super::super::record::{
    FIELD_BYTES_MAX, METHOD_BYTES_MAX, SHORT_FIELD_BYTES_MAX, truncate_with_ellipsis,
};
use crate::dates::datetime_from_ms;
use std::borrow::Cow;
use std::fmt::Write as _;
use std::net::IpAddr;
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;

const TIME_FORMAT: &[BorrowedFormatItem<'_>] =
    format_description!("[day]/[month repr:short]/[year]:[hour]:[minute]:[second] +0000");

/// Maps a subresource's query parameter to the name that the log's operation field uses for it.
const SUBRESOURCE_LOG_NAMES: [(&str, &str); 31] = [
    ("uploads", "UPLOADS"),
    ("delete", "MULTI_OBJECT_DELETE"),
    ("versions", "BUCKETVERSIONS"),
    ("acl", "ACL"),
    ("policy", "BUCKETPOLICY"),
    ("policyStatus", "BUCKET_POLICY_STATUS"),
    ("logging", "LOGGING_STATUS"),
    ("versioning", "VERSIONING"),
    ("location", "LOCATION"),
    ("notification", "NOTIFICATION"),
    ("lifecycle", "LIFECYCLE"),
    ("cors", "CORS"),
    ("website", "WEBSITE"),
    ("encryption", "ENCRYPTION"),
    ("replication", "REPLICATION"),
    ("requestPayment", "REQUEST_PAYMENT"),
    ("accelerate", "ACCELERATE"),
    ("publicAccessBlock", "PUBLIC_ACCESS_BLOCK"),
    ("ownershipControls", "OWNERSHIP_CONTROLS"),
    ("object-lock", "OBJECT_LOCK_CONFIGURATION"),
    ("retention", "OBJECT_LOCK_RETENTION"),
    ("legal-hold", "OBJECT_LOCK_LEGALHOLD"),
    ("attributes", "OBJECT_ATTRIBUTES"),
    ("analytics", "ANALYTICS_CONFIGURATION"),
    ("intelligent-tiering", "INTELLIGENT_TIERING"),
    ("inventory", "INVENTORY"),
    ("metrics", "METRICS"),
    ("torrent", "TORRENT"),
    ("restore", "OBJECT_RESTORE"),
    ("select", "SELECT_OBJECT_CONTENT"),
    ("quota", "QUOTA"),
];

/// One request in a bucket's access log. The string fields may hold raw client input; `format_line`
/// escapes and truncates them.
#[derive(Clone, Copy, Debug, Default)]
pub struct AccessLogEntry<'a> {
    /// Arrival time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    pub client_ip: Option<IpAddr>,
    pub requester_id: Option<&'a str>,
    pub request_id: &'a str,
    /// The operation in Amazon's log format, such as `REST.GET.OBJECT`.
    pub operation_name: &'a str,
    /// The object key as it appears in the request path.
    pub key: Option<&'a str>,
    /// Method, path with query, and HTTP version.
    pub request_line: (&'a str, &'a str, &'a str),
    pub http_status: Option<u16>,
    /// The S3 error code.
    pub error_code: Option<&'a str>,
    /// Number of response body bytes sent.
    pub bytes_sent: u64,
    /// Size of the whole object.
    pub object_size: Option<u64>,
    /// Time from the arrival of the request to the last byte of the response.
    pub total_ms: u64,
    /// Time from the last byte of the request to the first byte of the response.
    pub turn_around_ms: Option<u64>,
    pub referer: Option<&'a str>,
    pub user_agent: Option<&'a str>,
    /// The object version that was requested or created.
    pub version_id: Option<&'a str>,
    /// `SigV4` or `SigV2`.
    pub signature_version: Option<&'a str>,
    /// The OpenSSL name of the TLS cipher suite.
    pub cipher_suite: Option<&'a str>,
    /// `AuthHeader` or `QueryString`.
    pub authentication_type: Option<&'a str>,
    /// The request's `Host` header.
    pub host: Option<&'a str>,
    /// The TLS version, such as `TLSv1.3`.
    pub tls_version: Option<&'a str>,
}

impl AccessLogEntry<'_> {
    pub(super) fn format_line(&self, bucket_owner: &str, bucket_name: &str) -> String {
        let formatted_time = datetime_from_ms(self.time_ms)
            .format(TIME_FORMAT)
            .unwrap_or_default();
        let format_number =
            |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());
        let client_ip = self
            .client_ip
            .map(|address| address.to_canonical().to_string());
        let (method, url, http_version) = self.request_line;
        let request_line = format!(
            "{} {} {http_version}",
            truncate_with_ellipsis(method, METHOD_BYTES_MAX),
            truncate_with_ellipsis(url, FIELD_BYTES_MAX)
        );
        let mut line = String::with_capacity(512);
        // Writing to a `String` cannot fail.
        //
        // Three fields of Amazon's format are always `-`: host id, access point ARN and
        // `aclRequired`.
        let _ = writeln!(
            line,
            "{} {} [{formatted_time}] {} {} {} {} {} \"{}\" {} {} {} {} {} {} \"{}\" \"{}\" {} - {} {} {} \
             {} {} - -",
            escape_unquoted(Some(bucket_owner)),
            escape_unquoted(Some(bucket_name)),
            escape_unquoted(client_ip.as_deref()),
            escape_unquoted(self.requester_id),
            escape_unquoted(Some(self.request_id)),
            escape_unquoted(Some(self.operation_name)),
            escape_unquoted(
                self.key
                    .filter(|key| !key.is_empty())
                    .map(|key| truncate_with_ellipsis(key, FIELD_BYTES_MAX))
                    .as_deref()
            ),
            escape_quoted(Some(&request_line)),
            format_number(self.http_status.map(u64::from)),
            escape_unquoted(self.error_code),
            format_number((self.bytes_sent > 0).then_some(self.bytes_sent)),
            format_number(self.object_size),
            self.total_ms,
            format_number(self.turn_around_ms),
            escape_quoted(truncate_header(self.referer).as_deref()),
            escape_quoted(truncate_header(self.user_agent).as_deref()),
            escape_unquoted(self.version_id),
            escape_unquoted(self.signature_version),
            escape_unquoted(self.cipher_suite),
            escape_unquoted(self.authentication_type),
            escape_unquoted(truncate_header(self.host).as_deref()),
            escape_unquoted(self.tls_version),
        );
        line
    }
}

/// Truncates a client-supplied header value.
fn truncate_header(text: Option<&str>) -> Option<Cow<'_, str>> {
    text.map(|text| truncate_with_ellipsis(text, SHORT_FIELD_BYTES_MAX))
}

/// Escapes a field that is delimited by spaces.
fn escape_unquoted(text: Option<&str>) -> Cow<'_, str> {
    escape_field(text, |character| character == ' ' || character == '"')
}

/// Escapes a field that is enclosed in quotation marks.
fn escape_quoted(text: Option<&str>) -> Cow<'_, str> {
    escape_field(text, |character| character == '"')
}

/// Percent-encodes delimiters and control characters, so that client input cannot end a field or a
/// line.
fn escape_field(text: Option<&str>, is_delimiter: impl Fn(char) -> bool) -> Cow<'_, str> {
    let text = text.filter(|text| !text.is_empty()).unwrap_or("-");
    let needs_escape = |character: char| character.is_control() || is_delimiter(character);
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 8);
    for character in text.chars() {
        if needs_escape(character) {
            for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                let _ = write!(escaped, "%{byte:02X}");
            }
        } else {
            escaped.push(character);
        }
    }
    Cow::Owned(escaped)
}

/// Returns the operation's name in Amazon's log format, such as `REST.GET.OBJECT`.
pub fn operation_name(method: &str, has_key: bool, query: Option<&str>, is_copy: bool) -> String {
    if method == "OPTIONS" {
        return "REST.OPTIONS.PREFLIGHT".to_owned();
    }
    let parameter_names = || {
        query
            .unwrap_or_default()
            .split('&')
            .map(|pair| pair.split('=').next().unwrap_or_default())
    };
    let has_parameter = |name: &str| parameter_names().any(|parameter| parameter == name);
    let resource_type = if has_parameter("uploadId") {
        if method == "PUT" { "PART" } else { "UPLOAD" }
    } else if has_parameter("tagging") {
        if has_key { "OBJECT_TAGGING" } else { "TAGGING" }
    } else {
        let subresource = SUBRESOURCE_LOG_NAMES
            .iter()
            .find(|(name, _)| has_parameter(name))
            .map(|(_, log_name)| *log_name);
        subresource.unwrap_or(if has_key { "OBJECT" } else { "BUCKET" })
    };
    format!(
        "REST.{}.{resource_type}",
        if is_copy {
            "COPY".into()
        } else {
            truncate_with_ellipsis(method, METHOD_BYTES_MAX)
        }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operation_names_match_aws() {
        for (method, has_key, query, expected) in [
            ("GET", true, None, "REST.GET.OBJECT"),
            (
                "GET",
                false,
                Some("list-type=2&prefix=acl"),
                "REST.GET.BUCKET",
            ),
            (
                "PUT",
                true,
                Some("partNumber=1&uploadId=x"),
                "REST.PUT.PART",
            ),
            ("POST", true, Some("uploads"), "REST.POST.UPLOADS"),
            ("POST", true, Some("uploadId=x"), "REST.POST.UPLOAD"),
            (
                "POST",
                false,
                Some("delete"),
                "REST.POST.MULTI_OBJECT_DELETE",
            ),
            ("GET", false, Some("versioning"), "REST.GET.VERSIONING"),
            ("GET", true, Some("tagging="), "REST.GET.OBJECT_TAGGING"),
            ("OPTIONS", true, None, "REST.OPTIONS.PREFLIGHT"),
        ] {
            assert_eq!(operation_name(method, has_key, query, false), expected);
        }
        assert_eq!(operation_name("PUT", true, None, true), "REST.COPY.OBJECT");
    }

    #[test]
    fn client_input_cannot_break_line_format() {
        let entry = AccessLogEntry {
            time_ms: 784_111_777_000,
            client_ip: Some("10.0.0.9".parse().unwrap()),
            request_id: "00AB",
            operation_name: "REST.GET.OBJECT",
            key: Some("a%20b"),
            request_line: ("GET", "/photos/a%20b", "HTTP/1.1"),
            http_status: Some(200),
            bytes_sent: 5,
            object_size: Some(5),
            total_ms: 7,
            user_agent: Some("one\" 200 \n[é"),
            ..AccessLogEntry::default()
        };
        assert_eq!(
            entry.format_line("alice smith", "photos"),
            "alice%20smith photos [06/Nov/1994:08:49:37 +0000] 10.0.0.9 - 00AB REST.GET.OBJECT \
             a%20b \"GET /photos/a%20b HTTP/1.1\" 200 - 5 5 7 - \"-\" \"one%22 200 %0A[é\" - - - \
             - - - - - -\n"
        );
    }
}
