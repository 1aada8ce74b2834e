//! Configuration of a domain, and fixed limits on messages, queues and connections.
//!
//! A domain is a pool of registered memory and the connections that use it. Each connection
//! performs RDMA operations over one *provider* (transport): `verbs` for an RDMA device, `shm` for
//! shared memory, or `tcp`.

use crate::{ClusterKey, Provider};
use std::sync::atomic::{AtomicU8, AtomicU16, Ordering};
use std::time::Duration;
use tenfour_types::{Scaled, WireEncryption};

/// Maximum size of one SEND, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 16 << 10;
/// Maximum size, in bytes, of the application-defined data (private data) in a connection request
/// or response. The RDMA connection manager imposes this limit.
pub const PRIVATE_DATA_BYTES_MAX: usize = 56;
/// TTL for a grant that lasts until its connection ends. A grant is a peer's permission to access
/// local memory.
pub const GRANT_TTL_UNLIMITED: Duration = Duration::MAX;
/// Maximum number of outstanding operations per connection. At this limit, posting another
/// operation waits until one completes.
pub(crate) const SEND_QUEUE_OPERATIONS_MAX: usize = 128;
/// Maximum number of entries that can be queued for `recv` on one connection. An entry is a
/// message, or the immediate value of a WRITE. If the queue is full, the sender gets a
/// receiver-not-ready (RNR) error.
pub(crate) const RECEIVE_QUEUE_ENTRIES_MAX: usize = 256;
/// Maximum concurrent grants per connection.
pub(crate) const GRANTS_MAX: usize = 4096;
/// Default for [`DomainConfig::max_connections`]. A gateway has one connection per storage node, and
/// briefly two while it replaces a connection.
const CONNECTIONS_MAX: usize = 4096;
/// Maximum number of incoming connections per listener that are still in their handshake or are
/// waiting for `accept`.
pub(crate) const PENDING_CONNECTIONS_MAX: usize = 256;
/// Time allowed for a connecting peer to authenticate and send its connection request.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Options for opening a [`crate::Domain`].
#[derive(Clone, Debug)]
pub struct DomainConfig {
    /// The providers to enable. The list must not be empty. An endpoint's address says which
    /// provider a connection to it uses. All connections share one memory pool.
    pub providers: Vec<Provider>,
    /// Name of the domain in logs, and of its memory mapping in `/proc`.
    pub name: String,
    /// The shared secret with which peers authenticate.
    pub cluster_key: ClusterKey,
    /// Size of the registered memory pool in bytes, rounded up to a multiple of 4 KiB. Only the
    /// part that is in use occupies physical memory.
    pub pool_bytes: usize,
    /// Whether `tcp` connections are encrypted. Defaults to the process-wide setting.
    pub encryption: WireEncryption,
    /// Whether `shm` and `verbs` connections can be encrypted too. Off by default. If `encryption`
    /// is `auto`, such a connection is encrypted only if the peer requests it.
    ///
    /// These connections encrypt data in place, which has two consequences:
    ///
    /// - A WRITE's source buffer must be exclusively owned, and cannot be sent a second time.
    /// - The peer cannot be granted READ access.
    pub allows_payload_encryption: bool,
    /// Further connections are rejected.
    pub max_connections: usize,
    /// Timeouts and other settings that have sensible defaults.
    pub tunables: Tunables,
}

impl DomainConfig {
    /// Creates a configuration for one provider, with default tunables.
    pub fn new(provider: Provider, name: &str, cluster_key: ClusterKey, pool_bytes: usize) -> Self {
        Self::with_providers(vec![provider], name, cluster_key, pool_bytes)
    }

    /// Creates a configuration for several providers, with default tunables.
    pub fn with_providers(
        providers: Vec<Provider>,
        name: &str,
        cluster_key: ClusterKey,
        pool_bytes: usize,
    ) -> Self {
        let name = name.to_owned();
        let encryption = WireEncryption::of_process();
        let allows_payload_encryption = false;
        let tunables = Tunables::default();
        Self {
            providers,
            name,
            cluster_key,
            pool_bytes,
            encryption,
            allows_payload_encryption,
            max_connections: CONNECTIONS_MAX,
            tunables,
        }
    }
}

/// A domain's timeouts, busy polling and QoS settings. When the domain is opened, all durations
/// except `spin` are multiplied by the process-wide timeout factor, [`tenfour_types::TimeScale`].
#[derive(Clone, Debug)]
pub struct Tunables {
    /// An operation fails with `RetryExceeded` if the peer has not executed it within this time.
    /// Default 10 s. The clock starts when all earlier operations on the connection have completed.
    ///
    /// On `verbs`, this is also the interval at which an idle connection probes the peer's RDMA
    /// device.
    pub operation_timeout: Duration,
    /// Delay before each retry when the peer's receive queue is full. Default 100 ms.
    pub receiver_not_ready_timer: Duration,
    /// Number of retries on a full receive queue before failing with `ReceiverNotReady`. Default
    /// 20.
    pub receiver_not_ready_retries: u32,
    /// How long `shm` and `verbs` connections busy-poll before they sleep. Defaults to the
    /// process-wide setting, which is initially zero.
    ///
    /// Busy polling lowers latency but uses a whole core. It pays off if this process and its peer
    /// are both busy and each has its own core. If they share a core, every exchange between them
    /// is delayed by this duration.
    pub spin: Duration,
    /// The traffic class of `verbs` packets: six bits of DSCP and two of ECN. Defaults to the
    /// process-wide setting, which is initially [`TRAFFIC_CLASS_DEFAULT`].
    pub traffic_class: u8,
    /// The InfiniBand service level for S3 over RDMA. Defaults to the process-wide setting, which
    /// is initially 0.
    ///
    /// S3 over RDMA connects its queue pairs through HTTP headers, without the RDMA connection
    /// manager. Other `verbs` connections get their service level from the subnet manager.
    pub service_level: u8,
}

/// The default traffic class, DSCP 26 with ECN enabled. A network that is configured according to
/// the vendors' RoCE guides maps it to priority 3, which is lossless. Other networks treat it as
/// best effort.
pub const TRAFFIC_CLASS_DEFAULT: u8 = 26 << 2 | 2;
/// Number of InfiniBand service levels.
pub const SERVICE_LEVEL_COUNT: u8 = 16;

static PROCESS_TRAFFIC_CLASS: AtomicU8 = AtomicU8::new(TRAFFIC_CLASS_DEFAULT);
static PROCESS_SERVICE_LEVEL: AtomicU8 = AtomicU8::new(0);
static PROCESS_BUSY_POLL_US: AtomicU16 = AtomicU16::new(0);

/// Sets the traffic class and service level that [`Tunables::default`] returns in this process.
pub fn set_process_qos(traffic_class: u8, service_level: u8) {
    PROCESS_TRAFFIC_CLASS.store(traffic_class, Ordering::Relaxed);
    PROCESS_SERVICE_LEVEL.store(service_level, Ordering::Relaxed);
}

/// Sets the busy-poll duration (`spin`) that [`Tunables::default`] returns in this process.
pub fn set_process_busy_poll(microseconds: u16) {
    PROCESS_BUSY_POLL_US.store(microseconds, Ordering::Relaxed);
}

impl Tunables {
    pub(crate) fn with_scaled_timeouts(self) -> Self {
        Self {
            operation_timeout: self.operation_timeout.scaled(),
            receiver_not_ready_timer: self.receiver_not_ready_timer.scaled(),
            ..self
        }
    }
}

impl Default for Tunables {
    fn default() -> Self {
        Self {
            operation_timeout: Duration::from_secs(10),
            receiver_not_ready_timer: Duration::from_millis(100),
            receiver_not_ready_retries: 20,
            spin: Duration::from_micros(PROCESS_BUSY_POLL_US.load(Ordering::Relaxed).into()),
            traffic_class: PROCESS_TRAFFIC_CLASS.load(Ordering::Relaxed),
            service_level: PROCESS_SERVICE_LEVEL.load(Ordering::Relaxed),
        }
    }
}

/// Options for an outgoing connection.
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    /// Application-defined data, which the peer sees before it decides whether to accept. At most
    /// [`PRIVATE_DATA_BYTES_MAX`] bytes.
    pub private_data: Vec<u8>,
    /// Timeout for establishing the connection. It is multiplied by the process-wide timeout
    /// factor, [`tenfour_types::TimeScale`].
    pub timeout: Duration,
}

impl Default for ConnectOptions {
    fn default() -> Self {
        Self {
            private_data: Vec::new(),
            timeout: Duration::from_secs(10),
        }
    }
}
