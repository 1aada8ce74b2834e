//! Normalises dates that the S3 library (s3s) cannot parse:
//!
//! - The Java SDK sends single-digit days.
//! - The Rust SDK sends fractional seconds.
//! - HTTP has two obsolete formats (RFC 9110, section 5.6.7).
//! - `Expires` may be any text.

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use s3s::dto::{Timestamp, TimestampFormat};
use tenfour_ops::dates::http_date;
use time::format_description::well_known::{Iso8601, Rfc2822, Rfc3339};
use time::{OffsetDateTime, PrimitiveDateTime};

/// The date headers, each with a flag that says whether an invalid value is ignored. RFC 9110,
/// section 13.1.3, requires that for `If-Modified-Since`. The flag is false for preconditions that
/// must not be skipped, such as those on a CopyObject's source.
const DATE_HEADERS: [(&str, bool); 7] = [
    ("expires", true),
    ("if-modified-since", true),
    ("if-unmodified-since", true),
    ("x-amz-copy-source-if-modified-since", false),
    ("x-amz-copy-source-if-unmodified-since", false),
    ("x-amz-if-match-initiated-time", false),
    ("x-amz-if-match-last-modified-time", false),
];

/// Returns replacements for the date headers that s3s would reject. A `None` value removes the
/// header.
pub fn rewrite_headers(headers: &HeaderMap) -> Vec<(HeaderName, Option<HeaderValue>)> {
    let rewrite_header = |(name, ignore_if_invalid): (&'static str, bool)| {
        let mut values = headers.get_all(name).iter();
        let (Some(value), None) = (values.next(), values.next()) else {
            return None;
        };
        let text = value.to_str().unwrap_or_default();
        if value.is_empty() || Timestamp::parse(TimestampFormat::HttpDate, text).is_ok() {
            return None;
        }
        let http_date_value = to_http_date(text).and_then(|date| HeaderValue::from_str(&date).ok());
        (http_date_value.is_some() || ignore_if_invalid)
            .then(|| (HeaderName::from_static(name), http_date_value))
    };
    DATE_HEADERS
        .into_iter()
        .filter_map(rewrite_header)
        .collect()
}

/// Reformats a date as an HTTP date, truncated to seconds.
pub fn to_http_date(text: &str) -> Option<String> {
    Some(http_date(
        u64::try_from(parse(text)?.unix_timestamp())
            .ok()?
            .saturating_mul(1000),
    ))
}

/// Reformats a date as RFC 3339. Returns `None` if it already has that format, or is invalid.
pub fn to_rfc3339(text: &str) -> Option<String> {
    OffsetDateTime::parse(text, &Rfc3339)
        .err()
        .and_then(|_| parse(text)?.format(&Rfc3339).ok())
}

/// Parses a date in any format that clients send.
pub fn parse(text: &str) -> Option<OffsetDateTime> {
    let gmt_text = text.trim().replace(" UTC", " GMT");
    let (before_fraction, fraction_and_zone) = gmt_text.split_once('.').unwrap_or((&gmt_text, ""));
    let zone = fraction_and_zone.trim_start_matches(|character: char| character.is_ascii_digit());
    let parse_rfc2822 = |text: &str| OffsetDateTime::parse(text, &Rfc2822).ok();
    parse_rfc2822(&format!("{before_fraction}{zone}"))
        .or_else(|| parse_rfc2822(&reorder_obsolete_format(&gmt_text)?))
        .or_else(|| parse_iso(text))
}

/// Parses ISO 8601, basic or extended. The time defaults to midnight, and the zone to UTC.
pub fn parse_iso(text: &str) -> Option<OffsetDateTime> {
    let mut text = text.trim().to_owned();
    match text.as_bytes() {
        [_, _, _, _, b'-', _, _, b'-', _, _] => text.push_str("T00:00:00"),
        // Add the colon to a UTC offset such as `+0100`. strftime's `%z` omits it, even if the time
        // has colons.
        [
            ..,
            b'+' | b'-',
            b'0'..=b'9',
            b'0'..=b'9',
            b'0'..=b'9',
            b'0'..=b'9',
        ] if text.contains(':') => {
            text.insert(text.len() - 2, ':');
        }
        _ => {}
    }
    let date_with_offset = OffsetDateTime::parse(&text, &Iso8601::DEFAULT);
    date_with_offset
        .or_else(|_| {
            PrimitiveDateTime::parse(&text, &Iso8601::DEFAULT).map(PrimitiveDateTime::assume_utc)
        })
        .ok()
}

/// Converts a date in an obsolete HTTP format (RFC 850 or asctime) to the field order of RFC 2822.
fn reorder_obsolete_format(text: &str) -> Option<String> {
    let date_fields: Vec<&str> = text.split_ascii_whitespace().collect();
    match *date_fields {
        // Tuesday, 09-Aug-22 01:01:01 GMT
        [weekday, date, time, "GMT"] => Some(format!(
            "{}, {} {time} GMT",
            weekday.get(..3)?,
            date.replace('-', " ")
        )),
        // Tue Aug  9 01:01:01 2022
        [weekday, month, day, time, year] => {
            Some(format!("{weekday}, {day} {month} {year} {time} GMT"))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `None` if the header is unchanged, `Some(None)` if it is removed, and otherwise its
    /// new value.
    fn replacement_for(name: &'static str, value: &'static str) -> Option<Option<String>> {
        let headers = HeaderMap::from_iter([(
            HeaderName::from_static(name),
            HeaderValue::from_static(value),
        )]);
        let replacement = rewrite_headers(&headers).pop()?.1;
        Some(replacement.map(|value| value.to_str().unwrap().to_owned()))
    }

    #[test]
    fn dates_are_rewritten_as_http_dates() {
        for (name, _) in DATE_HEADERS {
            assert_eq!(
                replacement_for(name, "Tue, 09 Aug 2022 01:01:01 GMT"),
                None,
                "{name}"
            );
            assert_eq!(replacement_for(name, ""), None, "{name}");
            for date in [
                "Tue, 9 Aug 2022 01:01:01 GMT",
                "Tue, 09 Aug 2022 01:01:01.123 GMT",
                "Tuesday, 09-Aug-22 01:01:01 GMT",
                "Tue Aug  9 01:01:01 2022",
            ] {
                let expected = "Tue, 09 Aug 2022 01:01:01 GMT".to_owned();
                assert_eq!(
                    replacement_for(name, date),
                    Some(Some(expected)),
                    "{name}: {date}"
                );
            }
        }
    }

    #[test]
    fn invalid_dates_are_removed_where_ignorable() {
        for text in [
            "0",
            "never",
            "Tue, 9 Aug",
            ".",
            "Tue Aug 9 2022 GMT",
            "T, 09-Aug-22 01:01:01 GMT",
        ] {
            assert_eq!(replacement_for("expires", text), Some(None), "{text}");
            assert_eq!(
                replacement_for("if-modified-since", text),
                Some(None),
                "{text}"
            );
            assert_eq!(
                replacement_for("x-amz-copy-source-if-unmodified-since", text),
                None,
                "{text}"
            );
        }
        let mut duplicate_headers = HeaderMap::new();
        for _ in 0..2 {
            duplicate_headers.append("expires", HeaderValue::from_static("0"));
        }
        assert_eq!(rewrite_headers(&duplicate_headers), []);
    }
}
