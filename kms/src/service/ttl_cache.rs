//! A bounded cache for keys that an external key service has generated or unwrapped. Expired keys
//! stay in memory until they are evicted, so `TtlCache::evict_expired` must be called periodically.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Maximum number of entries. A full cache uses a few MiB.
const ENTRIES_MAX: usize = 10_000;

/// The lookup key of a cache entry, computed with `digest_of_parts`.
pub type EntryDigest = [u8; 32];

/// A cache whose entries expire after a fixed time.
pub struct TtlCache<V> {
    entries: Mutex<HashMap<EntryDigest, (Instant, V)>>,
    ttl: Duration,
}

impl<V: Clone> TtlCache<V> {
    /// Creates an empty cache. A zero `ttl` disables caching.
    pub fn new(ttl: Duration) -> Self {
        Self {
            entries: Mutex::default(),
            ttl,
        }
    }

    /// Returns the entry's value, unless it has expired.
    pub fn get(&self, entry_digest: &EntryDigest) -> Option<V> {
        let entries = self.entries.lock();
        let (expires_at, value) = entries.get(entry_digest)?;
        (Instant::now() < *expires_at).then(|| value.clone())
    }

    /// Inserts an entry. If the cache is full, first evicts the expired entries. If it is still
    /// full, evicts an arbitrary entry.
    pub fn insert(&self, entry_digest: EntryDigest, value: V) {
        if self.ttl.is_zero() {
            return;
        }
        let mut entries = self.entries.lock();
        if entries.len() >= ENTRIES_MAX {
            let now = Instant::now();
            entries.retain(|_, (expires_at, _)| now < *expires_at);
        }
        if entries.len() >= ENTRIES_MAX
            && let Some(digest_to_evict) = entries.keys().next().copied()
        {
            entries.remove(&digest_to_evict);
        }
        entries.insert(entry_digest, (Instant::now() + self.ttl, value));
    }

    /// Removes expired entries.
    pub fn evict_expired(&self) {
        let now = Instant::now();
        self.entries
            .lock()
            .retain(|_, (expires_at, _)| now < *expires_at);
    }
}

/// Hashes a sequence of byte strings. Each string is prefixed with its length, so that `["a",
/// "bc"]` and `["ab", "c"]` have different digests.
pub fn digest_of_parts(parts: &[&[u8]]) -> EntryDigest {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher
            .update(&(part.len() as u64).to_le_bytes())
            .update(part);
    }
    *hasher.finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_and_cache_size_is_bounded() {
        let cache = TtlCache::new(Duration::from_hours(1));
        for number in 0..ENTRIES_MAX + 5 {
            cache.insert(digest_of_parts(&[&number.to_le_bytes()]), number);
        }
        assert_eq!(cache.entries.lock().len(), ENTRIES_MAX);
        assert_eq!(
            cache.get(&digest_of_parts(&[&(ENTRIES_MAX + 4).to_le_bytes()])),
            Some(ENTRIES_MAX + 4)
        );
        let short_ttl_cache = TtlCache::new(Duration::from_millis(1));
        short_ttl_cache.insert([0; 32], ());
        std::thread::sleep(Duration::from_millis(5));
        assert_eq!(short_ttl_cache.get(&[0; 32]), None);
        short_ttl_cache.evict_expired();
        assert!(short_ttl_cache.entries.lock().is_empty());
        let disabled_cache = TtlCache::new(Duration::ZERO);
        disabled_cache.insert([0; 32], ());
        assert!(disabled_cache.entries.lock().is_empty());
        assert_ne!(
            digest_of_parts(&[b"a", b"bc"]),
            digest_of_parts(&[b"ab", b"c"])
        );
    }
}
