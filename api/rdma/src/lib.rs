//! The server for S3 over RDMA. Its native protocol is defined in `tenfour_types::native` and
//! `docs/PROTOCOL.md`.
//!
//! Start at [`RdmaServer`] in `server`, which accepts connections and limits their memory. `login`
//! authenticates a connection, and `session` dispatches its concurrent requests to `objects`,
//! `uploads`, `listing` and `buckets`. These call [`tenfour_ops`], as the HTTP front end does.
//! `body` receives the data of a PUT.
//!
//! [`token`] implements the alternative in which HTTP carries the requests, and RDMA their bodies.
//!
//! Invariants: nothing is served before the login, nothing is acted on that a peer can still
//! change, and no client can access another's memory.

mod body;
mod buckets;
mod channel;
mod context;
mod digest;
mod encryption;
mod follow_up;
mod listing;
mod login;
mod memory;
mod metrics;
mod objects;
mod server;
mod session;
mod slots;
pub mod token;
mod uploads;
mod users;

pub use server::{RdmaServer, RdmaServerError, RdmaServerStatus};

use std::sync::Arc;
use std::time::Duration;
use tenfour_ops::audit::AuditLog;
use tenfour_ops::counters::RequestCounters;
use tenfour_rdma::{ListenEndpoint, Tunables};
use tenfour_types::WireEncryption;

/// Default size of the registered memory for external clients, in bytes, in addition to the
/// pipelines' pool.
pub const CLIENT_MEMORY_BYTES_DEFAULT: usize = 256 << 20;
/// Minimum size of the registered memory for external clients, in bytes.
pub const CLIENT_MEMORY_BYTES_MIN: usize = 16 << 20;

/// Configuration of the RDMA server.
#[derive(Debug, Clone)]
pub struct RdmaConfig {
    pub listen: Vec<ListenEndpoint>,
    /// The region that logins must name; `us-east-1` by default.
    pub region: String,
    /// Total registered memory for clients, in bytes; 256 MiB by default.
    pub memory_bytes: usize,
    /// Size of each `shm` client's private pool in bytes, taken from `memory_bytes`. Pools are
    /// private because an `shm` peer can read the whole pool that it maps. 8 MiB by default.
    pub shm_client_bytes: usize,
    /// Maximum number of connections; 512 by default.
    pub connections_max: usize,
    /// Maximum number of connections that have not logged in; 32 by default.
    pub unauthenticated_max: usize,
    /// Maximum wait for data that a client is expected to send; 15 s by default.
    pub idle_timeout: Duration,
    /// Time that requests in flight have to finish at shutdown; 20 s by default.
    pub shutdown_timeout: Duration,
    /// Whether connections are encrypted. By default, `tcp` connections are encrypted if the client
    /// is on another host and supports encryption; other connections only if the client requests
    /// it.
    pub encryption: WireEncryption,
    /// Whether `verbs` and `tcp` clients may protect data with a CRC in place of BLAKE3, as `shm`
    /// clients do. That detects corruption but not tampering. Off by default.
    pub trusts_network: bool,
    /// Timeouts and other settings of the fabric.
    pub tunables: Tunables,
    /// The audit log; disabled by default.
    pub audit: AuditLog,
    /// Request metrics; a private set by default.
    pub request_counters: Arc<RequestCounters>,
}

impl RdmaConfig {
    /// Creates a configuration with these endpoints and defaults for the rest.
    pub fn new(listen: Vec<ListenEndpoint>) -> Self {
        Self {
            listen,
            region: "us-east-1".to_owned(),
            memory_bytes: CLIENT_MEMORY_BYTES_DEFAULT,
            shm_client_bytes: 8 << 20,
            connections_max: 512,
            unauthenticated_max: 32,
            idle_timeout: Duration::from_secs(15),
            shutdown_timeout: Duration::from_secs(20),
            encryption: WireEncryption::default(),
            trusts_network: false,
            tunables: Tunables::default(),
            audit: AuditLog::default(),
            request_counters: Arc::default(),
        }
    }
}
