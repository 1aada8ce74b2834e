//! Index groups that are on some of the replicas: where they are, and who votes in which.

use crate::api::cluster::Locations;
use crate::api::{ClusterCommand, ClusterQuery, ClusterResponse};
use crate::client::{Metadata, MetadataError, invalid_response};
use crate::net::{Kind, Members, MembersRequest};
use std::time::{Duration, Instant};
use tenfour_types::level::GROUPS_MOVE;
use tenfour_types::{HostPort, MetaGroupId, Scaled};

/// A change of members comes to its end within this, also one that was cut off halfway.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Metadata {
    /// Which replicas have each index group; `None`: every replica has all.
    pub async fn locations(&self) -> Result<Option<Locations>, MetadataError> {
        if self.refresh_level().await?.level < GROUPS_MOVE {
            return Ok(None);
        }
        match self.cluster_query(ClusterQuery::Locations).await? {
            ClusterResponse::Locations(locations) => Ok(locations),
            _ => Err(invalid_response()),
        }
    }

    /// Adds a replica, running with an empty folder under an id that was never used, that votes in no group until groups move to it: it learns group 0 alone.
    /// From then on groups move by themselves, unless an operator has said otherwise before. May be repeated.
    pub async fn add_host(&self, id: u64, address: impl Into<HostPort>) -> Result<(), MetadataError> {
        if self.locations().await?.is_none() {
            let spread = self.cluster(ClusterCommand::SpreadGroups { is_enabled: true }).await?;
            spread.map_err(|error| MetadataError::Rejected(error.to_string()))?;
        }
        self.add_learner(id, address.into(), &[MetaGroupId(0)]).await
    }

    /// Puts a replica in the place of another, in the groups which that has: it learns, and then votes where the other did. May be repeated.
    pub async fn replace_replica(
        &self,
        old: u64,
        new: u64,
        address: impl Into<HostPort>,
    ) -> Result<(), MetadataError> {
        if self.locations().await?.is_none() {
            self.add_replica(new, address).await?;
            return self.change_voters(Some(new), Some(old)).await;
        }
        let (address, mut next) = (address.into(), Some(MetaGroupId(0)));
        while let Some(group) = next {
            let members = self.stable_members_of(group).await?;
            if members.contains(old) {
                self.add_learner(new, address.clone(), &[group]).await?;
                let added = Some(new).filter(|_| members.voters.contains(&old));
                self.change_voters_of(group, added, Some(old)).await?;
            }
            next = self.group_after(group).await?;
        }
        Ok(())
    }

    /// Who the members of a group are, once nobody changes them. A change that was cut off is completed by the group's leader.
    async fn stable_members_of(&self, group: MetaGroupId) -> Result<Members, MetadataError> {
        let deadline = Instant::now() + MEMBERSHIP_CHANGE_TIMEOUT.scaled();
        loop {
            if let Some(members) = self.members_of(group).await? {
                return Ok(members);
            }
            if Instant::now() > deadline {
                return Err(MetadataError::Unavailable(format!(
                    "a membership change of group {group} is still in progress"
                )));
            }
            tokio::time::sleep(RETRY_INTERVAL.scaled()).await;
        }
    }

    /// Has one group take a replica for a voter and let another one go, in one change.
    async fn change_voters_of(
        &self,
        group: MetaGroupId,
        added: Option<u64>,
        removed: Option<u64>,
    ) -> Result<(), MetadataError> {
        self.change_members(group, &MembersRequest::ChangeVoters { added, removed }).await
    }

    /// The same, if the members are still those that the log entry of this index made.
    pub async fn change_voters_at(
        &self,
        group: MetaGroupId,
        since: u64,
        added: Option<u64>,
        removed: u64,
    ) -> Result<(), MetadataError> {
        self.change_members(group, &MembersRequest::ChangeVotersIfUnchanged { since, added, removed }).await
    }

    /// Has one group teach a replica everything. Returns when it has caught up.
    pub async fn add_learner_to_group(
        &self,
        group: MetaGroupId,
        id: u64,
        address: HostPort,
    ) -> Result<(), MetadataError> {
        self.add_learner(id, address, &[group]).await
    }

    /// Who the members of a group are, by its leader's confirmed word; `None` while they change.
    pub async fn members_of(&self, group: MetaGroupId) -> Result<Option<Members>, MetadataError> {
        self.shared.router.read(Kind::Confirm, group, &()).await
    }
}
