//! Measures how long full memtables wait to be flushed. If the flush worker has stopped, memory and
//! journals grow until the process dies.

use super::Space;
use fjall::SeqNo;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// For each keyspace with waiting memtables: its flushed sequence number, and when that was first
/// seen.
#[derive(Default)]
pub(super) struct FlushStallMonitor(BTreeMap<Space, (Option<SeqNo>, Instant)>);

impl FlushStallMonitor {
    /// Returns how long a keyspace has had full memtables without flushing any. `flushed_seqno` is
    /// `None` if the keyspace has no full memtables, and otherwise its highest flushed sequence
    /// number.
    pub(super) fn observe(
        &mut self,
        space: Space,
        flushed_seqno: Option<Option<SeqNo>>,
        now: Instant,
    ) -> Duration {
        let Some(flushed_seqno) = flushed_seqno else {
            self.0.remove(&space);
            return Duration::ZERO;
        };
        let last_seen = self.0.entry(space).or_insert((flushed_seqno, now));
        if last_seen.0 != flushed_seqno {
            *last_seen = (flushed_seqno, now);
        }
        now.saturating_duration_since(last_seen.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unflushed_memtable_counts_as_waiting() {
        let (mut monitor, start) = (FlushStallMonitor::default(), Instant::now());
        let mut wait_secs = |flushed_seqno, elapsed_secs| {
            let now = start + Duration::from_secs(elapsed_secs);
            monitor
                .observe(Space::Objects, flushed_seqno, now)
                .as_secs()
        };
        assert_eq!(wait_secs(None, 0), 0);
        assert_eq!(wait_secs(Some(None), 10), 0);
        assert_eq!(wait_secs(Some(None), 70), 60);
        assert_eq!(
            wait_secs(Some(Some(7)), 80),
            0,
            "one was flushed, and another is waiting"
        );
        assert_eq!(wait_secs(Some(Some(7)), 380), 300);
        assert_eq!(wait_secs(None, 381), 0);
        assert_eq!(wait_secs(Some(Some(7)), 400), 0);
    }
}
