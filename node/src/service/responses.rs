//! Results that storage threads and reconstruction tasks send back to the task that serves a peer's
//! connection.

use crate::store::{FetchedBlocks, StoreOutcome};
use bytes::Bytes;
use tenfour_rdma::{Buffer, Completion, Connection, Frozen, OperationError, Remote};
use tenfour_types::flow::Flow;
use tenfour_types::shard_service::{FromNode, ShardChecksums, ShardCopyPage, ShardError, ShardRef};
use tenfour_types::{Epoch, Wire};
use tokio::sync::mpsc;

pub(super) enum StorageResponse {
    Stored {
        staging_slot_index: u16,
        outcome: StoreOutcome<Buffer>,
    },
    Fetched {
        request: FetchRequest,
        result: Result<FetchReply, ShardError>,
    },
    /// All reads of a `FetchMany` have finished.
    FetchedMany {
        request_id: u32,
        peer_memory: Remote,
        batch_buffer: Buffer,
        results: Vec<Result<ShardChecksums, ShardError>>,
    },
    Reconstructed {
        request_id: u32,
        peer_memory: Remote,
        result: Result<FetchedBlocks<Buffer>, ShardError>,
    },
    Verified {
        request_id: u32,
        index_in_request: usize,
        result: Result<(), ShardError>,
    },
    ListedCopies {
        request_id: u32,
        result: Result<ShardCopyPage, ShardError>,
    },
    /// A storage thread exited without finishing one of this peer's requests.
    JobDropped,
}

/// The response to a successful fetch. The shard data is sent to the peer by RDMA WRITE, and the
/// `Fetched` message follows it.
#[derive(Clone)]
pub(super) struct FetchReply {
    shard_data: Frozen,
    peer_memory: Remote,
    message: Bytes,
}

impl FetchReply {
    pub(super) fn new(
        request_id: u32,
        peer_memory: Remote,
        fetched_blocks: FetchedBlocks<Buffer>,
    ) -> Result<Self, ShardError> {
        let shard_data = fetched_blocks
            .buffer
            .freeze()
            .slice(fetched_blocks.buffer_range);
        let result = Ok(fetched_blocks.checksums);
        Ok(Self {
            shard_data: shard_data.ok_or(ShardError::DiskIo)?,
            peer_memory,
            message: FromNode::Fetched { request_id, result }.to_bytes().into(),
        })
    }

    /// Waits for space in the send queue, and posts the WRITE and the message in one step.
    pub(super) async fn post(
        self,
        connection: &Connection,
    ) -> Result<Completion<()>, OperationError> {
        connection
            .post_write_then_send(self.shard_data, self.peer_memory, self.message)
            .await
    }
}

/// A guard through which a storage thread sends its response. If the guard is dropped before a
/// response is sent, the connection's task receives `JobDropped` instead.
pub(super) struct PendingResponse(Option<mpsc::UnboundedSender<StorageResponse>>);

impl PendingResponse {
    pub(super) fn new(response_tx: &mpsc::UnboundedSender<StorageResponse>) -> Self {
        Self(Some(response_tx.clone()))
    }

    /// Consumes the guard without notifying the connection's task. Use this if the storage thread
    /// has already responded to the peer itself.
    pub(super) fn disarm(mut self) {
        self.0 = None;
    }

    pub(super) fn send(mut self, response: StorageResponse) {
        if let Some(response_tx) = self.0.take() {
            // Fails only if the connection's task has ended.
            drop(response_tx.send(response));
        }
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        if let Some(response_tx) = self.0.take() {
            drop(response_tx.send(StorageResponse::JobDropped));
        }
    }
}

/// The parameters of a fetch request.
#[derive(Clone, Copy)]
pub(super) struct FetchRequest {
    pub(super) request_id: u32,
    pub(super) shard: ShardRef,
    pub(super) offset: u32,
    pub(super) bytes: u32,
    pub(super) peer_memory: Remote,
    /// The epoch of the requesting peer's cluster map, if the request includes one.
    pub(super) epoch: Option<Epoch>,
    /// Set if the peer verifies the block checksums itself.
    pub(super) skip_verification: bool,
    pub(super) flow: Flow,
}
