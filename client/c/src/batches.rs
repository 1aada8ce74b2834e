//! C functions that read or store a batch of objects in one call. They return a result for each
//! object, in read-only C structures that are called views.
#![allow(unsafe_code)] // Exports functions to C with `no_mangle`.
#![allow(clippy::too_many_arguments)] // The signatures mirror the C API.

use crate::call::{Call, PreparedCall, run_call};
use crate::client::Client;
use crate::error::{CallError, ErrorKind};
use crate::memory::{ReadDestination, WriteSource};
use crate::options::{CPutOptions, parse_range};
use crate::raw::{ArrayPtr, CStrPtr, DataPtr, Handle, OptionsPtr, OutPtr, ViewPtr};
use crate::views::{BatchView, ErrorView, ResultView, batch_view, object_view, stored_object_view};
use tenfour_client::native::{BATCH_ITEMS_MAX, Error, GetItem, GotItem, GotMany, PutItem, Stored};

/// Mirrors `tenfour_get_item` in `tenfour.h`.
#[repr(C)]
#[derive(Clone, Copy)]
struct CGetItem {
    key: CStrPtr,
    start: u64,
    length: u64,
    last: u64,
}

/// Mirrors `tenfour_put_item` in `tenfour.h`.
#[repr(C)]
#[derive(Clone, Copy)]
struct CPutItem {
    key: CStrPtr,
    data: DataPtr,
    size: usize,
    options: OptionsPtr<CPutOptions>,
}

fn copy_items<T: Copy>(items: ArrayPtr<T>, count: usize) -> Result<Vec<T>, CallError> {
    if count > BATCH_ITEMS_MAX {
        return Err(CallError::invalid_argument(format!(
            "a batch is limited to {BATCH_ITEMS_MAX} items, got {count}: split it into several calls"
        )));
    }
    items.to_vec(count, "items")
}

fn with_item_index(index: usize, error: CallError) -> CallError {
    CallError {
        message: format!("item {index}: {}", error.message),
        ..error
    }
}

fn device_memory_error() -> CallError {
    let message = "batches need host memory: for GPU memory, use tenfour_get_object or \
                   tenfour_put_object";
    CallError::invalid_argument(message.to_owned())
}

fn batch_view_from_get_results(batch: GotMany) -> ViewPtr<BatchView> {
    let to_result_view = |result: Result<GotItem, Error>| match result {
        Ok(item) => {
            let item_view = object_view(&item.object, item.range, &batch.served.carrier);
            ResultView::success(item_view, item.offset)
        }
        Err(error) => {
            let mut error = CallError::from(error);
            if error.kind == ErrorKind::BufferTooSmall {
                error.needed_bytes = batch.missing_bytes;
            }
            ResultView::failure(&error)
        }
    };
    batch_view(batch.items.into_iter().map(to_result_view).collect())
}

fn result_view_from_put_result((result, item): (Result<Stored, Error>, &PutItem)) -> ResultView {
    match result {
        Ok(Stored { etag, served, .. }) => {
            let size = item.body.len() as u64;
            let object = stored_object_view(size, &etag.to_string(), None, &served.carrier);
            ResultView::success(object, 0)
        }
        Err(error) => ResultView::failure(&error.into()),
    }
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_get_many(
    client: Handle<Client>,
    bucket: CStrPtr,
    items: ArrayPtr<CGetItem>,
    count: usize,
    data: DataPtr,
    size: usize,
    batch: OutPtr<ViewPtr<BatchView>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let bucket = bucket.to_required_string("bucket")?;
        let batch_out = batch.require_non_null("batch")?;
        let mut sdk_items = Vec::new();
        for (item_index, item) in copy_items(items, count)?.into_iter().enumerate() {
            let add_item_index = |error| with_item_index(item_index, error);
            let key = item.key.to_required_string("key").map_err(add_item_index)?;
            let range = parse_range(item.start, item.length, item.last).map_err(add_item_index)?;
            sdk_items.push(GetItem::new(key).with_range(range));
        }
        let (destination, borrowed_memory) =
            client.memory.borrow_for_read(data.to_raw_slice(size)?)?;
        let ReadDestination::Host(destination) = destination else {
            return Err(device_memory_error());
        };
        let sdk_client = client.sdk.clone();
        let future = async move {
            let get_results = sdk_client
                .get_many(&bucket, &sdk_items, destination)
                .await
                .1?;
            batch_out.set(|| batch_view_from_get_results(get_results));
            Ok(())
        };
        Ok(PreparedCall {
            future,
            borrowed_memory: vec![borrowed_memory.without_early_release()],
            is_mutating: false,
        })
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_put_many(
    client: Handle<Client>,
    bucket: CStrPtr,
    items: ArrayPtr<CPutItem>,
    count: usize,
    batch: OutPtr<ViewPtr<BatchView>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let bucket = bucket.to_required_string("bucket")?;
        let batch_out = batch.require_non_null("batch")?;
        let mut sdk_items = Vec::new();
        let mut borrowed_memory = Vec::new();
        for (item_index, item) in copy_items(items, count)?.into_iter().enumerate() {
            let add_item_index = |error| with_item_index(item_index, error);
            let key = item.key.to_required_string("key").map_err(add_item_index)?;
            let options = item.options.read().map_err(add_item_index)?;
            let options = options.to_sdk_options().map_err(add_item_index)?;
            let item_data = item.data.to_raw_slice(item.size).map_err(add_item_index)?;
            let (WriteSource::Host(body), item_memory) =
                client.memory.borrow_for_write(item_data)?
            else {
                return Err(device_memory_error());
            };
            sdk_items.push(PutItem::new(key, body).with_options(options));
            borrowed_memory.push(item_memory.without_early_release());
        }
        let sdk_client = client.sdk.clone();
        let future = async move {
            let put_results = sdk_client.put_many(&bucket, &sdk_items).await?;
            let result_views = put_results
                .into_iter()
                .zip(&sdk_items)
                .map(result_view_from_put_result);
            batch_out.set(|| batch_view(result_views.collect()));
            Ok(())
        };
        Ok(PreparedCall {
            future,
            borrowed_memory,
            is_mutating: true,
        })
    })
}
