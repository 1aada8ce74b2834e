//! The server for S3 over RDMA. Its native protocol is defined in `tenfour_types::native` and
//! `docs/PROTOCOL.md`.
//!
//! Start at [`RdmaServer`] in the `server` module, which accepts connections and limits their
//! memory. The other main modules are:
//!
//! - `login`: authentication of a connection.
//! - `session`: dispatch of a connection's concurrent requests.
//! - `objects`, `batch`, `uploads`, `listing` and `buckets`: request handlers. Like the HTTP front
//!   end, they call [`tenfour_ops`].
//! - `body`: receiving the data of a PUT.
//! - `send`: sending the data of a GET.
//!
//! The `handles` module lets a client keep an object version open for repeated reads. The `copies`
//! module holds in-memory copies of such objects, which clients read with one-sided RDMA READs.
//!
//! The [`token`] module implements a second mode, in which requests arrive over HTTP and only their
//! bodies use RDMA.
//!
//! Invariants:
//!
//! - No request is served before the login.
//! - The server never acts on memory that a client can still change.
//! - No client can access another client's memory.

mod admission;
mod append;
mod batch;
mod body;
mod buckets;
mod channel;
mod context;
mod copies;
mod digest;
mod direct;
mod encryption;
mod follow_up;
mod handle_limits;
mod handle_review;
mod handle_table;
mod handles;
mod listing;
mod login;
mod memory;
mod metrics;
mod objects;
mod send;
mod server;
mod session;
mod slots;
pub mod token;
mod uploads;
mod users;
mod writer;

pub use handle_limits::HandleLimits;
pub use server::{RdmaServer, RdmaServerError, RdmaServerStatus};

use std::sync::Arc;
use std::time::Duration;
use tenfour_ops::audit::AuditLog;
use tenfour_ops::counters::{HandleCounters, RequestCounters};
use tenfour_rdma::{ListenEndpoint, Tunables};
use tenfour_types::WireEncryption;

/// Default size of the RDMA-registered memory for transfers with clients, in bytes. This memory is
/// separate from the buffer pool of the PUT and GET pipelines.
pub const CLIENT_MEMORY_BYTES_DEFAULT: usize = 256 << 20;
/// Minimum size of the RDMA-registered memory for transfers with clients, in bytes.
pub const CLIENT_MEMORY_BYTES_MIN: usize = 16 << 20;

/// Configuration of the RDMA server.
#[derive(Debug, Clone)]
pub struct RdmaConfig {
    pub listen: Vec<ListenEndpoint>,
    /// The gateway's region; `us-east-1` by default.
    pub region: String,
    /// Whether clients may sign their login for other regions than the gateway's; off by default.
    pub accepts_any_region: bool,
    /// Total registered memory for clients, in bytes; 256 MiB by default.
    pub memory_bytes: usize,
    /// Size in bytes of the private buffer pool of each shared-memory (`shm`) client; 8 MiB by
    /// default. The pools count against `memory_bytes`. Each client needs its own pool, because it
    /// maps the whole pool and can read all of it.
    pub shm_client_pool_bytes: usize,
    /// Memory for the private pools of `shm` clients that `memory_bytes` has no space for; none by
    /// default.
    pub extra_shm_memory_bytes: usize,
    /// Maximum number of connections; 512 by default.
    pub max_connections: usize,
    /// Maximum number of connections of one user; 256 by default.
    pub max_connections_per_user: usize,
    /// Maximum number of connections that have not logged in; 32 by default.
    pub max_unauthenticated_connections: usize,
    /// Maximum wait for data that a client is expected to send; 15 s by default.
    pub idle_timeout: Duration,
    /// Time that requests in flight have to finish at shutdown; 20 s by default.
    pub shutdown_timeout: Duration,
    /// Whether connections are encrypted. By default, a `tcp` connection is encrypted if the client
    /// is on another host and supports encryption. Other connections are encrypted only if the
    /// client requests it.
    pub encryption: WireEncryption,
    /// Whether `verbs` and `tcp` clients may protect data with a CRC instead of BLAKE3. `shm`
    /// clients always may. A CRC detects corruption but not tampering. Off by default.
    pub trusts_network: bool,
    /// Timeouts and other settings of the RDMA transport.
    pub tunables: Tunables,
    /// The audit log; disabled by default.
    pub audit: AuditLog,
    /// Request metrics. By default, the server has its own counters.
    pub request_counters: Arc<RequestCounters>,
    pub handle_limits: HandleLimits,
    pub handle_counters: Arc<HandleCounters>,
}

impl RdmaConfig {
    /// Creates a configuration with these endpoints and defaults for the rest.
    pub fn new(listen: Vec<ListenEndpoint>) -> Self {
        Self {
            listen,
            region: "us-east-1".to_owned(),
            accepts_any_region: false,
            memory_bytes: CLIENT_MEMORY_BYTES_DEFAULT,
            shm_client_pool_bytes: 8 << 20,
            max_connections: 512,
            max_connections_per_user: 256,
            extra_shm_memory_bytes: 0,
            max_unauthenticated_connections: 32,
            idle_timeout: Duration::from_secs(15),
            shutdown_timeout: Duration::from_secs(20),
            encryption: WireEncryption::default(),
            trusts_network: false,
            tunables: Tunables::default(),
            audit: AuditLog::default(),
            request_counters: Arc::default(),
            handle_limits: HandleLimits::default(),
            handle_counters: Arc::default(),
        }
    }
}
