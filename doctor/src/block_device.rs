//! Finds the disk below a mounted file system.

use super::root::Root;
use tenfour_daemon::mounts::Mount;

/// The disk below a mounted file system, and the part of it that is mounted; `None` where no single disk is.
pub fn disk_of(root: &Root, mount: &Mount) -> Option<BlockDevice> {
    let part = root.path(format!("sys/dev/block/{}", mount.device)).canonicalize().ok()?;
    let whole = if part.join("partition").exists() { part.parent()?.to_owned() } else { part.clone() };
    let name = whole.file_name()?.to_string_lossy().into_owned();
    Some(BlockDevice { name, part: Root::new(part), whole: Root::new(whole) })
}

/// A disk in `/sys`.
pub struct BlockDevice {
    /// Such as `sda`.
    pub name: String,
    /// The folder of what is mounted.
    pub part: Root,
    /// That of the whole disk.
    pub whole: Root,
}
