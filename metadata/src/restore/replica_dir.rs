//! The directories of a metadata restore. A restored replica is built in a staging directory, and
//! is then installed, that is, moved into the replica directory.
//!
//! The staging directory is normally a sibling of the replica's directory, and is installed by one
//! rename. A mount point cannot be renamed. In that case the staging directory is inside the mount
//! point, and its entries are moved up one at a time.
//!
//! The last two entries to move are the replica's identity file and then the restore's marker file
//! (`MARKER_FILE`). A directory without an identity file is not a replica, so starting the metadata
//! service during the installation changes nothing.

use super::{RestoreError, dir_error};
use crate::store::ReplicaIdentity;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// The staging directory is `<dir>.restoring`, or `<dir>/restoring` if `<dir>` is a mount point.
const STAGING_NAME: &str = "restoring";
/// The marker file, which identifies the restore that built its directory. It is written once all
/// replicas have been built.
const MARKER_FILE: &str = "restored";
/// A replica's old contents are moved aside into a directory whose name includes this prefix and a
/// timestamp.
const MOVED_ASIDE_PREFIX: &str = "before-";
/// The directory that `mkfs` creates. A mount point that holds nothing else counts as empty.
const LOST_AND_FOUND: &str = "lost+found";

/// A replica's directory, which need not exist.
pub(super) struct ReplicaDir<'a> {
    dir: &'a Path,
    is_mount_point: bool,
}

impl<'a> ReplicaDir<'a> {
    pub(super) fn new(dir: &'a Path) -> Self {
        let stat = statx(CWD, dir, AtFlags::empty(), StatxFlags::empty());
        let is_mount_root =
            |attributes: StatxAttributes| attributes.contains(StatxAttributes::MOUNT_ROOT);
        Self {
            dir,
            is_mount_point: stat.is_ok_and(|stat| is_mount_root(stat.stx_attributes)),
        }
    }

    pub(super) fn staging_dir(&self) -> PathBuf {
        match self.is_mount_point {
            true => self.dir.join(STAGING_NAME),
            false => self.dir.with_added_extension(STAGING_NAME),
        }
    }

    /// Lists the directory. In a mount point, omits `lost+found`, the staging directory and
    /// moved-aside contents.
    fn list_replica_entries(&self) -> Result<Vec<OsString>, RestoreError> {
        let mut entry_names = list_in_move_order(self.dir)?;
        if self.is_mount_point {
            let is_restore_dir = |name: &OsString| {
                name == STAGING_NAME || name.to_string_lossy().starts_with(MOVED_ASIDE_PREFIX)
            };
            entry_names.retain(|name| name != LOST_AND_FOUND && !is_restore_dir(name));
        }
        Ok(entry_names)
    }

    /// Whether the directory is missing or empty, not counting the entries that
    /// `list_replica_entries` omits.
    pub(super) fn is_vacant(&self) -> Result<bool, RestoreError> {
        Ok(self.list_replica_entries()?.is_empty())
    }

    /// Whether existing contents must be moved away before the staged replica can be installed.
    pub(super) fn has_conflicting_entries(&self) -> Result<bool, RestoreError> {
        let entry_names = self.list_replica_entries()?;
        if !self.is_mount_point {
            return Ok(!entry_names.is_empty());
        }
        // An interrupted installation may already have moved some staged entries into the mount
        // point. Those are no longer in the staging directory. So a name is a conflict only if it
        // is in both the mount point and the staging directory.
        let staged_names = list_in_move_order(&self.staging_dir())?;
        Ok(entry_names.iter().any(|name| staged_names.contains(name)))
    }

    /// Moves the existing contents aside, and returns their new path.
    pub(super) fn move_aside(&self, timestamp_s: u64) -> Result<PathBuf, RestoreError> {
        let aside_name = format!("{MOVED_ASIDE_PREFIX}{timestamp_s}");
        if !self.is_mount_point {
            let aside_path = self.dir.with_added_extension(aside_name);
            fs::rename(self.dir, &aside_path).map_err(|error| dir_error(self.dir, error))?;
            return Ok(aside_path);
        }
        let aside_path = self.dir.join(aside_name);
        fs::create_dir_all(&aside_path).map_err(|error| dir_error(&aside_path, error))?;
        move_entries(self.list_replica_entries()?, self.dir, &aside_path)?;
        Ok(aside_path)
    }

    /// Moves the staged replica into the replica's directory.
    pub(super) fn install(&self) -> Result<(), RestoreError> {
        if self.has_conflicting_entries()? {
            return Err(RestoreError::DestinationOccupied(self.dir.to_owned()));
        }
        let staging_dir = self.staging_dir();
        if self.is_mount_point {
            move_entries(list_in_move_order(&staging_dir)?, &staging_dir, self.dir)?;
            fs::remove_dir(&staging_dir).map_err(|error| dir_error(&staging_dir, error))?;
            return sync_dir(self.dir);
        }
        fs::rename(staging_dir, self.dir).map_err(|error| dir_error(self.dir, error))?;
        sync_dir(self.dir.parent().unwrap_or(self.dir))
    }
}

/// Returns the names in a directory, or an empty list if it does not exist. The list ends with the
/// identity file and then the marker file, so that `move_entries` moves them last.
fn list_in_move_order(dir: &Path) -> Result<Vec<OsString>, RestoreError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|error| dir_error(dir, error))?,
    };
    let names = entries
        .map(|entry| Ok(entry?.file_name()))
        .collect::<io::Result<Vec<_>>>();
    let mut names = names.map_err(|error| dir_error(dir, error))?;
    names.sort_by_key(|name| (name == MARKER_FILE, ReplicaIdentity::is_identity_file(name)));
    Ok(names)
}

fn move_entries(
    entry_names: Vec<OsString>,
    source_dir: &Path,
    destination_dir: &Path,
) -> Result<(), RestoreError> {
    for name in entry_names {
        fs::rename(source_dir.join(&name), destination_dir.join(&name))
            .map_err(|error| dir_error(&source_dir.join(&name), error))?;
        sync_dir(destination_dir)?;
    }
    sync_dir(source_dir)
}

pub(super) fn write_marker(dir: &Path, marker_text: &str) -> Result<(), RestoreError> {
    let result = File::create(dir.join(MARKER_FILE)).and_then(|mut file| {
        file.write_all(marker_text.as_bytes())?;
        file.sync_all()
    });
    result.map_err(|error| dir_error(dir, error))?;
    sync_dir(dir)
}

pub(super) fn read_marker(dir: &Path) -> Result<Option<String>, RestoreError> {
    match fs::read_to_string(dir.join(MARKER_FILE)) {
        Ok(marker_text) => Ok(Some(marker_text)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        Err(error) => Err(dir_error(dir, error)),
    }
}

/// Returns the marker file's modification time, in milliseconds since the Unix epoch.
pub(super) fn marker_modified_ms(dir: &Path) -> Result<u64, RestoreError> {
    let modified_result =
        fs::metadata(dir.join(MARKER_FILE)).and_then(|metadata| metadata.modified());
    let modified_at = modified_result.map_err(|error| dir_error(dir, error))?;
    Ok(modified_at
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since_epoch| since_epoch.as_millis() as u64))
}

fn sync_dir(dir: &Path) -> Result<(), RestoreError> {
    File::open(dir)
        .and_then(|file| file.sync_all())
        .map_err(|error| dir_error(dir, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates placeholder files named like a replica's.
    fn create_replica_files(dir: &Path, contents: &str) {
        fs::create_dir_all(dir.join("log")).unwrap();
        for file in ["identity", "log/db"] {
            fs::write(dir.join(file), contents).unwrap();
        }
    }

    #[test]
    fn directories_that_differ_only_in_extension_are_staged_and_moved_separately() {
        let parent_dir = tempfile::tempdir().unwrap();
        for name in ["meta.1", "meta.2"] {
            let dir = parent_dir.path().join(name);
            create_replica_files(&dir, name);
            let replica_dir = ReplicaDir::new(&dir);
            let sibling_path = |suffix: &str| parent_dir.path().join(format!("{name}.{suffix}"));
            assert_eq!(replica_dir.staging_dir(), sibling_path("restoring"));
            assert_eq!(replica_dir.move_aside(7).unwrap(), sibling_path("before-7"));
        }
    }

    #[test]
    fn replica_is_installed_into_directory_or_mount_point() {
        for is_mount_point in [false, true] {
            let parent_dir = tempfile::tempdir().unwrap();
            let dir = parent_dir.path().join("meta");
            let replica_dir = ReplicaDir {
                dir: &dir,
                is_mount_point,
            };
            create_replica_files(&dir, "old");
            fs::write(dir.join("configured-id"), "2").unwrap();
            if is_mount_point {
                fs::create_dir(dir.join(LOST_AND_FOUND)).unwrap();
            }
            create_replica_files(&replica_dir.staging_dir(), "new");
            write_marker(&replica_dir.staging_dir(), "test marker").unwrap();
            assert!(
                !replica_dir.is_vacant().unwrap() && replica_dir.has_conflicting_entries().unwrap()
            );
            assert!(matches!(
                replica_dir.install(),
                Err(RestoreError::DestinationOccupied(_))
            ));
            let aside_path = replica_dir.move_aside(7).unwrap();
            assert_eq!(
                fs::read_to_string(aside_path.join("log/db")).unwrap(),
                "old"
            );
            assert!(replica_dir.is_vacant().unwrap() && !dir.join("configured-id").exists());
            if is_mount_point {
                // Simulate an interruption after the first entry was moved.
                fs::rename(replica_dir.staging_dir().join("log"), dir.join("log")).unwrap();
            }
            replica_dir.install().unwrap();
            for file in ["identity", "log/db"] {
                assert_eq!(fs::read_to_string(dir.join(file)).unwrap(), "new");
            }
            assert_eq!(read_marker(&dir).unwrap().unwrap(), "test marker");
            assert!(
                UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
                    - marker_modified_ms(&dir).unwrap()
                    < 60_000
            );
            assert!(!replica_dir.staging_dir().exists());
        }
    }

    #[test]
    fn mount_points_are_detected() {
        assert!(ReplicaDir::new(Path::new("/proc")).is_mount_point);
        assert!(!ReplicaDir::new(tempfile::tempdir().unwrap().path()).is_mount_point);
    }
}
