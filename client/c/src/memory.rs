//! Lends the C caller's memory to the Rust SDK for a call, and detects when nothing accesses the
//! memory any more.
//!
//! Everything that uses the memory holds a reference to its [`CallerMemory`]. These users are RDMA
//! operations, RDMA registrations, and grants that let a gateway access the memory. Dropping the
//! last reference closes a channel, called the release channel. A call completes only after this
//! channel has closed.
//!
//! A caller can also create a reusable buffer (`tenfour_buffer`). All calls on such a buffer share
//! one `CallerMemory`, so that the buffer is registered with an RDMA device only once. Each of
//! these calls has its own release channel, so it does not wait for the others.
//!
//! Invariant: a `CallerMemory` always refers to valid memory. Either it owns the pages, or the C
//! caller keeps them valid until the call completes or the buffer is freed.
#![allow(unsafe_code)] // Memory is passed as a pointer and a length.

use crate::error::CallError;
use crate::raw::RawSlice;
use std::alloc::{Layout, alloc_zeroed, dealloc};
use std::collections::BTreeMap;
use std::ops::Range;
use std::os::fd::{FromRawFd as _, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tenfour_client::native::{
    Buffer, Client, CudaMemory, DeviceRegion, Frozen, HostMemory, HostRegion,
};
use tenfour_types::Scaled as _;
use tokio::sync::watch;
use tokio::time::timeout;

/// Minimum size of a zero-copy RDMA read into unregistered memory. A smaller read goes into a
/// buffer from the SDK's pool and is then copied. That is cheaper than registering the caller's
/// memory.
pub const ZERO_COPY_BYTES_MIN: usize = 64 << 10;
/// Alignment of allocated buffers.
const PAGE_BYTES: usize = 4096;
/// How often `tenfour_buffer_free` checks whether calls still use the buffer.
const BUFFER_FREE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long a finished call waits for the gateway to stop accessing the caller's memory. After this
/// time, the client disconnects, which ends the gateway's access.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The receiving end of a release channel, which closes when nothing accesses the memory any more.
type ReleaseReceiver = watch::Receiver<()>;
/// A buffer's start address and exclusive end address.
type AddressRange = (usize, usize);

/// Page-aligned memory that this library allocated.
struct PageAllocation {
    start: NonNull<u8>,
    layout: Layout,
}

// SAFETY: `PageAllocation` owns plain memory, and exposes only its address.
unsafe impl Send for PageAllocation {}
// SAFETY: as above.
unsafe impl Sync for PageAllocation {}

impl PageAllocation {
    fn new(size: usize) -> Result<Self, CallError> {
        let allocation_error =
            || CallError::invalid_argument(format!("failed to allocate a buffer of {size} bytes"));
        let layout =
            Layout::from_size_align(size.max(1), PAGE_BYTES).map_err(|_| allocation_error())?;
        // SAFETY: the layout's size is not zero.
        let start = NonNull::new(unsafe { alloc_zeroed(layout) }).ok_or_else(allocation_error)?;
        Ok(Self { start, layout })
    }
}

impl Drop for PageAllocation {
    fn drop(&mut self) {
        // SAFETY: allocated with this layout, and freed once.
        unsafe { dealloc(self.start.as_ptr(), self.layout) };
    }
}

/// A range of the caller's memory, wrapped so that the SDK can use it for transfers.
struct CallerMemory {
    slice: RawSlice,
    is_writable: bool,
    _pages: Option<PageAllocation>,
    _release_tx: watch::Sender<()>,
}

// SAFETY: `tenfour.h` requires the memory to stay valid until the call completes or the buffer is
// freed. Both of those wait until the SDK has stopped using the memory.
unsafe impl HostMemory for CallerMemory {
    fn start(&self) -> NonNull<u8> {
        self.slice.start
    }

    fn bytes(&self) -> usize {
        self.slice.bytes
    }

    fn is_writable(&self) -> bool {
        self.is_writable
    }
}

// SAFETY: as for `HostMemory`. The SDK also validates the address with the CUDA driver.
unsafe impl CudaMemory for CallerMemory {
    fn address(&self) -> u64 {
        self.slice.start.addr().get() as u64
    }

    fn bytes(&self) -> usize {
        self.slice.bytes
    }

    fn is_writable(&self) -> bool {
        self.is_writable
    }
}

/// Memory that has been handed to the SDK for use in transfers.
enum SdkRegion {
    Host(HostRegion),
    Device(DeviceRegion),
}

/// A reusable buffer's entry in `MemoryTracker::reusable_buffers`.
struct ReusableBufferEntry {
    region: SdkRegion,
    release_rx: ReleaseReceiver,
}

/// The caller's memory that a GET fills.
pub enum ReadDestination {
    /// Host memory.
    Host(Buffer),
    /// GPU memory.
    Device(DeviceRegion),
}

/// The caller's memory that holds the body of a PUT.
pub enum WriteSource {
    /// Host memory.
    Host(Frozen),
    /// GPU memory.
    Device(DeviceRegion),
}

/// Tracks the memory that one client's calls use.
pub struct MemoryTracker {
    sdk_client: Client,
    reusable_buffers: Mutex<BTreeMap<AddressRange, ReusableBufferEntry>>,
    creator_pid: u32,
}

/// Tracks the caller's memory while one call uses it.
pub struct BorrowedMemory {
    release_rx: ReleaseReceiver,
    /// Whether the memory is part of a reusable buffer. `release_flag` is ignored unless this is
    /// true. `without_early_release` resets this field to false for that purpose.
    in_reusable_buffer: bool,
    release_flag: ReleaseFlag,
}

/// Lets a call on a reusable buffer complete early. The call sets this flag once it knows that
/// nothing can access its range of the buffer. Without the flag, the call waits for the RDMA device
/// to confirm the release, which may take slightly longer.
#[derive(Clone, Default)]
pub struct ReleaseFlag(Arc<AtomicBool>);

impl ReleaseFlag {
    /// Marks the memory as released.
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl BorrowedMemory {
    /// Makes `wait_for_release` ignore the release flag, so that it waits even after a successful
    /// call. A batch call needs this, because it can succeed after abandoning requests that still
    /// access the memory.
    pub fn without_early_release(self) -> Self {
        Self {
            in_reusable_buffer: false,
            ..self
        }
    }

    /// Returns the flag with which the call marks the memory as released.
    pub fn release_flag(&self) -> ReleaseFlag {
        self.release_flag.clone()
    }

    /// Returns whether the memory is in a reusable buffer, and so may already be registered with an
    /// RDMA device.
    pub fn is_registered(&self) -> bool {
        self.in_reusable_buffer
    }
}

fn address_range(slice: RawSlice) -> AddressRange {
    let start = slice.start.addr().get();
    (start, start + slice.bytes)
}

/// Returns the reusable buffer that contains `slice`, and the slice's offset in it.
fn find_containing_buffer(
    regions: &BTreeMap<AddressRange, ReusableBufferEntry>,
    slice: RawSlice,
) -> Option<(&SdkRegion, usize)> {
    let (start, end) = address_range(slice);
    // Search backwards through the buffers that start at or before the slice. Buffers may overlap,
    // so an earlier one may contain the slice even if the nearest one does not.
    let (buffer_range, buffer_entry) = regions
        .range(..=(start, usize::MAX))
        .rfind(|(bounds, _)| end <= bounds.1)?;
    Some((&buffer_entry.region, start - buffer_range.0))
}

impl MemoryTracker {
    /// Creates the tracker for a client.
    pub fn new(sdk: Client) -> Self {
        Self {
            sdk_client: sdk,
            reusable_buffers: Mutex::default(),
            creator_pid: std::process::id(),
        }
    }

    /// Returns whether this process is a forked child of the process that created the client. A
    /// child inherits the memory, but not the client's threads or RDMA devices.
    pub fn is_inherited(&self) -> bool {
        self.creator_pid != std::process::id()
    }

    /// Closes the file descriptors that a forked child inherited from the parent's gateway
    /// connections. While the child holds them open, gateways cannot notice that the parent has
    /// exited. Call once, in the child.
    pub fn close_inherited_fds(&self) {
        for fd in self.sdk_client.lifelines() {
            // SAFETY: nothing else in this process uses or closes the descriptor, since the child
            // never drops the client.
            drop(unsafe { OwnedFd::from_raw_fd(fd) });
        }
    }

    fn lock_reusable_buffers(&self) -> MutexGuard<'_, BTreeMap<AddressRange, ReusableBufferEntry>> {
        self.reusable_buffers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn wrap_host_memory(
        &self,
        slice: RawSlice,
        is_writable: bool,
        pages: Option<PageAllocation>,
    ) -> (SdkRegion, ReleaseReceiver) {
        let (release_tx, release_rx) = watch::channel(());
        let caller_memory = CallerMemory {
            slice,
            is_writable,
            _pages: pages,
            _release_tx: release_tx,
        };
        (
            SdkRegion::Host(self.sdk_client.adopt(caller_memory)),
            release_rx,
        )
    }

    fn lend_to_sdk(
        &self,
        slice: RawSlice,
        is_writable: bool,
    ) -> (SdkRegion, Range<usize>, BorrowedMemory) {
        let reusable_buffers = self.lock_reusable_buffers();
        if let Some((region, offset)) = find_containing_buffer(&reusable_buffers, slice) {
            let (release_tx, release_rx) = watch::channel(());
            let borrowed_memory = BorrowedMemory {
                release_rx,
                in_reusable_buffer: true,
                release_flag: ReleaseFlag::default(),
            };
            let region = match region {
                SdkRegion::Host(region) => SdkRegion::Host(region.with_keepalive(release_tx)),
                SdkRegion::Device(region) => SdkRegion::Device(region.holding(release_tx)),
            };
            return (region, offset..offset + slice.bytes, borrowed_memory);
        }
        drop(reusable_buffers);
        let (region, release_rx) = self.wrap_host_memory(slice, is_writable, None);
        (
            region,
            0..slice.bytes,
            BorrowedMemory {
                release_rx,
                in_reusable_buffer: false,
                release_flag: ReleaseFlag::default(),
            },
        )
    }

    /// Calls `fill` on the memory that `slice` describes. If that is GPU memory, returns `None`
    /// without calling `fill`.
    pub fn fill_host_memory<T>(
        &self,
        slice: RawSlice,
        fill: impl FnOnce(&mut [u8]) -> T,
    ) -> Option<T> {
        if let Some((SdkRegion::Device(_), _)) =
            find_containing_buffer(&self.lock_reusable_buffers(), slice)
        {
            return None;
        }
        // SAFETY: `tenfour.h` requires the caller to keep the memory valid, and not to access it,
        // during the call.
        Some(fill(unsafe {
            std::slice::from_raw_parts_mut(slice.start.as_ptr(), slice.bytes)
        }))
    }

    /// Lends memory to the SDK as the destination of an object read (GET).
    pub fn borrow_for_read(
        &self,
        slice: RawSlice,
    ) -> Result<(ReadDestination, BorrowedMemory), CallError> {
        let (region, range, borrowed_memory) = self.lend_to_sdk(slice, true);
        let destination = match region {
            // SAFETY: `tenfour.h` forbids the caller to access the memory during the call. If it
            // does anyway, the contents are arbitrary, but memory safety does not depend on them.
            SdkRegion::Host(region) => unsafe { region.buffer(range) }.map(ReadDestination::Host),
            SdkRegion::Device(region) => region.slice(range).map(ReadDestination::Device),
        };
        Ok((destination.ok_or_else(CallError::bug)?, borrowed_memory))
    }

    /// Lends memory to the SDK as the source of an object write (PUT).
    pub fn borrow_for_write(
        &self,
        slice: RawSlice,
    ) -> Result<(WriteSource, BorrowedMemory), CallError> {
        let (region, range, borrowed_memory) = self.lend_to_sdk(slice, false);
        let source = match region {
            // SAFETY: as in `borrow_for_read`.
            SdkRegion::Host(region) => unsafe { region.frozen(range) }.map(WriteSource::Host),
            SdkRegion::Device(region) => region.slice(range).map(WriteSource::Device),
        };
        Ok((source.ok_or_else(CallError::bug)?, borrowed_memory))
    }

    /// Waits until nothing accesses the memory any more. If that takes longer than
    /// `RELEASE_TIMEOUT`, disconnects from the gateway to end its access.
    pub async fn wait_for_release(&self, borrowed_memory: BorrowedMemory) {
        let BorrowedMemory {
            mut release_rx,
            in_reusable_buffer,
            release_flag,
        } = borrowed_memory;
        if in_reusable_buffer && release_flag.0.load(Ordering::Relaxed) {
            return;
        }
        if timeout(
            RELEASE_TIMEOUT.scaled(),
            wait_until_released(&mut release_rx),
        )
        .await
        .is_err()
        {
            self.sdk_client.disconnect().await;
            wait_until_released(&mut release_rx).await;
        }
    }

    /// Allocates a zeroed, reusable buffer.
    pub fn allocate(self: &Arc<Self>, size: usize) -> Result<RegisteredBuffer, CallError> {
        let pages = PageAllocation::new(size)?;
        let slice = RawSlice {
            start: pages.start,
            bytes: size,
        };
        self.add_reusable_buffer(slice, true, self.wrap_host_memory(slice, true, Some(pages)))
    }

    /// Makes the caller's host memory a reusable buffer.
    pub fn register_host_memory(
        self: &Arc<Self>,
        slice: RawSlice,
    ) -> Result<RegisteredBuffer, CallError> {
        self.add_reusable_buffer(slice, false, self.wrap_host_memory(slice, true, None))
    }

    /// Makes the caller's GPU memory a reusable buffer.
    pub fn register_device_memory(
        self: &Arc<Self>,
        slice: RawSlice,
    ) -> Result<RegisteredBuffer, CallError> {
        let (release_tx, release_rx) = watch::channel(());
        let caller_memory = CallerMemory {
            slice,
            is_writable: true,
            _pages: None,
            _release_tx: release_tx,
        };
        let region = self.sdk_client.adopt_device(caller_memory);
        let region = region.map_err(|error| CallError::invalid_argument(error.to_string()))?;
        self.add_reusable_buffer(slice, false, (SdkRegion::Device(region), release_rx))
    }

    fn add_reusable_buffer(
        self: &Arc<Self>,
        slice: RawSlice,
        is_library_owned: bool,
        (region, release_rx): (SdkRegion, ReleaseReceiver),
    ) -> Result<RegisteredBuffer, CallError> {
        let mut reusable_buffers = self.lock_reusable_buffers();
        if reusable_buffers.contains_key(&address_range(slice)) {
            return Err(CallError::invalid_argument(
                "this memory is already registered as a buffer of this client".to_owned(),
            ));
        }
        reusable_buffers.insert(
            address_range(slice),
            ReusableBufferEntry { region, release_rx },
        );
        Ok(RegisteredBuffer {
            tracker: self.clone(),
            slice,
            is_library_owned,
        })
    }
}

/// Waits until the last reference to the memory is dropped.
async fn wait_until_released(release_rx: &mut ReleaseReceiver) {
    while release_rx.changed().await.is_ok() {}
}

/// A reusable buffer (`tenfour_buffer` in C).
pub struct RegisteredBuffer {
    tracker: Arc<MemoryTracker>,
    slice: RawSlice,
    is_library_owned: bool,
}

impl RegisteredBuffer {
    /// Returns the buffer's address and length.
    pub fn raw_slice(&self) -> RawSlice {
        self.slice
    }

    /// Returns whether this process is a forked child of the process that created the buffer's
    /// client.
    pub fn is_inherited(&self) -> bool {
        self.tracker.is_inherited()
    }

    /// Removes the buffer from its client's tracker. If the caller allocated the memory, blocks
    /// until no call uses that memory any more.
    pub fn unregister(&self) {
        let Some(ReusableBufferEntry { region, release_rx }) = self
            .tracker
            .lock_reusable_buffers()
            .remove(&address_range(self.slice))
        else {
            return;
        };
        drop(region);
        while !self.is_library_owned && release_rx.has_changed().is_ok() {
            std::thread::sleep(BUFFER_FREE_POLL_INTERVAL);
        }
    }
}
