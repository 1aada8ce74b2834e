//! Counters under names that are met as requests come: codes of errors, buckets. Who knows his counter waits for nobody.

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// While all are kept, one in so many requests under other names looks again who makes way: that takes longer than a request may.
const EVICTION_CHECK_EVERY: usize = 1000;

type CounterMap<T> = HashMap<Box<str>, Arc<T>>;

/// So many counters at most.
#[derive(Debug)]
pub struct NamedCounters<T> {
    counters: ArcSwap<CounterMap<T>>,
    /// Held by who adds one.
    insert_lock: Mutex<()>,
    /// For how many there was no room since somebody made way.
    rejected: AtomicUsize,
}

impl<T> Default for NamedCounters<T> {
    fn default() -> Self {
        Self { counters: ArcSwap::default(), insert_lock: Mutex::default(), rejected: AtomicUsize::new(0) }
    }
}

impl<T: Default> NamedCounters<T> {
    /// The counter of that name. For a new one where there are `most` already, those make way that nobody needs to keep; `None` when all are kept.
    pub fn get(&self, name: &str, limit: usize, should_keep: impl Fn(&str) -> bool) -> Option<Arc<T>> {
        {
            let counters = self.counters.load();
            if let Some(found) = counters.get(name) {
                return Some(found.clone());
            }
            let is_full = counters.len() >= limit;
            if is_full && !self.rejected.fetch_add(1, Ordering::Relaxed).is_multiple_of(EVICTION_CHECK_EVERY)
            {
                return None;
            }
        }
        let _adding = self.insert_lock.lock();
        let mut counters = CounterMap::clone(&self.counters.load());
        if let Some(found) = counters.get(name) {
            return Some(found.clone());
        }
        if counters.len() >= limit {
            counters.retain(|name, _| should_keep(name));
        }
        if counters.len() >= limit {
            return None;
        }
        let added = Arc::<T>::default();
        counters.insert(name.into(), added.clone());
        self.counters.store(Arc::new(counters));
        self.rejected.store(0, Ordering::Relaxed);
        Some(added)
    }

    /// All of them, as they are now.
    pub fn all(&self) -> Arc<CounterMap<T>> {
        self.counters.load_full()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicU64;

    #[test]
    fn counter_count_never_exceeds_limit() {
        let named = NamedCounters::<AtomicU64>::default();
        let count = |name: &str, evictable: &str| {
            let counter = named.get(name, 2, |name| name != evictable);
            counter.map(|counter| counter.fetch_add(1, Ordering::Relaxed) + 1)
        };
        assert_eq!((count("a", ""), count("b", ""), count("a", "")), (Some(1), Some(1), Some(2)));
        assert_eq!((count("c", ""), count("a", "")), (None, Some(3)));
        assert_eq!(count("c", "b"), None, "eviction is not attempted on every request");
        assert_eq!((1..EVICTION_CHECK_EVERY).find_map(|_| count("c", "b")), Some(1), "b was evicted");
        assert_eq!(count("b", ""), None);
        assert_eq!(named.all().len(), 2);
    }
}
