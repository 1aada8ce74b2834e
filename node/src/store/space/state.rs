//! Lock-protected bookkeeping of the segment files that make up a disk's log.
//!
//! Segment files are reused (recycled). Each use is a *generation*. A generation has a random
//! `generation_id`, and an `order` that gives its position in the log.
//!
//! Records are appended to the *active* segment, while the *next* segment is prepared in advance.
//! Each of the two has a write position, called its *head*.

use super::AllocationPurpose;
use crate::disk::BLOCK_BYTES;
use crate::store::index::{
    CheckpointMeta, FrozenRows, IndexRow, LiveStats, LogPosition, SegmentSummary, UnindexedRange,
};
use crate::store::segment::{FIRST_RECORD_OFFSET, SegmentHeader};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use tenfour_types::invariant;
use tenfour_types::record::{RECORD_BYTES_MAX, record_bytes};

/// Maximum bytes that compaction moves per flush, unless a single record is longer.
pub(super) const MOVE_BATCH_BYTES_MAX: u32 = 2 << 20;
/// Bounds on how much space is zeroed in advance, beyond the last record. Within these bounds, the
/// amount grows with the data on the disk.
const ZERO_AHEAD_BYTES_MIN: u32 = 4 << 20;
const ZERO_AHEAD_BYTES_MAX: u32 = 32 << 20;
// The maintenance thread gives priority only to the first half of the space to be zeroed in
// advance. A compaction batch larger than that half could wait for space forever.
const _: () = assert!(
    ZERO_AHEAD_BYTES_MIN / 2 >= MOVE_BATCH_BYTES_MAX
        && MOVE_BATCH_BYTES_MAX as usize >= RECORD_BYTES_MAX
);
/// Once the mean record size reaches this value, new space is allocated but not zeroed.
///
/// Zeroing in advance writes every byte twice, but saves a file system journal commit on each
/// flush. For large records, the journal commit is cheaper than the zeroing.
const LARGE_RECORD_BYTES: u32 = 32 << 10;
/// Mean record size below which zeroing resumes. It is lower than `LARGE_RECORD_BYTES`, so that a
/// mixed load does not keep switching between the two modes.
const SMALL_RECORD_BYTES: u32 = 16 << 10;
/// How much space is allocated in advance while records are large.
const ALLOCATE_AHEAD_BYTES: u32 = 8 << 20;
/// Maximum number of segment files kept open. The one that was opened first is evicted first.
const OPEN_FILES_MAX: usize = 64;

pub(in crate::store) struct SpaceState<F> {
    pub(in crate::store) segments: BTreeMap<u32, Segment>,
    /// The `generation_id` of every existing segment, whether or not it holds live records.
    pub(in crate::store) current_generation_ids: HashSet<u64>,
    /// Segments without live records.
    pub(super) dead_segments: BTreeSet<u32>,
    /// The live bytes and the number of every segment, so that compaction finds the emptiest ones
    /// without a scan.
    pub(super) segments_by_live_bytes: BTreeSet<(u64, u32)>,
    /// No lower segment number is unused.
    unused_number_hint: u32,
    /// Free segments that were truncated to their headers. Reusing one takes as much space as a new
    /// file.
    pub(in crate::store) truncated_segments: BTreeSet<u32>,
    /// Number of live records and their total size in bytes, over all segments.
    pub(super) live_records_and_bytes: (u64, u64),
    pub(in crate::store) active_head: Option<WriteHead<F>>,
    pub(in crate::store) next_head: Option<WriteHead<F>>,
    /// Whether no segment is available for clients' shards.
    pub(in crate::store) is_full_for_shards: bool,
    /// Whether no segment is available even for moved records or tombstones.
    pub(in crate::store) is_completely_full: bool,
    /// Cached number of free segments. It decreases only when a new segment is started.
    pub(in crate::store) free_segment_count: u64,
    /// Number of further segment files that fit on the disk, as of the last check.
    pub(in crate::store) creatable_segment_count: u64,
    /// Disk usage of the shard index when it was last complete. A rebuild needs this much space.
    /// `None` if the index has been incomplete since startup.
    pub(in crate::store) complete_index_bytes: Option<u64>,
    /// Whether a record is waiting for one of the free segments that clients' shards may not use.
    pub(in crate::store) needs_spare_segment: bool,
    pub(in crate::store) is_stopping: bool,
    /// Whether an append is in progress. Initially true, because the appender starts by erasing any
    /// partly written records that recovery found.
    pub(in crate::store) is_appending: bool,
    /// Whether the index is being replaced at the start of a rebuild. Nothing may be appended
    /// during that time.
    pub(in crate::store) is_replacing_index: bool,
    pub(in crate::store) pending_checkpoint: Option<FrozenRows>,
    /// Whether the checkpoint is waiting for free disk space.
    pub(in crate::store) is_checkpoint_blocked: bool,
    /// The `order` of the segment that was active at the last checkpoint. All records in earlier
    /// segments are durably indexed, except for those in `checkpointed_gap`.
    pub(in crate::store) checkpointed_order: u64,
    /// The part of the log that an index rebuild has not scanned yet.
    pub(in crate::store) gap: Option<UnindexedRange>,
    /// The value of `gap` at the last checkpoint. After a crash, the index would lack everything in
    /// this range, including what the rebuild has scanned since.
    pub(in crate::store) checkpointed_gap: Option<UnindexedRange>,
    pub(in crate::store) next_sequence: u64,
    /// The `order` to assign to the next segment generation. Incremented only once that
    /// generation's segment has been prepared.
    pub(in crate::store) next_order: u64,
    /// Segments that have changed since the last checkpoint.
    pub(in crate::store) dirty_segments: BTreeSet<u32>,
    /// Whether checkpoints include the segment headers.
    pub(in crate::store) includes_headers_in_checkpoints: bool,
    /// Moving average of the sizes of recent allocations.
    mean_record_bytes: u32,
    /// Whether recent records were large. If so, new space is allocated without writing zeroes to
    /// it.
    pub(in crate::store) has_large_records: bool,
    /// Whether some of the space ahead of the heads was allocated but not zeroed.
    pub(in crate::store) has_unzeroed_space: bool,
    pub(super) open_files: HashMap<u32, Arc<F>>,
    pub(super) open_file_eviction_queue: VecDeque<u32>,
}

/// A segment's current generation and its live data.
#[derive(Clone, Debug)]
pub(in crate::store) struct Segment {
    pub(in crate::store) header: SegmentHeader,
    pub(in crate::store) live_stats: LiveStats,
    /// Generation ids of the segments that hold the records deleted by this segment's tombstones.
    pub(in crate::store) tombstoned_generation_ids: HashSet<u64>,
}

impl Segment {
    pub(in crate::store) fn new(header: SegmentHeader) -> Self {
        let live_stats = LiveStats {
            generation_order: header.order,
            ..LiveStats::default()
        };
        Self {
            header,
            live_stats,
            tombstoned_generation_ids: HashSet::new(),
        }
    }
}

/// The write position in the active segment, or in the next one.
pub(in crate::store) struct WriteHead<F> {
    pub(in crate::store) segment_number: u32,
    pub(in crate::store) file: Arc<F>,
    /// Offset of the next record.
    pub(in crate::store) end_offset: u32,
    /// End of the space that is ready for records. Ready means zeroed and flushed while records are
    /// small, and merely allocated while they are large.
    pub(in crate::store) ready_end_offset: u32,
    /// End of the usable space. Less than the segment length if the disk ran out of space.
    pub(in crate::store) limit_offset: u32,
}

impl<F> WriteHead<F> {
    /// Returns how much space at the end of the segment is reserved for tombstones. Other records
    /// may use that space only once a next segment is ready.
    pub(super) fn tombstone_reserve_bytes(&self) -> u32 {
        self.limit_offset / 16 / BLOCK_BYTES as u32 * BLOCK_BYTES as u32
    }

    /// Returns whether the next segment should be prepared, assuming that `appended_bytes` more are
    /// appended. This becomes true early enough that no write has to wait at the tombstone reserve.
    pub(in crate::store) fn needs_next_segment(&self, appended_bytes: u32) -> bool {
        let remaining_bytes = self
            .limit_offset
            .saturating_sub(self.end_offset.saturating_add(appended_bytes));
        remaining_bytes
            < ZERO_AHEAD_BYTES_MAX.max(self.tombstone_reserve_bytes() + MOVE_BATCH_BYTES_MAX)
    }
}

/// Where a record can be placed. `NotReady` means that the maintenance thread must first prepare
/// space.
pub(super) enum AppendLocation {
    ActiveSegment,
    NextSegment,
    NotReady,
    /// A new segment is needed, and this record is allowed to use a spare segment.
    NeedsSpareSegment,
    Full,
}

impl<F> SpaceState<F> {
    pub(in crate::store) fn new(segments: BTreeMap<u32, Segment>, next_sequence: u64) -> Self {
        let next_order = segments
            .values()
            .map(|segment| segment.header.order + 1)
            .max()
            .unwrap_or(1);
        let has_no_live_records =
            |(_, segment): &(&u32, &Segment)| segment.live_stats.record_count == 0;
        Self {
            current_generation_ids: segments
                .values()
                .map(|segment| segment.header.generation_id)
                .collect(),
            dead_segments: segments
                .iter()
                .filter(has_no_live_records)
                .map(|(number, _)| *number)
                .collect(),
            segments_by_live_bytes: segments
                .iter()
                .map(|(number, segment)| (segment.live_stats.bytes, *number))
                .collect(),
            unused_number_hint: 0,
            dirty_segments: segments.keys().copied().collect(),
            includes_headers_in_checkpoints: false,
            live_records_and_bytes: segments.values().fold((0, 0), |totals, segment| {
                (
                    totals.0 + segment.live_stats.record_count,
                    totals.1 + segment.live_stats.bytes,
                )
            }),
            segments,
            truncated_segments: BTreeSet::new(),
            active_head: None,
            next_head: None,
            is_full_for_shards: false,
            is_completely_full: false,
            free_segment_count: 0,
            creatable_segment_count: u64::MAX,
            complete_index_bytes: None,
            needs_spare_segment: false,
            is_stopping: false,
            is_appending: true,
            is_replacing_index: false,
            pending_checkpoint: None,
            is_checkpoint_blocked: false,
            checkpointed_order: 0,
            gap: None,
            checkpointed_gap: None,
            next_sequence,
            next_order,
            mean_record_bytes: 0,
            has_large_records: false,
            has_unzeroed_space: false,
            open_files: HashMap::new(),
            open_file_eviction_queue: VecDeque::new(),
        }
    }

    pub(super) fn append_location(
        &self,
        record_bytes: u32,
        purpose: AllocationPurpose,
        segments_to_leave_free: u64,
    ) -> AppendLocation {
        let record_fits = |head: &WriteHead<F>, reserve_bytes: u32| {
            head.end_offset.saturating_add(record_bytes)
                <= head.limit_offset.saturating_sub(reserve_bytes)
        };
        let active_segment_if_ready = |head: &WriteHead<F>| {
            if head.end_offset.saturating_add(record_bytes) <= head.ready_end_offset {
                AppendLocation::ActiveSegment
            } else {
                AppendLocation::NotReady
            }
        };
        let is_tombstone = matches!(
            purpose,
            AllocationPurpose::Tombstone | AllocationPurpose::MovedTombstone
        );
        // The next segment is still unused, so it counts as free.
        let is_below_reserve =
            self.free_segment_count + u64::from(self.next_head.is_some()) < segments_to_leave_free;
        match (&self.active_head, &self.next_head) {
            (Some(_), _) if is_below_reserve => AppendLocation::Full,
            (Some(head), Some(_)) if record_fits(head, 0) => active_segment_if_ready(head),
            (_, Some(_))
                if matches!(purpose, AllocationPurpose::Shard(_))
                    && self.free_segment_count < segments_to_leave_free =>
            {
                AppendLocation::Full
            }
            // Switch segments even for a tombstone that will not be allowed into the next segment.
            // Compaction cannot process the current segment while it is active.
            (_, Some(_)) => AppendLocation::NextSegment,
            (Some(head), None) if is_tombstone && record_fits(head, 0) => {
                active_segment_if_ready(head)
            }
            (Some(head), None) if record_fits(head, head.tombstone_reserve_bytes()) => {
                active_segment_if_ready(head)
            }
            (_, None) if purpose != AllocationPurpose::CLIENT_SHARD && !self.is_completely_full => {
                AppendLocation::NeedsSpareSegment
            }
            (_, None) if self.is_full_for_shards => AppendLocation::Full,
            (_, None) => AppendLocation::NotReady,
        }
    }

    pub(super) fn update_mean_record_size(&mut self, record_bytes: u32) {
        self.mean_record_bytes = self.mean_record_bytes / 4 * 3 + record_bytes / 4;
        self.has_large_records = self.mean_record_bytes
            >= if self.has_large_records {
                SMALL_RECORD_BYTES
            } else {
                LARGE_RECORD_BYTES
            };
    }

    /// If records have become small, marks the allocated but unzeroed space as not ready, so that
    /// the maintenance thread zeroes it. Must not be called while space is being zeroed.
    pub(in crate::store) fn mark_unzeroed_space_not_ready(&mut self) {
        if !self.has_large_records && std::mem::take(&mut self.has_unzeroed_space) {
            for head in [&mut self.active_head, &mut self.next_head]
                .into_iter()
                .flatten()
            {
                head.ready_end_offset = head.end_offset;
            }
        }
    }

    /// Returns how many bytes to zero ahead of the head. The amount grows with the data on the
    /// disk. On a new disk, zeroing the maximum would delay the first write. It would also slow
    /// down other disks on the same physical device.
    pub(in crate::store) fn zero_ahead_bytes(&self) -> u32 {
        let Some(head) = &self.active_head else {
            return ZERO_AHEAD_BYTES_MIN;
        };
        if self.has_large_records {
            return ALLOCATE_AHEAD_BYTES;
        }
        let filled_segment_count = self.segments.len().saturating_sub(
            1 + usize::from(self.next_head.is_some()) + self.truncated_segments.len(),
        );
        let used_bytes = head.end_offset.saturating_add(
            head.limit_offset
                .saturating_mul(u32::try_from(filled_segment_count).unwrap_or(u32::MAX)),
        );
        used_bytes
            .clamp(ZERO_AHEAD_BYTES_MIN, ZERO_AHEAD_BYTES_MAX)
            .next_power_of_two()
    }

    /// Returns whether appending `appended_bytes` more gives the maintenance thread work, either
    /// zeroing space or preparing the next segment.
    pub(super) fn needs_maintenance(&self, appended_bytes: u32) -> bool {
        if self.has_unzeroed_space && !self.has_large_records {
            return true;
        }
        let lacks_next_segment = self.next_head.is_none();
        let is_full_for_shards = self.is_full_for_shards;
        self.active_head.as_ref().is_none_or(|head| {
            let end_offset = head.end_offset.saturating_add(appended_bytes);
            let needs_zeroing = head.ready_end_offset.saturating_sub(end_offset)
                < self.zero_ahead_bytes()
                && head.ready_end_offset < head.limit_offset;
            needs_zeroing
                || (lacks_next_segment
                    && !is_full_for_shards
                    && head.needs_next_segment(appended_bytes))
        })
    }

    /// Returns whether a segment without live records is waiting only for a checkpoint before it
    /// can be recycled.
    pub(in crate::store) fn awaits_checkpoint(&self) -> bool {
        let active_segment_order = self.log_end_position().order;
        let needs_checkpoint = |segment: &Segment| {
            let order = segment.header.order;
            (self.checkpointed_order..active_segment_order).contains(&order)
                && !self.is_unindexed(order)
        };
        !self.is_checkpoint_blocked
            && self
                .dead_segments
                .iter()
                .filter_map(|number| self.segments.get(number))
                .any(needs_checkpoint)
    }

    /// Starts a new generation of a segment, ending the previous one. Returns whether the segment
    /// already existed.
    pub(in crate::store) fn start_generation(&mut self, header: SegmentHeader) -> bool {
        invariant!(
            !self.is_active_or_next(header.number),
            "segment {} is recycled while it is being written",
            header.number
        );
        let previous_segment = self.segments.insert(header.number, Segment::new(header));
        if let Some(previous) = &previous_segment {
            self.segments_by_live_bytes
                .remove(&(previous.live_stats.bytes, header.number));
            self.current_generation_ids
                .remove(&previous.header.generation_id);
            self.live_records_and_bytes = (
                self.live_records_and_bytes.0 - previous.live_stats.record_count,
                self.live_records_and_bytes.1 - previous.live_stats.bytes,
            );
        }
        self.current_generation_ids.insert(header.generation_id);
        self.segments_by_live_bytes.insert((0, header.number));
        self.dead_segments.insert(header.number);
        self.dirty_segments.insert(header.number);
        self.next_order = self.next_order.max(header.order + 1);
        previous_segment.is_some()
    }

    /// Returns the lowest number that no segment has. Segments are never removed while the disk is
    /// open, so the search continues where it last ended.
    pub(in crate::store) fn unused_segment_number(&mut self) -> u32 {
        while self.segments.contains_key(&self.unused_number_hint) {
            self.unused_number_hint += 1;
        }
        self.unused_number_hint
    }

    /// Includes the segment headers in all future checkpoints.
    pub(in crate::store) fn include_headers_in_checkpoints(&mut self) {
        if !self.includes_headers_in_checkpoints {
            self.includes_headers_in_checkpoints = true;
            self.dirty_segments = self.segments.keys().copied().collect();
        }
    }

    /// Returns the header of the newest generation.
    pub(in crate::store) fn newest_header(&self) -> Option<SegmentHeader> {
        self.segments
            .values()
            .map(|segment| segment.header)
            .max_by_key(|header| header.order)
    }

    /// Notes that the given segment holds tombstones. `generation_ids` identifies the segments that
    /// hold the deleted records.
    pub(in crate::store) fn add_tombstone_refs(
        &mut self,
        segment_number: u32,
        generation_ids: impl Iterator<Item = u64>,
    ) {
        if let Some(segment) = self.segments.get_mut(&segment_number) {
            segment.tombstoned_generation_ids.extend(generation_ids);
            self.dirty_segments.insert(segment_number);
        }
    }

    /// Clears a segment's `tombstoned_generation_ids`, after its tombstones have been rewritten
    /// elsewhere. Does nothing if the segment has been recycled since `header` was read.
    pub(in crate::store) fn clear_tombstone_refs(&mut self, header: &SegmentHeader) {
        let segment = self.segments.get_mut(&header.number);
        if let Some(segment) =
            segment.filter(|segment| segment.header.generation_id == header.generation_id)
        {
            segment.tombstoned_generation_ids.clear();
            self.dirty_segments.insert(header.number);
        }
    }

    pub(in crate::store) fn cache_file(&mut self, segment_number: u32, file: Arc<F>) {
        if self.open_files.insert(segment_number, file).is_none() {
            self.open_file_eviction_queue.push_back(segment_number);
        }
        while self.open_file_eviction_queue.len() > OPEN_FILES_MAX {
            if let Some(oldest_segment_number) = self.open_file_eviction_queue.pop_front() {
                self.open_files.remove(&oldest_segment_number);
            }
        }
    }

    /// Adds the record of an index row to the live counts, or subtracts it. Ignores a row that
    /// points into an earlier generation of its segment. An old index may still have such rows.
    pub(in crate::store) fn update_live_stats(&mut self, row: &IndexRow, is_added: bool) {
        let record_bytes = record_bytes(row.payload_bytes as usize) as u64;
        let segment = self.segments.get_mut(&row.segment_number);
        if let Some(segment) = segment.filter(|segment| row.sequence >= segment.header.min_sequence)
        {
            self.dirty_segments.insert(row.segment_number);
            let live_stats = &mut segment.live_stats;
            self.segments_by_live_bytes
                .remove(&(live_stats.bytes, row.segment_number));
            let new_bytes = if is_added {
                live_stats.bytes + record_bytes
            } else {
                live_stats.bytes.saturating_sub(record_bytes)
            };
            self.segments_by_live_bytes
                .insert((new_bytes, row.segment_number));
            if is_added {
                live_stats.record_count += 1;
                live_stats.bytes += record_bytes;
                self.live_records_and_bytes = (
                    self.live_records_and_bytes.0 + 1,
                    self.live_records_and_bytes.1 + record_bytes,
                );
                self.dead_segments.remove(&row.segment_number);
            } else {
                let removed_records = live_stats.record_count.min(1);
                let removed_bytes = live_stats.bytes.min(record_bytes);
                live_stats.record_count -= removed_records;
                live_stats.bytes -= removed_bytes;
                self.live_records_and_bytes = (
                    self.live_records_and_bytes.0 - removed_records,
                    self.live_records_and_bytes.1 - removed_bytes,
                );
                if live_stats.record_count == 0 {
                    self.dead_segments.insert(row.segment_number);
                    self.clear_full_flags();
                }
            }
            invariant!(
                self.segments_by_live_bytes.len() == self.segments.len(),
                "the segments' order by live bytes has lost track of segment {}",
                row.segment_number
            );
        }
    }

    pub(in crate::store) fn clear_full_flags(&mut self) {
        (self.is_full_for_shards, self.is_completely_full) = (false, false);
    }

    /// Returns the metadata for the next checkpoint, with a summary of each dirty segment. Marks
    /// those segments as clean.
    ///
    /// A summary's `generations_referenced_by_tombstones` omits generations whose segment has since
    /// been recycled.
    pub(in crate::store) fn take_checkpoint_meta(&mut self) -> CheckpointMeta {
        let dirty_segments = std::mem::take(&mut self.dirty_segments);
        let summarise = |segment: &Segment| SegmentSummary {
            segment_number: segment.header.number,
            live_stats: segment.live_stats,
            header: self
                .includes_headers_in_checkpoints
                .then_some(segment.header),
            generations_referenced_by_tombstones: segment
                .tombstoned_generation_ids
                .intersection(&self.current_generation_ids)
                .copied()
                .collect(),
        };
        CheckpointMeta {
            segment_summaries: dirty_segments
                .iter()
                .filter_map(|number| self.segments.get(number))
                .map(summarise)
                .collect(),
            checkpointed_generation_limit: self
                .includes_headers_in_checkpoints
                .then_some(self.next_order),
            gap: self.gap,
        }
    }

    pub(in crate::store) fn log_end_position(&self) -> LogPosition {
        let head = self.active_head.as_ref();
        let order = head
            .and_then(|head| self.segments.get(&head.segment_number))
            .map_or(0, |segment| segment.header.order);
        LogPosition {
            order,
            offset: head.map_or(FIRST_RECORD_OFFSET, |head| head.end_offset),
            next_sequence: self.next_sequence,
        }
    }

    pub(in crate::store) fn is_active_or_next(&self, segment_number: u32) -> bool {
        [&self.active_head, &self.next_head]
            .into_iter()
            .flatten()
            .any(|head| head.segment_number == segment_number)
    }

    /// Whether a segment can be recycled. Such a segment:
    /// - has no live records,
    /// - has no tombstone for a record that still exists in another segment,
    /// - precedes the checkpoint, or was prepared before the last restart and never used, and
    /// - is indexed. An unindexed segment only appears to be empty.
    pub(super) fn is_recyclable(&self, segment: &Segment) -> bool {
        let header = &segment.header;
        segment.live_stats.record_count == 0
            && !self.is_active_or_next(header.number)
            && !self.is_unindexed(header.order)
            && (header.order < self.checkpointed_order
                || header.order > self.log_end_position().order)
            && segment
                .tombstoned_generation_ids
                .iter()
                .all(|generation_id| {
                    *generation_id == header.generation_id
                        || !self.current_generation_ids.contains(generation_id)
                })
    }

    pub(in crate::store) fn recyclable_segments(&self) -> Vec<u32> {
        let is_recyclable = |number: &u32| {
            self.segments
                .get(number)
                .is_some_and(|segment| self.is_recyclable(segment))
        };
        self.dead_segments
            .iter()
            .copied()
            .filter(is_recyclable)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_equal_sum_of_segments() {
        let mut state = SpaceState::<()>::new(BTreeMap::new(), 0);
        let make_header = |number, order| SegmentHeader {
            generation_id: order,
            order,
            min_sequence: 0,
            format_id: 0,
            segment_bytes: 8 << 20,
            number,
        };
        let make_row = |segment_number, payload_bytes| IndexRow {
            segment_number,
            offset: FIRST_RECORD_OFFSET,
            payload_bytes,
            sequence: 1,
        };
        state.start_generation(make_header(1, 1));
        state.start_generation(make_header(2, 2));
        let rows = [make_row(1, 5_000), make_row(2, 70_000), make_row(2, 1)];
        rows.iter()
            .for_each(|row| state.update_live_stats(row, true));
        state.update_live_stats(&rows[1], false);
        let live_bytes = [5_000, 1]
            .map(|bytes| record_bytes(bytes) as u64)
            .iter()
            .sum();
        assert_eq!(
            (
                state.live_records_and_bytes,
                SpaceState::<()>::new(state.segments.clone(), 0).live_records_and_bytes
            ),
            ((2, live_bytes), (2, live_bytes))
        );
        state.start_generation(make_header(2, 3));
        assert_eq!(
            state.live_records_and_bytes,
            (1, record_bytes(5_000) as u64),
            "records of an earlier generation no longer count"
        );
    }

    #[test]
    fn checkpoint_includes_only_changed_segments() {
        let make_header = |number, order| SegmentHeader {
            generation_id: 100 + order,
            order,
            min_sequence: 0,
            format_id: 0,
            segment_bytes: 8 << 20,
            number,
        };
        let mut state = SpaceState::<()>::new(BTreeMap::new(), 0);
        for number in 0..1000 {
            state.start_generation(make_header(number, u64::from(number) + 1));
        }
        let take_summarised_segments = |state: &mut SpaceState<()>| -> Vec<u32> {
            state
                .take_checkpoint_meta()
                .segment_summaries
                .iter()
                .map(|summary| summary.segment_number)
                .collect()
        };
        assert_eq!(
            (
                take_summarised_segments(&mut state).len(),
                take_summarised_segments(&mut state)
            ),
            (1000, vec![])
        );
        let row = IndexRow {
            segment_number: 5,
            offset: FIRST_RECORD_OFFSET,
            payload_bytes: 64,
            sequence: 1,
        };
        state.update_live_stats(&row, true);
        state.add_tombstone_refs(7, [105].into_iter());
        state.start_generation(make_header(9, 1001));
        assert_eq!(take_summarised_segments(&mut state), [5, 7, 9]);
        state.update_live_stats(&row, false);
        state.clear_tombstone_refs(&make_header(7, 8));
        assert_eq!(take_summarised_segments(&mut state), [5, 7]);
        state.include_headers_in_checkpoints();
        let CheckpointMeta {
            segment_summaries,
            checkpointed_generation_limit,
            ..
        } = state.take_checkpoint_meta();
        assert_eq!(
            (segment_summaries.len(), checkpointed_generation_limit),
            (1000, Some(1002)),
            "the first checkpoint with headers must include every segment"
        );
        assert!(
            segment_summaries
                .iter()
                .all(|summary| summary.header
                    == Some(state.segments[&summary.segment_number].header))
        );
    }

    #[test]
    fn next_segment_is_requested_before_writes_block_at_any_segment_size() {
        for limit_offset in [1 << 20, 64 << 20, 512 << 20, 1 << 30] {
            let mut state = SpaceState::<()>::new(BTreeMap::new(), 0);
            for end_offset in (FIRST_RECORD_OFFSET..limit_offset).step_by(64 << 10) {
                let head = WriteHead {
                    segment_number: 0,
                    file: Arc::new(()),
                    end_offset,
                    ready_end_offset: limit_offset,
                    limit_offset,
                };
                let needs_next_segment = head.needs_next_segment(0);
                state.active_head = Some(head);
                for purpose in [
                    AllocationPurpose::CLIENT_SHARD,
                    AllocationPurpose::MovedShard,
                    AllocationPurpose::Tombstone,
                ] {
                    let fits_in_active_segment = matches!(
                        state.append_location(MOVE_BATCH_BYTES_MAX, purpose, 0),
                        AppendLocation::ActiveSegment
                    );
                    assert!(
                        fits_in_active_segment || needs_next_segment,
                        "{purpose:?} at {end_offset} of {limit_offset}"
                    );
                }
            }
        }
    }

    /// A full disk of 15 TB. Walking all its segments for each new one would take minutes.
    #[test]
    fn starting_a_segment_does_not_walk_the_others() {
        const SEGMENT_BYTES: u32 = 64 << 20;
        let space = crate::store::space::SpaceAccounting::<()>::new(
            SEGMENT_BYTES,
            20 << 40,
            SpaceState::new(BTreeMap::new(), 0),
        );
        let mut state = space.lock();
        let started_at = std::time::Instant::now();
        for order in 1..=224_000 {
            let number = state.unused_segment_number();
            assert_eq!(u64::from(number) + 1, order);
            state.start_generation(SegmentHeader {
                generation_id: order,
                order,
                min_sequence: 0,
                format_id: 0,
                segment_bytes: SEGMENT_BYTES,
                number,
            });
            state.active_head = Some(WriteHead {
                segment_number: number,
                file: Arc::new(()),
                end_offset: 0,
                ready_end_offset: 0,
                limit_offset: SEGMENT_BYTES,
            });
            // Two segments are nearly empty, and are worth compacting together.
            let is_sparse = [1_000, 200_000].contains(&number);
            let row = IndexRow {
                segment_number: number,
                offset: FIRST_RECORD_OFFSET,
                payload_bytes: if is_sparse { 1 } else { 63 << 20 },
                sequence: 1,
            };
            state.update_live_stats(&row, true);
            space.publish_dead_bytes(&state);
            assert_eq!(
                state.select_victims(&space, |_, _| true).len(),
                if number > 200_000 { 2 } else { 0 }
            );
            assert!(started_at.elapsed().as_secs() < 60);
        }
    }
}
