//! Disks that are missing when their node starts and may come yet: after a power cut a node can be up before its disks are mounted.

use crate::config::TargetConfig;
use crate::store::SUPERBLOCK;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Resolves when the disk of one of these targets is there.
pub async fn wait_for_any_disk(targets: &[TargetConfig]) {
    while !is_any_present(targets.to_vec()).await {
        sleep(POLL_INTERVAL.scaled()).await;
    }
}

/// Looks without writing anything: the folder may be a mount point that is about to be hidden.
async fn is_any_present(targets: Vec<TargetConfig>) -> bool {
    let is_present = |target: &TargetConfig| target.dir.join(SUPERBLOCK).exists();
    tokio::task::spawn_blocking(move || targets.iter().any(is_present)).await.unwrap_or(false)
}

/// Whether a disk is not there: there is no folder, or there is a bare mount point that is kept from being written to.
pub(crate) fn is_missing(target: &TargetConfig, error: &io::Error) -> bool {
    match error.kind() {
        ErrorKind::NotFound => true,
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
            matches!(target.dir.join(SUPERBLOCK).try_exists(), Ok(false))
        }
        _ => false,
    }
}
