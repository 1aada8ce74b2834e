//! Lends the caller's memory to calls, and detects when the caller owns it again.
//!
//! Everything that the transport derives from the memory (remote access grants, operations,
//! registrations) holds a reference to its [`CallerMemory`], and waiters are woken when the last
//! holder is dropped. Reusable memory (`tenfour_buffer`) has one `CallerMemory` for all calls, so
//! that a device registers it once; each call then waits only for the holders of its own range,
//! regardless of other calls on the same buffer.
//!
//! Invariant: the address range of a `CallerMemory` is live memory: either the C caller's, until
//! the call completes or the buffer is freed, or pages that the `CallerMemory` owns.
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

/// Alignment of allocated buffers.
const PAGE_BYTES: usize = 4096;
/// Interval at which freeing a buffer polls for the completion of the last call that uses it.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Time that a gateway has to release the memory before the connection is closed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// A channel that is closed when nothing accesses the memory any more.
type FreedSignal = watch::Receiver<()>;
/// A buffer's start address and exclusive end address.
type AddressRange = (usize, usize);

/// Page-aligned memory that this library allocated.
struct Pages {
    start: NonNull<u8>,
    layout: Layout,
}

// SAFETY: `Pages` owns plain memory, and exposes only its address.
unsafe impl Send for Pages {}
// SAFETY: as above.
unsafe impl Sync for Pages {}

impl Pages {
    fn new(bytes: usize) -> Result<Self, CallError> {
        let allocation_error =
            || CallError::invalid_argument(format!("failed to allocate {bytes} bytes"));
        let layout =
            Layout::from_size_align(bytes.max(1), PAGE_BYTES).map_err(|_| allocation_error())?;
        // SAFETY: the layout's size is not zero.
        let start = NonNull::new(unsafe { alloc_zeroed(layout) }).ok_or_else(allocation_error)?;
        Ok(Self { start, layout })
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: allocated with this layout, and freed once.
        unsafe { dealloc(self.start.as_ptr(), self.layout) };
    }
}

/// A memory range in the form that the SDK accepts.
struct CallerMemory {
    slice: RawSlice,
    is_writable: bool,
    _pages: Option<Pages>,
    _freed_sender: watch::Sender<()>,
}

// SAFETY: `tenfour.h` requires the memory to stay valid until the call completes or the buffer is
// freed, and both wait until this value is dropped.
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

// SAFETY: as above; the address is validated by querying the CUDA driver.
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
enum Region {
    Host(HostRegion),
    Device(DeviceRegion),
}

/// An entry in the table of reusable buffers.
struct RegisteredRegion {
    region: Region,
    freed_signal: FreedSignal,
}

/// The destination of a read.
pub enum ReadTarget {
    /// Host memory.
    Host(Buffer),
    /// GPU memory.
    Device(DeviceRegion),
}

/// The source of a write.
pub enum WriteSource {
    /// Host memory.
    Host(Frozen),
    /// GPU memory.
    Device(DeviceRegion),
}

/// Tracks the memory that one client's calls use.
pub struct Memory {
    sdk: Client,
    registered_regions: Mutex<BTreeMap<AddressRange, RegisteredRegion>>,
    pid: u32,
}

/// Memory on loan to a call.
pub struct BorrowedMemory {
    freed_signal: FreedSignal,
    /// Whether the memory is part of a reusable buffer.
    is_registered: bool,
    release_flag: ReleaseFlag,
}

/// Set by a call once nothing can access its range of a buffer any more. The device may confirm
/// that slightly later.
#[derive(Clone, Default)]
pub struct ReleaseFlag(Arc<AtomicBool>);

impl ReleaseFlag {
    /// Marks the memory as released.
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl BorrowedMemory {
    /// Returns the flag with which the call marks the memory as released.
    pub fn release_flag(&self) -> ReleaseFlag {
        self.release_flag.clone()
    }

    /// Returns whether the memory is in a reusable buffer, and so may already be registered with a
    /// device.
    pub fn is_registered(&self) -> bool {
        self.is_registered
    }
}

fn address_range(slice: RawSlice) -> AddressRange {
    let start = slice.start.addr().get();
    (start, start + slice.bytes)
}

impl Memory {
    /// Creates the tracker for a client.
    pub fn new(sdk: Client) -> Self {
        Self {
            sdk,
            registered_regions: Mutex::default(),
            pid: std::process::id(),
        }
    }

    /// Returns whether this process is a forked child of the one that connected. A child has the
    /// memory, but neither the threads nor the devices.
    pub fn is_inherited(&self) -> bool {
        self.pid != std::process::id()
    }

    /// Closes the inherited descriptors that would keep gateways from noticing the parent's exit.
    /// Call once, in a forked child.
    pub fn close_inherited(&self) {
        for descriptor in self.sdk.lifelines() {
            // SAFETY: nothing else in this process uses or closes the descriptor, since the child
            // never drops the client.
            drop(unsafe { OwnedFd::from_raw_fd(descriptor) });
        }
    }

    fn lock_regions(&self) -> MutexGuard<'_, BTreeMap<AddressRange, RegisteredRegion>> {
        self.registered_regions
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn adopt_host(
        &self,
        slice: RawSlice,
        is_writable: bool,
        pages: Option<Pages>,
    ) -> (Region, FreedSignal) {
        let (freed_sender, freed) = watch::channel(());
        let caller_memory = CallerMemory {
            slice,
            is_writable,
            _pages: pages,
            _freed_sender: freed_sender,
        };
        (Region::Host(self.sdk.adopt(caller_memory)), freed)
    }

    fn lend(&self, slice: RawSlice, is_writable: bool) -> (Region, Range<usize>, BorrowedMemory) {
        let (start, end) = address_range(slice);
        let regions = self.lock_regions();
        let containing_buffer = regions
            .range(..=(start, usize::MAX))
            .next_back()
            .filter(|(bounds, _)| end <= bounds.1);
        if let Some((bounds, RegisteredRegion { region, .. })) = containing_buffer {
            let (offset, (freed_sender, freed)) = (start - bounds.0, watch::channel(()));
            let borrowed = BorrowedMemory {
                freed_signal: freed,
                is_registered: true,
                release_flag: ReleaseFlag::default(),
            };
            let region = match region {
                Region::Host(region) => Region::Host(region.holding(freed_sender)),
                Region::Device(region) => Region::Device(region.holding(freed_sender)),
            };
            return (region, offset..offset + slice.bytes, borrowed);
        }
        drop(regions);
        let (region, freed) = self.adopt_host(slice, is_writable, None);
        (
            region,
            0..slice.bytes,
            BorrowedMemory {
                freed_signal: freed,
                is_registered: false,
                release_flag: ReleaseFlag::default(),
            },
        )
    }

    /// Lends memory as the destination of a read.
    pub fn borrow_for_read(
        &self,
        slice: RawSlice,
    ) -> Result<(ReadTarget, BorrowedMemory), CallError> {
        let (region, range, borrowed) = self.lend(slice, true);
        let memory = match region {
            // SAFETY: the header forbids accessing the memory during the call. A caller that does
            // gets arbitrary bytes, but memory safety does not depend on them.
            Region::Host(region) => unsafe { region.buffer(range) }.map(ReadTarget::Host),
            Region::Device(region) => region.slice(range).map(ReadTarget::Device),
        };
        Ok((memory.ok_or_else(CallError::bug)?, borrowed))
    }

    /// Lends memory as the source of a write.
    pub fn borrow_for_write(
        &self,
        slice: RawSlice,
    ) -> Result<(WriteSource, BorrowedMemory), CallError> {
        let (region, range, borrowed) = self.lend(slice, false);
        let memory = match region {
            // SAFETY: as above.
            Region::Host(region) => unsafe { region.frozen(range) }.map(WriteSource::Host),
            Region::Device(region) => region.slice(range).map(WriteSource::Device),
        };
        Ok((memory.ok_or_else(CallError::bug)?, borrowed))
    }

    /// Waits until nothing accesses the memory any more. Disconnects if the gateway does not
    /// release it in time.
    pub async fn wait_for_release(&self, borrowed: BorrowedMemory) {
        let BorrowedMemory {
            freed_signal: mut freed,
            is_registered,
            release_flag: released,
        } = borrowed;
        if is_registered && released.0.load(Ordering::Relaxed) {
            return;
        }
        if timeout(RELEASE_TIMEOUT.scaled(), wait_until_freed(&mut freed))
            .await
            .is_err()
        {
            self.sdk.disconnect().await;
            wait_until_freed(&mut freed).await;
        }
    }

    /// Allocates a zeroed, reusable buffer.
    pub fn allocate(self: &Arc<Self>, bytes: usize) -> Result<RegisteredBuffer, CallError> {
        let pages = Pages::new(bytes)?;
        let slice = RawSlice {
            start: pages.start,
            bytes,
        };
        self.register(slice, true, self.adopt_host(slice, true, Some(pages)))
    }

    /// Makes the caller's host memory a reusable buffer.
    pub fn adopt(self: &Arc<Self>, slice: RawSlice) -> Result<RegisteredBuffer, CallError> {
        self.register(slice, false, self.adopt_host(slice, true, None))
    }

    /// Makes the caller's GPU memory a reusable buffer.
    pub fn adopt_device(self: &Arc<Self>, slice: RawSlice) -> Result<RegisteredBuffer, CallError> {
        let (freed_sender, freed) = watch::channel(());
        let caller_memory = CallerMemory {
            slice,
            is_writable: true,
            _pages: None,
            _freed_sender: freed_sender,
        };
        let region = self.sdk.adopt_device(caller_memory);
        let region = region.map_err(|error| CallError::invalid_argument(error.to_string()))?;
        self.register(slice, false, (Region::Device(region), freed))
    }

    fn register(
        self: &Arc<Self>,
        slice: RawSlice,
        is_owned: bool,
        (region, freed): (Region, FreedSignal),
    ) -> Result<RegisteredBuffer, CallError> {
        let mut regions = self.lock_regions();
        if regions.contains_key(&address_range(slice)) {
            return Err(CallError::invalid_argument(
                "this memory is already registered as a buffer of this client".to_owned(),
            ));
        }
        regions.insert(
            address_range(slice),
            RegisteredRegion {
                region,
                freed_signal: freed,
            },
        );
        Ok(RegisteredBuffer {
            memory: self.clone(),
            slice,
            is_owned,
        })
    }
}

/// Waits until the last holder of the memory is dropped.
async fn wait_until_freed(freed: &mut FreedSignal) {
    while freed.changed().await.is_ok() {}
}

/// A reusable buffer held by C (`tenfour_buffer`).
pub struct RegisteredBuffer {
    memory: Arc<Memory>,
    slice: RawSlice,
    is_owned: bool,
}

impl RegisteredBuffer {
    /// Returns the buffer's address and length.
    pub fn raw_slice(&self) -> RawSlice {
        self.slice
    }

    /// Returns whether the parent process created the buffer before a fork.
    pub fn is_inherited(&self) -> bool {
        self.memory.is_inherited()
    }

    /// Unregisters the buffer. If the memory is the caller's, blocks until nothing uses it.
    pub fn unregister(&self) {
        let Some(RegisteredRegion {
            region,
            freed_signal: freed,
        }) = self
            .memory
            .lock_regions()
            .remove(&address_range(self.slice))
        else {
            return;
        };
        drop(region);
        while !self.is_owned && freed.has_changed().is_ok() {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
