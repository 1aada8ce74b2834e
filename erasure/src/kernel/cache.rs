//! How much cache a core has to itself, and how lines are prefetched into it.
//!
//! Invariant: some answer always comes back, whatever a processor or a hypervisor says. Miri has no `cpuid` and gets the defaults.

use super::vector::Vector;
use std::sync::OnceLock;
use tenfour_types::limits::{DATA_SHARDS, SHARD_ALIGN_BYTES};

/// When the processor does not say: what most server cores of the last years have.
const PRIVATE_CACHE_BYTES_DEFAULT: usize = 1 << 20;

/// The second-level cache of a core, bytes. Asked for once: in a virtual machine, `cpuid` takes as long as encoding a small stripe.
pub(crate) fn private_cache_bytes() -> usize {
    static DETECTED: OnceLock<usize> = OnceLock::new();
    *DETECTED.get_or_init(|| detect_l2_bytes().unwrap_or(PRIVATE_CACHE_BYTES_DEFAULT))
}

/// Whether prefetching every line long before its use helps a core that reads from memory, and any prefetch slows one that reads from its
/// cache down. So it is with Intel's: a tenth less time, and a third more. On Zen 4 the former costs up to a half.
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

/// How far ahead of its use a pair of lines is prefetched, bytes.
const AHEAD_BYTES: usize = 256;
/// The same where every line is, and comes from memory.
const FAR_AHEAD_BYTES: usize = 1536;

/// Prefetches lines that are used soon: a pair of them (one request brings both) of the even streams at the first line of a pair, of
/// the odd streams at the second. While sums are multiplied the processor does not come far enough ahead by itself. More requests,
/// or all at once, or before the loads, cost more than they bring.
#[inline(always)]
pub(super) fn prefetch_ahead(streams: &[*const u8; DATA_SHARDS], offset: usize) {
    if offset.is_multiple_of(2 * SHARD_ALIGN_BYTES) {
        prefetch_lines::<0, 2>(streams, offset.wrapping_add(AHEAD_BYTES));
    } else if offset.is_multiple_of(SHARD_ALIGN_BYTES) {
        prefetch_lines::<1, 2>(streams, offset.wrapping_add(AHEAD_BYTES - SHARD_ALIGN_BYTES));
    }
}

/// Prefetches a line of every stream long before its use, if they come from memory, as they do when the stores go there.
#[inline(always)]
pub(super) fn prefetch_far_ahead<V: Vector, const STREAM: bool>(
    streams: &[*const u8; DATA_SHARDS],
    offset: usize,
) {
    let begins_line = V::BYTES == SHARD_ALIGN_BYTES || offset.is_multiple_of(SHARD_ALIGN_BYTES);
    if STREAM && begins_line {
        prefetch_lines::<0, 1>(streams, offset.wrapping_add(FAR_AHEAD_BYTES));
    }
}

/// Prefetches a line of every `STEP`th stream.
#[inline(always)]
fn prefetch_lines<const FIRST: usize, const STEP: usize>(streams: &[*const u8; DATA_SHARDS], offset: usize) {
    let mut stream = FIRST;
    while stream < DATA_SHARDS {
        prefetch(streams[stream].wrapping_add(offset));
        stream += STEP;
    }
}
