//! The DRAM cache: bytes that were read more than once lately, so that a hot object costs no node anything.
//!
//! A key is a range of a stripe, by its id and a digest of its bytes, which never change. Every GET reads its manifest linearizably
//! first, and that says which stripes are the object's now: so what is found here is never stale, and nothing has to be invalidated.
//!
//! Two things keep a scan from flushing it: a range is taken in when it is read for the second time ([`Doorkeeper`]), and what was hit
//! stays before what was not (`quick_cache`). The memory is ordinary, not registered: what a request leaves here must not keep others
//! from theirs, and a hit is copied once into the client's way out as any other read is.
//!
//! Invariant: entries, with those that were evicted while somebody still sends them, are never more than the capacity, but for one entry
//! of each thread; and no byte leaves that does not match the checksum that it was taken in with.

use bytes::Bytes;
use quick_cache::sync::Cache as Table;
use quick_cache::{OptionsBuilder, Weighter};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use tenfour_erasure::{block_sums, crc64, crc64_combine, crc64_of_blocks, verify_blocks};
use tenfour_ops::counters::{Counters, count};
use tenfour_types::limits::CRC_BLOCK_BYTES;
use tenfour_types::{Digest, StripeId};

/// The longest range that is kept, bytes: of longer ones the nodes' work is small beside the bytes'.
pub(crate) const CACHED_BYTES_MAX: usize = 1 << 20;
/// What an entry takes beside its bytes, about.
const ENTRY_BYTES: usize = 256;
/// The table is one for each so many bytes of the capacity, at most [`SHARDS_MAX`]: each has to hold several entries.
const BYTES_PER_SHARD: usize = 16 * CACHED_BYTES_MAX;
const SHARDS_MAX: usize = 64;
/// Of the capacity, so much is for entries that were evicted and are still being sent: a sixteenth.
const EVICTED_IN_USE_DIVISOR: usize = 16;
/// Ranges that were read once and are remembered for it.
const DOORKEEPER_ENTRIES: usize = 1 << 16;

/// The same in every run: nobody chooses the names of stripes.
type RangeHasher = BuildHasherDefault<DefaultHasher>;

/// A range of a stripe's data bytes. Who trusts ids alone trusts that none was ever given out twice, over every restore of metadata.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct StripeRange {
    pub(crate) stripe: StripeId,
    /// Of a parity shard, and so of all data.
    pub(crate) digest: Digest,
    pub(crate) first: u32,
    pub(crate) end: u32,
}

/// The cache of one gateway.
pub(crate) struct Cache {
    /// None when it is off.
    table: Option<Table<StripeRange, Entry, ByteWeighter, RangeHasher>>,
    doorkeeper: Doorkeeper,
    counters: Arc<Counters>,
    /// All entries that live, here or on their way out, at most `capacity_bytes`.
    used_bytes: Arc<AtomicU64>,
    capacity_bytes: u64,
}

#[derive(Clone)]
struct Entry {
    bytes: Bytes,
    /// Of each block of [`CRC_BLOCK_BYTES`].
    checksums: Arc<[u64]>,
}

#[derive(Clone)]
struct ByteWeighter;

impl Weighter<StripeRange, Entry> for ByteWeighter {
    fn weight(&self, _: &StripeRange, entry: &Entry) -> u64 {
        (entry.bytes.len() + ENTRY_BYTES) as u64
    }
}

impl Cache {
    /// Of so many bytes; 0: none.
    pub(crate) fn new(capacity_bytes: usize, counters: Arc<Counters>) -> Self {
        let table_bytes = capacity_bytes - capacity_bytes / EVICTED_IN_USE_DIVISOR;
        let options = OptionsBuilder::new()
            .shards((table_bytes / BYTES_PER_SHARD).clamp(1, SHARDS_MAX))
            .estimated_items_capacity(table_bytes / CRC_BLOCK_BYTES)
            .weight_capacity(table_bytes as u64)
            .build();
        let table = options.ok().filter(|_| capacity_bytes > 0).map(|options| {
            Table::with_options(options, ByteWeighter, RangeHasher::default(), Default::default())
        });
        let doorkeeper = Doorkeeper::new(if table.is_some() { DOORKEEPER_ENTRIES } else { 0 });
        Self {
            table,
            doorkeeper,
            counters,
            used_bytes: Arc::default(),
            capacity_bytes: capacity_bytes as u64,
        }
    }

    /// The bytes of `wanted`, a part of `extent`, when either is here.
    pub(crate) fn get(&self, extent: StripeRange, requested: StripeRange) -> Option<Bytes> {
        let table = self.table.as_ref()?;
        let candidates = [extent, requested].into_iter().take(if extent == requested { 1 } else { 2 });
        for range in candidates {
            let Some(entry) = table.get(&range) else { continue };
            let within = (requested.first - range.first) as usize..(requested.end - range.first) as usize;
            if entry.is_intact(&within) {
                count(&self.counters.cache_hits);
                self.counters.cache_hit_bytes.fetch_add(within.len() as u64, Ordering::Relaxed);
                return Some(entry.bytes.slice(within));
            }
            count(&self.counters.cache_damaged);
            tracing::warn!(stripe = %range.stripe, "cache entry is corrupted in memory; reading from the nodes instead");
            table.remove(&range);
        }
        None
    }

    /// Takes in what was just read and verified, if it was read before.
    pub(crate) fn offer(&self, range: StripeRange, parts: &[Bytes]) {
        let Some(table) = &self.table else { return };
        count(&self.counters.cache_misses);
        let bytes = (range.end - range.first) as usize;
        // Of those who have read it together only the first few copy it.
        if bytes > CACHED_BYTES_MAX || !self.doorkeeper.check_and_insert(&range) || table.contains_key(&range)
        {
            return;
        }
        let Some(entry) = self.copy(bytes, parts) else { return };
        table.insert(range, entry);
        self.counters.cache_bytes.store(table.weight(), Ordering::Relaxed);
    }

    /// A copy of its own, when there is room; what went wrong while it was copied is found out.
    fn copy(&self, bytes: usize, parts: &[Bytes]) -> Option<Entry> {
        let weight = (bytes + ENTRY_BYTES) as u64;
        let charge = MemoryCharge { bytes: self.used_bytes.clone(), weight };
        let used_before = self.used_bytes.fetch_add(weight, Ordering::Relaxed);
        if used_before + weight > self.capacity_bytes {
            return None;
        }
        let mut copy = Vec::with_capacity(bytes);
        parts.iter().for_each(|part| copy.extend_from_slice(part));
        let checksums = block_sums(&copy);
        let source_crc =
            parts.iter().fold(0, |whole, part| crc64_combine(whole, crc64(part), part.len() as u64));
        let is_same = copy.len() == bytes && crc64_of_blocks(&checksums, bytes) == Some(source_crc);
        let bytes = Bytes::from_owner(TrackedBuffer { bytes: copy, _charge: charge });
        is_same.then(|| Entry { bytes, checksums: checksums.as_ref().into() })
    }
}

impl Entry {
    /// Whether the blocks around a range are as they were taken in.
    fn is_intact(&self, range: &Range<usize>) -> bool {
        let first = range.start / CRC_BLOCK_BYTES;
        let end = range.end.next_multiple_of(CRC_BLOCK_BYTES).min(self.bytes.len());
        let blocks = self.bytes.get(first * CRC_BLOCK_BYTES..end);
        blocks.is_some_and(|blocks| verify_blocks(blocks, first, &self.checksums).is_ok())
    }
}

/// An entry's memory, counted as long as anybody has it.
struct TrackedBuffer {
    bytes: Vec<u8>,
    _charge: MemoryCharge,
}

impl AsRef<[u8]> for TrackedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

struct MemoryCharge {
    bytes: Arc<AtomicU64>,
    weight: u64,
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.bytes.fetch_sub(self.weight, Ordering::Relaxed);
    }
}

/// Remembers which ranges were read, each in one place, until another one takes it: what is read again within some ten thousand other
/// ranges is known.
struct Doorkeeper {
    hasher: RangeHasher,
    slots: Box<[AtomicU32]>,
}

impl Doorkeeper {
    fn new(slots: usize) -> Self {
        Self { hasher: RangeHasher::default(), slots: (0..slots).map(|_| AtomicU32::new(0)).collect() }
    }

    /// Whether it was here lately; from now on it was.
    fn check_and_insert(&self, range: &StripeRange) -> bool {
        let hash = self.hasher.hash_one(range);
        let tag = (hash >> 32) as u32;
        let at = hash as usize % self.slots.len().max(1);
        self.slots.get(at).is_some_and(|range| range.swap(tag, Ordering::Relaxed) == tag)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::{LeaseId, MetaGroupId};

    const KIB: usize = 1 << 10;

    fn cache(capacity_bytes: usize) -> Cache {
        Cache::new(capacity_bytes, Arc::default())
    }

    fn stripe_range(counter: u64, range: Range<usize>) -> StripeRange {
        let stripe = StripeId { meta_group: MetaGroupId(1), lease: LeaseId(1), counter };
        StripeRange { stripe, digest: Digest([7; _]), first: range.start as u32, end: range.end as u32 }
    }

    fn bytes(seed: u64, length: usize) -> Bytes {
        (0..length).map(|at| (at as u64).wrapping_mul(seed.wrapping_mul(2) + 1) as u8).collect()
    }

    /// Reads as a GET does: from here, or else from the nodes.
    fn read(cache: &Cache, counter: u64, length: usize) -> bool {
        let (range, bytes) = (stripe_range(counter, 0..length), bytes(counter, length));
        match cache.get(range, range) {
            Some(found) => {
                assert_eq!(found, bytes);
                true
            }
            None => {
                cache.offer(range, &[bytes.slice(..length / 3), bytes.slice(length / 3..)]);
                false
            }
        }
    }

    #[test]
    fn third_read_and_its_subranges_hit() {
        let cache = cache(8 << 20);
        let length = 100 * KIB + 77;
        assert_eq!([(); 4].map(|()| read(&cache, 5, length)), [false, false, true, true]);
        let whole = stripe_range(5, 0..length);
        for range in [0..1, 16_383..16_385, 50_000..length, length - 1..length, 16_384..32_768] {
            assert_eq!(cache.get(whole, stripe_range(5, range.clone())), Some(bytes(5, length).slice(range)));
        }
        assert_eq!(cache.get(stripe_range(6, 0..length), stripe_range(6, 0..1)), None);
        let other = StripeRange { digest: Digest([8; _]), ..whole };
        assert_eq!(cache.get(other, other), None, "other bytes under the same id");
        assert_eq!(cache.counters.cache_hits.load(Ordering::Relaxed), 2 + 5);
        assert_eq!(cache.counters.cache_misses.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn range_of_large_extent_is_cached_separately() {
        let cache = cache(8 << 20);
        let (extent, requested) = (stripe_range(1, 0..10 << 20), stripe_range(1, 5000..9000));
        for _ in 0..2 {
            assert_eq!(cache.get(extent, requested), None);
            cache.offer(requested, &[bytes(3, 4000)]);
        }
        assert_eq!(cache.get(extent, requested), Some(bytes(3, 4000)));
        let too_long = stripe_range(2, 0..CACHED_BYTES_MAX + 1);
        for _ in 0..3 {
            cache.offer(too_long, &[bytes(1, CACHED_BYTES_MAX + 1)]);
            assert_eq!(cache.get(too_long, too_long), None);
        }
    }

    #[test]
    fn corrupted_entries_are_not_served() {
        let cache = cache(8 << 20);
        let (range, bytes) = (stripe_range(1, 0..40_000), bytes(1, 40_000));
        cache.offer(range, std::slice::from_ref(&bytes));
        cache.offer(range, std::slice::from_ref(&bytes));
        let table = cache.table.as_ref().unwrap();
        let entry = table.get(&range).unwrap();
        let mut damaged = entry.bytes.to_vec();
        damaged[20_000] ^= 4;
        table.insert(range, Entry { bytes: damaged.into(), ..entry });
        let before = StripeRange { end: 16_384, ..range };
        assert_eq!(cache.get(range, before), Some(bytes.slice(..16_384)), "other blocks are intact");
        assert_eq!(cache.get(range, range), None);
        assert_eq!(cache.counters.cache_damaged.load(Ordering::Relaxed), 1);
        assert_eq!(cache.get(range, before), None, "the entry was removed");
    }

    #[test]
    fn incomplete_data_is_not_cached() {
        let cache = cache(8 << 20);
        let range = stripe_range(1, 0..1000);
        for _ in 0..3 {
            cache.offer(range, &[bytes(1, 999)]);
            assert_eq!(cache.get(range, range), None);
        }
        assert_eq!(cache.used_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn scan_does_not_evict_hot_entries() {
        let cache = cache(4 << 20);
        let hot = 0..200;
        for _ in 0..4 {
            hot.clone().for_each(|object| {
                read(&cache, object, 4 * KIB);
            });
        }
        // Ten times the capacity, every object twice: as a job reads that goes through its data and soon once more.
        for object in 1000..11_000 {
            read(&cache, object, 4 * KIB);
            read(&cache, object, 4 * KIB);
        }
        let hits = hot.filter(|object| read(&cache, *object, 4 * KIB)).count();
        assert!(hits > 180, "only {hits} of 200 are still cached");
    }

    #[test]
    fn evicted_entries_count_while_in_use() {
        let cache = cache(4 << 20);
        let mut sending = Vec::new();
        for object in 0..64 {
            read(&cache, object, 256 * KIB);
            read(&cache, object, 256 * KIB);
            let whole = stripe_range(object, 0..256 * KIB);
            sending.extend(cache.get(whole, whole));
            assert!(cache.used_bytes.load(Ordering::Relaxed) <= 4 << 20);
        }
        let full = sending.len();
        assert!((8..=16).contains(&full), "{full}");
        sending.clear();
        assert!(
            !read(&cache, 100, 256 * KIB) && !read(&cache, 100, 256 * KIB) && read(&cache, 100, 256 * KIB)
        );
    }

    #[test]
    fn zero_capacity_disables_cache() {
        let cache = cache(0);
        assert!(!(0..4).any(|_| read(&cache, 1, 100)));
        assert_eq!(cache.counters.cache_misses.load(Ordering::Relaxed), 0);
    }
}
