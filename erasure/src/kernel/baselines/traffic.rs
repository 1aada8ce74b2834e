//! The encoder's memory traffic without its arithmetic: reads ten streams, and writes one or four.
//! This is an upper bound on any encoder's speed.

use std::arch::asm;
use std::arch::x86_64::{__m256i, __m512i};

use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS};

use crate::kernel::dispatch::{common_length, places};
use crate::kernel::vector::Vector;
use crate::kernel::vector::{load_all, store_all};
use crate::kernel::x86::{avx2, gfni512};

/// The register width with which the traffic is generated.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TrafficGenerator {
    /// Requires AVX2.
    Bits256(Detected),
    /// Requires AVX-512F.
    Bits512(Detected),
}

/// Proof of CPU support; only [`TrafficGenerator::all`] constructs it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Detected(());

impl TrafficGenerator {
    /// Returns the widths that this CPU supports.
    pub(crate) fn all() -> Vec<Self> {
        let widths = [
            (
                is_x86_feature_detected!("avx2"),
                Self::Bits256(Detected(())),
            ),
            (
                is_x86_feature_detected!("avx512f"),
                Self::Bits512(Detected(())),
            ),
        ];
        widths
            .into_iter()
            .filter_map(|(is_supported, width)| is_supported.then_some(width))
            .collect()
    }

    /// Reads all of `sources`, and fills each of one or four outputs.
    pub(crate) fn run(
        self,
        sources: &[&[u8]; DATA_SHARDS],
        outputs: &mut [&mut [u8]],
        non_temporal: bool,
    ) {
        let bytes = common_length(sources, outputs);
        let inputs = sources.map(<[u8]>::as_ptr);
        let (output_pointers, is_aligned) = places::<gfni512::V>(outputs);
        // SAFETY: `self` proves CPU support; all slices are `bytes` long; `&mut` rules out overlap.
        unsafe {
            match (self, outputs.len(), non_temporal && is_aligned) {
                (Self::Bits256(_), 1, false) => {
                    move_256::<1, false>(&inputs, &output_pointers, bytes);
                }
                (Self::Bits256(_), 1, true) => {
                    move_256::<1, true>(&inputs, &output_pointers, bytes);
                }
                (Self::Bits256(_), 4, false) => {
                    move_256::<4, false>(&inputs, &output_pointers, bytes);
                }
                (Self::Bits256(_), 4, true) => {
                    move_256::<4, true>(&inputs, &output_pointers, bytes);
                }
                (Self::Bits512(_), 1, false) => {
                    move_512::<1, false>(&inputs, &output_pointers, bytes);
                }
                (Self::Bits512(_), 1, true) => {
                    move_512::<1, true>(&inputs, &output_pointers, bytes);
                }
                (Self::Bits512(_), 4, false) => {
                    move_512::<4, false>(&inputs, &output_pointers, bytes);
                }
                (Self::Bits512(_), 4, true) => {
                    move_512::<4, true>(&inputs, &output_pointers, bytes);
                }
                (_, output_count, _) => panic!("expected 1 or 4 outputs, got {output_count}"),
            }
        }
    }
}

/// A vector with a barrier that prevents the compiler from optimizing its load away.
trait KeepAlive: Vector {
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn keep_alive(self);
}

impl KeepAlive for avx2::V {
    #[inline(always)]
    unsafe fn keep_alive(self) {
        // SAFETY: the CPU supports the instruction set.
        unsafe { keep_256(self.0) };
    }
}

impl KeepAlive for gfni512::V {
    #[inline(always)]
    unsafe fn keep_alive(self) {
        // SAFETY: the CPU supports the instruction set.
        unsafe { keep_512(self.0) };
    }
}

#[target_feature(enable = "avx2")]
#[inline]
fn keep_256(value: __m256i) {
    // SAFETY: the assembly is only a comment.
    unsafe { asm!("/* {0} */", in(ymm_reg) value, options(nostack, nomem, preserves_flags)) };
}

#[target_feature(enable = "avx512f")]
#[inline]
fn keep_512(value: __m512i) {
    // SAFETY: the assembly is only a comment.
    unsafe { asm!("/* {0} */", in(zmm_reg) value, options(nostack, nomem, preserves_flags)) };
}

/// # Safety
/// The CPU must support AVX2; as [`crate::kernel::generic::encode`] otherwise.
#[target_feature(enable = "avx2")]
unsafe fn move_256<const WRITES: usize, const STREAM: bool>(
    inputs: &[*const u8; DATA_SHARDS],
    outputs: &[*mut u8; PARITY_SHARDS],
    bytes: usize,
) {
    // SAFETY: guaranteed by the caller.
    unsafe { move_all::<avx2::V, WRITES, STREAM>(inputs, outputs, bytes) };
}

/// # Safety
/// The CPU must support AVX-512F; as [`crate::kernel::generic::encode`] otherwise.
#[target_feature(enable = "avx512f")]
unsafe fn move_512<const WRITES: usize, const STREAM: bool>(
    inputs: &[*const u8; DATA_SHARDS],
    outputs: &[*mut u8; PARITY_SHARDS],
    bytes: usize,
) {
    // SAFETY: guaranteed by the caller.
    unsafe { move_all::<gfni512::V, WRITES, STREAM>(inputs, outputs, bytes) };
}

/// # Safety
/// The CPU must support the instruction set; as [`crate::kernel::generic::encode`] otherwise.
#[inline(always)]
unsafe fn move_all<V: KeepAlive, const WRITES: usize, const STREAM: bool>(
    inputs: &[*const u8; DATA_SHARDS],
    outputs: &[*mut u8; PARITY_SHARDS],
    bytes: usize,
) {
    // SAFETY: guaranteed by the caller; every offset is at least one vector below `bytes`.
    unsafe {
        let mut offset = 0;
        while offset < bytes {
            let values = load_all::<V>(inputs, offset);
            let mut index = 0;
            while index < DATA_SHARDS {
                values[index].keep_alive();
                index += 1;
            }
            store_all::<V, WRITES, STREAM>(&[values[0]; WRITES], outputs, offset);
            offset += V::BYTES;
        }
        if STREAM {
            V::fence();
        }
    }
}
