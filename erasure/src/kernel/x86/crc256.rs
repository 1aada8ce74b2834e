//! CRC-64/NVME in 256-bit registers, for processors that have VPCLMULQDQ but no AVX-512.
//!
//! Each shard has one register of CRC state, which is updated by folding. A fold shifts the state
//! past one vector of input, using carry-less multiplication, and then XORs that input into the
//! state.

use std::arch::x86_64::{
    __m256i, _mm_xor_si128, _mm256_castsi256_si128, _mm256_clmulepi64_epi128,
    _mm256_extracti128_si256, _mm256_set_epi64x, _mm256_setzero_si256, _mm256_xor_si256,
};

use crate::kernel::vector::{Checksum, Vector};
use crate::kernel::x86::crc64;

/// Whether the CPU supports VPCLMULQDQ and PCLMULQDQ. This module also needs AVX2, which the caller
/// must check for.
pub(super) fn is_supported() -> bool {
    is_x86_feature_detected!("vpclmulqdq") && is_x86_feature_detected!("pclmulqdq")
}

/// A vector held in a single 256-bit register.
pub(super) trait Register256: Vector {
    fn register(self) -> __m256i;
}

/// Computes CRC-64/NVME by folding.
#[derive(Clone, Copy)]
pub(super) struct Folded {
    fold_constants: __m256i,
}

impl<V: Register256> Checksum<V> for Folded {
    type State = __m256i;

    #[inline(always)]
    unsafe fn new() -> Self {
        const FOLD_CONSTANTS: [i64; 2] = crc64::fold_constants(256);
        Self {
            // SAFETY: the caller guarantees that the CPU supports the instruction set.
            fold_constants: unsafe { from_lanes([FOLD_CONSTANTS; 2]) },
        }
    }

    #[inline(always)]
    unsafe fn start(self) -> __m256i {
        const SEED: i64 = crc64::seed(256);
        // SAFETY: the CPU supports the instruction set.
        unsafe { from_lanes([[SEED, 0], [0; 2]]) }
    }

    #[inline(always)]
    unsafe fn fold(self, state: __m256i, input: V) -> __m256i {
        // SAFETY: the CPU supports the instruction set.
        unsafe { fold_step(state, self.fold_constants, input.register()) }
    }

    #[inline(always)]
    unsafe fn finish(self, state: __m256i) -> u64 {
        const FINAL_CONSTANTS: [[i64; 2]; 2] =
            [crc64::fold_constants(128), crc64::fold_constants(0)];
        // SAFETY: the CPU supports the instruction set, which implies PCLMULQDQ and SSE2.
        unsafe {
            let folded_state =
                fold_step(state, from_lanes(FINAL_CONSTANTS), _mm256_setzero_si256());
            crc64::reduce_to_crc(_mm_xor_si128(
                _mm256_castsi256_si128(folded_state),
                _mm256_extracti128_si256::<1>(folded_state),
            ))
        }
    }
}

/// Builds a vector from two 128-bit lanes. Lanes, and the halves of each lane, are given lowest
/// first.
///
/// # Safety
/// The CPU must support AVX2.
#[inline(always)]
unsafe fn from_lanes([[a, b], [c, d]]: [[i64; 2]; 2]) -> __m256i {
    // SAFETY: guaranteed by the caller.
    unsafe { _mm256_set_epi64x(d, c, b, a) }
}

/// Folds the next input vector into the CRC state. Each 128-bit lane of `state` is multiplied by
/// `x^n` modulo the CRC polynomial, and `next_vector` is XORed into the result. `n` is the bit
/// count that was passed to `crc64::fold_constants`.
///
/// # Safety
/// The CPU must support AVX2 and VPCLMULQDQ.
#[inline(always)]
unsafe fn fold_step(state: __m256i, fold_constants: __m256i, next_vector: __m256i) -> __m256i {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let low_product = _mm256_clmulepi64_epi128::<0x00>(state, fold_constants);
        let high_product = _mm256_clmulepi64_epi128::<0x11>(state, fold_constants);
        _mm256_xor_si256(_mm256_xor_si256(low_product, high_product), next_vector)
    }
}
