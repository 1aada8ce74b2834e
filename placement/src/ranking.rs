//! Targets by their load, so that a row finds those that it gets without a look at all of them for each slot.
//!
//! Invariant: [`Ranking::next`] gives the open target that a look at all would find, or none: the least crowded, among equals the least loaded, among
//! equals the one that wins the draw.

use crate::spread::{Counts, Domains};
use crate::{mix, mix_in};
use std::collections::BTreeMap;
use tenfour_types::TargetId;

/// Targets that are drawn for a row, about: so many that racks from which it has enough already seldom have all of them.
const CANDIDATES_PER_ROW: usize = 64;

/// The open targets of a table, and the best of them for one row after the other.
pub(crate) struct Ranking<'a> {
    domains: &'a Domains,
    /// Each with its number, by slots per weight.
    by_load: BTreeMap<u128, Vec<(TargetId, u32)>>,
    /// Where each target is in the list of its load.
    positions: Vec<usize>,
    /// The first of all for the row, in order: place of the load among all loads, draw, number.
    candidates: Vec<(u32, u64, u32)>,
}

impl<'a> Ranking<'a> {
    /// Of targets with so many slots each.
    pub(crate) fn new(domains: &'a Domains, slots: &[u64]) -> Self {
        let positions = vec![0; domains.targets.len()];
        let mut ranking = Self {
            domains,
            by_load: BTreeMap::new(),
            positions,
            candidates: Vec::with_capacity(2 * CANDIDATES_PER_ROW),
        };
        for (number, slots) in slots.iter().enumerate().filter(|(number, _)| domains.targets[*number].is_open)
        {
            ranking.insert(number, *slots);
        }
        ranking
    }

    fn insert(&mut self, number: usize, slots: u64) {
        let target = &self.domains.targets[number];
        let same_load = self.by_load.entry(load(slots, target.weight)).or_default();
        self.positions[number] = same_load.len();
        same_load.push((target.id, number as u32));
    }

    /// An open target has got one more than so many slots.
    pub(crate) fn add_slot(&mut self, number: usize, slots: u64) {
        let before = load(slots, self.domains.targets[number].weight);
        if let Some(same_load) = self.by_load.get_mut(&before) {
            let position = self.positions[number];
            same_load.swap_remove(position);
            if let Some((_, moved)) = same_load.get(position) {
                self.positions[*moved as usize] = position;
            }
            if same_load.is_empty() {
                self.by_load.remove(&before);
            }
        }
        self.insert(number, slots + 1);
    }

    /// Begins with a row.
    pub(crate) fn draw(&mut self, group: usize) {
        self.candidates.clear();
        let row = mix(&[group as u64]);
        for (load, same_load) in (0..).zip(self.by_load.values()) {
            let missing = CANDIDATES_PER_ROW.saturating_sub(self.candidates.len());
            // Draws are spread evenly: about as many as are missing are below this.
            let max_draw = match same_load.len() > missing {
                true => u64::MAX / same_load.len() as u64 * missing as u64,
                false => u64::MAX,
            };
            let drawn = same_load.iter().map(|&(id, number)| (load, mix_in(row, id.0.into()), number));
            self.candidates.extend(drawn.filter(|(_, draw, _)| *draw <= max_draw));
            if same_load.len() >= missing {
                break;
            }
        }
        self.candidates.sort_unstable();
    }

    /// The next target of the row whose other shards are counted, on a node that has none of them; `None` when it has to be looked for among all.
    pub(crate) fn next(&self, counts: &Counts<'_>) -> Option<usize> {
        let least = counts.min_crowding_on_unused()?;
        let mut numbers = self.candidates.iter().map(|(_, _, number)| *number as usize);
        numbers.find(|number| counts.crowding(*number) == least)
    }
}

/// Slots per weight with one slot more, in parts so small that different loads never come out as equal: weights have 32 bits.
fn load(slots: u64, weight: u64) -> u128 {
    (u128::from(slots + 1) << 64) / u128::from(weight)
}
