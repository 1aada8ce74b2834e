//! BLAKE3 of data in device memory. The device computes the chaining values of whole subtrees
//! ([`SUBTREE_BYTES`]). The CPU hashes the last subtree and the upper levels, so only that subtree
//! has to be copied.
//!
//! Invariant: the CPU always hashes the last subtree, even a full one, so the device never computes
//! the root, which is finalised differently.

use blake3::hazmat::{
    ChainingValue, HasherExt as _, Mode, merge_subtrees_non_root, merge_subtrees_root,
};

/// Number of tree levels above the chunks that the device computes.
pub(crate) const LEVELS: u32 = 8;
/// Input bytes covered by one chaining value from the device.
pub(crate) const SUBTREE_BYTES: usize = blake3::CHUNK_LEN << LEVELS;

/// Returns the number of subtrees that the device computes for an input of `bytes` bytes.
pub(crate) fn subtree_count(bytes: usize) -> usize {
    bytes.saturating_sub(1) / SUBTREE_BYTES
}

/// Computes the digest from the chaining values of all subtrees but the last, and the last
/// subtree's data.
pub(crate) fn digest(mut values: Vec<ChainingValue>, last_subtree: &[u8]) -> [u8; 32] {
    if values.is_empty() {
        return *blake3::hash(last_subtree).as_bytes();
    }
    let offset = (values.len() * SUBTREE_BYTES) as u64;
    values.push(
        blake3::Hasher::new()
            .set_input_offset(offset)
            .update(last_subtree)
            .finalize_non_root(),
    );
    let (left, right) = values.split_at(left_len(values.len()));
    *merge_subtrees_root(&merge(left), &merge(right), Mode::Hash).as_bytes()
}

fn merge(values: &[ChainingValue]) -> ChainingValue {
    match values {
        [] => [0; 32],
        [only] => *only,
        _ => {
            let (left, right) = values.split_at(left_len(values.len()));
            merge_subtrees_non_root(&merge(left), &merge(right), Mode::Hash)
        }
    }
}

/// Returns how many of `count` subtrees go on the left: the largest power of two below `count`.
fn left_len(count: usize) -> usize {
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
        for length in (0..=9).flat_map(|count| [count * SUBTREE_BYTES, count * SUBTREE_BYTES + 1]) {
            let bytes = &bytes[..length];
            let (full_subtrees, last) = bytes.split_at(subtree_count(length) * SUBTREE_BYTES);
            let value = |(number, chunk)| {
                blake3::Hasher::new()
                    .set_input_offset((number * SUBTREE_BYTES) as u64)
                    .update(chunk)
                    .finalize_non_root()
            };
            let values = full_subtrees
                .chunks(SUBTREE_BYTES)
                .enumerate()
                .map(value)
                .collect();
            assert_eq!(
                digest(values, last),
                *blake3::hash(bytes).as_bytes(),
                "{length} bytes"
            );
        }
    }
}
