//! Space accounting for a disk's log. Tracks the segment files, their live data and the next write
//! position. Also tracks how much space is already zeroed ahead of that position.
//!
//! Records are appended to the *active* segment. A segment is *sealed* once the next one becomes
//! active.
//!
//! This module does no I/O. The `maintenance` module writes zeroes and segment headers, and the
//! `appender` module writes records.
//!
//! Invariant: records are placed only in space that is already allocated to the segment file, so
//! record writes cannot fail with `ENOSPC`. While the average record is small, that space is also
//! zeroed and flushed in advance, so that `fdatasync` has no file metadata to persist.

mod gap;
mod scavenge;
mod spare;
mod state;
mod victims;

pub(super) use scavenge::ScavengeCandidate;
pub(super) use state::{Segment, SpaceState, WriteHead};

use crate::config::COMPACTION_BYTES_PER_SECOND_DEFAULT;
use parking_lot::{Condvar, Mutex, MutexGuard};
use state::AppendLocation;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tenfour_types::flow::ReserveAccess;
use tenfour_types::invariant;

pub(super) struct SpaceAccounting<F> {
    state: Mutex<SpaceState<F>>,
    /// Signalled when the maintenance thread has work.
    pub(super) maintenance_wakeup: Condvar,
    /// Signalled when space becomes ready for records, or when the disk is found to be full.
    pub(super) space_ready: Condvar,
    /// Signalled to wake the compactor early.
    pub(super) compactor_wakeup: Condvar,
    pub(super) segment_bytes: u32,
    pub(super) capacity_bytes: u64,
    /// Compaction rate limit in bytes per second; 0 means unlimited.
    pub(super) compaction_bytes_per_second: AtomicU64,
    /// Total bytes moved by compaction.
    pub(super) compaction_moved_bytes: AtomicU64,
    /// Bytes of deleted or superseded records in sealed segments, as last computed by the
    /// compactor. Cached because walking all segments is too slow for status queries.
    pub(super) dead_bytes: AtomicU64,
}

/// The kind of record that space is allocated for. A few spare segments are reserved for tombstones
/// and compaction, and new shards may not use them. Without that reserve, nothing could be deleted
/// from a full disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AllocationPurpose {
    Shard(ReserveAccess),
    Tombstone,
    MovedShard,
    /// A tombstone that compaction writes. Compaction writes one to delete the old copy of a moved
    /// shard, and also moves existing tombstones.
    MovedTombstone,
}

impl AllocationPurpose {
    pub(super) const CLIENT_SHARD: Self = Self::Shard(ReserveAccess::None);
}

pub(super) enum AllocationOutcome<F> {
    Allocated {
        segment_number: u32,
        generation_id: u64,
        offset: u32,
        file: Arc<F>,
    },
    /// The active segment is full and the next one is ready. The caller must flush, call
    /// [`SpaceAccounting::roll_segment`] and retry.
    NextSegment,
    /// The maintenance thread is still preparing the space. The caller must flush, call
    /// [`SpaceAccounting::wait_for_space`] and retry.
    Pending,
    Full,
}

impl<F> SpaceAccounting<F> {
    pub(super) fn new(segment_bytes: u32, capacity_bytes: u64, state: SpaceState<F>) -> Self {
        let space = Self {
            state: Mutex::new(state),
            maintenance_wakeup: Condvar::new(),
            space_ready: Condvar::new(),
            compactor_wakeup: Condvar::new(),
            segment_bytes,
            capacity_bytes,
            compaction_bytes_per_second: AtomicU64::new(COMPACTION_BYTES_PER_SECOND_DEFAULT),
            compaction_moved_bytes: AtomicU64::new(0),
            dead_bytes: AtomicU64::new(0),
        };
        // The real number of free segments is not known yet. Start with a count that is just high
        // enough to let tombstones be appended to the active segment. Otherwise, on a full disk,
        // that segment would never fill up, and so never be sealed and compacted.
        let mut state = space.lock();
        state.free_segment_count =
            state.segments_to_leave_free(&space, AllocationPurpose::Tombstone);
        drop(state);
        space
    }

    /// Returns the number of segments that fit in `capacity_bytes`.
    pub(super) fn segments_max(&self) -> u64 {
        self.capacity_bytes / u64::from(self.segment_bytes)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, SpaceState<F>> {
        self.state.lock()
    }

    /// Allocates space for one record at the end of the log.
    pub(super) fn allocate(
        &self,
        record_bytes: u32,
        purpose: AllocationPurpose,
    ) -> AllocationOutcome<F> {
        let mut state = self.lock();
        let segments_to_leave_free = state.segments_to_leave_free(self, purpose);
        match state.append_location(record_bytes, purpose, segments_to_leave_free) {
            AppendLocation::ActiveSegment => {}
            AppendLocation::NextSegment => return AllocationOutcome::NextSegment,
            AppendLocation::Full => return AllocationOutcome::Full,
            append_location @ (AppendLocation::NotReady | AppendLocation::NeedsSpareSegment) => {
                state.needs_spare_segment |=
                    matches!(append_location, AppendLocation::NeedsSpareSegment);
                self.maintenance_wakeup.notify_one();
                return AllocationOutcome::Pending;
            }
        }
        state.update_mean_record_size(record_bytes);
        let needs_maintenance = state.needs_maintenance(record_bytes);
        let SpaceState {
            active_head,
            segments,
            ..
        } = &mut *state;
        let Some(head) = active_head else {
            return AllocationOutcome::Pending;
        };
        let segment_number = head.segment_number;
        let offset = head.end_offset;
        let file = Arc::clone(&head.file);
        head.end_offset += record_bytes;
        invariant!(
            head.end_offset <= head.ready_end_offset.min(head.limit_offset),
            "a record in segment {segment_number} ends beyond the allocated space"
        );
        if needs_maintenance {
            self.maintenance_wakeup.notify_one();
        }
        let generation_id = segments
            .get(&segment_number)
            .map_or(0, |segment| segment.header.generation_id);
        AllocationOutcome::Allocated {
            segment_number,
            generation_id,
            offset,
            file,
        }
    }

    /// Waits until [`Self::allocate`] no longer returns `Pending`.
    pub(super) fn wait_for_space(&self, record_bytes: u32, purpose: AllocationPurpose) {
        let mut state = self.lock();
        while !state.is_stopping {
            let segments_to_leave_free = state.segments_to_leave_free(self, purpose);
            match state.append_location(record_bytes, purpose, segments_to_leave_free) {
                AppendLocation::NotReady => {}
                AppendLocation::NeedsSpareSegment => state.needs_spare_segment = true,
                AppendLocation::ActiveSegment
                | AppendLocation::NextSegment
                | AppendLocation::Full => return,
            }
            self.maintenance_wakeup.notify_one();
            self.space_ready.wait(&mut state);
        }
    }

    /// Makes the next segment the active one.
    pub(super) fn roll_segment(&self) {
        let mut state = self.lock();
        if let Some(next_head) = state.next_head.take() {
            state.active_head = Some(next_head);
            self.maintenance_wakeup.notify_one();
            self.compactor_wakeup.notify_one();
        }
    }

    /// Returns a segment's open file, if it is cached.
    pub(super) fn cached_file(&self, segment_number: u32) -> Option<Arc<F>> {
        self.lock().open_files.get(&segment_number).cloned()
    }

    /// Returns the number of live shards on the disk, and their total size.
    pub(super) fn live_records_and_bytes(&self) -> (u64, u64) {
        self.lock().live_records_and_bytes
    }
}
