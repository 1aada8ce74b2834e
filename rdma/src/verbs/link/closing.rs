//! Holds and releases the device resources of a grant. A grant permits a peer to access a memory
//! range, and consists of a memory window, a memory registration, or both. See
//! [`window`](super::window) for how grants are enforced.
//!
//! Whoever revokes a grant supplies a *revocation callback*, which signals that the peer's access
//! has ended.
//!
//! Invariant: that callback runs exactly once, and only after the grant's window has been
//! invalidated or deallocated. No thread waits for the callback while holding a lock.

use super::VerbsLink;
use crate::engine::guard::{DevicePermission, RevocationCallback};
use crate::memory::AdoptedMemory;
use crate::memory::release::release;
use crate::verbs::binding::WindowBinding;
use crate::verbs::ffi::MemoryRegion;
use crate::verbs::host::AdoptedMemoryRegistration;
use crate::{ConnectionError, OperationError};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tenfour_types::Scaled;

/// How long a dropped grant waits for the work request that binds its window. If the request has
/// not completed by then, the connection fails.
const BIND_TIMEOUT: Duration = Duration::from_secs(2);

/// The device resources that give a peer access to one granted range. Dropping this value revokes
/// the access synchronously.
pub(super) struct GrantResources {
    pub(super) link: Weak<VerbsLink>,
    pub(super) binding: Option<Arc<WindowBinding>>,
    /// A registration for this grant alone, if the device needs one. It is deregistered after the
    /// memory window is released.
    pub(super) region: Option<MemoryRegion>,
    /// The registration that the window is bound to, if the range is in externally owned memory
    /// (`adopted_memory`). It is dropped after the window and before the memory.
    pub(super) adopted_memory_registration: Option<Arc<AdoptedMemoryRegistration>>,
    pub(super) adopted_memory: Option<Arc<AdoptedMemory>>,
}

/// A memory window whose remote key is being invalidated. Dropping this value deallocates the
/// window and then runs the revocation callback. To reuse the window instead, call `finish`.
pub(super) struct ClosingWindow {
    grant_resources: Option<GrantResources>,
    on_revoked: Option<RevocationCallback>,
    pub(super) key: u32,
}

impl ClosingWindow {
    /// Returns the window to the connection's free list, and runs the revocation callback. Call
    /// this only after the device has invalidated the window's key.
    pub(super) fn finish(mut self, link: &VerbsLink) {
        let binding = self
            .grant_resources
            .as_mut()
            .and_then(|resources| resources.binding.take());
        if let Some(free_window) = binding.and_then(|binding| binding.take_for_reuse()) {
            link.free_windows.lock().push_back(free_window);
        }
        self.release_registration();
    }

    /// Drops `self`, which must have no window left. A large registration is released in the
    /// background, and the revocation callback runs after that.
    fn release_registration(self) {
        let region = self
            .grant_resources
            .as_ref()
            .and_then(|resources| resources.region.as_ref());
        let registered_bytes = region.map_or(0, MemoryRegion::bytes);
        release(self, registered_bytes);
    }
}

impl Drop for ClosingWindow {
    fn drop(&mut self) {
        drop(self.grant_resources.take());
        if let Some(on_revoked) = self.on_revoked.take() {
            on_revoked();
        }
    }
}

impl DevicePermission for GrantResources {
    fn revoke(self: Box<Self>, on_revoked: RevocationCallback) {
        let link = self.link.upgrade();
        let rkey = self.binding.as_ref().map(|binding| binding.key);
        let is_revoked = Arc::new(AtomicBool::new(false));
        let revoked_flag = is_revoked.clone();
        let on_revoked: RevocationCallback = Box::new(move || {
            on_revoked();
            revoked_flag.store(true, Ordering::Release);
        });
        let closing_window = ClosingWindow {
            grant_resources: Some(*self),
            on_revoked: Some(on_revoked),
            key: rkey.unwrap_or(0),
        };
        if rkey.is_none() {
            return closing_window.release_registration();
        }
        let Some(link) = link else {
            return drop(closing_window);
        };
        // Busy-wait for the invalidation only if no READ, WRITE or SEND is in flight. The
        // invalidation would queue behind such a request, which can take a long time. If we do not
        // wait, the task that polls completions finishes the revocation.
        if link.try_queue_invalidation(closing_window).is_none()
            && link.state.lock().posted_data_request_count == 0
        {
            link.spin_until(
                || is_revoked.load(Ordering::Acquire),
                link.window_spin_timeout(),
            );
        }
    }
}

impl Drop for GrantResources {
    fn drop(&mut self) {
        let Some(binding) = self.binding.take() else {
            return;
        };
        if let Some(link) = self.link.upgrade()
            && !binding.is_completed()
            && !link.cancel_window_bind(&binding)
        {
            link.spin_until(|| binding.is_completed(), BIND_TIMEOUT.scaled());
            if !binding.is_completed() {
                // Move the queue pair to the error state. The device then flushes the bind request
                // instead of executing it, so the window can be freed.
                link.fail(ConnectionError::PeerGone, OperationError::RetryExceeded);
                link.device_qp.move_to_error_state();
                link.spin_until(|| binding.is_completed(), BIND_TIMEOUT.scaled());
            }
            if !binding.is_completed() {
                // Another thread may be about to post the bind request. Leak the window, its
                // registrations and the memory rather than risk a use after free.
                std::mem::forget((
                    binding,
                    self.region.take(),
                    self.adopted_memory_registration.take(),
                    self.adopted_memory.take(),
                ));
                return;
            }
        }
        binding.deallocate();
        // Deregister the region only now that its window is deallocated.
        drop(self.region.take());
    }
}
