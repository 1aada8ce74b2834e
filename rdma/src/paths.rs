//! Keeps requests off RDMA paths that do not work.
//!
//! Connection setup uses only small packets, and RoCE does not discover a path's MTU. A `verbs`
//! connection can therefore be established, and then fail every transfer. So a new connection must
//! first exchange large messages ([`PathHealth::prove`]), and a path that failed is *suspended* for
//! a time that doubles with each failure.
//!
//! A peer that is down looks the same as a broken path. A failed path is therefore only a *suspect*
//! until the peer has been reached in another way.

use crate::{ConnectError, Connection, ConnectionError, Endpoint, Provider, notices};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tenfour_types::Scaled;
use thiserror::Error;
use tokio::time::timeout;

const INITIAL_SUSPENSION: Duration = Duration::from_secs(15);
/// The longest suspension is 16 times the initial one.
const DOUBLINGS_MAX: u32 = 4;
/// A path's failures are forgotten after this many initial suspensions without one.
const HISTORY_SUSPENSIONS: u32 = 64;
/// Long enough to connect over a fallback. A peer that is reached later may have restarted.
const SUSPICION_LIFETIME: Duration = Duration::from_secs(5);
/// Longer than the device retransmits, so that a slow peer is not mistaken for a bad path.
const PROOF_TIMEOUT: Duration = Duration::from_secs(3);
/// After this much time on failing RDMA endpoints, the fallbacks are tried before any further one.
const FALLBACK_DELAY: Duration = Duration::from_millis(1500);

/// How a path failed. The messages include the likely causes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum PathFault {
    #[error("no connection could be established")]
    Unreachable,
    #[error(
        "the path drops large packets: the MTU probably differs between the two hosts, or is lower \
         on a switch between them (check with `tenfour doctor --peer`)"
    )]
    DropsLargePackets,
    #[error(
        "the connection broke: the path probably loses packets, or its MTU has changed (check with \
         `tenfour doctor --peer`)"
    )]
    Disconnected,
}

/// The recent failures of the paths to some endpoints.
pub struct PathHealth {
    /// The provider whose paths are tracked. The others are its fallbacks.
    provider: Provider,
    initial_suspension: Duration,
    fallback_delay: Duration,
    paths: Mutex<HashMap<Endpoint, Path>>,
}

struct Path {
    suspected_fault: Option<PathFault>,
    last_fault_at: Instant,
    doubling_count: u32,
    /// Set from a confirmed failure until the path is proven again, even if the time has passed.
    suspended_until: Option<Instant>,
}

impl Path {
    fn is_suspect(&self, now: Instant) -> bool {
        self.suspected_fault.is_some() && now < self.last_fault_at + SUSPICION_LIFETIME.scaled()
    }

    fn is_suspended(&self, now: Instant) -> bool {
        self.is_suspect(now) || self.suspended_until.is_some_and(|end| now < end)
    }
}

impl Default for PathHealth {
    fn default() -> Self {
        Self::new(Provider::Verbs, INITIAL_SUSPENSION.scaled())
    }
}

impl PathHealth {
    /// Only `verbs` needs tracking. Tests without an RDMA device pass another `provider`.
    pub fn new(provider: Provider, initial_suspension: Duration) -> Self {
        Self {
            provider,
            initial_suspension,
            fallback_delay: FALLBACK_DELAY.scaled(),
            paths: Mutex::default(),
        }
    }

    pub fn initial_suspension(&self) -> Duration {
        self.initial_suspension
    }

    /// Whether connections to `endpoint` need a proof, and its failures are recorded.
    pub fn tracks(&self, endpoint: &Endpoint) -> bool {
        endpoint.provider() == self.provider
    }

    /// Whether the path should be tried only as a last resort.
    pub fn is_suspended(&self, endpoint: &Endpoint) -> bool {
        let paths = self.paths.lock();
        paths
            .get(endpoint)
            .is_some_and(|path| path.is_suspended(Instant::now()))
    }

    /// Whether the path has failed, and has not been proven since.
    pub fn has_failed(&self, endpoint: &Endpoint) -> bool {
        let paths = self.paths.lock();
        paths
            .get(endpoint)
            .is_some_and(|path| path.is_suspect(Instant::now()) || path.suspended_until.is_some())
    }

    /// Yields `endpoints` with their indexes, for connection attempts one after the other. Suspended
    /// paths come last, and so do all tracked ones once the attempts have taken `FALLBACK_DELAY`.
    pub fn attempts(&self, endpoints: &[Endpoint]) -> impl Iterator<Item = (usize, Endpoint)> {
        let mut started_at: Option<Instant> = None;
        let mut remaining: Vec<_> = endpoints.iter().cloned().enumerate().collect();
        for path in self.paths.lock().values_mut() {
            if !path.is_suspect(Instant::now()) {
                path.suspected_fault = None;
            }
        }
        remaining.sort_by_cached_key(|(_, endpoint)| self.is_suspended(endpoint));
        std::iter::from_fn(move || {
            let is_late = started_at.is_some_and(|time| time.elapsed() >= self.fallback_delay);
            started_at.get_or_insert_with(Instant::now);
            let position = remaining
                .iter()
                .position(|(_, endpoint)| !(is_late && self.tracks(endpoint)));
            (!remaining.is_empty()).then(|| remaining.remove(position.unwrap_or(0)))
        })
    }

    /// Proves a new connection, if its path is tracked. `exchange` must send and receive messages
    /// that are larger than any packet, and return whether they arrived.
    pub async fn prove(
        &self,
        endpoint: &Endpoint,
        connection: &Connection,
        exchange: impl Future<Output = bool>,
    ) -> Result<(), PathFault> {
        if !self.tracks(endpoint) || timeout(PROOF_TIMEOUT.scaled(), exchange).await == Ok(true) {
            return Ok(());
        }
        if connection.error().is_some_and(is_orderly_close) {
            self.suspect(endpoint, PathFault::Unreachable);
            return Err(PathFault::Unreachable);
        }
        // The peer has just responded to small packets, so it is not down.
        self.suspect(endpoint, PathFault::DropsLargePackets);
        self.confirm_suspects(std::slice::from_ref(endpoint));
        Err(PathFault::DropsLargePackets)
    }

    /// Makes the path a suspect, unless `error` is the peer's or this process's own decision.
    pub fn record_connect_error(&self, endpoint: &Endpoint, error: &ConnectError) {
        if matches!(error, ConnectError::Io(_) | ConnectError::Timeout) {
            self.suspect(endpoint, PathFault::Unreachable);
        }
    }

    /// Makes the path of a connection that has ended a suspect, unless either end closed it.
    /// Returns whether it did.
    pub fn record_disconnect(&self, endpoint: &Endpoint, error: Option<ConnectionError>) -> bool {
        let is_suspect =
            self.tracks(endpoint) && error.is_some_and(|error| !is_orderly_close(error));
        if is_suspect {
            self.suspect(endpoint, PathFault::Disconnected);
        }
        is_suspect
    }

    /// Records a proven connection to `endpoint`, which confirms the suspects among the peer's other
    /// endpoints. A later failure of the path still doubles its suspension.
    pub fn record_success(&self, endpoint: &Endpoint, peer_endpoints: &[Endpoint]) {
        if let Some(path) = self.paths.lock().get_mut(endpoint) {
            path.suspected_fault = None;
            if path.suspended_until.take().is_some() {
                notices::clear_failed_path(endpoint);
            }
        }
        self.confirm_suspects(peer_endpoints);
    }

    /// Records that none of a peer's endpoints works, so its paths are not to blame.
    pub fn record_outage(&self, peer_endpoints: &[Endpoint]) {
        let mut paths = self.paths.lock();
        for endpoint in peer_endpoints {
            if let Some(path) = paths.get_mut(endpoint) {
                path.suspected_fault = None;
            }
        }
    }

    /// Suspends and reports the suspects among `endpoints`.
    pub fn confirm_suspects(&self, endpoints: &[Endpoint]) {
        let mut paths = self.paths.lock();
        for endpoint in endpoints {
            let Some(path) = paths.get_mut(endpoint) else {
                continue;
            };
            let Some(fault) = path.suspected_fault.take() else {
                continue;
            };
            let mut suspension = self.initial_suspension;
            // An unreachable path never carries a request, and `Domain::connect` reports it.
            if fault != PathFault::Unreachable {
                suspension *= 1 << path.doubling_count;
                path.doubling_count = DOUBLINGS_MAX.min(path.doubling_count + 1);
                notices::report_failed_path(endpoint, fault.to_string(), suspension);
            }
            path.suspended_until = Some(Instant::now() + suspension);
        }
    }

    fn suspect(&self, endpoint: &Endpoint, fault: PathFault) {
        if !self.tracks(endpoint) {
            return;
        }
        let now = Instant::now();
        let history_duration = self.initial_suspension * HISTORY_SUSPENSIONS;
        let mut paths = self.paths.lock();
        paths.retain(|_, path| now < path.last_fault_at + history_duration);
        let path = paths.entry(endpoint.clone()).or_insert(Path {
            suspected_fault: None,
            last_fault_at: now,
            doubling_count: 0,
            suspended_until: None,
        });
        path.suspected_fault = Some(fault);
        path.last_fault_at = now;
    }
}

fn is_orderly_close(error: ConnectionError) -> bool {
    matches!(error, ConnectionError::Closed | ConnectionError::PeerClosed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROKEN: Option<ConnectionError> = Some(ConnectionError::PeerGone);
    const SECOND: Duration = Duration::from_secs(1);

    /// Each test has its own `host`, since notices are process-wide.
    fn endpoints_of(host: u8) -> [Endpoint; 3] {
        ["verbs:10.0.1", "verbs:10.0.2", "tcp:10.0.1"]
            .map(|prefix| format!("{prefix}.{host}:1").parse().unwrap())
    }

    fn advance(health: &PathHealth, duration: Duration) {
        for path in health.paths.lock().values_mut() {
            path.last_fault_at -= duration;
            path.suspended_until = path.suspended_until.map(|end| end - duration);
        }
    }

    fn attempt_order(health: &PathHealth, endpoints: &[Endpoint]) -> Vec<usize> {
        health.attempts(endpoints).map(|(index, _)| index).collect()
    }

    fn is_reported(endpoint: &Endpoint) -> bool {
        let name = endpoint.to_string();
        notices::unexpired()
            .iter()
            .any(|notice| notice.is_warning && notice.text.contains(&name))
    }

    #[test]
    fn suspension_doubles_although_the_path_works_in_between() {
        let endpoints = endpoints_of(1);
        let [rdma, _, tcp] = &endpoints;
        let health = PathHealth::new(Provider::Verbs, 15 * SECOND);
        // The last failure follows so late that the earlier ones are forgotten.
        for (lifetime, expected) in [
            (0, 15),
            (99, 30),
            (0, 60),
            (0, 120),
            (0, 240),
            (0, 240),
            (999, 15),
        ] {
            advance(&health, lifetime * SECOND);
            assert!(health.record_disconnect(rdma, BROKEN));
            assert_eq!(attempt_order(&health, &endpoints), [1, 2, 0]);
            health.record_success(tcp, &endpoints);
            advance(&health, (expected - 5) * SECOND);
            assert!(health.is_suspended(rdma) && is_reported(rdma));
            advance(&health, 5 * SECOND);
            assert!(!health.is_suspended(rdma) && health.has_failed(rdma));
            health.record_success(rdma, &endpoints);
            assert!(!health.has_failed(rdma) && !is_reported(rdma));
        }
    }

    #[test]
    fn path_is_not_blamed_for_a_peer_that_stops_or_restarts() {
        let endpoints = endpoints_of(2);
        let [rdma, _, tcp] = &endpoints;
        let health = PathHealth::default();
        assert!(!health.record_disconnect(rdma, Some(ConnectionError::PeerClosed)));
        assert!(!health.record_disconnect(tcp, BROKEN));
        health.record_connect_error(rdma, &ConnectError::Rejected);
        assert!(!health.has_failed(rdma));

        health.record_disconnect(rdma, BROKEN);
        health.record_outage(&endpoints);
        health.record_success(tcp, &endpoints);
        assert!(!health.has_failed(rdma));

        health.record_disconnect(rdma, BROKEN);
        advance(&health, SUSPICION_LIFETIME.scaled());
        assert_eq!(attempt_order(&health, &endpoints), [0, 1, 2]);
        health.record_success(tcp, &endpoints);
        assert!(!health.has_failed(rdma) && !is_reported(rdma));
    }

    #[test]
    fn slow_failures_do_not_delay_the_fallback_for_each_endpoint() {
        let endpoints = endpoints_of(3);
        let health = PathHealth {
            fallback_delay: Duration::ZERO,
            ..PathHealth::default()
        };
        assert_eq!(attempt_order(&health, &endpoints), [0, 2, 1]);
    }
}
