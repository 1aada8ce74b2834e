//! Detects corrupt metadata tables on any read, and records the damage in marker files that survive
//! a restart.
//!
//! fjall, the LSM storage engine, verifies every block that it reads. If a compaction hits a bad
//! block, fjall's worker thread exits, and every later commit fails with `Poisoned`. That error
//! does not give the cause, so the tables are marked as *suspect* instead of damaged. When suspect
//! tables are next opened, every row is read to check for damage.

use super::TableError;
use fjall::LsmError;
use std::fs;
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Tracks the known damage of one *generation*. A generation is a directory with a fjall database
/// that holds a metadata group's tables.
pub(super) struct DamageTracker {
    /// Marker file that describes the damage.
    damage_marker_path: PathBuf,
    /// Marker file that exists if fjall's workers stopped for an unknown reason.
    suspect_marker_path: PathBuf,
    damage_reason: OnceLock<String>,
}

impl DamageTracker {
    /// Creates the tracker for `generation_dir`, and loads any damage recorded in the marker file
    /// next to that directory.
    pub(super) fn for_generation(generation_dir: &Path) -> Self {
        let tracker = Self {
            damage_marker_path: generation_dir.with_extension("damaged"),
            suspect_marker_path: generation_dir.with_extension("doubted"),
            damage_reason: OnceLock::new(),
        };
        if let Ok(reason) = fs::read_to_string(&tracker.damage_marker_path) {
            let _ = tracker.damage_reason.set(reason);
        }
        tracker
    }

    /// Returns a description of the first damage that was found.
    pub(super) fn damage_reason(&self) -> Option<&str> {
        self.damage_reason.get().map(String::as_str)
    }

    /// Runs `read_fn`, and records any damage that it reveals. A panic counts as damage, because
    /// fjall panics on corruption that its checks miss.
    pub(super) fn read_and_detect_damage<T>(
        &self,
        read_fn: impl FnOnce() -> fjall::Result<T>,
    ) -> Result<T, TableError> {
        let reason = match catch_unwind(AssertUnwindSafe(read_fn)) {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) if !is_damage(&error) => return Err(store_error(error)),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "fjall panicked during a read".to_owned(),
        };
        self.record_damage(&reason);
        Err(TableError::Damaged(reason))
    }

    /// Records damage. Only the first reason is kept.
    pub(super) fn record_damage(&self, reason: &str) {
        self.damage_reason.get_or_init(|| {
            write_marker(&self.damage_marker_path, reason);
            reason.to_owned()
        });
    }

    /// Converts a write error to a `TableError`. If the error is `Poisoned`, also marks the tables
    /// as suspect, because its hidden cause may be corruption.
    pub(super) fn on_write_error(&self, error: fjall::Error) -> TableError {
        if matches!(error, fjall::Error::Poisoned) {
            write_marker(&self.suspect_marker_path, "");
        }
        store_error(error)
    }

    /// Converts a compaction error to a `TableError`. A compaction reads data as well as writing
    /// it, so its error may reveal damage. Any such damage is recorded.
    pub(super) fn on_compaction_error(&self, error: fjall::Error) -> TableError {
        if is_damage(&error) {
            self.record_damage(&error.to_string());
        }
        self.on_write_error(error)
    }

    /// Whether the tables must be read in full before they are trusted.
    pub(super) fn is_suspect(&self) -> bool {
        self.suspect_marker_path.exists()
    }

    /// Removes the suspect marker, after the tables have been read in full.
    pub(super) fn clear_suspect(&self) {
        remove_marker(&self.suspect_marker_path);
    }

    /// Removes both marker files. Called when the tables are removed.
    pub(super) fn remove_markers(&self) {
        remove_marker(&self.suspect_marker_path);
        remove_marker(&self.damage_marker_path);
    }
}

/// Converts a fjall error that does not indicate damage to a `TableError`.
pub(super) fn store_error(error: fjall::Error) -> TableError {
    TableError::Store(error.to_string())
}

/// Whether an error means that stored data is lost or corrupt. Such an error persists until the
/// tables are copied from another replica.
pub(super) fn is_damage(error: &fjall::Error) -> bool {
    use fjall::Error;
    let is_io_damage = |error: &io::Error| {
        matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::InvalidData
        ) || error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
    };
    match error {
        Error::Io(error) | Error::Storage(LsmError::Io(error)) => is_io_damage(error),
        Error::Poisoned
        | Error::Locked
        | Error::KeyspaceDeleted
        | Error::InvalidVersion(Some(_)) => false,
        _ => true,
    }
}

/// Writes a marker file. Best effort: if the write fails, the damage is detected again after the
/// next start.
fn write_marker(path: &Path, text: &str) {
    if let Err(error) = fs::write(path, text) {
        tracing::warn!(
            path = %path.display(),
            %error,
            "failed to write the marker file for damaged metadata tables"
        );
    }
}

fn remove_marker(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(
            path = %path.display(),
            %error,
            "failed to remove the marker file for damaged metadata tables"
        );
    }
}
