//! The compactor thread: empties segments with little live data, so that they can be reused.
//!
//! The `space` module selects the segments to empty (*victims*). It selects them only if fewer
//! segments will be in use afterwards, so compaction terminates. If there are none and the disk is
//! full, `scavenge` reclaims smaller amounts of garbage.
//!
//! The compactor reads and verifies a victim's live records. The appender thread then appends them
//! to the log again (see `moves`). A victim's tombstone is appended again only if the record that
//! it deletes is still on the disk. I/O is rate-limited unless the disk is nearly full.
//!
//! While the shard index is being rebuilt, the compactor cannot tell which records are live. It
//! scans segments into the index instead (see `backfill`).
//!
//! Invariant: a segment that could not be emptied is retried only when one of these holds:
//!
//! - It has fewer live records than at the last attempt.
//! - Half of the disk's segments have been reused since that attempt. About half of the segment's
//!   tombstones are then obsolete, because the records that they delete have been overwritten.

mod backfill;
mod scavenge;

use super::appender::{AppendJob, MoveBatch, RecordToMove};
use super::index::IndexRow;
use super::queue::JobQueue;
use super::record::{RecordMemory, ShardKey, TOMBSTONES_PER_RECORD_MAX, Tombstone, VerifiedRecord};
use super::release::TRUNCATE_DELAY;
use super::scan::{RecordContent, SegmentScanner};
use super::segment::{FIRST_RECORD_OFFSET, SegmentHeader};
use super::shared::SharedDiskState;
use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, read_one_range};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};
use tenfour_types::Scaled;
use tenfour_types::record::record_bytes;
use tenfour_types::shard_service::ShardError;

/// Interval between checks for work.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Compactor<D: Disk, M> {
    shared: Arc<SharedDiskState<D>>,
    engine: D::IoEngine,
    append_queue: Arc<JobQueue<AppendJob<M>>>,
    /// Compaction attempts that did not empty their segment, keyed by the segment's
    /// `generation_id`.
    incomplete_attempts: HashMap<u64, IncompleteAttempt>,
    /// The dead bytes that each segment had when it was last examined for scavenging, keyed by its
    /// `generation_id`.
    scavenged_dead_bytes: HashMap<u64, u64>,
    /// Tombstones for the old copies of moved records, which could not be written because of an
    /// error. Without these tombstones, deleting a new copy and then rebuilding the index would
    /// resurrect the old copy.
    ///
    /// Tombstones that were read from a victim are not kept here, because the next scan of that
    /// victim finds them again.
    pending_tombstones: Vec<Tombstone>,
    /// An emptied segment can be freed only after an index checkpoint. This is the time since which
    /// emptied segments have been waiting for one.
    checkpoint_wait_started_at: Option<Instant>,
}

struct IncompleteAttempt {
    /// Number of live records that remained.
    live_record_count: u64,
    /// Compaction is retried once the disk's `next_order` counter exceeds this value, even if
    /// `live_record_count` has not decreased. That counter increases whenever a segment is created
    /// or reused.
    retry_after_order: u64,
}

/// The contents of a segment that must be appended again.
#[derive(Default)]
struct LiveContents {
    record_locations: Vec<(ShardKey, IndexRow)>,
    tombstones: Vec<Tombstone>,
    /// The size of all records in the segment, live or not.
    written_bytes: usize,
}

/// Returns a key that uniquely identifies the record that a tombstone deletes.
fn tombstone_id(tombstone: &Tombstone) -> (u64, u64) {
    (tombstone.segment_generation_id, tombstone.sequence)
}

impl<D: Disk, M: RecordMemory> Compactor<D, M> {
    pub(super) fn new(
        shared: Arc<SharedDiskState<D>>,
        append_queue: Arc<JobQueue<AppendJob<M>>>,
    ) -> std::io::Result<Self> {
        Ok(Self {
            engine: shared.disk.new_engine()?,
            shared,
            append_queue,
            incomplete_attempts: HashMap::new(),
            scavenged_dead_bytes: HashMap::new(),
            pending_tombstones: Vec::new(),
            checkpoint_wait_started_at: None,
        })
    }

    pub(super) fn run(mut self) {
        let mut is_scavenging = false;
        while self.wait_for_next_poll(is_scavenging) {
            if self.shared.index.is_incomplete() {
                is_scavenging = false;
                self.backfill_index();
                continue;
            }
            self.request_overdue_checkpoint();
            let victims = self.select_victims();
            is_scavenging = victims.is_empty() && self.scavenge_one_segment();
            for victim_header in victims {
                if let Err(error) = self.compact_segment(&victim_header) {
                    tracing::debug!(
                        segment = victim_header.number,
                        %error,
                        "failed to compact a segment; will retry"
                    );
                    break;
                }
            }
        }
    }

    /// Asks the appender for a checkpoint if emptied segments have waited `TRUNCATE_DELAY` for one.
    /// Otherwise an idle disk would never return their space to the file system.
    fn request_overdue_checkpoint(&mut self) {
        if !self.shared.space.lock().awaits_checkpoint() {
            self.checkpoint_wait_started_at = None;
            return;
        }
        let waiting_since = self
            .checkpoint_wait_started_at
            .get_or_insert_with(Instant::now);
        if waiting_since.elapsed() >= TRUNCATE_DELAY.scaled() {
            self.checkpoint_wait_started_at = None;
            // An empty `MoveBatch` makes the appender start a checkpoint. Ignore the error if the
            // queue is full, because such a busy disk takes checkpoints anyway.
            let (sender, _) = sync_channel(1);
            drop(
                self.append_queue
                    .push(AppendJob::Move(MoveBatch::default(), sender)),
            );
        }
    }

    /// Waits until it is time to look for work again. Returns false if the disk is stopping, or is
    /// poisoned (out of service after a fatal error).
    fn wait_for_next_poll(&self, has_work: bool) -> bool {
        let mut state = self.shared.space.lock();
        if !has_work && !state.is_stopping && state.gap.is_none() {
            self.shared
                .space
                .compactor_wakeup
                .wait_for(&mut state, POLL_INTERVAL);
        }
        !state.is_stopping && !self.shared.health.is_poisoned()
    }

    fn select_victims(&mut self) -> Vec<SegmentHeader> {
        let state = self.shared.space.lock();
        self.shared.space.publish_dead_bytes(&state);
        self.incomplete_attempts
            .retain(|generation_id, _| state.current_generation_ids.contains(generation_id));
        let should_retry = |generation_id, live_record_count| {
            let is_retry_due = |attempt: &IncompleteAttempt| {
                live_record_count < attempt.live_record_count
                    || state.next_order > attempt.retry_after_order
            };
            self.incomplete_attempts
                .get(&generation_id)
                .is_none_or(is_retry_due)
        };
        state.select_victims(&self.shared.space, should_retry)
    }

    fn compact_segment(&mut self, header: &SegmentHeader) -> Result<(), ShardError> {
        let LiveContents {
            record_locations,
            mut tombstones,
            ..
        } = self.find_live_contents(header)?;
        let usable_bytes = self.shared.space.segment_bytes - FIRST_RECORD_OFFSET;
        // If the needed tombstones alone would fill more than half a segment, skip compaction until
        // some of them become obsolete.
        if tombstones.len().div_ceil(TOMBSTONES_PER_RECORD_MAX) * BLOCK_BYTES
            <= usable_bytes as usize / 2
        {
            let victim_tombstone_ids: HashSet<(u64, u64)> =
                tombstones.iter().map(tombstone_id).collect();
            {
                let state = self.shared.space.lock();
                tombstones.extend(self.pending_tombstones.drain(..).filter(|tombstone| {
                    state
                        .current_generation_ids
                        .contains(&tombstone.segment_generation_id)
                }));
            }
            let move_result = self.evacuate_segment(header, record_locations, &mut tombstones);
            tombstones.retain(|tombstone| !victim_tombstone_ids.contains(&tombstone_id(tombstone)));
            self.pending_tombstones = tombstones;
            move_result?;
            self.clear_tombstone_refs(header);
        }
        let state = self.shared.space.lock();
        self.shared.space.publish_dead_bytes(&state);
        let remaining_segment = state
            .segments
            .get(&header.number)
            .filter(|segment| segment.header.generation_id == header.generation_id);
        if let Some(segment) = remaining_segment {
            let retry_after_order = state.next_order + state.segments.len() as u64 / 2;
            self.incomplete_attempts.insert(
                header.generation_id,
                IncompleteAttempt {
                    live_record_count: segment.live_stats.record_count,
                    retry_after_order,
                },
            );
        }
        Ok(())
    }

    /// Moves `live_record_locations` to the end of the log. Also writes `tombstones`, and a
    /// tombstone for each moved record's old copy. After an error, `tombstones` holds those that
    /// were not written.
    fn evacuate_segment(
        &mut self,
        header: &SegmentHeader,
        live_record_locations: Vec<(ShardKey, IndexRow)>,
        tombstones: &mut Vec<Tombstone>,
    ) -> Result<(), ShardError> {
        let mut live_record_locations = live_record_locations.into_iter().peekable();
        while live_record_locations.peek().is_some() {
            let mut move_batch = MoveBatch::default();
            let mut batch_bytes = 0;
            // A batch is not split, so a larger one would leave the rest of the segment unused.
            let space = &self.shared.space;
            let batch_bytes_max = space
                .move_batch_bytes()
                .min(space.active_segment_free_bytes());
            while let Some((key, row)) = live_record_locations.next_if(|(_, row)| {
                let next_record_bytes = record_bytes(row.payload_bytes as usize) as u32;
                batch_bytes == 0 || batch_bytes + next_record_bytes <= batch_bytes_max
            }) {
                batch_bytes += record_bytes(row.payload_bytes as usize) as u32;
                move_batch
                    .records
                    .extend(self.read_or_mark_damaged(header, key, row));
            }
            // Write only full tombstone records, until the last one.
            let tombstone_count = tombstones.len() - tombstones.len() % TOMBSTONES_PER_RECORD_MAX;
            move_batch
                .tombstones
                .extend_from_slice(&tombstones[..tombstone_count]);
            let old_copy_tombstones = self.submit_moves(move_batch)?;
            tombstones.drain(..tombstone_count);
            tombstones.extend(old_copy_tombstones);
            self.sleep_for_rate_limit(u64::from(batch_bytes));
        }
        self.submit_moves(MoveBatch {
            tombstones: tombstones.clone(),
            ..MoveBatch::default()
        })?;
        tombstones.clear();
        Ok(())
    }

    /// Marks the segment's tombstones as no longer needed, so that the segment can be reused. The
    /// tombstones must already have been rewritten elsewhere.
    fn clear_tombstone_refs(&self, header: &SegmentHeader) {
        let mut state = self.shared.space.lock();
        state.clear_tombstone_refs(header);
        state.raise_free_segment_count(&self.shared.space);
        self.shared.space.maintenance_wakeup.notify_one();
    }

    /// Scans a segment's record headers for live records and needed tombstones.
    fn find_live_contents(&mut self, header: &SegmentHeader) -> Result<LiveContents, ShardError> {
        let current_generation_ids = self.shared.space.lock().current_generation_ids.clone();
        let (file, generation_id) = self
            .shared
            .open_segment(header.number)
            .map_err(|_| ShardError::DiskIo)?;
        let file_bytes = self
            .shared
            .disk
            .length(&file)
            .map_err(|_| ShardError::DiskIo)?;
        if generation_id != header.generation_id {
            return Err(ShardError::NotFound);
        }
        let mut live_contents = LiveContents::default();
        let mut scanner = SegmentScanner::new(
            &mut self.engine,
            file.as_ref(),
            file_bytes,
            *header,
            FIRST_RECORD_OFFSET,
            false,
        );
        while let Some(record) = scanner.next_record() {
            live_contents.written_bytes += record.record_bytes as usize;
            match record.content {
                RecordContent::Shard(shard_header) => {
                    let key = ShardKey::from(&shard_header);
                    let row = self.shared.locate_if_present(&key)?;
                    let is_indexed_copy = |row: &IndexRow| {
                        (row.segment_number, row.offset) == (header.number, record.offset)
                    };
                    live_contents
                        .record_locations
                        .extend(row.filter(is_indexed_copy).map(|row| (key, row)));
                }
                RecordContent::Tombstones(tombstones) => {
                    let is_needed = |tombstone: &Tombstone| {
                        tombstone.segment_generation_id != header.generation_id
                            && current_generation_ids.contains(&tombstone.segment_generation_id)
                    };
                    live_contents
                        .tombstones
                        .extend(tombstones.into_iter().filter(is_needed));
                }
                RecordContent::Torn(_) => {}
            }
        }
        Ok(live_contents)
    }

    /// Reads and verifies a record. A damaged or unreadable record is left in place and marked for
    /// repair.
    fn read_or_mark_damaged(
        &mut self,
        header: &SegmentHeader,
        key: ShardKey,
        row: IndexRow,
    ) -> Option<RecordToMove> {
        let record_len = record_bytes(row.payload_bytes as usize);
        let (file, _) = self.shared.open_segment(header.number).ok()?;
        let mut record_buffer = AlignedBuffer::zeroed(record_len);
        let read_result = read_one_range(
            &mut self.engine,
            &file,
            u64::from(row.offset),
            &mut record_buffer,
        );
        if let Err(error) = &read_result {
            tracing::warn!(
                segment = header.number,
                %error,
                "failed to read a shard record while compacting a segment file"
            );
        }
        match read_result.map(|()| VerifiedRecord::verify(record_buffer, record_len)) {
            Ok(Ok(record)) if record.key() == key => Some(RecordToMove { row, record }),
            _ if self.shared.locate(&key) == Ok(row) => {
                self.shared.index.mark_damaged(key);
                None
            }
            _ => None,
        }
    }

    fn submit_moves(&self, move_batch: MoveBatch) -> Result<Vec<Tombstone>, ShardError> {
        if move_batch.is_empty() {
            return Ok(Vec::new());
        }
        let (sender, receiver) = sync_channel(1);
        self.append_queue
            .push(AppendJob::Move(move_batch, sender))
            .map_err(|_| ShardError::Overloaded)?;
        receiver.recv().map_err(|_| ShardError::DiskOutOfService)?
    }

    fn sleep_for_rate_limit(&self, moved_bytes: u64) {
        let bytes_per_second = self
            .shared
            .space
            .compaction_bytes_per_second
            .load(Ordering::Relaxed);
        let mut state = self.shared.space.lock();
        let delay_ms = (moved_bytes * 1000)
            .checked_div(bytes_per_second)
            .unwrap_or(0);
        let deadline = Instant::now() + Duration::from_millis(delay_ms);
        while Instant::now() < deadline
            && !state.is_nearly_full(&self.shared.space)
            && !state.is_stopping
        {
            self.shared
                .space
                .compactor_wakeup
                .wait_until(&mut state, deadline);
        }
    }
}
