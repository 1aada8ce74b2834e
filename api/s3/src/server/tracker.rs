//! Tracks a request from the arrival of its headers to the last response byte, and updates the
//! request metrics. Also writes the request's log record and trace, if it has them.

use super::request_log::{RequestLogRecord, parse_error_code};
use crate::body::progress::BodyProgress;
use crate::request::host;
use crate::request::signature::RequestRules;
use crate::response::headers::TRANSPORT_HEADER;
use hyper::Method;
use hyper::header::CONTENT_LENGTH;
use hyper::http::request::Parts;
use s3s::HttpResponse;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::Config;
use tenfour_ops::counters::{
    BucketCounters, CompletedRequest, MetricsOperation, RequestCounters, RequestTransport,
    ResourceKind, SlowRequest,
};
use tenfour_ops::now_ms;
use tenfour_ops::trace::{self, FinishedRequest, TRACEPARENT_HEADER, Trace, TraceParent, Tracer};
use tenfour_types::BucketName;

/// Path prefix of the gateway's own endpoints, which are not S3 resources.
const INTERNAL_PATH_PREFIX: &str = "/-/";

/// Request metrics and tracing.
#[derive(Clone)]
pub struct Telemetry {
    /// Counts every request, traced or not.
    pub request_counters: Arc<RequestCounters>,
    /// Traces a sample of requests.
    pub tracer: Tracer,
}

/// Tracks a request in progress. Records its metrics when dropped.
pub struct RequestTracker {
    telemetry: Telemetry,
    bucket_counters: Option<Arc<BucketCounters>>,
    operation: MetricsOperation,
    method: Method,
    path: String,
    s3_request_id: Arc<str>,
    started_at: Instant,
    request_content_length: u64,
    response: Option<ResponseSummary>,
    bytes_sent: u64,
    log_record: Option<Box<RequestLogRecord>>,
    trace: Option<Arc<Trace>>,
}

struct ResponseSummary {
    status: u16,
    transport: RequestTransport,
    s3_error_code: Option<String>,
    time_to_first_byte: Duration,
    bytes_received: u64,
}

impl Telemetry {
    /// Starts tracking a request that arrived at `started_at`. `log_record` is set if the request
    /// is being logged.
    pub fn start_tracking(
        &self,
        parts: &Parts,
        request_id: &Arc<str>,
        log_record: Option<Box<RequestLogRecord>>,
        (rules, config): (&RequestRules, &Config),
        started_at: Instant,
    ) -> RequestTracker {
        let find_bucket_counters = || {
            let (bucket_name, _) =
                host::bucket_and_encoded_key(&parts.headers, &parts.uri, rules.domain.as_deref())?;
            let bucket_exists = |bucket_name: &str| {
                BucketName::new(bucket_name)
                    .is_ok_and(|bucket_name| config.buckets.contains_key(&bucket_name))
            };
            bucket_exists(bucket_name.as_str())
                .then(|| {
                    self.request_counters
                        .ensure_bucket_counters(bucket_name.as_str(), bucket_exists)
                })
                .flatten()
        };
        let content_length = parts
            .headers
            .get(CONTENT_LENGTH)
            .and_then(|length| length.to_str().ok()?.parse().ok());
        let parse_trace_parent = || {
            parts
                .headers
                .get(TRACEPARENT_HEADER)
                .and_then(|value| TraceParent::parse(value.as_bytes()))
        };
        RequestTracker {
            telemetry: self.clone(),
            bucket_counters: if self.request_counters.has_bucket_counters() {
                find_bucket_counters()
            } else {
                None
            },
            operation: classify_operation(parts, rules),
            method: parts.method.clone(),
            path: parts.uri.path().to_owned(),
            s3_request_id: request_id.clone(),
            started_at,
            request_content_length: content_length.unwrap_or(0),
            response: None,
            bytes_sent: 0,
            log_record,
            trace: self.tracer.start_trace(parse_trace_parent),
        }
    }
}

fn classify_operation(parts: &Parts, rules: &RequestRules) -> MetricsOperation {
    let path = parts.uri.path();
    let key = if host::is_virtual_hosted(&parts.headers, rules) {
        path.strip_prefix('/')
    } else if path.starts_with(INTERNAL_PATH_PREFIX) {
        return MetricsOperation::Other;
    } else {
        path.strip_prefix('/')
            .filter(|path| !path.is_empty())
            .map(|path| path.split_once('/').map_or("", |(_, key)| key))
    };
    let resource_kind = match key {
        None => ResourceKind::Service,
        Some("") => ResourceKind::Bucket,
        Some(_) => ResourceKind::Object,
    };
    let is_copy = parts.method == Method::PUT && parts.headers.contains_key("x-amz-copy-source");
    MetricsOperation::from_http(
        parts.method.as_str(),
        resource_kind,
        parts.uri.query(),
        is_copy,
    )
}

impl RequestTracker {
    /// Returns the request path, without the query.
    pub fn path(&self) -> &str {
        &self.path
    }

    pub fn trace(&self) -> Option<Arc<Trace>> {
        self.trace.clone()
    }

    /// Records the response's status, error code and transport, and the time to first byte.
    pub fn record_response(
        &mut self,
        response: &HttpResponse,
        request_body_progress: &BodyProgress,
        is_audit_log_unavailable: bool,
        load_config: impl FnOnce() -> Arc<Config>,
    ) {
        let status = response.status();
        let is_error = status.is_client_error() || status.is_server_error();
        let transport_header = response.headers().get(TRANSPORT_HEADER);
        let is_rdma =
            transport_header.is_some_and(|value| value.as_bytes().starts_with(b"http+verbs"));
        self.response = Some(ResponseSummary {
            status: status.as_u16(),
            transport: if is_rdma {
                RequestTransport::HttpWithRdmaBody
            } else {
                RequestTransport::Http
            },
            s3_error_code: is_error.then(|| parse_error_code(response)).flatten(),
            time_to_first_byte: self.started_at.elapsed(),
            bytes_received: if request_body_progress.is_drained() {
                self.request_content_length
            } else {
                0
            },
        });
        if let Some(log_record) = &mut self.log_record {
            log_record.record_response(response, is_audit_log_unavailable, &load_config());
        }
    }

    /// Runs `produce_bytes` with this request's trace as the current trace.
    pub fn run_in_trace<T>(&self, produce_bytes: impl FnOnce() -> T) -> T {
        trace::sync_scope(self.trace.as_ref(), produce_bytes)
    }

    /// Counts response body bytes as sent.
    pub fn record_bytes_sent(&mut self, byte_count: usize) {
        self.bytes_sent += byte_count as u64;
        if let Some(log_record) = &mut self.log_record {
            log_record.record_bytes_sent(byte_count);
        }
    }
}

impl Drop for RequestTracker {
    fn drop(&mut self) {
        let response = self.response.as_ref();
        let elapsed = self.started_at.elapsed();
        let completed_request = CompletedRequest {
            operation: self.operation,
            transport: response.map_or(RequestTransport::Http, |response| response.transport),
            status: response.map(|response| response.status),
            error_code: response.and_then(|response| response.s3_error_code.as_deref()),
            time_to_first_byte: response.map(|response| response.time_to_first_byte),
            duration: elapsed,
            bytes_received: response.map_or(0, |response| response.bytes_received),
            bytes_sent: self.bytes_sent,
            bucket_counters: self.bucket_counters.as_deref(),
        };
        self.telemetry
            .request_counters
            .record(&completed_request, || SlowRequest {
                time_ms: now_ms().saturating_sub(elapsed.as_millis() as u64),
                id: self.s3_request_id.to_string(),
                path: self.path.clone(),
                ..SlowRequest::default()
            });
        if let Some(trace) = &self.trace {
            let finished_request = FinishedRequest {
                operation_name: self.operation.name(),
                request_id: self.s3_request_id.to_string(),
                method: self.method.to_string(),
                path: self.path.clone(),
                status: completed_request.status,
                duration: elapsed,
            };
            self.telemetry.tracer.finish_trace(trace, &finished_request);
        }
    }
}
