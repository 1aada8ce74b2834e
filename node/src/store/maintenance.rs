//! A disk's maintenance thread: zeroes space ahead of the appender, creates and recycles segments,
//! writes index checkpoints, and checks the directory when idle.
//!
//! Invariants: space is written and flushed, both file and directory, before the appender gets it;
//! and no segment generation starts that a checkpoint could miss (`generation_journal`).

use super::errors::is_out_of_descriptors;
use super::generation_journal::{self, GenerationJournal};
use super::index::FrozenRows;
use super::rebuild::RebuildLimiter;
use super::segment::{FIRST_RECORD, SegmentHeader, file_name};
use super::shared::Shared;
use super::space::{State, WriteHead};
use crate::disk::{AlignedBuffer, Disk, Engine, write_zeroes};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::bugs::{Bug, is_planted};

const ZEROES_BYTES: usize = 256 << 10;
/// Minimum amount zeroed per flush.
const ZERO_STEP_BYTES_MIN: u32 = 1 << 20;
/// Interval between directory checks, and between a full disk's checks for free space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long index writes may keep failing with no reported cause, although the index was reopened,
/// before the index counts as corrupt.
const INDEX_RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Maintenance<D: Disk> {
    pub(super) shared: Arc<Shared<D>>,
    pub(super) engine: D::Engine,
    zeroes: AlignedBuffer,
    /// Separate descriptors for the active and the next segment. The kernel reports a write-back
    /// error once per descriptor, so zeroing must not consume the error that the appender's flush
    /// should see.
    files: Vec<(u32, D::File)>,
    /// Time of the last directory and free space check.
    last_check: Instant,
    /// When checkpoint writes started failing despite free space.
    index_failing_since: Option<Instant>,
    rebuilds: RebuildLimiter,
    /// `None` while no checkpoint relies on it, or if the disk has no space for it.
    journal: Option<GenerationJournal<D::File>>,
    /// Number of the next segment whose header is checked.
    next_header_check: u32,
}

enum Task {
    Stop,
    Check,
    Rebuild,
    Zero { number: u32, from: u32, to: u32 },
    Prepare,
    Checkpoint(FrozenRows),
}

impl<D: Disk> Maintenance<D> {
    pub(super) fn new(shared: Arc<Shared<D>>) -> io::Result<Self> {
        let engine = shared.disk.engine()?;
        let (zeroes, files, last_check) = (
            AlignedBuffer::zeroed(ZEROES_BYTES),
            Vec::new(),
            Instant::now(),
        );
        let rebuilds = RebuildLimiter::default();
        let (index_failing_since, journal, next_header_check) = (None, None, 0);
        Ok(Self {
            shared,
            engine,
            zeroes,
            files,
            last_check,
            index_failing_since,
            rebuilds,
            journal,
            next_header_check,
        })
    }

    pub(super) fn run(mut self) {
        loop {
            let result = match self.next_task() {
                Task::Stop => return self.shut_down(),
                Task::Check => self.periodic_check(),
                Task::Rebuild => self.rebuild(),
                Task::Zero { number, from, to } => self.zero(number, from, to),
                Task::Prepare => self.prepare(),
                Task::Checkpoint(frozen) => self.checkpoint(frozen),
            };
            match result {
                Ok(()) => {}
                // The task failed before it changed anything, so it is picked again.
                Err(error) if is_out_of_descriptors(&error) => {
                    tracing::warn!(
                        target_id = %self.shared.health.target,
                        %error,
                        "out of file descriptors; disk maintenance will retry"
                    );
                    std::thread::sleep(CHECK_INTERVAL);
                }
                Err(error) => self.shared.health.poison("background maintenance", &error),
            }
            if self.shared.health.is_poisoned() {
                let mut state = self.shared.space.lock();
                state.stopping = true;
                self.shared.space.space_ready.notify_all();
                return;
            }
        }
    }

    /// Waits for the next task. Zeroing space that the appender will soon need has priority.
    fn next_task(&mut self) -> Task {
        let space = &self.shared.space;
        let mut state = space.lock();
        loop {
            let zero_ahead_bytes = state.zero_ahead_bytes();
            let urgent_task = zero_step(&state.active, zero_ahead_bytes / 2);
            let is_broken = self.shared.index.is_broken();
            let is_checkpoint_pending =
                state.checkpoint.is_some() && !state.is_checkpoint_blocked && !is_broken;
            if state.stopping && !is_checkpoint_pending {
                return Task::Stop;
            }
            if !state.stopping {
                if let Some(task) = urgent_task {
                    return task;
                }
                let needs_next_segment = state
                    .active
                    .as_ref()
                    .is_none_or(|head| head.needs_next_segment(0));
                let is_full = if state.needs_spare {
                    state.is_completely_full
                } else {
                    state.is_full
                };
                if state.next.is_none() && needs_next_segment && !is_full {
                    return Task::Prepare;
                }
                if is_broken && !state.is_appending && self.rebuilds.can_start(Instant::now()) {
                    state.is_rebuilding = true;
                    return Task::Rebuild;
                }
            }
            if is_checkpoint_pending && let Some(frozen) = state.checkpoint.take() {
                return Task::Checkpoint(frozen);
            }
            let background_step = zero_step(&state.active, zero_ahead_bytes)
                .or_else(|| zero_step(&state.next, zero_ahead_bytes / 2));
            if let Some(task) = background_step {
                return task;
            }
            // Run the check on schedule, however often the thread is woken.
            if self.last_check.elapsed() >= CHECK_INTERVAL {
                self.last_check = Instant::now();
                state.clear_full();
                state.is_checkpoint_blocked = false;
                return Task::Check;
            }
            space
                .maintenance_wakeup
                .wait_until(&mut state, self.last_check + CHECK_INTERVAL);
        }
    }

    fn periodic_check(&mut self) -> io::Result<()> {
        self.shared.check_dir().map_err(io::Error::other)?;
        self.check_header()?;
        self.shared.update_free_segments()
    }

    /// Checks one segment's header per call, in rotation, if startup no longer reads them all.
    /// Rewrites the header if both copies are bad, since an index rebuild would miss the segment.
    fn check_header(&mut self) -> io::Result<()> {
        let header = {
            let state = self.shared.space.lock();
            let mut next = state
                .segments
                .range(self.next_header_check..)
                .chain(&state.segments);
            next.next()
                .filter(|_| state.checkpoints_headers)
                .map(|(_, segment)| segment.header)
        };
        let Some(header) = header else { return Ok(()) };
        self.next_header_check = header.number.saturating_add(1);
        let files = match self.shared.disk.open(&file_name(header.number)) {
            Err(error) if is_out_of_descriptors(&error) => return Err(error),
            // Reads of the segment's shards will detect the error.
            Err(_) => return Ok(()),
            Ok(file) => [file],
        };
        let stored = SegmentHeader::read(&mut self.engine, &files);
        if !stored
            .iter()
            .any(|stored| matches!(stored, Ok(Some(stored)) if *stored == header))
        {
            tracing::warn!(
                target_id = %self.shared.health.target,
                segment = header.number,
                "rewriting a damaged segment header"
            );
            let written = files
                .iter()
                .try_for_each(|file| header.write(&mut self.engine, file));
            // Some filesystems need free space to overwrite data. The next cycle retries.
            return written.or_else(|error| {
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
                target_id = %self.shared.health.target,
                %error,
                "failed to remove a damaged index"
            );
        }
    }

    fn rebuild(&mut self) -> io::Result<()> {
        let result = self.rebuilds.run(&self.shared);
        self.shared.space.lock().is_rebuilding = false;
        (self.index_failing_since, self.last_check) = (None, Instant::now());
        result.map_err(|error| io::Error::other(format!("rebuilding the index: {error}")))
    }

    fn zero(&mut self, number: u32, from: u32, to: u32) -> io::Result<()> {
        if self
            .files
            .iter()
            .all(|(open_number, _)| *open_number != number)
        {
            self.files.truncate(1);
            self.files
                .insert(0, (number, self.shared.disk.open(&file_name(number))?));
        }
        let Some((_, file)) = self
            .files
            .iter()
            .find(|(open_number, _)| *open_number == number)
        else {
            return Ok(());
        };
        let written = write_zeroes(&mut self.engine, file, &self.zeroes, from.into(), to.into())
            .and_then(|()| self.engine.flush(file));
        let zeroed = match written {
            Ok(()) => Ok(to),
            Err(error) if is_no_space(&error) => Err(()),
            Err(error) => return Err(error),
        };
        let mut state = self.shared.space.lock();
        let State { active, next, .. } = &mut *state;
        for head in [active, next]
            .into_iter()
            .flatten()
            .filter(|head| head.number == number)
        {
            match zeroed {
                Ok(to) => head.zeroed = head.zeroed.max(to),
                Err(()) => head.limit = head.zeroed,
            }
        }
        self.shared.space.space_ready.notify_all();
        Ok(())
    }

    /// Prepares the next segment, by recycling a dead one or creating a file. A crash here leaves a
    /// file with no valid header and no records, which the next start removes.
    fn prepare(&mut self) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        shared.update_file_capacity()?;
        self.open_journal()?;
        let (recycled, number, order, min_sequence, free, wants_spare) = {
            let mut state = shared.space.lock();
            let wants_spare = std::mem::take(&mut state.needs_spare);
            let spare = if wants_spare {
                0
            } else {
                shared.space.spare_segments()
            };
            let recyclable = state.recyclable();
            let free = state.free_segments_given(&shared.space, &recyclable);
            state.free = state.free.max(free);
            if free <= spare {
                drop(state);
                self.mark_full(wants_spare);
                return Ok(());
            }
            let recycled = recyclable.first().copied();
            let unused = (0..)
                .find(|number| !state.segments.contains_key(number))
                .unwrap_or(u32::MAX);
            (
                recycled,
                recycled.unwrap_or(unused),
                state.next_order,
                state.next_sequence,
                free,
                wants_spare,
            )
        };
        let header = SegmentHeader {
            generation_id: rand::random(),
            order,
            min_sequence,
            target_generation: shared.superblock_file.superblock.generation,
            segment_bytes: shared.space.segment_bytes,
            number,
        };
        let recorded = self
            .journal
            .as_mut()
            .map_or(Ok(()), |journal| journal.record(&mut self.engine, &header));
        let prepared = recorded.and_then(|()| match recycled {
            Some(_) => self.recycle(&header),
            None => self.create(&header),
        });
        if prepared.is_err() {
            // Skip this order, which may already be in the journal. It is consumed only now, so
            // checkpoints taken meanwhile report it as not yet started.
            shared.space.lock().next_order += 1;
        }
        match prepared {
            Ok(head) => self.publish(header, head, free - 1),
            Err(error) if is_no_space(&error) => {
                let name = file_name(number);
                if recycled.is_none() && shared.disk.list()?.contains(&name) {
                    shared.disk.remove(&name)?;
                }
                self.mark_full(wants_spare);
            }
            Err(error) => {
                shared.space.lock().needs_spare |= wants_spare;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Opens the generation journal if checkpoints rely on it, or it already exists. Without space
    /// for it, the next start reads all headers.
    fn open_journal(&mut self) -> io::Result<()> {
        if self.journal.is_some() {
            return Ok(());
        }
        let disk = &self.shared.disk;
        let (is_needed, newest) = {
            let state = self.shared.space.lock();
            (state.checkpoints_headers, state.newest())
        };
        let Some(newest) = newest else { return Ok(()) };
        let can_create = is_needed && self.shared.has_space_for_index();
        if !can_create && !generation_journal::exists(disk) {
            return Ok(());
        }
        match GenerationJournal::open(disk, &mut self.engine, &newest) {
            Err(error) if is_no_space(&error) && !generation_journal::exists(disk) => Ok(()),
            opened => opened.map(|journal| self.journal = Some(journal)),
        }
    }

    fn create(&mut self, header: &SegmentHeader) -> io::Result<WriteHead<D::File>> {
        let shared = &self.shared;
        let name = file_name(header.number);
        let file = shared.disk.create(&name)?;
        header.write(&mut self.engine, &file)?;
        if !is_planted(Bug::DirectoryNotFsynced)
            && let Err(error) = shared.disk.flush_dir()
        {
            // Remove the file, which would block the retry.
            if is_out_of_descriptors(&error) {
                shared.disk.remove(&name)?;
            }
            return Err(error);
        }
        let (start, limit) = (FIRST_RECORD, header.segment_bytes);
        Ok(WriteHead {
            number: header.number,
            file: Arc::new(file),
            end: start,
            zeroed: start,
            limit,
        })
    }

    fn recycle(&mut self, header: &SegmentHeader) -> io::Result<WriteHead<D::File>> {
        let (file, _) = self.shared.open_segment(header.number)?;
        let length = u32::try_from(self.shared.disk.length(&file)?).unwrap_or(u32::MAX);
        header.write(&mut self.engine, &file)?;
        let zeroed = length.min(header.segment_bytes).max(FIRST_RECORD);
        Ok(WriteHead {
            number: header.number,
            file,
            end: FIRST_RECORD,
            zeroed,
            limit: header.segment_bytes,
        })
    }

    /// Hands a prepared segment to the appender. `free_segments` is the number of other free
    /// segments.
    fn publish(&self, header: SegmentHeader, head: WriteHead<D::File>, free: u64) {
        let mut state = self.shared.space.lock();
        let is_new = !state.start_generation(header);
        state.files_left -= u64::from(is_new).min(state.files_left);
        state.cache_file(header.number, Arc::clone(&head.file));
        state.next = Some(head);
        state.free = free;
        self.shared.space.space_ready.notify_all();
    }

    fn mark_full(&self, is_completely_full: bool) {
        let mut state = self.shared.space.lock();
        if !state.is_full {
            tracing::warn!(target_id = %self.shared.health.target, "no space for another segment");
        }
        state.is_full = true;
        state.is_completely_full |= is_completely_full;
        self.shared.space.space_ready.notify_all();
    }

    /// Writes rows to the index. If the disk is full they stay in memory, which is safe since they
    /// can be recovered from the segments.
    fn checkpoint(&mut self, frozen: FrozenRows) -> io::Result<()> {
        let has_space = self.shared.has_space_for_index();
        if has_space && let Err(error) = self.open_journal() {
            tracing::warn!(
                target_id = %self.shared.health.target,
                %error,
                "failed to open the segment generation journal; the next start will read all \
                 segment headers"
            );
        }
        let is_written = has_space && self.write_index(&frozen);
        let mut state = self.shared.space.lock();
        if is_written {
            (state.checkpointed_order, state.checkpointed_gap) =
                (frozen.position.order, frozen.meta.gap);
            state.update_free(&self.shared.space);
        } else {
            (state.checkpoint, state.is_checkpoint_blocked) = (Some(frozen), true);
        }
        self.shared.space.space_ready.notify_all();
        Ok(())
    }

    /// Returns whether the rows were written. fjall does not recover from errors such as a full
    /// disk, so it is reopened for the next attempt.
    fn write_index(&mut self, frozen: &FrozenRows) -> bool {
        let index = &self.shared.index;
        let opened = if self.index_failing_since.is_some() {
            index.reopen()
        } else {
            Ok(())
        };
        let Err(error) = opened.and_then(|()| index.write(frozen)) else {
            self.index_failing_since = None;
            return true;
        };
        if self
            .index_failing_since
            .is_some_and(|since| !is_transient(&error, since.elapsed()))
        {
            self.shared.mark_index_broken(&error);
            return false;
        }
        tracing::warn!(
            target_id = %self.shared.health.target,
            %error,
            "failed to write the index; reopening it"
        );
        if self.index_failing_since.is_none() || is_out_of_descriptors(&error) {
            self.index_failing_since = Some(Instant::now());
        }
        false
    }
}

/// Returns whether an index that still fails after reopening may recover. fjall does not report its
/// threads' errors, which may have been a lack of file descriptors.
fn is_transient(error: &fjall::Error, failing_for: Duration) -> bool {
    let is_unexplained = matches!(error, fjall::Error::Poisoned | fjall::Error::Locked);
    is_out_of_descriptors(error) || (is_unexplained && failing_for < INDEX_RECOVERY_TIMEOUT)
}

/// Returns the next range to zero, if fewer than `ahead_bytes` bytes are ready. The first step is
/// small, since the appender may be waiting for it.
fn zero_step<F>(head: &Option<WriteHead<F>>, ahead_bytes: u32) -> Option<Task> {
    let head = head.as_ref()?;
    let goal = head.end.saturating_add(ahead_bytes).min(head.limit);
    if head.zeroed >= goal {
        return None;
    }
    let step_max = ZERO_STEP_BYTES_MIN.max(ahead_bytes / 4);
    let step = head
        .zeroed
        .saturating_sub(head.end)
        .clamp(ZERO_STEP_BYTES_MIN, step_max);
    let (from, to) = (
        head.zeroed,
        head.zeroed.saturating_add(step).min(head.limit),
    );
    Some(Task::Zero {
        number: head.number,
        from,
        to,
    })
}

fn is_no_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unexplained_index_failure_is_retried_for_a_minute() {
        let (soon, late) = (Duration::from_secs(2), Duration::from_secs(61));
        let without_descriptors = fjall::Error::Io(io::Error::from_raw_os_error(libc::EMFILE));
        assert!(is_transient(&without_descriptors, late));
        assert!(
            is_transient(&fjall::Error::Poisoned, soon)
                && !is_transient(&fjall::Error::Poisoned, late)
        );
        assert!(!is_transient(&fjall::Error::Unrecoverable, soon));
    }
}
