//! The listener for S3 over RDMA. It limits connections, assigns memory to each client, and runs
//! one session for each client that logs in.

use crate::context::ServerState;
use crate::copies::ObjectCopies;
use crate::handle_limits::HandleUsageTracker;
use crate::login::{Authenticator, LoginError};
use crate::memory::{ClientMemory, ClientMemoryManager, PRIVATE_POOL_BYTES_MIN, user_share_units};
use crate::session::{ClientSession, wait_for_stop};
use crate::users::{ConnectedUsers, watch_config};
use crate::{CLIENT_MEMORY_BYTES_MIN, RdmaConfig};
use futures::future::BoxFuture;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_ops::Backend;
use tenfour_ops::key_usage::KeyUsageRecorder;
use tenfour_ops::user_shares::UserShares;
use tenfour_rdma::{
    Connection, Endpoint, IncomingConnection, ListenError, Listener, OpenError, Provider,
    UnauthenticatedPeer, UnauthenticatedPeers,
};
use tenfour_types::WireEncryption;
use tenfour_types::native::Greeting;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinSet;

/// Why the RDMA server failed to start.
#[derive(Debug, Error)]
pub enum RdmaServerError {
    #[error("invalid configuration of S3 over RDMA: {0}")]
    InvalidConfig(&'static str),
    #[error("failed to register memory for S3 over RDMA: {0}")]
    Memory(#[from] OpenError),
    #[error("failed to start the listener for S3 over RDMA: {0}")]
    Listen(#[from] ListenError),
}

impl RdmaServerError {
    /// Returns whether retrying may succeed.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Listen(error) if error.is_retryable())
    }
}

/// Serves S3 over RDMA.
pub struct RdmaServer {
    server_state: Arc<ServerState>,
    authenticator: Arc<Authenticator>,
    memory_manager: Arc<ClientMemoryManager>,
    listeners: Vec<Listener>,
    config: RdmaConfig,
    connection_permits: Arc<Semaphore>,
}

/// A live view of the server's resource usage, for tests and status reports.
#[derive(Clone)]
pub struct RdmaServerStatus {
    memory_manager: Arc<ClientMemoryManager>,
    connection_permits: Arc<Semaphore>,
    max_connections: usize,
}

impl RdmaServerStatus {
    /// Returns the bytes of registered memory that clients hold.
    pub fn used_bytes(&self) -> usize {
        self.memory_manager.used_bytes()
    }

    /// Returns the number of connections, including unauthenticated ones.
    pub fn connection_count(&self) -> usize {
        self.max_connections - self.connection_permits.available_permits()
    }
}

impl RdmaServer {
    /// Binds the listeners. No client is served before [`RdmaServer::run`].
    pub async fn bind(
        backend: Arc<dyn Backend>,
        config: RdmaConfig,
    ) -> Result<Self, RdmaServerError> {
        if config.memory_bytes < CLIENT_MEMORY_BYTES_MIN {
            return Err(RdmaServerError::InvalidConfig(
                "the memory for clients must be at least 16 MiB",
            ));
        }
        if !(PRIVATE_POOL_BYTES_MIN..=config.memory_bytes / 2)
            .contains(&config.shm_client_pool_bytes)
        {
            let message = "the memory per shared-memory (shm) client must be at least 2 MiB and at most half of the memory for all clients";
            return Err(RdmaServerError::InvalidConfig(message));
        }
        let memory_manager = Arc::new(ClientMemoryManager::open(&config)?);
        let listeners = memory_manager
            .shared_domain
            .listen_all(&config.listen)
            .await
            .map_err(|(_, error)| error)?;
        let authenticator = Arc::new(Authenticator::new(
            backend.clone(),
            &config.region,
            config.accepts_any_region,
        ));
        let server_state = Arc::new(ServerState {
            key_usage_recorder: KeyUsageRecorder::new(backend.clone(), &config.region),
            backend,
            users: ConnectedUsers::new(
                user_share_units(memory_manager.shared_domain.pool()),
                config.max_connections_per_user,
            ),
            private_pool_shares: UserShares::with_reserve(memory_manager.max_private_pools()),
            handle_usage_tracker: HandleUsageTracker::new(
                config.handle_limits,
                config.handle_counters.clone(),
            ),
            object_copies: ObjectCopies::new(
                config.handle_limits,
                memory_manager.shared_domain.pool().clone(),
                config.handle_counters.clone(),
            ),
            idle_timeout: config.idle_timeout,
            shutdown_timeout: config.shutdown_timeout,
            audit_log: config.audit.clone(),
            request_counters: config.request_counters.clone(),
        });
        let connection_permits = Arc::new(Semaphore::new(config.max_connections));
        Ok(Self {
            server_state,
            authenticator,
            memory_manager,
            listeners,
            config,
            connection_permits,
        })
    }

    /// Returns the listen endpoints, with the ports that were actually bound.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.listeners
            .iter()
            .map(Listener::local_endpoint)
            .collect()
    }

    /// Returns a status handle that stays valid while the server runs.
    pub fn status(&self) -> RdmaServerStatus {
        RdmaServerStatus {
            memory_manager: self.memory_manager.clone(),
            connection_permits: self.connection_permits.clone(),
            max_connections: self.config.max_connections,
        }
    }

    /// Serves until `shutdown_signal` resolves, then lets requests in flight finish.
    pub fn run(
        self,
        shutdown_signal: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        self.run_boxed(Box::pin(shutdown_signal))
    }

    /// This function is not generic and returns a boxed future, so that the server's code is
    /// compiled once in this crate instead of in each caller.
    #[inline(never)]
    fn run_boxed(self, shutdown_signal: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(self.run_until(shutdown_signal))
    }

    async fn run_until(self, mut shutdown_signal: BoxFuture<'static, ()>) {
        let Self {
            server_state,
            authenticator,
            memory_manager,
            listeners,
            config,
            connection_permits,
        } = self;
        let (stop_sender, stop_receiver) = watch::channel(false);
        let (config_sender, config_updates) = watch::channel(server_state.backend.config());
        let config_watcher =
            tokio::spawn(watch_config(server_state.backend.clone(), config_sender));
        let handle_usage_tracker = server_state.handle_usage_tracker.clone();
        let usage_reporter =
            tokio::spawn(handle_usage_tracker.report_usage_loop(server_state.backend.clone()));
        let (incoming_sender, mut incoming_receiver) = mpsc::channel(1);
        let mut accept_tasks = JoinSet::new();
        for listener in listeners {
            accept_tasks.spawn(forward_incoming_connections(
                listener,
                incoming_sender.clone(),
            ));
        }
        let unauthenticated_peers =
            UnauthenticatedPeers::new(config.max_unauthenticated_connections);
        let mut connection_tasks = JoinSet::new();
        loop {
            let incoming = tokio::select! {
                () = &mut shutdown_signal => break,
                incoming = incoming_receiver.recv() => incoming,
                Some(_) = connection_tasks.join_next() => continue,
            };
            let Some(incoming) = incoming else { break };
            let connection_permit = connection_permits.clone().try_acquire_owned().ok();
            let is_at_connection_limit = connection_permit.is_none();
            let Some((connection_permit, client_memory)) =
                connection_permit.zip(memory_manager.allocate_for_client(incoming.provider()))
            else {
                let reason = if is_at_connection_limit {
                    format!(
                        "there are {} connections: raise `rdma_connections_max`",
                        config.max_connections
                    )
                } else {
                    "no memory is left for another shm client: raise `rdma_shm_memory`".to_owned()
                };
                tenfour_rdma::notices::warn(format!(
                    "an RDMA client was rejected, because {reason}"
                ));
                connection_tasks.spawn(incoming.reject());
                continue;
            };
            let server_state = server_state.clone();
            let authenticator = authenticator.clone();
            let unauthenticated_peer = unauthenticated_peers.admit();
            let encryption = config.encryption;
            let accepts_crc64 = config.trusts_network || incoming.provider() == Provider::Shm;
            let pending_client = PendingClient {
                server_state,
                authenticator,
                encryption,
                accepts_crc64,
                client_memory,
                connection_permit,
                unauthenticated_peer,
            };
            connection_tasks.spawn(pending_client.authenticate_and_serve(
                incoming,
                stop_receiver.clone(),
                config_updates.clone(),
            ));
        }
        accept_tasks.abort_all();
        let _ = stop_sender.send(true);
        while connection_tasks.join_next().await.is_some() {}
        config_watcher.abort();
        usage_reporter.abort();
    }
}

async fn forward_incoming_connections(
    mut listener: Listener,
    sender: mpsc::Sender<IncomingConnection>,
) {
    while let Ok(incoming) = listener.accept().await {
        if sender.send(incoming).await.is_err() {
            return;
        }
    }
}

/// A client that has not logged in yet.
struct PendingClient {
    server_state: Arc<ServerState>,
    authenticator: Arc<Authenticator>,
    encryption: WireEncryption,
    accepts_crc64: bool,
    client_memory: ClientMemory,
    connection_permit: OwnedSemaphorePermit,
    /// Counts this client against the limit on unauthenticated connections, until it has logged in.
    unauthenticated_peer: UnauthenticatedPeer,
}

impl PendingClient {
    async fn authenticate_and_serve(
        self,
        incoming: IncomingConnection,
        mut stop_receiver: watch::Receiver<bool>,
        config_updates: watch::Receiver<Arc<tenfour_metadata_client::api::Config>>,
    ) {
        let Ok(client_greeting) = Greeting::decode(incoming.private_data()) else {
            tracing::debug!("rejected an RDMA client with an unsupported protocol or version");
            return incoming.reject().await;
        };
        let gateway_greeting = Greeting::new(rand::random())
            .with_encryption(self.encryption != WireEncryption::Never)
            .with_crc64(self.accepts_crc64);
        let accept_future = incoming.accept_in_domain(
            &self.client_memory.domain,
            gateway_greeting.encode().to_vec(),
        );
        let connection = match self
            .unauthenticated_peer
            .unless_evicted(accept_future)
            .await
        {
            Some(Ok(connection)) => connection,
            Some(Err(error)) => {
                return tracing::debug!(%error, "failed to accept an RDMA client connection");
            }
            None => {
                return tracing::debug!(
                    "closed an RDMA client's connection before login: too many unauthenticated \
                     connections"
                );
            }
        };
        let is_authenticated = AtomicBool::new(false);
        let authenticate_future = self.authenticate_and_start_session(
            &connection,
            (&client_greeting, &gateway_greeting),
            &is_authenticated,
        );
        let session = tokio::select! {
            session = self.unauthenticated_peer.unless_evicted(authenticate_future) => session.flatten(),
            () = wait_for_stop(&mut stop_receiver) => None,
        };
        let Self {
            client_memory,
            connection_permit,
            unauthenticated_peer,
            ..
        } = self;
        drop(unauthenticated_peer);
        if let Some(session) = session {
            session.run(stop_receiver, config_updates).await;
        }
        connection.close().await;
        drop(connection);
        // Release the memory before the connection permit, so that the next client to be admitted
        // can use that memory.
        drop((client_memory, connection_permit));
        tracing::debug!(
            authenticated = is_authenticated.load(Ordering::Relaxed),
            "an RDMA client disconnected"
        );
    }

    async fn authenticate_and_start_session(
        &self,
        connection: &Connection,
        greetings: (&Greeting, &Greeting),
        is_authenticated: &AtomicBool,
    ) -> Option<ClientSession> {
        let (client, session_keys) = match self
            .authenticator
            .authenticate(connection, greetings)
            .await
        {
            Ok(client_and_keys) => client_and_keys,
            Err(LoginError::Rejected) => {
                tracing::info!(
                    connection = connection.id(),
                    "rejected an RDMA client's login"
                );
                return None;
            }
            Err(error @ LoginError::EncryptionDowngraded) => {
                tracing::warn!(connection = connection.id(), %error, "rejected an RDMA client because its connection is not encrypted");
                return None;
            }
            Err(error) => {
                tracing::debug!(connection = connection.id(), %error, "RDMA client login failed");
                return None;
            }
        };
        is_authenticated.store(true, Ordering::Relaxed);
        ClientSession::start(
            self.server_state.clone(),
            connection.clone(),
            client,
            session_keys,
            &self.client_memory,
            self.accepts_crc64,
            greetings.0,
        )
        .await
    }
}
