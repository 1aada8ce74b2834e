//! Rate limiting for repeated log lines, so that a persistent error cannot flood the log.
//!
//! The first occurrence of a line is logged immediately. Repeats are logged at most once a minute,
//! with the number of repeats that were suppressed.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Minimum interval between repeats of a line.
pub const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of distinct lines tracked. All further lines are rate limited together, as if
/// they were one line, so that lines with varying text cannot flood the log.
const TRACKED_LINES_MAX: usize = 256;

/// Tracks when each line was last logged.
#[derive(Debug, Default)]
pub struct LogLimiter(HashMap<String, LineState>);

#[derive(Debug)]
struct LineState {
    logged_at: Instant,
    suppressed_count: u64,
}

impl LogLimiter {
    /// Records one occurrence of `line`. Returns `None` if the line should be suppressed. Otherwise
    /// returns the number of repeats suppressed since the line was last logged.
    pub fn record_occurrence(&mut self, line: &str, now: Instant) -> Option<u64> {
        let has_interval_elapsed =
            |entry: &LineState| now.saturating_duration_since(entry.logged_at) >= REPEAT_INTERVAL;
        if !self.0.contains_key(line) && self.0.len() >= TRACKED_LINES_MAX {
            self.0.retain(|_, entry| !has_interval_elapsed(entry));
        }
        let tracking_key = if self.0.contains_key(line) || self.0.len() < TRACKED_LINES_MAX {
            line
        } else {
            ""
        };
        match self.0.get_mut(tracking_key) {
            Some(entry) if !has_interval_elapsed(entry) => {
                entry.suppressed_count += 1;
                None
            }
            expired_or_missing => {
                let suppressed_count = expired_or_missing.map_or(0, |entry| entry.suppressed_count);
                self.0.insert(
                    tracking_key.to_owned(),
                    LineState {
                        logged_at: now,
                        suppressed_count: 0,
                    },
                );
                Some(suppressed_count)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_logged_immediately_then_once_a_minute() {
        let mut limiter = LogLimiter::default();
        let started_at = Instant::now();
        // Try to log the line twenty times a second for three minutes.
        let occurrence_times = (0..3_600u64).map(|i| started_at + Duration::from_millis(50 * i));
        let suppressed_counts: Vec<u64> = occurrence_times
            .filter_map(|now| limiter.record_occurrence("wrong key", now))
            .collect();
        assert_eq!(suppressed_counts, [0, 1_199, 1_199]);
        assert_eq!(
            limiter.record_occurrence("another", started_at),
            Some(0),
            "lines are limited independently"
        );
    }

    #[test]
    fn distinct_lines_are_also_limited() {
        let mut limiter = LogLimiter::default();
        let started_at = Instant::now();
        let logged_count = (0..10_000)
            .filter(|line_number| {
                limiter
                    .record_occurrence(&format!("{line_number}"), started_at)
                    .is_some()
            })
            .count();
        assert_eq!(logged_count, TRACKED_LINES_MAX + 1);
        assert_eq!(
            limiter.record_occurrence("0", started_at + REPEAT_INTERVAL),
            Some(0)
        );
        assert_eq!(
            limiter.record_occurrence("new", started_at + REPEAT_INTERVAL),
            Some(0),
            "old lines are evicted"
        );
    }
}
