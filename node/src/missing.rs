//! Waits for disks that are missing at startup. After a power cut, a node may start before its
//! disks are mounted.

use crate::config::DiskConfig;
use crate::store::SUPERBLOCK_FILE_NAME;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Resolves when any of these disks is present.
pub async fn wait_for_any_disk(disk_configs: &[DiskConfig]) {
    while !is_any_disk_present(disk_configs.to_vec()).await {
        sleep(POLL_INTERVAL.scaled()).await;
    }
}

/// Returns whether any of these disks has a superblock. Writes nothing, since the directory may be
/// a mount point whose disk is about to be mounted.
async fn is_any_disk_present(disk_configs: Vec<DiskConfig>) -> bool {
    let is_present = |disk_config: &DiskConfig| disk_config.dir.join(SUPERBLOCK_FILE_NAME).exists();
    tokio::task::spawn_blocking(move || disk_configs.iter().any(is_present))
        .await
        .unwrap_or(false)
}

/// Returns whether an error means that the disk is absent: the directory does not exist, or is an
/// empty, write-protected mount point.
pub(crate) fn is_missing_disk_error(disk_config: &DiskConfig, error: &io::Error) -> bool {
    match error.kind() {
        ErrorKind::NotFound => true,
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
            matches!(
                disk_config.dir.join(SUPERBLOCK_FILE_NAME).try_exists(),
                Ok(false)
            )
        }
        _ => false,
    }
}
