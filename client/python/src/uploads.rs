//! The class `tenfour._native.NativeUpload`: a multipart upload whose parts the caller supplies.

use crate::client::{NativeClient, StoredTuple, parse_precondition, to_stored_tuple};
use crate::memory::Memory;
use crate::parts::Upload;
use parking_lot::Mutex;
use pyo3::prelude::{Bound, Py, PyAny, PyResult, Python, pyclass, pymethods};
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_client::native::{CompleteOptions, Headers, NamedPart, PutMode};

#[pyclass(frozen, module = "tenfour._native")]
pub struct NativeUpload {
    upload: Arc<Upload>,
    parts: Mutex<BTreeMap<u32, NamedPart>>,
    wants_fast_etag: bool,
    client: Py<NativeClient>,
}

#[pymethods]
impl NativeUpload {
    #[new]
    fn new(
        py: Python<'_>,
        client: Py<NativeClient>,
        bucket: String,
        key: String,
        headers: Vec<(String, String)>,
        wants_fast_etag: bool,
    ) -> PyResult<Self> {
        let core = client.get().core(py)?;
        let upload = Arc::new(Upload::new(core.client.clone(), bucket, key));
        let headers = Headers(headers);
        core.wait(py, || upload.create(&headers))?;
        Ok(Self {
            upload,
            parts: Mutex::default(),
            wants_fast_etag,
            client,
        })
    }

    fn put_part(&self, py: Python<'_>, number: u32, data: &Bound<'_, PyAny>) -> PyResult<()> {
        let core = self.client.get().core(py)?;
        let memory = core.resolve_memory(py, Memory::from_object(data)?)?;
        let part = core.wait(py, || async {
            let source = core.prepare_source(memory).await?;
            self.upload
                .put_part(number, &source, PutMode::Auto, self.wants_fast_etag)
                .await
        })?;
        self.parts.lock().insert(number, part);
        Ok(())
    }

    fn complete(
        &self,
        py: Python<'_>,
        if_match: Option<&str>,
        only_if_absent: bool,
    ) -> PyResult<StoredTuple> {
        let core = self.client.get().core(py)?;
        let options = CompleteOptions {
            precondition: parse_precondition(if_match, only_if_absent)?,
            ..CompleteOptions::default()
        };
        let parts: Vec<NamedPart> = self.parts.lock().values().cloned().collect();
        core.wait(py, || self.upload.complete(&parts, &options))
            .map(to_stored_tuple)
    }

    fn abort(&self, py: Python<'_>) -> PyResult<()> {
        self.client.get().core(py)?.wait(py, || self.upload.abort())
    }
}

impl Drop for NativeUpload {
    /// Leaks the SDK client in a forked child, which cannot shut it down.
    fn drop(&mut self) {
        if self.client.get().is_forked() {
            std::mem::forget(self.upload.clone());
        }
    }
}
