//! Latency histograms and related metrics of requests, disks and metadata replicas.

use super::page::{Labels, MetricsPage};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use std::collections::BTreeMap;
use std::fmt;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_ops::counters::{BucketMetrics, RequestMetrics};
use tenfour_types::metrics::{
    BUCKET_BOUNDS_MICROS, DiskMetrics, HistogramSnapshot, ReplicaMetrics,
};

/// Histogram snapshots, one per label set, that are encoded as one Prometheus metric family.
#[derive(Debug)]
struct HistogramFamily(Vec<(Labels, HistogramSnapshot)>);

impl EncodeMetric for HistogramFamily {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let upper_bounds_seconds = BUCKET_BOUNDS_MICROS
            .iter()
            .map(|micros| *micros as f64 / 1e6)
            .chain([f64::INFINITY]);
        for (labels, histogram) in &self.0 {
            let histogram_buckets: Vec<(f64, u64)> =
                upper_bounds_seconds.clone().zip(histogram.counts).collect();
            let mut encoder = encoder.encode_family(labels)?;
            encoder.encode_histogram::<NoLabelSet>(
                histogram.total_seconds(),
                histogram.count(),
                &histogram_buckets,
                None,
            )?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl MetricsPage {
    fn add_histograms(
        &mut self,
        name: &str,
        help: &str,
        histograms: impl IntoIterator<Item = (Labels, HistogramSnapshot)>,
    ) {
        self.0.register(
            format!("tenfour_{name}"),
            help,
            HistogramFamily(histograms.into_iter().collect()),
        );
    }

    /// Adds the request metrics of each gateway. Each entry is a gateway's name and its metrics.
    pub fn add_request_metrics(&mut self, gateway_metrics: &[(String, RequestMetrics)]) {
        let gateway_labels = |gateway_name: &String| vec![("gateway", gateway_name.clone())];
        let duration_histograms = gateway_metrics.iter().flat_map(|(gateway_name, metrics)| {
            metrics.requests.iter().map(move |request_series| {
                let mut labels = gateway_labels(gateway_name);
                labels.push(("operation", request_series.operation.clone()));
                labels.push(("status", request_series.status.clone()));
                labels.push(("transport", request_series.transport.clone()));
                (labels, request_series.times.clone())
            })
        });
        let help = "Time from the request headers to the last byte of the response";
        self.add_histograms(
            "gateway_request_duration_seconds",
            help,
            duration_histograms,
        );
        let transfer_series: Vec<_> = gateway_metrics
            .iter()
            .flat_map(|(gateway_name, metrics)| {
                metrics.flows.iter().map(move |transfer_metrics| {
                    let mut labels = gateway_labels(gateway_name);
                    labels.push(("operation", transfer_metrics.operation.clone()));
                    labels.push(("transport", transfer_metrics.transport.clone()));
                    (labels, transfer_metrics)
                })
            })
            .collect();
        let help = "Time from the request headers to the first byte of the response";
        let first_byte_histograms = transfer_series.iter().map(|(labels, transfer_metrics)| {
            (labels.clone(), transfer_metrics.first_byte.clone())
        });
        self.add_histograms(
            "gateway_request_first_byte_seconds",
            help,
            first_byte_histograms,
        );
        let received_bytes = transfer_series
            .iter()
            .map(|(labels, transfer_metrics)| (labels.clone(), transfer_metrics.received as f64));
        self.add_counters(
            "gateway_request_received_bytes",
            "Request body bytes received",
            received_bytes,
        );
        let sent_bytes = transfer_series
            .iter()
            .map(|(labels, transfer_metrics)| (labels.clone(), transfer_metrics.sent as f64));
        self.add_counters(
            "gateway_request_sent_bytes",
            "Response body bytes sent",
            sent_bytes,
        );
        let error_counts = gateway_metrics.iter().flat_map(|(gateway_name, metrics)| {
            metrics.errors.iter().map(move |(code, count)| {
                let mut labels = gateway_labels(gateway_name);
                labels.push(("code", code.clone()));
                (labels, *count as f64)
            })
        });
        let help = "Failed requests by error code, or by HTTP status if the response had no body";
        self.add_counters("gateway_request_errors", help, error_counts);
        self.add_bucket_request_metrics(gateway_metrics);
    }

    fn add_bucket_request_metrics(&mut self, gateway_metrics: &[(String, RequestMetrics)]) {
        let bucket_series = || {
            gateway_metrics.iter().flat_map(|(gateway_name, metrics)| {
                metrics
                    .buckets
                    .iter()
                    .map(move |(bucket_name, bucket_metrics)| {
                        (
                            vec![
                                ("gateway", gateway_name.clone()),
                                ("bucket", bucket_name.clone()),
                            ],
                            bucket_metrics,
                        )
                    })
            })
        };
        if bucket_series().next().is_none() {
            return;
        }
        let help = "Request duration per bucket, for at most as many buckets as the `metrics_buckets` option allows";
        let duration_histograms =
            bucket_series().map(|(labels, metrics)| (labels, metrics.times.clone()));
        self.add_histograms(
            "gateway_bucket_request_duration_seconds",
            help,
            duration_histograms,
        );
        let per_bucket_values = |read_field: fn(&BucketMetrics) -> u64| {
            bucket_series()
                .map(|(labels, metrics)| (labels, read_field(metrics) as f64))
                .collect::<Vec<_>>()
        };
        let help = "Failed requests per bucket";
        self.add_counters(
            "gateway_bucket_request_errors",
            help,
            per_bucket_values(|metrics| metrics.errors),
        );
        let help = "Request body bytes received per bucket";
        self.add_counters(
            "gateway_bucket_request_received_bytes",
            help,
            per_bucket_values(|metrics| metrics.received),
        );
        let help = "Response body bytes sent per bucket";
        self.add_counters(
            "gateway_bucket_request_sent_bytes",
            help,
            per_bucket_values(|metrics| metrics.sent),
        );
    }

    /// Adds the I/O latencies, queue depths and error counts that the nodes reported for their
    /// disks.
    pub fn add_disk_io_metrics(&mut self, status: &ClusterStatus) {
        let disk_series = || {
            let node_disks = status.disk_metrics.iter();
            node_disks
                .flat_map(|(node, disks)| disks.iter().map(|disk| (node.0, disk)))
                .map(|(node_id, disk)| {
                    (
                        vec![
                            ("node", node_id.to_string()),
                            ("target", disk.disk.0.to_string()),
                        ],
                        disk,
                    )
                })
        };
        let disk_histograms = |read_field: fn(&DiskMetrics) -> &HistogramSnapshot| {
            disk_series()
                .map(|(labels, disk)| (labels, read_field(disk).clone()))
                .collect::<Vec<_>>()
        };
        let help = "Time a disk takes to write a batch of shards";
        self.add_histograms(
            "target_write_seconds",
            help,
            disk_histograms(|disk| &disk.writes),
        );
        let help = "Time a disk takes to flush a batch of shards";
        self.add_histograms(
            "target_flush_seconds",
            help,
            disk_histograms(|disk| &disk.flushes),
        );
        let help = "Time a disk takes to read a batch of shards";
        self.add_histograms(
            "target_read_seconds",
            help,
            disk_histograms(|disk| &disk.reads),
        );
        let queue_depths = disk_series().map(|(labels, disk)| (labels, disk.waiting as f64));
        self.add_gauges(
            "target_waiting",
            "Shards queued for writing to or reading from a disk",
            queue_depths,
        );
        let help = "Elapsed time of the disk's current write, flush or read; a value of several seconds means \
             that the disk is hung";
        let busy_seconds = disk_series().map(|(labels, disk)| (labels, disk.busy_ms as f64 / 1e3));
        self.add_gauges("target_busy_seconds", help, busy_seconds);
        let error_counts = disk_series().map(|(labels, disk)| (labels, disk.errors as f64));
        self.add_counters(
            "target_errors",
            "Failed disk writes, flushes and reads",
            error_counts,
        );
        let unread_segment_counts =
            disk_series().map(|(labels, disk)| (labels, disk.unread_segments as f64));
        let help = "Segment files left to scan while the disk's shard index is being rebuilt";
        self.add_gauges("target_unread_segments", help, unread_segment_counts);
    }

    /// Adds the flush and commit latencies of each metadata replica.
    pub fn add_replica_latencies(&mut self, metrics_by_replica_id: &BTreeMap<u64, ReplicaMetrics>) {
        let replica_label = |replica_id: &u64| ("replica", replica_id.to_string());
        let flush_histograms = metrics_by_replica_id.iter().map(|(replica_id, metrics)| {
            (vec![replica_label(replica_id)], metrics.flushes.clone())
        });
        let help = "Time a metadata replica takes to write and flush its log";
        self.add_histograms("metadata_log_flush_seconds", help, flush_histograms);
        let commit_histograms = metrics_by_replica_id
            .iter()
            .flat_map(|(replica_id, metrics)| {
                let groups_with_commits = metrics
                    .commits
                    .iter()
                    .filter(|(_, histogram)| histogram.count() > 0);
                groups_with_commits.map(move |(group_id, histogram)| {
                    (
                        vec![replica_label(replica_id), ("group", group_id.0.to_string())],
                        histogram.clone(),
                    )
                })
            });
        let help = "Time until a command is committed by a majority of replicas, as measured by the metadata group's leader";
        self.add_histograms("metadata_commit_seconds", help, commit_histograms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tenfour_ops::counters::{
        CompletedRequest, MetricsOperation, RequestCounters, RequestTransport, SlowRequest,
    };
    use tenfour_types::metrics::Histogram;
    use tenfour_types::{DiskId, MetaGroupId, NodeId};

    /// Returns the value of one sample. `name_with_labels` must be the metric's name and labels,
    /// exactly as they appear on the page.
    fn find_metric_value(page_text: &str, name_with_labels: &str) -> Option<f64> {
        page_text.lines().find_map(|line| {
            line.strip_prefix(name_with_labels)?
                .strip_prefix(' ')?
                .parse()
                .ok()
        })
    }

    #[test]
    fn request_metrics_have_all_labels() {
        let request_counters = RequestCounters::default();
        request_counters.set_max_tracked_buckets(1);
        let bucket_counters = request_counters.ensure_bucket_counters("b", |_| true);
        let request = CompletedRequest {
            operation: MetricsOperation::GetObject,
            transport: RequestTransport::Http,
            status: Some(404),
            error_code: Some("NoSuchKey"),
            time_to_first_byte: Some(Duration::from_micros(900)),
            duration: Duration::from_millis(3),
            bytes_received: 0,
            bytes_sent: 300,
            bucket_counters: bucket_counters.as_deref(),
        };
        request_counters.record(&request, SlowRequest::default);
        let mut page = MetricsPage::default();
        page.add_request_metrics(&[("g\"1".to_owned(), request_counters.metrics())]);
        let page_text = page.into_text();
        let gateway_metric_value = |name_suffix: &str, labels: &str| {
            find_metric_value(
                &page_text,
                &format!("tenfour_gateway_{name_suffix}{{gateway=\"g\\\"1\",{labels}}}"),
            )
        };
        let get_object_labels = "operation=\"GetObject\",status=\"4xx\",transport=\"http\"";
        assert_eq!(
            gateway_metric_value("request_duration_seconds_count", get_object_labels),
            Some(1.0),
            "{page_text}"
        );
        let histogram_bucket_value = |upper_bound: &str| {
            let labels = format!("le=\"{upper_bound}\",gateway=\"g\\\"1\",{get_object_labels}");
            find_metric_value(
                &page_text,
                &format!("tenfour_gateway_request_duration_seconds_bucket{{{labels}}}"),
            )
        };
        assert_eq!(
            (
                histogram_bucket_value("0.0025"),
                histogram_bucket_value("0.005"),
                histogram_bucket_value("+Inf")
            ),
            (Some(0.0), Some(1.0), Some(1.0)),
            "{page_text}"
        );
        assert_eq!(
            gateway_metric_value(
                "request_sent_bytes_total",
                "operation=\"GetObject\",transport=\"http\""
            ),
            Some(300.0)
        );
        assert_eq!(
            gateway_metric_value("request_errors_total", "code=\"NoSuchKey\""),
            Some(1.0)
        );
        assert_eq!(
            gateway_metric_value("bucket_request_errors_total", "bucket=\"b\""),
            Some(1.0)
        );
    }

    #[test]
    fn slow_disk_and_replica_show_in_metrics() {
        let histogram = Histogram::default();
        histogram.record(Duration::from_millis(200));
        let disk_metrics = DiskMetrics {
            disk: DiskId(70),
            flushes: histogram.snapshot(),
            busy_ms: 1500,
            unread_segments: 9,
            ..DiskMetrics::default()
        };
        let status = ClusterStatus {
            disk_metrics: [(NodeId(7), vec![disk_metrics])].into(),
            ..ClusterStatus::default()
        };
        let replica_metrics = ReplicaMetrics {
            flushes: histogram.snapshot(),
            commits: vec![(MetaGroupId(1), histogram.snapshot())],
        };
        let mut page = MetricsPage::default();
        page.add_disk_io_metrics(&status);
        page.add_replica_latencies(&[(3, replica_metrics)].into());
        let page_text = page.into_text();
        let disk_labels = "{node=\"7\",target=\"70\"}";
        assert_eq!(
            find_metric_value(
                &page_text,
                &format!("tenfour_target_flush_seconds_sum{disk_labels}")
            ),
            Some(0.2),
            "{page_text}"
        );
        assert_eq!(
            find_metric_value(
                &page_text,
                &format!("tenfour_target_busy_seconds{disk_labels}")
            ),
            Some(1.5)
        );
        assert_eq!(
            find_metric_value(
                &page_text,
                &format!("tenfour_target_unread_segments{disk_labels}")
            ),
            Some(9.0)
        );
        assert_eq!(
            find_metric_value(
                &page_text,
                "tenfour_metadata_log_flush_seconds_count{replica=\"3\"}"
            ),
            Some(1.0)
        );
        assert_eq!(
            find_metric_value(
                &page_text,
                "tenfour_metadata_commit_seconds_sum{replica=\"3\",group=\"1\"}"
            ),
            Some(0.2)
        );
    }
}
