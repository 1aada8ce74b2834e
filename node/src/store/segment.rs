//! A segment: one file of records, appended to from its beginning to its end, and one life of it.
//!
//! ```text
//!      0  magic "10-4segm" | 8 version u16 | 10 zero [6] | 16 life u64 | 24 order u64 | 32 floor u64 | 40 target's life u64 |
//!     48  segment bytes u32 | 52 number u32 | 56 crc64, zeros up to 4096
//!   4096  the same again
//!   8192  records, one after the other
//! ```
//!
//! A life is a random number that is never told outside: no payload can hold what looks like a record of it. `order` counts the
//! lives of the target; no record of this life has a sequence below `min_sequence`. Invariant: when a segment is recycled its two headers
//! are written and flushed one after the other, so one of them is whole at any time.

use super::fields::Fields;
use crate::disk::{AlignedBuffer, BLOCK_BYTES, Engine, Read};
use std::io::{self, ErrorKind};
use tenfour_erasure::crc64;

/// Where the first record begins.
pub const FIRST_RECORD: u32 = 2 * BLOCK_BYTES as u32;
const MAGIC: [u8; 8] = *b"10-4segm";
const VERSION: u16 = 1;
const CRC_OFFSET: usize = 56;
const FILE_PREFIX: &str = "segment-";

/// What the head of a segment says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentHeader {
    /// The life: random.
    pub generation: u64,
    /// Counts the lives of all segments of the target.
    pub order: u64,
    /// No record of this life has a lower sequence.
    pub min_sequence: u64,
    /// The life of the target, from its superblock.
    pub target_generation: u64,
    /// Length of the segment.
    pub segment_bytes: u32,
    /// The number in the file's name.
    pub number: u32,
}

/// The file's name.
pub fn file_name(number: u32) -> String {
    format!("{FILE_PREFIX}{number:08}")
}

/// The number in a file's name.
pub fn number_of(name: &str) -> Option<u32> {
    let digits = name.strip_prefix(FILE_PREFIX).filter(|digits| digits.len() == 8)?;
    // The parser of numbers would take a sign.
    digits.bytes().all(|digit| digit.is_ascii_digit()).then(|| digits.parse().ok())?
}

/// Whether the name looks like a segment's.
pub fn is_segment(name: &str) -> bool {
    name.starts_with(FILE_PREFIX)
}

impl SegmentHeader {
    /// One copy, without the padding.
    pub fn to_bytes(self) -> [u8; 64] {
        let mut body = Vec::with_capacity(64);
        body.extend_from_slice(&MAGIC);
        body.extend_from_slice(&VERSION.to_le_bytes());
        body.extend_from_slice(&[0; 6]);
        for number in [self.generation, self.order, self.min_sequence, self.target_generation] {
            body.extend_from_slice(&number.to_le_bytes());
        }
        body.extend_from_slice(&self.segment_bytes.to_le_bytes());
        body.extend_from_slice(&self.number.to_le_bytes());
        body.extend_from_slice(&crc64(&body).to_le_bytes());
        body.try_into().unwrap_or([0; 64])
    }

    /// Reads one copy; `None` when it is damaged, none, or of a version that this build does not read.
    pub fn from_bytes(block: &[u8]) -> Option<Self> {
        let (body, crc) = block.get(..64)?.split_at_checked(CRC_OFFSET)?;
        if crc64(body).to_le_bytes() != crc {
            return None;
        }
        let mut fields = Fields(body);
        let magic: [u8; 8] = fields.take()?;
        let version = u16::from_le_bytes(fields.take()?);
        fields.take::<6>()?;
        let header = Self {
            generation: u64::from_le_bytes(fields.take()?),
            order: u64::from_le_bytes(fields.take()?),
            min_sequence: u64::from_le_bytes(fields.take()?),
            target_generation: u64::from_le_bytes(fields.take()?),
            segment_bytes: u32::from_le_bytes(fields.take()?),
            number: u32::from_le_bytes(fields.take()?),
        };
        (magic == MAGIC && version == VERSION).then_some(header)
    }

    /// Writes both copies, each flushed before the next: after a crash one of them, old or new, is whole.
    pub(super) fn write<E: Engine>(&self, engine: &mut E, file: &E::File) -> io::Result<()> {
        let mut block = AlignedBuffer::zeroed(BLOCK_BYTES);
        for (dest, byte) in block.iter_mut().zip(self.to_bytes()) {
            *dest = byte;
        }
        for copy in 0..2 {
            engine.write(file, copy * BLOCK_BYTES as u64, &[&block])?;
            engine.flush(file)?;
        }
        Ok(())
    }

    /// Of each file the newer of the good copies; all are read side by side. When there is none, but one could not be read, that is the error:
    /// it may be as good as ever.
    pub(super) fn read<E: Engine>(engine: &mut E, files: &[E::File]) -> Vec<io::Result<Option<Self>>> {
        let mut blocks = AlignedBuffer::zeroed(2 * files.len() * BLOCK_BYTES);
        let copies = files.iter().flat_map(|file| [(file, 0), (file, BLOCK_BYTES as u64)]);
        let mut reads: Vec<_> = copies
            .zip(blocks.chunks_exact_mut(BLOCK_BYTES))
            .map(|((file, offset), into)| Read { file, offset, into, result: Ok(()) })
            .collect();
        engine.read(&mut reads);
        let newest = |copies: &mut [Read<'_, E::File>]| {
            let readable = copies.iter().filter(|copy| copy.result.is_ok());
            let good =
                readable.filter_map(|copy| Self::from_bytes(copy.into)).max_by_key(|header| header.order);
            let failed =
                copies.iter_mut().filter_map(|copy| std::mem::replace(&mut copy.result, Ok(())).err());
            match failed.filter(|error| error.kind() != ErrorKind::UnexpectedEof).last() {
                Some(error) if good.is_none() => Err(error),
                Some(error) => {
                    tracing::warn!(%error, "failed to read one copy of a segment header");
                    Ok(good)
                }
                None => Ok(good),
            }
        };
        reads.chunks_mut(2).map(newest).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips_and_bit_flips_are_detected() {
        let header = SegmentHeader {
            generation: 1,
            order: 2,
            min_sequence: 3,
            target_generation: 4,
            segment_bytes: 5,
            number: 6,
        };
        let bytes = header.to_bytes();
        assert_eq!(SegmentHeader::from_bytes(&bytes), Some(header));
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::from_bytes(&damaged), None, "bit {bit}");
        }
    }

    #[test]
    fn only_exact_file_names_parse() {
        assert_eq!(number_of(&file_name(42)), Some(42));
        assert_eq!(number_of("segment-42"), None);
        assert_eq!(number_of("segment-0000004x"), None);
        assert_eq!(number_of("segment-+0000042"), None);
    }
}
