//! Batches that look keys up without reading their data.

use super::BATCH_ITEMS_MAX;
use super::each::{METADATA_REQUESTS_IN_FLIGHT_MAX, run_concurrently};
use crate::native::config::GetOptions;
use crate::native::error::{AttemptFailure, Error, unexpected_response};
use crate::native::link::{Link, RequestEvent, RequestGrants};
use crate::native::objects::object_request;
use crate::native::{Client, Route};
use std::sync::Arc;
use tenfour_types::limits::KEY_BYTES_MAX;
use tenfour_types::native::batch::{ReadItem, split_into_messages};
use tenfour_types::native::{
    Capabilities, ObjectInfo, Operation, Range, Request, Response, ToGateway,
};

impl Client {
    /// Returns the metadata of any number of objects, in order, with one request per 1,024 keys. A
    /// missing key is `Ok(None)`. Over HTTP, so is every key of a missing bucket.
    pub async fn head_many(
        &self,
        bucket: &str,
        keys: &[String],
    ) -> Vec<Result<Option<ObjectInfo>, Error>> {
        let mut results = vec![Err(Error::Broken); keys.len()];
        for (keys, results) in keys
            .chunks(BATCH_ITEMS_MAX)
            .zip(results.chunks_mut(BATCH_ITEMS_MAX))
        {
            let Some(batch_results) = self.try_head_batch(bucket, keys).await else {
                break;
            };
            for (result, batch_result) in results.iter_mut().zip(batch_results) {
                *result = batch_result.map_err(Error::from);
            }
        }
        // Single HEADs do the retries, and are used where batches are not supported.
        let pending: Vec<usize> = (0..keys.len())
            .filter(|index| results[*index].as_ref().is_err_and(Error::is_retryable))
            .collect();
        let head = |index: usize| async move {
            Ok(self
                .head_object(bucket, &keys[index], &GetOptions::default())
                .await?
                .object)
        };
        let heads = run_concurrently(
            pending.clone().into_iter().map(head),
            METADATA_REQUESTS_IN_FLIGHT_MAX,
        )
        .await;
        for (index, result) in pending.into_iter().zip(heads) {
            results[index] = result;
        }
        let missing_as_none = |result: Result<ObjectInfo, Error>| match result {
            Err(error) if error.code() == Some("NoSuchKey") => Ok(None),
            result => result.map(Some),
        };
        results.into_iter().map(missing_as_none).collect()
    }

    async fn try_head_batch(
        &self,
        bucket: &str,
        keys: &[String],
    ) -> Option<Vec<Result<ObjectInfo, AttemptFailure>>> {
        let Ok(Route::Rdma(link)) = self.choose_route().await else {
            return None;
        };
        // An overlong key might not fit in a batch message.
        if !link.capabilities.contains(Capabilities::HEAD_MANY)
            || keys.iter().any(|key| key.len() > KEY_BYTES_MAX)
        {
            return None;
        }
        let count = keys.len() as u32;
        let request = object_request(bucket, "", Operation::HeadMany { count });
        let to_object = |_: &str, response| match response {
            Response::Object { object, .. } => Ok(object),
            _ => Err(unexpected_response()),
        };
        self.look_up_batch(&link, request, keys, to_object)
            .await
            .ok()
    }

    /// Sends `request` with `keys` as its items, and converts each response as it arrives.
    pub(in crate::native) async fn look_up_batch<T>(
        &self,
        link: &Arc<Link>,
        request: Request,
        keys: &[String],
        convert: impl Fn(&str, Response) -> Result<T, AttemptFailure>,
    ) -> Result<Vec<Result<T, AttemptFailure>>, AttemptFailure> {
        let messages = split_into_messages(keys.iter().map(|key| ReadItem {
            key: key.clone(),
            range: Range::All,
        }));
        let mut call = link.register_call(RequestGrants::default()).await?;
        call.send(request).await?;
        for items in messages {
            let message = ToGateway::ReadItems {
                request_id: call.request_id,
                items,
            };
            // A failed send means that the connection is broken. The loop below then receives
            // `RequestEvent::Broken`.
            if call.send_followup(&message).await.is_err() {
                break;
            }
        }
        let mut results = Vec::new();
        let reply = loop {
            match call.next_event(self.response_timeout(0)).await {
                RequestEvent::ItemResults(items) => {
                    for (item, key) in items.into_iter().zip(&keys[results.len()..]) {
                        let response = item.result.map_err(AttemptFailure::from);
                        results.push(response.and_then(|response| convert(key, response)));
                    }
                }
                RequestEvent::Reply(reply) => break reply,
                RequestEvent::Broken(_) => return Err(AttemptFailure::connection_broken(false)),
                _ => {}
            }
        };
        match reply.result? {
            Response::BatchDone if results.len() == keys.len() => Ok(results),
            _ => Err(unexpected_response()),
        }
    }
}
