//! The lock that sled holds on its file.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};
use tenfour_types::Scaled;

/// Who had the store last lets go of it within this: threads of sled outlive its last handle, and a process that was killed takes a while to end.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Waits for sled's lock, which sled itself only tries. Who holds it for longer is told by sled.
pub(super) fn wait_until_free(file: &Path) {
    let until = Instant::now() + RELEASE_TIMEOUT.scaled();
    let is_held =
        || File::open(file).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)));
    while is_held() && Instant::now() < until {
        sleep(POLL_INTERVAL);
    }
}
