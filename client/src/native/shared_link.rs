//! Establishes and replaces the gateway connection (`Link`) that all calls of a client share.
//!
//! A single task connects on behalf of all waiting calls. A call waits only briefly for the new
//! connection if it has a fallback route, which is either HTTP or the old connection. When a
//! connection is replaced, its calls in flight run to completion on it.
//!
//! An RDMA path carries calls only once it is proven. After it has failed, calls use the next
//! endpoint or HTTP, and the path is retried in the background with backoff ([`PathHealth`]).

use super::config::ClientConfig;
use super::discovery::Discovery;
use super::error::{AttemptFailure, Error};
use super::http::HttpClient;
use super::link::{Link, LinkCore};
use super::{Client, ClientInner};
use std::os::fd::{AsRawFd as _, RawFd};
use std::sync::{Arc, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tenfour_rdma::{ConnectError, Domain, Endpoint, PathHealth};
use tenfour_types::Scaled as _;
use tenfour_types::native::SESSION_LIFETIME_MS_MAX;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// After a failed connection attempt, calls use their fallback route for this long before the
/// client tries to connect again. Also the minimum time between two failovers to another gateway.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);
/// Replaces `RECONNECT_INTERVAL` if the S3 endpoint has responded without any RDMA endpoints.
const REDISCOVERY_INTERVAL: Duration = Duration::from_mins(1);
/// Used for two timeouts:
///
/// - How long a call that has a fallback waits for a connection attempt, measured from the
///   attempt's start.
/// - How long a gateway must keep returning `ServiceUnavailable` before the client fails over.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(1);
/// Age at which a connection is replaced. This is one hour less than the gateway's limit on a
/// session's lifetime, so that calls in flight have time to finish.
const LINK_MAX_AGE: Duration = Duration::from_millis(SESSION_LIFETIME_MS_MAX - 3_600_000);

/// The transport chosen for a call.
pub(crate) enum Route<'a> {
    Rdma(Arc<Link>),
    Http(&'a HttpClient),
}

/// The current connection, and the state needed to establish the next one.
#[derive(Default)]
pub(super) struct SharedLink {
    current_link: Option<Arc<Link>>,
    discovery: Option<Discovery>,
    /// Replaces the configured endpoints.
    discovered_endpoints: Option<Vec<Endpoint>>,
    /// When `current_link` reaches `LINK_MAX_AGE` and has to be replaced.
    pub(super) replacement_time: Option<Instant>,
    /// Index of the endpoint to try first. Normally this is the last endpoint that accepted a
    /// connection. A failover advances it to the next one.
    first_endpoint_index: usize,
    pending_connect: Option<PendingConnect>,
    /// Whether any gateway has ever accepted a connection.
    has_connected: bool,
    /// Time of the last failover from an unhealthy gateway.
    last_failover_time: Option<Instant>,
    /// Set if the last connection attempt failed. Calls with a fallback start no other before this.
    next_connect_time: Option<Instant>,
    /// All connections that may still be open and hold registered memory, including replaced ones.
    all_link_cores: Vec<Weak<LinkCore>>,
    path_health: Arc<PathHealth>,
    /// When to check whether `current_link` is the fallback for an RDMA path that is due for a retry.
    next_upgrade_time: Option<Instant>,
}

/// What the tasks that connect need of the client.
struct Connector {
    domain: Domain,
    config: ClientConfig,
    path_health: Arc<PathHealth>,
    has_http_fallback: bool,
}

/// A connection attempt in progress.
#[derive(Clone)]
struct PendingConnect {
    started_at: Instant,
    result_rx: watch::Receiver<Result<Arc<Link>, Error>>,
}

impl PendingConnect {
    async fn wait(mut self) -> Result<Arc<Link>, Error> {
        // `changed` fails if the connecting task was dropped with its runtime. The result is then
        // the channel's initial value, `Error::Broken`.
        let _ = self.result_rx.changed().await;
        self.result_rx.borrow().clone()
    }
}

impl SharedLink {
    pub(super) fn new(discovery: Option<Discovery>) -> Self {
        Self {
            discovery,
            ..Self::default()
        }
    }

    fn endpoints<'a>(&'a self, config: &'a ClientConfig) -> &'a [Endpoint] {
        self.discovered_endpoints
            .as_ref()
            .unwrap_or(&config.endpoints)
    }

    /// Returns the endpoints to try, with their indexes, starting at `first_endpoint_index`.
    ///
    /// If the current connection still works and is being replaced only because of its age, returns
    /// only that connection's endpoint. The client then stays with its gateway, even if that
    /// gateway has no capacity for a second connection. The client keeps retrying until it connects
    /// or the current session ends.
    fn endpoints_to_try(&self, endpoints: &[Endpoint]) -> Vec<(usize, Endpoint)> {
        let endpoint_count = if self.current_link.is_some() {
            1
        } else {
            endpoints.len()
        };
        endpoints
            .iter()
            .cloned()
            .enumerate()
            .cycle()
            .skip(self.first_endpoint_index)
            .take(endpoint_count)
            .collect()
    }

    /// Switches to the next gateway if the current one keeps returning `ServiceUnavailable`.
    /// Switching is rate-limited, because the cause may affect all gateways.
    fn fail_over_if_unhealthy(&mut self, endpoint_count: usize) {
        let unavailable_since = self
            .current_link
            .as_ref()
            .and_then(|link| link.core.lock_state().unavailable_since);
        let is_unhealthy = unavailable_since.is_some_and(|unavailable_since| {
            unavailable_since.elapsed() >= FALLBACK_TIMEOUT.scaled()
        });
        if is_unhealthy
            && endpoint_count > 1
            && self
                .last_failover_time
                .is_none_or(|time| time.elapsed() >= RECONNECT_INTERVAL)
        {
            self.current_link = None;
            self.last_failover_time = Some(Instant::now());
            self.first_endpoint_index = (self.first_endpoint_index + 1) % endpoint_count;
        }
    }

    /// Returns the RDMA endpoint to retry, if one is due. Only endpoints that rank higher than the
    /// current one are retried, one at a time.
    fn take_due_upgrade(&mut self, config: &ClientConfig) -> Option<(usize, Endpoint)> {
        let now = Instant::now();
        self.next_upgrade_time.take_if(|time| *time <= now)?;
        let health = &self.path_health;
        let endpoints = self.endpoints(config);
        let better_endpoints = endpoints.get(..self.first_endpoint_index)?;
        if health.tracks(endpoints.get(self.first_endpoint_index)?)
            || !better_endpoints
                .iter()
                .any(|endpoint| health.has_failed(endpoint))
        {
            return None;
        }
        let upgrade = better_endpoints
            .iter()
            .cloned()
            .enumerate()
            .find(|(_, endpoint)| health.tracks(endpoint) && !health.is_suspended(endpoint));
        self.next_upgrade_time = Some(now + health.initial_suspension());
        upgrade
    }

    pub(super) fn record_connect_result(&mut self, result: &Result<(Arc<Link>, usize), Error>) {
        self.pending_connect = None;
        match result {
            Ok((link, endpoint_index)) => {
                self.all_link_cores.retain(|core| core.strong_count() > 0);
                self.all_link_cores.push(Arc::downgrade(&link.core));
                (
                    self.current_link,
                    self.first_endpoint_index,
                    self.next_connect_time,
                ) = (Some(link.clone()), *endpoint_index, None);
                (self.replacement_time, self.has_connected) =
                    (Some(Instant::now() + LINK_MAX_AGE), true);
                self.next_upgrade_time =
                    Some(Instant::now() + self.path_health.initial_suspension());
            }
            Err(error) if is_fatal_connect_error(error) => {}
            Err(Error::Config(_)) if self.discovery.is_some() && !self.has_connected => {
                self.next_connect_time = Some(Instant::now() + REDISCOVERY_INTERVAL);
            }
            Err(_) => self.next_connect_time = Some(Instant::now() + RECONNECT_INTERVAL),
        }
    }
}

impl ClientInner {
    pub(super) fn lock_shared_link(&self) -> MutexGuard<'_, SharedLink> {
        self.shared_link
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn connector(&self, shared_link: &SharedLink) -> Connector {
        Connector {
            domain: self.domain.clone(),
            config: self.config.clone(),
            path_health: shared_link.path_health.clone(),
            has_http_fallback: self.http_client.is_some(),
        }
    }

    /// Retries a failed RDMA path if that is due, and replaces `fallback_link` once it is proven. No
    /// call waits for this.
    fn upgrade_if_due(self: &Arc<Self>, shared_link: &mut SharedLink, fallback_link: &Arc<Link>) {
        let Some((index, endpoint)) = shared_link.take_due_upgrade(&self.config) else {
            return;
        };
        let connector = self.connector(shared_link);
        let weak_inner = Arc::downgrade(self);
        let fallback_link = Arc::downgrade(fallback_link);
        tokio::spawn(async move {
            let endpoints = std::slice::from_ref(&endpoint);
            let Ok(link) = Box::pin(connector.connect(&endpoint, endpoints)).await else {
                return connector.path_health.confirm_suspects(endpoints);
            };
            let Some(inner) = weak_inner.upgrade() else {
                return;
            };
            let mut shared_link = inner.lock_shared_link();
            let current_link = shared_link.current_link.as_ref();
            if current_link.is_some_and(|current| Arc::as_ptr(current) == fallback_link.as_ptr()) {
                shared_link.record_connect_result(&Ok((link, index)));
            }
        });
    }

    /// Spawns a task that connects to a gateway. The task keeps running if the calls stop waiting
    /// for it, and is abandoned only when the client is dropped.
    fn connect(self: &Arc<Self>, shared_link: &mut SharedLink) -> PendingConnect {
        let (result_tx, result_rx) = watch::channel(Err(Error::Broken));
        let pending_connect = PendingConnect {
            started_at: Instant::now(),
            result_rx,
        };
        shared_link.pending_connect = Some(pending_connect.clone());
        let endpoints = shared_link.endpoints_to_try(shared_link.endpoints(&self.config));
        let discovery = shared_link
            .discovery
            .clone()
            .filter(|_| shared_link.current_link.is_none());
        let has_connected = shared_link.has_connected;
        let connector = self.connector(shared_link);
        let weak_inner = Arc::downgrade(self);
        tokio::spawn(async move {
            let connect = |endpoints| Box::pin(connector.connect_to_first_available(endpoints));
            let discover_and_connect = async {
                let Some(discovery) = discovery else {
                    return connect(endpoints).await;
                };
                // A failover must not wait for the S3 endpoint, which may be the failed gateway.
                let mut known_endpoints_error = None;
                if has_connected {
                    match connect(endpoints.clone()).await {
                        Err(error) if !is_fatal_connect_error(&error) => {
                            known_endpoints_error = Some(error);
                        }
                        result => return result,
                    }
                }
                match (discovery.endpoints().await, known_endpoints_error) {
                    (Ok(discovered), _) => {
                        if let Some(inner) = weak_inner.upgrade() {
                            inner.lock_shared_link().discovered_endpoints =
                                Some(discovered.clone());
                        }
                        connect(discovered.into_iter().enumerate().collect()).await
                    }
                    (Err(_), None) if !endpoints.is_empty() => connect(endpoints).await,
                    (Err(error), None) | (Err(_), Some(error)) => Err(error),
                }
            };
            let result = tokio::select! {
                result = discover_and_connect => result,
                () = result_tx.closed() => return,
            };
            if let Some(inner) = weak_inner.upgrade() {
                inner.lock_shared_link().record_connect_result(&result);
            }
            // Sending fails if no caller is waiting any more, which is harmless.
            let _ = result_tx.send(result.map(|(link, _)| link));
        });
        pending_connect
    }
}

impl Client {
    /// Returns the configured or discovered RDMA endpoints, starting with the one last connected to.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let shared_link = self.inner.lock_shared_link();
        let endpoints = shared_link.endpoints(self.config());
        let rotated = endpoints
            .iter()
            .cycle()
            .skip(shared_link.first_endpoint_index);
        rotated.take(endpoints.len()).cloned().collect()
    }

    /// Closes the connection, and any replaced connections that are still in use. Calls in flight
    /// fail; later calls reconnect.
    pub async fn disconnect(&self) {
        let (current_link, link_cores) = {
            let mut shared_link = self.inner.lock_shared_link();
            (
                shared_link.current_link.take(),
                std::mem::take(&mut shared_link.all_link_cores),
            )
        };
        let open_link_cores = link_cores.iter().filter_map(Weak::upgrade);
        let close_tasks: JoinSet<()> = open_link_cores
            .map(|core| async move { core.connection.close().await })
            .collect();
        close_tasks.join_all().await;
        drop(current_link);
    }

    /// Returns the file descriptors by which gateways detect that this process has exited. A forked
    /// child must close these descriptors, and must not otherwise use this client. If the child
    /// kept them open, gateways would consider a killed parent alive until the child exits.
    pub fn lifelines(&self) -> Vec<RawFd> {
        // After a fork, the lock may be held by a thread that does not exist in the child.
        let Ok(shared_link) = self.inner.shared_link.try_lock() else {
            return Vec::new();
        };
        let open_link_cores = shared_link.all_link_cores.iter().filter_map(Weak::upgrade);
        open_link_cores
            .flat_map(|core| {
                let mut liveness_fds = vec![core.connection.liveness_fd().as_raw_fd()];
                liveness_fds.extend(
                    core.node_links
                        .iter()
                        .flat_map(|node_links| node_links.lifelines()),
                );
                liveness_fds
            })
            .collect()
    }

    /// Whether any server has responded yet, over RDMA or HTTP.
    pub(super) fn has_reached_server(&self) -> bool {
        self.inner
            .http_client
            .as_ref()
            .is_some_and(HttpClient::server_has_responded)
            || self.inner.lock_shared_link().has_connected
    }

    /// Chooses the transport for a call, connecting if necessary.
    pub(crate) async fn choose_route(&self) -> Result<Route<'_>, AttemptFailure> {
        self.choose_route_with_timeout(FALLBACK_TIMEOUT.scaled())
            .await
    }

    /// Like `choose_route`, but a call that has a fallback waits up to `max_wait` for the
    /// connection.
    pub(super) async fn choose_route_with_timeout(
        &self,
        max_wait: Duration,
    ) -> Result<Route<'_>, AttemptFailure> {
        let ClientInner {
            config,
            http_client,
            ..
        } = &*self.inner;
        let (connect_attempt, fallback_route, max_wait) = {
            let mut shared_link = self.inner.lock_shared_link();
            drop(shared_link.current_link.take_if(|link| !link.is_usable()));
            let endpoint_count = shared_link.endpoints(config).len();
            shared_link.fail_over_if_unhealthy(endpoint_count);
            let is_due_for_replacement = shared_link
                .replacement_time
                .is_some_and(|time| time <= Instant::now());
            let fallback_route = match shared_link.current_link.clone() {
                Some(link) if !is_due_for_replacement => {
                    self.inner.upgrade_if_due(&mut shared_link, &link);
                    return Ok(Route::Rdma(link));
                }
                Some(link) => Some(Route::Rdma(link)),
                None => http_client.as_ref().map(Route::Http),
            };
            let is_reconnect_throttled = shared_link
                .next_connect_time
                .is_some_and(|time| Instant::now() < time);
            // Ignore a connection attempt whose runtime has shut down, because it will never
            // finish.
            let pending_connect = shared_link
                .pending_connect
                .clone()
                .filter(|attempt| attempt.result_rx.has_changed().is_ok());
            match (pending_connect, fallback_route) {
                (None, Some(fallback_route))
                    if is_reconnect_throttled
                        || (endpoint_count == 0 && shared_link.discovery.is_none()) =>
                {
                    return Ok(fallback_route);
                }
                (pending_connect, fallback_route) => {
                    let max_wait = if shared_link.next_connect_time.is_some() {
                        Duration::ZERO
                    } else {
                        max_wait
                    };
                    (
                        pending_connect.unwrap_or_else(|| self.inner.connect(&mut shared_link)),
                        fallback_route,
                        max_wait,
                    )
                }
            }
        };
        let remaining_wait = max_wait.saturating_sub(connect_attempt.started_at.elapsed());
        let Some(fallback_route) = fallback_route else {
            return connect_attempt
                .wait()
                .await
                .map(Route::Rdma)
                .map_err(AttemptFailure::not_applied);
        };
        match timeout(remaining_wait, connect_attempt.wait()).await {
            Ok(Ok(link)) => Ok(Route::Rdma(link)),
            Ok(Err(error)) if is_fatal_connect_error(&error) => {
                Err(AttemptFailure::not_applied(error))
            }
            Ok(Err(_)) | Err(_) => Ok(fallback_route),
        }
    }
}

impl Connector {
    /// Connects to the first endpoint that accepts the connection. Returns the index that came with
    /// it.
    async fn connect_to_first_available(
        &self,
        mut indexed_endpoints: Vec<(usize, Endpoint)>,
    ) -> Result<(Arc<Link>, usize), Error> {
        let health = &self.path_health;
        indexed_endpoints.sort_by_cached_key(|(_, endpoint)| health.has_failed(endpoint));
        let (indexes, endpoints): (Vec<usize>, Vec<Endpoint>) =
            indexed_endpoints.into_iter().unzip();
        let mut last_error =
            Error::Config("no gateway is configured: specify at least one endpoint".to_owned());
        for (position, endpoint) in health.attempts(&endpoints) {
            let result = match self.has_http_fallback && health.is_suspended(&endpoint) {
                true => Err(Error::Broken),
                false => self.connect(&endpoint, &endpoints).await,
            };
            match result.map_err(|error| error.with_endpoint(&endpoint)) {
                Ok(link) => return Ok((link, indexes[position])),
                Err(error) if is_fatal_connect_error(&error) => return Err(error),
                // Prefer a retryable error to a permanent one, so that the call is retried. For
                // example, one endpoint may need an RDMA device that this machine lacks, while
                // another is only temporarily unreachable.
                Err(error) if error.is_retryable() || !last_error.is_retryable() => {
                    last_error = error;
                }
                Err(_) => {}
            }
        }
        // If HTTP is the only fallback, nothing has shown that the gateways are down.
        if self.has_http_fallback && endpoints.iter().all(|endpoint| health.tracks(endpoint)) {
            health.confirm_suspects(&endpoints);
        } else {
            health.record_outage(&endpoints);
        }
        Err(last_error)
    }

    /// Logs in at one of `all_endpoints`, and proves its path.
    async fn connect(
        &self,
        endpoint: &Endpoint,
        all_endpoints: &[Endpoint],
    ) -> Result<Arc<Link>, Error> {
        let health = self.path_health.clone();
        let result = Link::connect(&self.domain, endpoint, &self.config).await;
        if let Err(Error::Connect(error)) = &result {
            health.record_connect_error(endpoint, error);
        }
        let link = result?;
        let connection = link.core.connection.clone();
        health
            .prove(endpoint, &connection, link.exchange_large_messages())
            .await
            .map_err(|fault| ConnectError::Io(std::io::Error::other(fault)))?;
        health.record_success(endpoint, all_endpoints);
        if health.tracks(endpoint) {
            let endpoint = endpoint.clone();
            let mut drop_signal = link.drop_signal.subscribe();
            tokio::spawn(async move {
                // Do not keep the connection open after the link is gone.
                tokio::select! {
                    () = connection.closed() => {}
                    _ = drop_signal.changed() => {}
                }
                health.record_disconnect(&endpoint, connection.error());
            });
        }
        Ok(link)
    }
}

/// Returns whether a connect error must fail the call, without trying other endpoints or HTTP.
/// Rejected credentials are fatal, because every endpoint would reject them. A peer's failure to
/// authenticate itself is fatal too. Otherwise an impostor could force a silent downgrade to HTTP.
fn is_fatal_connect_error(error: &Error) -> bool {
    matches!(error, Error::Refused(_) | Error::Untrusted(_)) && !error.is_retryable()
}

#[cfg(test)]
mod tests;
