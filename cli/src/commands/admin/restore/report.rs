//! Reports the result of a metadata restore. Prints a summary, and writes a file that lists each
//! stripe whose shards on the disks do not match the restored metadata.

use crate::commands::session::{Session, outln};
use anyhow::{Context, Result};
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use tenfour_daemon::report::keys;
use tenfour_kms::master::MasterKeys;
use tenfour_metadata::restore::{ComparisonTotals, StripeMismatch};
use tenfour_report::units::ByteSize;

/// The file that lists mismatched stripes.
pub(super) struct MismatchLog {
    path: PathBuf,
    writer: BufWriter<File>,
}

impl MismatchLog {
    /// Creates the file at `path`. If that fails, for example because its directory belongs to
    /// another user, creates the file in the temporary directory.
    pub(super) fn create(path: &Path) -> Result<Self> {
        let file_name = path.file_name().unwrap_or_default();
        let candidate_paths = [path.to_owned(), std::env::temp_dir().join(file_name)];
        let mut last_error = None;
        for path in candidate_paths {
            match File::create(&path) {
                Ok(file) => {
                    return Ok(Self {
                        path,
                        writer: BufWriter::new(file),
                    });
                }
                Err(error) => last_error = Some(error),
            }
        }
        last_error
            .map_or_else(|| Err(std::io::ErrorKind::NotFound.into()), Err)
            .with_context(|| format!("failed to write {}", path.display()))
    }

    /// Appends a line for `mismatch`. A write error does not stop the restore. If the error
    /// persists, `finish` reports it.
    pub(super) fn append(&mut self, mismatch: &StripeMismatch) {
        let _ = match mismatch {
            StripeMismatch::Unreadable(stripe_id) => {
                writeln!(self.writer, "unreadable {stripe_id}")
            }
            StripeMismatch::NewerThanBackup(stripe_id) => {
                writeln!(self.writer, "newer {stripe_id}")
            }
        };
    }

    /// Flushes the file and returns its path.
    pub(super) fn finish(mut self) -> Result<PathBuf> {
        self.writer
            .flush()
            .context("failed to write the list of mismatched stripes")?;
        Ok(self.path)
    }
}

/// Prints how the shards on the disks differ from the restored metadata. `source_name` is the
/// phrase that the output uses for the metadata's source, such as "the backup".
pub(super) fn print_comparison(
    session: &Session,
    comparison: &ComparisonTotals,
    source_name: &str,
    mismatch_log_path: &Path,
) {
    let ComparisonTotals {
        stripe_count,
        unreadable_stripe_count: unreadable_count,
        moved_shard_count,
        newer_stripe_count: newer_count,
        newer_stripe_bytes,
        ..
    } = comparison;
    outln!(
        session,
        "the metadata references {stripe_count} stripes; {unreadable_count} of them cannot be read from \
         these disks"
    );
    if *moved_shard_count > 0 {
        outln!(
            session,
            "{moved_shard_count} shards had moved to other disks since {source_name}; their new \
             locations were found"
        );
    }
    if *newer_count > 0 {
        outln!(
            session,
            "{newer_count} stripes (at most {}) were written after {source_name}, and belong to no known \
             object. They stay on the disks, and garbage collection is suspended, until you run \
             `tenfour admin collect resume`",
            ByteSize(*newer_stripe_bytes)
        );
    }
    if unreadable_count + newer_count > 0 {
        outln!(
            session,
            "the ids of the affected stripes are in {}",
            mismatch_log_path.display()
        );
    }
}

/// Prints whether the encryption keys were restored, and whether `master_keys` can decrypt them.
pub(super) fn print_key_status(
    session: &Session,
    comparison: &ComparisonTotals,
    master_keys: Option<&MasterKeys>,
) {
    if let Some(key_status) = keys::describe_restored_keys(&comparison.config, master_keys) {
        outln!(session, "{key_status}");
    }
}
