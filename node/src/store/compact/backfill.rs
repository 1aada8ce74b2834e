//! Backfill: scans unindexed segments into the shard index while the disk keeps serving requests.
//! The unindexed range of the log is called the *gap*.
//!
//! Segments are scanned in write order. A later record of a shard therefore supersedes an earlier
//! one, and each tombstone is applied after the record that it deletes.
//!
//! The compactor thread scans the records, and the appender thread adds them to the index. The scan
//! pauses regularly while foreground requests are arriving, so that they get most of the disk's
//! time. Index checkpoints record the scan's progress, so that the scan resumes after a restart.
//!
//! Invariant: the scan starts only after the appender has erased any partly written (torn) records
//! that a crash left behind.

use super::Compactor;
use crate::disk::Disk;
use crate::store::appender::{AppendJob, BackfillBatch};
use crate::store::errors::is_out_of_descriptors;
use crate::store::index::{ROWS_BEFORE_CHECKPOINT, UnindexedRange};
use crate::store::queue::JobQueue;
use crate::store::record::{RecordMemory, ShardKey, Tombstone};
use crate::store::scan::{RecordContent, ScannedRecord, SegmentScanner};
use crate::store::segment::{FIRST_RECORD_OFFSET, SegmentHeader, segment_file_name};
use crate::store::shared::SharedDiskState;
use std::sync::atomic::Ordering;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};
use tenfour_types::shard_service::ShardError;

/// Shards per backfill batch. Shard writes wait while a batch is applied.
const SHARDS_PER_BATCH: usize = 256;
/// How long the scan runs between checks for foreground requests. If any arrived, the scan pauses
/// for `PAUSE_FACTOR` times as long as it ran, up to `PAUSE_MAX`.
const TIME_SLICE: Duration = Duration::from_millis(20);
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of attempts to scan a partly unreadable segment. If more than
/// `UNREADABLE_SEGMENTS_MAX` segments remain unreadable, the disk is considered failed.
const SCAN_ATTEMPTS_MAX: u32 = 3;
const UNREADABLE_SEGMENTS_MAX: usize = 8;
/// Delay before a retry after an error. When the index holds too many rows in memory, the scan also
/// polls at this interval until a checkpoint has flushed them.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Backfill produces a tombstone for each scanned record that a newer write has superseded. At most
/// this many are queued in `pending_tombstones`, and any more are discarded.
const PENDING_TOMBSTONES_MAX: usize = 64 << 10;

type AppendQueue<M> = JobQueue<AppendJob<M>>;

impl<D: Disk, M: RecordMemory> Compactor<D, M> {
    /// Scans until the index is complete or an error occurs.
    pub(super) fn backfill_index(&mut self) {
        if let Err(error) = self.scan_unindexed_segments() {
            tracing::debug!(%error, "failed to rebuild the disk's shard index; will retry");
            sleep_unless_stopping(&self.shared, RETRY_INTERVAL);
        }
    }

    fn scan_unindexed_segments(&mut self) -> Result<(), ShardError> {
        // Wait until the appender has erased the torn records. The empty job is a barrier: the
        // appender handles it only after it has erased them.
        submit_backfill_batch(&self.append_queue, None)?;
        let (gap_and_headers, rebuild_generation) = {
            let state = self.shared.space.lock();
            (
                state.unindexed_segments(),
                self.shared.index.rebuild_generation(),
            )
        };
        let Some((gap, segment_headers)) = gap_and_headers else {
            return Ok(());
        };
        self.shared.rebuild_progress.start(segment_headers.len());
        tracing::info!(
            segments = segment_headers.len(),
            "rebuilding the disk's shard index from its segments"
        );
        let mut remaining_gap = Some(gap);
        let mut unreadable_segment_count = 0;
        for header in &segment_headers {
            let Some(gap) = remaining_gap else { break };
            let mut outcome = SegmentScanOutcome {
                remaining_gap: Some(gap),
                has_unreadable_blocks: true,
            };
            for attempts_left in (0..SCAN_ATTEMPTS_MAX).rev() {
                outcome =
                    self.backfill_segment(gap, rebuild_generation, header, attempts_left == 0)?;
                if !outcome.has_unreadable_blocks {
                    break;
                }
                sleep_unless_stopping(&self.shared, RETRY_INTERVAL);
            }
            remaining_gap = outcome.remaining_gap;
            unreadable_segment_count += usize::from(outcome.has_unreadable_blocks);
            if unreadable_segment_count > UNREADABLE_SEGMENTS_MAX {
                // Take the disk out of service. Otherwise its unreadable records would be treated
                // as dead and overwritten.
                self.shared
                    .health
                    .poison("rebuilding the index", &"too many segments are unreadable");
                return Err(ShardError::DiskOutOfService);
            }
            self.shared.rebuild_progress.record_segment_scanned();
        }
        if let Some(gap) = remaining_gap {
            // No segments exist in the rest of the gap, so close it with an empty batch.
            let empty_batch = BackfillBatch {
                gap,
                index_generation: rebuild_generation,
                remaining_gap: None,
                segment_number: 0,
                records: Vec::new(),
            };
            submit_backfill_batch(&self.append_queue, Some(empty_batch))?;
        }
        tracing::info!("finished rebuilding the disk's shard index");
        Ok(())
    }

    /// Scans a segment into the index. If part of the segment is unreadable and this is not the
    /// last attempt, the segment stays in the gap, so that it is scanned again.
    fn backfill_segment(
        &mut self,
        gap: UnindexedRange,
        rebuild_generation: u64,
        header: &SegmentHeader,
        is_last_attempt: bool,
    ) -> Result<SegmentScanOutcome, ShardError> {
        let Self {
            shared,
            engine,
            append_queue,
            pending_tombstones,
            ..
        } = self;
        let open_result = shared.disk.open(&segment_file_name(header.number));
        let open_result = open_result.and_then(|file| Ok((shared.disk.length(&file)?, file)));
        let (file_bytes, file) = open_result.map_err(|error| {
            if is_out_of_descriptors(&error) {
                return ShardError::Overloaded;
            }
            shared.health.poison("rebuilding the index", &error);
            ShardError::DiskOutOfService
        })?;
        let mut scanner = SegmentScanner::new(
            engine,
            &file,
            file_bytes,
            *header,
            FIRST_RECORD_OFFSET,
            false,
        );
        let mut throttle = BackfillThrottle::new(shared);
        loop {
            // Skip records past the gap's end. They were written after the rebuild started, and may
            // not be durable yet.
            let is_in_gap = |record: &ScannedRecord| {
                header.order < gap.last_order || record.offset < gap.end_offset
            };
            let mut records = Vec::new();
            let mut shard_count = 0;
            let mut is_at_end = false;
            while shard_count < SHARDS_PER_BATCH {
                shared
                    .rebuild_progress
                    .record_disk_response()
                    .map_err(|_| ShardError::DiskOutOfService)?;
                let Some(record) = scanner.next_record().filter(is_in_gap) else {
                    is_at_end = true;
                    break;
                };
                for key in record_keys(&record) {
                    // Warm the index's cache, so that the appender's own lookup does not wait for
                    // the disk.
                    shared
                        .index
                        .get(&key)
                        .map_err(|error| shared.handle_index_error(&error))?;
                    shard_count += 1;
                }
                records.push(record);
                throttle.pause_if_busy(shared);
            }
            let has_unreadable_blocks = scanner.has_unreadable_blocks();
            let is_segment_done = is_at_end && (is_last_attempt || !has_unreadable_blocks);
            let remaining_gap = if is_segment_done {
                gap.remaining_after(header.order)
            } else {
                Some(gap)
            };
            let batch = BackfillBatch {
                gap,
                index_generation: rebuild_generation,
                remaining_gap,
                segment_number: header.number,
                records,
            };
            let new_tombstones = submit_backfill_batch(append_queue, Some(batch))?;
            pending_tombstones.extend(
                new_tombstones
                    .into_iter()
                    .take(PENDING_TOMBSTONES_MAX.saturating_sub(pending_tombstones.len())),
            );
            while shared.index.recent_row_count() >= ROWS_BEFORE_CHECKPOINT {
                sleep_unless_stopping(shared, RETRY_INTERVAL);
                submit_backfill_batch(append_queue, None)?;
            }
            if is_at_end {
                return Ok(SegmentScanOutcome {
                    remaining_gap,
                    has_unreadable_blocks,
                });
            }
        }
    }
}

struct SegmentScanOutcome {
    /// The index's gap after the scan.
    remaining_gap: Option<UnindexedRange>,
    has_unreadable_blocks: bool,
}

/// Pauses the scan regularly, so that foreground requests get most of the disk's time.
struct BackfillThrottle {
    slice_started_at: Instant,
    request_count_at_slice_start: u64,
}

impl BackfillThrottle {
    fn new<D: Disk>(shared: &SharedDiskState<D>) -> Self {
        Self {
            slice_started_at: Instant::now(),
            request_count_at_slice_start: shared.health.request_count.load(Ordering::Relaxed),
        }
    }

    /// If the current time slice is over and foreground requests arrived during it, pauses the
    /// scan.
    fn pause_if_busy<D: Disk>(&mut self, shared: &SharedDiskState<D>) {
        let elapsed = self.slice_started_at.elapsed();
        if elapsed >= TIME_SLICE {
            if shared.health.request_count.load(Ordering::Relaxed)
                != self.request_count_at_slice_start
            {
                sleep_unless_stopping(shared, (elapsed * PAUSE_FACTOR).min(PAUSE_MAX));
            }
            *self = Self::new(shared);
        }
    }
}

/// Returns the shard keys that a record refers to.
fn record_keys(record: &ScannedRecord) -> Vec<ShardKey> {
    match &record.content {
        RecordContent::Shard(shard_header) => vec![ShardKey::from(shard_header)],
        RecordContent::Tombstones(tombstones) => {
            tombstones.iter().map(|tombstone| tombstone.key).collect()
        }
        RecordContent::Torn(_) => Vec::new(),
    }
}

/// Submits a batch to the appender, and waits until it is applied.
fn submit_backfill_batch<M: RecordMemory>(
    append_queue: &AppendQueue<M>,
    batch: Option<BackfillBatch>,
) -> Result<Vec<Tombstone>, ShardError> {
    let (sender, receiver) = sync_channel(1);
    append_queue
        .push_background(AppendJob::Backfill(batch, sender))
        .map_err(|_| ShardError::Overloaded)?;
    receiver.recv().map_err(|_| ShardError::DiskOutOfService)?
}

fn sleep_unless_stopping<D: Disk>(shared: &SharedDiskState<D>, duration: Duration) {
    let mut state = shared.space.lock();
    if !state.is_stopping {
        shared.space.compactor_wakeup.wait_for(&mut state, duration);
    }
}
