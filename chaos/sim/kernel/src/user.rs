//! What a system call's arguments point to.
//!
//! The callers are the standard library and crates that call the kernel in earnest, so their pointers are as good as for the kernel.
//! Only one thread runs at a time, so nobody else touches what is lent here.

use std::ffi::CStr;

/// Bytes to be read.
pub fn bytes(address: usize, length: usize) -> &'static [u8] {
    if length == 0 {
        return &[];
    }
    // SAFETY: see the head of this file.
    unsafe { std::slice::from_raw_parts(std::ptr::with_exposed_provenance(address), length) }
}

/// Bytes to be written.
pub fn bytes_mut(address: usize, length: usize) -> &'static mut [u8] {
    if length == 0 {
        return &mut [];
    }
    // SAFETY: see the head of this file.
    unsafe { std::slice::from_raw_parts_mut(std::ptr::with_exposed_provenance_mut(address), length) }
}

/// A path.
pub fn c_str(address: usize) -> &'static str {
    // SAFETY: see the head of this file.
    let text = unsafe { CStr::from_ptr(std::ptr::with_exposed_provenance(address)) };
    text.to_str().unwrap_or("?")
}

/// A value that was passed by address; `None` for none.
pub fn get<T: Copy>(address: usize) -> Option<T> {
    // SAFETY: see the head of this file.
    (address != 0).then(|| unsafe { std::ptr::with_exposed_provenance::<T>(address).read_unaligned() })
}

/// Answers by address, if one was given.
pub fn put<T>(address: usize, value: T) {
    if address != 0 {
        // SAFETY: see the head of this file.
        unsafe { std::ptr::with_exposed_provenance_mut::<T>(address).write_unaligned(value) }
    }
}

/// The parts of a vectored call: address and length.
pub fn iovecs(address: usize, count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..count).filter_map(move |number| {
        let part: libc::iovec = get(address + number * size_of::<libc::iovec>())?;
        Some((part.iov_base.addr(), part.iov_len))
    })
}

/// A time as nanoseconds.
pub fn nanoseconds(address: usize) -> Option<u64> {
    get::<libc::timespec>(address).map(|time| time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

/// A structure that is all zeros where nothing is said.
pub fn zeroed<T: Copy>() -> T {
    // SAFETY: used for structures of the kernel's interface only, which are numbers.
    unsafe { std::mem::zeroed() }
}
