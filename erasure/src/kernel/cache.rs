//! Detects the size of a core's private (L2) cache, and provides prefetch helpers for the
//! Reed-Solomon kernels.
//!
//! A default size is used if the processor or hypervisor reports no usable size. The default also
//! applies under Miri, which has no `cpuid`.

use super::vector::Vector;
use std::sync::OnceLock;
use tenfour_types::limits::{DATA_SHARDS, SHARD_ALIGN_BYTES};

/// The L2 cache size to assume if the processor reports none. This size is typical of recent server
/// cores.
const L2_BYTES_DEFAULT: usize = 1 << 20;

/// Returns the size of a core's L2 cache. The value is detected only once, because in a virtual
/// machine `cpuid` takes as long as encoding a small stripe.
pub(crate) fn l2_cache_bytes() -> usize {
    static L2_BYTES: OnceLock<usize> = OnceLock::new();
    *L2_BYTES.get_or_init(|| detect_l2_bytes().unwrap_or(L2_BYTES_DEFAULT))
}

/// Whether the kernels should use `prefetch_far_ahead` on this CPU.
///
/// On Intel, prefetching far ahead cuts the run time by 10% if the input comes from main memory.
/// For cached input it would add a third, so it is used only for large stripes. On AMD Zen 4, it
/// adds up to 50%.
pub(super) fn benefits_from_far_prefetch() -> bool {
    static IS_INTEL: OnceLock<bool> = OnceLock::new();
    *IS_INTEL.get_or_init(is_intel)
}

#[cfg(all(target_arch = "x86_64", not(miri)))]
use super::cpuid::prefetch;
#[cfg(all(target_arch = "x86_64", not(miri)))]
use super::cpuid::{detect_l2_bytes, is_intel};

#[cfg(not(all(target_arch = "x86_64", not(miri))))]
fn detect_l2_bytes() -> Option<usize> {
    None
}

#[cfg(not(all(target_arch = "x86_64", not(miri))))]
fn is_intel() -> bool {
    false
}

#[cfg(not(all(target_arch = "x86_64", not(miri))))]
fn prefetch(_address: *const u8) {}

/// Distance by which `prefetch_near_ahead` runs ahead of the loads.
const NEAR_PREFETCH_DISTANCE_BYTES: usize = 256;
/// Distance by which `prefetch_far_ahead` runs ahead of the loads.
const FAR_PREFETCH_DISTANCE_BYTES: usize = 1536;

/// Prefetches the input shards a short distance ahead of `offset`. The encode loop needs this when
/// it also computes checksums. Each iteration then has so many instructions that out-of-order
/// execution does not issue the next loads early enough.
///
/// One prefetch instruction fetches a pair of cache lines. Even-numbered shards are prefetched when
/// `offset` is at the first line of a pair, and odd-numbered shards when it is at the second line.
///
/// These alternatives are slower: issuing more prefetches, prefetching all shards in the same
/// iteration, and prefetching before the loads.
#[inline(always)]
pub(super) fn prefetch_near_ahead(shards: &[*const u8; DATA_SHARDS], offset: usize) {
    if offset.is_multiple_of(2 * SHARD_ALIGN_BYTES) {
        prefetch_lines::<0, 2>(shards, offset.wrapping_add(NEAR_PREFETCH_DISTANCE_BYTES));
    } else if offset.is_multiple_of(SHARD_ALIGN_BYTES) {
        prefetch_lines::<1, 2>(
            shards,
            offset.wrapping_add(NEAR_PREFETCH_DISTANCE_BYTES - SHARD_ALIGN_BYTES),
        );
    }
}

/// Prefetches one cache line of every input shard, far ahead of `offset`.
///
/// This helps only if the input comes from main memory, so it does nothing unless `STREAM` is set.
/// `STREAM` means that the calling loop uses non-temporal stores, which it does only for stripes
/// that exceed the cache.
#[inline(always)]
pub(super) fn prefetch_far_ahead<V: Vector, const STREAM: bool>(
    shards: &[*const u8; DATA_SHARDS],
    offset: usize,
) {
    let is_line_start = V::BYTES == SHARD_ALIGN_BYTES || offset.is_multiple_of(SHARD_ALIGN_BYTES);
    if STREAM && is_line_start {
        prefetch_lines::<0, 1>(shards, offset.wrapping_add(FAR_PREFETCH_DISTANCE_BYTES));
    }
}

/// Prefetches the cache line at `offset` in every `STEP`th shard, starting with shard `FIRST`.
#[inline(always)]
fn prefetch_lines<const FIRST: usize, const STEP: usize>(
    shards: &[*const u8; DATA_SHARDS],
    offset: usize,
) {
    let mut shard_index = FIRST;
    while shard_index < DATA_SHARDS {
        prefetch(shards[shard_index].wrapping_add(offset));
        shard_index += STEP;
    }
}
