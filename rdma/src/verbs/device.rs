//! The RDMA devices that a `Domain` uses. A `Domain` is a buffer pool and the connections that
//! share it. On each device, a `Domain` has its own protection domain and one registration of its
//! pool. It also has registered buffers for SEND and RECV messages, which are called *slots*.
//!
//! A connection's listen or connect address determines its device. If the host has a single device,
//! the pool is registered when the `Domain` is opened. Otherwise the pool is registered with each
//! device when that device is first used. Memory keys are specific to a device.
//!
//! Invariant: the pool's registration alone gives peers no access. A peer needs a *grant*, which
//! permits it to access one range of the pool (`link::window`).

use super::completion::{CompletionHandlerTable, CompletionPoller, CqReservation};
use super::context::{Context, OpenDevice, check_not_forked};
use super::events::DeviceEvents;
use super::ffi::{Access, MemoryRegion, MemoryWindow, ProtectionDomain, device_names};
use super::message::SLOT_BYTES;
use super::sys::{ibv_device_cap_flags, is_libibverbs_preloaded, load_libraries};
use crate::Unavailable;
use crate::engine::grants::ADDRESS_BASE;
use crate::list_ports;
use crate::memory::{PAGE_BYTES, Pool, SealedMapping};
use parking_lot::Mutex;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Number of receive slots per connection. In memory, a connection's receive slots come before its
/// send slots.
pub(super) const RECEIVE_SLOT_COUNT: usize = 72;
pub(super) const SEND_SLOT_COUNT: usize = 24;
const MESSAGE_BYTES_PER_CONNECTION: usize =
    ((RECEIVE_SLOT_COUNT + SEND_SLOT_COUNT) * SLOT_BYTES).next_multiple_of(PAGE_BYTES);
/// Number of connections whose message slots share one `MessageChunk`, and therefore one memory
/// registration.
const CONNECTIONS_PER_CHUNK: usize = 8;
/// Maximum number of outstanding READs per connection and direction.
const OUTSTANDING_READS_MAX: i32 = 16;
pub(super) const SYSFS_DEVICES_DIR: &str = "/sys/class/infiniband";

/// Checks that this machine has an RDMA device that this process may use.
pub(crate) fn available() -> Result<(), Unavailable> {
    check_not_forked().map_err(Unavailable::new)?;
    // A machine without a device never loads the libraries.
    if list_ports(Path::new("/")).is_empty() && !is_libibverbs_preloaded() {
        return Err(Unavailable::new("this machine has no RDMA device"));
    }
    let reason = match device_names() {
        Ok(names) if !names.is_empty() => return Ok(()),
        _ if list_ports(Path::new("/")).is_empty() => "this machine has no RDMA device".to_owned(),
        _ if let Err(error) = load_libraries() => {
            format!("the RDMA libraries are missing: install libibverbs, librdmacm and their providers ({error})")
        }
        _ if !Path::new("/dev/infiniband").exists() => {
            "/dev/infiniband is missing: load the kernel modules ib_uverbs and rdma_ucm, or pass the devices to the container".to_owned()
        }
        Ok(_) => "libibverbs has no driver for this machine's RDMA devices: install ibverbs-providers".to_owned(),
        Err(error) => format!("failed to list the RDMA devices: {error}"),
    };
    Err(Unavailable::new(reason))
}

/// The mechanism that limits a peer's access to the granted range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum GrantMethod {
    /// A memory window on the pool's registration. The device enforces the window's bounds.
    Window,
    /// A memory window on a registration of exactly the granted range. Soft-RoCE needs this,
    /// because it does not check a window's bounds. It checks only the window's key, rights and
    /// queue pair, and the bounds of the underlying registration.
    WindowOnRegion,
    /// A registration of exactly the granted range, for devices without memory windows. Every queue
    /// pair in the protection domain can use its key.
    Region,
}

/// The devices that a `Domain` has opened.
pub(crate) struct DeviceSet {
    pool: Pool,
    busy_poll_duration: Duration,
    open_devices: Mutex<Vec<Arc<Device>>>,
}

impl DeviceSet {
    /// Creates the device set of a `Domain`. If the host has exactly one device, registers the pool
    /// with it immediately.
    pub(crate) fn open(pool: &Pool, busy_poll_duration: Duration) -> io::Result<Arc<Self>> {
        let devices = Arc::new(Self {
            pool: pool.clone(),
            busy_poll_duration,
            open_devices: Mutex::default(),
        });
        if let [device] = &OpenDevice::open_all()?[..] {
            devices.get_or_open(**device)?;
        }
        Ok(devices)
    }

    /// Returns the device whose libibverbs context is `context`, opening it on first use.
    pub(super) fn get_or_open(&self, context: Context) -> io::Result<Arc<Device>> {
        let mut open_devices = self.open_devices.lock();
        if let Some(device) = open_devices
            .iter()
            .find(|device| *device.open_device == context)
        {
            return Ok(device.clone());
        }
        let matching_device = OpenDevice::open_all()?
            .into_iter()
            .find(|candidate| **candidate == context);
        let open_device = matching_device.ok_or(io::ErrorKind::NotConnected)?;
        let device = Device::open(open_device, self.pool.clone(), self.busy_poll_duration)?;
        open_devices.push(device.clone());
        Ok(device)
    }

    /// Forgets a device that was removed from the host. The device is closed when its last
    /// connection closes.
    pub(super) fn remove(&self, context: Context) {
        self.open_devices
            .lock()
            .retain(|device| *device.open_device != context);
    }
}

/// Returns a device's NUMA node, or `None` if the host has only one NUMA node.
pub(super) fn device_numa_node(device_name: &str) -> Option<usize> {
    let numa_node_text = std::fs::read_to_string(
        Path::new(SYSFS_DEVICES_DIR)
            .join(device_name)
            .join("device/numa_node"),
    )
    .ok()?;
    // On hosts with a single NUMA node, the file contains -1, which fails to parse.
    numa_node_text.trim().parse().ok()
}

/// Registers the pool for use with memory windows, or returns `None` if the device does not support
/// windows.
///
/// Support is tested by allocating a window, because the capability flag is unreliable. Broadcom's
/// kernel driver (bnxt_re) sets the flag, but its library does not implement windows (rdma-core,
/// `providers/bnxt_re/main.c`).
fn try_register_for_windows(
    protection_domain: &Arc<ProtectionDomain>,
    register_pool: impl Fn(Access) -> io::Result<MemoryRegion>,
) -> io::Result<Option<MemoryRegion>> {
    let error = match MemoryWindow::allocate(protection_domain) {
        Ok(_window) => match register_pool(Access::LocalAndWindows) {
            Ok(region) => return Ok(Some(region)),
            // The limit on locked memory, which `OpenError::Device` names.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOMEM | libc::EPERM)) => {
                return Err(error);
            }
            Err(error) => error,
        },
        Err(error) => error,
    };
    tracing::info!(
        %error,
        "the RDMA device does not support memory windows; memory will be registered \
         separately each time a peer is granted access"
    );
    Ok(None)
}

/// Lets tests use the hardware code path on a software device.
#[cfg(test)]
pub(super) static EMULATE_HARDWARE: std::sync::atomic::AtomicBool =
    std::sync::atomic::AtomicBool::new(false);

/// A `Domain`'s resources on one RDMA device. Each field is declared before the fields that it
/// depends on, so that it is dropped first.
pub(super) struct Device {
    open_device: OpenDevice,
    /// At most `pollers_max` pollers. A new connection gets a new poller only if every existing
    /// poller already has connections.
    pollers: Mutex<Vec<Arc<CompletionPoller>>>,
    pollers_max: usize,
    cq_entries_max: u32,
    busy_poll_duration: Duration,
    /// The device's NUMA node, or `None` if the host has only one NUMA node.
    numa_node: Option<usize>,
    pub(super) region: MemoryRegion,
    message_pool: Mutex<MessagePool>,
    pub(super) protection_domain: Arc<ProtectionDomain>,
    pub(super) grant_method: GrantMethod,
    /// Whether the device is emulated, such as Soft-RoCE. Such a device executes each work request
    /// on the thread that posts it.
    pub(super) is_software: bool,
    /// Maximum number of outstanding READs per connection and direction.
    pub(super) max_outstanding_reads: u8,
    pub(super) completion_handlers: Arc<CompletionHandlerTable>,
    pub(super) events: Arc<DeviceEvents>,
    pub(super) pool: Pool,
}

impl Device {
    fn open(
        open_device: OpenDevice,
        pool: Pool,
        busy_poll_duration: Duration,
    ) -> io::Result<Arc<Self>> {
        let attributes = open_device.query_attributes()?;
        let is_software = !Path::new(SYSFS_DEVICES_DIR)
            .join(open_device.name())
            .join("device")
            .exists();
        let window_flags = ibv_device_cap_flags::IBV_DEVICE_MEM_WINDOW_TYPE_2A
            | ibv_device_cap_flags::IBV_DEVICE_MEM_WINDOW_TYPE_2B;
        let reports_window_support = attributes.device_cap_flags & window_flags.0 != 0;
        let protection_domain = Arc::new(ProtectionDomain::allocate(&open_device)?);
        let register_pool = |access| {
            let base_address = pool.mapping().base_address().as_ptr();
            let bytes = pool.capacity_bytes();
            // SAFETY: the pool's mapping outlives the region, because `Device` drops its pool after
            // the pool's registration.
            unsafe {
                MemoryRegion::register(
                    &protection_domain,
                    base_address,
                    bytes,
                    ADDRESS_BASE,
                    access,
                )
            }
        };
        let is_hardware = !is_software;
        #[cfg(test)]
        let is_hardware =
            is_hardware || EMULATE_HARDWARE.load(std::sync::atomic::Ordering::Relaxed);
        let region_for_windows = if reports_window_support {
            try_register_for_windows(&protection_domain, register_pool)?
        } else {
            None
        };
        let (grant_method, pool_region) = match region_for_windows {
            None => (GrantMethod::Region, register_pool(Access::Local)?),
            Some(region) if is_hardware => (GrantMethod::Window, region),
            Some(region) => (GrantMethod::WindowOnRegion, region),
        };
        let core_count = std::thread::available_parallelism().map_or(1, usize::from);
        let pollers_max = core_count.min(open_device.completion_vector_count().max(2) as usize);
        tracing::info!(
            device = open_device.name(),
            ?grant_method,
            is_software,
            "using RDMA device"
        );
        Ok(Arc::new(Self {
            numa_node: device_numa_node(&open_device.name()),
            events: DeviceEvents::of(&open_device),
            open_device,
            pollers: Mutex::default(),
            pollers_max,
            cq_entries_max: attributes.max_cqe.max(1) as u32,
            busy_poll_duration,
            region: pool_region,
            message_pool: Mutex::default(),
            protection_domain,
            grant_method,
            is_software,
            max_outstanding_reads: attributes
                .max_qp_rd_atom
                .min(attributes.max_qp_init_rd_atom)
                .clamp(1, OUTSTANDING_READS_MAX) as u8,
            completion_handlers: Arc::default(),
            pool,
        }))
    }

    /// Reserves completion queue entries for a new connection, on the least loaded poller.
    pub(super) fn reserve_cq_entries(&self, entry_count: u32) -> io::Result<CqReservation> {
        let mut pollers = self.pollers.lock();
        let least_loaded_poller = pollers
            .iter()
            .map(|poller| (poller.reserved_entry_count(), poller))
            .min_by_key(|(reserved_entry_count, _)| *reserved_entry_count);
        let poller = match least_loaded_poller {
            Some((reserved_entry_count, poller))
                if reserved_entry_count == 0 || pollers.len() >= self.pollers_max =>
            {
                poller.clone()
            }
            _ => {
                let completion_vector =
                    pollers.len() as u32 % self.open_device.completion_vector_count();
                let completion_handlers = self.completion_handlers.clone();
                let numa_node = self.numa_node;
                let poller = CompletionPoller::create(
                    &self.open_device,
                    numa_node,
                    completion_vector,
                    self.cq_entries_max,
                    completion_handlers,
                    self.busy_poll_duration,
                )?;
                pollers.push(poller.clone());
                poller
            }
        };
        poller.reserve_entries(entry_count)
    }

    /// Returns a pool handle that prefers this device's NUMA node.
    pub(super) fn numa_local_pool(&self) -> Pool {
        self.pool.with_preferred_numa_node(self.numa_node)
    }

    /// Allocates the message slots of one connection.
    pub(super) fn allocate_message_slots(self: &Arc<Self>) -> io::Result<MessageSlots> {
        let mut message_pool = self.message_pool.lock();
        if message_pool.free_slot_sets.is_empty() {
            let chunk = Arc::new(MessageChunk::allocate_and_register(
                &self.protection_domain,
            )?);
            message_pool
                .free_slot_sets
                .extend((0..CONNECTIONS_PER_CHUNK).map(|index| (chunk.clone(), index)));
        }
        let (chunk, index_in_chunk) = message_pool
            .free_slot_sets
            .pop()
            .ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(MessageSlots {
            device: self.clone(),
            chunk,
            index_in_chunk,
        })
    }
}

#[derive(Default)]
struct MessagePool {
    free_slot_sets: Vec<(Arc<MessageChunk>, usize)>,
}

/// Registered memory that holds the message slots of `CONNECTIONS_PER_CHUNK` connections.
struct MessageChunk {
    region: MemoryRegion,
    /// Declared after `region`, which must be deregistered first.
    memory: SealedMapping,
}

impl MessageChunk {
    fn allocate_and_register(protection_domain: &Arc<ProtectionDomain>) -> io::Result<Self> {
        let mapping = SealedMapping::create(
            "tenfour-messages",
            CONNECTIONS_PER_CHUNK * MESSAGE_BYTES_PER_CONNECTION,
        )?;
        let base_address = mapping.base_address().as_ptr();
        // SAFETY: the mapping outlives the region, because `region` is declared before `mapping`.
        let region = unsafe {
            MemoryRegion::register(
                protection_domain,
                base_address,
                mapping.bytes(),
                base_address as u64,
                Access::Local,
            )?
        };
        Ok(Self {
            region,
            memory: mapping,
        })
    }
}

/// One connection's message buffers (slots), which return to the device's `MessagePool` on drop.
pub(super) struct MessageSlots {
    device: Arc<Device>,
    chunk: Arc<MessageChunk>,
    index_in_chunk: usize,
}

impl MessageSlots {
    pub(super) fn local_key(&self) -> u32 {
        self.chunk.region.local_key()
    }

    /// Returns a slot's address. The receive slots come first, then the send slots.
    pub(super) fn address(&self, slot_index: usize) -> u64 {
        debug_assert!(slot_index < RECEIVE_SLOT_COUNT + SEND_SLOT_COUNT);
        self.chunk.memory.base_address().as_ptr() as u64
            + (self.index_in_chunk * MESSAGE_BYTES_PER_CONNECTION + slot_index * SLOT_BYTES) as u64
    }

    /// Returns the bytes received in a slot.
    ///
    /// # Safety
    /// The device must not access the slot while the slice is in use. The slot's receive must
    /// therefore have completed, and must not have been posted again.
    pub(super) unsafe fn received_data(&self, slot_index: usize, received_bytes: usize) -> &[u8] {
        // SAFETY: the range is inside the chunk's mapping, and is initialised because a new memfd
        // is zeroed. The caller guarantees that the device does not access the range.
        unsafe {
            std::slice::from_raw_parts(
                self.address(slot_index) as *const u8,
                received_bytes.min(SLOT_BYTES),
            )
        }
    }

    /// Concatenates `parts` into a slot, truncating at `SLOT_BYTES`, and returns the number of
    /// bytes written.
    ///
    /// # Safety
    /// The caller must own the slot, and no outstanding work request may use it.
    pub(super) unsafe fn fill(&self, slot_index: usize, parts: [&[u8]; 2]) -> usize {
        let mut write_ptr = self.address(slot_index) as *mut u8;
        let mut filled_bytes = 0;
        for part in parts {
            let copy_len = part.len().min(SLOT_BYTES - filled_bytes);
            // SAFETY: the destination is inside the slot, which the caller owns, and the source
            // does not overlap it.
            unsafe {
                std::ptr::copy_nonoverlapping(part.as_ptr(), write_ptr, copy_len);
                write_ptr = write_ptr.add(copy_len);
            }
            filled_bytes += copy_len;
        }
        filled_bytes
    }
}

impl Drop for MessageSlots {
    fn drop(&mut self) {
        self.device
            .message_pool
            .lock()
            .free_slot_sets
            .push((self.chunk.clone(), self.index_in_chunk));
    }
}
