//! What is counted of a request over RDMA. The native protocol has codes of errors, and no other status.

use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::Config;
use tenfour_ops::counters::{BucketCounters, Carrier, Ended, Operation, Requests, SlowRequest};
use tenfour_ops::now_ms;
use tenfour_ops::refusal::Refusal;
use tenfour_outbound::percent::percent_encode;
use tenfour_types::BucketName;
use tenfour_types::native::{self, Answer, Request, Versions};

/// A request that came.
pub(super) struct Counted {
    operation: Operation,
    bucket: Option<Arc<BucketCounters>>,
    path: String,
    received: u64,
}

/// How it ended.
pub(super) struct Outcome {
    status: u16,
    error: Option<String>,
    sent: u64,
    after: Duration,
}

impl Counted {
    pub(super) fn new(requests: &Requests, request: &Request, config: &Config) -> Self {
        let (name, _) = Versions::split(&request.bucket);
        let itself = native::buckets::named(name);
        let name = itself.unwrap_or(name);
        let is_there =
            |name: &str| BucketName::new(name).is_ok_and(|name| config.buckets.contains_key(&name));
        let bucket = requests.counts_buckets() && is_there(name);
        let received = match &request.operation {
            native::Operation::Put { content, .. } | native::Operation::UploadPart { content, .. } => {
                content.size
            }
            _ => 0,
        };
        Self {
            operation: Operation::of_native(&request.operation, itself.is_some()),
            bucket: bucket.then(|| requests.bucket(name, is_there)).flatten(),
            path: format!("/{name}/{}", request.key),
            received,
        }
    }

    /// Counts it, when its answer was sent.
    pub(super) fn ended(
        &self,
        requests: &Requests,
        begun: Instant,
        outcome: &Outcome,
        id: impl FnOnce() -> String,
    ) {
        let took = begun.elapsed();
        let ended = Ended {
            operation: self.operation,
            carrier: Carrier::Rdma,
            status: Some(outcome.status),
            error: outcome.error.as_deref(),
            first_byte: Some(outcome.after),
            took,
            received: if outcome.error.is_none() { self.received } else { 0 },
            sent: outcome.sent,
            bucket: self.bucket.as_deref(),
        };
        requests.ended(&ended, || SlowRequest {
            time_ms: now_ms().saturating_sub(took.as_millis() as u64),
            id: id(),
            path: percent_encode(&self.path),
            ..SlowRequest::default()
        });
    }
}

impl Outcome {
    pub(super) fn of(result: &Result<Answer, Refusal>, begun: Instant) -> Self {
        let (status, error, sent) = match result {
            Ok(Answer::Read { range: (first, end), .. }) => (200, None, end - first),
            Ok(_) => (200, None, 0),
            Err(refusal) => (status_of(refusal), Some(refusal.code().to_owned()), 0),
        };
        Self { status, error, sent, after: begun.elapsed() }
    }
}

/// What S3 would say over HTTP, as far as it is counted.
fn status_of(refusal: &Refusal) -> u16 {
    refusal.status().unwrap_or(match refusal.code() {
        "InternalError" => 500,
        "NotImplemented" => 501,
        "ServiceUnavailable" | "SlowDown" => 503,
        _ => 400,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_ops::refusal::slow_down;

    #[test]
    fn what_the_gateway_cannot_do_is_told_from_what_clients_do_wrong() {
        let of = |refusal: Refusal| Outcome::of(&Err(refusal), Instant::now()).status / 100;
        assert_eq!(of(slow_down()), 5);
        assert_eq!(of(Refusal::new("NoSuchKey", "")), 4);
        assert_eq!(of(Refusal::new("InsufficientStorage", "").with_status(507)), 5);
        assert_eq!(Outcome::of(&Ok(Answer::Deleted), Instant::now()).status, 200);
    }
}
