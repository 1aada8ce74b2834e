//! Transfers with caller-owned memory, such as a training job's, instead of the client's buffers.
//!
//! Over `verbs`, the gateway's device reads and writes the memory in place, with no CPU copy. Over
//! `tcp`, and for GETs over `shm` and HTTP, data is copied once, directly between the memory and
//! the transport. Over `shm` the gateway cannot read the memory, so a PUT is staged through a
//! client buffer in chunks. PUTs and GETs are also staged when the device cannot register the
//! memory. Small objects are written to a slot, a buffer that the gateway grants in advance.
//!
//! Invariant: however a call ends, the memory is held until nothing can access it: by a grant (the
//! gateway's remote access right) until the gateway has responded or the connection is dead
//! (`link`), and by the fabric until its device has released the memory
//! (`tenfour_rdma::HostRegion`). Dropping a future or interrupting a thread abandons only the
//! response.

use super::config::GetOptions;
use super::error::{Failure, unexpected_response};
use super::link::Link;
use super::ranged_read::PinnedVersion;
use super::results::{Got, Served};
use super::{Client, Inner};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tenfour_rdma::{Buffer, Frozen, HostMemory, HostRegion};

/// A boxed GET future.
type GetFuture<'a> =
    Pin<Box<dyn Future<Output = (Option<Buffer>, Result<Got, Failure>)> + Send + 'a>>;

/// Chunk size in bytes for reads into memory that the device could not register.
const CHUNK_BYTES: usize = 512 << 10;
/// The zero-copy transport.
const DEVICE_TRANSPORT: &str = "verbs";

/// Counters of transfers with caller-owned memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HostMemoryCounters {
    /// Transfers that an RDMA device made in place, with no CPU copy.
    pub zero_copy_transfers: u64,
    /// Bytes granted for those transfers.
    pub zero_copy_bytes: u64,
    /// Bytes that were copied once.
    pub copied_bytes: u64,
    /// Number of memory registrations with a device.
    pub registrations: u64,
    /// Bytes of caller memory that the client currently holds.
    pub held_bytes: u64,
}

impl Client {
    /// Makes caller-owned memory usable in this client's calls, through buffers created from the
    /// returned region. The memory is registered with a device on first use, and stays registered
    /// while the region lives, so keep the region for memory that is reused.
    pub fn adopt(&self, memory: impl HostMemory) -> HostRegion {
        self.inner.domain.pool().adopt(memory)
    }

    /// Adopts exclusively owned bytes, and returns them directly as a buffer.
    pub fn adopt_bytes(&self, bytes: Box<[u8]>) -> Buffer {
        self.inner.domain.pool().adopt_bytes(bytes)
    }

    /// Returns the counters of transfers with caller-owned memory.
    pub fn host_memory_counters(&self) -> HostMemoryCounters {
        let fabric_counters = self.inner.domain.pool().host_counters();
        HostMemoryCounters {
            zero_copy_transfers: fabric_counters.device_transfers,
            zero_copy_bytes: fabric_counters.device_bytes,
            copied_bytes: self.inner.copied_bytes.load(Ordering::Relaxed),
            registrations: fabric_counters.registrations,
            held_bytes: fabric_counters.held_bytes,
        }
    }

    /// Counts the bytes of a call with caller-owned memory as copied, unless its transport is
    /// zero-copy.
    pub(super) fn record_transfer(
        &self,
        is_caller_memory: bool,
        transport_info: &Served,
        bytes: usize,
    ) {
        if is_caller_memory && transport_info.carrier != DEVICE_TRANSPORT {
            self.inner.record_copy(bytes);
        }
    }

    /// Returns `source` if this connection can send it, or else a copy in a client buffer.
    pub(super) async fn ensure_sendable(
        &self,
        link: &Link,
        source: Frozen,
    ) -> Result<Frozen, Failure> {
        if link.core.connection.can_send(&source) {
            return Ok(source);
        }
        let mut buffer = self.buffer(source.len()).await?;
        buffer.copy_from_slice(&source);
        if link.is_device() {
            self.inner.record_copy(source.len());
        }
        Ok(buffer.freeze())
    }

    /// Fallback for memory that the device could not register: reads chunks into a client buffer,
    /// and copies them. Boxed, because it is recursive.
    pub(super) fn get_by_copy<'a>(
        &'a self,
        link: &'a Arc<Link>,
        bucket_and_key: (&'a str, &'a str),
        (mut destination, range): (Buffer, Range<usize>),
        options: &'a GetOptions,
    ) -> GetFuture<'a> {
        Box::pin(async move {
            let result = self
                .copy_chunks(
                    link,
                    bucket_and_key,
                    destination.get_mut(range).unwrap_or_default(),
                    options,
                )
                .await;
            (Some(destination), result)
        })
    }

    async fn copy_chunks(
        &self,
        link: &Arc<Link>,
        (bucket, key): (&str, &str),
        destination: &mut [u8],
        options: &GetOptions,
    ) -> Result<Got, Failure> {
        let version =
            PinnedVersion::pin_current(self, link, (bucket, key), options, destination.len())
                .await?;
        for chunk in version.chunks(CHUNK_BYTES.min(self.inner.domain.pool().capacity_bytes())) {
            let buffer = self.buffer(chunk.len()).await?;
            let options = version.chunk_options(&chunk);
            let (buffer, result) = self
                .get_over_rdma(link, bucket, key, buffer, &options)
                .await;
            version.check_chunk(&chunk, result)?;
            let chunk_destination = destination.get_mut(chunk).ok_or_else(unexpected_response)?;
            chunk_destination.copy_from_slice(&buffer.ok_or_else(unexpected_response)?);
        }
        let result = version.into_result();
        self.inner.record_copy(result.bytes);
        Ok(result)
    }
}

impl Inner {
    /// Counts bytes copied to or from caller memory.
    pub(super) fn record_copy(&self, bytes: usize) {
        self.copied_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

impl Link {
    /// Returns whether the connection uses an RDMA device. For other transports,
    /// [`Client::record_transfer`] counts the copies.
    pub(super) fn is_device(&self) -> bool {
        self.transport_name() == DEVICE_TRANSPORT
    }
}
