//! Queue pairs that are connected manually, to clients that do not speak the protocol of the fabric: queue pair numbers, GIDs and packet
//! sequence numbers are exchanged by other means (S3 over RDMA by HTTP headers), without connection management and without the fabric's
//! handshake.
//!
//! Such a domain has a protection domain and a pool of its own: no foreign end shares anything with the cluster's connections. It
//! permits nothing by itself: reads and writes are *posted here*, into the other end's memory. Memory of ours is opened to one other
//! end only ([`ForeignPair::expose_to_write`](crate::ForeignPair::expose_to_write), [`ForeignPair::expose_to_read`](crate::ForeignPair::expose_to_read)), exactly as long as the value lives; a queue pair that is made for
//! that has a protection domain to itself, so that its key opens nothing to anybody else.
//!
//! An end that has a dynamically connected (DC) target is reached without any exchange ([`ForeignDomain::reach`](crate::ForeignDomain::reach)), from devices that
//! have such queue pairs.
//!
//! What it does not do on purpose: prove who the other end is (whoever agreed on the numbers did), flow control, messages, retries.
//!
//! Invariant: memory is the operation's until the device can no longer touch it; dropping a future stops a wait, never a transfer. Only a WRITE
//! that is still being posted then ends its queue pair: nobody could tell when it has landed.
//!
//! Every build has these names; without the feature `verbs`, [`ForeignDomain::open`](crate::ForeignDomain::open) says that there is no such thing.

#[cfg(not(feature = "verbs"))]
pub(crate) mod absent;

use crate::Tunables;
use std::io;
use std::net::IpAddr;
use thiserror::Error;

/// How to open a [`ForeignDomain`](crate::ForeignDomain).
#[derive(Debug, Clone)]
pub struct ForeignConfig {
    /// For log lines and the name of the memory in `/proc`.
    pub name: String,
    /// Registered memory, bytes, rounded up to 4 KiB; all of it is resident.
    pub pool_bytes: usize,
    /// The address that others reach the device by; without one, the first device and its first address that serve.
    pub address: Option<IpAddr>,
    /// Times; `operation_timeout` is that of each operation.
    pub tunables: Tunables,
}

/// One end of a connection, as the other has to know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PairAddress {
    /// The queue pair's number: 24 bits.
    pub number: u32,
    /// The GID of its port; all zeros stand for this end's own.
    pub gid: [u8; 16],
    /// The first packet sequence number that it sends: 24 bits.
    pub psn: u32,
    /// Its device's port.
    pub port: u8,
    /// The port's local identifier; zero on Ethernet.
    pub lid: u16,
}

/// A dynamically connected (DC) target of another end: a device that has such queue pairs reaches it by what stands here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DynamicTarget {
    /// Its number: 24 bits.
    pub number: u32,
    /// The key that it admits by.
    pub key: u64,
    /// The GID of its port, if that has one.
    pub gid: Option<[u8; 16]>,
    /// The port's local identifier; zero on Ethernet.
    pub lid: u16,
}

/// Where memory begins, as the other end of a queue pair addresses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteAddress {
    /// Where it begins.
    pub address: u64,
    /// Its key.
    pub key: u32,
}

impl RemoteAddress {
    /// So many bytes further on; `None` beyond the address space.
    pub fn after(self, bytes: u64) -> Option<Self> {
        Some(Self { address: self.address.checked_add(bytes)?, ..self })
    }
}

/// What the other end may do with memory of ours that is exposed to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admits {
    /// Nothing: only this end posts.
    None,
    /// Write to what is exposed; the queue pair has a protection domain of its own, in which nothing can be posted but receives.
    WriteOnly,
    /// Read and write what is exposed: for an end that trusts the other.
    ReadWrite,
}

/// A WRITE of the other end with immediate data has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arrival {
    /// The immediate data.
    pub value: u32,
    /// How many bytes that WRITE has placed.
    pub bytes: u32,
}

/// Why there is no queue pair, no connection, or no exposed memory.
#[derive(Debug, Error)]
pub enum ForeignError {
    /// The device gives no more.
    #[error("the RDMA device is out of resources: {0}")]
    Device(io::Error),
    /// The other end cannot be connected to.
    #[error("failed to connect to the peer's queue pair: {0}")]
    Peer(io::Error),
    /// The device has no such queue pairs, or none that lead there, as one line says.
    #[error("{0}")]
    NotSupported(String),
    /// This end is connected already, or broken.
    #[error("the queue pair is already connected or has failed")]
    State,
    /// The memory is of another domain.
    #[error("the memory belongs to another domain")]
    OtherDomain,
}

impl ForeignError {
    /// Whether the same call can succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Device(_))
    }
}
