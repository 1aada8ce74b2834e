//! Pauses between attempts: longer each time, and never the same for two that began together.
//!
//! When a cluster starts or a network comes back, thousands of processes try again. Chance spreads them, so that whom they all ask can answer.

use std::time::Duration;

/// The pauses of one who tries again and again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Pauses that double from the first to the longest.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max, next: initial }
    }

    /// The next pause: at least half of what it can be, and the rest by chance, which is any number.
    pub fn next_delay(&mut self, random: u32) -> Duration {
        let limit: Duration = self.next;
        self.next = (limit * 2).min(self.max);
        limit / 2 + jitter(limit / 2, random)
    }

    /// An attempt succeeded: the next pause is the first again.
    pub fn reset(&mut self) {
        self.next = self.initial;
    }
}

/// A part of this time, by chance, which is any number.
pub fn jitter(time: Duration, random: u32) -> Duration {
    time.mul_f64(f64::from(random) / f64::from(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_max_and_resets() {
        let millis = Duration::from_millis;
        let mut backoff = Backoff::new(millis(20), millis(100));
        assert_eq!([(); 4].map(|()| backoff.next_delay(u32::MAX)), [20, 40, 80, 100].map(millis));
        assert_eq!(backoff.next_delay(0), millis(50));
        backoff.reset();
        assert_eq!(backoff.next_delay(0), millis(10));
    }

    #[test]
    fn jitter_spreads_simultaneous_retries() {
        let second = Duration::from_secs(1);
        let half = jitter(second, u32::MAX / 2);
        assert!(half > second * 49 / 100 && half < second * 51 / 100, "{half:?}");
        assert_eq!((jitter(second, 0), jitter(second, u32::MAX)), (Duration::ZERO, second));
    }
}
