//! Fetches a stripe's shards from local and remote disks, for copying and reconstruction.
//!
//! Invariant: fetched data is verified against the digest in the stripe's metadata row before it is
//! stored.
//!
//! A reconstruction may verify its result instead of its ten inputs ([`VerifyMode`]). That detects
//! a corrupt input just as reliably, for a tenth of the work.

use super::resources::{RepairPool, RepairResources};
use crate::OpenDisks;
use crate::peer::{FetchError, Peer, RESPONSE_TIMEOUT, VerifyMode};
use crate::store::{
    DiskStore, FetchRange as Range, FetchedBlocks, ReadOptions, fetch_buffer_bytes,
};
use futures::future::join_all;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_erasure::{Codec, block_sums, reconstruct_shortened};
use tenfour_metadata_client::jobs::RateLimiter;
use tenfour_placement::ClusterMap;
use tenfour_rdma::Buffer;
use tenfour_types::level::VERIFY_AT_READER_LEVEL;
use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};
use tenfour_types::shard_service::{ShardChecksums, ToNode};
use tenfour_types::{DiskId, Level, NodeId, Scaled, ShardIndex, StripeRow};

/// Timeout for a reconstruction on another node. It is longer than the timeout for a fetch, because
/// the reconstructing node may itself have to wait for an unresponsive node.
const RECONSTRUCT_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads shards from the disks that one version of the cluster map lists for them.
pub(super) struct ShardSources {
    pub(super) map: Arc<ClusterMap>,
    pub(super) local_disks: OpenDisks,
    pub(super) resources: Arc<RepairResources>,
    pub(super) pool: Arc<RepairPool>,
    pub(super) feature_level: Level,
}

/// A fetched shard. Its payload is at `payload_range` of `buffer`.
pub(super) struct FetchedShard {
    pub(super) index: ShardIndex,
    pub(super) buffer: Buffer,
    pub(super) payload_range: std::ops::Range<usize>,
    /// The shard's block checksums, as reported by the node that holds it. They are known to match
    /// the payload only if the shard was fetched with `VerifyMode::EachShard`.
    pub(super) checksums: ShardChecksums,
}

/// Returns the memory needed for the inputs of a reconstruction, in bytes.
pub(super) fn reconstruction_input_bytes(row: &StripeRow) -> usize {
    row.shape().data_shard_count() * fetch_buffer_bytes(row.shard_bytes()).next_multiple_of(4096)
}

/// Returns the checksums of a reconstructed payload, if it matches the digest in the stripe's row.
pub(super) fn verified_checksums(
    row: &StripeRow,
    index: ShardIndex,
    payload: &[u8],
) -> Option<ShardChecksums> {
    let checksums = ShardChecksums {
        payload_bytes: payload.len() as u32,
        block_sums: block_sums(payload).to_vec(),
    };
    let is_intact = checksums.belong_to(row.shard_key(index), row.shard_bytes());
    is_intact.then_some(checksums)
}

/// Reconstructs the shards in `output_buffers`, which pairs each shard index with its output
/// buffer. `input_shards` must hold as many shards as the stripe has data shards.
pub(super) fn reconstruct_shards(
    codec: &dyn Codec,
    row: &StripeRow,
    input_shards: &[FetchedShard],
    output_buffers: &mut [(usize, &mut [u8])],
) -> Result<(), FetchError> {
    let mut present_shards: [Option<&[u8]>; TOTAL_SHARDS] = [None; TOTAL_SHARDS];
    for input in input_shards {
        present_shards[input.index.get()] = input.buffer.get(input.payload_range.clone());
    }
    reconstruct_shortened(codec, row.shape(), &present_shards, output_buffers).map_err(|error| {
        tracing::error!(stripe = %row.id, %error, "failed to reconstruct a stripe");
        FetchError::WrongShard
    })
}

impl ShardSources {
    /// Returns the indices of the reachable shards, except `lost_indices`. They are sorted by
    /// preference as inputs for a reconstruction. Fails without reading anything if there are too
    /// few.
    ///
    /// By default, shards on local and fast disks come first. Shards that rank equally are ordered
    /// differently for each stripe, to spread the reads.
    ///
    /// If `first_parity_index` is set, the data shards come first instead. The parity shards
    /// follow, starting at that parity index.
    ///
    /// Shards on poisoned disks always come last. Such disks were taken out of service after a
    /// fatal error, and may hang.
    pub(super) async fn rank_candidate_inputs(
        &self,
        row: &StripeRow,
        lost_indices: &[ShardIndex],
        first_parity_index: Option<usize>,
    ) -> Result<Vec<ShardIndex>, FetchError> {
        let start_index = row.id.counter as usize;
        let shape = row.shape();
        let candidate_indices = (0..TOTAL_SHARDS)
            .filter_map(|step| ShardIndex::new((start_index.wrapping_add(step)) % TOTAL_SHARDS))
            .filter(|index| shape.stores_shard(*index) && !lost_indices.contains(index));
        let reachability_checks = join_all(
            candidate_indices
                .map(async |index| self.is_reachable(row, index).await.then_some(index)),
        );
        let mut ordered_candidates: Vec<ShardIndex> =
            reachability_checks.await.into_iter().flatten().collect();
        let parity_rank = |index: ShardIndex| {
            let parity_index = index.get().checked_sub(DATA_SHARDS)?;
            Some((parity_index + PARITY_SHARDS - first_parity_index?) % PARITY_SHARDS)
        };
        let now = Instant::now();
        let latency_rank = |index: ShardIndex| {
            let holder_disk_id = self
                .map
                .shard_locations(row, index)
                .next()
                .filter(|_| first_parity_index.is_none());
            let remote_disk_id =
                holder_disk_id.filter(|disk_id| !self.local_disks.contains_key(disk_id));
            // Local disks rank first, then remote disks with no recent latency sample, then the
            // other remote disks by latency.
            remote_disk_id.map_or(0, |remote_disk_id| {
                1 + self.resources.latencies.latency_rank(remote_disk_id, now)
            })
        };
        ordered_candidates.sort_by_cached_key(|index| {
            let may_hang = self
                .map
                .shard_locations(row, *index)
                .any(|disk_id| self.map.is_lost(disk_id));
            (may_hang, parity_rank(*index), latency_rank(*index))
        });
        if ordered_candidates.len() < shape.data_shard_count() {
            return Err(FetchError::ConnectionLost);
        }
        Ok(ordered_candidates)
    }

    /// Fetches the shards in `candidate_indices` in order, until there are enough for a
    /// reconstruction. Skips unreadable shards. Of several errors, a transient one is returned.
    pub(super) async fn fetch_inputs(
        &self,
        row: &StripeRow,
        candidate_indices: &[ShardIndex],
        verify_mode: VerifyMode,
    ) -> Result<Vec<FetchedShard>, FetchError> {
        let mut untried_candidates = candidate_indices.iter().copied();
        let required_input_count = row.shape().data_shard_count();
        let mut inputs = Vec::with_capacity(required_input_count);
        let mut reported_error: Option<FetchError> = None;
        while inputs.len() < required_input_count {
            let indices_to_fetch: Vec<ShardIndex> = untried_candidates
                .by_ref()
                .take(required_input_count - inputs.len())
                .collect();
            if indices_to_fetch.is_empty() {
                return Err(reported_error.unwrap_or(FetchError::ConnectionLost));
            }
            for result in join_all(
                indices_to_fetch
                    .into_iter()
                    .map(|index| self.fetch_from_any_holder(row, index, verify_mode)),
            )
            .await
            {
                match result {
                    Ok(fetched_shard) => inputs.push(fetched_shard),
                    Err(error)
                        if reported_error
                            .as_ref()
                            .is_none_or(FetchError::is_shard_lost) =>
                    {
                        reported_error = Some(error);
                    }
                    Err(_) => {}
                }
            }
        }
        Ok(inputs)
    }

    async fn peer(&self, node_id: NodeId) -> Result<Arc<Peer>, FetchError> {
        let peer = self.pool.peers.get_or_connect(node_id, &self.map).await;
        peer.ok_or(FetchError::ConnectionLost)
    }

    /// Returns whether the shard is on a local disk, or on a node that accepts a connection.
    async fn is_reachable(&self, row: &StripeRow, index: ShardIndex) -> bool {
        for holder_disk_id in self.map.shard_locations(row, index).collect::<Vec<_>>() {
            let is_local = self.local_disks.contains_key(&holder_disk_id);
            let node_id = self.map.node_of(holder_disk_id);
            if is_local || matches!(node_id, Some(node_id) if self.peer(node_id).await.is_ok()) {
                return true;
            }
        }
        false
    }

    /// Fetches a shard from the first disk that can supply it.
    async fn fetch_from_any_holder(
        &self,
        row: &StripeRow,
        index: ShardIndex,
        verify_mode: VerifyMode,
    ) -> Result<FetchedShard, FetchError> {
        let mut last_error = FetchError::ConnectionLost;
        for holder_disk_id in self.map.shard_locations(row, index).collect::<Vec<_>>() {
            let buffer = self
                .pool
                .lease_buffer(fetch_buffer_bytes(row.shard_bytes()))
                .await?;
            let result = match self.local_disks.get(&holder_disk_id) {
                Some(store) => read_local(store, row, index, buffer, verify_mode).await,
                None => {
                    self.fetch_remote((row, index), holder_disk_id, buffer, 0, None, verify_mode)
                        .await
                }
            };
            match result {
                Ok(fetched_shard) => return Ok(fetched_shard),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Fetches a shard's payload from the remote disk `holder_disk_id`, into `payload_buffer` at
    /// `payload_offset`.
    pub(super) async fn fetch_remote(
        &self,
        (row, index): (&StripeRow, ShardIndex),
        holder_disk_id: DiskId,
        mut payload_buffer: Buffer,
        payload_offset: usize,
        rebalance_limiter: Option<&RateLimiter>,
        verify_mode: VerifyMode,
    ) -> Result<FetchedShard, FetchError> {
        let shard_bytes = row.shard_bytes();
        let node_id = self
            .map
            .node_of(holder_disk_id)
            .ok_or(FetchError::ConnectionLost)?;
        let peer = self.peer(node_id).await?;
        match rebalance_limiter {
            // Rebalancing has a limit of its own, unless an operator has limited all of repair.
            Some(limiter) if self.resources.job.operator_limit().is_none() => {
                limiter.acquire(shard_bytes).await;
            }
            _ => self.resources.job.throttle(shard_bytes).await,
        }
        let shard_ref = row.shard_ref(index, holder_disk_id);
        let payload_range = payload_offset..payload_offset + shard_bytes;
        let started_at = Instant::now();
        let mut unverified_at_epoch =
            (self.feature_level >= VERIFY_AT_READER_LEVEL).then_some(self.map.epoch);
        loop {
            let (buffer, checksums) = peer
                .fetch_shard(
                    shard_ref,
                    payload_buffer,
                    payload_range.clone(),
                    unverified_at_epoch,
                    verify_mode,
                )
                .await?;
            self.resources.counters.record_bytes_read(shard_bytes);
            if let Some(checksums) = checksums {
                self.resources.latencies.record_latency(
                    holder_disk_id,
                    started_at.elapsed(),
                    Instant::now(),
                );
                return Ok(FetchedShard {
                    index,
                    buffer,
                    payload_range,
                    checksums,
                });
            }
            if unverified_at_epoch.is_none() {
                return Err(FetchError::WrongShard);
            }
            // The data is corrupt. Fetch it again, and this time ask the remote node to verify its
            // copy. If the copy is damaged, that node then detects the damage and repairs it.
            payload_buffer = buffer;
            unverified_at_epoch = None;
        }
    }

    /// Asks `node_id` to reconstruct a lost shard into `range` of `buffer`. The caller must verify
    /// the result.
    pub(super) async fn reconstruct_on_node(
        &self,
        node_id: NodeId,
        row: &StripeRow,
        index: ShardIndex,
        buffer: Buffer,
        range: std::ops::Range<usize>,
    ) -> Result<Buffer, FetchError> {
        let peer = self.peer(node_id).await?;
        let shard_bytes = range.len();
        self.resources.job.throttle(shard_bytes).await;
        let make_request = |request_id, destination| ToNode::Reconstruct {
            request_id,
            stripe_row: Box::new(row.clone()),
            index,
            destination,
        };
        let (buffer, _) = peer
            .fetch(buffer, range, RECONSTRUCT_TIMEOUT, make_request)
            .await?;
        self.resources.counters.record_bytes_read(shard_bytes);
        Ok(buffer)
    }
}

/// Reads a shard's payload from a local disk.
async fn read_local(
    store: &DiskStore<Buffer>,
    row: &StripeRow,
    index: ShardIndex,
    buffer: Buffer,
    verify_mode: VerifyMode,
) -> Result<FetchedShard, FetchError> {
    let key = row.shard_key(index);
    let full_range = Range {
        key,
        offset: 0,
        bytes: row.shard_bytes() as u32,
    };
    let options = ReadOptions {
        skip_verification: verify_mode == VerifyMode::ResultOnly,
        is_background: true,
        ..ReadOptions::default()
    };
    let read_future = store.fetch_async(options, full_range, buffer);
    let FetchedBlocks {
        buffer,
        buffer_range,
        checksums: shard_checksums,
    } = store
        .with_stall_timeout(RESPONSE_TIMEOUT.scaled(), read_future)
        .await?;
    Ok(FetchedShard {
        index,
        buffer,
        payload_range: buffer_range,
        checksums: shard_checksums,
    })
}
