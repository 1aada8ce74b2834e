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
use crate::stripe_table::{Fallback, RowScan};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::index::StripeSelector;
use tenfour_types::{Epoch, GroupId, Scaled, ShardIndex, TargetId};
use tokio::time::{Instant, sleep};

/// Maximum number of slots per command.
const BATCH_SLOTS: usize = 1024;
/// Maximum wait for misplaced shards in one round.
const MISPLACED_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A slot is reported anyway once the number of stripes blocking it has not decreased for this
/// long.
const STUCK_AFTER: Duration = Duration::from_secs(3600);

/// Slots of this node, with their disks.
type Slots = BTreeMap<(GroupId, ShardIndex), TargetId>;
/// For each slot, the number of stripes whose tolerance its completion would reduce.
type WeakenedStripes = BTreeMap<(GroupId, ShardIndex), usize>;

/// Deferred slots, kept between rounds: the lowest number of blocking stripes seen, and when it was
/// reached.
#[derive(Default)]
pub(in crate::repair) struct DeferredSlots(
    Mutex<BTreeMap<(GroupId, ShardIndex), (usize, Instant)>>,
);

impl DeferredSlots {
    pub(in crate::repair) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Returns the slots that must stay deferred.
    fn still_deferred(
        &self,
        weakened: &WeakenedStripes,
        now: Instant,
    ) -> BTreeSet<(GroupId, ShardIndex)> {
        let mut waiting = self.0.lock();
        waiting.retain(|slot, _| weakened.contains_key(slot));
        let is_deferred = |(slot, stripes): (&(GroupId, ShardIndex), &usize)| {
            let (fewest, improved_at) = waiting.entry(*slot).or_insert((*stripes, now));
            if *stripes < *fewest {
                (*fewest, *improved_at) = (*stripes, now);
            }
            (now.duration_since(*improved_at) < STUCK_AFTER.scaled()).then_some(*slot)
        };
        weakened.iter().filter_map(is_deferred).collect()
    }
}

impl Round<'_> {
    /// Reports the finished slots as complete. `full_disks` holds the disks with no free space.
    pub(super) async fn complete_slots(
        &self,
        assignment: &Assignment<'_>,
        unfinished: &HashSet<(GroupId, ShardIndex)>,
        epoch: Epoch,
        full: &BTreeSet<TargetId>,
    ) -> Result<(), RoundError> {
        let finished = assignment
            .moving()
            .iter()
            .filter(|(slot, _)| !unfinished.contains(slot));
        let mut remaining: Slots = finished.map(|(slot, target)| (*slot, *target)).collect();
        let deadline = Instant::now() + MISPLACED_TIMEOUT.scaled();
        while !remaining.is_empty() {
            let weakened = self.weakened_stripes(&remaining, full).await?;
            let deferred = self
                .worker
                .deferred_slots
                .still_deferred(&weakened, Instant::now());
            if deferred.len() < weakened.len() {
                let slots = weakened.len() - deferred.len();
                tracing::warn!(
                    slots,
                    "marking slots as repaired although misplaced shards are not returning to \
                     their home disks"
                );
            }
            let (waiting, complete): (Slots, Slots) = remaining
                .into_iter()
                .partition(|(slot, _)| deferred.contains(slot));
            self.report_complete(&complete, epoch).await?;
            remaining = waiting;
            if remaining.is_empty() {
                break;
            }
            if Instant::now() >= deadline
                || assignment.has_uncovered_losses(&self.worker.metadata.map())
            {
                tracing::info!(
                    slots = remaining.len(),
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
    async fn weakened_stripes(
        &self,
        slots: &Slots,
        full: &BTreeSet<TargetId>,
    ) -> Result<WeakenedStripes, RoundError> {
        let metadata = &self.worker.metadata;
        let map = metadata.refresh_map().await?;
        // If the previous holders are lost, deferring gains nothing.
        let has_sources = |(group, index): &&(GroupId, ShardIndex)| {
            map.row(*group)
                .is_some_and(|row| map.guaranteed_holder(row.slot(*index)).is_some())
        };
        let moved: BTreeSet<(GroupId, ShardIndex)> =
            slots.keys().filter(has_sources).copied().collect();
        let groups: BTreeSet<GroupId> = moved.iter().map(|(group, _)| *group).collect();
        let group_selectors =
            |group| ShardIndex::all().map(move |index| StripeSelector::OverrideFrom(group, index));
        let mut rows = RowScan::new(
            metadata,
            groups.into_iter().flat_map(group_selectors).collect(),
            Fallback::Overridden,
        );
        let mut weakened = WeakenedStripes::new();
        while let Some(page) = rows.next().await? {
            for row in page {
                let affected = ShardIndex::all()
                    .map(|index| (row.group, index))
                    .filter(|slot| moved.contains(slot));
                let narrowed = affected.filter(|(_, index)| {
                    map.move_reduces_tolerance(&row, *index, |home| !full.contains(&home))
                });
                narrowed.for_each(|slot| *weakened.entry(slot).or_default() += 1);
            }
        }
        Ok(weakened)
    }

    async fn report_complete(&self, slots: &Slots, epoch: Epoch) -> Result<(), RoundError> {
        let mut complete: BTreeMap<TargetId, Vec<(GroupId, ShardIndex)>> = BTreeMap::new();
        for (slot, target) in slots {
            complete.entry(*target).or_default().push(*slot);
        }
        for (target, slots) in complete {
            for slots in slots.chunks(BATCH_SLOTS) {
                let command = ClusterCommand::SlotsRepaired {
                    target,
                    epoch,
                    slots: slots.to_vec(),
                };
                if let Err(error) = self.worker.metadata.cluster(command).await? {
                    tracing::warn!(%target, refusal = %error, "failed to mark slots as repaired");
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
        let (waiting, started, half) = (
            DeferredSlots::default(),
            Instant::now(),
            STUCK_AFTER.scaled() / 2,
        );
        let slot = (GroupId(1), ShardIndex::new(3).unwrap());
        let is_deferred = |stripes: usize, halves: u32| {
            let weakened = WeakenedStripes::from([(slot, stripes)]);
            !waiting
                .still_deferred(&weakened, started + half * halves)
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
            waiting
                .still_deferred(&WeakenedStripes::new(), started)
                .is_empty()
        );
        assert!(is_deferred(8, 7), "a new deferral restarts the timer");
    }
}
