//! Reading segments that the index lacks into it, while the target is served.
//!
//! They are read in the order in which they were written, so that later copies take the place of earlier ones, and tombstones find what they bury. While
//! others use the disk it rests for a multiple of the time that it reads. What was read the appender notes; the checkpoints say how far it is, and the
//! next start goes on from there.
//!
//! Invariant: nothing is read before the appender has erased what a crash has left of records.

use super::Compactor;
use crate::disk::Disk;
use crate::store::appender::{AppendJob, BackfillBatch};
use crate::store::errors::is_out_of_descriptors;
use crate::store::index::{Gap, ROWS_BEFORE_CHECKPOINT};
use crate::store::queue::Queue;
use crate::store::record::{RecordMemory, ShardKey, Tombstone};
use crate::store::scan::{Entry, ScannedRecord, SegmentScanner};
use crate::store::segment::{FIRST_RECORD, SegmentHeader, file_name};
use crate::store::shared::Shared;
use std::sync::atomic::Ordering;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};
use tenfour_types::shard_service::ShardError;

/// Shards whose records are noted together: those that are stored meanwhile wait for them.
const BATCH_SHARDS: usize = 256;
/// It reads for so long; then, beside requests, it does not for so many times as long as that took.
const TIME_SLICE: Duration = Duration::from_millis(20);
const IDLE_FACTOR: u32 = 3;
const IDLE_MAX: Duration = Duration::from_secs(1);
/// A segment of which a part cannot be read is read so often. With more than so many of them it is the disk that is going.
const ATTEMPTS_MAX: u32 = 3;
const UNREADABLE_MAX: usize = 8;
/// Until rows that wait for a checkpoint have become fewer, or what went wrong has passed.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Copies that are remembered to be buried.
const PENDING_TOMBSTONES_MAX: usize = 64 << 10;

type AppendQueue<M> = Queue<AppendJob<M>>;

impl<D: Disk, M: RecordMemory> Compactor<D, M> {
    /// Goes on until the index lacks nothing, or something goes wrong.
    pub(super) fn backfill(&mut self) {
        if let Err(error) = self.read_gap() {
            tracing::debug!(%error, "index rebuild failed; will retry");
            pause(&self.shared, RETRY_INTERVAL);
        }
    }

    fn read_gap(&mut self) -> Result<(), ShardError> {
        // Answered when what is torn has been erased.
        submit(&self.queue, None)?;
        let (unread, generation) = {
            let state = self.shared.space.lock();
            (state.unindexed_segments(), self.shared.index.generation())
        };
        let Some((gap, segments)) = unread else { return Ok(()) };
        self.shared.rebuild_progress.begin(segments.len());
        tracing::info!(segments = segments.len(), "rebuilding the index from segments");
        let (mut remaining_gap, mut unreadable) = (Some(gap), 0);
        for header in &segments {
            let Some(gap) = remaining_gap else { break };
            let mut read = SegmentOutcome { remaining_gap: Some(gap), has_unreadable: true };
            for tries_left in (0..ATTEMPTS_MAX).rev() {
                read = self.read_segment((gap, generation), header, tries_left == 0)?;
                if !read.has_unreadable {
                    break;
                }
                pause(&self.shared, RETRY_INTERVAL);
            }
            remaining_gap = read.remaining_gap;
            unreadable += usize::from(read.has_unreadable);
            if unreadable > UNREADABLE_MAX {
                // What nobody can read would be taken for dead, and written over.
                self.shared.health.poison("rebuilding the index", &"too many segments are unreadable");
                return Err(ShardError::TargetOut);
            }
            self.shared.rebuild_progress.segment_read();
        }
        if let Some(gap) = remaining_gap {
            // The last ones are not there.
            let empty_batch =
                BackfillBatch { gap, generation, remaining_gap: None, segment: 0, found: Vec::new() };
            submit(&self.queue, Some(empty_batch))?;
        }
        tracing::info!("index rebuild finished");
        Ok(())
    }

    /// Reads a segment. Where a part of it cannot be read, it goes on lacking, unless this is the last try.
    fn read_segment(
        &mut self,
        (gap, generation): (Gap, u64),
        header: &SegmentHeader,
        is_last_try: bool,
    ) -> Result<SegmentOutcome, ShardError> {
        let Self { shared, engine, queue, pending_tombstones, .. } = self;
        let opened = shared.disk.open(&file_name(header.number));
        let opened = opened.and_then(|file| Ok((shared.disk.length(&file)?, file)));
        let (length, file) = opened.map_err(|error| {
            if is_out_of_descriptors(&error) {
                return ShardError::Overloaded;
            }
            shared.health.poison("rebuilding the index", &error);
            ShardError::TargetOut
        })?;
        let mut scan = SegmentScanner::new(engine, &file, length, *header, FIRST_RECORD, false);
        let mut throttle = Throttle::new(shared);
        loop {
            // What follows its end was written since, and may not be durable yet.
            let is_in_gap = |found: &ScannedRecord| header.order < gap.to || found.offset < gap.end;
            let (mut found, mut shards, mut is_read) = (Vec::new(), 0, false);
            while shards < BATCH_SHARDS {
                shared.rebuild_progress.step().map_err(|_| ShardError::TargetOut)?;
                let Some(record) = scan.next_record().filter(is_in_gap) else {
                    is_read = true;
                    break;
                };
                for key in keys(&record) {
                    // The appender has to ask again, and is to wait for no disk then.
                    shared.index.get(&key).map_err(|error| shared.index_failed(&error))?;
                    shards += 1;
                }
                found.push(record);
                throttle.yield_if_busy(shared);
            }
            let has_unreadable = scan.has_unreadable();
            let is_done = is_read && (is_last_try || !has_unreadable);
            let remaining_gap = if is_done { gap.after(header.order) } else { Some(gap) };
            let batch = BackfillBatch { gap, generation, remaining_gap, segment: header.number, found };
            let superseded = submit(queue, Some(batch))?;
            pending_tombstones.extend(
                superseded.into_iter().take(PENDING_TOMBSTONES_MAX.saturating_sub(pending_tombstones.len())),
            );
            while shared.index.recent_rows() >= ROWS_BEFORE_CHECKPOINT {
                pause(shared, RETRY_INTERVAL);
                submit(queue, None)?;
            }
            if is_read {
                return Ok(SegmentOutcome { remaining_gap, has_unreadable });
            }
        }
    }
}

/// What came of reading a segment.
struct SegmentOutcome {
    /// What the index lacks now.
    remaining_gap: Option<Gap>,
    /// A part of the segment cannot be read.
    has_unreadable: bool,
}

/// Leaves the disk to others.
struct Throttle {
    started: Instant,
    requests: u64,
}

impl Throttle {
    fn new<D: Disk>(shared: &Shared<D>) -> Self {
        Self { started: Instant::now(), requests: shared.health.requests.load(Ordering::Relaxed) }
    }

    /// Rests after a while, if something was asked for meanwhile.
    fn yield_if_busy<D: Disk>(&mut self, shared: &Shared<D>) {
        let took = self.started.elapsed();
        if took >= TIME_SLICE {
            if shared.health.requests.load(Ordering::Relaxed) != self.requests {
                pause(shared, (took * IDLE_FACTOR).min(IDLE_MAX));
            }
            *self = Self::new(shared);
        }
    }
}

/// The shards that a record speaks of.
fn keys(found: &ScannedRecord) -> Vec<ShardKey> {
    match &found.entry {
        Entry::Shard(shard) => vec![ShardKey::from(shard)],
        Entry::Tombstones(entries) => entries.iter().map(|entry| entry.key).collect(),
        Entry::Torn(_) => Vec::new(),
    }
}

/// Has the appender note it.
fn submit<M: RecordMemory>(
    queue: &AppendQueue<M>,
    batch: Option<BackfillBatch>,
) -> Result<Vec<Tombstone>, ShardError> {
    let (sender, receiver) = sync_channel(1);
    queue.push_background(AppendJob::Backfill(batch, sender)).map_err(|_| ShardError::Overloaded)?;
    receiver.recv().map_err(|_| ShardError::TargetOut)?
}

fn pause<D: Disk>(shared: &Shared<D>, time: Duration) {
    let mut state = shared.space.lock();
    if !state.stopping {
        shared.space.idle.wait_for(&mut state, time);
    }
}
