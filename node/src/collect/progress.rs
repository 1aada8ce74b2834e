//! Garbage collection counters, reported in heartbeats and shown by `status`.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use tenfour_metadata_client::api::cluster::GcProgress;

/// The result of one round over all disks.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct RoundStats {
    pub(super) copies_open: u64,
    pub(super) copies_unknown: u64,
    pub(super) targets_blocked: u32,
}

impl RoundStats {
    pub(super) fn add(&mut self, other: Self) {
        self.copies_open += other.copies_open;
        self.copies_unknown += other.copies_unknown;
        self.targets_blocked += other.targets_blocked;
    }
}

#[derive(Default)]
pub(super) struct Counters {
    rounds: AtomicU64,
    copies_tombstoned: AtomicU64,
    bytes_tombstoned: AtomicU64,
    copies_open: AtomicU64,
    copies_unknown: AtomicU64,
    targets_blocked: AtomicU32,
}

impl Counters {
    pub(super) fn record_tombstones(&self, copies: usize, bytes: u64) {
        self.copies_tombstoned
            .fetch_add(copies as u64, Ordering::Relaxed);
        self.bytes_tombstoned.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts a round that was skipped because nothing had changed.
    pub(super) fn record_skipped_round(&self) {
        self.rounds.fetch_add(1, Ordering::Release);
    }

    pub(super) fn record_round(&self, round: RoundStats) {
        self.copies_open.store(round.copies_open, Ordering::Relaxed);
        self.copies_unknown
            .store(round.copies_unknown, Ordering::Relaxed);
        self.targets_blocked
            .store(round.targets_blocked, Ordering::Relaxed);
        self.rounds.fetch_add(1, Ordering::Release);
    }

    pub(super) fn progress(&self) -> GcProgress {
        let load = |counter: &AtomicU64| counter.load(Ordering::Acquire);
        GcProgress {
            rounds: load(&self.rounds),
            copies_buried: load(&self.copies_tombstoned),
            bytes_buried: load(&self.bytes_tombstoned),
            copies_open: load(&self.copies_open),
            copies_unknown: load(&self.copies_unknown),
            targets_barred: self.targets_blocked.load(Ordering::Relaxed),
            bytes_dead: 0,
            bytes_moved: 0,
        }
    }
}
