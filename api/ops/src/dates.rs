//! Formatting and parsing of HTTP and ISO 8601 dates.

use time::OffsetDateTime;
use time::format_description::BorrowedFormatItem;
use time::format_description::well_known::Rfc3339;
use time::macros::{datetime, format_description};

const HTTP_DATE_FORMAT: &[BorrowedFormatItem<'_>] = format_description!(
    "[weekday repr:short], [day] [month repr:short] [year] [hour]:[minute]:[second] GMT"
);
const ISO_DATE_FORMAT: &[BorrowedFormatItem<'_>] =
    format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
/// The latest date with a four-digit year.
const MAX_DATE: OffsetDateTime = datetime!(9999-12-31 23:59:59 UTC);

/// Formats milliseconds since the Unix epoch as an HTTP date.
pub fn http_date(time_ms: u64) -> String {
    datetime_from_ms(time_ms)
        .format(HTTP_DATE_FORMAT)
        .unwrap_or_default()
}

/// Formats milliseconds since the Unix epoch as ISO 8601.
pub fn iso_date(time_ms: u64) -> String {
    datetime_from_ms(time_ms)
        .format(ISO_DATE_FORMAT)
        .unwrap_or_default()
}

/// Parses an ISO 8601 date, with optional fractional seconds, into milliseconds since the Unix
/// epoch.
pub fn parse_iso_date(text: &str) -> Option<u64> {
    let date = OffsetDateTime::parse(text, &Rfc3339).ok()?;
    u64::try_from(date.unix_timestamp_nanos() / 1_000_000).ok()
}

/// Parses an HTTP date into milliseconds since the Unix epoch.
pub fn parse_http_date(text: &str) -> Option<u64> {
    let date = time::PrimitiveDateTime::parse(text, HTTP_DATE_FORMAT).ok()?;
    u64::try_from(date.assume_utc().unix_timestamp() * 1000).ok()
}

/// Converts milliseconds since the Unix epoch to a date, saturating at `MAX_DATE`.
pub fn datetime_from_ms(time_ms: u64) -> OffsetDateTime {
    let time_ns = i128::from(time_ms) * 1_000_000;
    OffsetDateTime::from_unix_timestamp_nanos(time_ns).unwrap_or(MAX_DATE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn far_future_dates_saturate() {
        assert_eq!(http_date(784_111_777_000), "Sun, 06 Nov 1994 08:49:37 GMT");
        for time_ms in [253_402_300_799_000, 253_402_300_800_000, u64::MAX] {
            assert_eq!(http_date(time_ms), "Fri, 31 Dec 9999 23:59:59 GMT");
        }
    }
}
