//! Rate limiting for repeated log lines. A line is logged immediately, then at most once a minute
//! with the number of suppressed repeats.
//!
//! Otherwise a persistent error that occurs several times a second would flood the log.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Minimum interval between repeats of a line.
pub const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of distinct lines tracked. Further lines share one entry, so that varying the
/// text cannot flood the log.
const TRACKED_LINES_MAX: usize = 256;

/// Tracks when each line was last logged.
#[derive(Debug, Default)]
pub struct LogLimiter(HashMap<String, LastLogged>);

#[derive(Debug)]
struct LastLogged {
    time: Instant,
    suppressed: u64,
}

impl LogLimiter {
    /// Returns `Some` if the line should be logged now, with the number of repeats suppressed since
    /// it was last logged.
    pub fn admit(&mut self, line: &str, now: Instant) -> Option<u64> {
        let is_expired =
            |last: &LastLogged| now.saturating_duration_since(last.time) >= REPEAT_INTERVAL;
        if !self.0.contains_key(line) && self.0.len() >= TRACKED_LINES_MAX {
            self.0.retain(|_, last| !is_expired(last));
        }
        let line = if self.0.contains_key(line) || self.0.len() < TRACKED_LINES_MAX {
            line
        } else {
            ""
        };
        match self.0.get_mut(line) {
            Some(last) if !is_expired(last) => {
                last.suppressed += 1;
                None
            }
            last => {
                let suppressed = last.map_or(0, |last| last.suppressed);
                self.0.insert(
                    line.to_owned(),
                    LastLogged {
                        time: now,
                        suppressed: 0,
                    },
                );
                Some(suppressed)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_logged_immediately_then_once_a_minute() {
        let (mut limiter, start) = (LogLimiter::default(), Instant::now());
        // Twenty times a second for three minutes.
        let times = (0..3_600u64).map(|i| start + Duration::from_millis(50 * i));
        let suppressed: Vec<u64> = times
            .filter_map(|now| limiter.admit("wrong key", now))
            .collect();
        assert_eq!(suppressed, [0, 1_199, 1_199]);
        assert_eq!(
            limiter.admit("another", start),
            Some(0),
            "lines are limited independently"
        );
    }

    #[test]
    fn distinct_lines_are_also_limited() {
        let (mut limiter, start) = (LogLimiter::default(), Instant::now());
        let logged_count = (0..10_000)
            .filter(|line| limiter.admit(&format!("{line}"), start).is_some())
            .count();
        assert_eq!(logged_count, TRACKED_LINES_MAX + 1);
        assert_eq!(limiter.admit("0", start + REPEAT_INTERVAL), Some(0));
        assert_eq!(
            limiter.admit("new", start + REPEAT_INTERVAL),
            Some(0),
            "old lines are evicted"
        );
    }
}
