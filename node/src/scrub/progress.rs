//! Scrub progress and findings, reported in heartbeats and shown by `status`.

use super::state::{Phase, ScrubState};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tenfour_metadata_client::api::cluster::ScrubProgress;
use tenfour_types::TargetId;

/// The problem found with a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Finding {
    /// The data differs from what was written.
    Damaged,
    /// The disk returned an error.
    Unreadable,
    /// The stripe table expects it here, but the index does not list it.
    Missing,
}

#[derive(Default)]
pub(super) struct Counters(Mutex<BTreeMap<TargetId, TargetCounters>>);

#[derive(Clone, Copy, Default)]
struct TargetCounters {
    state: ScrubState,
    bytes_to_read: u64,
    intact: u64,
    damaged: u64,
    unreadable: u64,
    missing: u64,
}

impl Counters {
    /// Records a disk's scrub state, and the total size of its copies.
    pub(super) fn set_state(&self, target: TargetId, state: ScrubState, bytes_to_read: u64) {
        let mut by_disk = self.0.lock();
        let target_counters = by_disk.entry(target).or_default();
        (target_counters.state, target_counters.bytes_to_read) = (state, bytes_to_read);
    }

    pub(super) fn record_intact(&self, target: TargetId) {
        self.0.lock().entry(target).or_default().intact += 1;
    }

    pub(super) fn record_finding(&self, target: TargetId, finding: Finding) {
        let mut by_disk = self.0.lock();
        let target_counters = by_disk.entry(target).or_default();
        match finding {
            Finding::Damaged => target_counters.damaged += 1,
            Finding::Unreadable => target_counters.unreadable += 1,
            Finding::Missing => target_counters.missing += 1,
        }
    }

    /// Sums the counters of all disks. Only disks in service count towards completing a request.
    /// The caller fills in the number of shards that await repair.
    pub(super) fn progress(
        &self,
        requested: u64,
        is_serving: impl Fn(TargetId) -> bool,
    ) -> ScrubProgress {
        let by_disk = self.0.lock();
        let mut sum = ScrubProgress {
            fulfilled: requested,
            ended_seconds_ago: Some(0),
            ..ScrubProgress::default()
        };
        for (target, target_counters) in by_disk.iter() {
            sum.whole += target_counters.intact;
            sum.damaged += target_counters.damaged;
            sum.unreadable += target_counters.unreadable;
            sum.missing += target_counters.missing;
            if !is_serving(*target) {
                continue;
            }
            let state = &target_counters.state;
            sum.fulfilled = sum.fulfilled.min(state.completed_request);
            let ago = state
                .ended_s
                .map(|ended| state.uptime_s.saturating_sub(ended));
            sum.ended_seconds_ago = sum
                .ended_seconds_ago
                .zip(ago)
                .map(|(longest, ago)| longest.max(ago));
            if state.phase != Phase::Idle {
                sum.running += 1;
                sum.bytes_to_read += target_counters.bytes_to_read.max(state.bytes_read);
                sum.bytes_read += state.bytes_read;
            }
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_completes_when_last_serving_target_finishes() {
        let counters = Counters::default();
        let mut first = ScrubState {
            uptime_s: 100,
            ..ScrubState::default()
        };
        first.begin(3, 1);
        first.end();
        let mut second = ScrubState {
            uptime_s: 50,
            ..ScrubState::default()
        };
        second.begin(3, 1);
        second.bytes_read = 10;
        counters.set_state(TargetId(1), first, 70);
        counters.set_state(TargetId(2), second, 40);
        counters.record_finding(TargetId(2), Finding::Missing);
        let progress = counters.progress(3, |_| true);
        assert_eq!(
            (
                progress.fulfilled,
                progress.running,
                progress.ended_seconds_ago
            ),
            (0, 1, None)
        );
        assert_eq!(
            (
                progress.bytes_read,
                progress.bytes_to_read,
                progress.missing
            ),
            (10, 40, 1)
        );
        let first_disk_only = counters.progress(3, |target| target == TargetId(1));
        assert_eq!(
            (
                first_disk_only.fulfilled,
                first_disk_only.running,
                first_disk_only.ended_seconds_ago
            ),
            (3, 0, Some(0))
        );
        assert_eq!(
            first_disk_only.missing, 1,
            "findings on a lost disk still count"
        );
    }
}
