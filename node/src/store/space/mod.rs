//! The segments of a target: which there are, what lives in them, where the next record goes, and what is zeroed ahead.
//!
//! Only bookkeeping: the files are written by `maintenance` (zeroes, headers) and by `appender` (records). Invariant: a record is
//! placed only into space that was written and flushed before, so that its own `fdatasync` has no allocation to make durable and
//! cannot run out of space.

mod gap;
mod spare;
mod state;
mod victims;

pub(super) use state::{Segment, State, WriteHead};

use crate::config::MOVED_BYTES_PER_SECOND_DEFAULT;
use parking_lot::{Condvar, Mutex, MutexGuard};
use state::Placement;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

pub(super) struct Space<F> {
    state: Mutex<State<F>>,
    /// Maintenance has something to do.
    pub(super) work: Condvar,
    /// Space is there, or there will be none.
    pub(super) ready: Condvar,
    /// Who makes space rests here.
    pub(super) idle: Condvar,
    pub(super) segment_bytes: u32,
    pub(super) capacity_bytes: u64,
    /// Bytes a second that are moved to make space; 0 for as many as can be.
    pub(super) moved_per_second: AtomicU64,
    /// Bytes that were.
    pub(super) moved_bytes: AtomicU64,
    /// [`State::dead_bytes`] when who makes space last looked: to walk all segments takes too long for who only asks.
    pub(super) dead_bytes: AtomicU64,
}

/// What a record is for. Tombstones and what is moved to make space may use a reserve that shards may not, or a full target could never
/// be emptied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    Shard,
    Tombstone,
    Move,
    /// For the old copy of what was moved, or itself moved.
    MovedTombstone,
}

/// Where a record can go.
pub(super) enum Allocation<F> {
    At {
        number: u32,
        generation: u64,
        offset: u32,
        file: Arc<F>,
    },
    /// The segment is used up and the next one is ready: flush, turn the page, ask again.
    NextSegment,
    /// Being zeroed: flush, wait, ask again.
    NotYet,
    Full,
}

impl<F> Space<F> {
    pub(super) fn new(segment_bytes: u32, capacity_bytes: u64, state: State<F>) -> Self {
        let space = Self {
            state: Mutex::new(state),
            work: Condvar::new(),
            ready: Condvar::new(),
            idle: Condvar::new(),
            segment_bytes,
            capacity_bytes,
            moved_per_second: AtomicU64::new(MOVED_BYTES_PER_SECOND_DEFAULT),
            moved_bytes: AtomicU64::new(0),
            dead_bytes: AtomicU64::new(0),
        };
        // Tombstones go on where they went, or the segment would never be done with and emptied.
        space.lock().free = space.reserved_segments(Purpose::Tombstone);
        space
    }

    /// Segments that there may be.
    pub(super) fn segments_max(&self) -> u64 {
        self.capacity_bytes / u64::from(self.segment_bytes)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State<F>> {
        self.state.lock()
    }

    /// Takes the place for a record of so many bytes.
    pub(super) fn allocate(&self, bytes: u32, purpose: Purpose) -> Allocation<F> {
        let mut state = self.lock();
        match state.placement(bytes, purpose, self.reserved_segments(purpose)) {
            Placement::Here => {}
            Placement::Next => return Allocation::NextSegment,
            Placement::Full => return Allocation::Full,
            later @ (Placement::Later | Placement::Spare) => {
                state.needs_spare |= matches!(later, Placement::Spare);
                self.work.notify_one();
                return Allocation::NotYet;
            }
        }
        let runs_low = state.runs_low(bytes);
        let State { active, segments, .. } = &mut *state;
        let Some(head) = active else { return Allocation::NotYet };
        let (number, offset, file) = (head.number, head.end, Arc::clone(&head.file));
        head.end += bytes;
        if runs_low {
            self.work.notify_one();
        }
        let generation = segments.get(&number).map_or(0, |segment| segment.header.generation);
        Allocation::At { number, generation, offset, file }
    }

    /// Waits until [`Space::allocate`] has something new to say.
    pub(super) fn wait(&self, bytes: u32, purpose: Purpose) {
        let mut state = self.lock();
        while !state.stopping {
            match state.placement(bytes, purpose, self.reserved_segments(purpose)) {
                Placement::Later => {}
                Placement::Spare => state.needs_spare = true,
                Placement::Here | Placement::Next | Placement::Full => return,
            }
            self.work.notify_one();
            self.ready.wait(&mut state);
        }
    }

    /// Makes the next segment the one that is appended to.
    pub(super) fn roll_segment(&self) {
        let mut state = self.lock();
        if let Some(next) = state.next.take() {
            state.active = Some(next);
            self.work.notify_one();
            self.idle.notify_one();
        }
    }

    /// An open segment file, if it is kept.
    pub(super) fn file(&self, number: u32) -> Option<Arc<F>> {
        self.lock().files.get(&number).cloned()
    }

    /// Shards and bytes that live on the target.
    pub(super) fn totals(&self) -> (u64, u64) {
        self.lock().totals
    }
}
