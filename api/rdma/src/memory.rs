//! RDMA-registered memory for transfers with clients. Clients on the `tcp` and `verbs` transports
//! use one *shared pool*. Each shared-memory (`shm`) client gets a *private pool*.
//!
//! Over `tcp` and `verbs`, a client can access only the buffers granted to it. An `shm` client maps
//! the whole pool, so that pool must hold no other client's data.
//!
//! The pools together never exceed the memory budget. If the server has both `shm` and other
//! listeners, half of the budget is reserved for the private pools. One user may hold at most half
//! of the shared pool.
//!
//! Further `shm` clients share a second budget. Its first quarter is divided into pools of full
//! size, and the rest into pools of the minimum size. A page of a private pool takes memory only
//! once it has been used.
//!
//! To avoid deadlock, **a request never waits for more memory while it holds memory**, if releasing
//! that memory requires the request to make progress.

use crate::RdmaConfig;
use std::sync::Arc;
use std::time::Duration;
use tenfour_rdma::{
    Buffer, ClusterKey, Domain, DomainConfig, OpenError, Pool, Provider, all_and_optional_providers,
};
use tenfour_types::Scaled;
use tenfour_types::native::PUBLIC_HANDSHAKE_KEY;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

/// A request is rejected after waiting this long for memory.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(15);
/// Granularity of per-user memory accounting, in bytes.
const ACCOUNTING_UNIT_BYTES: usize = 4096;
/// How often to check whether all buffers of a disconnected client's private pool have been freed.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Fits the request slots and the chunks of one transfer.
pub(super) const PRIVATE_POOL_BYTES_MIN: usize = 2 << 20;

/// No memory became available in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MemoryExhausted;

/// Manages the registered memory that an RDMA server gives to its clients.
pub(super) struct ClientMemoryManager {
    /// The RDMA domain that accepts all connections. A domain is a registered memory pool and the
    /// connections that use it. `tcp` and `verbs` clients share this domain's pool.
    pub(super) shared_domain: Domain,
    /// In order of preference.
    private_pool_sizes: [PrivatePoolSize; 2],
    private_domain_config: DomainConfig,
}

/// The private pools of one size.
struct PrivatePoolSize {
    bytes: usize,
    max_count: usize,
    permits: Arc<Semaphore>,
}

impl PrivatePoolSize {
    fn new(bytes: usize, budget_bytes: usize) -> Self {
        let max_count = budget_bytes / bytes;
        Self {
            bytes,
            max_count,
            permits: Arc::new(Semaphore::new(max_count)),
        }
    }
}

impl ClientMemoryManager {
    pub(super) fn open(config: &RdmaConfig) -> Result<Self, OpenError> {
        let (providers, optional_providers) = all_and_optional_providers(&config.listen);
        let serves_shm = providers.contains(&Provider::Shm);
        let shared_pool_bytes = match (serves_shm, providers.len()) {
            (true, 1) => 0,
            (true, _) => config.memory_bytes / 2,
            (false, _) => config.memory_bytes,
        };
        let extra_quarter_bytes = config.extra_shm_memory_bytes / 4;
        let private_pool_sizes = [
            PrivatePoolSize::new(
                config.shm_client_pool_bytes,
                config.memory_bytes - shared_pool_bytes + extra_quarter_bytes,
            ),
            PrivatePoolSize::new(PRIVATE_POOL_BYTES_MIN, 3 * extra_quarter_bytes),
        ];
        let handshake_key = ClusterKey::from_bytes(PUBLIC_HANDSHAKE_KEY);
        let mut shared_domain_config = DomainConfig::with_providers(
            providers,
            "door",
            handshake_key.clone(),
            shared_pool_bytes.max(ACCOUNTING_UNIT_BYTES),
        );
        shared_domain_config.tunables = config.tunables.clone();
        // The server enforces its own limit. Connections that it has closed count here a little longer.
        shared_domain_config.max_connections += config.max_connections;
        (
            shared_domain_config.encryption,
            shared_domain_config.allows_payload_encryption,
        ) = (config.encryption, true);
        let mut private_domain_config = DomainConfig::new(
            Provider::Shm,
            "client",
            handshake_key,
            config.shm_client_pool_bytes,
        );
        private_domain_config.tunables = config.tunables.clone();
        (
            private_domain_config.encryption,
            private_domain_config.allows_payload_encryption,
        ) = (config.encryption, true);
        Ok(Self {
            shared_domain: Domain::open_with_fallback(shared_domain_config, &optional_providers)?,
            private_pool_sizes,
            private_domain_config,
        })
    }

    /// Returns the memory for a new client, or `None` if the budget is exhausted.
    pub(super) fn allocate_for_client(&self, provider: Provider) -> Option<ClientMemory> {
        if provider != Provider::Shm {
            return Some(ClientMemory {
                domain: self.shared_domain.clone(),
                private_pool_permit: None,
            });
        }
        let mut sizes = self.private_pool_sizes.iter();
        let (permit, pool_bytes) = sizes
            .find_map(|size| Some((size.permits.clone().try_acquire_owned().ok()?, size.bytes)))?;
        let domain = Domain::open(DomainConfig {
            pool_bytes,
            ..self.private_domain_config.clone()
        });
        let domain = domain
            .inspect_err(|error| tracing::warn!(%error, "failed to allocate a private memory pool for a shared-memory (shm) client"))
            .ok()?;
        Some(ClientMemory {
            domain,
            private_pool_permit: Some(permit),
        })
    }

    /// Returns the bytes held by clients.
    pub(super) fn used_bytes(&self) -> usize {
        let shared_pool = self.shared_domain.pool();
        let sizes = self.private_pool_sizes.iter();
        let private_bytes: usize = sizes
            .map(|size| (size.max_count - size.permits.available_permits()) * size.bytes)
            .sum();
        shared_pool.capacity_bytes() - shared_pool.free_bytes() + private_bytes
    }

    pub(super) fn max_private_pools(&self) -> usize {
        self.private_pool_sizes
            .iter()
            .map(|size| size.max_count)
            .sum()
    }
}

/// The memory of one client.
pub(super) struct ClientMemory {
    pub(super) domain: Domain,
    /// Set if the client has a private pool.
    private_pool_permit: Option<OwnedSemaphorePermit>,
}

impl ClientMemory {
    pub(super) fn pool(&self) -> &Pool {
        self.domain.pool()
    }
}

impl Drop for ClientMemory {
    /// Keeps a private pool counted against the budget until all its buffers are free. A client
    /// that disconnected abruptly may still be reading them.
    fn drop(&mut self) {
        let Some(permit) = self.private_pool_permit.take() else {
            return;
        };
        let pool = self.domain.pool().clone();
        if pool.free_bytes() == pool.capacity_bytes() {
            return;
        }
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                while pool.free_bytes() < pool.capacity_bytes() {
                    sleep(RELEASE_POLL_INTERVAL).await;
                }
                drop(permit);
            });
        }
    }
}

/// Allocates (leases) buffers for one client's requests, from that client's pool.
#[derive(Clone)]
pub(super) struct ClientAllocator {
    pool: Pool,
    user_share_permits: Option<Arc<Semaphore>>,
}

/// Counts a buffer against the user's share of the shared pool until dropped. `None` for a buffer
/// from a private pool.
pub(super) type MemoryPermit = Option<OwnedSemaphorePermit>;

/// Returns how much of a pool one user may hold, in units of `ACCOUNTING_UNIT_BYTES`.
pub(super) fn user_share_units(pool: &Pool) -> usize {
    (pool.capacity_bytes() / ACCOUNTING_UNIT_BYTES / 2).max(1)
}

/// Like `user_share_units`, in bytes.
pub(super) fn user_share_bytes(pool: &Pool) -> usize {
    user_share_units(pool) * ACCOUNTING_UNIT_BYTES
}

impl ClientAllocator {
    /// `user_share_permits` limits how much of a shared pool the user may hold.
    pub(super) fn new(pool: Pool, user_share_permits: Option<Arc<Semaphore>>) -> Self {
        Self {
            pool,
            user_share_permits,
        }
    }

    /// Waits for a buffer. To avoid deadlock, the caller must not already hold a buffer from this
    /// allocator.
    pub(super) async fn lease(
        &self,
        len: usize,
    ) -> Result<(Buffer, MemoryPermit), MemoryExhausted> {
        let allocation = async {
            let permit = match self.user_share_permits.clone() {
                Some(user_share_permits) => Some(
                    user_share_permits
                        .acquire_many_owned(bytes_to_units(len))
                        .await
                        .map_err(|_| MemoryExhausted)?,
                ),
                None => None,
            };
            let buffer = self.pool.lease(len).await.map_err(|_| MemoryExhausted)?;
            Ok((buffer, permit))
        };
        timeout(ACQUIRE_TIMEOUT.scaled(), allocation)
            .await
            .map_err(|_| MemoryExhausted)?
    }

    /// Leases a buffer only if it is available now and no other request is waiting.
    pub(super) fn try_lease(&self, len: usize) -> Option<(Buffer, MemoryPermit)> {
        let permit = match self.user_share_permits.clone() {
            Some(user_share_permits) => Some(
                user_share_permits
                    .try_acquire_many_owned(bytes_to_units(len))
                    .ok()?,
            ),
            None => None,
        };
        Some((self.pool.try_lease(len)?, permit))
    }

    /// Allocates a request slot, which is a buffer that the client can write its requests into. The
    /// client keeps the slot for as long as it is connected. To leave memory for transfers, this
    /// succeeds only if more than half of the pool is free.
    pub(super) fn try_lease_request_slot(&self, len: usize) -> Option<Buffer> {
        let has_headroom = self.pool.free_bytes() > self.pool.capacity_bytes() / 2;
        let mut buffer = has_headroom.then(|| self.pool.try_lease(len)).flatten()?;
        // A shared pool may hold other clients' data. A private pool is new, and stays untouched, so
        // that it takes no memory while the client is idle.
        if self.user_share_permits.is_some() {
            buffer.fill(0);
        }
        Some(buffer)
    }
}

fn bytes_to_units(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(ACCOUNTING_UNIT_BYTES)).unwrap_or(u32::MAX)
}
