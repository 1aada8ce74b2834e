//! Table and JSON output of `tenfour bench train`.

use super::Workload;
use super::tally::RequestStats;
use super::tenants::TenantStats;
use crate::cost::OperationCost;
use crate::processes::MeasuredProcesses;
use serde_json::{Value, json};
use std::time::Duration;
use tenfour_daemon::table;

/// The result of one workload on one transport. It becomes one row of the results table.
pub(super) struct WorkloadResult {
    pub(super) workload: Workload,
    pub(super) transport_name: String,
    /// Number of images, for the workloads that read the data set in epochs. Number of requests,
    /// for the other workloads.
    pub(super) operation_count: u64,
    /// Statistics from which the latency percentiles are computed. They normally cover all
    /// requests. For the multi-tenant workload, they cover only the image GETs of the tenant with
    /// the highest p99.
    pub(super) latency_stats: RequestStats,
    pub(super) transferred_bytes: u64,
    pub(super) cost: OperationCost,
    /// Time that the simulated GPU spent waiting for data. Set only for epoch workloads with a
    /// non-zero `--step`.
    pub(super) gpu_idle_time: Option<Duration>,
    /// Number of image GETs served from the gateways' cache, if known.
    pub(super) cache_hit_count: Option<u64>,
    pub(super) tenant_stats: Vec<TenantStats>,
}

impl WorkloadResult {
    fn operations_per_second(&self) -> f64 {
        self.operation_count as f64 / self.cost.elapsed_seconds
    }

    fn mb_per_s(&self) -> f64 {
        self.transferred_bytes as f64 / 1e6 / self.cost.elapsed_seconds
    }

    /// Converts a total in seconds to milliseconds per operation.
    fn ms_per_op(&self, total_seconds: f64) -> f64 {
        total_seconds * 1e3 / self.operation_count.max(1) as f64
    }

    fn gpu_idle_percent(&self) -> Option<f64> {
        Some(self.gpu_idle_time?.as_secs_f64() * 100.0 / self.cost.elapsed_seconds)
    }

    fn cache_hit_percent(&self) -> Option<f64> {
        Some(self.cache_hit_count? as f64 * 100.0 / self.operation_count.max(1) as f64)
    }
}

pub(super) fn print_results_table(rows: &[WorkloadResult], processes: &MeasuredProcesses) {
    let mut header = vec![
        "workload",
        "transport",
        "operations",
        "seconds",
        "ops/s",
        "MB/s",
        "GPU idle %",
        "p50 ms",
        "p99 ms",
        "cached %",
        "CPU ms: client",
    ];
    if !processes.is_empty() {
        header.extend(["servers", "by role"]);
    }
    let format_percent =
        |percent: Option<f64>| percent.map_or("-".to_owned(), |percent| format!("{percent:.0}"));
    let format_row = |row: &WorkloadResult| {
        let mut cells = vec![
            row.workload.name().to_owned(),
            row.transport_name.clone(),
            row.operation_count.to_string(),
            format!("{:.1}", row.cost.elapsed_seconds),
            format!("{:.0}", row.operations_per_second()),
            format!("{:.1}", row.mb_per_s()),
            format_percent(row.gpu_idle_percent()),
            format!("{:.2}", row.latency_stats.quantile_ms(0.5)),
            format!("{:.2}", row.latency_stats.quantile_ms(0.99)),
            format_percent(row.cache_hit_percent()),
            format!("{:.3}", row.ms_per_op(row.cost.client_cpu_seconds)),
        ];
        if !processes.is_empty() {
            let cpu_seconds_by_role = row.cost.server_cpu_seconds_by_role.iter();
            let role_cells = cpu_seconds_by_role
                .map(|(role, seconds)| format!("{role} {:.3}", row.ms_per_op(*seconds)));
            cells.push(format!(
                "{:.3}",
                row.ms_per_op(row.cost.total_server_cpu_seconds())
            ));
            cells.push(role_cells.collect::<Vec<_>>().join(", "));
        }
        cells
    };
    table::print(&header, &rows.iter().map(format_row).collect::<Vec<_>>());
    println!(
        "\n  An operation is one image (epoch workloads), one part or range (checkpoint \
         workloads) or one request (multi-tenant workload).\
         \n  p50, p99: per request; for tenants, image GETs of the \
         tenant with the highest p99. CPU: per operation."
    );
    for batch_row in rows
        .iter()
        .filter(|row| row.workload == Workload::BatchedImageGets)
    {
        let server_cpu_ms =
            |row: &WorkloadResult| row.ms_per_op(row.cost.total_server_cpu_seconds());
        let is_single_get_row = |row: &&WorkloadResult| {
            row.workload == Workload::SingleImageGets
                && row.transport_name == batch_row.transport_name
        };
        if let Some(single_get_row) = rows
            .iter()
            .find(is_single_get_row)
            .filter(|row| server_cpu_ms(row) > 0.0)
        {
            println!(
                "  Over {}, batches use {:.2} times as much server CPU as single GETs. The goal is a ratio of at most 0.5, \
                 with --batch 256 --workers 16 and no cache.",
                batch_row.transport_name,
                server_cpu_ms(batch_row) / server_cpu_ms(single_get_row)
            );
        }
    }
}

pub(super) fn to_json(row: &WorkloadResult) -> Value {
    let tenant_to_json = |tenant: &TenantStats| {
        json!({
            "images": tenant.image_request_stats.request_count(),
            "other_requests": tenant.other_request_stats.request_count(),
            "bytes": tenant.image_request_stats.transferred_bytes + tenant.other_request_stats.transferred_bytes,
            "p50_ms": tenant.image_request_stats.quantile_ms(0.5),
            "p99_ms": tenant.image_request_stats.quantile_ms(0.99),
        })
    };
    json!({
        "load": row.workload.name(),
        "over": row.transport_name,
        "operations": row.operation_count,
        "bytes": row.transferred_bytes,
        "seconds": row.cost.elapsed_seconds,
        "operations_per_second": row.operations_per_second(),
        "mb_per_s": row.mb_per_s(),
        "gpu_idle_percent": row.gpu_idle_percent(),
        "requests": row.latency_stats.request_count(),
        "p50_ms": row.latency_stats.quantile_ms(0.5),
        "p99_ms": row.latency_stats.quantile_ms(0.99),
        "cached_percent": row.cache_hit_percent(),
        "client_cpu_ms_per_operation": row.ms_per_op(row.cost.client_cpu_seconds),
        "server_cpu_ms_per_operation": row.ms_per_op(row.cost.total_server_cpu_seconds()),
        "cpu_seconds_by_role": row.cost.server_cpu_seconds_by_role,
        "tenants": row.tenant_stats.iter().map(tenant_to_json).collect::<Vec<_>>(),
    })
}
