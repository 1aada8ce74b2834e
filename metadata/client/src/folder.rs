//! Folders that a power cut does not take back.
//!
//! A folder's name is kept by the folder above it, and only a flush of that makes it durable. Without it the files inside, however often they
//! were flushed, can be gone after a power cut, and an empty place looks like a new cluster's.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// Says which folder an error is about.
pub fn of(folder: &Path) -> impl FnOnce(io::Error) -> io::Error + use<> {
    let shown = folder.display().to_string();
    move |error| io::Error::new(error.kind(), format!("{shown}: {error}"))
}

/// Creates a folder and those above it, as far as they are missing; all their names are durable when this returns. Blocks.
///
/// Folders that were there are flushed too, up to the root of their file system: who made them may have been killed before it did.
pub fn create(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder).map_err(of(folder))?;
    let mut below = folder.canonicalize().map_err(of(folder))?;
    let device = below.metadata().map_err(of(&below))?.dev();
    while let Some(above) = below.parent().map(Path::to_owned) {
        if above.metadata().map_err(of(&above))?.dev() != device {
            break;
        }
        match File::open(&above) {
            Ok(opened) => opened.sync_all().map_err(of(&above))?,
            // It is another user's, who made what is in it.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => break,
            Err(error) => return Err(of(&above)(error)),
        }
        below = above;
    }
    Ok(())
}

/// Creates a folder that only its owner may enter, whatever the modes of what is in it. One that is there becomes such a one, unless another user
/// put it into a folder that is open to all: that is an error.
pub fn create_private(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder).map_err(of(folder))?;
    // Not what a link leads to: whoever made the link can change that.
    let owner = folder.symlink_metadata().map_err(of(folder))?.uid();
    if owner != rustix::process::geteuid().as_raw() && is_open_to_all(folder).map_err(of(folder))? {
        let text = format!(
            "{} was made by another user (number {owner}): remove it, or choose another",
            folder.display()
        );
        return Err(io::Error::new(ErrorKind::PermissionDenied, text));
    }
    let private = Permissions::from_mode(0o700);
    File::open(folder).and_then(|opened| opened.set_permissions(private)).map_err(of(folder))
}

/// Whether anybody could have put it where it is.
fn is_open_to_all(folder: &Path) -> io::Result<bool> {
    let above = folder.parent().filter(|above| !above.as_os_str().is_empty()).unwrap_or(Path::new("."));
    Ok(above.metadata()?.mode() & 0o002 != 0)
}

/// Makes the names of a fjall database's keyspaces durable, before anything is put into them. Blocks.
///
/// fjall 3 does not: after a power cut it takes a keyspace whose folder is missing for a deleted one, and leaves its rows out of what it
/// recovers, without a word.
pub fn keep_keyspaces(database: &Path) -> io::Result<()> {
    File::open(database.join("keyspaces"))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{lchown, symlink};

    #[test]
    fn what_another_user_made_where_anybody_can_is_not_taken_for_ours() {
        if !rustix::process::geteuid().is_root() {
            // Nobody else can make a folder another user's.
            return;
        }
        let above = tempfile::tempdir().unwrap();
        let (ours, theirs, link) = (above.path().join("a"), above.path().join("b"), above.path().join("c"));
        create_private(&ours).unwrap();
        fs::create_dir(&theirs).unwrap();
        symlink(&ours, &link).unwrap();
        for path in [&theirs, &link] {
            lchown(path, Some(65534), None).unwrap();
            // It was put there by whoever the folder above belongs to.
            create_private(path).unwrap();
        }
        fs::set_permissions(above.path(), Permissions::from_mode(0o1777)).unwrap();
        for path in [&theirs, &link] {
            assert!(create_private(path).unwrap_err().to_string().contains("another user"), "{path:?}");
        }
        create_private(&ours).unwrap();
    }
}
