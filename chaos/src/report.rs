//! Statistics of a run, and their text report.

use crate::checks::Violation;
use crate::checks::disks::DiskReport;
use crate::checks::health::Sample;
use crate::faults::InjectedFault;
use crate::load::history::Record;
use crate::resources::Usage;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

/// All results of a run.
pub struct RunReport {
    pub seed: u64,
    /// Duration of the load.
    pub load_duration: Duration,
    pub history: Vec<Record>,
    pub faults: Vec<InjectedFault>,
    /// Time from the last fault until all processes were running and every key was readable.
    pub recovery_time: Option<Duration>,
    /// Time from the last fault until every stripe was known to have all its shards intact.
    pub repair_time: Option<Duration>,
    /// Number of keys read at the end, through every endpoint.
    pub keys_verified: usize,
    /// Samples of the health model during the load.
    pub health_samples: Vec<Sample>,
    /// Processes stopped in the final tolerance check, because the health model claimed that their
    /// loss was tolerable.
    pub stopped_in_tolerance_check: Vec<String>,
    /// Resource usage of each process at the end.
    pub usage: BTreeMap<String, Usage>,
    /// Number of intruder requests that were rejected.
    pub rejected_requests: usize,
    /// Number of uploads aborted in mid-body.
    pub aborted_uploads: usize,
    /// Number of Raft terms with a leader, over all metadata groups.
    pub term_count: usize,
    /// Result of the disk check after shutdown.
    pub disk_report: DiskReport,
    pub violations: Vec<Violation>,
}

/// Statistics for one type of operation.
#[derive(Default)]
pub struct OperationStats {
    /// Count per outcome.
    pub outcomes: BTreeMap<&'static str, usize>,
    /// Latencies of successful operations in µs, sorted.
    pub latencies_us: Vec<u64>,
}

impl OperationStats {
    /// Returns the latency at the given quantile.
    pub fn quantile_ms(&self, quantile: f64) -> f64 {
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
            let stats = stats_by_kind.entry(record.action.kind()).or_default();
            *stats.outcomes.entry(record.outcome.kind()).or_default() += 1;
            if matches!(record.outcome.kind(), "ok" | "refused") {
                stats
                    .latencies_us
                    .push(record.ended.saturating_sub(record.began));
            }
        }
        for stats in stats_by_kind.values_mut() {
            stats.latencies_us.sort_unstable();
        }
        stats_by_kind
    }

    /// Returns the number of injected and of skipped faults, by kind.
    pub fn faults_by_kind(&self) -> BTreeMap<&'static str, (usize, usize)> {
        let mut counts_by_kind: BTreeMap<&'static str, (usize, usize)> = BTreeMap::new();
        for fault in &self.faults {
            let (injected, skipped) = counts_by_kind.entry(fault.kind.name()).or_default();
            *(if fault.happened { injected } else { skipped }) += 1;
        }
        counts_by_kind
    }

    /// Returns the longest gap between two successful operations.
    pub fn longest_outage_ms(&self) -> f64 {
        let mut success_times: Vec<u64> = self
            .history
            .iter()
            .filter(|record| matches!(record.outcome.kind(), "ok" | "refused"))
            .map(|record| record.ended)
            .collect();
        success_times.sort_unstable();
        let longest_gap_us = success_times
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
            let count_of = |outcome| stats.outcomes.get(outcome).copied().unwrap_or(0);
            let [p50, p99, max] = [0.5, 0.99, 1.0].map(|quantile| stats.quantile_ms(quantile));
            let _ = writeln!(
                out,
                "{kind:<18}{:>8}{:>9}{:>8}{:>9}{:>7}{p50:>10.1}{p99:>10.1}{max:>10.1}",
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
        for (kind, (injected, skipped)) in self.faults_by_kind() {
            let skipped_suffix = if skipped == 0 {
                String::new()
            } else {
                format!(", {skipped} skipped")
            };
            let _ = writeln!(out, "fault {kind:<12}{injected:>8}{skipped_suffix}");
        }
        let ok_samples = self
            .health_samples
            .iter()
            .filter(|sample| sample.is_ok)
            .count();
        let _ = writeln!(
            out,
            "\nhealth model: {} samples, {ok_samples} of them ok; all data was readable without {:?}",
            self.health_samples.len(),
            self.stopped_in_tolerance_check
        );
        let max_memory = self
            .usage
            .values()
            .map(|usage| usage.memory_kib >> 10)
            .max()
            .unwrap_or(0);
        let max_descriptors = self
            .usage
            .values()
            .map(|usage| usage.descriptors)
            .max()
            .unwrap_or(0);
        let format_duration = |time: Option<Duration>| {
            time.map_or("timed out".to_owned(), |time| {
                format!("{:.1} s", time.as_secs_f64())
            })
        };
        let _ = writeln!(
            out,
            "\nlongest time without a success: {:.0} ms; recovery after the faults: {}; final \
             reads: {}\nall stripes repaired after the faults: {}\n{}\nunauthorized requests \
             rejected: {}; uploads aborted: {}; leaders elected: {}\npeak process memory: \
             {max_memory} MiB; peak file descriptors: {max_descriptors}\n\nviolations: {}",
            self.longest_outage_ms(),
            format_duration(self.recovery_time),
            self.keys_verified,
            format_duration(self.repair_time),
            self.disk_report,
            self.rejected_requests,
            self.aborted_uploads,
            self.term_count,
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
