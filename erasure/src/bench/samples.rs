//! Throughput samples of the Reed-Solomon benchmark, and the ratios between candidates (the
//! implementations being compared). Each round of the benchmark measures every candidate once.

use crate::bench::Operation;

/// A series of throughput samples for one candidate and one operation, with one rate in GB/s per
/// round. Only the bytes of data shards are counted.
pub(super) struct Entry {
    pub(super) kernel: String,
    pub(super) operation: Operation,
    pub(super) gb_per_s_by_round: Vec<f64>,
}

/// The throughput of all candidates for one shard size and cache state.
pub(super) struct ThroughputSamples {
    pub(super) entries: Vec<Entry>,
}

impl ThroughputSamples {
    /// Divides `subject`'s rate by `baseline`'s rate in each round, and returns the median of those
    /// ratios. Each argument is a candidate name and an operation. Returns `None` unless both were
    /// measured.
    pub(super) fn median_ratio(
        &self,
        subject: (&str, Operation),
        baseline: (&str, Operation),
    ) -> Option<f64> {
        let find_series = |(candidate_name, operation): (&str, Operation)| {
            let mut all_series = self.entries.iter();
            all_series
                .find(|series| series.kernel == candidate_name && series.operation == operation)
        };
        let subject_series = find_series(subject)?;
        let baseline_series = find_series(baseline)?;
        Some(median(
            subject_series
                .gb_per_s_by_round
                .iter()
                .zip(&baseline_series.gb_per_s_by_round)
                .map(|(rate, baseline_rate)| rate / baseline_rate)
                .collect(),
        ))
    }
}

pub(super) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
