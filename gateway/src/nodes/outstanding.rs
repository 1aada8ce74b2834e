//! Tracks a node's outstanding requests to detect late (overdue) nodes and disks. A disk can hang
//! for minutes while its node and the other disks are healthy.

use std::collections::HashMap;
use std::time::{Duration, Instant};
use tenfour_types::DiskId;

/// The kind of an outstanding request. Stores (shard writes) and fetches (shard reads) are tracked
/// separately, since a disk that hangs in a flush may still serve reads.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum RequestKind {
    Store(DiskId),
    Fetch(DiskId),
    /// A request that is not specific to a disk.
    Node,
}

struct PendingCount {
    count: usize,
    /// When the last response of this kind arrived, or when `count` rose from zero, whichever is
    /// later.
    last_progress_at: Instant,
}

pub(super) struct OutstandingRequests {
    staging_slot_count: usize,
    pending_by_kind: HashMap<RequestKind, PendingCount>,
    /// Time of the last response of any kind.
    last_response_at: Option<Instant>,
}

/// Whether a node is late, and which of its disks are.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct Lateness {
    /// Whether the whole node is late, as opposed to only some of its disks.
    pub(super) is_node_late: bool,
    pub(super) late_disks: Vec<DiskId>,
}

impl OutstandingRequests {
    /// `staging_slot_count` is the number of staging slots (buffers for incoming shards) that the
    /// node offers to this gateway.
    pub(super) fn new(staging_slot_count: usize) -> Self {
        Self {
            staging_slot_count,
            pending_by_kind: HashMap::new(),
            last_response_at: None,
        }
    }

    pub(super) fn record_request(&mut self, kind: RequestKind, now: Instant) {
        self.pending_by_kind
            .entry(kind)
            .or_insert(PendingCount {
                count: 0,
                last_progress_at: now,
            })
            .count += 1;
    }

    pub(super) fn record_response(&mut self, kind: RequestKind, now: Instant) {
        self.last_response_at = Some(now);
        if let Some(pending) = self.pending_by_kind.get_mut(&kind) {
            pending.last_progress_at = now;
        }
        self.remove_request(kind);
    }

    /// Removes one outstanding request without counting it as a response.
    pub(super) fn remove_request(&mut self, kind: RequestKind) {
        if let Some(pending) = self.pending_by_kind.get_mut(&kind) {
            pending.count -= 1;
            if pending.count == 0 {
                self.pending_by_kind.remove(&kind);
            }
        }
    }

    /// Whether nothing has been received for `threshold` despite outstanding requests.
    pub(super) fn is_silent(&self, threshold: Duration, now: Instant) -> bool {
        let is_overdue =
            |pending: &PendingCount| now.duration_since(pending.last_progress_at) >= threshold;
        self.pending_by_kind.values().any(|pending| {
            is_overdue(pending) && Some(pending.last_progress_at) >= self.last_response_at
        })
    }

    /// Reports the late disks, and whether the node itself is late. Stores count only if
    /// `include_stores` is set.
    ///
    /// A disk is late if its requests have had no response for `threshold`. The node is late in
    /// either of two cases:
    ///
    /// - It has sent no response of any kind since an overdue request was made.
    /// - Overdue stores occupy all its staging slots.
    pub(super) fn lateness(
        &self,
        threshold: Duration,
        include_stores: bool,
        now: Instant,
    ) -> Lateness {
        let mut lateness = Lateness::default();
        let mut overdue_store_count = 0;
        for (kind, pending) in &self.pending_by_kind {
            let is_store = matches!(kind, RequestKind::Store(_));
            if now.duration_since(pending.last_progress_at) < threshold
                || (is_store && !include_stores)
            {
                continue;
            }
            lateness.is_node_late |= Some(pending.last_progress_at) >= self.last_response_at;
            match kind {
                RequestKind::Store(disk) | RequestKind::Fetch(disk) => {
                    lateness.late_disks.push(*disk);
                }
                RequestKind::Node => {}
            }
            if is_store {
                overdue_store_count += pending.count;
            }
        }
        lateness.is_node_late |=
            overdue_store_count > 0 && overdue_store_count >= self.staging_slot_count;
        lateness
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATE_THRESHOLD: Duration = Duration::from_millis(100);
    const HUNG_DISK: DiskId = DiskId(1);
    const HEALTHY_DISK: DiskId = DiskId(2);

    fn expected_lateness(is_node_late: bool, late_disks: &[DiskId]) -> Lateness {
        Lateness {
            is_node_late,
            late_disks: late_disks.to_vec(),
        }
    }

    #[test]
    fn silent_node_is_late() {
        let started_at = Instant::now();
        let mut outstanding = OutstandingRequests::new(16);
        outstanding.record_request(RequestKind::Store(HUNG_DISK), started_at);
        assert_eq!(
            outstanding.lateness(LATE_THRESHOLD, true, started_at + LATE_THRESHOLD / 2),
            expected_lateness(false, &[])
        );
        assert_eq!(
            outstanding.lateness(LATE_THRESHOLD, true, started_at + LATE_THRESHOLD),
            expected_lateness(true, &[HUNG_DISK])
        );
        assert_eq!(
            outstanding.lateness(LATE_THRESHOLD, false, started_at + LATE_THRESHOLD),
            expected_lateness(false, &[]),
            "a hung store must not affect reads"
        );
        assert_eq!(
            [LATE_THRESHOLD / 2, LATE_THRESHOLD]
                .map(|elapsed| outstanding.is_silent(LATE_THRESHOLD, started_at + elapsed)),
            [false, true]
        );
        // The node responds to a probe, so only the disk is late.
        outstanding.record_request(RequestKind::Node, started_at + LATE_THRESHOLD);
        outstanding.record_response(RequestKind::Node, started_at + LATE_THRESHOLD);
        assert_eq!(
            outstanding.lateness(LATE_THRESHOLD, true, started_at + 9 * LATE_THRESHOLD),
            expected_lateness(false, &[HUNG_DISK])
        );
        assert!(!outstanding.is_silent(LATE_THRESHOLD, started_at + 9 * LATE_THRESHOLD));
        // The node is late again once another request gets no response.
        outstanding.record_request(
            RequestKind::Fetch(HEALTHY_DISK),
            started_at + 2 * LATE_THRESHOLD,
        );
        assert!(
            outstanding
                .lateness(LATE_THRESHOLD, false, started_at + 3 * LATE_THRESHOLD)
                .is_node_late
        );
        outstanding.record_response(
            RequestKind::Fetch(HEALTHY_DISK),
            started_at + 3 * LATE_THRESHOLD,
        );
        outstanding.record_response(
            RequestKind::Store(HUNG_DISK),
            started_at + 3 * LATE_THRESHOLD,
        );
        assert_eq!(
            outstanding.lateness(LATE_THRESHOLD, true, started_at + 9 * LATE_THRESHOLD),
            expected_lateness(false, &[])
        );
    }

    #[test]
    fn slow_but_steady_node_is_not_late() {
        let started_at = Instant::now();
        let mut outstanding = OutstandingRequests::new(16);
        (0..3)
            .for_each(|_| outstanding.record_request(RequestKind::Store(HEALTHY_DISK), started_at));
        outstanding.record_response(
            RequestKind::Store(HEALTHY_DISK),
            started_at + LATE_THRESHOLD,
        );
        assert_eq!(
            outstanding.lateness(LATE_THRESHOLD, true, started_at + LATE_THRESHOLD * 3 / 2),
            expected_lateness(false, &[])
        );
        assert_eq!(
            outstanding.lateness(LATE_THRESHOLD, true, started_at + 2 * LATE_THRESHOLD),
            expected_lateness(true, &[HEALTHY_DISK])
        );
    }

    #[test]
    fn node_is_late_when_hung_disk_holds_all_slots() {
        let started_at = Instant::now();
        let mut outstanding = OutstandingRequests::new(2);
        outstanding.record_request(RequestKind::Store(HUNG_DISK), started_at);
        outstanding.record_request(RequestKind::Store(HEALTHY_DISK), started_at);
        outstanding.record_response(
            RequestKind::Store(HEALTHY_DISK),
            started_at + LATE_THRESHOLD,
        );
        assert_eq!(
            outstanding.lateness(LATE_THRESHOLD, true, started_at + LATE_THRESHOLD),
            expected_lateness(false, &[HUNG_DISK])
        );
        outstanding.record_request(RequestKind::Store(HUNG_DISK), started_at + LATE_THRESHOLD);
        assert_eq!(
            outstanding.lateness(LATE_THRESHOLD, true, started_at + LATE_THRESHOLD),
            expected_lateness(true, &[HUNG_DISK])
        );
        assert_eq!(
            outstanding.lateness(LATE_THRESHOLD, false, started_at + LATE_THRESHOLD),
            expected_lateness(false, &[])
        );
    }
}
