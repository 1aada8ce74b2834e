//! A region of RDMA-registered memory, from which buffers are allocated (*leased*). Requests that
//! must wait are served in FIFO order ([`super::pages`]).

use super::PAGE_BYTES;
use super::buffer::{Buffer, Frozen};
use super::mapping::SealedMapping;
use super::pages::{LeaseError, PagePool};
use super::partitions::NumaPartition;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// A large region of registered memory that hands out buffers aligned to 4 KiB. Clones share the
/// memory.
#[derive(Clone)]
pub struct Pool {
    page_pool: Arc<PagePool>,
    /// The preferred NUMA node; `None` means the node that the calling thread runs on.
    preferred_numa_node: Option<usize>,
}

impl Pool {
    pub(crate) fn create(name: &str, bytes: usize) -> io::Result<Self> {
        Self::with_partitions(bytes, [], |bytes, _| {
            SealedMapping::create_with_transparent_huge_pages(name, bytes)
        })
    }

    pub(crate) fn create_on_numa_nodes(
        name: &str,
        bytes: usize,
        numa_nodes: impl IntoIterator<Item = usize>,
    ) -> io::Result<Self> {
        Self::with_partitions(bytes, numa_nodes, |bytes, partitions| {
            SealedMapping::create_on_numa_nodes(name, bytes, partitions)
        })
    }

    /// Like `create_on_numa_nodes`, but uses reserved huge pages (hugetlb) if there are enough.
    /// Shared-memory (`shm`) peers cannot map such a pool.
    pub(crate) fn create_preferring_hugetlb(
        name: &str,
        bytes: usize,
        numa_nodes: impl IntoIterator<Item = usize>,
    ) -> io::Result<Self> {
        Self::with_partitions(bytes, numa_nodes, |bytes, partitions| {
            SealedMapping::create_preferring_hugetlb(name, bytes, partitions)
        })
    }

    fn with_partitions(
        bytes: usize,
        numa_nodes: impl IntoIterator<Item = usize>,
        create_mapping: impl FnOnce(usize, &[NumaPartition]) -> io::Result<SealedMapping>,
    ) -> io::Result<Self> {
        let numa_nodes: Vec<usize> = numa_nodes.into_iter().collect();
        Ok(Self {
            page_pool: PagePool::create(bytes, &numa_nodes, create_mapping)?,
            preferred_numa_node: None,
        })
    }

    /// Returns a handle to the same pool that prefers the given NUMA node.
    pub(crate) fn with_preferred_numa_node(&self, numa_node: Option<usize>) -> Self {
        Self {
            page_pool: self.page_pool.clone(),
            preferred_numa_node: numa_node,
        }
    }

    /// Leases a buffer of `bytes` bytes without waiting. Returns `None` if there is no space, or if
    /// another request is waiting.
    pub fn try_lease(&self, bytes: usize) -> Option<Buffer> {
        let page_count = self.page_count_for(bytes)?;
        Some(Buffer::from_pool(
            self.page_pool
                .try_lease(page_count, self.preferred_numa_node)?,
            bytes,
        ))
    }

    /// Leases a buffer of `bytes` bytes, waiting in FIFO order. Dropping the future removes the
    /// request from the queue.
    pub async fn lease(&self, bytes: usize) -> Result<Buffer, LeaseError> {
        let too_large_error = LeaseError::LargerThanPool {
            bytes,
            capacity_bytes: self.capacity_bytes(),
        };
        let page_count = self.page_count_for(bytes).ok_or(too_large_error)?;
        Ok(Buffer::from_pool(
            self.page_pool
                .lease(page_count, self.preferred_numa_node)
                .await?,
            bytes,
        ))
    }

    /// Returns the number of pages needed for `bytes` bytes, or `None` if the pool is too small.
    fn page_count_for(&self, bytes: usize) -> Option<u32> {
        let page_count = u32::try_from(bytes.div_ceil(PAGE_BYTES).max(1)).ok();
        page_count.filter(|_| bytes <= self.capacity_bytes())
    }

    /// Returns the pool's virtual address range, which stays valid while any clone of the pool
    /// exists.
    pub fn address_range(&self) -> Range<usize> {
        let start = self.page_pool.mapping.base_address().addr().get();
        start..start + self.capacity_bytes()
    }

    pub fn capacity_bytes(&self) -> usize {
        self.page_pool.mapping.bytes()
    }

    /// Returns the free bytes, which need not be contiguous.
    pub fn free_bytes(&self) -> usize {
        self.page_pool.free_page_count() as usize * PAGE_BYTES
    }

    /// Returns whether any allocation request is waiting for memory.
    pub(crate) fn has_waiters(&self) -> bool {
        self.page_pool.has_waiters()
    }

    /// Sets the callback that runs when the pool is short of memory. The callback may release the
    /// buffers of completed operations. It can be set only once.
    pub(crate) fn set_reclaim_callback(&self, callback: impl Fn() + Send + Sync + 'static) {
        self.page_pool.set_reclaim_callback(callback);
    }

    pub(crate) fn mapping(&self) -> &SealedMapping {
        &self.page_pool.mapping
    }

    pub(super) fn page_pool(&self) -> &Arc<PagePool> {
        &self.page_pool
    }

    pub(crate) fn owns_buffer(&self, buffer: &Buffer) -> bool {
        buffer
            .pool()
            .is_none_or(|pool| Arc::ptr_eq(&self.page_pool, pool))
    }

    pub(crate) fn owns_frozen(&self, frozen: &Frozen) -> bool {
        frozen
            .pool()
            .is_none_or(|pool| Arc::ptr_eq(&self.page_pool, pool))
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "Pool({} of {} bytes free)",
            self.free_bytes(),
            self.capacity_bytes()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::timeout;

    const SHORT_WAIT: Duration = Duration::from_millis(20);

    #[tokio::test]
    async fn leases_are_served_in_order_of_arrival() {
        let pool = Pool::create("test", 4 * PAGE_BYTES).unwrap();
        let first_buffer = pool.lease(3 * PAGE_BYTES).await.unwrap();
        let mut large_lease_future = Box::pin(pool.lease(4 * PAGE_BYTES));
        assert!(timeout(SHORT_WAIT, &mut large_lease_future).await.is_err());
        assert!(
            pool.try_lease(1).is_none(),
            "a new lease must not overtake a waiting one, even if a page is free"
        );
        let mut small_lease_future = Box::pin(pool.lease(1));
        assert!(timeout(SHORT_WAIT, &mut small_lease_future).await.is_err());
        drop(first_buffer);
        let large_buffer = timeout(SHORT_WAIT, large_lease_future)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(large_buffer.len(), 4 * PAGE_BYTES);
        assert!(timeout(SHORT_WAIT, &mut small_lease_future).await.is_err());
        drop(large_buffer);
        drop(
            timeout(SHORT_WAIT, small_lease_future)
                .await
                .unwrap()
                .unwrap(),
        );
        assert_eq!(pool.free_bytes(), pool.capacity_bytes());
    }

    #[tokio::test]
    async fn cancelled_lease_unblocks_later_waiters() {
        let pool = Pool::create("test", 2 * PAGE_BYTES).unwrap();
        let buffer = pool.lease(1).await.unwrap();
        let mut large_lease_future = Box::pin(pool.lease(2 * PAGE_BYTES));
        assert!(timeout(SHORT_WAIT, &mut large_lease_future).await.is_err());
        let mut small_lease_future = Box::pin(pool.lease(1));
        assert!(timeout(SHORT_WAIT, &mut small_lease_future).await.is_err());
        drop(large_lease_future);
        drop(
            timeout(SHORT_WAIT, small_lease_future)
                .await
                .unwrap()
                .unwrap(),
        );
        drop(buffer);
        assert_eq!(pool.free_bytes(), pool.capacity_bytes());
    }

    #[tokio::test]
    async fn prefers_local_numa_partition() {
        const PARTITION_BYTES: usize = 2 << 20;
        let pool = Pool::create_on_numa_nodes("test", 2 * PARTITION_BYTES, [0, 1]).unwrap();
        let node_0_pool = pool.with_preferred_numa_node(Some(0));
        let node_1_pool = pool.with_preferred_numa_node(Some(1));
        let mut held_buffers = Vec::new();
        for (node_pool, expected_partition) in [
            (&node_1_pool, 1),
            (&node_0_pool, 0),
            (&node_1_pool, 1),
            (&node_1_pool, 0),
        ] {
            let buffer = node_pool.lease(PARTITION_BYTES / 2).await.unwrap();
            assert_eq!(buffer.pool_offset() / PARTITION_BYTES, expected_partition);
            held_buffers.push(buffer);
        }
        assert_eq!(pool.free_bytes(), 0);
        drop(held_buffers);
        assert_eq!(
            node_1_pool.try_lease(2 * PARTITION_BYTES).unwrap().len(),
            2 * PARTITION_BYTES,
            "a lease can span both partitions"
        );
    }

    #[tokio::test]
    async fn oversized_lease_fails_immediately() {
        let pool = Pool::create("test", 1).unwrap();
        assert_eq!(pool.capacity_bytes(), PAGE_BYTES);
        let error = pool.lease(PAGE_BYTES + 1).await.unwrap_err();
        assert!(matches!(error, LeaseError::LargerThanPool { .. }) && !error.is_retryable());
    }

    #[tokio::test]
    async fn frozen_memory_is_freed_with_last_owner() {
        let pool = Pool::create("test", PAGE_BYTES).unwrap();
        let mut buffer = pool.lease(100).await.unwrap();
        buffer.fill(7);
        let frozen = buffer.freeze();
        let slice = frozen.slice(10..20).unwrap();
        assert_eq!(&slice[..], &[7; 10]);
        assert!(slice.slice(0..11).is_none() && slice.slice(usize::MAX..usize::MAX).is_none());
        let frozen = frozen.try_unfreeze().unwrap_err();
        drop(frozen);
        assert_eq!(slice.try_unfreeze().unwrap().len(), 100);
        assert_eq!(pool.free_bytes(), PAGE_BYTES);
    }

    /// Returns the resident size of the pool's mapping, from `/proc/self/smaps`.
    fn resident_bytes(pool: &Pool) -> usize {
        let smaps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let address_prefix = format!("{:x}-", pool.mapping().base_address().as_ptr() as usize);
        let entry_lines = smaps
            .lines()
            .skip_while(|line| !line.starts_with(&address_prefix));
        let rss_line = entry_lines
            .skip(1)
            .find(|line| line.starts_with("Rss:"))
            .unwrap();
        rss_line
            .split_whitespace()
            .nth(1)
            .unwrap()
            .parse::<usize>()
            .unwrap()
            << 10
    }

    #[tokio::test]
    async fn only_used_pages_are_resident() {
        let pool = Pool::create("test-resident", 256 << 20).unwrap();
        for _ in 0..64 {
            let mut buffer = pool.lease(8 << 20).await.unwrap();
            buffer.fill(1);
            let mut small_buffer = pool.lease(4096).await.unwrap();
            small_buffer.fill(1);
        }
        let rss_bytes = resident_bytes(&pool);
        assert!(
            (8 << 20..24 << 20).contains(&rss_bytes),
            "{rss_bytes} bytes resident"
        );
    }
}
