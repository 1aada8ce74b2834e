//! Decides when the next batch of small objects is written. This module is pure logic. It reads no
//! clock and spawns no tasks.
//!
//! A batch costs about the same regardless of its size. For each metadata group, it takes 14 shard
//! writes, 14 fsyncs and a Raft log entry. A few full batches are therefore better than many small
//! ones.
//!
//! If no batch is in flight, an object is written immediately. Otherwise the object waits until all
//! objects of the batch in flight are committed. It stops waiting if that batch takes more than
//! [`LATE_FACTOR`] times the typical batch latency.
//!
//! When a batch finishes, its clients tend to send their next objects at the same time. The next
//! batch therefore lingers, which means that it waits for as many new objects as the finished batch
//! held. It lingers for at most the batch latency divided by [`LINGER_DIVISOR`].

use std::time::Duration;
use tokio::time::Instant;

const LATE_FACTOR: u32 = 2;
/// Maximum time that objects wait for a batch in flight, regardless of the typical latency.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(100);
const LINGER_DIVISOR: u32 = 4;
/// Latency estimate until the first batch finishes.
const INITIAL_LATENCY: Duration = Duration::from_millis(5);
/// Each new sample has a weight of 1/N in the moving average of the batch latency.
const LATENCY_SMOOTHING_DIVISOR: u32 = 4;

pub(super) struct BatchTimer {
    started_batch_count: u64,
    /// The number and start time of the newest batch, while it is in flight.
    newest_batch_in_flight: Option<(u64, Instant)>,
    typical_latency: Duration,
    /// The number of objects that the next batch waits for, and the deadline of that wait.
    linger_count_and_deadline: Option<(usize, Instant)>,
}

impl Default for BatchTimer {
    fn default() -> Self {
        Self {
            started_batch_count: 0,
            newest_batch_in_flight: None,
            typical_latency: INITIAL_LATENCY,
            linger_count_and_deadline: None,
        }
    }
}

impl BatchTimer {
    /// Returns the deadline for writing the objects that are pending, or `None` if they should be
    /// written now. Call this again when a batch finishes or more objects arrive.
    pub(super) fn batch_deadline(
        &self,
        pending_object_count: usize,
        now: Instant,
    ) -> Option<Instant> {
        let deadline = match (self.newest_batch_in_flight, self.linger_count_and_deadline) {
            (Some((_, started_at)), _) => {
                started_at + (LATE_FACTOR * self.typical_latency).min(BATCH_WAIT_MAX)
            }
            (None, Some((expected_count, deadline))) if pending_object_count < expected_count => {
                deadline
            }
            _ => return None,
        };
        (deadline > now).then_some(deadline)
    }

    /// Records the start of a batch, and returns its number.
    pub(super) fn start_batch(&mut self, now: Instant) -> u64 {
        self.started_batch_count += 1;
        self.newest_batch_in_flight = Some((self.started_batch_count, now));
        self.started_batch_count
    }

    /// Records that a batch of `object_count` objects has finished. `pending_object_count` is the
    /// number of objects that are already waiting for the next batch.
    pub(super) fn finish_batch(
        &mut self,
        batch_number: u64,
        started_at: Instant,
        object_count: usize,
        pending_object_count: usize,
        now: Instant,
    ) {
        self.newest_batch_in_flight
            .take_if(|(newest_number, _)| *newest_number == batch_number);
        let latency = now - started_at;
        self.typical_latency = (self.typical_latency * (LATENCY_SMOOTHING_DIVISOR - 1) + latency)
            / LATENCY_SMOOTHING_DIVISOR;
        self.linger_count_and_deadline = Some((
            pending_object_count + object_count,
            now + self.typical_latency.min(latency) / LINGER_DIVISOR,
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn lone_object_never_waits() {
        let mut timer = BatchTimer::default();
        let mut now = Instant::now();
        for _ in 0..3 {
            assert_eq!(timer.batch_deadline(1, now), None);
            let batch_number = timer.start_batch(now);
            timer.finish_batch(batch_number, now, 1, 0, now + 4 * MS);
            now += 4 * MS;
        }
    }

    #[test]
    fn later_object_waits_for_running_batch_then_lingers() {
        let mut timer = BatchTimer::default();
        let started_at = Instant::now();
        let batch_number = timer.start_batch(started_at);
        assert!(timer.batch_deadline(3, started_at + MS).is_some());
        let finished_at = started_at + 4 * MS;
        timer.finish_batch(batch_number, started_at, 5, 3, finished_at);
        assert_eq!(
            timer.batch_deadline(7, finished_at),
            Some(finished_at + MS),
            "one of the five clients has not sent its next object yet"
        );
        assert_eq!(
            timer.batch_deadline(8, finished_at),
            None,
            "all expected objects have arrived"
        );
        assert_eq!(
            timer.batch_deadline(7, finished_at + MS),
            None,
            "the linger time has expired"
        );
    }

    #[test]
    fn late_batch_does_not_block_others() {
        let mut timer = BatchTimer::default();
        let started_at = Instant::now();
        let late_batch_number = timer.start_batch(started_at);
        let deadline = timer.batch_deadline(1, started_at + MS).unwrap();
        assert_eq!(deadline, started_at + LATE_FACTOR * INITIAL_LATENCY);
        assert_eq!(timer.batch_deadline(1, deadline), None);
        // The late batch also does not delay objects that arrive after the next batch has finished.
        let next_batch_number = timer.start_batch(deadline);
        timer.finish_batch(next_batch_number, deadline, 1, 0, deadline + MS);
        assert_eq!(timer.batch_deadline(1, deadline + MS), None);
        // The wait stays capped, however long the late batch took.
        timer.finish_batch(late_batch_number, started_at, 1, 0, started_at + 1000 * MS);
        timer.start_batch(started_at);
        assert_eq!(
            timer.batch_deadline(1, started_at),
            Some(started_at + BATCH_WAIT_MAX)
        );
    }
}
