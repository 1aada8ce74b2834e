//! Ranks disks by load, so that filling a row of the placement table does not scan all disks for
//! each slot. A disk is *open* if it may get new slots.
//!
//! Invariant: [`DiskRanking::next`] returns either `None` or the disk that a full scan of the open
//! disks would choose. A full scan chooses the least crowded disk, whose failure domains hold the
//! fewest of the row's shards. Ties go to the least loaded disk, then to the disk with the lowest
//! *draw* (a hash of placement group and disk).

use crate::spread::{FailureDomains, ShardCounts};
use crate::{hash_combine, hash_numbers};
use std::collections::BTreeMap;
use tenfour_types::DiskId;

/// Approximate number of candidate disks selected per row. This is almost always enough to include
/// a disk from one of the least crowded racks.
const CANDIDATES_PER_ROW: usize = 64;

/// The open disks ordered by load, and the best candidates for the row that is being filled.
pub(crate) struct DiskRanking<'a> {
    domains: &'a FailureDomains,
    /// Each disk's id and index in `domains.disks`, grouped by load (slots per unit of weight).
    disks_by_load: BTreeMap<u128, Vec<(DiskId, u32)>>,
    /// Each disk's position within its list in `disks_by_load`.
    position_in_load_list: Vec<usize>,
    /// The best disks for the current row, in ascending order. Each entry is (load rank, draw, disk
    /// index). The least loaded disks have load rank 0.
    candidates: Vec<(u32, u64, u32)>,
}

impl<'a> DiskRanking<'a> {
    /// Ranks the open disks, given each disk's slot count.
    pub(crate) fn new(domains: &'a FailureDomains, slot_counts: &[u64]) -> Self {
        let position_in_load_list = vec![0; domains.disks.len()];
        let mut ranking = Self {
            domains,
            disks_by_load: BTreeMap::new(),
            position_in_load_list,
            candidates: Vec::with_capacity(2 * CANDIDATES_PER_ROW),
        };
        for (disk_index, slot_count) in slot_counts
            .iter()
            .enumerate()
            .filter(|(disk_index, _)| domains.disks[*disk_index].accepts_new_slots)
        {
            ranking.insert(disk_index, *slot_count);
        }
        ranking
    }

    fn insert(&mut self, disk_index: usize, slot_count: u64) {
        let disk = &self.domains.disks[disk_index];
        let same_load_disks = self
            .disks_by_load
            .entry(load_with_one_more_slot(slot_count, disk.weight))
            .or_default();
        self.position_in_load_list[disk_index] = same_load_disks.len();
        same_load_disks.push((disk.id, disk_index as u32));
    }

    /// Records that an open disk has gained one slot.
    pub(crate) fn record_added_slot(&mut self, disk_index: usize, previous_slot_count: u64) {
        let old_load =
            load_with_one_more_slot(previous_slot_count, self.domains.disks[disk_index].weight);
        if let Some(same_load_disks) = self.disks_by_load.get_mut(&old_load) {
            let position = self.position_in_load_list[disk_index];
            same_load_disks.swap_remove(position);
            if let Some((_, moved_disk_index)) = same_load_disks.get(position) {
                self.position_in_load_list[*moved_disk_index as usize] = position;
            }
            if same_load_disks.is_empty() {
                self.disks_by_load.remove(&old_load);
            }
        }
        self.insert(disk_index, previous_slot_count + 1);
    }

    /// Selects the candidate disks for the row of placement group `group_index`.
    pub(crate) fn select_candidates(&mut self, group_index: usize) {
        self.candidates.clear();
        let group_hash = hash_numbers(&[group_index as u64]);
        for (load_rank, same_load_disks) in (0..).zip(self.disks_by_load.values()) {
            let needed_count = CANDIDATES_PER_ROW.saturating_sub(self.candidates.len());
            // The draws are uniformly distributed hashes, so about `needed_count` of them fall
            // below this threshold.
            let max_draw = match same_load_disks.len() > needed_count {
                true => u64::MAX / same_load_disks.len() as u64 * needed_count as u64,
                false => u64::MAX,
            };
            let disks_with_draws = same_load_disks.iter().map(|&(disk_id, disk_index)| {
                (
                    load_rank,
                    hash_combine(group_hash, disk_id.0.into()),
                    disk_index,
                )
            });
            self.candidates
                .extend(disks_with_draws.filter(|(_, draw, _)| *draw <= max_draw));
            if same_load_disks.len() >= needed_count {
                break;
            }
        }
        self.candidates.sort_unstable();
    }

    /// Returns the best candidate disk on a host that the row does not use yet. `shard_counts`
    /// counts the row's shards per failure domain. `None` means that the caller must scan all disks.
    pub(crate) fn next(&self, shard_counts: &ShardCounts<'_>) -> Option<usize> {
        let min_crowding = shard_counts.min_crowding_on_unused_hosts()?;
        let mut disk_indexes = self
            .candidates
            .iter()
            .map(|(_, _, disk_index)| *disk_index as usize);
        disk_indexes.find(|disk_index| shard_counts.crowding(*disk_index) == min_crowding)
    }
}

/// Returns the load (slots per unit of weight) that a disk would have with one more slot, as a
/// fixed-point number with 64 fractional bits. Weights have 32 bits, so different loads never round
/// to the same value.
fn load_with_one_more_slot(slot_count: u64, weight: u64) -> u128 {
    (u128::from(slot_count + 1) << 64) / u128::from(weight)
}
