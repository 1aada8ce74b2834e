//! Repacks small objects into full stripes. An object is a candidate in either of these cases:
//!
//! - It was written in a stripe of its own, and is therefore spread over many nodes.
//! - Most of the other data in its stripe has been deleted, so it keeps the stripe from being
//!   freed.
//!
//! Once a day, the gateway assigned to a metadata group slowly scans the group for candidates.
//! Candidates of similar size are batched until a batch fills a stripe. Leftover candidates wait
//! for the next day's scan. Repacking is skipped while the disks are nearly full, because it uses
//! new space before it frees the old.
//!
//! Clients are unaffected. An object's metadata is switched to the new location only if the object
//! has not moved since it was read. The old location stays readable for reads in progress. It is
//! safe for two gateways to repack the same group.

use crate::commit::{CommitError, QueryError};
use crate::gateway::Gateway;
use crate::jobs::assignment::unexpected_response_error;
use crate::pack::{PackHandle, PackedObject, SMALL_BYTES_MAX, SmallObject, fills_stripe};
use futures::StreamExt as _;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_erasure::crc64;
use tenfour_kms::KeyError;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::index::{RepackCandidate, RepackPage};
use tenfour_metadata_client::api::{
    Bucket, ClusterQuery, ClusterResponse, Config, IndexCommand, IndexQuery, IndexResponse,
};
use tenfour_ops::counters::increment;
use tenfour_ops::transfer::{
    AccessError, Authorize, AuthorizedBucket, BodyStream as _, ReadError, ReadRange, WriteError,
};
use tenfour_types::level::REPACKING_LEVEL;
use tenfour_types::{BucketId, Checksum, ChecksumKind, MetaGroupId, VersionRef};
use thiserror::Error;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// The first scan starts one day divided by this number after the gateway starts.
const START_DELAY_DAY_DIVISOR: u32 = 24;
/// Rows scanned per query.
const ROWS_PER_PAGE: u32 = 1000;
/// The pause after a page is this multiple of the time that the page took, up to `PAUSE_MAX`.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of concurrent object reads.
const CONCURRENT_READS_MAX: usize = 16;

/// Repacking runs only while the free space exceeds the total capacity divided by this number.
/// Repair applies the same threshold to each disk (`node/src/repair/spread.rs`).
const MIN_FREE_DIVISOR: u64 = 16;

/// Handle to the background repacking task, which stops when this is dropped.
pub struct RepackTask(JoinHandle<()>);

impl Drop for RepackTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Reason why an object was not repacked.
#[derive(Debug, Error)]
enum RepackError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error(transparent)]
    Commit(#[from] CommitError),
    #[error("the object changed while it was being repacked")]
    Changed,
    #[error("the data that was read does not match the object's CRC-64 checksum")]
    ChecksumMismatch,
}

/// Allows a background job any access to one bucket, as long as the bucket exists.
pub(super) struct BackgroundJobAuthorizer(pub(super) BucketId);

impl Authorize for BackgroundJobAuthorizer {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        config
            .bucket_by_id(self.0)
            .cloned()
            .ok_or(AccessError::NoSuchBucket)
    }
}

impl Gateway {
    /// Starts daily repacking of the metadata groups assigned to this gateway. `backup_interval` is
    /// the interval of automatic metadata backups, or zero if they are disabled.
    pub fn start_repacking(&self, backup_interval: Duration) -> RepackTask {
        let gateway = self.clone();
        let day_length = self.state.lifecycle_day_length;
        RepackTask(tokio::spawn(async move {
            let mut delay = day_length / START_DELAY_DAY_DIVISOR;
            loop {
                sleep(delay).await;
                delay = day_length;
                for group_id in gateway.metadata().index_groups() {
                    if let Err(error) = gateway
                        .repack_if_allowed(group_id, !backup_interval.is_zero())
                        .await
                    {
                        tracing::warn!(
                            group = %group_id,
                            %error,
                            "failed to repack small objects into full stripes; will retry"
                        );
                    }
                }
            }
        }))
    }

    /// Whether this gateway may move the metadata group's objects to other stripes. The group must
    /// be assigned to this gateway.
    ///
    /// Moving is not allowed if a metadata backup exists but automatic backups are disabled,
    /// because that backup may never be replaced. After a move, it would point to freed locations,
    /// even for objects that no client has changed.
    pub(super) async fn may_move_objects(
        &self,
        group_id: MetaGroupId,
        has_automatic_backups: bool,
    ) -> Result<bool, MetadataError> {
        Ok(self.is_group_assigned(group_id).await?
            && (has_automatic_backups || self.list_backups().await?.newest().is_none()))
    }

    /// Repacks the metadata group if the feature level supports repacking and `may_move_objects`
    /// allows it.
    async fn repack_if_allowed(
        &self,
        group_id: MetaGroupId,
        has_automatic_backups: bool,
    ) -> Result<(), MetadataError> {
        if self.metadata().level() >= REPACKING_LEVEL
            && self
                .may_move_objects(group_id, has_automatic_backups)
                .await?
        {
            let moved_count = self.repack_group(group_id).await?;
            tracing::debug!(group = %group_id, moved = moved_count, "repacked small objects");
        }
        Ok(())
    }

    /// Repacks a metadata group's eligible small objects. Leftover objects that do not fill a
    /// stripe stay in place. Returns the number of objects moved.
    pub async fn repack_group(&self, group_id: MetaGroupId) -> Result<usize, MetadataError> {
        let mut batches_by_size_class: BTreeMap<u32, Vec<RepackCandidate>> = BTreeMap::new();
        let mut page_cursor = None;
        let mut moved_count = 0;
        loop {
            let started_at = Instant::now();
            if self.is_cluster_nearly_full(MIN_FREE_DIVISOR).await? {
                tracing::warn!(
                    group = %group_id,
                    moved = moved_count,
                    "repacking of small objects into full stripes is paused while the disks are \
                     nearly full"
                );
                return Ok(moved_count);
            }
            let query = IndexQuery::Repackable {
                after: page_cursor,
                limit: ROWS_PER_PAGE,
                bytes_max: SMALL_BYTES_MAX as u32,
            };
            let IndexResponse::Repackable(page) =
                self.metadata().query(group_id, query).await?.response
            else {
                return Err(unexpected_response_error());
            };
            let RepackPage {
                candidates,
                next_cursor: next_page_cursor,
            } = page;
            for candidate in candidates {
                // Batch objects whose sizes round up to the same power of two, so that no object is
                // too large for the batch's stripe.
                let batch = batches_by_size_class
                    .entry(candidate.extent.bytes.next_power_of_two())
                    .or_default();
                batch.push(candidate);
                if fills_stripe(
                    batch
                        .iter()
                        .map(|candidate| candidate.extent.bytes as usize),
                ) {
                    moved_count += self.repack_batch(group_id, batch).await;
                }
            }
            if next_page_cursor.is_none() {
                return Ok(moved_count);
            }
            page_cursor = next_page_cursor;
            sleep((started_at.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;
        }
    }

    /// Whether at most `1 / free_divisor` of the cluster's capacity is free. Background jobs then
    /// leave the remaining space to client writes.
    pub(super) async fn is_cluster_nearly_full(
        &self,
        free_divisor: u64,
    ) -> Result<bool, MetadataError> {
        match self.metadata().cluster_query(ClusterQuery::Status).await? {
            ClusterResponse::Status(status) => Ok(is_nearly_full(&status, free_divisor)),
            _ => Err(unexpected_response_error()),
        }
    }

    /// Writes a batch to one stripe, and returns the number of objects moved. Unreadable objects
    /// are skipped. If the remaining objects no longer fill a stripe, nothing is written and they
    /// stay in `batch`.
    async fn repack_batch(&self, group_id: MetaGroupId, batch: &mut Vec<RepackCandidate>) -> usize {
        let reads = std::mem::take(batch)
            .into_iter()
            .map(|candidate| async move {
                let read_result = self.read_into_pack_buffer(&candidate).await;
                read_result
                    .inspect_err(|error| log_skipped(&candidate, error))
                    .ok()
                    .map(|small_object| (candidate, small_object))
            });
        let reads = futures::stream::iter(reads).buffered(CONCURRENT_READS_MAX);
        let loaded_objects: Vec<(RepackCandidate, SmallObject)> =
            reads.filter_map(std::future::ready).collect().await;
        let (candidates, small_objects): (Vec<_>, Vec<_>) = loaded_objects.into_iter().unzip();
        if !fills_stripe(
            small_objects
                .iter()
                .map(|small_object| small_object.bytes.len()),
        ) {
            *batch = candidates;
            return 0;
        }
        let pack_handles = self.packer.enqueue_together(group_id, small_objects);
        let commits =
            candidates
                .into_iter()
                .zip(pack_handles)
                .map(|(candidate, pack_handle)| async move {
                    let commit_result = self.commit_new_location(&candidate, pack_handle).await;
                    commit_result
                        .inspect_err(|error| log_skipped(&candidate, error))
                        .is_ok()
                });
        join_all(commits)
            .await
            .into_iter()
            .filter(|was_moved| *was_moved)
            .count()
    }

    async fn read_into_pack_buffer(
        &self,
        candidate: &RepackCandidate,
    ) -> Result<SmallObject, RepackError> {
        let authorizer = BackgroundJobAuthorizer(candidate.bucket);
        let mut opened_object = self
            .get_version(
                &authorizer,
                &candidate.key,
                Some(version_ref_of(candidate)),
                ReadRange::All,
            )
            .await?;
        let data_key = match opened_object.attributes.encryption.as_deref() {
            Some(encryption) => Some(
                self.state
                    .key_manager
                    .unwrap_data_key(&self.metadata().config(), encryption, None)
                    .await?,
            ),
            None => None,
        };
        if let Some(data_key) = &data_key {
            opened_object.body.set_data_key(data_key.clone());
        }
        let size = opened_object.manifest.size;
        let mut small_object = self
            .packer
            .reserve_object_buffer(size, data_key.as_ref())
            .await?
            .ok_or(WriteError::Overloaded)?;
        let mut unfilled_bytes = small_object.bytes.as_mut_slice();
        while let Some(bytes) = opened_object.body.next().await.transpose()? {
            let (destination, remainder) = std::mem::take(&mut unfilled_bytes)
                .split_at_mut_checked(bytes.len())
                .ok_or(RepackError::Changed)?;
            destination.copy_from_slice(&bytes);
            unfilled_bytes = remainder;
        }
        if !unfilled_bytes.is_empty() {
            return Err(RepackError::Changed);
        }
        // The read verified the data, but the data could have been corrupted in memory since then.
        // Check the object's checksum before writing to the new stripe.
        verify_crc64(&opened_object.manifest.checksums, &small_object.bytes)?;
        Ok(small_object)
    }

    /// Waits until the object's new stripe is durable, and then points the object's metadata at it.
    async fn commit_new_location(
        &self,
        candidate: &RepackCandidate,
        pack_handle: PackHandle,
    ) -> Result<(), RepackError> {
        let PackedObject {
            stripe_ticket,
            stripe_row,
            extent,
            batch: _batch,
            ..
        } = pack_handle.wait_until_durable().await?;
        let authorizer = BackgroundJobAuthorizer(candidate.bucket);
        let authorization = self.authorize(&authorizer).await?;
        let build_command = |bucket: &AuthorizedBucket, _| IndexCommand::Repack {
            bucket: bucket.id,
            key: candidate.key.clone(),
            version: version_ref_of(candidate),
            old_extents: vec![candidate.extent],
            new_extents: vec![extent],
            stripes: vec![stripe_row.clone()],
        };
        let expected_bucket_id = Some(candidate.bucket);
        self.commit_with_stripes(
            &authorizer,
            authorization,
            &candidate.key,
            expected_bucket_id,
            vec![stripe_ticket],
            build_command,
        )
        .await?;
        increment(&self.counters().repacked_objects);
        Ok(())
    }
}

fn is_nearly_full(status: &ClusterStatus, free_divisor: u64) -> bool {
    let disk_statuses = status.disks.values().flatten();
    let writable_disks = disk_statuses.filter(|disk_status| {
        disk_status.healthy && status.map.accepts_substitute_shards(disk_status.disk)
    });
    let (used_bytes, capacity_bytes) =
        writable_disks.fold((0_u64, 0_u64), |(used, capacity), disk_status| {
            (
                used.saturating_add(disk_status.used_bytes),
                capacity.saturating_add(disk_status.capacity_bytes),
            )
        });
    capacity_bytes > 0 && capacity_bytes.saturating_sub(used_bytes) <= capacity_bytes / free_divisor
}

/// Checks `bytes` against the object's CRC-64 checksum, if it has one.
fn verify_crc64(checksums: &[Checksum], bytes: &[u8]) -> Result<(), RepackError> {
    let checksum = checksums
        .iter()
        .find(|checksum| checksum.kind == ChecksumKind::Crc64Nvme);
    if checksum.is_none_or(|checksum| checksum.value == crc64(bytes).to_be_bytes()) {
        Ok(())
    } else {
        Err(RepackError::ChecksumMismatch)
    }
}

fn log_skipped(candidate: &RepackCandidate, error: &RepackError) {
    if matches!(error, RepackError::ChecksumMismatch) {
        tracing::warn!(
            bucket_id = candidate.bucket.0,
            key = candidate.key.as_str(),
            %error,
            "detected corrupt data while repacking a small object; leaving it in place"
        );
    } else {
        tracing::debug!(
            key = candidate.key.as_str(),
            %error,
            "failed to repack a small object; leaving it in place"
        );
    }
}

fn version_ref_of(candidate: &RepackCandidate) -> VersionRef {
    if candidate.version_id.is_null() {
        VersionRef::Null
    } else {
        VersionRef::Id(candidate.version_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_placement::{ClusterMap, Disk, DiskState, Node, NodeState};
    use tenfour_types::shard_service::DiskStatus;
    use tenfour_types::{DiskId, NodeId};

    #[test]
    fn corrupt_data_is_a_checksum_mismatch() {
        let checksums = [Checksum {
            kind: ChecksumKind::Crc64Nvme,
            value: crc64(b"data").to_be_bytes().to_vec(),
            parts: None,
        }];
        assert!(matches!(verify_crc64(&checksums, b"data"), Ok(())));
        assert!(matches!(
            verify_crc64(&checksums, b"date"),
            Err(RepackError::ChecksumMismatch)
        ));
        assert!(matches!(verify_crc64(&[], b"date"), Ok(())));
    }

    #[test]
    fn repacking_stops_when_at_most_a_sixteenth_is_free() {
        let node = NodeId(1);
        let disk_id = DiskId(1);
        let is_nearly_full_at = |used_bytes, healthy| {
            let mut map = ClusterMap::default();
            let state = NodeState::Up;
            map.nodes.insert(
                node,
                Node {
                    endpoints: Vec::new(),
                    rack: String::new(),
                    state,
                },
            );
            map.disks.insert(
                disk_id,
                Disk {
                    node,
                    weight: 1,
                    state: DiskState::Up,
                },
            );
            let disk = disk_id;
            let capacity_bytes = 1600;
            let disk_status = DiskStatus {
                disk,
                healthy,
                shards: 0,
                used_bytes,
                capacity_bytes,
                flushes: 0,
            };
            let map = Arc::new(map);
            let disks = [(node, vec![disk_status])].into();
            is_nearly_full(
                &ClusterStatus {
                    map,
                    disks,
                    ..ClusterStatus::default()
                },
                MIN_FREE_DIVISOR,
            )
        };
        assert!(is_nearly_full_at(1500, true) && !is_nearly_full_at(1499, true));
        assert!(
            !is_nearly_full_at(1600, false),
            "an unhealthy disk must be ignored, since its usage is unknown"
        );
        assert!(!is_nearly_full(&ClusterStatus::default(), MIN_FREE_DIVISOR));
    }
}
