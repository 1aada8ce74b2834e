//! Opened devices. Connection management opens each once, for all of the process, and closes one that was taken away when nobody
//! needs it any more.
//!
//! Invariant: a device stays open as long as anything that was made of it.

use super::return_code::check;
use rdma_sys::{
    ibv_context, ibv_device_attr, ibv_get_device_name, ibv_query_device, rdma_free_devices, rdma_get_devices,
};
use std::ffi::CStr;
use std::io;
use std::mem::zeroed;
use std::ops::Deref;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// The process that uses connection management, whose list of opened devices a fork copies: what a child does with them, it does to those of
/// its parent.
static OWNER_PID: AtomicU32 = AtomicU32::new(0);
const FORKED_MESSAGE: &str =
    "the RDMA devices were opened before a fork: start processes with spawn or forkserver";

/// Makes this process the user; fails in a child of the one that is.
pub(super) fn claim() -> io::Result<()> {
    let _ = OWNER_PID.compare_exchange(0, std::process::id(), Ordering::Relaxed, Ordering::Relaxed);
    check_not_forked().map_err(io::Error::other)
}

/// Whether this process is, or may become, the user; else the reason, in one line.
pub(super) fn check_not_forked() -> Result<(), &'static str> {
    let owner = OWNER_PID.load(Ordering::Relaxed);
    if owner == 0 || owner == std::process::id() { Ok(()) } else { Err(FORKED_MESSAGE) }
}

/// An opened device. Whoever has it sees to it that the device stays open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Context(pub(super) NonNull<ibv_context>);

// SAFETY: libibverbs locks its contexts itself.
unsafe impl Send for Context {}
// SAFETY: as above.
unsafe impl Sync for Context {}

impl Context {
    pub(super) fn name(self) -> String {
        // SAFETY: an open context; its device and name belong to it.
        unsafe { CStr::from_ptr(ibv_get_device_name((*self.0.as_ptr()).device)) }
            .to_string_lossy()
            .into_owned()
    }

    pub(super) fn attributes(self) -> io::Result<ibv_device_attr> {
        // SAFETY: a plain structure of numbers, for the library to fill in.
        let mut attributes = unsafe { zeroed::<ibv_device_attr>() };
        // SAFETY: an open context and a structure of the right type.
        check(unsafe { ibv_query_device(self.0.as_ptr(), &raw mut attributes) })?;
        Ok(attributes)
    }

    /// Interrupt vectors that completion queues can be spread over.
    pub(super) fn vectors(self) -> u32 {
        // SAFETY: an open context.
        unsafe { (*self.0.as_ptr()).num_comp_vectors.max(1) as u32 }
    }
}

/// A device that stays open as long as a clone of this lives.
#[derive(Clone)]
pub(super) struct OpenDevice {
    context: Context,
    _list: Arc<DeviceList>,
}

impl OpenDevice {
    /// All devices that connection management can use.
    pub(super) fn all() -> io::Result<Vec<Self>> {
        claim()?;
        let mut count = 0;
        // SAFETY: a plain call.
        let list = unsafe { rdma_get_devices(&raw mut count) };
        let list = Arc::new(DeviceList(NonNull::new(list).ok_or_else(io::Error::last_os_error)?));
        // SAFETY: the list has so many entries.
        let listed = (0..count as usize).map(|i| unsafe { *list.0.as_ptr().add(i) });
        Ok(listed
            .filter_map(NonNull::new)
            .map(|context| Self { context: Context(context), _list: list.clone() })
            .collect())
    }
}

impl Deref for OpenDevice {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}

/// The library's list: what is on it stays open.
struct DeviceList(NonNull<*mut ibv_context>);

// SAFETY: it is only read, and given back once, which every thread may do.
unsafe impl Send for DeviceList {}
// SAFETY: as above.
unsafe impl Sync for DeviceList {}

impl Drop for DeviceList {
    fn drop(&mut self) {
        // SAFETY: a list of the library's, given back once.
        unsafe { rdma_free_devices(self.0.as_ptr()) }
    }
}
