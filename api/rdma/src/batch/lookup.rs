//! The batches that read no data. `HeadMany` returns each object's metadata. A `GetMany` with
//! `Target::NewHandle` also opens a handle, through which the client can read the object later.

use super::truncate_oversized_key;
use crate::context::{RequestState, SessionContext};
use crate::encryption::with_customer_key_conditions;
use crate::follow_up::FollowUp;
use crate::objects::{access_request_for_operation, object_key, to_object_info};
use tenfour_ops::batch::{self, BatchRead};
use tenfour_ops::reading::ObjectMetadata;
use tenfour_ops::rejection::{Rejection, slow_down};
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::ReadRange;
use tenfour_types::Headers;
use tenfour_types::native::batch::{ItemResult, ReadItem};
use tenfour_types::native::{Operation, Range, Read, Refusal, Request, Response, VersionSelector};

impl SessionContext {
    pub(crate) async fn look_up_many(
        &self,
        batch_access_request: &AccessRequest,
        selector: VersionSelector<'_>,
        item_count: u32,
        batch_state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        let opens_handles = selector == VersionSelector::Open(None);
        let version = if opens_handles {
            VersionSelector::None
        } else {
            selector
        };
        let _permit = self.admit_batch(version, item_count)?;
        let extract_items = |follow_up| match follow_up {
            FollowUp::ReadItems(items) => Some(items),
            _ => None,
        };
        let items = self
            .receive_items(batch_state, item_count, extract_items)
            .await?;
        if items.iter().any(|item| item.range != Range::All) {
            let message =
                "A batch that opens objects or returns their metadata cannot specify a range.";
            return Err(Rejection::new("InvalidArgument", message));
        }
        let mut item_states = Vec::new();
        let mut reads = Vec::new();
        for (item_index, item) in items.into_iter().enumerate() {
            let (item_state, read) =
                self.prepare_lookup(batch_access_request, batch_state, item_index, item);
            item_states.push(item_state);
            reads.push(read);
        }
        let backend = &*self.server.backend;
        let open_results =
            batch::open_many(backend, &reads, batch_state.customer_key.as_ref()).await;
        let mut item_results = Vec::with_capacity(reads.len());
        for ((open_result, read), item_state) in
            open_results.into_iter().zip(reads).zip(item_states)
        {
            let result = open_result.and_then(|object| {
                let read = read?;
                if !opens_handles {
                    let range = object.range;
                    let metadata = ObjectMetadata::from_open_object(object)
                        .redact_for_requester(&read.access_request, &backend.config());
                    let object = to_object_info(&metadata, None);
                    return Ok(Response::Object { object, range });
                }
                // The bucket is being imported from another S3 store, and this object has not been
                // copied yet. Opening a handle would have to copy it first, which could delay the
                // batch for minutes. Return `SlowDown`, so that the client retries the item as a
                // separate request.
                if object.is_from_import_source() {
                    return Err(slow_down());
                }
                self.add_handle(
                    &read.access_request,
                    read.key,
                    object,
                    batch_state.started_at,
                )
            });
            self.finish_item(&item_state, &result);
            item_results.push(ItemResult {
                offset_or_size: 0,
                result: result.map_err(Refusal::from),
            });
        }
        self.send_results(batch_state.id, item_results).await?;
        Ok(Response::BatchDone)
    }

    fn prepare_lookup(
        &self,
        batch_access_request: &AccessRequest,
        batch_state: &RequestState,
        item_index: usize,
        item: ReadItem,
    ) -> (RequestState, Result<BatchRead, Rejection>) {
        let request = Request {
            bucket: batch_access_request.bucket().to_string(),
            key: truncate_oversized_key(&item.key).to_owned(),
            expected_owner: None,
            operation: Operation::Head(Read::default()),
        };
        let (item_state, access_result) =
            self.start_item(batch_access_request, batch_state, item_index, &request);
        let read = access_result.and_then(|access| {
            let key = &request.key;
            let version_selector = VersionSelector::None;
            let headers = Headers::default();
            let access = access_request_for_operation(
                &access,
                "GetObject",
                Some(key),
                version_selector,
                &headers,
            );
            Ok(BatchRead {
                access_request: with_customer_key_conditions(
                    access,
                    batch_state.customer_key.as_ref(),
                ),
                key: object_key(key)?,
                range: ReadRange::All,
            })
        });
        (item_state, read)
    }
}
