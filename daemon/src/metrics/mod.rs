//! Metrics for Prometheus: the page, and the small server that shows it to whoever reaches its address.
//!
//! `tenfour exporter` shows the whole cluster, a gateway with the option `metrics` itself.

mod latency;
mod page;

pub use page::MetricsPage;

use crate::http_server::{self, text_reply};
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use tokio::net::TcpListener;

const FORMAT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Shows the page to whoever asks, for as long as this is polled.
pub async fn serve(listener: &TcpListener, page: impl AsyncFn() -> MetricsPage) {
    let respond = async || {
        let mut response = text_reply(StatusCode::OK, page().await.into_text());
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(FORMAT));
        response
    };
    http_server::serve(listener, "/metrics", "metrics are at /metrics\n", respond).await;
}
