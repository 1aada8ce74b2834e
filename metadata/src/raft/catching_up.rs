//! Retains the leader's log for replicas that are catching up after a snapshot.
//!
//! openraft keeps purging the log while it sends a snapshot. It spares only the entries that it is
//! replicating at that moment. Sending a large snapshot takes minutes. If the entries that follow
//! the snapshot were purged meanwhile, the replica would need another snapshot right away. On a
//! busy cluster this would repeat forever.

use crate::raft_types::LogId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};
use tenfour_types::Scaled;

/// A replica that lags by at most this many entries has caught up.
pub(super) const CAUGHT_UP_LAG_ENTRIES: u64 = 100;
/// If a replica has received its snapshot but then makes no progress for this long, the log is no
/// longer retained for it.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// An interrupted snapshot transfer can be resumed within this time. After that, the leader sends a
/// newer snapshot.
pub(crate) const RESUME_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum bytes of log retained for replicas that are catching up. The limit is lower if the disk
/// has less free space than this. A replica that needs older entries gets another snapshot.
const RETAINED_BYTES_MAX: u64 = 4 << 30;

/// Progress of the replicas that are catching up, by replica id. Shared by the task that purges a
/// group's log and by the group's network clients.
#[derive(Default)]
pub(crate) struct CatchUpTracker(Mutex<BTreeMap<u64, CatchUpProgress>>);

/// Progress of a replica that was sent a snapshot.
struct CatchUpProgress {
    /// The index of the last entry in the snapshot.
    snapshot_index: u64,
    /// The last log index known to be replicated to this replica (Raft's match index), and when it
    /// last changed.
    matched_index_and_time: (u64, Instant),
    /// When the snapshot transfer was interrupted, if it was.
    interrupted_at: Option<Instant>,
}

impl CatchUpTracker {
    pub(super) fn start_tracking(&self, replica_id: u64, snapshot_index: u64) {
        self.0.lock().insert(
            replica_id,
            CatchUpProgress {
                snapshot_index,
                matched_index_and_time: (0, Instant::now()),
                interrupted_at: None,
            },
        );
    }

    /// Records that the replica's snapshot transfer, if any, was interrupted. The transfer may
    /// resume later.
    pub(super) fn mark_interrupted(&self, replica_id: u64, now: Instant) {
        if let Some(progress) = self.0.lock().get_mut(&replica_id) {
            progress.interrupted_at.get_or_insert(now);
        }
    }

    /// Returns the log index after which entries must be retained, or `None` if no replica is
    /// catching up. This is the lowest matched index of those replicas. A replica that is still
    /// receiving its snapshot counts with the snapshot's last index.
    ///
    /// Also stops tracking replicas that have caught up, have stalled, or need entries below
    /// `oldest_retained_index`. A replica that needs such entries will get another snapshot.
    ///
    /// `replication_progress` holds each replica's matched log id, and is empty on followers.
    /// `last_index` is the last index of the local log.
    pub(super) fn update_retention_index(
        &self,
        replication_progress: &BTreeMap<u64, Option<LogId>>,
        last_index: u64,
        oldest_retained_index: u64,
        now: Instant,
    ) -> Option<u64> {
        let mut progress_by_replica = self.0.lock();
        progress_by_replica.retain(|replica, progress| {
            let Some(matched_log_id) = replication_progress.get(replica) else {
                return false;
            };
            let matched_index = matched_log_id.map_or(0, |id| id.index);
            if matched_index != progress.matched_index_and_time.0 {
                progress.matched_index_and_time = (matched_index, now);
            }
            let is_transfer_abandoned = progress
                .interrupted_at
                .is_some_and(|interrupted_at| now - interrupted_at > RESUME_TIMEOUT.scaled());
            let is_receiving_snapshot =
                matched_index < progress.snapshot_index && !is_transfer_abandoned;
            let is_behind = matched_index >= progress.snapshot_index
                && matched_index + CAUGHT_UP_LAG_ENTRIES < last_index
                && now - progress.matched_index_and_time.1 < STALL_TIMEOUT.scaled();
            let is_catching_up = is_receiving_snapshot || is_behind;
            let are_needed_entries_retained =
                matched_index.max(progress.snapshot_index) >= oldest_retained_index;
            if is_catching_up && !are_needed_entries_retained {
                tracing::warn!(
                    replica,
                    "sending another snapshot to a lagging replica: the Raft log entries that it \
                     needs are no longer retained (retention is limited to 4 GiB, and by free \
                     disk space)"
                );
            }
            is_catching_up && are_needed_entries_retained
        });
        progress_by_replica
            .values()
            .map(|progress| {
                progress
                    .matched_index_and_time
                    .0
                    .max(progress.snapshot_index)
            })
            .min()
    }
}

/// Tracks how far back the Raft log can be retained without exceeding the size limit. The log's
/// size is known only at the samples passed to `add_size_sample`, so the limit is approximate.
#[derive(Default)]
pub(super) struct LogRetention {
    /// Samples of (last log index, total bytes appended so far), oldest first.
    size_samples: VecDeque<(u64, u64)>,
    oldest_index: u64,
}

impl LogRetention {
    /// Adds a size sample for the current end of the log.
    pub(super) fn add_size_sample(&mut self, last_index: u64, appended_bytes: u64) {
        self.size_samples.push_back((last_index, appended_bytes));
    }

    /// Returns the oldest log index that can be retained, given that the retained entries may
    /// occupy at most `free_disk_bytes` and at most `RETAINED_BYTES_MAX`.
    pub(super) fn oldest_retained_index(
        &mut self,
        appended_bytes: u64,
        free_disk_bytes: u64,
    ) -> u64 {
        let max_retained_bytes = free_disk_bytes.min(RETAINED_BYTES_MAX);
        while let Some((last_index, bytes_at_sample)) = self.size_samples.front()
            && appended_bytes - bytes_at_sample > max_retained_bytes
        {
            self.oldest_index = *last_index;
            self.size_samples.pop_front();
        }
        self.oldest_index
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    fn matched_log_ids(matched_index_by_replica: &[(u64, u64)]) -> BTreeMap<u64, Option<LogId>> {
        let log_id_at = |index| Some(LogId::new(CommittedLeaderId::new(1, 1), index));
        matched_index_by_replica
            .iter()
            .map(|(replica_id, index)| (*replica_id, log_id_at(*index)))
            .collect()
    }

    #[test]
    fn log_is_retained_until_replica_catches_up() {
        let tracker = CatchUpTracker::default();
        let retention_index = |matched_index, last_index| {
            tracker.update_retention_index(
                &matched_log_ids(&[(3, matched_index)]),
                last_index,
                0,
                Instant::now(),
            )
        };
        assert_eq!(retention_index(10, 5_000), None);
        tracker.start_tracking(3, 5_000);
        assert_eq!(
            retention_index(10, 5_000),
            Some(5_000),
            "snapshot in transfer"
        );
        assert_eq!(
            retention_index(5_000, 90_000),
            Some(5_000),
            "the snapshot has arrived"
        );
        assert_eq!(retention_index(70_000, 90_000), Some(70_000));
        assert_eq!(retention_index(90_000, 90_001), None);
        assert_eq!(
            retention_index(90_000, 200_000),
            None,
            "a caught-up replica is no longer tracked"
        );
        tracker.start_tracking(3, 200_000);
        tracker.start_tracking(3, 300_000);
        assert_eq!(retention_index(90_000, 300_000), Some(300_000));
        assert_eq!(
            tracker.update_retention_index(&BTreeMap::new(), 300_000, 0, Instant::now()),
            None,
            "another replica is the leader"
        );
        assert_eq!(retention_index(90_000, 300_000), None);
    }

    #[test]
    fn log_is_not_retained_for_stalled_or_far_behind_replica() {
        let tracker = CatchUpTracker::default();
        let start = Instant::now();
        let hour = Duration::from_secs(3600);
        tracker.start_tracking(3, 5_000);
        tracker.start_tracking(4, 6_000);
        tracker.start_tracking(5, 7_000);
        let retention_index = |matched_indexes: [u64; 3], oldest_retained_index, now| {
            let replication_progress = matched_log_ids(&[
                (3, matched_indexes[0]),
                (4, matched_indexes[1]),
                (5, matched_indexes[2]),
            ]);
            tracker.update_retention_index(
                &replication_progress,
                90_000,
                oldest_retained_index,
                now,
            )
        };
        assert_eq!(
            retention_index([10, 10, 10], 0, start + hour),
            Some(5_000),
            "a snapshot transfer has no time limit"
        );
        assert_eq!(
            retention_index([5_000, 10, 10], 0, start + 2 * hour),
            Some(5_000)
        );
        assert_eq!(
            retention_index([5_000, 10, 10], 0, start + 3 * hour),
            Some(6_000),
            "the first replica has stalled"
        );
        assert_eq!(
            retention_index([5_000, 10, 10], 6_500, start + 3 * hour),
            Some(7_000),
            "the second replica is too far behind"
        );
    }

    #[test]
    fn log_is_retained_briefly_after_interrupted_snapshot() {
        let tracker = CatchUpTracker::default();
        let start = Instant::now();
        let retention_index =
            |now| tracker.update_retention_index(&matched_log_ids(&[(3, 10)]), 90_000, 0, now);
        tracker.start_tracking(3, 5_000);
        tracker.mark_interrupted(3, start);
        tracker.mark_interrupted(3, start + RESUME_TIMEOUT.scaled());
        assert_eq!(
            retention_index(start + RESUME_TIMEOUT.scaled()),
            Some(5_000)
        );
        tracker.start_tracking(3, 5_000);
        assert_eq!(
            retention_index(start + 2 * RESUME_TIMEOUT.scaled()),
            Some(5_000),
            "the transfer has resumed"
        );
        tracker.mark_interrupted(3, start);
        assert_eq!(retention_index(start + 2 * RESUME_TIMEOUT.scaled()), None);
    }

    #[test]
    fn log_retention_is_limited_by_free_space() {
        let mut retention = LogRetention::default();
        (1..=10).for_each(|sample_number| {
            retention.add_size_sample(sample_number * 100, sample_number * 1_000);
        });
        assert_eq!(retention.oldest_retained_index(10_000, 20_000), 0);
        assert_eq!(
            retention.oldest_retained_index(10_000, 4_000),
            500,
            "the retained entries must fit in the free space"
        );
        assert_eq!(retention.oldest_retained_index(12_500, 4_000), 800);
        assert_eq!(
            retention.oldest_retained_index(12_500, 0),
            1_000,
            "a replica that has reached the newest sample needs no older entries"
        );
        retention.add_size_sample(1_100, 12_500 + RETAINED_BYTES_MAX);
        retention.add_size_sample(1_200, 12_501 + RETAINED_BYTES_MAX);
        assert_eq!(
            retention.oldest_retained_index(12_501 + 2 * RETAINED_BYTES_MAX, u64::MAX),
            1_100
        );
    }
}
