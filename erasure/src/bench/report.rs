//! Results of the Reed-Solomon benchmark, and their formatting as text tables. A *candidate* is one
//! of the implementations being compared.

use std::fmt;

use crate::bench::baselines::{ISA_L_AVX2_NAME, ISA_L_NAME, MEMORY_BANDWIDTH_NAME, REFERENCE_NAME};
use crate::bench::samples::{Entry, ThroughputSamples, median};
use crate::bench::{Operation, Residency};

/// All results of a benchmark run.
#[derive(Debug, Clone)]
pub struct Report {
    /// Description of the machine.
    pub machine: String,
    /// Results ordered by operation, then by shard size and cache state.
    pub rows: Vec<ThroughputResult>,
    /// Performance goals, and the ratios achieved.
    pub(super) goal_results: Vec<GoalResult>,
}

/// One measurement result, for one combination of candidate, operation, shard size and cache state.
#[derive(Debug, Clone)]
pub struct ThroughputResult {
    /// Name of the candidate implementation. This crate's implementations have names that start
    /// with `tenfour-`.
    pub kernel: String,
    /// The operation measured.
    pub operation: Operation,
    /// Shard payload size.
    pub shard_bytes: usize,
    /// Cache state: whether the stripe was in the CPU cache.
    pub residency: Residency,
    /// Median throughput in GB/s, counting only data bytes (ten times the shard size).
    pub gb_per_s: f64,
    /// Ratio of this throughput to the memory bandwidth limit. The limit is measured with a loop
    /// that does the same reads and writes without arithmetic.
    pub to_bound: Option<f64>,
    /// Ratio of this throughput to that of the `reed-solomon-erasure` crate, built with its
    /// `simd-accel` feature.
    pub to_reference: Option<f64>,
    /// Ratio of this throughput to that of ISA-L's fastest kernel for this processor.
    pub to_isa_l: Option<f64>,
}

impl ThroughputResult {
    pub(super) fn new(
        series: &Entry,
        samples: &ThroughputSamples,
        shard_bytes: usize,
        cache_state: Residency,
    ) -> Self {
        let operation = series.operation;
        let ratio_to = |baseline_name: &str| {
            samples.median_ratio((&series.kernel, operation), (baseline_name, operation))
        };
        Self {
            kernel: series.kernel.clone(),
            operation,
            shard_bytes,
            residency: cache_state,
            gb_per_s: median(series.gb_per_s_by_round.clone()),
            to_bound: ratio_to(MEMORY_BANDWIDTH_NAME),
            to_reference: ratio_to(REFERENCE_NAME),
            to_isa_l: ratio_to(ISA_L_NAME),
        }
    }
}

/// A performance goal, and the throughput ratio measured for it. A goal is evaluated only if the
/// processor can run both of the candidates that it compares.
#[derive(Debug, Clone)]
pub(super) struct GoalResult {
    goal: &'static ThroughputGoal,
    measured_ratio: f64,
}

#[derive(Debug)]
struct ThroughputGoal {
    subject: (&'static str, Operation),
    baseline: (&'static str, Operation),
    shard_bytes: usize,
    residency: Residency,
    min_ratio: f64,
}

const SMALL_SHARD_BYTES: usize = 64 << 10;
const MIB: usize = 1 << 20;

#[rustfmt::skip]
static GOALS: [ThroughputGoal; 7] = {
    use Operation::{Encode, EncodeAndSum, Reconstruct4};
    use Residency::{Cold, Warm};
    const FASTEST_CANDIDATE: &str = "tenfour-gfni512";
    [
        ThroughputGoal { subject: (FASTEST_CANDIDATE, Encode), baseline: (MEMORY_BANDWIDTH_NAME, Encode), shard_bytes: SMALL_SHARD_BYTES, residency: Warm, min_ratio: 0.90 },
        ThroughputGoal { subject: (FASTEST_CANDIDATE, Encode), baseline: (MEMORY_BANDWIDTH_NAME, Encode), shard_bytes: MIB, residency: Cold, min_ratio: 0.85 },
        ThroughputGoal { subject: (FASTEST_CANDIDATE, Encode), baseline: (REFERENCE_NAME, Encode), shard_bytes: SMALL_SHARD_BYTES, residency: Warm, min_ratio: 5.0 },
        ThroughputGoal { subject: (FASTEST_CANDIDATE, Encode), baseline: (REFERENCE_NAME, Encode), shard_bytes: MIB, residency: Cold, min_ratio: 2.8 },
        ThroughputGoal { subject: (FASTEST_CANDIDATE, EncodeAndSum), baseline: (FASTEST_CANDIDATE, Encode), shard_bytes: MIB, residency: Cold, min_ratio: 0.95 },
        ThroughputGoal { subject: (FASTEST_CANDIDATE, Reconstruct4), baseline: ("tenfour-gfni512-matrix", Reconstruct4), shard_bytes: SMALL_SHARD_BYTES, residency: Warm, min_ratio: 1.35 },
        ThroughputGoal { subject: ("tenfour-avx2", Encode), baseline: (ISA_L_AVX2_NAME, Encode), shard_bytes: SMALL_SHARD_BYTES, residency: Warm, min_ratio: 2.5 },
    ]
};

/// Evaluates the goals that apply to these samples.
pub(super) fn evaluate_goals(
    samples: &ThroughputSamples,
    shard_bytes: usize,
    cache_state: Residency,
) -> Vec<GoalResult> {
    let applicable_goals = GOALS
        .iter()
        .filter(|goal| (goal.shard_bytes, goal.residency) == (shard_bytes, cache_state));
    applicable_goals
        .filter_map(|goal| {
            Some(GoalResult {
                goal,
                measured_ratio: samples.median_ratio(goal.subject, goal.baseline)?,
            })
        })
        .collect()
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "{}", self.machine)?;
        writeln!(
            formatter,
            "median throughput on one core, in GB/s of data shards (10 x shard size per stripe)"
        )?;
        for operation in Operation::ALL {
            let operation_results: Vec<&ThroughputResult> = self
                .rows
                .iter()
                .filter(|result| result.operation == operation)
                .collect();
            write_table(formatter, operation, &operation_results)?;
        }
        if !self.goal_results.is_empty() {
            writeln!(
                formatter,
                "\n{:<66}{:>8}{:>10}",
                "median ratio over all rounds", "ratio", "goal"
            )?;
        }
        for GoalResult {
            goal,
            measured_ratio,
        } in &self.goal_results
        {
            let subject = goal.subject;
            let baseline = goal.baseline;
            let size_and_cache_label = format!(
                "{} {}",
                format_size(goal.shard_bytes),
                goal.residency.name()
            );
            let baseline_name = if subject.0 == baseline.0 {
                baseline.1.name()
            } else {
                baseline.0
            };
            let goal_label = format!(
                "{} {}, {size_and_cache_label}, vs {baseline_name}",
                subject.0,
                subject.1.name()
            );
            let missed_suffix = if *measured_ratio < goal.min_ratio {
                "  goal missed"
            } else {
                ""
            };
            writeln!(
                formatter,
                "{goal_label:<66}{measured_ratio:>8.2}{:>10.2}{missed_suffix}",
                goal.min_ratio
            )?;
        }
        Ok(())
    }
}

/// Writes the table for one operation. The table has one line per candidate, and one column per
/// combination of shard size and cache state. The last lines give the ratios of the first candidate
/// to the baselines.
fn write_table(
    formatter: &mut fmt::Formatter<'_>,
    operation: Operation,
    results: &[&ThroughputResult],
) -> fmt::Result {
    let mut columns: Vec<(usize, Residency)> = Vec::new();
    let mut candidate_names: Vec<&str> = Vec::new();
    for result in results {
        let column = (result.shard_bytes, result.residency);
        if !columns.contains(&column) {
            columns.push(column);
        }
        if !candidate_names.contains(&result.kernel.as_str()) {
            candidate_names.push(&result.kernel);
        }
    }
    write!(formatter, "\n{:<34}", operation.name())?;
    for (shard_bytes, cache_state) in &columns {
        write!(
            formatter,
            "{:>13}",
            format!("{} {}", format_size(*shard_bytes), cache_state.name())
        )?;
    }
    writeln!(formatter)?;
    let find_result = |candidate_name: &str, column: &(usize, Residency)| {
        let mut results = results.iter().copied();
        results.find(|result| {
            result.kernel == candidate_name && (result.shard_bytes, result.residency) == *column
        })
    };
    let mut write_line = |line_label: &str,
                          candidate_name: &str,
                          cell_value: &dyn Fn(&ThroughputResult) -> Option<f64>,
                          precision: usize| {
        write!(formatter, "  {line_label:<32}")?;
        for column in &columns {
            let value = find_result(candidate_name, column).and_then(cell_value);
            write!(
                formatter,
                "{:>13}",
                value.map_or("-".to_owned(), |value| format!("{value:.precision$}"))
            )?;
        }
        writeln!(formatter)
    };
    for candidate_name in &candidate_names {
        write_line(
            candidate_name,
            candidate_name,
            &|result| Some(result.gb_per_s),
            1,
        )?;
    }
    let Some(first_candidate_name) = candidate_names.first() else {
        return Ok(());
    };
    write_line(
        &format!("{first_candidate_name} / {MEMORY_BANDWIDTH_NAME}"),
        first_candidate_name,
        &|result| result.to_bound,
        2,
    )?;
    write_line(
        "        / reed-solomon-erasure",
        first_candidate_name,
        &|result| result.to_reference,
        2,
    )?;
    if results.iter().any(|result| result.to_isa_l.is_some()) {
        write_line(
            "        / isa-l",
            first_candidate_name,
            &|result| result.to_isa_l,
            2,
        )?;
    }
    Ok(())
}

fn format_size(bytes: usize) -> String {
    match bytes {
        bytes if bytes >= MIB && bytes.is_multiple_of(MIB) => format!("{} MiB", bytes / MIB),
        bytes if bytes.is_multiple_of(1024) => format!("{} KiB", bytes / 1024),
        bytes => format!("{bytes} B"),
    }
}
