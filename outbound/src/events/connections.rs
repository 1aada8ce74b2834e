//! A pool of connections to a message broker.
//!
//! A connection carries one message at a time, so any response from the broker belongs to that
//! message. A connection returns to the pool only after a successful send. It is never reused after
//! a send has failed, timed out or been cancelled.

use super::{SendError, with_send_timeout};
use futures::future::select_ok;
use parking_lot::Mutex;
use std::io;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::sleep;

/// Maximum number of connections in a pool.
const CONNECTIONS_MAX: usize = 8;
/// Delay between the starts of successive attempts in [`first_success`].
const STAGGER_DELAY: Duration = Duration::from_millis(250);

/// The client side of a broker's protocol.
pub(super) trait BrokerProtocol: Sync {
    type Connection: Send;
    type Message: Sync;

    fn connect(&self) -> impl Future<Output = io::Result<Self::Connection>> + Send;

    /// Waits until any throttling that the broker has requested is over.
    fn wait_while_throttled(&self) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Sends a message and waits for its acknowledgement.
    ///
    /// Returns `Err` if the connection is broken, and `Ok(Err(_))` if the broker responded with an
    /// error.
    fn publish(
        &self,
        connection: &mut Self::Connection,
        message: &Self::Message,
    ) -> impl Future<Output = io::Result<Result<(), SendError>>> + Send;
}

pub(super) struct ConnectionPool<P: BrokerProtocol> {
    protocol: P,
    connection_permits: Semaphore,
    idle_connections: Mutex<Vec<P::Connection>>,
}

impl<P: BrokerProtocol> ConnectionPool<P> {
    pub(super) fn new(protocol: P) -> Self {
        Self {
            protocol,
            connection_permits: Semaphore::new(CONNECTIONS_MAX),
            idle_connections: Mutex::default(),
        }
    }

    /// Sends a message.
    ///
    /// The wait for a free connection has its own timeout, separate from that of the send. With a
    /// shared timeout, a send could start just before the deadline, and time out even though the
    /// broker stored the message. The retry would then duplicate the message.
    pub(super) async fn send(&self, message: &P::Message) -> Result<(), SendError> {
        let acquire_permit = async {
            let permit = self
                .connection_permits
                .acquire()
                .await
                .map_err(SendError::new)?;
            self.protocol.wait_while_throttled().await;
            Ok(permit)
        };
        let wait_timeout_error = |_| {
            SendError::new(
                "timed out waiting to send the event: the broker is slow or is throttling this client",
            )
        };
        let _permit = with_send_timeout(acquire_permit)
            .await
            .map_err(wait_timeout_error)?;
        // After a failure, drop the idle connections too, because they are probably also dead.
        with_send_timeout(self.publish_on_pooled_connection(message))
            .await
            .inspect_err(|_| self.idle_connections.lock().clear())
    }

    async fn publish_on_pooled_connection(&self, message: &P::Message) -> Result<(), SendError> {
        let mut idle_connection = self.idle_connections.lock().pop();
        loop {
            let is_reused = idle_connection.is_some();
            let mut connection = match idle_connection.take() {
                Some(connection) => connection,
                None => self.protocol.connect().await.map_err(SendError::new)?,
            };
            match self.protocol.publish(&mut connection, message).await {
                Ok(broker_result) => {
                    return broker_result.map(|()| self.idle_connections.lock().push(connection));
                }
                // The broker may have closed the idle connection, so retry on a new one.
                Err(_) if is_reused => {}
                Err(error) => return Err(SendError::new(error)),
            }
        }
    }
}

/// Runs `attempts`, one per server, and returns the first success. If all attempts fail, returns
/// the last error. Each attempt starts `STAGGER_DELAY` after the previous one, without waiting for
/// it to finish, so that a hung server does not block the others.
pub(super) async fn first_success<T>(
    attempts: Vec<impl Future<Output = io::Result<T>>>,
) -> io::Result<T> {
    if attempts.is_empty() {
        return Err(io::Error::other(
            "no address is configured for the message broker",
        ));
    }
    let mut staggered_attempts = Vec::new();
    for (attempt_index, attempt) in (0..).zip(attempts) {
        staggered_attempts.push(Box::pin(async move {
            sleep(STAGGER_DELAY * attempt_index).await;
            attempt.await
        }));
    }
    select_ok(staggered_attempts).await.map(|(value, _)| value)
}

/// Connects to `HOST:PORT`.
pub(super) async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    let connect_error = |error| io::Error::other(format!("cannot connect to {address}: {error}"));
    let stream = TcpStream::connect(address).await.map_err(connect_error)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
