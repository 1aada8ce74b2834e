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
const LINGERING_SHARE: usize = 16;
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
    table: Option<Table<StripeRange, Entry, ByBytes, RangeHasher>>,
    doorkeeper: Doorkeeper,
    counters: Arc<Counters>,
    /// All entries that live, here or on their way out, at most `capacity_bytes`.
    held_bytes: Arc<AtomicU64>,
    capacity_bytes: u64,
}

#[derive(Clone)]
struct Entry {
    bytes: Bytes,
    /// Of each block of [`CRC_BLOCK_BYTES`].
    sums: Arc<[u64]>,
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<StripeRange, Entry> for ByBytes {
    fn weight(&self, _: &StripeRange, entry: &Entry) -> u64 {
        (entry.bytes.len() + ENTRY_BYTES) as u64
    }
}

impl Cache {
    /// Of so many bytes; 0: none.
    pub(crate) fn new(capacity_bytes: usize, counters: Arc<Counters>) -> Self {
        let table_bytes = capacity_bytes - capacity_bytes / LINGERING_SHARE;
        let options = OptionsBuilder::new()
            .shards((table_bytes / BYTES_PER_SHARD).clamp(1, SHARDS_MAX))
            .estimated_items_capacity(table_bytes / CRC_BLOCK_BYTES)
            .weight_capacity(table_bytes as u64)
            .build();
        let table = options
            .ok()
            .filter(|_| capacity_bytes > 0)
            .map(|options| Table::with_options(options, ByBytes, RangeHasher::default(), Default::default()));
        let doorkeeper = Doorkeeper::new(if table.is_some() { DOORKEEPER_ENTRIES } else { 0 });
        Self {
            table,
            doorkeeper,
            counters,
            held_bytes: Arc::default(),
            capacity_bytes: capacity_bytes as u64,
        }
    }

    /// The bytes of `wanted`, a part of `extent`, when either is here.
    pub(crate) fn get(&self, extent: StripeRange, wanted: StripeRange) -> Option<Bytes> {
        let table = self.table.as_ref()?;
        let found = [extent, wanted].into_iter().take(if extent == wanted { 1 } else { 2 });
        for place in found {
            let Some(entry) = table.get(&place) else { continue };
            let within = (wanted.first - place.first) as usize..(wanted.end - place.first) as usize;
            if entry.is_sound(&within) {
                count(&self.counters.cache_hits);
                self.counters.cache_hit_bytes.fetch_add(within.len() as u64, Ordering::Relaxed);
                return Some(entry.bytes.slice(within));
            }
            count(&self.counters.cache_damaged);
            tracing::warn!(stripe = %place.stripe, "cached bytes were damaged in memory: they are read from the nodes");
            table.remove(&place);
        }
        None
    }

    /// Takes in what was just read and verified, if it was read before.
    pub(crate) fn offer(&self, place: StripeRange, parts: &[Bytes]) {
        let Some(table) = &self.table else { return };
        count(&self.counters.cache_misses);
        let bytes = (place.end - place.first) as usize;
        // Of those who have read it together only the first few copy it.
        if bytes > CACHED_BYTES_MAX || !self.doorkeeper.was_here(&place) || table.contains_key(&place) {
            return;
        }
        let Some(entry) = self.copy(bytes, parts) else { return };
        table.insert(place, entry);
        self.counters.cache_bytes.store(table.weight(), Ordering::Relaxed);
    }

    /// A copy of its own, when there is room; what went wrong while it was copied is found out.
    fn copy(&self, bytes: usize, parts: &[Bytes]) -> Option<Entry> {
        let weight = (bytes + ENTRY_BYTES) as u64;
        let held = Held { bytes: self.held_bytes.clone(), weight };
        let held_before = self.held_bytes.fetch_add(weight, Ordering::Relaxed);
        if held_before + weight > self.capacity_bytes {
            return None;
        }
        let mut copy = Vec::with_capacity(bytes);
        parts.iter().for_each(|part| copy.extend_from_slice(part));
        let sums = block_sums(&copy);
        let read = parts.iter().fold(0, |whole, part| crc64_combine(whole, crc64(part), part.len() as u64));
        let is_same = copy.len() == bytes && crc64_of_blocks(&sums, bytes) == Some(read);
        let bytes = Bytes::from_owner(Copied { bytes: copy, _held: held });
        is_same.then(|| Entry { bytes, sums: sums.as_ref().into() })
    }
}

impl Entry {
    /// Whether the blocks around a range are as they were taken in.
    fn is_sound(&self, range: &Range<usize>) -> bool {
        let first = range.start / CRC_BLOCK_BYTES;
        let end = range.end.next_multiple_of(CRC_BLOCK_BYTES).min(self.bytes.len());
        let blocks = self.bytes.get(first * CRC_BLOCK_BYTES..end);
        blocks.is_some_and(|blocks| verify_blocks(blocks, first, &self.sums).is_ok())
    }
}

/// An entry's memory, counted as long as anybody has it.
struct Copied {
    bytes: Vec<u8>,
    _held: Held,
}

impl AsRef<[u8]> for Copied {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

struct Held {
    bytes: Arc<AtomicU64>,
    weight: u64,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.bytes.fetch_sub(self.weight, Ordering::Relaxed);
    }
}

/// Remembers which ranges were read, each in one place, until another one takes it: what is read again within some ten thousand other
/// ranges is known.
struct Doorkeeper {
    hasher: RangeHasher,
    places: Box<[AtomicU32]>,
}

impl Doorkeeper {
    fn new(places: usize) -> Self {
        Self { hasher: RangeHasher::default(), places: (0..places).map(|_| AtomicU32::new(0)).collect() }
    }

    /// Whether it was here lately; from now on it was.
    fn was_here(&self, place: &StripeRange) -> bool {
        let hash = self.hasher.hash_one(place);
        let tag = (hash >> 32) as u32;
        let at = hash as usize % self.places.len().max(1);
        self.places.get(at).is_some_and(|place| place.swap(tag, Ordering::Relaxed) == tag)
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

    fn place(counter: u64, range: Range<usize>) -> StripeRange {
        let stripe = StripeId { meta_group: MetaGroupId(1), lease: LeaseId(1), counter };
        StripeRange { stripe, digest: Digest([7; _]), first: range.start as u32, end: range.end as u32 }
    }

    fn bytes(seed: u64, length: usize) -> Bytes {
        (0..length).map(|at| (at as u64).wrapping_mul(seed.wrapping_mul(2) + 1) as u8).collect()
    }

    /// Reads as a GET does: from here, or else from the nodes.
    fn read(cache: &Cache, counter: u64, length: usize) -> bool {
        let (place, bytes) = (place(counter, 0..length), bytes(counter, length));
        match cache.get(place, place) {
            Some(found) => {
                assert_eq!(found, bytes);
                true
            }
            None => {
                cache.offer(place, &[bytes.slice(..length / 3), bytes.slice(length / 3..)]);
                false
            }
        }
    }

    #[test]
    fn the_third_read_is_a_hit_and_so_is_every_range_within() {
        let cache = cache(8 << 20);
        let length = 100 * KIB + 77;
        assert_eq!([(); 4].map(|()| read(&cache, 5, length)), [false, false, true, true]);
        let whole = place(5, 0..length);
        for range in [0..1, 16_383..16_385, 50_000..length, length - 1..length, 16_384..32_768] {
            assert_eq!(cache.get(whole, place(5, range.clone())), Some(bytes(5, length).slice(range)));
        }
        assert_eq!(cache.get(place(6, 0..length), place(6, 0..1)), None);
        let other = StripeRange { digest: Digest([8; _]), ..whole };
        assert_eq!(cache.get(other, other), None, "other bytes under the same id");
        assert_eq!(cache.counters.cache_hits.load(Ordering::Relaxed), 2 + 5);
        assert_eq!(cache.counters.cache_misses.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn a_range_of_something_large_is_kept_by_itself() {
        let cache = cache(8 << 20);
        let (extent, wanted) = (place(1, 0..10 << 20), place(1, 5000..9000));
        for _ in 0..2 {
            assert_eq!(cache.get(extent, wanted), None);
            cache.offer(wanted, &[bytes(3, 4000)]);
        }
        assert_eq!(cache.get(extent, wanted), Some(bytes(3, 4000)));
        let too_long = place(2, 0..CACHED_BYTES_MAX + 1);
        for _ in 0..3 {
            cache.offer(too_long, &[bytes(1, CACHED_BYTES_MAX + 1)]);
            assert_eq!(cache.get(too_long, too_long), None);
        }
    }

    #[test]
    fn bytes_that_were_damaged_in_memory_are_not_served() {
        let cache = cache(8 << 20);
        let (place, bytes) = (place(1, 0..40_000), bytes(1, 40_000));
        cache.offer(place, std::slice::from_ref(&bytes));
        cache.offer(place, std::slice::from_ref(&bytes));
        let table = cache.table.as_ref().unwrap();
        let entry = table.get(&place).unwrap();
        let mut damaged = entry.bytes.to_vec();
        damaged[20_000] ^= 4;
        table.insert(place, Entry { bytes: damaged.into(), ..entry });
        let before = StripeRange { end: 16_384, ..place };
        assert_eq!(cache.get(place, before), Some(bytes.slice(..16_384)), "another block is whole");
        assert_eq!(cache.get(place, place), None);
        assert_eq!(cache.counters.cache_damaged.load(Ordering::Relaxed), 1);
        assert_eq!(cache.get(place, before), None, "it is gone");
    }

    #[test]
    fn what_does_not_come_whole_is_not_taken_in() {
        let cache = cache(8 << 20);
        let place = place(1, 0..1000);
        for _ in 0..3 {
            cache.offer(place, &[bytes(1, 999)]);
            assert_eq!(cache.get(place, place), None);
        }
        assert_eq!(cache.held_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_scan_does_not_flush_what_is_hot() {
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
        assert!(hits > 180, "{hits} of 200 are still here");
    }

    #[test]
    fn what_is_still_being_sent_counts_until_it_is_gone() {
        let cache = cache(4 << 20);
        let mut sending = Vec::new();
        for object in 0..64 {
            read(&cache, object, 256 * KIB);
            read(&cache, object, 256 * KIB);
            let whole = place(object, 0..256 * KIB);
            sending.extend(cache.get(whole, whole));
            assert!(cache.held_bytes.load(Ordering::Relaxed) <= 4 << 20);
        }
        let full = sending.len();
        assert!((8..=16).contains(&full), "{full}");
        sending.clear();
        assert!(
            !read(&cache, 100, 256 * KIB) && !read(&cache, 100, 256 * KIB) && read(&cache, 100, 256 * KIB)
        );
    }

    #[test]
    fn without_memory_there_is_none() {
        let cache = cache(0);
        assert!(!(0..4).any(|_| read(&cache, 1, 100)));
        assert_eq!(cache.counters.cache_misses.load(Ordering::Relaxed), 0);
    }
}
