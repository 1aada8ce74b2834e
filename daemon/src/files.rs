//! File system helpers: errors that include the path, free space, and atomic writes of private
//! files.

use anyhow::{Context, Result, bail};
use rustix::process::geteuid;
use std::error::Error;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, chown, fchown};
use std::path::Path;
use tempfile::NamedTempFile;

/// Adds the affected path to an error.
pub trait PathContext<T> {
    fn with_path(self, path: &Path) -> Result<T>;
}

impl<T, E: Error + Send + Sync + 'static> PathContext<T> for Result<T, E> {
    fn with_path(self, path: &Path) -> Result<T> {
        self.with_context(|| path.display().to_string())
    }
}

/// Returns the total size of the file system that holds `path`.
pub fn filesystem_size_bytes(path: &Path) -> Result<u64> {
    let stats = rustix::fs::statvfs(path).with_path(path)?;
    Ok(stats.f_blocks.saturating_mul(stats.f_frsize))
}

/// Returns the bytes available to unprivileged users on the file system that holds `path`.
pub fn free_bytes(path: &Path) -> Result<u64> {
    let stats = rustix::fs::statvfs(path).with_path(path)?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// Atomically and durably writes a file that only its owner can read. Not safe for concurrent
/// writers, because the temporary file has a fixed name.
pub fn write_private_text(path: &Path, text: &str) -> Result<()> {
    let Some(dir) = path.parent() else {
        bail!(
            "cannot write {}: the path has no parent directory",
            path.display()
        )
    };
    let error_context = || format!("failed to write {}", path.display());
    let temp_path = path.with_extension("new");
    match std::fs::remove_file(&temp_path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(error_context);
        }
        _ => {}
    }
    // Create the file exclusively (`O_EXCL`). Otherwise a symlink planted at the temporary path
    // could make this write overwrite another file or leak the contents.
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temp_path)
        .with_context(error_context)?;
    preserve_owner_if_root(&file, path).with_context(error_context)?;
    file.write_all(text.as_bytes())
        .with_context(error_context)?;
    file.sync_all().with_context(error_context)?;
    std::fs::rename(&temp_path, path).with_context(error_context)?;
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .with_context(error_context)
}

/// Like [`write_private_text`], but safe for concurrent writers. When run as root, gives the file
/// the same owner as its directory.
pub fn write_private_text_concurrently(path: &Path, text: &str) -> Result<()> {
    let error_context = || format!("failed to write {}", path.display());
    let dir = parent_dir(path);
    let mut file = NamedTempFile::new_in(dir).with_context(error_context)?;
    if geteuid().is_root() {
        let dir_metadata = dir.metadata().with_context(error_context)?;
        fchown(
            file.as_file(),
            Some(dir_metadata.uid()),
            Some(dir_metadata.gid()),
        )
        .with_context(error_context)?;
    }
    file.write_all(text.as_bytes())
        .with_context(error_context)?;
    file.as_file().sync_all().with_context(error_context)?;
    file.persist(path).with_context(error_context)?;
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .with_context(error_context)
}

/// When run as root, gives `path` the same owner as `reference_path`.
pub fn copy_owner_if_root(path: &Path, reference_path: &Path) -> Result<()> {
    if !geteuid().is_root() {
        return Ok(());
    }
    let reference_metadata = reference_path.metadata().with_path(reference_path)?;
    chown(
        path,
        Some(reference_metadata.uid()),
        Some(reference_metadata.gid()),
    )
    .with_path(path)
}

/// Returns the directory that contains `path`, or `.` for a bare file name.
pub fn parent_dir(path: &Path) -> &Path {
    path.parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// When root replaces a file, gives the new file the old one's owner, so that the cluster's service
/// user can still read it.
fn preserve_owner_if_root(file: &File, replaced_path: &Path) -> io::Result<()> {
    match replaced_path.metadata() {
        Ok(metadata) if geteuid().is_root() && metadata.uid() != 0 => {
            fchown(file, Some(metadata.uid()), Some(metadata.gid()))
        }
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
