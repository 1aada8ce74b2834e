//! Holds the data that readers (GET requests) have read ahead, until their clients are ready for
//! it. Each reader's data is one entry. Under memory pressure the oldest entry is evicted, and its
//! reader fetches the data again when the client resumes. Slow or paused clients therefore cannot
//! starve other requests of memory.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::time::Instant;

/// Minimum age of an entry before it can be evicted. Otherwise active readers would fetch the same
/// stripe repeatedly.
const MIN_AGE_BEFORE_EVICTION: Duration = Duration::from_secs(1);

/// Buffered data that a reader can fetch again.
pub(crate) trait ReadaheadData: Send + 'static {
    /// Returns the approximate number of bytes that the data occupies in the registered memory
    /// pool.
    fn bytes(&self) -> usize;
}

/// The time at which an entry's data was fetched, and a unique sequence number.
type EntryKey = (Instant, u64);

pub(crate) struct ReadaheadPool {
    entry_table: Mutex<EntryTable>,
    min_age_before_eviction: Duration,
}

#[derive(Default)]
struct EntryTable {
    next_sequence: u64,
    entries_by_age: BTreeMap<EntryKey, Arc<dyn Evictable>>,
}

trait Evictable: Send + Sync {
    /// Drops the data, and returns its size in bytes.
    fn reclaim(&self) -> usize;
}

impl<T: ReadaheadData> Evictable for Mutex<Option<T>> {
    fn reclaim(&self) -> usize {
        let data = self.lock().take();
        data.map_or(0, |data| data.bytes())
    }
}

/// A reader's handle to its entry. Dropping it removes the entry.
pub(crate) struct ReadaheadHandle<T> {
    pool: Arc<ReadaheadPool>,
    key: EntryKey,
    buffered_data: Arc<Mutex<Option<T>>>,
}

impl Default for ReadaheadPool {
    fn default() -> Self {
        Self {
            entry_table: Mutex::default(),
            min_age_before_eviction: MIN_AGE_BEFORE_EVICTION.scaled(),
        }
    }
}

impl ReadaheadPool {
    /// Adds an entry. Its age is measured from `fetched_at`. A reader that puts back unsent data
    /// passes the original fetch time, so that the age is not reset.
    pub(crate) fn insert<T: ReadaheadData>(
        self: &Arc<Self>,
        buffered_data: T,
        fetched_at: Instant,
    ) -> ReadaheadHandle<T> {
        let buffered_data = Arc::new(Mutex::new(Some(buffered_data)));
        let mut entry_table = self.entry_table.lock();
        entry_table.next_sequence += 1;
        let key = (fetched_at, entry_table.next_sequence);
        entry_table
            .entries_by_age
            .insert(key, buffered_data.clone());
        ReadaheadHandle {
            pool: self.clone(),
            key,
            buffered_data,
        }
    }

    /// Evicts the oldest entry if it is old enough, and returns its size in bytes.
    pub(crate) fn evict_oldest(&self) -> Option<usize> {
        let oldest_entry = {
            let mut entry_table = self.entry_table.lock();
            let oldest_entry = entry_table.entries_by_age.first_entry()?;
            (oldest_entry.key().0.elapsed() >= self.min_age_before_eviction)
                .then(|| oldest_entry.remove())?
        };
        Some(oldest_entry.reclaim())
    }
}

impl<T> ReadaheadHandle<T> {
    /// Takes the data back, unless it has been evicted.
    pub(crate) fn into_data(self) -> Option<T> {
        self.buffered_data.lock().take()
    }
}

impl<T> Drop for ReadaheadHandle<T> {
    fn drop(&mut self) {
        self.pool
            .entry_table
            .lock()
            .entries_by_age
            .remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl ReadaheadData for u32 {
        fn bytes(&self) -> usize {
            *self as usize
        }
    }

    #[test]
    fn oldest_entry_is_evicted_first_after_min_age() {
        let mut pool = Arc::new(ReadaheadPool::default());
        let one_hour = Duration::from_secs(3600);
        Arc::get_mut(&mut pool).unwrap().min_age_before_eviction = one_hour;
        let now = Instant::now();
        drop(pool.insert(0_u32, now));
        let handle = pool.insert(1_u32, now);
        assert_eq!(pool.evict_oldest(), None);
        assert_eq!(handle.into_data(), Some(1));
        let [new_entry, hour_old_entry, oldest_entry] =
            [0, 1, 2].map(|hours: u32| pool.insert(hours, now - hours * one_hour));
        assert_eq!(
            (
                pool.evict_oldest(),
                pool.evict_oldest(),
                pool.evict_oldest()
            ),
            (Some(2), Some(1), None)
        );
        assert_eq!(
            (
                new_entry.into_data(),
                hour_old_entry.into_data(),
                oldest_entry.into_data()
            ),
            (Some(0), None, None)
        );
    }
}
