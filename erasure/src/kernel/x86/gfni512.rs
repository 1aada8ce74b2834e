//! The Reed-Solomon kernel for 512-bit GFNI (Galois Field New Instructions), which multiplies in
//! GF(2^8) with a single instruction. If the CPU has VPCLMULQDQ, the kernel also computes the
//! shards' CRCs while the data is in registers.

use std::arch::x86_64::{
    __m512i, _mm_sfence, _mm512_gf2p8affine_epi64_epi8, _mm512_loadu_si512, _mm512_set1_epi64,
    _mm512_storeu_si512, _mm512_stream_si512, _mm512_xor_si512,
};

use crate::field::BIT_MATRICES;
use crate::kernel::dispatch::kernel;
use crate::kernel::vector::Vector;
use crate::kernel::x86::crc512::{self, Folded};

/// The 512-bit GFNI kernel. A value of this type proves that the CPU supports AVX-512F, AVX-512BW
/// and GFNI.
#[derive(Debug)]
pub(super) struct Gfni512 {
    /// Whether the CPU also supports VPCLMULQDQ.
    has_carryless_multiply: bool,
}

impl Gfni512 {
    pub(super) fn detect() -> Option<Self> {
        let is_supported = is_x86_feature_detected!("avx512f")
            && is_x86_feature_detected!("avx512bw")
            && is_x86_feature_detected!("gfni");
        is_supported.then(|| Self {
            has_carryless_multiply: is_x86_feature_detected!("vpclmulqdq")
                && is_x86_feature_detected!("pclmulqdq"),
        })
    }
}

#[derive(Clone, Copy)]
pub(in crate::kernel) struct V(pub(in crate::kernel) __m512i);

impl Vector for V {
    const BYTES: usize = 64;
    type Factor = __m512i;

    #[inline(always)]
    unsafe fn prepare_factor(constant: u8) -> __m512i {
        // SAFETY: the CPU supports the instruction set.
        unsafe { _mm512_set1_epi64(BIT_MATRICES[usize::from(constant)].cast_signed()) }
    }

    #[inline(always)]
    unsafe fn multiply(self, bit_matrix: __m512i) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { _mm512_gf2p8affine_epi64_epi8::<0>(self.0, bit_matrix) })
    }

    #[inline(always)]
    unsafe fn add(self, other: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { _mm512_xor_si512(self.0, other.0) })
    }

    #[inline(always)]
    unsafe fn load(source: *const u8) -> Self {
        // SAFETY: the CPU supports the instruction set and 64 bytes are readable.
        Self(unsafe { _mm512_loadu_si512(source.cast()) })
    }

    #[inline(always)]
    unsafe fn store(self, destination: *mut u8) {
        // SAFETY: the CPU supports the instruction set and 64 bytes are writable.
        unsafe { _mm512_storeu_si512(destination.cast(), self.0) };
    }

    #[inline(always)]
    unsafe fn store_non_temporal(self, destination: *mut u8) {
        // SAFETY: the CPU supports the instruction set, 64 bytes are writable, and `destination` is
        // aligned to 64 bytes.
        unsafe { _mm512_stream_si512(destination.cast(), self.0) };
    }

    #[inline(always)]
    unsafe fn fence() {
        // SAFETY: every x86-64 processor has SSE.
        unsafe { _mm_sfence() };
    }
}

impl crc512::Register512 for V {
    #[inline(always)]
    fn register(self) -> __m512i {
        self.0
    }
}

kernel!(
    Gfni512, "gfni512", #[target_feature(enable = "avx512f,avx512bw,gfni")];
    has_carryless_multiply, #[target_feature(enable = "avx512f,avx512bw,gfni,vpclmulqdq,pclmulqdq")]
);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksum::crc64;
    use crate::kernel::Kernel;

    #[test]
    fn encode_block_crcs_match_crc64() {
        let Some(Gfni512 {
            has_carryless_multiply,
        }) = Gfni512::detect()
        else {
            return;
        };
        for cache_line_count in [1, 2, 3, 61, 256] {
            let data: [Vec<u8>; 10] = std::array::from_fn(|shard_index| {
                (0..cache_line_count * 64)
                    .map(|i| {
                        ((i + 7_usize)
                            .wrapping_mul(shard_index + 3)
                            .wrapping_mul(2_654_435_761)
                            >> 9) as u8
                    })
                    .collect()
            });
            let data = data.each_ref().map(|shard| &shard[..]);
            for has_carryless_multiply in [false, has_carryless_multiply] {
                let mut parity: [Vec<u8>; 4] =
                    std::array::from_fn(|_| vec![0; cache_line_count * 64]);
                let mut parity_slices = parity.each_mut().map(|shard| &mut shard[..]);
                let shard_crcs = Gfni512 {
                    has_carryless_multiply,
                }
                .encode_block(
                    &data,
                    &mut parity_slices,
                    0..cache_line_count * 64,
                    true,
                );
                let shards = data
                    .into_iter()
                    .chain(parity.iter().map(|shard| &shard[..]));
                assert!(
                    shards.map(crc64).eq(shard_crcs),
                    "CRC mismatch for shards of {cache_line_count} cache lines (VPCLMULQDQ: {has_carryless_multiply})"
                );
            }
        }
    }
}
