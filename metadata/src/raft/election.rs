//! Starts all elections; openraft's own are disabled. Each follows a successful pre-vote.
//!
//! A leader with broken links *yields* to a voter that reaches more replicas: it goes silent until
//! the others have elected a new leader. A replica with broken links also campaigns later.
//!
//! openraft 0.9 would delay elections in two ways:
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

use crate::raft::network::{GroupLiveness, GroupNetwork, wins_pre_vote};
use crate::raft::timing::RaftTiming;
use crate::raft_types::{Raft, Replica};
use openraft::metrics::RaftServerMetrics;
use openraft::{RaftState, ServerState};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::Scaled;

/// How long another voter must have been better connected before this replica acts on it. Replicas
/// do not all notice a peer's failure or return at the same moment.
const OUTCONNECTED_TIME_MIN: Duration = Duration::from_secs(3);
/// How long a leader yields, in election timeouts.
const YIELD_ELECTION_TIMEOUTS: u32 = 4;
/// If no other replica was elected, the leader yields again after a delay that doubles in this range.
const YIELD_BACKOFF_RANGE: (Duration, Duration) =
    (Duration::from_secs(15), Duration::from_mins(10));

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
    network: Arc<GroupNetwork>,
    liveness: Arc<GroupLiveness>,
    left_at_index: Option<u64>,
) {
    let heartbeat_interval = timing.heartbeat_interval.scaled();
    let election_timeout = timing.election_timeout_max.scaled();
    let started_at = Instant::now();
    let mut handover = Handover::default();
    loop {
        let was_blocked =
            tokio::time::timeout(heartbeat_interval, network.election_blocked.notified())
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
        if left_at_index.is_some_and(|left_at_index| !has_rejoined(&raft, left_at_index)) {
            continue;
        }
        let metrics = raft.server_metrics().borrow().clone();
        let voters = metrics.membership_config.voter_ids().collect();
        let reachability = &network.links.reachability;
        let is_outconnected =
            handover.observe(reachability.has_better_connected_voter(metrics.id, &voters));
        if metrics.state != ServerState::Leader || !is_outconnected {
            network.yield_leadership_until(None);
        } else if handover.try_start_yield() {
            tracing::warn!(
                group = network.group_id,
                "some links of this metadata replica are broken; handing the group's leadership to \
                 a better connected replica"
            );
            let deadline = Instant::now() + YIELD_ELECTION_TIMEOUTS * election_timeout;
            network.yield_leadership_until(Some(deadline));
        }
        if !matches!(
            metrics.state,
            ServerState::Follower | ServerState::Candidate
        ) {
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
        let silence = last_heard_at.map_or_else(|| started_at.elapsed(), |at| at.elapsed());
        let is_election_due = if voters.len() == 1 {
            true
        } else if metrics.vote.is_committed() {
            liveness.is_election_due(silence)
        } else {
            let timeout_range = timing.election_timeout_min.scaled()..=election_timeout;
            was_blocked || silence > rand::random_range(timeout_range)
        };
        if !is_election_due || !wins_pre_vote(&raft, &network, election_timeout).await {
            continue;
        }
        if is_outconnected {
            // Give the better connected voter time to win.
            tokio::time::sleep(2 * election_timeout).await;
            if !wins_pre_vote(&raft, &network, election_timeout).await {
                continue;
            }
        }
        // Another replica may have started an election during the pre-vote.
        let is_vote_unchanged = raft.server_metrics().borrow().vote == metrics.vote;
        if is_vote_unchanged && !liveness.has_live_leader() && raft.trigger().elect().await.is_err()
        {
            return;
        }
    }
}

/// Tracks for how long another voter has been better connected than this replica.
#[derive(Default)]
struct Handover {
    outconnected_since: Option<Instant>,
    /// When this replica last yielded, and how long it waits before it does so again.
    last_yield: Option<(Instant, Duration)>,
}

impl Handover {
    /// Returns whether another voter has been better connected for `OUTCONNECTED_TIME_MIN`.
    fn observe(&mut self, has_better_connected_voter: bool) -> bool {
        if !has_better_connected_voter {
            *self = Self::default();
            return false;
        }
        let since = self.outconnected_since.get_or_insert_with(Instant::now);
        since.elapsed() >= OUTCONNECTED_TIME_MIN.scaled()
    }

    fn try_start_yield(&mut self) -> bool {
        let next_delay = match self.last_yield {
            Some((yielded_at, delay)) if yielded_at.elapsed() < delay => return false,
            Some((_, delay)) => (2 * delay).min(YIELD_BACKOFF_RANGE.1.scaled()),
            None => YIELD_BACKOFF_RANGE.0.scaled(),
        };
        self.last_yield = Some((Instant::now(), next_delay));
        true
    }
}
