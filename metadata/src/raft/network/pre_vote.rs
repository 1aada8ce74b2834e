//! Pre-vote (Ongaro's dissertation, section 9.6), which openraft 0.9 lacks. A replica raises its term
//! only if a majority would vote for it. One that was cut off therefore cannot depose a working
//! leader when it returns.

use super::heartbeats::has_majority;
use super::{GroupNetwork, decode_response, postcard_encoder};
use crate::raft_types::{LogId, Raft, Replica};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::time::Duration;
use tenfour_metadata_client::net::FrameKind;
use tenfour_types::Level;
use tenfour_types::level::LINK_PROBES_LEVEL;

/// Returns whether a majority has no leader, and would accept this replica's log.
pub(in crate::raft) async fn wins_pre_vote(
    raft: &Raft,
    network: &GroupNetwork,
    timeout: Duration,
) -> bool {
    if Level::process_max() < LINK_PROBES_LEVEL {
        return true;
    }
    let metrics = raft.server_metrics().borrow().clone();
    let membership = metrics.membership_config.membership();
    let last_log_id = raft.data_metrics().borrow().last_log;
    let other_voters = membership.voter_ids().filter(|id| *id != metrics.id);
    let mut responses: FuturesUnordered<_> = other_voters
        .map(|id| async move {
            let replica = membership.get_node(&id)?;
            let request = request_pre_vote(network, id, replica, last_log_id, timeout);
            let is_granted = tokio::time::timeout(timeout, request).await.ok()??;
            is_granted.then_some(id)
        })
        .collect();
    let mut supporters = BTreeSet::from([metrics.id]);
    while !has_majority(membership, |id| supporters.contains(id)) {
        match responses.next().await {
            Some(supporter) => supporters.extend(supporter),
            None => return false,
        }
    }
    true
}

/// Returns the peer's decision, or `None` if it does not respond. A peer of an older release cannot
/// be asked, and counts as a supporter.
async fn request_pre_vote(
    network: &GroupNetwork,
    peer_id: u64,
    replica: &Replica,
    last_log_id: Option<LogId>,
    timeout: Duration,
) -> Option<bool> {
    let link = network.links.control_link(peer_id, replica).ok()?;
    let connection = link.get_or_connect().await.ok()?;
    if connection.max_feature_level < LINK_PROBES_LEVEL {
        return Some(true);
    }
    let body = postcard_encoder(&last_log_id);
    let response = connection
        .request_with_timeout(timeout, FrameKind::PreVote, network.group_id, body)
        .await;
    decode_response(&response.ok()?).ok()
}
