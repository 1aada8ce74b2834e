//! Handles to open RDMA devices. librdmacm opens each device once per process, and closes a removed
//! device when it is no longer used.
//!
//! Invariant: a device stays open as long as any object created from it exists.

use super::return_code::check_return_code;
use crate::verbs::sys::{
    ibv_context, ibv_device_attr, ibv_get_device_name, ibv_query_device, load_libraries,
    rdma_free_devices, rdma_get_devices,
};
use std::ffi::CStr;
use std::io;
use std::mem::zeroed;
use std::ops::Deref;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// PID of the process that first used the RDMA connection manager, or 0 if none has. A forked child
/// inherits the parent's open devices. The child's RDMA calls must be rejected, because they would
/// affect the parent.
static OWNER_PID: AtomicU32 = AtomicU32::new(0);
const USED_AFTER_FORK_MESSAGE: &str = "the RDMA devices were opened before a fork, so this child process cannot use them: start processes with spawn or forkserver";

/// Loads the libraries, and records this process as the owner of the RDMA devices, unless they
/// already have an owner. Fails if a parent process became the owner before forking.
pub(super) fn claim_devices_for_process() -> io::Result<()> {
    load_libraries().map_err(io::Error::other)?;
    let _ = OWNER_PID.compare_exchange(0, std::process::id(), Ordering::Relaxed, Ordering::Relaxed);
    check_not_forked().map_err(io::Error::other)
}

/// Fails if the RDMA devices were opened by a parent process before it forked.
pub(super) fn check_not_forked() -> Result<(), &'static str> {
    let owner_pid = OWNER_PID.load(Ordering::Relaxed);
    if owner_pid == 0 || owner_pid == std::process::id() {
        Ok(())
    } else {
        Err(USED_AFTER_FORK_MESSAGE)
    }
}

/// The libibverbs context of an open device. A `Context` does not keep the device open. The caller
/// must do that, for example by holding an `OpenDevice`.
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

    pub(super) fn query_attributes(self) -> io::Result<ibv_device_attr> {
        // SAFETY: a plain structure of numbers, for the library to fill in.
        let mut attributes = unsafe { zeroed::<ibv_device_attr>() };
        // SAFETY: an open context and a structure of the right type.
        check_return_code(unsafe { ibv_query_device(self.0.as_ptr(), &raw mut attributes) })?;
        Ok(attributes)
    }

    /// Returns the number of interrupt vectors for completion queues.
    pub(super) fn completion_vector_count(self) -> u32 {
        // SAFETY: an open context.
        unsafe { (*self.0.as_ptr()).num_comp_vectors.max(1) as u32 }
    }
}

/// Keeps a device open while any clone exists.
#[derive(Clone)]
pub(super) struct OpenDevice {
    context: Context,
    _device_list: Arc<DeviceList>,
}

impl OpenDevice {
    /// Returns all devices that the RDMA connection manager can use.
    pub(super) fn open_all() -> io::Result<Vec<Self>> {
        claim_devices_for_process()?;
        let mut device_count = 0;
        // SAFETY: the call only needs a valid output pointer.
        let raw_device_list = unsafe { rdma_get_devices(&raw mut device_count) };
        let device_list = Arc::new(DeviceList(
            NonNull::new(raw_device_list).ok_or_else(io::Error::last_os_error)?,
        ));
        // SAFETY: the list has `device_count` entries.
        let contexts =
            (0..device_count as usize).map(|i| unsafe { *device_list.0.as_ptr().add(i) });
        Ok(contexts
            .filter_map(NonNull::new)
            .map(|context| Self {
                context: Context(context),
                _device_list: device_list.clone(),
            })
            .collect())
    }
}

impl Deref for OpenDevice {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}

/// librdmacm's device list, which keeps its devices open.
struct DeviceList(NonNull<*mut ibv_context>);

// SAFETY: the list is only read, and freed once, which any thread may do.
unsafe impl Send for DeviceList {}
// SAFETY: as above.
unsafe impl Sync for DeviceList {}

impl Drop for DeviceList {
    fn drop(&mut self) {
        // SAFETY: the list came from the library, and is freed only here.
        unsafe { rdma_free_devices(self.0.as_ptr()) }
    }
}
