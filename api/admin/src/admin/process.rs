//! Admin endpoints for this gateway's own metrics and recent requests.

use super::super::ApiHandler;
use super::super::call::Parameters;
use super::super::response::ApiError;
use super::parse_limit;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tenfour_ops::AdminHandles;
use tenfour_ops::audit::{AuditLog, RECENT_REQUESTS_MAX};
use tenfour_ops::counters::RequestLatency;

/// Default number of entries that `recent_requests` returns.
const DEFAULT_RECENT_REQUEST_COUNT: usize = 200;

/// Returns the gateway's counters and latencies since startup.
pub fn traffic_metrics(api: &ApiHandler, handles: &AdminHandles<'_>) -> Value {
    let counters = handles
        .counters
        .snapshot()
        .into_iter()
        .chain(api.backend.keys().master_key_metrics());
    let counters: BTreeMap<String, u64> = counters
        .chain(api.admin_state.audit_log.counters())
        .collect();
    let metrics = handles.counters.requests.metrics();
    let bytes_received: u64 = metrics.flows.iter().map(|traffic| traffic.received).sum();
    let bytes_sent: u64 = metrics.flows.iter().map(|traffic| traffic.sent).sum();
    json!({
        "gateway": handles.gateway_name, "uptime_seconds": api.admin_state.started_at.elapsed().as_secs_f64(), "counters": counters,
        "requests": metrics.requests.iter().map(latency_json).collect::<Vec<_>>(), "bytes_in": bytes_received, "bytes_out": bytes_sent,
    })
}

/// Renders the latency statistics for one combination of operation, status and transport.
fn latency_json(
    RequestLatency {
        operation,
        status,
        transport,
        times,
    }: &RequestLatency,
) -> Value {
    json!({
        "operation": operation, "status": status, "transport": transport, "count": times.count(), "seconds": {
            "total": times.total_seconds(), "mean": times.mean_seconds(), "p50": times.quantile_seconds(0.5), "p99": times.quantile_seconds(0.99),
        },
    })
}

/// Returns the most recent requests, newest first.
pub fn recent_requests(audit_log: &AuditLog, parameters: &Parameters) -> Result<Value, ApiError> {
    let max_requests = parse_limit(
        parameters,
        DEFAULT_RECENT_REQUEST_COUNT,
        RECENT_REQUESTS_MAX,
    )?;
    let audit_lines = audit_log.recent_request_lines(max_requests).ok_or_else(|| {
        let message = "This gateway does not keep recent requests. Enable its console (`console` in \
             gateway.toml) to keep them.";
        ApiError::new("NotRemembered", 404, message)
    })?;
    let requests = audit_lines
        .iter()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    Ok(json!({ "requests": requests.collect::<Vec<_>>() }))
}
