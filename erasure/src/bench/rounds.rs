//! Runs the Reed-Solomon benchmark in rounds. Each round times every candidate (an implementation
//! being compared) once per operation.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tenfour_types::limits::DATA_SHARDS;

use crate::bench::baselines::{MEMORY_BANDWIDTH_NAME, REFERENCE_NAME, baselines};
use crate::bench::candidate::{Candidate, builtin_candidates};
use crate::bench::machine::describe_machine;
use crate::bench::report::{Report, ThroughputResult, evaluate_goals};
use crate::bench::samples::{Entry, ThroughputSamples};
use crate::bench::stripes::{Shards, StripeMemory};
use crate::bench::{BenchError, Operation, Options, Residency};

/// Largest shard size for which a stripe fits in the benchmark's memory region.
const BENCH_SHARD_BYTES_MAX: usize = 16 << 20;
/// Number of bytes to encode between clock reads. It must be large, because one clock read takes as
/// long as encoding 20 kB.
const BYTES_PER_CLOCK_READ: usize = 4 << 20;

/// Runs the benchmark, calling `report_progress` with a description before each stage.
pub fn measure(
    options: &Options,
    mut report_progress: impl FnMut(&str),
) -> Result<Report, BenchError> {
    let is_invalid_shard_size = |bytes: &&usize| {
        **bytes == 0 || !bytes.is_multiple_of(64) || **bytes > BENCH_SHARD_BYTES_MAX
    };
    if let Some(bytes) = options.shard_bytes.iter().find(is_invalid_shard_size) {
        return Err(BenchError::ShardBytes(*bytes));
    }
    let mut candidates = builtin_candidates();
    candidates.extend(baselines(options)?);
    let mut stripe_memory = StripeMemory::new()?;
    let mut results = Vec::new();
    let mut goal_results = Vec::new();
    for shard_bytes in options.shard_bytes.iter().copied() {
        report_progress(&format!("{shard_bytes}-byte shards: verifying outputs"));
        let mut stripes = stripe_memory.stripes(shard_bytes);
        encode_and_verify_candidates(&mut candidates, &mut stripes)?;
        for cache_state in [Residency::Warm, Residency::Cold] {
            report_progress(&format!(
                "{shard_bytes}-byte shards, {}",
                cache_state.name()
            ));
            let stripe_count = if cache_state == Residency::Warm {
                1
            } else {
                stripes.len()
            };
            let samples = run_rounds(
                &mut candidates,
                stripes.get_mut(..stripe_count).unwrap_or_default(),
                options,
            );
            results.extend(
                samples.entries.iter().map(|series| {
                    ThroughputResult::new(series, &samples, shard_bytes, cache_state)
                }),
            );
            goal_results.extend(evaluate_goals(&samples, shard_bytes, cache_state));
        }
    }
    let operation_index = |result: &ThroughputResult| {
        Operation::ALL
            .iter()
            .position(|operation| *operation == result.operation)
    };
    results.sort_by_key(operation_index);
    Ok(Report {
        machine: describe_machine(),
        rows: results,
        goal_results,
    })
}

/// Encodes all stripes with `reed-solomon-erasure`, and verifies every candidate's output on the
/// first stripe.
fn encode_and_verify_candidates(
    candidates: &mut [Box<dyn Candidate>],
    stripes: &mut [Shards<'_>],
) -> Result<(), BenchError> {
    let reference = candidates
        .iter_mut()
        .find(|candidate| candidate.name() == REFERENCE_NAME);
    let reference = reference.ok_or(BenchError::NoReference)?;
    stripes
        .iter_mut()
        .for_each(|stripe| reference.run(Operation::Encode, stripe));
    let Some(stripe) = stripes.first_mut() else {
        return Ok(());
    };
    let expected_shards = stripe.each_ref().map(|shard| shard.to_vec());
    for candidate in candidates
        .iter_mut()
        .filter(|candidate| candidate.has_verifiable_output())
    {
        for operation in Operation::ALL {
            if !candidate.supports(operation) {
                continue;
            }
            operation
                .output_indices()
                .iter()
                .for_each(|index| stripe[*index].fill(0xee));
            candidate.run(operation, stripe);
            if stripe
                .iter()
                .zip(&expected_shards)
                .any(|(actual, expected)| **actual != expected[..])
            {
                return Err(BenchError::OtherBytes {
                    kernel: candidate.name().to_owned(),
                    operation: operation.name(),
                    shard_bytes: expected_shards[0].len(),
                });
            }
        }
    }
    Ok(())
}

/// Runs every operation of every candidate in each round, rotating the order from round to round.
fn run_rounds(
    candidates: &mut [Box<dyn Candidate>],
    stripes: &mut [Shards<'_>],
    options: &Options,
) -> ThroughputSamples {
    let mut schedule = Vec::new();
    let mut all_series = Vec::new();
    for operation in Operation::ALL {
        for (candidate_index, candidate) in candidates
            .iter()
            .enumerate()
            .filter(|(_, candidate)| candidate.supports(operation))
        {
            schedule.push((candidate_index, operation));
            all_series.push(Entry {
                kernel: candidate.name().to_owned(),
                operation,
                gb_per_s_by_round: Vec::new(),
            });
        }
    }
    let mut next_stripe_index = 0;
    for round_index in 0..options.rounds.max(1) {
        for turn_index in 0..schedule.len() {
            let schedule_index = (turn_index + round_index) % schedule.len();
            let (candidate_index, operation) = schedule[schedule_index];
            let rate = measure_gb_per_s(
                &mut *candidates[candidate_index],
                operation,
                stripes,
                &mut next_stripe_index,
                options,
            );
            all_series[schedule_index].gb_per_s_by_round.push(rate);
        }
    }
    ThroughputSamples {
        entries: merge_bandwidth_series(all_series),
    }
}

/// Merges the variants of the memory bandwidth baseline into one series of rates per operation.
/// Keeps the highest rate of each round.
fn merge_bandwidth_series(all_series: Vec<Entry>) -> Vec<Entry> {
    let mut merged_series: Vec<Entry> = Vec::new();
    for series in all_series {
        let is_matching_bandwidth_series = |other: &&mut Entry| {
            other.kernel == MEMORY_BANDWIDTH_NAME && other.operation == series.operation
        };
        match merged_series
            .iter_mut()
            .find(is_matching_bandwidth_series)
            .filter(|_| series.kernel == MEMORY_BANDWIDTH_NAME)
        {
            Some(bandwidth_series) => {
                bandwidth_series
                    .gb_per_s_by_round
                    .iter_mut()
                    .zip(series.gb_per_s_by_round)
                    .for_each(|(best_rate, rate)| *best_rate = best_rate.max(rate));
            }
            None => merged_series.push(series),
        }
    }
    merged_series
}

fn measure_gb_per_s(
    candidate: &mut dyn Candidate,
    operation: Operation,
    stripes: &mut [Shards<'_>],
    next_stripe_index: &mut usize,
    options: &Options,
) -> f64 {
    let shard_bytes = stripes.first().map_or(0, |stripe| stripe[0].len());
    let stripes_per_clock_read = (BYTES_PER_CLOCK_READ / (shard_bytes * DATA_SHARDS)).max(1);
    let mut stripes_processed = 0_usize;
    let start_time = thread_cpu_time();
    loop {
        for _ in 0..stripes_per_clock_read {
            *next_stripe_index = (*next_stripe_index + 1) % stripes.len();
            candidate.run(operation, &mut stripes[*next_stripe_index]);
        }
        stripes_processed += stripes_per_clock_read;
        let elapsed = thread_cpu_time().saturating_sub(start_time);
        if elapsed >= options.slice {
            return (stripes_processed * shard_bytes * DATA_SHARDS) as f64
                / elapsed.as_secs_f64()
                / 1e9;
        }
    }
}

/// Returns this thread's CPU time, which excludes time that other threads spend on the core.
fn thread_cpu_time() -> Duration {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(
        now.tv_sec.cast_unsigned(),
        now.tv_nsec.cast_unsigned() as u32,
    )
}
