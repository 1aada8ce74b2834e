//! Request metrics by operation, status and transport, for Prometheus, `tenfour top` and the
//! console.
//!
//! Each request updates a few atomics after its last byte is sent. Recording a successful request
//! neither allocates nor blocks.

use super::MetricsOperation;
use super::named::NamedCounters;
use super::slowest::{SlowRequest, SlowRequestLog};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tenfour_types::metrics::{Histogram, HistogramSnapshot};

/// Maximum number of distinct error codes to count. S3 defines fewer codes than this.
const ERROR_CODES_MAX: usize = 256;
/// Status classes. `none` means that the client disconnected before the response.
const STATUS_CLASSES: [&str; 6] = ["none", "1xx", "2xx", "3xx", "4xx", "5xx"];

/// The transport over which a request and its body arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RequestTransport {
    #[default]
    Http,
    /// HTTP, with the body transferred by RDMA.
    HttpWithRdmaBody,
    /// Tenfour's native RDMA protocol.
    Rdma,
}

/// The name of each `RequestTransport`, indexed by discriminant. The audit log uses the same names.
const TRANSPORT_NAMES: [&str; 3] = ["http", "http+verbs", "rdma"];

/// Counts requests since the gateway's start.
#[derive(Debug)]
pub struct RequestCounters {
    /// Latency histograms, as a flattened array indexed by `[operation][status class][transport]`.
    latency_histograms: Box<[Histogram]>,
    /// Traffic counters, as a flattened array indexed by `[operation][transport]`.
    traffic: Box<[TrafficCounters]>,
    errors_by_code: NamedCounters<AtomicU64>,
    counters_by_bucket: NamedCounters<BucketCounters>,
    /// Maximum number of S3 buckets that get their own counters. The default, 0, disables
    /// per-bucket counters.
    max_tracked_buckets: AtomicUsize,
    slow_requests: SlowRequestLog,
    /// Object bytes of the native protocol that were copied into or out of stripe or cache memory,
    /// instead of being transferred in place.
    pub rdma_copied_bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct TrafficCounters {
    time_to_first_byte: Histogram,
    bytes_received: AtomicU64,
    bytes_sent: AtomicU64,
}

/// Request counters for one bucket.
#[derive(Debug, Default)]
pub struct BucketCounters {
    latency: Histogram,
    error_count: AtomicU64,
    bytes_received: AtomicU64,
    bytes_sent: AtomicU64,
}

/// A finished request, as passed to `RequestCounters::record`.
#[derive(Clone, Copy, Debug)]
pub struct CompletedRequest<'a> {
    pub operation: MetricsOperation,
    pub transport: RequestTransport,
    /// The response status; `None` if the client disconnected first.
    pub status: Option<u16>,
    /// The S3 error code.
    pub error_code: Option<&'a str>,
    /// Time to the first byte of the response.
    pub time_to_first_byte: Option<Duration>,
    /// Time to the last byte of the response.
    pub duration: Duration,
    /// Bytes of the request body.
    pub bytes_received: u64,
    /// Bytes of the response body.
    pub bytes_sent: u64,
    /// The counters of the request's bucket, if per-bucket counters are kept for it.
    pub bucket_counters: Option<&'a BucketCounters>,
}

impl Default for RequestCounters {
    fn default() -> Self {
        let operation_count = MetricsOperation::ALL.len();
        Self {
            latency_histograms: (0..operation_count * STATUS_CLASSES.len() * TRANSPORT_NAMES.len())
                .map(|_| Histogram::default())
                .collect(),
            traffic: (0..operation_count * TRANSPORT_NAMES.len())
                .map(|_| TrafficCounters::default())
                .collect(),
            errors_by_code: NamedCounters::default(),
            counters_by_bucket: NamedCounters::default(),
            max_tracked_buckets: AtomicUsize::new(0),
            slow_requests: SlowRequestLog::default(),
            rdma_copied_bytes: AtomicU64::new(0),
        }
    }
}

impl RequestCounters {
    /// Enables per-bucket counters for the first `limit` buckets that receive requests.
    pub fn set_max_tracked_buckets(&self, limit: usize) {
        self.max_tracked_buckets.store(limit, Ordering::Relaxed);
    }

    /// Whether per-bucket counters are enabled.
    pub fn has_bucket_counters(&self) -> bool {
        self.max_tracked_buckets.load(Ordering::Relaxed) > 0
    }

    /// Returns a bucket's counters, creating them if necessary. The bucket must exist.
    ///
    /// If the limit on tracked buckets is reached, this tries to evict the buckets for which
    /// `bucket_exists` returns false. Returns `None` if none is evicted.
    pub fn ensure_bucket_counters(
        &self,
        bucket_name: &str,
        bucket_exists: impl Fn(&str) -> bool,
    ) -> Option<Arc<BucketCounters>> {
        self.counters_by_bucket.get_or_insert(
            bucket_name,
            self.max_tracked_buckets.load(Ordering::Relaxed),
            bucket_exists,
        )
    }

    /// Records a completed request. `describe_request` supplies the request's id, path and arrival
    /// time for the slow request log. It is called only if the request is among the slowest.
    pub fn record(
        &self,
        request: &CompletedRequest<'_>,
        describe_request: impl FnOnce() -> SlowRequest,
    ) {
        let operation_index = request.operation as usize;
        let transport_index = request.transport as usize;
        let status_class_index = request.status.map_or(0, |status| {
            usize::from(status / 100).min(STATUS_CLASSES.len() - 1)
        });
        if let Some(histogram) = self.latency_histograms.get(
            (operation_index * STATUS_CLASSES.len() + status_class_index) * TRANSPORT_NAMES.len()
                + transport_index,
        ) {
            histogram.record(request.duration);
        }
        if let Some(traffic) = self
            .traffic
            .get(operation_index * TRANSPORT_NAMES.len() + transport_index)
        {
            request
                .time_to_first_byte
                .iter()
                .for_each(|elapsed| traffic.time_to_first_byte.record(*elapsed));
            add_if_nonzero(&traffic.bytes_received, request.bytes_received);
            add_if_nonzero(&traffic.bytes_sent, request.bytes_sent);
        }
        let is_error = request.status.is_some_and(|status| status >= 400);
        if is_error {
            let status_text = || request.status.unwrap_or_default().to_string();
            // A response without a body, such as the response to a HEAD, has no error code. Count
            // it under its status instead.
            let code_or_status = request.error_code.map_or_else(status_text, str::to_owned);
            if let Some(error_counter) =
                self.errors_by_code
                    .get_or_insert(&code_or_status, ERROR_CODES_MAX, |_| true)
            {
                add_if_nonzero(&error_counter, 1);
            }
        }
        if let Some(bucket_counters) = request.bucket_counters {
            bucket_counters.latency.record(request.duration);
            add_if_nonzero(&bucket_counters.error_count, u64::from(is_error));
            add_if_nonzero(&bucket_counters.bytes_received, request.bytes_received);
            add_if_nonzero(&bucket_counters.bytes_sent, request.bytes_sent);
        }
        self.slow_requests.record(request.duration, || SlowRequest {
            operation: request.operation.name(),
            status: request.status,
            first_byte_seconds: request
                .time_to_first_byte
                .map(|elapsed| elapsed.as_secs_f64()),
            seconds: request.duration.as_secs_f64(),
            received: request.bytes_received,
            sent: request.bytes_sent,
            ..describe_request()
        });
    }

    /// Returns a snapshot of the counters, omitting operations that had no requests.
    pub fn metrics(&self) -> RequestMetrics {
        let load = |value: &AtomicU64| value.load(Ordering::Relaxed);
        let mut metrics = RequestMetrics::default();
        for (index, histogram) in self.latency_histograms.iter().enumerate() {
            let histogram_snapshot = histogram.snapshot();
            let operation_and_status_index = index / TRANSPORT_NAMES.len();
            let transport_index = index % TRANSPORT_NAMES.len();
            if histogram_snapshot.count() > 0 {
                let operation =
                    MetricsOperation::ALL[operation_and_status_index / STATUS_CLASSES.len()].name();
                let status_class =
                    STATUS_CLASSES[operation_and_status_index % STATUS_CLASSES.len()].to_owned();
                let transport = TRANSPORT_NAMES[transport_index].to_owned();
                metrics.requests.push(RequestLatency {
                    operation,
                    status: status_class,
                    transport,
                    times: histogram_snapshot,
                });
            }
        }
        for (index, traffic) in self.traffic.iter().enumerate() {
            let time_to_first_byte = traffic.time_to_first_byte.snapshot();
            let bytes_received = load(&traffic.bytes_received);
            let bytes_sent = load(&traffic.bytes_sent);
            if time_to_first_byte.count() + bytes_received + bytes_sent > 0 {
                let operation = MetricsOperation::ALL[index / TRANSPORT_NAMES.len()].name();
                let transport = TRANSPORT_NAMES[index % TRANSPORT_NAMES.len()].to_owned();
                metrics.flows.push(RequestTraffic {
                    operation,
                    transport,
                    first_byte: time_to_first_byte,
                    received: bytes_received,
                    sent: bytes_sent,
                });
            }
        }
        let errors_by_code = self.errors_by_code.snapshot();
        metrics.errors = errors_by_code
            .iter()
            .map(|(code, count)| (code.to_string(), load(count)))
            .collect();
        let counters_by_bucket = self.counters_by_bucket.snapshot();
        for (bucket_name, counters) in counters_by_bucket.iter() {
            let error_count = load(&counters.error_count);
            let bytes_received = load(&counters.bytes_received);
            let bytes_sent = load(&counters.bytes_sent);
            let bucket_metrics = BucketMetrics {
                times: counters.latency.snapshot(),
                errors: error_count,
                received: bytes_received,
                sent: bytes_sent,
            };
            metrics
                .buckets
                .insert(bucket_name.to_string(), bucket_metrics);
        }
        metrics.slowest = self.slow_requests.snapshot();
        metrics
    }
}

fn add_if_nonzero(counter: &AtomicU64, amount: u64) {
    if amount > 0 {
        counter.fetch_add(amount, Ordering::Relaxed);
    }
}

/// A snapshot of a gateway's request metrics.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct RequestMetrics {
    /// Latencies by operation, status class and transport.
    pub requests: Vec<RequestLatency>,
    /// Traffic by operation and transport.
    pub flows: Vec<RequestTraffic>,
    /// Error counts by code.
    pub errors: BTreeMap<String, u64>,
    /// Per-bucket metrics by name, if enabled.
    pub buckets: BTreeMap<String, BucketMetrics>,
    /// The slowest requests of the last one to two minutes, slowest first.
    pub slowest: Vec<SlowRequest>,
}

/// Latency of the requests with one operation, status class and transport.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RequestLatency {
    /// The S3 operation name.
    pub operation: String,
    /// `2xx` and so on, or `none` if the client disconnected before the response.
    pub status: String,
    /// `http`, `http+verbs` (HTTP, with the body transferred by RDMA), or `rdma` (the native
    /// protocol).
    pub transport: String,
    /// Time to the last byte of the response.
    pub times: HistogramSnapshot,
}

/// Traffic of the requests with one operation and transport.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RequestTraffic {
    /// The S3 operation name.
    pub operation: String,
    /// See [`RequestLatency::transport`].
    pub transport: String,
    /// Time to the first byte of the response.
    pub first_byte: HistogramSnapshot,
    /// Bytes of request bodies.
    pub received: u64,
    /// Bytes of response bodies.
    pub sent: u64,
}

/// Request metrics for one bucket.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BucketMetrics {
    /// Time to the last byte of the response.
    pub times: HistogramSnapshot,
    /// Number of 4xx and 5xx responses.
    pub errors: u64,
    /// Bytes of request bodies.
    pub received: u64,
    /// Bytes of response bodies.
    pub sent: u64,
}

/// Request metrics for one operation.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OperationMetrics {
    /// Time to the last byte of the response.
    pub times: HistogramSnapshot,
    /// Time to the first byte of the response.
    pub first_byte: HistogramSnapshot,
    /// Number of 4xx and 5xx responses.
    pub errors: u64,
    /// Bytes of request bodies.
    pub received: u64,
    /// Bytes of response bodies.
    pub sent: u64,
}

impl RequestMetrics {
    /// Aggregates the metrics by operation.
    pub fn by_operation(&self) -> BTreeMap<String, OperationMetrics> {
        let mut totals_by_operation = BTreeMap::<String, OperationMetrics>::new();
        for latency in &self.requests {
            let total = totals_by_operation
                .entry(latency.operation.clone())
                .or_default();
            total.times.merge(&latency.times);
            if ["4xx", "5xx"].contains(&latency.status.as_str()) {
                total.errors += latency.times.count();
            }
        }
        for traffic in &self.flows {
            let total = totals_by_operation
                .entry(traffic.operation.clone())
                .or_default();
            total.first_byte.merge(&traffic.first_byte);
            total.received += traffic.received;
            total.sent += traffic.sent;
        }
        totals_by_operation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUCCESSFUL_GET: CompletedRequest<'static> = CompletedRequest {
        operation: MetricsOperation::GetObject,
        transport: RequestTransport::Http,
        status: Some(200),
        error_code: None,
        time_to_first_byte: Some(Duration::from_millis(2)),
        duration: Duration::from_millis(20),
        bytes_received: 0,
        bytes_sent: 7,
        bucket_counters: None,
    };

    #[test]
    fn requests_are_counted_by_operation_status_and_transport() {
        let counters = RequestCounters::default();
        let record =
            |request: CompletedRequest<'_>| counters.record(&request, SlowRequest::default);
        record(SUCCESSFUL_GET);
        record(SUCCESSFUL_GET);
        record(CompletedRequest {
            status: Some(404),
            error_code: Some("NoSuchKey"),
            ..SUCCESSFUL_GET
        });
        record(CompletedRequest {
            status: Some(404),
            operation: MetricsOperation::HeadObject,
            ..SUCCESSFUL_GET
        });
        record(CompletedRequest {
            status: None,
            time_to_first_byte: None,
            bytes_sent: 0,
            ..SUCCESSFUL_GET
        });
        record(CompletedRequest {
            operation: MetricsOperation::Other,
            transport: RequestTransport::Rdma,
            status: Some(999),
            ..SUCCESSFUL_GET
        });
        let metrics = counters.metrics();
        let actual = metrics.requests.iter().map(|latency| {
            (
                latency.operation.as_str(),
                latency.status.as_str(),
                latency.transport.as_str(),
                latency.times.count(),
            )
        });
        let actual: Vec<_> = actual.collect();
        let expected = [
            ("GetObject", "none", "http", 1),
            ("GetObject", "2xx", "http", 2),
            ("GetObject", "4xx", "http", 1),
            ("HeadObject", "4xx", "http", 1),
            ("Other", "5xx", "rdma", 1),
        ];
        assert_eq!(actual, expected);
        assert_eq!(
            metrics.errors,
            [
                ("404".into(), 1),
                ("999".into(), 1),
                ("NoSuchKey".into(), 1)
            ]
            .into()
        );
        let get_metrics = &metrics.by_operation()["GetObject"];
        assert_eq!(
            (
                get_metrics.times.count(),
                get_metrics.errors,
                get_metrics.first_byte.count(),
                get_metrics.sent
            ),
            (4, 1, 3, 21)
        );
        assert_eq!(metrics.slowest.len(), 6);
        let json = serde_json::to_string(&metrics).unwrap();
        assert_eq!(
            serde_json::from_str::<RequestMetrics>(&json).unwrap(),
            metrics
        );
    }

    #[test]
    fn per_bucket_counters_respect_limit() {
        let counters = RequestCounters::default();
        assert!(
            !counters.has_bucket_counters()
                && counters.ensure_bucket_counters("a", |_| true).is_none()
        );
        counters.set_max_tracked_buckets(1);
        let bucket_counters = counters.ensure_bucket_counters("a\"b", |_| true).unwrap();
        counters.record(
            &CompletedRequest {
                bucket_counters: Some(&bucket_counters),
                status: Some(500),
                ..SUCCESSFUL_GET
            },
            SlowRequest::default,
        );
        assert!(counters.ensure_bucket_counters("c", |_| true).is_none());
        let metrics = counters.metrics();
        let bucket_metrics = &metrics.buckets["a\"b"];
        assert_eq!(
            (
                bucket_metrics.times.count(),
                bucket_metrics.errors,
                bucket_metrics.sent
            ),
            (1, 1, 7)
        );
    }
}
