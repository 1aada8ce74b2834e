//! A repair round. It scans the stripe table for shards that one version of the cluster map assigns
//! to this node, and repairs those that are missing.
//!
//! When the map assigns a slot to a new disk, the slot's shards must move there.
//!
//! Invariant: a move is reported as complete only if both of these hold:
//!
//! - For every stripe row in the last scan, the slot's shard is on the slot's new disk.
//! - That scan started after every metadata group had committed the map change to its own Raft log.
//!   The log entry for such a change is called a *fence*.
//!
//! A stripe that is committed after the scan started needs no move. It was written with the changed
//! map, so its shard is already on the new disk.
//!
//! `docs/ARCHITECTURE.md` defines the terms.

mod complete;

pub(super) use complete::DeferredSlots;

use super::assignment::{RepairAssignment, ShardToRepair};
use super::postponed::{FailedShards, RetryConditions};
use super::rebuild::RepairJob;
use super::spread::full_or_unhealthy_disks;
use super::work::{Backlog, RoundScheduler};
use super::{RepairWorker, RoundError};
use crate::store::ShardKey;
use crate::stripe_table::fetch_stripe_row;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::queries;
use tenfour_placement::ClusterMap;
use tenfour_types::{DiskId, Epoch, StripeId, StripeRow};
use tokio::time::Instant;

/// How a round ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RoundOutcome {
    /// Nothing is left to do.
    Done,
    /// The round must start again. Either a metadata group has not committed the map change yet, or
    /// a newer map has more urgent work.
    Retry,
    /// Some shards cannot be repaired now.
    Incomplete,
}

pub(super) struct RepairRound<'a> {
    worker: &'a RepairWorker,
    postponed_shards_to_skip: Arc<FailedShards>,
}

impl<'a> RepairRound<'a> {
    pub(super) fn new(worker: &'a RepairWorker) -> Self {
        let conditions = retry_conditions(worker, worker.metadata.map().epoch);
        Self {
            worker,
            postponed_shards_to_skip: worker
                .postponed_shards
                .shards_to_skip(&conditions, Instant::now()),
        }
    }

    pub(super) async fn run(self) -> Result<RoundOutcome, RoundError> {
        let worker = self.worker;
        let mut damage_repair_jobs = self.plan_damaged_copy_repairs().await?;
        let has_moving_slots = self.has_moving_slots(&worker.metadata.map());
        if !has_moving_slots {
            worker.deferred_slots.clear();
        }
        let is_idle = damage_repair_jobs.is_empty() && !has_moving_slots;
        if is_idle && self.has_no_misplaced_shards().await? {
            return Ok(self.record_outcome(worker.metadata.map().epoch, FailedShards::default()));
        }
        let status = worker.metadata.cluster_query(queries::Status).await?;
        let unwritable_disks = full_or_unhealthy_disks(&status);
        let ClusterStatus {
            map,
            fences_pending,
            ..
        } = status;
        if !fences_pending.is_empty() || worker.metadata.index_groups().is_empty() {
            return Ok(RoundOutcome::Retry);
        }
        let assignment = self.assignment_for_map(&map);
        let backlog = self.measure_backlog(&assignment).await?;
        let mut shard_count = backlog.shard_count();
        shard_count += damage_repair_jobs
            .iter()
            .map(|job| job.shards_to_repair.len() as u64)
            .sum::<u64>();
        if shard_count == 0 {
            // A full scan found no stripe that may be missing a shard, so all slot moves are
            // complete.
            self.complete_slot_moves(&assignment, &HashSet::new(), map.epoch, &unwritable_disks)
                .await?;
            return Ok(self.record_outcome(map.epoch, FailedShards::default()));
        }
        worker
            .counters
            .start_round(shard_count + self.postponed_shards_to_skip.shard_count);
        tracing::info!(
            shards = shard_count,
            slots = assignment.moving_slots().len(),
            epoch = %map.epoch,
            "repair started"
        );
        let mut scheduler = RoundScheduler::new(worker, &map)?;
        let result = match scheduler.repair_backlog(&assignment, backlog).await {
            Ok(()) => {
                scheduler
                    .repair_damaged_copies(std::mem::take(&mut damage_repair_jobs))
                    .await
            }
            scan_result => scan_result,
        };
        scheduler.abort_jobs().await;
        result?;
        if scheduler.must_restart {
            tracing::info!(
                "restarting shard repair on this node: a newer cluster map shows more lost shards"
            );
            return Ok(RoundOutcome::Retry);
        }
        self.complete_slot_moves(
            &assignment,
            &scheduler.failed_shards.slots,
            map.epoch,
            &unwritable_disks,
        )
        .await?;
        tracing::info!(
            remaining = scheduler.failed_shards.shard_count,
            "repair round finished"
        );
        Ok(self.record_outcome(map.epoch, std::mem::take(&mut scheduler.failed_shards)))
    }

    /// Records the shards that remain unrepaired, for progress reports and for later rounds.
    fn record_outcome(&self, map_epoch: Epoch, failed_shards: FailedShards) -> RoundOutcome {
        let remaining_shard_count =
            self.postponed_shards_to_skip.shard_count + failed_shards.shard_count;
        self.worker
            .counters
            .set_shards_remaining(remaining_shard_count);
        if self.postponed_shards_to_skip.shard_count == 0 {
            self.worker.postponed_shards.record_round_failures(
                retry_conditions(self.worker, map_epoch),
                failed_shards,
                Instant::now(),
            );
        }
        if remaining_shard_count == 0 {
            RoundOutcome::Done
        } else {
            RoundOutcome::Incomplete
        }
    }

    fn assignment_for_map<'m>(&'m self, map: &'m ClusterMap) -> RepairAssignment<'m> {
        RepairAssignment::new(map, self.disks_in_service())
            .without_postponed(&self.postponed_shards_to_skip)
    }

    fn disks_in_service(&self) -> impl Iterator<Item = DiskId> + '_ {
        self.worker
            .disks
            .iter()
            .filter(|(_, store)| store.is_fully_functional())
            .map(|(disk_id, _)| *disk_id)
    }

    /// Returns repair jobs for the damaged shards on local disks. If no stripe row references a
    /// damaged shard, the shard is not repaired. It is marked as unreferenced in its disk's store
    /// instead.
    async fn plan_damaged_copy_repairs(&self) -> Result<Vec<RepairJob>, RoundError> {
        let mut damaged_copies_by_stripe: BTreeMap<StripeId, Vec<(DiskId, ShardKey)>> =
            BTreeMap::new();
        for disk_id in self.disks_in_service() {
            let keys = self
                .worker
                .disks
                .get(&disk_id)
                .map(|store| store.damaged_keys())
                .unwrap_or_default();
            // The shards of metadata backups are left to `super::backups`.
            let keys = keys.into_iter().filter(|key| {
                !key.stripe.is_backup()
                    && !self
                        .postponed_shards_to_skip
                        .contains(key.stripe, key.index)
            });
            keys.for_each(|key| {
                damaged_copies_by_stripe
                    .entry(key.stripe)
                    .or_default()
                    .push((disk_id, key));
            });
        }
        if damaged_copies_by_stripe.is_empty() {
            return Ok(Vec::new());
        }
        let map = self.worker.metadata.refresh_map().await?;
        let mut jobs = Vec::new();
        for (stripe_id, copies) in damaged_copies_by_stripe {
            let may_have_row = self
                .worker
                .metadata
                .index_groups()
                .contains(&stripe_id.meta_group);
            let row = if may_have_row {
                fetch_stripe_row(&self.worker.metadata, stripe_id).await?
            } else {
                None
            };
            let is_referenced = |(disk_id, key): &(DiskId, ShardKey)| {
                row.as_ref()
                    .is_some_and(|row| row_references_copy(&map, row, *disk_id, key))
            };
            let (referenced_copies, unreferenced_copies): (Vec<_>, Vec<_>) =
                copies.into_iter().partition(is_referenced);
            for (disk_id, key) in unreferenced_copies {
                if let Some(store) = self.worker.disks.get(&disk_id) {
                    // Ignore errors: if the disk is failing, its store reports that itself.
                    let _ = store
                        .run_blocking(move |store| store.mark_unreferenced(&key))
                        .await;
                }
            }
            let shards_to_repair: Vec<ShardToRepair> = referenced_copies
                .into_iter()
                .map(|(disk_id, key)| ShardToRepair {
                    index: key.index,
                    home_disk: disk_id,
                    override_disk: None,
                })
                .collect();
            if let Some(row) = row.filter(|_| !shards_to_repair.is_empty()) {
                jobs.push(RepairJob {
                    row,
                    shards_to_repair,
                });
            }
        }
        Ok(jobs)
    }

    fn has_moving_slots(&self, map: &ClusterMap) -> bool {
        !self.assignment_for_map(map).moving_slots().is_empty()
    }

    /// Returns true if this node has no misplaced shard to fetch, according to the cached cluster
    /// map. A shard is misplaced if it belongs on this node, but its stripe row locates it on
    /// another disk.
    async fn has_no_misplaced_shards(&self) -> Result<bool, RoundError> {
        let map = self.worker.metadata.map();
        let assignment = self.assignment_for_map(&map);
        let mut row_scan = assignment.start_row_scan(&self.worker.metadata);
        while let Some(page) = row_scan.next_page().await? {
            if page
                .iter()
                .any(|row| !assignment.shards_to_repair(row).is_empty())
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Scans for the shards to check or repair.
    async fn measure_backlog(
        &self,
        assignment: &RepairAssignment<'_>,
    ) -> Result<Backlog, RoundError> {
        let mut backlog = Backlog::default();
        let mut row_scan = assignment.start_row_scan(&self.worker.metadata);
        while let Some(page) = row_scan.next_page().await? {
            for row in &page {
                let shards = assignment.shards_to_repair(row);
                if !shards.is_empty() {
                    backlog.add(row, &shards, assignment.urgency_rank(row));
                }
            }
        }
        Ok(backlog)
    }
}

fn retry_conditions(worker: &RepairWorker, map_epoch: Epoch) -> RetryConditions {
    let writable_disks = worker.disks.iter().filter(|(_, store)| {
        let status = store.status();
        status.healthy && status.used_bytes < status.capacity_bytes
    });
    RetryConditions {
        map_epoch,
        writable_disks: writable_disks.map(|(disk_id, _)| *disk_id).collect(),
    }
}

/// Returns whether `row` references the shard copy `key` on `disk_id`. The digest must match, and
/// the disk must be one of the shard's possible locations and not be lost.
fn row_references_copy(map: &ClusterMap, row: &StripeRow, disk_id: DiskId, key: &ShardKey) -> bool {
    row.digests[key.index.get()] == key.digest
        && !map.is_lost(disk_id)
        && map
            .shard_locations(row, key.index)
            .any(|holder_disk_id| holder_disk_id == disk_id)
}
