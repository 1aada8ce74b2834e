//! Exposes the memory of arrays on CUDA devices (PyTorch, CuPy, JAX, Numba) to the SDK. DLPack is
//! preferred, because it specifies when the array's data is ready. The fallback is
//! `__cuda_array_interface__`.
//!
//! The DLPack structures mirror `dlpack.h` 1.0. DLPack passes an array in a Python capsule
//! (`PyCapsule`). This module holds and reads that capsule, but never marks it as consumed. The
//! capsule's own destructor therefore releases the array.

use super::AnyThreadPyRef;
use pyo3::exceptions::{PyBufferError, PyTypeError};
use pyo3::ffi;
use pyo3::prelude::{Bound, PyAny, PyAnyMethods, PyDictMethods, PyResult};
use pyo3::types::{IntoPyDict, PyDict};
use std::ffi::CStr;
use tenfour_client::native::CudaMemory;

/// DLPack's device types `kDLCUDA` and `kDLCUDAManaged`.
const CUDA_DEVICE_TYPES: [i32; 2] = [2, 13];
/// DLPack's `DLPACK_FLAG_BITMASK_READ_ONLY`.
const READ_ONLY_FLAG: u64 = 1;
const CAPSULE_NAME: &CStr = c"dltensor";
const VERSIONED_CAPSULE_NAME: &CStr = c"dltensor_versioned";
/// The CUDA stream to wait on if an array specifies none. In DLPack and the CUDA Array Interface, 1
/// is the legacy default stream.
const DEFAULT_STREAM: u64 = 1;

/// Mirrors `DLTensor` in `dlpack.h`.
#[repr(C)]
struct DlTensor {
    data: u64,
    device_type: i32,
    _device_id: i32,
    dimension_count: i32,
    _type_code: u8,
    bits_per_lane: u8,
    lane_count: u16,
    shape: *const i64,
    strides: *const i64,
    byte_offset: u64,
}

/// Mirrors `DLManagedTensorVersioned` in `dlpack.h`.
#[repr(C)]
struct DlVersionedTensor {
    major_version: u32,
    _minor_version: u32,
    _context: u64,
    _deleter: u64,
    flags: u64,
    tensor: DlTensor,
}

/// A CUDA array's memory, with the Python object that keeps it alive.
pub struct CudaArray {
    address: u64,
    bytes: usize,
    is_writable: bool,
    is_c_order: bool,
    producer_stream: Option<u64>,
    _owner: AnyThreadPyRef,
}

// SAFETY: the memory is valid while the array lives, and `_owner` is the array or a capsule that
// holds it. The array itself reported `producer_stream` as the CUDA stream that writes its data.
unsafe impl CudaMemory for CudaArray {
    fn address(&self) -> u64 {
        self.address
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn is_writable(&self) -> bool {
        self.is_writable
    }

    fn filled_by(&self) -> Option<u64> {
        self.producer_stream
    }
}

impl CudaArray {
    pub fn is_c_order(&self) -> bool {
        self.is_c_order
    }

    /// Wraps a contiguous CUDA array or a DLPack capsule. Returns `None` if `object` is neither a
    /// capsule nor a CUDA array.
    pub fn from_object(object: &Bound<'_, PyAny>) -> PyResult<Option<Self>> {
        if let Some(array) = Self::from_capsule(object)? {
            return Ok(Some(array));
        }
        if let Some(device_method) = object.getattr_opt("__dlpack_device__")? {
            let (device_type, _) = device_method.call0()?.extract::<(i32, i32)>()?;
            if !CUDA_DEVICE_TYPES.contains(&device_type) {
                return Ok(None);
            }
            let capsule = export_dlpack(object)?;
            return match Self::from_capsule(&capsule)? {
                Some(array) => Ok(Some(array)),
                None => Err(PyTypeError::new_err(
                    "__dlpack__ did not return a DLPack capsule",
                )),
            };
        }
        match object.getattr_opt("__cuda_array_interface__")? {
            Some(interface) => {
                Self::from_array_interface(object, &interface.cast_into::<PyDict>()?).map(Some)
            }
            None => Ok(None),
        }
    }

    /// Reads a DLPack capsule; returns `None` if `object` is not one.
    fn from_capsule(object: &Bound<'_, PyAny>) -> PyResult<Option<Self>> {
        let pointer_if_capsule_named = |name: &CStr| {
            // SAFETY: `object` is live, and its pointer is read only if it is a capsule named
            // `name`.
            unsafe {
                let is_capsule = ffi::PyCapsule_IsValid(object.as_ptr(), name.as_ptr()) != 0;
                is_capsule.then(|| ffi::PyCapsule_GetPointer(object.as_ptr(), name.as_ptr()))
            }
        };
        let (tensor, is_writable) = if let Some(tensor_ptr) = pointer_if_capsule_named(CAPSULE_NAME)
        {
            // SAFETY: a capsule named `dltensor` holds a structure that starts with a `DlTensor`,
            // and that lives as long as the capsule.
            (unsafe { &*tensor_ptr.cast::<DlTensor>() }, true)
        } else if let Some(versioned_tensor_ptr) = pointer_if_capsule_named(VERSIONED_CAPSULE_NAME)
        {
            // SAFETY: a capsule named `dltensor_versioned` holds a `DlVersionedTensor` that lives
            // as long as the capsule.
            let versioned_tensor = unsafe { &*versioned_tensor_ptr.cast::<DlVersionedTensor>() };
            if versioned_tensor.major_version != 1 {
                return Err(PyBufferError::new_err(format!(
                    "unsupported DLPack major version {}: only version 1 is supported",
                    versioned_tensor.major_version
                )));
            }
            (
                &versioned_tensor.tensor,
                versioned_tensor.flags & READ_ONLY_FLAG == 0,
            )
        } else {
            return Ok(None);
        };
        if !CUDA_DEVICE_TYPES.contains(&tensor.device_type) {
            return Err(PyBufferError::new_err(
                "a tensor in a DLPack capsule must be on a CUDA device",
            ));
        }
        let dimension_count = usize::try_from(tensor.dimension_count).unwrap_or(0);
        let read_per_dimension_values = |values_ptr: *const i64| {
            // SAFETY: `values_ptr` points to one value per dimension.
            (0..dimension_count)
                .map(|index| unsafe { *values_ptr.add(index) })
                .collect::<Vec<i64>>()
        };
        let shape = read_per_dimension_values(tensor.shape);
        let strides =
            (!tensor.strides.is_null()).then(|| read_per_dimension_values(tensor.strides));
        let element_bits = usize::from(tensor.bits_per_lane) * usize::from(tensor.lane_count);
        let layout = contiguous_layout(&shape, strides.as_deref(), 1)?;
        Ok(Some(Self {
            address: tensor.data + tensor.byte_offset,
            bytes: (layout.element_count * element_bits).div_ceil(8),
            is_writable,
            is_c_order: layout.is_c_order,
            producer_stream: Some(DEFAULT_STREAM),
            _owner: AnyThreadPyRef(Some(object.clone().unbind())),
        }))
    }

    /// Reads an array's `__cuda_array_interface__`, up to version 3. See "CUDA Array Interface" in
    /// Numba's documentation.
    fn from_array_interface(
        object: &Bound<'_, PyAny>,
        interface: &Bound<'_, PyDict>,
    ) -> PyResult<Self> {
        let required_item = |name: &str| {
            let missing_error =
                || PyTypeError::new_err(format!("__cuda_array_interface__ is missing {name}"));
            interface.get_item(name)?.ok_or_else(missing_error)
        };
        let optional_item =
            |name: &str| PyResult::Ok(interface.get_item(name)?.filter(|item| !item.is_none()));
        if optional_item("mask")?.is_some() {
            return Err(PyTypeError::new_err(
                "masked arrays are not supported: store the data and the mask separately",
            ));
        }
        let (address, is_read_only) = required_item("data")?.extract::<(u64, bool)>()?;
        let typestr = required_item("typestr")?.extract::<String>()?;
        let element_bytes = typestr
            .get(2..)
            .and_then(|digits| digits.parse::<usize>().ok());
        let element_bytes = element_bytes.ok_or_else(|| {
            PyTypeError::new_err(format!(
                "cannot determine the element size of the GPU array's type {typestr:?}"
            ))
        })?;
        let shape = required_item("shape")?.extract::<Vec<i64>>()?;
        let strides = optional_item("strides")?
            .map(|strides| strides.extract::<Vec<i64>>())
            .transpose()?;
        let has_stream_field = required_item("version")?.extract::<u32>()? >= 3;
        let stream = optional_item("stream")?
            .map(|stream| stream.extract::<u64>())
            .transpose()?;
        let layout = contiguous_layout(&shape, strides.as_deref(), element_bytes as i64)?;
        Ok(Self {
            address,
            bytes: layout.element_count * element_bytes,
            is_writable: !is_read_only,
            is_c_order: layout.is_c_order,
            producer_stream: if has_stream_field {
                stream
            } else {
                Some(DEFAULT_STREAM)
            },
            _owner: AnyThreadPyRef(Some(object.clone().unbind())),
        })
    }
}

/// Exports an array as a DLPack capsule. The library that owns the array, such as PyTorch, makes
/// the default CUDA stream wait for any pending writes to the array.
fn export_dlpack<'py>(object: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    let py = object.py();
    let kwargs = [("stream", DEFAULT_STREAM)].into_py_dict(py)?;
    kwargs.set_item("max_version", (1, 0))?;
    match object.call_method("__dlpack__", (), Some(&kwargs)) {
        // The array's library is too old to accept `max_version`, so retry without it.
        Err(error) if error.is_instance_of::<PyTypeError>(py) => {
            kwargs.del_item("max_version")?;
            object.call_method("__dlpack__", (), Some(&kwargs))
        }
        result => result,
    }
}

struct Layout {
    element_count: usize,
    is_c_order: bool,
}

/// Fails unless the array is contiguous in C or Fortran order.
///
/// `element_stride` is the stride between adjacent elements. It is 1 if `strides` counts elements,
/// or the element size if `strides` counts bytes.
fn contiguous_layout(
    shape: &[i64],
    strides: Option<&[i64]>,
    element_stride: i64,
) -> PyResult<Layout> {
    let element_count = shape
        .iter()
        .try_fold(1_i64, |count, length| count.checked_mul(*length));
    let element_count = element_count.and_then(|count| usize::try_from(count).ok());
    let element_count = element_count.ok_or_else(|| {
        PyTypeError::new_err(format!("the GPU array has an invalid shape: {shape:?}"))
    })?;
    let is_c_order = strides
        .is_none_or(|strides| is_densely_packed(shape.iter().zip(strides).rev(), element_stride));
    let is_contiguous = is_c_order
        || strides
            .is_some_and(|strides| is_densely_packed(shape.iter().zip(strides), element_stride));
    if element_count > 0 && !is_contiguous {
        return Err(PyBufferError::new_err(
            "the array is not contiguous: make a contiguous copy (for example, tensor.contiguous() or \
             cupy.ascontiguousarray(array))",
        ));
    }
    Ok(Layout {
        element_count,
        is_c_order,
    })
}

/// Returns whether the dimensions, given innermost first, have no gaps between them.
fn is_densely_packed<'a>(
    mut dimensions: impl Iterator<Item = (&'a i64, &'a i64)>,
    element_stride: i64,
) -> bool {
    let mut expected_stride = element_stride;
    dimensions.all(|(length, stride)| {
        let is_adjacent = *length == 1 || *stride == expected_stride;
        expected_stride = expected_stride.saturating_mul(*length);
        is_adjacent
    })
}
