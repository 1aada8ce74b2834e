//! Exposes a gateway's counters and request metrics: on Unix sockets, as a Prometheus page, and in
//! the log.

use super::counter_socket::{self, CounterSocket};
use crate::config::GatewayFile;
use crate::hosts::listen_address;
use crate::metrics::{self, MetricsPage};
use crate::report::counters::{Counters, metrics_socket};
use anyhow::{Context, Result};
use serde::Serialize;
use std::future::pending;
use tenfour_gateway::Gateway;
use tokio::net::TcpListener;

/// A gateway's metrics listeners.
pub(super) struct MonitoringEndpoints {
    name: String,
    buckets_max: usize,
    counters_socket: Option<CounterSocket>,
    request_metrics_socket: Option<CounterSocket>,
    metrics_listener: Option<TcpListener>,
}

impl MonitoringEndpoints {
    /// Opens the configured listeners for the gateway `name`.
    pub(super) async fn open(file: &GatewayFile, name: String) -> Result<Self> {
        let counters_path = file.counters.as_deref();
        let metrics_listener = match &file.metrics {
            Some(address) => Some(
                listen(address)
                    .await
                    .with_context(|| format!("metrics = {address}"))?,
            ),
            None => None,
        };
        Ok(Self {
            name,
            buckets_max: file.metrics_buckets,
            counters_socket: counters_path.map(CounterSocket::open).transpose()?,
            request_metrics_socket: counters_path
                .map(|path| CounterSocket::open(&metrics_socket(path)))
                .transpose()?,
            metrics_listener,
        })
    }

    /// Serves the metrics. Never returns.
    pub(super) async fn run(&self, gateway: &Gateway, counters_fn: &impl Fn() -> Counters) {
        let requests = &gateway.counters().requests;
        requests.set_bucket_limit(self.buckets_max);
        let request_metrics = || requests.metrics();
        let build_page = async || {
            let mut page = MetricsPage::default();
            page.add_gateway_counters(&[(self.name.clone(), counters_fn())]);
            page.add_requests(&[(self.name.clone(), request_metrics())]);
            page
        };
        let serve_page = async {
            match &self.metrics_listener {
                Some(listener) => metrics::serve(listener, build_page).await,
                None => pending().await,
            }
        };
        tokio::join!(
            counter_socket::log_periodically(counters_fn),
            serve_socket(self.counters_socket.as_ref(), counters_fn),
            serve_socket(self.request_metrics_socket.as_ref(), request_metrics),
            serve_page
        );
    }
}

async fn listen(address: &tenfour_types::HostPort) -> Result<TcpListener> {
    Ok(TcpListener::bind(listen_address(address)?).await?)
}

async fn serve_socket<T: Serialize>(socket: Option<&CounterSocket>, snapshot: impl Fn() -> T) {
    match socket {
        Some(socket) => socket.serve(snapshot).await,
        None => pending().await,
    }
}
