//! Parses and formats human-readable sizes (`64MiB`, `1.5TiB`, `4096`) and durations.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

const SIZE_UNITS: [(&str, u64); 5] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("B", 1),
];

/// Formats a count with its noun, which must form its plural with an s: `1 node`, `2 nodes`.
pub fn counted(count: impl fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    let ending = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{ending}")
}

/// Error from parsing a size or a duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// The text is not a valid [`ByteSize`].
    #[error("invalid size {0:?}: expected a value such as 512, 64KiB, 1.5GiB or 18TB")]
    Size(String),
    /// The text is not a valid [`Period`].
    #[error("invalid duration {0:?}: expected a value such as 90s, 10m, 1h, 7d or 0")]
    Period(String),
}

/// A number of bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ByteSize(pub u64);

impl ByteSize {
    pub const fn from_mib(mib: u64) -> Self {
        Self(mib << 20)
    }
    /// Converts to `usize`, saturating.
    pub fn as_usize(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }
}

/// Splits a quantity into its number and its unit. The unit is returned in lower case.
fn split_number_and_unit(text: &str) -> (&str, String) {
    let text = text.trim();
    let number_text = text.trim_end_matches(|character: char| character.is_ascii_alphabetic());
    let unit = text.strip_prefix(number_text).unwrap_or_default();
    (number_text.trim_end(), unit.to_ascii_lowercase())
}

/// Returns the number of bytes in a lower-case unit. Decimal units (`g`, `gb`) are powers of 1000.
/// Binary units (`gi`, `gib`) are powers of 1024.
fn bytes_per_unit(unit: &str) -> Option<u64> {
    let prefix = unit.strip_suffix('b').unwrap_or(unit);
    let (letter, base) = match prefix.strip_suffix('i') {
        Some(letter) if !letter.is_empty() => (letter, 1024u64),
        _ => (prefix, 1000),
    };
    let exponent = ["", "k", "m", "g", "t", "p"]
        .iter()
        .position(|known_letter| *known_letter == letter)?;
    Some(base.pow(exponent as u32))
}

impl FromStr for ByteSize {
    type Err = UnitError;
    fn from_str(text: &str) -> Result<Self, UnitError> {
        let parse_error = || UnitError::Size(text.to_owned());
        let (number_text, unit) = split_number_and_unit(text);
        let unit_bytes = bytes_per_unit(&unit).ok_or_else(parse_error)?;
        let number: f64 = number_text.parse().map_err(|_| parse_error())?;
        let bytes = number * unit_bytes as f64;
        // Round to the nearest byte if the unit is a power of 1000. For example, 8.2 has no exact
        // floating-point value, so truncating `8.2MB` would lose a byte.
        let bytes = if unit_bytes.is_power_of_two() {
            bytes
        } else {
            bytes.round()
        };
        if bytes.is_finite() && (0.0..9e18).contains(&bytes) {
            Ok(Self(bytes as u64))
        } else {
            Err(parse_error())
        }
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, unit_bytes) = SIZE_UNITS
            .iter()
            .find(|(_, unit_bytes)| self.0 >= *unit_bytes)
            .unwrap_or(&("B", 1));
        if self.0.is_multiple_of(*unit_bytes) {
            write!(f, "{}{unit}", self.0 / unit_bytes)
        } else {
            write!(f, "{:.1}{unit}", self.0 as f64 / *unit_bytes as f64)
        }
    }
}

impl Serialize for ByteSize {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let exact_unit = SIZE_UNITS
            .iter()
            .find(|(_, unit_bytes)| self.0 >= *unit_bytes && self.0.is_multiple_of(*unit_bytes));
        let (unit, unit_bytes) = exact_unit.unwrap_or(&("B", 1));
        serializer.collect_str(&format_args!("{}{unit}", self.0 / unit_bytes))
    }
}

/// A TOML value that may be a number or a string.
#[derive(Deserialize)]
#[serde(untagged)]
enum NumberOrText {
    Number(u64),
    Text(String),
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match NumberOrText::deserialize(deserializer)? {
            NumberOrText::Number(bytes) => Ok(Self(bytes)),
            NumberOrText::Text(text) => text.parse().map_err(serde::de::Error::custom),
        }
    }
}

/// A duration, parsed from text such as `90s` or `7d`. It defaults to ten minutes, the default
/// interval between metadata backups.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Period(pub Duration);

impl Default for Period {
    fn default() -> Self {
        Self(Duration::from_secs(600))
    }
}

/// The units used to format a `Period`, largest first, each with its length in milliseconds. Keep
/// these spellings, because older releases must be able to parse the output.
const PERIOD_UNITS: [(&str, u64); 4] = [
    ("days", 86_400_000),
    ("h", 3_600_000),
    ("min", 60_000),
    ("s", 1000),
];

impl FromStr for Period {
    type Err = UnitError;
    fn from_str(text: &str) -> Result<Self, UnitError> {
        let parse_error = || UnitError::Period(text.to_owned());
        let (number_text, unit) = split_number_and_unit(text);
        let unit_ms: u64 = match unit.as_str() {
            "" if number_text == "0" => 0,
            "ms" => 1,
            "s" | "sec" | "second" | "seconds" => 1000,
            // Reject a capital `M`, because it could mean months.
            "m" if !text.contains('M') => 60_000,
            "min" | "minute" | "minutes" => 60_000,
            "h" | "hour" | "hours" => 3_600_000,
            "d" | "day" | "days" => 86_400_000,
            "w" | "week" | "weeks" => 7 * 86_400_000,
            _ => return Err(parse_error()),
        };
        let duration_ms = number_text
            .parse::<u64>()
            .ok()
            .and_then(|number| number.checked_mul(unit_ms));
        duration_ms
            .map(|duration_ms| Self(Duration::from_millis(duration_ms)))
            .ok_or_else(parse_error)
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let duration_ms = self.0.as_millis() as u64;
        match PERIOD_UNITS
            .iter()
            .find(|(_, unit_ms)| duration_ms.is_multiple_of(*unit_ms))
        {
            _ if duration_ms == 0 => f.write_str("0"),
            Some((unit, unit_ms)) => write!(f, "{}{unit}", duration_ms / unit_ms),
            None => write!(f, "{duration_ms}ms"),
        }
    }
}

impl Serialize for Period {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Period {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = match NumberOrText::deserialize(deserializer)? {
            NumberOrText::Number(number) => number.to_string(),
            NumberOrText::Text(text) => text,
        };
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// Formats the approximate time since `timestamp_ms`, given in milliseconds since the Unix epoch.
pub fn format_age_since(timestamp_ms: u64) -> String {
    format_elapsed(now_ms().saturating_sub(timestamp_ms) / 1000)
}

/// Returns this machine's time in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |time_since_epoch| time_since_epoch.as_millis() as u64)
}

/// Formats an elapsed time, rounding down.
pub fn format_elapsed(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats a remaining time, rounding up.
pub fn format_remaining(seconds: u64) -> String {
    match seconds {
        0..90 => format!("{} s", seconds.max(1)),
        90..5_400 => format!("{} min", seconds.div_ceil(60)),
        5_400..172_800 => format!("{} h", seconds.div_ceil(3_600)),
        _ => format!("{} days", seconds.div_ceil(86_400)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_durations_round_trip_and_invalid_ones_are_rejected() {
        for (text, expected_ms) in [
            ("0", 0),
            ("10min", 600_000),
            ("90s", 90_000),
            ("5 ms", 5),
            ("1h", 3_600_000),
            ("2days", 172_800_000),
            ("7d", 604_800_000),
            ("10m", 600_000),
        ] {
            let period: Period = text.parse().unwrap();
            assert_eq!(period.0.as_millis(), expected_ms, "{text}");
            assert_eq!(period.to_string().parse(), Ok(period));
        }
        for text in [
            "",
            "10",
            "min",
            "-1s",
            "1.5h",
            "1M",
            "99999999999999999999days",
        ] {
            assert!(text.parse::<Period>().is_err(), "{text}");
        }
        assert_eq!(Period::default().to_string(), "10min");
    }

    #[test]
    fn valid_sizes_are_parsed_and_invalid_ones_are_rejected() {
        for (text, expected_bytes) in [
            ("0", 0),
            ("512", 512),
            ("4KiB", 4096),
            ("1.5GiB", 3 << 29),
            (" 2 TiB ", 2 << 40),
            ("18TB", 18_000_000_000_000),
            ("10G", 10_000_000_000),
            ("10 GB", 10_000_000_000),
            ("10Gi", 10 << 30),
            ("8.2mb", 8_200_000),
        ] {
            assert_eq!(text.parse(), Ok(ByteSize(expected_bytes)), "{text}");
        }
        for text in ["", "GiB", "4 xb", "4iB", "-1", "1e300TiB", "NaN"] {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
        assert_eq!(ByteSize(3 << 29).to_string(), "1.5GiB");
        assert_eq!(ByteSize::from_mib(64).to_string(), "64MiB");
    }
}
