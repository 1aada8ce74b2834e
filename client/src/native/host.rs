//! Transfers that use caller-owned memory, such as a training job's arrays, instead of buffers from
//! the client's pool. Whether the CPU copies the data depends on the transport:
//!
//! - Over `verbs`, the gateway's RDMA device reads and writes the memory in place, with no CPU
//!   copy. If the memory cannot be registered, PUTs and GETs are copied through a pool buffer.
//! - Over `tcp`, data is copied once, directly between the memory and the transport.
//! - GETs over `shm` and HTTP are also copied once.
//! - Over `shm`, the gateway cannot read the memory, so a PUT is copied through a pool buffer in
//!   chunks.
//!
//! A small PUT is an exception. The client writes its data into a gateway buffer to which it
//! already has write access.
//!
//! Invariant: however a call ends, the memory stays alive until nothing can access it. Two owners
//! ensure this:
//!
//! - A grant, which is the gateway's right to access the memory, holds it until the gateway has
//!   responded or the connection is dead (see `link`).
//! - The transport holds it until the RDMA device has released it (see `tenfour_rdma::HostRegion`).
//!
//! Dropping a future or interrupting a thread only abandons the response.

use super::config::GetOptions;
use super::error::{AttemptFailure, unexpected_response};
use super::link::Link;
use super::ranged_read::SplitRead;
use super::results::{Got, Served};
use super::{Client, ClientInner};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tenfour_rdma::{Buffer, Frozen, HostMemory, HostRegion};

/// A boxed GET future.
type BoxedGetFuture<'a> =
    Pin<Box<dyn Future<Output = (Option<Buffer>, Result<Got, AttemptFailure>)> + Send + 'a>>;

/// Chunk size in bytes for reads into memory that the RDMA device could not register.
const STAGED_READ_CHUNK_BYTES: usize = 512 << 10;
/// The only transport that transfers caller-owned memory without a CPU copy.
const ZERO_COPY_TRANSPORT: &str = "verbs";

/// Statistics on transfers to and from caller-owned memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HostMemoryCounters {
    /// Transfers that an RDMA device made in place, with no CPU copy.
    pub zero_copy_transfers: u64,
    /// Total bytes that the gateway was granted access to in zero-copy transfers.
    pub zero_copy_bytes: u64,
    /// Bytes that the CPU copied to or from caller-owned memory.
    pub copied_bytes: u64,
    /// Number of times that caller-owned memory was registered with an RDMA device.
    pub registrations: u64,
    /// Bytes of caller-owned memory that the client currently keeps alive.
    pub held_bytes: u64,
}

impl Client {
    /// Wraps caller-owned memory in a region, from which buffers for this client's calls can be
    /// created. The memory is registered with an RDMA device on first use, and stays registered
    /// while the region lives. If you reuse the memory, keep the region, so that the memory is
    /// registered only once.
    pub fn adopt(&self, memory: impl HostMemory) -> HostRegion {
        self.inner.domain.pool().adopt(memory)
    }

    /// Takes ownership of `bytes`, and returns them as a buffer without copying.
    pub fn adopt_bytes(&self, bytes: Box<[u8]>) -> Buffer {
        self.inner.domain.pool().adopt_bytes(bytes)
    }

    /// Returns the counters of transfers with caller-owned memory.
    pub fn host_memory_counters(&self) -> HostMemoryCounters {
        let pool_counters = self.inner.domain.pool().adopted_memory_stats();
        HostMemoryCounters {
            zero_copy_transfers: pool_counters.device_transfers,
            zero_copy_bytes: pool_counters.device_bytes,
            copied_bytes: self.inner.copied_bytes.load(Ordering::Relaxed),
            registrations: pool_counters.registrations,
            held_bytes: pool_counters.adopted_bytes,
        }
    }

    /// Adds a call's bytes to `copied_bytes`, if the call used caller-owned memory over a transport
    /// that copies.
    pub(super) fn record_transfer_if_copied(
        &self,
        is_caller_memory: bool,
        transport_info: &Served,
        byte_count: usize,
    ) {
        if is_caller_memory && transport_info.carrier != ZERO_COPY_TRANSPORT {
            self.inner.record_copy(byte_count);
        }
    }

    /// Returns `source` if this connection can send it in place, or else a copy of it in a buffer
    /// from the client's pool.
    pub(super) async fn copy_unless_sendable(
        &self,
        link: &Link,
        source: Frozen,
    ) -> Result<Frozen, AttemptFailure> {
        if link.core.connection.can_send_in_place(&source) {
            return Ok(source);
        }
        let mut buffer = self.buffer(source.len()).await?;
        buffer.copy_from_slice(&source);
        if link.uses_rdma_device() {
            self.inner.record_copy(source.len());
        }
        Ok(buffer.freeze())
    }

    /// Reads an object into memory that the RDMA device could not register, by reading chunks into
    /// a pool buffer and copying them. The future is boxed because this function and
    /// `get_over_rdma` call each other.
    pub(super) fn get_via_pool_buffer<'a>(
        &'a self,
        link: &'a Arc<Link>,
        bucket_and_key: (&'a str, &'a str),
        mut destination: Buffer,
        destination_range: Range<usize>,
        options: &'a GetOptions,
    ) -> BoxedGetFuture<'a> {
        Box::pin(async move {
            let result = self
                .read_chunks_via_pool_buffer(
                    link,
                    bucket_and_key,
                    destination.get_mut(destination_range).unwrap_or_default(),
                    options,
                )
                .await;
            (Some(destination), result)
        })
    }

    async fn read_chunks_via_pool_buffer(
        &self,
        link: &Arc<Link>,
        (bucket, key): (&str, &str),
        destination: &mut [u8],
        options: &GetOptions,
    ) -> Result<Got, AttemptFailure> {
        let split_read =
            SplitRead::start_with_head(self, link, (bucket, key), options, destination.len())
                .await?;
        let (bucket, key) = split_read.source((bucket, key));
        for chunk_range in split_read
            .chunk_ranges(STAGED_READ_CHUNK_BYTES.min(self.inner.domain.pool().capacity_bytes()))
        {
            let staging_buffer = self.buffer(chunk_range.len()).await?;
            let chunk_options = split_read.chunk_options(&chunk_range);
            let (staging_buffer, result) = self
                .get_over_rdma(link, bucket, key, staging_buffer, &chunk_options)
                .await;
            split_read.check_chunk(&chunk_range, result)?;
            let chunk_destination = destination
                .get_mut(chunk_range)
                .ok_or_else(unexpected_response)?;
            chunk_destination.copy_from_slice(&staging_buffer.ok_or_else(unexpected_response)?);
        }
        let read_output = split_read.into_result();
        self.inner.record_copy(read_output.bytes);
        Ok(read_output)
    }
}

impl ClientInner {
    /// Counts bytes copied to or from caller memory.
    pub(super) fn record_copy(&self, bytes: usize) {
        self.copied_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

impl Link {
    /// Returns whether the connection uses an RDMA device.
    pub(super) fn uses_rdma_device(&self) -> bool {
        self.transport_name() == ZERO_COPY_TRANSPORT
    }
}
