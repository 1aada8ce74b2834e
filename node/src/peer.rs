//! A connection for fetching shards from another node.
//!
//! For each request, this node grants a buffer, into which the other node RDMA-WRITEs the shard.
//!
//! Invariants:
//!
//! - Received data is read only after its grant is sealed.
//! - An RDMA connection carries requests only after it has exchanged large messages.
//! - A connection is not reused after a request on it has timed out.

use crate::config::NodeConfig;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tenfour_erasure::verify_blocks;
use tenfour_metadata_client::jobs::BackgroundTask;
use tenfour_placement::ClusterMap;
use tenfour_rdma::{
    Buffer, ConnectError, ConnectOptions, Connection, Domain, DomainConfig, Endpoint, OpenError,
    PathFault, PathHealth, Received, Remote, all_and_optional_providers,
};
use tenfour_types::shard_service::{
    FromNode, Hello, ShardChecksums, ShardError, ShardKey, ShardRef, ToNode,
};
use tenfour_types::{Epoch, NodeId, Scaled, Wire};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Timeout for establishing the connection. Waiting for the other node's first message then has a
/// separate timeout of the same length.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for requests that the other node serves from its own disks, without contacting further
/// nodes. If it expires, this node abandons the connection.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the other node may write into the buffer that was granted for a fetch.
const GRANT_TTL: Duration = Duration::from_secs(120);

/// Shared by repair and the link probes, so that either avoids the paths that failed for the other.
static PATH_HEALTH: LazyLock<PathHealth> = LazyLock::new(PathHealth::default);

/// Why a request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("the connection to the node failed or was lost")]
    ConnectionLost,
    #[error("the node returned an error: {0}")]
    Rejected(#[from] ShardError),
    #[error("the node sent data that is not the requested shard")]
    WrongShard,
    #[error("timed out waiting for a free buffer for the shard transfer")]
    MemoryTimeout,
}

impl FetchError {
    /// Whether the shard itself is missing or wrong, so that a retry cannot succeed.
    pub(crate) fn is_shard_lost(&self) -> bool {
        matches!(
            self,
            Self::WrongShard | Self::Rejected(ShardError::NotFound | ShardError::Damaged)
        )
    }
}

/// Why a connection to another node failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Path(#[from] PathFault),
    #[error("the node at this address is not the expected node, or belongs to another cluster")]
    WrongNode,
    #[error("the node accepted the connection, but did not send a valid first message in time")]
    UnexpectedMessage,
}

/// Selects which data is verified against its checksums.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum VerifyMode {
    /// Verify only the reconstructed result. On a mismatch, the ten inputs are read again and each
    /// is verified.
    ResultOnly,
    /// Verify each shard before use.
    EachShard,
}

pub(crate) struct Peer {
    node_id: NodeId,
    connection: Connection,
    pending_requests: Arc<Mutex<PendingRequests>>,
    _receiver_task: BackgroundTask,
}

#[derive(Default)]
struct PendingRequests {
    last_request_id: u32,
    /// The channel for each pending request's response, by request id. `None` once the connection
    /// has ended.
    response_senders: Option<HashMap<u32, oneshot::Sender<FromNode>>>,
}

/// A connection to a node's shard service, before its first request.
pub(crate) struct NodeConnection {
    node_id: NodeId,
    endpoint: Endpoint,
    pub(crate) connection: Connection,
    /// Empty unless the `Hello` announced writes.
    pub(crate) staging_slots: Vec<Remote>,
}

impl NodeConnection {
    /// Connects to `endpoint`, and checks that the node there has the cluster id and node id given
    /// in `hello`. `Hello::to_any_node` accepts any node id.
    async fn open(domain: &Domain, endpoint: &Endpoint, hello: &Hello) -> Result<Self, PeerError> {
        let options = ConnectOptions {
            private_data: hello.to_bytes(),
            timeout: CONNECT_TIMEOUT,
        };
        let connection = domain
            .connect(endpoint, options)
            .await
            .inspect_err(|error| PATH_HEALTH.record_connect_error(endpoint, error))?;
        let is_expected_node = |peer_hello: &Hello| {
            peer_hello.cluster == hello.cluster
                && (peer_hello.node == hello.node || hello.accepts_any_node())
        };
        let peer_hello = Hello::from_bytes(connection.peer_private_data())
            .ok()
            .filter(is_expected_node);
        let node_id = peer_hello.ok_or(PeerError::WrongNode)?.node;
        let first_message = timeout(CONNECT_TIMEOUT.scaled(), receive(&connection)).await;
        let Ok(Some(FromNode::Slots { slots, .. })) = first_message else {
            return Err(PeerError::UnexpectedMessage);
        };
        let echo = async {
            let request = Bytes::from(ToNode::link_probe(0).to_bytes());
            connection.post_send(request).await.is_ok()
                && matches!(receive(&connection).await, Some(FromNode::Echo { .. }))
        };
        PATH_HEALTH.prove(endpoint, &connection, echo).await?;
        Ok(Self {
            node_id,
            endpoint: endpoint.clone(),
            connection,
            staging_slots: slots,
        })
    }

    /// Connects to the first of a node's endpoints that works. The error says why each one failed.
    pub(crate) async fn open_any(
        domain: &Domain,
        advertised_endpoints: &[String],
        endpoint_offset: usize,
        hello: &Hello,
    ) -> Result<Self, String> {
        let endpoints = domain.candidate_endpoints(advertised_endpoints, endpoint_offset);
        let mut failures = Vec::new();
        for (_, endpoint) in PATH_HEALTH.attempts(&endpoints) {
            match Self::open(domain, &endpoint, hello).await {
                Ok(node_connection) => {
                    PATH_HEALTH.record_success(&endpoint, &endpoints);
                    return Ok(node_connection);
                }
                Err(error) => failures.push(format!("{endpoint}: {error}")),
            }
        }
        PATH_HEALTH.record_outage(&endpoints);
        Err(failures.join("; "))
    }
}

impl Peer {
    /// Connects to one endpoint of the node that `hello` names.
    pub(crate) async fn connect(
        domain: &Domain,
        endpoint: &Endpoint,
        hello: &Hello,
    ) -> Result<Self, PeerError> {
        NodeConnection::open(domain, endpoint, hello)
            .await
            .map(Self::start)
    }

    fn start(node_connection: NodeConnection) -> Self {
        let NodeConnection {
            node_id,
            endpoint,
            connection,
            ..
        } = node_connection;
        let pending_requests = Arc::new(Mutex::new(PendingRequests {
            last_request_id: 0,
            response_senders: Some(HashMap::new()),
        }));
        let receiver_task = BackgroundTask::spawn(receive_responses(
            endpoint,
            connection.clone(),
            Arc::clone(&pending_requests),
        ));
        Self {
            node_id,
            connection,
            pending_requests,
            _receiver_task: receiver_task,
        }
    }

    pub(crate) fn node_id(&self) -> NodeId {
        self.node_id
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.pending_requests.lock().response_senders.is_some()
    }

    /// Fetches a stored shard into `range` of `buffer`, and verifies it. Returns the buffer, and
    /// the shard's checksums unless verification failed.
    ///
    /// The other node verifies the payload too, unless `unverified_at_epoch` is set.
    pub(crate) async fn fetch_shard(
        &self,
        shard: ShardRef,
        buffer: Buffer,
        range: Range<usize>,
        unverified_at_epoch: Option<Epoch>,
        verify_mode: VerifyMode,
    ) -> Result<(Buffer, Option<ShardChecksums>), FetchError> {
        let bytes = range.len() as u32;
        let make_request = |request_id, destination| match unverified_at_epoch {
            Some(epoch) => ToNode::FetchUnverified {
                epoch,
                request_id,
                shard,
                offset: 0,
                bytes,
                destination,
            },
            None => ToNode::Fetch {
                request_id,
                shard,
                offset: 0,
                bytes,
                destination,
            },
        };
        let (buffer, checksums) = self
            .fetch(buffer, range.clone(), RESPONSE_TIMEOUT, make_request)
            .await?;
        let payload = buffer.get(range).ok_or(FetchError::WrongShard)?;
        let is_intact = checksums.belong_to(ShardKey::from(&shard), payload.len())
            && (verify_mode == VerifyMode::ResultOnly
                || verify_blocks(payload, 0, &checksums.block_sums).is_ok());
        Ok((buffer, is_intact.then_some(checksums)))
    }

    /// Fetches a shard's whole payload into `range` of `buffer`. Returns the buffer and the shard's
    /// block checksums.
    ///
    /// `make_request` builds the request. It receives the request id, and the RDMA address through
    /// which the other node can write to `range`.
    pub(crate) async fn fetch(
        &self,
        buffer: Buffer,
        range: Range<usize>,
        response_timeout: Duration,
        make_request: impl FnOnce(u32, Remote) -> ToNode,
    ) -> Result<(Buffer, ShardChecksums), FetchError> {
        let grant = self
            .connection
            .grant_write(buffer, range, GRANT_TTL.scaled());
        let grant = grant.map_err(|_| FetchError::ConnectionLost)?;
        let remote_range = grant.remote();
        match self
            .request(response_timeout, |request_id| {
                make_request(request_id, remote_range)
            })
            .await?
        {
            FromNode::Fetched { result, .. } => Ok((grant.seal().await.into_buffer(), result?)),
            _ => Err(FetchError::WrongShard),
        }
    }

    /// Sends a request, and waits for the response. `make_request` receives a new request id, and
    /// builds the request. After a timeout, all pending and future requests on this connection
    /// fail.
    pub(crate) async fn request(
        &self,
        response_timeout: Duration,
        make_request: impl FnOnce(u32) -> ToNode,
    ) -> Result<FromNode, FetchError> {
        let (response_sender, response_receiver) = oneshot::channel();
        let request_id = self
            .register_request(response_sender)
            .ok_or(FetchError::ConnectionLost)?;
        let round_trip = async {
            let post_result = self
                .connection
                .post_send(Bytes::from(make_request(request_id).to_bytes()))
                .await;
            drop(post_result.map_err(|_| FetchError::ConnectionLost)?);
            response_receiver
                .await
                .map_err(|_| FetchError::ConnectionLost)
        };
        timeout(response_timeout.scaled(), round_trip)
            .await
            .unwrap_or_else(|_| {
                self.pending_requests.lock().response_senders = None;
                Err(FetchError::ConnectionLost)
            })
    }

    fn register_request(&self, response_sender: oneshot::Sender<FromNode>) -> Option<u32> {
        let mut pending_requests = self.pending_requests.lock();
        pending_requests.last_request_id = pending_requests.last_request_id.wrapping_add(1);
        let request_id = pending_requests.last_request_id;
        pending_requests
            .response_senders
            .as_mut()?
            .insert(request_id, response_sender);
        Some(request_id)
    }

    /// Closes the connection, failing all pending requests.
    pub(crate) async fn close(&self) {
        self.pending_requests.lock().response_senders = None;
        self.connection.close().await;
    }
}

/// Opens a fabric domain for connections to other nodes.
pub(crate) fn open_client_domain(
    config: &NodeConfig,
    purpose: &str,
    pool_bytes: usize,
) -> Result<Domain, OpenError> {
    let (providers, optional_providers) = all_and_optional_providers(&config.fabric);
    let name = format!("{purpose}-{}", config.node.0);
    let mut domain_config =
        DomainConfig::with_providers(providers, &name, config.cluster_key.clone(), pool_bytes);
    domain_config.tunables = config.tunables.clone();
    Domain::open_with_fallback(domain_config, &optional_providers)
}

/// Connects to the first of the node's endpoints that works. The error says why each one failed.
pub(crate) async fn connect_to_node(
    domain: &Domain,
    own_hello: &Hello,
    node: NodeId,
    map: &ClusterMap,
) -> Result<Peer, String> {
    let hello = Hello {
        node,
        ..own_hello.clone()
    };
    let map_entry = map
        .nodes
        .get(&node)
        .ok_or("the node is not in the cluster map")?;
    // Choose the first endpoint based on both node ids, so that connections from different nodes
    // spread over the peer's network interfaces.
    let endpoint_offset = own_hello.node.0.wrapping_add(node.0) as usize;
    NodeConnection::open_any(domain, &map_entry.endpoints, endpoint_offset, &hello)
        .await
        .map(Peer::start)
}

/// Returns the node's next message, or `None` if the connection has ended or it is malformed.
async fn receive(connection: &Connection) -> Option<FromNode> {
    match connection.recv().await {
        Ok(Received::Message(message)) => FromNode::from_bytes(&message).ok(),
        _ => None,
    }
}

/// Dispatches responses until the connection ends, or the node sends an unexpected message.
async fn receive_responses(
    endpoint: Endpoint,
    connection: Connection,
    pending_requests: Arc<Mutex<PendingRequests>>,
) {
    while let Some(response) = receive(&connection).await {
        let Some(request_id) = response.request_id() else {
            break;
        };
        let response_sender = pending_requests
            .lock()
            .response_senders
            .as_mut()
            .and_then(|senders| senders.remove(&request_id));
        // Ignore send errors: the request may have been cancelled.
        response_sender.map(|sender| sender.send(response));
    }
    PATH_HEALTH.record_disconnect(&endpoint, connection.error());
    pending_requests.lock().response_senders = None;
}
