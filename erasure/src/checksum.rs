//! Block checksums (*sums*) for shards. A shard's payload is divided into blocks of
//! `CRC_BLOCK_BYTES`, and each block's checksum is its CRC-64/NVME.
//!
//! CRC-64/NVME is the checksum that S3 clients send by default. The block CRCs can be combined into
//! the object's CRC without a second pass over the data.
//!
//! A CRC detects only accidental corruption. Other modules detect tampering with a BLAKE3 digest
//! over the block CRCs.
//!
//! Invariant: a [`BlockSums`] never allocates and never holds more than `CRC_BLOCKS_MAX` values.

use std::fmt;
use std::ops::Deref;

use crc_fast::CrcAlgorithm::Crc64Nvme;
use tenfour_types::limits::{CRC_BLOCK_BYTES, CRC_BLOCKS_MAX};

/// The CRC-64/NVME polynomial, reflected.
const POLYNOMIAL: u64 = 0x9a6c_9329_ac4b_c9b5;

/// The CRC-64/NVME of `bytes` (reflected polynomial 0x9a6c9329ac4bc9b5, initial value and final xor
/// all ones).
#[must_use]
pub fn crc64(bytes: &[u8]) -> u64 {
    crc_fast::checksum(Crc64Nvme, bytes)
}

/// Returns the CRC of two concatenated byte strings, given the CRC of each string and the length of
/// the second.
#[must_use]
pub const fn crc64_combine(first_crc: u64, second_crc: u64, second_bytes: u64) -> u64 {
    if second_bytes == 0 {
        first_crc ^ second_crc
    } else {
        multiply_polynomials(first_crc, shift_factor(second_bytes)) ^ second_crc
    }
}

/// Multiplies two polynomials modulo the CRC polynomial. Bit 63 is the coefficient of `x^0`.
const fn multiply_polynomials(a: u64, mut b: u64) -> u64 {
    let mut product = 0;
    let mut bit = 64;
    while bit > 0 {
        bit -= 1;
        product ^= b & 0_u64.wrapping_sub(a >> bit & 1);
        b = (b >> 1) ^ (POLYNOMIAL & 0_u64.wrapping_sub(b & 1));
    }
    product
}

/// Lookup table for `shift_factor`. With the table, that function needs only one multiplication per
/// hexadecimal digit of its byte count.
///
/// Entry `[place][digit]` is `x^(8 · n)`, where `n = digit · 16^place`. Multiplying a CRC by this
/// factor shifts it past `n` bytes.
static SHIFT_FACTORS: [[u64; 16]; 16] = {
    let mut powers = [[1 << 63; 16]; 16];
    // `base` is `x^(8 · 16^place)`, so it starts as `x^8`.
    let mut base = 1 << (63 - 8);
    let mut place = 0;
    while place < powers.len() {
        let mut digit = 1;
        while digit < 16 {
            powers[place][digit] = multiply_polynomials(powers[place][digit - 1], base);
            digit += 1;
        }
        base = multiply_polynomials(powers[place][15], base);
        place += 1;
    }
    powers
};

/// Returns `x^(8 · byte_count)`, the factor that shifts a CRC past `byte_count` further bytes.
/// `crc64_combine` multiplies the first string's CRC by the factor for the second string's length.
const fn shift_factor(byte_count: u64) -> u64 {
    let mut factor = SHIFT_FACTORS[0][(byte_count & 15) as usize];
    let mut place = 1;
    while place < 16 && byte_count >> (4 * place) > 0 {
        let digit = byte_count >> (4 * place) & 15;
        if digit > 0 {
            factor = multiply_polynomials(factor, SHIFT_FACTORS[place][digit as usize]);
        }
        place += 1;
    }
    factor
}

/// Lookup table for `shift_by_block`. Entry `[place][digit]` is `digit << (4 · place)` multiplied
/// by `shift_factor(CRC_BLOCK_BYTES)`.
static BLOCK_SHIFT_PRODUCTS: [[u64; 16]; 16] = {
    let factor = shift_factor(CRC_BLOCK_BYTES as u64);
    let mut products = [[0; 16]; 16];
    let mut place = 0;
    while place < products.len() {
        let mut digit = 1;
        while digit < 16 {
            products[place][digit] = multiply_polynomials((digit as u64) << (4 * place), factor);
            digit += 1;
        }
        place += 1;
    }
    products
};

/// Multiplies `crc` by `shift_factor(CRC_BLOCK_BYTES)`. The multiplication is linear, so 16
/// independent table lookups replace the 64 dependent steps of `multiply_polynomials`.
fn shift_by_block(crc: u64) -> u64 {
    let mut product = 0;
    for (place, products) in BLOCK_SHIFT_PRODUCTS.iter().enumerate() {
        product ^= products[(crc >> (4 * place) & 15) as usize];
    }
    product
}

/// Computes the block CRCs of a shard's payload. Only the first `CRC_BLOCKS_MAX` blocks are
/// processed, so check the payload's length with [`BlockSums::can_hold`] first.
#[must_use]
pub fn block_sums(bytes: &[u8]) -> BlockSums {
    let mut sums = BlockSums::new();
    for block in bytes.chunks(CRC_BLOCK_BYTES).take(CRC_BLOCKS_MAX) {
        sums.push(crc64(block));
    }
    sums
}

/// Verifies part of a payload against its block checksums. `bytes` is the part that starts at block
/// index `first_block_index`, and `sums` holds the checksums of the whole payload.
///
/// `bytes` must consist of whole blocks
/// ([`geometry::align_to_crc_blocks`](crate::geometry::align_to_crc_blocks)), because a partial
/// block fails the check. Only the payload's last block may be shorter than `CRC_BLOCK_BYTES`.
pub fn verify_blocks(bytes: &[u8], first_block_index: usize, sums: &[u64]) -> Result<(), BadBlock> {
    for (block_index_in_part, block) in bytes.chunks(CRC_BLOCK_BYTES).enumerate() {
        let block_index = first_block_index.saturating_add(block_index_in_part);
        if sums.get(block_index) != Some(&crc64(block)) {
            return Err(BadBlock { block: block_index });
        }
    }
    Ok(())
}

/// Combines block CRCs into the CRC of the whole payload. Returns `None` if `sums` does not have
/// exactly one CRC per block of `payload_bytes`.
#[must_use]
pub fn crc64_of_blocks(sums: &[u64], payload_bytes: usize) -> Option<u64> {
    if sums.len() != payload_bytes.div_ceil(CRC_BLOCK_BYTES) {
        return None;
    }
    let (full_block_sums, partial_block_sums) = sums.split_at(payload_bytes / CRC_BLOCK_BYTES);
    let full_blocks_crc = full_block_sums
        .iter()
        .fold(0, |crc, sum| shift_by_block(crc) ^ sum);
    let partial_block_bytes = (payload_bytes % CRC_BLOCK_BYTES) as u64;
    Some(partial_block_sums.first().map_or(full_blocks_crc, |sum| {
        crc64_combine(full_blocks_crc, *sum, partial_block_bytes)
    }))
}

/// A block does not match its checksum. Reading the same shard again rarely helps, so reconstruct
/// the data from other shards instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("block {block} of the shard does not match its checksum")]
pub struct BadBlock {
    /// Zero-based index of the block in the payload.
    pub block: usize,
}

/// The number of checksums exceeds the maximum number of blocks in a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many block checksums: {blocks}, but a shard has at most {CRC_BLOCKS_MAX}")]
pub struct TooManyBlocks {
    /// Number of checksums given.
    pub blocks: usize,
}

/// The CRCs of a shard's blocks, in order. Holds up to `CRC_BLOCKS_MAX` CRCs without allocating,
/// and dereferences to a slice.
#[derive(Clone)]
pub struct BlockSums {
    sums: [u64; CRC_BLOCKS_MAX],
    len: usize,
}

impl BlockSums {
    /// Creates an empty list.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            sums: [0; CRC_BLOCKS_MAX],
            len: 0,
        }
    }

    /// Whether a `BlockSums` can hold all block checksums of a payload of this length.
    #[must_use]
    pub const fn can_hold(payload_bytes: usize) -> bool {
        payload_bytes.div_ceil(CRC_BLOCK_BYTES) <= CRC_BLOCKS_MAX
    }

    /// Appends the next block's checksum. Returns false, without changing anything, if the list is
    /// full.
    pub fn push(&mut self, sum: u64) -> bool {
        let Some(free_entry) = self.sums.get_mut(self.len) else {
            return false;
        };
        *free_entry = sum;
        self.len += 1;
        true
    }

    /// Removes all checksums.
    pub fn clear(&mut self) {
        self.len = 0;
    }
}

impl Default for BlockSums {
    fn default() -> Self {
        Self::new()
    }
}

impl Deref for BlockSums {
    type Target = [u64];

    fn deref(&self) -> &[u64] {
        &self.sums[..self.len]
    }
}

impl TryFrom<&[u64]> for BlockSums {
    type Error = TooManyBlocks;

    fn try_from(crcs: &[u64]) -> Result<Self, TooManyBlocks> {
        let mut list = Self::new();
        let destination = list
            .sums
            .get_mut(..crcs.len())
            .ok_or(TooManyBlocks { blocks: crcs.len() })?;
        destination.copy_from_slice(crcs);
        list.len = crcs.len();
        Ok(list)
    }
}

impl PartialEq for BlockSums {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for BlockSums {}

impl fmt::Debug for BlockSums {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_list()
            .entries(
                self.iter()
                    .map(|sum| format_args!("{sum:016x}").to_string()),
            )
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Bitwise reference implementation.
    fn crc64_by_definition(bytes: &[u8]) -> u64 {
        let mut crc = !0_u64;
        for byte in bytes {
            crc ^= u64::from(*byte);
            for _ in 0..8 {
                crc = (crc >> 1) ^ (0x9a6c_9329_ac4b_c9b5 * (crc & 1));
            }
        }
        !crc
    }

    #[test]
    fn crc_matches_published_check_value() {
        assert_eq!(crc64(b"123456789"), 0xae8b_1486_0a79_9888);
        assert_eq!(crc64_by_definition(b"123456789"), 0xae8b_1486_0a79_9888);
        assert_eq!(crc64(b""), 0);
    }

    proptest! {
        #[test]
        fn crc_matches_bitwise_definition(bytes in prop::collection::vec(any::<u8>(), 0..3000)) {
            prop_assert_eq!(crc64(&bytes), crc64_by_definition(&bytes));
        }

        #[test]
        fn combined_crc_matches_crc_of_concatenation(bytes in prop::collection::vec(any::<u8>(), 0..5000), split_point in any::<prop::sample::Index>()) {
            let (a, b) = bytes.split_at(split_point.index(bytes.len() + 1));
            prop_assert_eq!(crc64_combine(crc64(a), crc64(b), b.len() as u64), crc64(&bytes));
        }

        #[test]
        fn combine_matches_crc_fast_for_any_length(a in any::<u64>(), b in any::<u64>(), b_len in 0..1_u64 << 45) {
            prop_assert_eq!(crc64_combine(a, b, b_len), crc_fast::checksum_combine(Crc64Nvme, a, b, b_len));
        }

        #[test]
        fn block_shift_table_matches_multiplication(crc in any::<u64>()) {
            prop_assert_eq!(shift_by_block(crc), crc64_combine(crc, 0, CRC_BLOCK_BYTES as u64));
        }

        #[test]
        fn block_crcs_combine_to_payload_crc(payload_len in 0..70_000_usize, seed in any::<u64>()) {
            let payload: Vec<u8> = (0..payload_len as u64).map(|i| (i.wrapping_mul(seed | 1) >> 23) as u8).collect();
            let sums = block_sums(&payload);
            prop_assert_eq!(sums.len(), payload_len.div_ceil(CRC_BLOCK_BYTES));
            prop_assert_eq!(crc64_of_blocks(&sums, payload_len), Some(crc64(&payload)));
            prop_assert_eq!(crc64_of_blocks(&sums, payload_len + CRC_BLOCK_BYTES), None);
        }
    }

    #[test]
    fn verification_reports_index_of_corrupt_block() {
        let mut payload = vec![7_u8; 3 * CRC_BLOCK_BYTES + 640];
        let sums = block_sums(&payload);
        assert_eq!(sums.len(), 4);
        assert_eq!(verify_blocks(&payload, 0, &sums), Ok(()));
        assert_eq!(
            verify_blocks(&payload[2 * CRC_BLOCK_BYTES..], 2, &sums),
            Ok(())
        );
        assert_eq!(
            verify_blocks(&[0; 64], 4, &sums),
            Err(BadBlock { block: 4 })
        );
        assert_eq!(
            verify_blocks(&payload, usize::MAX, &sums),
            Err(BadBlock { block: usize::MAX })
        );
        payload[3 * CRC_BLOCK_BYTES + 5] ^= 1;
        assert_eq!(
            verify_blocks(&payload, 0, &sums),
            Err(BadBlock { block: 3 })
        );
        assert_eq!(
            verify_blocks(&payload[CRC_BLOCK_BYTES..2 * CRC_BLOCK_BYTES], 1, &sums),
            Ok(())
        );
    }

    #[test]
    fn block_sums_capacity_is_bounded() {
        let mut sums = BlockSums::new();
        for checksum in 0..CRC_BLOCKS_MAX as u64 {
            assert!(sums.push(checksum));
        }
        assert!(!sums.push(1));
        assert_eq!(sums.len(), CRC_BLOCKS_MAX);
        assert_eq!(BlockSums::try_from(&sums[..]), Ok(sums.clone()));
        assert_eq!(
            BlockSums::try_from(&[0; CRC_BLOCKS_MAX + 1][..]),
            Err(TooManyBlocks {
                blocks: CRC_BLOCKS_MAX + 1
            })
        );
        assert_eq!(
            block_sums(&vec![0; (CRC_BLOCKS_MAX + 2) * CRC_BLOCK_BYTES]).len(),
            CRC_BLOCKS_MAX
        );
        assert!(
            BlockSums::can_hold(CRC_BLOCKS_MAX * CRC_BLOCK_BYTES)
                && !BlockSums::can_hold(CRC_BLOCKS_MAX * CRC_BLOCK_BYTES + 1)
        );
        sums.clear();
        assert!(sums.is_empty());
    }
}
