//! Table and JSON output of `tenfour bench rdma`.

use super::{GATEWAY_ROLE, Operation, ResultRow};
use crate::floors::RequestFloors;
use crate::processes::{MeasuredProcesses, SERVER_ROLE};
use serde_json::{Value, json};
use std::ops::Add;
use tenfour_daemon::report::counters::{self, StageUsage};
use tenfour_daemon::table;
use tenfour_types::limits::STRIPE_DATA_BYTES_MAX;

/// Columns that identify a row.
const LABEL_COLUMNS: [&str; 4] = ["operation", "size", "in flight", "transport"];

pub(super) fn print_tables(rows: &[ResultRow], processes: &MeasuredProcesses) {
    print_measurements(rows, processes);
    print_ratios_to_http(rows, processes);
    print_latency_breakdown(rows);
}

fn label_cells(row: &ResultRow) -> Vec<String> {
    vec![
        row.operation.name().to_owned(),
        row.object_size.to_string(),
        row.concurrency.to_string(),
        row.transport_name.clone(),
    ]
}

fn print_measurements(rows: &[ResultRow], processes: &MeasuredProcesses) {
    let mut header = [
        &LABEL_COLUMNS[..],
        &[
            "ops/s",
            "MB/s",
            "p50 µs",
            "p99 µs",
            "p99.9 µs",
            "failed",
            "client",
        ],
    ]
    .concat();
    let roles = processes.roles();
    header.extend(roles.iter().map(String::as_str));
    header.push("all");
    let format_row = |row: &ResultRow| {
        let measurement = &row.measurement;
        let mut cells = label_cells(row);
        cells.extend([
            format!("{:.0}", measurement.operations_per_second()),
            format!(
                "{:.1}",
                measurement.operations_per_second() * row.object_size.0 as f64 / 1e6
            ),
            format!("{:.0}", measurement.quantile_us(0.5)),
            format!("{:.0}", measurement.quantile_us(0.99)),
            format!("{:.0}", measurement.quantile_us(0.999)),
            measurement.failure_count.to_string(),
            format!("{:.0}", row.client_cpu_us()),
        ]);
        cells.extend(
            roles
                .iter()
                .map(|role| format!("{:.0}", row.role_cpu_us(role))),
        );
        cells.push(format!("{:.0}", row.total_cpu_us()));
        cells
    };
    table::print(&header, &rows.iter().map(format_row).collect::<Vec<_>>());
    println!(
        "\n  Columns 'client' to 'all': CPU µs per operation, by role. Client CPU and ops/s \
         include generating PUT data and\n  verifying GET data; latencies include the verification, but not the generation."
    );
    if roles.iter().any(|role| role == SERVER_ROLE) {
        println!(
            "  {SERVER_ROLE}: total CPU of the processes given with --pids. Use --data for a \
             breakdown by role (gateways, nodes, metadata)."
        );
    }
}

fn print_ratios_to_http(rows: &[ResultRow], processes: &MeasuredProcesses) {
    let has_gateway = processes.roles().iter().any(|role| role == GATEWAY_ROLE);
    let mut header = [&LABEL_COLUMNS[..], &["ops/s", "p50", "p99", "CPU client"]].concat();
    if has_gateway {
        header.push("CPU client + gateway");
    }
    if !processes.is_empty() {
        header.push("CPU all");
    }
    let native_rows = rows.iter().filter(|row| !row.is_http());
    let native_and_http_rows = native_rows.filter_map(|row| {
        Some((
            row,
            rows.iter()
                .find(|candidate| candidate.is_http() && candidate.is_same_workload(row))?,
        ))
    });
    let format_row = |(row, http_row): (&ResultRow, &ResultRow)| {
        let format_ratio =
            |metric: &dyn Fn(&ResultRow) -> f64| format!("{:.2}", metric(row) / metric(http_row));
        let mut cells = label_cells(row);
        cells.extend([
            format_ratio(&|row| row.measurement.operations_per_second()),
            format_ratio(&|row| row.measurement.quantile_us(0.5)),
            format_ratio(&|row| row.measurement.quantile_us(0.99)),
            format_ratio(&ResultRow::client_cpu_us),
        ]);
        if has_gateway {
            cells.push(format_ratio(&|row| {
                row.client_and_gateway_cpu_us().unwrap_or(f64::NAN)
            }));
        }
        if !processes.is_empty() {
            cells.push(format_ratio(&ResultRow::total_cpu_us));
        }
        cells
    };
    println!("\n  relative to HTTP in the same run (native / http):");
    table::print(
        &header,
        &native_and_http_rows.map(format_row).collect::<Vec<_>>(),
    );
}

/// Breakdown of an operation's latency, computed from the gateway's timers for each stage of a
/// request. It is available only for objects that fit in one erasure-coded stripe. In a larger
/// object, the stages of different stripes overlap in time.
#[derive(serde::Serialize)]
struct LatencyBreakdown {
    /// Mean latency seen by the client.
    mean_us: f64,
    /// Time to read (GET) or commit (PUT) the object's metadata.
    metadata_us: f64,
    /// Time spent waiting for the storage nodes. For a GET, it ends when the data is verified. For
    /// a PUT, it ends when the shards are durable.
    nodes_us: f64,
    /// Time to copy a PUT's data into the stripe and compute checksums and parity. `None` for a
    /// GET, because the gateway does not time the copying of GET data.
    copy_us: Option<f64>,
    /// The part of `mean_us` that the other fields do not account for.
    rest_us: f64,
}

impl LatencyBreakdown {
    fn from_row(row: &ResultRow) -> Option<Self> {
        let stages = counters::stage_usage(&counters::Counters::new(), &row.counter_increases);
        if stages.is_empty() || row.object_size.0 > STRIPE_DATA_BYTES_MAX as u64 {
            return None;
        }
        let sum_us = |stage_names: &[&str], metric: fn(&StageUsage) -> f64| {
            // Avoid `sum()`, which returns -0.0 for an empty iterator.
            row.us_per_op(
                stages
                    .iter()
                    .filter(|stage| stage_names.contains(&stage.name))
                    .map(metric)
                    .fold(0.0, f64::add),
            )
        };
        let wall_us = |name: &str| sum_us(&[name], |stage| stage.wall_seconds);
        let mean_us = row.measurement.latency_ns.mean() / 1e3;
        let (metadata_us, nodes_us, copy_us) = match row.operation {
            // For `copy_us`, use the stages' CPU time (`busy_seconds`). Their wall-clock time would
            // include waiting for the client's data.
            Operation::Put => {
                let copy_us = sum_us(&["receive", "encode"], |stage| stage.busy_seconds);
                (wall_us("commit"), wall_us("fanout"), Some(copy_us))
            }
            Operation::Get => (wall_us("lookup"), wall_us("gather"), None),
        };
        let rest_us = mean_us - metadata_us - nodes_us - copy_us.unwrap_or(0.0);
        Some(Self {
            mean_us,
            metadata_us,
            nodes_us,
            copy_us,
            rest_us,
        })
    }
}

fn print_latency_breakdown(rows: &[ResultRow]) {
    let table_rows = rows.iter().filter_map(|row| {
        let LatencyBreakdown {
            mean_us,
            metadata_us,
            nodes_us,
            copy_us,
            rest_us,
        } = LatencyBreakdown::from_row(row)?;
        let latencies_us = [
            Some(mean_us),
            Some(metadata_us),
            Some(nodes_us),
            copy_us,
            Some(rest_us),
        ];
        let cpu_and_cache_values = [
            Some(row.client_cpu_us()),
            row.gateway_cpu_us(),
            row.cache_hit_percent(),
        ];
        let format_cell =
            |value: Option<f64>| value.map_or("–".to_owned(), |value| format!("{value:.0}"));
        Some(
            label_cells(row)
                .into_iter()
                .chain(
                    latencies_us
                        .into_iter()
                        .chain(cpu_and_cache_values)
                        .map(format_cell),
                )
                .collect(),
        )
    });
    let table_rows: Vec<Vec<String>> = table_rows.collect();
    if table_rows.is_empty() {
        return;
    }
    println!("\n  where the time goes, mean µs per operation:");
    let header = [
        &LABEL_COLUMNS[..],
        &[
            "mean",
            "metadata",
            "nodes",
            "copy",
            "rest",
            "CPU client",
            "CPU gateway",
            "cached %",
        ],
    ]
    .concat();
    table::print(&header, &table_rows);
    println!(
        "\n  metadata: reading (GET) or committing (PUT) the manifest. nodes: from the request to \
         the nodes until the data is verified (GET) or 14 shards are durable (PUT).\n  copy: copying a PUT \
         into the stripe, hashing and encoding; not measured for a GET (–). rest = mean − \
         metadata − nodes − copy: the client's\n  call, the gateway's front end (HTTP, or frames \
         and grants), the network between them, and waiting for the client's data and for a core. \
         For a GET it\n  includes copying the data to the client and checksumming it; for a PUT, the ETag's \
         MD5, which starts when the stripe is sent and is awaited\n  once it is durable. rest is \
         not broken down further. CPU client and CPU gateway are not components of rest: the gateway's \
         CPU also covers metadata,\n  nodes and copy, and the client's also covers preparing a \
         PUT's data, which is not timed.\n  cached: share of GET bytes served from the gateway's cache, without \
         reading from a node; use `tenfour up --cache 0` to measure the nodes."
    );
}

pub(super) fn print_ratios_to_floors(rows: &[ResultRow], floors: RequestFloors) {
    println!(
        "\n  the servers' CPU, to this machine's floor of {:.0} µs per MiB for a PUT and {:.0} for an uncached GET:",
        floors.put_us_per_mib, floors.get_us_per_mib
    );
    let format_row = |row: &ResultRow| {
        let mut cells = label_cells(row);
        cells.push(format!("{:.2}", row.ratio_to_floor(floors)));
        cells
    };
    table::print(
        &[&LABEL_COLUMNS[..], &["to the floor"]].concat(),
        &rows.iter().map(format_row).collect::<Vec<_>>(),
    );
}

pub(super) fn to_json(rows: &[ResultRow], floors: Option<RequestFloors>) -> Value {
    let row_to_json = |row: &ResultRow| {
        let measurement = &row.measurement;

        json!({
            "over": row.transport_name,
            "operation": row.operation.name(),
            "object_bytes": row.object_size.0,
            "concurrency": row.concurrency,
            "seconds": measurement.elapsed_seconds,
            "operations": measurement.successful_operation_count(),
            "failures": measurement.failure_count,
            "operations_per_second": measurement.operations_per_second(),
            "p50_us": measurement.quantile_us(0.5),
            "p99_us": measurement.quantile_us(0.99),
            "p999_us": measurement.quantile_us(0.999),
            "client_cpu_us_per_operation": row.client_cpu_us(),
            "client_and_gateway_cpu_us_per_operation": row.client_and_gateway_cpu_us(),
            "all_cpu_us_per_operation": row.total_cpu_us(),
            "cpu_seconds_by_role": measurement.server_cpu_by_role,
            "server_cpu_to_floor": floors.map(|floors| row.ratio_to_floor(floors)),
        "breakdown": LatencyBreakdown::from_row(row),
            "cached_percent": row.cache_hit_percent(),
            "counted": row.counter_increases,
        })
    };
    json!({ "rows": rows.iter().map(row_to_json).collect::<Vec<_>>() })
}
