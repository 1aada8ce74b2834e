//! Helpers to damage a disk's shard index, and to wait while the disk rebuilds it.

use crate::support::TestStore;
use fjall::{Database, KeyspaceCreateOptions};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tenfour_types::shard_service::ShardError;

/// Long enough to rebuild a damaged index on any machine.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(60);

/// Retries `operation` until the disk stops returning `Overloaded`.
pub fn retry_while_overloaded<T>(
    mut operation: impl FnMut() -> Result<T, ShardError>,
) -> Result<T, ShardError> {
    let started_at = Instant::now();
    loop {
        match operation() {
            Err(ShardError::Overloaded) => {
                assert!(
                    started_at.elapsed() < REBUILD_TIMEOUT,
                    "the disk still returned Overloaded after the index rebuild timeout"
                );
            }
            result => return result,
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Like `retry_while_overloaded`, but also retries until `operation` runs with no index rebuild in
/// progress. During a rebuild, reads of deleted shards may still succeed.
pub fn retry_until_rebuilt<T>(
    disk_store: &TestStore,
    mut operation: impl FnMut() -> Result<T, ShardError>,
) -> Result<T, ShardError> {
    retry_while_overloaded(|| {
        let is_rebuild_over =
            || disk_store.is_poisoned() || disk_store.rebuild_progress().is_none();
        let result = if is_rebuild_over() {
            operation()
        } else {
            Err(ShardError::Overloaded)
        };
        if is_rebuild_over() {
            result
        } else {
            Err(ShardError::Overloaded)
        }
    })
}

/// Flushes the index's memtables to table files, as would happen under load. The index is stored in
/// fjall, an LSM tree. Fails if the index is already damaged.
pub fn flush_memtables(index_dir: &Path, keyspace_names: &[&str]) -> Result<(), fjall::Error> {
    let database = Database::builder(index_dir).open()?;
    for name in keyspace_names {
        let keyspace = database.keyspace(name, KeyspaceCreateOptions::default)?;
        keyspace.rotate_memtable_and_wait()?;
    }
    Ok(())
}

/// Lists the files under `dir` recursively.
pub fn list_files(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            paths.extend(list_files(&path));
        } else {
            paths.push(path);
        }
    }
    paths.sort();
    paths
}

/// Inverts up to 16 bytes at `offset`.
pub fn flip_bytes(path: &Path, offset: u64) {
    flip_bytes_of_file(
        &File::options().read(true).write(true).open(path).unwrap(),
        offset,
    );
}

pub fn flip_bytes_of_file(file: &File, offset: u64) {
    let mut bytes = vec![0; 16.min(file.metadata().unwrap().len() - offset) as usize];
    file.read_exact_at(&mut bytes, offset).unwrap();
    bytes.iter_mut().for_each(|byte| *byte ^= 0xff);
    file.write_all_at(&bytes, offset).unwrap();
}
