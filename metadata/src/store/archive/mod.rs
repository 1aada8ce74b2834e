//! The log archive: applied Raft entries, kept in separate files so that lagging replicas can catch
//! up.
//!
//! The Raft log itself is stored in the sled database, and is kept short for three reasons. A
//! replica reads the whole log at startup, sled needs memory for each row, and sled's file never
//! shrinks. If a replica was offline for an hour, the leader has therefore already purged the
//! entries that the replica missed. The leader reads them from the archive instead.
//!
//! The archive is a cache, and is never synced to disk. Checksums detect damage from a power
//! failure. If an entry is missing, the leader sends a snapshot instead.
//!
//! Each metadata group (Raft group) appends to its own sequence of files, called segments. All
//! groups of a process share one size limit. The oldest segment of any group is evicted first, so
//! that all groups cover about the same period. On a full disk, even segments that are being
//! written are evicted.
//!
//! Invariant: a group's segments hold only committed entries, all from the same Raft log history.
//! To ensure this, only applied entries are written, and a new replica removes any existing
//! archive. A violation could go unnoticed, because a follower does not check received entries at
//! indexes that it has already committed.
//!
//! Each segment is a file `archive/<group>-<index of the first entry>.entries` in the log store
//! directory. It holds one record per entry. Numbers are little-endian. Each record consists of:
//!
//! 1. the length of the encoded entry (u32);
//! 2. the CRC-32C (u32) of the group id (u16), the log index (u64) and the encoded entry;
//! 3. the entry, encoded with postcard.

mod reader;
mod segments;

pub(crate) use reader::ArchiveReader;
pub(super) use segments::SegmentFiles;

use crate::raft_types::Entry;
use crate::store::checksum::{CRC_BYTES, checksum};
use parking_lot::Mutex;
use std::fs::File;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Size at which a new segment is started.
const SEGMENT_BYTES: u64 = 8 << 20;
const LENGTH_FIELD_BYTES: usize = 4;
const RECORD_HEADER_BYTES: usize = LENGTH_FIELD_BYTES + CRC_BYTES;
/// How long writes are suspended after a write error.
const WRITE_ERROR_BACKOFF: Duration = Duration::from_secs(60);

/// The archive of one metadata group. Clones share state.
#[derive(Clone)]
pub(crate) struct GroupArchive(Arc<ArchiveState>);

struct ArchiveState {
    group_id: u16,
    segment_files: Arc<SegmentFiles>,
    writer: Mutex<WriterState>,
    /// Exclusive upper bound of the readable log indexes.
    end_index: AtomicU64,
    /// The archive holds every entry from this index up to `end_index`, unless segments have been
    /// evicted. The value is `u64::MAX` until this process first appends. A write error resets it
    /// to `u64::MAX`.
    contiguous_start_index: AtomicU64,
}

#[derive(Default)]
struct WriterState {
    open_segment: Option<OpenSegment>,
    /// Log index that the next appended entry should have. If it has any other index, the archive
    /// has a gap.
    next_index: Option<u64>,
    suspended_until: Option<Instant>,
}

/// The segment being written.
struct OpenSegment {
    file: File,
    first_index: u64,
    written_bytes: u64,
}

impl GroupArchive {
    pub(super) fn new(group_id: u16, segment_files: Arc<SegmentFiles>) -> Self {
        let contiguous_start_index = AtomicU64::new(u64::MAX);
        let end_index = AtomicU64::new(0);
        Self(Arc::new(ArchiveState {
            group_id,
            segment_files,
            writer: Mutex::default(),
            end_index,
            contiguous_start_index,
        }))
    }

    /// Appends consecutive committed entries. Blocks until the write returns, but does not fsync.
    ///
    /// If the entries do not directly follow the last archived entry, the group's earlier segments
    /// are discarded. This happens after a snapshot is installed.
    ///
    /// A write error is logged, and suspends archiving for `WRITE_ERROR_BACKOFF`.
    pub(crate) fn append(&self, entries: &[Entry]) {
        let state = &*self.0;
        let mut writer = self.0.writer.lock();
        let is_suspended = writer
            .suspended_until
            .is_some_and(|resume_time| Instant::now() < resume_time);
        if is_suspended || !state.segment_files.is_enabled() {
            return;
        }
        if let Err(error) = state.write_entries(&mut writer, entries) {
            tracing::warn!(
                group = state.group_id,
                %error,
                "failed to write to the Raft log archive; archiving will resume in a minute"
            );
            // The failed write leaves a gap, so `has_entries_from` must return false until
            // archiving resumes.
            state
                .contiguous_start_index
                .store(u64::MAX, Ordering::Release);
            *writer = WriterState {
                next_index: Some(0),
                suspended_until: Some(Instant::now() + WRITE_ERROR_BACKOFF),
                open_segment: None,
            };
        }
    }

    /// Returns whether the archive holds all entries from `from_index` on.
    pub(crate) fn has_entries_from(&self, from_index: u64) -> bool {
        let ArchiveState {
            group_id,
            segment_files,
            contiguous_start_index,
            ..
        } = &*self.0;
        contiguous_start_index.load(Ordering::Acquire) <= from_index
            && segment_files
                .oldest_log_index(*group_id)
                .is_some_and(|first_index| first_index <= from_index)
    }

    /// Pins the entries from `from_index` on, for a replica that will need them later. Pinned
    /// entries are evicted last. `None` removes the pin.
    pub(crate) fn pin_from(&self, from_index: Option<u64>) {
        self.0.segment_files.pin_from(self.0.group_id, from_index);
    }

    pub(crate) fn reader(&self) -> ArchiveReader {
        ArchiveReader::new(self.clone())
    }

    /// Returns the exclusive upper bound of the readable log indexes.
    fn end_index(&self) -> u64 {
        self.0.end_index.load(Ordering::Acquire)
    }
}

impl ArchiveState {
    fn write_entries(&self, writer: &mut WriterState, entries: &[Entry]) -> io::Result<()> {
        let mut record_buffer = Vec::new();
        for entry in entries {
            let log_index = entry.log_id.index;
            let follows_gap = writer
                .next_index
                .is_some_and(|next_index| next_index != log_index);
            let is_segment_full_or_missing = writer.open_segment.as_ref().is_none_or(|segment| {
                segment.written_bytes + record_buffer.len() as u64 >= SEGMENT_BYTES
            });
            if follows_gap || is_segment_full_or_missing {
                self.write_buffered_records(writer, &mut record_buffer)?;
                let file =
                    self.segment_files
                        .create_segment(self.group_id, log_index, follows_gap)?;
                writer.open_segment = Some(OpenSegment {
                    file,
                    first_index: log_index,
                    written_bytes: 0,
                });
                if follows_gap || writer.next_index.is_none() {
                    self.contiguous_start_index
                        .store(log_index, Ordering::Release);
                }
            }
            push_record(&mut record_buffer, self.group_id, entry)?;
            writer.next_index = Some(log_index + 1);
        }
        self.write_buffered_records(writer, &mut record_buffer)
    }

    fn write_buffered_records(
        &self,
        writer: &mut WriterState,
        record_buffer: &mut Vec<u8>,
    ) -> io::Result<()> {
        let (Some(segment), Some(next_index)) = (&mut writer.open_segment, writer.next_index)
        else {
            return Ok(());
        };
        segment.file.write_all(record_buffer)?;
        segment.written_bytes += record_buffer.len() as u64;
        self.segment_files.account_for_write(
            self.group_id,
            segment.first_index,
            record_buffer.len() as u64,
        )?;
        self.end_index.store(next_index, Ordering::Release);
        record_buffer.clear();
        Ok(())
    }
}

fn push_record(record_buffer: &mut Vec<u8>, group_id: u16, entry: &Entry) -> io::Result<()> {
    let encoded_entry = postcard::to_stdvec(entry).map_err(io::Error::other)?;
    record_buffer.extend_from_slice(&(encoded_entry.len() as u32).to_le_bytes());
    record_buffer.extend_from_slice(&checksum(
        &checksum_prefix(group_id, entry.log_id.index),
        &encoded_entry,
    ));
    record_buffer.extend_from_slice(&encoded_entry);
    Ok(())
}

/// Returns the group id and log index as bytes. They are included in a record's checksum, so that a
/// record is rejected if it is read for the wrong group or index.
fn checksum_prefix(group_id: u16, log_index: u64) -> [u8; 10] {
    let mut prefix = [0; 10];
    prefix[..2].copy_from_slice(&group_id.to_le_bytes());
    prefix[2..].copy_from_slice(&log_index.to_le_bytes());
    prefix
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::{BatchBuilder, LogId};
    use openraft::{CommittedLeaderId, EntryPayload};
    use std::path::Path;

    fn entry(log_index: u64, payload_len: usize) -> Entry {
        let mut batch = BatchBuilder::new();
        assert!(batch.try_push(&vec![log_index as u8; payload_len]));
        let log_id = LogId::new(CommittedLeaderId::new(1, 1), log_index);
        Entry {
            log_id,
            payload: EntryPayload::Normal(batch.build()),
        }
    }

    fn open_segment_files(dir: &Path, bytes_max: u64) -> Arc<SegmentFiles> {
        let segment_files = SegmentFiles::open(dir);
        segment_files.set_limit(bytes_max);
        Arc::new(segment_files)
    }

    /// Reads `start_index..end_index` in batches and returns the indexes found.
    fn read_indexes(archive: &GroupArchive, start_index: u64, end_index: u64) -> Vec<u64> {
        let mut reader = archive.reader();
        let mut indexes = Vec::new();
        loop {
            let next_index = start_index + indexes.len() as u64;
            let entries = reader.read(next_index, end_index, 100_000);
            if entries.is_empty() {
                return indexes;
            }
            indexes.extend(entries.iter().map(|entry| entry.log_id.index));
        }
    }

    #[test]
    fn entries_are_readable_across_segments_and_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let archive = GroupArchive::new(1, open_segment_files(dir.path(), 1 << 30));
        let other_archive = GroupArchive::new(2, Arc::clone(&archive.0.segment_files));
        for index in 10..40 {
            archive.append(&[entry(index, 500_000)]);
            other_archive.append(&[entry(index, 10)]);
        }
        assert!(
            archive.0.segment_files.count(1) > 1,
            "the entries should span several segments"
        );
        assert_eq!(
            read_indexes(&archive, 10, 100),
            (10..40).collect::<Vec<_>>()
        );
        assert_eq!(read_indexes(&archive, 25, 28), [25, 26, 27]);
        assert!(read_indexes(&archive, 9, 100).is_empty());
        assert_eq!(archive.reader().read(20, 21, 1), [entry(20, 500_000)]);
        assert!(archive.has_entries_from(10) && !archive.has_entries_from(9));
        drop((archive, other_archive));

        // After a restart, the state machine lags behind the archive, so some entries are applied
        // and archived again.
        let archive = GroupArchive::new(1, open_segment_files(dir.path(), 1 << 30));
        assert!(
            read_indexes(&archive, 10, 100).is_empty(),
            "nothing should be readable before the first append, because the archive's end index is unknown"
        );
        archive.append(&[entry(35, 10), entry(36, 10), entry(37, 10)]);
        assert_eq!(
            read_indexes(&archive, 10, 100),
            (10..38).collect::<Vec<_>>()
        );
        assert_eq!(
            archive.reader().read(35, 36, 1),
            [entry(35, 10)],
            "the record written after the restart should take precedence"
        );
        assert!(
            archive.has_entries_from(35) && !archive.has_entries_from(34),
            "entries from before the restart may have gaps, so the archive must not claim to hold all of them"
        );
    }

    #[test]
    fn gap_left_by_snapshot_discards_earlier_entries() {
        let dir = tempfile::tempdir().unwrap();
        let archive = GroupArchive::new(1, open_segment_files(dir.path(), 1 << 30));
        archive.append(&[entry(1, 10), entry(2, 10)]);
        archive.append(&[entry(90, 10), entry(91, 10)]);
        assert_eq!(
            (
                read_indexes(&archive, 1, 100),
                read_indexes(&archive, 90, 100)
            ),
            (vec![], vec![90, 91])
        );
        // A gap that spans a restart is not detected on append, so the earlier entries are kept.
        // Reading stops at the gap.
        drop(archive);
        let archive = GroupArchive::new(1, open_segment_files(dir.path(), 1 << 30));
        archive.append(&[entry(200, 10)]);
        assert_eq!(read_indexes(&archive, 90, 300), [90, 91]);
    }

    #[test]
    fn archive_is_reported_incomplete_after_write_error() {
        let dir = tempfile::tempdir().unwrap();
        let archive = GroupArchive::new(1, open_segment_files(dir.path(), 1 << 30));
        (0..9).for_each(|index| archive.append(&[entry(index, 1_000_000)]));
        assert!(archive.has_entries_from(3));
        // The segment is full. Make creating the next one fail.
        std::fs::remove_dir_all(dir.path().join("archive")).unwrap();
        std::fs::write(dir.path().join("archive"), "").unwrap();
        archive.append(&[entry(9, 10)]);
        assert!(!archive.has_entries_from(3));
    }

    #[test]
    fn reading_stops_at_damaged_entry() {
        let dir = tempfile::tempdir().unwrap();
        let archive = GroupArchive::new(1, open_segment_files(dir.path(), 1 << 30));
        (0..10).for_each(|index| archive.append(&[entry(index, 100)]));
        let path = std::fs::read_dir(dir.path().join("archive"))
            .unwrap()
            .next()
            .unwrap()
            .unwrap()
            .path();
        let mut bytes = std::fs::read(&path).unwrap();
        let middle_offset = bytes.len() / 2;
        bytes[middle_offset] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        let indexes = read_indexes(&archive, 0, 10);
        assert!((4..=5).contains(&indexes.len()), "{indexes:?}");
    }

    #[test]
    fn oldest_unpinned_segment_is_evicted_first() {
        let dir = tempfile::tempdir().unwrap();
        let segment_files = open_segment_files(dir.path(), 3 * SEGMENT_BYTES);
        let archives =
            [1, 2].map(|group_id| GroupArchive::new(group_id, Arc::clone(&segment_files)));
        archives[0].pin_from(Some(0));
        // Write five segments for each group.
        for index in 0..45 {
            archives
                .iter()
                .for_each(|archive| archive.append(&[entry(index, 1_000_000)]));
        }
        assert!(
            segment_files.bytes() <= 7 * SEGMENT_BYTES,
            "the archive uses {} bytes",
            segment_files.bytes()
        );
        assert!(archives[0].has_entries_from(0) && !archives[1].has_entries_from(0));
        archives[0].pin_from(None);
        segment_files.set_limit(2 * SEGMENT_BYTES);
        assert!(!archives[0].has_entries_from(0));
        segment_files.set_limit(0);
        assert_eq!((segment_files.bytes(), segment_files.count(1)), (0, 0));
        archives[0].append(&[entry(45, 10)]);
        assert_eq!(
            segment_files.count(1),
            0,
            "a limit of zero should disable the archive"
        );
    }

    #[test]
    fn open_segments_are_evicted_when_no_space_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let segment_files = open_segment_files(dir.path(), 1 << 30);
        let archives =
            [1, 2, 3].map(|group_id| GroupArchive::new(group_id, Arc::clone(&segment_files)));
        archives
            .iter()
            .for_each(|archive| archive.append(&[entry(7, 1_000_000)]));
        // Simulate a disk filling up.
        segment_files.set_limit(400_000);
        assert_eq!(segment_files.bytes(), 0);
        let open_file_bytes = archives[0]
            .0
            .writer
            .lock()
            .open_segment
            .as_ref()
            .map(|segment| segment.file.metadata().unwrap().len());
        assert_eq!(
            open_file_bytes,
            Some(0),
            "an evicted segment must use no disk space, even if its file is still open"
        );
        archives[0].append(&[entry(8, 10)]);
        assert!(!archives[0].has_entries_from(8) && read_indexes(&archives[0], 7, 9).is_empty());
        assert_eq!(
            segment_files.bytes(),
            0,
            "writes should be suspended after the failure"
        );
    }
}
