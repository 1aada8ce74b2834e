//! Caches RDMA memory registrations, so that later calls with the same memory need not register it
//! again. A registered range of memory is called a region.
//!
//! Each entry pins the Python object that owns the memory, so that the address cannot be reused for
//! other memory. A pinned object cannot be resized, so `bytearray.extend` raises an exception.
//! [`RegistrationCache::clear`] releases all entries.
//!
//! To bound the pinned memory, the cache is limited in bytes and in entries. It evicts the least
//! recently used entry first. Idle entries also expire, so that an object is freed soon after the
//! program drops it.
//!
//! Invariant: eviction never deregisters a region that a transfer is using, because the transfer
//! holds its own reference to the region.

use crate::memory::PythonMemory;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_client::native::{Client, HostMemory, HostRegion};

/// Maximum number of entries.
const ENTRIES_MAX: usize = 128;
/// Entries unused for this long are evicted.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// An LRU cache of registered regions.
pub struct RegistrationCache {
    bytes_max: usize,
    /// Least recently used first.
    entries: Mutex<VecDeque<CacheEntry>>,
}

struct CacheEntry {
    region: HostRegion,
    last_used: Instant,
}

/// A region, and the offset of the requested memory in it.
pub struct RegionSlice {
    pub region: HostRegion,
    pub offset: usize,
}

impl RegistrationCache {
    pub fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes_max: max_bytes,
            entries: Mutex::default(),
        })
    }

    /// Returns a cached region that contains `memory`. If there is none, creates a region, and
    /// caches it unless it exceeds the cache's size limit.
    pub fn get(&self, client: &Client, memory: PythonMemory) -> RegionSlice {
        let evicted_entries;
        let region_slice = {
            let mut entries = self.entries.lock();
            match entries
                .iter()
                .position(|entry| offset_in_region(&entry.region, &memory).is_some())
            {
                Some(index) => {
                    evicted_entries = Vec::new();
                    let entry = entries.remove(index);
                    let cached_slice = entry.and_then(|entry| {
                        let offset = offset_in_region(&entry.region, &memory)?;
                        let region = entry.region.clone();
                        entries.push_back(CacheEntry {
                            last_used: Instant::now(),
                            ..entry
                        });
                        Some(RegionSlice { region, offset })
                    });
                    cached_slice.unwrap_or_else(|| RegionSlice {
                        region: client.adopt(memory),
                        offset: 0,
                    })
                }
                None => {
                    let region = client.adopt(memory);
                    evicted_entries = self.insert_and_evict(&mut entries, &region);
                    RegionSlice { region, offset: 0 }
                }
            }
        };
        // Deregistration is slow, so drop evicted entries outside the lock.
        drop(evicted_entries);
        region_slice
    }

    /// Caches a region, and returns the entries evicted to make space.
    fn insert_and_evict(
        &self,
        entries: &mut VecDeque<CacheEntry>,
        region: &HostRegion,
    ) -> Vec<CacheEntry> {
        if region.bytes() > self.bytes_max {
            return Vec::new();
        }
        entries.push_back(CacheEntry {
            region: region.clone(),
            last_used: Instant::now(),
        });
        let mut total_bytes: usize = entries.iter().map(|entry| entry.region.bytes()).sum();
        let mut evicted_entries = Vec::new();
        while total_bytes > self.bytes_max || entries.len() > ENTRIES_MAX {
            let Some(oldest_entry) = entries.pop_front() else {
                break;
            };
            total_bytes -= oldest_entry.region.bytes();
            evicted_entries.push(oldest_entry);
        }
        evicted_entries
    }

    /// Evicts idle entries. A region with a transfer in flight is not idle.
    pub fn evict_idle(&self) {
        let mut entries = self.entries.lock();
        for entry in entries.iter_mut().filter(|entry| entry.region.is_in_use()) {
            entry.last_used = Instant::now();
        }
        let is_idle = |entry: &CacheEntry| entry.last_used.elapsed() >= IDLE_TIMEOUT;
        let (idle_entries, active_entries): (Vec<CacheEntry>, Vec<CacheEntry>) =
            entries.drain(..).partition(is_idle);
        entries.extend(active_entries);
        drop(entries);
        drop(idle_entries);
    }

    /// Evicts all entries.
    pub fn clear(&self) {
        let evicted_entries = std::mem::take(&mut *self.entries.lock());
        drop(evicted_entries);
    }
}

/// Returns the offset of `memory` in `region`. Returns `None` if the region does not contain it, or
/// if the region is read-only and `memory` is writable.
fn offset_in_region(region: &HostRegion, memory: &PythonMemory) -> Option<usize> {
    let offset = memory
        .start()
        .as_ptr()
        .addr()
        .checked_sub(region.start().as_ptr().addr())?;
    let is_inside = offset.checked_add(memory.bytes())? <= region.bytes();
    (is_inside && (region.is_writable() || !memory.is_writable())).then_some(offset)
}
