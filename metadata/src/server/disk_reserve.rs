//! Keeps a replica running, and serving reads, when its file system fills up.
//!
//! New objects are rejected while some space is still free ([`DiskSpace::is_full`]). Other programs
//! can use up that space too. So the replica also keeps a *reserve*: empty files with allocated
//! blocks, which it deletes one at a time when nothing else is left. Even a restart writes to the log.

use super::ReplicaCore;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::links::DiskSpace;
use tenfour_types::Scaled;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RESERVE_FILE_COUNT: u64 = 4;
const RESERVE_FILE_BYTES_MAX: u64 = 16 << 20;

fn disk_space(dir: &Path) -> DiskSpace {
    statvfs(dir).map_or(DiskSpace::default(), |stats| DiskSpace {
        free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
        capacity_bytes: stats.f_blocks.saturating_mul(stats.f_frsize),
    })
}

fn reserve_file_bytes(space: DiskSpace) -> u64 {
    (space.headroom_bytes() / RESERVE_FILE_COUNT).min(RESERVE_FILE_BYTES_MAX)
}

fn reserve_paths(dir: &Path) -> impl Iterator<Item = PathBuf> {
    (1..=RESERVE_FILE_COUNT).map(move |number| dir.join(format!("reserve-{number}")))
}

fn is_exhausted(space: DiskSpace) -> bool {
    space.free_bytes < reserve_file_bytes(space) / 2
}

/// Deletes one reserve file if almost no space is left. Blocks.
pub(super) fn release_if_exhausted(dir: &Path) {
    if is_exhausted(disk_space(dir)) && reserve_paths(dir).any(|path| fs::remove_file(path).is_ok())
    {
        tracing::warn!(
            dir = %dir.display(),
            "the metadata replica's disk is full; using reserved space. Free space on this disk"
        );
    }
}

/// Allocates the reserve. The files stay empty, so that a copy of the directory does not grow.
fn allocate(dir: &Path, file_bytes: u64) -> io::Result<()> {
    for path in reserve_paths(dir) {
        let file = File::options().create(true).append(true).open(path)?;
        fallocate(&file, FallocateFlags::KEEP_SIZE, 0, file_bytes)?;
    }
    Ok(())
}

/// Publishes the free space, and releases or restores the reserve as it changes.
pub(super) async fn monitor_disk_space(core: Arc<ReplicaCore>, dir: PathBuf) {
    let mut is_allocated = false;
    loop {
        let space = disk_space(&dir);
        core.peer_links.reachability.set_disk_space(space);
        let dir = dir.clone();
        if is_exhausted(space) {
            is_allocated = false;
            let _ = tokio::task::spawn_blocking(move || release_if_exhausted(&dir)).await;
        } else if !is_allocated && space.free_bytes > 3 * space.headroom_bytes() {
            is_allocated = true;
            let task =
                tokio::task::spawn_blocking(move || allocate(&dir, reserve_file_bytes(space)));
            if let Ok(Err(error)) = task.await {
                tracing::warn!(%error, "failed to reserve space on the metadata replica's disk");
            }
        }
        tokio::time::sleep(POLL_INTERVAL.scaled()).await;
    }
}
