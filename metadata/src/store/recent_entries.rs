//! In-memory cache of the newest entries of a metadata group's Raft log.
//!
//! Invariant: the entries are contiguous. [`RecentEntries::evict_to_limit`] evicts the oldest
//! entries until the rest fit the size limit, but always keeps the newest.

use crate::raft_types::Entry;
use std::collections::VecDeque;
use std::ops::Range;

/// Cache size limit per group. The newest entry is always kept.
const CACHE_BYTES_MAX: usize = 8 << 20;

/// The cached entries, each with its size in bytes.
#[derive(Default)]
pub(crate) struct RecentEntries {
    entries: VecDeque<(Entry, usize)>,
    total_bytes: usize,
}

impl RecentEntries {
    /// Returns the index of the oldest cached entry.
    pub(super) fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|(entry, _)| entry.log_id.index)
    }

    /// Adds cached entries to `collector`. If the next entries that it needs are only on disk, adds
    /// nothing and returns their index range.
    pub(super) fn copy_into_collector(&self, collector: &mut EntryCollector) -> Option<Range<u64>> {
        let first_cached_index = self.first_index().unwrap_or(u64::MAX);
        let Some(offset) = collector.next_index.checked_sub(first_cached_index) else {
            return Some(collector.next_index..collector.end_index.min(first_cached_index));
        };
        collector.extend(self.entries.iter().skip(offset as usize).cloned());
        None
    }

    pub(super) fn push(&mut self, entry: Entry, entry_bytes: usize) {
        self.total_bytes += entry_bytes;
        self.entries.push_back((entry, entry_bytes));
    }

    pub(super) fn evict_to_limit(&mut self) {
        while self.total_bytes > CACHE_BYTES_MAX && self.entries.len() > 1 {
            self.total_bytes -= self.entries.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }

    pub(super) fn drop_before(&mut self, index: u64) {
        while self
            .first_index()
            .is_some_and(|first_index| first_index < index)
        {
            self.total_bytes -= self.entries.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }

    pub(super) fn drop_from(&mut self, index: u64) {
        while self
            .entries
            .back()
            .is_some_and(|(entry, _)| entry.log_id.index >= index)
        {
            self.total_bytes -= self.entries.pop_back().map_or(0, |(_, bytes)| bytes);
        }
    }
}

/// Collects consecutive log entries, until it reaches an end index or a size limit.
pub(super) struct EntryCollector {
    pub(super) entries: Vec<Entry>,
    pub(super) next_index: u64,
    end_index: u64,
    remaining_bytes: usize,
}

impl EntryCollector {
    /// Creates a collector for the entries in `start_index..end_index`. The last entry may take the
    /// total size over `bytes_max`.
    pub(super) fn new(start_index: u64, end_index: u64, bytes_max: usize) -> Self {
        Self {
            entries: Vec::new(),
            next_index: start_index,
            end_index,
            remaining_bytes: bytes_max,
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.next_index >= self.end_index || self.remaining_bytes == 0
    }

    /// Adds entries, each given with its size in bytes. Stops when the collector is complete, or at
    /// an entry whose index is not `next_index`.
    pub(super) fn extend(&mut self, entries: impl IntoIterator<Item = (Entry, usize)>) {
        for (entry, entry_bytes) in entries {
            if self.is_complete() || entry.log_id.index != self.next_index {
                return;
            }
            self.next_index += 1;
            self.remaining_bytes = self.remaining_bytes.saturating_sub(entry_bytes);
            self.entries.push(entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::LogId;
    use openraft::{CommittedLeaderId, EntryPayload};

    fn entry_with_size(index: u64) -> (Entry, usize) {
        let log_id = LogId::new(CommittedLeaderId::new(1, 1), index);
        (
            Entry {
                log_id,
                payload: EntryPayload::Blank,
            },
            10,
        )
    }

    #[test]
    fn collector_takes_cached_entries_only_after_the_earlier_ones_from_disk() {
        let mut cache = RecentEntries::default();
        (5..10)
            .map(entry_with_size)
            .for_each(|(entry, bytes)| cache.push(entry, bytes));
        let mut collector = EntryCollector::new(3, 9, usize::MAX);
        assert_eq!(cache.copy_into_collector(&mut collector), Some(3..5));
        assert!(collector.entries.is_empty());
        collector.extend([entry_with_size(4)]);
        assert!(
            collector.entries.is_empty(),
            "an entry after a gap is ignored"
        );
        collector.extend([entry_with_size(3), entry_with_size(4), entry_with_size(6)]);
        assert_eq!(cache.copy_into_collector(&mut collector), None);
        let indexes: Vec<u64> = collector
            .entries
            .iter()
            .map(|entry| entry.log_id.index)
            .collect();
        assert_eq!(indexes, [3, 4, 5, 6, 7, 8]);
    }
}
