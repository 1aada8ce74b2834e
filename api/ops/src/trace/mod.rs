//! Traces of single requests, for a collector of OpenTelemetry: what a request waited for, and which disk answered when.
//!
//! A request that is traced has its trace around it while it is polled; what it waits for notes itself there. Nodes and metadata replicas are told
//! nothing: a trace has the time of each of their answers, as the gateway saw it. Without a trace, each note costs one look.

mod export;
mod otlp;
mod parent;

pub use export::{Tracer, TracingConfig, TracingError};
pub use otlp::Finished;
pub use parent::{Parent, TRACEPARENT};

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tenfour_types::{NodeId, ShardIndex, TargetId};

/// Said of a disk whose answer nobody waited for any longer.
pub const LATE: &str = "late: others were asked in its place";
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
    begun: Instant,
    /// The same, nanoseconds since 1970.
    begun_nanos: u64,
    waits: Mutex<Vec<Wait>>,
}

/// Something that a request waited for.
struct Wait {
    name: &'static str,
    begun: Instant,
    took: Duration,
    /// At whose disk.
    shard: Option<Shard>,
    error: Option<String>,
}

/// A shard, and who was asked to store or send it.
#[derive(Clone, Copy, Debug)]
pub struct Shard {
    /// `None` if the target is not in the cluster map.
    pub node: Option<NodeId>,
    /// The disk that the request was sent to.
    pub target: TargetId,
    /// The shard's position in its stripe.
    pub index: ShardIndex,
}

impl Trace {
    fn new(parent: Option<Parent>) -> Arc<Self> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Arc::new(Self {
            id: parent.map_or_else(rand::random, |parent| parent.trace),
            span: rand::random(),
            parent: parent.map(|parent| parent.span),
            begun: Instant::now(),
            begun_nanos: u64::try_from(now.as_nanos()).unwrap_or(u64::MAX),
            waits: Mutex::default(),
        })
    }

    fn note(&self, wait: Wait) {
        let mut waits = self.waits.lock();
        if waits.len() < SPANS_MAX {
            waits.push(wait);
        }
    }
}

/// The trace of the request that is polled now.
pub fn current() -> Option<Arc<Trace>> {
    CURRENT.try_with(Arc::clone).ok()
}

/// Does something for a request.
pub fn during<T>(trace: Option<&Arc<Trace>>, work: impl FnOnce() -> T) -> T {
    match trace {
        Some(trace) => CURRENT.sync_scope(trace.clone(), work),
        None => work(),
    }
}

/// The same of what waits.
pub async fn around<F: Future>(trace: Option<Arc<Trace>>, work: F) -> F::Output {
    match trace {
        Some(trace) => CURRENT.scope(trace, work).await,
        None => work.await,
    }
}

/// Notes how long something takes, if it ends.
pub async fn waited<F: Future>(name: &'static str, work: F) -> F::Output {
    let Some(trace) = current() else { return work.await };
    let begun = Instant::now();
    let done = work.await;
    trace.note(Wait { name, begun, took: begun.elapsed(), shard: None, error: None });
    done
}

/// Notes how long a disk took for a shard, or that nobody waited for it any longer.
pub fn shard(name: &'static str, begun: Instant, of: impl FnOnce() -> (Shard, Option<String>)) {
    let _ = CURRENT.try_with(|trace| {
        let (shard, error) = of();
        trace.note(Wait { name, begun, took: begun.elapsed(), shard: Some(shard), error });
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_a_request_waits_for_is_noted_also_in_other_tasks_and_elsewhere_nothing_is() {
        waited("nobody's", async {}).await;
        assert!(current().is_none());
        let trace = Trace::new(None);
        let work = async {
            waited("first", async {}).await;
            let of = || {
                let index = ShardIndex::all().next().expect("the first");
                (Shard { node: Some(NodeId(7)), target: TargetId(70), index }, Some("late".to_owned()))
            };
            let carried = around(current(), async move { shard("second", Instant::now(), of) });
            tokio::spawn(carried).await.unwrap();
        };
        around(Some(trace.clone()), work).await;
        during(Some(&trace), || assert!(current().is_some()));
        let waits = trace.waits.lock();
        assert_eq!(waits.iter().map(|wait| wait.name).collect::<Vec<_>>(), ["first", "second"]);
        assert_eq!(waits[1].shard.map(|shard| shard.target), Some(TargetId(70)));
    }
}
