//! Triggers elections to avoid openraft's extra election delays.
//!
//! openraft 0.9 delays a replica's next election by two seconds if another replica had a longer
//! log, and keeps that penalty while the replica follows the next leader. Also, when two replicas
//! survive, the one with the shorter log cannot win, but its vote for itself blocks the other if
//! its id is greater. A second failure would thus leave the group without a leader for four to six
//! seconds instead of two. This module makes a replica campaign as soon as its election timeout
//! expires, and retry soon after being blocked by a candidate that cannot win.

use crate::raft::network::GroupLiveness;
use crate::raft::timing::RaftTiming;
use crate::raft_types::{Raft, Replica};
use openraft::metrics::RaftServerMetrics;
use openraft::{RaftState, ServerState};
use std::sync::Arc;
use tenfour_types::Scaled;
use tokio::sync::Notify;

/// Returns the current leader. Ignores a former leader that has left the group but still reports
/// itself.
pub(super) fn current_leader(metrics: &RaftServerMetrics<u64, Replica>) -> Option<u64> {
    metrics
        .current_leader
        .filter(|leader| *leader != metrics.id || metrics.state == ServerState::Leader)
}

/// Whether a replica that left the group at log index `leave_index` has rejoined. Such a replica
/// has discarded all state except its vote. It must not vote or campaign until its log contains the
/// entry that re-added it, and thus every entry that it had acknowledged.
pub(super) fn has_rejoined(raft: &Raft, leave_index: u64) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow();
    let is_after_leaving = metrics
        .membership_config
        .log_id()
        .is_some_and(|entry| entry.index > leave_index);
    is_after_leaving
        && metrics
            .membership_config
            .membership()
            .get_node(&metrics.id)
            .is_some()
}

/// Starts an election whenever this replica was blocked by a candidate that cannot win, or its
/// election timeout has expired. Runs until the group stops.
pub(super) async fn run_elections(
    raft: Raft,
    timing: RaftTiming,
    election_blocked: Arc<Notify>,
    liveness: Arc<GroupLiveness>,
    leave_index: Option<u64>,
) {
    let (heartbeat_interval, election_timeout) = (
        timing.heartbeat_interval.scaled(),
        timing.election_max.scaled(),
    );
    loop {
        let was_blocked = tokio::time::timeout(heartbeat_interval, election_blocked.notified())
            .await
            .is_ok();
        if was_blocked {
            // Either candidate may have been elected meanwhile, so wait briefly for its heartbeat.
            tokio::time::sleep(heartbeat_interval / 2).await;
        }
        if liveness.failure().is_some() {
            continue;
        }
        if let Some(leave_index) = leave_index {
            let may_campaign = has_rejoined(&raft, leave_index);
            raft.runtime_config().elect(may_campaign);
            if !may_campaign {
                continue;
            }
        }
        let (has_leader, role) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow();
            (metrics.vote.is_committed(), metrics.state)
        };
        if !matches!(role, ServerState::Follower | ServerState::Candidate) {
            continue;
        }
        let leader_silence = liveness.leader_silence();
        if leader_silence.is_some_and(|silence| !liveness.is_election_due(silence)) {
            continue;
        }
        // Combined heartbeats do not update openraft's own timer; only the leader's other messages
        // do.
        liveness.resume_openraft_timers();
        let Ok(last_heard) = raft.with_raft_state(RaftState::vote_last_modified).await else {
            return;
        };
        let silence = last_heard
            .map(|last_heard| last_heard.elapsed())
            .unwrap_or_default();
        let is_due = match leader_silence {
            Some(_) => liveness.is_election_due(silence),
            None if has_leader => silence > 2 * election_timeout,
            None => was_blocked || silence > election_timeout,
        };
        if is_due && raft.trigger().elect().await.is_err() {
            return;
        }
    }
}
