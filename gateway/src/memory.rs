//! Allocates RDMA-registered memory to requests, fairly and without deadlock.
//!
//! **No request waits for memory while holding some**, except the request at the head of the queue,
//! which holds the allocation lock. Every other request that holds memory can therefore finish and
//! release it. Waiting requests are served round-robin by user ([`turns`]). Optional allocations,
//! such as read-ahead, never wait, and take only memory that is free
//! ([`MemoryAllocator::try_take`]).
//!
//! A *reader* is a GET request. If its client pauses while other requests need memory, the data
//! that it has read ahead is evicted ([`ReadaheadPool`]).
//!
//! Pool memory is *lent* when it is handed to a client connection without being copied, to be
//! sent or filled. The total amount that is lent is limited.
//!
//! A *record* is a shard with its header. When a shard write is redirected to another disk, the
//! shard must be copied into a new record with a different header. The writing request already
//! holds a whole stripe, so it must not wait for pool memory. It can use a *spare* instead, which
//! is a record buffer that was reserved at startup.

pub(crate) mod buffer_pool;
pub(crate) mod readahead_pool;
mod turns;

pub(crate) use turns::UserFlow;

use buffer_pool::BufferPool;
use bytes::Bytes;
use parking_lot::Mutex;
use readahead_pool::ReadaheadPool;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tenfour_encryption::PACKAGE_PLAINTEXT_BYTES;
use tenfour_rdma::{Buffer, Frozen, Pool, SharedMemory};
use tenfour_types::invariant;
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::record::RECORD_BYTES_MAX;
use tokio::time::{sleep, timeout};
use turns::FairLock;

/// Maximum number of spares. Their total size is also limited to 1/`SPARES_POOL_DIVISOR` of the
/// pool.
const SPARES_MAX: usize = 12;
const SPARES_POOL_DIVISOR: usize = 8;
/// At most this fraction (1/N) of the pool may be lent to client connections, which can hold the
/// memory indefinitely.
const LENT_POOL_DIVISOR: usize = 4;
/// Number of packages that are decrypted as one batch. A package is the unit of encryption, and
/// this many add up to the size of one shard. Smaller batches are used when client connections hold
/// too much memory.
///
/// Large batches save CPU, because each batch costs one socket write and one wakeup of the client.
/// With batches a quarter of this size, a GET uses 20% more CPU.
pub(crate) const DECRYPT_BATCH_PACKAGES: usize = 16;
/// Interval at which a waiting request tries to reclaim memory from slow clients.
const RECLAIM_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Polling interval while no spare is free.
const SPARE_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) struct MemoryAllocator {
    pool: Pool,
    /// Lets the connections of RDMA clients use the pool.
    shared_pool: SharedMemory,
    allocation_lock: FairLock,
    acquire_timeout: Duration,
    readahead_pool: Arc<ReadaheadPool>,
    lent_bytes: Arc<AtomicUsize>,
    spares: Mutex<SpareBuffers>,
    /// Buffers in ordinary (not RDMA-registered) memory. Each holds the plaintext of one package
    /// before encryption.
    pub(crate) encrypt_buffers: BufferPool,
    /// Buffers for [`DECRYPT_BATCH_PACKAGES`] decrypted packages each.
    pub(crate) decrypt_buffers: BufferPool,
    /// Buffers for one reconstructed shard each.
    pub(crate) rebuild_buffers: BufferPool,
}

#[derive(Default)]
struct SpareBuffers {
    free_buffers: Vec<Buffer>,
    /// Spares that have been released, but that a network operation may still be reading.
    in_flight_buffers: Vec<Frozen>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("timed out waiting for free memory in the gateway's pool")]
pub(crate) struct MemoryExhausted;

impl MemoryAllocator {
    pub(crate) fn new(pool: Pool, acquire_timeout: Duration) -> Self {
        let spare_count =
            (pool.capacity_bytes() / SPARES_POOL_DIVISOR / RECORD_BYTES_MAX).clamp(1, SPARES_MAX);
        let free_buffers = (0..spare_count)
            .filter_map(|_| pool.try_lease(RECORD_BYTES_MAX))
            .collect();
        let spares = Mutex::new(SpareBuffers {
            free_buffers,
            in_flight_buffers: Vec::new(),
        });
        let (readahead_pool, lent_bytes) = Default::default();
        let [encrypt_buffers, decrypt_buffers] = [1, DECRYPT_BATCH_PACKAGES]
            .map(|package_count| BufferPool::new(package_count * PACKAGE_PLAINTEXT_BYTES));
        let allocation_lock = FairLock::new();
        Self {
            shared_pool: pool.share(),
            pool,
            allocation_lock,
            acquire_timeout,
            readahead_pool,
            lent_bytes,
            spares,
            encrypt_buffers,
            decrypt_buffers,
            rebuild_buffers: BufferPool::new(SHARD_BYTES_MAX),
        }
    }

    /// Like `take_for_user`, but for the gateway's own work and for work that serves several users.
    pub(crate) async fn take_for_gateway(
        &self,
        buffer_lengths: &[usize],
    ) -> Result<Vec<Buffer>, MemoryExhausted> {
        self.take_for_user(UserFlow::default(), buffer_lengths)
            .await
    }

    /// Waits for one buffer of each length. `user_flow` identifies the user for fair queueing.
    ///
    /// To avoid deadlock, the caller must hold no other pool memory. The one exception is
    /// read-ahead memory that [`MemoryAllocator::has_headroom_for`] allowed.
    pub(crate) async fn take_for_user(
        &self,
        user_flow: UserFlow,
        buffer_lengths: &[usize],
    ) -> Result<Vec<Buffer>, MemoryExhausted> {
        if let Some(buffers) = self.try_take(buffer_lengths) {
            return Ok(buffers);
        }
        let allocation_future = async {
            let total_bytes = buffer_lengths.iter().sum();
            let _turn = self.allocation_lock.lock(user_flow, total_bytes).await;
            self.evict_until_free(total_bytes);
            let mut buffers = Vec::with_capacity(buffer_lengths.len());
            for length in buffer_lengths {
                buffers.push(self.allocate_buffer(*length).await?);
            }
            Ok(buffers)
        };
        timeout(self.acquire_timeout, allocation_future)
            .await
            .map_err(|_| MemoryExhausted)?
    }

    async fn allocate_buffer(&self, bytes: usize) -> Result<Buffer, MemoryExhausted> {
        let mut buffer_future = pin!(self.pool.lease(bytes));
        loop {
            match timeout(RECLAIM_POLL_INTERVAL, buffer_future.as_mut()).await {
                Ok(buffer_result) => return buffer_result.map_err(|_| MemoryExhausted),
                Err(_) => {
                    // Evict at least one reader's buffer even if enough memory is free in total,
                    // since that memory may be fragmented.
                    self.readahead_pool.evict_oldest();
                    self.evict_until_free(bytes);
                }
            }
        }
    }

    /// Evicts the buffers of slow readers until `bytes` are free. An evicted buffer counts as free
    /// even if a node is still writing to it.
    fn evict_until_free(&self, bytes: usize) {
        let mut free_bytes = self.pool.free_bytes();
        while free_bytes < bytes
            && let Some(reclaimed_bytes) = self.readahead_pool.evict_oldest()
        {
            free_bytes += reclaimed_bytes;
        }
    }

    /// Returns the pool that holds the readers' buffered data while they wait for their clients.
    pub(crate) fn readahead_pool(&self) -> &Arc<ReadaheadPool> {
        &self.readahead_pool
    }

    /// Returns whether `bytes` more can be lent to client connections.
    pub(crate) fn can_lend(&self, bytes: usize) -> bool {
        self.lent_bytes.load(Ordering::Relaxed) + bytes
            <= self.pool.capacity_bytes() / LENT_POOL_DIVISOR
    }

    /// Lends `data` to a client connection, and counts its length as lent until the returned
    /// buffer is dropped. Returns `None` if that would exceed the lending limit.
    pub(crate) fn try_lend(&self, data: &Bytes) -> Option<Bytes> {
        Some(Bytes::from_owner(LentBytes {
            _loan: self.try_start_loan(data.len())?,
            data: data.clone(),
        }))
    }

    /// Like `try_lend`, for a part of a pool buffer that a client connection will fill. The loan is
    /// counted with `whole_buffer_bytes`, because the part keeps the whole buffer allocated.
    pub(crate) fn try_lend_part(&self, part: Buffer, whole_buffer_bytes: usize) -> Option<Buffer> {
        let loan = self.try_start_loan(whole_buffer_bytes)?;
        self.shared_pool.lend(part, loan)
    }

    fn try_start_loan(&self, bytes: usize) -> Option<Loan> {
        let previously_lent_bytes = self.lent_bytes.fetch_add(bytes, Ordering::Relaxed);
        let loan = Loan {
            bytes,
            total_lent_bytes: self.lent_bytes.clone(),
        };
        (previously_lent_bytes + bytes <= self.pool.capacity_bytes() / LENT_POOL_DIVISOR)
            .then_some(loan)
    }

    /// Takes one buffer of each length without waiting. Returns `None` if memory is short or other
    /// requests are waiting for it.
    pub(crate) fn try_take(&self, buffer_lengths: &[usize]) -> Option<Vec<Buffer>> {
        buffer_lengths
            .iter()
            .map(|length| self.pool.try_lease(*length))
            .collect()
    }

    /// Tries to free more than half of the pool by evicting the buffers of paused readers. Returns
    /// whether it succeeded. With that much memory free, read-ahead cannot starve other requests.
    pub(crate) fn try_free_half_of_pool(&self) -> bool {
        let half_capacity = self.pool.capacity_bytes() / 2;
        self.evict_until_free(half_capacity + 1);
        self.pool.free_bytes() > half_capacity
    }

    /// Returns whether more than half of the pool would still be free after taking `bytes`.
    ///
    /// A reader may keep memory that passed this check while it waits for more. Such memory adds up
    /// to less than half of the pool, so it cannot block the request at the head of the queue.
    pub(crate) fn has_headroom_for(&self, bytes: usize) -> bool {
        self.pool.free_bytes().saturating_sub(bytes) > self.pool.capacity_bytes() / 2
    }

    /// How long an upload from a slow client may hold memory while other requests wait for it. The
    /// period is shorter than `acquire_timeout`, so that the waiting requests do not time out.
    pub(crate) fn slow_client_grace_period(&self) -> Duration {
        self.acquire_timeout / 3
    }

    pub(crate) fn pool(&self) -> &Pool {
        &self.pool
    }

    pub(crate) fn free_bytes(&self) -> usize {
        self.pool.free_bytes()
    }

    /// Returns a buffer for one record. Prefers pool memory and falls back to a spare. Waits if
    /// neither is available.
    pub(crate) async fn acquire_record_buffer(&self, bytes: usize) -> RecordBuffer<'_> {
        loop {
            if let Some(buffer) = self.pool.try_lease(bytes) {
                return RecordBuffer {
                    return_spare_to: None,
                    buffer: Some(buffer),
                };
            }
            if let Some(buffer) = self.spares.lock().take_free() {
                return RecordBuffer {
                    return_spare_to: Some(self),
                    buffer: Some(buffer),
                };
            }
            sleep(SPARE_POLL_INTERVAL).await;
        }
    }
}

/// Data that is lent to a client connection.
struct LentBytes {
    data: Bytes,
    _loan: Loan,
}

impl AsRef<[u8]> for LentBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Counts toward `total_lent_bytes` until dropped.
struct Loan {
    bytes: usize,
    total_lent_bytes: Arc<AtomicUsize>,
}

impl Drop for Loan {
    fn drop(&mut self) {
        let previously_lent_bytes = self
            .total_lent_bytes
            .fetch_sub(self.bytes, Ordering::Relaxed);
        invariant!(
            previously_lent_bytes >= self.bytes,
            "returned bytes must have been counted as lent"
        );
    }
}

/// A writable buffer for one record.
pub(crate) struct RecordBuffer<'a> {
    /// The allocator that takes the buffer back, if the buffer is a spare. `None` for a pool
    /// buffer.
    return_spare_to: Option<&'a MemoryAllocator>,
    buffer: Option<Buffer>,
}

impl<'a> RecordBuffer<'a> {
    pub(crate) fn as_mut_slice(&mut self) -> &mut [u8] {
        self.buffer.as_deref_mut().unwrap_or_default()
    }

    /// Makes the buffer read-only. Returns a guard that keeps the buffer allocated, and a slice of
    /// the first `len` bytes. Returns `None` if the buffer is shorter than `len`.
    pub(crate) fn freeze(mut self, len: usize) -> Option<(RecordBufferGuard<'a>, Frozen)> {
        let frozen_buffer = self.buffer.take()?.freeze();
        let record = frozen_buffer.slice(0..len);
        let guard = RecordBufferGuard {
            owner: self.return_spare_to,
            buffer: Some(frozen_buffer),
        };
        Some((guard, record?))
    }
}

impl Drop for RecordBuffer<'_> {
    fn drop(&mut self) {
        if let (Some(allocator), Some(buffer)) = (self.return_spare_to, self.buffer.take()) {
            allocator.spares.lock().free_buffers.push(buffer);
        }
    }
}

/// Keeps a read-only record allocated while network operations read it. If the buffer is a spare,
/// it becomes free once this guard is dropped and the last operation has finished.
pub(crate) struct RecordBufferGuard<'a> {
    owner: Option<&'a MemoryAllocator>,
    buffer: Option<Frozen>,
}

impl Drop for RecordBufferGuard<'_> {
    fn drop(&mut self) {
        if let (Some(allocator), Some(frozen_buffer)) = (self.owner, self.buffer.take()) {
            allocator
                .spares
                .lock()
                .in_flight_buffers
                .push(frozen_buffer);
        }
    }
}

impl SpareBuffers {
    fn take_free(&mut self) -> Option<Buffer> {
        for spare in std::mem::take(&mut self.in_flight_buffers) {
            match spare.try_unfreeze() {
                Ok(buffer) => self.free_buffers.push(buffer),
                Err(spare) => self.in_flight_buffers.push(spare),
            }
        }
        self.free_buffers.pop()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use tenfour_rdma::{ClusterKey, Domain, DomainConfig, Provider};

    fn test_allocator(bytes: usize) -> MemoryAllocator {
        let config = DomainConfig::new(Provider::Shm, "memory-test", ClusterKey::generate(), bytes);
        MemoryAllocator::new(
            Domain::open(config).unwrap().pool().clone(),
            Duration::from_millis(500),
        )
    }

    #[tokio::test]
    async fn allocation_is_atomic_and_fifo() {
        let allocator = test_allocator(16 << 20);
        let spare_bytes = allocator.pool.capacity_bytes() - allocator.pool.free_bytes();
        let large_bytes = 12 << 20;
        assert!(spare_bytes < 3 << 20);
        let held_buffers = allocator.take_for_gateway(&[large_bytes]).await.unwrap();
        assert!(allocator.try_take(&[1 << 20, 1 << 20, 1 << 20]).is_none());
        assert_eq!(
            allocator.pool.free_bytes(),
            (16 << 20) - spare_bytes - large_bytes,
            "a failed allocation should keep no memory"
        );
        let mut first_request = pin!(allocator.take_for_gateway(&[8 << 20, 1 << 20]));
        let mut second_request = pin!(allocator.take_for_gateway(&[1 << 20]));
        assert!(first_request.as_mut().now_or_never().is_none());
        assert!(
            second_request.as_mut().now_or_never().is_none(),
            "a later request should wait even though it fits"
        );
        drop(held_buffers);
        assert!(
            second_request.as_mut().now_or_never().is_none(),
            "the first request should be served first"
        );
        let first_buffers = first_request.await.unwrap();
        assert_eq!(first_buffers.len(), 2);
        assert_eq!(second_request.await.unwrap().len(), 1);
        assert_eq!(
            allocator.take_for_gateway(&[8 << 20]).await.err(),
            Some(MemoryExhausted)
        );
    }

    #[tokio::test]
    async fn memory_lent_to_clients_is_bounded() {
        let allocator = test_allocator(16 << 20);
        let chunk = Bytes::from(vec![7; 1 << 20]);
        let mut lent_chunks: Vec<_> = std::iter::from_fn(|| allocator.try_lend(&chunk)).collect();
        assert_eq!(lent_chunks.len(), 4);
        assert_eq!(lent_chunks.pop().unwrap(), chunk);
        assert!(allocator.try_lend(&chunk).is_some());
    }

    #[tokio::test]
    async fn spare_returns_when_last_slice_is_dropped() {
        let allocator = test_allocator(16 << 20);
        let rest_of_pool = allocator
            .take_for_gateway(&[12 << 20, allocator.pool.free_bytes() - (12 << 20)])
            .await
            .unwrap();
        drop(allocator.acquire_record_buffer(100).await);
        let (guard, slice) = allocator
            .acquire_record_buffer(100)
            .await
            .freeze(10)
            .unwrap();
        drop(guard);
        assert!(
            timeout(
                Duration::from_millis(30),
                allocator.acquire_record_buffer(100)
            )
            .await
            .is_err()
        );
        drop(slice);
        let mut spare = timeout(Duration::from_secs(1), allocator.acquire_record_buffer(100))
            .await
            .unwrap();
        assert_eq!(spare.as_mut_slice().len(), RECORD_BYTES_MAX);
        drop(rest_of_pool);
        assert_eq!(
            allocator
                .acquire_record_buffer(100)
                .await
                .as_mut_slice()
                .len(),
            100,
            "the pool should be preferred over spares"
        );
    }
}
