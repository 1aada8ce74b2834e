//! Starts elections sooner than openraft would.
//!
//! openraft 0.9 delays elections in two ways:
//!
//! 1. A candidate that has seen a replica with a longer log postpones its next election by two
//!    seconds. This delay persists even after a new leader has been elected.
//! 2. If only two replicas survive, the one with the shorter log cannot win. But openraft orders
//!    the votes of one term by replica id. If the replica with the shorter log has the greater id,
//!    it votes for itself and rejects the other replica's vote request for that term. The other
//!    candidate is then *blocked*.
//!
//! If the new leader fails too, these delays would leave the group leaderless for 4-6 s instead of
//! 2 s. This module makes a replica campaign as soon as its election timeout expires, and retry
//! soon after it is blocked.

use crate::raft::network::GroupLiveness;
use crate::raft::timing::RaftTiming;
use crate::raft_types::{Raft, Replica};
use openraft::metrics::RaftServerMetrics;
use openraft::{RaftState, ServerState};
use std::sync::Arc;
use tenfour_types::Scaled;
use tokio::sync::Notify;

/// Returns the current leader. Ignores a former leader that has left the group but still reports
/// itself as the leader.
pub(super) fn current_leader_id(metrics: &RaftServerMetrics<u64, Replica>) -> Option<u64> {
    metrics
        .current_leader
        .filter(|leader_id| *leader_id != metrics.id || metrics.state == ServerState::Leader)
}

/// Whether this replica, which left the group at log index `left_at_index`, has rejoined.
///
/// On leaving, the replica discarded all state except its vote. It must not vote or campaign until
/// its log contains the entry that re-added it. Only then is the log sure to hold every entry that
/// the replica acknowledged before it left.
pub(super) fn has_rejoined(raft: &Raft, left_at_index: u64) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow();
    let membership_changed_after_leaving = metrics
        .membership_config
        .log_id()
        .is_some_and(|log_id| log_id.index > left_at_index);
    membership_changed_after_leaving
        && metrics
            .membership_config
            .membership()
            .get_node(&metrics.id)
            .is_some()
}

/// Starts an election whenever this replica's election timeout expires, or a candidate that cannot
/// win has blocked this replica. Runs until the group stops.
pub(super) async fn run_elections(
    raft: Raft,
    timing: RaftTiming,
    election_blocked: Arc<Notify>,
    liveness: Arc<GroupLiveness>,
    left_at_index: Option<u64>,
) {
    let (heartbeat_interval, election_timeout) = (
        timing.heartbeat_interval.scaled(),
        timing.election_timeout_max.scaled(),
    );
    loop {
        let was_blocked = tokio::time::timeout(heartbeat_interval, election_blocked.notified())
            .await
            .is_ok();
        if was_blocked {
            // Either this replica or the other candidate may have won meanwhile, so wait briefly
            // for a leader's heartbeat.
            tokio::time::sleep(heartbeat_interval / 2).await;
        }
        if liveness.failure_reason().is_some() {
            continue;
        }
        if let Some(left_at_index) = left_at_index {
            let may_campaign = has_rejoined(&raft, left_at_index);
            raft.runtime_config().elect(may_campaign);
            if !may_campaign {
                continue;
            }
        }
        let (has_leader, server_state) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow();
            (metrics.vote.is_committed(), metrics.state)
        };
        if !matches!(server_state, ServerState::Follower | ServerState::Candidate) {
            continue;
        }
        let time_since_heartbeat = liveness.time_since_leader_heartbeat();
        if time_since_heartbeat.is_some_and(|silence| !liveness.is_election_due(silence)) {
            continue;
        }
        // Both `liveness` and openraft's own timer measure how long the leader has been silent.
        // They can differ, because openraft's timer is not reset by combined heartbeats, which
        // cover all groups in one message. `liveness` was checked above. Campaign only if the
        // election is due by openraft's timer too.
        liveness.resume_openraft_timers();
        let Ok(last_heard_at) = raft.with_raft_state(RaftState::vote_last_modified).await else {
            return;
        };
        let openraft_timer_elapsed = last_heard_at
            .map(|last_heard_at| last_heard_at.elapsed())
            .unwrap_or_default();
        let is_election_due = match time_since_heartbeat {
            Some(_) => liveness.is_election_due(openraft_timer_elapsed),
            None if has_leader => openraft_timer_elapsed > 2 * election_timeout,
            None => was_blocked || openraft_timer_elapsed > election_timeout,
        };
        if is_election_due && raft.trigger().elect().await.is_err() {
            return;
        }
    }
}
