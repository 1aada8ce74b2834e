//! The [`Codec`] trait for the 10+4 Reed-Solomon code, its errors, and the selection of an
//! implementation. A stripe consists of 10 data shards and 4 parity shards.
//!
//! A codec's SIMD kernel is chosen once, when the codec is created. The choice depends on the
//! processor's feature flags, not on a measurement.
//!
//! Invariant: all codecs produce identical output, and validate their arguments before writing any
//! output. The only error that can occur after output has been written is [`CodecError::BadShard`],
//! which reports corrupt input.

mod check;
mod fast;
mod reference;

use std::fmt::Debug;
use std::sync::Arc;

use tenfour_types::limits::{
    CRC_BLOCKS_MAX, DATA_SHARDS, PARITY_SHARDS, SHARD_ALIGN_BYTES, TOTAL_SHARDS,
};

use crate::checksum::{BadBlock, BlockSums, block_sums, verify_blocks};
use crate::codec::reference::ReferenceCodec;
use crate::kernel;
use crate::plan::ReconstructionPlan;

pub(crate) use crate::codec::fast::KernelCodec;

/// An encoder and decoder for the 10+4 code. Its methods run on the calling thread. They do not
/// allocate, except in the reference codec, which wraps the `reed-solomon-erasure` crate.
pub trait Codec: Send + Sync + Debug {
    /// Returns the name that [`codec_by_name`] accepts.
    fn name(&self) -> &'static str;

    /// Whether callers should pass a whole stripe to each `encode` call instead of splitting it
    /// into chunks. True for codecs with a high cost per call, such as one that runs on a GPU.
    fn takes_whole_stripes(&self) -> bool {
        false
    }

    /// Computes the 4 `parity` shards from the 10 `data` shards. All shards must have the same
    /// length, which must be a positive multiple of `SHARD_ALIGN_BYTES`.
    ///
    /// If `sums` is given, it receives the block CRCs of all 14 shards, one CRC per
    /// `CRC_BLOCK_BYTES`. The CRCs are computed while the data is still in the CPU cache. With
    /// `sums`, the shards must be at most `SHARD_BYTES_MAX` long.
    fn encode(
        &self,
        data: &[&[u8]; DATA_SHARDS],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
        sums: Option<&mut [BlockSums; TOTAL_SHARDS]>,
    ) -> Result<(), CodecError>;

    /// Reconstructs missing shards. `present_shards` must hold at least 10 of the 14 shards. Each
    /// entry of `rebuild_buffers` is a shard index and the buffer that receives that shard. Other
    /// missing shards are not computed.
    ///
    /// All slices must have the same length, as in [`encode`](Codec::encode).
    fn reconstruct(
        &self,
        present_shards: &[Option<&[u8]>; TOTAL_SHARDS],
        rebuild_buffers: &mut [(usize, &mut [u8])],
    ) -> Result<(), CodecError>;

    /// Like [`reconstruct`](Codec::reconstruct), but also verifies the ten input shards against
    /// their block CRCs, and computes the block CRCs of the rebuilt shards. Shards must be at most
    /// `SHARD_BYTES_MAX` long.
    ///
    /// After [`CodecError::BadShard`], the contents of the output buffers are invalid. Retry
    /// without the corrupt shard.
    fn reconstruct_verified(
        &self,
        present_shards: &[Option<SourceShard<'_>>; TOTAL_SHARDS],
        shards_to_rebuild: &mut [RebuiltShard<'_>],
    ) -> Result<(), CodecError> {
        check::validate_reconstruct_verified(present_shards, shards_to_rebuild)?;
        let requested_indices: Vec<usize> =
            shards_to_rebuild.iter().map(|shard| shard.index).collect();
        if requested_indices.is_empty() {
            return Ok(());
        }
        for index in ReconstructionPlan::new(
            present_shards.each_ref().map(Option::is_some),
            &requested_indices,
        )
        .sources
        {
            let SourceShard { bytes, sums } = present_shards[index].unwrap_or_default();
            verify_blocks(bytes, 0, sums)
                .map_err(|BadBlock { block }| CodecError::BadShard { index, block })?;
        }
        let mut rebuild_buffers: Vec<(usize, &mut [u8])> = shards_to_rebuild
            .iter_mut()
            .map(|shard| (shard.index, &mut *shard.bytes))
            .collect();
        self.reconstruct(
            &present_shards.map(|source| source.map(|source| source.bytes)),
            &mut rebuild_buffers,
        )?;
        shards_to_rebuild
            .iter_mut()
            .for_each(|shard| shard.sums = block_sums(shard.bytes));
        Ok(())
    }

    /// Updates `parity` after the contents of data shard `data_shard_index` change from `old_data`
    /// to `new_data`. The other nine data shards are not needed. All slices must have the same
    /// length, as in [`encode`](Codec::encode).
    fn update(
        &self,
        data_shard_index: usize,
        old_data: &[u8],
        new_data: &[u8],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
    ) -> Result<(), CodecError>;
}

/// An input shard of a reconstruction, with its expected block CRCs.
#[derive(Debug, Clone, Copy, Default)]
pub struct SourceShard<'a> {
    /// The shard's payload.
    pub bytes: &'a [u8],
    /// Expected CRC of each block.
    pub sums: &'a [u64],
}

/// An output shard of a reconstruction, with its computed block CRCs.
#[derive(Debug)]
pub struct RebuiltShard<'a> {
    /// Index of the shard in the stripe.
    pub index: usize,
    /// Buffer that receives the payload.
    pub bytes: &'a mut [u8],
    /// Overwritten with the block CRCs of the payload.
    pub sums: BlockSums,
}

/// Returns the fastest codec that this machine can run.
#[must_use]
pub fn best_codec() -> Arc<dyn Codec> {
    Arc::new(KernelCodec::new(kernel::best()))
}

/// Returns the codec with this name, if this machine can run it. The names are `gfni512`,
/// `gfni256`, `avx2`, `ssse3`, `neon`, `scalar` and `reed-solomon-erasure`.
#[must_use]
pub fn codec_by_name(name: &str) -> Option<Arc<dyn Codec>> {
    all_codecs().into_iter().find(|codec| codec.name() == name)
}

/// Returns every codec that this machine can run, fastest first. The reference codec is last.
#[must_use]
pub fn all_codecs() -> Vec<Arc<dyn Codec>> {
    let mut codecs: Vec<Arc<dyn Codec>> = kernel::all()
        .into_iter()
        .map(|kernel| Arc::new(KernelCodec::new(kernel)) as Arc<dyn Codec>)
        .collect();
    codecs.extend(ReferenceCodec::detect().map(|codec| Arc::new(codec) as Arc<dyn Codec>));
    codecs
}

/// Error of a codec call.
#[derive(Debug, Clone, Copy, PartialEq, thiserror::Error)]
pub enum CodecError {
    /// The first shard's length is not a positive multiple of `SHARD_ALIGN_BYTES`.
    #[error(
        "invalid shard size {shard_bytes}: must be a positive multiple of {SHARD_ALIGN_BYTES} bytes"
    )]
    ShardBytes {
        /// The invalid length.
        shard_bytes: usize,
    },
    /// The shards differ in length.
    #[error(
        "shard {index} has {found_bytes} bytes, but the other shards of the stripe have {expected_bytes}"
    )]
    UnequalShards {
        /// Index of the shard that differs.
        index: usize,
        /// Length of the other shards.
        expected_bytes: usize,
        /// Length of this shard.
        found_bytes: usize,
    },
    /// Checksums were requested for shards with more blocks than [`BlockSums`] can hold.
    #[error(
        "a shard of {shard_bytes} bytes is too large to checksum: it has more than {CRC_BLOCKS_MAX} blocks"
    )]
    TooManyBlocks {
        /// The shards' length.
        shard_bytes: usize,
    },
    /// Fewer than 10 shards are present.
    #[error("too few shards to reconstruct: {present} present, {DATA_SHARDS} required")]
    TooFewShards {
        /// Number of shards present.
        present: usize,
    },
    /// The index of a shard to rebuild is out of range.
    #[error("cannot rebuild shard {index}: the index is out of range")]
    NoSuchShard {
        /// The invalid index.
        index: usize,
    },
    /// A shard to rebuild is also among the present shards.
    #[error("cannot rebuild shard {index}: it is already present")]
    NotMissing {
        /// Index of the shard.
        index: usize,
    },
    /// The list of shards to rebuild contains the same index twice.
    #[error("shard {index} appears twice in the list of shards to rebuild")]
    AskedTwice {
        /// Index of the shard.
        index: usize,
    },
    /// The shard to update is not a data shard.
    #[error("cannot update parity for shard {index}: it is not a data shard")]
    NotData {
        /// Index of the shard.
        index: usize,
    },
    /// An input shard does not match its checksums, or was given too few checksums. Retry without
    /// that shard.
    #[error("block {block} of shard {index} does not match its checksum")]
    BadShard {
        /// Index of the shard.
        index: usize,
        /// Zero-based index of the block.
        block: usize,
    },
    /// `reed-solomon-erasure` rejected arguments that had passed this crate's validation.
    #[error("reed-solomon-erasure: {0}")]
    Reference(reed_solomon_erasure::Error),
}

impl CodecError {
    /// Whether a retry can succeed. True only for [`CodecError::TooFewShards`], where the caller
    /// can retry with more shards.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        matches!(self, Self::TooFewShards { .. })
    }
}
