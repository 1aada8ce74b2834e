//! The pages of a pool, leased in order of arrival.
//!
//! Fair on purpose: a large lease that waits is served before any smaller one that came later, so that nobody starves.
//!
//! Invariant: while someone waits, nobody who came later gets memory.

use super::PAGE_BYTES;
use super::allocator::Allocator;
use super::counters::AtomicHostCounters;
use super::mapping::Mapping;
use super::partitions::{NumaPartition, partition};
use crate::numa::Numa;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use thiserror::Error;
use tokio::sync::oneshot;

/// Leases of one pool that may wait.
const WAITERS_MAX: usize = 65_536;

/// Why no buffer was leased.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum LeaseError {
    /// No wait can help.
    #[error("requested {bytes} bytes from a pool of only {capacity_bytes}")]
    LargerThanPool {
        /// What was asked for.
        bytes: usize,
        /// All there is.
        capacity_bytes: usize,
    },
    /// Too many are waiting already.
    #[error("too many requests are waiting for pool memory")]
    Overloaded,
}

impl LeaseError {
    /// Whether the same call can succeed later.
    pub fn is_retryable(self) -> bool {
        self == Self::Overloaded
    }
}

/// What all owners of a pool's memory share.
pub(super) struct PagePool {
    pub(super) mapping: Mapping,
    parts: Vec<NumaPartition>,
    state: Mutex<State>,
    /// Whether `state.waiters` has anyone, to be read without the lock.
    has_waiters: AtomicBool,
    reclaim: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// Of memory that is not in the pool.
    pub(super) host: AtomicHostCounters,
}

struct State {
    allocator: Allocator,
    waiters: VecDeque<Waiter>,
}

struct Waiter {
    count: u32,
    grant: oneshot::Sender<Pages>,
}

/// Consecutive pages with one owner; they return to the pool when this is dropped.
pub(super) struct Pages {
    pool: Arc<PagePool>,
    first: u32,
    count: u32,
}

impl Pages {
    pub(super) fn pool(&self) -> &Arc<PagePool> {
        &self.pool
    }

    /// Where they begin in the pool, bytes.
    pub(super) fn offset(&self) -> usize {
        self.first as usize * PAGE_BYTES
    }

    /// The same pages a second time, as no correct program has them: they go back to the pool with the first owner.
    #[cfg(feature = "planted-bugs")]
    pub(super) fn duplicate_unsound(&self) -> Self {
        Self { pool: Arc::clone(&self.pool), first: self.first, count: 0 }
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        self.pool.release(self.first, self.count);
    }
}

impl PagePool {
    /// At least so many bytes, in parts on these NUMA nodes, of memory that `map` makes.
    pub(super) fn create(
        bytes: usize,
        nodes: &[usize],
        map: impl FnOnce(usize, &[NumaPartition]) -> io::Result<Mapping>,
    ) -> io::Result<Arc<Self>> {
        let pages = bytes.div_ceil(PAGE_BYTES).max(1);
        let count = u32::try_from(pages).map_err(|_| io::ErrorKind::InvalidInput)?;
        let bytes = pages.checked_mul(PAGE_BYTES).ok_or(io::ErrorKind::InvalidInput)?;
        let parts = partition(count, nodes);
        let mapping = map(bytes, &parts)?;
        let state = Mutex::new(State { allocator: Allocator::new(count), waiters: VecDeque::new() });
        let (has_waiters, reclaim) = (AtomicBool::new(false), OnceLock::new());
        Ok(Arc::new(Self {
            mapping,
            parts,
            state,
            has_waiters,
            reclaim,
            host: AtomicHostCounters::default(),
        }))
    }

    /// So many pages, unless there is no room now or someone waits; on the NUMA node `near`, or else the caller's, if it has so many.
    pub(super) fn try_lease(self: &Arc<Self>, count: u32, near: Option<usize>) -> Option<Pages> {
        self.try_allocate(count, near).or_else(|| {
            self.reclaim();
            self.try_allocate(count, near)
        })
    }

    fn try_allocate(self: &Arc<Self>, count: u32, near: Option<usize>) -> Option<Pages> {
        let mut state = self.state.lock();
        if !state.waiters.is_empty() {
            return None;
        }
        let first = self.allocate(&mut state, count, near)?;
        Some(Pages { pool: self.clone(), first, count })
    }

    fn allocate(&self, state: &mut State, count: u32, near: Option<usize>) -> Option<u32> {
        let within = self.part(near).and_then(|part| state.allocator.allocate_within(count, &part.pages));
        within.or_else(|| state.allocator.allocate(count))
    }

    fn part(&self, near: Option<usize>) -> Option<&NumaPartition> {
        if self.parts.len() < 2 {
            return None;
        }
        let node = near.or_else(|| Numa::for_process().current())?;
        self.parts.iter().find(|part| part.node == node)
    }

    /// So many pages, when their turn comes. Dropping the future gives up the turn. Who has to wait takes what comes, on any node.
    pub(super) async fn lease(
        self: &Arc<Self>,
        count: u32,
        near: Option<usize>,
    ) -> Result<Pages, LeaseError> {
        let granted = {
            let mut state = self.state.lock();
            if state.waiters.is_empty()
                && let Some(first) = self.allocate(&mut state, count, near)
            {
                return Ok(Pages { pool: self.clone(), first, count });
            }
            if state.waiters.len() >= WAITERS_MAX {
                return Err(LeaseError::Overloaded);
            }
            let (grant, granted) = oneshot::channel();
            state.waiters.push_back(Waiter { count, grant });
            self.has_waiters.store(true, Ordering::Release);
            granted
        };
        let mut guard = WaitGuard { pool: self, granted: Some(granted) };
        self.reclaim();
        match guard.granted.as_mut() {
            // The sender lives in the queue of a pool that `self` keeps alive, until it is used.
            Some(granted) => granted.await.map_err(|_| LeaseError::Overloaded),
            None => Err(LeaseError::Overloaded),
        }
    }

    /// Pages that nobody owns now; not necessarily in one piece.
    pub(super) fn free_pages(&self) -> u32 {
        self.state.lock().allocator.free_pages()
    }

    /// Whether someone waits.
    pub(super) fn has_waiters(&self) -> bool {
        self.has_waiters.load(Ordering::Acquire)
    }

    /// What to do when there is no room: it may make finished operations let go of their memory. Set once.
    pub(super) fn on_shortage(&self, reclaim: impl Fn() + Send + Sync + 'static) {
        // A second one would be a second domain with this pool, and there is none.
        let _ = self.reclaim.set(Box::new(reclaim));
    }

    /// Called without any lock: what it frees comes back through `release`.
    fn reclaim(&self) {
        if let Some(reclaim) = self.reclaim.get() {
            reclaim();
        }
    }

    fn release(self: &Arc<Self>, first: u32, count: u32) {
        let served = {
            let mut state = self.state.lock();
            state.allocator.release(first, count);
            self.take_served(&mut state)
        };
        wake_waiters(served);
    }

    fn take_served(self: &Arc<Self>, state: &mut State) -> Vec<(oneshot::Sender<Pages>, Pages)> {
        let mut served = Vec::new();
        while let Some(waiter) = state.waiters.pop_front() {
            if waiter.grant.is_closed() {
                continue;
            }
            match state.allocator.allocate(waiter.count) {
                Some(first) => {
                    served.push((waiter.grant, Pages { pool: self.clone(), first, count: waiter.count }));
                }
                None => {
                    state.waiters.push_front(waiter);
                    break;
                }
            }
        }
        self.has_waiters.store(!state.waiters.is_empty(), Ordering::Release);
        served
    }
}

/// Outside the lock: a waiter that has just gone returns its pages by dropping them, which takes the lock again.
fn wake_waiters(served: Vec<(oneshot::Sender<Pages>, Pages)>) {
    for (grant, pages) in served {
        drop(grant.send(pages));
    }
}

/// A turn in the queue; when it is given up, those behind it may be servable.
struct WaitGuard<'a> {
    pool: &'a Arc<PagePool>,
    granted: Option<oneshot::Receiver<Pages>>,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        drop(self.granted.take());
        let served = self.pool.take_served(&mut self.pool.state.lock());
        wake_waiters(served);
    }
}
