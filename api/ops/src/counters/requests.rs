//! All requests by what they do, how they end and what carries them: for Prometheus, for `tenfour top` and for the console.
//!
//! Each request adds to a handful of atomics when its last byte has gone. Nothing is allocated for one that succeeds, and nobody waits.

use super::Operation;
use super::named::Named;
use super::slowest::{SlowRequest, Slowest};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tenfour_types::figures::{Histogram, Times};

/// Codes of errors that are told apart; S3 has fewer.
const CODES_MAX: usize = 256;
/// How requests end: without an answer since the client had gone, or by the hundreds of their status.
const ENDS: [&str; 6] = ["none", "1xx", "2xx", "3xx", "4xx", "5xx"];

/// What carries a request and its body.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Carrier {
    /// HTTP.
    #[default]
    Http,
    /// HTTP, and RDMA its body.
    HttpVerbs,
    /// The native protocol.
    Rdma,
}

/// As the audit log names them.
const CARRIERS: [&str; 3] = ["http", "http+verbs", "rdma"];

/// Counts requests since the gateway's start.
#[derive(Debug)]
pub struct Requests {
    /// By operation, end and carrier.
    ended: Box<[Histogram]>,
    /// By operation and carrier.
    flows: Box<[Flow]>,
    errors: Named<AtomicU64>,
    buckets: Named<BucketCounters>,
    /// So many buckets are counted for themselves; none unless that is wished.
    buckets_max: AtomicUsize,
    slowest: Slowest,
}

#[derive(Debug, Default)]
struct Flow {
    first_byte: Histogram,
    received: AtomicU64,
    sent: AtomicU64,
}

/// The requests to one bucket.
#[derive(Debug, Default)]
pub struct BucketCounters {
    times: Histogram,
    errors: AtomicU64,
    received: AtomicU64,
    sent: AtomicU64,
}

/// A request that is over.
#[derive(Clone, Copy, Debug)]
pub struct Ended<'a> {
    /// What it did.
    pub operation: Operation,
    /// What carried it.
    pub carrier: Carrier,
    /// Of the answer; `None` when the client had gone before.
    pub status: Option<u16>,
    /// The code of an error.
    pub error: Option<&'a str>,
    /// Until the first byte of the answer.
    pub first_byte: Option<Duration>,
    /// Until its last.
    pub took: Duration,
    /// Bytes of the request's body.
    pub received: u64,
    /// Bytes of the answer's.
    pub sent: u64,
    /// Its bucket, where that is counted for itself.
    pub bucket: Option<&'a BucketCounters>,
}

impl Default for Requests {
    fn default() -> Self {
        let operations = Operation::ALL.len();
        Self {
            ended: (0..operations * ENDS.len() * CARRIERS.len()).map(|_| Histogram::default()).collect(),
            flows: (0..operations * CARRIERS.len()).map(|_| Flow::default()).collect(),
            errors: Named::default(),
            buckets: Named::default(),
            buckets_max: AtomicUsize::new(0),
            slowest: Slowest::default(),
        }
    }
}

impl Requests {
    /// From now on so many buckets are counted for themselves, those first that have requests first.
    pub fn count_buckets(&self, most: usize) {
        self.buckets_max.store(most, Ordering::Relaxed);
    }

    /// Whether any are.
    pub fn counts_buckets(&self) -> bool {
        self.buckets_max.load(Ordering::Relaxed) > 0
    }

    /// The counters of a bucket that is there. Where there are too many, those make way that are gone.
    pub fn bucket(&self, name: &str, is_there: impl Fn(&str) -> bool) -> Option<Arc<BucketCounters>> {
        self.buckets.get(name, self.buckets_max.load(Ordering::Relaxed), is_there)
    }

    /// Counts a request. `about` tells more of one that took long.
    pub fn ended(&self, ended: &Ended<'_>, about: impl FnOnce() -> SlowRequest) {
        let (operation, carrier) = (ended.operation as usize, ended.carrier as usize);
        let end = ended.status.map_or(0, |status| usize::from(status / 100).min(ENDS.len() - 1));
        if let Some(times) = self.ended.get((operation * ENDS.len() + end) * CARRIERS.len() + carrier) {
            times.record(ended.took);
        }
        if let Some(flow) = self.flows.get(operation * CARRIERS.len() + carrier) {
            ended.first_byte.iter().for_each(|after| flow.first_byte.record(*after));
            add(&flow.received, ended.received);
            add(&flow.sent, ended.sent);
        }
        let is_error = ended.status.is_some_and(|status| status >= 400);
        if is_error {
            let status = || ended.status.unwrap_or_default().to_string();
            // An answer without a body, as to a HEAD, has a status alone.
            let code = ended.error.map_or_else(status, str::to_owned);
            if let Some(count) = self.errors.get(&code, CODES_MAX, |_| true) {
                add(&count, 1);
            }
        }
        if let Some(bucket) = ended.bucket {
            bucket.times.record(ended.took);
            add(&bucket.errors, u64::from(is_error));
            add(&bucket.received, ended.received);
            add(&bucket.sent, ended.sent);
        }
        self.slowest.note(ended.took, || SlowRequest {
            operation: ended.operation.name(),
            status: ended.status,
            first_byte_seconds: ended.first_byte.map(|after| after.as_secs_f64()),
            seconds: ended.took.as_secs_f64(),
            received: ended.received,
            sent: ended.sent,
            ..about()
        });
    }

    /// What was counted so far; of operations, only what there was.
    pub fn figures(&self) -> RequestFigures {
        let load = |value: &AtomicU64| value.load(Ordering::Relaxed);
        let mut figures = RequestFigures::default();
        for (place, times) in self.ended.iter().enumerate() {
            let times = times.times();
            let (rest, carrier) = (place / CARRIERS.len(), place % CARRIERS.len());
            if times.count() > 0 {
                let operation = Operation::ALL[rest / ENDS.len()].name();
                let (status, transport) = (ENDS[rest % ENDS.len()].to_owned(), CARRIERS[carrier].to_owned());
                figures.requests.push(EndedRequests { operation, status, transport, times });
            }
        }
        for (place, flow) in self.flows.iter().enumerate() {
            let (first_byte, received, sent) =
                (flow.first_byte.times(), load(&flow.received), load(&flow.sent));
            if first_byte.count() + received + sent > 0 {
                let operation = Operation::ALL[place / CARRIERS.len()].name();
                let transport = CARRIERS[place % CARRIERS.len()].to_owned();
                figures.flows.push(RequestFlow { operation, transport, first_byte, received, sent });
            }
        }
        let errors = self.errors.all();
        figures.errors = errors.iter().map(|(code, count)| (code.to_string(), load(count))).collect();
        let buckets = self.buckets.all();
        for (name, counted) in buckets.iter() {
            let (errors, received, sent) =
                (load(&counted.errors), load(&counted.received), load(&counted.sent));
            let bucket = BucketFigures { times: counted.times.times(), errors, received, sent };
            figures.buckets.insert(name.to_string(), bucket);
        }
        figures.slowest = self.slowest.all();
        figures
    }
}

fn add(counter: &AtomicU64, more: u64) {
    if more > 0 {
        counter.fetch_add(more, Ordering::Relaxed);
    }
}

/// What a gateway has counted of its requests.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct RequestFigures {
    /// By operation, status and transport.
    pub requests: Vec<EndedRequests>,
    /// By operation and transport.
    pub flows: Vec<RequestFlow>,
    /// Errors by their codes.
    pub errors: BTreeMap<String, u64>,
    /// By name, where buckets are counted for themselves.
    pub buckets: BTreeMap<String, BucketFigures>,
    /// The slowest of the last minute or two, slowest first.
    pub slowest: Vec<SlowRequest>,
}

/// Requests that did the same and ended alike.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EndedRequests {
    /// As S3 calls it.
    pub operation: String,
    /// `2xx` and so on; `none` when the client had gone before the answer.
    pub status: String,
    /// `http`, `http+verbs` when RDMA moved the body, or `rdma`.
    pub transport: String,
    /// Until the last byte of the answer.
    pub times: Times,
}

/// What requests brought and took that did the same.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RequestFlow {
    /// As S3 calls it.
    pub operation: String,
    /// See [`EndedRequests::transport`].
    pub transport: String,
    /// Until the first byte of the answer.
    pub first_byte: Times,
    /// Bytes of their bodies.
    pub received: u64,
    /// Bytes of the answers' bodies.
    pub sent: u64,
}

/// Requests to one bucket.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BucketFigures {
    /// Until the last byte of the answer.
    pub times: Times,
    /// Those answered with 4xx or 5xx.
    pub errors: u64,
    /// Bytes of their bodies.
    pub received: u64,
    /// Bytes of the answers' bodies.
    pub sent: u64,
}

/// All requests of one operation.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OperationFigures {
    /// Until the last byte of the answer.
    pub times: Times,
    /// Until its first.
    pub first_byte: Times,
    /// Those answered with 4xx or 5xx.
    pub errors: u64,
    /// Bytes of their bodies.
    pub received: u64,
    /// Bytes of the answers' bodies.
    pub sent: u64,
}

impl RequestFigures {
    /// By operation alone.
    pub fn by_operation(&self) -> BTreeMap<String, OperationFigures> {
        let mut all = BTreeMap::<String, OperationFigures>::new();
        for ended in &self.requests {
            let sum = all.entry(ended.operation.clone()).or_default();
            sum.times.add(&ended.times);
            if ["4xx", "5xx"].contains(&ended.status.as_str()) {
                sum.errors += ended.times.count();
            }
        }
        for flow in &self.flows {
            let sum = all.entry(flow.operation.clone()).or_default();
            sum.first_byte.add(&flow.first_byte);
            sum.received += flow.received;
            sum.sent += flow.sent;
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET: Ended<'static> = Ended {
        operation: Operation::GetObject,
        carrier: Carrier::Http,
        status: Some(200),
        error: None,
        first_byte: Some(Duration::from_millis(2)),
        took: Duration::from_millis(20),
        received: 0,
        sent: 7,
        bucket: None,
    };

    #[test]
    fn requests_are_counted_by_what_they_do_how_they_end_and_what_carries_them() {
        let requests = Requests::default();
        let count = |ended: Ended<'_>| requests.ended(&ended, SlowRequest::default);
        count(GET);
        count(GET);
        count(Ended { status: Some(404), error: Some("NoSuchKey"), ..GET });
        count(Ended { status: Some(404), operation: Operation::HeadObject, ..GET });
        count(Ended { status: None, first_byte: None, sent: 0, ..GET });
        count(Ended { operation: Operation::Other, carrier: Carrier::Rdma, status: Some(999), ..GET });
        let figures = requests.figures();
        let told = figures.requests.iter().map(|ended| {
            (ended.operation.as_str(), ended.status.as_str(), ended.transport.as_str(), ended.times.count())
        });
        let told: Vec<_> = told.collect();
        let expected = [
            ("GetObject", "none", "http", 1),
            ("GetObject", "2xx", "http", 2),
            ("GetObject", "4xx", "http", 1),
            ("HeadObject", "4xx", "http", 1),
            ("Other", "5xx", "rdma", 1),
        ];
        assert_eq!(told, expected);
        assert_eq!(figures.errors, [("404".into(), 1), ("999".into(), 1), ("NoSuchKey".into(), 1)].into());
        let get = &figures.by_operation()["GetObject"];
        assert_eq!((get.times.count(), get.errors, get.first_byte.count(), get.sent), (4, 1, 3, 21));
        assert_eq!(figures.slowest.len(), 6);
        let json = serde_json::to_string(&figures).unwrap();
        assert_eq!(serde_json::from_str::<RequestFigures>(&json).unwrap(), figures);
    }

    #[test]
    fn buckets_are_counted_where_that_is_wished_and_no_more_than_wished() {
        let requests = Requests::default();
        assert!(!requests.counts_buckets() && requests.bucket("a", |_| true).is_none());
        requests.count_buckets(1);
        let bucket = requests.bucket("a\"b", |_| true).unwrap();
        requests.ended(&Ended { bucket: Some(&bucket), status: Some(500), ..GET }, SlowRequest::default);
        assert!(requests.bucket("c", |_| true).is_none());
        let figures = requests.figures();
        let told = &figures.buckets["a\"b"];
        assert_eq!((told.times.count(), told.errors, told.sent), (1, 1, 7));
    }
}
