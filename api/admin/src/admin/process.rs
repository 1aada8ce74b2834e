//! What this gateway did: its counters, and the requests that it remembers.

use super::super::Api;
use super::super::answer::ApiError;
use super::super::call::Parameters;
use super::limit;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tenfour_ops::Operated;
use tenfour_ops::audit::{AuditLog, REMEMBERED_MAX};
use tenfour_ops::counters::EndedRequests;

/// Requests in an answer, unless said otherwise.
const REQUESTS_USUAL: usize = 200;

/// What it counted since its start.
pub fn traffic(api: &Api, operated: &Operated<'_>) -> Value {
    let counted = operated.counters.all().into_iter().chain(api.backend.keys().counted());
    let counted: BTreeMap<String, u64> = counted.chain(api.admin.audit.counted()).collect();
    let figures = operated.counters.requests.figures();
    let received: u64 = figures.flows.iter().map(|flow| flow.received).sum();
    let sent: u64 = figures.flows.iter().map(|flow| flow.sent).sum();
    json!({
        "gateway": operated.gateway, "uptime_seconds": api.admin.started.elapsed().as_secs_f64(), "counters": counted,
        "requests": figures.requests.iter().map(ended).collect::<Vec<_>>(), "bytes_in": received, "bytes_out": sent,
    })
}

/// Requests that did the same and ended alike.
fn ended(EndedRequests { operation, status, transport, times }: &EndedRequests) -> Value {
    json!({
        "operation": operation, "status": status, "transport": transport, "count": times.count(), "seconds": {
            "total": times.seconds(), "mean": times.mean(), "p50": times.quantile(0.5), "p99": times.quantile(0.99),
        },
    })
}

/// The last requests, the newest first.
pub fn recent(audit: &AuditLog, asked: &Parameters) -> Result<Value, ApiError> {
    let most = limit(asked, REQUESTS_USUAL, REMEMBERED_MAX)?;
    let lines = audit.recent(most).ok_or_else(|| {
        let text = "This gateway remembers no requests: it does where its console is on (`console` in gateway.toml).";
        ApiError::new("NotRemembered", 404, text)
    })?;
    let read = lines.iter().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    Ok(json!({ "requests": read.collect::<Vec<_>>() }))
}
