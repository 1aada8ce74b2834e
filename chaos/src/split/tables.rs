//! Fills the tables of stopped metadata replicas directly, which is many times faster than going
//! through the Raft log.
//!
//! This module runs the Raft state machine on one replica's tables, as if the last leader had
//! committed the commands. It then copies those tables to the other replicas. At startup, each Raft
//! log resumes from the tables' applied index, as it does after a snapshot.

use super::objects::SyntheticObjects;
use crate::cluster::META_REPLICA_COUNT;
use anyhow::{Context, Result, bail};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;
use tenfour_metadata::server::bench::ObjectGroup;

/// Number of PUT commands per batch.
///
/// A metadata group caches the reply to each command, to deduplicate retries. Each batch therefore
/// ends with an `AdvanceWatermark` command, which lets the group discard the batch's replies.
const PUTS_PER_BATCH: usize = 4096;
/// Disk space per object, summed over all replicas. Includes headroom for compaction, and for the
/// copy of the tables that is made when the metadata group is split.
const DISK_BYTES_PER_OBJECT: u64 = 1400;
/// Disk space for everything other than the objects.
const BASE_DISK_BYTES: u64 = 4 << 30;
const PROGRESS_REPORT_COUNT: u64 = 10;
/// Directory of the change log, which records the rows that each Raft entry changed. Incremental
/// backups rely on that log. The directory is removed after the tables are filled, so that the next
/// backup is a full one.
const CHANGE_LOG_DIR: &str = "changed";

/// Returns the data directory of each replica.
pub(super) fn replica_dirs(cluster_dir: &Path) -> Vec<PathBuf> {
    (1..=META_REPLICA_COUNT)
        .map(|number| cluster_dir.join(format!("meta-{number}")).join("data"))
        .collect()
}

/// Fails if the file system that holds `dir` has too little free space for the objects.
pub(super) fn check_free_space(dir: &Path, object_count: u64) -> Result<()> {
    let fs_stat =
        rustix::fs::statvfs(dir).with_context(|| format!("failed to stat {}", dir.display()))?;
    let free_bytes = fs_stat.f_bavail.saturating_mul(fs_stat.f_frsize);
    let required_bytes = object_count * DISK_BYTES_PER_OBJECT + BASE_DISK_BYTES;
    if free_bytes < required_bytes {
        let path = dir.display();
        bail!(
            "{path} has {} GiB free, but {object_count} objects may need {} GiB: lower --objects, or pass \
             a directory on another disk with --data",
            free_bytes >> 30,
            (required_bytes >> 30) + 1
        );
    }
    Ok(())
}

/// Writes all objects to the metadata tables of a stopped cluster. Blocks the calling thread.
pub(super) fn fill_replica_tables(cluster_dir: &Path, objects: &SyntheticObjects) -> Result<()> {
    let mut remaining_replica_dirs = replica_dirs(cluster_dir);
    let mut applied_log_indexes = Vec::new();
    for replica_dir in &remaining_replica_dirs {
        applied_log_indexes.push(ObjectGroup::open(replica_dir)?.last_applied_index());
    }
    // Start from the replica with the highest applied index. It has every acknowledged command,
    // because the leader applies a command before acknowledging it.
    let source_replica_index = (0..remaining_replica_dirs.len())
        .max_by_key(|index| applied_log_indexes.get(*index).copied())
        .context("the cluster has no metadata replicas")?;
    let source_replica_dir = remaining_replica_dirs.swap_remove(source_replica_index);

    let mut group = ObjectGroup::open(&source_replica_dir)?;
    let started_at = Instant::now();
    let mut stored_count = 0;
    let mut object_numbers = objects.object_numbers().peekable();
    let mut batch = Vec::with_capacity(PUTS_PER_BATCH + 1);
    while let Some(object_number) = object_numbers.next() {
        batch.push(objects.put_command(object_number)?);
        stored_count += 1;
        if batch.len() < PUTS_PER_BATCH && object_numbers.peek().is_some() {
            continue;
        }
        batch.push(objects.watermark_command(object_number));
        group.apply_commands(&batch)?;
        let count_before_batch = stored_count + 1 - batch.len() as u64;
        let objects_per_progress_report = objects.object_count / PROGRESS_REPORT_COUNT;
        if objects_per_progress_report > 0
            && count_before_batch / objects_per_progress_report
                < stored_count / objects_per_progress_report
        {
            println!(
                "  stored {stored_count} of {} objects in {} s",
                objects.object_count,
                started_at.elapsed().as_secs()
            );
        }
        batch.clear();
    }
    group.checkpoint()?;
    drop(group);

    let tables_dir = ObjectGroup::tables_path(&source_replica_dir);
    remove_dir_if_exists(&tables_dir.join(CHANGE_LOG_DIR))?;
    for replica_dir in &remaining_replica_dirs {
        let destination_dir = ObjectGroup::tables_path(replica_dir);
        remove_dir_if_exists(&destination_dir)?;
        copy_dir(&tables_dir, &destination_dir).with_context(|| {
            format!(
                "failed to copy the metadata tables to {}",
                destination_dir.display()
            )
        })?;
    }
    Ok(())
}

fn remove_dir_if_exists(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("failed to remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}

fn copy_dir(source_dir: &Path, destination_dir: &Path) -> Result<()> {
    fs::create_dir_all(destination_dir)?;
    for entry in fs::read_dir(source_dir)? {
        let (source_path, destination_path) =
            entry.map(|entry| (entry.path(), destination_dir.join(entry.file_name())))?;
        if source_path.is_dir() {
            copy_dir(&source_path, &destination_path)?;
        } else {
            fs::copy(&source_path, &destination_path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insufficient_space_is_rejected() {
        let error = check_free_space(Path::new("/"), 1 << 50)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("--objects") && error.contains("--data"),
            "{error}"
        );
    }
}
