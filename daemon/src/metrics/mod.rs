//! Prometheus metrics, and the unauthenticated HTTP endpoint that serves them.
//!
//! `tenfour exporter` exports the metrics of the whole cluster. A gateway with the `metrics` option
//! exports only its own metrics.

mod latency;
mod page;

pub use page::MetricsPage;

use crate::http_server::{self, text_response};
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use tokio::net::TcpListener;

const OPENMETRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Serves `/metrics` until the future is dropped.
pub async fn serve_metrics(listener: &TcpListener, build_page: impl AsyncFn() -> MetricsPage) {
    let respond = async || {
        let mut response = text_response(StatusCode::OK, build_page().await.into_text());
        response.headers_mut().insert(
            CONTENT_TYPE,
            HeaderValue::from_static(OPENMETRICS_CONTENT_TYPE),
        );
        response
    };
    http_server::serve(listener, "/metrics", "metrics are at /metrics\n", respond).await;
}
