//! Access to the memory that system call arguments point to, like Linux's `copy_from_user` and
//! `copy_to_user`.
//!
//! The addresses are not checked. The system calls come from the standard library and other crates,
//! which pass the same valid pointers as they would to the real kernel. Only one thread runs at a
//! time, so nothing else accesses the borrowed memory.

use std::ffi::CStr;

/// Borrows a system call's input buffer.
pub fn bytes(address: usize, length: usize) -> &'static [u8] {
    if length == 0 {
        return &[];
    }
    // SAFETY: see the module documentation.
    unsafe { std::slice::from_raw_parts(std::ptr::with_exposed_provenance(address), length) }
}

/// Borrows a system call's output buffer.
pub fn bytes_mut(address: usize, length: usize) -> &'static mut [u8] {
    if length == 0 {
        return &mut [];
    }
    // SAFETY: see the module documentation.
    unsafe {
        std::slice::from_raw_parts_mut(std::ptr::with_exposed_provenance_mut(address), length)
    }
}

/// Borrows a NUL-terminated string. Returns `"?"` if it is not UTF-8.
pub fn c_str(address: usize) -> &'static str {
    // SAFETY: see the module documentation.
    let text = unsafe { CStr::from_ptr(std::ptr::with_exposed_provenance(address)) };
    text.to_str().unwrap_or("?")
}

/// Reads a value passed by pointer. Returns `None` for a null pointer.
pub fn read_value<T: Copy>(address: usize) -> Option<T> {
    // SAFETY: see the module documentation.
    (address != 0)
        .then(|| unsafe { std::ptr::with_exposed_provenance::<T>(address).read_unaligned() })
}

/// Writes `value` through a pointer, unless the pointer is null.
pub fn write_value<T>(address: usize, value: T) {
    if address != 0 {
        // SAFETY: see the module documentation.
        unsafe { std::ptr::with_exposed_provenance_mut::<T>(address).write_unaligned(value) }
    }
}

/// Reads the array of `count` `iovec`s at `address`. Yields the address and length of each buffer.
pub fn read_iovecs(address: usize, count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..count).filter_map(move |index| {
        let iovec: libc::iovec = read_value(address + index * size_of::<libc::iovec>())?;
        Some((iovec.iov_base.addr(), iovec.iov_len))
    })
}

/// Reads a `timespec` as nanoseconds.
pub fn read_timespec_ns(address: usize) -> Option<u64> {
    read_value::<libc::timespec>(address)
        .map(|time| time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

/// Returns a zero-initialised kernel struct.
pub fn zeroed<T: Copy>() -> T {
    // SAFETY: only used for structs of the kernel ABI, which are plain data.
    unsafe { std::mem::zeroed() }
}
