//! Waits until sled's database file is no longer locked by a previous owner.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};
use tenfour_types::Scaled;

/// Time allowed for the previous owner to release the lock. Release is not immediate: sled's
/// background threads hold the lock after its last handle is dropped, and a killed process takes a
/// while to exit.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Waits until the file lock is free, because sled does not retry if the file is locked. If the
/// lock is still held after the timeout, this function returns anyway, and sled then reports the
/// error.
pub(super) fn wait_until_unlocked(path: &Path) {
    let deadline = Instant::now() + RELEASE_TIMEOUT.scaled();
    let is_locked = || {
        File::open(path).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    };
    while is_locked() && Instant::now() < deadline {
        sleep(POLL_INTERVAL);
    }
}
