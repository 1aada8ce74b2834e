//! Limits the number of connections. At the limit, the connection that has been idle longest is
//! closed (evicted) to admit a new one. If none is idle, a stalled uploader is evicted instead.
//! That is a client that stopped sending in the middle of a request body.

use super::tracker::RequestTracker;
use crate::body::idle::{IdleConnections, IdleKey, StalledUploaders};
use crate::body::progress::BodyProgress;
use crate::request::active::{ActiveRequests, ConnectionUser};
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// Interval between eviction attempts. An attempt frees nothing if no connection is idle, or if the
/// chosen connection has just received a request.
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);
/// A new connection that has sent no request yet counts as idle only after this long.
const FIRST_REQUEST_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// A client may stall mid-request for this long without being evicted, to allow for packet loss and
/// retransmission.
const STALLED_UPLOADER_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Limits a server's concurrent connections.
pub struct ConnectionLimiter {
    semaphore: Arc<Semaphore>,
    /// Connections with no request in progress.
    idle_connections: Mutex<IdleConnections>,
    stalled_uploaders: Arc<StalledUploaders>,
    first_request_grace_period: Duration,
    pub active_requests: ActiveRequests,
}

/// A permit for one connection, released on drop.
pub struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    pub user: Arc<ConnectionUser>,
    eviction_signal: Arc<Notify>,
    /// The connection's key in `idle_connections`, while it is idle.
    idle_key: Mutex<Option<IdleKey>>,
    _semaphore_permit: OwnedSemaphorePermit,
}

/// Marks a connection as busy until dropped.
pub struct ActiveRequest(Arc<ConnectionPermit>);

/// A response body that keeps its connection busy until the last byte is sent.
pub struct ResponseBody {
    body: s3s::Body,
    tracker: Option<RequestTracker>,
    _active_request: ActiveRequest,
}

impl ConnectionLimiter {
    /// Creates a limiter that allows `max_connections` connections, or one if that is zero.
    pub fn new(max_connections: usize) -> Arc<Self> {
        let semaphore = Arc::new(Semaphore::new(
            max_connections.clamp(1, Semaphore::MAX_PERMITS),
        ));
        Arc::new(Self {
            semaphore,
            idle_connections: Mutex::default(),
            stalled_uploaders: Arc::new(StalledUploaders::new(
                STALLED_UPLOADER_GRACE_PERIOD.scaled(),
            )),
            first_request_grace_period: FIRST_REQUEST_GRACE_PERIOD.scaled(),
            active_requests: ActiveRequests::new(max_connections),
        })
    }

    /// Creates a limiter for tests, which evicts idle and stalled connections without a grace
    /// period.
    #[cfg(test)]
    pub fn without_grace(max_connections: usize) -> Arc<Self> {
        let mut limiter = Self::new(max_connections);
        if let Some(limiter) = Arc::get_mut(&mut limiter) {
            limiter.first_request_grace_period = Duration::ZERO;
            limiter.stalled_uploaders = Arc::new(StalledUploaders::new(Duration::ZERO));
        }
        limiter
    }

    /// Waits for a permit, evicting other connections if necessary.
    pub async fn acquire(self: &Arc<Self>) -> Arc<ConnectionPermit> {
        let semaphore_permit = loop {
            if let Ok(semaphore_permit) = self.semaphore.clone().try_acquire_owned() {
                break semaphore_permit;
            }
            let longest_idle = self.idle_connections.lock().pop_longest_idle();
            if let Some(eviction_signal) =
                longest_idle.or_else(|| self.stalled_uploaders.pop_longest_stalled())
            {
                eviction_signal.notify_one();
            }
            if let Ok(Ok(semaphore_permit)) =
                timeout(EVICTION_INTERVAL, self.semaphore.clone().acquire_owned()).await
            {
                break semaphore_permit;
            }
        };
        let limiter = self.clone();
        let eviction_signal = Arc::default();
        let permit = Arc::new(ConnectionPermit {
            limiter,
            user: self.active_requests.add_connection(),
            eviction_signal,
            idle_key: Mutex::default(),
            _semaphore_permit: semaphore_permit,
        });
        permit.mark_idle(Instant::now() + self.first_request_grace_period);
        permit
    }
}

impl ConnectionPermit {
    /// Resolves when this connection should close to free its permit.
    pub async fn wait_for_eviction(&self) {
        self.eviction_signal.notified().await;
    }

    /// Creates a progress tracker for a request body on this connection.
    pub fn new_body_progress(&self) -> BodyProgress {
        BodyProgress::new(self.limiter.stalled_uploaders.clone())
    }

    /// Whether no request is in progress. A request starts when all its headers have arrived.
    pub fn is_idle(&self) -> bool {
        self.idle_key.lock().is_some()
    }

    /// Marks the connection as busy.
    pub fn start_request(self: &Arc<Self>) -> ActiveRequest {
        self.remove_from_idle_set();
        ActiveRequest(self.clone())
    }

    fn mark_idle(&self, evictable_from: Instant) {
        let idle_key = self
            .limiter
            .idle_connections
            .lock()
            .insert(evictable_from, self.eviction_signal.clone());
        *self.idle_key.lock() = Some(idle_key);
    }

    fn remove_from_idle_set(&self) {
        let idle_key = self.idle_key.lock().take();
        if let Some(idle_key) = idle_key {
            self.limiter.idle_connections.lock().remove(idle_key);
        }
    }
}

impl ActiveRequest {
    /// Wraps a response body, so that the connection stays busy until the body is sent.
    pub fn wrap_body(self, body: s3s::Body, tracker: Option<RequestTracker>) -> ResponseBody {
        ResponseBody {
            body,
            tracker,
            _active_request: self,
        }
    }
}

impl Body for ResponseBody {
    type Data = <s3s::Body as Body>::Data;
    type Error = <s3s::Body as Body>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let Self { body, tracker, .. } = &mut *self;
        let Some(tracker) = tracker else {
            return Pin::new(body).poll_frame(context);
        };
        let poll_result = tracker.run_in_trace(|| Pin::new(body).poll_frame(context));
        if let Poll::Ready(Some(Ok(frame))) = &poll_result {
            tracker.record_bytes_sent(frame.data_ref().map_or(0, Bytes::len));
        }
        poll_result
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.user.finish_request();
        self.0.mark_idle(Instant::now());
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.remove_from_idle_set();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::poll;
    use std::pin::pin;

    async fn is_evicted(permit: &ConnectionPermit) -> bool {
        poll!(pin!(permit.wait_for_eviction())).is_ready()
    }

    fn limiter_with_grace(
        max_connections: usize,
        first_request_grace_period: Duration,
    ) -> Arc<ConnectionLimiter> {
        let mut limiter = ConnectionLimiter::new(max_connections);
        Arc::get_mut(&mut limiter)
            .unwrap()
            .first_request_grace_period = first_request_grace_period;
        limiter
    }

    #[tokio::test]
    async fn new_connection_has_grace_period() {
        let limiter = limiter_with_grace(1, Duration::from_secs(3600));
        let permit = limiter.acquire().await;
        assert!(poll!(pin!(limiter.acquire())).is_pending());
        assert!(!is_evicted(&permit).await);
        drop(permit.start_request());
        assert!(poll!(pin!(limiter.acquire())).is_pending());
        assert!(is_evicted(&permit).await);
    }

    #[tokio::test]
    async fn longest_idle_connection_is_evicted_and_busy_ones_are_not() {
        let limiter = limiter_with_grace(3, Duration::ZERO);
        let first_permit = limiter.acquire().await;
        let second_permit = limiter.acquire().await;
        let third_permit = limiter.acquire().await;
        let active_request = first_permit.start_request();
        drop(second_permit.start_request());
        assert!(
            !is_evicted(&second_permit).await && !is_evicted(&third_permit).await,
            "nothing is evicted while no client is waiting"
        );
        assert!(poll!(pin!(limiter.acquire())).is_pending());
        assert!(is_evicted(&third_permit).await && !is_evicted(&second_permit).await);
        // The evicted connection keeps its permit, as it would if it had just received a request.
        // The limiter therefore evicts the next idle connection.
        assert!(poll!(pin!(limiter.acquire())).is_pending());
        assert!(is_evicted(&second_permit).await);
        assert!(poll!(pin!(limiter.acquire())).is_pending());
        assert!(!is_evicted(&first_permit).await);
        drop(second_permit);
        assert!(poll!(pin!(limiter.acquire())).is_ready());
        drop((active_request, first_permit, third_permit));
        assert!(limiter.idle_connections.lock().is_empty());
    }
}
