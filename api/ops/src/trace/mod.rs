//! OpenTelemetry traces of individual requests. A trace shows what a request waited for, and when
//! each disk responded.
//!
//! The trace is stored in a task-local while the request's future is polled. The request's
//! operations add their spans to it. For an untraced request, each span costs one task-local
//! lookup.
//!
//! Traces are not propagated to storage nodes or metadata replicas, so spans show response times as
//! seen by the gateway.

mod export;
mod otlp;
mod parent;

pub use export::{Tracer, TracingConfig, TracingError};
pub use otlp::FinishedRequest;
pub use parent::{TRACEPARENT_HEADER, TraceParent};

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tenfour_types::{DiskId, NodeId, ShardIndex};

/// The error recorded in a span when a disk responded so slowly that the request used other disks
/// instead.
pub const HEDGED_MESSAGE: &str = "slow response: hedged with other disks";
/// Maximum number of child spans per trace. Requests for large objects can reach it.
const CHILD_SPANS_MAX: usize = 1000;

tokio::task_local! {
    static CURRENT: Arc<Trace>;
}

/// The trace of one request.
pub struct Trace {
    id: u128,
    /// Id of the request's root span. Its parent is the client's span, if the client sent a trace
    /// context.
    root_span_id: u64,
    parent_span_id: Option<u64>,
    started_at: Instant,
    /// Start time in nanoseconds since the Unix epoch.
    start_unix_nanos: u64,
    child_spans: Mutex<Vec<ChildSpan>>,
}

/// An operation that a request waited for.
struct ChildSpan {
    name: &'static str,
    started_at: Instant,
    duration: Duration,
    /// Set for shard reads and writes.
    shard_location: Option<ShardLocation>,
    error: Option<String>,
}

/// A shard, and the disk that it was written to or read from.
#[derive(Clone, Copy, Debug)]
pub struct ShardLocation {
    /// `None` if the disk is not in the cluster map.
    pub node_id: Option<NodeId>,
    /// The disk that the request was sent to.
    pub disk_id: DiskId,
    /// The shard's position in its stripe.
    pub shard_index: ShardIndex,
}

impl Trace {
    fn new(parent: Option<TraceParent>) -> Arc<Self> {
        let since_epoch = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        Arc::new(Self {
            id: parent.map_or_else(rand::random, |parent| parent.trace_id),
            root_span_id: rand::random(),
            parent_span_id: parent.map(|parent| parent.span_id),
            started_at: Instant::now(),
            start_unix_nanos: u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX),
            child_spans: Mutex::default(),
        })
    }

    fn add_child_span(&self, span: ChildSpan) {
        let mut child_spans = self.child_spans.lock();
        if child_spans.len() < CHILD_SPANS_MAX {
            child_spans.push(span);
        }
    }
}

/// Returns the current request's trace, or `None` if the request is not traced.
pub fn current() -> Option<Arc<Trace>> {
    CURRENT.try_with(Arc::clone).ok()
}

/// Runs `work` with `trace` as the current trace.
pub fn sync_scope<T>(trace: Option<&Arc<Trace>>, work: impl FnOnce() -> T) -> T {
    match trace {
        Some(trace) => CURRENT.sync_scope(trace.clone(), work),
        None => work(),
    }
}

/// Awaits `future` with `trace` as the current trace.
pub async fn scope<F: Future>(trace: Option<Arc<Trace>>, future: F) -> F::Output {
    match trace {
        Some(trace) => CURRENT.scope(trace, future).await,
        None => future.await,
    }
}

/// Awaits `future`, and records a span for it if the request is traced. No span is recorded if the
/// future is cancelled.
pub async fn with_span<F: Future>(name: &'static str, future: F) -> F::Output {
    let Some(trace) = current() else {
        return future.await;
    };
    let started_at = Instant::now();
    let output = future.await;
    trace.add_child_span(ChildSpan {
        name,
        started_at,
        duration: started_at.elapsed(),
        shard_location: None,
        error: None,
    });
    output
}

/// Records a span for a shard operation that finished or was abandoned. `describe_shard` returns
/// the shard's location and the error, if any. Does nothing if the request is not traced.
pub fn record_shard_span(
    name: &'static str,
    started_at: Instant,
    describe_shard: impl FnOnce() -> (ShardLocation, Option<String>),
) {
    let _ = CURRENT.try_with(|trace| {
        let (shard_location, error) = describe_shard();
        trace.add_child_span(ChildSpan {
            name,
            started_at,
            duration: started_at.elapsed(),
            shard_location: Some(shard_location),
            error,
        });
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn spans_are_recorded_across_tasks_only_within_a_trace() {
        with_span("untraced", async {}).await;
        assert!(current().is_none());
        let trace = Trace::new(None);
        let traced_request = async {
            with_span("first", async {}).await;
            let describe_shard = || {
                let shard_index = ShardIndex::all()
                    .next()
                    .expect("a stripe has at least one shard");
                (
                    ShardLocation {
                        node_id: Some(NodeId(7)),
                        disk_id: DiskId(70),
                        shard_index,
                    },
                    Some("late".to_owned()),
                )
            };
            let scoped_task = scope(current(), async move {
                record_shard_span("second", Instant::now(), describe_shard);
            });
            tokio::spawn(scoped_task).await.unwrap();
        };
        scope(Some(trace.clone()), traced_request).await;
        sync_scope(Some(&trace), || assert!(current().is_some()));
        let child_spans = trace.child_spans.lock();
        assert_eq!(
            child_spans
                .iter()
                .map(|child| child.name)
                .collect::<Vec<_>>(),
            ["first", "second"]
        );
        assert_eq!(
            child_spans[1].shard_location.map(|shard| shard.disk_id),
            Some(DiskId(70))
        );
    }
}
