//! Memory of Python objects, as the SDK takes it.
//!
//! An object is held by a `memoryview` of our own: while that lives, its exporter neither frees nor moves nor resizes the memory. The view
//! can be dropped on any thread, and nothing waits for it there: on a thread of Python's it goes when that thread next has Python's lock, on
//! others, which never have, when one of the runtime got it for that.
//!
//! What it does not do: keep other Python threads from touching the memory during a call. As with `socket.recv_into`, whoever does gets
//! bytes that are anything: a PUT of them is refused by its digest, a GET of them raises.
//!
//! Invariant: the memory that is described is that of the view, which lives as long as the description.
#![allow(unsafe_code)] // Memory comes from Python as a pointer and a length.

mod cuda;

pub use cuda::CudaArray;

use pyo3::buffer::PyUntypedBuffer;
use pyo3::exceptions::{PyBufferError, PyMemoryError, PyTypeError};
use pyo3::ffi;
use pyo3::prelude::{Bound, Py, PyAny, PyAnyMethods, PyErr, PyResult, PyTypeMethods, Python};
use pyo3::types::{PyBytes, PyMemoryView};
use std::ops::Range;
use std::ptr::NonNull;
use tenfour_client::native::{Buffer, CudaMemory, Error, Frozen, HostMemory, HostRegion};
use tokio::runtime::Handle;

/// Memory of an object, wherever it lies.
pub enum Memory {
    Host(PythonMemory),
    Device(CudaArray),
}

impl Memory {
    /// That of an object with the buffer protocol, or of an array on a CUDA device.
    pub fn from_object(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        // SAFETY: it only looks at the type of a live object.
        let has_buffer = unsafe { ffi::PyObject_CheckBuffer(object.as_ptr()) } != 0;
        let array = if has_buffer { None } else { CudaArray::from_object(object)? };
        match array {
            // Nothing lies anywhere.
            Some(array) if array.bytes() == 0 => Ok(Self::Host(PythonMemory::empty())),
            Some(array) => Ok(Self::Device(array)),
            None => PythonMemory::from_object(object).map(Self::Host),
        }
    }

    /// The same, for writing.
    pub fn writable(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        let memory = Self::from_object(object)?;
        let is_writable = match &memory {
            Self::Host(memory) => memory.is_writable,
            Self::Device(array) => array.is_writable(),
        };
        if !is_writable {
            return Err(PyBufferError::new_err("cannot read into a read-only buffer"));
        }
        Ok(memory)
    }
}

/// An object that is let go of on any thread.
struct Owner(Option<Py<PyAny>>);

/// The memory of an object, and the object.
pub struct PythonMemory {
    start: NonNull<u8>,
    bytes: usize,
    is_writable: bool,
    _owner: Owner,
}

// SAFETY: plain memory, on every thread; the owner is reference-counted under Python's lock wherever it is dropped.
unsafe impl Send for PythonMemory {}
// SAFETY: as above; it gives out nothing but the address.
unsafe impl Sync for PythonMemory {}

// SAFETY: the exporter of a buffer keeps its memory where it is while a view of it lives; `owner` is one, or the bytes themselves.
unsafe impl HostMemory for PythonMemory {
    fn start(&self) -> NonNull<u8> {
        self.start
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn is_writable(&self) -> bool {
        self.is_writable
    }
}

impl PythonMemory {
    fn empty() -> Self {
        Self { start: NonNull::dangling(), bytes: 0, is_writable: true, _owner: Owner(None) }
    }

    /// That of any object with the buffer protocol whose memory is in one piece, in the order in which it lies there.
    pub fn from_object(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        let py = object.py();
        let view = PyMemoryView::from(object).map_err(|error| not_a_buffer(object, error))?;
        let view = match view.getattr("ndim")?.extract::<usize>()? {
            // A scalar: pyo3 wants a shape.
            0 => view.call_method1("cast", ("B",))?,
            _ => view.into_any(),
        };
        let buffer = PyUntypedBuffer::get(&view)?;
        let is_contiguous = buffer.is_c_contiguous() || buffer.is_fortran_contiguous();
        let described = Self {
            start: NonNull::new(buffer.buf_ptr().cast()).unwrap_or(NonNull::dangling()),
            bytes: buffer.len_bytes(),
            is_writable: !buffer.readonly(),
            _owner: Owner(Some(view.unbind())),
        };
        buffer.release(py);
        if !is_contiguous {
            return Err(PyBufferError::new_err(
                "the buffer is not contiguous: make a contiguous copy (bytes(view), numpy.ascontiguousarray(array))",
            ));
        }
        Ok(described)
    }

    /// That of new `bytes`, zeroed, which nobody may see before it is filled.
    pub fn new_bytes(py: Python<'_>, bytes: usize) -> PyResult<(Py<PyBytes>, Self)> {
        let count = ffi::Py_ssize_t::try_from(bytes)
            .map_err(|_| PyMemoryError::new_err(format!("failed to allocate {bytes} bytes")))?;
        // SAFETY: it makes a `bytes` object, or says why not.
        let object = unsafe {
            Bound::from_owned_ptr_or_err(py, ffi::PyBytes_FromStringAndSize(std::ptr::null(), count))?
        };
        // SAFETY: a live `bytes` object. That it may be written to as long as nobody else has seen it is Python's own rule
        // (PyBytes_FromStringAndSize).
        let start = unsafe { ffi::PyBytes_AsString(object.as_ptr()) };
        let memory = Self {
            start: NonNull::new(start.cast()).unwrap_or(NonNull::dangling()),
            bytes,
            is_writable: true,
            _owner: Owner(Some(object.clone().unbind())),
        };
        py.detach(|| {
            // SAFETY: so many bytes begin there, which nobody else has seen.
            unsafe { memory.start().as_ptr().write_bytes(0, bytes) }
        });
        Ok((object.cast_into::<PyBytes>()?.unbind(), memory))
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        // SAFETY: it only looks whether Python knows this thread.
        let is_foreign_thread = unsafe { ffi::PyGILState_GetThisThreadState() }.is_null();
        if let Ok(runtime) = Handle::try_current()
            && is_foreign_thread
            && let Some(owner) = self.0.take()
        {
            // No Python to attach to: it has ended, and the object with it.
            drop(runtime.spawn_blocking(move || Python::try_attach(move |_| drop(owner))));
        }
    }
}

fn not_a_buffer(object: &Bound<'_, PyAny>, error: PyErr) -> PyErr {
    if !error.is_instance_of::<PyTypeError>(object.py()) {
        return error;
    }
    let name = object.get_type().name().map_or_else(|_| "this object".to_owned(), |name| name.to_string());
    PyTypeError::new_err(format!(
        "expected an object that supports the buffer protocol (bytes, bytearray, an array) or a GPU array, not {name}"
    ))
}

/// A part of adopted memory to read into.
pub fn writable_slice(region: &HostRegion, range: Range<usize>) -> Result<Buffer, Error> {
    // SAFETY: Python cannot promise that no other thread touches an object; the contract foresees that: its bytes are then anything.
    // They are hashed, copied and compared, and no decision about memory is made by them.
    unsafe { region.buffer(range) }.ok_or(Error::Buffer("the range is outside the buffer"))
}

/// A part of adopted memory to send.
pub fn readable_slice(region: &HostRegion, range: Range<usize>) -> Result<Frozen, Error> {
    // SAFETY: as above.
    unsafe { region.frozen(range) }.ok_or(Error::Buffer("the range is outside the buffer"))
}
