//! Counters keyed by names that are not known in advance, such as error codes and bucket names.
//! Looking up an existing counter is lock-free.

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A miss is a lookup of a name that has no counter. While the map is full, eviction is attempted
/// once per this many misses. Eviction is too slow to run on every miss.
const MISSES_PER_EVICTION_ATTEMPT: usize = 1000;

type CounterMap<T> = HashMap<Box<str>, Arc<T>>;

/// A bounded map of counters.
#[derive(Debug)]
pub struct NamedCounters<T> {
    counters: ArcSwap<CounterMap<T>>,
    /// Held during an insertion, so that insertions run one at a time.
    insert_lock: Mutex<()>,
    /// Number of misses since the last insertion. Counted only while the map is full.
    misses_while_full: AtomicUsize,
}

impl<T> Default for NamedCounters<T> {
    fn default() -> Self {
        Self {
            counters: ArcSwap::default(),
            insert_lock: Mutex::default(),
            misses_while_full: AtomicUsize::new(0),
        }
    }
}

impl<T: Default> NamedCounters<T> {
    /// Returns the counter for `name`, creating it if necessary.
    ///
    /// If the map already has `max_counters` entries, this may evict the names for which
    /// `should_keep` returns false. Returns `None` if the map is still full.
    pub fn get_or_insert(
        &self,
        name: &str,
        max_counters: usize,
        should_keep: impl Fn(&str) -> bool,
    ) -> Option<Arc<T>> {
        {
            let counters = self.counters.load();
            if let Some(counter) = counters.get(name) {
                return Some(counter.clone());
            }
            let is_full = counters.len() >= max_counters;
            if is_full
                && !self
                    .misses_while_full
                    .fetch_add(1, Ordering::Relaxed)
                    .is_multiple_of(MISSES_PER_EVICTION_ATTEMPT)
            {
                return None;
            }
        }
        let _guard = self.insert_lock.lock();
        let mut counters = CounterMap::clone(&self.counters.load());
        if let Some(counter) = counters.get(name) {
            return Some(counter.clone());
        }
        if counters.len() >= max_counters {
            counters.retain(|name, _| should_keep(name));
        }
        if counters.len() >= max_counters {
            return None;
        }
        let new_counter = Arc::<T>::default();
        counters.insert(name.into(), new_counter.clone());
        self.counters.store(Arc::new(counters));
        self.misses_while_full.store(0, Ordering::Relaxed);
        Some(new_counter)
    }

    /// Returns the current map of counters.
    pub fn snapshot(&self) -> Arc<CounterMap<T>> {
        self.counters.load_full()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicU64;

    #[test]
    fn counter_count_never_exceeds_limit() {
        let counters = NamedCounters::<AtomicU64>::default();
        let try_increment = |name: &str, evictable_name: &str| {
            let counter = counters.get_or_insert(name, 2, |name| name != evictable_name);
            counter.map(|counter| counter.fetch_add(1, Ordering::Relaxed) + 1)
        };
        assert_eq!(
            (
                try_increment("a", ""),
                try_increment("b", ""),
                try_increment("a", "")
            ),
            (Some(1), Some(1), Some(2))
        );
        assert_eq!(
            (try_increment("c", ""), try_increment("a", "")),
            (None, Some(3))
        );
        assert_eq!(
            try_increment("c", "b"),
            None,
            "eviction must not be attempted on every request"
        );
        assert_eq!(
            (1..MISSES_PER_EVICTION_ATTEMPT).find_map(|_| try_increment("c", "b")),
            Some(1),
            "b must eventually be evicted to make space for c"
        );
        assert_eq!(try_increment("b", ""), None);
        assert_eq!(counters.snapshot().len(), 2);
    }
}
