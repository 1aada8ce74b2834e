//! A pool's page allocator: best fit, lowest address first, with adjacent free runs merged. Every
//! operation is O(log n).
//!
//! Best fit reuses pages, so that the untouched end of a pool stays out of the resident set. The
//! allocator only counts pages, and never touches memory.
//!
//! Invariant: `runs_by_page` and `runs_by_size` hold the same runs, which are non-empty, disjoint
//! and never adjacent.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Maximum number of runs examined by `allocate_within`.
const SCAN_RUNS_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct Allocator {
    by_page: BTreeMap<u32, u32>,
    by_size: BTreeSet<(u32, u32)>,
    free_pages: u32,
}

impl Allocator {
    /// Creates an allocator with all `pages` free.
    pub(crate) fn new(pages: u32) -> Self {
        let mut this = Self {
            by_page: BTreeMap::new(),
            by_size: BTreeSet::new(),
            free_pages: 0,
        };
        this.release(0, pages);
        this
    }

    /// Allocates a run of `pages`, and returns its first page.
    pub(crate) fn allocate(&mut self, pages: u32) -> Option<u32> {
        let (run, first) = self.by_size.range((pages, 0)..).next().copied()?;
        Some(self.take((run, first), first, pages))
    }

    /// Like `allocate`, within `range`. Gives up after `SCAN_RUNS_MAX` candidates.
    pub(crate) fn allocate_within(&mut self, pages: u32, range: &Range<u32>) -> Option<u32> {
        let mut runs = self.by_size.range((pages, 0)..).take(SCAN_RUNS_MAX);
        let (run, start) = runs.find_map(|&(run, first)| {
            let (start, end) = (first.max(range.start), (first + run).min(range.end));
            (end.saturating_sub(start) >= pages).then_some(((run, first), start))
        })?;
        Some(self.take(run, start, pages))
    }

    /// Removes `pages` from a free run, beginning at `start`.
    fn take(&mut self, (run, first): (u32, u32), start: u32, pages: u32) -> u32 {
        self.remove(first, run);
        let (before, after) = (start - first, first + run - start - pages);
        if before > 0 {
            self.insert(first, before);
        }
        if after > 0 {
            self.insert(start + pages, after);
        }
        self.free_pages -= pages;
        start
    }

    /// Frees a run that `allocate` returned, or a part of one.
    pub(crate) fn release(&mut self, first: u32, pages: u32) {
        if pages == 0 {
            return;
        }
        self.free_pages += pages;
        let (mut first, mut pages) = (first, pages);
        if let Some((&before, &run)) = self.by_page.range(..first).next_back()
            && before + run == first
        {
            self.remove(before, run);
            (first, pages) = (before, run + pages);
        }
        if let Some(&run) = self.by_page.get(&(first + pages)) {
            self.remove(first + pages, run);
            pages += run;
        }
        self.insert(first, pages);
    }

    pub(crate) fn free_pages(&self) -> u32 {
        self.free_pages
    }

    fn insert(&mut self, first: u32, pages: u32) {
        self.by_page.insert(first, pages);
        self.by_size.insert((pages, first));
    }

    fn remove(&mut self, first: u32, pages: u32) {
        self.by_page.remove(&first);
        self.by_size.remove(&(pages, first));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Compares the allocator with a model that has one bit per page.
        #[test]
        fn runs_are_disjoint_and_come_back(steps in prop::collection::vec((any::<bool>(), 1u32..40, any::<prop::sample::Index>()), 1..200)) {
            let mut allocator = Allocator::new(256);
            let mut used = [false; 256];
            let mut held: Vec<(u32, u32)> = Vec::new();
            for (take, pages, which) in steps {
                if take || held.is_empty() {
                    // Try the upper half first.
                    let near = if pages % 2 == 0 { allocator.allocate_within(pages, &(128..256)) } else { None };
                    prop_assert!(near.is_none_or(|first| first >= 128));
                    match near.or_else(|| allocator.allocate(pages)) {
                        Some(first) => {
                            for page in first..first + pages {
                                prop_assert!(!used[page as usize]);
                                used[page as usize] = true;
                            }
                            held.push((first, pages));
                        }
                        None => {
                            let longest = used.split(|used| *used).map(<[bool]>::len).max().unwrap_or(0);
                            prop_assert!(longest < pages as usize);
                        }
                    }
                } else {
                    let (first, pages) = held.swap_remove(which.index(held.len()));
                    used[first as usize..(first + pages) as usize].fill(false);
                    allocator.release(first, pages);
                }
                prop_assert_eq!(allocator.free_pages() as usize, used.iter().filter(|used| !**used).count());
            }
            for (first, pages) in held {
                allocator.release(first, pages);
            }
            prop_assert_eq!(allocator.allocate(256), Some(0));
        }
    }
}
