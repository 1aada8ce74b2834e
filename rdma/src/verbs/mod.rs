//! The fabric over RDMA devices: InfiniBand, RoCE v2, iWARP, Soft-RoCE, by libibverbs and librdmacm.
//!
//! Each connection is an RC queue pair that connection management made; one-sided operations are the device's, which also
//! checks every access of a peer ([`link::window`]). Around them stands what a device does not do: credits, so that no SEND meets a peer
//! without a receive ([`link::inbound`]); the proof of the cluster key over the new connection, before anybody is handed it ([`stream`]),
//! as nothing protects RoCE; the expiry of grants, deadlines, and the way down in order ([`link::lifecycle`]). [`message`] draws every byte.
//!
//! What it cannot do: tell a paused peer from a working one by a one-sided operation, which the peer's device executes whether or
//! not its process runs; encrypt; move a connection to another port, which its user makes anew there.
//!
//! Invariant: an object of the device is destroyed after everything that was made of it, and memory is let go after the
//! device can no longer touch it.
#![allow(unsafe_code)] // libibverbs and librdmacm.

mod binding;
mod cm;
mod completion;
mod context;
mod device;
mod dma_buf;
mod ffi;
pub(crate) mod foreign;
mod host;
mod link;
mod message;
mod queue_pair;
mod return_code;
mod setup;
mod stream;
mod threads;

pub(crate) use device::{Devices, available};
pub(crate) use link::VerbsLink;
pub(crate) use setup::{
    ConnectRequest, PendingConnection, VerbsListener, accept, connect, handshake, write_setup,
};
