//! Exposes a gateway's counters and request metrics: on Unix sockets, as a Prometheus page, and in
//! the log.

use super::counter_socket::{self, CounterSocket};
use crate::config::GatewayFile;
use crate::hosts::resolve_listen_address;
use crate::metrics::{self, MetricsPage};
use crate::report::counters::{Counters, request_metrics_socket_path};
use anyhow::{Context, Result};
use serde::Serialize;
use std::future::pending;
use tenfour_gateway::Gateway;
use tokio::net::TcpListener;

/// A gateway's metrics listeners.
pub(super) struct MonitoringEndpoints {
    gateway_name: String,
    max_tracked_buckets: usize,
    counters_socket: Option<CounterSocket>,
    request_metrics_socket: Option<CounterSocket>,
    metrics_listener: Option<TcpListener>,
}

impl MonitoringEndpoints {
    /// Opens the configured listeners of the gateway `gateway_name`.
    pub(super) async fn open(gateway_file: &GatewayFile, gateway_name: String) -> Result<Self> {
        let counters_path = gateway_file.counters.as_deref();
        let metrics_listener = match &gateway_file.metrics {
            Some(address) => Some(bind_metrics_listener(address).await.with_context(|| {
                format!("failed to listen on {address} (the `metrics` option)")
            })?),
            None => None,
        };
        Ok(Self {
            gateway_name,
            max_tracked_buckets: gateway_file.metrics_buckets,
            counters_socket: counters_path.map(CounterSocket::bind).transpose()?,
            request_metrics_socket: counters_path
                .map(|path| CounterSocket::bind(&request_metrics_socket_path(path)))
                .transpose()?,
            metrics_listener,
        })
    }

    /// Serves the metrics on all listeners, and logs the counters periodically.
    pub(super) async fn serve_forever(
        &self,
        gateway: &Gateway,
        snapshot_counters: &impl Fn() -> Counters,
    ) {
        let request_counters = &gateway.counters().requests;
        request_counters.set_max_tracked_buckets(self.max_tracked_buckets);
        let snapshot_request_metrics = || request_counters.metrics();
        let build_page = async || {
            let mut page = MetricsPage::default();
            page.add_gateway_counters(&[(self.gateway_name.clone(), snapshot_counters())]);
            page.add_request_metrics(&[(self.gateway_name.clone(), snapshot_request_metrics())]);
            page
        };
        let serve_page = async {
            match &self.metrics_listener {
                Some(listener) => metrics::serve_metrics(listener, build_page).await,
                None => pending().await,
            }
        };
        tokio::join!(
            counter_socket::log_periodically(snapshot_counters),
            serve_socket(self.counters_socket.as_ref(), snapshot_counters),
            serve_socket(
                self.request_metrics_socket.as_ref(),
                snapshot_request_metrics
            ),
            serve_page
        );
    }
}

async fn bind_metrics_listener(address: &tenfour_types::HostPort) -> Result<TcpListener> {
    Ok(TcpListener::bind(resolve_listen_address(address)?).await?)
}

async fn serve_socket<T: Serialize>(socket: Option<&CounterSocket>, take_snapshot: impl Fn() -> T) {
    match socket {
        Some(socket) => socket.serve(take_snapshot).await,
        None => pending().await,
    }
}
