//! Tracks the RDMA sessions of HTTP clients, their owners and expiry. A session is a connection, or
//! a single-use transfer that a client has set up but not started (a prepared transfer).
//!
//! Invariants: only the access key that created a session (its owner) can look it up. A session
//! ends when its queue pair fails or is closed. A connection never expires as idle while a request
//! is using it.

use super::super::memory::ClientAllocator;
use super::super::users::UserConnection;
use super::TransferError;
use super::negotiated::PendingTransfer;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tenfour_rdma::ForeignPair;
use tenfour_types::rdma_token::SessionId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Interval between sweeps for expired sessions, while any sessions exist.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// All sessions of a gateway.
pub(super) struct RdmaSessions {
    table: Mutex<SessionTable>,
    session_permits: Arc<Semaphore>,
    idle_timeout: Duration,
    weak_self: Weak<Self>,
}

#[derive(Default)]
struct SessionTable {
    connections: HashMap<SessionId, Arc<Connection>>,
    prepared_transfers: HashMap<SessionId, PendingTransfer>,
    is_sweeper_running: bool,
}

/// A local queue pair connected to a client's queue pair.
pub(super) struct Connection {
    owner: String,
    /// Declared before the permits, so that the queue pair is dropped before they are released.
    queue_pair: ForeignPair,
    allocator: ClientAllocator,
    activity: Mutex<ConnectionActivity>,
    _per_user_permit: UserConnection,
    _gateway_permit: OwnedSemaphorePermit,
}

struct ConnectionActivity {
    active_request_count: usize,
    last_used_at: Instant,
}

impl Connection {
    pub(super) fn new(
        owner: &str,
        queue_pair: ForeignPair,
        allocator: ClientAllocator,
        per_user_permit: UserConnection,
        gateway_permit: OwnedSemaphorePermit,
    ) -> Self {
        let activity = Mutex::new(ConnectionActivity {
            active_request_count: 0,
            last_used_at: Instant::now(),
        });
        Self {
            owner: owner.to_owned(),
            queue_pair,
            allocator,
            activity,
            _per_user_permit: per_user_permit,
            _gateway_permit: gateway_permit,
        }
    }
}

/// Marks a connection as in use by a request until dropped.
pub(super) struct ConnectionGuard {
    connection: Arc<Connection>,
    /// The connection's id and the table that holds it. `None` for a single-use connection.
    table_entry: Option<(SessionId, Weak<RdmaSessions>)>,
}

impl ConnectionGuard {
    /// Wraps a connection that is closed when the request ends.
    pub(super) fn single_use(connection: Connection) -> Self {
        connection.activity.lock().active_request_count += 1;
        Self {
            connection: Arc::new(connection),
            table_entry: None,
        }
    }

    pub(super) fn queue_pair(&self) -> &ForeignPair {
        &self.connection.queue_pair
    }

    pub(super) fn allocator(&self) -> &ClientAllocator {
        &self.connection.allocator
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        {
            let mut activity = self.connection.activity.lock();
            activity.active_request_count -= 1;
            activity.last_used_at = Instant::now();
        }
        if self.connection.queue_pair.is_broken()
            && let Some((id, sessions)) = &self.table_entry
            && let Some(sessions) = sessions.upgrade()
        {
            let removed_connection = sessions.table.lock().connections.remove(id);
            drop(removed_connection);
        }
    }
}

impl RdmaSessions {
    pub(super) fn new(max_sessions: usize, idle_timeout: Duration) -> Arc<Self> {
        let session_permits = Arc::new(Semaphore::new(max_sessions));
        Arc::new_cyclic(|weak_self| Self {
            table: Mutex::default(),
            session_permits,
            idle_timeout,
            weak_self: weak_self.clone(),
        })
    }

    /// Reserves capacity for one session.
    pub(super) fn acquire_permit(&self) -> Result<OwnedSemaphorePermit, TransferError> {
        let permit = self.session_permits.clone().try_acquire_owned();
        permit.map_err(|_| {
            TransferError::ResourcesExhausted(
                "the gateway has too many RDMA connections and prepared transfers",
            )
        })
    }

    pub(super) fn count(&self) -> usize {
        let table = self.table.lock();
        table.connections.len() + table.prepared_transfers.len()
    }

    pub(super) fn add_connection(&self, connection: Connection) -> SessionId {
        let id = SessionId(rand::random());
        let mut table = self.table.lock();
        table.connections.insert(id, Arc::new(connection));
        self.ensure_sweeper_running(&mut table);
        id
    }

    pub(super) fn add_prepared_transfer(&self, prepared_transfer: PendingTransfer) -> SessionId {
        let id = SessionId(rand::random());
        let mut table = self.table.lock();
        table.prepared_transfers.insert(id, prepared_transfer);
        self.ensure_sweeper_running(&mut table);
        id
    }

    /// Returns a connection for one request to use, if it belongs to `owner`.
    pub(super) fn borrow_connection(&self, owner: &str, id: SessionId) -> Option<ConnectionGuard> {
        let table = self.table.lock();
        let connection = table
            .connections
            .get(&id)
            .filter(|connection| connection.owner == owner)?
            .clone();
        connection.activity.lock().active_request_count += 1;
        Some(ConnectionGuard {
            connection,
            table_entry: Some((id, self.weak_self.clone())),
        })
    }

    pub(super) fn disconnect(&self, owner: &str, id: SessionId) {
        let removed_connection = {
            let mut table = self.table.lock();
            let is_owner = table
                .connections
                .get(&id)
                .is_some_and(|connection| connection.owner == owner);
            if is_owner {
                table.connections.remove(&id)
            } else {
                None
            }
        };
        if let Some(removed_connection) = removed_connection {
            // Closing the queue pair fails any request that is still using the connection.
            removed_connection.queue_pair.close();
        }
    }

    /// Removes and returns a prepared transfer, if it belongs to `owner`.
    pub(super) fn take_prepared_transfer(
        &self,
        owner: &str,
        id: SessionId,
    ) -> Option<PendingTransfer> {
        let mut table = self.table.lock();
        let is_owner = table
            .prepared_transfers
            .get(&id)
            .is_some_and(|transfer| transfer.owner() == owner);
        if is_owner {
            table.prepared_transfers.remove(&id)
        } else {
            None
        }
    }

    fn ensure_sweeper_running(&self, table: &mut SessionTable) {
        if !std::mem::replace(&mut table.is_sweeper_running, true) {
            tokio::spawn(run_sweeper(self.weak_self.clone()));
        }
    }

    /// Removes expired and broken sessions. Returns whether any sessions remain.
    fn sweep(&self) -> bool {
        let now = Instant::now();
        let mut expired_connections = Vec::new();
        let mut expired_transfers = Vec::new();
        let has_sessions = {
            let mut table = self.table.lock();
            expired_connections.extend(table.connections.extract_if(|_, connection| {
                let activity = connection.activity.lock();
                activity.active_request_count == 0
                    && (connection.queue_pair.is_broken()
                        || now.duration_since(activity.last_used_at) >= self.idle_timeout)
            }));
            expired_transfers.extend(
                table
                    .prepared_transfers
                    .extract_if(|_, transfer| transfer.is_expired_or_broken(now)),
            );
            let has_sessions =
                !table.connections.is_empty() || !table.prepared_transfers.is_empty();
            table.is_sweeper_running = has_sessions;
            has_sessions
        };
        let closed_count = expired_connections.len() + expired_transfers.len();
        if closed_count > 0 {
            tracing::debug!(
                closed = closed_count,
                "closed idle, expired or broken RDMA sessions"
            );
        }
        has_sessions
    }
}

async fn run_sweeper(sessions: Weak<RdmaSessions>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        if !sessions.upgrade().is_some_and(|sessions| sessions.sweep()) {
            return;
        }
    }
}
