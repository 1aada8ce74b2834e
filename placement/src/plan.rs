//! Plans the rows of the placement table, and updates them when disks are added or removed.
//!
//! The same three steps apply to an initial plan (all slots vacant) and to a change (vacant where a
//! disk left).
//!
//! First, *fill*: each vacant slot gets the least crowded disk; ties go to the least loaded, then
//! to a pseudo-random draw.
//!
//! Second, *widen*: where the failure domains now allow a wider row, slots move until the row is as
//! wide as possible.
//!
//! Third, *balance*: slots move from loaded to idle disks without narrowing any row, via a few
//! intermediate disks if needed.
//!
//! Where stripes are shortened, a fourth step, *arrange*, exchanges disks within each row until the
//! slots of the stored shards are the widest subset of the row.
//!
//! The draw is a hash of group and disk, as in rendezvous hashing, so each disk shares rows with
//! many others and its repair reads from all of them. Load is slots per unit of weight; width takes
//! priority over it. Movement is minimal: a slot keeps its position, and keeps its disk unless one
//! of the three steps needs to change it.

use crate::map::{ClusterMap, PlacementGroup, Slot};
use crate::mix;
use crate::ranking::Ranking;
use crate::spread::{Crowding, FailureDomains, ShardCounts};
use std::cmp::Ordering;
use std::collections::BTreeSet;
use tenfour_types::limits::{DATA_SHARDS, TOTAL_SHARDS};
use tenfour_types::{DiskId, Shape, ShardIndex};

/// A slot with this many sources is no longer moved just for balance.
const SOURCES_MAX: usize = 4;
/// Loads within a sixteenth of each other count as balanced. Evening out the rest could cause
/// nearly 50% more moves, where unequal racks restrict which disks can exchange slots.
const BALANCE_TOLERANCE_DIVISOR: u64 = 16;
/// Maximum number of exchanges in one balancing path.
const PATH_MAX: usize = 3;
/// Maximum number of balancing rounds. Typically the second round moves few slots, and the last
/// moves none.
const BALANCE_ROUNDS_MAX: usize = 4;
const VACANT: u32 = u32::MAX;

/// Plans the rows of a new cluster. Returns none if the map has no eligible disk.
///
/// For any number of nodes, every row is as wide as possible, and disks get slots in proportion to
/// their weights as far as the width allows.
pub fn plan(map: &ClusterMap, group_count: usize) -> Vec<PlacementGroup> {
    let domains = FailureDomains::for_eligible_disks(map);
    if domains.disks.is_empty() {
        return Vec::new();
    }
    let table = Table::solve(
        &domains,
        vec![[VACANT; TOTAL_SHARDS]; group_count],
        vec![[true; TOTAL_SHARDS]; group_count],
        map.shape(),
    );
    let slot = |&disk_index: &u32| Slot {
        disk: domains.disks[disk_index as usize].id,
        sources: Vec::new(),
    };
    table
        .rows
        .iter()
        .map(|row| PlacementGroup {
            slots: row.each_ref().map(slot),
        })
        .collect()
}

/// Returns the rows after disks were added, removed or reweighted: as wide and balanced as a new
/// plan, with close to minimal movement. The number of slots that move is at most 1.3 times that of
/// the added or removed disk or node, or about 1.5 times where unequal racks force other shares to
/// shift too. A moved slot records where its shards may still be ([`Slot::sources`]).
///
/// If there is no eligible disk, the rows are unchanged.
pub fn rebalance(old: &[PlacementGroup], map: &ClusterMap) -> Vec<PlacementGroup> {
    let domains = FailureDomains::for_eligible_disks(map);
    if domains.disks.is_empty() {
        return old.to_vec();
    }
    let index_of_slot_disk = |slot: &Slot| {
        domains
            .find(slot.disk)
            .map_or(VACANT, |disk_index| disk_index as u32)
    };
    let rows = old
        .iter()
        .map(|row| row.slots.each_ref().map(index_of_slot_disk))
        .collect();
    let movable: Vec<_> = old
        .iter()
        .map(|row| {
            row.slots
                .each_ref()
                .map(|slot| slot.sources.len() < SOURCES_MAX)
        })
        .collect();
    apply_table(
        old,
        &Table::solve(&domains, rows, movable, map.shape()),
        map,
    )
}

/// Returns the rows after disks were lost or nodes marked out. Only their slots move, all at once,
/// to the disks that keep the rows widest. Rebalancing follows later, step by step
/// ([`crate::next_moves`]).
///
/// If there is no eligible disk, the rows are unchanged.
pub fn refill(old: &[PlacementGroup], map: &ClusterMap) -> Vec<PlacementGroup> {
    let domains = FailureDomains::for_in_service_disks(map);
    if !domains.disks.iter().any(|disk| disk.is_open) {
        return old.to_vec();
    }
    let index_of_slot_disk = |slot: &Slot| {
        domains
            .find(slot.disk)
            .map_or(VACANT, |disk_index| disk_index as u32)
    };
    let rows = old
        .iter()
        .map(|row| row.slots.each_ref().map(index_of_slot_disk))
        .collect();
    let mut table = Table::new(&domains, rows, Vec::new());
    table.fill();
    let shape = map.shape();
    for group in 0..old.len() {
        if table.rows[group] != table.initial_rows[group] {
            table.arrange(group, shape);
        }
    }
    apply_table(old, &table, map)
}

fn apply_table(old: &[PlacementGroup], table: &Table<'_>, map: &ClusterMap) -> Vec<PlacementGroup> {
    let updated_group = |(old, row): (&PlacementGroup, &[u32; TOTAL_SHARDS])| {
        let slot = |slot_position: usize| {
            slot_after_move(
                &old.slots[slot_position],
                table.domains.disks[row[slot_position] as usize].id,
                map,
            )
        };
        PlacementGroup {
            slots: std::array::from_fn(slot),
        }
    };
    old.iter().zip(&table.rows).map(updated_group).collect()
}

/// Returns the slot after a move to `disk`, with the old disk added to its sources. Lost disks stay
/// in the sources, because an empty list would mean that the slot is repaired.
pub(crate) fn slot_after_move(old: &Slot, disk: DiskId, map: &ClusterMap) -> Slot {
    if old.disk == disk {
        return old.clone();
    }
    let mut seen = BTreeSet::from([disk]);
    let previous_disks = std::iter::once(old.disk).chain(old.sources.iter().copied());
    let known_disks = previous_disks.filter(|id| map.disks.contains_key(id));
    Slot {
        disk,
        sources: known_disks.filter(|&id| seen.insert(id)).collect(),
    }
}

/// A placement table under construction. Disks are dense indexes into `domains`.
struct Table<'a> {
    domains: &'a FailureDomains,
    rows: Vec<[u32; TOTAL_SHARDS]>,
    /// The initial rows. Reassigning a slot that is already moving costs nothing extra.
    initial_rows: Vec<[u32; TOTAL_SHARDS]>,
    movable: Vec<[bool; TOTAL_SHARDS]>,
    /// Number of slots per disk.
    load: Vec<u64>,
}

/// A slot of the table: row and position.
type SlotPosition = (usize, usize);

impl<'a> Table<'a> {
    fn solve(
        domains: &'a FailureDomains,
        rows: Vec<[u32; TOTAL_SHARDS]>,
        movable: Vec<[bool; TOTAL_SHARDS]>,
        shape: Shape,
    ) -> Self {
        let mut table = Self::new(domains, rows, movable);
        table.fill();
        table.widen();
        table.balance();
        (0..table.rows.len()).for_each(|group| table.arrange(group, shape));
        table
    }

    fn new(
        domains: &'a FailureDomains,
        rows: Vec<[u32; TOTAL_SHARDS]>,
        movable: Vec<[bool; TOTAL_SHARDS]>,
    ) -> Self {
        let mut load = vec![0; domains.disks.len()];
        for &disk_index in rows
            .iter()
            .flatten()
            .filter(|&&disk_index| disk_index != VACANT)
        {
            load[disk_index as usize] += 1;
        }
        Self {
            domains,
            initial_rows: rows.clone(),
            rows,
            movable,
            load,
        }
    }

    fn fill(&mut self) {
        let mut ranking = Ranking::new(self.domains, &self.load);
        let mut counts = ShardCounts::new(self.domains);
        for group in 0..self.rows.len() {
            if !self.rows[group].contains(&VACANT) {
                continue;
            }
            self.add_row_counts(group, &mut counts);
            ranking.draw_candidates(group);
            for position in 0..TOTAL_SHARDS {
                if self.rows[group][position] == VACANT {
                    let disk = ranking
                        .next(&counts)
                        .unwrap_or_else(|| self.best_disk_for(group, &counts));
                    counts.add(disk);
                    self.assign((group, position), disk);
                    ranking.add_slot(disk, self.load[disk] - 1);
                }
            }
            self.remove_row_counts(group, &mut counts);
        }
    }

    /// Returns the least crowded disk. Ties go to the least loaded, then to the lowest draw.
    fn best_disk_for(&self, group: usize, counts: &ShardCounts<'_>) -> usize {
        let with_draw = |disk: usize| {
            (
                disk,
                mix(&[group as u64, u64::from(self.domains.disks[disk].id.0)]),
            )
        };
        let by_load_then_draw = |&(a, draw_a): &(usize, u64), &(b, draw_b): &(usize, u64)| {
            self.cmp_load((a, self.load[a] + 1), (b, self.load[b] + 1))
                .then(draw_a.cmp(&draw_b))
        };
        let least_crowded_disks = counts
            .least_crowded()
            .into_iter()
            .flat_map(|(_, disks)| disks);
        least_crowded_disks
            .map(with_draw)
            .min_by(by_load_then_draw)
            .map_or(0, |(disk, _)| disk)
    }

    fn widen(&mut self) {
        let mut counts = ShardCounts::new(self.domains);
        for group in 0..self.rows.len() {
            self.add_row_counts(group, &mut counts);
            while let Some((position, disk)) = self.best_widening_swap(group, &mut counts) {
                counts.remove(self.rows[group][position] as usize);
                counts.add(disk);
                self.assign((group, position), disk);
            }
            self.remove_row_counts(group, &mut counts);
        }
    }

    /// Returns the exchange that widens a row the most. Ties go to slots that are already moving,
    /// then to the most loaded disk.
    fn best_widening_swap(
        &self,
        group: usize,
        counts: &mut ShardCounts<'_>,
    ) -> Option<(usize, usize)> {
        let evaluate_swap = |position: usize| {
            let from = self.rows[group][position] as usize;
            counts.remove(from);
            let gain = counts
                .min_crowding()
                .map(|min_crowding| spread_gain(counts.crowding(from), min_crowding));
            counts.add(from);
            let gain = gain.filter(|&gain| gain > (0, 0, 0))?;
            Some((position, from, (gain, self.is_moving((group, position)))))
        };
        let (position, from, _) = (0..TOTAL_SHARDS).filter_map(evaluate_swap).max_by(
            |(_, a, gain_a), (_, b, gain_b)| {
                gain_a
                    .cmp(gain_b)
                    .then_with(|| self.cmp_load((*a, self.load[*a]), (*b, self.load[*b])))
            },
        )?;
        counts.remove(from);
        let to = self.best_disk_for(group, counts);
        counts.add(from);
        Some((position, to))
    }

    /// Exchanges the disks of stored and omitted shards while that spreads the stored ones more
    /// widely. The row keeps its disks, so its width and the loads stay. Ties go to slots that are
    /// already moving, stored ones first, since only their moves copy data.
    fn arrange(&mut self, group: usize, shape: Shape) {
        if shape == Shape::FULL {
            return;
        }
        let mut counts = ShardCounts::new(self.domains);
        let stored_positions = || shape.shards().map(ShardIndex::get);
        stored_positions().for_each(|position| counts.add(self.rows[group][position] as usize));
        loop {
            let row = self.rows[group].map(|disk_index| disk_index as usize);
            let is_open = |position: &usize| self.domains.disks[row[*position]].is_open;
            let mut exchanges = Vec::new();
            for stored in stored_positions().filter(is_open) {
                counts.remove(row[stored]);
                for omitted in (shape.data_shards()..DATA_SHARDS).filter(is_open) {
                    let gain =
                        spread_gain(counts.crowding(row[stored]), counts.crowding(row[omitted]));
                    let are_moving =
                        [stored, omitted].map(|position| self.is_moving((group, position)));
                    exchanges.push((gain, are_moving, stored, omitted));
                }
                counts.add(row[stored]);
            }
            let best_exchange = exchanges.into_iter().max();
            let Some((_, _, stored, omitted)) =
                best_exchange.filter(|(gain, ..)| *gain > (0, 0, 0))
            else {
                return;
            };
            counts.remove(row[stored]);
            counts.add(row[omitted]);
            self.rows[group].swap(stored, omitted);
        }
    }

    fn balance(&mut self) {
        let most_loaded = self.most_loaded(&vec![false; self.load.len()]);
        if !most_loaded.is_some_and(|source| self.can_unload(source)) {
            return;
        }
        let mut slots_by_disk = vec![BTreeSet::new(); self.load.len()];
        for (group, row) in self.rows.iter().enumerate() {
            for (position, &disk_index) in row.iter().enumerate() {
                slots_by_disk[disk_index as usize].insert((group, position));
            }
        }
        for _ in 0..BALANCE_ROUNDS_MAX {
            let mut stuck = vec![false; self.load.len()];
            let mut any_moved = false;
            while let Some(source) = self.most_loaded(&stuck) {
                if !self.can_unload(source) {
                    // If this disk cannot be unloaded, no less loaded disk can be either.
                    stuck[source] = true;
                    break;
                }
                let path = self.find_unload_path(source, &slots_by_disk);
                stuck[source] = path.is_empty();
                any_moved |= !path.is_empty();
                for (slot_position, to) in path {
                    let from = self.assign(slot_position, to);
                    slots_by_disk[from].remove(&slot_position);
                    slots_by_disk[to].insert(slot_position);
                }
            }
            if !any_moved || !stuck.contains(&true) {
                break;
            }
        }
    }

    fn most_loaded(&self, stuck: &[bool]) -> Option<usize> {
        let by_load = |&a: &usize, &b: &usize| {
            self.cmp_load((a, self.load[a]), (b, self.load[b]))
                .then(b.cmp(&a))
        };
        (0..self.load.len())
            .filter(|&disk| !stuck[disk] && self.load[disk] > 0)
            .max_by(by_load)
    }

    /// Finds the shortest chain of exchanges, in distinct rows, that takes one slot off `source`
    /// and improves the balance without narrowing any row. Empty if there is none.
    fn find_unload_path(
        &self,
        source: usize,
        slots_by_disk: &[BTreeSet<SlotPosition>],
    ) -> Vec<(SlotPosition, usize)> {
        let mut predecessors: Vec<Option<(usize, SlotPosition)>> = vec![None; self.load.len()];
        let mut unvisited = self.domains.disks_by_rack();
        unvisited.retain_mut(|(_, unvisited)| {
            unvisited.retain(|disk| *disk != source);
            !unvisited.is_empty()
        });
        let mut frontier = vec![source];
        let mut counts = ShardCounts::new(self.domains);
        for _ in 0..PATH_MAX {
            let mut next_frontier = Vec::new();
            for &disk in &frontier {
                self.visit_exchanges(
                    disk,
                    slots_by_disk,
                    &mut counts,
                    &mut unvisited,
                    |to, slot_position| {
                        predecessors[to] = Some((disk, slot_position));
                        next_frontier.push(to);
                    },
                );
            }
            let by_load = |&&a: &&usize, &&b: &&usize| {
                self.cmp_load((a, self.load[a]), (b, self.load[b]))
                    .then(a.cmp(&b))
            };
            if let Some(&best) = next_frontier
                .iter()
                .min_by(by_load)
                .filter(|&&best| self.improves_balance(source, best))
            {
                return trace_path(source, best, &predecessors);
            }
            frontier = next_frontier;
        }
        Vec::new()
    }

    /// Removes from `unvisited` (grouped by rack) each disk that could take a slot of `from`
    /// without changing the row's width, and calls `visit` with it and the first such slot. Slots
    /// that are already moving are tried first. `counts` is empty before and after.
    fn visit_exchanges(
        &self,
        from: usize,
        slots_by_disk: &[BTreeSet<SlotPosition>],
        counts: &mut ShardCounts<'_>,
        unvisited: &mut Vec<(usize, Vec<usize>)>,
        mut visit: impl FnMut(usize, SlotPosition),
    ) {
        let mut matches = Vec::new();
        for want_moving in [true, false] {
            for &slot_position in slots_by_disk[from]
                .iter()
                .filter(|&&slot_position| self.is_moving(slot_position) == want_moving)
            {
                if unvisited.is_empty() {
                    return;
                }
                if !self.movable[slot_position.0][slot_position.1] && !want_moving {
                    continue;
                }
                let row = self.rows[slot_position.0].map(|disk_index| disk_index as usize);
                row.iter().for_each(|&disk| counts.add(disk));
                counts.remove(from);
                let crowding = counts.crowding(from);
                // Skip whole racks with a different shard count. With unequal racks, that excludes
                // most disks for nearly every slot.
                for (_, unvisited) in unvisited
                    .iter_mut()
                    .filter(|(rack, _)| counts.in_rack(*rack) == crowding.1)
                {
                    matches.extend(unvisited.extract_if(.., |to| counts.crowding(*to) == crowding));
                }
                if !matches.is_empty() {
                    unvisited.retain(|(_, unvisited)| !unvisited.is_empty());
                }
                matches.sort_unstable();
                matches.drain(..).for_each(|to| visit(to, slot_position));
                counts.add(from);
                row.iter().for_each(|&disk| counts.remove(disk));
            }
        }
    }

    /// Whether moving a slot from `source` to any other disk would improve the balance.
    fn can_unload(&self, source: usize) -> bool {
        (0..self.load.len()).any(|disk| self.improves_balance(source, disk))
    }

    /// Whether moving one slot between two disks lowers the higher of their loads by more than the
    /// tolerance.
    fn improves_balance(&self, from: usize, to: usize) -> bool {
        let new_load = self.load[to] + 1;
        self.cmp_load(
            (to, new_load + new_load / BALANCE_TOLERANCE_DIVISOR),
            (from, self.load[from]),
        )
        .is_lt()
    }

    /// Compares slots per weight.
    fn cmp_load(&self, (a, slots_a): (usize, u64), (b, slots_b): (usize, u64)) -> Ordering {
        (slots_a * self.domains.disks[b].weight).cmp(&(slots_b * self.domains.disks[a].weight))
    }

    fn is_moving(&self, (group, position): SlotPosition) -> bool {
        self.rows[group][position] != self.initial_rows[group][position]
    }

    /// Assigns a slot to `disk`. Returns the previous disk, or `disk` if the slot was vacant.
    fn assign(&mut self, (group, position): SlotPosition, disk: usize) -> usize {
        let previous = std::mem::replace(&mut self.rows[group][position], disk as u32);
        self.load[disk] += 1;
        if previous == VACANT {
            return disk;
        }
        self.load[previous as usize] -= 1;
        previous as usize
    }

    /// Adds a row's shards to `counts`.
    fn add_row_counts(&self, group: usize, counts: &mut ShardCounts<'_>) {
        let row = self.rows[group]
            .iter()
            .filter(|disk_index| **disk_index != VACANT);
        row.for_each(|disk_index| counts.add(*disk_index as usize));
    }

    /// Removes a row's shards from `counts`. Cheaper than resetting `counts`, whose size grows with
    /// the cluster.
    fn remove_row_counts(&self, group: usize, counts: &mut ShardCounts<'_>) {
        let row = self.rows[group]
            .iter()
            .filter(|disk_index| **disk_index != VACANT);
        row.for_each(|disk_index| counts.remove(*disk_index as usize));
    }
}

/// Returns the gain in width when a shard's crowding changes from `current` to `candidate`, for
/// nodes, racks and disks.
fn spread_gain(current: Crowding, candidate: Crowding) -> (i32, i32, i32) {
    let decrease = |current: u16, candidate: u16| i32::from(current) - i32::from(candidate);
    (
        decrease(current.0, candidate.0),
        decrease(current.1, candidate.1),
        decrease(current.2, candidate.2),
    )
}

/// Returns the exchanges from `source` to `end`. Empty if two are in the same row, since each was
/// validated on its own.
fn trace_path(
    source: usize,
    end: usize,
    predecessors: &[Option<(usize, SlotPosition)>],
) -> Vec<(SlotPosition, usize)> {
    let mut path = Vec::new();
    let mut rows = BTreeSet::new();
    let mut to = end;
    while to != source {
        let Some((from, slot_position)) = predecessors[to] else {
            return Vec::new();
        };
        if !rows.insert(slot_position.0) {
            return Vec::new();
        }
        path.push((slot_position, to));
        to = from;
    }
    path
}
