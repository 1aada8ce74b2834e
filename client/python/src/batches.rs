//! Functions that read or store a batch of objects in one call. Each object or byte range in a
//! batch is called an item. If an item fails, its exception is returned as its result instead of
//! being raised.

use crate::calls::ClientCore;
use crate::client::{
    NativeClient, parse_precondition, to_object_tuple, to_read_result_tuple, to_stored_tuple,
};
use crate::completion::{Call, Cleanup};
use crate::errors;
use crate::memory::Memory;
use pyo3::exceptions::PyBufferError;
use pyo3::prelude::{Bound, IntoPyObject, Py, PyAny, PyResult, Python, pyfunction};
use pyo3::types::PyBytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_client::native::{
    Buffer, Error, GetItem, GotItem, GotMany, Headers, PutOptions, Range,
};

/// Maximum size of the staging buffer, which receives all items of one batch request before they
/// are copied into `bytes` objects.
const STAGING_BYTES_MAX: usize = 32 << 20;

/// A key, a start offset and an exclusive end offset. A negative start, `-n`, selects the object's
/// last `n` bytes.
type KeyAndRangeTuple = (String, i64, Option<u64>);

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

fn to_outcomes<T, U>(
    py: Python<'_>,
    results: Vec<Result<T, Error>>,
    convert: impl Fn(T) -> U,
) -> Vec<ItemOutcome<U>> {
    results
        .into_iter()
        .map(|result| ItemOutcome::new(py, result.map(&convert)))
        .collect()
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
    core.record_copy(
        batch_result
            .items
            .iter()
            .flatten()
            .map(|item| item.bytes)
            .sum(),
    );
    Ok((buffer.ok_or(Error::Broken)?, batch_result))
}

/// Reads items into new `bytes` objects, through a staging buffer of `buffer_bytes`. The result also has
/// the total size of the items that did not fit.
#[pyfunction]
pub fn get_many(
    py: Python<'_>,
    client: &NativeClient,
    bucket: String,
    items: Vec<KeyAndRangeTuple>,
    buffer_bytes: usize,
) -> PyResult<Call> {
    let items: Vec<GetItem> = items.into_iter().map(to_get_item).collect();
    let run = move |core: Arc<ClientCore>| async move {
        read_into_staging_buffer(&core, &bucket, &items, buffer_bytes).await
    };
    Ok(Call::new(
        client.core(py)?,
        Cleanup::None,
        run,
        |py, (buffer, batch)| {
            let to_bytes = |item: GotItem| PyBytes::new(py, &buffer[item.span()]).unbind();
            Ok((to_outcomes(py, batch.items, to_bytes), batch.missing_bytes))
        },
    ))
}

/// Packs items into the caller's buffer.
#[pyfunction]
pub fn get_many_into(
    py: Python<'_>,
    client: &NativeClient,
    bucket: String,
    items: Vec<KeyAndRangeTuple>,
    buffer: &Bound<'_, PyAny>,
) -> PyResult<Call> {
    let core = client.core(py)?;
    let items: Vec<GetItem> = items.into_iter().map(to_get_item).collect();
    let Memory::Host(memory) = Memory::from_writable_object(buffer)? else {
        return Err(PyBufferError::new_err(
            "get_many_into supports only host memory: for arrays on a GPU, use get_each_into",
        ));
    };
    let run = |core: Arc<ClientCore>| async move {
        let destination = core.prepare_destination(memory).await?;
        core.client.get_many(&bucket, &items, destination).await.1
    };
    let cleanup = Cleanup::StopWrites(Arc::default());
    Ok(Call::new(core, cleanup, run, |py, batch| {
        let to_tuple = |item: GotItem| {
            (
                item.offset,
                item.bytes,
                item.range.0,
                to_object_tuple(item.object),
            )
        };
        Ok((
            to_outcomes(py, batch.items, to_tuple),
            batch.missing_bytes,
            batch.served.carrier,
        ))
    }))
}

/// Reads each item into its own buffer.
#[pyfunction]
pub fn get_each_into(
    py: Python<'_>,
    client: &NativeClient,
    bucket: String,
    items: Vec<(KeyAndRangeTuple, Bound<'_, PyAny>)>,
) -> PyResult<Call> {
    let core = client.core(py)?;
    let mut reads = Vec::new();
    for (item, buffer) in items {
        let memory = core.resolve_memory(py, Memory::from_writable_object(&buffer)?)?;
        reads.push((to_get_item(item), memory));
    }
    let is_interrupted = Arc::<AtomicBool>::default();
    let cleanup = Cleanup::StopWrites(is_interrupted.clone());
    let run = |core: Arc<ClientCore>| async move {
        let mut items = Vec::new();
        for (item, memory) in reads {
            items.push((item, core.prepare_batch_destination(memory).await?));
        }
        let mut items = items.into_iter();
        let items = std::iter::from_fn(move || {
            items
                .next()
                .filter(|_| !is_interrupted.load(Ordering::Relaxed))
        });
        let results = core.client.get_each(&bucket, items).await;
        // Dropping the destinations may deregister them, which must not happen under the GIL.
        Ok(results
            .into_iter()
            .map(|result| result.map(|(_, got)| got))
            .collect::<Vec<_>>())
    };
    Ok(Call::new(core, cleanup, run, |py, results| {
        Ok(to_outcomes(py, results, |got| {
            to_read_result_tuple(got.into())
        }))
    }))
}

/// Stores buffers as objects, all with the same headers.
#[pyfunction]
pub fn put_many(
    py: Python<'_>,
    client: &NativeClient,
    bucket: String,
    objects: Vec<(String, Bound<'_, PyAny>)>,
    headers: Vec<(String, String)>,
    only_if_absent: bool,
    wants_fast_etag: bool,
) -> PyResult<Call> {
    let core = client.core(py)?;
    let options = PutOptions {
        headers: Headers(headers),
        precondition: parse_precondition(None, only_if_absent)?,
        ..PutOptions::default()
    };
    let mut writes = Vec::new();
    for (key, data) in objects {
        writes.push((key, core.resolve_memory(py, Memory::from_object(&data)?)?));
    }
    let client = core.client_for_puts(wants_fast_etag);
    let run = |core: Arc<ClientCore>| async move {
        // Without any gateway, the call fails as a whole.
        client.transport().await?;
        let mut items = Vec::new();
        for (key, memory) in writes {
            items.push((key, core.prepare_batch_source(memory).await?));
        }
        Ok(client.put_each(&bucket, &items, &options).await)
    };
    Ok(Call::new(core, Cleanup::None, run, |py, results| {
        Ok(to_outcomes(py, results, |stored| {
            to_stored_tuple((stored, None))
        }))
    }))
}

#[pyfunction]
pub fn exists_many(
    py: Python<'_>,
    client: &NativeClient,
    bucket: String,
    keys: Vec<String>,
) -> PyResult<Call> {
    let run =
        |core: Arc<ClientCore>| async move { Ok(core.client.head_many(&bucket, &keys).await) };
    Ok(Call::new(
        client.core(py)?,
        Cleanup::None,
        run,
        |py, results| Ok(to_outcomes(py, results, |object| object.is_some())),
    ))
}

#[pyfunction]
pub fn delete_many(
    py: Python<'_>,
    client: &NativeClient,
    bucket: String,
    keys: Vec<String>,
) -> PyResult<Call> {
    let run =
        |core: Arc<ClientCore>| async move { Ok(core.client.delete_many(&bucket, &keys).await) };
    Ok(Call::new(
        client.core(py)?,
        Cleanup::None,
        run,
        |py, results| Ok(to_outcomes(py, results, |()| py.None())),
    ))
}
