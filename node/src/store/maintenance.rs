//! A disk's maintenance thread. It does the following:
//!
//! - Creates and recycles the segment files of the disk's log.
//! - Zeroes segment space before the appender thread writes to it.
//! - Writes checkpoints of the shard index.
//! - When idle, checks that the disk's directory still exists.
//!
//! `generation_journal` defines generations and their order. A *write head* is a segment that is
//! open for appends, with its current write position.
//!
//! Invariants:
//!
//! - The appender is given space only after the file system has allocated it and the segment file's
//!   directory entry is flushed.
//! - If checkpoints include segment headers, each new generation is recorded in the
//!   `generation_journal` before it starts.

use super::errors::{is_no_space, is_out_of_descriptors};
use super::generation_journal::{self, GenerationJournal};
use super::index::FrozenRows;
use super::rebuild::RebuildLimiter;
use super::release::SegmentTruncator;
use super::segment::{FIRST_RECORD_OFFSET, SegmentHeader, segment_file_name};
use super::shared::SharedDiskState;
use super::space::{AllocationPurpose, SpaceState, WriteHead};
use crate::disk::{AlignedBuffer, Disk, IoEngine, write_zeroes};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::bugs::{Bug, is_planted};

const ZERO_BUFFER_BYTES: usize = 256 << 10;
/// Minimum number of bytes that are zeroed per flush.
const ZERO_STEP_BYTES_MIN: u32 = 1 << 20;
/// Interval between directory checks. A full disk rechecks its free space at the same interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long writes to a reopened index may keep failing before the index is considered corrupt.
/// Applies only if the index's database (fjall) reports no cause for the failures.
const INDEX_RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct MaintenanceWorker<D: Disk> {
    pub(super) shared: Arc<SharedDiskState<D>>,
    pub(super) engine: D::IoEngine,
    zero_buffer: AlignedBuffer,
    /// File descriptors for zeroing the active and the next segment, each with its segment number.
    ///
    /// These are separate from the appender's descriptors, because the kernel reports a write-back
    /// error only once per descriptor. Zeroing could otherwise consume an error that the appender's
    /// flush must see.
    zeroing_files: Vec<(u32, D::File)>,
    /// Time of the last directory and free space check.
    last_check_at: Instant,
    /// When checkpoint writes started failing for a reason other than a full disk.
    index_failing_since: Option<Instant>,
    rebuild_limiter: RebuildLimiter,
    /// The generation journal, or `None` until it is opened. A journal is created only if
    /// checkpoints include segment headers and the disk has space for it.
    journal: Option<GenerationJournal<D::File>>,
    /// Number of the next segment whose header is checked.
    next_segment_to_check: u32,
    segment_truncator: SegmentTruncator,
}

enum MaintenanceTask {
    Stop,
    PeriodicCheck,
    RebuildIndex,
    ZeroRange {
        segment_number: u32,
        start_offset: u32,
        end_offset: u32,
    },
    PrepareSegment,
    Checkpoint(FrozenRows),
}

impl<D: Disk> MaintenanceWorker<D> {
    pub(super) fn new(shared: Arc<SharedDiskState<D>>) -> io::Result<Self> {
        let engine = shared.disk.new_engine()?;
        let zero_buffer = AlignedBuffer::zeroed(ZERO_BUFFER_BYTES);
        let zeroing_files = Vec::new();
        let last_check_at = Instant::now();
        let rebuild_limiter = RebuildLimiter::default();
        let index_failing_since = None;
        let journal = None;
        let next_segment_to_check = 0;
        Ok(Self {
            shared,
            engine,
            zero_buffer,
            zeroing_files,
            last_check_at,
            index_failing_since,
            rebuild_limiter,
            journal,
            next_segment_to_check,
            segment_truncator: SegmentTruncator::default(),
        })
    }

    pub(super) fn run(mut self) {
        loop {
            let result = match self.wait_for_next_task() {
                MaintenanceTask::Stop => return self.shut_down(),
                MaintenanceTask::PeriodicCheck => self.run_periodic_checks(),
                MaintenanceTask::RebuildIndex => self.rebuild_index(),
                MaintenanceTask::ZeroRange {
                    segment_number,
                    start_offset,
                    end_offset,
                } => self.zero_range(segment_number, start_offset, end_offset),
                MaintenanceTask::PrepareSegment => self.prepare_next_segment(),
                MaintenanceTask::Checkpoint(frozen_rows) => self.write_checkpoint(frozen_rows),
            };
            match result {
                Ok(()) => {}
                // The task failed before it changed anything, so `wait_for_next_task` will return
                // it again.
                Err(error) if is_out_of_descriptors(&error) => {
                    tracing::warn!(
                        target_id = %self.shared.health.disk_id,
                        %error,
                        "out of file descriptors; disk maintenance will retry"
                    );
                    std::thread::sleep(CHECK_INTERVAL);
                }
                Err(error) => self.shared.health.poison("background maintenance", &error),
            }
            if self.shared.health.is_poisoned() {
                let mut state = self.shared.space.lock();
                state.is_stopping = true;
                self.shared.space.space_ready.notify_all();
                return;
            }
        }
    }

    /// Waits for the next task. The highest priority is to zero the space that the appender will
    /// soon need.
    fn wait_for_next_task(&mut self) -> MaintenanceTask {
        let space = &self.shared.space;
        let mut state = space.lock();
        loop {
            state.mark_unzeroed_space_not_ready();
            let zero_ahead_bytes = state.zero_ahead_bytes();
            let urgent_zeroing_task = next_zeroing_task(&state.active_head, zero_ahead_bytes / 2);
            let is_index_broken = self.shared.index.is_broken();
            let is_checkpoint_pending = state.pending_checkpoint.is_some()
                && !state.is_checkpoint_blocked
                && !is_index_broken;
            if state.is_stopping && !is_checkpoint_pending {
                return MaintenanceTask::Stop;
            }
            if !state.is_stopping {
                if let Some(task) = urgent_zeroing_task {
                    return task;
                }
                let needs_next_segment = state
                    .active_head
                    .as_ref()
                    .is_none_or(|head| head.needs_next_segment(0));
                let is_disk_full = if state.needs_spare_segment {
                    state.is_completely_full
                } else {
                    state.is_full_for_shards
                };
                if state.next_head.is_none() && needs_next_segment && !is_disk_full {
                    return MaintenanceTask::PrepareSegment;
                }
                if is_index_broken
                    && !state.is_appending
                    && self.rebuild_limiter.can_start(Instant::now())
                {
                    state.is_replacing_index = true;
                    return MaintenanceTask::RebuildIndex;
                }
            }
            if is_checkpoint_pending && let Some(frozen_rows) = state.pending_checkpoint.take() {
                return MaintenanceTask::Checkpoint(frozen_rows);
            }
            let background_zeroing_task = next_zeroing_task(&state.active_head, zero_ahead_bytes)
                .or_else(|| next_zeroing_task(&state.next_head, zero_ahead_bytes / 2));
            if let Some(task) = background_zeroing_task {
                return task;
            }
            // Run the periodic check on schedule, no matter how often the thread is woken in
            // between.
            if self.last_check_at.elapsed() >= CHECK_INTERVAL {
                self.last_check_at = Instant::now();
                state.clear_full_flags();
                state.is_checkpoint_blocked = false;
                return MaintenanceTask::PeriodicCheck;
            }
            space
                .maintenance_wakeup
                .wait_until(&mut state, self.last_check_at + CHECK_INTERVAL);
        }
    }

    fn run_periodic_checks(&mut self) -> io::Result<()> {
        self.shared
            .check_dir_unchanged()
            .map_err(io::Error::other)?;
        self.check_next_segment_header()?;
        self.segment_truncator
            .truncate_free_segments(&self.shared, &mut self.engine)?;
        self.shared.update_free_segment_count()
    }

    /// Checks one segment's header per call, in rotation. Rewrites the header if both its copies
    /// are bad, because an index rebuild would otherwise miss the segment.
    ///
    /// This is needed only if checkpoints include the segment headers, because startup then does
    /// not read them from the files. Otherwise startup reads and checks every header.
    fn check_next_segment_header(&mut self) -> io::Result<()> {
        let header = {
            let state = self.shared.space.lock();
            let mut segments = state
                .segments
                .range(self.next_segment_to_check..)
                .chain(&state.segments);
            segments
                .next()
                .filter(|_| state.includes_headers_in_checkpoints)
                .map(|(_, segment)| segment.header)
        };
        let Some(header) = header else { return Ok(()) };
        self.next_segment_to_check = header.number.saturating_add(1);
        let files = match self.shared.disk.open(&segment_file_name(header.number)) {
            Err(error) if is_out_of_descriptors(&error) => return Err(error),
            // Ignore the error here: reads of the segment's shards will report it.
            Err(_) => return Ok(()),
            Ok(file) => [file],
        };
        let read_results = SegmentHeader::read_from_files(&mut self.engine, &files);
        if !read_results
            .iter()
            .any(|read_result| matches!(read_result, Ok(Some(stored_header)) if *stored_header == header))
        {
            tracing::warn!(
                target_id = %self.shared.health.disk_id,
                segment = header.number,
                "rewriting a damaged segment header"
            );
            let write_result = files
                .iter()
                .try_for_each(|file| header.write(&mut self.engine, file));
            // Ignore a full disk: some file systems need free space even to overwrite data. The
            // write is retried when this segment is next checked.
            return write_result.or_else(|error| {
                if is_no_space(&error) {
                    Ok(())
                } else {
                    Err(error)
                }
            });
        }
        Ok(())
    }

    fn shut_down(&self) {
        if let Err(error) = self.shared.index.discard_if_broken() {
            tracing::warn!(
                target_id = %self.shared.health.disk_id,
                %error,
                "failed to remove the disk's damaged shard index at shutdown"
            );
        }
    }

    fn rebuild_index(&mut self) -> io::Result<()> {
        let result = self.rebuild_limiter.try_start_rebuild(&self.shared);
        self.shared.space.lock().is_replacing_index = false;
        (self.index_failing_since, self.last_check_at) = (None, Instant::now());
        result.map_err(|error| {
            io::Error::other(format!("failed to rebuild the shard index: {error}"))
        })
    }

    fn zero_range(
        &mut self,
        segment_number: u32,
        start_offset: u32,
        end_offset: u32,
    ) -> io::Result<()> {
        if self
            .zeroing_files
            .iter()
            .all(|(open_segment_number, _)| *open_segment_number != segment_number)
        {
            self.zeroing_files.truncate(1);
            self.zeroing_files.insert(
                0,
                (
                    segment_number,
                    self.shared.disk.open(&segment_file_name(segment_number))?,
                ),
            );
        }
        let Some((_, file)) = self
            .zeroing_files
            .iter()
            .find(|(open_segment_number, _)| *open_segment_number == segment_number)
        else {
            return Ok(());
        };
        let start = start_offset.into();
        let end = end_offset.into();
        // If the disk is receiving large records, extend the file with `fallocate` instead of
        // writing zeroes. That works only at the end of the file. Space within the file's current
        // length may hold partial writes from a crash, and must be overwritten.
        let has_large_records = self.shared.space.lock().has_large_records;
        let allocate_result = if has_large_records && self.shared.disk.length(file)? == start {
            // No flush is needed: the flush of the first record written here also persists the
            // file's new length.
            self.engine.allocate(file, start, end)
        } else {
            Err(ErrorKind::Unsupported.into())
        };
        let used_fallocate = allocate_result.is_ok();
        let write_result = match allocate_result {
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                write_zeroes(&mut self.engine, file, &self.zero_buffer, start, end)
                    .and_then(|()| self.engine.flush(file))
            }
            result => result,
        };
        let ready_end_result = match write_result {
            Ok(()) => Ok(end_offset),
            Err(error) if is_no_space(&error) => Err(()),
            Err(error) => return Err(error),
        };
        let mut state = self.shared.space.lock();
        state.has_unzeroed_space |= used_fallocate;
        let SpaceState {
            active_head,
            next_head,
            ..
        } = &mut *state;
        for head in [active_head, next_head]
            .into_iter()
            .flatten()
            .filter(|head| head.segment_number == segment_number)
        {
            match ready_end_result {
                Ok(zeroed_end_offset) => {
                    head.ready_end_offset = head.ready_end_offset.max(zeroed_end_offset);
                }
                Err(()) => head.limit_offset = head.ready_end_offset,
            }
        }
        self.shared.space.space_ready.notify_all();
        Ok(())
    }

    /// Prepares the next segment, by recycling one that has no live records or by creating a file.
    /// A crash here leaves a file with no valid header and no records, which the next startup
    /// removes.
    fn prepare_next_segment(&mut self) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        shared.update_creatable_segment_count()?;
        self.open_journal_if_needed()?;
        let (
            recycled_segment_number,
            segment_number,
            order,
            min_sequence,
            free_segment_count,
            may_use_spare_segments,
        ) = {
            let mut state = shared.space.lock();
            let may_use_spare_segments = std::mem::take(&mut state.needs_spare_segment);
            let segments_to_leave_free = if may_use_spare_segments {
                0
            } else {
                state.segments_to_leave_free(&shared.space, AllocationPurpose::CLIENT_SHARD)
            };
            let recyclable_segments = state.recyclable_segments();
            let free_segment_count =
                state.count_free_given_recyclable(&shared.space, &recyclable_segments);
            state.free_segment_count = state.free_segment_count.max(free_segment_count);
            if free_segment_count <= segments_to_leave_free {
                drop(state);
                self.mark_full(may_use_spare_segments);
                return Ok(());
            }
            // Prefer a segment that has not been truncated, since its blocks are still allocated.
            let is_truncated =
                |segment_number: &u32| state.truncated_segments.contains(segment_number);
            let recycled_segment_number =
                recyclable_segments.iter().copied().min_by_key(is_truncated);
            let unused_segment_number = state.unused_segment_number();
            (
                recycled_segment_number,
                recycled_segment_number.unwrap_or(unused_segment_number),
                state.next_order,
                state.next_sequence,
                free_segment_count,
                may_use_spare_segments,
            )
        };
        let header = SegmentHeader {
            generation_id: rand::random(),
            order,
            min_sequence,
            format_id: shared.superblock_file.superblock.format_id,
            segment_bytes: shared.space.segment_bytes,
            number: segment_number,
        };
        let journal_result = self.journal.as_mut().map_or(Ok(()), |journal| {
            journal.record_generation(&mut self.engine, &header)
        });
        let result = journal_result.and_then(|()| match recycled_segment_number {
            Some(_) => self.recycle_segment(&header),
            None => self.create_segment(&header),
        });
        if result.is_err() {
            // Skip this order, because the journal may already contain it. Incrementing
            // `next_order` before every attempt would be simpler, but a checkpoint taken during the
            // attempt must show the generation as not yet started.
            shared.space.lock().next_order += 1;
        }
        match result {
            Ok(head) => self.publish_segment(header, head, free_segment_count - 1),
            Err(error) if is_no_space(&error) => {
                let file_name = segment_file_name(segment_number);
                if recycled_segment_number.is_none() && shared.disk.list()?.contains(&file_name) {
                    shared.disk.remove(&file_name)?;
                }
                self.mark_full(may_use_spare_segments);
            }
            Err(error) => {
                shared.space.lock().needs_spare_segment |= may_use_spare_segments;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Opens the generation journal if checkpoints rely on it. A journal that already exists is
    /// opened in any case, because it must be kept up to date.
    ///
    /// It is not an error if the disk has no space for the journal. The next startup then reads all
    /// segment headers.
    fn open_journal_if_needed(&mut self) -> io::Result<()> {
        if self.journal.is_some() {
            return Ok(());
        }
        let disk = &self.shared.disk;
        let (is_journal_needed, newest_header) = {
            let state = self.shared.space.lock();
            (state.includes_headers_in_checkpoints, state.newest_header())
        };
        let Some(newest_header) = newest_header else {
            return Ok(());
        };
        let can_create = is_journal_needed && self.shared.has_space_for_index();
        if !can_create && !generation_journal::may_exist(disk) {
            return Ok(());
        }
        match GenerationJournal::open_or_create(disk, &mut self.engine, &newest_header) {
            Err(error) if is_no_space(&error) && !generation_journal::may_exist(disk) => Ok(()),
            result => result.map(|journal| self.journal = Some(journal)),
        }
    }

    fn create_segment(&mut self, header: &SegmentHeader) -> io::Result<WriteHead<D::File>> {
        let shared = &self.shared;
        let file_name = segment_file_name(header.number);
        let file = shared.disk.create(&file_name)?;
        header.write(&mut self.engine, &file)?;
        if !is_planted(Bug::DirectoryNotFsynced)
            && let Err(error) = shared.disk.flush_dir()
        {
            // Remove the file, or the retry would fail to create it.
            if is_out_of_descriptors(&error) {
                shared.disk.remove(&file_name)?;
            }
            return Err(error);
        }
        let start_offset = FIRST_RECORD_OFFSET;
        let limit_offset = header.segment_bytes;
        Ok(WriteHead {
            segment_number: header.number,
            file: Arc::new(file),
            end_offset: start_offset,
            ready_end_offset: start_offset,
            limit_offset,
        })
    }

    fn recycle_segment(&mut self, header: &SegmentHeader) -> io::Result<WriteHead<D::File>> {
        let (file, _) = self.shared.open_segment(header.number)?;
        let file_bytes = u32::try_from(self.shared.disk.length(&file)?).unwrap_or(u32::MAX);
        header.write(&mut self.engine, &file)?;
        let ready_end_offset = file_bytes
            .min(header.segment_bytes)
            .max(FIRST_RECORD_OFFSET);
        Ok(WriteHead {
            segment_number: header.number,
            file,
            end_offset: FIRST_RECORD_OFFSET,
            ready_end_offset,
            limit_offset: header.segment_bytes,
        })
    }

    /// Hands a prepared segment to the appender. `free_segment_count` is the number of other free
    /// segments.
    fn publish_segment(
        &self,
        header: SegmentHeader,
        head: WriteHead<D::File>,
        free_segment_count: u64,
    ) {
        let mut state = self.shared.space.lock();
        let was_truncated = state.truncated_segments.remove(&header.number);
        let needs_new_space = !state.start_generation(header) || was_truncated;
        state.creatable_segment_count -=
            u64::from(needs_new_space).min(state.creatable_segment_count);
        state.cache_file(header.number, Arc::clone(&head.file));
        state.next_head = Some(head);
        state.free_segment_count = free_segment_count;
        self.shared.space.space_ready.notify_all();
    }

    fn mark_full(&self, is_completely_full: bool) {
        let mut state = self.shared.space.lock();
        if !state.is_full_for_shards {
            tracing::warn!(target_id = %self.shared.health.disk_id, "the disk is full: no space for another segment file");
        }
        state.is_full_for_shards = true;
        state.is_completely_full |= is_completely_full;
        self.shared.space.space_ready.notify_all();
    }

    /// Writes frozen rows to the index files. If the disk is full, the rows stay in memory. That is
    /// safe, because after a crash they can be recovered from the segments.
    fn write_checkpoint(&mut self, frozen_rows: FrozenRows) -> io::Result<()> {
        let has_space = self.shared.has_space_for_index();
        if has_space && let Err(error) = self.open_journal_if_needed() {
            tracing::warn!(
                target_id = %self.shared.health.disk_id,
                %error,
                "failed to open the disk's journal of reused segments; the next start will be \
                 slower, because it must read all segment headers"
            );
        }
        let is_written = has_space && self.try_write_checkpoint(&frozen_rows);
        let mut state = self.shared.space.lock();
        if is_written {
            (state.checkpointed_order, state.checkpointed_gap) =
                (frozen_rows.position.order, frozen_rows.meta.gap);
            state.raise_free_segment_count(&self.shared.space);
        } else {
            (state.pending_checkpoint, state.is_checkpoint_blocked) = (Some(frozen_rows), true);
        }
        self.shared.space.space_ready.notify_all();
        Ok(())
    }

    /// Writes the rows to fjall, and returns whether that succeeded. If the previous write failed,
    /// reopens the index first, because fjall does not recover from errors such as a full disk.
    fn try_write_checkpoint(&mut self, frozen_rows: &FrozenRows) -> bool {
        let index = &self.shared.index;
        let reopen_result = if self.index_failing_since.is_some() {
            index.reopen_and_verify()
        } else {
            Ok(())
        };
        let Err(error) = reopen_result.and_then(|()| index.write_checkpoint(frozen_rows)) else {
            self.index_failing_since = None;
            return true;
        };
        if self
            .index_failing_since
            .is_some_and(|failing_since| !is_index_error_transient(&error, failing_since.elapsed()))
        {
            self.shared.mark_index_broken(&error);
            return false;
        }
        tracing::warn!(
            target_id = %self.shared.health.disk_id,
            %error,
            "failed to write a checkpoint to the disk's shard index; reopening the index"
        );
        if self.index_failing_since.is_none() || is_out_of_descriptors(&error) {
            self.index_failing_since = Some(Instant::now());
        }
        false
    }
}

/// Returns whether an index that still fails after being reopened may yet recover.
///
/// fjall does not report the cause of errors in its background threads. An error without a cause
/// may therefore be just a temporary lack of file descriptors.
fn is_index_error_transient(error: &fjall::Error, failure_duration: Duration) -> bool {
    let is_unexplained = matches!(error, fjall::Error::Poisoned | fjall::Error::Locked);
    is_out_of_descriptors(error) || (is_unexplained && failure_duration < INDEX_RECOVERY_TIMEOUT)
}

/// Returns a task that zeroes the next range of the write head's segment. Returns `None` if
/// `ahead_bytes` are already zeroed beyond the segment's last record.
///
/// If little zeroed space is left, the range is kept small, because the appender may be waiting for
/// it.
fn next_zeroing_task<F>(
    write_head: &Option<WriteHead<F>>,
    ahead_bytes: u32,
) -> Option<MaintenanceTask> {
    let write_head = write_head.as_ref()?;
    let desired_ready_end = write_head
        .end_offset
        .saturating_add(ahead_bytes)
        .min(write_head.limit_offset);
    if write_head.ready_end_offset >= desired_ready_end {
        return None;
    }
    let max_step_bytes = ZERO_STEP_BYTES_MIN.max(ahead_bytes / 4);
    let step_bytes = write_head
        .ready_end_offset
        .saturating_sub(write_head.end_offset)
        .clamp(ZERO_STEP_BYTES_MIN, max_step_bytes);
    let start_offset = write_head.ready_end_offset;
    let end_offset = write_head
        .ready_end_offset
        .saturating_add(step_bytes)
        .min(write_head.limit_offset);
    Some(MaintenanceTask::ZeroRange {
        segment_number: write_head.segment_number,
        start_offset,
        end_offset,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unexplained_index_failure_is_retried_for_a_minute() {
        let short_duration = Duration::from_secs(2);
        let long_duration = Duration::from_secs(61);
        let emfile_error = fjall::Error::Io(io::Error::from_raw_os_error(libc::EMFILE));
        assert!(is_index_error_transient(&emfile_error, long_duration));
        assert!(
            is_index_error_transient(&fjall::Error::Poisoned, short_duration)
                && !is_index_error_transient(&fjall::Error::Poisoned, long_duration)
        );
        assert!(!is_index_error_transient(
            &fjall::Error::Unrecoverable,
            short_duration
        ));
    }
}
