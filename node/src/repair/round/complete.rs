//! Tells the metadata service that slots have finished moving to their new disks, unless that would
//! reduce a stripe's fault tolerance. Terms:
//!
//! - A shard is *misplaced* if it is stored on a disk other than its home disk.
//!
//! If a node is down while a stripe is written, its shards go to other nodes and are misplaced. One
//! node may then hold several shards of the stripe. In a small cluster, a slot may move to that
//! same node before the misplaced shards return home. The node would then hold more shards than the
//! stripe can afford to lose. Such a stripe is called *weakened*.
//!
//! The slot's completion is therefore deferred until the misplaced shards are back on their home
//! disks. Meanwhile, the slot's previous disks keep their copies. A repair round waits only
//! briefly, and the next round checks again.
//!
//! The shards of an unrecoverable stripe stay misplaced forever. A slot that makes no progress for
//! `STUCK_TIMEOUT` is therefore reported as complete anyway.
//!
//! `docs/ARCHITECTURE.md` defines the terms.

use super::super::RoundError;
use super::super::assignment::RepairAssignment;
use super::RepairRound;
use crate::stripe_table::{ScanFallback, StripeRowScan};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::index::StripeSelector;
use tenfour_types::{DiskId, Epoch, PlacementGroupId, Scaled, ShardIndex};
use tokio::time::{Instant, sleep};

/// Maximum number of slots in one `SlotsRepaired` command.
const SLOTS_PER_COMMAND_MAX: usize = 1024;
/// Maximum time that one round waits for misplaced shards to return to their home disks.
const MISPLACED_WAIT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a slot may stay deferred without progress before it is reported as complete anyway.
/// Progress means that the slot's count of weakened stripes decreases.
const STUCK_TIMEOUT: Duration = Duration::from_secs(3600);

/// Placement group slots that are moving to this node, each with its destination disk.
type SlotDestinations = BTreeMap<(PlacementGroupId, ShardIndex), DiskId>;
/// For each slot, the number of stripes that would lose fault tolerance if the slot were reported
/// as complete.
type WeakenedStripeCounts = BTreeMap<(PlacementGroupId, ShardIndex), usize>;

/// Slots whose completion is deferred, kept between rounds. Each entry holds the slot's lowest
/// count of weakened stripes so far, and when that count was first seen.
#[derive(Default)]
pub(in crate::repair) struct DeferredSlots(
    Mutex<BTreeMap<(PlacementGroupId, ShardIndex), (usize, Instant)>>,
);

impl DeferredSlots {
    pub(in crate::repair) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Records the current counts of weakened stripes, and returns the slots that must stay
    /// deferred.
    fn update_deferrals(
        &self,
        weakened_stripe_counts: &WeakenedStripeCounts,
        now: Instant,
    ) -> BTreeSet<(PlacementGroupId, ShardIndex)> {
        let mut deferrals = self.0.lock();
        deferrals.retain(|slot, _| weakened_stripe_counts.contains_key(slot));
        let update_and_keep_if_deferred =
            |(slot, stripe_count): (&(PlacementGroupId, ShardIndex), &usize)| {
                let (min_stripe_count, last_decreased_at) =
                    deferrals.entry(*slot).or_insert((*stripe_count, now));
                if *stripe_count < *min_stripe_count {
                    (*min_stripe_count, *last_decreased_at) = (*stripe_count, now);
                }
                (now.duration_since(*last_decreased_at) < STUCK_TIMEOUT.scaled()).then_some(*slot)
            };
        weakened_stripe_counts
            .iter()
            .filter_map(update_and_keep_if_deferred)
            .collect()
    }
}

impl RepairRound<'_> {
    /// Reports the moves of the assignment's slots as complete, except for `unfinished_slots`.
    /// Defers each slot whose completion would weaken a stripe. `unwritable_disks` holds the disks
    /// that are full or unhealthy.
    pub(super) async fn complete_slot_moves(
        &self,
        assignment: &RepairAssignment<'_>,
        unfinished_slots: &HashSet<(PlacementGroupId, ShardIndex)>,
        map_epoch: Epoch,
        unwritable_disks: &BTreeSet<DiskId>,
    ) -> Result<(), RoundError> {
        let finished_slots = assignment
            .moving_slots()
            .iter()
            .filter(|(slot, _)| !unfinished_slots.contains(slot));
        let mut remaining_slots: SlotDestinations = finished_slots
            .map(|(slot, disk_id)| (*slot, *disk_id))
            .collect();
        let deadline = Instant::now() + MISPLACED_WAIT_TIMEOUT.scaled();
        while !remaining_slots.is_empty() {
            let weakened_stripe_counts = self
                .count_weakened_stripes(&remaining_slots, unwritable_disks)
                .await?;
            let deferred_slots = self
                .worker
                .deferred_slots
                .update_deferrals(&weakened_stripe_counts, Instant::now());
            if deferred_slots.len() < weakened_stripe_counts.len() {
                let stuck_slot_count = weakened_stripe_counts.len() - deferred_slots.len();
                tracing::warn!(
                    slots = stuck_slot_count,
                    "marking placement group slots as repaired although some of their shards are \
                     not yet back on their assigned disks; the affected stripes have reduced \
                     fault tolerance"
                );
            }
            let (waiting_slots, slots_to_report): (SlotDestinations, SlotDestinations) =
                remaining_slots
                    .into_iter()
                    .partition(|(slot, _)| deferred_slots.contains(slot));
            self.report_slots_complete(&slots_to_report, map_epoch)
                .await?;
            remaining_slots = waiting_slots;
            if remaining_slots.is_empty() {
                break;
            }
            if Instant::now() >= deadline || assignment.has_new_losses(&self.worker.metadata.map())
            {
                tracing::info!(
                    slots = remaining_slots.len(),
                    "waiting for misplaced shards to return to their assigned disks before marking \
                     placement group slots as repaired"
                );
                break;
            }
            sleep(POLL_INTERVAL.scaled()).await;
        }
        Ok(())
    }

    /// Counts, for each slot, the stripes with misplaced shards that would lose fault tolerance if
    /// the slot were reported as complete.
    async fn count_weakened_stripes(
        &self,
        slots: &SlotDestinations,
        unwritable_disks: &BTreeSet<DiskId>,
    ) -> Result<WeakenedStripeCounts, RoundError> {
        let metadata = &self.worker.metadata;
        let map = metadata.refresh_map().await?;
        // Skip slots whose previous disks are lost: deferring such a slot would preserve no copy.
        let has_surviving_previous_disk =
            |(placement_group_id, index): &&(PlacementGroupId, ShardIndex)| {
                map.placement_group(*placement_group_id)
                    .is_some_and(|placement_group| {
                        map.disk_counted_for_redundancy(placement_group.slot(*index))
                            .is_some()
                    })
            };
        let deferrable_slots: BTreeSet<(PlacementGroupId, ShardIndex)> = slots
            .keys()
            .filter(has_surviving_previous_disk)
            .copied()
            .collect();
        let placement_group_ids: BTreeSet<PlacementGroupId> = deferrable_slots
            .iter()
            .map(|(placement_group_id, _)| *placement_group_id)
            .collect();
        let override_selectors_for_group = |placement_group_id| {
            ShardIndex::all()
                .map(move |index| StripeSelector::OverridesOfSlot(placement_group_id, index))
        };
        let mut row_scan = StripeRowScan::new(
            metadata,
            placement_group_ids
                .into_iter()
                .flat_map(override_selectors_for_group)
                .collect(),
            ScanFallback::WithOverrides,
        );
        let mut weakened_stripe_counts = WeakenedStripeCounts::new();
        while let Some(page) = row_scan.next_page().await? {
            for row in page {
                let affected_slots = row
                    .shards()
                    .map(|index| (row.group, index))
                    .filter(|slot| deferrable_slots.contains(slot));
                let weakened_slots = affected_slots.filter(|(_, index)| {
                    map.move_reduces_tolerance(&row, *index, |home_disk| {
                        !unwritable_disks.contains(&home_disk)
                    })
                });
                weakened_slots
                    .for_each(|slot| *weakened_stripe_counts.entry(slot).or_default() += 1);
            }
        }
        Ok(weakened_stripe_counts)
    }

    async fn report_slots_complete(
        &self,
        slots: &SlotDestinations,
        map_epoch: Epoch,
    ) -> Result<(), RoundError> {
        let mut slots_by_disk: BTreeMap<DiskId, Vec<(PlacementGroupId, ShardIndex)>> =
            BTreeMap::new();
        for (slot, disk_id) in slots {
            slots_by_disk.entry(*disk_id).or_default().push(*slot);
        }
        for (disk_id, disk_slots) in slots_by_disk {
            for slot_batch in disk_slots.chunks(SLOTS_PER_COMMAND_MAX) {
                let command = ClusterCommand::SlotsRepaired {
                    disk: disk_id,
                    epoch: map_epoch,
                    slots: slot_batch.to_vec(),
                };
                if let Err(error) = self.worker.metadata.cluster_command(command).await? {
                    tracing::warn!(target = %disk_id, %error, "the metadata service rejected the command to mark a disk's placement \
                         group slots as repaired");
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_is_deferred_only_while_progress_is_made() {
        let deferred_slots = DeferredSlots::default();
        let started_at = Instant::now();
        let half_timeout = STUCK_TIMEOUT.scaled() / 2;
        let slot = (PlacementGroupId(1), ShardIndex::new(3).unwrap());
        let is_deferred = |stripe_count: usize, elapsed_half_timeouts: u32| {
            let weakened_stripe_counts = WeakenedStripeCounts::from([(slot, stripe_count)]);
            !deferred_slots
                .update_deferrals(
                    &weakened_stripe_counts,
                    started_at + half_timeout * elapsed_half_timeouts,
                )
                .is_empty()
        };
        assert!(
            is_deferred(9, 0) && is_deferred(9, 1) && is_deferred(8, 2) && is_deferred(8, 3),
            "the slot should stay deferred while the number of weakened stripes decreases"
        );
        assert!(
            !is_deferred(8, 5) && !is_deferred(9, 6),
            "the deferral should end after too long without progress"
        );
        assert!(
            deferred_slots
                .update_deferrals(&WeakenedStripeCounts::new(), started_at)
                .is_empty()
        );
        assert!(is_deferred(8, 7), "a new deferral restarts the timer");
    }
}
