//! Releases large ranges of memory off the calling thread. Deregistering and unmapping take time in
//! proportion to the size, and the last reference often drops on an event loop, or under the lock
//! of a completion queue.

/// Smaller ranges take at most a few milliseconds.
const BACKGROUND_BYTES_MIN: usize = 64 << 20;
pub(crate) const RELEASE_THREAD_NAME: &str = "rdma-release";

/// Drops `resources`, which cover `bytes` bytes. If that is much, a new thread drops them.
pub(crate) fn release(resources: impl Send + 'static, bytes: usize) {
    if bytes >= BACKGROUND_BYTES_MIN {
        let thread = std::thread::Builder::new().name(RELEASE_THREAD_NAME.to_owned());
        // If the thread cannot be started, the closure is dropped here, and the resources with it.
        let _ = thread.spawn(move || drop(resources));
    }
}
