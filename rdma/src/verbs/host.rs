//! Memory that somebody else owns, as a device knows it.
//!
//! It is registered whole when it is first needed on a device, in the protection domain of the pool, for local use and for windows:
//! no peer gets in by that. Where a window needs a registration of exactly its range ([`super::link::window`]), that one alone is made. A
//! device that refused it is not asked again at once: a transfer in many pieces would ask as often.
//!
//! Invariant: a registration ends before its memory does: [`AdoptedMemory`] drops it first, and whoever uses it holds the `AdoptedMemory`.

use super::device::{Device, GrantMethod};
use super::ffi::{Access, Region};
use crate::engine::grants::ADDRESS_BASE;
use crate::memory::AdoptedMemory;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A device that refused memory is not asked for it again for so long.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// All memory of one owner, with one device.
pub(super) struct HostRegistration(Region);

impl HostRegistration {
    pub(super) fn region(&self) -> &Region {
        &self.0
    }
}

impl Device {
    /// The registration of such memory here, made when there is none yet.
    pub(super) fn host_registration(&self, host: &AdoptedMemory) -> io::Result<Arc<HostRegistration>> {
        let mut registered = host.registered.lock();
        let mut registrations =
            registered.entries.iter().filter_map(|each| each.clone().downcast::<HostRegistration>().ok());
        if let Some(found) = registrations.find(|each| each.0.belongs_to(&self.domain)) {
            return Ok(found);
        }
        if registered.last_failure.is_some_and(|at| at.elapsed() < RETRY_DELAY) {
            return Err(io::Error::other("the device recently failed to register this memory"));
        }
        let access = match (self.grant_method, host.is_writable()) {
            (GrantMethod::Region, true) => Access::Local,
            (GrantMethod::Region, false) => Access::LocalRead,
            (_, true) => Access::LocalAndWindows,
            (_, false) => Access::LocalReadAndWindows,
        };
        let address = ADDRESS_BASE + host.offset() as u64;
        // SAFETY: the owner keeps the memory until `host` is dropped, which drops its registrations before.
        let region =
            unsafe { Region::register(&self.domain, host.start().as_ptr(), host.bytes(), address, access) };
        let region = region.inspect_err(|error| {
            tracing::warn!(%error, bytes = host.bytes(), "failed to register caller-owned memory with the RDMA device");
            registered.last_failure = Some(Instant::now());
        })?;
        let registration = Arc::new(HostRegistration(region));
        host.counts().record_registration();
        registered.entries.push(registration.clone());
        Ok(registration)
    }

    /// The local key of memory that was prepared.
    pub(super) fn host_key(&self, host: &AdoptedMemory) -> Option<u32> {
        let registered = host.registered.lock();
        let mut registrations =
            registered.entries.iter().filter_map(|each| each.downcast_ref::<HostRegistration>());
        registrations.find(|each| each.0.belongs_to(&self.domain)).map(|each| each.0.local_key())
    }
}
