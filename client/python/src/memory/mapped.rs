//! Gives Python zero-copy access, through the buffer protocol, to an S3 object that is
//! memory-mapped into this process.

use pyo3::ffi;
use pyo3::prelude::{Bound, PyErr, PyResult, pyclass, pymethods};
use std::ffi::c_int;

/// Read-only memory that stays mapped for as long as a `memoryview` of it exists.
#[pyclass(frozen, module = "tenfour._native")]
pub struct MappedRange(Box<dyn AsRef<[u8]> + Send + Sync>);

impl MappedRange {
    pub fn new(data: impl AsRef<[u8]> + Send + Sync + 'static) -> Self {
        Self(Box::new(data))
    }
}

#[pymethods]
impl MappedRange {
    unsafe fn __getbuffer__(
        slf: Bound<'_, Self>,
        view: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let data: &[u8] = (*slf.get().0).as_ref();
        let start = data.as_ptr().cast_mut();
        let length = data.len() as ffi::Py_ssize_t;
        let is_read_only = 1;
        // SAFETY: Python passes a valid `view`. The view holds a reference to this object, which
        // keeps the data alive. `PyBuffer_FillInfo` rejects requests for a writable view.
        let status = unsafe {
            ffi::PyBuffer_FillInfo(
                view,
                slf.as_ptr(),
                start.cast(),
                length,
                is_read_only,
                flags,
            )
        };
        match status {
            0 => Ok(()),
            _ => Err(PyErr::fetch(slf.py())),
        }
    }
}
