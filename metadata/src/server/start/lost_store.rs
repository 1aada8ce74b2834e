//! Determines whether a replica's empty store is new or lost, by querying the other replicas.

use crate::server::Core;
use crate::server::greeting::{GREET_TIMEOUT, wait_for_greeting};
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
    /// The store is lost if the id belongs to a member; otherwise this is a new replica, which an
    /// operator must add.
    LostIfMember,
    /// Always lost: the replica is assumed to have been a member.
    AlwaysLost,
    /// The loss is already known, and this is the replacement replica.
    Replacement,
}

/// Fails if the empty directory has a member's id. If the peers do not respond in time, startup
/// proceeds and the check continues in the background; they would reject this incarnation anyway.
pub(super) async fn check_for_lost_store(
    core: &Arc<Core>,
    policy: EmptyStorePolicy,
    tasks: &mut JoinSet<()>,
) -> Result<(), StartError> {
    match was_store_lost(core, policy).await {
        Some(true) => Err(StartError::LostStore { id: core.id }),
        Some(false) => Ok(()),
        None => {
            let check = retry_lost_store_check(Arc::clone(core), policy);
            tasks.spawn(Arc::clone(core).supervise("lost store check", check));
            Ok(())
        }
    }
}

async fn retry_lost_store_check(core: Arc<Core>, policy: EmptyStorePolicy) {
    loop {
        match was_store_lost(&core, policy).await {
            Some(true) => return core.fail(StartError::LostStore { id: core.id }.to_string()),
            Some(false) => return,
            None => tokio::time::sleep(GREET_TIMEOUT.scaled()).await,
        }
    }
}

/// Returns whether a peer knows this id with another incarnation, or `None` if that cannot be
/// determined yet. The local membership, once it includes this replica, overrides the peers.
pub(super) async fn was_store_lost(core: &Core, policy: EmptyStorePolicy) -> Option<bool> {
    if core.member(core.id).is_some() {
        return Some(false);
    }
    let verdict = tokio::time::timeout(
        GREET_TIMEOUT.scaled(),
        query_peers(core, policy, Duration::MAX),
    )
    .await
    .ok()?;
    Some(verdict == PeerVerdict::OtherIncarnation)
}

/// What the peers know about a replica with an empty store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PeerVerdict {
    /// The id is a member with another incarnation: the store was lost.
    OtherIncarnation,
    /// The id is a member with this incarnation.
    SameIncarnation,
    /// A cluster exists, and the id is not a member.
    NotMember,
    /// All peers responded, and none belongs to a cluster.
    NoCluster,
}

/// Waits until a peer knows this id, or all peers have responded. Once a peer reports a cluster,
/// waits at most `grace_period` for each further response.
pub(super) async fn query_peers(
    core: &Core,
    policy: EmptyStorePolicy,
    grace_period: Duration,
) -> PeerVerdict {
    // Query concurrently, so that an unresponsive peer does not delay the others.
    let mut greetings: FuturesUnordered<_> = core
        .other_peers
        .iter()
        .map(|address| wait_for_greeting(&core.identity, address))
        .collect();
    let (mut verdict, mut timeout) = (PeerVerdict::NoCluster, Duration::MAX);
    while let Ok(Some(greeting)) = tokio::time::timeout(timeout, greetings.next()).await {
        if let Some((_, incarnation)) = greeting
            .members
            .iter()
            .find(|(member, _)| *member == core.id)
        {
            let is_same_incarnation = *incarnation == core.incarnation;
            return if is_same_incarnation {
                PeerVerdict::SameIncarnation
            } else {
                PeerVerdict::OtherIncarnation
            };
        }
        if greeting.is_bootstrapped {
            if policy == EmptyStorePolicy::AlwaysLost {
                return PeerVerdict::OtherIncarnation;
            }
            (verdict, timeout) = (PeerVerdict::NotMember, grace_period);
        }
    }
    verdict
}
