//! Reads disks through their nodes, which may be waiting for metadata or running without it.
//!
//! Transient failures are retried: a disk that is busy or still opening, or a broken connection. A
//! node that stays unreachable is abandoned, and its disks then appear empty.

use super::{RecoveryDisks, RecoverySource, TargetError};
use crate::peer::{FetchError, Peer, PeerError, RESPONSE_TIMEOUT};
use crate::store::{Page, ShardKey, StoredCopy};
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tenfour_erasure::verify_blocks;
use tenfour_rdma::{ClusterKey, Domain, DomainConfig, Endpoint, OpenError, Provider};
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::record::{record_bytes, shard_digest};
use tenfour_types::shard_service::{
    COPIES_MAX, CopyKey, FromNode, Hello, ShardError, ShardRef, TargetStatus, ToNode,
};
use tenfour_types::{ClusterId, NodeId, Scaled, TargetId};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::sleep;

/// Registered memory: one shard is read at a time.
const POOL_BYTES: usize = 4 * SHARD_BYTES_MAX;
/// Maximum number of attempts after transient errors.
const ATTEMPTS_MAX: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A node's name and endpoints.
#[derive(Clone, Debug)]
pub struct NodeAddress {
    /// The name to show to operators.
    pub name: String,
    /// Tried in this order.
    pub endpoints: Vec<Endpoint>,
}

impl NodeAddress {
    /// Creates an address from a node's endpoints. Unix sockets are used only if there is nothing
    /// else, since they work only on the node's own host.
    pub fn new(name: String, endpoints: impl IntoIterator<Item = Endpoint>) -> Self {
        let (sockets, mut network): (Vec<_>, Vec<_>) = endpoints
            .into_iter()
            .partition(|endpoint| endpoint.provider() == Provider::Shm);
        // TCP needs no special hardware on either end.
        network.sort_by_key(|endpoint| endpoint.provider() != Provider::Tcp);
        Self {
            name,
            endpoints: if network.is_empty() { sockets } else { network },
        }
    }
}

impl RecoveryDisks {
    /// Finds the disks of these nodes; also returns the nodes and disks that failed, with the
    /// reasons. Later reads block, and need the runtime on which this was called.
    pub async fn from_nodes(
        cluster: ClusterId,
        key: ClusterKey,
        addresses: &[NodeAddress],
    ) -> Result<(Self, Vec<(String, String)>), OpenError> {
        let domain = domain_for(&key, addresses)?;
        let listings = join_all(
            addresses
                .iter()
                .map(|address| list_disks(&domain, cluster, address)),
        )
        .await;
        let (mut targets, mut failed) = (Vec::<Box<dyn RecoverySource>>::new(), Vec::new());
        let mut seen = BTreeSet::new();
        for (address, listings) in addresses.iter().zip(listings) {
            match listings {
                Ok((open, closed)) => {
                    // Deduplicate nodes that were listed twice.
                    let new = open.into_iter().filter(|target| seen.insert(target.id()));
                    targets.extend(new.map(|target| Box::new(target) as Box<dyn RecoverySource>));
                    failed.extend(
                        closed
                            .into_iter()
                            .map(|reason| (address.name.clone(), reason)),
                    );
                }
                Err(error) => failed.push((address.name.clone(), error.to_string())),
            }
        }
        Ok((
            Self {
                cluster,
                key,
                targets,
            },
            failed,
        ))
    }
}

/// Opens a fabric domain with the providers that these nodes need.
pub(super) fn domain_for(key: &ClusterKey, addresses: &[NodeAddress]) -> Result<Domain, OpenError> {
    let endpoints = || addresses.iter().flat_map(|address| &address.endpoints);
    let mut providers: Vec<Provider> = Vec::new();
    for provider in endpoints().map(Endpoint::provider) {
        if !providers.contains(&provider) {
            providers.push(provider);
        }
    }
    // RDMA is optional, since the nodes may be reachable over TCP.
    let optional: Vec<_> = providers
        .iter()
        .copied()
        .filter(|provider| *provider == Provider::Verbs)
        .collect();
    let config = DomainConfig::with_providers(providers, "restore", key.clone(), POOL_BYTES);
    Domain::open_with_fallback(config, &optional)
}

/// Why a node's disks cannot be listed.
#[derive(Debug, thiserror::Error)]
enum NodeError {
    #[error("none of its endpoints is usable from this host")]
    NoRoute,
    #[error(
        "{endpoint}: {error}; a node serves its backups only after running for 10 s without \
         metadata, and only if it runs this version"
    )]
    Connect { endpoint: String, error: PeerError },
    #[error(transparent)]
    Fetch(#[from] FetchError),
}

/// Returns a node's readable disks, and the errors of the others.
async fn list_disks(
    domain: &Domain,
    cluster: ClusterId,
    address: &NodeAddress,
) -> Result<(Vec<RemoteTarget>, Vec<String>), NodeError> {
    let (hello, mut reason) = (Hello::to_any_node(cluster), NodeError::NoRoute);
    for endpoint in address
        .endpoints
        .iter()
        .filter(|endpoint| domain.supports(endpoint.provider()))
    {
        let peer = match Peer::connect(domain, endpoint, &hello).await {
            Ok(peer) => peer,
            Err(error) => {
                reason = NodeError::Connect {
                    endpoint: endpoint.to_string(),
                    error,
                };
                continue;
            }
        };
        let node = Arc::new(RemoteNode {
            id: peer.node(),
            name: address.name.clone(),
            endpoint: endpoint.clone(),
            hello,
            domain: domain.clone(),
            peer: Mutex::new(Some(Arc::new(peer))),
            is_abandoned: AtomicBool::new(false),
            runtime: Handle::current(),
        });
        let status_request = node.with_retries(async |peer| {
            match peer
                .request(RESPONSE_TIMEOUT, |request| ToNode::Status { request })
                .await?
            {
                FromNode::Status { targets, .. } => Ok(targets),
                _ => Err(FetchError::WrongShard),
            }
        });
        let statuses = status_request.await?.into_iter();
        let statuses = statuses.map(|TargetStatus { target, .. }| {
            let target = RemoteTarget {
                node: Arc::clone(&node),
                id: target,
            };
            async move {
                match target.page(None, 1).await {
                    Ok(_) => Ok(target),
                    Err(error) => Err(format!("disk {}: {error}", target.id)),
                }
            }
        });
        let (open, closed): (Vec<_>, Vec<_>) = join_all(statuses)
            .await
            .into_iter()
            .partition(Result::is_ok);
        return Ok((
            open.into_iter().flatten().collect(),
            closed.into_iter().filter_map(Result::err).collect(),
        ));
    }
    Err(reason)
}

/// A node connection that reconnects when it breaks.
struct RemoteNode {
    id: NodeId,
    name: String,
    endpoint: Endpoint,
    hello: Hello,
    domain: Domain,
    peer: Mutex<Option<Arc<Peer>>>,
    is_abandoned: AtomicBool,
    runtime: Handle,
}

impl RemoteNode {
    async fn peer(&self) -> Result<Arc<Peer>, FetchError> {
        let mut peer = self.peer.lock().await;
        if let Some(peer) = peer.as_ref().filter(|peer| peer.is_alive()) {
            return Ok(Arc::clone(peer));
        }
        let connected = Peer::connect(&self.domain, &self.endpoint, &self.hello).await;
        let new = connected
            .ok()
            .filter(|new| new.node() == self.id)
            .map(Arc::new);
        peer.clone_from(&new);
        new.ok_or(FetchError::ConnectionLost)
    }

    /// Runs a request, retrying transient errors.
    async fn with_retries<T>(
        &self,
        request: impl AsyncFn(&Peer) -> Result<T, FetchError>,
    ) -> Result<T, FetchError> {
        let mut attempts = 1;
        loop {
            let response = match self.peer().await {
                Ok(peer) => request(&peer).await,
                Err(error) => Err(error),
            };
            let is_transient = matches!(
                response,
                Err(FetchError::ConnectionLost
                    | FetchError::MemoryTimeout
                    | FetchError::Rejected(ShardError::Overloaded))
            );
            if !is_transient
                || attempts == ATTEMPTS_MAX
                || self.is_abandoned.load(Ordering::Relaxed)
            {
                if matches!(response, Err(FetchError::ConnectionLost))
                    && !self.is_abandoned.swap(true, Ordering::Relaxed)
                {
                    tracing::error!(
                        node = self.name,
                        "the node stopped responding; skipping its disks"
                    );
                }
                return response;
            }
            attempts += 1;
            sleep(RETRY_INTERVAL.scaled()).await;
        }
    }
}

struct RemoteTarget {
    node: Arc<RemoteNode>,
    id: TargetId,
}

impl RemoteTarget {
    async fn page(&self, after: Option<ShardKey>, limit: usize) -> Result<Page, FetchError> {
        let (target, after) = (self.id, after.as_ref().map(CopyKey::from));
        let limit = limit.min(usize::from(COPIES_MAX)) as u16;
        let response = self.node.with_retries(async |peer| {
            match peer
                .request(RESPONSE_TIMEOUT, |request| ToNode::ListCopies {
                    request,
                    target,
                    after,
                    limit,
                })
                .await?
            {
                FromNode::Copies { result, .. } => Ok(result?),
                _ => Err(FetchError::WrongShard),
            }
        });
        let listed = response.await?;
        let to_stored_copy = |(name, payload_bytes)| StoredCopy {
            key: ShardKey::from(name),
            payload_bytes,
            record_bytes: record_bytes(payload_bytes as usize) as u64,
            sequence: 0,
        };
        Ok(Page {
            copies: listed.entries.into_iter().map(to_stored_copy).collect(),
            next: listed.next.map(ShardKey::from),
        })
    }

    async fn payload(&self, copy: &StoredCopy) -> Result<Vec<u8>, FetchError> {
        let StoredCopy {
            key:
                ShardKey {
                    stripe,
                    index,
                    digest,
                },
            payload_bytes,
            ..
        } = *copy;
        let (shard, bytes) = (
            ShardRef {
                stripe,
                index,
                target: self.id,
                digest,
            },
            payload_bytes as usize,
        );
        if bytes > SHARD_BYTES_MAX {
            return Err(FetchError::WrongShard);
        }
        let response = self.node.with_retries(async |peer| {
            let memory = self
                .node
                .domain
                .pool()
                .lease(bytes)
                .await
                .map_err(|_| FetchError::MemoryTimeout)?;
            let make_request = |request, into| ToNode::Fetch {
                request,
                shard,
                offset: 0,
                bytes: payload_bytes,
                into,
            };
            let (memory, table) = peer
                .fetch(memory, 0..bytes, RESPONSE_TIMEOUT, make_request)
                .await?;
            let payload = memory.get(..bytes).ok_or(FetchError::WrongShard)?;
            let is_expected = table.payload_bytes == payload_bytes
                && shard_digest(stripe, index, payload_bytes, &table.block_sums) == digest
                && verify_blocks(payload, 0, &table.block_sums).is_ok();
            if is_expected {
                Ok(payload.to_vec())
            } else {
                Err(FetchError::WrongShard)
            }
        });
        response.await
    }
}

impl RecoverySource for RemoteTarget {
    fn id(&self) -> (NodeId, TargetId) {
        (self.node.id, self.id)
    }
    fn copies(&self, after: Option<ShardKey>, limit: usize) -> Result<Page, TargetError> {
        match self.node.runtime.block_on(self.page(after, limit)) {
            // Already logged by `with_retries`.
            Err(FetchError::ConnectionLost) => Ok(Page::default()),
            page => page.map_err(TargetError::Remote),
        }
    }
    fn read(&self, copy: &StoredCopy) -> Result<Vec<u8>, TargetError> {
        self.node
            .runtime
            .block_on(self.payload(copy))
            .map_err(TargetError::Remote)
    }
}
