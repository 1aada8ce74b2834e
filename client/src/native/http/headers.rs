//! Formats and parses S3's HTTP headers: conditions, ranges, ETags, checksums and dates.

use crate::native::config::GetOptions;
use crate::native::error::{AttemptFailure, permanent_error, unexpected_response};
use ::base64::Engine as _;
use ::base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderName};
use tenfour_types::native::login::parse_date_to_epoch_days;
use tenfour_types::native::{Conditions, IfRange, ObjectInfo, Precondition, Range, Tag};
use tenfour_types::{Checksum, ChecksumKind, ETag, Headers, NameError};

/// HTTP headers as (name, value) pairs.
pub(super) type HeaderList = Vec<(String, String)>;

pub(super) const CHECKSUM_KINDS: [ChecksumKind; 5] = [
    ChecksumKind::Crc32,
    ChecksumKind::Crc32c,
    ChecksumKind::Crc64Nvme,
    ChecksumKind::Sha1,
    ChecksumKind::Sha256,
];
/// Standard headers that are stored with an object.
const STANDARD_HEADERS: [&str; 6] = [
    "content-type",
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "expires",
];

/// Response headers that carry an object version's id, storage class, tag count, Object Lock
/// settings and encryption.
const VERSION_RESPONSE_HEADERS: [&str; 10] = [
    "x-amz-version-id",
    "x-amz-storage-class",
    "x-amz-tagging-count",
    "x-amz-object-lock-mode",
    "x-amz-object-lock-retain-until-date",
    "x-amz-object-lock-legal-hold",
    "x-amz-server-side-encryption",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-bucket-key-enabled",
    "x-amz-server-side-encryption-customer-algorithm",
];
/// Request headers that set an object version's tags, Object Lock settings, storage class or
/// encryption. SSE-C key headers are excluded, because this client's HTTP traffic is not encrypted.
const ATTRIBUTE_REQUEST_HEADERS: [&str; 9] = [
    "x-amz-tagging",
    "x-amz-storage-class",
    "x-amz-object-lock-mode",
    "x-amz-object-lock-retain-until-date",
    "x-amz-object-lock-legal-hold",
    "x-amz-server-side-encryption",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-context",
    "x-amz-server-side-encryption-bucket-key-enabled",
];

pub(super) const fn checksum_algorithm_name(kind: ChecksumKind) -> &'static str {
    match kind {
        ChecksumKind::Crc32 => "CRC32",
        ChecksumKind::Crc32c => "CRC32C",
        ChecksumKind::Crc64Nvme => "CRC64NVME",
        ChecksumKind::Sha1 => "SHA1",
        ChecksumKind::Sha256 => "SHA256",
    }
}

pub(super) fn encode_base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

pub(super) fn checksum_type_name(is_full_object: bool) -> &'static str {
    if is_full_object {
        "FULL_OBJECT"
    } else {
        "COMPOSITE"
    }
}

fn checksum_header_name(kind: ChecksumKind) -> String {
    format!("x-amz-checksum-{}", checksum_algorithm_name(kind)).to_lowercase()
}

pub(super) fn checksum_header(checksum: &Checksum) -> (String, String) {
    let name = checksum_header_name(checksum.kind);
    (name, encode_base64(&checksum.value))
}

fn format_etag_list(etags: &[ETag]) -> String {
    etags
        .iter()
        .map(|etag| format!("\"{etag}\""))
        .collect::<Vec<_>>()
        .join(", ")
}

pub(super) fn precondition_header(precondition: &Precondition) -> Option<(String, String)> {
    let header = |name: &str, value: String| Some((name.to_owned(), value));
    match precondition {
        Precondition::None => None,
        Precondition::Absent => header("if-none-match", "*".to_owned()),
        Precondition::Present => header("if-match", "*".to_owned()),
        Precondition::Match(etags) => header("if-match", format_etag_list(etags)),
    }
}

/// The request header that asks for the object's checksums in the response.
pub(super) const CHECKSUM_MODE_HEADER: &str = "x-amz-checksum-mode";

/// Builds the range, condition and checksum-mode headers of a GET or HEAD. Rejects an empty or
/// inverted range, as a gateway does over RDMA. If such a range were sent, the HTTP server would
/// ignore it and return the whole object.
pub(super) fn read_request_headers(options: &GetOptions) -> Result<HeaderList, AttemptFailure> {
    let Conditions {
        matches: if_match,
        none_matches: if_none_match,
        modified_since,
        unmodified_since,
    } = &options.conditions;
    let format_etag_condition = |etag_condition: &Tag| match etag_condition {
        Tag::Any => "*".to_owned(),
        Tag::OneOf(etags) => format_etag_list(etags),
    };
    // The gateway ignores a `Range` header with an offset above `i64::MAX`, so clamp the offsets.
    let clamp_to_i64 = |position: u64| position.min(i64::MAX.unsigned_abs());
    let range_header = match options.range {
        Range::All | Range::Part(_) => None,
        Range::From(start, None) => Some(format!("bytes={}-", clamp_to_i64(start))),
        Range::From(start, Some(end)) if start < end => Some(format!(
            "bytes={}-{}",
            clamp_to_i64(start),
            clamp_to_i64(end - 1)
        )),
        Range::From(..) => {
            return Err(local_rejection(
                "InvalidArgument",
                "The range is empty or ends before it starts.",
            ));
        }
        Range::Last(suffix_len) => Some(format!("bytes=-{suffix_len}")),
    };
    let if_range = options.if_range.map(|condition| match condition {
        IfRange::Is(etag) => format!("\"{etag}\""),
        IfRange::Date(seconds) => format_http_date(seconds),
    });
    let headers = [
        (CHECKSUM_MODE_HEADER, Some("ENABLED".to_owned())),
        ("range", range_header),
        ("if-match", if_match.as_ref().map(format_etag_condition)),
        (
            "if-none-match",
            if_none_match.as_ref().map(format_etag_condition),
        ),
        ("if-modified-since", modified_since.map(format_http_date)),
        (
            "if-unmodified-since",
            unmodified_since.map(format_http_date),
        ),
        ("if-range", if_range),
    ];
    Ok(headers
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect())
}

/// Builds the error for a request that the client rejects without sending it. It is the same error
/// that a gateway would return over RDMA.
fn local_rejection(code: &str, message: impl Into<String>) -> AttemptFailure {
    permanent_error(code, message.into()).into()
}

impl From<NameError> for AttemptFailure {
    fn from(error: NameError) -> Self {
        let code = match error {
            NameError::Bucket => "InvalidBucketName",
            NameError::Key => "KeyTooLongError",
        };
        local_rejection(code, error.to_string())
    }
}

/// Returns whether a header with this lower-case name is stored with the object.
fn is_stored_header(name: &str) -> bool {
    name.starts_with("x-amz-meta-") || STANDARD_HEADERS.contains(&name)
}

/// Returns a copy of `headers`, or fails if one of them cannot be stored with an object or sent
/// over HTTP.
pub(super) fn validate_stored_headers(headers: &Headers) -> Result<HeaderList, AttemptFailure> {
    let is_valid_name = |name: &str| HeaderName::from_lowercase(name.as_bytes()).is_ok();
    for (name, value) in &headers.0 {
        if !(is_stored_header(name) || ATTRIBUTE_REQUEST_HEADERS.contains(&name.as_str()))
            || !is_valid_name(name)
        {
            let message = format!(
                "The header {name:?} cannot be stored with an object. Use a lower-case \
                 x-amz-meta-* header, or a standard header such as content-type."
            );
            return Err(local_rejection("InvalidArgument", message));
        }
        if value.bytes().any(|byte| byte < 32 || byte == 127) {
            return Err(local_rejection(
                "InvalidArgument",
                format!("The header {name} contains control characters."),
            ));
        }
    }
    Ok(headers.0.clone())
}

/// Parses a GET or HEAD response's headers into the object's metadata and the half-open byte range
/// that the response covers.
pub(super) fn parse_object_info(
    headers: &HeaderMap,
) -> Result<(ObjectInfo, (u64, u64)), AttemptFailure> {
    let header_value = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let content_length: u64 = header_value("content-length")
        .and_then(|text| text.parse().ok())
        .ok_or_else(unexpected_response)?;
    let (range, object_size) = match header_value("content-range") {
        None => ((0, content_length), content_length),
        Some(text) => parse_content_range(text).ok_or_else(unexpected_response)?,
    };
    let is_returned_to_caller =
        |name: &str| is_stored_header(name) || VERSION_RESPONSE_HEADERS.contains(&name);
    let returned_headers = headers
        .iter()
        .filter(|(name, _)| is_returned_to_caller(name.as_str()));
    let decode_value = |value: &[u8]| {
        decode_rfc2047(value).unwrap_or_else(|| String::from_utf8_lossy(value).into_owned())
    };
    let returned_headers =
        returned_headers.map(|(name, value)| (name.to_string(), decode_value(value.as_bytes())));
    let object = ObjectInfo {
        size: object_size,
        etag: etag_from_headers(headers).ok_or_else(unexpected_response)?,
        modified_ms: header_value("last-modified")
            .and_then(parse_http_date_ms)
            .unwrap_or(0),
        headers: Headers(returned_headers.collect()),
        checksums: checksums_from_headers(headers),
        parts: header_value("x-amz-mp-parts-count").and_then(|text| text.parse().ok()),
    };
    Ok((object, range))
}

/// Decodes a non-ASCII metadata value. S3 returns such a value as one RFC 2047 encoded word, such
/// as `=?UTF-8?B?w6Q=?=`.
fn decode_rfc2047(value: &[u8]) -> Option<String> {
    let base64_text = value.strip_prefix(b"=?UTF-8?B?")?.strip_suffix(b"?=")?;
    String::from_utf8(STANDARD.decode(base64_text).ok()?).ok()
}

/// Parses a `Content-Range` such as `bytes 2-4/10` into a half-open range and the object size.
fn parse_content_range(text: &str) -> Option<((u64, u64), u64)> {
    let (bounds, object_size_text) = text.strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = bounds.split_once('-')?;
    let first: u64 = first.parse().ok()?;
    let last: u64 = last.parse().ok()?;
    Some((
        (first, last.checked_add(1).filter(|end| *end >= first)?),
        object_size_text.parse().ok()?,
    ))
}

pub(super) fn etag_from_headers(headers: &HeaderMap) -> Option<ETag> {
    parse_etag(headers.get("etag")?.to_str().ok()?)
}

/// Parses an ETag, with or without quotes.
pub fn parse_etag(text: &str) -> Option<ETag> {
    let text = text.trim_matches('"');
    let (hex_digits, part_count) = match text.split_once('-') {
        Some((digits, part_count_text)) => (digits, Some(part_count_text.parse().ok()?)),
        None => (text, None),
    };
    if hex_digits.len() != 32 || !hex_digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let md5_value = u128::from_str_radix(hex_digits, 16).ok()?;
    Some(ETag {
        md5: md5_value.to_be_bytes(),
        parts: part_count,
    })
}

pub(super) fn checksums_from_headers(headers: &HeaderMap) -> Vec<Checksum> {
    let find_checksum = |kind: ChecksumKind| {
        parse_checksum(
            kind,
            headers.get(checksum_header_name(kind))?.to_str().ok()?,
        )
    };
    CHECKSUM_KINDS
        .into_iter()
        .filter_map(find_checksum)
        .collect()
}

pub(super) fn parse_checksum(kind: ChecksumKind, text: &str) -> Option<Checksum> {
    let (base64_text, part_count) = match text.split_once('-') {
        Some((base64_text, part_count_text)) => (base64_text, Some(part_count_text.parse().ok()?)),
        None => (text, None),
    };
    Some(Checksum {
        kind,
        value: STANDARD.decode(base64_text).ok()?,
        parts: part_count,
    })
}

const WEEKDAYS_STARTING_AT_EPOCH: [&str; 7] = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"];
const MONTH_NAMES: [&str; 12] = [
    "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
];

/// Formats Unix seconds as an HTTP date.
fn format_http_date(unix_seconds: i64) -> String {
    let days_since_epoch = unix_seconds.div_euclid(86_400);
    let second_of_day = unix_seconds.rem_euclid(86_400);
    let yyyymmdd = tenfour_types::native::login::format_date(days_since_epoch);
    let date_field = |range: std::ops::Range<usize>| yyyymmdd.get(range).unwrap_or_default();
    let month_name = date_field(4..6)
        .parse::<usize>()
        .ok()
        .and_then(|month| MONTH_NAMES.get(month.wrapping_sub(1)));
    let weekday = WEEKDAYS_STARTING_AT_EPOCH
        .get(usize::try_from(days_since_epoch.rem_euclid(7)).unwrap_or(0));
    let weekday = weekday.copied().unwrap_or_default();
    let month_name = month_name.copied().unwrap_or_default();
    let hour = second_of_day / 3600;
    let minute = second_of_day / 60 % 60;
    let second = second_of_day % 60;
    format!(
        "{weekday}, {} {month_name} {} {hour:02}:{minute:02}:{second:02} GMT",
        date_field(6..8),
        date_field(0..4)
    )
}

/// Parses a date such as `Sun, 06 Nov 1994 08:49:37 GMT` into Unix milliseconds.
fn parse_http_date_ms(text: &str) -> Option<u64> {
    let mut words = text.split_whitespace().skip(1);
    let day = words.next()?;
    let month_name = words.next()?;
    let year = words.next()?;
    let month_number = MONTH_NAMES.iter().position(|name| *name == month_name)? + 1;
    to_unix_ms(&format!("{year}{month_number:02}{day}"), words.next()?)
}

/// Parses a date such as `2026-11-28T03:04:05.678Z` into Unix milliseconds.
pub(super) fn parse_iso_date_ms(text: &str) -> Option<u64> {
    let (date, time) = text.split_once('T')?;
    to_unix_ms(&date.replace('-', ""), time.trim_end_matches('Z'))
}

fn to_unix_ms(yyyymmdd: &str, time_of_day: &str) -> Option<u64> {
    let (hms, fraction) = time_of_day.split_once('.').unwrap_or((time_of_day, "0"));
    let mut fields = hms.split(':').map(|field| field.parse::<u64>().ok());
    let hour = fields.next()??;
    let minute = fields.next()??;
    let second = fields.next()??;
    let millisecond: u64 = format!("{fraction:0<3}").get(..3)?.parse().ok()?;
    let days_since_epoch = u64::try_from(parse_date_to_epoch_days(yyyymmdd)?).ok()?;
    Some(((days_since_epoch * 24 + hour) * 3600 + minute * 60 + second) * 1000 + millisecond)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_round_trip() {
        assert_eq!(
            parse_http_date_ms("Sun, 06 Nov 1994 08:49:37 GMT"),
            Some(784_111_777_000)
        );
        assert_eq!(
            format_http_date(784_111_777),
            "Sun, 06 Nov 1994 08:49:37 GMT"
        );
        assert_eq!(
            parse_iso_date_ms("1994-11-06T08:49:37.250Z"),
            Some(784_111_777_250)
        );
        assert_eq!(parse_iso_date_ms("nonsense"), None);
    }

    #[test]
    fn response_headers_are_parsed() {
        assert_eq!(parse_content_range("bytes 2-4/10"), Some(((2, 5), 10)));
        assert_eq!(parse_content_range("bytes */10"), None);
        let etag = parse_etag(&format!("\"{}-3\"", "0a".repeat(16))).unwrap();
        assert_eq!((etag.md5, etag.parts), ([10; 16], Some(3)));
        assert_eq!(parse_etag("\"abc\""), None);
    }

    #[test]
    fn rfc2047_metadata_is_decoded() {
        assert_eq!(decode_rfc2047(b"=?UTF-8?B?w6Q=?=").as_deref(), Some("ä"));
        for unsupported_value in ["ä", "a", "=?UTF-8?B?w6?=", "=?UTF-8?Q?a?="] {
            assert_eq!(
                decode_rfc2047(unsupported_value.as_bytes()),
                None,
                "{unsupported_value}"
            );
        }
    }

    #[test]
    fn non_hexadecimal_etag_is_rejected() {
        assert_eq!(parse_etag(&format!("+{}", "0".repeat(31))), None);
    }

    #[test]
    fn requests_that_http_cannot_express_are_rejected() {
        let error_code =
            |failure: AttemptFailure| failure.error.code().unwrap_or_default().to_owned();
        for (start, end) in [(0, 0), (5, 5), (5, 2)] {
            let options = GetOptions {
                range: Range::From(start, Some(end)),
                ..GetOptions::default()
            };
            assert_eq!(
                error_code(read_request_headers(&options).unwrap_err()),
                "InvalidArgument"
            );
        }
        let validate_header = |name: &str, value: &str| {
            validate_stored_headers(&Headers(vec![(name.to_owned(), value.to_owned())]))
        };
        for (name, value) in [
            ("x-amz-meta-a b", "v"),
            ("x-amz-meta-ä", "v"),
            ("X-Amz-Meta-A", "v"),
            ("host", "v"),
            ("x-amz-meta-a", "two\nlines"),
        ] {
            assert_eq!(
                error_code(validate_header(name, value).unwrap_err()),
                "InvalidArgument",
                "{name:?} {value:?}"
            );
        }
        assert!(validate_header("x-amz-meta-a", "ä, and more").is_ok());
        assert_eq!(error_code(NameError::Bucket.into()), "InvalidBucketName");
    }
}
