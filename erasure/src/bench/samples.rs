//! Throughput samples from the same rounds, and their ratios.

use crate::bench::Operation;

/// Throughput of one candidate at one operation, in GB/s of data, one value per round.
pub(super) struct Entry {
    pub(super) kernel: String,
    pub(super) operation: Operation,
    pub(super) rates: Vec<f64>,
}

/// All samples for one shard size and residency.
pub(super) struct Samples {
    pub(super) entries: Vec<Entry>,
}

impl Samples {
    /// Returns the median of the per-round ratios, if both `subject` and `baseline` were measured.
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
                .map(|(rate, baseline)| rate / baseline)
                .collect(),
        ))
    }
}

pub(super) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
