//! Constants and the final reduction for computing CRC-64/NVME by carry-less multiplication.
//!
//! The caller first folds the message. Folding reduces a message of any length to one vector that
//! has the same remainder modulo the polynomial. `reduce_to_crc` then computes the CRC from the
//! folded value.
//!
//! As in the CRC itself, values are bit-reflected. Bit 0 of the first byte is the first bit of the
//! message, and is the coefficient of the highest power.
//!
//! The carry-less product of two reflected numbers is off by one bit position. To compensate, each
//! constant uses a power of `x` that is lower by one (Gopal et al., "Fast CRC Computation for
//! Generic Polynomials Using PCLMULQDQ", 2009).

use std::arch::x86_64::{
    __m128i, _mm_clmulepi64_si128, _mm_cvtsi64_si128, _mm_cvtsi128_si64, _mm_unpackhi_epi64,
};

/// The CRC-64/NVME polynomial, bit-reflected.
const POLYNOMIAL: u64 = 0x9a6c_9329_ac4b_c9b5;

/// Returns `value · x^power` modulo the polynomial. `power` may be negative. Values are
/// bit-reflected, so bit 63 is the coefficient of `x^0`.
const fn multiply_by_x_power(mut value: u64, power: i32) -> u64 {
    let mut applied_power = 0;
    while applied_power < power {
        value = (value >> 1) ^ if value & 1 == 1 { POLYNOMIAL } else { 0 };
        applied_power += 1;
    }
    while applied_power > power {
        value = if value >> 63 == 1 {
            (value ^ POLYNOMIAL) << 1 | 1
        } else {
            value << 1
        };
        applied_power -= 1;
    }
    value
}

const REFLECTED_ONE: u64 = 1 << 63;

/// Returns the two multipliers that fold a 128-bit SIMD lane, one for each 64-bit half. Multiplying
/// by them shifts the lane past the next `distance_bits` bits of the message, modulo the
/// polynomial.
pub(in crate::kernel) const fn fold_constants(distance_bits: i32) -> [i64; 2] {
    [
        multiply_by_x_power(REFLECTED_ONE, distance_bits + 64 - 1).cast_signed(),
        multiply_by_x_power(REFLECTED_ONE, distance_bits - 1).cast_signed(),
    ]
}

/// Returns the initial folding state for vectors of `vector_bits` bits.
///
/// The CRC's initial value is all ones, and must be XORed into the first 8 bytes of the message.
/// The first fold advances the state by `vector_bits` bits. To compensate, this function shifts the
/// initial value back by that many bits.
pub(super) const fn seed(vector_bits: i32) -> i64 {
    multiply_by_x_power(u64::MAX, -vector_bits).cast_signed()
}

/// The Barrett constant: `x^128` divided by the polynomial, without the quotient's highest term.
const BARRETT_QUOTIENT: u64 = barrett_quotient();

const fn barrett_quotient() -> u64 {
    // Polynomial long division. The first step is skipped, because its remainder is known: `x^64`
    // modulo the polynomial is `POLYNOMIAL`.
    let mut remainder = POLYNOMIAL;
    let mut quotient = 0;
    let mut bit_index = 0;
    while bit_index < 64 {
        if remainder & 1 == 1 {
            quotient |= 1 << bit_index;
        }
        remainder = multiply_by_x_power(remainder, 1);
        bit_index += 1;
    }
    quotient
}

/// Computes the CRC from a 128-bit folded state. Reduces the state to 64 bits with Barrett's
/// method, and then inverts all bits, as CRC-64/NVME requires.
///
/// # Safety
/// The CPU must support PCLMULQDQ.
#[inline(always)]
pub(in crate::kernel) unsafe fn reduce_to_crc(folded_state: __m128i) -> u64 {
    // SAFETY: the caller guarantees PCLMULQDQ, and every x86-64 processor has SSE2.
    unsafe {
        let [first_half, second_half] = split_halves(folded_state);
        let [product_high_terms, low_terms] = carryless_multiply(
            first_half,
            const { multiply_by_x_power(REFLECTED_ONE, 2 * 64 - 1) },
        );
        let high_terms = product_high_terms ^ second_half;
        let quotient = high_terms ^ (carryless_multiply(high_terms, BARRETT_QUOTIENT)[0] << 1);
        let [product_low, product_high] = carryless_multiply(quotient, POLYNOMIAL);
        !(low_terms ^ (product_high << 1 | product_low >> 63))
    }
}

/// Returns the 128-bit product as two 64-bit halves, low half first.
///
/// # Safety
/// The CPU must support PCLMULQDQ.
#[inline(always)]
unsafe fn carryless_multiply(a: u64, b: u64) -> [u64; 2] {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let [a, b] = [
            _mm_cvtsi64_si128(a.cast_signed()),
            _mm_cvtsi64_si128(b.cast_signed()),
        ];
        split_halves(_mm_clmulepi64_si128::<0>(a, b))
    }
}

/// # Safety
/// The CPU must support SSE2.
#[inline(always)]
pub(in crate::kernel) unsafe fn split_halves(value: __m128i) -> [u64; 2] {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let high_half = _mm_cvtsi128_si64(_mm_unpackhi_epi64(value, value));
        [
            _mm_cvtsi128_si64(value).cast_unsigned(),
            high_half.cast_unsigned(),
        ]
    }
}
