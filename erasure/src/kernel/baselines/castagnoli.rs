//! A Reed-Solomon encoder that computes CRC-32C in the same pass as the parity. Benchmarks compare
//! its speed with that of the production encoder, which computes CRC-64/NVME.
//!
//! The CRC is computed by folding. Each step uses carry-less multiplication to shift a 512-bit
//! state past one vector of input. It then XORs the next input vector into the state.

use std::arch::x86_64::{__m512i, _mm_crc32_u64, _mm512_setzero_si512};

use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};

use crate::kernel::dispatch::{assert_valid_block_range, common_length, output_pointers};
use crate::kernel::vector::{Checksum, Vector};
use crate::kernel::x86::crc64::split_halves;
use crate::kernel::x86::crc512::{fold_step, from_lanes, xor_lanes};
use crate::kernel::x86::gfni512::V;

/// The CRC-32C polynomial including its highest term, bit-reversed: bit 63 is the coefficient of
/// `x^0`, and bit 31 is the coefficient of `x^32`.
const POLYNOMIAL: u64 = 0x82f6_3b78 << 32 | 1 << 31;

/// Returns `value · x^power` modulo the polynomial. `power` may be negative.
const fn multiply_by_x_power(mut value: u64, power: i32) -> u64 {
    let mut applied_power = 0;
    while applied_power < power {
        value >>= 1;
        value ^= if value >> 31 & 1 == 1 { POLYNOMIAL } else { 0 };
        applied_power += 1;
    }
    while applied_power > power {
        value = (value ^ if value >> 63 == 1 { POLYNOMIAL } else { 0 }) << 1;
        applied_power -= 1;
    }
    value
}

const fn fold_constants(distance_bits: i32) -> [i64; 2] {
    [
        multiply_by_x_power(1 << 63, distance_bits + 64 - 1).cast_signed(),
        multiply_by_x_power(1 << 63, distance_bits - 1).cast_signed(),
    ]
}

#[derive(Clone, Copy)]
struct FoldedCrc32c {
    fold_constants: __m512i,
}

impl Checksum<V> for FoldedCrc32c {
    type State = __m512i;

    #[inline(always)]
    unsafe fn new() -> Self {
        const FOLD_CONSTANTS: [i64; 2] = fold_constants(512);
        Self {
            // SAFETY: the caller guarantees that the CPU supports the instruction set.
            fold_constants: unsafe { from_lanes([FOLD_CONSTANTS; 4]) },
        }
    }

    #[inline(always)]
    unsafe fn start(self) -> __m512i {
        // The CRC's initial value is all ones, and must be XORed into the first 4 bytes of the
        // input. The first call to `fold` shifts the state forward by 512 bits before it adds any
        // input. To compensate, shift the initial value back by 512 bits.
        const SEED: i64 = multiply_by_x_power(0xffff_ffff << 32, 32 - 512).cast_signed();
        // SAFETY: the CPU supports the instruction set.
        unsafe { from_lanes([[SEED, 0], [0; 2], [0; 2], [0; 2]]) }
    }

    #[inline(always)]
    unsafe fn fold(self, state: __m512i, input: V) -> __m512i {
        // SAFETY: the CPU supports the instruction set.
        unsafe { fold_step(state, self.fold_constants, input.0) }
    }

    #[inline(always)]
    unsafe fn finish(self, state: __m512i) -> u64 {
        const FINAL_CONSTANTS: [[i64; 2]; 4] = [
            fold_constants(384),
            fold_constants(256),
            fold_constants(128),
            fold_constants(0),
        ];
        // SAFETY: the CPU supports the instruction set.
        unsafe {
            let [first_half, second_half] = split_halves(xor_lanes(fold_step(
                state,
                from_lanes(FINAL_CONSTANTS),
                _mm512_setzero_si512(),
            )));
            u64::from(!(_mm_crc32_u64(_mm_crc32_u64(0, first_half), second_half) as u32))
        }
    }
}

mod with_checksums {
    use super::{FoldedCrc32c, V};
    use crate::kernel::{dispatch::encode_loop, generic};

    encode_loop!(
        V,
        FoldedCrc32c,
        #[target_feature(enable = "avx512f,avx512bw,gfni,vpclmulqdq,pclmulqdq,sse4.2")]
    );
}

/// The CRC-32C encoder. A value of this type proves that the CPU supports the required
/// instructions.
#[derive(Debug)]
pub(crate) struct Crc32cEncoder(());

impl Crc32cEncoder {
    pub(crate) fn detect() -> Option<Self> {
        let is_supported = is_x86_feature_detected!("avx512f")
            && is_x86_feature_detected!("avx512bw")
            && is_x86_feature_detected!("gfni")
            && is_x86_feature_detected!("vpclmulqdq")
            && is_x86_feature_detected!("pclmulqdq")
            && is_x86_feature_detected!("sse4.2");
        is_supported.then_some(Self(()))
    }

    /// Computes the parity for the byte range `block_range` of the shards. Returns the CRC-32C of
    /// that range for each of the 14 shards.
    pub(crate) fn encode_block(
        &self,
        data: &[&[u8]; DATA_SHARDS],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
        block_range: std::ops::Range<usize>,
        non_temporal: bool,
    ) -> [u64; TOTAL_SHARDS] {
        assert_valid_block_range(&block_range, common_length(data, parity));
        let data_pointers = data.map(<[u8]>::as_ptr);
        let (parity_pointers, is_aligned) = output_pointers::<V>(parity);
        // SAFETY: `self` exists only if the CPU supports the instructions. `block_range` is within
        // all slices, and `&mut` rules out overlap.
        unsafe {
            if non_temporal && is_aligned {
                with_checksums::encode::<true>(&data_pointers, &parity_pointers, block_range)
            } else {
                with_checksums::encode::<false>(&data_pointers, &parity_pointers, block_range)
            }
        }
    }

    /// Orders earlier non-temporal stores before all later stores.
    pub(crate) fn fence(&self) {
        // SAFETY: every x86-64 processor has SSE.
        unsafe { V::fence() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folded_crcs_match_a_separate_pass() {
        let Some(encoder) = Crc32cEncoder::detect() else {
            return;
        };
        for cache_line_count in [1, 2, 3, 61, 256] {
            let data: [Vec<u8>; 10] = std::array::from_fn(|shard_index| {
                (0..cache_line_count * 64)
                    .map(|i: usize| (i.wrapping_mul(shard_index * 2 + 77) >> 3) as u8)
                    .collect()
            });
            let data = data.each_ref().map(|shard| &shard[..]);
            let mut parity: [Vec<u8>; 4] = std::array::from_fn(|_| vec![0; cache_line_count * 64]);
            let mut parity_slices = parity.each_mut().map(|shard| &mut shard[..]);
            let crcs =
                encoder.encode_block(&data, &mut parity_slices, 0..cache_line_count * 64, false);
            let shards = data
                .into_iter()
                .chain(parity.iter().map(|shard| &shard[..]));
            let expected_crcs =
                shards.map(|shard| crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, shard));
            assert!(
                expected_crcs.eq(crcs),
                "CRC mismatch for shards of {cache_line_count} cache lines"
            );
        }
    }
}
