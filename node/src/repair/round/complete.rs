//! When a slot that has moved here is called whole: not while that would narrow a stripe.
//!
//! A stripe that was stored while a node was away has some of its shards beside others'. Where there are few nodes, a slot may move to one of these
//! before they are home, and that node has more of the stripe then than can be lost. So the slot keeps what held its shards before until
//! the misplaced ones are home, which takes their nodes a moment. Longer than that nothing waits here: the next round looks again. A stripe that
//! cannot be rebuilt any more has misplaced shards for good: a slot that only such stripes keep is called whole after a while.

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

/// Slots that are said to be whole in one command.
const BATCH_SLOTS: usize = 1024;
/// Misplaced shards are waited for so long, and looked for so often.
const MISPLACED_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// When the stripes that keep a slot have not become fewer for so long, it is called whole in spite of them.
const STUCK_AFTER: Duration = Duration::from_secs(3600);

/// Slots of this node, with their targets.
type Slots = BTreeMap<(GroupId, ShardIndex), TargetId>;
/// How many stripes would be narrower by a slot that is called whole.
type WeakenedStripes = BTreeMap<(GroupId, ShardIndex), usize>;

/// The slots that are not called whole yet, from round to round: the fewest stripes that kept each, and since when there are no fewer.
#[derive(Default)]
pub(in crate::repair) struct DeferredSlots(Mutex<BTreeMap<(GroupId, ShardIndex), (usize, Instant)>>);

impl DeferredSlots {
    /// Nothing moves here any more.
    pub(in crate::repair) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Which of the slots wait on.
    fn still_deferred(&self, weakened: &WeakenedStripes, now: Instant) -> BTreeSet<(GroupId, ShardIndex)> {
        let mut waiting = self.0.lock();
        waiting.retain(|slot, _| weakened.contains_key(slot));
        let is_deferred = |(slot, stripes): (&(GroupId, ShardIndex), &usize)| {
            let (fewest, since) = waiting.entry(*slot).or_insert((*stripes, now));
            if *stripes < *fewest {
                (*fewest, *since) = (*stripes, now);
            }
            (now.duration_since(*since) < STUCK_AFTER.scaled()).then_some(*slot)
        };
        weakened.iter().filter_map(is_deferred).collect()
    }
}

impl Round<'_> {
    /// Says which slots are whole. `full` are the targets that take no shard.
    pub(super) async fn complete_slots(
        &self,
        assignment: &Assignment<'_>,
        unfinished: &HashSet<(GroupId, ShardIndex)>,
        epoch: Epoch,
        full: &BTreeSet<TargetId>,
    ) -> Result<(), RoundError> {
        let finished = assignment.moving().iter().filter(|(slot, _)| !unfinished.contains(slot));
        let mut left: Slots = finished.map(|(slot, target)| (*slot, *target)).collect();
        let end = Instant::now() + MISPLACED_TIMEOUT.scaled();
        while !left.is_empty() {
            let weakened = self.weakened_stripes(&left, full).await?;
            let deferred = self.worker.deferred_slots.still_deferred(&weakened, Instant::now());
            if deferred.len() < weakened.len() {
                let slots = weakened.len() - deferred.len();
                tracing::warn!(
                    slots,
                    "marking slots as repaired although misplaced shards are not returning to their home disks"
                );
            }
            let (waiting, complete): (Slots, Slots) =
                left.into_iter().partition(|(slot, _)| deferred.contains(slot));
            self.report_complete(&complete, epoch).await?;
            left = waiting;
            if left.is_empty() {
                break;
            }
            if Instant::now() >= end || assignment.misses_losses_in(&self.worker.metadata.map()) {
                tracing::info!(
                    slots = left.len(),
                    "waiting for misplaced shards to return to their home disks before marking slots as repaired"
                );
                break;
            }
            sleep(POLL_INTERVAL.scaled()).await;
        }
        Ok(())
    }

    /// Those of the slots that stripes with misplaced shards would be narrower by.
    async fn weakened_stripes(
        &self,
        slots: &Slots,
        full: &BTreeSet<TargetId>,
    ) -> Result<WeakenedStripes, RoundError> {
        let metadata = &self.worker.metadata;
        let map = metadata.refresh_map().await?;
        // Where what held the shards before is lost, there is nothing to keep.
        let has_sources = |(group, index): &&(GroupId, ShardIndex)| {
            map.row(*group).is_some_and(|row| map.guaranteed_holder(row.slot(*index)).is_some())
        };
        let moved: BTreeSet<(GroupId, ShardIndex)> = slots.keys().filter(has_sources).copied().collect();
        let groups: BTreeSet<GroupId> = moved.iter().map(|(group, _)| *group).collect();
        let of_group = |group| ShardIndex::all().map(move |index| StripeSelector::OverrideFrom(group, index));
        let mut rows =
            RowScan::new(metadata, groups.into_iter().flat_map(of_group).collect(), Fallback::Overridden);
        let mut weakened = WeakenedStripes::new();
        while let Some(page) = rows.next().await? {
            for row in page {
                let affected =
                    ShardIndex::all().map(|index| (row.group, index)).filter(|slot| moved.contains(slot));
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
                let command = ClusterCommand::SlotsRepaired { target, epoch, slots: slots.to_vec() };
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
        let (waiting, started, half) = (DeferredSlots::default(), Instant::now(), STUCK_AFTER.scaled() / 2);
        let slot = (GroupId(1), ShardIndex::new(3).unwrap());
        let waits = |stripes: usize, halves: u32| {
            let weakened = WeakenedStripes::from([(slot, stripes)]);
            !waiting.still_deferred(&weakened, started + half * halves).is_empty()
        };
        assert!(waits(9, 0) && waits(9, 1) && waits(8, 2) && waits(8, 3), "the count is still decreasing");
        assert!(!waits(8, 5) && !waits(9, 6), "no progress for too long");
        assert!(waiting.still_deferred(&WeakenedStripes::new(), started).is_empty());
        assert!(waits(8, 7), "a new deferral restarts the timer");
    }
}
