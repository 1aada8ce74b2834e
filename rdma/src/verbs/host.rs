//! Registration of caller-owned memory with a device.
//!
//! The memory is registered in full on its first use on a device, in the pool's protection domain,
//! for local access and window binding only: this gives peers no access. If a window needs a
//! registration of exactly its range ([`super::link::window`]), only that one is made. A failed
//! registration is not retried immediately, since a transfer would otherwise retry it for every
//! chunk.
//!
//! Invariant: a registration never outlives its memory: [`AdoptedMemory`] drops it first, and all
//! its users hold the `AdoptedMemory`.

use super::device::{Device, GrantMethod};
use super::ffi::{Access, Region};
use crate::engine::grants::ADDRESS_BASE;
use crate::memory::AdoptedMemory;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Minimum delay before a failed registration is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The registration of a whole `AdoptedMemory` with one device.
pub(super) struct HostRegistration(Region);

impl HostRegistration {
    pub(super) fn region(&self) -> &Region {
        &self.0
    }
}

impl Device {
    /// Returns the memory's registration with this device, creating it on first use.
    pub(super) fn host_registration(
        &self,
        host: &AdoptedMemory,
    ) -> io::Result<Arc<HostRegistration>> {
        let mut registration_state = host.registrations.lock();
        let mut registrations = registration_state
            .entries
            .iter()
            .filter_map(|entry| entry.clone().downcast::<HostRegistration>().ok());
        if let Some(existing) = registrations.find(|entry| entry.0.belongs_to(&self.domain)) {
            return Ok(existing);
        }
        if registration_state
            .last_failure
            .is_some_and(|failed_at| failed_at.elapsed() < RETRY_DELAY)
        {
            return Err(io::Error::other(
                "the device recently failed to register this memory",
            ));
        }
        let access = match (self.grant_method, host.is_writable()) {
            (GrantMethod::Region, true) => Access::Local,
            (GrantMethod::Region, false) => Access::LocalRead,
            (_, true) => Access::LocalAndWindows,
            (_, false) => Access::LocalReadAndWindows,
        };
        let address = ADDRESS_BASE + host.offset() as u64;
        // SAFETY: the owner keeps the memory alive until `host` is dropped, and `host` drops its
        // registrations first.
        let region = unsafe {
            Region::register(
                &self.domain,
                host.start().as_ptr(),
                host.bytes(),
                address,
                access,
            )
        };
        let region = region.inspect_err(|error| {
            tracing::warn!(
                %error,
                bytes = host.bytes(),
                "failed to register caller-owned memory with the RDMA device"
            );
            registration_state.last_failure = Some(Instant::now());
        })?;
        let registration = Arc::new(HostRegistration(region));
        host.counters().record_registration();
        registration_state.entries.push(registration.clone());
        Ok(registration)
    }

    /// Returns the memory's local key, if it has been registered with this device.
    pub(super) fn host_key(&self, host: &AdoptedMemory) -> Option<u32> {
        let registration_state = host.registrations.lock();
        let mut registrations = registration_state
            .entries
            .iter()
            .filter_map(|entry| entry.downcast_ref::<HostRegistration>());
        registrations
            .find(|entry| entry.0.belongs_to(&self.domain))
            .map(|entry| entry.0.local_key())
    }
}
