//! Prevents a rolled-back replica from helping to elect a leader that lacks committed entries. A
//! replica is rolled back if, for example, its directory is restored from a volume snapshot.
//!
//! Raft's election rule compares a candidate's log with the voter's own, and so relies on voters
//! never losing entries. A replica cannot detect its own rollback. Every replica therefore applies
//! two extra rules to all candidates, including itself:
//!
//! - Once the replica has heard from a leader, the candidate's log must reach that leader's commit
//!   position. A candidate with a shorter log could not win a correct election anyway.
//! - Until then, the replica polls the other voters. The candidate's log must be at least as recent
//!   as that of every voter that responds. This rule applies only for a limited time after startup.
//!   Otherwise the group would stay without a leader if the voter with the most recent log cannot
//!   win.
//!
//! Neither rule helps if all replicas that still have the entries are down when the rolled-back
//! replica starts.

use super::{GroupNetwork, decode_response, postcard_encoder};
use crate::raft::timing::RaftTiming;
use crate::raft_types::{LogId, Raft, Replica, Vote};
use futures::future::join_all;
use openraft::raft::{VoteRequest, VoteResponse};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::net::FrameKind;
use tenfour_types::Scaled;

/// Length of the startup period, in election timeouts. During it, a candidate is denied if its log
/// is behind that of a polled voter.
const STARTUP_PERIOD_IN_ELECTION_TIMEOUTS: u32 = 10;

/// Denies votes to candidates whose logs are known to be out of date. One per group.
#[derive(Default)]
pub(in crate::raft) struct VoteGuard(Mutex<KnownLogPositions>);

#[derive(Default)]
struct KnownLogPositions {
    /// The highest commit position that a leader has sent since startup.
    committed_log_id: Option<LogId>,
    /// The most recent log position that any other voter has reported to `poll_peer_logs`.
    newest_peer_log_id: Option<LogId>,
    has_polled_peers: bool,
}

impl VoteGuard {
    pub(in crate::raft) fn record_leader_commit(&self, committed_log_id: Option<LogId>) {
        let mut positions = self.0.lock();
        positions.committed_log_id = positions.committed_log_id.max(committed_log_id);
    }

    /// Returns a rejection if the candidate's log is known to be out of date. Returns `None` to
    /// leave the decision to openraft. Every candidate is rejected until this replica has polled
    /// the other voters or heard from a leader.
    pub(in crate::raft) fn reject_if_outdated(
        &self,
        request: &VoteRequest<u64>,
        current_vote: Vote,
    ) -> Option<VoteResponse<u64>> {
        let positions = self.0.lock();
        let required_log_id = positions.committed_log_id.or(positions.newest_peer_log_id);
        let knows_peer_logs = positions.has_polled_peers || positions.committed_log_id.is_some();
        (!knows_peer_logs || request.last_log_id < required_log_id).then_some(VoteResponse {
            vote: current_vote,
            vote_granted: false,
            last_log_id: required_log_id,
        })
    }
}

/// Polls the other voters for their last log ids, from startup until the group has a leader or
/// `STARTUP_PERIOD_IN_ELECTION_TIMEOUTS` election timeouts have passed.
///
/// Never returns, because the exit of any of a group's tasks counts as a failure of the group.
pub(in crate::raft) async fn poll_peer_logs(
    raft: Raft,
    network: Arc<GroupNetwork>,
    own_id: u64,
    timing: RaftTiming,
) {
    let vote_guard = &network.vote_guard;
    let poll_interval = timing.heartbeat_interval.scaled();
    let deadline =
        Instant::now() + STARTUP_PERIOD_IN_ELECTION_TIMEOUTS * timing.election_timeout_max.scaled();
    while Instant::now() < deadline
        && vote_guard.0.lock().committed_log_id.is_none()
        && network.log.last_committed().is_none()
    {
        let membership = raft
            .with_raft_state(|state| Arc::clone(state.membership_state.effective()))
            .await;
        let Ok(membership) = membership else { break };
        let other_voter_ids = membership
            .voter_ids()
            .filter(|voter_id| *voter_id != own_id);
        let other_voters: Vec<(u64, Replica)> = other_voter_ids
            .filter_map(|voter_id| Some((voter_id, membership.get_node(&voter_id)?.clone())))
            .collect();
        let poll_futures = other_voters.iter().map(|(voter_id, replica)| {
            fetch_last_log_id(&network, *voter_id, replica, poll_interval)
        });
        let newest_log_id = join_all(poll_futures).await.into_iter().max().flatten();
        {
            let mut positions = vote_guard.0.lock();
            (positions.newest_peer_log_id, positions.has_polled_peers) =
                (positions.newest_peer_log_id.max(newest_log_id), true);
        }
        tokio::time::sleep(poll_interval).await;
    }
    {
        let mut positions = vote_guard.0.lock();
        (positions.newest_peer_log_id, positions.has_polled_peers) = (None, true);
    }
    std::future::pending::<()>().await;
}

/// Returns the last log id of a peer, by sending it a vote request with the lowest possible term
/// and replica id. The peer rejects such a request without changing its state. Replicas of every
/// release include their last log id in the rejection.
async fn fetch_last_log_id(
    network: &GroupNetwork,
    peer_id: u64,
    replica: &Replica,
    timeout: Duration,
) -> Option<LogId> {
    let poll_future = async {
        let link = network.links.control_link(peer_id, replica).ok()?;
        let connection = link.get_or_connect().await.ok()?;
        let request = VoteRequest::new(Vote::default(), None);
        let frame = connection
            .request_with_timeout(
                timeout,
                FrameKind::Vote,
                network.group_id,
                postcard_encoder(&request),
            )
            .await
            .ok()?;
        decode_response::<VoteResponse<u64>>(&frame)
            .ok()?
            .last_log_id
    };
    tokio::time::timeout(timeout, poll_future).await.ok()?
}
