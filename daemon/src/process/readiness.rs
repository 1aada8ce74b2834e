//! `/-/ready` of nodes and metadata replicas (`ready_listen`), which tells a rolling restart when it may go on to the next process.

use crate::hosts::to_listen;
use crate::http_server::{self, text_reply};
use anyhow::{Context, Result};
use hyper::StatusCode;
use std::convert::Infallible;
use std::future::pending;
use tenfour_types::HostPort;
use tokio::net::TcpListener;
use tokio::sync::watch;

/// Whether the process is ready, or why not.
pub(super) struct Readiness(watch::Sender<Result<(), String>>);

impl Readiness {
    pub(super) fn new() -> Self {
        Self(watch::Sender::new(Err("starting".to_owned())))
    }

    pub(super) fn set(&self, state: Result<(), String>) {
        drop(self.0.send_replace(state));
    }

    pub(super) fn is_ready(&self) -> bool {
        self.0.borrow().is_ok()
    }

    /// Serves the endpoint, if an address is configured. Returns only if it cannot listen.
    pub(super) async fn serve(&self, address: Option<&HostPort>) -> Result<Infallible> {
        if let Some(address) = address {
            let context = || format!("cannot listen at ready_listen = {address}");
            let resolved = to_listen(address).with_context(context)?;
            let listener = TcpListener::bind(resolved).await.with_context(context)?;
            let page = async || match &*self.0.borrow() {
                Ok(()) => text_reply(StatusCode::OK, "ready\n"),
                Err(reason) => text_reply(StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
            };
            http_server::serve(&listener, "/-/ready", "readiness is at /-/ready\n", page).await;
        }
        pending().await
    }
}
