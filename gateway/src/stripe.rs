//! The stages of a stripe that is being written:
//!
//! 1. [`StripeBuilder`] is filled with object data.
//! 2. [`EncodedStripe`] also has parity and checksums, computed in place.
//! 3. [`AddressedStripe`] also has shard headers, which name the destination disks.
//!
//! A shard's *record* is what a storage node receives: the header, a table of block checksums, and
//! the payload.
//!
//! Each stage consumes the previous one, so data cannot change after it has been checksummed. Data
//! is copied into the stripe's memory once, or received there ([`lending`]).
//!
//! Each shard has its own buffer, held until its node has accepted the shard. A hung node therefore
//! ties up only one buffer per stripe.
//!
//! A full stripe has ten data shards and four parity shards. A *shortened* stripe omits some data
//! shards, and has no buffers for them. A parity shard's position in the list of buffers can
//! therefore differ from its shard index.

mod encoding;
mod lending;

pub(crate) use lending::LendingBuilder;

use std::ops::Range;
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_erasure::{BlockSums, CodecError, crc64, crc64_combine, crc64_of_blocks};
use tenfour_rdma::{Buffer, Frozen};
use tenfour_types::limits::{CRC_BLOCK_BYTES, TOTAL_SHARDS};
use tenfour_types::record::{ShardHeader, payload_offset_bytes};
use tenfour_types::{Digest, DiskId, Epoch, Shape, ShardIndex, StripeId, invariant};

/// Each shard starts this many bytes further into its buffer than the previous shard. If all 14
/// shards had the same alignment modulo 4 KiB, they would evict each other from the L1 cache during
/// encoding.
const STAGGER_BYTES: usize = 256;
/// Shards shorter than this are not offset by `STAGGER_BYTES`. They fit in the CPU cache anyway,
/// and an offset could push a record that fits in one page onto a second page.
const STAGGER_MIN_SHARD_BYTES: usize = 32 << 10;

/// Data is copied in chunks of this size, to keep glibc from using `rep movsb`. On AMD CPUs, that
/// instruction takes twice as long to copy freshly encrypted data as it took to encrypt the data.
const COPY_CHUNK_BYTES: usize = 1 << 10;

/// Returns the offset of a shard's record in its buffer.
fn record_offset(geometry: StripeGeometry, buffer_position: usize) -> usize {
    if geometry.shard_bytes < STAGGER_MIN_SHARD_BYTES {
        0
    } else {
        buffer_position * STAGGER_BYTES
    }
}

/// Returns the buffer size for each shard of a stripe.
pub(crate) fn buffer_sizes(geometry: StripeGeometry) -> Vec<usize> {
    let record_bytes = payload_offset_bytes(geometry.shard_bytes) + geometry.shard_bytes;
    (0..geometry.shape.total_shard_count())
        .map(|buffer_position| record_offset(geometry, buffer_position) + record_bytes)
        .collect()
}

/// A stripe that is being filled with data.
pub(crate) struct StripeBuilder {
    shard_buffers: Vec<Buffer>,
    geometry: StripeGeometry,
    filled_bytes: usize,
}

/// A stripe whose parity and checksums are computed, but whose shard headers are not written yet.
pub(crate) struct EncodedStripe {
    shard_buffers: Vec<Buffer>,
    geometry: StripeGeometry,
    block_checksums: Box<[BlockSums; TOTAL_SHARDS]>,
    stripe_id: StripeId,
    digests: [Digest; TOTAL_SHARDS],
}

/// An immutable stripe whose shard records are ready to send. Each record's header names the disk
/// that the shard is first sent to.
pub(crate) struct AddressedStripe {
    records: [Option<Frozen>; TOTAL_SHARDS],
    geometry: StripeGeometry,
    block_checksums: Box<[BlockSums; TOTAL_SHARDS]>,
    stripe_id: StripeId,
    pub(crate) digests: [Digest; TOTAL_SHARDS],
}

/// A stripe could not be built in its buffers. This is a bug, since the buffers are sized for the
/// stripe.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StripeError {
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("internal error: a shard does not fit its buffer")]
    BufferTooSmall,
    #[error(
        "internal error: a client's connection did not return the stripe memory that it was lent"
    )]
    NotReturned,
}

fn copy_in_chunks(source: &[u8], destination: &mut [u8]) {
    for (destination_chunk, source_chunk) in destination
        .chunks_mut(COPY_CHUNK_BYTES)
        .zip(source.chunks(COPY_CHUNK_BYTES))
    {
        destination_chunk.copy_from_slice(source_chunk);
    }
}

impl StripeBuilder {
    /// The buffers must have the lengths given by [`buffer_sizes`]. Returns `None` if the number of
    /// buffers differs from the number of shards.
    pub(crate) fn new(shard_buffers: Vec<Buffer>, geometry: StripeGeometry) -> Option<Self> {
        (shard_buffers.len() == geometry.shape.total_shard_count()).then_some(Self {
            shard_buffers,
            geometry,
            filled_bytes: 0,
        })
    }

    /// Returns the unfilled part of the current data shard, or an empty slice if the stripe is
    /// full.
    pub(crate) fn unfilled_space(&mut self) -> &mut [u8] {
        let shard_index = self.filled_bytes / self.geometry.shard_bytes;
        let data_range = self.geometry.shard_data_range(shard_index);
        let filled_in_shard = self.filled_bytes.saturating_sub(data_range.start);
        match self
            .shard_buffers
            .get_mut(shard_index)
            .filter(|_| shard_index < self.geometry.shape.data_shard_count())
        {
            Some(buffer) => payload_mut(self.geometry, shard_index, buffer)
                .get_mut(filled_in_shard..data_range.len())
                .unwrap_or_default(),
            None => &mut [],
        }
    }

    /// Marks the first `byte_count` bytes of the slice returned by `unfilled_space` as filled.
    pub(crate) fn mark_filled(&mut self, byte_count: usize) {
        invariant!(
            self.filled_bytes + byte_count <= self.geometry.data_bytes,
            "a stripe must not be filled beyond its length"
        );
        self.filled_bytes = (self.filled_bytes + byte_count).min(self.geometry.data_bytes);
    }

    pub(crate) fn append(&mut self, mut bytes: &[u8]) {
        invariant!(
            self.filled_bytes + bytes.len() <= self.geometry.data_bytes,
            "appended bytes must fit in the stripe, or they would be lost"
        );
        while !bytes.is_empty() {
            let space = self.unfilled_space();
            let (prefix, rest) = bytes.split_at(bytes.len().min(space.len()));
            let Some(destination) = space
                .get_mut(..prefix.len())
                .filter(|destination| !destination.is_empty())
            else {
                return;
            };
            copy_in_chunks(prefix, destination);
            self.mark_filled(prefix.len());
            bytes = rest;
        }
    }

    /// Appends zeros up to `offset` in the stripe's data.
    pub(crate) fn pad_to(&mut self, offset: usize) {
        invariant!(
            self.filled_bytes <= offset,
            "objects in a shared stripe must not overlap"
        );
        while self.filled_bytes < offset {
            let missing_bytes = offset - self.filled_bytes;
            let space = self.unfilled_space();
            let zero_count = missing_bytes.min(space.len());
            let Some(space) = space
                .get_mut(..zero_count)
                .filter(|space| !space.is_empty())
            else {
                return;
            };
            space.fill(0);
            self.mark_filled(zero_count);
        }
    }

    /// Shrinks the stripe to the data received so far, and redistributes that data over the shorter
    /// shards. Returns `None` if the stripe is empty.
    pub(crate) fn shrink_to_filled(mut self) -> Option<Self> {
        let geometry = StripeGeometry::with_shape(self.filled_bytes, self.geometry.shape)?;
        let mut received_data = Vec::with_capacity(self.filled_bytes);
        for (shard_index, buffer) in self
            .shard_buffers
            .iter_mut()
            .enumerate()
            .take(self.geometry.shape.data_shard_count())
        {
            let payload = payload_mut(self.geometry, shard_index, buffer);
            let filled_in_payload = payload.len().min(self.filled_bytes - received_data.len());
            received_data.extend_from_slice(payload.get(..filled_in_payload)?);
        }
        let mut shrunk_stripe = Self {
            geometry,
            filled_bytes: 0,
            ..self
        };
        shrunk_stripe.append(&received_data);
        Some(shrunk_stripe)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.filled_bytes == self.geometry.data_bytes
    }
}

/// Returns the range of object data in a shard's buffer.
fn object_data_range(geometry: StripeGeometry, shard_index: usize) -> Range<usize> {
    let start = record_offset(geometry, shard_index) + payload_offset_bytes(geometry.shard_bytes);
    start..start + geometry.shard_data_range(shard_index).len()
}

/// Returns the payload (data or parity, including padding) within a shard's buffer.
fn payload_mut(geometry: StripeGeometry, buffer_position: usize, buffer: &mut Buffer) -> &mut [u8] {
    let start =
        record_offset(geometry, buffer_position) + payload_offset_bytes(geometry.shard_bytes);
    buffer
        .get_mut(start..start + geometry.shard_bytes)
        .unwrap_or_default()
}

impl EncodedStripe {
    pub(crate) fn id(&self) -> StripeId {
        self.stripe_id
    }

    pub(crate) fn shape(&self) -> Shape {
        self.geometry.shape
    }

    /// Returns the size of each shard's record.
    pub(crate) fn record_bytes(&self) -> usize {
        payload_offset_bytes(self.geometry.shard_bytes) + self.geometry.shard_bytes
    }

    /// Returns the number of object bytes.
    pub(crate) fn data_bytes(&self) -> usize {
        self.geometry.data_bytes
    }

    fn object_data_slices(&self) -> impl Iterator<Item = &[u8]> {
        self.shard_buffers
            .iter()
            .enumerate()
            .take(self.geometry.shape.data_shard_count())
            .map(|(shard_index, buffer)| {
                let range = object_data_range(self.geometry, shard_index);
                buffer.get(range).unwrap_or_default()
            })
    }

    /// Returns the CRC-64/NVME of each block of the data shards, in object order. The blocks
    /// include the padding.
    pub(crate) fn data_block_checksums(&self) -> impl Iterator<Item = u64> {
        self.block_checksums
            .iter()
            .take(self.geometry.shape.data_shard_count())
            .flat_map(|block_checksums| block_checksums.iter().copied())
    }

    /// Returns the CRC-64/NVME of this stripe's object data, continuing from `initial_crc`.
    /// Combines the block checksums, and reads the data only for blocks that contain padding.
    pub(crate) fn object_crc64(&self, initial_crc: u64) -> u64 {
        self.object_data_slices()
            .zip(self.block_checksums.iter())
            .fold(initial_crc, |running_crc, (bytes, block_checksums)| {
                let is_padded = bytes.len() < self.geometry.shard_bytes;
                let checksummed_len = if is_padded {
                    bytes.len() - bytes.len() % CRC_BLOCK_BYTES
                } else {
                    bytes.len()
                };
                let block_checksums = block_checksums
                    .get(..checksummed_len.div_ceil(CRC_BLOCK_BYTES))
                    .unwrap_or_default();
                let (checksummed_bytes, rest) = bytes.split_at(checksummed_len);
                let blocks_crc = crc64_of_blocks(block_checksums, checksummed_len)
                    .unwrap_or_else(|| crc64(checksummed_bytes));
                let shard_crc = crc64_combine(blocks_crc, crc64(rest), rest.len() as u64);
                crc64_combine(running_crc, shard_crc, bytes.len() as u64)
            })
    }

    /// Writes the shard headers. Each header holds the shard's destination disk and the version of
    /// the cluster map (`epoch`).
    pub(crate) fn write_headers(
        self,
        disks: &[DiskId; TOTAL_SHARDS],
        epoch: Epoch,
    ) -> Result<AddressedStripe, StripeError> {
        let Self {
            shard_buffers,
            geometry,
            block_checksums,
            stripe_id,
            digests,
        } = self;
        let header_bytes = payload_offset_bytes(geometry.shard_bytes);
        let mut records = [const { None }; TOTAL_SHARDS];
        for (buffer_position, (shard_index, mut buffer)) in
            geometry.shape.shards().zip(shard_buffers).enumerate()
        {
            let start = record_offset(geometry, buffer_position);
            let header = build_shard_header(
                stripe_id,
                geometry,
                &digests,
                epoch,
                shard_index,
                disks[shard_index.get()],
            );
            let header_buffer = buffer
                .get_mut(start..start + header_bytes)
                .ok_or(StripeError::BufferTooSmall)?;
            if !header.write(&block_checksums[shard_index.get()], crc64, header_buffer) {
                return Err(StripeError::BufferTooSmall);
            }
            records[shard_index.get()] = buffer
                .freeze()
                .slice(start..start + header_bytes + geometry.shard_bytes);
        }
        Ok(AddressedStripe {
            records,
            geometry,
            block_checksums,
            stripe_id,
            digests,
        })
    }
}

impl AddressedStripe {
    pub(crate) fn id(&self) -> StripeId {
        self.stripe_id
    }

    pub(crate) fn shape(&self) -> Shape {
        self.geometry.shape
    }

    pub(crate) fn data_bytes(&self) -> u32 {
        self.geometry.data_bytes as u32
    }

    /// Returns the size of each shard's record.
    pub(crate) fn record_bytes(&self) -> usize {
        payload_offset_bytes(self.geometry.shard_bytes) + self.geometry.shard_bytes
    }

    /// Returns a shard's record, or `None` for a shard that a shortened stripe omits.
    pub(crate) fn record(&self, shard_index: ShardIndex) -> Option<Frozen> {
        self.records.get(shard_index.get())?.clone()
    }

    /// Returns the object data as one reference-counted slice per data shard, in object order.
    pub(crate) fn object_chunks(&self) -> impl Iterator<Item = Frozen> {
        let header_bytes = payload_offset_bytes(self.geometry.shard_bytes);
        self.records
            .iter()
            .enumerate()
            .take(self.geometry.shape.data_shard_count())
            .filter_map(move |(shard_index, record)| {
                let data_len = self.geometry.shard_data_range(shard_index).len();
                record
                    .as_ref()
                    .filter(|_| data_len > 0)?
                    .slice(header_bytes..header_bytes + data_len)
            })
    }

    /// Copies a shard's record to `buffer`, and rewrites the copy's header for `disk` and `epoch`.
    /// Returns the record's length, or `None` if it does not fit.
    pub(crate) fn copy_record_for_disk(
        &self,
        shard_index: ShardIndex,
        disk: DiskId,
        epoch: Epoch,
        buffer: &mut [u8],
    ) -> Option<usize> {
        let record = self.record(shard_index)?;
        buffer.get_mut(..record.len())?.copy_from_slice(&record);
        let header = build_shard_header(
            self.stripe_id,
            self.geometry,
            &self.digests,
            epoch,
            shard_index,
            disk,
        );
        let header_buffer = buffer.get_mut(..payload_offset_bytes(self.geometry.shard_bytes))?;
        header
            .write(
                self.block_checksums.get(shard_index.get())?,
                crc64,
                header_buffer,
            )
            .then_some(record.len())
    }
}

fn build_shard_header(
    stripe_id: StripeId,
    geometry: StripeGeometry,
    digests: &[Digest; TOTAL_SHARDS],
    epoch: Epoch,
    shard_index: ShardIndex,
    disk: DiskId,
) -> ShardHeader {
    let digest = digests[shard_index.get()];
    ShardHeader {
        stripe: stripe_id,
        index: shard_index,
        payload_bytes: geometry.shard_bytes as u32,
        epoch,
        disk,
        digest,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use tenfour_rdma::{ClusterKey, Domain, DomainConfig, Provider};
    use tenfour_types::{LeaseId, MetaGroupId};

    const STRIPE_ID: StripeId = StripeId {
        meta_group: MetaGroupId(1),
        lease: LeaseId(2),
        counter: 3,
    };

    /// Builds a stripe of sequential bytes, addressed to disks 0 to 13.
    fn sample_stripe(data_bytes: usize) -> AddressedStripe {
        let config = DomainConfig::new(
            Provider::Shm,
            "stripe-test",
            ClusterKey::generate(),
            16 << 20,
        );
        let domain = Domain::open(config).unwrap();
        let geometry = StripeGeometry::new(data_bytes).unwrap();
        let allocate_buffer = |buffer_bytes: &usize| {
            let mut buffer = domain.pool().try_lease(*buffer_bytes).unwrap();
            buffer.fill(0xa5);
            buffer
        };
        let mut builder = StripeBuilder::new(
            buffer_sizes(geometry).iter().map(allocate_buffer).collect(),
            geometry,
        )
        .unwrap();
        let mut next_offset = 0usize;
        while !builder.is_full() {
            let space = builder.unfilled_space();
            let chunk_len = space.len().min(1777);
            for byte in &mut space[..chunk_len] {
                *byte = next_offset as u8;
                next_offset += 1;
            }
            builder.mark_filled(chunk_len);
        }
        assert!(builder.unfilled_space().is_empty());
        assert_eq!(next_offset, data_bytes);
        let encoded_stripe = builder
            .encode(STRIPE_ID, &*tenfour_erasure::best_codec())
            .unwrap();
        let object_data: Vec<u8> = encoded_stripe
            .object_data_slices()
            .flatten()
            .copied()
            .collect();
        assert!(
            object_data
                .iter()
                .enumerate()
                .all(|(offset, byte)| *byte == offset as u8)
                && object_data.len() == data_bytes
        );
        assert_eq!(
            encoded_stripe.object_crc64(crc64(b"before")),
            crc64(&[b"before", &object_data[..]].concat())
        );
        encoded_stripe
            .write_headers(&std::array::from_fn(|index| DiskId(index as u32)), Epoch(9))
            .unwrap()
    }

    #[test]
    fn records_are_valid_and_data_shards_hold_the_object() {
        for data_bytes in [1, 3904, 3905, 39_040, 400_000, 10 << 20] {
            let stripe = sample_stripe(data_bytes);
            let joined_chunks: Vec<u8> = stripe
                .object_chunks()
                .flat_map(|chunk| chunk.to_vec())
                .collect();
            assert!(
                joined_chunks
                    .iter()
                    .enumerate()
                    .all(|(offset, byte)| *byte == offset as u8)
                    && joined_chunks.len() == data_bytes
            );
            let mut padded_object_data = Vec::new();
            for index in ShardIndex::all() {
                let record = stripe.record(index).unwrap();
                let header = ShardHeader::read(&record, crc64).unwrap();
                assert_eq!(
                    (header.index, header.disk, header.stripe),
                    (index, DiskId(index.get() as u32), STRIPE_ID)
                );
                let block_checksums = header.read_block_crcs(&record).unwrap();
                let payload = &record[payload_offset_bytes(header.payload_bytes as usize)..];
                assert_eq!(payload.len(), header.payload_bytes as usize);
                tenfour_erasure::verify_blocks(payload, 0, &block_checksums).unwrap();
                if index.is_data() {
                    padded_object_data.extend_from_slice(payload);
                }
            }
            assert!(
                padded_object_data
                    .iter()
                    .take(data_bytes)
                    .enumerate()
                    .all(|(offset, byte)| *byte == offset as u8)
            );
            assert!(
                padded_object_data[data_bytes..]
                    .iter()
                    .all(|byte| *byte == 0)
            );
        }
    }

    fn empty_builder(domain: &Domain, data_bytes: usize) -> StripeBuilder {
        let geometry = StripeGeometry::new(data_bytes).unwrap();
        let buffers = buffer_sizes(geometry)
            .into_iter()
            .map(|bytes| domain.pool().try_lease(bytes).unwrap());
        StripeBuilder::new(buffers.collect(), geometry).unwrap()
    }

    #[test]
    fn encoding_a_long_stripe_yields_to_other_tasks() {
        let config = DomainConfig::new(
            Provider::Shm,
            "turns-test",
            ClusterKey::generate(),
            16 << 20,
        );
        let domain = Domain::open(config).unwrap();
        let codec = tenfour_erasure::best_codec();
        let completes_in_one_poll = |data_bytes| {
            let encode_future =
                empty_builder(&domain, data_bytes).encode_yielding(STRIPE_ID, &*codec);
            encode_future
                .now_or_never()
                .is_some_and(|encoded_stripe| encoded_stripe.is_ok())
        };
        assert!(completes_in_one_poll(1 << 20) && !completes_in_one_poll(10 << 20));
    }

    #[test]
    fn shrunk_stripe_equals_stripe_built_at_that_size() {
        let config = DomainConfig::new(Provider::Shm, "cut-test", ClusterKey::generate(), 32 << 20);
        let domain = Domain::open(config).unwrap();
        let new_builder = |data_bytes| empty_builder(&domain, data_bytes);
        for data_bytes in [1, 39_041, 1 << 20, (3 << 20) + 7, (10 << 20) - 1] {
            let bytes: Vec<u8> = (0..data_bytes)
                .map(|offset| (offset * 7 % 251) as u8)
                .collect();
            let mut exact_size_stripe = new_builder(data_bytes);
            let mut shrunk_stripe = new_builder(10 << 20);
            exact_size_stripe.append(&bytes);
            shrunk_stripe.append(&bytes);
            let shrunk_stripe = shrunk_stripe.shrink_to_filled().unwrap();
            assert!(shrunk_stripe.is_full());
            let [exact_size_stripe, shrunk_stripe] =
                [exact_size_stripe, shrunk_stripe].map(|builder| {
                    let encoded_stripe = builder
                        .encode(STRIPE_ID, &*tenfour_erasure::best_codec())
                        .unwrap();
                    encoded_stripe
                        .write_headers(&std::array::from_fn(|index| DiskId(index as u32)), Epoch(9))
                        .unwrap()
                });
            assert_eq!(shrunk_stripe.data_bytes() as usize, data_bytes);
            for index in ShardIndex::all() {
                assert!(
                    exact_size_stripe.record(index).unwrap()[..]
                        == shrunk_stripe.record(index).unwrap()[..],
                    "{index}"
                );
            }
        }
        assert!(new_builder(10).shrink_to_filled().is_none());
    }

    #[test]
    fn copied_record_differs_only_in_disk_and_epoch() {
        let stripe = sample_stripe(50_000);
        let index = ShardIndex::new(11).unwrap();
        let mut buffer = vec![0xee; 1 << 20];
        assert_eq!(
            stripe.copy_record_for_disk(index, DiskId(77), Epoch(10), &mut buffer[..100]),
            None
        );
        let record_bytes = stripe
            .copy_record_for_disk(index, DiskId(77), Epoch(10), &mut buffer)
            .unwrap();
        let copied_record = &buffer[..record_bytes];
        let original_header = ShardHeader::read(&stripe.record(index).unwrap(), crc64).unwrap();
        let copied_header = ShardHeader::read(copied_record, crc64).unwrap();
        assert_eq!(
            copied_header,
            ShardHeader {
                disk: DiskId(77),
                epoch: Epoch(10),
                ..original_header
            }
        );
        assert_eq!(copied_record[128..], stripe.record(index).unwrap()[128..]);
    }
}
