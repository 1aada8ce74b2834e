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
use super::ffi::{Access, MemoryRegion, ProtectionDomain};
use crate::engine::grants::ADDRESS_BASE;
use crate::memory::AdoptedMemory;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Minimum delay before a failed registration is retried.
const REGISTRATION_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay for memory that all domains share. One failure delays all such memory, because a cache
/// has thousands of pages, which would fail for the same reason.
const SHARED_RETRY_DELAY: Duration = Duration::from_mins(1);
/// Shared memory below this size, such as a cached page, may take at most 1/`SMALL_SHARED_DIVISOR` of
/// a device's registrations. A large cache would otherwise leave none for connections and grants.
const SMALL_SHARED_BYTES: usize = 16 << 20;
const SMALL_SHARED_DIVISOR: usize = 4;

static SHARED_REGISTRATION_COUNT: AtomicUsize = AtomicUsize::new(0);
static LAST_SHARED_FAILURE_AT: Mutex<Option<Instant>> = Mutex::new(None);

/// The registration of a whole `AdoptedMemory` with one device.
pub(super) struct AdoptedMemoryRegistration {
    pub(super) region: MemoryRegion,
    /// False for a mapping without write permission. See [`is_read_only_mapping_error`].
    pub(super) allows_windows: bool,
    is_shared: bool,
}

impl Drop for AdoptedMemoryRegistration {
    fn drop(&mut self) {
        SHARED_REGISTRATION_COUNT.fetch_sub(self.is_shared.into(), Ordering::Relaxed);
    }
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
        let access = self.access_for(adopted_memory);
        get_or_register(adopted_memory, &self.protection_domain, access)
    }

    pub(super) fn access_for(&self, adopted_memory: &AdoptedMemory) -> Access {
        match (self.grant_method, adopted_memory.is_writable()) {
            (GrantMethod::Region, true) => Access::Local,
            (GrantMethod::Region, false) => Access::LocalRead,
            (_, true) => Access::LocalAndWindows,
            (_, false) => Access::LocalReadAndWindows,
        }
    }

    /// Returns the memory's local key (lkey), or `None` if the memory is not registered with this
    /// device.
    pub(super) fn adopted_memory_local_key(&self, adopted_memory: &AdoptedMemory) -> Option<u32> {
        local_key(adopted_memory, &self.protection_domain)
    }
}

/// Returns the memory's local key (lkey) in this protection domain, if it is registered there.
pub(super) fn local_key(
    adopted_memory: &AdoptedMemory,
    protection_domain: &Arc<ProtectionDomain>,
) -> Option<u32> {
    find_registration(adopted_memory, protection_domain).map(|entry| entry.region.local_key())
}

fn find_registration(
    adopted_memory: &AdoptedMemory,
    protection_domain: &Arc<ProtectionDomain>,
) -> Option<Arc<AdoptedMemoryRegistration>> {
    let registration_state = adopted_memory.registrations.lock();
    let mut registrations = registration_state
        .entries
        .iter()
        .filter_map(|entry| entry.clone().downcast::<AdoptedMemoryRegistration>().ok());
    registrations.find(|entry| entry.region.belongs_to(protection_domain))
}

/// Registers the memory on a blocking thread, unless it is registered already. Returns whether it
/// is registered afterwards.
pub(super) async fn register_in_background(
    adopted_memory: &Arc<AdoptedMemory>,
    protection_domain: &Arc<ProtectionDomain>,
    access: Access,
) -> bool {
    if find_registration(adopted_memory, protection_domain).is_some() {
        return true;
    }
    let is_over_count_limit = adopted_memory.is_shared()
        && adopted_memory.bytes() < SMALL_SHARED_BYTES
        && SHARED_REGISTRATION_COUNT.load(Ordering::Relaxed)
            >= protection_domain.region_count_max() / SMALL_SHARED_DIVISOR;
    if is_over_count_limit || has_failed_recently(adopted_memory) {
        return false;
    }
    let adopted_memory = adopted_memory.clone();
    let protection_domain = protection_domain.clone();
    let register = move || get_or_register(&adopted_memory, &protection_domain, access).is_ok();
    tokio::task::spawn_blocking(register).await.unwrap_or(false)
}

fn has_failed_recently(adopted_memory: &AdoptedMemory) -> bool {
    let (last_failure_at, retry_delay) = if adopted_memory.is_shared() {
        (*LAST_SHARED_FAILURE_AT.lock(), SHARED_RETRY_DELAY)
    } else {
        let registration_state = adopted_memory.registrations.lock();
        (registration_state.last_failure_at, REGISTRATION_RETRY_DELAY)
    };
    last_failure_at.is_some_and(|failed_at| failed_at.elapsed() < retry_delay)
}

fn record_failure(adopted_memory: &AdoptedMemory, error: &io::Error) {
    let bytes = adopted_memory.bytes();
    if adopted_memory.is_shared() {
        tracing::warn!(
            %error,
            bytes,
            "failed to register stripe or cache memory for transfers with RDMA clients; copying \
             their data instead"
        );
        *LAST_SHARED_FAILURE_AT.lock() = Some(Instant::now());
    } else {
        tracing::warn!(
            %error,
            bytes,
            "failed to register caller-owned memory with the RDMA device; copying its data instead"
        );
        adopted_memory.registrations.lock().last_failure_at = Some(Instant::now());
    }
}

fn get_or_register(
    adopted_memory: &AdoptedMemory,
    protection_domain: &Arc<ProtectionDomain>,
    access: Access,
) -> io::Result<Arc<AdoptedMemoryRegistration>> {
    if let Some(registration) = find_registration(adopted_memory, protection_domain) {
        return Ok(registration);
    }
    let _registration_guard = adopted_memory.registration_lock.lock();
    if let Some(registration) = find_registration(adopted_memory, protection_domain) {
        return Ok(registration);
    }
    if has_failed_recently(adopted_memory) {
        return Err(io::Error::other(
            "the RDMA device recently failed to register this memory; not retrying yet",
        ));
    }
    let iova = ADDRESS_BASE + adopted_memory.offset() as u64;
    let register = |access| {
        if adopted_memory.is_shared() {
            check_memlock_headroom(adopted_memory.bytes())?;
        }
        // SAFETY: `adopted_memory` keeps the memory alive, and drops its registrations before it
        // releases the memory.
        unsafe {
            MemoryRegion::register(
                protection_domain,
                adopted_memory.start().as_ptr(),
                adopted_memory.bytes(),
                iova,
                access,
            )
        }
    };
    let mut region = register(access);
    let is_read_only_mapping = access == Access::LocalReadAndWindows
        && region.as_ref().is_err_and(is_read_only_mapping_error);
    if is_read_only_mapping {
        region = register(Access::LocalRead);
    }
    let registration = Arc::new(AdoptedMemoryRegistration {
        region: region.inspect_err(|error| record_failure(adopted_memory, error))?,
        allows_windows: !is_read_only_mapping,
        is_shared: adopted_memory.is_shared(),
    });
    SHARED_REGISTRATION_COUNT.fetch_add(registration.is_shared.into(), Ordering::Relaxed);
    if let Some(counters) = adopted_memory.counters() {
        counters.record_registration();
    }
    let mut registration_state = adopted_memory.registrations.lock();
    registration_state.entries.push(registration.clone());
    Ok(registration)
}

/// Fails if registering `bytes` would bring the process's pinned memory above half of its limit.
/// Shared memory only saves a copy, and must leave the rest to registrations that connections need.
fn check_memlock_headroom(bytes: usize) -> io::Result<()> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    match memlock_headroom_bytes(&read("/proc/self/limits"), &read("/proc/self/status")) {
        Some(headroom_bytes) if headroom_bytes < bytes as u64 => Err(io::Error::other(
            "it would take the process over half of its limit on locked memory: raise `ulimit -l` \
             (LimitMEMLOCK in systemd)",
        )),
        _ => Ok(()),
    }
}

/// Returns `None` if the process may pin any amount of memory.
fn memlock_headroom_bytes(limits: &str, status: &str) -> Option<u64> {
    fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
        let values = text.lines().find_map(|line| line.strip_prefix(name))?;
        values.split_whitespace().next()
    }
    const CAP_IPC_LOCK: u64 = 1 << 14;
    let limit_bytes: u64 = field(limits, "Max locked memory")?.parse().ok()?;
    let capabilities = u64::from_str_radix(field(status, "CapEff:")?, 16).ok()?;
    let pinned_kib: u64 = field(status, "VmPin:")?.parse().ok()?;
    (capabilities & CAP_IPC_LOCK == 0).then(|| (limit_bytes / 2).saturating_sub(pinned_kib << 10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_memory_may_use_half_of_a_memlock_limit() {
        let headroom = |limit: &str, capabilities: &str| {
            memlock_headroom_bytes(
                &format!(
                    "Max open files 9 9 files\nMax locked memory  {limit}  unlimited  bytes\n"
                ),
                &format!("VmPin:\t    1024 kB\nCapEff:\t{capabilities}\n"),
            )
        };
        assert_eq!(headroom("8388608", "0000000000000000"), Some(3 << 20));
        assert_eq!(headroom("65536", "00000000a80425fb"), Some(0));
        assert_eq!(headroom("65536", "000001ffffffffff"), None);
        assert_eq!(headroom("unlimited", "0000000000000000"), None);
    }
}
