//! The answers that a node owes, and who is late with them: a disk can hang for minutes while its node and the other disks there are well.

use std::collections::HashMap;
use std::time::{Duration, Instant};
use tenfour_types::TargetId;

/// Who is asked for what. Apart, since a disk that hangs in a flush may read well.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum RequestKind {
    Store(TargetId),
    Fetch(TargetId),
    /// Anything that is no single target's.
    Node,
}

struct PendingCount {
    count: usize,
    /// When one of its kind came last, or was asked for after all had come.
    since: Instant,
}

pub(super) struct Outstanding {
    slots: usize,
    pending: HashMap<RequestKind, PendingCount>,
    /// When anything was answered last.
    last_response: Option<Instant>,
}

/// Who has owed answers for too long, and given none.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct Late {
    /// The node as a whole.
    pub(super) node: bool,
    pub(super) targets: Vec<TargetId>,
}

impl Outstanding {
    /// Of a node that has so many slots for stores.
    pub(super) fn new(slots: usize) -> Self {
        Self { slots, pending: HashMap::new(), last_response: None }
    }

    pub(super) fn record_request(&mut self, kind: RequestKind, now: Instant) {
        self.pending.entry(kind).or_insert(PendingCount { count: 0, since: now }).count += 1;
    }

    pub(super) fn record_response(&mut self, kind: RequestKind, now: Instant) {
        self.last_response = Some(now);
        if let Some(pending) = self.pending.get_mut(&kind) {
            pending.since = now;
        }
        self.cancel(kind);
    }

    /// One answer less is expected.
    pub(super) fn cancel(&mut self, kind: RequestKind) {
        if let Some(pending) = self.pending.get_mut(&kind) {
            pending.count -= 1;
            if pending.count == 0 {
                self.pending.remove(&kind);
            }
        }
    }

    /// Whether nothing at all has come for so long, though something was asked.
    pub(super) fn is_silent(&self, after: Duration, now: Instant) -> bool {
        let is_overdue = |pending: &PendingCount| now.duration_since(pending.since) >= after;
        self.pending.values().any(|pending| is_overdue(pending) && Some(pending.since) >= self.last_response)
    }

    /// Who has been silent for so long; what is owed for stores counts only with `stores`. The node is, when nothing at all was
    /// answered since one of them was asked, or when they have taken all of its slots.
    pub(super) fn late(&self, after: Duration, stores: bool, now: Instant) -> Late {
        let mut late = Late::default();
        let mut used_slots = 0;
        for (kind, pending) in &self.pending {
            let is_store = matches!(kind, RequestKind::Store(_));
            if now.duration_since(pending.since) < after || (is_store && !stores) {
                continue;
            }
            late.node |= Some(pending.since) >= self.last_response;
            match kind {
                RequestKind::Store(target) | RequestKind::Fetch(target) => late.targets.push(*target),
                RequestKind::Node => {}
            }
            if is_store {
                used_slots += pending.count;
            }
        }
        late.node |= used_slots > 0 && used_slots >= self.slots;
        late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Duration = Duration::from_millis(100);
    const HUNG: TargetId = TargetId(1);
    const HEALTHY: TargetId = TargetId(2);

    fn late(node: bool, targets: &[TargetId]) -> Late {
        Late { node, targets: targets.to_vec() }
    }

    #[test]
    fn node_is_late_without_any_response_since_request() {
        let (start, mut outstanding) = (Instant::now(), Outstanding::new(16));
        outstanding.record_request(RequestKind::Store(HUNG), start);
        assert_eq!(outstanding.late(AFTER, true, start + AFTER / 2), late(false, &[]));
        assert_eq!(outstanding.late(AFTER, true, start + AFTER), late(true, &[HUNG]));
        assert_eq!(
            outstanding.late(AFTER, false, start + AFTER),
            late(false, &[]),
            "a hung store must not affect reads"
        );
        assert_eq!(
            [AFTER / 2, AFTER].map(|since| outstanding.is_silent(AFTER, start + since)),
            [false, true]
        );
        // A sign of life: it is the disk.
        outstanding.record_request(RequestKind::Node, start + AFTER);
        outstanding.record_response(RequestKind::Node, start + AFTER);
        assert_eq!(outstanding.late(AFTER, true, start + 9 * AFTER), late(false, &[HUNG]));
        assert!(!outstanding.is_silent(AFTER, start + 9 * AFTER));
        // Until the next that is asked does not answer either.
        outstanding.record_request(RequestKind::Fetch(HEALTHY), start + 2 * AFTER);
        assert!(outstanding.late(AFTER, false, start + 3 * AFTER).node);
        outstanding.record_response(RequestKind::Fetch(HEALTHY), start + 3 * AFTER);
        outstanding.record_response(RequestKind::Store(HUNG), start + 3 * AFTER);
        assert_eq!(outstanding.late(AFTER, true, start + 9 * AFTER), late(false, &[]));
    }

    #[test]
    fn slow_but_steady_node_is_not_late() {
        let (start, mut outstanding) = (Instant::now(), Outstanding::new(16));
        (0..3).for_each(|_| outstanding.record_request(RequestKind::Store(HEALTHY), start));
        outstanding.record_response(RequestKind::Store(HEALTHY), start + AFTER);
        assert_eq!(outstanding.late(AFTER, true, start + AFTER * 3 / 2), late(false, &[]));
        assert_eq!(outstanding.late(AFTER, true, start + 2 * AFTER), late(true, &[HEALTHY]));
    }

    #[test]
    fn node_is_late_when_hung_disk_holds_all_slots() {
        let (start, mut outstanding) = (Instant::now(), Outstanding::new(2));
        outstanding.record_request(RequestKind::Store(HUNG), start);
        outstanding.record_request(RequestKind::Store(HEALTHY), start);
        outstanding.record_response(RequestKind::Store(HEALTHY), start + AFTER);
        assert_eq!(outstanding.late(AFTER, true, start + AFTER), late(false, &[HUNG]));
        outstanding.record_request(RequestKind::Store(HUNG), start + AFTER);
        assert_eq!(outstanding.late(AFTER, true, start + AFTER), late(true, &[HUNG]));
        assert_eq!(outstanding.late(AFTER, false, start + AFTER), late(false, &[]));
    }
}
