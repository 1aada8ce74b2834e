//! SIMD kernels for erasure coding, and for hashing several MD5 streams in parallel. A kernel
//! implements the arithmetic for one instruction set.
//!
//! `unsafe` is allowed here for raw loads and stores, and for instructions that only some
//! processors have. A kernel can be constructed only if the CPU supports its instructions.
//!
//! Invariant: a kernel checks the lengths of all its slices before it converts any of them to a
//! pointer.
#![allow(unsafe_code)]

#[cfg(target_arch = "aarch64")]
mod aarch64;
#[cfg(feature = "bench")]
pub(crate) mod baselines;
mod cache;
#[cfg(all(target_arch = "x86_64", not(miri)))]
mod cpuid;
mod dispatch;
mod generic;
pub(crate) mod md5;
mod scalar;
mod vector;
#[cfg(target_arch = "x86_64")]
mod x86;

use std::fmt::Debug;
use std::ops::Range;

use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};

use crate::checksum::crc64;
use crate::plan::PartnerPlan;

pub(crate) use cache::l2_cache_bytes;

/// Erasure coding arithmetic for one instruction set.
///
/// All slices passed to a call must have the same length, and that length must be a multiple of 64
/// bytes. There must be one to four outputs. Otherwise the call panics.
///
/// With `non_temporal`, stores bypass the cache, provided that the outputs are aligned to the
/// vector size. Call [`fence`](Kernel::fence) before another thread or a device reads such output.
pub(crate) trait Kernel: Send + Sync + Debug {
    /// Returns the name of the codec that uses this kernel.
    fn name(&self) -> &'static str;

    /// Computes the four parity shards from the ten data shards.
    fn encode(
        &self,
        data: &[&[u8]; DATA_SHARDS],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
        non_temporal: bool,
    );

    /// Like [`encode`](Kernel::encode), but only for `block_range`. Returns that range's
    /// CRC-64/NVME for each of the 14 shards. The default implementation computes the CRCs in a
    /// second pass, while the data is in cache.
    fn encode_block(
        &self,
        data: &[&[u8]; DATA_SHARDS],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
        block_range: Range<usize>,
        _non_temporal: bool,
    ) -> [u64; TOTAL_SHARDS] {
        encode_then_checksum(self, data, parity, block_range)
    }

    /// Multiplies the sources by a matrix: `outputs[n] = Σ rows[n][s] · sources[s]`.
    fn product(
        &self,
        sources: &[&[u8]; DATA_SHARDS],
        rows: &[[u8; DATA_SHARDS]; PARITY_SHARDS],
        outputs: &mut [&mut [u8]],
        non_temporal: bool,
    );

    /// Like [`product`](Kernel::product), but only for `block_range`. Returns that range's
    /// CRC-64/NVME for each of the ten sources, followed by the CRCs of the outputs.
    fn product_block(
        &self,
        sources: &[&[u8]; DATA_SHARDS],
        rows: &[[u8; DATA_SHARDS]; PARITY_SHARDS],
        outputs: &mut [&mut [u8]],
        block_range: Range<usize>,
        _non_temporal: bool,
    ) -> [u64; TOTAL_SHARDS] {
        product_then_checksum(self, sources, rows, outputs, block_range)
    }

    /// Reconstructs shards by syndrome decoding. A syndrome is the difference between a parity
    /// shard as recomputed from `data` and the same shard as stored.
    ///
    /// Computes `outputs[n] = stored_parity[n] + Σ syndrome_matrix[n][q] · (parity(data)[q] +
    /// stored_parity[q])`.
    fn syndrome(
        &self,
        data: &[&[u8]; DATA_SHARDS],
        stored_parity: &[&[u8]; PARITY_SHARDS],
        syndrome_matrix: &[[u8; PARITY_SHARDS]; PARITY_SHARDS],
        outputs: &mut [&mut [u8]],
        non_temporal: bool,
    );

    /// Reconstructs four lost shards that belong to four different shard pairs (0 and 1, 2 and 3,
    /// and so on). Each lost shard equals the surviving shard of its pair plus a correction, which
    /// [`PartnerPlan`] describes. Sources and outputs are in the order given by `plan`.
    fn correct(
        &self,
        sources: &[&[u8]; DATA_SHARDS],
        plan: &PartnerPlan,
        outputs: &mut [&mut [u8]; PARITY_SHARDS],
        non_temporal: bool,
    );

    /// Updates the parity for a changed data shard: `parity[q] += parity_coefficients[q] ·
    /// (old_data + new_data)`. The coefficients are that shard's column of the parity matrix.
    fn update(
        &self,
        old_data: &[u8],
        new_data: &[u8],
        parity_coefficients: [u8; PARITY_SHARDS],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
    );

    /// Orders earlier non-temporal stores before all later stores.
    fn fence(&self);
}

/// Returns all kernels that this CPU supports, fastest first.
pub(crate) fn all() -> Vec<Box<dyn Kernel>> {
    let mut kernels: Vec<Box<dyn Kernel>> = Vec::new();
    #[cfg(target_arch = "x86_64")]
    kernels.extend(x86::all());
    #[cfg(target_arch = "aarch64")]
    kernels.extend(aarch64::all());
    kernels.push(Box::new(scalar::Scalar));
    kernels
}

/// Returns the fastest kernel that this CPU supports.
pub(crate) fn best() -> Box<dyn Kernel> {
    all()
        .into_iter()
        .next()
        .unwrap_or_else(|| Box::new(scalar::Scalar))
}

fn encode_then_checksum<K: Kernel + ?Sized>(
    kernel: &K,
    data: &[&[u8]; DATA_SHARDS],
    parity: &mut [&mut [u8]; PARITY_SHARDS],
    block_range: Range<usize>,
) -> [u64; TOTAL_SHARDS] {
    let data_blocks = data.map(|shard| &shard[block_range.clone()]);
    let mut parity_blocks = parity
        .each_mut()
        .map(|shard| &mut shard[block_range.clone()]);
    kernel.encode(&data_blocks, &mut parity_blocks, false);
    checksum_slices(&data_blocks, &parity_blocks)
}

fn product_then_checksum<K: Kernel + ?Sized>(
    kernel: &K,
    sources: &[&[u8]; DATA_SHARDS],
    rows: &[[u8; DATA_SHARDS]; PARITY_SHARDS],
    outputs: &mut [&mut [u8]],
    block_range: Range<usize>,
) -> [u64; TOTAL_SHARDS] {
    let source_blocks = sources.map(|shard| &shard[block_range.clone()]);
    let mut output_blocks: [&mut [u8]; PARITY_SHARDS] = Default::default();
    let output_count = outputs.len();
    output_blocks
        .iter_mut()
        .zip(outputs)
        .for_each(|(output_block, output)| *output_block = &mut output[block_range.clone()]);
    kernel.product(
        &source_blocks,
        rows,
        &mut output_blocks[..output_count],
        false,
    );
    checksum_slices(&source_blocks, &output_blocks[..output_count])
}

/// Returns the checksums of the inputs, followed by those of the outputs. Unused entries are zero.
fn checksum_slices(inputs: &[&[u8]; DATA_SHARDS], outputs: &[&mut [u8]]) -> [u64; TOTAL_SHARDS] {
    let mut checksums = [0; TOTAL_SHARDS];
    let inputs_then_outputs = inputs
        .iter()
        .copied()
        .chain(outputs.iter().map(|output| &**output));
    checksums
        .iter_mut()
        .zip(inputs_then_outputs)
        .for_each(|(checksum, slice)| *checksum = crc64(slice));
    checksums
}
