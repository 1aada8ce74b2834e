//! The page allocator of a registered memory pool. It tracks *runs* (ranges of consecutive free
//! pages), and merges adjacent ones. It allocates from the smallest run that fits. Among runs of
//! equal size, it picks the one with the lowest address. Every operation is O(log n).
//!
//! This best-fit policy tends to reuse pages. The high addresses of a lightly used pool are
//! therefore never touched, and take no physical memory. The allocator itself only tracks page
//! numbers, and never accesses the memory.
//!
//! Invariant: `runs_by_first_page` and `runs_by_size` hold the same runs, which are non-empty,
//! disjoint and never adjacent.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Maximum number of runs examined by `allocate_within`.
const SCAN_RUNS_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct PageAllocator {
    /// Maps each run's first page to its length in pages.
    runs_by_first_page: BTreeMap<u32, u32>,
    /// Each run as (length in pages, first page).
    runs_by_size: BTreeSet<(u32, u32)>,
    free_page_count: u32,
}

impl PageAllocator {
    /// Creates an allocator with `page_count` free pages.
    pub(crate) fn new(page_count: u32) -> Self {
        let mut allocator = Self {
            runs_by_first_page: BTreeMap::new(),
            runs_by_size: BTreeSet::new(),
            free_page_count: 0,
        };
        allocator.release(0, page_count);
        allocator
    }

    /// Allocates `page_count` consecutive pages, and returns the first one.
    pub(crate) fn allocate(&mut self, page_count: u32) -> Option<u32> {
        let (run_len, first_page) = self.runs_by_size.range((page_count, 0)..).next().copied()?;
        Some(self.allocate_from_run((run_len, first_page), first_page, page_count))
    }

    /// Like `allocate`, but only from pages within `page_range`. Gives up after examining
    /// `SCAN_RUNS_MAX` runs.
    pub(crate) fn allocate_within(
        &mut self,
        page_count: u32,
        page_range: &Range<u32>,
    ) -> Option<u32> {
        let mut runs = self
            .runs_by_size
            .range((page_count, 0)..)
            .take(SCAN_RUNS_MAX);
        let (run, start_page) = runs.find_map(|&(run_len, first_page)| {
            let start_page = first_page.max(page_range.start);
            let end_page = (first_page + run_len).min(page_range.end);
            (end_page.saturating_sub(start_page) >= page_count)
                .then_some(((run_len, first_page), start_page))
        })?;
        Some(self.allocate_from_run(run, start_page, page_count))
    }

    /// Takes `page_count` pages out of a free run, beginning at `start_page`. Returns `start_page`.
    fn allocate_from_run(
        &mut self,
        (run_len, run_first_page): (u32, u32),
        start_page: u32,
        page_count: u32,
    ) -> u32 {
        self.remove_run(run_first_page, run_len);
        let pages_before = start_page - run_first_page;
        let pages_after = run_first_page + run_len - start_page - page_count;
        if pages_before > 0 {
            self.insert_run(run_first_page, pages_before);
        }
        if pages_after > 0 {
            self.insert_run(start_page + page_count, pages_after);
        }
        self.free_page_count -= page_count;
        start_page
    }

    /// Frees allocated pages. They may be a whole allocation or a part of one.
    pub(crate) fn release(&mut self, first_page: u32, page_count: u32) {
        if page_count == 0 {
            return;
        }
        self.free_page_count += page_count;
        let mut first_page = first_page;
        let mut page_count = page_count;
        if let Some((&previous_first_page, &previous_len)) =
            self.runs_by_first_page.range(..first_page).next_back()
            && previous_first_page + previous_len == first_page
        {
            self.remove_run(previous_first_page, previous_len);
            (first_page, page_count) = (previous_first_page, previous_len + page_count);
        }
        if let Some(&next_len) = self.runs_by_first_page.get(&(first_page + page_count)) {
            self.remove_run(first_page + page_count, next_len);
            page_count += next_len;
        }
        self.insert_run(first_page, page_count);
    }

    pub(crate) fn free_page_count(&self) -> u32 {
        self.free_page_count
    }

    fn insert_run(&mut self, first_page: u32, page_count: u32) {
        self.runs_by_first_page.insert(first_page, page_count);
        self.runs_by_size.insert((page_count, first_page));
    }

    fn remove_run(&mut self, first_page: u32, page_count: u32) {
        self.runs_by_first_page.remove(&first_page);
        self.runs_by_size.remove(&(page_count, first_page));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Compares the allocator with a model that has one bit per page.
        #[test]
        fn allocator_matches_bitmap_model(steps in prop::collection::vec((any::<bool>(), 1u32..40, any::<prop::sample::Index>()), 1..200)) {
            let mut allocator = PageAllocator::new(256);
            let mut used_pages = [false; 256];
            let mut allocations: Vec<(u32, u32)> = Vec::new();
            for (should_allocate, page_count, index) in steps {
                if should_allocate || allocations.is_empty() {
                    // For even sizes, try the upper half of the pool first, to cover
                    // `allocate_within`.
                    let upper_half_page = if page_count % 2 == 0 { allocator.allocate_within(page_count, &(128..256)) } else { None };
                    prop_assert!(upper_half_page.is_none_or(|first_page| first_page >= 128));
                    match upper_half_page.or_else(|| allocator.allocate(page_count)) {
                        Some(first_page) => {
                            for page in first_page..first_page + page_count {
                                prop_assert!(!used_pages[page as usize]);
                                used_pages[page as usize] = true;
                            }
                            allocations.push((first_page, page_count));
                        }
                        None => {
                            let longest_free_run = used_pages.split(|used| *used).map(<[bool]>::len).max().unwrap_or(0);
                            prop_assert!(longest_free_run < page_count as usize);
                        }
                    }
                } else {
                    let (first_page, page_count) = allocations.swap_remove(index.index(allocations.len()));
                    used_pages[first_page as usize..(first_page + page_count) as usize].fill(false);
                    allocator.release(first_page, page_count);
                }
                prop_assert_eq!(allocator.free_page_count() as usize, used_pages.iter().filter(|used| !**used).count());
            }
            for (first_page, page_count) in allocations {
                allocator.release(first_page, page_count);
            }
            prop_assert_eq!(allocator.allocate(256), Some(0));
        }
    }
}
