//! Binary deltas that turn the old serialized form of a value into the new one. They work for
//! values of any type.
//!
//! Invariant: [`Delta::apply`] returns exactly the new bytes, or `None`.

use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fmt;
use tenfour_types::limits::{DIGEST_BYTES, MESSAGE_BYTES_MAX};

/// The new bytes are matched against the old bytes in windows of this length. Shorter matches are
/// sent as literals.
const WINDOW_BYTES: usize = 32;

/// The difference between two byte strings.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delta {
    ops: Vec<DeltaOp>,
    /// Digest of the new bytes.
    new_bytes_digest: [u8; DIGEST_BYTES],
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
enum DeltaOp {
    /// Copy a range of the old bytes.
    Copy {
        offset: u32,
        len: u32,
    },
    Insert(Vec<u8>),
}

/// Omits the content, which may include secrets.
impl fmt::Debug for Delta {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delta")
            .field("parts", &self.ops.len())
            .finish_non_exhaustive()
    }
}

impl Delta {
    /// Computes the delta from `old_bytes` to `new_bytes`.
    pub fn between(old_bytes: &[u8], new_bytes: &[u8]) -> Self {
        let old_windows = old_bytes.chunks_exact(WINDOW_BYTES).enumerate();
        let offset_by_old_window: HashMap<&[u8], usize> = old_windows
            .map(|(window_index, window)| (window, window_index * WINDOW_BYTES))
            .collect();
        let mut ops = Vec::new();
        let mut pending_literal = Vec::new();
        // `expected_offset` is where the next match starts in `old_bytes` if no bytes were inserted
        // or removed. That offset is tried first.
        let mut remaining_new_bytes = new_bytes;
        let mut expected_offset = 0;
        while let Some((first_byte, tail)) = remaining_new_bytes.split_first() {
            let match_offset: Option<usize> =
                if common_prefix_len(old_bytes, expected_offset, remaining_new_bytes)
                    >= WINDOW_BYTES.min(remaining_new_bytes.len())
                {
                    Some(expected_offset)
                } else {
                    remaining_new_bytes
                        .get(..WINDOW_BYTES)
                        .and_then(|window| offset_by_old_window.get(window).copied())
                };
            match match_offset {
                Some(offset) => {
                    let match_len: usize =
                        common_prefix_len(old_bytes, offset, remaining_new_bytes);
                    if !pending_literal.is_empty() {
                        ops.push(DeltaOp::Insert(std::mem::take(&mut pending_literal)));
                    }
                    ops.push(DeltaOp::Copy {
                        offset: offset as u32,
                        len: match_len as u32,
                    });
                    (remaining_new_bytes, expected_offset) = (
                        remaining_new_bytes.get(match_len..).unwrap_or_default(),
                        offset + match_len,
                    );
                }
                None => {
                    pending_literal.push(*first_byte);
                    (remaining_new_bytes, expected_offset) = (tail, expected_offset + 1);
                }
            }
        }
        if !pending_literal.is_empty() {
            ops.push(DeltaOp::Insert(pending_literal));
        }
        Self {
            ops,
            new_bytes_digest: digest(new_bytes),
        }
    }

    /// Returns the new bytes, or `None` if the delta was not computed from `old_bytes`.
    pub fn apply(&self, old_bytes: &[u8]) -> Option<Vec<u8>> {
        let mut new_bytes: Vec<u8> = Vec::with_capacity(old_bytes.len());
        for op in &self.ops {
            let op_bytes: &[u8] = match op {
                DeltaOp::Copy { offset, len } => {
                    let start: usize = *offset as usize;
                    old_bytes.get(start..start.checked_add(*len as usize)?)?
                }
                DeltaOp::Insert(bytes) => bytes,
            };
            // Limit the output, so that a small delta cannot exhaust memory.
            if new_bytes.len() + op_bytes.len() > MESSAGE_BYTES_MAX {
                return None;
            }
            new_bytes.extend_from_slice(op_bytes);
        }
        (digest(&new_bytes) == self.new_bytes_digest).then_some(new_bytes)
    }
}

/// Returns the length of the common prefix of `old[offset..]` and `new`.
fn common_prefix_len(old: &[u8], offset: usize, new: &[u8]) -> usize {
    let old: &[u8] = old.get(offset..).unwrap_or_default();
    old.iter()
        .zip(new)
        .take_while(|(old_byte, new_byte)| old_byte == new_byte)
        .count()
}

fn digest(bytes: &[u8]) -> [u8; DIGEST_BYTES] {
    let hash: [u8; blake3::OUT_LEN] = *blake3::hash(bytes).as_bytes();
    std::array::from_fn(|index| hash[index])
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn encoded_len(delta: &Delta) -> usize {
        postcard::to_stdvec(delta).unwrap().len()
    }

    #[test]
    fn small_change_gives_small_delta() {
        let old_bytes: Vec<u8> = (0..20_000_u32)
            .flat_map(|number| (number * number).to_le_bytes())
            .collect();
        let mut new_bytes = old_bytes.clone();
        new_bytes[0] += 1;
        new_bytes[40_000] += 1;
        new_bytes.splice(50_000..50_007, [9; 30]);
        new_bytes.truncate(79_000);
        let delta = Delta::between(&old_bytes, &new_bytes);
        assert!(
            encoded_len(&delta) < 200,
            "{delta:?}: {}",
            encoded_len(&delta)
        );
        assert_eq!(delta.apply(&old_bytes), Some(new_bytes.clone()));
        assert_eq!(
            delta.apply(&new_bytes),
            None,
            "a delta must not apply to a different base"
        );
        assert_eq!(delta.apply(&[]), None);
        let copy_op = DeltaOp::Copy {
            offset: 0,
            len: 80_000,
        };
        let oversized_delta = Delta {
            ops: vec![copy_op; 1000],
            new_bytes_digest: delta.new_bytes_digest,
        };
        assert_eq!(oversized_delta.apply(&old_bytes), None);
    }

    proptest! {
        #[test]
        fn delta_round_trips_for_arbitrary_inputs(
            old in prop::collection::vec(0..3_u8, 0..300),
            new in prop::collection::vec(0..3_u8, 0..300),
            shared_bounds in any::<[prop::sample::Index; 2]>(),
        ) {
            let [a, b] = shared_bounds.map(|bound| bound.index(old.len() + 1));
            let new = [&new[..new.len() / 2], &old[a.min(b)..a.max(b)], &new[new.len() / 2..]].concat();
            prop_assert_eq!(Delta::between(&old, &new).apply(&old), Some(new));
        }
    }
}
