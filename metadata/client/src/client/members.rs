//! For operators: how the replicas fare, and changing who they are.

use crate::client::{GroupStatus, Metadata, MetadataError, MetadataStatus, ReplicaStatus};
use crate::net::{Frame, Kind, Link, LinkError, METRICS_REQUEST, MembersRequest};
use futures::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::level::HOST_NAMES;
use tenfour_types::metrics::ReplicaMetrics;
use tenfour_types::{HostPort, Level, MetaGroupId, Scaled};

/// A replica tells its status within this.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// First pause before a voter that lags is asked again; it doubles.
const LAG_BACKOFF: Duration = Duration::from_millis(8);
/// A replica says who it is within this.
const GREET_TIMEOUT: Duration = Duration::from_secs(5);
/// A replica has read all of its tables within this.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(600);
/// A new replica catches up with one group within this, or the call is to be repeated.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

/// For how long a replica has had something to write out to the tables of a group, without doing it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FlushWait {
    /// The replica.
    pub replica: u64,
    /// The group.
    pub group: MetaGroupId,
    /// For how long.
    pub duration: Duration,
}

impl Metadata {
    /// Every replica that this handle knows of, asked at once. Voters that lag behind their leader get up to a second to reach the position that it reported.
    pub async fn status(&self) -> Result<MetadataStatus, MetadataError> {
        let deadline = Instant::now() + STATUS_TIMEOUT.scaled();
        let known = self.shared.router.all();
        let fetch_status = async |link: &Link| (link.address().clone(), status_of(link).await);
        let learn = async |link: &Link| futures::join!(fetch_status(link), self.discover_from(link)).0;
        let mut responses = join_all(known.iter().map(|link| learn(link))).await;
        let links = self.shared.router.all();
        // Replicas that nobody had told this handle of.
        let learned = links.iter().filter(|link| !known.iter().any(|known| Arc::ptr_eq(known, link)));
        responses.extend(join_all(learned.map(|link| fetch_status(link))).await);
        let mut status = MetadataStatus { replicas: Vec::new(), unreachable: Vec::new() };
        for (address, response) in responses {
            match response {
                Some(replica) => status.replicas.push((address, replica)),
                None => status.unreachable.push(address),
            }
        }
        // Where a replica was configured once and none is a member any more, nobody is missed.
        let members = self.shared.replicas.borrow().addresses.clone();
        status.unreachable.retain(|at| members.is_empty() || members.values().any(|member| member == at));
        status.replicas.sort_by_key(|(_, replica)| replica.replica);
        if status.replicas.is_empty() {
            return Err(MetadataError::Unavailable("no replica responded".to_owned()));
        }
        let targets = status.progress_targets();
        let followed = status.replicas.iter_mut().filter_map(|(address, replica)| {
            let link = links.iter().find(|link| *link.address() == *address)?;
            Some(await_catch_up(link, replica, &targets, deadline))
        });
        join_all(followed.collect::<Vec<_>>()).await;
        Ok(status)
    }

    /// For how long full memtables have waited to be written out, on each replica that tells it: about zero, unless that has stopped and the
    /// replica's memory and disk fill up. Looked at from time to time.
    pub async fn flush_waits(&self) -> Vec<FlushWait> {
        let links = self.shared.router.all();
        // What is asked with anything at all is answered with this behind the status.
        let requests = links.iter().map(|link| async move {
            let response: Option<(ReplicaStatus, Vec<(MetaGroupId, Duration)>)> =
                query_replica(link, Kind::Status, 0, &true, STATUS_TIMEOUT.scaled()).await;
            response
        });
        // One that has several addresses tells it several times.
        let mut waits = BTreeMap::new();
        for (status, groups) in join_all(requests).await.into_iter().flatten() {
            waits.extend(groups.into_iter().map(|(group, waits)| ((status.replica, group), waits)));
        }
        waits
            .into_iter()
            .map(|((replica, group), waits)| FlushWait { replica, group, duration: waits })
            .collect()
    }

    /// How long the replicas take that answer, by their ids.
    pub async fn metrics(&self) -> BTreeMap<u64, ReplicaMetrics> {
        let links = self.shared.router.all();
        let requests = links.iter().map(|link| async move {
            let response =
                call_replica(link, Kind::Status, 0, &METRICS_REQUEST, STATUS_TIMEOUT.scaled()).await?;
            // One of an earlier version answers with something else, which ends elsewhere.
            response.decode::<(u64, ReplicaMetrics)>()
        });
        // One that has several addresses tells it several times.
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// What the tables of a group hold on each replica that answers: its address, the index of the last entry that it applied, and the
    /// digest of all rows. At the same index all have the same. Each reads all of its rows for it.
    pub async fn digests(&self, group: MetaGroupId) -> Vec<(HostPort, u64, [u8; 16])> {
        let links = self.shared.router.all();
        let requests = links.iter().map(|link| async move {
            let (index, digest) =
                query_replica(link, Kind::Digest, group.0, &(), DIGEST_TIMEOUT.scaled()).await?;
            Some((link.address().clone(), index, digest))
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// The id of the replica that answers at an address, member or not.
    pub async fn replica_at(&self, address: impl Into<HostPort>) -> Result<u64, MetadataError> {
        let address = address.into();
        let link = self.shared.router.link_to(&address);
        let unavailable = |reason: String| MetadataError::Unavailable(reason);
        match tokio::time::timeout(GREET_TIMEOUT.scaled(), link.connection()).await {
            Ok(Ok(pipe)) => Ok(pipe.replica),
            Ok(Err(LinkError::WrongPeer(_, reason))) => Err(MetadataError::ClusterMismatch(reason)),
            Ok(Err(error)) => Err(unavailable(error.to_string())),
            Err(_) => Err(unavailable(format!("{address} did not respond"))),
        }
    }

    /// Adds a replica, running with an empty folder under an id that was never used, to all groups: it learns, and does not
    /// vote yet. Returns when it has caught up. May be repeated.
    pub async fn add_replica(&self, id: u64, address: impl Into<HostPort>) -> Result<(), MetadataError> {
        let (address, mut next) = (address.into(), Some(MetaGroupId(0)));
        while let Some(group) = next {
            self.add_learner(id, address.clone(), &[group]).await?;
            next = self.group_after(group).await?;
        }
        Ok(())
    }

    /// Adds a replica to these groups, as [`Metadata::add_replica`] does to all.
    pub(super) async fn add_learner(
        &self,
        id: u64,
        address: HostPort,
        groups: &[MetaGroupId],
    ) -> Result<(), MetadataError> {
        let request = match address {
            HostPort::Ip(address) => MembersRequest::AddLearner { id, address },
            address @ HostPort::Name(_) if self.level() >= HOST_NAMES => {
                MembersRequest::AddLearnerAt { id, address }
            }
            HostPort::Name(name) => {
                let unknown = |reason: String| MetadataError::Unavailable(reason);
                let resolved =
                    tenfour_rdma::resolve(&name).await.map_err(|error| unknown(error.to_string()))?;
                let address = *resolved
                    .first()
                    .ok_or_else(|| unknown(format!("{name} does not resolve to any address")))?;
                MembersRequest::AddLearner { id, address }
            }
        };
        for group in groups {
            self.change_members(*group, &request).await?;
        }
        Ok(())
    }

    /// Lets a replica vote that was added, and takes another out, in one change of each group; all others stay what they are. Who was taken out
    /// may be stopped. May be repeated.
    pub async fn change_voters(&self, added: Option<u64>, removed: Option<u64>) -> Result<(), MetadataError> {
        let mut next = Some(MetaGroupId(0));
        while let Some(group) = next {
            let request = match self.level() {
                // Replicas of the first level are told all voters, and let everyone else go.
                Level::FIRST => MembersRequest::SetVoters(self.voters_with(group, added, removed).await?),
                _ => MembersRequest::ChangeVoters { added, removed },
            };
            self.change_members(group, &request).await?;
            next = self.group_after(group).await?;
        }
        Ok(())
    }

    async fn voters_with(
        &self,
        group: MetaGroupId,
        added: Option<u64>,
        removed: Option<u64>,
    ) -> Result<BTreeSet<u64>, MetadataError> {
        let status = self.status().await?;
        let unknown =
            || MetadataError::Unavailable(format!("no replica reported the voters of group {group}"));
        let voters = &status.group(group).ok_or_else(unknown)?.voters;
        Ok(voters.iter().copied().filter(|voter| Some(*voter) != removed).chain(added).collect())
    }

    /// Has a group take in a replica whose store was lost, under its new id, in its own place. May be repeated.
    pub async fn rejoin_group(&self, group: MetaGroupId, id: u64) -> Result<(), MetadataError> {
        self.change_members(group, &MembersRequest::Rejoin { id }).await
    }

    /// The next group in which the members are to be changed. Behind the last one that this handle knows there may be others, which came by splits while the
    /// first were changed, and have the members of before. Those that come later have the new ones.
    pub(super) async fn group_after(&self, group: MetaGroupId) -> Result<Option<MetaGroupId>, MetadataError> {
        let next = || self.index_groups().into_iter().find(|other| *other > group);
        if next().is_none() {
            self.refresh_config().await?;
        }
        Ok(next())
    }

    pub(super) async fn change_members(
        &self,
        group: MetaGroupId,
        request: &MembersRequest,
    ) -> Result<(), MetadataError> {
        let timeout_error = MetadataError::OutcomeUnknown;
        self.shared
            .router
            .request(Kind::Members, group, request, CATCH_UP_TIMEOUT.scaled(), timeout_error)
            .await
    }
}

/// Polls a replica until it has reached the targets of the groups in which it votes, at least once, and updates the positions of those that lagged. Under
/// load every follower is a few entries behind at any instant; only one that stays behind cannot stand in for another.
async fn await_catch_up(
    link: &Link,
    replica: &mut ReplicaStatus,
    targets: &BTreeMap<MetaGroupId, (u64, Vec<u64>)>,
    deadline: Instant,
) {
    let (id, mut pause) = (replica.replica, LAG_BACKOFF.scaled());
    let lags = |view: &GroupStatus| {
        targets
            .get(&view.group)
            .is_some_and(|(index, voters)| voters.contains(&id) && view.applied_index < *index)
    };
    while replica.groups.iter().any(lags) {
        tokio::time::sleep(pause.min(deadline.saturating_duration_since(Instant::now()))).await;
        let Some(newer) = status_of(link).await.filter(|newer| newer.replica == id) else { return };
        for view in replica.groups.iter_mut().filter(|view| lags(view)) {
            if let Some(newer) = newer.groups.iter().find(|newer| newer.group == view.group) {
                (view.last_log_index, view.applied_index) = (newer.last_log_index, newer.applied_index);
            }
        }
        if Instant::now() >= deadline {
            return;
        }
        pause *= 2;
    }
}

async fn status_of(link: &Link) -> Option<ReplicaStatus> {
    query_replica(link, Kind::Status, 0, &(), STATUS_TIMEOUT.scaled()).await
}

/// Asks one replica, whoever leads.
pub(super) async fn query_replica<T: DeserializeOwned>(
    link: &Link,
    kind: Kind,
    group: u16,
    request: &impl Serialize,
    timeout: Duration,
) -> Option<T> {
    call_replica(link, kind, group, request, timeout).await?.decode()
}

async fn call_replica(
    link: &Link,
    kind: Kind,
    group: u16,
    request: &impl Serialize,
    timeout: Duration,
) -> Option<Frame> {
    let fill = |out: &mut Vec<u8>| {
        postcard::to_io(request, out).map(drop).map_err(|_| std::io::ErrorKind::InvalidInput.into())
    };
    let requests =
        async { link.connection().await.ok()?.request_with_timeout(timeout, kind, group, fill).await.ok() };
    let response = tokio::time::timeout(timeout, requests).await.ok()??;
    (response.kind == Kind::Done).then_some(response)
}
