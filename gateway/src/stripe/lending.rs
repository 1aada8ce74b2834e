//! A stripe whose data shards are lent to a client's connection, which fills them in place.
//!
//! Invariant: only a shard's unfilled object data is lent, never its header or padding. A shard
//! returns to the stripe only when nothing else can access any part of it.

use super::{StripeBuilder, StripeError, object_data_range};
use std::collections::VecDeque;
use tenfour_rdma::{Buffer, BufferParts};

pub(crate) struct LendingBuilder {
    /// Lacks the buffers of the lent shards, which follow its filled shards. Its `filled_bytes` does
    /// not advance within a lent shard.
    builder: StripeBuilder,
    lent_shards: VecDeque<LentShard>,
}

struct LentShard {
    parts: BufferParts,
    /// The start of the shard's object data, in order.
    filled_parts: Vec<Buffer>,
    lent_bytes: usize,
    received_bytes: usize,
    /// Address of the next byte to receive.
    next_address: usize,
}

/// The unfilled object data of one shard.
pub(crate) struct UnfilledPart {
    pub(crate) buffer: Buffer,
    pub(crate) offset_in_stripe: usize,
    pub(crate) shard_buffer_bytes: usize,
}

impl LendingBuilder {
    pub(crate) fn new(builder: StripeBuilder) -> Self {
        Self {
            builder,
            lent_shards: VecDeque::new(),
        }
    }

    /// Returns the builder, unless a shard is lent.
    pub(crate) fn idle_builder(&mut self) -> Option<&mut StripeBuilder> {
        self.lent_shards.is_empty().then_some(&mut self.builder)
    }

    pub(crate) fn filled_bytes(&self) -> usize {
        let first_lent_shard = self.lent_shards.front();
        self.builder.filled_bytes + first_lent_shard.map_or(0, |shard| shard.received_bytes)
    }

    pub(crate) fn lent_bytes(&self) -> usize {
        self.lent_shards.iter().map(|shard| shard.lent_bytes).sum()
    }

    /// The position in `builder.shard_buffers` at which the lent shards are missing.
    fn gap_position(&self) -> usize {
        self.builder.filled_bytes / self.builder.geometry.shard_bytes
    }

    /// Lends the next shard, or returns `None` if no unfilled shard is left.
    pub(crate) fn lend_next(&mut self) -> Option<UnfilledPart> {
        let geometry = self.builder.geometry;
        let offset_in_stripe = self.builder.filled_bytes + self.lent_bytes();
        if offset_in_stripe == geometry.data_bytes {
            return None;
        }
        let data_range = object_data_range(geometry, offset_in_stripe / geometry.shard_bytes);
        let unfilled_start = data_range.start + offset_in_stripe % geometry.shard_bytes;
        let shard_buffer = self.builder.shard_buffers.remove(self.gap_position());
        let shard_buffer_bytes = shard_buffer.len();
        let mut parts = BufferParts::new(shard_buffer);
        let buffer = parts.take(unfilled_start..data_range.end)?;
        self.lent_shards.push_back(LentShard {
            filled_parts: Vec::from_iter(parts.take(data_range.start..unfilled_start)),
            parts,
            lent_bytes: buffer.len(),
            received_bytes: 0,
            next_address: buffer.as_ptr().addr(),
        });
        Some(UnfilledPart {
            buffer,
            offset_in_stripe,
            shard_buffer_bytes,
        })
    }

    /// Undoes the last `lend_next`, whose part must have been dropped.
    pub(crate) fn cancel_last_loan(&mut self) -> Result<(), StripeError> {
        let shard = self.lent_shards.pop_back();
        self.restore(shard)
    }

    /// Records that `part`, the next lent range, has been filled.
    pub(crate) fn record_received(&mut self, part: Buffer) -> Result<(), StripeError> {
        let shard = self.lent_shards.front_mut();
        let shard = shard
            .filter(|shard| shard.next_address == part.as_ptr().addr())
            .ok_or(StripeError::NotReturned)?;
        shard.next_address += part.len();
        shard.received_bytes += part.len();
        shard.filled_parts.push(part);
        let lent_bytes = shard.lent_bytes;
        if shard.received_bytes == lent_bytes {
            let shard = self.lent_shards.pop_front();
            self.restore(shard)?;
            self.builder.mark_filled(lent_bytes);
        }
        Ok(())
    }

    fn restore(&mut self, shard: Option<LentShard>) -> Result<(), StripeError> {
        let shard = shard.ok_or(StripeError::NotReturned)?;
        drop(shard.filled_parts);
        let shard_buffer = shard.parts.join().ok_or(StripeError::NotReturned)?;
        let position = self.gap_position();
        self.builder.shard_buffers.insert(position, shard_buffer);
        Ok(())
    }

    /// Returns the builder of a stripe that is full.
    pub(crate) fn into_builder(self) -> StripeBuilder {
        self.builder
    }

    /// Returns a copy of the data so far, and releases the stripe's memory. A shard that is still lent
    /// stays allocated until the borrower drops it.
    pub(crate) fn into_filled_data(self) -> Vec<u8> {
        let geometry = self.builder.geometry;
        let filled_bytes = self.filled_bytes();
        let own_shard_count = self.gap_position() + usize::from(self.lent_shards.is_empty());
        let own_shards = self.builder.shard_buffers.iter().take(own_shard_count);
        let own_data = own_shards
            .enumerate()
            .filter_map(|(index, buffer)| buffer.get(object_data_range(geometry, index)));
        let lent_parts = self
            .lent_shards
            .iter()
            .flat_map(|shard| &shard.filled_parts);
        let mut data = Vec::with_capacity(filled_bytes);
        for slice in own_data.chain(lent_parts.map(|part| &part[..])) {
            data.extend_from_slice(&slice[..slice.len().min(filled_bytes - data.len())]);
        }
        data
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stripe::buffer_sizes;
    use tenfour_erasure::geometry::StripeGeometry;
    use tenfour_rdma::{ClusterKey, Domain, DomainConfig, Provider};

    /// Copies a prefix, then receives half a shard at a time, and stops after `step_count` steps.
    #[test]
    fn stripe_holds_the_data_wherever_receiving_stops() {
        let config = DomainConfig::new(Provider::Shm, "lending", ClusterKey::generate(), 1 << 20);
        let domain = Domain::open(config).unwrap();
        let pool = domain.pool();
        let data: Vec<u8> = (0..100_001).map(|offset| (offset % 251) as u8).collect();
        let geometry = StripeGeometry::new(data.len()).unwrap();
        for copied_bytes in [0, 7, geometry.shard_bytes, geometry.shard_bytes + 7] {
            for step_count in 0..=20 {
                let sizes = buffer_sizes(geometry).into_iter();
                let buffers = sizes.map(|bytes| pool.try_lease(bytes).unwrap()).collect();
                let mut stripe =
                    LendingBuilder::new(StripeBuilder::new(buffers, geometry).unwrap());
                stripe.idle_builder().unwrap().append(&data[..copied_bytes]);
                let mut chunks = VecDeque::new();
                for _ in 0..step_count {
                    if stripe.lend_next().map(drop).is_some() {
                        stripe.cancel_last_loan().unwrap();
                    }
                    if let Some(mut part) = stripe.lend_next() {
                        let len = part.buffer.len();
                        part.buffer
                            .copy_from_slice(&data[part.offset_in_stripe..][..len]);
                        let mut halves = BufferParts::new(part.buffer);
                        chunks.extend([0..len / 2, len / 2..len].map(|half| halves.take(half)));
                    }
                    if let Some(chunk) = chunks.pop_front() {
                        stripe.record_received(chunk.unwrap()).unwrap();
                    }
                }
                let filled_bytes = stripe.filled_bytes();
                assert!(step_count < 20 || filled_bytes == data.len());
                assert!(stripe.into_filled_data() == data[..filled_bytes]);
                drop(chunks);
                assert_eq!(pool.free_bytes(), pool.capacity_bytes());
            }
        }
    }
}
