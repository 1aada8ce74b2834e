//! Page allocation for a registered memory pool, with a FIFO queue of waiting requests. An
//! allocation is called a *lease*. It has no time limit, and lasts until it is dropped.
//!
//! Invariant: while a request is waiting, no later request gets memory, even a smaller one that
//! would fit. A large request therefore cannot starve.

use super::PAGE_BYTES;
use super::allocator::PageAllocator;
use super::counters::AdoptedMemoryCounters;
use super::mapping::SealedMapping;
use super::partitions::{NumaPartition, partition_pages};
use crate::numa::NumaTopology;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use thiserror::Error;
use tokio::sync::oneshot;

/// Maximum number of allocation requests that can wait for memory in one pool.
const WAITERS_MAX: usize = 65_536;

/// Failure to lease a buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum LeaseError {
    /// The request is larger than the whole pool, so it can never be satisfied.
    #[error(
        "requested {bytes} bytes, but the fabric memory pool has only {capacity_bytes} bytes in total"
    )]
    LargerThanPool { bytes: usize, capacity_bytes: usize },
    /// Too many allocation requests are already waiting for memory.
    #[error("too many requests are waiting for memory from the fabric memory pool")]
    Overloaded,
}

impl LeaseError {
    /// Returns whether a retry can succeed.
    pub fn is_retryable(self) -> bool {
        self == Self::Overloaded
    }
}

/// State shared by a pool and all its buffers.
pub(super) struct PagePool {
    pub(super) mapping: SealedMapping,
    partitions: Vec<NumaPartition>,
    state: Mutex<PagePoolState>,
    /// Whether `state.waiters` is non-empty; readable without the lock.
    has_waiters: AtomicBool,
    reclaim_callback: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// Counters for the externally owned memory that is used alongside this pool.
    pub(super) adopted_memory_counters: AdoptedMemoryCounters,
}

struct PagePoolState {
    allocator: PageAllocator,
    waiters: VecDeque<WaitingRequest>,
}

struct WaitingRequest {
    page_count: u32,
    pages_tx: oneshot::Sender<LeasedPages>,
}

/// A range of consecutive pages with a single owner, returned to the pool on drop.
pub(super) struct LeasedPages {
    pool: Arc<PagePool>,
    first_page: u32,
    page_count: u32,
}

impl LeasedPages {
    pub(super) fn pool(&self) -> &Arc<PagePool> {
        &self.pool
    }

    /// Returns the byte offset of the first page in the pool.
    pub(super) fn offset(&self) -> usize {
        self.first_page as usize * PAGE_BYTES
    }

    /// Returns a second handle that points to the same pages but does not own them. The pages
    /// return to the pool when `self` is dropped, even if the duplicate still exists. This is
    /// unsound, and exists only to inject bugs in tests.
    #[cfg(feature = "planted-bugs")]
    pub(super) fn duplicate_unsound(&self) -> Self {
        Self {
            pool: Arc::clone(&self.pool),
            first_page: self.first_page,
            page_count: 0,
        }
    }
}

impl Drop for LeasedPages {
    fn drop(&mut self) {
        self.pool
            .release_and_serve_waiters(self.first_page, self.page_count);
    }
}

impl PagePool {
    /// Creates a pool of at least `bytes` bytes, and divides its pages evenly among `numa_nodes`.
    /// `create_mapping` maps the memory.
    pub(super) fn create(
        bytes: usize,
        numa_nodes: &[usize],
        create_mapping: impl FnOnce(usize, &[NumaPartition]) -> io::Result<SealedMapping>,
    ) -> io::Result<Arc<Self>> {
        let unchecked_page_count = bytes.div_ceil(PAGE_BYTES).max(1);
        let page_count =
            u32::try_from(unchecked_page_count).map_err(|_| io::ErrorKind::InvalidInput)?;
        let bytes = unchecked_page_count
            .checked_mul(PAGE_BYTES)
            .ok_or(io::ErrorKind::InvalidInput)?;
        let partitions = partition_pages(page_count, numa_nodes);
        let mapping = create_mapping(bytes, &partitions)?;
        let state = Mutex::new(PagePoolState {
            allocator: PageAllocator::new(page_count),
            waiters: VecDeque::new(),
        });
        let has_waiters = AtomicBool::new(false);
        let reclaim_callback = OnceLock::new();
        Ok(Arc::new(Self {
            mapping,
            partitions,
            state,
            has_waiters,
            reclaim_callback,
            adopted_memory_counters: AdoptedMemoryCounters::default(),
        }))
    }

    /// Leases `page_count` pages if they are free and no other request is waiting. Prefers pages on
    /// `numa_node`, or on the calling thread's NUMA node if `numa_node` is `None`.
    pub(super) fn try_lease(
        self: &Arc<Self>,
        page_count: u32,
        numa_node: Option<usize>,
    ) -> Option<LeasedPages> {
        self.try_lease_without_reclaim(page_count, numa_node)
            .or_else(|| {
                self.run_reclaim_callback();
                self.try_lease_without_reclaim(page_count, numa_node)
            })
    }

    fn try_lease_without_reclaim(
        self: &Arc<Self>,
        page_count: u32,
        numa_node: Option<usize>,
    ) -> Option<LeasedPages> {
        let mut state = self.state.lock();
        if !state.waiters.is_empty() {
            return None;
        }
        let first_page = self.allocate_preferring_numa_node(&mut state, page_count, numa_node)?;
        Some(LeasedPages {
            pool: self.clone(),
            first_page,
            page_count,
        })
    }

    fn allocate_preferring_numa_node(
        &self,
        state: &mut PagePoolState,
        page_count: u32,
        numa_node: Option<usize>,
    ) -> Option<u32> {
        let first_page_on_preferred_node =
            self.preferred_partition(numa_node).and_then(|partition| {
                state
                    .allocator
                    .allocate_within(page_count, &partition.page_range)
            });
        first_page_on_preferred_node.or_else(|| state.allocator.allocate(page_count))
    }

    fn preferred_partition(&self, numa_node: Option<usize>) -> Option<&NumaPartition> {
        if self.partitions.len() < 2 {
            return None;
        }
        let node_id = numa_node.or_else(|| NumaTopology::for_process().current_node())?;
        self.partitions
            .iter()
            .find(|partition| partition.node_id == node_id)
    }

    /// Leases `page_count` pages, waiting in FIFO order. Dropping the future removes the request
    /// from the queue. A request that has to wait ignores NUMA preferences.
    pub(super) async fn lease(
        self: &Arc<Self>,
        page_count: u32,
        numa_node: Option<usize>,
    ) -> Result<LeasedPages, LeaseError> {
        let pages_rx = {
            let mut state = self.state.lock();
            if state.waiters.is_empty()
                && let Some(first_page) =
                    self.allocate_preferring_numa_node(&mut state, page_count, numa_node)
            {
                return Ok(LeasedPages {
                    pool: self.clone(),
                    first_page,
                    page_count,
                });
            }
            if state.waiters.len() >= WAITERS_MAX {
                return Err(LeaseError::Overloaded);
            }
            let (pages_tx, pages_rx) = oneshot::channel();
            state.waiters.push_back(WaitingRequest {
                page_count,
                pages_tx,
            });
            self.has_waiters.store(true, Ordering::Release);
            pages_rx
        };
        let mut waiter_guard = WaiterGuard {
            pool: self,
            pages_rx: Some(pages_rx),
        };
        self.run_reclaim_callback();
        match waiter_guard.pages_rx.as_mut() {
            // Awaiting `pages_rx` cannot fail: the sender stays in the pool's queue until it sends,
            // and `self` keeps the pool alive.
            Some(pages_rx) => pages_rx.await.map_err(|_| LeaseError::Overloaded),
            None => Err(LeaseError::Overloaded),
        }
    }

    /// Returns the number of free pages, which need not be contiguous.
    pub(super) fn free_page_count(&self) -> u32 {
        self.state.lock().allocator.free_page_count()
    }

    /// Returns whether any allocation request is waiting for memory.
    pub(super) fn has_waiters(&self) -> bool {
        self.has_waiters.load(Ordering::Acquire)
    }

    /// Sets the callback that runs when the pool is short of memory. The callback may release the
    /// buffers of completed operations. It can be set only once.
    pub(super) fn set_reclaim_callback(&self, callback: impl Fn() + Send + Sync + 'static) {
        // `set` cannot fail: only the `Domain` that owns the pool calls this method, and only once.
        let _ = self.reclaim_callback.set(Box::new(callback));
    }

    /// Runs the reclaim callback. The caller must hold no lock, because the callback frees pages,
    /// and freeing them takes the state lock.
    fn run_reclaim_callback(&self) {
        if let Some(callback) = self.reclaim_callback.get() {
            callback();
        }
    }

    fn release_and_serve_waiters(self: &Arc<Self>, first_page: u32, page_count: u32) {
        let served_waiters = {
            let mut state = self.state.lock();
            state.allocator.release(first_page, page_count);
            self.allocate_for_waiters(&mut state)
        };
        send_pages_to_waiters(served_waiters);
    }

    fn allocate_for_waiters(
        self: &Arc<Self>,
        state: &mut PagePoolState,
    ) -> Vec<(oneshot::Sender<LeasedPages>, LeasedPages)> {
        let mut served_waiters = Vec::new();
        while let Some(waiter) = state.waiters.pop_front() {
            if waiter.pages_tx.is_closed() {
                continue;
            }
            match state.allocator.allocate(waiter.page_count) {
                Some(first_page) => {
                    served_waiters.push((
                        waiter.pages_tx,
                        LeasedPages {
                            pool: self.clone(),
                            first_page,
                            page_count: waiter.page_count,
                        },
                    ));
                }
                None => {
                    state.waiters.push_front(waiter);
                    break;
                }
            }
        }
        self.has_waiters
            .store(!state.waiters.is_empty(), Ordering::Release);
        served_waiters
    }
}

/// Sends each waiter its pages. The caller must not hold the state lock, because the pages of a
/// cancelled waiter are dropped here, which takes that lock.
fn send_pages_to_waiters(served_waiters: Vec<(oneshot::Sender<LeasedPages>, LeasedPages)>) {
    for (pages_tx, pages) in served_waiters {
        drop(pages_tx.send(pages));
    }
}

/// Cancels a waiting request when dropped, and then serves the requests that it was blocking.
struct WaiterGuard<'a> {
    pool: &'a Arc<PagePool>,
    pages_rx: Option<oneshot::Receiver<LeasedPages>>,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        drop(self.pages_rx.take());
        let served_waiters = self.pool.allocate_for_waiters(&mut self.pool.state.lock());
        send_pages_to_waiters(served_waiters);
    }
}
