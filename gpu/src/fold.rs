//! A shard of any length folded into one line of 64 bytes, by which all of it is checked for little.
//!
//! The code computes each byte of a parity shard from the bytes at the same place of the data, by the same sum everywhere. So it holds
//! for sums of lines too, whatever the lines are multiplied by: the parity of the folded data is the folded parity. One wrong byte is always
//! found, and so are several, unless they meet in the same column of the line and cancel each other there.

use tenfour_erasure::{BlockSums, crc64};
use tenfour_types::limits::{CRC_BLOCK_BYTES, SHARD_ALIGN_BYTES};

/// So many lines are only added, which costs least, before all so far is doubled. Odd: what is wrong in the same way in all of them stays.
/// Two equal errors in one column of them are not seen: to double for each line takes more than twice as long, as long as to encode.
const GROUP_LINES: usize = 15;

pub(crate) type Line = [u8; SHARD_ALIGN_BYTES];

/// The shard, a multiple of a line long, folded; and its blocks' CRCs, while the bytes are in cache.
pub(crate) fn folded(shard: &[u8], mut sums: Option<&mut BlockSums>) -> Line {
    let mut sum = [0; SHARD_ALIGN_BYTES];
    if let Some(sums) = &mut sums {
        sums.clear();
    }
    for block in shard.chunks(CRC_BLOCK_BYTES) {
        if let Some(sums) = &mut sums {
            sums.push(crc64(block));
        }
        for group in block.chunks(GROUP_LINES * SHARD_ALIGN_BYTES) {
            sum = sum.map(doubled);
            for line in group.as_chunks::<SHARD_ALIGN_BYTES>().0 {
                sum.iter_mut().zip(line).for_each(|(sum, byte)| *sum ^= byte);
            }
        }
    }
    sum
}

/// In GF(2^8) over 0x11d, as the code is. Without a branch: the compiler makes vector instructions of it.
fn doubled(byte: u8) -> u8 {
    let overflow = (byte.cast_signed() >> 7).cast_unsigned();
    (byte << 1) ^ (overflow & 0x1d)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{data, stripe};
    use tenfour_erasure::{best, block_sums};

    #[test]
    fn folding_commutes_with_encoding() {
        for shard_bytes in [64, 16_384, 16_384 + 128, 300 * 64] {
            let shards = stripe(shard_bytes, 3);
            let lines = data(&shards).map(|shard| folded(shard, None));
            let mut expected = [[0; SHARD_ALIGN_BYTES]; 4];
            let mut rows = expected.each_mut().map(|line| &mut line[..]);
            best().encode(&lines.each_ref().map(|line| &line[..]), &mut rows, None).unwrap();
            for (shard, expected) in shards[10..].iter().zip(expected) {
                let mut sums = BlockSums::new();
                assert_eq!((folded(shard, Some(&mut sums)), sums), (expected, block_sums(shard)));
                for wrong in [0, 63, shard_bytes / 2, shard_bytes - 1] {
                    let mut shard = shard.clone();
                    shard[wrong] ^= 0x80;
                    assert_ne!(folded(&shard, None), expected);
                }
            }
        }
    }
}
