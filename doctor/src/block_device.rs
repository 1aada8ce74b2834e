//! Finds the block device that backs a mounted file system.

use super::root::HostRoot;
use tenfour_daemon::mounts::Mount;

/// Returns the disk and partition on which `mount` is stored, or `None` if the mount is not on a
/// single block device.
pub fn find_backing_disk(host_root: &HostRoot, mount: &Mount) -> Option<BlockDevice> {
    let partition_dir = host_root
        .path(format!("sys/dev/block/{}", mount.device_number))
        .canonicalize()
        .ok()?;
    let disk_dir = if partition_dir.join("partition").exists() {
        partition_dir.parent()?.to_owned()
    } else {
        partition_dir.clone()
    };
    let name = disk_dir.file_name()?.to_string_lossy().into_owned();
    Some(BlockDevice {
        name,
        partition_sysfs_dir: HostRoot::new(partition_dir),
        disk_sysfs_dir: HostRoot::new(disk_dir),
    })
}

/// A disk, as it appears in sysfs.
pub struct BlockDevice {
    /// The device name, such as `sda`.
    pub name: String,
    /// The sysfs directory of the mounted partition, or of the disk if the mount uses the whole
    /// disk.
    pub partition_sysfs_dir: HostRoot,
    /// The sysfs directory of the whole disk.
    pub disk_sysfs_dir: HostRoot,
}
