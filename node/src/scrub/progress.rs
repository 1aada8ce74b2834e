//! Counters for scrub progress and for the bad shards that scrub has found. They are reported in
//! heartbeats and shown by `tenfour status`.

use super::state::{ScrubPhase, ScrubState};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tenfour_metadata_client::api::cluster::ScrubProgress;
use tenfour_types::DiskId;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ShardProblem {
    /// The data differs from what was written.
    Damaged,
    /// The disk returned an error.
    Unreadable,
    /// The stripe table places the shard on this disk, but the disk's shard index does not list it.
    Missing,
}

#[derive(Default)]
pub(super) struct ScrubCounters(Mutex<BTreeMap<DiskId, DiskCounters>>);

#[derive(Clone, Copy, Default)]
struct DiskCounters {
    state: ScrubState,
    bytes_to_read: u64,
    intact_count: u64,
    damaged_count: u64,
    unreadable_count: u64,
    missing_count: u64,
}

impl ScrubCounters {
    /// Records a disk's scrub state. `bytes_to_read` is the total size of the shards on the disk.
    pub(super) fn set_state(&self, disk_id: DiskId, state: ScrubState, bytes_to_read: u64) {
        let mut counters_by_disk = self.0.lock();
        let disk_counters = counters_by_disk.entry(disk_id).or_default();
        (disk_counters.state, disk_counters.bytes_to_read) = (state, bytes_to_read);
    }

    pub(super) fn record_intact(&self, disk_id: DiskId) {
        self.0.lock().entry(disk_id).or_default().intact_count += 1;
    }

    pub(super) fn record_problem(&self, disk_id: DiskId, problem: ShardProblem) {
        let mut counters_by_disk = self.0.lock();
        let disk_counters = counters_by_disk.entry(disk_id).or_default();
        match problem {
            ShardProblem::Damaged => disk_counters.damaged_count += 1,
            ShardProblem::Unreadable => disk_counters.unreadable_count += 1,
            ShardProblem::Missing => disk_counters.missing_count += 1,
        }
    }

    /// Sums the counters of all disks. The caller must fill in `pending_rebuilds`.
    ///
    /// An operator's scrub request counts as complete once every disk in service has completed it.
    pub(super) fn progress(
        &self,
        latest_request_number: u64,
        is_in_service: impl Fn(DiskId) -> bool,
    ) -> ScrubProgress {
        let counters_by_disk = self.0.lock();
        let mut total = ScrubProgress {
            completed_request: latest_request_number,
            oldest_cycle_age_seconds: Some(0),
            ..ScrubProgress::default()
        };
        for (disk_id, disk_counters) in counters_by_disk.iter() {
            total.intact_shards += disk_counters.intact_count;
            total.damaged_shards += disk_counters.damaged_count;
            total.unreadable_shards += disk_counters.unreadable_count;
            total.missing_shards += disk_counters.missing_count;
            if !is_in_service(*disk_id) {
                continue;
            }
            let state = &disk_counters.state;
            total.completed_request = total.completed_request.min(state.completed_request_number);
            let cycle_age_s = state
                .last_cycle_end_s
                .map(|ended_s| state.uptime_s.saturating_sub(ended_s));
            total.oldest_cycle_age_seconds = total
                .oldest_cycle_age_seconds
                .zip(cycle_age_s)
                .map(|(max_age_s, cycle_age_s)| max_age_s.max(cycle_age_s));
            if state.phase != ScrubPhase::Idle {
                total.disks_in_progress += 1;
                total.bytes_to_read += disk_counters.bytes_to_read.max(state.bytes_read);
                total.bytes_read += state.bytes_read;
            }
        }
        total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_completes_when_last_serving_disk_finishes() {
        let counters = ScrubCounters::default();
        let mut finished_disk_state = ScrubState {
            uptime_s: 100,
            ..ScrubState::default()
        };
        finished_disk_state.start_cycle(3, 1);
        finished_disk_state.finish_cycle();
        let mut scrubbing_disk_state = ScrubState {
            uptime_s: 50,
            ..ScrubState::default()
        };
        scrubbing_disk_state.start_cycle(3, 1);
        scrubbing_disk_state.bytes_read = 10;
        counters.set_state(DiskId(1), finished_disk_state, 70);
        counters.set_state(DiskId(2), scrubbing_disk_state, 40);
        counters.record_problem(DiskId(2), ShardProblem::Missing);
        let progress = counters.progress(3, |_| true);
        assert_eq!(
            (
                progress.completed_request,
                progress.disks_in_progress,
                progress.oldest_cycle_age_seconds
            ),
            (0, 1, None)
        );
        assert_eq!(
            (
                progress.bytes_read,
                progress.bytes_to_read,
                progress.missing_shards
            ),
            (10, 40, 1)
        );
        let first_disk_progress = counters.progress(3, |disk| disk == DiskId(1));
        assert_eq!(
            (
                first_disk_progress.completed_request,
                first_disk_progress.disks_in_progress,
                first_disk_progress.oldest_cycle_age_seconds
            ),
            (3, 0, Some(0))
        );
        assert_eq!(
            first_disk_progress.missing_shards, 1,
            "bad shards on a lost disk still count"
        );
    }
}
