//! Implements grants with memory windows, so that the RDMA device enforces them. A grant permits
//! the peer to access one memory range. Each grant has a type 2 memory window, which is bound to
//! exactly that range, one queue pair and one access right.
//!
//! The window is bound by a work request on the connection's own queue pair. A message that is
//! posted later therefore cannot reach the peer before the window is bound. However, the peer may
//! learn the grant's key through another channel, so `open_window` also waits briefly for the bind
//! to complete. It does not wait while data requests are outstanding, since the bind queues behind
//! them. A key may therefore take another channel only if this end sends nothing, as in direct reads.
//!
//! To revoke the grant, another work request (`IBV_WR_LOCAL_INV`) invalidates the window. Once that
//! request completes, no access is in progress, and no new access can succeed. The window is then
//! reused for a later grant on the same connection.
//!
//! Windows are normally allocated during connection setup and freed only during teardown. The
//! reason is that on hardware, allocating or freeing a window takes a firmware command, which is
//! slower than a small transfer. See `mlx5_alloc_mw` and `mlx5_dealloc_mw` in rdma-core's
//! `providers/mlx5/verbs.c`, which both call the kernel.
//!
//! A closed connection executes no work requests. Its windows are therefore deallocated instead of
//! invalidated. Deallocation blocks until accesses in progress have finished.
//!
//! Invariant: neither a window nor its memory is released until its bind request has been executed,
//! flushed or cancelled.

use super::VerbsLink;
use super::closing::{ClosingWindow, GrantResources};
use super::state::{ControlRequest, Phase};
use crate::GrantError;
use crate::engine::grants::{ADDRESS_BASE, AccessRight, GrantKeySource};
use crate::memory::AdoptedMemory;
use crate::verbs::binding::WindowBinding;
use crate::verbs::device::GrantMethod;
use crate::verbs::dma_buf;
use crate::verbs::ffi::{Access, MemoryRegion, MemoryWindow};
use crate::verbs::host::is_read_only_mapping_error;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long to busy-wait for a window's bind or invalidation to complete. An idle device finishes
/// within this time.
const WINDOW_SPIN_TIMEOUT: Duration = Duration::from_micros(50);
/// `WINDOW_SPIN_TIMEOUT` for software devices, where a kernel thread does the work.
const WINDOW_SPIN_TIMEOUT_SOFTWARE: Duration = Duration::from_millis(5);
/// Maximum window size. mlx5 rejects a bind of a larger range, and that would fail the whole
/// connection.
const WINDOW_BYTES_MAX: u32 = 1 << 31;
/// Number of windows preallocated per connection. More are allocated on demand and kept for reuse.
const INITIAL_WINDOW_COUNT: usize = 16;

impl VerbsLink {
    /// Preallocates windows once the peer is authenticated. Failures are ignored, since
    /// allocation may succeed later.
    pub(in crate::verbs) fn preallocate_windows(&self) {
        if self.device.grant_method != GrantMethod::Region {
            let new_windows = (0..INITIAL_WINDOW_COUNT)
                .map_while(|_| MemoryWindow::allocate(&self.device.protection_domain).ok());
            self.free_windows.lock().extend(new_windows);
        }
    }

    /// Takes the window that has been free the longest, so that keys are reused as late as
    /// possible. Allocates a window if none is free.
    fn take_free_window(&self) -> io::Result<MemoryWindow> {
        let free_window = self.free_windows.lock().pop_front();
        free_window.map_or_else(
            || MemoryWindow::allocate(&self.device.protection_domain),
            Ok,
        )
    }

    /// Grants the peer read or write access to exactly `length_bytes` bytes at `address`. If
    /// `adopted_memory` is given, the range lies in that externally owned memory. Otherwise it lies
    /// in the buffer pool.
    pub(crate) fn open_window(
        &self,
        address: u64,
        length_bytes: u32,
        access_right: AccessRight,
        adopted_memory: Option<Arc<AdoptedMemory>>,
    ) -> Result<GrantKeySource, GrantError> {
        if self.pair.error().is_some() {
            return Err(GrantError::Disconnected);
        }
        if length_bytes == 0 {
            // There is nothing to access, and the device would reject an empty window.
            return Ok(GrantKeySource::Random);
        }
        if length_bytes > WINDOW_BYTES_MAX {
            return Err(GrantError::NoResources);
        }
        self.try_open_window(address, length_bytes, access_right, adopted_memory)
            .map_err(|error| {
                tracing::warn!(%error, "failed to grant a peer access to memory on the RDMA device");
                GrantError::NoResources
            })
    }

    fn try_open_window(
        &self,
        address: u64,
        length_bytes: u32,
        access_right: AccessRight,
        adopted_memory: Option<Arc<AdoptedMemory>>,
    ) -> io::Result<GrantKeySource> {
        let device = &self.device;
        let mut grant_resources = GrantResources {
            link: self.downgrade(),
            binding: None,
            region: None,
            adopted_memory_registration: None,
            adopted_memory,
        };
        let is_writable = grant_resources
            .adopted_memory
            .as_ref()
            .is_none_or(|memory| memory.is_writable());
        let is_dma_buf = grant_resources
            .adopted_memory
            .as_ref()
            .is_some_and(|memory| memory.dma_buf().is_some());
        // Windows cannot be bound to device memory (a DMA-BUF), because the kernel rejects
        // `IBV_ACCESS_MW_BIND` in a DMA-BUF registration. See `UVERBS_METHOD_REG_DMABUF_MR` in
        // uverbs_std_types_mr.c.
        let grant_method = if is_dma_buf {
            GrantMethod::Region
        } else {
            device.grant_method
        };
        let can_bind_window = match (grant_method, &grant_resources.adopted_memory) {
            (GrantMethod::Window, None) => true,
            (GrantMethod::Window, Some(memory)) => {
                let registration = device.get_or_register_adopted_memory(memory)?;
                grant_resources
                    .adopted_memory_registration
                    .insert(registration)
                    .allows_windows
            }
            (GrantMethod::WindowOnRegion, _) => {
                let access = if is_writable {
                    Access::LocalAndWindows
                } else {
                    Access::LocalReadAndWindows
                };
                grant_resources.region =
                    match self.register_range(&grant_resources, address, length_bytes, access) {
                        Err(error) if !is_writable && is_read_only_mapping_error(&error) => None,
                        result => Some(result?),
                    };
                grant_resources.region.is_some()
            }
            (GrantMethod::Region, _) => false,
        };
        if !can_bind_window {
            let access = match access_right {
                AccessRight::Read if is_writable => Access::RemoteRead,
                AccessRight::Read => Access::RemoteReadOfReadOnlyMemory,
                AccessRight::Write => Access::RemoteWrite,
            };
            let region = self.register_range(&grant_resources, address, length_bytes, access)?;
            let remote_key = u64::from(region.remote_key());
            grant_resources.region = Some(region);
            return Ok(GrantKeySource::Device(
                remote_key,
                Box::new(grant_resources),
            ));
        }
        let free_window = self.take_free_window()?;
        let shared_region = grant_resources
            .adopted_memory_registration
            .as_ref()
            .map_or(&device.region, |registration| &registration.region);
        let backing_region = grant_resources.region.as_ref().unwrap_or(shared_region);
        let binding = WindowBinding::new(
            free_window,
            backing_region,
            (address, length_bytes),
            access_right,
        );
        let remote_key = u64::from(binding.key);
        grant_resources.binding = Some(binding.clone());
        self.queue_window_bind(binding.clone());
        // Behind data, the bind cannot complete within the timeout, except on Soft-RoCE.
        if grant_method == GrantMethod::WindowOnRegion
            || self.state.lock().posted_data_request_count == 0
        {
            self.spin_until(|| binding.is_completed(), self.window_spin_timeout());
        }
        Ok(GrantKeySource::Device(
            remote_key,
            Box::new(grant_resources),
        ))
    }

    /// Registers exactly this range with the device. The caller must store the returned region in
    /// `grant_resources`, which drops the region before it releases the memory.
    fn register_range(
        &self,
        grant_resources: &GrantResources,
        address: u64,
        length_bytes: u32,
        access: Access,
    ) -> io::Result<MemoryRegion> {
        let device = &self.device;
        let (base_pointer, base_offset) = match &grant_resources.adopted_memory {
            None => (device.pool.mapping().base_address(), 0),
            Some(memory) => (memory.start(), memory.offset()),
        };
        let offset_in_memory = (address - ADDRESS_BASE) as usize - base_offset;
        if let Some(dma_buf) = grant_resources
            .adopted_memory
            .as_ref()
            .and_then(|memory| memory.dma_buf())
        {
            return dma_buf::register(
                &device.protection_domain,
                dma_buf,
                offset_in_memory,
                length_bytes as usize,
                address,
                access,
            );
        }
        let range_start = base_pointer.as_ptr().wrapping_add(offset_in_memory);
        // SAFETY: the range lies in the pool's mapping, which `self.device` keeps alive, or in
        // externally owned memory, which `grant_resources` keeps alive. The region and its window
        // are dropped before that memory.
        unsafe {
            MemoryRegion::register(
                &device.protection_domain,
                range_start,
                length_bytes as usize,
                address,
                access,
            )
        }
    }

    pub(super) fn window_spin_timeout(&self) -> Duration {
        if self.device.is_software {
            WINDOW_SPIN_TIMEOUT_SOFTWARE
        } else {
            WINDOW_SPIN_TIMEOUT
        }
    }

    /// Busy-waits until `is_done` holds or `timeout` passes. Polls the completion queue directly,
    /// so that progress does not depend on any runtime task.
    pub(super) fn spin_until(&self, is_done: impl Fn() -> bool, timeout: Duration) {
        #[cfg(test)]
        tests::SPIN_COUNT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let started_at = Instant::now();
        while !is_done() && started_at.elapsed() < timeout {
            self.cq_reservation.shared_queue.poll_all();
            std::thread::yield_now();
        }
    }

    /// Queues the invalidation of a window, and returns `None`. If the connection has ended,
    /// returns the window instead, because the device executes no more requests.
    pub(super) fn try_queue_invalidation(
        &self,
        closing_window: ClosingWindow,
    ) -> Option<ClosingWindow> {
        {
            let mut state = self.state.lock();
            if state.phase != Phase::Open {
                return Some(closing_window);
            }
            state
                .control_queue
                .push_back(ControlRequest::InvalidateWindow(closing_window));
        }
        self.post_queued();
        None
    }
}

#[cfg(test)]
mod tests;
