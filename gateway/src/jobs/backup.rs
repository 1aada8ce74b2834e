//! Takes backups of the metadata: a cut through all groups, read piece by piece, each piece written as a stripe like any other. Most are increments,
//! which hold what changed since another one; `series.rs` says when one may be.
//!
//! What a crash leaves behind at any step is a backup without a catalogue, which nobody can restore: its shards are removed once a later one is whole.
//! Memory: one piece and one stripe, however much metadata there is. Nothing is known here of what the snapshots hold.

mod full;
mod hold;
mod scheduler;
mod series;

pub use scheduler::BackupScheduler;

use crate::fanout::fan_out;
use crate::gateway::Gateway;
use crate::stripe::{StripeBuilder, buffer_sizes};
use series::{Series, lost_targets};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_metadata_client::api::backup::FinishedBackup;
use tenfour_metadata_client::api::cluster::ClusterDone;
use tenfour_metadata_client::api::{
    BackupInfo, Backups, ClusterCommand, ClusterQuery, ClusterRejection, ClusterResponse,
};
use tenfour_metadata_client::backup::{
    Backup, CHUNK_BYTES_MAX, Catalogue, GroupSnapshot, SealError, Sealer, chunk_stripe_id,
};
use tenfour_metadata_client::{Export, LogPositions, MetadataError};
use tenfour_ops::now_ms;
use tenfour_types::{MetaGroupId, StripeId, TargetId, Wire};
use thiserror::Error;
use tokio::time::{Instant, sleep_until};

/// Why there is no new backup. Those that were there before are as they were.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BackupError {
    /// The metadata service cannot be read.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// Somebody else takes one now, or was faster.
    #[error(transparent)]
    Rejected(#[from] ClusterRejection),
    /// A piece has not 14 durable shards.
    #[error("failed to store a backup chunk: {0}")]
    Store(String),
    /// A piece cannot be encrypted: a bug.
    #[error("failed to encrypt a backup chunk: {0}")]
    Seal(#[from] SealError),
}

impl BackupError {
    /// Whether another attempt can succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Metadata(error) => error.is_retryable(),
            Self::Rejected(_) | Self::Store(_) => true,
            Self::Seal(_) => false,
        }
    }
}

impl Gateway {
    /// Takes a backup of the metadata now. When this returns, it can be restored: everything that was acknowledged before the call
    /// is in it.
    pub async fn back_up_metadata(&self) -> Result<BackupInfo, BackupError> {
        // What may go, the keepers decide.
        let series = Series::read(self, Duration::MAX).await?;
        if let Some(backup) = self.back_up_incremental(&series).await? {
            return Ok(backup);
        }
        // The attempt may have taken a number.
        let series = Series::read(self, Duration::MAX).await?;
        self.back_up_full(&series, None, &AtomicU64::default()).await
    }

    /// The backups that metadata knows of.
    pub async fn backups(&self) -> Result<Backups, MetadataError> {
        match self.metadata().cluster_query(ClusterQuery::Backups).await? {
            ClusterResponse::Backups(backups) => Ok(backups),
            _ => {
                Err(MetadataError::Rejected("unexpected response type from the metadata service".to_owned()))
            }
        }
    }

    /// A number that no other backup has, unless another one was begun after this one. A crash leaves a number that nobody uses.
    async fn begin_backup(&self, begin: ClusterCommand) -> Result<u64, BackupError> {
        match self.metadata().cluster(begin).await?? {
            ClusterDone::Backup(number) => Ok(number),
            _ => {
                Err(MetadataError::Rejected("unexpected response type from the metadata service".to_owned())
                    .into())
            }
        }
    }

    /// Takes an increment: what has changed since the newest backup. `None` when it cannot follow on that, or no replica knows any more what
    /// has changed: then only a full one helps.
    async fn back_up_incremental(&self, series: &Series) -> Result<Option<BackupInfo>, BackupError> {
        let Some((newest, since)) = series.increment_base() else { return Ok(None) };
        let number = self
            .begin_backup(ClusterCommand::BeginBackup { after: series.known.backups.last_started })
            .await?;
        hold::acquire(self).await?;
        let Some(exports) = self.metadata().export_since(&since).await? else { return Ok(None) };
        let (id, retention) = (series.known.full.series, series.retention);
        let backup = PendingBackup { number, series: id, after: newest.number, lost: None, retention };
        let backup = self.store_backup(backup, exports, None).await?;
        // The next one asks for what changes from here on.
        self.metadata().trim_change_logs(&backup_positions(&backup)).await;
        Ok(Some(backup))
    }

    /// Takes a full backup, at a pace of so many bytes a second if one is given. `last_started` gets its number.
    async fn back_up_full(
        &self,
        series: &Series,
        rate_limit: Option<u64>,
        started_number: &AtomicU64,
    ) -> Result<BackupInfo, BackupError> {
        let (after, retention) = (series.known.backups.last_started, series.retention);
        if !series.is_incremental {
            let number = self.begin_backup(ClusterCommand::BeginBackup { after }).await?;
            started_number.store(number, Ordering::Relaxed);
            hold::acquire(self).await?;
            let backup = PendingBackup { number, series: 0, after: 0, lost: None, retention };
            return self.store_backup(backup, self.metadata().export_all().await?, rate_limit).await;
        }
        // Before the cut: what is lost from now on may hold pieces.
        let lost = lost_targets(self).await?;
        let number = self.begin_backup(ClusterCommand::BeginFullBackup { after }).await?;
        started_number.store(number, Ordering::Relaxed);
        hold::acquire(self).await?;
        let series = match series.known.full.series {
            0 => rand::random_range(1..=u128::MAX),
            series => series,
        };
        let backup = PendingBackup { number, series, after: 0, lost: Some(lost), retention };
        self.store_backup(backup, self.metadata().export_all().await?, rate_limit).await
    }

    /// Stores the backup with a number that was just begun. What is replaced from its beginning on stays readable; a crash leaves it so until a later
    /// backup is whole.
    async fn store_backup(
        &self,
        backup: PendingBackup,
        exports: Vec<Export>,
        rate_limit: Option<u64>,
    ) -> Result<BackupInfo, BackupError> {
        let PendingBackup { number, series, after, lost, retention } = backup;
        let taken_ms = now_ms();
        // 1. The snapshots, piece by piece, and the catalogue last. A crash leaves pieces that no catalogue names.
        let mut writer = Writer {
            gateway: self,
            sealer: Arc::new(Sealer::new(&self.shared.cluster_key, self.shared.cluster)),
            number,
            next: 1,
            rate_limit,
        };
        let since = exports.iter().filter_map(|export| Some((export.group, export.since?))).collect();
        let mut parts = Vec::with_capacity(exports.len());
        for export in exports {
            parts.push(writer.write_part(export).await?);
        }
        let catalogue = Catalogue { cluster: self.shared.cluster, number, taken_ms, parts };
        let backup = BackupInfo {
            number,
            taken_ms,
            bytes: catalogue.bytes(),
            applied: catalogue.parts.iter().map(|part| (part.group, part.applied)).collect(),
        };
        let (catalogue, finish) = if series == 0 {
            (catalogue.to_bytes(), ClusterCommand::FinishBackup { backup: backup.clone() })
        } else {
            let keep_from_ms =
                taken_ms.saturating_sub(u64::try_from(retention.as_millis()).unwrap_or(u64::MAX));
            let finished = FinishedBackup { backup: backup.clone(), series, lost, keep_from_ms };
            let stored = Backup { catalogue, series, parent: after, since };
            (stored.to_bytes(), ClusterCommand::FinishSeriesBackup(finished))
        };
        writer.write(chunk_stripe_id(number, 0), catalogue).await?;
        // 2. From here on the backup can be restored, whether or not anybody hears of it: a crash leaves one that `status` does not know.
        self.metadata().cluster(finish).await??;
        tracing::info!(number, after, bytes = backup.bytes, "backed up the metadata");
        Ok(backup)
    }
}

/// A backup that was begun.
struct PendingBackup {
    number: u64,
    /// 0 below level 3.
    series: u128,
    /// Of an increment: the one on which it follows.
    after: u64,
    /// Of a full one from level 3 on: the targets that are out of service for good.
    lost: Option<Vec<TargetId>>,
    /// Those that are older than this may go when it is whole.
    retention: Duration,
}

/// How far a backup goes in each index group.
fn backup_positions(backup: &BackupInfo) -> LogPositions {
    backup.applied.iter().filter(|(group, _)| *group != MetaGroupId(0)).copied().collect()
}

/// Writes the pieces of one backup.
struct Writer<'a> {
    gateway: &'a Gateway,
    sealer: Arc<Sealer>,
    number: u64,
    /// The next piece.
    next: u64,
    /// Bytes a second, at most.
    rate_limit: Option<u64>,
}

impl Writer<'_> {
    /// Writes one group's snapshot.
    async fn write_part(&mut self, mut export: Export) -> Result<GroupSnapshot, BackupError> {
        let mut part = GroupSnapshot {
            group: export.group,
            applied: export.applied,
            first_chunk: self.next,
            chunks: 0,
            bytes: 0,
        };
        let mut pending = Vec::new();
        loop {
            let chunk = export.next().await?;
            let is_end = chunk.is_none();
            let chunk = chunk.unwrap_or_default();
            part.bytes += chunk.len() as u64;
            pending.extend_from_slice(&chunk);
            while pending.len() >= CHUNK_BYTES_MAX || (is_end && !pending.is_empty()) {
                let rest = pending.split_off(pending.len().min(CHUNK_BYTES_MAX));
                let content = std::mem::replace(&mut pending, rest);
                let time = self.rate_limit.map(|rate_limit| {
                    Duration::from_secs_f64(content.len() as f64 / rate_limit.max(1) as f64)
                });
                let next = Instant::now() + time.unwrap_or_default();
                self.write(chunk_stripe_id(self.number, self.next), content).await?;
                // What was late is not made up for.
                sleep_until(next).await;
                self.next += 1;
                part.chunks += 1;
            }
            if is_end {
                return Ok(part);
            }
        }
    }

    /// Encrypts and stores one piece: 14 durable shards, or an error.
    async fn write(&self, stripe: StripeId, content: Vec<u8>) -> Result<(), BackupError> {
        let sealer = Arc::clone(&self.sealer);
        let sealed = tokio::task::spawn_blocking(move || sealer.seal(stripe, &content));
        let sealed = sealed.await.map_err(|error| store_error(&error))??;
        let shared = &*self.gateway.shared;
        let geometry = StripeGeometry::new(sealed.len()).ok_or(SealError::TooLong)?;
        let memory =
            shared.memory.take(&buffer_sizes(geometry)).await.map_err(|error| store_error(&error))?;
        let mut builder = StripeBuilder::new(memory, geometry)
            .ok_or_else(|| BackupError::Store("no buffer is available".to_owned()))?;
        builder.put(&sealed);
        let encoded = builder.encode_yielding(stripe, &*shared.codec).await;
        let encoded = encoded.map_err(|error| store_error(&error))?;
        fan_out(shared, encoded, |_| {}).await.map_err(|error| store_error(&error))?;
        Ok(())
    }
}

fn store_error(error: &dyn std::fmt::Display) -> BackupError {
    BackupError::Store(error.to_string())
}
