//! The work of a round by slot, and its division into *batches* when it does not fit on the disks.
//!
//! Stripes are repaired in id order, so all slots of a batch fill evenly. A disk that ran out of
//! space during a batch would hold a part of each. Those parts restore no tolerance and complete no
//! move, so the copies on the slots' previous disks stay too, and two disks can each wait for the
//! space that the other would free. A batch therefore takes only as many slots as fit.

use crate::repair::assignment::ShardToRepair;
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::record::record_bytes;
use tenfour_types::{DiskId, PlacementGroupId, ShardIndex, StripeRow};

/// Each batch scans the stripe table. The last one takes all slots that are left.
const BATCHES_MAX: usize = 8;
/// A batch leaves `1 / MARGIN_DIVISOR` of a disk's free space to clients' writes in the meantime.
const MARGIN_DIVISOR: u64 = 4;

pub(super) type SlotKey = (PlacementGroupId, ShardIndex);

#[derive(Default)]
pub(in crate::repair) struct Backlog {
    slots: BTreeMap<SlotKey, SlotBacklog>,
    urgency_ranks: BTreeSet<usize>,
    shard_count: u64,
    batch_count: usize,
}

struct SlotBacklog {
    home_disk: DiskId,
    /// The rank of the slot's most urgent stripe.
    urgency_rank: usize,
    /// Includes the shards that an earlier round has stored.
    bytes: u64,
}

impl Backlog {
    pub(in crate::repair) fn add(
        &mut self,
        row: &StripeRow,
        shards: &[ShardToRepair],
        urgency_rank: usize,
    ) {
        self.shard_count += shards.len() as u64;
        self.urgency_ranks.insert(urgency_rank);
        for shard in shards {
            let empty_slot = SlotBacklog {
                home_disk: shard.home_disk,
                urgency_rank,
                bytes: 0,
            };
            let slot = self
                .slots
                .entry((row.group, shard.index))
                .or_insert(empty_slot);
            slot.urgency_rank = slot.urgency_rank.min(urgency_rank);
            slot.bytes += record_bytes(row.shard_bytes()) as u64;
        }
    }

    pub(in crate::repair) fn shard_count(&self) -> u64 {
        self.shard_count
    }

    pub(super) fn urgency_ranks(&self) -> &BTreeSet<usize> {
        &self.urgency_ranks
    }

    /// Returns the slots that no batch has taken yet.
    pub(super) fn waiting_slots(&self) -> impl Iterator<Item = SlotKey> {
        self.slots.keys().copied()
    }

    /// Removes and returns the most urgent slots that fit, and at least one for each disk. A full
    /// disk gets all its slots, since they may be whole already.
    pub(super) fn take_batch(&mut self, free_bytes_of: impl Fn(DiskId) -> u64) -> Vec<SlotKey> {
        self.batch_count += 1;
        let is_last_batch = self.batch_count >= BATCHES_MAX;
        let mut slots: Vec<_> = self.slots.iter().collect();
        slots.sort_by_key(|(_, slot)| slot.urgency_rank);
        let mut free_and_taken_bytes: BTreeMap<DiskId, (u64, u64)> = BTreeMap::new();
        let mut batch = Vec::new();
        for (key, slot) in slots {
            let (free_bytes, taken_bytes) = free_and_taken_bytes
                .entry(slot.home_disk)
                .or_insert_with(|| (free_bytes_of(slot.home_disk), 0));
            let fits = *taken_bytes + slot.bytes <= *free_bytes - *free_bytes / MARGIN_DIVISOR;
            if fits || is_last_batch || *taken_bytes == 0 || *free_bytes == 0 {
                *taken_bytes += slot.bytes;
                batch.push(*key);
            }
        }
        for key in &batch {
            self.slots.remove(key);
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::fixtures::sample_stripe;

    /// Placement groups 0 to 19 each have one shard for disk 1. The last group is the most urgent.
    fn backlog_of_twenty_slots() -> Backlog {
        let mut backlog = Backlog::default();
        for group in 0..20 {
            let row = StripeRow {
                group: PlacementGroupId(group),
                ..sample_stripe(group.into())
            };
            let shard = ShardToRepair {
                index: ShardIndex::new(0).unwrap(),
                home_disk: DiskId(1),
                override_disk: None,
            };
            backlog.add(&row, &[shard], if group == 19 { 1 } else { 2 });
        }
        backlog
    }

    fn take_groups(backlog: &mut Backlog, free_slot_count: u64) -> Vec<u32> {
        let slot_bytes = record_bytes(sample_stripe(0).shard_bytes()) as u64;
        let batch = backlog.take_batch(|_| free_slot_count * slot_bytes);
        batch.into_iter().map(|(group, _)| group.0).collect()
    }

    #[test]
    fn backlog_that_fits_is_one_batch() {
        assert_eq!(take_groups(&mut backlog_of_twenty_slots(), 28).len(), 20);
    }

    #[test]
    fn short_space_goes_to_whole_slots_in_order_of_urgency() {
        let mut backlog = backlog_of_twenty_slots();
        assert_eq!(take_groups(&mut backlog, 4), [19, 0, 1]);
        assert_eq!(take_groups(&mut backlog, 1), [2]);
        assert_eq!(take_groups(&mut backlog, 0).len(), 16);
        assert_eq!(backlog.waiting_slots().count(), 0);
    }

    #[test]
    fn number_of_batches_is_limited() {
        let mut backlog = backlog_of_twenty_slots();
        for _ in 1..BATCHES_MAX {
            assert_eq!(take_groups(&mut backlog, 1).len(), 1);
        }
        assert_eq!(take_groups(&mut backlog, 1).len(), 21 - BATCHES_MAX);
    }
}
