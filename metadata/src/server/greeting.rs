//! The `Identify` request, with which metadata replicas query each other without needing a leader.
//! The response is a [`Greeting`]. It says whether the replica belongs to a cluster, and which
//! members it knows of.

use crate::server::ReplicaCore;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tenfour_metadata_client::net::{
    ExpectedPeer, FrameKind, Link, LinkError, LocalIdentity as LinkIdentity,
};
use tenfour_types::{HostPort, Scaled};

pub(super) const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(1500);
/// Delay before retrying an unresponsive replica.
pub(super) const IDENTIFY_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A replica's response to an `Identify` request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Greeting {
    /// Whether the replica belongs to a bootstrapped cluster.
    pub(crate) is_bootstrapped: bool,
    pub(crate) object_group_count: u16,
    /// The replica id and incarnation of each known member of the cluster configuration group
    /// (group 0). An incarnation is a random id that changes when a member's database is recreated.
    pub(crate) member_ids_and_incarnations: Vec<(u64, u128)>,
}

pub(super) fn local_greeting(core: &ReplicaCore) -> Greeting {
    let metrics = core.cluster_group().raft.metrics();
    let metrics = metrics.borrow();
    let membership = metrics.membership_config.membership();
    Greeting {
        is_bootstrapped: metrics.last_log_index.is_some(),
        object_group_count: core.startup_object_groups().count() as u16,
        member_ids_and_incarnations: membership
            .nodes()
            .map(|(id, replica)| (*id, replica.incarnation))
            .collect(),
    }
}

/// The id, incarnation and greeting of the replica that responded at an address.
pub(super) struct PeerGreeting {
    pub(super) replica_id: u64,
    pub(super) incarnation: u128,
    pub(super) greeting: Greeting,
}

pub(super) async fn fetch_greeting(
    identity: &LinkIdentity,
    address: &HostPort,
) -> Result<PeerGreeting, LinkError> {
    fetch_greeting_on_link(&Link::new(
        address.clone(),
        identity.clone(),
        ExpectedPeer::AnyReplica,
    ))
    .await
}

async fn fetch_greeting_on_link(link: &Link) -> Result<PeerGreeting, LinkError> {
    let connection = link.get_or_connect().await?;
    let response = connection
        .request_with_timeout(
            IDENTIFY_TIMEOUT.scaled(),
            FrameKind::Identify,
            0,
            |_| Ok(()),
        )
        .await?;
    let decode_error = || {
        LinkError::WrongPeer(
            link.address().clone(),
            "failed to decode the peer's greeting".to_owned(),
        )
    };
    let greeting = response.decode().ok_or_else(decode_error)?;
    Ok(PeerGreeting {
        replica_id: connection.replica_id,
        incarnation: connection.incarnation,
        greeting,
    })
}

/// Retries until the peer responds. For a bootstrapped peer, also waits until its greeting lists
/// the cluster's members.
pub(super) async fn wait_for_greeting(identity: &LinkIdentity, address: &HostPort) -> Greeting {
    // Reuse one `Link` for all attempts, so that its reconnect backoff applies if the wrong peer
    // responds.
    let link = Link::new(address.clone(), identity.clone(), ExpectedPeer::AnyReplica);
    loop {
        match fetch_greeting_on_link(&link).await {
            Ok(PeerGreeting { greeting, .. })
                if !greeting.is_bootstrapped
                    || !greeting.member_ids_and_incarnations.is_empty() =>
            {
                return greeting;
            }
            _ => tokio::time::sleep(IDENTIFY_RETRY_INTERVAL).await,
        }
    }
}
