//! Tracks the sequence numbers of a gateway's commands, stripes and reads. A number is *undecided*
//! while its operation has no known outcome.

use std::collections::BTreeMap;

/// Allocates sequence numbers, and keeps a reference count for each undecided one.
#[derive(Default)]
pub(super) struct SequenceTracker {
    last_allocated: u64,
    ref_counts: BTreeMap<u64, usize>,
}

impl SequenceTracker {
    pub(super) fn allocate(&mut self) -> u64 {
        self.last_allocated += 1;
        self.ref_counts.insert(self.last_allocated, 1);
        self.last_allocated
    }
    pub(super) fn add_ref(&mut self, number: u64) {
        *self.ref_counts.entry(number).or_default() += 1;
    }
    /// Removes a reference. The number counts as decided once it has no references.
    pub(super) fn release(&mut self, number: u64) {
        if let Some(ref_count) = self.ref_counts.get_mut(&number) {
            *ref_count -= 1;
            if *ref_count == 0 {
                self.ref_counts.remove(&number);
            }
        }
    }
    /// Returns the lowest undecided number, or the next number if all are decided.
    pub(super) fn lowest_undecided(&self) -> u64 {
        self.ref_counts
            .first_key_value()
            .map_or(self.peek_next(), |(number, _)| *number)
    }
    /// Returns the next number to be allocated.
    pub(super) fn peek_next(&self) -> u64 {
        self.last_allocated + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_stays_undecided_while_referenced() {
        let mut tracker = SequenceTracker::default();
        assert_eq!(
            (
                tracker.allocate(),
                tracker.allocate(),
                tracker.lowest_undecided()
            ),
            (1, 2, 1)
        );
        tracker.add_ref(1);
        tracker.release(2);
        tracker.release(1);
        assert_eq!(tracker.lowest_undecided(), 1);
        tracker.release(1);
        assert_eq!(tracker.lowest_undecided(), 3);
        tracker.release(1);
        assert_eq!(tracker.lowest_undecided(), 3);
    }
}
