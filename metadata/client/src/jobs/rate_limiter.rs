//! Limits background work to a steady rate. The caller chooses the unit, such as bytes or shards.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// A rate limiter that allows no bursts. Being idle does not earn a higher rate later.
pub struct RateLimiter {
    units_per_second: AtomicU64,
    next_start_at: Mutex<Instant>,
}

impl RateLimiter {
    /// A rate of 0 means unlimited.
    pub fn new(units_per_second: u64) -> Self {
        Self {
            units_per_second: AtomicU64::new(units_per_second),
            next_start_at: Mutex::new(Instant::now()),
        }
    }

    pub fn set_rate(&self, units_per_second: u64) {
        let previous_rate = self
            .units_per_second
            .swap(units_per_second, Ordering::Relaxed);
        if previous_rate != units_per_second {
            // Time that was reserved at a low rate must not delay work at the new one.
            *self.next_start_at.lock() = Instant::now();
        }
    }

    /// Waits until `unit_count` more units may be processed.
    pub async fn acquire(&self, unit_count: usize) {
        if let Some(start_at) = self.reserve(unit_count, Instant::now()) {
            sleep_until(start_at).await;
        }
    }

    /// Returns whether `unit_count` more units can be processed within `time_limit`. Includes the
    /// wait for the units that earlier callers have already reserved.
    pub fn can_finish_within(&self, unit_count: usize, time_limit: Duration) -> bool {
        let units_per_second = self.units_per_second.load(Ordering::Relaxed);
        let required_ns = (unit_count as u64)
            .saturating_mul(1_000_000_000)
            .checked_div(units_per_second);
        let backlog_duration = self
            .next_start_at
            .lock()
            .saturating_duration_since(Instant::now());
        required_ns.is_none_or(|required_ns| {
            backlog_duration + Duration::from_nanos(required_ns) <= time_limit
        })
    }

    /// Reserves time for `unit_count` units. Returns when their processing may start, or `None` if
    /// the rate is unlimited. Later callers wait until the reserved time has passed.
    fn reserve(&self, unit_count: usize, now: Instant) -> Option<Instant> {
        let units_per_second = self.units_per_second.load(Ordering::Relaxed);
        let required_ns = (unit_count as u64)
            .saturating_mul(1_000_000_000)
            .checked_div(units_per_second)?;
        let mut next_start_at = self.next_start_at.lock();
        let start_at = (*next_start_at).max(now);
        *next_start_at = start_at + Duration::from_nanos(required_ns);
        Some(start_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_enforced_and_idle_time_allows_no_burst() {
        let limiter = RateLimiter::new(1000);
        let started_at = Instant::now();
        let half_second = Duration::from_millis(500);
        let start_times: Vec<_> = (0..5)
            .filter_map(|_| limiter.reserve(500, started_at))
            .collect();
        assert_eq!(
            start_times,
            (0..5)
                .map(|position| started_at + half_second * position)
                .collect::<Vec<_>>()
        );
        let later_time = started_at + Duration::from_secs(60);
        let start_times: Vec<_> = (0..3)
            .filter_map(|_| limiter.reserve(1000, later_time))
            .collect();
        assert_eq!(
            start_times,
            (0..3)
                .map(|position| later_time + 2 * half_second * position)
                .collect::<Vec<_>>()
        );
        assert_eq!(RateLimiter::new(0).reserve(usize::MAX, started_at), None);
    }

    #[test]
    fn existing_reservations_count_against_the_time_limit() {
        let limiter = RateLimiter::new(1);
        let hour = Duration::from_secs(3600);
        assert!(limiter.can_finish_within(3600, hour) && !limiter.can_finish_within(3601, hour));
        limiter.reserve(7200, Instant::now());
        assert!(!limiter.can_finish_within(1, hour));
        assert!(RateLimiter::new(0).can_finish_within(usize::MAX, Duration::ZERO));
    }
}
