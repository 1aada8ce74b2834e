//! Manually connected queue pairs for *foreign* peers. A foreign peer is a client that does not
//! speak the cluster's own RDMA protocol.
//!
//! The two ends exchange queue pair numbers, GIDs and packet sequence numbers out of band. S3 over
//! RDMA uses HTTP headers for this. Neither the RDMA connection manager nor the cluster's handshake
//! is used.
//!
//! A `ForeignDomain` has its own RDMA protection domain and memory pool, so foreign peers share
//! nothing with the cluster's connections. By default, the peer has no access to local memory, and
//! this end posts all READs and WRITEs.
//!
//! [`ForeignPair::expose_for_write`](crate::ForeignPair::expose_for_write) and
//! [`ForeignPair::expose_for_read`](crate::ForeignPair::expose_for_read) expose local memory to a
//! single peer, for exactly as long as the returned value lives. A queue pair that exposes memory
//! has its own protection domain, so its rkeys are useless to other peers.
//!
//! On devices that support the dynamically connected (DC) transport,
//! [`ForeignDomain::connect_dc_target`](crate::ForeignDomain::connect_dc_target) reaches a peer's
//! DC target without exchanging queue pair parameters.
//!
//! This module deliberately provides no flow control, messages, retries or peer authentication. The
//! out-of-band exchange must authenticate the peer.
//!
//! Invariant: an operation owns its memory until the device can no longer access that memory.
//!
//! Dropping a future stops the wait, but does not cancel the transfer. However, if the future of
//! `post_write` is dropped before it has finished posting, the queue pair is closed, because the
//! WRITE's completion could no longer be detected.

use crate::Tunables;
use std::io;
use std::net::IpAddr;
use thiserror::Error;

/// Options for opening a [`ForeignDomain`](crate::ForeignDomain).
#[derive(Debug, Clone)]
pub struct ForeignConfig {
    /// Name of the domain in logs, and of its memory mapping in `/proc`.
    pub name: String,
    /// Size of the registered memory in bytes, rounded up to a multiple of 4 KiB. All of it
    /// occupies physical memory.
    pub pool_bytes: usize,
    /// The local IP address of the RDMA device to use. Defaults to the first usable address of the
    /// first usable device.
    pub address: Option<IpAddr>,
    /// Timeouts and other settings. `operation_timeout` applies to each operation.
    pub tunables: Tunables,
}

/// The parameters of a queue pair that its peer needs in order to connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueuePairAddress {
    /// The queue pair's number: 24 bits.
    pub number: u32,
    /// The GID of the queue pair's port. All zeros means the same GID as the local port.
    pub gid: [u8; 16],
    /// The first packet sequence number that the queue pair sends: 24 bits.
    pub psn: u32,
    /// The port number on the queue pair's device.
    pub port: u8,
    /// The port's InfiniBand local identifier (LID); zero on Ethernet.
    pub lid: u16,
}

/// A peer's dynamically connected (DC) target. A device with DC support can reach it without
/// setting up a connection first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DcTarget {
    /// The DC target number: 24 bits.
    pub number: u32,
    /// The DC access key.
    pub key: u64,
    /// The GID of the target's port, if the port has one.
    pub gid: Option<[u8; 16]>,
    /// The port's InfiniBand local identifier (LID); zero on Ethernet.
    pub lid: u16,
}

/// The address and rkey with which a READ or WRITE refers to the other end's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteAddress {
    pub address: u64,
    pub key: u32,
}

impl RemoteAddress {
    /// Returns the address advanced by `bytes`, or `None` on overflow.
    pub fn offset_by(self, bytes: u64) -> Option<Self> {
        Some(Self {
            address: self.address.checked_add(bytes)?,
            ..self
        })
    }
}

/// The access that the peer has to exposed local memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerAccess {
    /// No access: only this end posts operations.
    None,
    /// The peer may WRITE to exposed memory. The queue pair has its own protection domain. This end
    /// can post receives, but not READs or WRITEs.
    WriteOnly,
    /// The peer may READ and WRITE exposed memory. Use this only for trusted peers.
    ReadWrite,
}

/// An incoming WRITE with immediate data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceivedImmediate {
    /// The immediate data.
    pub value: u32,
    /// Number of bytes written.
    pub bytes: u32,
}

/// Failure to create or connect a queue pair, or to expose memory.
#[derive(Debug, Error)]
pub enum ForeignError {
    /// The device is out of resources.
    #[error("the RDMA device is out of resources: {0}")]
    Device(io::Error),
    /// Connecting to the peer's queue pair failed.
    #[error("failed to connect to the peer's queue pair: {0}")]
    Peer(io::Error),
    /// The device does not support this kind of queue pair, or no device that supports it can reach
    /// the peer.
    #[error("{0}")]
    NotSupported(String),
    /// The queue pair is already connected, or has failed.
    #[error("the RDMA queue pair is already connected or has failed")]
    State,
    /// The memory belongs to another domain.
    #[error("the memory is registered with another RDMA protection domain")]
    OtherDomain,
}

impl ForeignError {
    /// Whether the same call can succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Device(_))
    }
}
