//! Reports the result of a metadata restore. Prints a summary, and writes a file that lists what is
//! lost, and what is newer than the restored metadata.

use crate::commands::session::{Session, outln};
use anyhow::{Context, Result};
use serde_json::json;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use tenfour_daemon::report::keys;
use tenfour_kms::master::MasterKeys;
use tenfour_metadata::restore::{ComparisonTotals, LostData, LostId, Mismatch};
use tenfour_report::units::ByteSize;

const PRINTED_LOSSES_MAX: usize = 20;

/// The file that lists the mismatches.
pub(super) struct MismatchLog {
    path: PathBuf,
    writer: BufWriter<File>,
    first_losses: Vec<String>,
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
                        first_losses: Vec::new(),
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
    pub(super) fn append(&mut self, mismatch: &Mismatch<'_>) {
        let _ = match mismatch {
            Mismatch::Lost(bucket_name, data) => {
                let line = format!("lost {}", describe(bucket_name.as_str(), data));
                let result = writeln!(self.writer, "{line}");
                if self.first_losses.len() < PRINTED_LOSSES_MAX {
                    self.first_losses.push(line);
                }
                result
            }
            Mismatch::Unreadable(stripe_id) => writeln!(self.writer, "unreadable {stripe_id}"),
            Mismatch::NewerThanBackup(stripe_id) => writeln!(self.writer, "newer {stripe_id}"),
        };
    }

    /// Adds the versions that have grown, and flushes the file.
    pub(super) fn finish(&mut self, comparison: &ComparisonTotals) -> Result<()> {
        for data in &comparison.relocations.grown_versions {
            if let Some(bucket) = comparison.config.bucket_by_id(data.bucket) {
                let _ = writeln!(
                    self.writer,
                    "longer {}",
                    describe(bucket.name.as_str(), data)
                );
            }
        }
        self.writer
            .flush()
            .with_context(|| format!("failed to write {}", self.path.display()))
    }
}

/// A key may contain any character, so it is written as a JSON string.
fn describe(bucket_name: &str, data: &LostData) -> String {
    let key = json!(data.key);
    match data.id {
        LostId::Version(id) => format!("{bucket_name} {key} version {id}"),
        LostId::Upload(id) => format!("{bucket_name} {key} upload {id}"),
    }
}

/// Prints how the shards on the disks differ from the restored metadata. `source_name` is the
/// phrase that the output uses for the metadata's source, such as "the backup".
pub(super) fn print_comparison(
    session: &Session,
    comparison: &ComparisonTotals,
    source_name: &str,
    mismatch_log: &MismatchLog,
) {
    let ComparisonTotals {
        stripe_count,
        unreadable_stripe_count: unreadable_count,
        lost_count,
        relocations,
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
    if *lost_count > 0 {
        outln!(
            session,
            "{lost_count} object versions or unfinished uploads are LOST, in whole or in part:"
        );
        for line in &mismatch_log.first_losses {
            outln!(session, "  {line}");
        }
        if *lost_count > PRINTED_LOSSES_MAX as u64 {
            outln!(
                session,
                "  and {} more",
                lost_count - PRINTED_LOSSES_MAX as u64
            );
        }
    }
    for (number, reason) in &relocations.failures {
        outln!(
            session,
            "failed to search backup {number} for objects that were rewritten since {source_name}: {reason}"
        );
    }
    if relocations.version_count > 0 {
        outln!(
            session,
            "{} object versions had been rewritten since {source_name}; their data was found through a \
             later backup",
            relocations.version_count
        );
    }
    let grown_count = relocations.grown_versions.len() as u64;
    if grown_count > 0 {
        outln!(
            session,
            "{grown_count} of them are encrypted logs that are longer than in {source_name}: they keep \
             their later appends"
        );
    }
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
    if lost_count + grown_count + newer_count > 0 {
        outln!(
            session,
            "the affected objects and stripes are listed in {}",
            mismatch_log.path.display()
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
