//! The connection that all calls share: who makes it, and when another takes its place.
//!
//! One task makes it, for everybody who waits. A call that has another way, HTTP or the connection that is to be replaced, does not wait
//! for long. What runs on a connection when it is replaced goes on to its end there.

use super::config::ClientConfig;
use super::error::{Error, Failure};
use super::http::HttpClient;
use super::link::{Core, Link};
use super::{Client, Inner};
use std::os::fd::{AsRawFd as _, RawFd};
use std::sync::{Arc, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tenfour_rdma::{Domain, Endpoint};
use tenfour_types::Scaled as _;
use tenfour_types::native::SESSION_MS_MAX;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// After no gateway could be reached, calls that have another way take it for so long before one is tried again.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);
/// So long after somebody began to make a connection, those calls wait for it no more.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(1);
/// An hour before the gateway ends a session, whatever runs on it.
const REPLACE_AFTER: Duration = Duration::from_millis(SESSION_MS_MAX - 3_600_000);

/// How a call travels.
pub(crate) enum Route<'a> {
    Rdma(Arc<Link>),
    Http(&'a HttpClient),
}

/// The connection that calls use now, and the state from which the next one is made.
#[derive(Default)]
pub(super) struct SharedLink {
    link: Option<Arc<Link>>,
    /// When the link has to be replaced.
    pub(super) replace_at: Option<Instant>,
    /// The endpoint that let us in the last time.
    endpoint: usize,
    connecting: Option<Connecting>,
    /// A gateway has let us in.
    has_connected: bool,
    /// When a gateway in trouble was left for another.
    last_failover: Option<Instant>,
    /// When no gateway could be reached, if that was so the last time.
    last_connect_failure: Option<Instant>,
    /// What is left of the connections that were made: each until it has let go of memory.
    connections: Vec<Weak<Core>>,
}

/// A connection that is being made.
#[derive(Clone)]
struct Connecting {
    since: Instant,
    result: watch::Receiver<Result<Arc<Link>, Error>>,
}

impl Connecting {
    /// Waits for it.
    async fn wait(mut self) -> Result<Arc<Link>, Error> {
        // The task that makes it may have ended with its runtime: then what stands there from the beginning is the result.
        let _ = self.result.changed().await;
        self.result.borrow().clone()
    }
}

impl SharedLink {
    /// Endpoints in the order in which they are tried, beginning with the one that let us in the last time. What is to replace a connection
    /// that still serves is made there or not at all: a gateway that has no room for a second one is no reason to go elsewhere. It is asked
    /// again until it has, or the session has ended.
    fn order(&self, endpoints: &[Endpoint]) -> Vec<(usize, Endpoint)> {
        let count = if self.link.is_some() { 1 } else { endpoints.len() };
        endpoints.iter().cloned().enumerate().cycle().skip(self.endpoint).take(count).collect()
    }

    /// Leaves a gateway that has served nothing for a while for the next one. Not again soon: what it cannot do may be nobody's to do.
    fn fail_over_if_unhealthy(&mut self, endpoints: usize) {
        let since = self.link.as_ref().and_then(|link| link.core.state().failing_since);
        let is_unhealthy = since.is_some_and(|since| since.elapsed() >= FALLBACK_TIMEOUT.scaled());
        if is_unhealthy
            && endpoints > 1
            && self.last_failover.is_none_or(|at| at.elapsed() >= RECONNECT_INTERVAL)
        {
            (self.link, self.last_failover) = (None, Some(Instant::now()));
            self.endpoint = (self.endpoint + 1) % endpoints;
        }
    }

    pub(super) fn record_result(&mut self, result: &Result<(Arc<Link>, usize), Error>) {
        self.connecting = None;
        match result {
            Ok((link, endpoint)) => {
                self.connections.retain(|core| core.strong_count() > 0);
                self.connections.push(Arc::downgrade(&link.core));
                (self.link, self.endpoint, self.last_connect_failure) = (Some(link.clone()), *endpoint, None);
                (self.replace_at, self.has_connected) = (Some(Instant::now() + REPLACE_AFTER), true);
            }
            Err(error) if is_final(error) => {}
            Err(_) => self.last_connect_failure = Some(Instant::now()),
        }
    }
}

impl Inner {
    pub(super) fn shared_link(&self) -> MutexGuard<'_, SharedLink> {
        self.shared_link.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a connection as long as somebody wants it.
    fn connect(self: &Arc<Self>, shared: &mut SharedLink) -> Connecting {
        let (sender, result) = watch::channel(Err(Error::Broken));
        let connecting = Connecting { since: Instant::now(), result };
        shared.connecting = Some(connecting.clone());
        let order = shared.order(&self.config.endpoints);
        let (domain, config, inner) = (self.domain.clone(), self.config.clone(), Arc::downgrade(self));
        tokio::spawn(async move {
            let result = tokio::select! {
                result = connect_first(&domain, &config, order) => result,
                () = sender.closed() => return,
            };
            if let Some(inner) = inner.upgrade() {
                inner.shared_link().record_result(&result);
            }
            // Nobody may wait any more.
            let _ = sender.send(result.map(|(link, _)| link));
        });
        connecting
    }
}

impl Client {
    /// Ends the connection, and those that it replaced and that still have something to do. Calls that run fail, later ones make a new
    /// one.
    pub async fn disconnect(&self) {
        let (link, connections) = {
            let mut shared = self.inner.shared_link();
            (shared.link.take(), std::mem::take(&mut shared.connections))
        };
        let open = connections.iter().filter_map(Weak::upgrade);
        let closing: JoinSet<()> = open.map(|core| async move { core.connection.close().await }).collect();
        closing.join_all().await;
        drop(link);
    }

    /// By these descriptors gateways learn that this process is gone. They are to be closed in a child after a fork, which can do nothing else
    /// with this client: a gateway would take a parent that was killed for alive as long as the child lives.
    pub fn lifelines(&self) -> Vec<RawFd> {
        // A thread that the child does not have may hold it.
        let Ok(shared) = self.inner.shared_link.try_lock() else { return Vec::new() };
        let open = shared.connections.iter().filter_map(Weak::upgrade);
        open.map(|core| core.connection.liveness_fd().as_raw_fd()).collect()
    }

    /// Whether anybody has answered yet, over RDMA or HTTP.
    pub(super) fn has_reached_server(&self) -> bool {
        self.inner.http.as_ref().is_some_and(HttpClient::has_responded)
            || self.inner.shared_link().has_connected
    }

    /// The way that a call takes.
    pub(crate) async fn route(&self) -> Result<Route<'_>, Failure> {
        self.route_with_timeout(FALLBACK_TIMEOUT.scaled()).await
    }

    /// The same. When there is another way, a connection that is being made is waited for so long.
    pub(super) async fn route_with_timeout(&self, max_wait: Duration) -> Result<Route<'_>, Failure> {
        let Inner { config, http, .. } = &*self.inner;
        let (connecting, fallback, max_wait) = {
            let mut shared = self.inner.shared_link();
            drop(shared.link.take_if(|link| !link.is_usable()));
            shared.fail_over_if_unhealthy(config.endpoints.len());
            let is_old = shared.replace_at.is_some_and(|at| at <= Instant::now());
            let fallback = match shared.link.clone() {
                Some(link) if !is_old => return Ok(Route::Rdma(link)),
                Some(link) => Some(Route::Rdma(link)),
                None => http.as_ref().map(Route::Http),
            };
            let is_too_soon = shared.last_connect_failure.is_some_and(|at| at.elapsed() < RECONNECT_INTERVAL);
            // One whose runtime has ended comes to nothing.
            let started =
                shared.connecting.clone().filter(|connecting| connecting.result.has_changed().is_ok());
            match (started, fallback) {
                (None, Some(fallback)) if is_too_soon || config.endpoints.is_empty() => return Ok(fallback),
                (started, fallback) => {
                    let max_wait =
                        if shared.last_connect_failure.is_some() { Duration::ZERO } else { max_wait };
                    (started.unwrap_or_else(|| self.inner.connect(&mut shared)), fallback, max_wait)
                }
            }
        };
        let max_wait = max_wait.saturating_sub(connecting.since.elapsed());
        let Some(fallback) = fallback else {
            return connecting.wait().await.map(Route::Rdma).map_err(Failure::not_applied);
        };
        match timeout(max_wait, connecting.wait()).await {
            Ok(Ok(link)) => Ok(Route::Rdma(link)),
            Ok(Err(error)) if is_final(&error) => Err(Failure::not_applied(error)),
            Ok(Err(_)) | Err(_) => Ok(fallback),
        }
    }
}

/// Connects to the first endpoint that lets this user in.
async fn connect_first(
    domain: &Domain,
    config: &ClientConfig,
    order: Vec<(usize, Endpoint)>,
) -> Result<(Arc<Link>, usize), Error> {
    let mut last_error = Error::Config("specify at least one endpoint".to_owned());
    for (number, endpoint) in order {
        match Link::connect(domain, &endpoint, config).await.map_err(|error| error.with_endpoint(&endpoint)) {
            Ok(link) => return Ok((link, number)),
            Err(error) if is_final(&error) => return Err(error),
            // Who is away now may be there later; a device that this machine does not have will not.
            Err(error) if error.is_retryable() || !last_error.is_retryable() => last_error = error,
            Err(_) => {}
        }
    }
    Err(last_error)
}

/// Whether a gateway does not know this user: no other will, and HTTP neither. Or whether the other end is not to be trusted: who stands
/// between must not bring a client to HTTP in silence.
fn is_final(error: &Error) -> bool {
    matches!(error, Error::Refused(_) | Error::Untrusted(_)) && !error.is_retryable()
}

#[cfg(test)]
mod tests;
