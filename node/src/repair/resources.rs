//! The memory, peer connections and latency statistics that repair uses.
//!
//! This node repairs its own shards, and also reconstructs shards for other nodes as a *helper*.
//! The two activities share these resources, so the settings `repair_memory` and `repair_bandwidth`
//! limit their combined use.
//!
//! Memory and connections are held only while they are needed.

use super::latency::DiskLatencies;
use super::peers::PeerConnections;
use super::progress::RepairCounters;
use crate::config::NodeConfig;
use crate::peer::{FetchError, open_client_domain};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tenfour_erasure::Codec;
use tenfour_metadata_client::jobs::Job;
use tenfour_rdma::{Buffer, OpenError, Pool};
use tenfour_types::Scaled;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// Timeout for taking a buffer from the pool. It should never expire, since the memory was reserved
/// beforehand.
const BUFFER_LEASE_TIMEOUT: Duration = Duration::from_secs(10);
const PAGE_BYTES: usize = 4096;
/// Memory and connections are kept this long after a reconstruction for another node, since that
/// node is likely to send more requests.
const HELPER_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct RepairResources {
    config: NodeConfig,
    pool_state: Mutex<PoolState>,
    pub(super) job: Job,
    pub(super) latencies: DiskLatencies,
    pub(super) counters: Arc<RepairCounters>,
    pub(super) codec: Arc<dyn Codec>,
}

#[derive(Default)]
struct PoolState {
    pool: Option<Arc<RepairPool>>,
    /// When this node last reconstructed a shard for another node.
    last_helped_at: Option<Instant>,
}

/// Repair's registered memory and peer connections.
pub(super) struct RepairPool {
    pub(super) peers: PeerConnections,
    buffer_pool: Pool,
    page_permits: Arc<Semaphore>,
    reservable_page_count: usize,
}

impl RepairResources {
    pub(super) fn new(config: &NodeConfig, counters: &Arc<RepairCounters>, job: Job) -> Self {
        Self {
            config: config.clone(),
            pool_state: Mutex::default(),
            job: job.with_configured_limit(config.repair.bytes_per_second),
            latencies: DiskLatencies::default(),
            counters: Arc::clone(counters),
            codec: tenfour_erasure::best_codec(),
        }
    }

    pub(super) fn get_or_create_pool(&self) -> Result<Arc<RepairPool>, OpenError> {
        let mut pool_state = self.pool_state.lock();
        if let Some(pool) = &pool_state.pool {
            return Ok(Arc::clone(pool));
        }
        let pool = Arc::new(RepairPool::new(&self.config)?);
        pool_state.pool = Some(Arc::clone(&pool));
        Ok(pool)
    }

    /// Like `get_or_create_pool`, but for a reconstruction requested by another node. Keeps the
    /// pool alive for another `HELPER_IDLE_TIMEOUT`.
    pub(super) fn get_pool_as_helper(&self) -> Result<Arc<RepairPool>, OpenError> {
        self.pool_state.lock().last_helped_at = Some(Instant::now());
        self.get_or_create_pool()
    }

    /// Releases the pool, unless it is in use or recently served a reconstruction for another node.
    pub(super) async fn release_pool_if_idle(&self) {
        let idle_pool = {
            let mut pool_state = self.pool_state.lock();
            let is_pool_needed = pool_state.last_helped_at.is_some_and(|last_helped_at| {
                last_helped_at.elapsed() < HELPER_IDLE_TIMEOUT.scaled()
            }) || pool_state
                .pool
                .as_ref()
                .is_some_and(|pool| Arc::strong_count(pool) > 1);
            if is_pool_needed {
                None
            } else {
                pool_state.pool.take()
            }
        };
        if let Some(pool) = idle_pool {
            pool.peers.close_all().await;
        }
    }
}

impl RepairPool {
    fn new(config: &NodeConfig) -> Result<Self, OpenError> {
        let pool_bytes = config.repair.memory_bytes_for_disks(config.disks.len());
        let domain = open_client_domain(config, "repair", pool_bytes)?;
        let buffer_pool = domain.pool().clone();
        // Keep an eighth of the pool unreservable, so that fragmentation does not make a reserved
        // allocation fail.
        let reservable_page_count = buffer_pool.capacity_bytes() / PAGE_BYTES / 8 * 7;
        let page_permits = Arc::new(Semaphore::new(reservable_page_count));
        Ok(Self {
            peers: PeerConnections::new(config, domain),
            buffer_pool,
            page_permits,
            reservable_page_count,
        })
    }

    /// Reserves `bytes` of the pool, waiting until they are available. A task must release its
    /// reservation before it makes another. Otherwise tasks could deadlock waiting for each other.
    pub(super) async fn reserve_memory(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.page_permits)
            .acquire_many_owned(self.pages_for_bytes(bytes))
            .await
            .ok()
    }

    /// Reserves memory if it is available now.
    pub(super) fn try_reserve_memory(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.page_permits)
            .try_acquire_many_owned(self.pages_for_bytes(bytes))
            .ok()
    }

    fn pages_for_bytes(&self, bytes: usize) -> u32 {
        bytes.div_ceil(PAGE_BYTES).min(self.reservable_page_count) as u32
    }

    /// Takes a buffer from the pool. The caller must hold a reservation from `reserve_memory` or
    /// `try_reserve_memory` that covers it.
    pub(super) async fn lease_buffer(&self, bytes: usize) -> Result<Buffer, FetchError> {
        let result = timeout(BUFFER_LEASE_TIMEOUT.scaled(), self.buffer_pool.lease(bytes)).await;
        result
            .ok()
            .and_then(Result::ok)
            .ok_or(FetchError::MemoryTimeout)
    }
}
