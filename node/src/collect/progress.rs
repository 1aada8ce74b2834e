//! What garbage collection has done and what it knows of: for heartbeats, and so for `status`.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use tenfour_metadata_client::api::cluster::CollectProgress;

/// What one look at all copies of all targets came to.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Round {
    pub(super) copies_open: u64,
    pub(super) copies_unknown: u64,
    pub(super) targets_barred: u32,
}

impl Round {
    pub(super) fn add(&mut self, of_one: Self) {
        self.copies_open += of_one.copies_open;
        self.copies_unknown += of_one.copies_unknown;
        self.targets_barred += of_one.targets_barred;
    }
}

#[derive(Default)]
pub(super) struct Counters {
    rounds: AtomicU64,
    copies_buried: AtomicU64,
    bytes_buried: AtomicU64,
    copies_open: AtomicU64,
    copies_unknown: AtomicU64,
    targets_barred: AtomicU32,
}

impl Counters {
    pub(super) fn buried(&self, copies: usize, bytes: u64) {
        self.copies_buried.fetch_add(copies as u64, Ordering::Relaxed);
        self.bytes_buried.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Nothing has changed since the last round: another one would find what that did.
    pub(super) fn nothing_new(&self) {
        self.rounds.fetch_add(1, Ordering::Release);
    }

    pub(super) fn finished(&self, round: Round) {
        self.copies_open.store(round.copies_open, Ordering::Relaxed);
        self.copies_unknown.store(round.copies_unknown, Ordering::Relaxed);
        self.targets_barred.store(round.targets_barred, Ordering::Relaxed);
        self.rounds.fetch_add(1, Ordering::Release);
    }

    pub(super) fn progress(&self) -> CollectProgress {
        let of = |counter: &AtomicU64| counter.load(Ordering::Acquire);
        CollectProgress {
            rounds: of(&self.rounds),
            copies_buried: of(&self.copies_buried),
            bytes_buried: of(&self.bytes_buried),
            copies_open: of(&self.copies_open),
            copies_unknown: of(&self.copies_unknown),
            targets_barred: self.targets_barred.load(Ordering::Relaxed),
            bytes_dead: 0,
            bytes_moved: 0,
        }
    }
}
