//! What replicas tell each other before any of them leads: who they are, and which members they know.

use crate::server::Core;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tenfour_metadata_client::net::{ExpectedPeer, Identity as Introduction, Kind, Link, LinkError};
use tenfour_types::{HostPort, Scaled};

/// A replica answers within this.
pub(super) const GREET_TIMEOUT: Duration = Duration::from_millis(1500);
/// Pause before one that did not answer is asked again.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// What a replica says of itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Greeting {
    /// It belongs to a cluster.
    pub(crate) is_bootstrapped: bool,
    pub(crate) index_groups: u16,
    /// Members of group 0 as it knows them.
    pub(crate) members: Vec<(u64, u128)>,
}

pub(super) fn greeting(core: &Core) -> Greeting {
    let metrics = core.cluster_group().raft.metrics();
    let metrics = metrics.borrow();
    let membership = metrics.membership_config.membership();
    Greeting {
        is_bootstrapped: metrics.last_log_index.is_some(),
        index_groups: core.index_groups().count() as u16,
        members: membership.nodes().map(|(id, replica)| (*id, replica.incarnation)).collect(),
    }
}

/// Who answers at an address, and what it knows.
pub(super) struct GreetedPeer {
    pub(super) id: u64,
    pub(super) incarnation: u128,
    pub(super) greeting: Greeting,
}

pub(super) async fn greet(identity: &Introduction, address: &HostPort) -> Result<GreetedPeer, LinkError> {
    greet_over(&Link::new(address.clone(), identity.clone(), ExpectedPeer::AnyReplica)).await
}

async fn greet_over(link: &Link) -> Result<GreetedPeer, LinkError> {
    let connection = link.connection().await?;
    let response =
        connection.request_with_timeout(GREET_TIMEOUT.scaled(), Kind::Greet, 0, |_| Ok(())).await?;
    let unreadable =
        || LinkError::WrongPeer(link.address().clone(), "failed to decode the peer's greeting".to_owned());
    let greeting = response.decode().ok_or_else(unreadable)?;
    Ok(GreetedPeer { id: connection.replica, incarnation: connection.incarnation, greeting })
}

/// Asks until there is an answer, and until whoever belongs to a cluster knows its members.
pub(super) async fn wait_for_greeting(identity: &Introduction, address: &HostPort) -> Greeting {
    // It remembers failures, and asks a stranger more and more seldom.
    let link = Link::new(address.clone(), identity.clone(), ExpectedPeer::AnyReplica);
    loop {
        match greet_over(&link).await {
            Ok(GreetedPeer { greeting, .. }) if !greeting.is_bootstrapped || !greeting.members.is_empty() => {
                return greeting;
            }
            _ => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}
