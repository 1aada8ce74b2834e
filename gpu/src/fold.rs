//! Folds a shard of any length into a 64-byte fingerprint, so that the GPU's erasure coding output
//! can be verified cheaply.
//!
//! The shard is split into 64-byte *lines*. The fingerprint is a weighted sum of those lines in
//! GF(2^8), and is called the *folded line*.
//!
//! Each parity byte is a linear combination of the data bytes at the same offset, and the
//! coefficients are the same at every offset. Folding and encoding therefore commute: the parity of
//! the folded data equals the folded parity.
//!
//! A single wrong byte is always detected. Several wrong bytes go undetected only if they are at
//! the same offset within their lines and their errors cancel out.

use tenfour_erasure::{BlockSums, crc64};
use tenfour_types::limits::{CRC_BLOCK_BYTES, SHARD_ALIGN_BYTES};

/// Number of consecutive lines that have the same weight in the sum. Such lines form a *group*.
/// Before each group, the running sum is multiplied by two in GF(2^8). The group's lines are then
/// XORed into it. The number of lines is odd, so that an identical error in every line of a group
/// does not cancel out.
///
/// Two equal errors at the same offset in two lines of one group go undetected. Doubling the sum
/// after every line would detect them. However, folding would then be more than twice as expensive,
/// and cost about as much as encoding on the CPU.
const LINES_PER_GROUP: usize = 15;

pub(crate) type FoldedLine = [u8; SHARD_ALIGN_BYTES];

/// Folds a shard, whose length must be a multiple of 64 bytes. If `checksums` is given, it receives
/// the shard's block CRCs, which are computed while the data is in cache.
pub(crate) fn fold_shard(shard: &[u8], mut checksums: Option<&mut BlockSums>) -> FoldedLine {
    let mut folded_line = [0; SHARD_ALIGN_BYTES];
    if let Some(checksums) = &mut checksums {
        checksums.clear();
    }
    for block in shard.chunks(CRC_BLOCK_BYTES) {
        if let Some(checksums) = &mut checksums {
            checksums.push(crc64(block));
        }
        for group in block.chunks(LINES_PER_GROUP * SHARD_ALIGN_BYTES) {
            folded_line = folded_line.map(gf_double);
            for line in group.as_chunks::<SHARD_ALIGN_BYTES>().0 {
                folded_line
                    .iter_mut()
                    .zip(line)
                    .for_each(|(folded_byte, byte)| *folded_byte ^= byte);
            }
        }
    }
    folded_line
}

/// Multiplies by two in GF(2^8) with the polynomial 0x11d, as the erasure code does. The function
/// has no branches, so that the compiler can vectorise it.
fn gf_double(byte: u8) -> u8 {
    let overflow_mask = (byte.cast_signed() >> 7).cast_unsigned();
    (byte << 1) ^ (overflow_mask & 0x1d)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{data_shards, random_stripe};
    use tenfour_erasure::{best_codec, block_sums};

    #[test]
    fn folding_commutes_with_encoding() {
        for shard_bytes in [64, 16_384, 16_384 + 128, 300 * 64] {
            let shards = random_stripe(shard_bytes, 3);
            let folded_data = data_shards(&shards).map(|shard| fold_shard(shard, None));
            let mut expected_parity_lines = [[0; SHARD_ALIGN_BYTES]; 4];
            let mut expected_line_slices =
                expected_parity_lines.each_mut().map(|line| &mut line[..]);
            best_codec()
                .encode(
                    &folded_data.each_ref().map(|line| &line[..]),
                    &mut expected_line_slices,
                    None,
                )
                .unwrap();
            for (shard, expected_line) in shards[10..].iter().zip(expected_parity_lines) {
                let mut checksums = BlockSums::new();
                assert_eq!(
                    (fold_shard(shard, Some(&mut checksums)), checksums),
                    (expected_line, block_sums(shard))
                );
                for corrupt_offset in [0, 63, shard_bytes / 2, shard_bytes - 1] {
                    let mut corrupt_shard = shard.clone();
                    corrupt_shard[corrupt_offset] ^= 0x80;
                    assert_ne!(fold_shard(&corrupt_shard, None), expected_line);
                }
            }
        }
    }
}
