//! A device's part in a grant: where the device checks accesses itself, it has to refuse the key before the memory can be used again.
//!
//! A card needs a moment for that, and nobody waits for it with a thread: what is to happen then is called when the card has said so.
//!
//! Invariant: what was given to [`Guard::end`] is called once, after the device refuses the key, whoever began to end it.

use parking_lot::Mutex;
use std::sync::Arc;

/// What happens when a device refuses a key.
pub(crate) type OnRevoked = Box<dyn FnOnce() + Send>;

/// What a device permits a peer. Dropping it ends the permission before it returns.
pub(crate) trait Permission: Send {
    /// Ends it, and calls `then` once the device refuses the key: before it returns, or when the device has said so.
    fn end(self: Box<Self>, on_revoked: OnRevoked);
}

/// A device's permission, in reach of all who may have to end it.
pub(super) struct Guard(Arc<Mutex<State>>);

enum State {
    Open(Box<dyn Permission>),
    /// The device was told to refuse the key; these wait for it.
    Revoking(Vec<OnRevoked>),
    Revoked,
}

impl Guard {
    pub(super) fn new(permission: Box<dyn Permission>) -> Self {
        Self(Arc::new(Mutex::new(State::Open(permission))))
    }

    /// Has the device refuse the key, and calls `then` when it does.
    pub(super) fn end(&self, on_revoked: OnRevoked) {
        let mut state = self.0.lock();
        match std::mem::replace(&mut *state, State::Revoked) {
            State::Open(permission) => {
                *state = State::Revoking(vec![on_revoked]);
                drop(state);
                let shared = self.0.clone();
                permission.end(Box::new(move || {
                    let ended = std::mem::replace(&mut *shared.lock(), State::Revoked);
                    if let State::Revoking(waiting) = ended {
                        waiting.into_iter().for_each(|on_revoked| on_revoked());
                    }
                }));
            }
            State::Revoking(mut waiting) => {
                waiting.push(on_revoked);
                *state = State::Revoking(waiting);
            }
            State::Revoked => {
                drop(state);
                on_revoked();
            }
        }
    }

    #[cfg(feature = "verbs")]
    pub(super) fn share(&self) -> Self {
        Self(self.0.clone())
    }

    /// Whether nobody has begun to end it.
    #[cfg(feature = "verbs")]
    pub(super) fn is_open(&self) -> bool {
        self.0.try_lock().is_some_and(|state| matches!(*state, State::Open(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};

    /// A device that refuses a key when it is told that it has.
    struct SlowDevice(Arc<Mutex<Option<OnRevoked>>>);

    impl Permission for SlowDevice {
        fn end(self: Box<Self>, on_revoked: OnRevoked) {
            *self.0.lock() = Some(on_revoked);
        }
    }

    #[test]
    fn each_revoker_is_notified_once() {
        let (device, calls) = (Arc::new(Mutex::new(None)), Arc::new(AtomicU32::new(0)));
        let guard = Guard::new(Box::new(SlowDevice(device.clone())));
        let revoke = || {
            let calls = calls.clone();
            guard.end(Box::new(move || _ = calls.fetch_add(1, Ordering::Relaxed)));
            device.lock().is_some()
        };
        assert!(revoke() && revoke());
        assert_eq!(calls.load(Ordering::Relaxed), 0, "the device has not confirmed yet");
        let confirm: OnRevoked = device.lock().take().unwrap();
        confirm();
        assert_eq!(calls.load(Ordering::Relaxed), 2);
        assert!(!revoke(), "the key must not be revoked twice");
        assert_eq!(calls.load(Ordering::Relaxed), 3);
    }
}
