//! Paces background work at a steady rate of bytes (or copies) per second.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// A rate limiter without bursts: unused capacity is not saved up.
pub(crate) struct RateLimiter {
    per_second: AtomicU64,
    next_start: Mutex<Instant>,
}

impl RateLimiter {
    /// A rate of 0 means unlimited.
    pub(crate) fn new(per_second: u64) -> Self {
        Self {
            per_second: AtomicU64::new(per_second),
            next_start: Mutex::new(Instant::now()),
        }
    }

    pub(crate) fn set_rate(&self, per_second: u64) {
        self.per_second.store(per_second, Ordering::Relaxed);
    }

    /// Waits until `count` more units may be processed.
    pub(crate) async fn acquire(&self, count: usize) {
        if let Some(start) = self.reserve(count, Instant::now()) {
            sleep_until(start).await;
        }
    }

    /// Returns whether `count` more units would finish in time, given the current reservations.
    pub(crate) fn can_finish_within(&self, count: usize, time_limit: Duration) -> bool {
        let rate = self.per_second.load(Ordering::Relaxed);
        let nanoseconds = (count as u64)
            .saturating_mul(1_000_000_000)
            .checked_div(rate);
        let backlog = self
            .next_start
            .lock()
            .saturating_duration_since(Instant::now());
        nanoseconds
            .is_none_or(|duration_ns| backlog + Duration::from_nanos(duration_ns) <= time_limit)
    }

    /// Reserves `count` units and returns their start time, or `None` if unlimited. Later callers
    /// wait until the time reserved for these units has passed.
    fn reserve(&self, count: usize, now: Instant) -> Option<Instant> {
        let rate = self.per_second.load(Ordering::Relaxed);
        let nanoseconds = (count as u64)
            .saturating_mul(1_000_000_000)
            .checked_div(rate)?;
        let mut next_start = self.next_start.lock();
        let start = (*next_start).max(now);
        *next_start = start + Duration::from_nanos(nanoseconds);
        Some(start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_enforced_and_idle_time_is_not_banked() {
        let limiter = RateLimiter::new(1000);
        let (started, half_second) = (Instant::now(), Duration::from_millis(500));
        let start_times: Vec<_> = (0..5)
            .filter_map(|_| limiter.reserve(500, started))
            .collect();
        assert_eq!(
            start_times,
            (0..5)
                .map(|position| started + half_second * position)
                .collect::<Vec<_>>()
        );
        let later_time = started + Duration::from_secs(60);
        let start_times: Vec<_> = (0..3)
            .filter_map(|_| limiter.reserve(1000, later_time))
            .collect();
        assert_eq!(
            start_times,
            (0..3)
                .map(|position| later_time + 2 * half_second * position)
                .collect::<Vec<_>>()
        );
        assert_eq!(RateLimiter::new(0).reserve(usize::MAX, started), None);
    }

    #[test]
    fn backlog_fails_the_deadline_check() {
        let (limiter, hour) = (RateLimiter::new(1), Duration::from_secs(3600));
        assert!(limiter.can_finish_within(3600, hour) && !limiter.can_finish_within(3601, hour));
        limiter.reserve(7200, Instant::now());
        assert!(!limiter.can_finish_within(1, hour));
        assert!(RateLimiter::new(0).can_finish_within(usize::MAX, Duration::ZERO));
    }
}
