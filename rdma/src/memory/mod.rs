//! Memory that is registered for RDMA. A [`Pool`] is one memory mapping, which is divided into
//! buffers. There are two buffer types. A [`Buffer`] is exclusively owned and writable, and a
//! [`Frozen`] is shared and immutable. Externally owned memory ([`host`]) uses the same two types,
//! and so does memory that all domains of the process share ([`shared`]).
//!
//! Memory returns to its pool when its last owner drops it. An RDMA operation that has been posted
//! counts as an owner. So does a grant, which permits a peer to access the memory. This module
//! knows nothing about peers.
//!
//! Invariant: at any time, each byte of the mapping belongs to at most one `Buffer`, or to the
//! `Frozen`s made from that buffer.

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
pub(crate) mod release;
mod shared;

pub(crate) use buffer::Keepalive;
pub use buffer::{Buffer, Frozen};
pub use counters::AdoptedMemoryStats;
pub use device::{DeviceMemory, DeviceRegion};
pub use export::{Export, ExportBuffer};
pub(crate) use host::AdoptedMemory;
pub(crate) use host::DmaBuf;
pub use host::HostMemory;
pub(crate) use mapping::{REQUIRED_SEALS, SealedMapping};
pub use pages::LeaseError;
pub use parts::BufferParts;
pub use pool::Pool;
pub use region::HostRegion;
pub use shared::{SharedBox, SharedMemory};

/// The page size. Buffers are aligned to it, which direct I/O also requires.
pub(crate) const PAGE_BYTES: usize = 4096;
