//! Reconstructs a lost shard on a peer's behalf, from ten other shards of its stripe. The result is
//! sent to the peer in the same way as a fetched shard.
//!
//! This is best effort: a peer whose request is rejected reconstructs the shard itself. This node
//! therefore rejects a request instead of waiting for memory.

use super::{FETCHES_MAX, PeerSession, SessionError, StorageResponse};
use crate::store::{FetchedBlocks, fetch_buffer_bytes};
use std::sync::atomic::Ordering;
use tenfour_rdma::{Buffer, Remote};
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::shard_service::{FromNode, ShardError};
use tenfour_types::{ShardIndex, StripeRow};

/// A reconstruction is rejected unless `1 / MEMORY_RESERVE_DIVISOR` of the shard service's buffer
/// pool stays free. Otherwise two nodes that reconstruct for each other could deadlock waiting for
/// memory, which would also block client requests.
const MEMORY_RESERVE_DIVISOR: usize = 8;

impl PeerSession {
    pub(super) async fn reconstruct_for_peer(
        &mut self,
        request_id: u32,
        stripe_row: StripeRow,
        shard_index: ShardIndex,
        peer_memory: Remote,
    ) -> Result<(), SessionError> {
        let shard_bytes = stripe_row.shard_bytes();
        let is_low_on_memory = self.pool.free_bytes()
            < self.pool.capacity_bytes() / MEMORY_RESERVE_DIVISOR + shard_bytes;
        let is_overloaded = is_low_on_memory
            || !self.waiting_fetches.is_empty()
            || self.fetches_in_flight.load(Ordering::Relaxed) >= FETCHES_MAX;
        let error_response = |error| FromNode::Fetched {
            request_id,
            result: Err(error),
        };
        if peer_memory.bytes as usize != shard_bytes || shard_bytes > SHARD_BYTES_MAX {
            return self
                .send_message(&error_response(ShardError::Malformed))
                .await;
        }
        let output_buffer = if is_overloaded {
            None
        } else {
            self.pool.try_lease(fetch_buffer_bytes(shard_bytes))
        };
        let (Some(reconstruction_helper), Some(output_buffer)) =
            (self.node_state.reconstruction_helper(), output_buffer)
        else {
            return self
                .send_message(&error_response(ShardError::Overloaded))
                .await;
        };
        let pending_response = self.new_pending_response();
        self.fetches_in_flight.fetch_add(1, Ordering::Relaxed);
        // The task always terminates, since each of its shard fetches has a timeout.
        tokio::spawn(async move {
            let result = reconstruction_helper
                .reconstruct_shard(stripe_row, shard_index, output_buffer)
                .await;
            pending_response.send(StorageResponse::Reconstructed {
                request_id,
                peer_memory,
                result,
            });
        });
        Ok(())
    }

    pub(super) async fn on_reconstructed(
        &mut self,
        request_id: u32,
        peer_memory: Remote,
        result: Result<FetchedBlocks<Buffer>, ShardError>,
    ) -> Result<(), SessionError> {
        self.fetches_in_flight.fetch_sub(1, Ordering::Relaxed);
        match result {
            Ok(fetched_blocks) => {
                self.send_shard(request_id, peer_memory, fetched_blocks)
                    .await
            }
            Err(error) => {
                self.send_message(&FromNode::Fetched {
                    request_id,
                    result: Err(error),
                })
                .await
            }
        }
    }
}
