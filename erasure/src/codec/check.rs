//! Argument checks that every Reed-Solomon codec performs before it writes any output.

use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, SHARD_ALIGN_BYTES, TOTAL_SHARDS};

use crate::checksum::BlockSums;
use crate::codec::{CodecError, RebuiltShard, SourceShard};

/// Validates the arguments of `encode`, and returns the common shard length.
pub(super) fn validate_encode(
    data: &[&[u8]; DATA_SHARDS],
    parity: &[&mut [u8]; PARITY_SHARDS],
    with_checksums: bool,
) -> Result<usize, CodecError> {
    let shard_bytes = check_aligned_length(data[0].len())?;
    let lengths = data
        .iter()
        .map(|shard| shard.len())
        .chain(parity.iter().map(|shard| shard.len()));
    for (shard_index, found_bytes) in lengths.enumerate() {
        check_equal_length(shard_index, shard_bytes, found_bytes)?;
    }
    if with_checksums && !BlockSums::can_hold(shard_bytes) {
        return Err(CodecError::TooManyBlocks { shard_bytes });
    }
    Ok(shard_bytes)
}

/// Validates the arguments of `reconstruct`, and returns the common shard length.
///
/// `present_lengths` holds the length of each shard, or `None` if that shard is missing.
/// `requested_shards` yields the index and buffer length of each shard to rebuild.
pub(super) fn validate_reconstruct(
    present_lengths: &[Option<usize>; TOTAL_SHARDS],
    requested_shards: impl Iterator<Item = (usize, usize)>,
) -> Result<usize, CodecError> {
    let present_indices_and_lengths = || {
        present_lengths
            .iter()
            .enumerate()
            .filter_map(|(index, length)| Some((index, (*length)?)))
    };
    let (_, first_shard_bytes) = present_indices_and_lengths()
        .next()
        .ok_or(CodecError::TooFewShards { present: 0 })?;
    let shard_bytes = check_aligned_length(first_shard_bytes)?;
    for (index, found_bytes) in present_indices_and_lengths() {
        check_equal_length(index, shard_bytes, found_bytes)?;
    }
    let mut is_requested = [false; TOTAL_SHARDS];
    for (index, found_bytes) in requested_shards {
        let (Some(is_already_requested), Some(present_length)) =
            (is_requested.get_mut(index), present_lengths.get(index))
        else {
            return Err(CodecError::NoSuchShard { index });
        };
        if present_length.is_some() {
            return Err(CodecError::NotMissing { index });
        }
        if std::mem::replace(is_already_requested, true) {
            return Err(CodecError::AskedTwice { index });
        }
        check_equal_length(index, shard_bytes, found_bytes)?;
    }
    let present_count = present_indices_and_lengths().count();
    if present_count < DATA_SHARDS {
        return Err(CodecError::TooFewShards {
            present: present_count,
        });
    }
    Ok(shard_bytes)
}

/// Like `validate_reconstruct`, but also checks that each shard's block CRCs fit in a `BlockSums`.
pub(super) fn validate_reconstruct_verified(
    present_shards: &[Option<SourceShard<'_>>; TOTAL_SHARDS],
    shards_to_rebuild: &[RebuiltShard<'_>],
) -> Result<usize, CodecError> {
    let requested_shards = shards_to_rebuild
        .iter()
        .map(|shard| (shard.index, shard.bytes.len()));
    let shard_bytes = validate_reconstruct(
        &present_shards.map(|source| source.map(|source| source.bytes.len())),
        requested_shards,
    )?;
    if !BlockSums::can_hold(shard_bytes) {
        return Err(CodecError::TooManyBlocks { shard_bytes });
    }
    Ok(shard_bytes)
}

/// Validates the arguments of `update`, and returns the common shard length.
pub(super) fn validate_update(
    data_shard_index: usize,
    old_data: &[u8],
    new_data: &[u8],
    parity: &[&mut [u8]; PARITY_SHARDS],
) -> Result<usize, CodecError> {
    if data_shard_index >= DATA_SHARDS {
        return Err(CodecError::NotData {
            index: data_shard_index,
        });
    }
    let shard_bytes = check_aligned_length(old_data.len())?;
    check_equal_length(data_shard_index, shard_bytes, new_data.len())?;
    for (parity_index, shard) in parity.iter().enumerate() {
        check_equal_length(DATA_SHARDS + parity_index, shard_bytes, shard.len())?;
    }
    Ok(shard_bytes)
}

fn check_aligned_length(shard_bytes: usize) -> Result<usize, CodecError> {
    if shard_bytes == 0 || !shard_bytes.is_multiple_of(SHARD_ALIGN_BYTES) {
        return Err(CodecError::ShardBytes { shard_bytes });
    }
    Ok(shard_bytes)
}

fn check_equal_length(
    shard_index: usize,
    expected_bytes: usize,
    found_bytes: usize,
) -> Result<(), CodecError> {
    if found_bytes != expected_bytes {
        return Err(CodecError::UnequalShards {
            index: shard_index,
            expected_bytes,
            found_bytes,
        });
    }
    Ok(())
}
