//! Repairs one stripe: each shard that belongs here is found locally, copied, or reconstructed from
//! ten others, and stored.
//!
//! Invariants: a shard counts as repaired only when its disk has read an intact copy or made one
//! durable. An intact copy is never overwritten, and data that does not match the digest in the
//! stripe's row is never stored.

use super::assignment::NeededShard;
use super::concurrency::RepairMethod;
use super::help::{HelperLoads, helper_candidates};
use super::sources::{
    FetchedShard, ShardSources, VerifyMode, input_bytes, matches_digest, reconstruct,
};
use crate::peer::{FetchError, RESPONSE_TIMEOUT};
use crate::rate_limiter::RateLimiter;
use crate::store::{ShardKey, VerifiedRecord};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_erasure::block_sums;
use tenfour_placement::ClusterMap;
use tenfour_rdma::Buffer;
use tenfour_types::limits::PARITY_SHARDS;
use tenfour_types::record::{ShardHeader, header_bytes, record_bytes};
use tenfour_types::shard_service::{ShardError, ShardTable};
use tenfour_types::{DiskId, Scaled, ShardIndex, StripeRow};

/// Number of helpers to try before reconstructing a shard locally.
const HELPER_ATTEMPTS: usize = 2;

/// State shared by all stripes of a round.
pub(super) struct RepairContext {
    pub(super) sources: ShardSources,
    /// Limits the rate of moving shards that are not lost.
    pub(super) move_limiter: RateLimiter,
    pub(super) helper_loads: HelperLoads,
    /// Local disks that rejected a shard; they get no more shards in this round.
    pub(super) rejecting_disks: Mutex<BTreeSet<DiskId>>,
}

/// Whether a disk already has a shard.
enum LocalCopy {
    Intact,
    Missing,
    /// The disk could not be checked.
    Unknown,
}

/// Selects the holders to copy a shard from. Poisoned disks may hang, so they are tried only if
/// reconstruction fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceDisks {
    Healthy,
    Poisoned,
}

/// A stripe, and its shards that need repair.
pub(super) struct Job {
    pub(super) row: StripeRow,
    pub(super) needed_shards: Vec<NeededShard>,
}

pub(super) struct JobResult {
    pub(super) row: StripeRow,
    /// Shards that are now at their homes.
    pub(super) repaired_shards: Vec<NeededShard>,
    pub(super) failed_shards: Vec<NeededShard>,
    /// The repair's duration, if it indicates the cluster's load.
    pub(super) latency: Option<(RepairMethod, Duration)>,
}

impl Job {
    pub(super) async fn run(self, context: &RepairContext) -> JobResult {
        let Self {
            row,
            needed_shards: needed,
        } = self;
        let (mut repaired_shards, mut missing_shards, mut failed_shards) =
            (Vec::new(), Vec::new(), Vec::new());
        for shard_to_repair in needed {
            match context.check_local_copy(&row, shard_to_repair).await {
                LocalCopy::Intact => repaired_shards.push(shard_to_repair),
                LocalCopy::Missing
                    if !context
                        .rejecting_disks
                        .lock()
                        .contains(&shard_to_repair.home_disk) =>
                {
                    missing_shards.push(shard_to_repair);
                }
                LocalCopy::Missing | LocalCopy::Unknown => failed_shards.push(shard_to_repair),
            }
        }
        let (mut lost_shards, mut latency) = (Vec::new(), None);
        let record_memory_bytes = record_bytes(row.shard_bytes()).next_multiple_of(4096);
        if !missing_shards.is_empty() {
            // Shards are copied sequentially, so one record's memory is enough.
            let _reservation = context.sources.pool.reserve(record_memory_bytes).await;
            for shard_to_repair in missing_shards {
                let started = Instant::now();
                match context
                    .copy_from_holder(&row, shard_to_repair, SourceDisks::Healthy)
                    .await
                {
                    Some(record) => {
                        context
                            .store(
                                shard_to_repair,
                                record,
                                &mut repaired_shards,
                                &mut failed_shards,
                            )
                            .await;
                        // Moves of shards that are not lost have their own rate limit, so their
                        // latency is not a load signal.
                        latency = shard_to_repair
                            .override_disk
                            .map(|_| (RepairMethod::Copied, started.elapsed()));
                    }
                    None => lost_shards.push(shard_to_repair),
                }
            }
            // Only a single lost shard goes to a helper; several are reconstructed locally from one
            // read.
            if let [lost_shard] = lost_shards[..] {
                let started = Instant::now();
                if let Some(record) = context.reconstruct_on_helper(&row, lost_shard).await {
                    context
                        .store(lost_shard, record, &mut repaired_shards, &mut failed_shards)
                        .await;
                    latency = Some((RepairMethod::Reconstructed, started.elapsed()));
                    lost_shards.clear();
                }
            }
        }
        if !lost_shards.is_empty() {
            let _reservation = context
                .sources
                .pool
                .reserve(input_bytes(&row) + lost_shards.len() * record_memory_bytes)
                .await;
            let started = Instant::now();
            match context
                .reconstruct_and_store(
                    &row,
                    &mut lost_shards,
                    &mut repaired_shards,
                    &mut failed_shards,
                )
                .await
            {
                Ok(()) => latency = Some((RepairMethod::Reconstructed, started.elapsed())),
                Err(error) => {
                    for shard_to_repair in lost_shards {
                        match context
                            .copy_from_holder(&row, shard_to_repair, SourceDisks::Poisoned)
                            .await
                        {
                            Some(record) => {
                                context
                                    .store(
                                        shard_to_repair,
                                        record,
                                        &mut repaired_shards,
                                        &mut failed_shards,
                                    )
                                    .await;
                            }
                            None => {
                                tracing::warn!(
                                    stripe = %row.id,
                                    %error,
                                    shard = ?shard_to_repair,
                                    "failed to repair a stripe; will retry"
                                );
                                failed_shards.push(shard_to_repair);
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
            .record_shards_at_home(repaired_shards.len());
        JobResult {
            row,
            repaired_shards,
            failed_shards,
            latency,
        }
    }
}

impl RepairContext {
    /// Checks whether the disk already has an intact copy. Such a copy is not tombstoned afterwards
    /// while a row needs it there (ADR 6).
    async fn check_local_copy(&self, row: &StripeRow, shard_to_repair: NeededShard) -> LocalCopy {
        let Some(store) = self.sources.disks.get(&shard_to_repair.home_disk) else {
            return LocalCopy::Unknown;
        };
        let key = ShardKey {
            stripe: row.id,
            index: shard_to_repair.index,
            digest: row.digests[shard_to_repair.index.get()],
        };
        let verification = async {
            let _pin = store.pin().await;
            store.verify_async(key).await
        };
        match store
            .with_stall_timeout(RESPONSE_TIMEOUT.scaled(), verification)
            .await
        {
            Ok(()) => LocalCopy::Intact,
            Err(ShardError::NotFound | ShardError::Damaged | ShardError::Disk) => {
                LocalCopy::Missing
            }
            Err(_) => LocalCopy::Unknown,
        }
    }

    /// Copies a shard from its override disk or the slot's previous disks, and returns its record.
    async fn copy_from_holder(
        &self,
        row: &StripeRow,
        shard_to_repair: NeededShard,
        source_disks: SourceDisks,
    ) -> Option<VerifiedRecord<Buffer>> {
        let (map, payload_offset) = (&self.sources.map, header_bytes(row.shard_bytes()));
        let is_eligible = |holder: &DiskId| {
            *holder != shard_to_repair.home_disk
                && map.is_lost(*holder) == (source_disks == SourceDisks::Poisoned)
        };
        for holder in map
            .holders(row, shard_to_repair.index)
            .filter(is_eligible)
            .collect::<Vec<_>>()
        {
            let memory = self
                .sources
                .pool
                .lease(record_bytes(row.shard_bytes()))
                .await
                .ok()?;
            let is_urgent =
                shard_to_repair.override_disk.is_some() || source_disks == SourceDisks::Poisoned;
            let limiter = if is_urgent {
                &self.sources.resources.limiter
            } else {
                &self.move_limiter
            };
            let shard = (row, shard_to_repair.index);
            let result = self
                .sources
                .fetch(
                    shard,
                    holder,
                    memory,
                    payload_offset,
                    limiter,
                    VerifyMode::EachShard,
                )
                .await;
            if let Ok(FetchedShard { memory, table, .. }) = result {
                return build_record(map, row, shard_to_repair, memory, &table);
            }
        }
        None
    }

    /// Has a helper reconstruct the lost shard, and returns its record.
    async fn reconstruct_on_helper(
        &self,
        row: &StripeRow,
        shard_to_repair: NeededShard,
    ) -> Option<VerifiedRecord<Buffer>> {
        let (payload_offset, bytes) = (header_bytes(row.shard_bytes()), row.shard_bytes());
        let ShardSources {
            map,
            disks: targets,
            feature_level: level,
            ..
        } = &self.sources;
        let mut helper_nodes =
            helper_candidates(*level, map, row, shard_to_repair.index, |store| {
                targets.contains_key(store)
            });
        for _ in 0..HELPER_ATTEMPTS {
            let guard = self
                .helper_loads
                .take_least_busy(&mut helper_nodes, Instant::now())?;
            let memory = self.sources.pool.lease(record_bytes(bytes)).await.ok()?;
            let range = payload_offset..payload_offset + bytes;
            match self
                .sources
                .reconstruct_on_node(guard.node, row, shard_to_repair.index, memory, range)
                .await
            {
                Ok(memory) => return verify_and_build_record(map, row, shard_to_repair, memory),
                Err(_) => guard.mark_rejected(Instant::now()),
            }
        }
        None
    }

    /// Reconstructs the lost shards from ten others, and stores those that match their digests; the
    /// rest stay in `lost_shards`. A mismatch from ten verified inputs means that one was already
    /// wrong when it was checksummed. That is most likely parity, so retries use all data shards
    /// and different parity each time.
    async fn reconstruct_and_store(
        &self,
        row: &StripeRow,
        lost_shards: &mut Vec<NeededShard>,
        repaired_shards: &mut Vec<NeededShard>,
        failed_shards: &mut Vec<NeededShard>,
    ) -> Result<(), FetchError> {
        let (mut tried_sources, mut unverified_candidates) = (BTreeSet::new(), None);
        let verified_attempts = iter::once(None)
            .chain((0..PARITY_SHARDS).map(Some))
            .map(|parity| (parity, VerifyMode::EachShard));
        for (first_parity, verify_mode) in
            iter::once((None, VerifyMode::ResultOnly)).chain(verified_attempts)
        {
            if lost_shards.is_empty() {
                return Ok(());
            }
            let lost_indices: Vec<ShardIndex> =
                lost_shards.iter().map(|shard| shard.index).collect();
            // Reread the same ten shards with verification, so that a node with a damaged copy
            // detects the damage.
            let candidates = match unverified_candidates.take() {
                Some(candidates) => candidates,
                None => {
                    self.sources
                        .candidates(row, &lost_indices, first_parity)
                        .await?
                }
            };
            let sources: BTreeSet<ShardIndex> = candidates
                .iter()
                .take(row.shape().data_shards())
                .copied()
                .collect();
            if verify_mode == VerifyMode::EachShard && !tried_sources.insert(sources) {
                continue;
            }
            let inputs = self
                .sources
                .fetch_inputs(row, &candidates, verify_mode)
                .await?;
            unverified_candidates = (verify_mode == VerifyMode::ResultOnly).then_some(candidates);
            let is_all_data = inputs.iter().all(|input| input.index.is_data());
            let records = self.reconstruct(row, lost_shards, inputs).await?;
            for (shard_to_repair, record) in std::mem::take(lost_shards).into_iter().zip(records) {
                match record {
                    Some(record) => {
                        self.store(shard_to_repair, record, repaired_shards, failed_shards)
                            .await;
                    }
                    None => lost_shards.push(shard_to_repair),
                }
            }
            if verify_mode == VerifyMode::EachShard && is_all_data && !lost_shards.is_empty() {
                tracing::error!(
                    stripe = %row.id,
                    shards = ?lost_shards,
                    "cannot reconstruct parity: it was already wrong when it was stored"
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

    /// Reconstructs the records of the lost shards; `None` for any that does not match its digest.
    async fn reconstruct(
        &self,
        row: &StripeRow,
        lost_shards: &[NeededShard],
        inputs: Vec<FetchedShard>,
    ) -> Result<Vec<Option<VerifiedRecord<Buffer>>>, FetchError> {
        let mut records = Vec::with_capacity(lost_shards.len());
        for _ in lost_shards {
            records.push(
                self.sources
                    .pool
                    .lease(record_bytes(row.shard_bytes()))
                    .await?,
            );
        }
        let (map, codec) = (
            Arc::clone(&self.sources.map),
            Arc::clone(&self.sources.resources.codec),
        );
        let (row, lost_shards) = (row.clone(), lost_shards.to_vec());
        let task = tokio::task::spawn_blocking(move || {
            let range = header_bytes(row.shard_bytes())
                ..header_bytes(row.shard_bytes()) + row.shard_bytes();
            let outputs = lost_shards.iter().zip(&mut records);
            let mut outputs: Vec<(usize, &mut [u8])> = outputs
                .filter_map(|(shard, record)| {
                    Some((shard.index.get(), record.get_mut(range.clone())?))
                })
                .collect();
            reconstruct(&*codec, &row, &inputs, &mut outputs)?;
            let verified_records = lost_shards
                .iter()
                .zip(records)
                .map(|(shard, record)| verify_and_build_record(&map, &row, *shard, record));
            Ok(verified_records.collect())
        });
        task.await.map_err(|_| FetchError::WrongShard)?
    }

    async fn store(
        &self,
        shard_to_repair: NeededShard,
        record: VerifiedRecord<Buffer>,
        repaired_shards: &mut Vec<NeededShard>,
        failed_shards: &mut Vec<NeededShard>,
    ) {
        let bytes = record.header().payload_bytes as usize;
        let Some(store) = self.sources.disks.get(&shard_to_repair.home_disk) else {
            return failed_shards.push(shard_to_repair);
        };
        match store
            .with_stall_timeout(RESPONSE_TIMEOUT.scaled(), store.store_async(record))
            .await
        {
            Ok(_durable) => {
                self.sources.resources.counters.record_rebuilt(bytes);
                repaired_shards.push(shard_to_repair);
            }
            Err(error) => {
                tracing::warn!(
                    target_id = %shard_to_repair.home_disk,
                    %error,
                    "failed to store a repaired shard"
                );
                if matches!(error, ShardError::DiskFull | ShardError::DiskOut) {
                    self.rejecting_disks
                        .lock()
                        .insert(shard_to_repair.home_disk);
                }
                failed_shards.push(shard_to_repair);
            }
        }
    }
}

/// Like [`build_record`], for a reconstructed payload; `None` if it does not match the row's
/// digest.
fn verify_and_build_record(
    map: &ClusterMap,
    row: &StripeRow,
    shard_to_repair: NeededShard,
    memory: Buffer,
) -> Option<VerifiedRecord<Buffer>> {
    let (payload_offset, bytes) = (header_bytes(row.shard_bytes()), row.shard_bytes());
    let sums = block_sums(memory.get(payload_offset..payload_offset + bytes)?);
    let table = ShardTable {
        payload_bytes: bytes as u32,
        block_sums: sums.to_vec(),
    };
    if !matches_digest(row, shard_to_repair.index, &table) {
        tracing::warn!(
            stripe = %row.id,
            index = %shard_to_repair.index,
            "discarding a reconstructed shard: it does not match its digest"
        );
        return None;
    }
    build_record(map, row, shard_to_repair, memory, &table)
}

/// Builds the record for a shard's home. `memory` holds the payload after space for the header,
/// already verified against `table`.
fn build_record(
    map: &ClusterMap,
    row: &StripeRow,
    shard_to_repair: NeededShard,
    memory: Buffer,
    table: &ShardTable,
) -> Option<VerifiedRecord<Buffer>> {
    let header = ShardHeader {
        stripe: row.id,
        index: shard_to_repair.index,
        payload_bytes: table.payload_bytes,
        epoch: map.epoch,
        disk: shard_to_repair.home_disk,
        digest: row.digests[shard_to_repair.index.get()],
    };
    VerifiedRecord::from_verified_payload(memory, header, &table.block_sums)
}
