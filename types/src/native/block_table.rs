//! Per-block checksums of an object that a gateway has loaded into memory. Clients read that memory
//! with one-sided RDMA, and use the checksums to validate any range.
//!
//! The checksum table has one entry per block. An entry depends on the block's data, its position
//! and a random seed. The gateway chooses the seed when it loads the object.
//!
//! The seed lets a client detect that the gateway has reused the memory for another object. The
//! client still holds the old seed, so the new data fails the check, even against the new object's
//! table.

use crc_fast::{CrcAlgorithm, Digest};
use serde::{Deserialize, Serialize};
use std::ops::Range;

const BLAKE3_ENTRY_BYTES: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BlockChecksumKind {
    /// A running CRC-64/NVME over the object, with the seed as its initial state. A block's entry
    /// is the CRC state at the end of that block, XORed with the seed.
    ///
    /// Consecutive blocks can therefore be checked in one pass. The CRC starts from the state
    /// stored for the preceding block, and must end at the state stored for the last block.
    Crc64,
    /// An entry is the first 16 bytes of a keyed BLAKE3 hash of its block.
    Blake3,
}

impl BlockChecksumKind {
    fn block_bytes(self) -> usize {
        match self {
            Self::Crc64 => 1 << 10,
            Self::Blake3 => 4 << 10,
        }
    }

    fn entry_bytes(self) -> usize {
        match self {
            Self::Crc64 => size_of::<u64>(),
            Self::Blake3 => BLAKE3_ENTRY_BYTES,
        }
    }

    /// Returns the size of the table for an object of `object_bytes` bytes.
    pub fn table_bytes(self, object_bytes: usize) -> usize {
        object_bytes.div_ceil(self.block_bytes()) * self.entry_bytes()
    }

    /// Computes the block checksums of `data` and writes them to the start of `table`.
    pub fn fill_table(self, seed: u64, data: &[u8], table: &mut [u8]) {
        let mut crc = Digest::new_with_init_state(CrcAlgorithm::Crc64Nvme, seed);
        let indexed_blocks = data.chunks(self.block_bytes()).enumerate();
        for ((index, block), entry) in
            indexed_blocks.zip(table.chunks_exact_mut(self.entry_bytes()))
        {
            match self {
                Self::Crc64 => {
                    crc.update(block);
                    entry.copy_from_slice(&(crc.get_state() ^ seed).to_le_bytes());
                }
                Self::Blake3 => entry.copy_from_slice(&blake3_entry(seed, index, block)),
            }
        }
    }
}

fn blake3_entry(seed: u64, block_index: usize, block: &[u8]) -> [u8; BLAKE3_ENTRY_BYTES] {
    let mut key = [0; 32];
    let mut entry = [0; BLAKE3_ENTRY_BYTES];
    key[..8].copy_from_slice(&seed.to_le_bytes());
    key[8..16].copy_from_slice(&(block_index as u64).to_le_bytes());
    entry.copy_from_slice(&blake3::keyed_hash(&key, block).as_bytes()[..BLAKE3_ENTRY_BYTES]);
    entry
}

pub struct BlockChecksumTable<B> {
    pub kind: BlockChecksumKind,
    pub seed: u64,
    pub object_bytes: usize,
    pub entries: B,
}

/// Incrementally checks the CRC of consecutive blocks. The data may be supplied in several calls.
pub struct CrcCheck {
    crc: Digest,
    expected_state: u64,
}

impl CrcCheck {
    #[inline]
    pub fn update(&mut self, data: &[u8]) {
        if !data.is_empty() {
            self.crc.update(data);
        }
    }

    #[inline]
    pub fn matches(&self) -> bool {
        self.crc.get_state() == self.expected_state
    }
}

impl<B: AsRef<[u8]>> BlockChecksumTable<B> {
    /// Extends a byte range within the object to block boundaries.
    pub fn align_to_blocks(&self, range: Range<usize>) -> Range<usize> {
        let block_bytes = self.kind.block_bytes();
        let end = range
            .end
            .next_multiple_of(block_bytes)
            .min(self.object_bytes);
        range.start / block_bytes * block_bytes..end
    }

    /// Starts checking the data in `byte_range`, which must be block-aligned. Returns `None` if
    /// this is not a CRC table, or if the table does not cover the range.
    pub fn start_crc_check(&self, byte_range: Range<usize>) -> Option<CrcCheck> {
        if self.kind != BlockChecksumKind::Crc64 {
            return None;
        }
        let (entries, _) = self.entries.as_ref().as_chunks();
        let state_at = |offset: usize| match offset.div_ceil(BlockChecksumKind::Crc64.block_bytes())
        {
            0 => Some(self.seed),
            block_count => Some(u64::from_le_bytes(*entries.get(block_count - 1)?) ^ self.seed),
        };
        Some(CrcCheck {
            crc: Digest::new_with_init_state(CrcAlgorithm::Crc64Nvme, state_at(byte_range.start)?),
            expected_state: state_at(byte_range.end)?,
        })
    }

    /// Whether `data` matches the object's bytes at `offset`. `data` must consist of whole blocks.
    pub fn verify(&self, offset: usize, data: &[u8]) -> bool {
        match self.kind {
            BlockChecksumKind::Crc64 => self
                .start_crc_check(offset..offset + data.len())
                .is_some_and(|mut check| {
                    check.update(data);
                    check.matches()
                }),
            BlockChecksumKind::Blake3 => {
                let (entries, _) = self.entries.as_ref().as_chunks();
                let block_bytes = self.kind.block_bytes();
                (offset / block_bytes..)
                    .zip(data.chunks(block_bytes))
                    .all(|(index, block)| {
                        entries.get(index) == Some(&blake3_entry(self.seed, index, block))
                    })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn only_the_loaded_bytes_verify(
            data in prop::collection::vec(any::<u8>(), 1..20_000),
            random_indexes: [prop::sample::Index; 3],
            kind in prop_oneof![Just(BlockChecksumKind::Crc64), Just(BlockChecksumKind::Blake3)],
            seed: u64,
        ) {
            let mut entries = vec![0; kind.table_bytes(data.len())];
            kind.fill_table(seed, &data, &mut entries);
            let table = BlockChecksumTable { kind, seed, object_bytes: data.len(), entries };
            let first = random_indexes[0].index(data.len());
            let second = random_indexes[1].index(data.len());
            let aligned_byte_range = table.align_to_blocks(first.min(second)..first.max(second) + 1);
            let mut received_bytes = data[aligned_byte_range.clone()].to_vec();
            prop_assert!(table.verify(aligned_byte_range.start, &received_bytes));

            let other_seed_table = BlockChecksumTable { seed: !seed, entries: &table.entries, kind, object_bytes: data.len() };
            prop_assert!(!other_seed_table.verify(aligned_byte_range.start, &received_bytes));
            received_bytes[random_indexes[2].index(aligned_byte_range.len())] ^= 1;
            prop_assert!(!table.verify(aligned_byte_range.start, &received_bytes));
        }
    }
}
