//! Reconstructs missing shards from ten others.
//!
//! The result can be wrong even though all ten inputs match their digests. A parity shard may have
//! been corrupt before its digest was computed, or the codec may be faulty. A fully reconstructed
//! shard is therefore checked against its own digest. On a mismatch, it is reconstructed again from
//! a different set of ten shards.
//!
//! If only a byte range of a shard is reconstructed, the digest cannot be checked, so the result is
//! only as reliable as the inputs and the codec.

use super::{Gather, GatherError, plan};
use bytes::Bytes;
use std::ops::Range;
use std::sync::atomic::Ordering;
use tenfour_erasure::{block_sums, reconstruct_shortened};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::limits::{DATA_SHARDS, TOTAL_SHARDS};
use tenfour_types::record::shard_digest;
use tenfour_types::{Shape, ShardIndex, invariant};

/// Reconstructed blocks of a missing shard.
pub(super) struct RebuiltBlocks {
    pub(super) shard_index: ShardIndex,
    pub(super) range: Range<usize>,
    pub(super) bytes: Bytes,
}

impl Gather {
    /// Reconstructs the missing blocks. Returns `None` if the result failed verification and other
    /// shards must be fetched.
    pub(super) fn rebuild_missing_blocks(
        &mut self,
    ) -> Result<Option<Vec<RebuiltBlocks>>, GatherError> {
        invariant!(
            plan::has_enough_shards(&self.needed_ranges, &self.shard_states),
            "a read may finish only once its blocks have arrived or can be reconstructed"
        );
        let Some((range, missing_shards)) =
            plan::blocks_to_rebuild(&self.needed_ranges, &self.shard_states)
        else {
            return Ok(Some(Vec::new()));
        };
        let shape = self.stripe_row.shape();
        if is_planted(Bug::LostShardIsZero) && shape != Shape::FULL {
            let zeroed_blocks = |shard_index| RebuiltBlocks {
                shard_index,
                range: range.clone(),
                bytes: vec![0; range.len()].into(),
            };
            return Ok(Some(
                missing_shards.into_iter().map(zeroed_blocks).collect(),
            ));
        }
        let mut input_shards: [Option<&[u8]>; TOTAL_SHARDS] = [None; TOTAL_SHARDS];
        for blocks in self
            .fetched_blocks
            .iter()
            .filter(|blocks| plan::range_covers(&blocks.range, &range))
        {
            let range_in_blocks = range.start - blocks.range.start..range.end - blocks.range.start;
            input_shards[blocks.shard_index.get()] = blocks.bytes.get(range_in_blocks);
        }
        let buffer_pool = &self.gateway_state.memory.rebuild_buffers;
        let mut output_buffers: Vec<_> = missing_shards
            .iter()
            .map(|index| (index.get(), buffer_pool.take(range.len())))
            .collect();
        let mut output_slices: Vec<(usize, &mut [u8])> = output_buffers
            .iter_mut()
            .map(|(index, buffer)| (*index, buffer.unfilled_space(range.len())))
            .collect();
        reconstruct_shortened(
            &*self.gateway_state.codec,
            shape,
            &input_shards,
            &mut output_slices,
        )
        .map_err(|error| {
            tracing::error!(%error, stripe = %self.stripe_row.id, "failed to reconstruct a stripe");
            self.unavailable_error()
        })?;
        self.gateway_state
            .counters
            .reconstructing_reads
            .fetch_add(1, Ordering::Relaxed);
        let mut rebuilt_blocks = Vec::with_capacity(missing_shards.len());
        for (index, (_, mut buffer)) in missing_shards.into_iter().zip(output_buffers) {
            buffer.mark_filled(range.len());
            let bytes = Bytes::from_owner(buffer);
            if range.len() == self.stripe_row.shard_bytes() && !self.matches_digest(index, &bytes) {
                return self.exclude_next_parity_shard(&range, index).map(|()| None);
            }
            rebuilt_blocks.push(RebuiltBlocks {
                shard_index: index,
                range: range.clone(),
                bytes,
            });
        }
        Ok(Some(rebuilt_blocks))
    }

    fn matches_digest(&self, index: ShardIndex, payload: &[u8]) -> bool {
        let digest = shard_digest(
            self.stripe_row.id,
            index,
            payload.len() as u32,
            &block_sums(payload),
        );
        self.stripe_row.digests.get(index.get()) == Some(&digest) || is_planted(Bug::DigestIgnored)
    }

    /// Handles a reconstruction that failed verification. Excludes one of the parity shards that
    /// were used, so that another shard is fetched instead. Successive calls exclude parity shards
    /// in index order.
    ///
    /// Exclusions accumulate until fewer than ten shards would remain. The earlier exclusions are
    /// then undone, since those shards may be intact.
    fn exclude_next_parity_shard(
        &mut self,
        range: &Range<usize>,
        mismatched_shard: ShardIndex,
    ) -> Result<(), GatherError> {
        let last_excluded_shard = self.excluded_parity_shards.last().copied();
        let mut parity_shards = ShardIndex::all()
            .skip(DATA_SHARDS)
            .filter(|index| Some(*index) > last_excluded_shard);
        let suspect_shard =
            parity_shards.find(|index| self.shard_states[index.get()].has_received(range));
        let stripe_id = self.stripe_row.id;
        tracing::error!(
            stripe = %stripe_id,
            index = %mismatched_shard,
            suspect = ?suspect_shard,
            "a reconstructed shard does not match its digest; retrying the reconstruction from \
             other shards"
        );
        let suspect_shard = suspect_shard.ok_or_else(|| self.unavailable_error())?;
        self.fetched_blocks
            .retain(|blocks| blocks.shard_index != suspect_shard);
        self.shard_states[suspect_shard.get()].clear_blocks();
        self.excluded_parity_shards.push(suspect_shard);
        self.refresh_shard_flags();
        if self
            .shard_states
            .iter()
            .filter(|shard| !shard.is_failed)
            .count()
            < DATA_SHARDS
        {
            self.excluded_parity_shards = vec![suspect_shard];
            self.refresh_shard_flags();
        }
        Ok(())
    }
}
