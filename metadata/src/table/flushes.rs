//! How long full memtables wait to be written out: for ever, when whoever does it has stopped, and then memory and journals grow until the process ends.

use super::Space;
use fjall::SeqNo;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Of each keyspace whose full memtables wait: up to where it was written out when this was seen first.
#[derive(Default)]
pub(super) struct FlushWatch(BTreeMap<Space, (Option<SeqNo>, Instant)>);

impl FlushWatch {
    /// For how long a keyspace has had full memtables without writing any of them out. `written`: `None` when it has none, else up to where it is
    /// written out now.
    pub(super) fn observe(&mut self, space: Space, written: Option<Option<SeqNo>>, now: Instant) -> Duration {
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
        assert_eq!(waits(Some(Some(7)), 80), 0, "one was flushed, and another is waiting");
        assert_eq!(waits(Some(Some(7)), 380), 300);
        assert_eq!(waits(None, 381), 0);
        assert_eq!(waits(Some(Some(7)), 400), 0);
    }
}
