//! When those who wait go, as a function of what has happened: it has no clock and no tasks.
//!
//! A flight costs much the same however many it carries: 14 writes, 14 flushes and a log entry for each metadata group. So a few full
//! ones are better than many with hardly anybody aboard:
//!
//! - Who finds nothing in the air goes at once.
//! - Who comes while a flight is in the air waits until it has landed, that is, until its last object is committed; a flight that is
//!   late, for [`LATE_FACTOR`] times what they usually take, holds nobody up any longer.
//! - Those whom it has served tend to come back with the next object in the same moment. They are waited for, for a [`LINGER_DIVISOR`]th of
//!   the time that a flight takes, and no longer than until as many are there as were before.

use std::time::Duration;
use tokio::time::Instant;

const LATE_FACTOR: u32 = 2;
/// However long they usually take.
const LATE_AFTER_MAX: Duration = Duration::from_millis(100);
const LINGER_DIVISOR: u32 = 4;
/// What is believed before the first one has landed.
const INITIAL_LATENCY: Duration = Duration::from_millis(5);
/// How much the newest landing counts for what is usual: one part of so many.
const LATENCY_SMOOTHING: u32 = 4;

pub(super) struct BatchTimer {
    /// How many have left.
    count: u64,
    /// The newest one, until it has landed, and when it left.
    newest: Option<(u64, Instant)>,
    typical_latency: Duration,
    /// How many are expected, and until when.
    linger: Option<(usize, Instant)>,
}

impl Default for BatchTimer {
    fn default() -> Self {
        Self { count: 0, newest: None, typical_latency: INITIAL_LATENCY, linger: None }
    }
}

impl BatchTimer {
    /// Until when so many wait, unless something happens before; `None`: they go now.
    pub(super) fn wait_until(&self, waiting: usize, now: Instant) -> Option<Instant> {
        let until = match (self.newest, self.linger) {
            (Some((_, started)), _) => started + (LATE_FACTOR * self.typical_latency).min(LATE_AFTER_MAX),
            (None, Some((expected, until))) if waiting < expected => until,
            _ => return None,
        };
        (until > now).then_some(until)
    }

    /// One leaves; its number.
    pub(super) fn start_batch(&mut self, now: Instant) -> u64 {
        self.count += 1;
        self.newest = Some((self.count, now));
        self.count
    }

    /// One that left at `left` with so many has landed, while others wait.
    pub(super) fn finish_batch(
        &mut self,
        number: u64,
        started: Instant,
        objects: usize,
        waiting: usize,
        now: Instant,
    ) {
        self.newest.take_if(|(newest, _)| *newest == number);
        let took = now - started;
        self.typical_latency = (self.typical_latency * (LATENCY_SMOOTHING - 1) + took) / LATENCY_SMOOTHING;
        self.linger = Some((waiting + objects, now + self.typical_latency.min(took) / LINGER_DIVISOR));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn lone_object_never_waits() {
        let (mut timer, mut now) = (BatchTimer::default(), Instant::now());
        for _ in 0..3 {
            assert_eq!(timer.wait_until(1, now), None);
            let number = timer.start_batch(now);
            timer.finish_batch(number, now, 1, 0, now + 4 * MS);
            now += 4 * MS;
        }
    }

    #[test]
    fn later_object_waits_for_running_batch_then_lingers() {
        let (mut timer, started) = (BatchTimer::default(), Instant::now());
        let number = timer.start_batch(started);
        assert!(timer.wait_until(3, started + MS).is_some());
        let finished_at = started + 4 * MS;
        timer.finish_batch(number, started, 5, 3, finished_at);
        assert_eq!(
            timer.wait_until(7, finished_at),
            Some(finished_at + MS),
            "one of the five clients has not sent again yet"
        );
        assert_eq!(timer.wait_until(8, finished_at), None, "all expected objects have arrived");
        assert_eq!(timer.wait_until(7, finished_at + MS), None, "the linger time has expired");
    }

    #[test]
    fn late_batch_does_not_block_others() {
        let (mut timer, started) = (BatchTimer::default(), Instant::now());
        let late = timer.start_batch(started);
        let until = timer.wait_until(1, started + MS).unwrap();
        assert_eq!(until, started + LATE_FACTOR * INITIAL_LATENCY);
        assert_eq!(timer.wait_until(1, until), None);
        // Nor does it hold up those who come after the next one.
        let next = timer.start_batch(until);
        timer.finish_batch(next, until, 1, 0, until + MS);
        assert_eq!(timer.wait_until(1, until + MS), None);
        // Whatever it took in the end.
        timer.finish_batch(late, started, 1, 0, started + 1000 * MS);
        timer.start_batch(started);
        assert_eq!(timer.wait_until(1, started), Some(started + LATE_AFTER_MAX));
    }
}
