//! Handles `GetMany`, which reads a batch of objects. Each object in the batch is called an item.
//! The objects are written back to back into the client's buffer, so many small objects need only
//! one RDMA WRITE.

use super::truncate_oversized_key;
use crate::context::{RequestState, SessionContext};
use crate::digest::Digester;
use crate::encryption::with_customer_key_conditions;
use crate::follow_up::FollowUp;
use crate::objects::{
    access_request_for_operation, build_read_request, object_key, part_count_if_part_requested,
    to_object_info,
};
use crate::writer::ClientMemoryWriter;
use tenfour_ops::batch::{self, BatchRead, OpenResult};
use tenfour_ops::reading::ObjectMetadata;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::requester::{AccessRequest, Requester};
use tenfour_ops::transfer::{OpenObject, ReadError};
use tenfour_rdma::Remote;
use tenfour_types::Headers;
use tenfour_types::native::batch::{
    BUFFER_TOO_SMALL, ItemResult, ReadItem, buffer_too_small_message,
};
use tenfour_types::native::{Operation, Read, Refusal, Request, Response, VersionSelector};

/// Padding for the unsent part of an object whose read failed midway.
static ZEROS: [u8; 64 << 10] = [0; _];

/// Items up to this size are copied. They share the buffers in which the nodes' responses arrive, so
/// sending one in place would let a stalled client hold far more memory than is counted.
const COPIED_ITEM_BYTES_MAX: u64 = 1 << 20;

impl SessionContext {
    pub(crate) async fn get_many(
        &self,
        batch_access_request: &AccessRequest,
        version_selector: VersionSelector<'_>,
        item_count: u32,
        destination: Option<Remote>,
        batch_state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        let _permit = self.admit_batch(version_selector, item_count)?;
        let extract_items = |follow_up| match follow_up {
            FollowUp::ReadItems(items) => Some(items),
            _ => None,
        };
        let items = self
            .receive_items(batch_state, item_count, extract_items)
            .await?;
        let (mut item_state, reads) =
            self.prepare_reads(batch_access_request, batch_state, &items)?;
        let backend = &*self.server.backend;
        let mut open_results =
            batch::open_many(backend, &reads, batch_state.customer_key.as_ref()).await;
        let capacity_bytes = destination.map_or(0, |destination| u64::from(destination.bytes));
        let rejected_object_sizes = reject_overflowing_objects(&mut open_results, capacity_bytes);

        let mut open_results = open_results.into_iter();
        let mut item_index = 0;
        let mut destination_offset = 0;
        while item_index < reads.len() {
            let prefetched_objects = batch::prefetch_next_window(backend, &mut open_results).await;
            let prefetched_bytes: u64 = prefetched_objects
                .iter()
                .flatten()
                .map(requested_bytes)
                .sum();
            // The casts are safe: the objects fit in the destination, whose length is a `u32`.
            let window_destination = destination.and_then(|destination| {
                destination.subrange(destination_offset as u32, prefetched_bytes as u32)
            });
            let mut writer = ClientMemoryWriter::new(
                self,
                window_destination,
                prefetched_bytes,
                Digester::Crc64(0),
            );
            let mut item_results = Vec::with_capacity(prefetched_objects.len());
            for open_result in prefetched_objects {
                let read = reads[item_index].as_ref();
                let requester = read.ok().map(|read| read.access_request.requester());
                let request_context = requester.and_then(Requester::request_context);
                item_state.switch_to_item(
                    item_index,
                    truncate_oversized_key(&items[item_index].key),
                    request_context,
                );
                let (offset_or_size, result) = match (open_result, read) {
                    (Ok(object), Ok(read)) => {
                        let object_offset = destination_offset;
                        destination_offset += requested_bytes(&object);
                        batch_state.transports = object.transports;
                        let result = self.write_object(&mut writer, read, object).await;
                        // The client may already have received some of the object's data, so audit
                        // the read before failing the batch.
                        let result = result.inspect_err(|error| {
                            self.finish_item(&item_state, &Err(error.clone()));
                        })?;
                        (object_offset, result)
                    }
                    (Err(error), _) => (rejected_object_sizes[item_index], Err(error)),
                    (_, Err(error)) => (0, Err(error.clone())),
                };
                self.finish_item(&item_state, &result);
                item_results.push(ItemResult {
                    offset_or_size,
                    result: result.map_err(Refusal::from),
                });
                item_index += 1;
            }
            writer.flush().await?;
            self.send_results(batch_state.id, item_results).await?;
        }
        Ok(Response::BatchDone)
    }

    /// Builds the read request of each item. Also returns a single `RequestState`, which the caller
    /// reuses to record each item's audit entry and metrics.
    fn prepare_reads(
        &self,
        batch_access_request: &AccessRequest,
        batch_state: &RequestState,
        items: &[ReadItem],
    ) -> Result<(RequestState, Vec<Result<BatchRead, Rejection>>), Rejection> {
        let template_request = Request {
            bucket: batch_access_request.bucket().to_string(),
            key: String::new(),
            expected_owner: None,
            operation: Operation::Get {
                read: Read::default(),
                destination: None,
            },
        };
        let (item_state, access) =
            self.start_item(batch_access_request, batch_state, 0, &template_request);
        let version_selector = VersionSelector::None;
        let headers = Headers::default();
        let access =
            access_request_for_operation(&access?, "GetObject", None, version_selector, &headers);
        let access = with_customer_key_conditions(access, batch_state.customer_key.as_ref());
        let to_read = |item: &ReadItem| -> Result<BatchRead, Rejection> {
            let read_options = Read {
                range: item.range,
                ..Read::default()
            };
            Ok(BatchRead {
                key: object_key(&item.key)?,
                range: build_read_request(read_options, version_selector, None)?.range,
                access_request: access.with_separate_audit_entry(None).for_key(&item.key),
            })
        };
        Ok((item_state, items.iter().map(to_read).collect()))
    }

    /// Writes an object's data to the client's buffer, right after the previous object. The inner
    /// error fails only this object. The outer error means that nothing more can be written to the
    /// client.
    async fn write_object(
        &self,
        writer: &mut ClientMemoryWriter<'_>,
        read: &BatchRead,
        mut object: OpenObject,
    ) -> Result<Result<Response, Rejection>, Rejection> {
        writer.digester = Digester::for_read(&object, self.accepts_crc64);
        let mut remaining_bytes = requested_bytes(&object);
        let is_small = remaining_bytes <= COPIED_ITEM_BYTES_MAX;
        while remaining_bytes > 0 {
            let error = match object.body.next().await {
                Some(Ok(data)) if data.len() as u64 <= remaining_bytes => {
                    if is_small {
                        writer.push_copy(&data).await?;
                    } else {
                        writer.push(&data).await?;
                    }
                    remaining_bytes -= data.len() as u64;
                    continue;
                }
                Some(Err(error)) => error,
                _ => ReadError::ShardsUnavailable(
                    "the object's data has the wrong length".to_owned(),
                ),
            };
            // Pad with zeros, so that the following objects keep their offsets.
            while remaining_bytes > 0 {
                let zeros = &ZEROS[..remaining_bytes.min(ZEROS.len() as u64) as usize];
                writer.push_copy(zeros).await?;
                remaining_bytes -= zeros.len() as u64;
            }
            return Ok(Err(error.into()));
        }
        let range = object.range;
        let part_count = object.part_count;
        let metadata = ObjectMetadata::from_open_object(object)
            .redact_for_requester(&read.access_request, &self.server.backend.config());
        Ok(Ok(Response::Read {
            object: to_object_info(
                &metadata,
                part_count_if_part_requested(read.range, part_count),
            ),
            range,
            digest: writer.digester.finish(),
        }))
    }
}

fn requested_bytes(object: &OpenObject) -> u64 {
    object.range.1 - object.range.0
}

/// Subtracts each object's size from `free_bytes`, in order. An object that does not fit is
/// replaced with a buffer-too-small error. Returns one value per object: its size if it was
/// rejected, and otherwise 0.
fn reject_overflowing_objects(open_results: &mut [OpenResult], mut free_bytes: u64) -> Vec<u64> {
    let reject_if_too_large = |result: &mut OpenResult| {
        let object_bytes = result.as_ref().map_or(0, requested_bytes);
        if object_bytes <= free_bytes {
            free_bytes -= object_bytes;
            return 0;
        }
        *result = Err(Rejection::new(
            BUFFER_TOO_SMALL,
            buffer_too_small_message(object_bytes),
        ));
        object_bytes
    };
    open_results.iter_mut().map(reject_if_too_large).collect()
}
