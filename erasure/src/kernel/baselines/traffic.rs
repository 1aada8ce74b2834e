//! Generates the memory traffic of a Reed-Solomon encoder without the arithmetic: reads ten shards,
//! and writes one or four shards. The resulting throughput is an upper bound on any encoder's
//! speed.

use std::arch::asm;
use std::arch::x86_64::{__m256i, __m512i};

use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS};

use crate::kernel::dispatch::{common_length, output_pointers};
use crate::kernel::vector::Vector;
use crate::kernel::vector::{load_all, store_all};
use crate::kernel::x86::{avx2, gfni512};

/// Generates an encoder's loads and stores. There is one variant per SIMD register width.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TrafficGenerator {
    /// Requires AVX2.
    Bits256(CpuSupport),
    /// Requires AVX-512F.
    Bits512(CpuSupport),
}

/// Proves that the CPU supports the instructions of a variant. Only [`TrafficGenerator::all`]
/// constructs it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CpuSupport(());

impl TrafficGenerator {
    /// Returns a generator for each register width that this CPU supports.
    pub(crate) fn all() -> Vec<Self> {
        let candidates = [
            (
                is_x86_feature_detected!("avx2"),
                Self::Bits256(CpuSupport(())),
            ),
            (
                is_x86_feature_detected!("avx512f"),
                Self::Bits512(CpuSupport(())),
            ),
        ];
        candidates
            .into_iter()
            .filter_map(|(is_supported, generator)| is_supported.then_some(generator))
            .collect()
    }

    /// Reads all of `sources`, and fills every output. There must be one or four outputs.
    pub(crate) fn run(
        self,
        sources: &[&[u8]; DATA_SHARDS],
        outputs: &mut [&mut [u8]],
        non_temporal: bool,
    ) {
        let shard_bytes = common_length(sources, outputs);
        let source_pointers = sources.map(<[u8]>::as_ptr);
        let (output_pointers, is_aligned) = output_pointers::<gfni512::V>(outputs);
        // SAFETY: `self` exists only if the CPU supports the instructions. All slices are
        // `shard_bytes` long, and `&mut` rules out overlap.
        unsafe {
            match (self, outputs.len(), non_temporal && is_aligned) {
                (Self::Bits256(_), 1, false) => {
                    generate_traffic_256::<1, false>(
                        &source_pointers,
                        &output_pointers,
                        shard_bytes,
                    );
                }
                (Self::Bits256(_), 1, true) => {
                    generate_traffic_256::<1, true>(
                        &source_pointers,
                        &output_pointers,
                        shard_bytes,
                    );
                }
                (Self::Bits256(_), 4, false) => {
                    generate_traffic_256::<4, false>(
                        &source_pointers,
                        &output_pointers,
                        shard_bytes,
                    );
                }
                (Self::Bits256(_), 4, true) => {
                    generate_traffic_256::<4, true>(
                        &source_pointers,
                        &output_pointers,
                        shard_bytes,
                    );
                }
                (Self::Bits512(_), 1, false) => {
                    generate_traffic_512::<1, false>(
                        &source_pointers,
                        &output_pointers,
                        shard_bytes,
                    );
                }
                (Self::Bits512(_), 1, true) => {
                    generate_traffic_512::<1, true>(
                        &source_pointers,
                        &output_pointers,
                        shard_bytes,
                    );
                }
                (Self::Bits512(_), 4, false) => {
                    generate_traffic_512::<4, false>(
                        &source_pointers,
                        &output_pointers,
                        shard_bytes,
                    );
                }
                (Self::Bits512(_), 4, true) => {
                    generate_traffic_512::<4, true>(
                        &source_pointers,
                        &output_pointers,
                        shard_bytes,
                    );
                }
                (_, output_count, _) => panic!(
                    "the memory traffic generator needs 1 or 4 output shards, got {output_count}"
                ),
            }
        }
    }
}

/// An optimization barrier that prevents the compiler from removing the load of an unused vector.
trait KeepAlive: Vector {
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn keep_alive(self);
}

impl KeepAlive for avx2::V {
    #[inline(always)]
    unsafe fn keep_alive(self) {
        // SAFETY: the CPU supports the instruction set.
        unsafe { keep_alive_256(self.0) };
    }
}

impl KeepAlive for gfni512::V {
    #[inline(always)]
    unsafe fn keep_alive(self) {
        // SAFETY: the CPU supports the instruction set.
        unsafe { keep_alive_512(self.0) };
    }
}

#[target_feature(enable = "avx2")]
#[inline]
fn keep_alive_256(value: __m256i) {
    // SAFETY: the assembly contains no instructions, only an assembler comment.
    unsafe { asm!("/* {0} */", in(ymm_reg) value, options(nostack, nomem, preserves_flags)) };
}

#[target_feature(enable = "avx512f")]
#[inline]
fn keep_alive_512(value: __m512i) {
    // SAFETY: the assembly contains no instructions, only an assembler comment.
    unsafe { asm!("/* {0} */", in(zmm_reg) value, options(nostack, nomem, preserves_flags)) };
}

/// # Safety
/// The CPU must support AVX2. The other requirements of [`crate::kernel::generic::encode`] also
/// apply.
#[target_feature(enable = "avx2")]
unsafe fn generate_traffic_256<const OUTPUT_COUNT: usize, const STREAM: bool>(
    sources: &[*const u8; DATA_SHARDS],
    outputs: &[*mut u8; PARITY_SHARDS],
    shard_bytes: usize,
) {
    // SAFETY: guaranteed by the caller.
    unsafe { generate_traffic::<avx2::V, OUTPUT_COUNT, STREAM>(sources, outputs, shard_bytes) };
}

/// # Safety
/// The CPU must support AVX-512F. The other requirements of [`crate::kernel::generic::encode`] also
/// apply.
#[target_feature(enable = "avx512f")]
unsafe fn generate_traffic_512<const OUTPUT_COUNT: usize, const STREAM: bool>(
    sources: &[*const u8; DATA_SHARDS],
    outputs: &[*mut u8; PARITY_SHARDS],
    shard_bytes: usize,
) {
    // SAFETY: guaranteed by the caller.
    unsafe { generate_traffic::<gfni512::V, OUTPUT_COUNT, STREAM>(sources, outputs, shard_bytes) };
}

/// # Safety
/// The CPU must support the instruction set. The other requirements of
/// [`crate::kernel::generic::encode`] also apply.
#[inline(always)]
unsafe fn generate_traffic<V: KeepAlive, const OUTPUT_COUNT: usize, const STREAM: bool>(
    sources: &[*const u8; DATA_SHARDS],
    outputs: &[*mut u8; PARITY_SHARDS],
    shard_bytes: usize,
) {
    // SAFETY: guaranteed by the caller. `shard_bytes` is a multiple of the vector size, so no
    // access goes past it.
    unsafe {
        let mut offset = 0;
        while offset < shard_bytes {
            let source_vectors = load_all::<V>(sources, offset);
            let mut source_index = 0;
            while source_index < DATA_SHARDS {
                source_vectors[source_index].keep_alive();
                source_index += 1;
            }
            store_all::<V, OUTPUT_COUNT, STREAM>(
                &[source_vectors[0]; OUTPUT_COUNT],
                outputs,
                offset,
            );
            offset += V::BYTES;
        }
        if STREAM {
            V::fence();
        }
    }
}
