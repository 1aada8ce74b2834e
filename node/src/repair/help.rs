//! Remote reconstruction. A *helper* is a node that holds another shard of a damaged stripe. The
//! helper reconstructs the lost shard, and sends it to the node that will store it (the *requesting
//! node*).
//!
//! Helpers matter most in small clusters. With 14 nodes, each node holds one shard of every stripe,
//! so all shards of a lost disk must be rebuilt on other disks of the same node. Reconstructing
//! them there would pull ten times the lost data over that node's network links.
//!
//! The requesting node instead spreads the work over as many helpers as it can keep busy. It
//! reconstructs a shard itself only if the helpers fail, for example because they lack memory.
//!
//! Invariants: a helper stores nothing. The requesting node accepts a shard only if the shard
//! matches the digest in the stripe's metadata row.

use super::resources::RepairResources;
use super::sources::{
    FetchedShard, ShardSources, reconstruct_shards, reconstruction_input_bytes, verified_checksums,
};
use crate::OpenDisks;
use crate::peer::{FetchError, VerifyMode};
use crate::store::FetchedBlocks;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_erasure::Codec;
use tenfour_metadata_client::Metadata;
use tenfour_placement::ClusterMap;
use tenfour_rdma::Buffer;
use tenfour_types::level::REMOTE_RECONSTRUCTION_LEVEL;
use tenfour_types::shard_service::ShardError;
use tenfour_types::{DiskId, Level, NodeId, Scaled, ShardIndex, StripeRow};
use tokio::sync::watch;
use tokio::time::timeout;

/// The helper's time limit for one reconstruction. The helper must respond before the requesting
/// node times out. Otherwise that node abandons the connection, and its other requests to this
/// helper fail too.
const RECONSTRUCT_TIMEOUT: Duration = Duration::from_secs(20);

/// After a helper rejects a request, other helpers are preferred for this long.
const REJECTION_BACKOFF: Duration = Duration::from_secs(1);

/// Reconstructs shards for other nodes, when the shard service receives their requests.
pub(crate) struct ReconstructionHelper {
    pub(super) resources: Arc<RepairResources>,
    pub(super) open_disks: watch::Receiver<OpenDisks>,
    pub(super) metadata: Metadata,
}

impl ReconstructionHelper {
    /// Reconstructs shard `shard_index` of a stripe into `output_buffer`, which must be large
    /// enough for the shard.
    ///
    /// Fails immediately with `Overloaded` if there is no memory for the ten input shards, or if
    /// the rate limit would delay reading them too long.
    pub(crate) async fn reconstruct_shard(
        &self,
        row: StripeRow,
        shard_index: ShardIndex,
        output_buffer: Buffer,
    ) -> Result<FetchedBlocks<Buffer>, ShardError> {
        let pool = self.resources.get_pool_as_helper().map_err(|error| {
            tracing::warn!(
                %error,
                "failed to allocate memory to reconstruct shards for other nodes"
            );
            ShardError::Overloaded
        })?;
        let _reservation = pool
            .try_reserve_memory(reconstruction_input_bytes(&row))
            .ok_or(ShardError::Overloaded)?;
        let time_limit = RECONSTRUCT_TIMEOUT.scaled();
        if !self.resources.job.limiter().can_finish_within(
            row.shape().data_shard_count() * row.shard_bytes(),
            time_limit / 2,
        ) {
            return Err(ShardError::Overloaded);
        }
        let sources = ShardSources {
            map: self.metadata.map(),
            local_disks: self.open_disks.borrow().clone(),
            resources: Arc::clone(&self.resources),
            pool,
            feature_level: self.metadata.level(),
        };
        let reconstruction_future = timeout(time_limit, async {
            let candidate_inputs = sources
                .rank_candidate_inputs(&row, &[shard_index], None)
                .await?;
            let mut output_buffer = output_buffer;
            for verify_mode in [VerifyMode::ResultOnly, VerifyMode::EachShard] {
                let input_shards = sources
                    .fetch_inputs(&row, &candidate_inputs, verify_mode)
                    .await?;
                let codec = Arc::clone(&self.resources.codec);
                let row = row.clone();
                let reconstruct_blocking = move || {
                    self::reconstruct_and_verify(
                        &*codec,
                        &row,
                        shard_index,
                        &input_shards,
                        output_buffer,
                    )
                };
                match tokio::task::spawn_blocking(reconstruct_blocking)
                    .await
                    .map_err(|_| FetchError::MemoryTimeout)??
                {
                    Ok(shard_blocks) => return Ok(shard_blocks),
                    Err(returned_buffer) => output_buffer = returned_buffer,
                }
            }
            // Every input shard matches its checksums, but the reconstructed shard does not match
            // its digest. One input must therefore have been wrong already when it was stored. The
            // requesting node will try other inputs.
            Err(FetchError::WrongShard)
        });
        reconstruction_future
            .await
            .map_err(|_| ShardError::Overloaded)?
            .map_err(to_shard_error)
    }
}

/// Reconstructs a shard from ten input shards into `output_buffer`. If the result does not match
/// the shard's digest, hands the buffer back as `Ok(Err(output_buffer))`, so that the caller can
/// retry.
fn reconstruct_and_verify(
    codec: &dyn Codec,
    row: &StripeRow,
    shard_index: ShardIndex,
    input_shards: &[FetchedShard],
    mut output_buffer: Buffer,
) -> Result<Result<FetchedBlocks<Buffer>, Buffer>, FetchError> {
    let shard_bytes = row.shard_bytes();
    let payload = output_buffer
        .get_mut(..shard_bytes)
        .ok_or(FetchError::Rejected(ShardError::Malformed))?;
    reconstruct_shards(
        codec,
        row,
        input_shards,
        &mut [(shard_index.get(), &mut *payload)],
    )?;
    Ok(match verified_checksums(row, shard_index, payload) {
        Some(checksums) => Ok(FetchedBlocks {
            buffer: output_buffer,
            buffer_range: 0..shard_bytes,
            checksums,
        }),
        None => Err(output_buffer),
    })
}

/// The load that this node currently puts on each helper that it has used.
#[derive(Default)]
pub(super) struct HelperLoads(Mutex<BTreeMap<NodeId, HelperLoad>>);

#[derive(Default)]
struct HelperLoad {
    /// Number of shards that the helper is reconstructing for this node.
    shards_in_progress: usize,
    /// When the helper last rejected a request.
    rejected_at: Option<Instant>,
}

/// Counts as one reconstruction in progress on the helper `node_id`, until dropped.
pub(super) struct HelperLoadGuard<'a> {
    loads: &'a HelperLoads,
    pub(super) node_id: NodeId,
}

impl HelperLoads {
    /// Picks the least busy helper, and removes it from `candidate_node_ids`. The returned guard
    /// adds one shard to that helper's load until dropped.
    ///
    /// Helpers that recently rejected a request are picked last. Among equally busy helpers, one
    /// that was used before is preferred, and then the first in the list.
    ///
    /// Reusing helpers keeps their number small. That matters because each helper needs memory for
    /// ten shards, and connections to all other nodes.
    pub(super) fn take_least_busy(
        &self,
        candidate_node_ids: &mut Vec<NodeId>,
        now: Instant,
    ) -> Option<HelperLoadGuard<'_>> {
        let mut loads = self.0.lock();
        let preference_key = |node_id: &NodeId| {
            let Some(HelperLoad {
                shards_in_progress: shard_count,
                rejected_at,
            }) = loads.get(node_id)
            else {
                return (false, 0, true);
            };
            (
                rejected_at.is_some_and(|last_rejected_at| {
                    now.duration_since(last_rejected_at) < REJECTION_BACKOFF
                }),
                *shard_count,
                false,
            )
        };
        let (position, _) = candidate_node_ids
            .iter()
            .enumerate()
            .min_by_key(|(_, node_id)| preference_key(node_id))?;
        let node_id = candidate_node_ids.remove(position);
        loads.entry(node_id).or_default().shards_in_progress += 1;
        Some(HelperLoadGuard {
            loads: self,
            node_id,
        })
    }
}

impl HelperLoadGuard<'_> {
    /// Records that the helper rejected a request, so that other helpers are briefly preferred.
    pub(super) fn mark_rejected(self, now: Instant) {
        self.loads
            .0
            .lock()
            .entry(self.node_id)
            .or_default()
            .rejected_at = Some(now);
    }
}

impl Drop for HelperLoadGuard<'_> {
    fn drop(&mut self) {
        if let Some(load) = self.loads.0.lock().get_mut(&self.node_id) {
            load.shards_in_progress -= 1;
        }
    }
}

/// Returns the remote nodes that hold the stripe's other shards. The list is rotated by an amount
/// derived from the stripe id, so that different stripes start at different helpers. The list is
/// empty if the cluster feature level does not support remote reconstruction.
pub(super) fn helper_candidates(
    feature_level: Level,
    map: &ClusterMap,
    row: &StripeRow,
    lost_shard_index: ShardIndex,
    is_local: impl Fn(&DiskId) -> bool,
) -> Vec<NodeId> {
    if feature_level < REMOTE_RECONSTRUCTION_LEVEL {
        return Vec::new();
    }
    let other_indices = row.shards().filter(|index| *index != lost_shard_index);
    let holder_disks = other_indices.filter_map(|index| map.shard_locations(row, index).next());
    let remote_holder_disks =
        holder_disks.filter(|disk_id| map.is_usable(*disk_id) && !is_local(disk_id));
    let mut node_ids: Vec<NodeId> = remote_holder_disks
        .filter_map(|disk_id| map.node_of(disk_id))
        .collect();
    node_ids.sort_unstable();
    node_ids.dedup();
    let rotation_count = row.id.counter as usize % node_ids.len().max(1);
    node_ids.rotate_left(rotation_count);
    node_ids
}

fn to_shard_error(error: FetchError) -> ShardError {
    match error {
        FetchError::Rejected(error) => error,
        FetchError::ConnectionLost => ShardError::NotFound,
        FetchError::WrongShard => ShardError::ChecksumMismatch,
        FetchError::MemoryTimeout => ShardError::Overloaded,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::NodeState;
    use tenfour_placement::fixtures::{add_nodes, identity_group, sample_stripe};
    use tenfour_types::limits::TOTAL_SHARDS;

    /// Returns a map of fourteen nodes with one disk each, and one placement group that spans them.
    fn test_cluster_map() -> ClusterMap {
        let mut map = ClusterMap::default();
        add_nodes(&mut map, 0..TOTAL_SHARDS as u32);
        map.groups = vec![identity_group()];
        map
    }

    #[test]
    fn helpers_rotate_and_require_feature_level() {
        let mut map = test_cluster_map();
        let lost_index = ShardIndex::new(4).unwrap();
        map.nodes.get_mut(&NodeId(9)).unwrap().state = NodeState::Down;
        let helper_ids = |feature_level, stripe_counter| {
            let node_ids = helper_candidates(
                feature_level,
                &map,
                &sample_stripe(stripe_counter),
                lost_index,
                |disk| *disk == DiskId(4),
            );
            node_ids.into_iter().map(|node| node.0).collect::<Vec<_>>()
        };
        assert_eq!(
            helper_ids(Level(3), 0),
            [0, 1, 2, 3, 5, 6, 7, 8, 10, 11, 12, 13]
        );
        assert_eq!(helper_ids(Level(3), 2)[..3], [2, 3, 5]);
        assert!(
            (0..3).all(|level| helper_ids(Level(level), 0).is_empty()),
            "no helpers may be used below feature level 3: older nodes would close the connection on such a request"
        );
    }

    #[test]
    fn least_busy_helper_is_chosen_and_ties_go_to_used_helpers() {
        let loads = HelperLoads::default();
        let started_at = Instant::now();
        let pick_at = |node_numbers: &[u32], now| {
            let mut candidate_node_ids: Vec<NodeId> =
                node_numbers.iter().copied().map(NodeId).collect();
            let guard = loads.take_least_busy(&mut candidate_node_ids, now).unwrap();
            assert!(
                !candidate_node_ids.contains(&guard.node_id),
                "a helper is not tried twice"
            );
            guard
        };
        let pick = |node_numbers: &[u32]| pick_at(node_numbers, started_at);
        let first_guard = pick(&[4, 5, 6]);
        let second_guard = pick(&[4, 5, 6]);
        assert_eq!(
            (first_guard.node_id, second_guard.node_id),
            (NodeId(4), NodeId(5))
        );
        assert_eq!(
            pick(&[5, 4]).node_id,
            NodeId(5),
            "among equally busy helpers, the first in the list should be chosen"
        );
        drop(first_guard);
        assert_eq!(
            pick(&[5, 6, 4]).node_id,
            NodeId(4),
            "a previously used helper should be preferred, since it already has memory and connections"
        );
        pick(&[4]).mark_rejected(started_at);
        assert_eq!(
            pick(&[4, 5]).node_id,
            NodeId(5),
            "a busy helper should be preferred to one that recently rejected a request"
        );
        assert_eq!(
            pick_at(&[5, 4], started_at + REJECTION_BACKOFF).node_id,
            NodeId(4)
        );
        assert!(loads.take_least_busy(&mut Vec::new(), started_at).is_none());
    }
}
