//! Repair throughput over the last minute, computed from the byte counters that nodes report.
//!
//! A node's first report only sets its baseline. If a node's counter decreases, the node has
//! restarted and is counting from zero again.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};
use tenfour_types::NodeId;

const AVERAGING_WINDOW: Duration = Duration::from_secs(60);
/// No rate is reported if the samples span less time than this.
const SAMPLE_SPAN_MIN: Duration = Duration::from_secs(3);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct RepairRate {
    last_bytes_by_node: BTreeMap<NodeId, u64>,
    total_bytes: u64,
    /// Samples of `total_bytes` from the last minute, at most one per second.
    total_bytes_samples: VecDeque<(Instant, u64)>,
}

impl RepairRate {
    /// Records a sample. `bytes_by_node` holds the bytes that each node has repaired since its
    /// process started.
    pub(super) fn record_sample(
        &mut self,
        now: Instant,
        bytes_by_node: impl IntoIterator<Item = (NodeId, u64)>,
    ) {
        if self
            .total_bytes_samples
            .back()
            .is_some_and(|(sampled_at, _)| {
                now.saturating_duration_since(*sampled_at) < SAMPLE_INTERVAL
            })
        {
            return;
        }
        for (node, reported_bytes) in bytes_by_node {
            let previous_bytes = self
                .last_bytes_by_node
                .insert(node, reported_bytes)
                .unwrap_or(reported_bytes);
            self.total_bytes += reported_bytes
                .checked_sub(previous_bytes)
                .unwrap_or(reported_bytes);
        }
        self.total_bytes_samples.push_back((now, self.total_bytes));
        while self
            .total_bytes_samples
            .front()
            .is_some_and(|(sampled_at, _)| {
                now.saturating_duration_since(*sampled_at) > AVERAGING_WINDOW
            })
        {
            self.total_bytes_samples.pop_front();
        }
    }

    /// Returns bytes per second, or `None` if the rate is unknown or zero.
    pub(super) fn bytes_per_second(&self) -> Option<u64> {
        // Exclude the idle time before repair started. The total stays constant while repair is
        // idle, so start at the last sample that still has the window's initial total.
        let last_sample = self.total_bytes_samples.back()?;
        let total_at_window_start = self.total_bytes_samples.front()?.1;
        let start_sample = self
            .total_bytes_samples
            .iter()
            .rev()
            .find(|(_, sample_total)| *sample_total == total_at_window_start)?;
        let elapsed = last_sample.0.saturating_duration_since(start_sample.0);
        let repaired_bytes = last_sample.1 - start_sample.1;
        (elapsed >= SAMPLE_SPAN_MIN)
            .then(|| repaired_bytes.saturating_mul(1000) / elapsed.as_millis().max(1) as u64)
            .filter(|rate| *rate > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    fn bytes_by_node(bytes: &[u64]) -> impl Iterator<Item = (NodeId, u64)> {
        (1..).map(NodeId).zip(bytes.iter().copied())
    }

    #[test]
    fn rate_needs_minimum_window_and_counts_only_observed_bytes() {
        let mut repair_rate = RepairRate::default();
        let started_at = Instant::now();
        let instant_at = |seconds| started_at + Duration::from_secs(seconds);
        repair_rate.record_sample(instant_at(0), bytes_by_node(&[5_000_000]));
        repair_rate.record_sample(instant_at(10), bytes_by_node(&[5_000_000, 7_000_000]));
        assert_eq!(
            repair_rate.bytes_per_second(),
            None,
            "nothing has been repaired yet"
        );
        repair_rate.record_sample(instant_at(12), bytes_by_node(&[5_002_000, 7_000_000]));
        assert_eq!(
            repair_rate.bytes_per_second(),
            None,
            "the window is too short"
        );
        repair_rate.record_sample(instant_at(14), bytes_by_node(&[5_002_000, 7_002_000]));
        assert_eq!(
            repair_rate.bytes_per_second(),
            Some(1000),
            "initial idle time is excluded"
        );
        repair_rate.record_sample(instant_at(15), bytes_by_node(&[1000, 7_002_000]));
        assert_eq!(
            repair_rate.bytes_per_second(),
            Some(1000),
            "a restarted node counts from zero"
        );
        repair_rate.record_sample(instant_at(90), bytes_by_node(&[1000, 7_002_000]));
        assert_eq!(
            repair_rate.bytes_per_second(),
            None,
            "all progress is older than the window"
        );
    }
}
