//! Detection of a core's private cache size, and prefetch helpers.
//!
//! Invariant: detection always returns a value, whatever the processor or hypervisor reports. Miri
//! has no `cpuid`, so the defaults apply under Miri.

use super::vector::Vector;
use std::sync::OnceLock;
use tenfour_types::limits::{DATA_SHARDS, SHARD_ALIGN_BYTES};

/// The L2 cache size to assume if the processor reports none. This size is typical of recent server
/// cores.
const PRIVATE_CACHE_BYTES_DEFAULT: usize = 1 << 20;

/// Returns the size of a core's L2 cache. The result is cached, because in a virtual machine
/// `cpuid` takes as long as encoding a small stripe.
pub(crate) fn private_cache_bytes() -> usize {
    static L2_BYTES: OnceLock<usize> = OnceLock::new();
    *L2_BYTES.get_or_init(|| detect_l2_bytes().unwrap_or(PRIVATE_CACHE_BYTES_DEFAULT))
}

/// Whether this CPU is fastest with far prefetching. In that mode, every cache line of input from
/// main memory is prefetched far ahead, and input that is already in cache is not prefetched.
///
/// On Intel, far prefetching of input from main memory saves 10% of the time. Prefetching input
/// that is already in cache costs a third more time there. On Zen 4, far prefetching costs up to
/// 50% more time.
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

/// Prefetch distance when cache lines are prefetched in pairs.
const PREFETCH_DISTANCE_BYTES: usize = 256;
/// Prefetch distance when every line is prefetched from memory.
const FAR_PREFETCH_DISTANCE_BYTES: usize = 1536;

/// Prefetches input explicitly. With checksums, the loop has so many instructions that out-of-order
/// execution does not issue the loads early enough.
///
/// One prefetch instruction fetches a pair of cache lines. Even-numbered streams are prefetched
/// when `offset` is at the first line of a pair, and odd-numbered streams at the second line.
/// Issuing more prefetches, issuing them all at once, or issuing them before the loads is slower.
#[inline(always)]
pub(super) fn prefetch_ahead(streams: &[*const u8; DATA_SHARDS], offset: usize) {
    if offset.is_multiple_of(2 * SHARD_ALIGN_BYTES) {
        prefetch_lines::<0, 2>(streams, offset.wrapping_add(PREFETCH_DISTANCE_BYTES));
    } else if offset.is_multiple_of(SHARD_ALIGN_BYTES) {
        prefetch_lines::<1, 2>(
            streams,
            offset.wrapping_add(PREFETCH_DISTANCE_BYTES - SHARD_ALIGN_BYTES),
        );
    }
}

/// Prefetches one cache line of every stream far ahead. Does nothing unless non-temporal stores are
/// used (`STREAM`), because only then does the input come from main memory.
#[inline(always)]
pub(super) fn prefetch_far_ahead<V: Vector, const STREAM: bool>(
    streams: &[*const u8; DATA_SHARDS],
    offset: usize,
) {
    let is_line_start = V::BYTES == SHARD_ALIGN_BYTES || offset.is_multiple_of(SHARD_ALIGN_BYTES);
    if STREAM && is_line_start {
        prefetch_lines::<0, 1>(streams, offset.wrapping_add(FAR_PREFETCH_DISTANCE_BYTES));
    }
}

/// Prefetches one cache line of every `STEP`th stream, starting with stream `FIRST`.
#[inline(always)]
fn prefetch_lines<const FIRST: usize, const STEP: usize>(
    streams: &[*const u8; DATA_SHARDS],
    offset: usize,
) {
    let mut stream = FIRST;
    while stream < DATA_SHARDS {
        prefetch(streams[stream].wrapping_add(offset));
        stream += STEP;
    }
}
