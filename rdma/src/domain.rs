//! A domain consists of one pool of registered memory, the providers (transports) for its
//! connections, and a watchdog that enforces operation timeouts. The providers are `verbs` for an
//! RDMA device, `shm` for shared memory, and `tcp`. A `Link` is a provider's implementation of one
//! connection.
//!
//! Pool memory can be used on any of the domain's connections, so the shards of one stripe may
//! reach some peers over shared memory and others over TCP.
//!
//! An `shm` peer maps the pool into its own process. The `shm` module describes what that peer can
//! see. Use a separate domain for peers that must not see the pool's contents.

use crate::config::DomainConfig;
use crate::link::{Link, WeakLink};
use crate::local::LocalEnd;
use crate::memory::Pool;
use crate::{ConnectError, ConnectionError, OpenError, OperationError, Provider};
use crate::{rails::Rails, verbs};
use parking_lot::Mutex;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Interval between checks for timed-out operations. A timeout is detected at most two intervals
/// late.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(1);

/// A registered memory pool and the connections that use it. Clones share the domain, which lives
/// until all clones, listeners and connections are dropped.
#[derive(Clone)]
pub struct Domain {
    state: Arc<DomainState>,
}

struct DomainState {
    /// The RDMA devices with which the pool is registered. They must be dropped before the pool.
    /// This field is therefore declared before `local_end`, which owns the pool.
    devices: Option<Arc<verbs::DeviceSet>>,
    local_end: LocalEnd,
    link_registry: Mutex<LinkRegistry>,
}

#[derive(Default)]
struct LinkRegistry {
    links: Vec<WeakLink>,
    connecting_count: usize,
    is_watchdog_running: bool,
}

impl Domain {
    /// Opens a domain and registers its pool. Does not listen or connect, and needs no async
    /// runtime.
    pub fn open(mut config: DomainConfig) -> Result<Domain, OpenError> {
        if config.providers.is_empty() {
            return Err(OpenError::NoProvider);
        }
        config
            .providers
            .iter()
            .try_for_each(|provider| provider.check_available())?;
        config.tunables = config.tunables.with_scaled_timeouts();
        let pool = create_pool(&config).map_err(|source| OpenError::Memory {
            bytes: config.pool_bytes,
            source,
        })?;
        let state = Arc::new(DomainState {
            devices: open_devices(&config, &pool)?,
            local_end: LocalEnd { config, pool },
            link_registry: Mutex::default(),
        });
        let weak_state = Arc::downgrade(&state);
        state.local_end.pool.set_reclaim_callback(move || {
            let state = weak_state.upgrade();
            let links = state.map(|state| {
                state
                    .link_registry
                    .lock()
                    .links
                    .iter()
                    .flat_map(WeakLink::upgrade)
                    .collect()
            });
            let links: Vec<Link> = links.unwrap_or_default();
            links
                .iter()
                .for_each(|link| link.request_completion(u64::MAX));
        });
        Ok(Self { state })
    }

    /// Like [`Domain::open`], but on failure logs a warning and retries without
    /// `optional_providers`.
    pub fn open_with_fallback(
        config: DomainConfig,
        optional_providers: &[Provider],
    ) -> Result<Domain, OpenError> {
        let mut fallback_config = config.clone();
        fallback_config
            .providers
            .retain(|provider| !optional_providers.contains(provider));
        match Self::open(config) {
            Err(error) if !fallback_config.providers.is_empty() => {
                tracing::warn!(
                    %error,
                    providers = ?optional_providers,
                    "failed to open the fabric with its optional transports; retrying without them"
                );
                if optional_providers.contains(&Provider::Verbs) {
                    crate::notices::explain_unused_device(format_args!(
                        "it could not be opened: {error}"
                    ));
                }
                Self::open(fallback_config)
            }
            result => result,
        }
    }

    /// Returns the domain's pool of registered memory.
    pub fn pool(&self) -> &Pool {
        &self.state.local_end.pool
    }

    pub fn providers(&self) -> &[Provider] {
        &self.state.local_end.config.providers
    }

    /// Whether the domain can listen on and connect to endpoints of this provider.
    pub fn supports(&self, provider: Provider) -> bool {
        self.providers().contains(&provider)
    }

    /// Returns the configuration and the pool, which all of the domain's connections share.
    pub(crate) fn local_end(&self) -> &LocalEnd {
        &self.state.local_end
    }

    /// Returns the domain's RDMA devices, or an error if it does not use `verbs`.
    pub(crate) fn devices(&self) -> std::io::Result<&Arc<verbs::DeviceSet>> {
        self.state
            .devices
            .as_ref()
            .ok_or_else(|| std::io::ErrorKind::Unsupported.into())
    }

    /// Reserves capacity for one connection. Fails if the domain would exceed its limit.
    pub(crate) fn reserve_connection(&self) -> Result<ConnectionReservation, ConnectError> {
        let max_connections = self.local_end().config.max_connections;
        let mut link_registry = self.state.link_registry.lock();
        if link_registry.links.len() + link_registry.connecting_count >= max_connections {
            link_registry
                .links
                .retain(|weak_link| weak_link.upgrade().is_some());
        }
        if link_registry.links.len() + link_registry.connecting_count >= max_connections {
            return Err(ConnectError::TooMany);
        }
        link_registry.connecting_count += 1;
        Ok(ConnectionReservation {
            domain: self.clone(),
        })
    }
}

/// Creates a pool that all configured providers can use. With `verbs`, its memory is placed on the
/// NUMA nodes nearest to the RDMA devices.
fn create_pool(config: &DomainConfig) -> std::io::Result<Pool> {
    let pool_name = format!("tenfour-{}", config.name);
    if config.providers.contains(&Provider::Verbs) {
        let numa_nodes = Rails::discover().nearest_numa_nodes();
        return match config.providers.contains(&Provider::Shm) {
            true => Pool::create_on_numa_nodes(&pool_name, config.pool_bytes, numa_nodes),
            false => Pool::create_preferring_hugetlb(&pool_name, config.pool_bytes, numa_nodes),
        };
    }
    Pool::create(&pool_name, config.pool_bytes)
}

/// Registers the pool with the machine's RDMA devices, if `verbs` is configured.
fn open_devices(
    config: &DomainConfig,
    pool: &Pool,
) -> Result<Option<Arc<verbs::DeviceSet>>, OpenError> {
    if !config.providers.contains(&Provider::Verbs) {
        return Ok(None);
    }
    let devices = verbs::DeviceSet::open(pool, config.tunables.spin);
    devices.map(Some).map_err(|source| OpenError::Device {
        bytes: config.pool_bytes,
        source,
    })
}

/// Reserved capacity for one connection that is being established. Released on drop.
pub(crate) struct ConnectionReservation {
    domain: Domain,
}

impl ConnectionReservation {
    /// Turns the reservation into an established connection. Adds `link` to the domain's registry,
    /// and starts the watchdog if it is not running.
    pub(crate) fn register_link(self, link: Link) -> OpenLink {
        let state = &self.domain.state;
        let mut link_registry = state.link_registry.lock();
        link_registry.links.push(link.downgrade());
        if !std::mem::replace(&mut link_registry.is_watchdog_running, true) {
            let check_interval =
                WATCHDOG_INTERVAL.min(state.local_end.config.tunables.operation_timeout / 2);
            tokio::spawn(run_watchdog(
                Arc::downgrade(state),
                check_interval.max(Duration::from_millis(10)),
            ));
        }
        OpenLink::new(link, self.domain.clone())
    }
}

impl Drop for ConnectionReservation {
    fn drop(&mut self) {
        self.domain.state.link_registry.lock().connecting_count -= 1;
    }
}

/// Owns a `Link`, and closes it on drop. It is shared by all clones of a `Connection` and by their
/// pending `Completion`s.
pub(crate) struct OpenLink {
    pub(crate) link: Link,
    /// Keeps the domain and its watchdog alive.
    _domain: Domain,
}

impl OpenLink {
    pub(crate) fn new(link: Link, domain: Domain) -> Self {
        Self {
            link,
            _domain: domain,
        }
    }
}

impl Drop for OpenLink {
    fn drop(&mut self) {
        self.link
            .fail(ConnectionError::Closed, OperationError::Flushed);
    }
}

/// Fails connections whose peer has stopped executing operations. Exits when no connections are
/// left.
async fn run_watchdog(weak_state: Weak<DomainState>, check_interval: Duration) {
    loop {
        tokio::time::sleep(check_interval).await;
        let Some(state) = weak_state.upgrade() else {
            return;
        };
        let mut timed_out_links = Vec::new();
        {
            let mut link_registry = state.link_registry.lock();
            link_registry.links.retain(|weak_link| {
                let Some(link) = weak_link.upgrade() else {
                    return false;
                };
                // Process pending completions first, so that an operation that has already
                // completed does not time out.
                link.request_completion(0);
                if link.queue_pair().send_queue.oldest_operation_age()
                    > Some(state.local_end.config.tunables.operation_timeout)
                {
                    timed_out_links.push(link);
                }
                true
            });
            if link_registry.links.is_empty() {
                link_registry.is_watchdog_running = false;
                return;
            }
        }
        for link in timed_out_links {
            let error = OperationError::RetryExceeded;
            link.fail(ConnectionError::Operation(error), error);
        }
    }
}

impl fmt::Debug for Domain {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "Domain({}, {:?}, {:?})",
            self.state.local_end.config.name,
            self.providers(),
            self.pool()
        )
    }
}
