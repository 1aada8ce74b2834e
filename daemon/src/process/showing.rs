//! What a gateway shows of itself while it serves: counters and figures at its sockets, a page for Prometheus, and a line in the log.

use super::counter_socket::{self, CounterSocket};
use crate::config::GatewayFile;
use crate::hosts::to_listen;
use crate::metrics::{self, Page};
use crate::report::counters::{Counters, figures_socket};
use anyhow::{Context, Result};
use serde::Serialize;
use std::future::pending;
use tenfour_gateway::Gateway;
use tokio::net::TcpListener;

/// Where it does.
pub(super) struct Showing {
    name: String,
    buckets_max: usize,
    counters: Option<CounterSocket>,
    figures: Option<CounterSocket>,
    metrics: Option<TcpListener>,
}

impl Showing {
    /// Listens where the file says, for a gateway of this name.
    pub(super) async fn open(file: &GatewayFile, name: String) -> Result<Self> {
        let counters = file.counters.as_deref();
        let metrics = match &file.metrics {
            Some(at) => Some(listen(at).await.with_context(|| format!("metrics = {at}"))?),
            None => None,
        };
        Ok(Self {
            name,
            buckets_max: file.metrics_buckets,
            counters: counters.map(CounterSocket::open).transpose()?,
            figures: counters.map(|path| CounterSocket::open(&figures_socket(path))).transpose()?,
            metrics,
        })
    }

    /// Tells whoever asks, for ever.
    pub(super) async fn run(&self, gateway: &Gateway, counted: &impl Fn() -> Counters) {
        let requests = &gateway.counters().requests;
        requests.count_buckets(self.buckets_max);
        let figures = || requests.figures();
        let page = async || {
            let mut page = Page::default();
            page.gateways(&[(self.name.clone(), counted())]);
            page.requests(&[(self.name.clone(), figures())]);
            page
        };
        let showing_page = async {
            match &self.metrics {
                Some(listener) => metrics::serve(listener, page).await,
                None => pending().await,
            }
        };
        tokio::join!(
            counter_socket::log(counted),
            answer(self.counters.as_ref(), counted),
            answer(self.figures.as_ref(), figures),
            showing_page
        );
    }
}

async fn listen(at: &tenfour_types::HostPort) -> Result<TcpListener> {
    Ok(TcpListener::bind(to_listen(at)?).await?)
}

async fn answer<T: Serialize>(socket: Option<&CounterSocket>, told: impl Fn() -> T) {
    match socket {
        Some(socket) => socket.serve(told).await,
        None => pending().await,
    }
}
