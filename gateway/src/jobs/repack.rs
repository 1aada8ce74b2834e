//! Repacks small objects into full stripes. An object is a candidate in either of these cases:
//!
//! - It was written in a stripe of its own, and is therefore spread over many nodes.
//! - Most of the other data in its stripe has been deleted, so it keeps the stripe from being
//!   freed.
//!
//! Once a day, the gateway assigned to a metadata group slowly scans the group for candidates.
//! Candidates of similar size are batched until a batch fills a stripe. Leftover candidates wait
//! for the next day's scan. This scan pauses while the disks are nearly full, because it may write
//! much before a stripe is freed. [`super::reclaim`] takes over then.

use super::rewrite::SourceVersion;
use crate::gateway::Gateway;
use crate::pack::{MEDIUM_BYTES_MAX, PackHandle, PackedObject, SmallObject, fills_stripe};
use futures::StreamExt as _;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_erasure::crc64;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::IndexCommand;
use tenfour_metadata_client::api::index::{RepackCandidate, RepackPage};
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::jobs::JobKind;
use tenfour_ops::OpError;
use tenfour_ops::counters::increment;
use tenfour_ops::share::AccountId;
use tenfour_ops::transfer::{BodyStream as _, ReadRange, WriteError};
use tenfour_types::level::{REPACKING_LEVEL, SPACE_RECOVERY_LEVEL};
use tenfour_types::{Checksum, ChecksumKind, MetaGroupId};
use tokio::time::{Instant, sleep};

/// The first scan starts an hour after the gateway, and a failed one is repeated after an hour.
const POLLS_PER_DAY: u32 = 24;
/// Rows scanned per query.
pub(super) const ROWS_PER_PAGE: u32 = 1000;
/// The pause after a page is this multiple of the time that the page took, up to `PAUSE_MAX`.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of concurrent object reads.
const CONCURRENT_READS_MAX: usize = 16;

impl Gateway {
    pub(super) async fn repack_forever(self, has_automatic_backups: bool) {
        tokio::join!(
            self.repack_daily(has_automatic_backups),
            self.reclaim_while_space_is_short(has_automatic_backups)
        );
    }

    /// Repacks the metadata groups that are assigned to this gateway, once a day.
    async fn repack_daily(&self, has_automatic_backups: bool) {
        let day_length = self.state.lifecycle_day_length;
        let job = self.metadata().job(JobKind::Repack);
        let mut next_pass_times = BTreeMap::new();
        loop {
            sleep(day_length / POLLS_PER_DAY).await;
            for group_id in self.metadata().index_groups() {
                let next_pass_at = next_pass_times.entry(group_id).or_insert_with(Instant::now);
                if Instant::now() < *next_pass_at {
                    continue;
                }
                let result = self
                    .repack_if_allowed(group_id, has_automatic_backups)
                    .await;
                if result.is_ok() {
                    *next_pass_at = Instant::now() + day_length;
                }
                job.record_pass(group_id, result);
            }
        }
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
            let has_space = if self.metadata().level() >= SPACE_RECOVERY_LEVEL {
                !self.is_space_short().await?
            } else {
                self.has_space_for(JobKind::Repack).await?
            };
            if !has_space {
                tracing::info!(
                    group = %group_id,
                    moved = moved_count,
                    "the daily repacking of small objects is paused while the disks are \
                     nearly full"
                );
                return Ok(moved_count);
            }
            let query = queries::Repackable {
                after: page_cursor,
                limit: ROWS_PER_PAGE,
                bytes_max: MEDIUM_BYTES_MAX as u32,
            };
            let page = self.metadata().query(group_id, query).await?.response;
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
            pause_after_page(started_at).await;
        }
    }

    /// Writes a batch to one stripe, and returns the number of objects moved. Unreadable objects
    /// are skipped. If the remaining objects no longer fill a stripe, nothing is written and they
    /// stay in `batch`.
    async fn repack_batch(&self, group_id: MetaGroupId, batch: &mut Vec<RepackCandidate>) -> usize {
        let loaded_objects = self.load_objects(std::mem::take(batch)).await;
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
        let results = self.commit_new_locations(candidates, pack_handles).await;
        results.iter().filter(|result| result.is_ok()).count()
    }

    /// Reads the objects at the job's rate, and omits those that cannot be read.
    pub(super) async fn load_objects(
        &self,
        candidates: Vec<RepackCandidate>,
    ) -> Vec<(RepackCandidate, SmallObject)> {
        let total_bytes = candidates
            .iter()
            .map(|candidate| candidate.extent.bytes as usize)
            .sum();
        self.metadata()
            .job(JobKind::Repack)
            .throttle(total_bytes)
            .await;
        let reads = candidates.into_iter().map(|candidate| async move {
            let read_result = self.read_into_pack_buffer(&candidate).await;
            read_result
                .inspect_err(|error| log_skipped(&candidate, error))
                .ok()
                .map(|small_object| (candidate, small_object))
        });
        let reads = futures::stream::iter(reads).buffered(CONCURRENT_READS_MAX);
        reads.filter_map(std::future::ready).collect().await
    }

    /// Returns each object's outcome, in order.
    pub(super) async fn commit_new_locations(
        &self,
        candidates: Vec<RepackCandidate>,
        pack_handles: Vec<PackHandle>,
    ) -> Vec<Result<(), OpError>> {
        let commits =
            candidates
                .into_iter()
                .zip(pack_handles)
                .map(|(candidate, pack_handle)| async move {
                    let commit_result = self.commit_new_location(&candidate, pack_handle).await;
                    commit_result.inspect_err(|error| log_skipped(&candidate, error))
                });
        join_all(commits).await
    }

    async fn read_into_pack_buffer(
        &self,
        candidate: &RepackCandidate,
    ) -> Result<SmallObject, OpError> {
        let (mut opened_object, data_key) = self
            .open_source(&source_of(candidate), ReadRange::All)
            .await?;
        let size = opened_object.manifest.size;
        let mut small_object = self
            .packer
            .reserve_object_buffer(AccountId::default(), size, data_key.as_ref())
            .await?
            .ok_or(WriteError::Overloaded)?;
        let mut unfilled_bytes = small_object.bytes.as_mut_slice();
        while let Some(bytes) = opened_object.body.next().await.transpose()? {
            let (destination, remainder) = std::mem::take(&mut unfilled_bytes)
                .split_at_mut_checked(bytes.len())
                .ok_or(OpError::PreconditionFailed)?;
            destination.copy_from_slice(&bytes);
            unfilled_bytes = remainder;
        }
        if !unfilled_bytes.is_empty() {
            return Err(OpError::PreconditionFailed);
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
    ) -> Result<(), OpError> {
        let PackedObject {
            stripe_ticket,
            stripe_row,
            extent,
            batch: _batch,
            ..
        } = pack_handle.wait_until_durable().await?;
        let source = source_of(candidate);
        let build_command = |_| IndexCommand::Repack {
            bucket: candidate.bucket,
            key: candidate.key.clone(),
            version: source.version_ref(),
            old_extents: vec![candidate.extent],
            new_extents: vec![extent],
            stripes: vec![stripe_row.clone()],
        };
        self.commit_rewrite(&source, &source, vec![stripe_ticket], &build_command)
            .await?;
        increment(&self.counters().repacked_objects);
        Ok(())
    }
}

pub(super) async fn pause_after_page(started_at: Instant) {
    sleep((started_at.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;
}

/// Checks `bytes` against the object's CRC-64 checksum, if it has one.
fn verify_crc64(checksums: &[Checksum], bytes: &[u8]) -> Result<(), OpError> {
    let checksum = checksums
        .iter()
        .find(|checksum| checksum.kind == ChecksumKind::Crc64Nvme);
    if checksum.is_none_or(|checksum| checksum.value == crc64(bytes).to_be_bytes()) {
        Ok(())
    } else {
        Err(OpError::ChecksumMismatch("CRC-64"))
    }
}

fn log_skipped(candidate: &RepackCandidate, error: &OpError) {
    if matches!(error, OpError::ChecksumMismatch(_)) {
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

fn source_of(candidate: &RepackCandidate) -> SourceVersion {
    SourceVersion {
        bucket: candidate.bucket,
        key: candidate.key.clone(),
        id: candidate.version_id,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            Err(OpError::ChecksumMismatch("CRC-64"))
        ));
        assert!(matches!(verify_crc64(&[], b"date"), Ok(())));
    }
}
