//! Request metrics for RDMA. The RDMA protocol has S3 error codes but no HTTP status, so the status
//! label is derived from the error code.

use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::Config;
use tenfour_ops::counters::{
    BucketCounters, CompletedRequest, MetricsOperation, RequestCounters, RequestTransport,
    SlowRequest,
};
use tenfour_ops::now_ms;
use tenfour_ops::rejection::Rejection;
use tenfour_outbound::percent::percent_encode;
use tenfour_types::BucketName;
use tenfour_types::native::{self, Request, Response, Target};

/// Holds a request's metric labels until the request completes.
pub(super) struct RequestMetricsRecorder {
    operation: MetricsOperation,
    bucket: Option<Arc<BucketCounters>>,
    path: String,
    bytes_received: u64,
}

/// The outcome of a request, for metrics.
pub(super) struct RequestOutcome {
    status: u16,
    error_code: Option<String>,
    bytes_sent: u64,
    time_to_first_byte: Duration,
}

impl RequestMetricsRecorder {
    pub(super) fn new(
        request_counters: &RequestCounters,
        request: &Request,
        target: &Target,
        config: &Config,
    ) -> Self {
        let bucket_name = request.bucket.as_str();
        let bucket_exists =
            |name: &str| BucketName::new(name).is_ok_and(|name| config.buckets.contains_key(&name));
        let has_bucket_counters =
            request_counters.has_bucket_counters() && bucket_exists(bucket_name);
        let bytes_received = match &request.operation {
            native::Operation::Put { content, .. }
            | native::Operation::UploadPart { content, .. } => content.size,
            _ => 0,
        };
        Self {
            operation: MetricsOperation::from_native(&request.operation, *target == Target::Bucket),
            bucket: has_bucket_counters
                .then(|| request_counters.ensure_bucket_counters(bucket_name, bucket_exists))
                .flatten(),
            path: format!("/{bucket_name}/{}", request.key),
            bytes_received,
        }
    }

    /// Replaces the object key in the recorded path, and returns the new path.
    pub(super) fn set_key(&mut self, key: &str) -> &str {
        if let Some((bucket_end, _)) = self.path.match_indices('/').nth(1) {
            self.path.truncate(bucket_end + 1);
        }
        self.path.push_str(key);
        &self.path
    }

    /// Records the request after its response was sent.
    pub(super) fn record_completion(
        &self,
        request_counters: &RequestCounters,
        started_at: Instant,
        outcome: &RequestOutcome,
        get_request_id: impl FnOnce() -> String,
    ) {
        let elapsed = started_at.elapsed();
        let completed_request = CompletedRequest {
            operation: self.operation,
            transport: RequestTransport::Rdma,
            status: Some(outcome.status),
            error_code: outcome.error_code.as_deref(),
            time_to_first_byte: Some(outcome.time_to_first_byte),
            duration: elapsed,
            bytes_received: if outcome.error_code.is_none() {
                self.bytes_received
            } else {
                0
            },
            bytes_sent: outcome.bytes_sent,
            bucket_counters: self.bucket.as_deref(),
        };
        request_counters.record(&completed_request, || SlowRequest {
            time_ms: now_ms().saturating_sub(elapsed.as_millis() as u64),
            id: get_request_id(),
            path: percent_encode(&self.path),
            ..SlowRequest::default()
        });
    }
}

impl RequestOutcome {
    pub(super) fn from_result(result: &Result<Response, Rejection>, started_at: Instant) -> Self {
        let (status, error_code, bytes_sent) = match result {
            Ok(Response::Read {
                range: (start, end),
                ..
            }) => (200, None, end - start),
            Ok(_) => (200, None, 0),
            Err(rejection) => (http_status(rejection), Some(rejection.code().to_owned()), 0),
        };
        Self {
            status,
            error_code,
            bytes_sent,
            time_to_first_byte: started_at.elapsed(),
        }
    }
}

/// Approximates the HTTP status that S3 would return, for metrics.
fn http_status(rejection: &Rejection) -> u16 {
    rejection
        .status_override()
        .unwrap_or(match rejection.code() {
            "InternalError" => 500,
            "NotImplemented" => 501,
            "ServiceUnavailable" | "SlowDown" => 503,
            _ => 400,
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_ops::rejection::slow_down;

    #[test]
    fn server_errors_are_distinguished_from_client_errors() {
        let status_class = |rejection: Rejection| {
            RequestOutcome::from_result(&Err(rejection), Instant::now()).status / 100
        };
        assert_eq!(status_class(slow_down()), 5);
        assert_eq!(status_class(Rejection::new("NoSuchKey", "")), 4);
        assert_eq!(
            status_class(Rejection::new("InsufficientStorage", "").with_status(507)),
            5
        );
        assert_eq!(
            RequestOutcome::from_result(&Ok(Response::Deleted), Instant::now()).status,
            200
        );
    }
}
