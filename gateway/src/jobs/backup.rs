//! Metadata backups. A backup holds one snapshot of each metadata group, and the snapshots are
//! consistent with each other. Each snapshot is read in chunks, and each chunk is stored as a
//! regular stripe.
//!
//! Most backups are incremental, and hold only the changes since an earlier backup. `series.rs`
//! decides when an incremental backup is possible.
//!
//! A backup's catalogue lists its snapshots, and is written last. A crash before then leaves a
//! backup that cannot be restored. Its shards are removed once a later backup completes.
//!
//! Memory use is one chunk and one stripe, regardless of the size of the metadata. This module does
//! not interpret the snapshots' content.

mod full;
mod hold;
mod scheduler;
mod series;

use crate::fanout::{write_shape, write_stripe_shards};
use crate::gateway::Gateway;
use crate::stripe::{StripeBuilder, buffer_sizes};
use series::{SeriesStatus, load_lost_disks};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_metadata_client::api::backup::FinishedBackup;
use tenfour_metadata_client::api::cluster::ClusterSuccess;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::api::{BackupCatalog, BackupInfo, ClusterCommand, ClusterRejection};
use tenfour_metadata_client::backup::{
    Backup, Catalogue, ChunkSealer, GroupSnapshot, SealError, chunk_bytes_max, chunk_stripe_id,
    stripe_id_with_shape,
};
use tenfour_metadata_client::{GroupExport, GroupLogIndexes, MetadataError};
use tenfour_ops::now_ms;
use tenfour_types::{DiskId, MetaGroupId, Shape, StripeId, Wire};
use thiserror::Error;
use tokio::time::{Instant, sleep_until};

/// Why a backup attempt failed. Existing backups are unaffected.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BackupError {
    /// The metadata service cannot be read.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// Another gateway is taking a backup, or has just taken one.
    #[error(transparent)]
    Rejected(#[from] ClusterRejection),
    /// A chunk could not be stored.
    #[error("failed to store a chunk of the metadata backup: {0}")]
    Store(String),
    /// A chunk could not be encrypted, which indicates a bug.
    #[error("failed to encrypt a chunk of the metadata backup: {0}")]
    Encrypt(#[from] SealError),
}

impl BackupError {
    /// Whether another attempt can succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Metadata(error) => error.is_retryable(),
            Self::Rejected(_) | Self::Store(_) => true,
            Self::Encrypt(_) => false,
        }
    }
}

impl Gateway {
    /// Takes a metadata backup now. On success, the backup is restorable and contains everything
    /// that was acknowledged before the call.
    pub async fn back_up_metadata(&self) -> Result<BackupInfo, BackupError> {
        // Pass an unlimited retention, so that a manual backup never expires older backups. Only
        // the backup scheduler expires them.
        let series_status = SeriesStatus::read(self, Duration::MAX).await?;
        if let Some(backup) = self.back_up_incremental(&series_status).await? {
            return Ok(backup);
        }
        // Read the status again, because the incremental attempt may have used up a backup number.
        let series_status = SeriesStatus::read(self, Duration::MAX).await?;
        self.back_up_full(&series_status, None, &AtomicU64::default())
            .await
    }

    /// Returns the backups that the metadata service knows of.
    pub async fn list_backups(&self) -> Result<BackupCatalog, MetadataError> {
        self.metadata().cluster_query(queries::Backups).await
    }

    /// Allocates a unique backup number by committing `command`, which is `StartBackup` or
    /// `StartFullBackup`. Fails if a backup newer than the command's `last_known_number` has been
    /// started. A crash leaves the allocated number unused.
    async fn allocate_backup_number(&self, command: ClusterCommand) -> Result<u64, BackupError> {
        match self.metadata().cluster_command(command).await?? {
            ClusterSuccess::BackupNumber(number) => Ok(number),
            _ => Err(MetadataError::Rejected(
                "unexpected response type from the metadata service".to_owned(),
            )
            .into()),
        }
    }

    /// Takes an incremental backup of the changes since the newest backup. Returns `None` if a full
    /// backup is needed instead. That happens if the newest backup cannot serve as a base, or if no
    /// metadata replica still has those changes in its change log.
    async fn back_up_incremental(
        &self,
        series_status: &SeriesStatus,
    ) -> Result<Option<BackupInfo>, BackupError> {
        let Some((newest_backup, base_log_indexes)) = series_status.increment_base() else {
            return Ok(None);
        };
        let backup_number = self
            .allocate_backup_number(ClusterCommand::StartBackup {
                last_known_number: series_status.backup_series.backups.last_started_number,
            })
            .await?;
        hold::acquire(self).await?;
        let Some(exports) = self.metadata().export_since(&base_log_indexes).await? else {
            return Ok(None);
        };
        let series_id = series_status.backup_series.full_backups.series_id;
        let retention = series_status.retention;
        let pending_backup = PendingBackup {
            backup_number,
            series_id,
            base_number: newest_backup.number,
            lost_disks: None,
            retention,
        };
        let backup = self.store_backup(pending_backup, exports, None).await?;
        // The next incremental backup needs only the changes made after this one.
        self.metadata()
            .trim_change_logs(&backup_log_indexes(&backup))
            .await;
        Ok(Some(backup))
    }

    /// Takes a full backup, limited to `max_bytes_per_second` if that is set. Stores the backup's
    /// number in `backup_number_out` as soon as the number is allocated.
    async fn back_up_full(
        &self,
        series_status: &SeriesStatus,
        max_bytes_per_second: Option<u64>,
        backup_number_out: &AtomicU64,
    ) -> Result<BackupInfo, BackupError> {
        let last_started_number = series_status.backup_series.backups.last_started_number;
        let retention = series_status.retention;
        if !series_status.supports_increments {
            let backup_number = self
                .allocate_backup_number(ClusterCommand::StartBackup {
                    last_known_number: last_started_number,
                })
                .await?;
            backup_number_out.store(backup_number, Ordering::Relaxed);
            hold::acquire(self).await?;
            let pending_backup = PendingBackup {
                backup_number,
                series_id: 0,
                base_number: 0,
                lost_disks: None,
                retention,
            };
            return self
                .store_backup(
                    pending_backup,
                    self.metadata().export_all().await?,
                    max_bytes_per_second,
                )
                .await;
        }
        // Read the list of lost disks before taking the snapshot. A disk that is lost later may
        // hold chunks of this backup. The scheduler then sees a lost disk that is not in this list,
        // and takes another full backup.
        let lost_disks = load_lost_disks(self).await?;
        let backup_number = self
            .allocate_backup_number(ClusterCommand::StartFullBackup {
                last_known_number: last_started_number,
            })
            .await?;
        backup_number_out.store(backup_number, Ordering::Relaxed);
        hold::acquire(self).await?;
        let series_id = match series_status.backup_series.full_backups.series_id {
            0 => rand::random_range(1..=u128::MAX),
            series_id => series_id,
        };
        let pending_backup = PendingBackup {
            backup_number,
            series_id,
            base_number: 0,
            lost_disks: Some(lost_disks),
            retention,
        };
        self.store_backup(
            pending_backup,
            self.metadata().export_all().await?,
            max_bytes_per_second,
        )
        .await
    }

    /// Stores a backup whose number has just been allocated.
    ///
    /// The caller must have acquired the backup hold (see `hold.rs`), which keeps overwritten
    /// object data from being garbage collected. If this gateway crashes, that data is kept until a
    /// later backup completes.
    async fn store_backup(
        &self,
        pending_backup: PendingBackup,
        exports: Vec<GroupExport>,
        max_bytes_per_second: Option<u64>,
    ) -> Result<BackupInfo, BackupError> {
        let PendingBackup {
            backup_number,
            series_id,
            base_number,
            lost_disks,
            retention,
        } = pending_backup;
        let taken_at_ms = now_ms();
        // 1. Write the snapshots in chunks, and the catalogue last. A crash leaves chunks that no
        //    catalogue references.
        let mut writer = BackupWriter {
            gateway: self,
            sealer: Arc::new(ChunkSealer::new(
                &self.state.cluster_key,
                self.state.cluster_id,
            )),
            backup_number,
            shape: write_shape(&self.state),
            next_chunk_number: 1,
            max_bytes_per_second,
        };
        let base_log_indexes = exports
            .iter()
            .filter_map(|export| Some((export.group, export.base_log_index?)))
            .collect();
        let mut snapshots = Vec::with_capacity(exports.len());
        for export in exports {
            snapshots.push(writer.write_snapshot(export).await?);
        }
        let catalogue = Catalogue {
            cluster: self.state.cluster_id,
            number: backup_number,
            created_ms: taken_at_ms,
            snapshots,
        };
        let backup = BackupInfo {
            number: backup_number,
            taken_ms: taken_at_ms,
            bytes: catalogue.total_bytes(),
            applied_indexes: catalogue
                .snapshots
                .iter()
                .map(|snapshot| (snapshot.group, snapshot.applied_index))
                .collect(),
        };
        let (catalogue_bytes, finish_command) = if series_id == 0 {
            (
                catalogue.to_bytes(),
                ClusterCommand::FinishBackup {
                    backup: backup.clone(),
                },
            )
        } else {
            let retention_start_ms = taken_at_ms
                .saturating_sub(u64::try_from(retention.as_millis()).unwrap_or(u64::MAX));
            let finished_backup = FinishedBackup {
                backup: backup.clone(),
                series_id,
                lost_disks,
                retention_start_ms,
            };
            let stored_backup = Backup {
                catalogue,
                series_id,
                parent_number: base_number,
                base_log_indexes,
            };
            (
                stored_backup.to_bytes(),
                ClusterCommand::FinishSeriesBackup(finished_backup),
            )
        };
        writer
            .write_chunk(chunk_stripe_id(backup_number, 0), catalogue_bytes)
            .await?;
        // 2. Record the backup in metadata group 0, which holds the cluster-wide state. The backup
        //    is already restorable, so a crash here leaves a valid backup that `tenfour status`
        //    does not show.
        self.metadata().cluster_command(finish_command).await??;
        tracing::info!(
            number = backup_number,
            base = base_number,
            bytes = backup.bytes,
            "backed up the metadata"
        );
        Ok(backup)
    }
}

/// A backup that has been started.
struct PendingBackup {
    backup_number: u64,
    /// Id of the backup series, which is a chain of full and incremental backups. Always 0 below
    /// cluster feature level 3, which introduced incremental backups.
    series_id: u128,
    /// For an incremental backup, the number of the backup that it builds on. 0 for a full backup.
    base_number: u64,
    /// The disks that are permanently out of service. Set only for full backups at cluster feature
    /// level 3 or higher.
    lost_disks: Option<Vec<DiskId>>,
    /// Backups older than this may be removed once this backup completes.
    retention: Duration,
}

/// Returns the Raft log index up to which a backup covers each metadata group. Group 0 is left out,
/// because it holds no objects.
fn backup_log_indexes(backup: &BackupInfo) -> GroupLogIndexes {
    backup
        .applied_indexes
        .iter()
        .filter(|(group, _)| *group != MetaGroupId(0))
        .copied()
        .collect()
}

/// Writes the chunks of one backup.
struct BackupWriter<'a> {
    gateway: &'a Gateway,
    sealer: Arc<ChunkSealer>,
    backup_number: u64,
    /// The stripe shape (number of data shards) used for every chunk.
    shape: Shape,
    next_chunk_number: u64,
    max_bytes_per_second: Option<u64>,
}

impl BackupWriter<'_> {
    /// Writes one group's snapshot.
    async fn write_snapshot(
        &mut self,
        mut export: GroupExport,
    ) -> Result<GroupSnapshot, BackupError> {
        let mut snapshot = GroupSnapshot {
            group: export.group,
            applied_index: export.applied_index,
            first_chunk_number: self.next_chunk_number,
            chunk_count: 0,
            bytes: 0,
        };
        let mut buffer = Vec::new();
        let max_chunk_bytes = chunk_bytes_max(self.shape);
        loop {
            let exported_data = export.next_chunk().await?;
            let is_end_of_snapshot = exported_data.is_none();
            let exported_data = exported_data.unwrap_or_default();
            snapshot.bytes += exported_data.len() as u64;
            buffer.extend_from_slice(&exported_data);
            while buffer.len() >= max_chunk_bytes || (is_end_of_snapshot && !buffer.is_empty()) {
                let remaining_data = buffer.split_off(buffer.len().min(max_chunk_bytes));
                let plaintext = std::mem::replace(&mut buffer, remaining_data);
                let min_write_duration = self.max_bytes_per_second.map(|rate_limit| {
                    Duration::from_secs_f64(plaintext.len() as f64 / rate_limit.max(1) as f64)
                });
                let next_write_at = Instant::now() + min_write_duration.unwrap_or_default();
                self.write_chunk(
                    chunk_stripe_id(self.backup_number, self.next_chunk_number),
                    plaintext,
                )
                .await?;
                // Pace each chunk separately, so that a slow write is not followed by a burst.
                sleep_until(next_write_at).await;
                self.next_chunk_number += 1;
                snapshot.chunk_count += 1;
            }
            if is_end_of_snapshot {
                return Ok(snapshot);
            }
        }
    }

    /// Encrypts one chunk, and stores it durably.
    async fn write_chunk(
        &self,
        base_stripe_id: StripeId,
        plaintext: Vec<u8>,
    ) -> Result<(), BackupError> {
        let stripe_id = stripe_id_with_shape(base_stripe_id, self.shape);
        let sealer = Arc::clone(&self.sealer);
        let seal_task = tokio::task::spawn_blocking(move || sealer.seal(stripe_id, &plaintext));
        let ciphertext = seal_task.await.map_err(|error| store_error(&error))??;
        let gateway_state = &*self.gateway.state;
        let geometry = StripeGeometry::with_shape(ciphertext.len(), self.shape)
            .ok_or(SealError::ChunkTooLarge)?;
        let buffers = gateway_state
            .memory
            .take_for_gateway(&buffer_sizes(geometry))
            .await
            .map_err(|error| store_error(&error))?;
        let mut builder = StripeBuilder::new(buffers, geometry).ok_or_else(|| {
            BackupError::Store("the memory pool did not return 14 shard buffers".to_owned())
        })?;
        builder.append(&ciphertext);
        let encode_result = builder
            .encode_yielding(stripe_id, &*gateway_state.codec)
            .await;
        let encoded_stripe = encode_result.map_err(|error| store_error(&error))?;
        write_stripe_shards(gateway_state, encoded_stripe, |_| {})
            .await
            .map_err(|error| store_error(&error))?;
        Ok(())
    }
}

fn store_error(error: &dyn std::fmt::Display) -> BackupError {
    BackupError::Store(error.to_string())
}
