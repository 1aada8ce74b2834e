//! The Reed-Solomon kernel for SSSE3, used on CPUs without AVX2. To multiply a byte by a constant
//! in GF(2^8), it looks up each of the byte's two nibbles in a table of products, using a 128-bit
//! shuffle instruction.

use std::arch::x86_64::{
    __m128i, _mm_and_si128, _mm_loadu_si128, _mm_set1_epi8, _mm_sfence, _mm_shuffle_epi8,
    _mm_srli_epi64, _mm_storeu_si128, _mm_stream_si128, _mm_xor_si128,
};

use crate::field::NIBBLE_TABLES;
use crate::kernel::dispatch::kernel;
use crate::kernel::vector::Vector;

/// The SSSE3 kernel. A value of this type proves that the CPU supports SSSE3.
#[derive(Debug)]
pub(super) struct Ssse3(());

impl Ssse3 {
    pub(super) fn detect() -> Option<Self> {
        is_x86_feature_detected!("ssse3").then_some(Self(()))
    }
}

#[derive(Clone, Copy)]
struct V(__m128i);

impl Vector for V {
    const BYTES: usize = 16;
    type Factor = [__m128i; 2];

    #[inline(always)]
    unsafe fn prepare_factor(constant: u8) -> [__m128i; 2] {
        let [low_nibble_table, high_nibble_table] = &NIBBLE_TABLES[usize::from(constant)];
        // SAFETY: the CPU supports the instruction set, and each table is 16 bytes long.
        unsafe {
            [
                _mm_loadu_si128(low_nibble_table.as_ptr().cast()),
                _mm_loadu_si128(high_nibble_table.as_ptr().cast()),
            ]
        }
    }

    #[inline(always)]
    unsafe fn multiply(self, [low_nibble_table, high_nibble_table]: [__m128i; 2]) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe {
            let nibble_mask = _mm_set1_epi8(15);
            let low_nibble_products =
                _mm_shuffle_epi8(low_nibble_table, _mm_and_si128(self.0, nibble_mask));
            let high_nibble_products = _mm_shuffle_epi8(
                high_nibble_table,
                _mm_and_si128(_mm_srli_epi64::<4>(self.0), nibble_mask),
            );
            Self(_mm_xor_si128(low_nibble_products, high_nibble_products))
        }
    }

    #[inline(always)]
    unsafe fn add(self, other: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { _mm_xor_si128(self.0, other.0) })
    }

    #[inline(always)]
    unsafe fn load(source: *const u8) -> Self {
        // SAFETY: the CPU supports the instruction set and 16 bytes are readable.
        Self(unsafe { _mm_loadu_si128(source.cast()) })
    }

    #[inline(always)]
    unsafe fn store(self, destination: *mut u8) {
        // SAFETY: the CPU supports the instruction set and 16 bytes are writable.
        unsafe { _mm_storeu_si128(destination.cast(), self.0) };
    }

    #[inline(always)]
    unsafe fn store_non_temporal(self, destination: *mut u8) {
        // SAFETY: the CPU supports the instruction set, 16 bytes are writable, and `destination` is
        // aligned to 16 bytes.
        unsafe { _mm_stream_si128(destination.cast(), self.0) };
    }

    #[inline(always)]
    unsafe fn fence() {
        // SAFETY: every x86-64 processor has SSE.
        unsafe { _mm_sfence() };
    }
}

kernel!(Ssse3, "ssse3", #[target_feature(enable = "ssse3")]);
