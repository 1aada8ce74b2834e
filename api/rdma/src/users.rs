//! Per-user limits for connected RDMA clients. Also watches the cluster configuration, so that a
//! client's session ends when its credentials are revoked.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tenfour_metadata_client::api::Config;
use tenfour_ops::Backend;
use tenfour_ops::user_shares::UserShare;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

/// A user may have this many requests in flight, across all connections, or two for each connection
/// that it may open if that is more.
const REQUESTS_PER_USER_MIN: usize = 1024;
/// Interval between checks for a change in the gateway's cached configuration. The cache itself is
/// refreshed every `CONFIG_REFRESH_INTERVAL`.
///
/// A session must end within one second after its credentials are revoked. The sum of the two
/// intervals must therefore stay well below one second.
const CONFIG_POLL_INTERVAL: Duration = Duration::from_millis(50);
const CONFIG_REFRESH_INTERVAL: Duration = Duration::from_millis(400);

/// One user's resource limits.
pub(super) struct UserLimits {
    /// The user's share of the shared memory pool, in units of `ACCOUNTING_UNIT_BYTES`.
    pub(super) memory_permits: Arc<Semaphore>,
    pub(super) request_permits: Arc<Semaphore>,
    /// Reads that wait for an object to grow may hold only half of `request_permits`.
    pub(super) wait_permits: Semaphore,
    connection_count: AtomicUsize,
}

/// The limits of each user who has a connection.
pub(super) struct ConnectedUsers {
    limits_by_user: Mutex<HashMap<String, Weak<UserLimits>>>,
    memory_units_per_user: usize,
    connections_per_user: usize,
}

/// Counts as a connection of a user until dropped.
pub(super) struct UserConnection {
    limits: Arc<UserLimits>,
    private_pool_share: Option<UserShare>,
}

impl UserConnection {
    /// Also counts the connection's private memory pool against the user's share of those pools.
    pub(super) fn with_private_pool(mut self, share: UserShare) -> Self {
        self.private_pool_share = Some(share);
        self
    }
}

impl std::ops::Deref for UserConnection {
    type Target = UserLimits;

    fn deref(&self) -> &UserLimits {
        &self.limits
    }
}

impl Drop for UserConnection {
    fn drop(&mut self) {
        self.limits.connection_count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ConnectedUsers {
    pub(super) fn new(memory_units_per_user: usize, connections_per_user: usize) -> Self {
        Self {
            limits_by_user: Mutex::default(),
            memory_units_per_user,
            connections_per_user,
        }
    }

    /// Registers a new connection of `user`. Returns `None` if the user has reached the connection
    /// limit.
    pub(super) fn register_connection(&self, user: &str) -> Option<UserConnection> {
        let mut limits_by_user = self.limits_by_user.lock();
        let user_limits = match limits_by_user.get(user).and_then(Weak::upgrade) {
            Some(user_limits) => user_limits,
            None => {
                limits_by_user.retain(|_, user_limits| user_limits.strong_count() > 0);
                let requests_max = REQUESTS_PER_USER_MIN.max(2 * self.connections_per_user);
                let user_limits = Arc::new(UserLimits {
                    memory_permits: Arc::new(Semaphore::new(self.memory_units_per_user)),
                    request_permits: Arc::new(Semaphore::new(requests_max)),
                    wait_permits: Semaphore::new(requests_max / 2),
                    connection_count: AtomicUsize::new(0),
                });
                limits_by_user.insert(user.to_owned(), Arc::downgrade(&user_limits));
                user_limits
            }
        };
        if user_limits.connection_count.load(Ordering::Relaxed) >= self.connections_per_user {
            return None;
        }
        user_limits.connection_count.fetch_add(1, Ordering::Relaxed);
        Some(UserConnection {
            limits: user_limits,
            private_pool_share: None,
        })
    }
}

/// Notifies sessions of each new configuration version.
///
/// A metadata replica normally pushes updates to the gateway's cache within milliseconds. A network
/// partition can stop these pushes, so this task also refreshes the cache explicitly while clients
/// are connected.
pub(super) async fn watch_config(
    backend: Arc<dyn Backend>,
    config_sender: watch::Sender<Arc<Config>>,
) {
    let mut last_refresh_at = Instant::now();
    while !config_sender.is_closed() {
        sleep(CONFIG_POLL_INTERVAL).await;
        // The server itself holds one receiver, so a higher count means that clients are connected.
        if config_sender.receiver_count() > 1
            && last_refresh_at.elapsed() >= CONFIG_REFRESH_INTERVAL
        {
            last_refresh_at = Instant::now();
            // Limit the wait. A stalled refresh would otherwise stop this loop from forwarding
            // pushed updates to the sessions.
            match timeout(CONFIG_REFRESH_INTERVAL, backend.refresh_config()).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    tracing::debug!(%error, "failed to refresh users from the metadata service");
                }
                Err(_) => tracing::debug!("timed out refreshing users from the metadata service"),
            }
        }
        let config = backend.config();
        config_sender.send_if_modified(|current_config| {
            let has_changed = config.version != current_config.version;
            *current_config = config;
            has_changed
        });
    }
}
