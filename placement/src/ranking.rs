//! Ranks disks by load, so that filling a row does not scan all disks for each slot. A disk is open
//! if it may get new slots.
//!
//! Invariant: [`Ranking::next`] returns either `None` or the same open disk as a full scan: the
//! least crowded, then the least loaded, then the disk with the lowest pseudo-random draw.

use crate::spread::{FailureDomains, ShardCounts};
use crate::{mix, mix_in};
use std::collections::BTreeMap;
use tenfour_types::DiskId;

/// Approximate number of candidates drawn per row. Large enough that they are rarely all in racks
/// that the row has already used enough.
const CANDIDATES_PER_ROW: usize = 64;

/// The open disks of a table by load, and the best candidates for the current row.
pub(crate) struct Ranking<'a> {
    domains: &'a FailureDomains,
    /// Disks and their dense indexes, keyed by slots per weight.
    by_load: BTreeMap<u128, Vec<(DiskId, u32)>>,
    /// Each disk's position in its `by_load` list.
    positions: Vec<usize>,
    /// The best disks for the current row, sorted, as (rank of load, draw, dense index).
    candidates: Vec<(u32, u64, u32)>,
}

impl<'a> Ranking<'a> {
    /// Ranks the open disks, given each disk's slot count.
    pub(crate) fn new(domains: &'a FailureDomains, slots: &[u64]) -> Self {
        let positions = vec![0; domains.disks.len()];
        let mut ranking = Self {
            domains,
            by_load: BTreeMap::new(),
            positions,
            candidates: Vec::with_capacity(2 * CANDIDATES_PER_ROW),
        };
        for (disk_index, slots) in slots
            .iter()
            .enumerate()
            .filter(|(disk_index, _)| domains.disks[*disk_index].is_open)
        {
            ranking.insert(disk_index, *slots);
        }
        ranking
    }

    fn insert(&mut self, disk_index: usize, slots: u64) {
        let disk = &self.domains.disks[disk_index];
        let same_load = self.by_load.entry(load(slots, disk.weight)).or_default();
        self.positions[disk_index] = same_load.len();
        same_load.push((disk.id, disk_index as u32));
    }

    /// Records that an open disk with `slots` slots has gained one.
    pub(crate) fn add_slot(&mut self, disk_index: usize, slots: u64) {
        let old_load = load(slots, self.domains.disks[disk_index].weight);
        if let Some(same_load) = self.by_load.get_mut(&old_load) {
            let position = self.positions[disk_index];
            same_load.swap_remove(position);
            if let Some((_, moved_index)) = same_load.get(position) {
                self.positions[*moved_index as usize] = position;
            }
            if same_load.is_empty() {
                self.by_load.remove(&old_load);
            }
        }
        self.insert(disk_index, slots + 1);
    }

    /// Draws the candidates for a row.
    pub(crate) fn draw_candidates(&mut self, group: usize) {
        self.candidates.clear();
        let group_hash = mix(&[group as u64]);
        for (load_rank, same_load) in (0..).zip(self.by_load.values()) {
            let needed_count = CANDIDATES_PER_ROW.saturating_sub(self.candidates.len());
            // Draws are uniform, so about `needed_count` of them fall below this threshold.
            let max_draw = match same_load.len() > needed_count {
                true => u64::MAX / same_load.len() as u64 * needed_count as u64,
                false => u64::MAX,
            };
            let draws = same_load
                .iter()
                .map(|&(id, disk_index)| (load_rank, mix_in(group_hash, id.0.into()), disk_index));
            self.candidates
                .extend(draws.filter(|(_, draw, _)| *draw <= max_draw));
            if same_load.len() >= needed_count {
                break;
            }
        }
        self.candidates.sort_unstable();
    }

    /// Returns the next disk for the row in `counts`, on a node that the row does not use yet.
    /// `None` means that a full scan is needed.
    pub(crate) fn next(&self, counts: &ShardCounts<'_>) -> Option<usize> {
        let min_crowding = counts.min_crowding_on_unused()?;
        let mut disk_indexes = self
            .candidates
            .iter()
            .map(|(_, _, disk_index)| *disk_index as usize);
        disk_indexes.find(|disk_index| counts.crowding(*disk_index) == min_crowding)
    }
}

/// Returns slots per weight after adding one slot, in fixed point. Weights have 32 bits, so
/// different loads never round to the same value.
fn load(slots: u64, weight: u64) -> u128 {
    (u128::from(slots + 1) << 64) / u128::from(weight)
}
