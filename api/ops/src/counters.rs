//! Counters and stage timings of the gateway's data path. They are plain atomics, used only for
//! reporting.
//!
//! Object data is erasure-coded in stripes. A stripe consists of 14 shards, which are stored on the
//! storage nodes' disks.

mod handles;
mod named;
mod operation;
mod requests;
mod slowest;

pub use handles::HandleCounters;
pub use operation::{MetricsOperation, ResourceKind};
pub use requests::{
    BucketCounters, BucketMetrics, CompletedRequest, OperationMetrics, RequestCounters,
    RequestLatency, RequestMetrics, RequestTraffic, RequestTransport,
};
pub use slowest::SlowRequest;

use crate::transport::{ALL_PROVIDERS, TrafficByTransport};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Instant;

/// Counters of one gateway since its start.
#[derive(Debug, Default)]
pub struct GatewayCounters {
    /// Requests by operation and status.
    pub requests: Arc<RequestCounters>,
    /// Time spent copying request bodies into RDMA-registered memory, and computing any checksums
    /// that the client requested.
    pub receive: StageTimings,
    /// Time spent on erasure coding and checksum computation.
    pub encode: StageTimings,
    /// Time spent on MD5 hashing, mostly on dedicated threads. Each execution of this stage hashes
    /// several request bodies in parallel, and advances them all by the same number of bytes.
    pub hash: StageTimings,
    /// Bytes processed by the `hash` stage.
    pub hash_bytes: AtomicU64,
    /// Like `hash_bytes`, but bodies that are hashed in parallel count as one. `hash_bytes` divided
    /// by this value is therefore the average number of bodies hashed in parallel.
    pub hash_step_bytes: AtomicU64,
    /// Time from the end of encoding until all 14 shards are durable and the MD5 is computed.
    ///
    /// Small objects are packed together into a shared stripe. For a small object, this stage lasts
    /// until its shared stripe is durable. That includes any wait for the previous shared stripe to
    /// be written.
    pub fanout: StageTimings,
    /// Time spent writing stripes that are shared by small objects.
    pub pack: StageTimings,
    /// Time spent on commits to the metadata service.
    pub commit: StageTimings,
    /// Time spent reading object manifests (their metadata) from the metadata service.
    pub lookup: StageTimings,
    /// Manifest reads that reused the result of an identical concurrent lookup.
    pub coalesced_lookups: AtomicU64,
    /// Time spent fetching a stripe's data from the storage nodes and verifying it.
    pub gather: StageTimings,
    /// Objects and parts stored.
    pub puts: AtomicU64,
    /// Reads of objects or ranges.
    pub gets: AtomicU64,
    /// Stripe reads that reused the result of a concurrent read of the same bytes.
    pub coalesced_reads: AtomicU64,
    /// Multi-range requests sent to storage nodes, for clients that read many objects in one
    /// request.
    pub batched_fetches: AtomicU64,
    pub durable_stripes: AtomicU64,
    /// Durable stripes that are shared by several small objects.
    pub shared_stripes: AtomicU64,
    /// Objects stored in shared stripes.
    pub packed_objects: AtomicU64,
    /// Small objects that were moved from one shared stripe to a new one.
    pub repacked_objects: AtomicU64,
    /// Acknowledged appends. They also count as PUTs.
    pub appends: AtomicU64,
    /// Chunks of appended objects that were merged into larger ones.
    pub merged_chunks: AtomicU64,
    /// Shards written to a second disk because the first was slow.
    pub write_hedges: AtomicU64,
    /// Shards written to a substitute disk because their assigned disk was unavailable, was slow or
    /// returned an error.
    pub substitute_writes: AtomicU64,
    /// Extra shard reads issued because a shard read was slow.
    pub read_hedges: AtomicU64,
    /// Stripe reads that had to reconstruct a data shard from the other shards.
    pub reconstructing_reads: AtomicU64,
    /// Shards that were missing, damaged or did not match their digest.
    pub bad_shards: AtomicU64,
    /// Reads in which the gateway asked storage nodes to write the data directly into the client's
    /// memory.
    pub direct_reads: AtomicU64,
    /// Bytes that nodes wrote directly into clients' memory.
    pub direct_bytes: AtomicU64,
    /// Bytes of direct reads that the gateway sent itself, because the nodes did not deliver them.
    pub direct_fallback_bytes: AtomicU64,
    /// Chunks of direct reads that a node failed to deliver, or did not deliver in time.
    pub direct_chunk_failures: AtomicU64,
    /// Reads served from the gateway's read cache.
    pub cache_hits: AtomicU64,
    /// Bytes served from the cache.
    pub cache_hit_bytes: AtomicU64,
    /// Reads that missed the cache and went to the nodes.
    pub cache_misses: AtomicU64,
    /// Cache entries that were not served because they had been corrupted in memory.
    pub corrupt_cache_entries: AtomicU64,
    /// Current size of the cache in bytes.
    pub cache_bytes: AtomicU64,
    /// Object bytes encrypted.
    pub encrypted_bytes: AtomicU64,
    /// Object bytes decrypted.
    pub decrypted_bytes: AtomicU64,
    /// Encrypted chunks that failed to decrypt because of corruption or a wrong key. No data from
    /// these chunks was served.
    pub decryption_failures: AtomicU64,
    /// Requests that storage nodes rejected because this gateway's cluster map was stale. The
    /// gateway retried each of them with a newer map.
    pub stale_map_rejections: AtomicU64,
    /// Requests that timed out waiting for memory.
    pub memory_timeouts: AtomicU64,
    /// Time for which users were held back by their ceilings.
    pub throttled_ceiling_nanos: AtomicU64,
    /// Time for which users were held back in favour of others who had received less for their weight.
    pub throttled_weight_nanos: AtomicU64,
    /// Requests rejected with `SlowDown` because their user was too far over a ceiling.
    pub throttled_rejections: AtomicU64,
    /// Event notifications that were delivered successfully.
    pub events_delivered: AtomicU64,
    /// Failed attempts to deliver an event. Each is retried.
    pub events_failed: AtomicU64,
    /// Shards and bytes exchanged with the storage nodes, by transport.
    pub node_traffic: TrafficByTransport,
    /// Counters for HTTP requests that ask for their body to be transferred by RDMA.
    pub rdma_tokens: Arc<RdmaTokenCounters>,
    pub object_handles: Arc<HandleCounters>,
    /// Object versions and multipart uploads examined by lifecycle scans.
    pub lifecycle_rows_scanned: AtomicU64,
    /// Current object versions that lifecycle rules expired.
    pub lifecycle_expired_objects: AtomicU64,
    /// Noncurrent versions that lifecycle rules expired.
    pub lifecycle_expired_versions: AtomicU64,
    /// Delete markers that lifecycle rules removed because their key had no other versions.
    pub lifecycle_removed_delete_markers: AtomicU64,
    /// Incomplete uploads aborted by lifecycle rules.
    pub lifecycle_aborted_uploads: AtomicU64,
}

impl GatewayCounters {
    /// Returns the name and current value of each exported counter. Names ending in `_nanos` are
    /// durations, and names ending in `_bytes` are sizes. The rest are counts, including those
    /// ending in `_times`.
    pub fn snapshot(&self) -> Vec<(String, u64)> {
        let mut named_values = Vec::new();
        let mut add_counter = |name: String, value: &AtomicU64| {
            named_values.push((name, value.load(Ordering::Relaxed)));
        };
        // `stages` omits hashing, because hashing runs concurrently with the other stages.
        for (name, stage) in self.stages().into_iter().chain([("hash", &self.hash)]) {
            add_counter(format!("{name}_times"), &stage.count);
            add_counter(format!("{name}_wall_nanos"), &stage.wall_nanos);
            add_counter(format!("{name}_busy_nanos"), &stage.busy_nanos);
        }
        for (name, value) in [
            ("puts", &self.puts),
            ("gets", &self.gets),
            ("hash_bytes", &self.hash_bytes),
            ("hash_step_bytes", &self.hash_step_bytes),
            ("shared_lookups", &self.coalesced_lookups),
            ("shared_reads", &self.coalesced_reads),
            ("batched_fetches", &self.batched_fetches),
            ("stripes", &self.durable_stripes),
            ("shared_stripes", &self.shared_stripes),
            ("packed_objects", &self.packed_objects),
            ("repacked_objects", &self.repacked_objects),
            ("appends", &self.appends),
            ("merged_chunks", &self.merged_chunks),
            ("write_hedges", &self.write_hedges),
            ("substitutes", &self.substitute_writes),
            ("read_hedges", &self.read_hedges),
            ("reconstructions", &self.reconstructing_reads),
            ("bad_shards", &self.bad_shards),
            ("direct_reads", &self.direct_reads),
            ("direct_bytes", &self.direct_bytes),
            ("direct_fallback_bytes", &self.direct_fallback_bytes),
            ("direct_failures", &self.direct_chunk_failures),
            ("rdma_copied_bytes", &self.requests.rdma_copied_bytes),
            ("cache_hits", &self.cache_hits),
            ("cache_hit_bytes", &self.cache_hit_bytes),
            ("cache_misses", &self.cache_misses),
            ("cache_damaged", &self.corrupt_cache_entries),
            ("cache_bytes", &self.cache_bytes),
            ("encrypted_bytes", &self.encrypted_bytes),
            ("decrypted_bytes", &self.decrypted_bytes),
            ("damaged_packages", &self.decryption_failures),
            ("stale_views", &self.stale_map_rejections),
            ("overloads", &self.memory_timeouts),
            ("throttled_ceiling_nanos", &self.throttled_ceiling_nanos),
            ("throttled_weight_nanos", &self.throttled_weight_nanos),
            ("throttled_rejections", &self.throttled_rejections),
            ("events_delivered", &self.events_delivered),
            ("events_failed", &self.events_failed),
            ("rdma_token_puts", &self.rdma_tokens.puts),
            ("rdma_token_gets", &self.rdma_tokens.gets),
            ("rdma_token_bytes", &self.rdma_tokens.bytes),
            ("rdma_token_declined", &self.rdma_tokens.declined_requests),
            ("rdma_token_failed", &self.rdma_tokens.failed_transfers),
            ("lifecycle_rows", &self.lifecycle_rows_scanned),
            ("lifecycle_objects", &self.lifecycle_expired_objects),
            ("lifecycle_versions", &self.lifecycle_expired_versions),
            ("lifecycle_markers", &self.lifecycle_removed_delete_markers),
            ("lifecycle_uploads", &self.lifecycle_aborted_uploads),
        ] {
            add_counter(name.to_owned(), value);
        }
        for (name, value) in self.object_handles.named_values() {
            add_counter(name.to_owned(), value);
        }
        for provider in ALL_PROVIDERS {
            let traffic = self.node_traffic.get(provider);
            add_counter(format!("{provider}_stored_shards"), &traffic.stored_shards);
            add_counter(format!("{provider}_stored_bytes"), &traffic.stored_bytes);
            add_counter(
                format!("{provider}_fetched_shards"),
                &traffic.fetched_shard_count,
            );
            add_counter(format!("{provider}_fetched_bytes"), &traffic.fetched_bytes);
        }
        named_values
    }

    /// Returns the PUT stages in pipeline order, followed by the GET stages.
    pub fn stages(&self) -> [(&'static str, &StageTimings); 7] {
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

/// Counters for HTTP requests that carry an RDMA token in a header. The token describes the
/// client's memory, so that the body can be transferred by RDMA.
#[derive(Debug, Default)]
pub struct RdmaTokenCounters {
    /// Objects and parts received by RDMA.
    pub puts: AtomicU64,
    /// Objects and ranges sent by RDMA.
    pub gets: AtomicU64,
    /// Bytes transferred in either direction.
    pub bytes: AtomicU64,
    /// Requests whose token the gateway declined. The gateway either responded with 501 or
    /// transferred the body over HTTP.
    pub declined_requests: AtomicU64,
    pub failed_transfers: AtomicU64,
}

/// Timings of one pipeline stage.
#[derive(Debug, Default)]
pub struct StageTimings {
    /// Number of executions.
    pub count: AtomicU64,
    /// Total elapsed time.
    pub wall_nanos: AtomicU64,
    /// Total time spent running rather than waiting.
    pub busy_nanos: AtomicU64,
}

impl StageTimings {
    /// Runs and times synchronous work.
    pub fn time_closure<T>(&self, work: impl FnOnce() -> T) -> T {
        let started_at = Instant::now();
        let result = work();
        let elapsed_nanos = started_at.elapsed().as_nanos() as u64;
        self.record_execution(elapsed_nanos, elapsed_nanos);
        result
    }

    /// Wraps `future` so that its completion is recorded as one execution of this stage.
    pub fn time_future<F: Future>(&self, future: F) -> TimedFuture<'_, F> {
        TimedFuture {
            stage: self,
            started_at: None,
            busy_nanos: 0,
            future: Box::pin(future),
        }
    }

    /// Records one execution of the stage.
    pub fn record_execution(&self, wall_nanos: u64, busy_nanos: u64) {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.wall_nanos.fetch_add(wall_nanos, Ordering::Relaxed);
        self.busy_nanos.fetch_add(busy_nanos, Ordering::Relaxed);
    }
}

/// A future whose execution time is added to a stage. Nothing is recorded unless the future
/// completes.
pub struct TimedFuture<'a, F> {
    stage: &'a StageTimings,
    started_at: Option<Instant>,
    busy_nanos: u64,
    future: Pin<Box<F>>,
}

impl<F: Future> Future for TimedFuture<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let poll_started_at = Instant::now();
        let started_at = *self.started_at.get_or_insert(poll_started_at);
        let poll_result = self.future.as_mut().poll(context);
        self.busy_nanos += poll_started_at.elapsed().as_nanos() as u64;
        if poll_result.is_ready() {
            self.stage
                .record_execution(started_at.elapsed().as_nanos() as u64, self.busy_nanos);
        }
        poll_result
    }
}

pub fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_includes_the_hash_counters() {
        let counters = GatewayCounters::default();
        counters.hash.record_execution(30, 20);
        counters.hash_bytes.store(400, Ordering::Relaxed);
        counters.hash_step_bytes.store(100, Ordering::Relaxed);
        let snapshot = counters.snapshot();
        for (name, value) in [
            ("hash_times", 1),
            ("hash_wall_nanos", 30),
            ("hash_busy_nanos", 20),
            ("hash_bytes", 400),
            ("hash_step_bytes", 100),
        ] {
            assert!(snapshot.contains(&(name.to_owned(), value)), "{name}");
        }
    }
}
