//! Which generation of a group's tables counts, and which are left over.

use super::TableError;
use super::damage::DamageTracker;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const CURRENT: &str = "CURRENT";
const GENERATION: &str = "gen-";

/// The folder of a generation.
pub(super) fn path_of(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{GENERATION}{number}"))
}

/// The current one; `None` while nothing has begun.
pub(super) fn current(dir: &Path) -> Result<Option<u64>, TableError> {
    match fs::read_to_string(dir.join(CURRENT)) {
        Ok(text) => {
            text.trim().parse().map(Some).map_err(|_| TableError::Corrupt(format!("{CURRENT}: {text:?}")))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Makes a generation the current one, durably.
pub(super) fn set_current(dir: &Path, number: u64) -> Result<(), TableError> {
    let draft = dir.join("CURRENT.new");
    let mut file = File::create(&draft)?;
    writeln!(file, "{number}")?;
    file.sync_all()?;
    fs::rename(&draft, dir.join(CURRENT))?;
    // The folder names the generation too: one sync for both.
    File::open(dir)?.sync_all()?;
    Ok(())
}

/// The numbers of all that are there.
pub(super) fn all(dir: &Path) -> io::Result<Vec<u64>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name()));
    let names = names.collect::<io::Result<Vec<_>>>()?;
    let number = |name: &std::ffi::OsString| name.to_str()?.strip_prefix(GENERATION)?.parse().ok();
    Ok(names.iter().filter_map(number).collect())
}

/// Removes what is left of the others, which nobody reads any more.
pub(super) fn remove_all_except(dir: &Path, keep: Option<u64>) -> Result<(), TableError> {
    for number in all(dir)?.into_iter().filter(|number| Some(*number) != keep) {
        remove(dir, number)?;
    }
    Ok(())
}

/// Removes what is left of one, if there is anything.
pub(super) fn remove(dir: &Path, number: u64) -> Result<(), TableError> {
    let path = path_of(dir, number);
    DamageTracker::for_generation(&path).clear();
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// Removes a folder when it is dropped, if told so.
pub(super) struct Remover {
    pub(super) path: PathBuf,
    pub(super) damage: Arc<DamageTracker>,
    pub(super) remove: AtomicBool,
}

impl Drop for Remover {
    fn drop(&mut self) {
        if !self.remove.load(Ordering::Acquire) {
            return;
        }
        self.damage.clear();
        if let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "failed to remove an old table generation; it stays until the next start");
        }
    }
}
