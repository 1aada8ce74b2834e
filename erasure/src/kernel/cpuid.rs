//! x86 helpers for the `cache` module. They query the L2 cache size and the CPU vendor with
//! `cpuid`, and wrap the prefetch instruction.

use std::arch::x86_64::{__cpuid, __cpuid_count, _MM_HINT_T0, _mm_prefetch};

/// The `cpuid` leaves that describe the caches. Intel uses the first and AMD the second. Both have
/// the same format.
const CACHE_PARAMETER_LEAVES: [u32; 2] = [4, 0x8000_001d];
/// Number of subleaves to query. Each subleaf describes one cache, and no processor has more caches
/// than this.
const CACHE_SUBLEAF_COUNT: u32 = 8;

/// Returns the size of the unified L2 cache, or `None` if no leaf reports it.
pub(super) fn detect_l2_bytes() -> Option<usize> {
    CACHE_PARAMETER_LEAVES.iter().find_map(|leaf| {
        (0..CACHE_SUBLEAF_COUNT).find_map(|subleaf| unified_l2_bytes(*leaf, subleaf))
    })
}

/// Whether the CPU vendor is Intel.
pub(super) fn is_intel() -> bool {
    let vendor_leaf = __cpuid(0);
    [vendor_leaf.ebx, vendor_leaf.edx, vendor_leaf.ecx]
        .map(u32::to_le_bytes)
        .as_flattened()
        == b"GenuineIntel"
}

/// Prefetches a cache line. The address need not be valid.
#[inline(always)]
pub(super) fn prefetch(address: *const u8) {
    // SAFETY: every x86-64 processor has SSE, and a prefetch never faults.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
}

fn unified_l2_bytes(leaf: u32, subleaf: u32) -> Option<usize> {
    let max_leaf = __cpuid(leaf & 0x8000_0000).eax;
    if leaf > max_leaf {
        return None;
    }
    let cache_descriptor = __cpuid_count(leaf, subleaf);
    let cache_type = cache_descriptor.eax & 31;
    let cache_level = cache_descriptor.eax >> 5 & 7;
    if (cache_type, cache_level) != (3, 2) {
        return None;
    }
    let way_count = (cache_descriptor.ebx >> 22) + 1;
    let partition_count = (cache_descriptor.ebx >> 12 & 0x3ff) + 1;
    let line_bytes = (cache_descriptor.ebx & 0xfff) + 1;
    let set_count = cache_descriptor.ecx.checked_add(1)?;
    let cache_bytes = [way_count, partition_count, line_bytes, set_count]
        .iter()
        .try_fold(1_u64, |product, factor| {
            product.checked_mul(u64::from(*factor))
        })?;
    usize::try_from(cache_bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detected_l2_size_is_plausible() {
        if let Some(l2_bytes) = detect_l2_bytes() {
            assert!(
                (64 << 10..=64 << 20).contains(&l2_bytes),
                "implausible L2 cache size: {l2_bytes} bytes"
            );
        }
    }
}
