//! The Reed-Solomon kernel for AArch64. It multiplies 16 bytes at a time in GF(2^8), by looking up
//! each nibble in a table with `tbl`.
//!
//! The `./check` script tests this kernel under emulation. Its speed has not been measured on real
//! hardware.
//!
//! Checksums are computed in a second pass, while the data is still in cache. Computing them in the
//! encode loop would not help, because that loop could use no wider carry-less multiplication than
//! the second pass does. LLVM's scheduling model of Neoverse V2 also predicts no gain.
//!
//! The kernel uses no non-temporal stores, because the architecture's non-temporal pair store is
//! only a hint and has no intrinsic.

use std::arch::aarch64::{
    uint8x16_t, vandq_u8, vdupq_n_u8, veorq_u8, vld1q_u8, vqtbl1q_u8, vshrq_n_u8, vst1q_u8,
};

use crate::field::NIBBLE_TABLES;
use crate::kernel::Kernel;
use crate::kernel::dispatch::kernel;
use crate::kernel::vector::Vector;

/// Can only be constructed if the CPU supports NEON.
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
    unsafe fn factor(constant: u8) -> [uint8x16_t; 2] {
        let [low_nibble_table, high_nibble_table] = &NIBBLE_TABLES[usize::from(constant)];
        // SAFETY: the CPU supports the instruction set; the tables are 16 bytes.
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
            let low_nibble_table = vqtbl1q_u8(low_nibble_table, vandq_u8(self.0, vdupq_n_u8(15)));
            let high_nibble_table = vqtbl1q_u8(high_nibble_table, vshrq_n_u8::<4>(self.0));
            Self(veorq_u8(low_nibble_table, high_nibble_table))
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
    unsafe fn stream(self, destination: *mut u8) {
        // SAFETY: the caller meets the requirements of `stream`, which include those of `store`.
        unsafe { self.store(destination) };
    }

    #[inline(always)]
    unsafe fn fence() {}
}

kernel!(Neon, "neon", #[target_feature(enable = "neon")]);
