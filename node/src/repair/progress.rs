//! Repair progress counters, reported in heartbeats and shown by `tenfour status`. A round is one
//! repair pass over this node's shards.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;
use tenfour_metadata_client::api::cluster::RepairProgress;

#[derive(Default)]
pub(super) struct RepairCounters {
    shards_remaining: AtomicU64,
    shards_rebuilt: AtomicU64,
    bytes_rebuilt: AtomicU64,
    bytes_read: AtomicU64,
    /// The number of disks that were in service at the start of the last complete round.
    pub(super) checked_disk_count: AtomicUsize,
    /// The current round's start time, and the value of `bytes_rebuilt` at that time. `None`
    /// between rounds.
    round_start: Mutex<Option<(Instant, u64)>>,
}

impl RepairCounters {
    /// Starts a round that has `shard_count` shards to check or repair.
    pub(super) fn start_round(&self, shard_count: u64) {
        self.shards_remaining.store(shard_count, Ordering::Relaxed);
        *self.round_start.lock() =
            Some((Instant::now(), self.bytes_rebuilt.load(Ordering::Relaxed)));
    }

    pub(super) fn end_round(&self) {
        *self.round_start.lock() = None;
    }

    /// Overwrites the count of remaining shards. Called at the end of a round, with the number of
    /// shards that are left.
    pub(super) fn set_shards_remaining(&self, shard_count: u64) {
        self.shards_remaining.store(shard_count, Ordering::Relaxed);
    }

    /// Records that `shard_count` more shards are now on their home disks, which are the disks that
    /// the cluster map assigns to them.
    pub(super) fn record_shards_at_home(&self, shard_count: usize) {
        let subtract_shard_count =
            |remaining_count: u64| Some(remaining_count.saturating_sub(shard_count as u64));
        // Cannot fail: the closure always returns `Some`.
        let _ = self.shards_remaining.fetch_update(
            Ordering::Relaxed,
            Ordering::Relaxed,
            subtract_shard_count,
        );
    }

    pub(super) fn record_rebuilt_shard(&self, bytes: usize) {
        self.shards_rebuilt.fetch_add(1, Ordering::Relaxed);
        self.bytes_rebuilt
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn record_bytes_read(&self, bytes: usize) {
        self.bytes_read.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn progress(&self) -> RepairProgress {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let bytes_rebuilt = load(&self.bytes_rebuilt);
        let bytes_per_second = self
            .round_start
            .lock()
            .map_or(0, |(started_at, bytes_at_start)| {
                let elapsed_ms = (started_at.elapsed().as_millis() as u64).max(1);
                (bytes_rebuilt - bytes_at_start.min(bytes_rebuilt)).saturating_mul(1000)
                    / elapsed_ms
            });
        RepairProgress {
            shards_left: load(&self.shards_remaining),
            shards_rebuilt: load(&self.shards_rebuilt),
            bytes_rebuilt,
            bytes_read: load(&self.bytes_read),
            bytes_per_second,
        }
    }
}
