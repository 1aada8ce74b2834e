//! Detects a stalled flush worker in fjall (the LSM storage engine), by measuring how long full
//! memtables wait to be flushed. If the worker has stopped, memtables and journals grow until the
//! process dies.

use super::Space;
use fjall::SeqNo;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Tracks each keyspace that has memtables waiting to be flushed. Stores the keyspace's highest
/// flushed sequence number, and the time when that number was first observed.
#[derive(Default)]
pub(super) struct FlushStallMonitor(BTreeMap<Space, (Option<SeqNo>, Instant)>);

impl FlushStallMonitor {
    /// Returns how long a keyspace has had full memtables without flushing any.
    ///
    /// `flushed_seqno` is one of:
    /// - `None`: no memtable awaits a flush.
    /// - `Some(None)`: memtables are waiting, and the keyspace has never been flushed.
    /// - `Some(Some(n))`: memtables are waiting, and `n` is the highest flushed sequence number.
    pub(super) fn update_stall_duration(
        &mut self,
        space: Space,
        flushed_seqno: Option<Option<SeqNo>>,
        now: Instant,
    ) -> Duration {
        let Some(flushed_seqno) = flushed_seqno else {
            self.0.remove(&space);
            return Duration::ZERO;
        };
        let last_observation = self.0.entry(space).or_insert((flushed_seqno, now));
        if last_observation.0 != flushed_seqno {
            *last_observation = (flushed_seqno, now);
        }
        now.saturating_duration_since(last_observation.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_duration_grows_only_while_no_memtable_is_flushed() {
        let mut monitor = FlushStallMonitor::default();
        let start_time = Instant::now();
        let mut stall_secs = |flushed_seqno, elapsed_secs| {
            let now = start_time + Duration::from_secs(elapsed_secs);
            monitor
                .update_stall_duration(Space::Objects, flushed_seqno, now)
                .as_secs()
        };
        assert_eq!(stall_secs(None, 0), 0);
        assert_eq!(stall_secs(Some(None), 10), 0);
        assert_eq!(stall_secs(Some(None), 70), 60);
        assert_eq!(
            stall_secs(Some(Some(7)), 80),
            0,
            "flushing a memtable should reset the stall duration"
        );
        assert_eq!(stall_secs(Some(Some(7)), 380), 300);
        assert_eq!(stall_secs(None, 381), 0);
        assert_eq!(stall_secs(Some(Some(7)), 400), 0);
    }
}
