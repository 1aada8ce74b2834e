//! Handles `PutMany`, which writes a batch of objects. Their bodies arrive in one RDMA WRITE, and
//! are then stored by concurrent PUTs. Because the PUTs start together, the gateway can pack
//! several objects into one erasure-coded stripe.

use super::{next_follow_up, truncate_oversized_key};
use crate::body::GRANT_TTL;
use crate::context::{RequestState, SessionContext};
use crate::follow_up::FollowUp;
use crate::memory::MemoryPermit;
use crate::writer::connection_lost_error;
use futures::future::join_all;
use tenfour_ops::rejection::{Rejection, Retry, slow_down};
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::SourceError;
use tenfour_rdma::Frozen;
use tenfour_types::Scaled as _;
use tenfour_types::native::batch::{ItemResult, PUT_MANY_BYTES_MAX, WriteItem};
use tenfour_types::native::{
    Operation, Refusal, Request, Response, ToClient, TransferMode, VersionSelector,
};

impl SessionContext {
    pub(crate) async fn put_many(
        &self,
        batch_access_request: &AccessRequest,
        version_selector: VersionSelector<'_>,
        item_count: u32,
        batch_state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        let _permit = self.admit_batch(version_selector, item_count)?;
        let extract_items = |follow_up| match follow_up {
            FollowUp::WriteItems(items) => Some(items),
            _ => None,
        };
        let items = self
            .receive_items(batch_state, item_count, extract_items)
            .await?;
        let sizes = items.iter().map(|item| item.content.size);
        let total_bytes = sizes.fold(0, u64::saturating_add);
        if total_bytes > PUT_MANY_BYTES_MAX as u64
            || items
                .iter()
                .any(|item| item.content.mode != TransferMode::Inline)
        {
            let message = format!(
                "The objects of a PutMany request must use the inline transfer mode, and are limited to \
                 {PUT_MANY_BYTES_MAX} bytes in total."
            );
            return Err(Rejection::new("InvalidArgument", message));
        }
        let (bodies, _memory_permit) = self
            .receive_bodies(total_bytes as usize, batch_state)
            .await?;

        let mut put_futures = Vec::new();
        let mut offset = 0;
        for (item_index, item) in items.into_iter().enumerate() {
            let end = offset + item.content.size as usize;
            let body = bodies.slice(offset..end);
            put_futures.push(Box::pin(self.put_item(
                batch_access_request,
                batch_state,
                item_index,
                item,
                body,
            )));
            offset = end;
        }
        let mut item_results = Vec::with_capacity(put_futures.len());
        for (item_state, result) in join_all(put_futures).await {
            if result.is_ok() {
                batch_state.transports = item_state.transports;
            }
            item_results.push(ItemResult {
                offset_or_size: 0,
                result: result.map_err(Refusal::from),
            });
        }
        let send_result = self.send_results(batch_state.id, item_results).await;
        send_result.map_err(|error| error.with_retry(Retry::OutcomeUnknown))?;
        Ok(Response::BatchDone)
    }

    /// Grants the client RDMA write access to one buffer for all bodies. Returns the buffer once
    /// the client has written it and the access has been revoked.
    async fn receive_bodies(
        &self,
        total_bytes: usize,
        batch_state: &mut RequestState,
    ) -> Result<(Frozen, MemoryPermit), Rejection> {
        let allocation = self.allocator.lease(total_bytes.max(1)).await;
        let (mut buffer, permit) = allocation.map_err(|_| slow_down())?;
        // Zero the buffer, so that its previous contents cannot leak. Otherwise a client could skip
        // the RDMA WRITE, declare the digest of a guess, and learn whether the guess was right.
        buffer.fill(0);
        if total_bytes == 0 {
            return Ok((buffer.freeze(), permit));
        }
        let connection = &self.sender.connection;
        let grant = connection.grant_write(buffer, 0..total_bytes, GRANT_TTL.scaled());
        let grant = grant.map_err(|_| slow_down())?;
        let message = ToClient::WriteHere {
            request_id: batch_state.id,
            chunk_number: 0,
            remote: grant.remote(),
        };
        let send_result = self.sender.send(&message).await;
        send_result.map_err(connection_lost_error)?;
        match next_follow_up(batch_state, self.follow_up_deadline()).await? {
            FollowUp::ChunkWritten(0) => Ok((grant.seal().await.into_buffer().freeze(), permit)),
            _ => Err(SourceError::Truncated.into()),
        }
    }

    async fn put_item(
        &self,
        batch_access_request: &AccessRequest,
        batch_state: &RequestState,
        item_index: usize,
        item: WriteItem,
        body: Option<Frozen>,
    ) -> (RequestState, Result<Response, Rejection>) {
        let request = Request {
            bucket: batch_access_request.bucket().to_string(),
            key: truncate_oversized_key(&item.key).to_owned(),
            expected_owner: None,
            operation: Operation::Put {
                headers: item.headers.clone(),
                precondition: item.precondition.clone(),
                content: item.content.clone(),
            },
        };
        let (mut item_state, access_result) =
            self.start_item(batch_access_request, batch_state, item_index, &request);
        item_state.item_body = body;
        item_state.customer_key = batch_state.customer_key.clone();
        let result = match access_result {
            Ok(access) => {
                let key_and_version = (request.key.as_str(), VersionSelector::None);
                let headers_and_precondition = (item.headers, item.precondition);
                self.put(
                    &access,
                    key_and_version,
                    headers_and_precondition,
                    item.content,
                    &mut item_state,
                )
                .await
            }
            Err(error) => Err(error),
        };
        self.finish_item(&item_state, &result);
        (item_state, result)
    }
}
