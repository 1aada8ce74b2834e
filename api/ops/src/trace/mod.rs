//! Traces of single requests, for a collector of OpenTelemetry: what a request waited for, and which disk answered when.
//!
//! A request that is traced has its trace around it while it is polled; what it waits for notes itself there. Nodes and metadata replicas are told
//! nothing: a trace has the time of each of their answers, as the gateway saw it. Without a trace, each note costs one look.

mod export;
mod otlp;
mod parent;

pub use export::{Tracer, TracingConfig, TracingError};
pub use otlp::FinishedRequest;
pub use parent::{TRACEPARENT, TraceParent};

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tenfour_types::{NodeId, ShardIndex, TargetId};

/// Said of a disk whose answer nobody waited for any longer.
pub const LATE: &str = "late: hedged with other disks";
/// Of a large object, so many answers are told.
const SPANS_MAX: usize = 1000;

tokio::task_local! {
    static CURRENT: Arc<Trace>;
}

/// One request, and what it has waited for.
pub struct Trace {
    id: u128,
    /// Of the request itself.
    span: u64,
    parent: Option<u64>,
    started: Instant,
    /// The same, nanoseconds since 1970.
    started_nanos: u64,
    children: Mutex<Vec<ChildSpan>>,
}

/// Something that a request waited for.
struct ChildSpan {
    name: &'static str,
    started: Instant,
    duration: Duration,
    /// At whose disk.
    shard: Option<ShardLocation>,
    error: Option<String>,
}

/// A shard, and who was asked to store or send it.
#[derive(Clone, Copy, Debug)]
pub struct ShardLocation {
    /// `None` if the target is not in the cluster map.
    pub node: Option<NodeId>,
    /// The disk that the request was sent to.
    pub target: TargetId,
    /// The shard's position in its stripe.
    pub index: ShardIndex,
}

impl Trace {
    fn new(parent: Option<TraceParent>) -> Arc<Self> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Arc::new(Self {
            id: parent.map_or_else(rand::random, |parent| parent.trace),
            span: rand::random(),
            parent: parent.map(|parent| parent.span),
            started: Instant::now(),
            started_nanos: u64::try_from(now.as_nanos()).unwrap_or(u64::MAX),
            children: Mutex::default(),
        })
    }

    fn record(&self, child: ChildSpan) {
        let mut children = self.children.lock();
        if children.len() < SPANS_MAX {
            children.push(child);
        }
    }
}

/// The trace of the request that is polled now.
pub fn current() -> Option<Arc<Trace>> {
    CURRENT.try_with(Arc::clone).ok()
}

/// Does something for a request.
pub fn sync_scope<T>(trace: Option<&Arc<Trace>>, work: impl FnOnce() -> T) -> T {
    match trace {
        Some(trace) => CURRENT.sync_scope(trace.clone(), work),
        None => work(),
    }
}

/// The same of what waits.
pub async fn scope<F: Future>(trace: Option<Arc<Trace>>, work: F) -> F::Output {
    match trace {
        Some(trace) => CURRENT.scope(trace, work).await,
        None => work.await,
    }
}

/// Notes how long something takes, if it ends.
pub async fn timed<F: Future>(name: &'static str, work: F) -> F::Output {
    let Some(trace) = current() else { return work.await };
    let started = Instant::now();
    let done = work.await;
    trace.record(ChildSpan { name, started, duration: started.elapsed(), shard: None, error: None });
    done
}

/// Notes how long a disk took for a shard, or that nobody waited for it any longer.
pub fn shard(
    name: &'static str,
    started: Instant,
    describe: impl FnOnce() -> (ShardLocation, Option<String>),
) {
    let _ = CURRENT.try_with(|trace| {
        let (shard, error) = describe();
        trace.record(ChildSpan { name, started, duration: started.elapsed(), shard: Some(shard), error });
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn spans_are_recorded_across_tasks_only_within_a_trace() {
        timed("nobody's", async {}).await;
        assert!(current().is_none());
        let trace = Trace::new(None);
        let work = async {
            timed("first", async {}).await;
            let describe = || {
                let index = ShardIndex::all().next().expect("the first");
                (
                    ShardLocation { node: Some(NodeId(7)), target: TargetId(70), index },
                    Some("late".to_owned()),
                )
            };
            let carried = scope(current(), async move { shard("second", Instant::now(), describe) });
            tokio::spawn(carried).await.unwrap();
        };
        scope(Some(trace.clone()), work).await;
        sync_scope(Some(&trace), || assert!(current().is_some()));
        let children = trace.children.lock();
        assert_eq!(children.iter().map(|child| child.name).collect::<Vec<_>>(), ["first", "second"]);
        assert_eq!(children[1].shard.map(|shard| shard.target), Some(TargetId(70)));
    }
}
