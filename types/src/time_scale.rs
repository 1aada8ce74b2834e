//! A process-wide scale factor for all durations that depend on the machine's speed.
//!
//! Timeouts, heartbeat intervals and the delays before hedged requests are specified for a typical
//! machine. Code that uses such a duration first calls [`Scaled::scaled`] on it. On an emulated or
//! overloaded machine, a factor above 1 lengthens all these durations in proportion, so that
//! slowness is not mistaken for failure.
//!
//! Limits that are unrelated to speed, such as the lifetime of a signature or of RDMA access to a
//! buffer, are not scaled. Delays that only avoid redundant work are not scaled either.
//!
//! The factor is set once from the configuration, before any timer starts. All processes of a
//! cluster should use the same factor, since a sender's heartbeat interval must be shorter than the
//! receiver's timeout.

use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use thiserror::Error;

static PROCESS_FACTOR_BITS: AtomicU64 = AtomicU64::new(1f64.to_bits());

/// A multiplier for timeouts and intervals, between 0.1 and 1000.
#[derive(Clone, Copy, PartialEq, Debug, serde::Serialize, serde::Deserialize)]
#[serde(try_from = "f64", into = "f64")]
pub struct TimeScale(f64);

#[derive(Clone, PartialEq, Debug, Error)]
#[error(
    "invalid timeout scale {input}: must be between 0.1 and 1000 (1 for a typical machine, more \
     for a slow one)"
)]
pub struct TimeScaleError {
    input: String,
}

impl TimeScale {
    /// Sets the factor that [`Scaled::scaled`] applies throughout this process.
    pub fn set_for_process(self) {
        PROCESS_FACTOR_BITS.store(self.0.to_bits(), Ordering::Relaxed);
    }

    /// Returns this process's factor.
    pub fn current() -> Self {
        Self(f64::from_bits(PROCESS_FACTOR_BITS.load(Ordering::Relaxed)))
    }

    /// Multiplies `duration` by this factor.
    pub fn apply(self, duration: Duration) -> Duration {
        if self == Self::default() {
            duration
        } else {
            duration.mul_f64(self.0)
        }
    }
}

impl Default for TimeScale {
    fn default() -> Self {
        Self(1.0)
    }
}

impl TryFrom<f64> for TimeScale {
    type Error = TimeScaleError;

    fn try_from(factor: f64) -> Result<Self, TimeScaleError> {
        if (0.1..=1000.0).contains(&factor) {
            Ok(Self(factor))
        } else {
            Err(TimeScaleError {
                input: factor.to_string(),
            })
        }
    }
}

impl From<TimeScale> for f64 {
    fn from(scale: TimeScale) -> Self {
        scale.0
    }
}

impl FromStr for TimeScale {
    type Err = TimeScaleError;

    fn from_str(text: &str) -> Result<Self, TimeScaleError> {
        text.parse::<f64>()
            .map_err(|_| TimeScaleError {
                input: format!("{text:?}"),
            })?
            .try_into()
    }
}

impl fmt::Display for TimeScale {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// Adjusts a duration to the machine's speed.
pub trait Scaled {
    /// Returns the duration multiplied by the process's factor.
    #[must_use]
    fn scaled(self) -> Duration;
}

impl Scaled for Duration {
    fn scaled(self) -> Duration {
        TimeScale::current().apply(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn factor_must_be_in_range() {
        for invalid_text in ["", "0", "0.05", "-1", "1001", "NaN", "inf", "three"] {
            assert!(invalid_text.parse::<TimeScale>().is_err(), "{invalid_text}");
        }
        let scale: TimeScale = "8".parse().unwrap();
        assert_eq!(
            (
                scale.to_string().as_str(),
                scale.apply(Duration::from_millis(5))
            ),
            ("8", Duration::from_millis(40))
        );
        assert_eq!(TimeScale::default().apply(Duration::MAX), Duration::MAX);
    }

    /// The factor is process-wide and tests run in parallel, so no other test in this binary may
    /// read or set it.
    #[test]
    fn factor_is_process_wide() {
        assert_eq!(Duration::from_secs(3).scaled(), Duration::from_secs(3));
        TimeScale(2.5).set_for_process();
        assert_eq!(Duration::from_secs(2).scaled(), Duration::from_secs(5));
        TimeScale::default().set_for_process();
    }
}
