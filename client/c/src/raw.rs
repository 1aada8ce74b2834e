//! Wrappers for pointers that cross the C boundary. Only this module and `memory` dereference them.
//!
//! Invariant: this module checks every pointer for NULL. As in any C library, the caller must
//! ensure that non-NULL pointers are valid. The requirements are in `tenfour.h`, which the comments
//! below call "the header".
#![allow(unsafe_code)] // Dereferences C pointers.

use crate::error::CallError;
use std::ffi::{CStr, c_char, c_void};
use std::mem::MaybeUninit;
use std::ptr::NonNull;
use std::sync::Arc;

/// A NUL-terminated string, or NULL.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub struct CStrPtr(*const c_char);

impl CStrPtr {
    /// Copies the string; `None` if the pointer is NULL.
    pub fn to_optional_string(self, argument_name: &str) -> Result<Option<String>, CallError> {
        if self.0.is_null() {
            return Ok(None);
        }
        // SAFETY: the header requires a NUL-terminated string that is not modified during the call.
        let text = unsafe { CStr::from_ptr(self.0) };
        let text = text.to_str().map_err(|_| {
            CallError::invalid_argument(format!("{argument_name} is not valid UTF-8"))
        })?;
        Ok(Some(text.to_owned()))
    }

    /// Copies the string; fails if the pointer is NULL.
    pub fn to_required_string(self, argument_name: &str) -> Result<String, CallError> {
        self.to_optional_string(argument_name)?
            .ok_or_else(|| CallError::null_argument(argument_name))
    }
}

/// An array of `T`, or NULL.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub struct ArrayPtr<T>(*const T);

impl<T: Copy> ArrayPtr<T> {
    /// Copies the first element; `None` if the pointer is NULL.
    pub fn first(self) -> Option<T> {
        // SAFETY: the header requires NULL or at least one element.
        (!self.0.is_null()).then(|| unsafe { *self.0 })
    }

    /// Copies the first `count` elements.
    pub fn to_vec(self, count: usize, argument_name: &str) -> Result<Vec<T>, CallError> {
        if count == 0 {
            return Ok(Vec::new());
        }
        if self.0.is_null() {
            return Err(CallError::null_argument(argument_name));
        }
        // SAFETY: the header requires `count` elements.
        Ok((0..count)
            .map(|index| unsafe { *self.0.add(index) })
            .collect())
    }
}

impl ArrayPtr<CStrPtr> {
    /// Copies a NULL-terminated array of strings. Returns an empty list if the array pointer itself
    /// is NULL.
    pub fn to_strings(self, argument_name: &str) -> Result<Vec<String>, CallError> {
        let mut strings = Vec::new();
        if self.0.is_null() {
            return Ok(strings);
        }
        loop {
            // SAFETY: the header requires a terminating NULL, which has not been reached yet.
            let string_ptr = unsafe { *self.0.add(strings.len()) };
            match string_ptr.to_optional_string(argument_name)? {
                Some(text) => strings.push(text),
                None => return Ok(strings),
            }
        }
    }
}

/// An options structure whose first field is its own size.
///
/// # Safety
///
/// The type must be a C structure that starts with a `size_t`, and for which all-zero bytes are a
/// valid value.
pub unsafe trait OptionsStruct: Copy {}

/// A pointer to options, or NULL for the defaults.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub struct OptionsPtr<T>(*const T);

impl<T: OptionsStruct> OptionsPtr<T> {
    /// Copies the options. A caller that was compiled against an older header passes a shorter
    /// structure. Fields that are missing from that structure are set to zero.
    pub fn read(self) -> Result<T, CallError> {
        let mut options = MaybeUninit::<T>::zeroed();
        if !self.0.is_null() {
            // SAFETY: the structure starts with its size.
            let struct_size = unsafe { *self.0.cast::<usize>() };
            if !(size_of::<usize>()..=4096).contains(&struct_size) {
                return Err(CallError::invalid_argument(format!(
                    "invalid struct_size {struct_size} in the options: set it to the size of the struct"
                )));
            }
            let known_bytes = struct_size.min(size_of::<T>());
            let caller_struct_ptr = self.0.cast::<u8>();
            // SAFETY: the caller's structure has `struct_size` bytes, and `options` has at least
            // `known_bytes`.
            unsafe {
                caller_struct_ptr.copy_to_nonoverlapping(options.as_mut_ptr().cast(), known_bytes);
            }
            // SAFETY: `index` is less than `struct_size`, so it lies within the caller's structure.
            let is_byte_nonzero = |index| unsafe { *caller_struct_ptr.add(index) } != 0;
            if (known_bytes..struct_size).any(is_byte_nonzero) {
                return Err(CallError::invalid_argument(
                    "an unknown option is set: this libtenfour is older than the tenfour.h that the program was compiled with".to_owned(),
                ));
            }
        }
        // SAFETY: zeros are a valid value, and so are the fields that the caller supplied.
        Ok(unsafe { options.assume_init() })
    }
}

/// An output parameter; may be NULL.
#[repr(transparent)]
pub struct OutPtr<T>(*mut T);

// SAFETY: the header requires the caller to keep the pointed-to location valid, and not to access
// it, until the call completes.
unsafe impl<T> Send for OutPtr<T> {}

impl<T> OutPtr<T> {
    /// Fails if the pointer is NULL.
    pub fn require_non_null(self, argument_name: &str) -> Result<Self, CallError> {
        if self.0.is_null() {
            Err(CallError::null_argument(argument_name))
        } else {
            Ok(self)
        }
    }

    /// Calls `make_value` and writes its result to the output parameter. Does neither if the
    /// pointer is NULL.
    pub fn set(self, make_value: impl FnOnce() -> T) {
        if !self.0.is_null() {
            // SAFETY: the header requires a valid location for one `T`.
            unsafe { self.0.write(make_value()) };
        }
    }
}

/// An opaque handle held by C. The value is reference-counted, so that calls in flight can keep
/// using it after C frees the handle.
#[repr(transparent)]
pub struct Handle<T>(*const T);

impl<T> Handle<T> {
    /// Transfers ownership of `value` to C.
    pub fn new(value: T) -> Self {
        Self(Arc::into_raw(Arc::new(value)))
    }

    /// Returns the pointer that C holds.
    pub fn into_raw(self) -> *const c_void {
        self.0.cast()
    }

    /// Returns a new reference to the value; `None` if the handle is NULL.
    pub fn clone_arc(&self) -> Option<Arc<T>> {
        if self.0.is_null() {
            return None;
        }
        // SAFETY: created by `new`, and not freed yet, as the header requires.
        unsafe { Arc::increment_strong_count(self.0) };
        // SAFETY: as above; the count was just incremented for this reference.
        Some(unsafe { Arc::from_raw(self.0) })
    }

    /// Like `clone_arc`, but fails if the handle is NULL.
    pub fn required(&self, argument_name: &str) -> Result<Arc<T>, CallError> {
        self.clone_arc()
            .ok_or_else(|| CallError::null_argument(argument_name))
    }

    /// Takes over the reference that C held, so that dropping the result frees the handle. Returns
    /// `None` if the handle is NULL.
    pub fn take(self) -> Option<Arc<T>> {
        // SAFETY: created by `new`, and freed only once.
        (!self.0.is_null()).then(|| unsafe { Arc::from_raw(self.0) })
    }
}

/// A view: a `repr(C)` result structure that is returned to C. The structure's pointers may refer
/// to data in its `Owner`.
pub trait View {
    /// Owns the data that the structure's pointers refer to.
    type Owner;
}

/// A pointer to a `View` that the C caller must free, or NULL.
#[repr(transparent)]
pub struct ViewPtr<V>(*const V);

#[repr(C)]
struct OwnedView<V, O> {
    view: V,
    owner: O,
}

impl<V: View> ViewPtr<V> {
    /// The NULL pointer.
    pub const NULL: Self = Self(std::ptr::null());

    /// Moves `view` and the `owner` of its data into one allocation, which the C caller must free.
    pub fn new(view: V, owner: V::Owner) -> Self {
        Self(
            Box::into_raw(Box::new(OwnedView { view, owner }))
                .cast_const()
                .cast(),
        )
    }

    /// Frees the view and its data.
    pub fn free(self) {
        if !self.0.is_null() {
            // SAFETY: created by `new`, which puts the view at offset 0, and freed only once.
            drop(unsafe { Box::from_raw(self.0.cast::<OwnedView<V, V::Owner>>().cast_mut()) });
        }
    }
}

/// The C caller's context pointer. It is passed back when a call completes, and is never
/// dereferenced.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub struct UserData(*mut c_void);

// SAFETY: the pointer is only passed back to C.
unsafe impl Send for UserData {}
// SAFETY: as above.
unsafe impl Sync for UserData {}

/// A pointer to the caller's memory, whose length is a separate argument.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub struct DataPtr(*const c_void);

/// A pointer to memory, with its length.
#[derive(Clone, Copy)]
pub struct RawSlice {
    /// Address of the first byte.
    pub start: NonNull<u8>,
    /// Length in bytes.
    pub bytes: usize,
}

// SAFETY: this is only an address and a length. The header specifies who may access the memory, and
// when.
unsafe impl Send for RawSlice {}
// SAFETY: as above.
unsafe impl Sync for RawSlice {}

impl DataPtr {
    /// The NULL pointer.
    pub const NULL: Self = Self(std::ptr::null());

    /// Combines the pointer with a length. Fails if the range exceeds the address space, or if the
    /// pointer is NULL and the length is not zero.
    pub fn to_raw_slice(self, len: usize) -> Result<RawSlice, CallError> {
        let start = NonNull::new(self.0.cast_mut().cast::<u8>());
        let fits_address_space =
            len <= isize::MAX as usize && self.0.addr().checked_add(len).is_some();
        match start {
            _ if !fits_address_space => Err(CallError::invalid_argument(format!(
                "invalid buffer: {len} bytes at this address exceed the address space"
            ))),
            None if len > 0 => Err(CallError::invalid_argument(format!(
                "data is NULL, but size is {len}"
            ))),
            start => Ok(RawSlice {
                start: start.unwrap_or(NonNull::dangling()),
                bytes: len,
            }),
        }
    }

    /// Returns the start of `slice`, for passing to C.
    pub fn from_slice(slice: RawSlice) -> Self {
        Self(slice.start.as_ptr().cast_const().cast())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[repr(C)]
    #[derive(Clone, Copy, Debug)]
    struct SampleOptions {
        struct_size: usize,
        first_field: usize,
        second_field: usize,
    }

    // SAFETY: all fields are integers.
    unsafe impl OptionsStruct for SampleOptions {}

    fn read_options(struct_size: usize, second: usize) -> Result<(usize, usize), CallError> {
        let options = SampleOptions {
            struct_size,
            first_field: 1,
            second_field: second,
        };
        OptionsPtr(&raw const options)
            .read()
            .map(|options| (options.first_field, options.second_field))
    }

    #[test]
    fn shorter_options_are_accepted_but_unknown_fields_must_be_zero() {
        assert_eq!(
            OptionsPtr::<SampleOptions>(std::ptr::null())
                .read()
                .unwrap()
                .first_field,
            0
        );
        assert_eq!(read_options(24, 2).unwrap(), (1, 2));
        assert_eq!(
            read_options(16, 2).unwrap(),
            (1, 0),
            "the second field should read as zero, because it is beyond the caller's struct_size"
        );
        for invalid_size in [0, 7, 5000] {
            assert!(
                read_options(invalid_size, 2)
                    .unwrap_err()
                    .message
                    .contains("struct_size")
            );
        }
        let newer_options = [24 + 8, 1, 2, 3_usize];
        assert!(
            OptionsPtr(newer_options.as_ptr().cast::<SampleOptions>())
                .read()
                .unwrap_err()
                .message
                .contains("older")
        );
        let newer_options = [24 + 8, 1, 2, 0_usize];
        assert_eq!(
            OptionsPtr(newer_options.as_ptr().cast::<SampleOptions>())
                .read()
                .unwrap()
                .second_field,
            2
        );
    }

    #[test]
    fn impossible_lengths_are_rejected() {
        let byte = 0_u8;
        let checked_length = |pointer: *const u8, len| {
            DataPtr(pointer.cast())
                .to_raw_slice(len)
                .map(|slice| slice.bytes)
        };
        assert_eq!(checked_length(&raw const byte, 1).unwrap(), 1);
        assert_eq!(checked_length(std::ptr::null(), 0).unwrap(), 0);
        assert!(
            checked_length(std::ptr::null(), 1)
                .unwrap_err()
                .message
                .contains("NULL")
        );
        for invalid_size in [usize::MAX, isize::MAX as usize + 1] {
            assert!(checked_length(&raw const byte, invalid_size).is_err());
        }
    }

    #[test]
    fn invalid_strings_are_reported() {
        assert!(
            CStrPtr(std::ptr::null())
                .to_required_string("bucket")
                .unwrap_err()
                .message
                .contains("bucket")
        );
        assert!(
            CStrPtr(c"\xff".as_ptr())
                .to_optional_string("key")
                .unwrap_err()
                .message
                .contains("UTF-8")
        );
        let string_ptrs = [
            CStrPtr(c"a".as_ptr()),
            CStrPtr(c"b".as_ptr()),
            CStrPtr(std::ptr::null()),
        ];
        assert_eq!(
            ArrayPtr(string_ptrs.as_ptr())
                .to_strings("endpoints")
                .unwrap(),
            ["a", "b"]
        );
    }
}
