//! The transport for RDMA devices (InfiniBand, RoCE v2, Soft-RoCE), using libibverbs and
//! librdmacm.
//!
//! Each connection is a reliable connected (RC) queue pair that the connection manager sets up. The
//! device executes one-sided operations (READs and WRITEs). It checks every access by a peer
//! against a *grant*, the peer's permission to access one memory range ([`link::window`]). The
//! [`message`] module documents the wire format.
//!
//! This transport adds what the device lacks:
//!
//! - Flow-control credits, so that every SEND finds a posted receive ([`link::inbound`]).
//! - Authentication of each new connection with the cluster key ([`stream`]), since RoCE has none.
//! - Grant expiry, timeouts and orderly teardown ([`link::lifecycle`]).
//!
//! Limitations:
//!
//! - One-sided operations cannot detect a paused peer, since the peer's device executes them even
//!   while the peer's process is not running.
//! - Traffic is not encrypted unless `DomainConfig::allows_payload_encryption` is set.
//! - A connection cannot migrate to another port. The caller must reconnect through the other port.
//!
//! Invariant: a libibverbs object is destroyed after all objects created from it, and memory is
//! released only when the device can no longer access it.
#![allow(unsafe_code)] // FFI to libibverbs and librdmacm.

mod binding;
mod cm;
mod completion;
mod context;
mod device;
mod dma_buf;
mod events;
mod ffi;
pub(crate) mod foreign;
mod host;
mod link;
pub(crate) mod message;
mod queue_pair;
mod return_code;
mod setup;
mod stream;
mod sys;
mod threads;

pub(crate) use device::{DeviceSet, available};
pub use events::current_notices;
pub(crate) use link::VerbsLink;
pub(crate) use setup::{
    ConnectRequest, PendingConnection, VerbsListener, accept_and_authenticate,
    accept_setup_request, connect, write_setup_response,
};
