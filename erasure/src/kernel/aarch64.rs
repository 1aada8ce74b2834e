//! The Reed-Solomon kernel for AArch64. It multiplies 16 bytes at a time in GF(2^8), by looking up
//! each nibble in a table with the NEON instruction `tbl`.
//!
//! The `./check` script tests this kernel under emulation. Its speed has not been measured on real
//! hardware.
//!
//! Block CRCs are computed in a second pass after encoding, while the data is still in cache. A
//! single merged pass would be no faster, because it would use carry-less multiplications of the
//! same width as the separate pass. LLVM's scheduling model of Neoverse V2 also predicts no gain.
//!
//! The kernel uses no non-temporal stores. AArch64's non-temporal store instruction (`stnp`) is
//! only a hint, and has no intrinsic.

use std::arch::aarch64::{
    uint8x16_t, vandq_u8, vdupq_n_u8, veorq_u8, vld1q_u8, vqtbl1q_u8, vshrq_n_u8, vst1q_u8,
};

use crate::field::NIBBLE_TABLES;
use crate::kernel::Kernel;
use crate::kernel::dispatch::kernel;
use crate::kernel::vector::Vector;

/// The NEON kernel. A value of this type proves that the CPU supports NEON.
#[derive(Debug)]
struct Neon(());

/// Returns the kernel if the CPU supports it.
pub(super) fn all() -> Option<Box<dyn Kernel>> {
    std::arch::is_aarch64_feature_detected!("neon").then(|| Box::new(Neon(())) as Box<dyn Kernel>)
}

#[derive(Clone, Copy)]
struct V(uint8x16_t);

impl Vector for V {
    const BYTES: usize = 16;
    type Factor = [uint8x16_t; 2];

    #[inline(always)]
    unsafe fn prepare_factor(constant: u8) -> [uint8x16_t; 2] {
        let [low_nibble_table, high_nibble_table] = &NIBBLE_TABLES[usize::from(constant)];
        // SAFETY: the CPU supports the instruction set, and each table is 16 bytes long.
        unsafe {
            [
                vld1q_u8(low_nibble_table.as_ptr()),
                vld1q_u8(high_nibble_table.as_ptr()),
            ]
        }
    }

    #[inline(always)]
    unsafe fn multiply(self, [low_nibble_table, high_nibble_table]: [uint8x16_t; 2]) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe {
            let low_nibble_products =
                vqtbl1q_u8(low_nibble_table, vandq_u8(self.0, vdupq_n_u8(15)));
            let high_nibble_products = vqtbl1q_u8(high_nibble_table, vshrq_n_u8::<4>(self.0));
            Self(veorq_u8(low_nibble_products, high_nibble_products))
        }
    }

    #[inline(always)]
    unsafe fn add(self, other: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { veorq_u8(self.0, other.0) })
    }

    #[inline(always)]
    unsafe fn load(source: *const u8) -> Self {
        // SAFETY: the CPU supports the instruction set and 16 bytes are readable.
        Self(unsafe { vld1q_u8(source) })
    }

    #[inline(always)]
    unsafe fn store(self, destination: *mut u8) {
        // SAFETY: the CPU supports the instruction set and 16 bytes are writable.
        unsafe { vst1q_u8(destination, self.0) };
    }

    #[inline(always)]
    unsafe fn store_non_temporal(self, destination: *mut u8) {
        // SAFETY: the caller meets the requirements of `store_non_temporal`, which include those of
        // `store`.
        unsafe { self.store(destination) };
    }

    #[inline(always)]
    unsafe fn fence() {}
}

kernel!(Neon, "neon", #[target_feature(enable = "neon")]);
