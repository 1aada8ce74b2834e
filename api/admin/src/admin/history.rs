//! Records a gateway's recent traffic and the cluster's capacity over time, for the web console's
//! charts. The history is kept in memory, and is lost when the gateway restarts.

use super::invalid_request;
use crate::call::Parameters;
use crate::response::ApiError;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_ops::counters::{MetricsOperation, RequestCounters, RequestMetrics};
use tenfour_ops::now_ms;
use tenfour_report::fetch_cluster_status;
use tenfour_report::space::SpaceUsage;
use tenfour_types::metrics::HistogramSnapshot;
use tokio::time::{Instant, sleep, timeout};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Capacity is queried only once per this many samples, because the query returns the whole cluster
/// status, which is large.
const SAMPLES_PER_CAPACITY_QUERY: u64 = 6;
/// The time spans that a chart can cover, in seconds: 15 minutes, an hour, a day and a week.
const PERIODS_S: [u64; 4] = [900, 3600, 86_400, 604_800];
/// Number of points in the chart of each period.
const POINTS_PER_PERIOD: u64 = 180;

/// A snapshot of the gateway's S3 request counters and of the cluster's capacity. The counters are
/// cumulative since startup.
#[derive(Clone, Debug, Default)]
struct Sample {
    time_ms: u64,
    /// Time since sampling started. Rates use this monotonic time, so that a change of the wall
    /// clock does not distort them.
    uptime: Duration,
    latencies: HistogramSnapshot,
    client_error_count: u64,
    server_error_count: u64,
    bytes_in: u64,
    bytes_out: u64,
    /// Used and total bytes of the cluster's disks, if known.
    used_and_total_bytes: Option<(u64, u64)>,
}

impl Sample {
    /// Builds a sample from the S3 request metrics. Excludes admin API, health check, IAM and STS
    /// requests, so that the console's own polling is not counted.
    fn from_metrics(metrics: &RequestMetrics) -> Self {
        let excluded_operations = [MetricsOperation::Other.name(), MetricsOperation::Iam.name()];
        let mut sample = Self::default();
        for latency_entry in metrics
            .requests
            .iter()
            .filter(|latency_entry| !excluded_operations.contains(&latency_entry.operation))
        {
            sample.latencies.merge(&latency_entry.times);
            match latency_entry.status.as_str() {
                "4xx" => sample.client_error_count += latency_entry.times.count(),
                "5xx" => sample.server_error_count += latency_entry.times.count(),
                _ => {}
            }
        }
        for traffic in metrics
            .flows
            .iter()
            .filter(|traffic| !excluded_operations.contains(&traffic.operation))
        {
            sample.bytes_in += traffic.received;
            sample.bytes_out += traffic.sent;
        }
        sample
    }

    /// Returns the rates and latencies between `previous` and this sample.
    fn chart_point_since(&self, previous: &Self) -> Value {
        let elapsed_s = self.uptime.saturating_sub(previous.uptime).as_secs_f64();
        let rate_per_second = |get_counter: fn(&Self) -> u64| {
            get_counter(self).saturating_sub(get_counter(previous)) as f64 / elapsed_s
        };
        let latencies = self.latencies.delta_since(&previous.latencies);
        json!({
            "time_ms": self.time_ms,
            "requests": rate_per_second(|sample| sample.latencies.count()),
            "client_errors": rate_per_second(|sample| sample.client_error_count),
            "server_errors": rate_per_second(|sample| sample.server_error_count),
            "bytes_in": rate_per_second(|sample| sample.bytes_in),
            "bytes_out": rate_per_second(|sample| sample.bytes_out),
            "p50": latencies.quantile_seconds(0.5),
            "p99": latencies.quantile_seconds(0.99),
            "used_bytes": self.used_and_total_bytes.map(|(used, _)| used),
            "capacity_bytes": self.used_and_total_bytes.map(|(_, capacity)| capacity),
        })
    }
}

/// The retained samples, in one queue per entry of `PERIODS_S`. Clones share the queues.
#[derive(Clone, Debug, Default)]
pub struct MetricsHistory(Arc<Mutex<[VecDeque<Sample>; PERIODS_S.len()]>>);

impl MetricsHistory {
    /// Takes samples until the future is dropped.
    pub async fn run_sampler(&self, metadata: &Metadata, request_counters: &RequestCounters) {
        let started_at = Instant::now();
        let mut used_and_total_bytes = None;
        for sample_number in 0.. {
            // Just after startup, query capacity for every sample, because some nodes have not
            // reported their capacity yet.
            if sample_number < SAMPLES_PER_CAPACITY_QUERY
                || sample_number % SAMPLES_PER_CAPACITY_QUERY == 0
            {
                used_and_total_bytes = query_used_and_total_bytes(metadata).await;
            }
            let traffic_sample = Sample::from_metrics(&request_counters.metrics());
            self.add_sample(
                sample_number,
                &Sample {
                    time_ms: now_ms(),
                    uptime: started_at.elapsed(),
                    used_and_total_bytes,
                    ..traffic_sample
                },
            );
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Adds a sample to the queue of each period. A queue always ends with the newest sample. Of
    /// the older samples, it keeps only one per chart point, for up to `POINTS_PER_PERIOD` points.
    fn add_sample(&self, sample_number: u64, sample: &Sample) {
        for (samples, period_s) in self.0.lock().iter_mut().zip(PERIODS_S) {
            let samples_per_point = period_s / POINTS_PER_PERIOD / SAMPLE_INTERVAL.as_secs();
            if sample_number > 0 && !(sample_number - 1).is_multiple_of(samples_per_point) {
                samples.pop_back();
            } else if samples.len() as u64 > POINTS_PER_PERIOD {
                samples.pop_front();
            }
            samples.push_back(sample.clone());
        }
    }

    /// Returns the chart points, oldest first, for the period that the `seconds` parameter selects.
    pub(super) fn chart_points_json(&self, parameters: &Parameters) -> Result<Value, ApiError> {
        let requested_period_s = parameters
            .get("seconds")
            .map_or(Some(PERIODS_S[0]), |text| text.parse().ok());
        let samples_by_period = self.0.lock();
        let samples_and_period = samples_by_period
            .iter()
            .zip(PERIODS_S)
            .find(|(_, period_s)| Some(*period_s) == requested_period_s);
        let (samples, _) = samples_and_period.ok_or_else(|| {
            invalid_request(format!(
                "Invalid value for 'seconds': must be one of {PERIODS_S:?}."
            ))
        })?;
        if samples.is_empty() {
            let message = "This gateway keeps no metrics history. Enable its console (`console` in \
                 gateway.toml) to keep one.";
            return Err(ApiError::new("NotRemembered", 404, message));
        }
        let consecutive_samples = samples.iter().zip(samples.iter().skip(1));
        let points: Vec<Value> = consecutive_samples
            .map(|(previous, sample)| sample.chart_point_since(previous))
            .collect();
        Ok(json!({ "points": points }))
    }
}

async fn query_used_and_total_bytes(metadata: &Metadata) -> Option<(u64, u64)> {
    let status = timeout(SAMPLE_INTERVAL, fetch_cluster_status(metadata))
        .await
        .ok()?
        .ok()?;
    let usage = SpaceUsage::for_cluster(&status);
    (usage.capacity_bytes > 0).then_some((usage.used_bytes, usage.capacity_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_ops::counters::{RequestLatency, RequestTraffic};

    fn chart_points(history: &MetricsHistory, period_s: &str) -> Vec<Value> {
        let parameters = [("seconds".to_owned(), period_s.to_owned())]
            .into_iter()
            .collect();
        history.chart_points_json(&parameters).unwrap()["points"]
            .as_array()
            .unwrap()
            .clone()
    }

    #[test]
    fn each_period_is_bounded_and_ends_with_the_newest_sample() {
        let history = MetricsHistory::default();
        for sample_number in 0..=1002 {
            let sample = Sample {
                time_ms: sample_number * 5000,
                uptime: Duration::from_secs(sample_number * 5),
                bytes_in: sample_number * 500,
                ..Sample::default()
            };
            history.add_sample(sample_number, &sample);
        }
        for (period_s, point_count, first_time_ms) in [
            ("900", 180, 4_115_000),
            ("3600", 180, 1_440_000),
            ("86400", 11, 480_000),
        ] {
            let points = chart_points(&history, period_s);
            assert_eq!(
                (points.len(), &points[0]["time_ms"]),
                (point_count, &json!(first_time_ms))
            );
            assert_eq!(points[point_count - 1]["time_ms"], 5_010_000);
            assert!(
                points
                    .iter()
                    .all(|point| point["bytes_in"] == 100.0 && point["p99"].is_null())
            );
        }
    }

    #[test]
    fn admin_and_iam_requests_are_not_counted() {
        let mut metrics = RequestMetrics::default();
        for operation in [
            MetricsOperation::GetObject,
            MetricsOperation::Other,
            MetricsOperation::Iam,
        ] {
            let mut latency_histogram = HistogramSnapshot::default();
            latency_histogram.counts[0] = 3;
            let operation = operation.name();
            let status = "4xx".to_owned();
            metrics.flows.push(RequestTraffic {
                operation: operation.clone(),
                sent: 7,
                ..RequestTraffic::default()
            });
            metrics.requests.push(RequestLatency {
                operation,
                status,
                times: latency_histogram,
                ..RequestLatency::default()
            });
        }
        let sample = Sample::from_metrics(&metrics);
        assert_eq!(
            (
                sample.latencies.count(),
                sample.client_error_count,
                sample.bytes_out
            ),
            (3, 3, 7)
        );
    }
}
