//! The shards of a stripe, wherever they are: any ten of them give the others.
//!
//! Invariant: what comes from another node is held against the digest in the stripe's row before it is passed on, unless it is only computed from:
//! then the result is held against its own, which shows one wrong byte in any of the ten as surely, for a tenth of the work ([`VerifyMode`]).

use super::resources::{RepairPool, RepairResources};
use crate::Targets;
use crate::peer::{FetchError, RESPONSE_TIMEOUT};
use crate::rate_limiter::RateLimiter;
use crate::store::{FetchRange as Range, Fetched, ReadOptions, ShardKey, Target, fetch_buffer_bytes};
use futures::future::join_all;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_erasure::{Codec, verify_blocks};
use tenfour_placement::ClusterMap;
use tenfour_rdma::Buffer;
use tenfour_types::level::VERIFY_AT_READER;
use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};
use tenfour_types::record::shard_digest;
use tenfour_types::shard_service::{ShardRef, ShardTable, ToNode};
use tenfour_types::{Level, NodeId, Scaled, ShardIndex, StripeRow, TargetId};

/// A shard that another node computes takes longer than others: it may have to wait for one that does not answer.
const COMPUTE_TIMEOUT: Duration = Duration::from_secs(30);

/// Where shards are read from, by one map.
pub(super) struct ShardSources {
    pub(super) map: Arc<ClusterMap>,
    pub(super) targets: Targets,
    pub(super) resources: Arc<RepairResources>,
    pub(super) pool: Arc<RepairPool>,
    /// The cluster's.
    pub(super) level: Level,
}

/// A shard's payload: somewhere in a buffer.
pub(super) struct FetchedShard {
    pub(super) index: ShardIndex,
    pub(super) memory: Buffer,
    pub(super) range: std::ops::Range<usize>,
    /// As it was told: right only if the piece was verified.
    pub(super) table: ShardTable,
}

/// When it is found out whether a shard that was read is the one that was meant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum VerifyMode {
    /// By what is computed from it. If that is not the shard that was lost, the ten are read once more, and each is verified.
    ResultOnly,
    /// Before it is passed on.
    EachShard,
}

/// Memory that ten shards of a stripe take, bytes.
pub(super) fn ten_shards_bytes(row: &StripeRow) -> usize {
    DATA_SHARDS * fetch_buffer_bytes(row.shard_bytes()).next_multiple_of(4096)
}

pub(super) fn matches_digest(row: &StripeRow, index: ShardIndex, table: &ShardTable) -> bool {
    table.payload_bytes as usize == row.shard_bytes()
        && shard_digest(row.id, index, table.payload_bytes, &table.block_sums) == row.digests[index.get()]
}

/// Computes shards from ten others, each into its place.
pub(super) fn reconstruct(
    codec: &dyn Codec,
    row: &StripeRow,
    inputs: &[FetchedShard],
    outputs: &mut [(usize, &mut [u8])],
) -> Result<(), FetchError> {
    let mut present: [Option<&[u8]>; TOTAL_SHARDS] = [None; TOTAL_SHARDS];
    for fetched in inputs {
        present[fetched.index.get()] = fetched.memory.get(fetched.range.clone());
    }
    codec.reconstruct(&present, outputs).map_err(|error| {
        tracing::error!(stripe = %row.id, %error, "failed to reconstruct a stripe");
        FetchError::WrongShard
    })
}

impl ShardSources {
    /// The other shards that can be asked for, at least ten: those first that are here or come quickly, and last those on disks that may hang.
    /// Among equals it differs from stripe to stripe which ones are first, so that all nodes share the reading; or it is the data, and then
    /// parity from `first_parity` on. Where there are fewer, none is read: it would be in vain, again and again until nodes come back.
    pub(super) async fn candidates(
        &self,
        row: &StripeRow,
        lost: &[ShardIndex],
        first_parity: Option<usize>,
    ) -> Result<Vec<ShardIndex>, FetchError> {
        let first = row.id.counter as usize;
        let candidates = (0..TOTAL_SHARDS)
            .filter_map(|step| ShardIndex::new((first.wrapping_add(step)) % TOTAL_SHARDS))
            .filter(|index| !lost.contains(index));
        let reachable =
            join_all(candidates.map(async |index| self.is_reachable(row, index).await.then_some(index)));
        let mut left: Vec<ShardIndex> = reachable.await.into_iter().flatten().collect();
        let rotation = |index: ShardIndex| {
            let parity = index.get().checked_sub(DATA_SHARDS)?;
            Some((parity + PARITY_SHARDS - first_parity?) % PARITY_SHARDS)
        };
        let now = Instant::now();
        let slowness = |index: ShardIndex| {
            let holder = self.map.holders(row, index).next().filter(|_| first_parity.is_none());
            let holder = holder.filter(|holder| !self.targets.contains_key(holder));
            // Who was not asked lately is asked before those who were slow, and after what is here.
            holder.map_or(0, |holder| 1 + self.resources.latencies.slowness(holder, now))
        };
        left.sort_by_cached_key(|index| {
            let may_hang = self.map.holders(row, *index).any(|holder| self.map.is_lost(holder));
            (may_hang, rotation(*index), slowness(*index))
        });
        if left.len() < DATA_SHARDS {
            return Err(FetchError::ConnectionLost);
        }
        Ok(left)
    }

    /// Ten of these shards, the first that can be had.
    pub(super) async fn gather(
        &self,
        row: &StripeRow,
        candidates: &[ShardIndex],
        check: VerifyMode,
    ) -> Result<Vec<FetchedShard>, FetchError> {
        let mut left = candidates.iter().copied();
        let (mut inputs, mut last) = (Vec::with_capacity(DATA_SHARDS), FetchError::ConnectionLost);
        while inputs.len() < DATA_SHARDS {
            let batch: Vec<ShardIndex> = left.by_ref().take(DATA_SHARDS - inputs.len()).collect();
            if batch.is_empty() {
                return Err(last);
            }
            for fetched in
                join_all(batch.into_iter().map(|index| self.fetch_from_any(row, index, check))).await
            {
                match fetched {
                    Ok(chunk) => inputs.push(chunk),
                    Err(error) => last = error,
                }
            }
        }
        Ok(inputs)
    }

    /// Whether a holder of the shard is here, or can be connected to.
    async fn is_reachable(&self, row: &StripeRow, index: ShardIndex) -> bool {
        for holder in self.map.holders(row, index).collect::<Vec<_>>() {
            let is_local = self.targets.contains_key(&holder);
            let node = self.map.node_of(holder);
            if is_local || matches!(node, Some(node) if self.pool.peers.get(node, &self.map).await.is_some())
            {
                return true;
            }
        }
        false
    }

    /// A shard from any of its holders.
    async fn fetch_from_any(
        &self,
        row: &StripeRow,
        index: ShardIndex,
        check: VerifyMode,
    ) -> Result<FetchedShard, FetchError> {
        let mut last = FetchError::ConnectionLost;
        for holder in self.map.holders(row, index).collect::<Vec<_>>() {
            let memory = self.pool.lease(fetch_buffer_bytes(row.shard_bytes())).await?;
            let fetched = match self.targets.get(&holder) {
                Some(target) => read_local(target, row, index, memory, check).await,
                None => self.fetch((row, index), holder, memory, 0, &self.resources.limiter, check).await,
            };
            match fetched {
                Ok(chunk) => return Ok(chunk),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// A shard's payload from one holder, over its node's connection, to `start` of the memory.
    pub(super) async fn fetch(
        &self,
        (row, index): (&StripeRow, ShardIndex),
        holder: TargetId,
        mut memory: Buffer,
        start: usize,
        limiter: &RateLimiter,
        check: VerifyMode,
    ) -> Result<FetchedShard, FetchError> {
        let bytes = row.shard_bytes();
        let digest = row.digests[index.get()];
        let node = self.map.node_of(holder).ok_or(FetchError::ConnectionLost)?;
        let link = self.pool.peers.get(node, &self.map).await.ok_or(FetchError::ConnectionLost)?;
        let peer = link.get().and_then(Option::as_ref).ok_or(FetchError::ConnectionLost)?;
        limiter.acquire(bytes).await;
        let shard = ShardRef { stripe: row.id, index, target: holder, digest };
        let (range, started) = (start..start + bytes, Instant::now());
        let mut is_unverified = self.level >= VERIFY_AT_READER;
        loop {
            let (epoch, bytes) = (self.map.epoch, bytes as u32);
            let make_request = |request, into| match is_unverified {
                true => ToNode::FetchUnverified { epoch, request, shard, offset: 0, bytes, into },
                false => ToNode::Fetch { request, shard, offset: 0, bytes, into },
            };
            let (buffer, table) = peer.fetch(memory, range.clone(), RESPONSE_TIMEOUT, make_request).await?;
            self.resources.counters.record_read(range.len());
            let payload = buffer.get(range.clone()).ok_or(FetchError::WrongShard)?;
            let is_right = || verify_blocks(payload, 0, &table.block_sums).is_ok();
            if matches_digest(row, index, &table) && (check == VerifyMode::ResultOnly || is_right()) {
                self.resources.latencies.record(holder, started.elapsed(), Instant::now());
                return Ok(FetchedShard { index, memory: buffer, range, table });
            }
            if !is_unverified {
                return Err(FetchError::WrongShard);
            }
            // Once more, verified by the node: if its copy is damaged, it learns of it, and has it rebuilt.
            (memory, is_unverified) = (buffer, false);
        }
    }

    /// The payload of a lost shard as another node computes it, in this range of the memory. The caller checks that it is the one.
    pub(super) async fn compute_on(
        &self,
        node: NodeId,
        row: &StripeRow,
        index: ShardIndex,
        memory: Buffer,
        range: std::ops::Range<usize>,
    ) -> Result<Buffer, FetchError> {
        let link = self.pool.peers.get(node, &self.map).await.ok_or(FetchError::ConnectionLost)?;
        let peer = link.get().and_then(Option::as_ref).ok_or(FetchError::ConnectionLost)?;
        let bytes = range.len();
        self.resources.limiter.acquire(bytes).await;
        let make_request =
            |request, into| ToNode::Reconstruct { request, row: Box::new(row.clone()), index, into };
        let (memory, _) = peer.fetch(memory, range, COMPUTE_TIMEOUT, make_request).await?;
        self.resources.counters.record_read(bytes);
        Ok(memory)
    }
}

/// A shard's payload from a target of this node.
async fn read_local(
    target: &Target<Buffer>,
    row: &StripeRow,
    index: ShardIndex,
    memory: Buffer,
    check: VerifyMode,
) -> Result<FetchedShard, FetchError> {
    let key = ShardKey { stripe: row.id, index, digest: row.digests[index.get()] };
    let whole = Range { key, offset: 0, bytes: row.shard_bytes() as u32 };
    let reading = ReadOptions { unverified: check == VerifyMode::ResultOnly, background: true };
    let fetched = target.fetch_async(reading, whole, memory);
    let Fetched { memory, range, table } =
        target.with_stall_timeout(RESPONSE_TIMEOUT.scaled(), fetched).await?;
    Ok(FetchedShard { index, memory, range, table })
}
