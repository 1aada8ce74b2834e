//! Garbage collection counters, reported in heartbeats and shown by `tenfour status`.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use tenfour_metadata_client::api::cluster::GcProgress;

/// Statistics of the garbage collection of one disk, or their sum over one pass (round) over all
/// disks. A copy is one shard as stored on one disk.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct RoundStats {
    pub(super) copies_undecided: u64,
    pub(super) copies_unknown: u64,
    pub(super) disks_suspended: u32,
}

impl RoundStats {
    pub(super) fn add(&mut self, other: Self) {
        self.copies_undecided += other.copies_undecided;
        self.copies_unknown += other.copies_unknown;
        self.disks_suspended += other.disks_suspended;
    }
}

#[derive(Default)]
pub(super) struct GcCounters {
    rounds: AtomicU64,
    copies_tombstoned: AtomicU64,
    bytes_tombstoned: AtomicU64,
    copies_undecided: AtomicU64,
    copies_unknown: AtomicU64,
    disks_suspended: AtomicU32,
}

impl GcCounters {
    pub(super) fn record_tombstones(&self, copy_count: usize, bytes: u64) {
        self.copies_tombstoned
            .fetch_add(copy_count as u64, Ordering::Relaxed);
        self.bytes_tombstoned.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts a round that was skipped because nothing had changed.
    pub(super) fn record_skipped_round(&self) {
        self.rounds.fetch_add(1, Ordering::Release);
    }

    pub(super) fn record_round(&self, stats: RoundStats) {
        self.copies_undecided
            .store(stats.copies_undecided, Ordering::Relaxed);
        self.copies_unknown
            .store(stats.copies_unknown, Ordering::Relaxed);
        self.disks_suspended
            .store(stats.disks_suspended, Ordering::Relaxed);
        self.rounds.fetch_add(1, Ordering::Release);
    }

    pub(super) fn progress(&self) -> GcProgress {
        let load = |counter: &AtomicU64| counter.load(Ordering::Acquire);
        GcProgress {
            rounds: load(&self.rounds),
            copies_tombstoned: load(&self.copies_tombstoned),
            bytes_tombstoned: load(&self.bytes_tombstoned),
            copies_undecided: load(&self.copies_undecided),
            copies_unknown: load(&self.copies_unknown),
            disks_suspended: self.disks_suspended.load(Ordering::Relaxed),
            bytes_dead: 0,
            bytes_moved: 0,
        }
    }
}
