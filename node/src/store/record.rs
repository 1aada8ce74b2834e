//! The two kinds of record in a segment file: shard records and tombstones. The format of shard
//! records is defined in `tenfour_types::record`. They are verified before they are written.
//!
//! Every record starts with a *stamp*, which holds the segment's generation id and the record's
//! sequence number. A segment file gets a new generation id each time it is recycled.
//!
//! ```text
//! a tombstone record, 4096 bytes
//!      0  stamp, as in every record
//!     64  magic "10-4gone" | 72 version u16 | 74 entries u16 | 76 zero [4] | 80 0xff (no shard has that index) | 81 zero [7] |
//!         88 crc64 of the entries | 96 zero [24] | 120 crc64 of bytes 64..120
//!    128  entries of 56 bytes: stripe [16] | index u8 | zero [7] | digest [16] | copy's segment generation u64 | copy's sequence u64
//! ```
//!
//! A tombstone identifies the copy that it deletes by generation id and sequence number. It
//! therefore cannot delete a later copy of the same shard. It can be dropped once the copy's
//! segment has been recycled.
//!
//! Invariant: in a [`VerifiedRecord`], the header, the checksum table and the payload are
//! consistent with each other.

use super::fields::FieldReader;
use crate::disk::{AlignedBuffer, BLOCK_BYTES};
use std::ops::DerefMut;
use tenfour_erasure::{crc64, verify_blocks};
use tenfour_types::record::{BLOCK_TABLE_OFFSET, RecordStamp, ShardHeader, payload_offset_bytes};
use tenfour_types::shard_service::ShardError;
pub use tenfour_types::shard_service::ShardKey;
use tenfour_types::{Digest, ShardIndex, StripeId, invariant};

/// Block-aligned memory from which a record can be written directly, such as a pool buffer.
pub trait RecordMemory: DerefMut<Target = [u8]> + Send + 'static {}
impl<M: DerefMut<Target = [u8]> + Send + 'static> RecordMemory for M {}

/// A verified shard record in memory, with zeroed padding. `write_stamp` must be called
/// before the record is written to disk.
pub struct VerifiedRecord<M> {
    memory: M,
    header: ShardHeader,
}

impl<M: RecordMemory> VerifiedRecord<M> {
    /// Verifies the record at the start of `memory`. `received_bytes` is the number of bytes
    /// received, which may include the record's padding. The caller must have exclusive access to
    /// the memory.
    pub fn verify(mut memory: M, received_bytes: usize) -> Result<Self, (M, ShardError)> {
        match verify_record(&memory, received_bytes) {
            Ok(header) => {
                zero_padding(&header, &mut memory);
                Ok(Self { memory, header })
            }
            Err(error) => Err((memory, error)),
        }
    }

    /// Builds a record around a payload that is already in `memory`, after the space for the
    /// header. Returns `None` if the lengths are inconsistent.
    ///
    /// The caller must have verified the payload against `block_checksums`, and derived the
    /// header's digest from those checksums. This function checks neither.
    pub(crate) fn from_verified_payload(
        mut memory: M,
        header: ShardHeader,
        block_checksums: &[u64],
    ) -> Option<Self> {
        if memory.len() < header.record_bytes() {
            return None;
        }
        let header_buffer =
            memory.get_mut(..payload_offset_bytes(header.payload_bytes as usize))?;
        if !header.write(block_checksums, crc64, header_buffer) {
            return None;
        }
        zero_padding(&header, &mut memory);
        Some(Self { memory, header })
    }

    pub fn header(&self) -> &ShardHeader {
        &self.header
    }

    pub(super) fn key(&self) -> ShardKey {
        ShardKey::from(&self.header)
    }

    /// Writes the stamp into the record's memory. Returns false if it does not fit, in which case
    /// the record must not be written to disk.
    pub(super) fn write_stamp(&mut self, stamp: RecordStamp) -> bool {
        invariant!(
            stamp.record_bytes as usize == self.header.record_bytes(),
            "a stamp must give its record's length, by which recovery finds the next record"
        );
        stamp.write(crc64, &mut self.memory)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        self.memory
            .get(..self.header.record_bytes())
            .unwrap_or_default()
    }

    pub fn into_memory(self) -> M {
        self.memory
    }
}

fn payload_end_in_record(header: &ShardHeader) -> usize {
    payload_offset_bytes(header.payload_bytes as usize) + header.payload_bytes as usize
}

fn zero_padding(header: &ShardHeader, memory: &mut [u8]) {
    if let Some(padding) = memory.get_mut(payload_end_in_record(header)..header.record_bytes()) {
        padding.fill(0);
    }
}

fn verify_record(memory: &[u8], received_bytes: usize) -> Result<ShardHeader, ShardError> {
    let record = memory.get(..received_bytes).ok_or(ShardError::Malformed)?;
    let header = ShardHeader::read(record, crc64).map_err(|_| ShardError::Malformed)?;
    let payload_end_offset = payload_end_in_record(&header);
    if (received_bytes != payload_end_offset && received_bytes != header.record_bytes())
        || memory.len() < header.record_bytes()
    {
        return Err(ShardError::Malformed);
    }
    let block_checksums = header
        .read_block_crcs(record)
        .map_err(|_| ShardError::ChecksumMismatch)?;
    let payload = record
        .get(payload_offset_bytes(header.payload_bytes as usize)..payload_end_offset)
        .ok_or(ShardError::Malformed)?;
    verify_blocks(payload, 0, &block_checksums).map_err(|_| ShardError::ChecksumMismatch)?;
    Ok(header)
}

/// Marks one stored copy of a shard as deleted. The segment generation id and the sequence number
/// identify the record that holds the copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tombstone {
    pub key: ShardKey,
    pub segment_generation_id: u64,
    pub sequence: u64,
}

const TOMBSTONE_MAGIC: [u8; 8] = *b"10-4gone";
const TOMBSTONE_FORMAT_VERSION: u16 = 1;
const TOMBSTONE_HEADER_RANGE: std::ops::Range<usize> = 64..BLOCK_TABLE_OFFSET;
const TOMBSTONE_ENTRY_BYTES: usize = 56;
/// Maximum number of entries per tombstone record.
pub const TOMBSTONES_PER_RECORD_MAX: usize =
    (BLOCK_BYTES - BLOCK_TABLE_OFFSET) / TOMBSTONE_ENTRY_BYTES;

impl Tombstone {
    fn to_bytes(self) -> [u8; TOMBSTONE_ENTRY_BYTES] {
        let mut entry = Vec::with_capacity(TOMBSTONE_ENTRY_BYTES);
        entry.extend_from_slice(&self.key.stripe.to_bytes());
        entry.extend_from_slice(&[u8::from(self.key.index), 0, 0, 0, 0, 0, 0, 0]);
        entry.extend_from_slice(&self.key.digest.0);
        entry.extend_from_slice(&self.segment_generation_id.to_le_bytes());
        entry.extend_from_slice(&self.sequence.to_le_bytes());
        entry.try_into().unwrap_or([0; TOMBSTONE_ENTRY_BYTES])
    }

    fn from_bytes(entry: &[u8]) -> Option<Self> {
        let mut reader = FieldReader(entry);
        let stripe = StripeId::from_bytes(reader.read_array()?);
        let [index, ..] = reader.read_array::<8>()?;
        let key = ShardKey {
            stripe,
            index: ShardIndex::new(usize::from(index))?,
            digest: Digest(reader.read_array()?),
        };
        let segment_generation_id = u64::from_le_bytes(reader.read_array()?);
        let sequence = u64::from_le_bytes(reader.read_array()?);
        Some(Self {
            key,
            segment_generation_id,
            sequence,
        })
    }
}

/// Encodes a tombstone record, without its stamp. Entries beyond [`TOMBSTONES_PER_RECORD_MAX`] are
/// ignored.
pub fn encode_tombstones(tombstones: &[Tombstone]) -> AlignedBuffer {
    let mut block = AlignedBuffer::zeroed(BLOCK_BYTES);
    let tombstones = tombstones
        .get(..TOMBSTONES_PER_RECORD_MAX)
        .unwrap_or(tombstones);
    let encoded_entries: Vec<u8> = tombstones
        .iter()
        .flat_map(|tombstone| tombstone.to_bytes())
        .collect();
    let mut header_bytes = Vec::with_capacity(64);
    header_bytes.extend_from_slice(&TOMBSTONE_MAGIC);
    header_bytes.extend_from_slice(&TOMBSTONE_FORMAT_VERSION.to_le_bytes());
    header_bytes.extend_from_slice(&(tombstones.len() as u16).to_le_bytes());
    header_bytes.extend_from_slice(&[0, 0, 0, 0, 0xff, 0, 0, 0, 0, 0, 0, 0]);
    header_bytes.extend_from_slice(&crc64(&encoded_entries).to_le_bytes());
    header_bytes.extend_from_slice(&[0; 24]);
    header_bytes.extend_from_slice(&crc64(&header_bytes).to_le_bytes());
    for (dest, byte) in block
        .iter_mut()
        .skip(TOMBSTONE_HEADER_RANGE.start)
        .zip(header_bytes.into_iter().chain(encoded_entries))
    {
        *dest = byte;
    }
    block
}

/// Decodes a tombstone record. Returns `None` if `record` is not a valid tombstone record.
pub fn decode_tombstones(record: &[u8]) -> Option<Vec<Tombstone>> {
    let (header_bytes, header_crc) = record.get(TOMBSTONE_HEADER_RANGE)?.split_at_checked(56)?;
    if crc64(header_bytes).to_le_bytes() != header_crc {
        return None;
    }
    let mut reader = FieldReader(header_bytes);
    let magic: [u8; 8] = reader.read_array()?;
    let format_version = u16::from_le_bytes(reader.read_array()?);
    let entry_count = usize::from(u16::from_le_bytes(reader.read_array()?));
    reader.read_array::<12>()?;
    let entries_crc = u64::from_le_bytes(reader.read_array()?);
    let encoded_entries = record.get(
        BLOCK_TABLE_OFFSET
            ..BLOCK_TABLE_OFFSET.checked_add(entry_count.checked_mul(TOMBSTONE_ENTRY_BYTES)?)?,
    )?;
    if (magic, format_version) != (TOMBSTONE_MAGIC, TOMBSTONE_FORMAT_VERSION)
        || crc64(encoded_entries) != entries_crc
    {
        return None;
    }
    encoded_entries
        .chunks(TOMBSTONE_ENTRY_BYTES)
        .map(Tombstone::from_bytes)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tenfour_erasure::block_sums;
    use tenfour_types::limits::SHARD_ALIGN_BYTES;
    use tenfour_types::record::{record_bytes, shard_digest};
    use tenfour_types::{DiskId, Epoch, LeaseId, MetaGroupId};

    fn sample_tombstone(seed: u64) -> Tombstone {
        let stripe = StripeId {
            meta_group: MetaGroupId(1),
            lease: LeaseId(2),
            counter: seed,
        };
        let index = ShardIndex::new((seed % 14) as usize).unwrap();
        let key = ShardKey {
            stripe,
            index,
            digest: Digest([seed as u8; 16]),
        };
        Tombstone {
            key,
            segment_generation_id: seed * 3,
            sequence: seed * 5,
        }
    }

    proptest! {
        #[test]
        fn tombstones_round_trip_and_bit_flips_are_detected(count in 0..=TOMBSTONES_PER_RECORD_MAX, position: usize, bit in 0..8u32) {
            let entries: Vec<_> = (0..count as u64).map(sample_tombstone).collect();
            let mut block = encode_tombstones(&entries);
            prop_assert_eq!(decode_tombstones(&block), Some(entries));
            prop_assert!(ShardHeader::read(&block, crc64).is_err(), "a tombstone must not decode as a shard");
            let flip_offset = 64 + position % (64 + count * TOMBSTONE_ENTRY_BYTES);
            block[flip_offset] ^= 1 << bit;
            prop_assert_eq!(decode_tombstones(&block), None);
        }

        #[test]
        fn record_built_from_verified_payload_passes_verification(alignment_units in 1usize..3000) {
            let bytes = alignment_units * SHARD_ALIGN_BYTES;
            let start = payload_offset_bytes(bytes);
            let mut memory = vec![0xaa; record_bytes(bytes)];
            memory[start..start + bytes].iter_mut().zip(1u8..=251).for_each(|(byte, value)| *byte = value);
            let sums = block_sums(&memory[start..start + bytes]).to_vec();
            let stripe = sample_tombstone(7).key.stripe;
            let index = ShardIndex::new(3).unwrap();
            let digest = shard_digest(stripe, index, bytes as u32, &sums);
            let epoch = Epoch(9);
            let disk_id = DiskId(5);
            let header = ShardHeader { stripe, index, payload_bytes: bytes as u32, epoch, disk: disk_id, digest };
            prop_assert!(VerifiedRecord::from_verified_payload(vec![0; record_bytes(bytes) - 1], header, &sums).is_none());
            prop_assert!(VerifiedRecord::from_verified_payload(memory.clone(), header, &sums[1..]).is_none());
            let record_from_payload = VerifiedRecord::from_verified_payload(memory, header, &sums).unwrap();
            let copy = record_from_payload.bytes().to_vec();
            let Ok(verified_record) = VerifiedRecord::verify(copy, start + bytes) else { panic!("the record failed verification") };
            prop_assert_eq!((verified_record.header(), verified_record.bytes()), (record_from_payload.header(), record_from_payload.bytes()));
        }

        #[test]
        fn decoders_never_panic_on_arbitrary_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..5000), claimed_bytes: usize) {
            let _ = decode_tombstones(&bytes);
            let _ = VerifiedRecord::verify(bytes, claimed_bytes % 6000);
        }
    }
}
