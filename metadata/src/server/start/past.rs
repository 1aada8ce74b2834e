//! How a replica whose store is empty finds out whether it had one: the other replicas know.

use crate::server::Core;
use crate::server::greeting::{GREET_TIMEOUT, greeted};
use crate::server::start::error::StartError;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::task::JoinSet;

/// What an empty store means in a cluster that has begun.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Past {
    /// A loss, when the id is a member's; else a new replica, which an operator adds.
    Kept,
    /// A loss: whoever has the place was there before.
    Wanted,
    /// The loss is known, and this is the new replica.
    Given,
}

/// An empty folder under an id that is a member's has lost its store. Who cannot be asked within the time will refuse this
/// replica's incarnation anyway; asking goes on until one peer has answered.
pub(super) async fn look_for_past(
    core: &Arc<Core>,
    past: Past,
    tasks: &mut JoinSet<()>,
) -> Result<(), StartError> {
    match has_past(core, past).await {
        Some(true) => Err(StartError::LostStore { id: core.id }),
        Some(false) => Ok(()),
        None => {
            let looking = keep_looking_for_past(Arc::clone(core), past);
            tasks.spawn(Arc::clone(core).watched("check for a lost store", looking));
            Ok(())
        }
    }
}

async fn keep_looking_for_past(core: Arc<Core>, past: Past) {
    loop {
        match has_past(&core, past).await {
            Some(true) => return core.die(StartError::LostStore { id: core.id }.to_string()),
            Some(false) => return,
            None => tokio::time::sleep(GREET_TIMEOUT.scaled()).await,
        }
    }
}

/// Whether a peer knows this id in another life; `None` when nobody can say for now. A replica that has been let in knows better than any peer.
pub(super) async fn has_past(core: &Core, past: Past) -> Option<bool> {
    if core.member(core.id).is_some() {
        return Some(false);
    }
    let asked =
        tokio::time::timeout(GREET_TIMEOUT.scaled(), ask_for_past(core, past, Duration::MAX)).await.ok()?;
    Some(asked == PeersKnow::AnotherLife)
}

/// What the other replicas know of one whose store is empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PeersKnow {
    /// The id, in another life: the store was lost.
    AnotherLife,
    /// This very life.
    ThisLife,
    /// A cluster that it is no member of.
    Cluster,
    /// Nothing: all have answered, and none belongs to a cluster.
    Nothing,
}

/// Waits for a peer that knows the id, or for all to answer: no longer than `rest_within` once one knows of a cluster.
pub(super) async fn ask_for_past(core: &Core, past: Past, rest_within: Duration) -> PeersKnow {
    // All at once: one that does not answer is in nobody's way.
    let mut greetings: FuturesUnordered<_> =
        core.others.iter().map(|address| greeted(&core.introduction, address)).collect();
    let (mut known, mut patience) = (PeersKnow::Nothing, Duration::MAX);
    while let Ok(Some(greeting)) = tokio::time::timeout(patience, greetings.next()).await {
        if let Some((_, incarnation)) = greeting.members.iter().find(|(member, _)| *member == core.id) {
            let is_this = *incarnation == core.incarnation;
            return if is_this { PeersKnow::ThisLife } else { PeersKnow::AnotherLife };
        }
        if greeting.begun {
            if past == Past::Wanted {
                return PeersKnow::AnotherLife;
            }
            (known, patience) = (PeersKnow::Cluster, rest_within);
        }
    }
    known
}
