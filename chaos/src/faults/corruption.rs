//! Injects silent disk corruption: bit flips, lost writes and misdirected writes.
//!
//! Only segment files, which store the shards, are corrupted. They hold the data that a node cannot
//! rebuild locally.

use anyhow::{Context, Result, bail};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Number of bits flipped per fault. The number is high because most data on a busy disk belongs to
/// overwritten objects, so only a few flips hit live data.
const FLIPS_PER_FAULT: usize = 1000;
/// Maximum number of random offsets that are tried in search of non-zero bytes to corrupt.
const FLIP_ATTEMPTS_MAX: usize = 10_000;
/// Size of an atomic disk write.
const BLOCK_BYTES: usize = 4096;
/// Maximum number of blocks lost per fault.
const LOST_BLOCKS_MAX: usize = 8;

/// Returns a disk's segment files, sorted.
fn list_segments(disk_dir: &Path) -> Result<Vec<PathBuf>> {
    let is_segment = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("segment-"))
    };
    let entries = std::fs::read_dir(disk_dir)
        .with_context(|| format!("failed to read {}", disk_dir.display()))?;
    let mut segment_paths: Vec<PathBuf> = entries
        .flatten()
        .map(|entry| entry.path())
        .filter(is_segment)
        .collect();
    segment_paths.sort();
    Ok(segment_paths)
}

fn open_segment(segment_path: &Path) -> Result<File> {
    let result = File::options().read(true).write(true).open(segment_path);
    result.with_context(|| format!("failed to open {}", segment_path.display()))
}

/// Flips random bits in the non-zero bytes of a disk's segment files. Returns a description of what
/// was done.
pub fn flip_bits(disk_dir: &Path, rng: &mut StdRng) -> Result<String> {
    let open_with_len = |path: PathBuf| {
        let file = open_segment(&path)?;
        let len = file.metadata()?.len();
        anyhow::Ok((file, len))
    };
    let segments = list_segments(disk_dir)?
        .into_iter()
        .map(open_with_len)
        .collect::<Result<Vec<_>>>()?;
    let mut flip_count = 0;
    for _ in 0..FLIP_ATTEMPTS_MAX {
        let (file, len) = segments
            .choose(rng)
            .context("cannot flip bits: the disk has no segment files")?;
        let offset = rng.random_range(0..(*len).max(1));
        let mut byte = [0];
        if file.read_at(&mut byte, offset)? == 1 && byte != [0] {
            let bit_index = rng.random_range(0..8);
            file.write_all_at(&[byte[0] ^ 1 << bit_index], offset)?;
            flip_count += 1;
        }
        if flip_count == FLIPS_PER_FAULT {
            break;
        }
    }
    if flip_count == 0 {
        bail!("cannot flip bits: found no data in the disk's segments");
    }
    Ok(format!(
        "flipped {flip_count} bits in {} segments",
        segments.len()
    ))
}

/// A point-in-time copy of a disk's segments.
pub struct DiskSnapshot(BTreeMap<PathBuf, Vec<u8>>);

impl DiskSnapshot {
    pub fn take(disk_dir: &Path) -> Result<Self> {
        let read_segment = |path: PathBuf| Ok((path.clone(), std::fs::read(path)?));
        Ok(Self(
            list_segments(disk_dir)?
                .into_iter()
                .map(read_segment)
                .collect::<Result<_>>()?,
        ))
    }

    /// Simulates lost writes by reverting some blocks that have changed since the snapshot. If
    /// `should_misdirect` is set, also writes the lost data to another block of the same segment.
    /// Returns a description of what was done.
    pub fn lose_writes(&self, should_misdirect: bool, rng: &mut StdRng) -> Result<String> {
        let mut changed_blocks = Vec::new();
        for (path, old_content) in &self.0 {
            let new_content = std::fs::read(path).unwrap_or_default();
            let old_and_new_blocks = old_content
                .chunks_exact(BLOCK_BYTES)
                .zip(new_content.chunks_exact(BLOCK_BYTES))
                .enumerate();
            let differing_blocks =
                old_and_new_blocks.filter(|(_, (old_block, new_block))| old_block != new_block);
            changed_blocks.extend(
                differing_blocks.map(|(block_index, (old_block, new_block))| {
                    (path, block_index, old_block, new_block.to_vec())
                }),
            );
        }
        let lost_blocks = changed_blocks
            .sample(rng, LOST_BLOCKS_MAX)
            .collect::<Vec<_>>();
        for (path, block_index, old_block, new_block) in &lost_blocks {
            let file = open_segment(path)?;
            if should_misdirect {
                let last_changed_index = changed_blocks
                    .iter()
                    .filter(|(other_path, ..)| other_path == path)
                    .map(|(_, block_index, ..)| *block_index)
                    .max();
                let misdirected_index = rng.random_range(0..=last_changed_index.unwrap_or(0));
                file.write_all_at(new_block, (misdirected_index * BLOCK_BYTES) as u64)?;
            }
            file.write_all_at(old_block, (block_index * BLOCK_BYTES) as u64)?;
        }
        if lost_blocks.is_empty() {
            bail!(
                "cannot simulate lost writes: nothing was written to the disk since the snapshot"
            );
        }
        Ok(format!(
            "reverted {} of {} written blocks",
            lost_blocks.len(),
            changed_blocks.len()
        ))
    }
}

/// The state of a disk before the writes that a crash is going to tear.
pub struct PendingTear {
    disk_dir: PathBuf,
    snapshot: DiskSnapshot,
    index_modified_at: SystemTime,
}

impl PendingTear {
    pub fn new(disk_dir: &Path) -> Result<Self> {
        Ok(Self {
            disk_dir: disk_dir.to_owned(),
            index_modified_at: last_modification(&disk_dir.join("index"))?,
            snapshot: DiskSnapshot::take(disk_dir)?,
        })
    }

    /// Whether the dead node's next start will verify all that was written since `new`. It verifies
    /// only the newest segment, and only from the index's last checkpoint on.
    pub fn is_read_at_start(&self) -> Result<bool> {
        let mut changed_segment_count = 0;
        for path in list_segments(&self.disk_dir)? {
            let content = std::fs::read(&path)?;
            changed_segment_count += usize::from(self.snapshot.0.get(&path) != Some(&content));
        }
        let index_modified_at = last_modification(&self.disk_dir.join("index"))?;
        Ok(changed_segment_count == 1 && index_modified_at == self.index_modified_at)
    }

    /// Reverts some of the blocks that were written since `new`, as a drive does that loses its
    /// cache. That tears a record or, if the block is its header, removes it. Returns a description
    /// of what was done.
    pub fn tear(self, rng: &mut StdRng) -> Result<String> {
        self.snapshot.lose_writes(false, rng)
    }
}

/// Returns the latest modification time in a directory tree.
fn last_modification(path: &Path) -> Result<SystemTime> {
    let mut modified_at = std::fs::metadata(path)?.modified()?;
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            modified_at = modified_at.max(last_modification(&entry?.path())?);
        }
    }
    Ok(modified_at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    #[test]
    fn lost_writes_are_reverted_and_misdirected_writes_land_elsewhere() {
        let dir = tempfile::tempdir().unwrap();
        let segment_path = dir.path().join("segment-0");
        let count_bytes_equal_to = |byte: u8| {
            std::fs::read(&segment_path)
                .unwrap()
                .iter()
                .filter(|actual| **actual == byte)
                .count()
        };
        for should_misdirect in [false, true] {
            std::fs::write(&segment_path, vec![1; 64 * BLOCK_BYTES]).unwrap();
            let snapshot = DiskSnapshot::take(dir.path()).unwrap();
            assert!(
                snapshot
                    .lose_writes(should_misdirect, &mut StdRng::seed_from_u64(1))
                    .is_err()
            );
            std::fs::write(
                &segment_path,
                [vec![1; 32 * BLOCK_BYTES], vec![2; 32 * BLOCK_BYTES]].concat(),
            )
            .unwrap();
            snapshot
                .lose_writes(should_misdirect, &mut StdRng::seed_from_u64(1))
                .unwrap();
            assert!(
                (24 * BLOCK_BYTES..32 * BLOCK_BYTES).contains(&count_bytes_equal_to(2)),
                "{}",
                count_bytes_equal_to(2)
            );
            let is_misdirected =
                std::fs::read(&segment_path).unwrap()[..32 * BLOCK_BYTES].contains(&2);
            assert_eq!(is_misdirected, should_misdirect);
        }
    }
}
