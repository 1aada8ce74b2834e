//! A pool of connections to a message broker, each used by one message at a time.
//!
//! Any response from the broker therefore belongs to that message. A connection returns to the pool
//! only after a success, so a connection that failed, hung or was cancelled mid-request is never
//! reused.

use super::{SendError, with_timeout};
use futures::future::select_ok;
use parking_lot::Mutex;
use std::io;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::sleep;

/// Connections per pool.
const CONNECTIONS_MAX: usize = 8;
/// Delay between the starts of successive attempts in [`first_success`].
const STAGGER_DELAY: Duration = Duration::from_millis(250);

/// The client side of a broker's protocol.
pub(super) trait Protocol: Sync {
    type Connection: Send;
    type Message: Sync;

    fn connect(&self) -> impl Future<Output = io::Result<Self::Connection>> + Send;

    /// Waits until the broker no longer throttles this client.
    fn wait_until_ready(&self) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Sends a message and waits for its acknowledgement. The outer error means a broken
    /// connection; the inner error is the broker's rejection.
    fn publish(
        &self,
        connection: &mut Self::Connection,
        message: &Self::Message,
    ) -> impl Future<Output = io::Result<Result<(), SendError>>> + Send;
}

pub(super) struct Pool<P: Protocol> {
    protocol: P,
    permits: Semaphore,
    idle_connections: Mutex<Vec<P::Connection>>,
}

impl<P: Protocol> Pool<P> {
    pub(super) fn new(protocol: P) -> Self {
        Self {
            protocol,
            permits: Semaphore::new(CONNECTIONS_MAX),
            idle_connections: Mutex::default(),
        }
    }

    /// Queueing and sending have separate timeouts. With a shared timeout, a message sent just
    /// before expiry would be stored by the broker and then sent again.
    pub(super) async fn send(&self, message: &P::Message) -> Result<(), SendError> {
        let acquire_permit = async {
            let permit = self.permits.acquire().await.map_err(SendError::new)?;
            self.protocol.wait_until_ready().await;
            Ok(permit)
        };
        let busy_error = |_| {
            SendError::new(
                "timed out waiting to send: the broker is slow or is throttling this client",
            )
        };
        let _permit = with_timeout(acquire_permit).await.map_err(busy_error)?;
        // If one connection is dead, the idle ones probably are too.
        with_timeout(self.publish(message))
            .await
            .inspect_err(|_| self.idle_connections.lock().clear())
    }

    async fn publish(&self, message: &P::Message) -> Result<(), SendError> {
        let mut idle_connection = self.idle_connections.lock().pop();
        loop {
            let is_reused = idle_connection.is_some();
            let mut connection = match idle_connection.take() {
                Some(connection) => connection,
                None => self.protocol.connect().await.map_err(SendError::new)?,
            };
            match self.protocol.publish(&mut connection, message).await {
                Ok(outcome) => {
                    return outcome.map(|()| self.idle_connections.lock().push(connection));
                }
                // Brokers close idle connections.
                Err(_) if is_reused => {}
                Err(error) => return Err(SendError::new(error)),
            }
        }
    }
}

/// Runs one attempt per server with staggered starts, so that a hung server does not block attempts
/// on the others. Fails with the last error.
pub(super) async fn first_success<T>(
    attempts: Vec<impl Future<Output = io::Result<T>>>,
) -> io::Result<T> {
    if attempts.is_empty() {
        return Err(io::Error::other("no server address is configured"));
    }
    let mut staggered_attempts = Vec::new();
    for (position, attempt) in (0..).zip(attempts) {
        staggered_attempts.push(Box::pin(async move {
            sleep(STAGGER_DELAY * position).await;
            attempt.await
        }));
    }
    select_ok(staggered_attempts).await.map(|(value, _)| value)
}

/// Connects to `HOST:PORT`.
pub(super) async fn dial(address: &str) -> io::Result<TcpStream> {
    let connect_error = |error| io::Error::other(format!("cannot connect to {address}: {error}"));
    let stream = TcpStream::connect(address).await.map_err(connect_error)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
