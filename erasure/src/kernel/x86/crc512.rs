//! CRC-64/NVME in 512-bit registers.
//!
//! Each shard has one register of CRC state, which is updated by folding. A fold shifts the state
//! past one vector of input, using carry-less multiplication, and then XORs that input into the
//! state.

use std::arch::x86_64::{
    __m128i, __m512i, _mm_xor_si128, _mm256_castsi256_si128, _mm256_extracti128_si256,
    _mm256_xor_si256, _mm512_castsi512_si256, _mm512_clmulepi64_epi128, _mm512_extracti64x4_epi64,
    _mm512_set_epi64, _mm512_setzero_si512, _mm512_ternarylogic_epi64,
};

use crate::kernel::vector::{Checksum, Vector};
use crate::kernel::x86::crc64;

/// A vector held in a single 512-bit register.
pub(in crate::kernel) trait Register512: Vector {
    fn register(self) -> __m512i;
}

/// Computes CRC-64/NVME by folding.
#[derive(Clone, Copy)]
pub(in crate::kernel) struct Folded {
    fold_constants: __m512i,
}

impl<V: Register512> Checksum<V> for Folded {
    type State = __m512i;

    #[inline(always)]
    unsafe fn new() -> Self {
        const FOLD_CONSTANTS: [i64; 2] = crc64::fold_constants(512);
        Self {
            // SAFETY: the caller guarantees that the CPU supports the instruction set.
            fold_constants: unsafe { from_lanes([FOLD_CONSTANTS; 4]) },
        }
    }

    #[inline(always)]
    unsafe fn start(self) -> __m512i {
        const SEED: i64 = crc64::seed(512);
        // SAFETY: the CPU supports the instruction set.
        unsafe { from_lanes([[SEED, 0], [0; 2], [0; 2], [0; 2]]) }
    }

    #[inline(always)]
    unsafe fn fold(self, state: __m512i, input: V) -> __m512i {
        // SAFETY: the CPU supports the instruction set.
        unsafe { fold_step(state, self.fold_constants, input.register()) }
    }

    #[inline(always)]
    unsafe fn finish(self, state: __m512i) -> u64 {
        const FINAL_CONSTANTS: [[i64; 2]; 4] = [
            crc64::fold_constants(384),
            crc64::fold_constants(256),
            crc64::fold_constants(128),
            crc64::fold_constants(0),
        ];
        // SAFETY: the CPU supports the instruction set, which implies PCLMULQDQ and SSE2.
        unsafe {
            crc64::reduce_to_crc(xor_lanes(fold_step(
                state,
                from_lanes(FINAL_CONSTANTS),
                _mm512_setzero_si512(),
            )))
        }
    }
}

/// Builds a vector from four 128-bit lanes. Lanes, and the halves of each lane, are given lowest
/// first.
///
/// # Safety
/// The CPU must support AVX-512F.
#[inline(always)]
pub(in crate::kernel) unsafe fn from_lanes(
    [[a, b], [c, d], [e, f], [g, h]]: [[i64; 2]; 4],
) -> __m512i {
    // SAFETY: guaranteed by the caller.
    unsafe { _mm512_set_epi64(h, g, f, e, d, c, b, a) }
}

/// Folds the next input vector into the CRC state. Each 128-bit lane of `state` is multiplied by
/// `x^n` modulo the CRC polynomial, and `next_vector` is XORed into the result. `n` is the bit
/// count that was passed to `crc64::fold_constants`.
///
/// # Safety
/// The CPU must support AVX-512F and VPCLMULQDQ.
#[inline(always)]
pub(in crate::kernel) unsafe fn fold_step(
    state: __m512i,
    fold_constants: __m512i,
    next_vector: __m512i,
) -> __m512i {
    // SAFETY: guaranteed by the caller. 0x96 is the truth table of a three-way XOR.
    unsafe {
        let low_product = _mm512_clmulepi64_epi128::<0x00>(state, fold_constants);
        let high_product = _mm512_clmulepi64_epi128::<0x11>(state, fold_constants);
        _mm512_ternarylogic_epi64::<0x96>(low_product, high_product, next_vector)
    }
}

/// XORs the four 128-bit lanes together.
///
/// # Safety
/// The CPU must support AVX-512F.
#[inline(always)]
pub(in crate::kernel) unsafe fn xor_lanes(lanes: __m512i) -> __m128i {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let xor_of_halves = _mm256_xor_si256(
            _mm512_castsi512_si256(lanes),
            _mm512_extracti64x4_epi64::<1>(lanes),
        );
        _mm_xor_si128(
            _mm256_castsi256_si128(xor_of_halves),
            _mm256_extracti128_si256::<1>(xor_of_halves),
        )
    }
}
