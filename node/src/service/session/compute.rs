//! Reconstructs a lost shard from ten others on a peer's behalf, and sends it like a local shard.
//!
//! This is best effort: a peer whose request is rejected reconstructs the shard itself. So it never
//! waits for memory.

use super::{FETCHES_MAX, Session, SessionError, StorageResponse};
use crate::store::{FetchedBlocks, fetch_buffer_bytes};
use std::sync::atomic::Ordering;
use tenfour_rdma::{Buffer, Remote};
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::shard_service::{FromNode, ShardError};
use tenfour_types::{ShardIndex, StripeRow};

/// 1/N of the staging memory stays free. Otherwise two nodes that reconstruct for each other could
/// deadlock on memory, and block clients too.
const RESERVE_DIVISOR: usize = 8;

impl Session {
    pub(super) async fn reconstruct_for_peer(
        &mut self,
        request: u32,
        row: StripeRow,
        index: ShardIndex,
        destination: Remote,
    ) -> Result<(), SessionError> {
        let bytes = row.shard_bytes();
        let is_low_on_memory =
            self.pool.free_bytes() < self.pool.capacity_bytes() / RESERVE_DIVISOR + bytes;
        let is_overloaded = is_low_on_memory
            || !self.waiting_fetches.is_empty()
            || self.fetches_in_flight.load(Ordering::Relaxed) >= FETCHES_MAX;
        let rejection = |error| FromNode::Fetched {
            request,
            result: Err(error),
        };
        if destination.bytes as usize != bytes || bytes > SHARD_BYTES_MAX {
            return self.send(&rejection(ShardError::Malformed)).await;
        }
        let memory = if is_overloaded {
            None
        } else {
            self.pool.try_lease(fetch_buffer_bytes(bytes))
        };
        let (Some(helper), Some(memory)) = (self.node_state.helper(), memory) else {
            return self.send(&rejection(ShardError::Overloaded)).await;
        };
        let pending_response = self.new_pending_response();
        self.fetches_in_flight.fetch_add(1, Ordering::Relaxed);
        // The task always terminates, since each of its shard fetches has a timeout.
        tokio::spawn(async move {
            let result = helper.reconstruct_shard(row, index, memory).await;
            pending_response.send(StorageResponse::Reconstructed {
                request_id: request,
                destination,
                result,
            });
        });
        Ok(())
    }

    pub(super) async fn on_reconstructed(
        &mut self,
        request: u32,
        destination: Remote,
        result: Result<FetchedBlocks<Buffer>, ShardError>,
    ) -> Result<(), SessionError> {
        self.fetches_in_flight.fetch_sub(1, Ordering::Relaxed);
        match result {
            Ok(fetched) => self.send_shard(request, destination, fetched).await,
            Err(error) => {
                self.send(&FromNode::Fetched {
                    request,
                    result: Err(error),
                })
                .await
            }
        }
    }
}
