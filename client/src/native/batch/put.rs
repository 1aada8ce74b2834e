//! Batch writes (`put_many`). Small objects are sent together in `PutMany` requests. Large objects
//! and all retries are sent as single PUTs.
//!
//! A `PutMany` request first sends a descriptor (`WriteItem`) for each object, with its key,
//! headers and digest. The objects' bodies follow in one transfer.

use super::{INDIVIDUAL_REQUESTS_IN_FLIGHT_MAX, OutageLatch, PutItem, check_item_count};
use crate::native::config::PutDestination;
use crate::native::error::{AttemptFailure, Error, unexpected_response};
use crate::native::link::{Link, RequestEvent, RequestGrants};
use crate::native::objects::object_request;
use crate::native::put::PutCall;
use crate::native::results::Stored;
use crate::native::retry::{RetrySafety, RetryState};
use crate::native::{Client, Route};
use futures::StreamExt as _;
use std::sync::Arc;
use tenfour_rdma::Buffer;
use tenfour_types::native::batch::{
    ITEM_BYTES_PER_MESSAGE_MAX, ITEM_MESSAGES_MAX, PUT_MANY_BYTES_MAX, WriteItem, encoded_bytes,
    split_into_messages,
};
use tenfour_types::native::{Operation, Response, ToGateway, TransferMode};

/// Maximum size of an object that is sent in a batch. Batching lets small objects share an
/// erasure-coded stripe. A larger object gets its own stripes, so it gains nothing.
const BATCHED_OBJECT_BYTES_MAX: usize = 256 << 10;
/// Maximum total encoded size of the descriptors in one request. They must fit in
/// `ITEM_MESSAGES_MAX` messages. `split_into_messages` may leave each message half empty, so the
/// limit is about half of the messages' total capacity.
const REQUEST_DESCRIPTOR_BYTES_MAX: usize =
    (ITEM_MESSAGES_MAX / 2 - 1) * ITEM_BYTES_PER_MESSAGE_MAX;
/// Maximum number of `PutMany` requests in flight for one call.
const PUT_MANY_IN_FLIGHT_MAX: usize = 4;

type PutAttemptResult = Result<Stored, AttemptFailure>;

/// The items of one `PutMany` request.
#[derive(Default)]
struct RequestItems {
    item_indexes: Vec<usize>,
    descriptors: Vec<WriteItem>,
    body_bytes: usize,
    descriptor_bytes: usize,
}

impl Client {
    /// Stores up to 1,024 objects of any size in one bucket, and returns a result for each, in
    /// order. Objects of up to 256 KiB are sent together, and share erasure-coded stripes.
    ///
    /// Each object is committed separately, with its own precondition. Retries work as in
    /// [`Client::put_object`]. The objects are stored concurrently, so if two items have the same
    /// key, either may overwrite the other. If the call as a whole returns an error, no object was
    /// sent.
    pub async fn put_many(
        &self,
        bucket: &str,
        items: &[PutItem],
    ) -> Result<Vec<Result<Stored, Error>>, Error> {
        check_item_count(items.len())?;
        let link_if_batches_supported = |route| async move {
            Ok(match route {
                Route::Rdma(link) if self.supports_batches(&link).await? => Some(link),
                _ => None,
            })
        };
        let mut retry_state = RetryState::new(self, RetrySafety::ReadOnly);
        let mut batch_results: Vec<Option<PutAttemptResult>> = vec![None; items.len()];
        if let Some(link) = self
            .with_retries(&mut retry_state, link_if_batches_supported)
            .await?
        {
            let link = &link;
            let requests = plan_requests(link, bucket, items).await;
            let send_request =
                |request: RequestItems| self.pack_and_send_batch(link, bucket, items, request);
            let mut put_many_responses = futures::stream::iter(requests)
                .map(send_request)
                .buffer_unordered(PUT_MANY_IN_FLIGHT_MAX);
            while let Some(results) = put_many_responses.next().await {
                for (index, result) in results {
                    batch_results[index] = Some(result);
                }
            }
        }
        let outage_latch = &OutageLatch::default();
        let finish_item = |(index, batch_result): (usize, Option<PutAttemptResult>)| async move {
            let result = match batch_result.transpose() {
                Ok(Some(stored)) => Ok(stored),
                failed_or_unsent => {
                    let put_future = self.put_single_item(
                        bucket,
                        &items[index],
                        failed_or_unsent.err(),
                        outage_latch,
                    );
                    Box::pin(put_future).await
                }
            };
            (index, result)
        };
        let mut final_results = vec![Err(Error::Broken); items.len()];
        let mut finished_items = futures::stream::iter(batch_results.into_iter().enumerate())
            .map(finish_item)
            .buffer_unordered(INDIVIDUAL_REQUESTS_IN_FLIGHT_MAX);
        while let Some((index, result)) = finished_items.next().await {
            final_results[index] = result;
        }
        Ok(final_results)
    }

    /// Stores an item with its own PUT. `batch_failure` is set if the item has already failed in a
    /// batch request. The item is then sent again only if that failure allows a retry.
    async fn put_single_item(
        &self,
        bucket: &str,
        item: &PutItem,
        batch_failure: Option<AttemptFailure>,
        outage_latch: &OutageLatch,
    ) -> Result<Stored, Error> {
        let mut retry_state = self.new_put_retry_state(&item.options);
        let mut may_have_applied = false;
        if let Some(failure) = batch_failure {
            may_have_applied = failure.may_have_applied;
            retry_state.wait_for_retry(failure).await?;
        }
        let put_future = self.put(&mut retry_state, item.to_put_call(bucket), &item.body);
        match outage_latch.run_unless_tripped(put_future).await {
            Ok((stored, _)) => Ok(stored),
            Err(_) if may_have_applied => Err(Error::OutcomeUnknown),
            Err(error) => Err(error),
        }
    }

    /// Sends one `PutMany` request, and returns each item's index and result. If the client's
    /// buffer pool has no space for the bodies, sends nothing and returns an empty list. The caller
    /// then stores the items with single PUTs.
    async fn pack_and_send_batch(
        &self,
        link: &Arc<Link>,
        bucket: &str,
        items: &[PutItem],
        request: RequestItems,
    ) -> Vec<(usize, PutAttemptResult)> {
        let Some(mut packed_bodies) = self
            .inner
            .domain
            .pool()
            .try_lease(request.body_bytes.max(1))
        else {
            return Vec::new();
        };
        let mut offset = 0;
        for index in &request.item_indexes {
            let body = &items[*index].body;
            packed_bodies[offset..offset + body.len()].copy_from_slice(body);
            offset += body.len();
            if body.is_externally_owned() {
                self.inner.record_copy(body.len());
            }
        }
        let packed_bodies = (offset > 0).then_some(packed_bodies);
        let send_result = self
            .send_put_many(link, bucket, request.descriptors, packed_bodies)
            .await;
        let item_results =
            send_result.unwrap_or_else(|failure| vec![Err(failure); request.item_indexes.len()]);
        request.item_indexes.into_iter().zip(item_results).collect()
    }

    async fn send_put_many(
        &self,
        link: &Arc<Link>,
        bucket: &str,
        descriptors: Vec<WriteItem>,
        mut unsent_bodies: Option<Buffer>,
    ) -> Result<Vec<PutAttemptResult>, AttemptFailure> {
        let item_count = descriptors.len();
        let operation = Operation::PutMany {
            count: item_count as u32,
        };
        let mut call = link.register_call(RequestGrants::default()).await?;
        call.send(object_request(bucket, "", operation)).await?;
        // The gateway stores nothing until it has all descriptors and all bodies. So if the
        // connection breaks before the bodies are sent, no object has changed.
        for message_descriptors in split_into_messages(descriptors) {
            let message = ToGateway::WriteItems {
                request_id: call.request_id,
                items: message_descriptors,
            };
            let send_result = call.send_followup(&message).await;
            send_result.map_err(|_| AttemptFailure::connection_broken(unsent_bodies.is_none()))?;
        }
        let protocol_failure = || AttemptFailure {
            may_have_applied: true,
            ..unexpected_response()
        };
        let mut item_results = Vec::with_capacity(item_count);
        let reply = loop {
            match call
                .next_event(self.response_timeout(PUT_MANY_BYTES_MAX))
                .await
            {
                RequestEvent::ChunkDestination(chunk_index, remote_buffer) => {
                    let bodies = unsent_bodies.take().ok_or_else(protocol_failure)?;
                    let write_result = call
                        .write_chunk(bodies.freeze(), remote_buffer, chunk_index)
                        .await;
                    write_result.map_err(|_| AttemptFailure::connection_broken(true))?;
                }
                RequestEvent::ItemResults(next_results) if item_results.len() < item_count => {
                    item_results.extend(next_results);
                }
                RequestEvent::Reply(reply) => break reply,
                RequestEvent::Broken(_) => {
                    return Err(AttemptFailure::connection_broken(unsent_bodies.is_none()));
                }
                _ => return Err(protocol_failure()),
            }
        };
        if reply.result? != Response::BatchDone || item_results.len() != item_count {
            return Err(protocol_failure());
        }
        let transport_info = link.served(reply.node_transport);
        let results = item_results
            .into_iter()
            .map(|item_result| match item_result.result? {
                Response::Stored { etag, checksums } => Ok(Stored {
                    etag,
                    checksums,
                    served: transport_info.clone(),
                }),
                _ => Err(protocol_failure()),
            });
        Ok(results.collect())
    }
}

impl PutItem {
    fn to_put_call<'a>(&'a self, bucket: &'a str) -> PutCall<'a> {
        PutCall {
            object_or_part: PutDestination::Object,
            bucket,
            key: &self.key,
            options: &self.options,
        }
    }
}

/// Groups the small items into as few requests as the protocol's limits allow. Omits items whose
/// body or descriptor is too large for a batch.
async fn plan_requests(link: &Link, bucket: &str, items: &[PutItem]) -> Vec<RequestItems> {
    let mut requests = Vec::new();
    let mut current_request = RequestItems::default();
    for (index, item) in items.iter().enumerate() {
        let body_bytes = item.body.len();
        if body_bytes > BATCHED_OBJECT_BYTES_MAX {
            continue;
        }
        let options = &item.options;
        let digest = link.digest_kind.digest(&item.body).await;
        let descriptor = WriteItem {
            key: item.key.clone(),
            headers: options.headers.clone(),
            precondition: options.precondition.clone(),
            content: item.to_put_call(bucket).build_content(
                body_bytes,
                digest,
                TransferMode::Inline,
            ),
        };
        let descriptor_bytes = encoded_bytes(&descriptor);
        if descriptor_bytes > ITEM_BYTES_PER_MESSAGE_MAX {
            continue;
        }
        if current_request.body_bytes + body_bytes > PUT_MANY_BYTES_MAX
            || current_request.descriptor_bytes + descriptor_bytes > REQUEST_DESCRIPTOR_BYTES_MAX
        {
            requests.push(std::mem::take(&mut current_request));
        }
        current_request.item_indexes.push(index);
        current_request.descriptors.push(descriptor);
        current_request.body_bytes += body_bytes;
        current_request.descriptor_bytes += descriptor_bytes;
    }
    requests.extend((!current_request.descriptors.is_empty()).then_some(current_request));
    requests
}
