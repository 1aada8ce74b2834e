//! Determines why a metadata replica's store (its data on disk) is empty: either the replica is
//! new, or its data was lost.
//!
//! Each store has a random id, its incarnation. The cluster records each member's incarnation. By
//! querying its peers, a replica can therefore tell whether its store was recreated.

use crate::server::ReplicaCore;
use crate::server::greeting::{IDENTIFY_TIMEOUT, wait_for_greeting};
use crate::server::start::error::StartError;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::task::JoinSet;

/// How to interpret an empty store in an existing cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EmptyStorePolicy {
    /// The store counts as lost if the cluster has a member with this replica's id. Otherwise this
    /// is a new replica, which an operator must add.
    LostIfMember,
    /// The store always counts as lost, because the replica is assumed to have been a member.
    AlwaysLost,
    /// The loss was already handled: this replica has a new id and replaces the lost one.
    AlreadyReplaced,
}

/// Fails if the peers report that this replica's store was lost. If they do not respond in time,
/// startup proceeds and the check continues in the background. Proceeding is safe, because the
/// peers reject a member whose incarnation has changed.
pub(super) async fn check_for_lost_store(
    core: &Arc<ReplicaCore>,
    policy: EmptyStorePolicy,
    tasks: &mut JoinSet<()>,
) -> Result<(), StartError> {
    match was_store_lost(core, policy).await {
        Some(true) => Err(StartError::LostStore { id: core.id }),
        Some(false) => Ok(()),
        None => {
            let check_future = retry_lost_store_check(Arc::clone(core), policy);
            tasks.spawn(Arc::clone(core).run_with_panic_guard("lost store check", check_future));
            Ok(())
        }
    }
}

async fn retry_lost_store_check(core: Arc<ReplicaCore>, policy: EmptyStorePolicy) {
    loop {
        match was_store_lost(&core, policy).await {
            Some(true) => {
                return core.report_fatal_error(StartError::LostStore { id: core.id }.to_string());
            }
            Some(false) => return,
            None => tokio::time::sleep(IDENTIFY_TIMEOUT.scaled()).await,
        }
    }
}

/// Returns whether the peers' responses show that this replica's store was lost, or `None` if that
/// cannot be determined yet. Returns `Some(false)` without querying the peers once the local
/// membership includes this replica.
pub(super) async fn was_store_lost(core: &ReplicaCore, policy: EmptyStorePolicy) -> Option<bool> {
    if core.member(core.id).is_some() {
        return Some(false);
    }
    let verdict = tokio::time::timeout(
        IDENTIFY_TIMEOUT.scaled(),
        query_peers(core, policy, Duration::MAX),
    )
    .await
    .ok()?;
    Some(verdict == PeerVerdict::StoreLost)
}

/// What the peers know about a replica with an empty store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PeerVerdict {
    /// The store was lost. Either the replica's id belongs to a member with another incarnation, or
    /// a cluster exists and the policy is `AlwaysLost`.
    StoreLost,
    /// The replica's id belongs to a member with the same incarnation.
    Member,
    /// A cluster exists, but no member has the replica's id.
    NotMember,
    /// All peers responded, and none belongs to a cluster.
    NoCluster,
}

/// Asks all peers about this replica. Returns as soon as a peer lists this replica's id as a
/// member, or when all peers have responded. After a peer has reported a cluster, waits at most
/// `remaining_peers_timeout` for each further response.
pub(super) async fn query_peers(
    core: &ReplicaCore,
    policy: EmptyStorePolicy,
    remaining_peers_timeout: Duration,
) -> PeerVerdict {
    // Query concurrently, so that an unresponsive peer does not delay the others.
    let mut greeting_futures: FuturesUnordered<_> = core
        .other_peer_addresses
        .iter()
        .map(|address| wait_for_greeting(&core.link_identity, address))
        .collect();
    let mut verdict = PeerVerdict::NoCluster;
    let mut response_timeout = Duration::MAX;
    while let Ok(Some(greeting)) =
        tokio::time::timeout(response_timeout, greeting_futures.next()).await
    {
        if let Some((_, incarnation)) = greeting
            .member_ids_and_incarnations
            .iter()
            .find(|(member_id, _)| *member_id == core.id)
        {
            let is_same_incarnation = *incarnation == core.incarnation;
            return if is_same_incarnation {
                PeerVerdict::Member
            } else {
                PeerVerdict::StoreLost
            };
        }
        if greeting.is_bootstrapped {
            if policy == EmptyStorePolicy::AlwaysLost {
                return PeerVerdict::StoreLost;
            }
            (verdict, response_timeout) = (PeerVerdict::NotMember, remaining_peers_timeout);
        }
    }
    verdict
}
