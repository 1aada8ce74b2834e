//! Reports moved slots as complete, unless that would reduce a stripe's fault tolerance.
//!
//! A stripe written while a node was down has several shards on one node. In a small cluster, a
//! slot may move to that node before those shards are back on their home disks, so that the node
//! holds more shards than the stripe can afford to lose. The slot therefore keeps its previous
//! holders until the misplaced shards are home. A round waits only briefly for that; the next round
//! checks again. An unrecoverable stripe stays misplaced forever, so a slot blocked only by such
//! stripes is eventually reported anyway.

use super::super::RoundError;
use super::super::assignment::Assignment;
use super::Round;
use crate::stripe_table::{RowScan, ScanFallback};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::index::StripeSelector;
use tenfour_types::{DiskId, Epoch, PlacementGroupId, Scaled, ShardIndex};
use tokio::time::{Instant, sleep};

/// Maximum number of slots per command.
const BATCH_SLOTS: usize = 1024;
/// Maximum wait for misplaced shards in one round.
const MISPLACED_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A slot is reported anyway once the number of stripes blocking it has not decreased for this
/// long.
const STUCK_TIMEOUT: Duration = Duration::from_secs(3600);

/// Slots of this node, with their disks.
type Slots = BTreeMap<(PlacementGroupId, ShardIndex), DiskId>;
/// For each slot, the number of stripes whose tolerance its completion would reduce.
type WeakenedStripes = BTreeMap<(PlacementGroupId, ShardIndex), usize>;

/// Deferred slots, kept between rounds: the lowest number of blocking stripes seen, and when it was
/// reached.
#[derive(Default)]
pub(in crate::repair) struct DeferredSlots(
    Mutex<BTreeMap<(PlacementGroupId, ShardIndex), (usize, Instant)>>,
);

impl DeferredSlots {
    pub(in crate::repair) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Returns the slots that must stay deferred.
    fn still_deferred(
        &self,
        weakened_stripes: &WeakenedStripes,
        now: Instant,
    ) -> BTreeSet<(PlacementGroupId, ShardIndex)> {
        let mut deferrals = self.0.lock();
        deferrals.retain(|slot, _| weakened_stripes.contains_key(slot));
        let is_deferred = |(slot, stripes): (&(PlacementGroupId, ShardIndex), &usize)| {
            let (min_stripes, improved_at) = deferrals.entry(*slot).or_insert((*stripes, now));
            if *stripes < *min_stripes {
                (*min_stripes, *improved_at) = (*stripes, now);
            }
            (now.duration_since(*improved_at) < STUCK_TIMEOUT.scaled()).then_some(*slot)
        };
        weakened_stripes.iter().filter_map(is_deferred).collect()
    }
}

impl Round<'_> {
    /// Reports the finished slots as complete. `full_disks` holds the disks with no free space.
    pub(super) async fn complete_slots(
        &self,
        assignment: &Assignment<'_>,
        unfinished_slots: &HashSet<(PlacementGroupId, ShardIndex)>,
        epoch: Epoch,
        full_disks: &BTreeSet<DiskId>,
    ) -> Result<(), RoundError> {
        let finished_slots = assignment
            .moving_slots()
            .iter()
            .filter(|(slot, _)| !unfinished_slots.contains(slot));
        let mut remaining_slots: Slots =
            finished_slots.map(|(slot, disk)| (*slot, *disk)).collect();
        let deadline = Instant::now() + MISPLACED_TIMEOUT.scaled();
        while !remaining_slots.is_empty() {
            let weakened_stripes = self
                .count_weakened_stripes(&remaining_slots, full_disks)
                .await?;
            let deferred_slots = self
                .worker
                .deferred_slots
                .still_deferred(&weakened_stripes, Instant::now());
            if deferred_slots.len() < weakened_stripes.len() {
                let stuck_slots = weakened_stripes.len() - deferred_slots.len();
                tracing::warn!(
                    slots = stuck_slots,
                    "marking slots as repaired although misplaced shards are not returning to \
                     their home disks"
                );
            }
            let (waiting_slots, complete_slots): (Slots, Slots) = remaining_slots
                .into_iter()
                .partition(|(slot, _)| deferred_slots.contains(slot));
            self.report_complete(&complete_slots, epoch).await?;
            remaining_slots = waiting_slots;
            if remaining_slots.is_empty() {
                break;
            }
            if Instant::now() >= deadline
                || assignment.has_uncovered_losses(&self.worker.metadata.map())
            {
                tracing::info!(
                    slots = remaining_slots.len(),
                    "waiting for misplaced shards to return to their home disks before marking \
                     slots as repaired"
                );
                break;
            }
            sleep(POLL_INTERVAL.scaled()).await;
        }
        Ok(())
    }

    /// Counts, per slot, the stripes with misplaced shards whose tolerance its completion would
    /// reduce.
    async fn count_weakened_stripes(
        &self,
        slots: &Slots,
        full_disks: &BTreeSet<DiskId>,
    ) -> Result<WeakenedStripes, RoundError> {
        let metadata = &self.worker.metadata;
        let map = metadata.refresh_map().await?;
        // If the previous holders are lost, deferring gains nothing.
        let has_sources = |(group, index): &&(PlacementGroupId, ShardIndex)| {
            map.placement_group(*group)
                .is_some_and(|row| map.guaranteed_holder(row.slot(*index)).is_some())
        };
        let moved_slots: BTreeSet<(PlacementGroupId, ShardIndex)> =
            slots.keys().filter(has_sources).copied().collect();
        let groups: BTreeSet<PlacementGroupId> =
            moved_slots.iter().map(|(group, _)| *group).collect();
        let group_selectors =
            |group| ShardIndex::all().map(move |index| StripeSelector::OverrideFrom(group, index));
        let mut rows = RowScan::new(
            metadata,
            groups.into_iter().flat_map(group_selectors).collect(),
            ScanFallback::Overridden,
        );
        let mut weakened_stripes = WeakenedStripes::new();
        while let Some(page) = rows.next_page().await? {
            for row in page {
                let affected_slots = row
                    .shards()
                    .map(|index| (row.group, index))
                    .filter(|slot| moved_slots.contains(slot));
                let weakened_slots = affected_slots.filter(|(_, index)| {
                    map.move_reduces_tolerance(&row, *index, |home| !full_disks.contains(&home))
                });
                weakened_slots.for_each(|slot| *weakened_stripes.entry(slot).or_default() += 1);
            }
        }
        Ok(weakened_stripes)
    }

    async fn report_complete(&self, slots: &Slots, epoch: Epoch) -> Result<(), RoundError> {
        let mut slots_by_disk: BTreeMap<DiskId, Vec<(PlacementGroupId, ShardIndex)>> =
            BTreeMap::new();
        for (slot, disk) in slots {
            slots_by_disk.entry(*disk).or_default().push(*slot);
        }
        for (disk, slots) in slots_by_disk {
            for slots in slots.chunks(BATCH_SLOTS) {
                let command = ClusterCommand::SlotsRepaired {
                    disk,
                    epoch,
                    slots: slots.to_vec(),
                };
                if let Err(error) = self.worker.metadata.cluster_command(command).await? {
                    tracing::warn!(target = %disk, refusal = %error, "failed to mark slots as repaired");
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
        let (deferred_slots, started, half_timeout) = (
            DeferredSlots::default(),
            Instant::now(),
            STUCK_TIMEOUT.scaled() / 2,
        );
        let slot = (PlacementGroupId(1), ShardIndex::new(3).unwrap());
        let is_deferred = |stripes: usize, half_timeouts: u32| {
            let weakened_stripes = WeakenedStripes::from([(slot, stripes)]);
            !deferred_slots
                .still_deferred(&weakened_stripes, started + half_timeout * half_timeouts)
                .is_empty()
        };
        assert!(
            is_deferred(9, 0) && is_deferred(9, 1) && is_deferred(8, 2) && is_deferred(8, 3),
            "the count is still decreasing"
        );
        assert!(
            !is_deferred(8, 5) && !is_deferred(9, 6),
            "no progress for too long"
        );
        assert!(
            deferred_slots
                .still_deferred(&WeakenedStripes::new(), started)
                .is_empty()
        );
        assert!(is_deferred(8, 7), "a new deferral restarts the timer");
    }
}
