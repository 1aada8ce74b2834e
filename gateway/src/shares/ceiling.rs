//! A leaky bucket for one of a user's ceilings.

use std::time::Duration;
use tokio::time::Instant;

/// A user who was idle may use this much of its rate at once.
const BURST: Duration = Duration::from_secs(1);

/// Work is charged when it starts and delays later work, so it may be larger than the burst.
pub(super) struct Ceiling {
    rate: Option<u64>,
    /// When everything that was charged will have drained.
    drained_at: Instant,
}

impl Ceiling {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            rate: None,
            drained_at: now,
        }
    }

    /// A new rate starts with an empty bucket.
    pub(super) fn set_rate(&mut self, rate: Option<u64>, now: Instant) {
        if rate != self.rate {
            *self = Self {
                rate,
                drained_at: now,
            };
        }
    }

    pub(super) fn charge(&mut self, amount: u64, now: Instant) {
        self.drained_at = self.drained_at.max(now) + self.time_for(amount);
    }

    /// Returns how long work must wait behind `queued_amount`, which is not charged yet.
    pub(super) fn delay(&self, queued_amount: u64, now: Instant) -> Duration {
        (self.drained_at.duration_since(now) + self.time_for(queued_amount)).saturating_sub(BURST)
    }

    pub(super) fn is_drained(&self, now: Instant) -> bool {
        self.drained_at <= now
    }

    fn time_for(&self, amount: u64) -> Duration {
        self.rate.map_or(Duration::ZERO, |rate| {
            Duration::from_secs_f64(amount as f64 / rate.max(1) as f64)
        })
    }
}
