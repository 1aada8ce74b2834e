//! The reference codec, a [`Codec`] that wraps the `reed-solomon-erasure` crate. Tests and
//! benchmarks compare all other codecs with it. It also proves that the data on disk can be read
//! without this crate's SIMD kernels.
//!
//! Reconstruction copies and allocates, because `reed-solomon-erasure` requires owned shard
//! buffers.

use reed_solomon_erasure::galois_8::ReedSolomon;
use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};

use crate::checksum::{BlockSums, block_sums};
use crate::codec::{Codec, CodecError, check};

#[derive(Debug)]
pub(super) struct ReferenceCodec(ReedSolomon);

impl ReferenceCodec {
    /// Returns `None` on an x86-64 CPU without AVX2 and BMI2. The C code of `reed-solomon-erasure`
    /// is compiled for those extensions, and does not check for them at run time.
    pub(super) fn detect() -> Option<Self> {
        #[cfg(target_arch = "x86_64")]
        if !(is_x86_feature_detected!("avx2") && is_x86_feature_detected!("bmi2")) {
            return None;
        }
        ReedSolomon::new(DATA_SHARDS, PARITY_SHARDS).ok().map(Self)
    }
}

impl Codec for ReferenceCodec {
    fn name(&self) -> &'static str {
        "reed-solomon-erasure"
    }

    fn encode(
        &self,
        data: &[&[u8]; DATA_SHARDS],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
        sums: Option<&mut [BlockSums; TOTAL_SHARDS]>,
    ) -> Result<(), CodecError> {
        check::validate_encode(data, parity, sums.is_some())?;
        self.0
            .encode_sep(data, parity)
            .map_err(CodecError::Reference)?;
        if let Some(sums) = sums {
            let shards = data
                .iter()
                .copied()
                .chain(parity.iter().map(|shard| &**shard));
            for (shard_sums, shard) in sums.iter_mut().zip(shards) {
                *shard_sums = block_sums(shard);
            }
        }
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
        check::validate_reconstruct(
            &present_shards.map(|shard| shard.map(<[u8]>::len)),
            requested_shards,
        )?;
        let mut shards = present_shards.map(|shard| shard.map(<[u8]>::to_vec));
        self.0
            .reconstruct(&mut shards)
            .map_err(CodecError::Reference)?;
        for (index, buffer) in rebuild_buffers {
            if let Some(Some(shard)) = shards.get(*index) {
                buffer.copy_from_slice(shard);
            }
        }
        Ok(())
    }

    /// The erasure code is linear, so the change in parity equals the parity of the change in data.
    fn update(
        &self,
        data_shard_index: usize,
        old_data: &[u8],
        new_data: &[u8],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
    ) -> Result<(), CodecError> {
        let shard_bytes = check::validate_update(data_shard_index, old_data, new_data, parity)?;
        let mut data_deltas = vec![vec![0; shard_bytes]; DATA_SHARDS];
        data_deltas[data_shard_index] = old_data
            .iter()
            .zip(new_data)
            .map(|(old_byte, new_byte)| old_byte ^ new_byte)
            .collect();
        let mut parity_deltas = vec![vec![0; shard_bytes]; PARITY_SHARDS];
        self.0
            .encode_sep(&data_deltas, &mut parity_deltas)
            .map_err(CodecError::Reference)?;
        for (shard, parity_delta) in parity.iter_mut().zip(&parity_deltas) {
            shard
                .iter_mut()
                .zip(parity_delta)
                .for_each(|(byte, delta_byte)| *byte ^= delta_byte);
        }
        Ok(())
    }
}
