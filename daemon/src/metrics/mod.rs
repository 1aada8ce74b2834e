//! Prometheus metrics, and the unauthenticated HTTP endpoint that serves them.
//!
//! `tenfour exporter` covers the whole cluster. A gateway with the `metrics` option exports only
//! its own.

mod latency;
mod page;

pub use page::MetricsPage;

use crate::http_server::{self, text_reply};
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use tokio::net::TcpListener;

const FORMAT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Serves `/metrics` until the future is dropped.
pub async fn serve(listener: &TcpListener, page: impl AsyncFn() -> MetricsPage) {
    let respond = async || {
        let mut response = text_reply(StatusCode::OK, page().await.into_text());
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static(FORMAT));
        response
    };
    http_server::serve(listener, "/metrics", "metrics are at /metrics\n", respond).await;
}
