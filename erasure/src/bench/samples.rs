//! Throughput samples, and the ratios between candidates that were measured in the same rounds.

use crate::bench::Operation;

/// Throughput of one candidate for one operation, in GB/s of data, with one value per round.
pub(super) struct Entry {
    pub(super) kernel: String,
    pub(super) operation: Operation,
    pub(super) rates: Vec<f64>,
}

/// The throughput of all candidates for one shard size and cache state.
pub(super) struct Samples {
    pub(super) entries: Vec<Entry>,
}

impl Samples {
    /// Returns the median over all rounds of `subject`'s rate divided by `baseline`'s rate. Returns
    /// `None` unless both were measured.
    pub(super) fn ratio(
        &self,
        subject: (&str, Operation),
        baseline: (&str, Operation),
    ) -> Option<f64> {
        let find_entry = |(kernel, operation): (&str, Operation)| {
            let mut entries = self.entries.iter();
            entries.find(|entry| entry.kernel == kernel && entry.operation == operation)
        };
        let (subject, baseline) = (find_entry(subject)?, find_entry(baseline)?);
        Some(median(
            subject
                .rates
                .iter()
                .zip(&baseline.rates)
                .map(|(rate, baseline_rate)| rate / baseline_rate)
                .collect(),
        ))
    }
}

pub(super) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
