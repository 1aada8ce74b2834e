//! Repairs one stripe: each shard that belongs here is found locally, copied, or reconstructed from
//! ten others, and stored.
//!
//! Invariants: a shard counts as repaired only when its disk has read an intact copy or made one
//! durable. An intact copy is never overwritten, and data that does not match the digest in the
//! stripe's row is never stored.

use super::assignment::NeededShard;
use super::concurrency::RepairMethod;
use super::help::{HelperLoads, helpers};
use super::sources::{
    FetchedShard, ShardSources, VerifyMode, matches_digest, reconstruct, ten_shards_bytes,
};
use crate::peer::{FetchError, RESPONSE_TIMEOUT};
use crate::rate_limiter::RateLimiter;
use crate::store::{ShardKey, Verified};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_erasure::block_sums;
use tenfour_placement::ClusterMap;
use tenfour_rdma::Buffer;
use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS};
use tenfour_types::record::{ShardHeader, header_bytes, record_bytes};
use tenfour_types::shard_service::{ShardError, ShardTable};
use tenfour_types::{Scaled, ShardIndex, StripeRow, TargetId};

/// Number of helpers to try before reconstructing a shard locally.
const HELPER_ATTEMPTS: usize = 2;

/// State shared by all stripes of a round.
pub(super) struct RepairContext {
    pub(super) sources: ShardSources,
    /// Limits the rate of moving shards that are not lost.
    pub(super) move_limiter: RateLimiter,
    pub(super) helper_loads: HelperLoads,
    /// Local disks that rejected a shard; they get no more shards in this round.
    pub(super) rejecting_targets: Mutex<BTreeSet<TargetId>>,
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
    pub(super) needed: Vec<NeededShard>,
}

pub(super) struct JobResult {
    pub(super) row: StripeRow,
    /// Shards that are now at their homes.
    pub(super) repaired: Vec<NeededShard>,
    pub(super) failed: Vec<NeededShard>,
    /// The repair's duration, if it indicates the cluster's load.
    pub(super) latency: Option<(RepairMethod, Duration)>,
}

impl Job {
    pub(super) async fn run(self, context: &RepairContext) -> JobResult {
        let Self { row, needed } = self;
        let (mut repaired, mut missing, mut failed) = (Vec::new(), Vec::new(), Vec::new());
        for shard_to_repair in needed {
            match context.local_copy(&row, shard_to_repair).await {
                LocalCopy::Intact => repaired.push(shard_to_repair),
                LocalCopy::Missing
                    if !context
                        .rejecting_targets
                        .lock()
                        .contains(&shard_to_repair.target) =>
                {
                    missing.push(shard_to_repair);
                }
                LocalCopy::Missing | LocalCopy::Unknown => failed.push(shard_to_repair),
            }
        }
        let (mut lost, mut latency) = (Vec::new(), None);
        let record = record_bytes(row.shard_bytes()).next_multiple_of(4096);
        if !missing.is_empty() {
            // Shards are copied sequentially, so one record's memory is enough.
            let _reserved = context.sources.pool.reserve(record).await;
            for shard_to_repair in missing {
                let started = Instant::now();
                match context
                    .copy(&row, shard_to_repair, SourceDisks::Healthy)
                    .await
                {
                    Some(record) => {
                        context
                            .store(shard_to_repair, record, &mut repaired, &mut failed)
                            .await;
                        // Moves of shards that are not lost have their own rate limit, so their
                        // latency is not a load signal.
                        latency = shard_to_repair
                            .override_target
                            .map(|_| (RepairMethod::Copied, started.elapsed()));
                    }
                    None => lost.push(shard_to_repair),
                }
            }
            // Only a single lost shard goes to a helper; several are reconstructed locally from one
            // read.
            if let [lost_shard] = lost[..] {
                let started = Instant::now();
                if let Some(record) = context.compute_on_helper(&row, lost_shard).await {
                    context
                        .store(lost_shard, record, &mut repaired, &mut failed)
                        .await;
                    latency = Some((RepairMethod::Computed, started.elapsed()));
                    lost.clear();
                }
            }
        }
        if !lost.is_empty() {
            let _reserved = context
                .sources
                .pool
                .reserve(ten_shards_bytes(&row) + lost.len() * record)
                .await;
            let started = Instant::now();
            match context
                .compute(&row, &mut lost, &mut repaired, &mut failed)
                .await
            {
                Ok(()) => latency = Some((RepairMethod::Computed, started.elapsed())),
                Err(error) => {
                    for shard_to_repair in lost {
                        match context
                            .copy(&row, shard_to_repair, SourceDisks::Poisoned)
                            .await
                        {
                            Some(record) => {
                                context
                                    .store(shard_to_repair, record, &mut repaired, &mut failed)
                                    .await;
                            }
                            None => {
                                tracing::warn!(
                                    stripe = %row.id,
                                    %error,
                                    shard = ?shard_to_repair,
                                    "failed to repair a stripe; will retry"
                                );
                                failed.push(shard_to_repair);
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
            .record_in_place(repaired.len());
        JobResult {
            row,
            repaired,
            failed,
            latency,
        }
    }
}

impl RepairContext {
    /// Checks whether the disk already has an intact copy. Such a copy is not tombstoned afterwards
    /// while a row needs it there (ADR 6).
    async fn local_copy(&self, row: &StripeRow, needed: NeededShard) -> LocalCopy {
        let Some(target) = self.sources.targets.get(&needed.target) else {
            return LocalCopy::Unknown;
        };
        let key = ShardKey {
            stripe: row.id,
            index: needed.index,
            digest: row.digests[needed.index.get()],
        };
        let verified = async {
            let _pin = target.pin().await;
            target.verify_async(key).await
        };
        match target
            .with_stall_timeout(RESPONSE_TIMEOUT.scaled(), verified)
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
    async fn copy(
        &self,
        row: &StripeRow,
        needed: NeededShard,
        from: SourceDisks,
    ) -> Option<Verified<Buffer>> {
        let (map, start) = (&self.sources.map, header_bytes(row.shard_bytes()));
        let is_eligible = |holder: &TargetId| {
            *holder != needed.target && map.is_lost(*holder) == (from == SourceDisks::Poisoned)
        };
        for holder in map
            .holders(row, needed.index)
            .filter(is_eligible)
            .collect::<Vec<_>>()
        {
            let memory = self
                .sources
                .pool
                .lease(record_bytes(row.shard_bytes()))
                .await
                .ok()?;
            let is_urgent = needed.override_target.is_some() || from == SourceDisks::Poisoned;
            let limiter = if is_urgent {
                &self.sources.resources.limiter
            } else {
                &self.move_limiter
            };
            let shard = (row, needed.index);
            let fetched = self
                .sources
                .fetch(shard, holder, memory, start, limiter, VerifyMode::EachShard)
                .await;
            if let Ok(FetchedShard { memory, table, .. }) = fetched {
                return build_record(map, row, needed, memory, &table);
            }
        }
        None
    }

    /// Has a helper reconstruct the lost shard, and returns its record.
    async fn compute_on_helper(
        &self,
        row: &StripeRow,
        needed: NeededShard,
    ) -> Option<Verified<Buffer>> {
        let (start, bytes) = (header_bytes(row.shard_bytes()), row.shard_bytes());
        let ShardSources {
            map,
            targets,
            level,
            ..
        } = &self.sources;
        let mut helpers = helpers(*level, map, row, needed.index, |target| {
            targets.contains_key(target)
        });
        for _ in 0..HELPER_ATTEMPTS {
            let guard = self.helper_loads.least_busy(&mut helpers, Instant::now())?;
            let memory = self.sources.pool.lease(record_bytes(bytes)).await.ok()?;
            let range = start..start + bytes;
            match self
                .sources
                .compute_on(guard.node, row, needed.index, memory, range)
                .await
            {
                Ok(memory) => return verify_and_build_record(map, row, needed, memory),
                Err(_) => guard.mark_rejected(Instant::now()),
            }
        }
        None
    }

    /// Reconstructs the lost shards from ten others, and stores those that match their digests; the
    /// rest stay in `lost_shards`. A mismatch from ten verified inputs means that one was already
    /// wrong when it was checksummed. That is most likely parity, so retries use all data shards
    /// and different parity each time.
    async fn compute(
        &self,
        row: &StripeRow,
        lost: &mut Vec<NeededShard>,
        repaired: &mut Vec<NeededShard>,
        failed: &mut Vec<NeededShard>,
    ) -> Result<(), FetchError> {
        let (mut tried, mut unverified) = (BTreeSet::new(), None);
        let verified = iter::once(None)
            .chain((0..PARITY_SHARDS).map(Some))
            .map(|parity| (parity, VerifyMode::EachShard));
        for (first_parity, verify_mode) in
            iter::once((None, VerifyMode::ResultOnly)).chain(verified)
        {
            if lost.is_empty() {
                return Ok(());
            }
            let absent: Vec<ShardIndex> = lost.iter().map(|needed| needed.index).collect();
            // Reread the same ten shards with verification, so that a node with a damaged copy
            // detects the damage.
            let others = match unverified.take() {
                Some(others) => others,
                None => self.sources.candidates(row, &absent, first_parity).await?,
            };
            let sources: BTreeSet<ShardIndex> = others.iter().take(DATA_SHARDS).copied().collect();
            if verify_mode == VerifyMode::EachShard && !tried.insert(sources) {
                continue;
            }
            let inputs = self.sources.gather(row, &others, verify_mode).await?;
            unverified = (verify_mode == VerifyMode::ResultOnly).then_some(others);
            let is_all_data = inputs.iter().all(|chunk| chunk.index.get() < DATA_SHARDS);
            let records = self.reconstruct(row, lost, inputs).await?;
            for (shard_to_repair, record) in std::mem::take(lost).into_iter().zip(records) {
                match record {
                    Some(record) => self.store(shard_to_repair, record, repaired, failed).await,
                    None => lost.push(shard_to_repair),
                }
            }
            if verify_mode == VerifyMode::EachShard && is_all_data && !lost.is_empty() {
                tracing::error!(
                    stripe = %row.id,
                    shards = ?lost,
                    "cannot reconstruct parity: it was already wrong when it was stored"
                );
                break;
            }
        }
        if lost.is_empty() {
            Ok(())
        } else {
            Err(FetchError::WrongShard)
        }
    }

    /// Reconstructs the records of the lost shards; `None` for any that does not match its digest.
    async fn reconstruct(
        &self,
        row: &StripeRow,
        lost: &[NeededShard],
        inputs: Vec<FetchedShard>,
    ) -> Result<Vec<Option<Verified<Buffer>>>, FetchError> {
        let mut records = Vec::with_capacity(lost.len());
        for _ in lost {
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
        let (row, lost) = (row.clone(), lost.to_vec());
        let computed = tokio::task::spawn_blocking(move || {
            let range = header_bytes(row.shard_bytes())
                ..header_bytes(row.shard_bytes()) + row.shard_bytes();
            let outputs = lost.iter().zip(&mut records);
            let mut outputs: Vec<(usize, &mut [u8])> = outputs
                .filter_map(|(needed, record)| {
                    Some((needed.index.get(), record.get_mut(range.clone())?))
                })
                .collect();
            reconstruct(&*codec, &row, &inputs, &mut outputs)?;
            let addressed = lost
                .iter()
                .zip(records)
                .map(|(needed, record)| verify_and_build_record(&map, &row, *needed, record));
            Ok(addressed.collect())
        });
        computed.await.map_err(|_| FetchError::WrongShard)?
    }

    async fn store(
        &self,
        needed: NeededShard,
        record: Verified<Buffer>,
        repaired: &mut Vec<NeededShard>,
        failed: &mut Vec<NeededShard>,
    ) {
        let bytes = record.header().payload_bytes as usize;
        let Some(target) = self.sources.targets.get(&needed.target) else {
            return failed.push(needed);
        };
        match target
            .with_stall_timeout(RESPONSE_TIMEOUT.scaled(), target.store_async(record))
            .await
        {
            Ok(_durable) => {
                self.sources.resources.counters.record_rebuilt(bytes);
                repaired.push(needed);
            }
            Err(error) => {
                tracing::warn!(
                    target_id = %needed.target,
                    %error,
                    "failed to store a repaired shard"
                );
                if matches!(error, ShardError::TargetFull | ShardError::TargetOut) {
                    self.rejecting_targets.lock().insert(needed.target);
                }
                failed.push(needed);
            }
        }
    }
}

/// Like [`build_record`], for a reconstructed payload; `None` if it does not match the row's
/// digest.
fn verify_and_build_record(
    map: &ClusterMap,
    row: &StripeRow,
    needed: NeededShard,
    memory: Buffer,
) -> Option<Verified<Buffer>> {
    let (start, bytes) = (header_bytes(row.shard_bytes()), row.shard_bytes());
    let sums = block_sums(memory.get(start..start + bytes)?);
    let table = ShardTable {
        payload_bytes: bytes as u32,
        block_sums: sums.to_vec(),
    };
    if !matches_digest(row, needed.index, &table) {
        tracing::warn!(
            stripe = %row.id,
            index = %needed.index,
            "discarding a reconstructed shard: it does not match its digest"
        );
        return None;
    }
    build_record(map, row, needed, memory, &table)
}

/// Builds the record for a shard's home. `memory` holds the payload after space for the header,
/// already verified against `table`.
fn build_record(
    map: &ClusterMap,
    row: &StripeRow,
    needed: NeededShard,
    memory: Buffer,
    table: &ShardTable,
) -> Option<Verified<Buffer>> {
    let header = ShardHeader {
        stripe: row.id,
        index: needed.index,
        payload_bytes: table.payload_bytes,
        epoch: map.epoch,
        target: needed.target,
        digest: row.digests[needed.index.get()],
    };
    Verified::from_verified_payload(memory, header, &table.block_sums)
}
