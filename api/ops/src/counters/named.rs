//! Counters under names that are met as requests come: codes of errors, buckets. Who knows his counter waits for nobody.

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// While all are kept, one in so many requests under other names looks again who makes way: that takes longer than a request may.
const LOOK_EVERY: usize = 1000;

type Known<T> = HashMap<Box<str>, Arc<T>>;

/// So many counters at most.
#[derive(Debug)]
pub struct Named<T> {
    known: ArcSwap<Known<T>>,
    /// Held by who adds one.
    adding: Mutex<()>,
    /// For how many there was no room since somebody made way.
    refused: AtomicUsize,
}

impl<T> Default for Named<T> {
    fn default() -> Self {
        Self { known: ArcSwap::default(), adding: Mutex::default(), refused: AtomicUsize::new(0) }
    }
}

impl<T: Default> Named<T> {
    /// The counter of that name. For a new one where there are `most` already, those make way that nobody needs to keep; `None` when all are kept.
    pub fn get(&self, name: &str, most: usize, is_kept: impl Fn(&str) -> bool) -> Option<Arc<T>> {
        {
            let known = self.known.load();
            if let Some(found) = known.get(name) {
                return Some(found.clone());
            }
            let is_full = known.len() >= most;
            if is_full && !self.refused.fetch_add(1, Ordering::Relaxed).is_multiple_of(LOOK_EVERY) {
                return None;
            }
        }
        let _adding = self.adding.lock();
        let mut known = Known::clone(&self.known.load());
        if let Some(found) = known.get(name) {
            return Some(found.clone());
        }
        if known.len() >= most {
            known.retain(|name, _| is_kept(name));
        }
        if known.len() >= most {
            return None;
        }
        let added = Arc::<T>::default();
        known.insert(name.into(), added.clone());
        self.known.store(Arc::new(known));
        self.refused.store(0, Ordering::Relaxed);
        Some(added)
    }

    /// All of them, as they are now.
    pub fn all(&self) -> Arc<Known<T>> {
        self.known.load_full()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicU64;

    #[test]
    fn there_are_never_more_than_allowed() {
        let named = Named::<AtomicU64>::default();
        let count = |name: &str, gone: &str| {
            let counter = named.get(name, 2, |name| name != gone);
            counter.map(|counter| counter.fetch_add(1, Ordering::Relaxed) + 1)
        };
        assert_eq!((count("a", ""), count("b", ""), count("a", "")), (Some(1), Some(1), Some(2)));
        assert_eq!((count("c", ""), count("a", "")), (None, Some(3)));
        assert_eq!(count("c", "b"), None, "not each request looks who makes way");
        assert_eq!((1..LOOK_EVERY).find_map(|_| count("c", "b")), Some(1), "b made way");
        assert_eq!(count("b", ""), None);
        assert_eq!(named.all().len(), 2);
    }
}
