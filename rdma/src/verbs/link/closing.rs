//! What a grant holds of the device, and how that ends: [`window`](super::window) tells why so.
//!
//! Invariant: what is to happen when a window is closed happens once, and not before; nobody waits for it with a lock.

use super::VerbsLink;
use crate::engine::guard::{OnRevoked, Permission};
use crate::memory::AdoptedMemory;
use crate::verbs::binding::WindowBinding;
use crate::verbs::ffi::Region;
use crate::verbs::host::HostRegistration;
use crate::{ConnectionError, OperationError};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tenfour_types::Scaled;

/// A binding that is not settled after so long costs the connection.
const BIND_TIMEOUT: Duration = Duration::from_secs(2);

/// What a device permits a peer. Dropping it ends the permission before it returns.
pub(super) struct WindowGrant {
    pub(super) link: Weak<VerbsLink>,
    pub(super) binding: Option<Arc<WindowBinding>>,
    /// Registered for this grant alone, where the device needs it; deregistered after the window is gone.
    pub(super) region: Option<Region>,
    /// What the window is open onto, if the memory is not the pool's; after the window and before the memory.
    pub(super) host_registration: Option<Arc<HostRegistration>>,
    pub(super) host: Option<Arc<AdoptedMemory>>,
}

/// A window that is being closed, and what happens then. Dropping it gives the window back to the device, and then does that.
pub(super) struct ClosingWindow {
    window: Option<WindowGrant>,
    on_revoked: Option<OnRevoked>,
    /// What the device is to refuse.
    pub(super) key: u32,
}

impl ClosingWindow {
    /// The device refuses the key: the window is free.
    pub(super) fn finish(mut self, link: &VerbsLink) {
        if let Some(mut window) = self.window.take()
            && let Some(free) = window.binding.take().and_then(|binding| binding.take_free())
        {
            link.windows.lock().push_back(free);
        }
    }
}

impl Drop for ClosingWindow {
    fn drop(&mut self) {
        drop(self.window.take());
        if let Some(on_revoked) = self.on_revoked.take() {
            on_revoked();
        }
    }
}

impl Permission for WindowGrant {
    fn end(self: Box<Self>, on_revoked: OnRevoked) {
        let (link, key) = (self.link.upgrade(), self.binding.as_ref().map(|binding| binding.key));
        let is_done = Arc::new(AtomicBool::new(false));
        let done = is_done.clone();
        let on_revoked: OnRevoked = Box::new(move || {
            on_revoked();
            done.store(true, Ordering::Release);
        });
        let closing =
            ClosingWindow { window: Some(*self), on_revoked: Some(on_revoked), key: key.unwrap_or(0) };
        let Some(link) = link.filter(|_| key.is_some()) else { return drop(closing) };
        // Behind data on its way it may take longer: then the task that takes completions does the rest.
        if link.post_closing(closing).is_none() && link.state.lock().posted_data == 0 {
            link.spin_until(|| is_done.load(Ordering::Acquire), link.soon());
        }
    }
}

impl Drop for WindowGrant {
    fn drop(&mut self) {
        let Some(binding) = self.binding.take() else { return };
        if let Some(link) = self.link.upgrade()
            && !binding.is_completed()
            && !link.cancel_binding(&binding)
        {
            link.spin_until(|| binding.is_completed(), BIND_TIMEOUT.scaled());
            if !binding.is_completed() {
                // In the error state a binding is flushed, never executed: from then on the window can go.
                link.fail(ConnectionError::PeerGone, OperationError::RetryExceeded);
                link.queue_pair.fail();
                link.spin_until(|| binding.is_completed(), BIND_TIMEOUT.scaled());
            }
            if !binding.is_completed() {
                // Somebody may be about to post it: leaked rather than freed under them.
                std::mem::forget((
                    binding,
                    self.region.take(),
                    self.host_registration.take(),
                    self.host.take(),
                ));
                return;
            }
        }
        binding.deallocate();
        // Deregistered after the window that was bound to it.
        drop(self.region.take());
    }
}
