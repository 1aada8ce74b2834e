//! What the data path did, and where its time went. Plain atomics: nothing here decides anything.

mod named;
mod operation;
mod requests;
mod slowest;

pub use operation::{Operation, ResourceKind};
pub use requests::{
    BucketCounters, BucketMetrics, CompletedRequest, OperationMetrics, RequestCounters, RequestLatency,
    RequestMetrics, RequestTraffic, RequestTransport,
};
pub use slowest::SlowRequest;

use crate::transport::{PROVIDERS, TrafficByTransport};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Instant;

/// Counters of one gateway since its start.
#[derive(Debug, Default)]
pub struct Counters {
    /// Requests, by what they do and how they end.
    pub requests: Arc<RequestCounters>,
    /// Bytes from the front into registered memory, with the checksums that the client gave.
    pub receive: Stage,
    /// Encoding and checksums.
    pub encode: Stage,
    /// MD5, mostly on threads of its own: each turn of some streams side by side.
    pub hash: Stage,
    /// Bytes that went through the MD5 there.
    pub hash_bytes: AtomicU64,
    /// How far the streams went, bytes: `hash_bytes` divided by this says how many went side by side.
    pub hash_step_bytes: AtomicU64,
    /// From the encoded stripe to 14 durable shards, and to the MD5 of its bytes. Of a small object: until its bytes are durable, the
    /// wait for the stripe before included.
    pub fanout: Stage,
    /// Stripes of small objects, each written for all of its objects at once.
    pub pack: Stage,
    /// The commit at the metadata service.
    pub commit: Stage,
    /// The read of a manifest.
    pub lookup: Stage,
    /// Those that were answered together with others, which asked the same at the same time.
    pub shared_lookups: AtomicU64,
    /// From the manifest to verified bytes of a stripe.
    pub gather: Stage,
    /// Objects and parts stored.
    pub puts: AtomicU64,
    /// Objects read, or parts of them.
    pub gets: AtomicU64,
    /// Stripes that a request read together with others, which wanted the same bytes at the same time.
    pub shared_reads: AtomicU64,
    /// Stripes that became durable.
    pub stripes: AtomicU64,
    /// Those of them that several small objects share.
    pub shared_stripes: AtomicU64,
    /// The objects in those.
    pub packed_objects: AtomicU64,
    /// Small objects that were stored again with others.
    pub repacked_objects: AtomicU64,
    /// Shards that were written a second time because the first target did not answer soon.
    pub write_hedges: AtomicU64,
    /// Shards that went to a substitute: absent, failed or late targets.
    pub substitutes: AtomicU64,
    /// Shards asked for because another did not come soon.
    pub read_hedges: AtomicU64,
    /// Stripes read with a data shard computed from the others.
    pub reconstructions: AtomicU64,
    /// Shards found missing, damaged or different from their digest.
    pub bad_shards: AtomicU64,
    /// Reads whose bytes were in the cache.
    pub cache_hits: AtomicU64,
    /// Their bytes.
    pub cache_hit_bytes: AtomicU64,
    /// Reads that the cache could have answered, and that went to the nodes.
    pub cache_misses: AtomicU64,
    /// Cached bytes that were damaged in memory, and so not served.
    pub cache_damaged: AtomicU64,
    /// What the cache holds, bytes: the one number here that can fall.
    pub cache_bytes: AtomicU64,
    /// Bytes of objects that were encrypted on their way into stripes.
    pub encrypted_bytes: AtomicU64,
    /// Bytes of objects that were decrypted on their way out.
    pub decrypted_bytes: AtomicU64,
    /// Packages that did not open: they are damaged, or of another key. Nothing of them was served.
    pub damaged_packages: AtomicU64,
    /// Requests that nodes refused because this gateway's map was out of date; each was sent again by a newer one.
    pub stale_views: AtomicU64,
    /// Requests given up because no memory came in time.
    pub overloads: AtomicU64,
    /// Events that their targets have taken.
    pub events_delivered: AtomicU64,
    /// Events that a target did not take when they were sent; each is sent again.
    pub events_failed: AtomicU64,
    /// Shards and bytes by transport.
    pub traffic: TrafficByTransport,
    /// Requests whose body was to go by RDMA, steered by HTTP headers.
    pub tokens: Arc<TokenCounters>,
    /// Versions and uploads that were looked at for what has expired by their bucket's rules.
    pub lifecycle_rows: AtomicU64,
    /// Objects that expired.
    pub lifecycle_objects: AtomicU64,
    /// Versions that expired after they were replaced.
    pub lifecycle_versions: AtomicU64,
    /// Delete markers that were removed since nothing was left behind them.
    pub lifecycle_markers: AtomicU64,
    /// Uploads that were aborted since nobody completed them.
    pub lifecycle_uploads: AtomicU64,
}

impl Counters {
    /// Every counter with its name, as now. Names ending in `_nanos` are times, in `_bytes` bytes, the others count.
    pub fn all(&self) -> Vec<(String, u64)> {
        let mut all = Vec::new();
        let mut add = |name: String, value: &AtomicU64| all.push((name, value.load(Ordering::Relaxed)));
        for (name, stage) in self.stages() {
            add(format!("{name}_times"), &stage.count);
            add(format!("{name}_wall_nanos"), &stage.wall_nanos);
            add(format!("{name}_busy_nanos"), &stage.busy_nanos);
        }
        for (name, value) in [
            ("puts", &self.puts),
            ("gets", &self.gets),
            ("shared_lookups", &self.shared_lookups),
            ("shared_reads", &self.shared_reads),
            ("stripes", &self.stripes),
            ("shared_stripes", &self.shared_stripes),
            ("packed_objects", &self.packed_objects),
            ("repacked_objects", &self.repacked_objects),
            ("write_hedges", &self.write_hedges),
            ("substitutes", &self.substitutes),
            ("read_hedges", &self.read_hedges),
            ("reconstructions", &self.reconstructions),
            ("bad_shards", &self.bad_shards),
            ("cache_hits", &self.cache_hits),
            ("cache_hit_bytes", &self.cache_hit_bytes),
            ("cache_misses", &self.cache_misses),
            ("cache_damaged", &self.cache_damaged),
            ("cache_bytes", &self.cache_bytes),
            ("encrypted_bytes", &self.encrypted_bytes),
            ("decrypted_bytes", &self.decrypted_bytes),
            ("damaged_packages", &self.damaged_packages),
            ("stale_views", &self.stale_views),
            ("overloads", &self.overloads),
            ("events_delivered", &self.events_delivered),
            ("events_failed", &self.events_failed),
            ("rdma_token_puts", &self.tokens.puts),
            ("rdma_token_gets", &self.tokens.gets),
            ("rdma_token_bytes", &self.tokens.bytes),
            ("rdma_token_declined", &self.tokens.declined),
            ("rdma_token_failed", &self.tokens.failed),
            ("lifecycle_rows", &self.lifecycle_rows),
            ("lifecycle_objects", &self.lifecycle_objects),
            ("lifecycle_versions", &self.lifecycle_versions),
            ("lifecycle_markers", &self.lifecycle_markers),
            ("lifecycle_uploads", &self.lifecycle_uploads),
        ] {
            add(name.to_owned(), value);
        }
        for provider in PROVIDERS {
            let traffic = self.traffic.get(provider);
            add(format!("{provider}_stored_shards"), &traffic.stored_shards);
            add(format!("{provider}_stored_bytes"), &traffic.stored_bytes);
            add(format!("{provider}_fetched_shards"), &traffic.fetched_shards);
            add(format!("{provider}_fetched_bytes"), &traffic.fetched_bytes);
        }
        all
    }

    /// The stages, in the order in which a PUT and then a GET goes through them.
    pub fn stages(&self) -> [(&'static str, &Stage); 7] {
        [
            ("receive", &self.receive),
            ("encode", &self.encode),
            ("fanout", &self.fanout),
            ("pack", &self.pack),
            ("commit", &self.commit),
            ("lookup", &self.lookup),
            ("gather", &self.gather),
        ]
    }
}

/// What became of requests whose body was to go by RDMA, steered by HTTP headers.
#[derive(Debug, Default)]
pub struct TokenCounters {
    /// Objects and parts whose bytes came by RDMA.
    pub puts: AtomicU64,
    /// Objects, or parts of them, whose bytes went by RDMA.
    pub gets: AtomicU64,
    /// Bytes that went either way.
    pub bytes: AtomicU64,
    /// Requests that were answered with 501, or over HTTP.
    pub declined: AtomicU64,
    /// Transfers that broke off.
    pub failed: AtomicU64,
}

/// One stage of a pipeline.
#[derive(Debug, Default)]
pub struct Stage {
    /// How often.
    pub count: AtomicU64,
    /// From its begin to its end, nanoseconds.
    pub wall_nanos: AtomicU64,
    /// Running, not waiting, nanoseconds.
    pub busy_nanos: AtomicU64,
}

impl Stage {
    /// Runs what does not wait.
    pub fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let begin = Instant::now();
        let result = work();
        let nanos = begin.elapsed().as_nanos() as u64;
        self.add(nanos, nanos);
        result
    }

    /// Runs what waits.
    pub fn measure<F: Future>(&self, work: F) -> Measured<'_, F> {
        Measured { stage: self, started: None, busy_nanos: 0, work: Box::pin(work) }
    }

    /// Records one run of the stage.
    pub fn add(&self, wall_nanos: u64, busy_nanos: u64) {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.wall_nanos.fetch_add(wall_nanos, Ordering::Relaxed);
        self.busy_nanos.fetch_add(busy_nanos, Ordering::Relaxed);
    }
}

/// A future that is measured: only finished ones count.
pub struct Measured<'a, F> {
    stage: &'a Stage,
    started: Option<Instant>,
    busy_nanos: u64,
    work: Pin<Box<F>>,
}

impl<F: Future> Future for Measured<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let now = Instant::now();
        let begin = *self.started.get_or_insert(now);
        let polled = self.work.as_mut().poll(context);
        self.busy_nanos += now.elapsed().as_nanos() as u64;
        if polled.is_ready() {
            self.stage.add(begin.elapsed().as_nanos() as u64, self.busy_nanos);
        }
        polled
    }
}

/// Adds one.
pub fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}
