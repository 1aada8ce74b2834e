//! Tracks a lease's undecided commands and stripes, and its reads in progress.

use std::collections::BTreeMap;

/// Allocates sequence numbers, and keeps a reference count for each undecided one.
#[derive(Default)]
pub(super) struct SequenceTracker {
    last: u64,
    ref_counts: BTreeMap<u64, usize>,
}

impl SequenceTracker {
    pub(super) fn allocate(&mut self) -> u64 {
        self.last += 1;
        self.ref_counts.insert(self.last, 1);
        self.last
    }
    /// Adds a reference to `number`.
    pub(super) fn share(&mut self, number: u64) {
        *self.ref_counts.entry(number).or_default() += 1;
    }
    /// Removes a reference. The number is decided when none is left.
    pub(super) fn close(&mut self, number: u64) {
        if let Some(ref_count) = self.ref_counts.get_mut(&number) {
            *ref_count -= 1;
            if *ref_count == 0 {
                self.ref_counts.remove(&number);
            }
        }
    }
    /// Returns the lowest undecided number, or the next number if all are decided.
    pub(super) fn watermark(&self) -> u64 {
        self.ref_counts
            .first_key_value()
            .map_or(self.next(), |(number, _)| *number)
    }
    /// Returns the next number to be allocated.
    pub(super) fn next(&self) -> u64 {
        self.last + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_stays_open_until_all_shares_are_decided() {
        let mut numbers = SequenceTracker::default();
        assert_eq!(
            (numbers.allocate(), numbers.allocate(), numbers.watermark()),
            (1, 2, 1)
        );
        numbers.share(1);
        numbers.close(2);
        numbers.close(1);
        assert_eq!(numbers.watermark(), 1);
        numbers.close(1);
        assert_eq!(numbers.watermark(), 3);
        numbers.close(1);
        assert_eq!(numbers.watermark(), 3);
    }
}
