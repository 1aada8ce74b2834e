//! Statistics of a chaos test run, and its text report.

use crate::checks::Violation;
use crate::checks::disks::DiskReport;
use crate::checks::health::HealthSample;
use crate::faults::InjectedFault;
use crate::load::history::OperationRecord;
use crate::resources::ProcessUsage;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

/// All results of a run.
pub struct RunReport {
    pub seed: u64,
    /// How long the workload ran.
    pub load_duration: Duration,
    pub history: Vec<OperationRecord>,
    pub faults: Vec<InjectedFault>,
    /// Time from the last fault until all processes were running and every key was readable.
    pub recovery_time: Option<Duration>,
    /// Time from the last fault until every stripe was known to have all its shards intact.
    pub repair_time: Option<Duration>,
    /// Number of successful final reads. After the faults have ended, the harness reads every key
    /// through every gateway and protocol.
    pub final_read_count: usize,
    /// The cluster's reported health, sampled during the load.
    pub health_samples: Vec<HealthSample>,
    /// Processes that were stopped at the end of the run, to verify that the cluster tolerates as
    /// many failures as its health report claims.
    pub processes_stopped_in_tolerance_check: Vec<String>,
    /// Resource usage of each process at the end of the run.
    pub final_usage_by_process: BTreeMap<String, ProcessUsage>,
    /// Number of unauthorized requests that were correctly rejected.
    pub rejected_unauthorized_request_count: usize,
    /// Number of uploads that clients aborted partway through the body.
    pub aborted_upload_count: usize,
    /// Number of Raft terms in which a leader was elected, summed over all metadata groups.
    pub elected_term_count: usize,
    /// Result of comparing the disks with the metadata after the cluster was shut down.
    pub disk_report: DiskReport,
    pub violations: Vec<Violation>,
}

/// Statistics for one type of operation.
#[derive(Default)]
pub struct OperationStats {
    /// Number of operations with each outcome, such as "ok" or "failed".
    pub count_by_outcome: BTreeMap<&'static str, usize>,
    /// Sorted latencies of the operations whose outcome is "ok" or "refused".
    pub latencies_us: Vec<u64>,
}

impl OperationStats {
    /// Returns the latency at `quantile`, which ranges from 0 to 1.
    pub fn latency_quantile_ms(&self, quantile: f64) -> f64 {
        let last_index = self.latencies_us.len().saturating_sub(1);
        let index = (last_index as f64 * quantile).round() as usize;
        self.latencies_us
            .get(index)
            .map_or(0.0, |micros| *micros as f64 / 1000.0)
    }
}

impl RunReport {
    /// Returns the statistics for each type of operation.
    pub fn operation_stats(&self) -> BTreeMap<&'static str, OperationStats> {
        let mut stats_by_kind: BTreeMap<&'static str, OperationStats> = BTreeMap::new();
        for record in &self.history {
            let stats = stats_by_kind.entry(record.action.kind_name()).or_default();
            *stats
                .count_by_outcome
                .entry(record.outcome.kind_name())
                .or_default() += 1;
            if matches!(record.outcome.kind_name(), "ok" | "refused") {
                stats
                    .latencies_us
                    .push(record.end_us.saturating_sub(record.start_us));
            }
        }
        for stats in stats_by_kind.values_mut() {
            stats.latencies_us.sort_unstable();
        }
        stats_by_kind
    }

    /// Returns, for each kind of fault, how many were injected and how many were skipped.
    pub fn fault_counts_by_kind(&self) -> BTreeMap<&'static str, (usize, usize)> {
        let mut counts_by_kind: BTreeMap<&'static str, (usize, usize)> = BTreeMap::new();
        for fault in &self.faults {
            let (injected_count, skipped_count) =
                counts_by_kind.entry(fault.kind.name()).or_default();
            *(if fault.was_injected {
                injected_count
            } else {
                skipped_count
            }) += 1;
        }
        counts_by_kind
    }

    /// Returns the longest gap between the end times of consecutive operations. Only operations
    /// whose outcome is "ok" or "refused" count.
    pub fn longest_outage_ms(&self) -> f64 {
        let mut completion_times_us: Vec<u64> = self
            .history
            .iter()
            .filter(|record| matches!(record.outcome.kind_name(), "ok" | "refused"))
            .map(|record| record.end_us)
            .collect();
        completion_times_us.sort_unstable();
        let longest_gap_us = completion_times_us
            .windows(2)
            .filter_map(|pair| Some(pair.last()? - pair.first()?))
            .max();
        longest_gap_us.unwrap_or(0) as f64 / 1000.0
    }

    /// Renders the report as text.
    pub fn render_text(&self) -> String {
        let mut out = String::new();
        let _ = writeln!(
            out,
            "\n{:<18}{:>8}{:>9}{:>8}{:>9}{:>7}{:>10}{:>10}{:>10}",
            "operations",
            "ok",
            "refused",
            "failed",
            "unknown",
            "wrong",
            "p50 ms",
            "p99 ms",
            "max ms"
        );
        for (kind, stats) in self.operation_stats() {
            let count_of = |outcome| stats.count_by_outcome.get(outcome).copied().unwrap_or(0);
            let [p50_ms, p99_ms, max_ms] =
                [0.5, 0.99, 1.0].map(|quantile| stats.latency_quantile_ms(quantile));
            let _ = writeln!(
                out,
                "{kind:<18}{:>8}{:>9}{:>8}{:>9}{:>7}{p50_ms:>10.1}{p99_ms:>10.1}{max_ms:>10.1}",
                count_of("ok"),
                count_of("refused"),
                count_of("failed"),
                count_of("unknown"),
                count_of("wrong")
            );
        }
        let _ = writeln!(
            out,
            "{:<18}{:>8} in {:.0} s\n",
            "all",
            self.history.len(),
            self.load_duration.as_secs_f64()
        );
        for (kind, (injected_count, skipped_count)) in self.fault_counts_by_kind() {
            let skipped_suffix = if skipped_count == 0 {
                String::new()
            } else {
                format!(", {skipped_count} skipped")
            };
            let _ = writeln!(out, "fault {kind:<12}{injected_count:>8}{skipped_suffix}");
        }
        let ok_sample_count = self
            .health_samples
            .iter()
            .filter(|sample| sample.is_ok)
            .count();
        let _ = writeln!(
            out,
            "\nhealth status: {} samples, {ok_sample_count} of them ok; all data was readable with these processes stopped: {:?}",
            self.health_samples.len(),
            self.processes_stopped_in_tolerance_check
        );
        let max_memory_mib = self
            .final_usage_by_process
            .values()
            .map(|usage| usage.memory_kib >> 10)
            .max()
            .unwrap_or(0);
        let max_fd_count = self
            .final_usage_by_process
            .values()
            .map(|usage| usage.descriptors)
            .max()
            .unwrap_or(0);
        let format_duration = |duration: Option<Duration>| {
            duration.map_or("timed out".to_owned(), |duration| {
                format!("{:.1} s", duration.as_secs_f64())
            })
        };
        let _ = writeln!(
            out,
            "\nlongest gap between successful operations: {:.0} ms; recovery time after the last fault: {}; final \
             reads: {}\ntime from the last fault until all stripes were repaired: {}\n{}\nunauthorized requests \
             rejected: {}; uploads aborted: {}; leaders elected: {}\nlargest process memory at the end: \
             {max_memory_mib} MiB; most file descriptors at the end: {max_fd_count}\n\nviolations: {}",
            self.longest_outage_ms(),
            format_duration(self.recovery_time),
            self.final_read_count,
            format_duration(self.repair_time),
            self.disk_report,
            self.rejected_unauthorized_request_count,
            self.aborted_upload_count,
            self.elected_term_count,
            self.violations.len()
        );
        for Violation {
            invariant,
            text,
            at,
        } in &self.violations
        {
            let _ = writeln!(out, "  {invariant} at {:.3} s: {text}", *at as f64 / 1e6);
        }
        out
    }
}
