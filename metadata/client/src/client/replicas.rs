//! Discovers the replicas' current addresses, which may differ from the configured ones, and
//! publishes them to subscribers.

use super::Metadata;
use super::members::{STATUS_TIMEOUT, query_replica};
use crate::net::{Kind, Link, MembersRequest, VersionedMembers};
use std::collections::BTreeMap;
use tenfour_types::{HostPort, Level, Scaled};
use tokio::sync::watch;

/// From this level on, replicas report the log id of their membership.
const MEMBERSHIP_LOG_ID_LEVEL: Level = Level(3);

/// The members of the metadata service.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Replicas {
    /// Term and index of the membership entry, needed because a removed replica keeps reporting an
    /// older membership.
    membership_log_id: (u64, u64),
    /// Addresses by replica id.
    pub addresses: BTreeMap<u64, HostPort>,
}

impl Metadata {
    /// Subscribes to the newest known membership, which is empty until a replica has reported it.
    pub fn replicas(&self) -> watch::Receiver<Replicas> {
        self.shared.replicas.subscribe()
    }

    /// Queries the replicas that are already connected.
    pub(super) async fn discover_replicas(&self) {
        for link in self
            .shared
            .router
            .links()
            .iter()
            .filter(|link| link.connected().is_some())
        {
            self.discover_from(link).await;
        }
    }

    /// Learns all member addresses from a replica, so that the service can be found even if all
    /// configured replicas have moved.
    pub(super) async fn discover_from(&self, link: &Link) {
        let Ok(connection) = link.connection().await else {
            return;
        };
        let time_limit = STATUS_TIMEOUT.scaled();
        let reported: Option<VersionedMembers> =
            if connection.max_feature_level < MEMBERSHIP_LOG_ID_LEVEL {
                let members =
                    query_replica(link, Kind::Members, 0, &MembersRequest::List, time_limit).await;
                members.map(|members| VersionedMembers {
                    since: (0, 0),
                    members,
                })
            } else {
                query_replica(
                    link,
                    Kind::Members,
                    0,
                    &MembersRequest::ListVersioned,
                    time_limit,
                )
                .await
            };
        let Some(VersionedMembers { since, members }) = reported else {
            return;
        };
        let addresses = members
            .into_iter()
            .filter_map(|(id, address)| Some((id, address.parse().ok()?)));
        let reported = Replicas {
            membership_log_id: since,
            addresses: addresses.collect(),
        };
        self.shared.router.reserve(reported.addresses.len());
        for address in reported.addresses.values() {
            self.shared.router.add_address(address);
        }
        self.shared.replicas.send_if_modified(|known| {
            let is_newer = known.membership_log_id < reported.membership_log_id;
            if is_newer {
                *known = reported;
            }
            is_newer
        });
    }
}
