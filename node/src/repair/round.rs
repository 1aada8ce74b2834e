//! One look at this node's part of the stripe table by one map, and everything that it finds to be done.
//!
//! Invariant: a slot is called whole only when every row that the last walk met, which began after every index group had committed
//! the map's fences, has its shard on the slot's target. Rows that come meanwhile were written by this map, to that target.

mod whole;

pub(super) use whole::Waiting;

use super::assignment::{Assignment, Wanted};
use super::postponed::{Basis, Failed};
use super::rebuild::Job;
use super::spread::{full, has_room};
use super::work::Work;
use super::{RoundError, Worker};
use crate::store::ShardKey;
use crate::stripe_table::row_of;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::{ClusterAnswer, ClusterQuery};
use tenfour_placement::ClusterMap;
use tenfour_types::{Epoch, StripeId, StripeRow, TargetId};
use tokio::time::Instant;

/// How a round ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    /// Nothing is left to do.
    Done,
    /// The map's fences are still on their way, or a newer one has more urgent work.
    Later,
    /// Some shards cannot be had now.
    NotAll,
}

pub(super) struct Round<'a> {
    worker: &'a Worker,
    left_out: Arc<Failed>,
}

impl<'a> Round<'a> {
    pub(super) fn of(worker: &'a Worker) -> Self {
        let basis = basis(worker, worker.metadata.map().epoch);
        Self { worker, left_out: worker.postponed.left_out(&basis, Instant::now()) }
    }

    pub(super) async fn run(self) -> Result<Outcome, RoundError> {
        let worker = self.worker;
        let mut damaged = self.damaged().await?;
        let has_moving = self.has_moving(&worker.metadata.map());
        if !has_moving {
            worker.waiting.clear();
        }
        let is_quiet = damaged.is_empty() && !has_moving;
        if is_quiet && self.is_nothing_away().await? {
            return Ok(self.end(worker.metadata.map().epoch, Failed::default()));
        }
        let ClusterAnswer::Status(status) = worker.metadata.cluster_query(ClusterQuery::Status).await? else {
            return Err(RoundError::Answer);
        };
        let full = full(&status);
        let ClusterStatus { map, fences_pending, .. } = status;
        if !fences_pending.is_empty() || worker.metadata.index_groups().is_empty() {
            return Ok(Outcome::Later);
        }
        let assignment = self.assignment(&map);
        let (mut shards, ranks) = self.survey(&assignment).await?;
        shards += damaged.iter().map(|job| job.wanted.len() as u64).sum::<u64>();
        if shards == 0 {
            // That was a walk too, and it met no row whose shard could be missing.
            self.say_whole(&assignment, &HashSet::new(), map.epoch, &full).await?;
            return Ok(self.end(map.epoch, Failed::default()));
        }
        worker.counters.begin(shards + self.left_out.count);
        tracing::info!(shards, slots = assignment.moving().len(), epoch = %map.epoch, "repair begins");
        let mut work = Work::new(worker, &map)?;
        let done = match work.walk_all(&assignment, &ranks).await {
            Ok(()) => work.mend(std::mem::take(&mut damaged)).await,
            walked => walked,
        };
        work.close().await;
        done?;
        if work.is_overtaken {
            tracing::info!("repair starts over: more was lost");
            return Ok(Outcome::Later);
        }
        self.say_whole(&assignment, &work.failed.slots, map.epoch, &full).await?;
        tracing::info!(left = work.failed.count, "repair has come through");
        Ok(self.end(map.epoch, std::mem::take(&mut work.failed)))
    }

    /// Notes what is left: for who asks, and for the next rounds.
    fn end(&self, epoch: Epoch, failed: Failed) -> Outcome {
        let left = self.left_out.count + failed.count;
        self.worker.counters.set_left(left);
        if self.left_out.count == 0 {
            self.worker.postponed.note(basis(self.worker, epoch), failed, Instant::now());
        }
        if left == 0 { Outcome::Done } else { Outcome::NotAll }
    }

    fn assignment<'m>(&'m self, map: &'m ClusterMap) -> Assignment<'m> {
        Assignment::new(map, self.healthy()).without(&self.left_out)
    }

    fn healthy(&self) -> impl Iterator<Item = TargetId> + '_ {
        self.worker.targets.iter().filter(|(_, target)| target.is_in_service()).map(|(id, _)| *id)
    }

    /// Copies on this node's targets that were found damaged, as far as their stripes still name them.
    async fn damaged(&self) -> Result<Vec<Job>, RoundError> {
        let mut found: BTreeMap<StripeId, Vec<(TargetId, ShardKey)>> = BTreeMap::new();
        for target in self.healthy() {
            let keys = self.worker.targets.get(&target).map(|open| open.damaged()).unwrap_or_default();
            let keys = keys.into_iter().filter(|key| !self.left_out.has(key.stripe, key.index));
            keys.for_each(|key| found.entry(key.stripe).or_default().push((target, key)));
        }
        if found.is_empty() {
            return Ok(Vec::new());
        }
        let map = self.worker.metadata.refresh_map().await?;
        let mut jobs = Vec::new();
        for (stripe, copies) in found {
            // Shards of a metadata backup are in no table: the next backup has new ones.
            let has_row = self.worker.metadata.index_groups().contains(&stripe.meta_group);
            let row = if has_row { row_of(&self.worker.metadata, stripe).await? } else { None };
            let is_named = |(target, key): &(TargetId, ShardKey)| {
                row.as_ref().is_some_and(|row| names(&map, row, *target, key))
            };
            let (named, garbage): (Vec<_>, Vec<_>) = copies.into_iter().partition(is_named);
            for (target, key) in garbage {
                if let Some(open) = self.worker.targets.get(&target) {
                    // One that cannot look says so itself.
                    let _ = open.look(move |open| open.set_aside(&key)).await;
                }
            }
            let wanted: Vec<Wanted> = named
                .into_iter()
                .map(|(target, key)| Wanted { index: key.index, target, away: None })
                .collect();
            if let Some(row) = row.filter(|_| !wanted.is_empty()) {
                jobs.push(Job { row, wanted });
            }
        }
        Ok(jobs)
    }

    fn has_moving(&self, map: &ClusterMap) -> bool {
        !self.assignment(map).moving().is_empty()
    }

    /// Whether no stripe has a shard elsewhere that belongs here, by the map that is known.
    async fn is_nothing_away(&self) -> Result<bool, RoundError> {
        let map = self.worker.metadata.map();
        let assignment = self.assignment(&map);
        let mut rows = assignment.rows(&self.worker.metadata);
        while let Some(page) = rows.next().await? {
            if page.iter().any(|row| !assignment.wanted(row).is_empty()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// How many shards there are to look after, and how urgent the stripes are that they belong to.
    async fn survey(&self, assignment: &Assignment<'_>) -> Result<(u64, BTreeSet<usize>), RoundError> {
        let (mut shards, mut ranks) = (0, BTreeSet::new());
        let mut rows = assignment.rows(&self.worker.metadata);
        while let Some(page) = rows.next().await? {
            for row in &page {
                let wanted = assignment.wanted(row).len();
                if wanted > 0 {
                    shards += wanted as u64;
                    ranks.insert(assignment.rank(row));
                }
            }
        }
        Ok((shards, ranks))
    }
}

fn basis(worker: &Worker, epoch: Epoch) -> Basis {
    let with_room = worker.targets.iter().filter(|(_, target)| has_room(&target.status()));
    Basis { epoch, with_room: with_room.map(|(id, _)| *id).collect() }
}

/// Whether a stripe's row says that the shard may be found on the target.
fn names(map: &ClusterMap, row: &StripeRow, target: TargetId, key: &ShardKey) -> bool {
    row.digests[key.index.get()] == key.digest
        && !map.is_lost(target)
        && map.holders(row, key.index).any(|holder| holder == target)
}
