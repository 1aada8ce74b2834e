//! Estimates how many more slots each disk can take.
//!
//! Nobody reports the size of a slot, so every slot counts with the cluster's mean. A slot that
//! turns out larger blocks its disk, and [`super::relief`] corrects the estimate's error.

use crate::map::ClusterMap;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::DiskId;

/// For each time that a disk was blocked, moves for balance or width leave `1 / HYSTERESIS_DIVISOR`
/// of it free. Otherwise the slot that did not fit would move back and forth forever.
const HYSTERESIS_DIVISOR: u64 = 64;
/// A disk's history is forgotten once `1 / RECOVERED_FREE_DIVISOR` of it is free.
const RECOVERED_FREE_DIVISOR: u64 = 4;

/// A disk's space, as its node reports it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskUsage {
    pub used_bytes: u64,
    pub capacity_bytes: u64,
    /// Whether the disk is full although repair has more shards for it.
    pub is_blocked: bool,
}

/// The disks that have been blocked.
#[derive(Default, Debug)]
pub(super) struct BlockedHistory(BTreeMap<DiskId, DiskHistory>);

#[derive(Default, Debug)]
struct DiskHistory {
    /// The highest usage since the disk was first blocked. This is its real capacity, which is below
    /// the reported one by the garbage that compaction cannot free.
    limit_bytes: u64,
    blocked_count: u64,
    is_blocked: bool,
}

impl BlockedHistory {
    pub(super) fn record(&mut self, usage: &BTreeMap<DiskId, DiskUsage>) {
        for (&disk_id, disk) in usage {
            let free_bytes = disk.capacity_bytes.saturating_sub(disk.used_bytes);
            if free_bytes > disk.capacity_bytes / RECOVERED_FREE_DIVISOR {
                self.0.remove(&disk_id);
            } else if disk.is_blocked || self.0.contains_key(&disk_id) {
                let history = self.0.entry(disk_id).or_default();
                history.limit_bytes = history.limit_bytes.max(disk.used_bytes);
                history.blocked_count += u64::from(disk.is_blocked && !history.is_blocked);
                history.is_blocked = disk.is_blocked;
            }
        }
    }
}

/// The space that is left on each disk once the moves in progress have finished. A disk without a
/// report has unlimited space.
#[derive(Default)]
pub(super) struct FreeSpace {
    pub(super) mean_slot_bytes: u64,
    pub(super) has_delayed_a_move: bool,
    free_bytes: BTreeMap<DiskId, u64>,
    hysteresis_bytes: BTreeMap<DiskId, u64>,
    disks_by_free_bytes: BTreeSet<(Reverse<u64>, DiskId)>,
}

impl FreeSpace {
    pub(super) fn new(
        map: &ClusterMap,
        usage: &BTreeMap<DiskId, DiskUsage>,
        history: &BlockedHistory,
    ) -> Self {
        let shape = map.shape();
        let mut reported_slot_count = 0;
        let mut incoming_slot_counts: BTreeMap<DiskId, u64> = BTreeMap::new();
        for group in &map.groups {
            for slot in shape.shards().map(|index| group.slot(index)) {
                // The shards of a lost slot are not part of any disk's usage yet.
                let is_reported = usage.contains_key(slot.sources.last().unwrap_or(&slot.disk));
                reported_slot_count += u64::from(is_reported);
                if !slot.sources.is_empty() {
                    *incoming_slot_counts.entry(slot.disk).or_default() += 1;
                }
            }
        }
        let used_bytes = usage.values().map(|disk| disk.used_bytes);
        let mean_slot_bytes = used_bytes.fold(0, u64::saturating_add) / reported_slot_count.max(1);
        let mut space = Self {
            mean_slot_bytes,
            ..Self::default()
        };
        for (&disk_id, disk) in usage {
            let mut capacity_bytes = disk.capacity_bytes;
            if let Some(history) = history.0.get(&disk_id) {
                capacity_bytes = capacity_bytes.min(history.limit_bytes);
                let step_bytes = mean_slot_bytes.max(capacity_bytes / HYSTERESIS_DIVISOR);
                let hysteresis_bytes = step_bytes.saturating_mul(history.blocked_count);
                space.hysteresis_bytes.insert(disk_id, hysteresis_bytes);
            }
            // Counts the shards twice that have already arrived, until their slot is whole.
            let incoming_slot_count = incoming_slot_counts.get(&disk_id).copied().unwrap_or(0);
            let free_bytes = capacity_bytes
                .saturating_sub(disk.used_bytes)
                .saturating_sub(incoming_slot_count.saturating_mul(mean_slot_bytes));
            space.free_bytes.insert(disk_id, free_bytes);
            if map.accepts_substitute_shards(disk_id) {
                space
                    .disks_by_free_bytes
                    .insert((Reverse(free_bytes), disk_id));
            }
        }
        space
    }

    pub(super) fn free_bytes(&self, disk_id: DiskId) -> u64 {
        self.free_bytes.get(&disk_id).copied().unwrap_or(u64::MAX)
    }

    fn fits_slots(&self, free_bytes: u64, slot_count: usize) -> bool {
        free_bytes > 0 && free_bytes >= self.mean_slot_bytes.saturating_mul(slot_count as u64)
    }

    /// Whether a disk can take slots that could also stay where they are.
    pub(super) fn accepts_optional_slots(&self, disk_id: DiskId, slot_count: usize) -> bool {
        let hysteresis_bytes = self.hysteresis_bytes.get(&disk_id).copied().unwrap_or(0);
        let free_bytes = self.free_bytes(disk_id).saturating_sub(hysteresis_bytes);
        self.fits_slots(free_bytes, slot_count)
    }

    /// Returns the usable disks that have space for a slot, emptiest first.
    pub(super) fn destinations(&self) -> impl Iterator<Item = DiskId> + '_ {
        self.disks_by_free_bytes
            .iter()
            .take_while(|(Reverse(free_bytes), _)| self.fits_slots(*free_bytes, 1))
            .map(|(_, disk_id)| *disk_id)
    }

    pub(super) fn add_incoming_slot(&mut self, disk_id: DiskId) {
        let Some(free_bytes) = self.free_bytes.get_mut(&disk_id) else {
            return;
        };
        let was_destination = self
            .disks_by_free_bytes
            .remove(&(Reverse(*free_bytes), disk_id));
        *free_bytes = free_bytes.saturating_sub(self.mean_slot_bytes);
        if was_destination {
            self.disks_by_free_bytes
                .insert((Reverse(*free_bytes), disk_id));
        }
    }
}
