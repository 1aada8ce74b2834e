//! How a replica whose store is empty finds out whether it had one: the other replicas know.

use crate::server::Core;
use crate::server::greeting::{GREET_TIMEOUT, wait_for_greeting};
use crate::server::start::error::StartError;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::task::JoinSet;

/// What an empty store means in a cluster that has begun.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EmptyStorePolicy {
    /// A loss, when the id is a member's; else a new replica, which an operator adds.
    LostIfMember,
    /// A loss: whoever has the place was there before.
    AlwaysLost,
    /// The loss is known, and this is the new replica.
    Replacement,
}

/// An empty folder under an id that is a member's has lost its store. Who cannot be asked within the time will refuse this
/// replica's incarnation anyway; asking goes on until one peer has answered.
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

/// Whether a peer knows this id in another life; `None` when nobody can say for now. A replica that has been let in knows better than any peer.
pub(super) async fn was_store_lost(core: &Core, policy: EmptyStorePolicy) -> Option<bool> {
    if core.member(core.id).is_some() {
        return Some(false);
    }
    let verdict =
        tokio::time::timeout(GREET_TIMEOUT.scaled(), query_peers(core, policy, Duration::MAX)).await.ok()?;
    Some(verdict == PeerVerdict::OtherIncarnation)
}

/// What the other replicas know of one whose store is empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PeerVerdict {
    /// The id, in another life: the store was lost.
    OtherIncarnation,
    /// This very life.
    SameIncarnation,
    /// A cluster that it is no member of.
    NotMember,
    /// Nothing: all have answered, and none belongs to a cluster.
    NoCluster,
}

/// Waits for a peer that knows the id, or for all to answer: no longer than `rest_within` once one knows of a cluster.
pub(super) async fn query_peers(
    core: &Core,
    policy: EmptyStorePolicy,
    grace_period: Duration,
) -> PeerVerdict {
    // All at once: one that does not answer is in nobody's way.
    let mut greetings: FuturesUnordered<_> =
        core.other_peers.iter().map(|address| wait_for_greeting(&core.identity, address)).collect();
    let (mut verdict, mut timeout) = (PeerVerdict::NoCluster, Duration::MAX);
    while let Ok(Some(greeting)) = tokio::time::timeout(timeout, greetings.next()).await {
        if let Some((_, incarnation)) = greeting.members.iter().find(|(member, _)| *member == core.id) {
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
