//! Revokes a peer's memory access by invalidating its rkey on the RDMA device. On `verbs`
//! connections, this must happen before the memory is reused.
//!
//! Invalidation takes time, so revocation is asynchronous. A callback runs when the device confirms
//! the invalidation.
//!
//! Invariant: if several callers revoke the same rkey, each caller's callback is called exactly
//! once, after the rkey is invalidated.

use parking_lot::Mutex;
use std::sync::Arc;

/// Called once the rkey has been invalidated.
pub(crate) type RevocationCallback = Box<dyn FnOnce() + Send>;

/// A peer's right to access memory, as enforced by the RDMA device. Dropping a permission without
/// calling `revoke` also revokes it, and blocks until the rkey is invalid.
pub(crate) trait DevicePermission: Send {
    /// Revokes the permission, and calls `on_revoked` once the rkey has been invalidated. The
    /// callback may run before this method returns.
    fn revoke(self: Box<Self>, on_revoked: RevocationCallback);
}

/// A shared handle through which a `DevicePermission` can be revoked.
pub(super) struct RevocationHandle(Arc<Mutex<State>>);

enum State {
    Active(Box<dyn DevicePermission>),
    /// Revocation is in progress; these callbacks are waiting for it.
    Revoking(Vec<RevocationCallback>),
    Revoked,
}

impl RevocationHandle {
    pub(super) fn new(permission: Box<dyn DevicePermission>) -> Self {
        Self(Arc::new(Mutex::new(State::Active(permission))))
    }

    /// Revokes the rkey on the device, and calls `on_revoked` once the rkey is invalid.
    pub(super) fn revoke(&self, on_revoked: RevocationCallback) {
        let mut state = self.0.lock();
        match std::mem::replace(&mut *state, State::Revoked) {
            State::Active(permission) => {
                *state = State::Revoking(vec![on_revoked]);
                drop(state);
                let shared_state = self.0.clone();
                permission.revoke(Box::new(move || {
                    let previous_state =
                        std::mem::replace(&mut *shared_state.lock(), State::Revoked);
                    if let State::Revoking(callbacks) = previous_state {
                        callbacks.into_iter().for_each(|on_revoked| on_revoked());
                    }
                }));
            }
            State::Revoking(mut callbacks) => {
                callbacks.push(on_revoked);
                *state = State::Revoking(callbacks);
            }
            State::Revoked => {
                drop(state);
                on_revoked();
            }
        }
    }

    pub(super) fn clone_handle(&self) -> Self {
        Self(self.0.clone())
    }

    /// Whether the permission is still in force, with no revocation started. Does not wait for the
    /// lock, and returns false if another thread holds it.
    pub(super) fn is_active(&self) -> bool {
        self.0
            .try_lock()
            .is_some_and(|state| matches!(*state, State::Active(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};

    /// A mock permission whose revocation completes only when the test runs the stored callback.
    struct DeferredPermission(Arc<Mutex<Option<RevocationCallback>>>);

    impl DevicePermission for DeferredPermission {
        fn revoke(self: Box<Self>, on_revoked: RevocationCallback) {
            *self.0.lock() = Some(on_revoked);
        }
    }

    #[test]
    fn each_revocation_callback_runs_once() {
        let pending_callback = Arc::new(Mutex::new(None));
        let call_count = Arc::new(AtomicU32::new(0));
        let handle = RevocationHandle::new(Box::new(DeferredPermission(pending_callback.clone())));
        let revoke_and_check_pending = || {
            let call_count = call_count.clone();
            handle.revoke(Box::new(move || {
                _ = call_count.fetch_add(1, Ordering::Relaxed);
            }));
            pending_callback.lock().is_some()
        };
        assert!(revoke_and_check_pending() && revoke_and_check_pending());
        assert_eq!(
            call_count.load(Ordering::Relaxed),
            0,
            "no callback may run before the device confirms the revocation"
        );
        let confirm_revocation: RevocationCallback = pending_callback.lock().take().unwrap();
        confirm_revocation();
        assert_eq!(call_count.load(Ordering::Relaxed), 2);
        assert!(
            !revoke_and_check_pending(),
            "the key must not be revoked twice"
        );
        assert_eq!(call_count.load(Ordering::Relaxed), 3);
    }
}
