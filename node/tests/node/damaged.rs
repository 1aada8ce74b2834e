//! Damage in an index, and patience with a target that mends it.

use crate::support::TestTarget;
use fjall::{Database, KeyspaceCreateOptions};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tenfour_types::shard_service::ShardError;

/// A damaged index is rebuilt within this, on any machine.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(60);

/// Asks until the target no longer says that it is to be asked later.
pub fn retry_while_busy<T>(mut operation: impl FnMut() -> Result<T, ShardError>) -> Result<T, ShardError> {
    let started = Instant::now();
    loop {
        match operation() {
            Err(ShardError::Overloaded) => {
                assert!(started.elapsed() < REBUILD_TIMEOUT, "the target stayed busy")
            }
            response => return response,
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// The same, of a target that knows all that it holds when it answers: until then it may give what was deleted.
pub fn after_rebuild<T>(
    target: &TestTarget,
    mut operation: impl FnMut() -> Result<T, ShardError>,
) -> Result<T, ShardError> {
    retry_while_busy(|| {
        let is_complete = || target.is_poisoned() || target.rebuild_progress().is_none();
        let response = if is_complete() { operation() } else { Err(ShardError::Overloaded) };
        if is_complete() { response } else { Err(ShardError::Overloaded) }
    })
}

/// Writes what fjall has in memory to its tables, as it does with much more of it; an error where they are damaged already.
pub fn flush(index: &Path, keyspaces: &[&str]) -> Result<(), fjall::Error> {
    let database = Database::builder(index).open()?;
    for name in keyspaces {
        let keyspace = database.keyspace(name, KeyspaceCreateOptions::default)?;
        keyspace.rotate_memtable_and_wait()?;
    }
    Ok(())
}

/// All files in a folder and those in it.
pub fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

/// Flips 16 bytes, or as many as there are.
pub fn flip(path: &Path, at: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut bytes = vec![0; 16.min(file.metadata().unwrap().len() - at) as usize];
    file.read_exact_at(&mut bytes, at).unwrap();
    bytes.iter_mut().for_each(|byte| *byte ^= 0xff);
    file.write_all_at(&bytes, at).unwrap();
}
