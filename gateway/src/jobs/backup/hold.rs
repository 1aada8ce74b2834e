//! The backup hold prevents garbage collection of the object data that the newest metadata backup
//! references. The hold does not depend on any one gateway.
//!
//! Suppose that an object is overwritten after a backup, and then the metadata is lost. The
//! object's new version is not in the backup. Without the hold, its old data would be gone too.
//!
//! The hold is a dedicated lease from the metadata service ([`BACKUP_LEASE_HOLDER`]). It acts like
//! a reader that started before the backup's snapshot. In each metadata group, the lease has a
//! watermark, which is a Raft log index. Only data that was replaced or deleted before the
//! watermark may be collected. When another backup completes, the watermarks advance to that
//! backup's log indexes.
//!
//! If no backup completes for a long time, or a disk is full, the lease is ended to free space. The
//! next backup creates a new lease.
//!
//! All gateways maintain the lease, with idempotent commands. If no gateway is running, the lease
//! expires after a day, like a gateway's own lease.

use crate::gateway::Gateway;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::backup::BACKUP_LEASE_HOLDER;
use tenfour_metadata_client::api::cluster::ClusterSuccess;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::api::{
    BackupInfo, ClusterCommand, ClusterQuery, ClusterResponse, Envelope, IndexCommand, Watermark,
};
use tenfour_types::{LeaseId, MetaGroupId};

/// This gateway's view of the backup lease.
#[derive(Default)]
pub(super) struct BackupHold {
    lease_id: Option<LeaseId>,
    /// Number of the backup to which the watermark was last advanced.
    watermark_backup_number: u64,
}

impl BackupHold {
    /// Whether the lease existed when it was last renewed.
    pub(super) fn is_held(&self) -> bool {
        self.lease_id.is_some()
    }

    /// Renews the lease, and lets garbage collection free the data that was replaced before
    /// `newest_backup` was taken.
    pub(super) async fn advance_to_backup(
        &mut self,
        gateway: &Gateway,
        newest_backup: &BackupInfo,
    ) -> Result<(), MetadataError> {
        let Some(lease_id) = self.find_and_renew_lease(gateway).await? else {
            return Ok(());
        };
        if self.watermark_backup_number != newest_backup.number {
            let group_log_indexes = newest_backup
                .applied_indexes
                .iter()
                .filter(|(group, _)| *group != MetaGroupId(0));
            for (group_id, applied_index) in group_log_indexes {
                release_data_replaced_before(gateway, lease_id, *group_id, *applied_index).await?;
            }
            self.watermark_backup_number = newest_backup.number;
        }
        Ok(())
    }

    /// Ends the lease, which releases all data held for the backup. Returns whether there was a
    /// lease.
    pub(super) async fn release(&mut self, gateway: &Gateway) -> Result<bool, MetadataError> {
        let Some(lease_id) = self.find_and_renew_lease(gateway).await? else {
            return Ok(false);
        };
        let result = gateway
            .metadata()
            .cluster_command(ClusterCommand::EndLease { lease: lease_id })
            .await?;
        *self = Self::default();
        result
            .map(|_| true)
            .map_err(|error| MetadataError::Rejected(error.to_string()))
    }

    async fn find_and_renew_lease(
        &mut self,
        gateway: &Gateway,
    ) -> Result<Option<LeaseId>, MetadataError> {
        if let Some(lease_id) = self.lease_id
            && check_and_renew_lease(gateway, lease_id).await?
        {
            return Ok(Some(lease_id));
        }
        *self = Self {
            lease_id: find_backup_lease(gateway).await?,
            watermark_backup_number: 0,
        };
        Ok(self.lease_id)
    }
}

/// Ensures that the lease exists, so that replaced data is held from now on. Must be called before
/// a backup's snapshot is taken.
///
/// Two backups that start concurrently may both find no lease, and both create one. Granting the
/// second lease ends the first. Some data that the earlier backup references may then be garbage
/// collected. The next backup is not affected.
pub(super) async fn acquire(gateway: &Gateway) -> Result<(), MetadataError> {
    if let Some(lease_id) = find_backup_lease(gateway).await?
        && check_and_renew_lease(gateway, lease_id).await?
    {
        return Ok(());
    }
    let command = ClusterCommand::GrantLease {
        holder: BACKUP_LEASE_HOLDER.to_owned(),
    };
    match gateway.metadata().cluster_command(command).await? {
        Ok(ClusterSuccess::Lease(_)) => Ok(()),
        other => Err(MetadataError::Rejected(format!(
            "failed to acquire a gateway lease for the metadata backup: {other:?}"
        ))),
    }
}

/// Returns whether the lease is alive. The query also renews the lease.
async fn check_and_renew_lease(
    gateway: &Gateway,
    lease_id: LeaseId,
) -> Result<bool, MetadataError> {
    let response = gateway
        .metadata()
        .cluster_query(ClusterQuery::LeaseAlive { lease: lease_id })
        .await?;
    Ok(response == ClusterResponse::LeaseAlive(true))
}

async fn find_backup_lease(gateway: &Gateway) -> Result<Option<LeaseId>, MetadataError> {
    let status = gateway.metadata().cluster_query(queries::Status).await?;
    Ok(status.backup_lease())
}

/// Lets the group garbage collect data that was replaced before the log index `log_index`.
/// Repeated and delayed commands are harmless.
async fn release_data_replaced_before(
    gateway: &Gateway,
    lease_id: LeaseId,
    group_id: MetaGroupId,
    log_index: u64,
) -> Result<(), MetadataError> {
    let command_ticket = gateway.lease().allocate_command();
    let watermark = Watermark {
        reads_below: log_index,
        ..Watermark::default()
    };
    let command = IndexCommand::AdvanceWatermark {
        lease: lease_id,
        watermark,
    };
    let envelope = Envelope::internal(command_ticket.id(), command);
    let reply = gateway.metadata().commit(group_id, envelope).await;
    command_ticket.mark_decided();
    reply?
        .map(drop)
        .map_err(|error| MetadataError::Rejected(error.to_string()))
}
