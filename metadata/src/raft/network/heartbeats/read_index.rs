//! Raft's ReadIndex protocol for linearizable reads, implemented outside openraft's core task. The
//! core blocks on each log flush, both at the leader and at the followers. Reads that went through
//! it would wait for unrelated disk writes.
//!
//! A read sees all previously acknowledged writes if two conditions hold:
//!
//! 1. The leader has applied everything that was committed when the read arrived. A leader knows
//!    the commit index once an entry of its own term is committed.
//! 2. No other replica had become leader when the read arrived. To prove this, the leader sends a
//!    probe to its followers after the read arrives. A majority must confirm that their persisted
//!    vote is for this leader. Another leader would have needed one of those votes.
//!
//! The set of voters comes from openraft's metrics, which may lag by one iteration of its core
//! loop. That is safe, because a membership change takes two steps, at least one iteration apart.
//! The group first enters joint consensus, and then leaves it. If the metrics show a stable
//! membership, the group has therefore at most entered joint consensus. During joint consensus, any
//! leader still needs a majority of the old voters.
//!
//! A probe does not postpone a follower's election timeout, so a leader with a hung disk is still
//! replaced. If the probes cannot confirm leadership, the read falls back to openraft's own check.

use super::{GroupLiveness, PeerLinkList, has_majority, has_stable_membership, is_leader};
use crate::raft::network::postcard_encoder;
use crate::raft_types::{Replica, Vote};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::Membership;
use std::collections::BTreeSet;
use std::time::Duration;
use tenfour_metadata_client::net::{FrameKind, GROUP_HEARTBEATS_LEVEL, Link};
use tenfour_types::{Level, Scaled};
use tokio::time::timeout;

/// The followers that confirmed the previous round of probes are probed first. If they have not
/// responded after this delay, the other followers are probed too.
const PROBE_HEDGE_DELAY: Duration = Duration::from_millis(3);

impl GroupLiveness {
    /// Returns `true` if this replica was the leader at some time during the call, and has applied
    /// everything that was committed when the call started. On `false`, the caller must fall back
    /// to openraft.
    pub(crate) async fn confirm_leadership(&self) -> bool {
        let metrics = self.raft.server_metrics().borrow().clone();
        let vote = metrics.vote;
        let membership = metrics.membership_config.membership();
        let committed_log_id = self
            .network
            .log
            .last_committed()
            .filter(|log_id| log_id.leader_id == vote.leader_id);
        let Some(committed_log_id) = committed_log_id
            .filter(|_| is_leader(&metrics) && has_stable_membership(membership, metrics.id))
        else {
            return false;
        };
        let peer_links = self
            .heartbeat_recipients(&metrics)
            .filter(|_| Level::process_max() >= GROUP_HEARTBEATS_LEVEL);
        let Some(peer_links) = peer_links else {
            return false;
        };
        let majority_probe = self.probe_majority(vote, metrics.id, membership, &peer_links);
        let is_confirmed = timeout(self.heartbeat_interval, majority_probe)
            .await
            .unwrap_or(false);
        // This replica counts towards the majority, so check that it has not voted for another
        // candidate meanwhile.
        if !is_confirmed || *self.network.persisted_vote.lock() != Some(vote) {
            return false;
        }
        self.applied_index
            .clone()
            .wait_for(|applied_index| *applied_index >= committed_log_id.index)
            .await
            .is_ok()
    }

    /// Returns whether a majority follows the leader identified by `vote`. First probes the
    /// followers that confirmed the previous round. Probes the others only if one of those fails or
    /// is late.
    async fn probe_majority(
        &self,
        vote: Vote,
        own_id: u64,
        membership: &Membership<u64, Replica>,
        peer_links: &PeerLinkList,
    ) -> bool {
        let last_quorum = self.last_read_index_quorum.lock().clone();
        let (preferred_peers, mut other_peers): (Vec<_>, Vec<_>) = peer_links
            .iter()
            .partition(|(id, _)| last_quorum.contains(id));
        let mut pending_probes = FuturesUnordered::new();
        for (id, link) in preferred_peers {
            pending_probes.push(self.probe_follower(vote, *id, link));
        }
        let mut confirmed_ids = BTreeSet::from([own_id]);
        while !has_majority(membership, |id| confirmed_ids.contains(id)) {
            let response = if other_peers.is_empty() {
                pending_probes.next().await
            } else {
                let response = timeout(PROBE_HEDGE_DELAY.scaled(), pending_probes.next()).await;
                response.unwrap_or(None)
            };
            match response {
                Some(Some(follower_id)) => {
                    confirmed_ids.insert(follower_id);
                }
                None if other_peers.is_empty() => return false,
                _ => {
                    for (id, link) in other_peers.drain(..) {
                        pending_probes.push(self.probe_follower(vote, *id, link));
                    }
                }
            }
        }
        *self.last_read_index_quorum.lock() = confirmed_ids;
        true
    }

    /// Returns the peer's id if the peer confirms that it follows the leader identified by `vote`.
    async fn probe_follower(&self, vote: Vote, peer_id: u64, link: &Link) -> Option<u64> {
        let connection = link
            .get_or_connect()
            .await
            .ok()
            .filter(|connection| connection.max_feature_level >= GROUP_HEARTBEATS_LEVEL)?;
        let group_id = self.network.group_id;
        let probe_timeout = self.heartbeat_interval;
        let response = connection
            .request_with_timeout(
                probe_timeout,
                FrameKind::ConfirmLeader,
                group_id,
                postcard_encoder(&vote),
            )
            .await
            .ok()?;
        (response.kind == FrameKind::Success && response.decode() == Some(true)).then_some(peer_id)
    }
}
