//! Where readers put what they have gathered while their client takes what it was given. When others need the memory, what was gathered first
//! goes, and its reader gathers it again once the client goes on: clients that pause or are slow hold no memory from others, however many they are.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::time::Instant;

/// So long clients may take for what was gathered, whoever waits: else readers that do not pause would gather one stripe over and over.
const MIN_RETENTION: Duration = Duration::from_secs(1);

/// What a reader has gathered, and can gather again.
pub(crate) trait Readahead: Send + 'static {
    /// About what it takes of the memory that readers share.
    fn bytes(&self) -> usize;
}

/// When something was gathered, and a number of its own.
type Key = (Instant, u64);

pub(crate) struct ReadaheadPool {
    entries: Mutex<Entries>,
    min_retention: Duration,
}

#[derive(Default)]
struct Entries {
    next: u64,
    by_age: BTreeMap<Key, Arc<dyn Reclaim>>,
}

/// What can be taken from its reader.
trait Reclaim: Send + Sync {
    /// Lets it go; its bytes.
    fn reclaim(&self) -> usize;
}

impl<T: Readahead> Reclaim for Mutex<Option<T>> {
    fn reclaim(&self) -> usize {
        let taken = self.lock().take();
        taken.map_or(0, |taken| taken.bytes())
    }
}

/// What a reader has put into the pool. It goes when this is dropped.
pub(crate) struct Pooled<T> {
    pool: Arc<ReadaheadPool>,
    key: Key,
    readahead: Arc<Mutex<Option<T>>>,
}

impl Default for ReadaheadPool {
    fn default() -> Self {
        Self { entries: Mutex::default(), min_retention: MIN_RETENTION.scaled() }
    }
}

impl ReadaheadPool {
    /// Whoever takes what it has put here and puts back the rest says again when it was gathered: it gets no younger.
    pub(crate) fn put<T: Readahead>(self: &Arc<Self>, readahead: T, gathered_at: Instant) -> Pooled<T> {
        let readahead = Arc::new(Mutex::new(Some(readahead)));
        let mut entries = self.entries.lock();
        entries.next += 1;
        let key = (gathered_at, entries.next);
        entries.by_age.insert(key, readahead.clone());
        Pooled { pool: self.clone(), key, readahead }
    }

    /// Lets go what was gathered first, if that is long ago; its bytes.
    pub(crate) fn reclaim_oldest(&self) -> Option<usize> {
        let oldest = {
            let mut entries = self.entries.lock();
            let oldest = entries.by_age.first_entry()?;
            (oldest.key().0.elapsed() >= self.min_retention).then(|| oldest.remove())?
        };
        Some(oldest.reclaim())
    }
}

impl<T> Pooled<T> {
    /// Takes it back, if it is still there.
    pub(crate) fn take(self) -> Option<T> {
        self.readahead.lock().take()
    }
}

impl<T> Drop for Pooled<T> {
    fn drop(&mut self) {
        self.pool.entries.lock().by_age.remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Readahead for u32 {
        fn bytes(&self) -> usize {
            *self as usize
        }
    }

    #[test]
    fn oldest_entry_is_reclaimed_first_after_min_retention() {
        let mut pool = Arc::new(ReadaheadPool::default());
        let hour = Duration::from_secs(3600);
        Arc::get_mut(&mut pool).unwrap().min_retention = hour;
        let now = Instant::now();
        drop(pool.put(0_u32, now));
        let kept = pool.put(1_u32, now);
        assert_eq!(pool.reclaim_oldest(), None);
        assert_eq!(kept.take(), Some(1));
        let [young, old, older] = [0, 1, 2].map(|hours: u32| pool.put(hours, now - hours * hour));
        assert_eq!(
            (pool.reclaim_oldest(), pool.reclaim_oldest(), pool.reclaim_oldest()),
            (Some(2), Some(1), None)
        );
        assert_eq!((young.take(), old.take(), older.take()), (Some(0), None, None));
    }
}
