//! The shard record: the layout of a shard on disk. A record has the same layout in a staging slot,
//! the node's buffer for receiving one shard.
//!
//! ```text
//!      0  stamp, 64 bytes, written by the node that stores it
//!         0 magic "10-4" | 4 version u16 | 6 zero u16 | 8 segment u64 | 16 sequence u64 | 24 record bytes u32 | 28 offset u32 | 32 zero [24] |
//!         56 crc64
//!     64  header, 64 bytes, written by the stripe's encoder
//!         0 stripe id [16] | 16 index u8 | 17 version u8 | 18 zero u16 | 20 payload bytes u32 | 24 epoch u64 | 32 target u32 |
//!         36 zero u32 | 40 digest [16] | 56 crc64
//!    128  block table, 8 bytes for each CRC_BLOCK_BYTES of payload: CRC-64/NVME, little-endian
//!         zeros up to a multiple of 64
//!      H  payload, a multiple of 64 bytes
//!         zeros up to a multiple of RECORD_ALIGN_BYTES
//! ```
//!
//! Each field is preceded by its byte offset. `H` is the payload offset, `segment` is the segment's
//! generation, and `target` is the disk id. All numbers are little-endian. Each `crc64` is the
//! CRC-64/NVME of the 56 bytes before it.
//!
//! The gateway leaves the stamp zeroed, and sends header, block table and payload in one RDMA
//! WRITE. The node revokes the gateway's write access to the staging slot, verifies the record and
//! fills in the stamp. It then appends the record to a segment, which is a data file on the disk.
//!
//! The digest covers only the stripe id, shard index, payload length and block table, so it stays
//! the same when a shard is copied to another disk. The header names the intended disk, and the
//! stamp names the position on that disk. A reader checks both to detect misdirected writes and
//! stale records.

use crate::codec::{DecodeError, FieldReader};
use crate::limits::{
    CRC_BLOCK_BYTES, CRC_BLOCKS_MAX, RECORD_ALIGN_BYTES, SHARD_ALIGN_BYTES, SHARD_BYTES_MAX,
};
use crate::shard::ShardKey;
use crate::{Digest, DiskId, Epoch, ShardIndex, StripeId};

/// Length of the [`RecordStamp`], which the storing node writes at the start of a record.
pub const STAMP_BYTES: usize = 64;
/// Offset of the block table, which holds one CRC for each block of the payload.
pub const BLOCK_TABLE_OFFSET: usize = 128;
/// Maximum size of a record.
pub const RECORD_BYTES_MAX: usize = record_bytes(SHARD_BYTES_MAX);

const STAMP_MAGIC: [u8; 4] = *b"10-4";
const FORMAT_VERSION: u8 = 1;
const CRC_OFFSET: usize = 56;
const DIGEST_KEY_DERIVATION_CONTEXT: &str = "tenfour 2026 shard digest v1";

/// Returns the payload's offset in a record. The payload follows the stamp, header, block table and
/// padding.
pub const fn payload_offset_bytes(payload_bytes: usize) -> usize {
    (BLOCK_TABLE_OFFSET + 8 * payload_bytes.div_ceil(CRC_BLOCK_BYTES))
        .next_multiple_of(SHARD_ALIGN_BYTES)
}

/// Returns the size of a whole record on disk.
pub const fn record_bytes(payload_bytes: usize) -> usize {
    (payload_offset_bytes(payload_bytes) + payload_bytes).next_multiple_of(RECORD_ALIGN_BYTES)
}

/// Identifies the shard in a record. The gateway or node that erasure-codes the stripe writes the
/// header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardHeader {
    pub stripe: StripeId,
    pub index: ShardIndex,
    pub payload_bytes: u32,
    /// The epoch of the cluster map from which `disk` was chosen.
    pub epoch: Epoch,
    /// The disk on which this record is meant to be stored.
    pub disk: DiskId,
    /// [`shard_digest`] of the stripe id, shard index, payload length and block CRCs.
    pub digest: Digest,
}

/// The first 64 bytes of a shard record, which hold its position on disk. The node fills them in
/// when it appends the record to a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordStamp {
    /// The generation of the segment that holds the record. A segment file gets a new generation
    /// each time it is reused, so that its old records can be recognized as stale.
    pub segment_generation: u64,
    /// Increases with each record written to the disk, across all segments.
    pub sequence_number: u64,
    /// Length of the whole record.
    pub record_bytes: u32,
    /// Offset of the record in its segment.
    pub offset: u32,
}

/// Computes the digest that identifies a shard, over its stripe, index, payload length and block
/// CRCs.
pub fn shard_digest(
    stripe: StripeId,
    index: ShardIndex,
    payload_bytes: u32,
    block_crcs: &[u64],
) -> Digest {
    let mut hasher = blake3::Hasher::new_derive_key(DIGEST_KEY_DERIVATION_CONTEXT);
    hasher.update(&stripe.to_bytes());
    hasher.update(&[u8::from(index)]);
    hasher.update(&payload_bytes.to_le_bytes());
    for crc in block_crcs {
        hasher.update(&crc.to_le_bytes());
    }
    Digest::finalize(&hasher)
}

impl From<&ShardHeader> for ShardKey {
    fn from(header: &ShardHeader) -> Self {
        Self {
            stripe: header.stripe,
            index: header.index,
            digest: header.digest,
        }
    }
}

impl ShardHeader {
    /// Writes a zeroed stamp, the header and the block table into `out`, which must be exactly
    /// [`payload_offset_bytes`] long.
    ///
    /// `compute_crc64` must compute CRC-64/NVME. Returns `false` if the length of `out` or
    /// `block_crcs` does not match the payload length. The contents of `out` are then unspecified.
    #[must_use]
    pub fn write(
        &self,
        block_crcs: &[u64],
        compute_crc64: impl Fn(&[u8]) -> u64,
        out: &mut [u8],
    ) -> bool {
        let payload_len = self.payload_bytes as usize;
        if out.len() != payload_offset_bytes(payload_len)
            || block_crcs.len() != payload_len.div_ceil(CRC_BLOCK_BYTES)
        {
            return false;
        }
        out.fill(0);
        let mut header = [0; 64];
        copy_at(&mut header, 0, &self.stripe.to_bytes());
        copy_at(&mut header, 16, &[u8::from(self.index), FORMAT_VERSION]);
        copy_at(&mut header, 20, &self.payload_bytes.to_le_bytes());
        copy_at(&mut header, 24, &self.epoch.0.to_le_bytes());
        copy_at(&mut header, 32, &self.disk.0.to_le_bytes());
        copy_at(&mut header, 40, &self.digest.0);
        write_crc(&mut header, compute_crc64);
        copy_at(out, STAMP_BYTES, &header);
        let (_, table) = out.split_at_mut(BLOCK_TABLE_OFFSET);
        for (entry, crc) in table.as_chunks_mut::<8>().0.iter_mut().zip(block_crcs) {
            *entry = crc.to_le_bytes();
        }
        true
    }

    /// Parses and validates the header. `record` must begin at the start of a record.
    pub fn read(record: &[u8], compute_crc64: impl Fn(&[u8]) -> u64) -> Result<Self, DecodeError> {
        const NAME: &str = "shard header";
        let malformed_error = DecodeError::Malformed { name: NAME };
        let header_bytes =
            verify_and_strip_crc(record.get(STAMP_BYTES..BLOCK_TABLE_OFFSET), compute_crc64)
                .ok_or(malformed_error.clone())?;
        let mut fields = FieldReader(header_bytes);
        let mut parse_fields = || {
            let stripe = StripeId::from_bytes(fields.take()?);
            let index = ShardIndex::new(usize::from(fields.u8()?))?;
            let version = fields.u8()?;
            fields.u16()?;
            let payload_bytes = fields.u32()?;
            let epoch = Epoch(fields.u64()?);
            let disk = DiskId(fields.u32()?);
            fields.u32()?;
            let digest = Digest(fields.take()?);
            Some((
                version,
                Self {
                    stripe,
                    index,
                    payload_bytes,
                    epoch,
                    disk,
                    digest,
                },
            ))
        };
        let (version, header) = parse_fields().ok_or(malformed_error.clone())?;
        if version != FORMAT_VERSION {
            return Err(DecodeError::Version {
                name: NAME,
                found: version,
                newest: FORMAT_VERSION,
            });
        }
        let payload_len = header.payload_bytes as usize;
        let is_payload_len_valid = (1..=SHARD_BYTES_MAX).contains(&payload_len)
            && payload_len.is_multiple_of(SHARD_ALIGN_BYTES);
        if is_payload_len_valid {
            Ok(header)
        } else {
            Err(malformed_error)
        }
    }

    /// Parses the block table and verifies it against this header's digest. `record` must begin at
    /// the start of a record.
    pub fn read_block_crcs(&self, record: &[u8]) -> Result<Vec<u64>, DecodeError> {
        let malformed_error = DecodeError::Malformed {
            name: "shard block table",
        };
        let block_count = (self.payload_bytes as usize).div_ceil(CRC_BLOCK_BYTES);
        let table = record
            .get(BLOCK_TABLE_OFFSET..BLOCK_TABLE_OFFSET + 8 * block_count)
            .ok_or(malformed_error.clone())?;
        let block_crcs: Vec<u64> = table
            .as_chunks::<8>()
            .0
            .iter()
            .map(|entry| u64::from_le_bytes(*entry))
            .collect();
        let is_valid = block_count <= CRC_BLOCKS_MAX
            && shard_digest(self.stripe, self.index, self.payload_bytes, &block_crcs)
                == self.digest;
        if is_valid {
            Ok(block_crcs)
        } else {
            Err(malformed_error)
        }
    }

    /// Length of the whole record on disk.
    pub fn record_bytes(&self) -> usize {
        record_bytes(self.payload_bytes as usize)
    }
}

impl RecordStamp {
    /// Writes the stamp at the start of a record. Returns `false` if `record` is shorter than
    /// [`STAMP_BYTES`].
    #[must_use]
    pub fn write(&self, compute_crc64: impl Fn(&[u8]) -> u64, record: &mut [u8]) -> bool {
        let Some(destination) = record.first_chunk_mut::<STAMP_BYTES>() else {
            return false;
        };
        let mut stamp = [0; STAMP_BYTES];
        copy_at(&mut stamp, 0, &STAMP_MAGIC);
        copy_at(&mut stamp, 4, &u16::from(FORMAT_VERSION).to_le_bytes());
        copy_at(&mut stamp, 8, &self.segment_generation.to_le_bytes());
        copy_at(&mut stamp, 16, &self.sequence_number.to_le_bytes());
        copy_at(&mut stamp, 24, &self.record_bytes.to_le_bytes());
        copy_at(&mut stamp, 28, &self.offset.to_le_bytes());
        write_crc(&mut stamp, compute_crc64);
        *destination = stamp;
        true
    }

    /// Parses the stamp at the start of `record`. Fails if no record was written there.
    pub fn read(record: &[u8], compute_crc64: impl Fn(&[u8]) -> u64) -> Result<Self, DecodeError> {
        const NAME: &str = "shard stamp";
        let malformed_error = DecodeError::Malformed { name: NAME };
        let stamp_bytes = verify_and_strip_crc(record.get(..STAMP_BYTES), compute_crc64)
            .ok_or(malformed_error.clone())?;
        let mut fields = FieldReader(stamp_bytes);
        let mut parse_fields = || {
            let magic: [u8; 4] = fields.take()?;
            let version = fields.u16()?;
            fields.u16()?;
            let segment_generation = fields.u64()?;
            let sequence_number = fields.u64()?;
            let stamp = Self {
                segment_generation,
                sequence_number,
                record_bytes: fields.u32()?,
                offset: fields.u32()?,
            };
            Some((magic, version, stamp))
        };
        match parse_fields() {
            Some((STAMP_MAGIC, version, stamp)) if version == u16::from(FORMAT_VERSION) => {
                Ok(stamp)
            }
            Some((STAMP_MAGIC, version, _)) => Err(DecodeError::Version {
                name: NAME,
                found: version.min(255) as u8,
                newest: FORMAT_VERSION,
            }),
            _ => Err(malformed_error),
        }
    }

    /// Whether the stamp says that the record was written at `offset` in its segment. A mismatch
    /// reveals a misdirected write.
    ///
    /// Older releases stored 0 instead of the offset, so a stored 0 matches any `offset`. This is
    /// unambiguous, because no record starts at offset 0.
    pub fn matches_offset(&self, offset: u32) -> bool {
        self.offset == offset || self.offset == 0
    }
}

/// Copies `bytes` into `out` at `offset`. Bytes that do not fit are dropped, which never happens
/// with the fixed offsets that the callers use.
fn copy_at(out: &mut [u8], offset: usize, bytes: &[u8]) {
    for (destination, byte) in out.iter_mut().skip(offset).zip(bytes) {
        *destination = *byte;
    }
}

fn write_crc(stamp_or_header: &mut [u8; 64], compute_crc64: impl Fn(&[u8]) -> u64) {
    let (body, crc) = stamp_or_header.split_at_mut(CRC_OFFSET);
    crc.copy_from_slice(&compute_crc64(body).to_le_bytes());
}

fn verify_and_strip_crc(
    stamp_or_header: Option<&[u8]>,
    compute_crc64: impl Fn(&[u8]) -> u64,
) -> Option<&[u8]> {
    let (body, crc) = stamp_or_header?.split_at_checked(CRC_OFFSET)?;
    (compute_crc64(body).to_le_bytes() == crc).then_some(body)
}
