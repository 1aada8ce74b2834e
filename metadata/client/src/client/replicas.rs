//! Where the replicas are now, whatever the configuration says: the handle learns it from whoever it asks, and tells who wants to remember it.

use super::Metadata;
use super::members::{STATUS_TIMEOUT, query_replica};
use crate::net::{Kind, Link, MembersRequest, VersionedMembers};
use std::collections::BTreeMap;
use tenfour_types::{HostPort, Level, Scaled};
use tokio::sync::watch;

/// Replicas from this level on say since when the members are members.
const MEMBERSHIP_LOG_ID_LEVEL: Level = Level(3);

/// The members of the metadata service.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Replicas {
    /// Term and index of the change that made them members: a replica that was taken out goes on to tell older ones.
    since: (u64, u64),
    /// Where each is, by id.
    pub addresses: BTreeMap<u64, HostPort>,
}

impl Metadata {
    /// The replicas as of the newest change that this handle has heard of; none before one has told it.
    pub fn replicas(&self) -> watch::Receiver<Replicas> {
        self.shared.replicas.subscribe()
    }

    /// Asks those that are connected already.
    pub(super) async fn discover_replicas(&self) {
        for link in self.shared.router.all().iter().filter(|link| link.connected().is_some()) {
            self.discover_from(link).await;
        }
    }

    /// Remembers the addresses of all members that a replica tells, so that they are found also when all that are configured have moved away.
    pub(super) async fn discover_from(&self, link: &Link) {
        let Ok(pipe) = link.connection().await else { return };
        let time_limit = STATUS_TIMEOUT.scaled();
        let reported: Option<VersionedMembers> = if pipe.max_level < MEMBERSHIP_LOG_ID_LEVEL {
            let members = query_replica(link, Kind::Members, 0, &MembersRequest::List, time_limit).await;
            members.map(|members| VersionedMembers { since: (0, 0), members })
        } else {
            query_replica(link, Kind::Members, 0, &MembersRequest::ListVersioned, time_limit).await
        };
        let Some(VersionedMembers { since, members }) = reported else { return };
        let addresses = members.into_iter().filter_map(|(id, address)| Some((id, address.parse().ok()?)));
        let reported = Replicas { since, addresses: addresses.collect() };
        self.shared.router.reserve(reported.addresses.len());
        for address in reported.addresses.values() {
            self.shared.router.learn(address);
        }
        self.shared.replicas.send_if_modified(|known| {
            let is_newer = known.since < reported.since;
            if is_newer {
                *known = reported;
            }
            is_newer
        });
    }
}
