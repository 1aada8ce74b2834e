//! Scans a segment for records, from its start or from a checkpoint position.
//!
//! A record is valid if its stamp matches the segment's generation and its own offset, its sequence
//! is higher than those before it, its header agrees with the stamp, and its block table matches
//! the digest. In the last segment written, payloads are verified too: its last group commit may be
//! torn, and the remains must be erased, or a later rebuild, for which that segment is no longer
//! the last, would accept them as shards. An unreadable record may be intact, so it is not treated
//! as torn.
//!
//! After damage, the scan continues block by block, so bit rot in one record loses only that
//! record. A payload cannot imitate a record, since the generation is secret.
//!
//! Invariant: the scan never panics on any input, and visits each block once.

use super::record::{ShardKey, Tombstone, decode_tombstones};
use super::segment::{FIRST_RECORD_OFFSET, SegmentHeader};
use crate::disk::{AlignedBuffer, BLOCK_BYTES, Engine, read_one};
use tenfour_erasure::{crc64, verify_blocks};
use tenfour_types::record::{RECORD_BYTES_MAX, ShardHeader, Stamp, header_bytes};

/// Read size when only headers are needed.
const WINDOW_BYTES: u32 = 64 << 10;
const BLOCK_BYTES_U32: u32 = BLOCK_BYTES as u32;

/// A record found by the scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ScannedRecord {
    pub(super) offset: u32,
    pub(super) record_bytes: u32,
    pub(super) sequence: u64,
    pub(super) entry: Entry,
    /// Set for a shard whose payload could not be read for verification.
    pub(super) is_unreadable: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Entry {
    Shard(ShardHeader),
    Tombstones(Vec<Tombstone>),
    /// A shard record whose payload does not match its header.
    Torn(ShardKey),
}

pub(super) struct SegmentScanner<'a, E: Engine> {
    engine: &'a mut E,
    file: &'a E::File,
    segment: SegmentHeader,
    /// End of the file or of the segment, whichever comes first.
    end: u32,
    offset: u32,
    last_sequence: Option<u64>,
    /// A block after the last record, which may be another record, is unreadable.
    is_tail_unreadable: bool,
    /// Some block at which a record may start is unreadable.
    has_unreadable: bool,
    verify_payloads: bool,
    window: AlignedBuffer,
    window_start: u32,
    window_bytes: u32,
}

impl<'a, E: Engine> SegmentScanner<'a, E> {
    pub(super) fn new(
        engine: &'a mut E,
        file: &'a E::File,
        file_bytes: u64,
        segment: SegmentHeader,
        start_offset: u32,
        verify_payloads: bool,
    ) -> Self {
        let end = u32::try_from(file_bytes)
            .unwrap_or(u32::MAX)
            .min(segment.segment_bytes);
        let window = AlignedBuffer::zeroed(RECORD_BYTES_MAX.max(WINDOW_BYTES as usize));
        let offset = start_offset.max(FIRST_RECORD_OFFSET);
        let (window_start, window_bytes, last_sequence) = (0, 0, None);
        Self {
            engine,
            file,
            segment,
            end,
            offset,
            last_sequence,
            is_tail_unreadable: false,
            has_unreadable: false,
            verify_payloads,
            window,
            window_start,
            window_bytes,
        }
    }

    /// Returns the next record, which may be torn.
    pub(super) fn next_record(&mut self) -> Option<ScannedRecord> {
        while self
            .offset
            .checked_add(BLOCK_BYTES_U32)
            .is_some_and(|end| end <= self.end)
        {
            match self.try_record() {
                Some(record) if matches!(record.entry, Entry::Torn(_)) => {
                    self.offset += BLOCK_BYTES_U32;
                    return Some(record);
                }
                Some(record) => {
                    self.offset = record.offset + record.record_bytes;
                    self.last_sequence = Some(record.sequence);
                    self.is_tail_unreadable = false;
                    return Some(record);
                }
                None => self.offset += BLOCK_BYTES_U32,
            }
        }
        None
    }

    /// Returns whether unreadable records may follow the last one found.
    pub(super) fn is_tail_unreadable(&self) -> bool {
        self.is_tail_unreadable
    }

    /// Returns whether the scan may have skipped unreadable records.
    pub(super) fn has_unreadable(&self) -> bool {
        self.has_unreadable
    }

    /// Decodes the record at the current offset, if there is one.
    fn try_record(&mut self) -> Option<ScannedRecord> {
        let offset = self.offset;
        let Some(first_block) = self.read_range(offset, BLOCK_BYTES_U32) else {
            (self.is_tail_unreadable, self.has_unreadable) = (true, true);
            return None;
        };
        let stamp = Stamp::read(first_block, crc64).ok()?;
        let tombstones = decode_tombstones(first_block);
        let shard = ShardHeader::read(first_block, crc64)
            .ok()
            .filter(|shard| shard.read_table(first_block).is_ok());
        let is_in_order = self.last_sequence.map_or(
            stamp.sequence >= self.segment.min_sequence,
            |previous_sequence| stamp.sequence > previous_sequence,
        );
        let fits = offset
            .checked_add(stamp.record_bytes)
            .is_some_and(|end| end <= self.end);
        if stamp.segment != self.segment.generation_id
            || !stamp.belongs_at(offset)
            || !is_in_order
            || !fits
        {
            return None;
        }
        let record_bytes = stamp.record_bytes;
        let mut is_unreadable = false;
        let entry = match (tombstones, shard) {
            (Some(tombstones), _) if record_bytes == BLOCK_BYTES_U32 => {
                Entry::Tombstones(tombstones)
            }
            (_, Some(shard)) if shard.record_bytes() == record_bytes as usize => {
                let is_intact = if self.verify_payloads {
                    self.is_intact(&shard, offset)
                } else {
                    Some(true)
                };
                is_unreadable = is_intact.is_none();
                if is_intact == Some(false) {
                    Entry::Torn(ShardKey::from(&shard))
                } else {
                    Entry::Shard(shard)
                }
            }
            _ => return None,
        };
        Some(ScannedRecord {
            offset,
            record_bytes,
            sequence: stamp.sequence,
            entry,
            is_unreadable,
        })
    }

    /// Verifies a shard's payload. Returns `None` if it is unreadable.
    fn is_intact(&mut self, shard: &ShardHeader, offset: u32) -> Option<bool> {
        let record = self.read_range(offset, shard.record_bytes() as u32)?;
        let payload_bytes = shard.payload_bytes as usize;
        let start = header_bytes(payload_bytes);
        Some(
            match (
                shard.read_table(record),
                record.get(start..start + payload_bytes),
            ) {
                (Ok(block_checksums), Some(payload)) => {
                    verify_blocks(payload, 0, &block_checksums).is_ok()
                }
                _ => false,
            },
        )
    }

    /// Returns a range of the segment through the read window, or `None` if it is unreadable.
    fn read_range(&mut self, offset: u32, bytes: u32) -> Option<&[u8]> {
        let is_in_window =
            offset >= self.window_start && offset + bytes <= self.window_start + self.window_bytes;
        if !is_in_window {
            let read_bytes = if self.verify_payloads {
                self.window.len() as u32
            } else {
                WINDOW_BYTES
            };
            let max_bytes = (self.end - offset) / BLOCK_BYTES_U32 * BLOCK_BYTES_U32;
            let read_bytes = read_bytes.max(bytes).min(max_bytes);
            self.load_window(offset, read_bytes)
                .or_else(|| self.load_window(offset, bytes))?;
        }
        let start = (offset - self.window_start) as usize;
        self.window.get(start..start + bytes as usize)
    }

    fn load_window(&mut self, offset: u32, bytes: u32) -> Option<()> {
        self.window_bytes = 0;
        let buffer = self.window.get_mut(..bytes as usize)?;
        match read_one(self.engine, self.file, u64::from(offset), buffer) {
            Ok(()) => {
                (self.window_start, self.window_bytes) = (offset, bytes);
                Some(())
            }
            Err(error) => {
                let segment = self.segment.number;
                tracing::warn!(segment, offset, bytes, %error, "failed to read part of a segment");
                None
            }
        }
    }
}
