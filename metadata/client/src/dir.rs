//! Folders that a power cut does not take back.
//!
//! A folder's name is kept by the folder above it, and only a flush of that makes it durable. Without it the files inside, however often they
//! were flushed, can be gone after a power cut, and an empty place looks like a new cluster's.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// Says which folder an error is about.
pub fn with_path(dir: &Path) -> impl FnOnce(io::Error) -> io::Error + use<> {
    let path = dir.display().to_string();
    move |error| io::Error::new(error.kind(), format!("{path}: {error}"))
}

/// Creates a folder and those above it, as far as they are missing; all their names are durable when this returns. Blocks.
///
/// Folders that were there are flushed too, up to the root of their file system: who made them may have been killed before it did.
pub fn create(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir).map_err(with_path(dir))?;
    let mut below = dir.canonicalize().map_err(with_path(dir))?;
    let device = below.metadata().map_err(with_path(&below))?.dev();
    while let Some(parent) = below.parent().map(Path::to_owned) {
        if parent.metadata().map_err(with_path(&parent))?.dev() != device {
            break;
        }
        match File::open(&parent) {
            Ok(opened) => opened.sync_all().map_err(with_path(&parent))?,
            // It is another user's, who made what is in it.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => break,
            Err(error) => return Err(with_path(&parent)(error)),
        }
        below = parent;
    }
    Ok(())
}

/// Creates a folder that only its owner may enter, whatever the modes of what is in it. One that is there becomes such a one, unless another user
/// put it into a folder that is open to all: that is an error.
pub fn create_private(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir).map_err(with_path(dir))?;
    // Not what a link leads to: whoever made the link can change that.
    let owner = dir.symlink_metadata().map_err(with_path(dir))?.uid();
    if owner != rustix::process::geteuid().as_raw()
        && is_in_world_writable_dir(dir).map_err(with_path(dir))?
    {
        let text = format!(
            "{} is owned by another user (uid {owner}): remove it, or choose another directory",
            dir.display()
        );
        return Err(io::Error::new(ErrorKind::PermissionDenied, text));
    }
    let private = Permissions::from_mode(0o700);
    File::open(dir).and_then(|opened| opened.set_permissions(private)).map_err(with_path(dir))
}

/// Whether anybody could have put it where it is.
fn is_in_world_writable_dir(dir: &Path) -> io::Result<bool> {
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    Ok(parent.metadata()?.mode() & 0o002 != 0)
}

/// Makes the names of a fjall database's keyspaces durable, before anything is put into them. Blocks.
///
/// fjall 3 does not: after a power cut it takes a keyspace whose folder is missing for a deleted one, and leaves its rows out of what it
/// recovers, without a word.
pub fn sync_keyspaces(database: &Path) -> io::Result<()> {
    File::open(database.join("keyspaces"))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{lchown, symlink};

    #[test]
    fn foreign_directory_in_world_writable_parent_is_rejected() {
        if !rustix::process::geteuid().is_root() {
            // Nobody else can make a folder another user's.
            return;
        }
        let parent = tempfile::tempdir().unwrap();
        let (ours, theirs, link) =
            (parent.path().join("a"), parent.path().join("b"), parent.path().join("c"));
        create_private(&ours).unwrap();
        fs::create_dir(&theirs).unwrap();
        symlink(&ours, &link).unwrap();
        for path in [&theirs, &link] {
            lchown(path, Some(65534), None).unwrap();
            // It was put there by whoever the folder above belongs to.
            create_private(path).unwrap();
        }
        fs::set_permissions(parent.path(), Permissions::from_mode(0o1777)).unwrap();
        for path in [&theirs, &link] {
            assert!(create_private(path).unwrap_err().to_string().contains("another user"), "{path:?}");
        }
        create_private(&ours).unwrap();
    }
}
