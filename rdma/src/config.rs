//! What a domain is opened with, and the bounds of the fabric.

use crate::{ClusterKey, Provider};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;
use tenfour_types::{Scaled, WireEncryption};

/// Longest message of one SEND, bytes.
pub const MESSAGE_BYTES_MAX: usize = 16 << 10;
/// Longest private data of a connection request or its answer, bytes (what RDMA connection management carries).
pub const PRIVATE_DATA_BYTES_MAX: usize = 56;
/// For a grant that ends with its connection at the latest, and by no clock.
pub const WHILE_CONNECTED: Duration = Duration::MAX;
/// Operations of one connection that may be outstanding; more wait for a place.
pub(crate) const SEND_QUEUE_OPERATIONS: usize = 128;
/// Messages and immediates of one connection that may wait for `recv`; beyond it the receiver is not ready.
pub(crate) const RECEIVE_QUEUE_ENTRIES: usize = 256;
/// Grants of one connection that may exist at once.
pub(crate) const GRANTS_MAX: usize = 4096;
/// Connections of one domain; more are refused. A gateway has one to each node, and sometimes a second that is about to replace it.
pub(crate) const CONNECTIONS_MAX: usize = 4096;
/// Connection requests of one listener that may be in their handshake or wait for `accept`.
pub(crate) const INCOMING_MAX: usize = 256;
/// An incoming connection has so long to prove the key and say what it wants.
pub(crate) const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(5);

/// How to open a [`crate::Domain`].
#[derive(Clone, Debug)]
pub struct DomainConfig {
    /// What carries its connections: each is made with the provider of its endpoint, and all of them use the one pool. At
    /// least one.
    pub providers: Vec<Provider>,
    /// For log lines and the name of the memory in `/proc`.
    pub name: String,
    /// What peers must prove to have.
    pub cluster_key: ClusterKey,
    /// Registered memory, bytes, rounded up to 4 KiB. Only what is used becomes resident.
    pub pool_bytes: usize,
    /// Whether connections over `tcp` are encrypted; by default as the process has it.
    pub encryption: WireEncryption,
    /// Whether those over `shm` and `verbs` can be too; off by default. Over one that is, only memory that nobody else holds can be written
    /// from, no byte twice, and nothing is granted for reading. `encryption = auto` leaves it to the other end to want that.
    pub encrypts_payloads: bool,
    /// The rest, with sensible defaults.
    pub tunables: Tunables,
}

impl DomainConfig {
    /// For one provider, with default tunables.
    pub fn new(provider: Provider, name: &str, cluster_key: ClusterKey, pool_bytes: usize) -> Self {
        Self::with_providers(vec![provider], name, cluster_key, pool_bytes)
    }

    /// For several providers, with default tunables.
    pub fn with_providers(
        providers: Vec<Provider>,
        name: &str,
        cluster_key: ClusterKey,
        pool_bytes: usize,
    ) -> Self {
        let (name, encryption) = (name.to_owned(), WireEncryption::of_process());
        let (encrypts_payloads, tunables) = (false, Tunables::default());
        Self { providers, name, cluster_key, pool_bytes, encryption, encrypts_payloads, tunables }
    }
}

/// Times of a domain, as on an ordinary machine, and how its packets are marked: all times but `spin` are multiplied by the process's [`tenfour_types::TimeScale`] when
/// the domain is opened.
#[derive(Clone, Debug)]
pub struct Tunables {
    /// An operation that its peer has not executed so long after those before it fails with `RetryExceeded`. `verbs`: an end that has nothing to do
    /// asks as often whether the peer's device still answers. Default 10 s.
    pub operation_timeout: Duration,
    /// How long a full receive queue is waited for at a time. Default 100 ms.
    pub receiver_not_ready_timer: Duration,
    /// How many such waits end in `ReceiverNotReady`. Default 20.
    pub receiver_not_ready_retries: u32,
    /// `shm` and `verbs`: poll so long before sleeping. Trades a whole core for latency; worth it between two busy processes
    /// that have a core each; on a core that they share, every step takes that much longer. Default zero.
    pub spin: Duration,
    /// `verbs`: the traffic class of packets, six bits of DSCP and two of ECN. Default [`TRAFFIC_CLASS`], or what the process was told.
    pub traffic_class: u8,
    /// `verbs`, on InfiniBand: the service level of connections that are agreed on by HTTP headers; others get theirs from the subnet manager. Default
    /// 0, or what the process was told.
    pub service_level: u8,
}

/// DSCP 26 and ECN: the class that the vendors' guides for RoCE make lossless, with priority 3. Elsewhere it is best effort.
pub const TRAFFIC_CLASS: u8 = 26 << 2 | 2;
/// Service levels of InfiniBand are smaller.
pub const SERVICE_LEVELS: u8 = 16;

static PROCESS_TRAFFIC_CLASS: AtomicU8 = AtomicU8::new(TRAFFIC_CLASS);
static PROCESS_SERVICE_LEVEL: AtomicU8 = AtomicU8::new(0);

/// What [`Tunables::default`] has from now on, in this process.
pub fn set_class_for_process(traffic_class: u8, service_level: u8) {
    PROCESS_TRAFFIC_CLASS.store(traffic_class, Ordering::Relaxed);
    PROCESS_SERVICE_LEVEL.store(service_level, Ordering::Relaxed);
}

impl Tunables {
    pub(crate) fn scaled(self) -> Self {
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
            spin: Duration::ZERO,
            traffic_class: PROCESS_TRAFFIC_CLASS.load(Ordering::Relaxed),
            service_level: PROCESS_SERVICE_LEVEL.load(Ordering::Relaxed),
        }
    }
}

/// How to connect.
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    /// Told to the acceptor before it decides, at most [`PRIVATE_DATA_BYTES_MAX`] bytes.
    pub private_data: Vec<u8>,
    /// The connection stands after so long, or fails; multiplied by the process's [`tenfour_types::TimeScale`].
    pub deadline: Duration,
}

impl Default for ConnectOptions {
    fn default() -> Self {
        Self { private_data: Vec::new(), deadline: Duration::from_secs(10) }
    }
}
