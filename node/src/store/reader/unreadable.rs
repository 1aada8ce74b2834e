//! When a disk is given up because of reads that fail.
//!
//! One copy that cannot be read is a bad sector: the shard is rebuilt elsewhere on the same disk. Several different ones within a day are a disk
//! that is going, and what is rebuilt on it would go with it. A copy counts once, however often it is tried.

use crate::store::index::IndexRow;
use std::time::{Duration, Instant};

/// Different copies that may be unreadable within [`WINDOW`]; one more, and the target is taken out of service.
const COPIES_MAX: usize = 8;
const WINDOW: Duration = Duration::from_secs(24 * 3600);

/// Where copies lay that could not be read, and when that was noticed.
#[derive(Default)]
pub(in crate::store) struct ReadFailures(Vec<(u32, u32, Instant)>);

impl ReadFailures {
    /// Notes that a copy cannot be read, and says whether the disk is to be given up.
    pub(in crate::store) fn record_and_check(&mut self, copy: &IndexRow, now: Instant) -> bool {
        self.0.retain(|(.., noticed)| now.saturating_duration_since(*noticed) < WINDOW);
        if self.0.iter().all(|(segment, offset, _)| (*segment, *offset) != (copy.segment, copy.offset)) {
            self.0.push((copy.segment, copy.offset, now));
        }
        self.0.len() > COPIES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_distinct_failures_within_a_day_fail_the_disk() {
        let (started, hour) = (Instant::now(), Duration::from_secs(3600));
        let at = |offset| IndexRow { segment: 1, offset, payload_bytes: 1, sequence: 1 };
        let mut unreadable = ReadFailures::default();
        assert!((0..100).all(|_| !unreadable.record_and_check(&at(0), started)));
        assert!((1..8).all(|offset| !unreadable.record_and_check(&at(offset), started + hour)));
        assert!(unreadable.record_and_check(&at(8), started + 2 * hour));
        assert!(
            !unreadable.record_and_check(&at(9), started + 25 * hour),
            "the earlier failures have expired"
        );
    }
}
