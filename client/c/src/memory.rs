//! Memory of the caller, lent to calls, and how it is known that it is the caller's again.
//!
//! Whatever the fabric makes of it (grants, operations, registrations) holds a [`CallerMemory`], and who waits for the memory learns when the last of
//! them is gone. Memory that is used again (`tenfour_buffer`) is described once for all calls, so that a device gets to know it once: there each call
//! waits for what was made of its own part, however long others work beside it.
//!
//! Invariant: the address and the length that are described are those of memory that lives: C's until the call is through or the buffer is
//! freed, or pages of ours that the description holds.
#![allow(unsafe_code)] // Memory comes as a pointer and a length.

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
use tenfour_client::native::{Buffer, Client, CudaMemory, DeviceRegion, Frozen, HostMemory, HostRegion};
use tenfour_types::Scaled as _;
use tokio::sync::watch;
use tokio::time::timeout;

/// Buffers begin at the beginning of a page.
const PAGE_BYTES: usize = 4096;
/// How often the end of the last call is looked for when a buffer is freed.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A gateway may take so long to let go of memory before it is hung up on.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Told by its end: nobody touches the memory any more.
type Freed = watch::Receiver<()>;
/// The first address of a buffer, and the one behind its last.
type AddressRange = (usize, usize);

/// Pages of ours.
struct Pages {
    start: NonNull<u8>,
    layout: Layout,
}

// SAFETY: it owns plain memory, and gives out nothing but the address.
unsafe impl Send for Pages {}
// SAFETY: as above.
unsafe impl Sync for Pages {}

impl Pages {
    fn new(bytes: usize) -> Result<Self, CallError> {
        let allocation_error = || CallError::argument(format!("failed to allocate {bytes} bytes"));
        let layout = Layout::from_size_align(bytes.max(1), PAGE_BYTES).map_err(|_| allocation_error())?;
        // SAFETY: the layout has at least one byte.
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

/// Memory as the SDK takes it.
struct CallerMemory {
    slice: RawSlice,
    is_writable: bool,
    _pages: Option<Pages>,
    _freed_sender: watch::Sender<()>,
}

// SAFETY: `tenfour.h` asks for memory that is there until the call is through or the buffer is freed, and both wait for the end of this.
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

// SAFETY: as above; the driver is asked what lies there.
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

/// Described memory.
enum Region {
    Host(HostRegion),
    Device(DeviceRegion),
}

/// What is known of a buffer.
struct RegisteredRegion {
    region: Region,
    freed: Freed,
}

/// Memory to read into.
pub enum ReadTarget {
    /// Of the host.
    Host(Buffer),
    /// Of a GPU.
    Device(DeviceRegion),
}

/// Memory to send.
pub enum WriteSource {
    /// Of the host.
    Host(Frozen),
    /// Of a GPU.
    Device(DeviceRegion),
}

/// The memory that one client's calls work in.
pub struct Memory {
    sdk: Client,
    registered: Mutex<BTreeMap<AddressRange, RegisteredRegion>>,
    process: u32,
}

/// Memory that a call works in.
pub struct Borrowed {
    freed: Freed,
    /// It lies in a buffer.
    is_registered: bool,
    released: ReleaseFlag,
}

/// Set by a call when it is certain that nobody works in its part of a buffer any more, which a device may say a little later.
#[derive(Clone, Default)]
pub struct ReleaseFlag(Arc<AtomicBool>);

impl ReleaseFlag {
    /// It is free.
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Borrowed {
    /// For the call to say so.
    pub fn back(&self) -> ReleaseFlag {
        self.released.clone()
    }

    /// Whether a device may know it from the last call.
    pub fn is_registered(&self) -> bool {
        self.is_registered
    }
}

fn address_range(slice: RawSlice) -> AddressRange {
    let first = slice.start.addr().get();
    (first, first + slice.bytes)
}

impl Memory {
    /// Of this client.
    pub fn new(sdk: Client) -> Self {
        Self { sdk, registered: Mutex::default(), process: std::process::id() }
    }

    /// Whether this process is a child of the one that connected: it has the memory, but none of the threads, and the devices are not its own.
    pub fn is_inherited(&self) -> bool {
        self.process != std::process::id()
    }

    /// In such a child, once: closes what would keep gateways from noticing that the parent is gone.
    pub fn close_inherited(&self) {
        for descriptor in self.sdk.lifelines() {
            // SAFETY: nothing else of this process uses it or closes it: the client is never dropped here.
            drop(unsafe { OwnedFd::from_raw_fd(descriptor) });
        }
    }

    fn registered(&self) -> MutexGuard<'_, BTreeMap<AddressRange, RegisteredRegion>> {
        self.registered.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn describe(&self, slice: RawSlice, is_writable: bool, pages: Option<Pages>) -> (Region, Freed) {
        let (end, freed) = watch::channel(());
        let described = CallerMemory { slice, is_writable, _pages: pages, _freed_sender: end };
        (Region::Host(self.sdk.adopt(described)), freed)
    }

    fn lend(&self, slice: RawSlice, is_writable: bool) -> (Region, Range<usize>, Borrowed) {
        let (first, end) = address_range(slice);
        let known = self.registered();
        let buffer = known.range(..=(first, usize::MAX)).next_back().filter(|(ends, _)| end <= ends.1);
        if let Some((ends, RegisteredRegion { region, .. })) = buffer {
            let (offset, (end, freed)) = (first - ends.0, watch::channel(()));
            let borrowed = Borrowed { freed, is_registered: true, released: ReleaseFlag::default() };
            let region = match region {
                Region::Host(region) => Region::Host(region.holding(end)),
                Region::Device(region) => Region::Device(region.holding(end)),
            };
            return (region, offset..offset + slice.bytes, borrowed);
        }
        drop(known);
        let (region, freed) = self.describe(slice, is_writable, None);
        (region, 0..slice.bytes, Borrowed { freed, is_registered: false, released: ReleaseFlag::default() })
    }

    /// Memory to read into.
    pub fn borrow_for_read(&self, slice: RawSlice) -> Result<(ReadTarget, Borrowed), CallError> {
        let (region, range, borrowed) = self.lend(slice, true);
        let memory = match region {
            // SAFETY: the header asks that nobody touches it during the call. Who does gets bytes that are anything; no decision about memory is
            // made by them.
            Region::Host(region) => unsafe { region.buffer(range) }.map(ReadTarget::Host),
            Region::Device(region) => region.slice(range).map(ReadTarget::Device),
        };
        Ok((memory.ok_or_else(CallError::bug)?, borrowed))
    }

    /// Memory to send.
    pub fn borrow_for_write(&self, slice: RawSlice) -> Result<(WriteSource, Borrowed), CallError> {
        let (region, range, borrowed) = self.lend(slice, false);
        let memory = match region {
            // SAFETY: as above.
            Region::Host(region) => unsafe { region.frozen(range) }.map(WriteSource::Host),
            Region::Device(region) => region.slice(range).map(WriteSource::Device),
        };
        Ok((memory.ok_or_else(CallError::bug)?, borrowed))
    }

    /// Waits until nobody touches it any more; for a gateway that takes too long, until the connection is closed.
    pub async fn wait_for_release(&self, borrowed: Borrowed) {
        let Borrowed { mut freed, is_registered, released } = borrowed;
        if is_registered && released.0.load(Ordering::Relaxed) {
            return;
        }
        if timeout(RELEASE_TIMEOUT.scaled(), wait_until_freed(&mut freed)).await.is_err() {
            self.sdk.disconnect().await;
            wait_until_freed(&mut freed).await;
        }
    }

    /// New memory, zeroed, that is used again.
    pub fn allocate(self: &Arc<Self>, bytes: usize) -> Result<RegisteredBuffer, CallError> {
        let pages = Pages::new(bytes)?;
        let slice = RawSlice { start: pages.start, bytes };
        self.register(slice, true, self.describe(slice, true, Some(pages)))
    }

    /// Memory of the caller that is used again.
    pub fn adopt(self: &Arc<Self>, slice: RawSlice) -> Result<RegisteredBuffer, CallError> {
        self.register(slice, false, self.describe(slice, true, None))
    }

    /// The same for memory of a GPU.
    pub fn adopt_device(self: &Arc<Self>, slice: RawSlice) -> Result<RegisteredBuffer, CallError> {
        let (end, freed) = watch::channel(());
        let described = CallerMemory { slice, is_writable: true, _pages: None, _freed_sender: end };
        let region = self.sdk.adopt_device(described);
        let region = region.map_err(|error| CallError::argument(error.to_string()))?;
        self.register(slice, false, (Region::Device(region), freed))
    }

    fn register(
        self: &Arc<Self>,
        slice: RawSlice,
        is_owned: bool,
        (region, freed): (Region, Freed),
    ) -> Result<RegisteredBuffer, CallError> {
        let mut known = self.registered();
        if known.contains_key(&address_range(slice)) {
            return Err(CallError::argument(
                "this memory is already registered as a buffer of this client".to_owned(),
            ));
        }
        known.insert(address_range(slice), RegisteredRegion { region, freed });
        Ok(RegisteredBuffer { memory: self.clone(), slice, is_owned })
    }
}

/// Until the last who holds the memory is gone.
async fn wait_until_freed(freed: &mut Freed) {
    while freed.changed().await.is_ok() {}
}

/// A buffer that C holds (`tenfour_buffer`).
pub struct RegisteredBuffer {
    memory: Arc<Memory>,
    slice: RawSlice,
    is_owned: bool,
}

impl RegisteredBuffer {
    /// Where it lies.
    pub fn place(&self) -> RawSlice {
        self.slice
    }

    /// Whether it was made before a fork, by the parent.
    pub fn is_inherited(&self) -> bool {
        self.memory.is_inherited()
    }

    /// Lets go of it. Memory of the caller is waited for.
    pub fn end(&self) {
        let Some(RegisteredRegion { region, freed }) =
            self.memory.registered().remove(&address_range(self.slice))
        else {
            return;
        };
        drop(region);
        while !self.is_owned && freed.has_changed().is_ok() {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
