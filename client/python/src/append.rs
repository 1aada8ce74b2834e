//! Single appends, the class `tenfour._native.NativeAppender`, and reads that wait for appended
//! bytes.

use crate::client::{NativeClient, parse_if_match};
use crate::memory::{Memory, PythonMemory, readable_slice};
use pyo3::exceptions::{PyBufferError, PyValueError};
use pyo3::prelude::{Bound, Py, PyAny, PyResult, Python, pyclass, pyfunction, pymethods};
use std::sync::Arc;
use std::time::Duration;
use tenfour_client::native::{Appender, AppenderOptions, Headers, HostMemory as _, PutOptions};

/// A stream of appends to one object. It keeps its client alive.
#[pyclass(frozen, module = "tenfour._native")]
pub struct NativeAppender {
    appender: Arc<Appender>,
    client: Py<NativeClient>,
}

#[pymethods]
impl NativeAppender {
    fn append(&self, py: Python<'_>, record: &Bound<'_, PyAny>) -> PyResult<u64> {
        let core = self.client.get().core(py)?;
        let memory = host_memory(record)?;
        let length = memory.bytes();
        let end_offset = core.wait(py, || async {
            let record = readable_slice(&core.client.adopt(memory), 0..length)?;
            self.appender.append(&record).await
        })?;
        core.record_copy(length);
        Ok(end_offset)
    }

    fn end_offset(&self) -> u64 {
        self.appender.end_offset()
    }

    fn durable_offset(&self) -> u64 {
        self.appender.durable_offset()
    }

    fn wait_durable(&self, py: Python<'_>, offset: u64) -> PyResult<u64> {
        let core = self.client.get().core(py)?;
        core.wait(py, || self.appender.wait_durable(offset))
    }

    fn close(&self, py: Python<'_>) -> PyResult<u64> {
        let core = self.client.get().core(py)?;
        core.wait(py, || self.appender.close())
    }
}

impl Drop for NativeAppender {
    /// Leaks the appender in a forked child, where its locks may be held by the parent's threads.
    fn drop(&mut self) {
        if self.client.get().is_forked() {
            std::mem::forget(self.appender.clone());
        }
    }
}

fn host_memory(data: &Bound<'_, PyAny>) -> PyResult<PythonMemory> {
    match Memory::from_object(data)? {
        Memory::Host(memory) => Ok(memory),
        Memory::Device(_) => Err(PyBufferError::new_err(
            "cannot append from GPU memory: copy the array to the host first",
        )),
    }
}

/// Returns the object's new size and ETag, the client-to-gateway transport, and the gateway-to-node
/// transport.
#[pyfunction]
pub fn append_object(
    client: &Bound<'_, NativeClient>,
    bucket: &str,
    key: &str,
    offset: u64,
    data: &Bound<'_, PyAny>,
    headers: Vec<(String, String)>,
    if_match: Option<&str>,
) -> PyResult<(u64, String, String, String)> {
    let py = client.py();
    let core = client.get().core(py)?;
    let memory = host_memory(data)?;
    let options = PutOptions {
        headers: Headers(headers),
        precondition: parse_if_match(if_match)?,
        ..PutOptions::default()
    };
    let appended = core.wait(py, || async {
        let body = core.prepare_put_body(memory).await?;
        core.client
            .append_object(bucket, key, offset, &body, &options)
            .await
    })?;
    Ok((
        appended.size,
        appended.etag.to_string(),
        appended.served.carrier,
        appended.served.fabric,
    ))
}

#[pyfunction]
pub fn open_appender(
    client: &Bound<'_, NativeClient>,
    bucket: &str,
    key: &str,
    offset: Option<u64>,
    headers: Vec<(String, String)>,
    queue_bytes: usize,
) -> PyResult<NativeAppender> {
    let py = client.py();
    let core = client.get().core(py)?;
    let options = AppenderOptions {
        offset,
        headers: Headers(headers),
        queue_bytes,
    };
    let appender = core.wait(py, || core.client.appender(bucket, key, &options))?;
    Ok(NativeAppender {
        appender: Arc::new(appender),
        client: client.clone().unbind(),
    })
}

#[pyfunction]
pub fn read_beyond(
    client: &Bound<'_, NativeClient>,
    bucket: &str,
    key: &str,
    offset: u64,
    max_bytes: usize,
    timeout_s: Option<f64>,
) -> PyResult<Vec<u8>> {
    let py = client.py();
    let core = client.get().core(py)?;
    let timeout = timeout_s
        .map_or(Ok(Duration::MAX), Duration::try_from_secs_f64)
        .map_err(|_| PyValueError::new_err("a timeout must be None, or finite and not negative"))?;
    core.wait(py, || {
        core.client
            .read_beyond(bucket, key, offset, max_bytes, timeout)
    })
}
