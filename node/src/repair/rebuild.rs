//! Repairs one stripe, by copying each missing shard from another disk or by reconstructing it from
//! ten other shards.
//!
//! Invariants:
//!
//! - A shard counts as repaired only after an intact copy has been read from its home disk, or
//!   durably written to it.
//! - An intact copy is never overwritten.
//! - Data that does not match the digest in the stripe's metadata row is never stored.

use super::assignment::ShardToRepair;
use super::concurrency::RepairMethod;
use super::help::{HelperLoads, helper_candidates};
use super::sources::{
    FetchedShard, ShardSources, reconstruct_shards, reconstruction_input_bytes, verified_checksums,
};
use crate::peer::{FetchError, RESPONSE_TIMEOUT, VerifyMode};
use crate::store::VerifiedRecord;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::jobs::RateLimiter;
use tenfour_placement::ClusterMap;
use tenfour_rdma::Buffer;
use tenfour_types::limits::PARITY_SHARDS;
use tenfour_types::record::{ShardHeader, payload_offset_bytes, record_bytes};
use tenfour_types::shard_service::{ShardChecksums, ShardError};
use tenfour_types::{DiskId, Scaled, ShardIndex, StripeRow};

/// Maximum number of helpers to try before this node reconstructs a shard itself.
const HELPER_ATTEMPTS_MAX: usize = 2;

/// State shared by all stripe repairs of a round (one pass over this node's shards).
pub(super) struct RepairContext {
    pub(super) sources: ShardSources,
    /// Limits the rate of rebalancing, which moves intact shards to their new home disks.
    pub(super) rebalance_limiter: RateLimiter,
    pub(super) helper_loads: HelperLoads,
    /// Local disks that rejected a shard because they are full or out of service. They get no more
    /// shards in this round.
    pub(super) rejecting_disks: Mutex<BTreeSet<DiskId>>,
}

/// Whether a shard's home disk already has an intact copy of it.
enum LocalCopyStatus {
    Intact,
    Missing,
    /// The disk could not be checked.
    Unknown,
}

/// Selects which disks a shard may be copied from. A poisoned disk is one that was taken out of
/// service after a fatal error. Such a disk may hang, so it is tried only if reconstruction fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceDisks {
    Healthy,
    Poisoned,
}

/// A stripe, and its shards that need repair.
pub(super) struct RepairJob {
    pub(super) row: StripeRow,
    pub(super) shards_to_repair: Vec<ShardToRepair>,
}

pub(super) struct RepairJobResult {
    pub(super) row: StripeRow,
    /// Shards that are now on their home disks.
    pub(super) repaired_shards: Vec<ShardToRepair>,
    pub(super) failed_shards: Vec<ShardToRepair>,
    /// The repair's method and duration, as a sample for `ConcurrencyLimit`. `None` if the duration
    /// says nothing about the cluster's load.
    pub(super) latency_sample: Option<(RepairMethod, Duration)>,
}

#[derive(Default)]
struct ShardOutcomes {
    repaired: Vec<ShardToRepair>,
    failed: Vec<ShardToRepair>,
}

impl RepairJob {
    pub(super) async fn run(self, context: &RepairContext) -> RepairJobResult {
        let Self {
            row,
            shards_to_repair,
        } = self;
        let mut outcomes = ShardOutcomes::default();
        let mut missing_shards = Vec::new();
        for shard_to_repair in shards_to_repair {
            match context.check_local_copy(&row, shard_to_repair).await {
                LocalCopyStatus::Intact => outcomes.repaired.push(shard_to_repair),
                LocalCopyStatus::Missing
                    if !context
                        .rejecting_disks
                        .lock()
                        .contains(&shard_to_repair.home_disk) =>
                {
                    missing_shards.push(shard_to_repair);
                }
                LocalCopyStatus::Missing | LocalCopyStatus::Unknown => {
                    outcomes.failed.push(shard_to_repair);
                }
            }
        }
        let mut lost_shards = Vec::new();
        let mut latency_sample = None;
        let record_buffer_bytes = record_bytes(row.shard_bytes()).next_multiple_of(4096);
        if !missing_shards.is_empty() {
            // Shards are copied one at a time, so it is enough to reserve memory for one record.
            let _reservation = context
                .sources
                .pool
                .reserve_memory(record_buffer_bytes)
                .await;
            for shard_to_repair in missing_shards {
                let started_at = Instant::now();
                match context
                    .copy_from_other_disk(&row, shard_to_repair, SourceDisks::Healthy)
                    .await
                {
                    Some(record) => {
                        context
                            .store_on_home_disk(shard_to_repair, record, &mut outcomes)
                            .await;
                        // Report the latency only if the shard had a placement override. Any other
                        // shard was copied for rebalancing, which has its own rate limit. The
                        // duration of such a copy says nothing about the cluster's load.
                        latency_sample = shard_to_repair
                            .override_disk
                            .map(|_| (RepairMethod::Copied, started_at.elapsed()));
                    }
                    None => lost_shards.push(shard_to_repair),
                }
            }
            // Use a helper only for a single lost shard. Several lost shards are reconstructed
            // locally, so that the ten input shards are read only once for all of them.
            if let [lost_shard] = lost_shards[..] {
                let started_at = Instant::now();
                if let Some(record) = context.reconstruct_on_helper(&row, lost_shard).await {
                    context
                        .store_on_home_disk(lost_shard, record, &mut outcomes)
                        .await;
                    latency_sample = Some((RepairMethod::Reconstructed, started_at.elapsed()));
                    lost_shards.clear();
                }
            }
        }
        if !lost_shards.is_empty() {
            let _reservation = context
                .sources
                .pool
                .reserve_memory(
                    reconstruction_input_bytes(&row) + lost_shards.len() * record_buffer_bytes,
                )
                .await;
            let started_at = Instant::now();
            match context
                .reconstruct_and_store(&row, &mut lost_shards, &mut outcomes)
                .await
            {
                Ok(()) => {
                    latency_sample = Some((RepairMethod::Reconstructed, started_at.elapsed()));
                }
                Err(error) => {
                    for shard_to_repair in lost_shards {
                        match context
                            .copy_from_other_disk(&row, shard_to_repair, SourceDisks::Poisoned)
                            .await
                        {
                            Some(record) => {
                                context
                                    .store_on_home_disk(shard_to_repair, record, &mut outcomes)
                                    .await;
                            }
                            None => {
                                tracing::warn!(
                                    stripe = %row.id,
                                    %error,
                                    shard = ?shard_to_repair,
                                    "failed to reconstruct or copy a lost shard; will retry"
                                );
                                if error.is_shard_lost() {
                                    context.mark_if_unrecoverable(&row, shard_to_repair);
                                }
                                outcomes.failed.push(shard_to_repair);
                            }
                        }
                    }
                }
            }
        }
        context
            .sources
            .resources
            .counters
            .record_shards_at_home(outcomes.repaired.len());
        RepairJobResult {
            row,
            repaired_shards: outcomes.repaired,
            failed_shards: outcomes.failed,
            latency_sample,
        }
    }
}

impl RepairContext {
    /// Called when the reachable disks have too few shards of a stripe. Unless another disk may
    /// return, the stripe is lost, and the check of the shard's disk must not wait for it.
    fn mark_if_unrecoverable(&self, row: &StripeRow, shard: ShardToRepair) {
        let map = &self.sources.map;
        let mut disks = row
            .shards()
            .flat_map(|index| map.shard_locations(row, index));
        if disks.all(|disk_id| map.is_usable(disk_id) || map.is_lost(disk_id))
            && let Some(store) = self.sources.local_disks.get(&shard.home_disk)
        {
            store.mark_unrecoverable(row.shard_key(shard.index));
        }
    }

    /// Checks whether the home disk already has an intact copy. If it does, garbage collection will
    /// keep that copy for as long as a stripe row references it. See
    /// `docs/adr/0006-garbage-collection.md`.
    async fn check_local_copy(
        &self,
        row: &StripeRow,
        shard_to_repair: ShardToRepair,
    ) -> LocalCopyStatus {
        let Some(store) = self.sources.local_disks.get(&shard_to_repair.home_disk) else {
            return LocalCopyStatus::Unknown;
        };
        let key = row.shard_key(shard_to_repair.index);
        let verification = async {
            let _pin = store.block_tombstoning().await;
            store.verify_async(key).await
        };
        match store
            .with_stall_timeout(RESPONSE_TIMEOUT.scaled(), verification)
            .await
        {
            Ok(()) => LocalCopyStatus::Intact,
            Err(ShardError::NotFound | ShardError::Damaged | ShardError::DiskIo) => {
                LocalCopyStatus::Missing
            }
            Err(_) => LocalCopyStatus::Unknown,
        }
    }

    /// Fetches a shard from another disk, and returns the record to store on the home disk. The
    /// source is the disk named in the shard's placement override, or one of the shard's previous
    /// home disks.
    async fn copy_from_other_disk(
        &self,
        row: &StripeRow,
        shard_to_repair: ShardToRepair,
        source_disks: SourceDisks,
    ) -> Option<VerifiedRecord<Buffer>> {
        let map = &self.sources.map;
        let payload_offset = payload_offset_bytes(row.shard_bytes());
        let is_eligible = |holder_disk_id: &DiskId| {
            *holder_disk_id != shard_to_repair.home_disk
                && map.is_lost(*holder_disk_id) == (source_disks == SourceDisks::Poisoned)
        };
        for holder_disk_id in map
            .shard_locations(row, shard_to_repair.index)
            .filter(is_eligible)
            .collect::<Vec<_>>()
        {
            let record_buffer = self
                .sources
                .pool
                .lease_buffer(record_bytes(row.shard_bytes()))
                .await
                .ok()?;
            let is_urgent =
                shard_to_repair.override_disk.is_some() || source_disks == SourceDisks::Poisoned;
            let rebalance_limiter = (!is_urgent).then_some(&self.rebalance_limiter);
            let row_and_index = (row, shard_to_repair.index);
            let result = self
                .sources
                .fetch_remote(
                    row_and_index,
                    holder_disk_id,
                    record_buffer,
                    payload_offset,
                    rebalance_limiter,
                    VerifyMode::EachShard,
                )
                .await;
            if let Ok(FetchedShard {
                buffer: record_buffer,
                checksums: shard_checksums,
                ..
            }) = result
            {
                return build_record(map, row, shard_to_repair, record_buffer, &shard_checksums);
            }
        }
        None
    }

    /// Asks a helper node to reconstruct the lost shard. Returns the record to store.
    async fn reconstruct_on_helper(
        &self,
        row: &StripeRow,
        shard_to_repair: ShardToRepair,
    ) -> Option<VerifiedRecord<Buffer>> {
        let payload_offset = payload_offset_bytes(row.shard_bytes());
        let shard_bytes = row.shard_bytes();
        let ShardSources {
            map,
            local_disks,
            feature_level,
            ..
        } = &self.sources;
        let mut helper_node_ids =
            helper_candidates(*feature_level, map, row, shard_to_repair.index, |disk_id| {
                local_disks.contains_key(disk_id)
            });
        for _ in 0..HELPER_ATTEMPTS_MAX {
            let helper_guard = self
                .helper_loads
                .take_least_busy(&mut helper_node_ids, Instant::now())?;
            let record_buffer = self
                .sources
                .pool
                .lease_buffer(record_bytes(shard_bytes))
                .await
                .ok()?;
            let payload_range = payload_offset..payload_offset + shard_bytes;
            match self
                .sources
                .reconstruct_on_node(
                    helper_guard.node_id,
                    row,
                    shard_to_repair.index,
                    record_buffer,
                    payload_range,
                )
                .await
            {
                Ok(record_buffer) => {
                    return verify_and_build_record(map, row, shard_to_repair, record_buffer);
                }
                Err(_) => helper_guard.mark_rejected(Instant::now()),
            }
        }
        None
    }

    /// Reconstructs the lost shards from ten other shards (the inputs), and stores each result that
    /// matches its digest. Shards that do not match stay in `lost_shards`.
    ///
    /// The first attempt verifies only the result. Later attempts also verify each input.
    ///
    /// If ten verified inputs still yield a mismatch, one input was already wrong when its checksum
    /// was computed. That input is most likely a parity shard. Each further attempt therefore uses
    /// all available data shards, with a different choice of parity shards.
    async fn reconstruct_and_store(
        &self,
        row: &StripeRow,
        lost_shards: &mut Vec<ShardToRepair>,
        outcomes: &mut ShardOutcomes,
    ) -> Result<(), FetchError> {
        let mut tried_input_sets = BTreeSet::new();
        let mut candidates_to_reread = None;
        let attempts_verifying_inputs = iter::once(None)
            .chain((0..PARITY_SHARDS).map(Some))
            .map(|first_parity_index| (first_parity_index, VerifyMode::EachShard));
        for (first_parity_index, verify_mode) in
            iter::once((None, VerifyMode::ResultOnly)).chain(attempts_verifying_inputs)
        {
            if lost_shards.is_empty() {
                return Ok(());
            }
            let lost_indices: Vec<ShardIndex> =
                lost_shards.iter().map(|shard| shard.index).collect();
            // If the attempt with unverified inputs failed, reread the same ten shards with
            // verification. If one of them is damaged, the node that holds it then notices the
            // damage too.
            let candidate_indices = match candidates_to_reread.take() {
                Some(candidate_indices) => candidate_indices,
                None => {
                    self.sources
                        .rank_candidate_inputs(row, &lost_indices, first_parity_index)
                        .await?
                }
            };
            let input_indices: BTreeSet<ShardIndex> = candidate_indices
                .iter()
                .take(row.shape().data_shard_count())
                .copied()
                .collect();
            if verify_mode == VerifyMode::EachShard && !tried_input_sets.insert(input_indices) {
                continue;
            }
            let input_shards = self
                .sources
                .fetch_inputs(row, &candidate_indices, verify_mode)
                .await?;
            candidates_to_reread =
                (verify_mode == VerifyMode::ResultOnly).then_some(candidate_indices);
            let has_only_data_inputs = input_shards.iter().all(|input| input.index.is_data());
            let records = self
                .reconstruct_records(row, lost_shards, input_shards)
                .await?;
            for (shard_to_repair, record) in std::mem::take(lost_shards).into_iter().zip(records) {
                match record {
                    Some(record) => {
                        self.store_on_home_disk(shard_to_repair, record, outcomes)
                            .await;
                    }
                    None => lost_shards.push(shard_to_repair),
                }
            }
            if verify_mode == VerifyMode::EachShard
                && has_only_data_inputs
                && !lost_shards.is_empty()
            {
                tracing::error!(
                    stripe = %row.id,
                    shards = ?lost_shards,
                    "cannot rebuild a parity shard: parity computed from the intact data shards does not match the recorded digest, so the original parity was wrong when it was written"
                );
                break;
            }
        }
        if lost_shards.is_empty() {
            Ok(())
        } else {
            Err(FetchError::WrongShard)
        }
    }

    /// Reconstructs the lost shards and returns their records. An entry is `None` if that shard
    /// does not match its digest.
    async fn reconstruct_records(
        &self,
        row: &StripeRow,
        lost_shards: &[ShardToRepair],
        input_shards: Vec<FetchedShard>,
    ) -> Result<Vec<Option<VerifiedRecord<Buffer>>>, FetchError> {
        let mut record_buffers = Vec::with_capacity(lost_shards.len());
        for _ in lost_shards {
            record_buffers.push(
                self.sources
                    .pool
                    .lease_buffer(record_bytes(row.shard_bytes()))
                    .await?,
            );
        }
        let map = Arc::clone(&self.sources.map);
        let codec = Arc::clone(&self.sources.resources.codec);
        let row = row.clone();
        let lost_shards = lost_shards.to_vec();
        let reconstruction_task = tokio::task::spawn_blocking(move || {
            let payload_range = payload_offset_bytes(row.shard_bytes())
                ..payload_offset_bytes(row.shard_bytes()) + row.shard_bytes();
            let shards_and_buffers = lost_shards.iter().zip(&mut record_buffers);
            let mut output_buffers: Vec<(usize, &mut [u8])> = shards_and_buffers
                .filter_map(|(shard, record_buffer)| {
                    Some((
                        shard.index.get(),
                        record_buffer.get_mut(payload_range.clone())?,
                    ))
                })
                .collect();
            reconstruct_shards(&*codec, &row, &input_shards, &mut output_buffers)?;
            let verified_records =
                lost_shards
                    .iter()
                    .zip(record_buffers)
                    .map(|(shard, record_buffer)| {
                        verify_and_build_record(&map, &row, *shard, record_buffer)
                    });
            Ok(verified_records.collect())
        });
        reconstruction_task
            .await
            .map_err(|_| FetchError::WrongShard)?
    }

    async fn store_on_home_disk(
        &self,
        shard_to_repair: ShardToRepair,
        record: VerifiedRecord<Buffer>,
        outcomes: &mut ShardOutcomes,
    ) {
        let payload_bytes = record.header().payload_bytes as usize;
        let Some(store) = self.sources.local_disks.get(&shard_to_repair.home_disk) else {
            return outcomes.failed.push(shard_to_repair);
        };
        match store
            .with_stall_timeout(RESPONSE_TIMEOUT.scaled(), store.store_async(record))
            .await
        {
            Ok(_durable) => {
                self.sources
                    .resources
                    .counters
                    .record_rebuilt_shard(payload_bytes);
                outcomes.repaired.push(shard_to_repair);
            }
            Err(error) => {
                tracing::warn!(
                    target_id = %shard_to_repair.home_disk,
                    %error,
                    "failed to store a repaired shard"
                );
                if matches!(error, ShardError::DiskFull | ShardError::DiskOutOfService) {
                    self.rejecting_disks
                        .lock()
                        .insert(shard_to_repair.home_disk);
                }
                outcomes.failed.push(shard_to_repair);
            }
        }
    }
}

/// Like [`build_record`], but first verifies a reconstructed payload. Returns `None` if the payload
/// does not match the digest in the stripe's row.
fn verify_and_build_record(
    map: &ClusterMap,
    row: &StripeRow,
    shard_to_repair: ShardToRepair,
    record_buffer: Buffer,
) -> Option<VerifiedRecord<Buffer>> {
    let payload_offset = payload_offset_bytes(row.shard_bytes());
    let shard_bytes = row.shard_bytes();
    let payload = record_buffer.get(payload_offset..payload_offset + shard_bytes)?;
    let Some(shard_checksums) = verified_checksums(row, shard_to_repair.index, payload) else {
        tracing::warn!(
            stripe = %row.id,
            index = %shard_to_repair.index,
            "discarding a reconstructed shard: it does not match its digest"
        );
        return None;
    };
    build_record(map, row, shard_to_repair, record_buffer, &shard_checksums)
}

/// Builds the record to store on a shard's home disk. `record_buffer` holds space for the header,
/// followed by the payload. The payload must already have been verified against `shard_checksums`.
fn build_record(
    map: &ClusterMap,
    row: &StripeRow,
    shard_to_repair: ShardToRepair,
    record_buffer: Buffer,
    shard_checksums: &ShardChecksums,
) -> Option<VerifiedRecord<Buffer>> {
    let header = ShardHeader {
        stripe: row.id,
        index: shard_to_repair.index,
        payload_bytes: shard_checksums.payload_bytes,
        epoch: map.epoch,
        disk: shard_to_repair.home_disk,
        digest: row.digests[shard_to_repair.index.get()],
    };
    VerifiedRecord::from_verified_payload(record_buffer, header, &shard_checksums.block_sums)
}
