//! Restores fault tolerance when misplaced shards cannot return to their home disks, because those
//! disks are full.
//!
//! If one node holds too many shards of a stripe, some are moved to other nodes with free space.
//! This is called *spreading*. The least redundant stripes are spread first.
//!
//! There is no coordinator. Every node computes the moves from the stripe's metadata row and the
//! reported disk usage ([`ClusterMap::plan_misplaced_shard_moves`]). The node that should receive a
//! shard copies it, and then commits the new location to the row. If two nodes each conclude that
//! they should receive a shard, both make a copy. The first commit wins, and the other copy becomes
//! garbage.
//!
//! Until the commit, no row references the new copy, so garbage collection could tombstone it. The
//! node therefore pauses tombstoning with [`crate::store::DiskStore::block_tombstoning`]. It then
//! verifies the copy again, commits, and resumes tombstoning.
//!
//! If the node dies while the commit is in flight, the row may end up referencing a tombstoned
//! copy. Scrub then finds the shard missing, and repair rebuilds it.

use super::assignment::ShardToRepair;
use super::rebuild::{RepairContext, RepairJob, RepairJobResult};
use super::work::RoundScheduler;
use super::{RepairWorker, RoundError};
use crate::peer::RESPONSE_TIMEOUT;
use std::collections::BTreeSet;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::index::{DisplacedShard, STRIPES_MAX};
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::api::{Envelope, IndexCommand};
use tenfour_placement::ClusterMap;
use tenfour_types::level::INDEX_COMMAND_COUNTS;
use tenfour_types::record::RECORD_BYTES_MAX;
use tenfour_types::shard_service::DiskStatus;
use tenfour_types::{CommandId, DiskId, LeaseId, Scaled, StripeRow};

/// Maximum number of stripes spread per scan.
const STRIPES_PER_SCAN_MAX: usize = 1024;
/// Shards are spread to a disk only while its free space exceeds a margin, which is reserved for
/// the shards whose home is that disk. The margin is `capacity / FREE_SPACE_DIVISOR`, plus space
/// for `FREE_SHARDS_MIN` shards of the maximum size.
const FREE_SPACE_DIVISOR: u64 = 16;
const FREE_SHARDS_MIN: u64 = 4;

fn is_healthy_with_space(status: &DiskStatus) -> bool {
    let free_bytes = status.capacity_bytes.saturating_sub(status.used_bytes);
    status.healthy
        && free_bytes
            > status.capacity_bytes / FREE_SPACE_DIVISOR + FREE_SHARDS_MIN * RECORD_BYTES_MAX as u64
}

/// Returns the disks that their nodes report as full or unhealthy.
pub(super) fn full_or_unhealthy_disks(status: &ClusterStatus) -> BTreeSet<DiskId> {
    let disk_statuses = status.disks.values().flatten();
    disk_statuses
        .filter(|disk_status| !is_healthy_with_space(disk_status))
        .map(|disk_status| disk_status.disk)
        .collect()
}

/// Scans the stripes that have misplaced shards, and moves to this node the shards that it should
/// receive. Returns the number of shards moved.
pub(super) async fn spread_shards(worker: &RepairWorker) -> Result<usize, RoundError> {
    if worker.metadata.level() < INDEX_COMMAND_COUNTS.level_of(&spread_command(Vec::new())) {
        return Ok(0);
    }
    let status = worker.metadata.cluster_query(queries::Status).await?;
    let disk_statuses = || status.disks.values().flatten();
    let writable_disks: BTreeSet<DiskId> = disk_statuses()
        .filter(|disk_status| is_healthy_with_space(disk_status))
        .map(|disk_status| disk_status.disk)
        .collect();
    let is_usable_local_disk = |disk_id: &DiskId| {
        worker
            .disks
            .get(disk_id)
            .is_some_and(|store| !store.is_poisoned())
    };
    // If all disks have space, normal repair returns the shards to their home disks instead.
    if disk_statuses().all(is_healthy_with_space)
        || !writable_disks.iter().any(is_usable_local_disk)
    {
        return Ok(0);
    }
    let jobs = find_spread_jobs(worker, &status.map, &writable_disks, is_usable_local_disk).await?;
    if jobs.is_empty() {
        return Ok(0);
    }
    tracing::info!(
        stripes = jobs.len(),
        "moving shards to separate nodes to restore fault tolerance, because their assigned disks \
         are full"
    );
    let mut scheduler = RoundScheduler::new(worker, &status.map)?;
    let mut moved_shard_count = 0;
    for job in jobs {
        let RepairJobResult {
            row,
            repaired_shards,
            ..
        } = job.run(scheduler.context()).await;
        for shard in repaired_shards {
            moved_shard_count +=
                usize::from(commit_new_location(worker, scheduler.context(), &row, shard).await?);
        }
    }
    scheduler.abort_jobs().await;
    Ok(moved_shard_count)
}

/// Returns a job for each stripe that has shards to spread to this node. The least redundant
/// stripes come first.
async fn find_spread_jobs(
    worker: &RepairWorker,
    map: &ClusterMap,
    writable_disks: &BTreeSet<DiskId>,
    is_local: impl Fn(&DiskId) -> bool,
) -> Result<Vec<RepairJob>, RoundError> {
    let mut ranked_jobs = Vec::new();
    for meta_group_id in worker.metadata.index_groups() {
        let mut cursor = None;
        loop {
            let query = queries::StripesWithOverrides {
                after: cursor,
                limit: STRIPES_MAX as u32,
            };
            let rows = worker.metadata.query(meta_group_id, query).await?.response;
            let Some(last_row) = rows.last() else { break };
            cursor = Some(last_row.id);
            for row in rows {
                let moves = map
                    .plan_misplaced_shard_moves(&row, |disk_id| writable_disks.contains(&disk_id));
                let moves = moves
                    .into_iter()
                    .filter(|(_, destination_disk_id)| is_local(destination_disk_id));
                let shards_to_repair: Vec<ShardToRepair> = moves
                    .map(|(index, destination_disk_id)| ShardToRepair {
                        index,
                        home_disk: destination_disk_id,
                        override_disk: row.override_for(index),
                    })
                    .collect();
                if !shards_to_repair.is_empty() {
                    ranked_jobs.push((
                        map.redundancy(&row).node_tolerance,
                        RepairJob {
                            row,
                            shards_to_repair,
                        },
                    ));
                }
            }
            // Bound memory by keeping only the least redundant stripes.
            if ranked_jobs.len() > STRIPES_PER_SCAN_MAX {
                ranked_jobs.sort_by_key(|(node_tolerance, _)| *node_tolerance);
                ranked_jobs.truncate(STRIPES_PER_SCAN_MAX);
            }
        }
    }
    ranked_jobs.sort_by_key(|(node_tolerance, _)| *node_tolerance);
    Ok(ranked_jobs.into_iter().map(|(_, job)| job).collect())
}

/// Records a shard's new disk in its stripe row, provided that the new copy is still intact.
/// Returns whether the row was updated.
async fn commit_new_location(
    worker: &RepairWorker,
    context: &RepairContext,
    row: &StripeRow,
    shard: ShardToRepair,
) -> Result<bool, RoundError> {
    let ShardToRepair {
        index,
        home_disk: new_disk_id,
        override_disk: Some(previous_disk_id),
    } = shard
    else {
        return Ok(false);
    };
    let Some(store) = context.sources.local_disks.get(&new_disk_id) else {
        return Ok(false);
    };
    let key = row.shard_key(index);
    let verification = async {
        let tombstoning_pause_guard = store.block_tombstoning().await;
        store
            .verify_async(key)
            .await
            .map(|()| tombstoning_pause_guard)
    };
    let result = store
        .with_stall_timeout(RESPONSE_TIMEOUT.scaled(), verification)
        .await;
    let Ok(_tombstoning_pause_guard) = result else {
        return Ok(false);
    };
    let command = spread_command(vec![(
        DisplacedShard {
            stripe: row.id,
            shard_index: index,
            disk: previous_disk_id,
        },
        new_disk_id,
    )]);
    let command_id = CommandId {
        lease: LeaseId(0),
        sequence: 0,
    };
    let envelope = Envelope::internal(command_id, command);
    let response = worker.metadata.commit(row.id.meta_group, envelope).await?;
    Ok(response
        .inspect_err(|error| {
            tracing::warn!(
                stripe = %row.id,
                %error,
                "failed to record the new location of a shard that was moved to this node"
            );
        })
        .is_ok())
}

fn spread_command(shards: Vec<(DisplacedShard, DiskId)>) -> IndexCommand {
    IndexCommand::SpreadShards { shards }
}
