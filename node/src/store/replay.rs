//! Log replay: adds the records written after the last checkpoint to the index.

use super::appender::BATCH_BYTES_MAX;
use super::errors::OpenError;
use super::index::{Gap, Index, Position, ROWS_BEFORE_CHECKPOINT, SegmentSummary};
use super::progress::Progress;
use super::redo::Redo;
use super::scan::{Entry, ScannedRecord, SegmentScanner};
use super::segment::{FIRST_RECORD, SegmentHeader, file_name};
use super::space::{Segment, State};
use crate::disk::{AlignedBuffer, Disk, Engine, read_one};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use tenfour_types::record::RECORD_BYTES_MAX;

/// Maximum size of a group commit, whose last record starts before `BATCH_BYTES_MAX`.
const LAST_GROUP_BYTES: u32 = (BATCH_BYTES_MAX + RECORD_BYTES_MAX) as u32;
const REWRITE_CHUNK_BYTES: u32 = 1 << 20;

/// The end of the log, as found by replay.
pub(super) struct LogEnd {
    pub(super) number: u32,
    pub(super) offset: u32,
}

/// Rewrites and flushes a range. After a failed flush, the kernel drops the dirty state, so a later
/// flush would succeed without writing the data.
fn rewrite<E: Engine>(engine: &mut E, file: &E::File, from: u32, to: u32) -> Result<(), OpenError> {
    let mut memory = AlignedBuffer::zeroed(REWRITE_CHUNK_BYTES as usize);
    for start in (from..to).step_by(REWRITE_CHUNK_BYTES as usize) {
        let bytes = (to - start).min(REWRITE_CHUNK_BYTES) as usize;
        let part = memory.get_mut(..bytes).unwrap_or_default();
        match read_one(engine, file, start.into(), part) {
            Ok(()) => engine.write(file, start.into(), &[part])?,
            Err(error) => tracing::warn!(start, %error, "failed to read the end of the log"),
        }
    }
    Ok(engine.flush(file)?)
}

/// Returns whether a segment covered by the checkpoint has no summary, and so may hold uncounted
/// shards. Empty segments are ignored: they remain when the disk fills up during their creation.
fn lacks_summaries<D: Disk>(
    disk: &D,
    segments: &BTreeMap<u32, Segment>,
    summaries: &BTreeMap<u32, SegmentSummary>,
    from: Position,
) -> io::Result<bool> {
    for (number, segment) in segments {
        if segment.header.order <= from.order
            && !summaries.contains_key(number)
            && disk.length(&disk.open(&file_name(*number))?)? > u64::from(FIRST_RECORD)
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
    Log(u32),
    /// The whole segment, which is in the checkpoint's gap.
    Gap,
    /// Scan from this offset, only to find the end of the log.
    LogEnd(u32),
}

/// The state of a log replay.
pub(super) struct Replay<'a, D: Disk> {
    disk: &'a D,
    engine: D::Engine,
    pub(super) index: Index,
    pub(super) state: State<D::File>,
    from: Position,
    pub(super) torn_offsets: Vec<u32>,
    progress: &'a Progress,
}

impl<'a, D: Disk> Replay<'a, D> {
    /// Prepares a replay from the index's checkpoint.
    pub(super) fn new(
        disk: &'a D,
        mut index: Index,
        mut segments: BTreeMap<u32, Segment>,
        progress: &'a Progress,
    ) -> Result<Self, OpenError> {
        let highest_order = segments
            .values()
            .map(|segment| segment.header.order)
            .max()
            .unwrap_or(0);
        let (mut checkpoint, mut summaries) = (index.checkpoint()?, index.segment_summaries()?);
        let mut from = checkpoint
            .map(|checkpoint| checkpoint.position)
            .unwrap_or_default();
        if from.order > highest_order || lacks_summaries(disk, &segments, &summaries, from)? {
            tracing::warn!(
                "the index is ahead of the segments or omits one of them; rebuilding it"
            );
            index = index.recreate()?;
            (checkpoint, summaries, from) = (None, BTreeMap::new(), Position::default());
        }
        let mut unsummarised = BTreeSet::new();
        for (number, segment) in &mut segments {
            let order = segment.header.order;
            // A summary of another generation of the segment does not apply.
            let summary = summaries
                .remove(number)
                .filter(|summary| order <= from.order && summary.live.order == order);
            match summary {
                Some(summary) => {
                    segment.live = summary.live;
                    segment
                        .tombstoned_generations
                        .extend(summary.tombstoned_generations);
                }
                None => {
                    unsummarised.insert(*number);
                }
            }
        }
        let generations_below = checkpoint.and_then(|checkpoint| checkpoint.generations_below);
        let mut state = State::new(segments, from.next_sequence);
        (state.dirty, state.checkpoints_headers) = (unsummarised, generations_below.is_some());
        let gap = checkpoint.and_then(|checkpoint| checkpoint.gap);
        (state.gap, state.checkpointed_gap) = (gap, gap);
        // A full disk may have consumed order numbers for generations that never started. If one of
        // those numbers were reused, the next start would assume that the checkpoint covers that
        // generation.
        state.next_order = state.next_order.max(generations_below.unwrap_or(0));
        Ok(Self {
            disk,
            engine: disk.engine()?,
            index,
            state,
            from,
            torn_offsets: Vec::new(),
            progress,
        })
    }

    /// Replays the checkpoint's gap and everything after the checkpoint, in write order. If that is
    /// more than `segments_max` segments, they are left for backfill. In that case this method only
    /// finds the end of the log or, if the checkpoint already has a gap, replays only the records
    /// after the checkpoint.
    pub(super) fn run(&mut self, segments_max: usize) -> Result<Option<LogEnd>, OpenError> {
        let mut headers: Vec<SegmentHeader> = self
            .state
            .segments
            .values()
            .map(|segment| segment.header)
            .collect();
        headers.sort_unstable_by_key(|header| header.order);
        self.state.checkpointed_order = self.from.order;
        // A preallocated segment may be empty. The segment that may hold a torn write is the last
        // one with records, or else the one that was active at the checkpoint.
        let first = headers
            .iter()
            .position(|header| header.order == self.from.order)
            .unwrap_or(0);
        let mut last = first;
        for (position, header) in headers.iter().enumerate().skip(first + 1).rev() {
            if self.holds_records(header)? {
                last = position;
                break;
            }
        }
        let min_sequence = headers
            .iter()
            .map(|header| header.min_sequence)
            .max()
            .unwrap_or(0);
        self.state.next_sequence = self.state.next_sequence.max(min_sequence);
        let gap = self.state.gap;
        let is_in_gap = |order: u64| gap.is_some_and(|gap| gap.contains(order));
        headers.truncate(last + 1);
        // If the segment that was active at the checkpoint is lost and nothing was written since,
        // the log ends with the previous segment. Without an end, the next checkpoint would precede
        // all segments, and the following start would count them as empty and overwrite them.
        let previous_segment = headers
            .last()
            .copied()
            .filter(|header| header.order < self.from.order);
        headers.retain(|header| header.order >= self.from.order || is_in_gap(header.order));
        let is_deferred = headers.len() > segments_max;
        self.progress.begin(headers.len());
        if is_deferred && gap.is_none() {
            return self.defer_to_backfill(headers.last());
        }
        let mut end = None;
        for (remaining, header) in (0..headers.len()).rev().zip(headers) {
            let range = match is_in_gap(header.order) {
                true if !is_deferred => ReplayRange::Gap,
                true if header.order < self.from.order => continue,
                _ if header.order == self.from.order => ReplayRange::Log(self.from.offset),
                _ => ReplayRange::Log(FIRST_RECORD),
            };
            let offset =
                self.replay_segment(&header, range, remaining == 0 && previous_segment.is_none())?;
            if range == ReplayRange::Gap {
                self.state.gap = self.state.gap.and_then(|gap| gap.after(header.order));
            }
            end = Some(LogEnd {
                number: header.number,
                offset,
            });
        }
        // Treat the previous segment as full: recovery would not look for records appended to it.
        Ok(previous_segment
            .map(|header| LogEnd {
                number: header.number,
                offset: header.segment_bytes,
            })
            .or(end))
    }

    /// Records a gap from the checkpoint to the end of the log in `newest_segment`.
    fn defer_to_backfill(
        &mut self,
        newest: Option<&SegmentHeader>,
    ) -> Result<Option<LogEnd>, OpenError> {
        let Some(newest) = newest else {
            return Ok(None);
        };
        let from = if newest.order == self.from.order {
            self.from.offset
        } else {
            FIRST_RECORD
        };
        let offset = self.replay_segment(newest, ReplayRange::LogEnd(from), true)?;
        self.state.gap = Some(Gap {
            from: self.from.order,
            to: newest.order,
            end: offset,
        });
        self.index.begin_gap();
        Ok(Some(LogEnd {
            number: newest.number,
            offset,
        }))
    }

    fn holds_records(&mut self, header: &SegmentHeader) -> Result<bool, OpenError> {
        self.progress.step()?;
        let file = self.disk.open(&file_name(header.number))?;
        let length = self.disk.length(&file)?;
        let mut scan = SegmentScanner::new(
            &mut self.engine,
            &file,
            length,
            *header,
            FIRST_RECORD,
            false,
        );
        Ok(scan.next_record().is_some())
    }

    /// Flushes and replays one segment. Returns the offset for the next record.
    fn replay_segment(
        &mut self,
        header: &SegmentHeader,
        range: ReplayRange,
        may_be_torn: bool,
    ) -> Result<u32, OpenError> {
        let file = self.disk.open(&file_name(header.number))?;
        let length = self.disk.length(&file)?;
        let mut engine = self.disk.engine()?;
        engine.flush(&file)?;
        let from = match range {
            ReplayRange::Log(from) | ReplayRange::LogEnd(from) => from.max(FIRST_RECORD),
            ReplayRange::Gap => FIRST_RECORD,
        };
        let mut scan = SegmentScanner::new(&mut engine, &file, length, *header, from, may_be_torn);
        let mut end = from;
        while let Some(record) = scan.next_record() {
            self.progress.step()?;
            let is_torn = matches!(record.entry, Entry::Torn(_));
            if !is_torn {
                end = record.offset + record.record_bytes;
            }
            self.state.next_sequence = self.state.next_sequence.max(record.sequence + 1);
            if is_torn || !matches!(range, ReplayRange::LogEnd(_)) {
                self.replay_record(header, &record)?;
            }
            if self.index.recent_rows() >= ROWS_BEFORE_CHECKPOINT && !may_be_torn {
                let next_sequence = self.state.next_sequence;
                // While replaying a gap, keep the old position: the log after the gap is already
                // indexed up to there.
                let position = match range {
                    ReplayRange::Gap => self.from,
                    _ => Position {
                        order: header.order,
                        offset: end,
                        next_sequence,
                    },
                };
                self.checkpoint(position)?;
            }
        }
        self.progress.record_segment_scanned();
        let is_tail_unreadable = scan.is_tail_unreadable();
        if may_be_torn {
            let last_group = from.max(end.saturating_sub(LAST_GROUP_BYTES));
            rewrite(&mut engine, &file, last_group, end)?;
            if is_tail_unreadable {
                tracing::warn!(
                    segment = header.number,
                    end,
                    "the rest of the segment is unreadable; no more records will be appended to it"
                );
                return Ok(header.segment_bytes);
            }
        }
        Ok(end)
    }

    fn replay_record(
        &mut self,
        segment: &SegmentHeader,
        record: &ScannedRecord,
    ) -> Result<(), OpenError> {
        if let Entry::Torn(key) = &record.entry {
            let (segment, offset) = (segment.number, record.offset);
            tracing::warn!(?key, segment, offset, "erasing a torn record");
            self.torn_offsets.push(offset);
            // Bit rot in an acknowledged record looks like a torn write. Repair rebuilds the shard
            // if a stripe still refers to it.
            if self.index.get(key)?.is_none() {
                self.index.mark_damaged(*key);
            }
            return Ok(());
        }
        let redo = Redo::new(&self.index, segment.number, record)?;
        if let Some((key, _)) = redo.added.filter(|_| record.is_unreadable) {
            self.index.mark_damaged(key);
        }
        redo.apply(&self.index, &mut self.state, segment.number);
        Ok(())
    }

    fn checkpoint(&mut self, position: Position) -> Result<(), OpenError> {
        let state = &mut self.state;
        if let Some(frozen) = self.index.freeze(position, || state.checkpoint_meta()) {
            self.index.write(&frozen)?;
            (self.state.checkpointed_order, self.state.checkpointed_gap) =
                (position.order, frozen.meta.gap);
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
        let summaries = || CheckpointMeta {
            segments: Vec::new(),
            generations_below: Some(9),
            gap: None,
        };
        index
            .write(&index.freeze(Position::default(), summaries).unwrap())
            .unwrap();
        let header = SegmentHeader {
            generation_id: 5,
            order: 3,
            min_sequence: 0,
            target_generation: 1,
            segment_bytes: 8 << 20,
            number: 0,
        };
        let segments = BTreeMap::from([(0, Segment::new(header))]);
        let progress = Progress::default();
        let replay = Replay::<FaultyDisk>::new(&disk, index, segments, &progress).unwrap();
        assert_eq!(replay.state.next_order, 9);
    }
}
