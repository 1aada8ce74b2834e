//! Measures how long full memtables wait to be flushed. If the flush worker has stopped, memory and
//! journals grow until the process dies.

use super::Space;
use fjall::SeqNo;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// For each keyspace with waiting memtables: its flushed sequence number, and when that was first
/// seen.
#[derive(Default)]
pub(super) struct FlushWatch(BTreeMap<Space, (Option<SeqNo>, Instant)>);

impl FlushWatch {
    /// Returns how long a keyspace has had full memtables without flushing any. `written` is `None`
    /// if it has none, and otherwise its flushed sequence number.
    pub(super) fn observe(
        &mut self,
        space: Space,
        written: Option<Option<SeqNo>>,
        now: Instant,
    ) -> Duration {
        let Some(written) = written else {
            self.0.remove(&space);
            return Duration::ZERO;
        };
        let seen = self.0.entry(space).or_insert((written, now));
        if seen.0 != written {
            *seen = (written, now);
        }
        now.saturating_duration_since(seen.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unflushed_memtable_counts_as_waiting() {
        let (mut watch, start) = (FlushWatch::default(), Instant::now());
        let mut waits = |written, after| {
            let now = start + Duration::from_secs(after);
            watch.observe(Space::Objects, written, now).as_secs()
        };
        assert_eq!(waits(None, 0), 0);
        assert_eq!(waits(Some(None), 10), 0);
        assert_eq!(waits(Some(None), 70), 60);
        assert_eq!(
            waits(Some(Some(7)), 80),
            0,
            "one was flushed, and another is waiting"
        );
        assert_eq!(waits(Some(Some(7)), 380), 300);
        assert_eq!(waits(None, 381), 0);
        assert_eq!(waits(Some(Some(7)), 400), 0);
    }
}
