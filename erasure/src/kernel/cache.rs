//! Detection of a core's private cache size, and prefetch helpers.
//!
//! Invariant: detection always returns a value, whatever the processor or hypervisor reports. Miri
//! has no `cpuid`, and gets the defaults.

use super::vector::Vector;
use std::sync::OnceLock;
use tenfour_types::limits::{DATA_SHARDS, SHARD_ALIGN_BYTES};

/// Used if the processor reports no size; typical of recent server cores.
const PRIVATE_CACHE_BYTES_DEFAULT: usize = 1 << 20;

/// Returns the size of a core's L2 cache. The result is cached, because in a virtual machine
/// `cpuid` takes as long as encoding a small stripe.
pub(crate) fn private_cache_bytes() -> usize {
    static DETECTED: OnceLock<usize> = OnceLock::new();
    *DETECTED.get_or_init(|| detect_l2_bytes().unwrap_or(PRIVATE_CACHE_BYTES_DEFAULT))
}

/// Whether the best strategy is to prefetch every line far ahead for input in memory, and not at
/// all for input in cache. On Intel, far prefetching saves 10% of the time, and prefetching cached
/// data adds a third. On Zen 4, far prefetching adds up to 50%.
pub(super) fn benefits_from_far_prefetch() -> bool {
    static DETECTED: OnceLock<bool> = OnceLock::new();
    *DETECTED.get_or_init(is_intel)
}

#[cfg(all(target_arch = "x86_64", not(miri)))]
use super::cpuid::prefetch;
#[cfg(all(target_arch = "x86_64", not(miri)))]
use super::cpuid::{is_intel, second_level_cache_bytes as detect_l2_bytes};

#[cfg(not(all(target_arch = "x86_64", not(miri))))]
fn detect_l2_bytes() -> Option<usize> {
    None
}

#[cfg(not(all(target_arch = "x86_64", not(miri))))]
fn is_intel() -> bool {
    false
}

#[cfg(not(all(target_arch = "x86_64", not(miri))))]
fn prefetch(_from: *const u8) {}

/// Prefetch distance for pairs of lines.
const PREFETCH_DISTANCE_BYTES: usize = 256;
/// Prefetch distance when every line is prefetched from memory.
const FAR_PREFETCH_DISTANCE_BYTES: usize = 1536;

/// Prefetches pairs of cache lines (one request fetches both): for the even streams at the first
/// line of a pair, and for the odd streams at the second. This is needed because checksum
/// computation keeps the CPU from running far enough ahead. Issuing more requests, issuing them all
/// at once, or issuing them before the loads is slower.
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

/// Prefetches a line of every stream far ahead. Only done with non-temporal stores, which imply
/// that the input comes from memory.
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

/// Prefetches a line of every `STEP`th stream.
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
