//! Elections that nobody has to wait for twice.
//!
//! openraft 0.9 makes a replica wait two seconds more for its next election when another had a longer log than it, and remembers that also while it
//! follows the next leader. And of two that are left, the one with the shorter log cannot be elected, but if its id is greater its vote refuses the other's.
//! So after a second loss there was no leader for four to six seconds, where two are the rule. Here a replica stands when it is overdue, whatever was
//! before, and soon again when it was refused by a vote that cannot win.

use crate::raft::network::GroupLiveness;
use crate::raft::timing::RaftTiming;
use crate::raft_types::{Raft, Replica};
use openraft::metrics::RaftServerMetrics;
use openraft::{RaftState, ServerState};
use std::sync::Arc;
use tenfour_types::Scaled;
use tokio::sync::Notify;

/// Who leads. A leader that has left the group goes on to name itself.
pub(super) fn leader(metrics: &RaftServerMetrics<u64, Replica>) -> Option<u64> {
    metrics.current_leader.filter(|leader| *leader != metrics.id || metrics.state == ServerState::Leader)
}

/// Whether a replica has come back to a group that it had left at this index of the log. What it had acknowledged until then it has forgotten, but for its vote;
/// so it neither votes for others nor stands until its own log has the later entry that made it a member again, and with it all before.
pub(super) fn has_rejoined(raft: &Raft, left_at: u64) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow();
    let is_later = metrics.membership_config.log_id().is_some_and(|entry| entry.index > left_at);
    is_later && metrics.membership_config.membership().get_node(&metrics.id).is_some()
}

/// Stands for election when this replica was outvoted or is overdue, until the group ends.
pub(super) async fn run_elections(
    raft: Raft,
    timing: RaftTiming,
    outvoted: Arc<Notify>,
    liveness: Arc<GroupLiveness>,
    left_at: Option<u64>,
) {
    let (heartbeat, timeout) = (timing.heartbeat.scaled(), timing.election_max.scaled());
    loop {
        let was_outvoted = tokio::time::timeout(heartbeat, outvoted.notified()).await.is_ok();
        if was_outvoted {
            // Others may have elected one of the two meanwhile, who is heard of at once.
            tokio::time::sleep(heartbeat / 2).await;
        }
        if liveness.failure().is_some() {
            continue;
        }
        if let Some(left_at) = left_at {
            let may_campaign = has_rejoined(&raft, left_at);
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
        if leader_silence.is_some_and(|silence| !liveness.is_overdue(silence)) {
            continue;
        }
        // openraft's own clock stood still while heartbeats came together, but for what else the leader sent.
        liveness.reset();
        let Ok(last_heard) = raft.with_raft_state(RaftState::vote_last_modified).await else { return };
        let silence = last_heard.map(|last_heard| last_heard.elapsed()).unwrap_or_default();
        let is_due = match leader_silence {
            Some(_) => liveness.is_overdue(silence),
            None if has_leader => silence > 2 * timeout,
            None => was_outvoted || silence > timeout,
        };
        if is_due && raft.trigger().elect().await.is_err() {
            return;
        }
    }
}
