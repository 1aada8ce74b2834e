//! One stripe: the shards of it that belong here are found, copied, or computed from ten others, and stored.
//!
//! Invariant: a shard is called done when the target has read a whole good copy of it, or its group commit has made one durable.
//! A good copy is never written over, and what does not match the digest in the stripe's row is never stored.

use super::assignment::NeededShard;
use super::concurrency::RepairMethod;
use super::help::{HelperLoads, helpers};
use super::sources::{FetchedShard, ShardSources, VerifyMode, matches_digest, reconstruct, ten_shards_bytes};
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

/// So many nodes are asked to compute a shard before this one does it.
const HELPER_ATTEMPTS: usize = 2;

/// What all stripes of a round share.
pub(super) struct RepairContext {
    pub(super) sources: ShardSources,
    /// For shards that are not lost and move.
    pub(super) move_limiter: RateLimiter,
    /// What other nodes compute for it now.
    pub(super) helper_loads: HelperLoads,
    /// Targets of this node that have refused a shard: nothing more is made for them in this round.
    pub(super) rejecting_targets: Mutex<BTreeSet<TargetId>>,
}

/// Whether a target has a shard already.
enum LocalCopy {
    Intact,
    Missing,
    /// It cannot say now.
    Unknown,
}

/// Which of a shard's holders are asked for a copy. Poisoned ones, which may hang, only when it cannot be computed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceDisks {
    Healthy,
    Poisoned,
}

/// A stripe and what is wanted of it.
pub(super) struct Job {
    pub(super) row: StripeRow,
    pub(super) needed: Vec<NeededShard>,
}

/// What became of it.
pub(super) struct JobResult {
    pub(super) row: StripeRow,
    /// Shards that are where they belong now.
    pub(super) repaired: Vec<NeededShard>,
    pub(super) failed: Vec<NeededShard>,
    /// How long it took, where that tells how busy the cluster is.
    pub(super) latency: Option<(RepairMethod, Duration)>,
}

impl Job {
    pub(super) async fn run(self, context: &RepairContext) -> JobResult {
        let Self { row, needed } = self;
        let (mut repaired, mut missing, mut failed) = (Vec::new(), Vec::new(), Vec::new());
        for shard_to_repair in needed {
            match context.local_copy(&row, shard_to_repair).await {
                LocalCopy::Intact => repaired.push(shard_to_repair),
                LocalCopy::Missing if !context.rejecting_targets.lock().contains(&shard_to_repair.target) => {
                    missing.push(shard_to_repair)
                }
                LocalCopy::Missing | LocalCopy::Unknown => failed.push(shard_to_repair),
            }
        }
        let (mut lost, mut latency) = (Vec::new(), None);
        let record = record_bytes(row.shard_bytes()).next_multiple_of(4096);
        if !missing.is_empty() {
            // One after the other.
            let _reserved = context.sources.pool.reserve(record).await;
            for shard_to_repair in missing {
                let started = Instant::now();
                match context.copy(&row, shard_to_repair, SourceDisks::Healthy).await {
                    Some(record) => {
                        context.store(shard_to_repair, record, &mut repaired, &mut failed).await;
                        // What is not lost and merely moves has a pace of its own.
                        latency = shard_to_repair
                            .override_target
                            .map(|_| (RepairMethod::Copied, started.elapsed()));
                    }
                    None => lost.push(shard_to_repair),
                }
            }
            // Several are computed here, from one reading.
            if let [only] = lost[..] {
                let started = Instant::now();
                if let Some(record) = context.compute_on_helper(&row, only).await {
                    context.store(only, record, &mut repaired, &mut failed).await;
                    latency = Some((RepairMethod::Computed, started.elapsed()));
                    lost.clear();
                }
            }
        }
        if !lost.is_empty() {
            let _reserved = context.sources.pool.reserve(ten_shards_bytes(&row) + lost.len() * record).await;
            let started = Instant::now();
            match context.compute(&row, &mut lost, &mut repaired, &mut failed).await {
                Ok(()) => latency = Some((RepairMethod::Computed, started.elapsed())),
                Err(error) => {
                    for shard_to_repair in lost {
                        match context.copy(&row, shard_to_repair, SourceDisks::Poisoned).await {
                            Some(record) => {
                                context.store(shard_to_repair, record, &mut repaired, &mut failed).await
                            }
                            None => {
                                tracing::warn!(stripe = %row.id, %error, shard = ?shard_to_repair, "failed to repair a stripe; will retry");
                                failed.push(shard_to_repair);
                            }
                        }
                    }
                }
            }
        }
        context.sources.resources.counters.record_in_place(repaired.len());
        JobResult { row, repaired, failed, latency }
    }
}

impl RepairContext {
    /// Whether the target has a good copy already; one that is found is not buried afterwards, as long as a row needs it there (ADR 6).
    async fn local_copy(&self, row: &StripeRow, needed: NeededShard) -> LocalCopy {
        let Some(target) = self.sources.targets.get(&needed.target) else { return LocalCopy::Unknown };
        let key = ShardKey { stripe: row.id, index: needed.index, digest: row.digests[needed.index.get()] };
        let verified = async {
            let _pin = target.pin().await;
            target.verify_async(key).await
        };
        match target.with_stall_timeout(RESPONSE_TIMEOUT.scaled(), verified).await {
            Ok(()) => LocalCopy::Intact,
            Err(ShardError::NotFound | ShardError::Damaged | ShardError::Disk) => LocalCopy::Missing,
            Err(_) => LocalCopy::Unknown,
        }
    }

    /// The shard's record, copied from where an override or the slot's earlier targets have it.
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
        for holder in map.holders(row, needed.index).filter(is_eligible).collect::<Vec<_>>() {
            let memory = self.sources.pool.lease(record_bytes(row.shard_bytes())).await.ok()?;
            let is_urgent = needed.override_target.is_some() || from == SourceDisks::Poisoned;
            let limiter = if is_urgent { &self.sources.resources.limiter } else { &self.move_limiter };
            let shard = (row, needed.index);
            let fetched =
                self.sources.fetch(shard, holder, memory, start, limiter, VerifyMode::EachShard).await;
            if let Ok(FetchedShard { memory, table, .. }) = fetched {
                return build_record(map, row, needed, memory, &table);
            }
        }
        None
    }

    /// The lost shard's record, computed by one of the nodes that have the stripe's others.
    async fn compute_on_helper(&self, row: &StripeRow, needed: NeededShard) -> Option<Verified<Buffer>> {
        let (start, bytes) = (header_bytes(row.shard_bytes()), row.shard_bytes());
        let ShardSources { map, targets, level, .. } = &self.sources;
        let mut helpers = helpers(*level, map, row, needed.index, |target| targets.contains_key(target));
        for _ in 0..HELPER_ATTEMPTS {
            let guard = self.helper_loads.least_busy(&mut helpers, Instant::now())?;
            let memory = self.sources.pool.lease(record_bytes(bytes)).await.ok()?;
            let range = start..start + bytes;
            match self.sources.compute_on(guard.node, row, needed.index, memory, range).await {
                Ok(memory) => return verify_and_build_record(map, row, needed, memory),
                Err(_) => guard.mark_rejected(Instant::now()),
            }
        }
        None
    }

    /// Computes the lost shards from ten others, and stores those that match their digests: the rest stays in `lost`. Where one does not match
    /// though the ten were verified, one of them was wrong already when it was summed: most likely parity, so then all the data is taken, and
    /// other parity each time.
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
        for (first_parity, check) in iter::once((None, VerifyMode::ResultOnly)).chain(verified) {
            if lost.is_empty() {
                return Ok(());
            }
            let absent: Vec<ShardIndex> = lost.iter().map(|needed| needed.index).collect();
            // The same ten are read again: the node with a damaged copy is to learn of it.
            let others = match unverified.take() {
                Some(others) => others,
                None => self.sources.candidates(row, &absent, first_parity).await?,
            };
            let ten: BTreeSet<ShardIndex> = others.iter().take(DATA_SHARDS).copied().collect();
            if check == VerifyMode::EachShard && !tried.insert(ten) {
                continue;
            }
            let inputs = self.sources.gather(row, &others, check).await?;
            unverified = (check == VerifyMode::ResultOnly).then_some(others);
            let is_all_data = inputs.iter().all(|chunk| chunk.index.get() < DATA_SHARDS);
            let records = self.reconstruct(row, lost, inputs).await?;
            for (shard_to_repair, record) in std::mem::take(lost).into_iter().zip(records) {
                match record {
                    Some(record) => self.store(shard_to_repair, record, repaired, failed).await,
                    None => lost.push(shard_to_repair),
                }
            }
            if check == VerifyMode::EachShard && is_all_data && !lost.is_empty() {
                tracing::error!(stripe = %row.id, shards = ?lost, "cannot reconstruct parity: it was already wrong when it was stored");
                break;
            }
        }
        if lost.is_empty() { Ok(()) } else { Err(FetchError::WrongShard) }
    }

    /// The shards' records, computed from these ten; `None` for one that does not match its digest.
    async fn reconstruct(
        &self,
        row: &StripeRow,
        lost: &[NeededShard],
        inputs: Vec<FetchedShard>,
    ) -> Result<Vec<Option<Verified<Buffer>>>, FetchError> {
        let mut records = Vec::with_capacity(lost.len());
        for _ in lost {
            records.push(self.sources.pool.lease(record_bytes(row.shard_bytes())).await?);
        }
        let (map, codec) = (Arc::clone(&self.sources.map), Arc::clone(&self.sources.resources.codec));
        let (row, lost) = (row.clone(), lost.to_vec());
        let computed = tokio::task::spawn_blocking(move || {
            let range = header_bytes(row.shard_bytes())..header_bytes(row.shard_bytes()) + row.shard_bytes();
            let outputs = lost.iter().zip(&mut records);
            let mut outputs: Vec<(usize, &mut [u8])> = outputs
                .filter_map(|(needed, record)| Some((needed.index.get(), record.get_mut(range.clone())?)))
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
        let Some(target) = self.sources.targets.get(&needed.target) else { return failed.push(needed) };
        match target.with_stall_timeout(RESPONSE_TIMEOUT.scaled(), target.store_async(record)).await {
            Ok(_durable) => {
                self.sources.resources.counters.record_rebuilt(bytes);
                repaired.push(needed);
            }
            Err(error) => {
                tracing::warn!(target_id = %needed.target, %error, "failed to store a repaired shard");
                if matches!(error, ShardError::TargetFull | ShardError::TargetOut) {
                    self.rejecting_targets.lock().insert(needed.target);
                }
                failed.push(needed);
            }
        }
    }
}

/// What [`build_record`] makes of a computed payload; `None` when it is not the shard of the row.
fn verify_and_build_record(
    map: &ClusterMap,
    row: &StripeRow,
    needed: NeededShard,
    memory: Buffer,
) -> Option<Verified<Buffer>> {
    let (start, bytes) = (header_bytes(row.shard_bytes()), row.shard_bytes());
    let sums = block_sums(memory.get(start..start + bytes)?);
    let table = ShardTable { payload_bytes: bytes as u32, block_sums: sums.to_vec() };
    if !matches_digest(row, needed.index, &table) {
        tracing::warn!(stripe = %row.id, index = %needed.index, "discarding a reconstructed shard: it does not match its digest");
        return None;
    }
    build_record(map, row, needed, memory, &table)
}

/// Makes the payload that lies behind the room for a header, and was held against this table, a record for its home.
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
