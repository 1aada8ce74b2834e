//! Shards that cannot go home, since its disk is full, and of which too many are on one node: those go on to other nodes that have room, the
//! narrowest stripes first.
//!
//! As with all repair, the node that is to hold a shard makes it, and nobody deals out the work: which shards go, and where to, follows from the stripe's row and from what
//! all nodes have told of their disks ([`ClusterMap::respread_misplaced`]). Where two nodes disagree both make a copy; the first word to metadata counts, and the other copy is garbage.
//!
//! A copy that no row names yet is garbage as well. So it is looked at once more when burials have stopped ([`Target::pin`](crate::store::Target::pin)), and they begin again
//! when metadata has answered. A word that reaches metadata after its node has died may name a copy that was buried meanwhile: a scrub misses it, and has it rebuilt.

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

/// Stripes that are spread before all are looked at again.
const BATCH_STRIPES: usize = 1024;
/// A disk has room when one part of so many is free, and a few shards more: what is left below that is kept for shards that belong there.
const FREE_SPACE_DIVISOR: u64 = 16;
const FREE_SHARDS_MIN: u64 = 4;

pub(super) fn has_space(target: &TargetStatus) -> bool {
    let free = target.capacity_bytes.saturating_sub(target.used_bytes);
    target.healthy
        && free > target.capacity_bytes / FREE_SPACE_DIVISOR + FREE_SHARDS_MIN * RECORD_BYTES_MAX as u64
}

/// The targets that take no shard now, as far as their nodes have told.
pub(super) fn full_targets(status: &ClusterStatus) -> BTreeSet<TargetId> {
    let reported = status.targets.values().flatten();
    reported.filter(|target| !has_space(target)).map(|target| target.target).collect()
}

/// One look at the stripes with shards away from home; how many shards of them have come to this node.
pub(super) async fn run(worker: &Worker) -> Result<usize, RoundError> {
    if worker.metadata.level() < INDEX_COMMANDS.level_of(&spread_command(Vec::new())) {
        return Ok(0);
    }
    let ClusterResponse::Status(status) = worker.metadata.cluster_query(ClusterQuery::Status).await? else {
        return Err(RoundError::UnexpectedResponse);
    };
    let reported = || status.targets.values().flatten();
    let writable_targets: BTreeSet<TargetId> =
        reported().filter(|target| has_space(target)).map(|target| target.target).collect();
    let is_local = |target: &TargetId| worker.targets.get(target).is_some_and(|open| !open.is_poisoned());
    // Where all have room, shards go home.
    if reported().all(has_space) || !writable_targets.iter().any(is_local) {
        return Ok(0);
    }
    let jobs = jobs_to_spread(worker, &status.map, &writable_targets, is_local).await?;
    if jobs.is_empty() {
        return Ok(0);
    }
    tracing::info!(stripes = jobs.len(), "spreading shards whose home disks are full over more nodes");
    let mut work = RoundScheduler::new(worker, &status.map)?;
    let mut spread = 0;
    for job in jobs {
        let JobResult { row, repaired, .. } = job.run(work.context()).await;
        for shard in repaired {
            spread += usize::from(commit_override(worker, work.context(), &row, shard).await?);
        }
    }
    work.close().await;
    Ok(spread)
}

/// The stripes of which shards are to come here, those first that survive the fewest losses.
async fn jobs_to_spread(
    worker: &Worker,
    map: &ClusterMap,
    writable_targets: &BTreeSet<TargetId>,
    is_local: impl Fn(&TargetId) -> bool,
) -> Result<Vec<Job>, RoundError> {
    let mut due = Vec::new();
    for group in worker.metadata.index_groups() {
        let mut after = None;
        loop {
            let query = IndexQuery::StripesWithOverrides { after, limit: STRIPES_MAX as u32 };
            let IndexResponse::Stripes(rows) = worker.metadata.query(group, query).await?.response else {
                return Err(RoundError::UnexpectedResponse);
            };
            let Some(last) = rows.last() else { break };
            after = Some(last.id);
            for row in rows {
                let moves = map.respread_misplaced(&row, |target| writable_targets.contains(&target));
                let moves = moves.into_iter().filter(|(_, to)| is_local(to));
                let needed: Vec<NeededShard> = moves
                    .map(|(index, target)| NeededShard {
                        index,
                        target,
                        override_target: row.override_for(index),
                    })
                    .collect();
                if !needed.is_empty() {
                    due.push((map.redundancy(&row).survives, Job { row, needed }));
                }
            }
            // The narrowest of all are kept, however many there are.
            if due.len() > BATCH_STRIPES {
                due.sort_by_key(|(survives, _)| *survives);
                due.truncate(BATCH_STRIPES);
            }
        }
    }
    due.sort_by_key(|(survives, _)| *survives);
    Ok(due.into_iter().map(|(_, job)| job).collect())
}

/// Has the row name a shard's new target, if it is there still.
async fn commit_override(
    worker: &Worker,
    context: &RepairContext,
    row: &StripeRow,
    shard: NeededShard,
) -> Result<bool, RoundError> {
    let NeededShard { index, target, override_target: Some(previous) } = shard else { return Ok(false) };
    let Some(open) = context.sources.targets.get(&target) else { return Ok(false) };
    let key = ShardKey { stripe: row.id, index, digest: row.digests[index.get()] };
    let verified = async {
        let pin = open.pin().await;
        open.verify_async(key).await.map(|()| pin)
    };
    let verified = open.with_stall_timeout(RESPONSE_TIMEOUT.scaled(), verified).await;
    let Ok(_pin) = verified else { return Ok(false) };
    let command = spread_command(vec![(DisplacedShard { stripe: row.id, index, target: previous }, target)]);
    let id = CommandId { lease: LeaseId(0), sequence: 0 };
    let envelope = Envelope { id, config: ConfigVersion(u64::MAX), command };
    let reply = worker.metadata.commit(row.id.meta_group, envelope).await?;
    Ok(reply
        .inspect_err(|error| tracing::warn!(stripe = %row.id, refusal = %error, "failed to record the new location of a spread shard"))
        .is_ok())
}

fn spread_command(shards: Vec<(DisplacedShard, TargetId)>) -> IndexCommand {
    IndexCommand::SpreadShards { shards }
}
