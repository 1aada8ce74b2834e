//! Trace sampling, and batched export of spans to an OpenTelemetry collector with OTLP over HTTP.
//!
//! Requests never wait for the collector. Spans that the collector does not accept are dropped and
//! counted.

use super::otlp::{FinishedRequest, encode_export_request, encode_spans};
use super::{Trace, TraceParent};
use parking_lot::Mutex;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tenfour_outbound::events::webhook::Webhook;
use tenfour_types::Scaled as _;
use thiserror::Error;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// Maximum number of queued spans. Further spans are dropped.
const QUEUED_SPANS_MAX: usize = 20_000;
/// Maximum number of spans per export request.
const BATCH_SPANS_MAX: usize = 1000;
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between warnings about failed exports.
const WARNING_INTERVAL: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, PartialEq)]
pub struct TracingConfig {
    /// URL of the collector, such as `http://127.0.0.1:4318`.
    pub endpoint: String,
    /// Fraction of requests to trace, from 0 to 1. Ignored for a request that carries a W3C trace
    /// context, whose `sampled` flag decides instead.
    pub sample_rate: f64,
    pub gateway_name: String,
}

/// An invalid tracing configuration.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TracingError {
    #[error(
        "invalid tracing.endpoint = {0:?}: must be the URL of an OTLP/HTTP collector, such as \
         http://127.0.0.1:4318"
    )]
    InvalidEndpoint(String),
    #[error("invalid tracing.sample = {0}: must be the fraction of requests to trace, from 0 to 1")]
    InvalidSampleRate(String),
}

/// Traces requests. The default tracer is disabled. Clones share their state.
#[derive(Clone, Default)]
pub struct Tracer(Option<Arc<TracerState>>);

impl std::fmt::Debug for Tracer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Tracer").field(&self.0.is_some()).finish()
    }
}

struct TracerState {
    config: TracingConfig,
    queued_spans: Mutex<Vec<Value>>,
    batch_ready: Notify,
    exported_span_count: AtomicU64,
    dropped_span_count: AtomicU64,
}

impl Tracer {
    /// Creates a tracer, and spawns its export task on the current runtime. The task runs until the
    /// tracer's last clone is dropped.
    pub fn open(config: TracingConfig) -> Result<Self, TracingError> {
        if !(0.0..=1.0).contains(&config.sample_rate) {
            return Err(TracingError::InvalidSampleRate(
                config.sample_rate.to_string(),
            ));
        }
        let url = format!("{}/v1/traces", config.endpoint.trim_end_matches('/'));
        let collector = Webhook::new(&url, None)
            .map_err(|_| TracingError::InvalidEndpoint(config.endpoint.clone()))?;
        let tracer_state = Arc::new(TracerState {
            config,
            queued_spans: Mutex::default(),
            batch_ready: Notify::new(),
            exported_span_count: AtomicU64::new(0),
            dropped_span_count: AtomicU64::new(0),
        });
        let weak_state = Arc::downgrade(&tracer_state);
        tokio::spawn(async move {
            let mut last_warning_at = None;
            while let Some(state) = weak_state.upgrade() {
                let _ = timeout(EXPORT_INTERVAL, state.batch_ready.notified()).await;
                state
                    .export_queued_spans(&collector, &mut last_warning_at)
                    .await;
            }
        });
        Ok(Self(Some(tracer_state)))
    }

    /// Starts a trace if the request is sampled. `get_parent` returns the client's trace context.
    pub fn start_trace(
        &self,
        get_parent: impl FnOnce() -> Option<TraceParent>,
    ) -> Option<Arc<Trace>> {
        let state = self.0.as_ref()?;
        let parent = get_parent();
        let is_traced = match parent {
            Some(parent) => parent.is_sampled,
            None => rand::random::<f64>() < state.config.sample_rate,
        };
        is_traced.then(|| Trace::new(parent))
    }

    /// Queues the spans of a finished request.
    pub fn finish_trace(&self, trace: &Trace, request: &FinishedRequest) {
        let Some(state) = &self.0 else { return };
        let spans = encode_spans(trace, request);
        let mut queued_spans = state.queued_spans.lock();
        if queued_spans.len() + spans.len() > QUEUED_SPANS_MAX {
            state
                .dropped_span_count
                .fetch_add(spans.len() as u64, Ordering::Relaxed);
            return;
        }
        queued_spans.extend(spans);
        if queued_spans.len() >= BATCH_SPANS_MAX {
            state.batch_ready.notify_one();
        }
    }

    /// Returns the counts of exported and dropped spans, by counter name.
    pub fn metrics(&self) -> Vec<(String, u64)> {
        let read_counters = |state: &Arc<TracerState>| {
            [
                ("trace_spans", &state.exported_span_count),
                ("trace_spans_dropped", &state.dropped_span_count),
            ]
            .map(|(name, count)| (name.to_owned(), count.load(Ordering::Relaxed)))
        };
        self.0.iter().flat_map(read_counters).collect()
    }
}

impl TracerState {
    async fn export_queued_spans(
        &self,
        collector: &Webhook,
        last_warning_at: &mut Option<Instant>,
    ) {
        loop {
            let batch: Vec<Value> = {
                let mut queued_spans = self.queued_spans.lock();
                let batch_len = queued_spans.len().min(BATCH_SPANS_MAX);
                queued_spans.drain(..batch_len).collect()
            };
            if batch.is_empty() {
                return;
            }
            let request_body = encode_export_request(&self.config.gateway_name, &batch).into();
            let result = timeout(EXPORT_TIMEOUT.scaled(), collector.send(request_body)).await;
            let reason = match result {
                Ok(Ok(())) => {
                    self.exported_span_count
                        .fetch_add(batch.len() as u64, Ordering::Relaxed);
                    continue;
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => "timed out".to_owned(),
            };
            self.dropped_span_count
                .fetch_add(batch.len() as u64, Ordering::Relaxed);
            if last_warning_at.is_none_or(|warned_at| warned_at.elapsed() >= WARNING_INTERVAL) {
                *last_warning_at = Some(Instant::now());
                let endpoint = &self.config.endpoint;
                tracing::warn!(
                    endpoint,
                    reason,
                    "failed to export traces to the collector; the spans are dropped and counted in trace_spans_dropped"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_config(endpoint: &str, sample_rate: f64) -> TracingConfig {
        TracingConfig {
            endpoint: endpoint.into(),
            sample_rate,
            gateway_name: "g".into(),
        }
    }

    #[tokio::test]
    async fn sampling_follows_parent_or_sample_rate() {
        let make_parent = |is_sampled| {
            Some(TraceParent {
                trace_id: 1,
                span_id: 2,
                is_sampled,
            })
        };
        let never_sampling_tracer = Tracer::open(make_config("http://127.0.0.1:1", 0.0)).unwrap();
        assert!(
            never_sampling_tracer.start_trace(|| None).is_none()
                && never_sampling_tracer
                    .start_trace(|| make_parent(false))
                    .is_none()
        );
        assert_eq!(
            never_sampling_tracer
                .start_trace(|| make_parent(true))
                .map(|trace| trace.id),
            Some(1)
        );
        let always_sampling_tracer = Tracer::open(make_config("http://127.0.0.1:1/", 1.0)).unwrap();
        assert!(
            always_sampling_tracer.start_trace(|| None).is_some()
                && always_sampling_tracer
                    .start_trace(|| make_parent(false))
                    .is_none()
        );
        assert!(
            Tracer::default()
                .start_trace(|| make_parent(true))
                .is_none()
        );
    }

    #[tokio::test]
    async fn failed_export_warns_once_even_after_a_queue_overflow() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        // This collector closes each connection without a response.
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        let collector = Webhook::new(&url, None).unwrap();
        let state = TracerState {
            config: make_config(&url, 1.0),
            queued_spans: Mutex::default(),
            batch_ready: Notify::new(),
            exported_span_count: AtomicU64::new(0),
            dropped_span_count: AtomicU64::new(5),
        };
        let mut last_warning_at = None;
        let mut warning_times = Vec::new();
        for _ in 0..2 {
            state.queued_spans.lock().push(Value::Null);
            state
                .export_queued_spans(&collector, &mut last_warning_at)
                .await;
            warning_times.push(last_warning_at.unwrap());
        }
        assert_eq!(warning_times[0], warning_times[1]);
        assert_eq!(state.dropped_span_count.load(Ordering::Relaxed), 7);
    }

    #[tokio::test]
    async fn invalid_config_error_names_the_option() {
        for (config, option_name) in [
            (make_config("127.0.0.1:4318", 0.1), "tracing.endpoint"),
            (make_config("http://127.0.0.1:1", 1.5), "tracing.sample"),
            (
                make_config("http://127.0.0.1:1", f64::NAN),
                "tracing.sample",
            ),
        ] {
            assert!(
                Tracer::open(config)
                    .unwrap_err()
                    .to_string()
                    .starts_with(&format!("invalid {option_name} = "))
            );
        }
    }
}
