//! BLAKE3 of data in GPU (device) memory. BLAKE3 hashes its input as a binary tree, whose leaves
//! are 1 KiB chunks.
//!
//! The input is divided into subtrees of [`SUBTREE_BYTES`]. For each subtree except the last, the
//! device computes the chaining value, which is the subtree's intermediate hash. The CPU hashes the
//! last subtree and the upper levels of the tree. Only the last subtree's data has to be copied to
//! the host.
//!
//! Invariant: the CPU always hashes the last subtree, even if that subtree is full. The device
//! therefore never computes the root node, which BLAKE3 finalises differently.

use blake3::hazmat::{
    ChainingValue, HasherExt as _, Mode, merge_subtrees_non_root, merge_subtrees_root,
};

/// Height of the subtrees that the device hashes, in tree levels above the BLAKE3 chunks.
pub(crate) const SUBTREE_LEVELS: u32 = 8;
/// Input bytes covered by one chaining value from the device.
pub(crate) const SUBTREE_BYTES: usize = blake3::CHUNK_LEN << SUBTREE_LEVELS;

/// Returns the number of subtrees that the device hashes, which is all of them except the last.
pub(crate) fn device_subtree_count(input_bytes: usize) -> usize {
    input_bytes.saturating_sub(1) / SUBTREE_BYTES
}

/// Computes the digest from the `chaining_values` of all subtrees except the last, and from the
/// data of the last subtree.
pub(crate) fn finish_digest(
    mut chaining_values: Vec<ChainingValue>,
    last_subtree: &[u8],
) -> [u8; 32] {
    if chaining_values.is_empty() {
        return *blake3::hash(last_subtree).as_bytes();
    }
    let last_subtree_offset = (chaining_values.len() * SUBTREE_BYTES) as u64;
    chaining_values.push(
        blake3::Hasher::new()
            .set_input_offset(last_subtree_offset)
            .update(last_subtree)
            .finalize_non_root(),
    );
    let (left, right) = chaining_values.split_at(left_subtree_count(chaining_values.len()));
    *merge_subtrees_root(
        &merge_chaining_values(left),
        &merge_chaining_values(right),
        Mode::Hash,
    )
    .as_bytes()
}

fn merge_chaining_values(chaining_values: &[ChainingValue]) -> ChainingValue {
    match chaining_values {
        [] => [0; 32],
        [value] => *value,
        _ => {
            let (left, right) = chaining_values.split_at(left_subtree_count(chaining_values.len()));
            merge_subtrees_non_root(
                &merge_chaining_values(left),
                &merge_chaining_values(right),
                Mode::Hash,
            )
        }
    }
}

/// Returns how many of `count` consecutive subtrees lie under the left child of the node that
/// covers them all. This is the largest power of two below `count`.
fn left_subtree_count(count: usize) -> usize {
    count.div_ceil(2).next_power_of_two()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subtrees_combine_to_the_full_digest() {
        let bytes: Vec<u8> = (0..9 * SUBTREE_BYTES + 1)
            .map(|index| ((index * 31) >> 3) as u8)
            .collect();
        for length in (0..=9).flat_map(|full_subtree_count| {
            [
                full_subtree_count * SUBTREE_BYTES,
                full_subtree_count * SUBTREE_BYTES + 1,
            ]
        }) {
            let bytes = &bytes[..length];
            let (device_subtrees, last_subtree) =
                bytes.split_at(device_subtree_count(length) * SUBTREE_BYTES);
            let subtree_chaining_value = |(subtree_index, subtree)| {
                blake3::Hasher::new()
                    .set_input_offset((subtree_index * SUBTREE_BYTES) as u64)
                    .update(subtree)
                    .finalize_non_root()
            };
            let chaining_values = device_subtrees
                .chunks(SUBTREE_BYTES)
                .enumerate()
                .map(subtree_chaining_value)
                .collect();
            assert_eq!(
                finish_digest(chaining_values, last_subtree),
                *blake3::hash(bytes).as_bytes(),
                "wrong BLAKE3 digest for an input of {length} bytes"
            );
        }
    }
}
