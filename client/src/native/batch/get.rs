//! Batch reads (`get_many`). Each object or byte range in a batch is called an item. The items are
//! read with one `GetMany` request where possible, and otherwise with one GET each.

use super::{
    GetItem, GotItem, GotMany, INDIVIDUAL_REQUESTS_IN_FLIGHT_MAX, OutageLatch, check_item_count,
};
use crate::native::config::GetOptions;
use crate::native::error::{AttemptFailure, Error, permanent_error, unexpected_response};
use crate::native::link::{
    GRANT_BYTES_MAX, GRANT_TTL, Link, RequestEvent, RequestGrants, UnsentRequest,
};
use crate::native::objects::{object_request, verify_gateway_read};
use crate::native::results::{Got, Served};
use crate::native::retry::{RetrySafety, RetryState};
use crate::native::{Client, Route};
use futures::StreamExt as _;
use std::sync::Arc;
use tenfour_rdma::{Buffer, GrantError};
use tenfour_types::limits::KEY_BYTES_MAX;
use tenfour_types::native::batch::{
    BUFFER_TOO_SMALL, ItemResult, ReadItem, buffer_too_small_message, split_into_messages,
};
use tenfour_types::native::{Operation, Response, ToGateway};

/// Initial buffer size for reading one item with its own request, when the item's size is not known
/// yet.
const GUESSED_ITEM_BYTES: usize = 512 << 10;
/// Maximum number of HEAD requests to find the size of an item that does not fit in its buffer. One
/// may not be enough, because the object can be replaced between the HEAD and the next GET.
const SIZE_LOOKUPS_MAX: usize = 3;

/// The state of one `get_many` call.
struct BatchReader<'a> {
    client: &'a Client,
    bucket: &'a str,
    items: &'a [GetItem],
    /// The caller's destination buffer. `None` while a request is in flight, because the buffer is
    /// then held by the grant that gives the gateway RDMA write access. It stays `None` if the
    /// buffer cannot be reclaimed after a broken connection.
    buffer: Option<Buffer>,
    /// Number of bytes of item data at the start of `buffer`. The next item is placed at this
    /// offset.
    filled_bytes: usize,
    /// Indexes into `items` of the items that must be read with one GET each.
    single_get_indexes: Vec<usize>,
    /// The results so far. An item without a final result holds the error of its last attempt.
    batch_result: GotMany,
}

impl Client {
    /// Reads up to 1,024 objects, or ranges of them, from one bucket into one buffer.
    ///
    /// The items are packed into the buffer without padding. Retries can change their order, so
    /// locate each item with [`GotItem::span`]. An item that does not fit in the rest of the buffer
    /// fails with the code [`BUFFER_TOO_SMALL`]. [`GotMany::missing_bytes`] is the total size of
    /// such items.
    ///
    /// A missing or denied key fails only its own item. The call itself fails if there are too many
    /// items, or if no gateway could serve the call. The buffer is returned with the result, as in
    /// [`Client::get_object`].
    pub async fn get_many(
        &self,
        bucket: &str,
        items: &[GetItem],
        destination: Buffer,
    ) -> (Option<Buffer>, Result<GotMany, Error>) {
        if let Err(error) = check_item_count(items.len()) {
            return (Some(destination), Err(error));
        }
        let mut reader = BatchReader {
            client: self,
            bucket,
            items,
            buffer: Some(destination),
            filled_bytes: 0,
            single_get_indexes: Vec::new(),
            batch_result: GotMany {
                items: vec![Err(Error::Broken); items.len()],
                missing_bytes: 0,
                served: Served {
                    carrier: String::new(),
                    fabric: String::new(),
                },
            },
        };
        let result = match reader.read_as_batch().await {
            Ok(()) => reader.read_individually().await,
            Err(error) => Err(error),
        };
        (reader.buffer, result.map(|()| reader.batch_result))
    }

    /// Reads one item into a new buffer of `buffer_bytes`. If the item does not fit, gets its size
    /// with a HEAD and retries with a larger buffer. If that size exceeds `max_bytes`, reads
    /// nothing and returns `Ok(Err(size))`.
    async fn get_single_item(
        &self,
        bucket: &str,
        item: &GetItem,
        mut buffer_bytes: usize,
        max_bytes: usize,
    ) -> Result<Result<(Buffer, Got), u64>, Error> {
        let options = item.to_get_options();
        let mut size_lookups_left = SIZE_LOOKUPS_MAX;
        loop {
            // Do not wait for space in the client's buffer pool. The caller may hold the whole
            // pool, so waiting could deadlock. If the pool has no space, allocate from the heap.
            let buffer = self.inner.domain.pool().try_lease(buffer_bytes.max(1));
            let buffer =
                buffer.unwrap_or_else(|| self.adopt_bytes(vec![0; buffer_bytes.max(1)].into()));
            match self.get_object(bucket, &item.key, buffer, &options).await {
                (buffer, Ok(read_output)) => {
                    return Ok(Ok((buffer.ok_or(Error::Broken)?, read_output)));
                }
                (_, Err(error))
                    if error.code() == Some("InvalidRequest") && size_lookups_left > 0 =>
                {
                    size_lookups_left -= 1;
                }
                (_, Err(error)) => return Err(error),
            }
            let (start, end) = self.head_object(bucket, &item.key, &options).await?.range;
            let item_bytes = end.saturating_sub(start);
            if item_bytes > max_bytes as u64 {
                return Ok(Err(item_bytes));
            }
            buffer_bytes = item_bytes as usize;
        }
    }
}

impl GetItem {
    pub(super) fn to_get_options(&self) -> GetOptions {
        GetOptions {
            range: self.range,
            ..GetOptions::default()
        }
    }
}

impl BatchReader<'_> {
    fn free_bytes(&self) -> usize {
        self.buffer
            .as_ref()
            .map_or(0, |buffer| buffer.len() - self.filled_bytes)
    }

    /// Requests the items as a batch, and repeats the request for the items that failed with a
    /// retryable error.
    async fn read_as_batch(&mut self) -> Result<(), Error> {
        let mut retry_state = RetryState::new(self.client, RetrySafety::ReadOnly);
        // An overlong key might not fit in a batch message. Read such an item with its own GET,
        // which then reports that the key is invalid.
        let (mut pending_indexes, overlong_key_indexes): (Vec<usize>, _) =
            (0..self.items.len()).partition(|index| self.items[*index].key.len() <= KEY_BYTES_MAX);
        self.single_get_indexes = overlong_key_indexes;
        let mut has_received_item_results = false;
        while !pending_indexes.is_empty() {
            let failure = match self.attempt_batch(&mut pending_indexes).await {
                Ok(None) => break,
                Ok(Some(item_failure)) => {
                    has_received_item_results = true;
                    item_failure
                }
                Err(failure) => failure,
            };
            if let Err(error) = retry_state.wait_for_retry(failure).await {
                return if has_received_item_results {
                    Ok(())
                } else {
                    Err(error)
                };
            }
        }
        Ok(())
    }

    /// Sends one batch request for the items in `pending_indexes`. Afterwards, that list holds only
    /// the items that failed with a retryable error. Returns `Ok` with the last such failure, if
    /// any. Returns `Err` if the whole request failed.
    async fn attempt_batch(
        &mut self,
        pending_indexes: &mut Vec<usize>,
    ) -> Result<Option<AttemptFailure>, AttemptFailure> {
        let response = match self.client.choose_route().await? {
            Route::Rdma(link) if self.client.supports_batches(&link).await? => self
                .send_get_many(&link, pending_indexes)
                .await?
                .map(|results| (link, results)),
            _ => None,
        };
        let Some((link, results)) = response else {
            self.single_get_indexes.append(pending_indexes);
            return Ok(None);
        };
        let batch_start_offset = self.filled_bytes;
        let mut last_retryable_failure = None;
        let mut oversized_items = Vec::new();
        for (index, item_result) in std::mem::take(pending_indexes).into_iter().zip(results) {
            let ItemResult {
                offset_or_size,
                result,
            } = item_result;
            let result = match result {
                Ok(response) => {
                    let offset = batch_start_offset.saturating_add(offset_or_size as usize);
                    self.verify_and_compact(&link, index, offset, response)
                        .await
                }
                Err(rejection) if rejection.code == BUFFER_TOO_SMALL => {
                    oversized_items.push((index, offset_or_size));
                    continue;
                }
                Err(rejection) => Err(rejection.into()),
            };
            self.batch_result.items[index] = result.map_err(|failure| {
                if failure.error.is_retryable() {
                    pending_indexes.push(index);
                    last_retryable_failure = Some(failure.clone());
                }
                failure.error
            });
        }
        let is_caller_memory = self.buffer_is_caller_memory();
        let received_bytes = self.filled_bytes - batch_start_offset;
        self.client.record_transfer_if_copied(
            is_caller_memory,
            &self.batch_result.served,
            received_bytes,
        );
        for (index, item_bytes) in oversized_items {
            // The gateway found no space for the item, but the buffer may have space now. One
            // request can use at most `GRANT_BYTES_MAX` of the buffer, and items that fail
            // verification free their space. If the item fits now, read it with its own GET.
            if item_bytes <= self.free_bytes() as u64 {
                self.single_get_indexes.push(index);
            } else {
                self.record_buffer_too_small(index, item_bytes);
            }
        }
        Ok(last_retryable_failure)
    }

    fn buffer_is_caller_memory(&self) -> bool {
        self.buffer
            .as_ref()
            .is_some_and(Buffer::is_externally_owned)
    }

    /// Sends one `GetMany` request, whose destination is the unfilled part of the buffer. Returns
    /// `None` if the RDMA device cannot register the buffer.
    async fn send_get_many(
        &mut self,
        link: &Arc<Link>,
        item_indexes: &[usize],
    ) -> Result<Option<Vec<ItemResult>>, AttemptFailure> {
        let granted_bytes = self.free_bytes().min(GRANT_BYTES_MAX);
        let granted_range = self.filled_bytes..self.filled_bytes + granted_bytes;
        let lost_buffer_error = Error::Buffer(
            "the destination buffer could not be reclaimed after the connection to the gateway broke",
        );
        let buffer = self.buffer.take().ok_or(lost_buffer_error)?;
        let grant = match link
            .core
            .connection
            .grant_write(buffer, granted_range, GRANT_TTL)
        {
            Ok(grant) => grant,
            Err(grant_failure) => {
                self.buffer = Some(grant_failure.buffer);
                return match grant_failure.error {
                    GrantError::NoResources if self.buffer_is_caller_memory() => Ok(None),
                    error => Err(error.into()),
                };
            }
        };
        let operation = Operation::GetMany {
            count: item_indexes.len() as u32,
            destination: (granted_bytes > 0).then(|| grant.remote()),
        };
        let grants = RequestGrants {
            write_grant: Some(grant),
            ..RequestGrants::default()
        };
        let mut call = match link.register_call(grants).await {
            Ok(call) => call,
            Err(UnsentRequest { failure, grants }) => {
                self.buffer = grants.revoke_into_buffer().await;
                return Err(failure);
            }
        };
        if let Err(failure) = call.send(object_request(self.bucket, "", operation)).await {
            self.buffer = call.reclaim_grants().await.revoke_into_buffer().await;
            return Err(failure);
        }
        let messages = split_into_messages(item_indexes.iter().map(|index| ReadItem {
            key: self.items[*index].key.clone(),
            range: self.items[*index].range,
        }));
        for items in messages {
            let message = ToGateway::ReadItems {
                request_id: call.request_id,
                items,
            };
            // A failed send means that the connection is broken. The loop below then receives
            // `RequestEvent::Broken`, and reclaims the buffer.
            if call.send_followup(&message).await.is_err() {
                break;
            }
        }
        let mut item_results = Vec::with_capacity(item_indexes.len());
        let response_timeout = self.client.response_timeout(granted_bytes);
        let reply = loop {
            match call.next_event(response_timeout).await {
                RequestEvent::ItemResults(next_results)
                    if item_results.len() < item_indexes.len() =>
                {
                    item_results.extend(next_results);
                }
                RequestEvent::Reply(reply) => break reply,
                RequestEvent::Broken(grants) => {
                    self.buffer = grants.revoke_into_buffer().await;
                    return Err(AttemptFailure::connection_broken(false));
                }
                _ => {}
            }
        };
        self.buffer = reply.grants.revoke_into_buffer().await;
        self.batch_result.served = link.served(reply.node_transport);
        match reply.result? {
            Response::BatchDone if item_results.len() == item_indexes.len() => {
                Ok(Some(item_results))
            }
            _ => Err(unexpected_response()),
        }
    }

    /// Verifies the data that the gateway wrote at `offset` for an item, and returns the item's
    /// result. If earlier items failed and left a gap, moves the data down to close the gap. This
    /// keeps the free space contiguous for retries.
    async fn verify_and_compact(
        &mut self,
        link: &Link,
        item_index: usize,
        offset: usize,
        response: Response,
    ) -> Result<GotItem, AttemptFailure> {
        let buffer = self.buffer.as_deref().unwrap_or_default();
        let data = buffer.get(offset..).filter(|_| offset >= self.filled_bytes);
        let data = data.ok_or_else(unexpected_response)?;
        let transport_info = self.batch_result.served.clone();
        let read_output =
            verify_gateway_read(response, data, transport_info, link.digest_kind).await?;
        let read_output = read_output.check_range(&self.items[item_index].to_get_options())?;
        if offset > self.filled_bytes
            && let Some(buffer) = self.buffer.as_mut()
        {
            buffer.copy_within(offset..offset + read_output.bytes, self.filled_bytes);
        }
        Ok(self.advance_past_item(read_output))
    }

    /// Advances `filled_bytes` past an item whose data is already at that offset, and returns the
    /// item's result.
    fn advance_past_item(&mut self, read_output: Got) -> GotItem {
        let offset = self.filled_bytes;
        self.filled_bytes += read_output.bytes;
        GotItem {
            object: read_output.object,
            range: read_output.range,
            offset,
            bytes: read_output.bytes,
        }
    }

    fn record_buffer_too_small(&mut self, item_index: usize, item_bytes: u64) {
        self.batch_result.missing_bytes =
            self.batch_result.missing_bytes.saturating_add(item_bytes);
        let message = buffer_too_small_message(item_bytes);
        self.batch_result.items[item_index] = Err(permanent_error(BUFFER_TOO_SMALL, message));
    }

    /// Reads the items in `single_get_indexes` with one GET each, and copies them into the buffer.
    /// Items larger than `GUESSED_ITEM_BYTES` are read one at a time, which bounds the memory for
    /// temporary buffers.
    async fn read_individually(&mut self) -> Result<(), Error> {
        let client = self.client;
        let bucket = self.bucket;
        let items = self.items;
        let outage_latch = &OutageLatch::default();
        let guessed_bytes = GUESSED_ITEM_BYTES.min(self.free_bytes());
        let start_read = |index: usize| async move {
            let read_future = Box::pin(client.get_single_item(
                bucket,
                &items[index],
                guessed_bytes,
                guessed_bytes,
            ));
            (index, outage_latch.run_unless_tripped(read_future).await)
        };
        let mut reads = futures::stream::iter(std::mem::take(&mut self.single_get_indexes))
            .map(start_read)
            .buffered(INDIVIDUAL_REQUESTS_IN_FLIGHT_MAX);
        while let Some((index, mut result)) = reads.next().await {
            let free_bytes = self.free_bytes();
            if let Ok(Err(item_bytes)) = result
                && item_bytes <= free_bytes as u64
            {
                let read_future =
                    client.get_single_item(bucket, &items[index], item_bytes as usize, free_bytes);
                result = outage_latch.run_unless_tripped(Box::pin(read_future)).await;
            }
            match result {
                Ok(Ok((temporary_buffer, read_output))) if read_output.bytes <= free_bytes => {
                    let offset = self.filled_bytes;
                    let buffer = self.buffer.as_mut();
                    buffer.ok_or(Error::Broken)?[offset..offset + read_output.bytes]
                        .copy_from_slice(&temporary_buffer[..read_output.bytes]);
                    if self.buffer_is_caller_memory() {
                        client.inner.record_copy(read_output.bytes);
                    }
                    self.batch_result.served = read_output.served.clone();
                    self.batch_result.items[index] = Ok(self.advance_past_item(read_output));
                }
                Ok(Ok((_, read_output))) => {
                    self.record_buffer_too_small(index, read_output.bytes as u64);
                }
                Ok(Err(item_bytes)) => self.record_buffer_too_small(index, item_bytes),
                Err(error) => self.batch_result.items[index] = Err(error),
            }
        }
        match outage_latch.0.get() {
            Some(error) if self.batch_result.items.iter().all(Result::is_err) => Err(error.clone()),
            _ => Ok(()),
        }
    }
}
