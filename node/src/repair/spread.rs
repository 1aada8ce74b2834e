//! Spreads misplaced shards to other nodes with free space, if their home disks are full and one
//! node holds too many shards of the stripe. The least redundant stripes come first.
//!
//! As in all repair, the receiving node creates the copy, with no coordinator: the moves follow
//! from the stripe's row and the nodes' reported disk usage ([`ClusterMap::respread_misplaced`]).
//! If two nodes disagree, both make a copy; the first commit wins, and the other copy is garbage.
//!
//! A copy that no row references yet is garbage too. So it is verified again with tombstoning
//! paused ([`DiskStore::pin`](crate::store::DiskStore::pin)) until the commit returns. A commit
//! that arrives after its node died may reference a copy that was tombstoned meanwhile; scrub then
//! finds it missing, and has it rebuilt.

use super::assignment::NeededShard;
use super::rebuild::{Job, JobResult, RepairContext};
use super::work::RoundScheduler;
use super::{RoundError, Worker};
use crate::peer::RESPONSE_TIMEOUT;
use crate::store::ShardKey;
use std::collections::BTreeSet;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::index::{DisplacedShard, STRIPES_MAX};
use tenfour_metadata_client::api::{
    ClusterQuery, ClusterResponse, Envelope, IndexCommand, IndexQuery, IndexResponse,
};
use tenfour_placement::ClusterMap;
use tenfour_types::level::INDEX_COMMANDS;
use tenfour_types::record::RECORD_BYTES_MAX;
use tenfour_types::shard_service::TargetStatus;
use tenfour_types::{CommandId, ConfigVersion, LeaseId, Scaled, StripeRow, TargetId};

/// Maximum number of stripes spread per scan.
const BATCH_STRIPES: usize = 1024;
/// A disk has space if more than 1/N of it, plus `FREE_SHARDS_MIN` shards, is free. That margin is
/// reserved for shards whose home is this disk.
const FREE_SPACE_DIVISOR: u64 = 16;
const FREE_SHARDS_MIN: u64 = 4;

pub(super) fn has_space(target: &TargetStatus) -> bool {
    let free = target.capacity_bytes.saturating_sub(target.used_bytes);
    target.healthy
        && free
            > target.capacity_bytes / FREE_SPACE_DIVISOR + FREE_SHARDS_MIN * RECORD_BYTES_MAX as u64
}

/// Returns the disks that their nodes report as full or unhealthy.
pub(super) fn full_targets(status: &ClusterStatus) -> BTreeSet<TargetId> {
    let reported = status.targets.values().flatten();
    reported
        .filter(|target| !has_space(target))
        .map(|target| target.target)
        .collect()
}

/// Scans the stripes with overrides once. Returns the number of shards spread to this node.
pub(super) async fn run(worker: &Worker) -> Result<usize, RoundError> {
    if worker.metadata.level() < INDEX_COMMANDS.level_of(&spread_command(Vec::new())) {
        return Ok(0);
    }
    let ClusterResponse::Status(status) =
        worker.metadata.cluster_query(ClusterQuery::Status).await?
    else {
        return Err(RoundError::UnexpectedResponse);
    };
    let reported = || status.targets.values().flatten();
    let writable_targets: BTreeSet<TargetId> = reported()
        .filter(|target| has_space(target))
        .map(|target| target.target)
        .collect();
    let is_local = |target: &TargetId| {
        worker
            .targets
            .get(target)
            .is_some_and(|disk| !disk.is_poisoned())
    };
    // If all disks have space, shards go to their homes instead.
    if reported().all(has_space) || !writable_targets.iter().any(is_local) {
        return Ok(0);
    }
    let jobs = jobs_to_spread(worker, &status.map, &writable_targets, is_local).await?;
    if jobs.is_empty() {
        return Ok(0);
    }
    tracing::info!(
        stripes = jobs.len(),
        "spreading shards whose home disks are full over more nodes"
    );
    let mut scheduler = RoundScheduler::new(worker, &status.map)?;
    let mut spread = 0;
    for job in jobs {
        let JobResult { row, repaired, .. } = job.run(scheduler.context()).await;
        for shard in repaired {
            spread += usize::from(commit_override(worker, scheduler.context(), &row, shard).await?);
        }
    }
    scheduler.close().await;
    Ok(spread)
}

/// Returns the stripes with shards to spread to this node, least redundant first.
async fn jobs_to_spread(
    worker: &Worker,
    map: &ClusterMap,
    writable_targets: &BTreeSet<TargetId>,
    is_local: impl Fn(&TargetId) -> bool,
) -> Result<Vec<Job>, RoundError> {
    let mut candidates = Vec::new();
    for group in worker.metadata.index_groups() {
        let mut after = None;
        loop {
            let query = IndexQuery::StripesWithOverrides {
                after,
                limit: STRIPES_MAX as u32,
            };
            let IndexResponse::Stripes(rows) = worker.metadata.query(group, query).await?.response
            else {
                return Err(RoundError::UnexpectedResponse);
            };
            let Some(last) = rows.last() else { break };
            after = Some(last.id);
            for row in rows {
                let moves =
                    map.respread_misplaced(&row, |target| writable_targets.contains(&target));
                let moves = moves.into_iter().filter(|(_, to)| is_local(to));
                let needed: Vec<NeededShard> = moves
                    .map(|(index, target)| NeededShard {
                        index,
                        target,
                        override_target: row.override_for(index),
                    })
                    .collect();
                if !needed.is_empty() {
                    candidates.push((map.redundancy(&row).survives, Job { row, needed }));
                }
            }
            // Bound memory by keeping only the least redundant stripes.
            if candidates.len() > BATCH_STRIPES {
                candidates.sort_by_key(|(survives, _)| *survives);
                candidates.truncate(BATCH_STRIPES);
            }
        }
    }
    candidates.sort_by_key(|(survives, _)| *survives);
    Ok(candidates.into_iter().map(|(_, job)| job).collect())
}

/// Commits a shard's new disk to its row, provided that the copy is still intact.
async fn commit_override(
    worker: &Worker,
    context: &RepairContext,
    row: &StripeRow,
    shard: NeededShard,
) -> Result<bool, RoundError> {
    let NeededShard {
        index,
        target,
        override_target: Some(previous),
    } = shard
    else {
        return Ok(false);
    };
    let Some(disk) = context.sources.targets.get(&target) else {
        return Ok(false);
    };
    let key = ShardKey {
        stripe: row.id,
        index,
        digest: row.digests[index.get()],
    };
    let verified = async {
        let pin = disk.pin().await;
        disk.verify_async(key).await.map(|()| pin)
    };
    let verified = disk
        .with_stall_timeout(RESPONSE_TIMEOUT.scaled(), verified)
        .await;
    let Ok(_pin) = verified else { return Ok(false) };
    let command = spread_command(vec![(
        DisplacedShard {
            stripe: row.id,
            index,
            target: previous,
        },
        target,
    )]);
    let id = CommandId {
        lease: LeaseId(0),
        sequence: 0,
    };
    let envelope = Envelope {
        id,
        config: ConfigVersion(u64::MAX),
        command,
    };
    let reply = worker.metadata.commit(row.id.meta_group, envelope).await?;
    Ok(reply
        .inspect_err(|error| {
            tracing::warn!(
                stripe = %row.id,
                refusal = %error,
                "failed to record the new location of a spread shard"
            );
        })
        .is_ok())
}

fn spread_command(shards: Vec<(DisplacedShard, TargetId)>) -> IndexCommand {
    IndexCommand::SpreadShards { shards }
}
