//! Queries and changes which replicas host each metadata Raft group, for clusters in which not
//! every replica hosts every group.

use crate::api::ClusterCommand;
use crate::api::cluster::GroupLocations;
use crate::api::queries;
use crate::client::{Metadata, MetadataError};
use crate::net::{ConfirmedMembers, FrameKind, MembersRequest};
use futures::future::BoxFuture;
use std::time::{Duration, Instant};
use tenfour_types::level::MOVABLE_METADATA_GROUPS_LEVEL;
use tenfour_types::{HostPort, MetaGroupId, Scaled};

/// Time allowed for a membership change to finish, including one that was interrupted and must be
/// resumed.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Metadata {
    /// Returns which replicas host each metadata group, or `None` if every replica hosts all
    /// groups.
    pub async fn group_locations(&self) -> Result<Option<GroupLocations>, MetadataError> {
        if self.refresh_level().await?.level < MOVABLE_METADATA_GROUPS_LEVEL {
            return Ok(None);
        }
        self.cluster_query(queries::Locations).await
    }

    /// Adds a replica as a Raft learner of group 0, which holds the cluster configuration. The
    /// replica joins no other group, and votes in none, until groups are moved to it. The replica
    /// must be running with an empty directory and an unused id.
    ///
    /// Also enables automatic moves of groups between replicas, unless an operator has already
    /// enabled or disabled them. Idempotent.
    pub async fn add_non_voting_replica(
        &self,
        replica_id: u64,
        address: impl Into<HostPort>,
    ) -> Result<(), MetadataError> {
        if self.group_locations().await?.is_none() {
            let reply = self
                .cluster_command(ClusterCommand::SetAutoSpread { is_enabled: true })
                .await?;
            reply.map_err(|error| MetadataError::Rejected(error.to_string()))?;
        }
        self.add_learner_to_groups(replica_id, address.into(), &[MetaGroupId(0)])
            .await
    }

    /// Replaces a replica in all its groups. The new replica joins as a learner, and then becomes a
    /// voter wherever the old replica was one. Idempotent.
    pub async fn replace_replica(
        &self,
        old_replica_id: u64,
        new_replica_id: u64,
        address: impl Into<HostPort>,
    ) -> Result<(), MetadataError> {
        if self.group_locations().await?.is_none() {
            self.add_replica(new_replica_id, address).await?;
            return self
                .change_voters(Some(new_replica_id), Some(old_replica_id))
                .await;
        }
        let address = address.into();
        let mut next_group = Some(MetaGroupId(0));
        while let Some(group) = next_group {
            let members = self.wait_for_stable_members(group).await?;
            if members.contains(old_replica_id) {
                self.add_learner_to_groups(new_replica_id, address.clone(), &[group])
                    .await?;
                let added_voter_id =
                    Some(new_replica_id).filter(|_| members.voters.contains(&old_replica_id));
                self.change_group_voters(group, added_voter_id, Some(old_replica_id))
                    .await?;
            }
            next_group = self.next_group_after(group).await?;
        }
        Ok(())
    }

    /// Waits until no membership change is in progress in a group, and returns its members. If a
    /// change was interrupted, the group's leader completes it.
    async fn wait_for_stable_members(
        &self,
        group: MetaGroupId,
    ) -> Result<ConfirmedMembers, MetadataError> {
        let deadline = Instant::now() + MEMBERSHIP_CHANGE_TIMEOUT.scaled();
        loop {
            if let Some(members) = self.confirmed_members(group).await? {
                return Ok(members);
            }
            if Instant::now() > deadline {
                return Err(MetadataError::Unavailable(format!(
                    "a membership change of metadata group {group} is still in progress"
                )));
            }
            tokio::time::sleep(RETRY_INTERVAL.scaled()).await;
        }
    }

    /// In a single membership change, promotes `added_voter_id` from learner to voter, and removes
    /// `removed_replica_id` from the group.
    async fn change_group_voters(
        &self,
        group: MetaGroupId,
        added_voter_id: Option<u64>,
        removed_replica_id: Option<u64>,
    ) -> Result<(), MetadataError> {
        self.change_members(
            group,
            &MembersRequest::ChangeVoters {
                added_voter: added_voter_id,
                removed_replica: removed_replica_id,
            },
        )
        .await
    }

    /// Like `change_group_voters`, but only if the group's membership has not changed since the
    /// Raft log index `membership_index`.
    pub async fn change_voters_if_unchanged(
        &self,
        group: MetaGroupId,
        membership_index: u64,
        added_voter_id: Option<u64>,
        removed_replica_id: u64,
    ) -> Result<(), MetadataError> {
        self.change_members(
            group,
            &MembersRequest::ChangeVotersIfUnchanged {
                membership_index,
                added_voter: added_voter_id,
                removed_replica: removed_replica_id,
            },
        )
        .await
    }

    /// Adds a learner to one group, and waits until it has caught up.
    pub async fn add_learner_to_group(
        &self,
        group: MetaGroupId,
        replica_id: u64,
        address: HostPort,
    ) -> Result<(), MetadataError> {
        self.add_learner_to_groups(replica_id, address, &[group])
            .await
    }

    /// Returns a group's members, as confirmed by its leader, or `None` while a membership change
    /// is in progress.
    #[inline(never)]
    pub fn confirmed_members(
        &self,
        group: MetaGroupId,
    ) -> BoxFuture<'_, Result<Option<ConfirmedMembers>, MetadataError>> {
        Box::pin(async move {
            self.inner
                .router
                .send_query(FrameKind::ConfirmMembers, group, &())
                .await
        })
    }
}
