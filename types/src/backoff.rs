//! Exponential backoff with jitter.
//!
//! When a cluster starts or the network recovers, thousands of processes retry at once. Jitter
//! spreads the retries over time, so that the server is not overloaded.

use std::time::Duration;

/// Generates the delays for one retry loop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backoff {
    initial_delay: Duration,
    max_delay: Duration,
    upper_bound: Duration,
}

impl Backoff {
    /// Creates a backoff. The upper bound on the delay starts at `initial_delay`, and doubles with
    /// each retry until it reaches `max_delay`.
    pub const fn new(initial_delay: Duration, max_delay: Duration) -> Self {
        Self {
            initial_delay,
            max_delay,
            upper_bound: initial_delay,
        }
    }

    /// Returns a delay between 50 % and 100 % of the current upper bound, and then doubles the
    /// bound. `random_bits` must be uniformly distributed.
    pub fn next_delay(&mut self, random_bits: u32) -> Duration {
        let upper_bound: Duration = self.upper_bound;
        self.upper_bound = (upper_bound * 2).min(self.max_delay);
        upper_bound / 2 + jitter(upper_bound / 2, random_bits)
    }

    /// Restarts from the initial delay. Call after a success.
    pub fn reset(&mut self) {
        self.upper_bound = self.initial_delay;
    }
}

/// Returns a random duration between zero and `duration`. `random_bits` must be uniformly
/// distributed.
pub fn jitter(duration: Duration, random_bits: u32) -> Duration {
    duration.mul_f64(f64::from(random_bits) / f64::from(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_max_and_resets() {
        let millis = Duration::from_millis;
        let mut backoff = Backoff::new(millis(20), millis(100));
        assert_eq!(
            [(); 4].map(|()| backoff.next_delay(u32::MAX)),
            [20, 40, 80, 100].map(millis)
        );
        assert_eq!(backoff.next_delay(0), millis(50));
        backoff.reset();
        assert_eq!(backoff.next_delay(0), millis(10));
    }

    #[test]
    fn jitter_is_proportional_to_random_input() {
        let second = Duration::from_secs(1);
        let half_second = jitter(second, u32::MAX / 2);
        assert!(
            half_second > second * 49 / 100 && half_second < second * 51 / 100,
            "{half_second:?}"
        );
        assert_eq!(
            (jitter(second, 0), jitter(second, u32::MAX)),
            (Duration::ZERO, second)
        );
    }
}
