//! Scans a segment for records, from its start or from a checkpoint position.
//!
//! Each record starts with a *stamp*, which holds the record's offset, length and sequence number.
//! The stamp also holds the segment's generation id, which changes whenever the segment file is
//! reused. A record is valid if:
//!
//! - its stamp matches the segment's generation id and the record's offset,
//! - its sequence number is higher than those of the preceding records,
//! - its header agrees with the stamp, and
//! - its table of block checksums matches the shard's digest.
//!
//! In the last segment written, payloads are verified too, because a crash may have left records
//! partly written (torn). Recovery must erase torn records. Otherwise a later index rebuild would
//! accept them, since it does not verify the payloads in older segments.
//!
//! An unreadable record may be intact, so it is not treated as torn.
//!
//! After a damaged record, the scan searches block by block for the next valid one. Bit rot in one
//! record therefore loses only that record. Object data cannot be mistaken for a record, because
//! clients cannot know the segment's random generation id.
//!
//! Invariant: the scan never panics on any input, and visits each block once.

use super::record::{ShardKey, Tombstone, decode_tombstones};
use super::segment::{FIRST_RECORD_OFFSET, SegmentHeader};
use crate::disk::{AlignedBuffer, BLOCK_BYTES, IoEngine, read_one_range};
use tenfour_erasure::{crc64, verify_blocks};
use tenfour_types::record::{RECORD_BYTES_MAX, RecordStamp, ShardHeader, payload_offset_bytes};

/// Size of the read-ahead window when only record headers are needed.
const HEADER_WINDOW_BYTES: u32 = 64 << 10;
const BLOCK_BYTES_U32: u32 = BLOCK_BYTES as u32;

/// A record found by the scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ScannedRecord {
    pub(super) offset: u32,
    pub(super) record_bytes: u32,
    pub(super) sequence: u64,
    pub(super) content: RecordContent,
    /// Set for a shard whose payload could not be read for verification.
    pub(super) is_unreadable: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum RecordContent {
    Shard(ShardHeader),
    Tombstones(Vec<Tombstone>),
    /// A shard record whose payload does not match its checksums.
    Torn(ShardKey),
}

pub(super) struct SegmentScanner<'a, E: IoEngine> {
    engine: &'a mut E,
    file: &'a E::File,
    segment_header: SegmentHeader,
    /// End of the file or of the segment, whichever comes first.
    end_offset: u32,
    scan_offset: u32,
    last_sequence: Option<u64>,
    /// Whether a block after the last record found is unreadable. That block may hold another
    /// record.
    is_tail_unreadable: bool,
    /// Whether the scan failed to read a block that might be the start of a record.
    has_unreadable_blocks: bool,
    verify_payloads: bool,
    window_buffer: AlignedBuffer,
    window_start: u32,
    window_bytes: u32,
}

impl<'a, E: IoEngine> SegmentScanner<'a, E> {
    pub(super) fn new(
        engine: &'a mut E,
        file: &'a E::File,
        file_bytes: u64,
        segment_header: SegmentHeader,
        start_offset: u32,
        verify_payloads: bool,
    ) -> Self {
        let end_offset = u32::try_from(file_bytes)
            .unwrap_or(u32::MAX)
            .min(segment_header.segment_bytes);
        let window_buffer =
            AlignedBuffer::zeroed(RECORD_BYTES_MAX.max(HEADER_WINDOW_BYTES as usize));
        let scan_offset = start_offset.max(FIRST_RECORD_OFFSET);
        let window_start = 0;
        let window_bytes = 0;
        let last_sequence = None;
        Self {
            engine,
            file,
            segment_header,
            end_offset,
            scan_offset,
            last_sequence,
            is_tail_unreadable: false,
            has_unreadable_blocks: false,
            verify_payloads,
            window_buffer,
            window_start,
            window_bytes,
        }
    }

    /// Returns the next record, which may be torn.
    pub(super) fn next_record(&mut self) -> Option<ScannedRecord> {
        while self
            .scan_offset
            .checked_add(BLOCK_BYTES_U32)
            .is_some_and(|end| end <= self.end_offset)
        {
            match self.try_decode_record() {
                Some(record) if matches!(record.content, RecordContent::Torn(_)) => {
                    self.scan_offset += BLOCK_BYTES_U32;
                    return Some(record);
                }
                Some(record) => {
                    self.scan_offset = record.offset + record.record_bytes;
                    self.last_sequence = Some(record.sequence);
                    self.is_tail_unreadable = false;
                    return Some(record);
                }
                None => self.scan_offset += BLOCK_BYTES_U32,
            }
        }
        None
    }

    /// Returns whether unreadable records may follow the last one found.
    pub(super) fn is_tail_unreadable(&self) -> bool {
        self.is_tail_unreadable
    }

    /// Returns whether the scan may have skipped unreadable records.
    pub(super) fn has_unreadable_blocks(&self) -> bool {
        self.has_unreadable_blocks
    }

    /// Decodes the record at the current offset, if there is one.
    fn try_decode_record(&mut self) -> Option<ScannedRecord> {
        let scan_offset = self.scan_offset;
        let Some(first_block) = self.read_range(scan_offset, BLOCK_BYTES_U32) else {
            (self.is_tail_unreadable, self.has_unreadable_blocks) = (true, true);
            return None;
        };
        let stamp = RecordStamp::read(first_block, crc64).ok()?;
        let tombstones = decode_tombstones(first_block);
        let shard_header = ShardHeader::read(first_block, crc64)
            .ok()
            .filter(|header| header.read_block_crcs(first_block).is_ok());
        let is_in_order = self.last_sequence.map_or(
            stamp.sequence_number >= self.segment_header.min_sequence,
            |previous_sequence| stamp.sequence_number > previous_sequence,
        );
        let fits_in_segment = scan_offset
            .checked_add(stamp.record_bytes)
            .is_some_and(|end| end <= self.end_offset);
        if stamp.segment_generation != self.segment_header.generation_id
            || !stamp.matches_offset(scan_offset)
            || !is_in_order
            || !fits_in_segment
        {
            return None;
        }
        let record_bytes = stamp.record_bytes;
        let mut is_unreadable = false;
        let content = match (tombstones, shard_header) {
            (Some(tombstones), _) if record_bytes == BLOCK_BYTES_U32 => {
                RecordContent::Tombstones(tombstones)
            }
            (_, Some(shard_header)) if shard_header.record_bytes() == record_bytes as usize => {
                let is_intact = if self.verify_payloads {
                    self.verify_payload(&shard_header, scan_offset)
                } else {
                    Some(true)
                };
                is_unreadable = is_intact.is_none();
                if is_intact == Some(false) {
                    RecordContent::Torn(ShardKey::from(&shard_header))
                } else {
                    RecordContent::Shard(shard_header)
                }
            }
            _ => return None,
        };
        Some(ScannedRecord {
            offset: scan_offset,
            record_bytes,
            sequence: stamp.sequence_number,
            content,
            is_unreadable,
        })
    }

    /// Returns whether a shard's payload matches its checksums, or `None` if the payload is
    /// unreadable.
    fn verify_payload(&mut self, shard_header: &ShardHeader, offset: u32) -> Option<bool> {
        let encoded_record = self.read_range(offset, shard_header.record_bytes() as u32)?;
        let payload_bytes = shard_header.payload_bytes as usize;
        let payload_offset = payload_offset_bytes(payload_bytes);
        Some(
            match (
                shard_header.read_block_crcs(encoded_record),
                encoded_record.get(payload_offset..payload_offset + payload_bytes),
            ) {
                (Ok(block_checksums), Some(payload)) => {
                    verify_blocks(payload, 0, &block_checksums).is_ok()
                }
                _ => false,
            },
        )
    }

    /// Returns a range of the segment, or `None` if it is unreadable. Reads ahead into
    /// `window_buffer`, which then serves later calls.
    fn read_range(&mut self, offset: u32, length: u32) -> Option<&[u8]> {
        let is_in_window =
            offset >= self.window_start && offset + length <= self.window_start + self.window_bytes;
        if !is_in_window {
            let preferred_read_bytes = if self.verify_payloads {
                self.window_buffer.len() as u32
            } else {
                HEADER_WINDOW_BYTES
            };
            let remaining_bytes = (self.end_offset - offset) / BLOCK_BYTES_U32 * BLOCK_BYTES_U32;
            let read_bytes = preferred_read_bytes.max(length).min(remaining_bytes);
            self.load_window(offset, read_bytes)
                .or_else(|| self.load_window(offset, length))?;
        }
        let offset_in_window = (offset - self.window_start) as usize;
        self.window_buffer
            .get(offset_in_window..offset_in_window + length as usize)
    }

    fn load_window(&mut self, offset: u32, length: u32) -> Option<()> {
        self.window_bytes = 0;
        let buffer = self.window_buffer.get_mut(..length as usize)?;
        match read_one_range(self.engine, self.file, u64::from(offset), buffer) {
            Ok(()) => {
                (self.window_start, self.window_bytes) = (offset, length);
                Some(())
            }
            Err(error) => {
                let segment = self.segment_header.number;
                tracing::warn!(segment, offset, bytes = length, %error, "failed to read part of a segment file while scanning it for shards");
                None
            }
        }
    }
}
