//! Discovers the metadata replicas' current addresses, which may differ from the configured ones,
//! and publishes them to subscribers.

use super::Metadata;
use super::members::{STATUS_TIMEOUT, query_replica};
use crate::net::{FrameKind, Link, MembersRequest, VersionedMembers};
use std::collections::BTreeMap;
use tenfour_types::{HostPort, Level, Scaled};
use tokio::sync::watch;

/// From this feature level on, replicas report the log id of their Raft membership entry.
const MEMBERSHIP_LOG_ID_LEVEL: Level = Level(3);

/// The members of the metadata service.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReplicaSet {
    /// Term and index of the Raft membership entry. Used to discard stale responses, since a
    /// removed replica keeps reporting an older membership.
    membership_log_id: (u64, u64),
    /// Addresses by replica id.
    pub addresses: BTreeMap<u64, HostPort>,
}

impl Metadata {
    /// Subscribes to the newest known set of replicas. The set is empty until a replica has
    /// reported the membership.
    pub fn watch_replicas(&self) -> watch::Receiver<ReplicaSet> {
        self.inner.replica_set_sender.subscribe()
    }

    /// Asks each connected replica for the current membership. Opens no new connections.
    pub(super) async fn discover_replicas(&self) {
        for link in self
            .inner
            .router
            .links()
            .iter()
            .filter(|link| link.current_connection().is_some())
        {
            self.discover_replicas_from(link).await;
        }
    }

    /// Learns the addresses of all members from one replica, so that the service can be found even
    /// if every configured address becomes outdated.
    pub(super) async fn discover_replicas_from(&self, link: &Link) {
        let Ok(connection) = link.get_or_connect().await else {
            return;
        };
        let timeout = STATUS_TIMEOUT.scaled();
        let response: Option<VersionedMembers> = if connection.max_feature_level
            < MEMBERSHIP_LOG_ID_LEVEL
        {
            let members =
                query_replica(link, FrameKind::Members, 0, &MembersRequest::List, timeout).await;
            members.map(|members| VersionedMembers {
                membership_log_id: (0, 0),
                members,
            })
        } else {
            query_replica(
                link,
                FrameKind::Members,
                0,
                &MembersRequest::ListVersioned,
                timeout,
            )
            .await
        };
        let Some(VersionedMembers {
            membership_log_id,
            members,
        }) = response
        else {
            return;
        };
        let addresses = members
            .into_iter()
            .filter_map(|(replica_id, address)| Some((replica_id, address.parse().ok()?)));
        let reported_replicas = ReplicaSet {
            membership_log_id,
            addresses: addresses.collect(),
        };
        self.inner
            .router
            .raise_learned_address_limit(reported_replicas.addresses.len());
        for address in reported_replicas.addresses.values() {
            self.inner.router.add_address(address);
        }
        self.inner
            .replica_set_sender
            .send_if_modified(|current_replicas| {
                let is_newer =
                    current_replicas.membership_log_id < reported_replicas.membership_log_id;
                if is_newer {
                    *current_replicas = reported_replicas;
                }
                is_newer
            });
    }
}
