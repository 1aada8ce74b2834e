//! Grants on a device: a memory window of type 2, opened onto exactly the range, for one queue pair, with one right.
//!
//! A window is opened by a work request of the connection itself, so that a message posted later cannot arrive before it;
//! whoever tells a peer of a grant by other means gives it a moment. It is closed by another (`IBV_WR_LOCAL_INV`): when that has completed,
//! no access is in progress or succeeds any more, and the window serves the next grant of the connection. To allocate and to free a window are
//! commands of the firmware on a card (`mlx5_alloc_mw` and `mlx5_dealloc_mw` in rdma-core's `providers/mlx5/verbs.c` go by the kernel), which
//! takes longer than a small transfer: they belong to the beginning and the end of a connection.
//!
//! Over a connection that has ended no work request is executed. There a window is closed by giving it back to the device, which waits until no
//! access is in progress.
//!
//! Invariant: a window is not given back before its binding was executed, flushed or taken back, and its memory is nobody
//! else's before that.

use super::VerbsLink;
use super::closing::{ClosingWindow, WindowGrant};
use super::state::{Control, Phase};
use crate::GrantError;
use crate::engine::grants::{ADDRESS_BASE, GrantKey, Right};
use crate::memory::AdoptedMemory;
use crate::verbs::binding::WindowBinding;
use crate::verbs::device::GrantMethod;
use crate::verbs::dma_buf;
use crate::verbs::ffi::{Access, MemoryWindow, Region};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long whoever opens or closes a window looks for the completion: longer than a device needs that has nothing else to do.
const SPIN_TIME: Duration = Duration::from_micros(50);
/// The same where the work is done by a kernel thread.
const SPIN_TIME_SOFTWARE: Duration = Duration::from_millis(5);
/// Longest window, bytes. mlx5 refuses to open a longer one, and a refused post costs the connection.
const BYTES_MAX: u32 = 1 << 31;
/// Windows that a connection begins with; it keeps what it needs beyond them.
const INITIAL_WINDOWS: usize = 16;

impl VerbsLink {
    /// Allocates what grants will need; before the connection stands. A device that gives none now may do so later.
    pub(in crate::verbs) fn preallocate_windows(&self) {
        if self.device.grant_method != GrantMethod::Region {
            let allocated =
                (0..INITIAL_WINDOWS).map_while(|_| MemoryWindow::allocate(&self.device.domain).ok());
            self.windows.lock().extend(allocated);
        }
    }

    /// The window that was closed longest ago, so that old keys come again as late as can be.
    fn take_free_window(&self) -> io::Result<MemoryWindow> {
        let free = self.windows.lock().pop_front();
        free.map_or_else(|| MemoryWindow::allocate(&self.device.domain), Ok)
    }

    /// Permits the peer of this connection one kind of access to exactly this range, of the pool or of a host's memory.
    pub(crate) fn open_window(
        &self,
        address: u64,
        bytes: u32,
        right: Right,
        host: Option<Arc<AdoptedMemory>>,
    ) -> Result<GrantKey, GrantError> {
        if self.pair.error().is_some() {
            return Err(GrantError::Disconnected);
        }
        if bytes == 0 {
            // There is nothing to touch; the device would refuse an empty window.
            return Ok(GrantKey::Random);
        }
        if bytes > BYTES_MAX {
            return Err(GrantError::NoResources);
        }
        let counted = host.clone();
        let key = self.try_open(address, bytes, right, host).map_err(|error| {
            tracing::warn!(%error, "failed to create a grant on the RDMA device");
            GrantError::NoResources
        })?;
        if let Some(host) = counted {
            host.counts().record_transfer(bytes as usize);
        }
        Ok(key)
    }

    fn try_open(
        &self,
        address: u64,
        bytes: u32,
        right: Right,
        host: Option<Arc<AdoptedMemory>>,
    ) -> io::Result<GrantKey> {
        let device = &self.device;
        let mut window =
            WindowGrant { link: self.weak(), binding: None, region: None, host_registration: None, host };
        let is_writable = window.host.as_ref().is_none_or(|host| host.is_writable());
        let is_on_device = window.host.as_ref().is_some_and(|host| host.dma_buf().is_some());
        // Windows cannot be bound to a DMA-BUF: the kernel takes no such wish for one (`UVERBS_METHOD_REG_DMABUF_MR` in its uverbs_std_types_mr.c).
        let method = if is_on_device { GrantMethod::Region } else { device.grant_method };
        match (method, &window.host) {
            (GrantMethod::Window, None) => {}
            (GrantMethod::Window, Some(host)) => {
                window.host_registration = Some(device.host_registration(host)?)
            }
            (GrantMethod::WindowOnRegion, _) => {
                let access = if is_writable { Access::LocalAndWindows } else { Access::LocalReadAndWindows };
                window.region = Some(self.register(&window, address, bytes, access)?);
            }
            (GrantMethod::Region, _) => {
                let access = match right {
                    Right::Read if is_writable => Access::RemoteRead,
                    Right::Read => Access::RemoteReadOnly,
                    Right::Write => Access::RemoteWrite,
                };
                let region = self.register(&window, address, bytes, access)?;
                let key = u64::from(region.remote_key());
                window.region = Some(region);
                return Ok(GrantKey::Device(key, Box::new(window)));
            }
        }
        let free_window = self.take_free_window()?;
        let shared = window.host_registration.as_ref().map_or(&device.region, |backing| backing.region());
        let backing = window.region.as_ref().unwrap_or(shared);
        let binding = WindowBinding::new(free_window, backing, (address, bytes), right);
        let key = u64::from(binding.key);
        window.binding = Some(binding.clone());
        self.post_binding(binding.clone());
        self.spin_until(|| binding.is_completed(), self.soon());
        Ok(GrantKey::Device(key, Box::new(window)))
    }

    /// A registration of exactly this range, which `window` is about to hold with its memory.
    fn register(&self, window: &WindowGrant, address: u64, bytes: u32, access: Access) -> io::Result<Region> {
        let device = &self.device;
        let (base, begin) = match &window.host {
            None => (device.pool.mapping().base(), 0),
            Some(host) => (host.start(), host.offset()),
        };
        let from = (address - ADDRESS_BASE) as usize - begin;
        if let Some(dma_buf) = window.host.as_ref().and_then(|host| host.dma_buf()) {
            return dma_buf::register(&device.domain, dma_buf, from, bytes as usize, address, access);
        }
        let memory = base.as_ptr().wrapping_add(from);
        // SAFETY: the range lies in the pool's mapping, which the device keeps, or in memory that the window keeps; grants and
        // windows end before it.
        unsafe { Region::register(&device.domain, memory, bytes as usize, address, access) }
    }

    pub(super) fn soon(&self) -> Duration {
        if self.device.is_software { SPIN_TIME_SOFTWARE } else { SPIN_TIME }
    }

    /// Looks for completions itself, so that no task of the runtime has to.
    pub(super) fn spin_until(&self, condition: impl Fn() -> bool, timeout: Duration) {
        let started = Instant::now();
        while !condition() && started.elapsed() < timeout {
            self.cq_reservation.queue.poll_all();
            std::thread::yield_now();
        }
    }

    /// Has the device close a window; it comes back where the connection has ended, which executes nothing any more.
    pub(super) fn post_closing(&self, closing: ClosingWindow) -> Option<ClosingWindow> {
        {
            let mut state = self.state.lock();
            if state.phase != Phase::Open {
                return Some(closing);
            }
            state.control.push_back(Control::Unbind(closing));
        }
        self.pump();
        None
    }
}

#[cfg(test)]
mod tests;
