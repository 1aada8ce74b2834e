//! `ReadIndex`, by which a read is linearizable, without openraft's core. That waits for each flush of its log and does nothing else meanwhile, at the
//! leader and at its followers: reads would wait for whatever else their disks write.
//!
//! A read sees all that was acknowledged before it when the leader's table has what was committed when the question came, and nobody else led by then. A leader
//! knows what is committed since an entry of its own is. Nobody else led if a majority follows it, by votes that are on their disks, and says so
//! after the question came: another leader would have had the vote of one of them before.
//!
//! Who votes is read from metrics, which openraft updates between two rounds of its work. The second step of a change of members comes at least a round after the
//! first, so they lag behind by the first one at most, and with that a leader still needs a majority of the old voters.
//!
//! Who says so renews no lease, so a leader whose disk hangs is replaced nevertheless. Where anything is not as usual, openraft finds out.

use super::{GroupLiveness, has_majority, is_leader, is_stable};
use crate::raft::network::encode;
use crate::raft_types::Vote;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::collections::BTreeSet;
use tenfour_metadata_client::net::{GROUP_HEARTBEATS, Kind, Link};
use tenfour_types::Level;
use tokio::time::timeout;

impl GroupLiveness {
    /// Whether this replica led after this was called, and has applied all that was committed then. `false`: openraft has to find out.
    pub(crate) async fn confirm_leadership(&self) -> bool {
        let metrics = self.raft.server_metrics().borrow().clone();
        let (vote, membership) = (metrics.vote, metrics.membership_config.membership());
        let committed = self.network.log.committed().filter(|last| last.leader_id == vote.leader_id);
        let Some(committed) = committed.filter(|_| is_leader(&metrics) && is_stable(membership, metrics.id))
        else {
            return false;
        };
        let peers = self.peers(&metrics).filter(|_| Level::process_max() >= GROUP_HEARTBEATS);
        let Some(peers) = peers else { return false };
        let mut following = BTreeSet::from([metrics.id]);
        let followed = async {
            let probes = peers.iter().map(|(id, link)| self.probe_follower(vote, *id, link));
            let mut probes: FuturesUnordered<_> = probes.collect();
            while !has_majority(membership, |id| following.contains(id)) {
                match probes.next().await {
                    Some(follower) => following.extend(follower),
                    None => return false,
                }
            }
            true
        };
        let is_followed = timeout(self.heartbeat, followed).await.unwrap_or(false);
        // One of the majority is this replica, which may have voted for another since.
        if !is_followed || *self.network.vote.lock() != Some(vote) {
            return false;
        }
        self.applied.clone().wait_for(|applied| *applied >= committed.index).await.is_ok()
    }

    /// The peer's id, if it says that it follows who leads by this vote.
    async fn probe_follower(&self, vote: Vote, id: u64, link: &Link) -> Option<u64> {
        let connection =
            link.connection().await.ok().filter(|connection| connection.max_level >= GROUP_HEARTBEATS)?;
        let (group, wait) = (self.network.group, self.heartbeat);
        let response =
            connection.request_with_timeout(wait, Kind::ConfirmLeader, group, encode(&vote)).await.ok()?;
        (response.kind == Kind::Done && response.decode() == Some(true)).then_some(id)
    }
}
