//! BLAKE3 of bytes in a device's memory. The device computes the chaining values of whole pieces ([`SUBTREE_BYTES`]), the processor the last piece
//! and what is above them, so that no more than that piece has to be copied.
//!
//! Invariant: the last piece is the processor's, however long it is: so no piece is the root of the tree, which has a value of its own kind.

use blake3::hazmat::{ChainingValue, HasherExt as _, Mode, merge_subtrees_non_root, merge_subtrees_root};

/// Levels of the tree that the device computes above a chunk's.
pub(crate) const LEVELS: u32 = 8;
/// What one chaining value of the device is of.
pub(crate) const SUBTREE_BYTES: usize = blake3::CHUNK_LEN << LEVELS;

/// How many pieces the device computes of so many bytes.
pub(crate) fn subtree_count(bytes: usize) -> usize {
    bytes.saturating_sub(1) / SUBTREE_BYTES
}

/// The digest, of the values of all pieces but the last, and of the last.
pub(crate) fn digest(mut values: Vec<ChainingValue>, last: &[u8]) -> [u8; 32] {
    if values.is_empty() {
        return *blake3::hash(last).as_bytes();
    }
    let begin = (values.len() * SUBTREE_BYTES) as u64;
    values.push(blake3::Hasher::new().set_input_offset(begin).update(last).finalize_non_root());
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

/// How many of several subtrees are on the left: the largest power of two that leaves some for the right.
fn left_len(count: usize) -> usize {
    count.div_ceil(2).next_power_of_two()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subtrees_combine_to_the_full_digest() {
        let bytes: Vec<u8> = (0..9 * SUBTREE_BYTES + 1).map(|index| ((index * 31) >> 3) as u8).collect();
        for length in (0..=9).flat_map(|count| [count * SUBTREE_BYTES, count * SUBTREE_BYTES + 1]) {
            let bytes = &bytes[..length];
            let (whole, last) = bytes.split_at(subtree_count(length) * SUBTREE_BYTES);
            let value = |(number, chunk)| {
                blake3::Hasher::new()
                    .set_input_offset((number * SUBTREE_BYTES) as u64)
                    .update(chunk)
                    .finalize_non_root()
            };
            let values = whole.chunks(SUBTREE_BYTES).enumerate().map(value).collect();
            assert_eq!(digest(values, last), *blake3::hash(bytes).as_bytes(), "{length} bytes");
        }
    }
}
