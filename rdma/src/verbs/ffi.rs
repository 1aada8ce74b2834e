//! RAII wrappers for libibverbs objects. Each frees its object on drop, and keeps the objects it
//! depends on alive.
//!
//! The wrappers are thin. They only turn return codes into `io::Error`, and pointers into `Send`
//! types.
//!
//! Invariant: an object outlives everything that was created from it. For example, a completion
//! queue outlives its queue pairs, and a protection domain outlives its regions and windows. An
//! `Arc` or the order of struct fields ensures this.

use super::context::{Context, OpenDevice};
use super::return_code::check_return_code;
use crate::verbs::sys::{
    ibv_access_flags, ibv_ack_cq_events, ibv_alloc_mw, ibv_alloc_pd, ibv_comp_channel, ibv_cq,
    ibv_create_comp_channel, ibv_create_cq, ibv_dealloc_mw, ibv_dealloc_pd, ibv_dereg_mr,
    ibv_destroy_comp_channel, ibv_destroy_cq, ibv_free_device_list, ibv_get_cq_event,
    ibv_get_device_list, ibv_get_device_name, ibv_mr, ibv_mw, ibv_mw_type, ibv_pd, ibv_poll_cq,
    ibv_reg_mr_iova, ibv_req_notify_cq, ibv_wc, load_libraries,
};
use std::ffi::{CStr, c_int, c_void};
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, BorrowedFd};
use std::ptr::{NonNull, null_mut};
use std::sync::Arc;

fn non_null_or_last_os_error<T>(pointer: *mut T) -> io::Result<NonNull<T>> {
    NonNull::new(pointer).ok_or_else(io::Error::last_os_error)
}

pub(super) fn set_non_blocking(fd: BorrowedFd<'_>) -> io::Result<()> {
    let flags = rustix::fs::fcntl_getfl(fd)?;
    Ok(rustix::fs::fcntl_setfl(
        fd,
        flags | rustix::fs::OFlags::NONBLOCK,
    )?)
}

/// Returns the names of this machine's RDMA devices.
pub(super) fn device_names() -> io::Result<Vec<String>> {
    load_libraries().map_err(io::Error::other)?;
    let mut device_count = 0;
    // SAFETY: the list is read only up to its count, and freed once, after the names are copied.
    unsafe {
        let device_list = non_null_or_last_os_error(ibv_get_device_list(&raw mut device_count))?;
        let names = (0..device_count as usize)
            .map(|i| {
                CStr::from_ptr(ibv_get_device_name(*device_list.as_ptr().add(i)))
                    .to_string_lossy()
                    .into_owned()
            })
            .collect();
        ibv_free_device_list(device_list.as_ptr());
        Ok(names)
    }
}

/// A protection domain. A queue pair can use only memory that is registered in its own protection
/// domain.
pub(super) struct ProtectionDomain {
    raw_pd: NonNull<ibv_pd>,
    device: OpenDevice,
    region_count_max: std::sync::OnceLock<usize>,
}

// SAFETY: libibverbs is thread-safe.
unsafe impl Send for ProtectionDomain {}
// SAFETY: as above.
unsafe impl Sync for ProtectionDomain {}

impl ProtectionDomain {
    pub(super) fn allocate(device: &OpenDevice) -> io::Result<Self> {
        // SAFETY: an open context.
        let raw_pd = non_null_or_last_os_error(unsafe { ibv_alloc_pd(device.0.as_ptr()) })?;
        Ok(Self {
            raw_pd,
            device: device.clone(),
            region_count_max: std::sync::OnceLock::new(),
        })
    }

    /// Returns how many memory registrations the device holds, for all its users together.
    pub(super) fn region_count_max(&self) -> usize {
        *self.region_count_max.get_or_init(|| {
            let attributes = self.device.query_attributes();
            attributes.map_or(0, |attributes| attributes.max_mr.max(0) as usize)
        })
    }

    pub(super) fn as_ptr(&self) -> *mut ibv_pd {
        self.raw_pd.as_ptr()
    }
}

impl Drop for ProtectionDomain {
    fn drop(&mut self) {
        // SAFETY: we allocated the protection domain. Every object created from it holds it by
        // `Arc`, so all of them are already gone.
        log_if_failed(
            "deallocate a protection domain",
            check_return_code(unsafe { ibv_dealloc_pd(self.raw_pd.as_ptr()) }),
        );
    }
}

/// Counts this process's calls that need a (slow) firmware command on the NIC. Tests check that the
/// data path makes no such calls.
#[cfg(test)]
pub(super) static FIRMWARE_COMMAND_COUNT: std::sync::atomic::AtomicU64 =
    std::sync::atomic::AtomicU64::new(0);

/// A registration or deregistration by this process.
#[cfg(test)]
pub(super) struct RegistrationRecord {
    pub(super) bytes: usize,
    /// `None` for a deregistration.
    pub(super) flags: Option<i32>,
    pub(super) thread: std::thread::Thread,
}

#[cfg(test)]
pub(super) static REGISTRATION_LOG: parking_lot::Mutex<Vec<RegistrationRecord>> =
    parking_lot::Mutex::new(Vec::new());

#[cfg(test)]
impl RegistrationRecord {
    fn push(region: &MemoryRegion, flags: Option<i32>) {
        REGISTRATION_LOG.lock().push(Self {
            bytes: region.bytes(),
            flags,
            thread: std::thread::current(),
        });
    }
}

fn count_firmware_command() {
    #[cfg(test)]
    FIRMWARE_COMMAND_COUNT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
}

fn log_if_failed(action: &str, result: io::Result<()>) {
    if let Err(error) = result {
        tracing::error!(%error, "failed to {action}");
    }
}

/// The access rights of a memory region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Access {
    /// Local access only, but memory windows may be bound to the region to give remote access.
    LocalAndWindows,
    /// Local access only.
    Local,
    /// Local access, and remote writes through any queue pair of the protection domain.
    RemoteWrite,
    /// Local access, and remote reads through any queue pair of the protection domain.
    RemoteRead,
    /// Both `RemoteWrite` and `RemoteRead`.
    RemoteReadWrite,
    /// Like `LocalAndWindows`, for read-only memory.
    LocalReadAndWindows,
    /// Like `RemoteRead`, for read-only memory.
    RemoteReadOfReadOnlyMemory,
    /// Like `Local`, for read-only memory.
    LocalRead,
}

impl Access {
    pub(super) fn flags(self) -> i32 {
        let local_write_flag = ibv_access_flags::IBV_ACCESS_LOCAL_WRITE;
        let flags = match self {
            Self::LocalAndWindows => local_write_flag | ibv_access_flags::IBV_ACCESS_MW_BIND,
            Self::Local => local_write_flag,
            Self::RemoteWrite => local_write_flag | ibv_access_flags::IBV_ACCESS_REMOTE_WRITE,
            Self::RemoteRead => local_write_flag | ibv_access_flags::IBV_ACCESS_REMOTE_READ,
            Self::RemoteReadWrite => {
                local_write_flag
                    | ibv_access_flags::IBV_ACCESS_REMOTE_WRITE
                    | ibv_access_flags::IBV_ACCESS_REMOTE_READ
            }
            Self::LocalReadAndWindows => ibv_access_flags::IBV_ACCESS_MW_BIND,
            Self::RemoteReadOfReadOnlyMemory => ibv_access_flags::IBV_ACCESS_REMOTE_READ,
            Self::LocalRead => ibv_access_flags(0),
        };
        flags.0 as i32
    }
}

/// A memory registration. The caller must keep the memory itself alive.
pub(super) struct MemoryRegion {
    raw_mr: NonNull<ibv_mr>,
    protection_domain: Arc<ProtectionDomain>,
}

// SAFETY: libibverbs is thread-safe, and the keys never change.
unsafe impl Send for MemoryRegion {}
// SAFETY: as above.
unsafe impl Sync for MemoryRegion {}

impl MemoryRegion {
    /// Registers `bytes` bytes at `start_ptr`. Work requests, both local and remote, address the
    /// first byte as `iova` (the I/O virtual address).
    ///
    /// # Safety
    /// The memory must stay mapped until the region is dropped, and its owners must expect the
    /// device to access it.
    pub(super) unsafe fn register(
        protection_domain: &Arc<ProtectionDomain>,
        start_ptr: *mut u8,
        bytes: usize,
        iova: u64,
        access: Access,
    ) -> io::Result<Self> {
        Self::register_relaxed(access, |flags| {
            // SAFETY: the domain is live, and the caller guarantees that the memory is valid.
            unsafe {
                let raw_mr = ibv_reg_mr_iova(
                    protection_domain.as_ptr(),
                    start_ptr.cast(),
                    bytes,
                    iova,
                    flags,
                );
                Self::from_raw(raw_mr, protection_domain)
            }
        })
    }

    /// Calls `register` with the flags for `access` and for PCIe relaxed ordering, which lets the
    /// device write bytes in any order. Falls back to strict ordering on older kernels.
    ///
    /// Relaxed ordering is safe because memory is read only after a completion or a deregistration.
    /// The device writes a completion with strict ordering, so it cannot overtake the data.
    pub(super) fn register_relaxed(
        access: Access,
        register: impl Fn(i32) -> io::Result<Self>,
    ) -> io::Result<Self> {
        let register = |flags| {
            count_firmware_command();
            let region = register(flags)?;
            #[cfg(test)]
            RegistrationRecord::push(&region, Some(flags));
            Ok(region)
        };
        let relaxed_ordering = ibv_access_flags::IBV_ACCESS_RELAXED_ORDERING.0 as i32;
        register(access.flags() | relaxed_ordering).or_else(|_: io::Error| register(access.flags()))
    }

    pub(super) fn bytes(&self) -> usize {
        // SAFETY: a live region.
        unsafe { (*self.raw_mr.as_ptr()).length }
    }

    /// Takes ownership of a region that libibverbs returned. If `raw_mr` is null, returns the last
    /// OS error.
    ///
    /// # Safety
    /// `raw_mr` must be null, or a region of `protection_domain` with no other owner.
    pub(super) unsafe fn from_raw(
        raw_mr: *mut ibv_mr,
        protection_domain: &Arc<ProtectionDomain>,
    ) -> io::Result<Self> {
        Ok(Self {
            raw_mr: non_null_or_last_os_error(raw_mr)?,
            protection_domain: protection_domain.clone(),
        })
    }

    pub(super) fn local_key(&self) -> u32 {
        // SAFETY: a live region.
        unsafe { (*self.raw_mr.as_ptr()).lkey }
    }

    pub(super) fn remote_key(&self) -> u32 {
        // SAFETY: a live region.
        unsafe { (*self.raw_mr.as_ptr()).rkey }
    }

    pub(super) fn as_ptr(&self) -> *mut ibv_mr {
        self.raw_mr.as_ptr()
    }

    pub(super) fn belongs_to(&self, protection_domain: &Arc<ProtectionDomain>) -> bool {
        Arc::ptr_eq(&self.protection_domain, protection_domain)
    }

    /// Deregisters the memory. On success, no access to the memory is in progress, and later
    /// accesses fail. On failure, returns the region with the error.
    pub(super) fn deregister(self) -> Result<(), (Self, io::Error)> {
        let this = ManuallyDrop::new(self);
        // SAFETY: we registered the region, and it is deregistered only once: `ManuallyDrop`
        // prevents `drop` from running if this call succeeds.
        match check_return_code(unsafe { ibv_dereg_mr(this.raw_mr.as_ptr()) }) {
            Ok(()) => {
                // SAFETY: the field is read once, and the value it came from is never used again.
                drop(unsafe { std::ptr::read(&raw const this.protection_domain) });
                Ok(())
            }
            Err(error) => Err((ManuallyDrop::into_inner(this), error)),
        }
    }
}

impl Drop for MemoryRegion {
    fn drop(&mut self) {
        #[cfg(test)]
        RegistrationRecord::push(self, None);
        count_firmware_command();
        // SAFETY: we registered the region. Any windows bound to it are already dropped, because
        // every struct that holds both a window and its region declares the window first.
        log_if_failed(
            "deregister memory",
            check_return_code(unsafe { ibv_dereg_mr(self.raw_mr.as_ptr()) }),
        );
    }
}

/// A type 2 memory window. A work request on a queue pair binds the window to part of a region.
/// Only the peer of that queue pair can then access that part.
pub(super) struct MemoryWindow {
    raw_mw: NonNull<ibv_mw>,
    _protection_domain: Arc<ProtectionDomain>,
}

// SAFETY: libibverbs is thread-safe.
unsafe impl Send for MemoryWindow {}
// SAFETY: as above. Only the thread that binds the window writes the window's remote key, and it
// does so before the window is shared.
unsafe impl Sync for MemoryWindow {}

impl MemoryWindow {
    pub(super) fn allocate(protection_domain: &Arc<ProtectionDomain>) -> io::Result<Self> {
        count_firmware_command();
        // SAFETY: a live domain.
        let raw_mw =
            unsafe { ibv_alloc_mw(protection_domain.as_ptr(), ibv_mw_type::IBV_MW_TYPE_2) };
        Ok(Self {
            raw_mw: NonNull::new(raw_mw)
                .ok_or_else(|| io::Error::other("the device provided no memory window"))?,
            _protection_domain: protection_domain.clone(),
        })
    }

    pub(super) fn as_ptr(&self) -> *mut ibv_mw {
        self.raw_mw.as_ptr()
    }

    /// Returns the remote key from the last bind, or from the allocation if the window was never
    /// bound.
    pub(super) fn key(&self) -> u32 {
        // SAFETY: a live window.
        unsafe { (*self.raw_mw.as_ptr()).rkey }
    }

    /// Stores the remote key of the last bind in the `ibv_mw`. libibverbs does not update that
    /// field itself, but uses it to identify the window in the next bind.
    pub(super) fn set_remote_key(&self, remote_key: u32) {
        // SAFETY: a live window with a single owner; no outstanding work request refers to it.
        unsafe { (*self.raw_mw.as_ptr()).rkey = remote_key }
    }
}

impl Drop for MemoryWindow {
    fn drop(&mut self) {
        count_firmware_command();
        // SAFETY: we allocated the window. Once this call returns, no access through the window is
        // in progress or can succeed.
        log_if_failed(
            "deallocate a memory window",
            check_return_code(unsafe { ibv_dealloc_mw(self.raw_mw.as_ptr()) }),
        );
    }
}

/// The channel that delivers completion queue events.
pub(super) struct CompletionChannel {
    raw_channel: NonNull<ibv_comp_channel>,
    _device: OpenDevice,
}

// SAFETY: libibverbs is thread-safe.
unsafe impl Send for CompletionChannel {}
// SAFETY: as above.
unsafe impl Sync for CompletionChannel {}

impl CompletionChannel {
    pub(super) fn create(device: &OpenDevice) -> io::Result<Self> {
        // SAFETY: an open context.
        let raw_channel =
            non_null_or_last_os_error(unsafe { ibv_create_comp_channel(device.0.as_ptr()) })?;
        let channel = Self {
            raw_channel,
            _device: device.clone(),
        };
        set_non_blocking(channel.as_fd())?;
        Ok(channel)
    }

    /// Consumes and acknowledges one event. Returns the `queue_number` of the completion queue that
    /// raised it (see `CompletionQueue::create`), or `None` if no event is pending.
    pub(super) fn take_event(&self) -> Option<usize> {
        let mut raw_cq = null_mut();
        let mut queue_number = null_mut();
        // SAFETY: the channel is live. An event's queue cannot be destroyed until the event is
        // acknowledged, which happens immediately.
        unsafe {
            if ibv_get_cq_event(
                self.raw_channel.as_ptr(),
                &raw mut raw_cq,
                &raw mut queue_number,
            ) != 0
            {
                return None;
            }
            ibv_ack_cq_events(raw_cq, 1);
        }
        Some(queue_number as usize)
    }
}

impl AsFd for CompletionChannel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: a live channel, which owns its descriptor.
        unsafe { BorrowedFd::borrow_raw((*self.raw_channel.as_ptr()).fd) }
    }
}

impl Drop for CompletionChannel {
    fn drop(&mut self) {
        // SAFETY: we created the channel. Every completion queue holds its channel by `Arc`, so all
        // of them are already gone.
        log_if_failed(
            "destroy a completion channel",
            check_return_code(unsafe { ibv_destroy_comp_channel(self.raw_channel.as_ptr()) }),
        );
    }
}

pub(super) struct CompletionQueue {
    raw_cq: NonNull<ibv_cq>,
    _channel: Arc<CompletionChannel>,
}

// SAFETY: libibverbs locks its queues itself.
unsafe impl Send for CompletionQueue {}
// SAFETY: as above.
unsafe impl Sync for CompletionQueue {}

impl CompletionQueue {
    /// Creates a completion queue. `queue_number` identifies the queue in the channel's events.
    pub(super) fn create(
        context: Context,
        capacity: u32,
        channel: &Arc<CompletionChannel>,
        queue_number: usize,
        completion_vector: u32,
    ) -> io::Result<Self> {
        // SAFETY: the context is open and the channel is live. `queue_number` is passed as the
        // opaque context pointer, which is never dereferenced.
        let raw_cq = unsafe {
            ibv_create_cq(
                context.0.as_ptr(),
                capacity as c_int,
                queue_number as *mut c_void,
                channel.raw_channel.as_ptr(),
                completion_vector as c_int,
            )
        };
        Ok(Self {
            raw_cq: non_null_or_last_os_error(raw_cq)?,
            _channel: channel.clone(),
        })
    }

    pub(super) fn as_ptr(&self) -> *mut ibv_cq {
        self.raw_cq.as_ptr()
    }

    /// Requests an event for the next completion.
    pub(super) fn arm(&self) -> io::Result<()> {
        // SAFETY: a live queue.
        check_return_code(unsafe { ibv_req_notify_cq(self.raw_cq.as_ptr(), 0) })
    }

    /// Polls completions into `completions`, and returns how many it stored.
    pub(super) fn poll(&self, completions: &mut [ibv_wc]) -> usize {
        // SAFETY: a live queue, and `completions` has space for the requested count.
        let completion_count = unsafe {
            ibv_poll_cq(
                self.raw_cq.as_ptr(),
                completions.len() as i32,
                completions.as_mut_ptr(),
            )
        };
        usize::try_from(completion_count).unwrap_or(0)
    }
}

impl Drop for CompletionQueue {
    fn drop(&mut self) {
        // SAFETY: we created the queue. Every queue pair that uses it keeps it alive, so all of
        // them are already gone. `CompletionChannel::take_event` has acknowledged every event that
        // it returned.
        log_if_failed(
            "destroy a completion queue",
            check_return_code(unsafe { ibv_destroy_cq(self.raw_cq.as_ptr()) }),
        );
    }
}
