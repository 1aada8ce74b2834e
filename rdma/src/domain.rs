//! A domain: one registered pool, the providers that carry its connections, and the clock that watches these.
//!
//! Memory of the pool can go over any of the connections, whichever provider carries each: a fan-out may go to some peers through
//! shared memory and to others over TCP. What peers of one domain can see of its pool is told in `shm`: whoever must not is
//! given a domain of its own.

use crate::config::{CONNECTIONS_MAX, DomainConfig};
use crate::link::{Link, WeakLink};
use crate::local::LocalEnd;
use crate::memory::Pool;
use crate::{ConnectError, ConnectionError, OpenError, OperationError, Provider};
#[cfg(feature = "verbs")]
use crate::{rails::Rails, verbs};
use parking_lot::Mutex;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How often outstanding operations are looked at; a timeout is late by at most twice this.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Clones share the domain; it ends with the last of its clones, listeners and connections.
#[derive(Clone)]
pub struct Domain {
    shared: Arc<Shared>,
}

struct Shared {
    /// Before the pool, whose registrations they hold.
    #[cfg(feature = "verbs")]
    devices: Option<Arc<verbs::Devices>>,
    local: LocalEnd,
    links: Mutex<Links>,
}

#[derive(Default)]
struct Links {
    all: Vec<WeakLink>,
    /// Connections that are being made.
    reserved: usize,
    watched: bool,
}

impl Domain {
    /// Registers the pool. Neither listens nor connects, and needs no runtime.
    pub fn open(mut config: DomainConfig) -> Result<Domain, OpenError> {
        if config.providers.is_empty() {
            return Err(OpenError::NoProvider);
        }
        config.providers.iter().try_for_each(|provider| provider.available())?;
        config.tunables = config.tunables.scaled();
        let pool = pool(&config).map_err(|source| OpenError::Memory { bytes: config.pool_bytes, source })?;
        let shared = Arc::new(Shared {
            #[cfg(feature = "verbs")]
            devices: devices(&config, &pool)?,
            local: LocalEnd { config, pool },
            links: Mutex::default(),
        });
        let weak = Arc::downgrade(&shared);
        shared.local.pool.on_shortage(move || {
            let shared = weak.upgrade();
            let links =
                shared.map(|shared| shared.links.lock().all.iter().flat_map(WeakLink::upgrade).collect());
            let links: Vec<Link> = links.unwrap_or_default();
            links.iter().for_each(|link| link.request_completion(u64::MAX));
        });
        Ok(Self { shared })
    }

    /// As [`Domain::open`]; when that fails, without the providers that are `optional`, which is logged.
    pub fn open_with_fallback(config: DomainConfig, optional: &[Provider]) -> Result<Domain, OpenError> {
        let mut rest = config.clone();
        rest.providers.retain(|provider| !optional.contains(provider));
        match Self::open(config) {
            Err(error) if !rest.providers.is_empty() => {
                tracing::warn!(%error, without = ?optional, "failed to open an optional fabric provider; continuing without it");
                Self::open(rest)
            }
            opened => opened,
        }
    }

    /// The registered memory of this domain.
    pub fn pool(&self) -> &Pool {
        &self.shared.local.pool
    }

    /// What carries its connections.
    pub fn providers(&self) -> &[Provider] {
        &self.shared.local.config.providers
    }

    /// Whether it can listen at, and connect to, endpoints of this provider.
    pub fn supports(&self, provider: Provider) -> bool {
        self.providers().contains(&provider)
    }

    /// This end of its connections.
    pub(crate) fn local(&self) -> &LocalEnd {
        &self.shared.local
    }

    /// The RDMA devices of a domain that uses them.
    #[cfg(feature = "verbs")]
    pub(crate) fn devices(&self) -> std::io::Result<&Arc<verbs::Devices>> {
        self.shared.devices.as_ref().ok_or_else(|| std::io::ErrorKind::Unsupported.into())
    }

    /// Reserves one of the connections that this domain may have.
    pub(crate) fn reserve_connection(&self) -> Result<Reservation, ConnectError> {
        let mut links = self.shared.links.lock();
        if links.all.len() + links.reserved >= CONNECTIONS_MAX {
            links.all.retain(|link| link.upgrade().is_some());
        }
        if links.all.len() + links.reserved >= CONNECTIONS_MAX {
            return Err(ConnectError::TooMany);
        }
        links.reserved += 1;
        Ok(Reservation { domain: self.clone() })
    }
}

/// Memory that each of the domain's providers can use, near the devices.
fn pool(config: &DomainConfig) -> std::io::Result<Pool> {
    let name = format!("tenfour-{}", config.name);
    #[cfg(feature = "verbs")]
    if config.providers.contains(&Provider::Verbs) {
        let nodes = Rails::discover().numa_nodes();
        return match config.providers.contains(&Provider::Shm) {
            true => Pool::create_near(&name, config.pool_bytes, nodes),
            false => Pool::create_for_devices(&name, config.pool_bytes, nodes),
        };
    }
    Pool::create(&name, config.pool_bytes)
}

/// Registers the pool with the machine's device.
#[cfg(feature = "verbs")]
fn devices(config: &DomainConfig, pool: &Pool) -> Result<Option<Arc<verbs::Devices>>, OpenError> {
    if !config.providers.contains(&Provider::Verbs) {
        return Ok(None);
    }
    let devices = verbs::Devices::open(pool, config.tunables.spin);
    devices.map(Some).map_err(|source| OpenError::Device { bytes: config.pool_bytes, source })
}

/// Room for one more connection; given back when it is dropped.
pub(crate) struct Reservation {
    domain: Domain,
}

impl Reservation {
    /// Takes a new link under the domain's watch.
    pub(crate) fn open(self, link: Link) -> OpenLink {
        let shared = &self.domain.shared;
        let mut links = shared.links.lock();
        links.all.push(link.downgrade());
        if !std::mem::replace(&mut links.watched, true) {
            let interval = WATCH_INTERVAL.min(shared.local.config.tunables.operation_timeout / 2);
            tokio::spawn(watchdog(Arc::downgrade(shared), interval.max(Duration::from_millis(10))));
        }
        OpenLink::new(link, self.domain.clone())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.domain.shared.links.lock().reserved -= 1;
    }
}

/// What the clones of a connection and its completions share; the last one dropped closes.
pub(crate) struct OpenLink {
    pub(crate) link: Link,
    /// Keeps the watch over this connection going.
    _domain: Domain,
}

impl OpenLink {
    pub(crate) fn new(link: Link, domain: Domain) -> Self {
        Self { link, _domain: domain }
    }
}

impl Drop for OpenLink {
    fn drop(&mut self) {
        self.link.fail(ConnectionError::Closed, OperationError::Flushed);
    }
}

/// Fails connections whose peer does not execute operations any more; ends when there are none to watch.
async fn watchdog(shared: Weak<Shared>, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        let Some(shared) = shared.upgrade() else { return };
        let mut late = Vec::new();
        {
            let mut links = shared.links.lock();
            links.all.retain(|weak| {
                let Some(link) = weak.upgrade() else { return false };
                // Looks for completions that nobody has noticed yet, so that none of them counts as late.
                link.request_completion(0);
                if link.queue_pair().sends.oldest_age() > Some(shared.local.config.tunables.operation_timeout)
                {
                    late.push(link);
                }
                true
            });
            if links.all.is_empty() {
                links.watched = false;
                return;
            }
        }
        for link in late {
            let error = OperationError::RetryExceeded;
            link.fail(ConnectionError::Operation(error), error);
        }
    }
}

impl fmt::Debug for Domain {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Domain({}, {:?}, {:?})", self.shared.local.config.name, self.providers(), self.pool())
    }
}
