//! The engine, which is the transport-independent part of an RDMA connection. The data itself is
//! transferred by a provider (transport): `shm`, `tcp` or `verbs`.
//!
//! The engine tracks the queue pair's state, and the grants that permit the peer to access local
//! memory. It also orders operations, reports receiver-not-ready errors, and flushes operations
//! after a failure. It thus emulates the NIC for `shm` and `tcp`, which have no RDMA device.
//!
//! Each operation is checked by the end whose memory it accesses. If that end revokes a grant or
//! fails the connection, the change therefore takes effect immediately.

pub(crate) mod grants;
pub(crate) mod guard;
pub(crate) mod receive_queue;
pub(crate) mod send_queue;

use crate::config::{MESSAGE_BYTES_MAX, Tunables};
use crate::memory::Pool;
use crate::wire::ConnectionEncryption;
use crate::wire::payload::{OVERHEAD_BYTES, PayloadCipher};
use crate::{ConnectionError, OperationError};
use grants::GrantTable;
use parking_lot::Mutex;
use receive_queue::ReceiveQueue;
use send_queue::SendQueue;
use std::sync::{Arc, OnceLock};
use tokio::sync::Notify;

/// The provider-independent state of one end of a connection.
pub(crate) struct QueuePair {
    pub(crate) id: u64,
    pub(crate) pool: Pool,
    pub(crate) tunables: Tunables,
    /// Application data that the peer sent when it connected or accepted. Set during connection
    /// setup, which may finish after the queue pair is created.
    pub(crate) peer_private_data: OnceLock<Vec<u8>>,
    /// Set once the two ends have agreed whether to encrypt.
    pub(crate) encryption_state: OnceLock<ConnectionEncryption>,
    pub(crate) grants: Arc<GrantTable>,
    pub(crate) receive_queue: ReceiveQueue,
    pub(crate) send_queue: SendQueue,
    failure_reason: Mutex<Option<ConnectionError>>,
    failure_notify: Notify,
}

impl QueuePair {
    pub(crate) fn new(id: u64, pool: Pool, tunables: Tunables) -> Self {
        Self {
            id,
            pool,
            tunables,
            peer_private_data: OnceLock::new(),
            encryption_state: OnceLock::new(),
            grants: Arc::default(),
            receive_queue: ReceiveQueue::default(),
            send_queue: SendQueue::default(),
            failure_reason: Mutex::new(None),
            failure_notify: Notify::new(),
        }
    }

    /// Puts the queue pair in the error state. The oldest outstanding operation fails with
    /// `oldest_operation_error`, and all later ones are flushed.
    ///
    /// Returns the outstanding operations. The provider must free their memory once no peer can
    /// access that memory. Returns `None` if the queue pair was already in the error state.
    pub(crate) fn enter_error_state(
        &self,
        reason: ConnectionError,
        oldest_operation_error: OperationError,
    ) -> Option<Vec<send_queue::Operation>> {
        {
            let mut failure_reason = self.failure_reason.lock();
            if failure_reason.is_some() {
                return None;
            }
            *failure_reason = Some(reason);
        }
        self.grants.close();
        let outstanding_operations = self.send_queue.fail_all_operations(oldest_operation_error);
        self.receive_queue.close(reason);
        self.failure_notify.notify_waiters();
        if reason == ConnectionError::Closed || reason == ConnectionError::PeerClosed {
            tracing::debug!(connection = self.id, %reason, "fabric connection closed");
        } else {
            tracing::info!(connection = self.id, %reason, "fabric connection failed");
        }
        Some(outstanding_operations)
    }

    /// Returns the payload cipher of an encrypted `shm` or `verbs` connection.
    pub(crate) fn payload_cipher(&self) -> Option<&PayloadCipher> {
        self.encryption_state.get()?.payload_cipher.as_ref()
    }

    /// Returns the maximum size of a message from the peer, including any encryption overhead.
    pub(crate) fn message_bytes_max(&self) -> usize {
        MESSAGE_BYTES_MAX + self.payload_cipher().map_or(0, |_| OVERHEAD_BYTES)
    }

    pub(crate) fn error(&self) -> Option<ConnectionError> {
        *self.failure_reason.lock()
    }

    pub(crate) async fn wait_for_failure(&self) -> ConnectionError {
        loop {
            let notified = self.failure_notify.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if let Some(error) = self.error() {
                return error;
            }
            notified.await;
        }
    }
}

/// A one-time signal, which is set when a provider's tasks have released all their resources.
#[derive(Default)]
pub(crate) struct ShutdownSignal {
    is_set: std::sync::atomic::AtomicBool,
    notify: Notify,
}

impl ShutdownSignal {
    pub(crate) fn set(&self) {
        self.is_set
            .store(true, std::sync::atomic::Ordering::Release);
        self.notify.notify_waiters();
    }

    pub(crate) async fn wait(&self) {
        loop {
            let notified = self.notify.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if self.is_set.load(std::sync::atomic::Ordering::Acquire) {
                return;
            }
            notified.await;
        }
    }
}
