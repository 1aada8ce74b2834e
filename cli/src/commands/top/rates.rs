//! Computes rates from two samples of a cluster's metrics, and flags slow disks and replicas.

use serde::Serialize;
use std::collections::BTreeMap;
use tenfour_ops::counters::{OperationMetrics, RequestMetrics, SlowRequest};
use tenfour_types::metrics::{DiskMetrics, HistogramSnapshot, ReplicaMetrics};
use tenfour_types::{DiskId, NodeId};
use tokio::time::Instant;

/// Number of slowest requests to show.
const SLOWEST_REQUESTS_MAX: usize = 10;
/// A disk or replica is flagged as slow if its latency exceeds the median by this factor.
const SLOW_FACTOR: f64 = 4.0;
/// A disk or replica is flagged as slow only if its latency also exceeds the median by this many
/// seconds. This keeps negligible differences from being flagged.
const SLOW_MARGIN_SECONDS: f64 = 0.01;

/// A cluster's metrics at one point in time.
pub(super) struct MetricsSample {
    pub(super) taken_at: Instant,
    pub(super) requests_by_gateway: BTreeMap<String, RequestMetrics>,
    pub(super) metrics_by_disk: BTreeMap<(NodeId, DiskId), DiskMetrics>,
    pub(super) metrics_by_replica: BTreeMap<u64, ReplicaMetrics>,
}

/// The cluster's activity between two samples: rates, latencies and the slowest requests.
#[derive(Debug, Serialize)]
pub(super) struct Rates {
    pub(super) seconds: f64,
    /// The gateways whose requests are counted: either all gateways on this machine, or the gateway
    /// that runs the command.
    pub(super) gateways: Vec<String>,
    pub(super) operations: Vec<OperationRate>,
    /// The slowest requests of the last one to two minutes.
    pub(super) slowest_requests: Vec<SlowRequest>,
    /// Disks, slowest first.
    pub(super) disks: Vec<DiskRate>,
    /// Metadata replicas, slowest first.
    pub(super) replicas: Vec<ReplicaRate>,
}

/// Rates and latencies of one S3 operation.
#[derive(Debug, Serialize)]
pub(super) struct OperationRate {
    pub(super) operation: String,
    pub(super) per_second: f64,
    pub(super) errors_per_second: f64,
    /// Median time to the first byte of the response.
    pub(super) first_byte_p50_seconds: Option<f64>,
    pub(super) first_byte_p99_seconds: Option<f64>,
    /// 99th percentile of the time to the last byte of the response.
    pub(super) p99_seconds: Option<f64>,
    pub(super) received_bytes_per_second: f64,
    pub(super) sent_bytes_per_second: f64,
}

/// Rates and mean latencies of one disk. Each latency is the mean over the interval. If no
/// operation of that kind completed in the interval, the latency is the mean since the node
/// started.
#[derive(Debug, Serialize)]
pub(super) struct DiskRate {
    pub(super) node: u32,
    pub(super) disk: u32,
    pub(super) writes_per_second: f64,
    pub(super) reads_per_second: f64,
    pub(super) write_seconds: Option<f64>,
    pub(super) flush_seconds: Option<f64>,
    pub(super) read_seconds: Option<f64>,
    /// How long the disk's current operation has been running.
    pub(super) busy_seconds: f64,
    pub(super) waiting: u64,
    pub(super) errors: u64,
    /// Whether the disk is much slower than the median.
    pub(super) is_slow: bool,
}

/// Rates and mean latencies of one metadata replica. The means are computed as in `DiskRate`.
#[derive(Debug, Serialize)]
pub(super) struct ReplicaRate {
    pub(super) replica: u64,
    pub(super) flushes_per_second: f64,
    pub(super) flush_seconds: Option<f64>,
    /// Mean commit latency in the metadata Raft groups that the replica leads.
    pub(super) commit_seconds: Option<f64>,
    /// Whether the replica is much slower than the median.
    pub(super) is_slow: bool,
}

impl Rates {
    pub(super) fn between(earlier_sample: &MetricsSample, later_sample: &MetricsSample) -> Self {
        let interval_seconds = later_sample
            .taken_at
            .duration_since(earlier_sample.taken_at)
            .as_secs_f64()
            .max(0.001);
        let slow_requests = later_sample
            .requests_by_gateway
            .values()
            .flat_map(|metrics| metrics.slowest.iter().cloned());
        let mut slowest_requests: Vec<_> = slow_requests.collect();
        slowest_requests.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
        slowest_requests.truncate(SLOWEST_REQUESTS_MAX);
        Self {
            seconds: interval_seconds,
            gateways: later_sample.requests_by_gateway.keys().cloned().collect(),
            operations: operation_rates(earlier_sample, later_sample, interval_seconds),
            slowest_requests,
            disks: disk_rates(earlier_sample, later_sample, interval_seconds),
            replicas: replica_rates(earlier_sample, later_sample, interval_seconds),
        }
    }
}

fn operation_rates(
    earlier_sample: &MetricsSample,
    later_sample: &MetricsSample,
    interval_seconds: f64,
) -> Vec<OperationRate> {
    let mut deltas_by_operation = BTreeMap::<String, OperationMetrics>::new();
    for (gateway_name, later_metrics) in &later_sample.requests_by_gateway {
        // Skip gateways that are missing from the earlier sample, since they have no baseline.
        let Some(earlier_metrics) = earlier_sample.requests_by_gateway.get(gateway_name) else {
            continue;
        };
        let mut earlier_by_operation = earlier_metrics.by_operation();
        for (operation, later_totals) in later_metrics.by_operation() {
            let earlier_totals = earlier_by_operation.remove(&operation).unwrap_or_default();
            let summed_deltas = deltas_by_operation.entry(operation).or_default();
            summed_deltas
                .times
                .merge(&later_totals.times.delta_since(&earlier_totals.times));
            summed_deltas.first_byte.merge(
                &later_totals
                    .first_byte
                    .delta_since(&earlier_totals.first_byte),
            );
            summed_deltas.errors += counter_delta(earlier_totals.errors, later_totals.errors);
            summed_deltas.received += counter_delta(earlier_totals.received, later_totals.received);
            summed_deltas.sent += counter_delta(earlier_totals.sent, later_totals.sent);
        }
    }
    let to_rate = |(operation, summed_deltas): (String, OperationMetrics)| OperationRate {
        operation,
        per_second: summed_deltas.times.count() as f64 / interval_seconds,
        errors_per_second: summed_deltas.errors as f64 / interval_seconds,
        first_byte_p50_seconds: summed_deltas.first_byte.quantile_seconds(0.5),
        first_byte_p99_seconds: summed_deltas.first_byte.quantile_seconds(0.99),
        p99_seconds: summed_deltas.times.quantile_seconds(0.99),
        received_bytes_per_second: summed_deltas.received as f64 / interval_seconds,
        sent_bytes_per_second: summed_deltas.sent as f64 / interval_seconds,
    };
    let mut rates: Vec<_> = deltas_by_operation
        .into_iter()
        .map(to_rate)
        .filter(|rate| rate.per_second > 0.0)
        .collect();
    rates.sort_by(|a, b| b.per_second.total_cmp(&a.per_second));
    rates
}

/// Returns a counter's increase. A decrease means that a gateway restart has reset the counter, so
/// all of `later_value` counts as the increase.
fn counter_delta(earlier_value: u64, later_value: u64) -> u64 {
    later_value
        .checked_sub(earlier_value)
        .unwrap_or(later_value)
}

/// Returns the mean latency over the interval. If no operation completed in the interval, returns
/// the mean since the process started.
fn mean_latency_seconds(
    earlier_histogram: Option<&HistogramSnapshot>,
    later_histogram: &HistogramSnapshot,
) -> Option<f64> {
    earlier_histogram
        .and_then(|earlier| later_histogram.delta_since(earlier).mean_seconds())
        .or_else(|| later_histogram.mean_seconds())
}

fn operations_per_second(
    earlier_histogram: Option<&HistogramSnapshot>,
    later_histogram: &HistogramSnapshot,
    interval_seconds: f64,
) -> f64 {
    earlier_histogram.map_or(0, |earlier| later_histogram.delta_since(earlier).count()) as f64
        / interval_seconds
}

fn disk_rates(
    earlier_sample: &MetricsSample,
    later_sample: &MetricsSample,
    interval_seconds: f64,
) -> Vec<DiskRate> {
    let to_rate = |(node_and_disk_id, disk_metrics): (&(NodeId, DiskId), &DiskMetrics)| {
        let earlier_metrics = earlier_sample.metrics_by_disk.get(node_and_disk_id);
        let earlier_writes = earlier_metrics.map(|metrics| &metrics.writes);
        let earlier_flushes = earlier_metrics.map(|metrics| &metrics.flushes);
        let earlier_reads = earlier_metrics.map(|metrics| &metrics.reads);
        DiskRate {
            node: node_and_disk_id.0.0,
            disk: node_and_disk_id.1.0,
            writes_per_second: operations_per_second(
                earlier_writes,
                &disk_metrics.writes,
                interval_seconds,
            ),
            reads_per_second: operations_per_second(
                earlier_reads,
                &disk_metrics.reads,
                interval_seconds,
            ),
            write_seconds: mean_latency_seconds(earlier_writes, &disk_metrics.writes),
            flush_seconds: mean_latency_seconds(earlier_flushes, &disk_metrics.flushes),
            read_seconds: mean_latency_seconds(earlier_reads, &disk_metrics.reads),
            busy_seconds: disk_metrics.busy_ms as f64 / 1e3,
            waiting: disk_metrics.waiting,
            errors: disk_metrics.errors,
            is_slow: false,
        }
    };
    let mut rates: Vec<_> = later_sample.metrics_by_disk.iter().map(to_rate).collect();
    // A hung disk completes no operations, so also consider how long its current operation has been
    // running.
    let worst_latency_of = |disk: &DiskRate| {
        let write_latency = disk.write_seconds.unwrap_or(0.0) + disk.flush_seconds.unwrap_or(0.0);
        write_latency
            .max(disk.read_seconds.unwrap_or(0.0))
            .max(disk.busy_seconds)
    };
    rates.sort_by(|a, b| worst_latency_of(b).total_cmp(&worst_latency_of(a)));
    let threshold = slow_threshold(&rates.iter().map(worst_latency_of).collect::<Vec<_>>());
    rates
        .iter_mut()
        .for_each(|disk| disk.is_slow = worst_latency_of(disk) > threshold);
    rates
}

fn replica_rates(
    earlier_sample: &MetricsSample,
    later_sample: &MetricsSample,
    interval_seconds: f64,
) -> Vec<ReplicaRate> {
    let merge_commit_latencies = |metrics: &ReplicaMetrics| {
        let mut merged_latencies = HistogramSnapshot::default();
        metrics
            .commits
            .iter()
            .for_each(|(_, latencies)| merged_latencies.merge(latencies));
        merged_latencies
    };
    let to_rate = |(replica_id, metrics): (&u64, &ReplicaMetrics)| {
        let earlier_metrics = earlier_sample.metrics_by_replica.get(replica_id);
        let earlier_flushes = earlier_metrics.map(|earlier_metrics| &earlier_metrics.flushes);
        ReplicaRate {
            replica: *replica_id,
            flushes_per_second: operations_per_second(
                earlier_flushes,
                &metrics.flushes,
                interval_seconds,
            ),
            flush_seconds: mean_latency_seconds(earlier_flushes, &metrics.flushes),
            commit_seconds: mean_latency_seconds(
                earlier_metrics.map(merge_commit_latencies).as_ref(),
                &merge_commit_latencies(metrics),
            ),
            is_slow: false,
        }
    };
    let mut rates: Vec<_> = later_sample
        .metrics_by_replica
        .iter()
        .map(to_rate)
        .collect();
    let flush_latency_of = |replica: &ReplicaRate| replica.flush_seconds.unwrap_or(0.0);
    rates.sort_by(|a, b| flush_latency_of(b).total_cmp(&flush_latency_of(a)));
    let threshold = slow_threshold(&rates.iter().map(flush_latency_of).collect::<Vec<_>>());
    rates
        .iter_mut()
        .for_each(|replica| replica.is_slow = flush_latency_of(replica) > threshold);
    rates
}

/// Returns the latency above which a disk or replica counts as slow.
fn slow_threshold(descending_latencies: &[f64]) -> f64 {
    let median_latency = descending_latencies
        .get(descending_latencies.len() / 2)
        .copied()
        .unwrap_or(0.0);
    if descending_latencies.len() < 2 {
        f64::INFINITY
    } else {
        (median_latency * SLOW_FACTOR).max(median_latency + SLOW_MARGIN_SECONDS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tenfour_ops::counters::{
        CompletedRequest, MetricsOperation, RequestCounters, RequestTransport,
    };
    use tenfour_types::metrics::Histogram;

    fn histogram_of(count: usize, latency_ms: u64) -> HistogramSnapshot {
        let histogram = Histogram::default();
        (0..count).for_each(|_| histogram.record(Duration::from_millis(latency_ms)));
        histogram.snapshot()
    }

    fn sample_with_flushes(
        seconds_since_start: u64,
        start: Instant,
        flushes_by_node: &[(u32, HistogramSnapshot)],
    ) -> MetricsSample {
        let disk_metrics = |(node_id, flushes): &(u32, HistogramSnapshot)| {
            let disk = DiskId(*node_id * 10);
            (
                (NodeId(*node_id), disk),
                DiskMetrics {
                    disk,
                    flushes: flushes.clone(),
                    ..DiskMetrics::default()
                },
            )
        };
        MetricsSample {
            taken_at: start + Duration::from_secs(seconds_since_start),
            requests_by_gateway: BTreeMap::new(),
            metrics_by_disk: flushes_by_node.iter().map(disk_metrics).collect(),
            metrics_by_replica: BTreeMap::new(),
        }
    }

    #[test]
    fn currently_slow_disk_is_listed_first() {
        let start = Instant::now();
        let earlier_flushes: Vec<_> = (1..=14)
            .map(|node_id| (node_id, histogram_of(100, 3)))
            .collect();
        let mut later_flushes: Vec<_> = (1..=14)
            .map(|node_id| (node_id, histogram_of(110, 3)))
            .collect();
        later_flushes[6].1 = histogram_of(100, 3);
        later_flushes[6].1.merge(&histogram_of(5, 200));
        let rates = Rates::between(
            &sample_with_flushes(0, start, &earlier_flushes),
            &sample_with_flushes(5, start, &later_flushes),
        );
        let slowest_disk = &rates.disks[0];
        assert_eq!(
            (slowest_disk.node, slowest_disk.disk, slowest_disk.is_slow),
            (7, 70, true)
        );
        assert!(
            (slowest_disk.flush_seconds.unwrap() - 0.2).abs() < 1e-9,
            "the mean must cover only the interval"
        );
        assert!(rates.disks[1..].iter().all(|disk| !disk.is_slow));
        // If the disks were idle during the interval, the means since startup are used.
        let rates = Rates::between(
            &sample_with_flushes(5, start, &later_flushes),
            &sample_with_flushes(10, start, &later_flushes),
        );
        assert_eq!(
            (rates.disks[0].node, rates.disks[0].writes_per_second),
            (7, 0.0)
        );
    }

    #[test]
    fn hung_disk_is_slow_before_any_operation_completes() {
        let start = Instant::now();
        let mut sample_with_hung_disk = sample_with_flushes(
            1,
            start,
            &[
                (1, histogram_of(9, 1)),
                (2, histogram_of(9, 1)),
                (3, HistogramSnapshot::default()),
            ],
        );
        sample_with_hung_disk
            .metrics_by_disk
            .get_mut(&(NodeId(3), DiskId(30)))
            .unwrap()
            .busy_ms = 4000;
        let rates = Rates::between(&sample_with_flushes(0, start, &[]), &sample_with_hung_disk);
        assert_eq!((rates.disks[0].node, rates.disks[0].is_slow), (3, true));
    }

    #[test]
    fn request_rates_are_summed_over_gateways() {
        let start = Instant::now();
        let request_counters = RequestCounters::default();
        let get_request = CompletedRequest {
            operation: MetricsOperation::GetObject,
            transport: RequestTransport::Http,
            status: Some(200),
            error_code: None,
            time_to_first_byte: Some(Duration::from_millis(2)),
            duration: Duration::from_millis(20),
            bytes_received: 0,
            bytes_sent: 1000,
            bucket_counters: None,
        };
        let sample_at = |seconds_since_start| {
            let requests_by_gateway = ["a", "b"]
                .map(|name| (name.to_owned(), request_counters.metrics()))
                .into();
            MetricsSample {
                requests_by_gateway,
                ..sample_with_flushes(seconds_since_start, start, &[])
            }
        };
        request_counters.record(&get_request, SlowRequest::default);
        let earlier_sample = sample_at(0);
        (0..10).for_each(|_| request_counters.record(&get_request, SlowRequest::default));
        request_counters.record(
            &CompletedRequest {
                status: Some(500),
                ..get_request
            },
            SlowRequest::default,
        );
        let rates = Rates::between(&earlier_sample, &sample_at(2));
        let [get_rate] = &rates.operations[..] else {
            panic!("{rates:?}")
        };
        assert_eq!(
            (
                get_rate.per_second,
                get_rate.errors_per_second,
                get_rate.sent_bytes_per_second
            ),
            (11.0, 1.0, 11_000.0)
        );
        assert!(get_rate.first_byte_p99_seconds.unwrap() <= 0.0025);
        assert_eq!(rates.slowest_requests.len(), SLOWEST_REQUESTS_MAX);
        assert!(
            Rates::between(&sample_with_flushes(0, start, &[]), &sample_at(2))
                .operations
                .is_empty()
        );
    }
}
