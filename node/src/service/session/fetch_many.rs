//! Serves `FetchMany`, a request for several byte ranges of shards. All reads are queued on their
//! disks at once, and the disks' reader threads copy the results into one buffer. The session's
//! task is woken once, and posts one RDMA WRITE and one message.
//!
//! A range is rejected if no memory is free. The gateway then retries that range as an ordinary
//! `Fetch`, which does wait for memory.

use super::{FETCHES_MAX, PeerSession, SessionError};
use crate::service::responses::{PendingResponse, StorageResponse};
use crate::store::{FetchCallback, FetchRange, FetchedBlocks, ShardKey, fetch_buffer_bytes};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tenfour_rdma::{Buffer, Remote};
use tenfour_types::Wire as _;
use tenfour_types::flow::Flow;
use tenfour_types::shard_service::{
    BlockRange, FETCH_MANY_BYTES_MAX, FETCH_MANY_RANGES_MAX, FromNode, ShardChecksums, ShardError,
};

/// A `FetchMany` request whose reads are in progress.
struct PendingFetchMany {
    request_id: u32,
    peer_memory: Remote,
    batch_buffer: Buffer,
    results: Vec<Result<ShardChecksums, ShardError>>,
    remaining_count: usize,
    pending_response: PendingResponse,
}

/// Records the result of one range, and copies its data to `buffer_offset` in the request's
/// `batch_buffer`. After the last range, passes all results to the session's task.
fn complete_range(
    pending_batch: &Mutex<Option<PendingFetchMany>>,
    (range_index, buffer_offset): (usize, usize),
    result: Result<FetchedBlocks<Buffer>, ShardError>,
) {
    let mut pending_batch = pending_batch.lock();
    let Some(batch) = pending_batch.as_mut() else {
        return;
    };
    let result = result.and_then(|fetched_blocks| {
        let data = fetched_blocks
            .buffer
            .get(fetched_blocks.buffer_range)
            .ok_or(ShardError::DiskIo)?;
        let buffer_slice = batch
            .batch_buffer
            .get_mut(buffer_offset..buffer_offset + data.len());
        buffer_slice
            .ok_or(ShardError::DiskIo)?
            .copy_from_slice(data);
        Ok(fetched_blocks.checksums)
    });
    if let Some(entry) = batch.results.get_mut(range_index) {
        *entry = result;
    }
    batch.remaining_count -= 1;
    if let Some(batch) = pending_batch.take_if(|batch| batch.remaining_count == 0) {
        batch.pending_response.send(StorageResponse::FetchedMany {
            request_id: batch.request_id,
            peer_memory: batch.peer_memory,
            batch_buffer: batch.batch_buffer,
            results: batch.results,
        });
    }
}

impl PeerSession {
    pub(super) async fn start_fetch_many(
        &mut self,
        request_id: u32,
        flow: Flow,
        ranges: &[BlockRange],
        peer_memory: Remote,
    ) -> Result<(), SessionError> {
        let total_bytes: usize = ranges.iter().map(|range| range.bytes as usize).sum();
        if ranges.len() > FETCH_MANY_RANGES_MAX
            || !(1..=FETCH_MANY_BYTES_MAX).contains(&total_bytes)
            || total_bytes != peer_memory.bytes as usize
        {
            return Err(SessionError::Protocol(
                "a batched fetch exceeds the limits, or its size differs from that of its destination buffer",
            ));
        }
        let results = vec![Err(ShardError::Overloaded); ranges.len()];
        let has_capacity = self.waiting_fetches.is_empty()
            && self.fetches_in_flight.load(Ordering::Relaxed) < FETCHES_MAX;
        let Some(batch_buffer) = has_capacity
            .then(|| self.pool.try_lease(total_bytes))
            .flatten()
        else {
            return self
                .send_message(&FromNode::FetchedMany {
                    request_id,
                    results,
                })
                .await;
        };
        self.fetches_in_flight.fetch_add(1, Ordering::Relaxed);
        let pending_batch = Arc::new(Mutex::new(Some(PendingFetchMany {
            request_id,
            peer_memory,
            batch_buffer,
            results,
            remaining_count: ranges.len(),
            pending_response: self.new_pending_response(),
        })));
        let mut fetches_by_disk = BTreeMap::new();
        let mut buffer_offset = 0;
        for (range_index, range) in ranges.iter().enumerate() {
            let index_and_offset = (range_index, buffer_offset);
            buffer_offset += range.bytes as usize;
            let store = self.node_state.disk_for_reading(&range.shard);
            let store_and_buffer = store.and_then(|store| {
                let read_buffer = self
                    .pool
                    .try_lease(fetch_buffer_bytes(range.bytes as usize));
                Ok((store, read_buffer.ok_or(ShardError::Overloaded)?))
            });
            let (store, read_buffer) = match store_and_buffer {
                Ok(store_and_buffer) => store_and_buffer,
                Err(error) => {
                    complete_range(&pending_batch, index_and_offset, Err(error));
                    continue;
                }
            };
            let fetch_range = FetchRange {
                key: ShardKey::from(&range.shard),
                offset: range.offset,
                bytes: range.bytes,
            };
            let pending_batch = pending_batch.clone();
            let on_done: FetchCallback<Buffer> = Box::new(move |result| {
                complete_range(
                    &pending_batch,
                    index_and_offset,
                    result.map_err(|(_, error)| error),
                );
            });
            let (_, fetches) = fetches_by_disk
                .entry(range.shard.disk)
                .or_insert_with(|| (store, Vec::new()));
            fetches.push((fetch_range, read_buffer, on_done));
        }
        for (store, fetches) in fetches_by_disk.into_values() {
            store.fetch_many_unverified(flow, fetches);
        }
        Ok(())
    }

    pub(super) async fn on_fetched_many(
        &mut self,
        request_id: u32,
        peer_memory: Remote,
        batch_buffer: Buffer,
        results: Vec<Result<ShardChecksums, ShardError>>,
    ) -> Result<(), SessionError> {
        self.fetches_in_flight.fetch_sub(1, Ordering::Relaxed);
        let message = FromNode::FetchedMany {
            request_id,
            results,
        }
        .to_bytes();
        self.connection
            .post_write_then_send(batch_buffer.freeze(), peer_memory, message.into())
            .await?;
        Ok(())
    }
}
