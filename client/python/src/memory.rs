//! Exposes the memory of Python objects to the SDK.
//!
//! Each object is pinned by a private `memoryview`. While the view exists, the object cannot free,
//! move or resize its memory. A `PythonMemory` points to that memory, and keeps the view alive.
//!
//! Releasing the view needs the GIL, but dropping a `PythonMemory` never waits for the GIL. If a
//! Python thread drops it, the view is released when the GIL is next acquired. If any other thread
//! drops it, one of the Tokio runtime's blocking threads acquires the GIL and releases the view.
//!
//! Pinning does not stop other Python threads from modifying the memory during a call. As with
//! `socket.recv_into`, the bytes are then unspecified. A PUT fails its digest check, and a GET
//! raises an exception.
#![allow(unsafe_code)] // Python passes memory as a pointer and a length.

mod cuda;
mod mapped;

pub use cuda::CudaArray;
pub use mapped::MappedRange;

use pyo3::buffer::PyUntypedBuffer;
use pyo3::exceptions::{PyBufferError, PyMemoryError, PyTypeError};
use pyo3::prelude::{Bound, Py, PyAny, PyAnyMethods, PyErr, PyResult, PyTypeMethods, Python};
use pyo3::types::{PyBytes, PyMemoryView};
use pyo3::{ffi, intern, pyfunction};
use rustix::mm::{Advice, madvise};
use std::ops::Range;
use std::ptr::NonNull;
use tenfour_client::native::{Buffer, CudaMemory, Error, Frozen, HostMemory, HostRegion};
use tokio::runtime::Handle;

/// A Python object's memory, on the host or on a GPU.
pub enum Memory {
    Host(PythonMemory),
    Device(CudaArray),
}

impl Memory {
    /// Wraps the memory of an object with the buffer protocol, or of an array on a CUDA device.
    pub fn from_object(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        // SAFETY: only inspects the type of a live object.
        let supports_buffer_protocol = unsafe { ffi::PyObject_CheckBuffer(object.as_ptr()) } != 0;
        let cuda_array = if supports_buffer_protocol {
            None
        } else {
            CudaArray::from_object(object)?
        };
        match cuda_array {
            // An empty array has no device memory, so treat it as empty host memory.
            Some(cuda_array) if cuda_array.bytes() == 0 => Ok(Self::Host(PythonMemory::empty())),
            Some(cuda_array) => Ok(Self::Device(cuda_array)),
            None => PythonMemory::from_object(object).map(Self::Host),
        }
    }

    /// Like `from_object`, but fails if the memory is read-only.
    pub fn from_writable_object(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        let memory = Self::from_object(object)?;
        let is_writable = match &memory {
            Self::Host(memory) => memory.is_writable,
            Self::Device(array) => array.is_writable(),
        };
        if !is_writable {
            return Err(PyBufferError::new_err(
                "cannot read into a read-only buffer",
            ));
        }
        Ok(memory)
    }
}

/// Returns the size of a contiguous buffer or GPU array in bytes, and whether it is in C order.
#[pyfunction]
pub fn memory_layout(buffer: &Bound<'_, PyAny>) -> PyResult<(usize, bool)> {
    Ok(match Memory::from_object(buffer)? {
        Memory::Host(memory) => (memory.bytes, memory.is_c_order),
        Memory::Device(array) => (array.bytes(), array.is_c_order()),
    })
}

/// A Python object reference that may be dropped on any thread.
struct AnyThreadPyRef(Option<Py<PyAny>>);

/// Host memory, with the Python object that keeps it alive.
pub struct PythonMemory {
    start: NonNull<u8>,
    bytes: usize,
    is_writable: bool,
    is_c_order: bool,
    _owner: AnyThreadPyRef,
}

// SAFETY: the memory is valid on every thread. Whichever thread drops `_owner`, its reference count
// changes only under the GIL.
unsafe impl Send for PythonMemory {}
// SAFETY: as above; only the address is exposed.
unsafe impl Sync for PythonMemory {}

// SAFETY: `_owner` is a `memoryview` or a `bytes` object. A `memoryview` keeps the viewed object's
// memory in place, and the memory of a `bytes` object never moves.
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
        Self {
            start: NonNull::dangling(),
            bytes: 0,
            is_writable: true,
            is_c_order: true,
            _owner: AnyThreadPyRef(None),
        }
    }

    /// Wraps any contiguous object with the buffer protocol. The bytes are used in memory order, so
    /// a Fortran-ordered array is not transposed.
    pub fn from_object(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        let py = object.py();
        let view = PyMemoryView::from(object).map_err(|error| not_a_buffer_error(object, error))?;
        let view = match view.getattr(intern!(py, "ndim"))?.extract::<usize>()? {
            // A zero-dimensional view has no shape, but pyo3 requires one. Cast the view to bytes.
            0 => view.call_method1("cast", ("B",))?,
            _ => view.into_any(),
        };
        let buffer = PyUntypedBuffer::get(&view)?;
        let is_contiguous = buffer.is_c_contiguous() || buffer.is_fortran_contiguous();
        let memory = Self {
            start: NonNull::new(buffer.buf_ptr().cast()).unwrap_or(NonNull::dangling()),
            bytes: buffer.len_bytes(),
            is_writable: !buffer.readonly(),
            is_c_order: buffer.is_c_contiguous(),
            _owner: AnyThreadPyRef(Some(view.unbind())),
        };
        buffer.release(py);
        if !is_contiguous {
            return Err(PyBufferError::new_err(
                "the buffer is not contiguous: make a contiguous copy (for example, bytes(view) or \
                 numpy.ascontiguousarray(array))",
            ));
        }
        Ok(memory)
    }

    /// Returns the memory, or `None` if it is read-only.
    pub fn as_mut_slice(&mut self) -> Option<&mut [u8]> {
        // SAFETY: `_owner` keeps the memory in place. If other threads access it at the same time,
        // its contents are unspecified. See `writable_slice`.
        self.is_writable
            .then(|| unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.bytes) })
    }

    /// Creates a `bytes` object, and returns it with its memory. The object must not be
    /// exposed to Python code before it is filled.
    pub fn new_bytes(py: Python<'_>, size: usize) -> PyResult<(Py<PyBytes>, UninitMemory)> {
        let python_size = ffi::Py_ssize_t::try_from(size)
            .map_err(|_| PyMemoryError::new_err(format!("failed to allocate {size} bytes")))?;
        // SAFETY: returns a new `bytes` object, or NULL with an exception set.
        let object = unsafe {
            Bound::from_owned_ptr_or_err(
                py,
                ffi::PyBytes_FromStringAndSize(std::ptr::null(), python_size),
            )?
        };
        // SAFETY: `object` is a live `bytes` object, created by `PyBytes_FromStringAndSize(NULL,
        // ..)`. Python allows writing to such an object until it is shared.
        let start = unsafe { ffi::PyBytes_AsString(object.as_ptr()) };
        let memory = Self {
            start: NonNull::new(start.cast()).unwrap_or(NonNull::dangling()),
            bytes: size,
            is_writable: true,
            is_c_order: true,
            _owner: AnyThreadPyRef(Some(object.clone().unbind())),
        };
        Ok((
            object.cast_into::<PyBytes>()?.unbind(),
            UninitMemory(memory),
        ))
    }

    /// Asks for huge pages, as NumPy does. Faulting in small pages costs more than the transfer.
    fn advise_huge_pages(&self) {
        const HUGE_PAGE_BYTES: usize = 2 << 20;
        let offset = self.start.as_ptr().align_offset(HUGE_PAGE_BYTES);
        let bytes = self.bytes.saturating_sub(offset) / HUGE_PAGE_BYTES * HUGE_PAGE_BYTES;
        if bytes > 0 {
            // SAFETY: the range lies within this memory, and the advice does not change its contents.
            let _ = unsafe {
                madvise(
                    self.start.as_ptr().add(offset).cast(),
                    bytes,
                    Advice::LinuxHugepage,
                )
            };
        }
    }
}

tokio::task_local! {
    static IS_RELEASE_DEFERRED: ();
}

/// Leaves the objects that `future` drops to the Python thread that collects its result.
pub fn with_deferred_release<F: Future>(future: F) -> impl Future<Output = F::Output> {
    IS_RELEASE_DEFERRED.scope((), future)
}

/// The memory of a new `bytes` object.
pub struct UninitMemory(PythonMemory);

impl UninitMemory {
    pub async fn zeroed(self) -> PythonMemory {
        const STEP_BYTES: usize = 8 << 20;
        let memory = self.0;
        memory.advise_huge_pages();
        for offset in (0..memory.bytes).step_by(STEP_BYTES) {
            if offset > 0 {
                tokio::task::yield_now().await;
            }
            let length = STEP_BYTES.min(memory.bytes - offset);
            // SAFETY: the range lies within the object, which is not shared yet.
            unsafe { memory.start.as_ptr().add(offset).write_bytes(0, length) }
        }
        memory
    }
}

impl Drop for AnyThreadPyRef {
    fn drop(&mut self) {
        // SAFETY: only checks whether this thread has a Python thread state.
        let is_non_python_thread = unsafe { ffi::PyGILState_GetThisThreadState() }.is_null();
        if let Ok(runtime) = Handle::try_current()
            && is_non_python_thread
            && IS_RELEASE_DEFERRED.try_with(|()| ()).is_err()
            && let Some(owner) = self.0.take()
        {
            // Acquiring the GIL (`try_attach`) fails only if the interpreter has exited, and then
            // there is no object left to release.
            drop(runtime.spawn_blocking(move || Python::try_attach(move |_| drop(owner))));
        }
    }
}

fn not_a_buffer_error(object: &Bound<'_, PyAny>, error: PyErr) -> PyErr {
    if !error.is_instance_of::<PyTypeError>(object.py()) {
        return error;
    }
    let type_name = object
        .get_type()
        .name()
        .map_or_else(|_| "this object".to_owned(), |name| name.to_string());
    PyTypeError::new_err(format!(
        "expected an object that supports the buffer protocol (bytes, bytearray, an array) or a \
         GPU array, not {type_name}"
    ))
}

/// Returns a range of `region` as a buffer that a GET can write to.
pub fn writable_slice(region: &HostRegion, range: Range<usize>) -> Result<Buffer, Error> {
    // SAFETY: Python cannot guarantee that no other thread accesses the object. `HostRegion` allows
    // concurrent access, which at worst leaves the contents unspecified. Memory safety does not
    // depend on the contents, because they are only hashed, copied and compared.
    unsafe { region.buffer(range) }.ok_or(Error::Buffer("the range is outside the buffer"))
}

/// Returns a range of `region` as a buffer that a PUT can read from.
pub fn readable_slice(region: &HostRegion, range: Range<usize>) -> Result<Frozen, Error> {
    // SAFETY: see `writable_slice`.
    unsafe { region.frozen(range) }.ok_or(Error::Buffer("the range is outside the buffer"))
}
