//! Tracks the current generation of a metadata group's tables, and removes old generations. A
//! generation is a directory with one fjall (LSM) database. Each installed Raft snapshot starts a
//! new generation.

use super::TableError;
use super::damage::DamageTracker;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const CURRENT_FILE: &str = "CURRENT";
const GENERATION_PREFIX: &str = "gen-";

pub(super) fn generation_path(store_dir: &Path, generation_number: u64) -> PathBuf {
    store_dir.join(format!("{GENERATION_PREFIX}{generation_number}"))
}

/// Returns the current generation's number, or `None` for a new store.
pub(super) fn read_current(store_dir: &Path) -> Result<Option<u64>, TableError> {
    match fs::read_to_string(store_dir.join(CURRENT_FILE)) {
        Ok(text) => text.trim().parse().map(Some).map_err(|_| {
            TableError::Corrupt(format!(
                "the file {CURRENT_FILE} holds {text:?}, but must hold the generation number of \
                 the current metadata tables"
            ))
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Makes a generation the current one, durably.
pub(super) fn set_current(store_dir: &Path, generation_number: u64) -> Result<(), TableError> {
    let temp_path = store_dir.join("CURRENT.new");
    let mut file = File::create(&temp_path)?;
    writeln!(file, "{generation_number}")?;
    file.sync_all()?;
    fs::rename(&temp_path, store_dir.join(CURRENT_FILE))?;
    // One sync of `store_dir` makes both the rename and the creation of the generation's directory
    // durable.
    File::open(store_dir)?.sync_all()?;
    Ok(())
}

/// Returns the numbers of the generations on disk.
pub(super) fn list(store_dir: &Path) -> io::Result<Vec<u64>> {
    let names = fs::read_dir(store_dir)?.map(|entry| Ok(entry?.file_name()));
    let names = names.collect::<io::Result<Vec<_>>>()?;
    let parse_number =
        |name: &std::ffi::OsString| name.to_str()?.strip_prefix(GENERATION_PREFIX)?.parse().ok();
    Ok(names.iter().filter_map(parse_number).collect())
}

/// Removes all generations except `number_to_keep`. The removed ones must have no readers.
pub(super) fn remove_all_except(
    store_dir: &Path,
    number_to_keep: Option<u64>,
) -> Result<(), TableError> {
    for generation_number in list(store_dir)?
        .into_iter()
        .filter(|number| Some(*number) != number_to_keep)
    {
        remove(store_dir, generation_number)?;
    }
    Ok(())
}

/// Removes a generation's directory and its damage marker files, if they exist.
pub(super) fn remove(store_dir: &Path, generation_number: u64) -> Result<(), TableError> {
    let path = generation_path(store_dir, generation_number);
    DamageTracker::for_generation(&path).remove_markers();
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// Removes a generation's directory and its damage marker files on drop, if `should_remove` is set.
pub(super) struct DirRemover {
    pub(super) path: PathBuf,
    pub(super) damage_tracker: Arc<DamageTracker>,
    pub(super) should_remove: AtomicBool,
}

impl Drop for DirRemover {
    fn drop(&mut self) {
        if !self.should_remove.load(Ordering::Acquire) {
            return;
        }
        self.damage_tracker.remove_markers();
        if let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::warn!(
                path = %self.path.display(),
                %error,
                "failed to remove an obsolete copy of the metadata tables; it stays on disk until the next restart"
            );
        }
    }
}
