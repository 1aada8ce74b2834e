//! Compares every 10+4 Reed-Solomon codec that this machine can run with the `reed-solomon-erasure`
//! crate. The tests cover all patterns of lost shards, and unusual lengths and alignments.
#![allow(clippy::unwrap_used)] // The tests' helper functions also unwrap, and clippy does not treat them as test code.

use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use reed_solomon_erasure::galois_8::ReedSolomon;
use tenfour_erasure::{
    BlockSums, Codec, CodecError, PARITY_MATRIX, RebuiltShard, Shape, SourceShard, all_codecs,
    best_codec, block_sums, codec_by_name, encode_shortened, reconstruct_shortened,
};

type Stripe = [Vec<u8>; 14];

/// Builds a stripe of random data, with parity from `reed-solomon-erasure`.
fn random_stripe(shard_bytes: usize, seed: u64) -> Stripe {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut shards: Stripe = std::array::from_fn(|_| vec![0; shard_bytes]);
    for shard in &mut shards[..10] {
        rng.fill_bytes(shard);
    }
    ReedSolomon::new(10, 4)
        .unwrap()
        .encode(&mut shards[..])
        .unwrap();
    shards
}

fn data_shards(stripe: &Stripe) -> [&[u8]; 10] {
    std::array::from_fn(|shard_index| &stripe[shard_index][..])
}

fn lost_indices(lost_mask: u32) -> Vec<usize> {
    (0..14)
        .filter(|shard_index| lost_mask >> shard_index & 1 == 1)
        .collect()
}

/// Rebuilds the shards in `requested_indices` and verifies them. Bit `i` of `lost_mask` is set if
/// shard `i` is unavailable. Each output starts `misalignment` bytes into its buffer.
fn check_rebuild(
    codec: &dyn Codec,
    stripe: &Stripe,
    lost_mask: u32,
    requested_indices: &[usize],
    misalignment: usize,
) {
    let shard_bytes = stripe[0].len();
    let present_shards = std::array::from_fn(|shard_index| {
        (lost_mask >> shard_index & 1 == 0).then_some(&stripe[shard_index][..])
    });
    let mut output_buffers: Vec<Vec<u8>> = requested_indices
        .iter()
        .map(|_| vec![0xa5; shard_bytes + misalignment + 1])
        .collect();
    let mut rebuild_buffers: Vec<(usize, &mut [u8])> = requested_indices
        .iter()
        .copied()
        .zip(
            output_buffers
                .iter_mut()
                .map(|buffer| &mut buffer[misalignment..misalignment + shard_bytes]),
        )
        .collect();
    codec
        .reconstruct(&present_shards, &mut rebuild_buffers)
        .unwrap();
    for (shard_index, buffer) in requested_indices.iter().zip(&output_buffers) {
        let codec_name = codec.name();
        assert_eq!(
            buffer[misalignment..misalignment + shard_bytes],
            stripe[*shard_index],
            "{codec_name} rebuilt shard {shard_index} incorrectly (loss mask {lost_mask:014b})"
        );
        assert!(
            buffer[..misalignment]
                .iter()
                .chain(&buffer[misalignment + shard_bytes..])
                .all(|byte| *byte == 0xa5),
            "{codec_name} wrote outside its output buffer"
        );
    }
}

#[test]
fn every_codec_rebuilds_all_1471_loss_patterns() {
    let lost_masks: Vec<u32> = (0..1 << 14)
        .filter(|mask: &u32| mask.count_ones() <= 4)
        .collect();
    assert_eq!(lost_masks.len(), 1471);
    for shard_bytes in [64, 64 * 3, 64 * 17, 8192 + 64, 64 * 301] {
        let stripe = random_stripe(shard_bytes, shard_bytes as u64);
        for codec in all_codecs() {
            for lost_mask in &lost_masks {
                check_rebuild(&*codec, &stripe, *lost_mask, &lost_indices(*lost_mask), 0);
            }
        }
    }
}

#[test]
fn every_codec_rebuilds_every_loss_pattern_of_every_shape() {
    const SHARD_BYTES: usize = 64 * 5;
    let mut recoverable_pattern_count = 0;
    for shape in Shape::all() {
        let is_stored = |shard_index: usize| !(shape.data_shard_count()..10).contains(&shard_index);
        // A stripe of this shape stores only its first `data_shard_count()` data shards. Leave
        // random bytes in the omitted shards, to check that the codec ignores them.
        let mut stripe = random_stripe(SHARD_BYTES, shape.data_shard_count() as u64);
        let mut expected_stripe = stripe.clone();
        expected_stripe[shape.data_shard_count()..10]
            .iter_mut()
            .for_each(|shard| shard.fill(0));
        ReedSolomon::new(10, 4)
            .unwrap()
            .encode(&mut expected_stripe[..])
            .unwrap();
        stripe[10..].clone_from_slice(&expected_stripe[10..]);
        let loss_patterns: Vec<Vec<usize>> = (0..1 << 14)
            .map(lost_indices)
            .filter(|lost| {
                lost.len() <= 5 && lost.iter().all(|shard_index| is_stored(*shard_index))
            })
            .collect();
        recoverable_pattern_count += loss_patterns.iter().filter(|lost| lost.len() <= 4).count();
        for codec in all_codecs() {
            let mut parity = [[0xa5; SHARD_BYTES]; 4];
            let mut parity_slices = parity.each_mut().map(|shard| &mut shard[..]);
            encode_shortened(
                &*codec,
                shape,
                &data_shards(&stripe),
                &mut parity_slices,
                None,
            )
            .unwrap();
            assert_eq!(
                parity.concat(),
                expected_stripe[10..].concat(),
                "{} computed wrong parity for shape {shape}",
                codec.name()
            );
            for lost_shard_indices in &loss_patterns {
                let present_shards = std::array::from_fn(|shard_index| {
                    (!lost_shard_indices.contains(&shard_index)).then_some(&stripe[shard_index][..])
                });
                let mut output_buffers = vec![[0xa5; SHARD_BYTES]; lost_shard_indices.len()];
                let output_slices = output_buffers.iter_mut().map(|buffer| &mut buffer[..]);
                let mut rebuild_buffers: Vec<_> = lost_shard_indices
                    .iter()
                    .copied()
                    .zip(output_slices)
                    .collect();
                let result =
                    reconstruct_shortened(&*codec, shape, &present_shards, &mut rebuild_buffers);
                if lost_shard_indices.len() == 5 {
                    assert!(matches!(result, Err(CodecError::TooFewShards { .. })));
                    continue;
                }
                result.unwrap();
                for (shard_index, buffer) in lost_shard_indices.iter().zip(&output_buffers) {
                    assert!(
                        buffer[..] == expected_stripe[*shard_index],
                        "{} rebuilt wrong data (shape {shape}, lost shards {lost_shard_indices:?})",
                        codec.name()
                    );
                }
            }
        }
    }
    assert_eq!(recoverable_pattern_count, 4912);
}

/// The reference crate is `reed-solomon-erasure`.
#[test]
fn reference_crate_reconstructs_from_our_parity() {
    let original_stripe = random_stripe(64 * 5, 3);
    for codec in all_codecs() {
        let mut our_stripe = original_stripe.clone();
        our_stripe[10..].iter_mut().for_each(|shard| shard.fill(0));
        let (data, parity) = our_stripe.split_at_mut(10);
        let data: [&[u8]; 10] = std::array::from_fn(|shard_index| &data[shard_index][..]);
        let mut parity: Vec<&mut [u8]> = parity.iter_mut().map(|shard| &mut shard[..]).collect();
        codec
            .encode(&data, parity.as_mut_slice().try_into().unwrap(), None)
            .unwrap();
        for lost_mask in (0..1_u32 << 14).filter(|mask| mask.count_ones() == 4) {
            let mut shards: Vec<Option<Vec<u8>>> = (0..14)
                .map(|shard_index| {
                    (lost_mask >> shard_index & 1 == 0).then(|| our_stripe[shard_index].clone())
                })
                .collect();
            ReedSolomon::new(10, 4)
                .unwrap()
                .reconstruct(&mut shards)
                .unwrap();
            assert!(
                shards
                    .iter()
                    .zip(&original_stripe)
                    .all(|(reconstructed, shard)| reconstructed.as_ref() == Some(shard))
            );
        }
    }
}

#[test]
fn rebuilds_a_subset_of_lost_shards() {
    let stripe = random_stripe(64 * 9, 11);
    for codec in all_codecs() {
        for lost_mask in (0..1_u32 << 14).filter(|mask| mask.count_ones() == 4) {
            let lost_shard_indices = lost_indices(lost_mask);
            check_rebuild(
                &*codec,
                &stripe,
                lost_mask,
                &[lost_shard_indices[lost_mask as usize % 4]],
                0,
            );
            check_rebuild(
                &*codec,
                &stripe,
                lost_mask,
                &[lost_shard_indices[3], lost_shard_indices[0]],
                0,
            );
            check_rebuild(
                &*codec,
                &stripe,
                lost_mask,
                &[
                    lost_shard_indices[2],
                    lost_shard_indices[3],
                    lost_shard_indices[1],
                ],
                0,
            );
            check_rebuild(&*codec, &stripe, lost_mask, &[], 0);
        }
    }
}

/// Returns the shards with their checksums, omitting the shards in `lost_mask`.
fn sources_with_checksums<'a>(
    stripe: &'a Stripe,
    checksums: &'a [BlockSums; 14],
    lost_mask: u32,
) -> [Option<SourceShard<'a>>; 14] {
    std::array::from_fn(|shard_index| {
        let source = SourceShard {
            bytes: &stripe[shard_index],
            sums: &checksums[shard_index],
        };
        (lost_mask >> shard_index & 1 == 0).then_some(source)
    })
}

#[test]
fn verified_reconstruction_handles_all_loss_patterns() {
    for shard_bytes in [64 * 3, 16384 + 64 * 5] {
        let stripe = random_stripe(shard_bytes, 17);
        let checksums = stripe.each_ref().map(|shard| block_sums(shard));
        for codec in all_codecs() {
            for lost_mask in (0..1_u32 << 14).filter(|mask| mask.count_ones() <= 4) {
                let mut output_buffers =
                    [const { Vec::new() }; 4].map(|_: Vec<u8>| vec![0x77; shard_bytes]);
                let stale_checksums = || BlockSums::try_from(&[1, 2, 3][..]).unwrap();
                let mut shards_to_rebuild: Vec<RebuiltShard<'_>> = lost_indices(lost_mask)
                    .into_iter()
                    .zip(&mut output_buffers)
                    .map(|(index, bytes)| RebuiltShard {
                        index,
                        bytes,
                        sums: stale_checksums(),
                    })
                    .collect();
                codec
                    .reconstruct_verified(
                        &sources_with_checksums(&stripe, &checksums, lost_mask),
                        &mut shards_to_rebuild,
                    )
                    .unwrap();
                for shard in shards_to_rebuild {
                    assert_eq!(
                        shard.bytes,
                        stripe[shard.index],
                        "{} rebuilt wrong data (loss mask {lost_mask:014b})",
                        codec.name()
                    );
                    assert_eq!(
                        shard.sums,
                        checksums[shard.index],
                        "{} computed wrong checksums (loss mask {lost_mask:014b})",
                        codec.name()
                    );
                }
            }
        }
    }
}

/// If the codec reads a corrupt shard, it reports that shard and the corrupt block. A retry without
/// that shard succeeds.
#[test]
fn verified_reconstruction_reports_corrupt_shard() {
    let shard_bytes = 2 * 16384 + 64 * 7;
    let original_stripe = random_stripe(shard_bytes, 23);
    let checksums = original_stripe.each_ref().map(|shard| block_sums(shard));
    for codec in all_codecs() {
        for (bad_index, offset) in (0..14).flat_map(|bad_index| {
            [0, 16383, 16384, shard_bytes - 1].map(|offset| (bad_index, offset))
        }) {
            let mut damaged_stripe = original_stripe.clone();
            damaged_stripe[bad_index][offset] ^= 0x10;
            let lost_index = (bad_index + 5) % 14;
            let mut buffer = vec![0; shard_bytes];
            let mut lost_mask = 1 << lost_index;
            let mut reported_bad_blocks = Vec::new();
            loop {
                let mut shards_to_rebuild = [RebuiltShard {
                    index: lost_index,
                    bytes: &mut buffer,
                    sums: BlockSums::new(),
                }];
                match codec.reconstruct_verified(
                    &sources_with_checksums(&damaged_stripe, &checksums, lost_mask),
                    &mut shards_to_rebuild,
                ) {
                    Ok(()) => break,
                    Err(CodecError::BadShard { index, block }) => {
                        reported_bad_blocks.push((index, block));
                        lost_mask |= 1 << index;
                    }
                    Err(error) => panic!("{}: {error}", codec.name()),
                }
                assert!(
                    reported_bad_blocks.len() < 2,
                    "{} reported more than one corrupt (shard, block): {reported_bad_blocks:?}",
                    codec.name()
                );
            }
            assert_eq!(
                buffer,
                original_stripe[lost_index],
                "{} rebuilt wrong data with shard {bad_index} corrupted",
                codec.name()
            );
            assert!(
                reported_bad_blocks.is_empty()
                    || reported_bad_blocks == [(bad_index, offset / 16384)],
                "{} reported the wrong corrupt (shard, block): {reported_bad_blocks:?}",
                codec.name()
            );
            // With only ten shards present, the codec has to read the corrupt shard and must report
            // it.
            let other_lost_indices: Vec<usize> = (0..14)
                .filter(|shard_index| *shard_index != bad_index && *shard_index != lost_index)
                .take(3)
                .collect();
            let lost_mask = other_lost_indices
                .iter()
                .fold(1 << lost_index, |mask, shard_index| mask | 1 << shard_index);
            let mut shards_to_rebuild = [RebuiltShard {
                index: lost_index,
                bytes: &mut buffer,
                sums: BlockSums::new(),
            }];
            let result = codec.reconstruct_verified(
                &sources_with_checksums(&damaged_stripe, &checksums, lost_mask),
                &mut shards_to_rebuild,
            );
            assert_eq!(
                result,
                Err(CodecError::BadShard {
                    index: bad_index,
                    block: offset / 16384
                }),
                "{}",
                codec.name()
            );
        }
        // A shard is also reported as corrupt if it has fewer checksums than blocks.
        let mut buffer = vec![0; shard_bytes];
        let mut shards_to_rebuild = [RebuiltShard {
            index: 0,
            bytes: &mut buffer,
            sums: BlockSums::new(),
        }];
        let mut present_shards =
            sources_with_checksums(&original_stripe, &checksums, 0b11_1000_0000_0001);
        present_shards[4] = Some(SourceShard {
            bytes: &original_stripe[4],
            sums: &checksums[4][..2],
        });
        let result = codec.reconstruct_verified(&present_shards, &mut shards_to_rebuild);
        assert_eq!(
            result,
            Err(CodecError::BadShard { index: 4, block: 2 }),
            "{}",
            codec.name()
        );
    }
}

#[test]
fn update_adjusts_parity_for_changed_shard() {
    for (shard_bytes, misalignment) in [(64, 0), (64 * 9, 1), (64 * 131, 37)] {
        let old_stripe = random_stripe(shard_bytes, 29);
        let replacement_stripe = random_stripe(shard_bytes, 31);
        for codec in all_codecs() {
            for changed_shard_index in 0..10 {
                let mut new_stripe = old_stripe.clone();
                new_stripe[changed_shard_index]
                    .clone_from(&replacement_stripe[changed_shard_index]);
                ReedSolomon::new(10, 4)
                    .unwrap()
                    .encode(&mut new_stripe[..])
                    .unwrap();
                let mut parity_buffers: [Vec<u8>; 4] = std::array::from_fn(|parity_index| {
                    [
                        &vec![0x3c; misalignment],
                        &old_stripe[10 + parity_index][..],
                        &[0x3c; 3],
                    ]
                    .concat()
                });
                let mut parity_slices = parity_buffers
                    .each_mut()
                    .map(|shard| &mut shard[misalignment..misalignment + shard_bytes]);
                codec
                    .update(
                        changed_shard_index,
                        &old_stripe[changed_shard_index],
                        &new_stripe[changed_shard_index],
                        &mut parity_slices,
                    )
                    .unwrap();
                for (parity_index, parity_buffer) in parity_buffers.iter().enumerate() {
                    let codec_name = codec.name();
                    assert_eq!(
                        parity_buffer[misalignment..misalignment + shard_bytes],
                        new_stripe[10 + parity_index],
                        "{codec_name} computed wrong parity {parity_index} after updating shard {changed_shard_index}"
                    );
                    let mut canary_bytes = parity_buffer[..misalignment]
                        .iter()
                        .chain(&parity_buffer[misalignment + shard_bytes..]);
                    assert!(
                        canary_bytes.all(|byte| *byte == 0x3c),
                        "{codec_name} wrote outside its output buffer"
                    );
                }
            }
        }
    }
}

/// Encoding is linear, so its results for the 80 single-bit inputs (8 bits in each of 10 data
/// shards) determine all other results.
#[test]
fn encodes_all_80_basis_vectors() {
    for codec in all_codecs() {
        for input_bit_index in 0..80 {
            let mut data = [[0_u8; 64]; 10];
            data[input_bit_index / 8][input_bit_index % 64] = 1 << (input_bit_index % 8);
            let mut parity = [[0xff_u8; 64]; 4];
            codec
                .encode(
                    &data.each_ref().map(|shard| &shard[..]),
                    &mut parity.each_mut().map(|shard| &mut shard[..]),
                    None,
                )
                .unwrap();
            for parity_index in 0..4 {
                let product_and_multiple = (0..8).fold(
                    (0_u8, PARITY_MATRIX[parity_index][input_bit_index / 8]),
                    |(product, coefficient_multiple), bit_index| {
                        let doubled_multiple = (coefficient_multiple << 1)
                            ^ (if coefficient_multiple >> 7 == 1 {
                                0x1d
                            } else {
                                0
                            });
                        (
                            if bit_index == input_bit_index % 8 {
                                coefficient_multiple
                            } else {
                                product
                            },
                            doubled_multiple,
                        )
                    },
                );
                let mut expected_parity = [0; 64];
                expected_parity[input_bit_index % 64] = product_and_multiple.0;
                assert_eq!(
                    parity[parity_index],
                    expected_parity,
                    "{} computed wrong parity shard {parity_index} for input bit {input_bit_index}",
                    codec.name()
                );
            }
        }
    }
}

/// Encodes the stripe and verifies the result. Shard `i` starts `misalignments[i]` bytes after a
/// 64-byte boundary.
fn check_encode(
    codec: &dyn Codec,
    stripe: &Stripe,
    misalignments: [usize; 14],
    with_checksums: bool,
) {
    let shard_bytes = stripe[0].len();
    let mut shard_buffers =
        misalignments.map(|misalignment| vec![0x5a; shard_bytes + misalignment + 63 + 9]);
    let start_offsets: [usize; 14] = std::array::from_fn(|shard_index| {
        shard_buffers[shard_index].as_ptr().align_offset(64) + misalignments[shard_index]
    });
    for (shard_index, start_offset) in start_offsets.iter().enumerate().take(10) {
        shard_buffers[shard_index][*start_offset..start_offset + shard_bytes]
            .copy_from_slice(&stripe[shard_index]);
    }
    let mut shard_slices = shard_buffers
        .iter_mut()
        .zip(start_offsets)
        .map(|(buffer, start_offset)| &mut buffer[start_offset..start_offset + shard_bytes]);
    let data: [&[u8]; 10] = std::array::from_fn(|_| &*shard_slices.next().unwrap());
    let mut parity: [&mut [u8]; 4] = std::array::from_fn(|_| shard_slices.next().unwrap());
    let mut checksums: [BlockSums; 14] =
        std::array::from_fn(|_| BlockSums::try_from(&[1, 2, 3][..]).unwrap());
    codec
        .encode(&data, &mut parity, with_checksums.then_some(&mut checksums))
        .unwrap();
    for (shard_index, start_offset) in start_offsets.iter().enumerate() {
        assert_eq!(
            shard_buffers[shard_index][*start_offset..start_offset + shard_bytes],
            stripe[shard_index],
            "{}: shard {shard_index} is wrong after encoding",
            codec.name()
        );
        assert!(
            shard_buffers[shard_index][start_offset + shard_bytes..]
                .iter()
                .all(|byte| *byte == 0x5a)
        );
        if with_checksums {
            assert_eq!(
                checksums[shard_index],
                block_sums(&stripe[shard_index]),
                "{} computed wrong checksums for shard {shard_index}",
                codec.name()
            );
        }
    }
}

#[test]
fn encoding_is_correct_around_block_and_cache_sizes() {
    for shard_bytes in [
        64,
        16384 - 64,
        16384,
        16384 + 64,
        3 * 16384 + 128,
        299_584,
        299_648,
        1 << 20,
    ] {
        let stripe = random_stripe(shard_bytes, 5);
        for codec in all_codecs() {
            // Test both aligned and misaligned shards, because non-temporal stores are used only on
            // aligned memory.
            check_encode(&*codec, &stripe, [0; 14], false);
            check_encode(&*codec, &stripe, [0; 14], true);
            check_encode(&*codec, &stripe, [3; 14], true);
            check_encode(&*codec, &stripe, [16; 14], shard_bytes < 100_000);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn codecs_handle_any_length_and_alignment(
        cache_lines in 1..600_usize,
        shard_misalignments in any::<[u8; 14]>(),
        lost_shard_set in prop::collection::btree_set(0..14_usize, 0..=4),
        misalignment in 0..70_usize,
        seed in any::<u64>(),
    ) {
        let stripe = random_stripe(cache_lines * 64, seed);
        let mask = lost_shard_set.iter().fold(0, |mask, shard| mask | 1 << shard);
        for codec in all_codecs() {
            check_encode(&*codec, &stripe, shard_misalignments.map(|misalignment| usize::from(misalignment % 70)), seed % 2 == 0);
            check_rebuild(&*codec, &stripe, mask, &lost_indices(mask), misalignment);
        }
    }

    #[test]
    fn invalid_arguments_fail_without_writing_output(
        lengths in prop::collection::vec(prop_oneof![Just(0_usize), Just(64), Just(128), 0..200_usize], 14),
        present_mask in any::<u16>(),
        requests in prop::collection::vec((0..20_usize, prop_oneof![Just(64_usize), 0..200_usize]), 0..7),
    ) {
        for codec in all_codecs() {
            let shards: Vec<Vec<u8>> = lengths.iter().map(|length| vec![1; *length]).collect();
            let inputs = std::array::from_fn(|shard| (present_mask >> shard & 1 == 1).then_some(&shards[shard][..]));
            let mut buffers: Vec<Vec<u8>> = requests.iter().map(|(_, length)| vec![0xa5; *length]).collect();
            let mut outputs: Vec<(usize, &mut [u8])> =
                requests.iter().map(|(index, _)| *index).zip(buffers.iter_mut().map(|buffer| &mut buffer[..])).collect();
            if codec.reconstruct(&inputs, &mut outputs).is_err() {
                prop_assert!(buffers.iter().flatten().all(|byte| *byte == 0xa5));
            }
            let data = std::array::from_fn(|shard| &shards[shard][..]);
            let mut parity: Vec<Vec<u8>> = lengths[10..].iter().map(|length| vec![0xa5; *length]).collect();
            let mut outputs: Vec<&mut [u8]> = parity.iter_mut().map(|shard| &mut shard[..]).collect();
            let result = codec.encode(&data, outputs.as_mut_slice().try_into().unwrap(), None);
            let is_well_formed = lengths.iter().all(|length| *length == lengths[0] && *length > 0 && length % 64 == 0);
            prop_assert_eq!(result.is_ok(), is_well_formed);
            prop_assert!(is_well_formed || parity.iter().flatten().all(|byte| *byte == 0xa5));
        }
    }
}

#[test]
fn invalid_calls_return_specific_errors() {
    let original_stripe = random_stripe(128, 1);
    let mut output = [0; 128];
    for codec in all_codecs() {
        let mut parity = [[0; 128]; 4];
        let mut encode = |data: [&[u8]; 10]| {
            codec.encode(
                &data,
                &mut parity.each_mut().map(|shard| &mut shard[..]),
                None,
            )
        };
        assert_eq!(
            encode([&[]; 10]),
            Err(CodecError::ShardBytes { shard_bytes: 0 })
        );
        assert_eq!(
            encode([&[0; 65]; 10]),
            Err(CodecError::ShardBytes { shard_bytes: 65 })
        );
        let unequal_shards_error = |index, found_bytes, expected_bytes| CodecError::UnequalShards {
            index,
            expected_bytes,
            found_bytes,
        };
        assert_eq!(
            encode([&[0; 64]; 10]),
            Err(unequal_shards_error(10, 128, 64))
        );
        let mut data = data_shards(&original_stripe);
        data[7] = &data[7][..64];
        assert_eq!(encode(data), Err(unequal_shards_error(7, 64, 128)));

        let present_shards: [Option<&[u8]>; 14] = std::array::from_fn(|shard_index| {
            (shard_index > 3).then_some(&original_stripe[shard_index][..])
        });
        let mut second_output = [0; 128];
        let mut reconstruct = |present, requested_index| {
            codec.reconstruct(&present, &mut [(requested_index, &mut output[..])])
        };
        let mut nine_present_shards = present_shards;
        nine_present_shards[5] = None;
        assert_eq!(
            reconstruct(nine_present_shards, 1),
            Err(CodecError::TooFewShards { present: 9 })
        );
        assert!(CodecError::TooFewShards { present: 9 }.is_retryable());
        assert_eq!(
            reconstruct([None; 14], 1),
            Err(CodecError::TooFewShards { present: 0 })
        );
        assert_eq!(
            reconstruct(present_shards, 14),
            Err(CodecError::NoSuchShard { index: 14 })
        );
        assert_eq!(
            reconstruct(present_shards, 4),
            Err(CodecError::NotMissing { index: 4 })
        );
        assert!(!CodecError::NotMissing { index: 4 }.is_retryable());
        let mut duplicate_rebuild_buffers = [(2, &mut output[..]), (2, &mut second_output[..])];
        assert_eq!(
            codec.reconstruct(&present_shards, &mut duplicate_rebuild_buffers),
            Err(CodecError::AskedTwice { index: 2 })
        );

        let mut parity = [[0x3c; 128]; 4];
        let mut update = |index: usize, old_data: &[u8], new_data: &[u8]| {
            codec.update(
                index,
                old_data,
                new_data,
                &mut parity.each_mut().map(|shard| &mut shard[..]),
            )
        };
        assert_eq!(
            update(10, &[0; 128], &[0; 128]),
            Err(CodecError::NotData { index: 10 })
        );
        assert_eq!(
            update(usize::MAX, &[0; 128], &[0; 128]),
            Err(CodecError::NotData { index: usize::MAX })
        );
        assert_eq!(
            update(3, &[0; 128], &[0; 64]),
            Err(unequal_shards_error(3, 64, 128))
        );
        assert_eq!(
            update(3, &[0; 64], &[0; 64]),
            Err(unequal_shards_error(10, 128, 64))
        );
        assert_eq!(
            update(3, &[0; 63], &[0; 63]),
            Err(CodecError::ShardBytes { shard_bytes: 63 })
        );
        assert_eq!(parity, [[0x3c; 128]; 4]);

        let oversized_shard = vec![0; (1 << 20) + 64];
        let mut parity: [Vec<u8>; 4] = std::array::from_fn(|_| oversized_shard.clone());
        let mut checksums = std::array::from_fn(|_| BlockSums::new());
        let mut parity = parity.each_mut().map(|shard| &mut shard[..]);
        let result = codec.encode(&[&oversized_shard; 10], &mut parity, Some(&mut checksums));
        assert_eq!(
            result,
            Err(CodecError::TooManyBlocks {
                shard_bytes: (1 << 20) + 64
            })
        );
    }
}

#[test]
fn codecs_are_found_by_name() {
    let names: Vec<_> = all_codecs().iter().map(|codec| codec.name()).collect();
    assert_eq!(best_codec().name(), names[0]);
    assert!(names.contains(&"scalar"));
    for name in &names {
        assert_eq!(codec_by_name(name).unwrap().name(), *name);
    }
    assert!(codec_by_name("abacus").is_none());
    #[cfg(target_arch = "x86_64")]
    assert_eq!(names.contains(&"avx2"), is_x86_feature_detected!("avx2"));
}
