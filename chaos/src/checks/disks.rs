//! Compares the disks with the metadata after all processes have stopped. Every live stripe must
//! have all its shards (invariant I5 in `docs/TESTING.md`). No orphan may take up space (I6). An
//! orphan is a shard that the metadata does not reference.
//!
//! A node appends shards to segment files, and records deletions there as tombstones. This check
//! parses those files in full, according to `docs/ON_DISK.md`. It ignores the nodes' shard indexes,
//! so a shard or deletion counts only if it is in a segment file.

use crate::checks::Violation;
use crate::checks::convergence::StripeTable;
use anyhow::{Context, Result};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::path::{Path, PathBuf};
use tenfour_erasure::{crc64, verify_blocks};
use tenfour_node::store::record::{Tombstone, decode_tombstones};
use tenfour_node::store::{
    FIRST_RECORD_OFFSET, SegmentHeader, ShardKey, Superblock, read_superblock_from_dir,
};
use tenfour_types::DiskId;
use tenfour_types::record::{RecordStamp, ShardHeader, payload_offset_bytes};

/// Alignment of records and segment headers within a segment file.
const BLOCK_BYTES: usize = 4096;
/// Maximum number of missing or damaged shards that are reported individually.
const REPORTED_PROBLEMS_MAX: usize = 8;

/// One stored instance of a shard: a record in a segment file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ShardCopy {
    segment_generation: u64,
    record_sequence: u64,
    record_bytes: usize,
    /// Whether every block of the payload matches its checksum in the record's header.
    is_intact: bool,
}

/// The result of comparing a cluster's disks with its metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskReport {
    /// Number of stripes in the metadata.
    pub stripe_count: usize,
    /// Number of stripes with all their shards intact on the expected disks.
    pub intact_stripe_count: usize,
    /// Number of shard copies that the metadata does not reference.
    pub orphan_count: usize,
    pub orphan_bytes: u64,
    /// Total size of all shard copies.
    pub total_bytes: u64,
    /// Descriptions of the first few missing or damaged shards.
    pub shard_problems: Vec<String>,
}

/// Compares the disks of the cluster in `cluster_dir` with `table`, the metadata of all stripes.
/// Returns the report and its violations. An unreadable disk is a violation. Orphans are a
/// violation only if `forbid_orphans` is set.
pub fn check(
    cluster_dir: &Path,
    table: &StripeTable,
    forbid_orphans: bool,
) -> (DiskReport, Vec<Violation>) {
    match compare_disks(cluster_dir, table) {
        Ok(report) => {
            let violations = report.violations(forbid_orphans);
            (report, violations)
        }
        Err(error) => {
            let text = format!("failed to read the disks: {error:#}");
            (DiskReport::default(), vec![Violation::new("I5", text)])
        }
    }
}

/// Reads all disks of the cluster in `cluster_dir`, and compares them with `table`.
pub fn compare_disks(cluster_dir: &Path, table: &StripeTable) -> Result<DiskReport> {
    let mut copies_by_disk: BTreeMap<DiskId, HashMap<ShardKey, ShardCopy>> = BTreeMap::new();
    std::thread::scope(|scope| {
        let reader_threads: Vec<_> = disk_dirs(cluster_dir)?
            .into_iter()
            .filter_map(|dir| Some((read_superblock_from_dir(&dir).ok()??, dir)))
            .map(|(superblock, dir)| {
                (
                    superblock.disk_id,
                    scope.spawn(move || read_disk_shards(&dir, &superblock)),
                )
            })
            .collect();
        for (disk_id, reader_thread) in reader_threads {
            let copies = reader_thread
                .join()
                .ok()
                .context("the thread that reads the shards of a disk panicked")??;
            copies_by_disk.insert(disk_id, copies);
        }
        anyhow::Ok(())
    })?;
    Ok(build_report(copies_by_disk, table))
}

/// Returns the intact shards of each disk that is a subdirectory of `dir`.
pub(super) fn read_intact_shards(dir: &Path) -> Result<Vec<(DiskId, HashSet<ShardKey>)>> {
    let mut disks = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let disk_dir = entry?.path();
        if let Ok(Some(superblock)) = read_superblock_from_dir(&disk_dir) {
            let copies = read_disk_shards(&disk_dir, &superblock)?.into_iter();
            let intact_keys = copies.filter_map(|(key, copy)| copy.is_intact.then_some(key));
            disks.push((superblock.disk_id, intact_keys.collect()));
        }
    }
    Ok(disks)
}

/// Returns the disk directories of all nodes.
fn disk_dirs(cluster_dir: &Path) -> Result<Vec<PathBuf>> {
    let mut dirs = Vec::new();
    for dir_entry in std::fs::read_dir(cluster_dir)? {
        let node_dir = dir_entry?.path();
        if node_dir
            .file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("node-"))
        {
            dirs.extend(
                std::fs::read_dir(&node_dir)?
                    .flatten()
                    .map(|entry| entry.path())
                    .filter(|path| path.is_dir()),
            );
        }
    }
    Ok(dirs)
}

fn build_report(
    mut copies_by_disk: BTreeMap<DiskId, HashMap<ShardKey, ShardCopy>>,
    table: &StripeTable,
) -> DiskReport {
    let mut report = DiskReport {
        stripe_count: table.rows.len(),
        ..DiskReport::default()
    };
    report.total_bytes = copies_by_disk
        .values()
        .flat_map(HashMap::values)
        .map(|copy| copy.record_bytes as u64)
        .sum();
    for row in &table.rows {
        let mut intact_shard_count = 0;
        for shard_index in row.shards() {
            let digest = row.digests[shard_index.get()];
            let shard_key = ShardKey {
                stripe: row.id,
                index: shard_index,
                digest,
            };
            let Some(disk_id) = row
                .override_for(shard_index)
                .or_else(|| table.map.home_disk_of(row, shard_index))
            else {
                continue;
            };
            let problem = match copies_by_disk
                .get_mut(&disk_id)
                .map(|copies| copies.remove(&shard_key))
            {
                Some(Some(copy)) if copy.is_intact => {
                    intact_shard_count += 1;
                    continue;
                }
                Some(Some(_)) => "is damaged",
                Some(None) => "is missing",
                None => "cannot be checked, because that disk was not found",
            };
            if report.shard_problems.len() < REPORTED_PROBLEMS_MAX {
                report.shard_problems.push(format!(
                    "shard {} of stripe {} on {disk_id} {problem}",
                    shard_index.get(),
                    row.id
                ));
            }
        }
        report.intact_stripe_count +=
            usize::from(intact_shard_count == row.shape().total_shard_count());
    }
    // A disk that is marked as lost gets no more writes, not even tombstones. Its leftover shards
    // therefore do not count as orphans.
    copies_by_disk.retain(|disk_id, _| !table.map.is_lost(*disk_id));
    // Metadata backups are stored as shards too, but are not in the stripe table. They do not count
    // as orphans.
    let orphans = copies_by_disk
        .values()
        .flatten()
        .filter(|(key, _)| !key.stripe.is_backup())
        .map(|(_, copy)| copy);
    (report.orphan_count, report.orphan_bytes) = orphans.fold((0, 0), |(count, bytes), copy| {
        (count + 1, bytes + copy.record_bytes as u64)
    });
    report
}

impl fmt::Display for DiskReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let to_mib = |bytes: u64| bytes >> 20;
        let total_stripe_count = self.stripe_count;
        let intact_stripe_count = self.intact_stripe_count;
        let orphan_count = self.orphan_count;
        let total_mib = to_mib(self.total_bytes);
        let orphaned_mib = to_mib(self.orphan_bytes);
        write!(
            formatter,
            "on disk: {intact_stripe_count} of {total_stripe_count} stripes intact; {orphan_count} orphaned shards occupy \
             {orphaned_mib} of {total_mib} MiB"
        )
    }
}

impl DiskReport {
    pub fn violations(&self, forbid_orphans: bool) -> Vec<Violation> {
        let mut violations = Vec::new();
        if self.intact_stripe_count < self.stripe_count {
            let intact_stripe_count = self.intact_stripe_count;
            let total_stripe_count = self.stripe_count;
            let text = format!(
                "only {intact_stripe_count} of {total_stripe_count} stripes are intact on disk; {}",
                self.shard_problems.join("; ")
            );
            violations.push(Violation::new("I5", text));
        }
        if forbid_orphans && self.orphan_count > 0 {
            let text = format!("{} orphaned shards remain on disk", self.orphan_count);
            violations.push(Violation::new("I6", text));
        }
        violations
    }
}

/// A record in a segment file. It holds either a shard copy, or tombstones that delete earlier
/// copies.
enum SegmentRecord {
    Shard(ShardKey, ShardCopy),
    Tombstoned(Vec<Tombstone>),
}

/// Returns a disk's shard copies that are not tombstoned. A node that rebuilds its shard index
/// would find the same copies.
fn read_disk_shards(dir: &Path, superblock: &Superblock) -> Result<HashMap<ShardKey, ShardCopy>> {
    let mut records_by_sequence = BTreeMap::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path
            .file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("segment-"))
        {
            let segment_contents = std::fs::read(&path)
                .with_context(|| format!("failed to read {}", path.display()))?;
            parse_segment_records(&segment_contents, superblock, &mut records_by_sequence);
        }
    }
    let mut copies = HashMap::new();
    for record in records_by_sequence.into_values() {
        match record {
            SegmentRecord::Shard(key, copy) => drop(copies.insert(key, copy)),
            SegmentRecord::Tombstoned(tombstones) => {
                for Tombstone {
                    key,
                    segment_generation_id,
                    sequence,
                } in tombstones
                {
                    let is_tombstoned_copy = |copy: &ShardCopy| {
                        (copy.segment_generation, copy.record_sequence)
                            == (segment_generation_id, sequence)
                    };
                    if copies.get(&key).is_some_and(is_tombstoned_copy) {
                        copies.remove(&key);
                    }
                }
            }
        }
    }
    Ok(copies)
}

/// Adds a segment's records to `records_by_sequence`, keyed by sequence number.
///
/// Skips any record with a damaged header, as a node does. Such a record does not count as an
/// orphan, because garbage collection cannot find it. Its space is freed together with its segment.
fn parse_segment_records(
    segment_contents: &[u8],
    superblock: &Superblock,
    records_by_sequence: &mut BTreeMap<u64, SegmentRecord>,
) {
    let segment_headers = [0, BLOCK_BYTES]
        .into_iter()
        .filter_map(|offset| SegmentHeader::from_bytes(segment_contents.get(offset..)?));
    let headers_of_this_disk =
        segment_headers.filter(|header| header.format_id == superblock.format_id);
    let Some(segment_header) = headers_of_this_disk.max_by_key(|header| header.order) else {
        return;
    };
    let mut next_offset = FIRST_RECORD_OFFSET as usize;
    let mut last_sequence = segment_header.min_sequence.checked_sub(1);
    while let Some(raw_record) = segment_contents
        .get(next_offset..)
        .filter(|rest| rest.len() >= BLOCK_BYTES)
    {
        let offset = next_offset;
        next_offset += BLOCK_BYTES;
        let Ok(stamp) = RecordStamp::read(raw_record, crc64) else {
            continue;
        };
        let is_at_expected_position = stamp.segment_generation == segment_header.generation_id
            && stamp.matches_offset(offset as u32);
        if !is_at_expected_position
            || last_sequence.is_some_and(|last| stamp.sequence_number <= last)
        {
            continue;
        }
        let parsed_record = if let Some(tombstones) = decode_tombstones(raw_record) {
            SegmentRecord::Tombstoned(tombstones)
        } else if let Ok(shard_header) = ShardHeader::read(raw_record, crc64)
            && shard_header.read_block_crcs(raw_record).is_ok()
        {
            let copy = ShardCopy {
                segment_generation: segment_header.generation_id,
                record_sequence: stamp.sequence_number,
                record_bytes: shard_header.record_bytes(),
                is_intact: is_payload_intact(&shard_header, raw_record),
            };
            if copy.is_intact {
                next_offset = offset + copy.record_bytes;
            }
            SegmentRecord::Shard(ShardKey::from(&shard_header), copy)
        } else {
            continue;
        };
        records_by_sequence.insert(stamp.sequence_number, parsed_record);
        last_sequence = Some(stamp.sequence_number);
    }
}

fn is_payload_intact(shard_header: &ShardHeader, raw_record: &[u8]) -> bool {
    let payload_len = shard_header.payload_bytes as usize;
    let payload_start = payload_offset_bytes(payload_len);
    match (
        shard_header.read_block_crcs(raw_record),
        raw_record.get(payload_start..payload_start + payload_len),
    ) {
        (Ok(block_crcs), Some(payload)) => verify_blocks(payload, 0, &block_crcs).is_ok(),
        _ => false,
    }
}
