//! Keys that a service has unwrapped or made, for a while: so many at most, and cleared from memory when their time is over.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Most entries. With a cached key each, some MiB.
const ENTRIES_MAX: usize = 10_000;

/// The digest of what an entry was asked for by.
pub type Digest = [u8; 32];

/// Entries that end by themselves.
pub struct TtlCache<V> {
    entries: Mutex<HashMap<Digest, (Instant, V)>>,
    ttl: Duration,
}

impl<V: Clone> TtlCache<V> {
    /// Each entry is there for so long.
    pub fn new(ttl: Duration) -> Self {
        Self { entries: Mutex::default(), ttl }
    }

    /// What is there under this name.
    pub fn get(&self, name: &Digest) -> Option<V> {
        let entries = self.entries.lock();
        let (until, value) = entries.get(name)?;
        (Instant::now() < *until).then(|| value.clone())
    }

    /// Adds one. Where there is no room, another one goes.
    pub fn put(&self, name: Digest, value: V) {
        if self.ttl.is_zero() {
            return;
        }
        let mut entries = self.entries.lock();
        if entries.len() >= ENTRIES_MAX {
            let now = Instant::now();
            entries.retain(|_, (until, _)| now < *until);
        }
        if entries.len() >= ENTRIES_MAX
            && let Some(any) = entries.keys().next().copied()
        {
            entries.remove(&any);
        }
        entries.insert(name, (Instant::now() + self.ttl, value));
    }

    /// Removes those whose time is over.
    pub fn sweep(&self) {
        let now = Instant::now();
        self.entries.lock().retain(|_, (until, _)| now < *until);
    }
}

/// The digest of these parts, in this order.
pub fn digest(parts: &[&[u8]]) -> Digest {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    *hasher.finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_and_are_bounded() {
        let cache = TtlCache::new(Duration::from_hours(1));
        for number in 0..ENTRIES_MAX + 5 {
            cache.put(digest(&[&number.to_le_bytes()]), number);
        }
        assert_eq!(cache.entries.lock().len(), ENTRIES_MAX);
        assert_eq!(cache.get(&digest(&[&(ENTRIES_MAX + 4).to_le_bytes()])), Some(ENTRIES_MAX + 4));
        let short = TtlCache::new(Duration::from_millis(1));
        short.put([0; 32], ());
        std::thread::sleep(Duration::from_millis(5));
        assert_eq!(short.get(&[0; 32]), None);
        short.sweep();
        assert!(short.entries.lock().is_empty());
        let none = TtlCache::new(Duration::ZERO);
        none.put([0; 32], ());
        assert!(none.entries.lock().is_empty());
        assert_ne!(digest(&[b"a", b"bc"]), digest(&[b"ab", b"c"]));
    }
}
