//! An in-memory cache of recently and repeatedly read data, so that hot objects cause no load on
//! the storage nodes.
//!
//! The cache key consists of a stripe's id, a digest of the stripe's content, and a byte range
//! within the stripe. Stripes are immutable, and every GET first looks up the object's current
//! stripes with a linearizable metadata read. Entries are therefore never stale and need no
//! invalidation.
//!
//! An extent is the part of an object that is stored in one stripe. It is cached in pages (see
//! [`PagedExtent`]). A page's checksums are verified just before it is sent, so the send finds the
//! data still in the CPU cache.
//! Admission costs a copy, so it must pay off. The [`AdmissionFilter`] admits a range on its second
//! read. Once the cache is full, it also requires that the range would still have been cached since
//! its previous read. A data set that exceeds the cache therefore leaves one part cached, instead of
//! passing through it on every epoch. The `quick_cache` crate evicts entries without hits first.
//!
//! While prefaulted memory is unused, large ranges are admitted on their first read.
//!
//! The cache does not use the stripe pool, so that it never competes with requests for buffers. RDMA
//! devices send large entries in place, and register each one's memory on its first hit.
//!
//! Invariants:
//!
//! - The total size of all entries exceeds the capacity by at most one entry per thread. The total
//!   includes evicted entries that are still being sent.
//! - Data is served only if it matches the checksums of the verified data that it was copied from.

use crate::memory::buffer_pool::{BufferPool, PooledBuffer};
use bytes::Bytes;
use quick_cache::sync::Cache as Table;
use quick_cache::{OptionsBuilder, Weighter};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tenfour_erasure::{crc64, crc64_combine, verify_blocks};
use tenfour_ops::counters::{GatewayCounters, increment};
use tenfour_types::limits::CRC_BLOCK_BYTES;
use tenfour_types::{Digest, StripeId, invariant};

/// Size of a page, which is the maximum size of a cached range.
pub(crate) const PAGE_BYTES: usize = 1 << 20;
/// Approximate memory overhead of an entry, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// Desired capacity of each hash table partition, chosen so that a partition holds many pages.
/// Partitions grow larger once there are [`TABLE_PARTITIONS_MAX`] of them.
const BYTES_PER_TABLE_PARTITION: usize = 64 * PAGE_BYTES;
const TABLE_PARTITIONS_MAX: usize = 64;
/// One sixteenth of the capacity is reserved for evicted entries that are still being sent.
const IN_FLIGHT_RESERVE_DIVISOR: usize = 16;
/// The [`AdmissionFilter`] remembers one range for this many bytes of cache capacity, but at least
/// [`FILTER_ENTRIES_MIN`] ranges.
const BYTES_PER_FILTER_ENTRY: usize = 64 << 10;
const FILTER_ENTRIES_MIN: usize = 1 << 16;

/// Ranges from this size on may be admitted on their first read. Smaller ones cost too little to read
/// again.
const FIRST_READ_BYTES_MIN: usize = 256 << 10;

/// The filter's clock ticks this many times while as many bytes are read as the cache holds.
const TICKS_PER_CAPACITY: u64 = 16;
/// A filter entry holds the clock in its lowest bits, and a hash of the range in the others.
const CLOCK_MASK: u32 = (1 << 10) - 1;
/// A full cache admits one in this many ranges whose reads are too far apart, so that it gets rid of
/// data that nobody reads any more.
const TURNOVER_DIVISOR: u64 = 32;

/// This hasher has no random seed. Clients still cannot cause hash collisions, because they cannot
/// choose stripe ids.
type RangeHasher = BuildHasherDefault<DefaultHasher>;

/// A byte range of a stripe's data, used as the cache key. `parity_digest` keeps the key unique
/// even if a stripe id is reused after the metadata is restored from a backup.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct StripeRange {
    pub(crate) stripe_id: StripeId,
    /// Digest of one parity shard. It identifies the stripe's content, because parity depends on
    /// all of the data.
    pub(crate) parity_digest: Digest,
    pub(crate) start: u32,
    pub(crate) end: u32,
}

/// An extent, divided into pages of [`PAGE_BYTES`]. The first page begins at the start of the
/// extent. Each page is cached separately.
#[derive(Clone, Copy)]
pub(crate) struct PagedExtent {
    pub(crate) extent_range: StripeRange,
}

impl PagedExtent {
    /// Splits `range`, given as offsets in the stripe, at page boundaries. For each page that
    /// `range` touches, yields the whole page and the part of `range` within it.
    fn split_at_pages(
        self,
        range: Range<usize>,
    ) -> impl Iterator<Item = (StripeRange, StripeRange)> {
        let to_key = move |start: usize, end: usize| StripeRange {
            start: start as u32,
            end: end as u32,
            ..self.extent_range
        };
        let offset_in_page = (range.start - self.extent_range.start as usize) % PAGE_BYTES;
        let page_starts = (range.start - offset_in_page..range.end).step_by(PAGE_BYTES);
        page_starts.map(move |start| {
            let end = (start + PAGE_BYTES).min(self.extent_range.end as usize);
            let range_in_page = to_key(start.max(range.start), end.min(range.end));
            (to_key(start, end), range_in_page)
        })
    }
}

pub(crate) struct ReadCache {
    /// `None` if the cache is disabled.
    table: Option<Table<StripeRange, CacheEntry, ByteWeighter, RangeHasher>>,
    admission_filter: AdmissionFilter,
    counters: Arc<GatewayCounters>,
    /// Size of all live entries, including evicted ones that are still being sent. May briefly
    /// exceed `capacity_bytes`, because a new entry's size is added before the capacity is checked.
    used_bytes: Arc<AtomicU64>,
    capacity_bytes: u64,
    /// Total bytes of all hits and misses.
    read_bytes: AtomicU64,
    /// Evicted pages are used again, because faulting in new memory costs more than the copy.
    page_buffers: BufferPool,
    /// How much memory the cache held when it last prefaulted a page.
    prefaulted_bytes: AtomicU64,
}

#[derive(Clone)]
struct CacheEntry {
    bytes: Bytes,
    /// One checksum per block of [`CRC_BLOCK_BYTES`].
    block_checksums: Arc<[u64]>,
}

#[derive(Clone)]
struct ByteWeighter;

impl Weighter<StripeRange, CacheEntry> for ByteWeighter {
    fn weight(&self, _: &StripeRange, entry: &CacheEntry) -> u64 {
        entry_bytes(entry.bytes.len())
    }
}

/// Returns the memory that an entry for `len` bytes takes.
fn entry_bytes(len: usize) -> u64 {
    (BufferPool::capacity_for(PAGE_BYTES, len) + ENTRY_OVERHEAD_BYTES) as u64
}

impl ReadCache {
    /// A capacity of 0 disables the cache.
    pub(crate) fn new(capacity_bytes: usize, counters: Arc<GatewayCounters>) -> Self {
        // A new entry counts against the capacity before older entries are evicted to make space
        // for it. The reserve must therefore hold at least one page.
        let reserve_bytes = (capacity_bytes / IN_FLIGHT_RESERVE_DIVISOR)
            .max(PAGE_BYTES + ENTRY_OVERHEAD_BYTES)
            .min(capacity_bytes / 2);
        let table_bytes = capacity_bytes - reserve_bytes;
        let options = OptionsBuilder::new()
            .shards((table_bytes / BYTES_PER_TABLE_PARTITION).clamp(1, TABLE_PARTITIONS_MAX))
            .estimated_items_capacity(table_bytes / CRC_BLOCK_BYTES)
            .weight_capacity(table_bytes as u64)
            .build();
        let table = options.ok().filter(|_| capacity_bytes > 0).map(|options| {
            Table::with_options(
                options,
                ByteWeighter,
                RangeHasher::default(),
                Default::default(),
            )
        });
        let admission_filter = AdmissionFilter::new(if table.is_some() {
            (capacity_bytes / BYTES_PER_FILTER_ENTRY).max(FILTER_ENTRIES_MIN)
        } else {
            0
        });
        Self {
            table,
            admission_filter,
            counters,
            used_bytes: Arc::default(),
            capacity_bytes: capacity_bytes as u64,
            read_bytes: AtomicU64::new(0),
            page_buffers: BufferPool::new(PAGE_BYTES),
            prefaulted_bytes: AtomicU64::new(0),
        }
    }

    /// Faults in one page for later entries, unless the cache already has `wanted_bytes` of memory or
    /// its capacity. Returns whether it did.
    pub(crate) fn prefault_page(&self, wanted_bytes: u64) -> bool {
        let held_bytes =
            self.used_bytes.load(Ordering::Relaxed) + self.page_buffers.idle_bytes() as u64;
        let is_needed = held_bytes + PAGE_BYTES as u64 <= wanted_bytes.min(self.capacity_bytes);
        if is_needed {
            self.page_buffers.add_prefaulted();
            self.prefaulted_bytes
                .store(held_bytes + PAGE_BYTES as u64, Ordering::Relaxed);
        }
        is_needed
    }

    /// Returns the bytes of `range`, if it lies within one page and is cached.
    pub(crate) fn get_within_page(
        &self,
        paged_extent: PagedExtent,
        range: Range<usize>,
    ) -> Option<Bytes> {
        let end = range.end;
        let (page, range_in_page) = paged_extent.split_at_pages(range).next()?;
        (range_in_page.end as usize == end).then(|| self.get(page, range_in_page))?
    }

    /// Returns the index of the first cached page among those that `range` overlaps, or `None` if
    /// none is cached.
    pub(crate) fn first_cached_page_index(
        &self,
        paged_extent: PagedExtent,
        range: Range<usize>,
    ) -> Option<usize> {
        let table = self.table.as_ref()?;
        paged_extent
            .split_at_pages(range)
            .position(|(page, range_in_page)| {
                table.contains_key(&page) || table.contains_key(&range_in_page)
            })
    }

    /// Offers freshly read data for caching, one page at a time. The concatenation of `chunks` must
    /// be the bytes of `range`.
    pub(crate) fn offer_pages(
        &self,
        paged_extent: PagedExtent,
        range: Range<usize>,
        chunks: &[Bytes],
    ) {
        if self.table.is_none() {
            return;
        }
        let mut remaining_chunks = chunks.iter();
        let mut chunk = &[][..];
        let mut page_slices = Vec::new();
        for (_, range_in_page) in paged_extent.split_at_pages(range) {
            let mut remaining_bytes = (range_in_page.end - range_in_page.start) as usize;
            page_slices.clear();
            while remaining_bytes > 0 {
                if chunk.is_empty() {
                    let Some(next_chunk) = remaining_chunks.next() else {
                        return;
                    };
                    chunk = next_chunk;
                }
                let (head, tail) = chunk.split_at(chunk.len().min(remaining_bytes));
                page_slices.push(head);
                (chunk, remaining_bytes) = (tail, remaining_bytes - head.len());
            }
            self.offer_range(range_in_page, &page_slices);
        }
    }

    /// Returns the bytes of `requested_range`, which lies within `whole_page`. The cache may hold
    /// either the whole page or exactly the requested range.
    fn get(&self, whole_page: StripeRange, requested_range: StripeRange) -> Option<Bytes> {
        let table = self.table.as_ref()?;
        let candidate_keys = [whole_page, requested_range]
            .into_iter()
            .take(if whole_page == requested_range { 1 } else { 2 });
        for cached_range in candidate_keys {
            let Some(entry) = table.get(&cached_range) else {
                continue;
            };
            let relative_range = (requested_range.start - cached_range.start) as usize
                ..(requested_range.end - cached_range.start) as usize;
            if entry.is_intact(&relative_range) {
                increment(&self.counters.cache_hits);
                self.read_bytes
                    .fetch_add(relative_range.len() as u64, Ordering::Relaxed);
                self.counters
                    .cache_hit_bytes
                    .fetch_add(relative_range.len() as u64, Ordering::Relaxed);
                return Some(entry.bytes.slice(relative_range));
            }
            increment(&self.counters.corrupt_cache_entries);
            tracing::warn!(
                stripe = %cached_range.stripe_id,
                "a read cache entry failed its checksum (memory corruption); reading from the storage nodes instead"
            );
            table.remove(&cached_range);
        }
        None
    }

    /// Counts a cache miss for `range`, and caches the range if it is admitted. The
    /// concatenation of `slices` must be the range's bytes, which the caller has just read and
    /// verified.
    fn offer_range(&self, range: StripeRange, slices: &[impl AsRef<[u8]>]) {
        let Some(table) = &self.table else { return };
        increment(&self.counters.cache_misses);
        let len = (range.end - range.start) as usize;
        let has_room = table.weight() + entry_bytes(len) <= table.capacity();
        let elapsed_ticks = self.admit(&range, has_room);
        let has_prefaulted_room = has_room
            && self.used_bytes.load(Ordering::Relaxed) + entry_bytes(len)
                <= self.prefaulted_bytes.load(Ordering::Relaxed);
        if elapsed_ticks.is_none() && !(has_prefaulted_room && len >= FIRST_READ_BYTES_MIN) {
            return;
        }
        // The `contains_key` check avoids most duplicate copies when several requests read the same
        // range at once.
        if len > PAGE_BYTES || table.contains_key(&range) {
            return;
        }
        let Some(entry) = self.copy_to_entry(len, slices) else {
            return;
        };
        table.insert(range, entry);
        // The second read counts as a hit, unless it followed the first at once, as in a scan that
        // opens every object twice.
        if elapsed_ticks > Some(0) {
            table.get(&range);
        }
        self.counters
            .cache_bytes
            .store(table.weight(), Ordering::Relaxed);
    }

    /// Records a miss, and returns the ticks since the range's previous read if it should be cached.
    fn admit(&self, range: &StripeRange, has_room: bool) -> Option<u32> {
        let read_bytes = self
            .read_bytes
            .fetch_add(u64::from(range.end - range.start), Ordering::Relaxed);
        let clock = read_bytes / (self.capacity_bytes / TICKS_PER_CAPACITY).max(1);
        self.admission_filter
            .record_read(range, clock as u32)
            .filter(|&elapsed_ticks| {
                has_room
                    || u64::from(elapsed_ticks) < TICKS_PER_CAPACITY
                    || rand::random::<u64>().is_multiple_of(TURNOVER_DIVISOR)
            })
    }

    /// Copies the concatenation of `slices` into a new entry. Returns `None` if the cache is full, or
    /// if they are not `len` bytes long.
    fn copy_to_entry(&self, len: usize, slices: &[impl AsRef<[u8]>]) -> Option<CacheEntry> {
        let charged_bytes = entry_bytes(len);
        let charge = MemoryCharge {
            used_bytes: self.used_bytes.clone(),
            charged_bytes,
        };
        let previous_used_bytes = self.used_bytes.fetch_add(charged_bytes, Ordering::Relaxed);
        if previous_used_bytes + charged_bytes > self.capacity_bytes
            || slices
                .iter()
                .map(|slice| slice.as_ref().len())
                .sum::<usize>()
                != len
        {
            return None;
        }
        // An entry of another size gets the memory of idle pages through the allocator.
        let used_bytes = previous_used_bytes + charged_bytes;
        if BufferPool::capacity_for(PAGE_BYTES, len) != PAGE_BYTES {
            let prefaulted_bytes = self.prefaulted_bytes.load(Ordering::Relaxed);
            self.page_buffers
                .trim(prefaulted_bytes.saturating_sub(used_bytes) as usize);
        }
        let mut buffer = self.page_buffers.take(len).mark_for_repeated_sends();
        self.page_buffers
            .trim((self.capacity_bytes - used_bytes) as usize);
        let mut block_checksums = Vec::with_capacity(len.div_ceil(CRC_BLOCK_BYTES));
        for mut slice in slices.iter().map(AsRef::as_ref) {
            // Checksum each block of the source while the copy has it in the CPU cache.
            while !slice.is_empty() {
                let offset_in_block = buffer.filled().len() % CRC_BLOCK_BYTES;
                let (chunk, rest) =
                    slice.split_at(slice.len().min(CRC_BLOCK_BYTES - offset_in_block));
                buffer.unfilled_space(chunk.len()).copy_from_slice(chunk);
                buffer.mark_filled(chunk.len());
                match block_checksums.last_mut() {
                    Some(crc) if offset_in_block > 0 => {
                        *crc = crc64_combine(*crc, crc64(chunk), chunk.len() as u64);
                    }
                    _ => block_checksums.push(crc64(chunk)),
                }
                slice = rest;
            }
        }
        let bytes = Bytes::from_owner(TrackedBuffer {
            bytes: buffer,
            _charge: charge,
        });
        Some(CacheEntry {
            bytes,
            block_checksums: block_checksums.into(),
        })
    }
}

impl CacheEntry {
    /// Whether the blocks that cover `range` still match their checksums.
    fn is_intact(&self, range: &Range<usize>) -> bool {
        let first_block_index = range.start / CRC_BLOCK_BYTES;
        let end = range
            .end
            .next_multiple_of(CRC_BLOCK_BYTES)
            .min(self.bytes.len());
        let blocks = self.bytes.get(first_block_index * CRC_BLOCK_BYTES..end);
        blocks.is_some_and(|blocks| {
            verify_blocks(blocks, first_block_index, &self.block_checksums).is_ok()
        })
    }
}

/// An entry's buffer, which counts against the capacity until its last reference is dropped.
struct TrackedBuffer {
    bytes: PooledBuffer,
    _charge: MemoryCharge,
}

impl AsRef<[u8]> for TrackedBuffer {
    fn as_ref(&self) -> &[u8] {
        self.bytes.filled()
    }
}

struct MemoryCharge {
    used_bytes: Arc<AtomicU64>,
    charged_bytes: u64,
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        let previous_used_bytes = self
            .used_bytes
            .fetch_sub(self.charged_bytes, Ordering::Relaxed);
        invariant!(
            previous_used_bytes >= self.charged_bytes,
            "the cache's used bytes must include each live entry"
        );
    }
}

/// A hash table of recently read ranges, which decides whether a range is admitted to the cache.
///
/// Each table slot remembers two ranges. A range is forgotten once two others have hashed to its
/// slot, which typically takes tens of thousands of reads.
///
/// With only one range per slot, two colliding ranges that are read alternately would keep
/// replacing each other and never be admitted. Repeated passes over a training data set read in
/// that pattern.
struct AdmissionFilter {
    hasher: RangeHasher,
    /// Each slot holds the entries of two ranges.
    slots: Box<[AtomicU64]>,
}

impl AdmissionFilter {
    fn new(range_count: usize) -> Self {
        Self {
            hasher: RangeHasher::default(),
            slots: (0..range_count.div_ceil(2))
                .map(|_| AtomicU64::new(0))
                .collect(),
        }
    }

    /// Records a read of `range` at `clock`. If it had been read recently, returns the ticks since.
    fn record_read(&self, range: &StripeRange, clock: u32) -> Option<u32> {
        let hash = self.hasher.hash_one(range);
        let entry = (hash >> 32) as u32 & !CLOCK_MASK | clock & CLOCK_MASK;
        let slot = self.slots.get(hash as usize % self.slots.len().max(1))?;
        // A concurrent update may be lost, which only delays an admission.
        let entries = slot.load(Ordering::Relaxed);
        let newer = entries as u32;
        let older = (entries >> 32) as u32;
        let is_same_range = |other: &u32| (other ^ entry) & !CLOCK_MASK == 0;
        let kept = if is_same_range(&newer) { older } else { newer };
        slot.store(u64::from(kept) << 32 | u64::from(entry), Ordering::Relaxed);
        let previous = [newer, older].into_iter().find(is_same_range)?;
        Some(entry.wrapping_sub(previous) & CLOCK_MASK)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::{LeaseId, MetaGroupId};

    const KIB: usize = 1 << 10;

    fn new_cache(capacity_bytes: usize) -> ReadCache {
        ReadCache::new(capacity_bytes, Arc::default())
    }

    fn stripe_range(stripe_counter: u64, range: Range<usize>) -> StripeRange {
        let stripe_id = StripeId {
            meta_group: MetaGroupId(1),
            lease: LeaseId(1),
            counter: stripe_counter,
        };
        StripeRange {
            stripe_id,
            parity_digest: Digest([7; _]),
            start: range.start as u32,
            end: range.end as u32,
        }
    }

    fn test_data(seed: u64, length: usize) -> Bytes {
        (0..length)
            .map(|index| (index as u64).wrapping_mul(seed.wrapping_mul(2) + 1) as u8)
            .collect()
    }

    /// Simulates a GET. On a cache miss, generates the data and offers it to the cache. Returns
    /// true on a cache hit.
    fn read_through(cache: &ReadCache, stripe_counter: u64, length: usize) -> bool {
        let range = stripe_range(stripe_counter, 0..length);
        let bytes = test_data(stripe_counter, length);
        match cache.get(range, range) {
            Some(cached_bytes) => {
                assert_eq!(cached_bytes, bytes);
                true
            }
            None => {
                cache.offer_range(
                    range,
                    &[bytes.slice(..length / 3), bytes.slice(length / 3..)],
                );
                false
            }
        }
    }

    #[test]
    fn ranges_that_share_a_filter_slot_are_admitted() {
        let admission_filter = AdmissionFilter::new(2);
        let stripe_id = StripeId {
            meta_group: tenfour_types::MetaGroupId(1),
            lease: tenfour_types::LeaseId(2),
            counter: 3,
        };
        let record_read_at = |start| {
            admission_filter
                .record_read(
                    &StripeRange {
                        stripe_id,
                        parity_digest: Digest([0; _]),
                        start,
                        end: 9,
                    },
                    0,
                )
                .is_some()
        };
        assert_eq!(
            [0, 1, 0, 1, 2, 0].map(record_read_at),
            [false, false, true, true, false, false]
        );
    }

    #[test]
    fn range_and_subranges_are_cached_after_second_read() {
        let cache = new_cache(8 << 20);
        let length = 100 * KIB + 77;
        assert_eq!(
            [(); 4].map(|()| read_through(&cache, 5, length)),
            [false, false, true, true]
        );
        let full_range = stripe_range(5, 0..length);
        for range in [
            0..1,
            16_383..16_385,
            50_000..length,
            length - 1..length,
            16_384..32_768,
        ] {
            assert_eq!(
                cache.get(full_range, stripe_range(5, range.clone())),
                Some(test_data(5, length).slice(range))
            );
        }
        assert_eq!(
            cache.get(stripe_range(6, 0..length), stripe_range(6, 0..1)),
            None
        );
        let other_digest_range = StripeRange {
            parity_digest: Digest([8; _]),
            ..full_range
        };
        assert_eq!(
            cache.get(other_digest_range, other_digest_range),
            None,
            "the same stripe id with another digest must miss"
        );
        assert_eq!(cache.counters.cache_hits.load(Ordering::Relaxed), 2 + 5);
        assert_eq!(cache.counters.cache_misses.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn subrange_is_cached_without_its_extent() {
        let cache = new_cache(8 << 20);
        let extent = stripe_range(1, 0..10 << 20);
        let requested_range = stripe_range(1, 5000..9000);
        for _ in 0..2 {
            assert_eq!(cache.get(extent, requested_range), None);
            cache.offer_range(requested_range, &[test_data(3, 4000)]);
        }
        assert_eq!(cache.get(extent, requested_range), Some(test_data(3, 4000)));
        let oversized_range = stripe_range(2, 0..PAGE_BYTES + 1);
        for _ in 0..3 {
            cache.offer_range(oversized_range, &[test_data(1, PAGE_BYTES + 1)]);
            assert_eq!(cache.get(oversized_range, oversized_range), None);
        }
    }

    #[test]
    fn unaligned_range_is_cached_page_by_page() {
        let cache = new_cache(16 << 20);
        let extent = 700..700 + 4 * PAGE_BYTES + 9;
        let range = 5000..3 * PAGE_BYTES;
        let paged_extent = PagedExtent {
            extent_range: stripe_range(1, extent.clone()),
        };
        let stripe_data: Bytes = (0..extent.end).map(|index| (index % 251) as u8).collect();
        let chunks = [
            stripe_data.slice(5000..900_000),
            stripe_data.slice(900_000..range.end),
        ];
        for _ in 0..2 {
            assert_eq!(
                cache.first_cached_page_index(paged_extent, range.clone()),
                None
            );
            cache.offer_pages(paged_extent, range.clone(), &chunks);
        }
        let second_page_start = 700 + PAGE_BYTES;
        let third_page_start = 700 + 2 * PAGE_BYTES;
        for subrange in [
            5000..second_page_start,
            second_page_start + 3..third_page_start,
            third_page_start..range.end,
        ] {
            assert_eq!(
                cache.get_within_page(paged_extent, subrange.clone()),
                Some(stripe_data.slice(subrange))
            );
        }
        assert_eq!(
            cache.get_within_page(paged_extent, 700..second_page_start),
            None
        );
        assert_eq!(
            cache.get_within_page(paged_extent, second_page_start..third_page_start + 1),
            None
        );
        assert_eq!(cache.first_cached_page_index(paged_extent, extent), Some(1));
    }

    #[test]
    fn corrupted_entries_are_not_served() {
        let cache = new_cache(8 << 20);
        let range = stripe_range(1, 0..40_000);
        let bytes = test_data(1, 40_000);
        cache.offer_range(range, std::slice::from_ref(&bytes));
        cache.offer_range(range, std::slice::from_ref(&bytes));
        let table = cache.table.as_ref().unwrap();
        let entry = table.get(&range).unwrap();
        let mut corrupted_bytes = entry.bytes.to_vec();
        corrupted_bytes[20_000] ^= 4;
        table.insert(
            range,
            CacheEntry {
                bytes: corrupted_bytes.into(),
                ..entry
            },
        );
        let intact_prefix = StripeRange {
            end: 16_384,
            ..range
        };
        assert_eq!(
            cache.get(range, intact_prefix),
            Some(bytes.slice(..16_384)),
            "blocks before the corruption must still be served"
        );
        assert_eq!(cache.get(range, range), None);
        assert_eq!(
            cache.counters.corrupt_cache_entries.load(Ordering::Relaxed),
            1
        );
        assert_eq!(
            cache.get(range, intact_prefix),
            None,
            "the entry was removed"
        );
    }

    #[test]
    fn incomplete_data_is_not_cached() {
        let cache = new_cache(8 << 20);
        let range = stripe_range(1, 0..1000);
        for _ in 0..3 {
            cache.offer_range(range, &[test_data(1, 999)]);
            assert_eq!(cache.get(range, range), None);
        }
        assert_eq!(cache.used_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn scan_does_not_evict_hot_entries() {
        let cache = new_cache(4 << 20);
        let hot_stripe_counters = 0..200;
        for _ in 0..4 {
            hot_stripe_counters.clone().for_each(|stripe_counter| {
                read_through(&cache, stripe_counter, 4 * KIB);
            });
        }
        // Scan ten times the capacity, reading every object twice in quick succession.
        for stripe_counter in 1000..11_000 {
            read_through(&cache, stripe_counter, 4 * KIB);
            read_through(&cache, stripe_counter, 4 * KIB);
        }
        let hit_count = hot_stripe_counters
            .filter(|stripe_counter| read_through(&cache, *stripe_counter, 4 * KIB))
            .count();
        assert!(
            hit_count > 180,
            "only {hit_count} of 200 hot objects are still cached"
        );
    }

    #[test]
    fn evicted_entries_use_capacity_until_released() {
        let cache = new_cache(4 << 20);
        let mut held_entries = Vec::new();
        for stripe_counter in 0..64 {
            read_through(&cache, stripe_counter, 256 * KIB);
            read_through(&cache, stripe_counter, 256 * KIB);
            let full_range = stripe_range(stripe_counter, 0..256 * KIB);
            held_entries.extend(cache.get(full_range, full_range));
            assert!(cache.used_bytes.load(Ordering::Relaxed) <= 4 << 20);
        }
        let held_entry_count = held_entries.len();
        assert!((8..=16).contains(&held_entry_count), "{held_entry_count}");
        held_entries.clear();
        assert!(
            !read_through(&cache, 100, 256 * KIB)
                && !read_through(&cache, 100, 256 * KIB)
                && read_through(&cache, 100, 256 * KIB)
        );
    }

    #[test]
    fn prefaulted_pages_are_used_and_count_against_the_capacity() {
        let cache = new_cache(8 << 20);
        let prefault = |wanted_bytes| {
            (0..20)
                .filter(|_| cache.prefault_page(wanted_bytes))
                .count()
        };
        assert_eq!(prefault(3 << 20), 3);
        let first_two_reads = |stripe, len| [(); 2].map(|()| read_through(&cache, stripe, len));
        assert_eq!(first_two_reads(0, PAGE_BYTES), [false, true]);
        assert_eq!(cache.page_buffers.idle_bytes(), 2 << 20);
        assert_eq!(prefault(u64::MAX), 4);
        assert_eq!(first_two_reads(100, 4 * KIB), [false, false]);
        for stripe_counter in 1..20 {
            read_through(&cache, stripe_counter, 256 * KIB);
            read_through(&cache, stripe_counter, 256 * KIB);
            let used_bytes = cache.used_bytes.load(Ordering::Relaxed) as usize;
            assert!(used_bytes + cache.page_buffers.idle_bytes() <= 8 << 20);
        }
    }

    #[test]
    fn zero_capacity_disables_cache() {
        let cache = new_cache(0);
        assert!(!(0..4).any(|_| read_through(&cache, 1, 100)));
        assert_eq!(cache.counters.cache_misses.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn small_full_cache_admits_whole_pages() {
        let cache = new_cache(8 << 20);
        for stripe_counter in 0..9 {
            let hits = [(); 3].map(|()| read_through(&cache, stripe_counter, PAGE_BYTES));
            assert_eq!(hits, [false, false, true], "object {stripe_counter}");
        }
    }

    #[test]
    fn data_set_larger_than_the_cache_stays_partly_cached() {
        let cache = ReadCache::new(32 * PAGE_BYTES, Arc::default());
        let count_hits = || {
            (0..96)
                .filter(|stripe| read_through(&cache, *stripe, PAGE_BYTES))
                .count()
        };
        let hits_by_pass = [(); 4].map(|()| count_hits());
        assert_eq!(hits_by_pass[..2], [0, 0]);
        assert!(
            hits_by_pass[2..].iter().all(|hits| *hits >= 15),
            "{hits_by_pass:?}"
        );
    }

    #[test]
    fn new_data_set_replaces_one_that_is_no_longer_read() {
        let cache = ReadCache::new(32 * PAGE_BYTES, Arc::default());
        let count_hits = |first| {
            (first..first + 24)
                .filter(|stripe| read_through(&cache, *stripe, PAGE_BYTES))
                .count()
        };
        let hits_by_pass = [0, 0, 0, 100, 100, 100, 100].map(count_hits);
        assert_eq!(hits_by_pass[2], 24);
        assert!(
            hits_by_pass[5] >= 12 && hits_by_pass[6] >= 20,
            "{hits_by_pass:?}"
        );
    }
}
