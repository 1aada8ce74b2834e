//! The Reed-Solomon codec that is built on this crate's SIMD kernels. A kernel implements the
//! arithmetic for one instruction set. The codec validates arguments, splits shards into
//! cache-sized blocks, and chooses the reconstruction algorithm. It also decides whether to use
//! non-temporal stores, which bypass the CPU cache.
//!
//! Invariants:
//!
//! - A kernel receives only slices of equal length, and that length is a positive multiple of
//!   `SHARD_ALIGN_BYTES`.
//! - A codec method that uses non-temporal stores issues a memory fence before it returns.

use std::ops::Range;

use tenfour_types::limits::{CRC_BLOCK_BYTES, DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};

use crate::checksum::BlockSums;
use crate::codec::{Codec, CodecError, RebuiltShard, SourceShard, check};
use crate::field::PARITY_MATRIX;
use crate::kernel::{Kernel, l2_cache_bytes};
use crate::plan::ReconstructionPlan;

/// Minimum number of shards to rebuild for which syndrome decoding ([`Kernel::syndrome`]) is faster
/// than multiplying the source shards by a matrix.
const SYNDROME_OUTPUTS_MIN: usize = 2;

#[derive(Debug)]
pub(crate) struct KernelCodec {
    kernel: Box<dyn Kernel>,
    /// A call uses non-temporal stores if its input and output together exceed this size. Such a
    /// call's output would not stay in the core's private cache anyway. Regular stores read each
    /// cache line before overwriting it, which would waste a fifth of the memory bandwidth.
    ///
    /// For smaller calls, regular stores are faster.
    non_temporal_threshold_bytes: usize,
}

impl KernelCodec {
    pub(crate) fn new(kernel: Box<dyn Kernel>) -> Self {
        Self {
            kernel,
            non_temporal_threshold_bytes: l2_cache_bytes(),
        }
    }

    /// Whether a call that reads ten shards and writes `output_count` shards should use
    /// non-temporal stores.
    fn should_use_non_temporal(&self, shard_bytes: usize, output_count: usize) -> bool {
        shard_bytes.saturating_mul(DATA_SHARDS + output_count) > self.non_temporal_threshold_bytes
    }
}

impl Codec for KernelCodec {
    fn name(&self) -> &'static str {
        self.kernel.name()
    }

    fn encode(
        &self,
        data: &[&[u8]; DATA_SHARDS],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
        sums: Option<&mut [BlockSums; TOTAL_SHARDS]>,
    ) -> Result<(), CodecError> {
        let shard_bytes = check::validate_encode(data, parity, sums.is_some())?;
        let non_temporal = self.should_use_non_temporal(shard_bytes, PARITY_SHARDS);
        if let Some(sums) = sums {
            sums.iter_mut().for_each(BlockSums::clear);
            for block_range in block_ranges(shard_bytes) {
                let crc_per_shard =
                    self.kernel
                        .encode_block(data, parity, block_range, non_temporal);
                sums.iter_mut()
                    .zip(crc_per_shard)
                    .for_each(|(shard_sums, crc)| push_block_crc(shard_sums, crc));
            }
        } else {
            self.kernel.encode(data, parity, non_temporal);
        }
        self.kernel.fence();
        Ok(())
    }

    fn reconstruct(
        &self,
        present_shards: &[Option<&[u8]>; TOTAL_SHARDS],
        rebuild_buffers: &mut [(usize, &mut [u8])],
    ) -> Result<(), CodecError> {
        let requested_shards = rebuild_buffers
            .iter()
            .map(|(index, buffer)| (*index, buffer.len()));
        let shard_bytes = check::validate_reconstruct(
            &present_shards.map(|shard| shard.map(<[u8]>::len)),
            requested_shards,
        )?;
        let mut outputs = OutputShards::default();
        rebuild_buffers
            .iter_mut()
            .for_each(|(index, buffer)| outputs.add(*index, buffer));
        if outputs.count == 0 {
            return Ok(());
        }
        let plan = ReconstructionPlan::new(
            present_shards.each_ref().map(Option::is_some),
            outputs.shard_indices(),
        );
        let non_temporal = self.should_use_non_temporal(shard_bytes, outputs.count);
        if outputs.count < SYNDROME_OUTPUTS_MIN {
            let sources = plan
                .sources
                .map(|index| present_shards[index].unwrap_or_default());
            self.kernel
                .product(&sources, &plan.rows, outputs.buffers(), non_temporal);
        } else if let Some(partner_plan) = plan.partner_plan(outputs.shard_indices()) {
            let sources = partner_plan
                .sources
                .map(|index| present_shards[index].unwrap_or_default());
            let mut reordered_buffers = partner_plan
                .output_positions
                .map(|output_index| std::mem::take(&mut outputs.buffers[output_index]));
            self.kernel.correct(
                &sources,
                &partner_plan,
                &mut reordered_buffers,
                non_temporal,
            );
        } else {
            let (data, stored_parity) =
                plan.syndrome_inputs(present_shards, outputs.shard_indices());
            self.kernel.syndrome(
                &data,
                &stored_parity,
                &plan.combine,
                outputs.buffers(),
                non_temporal,
            );
        }
        self.kernel.fence();
        Ok(())
    }

    fn reconstruct_verified(
        &self,
        present_shards: &[Option<SourceShard<'_>>; TOTAL_SHARDS],
        shards_to_rebuild: &mut [RebuiltShard<'_>],
    ) -> Result<(), CodecError> {
        let shard_bytes = check::validate_reconstruct_verified(present_shards, shards_to_rebuild)?;
        let mut outputs = OutputShards::default();
        let mut output_sums = [const { None }; PARITY_SHARDS];
        for (output_sums_entry, RebuiltShard { index, bytes, sums }) in
            output_sums.iter_mut().zip(shards_to_rebuild)
        {
            outputs.add(*index, bytes);
            sums.clear();
            *output_sums_entry = Some(sums);
        }
        if outputs.count == 0 {
            return Ok(());
        }
        let plan = ReconstructionPlan::new(
            present_shards.each_ref().map(Option::is_some),
            outputs.shard_indices(),
        );
        let non_temporal = self.should_use_non_temporal(shard_bytes, outputs.count);
        let sources = plan
            .sources
            .map(|index| present_shards[index].unwrap_or_default());
        let source_payloads = sources.map(|source| source.bytes);
        for (block_index, block_range) in block_ranges(shard_bytes).enumerate() {
            let crc_per_shard = self.kernel.product_block(
                &source_payloads,
                &plan.rows,
                outputs.buffers(),
                block_range,
                non_temporal,
            );
            let has_wrong_crc = |(source, crc): &(&SourceShard<'_>, &u64)| {
                source.sums.get(block_index) != Some(crc)
            };
            if let Some(corrupt_source_position) = sources
                .iter()
                .zip(&crc_per_shard)
                .position(|pair| has_wrong_crc(&pair))
            {
                self.kernel.fence();
                return Err(CodecError::BadShard {
                    index: plan.sources[corrupt_source_position],
                    block: block_index,
                });
            }
            output_sums
                .iter_mut()
                .flatten()
                .zip(&crc_per_shard[DATA_SHARDS..])
                .for_each(|(sums, crc)| push_block_crc(sums, *crc));
        }
        self.kernel.fence();
        Ok(())
    }

    fn update(
        &self,
        data_shard_index: usize,
        old_data: &[u8],
        new_data: &[u8],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
    ) -> Result<(), CodecError> {
        check::validate_update(data_shard_index, old_data, new_data, parity)?;
        self.kernel.update(
            old_data,
            new_data,
            PARITY_MATRIX.map(|row| row[data_shard_index]),
            parity,
        );
        Ok(())
    }
}

/// The shards that a reconstruction must rebuild, in the order requested. There are at most four.
#[derive(Default)]
struct OutputShards<'a> {
    buffers: [&'a mut [u8]; PARITY_SHARDS],
    shard_indices: [usize; PARITY_SHARDS],
    count: usize,
}

impl<'a> OutputShards<'a> {
    fn add(&mut self, shard_index: usize, buffer: &'a mut [u8]) {
        self.shard_indices[self.count] = shard_index;
        self.buffers[self.count] = buffer;
        self.count += 1;
    }

    fn shard_indices(&self) -> &[usize] {
        &self.shard_indices[..self.count]
    }

    fn buffers(&mut self) -> &mut [&'a mut [u8]] {
        &mut self.buffers[..self.count]
    }
}

/// Returns the byte range of each CRC block of a shard. The last block may be shorter than the
/// others.
fn block_ranges(shard_bytes: usize) -> impl Iterator<Item = Range<usize>> {
    (0..shard_bytes)
        .step_by(CRC_BLOCK_BYTES)
        .map(move |start| start..shard_bytes.min(start + CRC_BLOCK_BYTES))
}

fn push_block_crc(sums: &mut BlockSums, crc: u64) {
    let was_pushed = sums.push(crc);
    debug_assert!(
        was_pushed,
        "block CRC list overflowed although the shard length was validated"
    );
}
