//! Garbage collection counters, reported in heartbeats and shown by `tenfour status`.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use tenfour_metadata_client::api::cluster::GcProgress;

/// Garbage collection statistics for one disk, or summed over a round. A round is one pass over all
/// disks. A copy is one shard as stored on one disk.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct SweepStats {
    pub(super) undecided_copy_count: u64,
    pub(super) unknown_copy_count: u64,
    pub(super) suspended_disk_count: u32,
}

impl SweepStats {
    pub(super) fn add(&mut self, other: Self) {
        self.undecided_copy_count += other.undecided_copy_count;
        self.unknown_copy_count += other.unknown_copy_count;
        self.suspended_disk_count += other.suspended_disk_count;
    }
}

#[derive(Default)]
pub(super) struct GcCounters {
    round_count: AtomicU64,
    tombstoned_copy_count: AtomicU64,
    tombstoned_bytes: AtomicU64,
    undecided_copy_count: AtomicU64,
    unknown_copy_count: AtomicU64,
    suspended_disk_count: AtomicU32,
}

impl GcCounters {
    pub(super) fn record_tombstones(&self, copy_count: usize, tombstoned_bytes: u64) {
        self.tombstoned_copy_count
            .fetch_add(copy_count as u64, Ordering::Relaxed);
        self.tombstoned_bytes
            .fetch_add(tombstoned_bytes, Ordering::Relaxed);
    }

    /// Counts a round that was skipped because nothing had changed.
    pub(super) fn record_skipped_round(&self) {
        self.round_count.fetch_add(1, Ordering::Release);
    }

    pub(super) fn record_round(&self, stats: SweepStats) {
        self.undecided_copy_count
            .store(stats.undecided_copy_count, Ordering::Relaxed);
        self.unknown_copy_count
            .store(stats.unknown_copy_count, Ordering::Relaxed);
        self.suspended_disk_count
            .store(stats.suspended_disk_count, Ordering::Relaxed);
        self.round_count.fetch_add(1, Ordering::Release);
    }

    pub(super) fn progress(&self) -> GcProgress {
        let load = |counter: &AtomicU64| counter.load(Ordering::Acquire);
        GcProgress {
            rounds: load(&self.round_count),
            copies_tombstoned: load(&self.tombstoned_copy_count),
            bytes_tombstoned: load(&self.tombstoned_bytes),
            copies_undecided: load(&self.undecided_copy_count),
            copies_unknown: load(&self.unknown_copy_count),
            disks_suspended: self.suspended_disk_count.load(Ordering::Relaxed),
            bytes_dead: 0,
            bytes_moved: 0,
        }
    }
}
