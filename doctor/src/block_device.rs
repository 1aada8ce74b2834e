//! Finds the block device that backs a mounted file system.

use super::root::HostRoot;
use tenfour_daemon::mounts::Mount;

/// Returns the disk and partition that back `mount`, or `None` if it is not backed by a single
/// disk.
pub fn backing_disk(root: &HostRoot, mount: &Mount) -> Option<BlockDevice> {
    let partition = root
        .path(format!("sys/dev/block/{}", mount.device))
        .canonicalize()
        .ok()?;
    let device = if partition.join("partition").exists() {
        partition.parent()?.to_owned()
    } else {
        partition.clone()
    };
    let name = device.file_name()?.to_string_lossy().into_owned();
    Some(BlockDevice {
        name,
        partition: HostRoot::new(partition),
        device: HostRoot::new(device),
    })
}

/// A disk in `/sys`.
pub struct BlockDevice {
    /// The device name, such as `sda`.
    pub name: String,
    /// The sysfs directory of the mounted partition.
    pub partition: HostRoot,
    /// The sysfs directory of the whole disk.
    pub device: HostRoot,
}
