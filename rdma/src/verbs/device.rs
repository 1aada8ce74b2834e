//! The devices that a domain has come to use: a protection domain of its own on each, its pool registered there once, and the
//! memory that messages travel in.
//!
//! Devices are found by the address that is listened at or connected to; a machine with one device registers the pool when
//! the domain is opened, any other when a device is first used. Each device gives its own keys.
//!
//! Invariant: the pool's registration on its own lets no peer in; only grants do (`link::window`).

use super::completion::{CqReservation, LinkTable, Poller};
use super::context::{Context, OpenDevice, check_not_forked};
use super::ffi::{Access, MemoryWindow, ProtectionDomain, Region, device_names};
use super::message::SLOT_BYTES;
use crate::Unavailable;
use crate::engine::grants::ADDRESS_BASE;
use crate::memory::{Mapping, PAGE_BYTES, Pool};
use parking_lot::Mutex;
use rdma_sys::ibv_device_cap_flags;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Slots of one connection: its receives, then its staged sends.
pub(super) const RECEIVE_SLOTS: usize = 72;
pub(super) const SEND_SLOTS: usize = 24;
const CONNECTION_BYTES: usize = ((RECEIVE_SLOTS + SEND_SLOTS) * SLOT_BYTES).next_multiple_of(PAGE_BYTES);
/// Message memory is registered for so many connections at a time.
const CONNECTIONS_PER_CHUNK: usize = 8;
/// Outstanding READs of one connection, each way, at most.
const READS_MAX: i32 = 16;
pub(super) const SYSFS: &str = "/sys/class/infiniband";

/// Whether this machine has a device at all, and this process may use it; else the reason, in one line.
pub(crate) fn available() -> Result<(), Unavailable> {
    check_not_forked().map_err(Unavailable::new)?;
    match device_names() {
        Ok(names) if !names.is_empty() => Ok(()),
        Ok(_) => Err(Unavailable::new("this machine has no RDMA device")),
        Err(error) => Err(Unavailable::new(format!("this machine has no RDMA device: {error}"))),
    }
}

/// How a grant is made so narrow that a peer can touch exactly its range, over one connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum GrantMethod {
    /// A window onto the pool's registration: the device holds peers to the window's bounds.
    Window,
    /// A window onto a registration of exactly the range. Soft-RoCE looks at a window's key, right and queue pair, but
    /// then at the bounds of the registration beneath it.
    WindowOnRegion,
    /// A registration of exactly the range, open to every queue pair of the domain: devices without windows.
    Region,
}

/// What a domain knows of devices.
pub(crate) struct Devices {
    pool: Pool,
    spin: Duration,
    opened: Mutex<Vec<Arc<Device>>>,
}

impl Devices {
    /// Registers the pool at once when there is exactly one device.
    pub(crate) fn open(pool: &Pool, spin: Duration) -> io::Result<Arc<Self>> {
        let this = Arc::new(Self { pool: pool.clone(), spin, opened: Mutex::default() });
        if let [only] = &OpenDevice::all()?[..] {
            this.device(**only)?;
        }
        Ok(this)
    }

    /// The device of a connection's id.
    pub(super) fn device(&self, context: Context) -> io::Result<Arc<Device>> {
        let mut opened = self.opened.lock();
        if let Some(device) = opened.iter().find(|device| *device.context == context) {
            return Ok(device.clone());
        }
        let context = OpenDevice::all()?.into_iter().find(|opened| **opened == context);
        let context = context.ok_or(io::ErrorKind::NotConnected)?;
        let device = Device::open(context, self.pool.clone(), self.spin)?;
        opened.push(device.clone());
        Ok(device)
    }

    /// The device was taken away. It ends with its last connection.
    pub(super) fn remove(&self, context: Context) {
        self.opened.lock().retain(|device| *device.context != context);
    }
}

/// The NUMA node that a device is plugged into, where there are several.
pub(super) fn numa_node(device: &str) -> Option<usize> {
    let node = std::fs::read_to_string(Path::new(SYSFS).join(device).join("device/numa_node")).ok()?;
    // -1: there is only one.
    node.trim().parse().ok()
}

/// The pool's registration, if windows can be bound to it. That is tried, because a capability alone says little: the kernel's driver for
/// Broadcom's devices has it (`bnxt_re_query_device`), and their library no function for it (rdma-core, `providers/bnxt_re/main.c`).
fn probe_memory_windows(
    domain: &Arc<ProtectionDomain>,
    register: impl Fn(Access) -> io::Result<Region>,
) -> Option<Region> {
    let tried = MemoryWindow::allocate(domain).and_then(|_| register(Access::LocalAndWindows));
    let log_unsupported = |error: &io::Error| {
        tracing::info!(%error, "the RDMA device does not support memory windows; registering memory for each grant");
    };
    tried.inspect_err(log_unsupported).ok()
}

/// Tests let a device of software do what cards do.
#[cfg(test)]
pub(super) static EMULATE_HARDWARE: std::sync::atomic::AtomicBool = std::sync::atomic::AtomicBool::new(false);

/// One device as one domain uses it. Fields that hold what was made of others come first.
pub(super) struct Device {
    context: OpenDevice,
    /// Each was made when all others had connections.
    pollers: Mutex<Vec<Arc<Poller>>>,
    pollers_max: usize,
    completions_max: u32,
    spin: Duration,
    /// Where there are several.
    numa_node: Option<usize>,
    pub(super) region: Region,
    messages: Mutex<MessagePool>,
    pub(super) domain: Arc<ProtectionDomain>,
    pub(super) grant_method: GrantMethod,
    /// Sends are executed by the thread that posts them.
    pub(super) is_software: bool,
    /// READs of one connection that may be outstanding, each way.
    pub(super) reads: u8,
    pub(super) links: Arc<LinkTable>,
    pub(super) pool: Pool,
}

impl Device {
    fn open(context: OpenDevice, pool: Pool, spin: Duration) -> io::Result<Arc<Self>> {
        let attributes = context.attributes()?;
        let is_software = !Path::new(SYSFS).join(context.name()).join("device").exists();
        let windows = ibv_device_cap_flags::IBV_DEVICE_MEM_WINDOW_TYPE_2A
            | ibv_device_cap_flags::IBV_DEVICE_MEM_WINDOW_TYPE_2B;
        let has_windows = attributes.device_cap_flags & windows.0 != 0;
        let domain = Arc::new(ProtectionDomain::allocate(&context)?);
        let register = |access| {
            let (memory, bytes) = (pool.mapping().base().as_ptr(), pool.capacity_bytes());
            // SAFETY: the pool's mapping outlives the region: `pool` is dropped after `region`.
            unsafe { Region::register_pool(&domain, memory, bytes, ADDRESS_BASE, access) }
        };
        let is_hardware = !is_software;
        #[cfg(test)]
        let is_hardware = is_hardware || EMULATE_HARDWARE.load(std::sync::atomic::Ordering::Relaxed);
        let with_windows = if has_windows { probe_memory_windows(&domain, register) } else { None };
        let (grant_method, region) = match with_windows {
            None => (GrantMethod::Region, register(Access::Local)?),
            Some(region) if is_hardware => (GrantMethod::Window, region),
            Some(region) => (GrantMethod::WindowOnRegion, region),
        };
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let pollers_max = cores.min(context.vectors().max(2) as usize);
        tracing::info!(device = context.name(), narrowing = ?grant_method, is_software, "using RDMA device");
        Ok(Arc::new(Self {
            numa_node: numa_node(&context.name()),
            context,
            pollers: Mutex::default(),
            pollers_max,
            completions_max: attributes.max_cqe.max(1) as u32,
            spin,
            region,
            messages: Mutex::default(),
            domain,
            grant_method,
            is_software,
            reads: attributes.max_qp_rd_atom.min(attributes.max_qp_init_rd_atom).clamp(1, READS_MAX) as u8,
            links: Arc::default(),
            pool,
        }))
    }

    /// Room for the completions of one more connection, at the core that has the least to do.
    pub(super) fn reserve(&self, completions: u32) -> io::Result<CqReservation> {
        let mut pollers = self.pollers.lock();
        let idlest =
            pollers.iter().map(|poller| (poller.reserved(), poller)).min_by_key(|(reserved, _)| *reserved);
        let poller = match idlest {
            Some((reserved, poller)) if reserved == 0 || pollers.len() >= self.pollers_max => poller.clone(),
            _ => {
                let vector = pollers.len() as u32 % self.context.vectors();
                let (links, node) = (self.links.clone(), self.numa_node);
                let poller =
                    Poller::create(&self.context, node, vector, self.completions_max, links, self.spin)?;
                pollers.push(poller.clone());
                poller
            }
        };
        poller.reserve(completions)
    }

    /// The pool, for a connection over this device.
    pub(super) fn local_pool(&self) -> Pool {
        self.pool.near(self.numa_node)
    }

    /// Message memory for one connection.
    pub(super) fn slots(self: &Arc<Self>) -> io::Result<MessageSlots> {
        let mut messages = self.messages.lock();
        if messages.free.is_empty() {
            let chunk = Arc::new(MessageChunk::register(&self.domain)?);
            messages.free.extend((0..CONNECTIONS_PER_CHUNK).map(|index| (chunk.clone(), index)));
        }
        let (chunk, index) = messages.free.pop().ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(MessageSlots { device: self.clone(), chunk, place: index })
    }
}

#[derive(Default)]
struct MessagePool {
    free: Vec<(Arc<MessageChunk>, usize)>,
}

/// Registered memory for the messages of several connections.
struct MessageChunk {
    region: Region,
    /// After `region`, which is deregistered first.
    memory: Mapping,
}

impl MessageChunk {
    fn register(domain: &Arc<ProtectionDomain>) -> io::Result<Self> {
        let memory = Mapping::create("tenfour-messages", CONNECTIONS_PER_CHUNK * CONNECTION_BYTES)?;
        let base = memory.base().as_ptr();
        // SAFETY: the mapping outlives the region by the order of the fields.
        let region = unsafe { Region::register(domain, base, memory.bytes(), base as u64, Access::Local)? };
        Ok(Self { region, memory })
    }
}

/// The message memory of one connection; returns to its device.
pub(super) struct MessageSlots {
    device: Arc<Device>,
    chunk: Arc<MessageChunk>,
    place: usize,
}

impl MessageSlots {
    pub(super) fn local_key(&self) -> u32 {
        self.chunk.region.local_key()
    }

    /// Where a slot begins: receives first, then staged sends.
    pub(super) fn address(&self, slot: usize) -> u64 {
        debug_assert!(slot < RECEIVE_SLOTS + SEND_SLOTS);
        self.chunk.memory.base().as_ptr() as u64 + (self.place * CONNECTION_BYTES + slot * SLOT_BYTES) as u64
    }

    /// What the device has put into a slot.
    ///
    /// # Safety
    /// The device does not touch the slot while the bytes are looked at: its receive has completed and was not posted again.
    pub(super) unsafe fn received(&self, slot: usize, bytes: usize) -> &[u8] {
        // SAFETY: inside the chunk's mapping, initialised (a new memfd is zeroed); the caller vouches for the rest.
        unsafe { std::slice::from_raw_parts(self.address(slot) as *const u8, bytes.min(SLOT_BYTES)) }
    }

    /// Fills a slot.
    ///
    /// # Safety
    /// The slot is the caller's: no work request that uses it is outstanding.
    pub(super) unsafe fn fill(&self, slot: usize, parts: [&[u8]; 2]) -> usize {
        let mut at = self.address(slot) as *mut u8;
        let mut filled = 0;
        for part in parts {
            let bytes = part.len().min(SLOT_BYTES - filled);
            // SAFETY: inside the slot, which is the caller's; the source is ordinary memory elsewhere.
            unsafe {
                std::ptr::copy_nonoverlapping(part.as_ptr(), at, bytes);
                at = at.add(bytes);
            }
            filled += bytes;
        }
        filled
    }
}

impl Drop for MessageSlots {
    fn drop(&mut self) {
        self.device.messages.lock().free.push((self.chunk.clone(), self.place));
    }
}
