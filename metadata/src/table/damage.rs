//! Tables whose bytes on the disk are not what was written: noticed wherever they are read, and noted beside them, so that the next start knows.
//!
//! fjall checks every block that it reads. When a compaction meets a bad one, its worker ends and every later commit fails, without the cause: then
//! the next start reads the tables as a whole before it trusts them.

use super::TableError;
use fjall::LsmError;
use std::fs;
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// What is known of the damage of one generation of tables.
pub(super) struct DamageTracker {
    /// Says what was found.
    found: PathBuf,
    /// Is there when something unknown ended fjall's workers.
    suspect_marker: PathBuf,
    reason: OnceLock<String>,
}

impl DamageTracker {
    /// As it was noted beside the folder of the generation.
    pub(super) fn for_generation(generation: &Path) -> Self {
        let this = Self {
            found: generation.with_extension("damaged"),
            suspect_marker: generation.with_extension("doubted"),
            reason: OnceLock::new(),
        };
        if let Ok(reason) = fs::read_to_string(&this.found) {
            let _ = this.reason.set(reason);
        }
        this
    }

    /// What was found first.
    pub(super) fn reason(&self) -> Option<&str> {
        self.reason.get().map(String::as_str)
    }

    /// Reads, and notes what that says of the tables. fjall trusts what it has checked, and panics where that was not all.
    pub(super) fn guard_read<T>(&self, read: impl FnOnce() -> fjall::Result<T>) -> Result<T, TableError> {
        let reason = match catch_unwind(AssertUnwindSafe(read)) {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) if !is_damage(&error) => return Err(failed(error)),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "panicked while reading them".to_owned(),
        };
        self.found(&reason);
        Err(TableError::Damaged(reason))
    }

    /// Notes what is wrong with the tables, unless something is noted.
    pub(super) fn found(&self, reason: &str) {
        self.reason.get_or_init(|| {
            write_marker(&self.found, reason);
            reason.to_owned()
        });
    }

    /// What a failed write means: when fjall had given up before, it does not say why.
    pub(super) fn write_failed(&self, error: fjall::Error) -> TableError {
        if matches!(error, fjall::Error::Poisoned) {
            write_marker(&self.suspect_marker, "");
        }
        failed(error)
    }

    /// What a failed merge means: it reads what is there, and writes.
    pub(super) fn merge_failed(&self, error: fjall::Error) -> TableError {
        if is_damage(&error) {
            self.found(&error.to_string());
        }
        self.write_failed(error)
    }

    /// Whether the tables are to be read as a whole before they are trusted.
    pub(super) fn is_suspect(&self) -> bool {
        self.suspect_marker.exists()
    }

    /// They were.
    pub(super) fn clear_suspect(&self) {
        remove(&self.suspect_marker);
    }

    /// Forgets it, with the tables.
    pub(super) fn clear(&self) {
        remove(&self.suspect_marker);
        remove(&self.found);
    }
}

/// Any other failure.
pub(super) fn failed(error: fjall::Error) -> TableError {
    TableError::Store(error.to_string())
}

/// Whether an error says that the disk does not give back what was written to it: another copy helps, and trying again does not.
pub(super) fn is_damage(error: &fjall::Error) -> bool {
    use fjall::Error;
    let is_io_damage = |error: &io::Error| {
        matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::InvalidData)
            || error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
    };
    match error {
        Error::Io(error) | Error::Storage(LsmError::Io(error)) => is_io_damage(error),
        Error::Poisoned | Error::Locked | Error::KeyspaceDeleted | Error::InvalidVersion(Some(_)) => false,
        _ => true,
    }
}

/// Best effort: where nothing can be written, the next start finds it again.
fn write_marker(path: &Path, text: &str) {
    if let Err(error) = fs::write(path, text) {
        tracing::warn!(path = %path.display(), %error, "failed to write the marker for damaged tables");
    }
}

fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "failed to remove the marker for damaged tables");
    }
}
