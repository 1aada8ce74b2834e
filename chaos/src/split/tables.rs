//! Fills the tables of metadata replicas that do not run, which is many times as fast as through their log.
//!
//! The state machine applies the commands to the tables of one replica, as if its last leader had led on. Then all have these tables, and each log goes
//! on behind them when its replica starts, as after a snapshot.

use super::objects::Objects;
use crate::cluster::METAS;
use anyhow::{Context, Result, bail};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;
use tenfour_metadata::server::bench::IndexGroup;

/// Commands that are applied together; the group forgets its replies after as many.
const BATCH_SIZE: usize = 4096;
/// What an object takes on the disks of all replicas, with a copy of each, and what merging the tables needs beside them, bytes.
const BYTES_PER_OBJECT: u64 = 1400;
/// What everything else takes, bytes.
const BASE_BYTES: u64 = 4 << 30;
/// How often it is said how far the work is.
const PROGRESS_STEPS: u64 = 10;
/// Which rows were changed by which entry, beside the tables: the next backup reads everything instead.
const CHANGE_LOG_DIR: &str = "changed";

/// The folder of each replica, in that of the cluster.
pub(super) fn replicas(cluster: &Path) -> Vec<PathBuf> {
    (1..=METAS).map(|number| cluster.join(format!("meta-{number}")).join("data")).collect()
}

/// Refuses what a disk has no room for, before anything is written.
pub(super) fn check_space(dir: &Path, objects: u64) -> Result<()> {
    let disk = rustix::fs::statvfs(dir).with_context(|| format!("failed to stat {}", dir.display()))?;
    let (free, needed) =
        (disk.f_bavail.saturating_mul(disk.f_frsize), objects * BYTES_PER_OBJECT + BASE_BYTES);
    if free < needed {
        let path = dir.display();
        bail!(
            "{path} has {} GiB free, but {objects} objects may need {}: lower --objects, or pass a directory on another disk with --data",
            free >> 30,
            (needed >> 30) + 1
        );
    }
    Ok(())
}

/// Stores all objects, in the folder of a cluster that was stopped. Blocks.
pub(super) fn fill(cluster: &Path, objects: &Objects) -> Result<()> {
    let mut replicas = replicas(cluster);
    let mut applied = Vec::new();
    for replica in &replicas {
        applied.push(IndexGroup::open(replica)?.applied());
    }
    // It has all that was ever acknowledged: who leads has applied it.
    let furthest =
        (0..replicas.len()).max_by_key(|at| applied.get(*at).copied()).context("there are no replicas")?;
    let first = replicas.swap_remove(furthest);

    let (mut group, started, mut stored) = (IndexGroup::open(&first)?, Instant::now(), 0);
    let (mut numbers, mut batch) = (objects.numbers().peekable(), Vec::with_capacity(BATCH_SIZE + 1));
    while let Some(number) = numbers.next() {
        batch.push(objects.put(number)?);
        stored += 1;
        if batch.len() < BATCH_SIZE && numbers.peek().is_some() {
            continue;
        }
        batch.push(objects.forget_replies(number));
        group.apply(&batch)?;
        let (before, steps) = (stored + 1 - batch.len() as u64, objects.count / PROGRESS_STEPS);
        if steps > 0 && before / steps < stored / steps {
            println!("  {stored} of {} objects after {} s", objects.count, started.elapsed().as_secs());
        }
        batch.clear();
    }
    group.checkpoint()?;
    drop(group);

    let tables = IndexGroup::tables_in(&first);
    remove(&tables.join(CHANGE_LOG_DIR))?;
    for replica in &replicas {
        let destination = IndexGroup::tables_in(replica);
        remove(&destination)?;
        copy(&tables, &destination)
            .with_context(|| format!("failed to copy the tables to {}", destination.display()))?;
    }
    Ok(())
}

fn remove(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("failed to remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let (entry, destination) = entry.map(|entry| (entry.path(), to.join(entry.file_name())))?;
        if entry.is_dir() {
            copy(&entry, &destination)?;
        } else {
            fs::copy(&entry, &destination)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insufficient_space_is_rejected() {
        let error = check_space(Path::new("/"), 1 << 50).unwrap_err().to_string();
        assert!(error.contains("--objects") && error.contains("--data"), "{error}");
    }
}
