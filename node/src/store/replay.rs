//! Log replay: adds the records written after the last checkpoint to the shard index.
//!
//! A disk's log is a sequence of segment files, which are reused. Each use of a file is a
//! *generation*. Its header holds an `order`, which is the generation's position in the log.
//!
//! An unfinished index rebuild leaves part of the log unindexed. That part is the *gap*. The
//! *backfill* is the background scan that indexes it.

use super::appender::BATCH_BYTES_MAX;
use super::errors::OpenError;
use super::index::{Index, LogPosition, ROWS_BEFORE_CHECKPOINT, SegmentSummary, UnindexedRange};
use super::progress::ScanProgress;
use super::redo::RedoChanges;
use super::scan::{RecordContent, ScannedRecord, SegmentScanner};
use super::segment::{FIRST_RECORD_OFFSET, SegmentHeader, segment_file_name};
use super::space::{Segment, SpaceState};
use crate::disk::{AlignedBuffer, Disk, IoEngine, read_one_range};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use tenfour_types::record::RECORD_BYTES_MAX;

/// Maximum size of a group commit. It can exceed `BATCH_BYTES_MAX` by one record, because the last
/// record may start just below that limit.
const GROUP_COMMIT_BYTES_MAX: u32 = (BATCH_BYTES_MAX + RECORD_BYTES_MAX) as u32;
const REWRITE_CHUNK_BYTES: u32 = 1 << 20;

/// The end of the log, as found by replay.
pub(super) struct LogEnd {
    pub(super) segment_number: u32,
    pub(super) offset: u32,
}

/// Makes a range durable by reading it, writing it back and flushing it.
///
/// A flush alone is not enough. After a failed flush the kernel marks the pages as clean, so a
/// later flush would succeed without writing them.
fn rewrite_range<E: IoEngine>(
    engine: &mut E,
    file: &E::File,
    range_start: u32,
    range_end: u32,
) -> Result<(), OpenError> {
    let mut chunk_buffer = AlignedBuffer::zeroed(REWRITE_CHUNK_BYTES as usize);
    for chunk_start in (range_start..range_end).step_by(REWRITE_CHUNK_BYTES as usize) {
        let chunk_len = (range_end - chunk_start).min(REWRITE_CHUNK_BYTES) as usize;
        let chunk = chunk_buffer.get_mut(..chunk_len).unwrap_or_default();
        match read_one_range(engine, file, chunk_start.into(), chunk) {
            Ok(()) => engine.write(file, chunk_start.into(), &[chunk])?,
            Err(error) => {
                tracing::warn!(start = chunk_start, %error, "failed to read the most recent shard records during crash recovery; skipping \
                     the rewrite that ensures their durability");
            }
        }
    }
    Ok(engine.flush(file)?)
}

/// Returns whether a segment at or before `checkpoint_position` has no summary in the checkpoint. A
/// summary holds the segment's live record and byte counts. Without one, the segment's shards would
/// go uncounted.
///
/// Empty segments are ignored. They are left behind if the disk fills up while a segment is being
/// created.
fn has_segment_without_summary<D: Disk>(
    disk: &D,
    segments: &BTreeMap<u32, Segment>,
    summaries: &BTreeMap<u32, SegmentSummary>,
    checkpoint_position: LogPosition,
) -> io::Result<bool> {
    for (number, segment) in segments {
        if segment.header.order <= checkpoint_position.order
            && !summaries.contains_key(number)
            && disk.length(&disk.open(&segment_file_name(*number))?)?
                > u64::from(FIRST_RECORD_OFFSET)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The part of a segment to replay.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReplayRange {
    /// The records from this offset on, which were written after the checkpoint.
    AfterCheckpoint(u32),
    /// The whole segment, because it lies in the gap.
    Gap,
    /// The records from this offset on, scanned only to find the end of the log.
    FindLogEnd(u32),
}

pub(super) struct LogReplay<'a, D: Disk> {
    disk: &'a D,
    engine: D::IoEngine,
    pub(super) index: Index,
    pub(super) state: SpaceState<D::File>,
    start_position: LogPosition,
    pub(super) torn_record_offsets: Vec<u32>,
    progress: &'a ScanProgress,
}

impl<'a, D: Disk> LogReplay<'a, D> {
    /// Prepares a replay from the index's checkpoint. If the checkpoint does not match the
    /// segments, recreates the index so that the whole log is replayed.
    pub(super) fn new(
        disk: &'a D,
        mut index: Index,
        mut segments: BTreeMap<u32, Segment>,
        progress: &'a ScanProgress,
    ) -> Result<Self, OpenError> {
        let highest_order = segments
            .values()
            .map(|segment| segment.header.order)
            .max()
            .unwrap_or(0);
        let mut checkpoint_marker = index.load_checkpoint_marker()?;
        let mut summaries = index.segment_summaries()?;
        let mut start_position = checkpoint_marker
            .map(|marker| marker.position)
            .unwrap_or_default();
        if start_position.order > highest_order
            || has_segment_without_summary(disk, &segments, &summaries, start_position)?
        {
            tracing::warn!(
                "the shard index's checkpoint is newer than the disk's segments, or omits one of them; rebuilding the index"
            );
            index = index.recreate()?;
            (checkpoint_marker, summaries, start_position) =
                (None, BTreeMap::new(), LogPosition::default());
        }
        let mut segments_without_summary = BTreeSet::new();
        for (number, segment) in &mut segments {
            let order = segment.header.order;
            // Ignore a summary that describes another generation of the segment.
            let summary = summaries.remove(number).filter(|summary| {
                order <= start_position.order && summary.live_stats.generation_order == order
            });
            match summary {
                Some(summary) => {
                    segment.live_stats = summary.live_stats;
                    segment
                        .tombstoned_generation_ids
                        .extend(summary.generations_referenced_by_tombstones);
                }
                None => {
                    segments_without_summary.insert(*number);
                }
            }
        }
        let checkpointed_generation_limit =
            checkpoint_marker.and_then(|marker| marker.checkpointed_generation_limit);
        let mut state = SpaceState::new(segments, start_position.next_sequence);
        (state.dirty_segments, state.includes_headers_in_checkpoints) = (
            segments_without_summary,
            checkpointed_generation_limit.is_some(),
        );
        let gap = checkpoint_marker.and_then(|marker| marker.gap);
        (state.gap, state.checkpointed_gap) = (gap, gap);
        // Skip the `order` values that the checkpoint already covers. On a full disk, some of those
        // values may belong to generations that were never created. If a new generation used such a
        // value, the next startup would wrongly assume that the checkpoint holds that generation's
        // header.
        state.next_order = state
            .next_order
            .max(checkpointed_generation_limit.unwrap_or(0));
        Ok(Self {
            disk,
            engine: disk.new_engine()?,
            index,
            state,
            start_position,
            torn_record_offsets: Vec::new(),
            progress,
        })
    }

    /// Replays the gap recorded in the checkpoint and everything after the checkpoint, in write
    /// order. Returns the end of the log.
    ///
    /// If that covers more than `foreground_segments_max` segments, most of the work is left to the
    /// backfill:
    ///
    /// - If the checkpoint has no gap, this method only finds the end of the log.
    /// - If it has a gap, this method skips the gap and replays the records after the checkpoint.
    pub(super) fn run(
        &mut self,
        foreground_segments_max: usize,
    ) -> Result<Option<LogEnd>, OpenError> {
        let mut headers: Vec<SegmentHeader> = self
            .state
            .segments
            .values()
            .map(|segment| segment.header)
            .collect();
        headers.sort_unstable_by_key(|header| header.order);
        self.state.checkpointed_order = self.start_position.order;
        // Find the last segment that has records. Only it can hold a torn (partial) write. Any
        // later segments are preallocated and empty. If all segments started since the checkpoint
        // are empty, use the segment that was active at the checkpoint.
        let checkpoint_header_index = headers
            .iter()
            .position(|header| header.order == self.start_position.order)
            .unwrap_or(0);
        let mut last_written_header_index = checkpoint_header_index;
        for (header_index, header) in headers
            .iter()
            .enumerate()
            .skip(checkpoint_header_index + 1)
            .rev()
        {
            if self.holds_records(header)? {
                last_written_header_index = header_index;
                break;
            }
        }
        let highest_min_sequence = headers
            .iter()
            .map(|header| header.min_sequence)
            .max()
            .unwrap_or(0);
        self.state.next_sequence = self.state.next_sequence.max(highest_min_sequence);
        let gap = self.state.gap;
        let is_in_gap = |order: u64| gap.is_some_and(|gap| gap.contains(order));
        headers.truncate(last_written_header_index + 1);
        // The segment that was active at the checkpoint may have been lost. If nothing was written
        // since, fall back to the previous segment as the end of the log. Without a log end, the
        // next checkpoint's position would precede all segments. The following startup would then
        // treat them as empty and overwrite them.
        let fallback_end_header = headers
            .last()
            .copied()
            .filter(|header| header.order < self.start_position.order);
        headers
            .retain(|header| header.order >= self.start_position.order || is_in_gap(header.order));
        let needs_backfill = headers.len() > foreground_segments_max;
        self.progress.start(headers.len());
        if needs_backfill && gap.is_none() {
            return self.defer_to_backfill(headers.last());
        }
        let mut log_end = None;
        for (segments_remaining, header) in (0..headers.len()).rev().zip(headers) {
            let range = match is_in_gap(header.order) {
                true if !needs_backfill => ReplayRange::Gap,
                true if header.order < self.start_position.order => continue,
                _ if header.order == self.start_position.order => {
                    ReplayRange::AfterCheckpoint(self.start_position.offset)
                }
                _ => ReplayRange::AfterCheckpoint(FIRST_RECORD_OFFSET),
            };
            let end_offset = self.replay_segment(
                &header,
                range,
                segments_remaining == 0 && fallback_end_header.is_none(),
            )?;
            if range == ReplayRange::Gap {
                self.state.gap = self
                    .state
                    .gap
                    .and_then(|gap| gap.remaining_after(header.order));
            }
            log_end = Some(LogEnd {
                segment_number: header.number,
                offset: end_offset,
            });
        }
        // Treat the fallback segment as full. It precedes the checkpoint, so a later recovery would
        // not replay records appended to it.
        Ok(fallback_end_header
            .map(|header| LogEnd {
                segment_number: header.number,
                offset: header.segment_bytes,
            })
            .or(log_end))
    }

    /// Marks everything from the checkpoint to the end of the log as the gap, which the backfill
    /// will scan. This method scans only the segment of `newest_header`, to find where the log
    /// ends.
    fn defer_to_backfill(
        &mut self,
        newest_header: Option<&SegmentHeader>,
    ) -> Result<Option<LogEnd>, OpenError> {
        let Some(newest_header) = newest_header else {
            return Ok(None);
        };
        let start_offset = if newest_header.order == self.start_position.order {
            self.start_position.offset
        } else {
            FIRST_RECORD_OFFSET
        };
        let end_offset =
            self.replay_segment(newest_header, ReplayRange::FindLogEnd(start_offset), true)?;
        self.state.gap = Some(UnindexedRange {
            first_order: self.start_position.order,
            last_order: newest_header.order,
            end_offset,
        });
        self.index.mark_incomplete();
        Ok(Some(LogEnd {
            segment_number: newest_header.number,
            offset: end_offset,
        }))
    }

    fn holds_records(&mut self, header: &SegmentHeader) -> Result<bool, OpenError> {
        self.progress.record_disk_response()?;
        let file = self.disk.open(&segment_file_name(header.number))?;
        let file_bytes = self.disk.length(&file)?;
        let mut scanner = SegmentScanner::new(
            &mut self.engine,
            &file,
            file_bytes,
            *header,
            FIRST_RECORD_OFFSET,
            false,
        );
        Ok(scanner.next_record().is_some())
    }

    /// Flushes and replays one segment, and returns the offset at which the next record can be
    /// appended. `may_be_torn` is set for the last segment written.
    fn replay_segment(
        &mut self,
        header: &SegmentHeader,
        range: ReplayRange,
        may_be_torn: bool,
    ) -> Result<u32, OpenError> {
        let file = self.disk.open(&segment_file_name(header.number))?;
        let file_bytes = self.disk.length(&file)?;
        let mut engine = self.disk.new_engine()?;
        engine.flush(&file)?;
        let start_offset = match range {
            ReplayRange::AfterCheckpoint(offset) | ReplayRange::FindLogEnd(offset) => {
                offset.max(FIRST_RECORD_OFFSET)
            }
            ReplayRange::Gap => FIRST_RECORD_OFFSET,
        };
        let mut scanner = SegmentScanner::new(
            &mut engine,
            &file,
            file_bytes,
            *header,
            start_offset,
            may_be_torn,
        );
        let mut end_offset = start_offset;
        while let Some(record) = scanner.next_record() {
            self.progress.record_disk_response()?;
            let is_torn = matches!(record.content, RecordContent::Torn(_));
            if !is_torn {
                end_offset = record.offset + record.record_bytes;
            }
            self.state.next_sequence = self.state.next_sequence.max(record.sequence + 1);
            if is_torn || !matches!(range, ReplayRange::FindLogEnd(_)) {
                self.replay_record(header, &record)?;
            }
            if self.index.recent_row_count() >= ROWS_BEFORE_CHECKPOINT && !may_be_torn {
                let next_sequence = self.state.next_sequence;
                // While replaying the gap, keep the old checkpoint's position. The log between the
                // gap and that position is already indexed.
                let position = match range {
                    ReplayRange::Gap => self.start_position,
                    _ => LogPosition {
                        order: header.order,
                        offset: end_offset,
                        next_sequence,
                    },
                };
                self.write_checkpoint(position)?;
            }
        }
        self.progress.record_segment_scanned();
        let is_tail_unreadable = scanner.is_tail_unreadable();
        if may_be_torn {
            let last_commit_start =
                start_offset.max(end_offset.saturating_sub(GROUP_COMMIT_BYTES_MAX));
            rewrite_range(&mut engine, &file, last_commit_start, end_offset)?;
            if is_tail_unreadable {
                tracing::warn!(
                    segment = header.number,
                    offset = end_offset,
                    "the end of a segment file is unreadable; no more shards will be appended to \
                     that file"
                );
                return Ok(header.segment_bytes);
            }
        }
        Ok(end_offset)
    }

    fn replay_record(
        &mut self,
        header: &SegmentHeader,
        record: &ScannedRecord,
    ) -> Result<(), OpenError> {
        if let RecordContent::Torn(key) = &record.content {
            let segment = header.number;
            let offset = record.offset;
            tracing::warn!(
                ?key,
                segment,
                offset,
                "erasing a partly written or corrupt shard record found during recovery"
            );
            self.torn_record_offsets.push(offset);
            // The record may instead be an acknowledged one with bit rot, which looks the same as a
            // torn write. Mark the shard as damaged, so that repair rebuilds it if a stripe still
            // refers to it.
            if self.index.get(key)?.is_none() {
                self.index.mark_damaged(*key);
            }
            return Ok(());
        }
        let redo_changes = RedoChanges::new(&self.index, header.number, record)?;
        if let Some((key, _)) = redo_changes.added_row.filter(|_| record.is_unreadable) {
            self.index.mark_damaged(key);
        }
        redo_changes.apply(&self.index, &mut self.state, header.number);
        Ok(())
    }

    fn write_checkpoint(&mut self, position: LogPosition) -> Result<(), OpenError> {
        let state = &mut self.state;
        if let Some(frozen_rows) = self
            .index
            .freeze_recent_rows(position, || state.take_checkpoint_meta())
        {
            self.index.write_checkpoint(&frozen_rows)?;
            (self.state.checkpointed_order, self.state.checkpointed_gap) =
                (position.order, frozen_rows.meta.gap);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::FaultyDisk;
    use crate::store::index::CheckpointMeta;

    #[test]
    fn new_generation_never_reuses_checkpointed_order() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(dir.path());
        let index = Index::open(&dir.path().join("index"), 1).unwrap().unwrap();
        let make_checkpoint_meta = || CheckpointMeta {
            segment_summaries: Vec::new(),
            checkpointed_generation_limit: Some(9),
            gap: None,
        };
        index
            .write_checkpoint(
                &index
                    .freeze_recent_rows(LogPosition::default(), make_checkpoint_meta)
                    .unwrap(),
            )
            .unwrap();
        let header = SegmentHeader {
            generation_id: 5,
            order: 3,
            min_sequence: 0,
            format_id: 1,
            segment_bytes: 8 << 20,
            number: 0,
        };
        let segments = BTreeMap::from([(0, Segment::new(header))]);
        let progress = ScanProgress::default();
        let replay = LogReplay::<FaultyDisk>::new(&disk, index, segments, &progress).unwrap();
        assert_eq!(replay.state.next_order, 9);
    }
}
