//! A bounded number of connections. When there are so many, idle ones end for those who come, longest idle first; when there are none, those
//! whose client fell silent in the middle of what it sends.

use super::watch::Watch;
use crate::body::intake::Intake;
use crate::body::silence::{BySilence, SilentSenders, SilentSince};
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

/// When a connection that was asked to end has not by then, the next one is: it just got a request, or none was idle.
const NEXT_AFTER: Duration = Duration::from_millis(100);
/// A new connection counts as idle when it has had no request for so long.
const FIRST_REQUEST_WITHIN: Duration = Duration::from_secs(1);
/// A client may be silent for so long in the middle of a request, whoever waits: packets get lost, and are sent again.
const SILENCE_GRANTED: Duration = Duration::from_secs(5);

/// Limits how many connections a server has at once.
pub struct ConnectionLimiter {
    free: Arc<Semaphore>,
    /// Connections without a request.
    idle: Mutex<BySilence>,
    silent: Arc<SilentSenders>,
    first_request_within: Duration,
}

/// The right to one connection, which is free for another when this is dropped.
pub struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    asked_to_end: Arc<Notify>,
    /// Since when it is idle.
    idle: Mutex<Option<SilentSince>>,
    _counted: OwnedSemaphorePermit,
}

/// A connection that has a request.
pub struct Busy(Arc<ConnectionPermit>);

/// The body of its answer, dropped with its last byte.
pub struct Answer {
    body: s3s::Body,
    watch: Option<Watch>,
    _busy: Busy,
}

impl ConnectionLimiter {
    /// Allows this many connections, at least one.
    pub fn new(count: usize) -> Arc<Self> {
        let free = Arc::new(Semaphore::new(count.clamp(1, Semaphore::MAX_PERMITS)));
        Arc::new(Self {
            free,
            idle: Mutex::default(),
            silent: Arc::new(SilentSenders::new(SILENCE_GRANTED.scaled())),
            first_request_within: FIRST_REQUEST_WITHIN.scaled(),
        })
    }

    /// For tests: whoever is idle or silent is so for long enough.
    #[cfg(test)]
    pub fn without_patience(count: usize) -> Arc<Self> {
        let mut limiter = Self::new(count);
        if let Some(limiter) = Arc::get_mut(&mut limiter) {
            limiter.first_request_within = Duration::ZERO;
            limiter.silent = Arc::new(SilentSenders::new(Duration::ZERO));
        }
        limiter
    }

    /// Waits until one more connection is allowed.
    pub async fn take(self: &Arc<Self>) -> Arc<ConnectionPermit> {
        let counted = loop {
            if let Ok(counted) = self.free.clone().try_acquire_owned() {
                break counted;
            }
            let longest_idle = self.idle.lock().take_longest();
            if let Some(asked_to_end) = longest_idle.or_else(|| self.silent.take_longest()) {
                asked_to_end.notify_one();
            }
            if let Ok(Ok(counted)) = timeout(NEXT_AFTER, self.free.clone().acquire_owned()).await {
                break counted;
            }
        };
        let (limiter, asked_to_end) = (self.clone(), Arc::default());
        let permit =
            Arc::new(ConnectionPermit { limiter, asked_to_end, idle: Mutex::default(), _counted: counted });
        permit.rest(Instant::now() + self.first_request_within);
        permit
    }
}

impl ConnectionPermit {
    /// Resolves when another needs it more.
    pub async fn asked_to_end(&self) {
        self.asked_to_end.notified().await;
    }

    /// Receives the body of a request on this connection.
    pub fn intake(&self) -> Intake {
        Intake::new(self.limiter.silent.clone())
    }

    /// A request came.
    pub fn begin(self: &Arc<Self>) -> Busy {
        self.leave_idle();
        Busy(self.clone())
    }

    fn rest(&self, since: Instant) {
        let since = self.limiter.idle.lock().enter(since, self.asked_to_end.clone());
        *self.idle.lock() = Some(since);
    }

    fn leave_idle(&self) {
        let since = self.idle.lock().take();
        if let Some(since) = since {
            self.limiter.idle.lock().leave(since);
        }
    }
}

impl Busy {
    /// The connection is busy until this answer is sent.
    pub fn until_sent(self, body: s3s::Body, watch: Option<Watch>) -> Answer {
        Answer { body, watch, _busy: self }
    }
}

impl Body for Answer {
    type Data = <s3s::Body as Body>::Data;
    type Error = <s3s::Body as Body>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let Self { body, watch, .. } = &mut *self;
        let Some(watch) = watch else { return Pin::new(body).poll_frame(context) };
        let polled = watch.during(|| Pin::new(body).poll_frame(context));
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            watch.sent(frame.data_ref().map_or(0, Bytes::len));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.rest(Instant::now());
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.leave_idle();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::poll;
    use std::pin::pin;

    async fn is_asked(permit: &ConnectionPermit) -> bool {
        poll!(pin!(permit.asked_to_end())).is_ready()
    }

    fn limiter(count: usize, first_request_within: Duration) -> Arc<ConnectionLimiter> {
        let mut limiter = ConnectionLimiter::new(count);
        Arc::get_mut(&mut limiter).unwrap().first_request_within = first_request_within;
        limiter
    }

    #[tokio::test]
    async fn a_new_connection_has_time_for_its_first_request() {
        let limiter = limiter(1, Duration::from_secs(3600));
        let permit = limiter.take().await;
        assert!(poll!(pin!(limiter.take())).is_pending());
        assert!(!is_asked(&permit).await);
        drop(permit.begin());
        assert!(poll!(pin!(limiter.take())).is_pending());
        assert!(is_asked(&permit).await);
    }

    #[tokio::test]
    async fn who_was_idle_for_longest_ends_first_and_nobody_who_is_busy() {
        let limiter = limiter(3, Duration::ZERO);
        let (first, second, third) = (limiter.take().await, limiter.take().await, limiter.take().await);
        let busy = first.begin();
        drop(second.begin());
        assert!(!is_asked(&second).await && !is_asked(&third).await, "nobody came");
        assert!(poll!(pin!(limiter.take())).is_pending());
        assert!(is_asked(&third).await && !is_asked(&second).await);
        // It goes on, since it just got a request: the next one is asked.
        assert!(poll!(pin!(limiter.take())).is_pending());
        assert!(is_asked(&second).await);
        assert!(poll!(pin!(limiter.take())).is_pending());
        assert!(!is_asked(&first).await);
        drop(second);
        assert!(poll!(pin!(limiter.take())).is_ready());
        drop((busy, first, third));
        assert!(limiter.idle.lock().is_empty());
    }
}
