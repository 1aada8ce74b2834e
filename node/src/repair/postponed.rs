//! Postpones the retry of shards that a repair round failed to repair. A round is one pass over
//! this node's shards.
//!
//! A retry is expensive and usually fails again. For example, it may read nine shards of a stripe
//! only to find that no tenth is available. It may also reread all shards of a slot.
//!
//! All postponed shards are retried when the cluster map changes or a full local disk has space
//! again. Otherwise they are retried with a backoff that doubles while their number does not fall.
//!
//! The backoff applies only to the shards that failed. A shard is still repaired without delay if
//! it is newly damaged, or was newly written to a disk other than its assigned one.
//!
//! Invariant: if a slot is moving to this node and has postponed shards, its move is never reported
//! as complete.
//!
//! `docs/ARCHITECTURE.md` defines the terms.

use parking_lot::Mutex;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::{DiskId, Epoch, PlacementGroupId, Scaled, ShardIndex, StripeId, StripeRow};
use tokio::time::Instant;

/// Initial and maximum backoff.
const BACKOFF_MIN_AND_MAX: (Duration, Duration) =
    (Duration::from_secs(5), Duration::from_secs(300));
/// Maximum number of failed shards that are remembered individually. Further failures are tracked
/// only by slot. An untracked shard on a disk other than its assigned one is therefore retried in
/// every round.
const TRACKED_SHARDS_MAX: usize = 1 << 18;

/// Shards that could not be repaired.
#[derive(Default)]
pub(super) struct FailedShards {
    pub(super) shard_count: u64,
    /// The slots to which the failed shards belong. The moves of these slots must not be reported
    /// as complete.
    pub(super) slots: HashSet<(PlacementGroupId, ShardIndex)>,
    shards: HashSet<(StripeId, ShardIndex)>,
}

impl FailedShards {
    pub(super) fn add(&mut self, row: &StripeRow, index: ShardIndex) {
        self.shard_count += 1;
        self.slots.insert((row.group, index));
        if self.shards.len() < TRACKED_SHARDS_MAX {
            self.shards.insert((row.id, index));
        }
    }

    pub(super) fn contains(&self, stripe_id: StripeId, index: ShardIndex) -> bool {
        self.shards.contains(&(stripe_id, index))
    }
}

/// The cluster state at the time of a failed repair. If it changes, a retry may succeed.
#[derive(Clone, Default)]
pub(super) struct RetryConditions {
    pub(super) map_epoch: Epoch,
    /// Local disks with free space.
    pub(super) writable_disks: BTreeSet<DiskId>,
}

/// Backoff state that is kept between rounds.
#[derive(Default)]
pub(super) struct PostponedShards(Mutex<BackoffState>);

#[derive(Default)]
struct BackoffState {
    failed_shards: Arc<FailedShards>,
    conditions: RetryConditions,
    backoff: Duration,
    retry_at: Option<Instant>,
}

impl PostponedShards {
    /// Returns the shards that a round starting now should skip.
    pub(super) fn shards_to_skip(
        &self,
        conditions: &RetryConditions,
        now: Instant,
    ) -> Arc<FailedShards> {
        let state = self.0.lock();
        let are_conditions_unchanged = conditions.map_epoch == state.conditions.map_epoch
            && conditions
                .writable_disks
                .is_subset(&state.conditions.writable_disks);
        match state.retry_at {
            Some(retry_at) if are_conditions_unchanged && now < retry_at => {
                Arc::clone(&state.failed_shards)
            }
            _ => Arc::default(),
        }
    }

    /// Records the failures of a round, and starts or doubles the backoff.
    ///
    /// Do not call this if the round skipped postponed shards. The new failures of such a round
    /// stay unrecorded, and the next round retries them.
    pub(super) fn record_round_failures(
        &self,
        conditions: RetryConditions,
        failed_shards: FailedShards,
        now: Instant,
    ) {
        let mut state = self.0.lock();
        if failed_shards.shard_count == 0 {
            *state = BackoffState::default();
            return;
        }
        let is_same_failure = conditions.map_epoch == state.conditions.map_epoch
            && failed_shards.shard_count >= state.failed_shards.shard_count;
        let previous_backoff = if is_same_failure {
            state.backoff
        } else {
            Duration::ZERO
        };
        let backoff = (2 * previous_backoff).clamp(BACKOFF_MIN_AND_MAX.0, BACKOFF_MIN_AND_MAX.1);
        *state = BackoffState {
            failed_shards: Arc::new(failed_shards),
            conditions,
            backoff,
            retry_at: Some(now + backoff.scaled()),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_resets_the_backoff() {
        let postponed_shards = PostponedShards::default();
        let conditions = RetryConditions::default();
        let now = Instant::now();
        let is_retried_soon_after = |shard_count| {
            let failed_shards = FailedShards {
                shard_count,
                ..FailedShards::default()
            };
            postponed_shards.record_round_failures(conditions.clone(), failed_shards, now);
            let soon = now + BACKOFF_MIN_AND_MAX.0.scaled();
            let skipped_shards = postponed_shards.shards_to_skip(&conditions, soon);
            skipped_shards.shard_count == 0
        };
        assert_eq!([9, 9, 8].map(is_retried_soon_after), [true, false, true]);
    }

    #[test]
    fn repeated_failures_back_off_until_conditions_change() {
        let postponed_shards = PostponedShards::default();
        let started_at = Instant::now();
        let instant_after_seconds = |seconds| started_at + Duration::from_secs(seconds).scaled();
        let make_conditions = |epoch, writable_disks: &[u32]| RetryConditions {
            map_epoch: Epoch(epoch),
            writable_disks: writable_disks.iter().copied().map(DiskId).collect(),
        };
        let record_failure = |conditions: RetryConditions, seconds| {
            let failed_shards = FailedShards {
                shard_count: 1,
                ..FailedShards::default()
            };
            postponed_shards.record_round_failures(
                conditions,
                failed_shards,
                instant_after_seconds(seconds),
            );
        };
        let skipped_count = |conditions: &RetryConditions, seconds| {
            postponed_shards
                .shards_to_skip(conditions, instant_after_seconds(seconds))
                .shard_count
        };
        let unchanged_conditions = make_conditions(1, &[7]);
        let mut now_seconds = 0;
        for backoff_seconds in [5, 10, 20, 40, 80, 160, 300, 300] {
            assert_eq!(skipped_count(&unchanged_conditions, now_seconds), 0);
            record_failure(unchanged_conditions.clone(), now_seconds);
            assert_eq!(
                (
                    skipped_count(&unchanged_conditions, now_seconds + backoff_seconds - 1),
                    skipped_count(&unchanged_conditions, now_seconds + backoff_seconds)
                ),
                (1, 0)
            );
            now_seconds += backoff_seconds;
        }
        record_failure(unchanged_conditions.clone(), now_seconds);
        assert_eq!(
            skipped_count(&make_conditions(1, &[]), now_seconds),
            1,
            "another disk filling up does not trigger a retry"
        );
        assert_eq!(
            skipped_count(&make_conditions(1, &[7, 8]), now_seconds),
            0,
            "a disk with free space triggers a retry"
        );
        let new_epoch_conditions = make_conditions(2, &[7]);
        assert_eq!(skipped_count(&new_epoch_conditions, now_seconds), 0);
        record_failure(new_epoch_conditions.clone(), now_seconds);
        assert_eq!(
            (
                skipped_count(&new_epoch_conditions, now_seconds + 4),
                skipped_count(&new_epoch_conditions, now_seconds + 5)
            ),
            (1, 0),
            "a new epoch resets the backoff"
        );
        record_failure(new_epoch_conditions.clone(), now_seconds);
        postponed_shards.record_round_failures(
            new_epoch_conditions.clone(),
            FailedShards::default(),
            instant_after_seconds(now_seconds),
        );
        assert_eq!(skipped_count(&new_epoch_conditions, now_seconds), 0);
    }
}
