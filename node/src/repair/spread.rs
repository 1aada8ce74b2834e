//! Shards that cannot go home, since its disk is full, and of which too many are on one node: those go on to other nodes that have room, the
//! narrowest stripes first.
//!
//! As with all repair, the node that is to hold a shard makes it, and nobody deals out the work: which shards go, and where to, follows from the stripe's row and from what
//! all nodes have told of their disks ([`ClusterMap::spread_away`]). Where two nodes disagree both make a copy; the first word to metadata counts, and the other copy is garbage.
//!
//! A copy that no row names yet is garbage as well. So it is looked at once more when burials have stopped ([`Target::pin`](crate::store::Target::pin)), and they begin again
//! when metadata has answered. A word that reaches metadata after its node has died may name a copy that was buried meanwhile: a scrub misses it, and has it rebuilt.

use super::assignment::Wanted;
use super::rebuild::{Done, Job, Tools};
use super::work::Work;
use super::{RoundError, Worker};
use crate::peer::ANSWER_DEADLINE;
use crate::store::ShardKey;
use std::collections::BTreeSet;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::index::{STRIPES_MAX, ShardAway};
use tenfour_metadata_client::api::{
    ClusterAnswer, ClusterQuery, Envelope, IndexAnswer, IndexCommand, IndexQuery,
};
use tenfour_placement::ClusterMap;
use tenfour_types::level::INDEX_COMMANDS;
use tenfour_types::record::RECORD_BYTES_MAX;
use tenfour_types::shard_service::TargetStatus;
use tenfour_types::{CommandId, ConfigVersion, LeaseId, Scaled, StripeRow, TargetId};

/// Stripes that are spread before all are looked at again.
const STRIPES_AT_ONCE: usize = 1024;
/// A disk has room when one part of so many is free, and a few shards more: what is left below that is kept for shards that belong there.
const FREE_PART: u64 = 16;
const SHARDS_FREE: u64 = 4;

pub(super) fn has_room(target: &TargetStatus) -> bool {
    let free = target.capacity_bytes.saturating_sub(target.used_bytes);
    target.healthy && free > target.capacity_bytes / FREE_PART + SHARDS_FREE * RECORD_BYTES_MAX as u64
}

/// The targets that take no shard now, as far as their nodes have told.
pub(super) fn full(status: &ClusterStatus) -> BTreeSet<TargetId> {
    let told = status.targets.values().flatten();
    told.filter(|target| !has_room(target)).map(|target| target.target).collect()
}

/// One look at the stripes with shards away from home; how many shards of them have come to this node.
pub(super) async fn run(worker: &Worker) -> Result<usize, RoundError> {
    if worker.metadata.level() < INDEX_COMMANDS.level_of(&said(Vec::new())) {
        return Ok(0);
    }
    let ClusterAnswer::Status(status) = worker.metadata.cluster_query(ClusterQuery::Status).await? else {
        return Err(RoundError::Answer);
    };
    let told = || status.targets.values().flatten();
    let with_room: BTreeSet<TargetId> =
        told().filter(|target| has_room(target)).map(|target| target.target).collect();
    let is_mine = |target: &TargetId| worker.targets.get(target).is_some_and(|open| !open.is_poisoned());
    // Where all have room, shards go home.
    if told().all(has_room) || !with_room.iter().any(is_mine) {
        return Ok(0);
    }
    let due = due(worker, &status.map, &with_room, is_mine).await?;
    if due.is_empty() {
        return Ok(0);
    }
    tracing::info!(stripes = due.len(), "shards whose homes are full are spread over more nodes");
    let mut work = Work::new(worker, &status.map)?;
    let mut spread = 0;
    for job in due {
        let Done { row, there, .. } = job.run(work.tools()).await;
        for shard in there {
            spread += usize::from(say(worker, work.tools(), &row, shard).await?);
        }
    }
    work.close().await;
    Ok(spread)
}

/// The stripes of which shards are to come here, those first that survive the fewest losses.
async fn due(
    worker: &Worker,
    map: &ClusterMap,
    with_room: &BTreeSet<TargetId>,
    is_mine: impl Fn(&TargetId) -> bool,
) -> Result<Vec<Job>, RoundError> {
    let mut due = Vec::new();
    for group in worker.metadata.index_groups() {
        let mut after = None;
        loop {
            let query = IndexQuery::StripesAway { after, most: STRIPES_MAX as u32 };
            let IndexAnswer::Stripes(rows) = worker.metadata.query(group, query).await?.answer else {
                return Err(RoundError::Answer);
            };
            let Some(last) = rows.last() else { break };
            after = Some(last.id);
            for row in rows {
                let moves = map.spread_away(&row, |target| with_room.contains(&target));
                let moves = moves.into_iter().filter(|(_, to)| is_mine(to));
                let wanted: Vec<Wanted> = moves
                    .map(|(index, target)| Wanted { index, target, away: row.override_of(index) })
                    .collect();
                if !wanted.is_empty() {
                    due.push((map.redundancy(&row).survives, Job { row, wanted }));
                }
            }
            // The narrowest of all are kept, however many there are.
            if due.len() > STRIPES_AT_ONCE {
                due.sort_by_key(|(survives, _)| *survives);
                due.truncate(STRIPES_AT_ONCE);
            }
        }
    }
    due.sort_by_key(|(survives, _)| *survives);
    Ok(due.into_iter().map(|(_, job)| job).collect())
}

/// Has the row name a shard's new target, if it is there still.
async fn say(worker: &Worker, tools: &Tools, row: &StripeRow, shard: Wanted) -> Result<bool, RoundError> {
    let Wanted { index, target, away: Some(away) } = shard else { return Ok(false) };
    let Some(open) = tools.sources.targets.get(&target) else { return Ok(false) };
    let key = ShardKey { stripe: row.id, index, digest: row.digests[index.get()] };
    let verified = async {
        let pin = open.pin().await;
        open.verified(key).await.map(|()| pin)
    };
    let verified = open.unless_busy_for(ANSWER_DEADLINE.scaled(), verified).await;
    let Ok(_pin) = verified else { return Ok(false) };
    let command = said(vec![(ShardAway { stripe: row.id, index, target: away }, target)]);
    let id = CommandId { lease: LeaseId(0), sequence: 0 };
    let envelope = Envelope { id, config: ConfigVersion(u64::MAX), command };
    let reply = worker.metadata.commit(row.id.meta_group, envelope).await?;
    Ok(reply
        .inspect_err(|refusal| tracing::warn!(stripe = %row.id, %refusal, "a shard is not spread"))
        .is_ok())
}

fn said(shards: Vec<(ShardAway, TargetId)>) -> IndexCommand {
    IndexCommand::SpreadShards { shards }
}
