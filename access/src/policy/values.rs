//! Parsers for the numbers, dates, booleans and IP networks in conditions.

use std::net::IpAddr;
use time::{Date, Month};

/// Numbers and times are stored multiplied by this factor, so that they are integers and
/// comparisons are exact. Numbers are thus in billionths, and times in nanoseconds.
const FIXED_POINT_SCALE: i128 = 1_000_000_000;
const FRACTION_DIGITS_MAX: usize = 9;
const INTEGER_DIGITS_MAX: usize = 20;

/// Parses a decimal number, and returns it multiplied by `FIXED_POINT_SCALE`.
pub(super) fn parse_number(text: &str) -> Option<i128> {
    let (is_negative, digits) = match text.strip_prefix('-') {
        Some(digits) => (true, digits),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let (integer_digits, fraction_digits) = digits.split_once('.').unwrap_or((digits, "0"));
    let is_all_digits =
        |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_within_digit_limits =
        integer_digits.len() <= INTEGER_DIGITS_MAX && fraction_digits.len() <= FRACTION_DIGITS_MAX;
    if !is_within_digit_limits || !is_all_digits(integer_digits) || !is_all_digits(fraction_digits)
    {
        return None;
    }
    let padding_digit_count = u32::try_from(FRACTION_DIGITS_MAX - fraction_digits.len()).ok()?;
    let fraction_billionths =
        fraction_digits.parse::<i128>().ok()? * 10_i128.pow(padding_digit_count);
    let scaled_value =
        integer_digits.parse::<i128>().ok()? * FIXED_POINT_SCALE + fraction_billionths;
    Some(if is_negative {
        -scaled_value
    } else {
        scaled_value
    })
}

/// Parses a time into nanoseconds since the Unix epoch. Accepts `2024`, `2024-05`, `2024-05-01`,
/// `2024-05-01T10:00Z`, `2024-05-01T10:00:00.5+02:00`, or epoch seconds.
pub(super) fn parse_date(text: &str) -> Option<i128> {
    if !text.contains('-') && text.len() != 4 || text.starts_with('-') {
        return parse_number(text);
    }
    let (date_text, time_text) = text
        .split_once('T')
        .map_or((text, None), |(date_text, time_text)| {
            (date_text, Some(time_text))
        });
    let mut parts = date_text.split('-');
    let year = parse_digits(parts.next()?, 4)?;
    let month = parts
        .next()
        .map_or(Some(1), |month| parse_digits(month, 2))?;
    let day_of_month = parts.next().map_or(Some(1), |day| parse_digits(day, 2))?;
    if parts.next().is_some() || time_text.is_some() && date_text.len() != "2024-05-01".len() {
        return None;
    }
    let month = Month::try_from(u8::try_from(month).ok()?).ok()?;
    let year = i32::try_from(year).ok()?;
    let date = Date::from_calendar_date(year, month, u8::try_from(day_of_month).ok()?).ok()?;
    let midnight_ns = i128::from(date.midnight().assume_utc().unix_timestamp()) * FIXED_POINT_SCALE;
    Some(midnight_ns + time_text.map_or(Some(0), parse_time_of_day)?)
}

/// Parses `10:00Z`, `10:00:00+02:00` or `10:00:00.5Z` into nanoseconds since midnight UTC.
fn parse_time_of_day(text: &str) -> Option<i128> {
    let zone_start = text.find(['Z', '+', '-'])?;
    let (time_text, zone_text) = text.split_at(zone_start);
    let offset_minutes = match zone_text.split_at(1) {
        ("Z", "") => 0,
        ("+", zone) => parse_hh_mm_as_minutes(zone)?,
        ("-", zone) => -parse_hh_mm_as_minutes(zone)?,
        _ => return None,
    };
    let (hours_and_minutes, seconds_text) = match time_text.char_indices().nth("10:00".len()) {
        Some((index, ':')) => (&time_text[..index], &time_text[index + 1..]),
        Some(_) => return None,
        None => (time_text, "00"),
    };
    let whole_seconds_text = seconds_text.split('.').next()?;
    let seconds_ns = parse_number(seconds_text).filter(|_| {
        parse_digits(whole_seconds_text, 2).is_some_and(|whole_seconds| whole_seconds < 60)
    })?;
    Some(
        (parse_hh_mm_as_minutes(hours_and_minutes)? - offset_minutes) * 60 * FIXED_POINT_SCALE
            + seconds_ns,
    )
}

fn parse_hh_mm_as_minutes(text: &str) -> Option<i128> {
    let (hours, minutes) = text.split_once(':')?;
    let hours = parse_digits(hours, 2)?;
    let minutes = parse_digits(minutes, 2)?;
    (hours < 24 && minutes < 60).then_some(i128::from(hours * 60 + minutes))
}

fn parse_digits(text: &str, digit_count: usize) -> Option<u32> {
    let are_digits = text.len() == digit_count && text.bytes().all(|byte| byte.is_ascii_digit());
    are_digits.then(|| text.parse().ok()).flatten()
}

/// Parses `true` or `false`, ignoring case.
pub(super) fn parse_boolean(text: &str) -> Option<bool> {
    [("true", true), ("false", false)]
        .into_iter()
        .find_map(|(name, value)| text.eq_ignore_ascii_case(name).then_some(value))
}

/// An IP network in CIDR notation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Network {
    address: IpAddr,
    prefix_len: u8,
}

impl Network {
    /// Parses `203.0.113.0/24`, `2001:db8::/32`, or a single address.
    pub fn parse(text: &str) -> Option<Self> {
        let (address_text, prefix_len_text) = text
            .split_once('/')
            .map_or((text, None), |(address, prefix)| (address, Some(prefix)));
        let address: IpAddr = address_text.parse().ok()?;
        let address_bits = if address.is_ipv4() { 32 } else { 128 };
        let prefix_len = match prefix_len_text {
            Some(prefix_len_text)
                if prefix_len_text.len() <= 3
                    && prefix_len_text.bytes().all(|byte| byte.is_ascii_digit()) =>
            {
                prefix_len_text.parse().ok()?
            }
            Some(_) => return None,
            None => address_bits,
        };
        (prefix_len <= address_bits).then_some(Self {
            address,
            prefix_len,
        })
    }

    /// Whether the network contains `address`. IPv4-mapped IPv6 addresses are treated as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        match (self.address, address.to_canonical()) {
            (IpAddr::V4(network_address), IpAddr::V4(address_v4)) => {
                let differing_bits = network_address.to_bits() ^ address_v4.to_bits();
                differing_bits.leading_zeros() >= u32::from(self.prefix_len)
            }
            (IpAddr::V6(network_address), IpAddr::V6(address_v6)) => {
                let differing_bits = network_address.to_bits() ^ address_v6.to_bits();
                differing_bits.leading_zeros() >= u32::from(self.prefix_len)
            }
            _ => false,
        }
    }

    /// Whether S3 considers the network wide enough to be public. That is the case if its prefix is
    /// shorter than /8 for IPv4, or /32 for IPv6.
    pub(super) fn is_public(&self) -> bool {
        match self.address {
            IpAddr::V4(_) => self.prefix_len < 8,
            IpAddr::V6(_) => self.prefix_len < 32,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_parsed_exactly() {
        assert_eq!(parse_number("10"), Some(10 * FIXED_POINT_SCALE));
        assert_eq!(parse_number("-0.5"), Some(-FIXED_POINT_SCALE / 2));
        assert_eq!(
            parse_number("+10.000000001"),
            Some(10 * FIXED_POINT_SCALE + 1)
        );
        assert!(parse_number("18446744073709551615").is_some());
        for text in [
            "",
            "-",
            "1e3",
            "0x10",
            " 1",
            "1.",
            ".5",
            "1.0000000001",
            "１",
            "999999999999999999999",
        ] {
            assert_eq!(parse_number(text), None, "{text}");
        }
    }

    #[test]
    fn w3c_dates_and_epoch_seconds_are_parsed() {
        let expected_ns = Some(1_714_557_600 * FIXED_POINT_SCALE);
        for text in [
            "2024-05-01T10:00Z",
            "2024-05-01T10:00:00Z",
            "2024-05-01T12:00:00.000+02:00",
            "2024-05-01T04:30-05:30",
            "1714557600",
        ] {
            assert_eq!(parse_date(text), expected_ns, "{text}");
        }
        assert_eq!(parse_date("2024"), parse_date("2024-01-01T00:00Z"));
        assert_eq!(parse_date("2024-05"), parse_date("2024-05-01"));
        assert_eq!(
            parse_date("1970-01-01T00:00:00.25Z"),
            Some(FIXED_POINT_SCALE / 4)
        );
        for text in [
            "",
            "T",
            "2024-5-1",
            "2024-13-01",
            "2023-02-29",
            "2024-05-01T10:00",
            "2024-05-01T24:00Z",
            "2024-05-01T10:00:60Z",
            "2024-05T10:00Z",
            "2024-05-01T10:00:00 Z",
            "2024-05-01T10:00é:00Z",
            "2024-05-01T10:00Z+",
            "tomorrow",
            "2024-05-01-01",
        ] {
            assert_eq!(parse_date(text), None, "{text}");
        }
    }

    #[test]
    fn network_contains_its_addresses() {
        let network_contains = |cidr: &str, address: &str| {
            Network::parse(cidr)
                .expect(cidr)
                .contains(address.parse().expect(address))
        };
        assert!(
            network_contains("203.0.113.0/24", "203.0.113.255")
                && !network_contains("203.0.113.0/24", "203.0.114.0")
        );
        assert!(
            network_contains("203.0.113.7", "203.0.113.7")
                && !network_contains("203.0.113.7", "203.0.113.6")
        );
        assert!(
            network_contains("0.0.0.0/0", "1.2.3.4")
                && !network_contains("0.0.0.0/0", "::1")
                && network_contains("::/0", "::1")
        );
        assert!(network_contains("10.0.0.0/8", "::ffff:10.1.2.3"));
        assert!(network_contains(
            "2001:DB8:1234:5678::/64",
            "2001:db8:1234:5678::9"
        ));
        assert!(!network_contains(
            "2001:DB8:1234:5678::/64",
            "2001:db8:1234:5679::9"
        ));
        for text in [
            "",
            "10.0.0.0/33",
            "10.0.0/8",
            "10.0.0.0/",
            "10.0.0.0/+8",
            "::/129",
            "localhost",
            "10.0.0.0/8/8",
        ] {
            assert_eq!(Network::parse(text), None, "{text}");
        }
    }
}
