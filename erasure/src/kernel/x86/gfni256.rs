//! The Reed-Solomon kernel for 256-bit GFNI (Galois Field New Instructions), which multiplies in
//! GF(2^8) with a single instruction. If the CPU has VPCLMULQDQ, the kernel also computes the
//! shards' CRCs while the data is in registers.

use std::arch::x86_64::{
    __m256i, _mm_sfence, _mm256_gf2p8affine_epi64_epi8, _mm256_loadu_si256, _mm256_set1_epi64x,
    _mm256_storeu_si256, _mm256_stream_si256, _mm256_xor_si256,
};

use crate::field::BIT_MATRICES;
use crate::kernel::dispatch::kernel;
use crate::kernel::vector::Vector;
use crate::kernel::x86::crc256::{self, Folded};

/// The 256-bit GFNI kernel. A value of this type proves that the CPU supports AVX2 and GFNI.
#[derive(Debug)]
pub(super) struct Gfni256 {
    /// Whether the CPU also supports VPCLMULQDQ.
    has_carryless_multiply: bool,
}

impl Gfni256 {
    pub(super) fn detect() -> Option<Self> {
        let is_supported = is_x86_feature_detected!("avx2") && is_x86_feature_detected!("gfni");
        is_supported.then(|| Self {
            has_carryless_multiply: crc256::is_supported(),
        })
    }
}

#[derive(Clone, Copy)]
struct V(__m256i);

impl Vector for V {
    const BYTES: usize = 32;
    type Factor = __m256i;

    #[inline(always)]
    unsafe fn prepare_factor(constant: u8) -> __m256i {
        // SAFETY: the CPU supports the instruction set.
        unsafe { _mm256_set1_epi64x(BIT_MATRICES[usize::from(constant)].cast_signed()) }
    }

    #[inline(always)]
    unsafe fn multiply(self, bit_matrix: __m256i) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { _mm256_gf2p8affine_epi64_epi8::<0>(self.0, bit_matrix) })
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
    Gfni256, "gfni256", #[target_feature(enable = "avx2,gfni")];
    has_carryless_multiply, #[target_feature(enable = "avx2,gfni,vpclmulqdq,pclmulqdq")]
);
