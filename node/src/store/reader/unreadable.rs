//! Decides when read failures take a disk out of service.
//!
//! A single unreadable copy indicates a bad sector, and the shard is rebuilt elsewhere on the same
//! disk.
//!
//! Several unreadable copies within a day indicate a failing disk. Rebuilding shards on such a disk
//! is pointless, because it would lose them again. Each copy counts once, however often its read is
//! retried.

use crate::store::index::IndexRow;
use std::time::{Duration, Instant};

/// Maximum number of distinct unreadable copies within [`FAILURE_WINDOW`]. One more takes the disk
/// out of service.
const UNREADABLE_COPIES_MAX: usize = 8;
const FAILURE_WINDOW: Duration = Duration::from_secs(24 * 3600);

/// Segment number, offset in the segment, and detection time of each unreadable copy.
#[derive(Default)]
pub(in crate::store) struct ReadFailures(Vec<(u32, u32, Instant)>);

impl ReadFailures {
    /// Records an unreadable copy, and returns whether to take the disk out of service.
    pub(in crate::store) fn record_failure(&mut self, row: &IndexRow, now: Instant) -> bool {
        self.0.retain(|(.., detected_at)| {
            now.saturating_duration_since(*detected_at) < FAILURE_WINDOW
        });
        if self.0.iter().all(|(segment_number, offset, _)| {
            (*segment_number, *offset) != (row.segment_number, row.offset)
        }) {
            self.0.push((row.segment_number, row.offset, now));
        }
        self.0.len() > UNREADABLE_COPIES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_distinct_failures_within_a_day_fail_the_disk() {
        let started_at = Instant::now();
        let hour = Duration::from_secs(3600);
        let row_at = |offset| IndexRow {
            segment_number: 1,
            offset,
            payload_bytes: 1,
            sequence: 1,
        };
        let mut read_failures = ReadFailures::default();
        assert!((0..100).all(|_| !read_failures.record_failure(&row_at(0), started_at)));
        assert!(
            (1..8).all(|offset| !read_failures.record_failure(&row_at(offset), started_at + hour))
        );
        assert!(read_failures.record_failure(&row_at(8), started_at + 2 * hour));
        assert!(
            !read_failures.record_failure(&row_at(9), started_at + 25 * hour),
            "the earlier failures have expired"
        );
    }
}
