//! The class `tenfour._native.NativeHandle`, and the functions that open objects. A handle reads
//! one version of an object like an open file.
//!
//! With the `one_sided` option, the gateway loads the object into the gateway's memory. The client
//! then reads that memory directly, through a shared mapping or with RDMA READ.

use crate::batches::ItemOutcome;
use crate::calls::{ClientCore, ResolvedMemory};
use crate::client::{NativeClient, ObjectTuple, to_object_tuple};
use crate::completion::{Call, Cleanup, MaybeReady};
use crate::memory::{MappedRange, Memory, PythonMemory};
use futures::StreamExt as _;
use pyo3::prelude::{Bound, Py, PyAny, PyResult, Python, pyclass, pyfunction, pymethods};
use pyo3::types::PyBytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_client::native::{ObjectHandle, OpenOptions};

/// Reads of up to this size from a memory-mapped object are copied while holding the GIL, because
/// releasing the GIL would cost more than the copy.
const COPY_UNDER_GIL_BYTES_MAX: u64 = 64 << 10;
const READS_IN_FLIGHT_MAX: usize = 16;

/// A handle to one opened version of an object. The handle keeps its client alive.
#[pyclass(frozen, module = "tenfour._native")]
pub struct NativeHandle {
    handle: ObjectHandle,
    client: Py<NativeClient>,
    _open_handle_token: Option<Arc<()>>,
}

impl NativeHandle {
    fn new(client: &Bound<'_, NativeClient>, handle: ObjectHandle) -> Self {
        let core = client.get().core(client.py());
        Self {
            handle,
            client: client.clone().unbind(),
            _open_handle_token: core.ok().map(|core| core.open_handle_token.clone()),
        }
    }

    fn core(&self, py: Python<'_>) -> PyResult<Arc<ClientCore>> {
        self.client.get().core(py)
    }

    fn clamp_to_object_end(&self, offset: u64, length: Option<u64>) -> u64 {
        let remaining_bytes = self.handle.size().saturating_sub(offset);
        length.map_or(remaining_bytes, |length| length.min(remaining_bytes))
    }
}

#[pymethods]
impl NativeHandle {
    /// Returns the bucket, the key and the object's metadata.
    fn describe(&self) -> (&str, &str, ObjectTuple) {
        let object = to_object_tuple(self.handle.object().clone());
        (self.handle.bucket(), self.handle.key(), object)
    }

    fn mode(&self, py: Python<'_>) -> PyResult<&'static str> {
        self.core(py)?;
        Ok(self.handle.mode().name())
    }

    fn load(&self, py: Python<'_>) -> PyResult<()> {
        self.core(py)?.wait(py, || self.handle.load())
    }

    /// Reads a range into a new `bytes` object.
    fn read(
        &self,
        py: Python<'_>,
        offset: u64,
        length: Option<u64>,
    ) -> PyResult<MaybeReady<Py<PyBytes>>> {
        let core = self.core(py)?;
        let length = self.clamp_to_object_end(offset, length);
        if length <= COPY_UNDER_GIL_BYTES_MAX
            && let Some(view) = self.handle.try_view(offset..offset + length)
        {
            core.record_copy(view.len());
            return Ok(MaybeReady::Ready(PyBytes::new(py, &view).unbind()));
        }
        let (bytes, memory) = PythonMemory::new_bytes(py, length as usize)?;
        let handle = self.handle.clone();
        let run = move |core: Arc<ClientCore>| async move {
            // Bypass the cache of RDMA memory registrations. The cache would keep the returned `bytes`
            // object alive after the caller has dropped it.
            let region = core.client.adopt(memory.zeroed().await);
            core.read_handle_range(&handle, offset, &region, 0..region.bytes())
                .await?;
            Ok(bytes)
        };
        let call = Call::new(core, Cleanup::None, run, |_, bytes| Ok(bytes));
        Ok(MaybeReady::Pending(call))
    }

    /// Reads into the start of `buffer`, and returns the number of bytes read.
    fn read_into(
        &self,
        py: Python<'_>,
        offset: u64,
        buffer: &Bound<'_, PyAny>,
    ) -> PyResult<MaybeReady<usize>> {
        let core = self.core(py)?;
        let mut memory = Memory::from_writable_object(buffer)?;
        if let Memory::Host(memory) = &mut memory
            && let Some(destination) = memory.as_mut_slice()
            && destination.len() as u64 <= COPY_UNDER_GIL_BYTES_MAX
            && let Some(bytes_read) = self.handle.try_read_at(offset, destination)
        {
            core.record_copy(bytes_read);
            return Ok(MaybeReady::Ready(bytes_read));
        }
        let destination = core.resolve_memory(py, memory)?;
        let handle = self.handle.clone();
        let run = move |core: Arc<ClientCore>| async move {
            core.read_handle_into(&handle, offset, destination).await
        };
        let cleanup = Cleanup::StopWrites(Arc::default());
        let call = Call::new(core, cleanup, run, |_, count| Ok(count));
        Ok(MaybeReady::Pending(call))
    }

    /// Like `read_into`, for many ranges. After an error, the reads in flight still run to their end,
    /// so that nothing writes to the buffers later.
    fn read_each_into(
        &self,
        py: Python<'_>,
        items: Vec<(u64, Bound<'_, PyAny>)>,
    ) -> PyResult<Call> {
        let core = self.core(py)?;
        let mut reads = Vec::new();
        for (offset, buffer) in items {
            reads.push((
                offset,
                core.resolve_memory(py, Memory::from_writable_object(&buffer)?)?,
            ));
        }
        let handle = self.handle.clone();
        let should_stop = Arc::<AtomicBool>::default();
        let cleanup = Cleanup::StopWrites(should_stop.clone());
        let run = |core: Arc<ClientCore>| async move {
            let core = &core;
            let handle = &handle;
            let should_stop = &should_stop;
            let read = |(offset, destination): (u64, ResolvedMemory)| async move {
                if should_stop.load(Ordering::Relaxed) {
                    return Ok(0);
                }
                let result = core.read_handle_into(handle, offset, destination).await;
                result.inspect_err(|_| should_stop.store(true, Ordering::Relaxed))
            };
            let results: Vec<_> = futures::stream::iter(reads)
                .map(read)
                .buffered(READS_IN_FLIGHT_MAX)
                .collect()
                .await;
            results.into_iter().collect::<Result<Vec<usize>, _>>()
        };
        Ok(Call::new(core, cleanup, run, |_, counts| Ok(counts)))
    }

    /// Returns a range of the object without copying it, or `None` if the object is not mapped into
    /// this process.
    fn try_view(
        &self,
        py: Python<'_>,
        offset: u64,
        length: Option<u64>,
    ) -> PyResult<Option<MappedRange>> {
        self.core(py)?;
        let range = offset..offset + self.clamp_to_object_end(offset, length);
        // Release the GIL, because `try_view` verifies the range's checksums, which is slow for a
        // long range.
        let view = py.detach(|| self.handle.try_view(range));
        Ok(view.map(MappedRange::new))
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        // If `core` fails, there is nothing to close. Either the client is closed, and its handles
        // were closed with it, or this is a forked child, and the handle belongs to the parent.
        let Ok(core) = self.core(py) else {
            return Ok(());
        };
        core.wait(py, || async {
            self.handle.close().await;
            Ok(())
        })
    }
}

impl Drop for NativeHandle {
    /// Leaks the handle in a forked child, because closing it would also close it for the parent.
    fn drop(&mut self) {
        if self.client.get().is_forked() {
            std::mem::forget(self.handle.clone());
        }
    }
}

fn open_options(version: Option<String>, one_sided: bool) -> OpenOptions {
    OpenOptions {
        version,
        one_sided,
        ..OpenOptions::default()
    }
}

#[pyfunction]
pub fn open_object(
    client: &Bound<'_, NativeClient>,
    bucket: &str,
    key: &str,
    version: Option<String>,
    one_sided: bool,
) -> PyResult<NativeHandle> {
    let py = client.py();
    let options = open_options(version, one_sided);
    let core = client.get().core(py)?;
    let sdk_handle = core.wait(py, || core.client.open(bucket, key, &options))?;
    Ok(NativeHandle::new(client, sdk_handle))
}

#[pyfunction]
pub fn open_many(
    client: &Bound<'_, NativeClient>,
    bucket: &str,
    keys: Vec<String>,
    one_sided: bool,
) -> PyResult<Vec<ItemOutcome<NativeHandle>>> {
    let py = client.py();
    let options = open_options(None, one_sided);
    let core = client.get().core(py)?;
    let open_results = core.wait(py, || async {
        Ok(core.client.open_many(bucket, &keys, &options).await)
    })?;
    let to_native_handle = |handle| NativeHandle::new(client, handle);
    Ok(open_results
        .into_iter()
        .map(|result| ItemOutcome::new(py, result.map(to_native_handle)))
        .collect())
}

#[pyfunction]
pub fn open_prefix(
    client: &Bound<'_, NativeClient>,
    bucket: &str,
    prefix: &str,
    one_sided: bool,
) -> PyResult<Vec<NativeHandle>> {
    let py = client.py();
    let options = open_options(None, one_sided);
    let core = client.get().core(py)?;
    let sdk_handles = core.wait(py, || core.client.open_prefix(bucket, prefix, &options))?;
    let to_native_handle = |handle| NativeHandle::new(client, handle);
    Ok(sdk_handles.into_iter().map(to_native_handle).collect())
}
