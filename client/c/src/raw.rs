//! Pointers as they come from C and go there. Only this file and `memory` follow them.
//!
//! Invariant: NULL is looked for here, everywhere. That other pointers are what `tenfour.h` asks for is the caller's to see to, as in any library
//! for C.
#![allow(unsafe_code)] // Pointers of C.

use crate::error::CallError;
use std::ffi::{CStr, c_char, c_void};
use std::mem::MaybeUninit;
use std::ptr::NonNull;
use std::sync::Arc;

/// A text that ends with a zero byte, or NULL.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub struct CStrPtr(*const c_char);

impl CStrPtr {
    /// A copy of it, if there is one.
    pub fn optional(self, name: &str) -> Result<Option<String>, CallError> {
        if self.0.is_null() {
            return Ok(None);
        }
        // SAFETY: the header asks for a text that ends with a zero byte, and that nobody changes during the call.
        let text = unsafe { CStr::from_ptr(self.0) };
        let text = text.to_str().map_err(|_| CallError::argument(format!("{name} is not valid UTF-8")))?;
        Ok(Some(text.to_owned()))
    }

    /// The same; there must be one.
    pub fn required(self, name: &str) -> Result<String, CallError> {
        self.optional(name)?.ok_or_else(|| CallError::null(name))
    }
}

/// An array of `T`, or NULL.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub struct Array<T>(*const T);

impl<T: Copy> Array<T> {
    /// A copy of the first, if there is an array.
    pub fn first(self) -> Option<T> {
        // SAFETY: the header asks for NULL, or for one at least.
        (!self.0.is_null()).then(|| unsafe { *self.0 })
    }

    /// A copy of so many.
    pub fn copied(self, count: usize, name: &str) -> Result<Vec<T>, CallError> {
        if count == 0 {
            return Ok(Vec::new());
        }
        if self.0.is_null() {
            return Err(CallError::null(name));
        }
        // SAFETY: the header asks for so many.
        Ok((0..count).map(|index| unsafe { *self.0.add(index) }).collect())
    }
}

impl Array<CStrPtr> {
    /// The texts before the first NULL.
    pub fn to_strings(self, name: &str) -> Result<Vec<String>, CallError> {
        let mut found = Vec::new();
        if self.0.is_null() {
            return Ok(found);
        }
        loop {
            // SAFETY: the header asks for a NULL behind the last; it was not reached yet.
            let next = unsafe { *self.0.add(found.len()) };
            match next.optional(name)? {
                Some(text) => found.push(text),
                None => return Ok(found),
            }
        }
    }
}

/// Options that begin with their own size.
///
/// # Safety
///
/// The type is a structure of C that begins with a `size_t`, and zeros are a value of it.
pub unsafe trait Options: Copy {}

/// Options, or NULL for defaults.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub struct In<T>(*const T);

impl<T: Options> In<T> {
    /// A copy of them. Programs that were compiled with the header of an older release know fewer fields.
    pub fn read(self) -> Result<T, CallError> {
        let mut options = MaybeUninit::<T>::zeroed();
        if !self.0.is_null() {
            // SAFETY: it begins with its size.
            let bytes = unsafe { *self.0.cast::<usize>() };
            if !(size_of::<usize>()..=4096).contains(&bytes) {
                return Err(CallError::argument(format!(
                    "invalid struct_size {bytes} in the options: set it to the size of the struct"
                )));
            }
            let known = bytes.min(size_of::<T>());
            let from = self.0.cast::<u8>();
            // SAFETY: the caller's structure has `bytes` bytes, ours has at least as many as are copied.
            unsafe { from.copy_to_nonoverlapping(options.as_mut_ptr().cast(), known) };
            // SAFETY: as above.
            if (known..bytes).any(|index| unsafe { *from.add(index) } != 0) {
                return Err(CallError::argument(
                    "an unknown option is set: this library is older than the header".to_owned(),
                ));
            }
        }
        // SAFETY: zeros are a value, and so is what the caller made of them.
        Ok(unsafe { options.assume_init() })
    }
}

/// Where a result is to be told; may be NULL.
#[repr(transparent)]
pub struct OutPtr<T>(*mut T);

// SAFETY: the header asks that the place stays until the call is through; nobody else touches it meanwhile.
unsafe impl<T> Send for OutPtr<T> {}

impl<T> OutPtr<T> {
    /// The same, where there must be a place.
    pub fn required(self, name: &str) -> Result<Self, CallError> {
        if self.0.is_null() { Err(CallError::null(name)) } else { Ok(self) }
    }

    /// Tells it, if somebody wants to know.
    pub fn set(self, result: impl FnOnce() -> T) {
        if !self.0.is_null() {
            // SAFETY: a place for one, as the header asks.
            unsafe { self.0.write(result()) };
        }
    }
}

/// Something of ours that C holds. It is counted, so that it lives as long as a call works with it.
#[repr(transparent)]
pub struct Handle<T>(*const T);

impl<T> Handle<T> {
    /// Gives it to C.
    pub fn new(value: T) -> Self {
        Self(Arc::into_raw(Arc::new(value)))
    }

    /// What C holds, for a call.
    pub fn share(&self) -> Option<Arc<T>> {
        if self.0.is_null() {
            return None;
        }
        // SAFETY: made by `new`, and not freed yet, as the header asks.
        unsafe { Arc::increment_strong_count(self.0) };
        // SAFETY: as above; it was counted for this.
        Some(unsafe { Arc::from_raw(self.0) })
    }

    /// The same; there must be something.
    pub fn required(&self, name: &str) -> Result<Arc<T>, CallError> {
        self.share().ok_or_else(|| CallError::null(name))
    }

    /// Takes it back.
    pub fn take(self) -> Option<Arc<T>> {
        // SAFETY: made by `new`, and freed once.
        (!self.0.is_null()).then(|| unsafe { Arc::from_raw(self.0) })
    }
}

/// A structure that C reads.
pub trait View {
    /// What its pointers point to.
    type Owner;
}

/// Such a structure in the hands of C, or NULL.
#[repr(transparent)]
pub struct ViewPtr<V>(*const V);

#[repr(C)]
struct OwnedView<V, O> {
    view: V,
    owner: O,
}

impl<V: View> ViewPtr<V> {
    /// Nothing.
    pub const NULL: Self = Self(std::ptr::null());

    /// Gives it to C.
    pub fn new(view: V, owner: V::Owner) -> Self {
        Self(Box::into_raw(Box::new(OwnedView { view, owner })).cast_const().cast())
    }

    /// Takes it back, and lets it go.
    pub fn free(self) {
        if !self.0.is_null() {
            // SAFETY: made by `new`, where the view is at the beginning, and freed once.
            drop(unsafe { Box::from_raw(self.0.cast::<OwnedView<V, V::Owner>>().cast_mut()) });
        }
    }
}

/// What C wants to be told with a result, and what we never look at.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub struct UserData(*mut c_void);

// SAFETY: it is only given back.
unsafe impl Send for UserData {}
// SAFETY: as above.
unsafe impl Sync for UserData {}

/// Memory of the caller, whose length is another argument.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub struct Data(*const c_void);

/// The same, with its length.
#[derive(Clone, Copy)]
pub struct RawSlice {
    /// The first byte.
    pub start: NonNull<u8>,
    /// How many.
    pub bytes: usize,
}

// SAFETY: plain memory; who may touch it when is the header's to say.
unsafe impl Send for RawSlice {}
// SAFETY: as above.
unsafe impl Sync for RawSlice {}

impl Data {
    /// None.
    pub const NULL: Self = Self(std::ptr::null());

    /// So many bytes from there.
    pub fn place(self, bytes: usize) -> Result<RawSlice, CallError> {
        let start = NonNull::new(self.0.cast_mut().cast::<u8>());
        let is_valid = bytes <= isize::MAX as usize && self.0.addr().checked_add(bytes).is_some();
        match start {
            _ if !is_valid => Err(CallError::argument(format!(
                "invalid buffer: {bytes} bytes at this address exceed the address space"
            ))),
            None if bytes > 0 => Err(CallError::argument(format!("data is NULL, but size is {bytes}"))),
            start => Ok(RawSlice { start: start.unwrap_or(NonNull::dangling()), bytes }),
        }
    }

    /// Shows where our memory begins.
    pub fn of(slice: RawSlice) -> Self {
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
        first: usize,
        second: usize,
    }

    // SAFETY: numbers.
    unsafe impl Options for SampleOptions {}

    fn read(struct_size: usize, second: usize) -> Result<(usize, usize), CallError> {
        let options = SampleOptions { struct_size, first: 1, second };
        In(&raw const options).read().map(|options| (options.first, options.second))
    }

    #[test]
    fn options_may_be_shorter_but_not_set_unknown_fields() {
        assert_eq!(In::<SampleOptions>(std::ptr::null()).read().unwrap().first, 0);
        assert_eq!(read(24, 2).unwrap(), (1, 2));
        assert_eq!(read(16, 2).unwrap(), (1, 0), "`second` is beyond the caller's struct_size");
        for wrong in [0, 7, 5000] {
            assert!(read(wrong, 2).unwrap_err().text.contains("struct_size"));
        }
        let newer = [24 + 8, 1, 2, 3_usize];
        assert!(In(newer.as_ptr().cast::<SampleOptions>()).read().unwrap_err().text.contains("older"));
        let newer = [24 + 8, 1, 2, 0_usize];
        assert_eq!(In(newer.as_ptr().cast::<SampleOptions>()).read().unwrap().second, 2);
    }

    #[test]
    fn impossible_lengths_are_rejected() {
        let byte = 0_u8;
        let data = |pointer: *const u8, bytes| Data(pointer.cast()).place(bytes).map(|slice| slice.bytes);
        assert_eq!(data(&raw const byte, 1).unwrap(), 1);
        assert_eq!(data(std::ptr::null(), 0).unwrap(), 0);
        assert!(data(std::ptr::null(), 1).unwrap_err().text.contains("NULL"));
        for wrong in [usize::MAX, isize::MAX as usize + 1] {
            assert!(data(&raw const byte, wrong).is_err());
        }
    }

    #[test]
    fn invalid_strings_are_reported() {
        assert!(CStrPtr(std::ptr::null()).required("bucket").unwrap_err().text.contains("bucket"));
        assert!(CStrPtr(c"\xff".as_ptr()).optional("key").unwrap_err().text.contains("UTF-8"));
        let texts = [CStrPtr(c"a".as_ptr()), CStrPtr(c"b".as_ptr()), CStrPtr(std::ptr::null())];
        assert_eq!(Array(texts.as_ptr()).to_strings("endpoints").unwrap(), ["a", "b"]);
    }
}
