//! A repair round: scans this node's part of the stripe table under one map, and repairs what it
//! finds.
//!
//! Invariant: a slot is reported as complete only if every row of the last scan has its shard on
//! the slot's disk, and that scan started after every metadata group had committed the map's fences
//! (the log entries that record the map change in that group). Rows added meanwhile were written
//! under this map, to that disk.

mod complete;

pub(super) use complete::DeferredSlots;

use super::assignment::{Assignment, NeededShard};
use super::postponed::{FailedShards, RetryConditions};
use super::rebuild::Job;
use super::spread::{full_targets, has_space};
use super::work::RoundScheduler;
use super::{RoundError, Worker};
use crate::store::ShardKey;
use crate::stripe_table::fetch_row;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse};
use tenfour_placement::ClusterMap;
use tenfour_types::{Epoch, StripeId, StripeRow, TargetId};
use tokio::time::Instant;

/// How a round ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    /// Nothing is left to do.
    Done,
    /// The map's fences are still pending, or a newer map has more urgent work.
    Retry,
    /// Some shards cannot be repaired now.
    Incomplete,
}

pub(super) struct Round<'a> {
    worker: &'a Worker,
    skipped: Arc<FailedShards>,
}

impl<'a> Round<'a> {
    pub(super) fn new(worker: &'a Worker) -> Self {
        let conditions = retry_conditions(worker, worker.metadata.map().epoch);
        Self {
            worker,
            skipped: worker.postponed.skipped(&conditions, Instant::now()),
        }
    }

    pub(super) async fn run(self) -> Result<Outcome, RoundError> {
        let worker = self.worker;
        let mut damaged = self.damaged_jobs().await?;
        let has_moving = self.has_moving(&worker.metadata.map());
        if !has_moving {
            worker.deferred_slots.clear();
        }
        let is_quiet = damaged.is_empty() && !has_moving;
        if is_quiet && self.has_no_overrides().await? {
            return Ok(self.finish(worker.metadata.map().epoch, FailedShards::default()));
        }
        let ClusterResponse::Status(status) =
            worker.metadata.cluster_query(ClusterQuery::Status).await?
        else {
            return Err(RoundError::UnexpectedResponse);
        };
        let full = full_targets(&status);
        let ClusterStatus {
            map,
            fences_pending,
            ..
        } = status;
        if !fences_pending.is_empty() || worker.metadata.index_groups().is_empty() {
            return Ok(Outcome::Retry);
        }
        let assignment = self.assignment(&map);
        let (mut shards, ranks) = self.survey(&assignment).await?;
        shards += damaged
            .iter()
            .map(|job| job.needed.len() as u64)
            .sum::<u64>();
        if shards == 0 {
            // The count came from a full scan, which found no row with a possibly missing shard.
            self.complete_slots(&assignment, &HashSet::new(), map.epoch, &full)
                .await?;
            return Ok(self.finish(map.epoch, FailedShards::default()));
        }
        worker.counters.start_round(shards + self.skipped.count);
        tracing::info!(
            shards,
            slots = assignment.moving().len(),
            epoch = %map.epoch,
            "repair started"
        );
        let mut scheduler = RoundScheduler::new(worker, &map)?;
        let result = match scheduler.scan_all(&assignment, &ranks).await {
            Ok(()) => scheduler.repair_damaged(std::mem::take(&mut damaged)).await,
            scan_result => scan_result,
        };
        scheduler.close().await;
        result?;
        if scheduler.is_superseded {
            tracing::info!("restarting repair: more shards were lost");
            return Ok(Outcome::Retry);
        }
        self.complete_slots(&assignment, &scheduler.failed.slots, map.epoch, &full)
            .await?;
        tracing::info!(left = scheduler.failed.count, "repair round finished");
        Ok(self.finish(map.epoch, std::mem::take(&mut scheduler.failed)))
    }

    /// Records the remaining shards, for progress reports and for later rounds.
    fn finish(&self, epoch: Epoch, failed: FailedShards) -> Outcome {
        let remaining = self.skipped.count + failed.count;
        self.worker.counters.set_remaining(remaining);
        if self.skipped.count == 0 {
            self.worker.postponed.record(
                retry_conditions(self.worker, epoch),
                failed,
                Instant::now(),
            );
        }
        if remaining == 0 {
            Outcome::Done
        } else {
            Outcome::Incomplete
        }
    }

    fn assignment<'m>(&'m self, map: &'m ClusterMap) -> Assignment<'m> {
        Assignment::new(map, self.healthy_disks()).skipping(&self.skipped)
    }

    fn healthy_disks(&self) -> impl Iterator<Item = TargetId> + '_ {
        self.worker
            .targets
            .iter()
            .filter(|(_, target)| target.is_in_service())
            .map(|(id, _)| *id)
    }

    /// Returns jobs for local copies that were found damaged, and that their stripes still
    /// reference.
    async fn damaged_jobs(&self) -> Result<Vec<Job>, RoundError> {
        let mut damaged_copies: BTreeMap<StripeId, Vec<(TargetId, ShardKey)>> = BTreeMap::new();
        for target in self.healthy_disks() {
            let keys = self
                .worker
                .targets
                .get(&target)
                .map(|open| open.damaged())
                .unwrap_or_default();
            let keys = keys
                .into_iter()
                .filter(|key| !self.skipped.contains(key.stripe, key.index));
            keys.for_each(|key| {
                damaged_copies
                    .entry(key.stripe)
                    .or_default()
                    .push((target, key));
            });
        }
        if damaged_copies.is_empty() {
            return Ok(Vec::new());
        }
        let map = self.worker.metadata.refresh_map().await?;
        let mut jobs = Vec::new();
        for (stripe, copies) in damaged_copies {
            // Shards of a metadata backup have no row, and are not repaired: the next backup
            // replaces them.
            let has_row = self
                .worker
                .metadata
                .index_groups()
                .contains(&stripe.meta_group);
            let row = if has_row {
                fetch_row(&self.worker.metadata, stripe).await?
            } else {
                None
            };
            let is_referenced = |(target, key): &(TargetId, ShardKey)| {
                row.as_ref()
                    .is_some_and(|row| references(&map, row, *target, key))
            };
            let (referenced, garbage): (Vec<_>, Vec<_>) =
                copies.into_iter().partition(is_referenced);
            for (target, key) in garbage {
                if let Some(open) = self.worker.targets.get(&target) {
                    // A failing disk reports its own errors.
                    let _ = open
                        .run_blocking(move |open| open.mark_unreferenced(&key))
                        .await;
                }
            }
            let needed: Vec<NeededShard> = referenced
                .into_iter()
                .map(|(target, key)| NeededShard {
                    index: key.index,
                    target,
                    override_target: None,
                })
                .collect();
            if let Some(row) = row.filter(|_| !needed.is_empty()) {
                jobs.push(Job { row, needed });
            }
        }
        Ok(jobs)
    }

    fn has_moving(&self, map: &ClusterMap) -> bool {
        !self.assignment(map).moving().is_empty()
    }

    /// Returns whether no shard that belongs here is stored elsewhere, according to the cached map.
    async fn has_no_overrides(&self) -> Result<bool, RoundError> {
        let map = self.worker.metadata.map();
        let assignment = self.assignment(&map);
        let mut rows = assignment.rows(&self.worker.metadata);
        while let Some(page) = rows.next().await? {
            if page.iter().any(|row| !assignment.needed(row).is_empty()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Counts the shards to check or repair, and collects the ranks of their stripes.
    async fn survey(
        &self,
        assignment: &Assignment<'_>,
    ) -> Result<(u64, BTreeSet<usize>), RoundError> {
        let (mut shards, mut ranks) = (0, BTreeSet::new());
        let mut rows = assignment.rows(&self.worker.metadata);
        while let Some(page) = rows.next().await? {
            for row in &page {
                let needed = assignment.needed(row).len();
                if needed > 0 {
                    shards += needed as u64;
                    ranks.insert(assignment.rank(row));
                }
            }
        }
        Ok((shards, ranks))
    }
}

fn retry_conditions(worker: &Worker, epoch: Epoch) -> RetryConditions {
    let writable_targets = worker
        .targets
        .iter()
        .filter(|(_, target)| has_space(&target.status()));
    RetryConditions {
        epoch,
        writable_targets: writable_targets.map(|(id, _)| *id).collect(),
    }
}

/// Returns whether the row lists `disk_id` as a possible holder of this copy.
fn references(map: &ClusterMap, row: &StripeRow, target: TargetId, key: &ShardKey) -> bool {
    row.digests[key.index.get()] == key.digest
        && !map.is_lost(target)
        && map.holders(row, key.index).any(|holder| holder == target)
}
