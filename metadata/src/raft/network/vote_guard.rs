//! Keeps a replica whose directory was rolled back (restored from a volume snapshot, say) from
//! electing a leader that lacks committed entries.
//!
//! Raft's election rule compares a candidate's log with the voter's own, and so relies on voters
//! never losing entries. A replica cannot detect its own rollback, so every replica also requires
//! the log of any candidate, including itself, to reach:
//! - the leader's commit position, once the replica has heard from a leader. A candidate that lacks
//!   this position could not win a correct election;
//! - until then, the end of the most recent log among the voters that respond. That voter may be
//!   unable to win, so this rule applies only for a while after startup.
//!
//! Neither rule helps if the only replicas that still have the entries are down when the
//! rolled-back replica starts.

use super::{GroupNetwork, decode_response, encode};
use crate::raft::timing::RaftTiming;
use crate::raft_types::{LogId, Raft, Replica, Vote};
use futures::future::join_all;
use openraft::raft::{VoteRequest, VoteResponse};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::net::Kind;
use tenfour_types::Scaled;

/// Number of election timeouts after startup during which a replica defers to peers with more
/// recent logs.
const DEFER_ELECTION_TIMEOUTS: u32 = 10;

/// What one group of this replica knows about the logs of its peers.
#[derive(Default)]
pub(in crate::raft) struct VoteGuard(Mutex<PeerLogs>);

#[derive(Default)]
struct PeerLogs {
    /// The highest commit position that a leader has sent since startup.
    committed: Option<LogId>,
    /// The highest last log id that polling the other voters (`survey_peer_logs`) has found.
    newest_peer_log_id: Option<LogId>,
    has_surveyed: bool,
}

impl VoteGuard {
    pub(in crate::raft) fn record_commit(&self, committed: Option<LogId>) {
        let mut logs = self.0.lock();
        logs.committed = logs.committed.max(committed);
    }

    /// Rejects a candidate whose log is known to be too old, and any candidate until the other
    /// voters have been polled once. `None` leaves the decision to openraft. `vote` is this
    /// replica's current vote.
    pub(in crate::raft) fn rejection(
        &self,
        request: &VoteRequest<u64>,
        vote: Vote,
    ) -> Option<VoteResponse<u64>> {
        let logs = self.0.lock();
        let required_log_id = logs.committed.or(logs.newest_peer_log_id);
        let knows_peer_logs = logs.has_surveyed || logs.committed.is_some();
        (!knows_peer_logs || request.last_log_id < required_log_id).then_some(VoteResponse {
            vote,
            vote_granted: false,
            last_log_id: required_log_id,
        })
    }
}

/// Polls the other voters for the ends of their logs, from startup until the group has a leader or
/// the deferral period ends. Never returns.
pub(in crate::raft) async fn survey_peer_logs(
    raft: Raft,
    network: Arc<GroupNetwork>,
    id: u64,
    timing: RaftTiming,
) {
    let (guard, interval) = (&network.vote_guard, timing.heartbeat_interval.scaled());
    let deadline = Instant::now() + DEFER_ELECTION_TIMEOUTS * timing.election_max.scaled();
    while Instant::now() < deadline
        && guard.0.lock().committed.is_none()
        && network.log.committed().is_none()
    {
        let members = raft
            .with_raft_state(|state| Arc::clone(state.membership_state.effective()))
            .await;
        let Ok(members) = members else { break };
        let other_voters = members.voter_ids().filter(|voter| *voter != id);
        let other_voters: Vec<(u64, Replica)> = other_voters
            .filter_map(|voter| Some((voter, members.get_node(&voter)?.clone())))
            .collect();
        let probes = other_voters
            .iter()
            .map(|(voter, replica)| fetch_last_log_id(&network, *voter, replica, interval));
        let newest_log_id = join_all(probes).await.into_iter().max().flatten();
        {
            let mut logs = guard.0.lock();
            (logs.newest_peer_log_id, logs.has_surveyed) =
                (logs.newest_peer_log_id.max(newest_log_id), true);
        }
        tokio::time::sleep(interval).await;
    }
    {
        let mut logs = guard.0.lock();
        (logs.newest_peer_log_id, logs.has_surveyed) = (None, true);
    }
    std::future::pending::<()>().await;
}

/// Returns the last log id of a peer. A vote request with the lowest possible vote changes nothing,
/// and replicas at every feature level reject it with their last log id.
async fn fetch_last_log_id(
    network: &GroupNetwork,
    id: u64,
    replica: &Replica,
    timeout: Duration,
) -> Option<LogId> {
    let probe = async {
        let link = network.links.link(id, replica).ok()?;
        let (connection, request) = (
            link.connection().await.ok()?,
            VoteRequest::new(Vote::default(), None),
        );
        let frame = connection
            .request_with_timeout(timeout, Kind::Vote, network.group, encode(&request))
            .await
            .ok()?;
        decode_response::<VoteResponse<u64>>(&frame)
            .ok()?
            .last_log_id
    };
    tokio::time::timeout(timeout, probe).await.ok()?
}
