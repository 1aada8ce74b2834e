//! Registers externally owned memory (`AdoptedMemory`) with an RDMA device.
//!
//! The whole memory is registered when it is first used with a device, in the protection domain of
//! the buffer pool. The registration allows only local access and the binding of memory windows, so
//! by itself it gives peers no access. On some devices, a peer can access a range only through a
//! second registration of exactly that range. [`super::link::window`] creates such registrations.
//!
//! A failed registration is retried only after `REGISTRATION_RETRY_DELAY`. Without this delay, a
//! transfer would retry the registration for every chunk of its data.
//!
//! Invariant: a registration never outlives its memory. [`AdoptedMemory`] drops its registrations
//! first, and every user of a registration holds the `AdoptedMemory`.

use super::device::{Device, GrantMethod};
use super::ffi::{Access, MemoryRegion};
use crate::engine::grants::ADDRESS_BASE;
use crate::memory::AdoptedMemory;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Minimum delay before a failed registration is retried.
const REGISTRATION_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The registration of a whole `AdoptedMemory` with one device.
pub(super) struct AdoptedMemoryRegistration {
    pub(super) region: MemoryRegion,
    /// False for a mapping without write permission. See [`is_read_only_mapping_error`].
    pub(super) allows_windows: bool,
}

/// Whether a registration for memory windows failed because the mapping is read-only, as that of
/// `np.memmap` is. Linux pins such a registration's pages for writing (`ib_access_writable`).
pub(super) fn is_read_only_mapping_error(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EFAULT)
}

impl Device {
    /// Returns the memory's registration with this device, creating it on first use.
    pub(super) fn get_or_register_adopted_memory(
        &self,
        adopted_memory: &AdoptedMemory,
    ) -> io::Result<Arc<AdoptedMemoryRegistration>> {
        let mut registration_state = adopted_memory.registrations.lock();
        let mut registrations = registration_state
            .entries
            .iter()
            .filter_map(|entry| entry.clone().downcast::<AdoptedMemoryRegistration>().ok());
        if let Some(existing_registration) =
            registrations.find(|entry| entry.region.belongs_to(&self.protection_domain))
        {
            return Ok(existing_registration);
        }
        if registration_state
            .last_failure_at
            .is_some_and(|failed_at| failed_at.elapsed() < REGISTRATION_RETRY_DELAY)
        {
            return Err(io::Error::other(
                "the RDMA device recently failed to register this memory; not retrying yet",
            ));
        }
        let access = match (self.grant_method, adopted_memory.is_writable()) {
            (GrantMethod::Region, true) => Access::Local,
            (GrantMethod::Region, false) => Access::LocalRead,
            (_, true) => Access::LocalAndWindows,
            (_, false) => Access::LocalReadAndWindows,
        };
        let iova = ADDRESS_BASE + adopted_memory.offset() as u64;
        // SAFETY: `adopted_memory` keeps the memory alive, and drops its registrations before it
        // releases the memory.
        let register = |access| unsafe {
            MemoryRegion::register(
                &self.protection_domain,
                adopted_memory.start().as_ptr(),
                adopted_memory.bytes(),
                iova,
                access,
            )
        };
        let mut region = register(access);
        let is_read_only_mapping = access == Access::LocalReadAndWindows
            && region.as_ref().is_err_and(is_read_only_mapping_error);
        if is_read_only_mapping {
            region = register(Access::LocalRead);
        }
        let region = region.inspect_err(|error| {
            tracing::warn!(
                %error,
                bytes = adopted_memory.bytes(),
                "failed to register caller-owned memory with the RDMA device; copying its data instead"
            );
            registration_state.last_failure_at = Some(Instant::now());
        })?;
        let registration = Arc::new(AdoptedMemoryRegistration {
            region,
            allows_windows: !is_read_only_mapping,
        });
        adopted_memory.counters().record_registration();
        registration_state.entries.push(registration.clone());
        Ok(registration)
    }

    /// Returns the memory's local key (lkey), or `None` if the memory is not registered with this
    /// device.
    pub(super) fn adopted_memory_local_key(&self, adopted_memory: &AdoptedMemory) -> Option<u32> {
        let registration_state = adopted_memory.registrations.lock();
        let mut registrations = registration_state
            .entries
            .iter()
            .filter_map(|entry| entry.downcast_ref::<AdoptedMemoryRegistration>());
        registrations
            .find(|entry| entry.region.belongs_to(&self.protection_domain))
            .map(|entry| entry.region.local_key())
    }
}
