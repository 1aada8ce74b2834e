//! Tracks a lease's undecided commands and stripes, and its reads in progress.

use std::collections::BTreeMap;

/// Allocates sequence numbers, and keeps a reference count for each undecided one.
#[derive(Default)]
pub(super) struct SequenceTracker {
    last: u64,
    open: BTreeMap<u64, usize>,
}

impl SequenceTracker {
    pub(super) fn allocate(&mut self) -> u64 {
        self.last += 1;
        self.open.insert(self.last, 1);
        self.last
    }
    /// Adds a reference to `number`.
    pub(super) fn share(&mut self, number: u64) {
        *self.open.entry(number).or_default() += 1;
    }
    /// Removes a reference. The number is decided when none is left.
    pub(super) fn close(&mut self, number: u64) {
        if let Some(shares) = self.open.get_mut(&number) {
            *shares -= 1;
            if *shares == 0 {
                self.open.remove(&number);
            }
        }
    }
    /// Returns the number below which all are decided.
    pub(super) fn watermark(&self) -> u64 {
        self.open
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
