//! Checks how fast each measurement grows with the size of the system, such as its number of
//! objects or disks. Also formats the results.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tenfour_daemon::table;

/// Number of system sizes measured. Each is ten times the previous one.
pub(super) const SIZE_COUNT: usize = 3;

/// How much a measurement may grow when the size increases tenfold. `Flat` is the exception: its
/// limit applies across all sizes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum GrowthLimit {
    /// For a count that must stay constant. It may still grow by 10%, because larger numbers need
    /// more bytes in a variable-length encoding.
    Fixed,
    /// For the time or memory of an operation whose work is constant. It may still grow by a factor
    /// of 3, because small data sets fit in caches and have fewer LSM levels.
    Constant,
    /// For a count that may grow linearly.
    Counted,
    /// For the time of an operation whose work is linear. It may grow by a factor of 30, which is
    /// 10 for the work times 3 for cache effects. Quadratic work would grow by a factor of 100.
    Proportional,
    /// For CPU time that may grow by at most 50% from the smallest size to the largest.
    Flat,
}

impl GrowthLimit {
    fn max_growth_factor(self) -> f64 {
        match self {
            Self::Fixed => 1.1,
            Self::Flat => 1.5,
            Self::Constant => 3.0,
            Self::Counted => 12.0,
            Self::Proportional => 30.0,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Fixed | Self::Flat | Self::Constant => "constant",
            Self::Counted | Self::Proportional => "proportional",
        }
    }
}

/// One value measured at one size.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Measurement {
    /// Row label, including the unit.
    #[serde(rename = "what")]
    label: String,
    growth: GrowthLimit,
    value: f64,
    #[serde(rename = "least")]
    floor: f64,
}

impl Measurement {
    pub(super) fn new(label: impl Into<String>, growth_limit: GrowthLimit, value: f64) -> Self {
        Self {
            label: label.into(),
            growth: growth_limit,
            value,
            floor: 0.0,
        }
    }

    /// Sets a noise floor. The growth check treats a smaller value as equal to the floor. Otherwise
    /// a tiny time, measured while all data fits in the CPU caches, would make the growth to the
    /// next size look excessive.
    pub(super) fn with_noise_floor(self, noise_floor: f64) -> Self {
        Self {
            floor: noise_floor,
            ..self
        }
    }
}

/// One measurement at all sizes.
#[derive(Clone, PartialEq, Debug)]
struct GrowthRow {
    label: String,
    growth_limit: GrowthLimit,
    values: [f64; SIZE_COUNT],
    noise_floor: f64,
}

impl GrowthRow {
    /// Returns `n` such that the value grows as the size to the power of `n`: 0 for constant, 1 for
    /// linear.
    fn growth_exponent(&self) -> f64 {
        let [first_value, .., last_value] = self.values;
        if first_value <= 0.0 || last_value <= 0.0 {
            return 0.0;
        }
        // Slope of the best-fit line on a log-log scale. The sizes are evenly spaced on that scale,
        // so the middle value does not affect the slope.
        (last_value / first_value).log10() / (SIZE_COUNT - 1) as f64
    }

    /// Whether the growth between the sizes stays within `growth_limit`.
    fn is_within_limit(&self) -> bool {
        if self.growth_limit == GrowthLimit::Flat {
            return self
                .values
                .iter()
                .all(|value| *value <= self.values[0] * self.growth_limit.max_growth_factor());
        }
        self.values.windows(2).all(|pair| match pair {
            [smaller_size_value, larger_size_value] => {
                *larger_size_value
                    <= smaller_size_value.max(self.noise_floor)
                        * self.growth_limit.max_growth_factor()
            }
            _ => true,
        })
    }
}

/// Measurements along one dimension, such as the number of disks.
pub(super) struct ScalingTable {
    /// The quantity that is scaled up.
    dimension: &'static str,
    sizes: [u64; SIZE_COUNT],
    rows: Vec<GrowthRow>,
}

impl ScalingTable {
    /// `measurements` holds one list for each size. Every list must have the same labels in the
    /// same order.
    pub(super) fn new(
        dimension: &'static str,
        sizes: [u64; SIZE_COUNT],
        measurements: [Vec<Measurement>; SIZE_COUNT],
    ) -> Self {
        let [first_size_measurements, larger_size_measurements @ ..] = measurements;
        let to_row = |(row_index, measurement): (usize, Measurement)| {
            let [second_value, third_value] =
                larger_size_measurements
                    .each_ref()
                    .map(|size_measurements| {
                        size_measurements
                            .get(row_index)
                            .map_or(f64::NAN, |other| other.value)
                    });
            let values = [measurement.value, second_value, third_value];
            GrowthRow {
                label: measurement.label,
                growth_limit: measurement.growth,
                values,
                noise_floor: measurement.floor,
            }
        };
        Self {
            dimension,
            sizes,
            rows: first_size_measurements
                .into_iter()
                .enumerate()
                .map(to_row)
                .collect(),
        }
    }

    pub(super) fn row_count(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn labels_exceeding_limit(&self) -> impl Iterator<Item = &str> {
        self.rows
            .iter()
            .filter(|row| !row.is_within_limit())
            .map(|row| row.label.as_str())
    }

    pub(super) fn print(&self) {
        let sizes = self.sizes.map(format_with_separators);
        let header = [
            self.dimension,
            &sizes[0],
            &sizes[1],
            &sizes[2],
            "exponent",
            "allowed",
        ];
        let format_row = |row: &GrowthRow| {
            let suffix = if row.is_within_limit() {
                ""
            } else {
                ", EXCEEDED"
            };
            let values = row.values.map(format_value).into_iter();
            std::iter::once(row.label.clone())
                .chain(values)
                .chain([
                    format!("{:.2}", row.growth_exponent()),
                    format!("{}{suffix}", row.growth_limit.name()),
                ])
                .collect::<Vec<_>>()
        };
        table::print(
            &header,
            &self.rows.iter().map(format_row).collect::<Vec<_>>(),
        );
        println!();
    }

    pub(super) fn to_json(&self) -> Value {
        let row_to_json = |row: &GrowthRow| {
            json!({
                "what": row.label, "values": row.values, "exponent": row.growth_exponent(),
                "may_be": row.growth_limit.name(), "grows_more": !row.is_within_limit(),
            })
        };
        json!({ "of": self.dimension, "sizes": self.sizes, "rows": self.rows.iter().map(row_to_json).collect::<Vec<_>>() })
    }
}

/// Formats a value with three significant digits, or more if its integer part is longer.
fn format_value(value: f64) -> String {
    let decimal_places = match value {
        value if value >= 99.95 => 0,
        value if value >= 9.995 => 1,
        value if value >= 0.9995 => 2,
        _ => 3,
    };
    format!("{value:.decimal_places$}")
}

/// Formats a number with thousands separators.
pub(super) fn format_with_separators(number: u64) -> String {
    let digits = number.to_string();
    let needs_comma_before = |index: usize| index > 0 && (digits.len() - index).is_multiple_of(3);
    let characters = digits.chars().enumerate().flat_map(|(index, digit)| {
        needs_comma_before(index)
            .then_some(',')
            .into_iter()
            .chain([digit])
    });
    characters.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(growth_limit: GrowthLimit, values: [f64; SIZE_COUNT]) -> GrowthRow {
        GrowthRow {
            label: "x".to_owned(),
            growth_limit,
            values,
            noise_floor: 0.0,
        }
    }

    #[test]
    fn linear_growth_violates_constant_limit() {
        assert!(!row(GrowthLimit::Constant, [1.0, 10.0, 100.0]).is_within_limit());
        assert!(row(GrowthLimit::Counted, [1.0, 10.0, 100.0]).is_within_limit());
        assert!(!row(GrowthLimit::Counted, [1.0, 10.0, 130.0]).is_within_limit());
        assert!(
            row(GrowthLimit::Proportional, [1.0, 25.0, 300.0]).is_within_limit(),
            "growth from cache effects is allowed"
        );
        assert!(
            row(GrowthLimit::Constant, [1.0, 2.5, 3.0]).is_within_limit(),
            "growth from cache effects is allowed"
        );
        assert!(!row(GrowthLimit::Fixed, [1000.0, 1001.0, 2000.0]).is_within_limit());
        assert!(
            !row(GrowthLimit::Proportional, [1.0, 2.0, 100.0]).is_within_limit(),
            "excess growth in a single step should be a violation"
        );
        assert!(
            !row(GrowthLimit::Fixed, [1.0, f64::NAN, 1.0]).is_within_limit(),
            "a missing value is a violation"
        );
    }

    #[test]
    fn values_below_the_noise_floor_count_as_the_floor() {
        let noisy_row = |values| GrowthRow {
            noise_floor: 0.01,
            ..row(GrowthLimit::Proportional, values)
        };
        assert!(noisy_row([0.0001, 0.005, 0.2]).is_within_limit());
        assert!(
            !noisy_row([0.0001, 0.01, 0.4]).is_within_limit()
                && !noisy_row([0.0001, 0.4, 0.4]).is_within_limit()
        );
        assert!(
            !noisy_row([0.0001, f64::NAN, 0.1]).is_within_limit(),
            "a missing value is a violation"
        );
    }

    #[test]
    fn exponent_matches_growth_order() {
        let exponent = |values| row(GrowthLimit::Fixed, values).growth_exponent();
        assert!((exponent([1.0, 10.0, 100.0]) - 1.0).abs() < 1e-9);
        assert!((exponent([3.0, 300.0, 30_000.0]) - 2.0).abs() < 1e-9);
        assert!(exponent([7.0, 7.0, 7.0]).abs() < 1e-9 && exponent([0.0, 0.0, 0.0]).abs() < 1e-9);
    }

    #[test]
    fn numbers_are_formatted_readably() {
        assert_eq!(
            [0, 999, 1000, 12_345_678].map(format_with_separators),
            ["0", "999", "1,000", "12,345,678"]
        );
        assert_eq!(
            [0.0123, 1.234, 12.34, 99.97, 123_456.0].map(format_value),
            ["0.012", "1.23", "12.3", "100", "123456"]
        );
    }
}
