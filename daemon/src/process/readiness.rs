//! The `/-/ready` endpoint of nodes and metadata replicas (option `ready_listen`). It tells a
//! rolling restart when it may proceed to the next process.

use crate::hosts::resolve_listen_address;
use crate::http_server::{self, text_response};
use anyhow::{Context, Result};
use hyper::StatusCode;
use std::convert::Infallible;
use std::future::pending;
use tenfour_types::HostPort;
use tokio::sync::watch;

/// The reason that a node or a metadata replica is not ready.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotReadyReason {
    #[error("starting")]
    Starting,
    #[error("stopping")]
    Stopping,
    #[error("waiting for the metadata service")]
    WaitingForMetadata,
    #[error("opening the disks")]
    OpeningDisks,
    #[error("the cluster map does not show this node as up")]
    NotUp,
    #[error("no disk is in service")]
    NoDisks,
    #[error(
        "node {0} was taken out of the cluster, and its shards are being rebuilt elsewhere. It is \
         idle: run `tenfour admin node return {0}` to return it to service, or stop it"
    )]
    MarkedOut(u32),
    #[error(
        "another process is serving node {0}, so this one is idle: one of the two machines is a \
         clone, or has a copy of the other's configuration. To make a clone a node of its own, give \
         it a new `id` and empty disks. To serve from here instead, stop the other process, and \
         restart this one"
    )]
    RejectedCopy(u32),
    #[error("disk {0} has lost shards, and is being refilled")]
    DiskIncomplete(String),
    #[error("disk {path} is not open yet: {reason}")]
    DiskOpening { path: String, reason: String },
    #[error("repair is running, {shards_left} shards left")]
    Repairing { shards_left: u64 },
    #[error("no metadata replica is responding")]
    NoReplicas,
    #[error("this replica is not responding at {0}")]
    NotResponding(HostPort),
    #[error("this replica is not yet a voter in metadata group {0}")]
    NotVoter(u16),
    #[error("metadata group {0} has no leader")]
    NoLeader(u16),
    #[error("this replica is not following the leader of metadata group {0}")]
    NotFollowing(u16),
    #[error("this replica is {entries} log entries behind the leader of metadata group {group}")]
    Behind { group: u16, entries: u64 },
}

/// `Ok` if the process is ready, or else the reason why it is not.
pub(super) struct Readiness(watch::Sender<Result<(), NotReadyReason>>);

impl Readiness {
    pub(super) fn new() -> Self {
        Self(watch::Sender::new(Err(NotReadyReason::Starting)))
    }

    pub(super) fn set(&self, state: Result<(), NotReadyReason>) {
        drop(self.0.send_replace(state));
    }

    pub(super) fn is_ready(&self) -> bool {
        self.0.borrow().is_ok()
    }

    /// Serves the endpoint, if an address is configured. Returns only if binding the address fails.
    pub(super) async fn serve(&self, address: Option<&HostPort>) -> Result<Infallible> {
        if let Some(address) = address {
            let error_context =
                || format!("failed to listen on {address} (the `ready_listen` option)");
            let socket_address = resolve_listen_address(address).with_context(error_context)?;
            let listener =
                tenfour_rdma::listen_on_tcp(socket_address).with_context(error_context)?;
            let respond = async || match &*self.0.borrow() {
                Ok(()) => text_response(StatusCode::OK, "ready\n"),
                Err(reason) => text_response(
                    StatusCode::SERVICE_UNAVAILABLE,
                    format!("not ready: {reason}\n"),
                ),
            };
            http_server::serve(&listener, "/-/ready", "readiness is at /-/ready\n", respond).await;
        }
        pending().await
    }
}
