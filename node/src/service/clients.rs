//! Listeners for direct reads, in which a node sends object data straight to an external client
//! instead of through a gateway.
//!
//! Clients share no memory, listener or RDMA protection domain with the cluster's internal traffic.
//! To connect, a client needs a ticket issued by a gateway. The client gets no access to the node's
//! memory, and is disconnected if it sends anything.
//!
//! A shared-memory (`shm`) client does access node memory, because it maps its connection's whole
//! buffer pool. Each such client therefore gets a private pool. That pool only ever holds verified
//! bytes that a gateway requested for the client.

use super::session::wait_for_stop;
use crate::StartError;
use crate::config::NodeConfig;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tenfour_rdma::notices;
use tenfour_rdma::{
    AdvertisedEndpoint, ClusterKey, Connection, Domain, DomainConfig, Endpoint, ForeignConfig,
    ForeignPorts, IncomingConnection, Listener, Pool, Provider, Tunables,
    all_and_optional_providers,
};
use tenfour_types::direct::{DC_WRITE_TIMEOUT, DirectReadSupport, DirectReadTicket, NodeAdmission};
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::native::PUBLIC_HANDSHAKE_KEY;
use tenfour_types::{NodeId, Scaled, Wire, WireEncryption};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Maximum number of connections to this node per client session. A client opens a session with a
/// gateway, and its ticket carries the session id. The limit allows for the current connection and
/// its replacement.
const CONNECTIONS_PER_SESSION_MAX: usize = 2;
/// Maximum number of chunks that are held in memory for one client, so that a stalled client cannot
/// starve the others. A chunk is a requested byte range of a shard.
const CHUNKS_PER_CLIENT_MAX: usize = 4;
const PRIVATE_POOL_BYTES: usize = CHUNKS_PER_CLIENT_MAX * SHARD_BYTES_MAX;
/// A connection is closed if no data was sent to its client during a whole interval of this length.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_mins(2);
/// Interval between checks of whether a disconnected client has released its private pool.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long `wait_for_client` waits for a new connection to be added to `clients_by_session`.
const REGISTRATION_TIMEOUT: Duration = Duration::from_millis(250);

/// A client connection with a valid ticket.
pub(super) struct ConnectedClient {
    pub(super) connection: Connection,
    /// One permit for each chunk that may be held in memory for this client.
    pub(super) chunk_permits: Semaphore,
    /// A random id for this connection. The node sends it to the client in the handshake
    /// (`NodeAdmission`).
    connection_id: u64,
    /// Whether data was sent to this client in the current `IDLE_CHECK_INTERVAL`.
    was_recently_used: AtomicBool,
}

/// The connections and memory through which a node sends direct reads to clients.
pub(super) struct DirectReadClients {
    /// The endpoints and transports that the node reports to gateways.
    pub(super) advertised_support: DirectReadSupport,
    /// RDMA resources for direct reads over the dynamically connected (DC) transport. `None` if
    /// that transport is disabled.
    pub(super) dc_domain: Option<ForeignPorts>,
    /// The buffer pool and transports of the client listeners. `None` if there are no listeners.
    listener_domain: Option<Domain>,
    node_id: NodeId,
    cluster_key: ClusterKey,
    /// The limit of each listener.
    max_connections: usize,
    private_pool_config: DomainConfig,
    /// Limits the number of `shm` clients, so that their private pools together use at most half of
    /// `NodeConfig::client_bytes`.
    private_pool_permits: Semaphore,
    /// The connections of each session, oldest first.
    clients_by_session: Mutex<HashMap<u64, Vec<Arc<ConnectedClient>>>>,
    /// Signalled when a connection is added to `clients_by_session`.
    connection_added: Notify,
}

impl DirectReadClients {
    /// Registers the memory for clients, and binds the listeners. Does nothing if neither
    /// `client_listen` nor `client_dc_bytes` is set.
    pub(super) async fn open(config: &NodeConfig) -> Result<(Self, Vec<Listener>), StartError> {
        let (providers, optional_providers) = all_and_optional_providers(&config.client_listen);
        let total_private_pool_bytes = if providers.contains(&Provider::Shm) {
            config.client_bytes / 2
        } else {
            0
        };
        let make_domain_config = |providers, pool_bytes| DomainConfig {
            tunables: config.tunables.clone(),
            // Gateways offer direct reads only to unencrypted client sessions, so the cluster's
            // `wire_encryption` setting does not apply here.
            encryption: WireEncryption::Never,
            // Twice the listeners' limits, because closed connections count here a little longer.
            max_connections: 2 * config.client_listen.len() * config.client_connections_max,
            ..DomainConfig::with_providers(
                providers,
                &format!("node-{}-clients", config.node.0),
                ClusterKey::from_bytes(PUBLIC_HANDSHAKE_KEY),
                pool_bytes,
            )
        };
        let mut listener_domain = None;
        let mut listeners = Vec::new();
        if !providers.is_empty() {
            let listener_domain_config =
                make_domain_config(providers, config.client_bytes - total_private_pool_bytes);
            let domain = Domain::open_with_fallback(listener_domain_config, &optional_providers)?;
            listeners = domain
                .listen_all(&config.client_listen)
                .await
                .map_err(|(_, error)| StartError::Listen(error))?;
            listener_domain = Some(domain);
        }
        let endpoints: Vec<Endpoint> = listeners.iter().map(Listener::local_endpoint).collect();
        let dc_domain = open_dc_domain(config, &endpoints)?;
        let to_advertised_string = |endpoint| AdvertisedEndpoint::local(endpoint).to_string();
        let direct_read_clients = Self {
            advertised_support: DirectReadSupport {
                endpoints: endpoints.into_iter().map(to_advertised_string).collect(),
                can_write_to_dc_targets: dc_domain.is_some(),
            },
            dc_domain,
            listener_domain,
            node_id: config.node,
            max_connections: config.client_connections_max,
            cluster_key: config.cluster_key.clone(),
            private_pool_config: make_domain_config(vec![Provider::Shm], PRIVATE_POOL_BYTES),
            private_pool_permits: Semaphore::new(total_private_pool_bytes / PRIVATE_POOL_BYTES),
            clients_by_session: Mutex::default(),
            connection_added: Notify::new(),
        };
        Ok((direct_read_clients, listeners))
    }

    /// Returns the listeners' buffer pool, into which chunks are read from disk. Unlike a private
    /// pool, it cannot be mapped by any client.
    pub(super) fn node_only_pool(&self) -> Option<&Pool> {
        self.listener_domain.as_ref().map(Domain::pool)
    }

    /// Looks up the connection on which to send data to a client, and marks it as recently used.
    ///
    /// If the connection is unknown, waits briefly for it to appear in `clients_by_session`. The
    /// client learns the connection id during the handshake, and passes it to the gateway. The
    /// gateway's first request can therefore arrive before this node has registered the connection.
    pub(super) async fn wait_for_client(
        &self,
        session_id: u64,
        connection_id: u64,
    ) -> Option<Arc<ConnectedClient>> {
        let wait_for_registration = async {
            loop {
                let notified = self.connection_added.notified();
                if let Some(client) = self.find_and_mark_used(session_id, connection_id) {
                    return client;
                }
                notified.await;
            }
        };
        timeout(REGISTRATION_TIMEOUT.scaled(), wait_for_registration)
            .await
            .ok()
    }

    fn find_and_mark_used(
        &self,
        session_id: u64,
        connection_id: u64,
    ) -> Option<Arc<ConnectedClient>> {
        let clients_by_session = self.clients_by_session.lock();
        let mut clients = clients_by_session.get(&session_id)?.iter();
        let client = clients.find(|client| client.connection_id == connection_id)?;
        client.was_recently_used.store(true, Ordering::Relaxed);
        Some(client.clone())
    }

    /// Serves a listener until the node stops.
    pub(super) async fn accept_loop(
        self: Arc<Self>,
        mut listener: Listener,
        mut stop_receiver: watch::Receiver<bool>,
    ) {
        let mut connection_tasks = JoinSet::new();
        loop {
            let incoming = tokio::select! {
                Ok(incoming) = listener.accept() => incoming,
                Some(_) = connection_tasks.join_next() => continue,
                () = wait_for_stop(&mut stop_receiver) => break,
            };
            if connection_tasks.len() < self.max_connections {
                connection_tasks.spawn(self.clone().serve_client(incoming));
            } else {
                notices::warn("a direct reader was rejected, and reads through its gateway instead: raise `client_connections_max`".to_owned());
            }
        }
        connection_tasks.shutdown().await;
        self.clients_by_session.lock().clear();
    }

    async fn serve_client(self: Arc<Self>, incoming: IncomingConnection) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now_s = now.unwrap_or_default().as_secs();
        let Some(ticket) = DirectReadTicket::from_bytes(incoming.private_data())
            .ok()
            .filter(|ticket| ticket.is_valid(self.cluster_key.expose_secret(), now_s))
        else {
            tracing::debug!("rejected a client whose ticket is invalid or has expired");
            return incoming.reject().await;
        };
        if incoming.provider() != Provider::Shm {
            if let Some(domain) = &self.listener_domain {
                self.accept_and_hold_connection(incoming, domain, ticket.session)
                    .await;
            }
            return;
        }
        let permit_and_domain = self
            .private_pool_permits
            .try_acquire()
            .ok()
            .and_then(|permit| {
                Some((permit, Domain::open(self.private_pool_config.clone()).ok()?))
            });
        let Some((_permit, domain)) = permit_and_domain else {
            notices::warn("a direct reader over shm was rejected, and reads through its gateway instead: raise `client_memory`".to_owned());
            return incoming.reject().await;
        };
        self.accept_and_hold_connection(incoming, &domain, ticket.session)
            .await;
        // Hold the permit for as long as the client may still be reading from the pool.
        while domain.pool().free_bytes() < domain.pool().capacity_bytes() {
            sleep(RELEASE_POLL_INTERVAL).await;
        }
    }

    /// Accepts a connection and registers it in `clients_by_session`. Returns after the connection
    /// has closed. The node closes the connection if it is idle, or if the client sends anything.
    async fn accept_and_hold_connection(
        &self,
        incoming: IncomingConnection,
        domain: &Domain,
        session_id: u64,
    ) {
        let admission = NodeAdmission {
            node: self.node_id,
            connection_id: rand::random(),
        };
        let connection = match incoming
            .accept_in_domain(domain, admission.to_bytes())
            .await
        {
            Ok(connection) => connection,
            Err(error) => return tracing::debug!(%error, "failed to accept a client's connection"),
        };
        let client = Arc::new(ConnectedClient {
            connection,
            chunk_permits: Semaphore::new(CHUNKS_PER_CLIENT_MAX),
            connection_id: admission.connection_id,
            was_recently_used: AtomicBool::new(false),
        });
        let replaced_client = {
            let mut clients_by_session = self.clients_by_session.lock();
            let clients = clients_by_session.entry(session_id).or_default();
            clients.push(client.clone());
            (clients.len() > CONNECTIONS_PER_SESSION_MAX).then(|| clients.remove(0))
        };
        self.connection_added.notify_waiters();
        if let Some(replaced_client) = replaced_client {
            replaced_client.connection.close().await;
        }
        loop {
            tokio::select! {
                _ = client.connection.recv() => break,
                () = sleep(IDLE_CHECK_INTERVAL) => if !client.was_recently_used.swap(false, Ordering::Relaxed) {
                    break;
                },
            }
        }
        self.remove_connection(session_id, client.connection_id);
        client.connection.close().await;
    }

    fn remove_connection(&self, session_id: u64, connection_id: u64) {
        let mut clients_by_session = self.clients_by_session.lock();
        if let Some(clients) = clients_by_session.get_mut(&session_id) {
            clients.retain(|client| client.connection_id != connection_id);
            if clients.is_empty() {
                clients_by_session.remove(&session_id);
            }
        }
    }
}

/// Opens the RDMA ports for direct reads over the dynamically connected (DC) transport, preferring
/// those of the `verbs` listeners. Returns `None` if that transport is disabled.
fn open_dc_domain(
    config: &NodeConfig,
    endpoints: &[Endpoint],
) -> Result<Option<ForeignPorts>, StartError> {
    if config.client_dc_bytes == 0 {
        return Ok(None);
    }
    let is_verbs = |endpoint: &&Endpoint| endpoint.provider() == Provider::Verbs;
    let addresses = endpoints.iter().filter(is_verbs).filter_map(Endpoint::ip);
    let ports_config = ForeignConfig {
        name: format!("node-{}-tokens", config.node.0),
        pool_bytes: config.client_dc_bytes,
        address: None,
        tunables: Tunables {
            operation_timeout: DC_WRITE_TIMEOUT,
            ..config.tunables.clone()
        },
    };
    Ok(Some(ForeignPorts::open(ports_config, addresses.collect())?))
}
