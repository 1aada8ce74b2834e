//! Crash-safe creation of directories.
//!
//! A directory's entry is durable only after its parent has been synced. Without that sync, a power
//! failure can lose the directory with all its files, even synced ones. After the restart, the
//! process would find no data and assume that the cluster is new.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// Returns a function that prefixes an I/O error with the directory's path.
pub fn add_path_context(dir: &Path) -> impl FnOnce(io::Error) -> io::Error + use<> {
    let path = dir.display().to_string();
    move |error| io::Error::new(error.kind(), format!("{path}: {error}"))
}

/// Creates a directory and any missing ancestors, and makes all their entries durable. Blocking.
///
/// Existing ancestors are synced too, up to the root of the file system, because the process that
/// created them may have crashed before syncing them.
pub fn create_durably(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir).map_err(add_path_context(dir))?;
    let mut child_dir = dir.canonicalize().map_err(add_path_context(dir))?;
    let device_id = child_dir
        .metadata()
        .map_err(add_path_context(&child_dir))?
        .dev();
    while let Some(parent) = child_dir.parent().map(Path::to_owned) {
        if parent.metadata().map_err(add_path_context(&parent))?.dev() != device_id {
            break;
        }
        match File::open(&parent) {
            Ok(file) => file.sync_all().map_err(add_path_context(&parent))?,
            // If this process cannot read the parent, the parent belongs to another user. This
            // process cannot have created entries in it, so no sync is needed.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => break,
            Err(error) => return Err(add_path_context(&parent)(error)),
        }
        child_dir = parent;
    }
    Ok(())
}

/// Creates a directory with mode 0700, or sets that mode on an existing one. Fails if the directory
/// belongs to another user and is in a world-writable directory, such as `/tmp`.
pub fn create_private(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir).map_err(add_path_context(dir))?;
    // If `dir` is a symlink, check the owner of the link itself, because the link's owner could
    // repoint it at any time.
    let owner_uid = dir.symlink_metadata().map_err(add_path_context(dir))?.uid();
    if owner_uid != rustix::process::geteuid().as_raw()
        && has_world_writable_parent(dir).map_err(add_path_context(dir))?
    {
        let message = format!(
            "{} is owned by another user (uid {owner_uid}): remove it, or choose another directory",
            dir.display()
        );
        return Err(io::Error::new(ErrorKind::PermissionDenied, message));
    }
    let permissions = Permissions::from_mode(0o700);
    File::open(dir)
        .and_then(|file| file.set_permissions(permissions))
        .map_err(add_path_context(dir))
}

/// Whether the parent of `dir` is world-writable.
fn has_world_writable_parent(dir: &Path) -> io::Result<bool> {
    let parent = dir
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    Ok(parent.metadata()?.mode() & 0o002 != 0)
}

/// Syncs the directory entries of the keyspaces in a fjall database. fjall is an embedded LSM
/// store, and keeps each keyspace (column family) in its own directory. Call this before writing to
/// the keyspaces. Blocking.
///
/// fjall 3 does not sync these entries itself. After a power failure, fjall treats a keyspace whose
/// directory is missing as deleted, and silently omits its rows from recovery.
pub fn sync_keyspaces(database_dir: &Path) -> io::Result<()> {
    File::open(database_dir.join("keyspaces"))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{lchown, symlink};

    #[test]
    fn foreign_directory_in_world_writable_parent_is_rejected() {
        if !rustix::process::geteuid().is_root() {
            // Only root can change a directory's owner.
            return;
        }
        let parent_dir = tempfile::tempdir().unwrap();
        let own_dir = parent_dir.path().join("a");
        let foreign_dir = parent_dir.path().join("b");
        let symlink_path = parent_dir.path().join("c");
        create_private(&own_dir).unwrap();
        fs::create_dir(&foreign_dir).unwrap();
        symlink(&own_dir, &symlink_path).unwrap();
        for path in [&foreign_dir, &symlink_path] {
            lchown(path, Some(65534), None).unwrap();
            // Accepted: the parent is not world-writable yet, so only its owner could have created
            // this entry.
            create_private(path).unwrap();
        }
        fs::set_permissions(parent_dir.path(), Permissions::from_mode(0o1777)).unwrap();
        for path in [&foreign_dir, &symlink_path] {
            assert!(
                create_private(path)
                    .unwrap_err()
                    .to_string()
                    .contains("another user"),
                "{path:?}"
            );
        }
        create_private(&own_dir).unwrap();
    }
}
