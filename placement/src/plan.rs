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
//! The draw is a hash of group and disk, as in rendezvous hashing, so each disk shares rows with
//! many others and its repair reads from all of them. Load is slots per unit of weight; width takes
//! priority over it. Movement is minimal: a slot keeps its position, and keeps its disk unless one
//! of the three steps needs to change it.

use crate::map::{ClusterMap, PlacementGroup, Slot};
use crate::mix;
use crate::ranking::Ranking;
use crate::spread::{Counts, Crowding, Domains};
use std::cmp::Ordering;
use std::collections::BTreeSet;
use tenfour_types::TargetId;
use tenfour_types::limits::TOTAL_SHARDS;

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
    let domains = Domains::for_eligible_targets(map);
    if domains.targets.is_empty() {
        return Vec::new();
    }
    let table = Table::settled(
        &domains,
        vec![[VACANT; TOTAL_SHARDS]; group_count],
        vec![[true; TOTAL_SHARDS]; group_count],
    );
    let slot = |&number: &u32| Slot {
        target: domains.targets[number as usize].id,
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
    let domains = Domains::for_eligible_targets(map);
    if domains.targets.is_empty() {
        return old.to_vec();
    }
    let number = |slot: &Slot| {
        domains
            .find(slot.target)
            .map_or(VACANT, |number| number as u32)
    };
    let rows = old
        .iter()
        .map(|row| row.slots.each_ref().map(number))
        .collect();
    let movable: Vec<_> = old
        .iter()
        .map(|row| {
            row.slots
                .each_ref()
                .map(|slot| slot.sources.len() < SOURCES_MAX)
        })
        .collect();
    successors(old, &Table::settled(&domains, rows, movable), map)
}

/// Returns the rows after disks were lost or nodes marked out. Only their slots move, all at once,
/// to the disks that keep the rows widest. Rebalancing follows later, step by step
/// ([`crate::next_moves`]).
///
/// If there is no eligible disk, the rows are unchanged.
pub fn refill(old: &[PlacementGroup], map: &ClusterMap) -> Vec<PlacementGroup> {
    let domains = Domains::for_holding_targets(map);
    if !domains.targets.iter().any(|target| target.is_open) {
        return old.to_vec();
    }
    let number = |slot: &Slot| {
        domains
            .find(slot.target)
            .map_or(VACANT, |number| number as u32)
    };
    let rows = old
        .iter()
        .map(|row| row.slots.each_ref().map(number))
        .collect();
    let mut table = Table::new(&domains, rows, Vec::new());
    table.fill();
    successors(old, &table, map)
}

fn successors(old: &[PlacementGroup], table: &Table<'_>, map: &ClusterMap) -> Vec<PlacementGroup> {
    let moved = |(old, row): (&PlacementGroup, &[u32; TOTAL_SHARDS])| {
        let slot = |slot_position: usize| {
            successor(
                &old.slots[slot_position],
                table.domains.targets[row[slot_position] as usize].id,
                map,
            )
        };
        PlacementGroup {
            slots: std::array::from_fn(slot),
        }
    };
    old.iter().zip(&table.rows).map(moved).collect()
}

/// Returns the slot after a move to `disk`, with the old disk added to its sources. Lost disks stay
/// in the sources, because an empty list would mean that the slot is repaired.
pub(crate) fn successor(old: &Slot, target: TargetId, map: &ClusterMap) -> Slot {
    if old.target == target {
        return old.clone();
    }
    let mut seen = BTreeSet::from([target]);
    let chain = std::iter::once(old.target).chain(old.sources.iter().copied());
    let known = chain.filter(|id| map.targets.contains_key(id));
    Slot {
        target,
        sources: known.filter(|&id| seen.insert(id)).collect(),
    }
}

/// A placement table under construction. Disks are dense indexes into `domains`.
struct Table<'a> {
    domains: &'a Domains,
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
    fn settled(
        domains: &'a Domains,
        rows: Vec<[u32; TOTAL_SHARDS]>,
        movable: Vec<[bool; TOTAL_SHARDS]>,
    ) -> Self {
        let mut table = Self::new(domains, rows, movable);
        table.fill();
        table.widen();
        table.balance();
        table
    }

    fn new(
        domains: &'a Domains,
        rows: Vec<[u32; TOTAL_SHARDS]>,
        movable: Vec<[bool; TOTAL_SHARDS]>,
    ) -> Self {
        let mut load = vec![0; domains.targets.len()];
        for &number in rows.iter().flatten().filter(|&&number| number != VACANT) {
            load[number as usize] += 1;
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
        let mut counts = Counts::new(self.domains);
        for group in 0..self.rows.len() {
            if !self.rows[group].contains(&VACANT) {
                continue;
            }
            self.add_row_counts(group, &mut counts);
            ranking.draw(group);
            for position in 0..TOTAL_SHARDS {
                if self.rows[group][position] == VACANT {
                    let target = ranking
                        .next(&counts)
                        .unwrap_or_else(|| self.best_for(group, &counts));
                    counts.add(target);
                    self.assign((group, position), target);
                    ranking.add_slot(target, self.load[target] - 1);
                }
            }
            self.remove_row_counts(group, &mut counts);
        }
    }

    /// Returns the least crowded disk. Ties go to the least loaded, then to the lowest draw.
    fn best_for(&self, group: usize, counts: &Counts<'_>) -> usize {
        let drawn = |target: usize| {
            (
                target,
                mix(&[group as u64, u64::from(self.domains.targets[target].id.0)]),
            )
        };
        let better = |&(a, draw_a): &(usize, u64), &(b, draw_b): &(usize, u64)| {
            self.cmp_load((a, self.load[a] + 1), (b, self.load[b] + 1))
                .then(draw_a.cmp(&draw_b))
        };
        let least = counts
            .least_crowded()
            .into_iter()
            .flat_map(|(_, targets)| targets);
        least
            .map(drawn)
            .min_by(better)
            .map_or(0, |(target, _)| target)
    }

    fn widen(&mut self) {
        let mut counts = Counts::new(self.domains);
        for group in 0..self.rows.len() {
            self.add_row_counts(group, &mut counts);
            while let Some((position, target)) = self.best_widening_swap(group, &mut counts) {
                counts.remove(self.rows[group][position] as usize);
                counts.add(target);
                self.assign((group, position), target);
            }
            self.remove_row_counts(group, &mut counts);
        }
    }

    /// Returns the exchange that widens a row the most. Ties go to slots that are already moving,
    /// then to the most loaded disk.
    fn best_widening_swap(&self, group: usize, counts: &mut Counts<'_>) -> Option<(usize, usize)> {
        let exchange = |position: usize| {
            let from = self.rows[group][position] as usize;
            counts.remove(from);
            let gain = counts
                .min_crowding()
                .map(|least| spread_gain(counts.crowding(from), least));
            counts.add(from);
            let gain = gain.filter(|&gain| gain > (0, 0, 0))?;
            Some((position, from, (gain, self.is_moving((group, position)))))
        };
        let (position, from, _) =
            (0..TOTAL_SHARDS)
                .filter_map(exchange)
                .max_by(|(_, a, gain_a), (_, b, gain_b)| {
                    gain_a
                        .cmp(gain_b)
                        .then_with(|| self.cmp_load((*a, self.load[*a]), (*b, self.load[*b])))
                })?;
        counts.remove(from);
        let to = self.best_for(group, counts);
        counts.add(from);
        Some((position, to))
    }

    fn balance(&mut self) {
        let most_loaded = self.most_loaded(&vec![false; self.load.len()]);
        if !most_loaded.is_some_and(|source| self.can_unload(source)) {
            return;
        }
        let mut slots_by_target = vec![BTreeSet::new(); self.load.len()];
        for (group, row) in self.rows.iter().enumerate() {
            for (position, &number) in row.iter().enumerate() {
                slots_by_target[number as usize].insert((group, position));
            }
        }
        for _ in 0..BALANCE_ROUNDS_MAX {
            let mut stuck = vec![false; self.load.len()];
            let mut moved = false;
            while let Some(source) = self.most_loaded(&stuck) {
                if !self.can_unload(source) {
                    // If this disk cannot be unloaded, no less loaded disk can be either.
                    stuck[source] = true;
                    break;
                }
                let path = self.find_unload_path(source, &slots_by_target);
                stuck[source] = path.is_empty();
                moved |= !path.is_empty();
                for (slot_position, to) in path {
                    let from = self.assign(slot_position, to);
                    slots_by_target[from].remove(&slot_position);
                    slots_by_target[to].insert(slot_position);
                }
            }
            if !moved || !stuck.contains(&true) {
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
            .filter(|&target| !stuck[target] && self.load[target] > 0)
            .max_by(by_load)
    }

    /// Finds the shortest chain of exchanges, in distinct rows, that takes one slot off `source`
    /// and improves the balance without narrowing any row. Empty if there is none.
    fn find_unload_path(
        &self,
        source: usize,
        slots_by_target: &[BTreeSet<SlotPosition>],
    ) -> Vec<(SlotPosition, usize)> {
        let mut reached: Vec<Option<(usize, SlotPosition)>> = vec![None; self.load.len()];
        let mut others = self.domains.targets_of_racks();
        others.retain_mut(|(_, others)| {
            others.retain(|target| *target != source);
            !others.is_empty()
        });
        let mut frontier = vec![source];
        let mut counts = Counts::new(self.domains);
        for _ in 0..PATH_MAX {
            let mut next = Vec::new();
            for &target in &frontier {
                self.exchanges(
                    target,
                    slots_by_target,
                    &mut counts,
                    &mut others,
                    |to, slot_position| {
                        reached[to] = Some((target, slot_position));
                        next.push(to);
                    },
                );
            }
            let by_load = |&&a: &&usize, &&b: &&usize| {
                self.cmp_load((a, self.load[a]), (b, self.load[b]))
                    .then(a.cmp(&b))
            };
            if let Some(&best) = next
                .iter()
                .min_by(by_load)
                .filter(|&&best| self.improves_balance(source, best))
            {
                return trace_path(source, best, &reached);
            }
            frontier = next;
        }
        Vec::new()
    }

    /// Removes from `unvisited` (grouped by rack) each disk that could take a slot of `from`
    /// without changing the row's width, and calls `visit` with it and the first such slot. Slots
    /// that are already moving are tried first. `counts` is empty before and after.
    fn exchanges(
        &self,
        from: usize,
        slots_by_target: &[BTreeSet<SlotPosition>],
        counts: &mut Counts<'_>,
        others: &mut Vec<(usize, Vec<usize>)>,
        mut visit: impl FnMut(usize, SlotPosition),
    ) {
        let mut matches = Vec::new();
        for moving in [true, false] {
            for &slot_position in slots_by_target[from]
                .iter()
                .filter(|&&slot_position| self.is_moving(slot_position) == moving)
            {
                if others.is_empty() {
                    return;
                }
                if !self.movable[slot_position.0][slot_position.1] && !moving {
                    continue;
                }
                let row = self.rows[slot_position.0].map(|number| number as usize);
                row.iter().for_each(|&target| counts.add(target));
                counts.remove(from);
                let crowding = counts.crowding(from);
                // Skip whole racks with a different shard count. With unequal racks, that excludes
                // most disks for nearly every slot.
                for (_, others) in others
                    .iter_mut()
                    .filter(|(rack, _)| counts.in_rack(*rack) == crowding.1)
                {
                    matches.extend(others.extract_if(.., |to| counts.crowding(*to) == crowding));
                }
                if !matches.is_empty() {
                    others.retain(|(_, others)| !others.is_empty());
                }
                matches.sort_unstable();
                matches.drain(..).for_each(|to| visit(to, slot_position));
                counts.add(from);
                row.iter().for_each(|&target| counts.remove(target));
            }
        }
    }

    /// Whether moving a slot from `source` to any other disk would improve the balance.
    fn can_unload(&self, source: usize) -> bool {
        (0..self.load.len()).any(|target| self.improves_balance(source, target))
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
        (slots_a * self.domains.targets[b].weight).cmp(&(slots_b * self.domains.targets[a].weight))
    }

    fn is_moving(&self, (group, position): SlotPosition) -> bool {
        self.rows[group][position] != self.initial_rows[group][position]
    }

    /// Assigns a slot to `disk`. Returns the previous disk, or `disk` if the slot was vacant.
    fn assign(&mut self, (group, position): SlotPosition, target: usize) -> usize {
        let previous = std::mem::replace(&mut self.rows[group][position], target as u32);
        self.load[target] += 1;
        if previous == VACANT {
            return target;
        }
        self.load[previous as usize] -= 1;
        previous as usize
    }

    /// Adds a row's shards to `counts`.
    fn add_row_counts(&self, group: usize, counts: &mut Counts<'_>) {
        let row = self.rows[group].iter().filter(|number| **number != VACANT);
        row.for_each(|number| counts.add(*number as usize));
    }

    /// Removes a row's shards from `counts`. Cheaper than resetting `counts`, whose size grows with
    /// the cluster.
    fn remove_row_counts(&self, group: usize, counts: &mut Counts<'_>) {
        let row = self.rows[group].iter().filter(|number| **number != VACANT);
        row.for_each(|number| counts.remove(*number as usize));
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
    reached: &[Option<(usize, SlotPosition)>],
) -> Vec<(SlotPosition, usize)> {
    let mut path = Vec::new();
    let mut rows = BTreeSet::new();
    let mut to = end;
    while to != source {
        let Some((from, slot_position)) = reached[to] else {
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
