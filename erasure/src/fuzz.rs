//! Fuzz target for Reed-Solomon reconstruction with arbitrary losses, lengths and alignments.
//! `cargo test` also runs it on the inputs in `fuzz/corpus`.
//!
//! The fuzz input selects which shards are lost, which shards to rebuild, the shard length, and the
//! misalignment of the buffers. Every codec that this machine supports must return the same shards,
//! or the same error, as the reference codec (`reed-solomon-erasure`). After an error, the output
//! buffers must be unchanged. No codec may write outside its buffers.

use crate::{
    BlockSums, Codec, CodecError, all_codecs, block_sums, crc64, crc64_of_blocks, verify_blocks,
};

/// Limit on the shard length, in units of `UNIT_BYTES`, so that a case takes only microseconds.
const SHARD_UNITS_MAX: usize = 20;
const UNIT_BYTES: usize = 64;
/// Byte value with which the output buffers and their surroundings are filled, so that stray writes
/// can be detected.
const CANARY: u8 = 0xa5;
/// Number of input bytes that select the test case. The remaining bytes seed the shards' contents.
const HEADER_BYTES: usize = 12;

struct FuzzCase {
    present_mask: u16,
    /// Indices of the shards to rebuild, in the order passed to the codec. The list may be invalid,
    /// for example because an index is repeated or out of range.
    requested_indices: Vec<usize>,
    shard_bytes: usize,
    /// The index of a shard that is longer than the others, and its number of extra bytes.
    oversized_shard: Option<(usize, usize)>,
    input_misalignment: usize,
    output_misalignment: usize,
}

/// Encodes a stripe, drops some shards and reconstructs them, as the fuzz input `bytes` specifies.
/// Returns whether reconstruction succeeded.
pub fn reconstruct(bytes: &[u8]) -> bool {
    let Some((header, seed_bytes)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return false;
    };
    let case = FuzzCase::from_header(header);
    let stripe = build_stripe(&case, seed_bytes);
    let codecs = all_codecs();
    let Some((reference_codec, other_codecs)) = codecs.split_last() else {
        return false;
    };
    let reference_result = reconstruct_with_codec(&**reference_codec, &case, &stripe);
    if let Ok(rebuilt_shards) = &reference_result {
        for (index, shard) in case.requested_indices.iter().zip(rebuilt_shards) {
            assert_eq!(
                shard, &stripe[*index],
                "the reference codec rebuilt shard {index} incorrectly"
            );
        }
    }
    for codec in other_codecs {
        assert_eq!(
            reconstruct_with_codec(&**codec, &case, &stripe),
            reference_result,
            "codec {} returned a different reconstruction result than the reference codec",
            codec.name()
        );
    }
    reference_result.is_ok()
}

impl FuzzCase {
    fn from_header(header: &[u8; HEADER_BYTES]) -> Self {
        let [
            present_low,
            present_high,
            requested_shard_count,
            requested_index_0,
            requested_index_1,
            requested_index_2,
            requested_index_3,
            shard_unit_count,
            unaligned_length_selector,
            oversize_selector,
            input_misalignment,
            output_misalignment,
        ] = header.map(usize::from);
        let has_unaligned_length = unaligned_length_selector >= 250;
        Self {
            present_mask: (present_low | present_high << 8) as u16,
            requested_indices: [
                requested_index_0,
                requested_index_1,
                requested_index_2,
                requested_index_3,
                requested_index_0 ^ requested_index_1,
            ]
            .into_iter()
            .take(requested_shard_count % 6)
            .map(|index| index % 16)
            .collect(),
            shard_bytes: shard_unit_count % SHARD_UNITS_MAX * UNIT_BYTES
                + if has_unaligned_length {
                    unaligned_length_selector % UNIT_BYTES
                } else {
                    0
                },
            oversized_shard: (oversize_selector >= 240)
                .then_some((oversize_selector % 14, UNIT_BYTES)),
            input_misalignment: input_misalignment % UNIT_BYTES,
            output_misalignment: output_misalignment % UNIT_BYTES,
        }
    }

    fn shard_len(&self, shard_index: usize) -> usize {
        self.shard_bytes
            + self
                .oversized_shard
                .filter(|(oversized_index, _)| *oversized_index == shard_index)
                .map_or(0, |(_, extra_bytes)| extra_bytes)
    }

    fn is_present(&self, shard_index: usize) -> bool {
        self.present_mask >> shard_index & 1 == 1
    }
}

/// Builds a stripe, and checks that all codecs agree on its parity. If the shard length is invalid,
/// the parity is not computed.
fn build_stripe(case: &FuzzCase, seed_bytes: &[u8]) -> [Vec<u8>; 14] {
    let shard_bytes = case.shard_bytes;
    let shard_byte_at = |shard_index: usize, offset: usize| {
        let seed_byte = seed_bytes
            .get((shard_index * 31 + offset) % seed_bytes.len().max(1))
            .copied()
            .unwrap_or(shard_index as u8);
        seed_byte
            .wrapping_mul(((offset / 7) as u8) << 1 | 1)
            .wrapping_add(shard_index as u8)
    };
    let mut shards: [Vec<u8>; 14] = std::array::from_fn(|index| {
        (0..shard_bytes)
            .map(|offset| shard_byte_at(index, offset))
            .collect()
    });
    let (data, parity) = shards.split_at_mut(10);
    let parity_by_codec: Vec<_> = all_codecs()
        .into_iter()
        .map(|codec| (codec.name(), encode_and_verify_checksums(&*codec, data)))
        .collect();
    if let Some((_, first_codec_result)) = parity_by_codec.first() {
        parity_by_codec.iter().for_each(|(name, result)| {
            assert_eq!(
                result, first_codec_result,
                "codec {name} computed different parity than the first codec"
            );
        });
        assert_eq!(
            first_codec_result.is_ok(),
            shard_bytes > 0 && shard_bytes.is_multiple_of(UNIT_BYTES)
        );
        if let Ok(computed_parity) = first_codec_result {
            parity
                .iter_mut()
                .zip(computed_parity)
                .for_each(|(parity_shard, computed_shard)| parity_shard.clone_from(computed_shard));
        }
    }
    shards
}

/// Computes the parity of 10 data shards, and verifies the block checksums that the codec produces
/// while encoding.
fn encode_and_verify_checksums(
    codec: &dyn Codec,
    data: &[Vec<u8>],
) -> Result<Vec<Vec<u8>>, CodecError> {
    let shard_bytes = data.first().map_or(0, Vec::len);
    let mut parity = vec![vec![CANARY; shard_bytes]; 4];
    let mut sums_per_shard: [BlockSums; 14] = Default::default();
    let data_slices: [&[u8]; 10] =
        std::array::from_fn(|index| data.get(index).map_or(&[][..], Vec::as_slice));
    let mut parity_slices: [&mut [u8]; 4] = Default::default();
    parity_slices
        .iter_mut()
        .zip(&mut parity)
        .for_each(|(parity_slice, parity_shard)| *parity_slice = parity_shard);
    codec.encode(&data_slices, &mut parity_slices, Some(&mut sums_per_shard))?;
    for (sums, shard) in sums_per_shard.iter().zip(data.iter().chain(&parity)) {
        assert_eq!(*sums, block_sums(shard), "{}", codec.name());
        assert_eq!(crc64_of_blocks(sums, shard.len()), Some(crc64(shard)));
        assert!(verify_blocks(shard, 0, sums).is_ok());
    }
    Ok(parity)
}

/// Rebuilds the requested shards with one codec, and returns them in the order requested. Each
/// input and output shard is placed inside a larger buffer, at the misaligned offset that `case`
/// specifies.
fn reconstruct_with_codec(
    codec: &dyn Codec,
    case: &FuzzCase,
    stripe: &[Vec<u8>; 14],
) -> Result<Vec<Vec<u8>>, CodecError> {
    let new_input_buffer = |index: usize| {
        let mut buffer = vec![CANARY; case.input_misalignment];
        buffer.extend(stripe.get(index).into_iter().flatten());
        buffer.resize(case.input_misalignment + case.shard_len(index), 0);
        buffer
    };
    let input_buffers: Vec<Vec<u8>> = (0..14).map(new_input_buffer).collect();
    let present_shards: [Option<&[u8]>; 14] = std::array::from_fn(|index| {
        input_buffers
            .get(index)
            .filter(|_| case.is_present(index))
            .and_then(|input| input.get(case.input_misalignment..))
    });
    let new_output_buffer = |index: &usize| {
        vec![CANARY; case.output_misalignment + case.shard_len(*index) + UNIT_BYTES]
    };
    let mut output_buffers: Vec<Vec<u8>> = case
        .requested_indices
        .iter()
        .map(new_output_buffer)
        .collect();
    let mut rebuild_buffers: Vec<(usize, &mut [u8])> = Vec::new();
    for (index, buffer) in case.requested_indices.iter().zip(&mut output_buffers) {
        let (_, output) = buffer.split_at_mut(case.output_misalignment);
        let (output, _) = output.split_at_mut(case.shard_len(*index));
        rebuild_buffers.push((*index, output));
    }
    let result = codec.reconstruct(&present_shards, &mut rebuild_buffers);
    let mut rebuilt_shards = Vec::new();
    for (index, buffer) in case.requested_indices.iter().zip(&output_buffers) {
        let (leading_canary, rest) = buffer.split_at(case.output_misalignment);
        let (shard, trailing_canary) = rest.split_at(case.shard_len(*index));
        let is_untouched = |bytes: &[u8]| bytes.iter().all(|byte| *byte == CANARY);
        assert!(
            is_untouched(leading_canary) && is_untouched(trailing_canary),
            "{} wrote outside its output buffer",
            codec.name()
        );
        assert!(
            result.is_ok() || is_untouched(shard),
            "{} wrote output despite returning an error",
            codec.name()
        );
        rebuilt_shards.push(shard.to_vec());
    }
    result.map(|()| rebuilt_shards)
}

#[cfg(test)]
#[path = "../../fuzz/replay.rs"]
mod replay;

#[cfg(test)]
mod tests {
    use super::replay::replay;
    use super::*;

    /// Builds a fuzz input in which the shards in `lost_indices` are both missing and requested.
    /// Each shard is `shard_unit_count` times `UNIT_BYTES` long.
    fn build_fuzz_input(lost_indices: &[u8], shard_unit_count: u8, misalignment: u8) -> Vec<u8> {
        let present_mask = lost_indices
            .iter()
            .fold((1_u16 << 14) - 1, |mask, index| mask & !(1 << index));
        let requested_index =
            |position: usize| lost_indices.get(position).copied().unwrap_or_default();
        let [mask_low, mask_high] = present_mask.to_le_bytes();
        let header = [
            mask_low,
            mask_high,
            lost_indices.len() as u8,
            requested_index(0),
            requested_index(1),
            requested_index(2),
            requested_index(3),
            shard_unit_count,
            0,
            0,
            misalignment,
            misalignment * 3,
        ];
        [&header[..], b"some bytes that fill the shards"].concat()
    }

    #[test]
    fn any_ten_shards_rebuild_the_rest() {
        let corpus_inputs = [
            ("nothing-lost", build_fuzz_input(&[], 3, 0)),
            ("one-data-shard", build_fuzz_input(&[4], 1, 1)),
            ("two-data-shards", build_fuzz_input(&[0, 9], 17, 8)),
            ("three-mixed", build_fuzz_input(&[2, 11, 5], 13, 63)),
            ("four-data-shards", build_fuzz_input(&[3, 1, 9, 7], 19, 5)),
            ("all-parity", build_fuzz_input(&[10, 11, 12, 13], 16, 0)),
            ("four-mixed", build_fuzz_input(&[13, 0, 6, 10], 5, 32)),
        ];
        replay("erasure_reconstruct", reconstruct, &corpus_inputs);
    }

    #[test]
    fn too_many_losses_and_invalid_requests_are_rejected() {
        assert!(!reconstruct(&build_fuzz_input(&[0, 1, 2, 3, 4], 3, 0)));
        assert!(
            !reconstruct(&build_fuzz_input(&[3, 3], 3, 0)),
            "requesting a shard twice must fail"
        );
        assert!(
            !reconstruct(&build_fuzz_input(&[0], 0, 0)),
            "a shard length of zero must fail"
        );
    }
}
