//! Measures batched requests (`get_many` and `put_many`) over tenfour's native RDMA protocol.
//! Compares their server CPU time per object with that of single-object requests over the same
//! protocol.

use super::{BenchContext, RdmaArguments, ResultRow};
use crate::load::{ObjectSet, Operation};
use anyhow::Result;
use serde::Serialize;
use std::collections::BTreeMap;
use tenfour_daemon::table;
use tenfour_report::units::ByteSize;

const BATCHED_OBJECT_SIZE_MAX: ByteSize = ByteSize(256 << 10);
const BATCHES_IN_FLIGHT: usize = 2;
/// The goals in `CPU_RATIO_GOALS` apply only to runs with these two settings: the batch size, and
/// the concurrency of the single-object GETs.
const GOAL_BATCH_SIZE_AND_CONCURRENCY: (u16, usize) = (256, 16);
/// Performance goals for batched GETs, as pairs of an object size in bytes and a maximum ratio. The
/// ratio is the server CPU time per object in a batch, divided by that of a single-object GET.
const CPU_RATIO_GOALS: [(u64, f64); 2] = [(4 << 10, 0.25), (100 << 10, 0.5)];

/// Returns the total buffer size needed by all batches in flight.
pub(super) fn batch_buffer_bytes(arguments: &RdmaArguments) -> usize {
    let sizes = arguments
        .sizes
        .iter()
        .filter(|size| **size <= BATCHED_OBJECT_SIZE_MAX);
    let max_object_bytes = sizes.max().map_or(0, |size| size.as_usize());
    BATCHES_IN_FLIGHT * usize::from(arguments.batch) * max_object_bytes
}

/// Measures `operations` in batches. The returned rows count a whole batch as one operation.
/// Batched GETs read the existing `objects`. Batched PUTs write to separate keys.
pub(super) async fn measure_batches(
    bench: &BenchContext<'_>,
    operations: &[Operation],
    object_size: ByteSize,
    objects: &ObjectSet,
) -> Result<Vec<ResultRow>> {
    let batch_size = usize::from(bench.arguments.batch);
    let mut rows = Vec::new();
    if batch_size == 0 || object_size > BATCHED_OBJECT_SIZE_MAX {
        return Ok(rows);
    }
    // Skip the first transport, HTTP, which does not support batches.
    let native_bench = BenchContext {
        transports: &bench.transports[1..],
        ..*bench
    };
    for &operation in operations.iter().rev() {
        let objects = match operation {
            Operation::Get => objects.in_batches(batch_size),
            Operation::Put => {
                ObjectSet::new(format!("bench/rdma/{object_size}-batched"), object_size)
                    .in_batches(batch_size)
            }
        };
        rows.extend(
            native_bench
                .measure_each_transport(operation, object_size, BATCHES_IN_FLIGHT, &objects)
                .await?,
        );
        eprintln!("{} {object_size} in batches: done", operation.name());
    }
    Ok(rows)
}

/// Compares batched requests with single-object requests. Fields that start with `single_` describe
/// the single-object requests. All rates and CPU times are per object.
#[derive(Serialize)]
pub(super) struct BatchComparison {
    operation: &'static str,
    object_bytes: u64,
    over: String,
    batch: u16,
    failures: u64,
    objects_per_second: f64,
    batch_p50_us: f64,
    cached_percent: Option<f64>,
    client_cpu_us: f64,
    server_cpu_us: f64,
    server_cpu_us_by_role: BTreeMap<String, f64>,
    single_concurrency: usize,
    single_server_cpu_us: f64,
    /// `server_cpu_us` divided by `single_server_cpu_us`. `None` if the servers' CPU time is not
    /// measured.
    ratio: Option<f64>,
    aim: Option<f64>,
}

pub(super) fn compare_with_single_requests(
    batch_rows: &[ResultRow],
    single_rows: &[ResultRow],
    batch_size: u16,
) -> Vec<BatchComparison> {
    let per_object = |per_batch: f64| per_batch / f64::from(batch_size);
    let server_cpu_us = |row: &ResultRow| row.us_per_op(row.measurement.total_server_cpu_seconds());
    let compare_row = |row: &ResultRow| {
        let matching_single_rows = single_rows.iter().filter(|single_row| {
            (
                single_row.operation,
                single_row.object_size,
                &single_row.transport_name,
            ) == (row.operation, row.object_size, &row.transport_name)
        });
        let single_row = matching_single_rows.max_by_key(|single_row| single_row.concurrency)?;
        let has_goal_settings = row.operation == Operation::Get
            && (batch_size, single_row.concurrency) == GOAL_BATCH_SIZE_AND_CONCURRENCY;
        let goal = CPU_RATIO_GOALS
            .iter()
            .find(|(bytes, _)| has_goal_settings && *bytes == row.object_size.0);
        let roles = row.measurement.server_cpu_by_role.keys();
        let batched_cpu_us = per_object(server_cpu_us(row));
        let single_cpu_us = server_cpu_us(single_row);
        Some(BatchComparison {
            operation: row.operation.name(),
            object_bytes: row.object_size.0,
            over: row.transport_name.clone(),
            batch: batch_size,
            failures: row.measurement.failure_count,
            objects_per_second: row.measurement.operations_per_second() * f64::from(batch_size),
            batch_p50_us: row.measurement.quantile_us(0.5),
            cached_percent: row.cache_hit_percent().map(per_object),
            client_cpu_us: per_object(row.client_cpu_us()),
            server_cpu_us: batched_cpu_us,
            server_cpu_us_by_role: roles
                .map(|role| (role.clone(), per_object(row.role_cpu_us(role))))
                .collect(),
            single_concurrency: single_row.concurrency,
            single_server_cpu_us: single_cpu_us,
            ratio: (single_cpu_us > 0.0).then(|| batched_cpu_us / single_cpu_us),
            aim: goal.map(|(_, ratio)| *ratio),
        })
    };
    batch_rows.iter().filter_map(compare_row).collect()
}

pub(super) fn print_comparisons(comparisons: &[BatchComparison]) {
    let Some(first_comparison) = comparisons.first() else {
        return;
    };
    let format_row = |comparison: &BatchComparison| {
        let cpu_us_by_role = comparison.server_cpu_us_by_role.iter();
        let role_cells: Vec<_> = cpu_us_by_role
            .map(|(role, us)| format!("{role} {us:.1}"))
            .collect();
        let goal_cell = comparison.aim.zip(comparison.ratio).map(|(goal, ratio)| {
            format!("≤ {goal}: {}", if ratio <= goal { "met" } else { "missed" })
        });
        let optional_cells = [
            comparison.ratio.map(|ratio| format!("{ratio:.2}")),
            goal_cell,
            comparison
                .cached_percent
                .map(|percent| format!("{percent:.0}")),
        ];
        let cells = [
            comparison.operation.to_owned(),
            ByteSize(comparison.object_bytes).to_string(),
            comparison.over.clone(),
            format!("{:.0}", comparison.objects_per_second),
            format!("{:.1}", comparison.batch_p50_us / 1e3),
            format!("{:.1}", comparison.client_cpu_us),
            format!("{:.1}", comparison.server_cpu_us),
            role_cells.join(", "),
            format!("{:.1}", comparison.single_server_cpu_us),
        ];
        let optional_cells = optional_cells.map(|cell| cell.unwrap_or_else(|| "–".to_owned()));
        cells.into_iter().chain(optional_cells).collect()
    };
    println!(
        "\n  batches of {}, {BATCHES_IN_FLIGHT} in flight:",
        first_comparison.batch
    );
    let header = [
        "operation",
        "size",
        "transport",
        "objects/s",
        "p50 ms",
        "client",
        "servers",
        "by role",
        "single",
        "ratio",
        "goal",
        "cached %",
    ];
    table::print(
        &header,
        &comparisons.iter().map(format_row).collect::<Vec<_>>(),
    );
    println!(
        "\n  p50: latency per batch. Columns 'client' to 'single': CPU µs per object. 'single' is \
         the servers' CPU time for unbatched requests, with {} in flight.",
        first_comparison.single_concurrency
    );
}
