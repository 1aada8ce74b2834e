//! A request from its head to the last byte of its answer: always counted, and told to the logs and to the trace that want to know of it.

use super::seen::{Seen, code_of};
use crate::body::intake::Intake;
use crate::request::host;
use crate::request::signature::Rules;
use crate::response::headers::TRANSPORT;
use hyper::Method;
use hyper::header::CONTENT_LENGTH;
use hyper::http::request::Parts;
use s3s::HttpResponse;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::Config;
use tenfour_ops::counters::{BucketCounters, Carrier, Ended, Operation, Place, Requests, SlowRequest};
use tenfour_ops::now_ms;
use tenfour_ops::trace::{self, Finished, Parent, TRACEPARENT, Trace, Tracer};
use tenfour_types::BucketName;

/// Paths of the gateway itself, which are no objects.
const OWN_PATHS: &str = "/-/";

/// Where requests are counted, and traced.
#[derive(Clone)]
pub struct Figures {
    /// All of them.
    pub requests: Arc<Requests>,
    /// Some of them.
    pub tracer: Tracer,
}

/// A request on its way. It is counted when this is dropped.
pub struct Watch {
    figures: Figures,
    bucket: Option<Arc<BucketCounters>>,
    operation: Operation,
    method: Method,
    path: String,
    id: Arc<str>,
    begun: Instant,
    length: u64,
    answer: Option<Answer>,
    sent: u64,
    seen: Option<Box<Seen>>,
    trace: Option<Arc<Trace>>,
}

struct Answer {
    status: u16,
    carrier: Carrier,
    error: Option<String>,
    after: Duration,
    received: u64,
}

impl Figures {
    /// Begins to watch a request of this id, which came at `begun`, and which the logs have `seen` if they want to.
    pub fn watch(
        &self,
        parts: &Parts,
        id: &Arc<str>,
        seen: Option<Box<Seen>>,
        (rules, config): (&Rules, &Config),
        begun: Instant,
    ) -> Watch {
        let bucket = || {
            let (name, _) = host::place(&parts.headers, &parts.uri, rules.domain.as_deref())?;
            let is_there =
                |name: &str| BucketName::new(name).is_ok_and(|name| config.buckets.contains_key(&name));
            is_there(name.as_str()).then(|| self.requests.bucket(name.as_str(), is_there)).flatten()
        };
        let length = parts.headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let parent = || parts.headers.get(TRACEPARENT).and_then(|value| Parent::read(value.as_bytes()));
        Watch {
            figures: self.clone(),
            bucket: if self.requests.counts_buckets() { bucket() } else { None },
            operation: operation(parts, rules),
            method: parts.method.clone(),
            path: parts.uri.path().to_owned(),
            id: id.clone(),
            begun,
            length: length.unwrap_or(0),
            answer: None,
            sent: 0,
            seen,
            trace: self.tracer.begin(parent),
        }
    }
}

fn operation(parts: &Parts, rules: &Rules) -> Operation {
    let path = parts.uri.path();
    let key = if host::is_bucket(&parts.headers, rules) {
        path.strip_prefix('/')
    } else if path.starts_with(OWN_PATHS) {
        return Operation::Other;
    } else {
        path.strip_prefix('/')
            .filter(|path| !path.is_empty())
            .map(|path| path.split_once('/').map_or("", |(_, key)| key))
    };
    let place = match key {
        None => Place::Service,
        Some("") => Place::Bucket,
        Some(_) => Place::Object,
    };
    let is_copy = parts.method == Method::PUT && parts.headers.contains_key("x-amz-copy-source");
    Operation::of(parts.method.as_str(), place, parts.uri.query(), is_copy)
}

impl Watch {
    /// Its path, without a query.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Its trace, if it has one.
    pub fn trace(&self) -> Option<Arc<Trace>> {
        self.trace.clone()
    }

    /// The answer begins.
    pub fn answered(
        &mut self,
        response: &HttpResponse,
        intake: &Intake,
        is_turned_away: bool,
        config: impl FnOnce() -> Arc<Config>,
    ) {
        let status = response.status();
        let is_error = status.is_client_error() || status.is_server_error();
        let transport = response.headers().get(TRANSPORT);
        let is_moved = transport.is_some_and(|value| value.as_bytes().starts_with(b"http+verbs"));
        self.answer = Some(Answer {
            status: status.as_u16(),
            carrier: if is_moved { Carrier::HttpVerbs } else { Carrier::Http },
            error: is_error.then(|| code_of(response)).flatten(),
            after: self.begun.elapsed(),
            received: if intake.is_drained() { self.length } else { 0 },
        });
        if let Some(seen) = &mut self.seen {
            seen.answered(response, is_turned_away, &config());
        }
    }

    /// Does what makes the next bytes of the answer, within the trace.
    pub fn during<T>(&self, work: impl FnOnce() -> T) -> T {
        trace::during(self.trace.as_ref(), work)
    }

    /// So many more bytes of the answer were taken.
    pub fn sent(&mut self, bytes: usize) {
        self.sent += bytes as u64;
        if let Some(seen) = &mut self.seen {
            seen.sent(bytes);
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let (answer, took) = (self.answer.as_ref(), self.begun.elapsed());
        let ended = Ended {
            operation: self.operation,
            carrier: answer.map_or(Carrier::Http, |answer| answer.carrier),
            status: answer.map(|answer| answer.status),
            error: answer.and_then(|answer| answer.error.as_deref()),
            first_byte: answer.map(|answer| answer.after),
            took,
            received: answer.map_or(0, |answer| answer.received),
            sent: self.sent,
            bucket: self.bucket.as_deref(),
        };
        self.figures.requests.ended(&ended, || SlowRequest {
            time_ms: now_ms().saturating_sub(took.as_millis() as u64),
            id: self.id.to_string(),
            path: self.path.clone(),
            ..SlowRequest::default()
        });
        if let Some(trace) = &self.trace {
            let finished = Finished {
                operation: self.operation.name(),
                request_id: self.id.to_string(),
                method: self.method.to_string(),
                path: self.path.clone(),
                status: ended.status,
                took,
            };
            self.figures.tracer.end(trace, &finished);
        }
    }
}
