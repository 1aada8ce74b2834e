//! The Reed-Solomon kernel for AVX2. To multiply a byte by a constant in GF(2^8), it looks up each
//! of the byte's two nibbles in a table of products, using a shuffle instruction. If the CPU has
//! VPCLMULQDQ, the kernel also computes the shards' CRCs while the data is in registers.

use std::arch::x86_64::{
    __m128i, __m256i, _mm_loadu_si128, _mm_sfence, _mm256_and_si256, _mm256_broadcastsi128_si256,
    _mm256_loadu_si256, _mm256_set1_epi8, _mm256_shuffle_epi8, _mm256_srli_epi64,
    _mm256_storeu_si256, _mm256_stream_si256, _mm256_xor_si256,
};

use crate::field::NIBBLE_TABLES;
use crate::kernel::dispatch::kernel;
use crate::kernel::vector::Vector;
use crate::kernel::x86::crc256::{self, Folded};

/// The AVX2 kernel. A value of this type proves that the CPU supports AVX2.
#[derive(Debug)]
pub(super) struct Avx2 {
    /// Whether the CPU also supports VPCLMULQDQ.
    has_carryless_multiply: bool,
}

impl Avx2 {
    pub(super) fn detect() -> Option<Self> {
        is_x86_feature_detected!("avx2").then(|| Self {
            has_carryless_multiply: crc256::is_supported(),
        })
    }
}

#[derive(Clone, Copy)]
pub(in crate::kernel) struct V(pub(in crate::kernel) __m256i);

impl Vector for V {
    const BYTES: usize = 32;
    type Factor = [__m256i; 2];

    #[inline(always)]
    unsafe fn prepare_factor(constant: u8) -> [__m256i; 2] {
        let [low_nibble_table, high_nibble_table] = &NIBBLE_TABLES[usize::from(constant)];
        // SAFETY: the CPU supports the instruction set, and each table is 16 bytes long.
        unsafe {
            let low_nibble_table = _mm_loadu_si128(low_nibble_table.as_ptr().cast::<__m128i>());
            let high_nibble_table = _mm_loadu_si128(high_nibble_table.as_ptr().cast::<__m128i>());
            [
                _mm256_broadcastsi128_si256(low_nibble_table),
                _mm256_broadcastsi128_si256(high_nibble_table),
            ]
        }
    }

    #[inline(always)]
    unsafe fn multiply(self, [low_nibble_table, high_nibble_table]: [__m256i; 2]) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe {
            let nibble_mask = _mm256_set1_epi8(15);
            let low_nibble_products =
                _mm256_shuffle_epi8(low_nibble_table, _mm256_and_si256(self.0, nibble_mask));
            let high_nibble_products = _mm256_shuffle_epi8(
                high_nibble_table,
                _mm256_and_si256(_mm256_srli_epi64::<4>(self.0), nibble_mask),
            );
            Self(_mm256_xor_si256(low_nibble_products, high_nibble_products))
        }
    }

    #[inline(always)]
    unsafe fn add(self, other: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { _mm256_xor_si256(self.0, other.0) })
    }

    #[inline(always)]
    unsafe fn load(source: *const u8) -> Self {
        // SAFETY: the CPU supports the instruction set and 32 bytes are readable.
        Self(unsafe { _mm256_loadu_si256(source.cast()) })
    }

    #[inline(always)]
    unsafe fn store(self, destination: *mut u8) {
        // SAFETY: the CPU supports the instruction set and 32 bytes are writable.
        unsafe { _mm256_storeu_si256(destination.cast(), self.0) };
    }

    #[inline(always)]
    unsafe fn store_non_temporal(self, destination: *mut u8) {
        // SAFETY: the CPU supports the instruction set, 32 bytes are writable, and `destination` is
        // aligned to 32 bytes.
        unsafe { _mm256_stream_si256(destination.cast(), self.0) };
    }

    #[inline(always)]
    unsafe fn fence() {
        // SAFETY: every x86-64 processor has SSE.
        unsafe { _mm_sfence() };
    }
}

impl crc256::Register256 for V {
    #[inline(always)]
    fn register(self) -> __m256i {
        self.0
    }
}

kernel!(
    Avx2, "avx2", #[target_feature(enable = "avx2")];
    has_carryless_multiply, #[target_feature(enable = "avx2,vpclmulqdq,pclmulqdq")]
);
