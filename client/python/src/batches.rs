//! Functions that read or store a batch of objects in one call. Each object or byte range in a
//! batch is called an item. If an item fails, its exception is returned as its result instead of
//! being raised.

use crate::calls::{BUFFER_TOO_SMALL, ClientCore};
use crate::client::{NativeClient, ObjectTuple, to_object_tuple};
use crate::errors;
use crate::memory::{Memory, PythonMemory, readable_slice};
use pyo3::exceptions::PyBufferError;
use pyo3::prelude::{Bound, IntoPyObject, Py, PyAny, PyResult, Python, pyfunction};
use pyo3::types::PyBytes;
use tenfour_client::native::{
    Buffer, Error, GetItem, GotItem, GotMany, Headers, Precondition, PutItem, PutOptions, Range,
    Stored,
};

/// Assumed size of each item. Used to size the buffer for the first batch request, before the real
/// sizes are known.
const GUESSED_ITEM_BYTES: usize = 128 << 10;
/// If the unread items are larger than this on average, each is read with its own GET. That is
/// faster for large items, because a batch request copies every item through an intermediate buffer
/// (the staging buffer).
const BATCH_AVERAGE_ITEM_BYTES_MAX: u64 = 1 << 20;
/// Maximum size of the staging buffer, which receives all items of one batch request before they
/// are copied into `bytes` objects.
const STAGING_BYTES_MAX: usize = 32 << 20;

/// A key, a start offset and an exclusive end offset. A negative start, `-n`, selects the object's
/// last `n` bytes.
type KeyAndRangeTuple = (String, i64, Option<u64>);
/// The item's offset in the buffer, its length, its offset in the object, and the object's
/// metadata.
type ItemReadTuple = (usize, usize, u64, ObjectTuple);
/// The result of a batch read:
/// - a result for each item;
/// - the total size of the items that did not fit in the buffer;
/// - the name of the client-to-gateway transport.
type BatchReadTuple = (Vec<ItemOutcome<ItemReadTuple>>, u64, String);
/// The ETag, the name of the client-to-gateway transport, and the name of the gateway-to-node
/// transport.
type PutItemResultTuple = (String, String, String);

/// An item's result as Python sees it: a value or an exception object.
#[derive(IntoPyObject)]
pub enum ItemOutcome<T> {
    Value(T),
    Exception(Py<PyAny>),
}

impl<T> ItemOutcome<T> {
    pub fn new(py: Python<'_>, result: Result<T, Error>) -> Self {
        match result {
            Ok(value) => Self::Value(value),
            Err(error) => {
                Self::Exception(errors::to_exception(py, &error).into_value(py).into_any())
            }
        }
    }
}

fn to_get_item((key, start, stop): KeyAndRangeTuple) -> GetItem {
    GetItem::new(key).with_range(match (start, stop) {
        (0, None) => Range::All,
        (..0, _) => Range::Last(start.unsigned_abs()),
        _ => Range::From(start.unsigned_abs(), stop),
    })
}

fn require_host_memory(memory: Memory) -> PyResult<PythonMemory> {
    match memory {
        Memory::Host(memory) => Ok(memory),
        Memory::Device(_) => Err(PyBufferError::new_err(
            "batch calls support only host memory: for an array on a GPU, use put_object or get_object_into",
        )),
    }
}

/// Allocates a staging buffer and reads the items into it. The buffer's size is `buffer_bytes`,
/// capped at `STAGING_BYTES_MAX`.
async fn read_into_staging_buffer(
    core: &ClientCore,
    bucket: &str,
    items: &[GetItem],
    buffer_bytes: usize,
) -> Result<(Buffer, GotMany), Error> {
    let buffer_bytes = buffer_bytes.clamp(1, STAGING_BYTES_MAX);
    // Use the client's buffer pool only if that leaves at least half of the pool's free space for
    // concurrent calls. Otherwise use the heap.
    let buffer = if buffer_bytes <= core.client.free_bytes() / 2 {
        core.client.buffer(buffer_bytes).await?
    } else {
        core.client.adopt_bytes(vec![0; buffer_bytes].into())
    };
    let (buffer, result) = core.client.get_many(bucket, items, buffer).await;
    let batch_result = result?;
    Ok((buffer.ok_or(Error::Broken)?, batch_result))
}

/// Reads items into new `bytes` objects. Returns `None` for each item that is too large to benefit
/// from a batch. The caller must read those items with single GETs.
#[pyfunction]
pub fn get_many(
    py: Python<'_>,
    client: &NativeClient,
    bucket: &str,
    items: Vec<KeyAndRangeTuple>,
) -> PyResult<Vec<Option<ItemOutcome<Py<PyBytes>>>>> {
    let core = client.core(py)?;
    let mut item_outcomes: Vec<_> = items.iter().map(|_| None).collect();
    let mut buffer_bytes = items.len() * GUESSED_ITEM_BYTES;
    let mut unread_indexes_and_items: (Vec<usize>, Vec<GetItem>) =
        items.into_iter().map(to_get_item).enumerate().unzip();
    let mut are_sizes_known = false;
    while !unread_indexes_and_items.0.is_empty() {
        let (indexes, items) = std::mem::take(&mut unread_indexes_and_items);
        let (buffer, batch_result) = core.wait(py, || {
            read_into_staging_buffer(&core, bucket, &items, buffer_bytes)
        })?;
        let requested_count = items.len();
        for ((index, item), result) in indexes.into_iter().zip(items).zip(batch_result.items) {
            if matches!(&result, Err(error) if error.code() == Some(BUFFER_TOO_SMALL)) {
                unread_indexes_and_items.0.push(index);
                unread_indexes_and_items.1.push(item);
                continue;
            }
            let copy_to_bytes_object = |item: GotItem| {
                core.record_copy(item.bytes);
                PyBytes::new(py, &buffer[item.span()]).unbind()
            };
            item_outcomes[index] = Some(ItemOutcome::new(py, result.map(copy_to_bytes_object)));
        }
        // Once the buffer is sized from the real item sizes, each request should read at least one
        // item. If a request reads none, the objects are growing or exceed `STAGING_BYTES_MAX`.
        // Leave those objects to the caller, which reads each with its own GET.
        let is_stuck = are_sizes_known && unread_indexes_and_items.0.len() == requested_count;
        if is_stuck
            || batch_result.missing_bytes
                > unread_indexes_and_items.0.len() as u64 * BATCH_AVERAGE_ITEM_BYTES_MAX
        {
            break;
        }
        (buffer_bytes, are_sizes_known) = (batch_result.missing_bytes as usize, true);
    }
    Ok(item_outcomes)
}

/// Reads items into the caller's buffer.
#[pyfunction]
pub fn get_many_into(
    py: Python<'_>,
    client: &NativeClient,
    bucket: &str,
    items: Vec<KeyAndRangeTuple>,
    buffer: &Bound<'_, PyAny>,
) -> PyResult<BatchReadTuple> {
    let core = client.core(py)?;
    let items: Vec<GetItem> = items.into_iter().map(to_get_item).collect();
    let memory = require_host_memory(Memory::from_writable_object(buffer)?)?;
    let batch_result = core
        .wait_or_disconnect(py, || async {
            let destination = core.prepare_destination(memory).await?;
            core.client.get_many(bucket, &items, destination).await.1
        })?
        .map_err(|error| errors::to_exception(py, &error))?;
    let to_tuple = |item: GotItem| {
        let object = to_object_tuple(item.object);
        (item.offset, item.bytes, item.range.0, object)
    };
    let item_outcomes = batch_result
        .items
        .into_iter()
        .map(|result| ItemOutcome::new(py, result.map(to_tuple)));
    Ok((
        item_outcomes.collect(),
        batch_result.missing_bytes,
        batch_result.served.carrier,
    ))
}

/// Stores buffers as objects, all with the same headers.
#[pyfunction]
pub fn put_many(
    py: Python<'_>,
    client: &NativeClient,
    bucket: &str,
    objects: Vec<(String, Bound<'_, PyAny>)>,
    headers: Vec<(String, String)>,
    only_if_absent: bool,
) -> PyResult<Vec<ItemOutcome<PutItemResultTuple>>> {
    let core = client.core(py)?;
    let options = PutOptions {
        headers: Headers(headers),
        precondition: match only_if_absent {
            true => Precondition::Absent,
            false => Precondition::None,
        },
        ..PutOptions::default()
    };
    let mut items = Vec::with_capacity(objects.len());
    for (key, python_buffer) in objects {
        let host_region = core
            .client
            .adopt(require_host_memory(Memory::from_object(&python_buffer)?)?);
        let body = readable_slice(&host_region, 0..host_region.bytes())
            .map_err(|error| errors::to_exception(py, &error))?;
        items.push(PutItem::new(key, body).with_options(options.clone()));
    }
    let client = &core.client;
    let put_results = core.wait(py, || async move { client.put_many(bucket, &items).await })?;
    let to_tuple = |Stored { etag, served, .. }| (etag.to_string(), served.carrier, served.fabric);
    Ok(put_results
        .into_iter()
        .map(|result| ItemOutcome::new(py, result.map(to_tuple)))
        .collect())
}
