//! Segment files and their headers. A segment is filled sequentially with records, and starts a new
//! generation each time its file is reused.
//!
//! ```text
//!      0  magic "10-4segm" | 8 version u16 | 10 zero [6] | 16 generation id u64 |
//!     24  order u64 | 32 min sequence u64 | 40 format id u64 |
//!     48  segment bytes u32 | 52 number u32 | 56 crc64, zeros up to 4096
//!   4096  a second copy
//!   8192  records, back to back
//! ```
//!
//! The generation id is random and never disclosed, so object data cannot be mistaken for a record
//! of this segment.
//!
//! Invariant: when a segment is recycled, the two copies of its header are written and flushed in
//! turn, so one of them is always intact.

use super::fields::FieldReader;
use crate::disk::{AlignedBuffer, BLOCK_BYTES, IoEngine, Read};
use std::io::{self, ErrorKind};
use tenfour_erasure::crc64;

/// Offset of the first record.
pub const FIRST_RECORD_OFFSET: u32 = 2 * BLOCK_BYTES as u32;
const MAGIC: [u8; 8] = *b"10-4segm";
const FORMAT_VERSION: u16 = 1;
const CRC_OFFSET: usize = 56;
const FILE_PREFIX: &str = "segment-";

/// The header of a segment file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentHeader {
    /// Random id of this generation, that is, of this use of the segment file.
    pub generation_id: u64,
    /// This generation's position in the disk's log. It comes from a per-disk counter that is
    /// incremented whenever a segment is created or recycled.
    pub order: u64,
    /// Lower bound for the sequence numbers of this generation's records.
    pub min_sequence: u64,
    /// The random id in the disk's superblock, which ties the segment to that disk.
    pub format_id: u64,
    pub segment_bytes: u32,
    /// The number in the file name.
    pub number: u32,
}

pub fn segment_file_name(segment_number: u32) -> String {
    format!("{FILE_PREFIX}{segment_number:08}")
}

/// Parses the segment number from a file name.
pub fn parse_segment_number(name: &str) -> Option<u32> {
    let digits = name
        .strip_prefix(FILE_PREFIX)
        .filter(|digits| digits.len() == 8)?;
    // `parse` alone would accept a sign.
    digits
        .bytes()
        .all(|digit| digit.is_ascii_digit())
        .then(|| digits.parse().ok())?
}

pub fn has_segment_prefix(name: &str) -> bool {
    name.starts_with(FILE_PREFIX)
}

impl SegmentHeader {
    /// Encodes one copy of the header, without padding.
    pub fn to_bytes(self) -> [u8; 64] {
        let mut body = Vec::with_capacity(64);
        body.extend_from_slice(&MAGIC);
        body.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        body.extend_from_slice(&[0; 6]);
        for field in [
            self.generation_id,
            self.order,
            self.min_sequence,
            self.format_id,
        ] {
            body.extend_from_slice(&field.to_le_bytes());
        }
        body.extend_from_slice(&self.segment_bytes.to_le_bytes());
        body.extend_from_slice(&self.number.to_le_bytes());
        body.extend_from_slice(&crc64(&body).to_le_bytes());
        body.try_into().unwrap_or([0; 64])
    }

    /// Decodes one of the header's two copies. Returns `None` if it is damaged, is not a segment
    /// header, or has an unsupported format version.
    pub fn from_bytes(block: &[u8]) -> Option<Self> {
        let (body, crc) = block.get(..64)?.split_at_checked(CRC_OFFSET)?;
        if crc64(body).to_le_bytes() != crc {
            return None;
        }
        let mut reader = FieldReader(body);
        let magic: [u8; 8] = reader.read_array()?;
        let version = u16::from_le_bytes(reader.read_array()?);
        reader.read_array::<6>()?;
        let header = Self {
            generation_id: u64::from_le_bytes(reader.read_array()?),
            order: u64::from_le_bytes(reader.read_array()?),
            min_sequence: u64::from_le_bytes(reader.read_array()?),
            format_id: u64::from_le_bytes(reader.read_array()?),
            segment_bytes: u32::from_le_bytes(reader.read_array()?),
            number: u32::from_le_bytes(reader.read_array()?),
        };
        (magic == MAGIC && version == FORMAT_VERSION).then_some(header)
    }

    /// Writes and flushes the header's two copies in turn. A crash therefore leaves at least one
    /// copy intact, with either the old or the new header.
    pub(super) fn write<E: IoEngine>(&self, engine: &mut E, file: &E::File) -> io::Result<()> {
        let mut block = AlignedBuffer::zeroed(BLOCK_BYTES);
        for (dest, byte) in block.iter_mut().zip(self.to_bytes()) {
            *dest = byte;
        }
        for copy_index in 0..2 {
            engine.write(file, copy_index * BLOCK_BYTES as u64, &[&block])?;
            engine.flush(file)?;
        }
        Ok(())
    }

    /// Reads the files' headers concurrently, and returns the newer valid copy for each file.
    ///
    /// If both copies were read and neither is valid, the file's result is `Ok(None)`. If no valid
    /// copy was found but a read failed, the result is that error, because the unread copy may be
    /// intact.
    pub(super) fn read_from_files<E: IoEngine>(
        engine: &mut E,
        files: &[E::File],
    ) -> Vec<io::Result<Option<Self>>> {
        let mut blocks = AlignedBuffer::zeroed(2 * files.len() * BLOCK_BYTES);
        let copy_locations = files
            .iter()
            .flat_map(|file| [(file, 0), (file, BLOCK_BYTES as u64)]);
        let mut reads: Vec<_> = copy_locations
            .zip(blocks.chunks_exact_mut(BLOCK_BYTES))
            .map(|((file, offset), buffer)| Read {
                file,
                offset,
                buffer,
                result: Ok(()),
            })
            .collect();
        engine.read(&mut reads);
        let select_newest_header = |copy_reads: &mut [Read<'_, E::File>]| {
            let successful_reads = copy_reads.iter().filter(|read| read.result.is_ok());
            let newest_valid_header = successful_reads
                .filter_map(|read| Self::from_bytes(read.buffer))
                .max_by_key(|header| header.order);
            let read_errors = copy_reads
                .iter_mut()
                .filter_map(|read| std::mem::replace(&mut read.result, Ok(())).err());
            match read_errors
                .filter(|error| error.kind() != ErrorKind::UnexpectedEof)
                .last()
            {
                Some(error) if newest_valid_header.is_none() => Err(error),
                Some(error) => {
                    tracing::warn!(%error, "failed to read one copy of a segment header");
                    Ok(newest_valid_header)
                }
                None => Ok(newest_valid_header),
            }
        };
        reads.chunks_mut(2).map(select_newest_header).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips_and_bit_flips_are_detected() {
        let header = SegmentHeader {
            generation_id: 1,
            order: 2,
            min_sequence: 3,
            format_id: 4,
            segment_bytes: 5,
            number: 6,
        };
        let bytes = header.to_bytes();
        assert_eq!(SegmentHeader::from_bytes(&bytes), Some(header));
        for bit in 0..bytes.len() * 8 {
            let mut damaged_bytes = bytes;
            damaged_bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::from_bytes(&damaged_bytes), None, "bit {bit}");
        }
    }

    #[test]
    fn only_exact_file_names_parse() {
        assert_eq!(parse_segment_number(&segment_file_name(42)), Some(42));
        assert_eq!(parse_segment_number("segment-42"), None);
        assert_eq!(parse_segment_number("segment-0000004x"), None);
        assert_eq!(parse_segment_number("segment-+0000042"), None);
    }
}
