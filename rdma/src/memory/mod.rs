//! Memory that is registered for RDMA. A [`Pool`] is one mapping, which is divided into buffers.
//! The type of a buffer controls access to it. A [`Buffer`] is exclusively owned and writable, and
//! a [`Frozen`] is shared and immutable. Externally owned memory ([`host`]) uses the same two
//! types.
//!
//! Memory returns to its pool when its last owner drops it. Posted operations count as owners. So
//! do grants, which permit a peer to access the memory. This module knows nothing about peers.
//!
//! Invariant: at any time, each byte of the mapping belongs to at most one `Buffer`, or to the
//! `Frozen`s made from it.

mod allocator;
mod buffer;
mod counters;
mod device;
mod export;
mod host;
mod mapping;
mod pages;
mod partitions;
mod parts;
mod pool;
mod region;

pub(crate) use buffer::Keepalive;
pub use buffer::{Buffer, Frozen};
pub use counters::AdoptedMemoryStats;
pub use device::{DeviceMemory, DeviceRegion};
pub use export::{Export, ExportBuffer};
pub(crate) use host::AdoptedMemory;
#[cfg(feature = "verbs")]
pub(crate) use host::DmaBuf;
pub use host::HostMemory;
pub(crate) use mapping::{REQUIRED_SEALS, SealedMapping};
pub use pages::LeaseError;
pub use parts::BufferParts;
pub use pool::Pool;
pub use region::HostRegion;

/// The page size. Buffers are aligned to it, which direct I/O also requires.
pub(crate) const PAGE_BYTES: usize = 4096;
