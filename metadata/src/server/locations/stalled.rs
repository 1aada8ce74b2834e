//! Detects when the move of a metadata group to another replica has stalled.
//!
//! Copying a group may take hours, and only the two replicas involved know its progress. A move
//! therefore counts as stalled when its steps are rejected repeatedly, not when it takes long.
//!
//! Until the copy is complete, the task that drives the move keeps asking the group's leader to add
//! the destination replica as a learner. Each time, the leader contacts the destination. If the
//! destination does not respond, the leader rejects the request immediately.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::GroupMove;
use tenfour_metadata_client::client::MetadataError;
use tenfour_types::Scaled;

/// A move is aborted once its steps have been rejected continuously for this long.
const ABORT_TIMEOUT: Duration = Duration::from_secs(600);
/// How long automatic moves avoid the destination of an aborted move.
///
/// Moves are planned by the leader of the cluster configuration group (group 0). That leader may be
/// able to reach the destination even though the moved group's leader cannot. Without this delay,
/// it would start the same move again immediately.
const DESTINATION_AVOIDANCE_PERIOD: Duration = Duration::from_secs(3600);

/// Stalled moves seen by the leader of group 0 since its election.
#[derive(Default)]
pub(super) struct StalledMoves {
    /// The move whose steps are being rejected, and when the current run of rejections started.
    rejected_move: Option<(GroupMove, Instant)>,
    /// The time of the last aborted move to each replica, by replica id.
    aborted_at_by_destination: BTreeMap<u64, Instant>,
}

impl StalledMoves {
    /// Records the outcome of a step taken at `now`, and returns whether to abort the move.
    pub(super) fn record_step_and_check_abort(
        &mut self,
        group_move: &GroupMove,
        step_result: &Result<(), MetadataError>,
        now: Instant,
    ) -> bool {
        let previous_rejection = self
            .rejected_move
            .take()
            .filter(|(rejected_move, _)| rejected_move == group_move);
        if group_move.is_cancelled || !matches!(step_result, Err(MetadataError::Rejected(_))) {
            return false;
        }
        let first_rejected_at =
            previous_rejection.map_or(now, |(_, first_rejected_at)| first_rejected_at);
        self.rejected_move = Some((group_move.clone(), first_rejected_at));
        let should_abort =
            now.saturating_duration_since(first_rejected_at) >= ABORT_TIMEOUT.scaled();
        if should_abort {
            self.aborted_at_by_destination
                .insert(group_move.destination_replica, now);
        }
        should_abort
    }

    pub(super) fn was_last_step_rejected(&self) -> bool {
        self.rejected_move.is_some()
    }

    /// Returns whether automatic moves should avoid `replica_id`.
    pub(super) fn should_avoid_destination(&self, replica_id: u64, now: Instant) -> bool {
        let aborted_at = self.aborted_at_by_destination.get(&replica_id);
        aborted_at.is_some_and(|aborted_at| {
            now.saturating_duration_since(*aborted_at) < DESTINATION_AVOIDANCE_PERIOD.scaled()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::MetaGroupId;

    const MINUTE: Duration = Duration::from_secs(60);

    fn move_to(replica_id: u64) -> GroupMove {
        GroupMove {
            group: MetaGroupId(1),
            source_replica: 1,
            destination_replica: replica_id,
            is_cancelled: false,
        }
    }

    fn rejected_step() -> Result<(), MetadataError> {
        Err(MetadataError::Rejected("cannot reach it".to_owned()))
    }

    #[test]
    fn stalled_move_aborts_and_destination_is_avoided() {
        let mut stalled_moves = StalledMoves::default();
        let started_at = Instant::now();
        for minute in 0u32..10 {
            assert!(
                !stalled_moves.record_step_and_check_abort(
                    &move_to(4),
                    &rejected_step(),
                    started_at + minute * MINUTE
                ),
                "after {minute} minutes"
            );
        }
        assert!(!stalled_moves.should_avoid_destination(4, started_at + 9 * MINUTE));
        let aborted_at = started_at + 10 * MINUTE;
        assert!(stalled_moves.record_step_and_check_abort(
            &move_to(4),
            &rejected_step(),
            aborted_at
        ));
        assert!(
            stalled_moves.record_step_and_check_abort(&move_to(4), &rejected_step(), aborted_at),
            "the abort is requested again, since group 0 may not have committed it"
        );
        let cancelled_move = GroupMove {
            is_cancelled: true,
            ..move_to(4)
        };
        assert!(
            !stalled_moves.record_step_and_check_abort(
                &cancelled_move,
                &rejected_step(),
                aborted_at
            ),
            "a rollback is never aborted"
        );
        // An operator requests the same move again.
        assert!(!stalled_moves.record_step_and_check_abort(
            &move_to(4),
            &rejected_step(),
            aborted_at + MINUTE
        ));
        assert!(
            stalled_moves.should_avoid_destination(4, aborted_at + 59 * MINUTE)
                && !stalled_moves.should_avoid_destination(5, aborted_at)
        );
        assert!(!stalled_moves.should_avoid_destination(4, aborted_at + 60 * MINUTE));
    }

    #[test]
    fn slow_copy_is_not_aborted_while_destination_responds() {
        let mut stalled_moves = StalledMoves::default();
        let started_at = Instant::now();
        for minute in 0u32..3000 {
            // Steps time out while the learner is catching up, and are rejected while it restarts,
            // but never for ten minutes in a row.
            let step_result = if minute % 9 == 0 {
                Err(MetadataError::OutcomeUnknown)
            } else {
                rejected_step()
            };
            assert!(
                !stalled_moves.record_step_and_check_abort(
                    &move_to(4),
                    &step_result,
                    started_at + minute * MINUTE
                ),
                "after {minute} minutes"
            );
        }
        // While the group has no leader, the destination's state is unknown.
        let no_leader_error = Err(MetadataError::Unavailable(
            "the group has no leader".to_owned(),
        ));
        assert!(!stalled_moves.record_step_and_check_abort(
            &move_to(4),
            &no_leader_error,
            started_at + 4000 * MINUTE
        ));
        assert!(!stalled_moves.record_step_and_check_abort(
            &move_to(4),
            &rejected_step(),
            started_at + 4001 * MINUTE
        ));
        assert!(
            !stalled_moves.record_step_and_check_abort(
                &move_to(5),
                &rejected_step(),
                started_at + 4020 * MINUTE
            ),
            "another move restarts the timeout"
        );
    }
}
