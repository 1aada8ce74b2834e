//! Where the replicas are now, whatever the configuration says: the handle learns it from whoever it asks, and tells who wants to remember it.

use super::Metadata;
use super::members::{STATUS_TIMEOUT, ask};
use crate::net::{Kind, Link, MembersAt, MembersRequest};
use std::collections::BTreeMap;
use tenfour_types::{HostPort, Level, Scaled};
use tokio::sync::watch;

/// Replicas from this level on say since when the members are members.
const SAY_SINCE: Level = Level(3);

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
    pub(super) async fn learn(&self) {
        for link in self.shared.router.all().iter().filter(|link| link.connected().is_some()) {
            self.learn_from(link).await;
        }
    }

    /// Remembers the addresses of all members that a replica tells, so that they are found also when all that are configured have moved away.
    pub(super) async fn learn_from(&self, link: &Link) {
        let Ok(pipe) = link.pipe().await else { return };
        let within = STATUS_TIMEOUT.scaled();
        let told: Option<MembersAt> = if pipe.speaks < SAY_SINCE {
            let members = ask(link, Kind::Members, 0, &MembersRequest::List, within).await;
            members.map(|members| MembersAt { since: (0, 0), members })
        } else {
            ask(link, Kind::Members, 0, &MembersRequest::ListAt, within).await
        };
        let Some(MembersAt { since, members }) = told else { return };
        let addresses = members.into_iter().filter_map(|(id, address)| Some((id, address.parse().ok()?)));
        let told = Replicas { since, addresses: addresses.collect() };
        self.shared.router.expect(told.addresses.len());
        for address in told.addresses.values() {
            self.shared.router.learn(address);
        }
        self.shared.replicas.send_if_modified(|known| {
            let is_newer = known.since < told.since;
            if is_newer {
                *known = told;
            }
            is_newer
        });
    }
}
