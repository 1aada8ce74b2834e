//! Plans the placement table, and updates it when disks are added or removed. The table has one
//! *row* of slots per placement group.
//!
//! An initial plan and an update use the same steps. In an initial plan all slots are vacant. In an
//! update, only the slots of removed disks are vacant.
//!
//! 1. *Fill*: each vacant slot gets the least crowded disk, which is the disk whose failure
//!    domains hold the fewest of the row's slots. Ties go to the least loaded disk, which has the
//!    fewest slots per unit of weight. Remaining ties go to the disk with the lowest *draw*, a hash
//!    of placement group and disk.
//! 2. *Widen*: slots move until each row is as wide as possible. A row is *wider* the more evenly
//!    it is spread over hosts, nodes, racks and disks.
//! 3. *Balance*: slots move from more loaded to less loaded disks without narrowing any row. If no
//!    single move is possible, a short chain of moves through other disks is used.
//! 4. *Arrange*: stripes with fewer than 10 data shards (*shortened* stripes) use only some slots
//!    of a row. Disks are swapped within each row, so that the slots in use get the most widely
//!    spread disks.
//!
//! Draws work like rendezvous hashing. They make each disk share rows with many other disks, so
//! that rebuilding one disk spreads its reads over many.
//!
//! A row's width takes priority over balancing the load. Movement is minimal: a slot keeps its disk
//! unless one of these steps needs to change it.

use crate::hash_numbers;
use crate::map::{ClusterMap, PlacementGroup, Slot};
use crate::ranking::DiskRanking;
use crate::spread::{Crowding, FailureDomains, ShardCounts};
use std::cmp::Ordering;
use std::collections::BTreeSet;
use tenfour_types::limits::{DATA_SHARDS, TOTAL_SHARDS};
use tenfour_types::{DiskId, Shape, ShardIndex};

/// Once a slot has this many previous disks ([`Slot::sources`]), it no longer moves just to improve
/// balance.
const PREVIOUS_DISKS_BEFORE_PINNING: usize = 4;
/// Loads within 1/16 of each other count as balanced. Racks of unequal size restrict which disks
/// can exchange slots, so exact balance can take nearly 50% more moves.
const BALANCE_MARGIN_DIVISOR: u64 = 16;
/// Maximum length of a chain of slot moves that takes load off one disk.
const MOVE_CHAIN_LENGTH_MAX: usize = 3;
/// Maximum number of balancing rounds. Typically the second round moves few slots, and the last
/// moves none.
const BALANCE_ROUNDS_MAX: usize = 4;
const VACANT_SLOT: u32 = u32::MAX;
const NO_GAIN: [i32; 4] = [0; 4];

/// Plans the placement groups of a new cluster. Returns no groups if no disk can take slots.
///
/// For any number of nodes, every group is spread as widely as possible. Within that constraint,
/// disks get slots in proportion to their weights.
pub fn plan(map: &ClusterMap, group_count: usize) -> Vec<PlacementGroup> {
    let domains = FailureDomains::for_eligible_disks(map);
    if domains.disks.is_empty() {
        return Vec::new();
    }
    let table = PlacementTable::fill_widen_and_balance(
        &domains,
        vec![[VACANT_SLOT; TOTAL_SHARDS]; group_count],
        vec![[true; TOTAL_SHARDS]; group_count],
        map.shape(),
    );
    let make_slot = |&disk_index: &u32| Slot {
        disk: domains.disks[disk_index as usize].id,
        sources: Vec::new(),
    };
    table
        .rows
        .iter()
        .map(|row| PlacementGroup {
            slots: row.each_ref().map(make_slot),
        })
        .collect()
}

/// Returns the placement groups after disks were added, removed or reweighted. The result is as
/// widely spread and as balanced as a new plan, with close to minimal movement.
///
/// If the added or removed disk or node has N slots, at most 1.3 N slots move. The exception is a
/// cluster with racks of unequal size, where the shares of other disks may have to change too and
/// about 1.5 N slots move. A moved slot records its previous disks, which may still hold its shards
/// ([`Slot::sources`]).
///
/// If no disk can take slots, the groups are unchanged.
pub fn rebalance(old_groups: &[PlacementGroup], map: &ClusterMap) -> Vec<PlacementGroup> {
    let domains = FailureDomains::for_eligible_disks(map);
    if domains.disks.is_empty() {
        return old_groups.to_vec();
    }
    let index_of_slot_disk = |slot: &Slot| {
        domains
            .disk_index_of(slot.disk)
            .map_or(VACANT_SLOT, |disk_index| disk_index as u32)
    };
    let rows = old_groups
        .iter()
        .map(|group| group.slots.each_ref().map(index_of_slot_disk))
        .collect();
    let may_move_for_balance: Vec<_> = old_groups
        .iter()
        .map(|group| {
            group
                .slots
                .each_ref()
                .map(|slot| slot.sources.len() < PREVIOUS_DISKS_BEFORE_PINNING)
        })
        .collect();
    groups_from_table(
        old_groups,
        &PlacementTable::fill_widen_and_balance(&domains, rows, may_move_for_balance, map.shape()),
        map,
    )
}

/// Returns the placement groups after disks were lost or nodes were marked out. Only the slots of
/// the affected disks move. Those slots all move at once, to the disks that keep each group most
/// widely spread. Rebalancing follows later, step by step ([`crate::next_moves`]).
///
/// If no disk can take slots, the groups are unchanged.
pub fn reassign_lost_slots(old_groups: &[PlacementGroup], map: &ClusterMap) -> Vec<PlacementGroup> {
    let domains = FailureDomains::for_in_service_disks(map);
    if !domains.disks.iter().any(|disk| disk.accepts_new_slots) {
        return old_groups.to_vec();
    }
    let index_of_slot_disk = |slot: &Slot| {
        domains
            .disk_index_of(slot.disk)
            .map_or(VACANT_SLOT, |disk_index| disk_index as u32)
    };
    let rows = old_groups
        .iter()
        .map(|group| group.slots.each_ref().map(index_of_slot_disk))
        .collect();
    let mut table = PlacementTable::new(&domains, rows, Vec::new());
    table.fill_vacant_slots();
    let shape = map.shape();
    for group_index in 0..old_groups.len() {
        if table.rows[group_index] != table.initial_rows[group_index] {
            table.arrange_for_shortened_stripes(group_index, shape);
        }
    }
    groups_from_table(old_groups, &table, map)
}

fn groups_from_table(
    old_groups: &[PlacementGroup],
    table: &PlacementTable<'_>,
    map: &ClusterMap,
) -> Vec<PlacementGroup> {
    let updated_group = |(old_group, row): (&PlacementGroup, &[u32; TOTAL_SHARDS])| {
        let updated_slot = |shard_index: usize| {
            slot_after_move(
                &old_group.slots[shard_index],
                table.domains.disks[row[shard_index] as usize].id,
                map,
            )
        };
        PlacementGroup {
            slots: std::array::from_fn(updated_slot),
        }
    };
    old_groups
        .iter()
        .zip(&table.rows)
        .map(updated_group)
        .collect()
}

/// Returns the slot after a move to `disk`, with the old disk added to its previous disks
/// ([`Slot::sources`]). Even lost disks are kept in that list, because an empty list would mean
/// that all the slot's shards are already on `disk`.
pub(crate) fn slot_after_move(old_slot: &Slot, disk: DiskId, map: &ClusterMap) -> Slot {
    if old_slot.disk == disk {
        return old_slot.clone();
    }
    let mut seen_disks = BTreeSet::from([disk]);
    let previous_disks = std::iter::once(old_slot.disk).chain(old_slot.sources.iter().copied());
    let known_disks = previous_disks.filter(|id| map.disks.contains_key(id));
    Slot {
        disk,
        sources: known_disks.filter(|&id| seen_disks.insert(id)).collect(),
    }
}

/// A placement table under construction, with one row per placement group. Disks are represented by
/// their indexes in `domains.disks`.
struct PlacementTable<'a> {
    domains: &'a FailureDomains,
    rows: Vec<[u32; TOTAL_SHARDS]>,
    /// The rows before planning. They show which slots this plan already moves. Such a slot can be
    /// reassigned again without copying any more data.
    initial_rows: Vec<[u32; TOTAL_SHARDS]>,
    may_move_for_balance: Vec<[bool; TOTAL_SHARDS]>,
    /// Number of slots per disk.
    slot_counts: Vec<u64>,
}

/// Locates a slot in the table, as (placement group index, shard index).
type SlotPosition = (usize, usize);

impl<'a> PlacementTable<'a> {
    fn fill_widen_and_balance(
        domains: &'a FailureDomains,
        rows: Vec<[u32; TOTAL_SHARDS]>,
        may_move_for_balance: Vec<[bool; TOTAL_SHARDS]>,
        shape: Shape,
    ) -> Self {
        let mut table = Self::new(domains, rows, may_move_for_balance);
        table.fill_vacant_slots();
        table.widen_rows();
        table.balance_load();
        (0..table.rows.len())
            .for_each(|group_index| table.arrange_for_shortened_stripes(group_index, shape));
        table
    }

    fn new(
        domains: &'a FailureDomains,
        rows: Vec<[u32; TOTAL_SHARDS]>,
        may_move_for_balance: Vec<[bool; TOTAL_SHARDS]>,
    ) -> Self {
        let mut slot_counts = vec![0; domains.disks.len()];
        for &disk_index in rows
            .iter()
            .flatten()
            .filter(|&&disk_index| disk_index != VACANT_SLOT)
        {
            slot_counts[disk_index as usize] += 1;
        }
        Self {
            domains,
            initial_rows: rows.clone(),
            rows,
            may_move_for_balance,
            slot_counts,
        }
    }

    fn fill_vacant_slots(&mut self) {
        let mut ranking = DiskRanking::new(self.domains, &self.slot_counts);
        let mut shard_counts = ShardCounts::new(self.domains);
        for group_index in 0..self.rows.len() {
            if !self.rows[group_index].contains(&VACANT_SLOT) {
                continue;
            }
            self.add_row_counts(group_index, &mut shard_counts);
            ranking.select_candidates(group_index);
            for shard_index in 0..TOTAL_SHARDS {
                if self.rows[group_index][shard_index] == VACANT_SLOT {
                    let disk_index = ranking
                        .next(&shard_counts)
                        .unwrap_or_else(|| self.best_disk_for(group_index, &shard_counts));
                    shard_counts.add_shard(disk_index);
                    self.assign_slot((group_index, shard_index), disk_index);
                    ranking.record_added_slot(disk_index, self.slot_counts[disk_index] - 1);
                }
            }
            self.remove_row_counts(group_index, &mut shard_counts);
        }
    }

    /// Returns the least crowded disk. Ties go to the least loaded disk, then to the lowest
    /// pseudo-random draw.
    fn best_disk_for(&self, group_index: usize, shard_counts: &ShardCounts<'_>) -> usize {
        let with_draw = |disk_index: usize| {
            (
                disk_index,
                hash_numbers(&[
                    group_index as u64,
                    u64::from(self.domains.disks[disk_index].id.0),
                ]),
            )
        };
        let by_load_then_draw = |&(disk_a, draw_a): &(usize, u64),
                                 &(disk_b, draw_b): &(usize, u64)| {
            self.cmp_load(
                disk_a,
                self.slot_counts[disk_a] + 1,
                disk_b,
                self.slot_counts[disk_b] + 1,
            )
            .then(draw_a.cmp(&draw_b))
        };
        let least_crowded_disks = shard_counts
            .least_crowded()
            .into_iter()
            .flat_map(|(_, disks)| disks);
        least_crowded_disks
            .map(with_draw)
            .min_by(by_load_then_draw)
            .map_or(0, |(disk, _)| disk)
    }

    fn widen_rows(&mut self) {
        let mut shard_counts = ShardCounts::new(self.domains);
        for group_index in 0..self.rows.len() {
            self.add_row_counts(group_index, &mut shard_counts);
            while let Some((shard_index, disk_index)) =
                self.best_widening_move(group_index, &mut shard_counts)
            {
                shard_counts.remove_shard(self.rows[group_index][shard_index] as usize);
                shard_counts.add_shard(disk_index);
                self.assign_slot((group_index, shard_index), disk_index);
            }
            self.remove_row_counts(group_index, &mut shard_counts);
        }
    }

    /// Returns the slot move that widens a row the most, as the slot's shard index and its new
    /// disk. Ties go to slots that this plan already moves, then to the slot on the most loaded
    /// disk. Returns `None` if no move widens the row.
    fn best_widening_move(
        &self,
        group_index: usize,
        shard_counts: &mut ShardCounts<'_>,
    ) -> Option<(usize, usize)> {
        let evaluate_move = |shard_index: usize| {
            let current_disk = self.rows[group_index][shard_index] as usize;
            shard_counts.remove_shard(current_disk);
            let gain = shard_counts
                .min_crowding()
                .map(|min_crowding| spread_gain(shard_counts.crowding(current_disk), min_crowding));
            shard_counts.add_shard(current_disk);
            let gain = gain.filter(|&gain| gain > NO_GAIN)?;
            Some((
                shard_index,
                current_disk,
                (gain, self.is_moved_by_this_plan((group_index, shard_index))),
            ))
        };
        let (shard_index, current_disk, _) = (0..TOTAL_SHARDS).filter_map(evaluate_move).max_by(
            |(_, disk_a, gain_a), (_, disk_b, gain_b)| {
                gain_a.cmp(gain_b).then_with(|| {
                    self.cmp_load(
                        *disk_a,
                        self.slot_counts[*disk_a],
                        *disk_b,
                        self.slot_counts[*disk_b],
                    )
                })
            },
        )?;
        shard_counts.remove_shard(current_disk);
        let new_disk = self.best_disk_for(group_index, shard_counts);
        shard_counts.add_shard(current_disk);
        Some((shard_index, new_disk))
    }

    /// A shortened stripe leaves some slots of its row unused. Swaps disks between used and unused
    /// slots. Repeats as long as a swap spreads the stored shards more widely. The row keeps the
    /// same set of disks, so its width and the disks' loads do not change.
    ///
    /// Among equally good swaps, prefers slots that this plan already moves. The used slot takes
    /// priority, because only it has data to copy.
    fn arrange_for_shortened_stripes(&mut self, group_index: usize, shape: Shape) {
        if shape == Shape::FULL {
            return;
        }
        let mut shard_counts = ShardCounts::new(self.domains);
        let stored_shard_indexes = || shape.shards().map(ShardIndex::get);
        stored_shard_indexes().for_each(|shard_index| {
            shard_counts.add_shard(self.rows[group_index][shard_index] as usize);
        });
        loop {
            let row = self.rows[group_index].map(|disk_index| disk_index as usize);
            let accepts_new_slots =
                |shard_index: &usize| self.domains.disks[row[*shard_index]].accepts_new_slots;
            let mut candidate_swaps = Vec::new();
            for stored_index in stored_shard_indexes().filter(accepts_new_slots) {
                shard_counts.remove_shard(row[stored_index]);
                for omitted_index in
                    (shape.data_shard_count()..DATA_SHARDS).filter(accepts_new_slots)
                {
                    let gain = spread_gain(
                        shard_counts.crowding(row[stored_index]),
                        shard_counts.crowding(row[omitted_index]),
                    );
                    let are_already_moved = [stored_index, omitted_index]
                        .map(|shard_index| self.is_moved_by_this_plan((group_index, shard_index)));
                    candidate_swaps.push((gain, are_already_moved, stored_index, omitted_index));
                }
                shard_counts.add_shard(row[stored_index]);
            }
            let best_swap = candidate_swaps.into_iter().max();
            let Some((_, _, stored_index, omitted_index)) =
                best_swap.filter(|(gain, ..)| *gain > NO_GAIN)
            else {
                return;
            };
            shard_counts.remove_shard(row[stored_index]);
            shard_counts.add_shard(row[omitted_index]);
            self.rows[group_index].swap(stored_index, omitted_index);
        }
    }

    fn balance_load(&mut self) {
        let most_loaded_disk = self.most_loaded_disk(&vec![false; self.slot_counts.len()]);
        if !most_loaded_disk.is_some_and(|source_disk| self.can_give_up_slot(source_disk)) {
            return;
        }
        let mut slots_by_disk = vec![BTreeSet::new(); self.slot_counts.len()];
        for (group_index, row) in self.rows.iter().enumerate() {
            for (shard_index, &disk_index) in row.iter().enumerate() {
                slots_by_disk[disk_index as usize].insert((group_index, shard_index));
            }
        }
        for _ in 0..BALANCE_ROUNDS_MAX {
            let mut is_disk_stuck = vec![false; self.slot_counts.len()];
            let mut any_moved = false;
            while let Some(source_disk) = self.most_loaded_disk(&is_disk_stuck) {
                if !self.can_give_up_slot(source_disk) {
                    // If the most loaded disk cannot give up a slot, neither can any less loaded
                    // disk.
                    is_disk_stuck[source_disk] = true;
                    break;
                }
                let move_chain = self.find_balancing_move_chain(source_disk, &slots_by_disk);
                is_disk_stuck[source_disk] = move_chain.is_empty();
                any_moved |= !move_chain.is_empty();
                for (slot_position, new_disk) in move_chain {
                    let old_disk = self.assign_slot(slot_position, new_disk);
                    slots_by_disk[old_disk].remove(&slot_position);
                    slots_by_disk[new_disk].insert(slot_position);
                }
            }
            if !any_moved || !is_disk_stuck.contains(&true) {
                break;
            }
        }
    }

    fn most_loaded_disk(&self, is_disk_stuck: &[bool]) -> Option<usize> {
        let by_load = |&disk_a: &usize, &disk_b: &usize| {
            self.cmp_load(
                disk_a,
                self.slot_counts[disk_a],
                disk_b,
                self.slot_counts[disk_b],
            )
            .then(disk_b.cmp(&disk_a))
        };
        (0..self.slot_counts.len())
            .filter(|&disk| !is_disk_stuck[disk] && self.slot_counts[disk] > 0)
            .max_by(by_load)
    }

    /// Finds the shortest chain of slot moves that takes one slot off `source_disk` and improves
    /// the balance without narrowing any row. Each move is in a different row. The result is empty
    /// if there is no such chain.
    fn find_balancing_move_chain(
        &self,
        source_disk: usize,
        slots_by_disk: &[BTreeSet<SlotPosition>],
    ) -> Vec<(SlotPosition, usize)> {
        let mut predecessors: Vec<Option<(usize, SlotPosition)>> =
            vec![None; self.slot_counts.len()];
        let mut unvisited_by_rack = self.domains.disks_by_rack();
        unvisited_by_rack.retain_mut(|(_, unvisited_disks)| {
            unvisited_disks.retain(|disk| *disk != source_disk);
            !unvisited_disks.is_empty()
        });
        let mut frontier = vec![source_disk];
        let mut shard_counts = ShardCounts::new(self.domains);
        for _ in 0..MOVE_CHAIN_LENGTH_MAX {
            let mut next_frontier = Vec::new();
            for &disk in &frontier {
                self.visit_move_destinations(
                    disk,
                    slots_by_disk,
                    &mut shard_counts,
                    &mut unvisited_by_rack,
                    |to_disk, slot_position| {
                        predecessors[to_disk] = Some((disk, slot_position));
                        next_frontier.push(to_disk);
                    },
                );
            }
            let by_load = |&&disk_a: &&usize, &&disk_b: &&usize| {
                self.cmp_load(
                    disk_a,
                    self.slot_counts[disk_a],
                    disk_b,
                    self.slot_counts[disk_b],
                )
                .then(disk_a.cmp(&disk_b))
            };
            if let Some(&best_disk) = next_frontier
                .iter()
                .min_by(by_load)
                .filter(|&&disk| self.improves_balance(source_disk, disk))
            {
                return trace_move_chain(source_disk, best_disk, &predecessors);
            }
            frontier = next_frontier;
        }
        Vec::new()
    }

    /// Finds the unvisited disks that could take over a slot of `from_disk` without changing the
    /// width of the slot's row. Removes each such disk from `unvisited_by_rack`, and calls `visit`
    /// with the disk and the first suitable slot. Slots that this plan already moves are tried
    /// first.
    ///
    /// `shard_counts` is scratch space. It must be empty on entry, and is empty on return.
    fn visit_move_destinations(
        &self,
        from_disk: usize,
        slots_by_disk: &[BTreeSet<SlotPosition>],
        shard_counts: &mut ShardCounts<'_>,
        unvisited_by_rack: &mut Vec<(usize, Vec<usize>)>,
        mut visit: impl FnMut(usize, SlotPosition),
    ) {
        let mut matching_disks = Vec::new();
        for want_already_moved in [true, false] {
            for &slot_position in slots_by_disk[from_disk].iter().filter(|&&slot_position| {
                self.is_moved_by_this_plan(slot_position) == want_already_moved
            }) {
                if unvisited_by_rack.is_empty() {
                    return;
                }
                if !self.may_move_for_balance[slot_position.0][slot_position.1]
                    && !want_already_moved
                {
                    continue;
                }
                let row = self.rows[slot_position.0].map(|disk_index| disk_index as usize);
                row.iter().for_each(|&disk| shard_counts.add_shard(disk));
                shard_counts.remove_shard(from_disk);
                let crowding = shard_counts.crowding(from_disk);
                let (_, _, rack_shards, _) = crowding;
                // For speed, consider only racks that hold as many of the row's other shards as the
                // rack of `from_disk` does. If racks have unequal sizes, this usually excludes most
                // disks.
                for (_, rack_disks) in unvisited_by_rack.iter_mut().filter(|(rack_index, _)| {
                    shard_counts.shards_in_rack(*rack_index) == rack_shards
                }) {
                    matching_disks.extend(
                        rack_disks
                            .extract_if(.., |to_disk| shard_counts.crowding(*to_disk) == crowding),
                    );
                }
                if !matching_disks.is_empty() {
                    unvisited_by_rack.retain(|(_, unvisited_disks)| !unvisited_disks.is_empty());
                }
                matching_disks.sort_unstable();
                matching_disks
                    .drain(..)
                    .for_each(|to_disk| visit(to_disk, slot_position));
                shard_counts.add_shard(from_disk);
                row.iter().for_each(|&disk| shard_counts.remove_shard(disk));
            }
        }
    }

    /// Whether moving a slot from `source_disk` to any other disk would improve the balance.
    fn can_give_up_slot(&self, source_disk: usize) -> bool {
        (0..self.slot_counts.len()).any(|disk| self.improves_balance(source_disk, disk))
    }

    /// Whether moving one slot from `from_disk` to `to_disk` improves the balance. After the move,
    /// `to_disk` must still be less loaded than `from_disk` is now, by a margin of one part in
    /// `BALANCE_MARGIN_DIVISOR`.
    fn improves_balance(&self, from_disk: usize, to_disk: usize) -> bool {
        let new_slot_count = self.slot_counts[to_disk] + 1;
        self.cmp_load(
            to_disk,
            new_slot_count + new_slot_count / BALANCE_MARGIN_DIVISOR,
            from_disk,
            self.slot_counts[from_disk],
        )
        .is_lt()
    }

    /// Compares the loads (slots per unit of weight) of two disks, each given with a slot count.
    fn cmp_load(&self, disk_a: usize, slots_a: u64, disk_b: usize, slots_b: u64) -> Ordering {
        (slots_a * self.domains.disks[disk_b].weight)
            .cmp(&(slots_b * self.domains.disks[disk_a].weight))
    }

    fn is_moved_by_this_plan(&self, (group_index, shard_index): SlotPosition) -> bool {
        self.rows[group_index][shard_index] != self.initial_rows[group_index][shard_index]
    }

    /// Assigns a slot to `disk_index`. Returns the previous disk, or `disk_index` if the slot was
    /// vacant.
    fn assign_slot(
        &mut self,
        (group_index, shard_index): SlotPosition,
        disk_index: usize,
    ) -> usize {
        let previous_disk =
            std::mem::replace(&mut self.rows[group_index][shard_index], disk_index as u32);
        self.slot_counts[disk_index] += 1;
        if previous_disk == VACANT_SLOT {
            return disk_index;
        }
        self.slot_counts[previous_disk as usize] -= 1;
        previous_disk as usize
    }

    /// Adds a row's shards to `shard_counts`.
    fn add_row_counts(&self, group_index: usize, shard_counts: &mut ShardCounts<'_>) {
        let assigned_disks = self.rows[group_index]
            .iter()
            .filter(|disk_index| **disk_index != VACANT_SLOT);
        assigned_disks.for_each(|disk_index| shard_counts.add_shard(*disk_index as usize));
    }

    /// Removes a row's shards from `shard_counts`. This is cheaper than zeroing all its counters,
    /// whose number grows with the cluster.
    fn remove_row_counts(&self, group_index: usize, shard_counts: &mut ShardCounts<'_>) {
        let assigned_disks = self.rows[group_index]
            .iter()
            .filter(|disk_index| **disk_index != VACANT_SLOT);
        assigned_disks.for_each(|disk_index| shard_counts.remove_shard(*disk_index as usize));
    }
}

/// Returns how much a shard's crowding decreases if the shard moves from one disk to another.
/// The result has the decrease of each component of [`Crowding`].
fn spread_gain(current_crowding: Crowding, candidate_crowding: Crowding) -> [i32; 4] {
    let decrease = |current: u16, candidate: u16| i32::from(current) - i32::from(candidate);
    [
        decrease(current_crowding.0, candidate_crowding.0),
        decrease(current_crowding.1, candidate_crowding.1),
        decrease(current_crowding.2, candidate_crowding.2),
        decrease(current_crowding.3, candidate_crowding.3),
    ]
}

/// Follows `predecessors` to build the chain of slot moves from `source_disk` to `end_disk`.
/// Returns an empty chain if two moves are in the same row, because they were checked separately
/// and together could narrow the row.
fn trace_move_chain(
    source_disk: usize,
    end_disk: usize,
    predecessors: &[Option<(usize, SlotPosition)>],
) -> Vec<(SlotPosition, usize)> {
    let mut move_chain = Vec::new();
    let mut used_rows = BTreeSet::new();
    let mut to_disk = end_disk;
    while to_disk != source_disk {
        let Some((from_disk, slot_position)) = predecessors[to_disk] else {
            return Vec::new();
        };
        if !used_rows.insert(slot_position.0) {
            return Vec::new();
        }
        move_chain.push((slot_position, to_disk));
        to_disk = from_disk;
    }
    move_chain
}
