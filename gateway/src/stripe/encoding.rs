//! Encodes a stripe in chunks, because encoding it in one step would noticeably delay other tasks
//! on the same thread.

use super::{EncodedStripe, StripeBuilder, StripeError, payload_mut};
use std::array;
use tenfour_erasure::{BlockSums, Codec, encode_shortened};
use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};
use tenfour_types::record::shard_digest;
use tenfour_types::{StripeId, StripeRow};
use tokio::task::yield_now;

/// Number of bytes of each shard that one step encodes. Must be a multiple of the checksum block
/// size. The chunks of all 14 shards together must exceed a core's private cache, so that the codec
/// uses non-temporal stores, as it would for a whole stripe.
const CHUNK_BYTES: usize = 256 << 10;

type StripeChecksums = Box<[BlockSums; TOTAL_SHARDS]>;

impl StripeBuilder {
    /// Pads the data, and computes parity and all checksums in one pass. Yields to other tasks
    /// between chunks.
    pub(crate) async fn encode_yielding(
        self,
        stripe_id: StripeId,
        codec: &dyn Codec,
    ) -> Result<EncodedStripe, StripeError> {
        let mut encoder = IncrementalEncoder::new(self);
        while encoder.encode_next_chunk(codec)? {
            yield_now().await;
        }
        Ok(encoder.finish(stripe_id))
    }

    /// Like `encode_yielding`, but synchronous.
    #[cfg(test)]
    pub(crate) fn encode(
        self,
        stripe_id: StripeId,
        codec: &dyn Codec,
    ) -> Result<EncodedStripe, StripeError> {
        let mut encoder = IncrementalEncoder::new(self);
        while encoder.encode_next_chunk(codec)? {}
        Ok(encoder.finish(stripe_id))
    }
}

/// A partly encoded stripe.
struct IncrementalEncoder {
    builder: StripeBuilder,
    block_checksums: StripeChecksums,
    /// Checksums of the current chunk.
    chunk_checksums: StripeChecksums,
    encoded_bytes_per_shard: usize,
}

impl IncrementalEncoder {
    fn new(mut builder: StripeBuilder) -> Self {
        let geometry = builder.geometry;
        for (shard_index, buffer) in builder
            .shard_buffers
            .iter_mut()
            .enumerate()
            .take(geometry.shape.data_shard_count())
        {
            let padding = payload_mut(geometry, shard_index, buffer)
                .get_mut(geometry.shard_data_range(shard_index).len()..);
            padding.unwrap_or_default().fill(0);
        }
        let empty_checksums = || Box::new([const { BlockSums::new() }; TOTAL_SHARDS]);
        Self {
            builder,
            block_checksums: empty_checksums(),
            chunk_checksums: empty_checksums(),
            encoded_bytes_per_shard: 0,
        }
    }

    /// Encodes the next chunk, and returns whether more remain.
    fn encode_next_chunk(&mut self, codec: &dyn Codec) -> Result<bool, StripeError> {
        let geometry = self.builder.geometry;
        let max_chunk_bytes = if codec.takes_whole_stripes() {
            geometry.shard_bytes
        } else {
            CHUNK_BYTES
        };
        let chunk_range = self.encoded_bytes_per_shard
            ..geometry
                .shard_bytes
                .min(self.encoded_bytes_per_shard + max_chunk_bytes);
        let shard_buffers = self.builder.shard_buffers.iter_mut().enumerate();
        let mut chunks = shard_buffers.map(|(buffer_position, buffer)| {
            payload_mut(geometry, buffer_position, buffer)
                .get_mut(chunk_range.clone())
                .unwrap_or_default()
        });
        let mut data_chunks: [&[u8]; DATA_SHARDS] = [&[]; DATA_SHARDS];
        for (data_entry, chunk) in data_chunks
            .iter_mut()
            .take(geometry.shape.data_shard_count())
            .zip(chunks.by_ref())
        {
            *data_entry = chunk;
        }
        let mut parity_chunks: [&mut [u8]; PARITY_SHARDS] =
            array::from_fn(|_| chunks.next().unwrap_or_default());
        encode_shortened(
            codec,
            geometry.shape,
            &data_chunks,
            &mut parity_chunks,
            Some(&mut self.chunk_checksums),
        )?;
        for (shard_checksums, chunk_checksums) in self
            .block_checksums
            .iter_mut()
            .zip(self.chunk_checksums.iter())
        {
            if !chunk_checksums
                .iter()
                .all(|checksum| shard_checksums.push(*checksum))
            {
                return Err(StripeError::BufferTooSmall);
            }
        }
        self.encoded_bytes_per_shard = chunk_range.end;
        Ok(self.encoded_bytes_per_shard < geometry.shard_bytes)
    }

    fn finish(self, stripe_id: StripeId) -> EncodedStripe {
        let Self {
            builder:
                StripeBuilder {
                    shard_buffers,
                    geometry,
                    ..
                },
            block_checksums,
            ..
        } = self;
        let mut digests = [StripeRow::OMITTED_DIGEST; TOTAL_SHARDS];
        for shard_index in geometry.shape.shards() {
            let checksums = &block_checksums[shard_index.get()];
            digests[shard_index.get()] = shard_digest(
                stripe_id,
                shard_index,
                geometry.shard_bytes as u32,
                checksums,
            );
        }
        EncodedStripe {
            shard_buffers,
            geometry,
            block_checksums,
            stripe_id,
            digests,
        }
    }
}
