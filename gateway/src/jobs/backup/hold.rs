//! What the newest backup of the metadata names stays readable, whoever comes and goes.
//!
//! An object that was overwritten or deleted since would be lost twice if the metadata were: its new version is not in the backup, and
//! the bytes of its old one would be garbage. So a lease that is no gateway's ([`BACKUP_HOLDER`]) reads, as it were, from before the cut on:
//! nothing that was let go since is collected. Its watermark moves on when a later backup is whole. When none comes for long, and when a target is
//! full, the lease is ended: then space is worth more, until the next backup begins.
//!
//! All gateways see to it, by the same few words that can be repeated. Without any gateway, metadata ends it after a day, as it does theirs.

use crate::gateway::Gateway;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::backup::BACKUP_HOLDER;
use tenfour_metadata_client::api::cluster::ClusterDone;
use tenfour_metadata_client::api::{
    BackupInfo, ClusterCommand, ClusterQuery, ClusterResponse, Envelope, IndexCommand, Watermark,
};
use tenfour_types::{ConfigVersion, LeaseId, MetaGroupId};

/// The lease, as one gateway knows it.
#[derive(Default)]
pub(super) struct BackupHold {
    lease: Option<LeaseId>,
    /// The backup from which on it holds.
    backup_number: u64,
}

impl BackupHold {
    /// Shows that the lease lives, and lets go what was replaced before this backup.
    pub(super) async fn advance(
        &mut self,
        gateway: &Gateway,
        newest: &BackupInfo,
    ) -> Result<(), MetadataError> {
        let Some(lease) = self.live_lease(gateway).await? else { return Ok(()) };
        if self.backup_number != newest.number {
            let index_groups = newest.applied.iter().filter(|(group, _)| *group != MetaGroupId(0));
            for (group, applied) in index_groups {
                release_before(gateway, lease, *group, *applied).await?;
            }
            self.backup_number = newest.number;
        }
        Ok(())
    }

    /// Lets go everything that is held for the backup; whether there was a lease.
    pub(super) async fn release(&mut self, gateway: &Gateway) -> Result<bool, MetadataError> {
        let Some(lease) = self.live_lease(gateway).await? else { return Ok(false) };
        let ended = gateway.metadata().cluster(ClusterCommand::EndLease { lease }).await?;
        *self = Self::default();
        ended.map(|_| true).map_err(|error| MetadataError::Rejected(error.to_string()))
    }

    async fn live_lease(&mut self, gateway: &Gateway) -> Result<Option<LeaseId>, MetadataError> {
        if let Some(lease) = self.lease
            && is_alive(gateway, lease).await?
        {
            return Ok(Some(lease));
        }
        *self = Self { lease: find_backup_lease(gateway).await?, backup_number: 0 };
        Ok(self.lease)
    }
}

/// Before a backup's cut: from now on what is replaced is held. If two backups begin at the same time and find no lease, the later lease ends the
/// earlier, and a little may be let go that the earlier backup names; the next one has all it names.
pub(super) async fn acquire(gateway: &Gateway) -> Result<(), MetadataError> {
    if let Some(lease) = find_backup_lease(gateway).await?
        && is_alive(gateway, lease).await?
    {
        return Ok(());
    }
    let command = ClusterCommand::GrantLease { holder: BACKUP_HOLDER.to_owned() };
    match gateway.metadata().cluster(command).await? {
        Ok(ClusterDone::Lease(_)) => Ok(()),
        other => Err(MetadataError::Rejected(format!("failed to acquire a lease for the backup: {other:?}"))),
    }
}

/// Asking is a sign of life.
async fn is_alive(gateway: &Gateway, lease: LeaseId) -> Result<bool, MetadataError> {
    let response = gateway.metadata().cluster_query(ClusterQuery::LeaseAlive { lease }).await?;
    Ok(response == ClusterResponse::LeaseAlive(true))
}

async fn find_backup_lease(gateway: &Gateway) -> Result<Option<LeaseId>, MetadataError> {
    match gateway.metadata().cluster_query(ClusterQuery::Status).await? {
        ClusterResponse::Status(status) => Ok(status.backup_lease()),
        _ => Err(MetadataError::Rejected("unexpected response type from the metadata service".to_owned())),
    }
}

/// The group lets go what was replaced before that log index. Repeating it does no harm, nor does an older word that comes late.
async fn release_before(
    gateway: &Gateway,
    lease: LeaseId,
    group: MetaGroupId,
    reads_below: u64,
) -> Result<(), MetadataError> {
    let command_id = gateway.lease().command();
    let watermark = Watermark { reads_below, ..Watermark::default() };
    let command = IndexCommand::Watermark { lease, watermark };
    let envelope = Envelope { id: command_id.id(), config: ConfigVersion(u64::MAX), command };
    let moved = gateway.metadata().commit(group, envelope).await;
    command_id.decided();
    moved?.map(drop).map_err(|error| MetadataError::Rejected(error.to_string()))
}
