//! Reads disks over the network during recovery, through nodes that are running without the
//! metadata service.
//!
//! A request is retried if the disk is busy or still opening, or if the connection breaks. If a
//! node stays unreachable, its requests are no longer retried, and its disks appear empty.

use super::{RecoveryDisks, RecoverySource, RecoverySourceError};
use crate::peer::{FetchError, Peer, PeerError, RESPONSE_TIMEOUT, VerifyMode};
use crate::store::{CopyPage, ShardKey, StoredCopy};
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tenfour_rdma::{
    ClusterKey, ConnectError, Domain, DomainConfig, Endpoint, Fabric, OpenError, Provider,
};
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::record::record_bytes;
use tenfour_types::shard_service::{
    COPIES_PER_PAGE_MAX, DiskStatus, FromNode, Hello, ShardError, ShardRef, ToNode,
};
use tenfour_types::{ClusterId, DiskId, NodeId, Scaled, WireEncryption};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::sleep;

/// Size of the registered memory pool. It can be small, since only one shard is read at a time.
const POOL_BYTES: usize = 4 * SHARD_BYTES_MAX;
/// Maximum number of attempts for a request that fails with transient errors.
const ATTEMPTS_MAX: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A node's name and endpoints.
#[derive(Clone, Debug)]
pub struct NodeAddress {
    /// The name to show to operators.
    pub name: String,
    /// The node's endpoints, in the order in which they are tried.
    pub endpoints: Vec<Endpoint>,
}

impl NodeAddress {
    /// Creates an address from a node's endpoints. Shared-memory endpoints (Unix sockets) work only
    /// on the node's own host, so they are kept only if the node has no network endpoint.
    pub fn new(name: String, endpoints: impl IntoIterator<Item = Endpoint>) -> Self {
        let (unix_sockets, mut network_endpoints): (Vec<_>, Vec<_>) = endpoints
            .into_iter()
            .partition(|endpoint| endpoint.provider() == Provider::Shm);
        // Prefer TCP, which needs no special hardware on either end.
        network_endpoints.sort_by_key(|endpoint| endpoint.provider() != Provider::Tcp);
        Self {
            name,
            endpoints: if network_endpoints.is_empty() {
                unix_sockets
            } else {
                network_endpoints
            },
        }
    }
}

impl RecoveryDisks {
    /// Connects to these nodes, and opens their disks for reading. Also returns a (node name,
    /// reason) pair for each node or disk that failed.
    ///
    /// Reads from the returned disks block the calling thread. They run on the tokio runtime that
    /// called this function, so that runtime must outlive the reads.
    pub async fn from_nodes(
        cluster: ClusterId,
        cluster_key: ClusterKey,
        addresses: &[NodeAddress],
    ) -> Result<(Self, Vec<(String, String)>), OpenError> {
        let domain = open_domain_for_nodes(&cluster_key, addresses)?;
        let listing_results = join_all(
            addresses
                .iter()
                .map(|address| list_disks(&domain, cluster, address)),
        )
        .await;
        let mut sources = Vec::<Box<dyn RecoverySource>>::new();
        let mut failures = Vec::new();
        let mut seen_disk_ids = BTreeSet::new();
        for (address, listing_result) in addresses.iter().zip(listing_results) {
            match listing_result {
                Ok((readable_disks, disk_error_messages)) => {
                    // Skip disks that were already added: two addresses may lead to the same node.
                    let new_disks = readable_disks
                        .into_iter()
                        .filter(|disk| seen_disk_ids.insert(disk.node_and_disk_id()));
                    sources.extend(new_disks.map(|disk| Box::new(disk) as Box<dyn RecoverySource>));
                    failures.extend(
                        disk_error_messages
                            .into_iter()
                            .map(|reason| (address.name.clone(), reason)),
                    );
                }
                Err(error) => failures.push((address.name.clone(), error.to_string())),
            }
        }
        Ok((
            Self {
                cluster,
                cluster_key,
                sources,
                unreadable_shards: parking_lot::Mutex::default(),
            },
            failures,
        ))
    }
}

/// Opens a `Domain` (the transport layer's context) that supports all transports used by these
/// nodes' endpoints: TCP, RDMA verbs or shared memory.
pub(super) fn open_domain_for_nodes(
    cluster_key: &ClusterKey,
    addresses: &[NodeAddress],
) -> Result<Domain, OpenError> {
    let endpoints = || addresses.iter().flat_map(|address| &address.endpoints);
    let mut providers: Vec<Provider> = Vec::new();
    for provider in endpoints().map(Endpoint::provider) {
        let is_admitted = Fabric::Auto.admits(provider, WireEncryption::of_process());
        if is_admitted && !providers.contains(&provider) {
            providers.push(provider);
        }
    }
    // Do not fail if RDMA verbs are unavailable, since the nodes may be reachable over TCP.
    let optional_providers: Vec<_> = providers
        .iter()
        .copied()
        .filter(|provider| *provider == Provider::Verbs)
        .collect();
    let config =
        DomainConfig::with_providers(providers, "restore", cluster_key.clone(), POOL_BYTES);
    Domain::open_with_fallback(config, &optional_providers)
}

/// Why a node's disks cannot be listed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ListDisksError {
    #[error("this host does not support the transport of any of the node's endpoints")]
    NoUsableEndpoint,
    #[error("failed to connect to {endpoint}: {error}. {}", connect_hint(.error))]
    Connect { endpoint: String, error: PeerError },
    #[error(transparent)]
    Fetch(#[from] FetchError),
}

fn connect_hint(error: &PeerError) -> &'static str {
    match error {
        PeerError::Connect(ConnectError::Io(_) | ConnectError::Timeout) => {
            "Check that the node is running and reachable; if it was just started, try again in 10 s"
        }
        _ => {
            "Check that the node has the same cluster key, and runs the same version as this command"
        }
    }
}

/// Connects to the first of the node's endpoints that works.
pub(super) async fn connect_to_address(
    domain: &Domain,
    hello: &Hello,
    address: &NodeAddress,
) -> Result<(Endpoint, Peer), ListDisksError> {
    let mut last_error = ListDisksError::NoUsableEndpoint;
    for endpoint in &address.endpoints {
        if !domain.supports(endpoint.provider()) {
            continue;
        }
        match Peer::connect(domain, endpoint, hello).await {
            Ok(peer) => return Ok((endpoint.clone(), peer)),
            Err(error) => {
                let endpoint = endpoint.to_string();
                last_error = ListDisksError::Connect { endpoint, error };
            }
        }
    }
    Err(last_error)
}

/// Returns a node's readable disks, and an error message for each unreadable disk.
async fn list_disks(
    domain: &Domain,
    cluster: ClusterId,
    address: &NodeAddress,
) -> Result<(Vec<RemoteDisk>, Vec<String>), ListDisksError> {
    let hello = Hello::to_any_node(cluster);
    let (endpoint, peer) = connect_to_address(domain, &hello, address).await?;
    let node = Arc::new(RemoteNode {
        id: peer.node_id(),
        name: address.name.clone(),
        endpoint,
        hello,
        domain: domain.clone(),
        peer: Mutex::new(Some(Arc::new(peer))),
        is_unreachable: AtomicBool::new(false),
        runtime: Handle::current(),
    });
    let status_future = node.with_retries(async |peer| {
        match peer
            .request(RESPONSE_TIMEOUT, |request_id| ToNode::Status { request_id })
            .await?
        {
            FromNode::Status {
                disks: disk_statuses,
                ..
            } => Ok(disk_statuses),
            _ => Err(FetchError::WrongShard),
        }
    });
    let statuses = status_future.await?.into_iter();
    let disk_probe_futures = statuses.map(|DiskStatus { disk, .. }| {
        let remote_disk = RemoteDisk {
            node: Arc::clone(&node),
            id: disk,
        };
        async move {
            match remote_disk.fetch_copy_page(None, 1).await {
                Ok(_) => Ok(remote_disk),
                Err(error) => Err(format!(
                    "failed to list the shards of disk {}: {error}",
                    remote_disk.id
                )),
            }
        }
    });
    let (readable_disks, failures): (Vec<_>, Vec<_>) = join_all(disk_probe_futures)
        .await
        .into_iter()
        .partition(Result::is_ok);
    Ok((
        readable_disks.into_iter().flatten().collect(),
        failures.into_iter().filter_map(Result::err).collect(),
    ))
}

/// A connection to a node. It is re-established when it breaks.
struct RemoteNode {
    id: NodeId,
    name: String,
    endpoint: Endpoint,
    hello: Hello,
    domain: Domain,
    peer: Mutex<Option<Arc<Peer>>>,
    is_unreachable: AtomicBool,
    runtime: Handle,
}

impl RemoteNode {
    async fn get_or_reconnect_peer(&self) -> Result<Arc<Peer>, FetchError> {
        let mut cached_peer = self.peer.lock().await;
        if let Some(live_peer) = cached_peer.as_ref().filter(|peer| peer.is_alive()) {
            return Ok(Arc::clone(live_peer));
        }
        let result = Peer::connect(&self.domain, &self.endpoint, &self.hello).await;
        let new_peer = result
            .ok()
            .filter(|peer| peer.node_id() == self.id)
            .map(Arc::new);
        cached_peer.clone_from(&new_peer);
        new_peer.ok_or(FetchError::ConnectionLost)
    }

    /// Runs a request, retrying transient errors.
    async fn with_retries<T>(
        &self,
        send_request: impl AsyncFn(&Peer) -> Result<T, FetchError>,
    ) -> Result<T, FetchError> {
        let mut attempt_count = 1;
        loop {
            let result = match self.get_or_reconnect_peer().await {
                Ok(peer) => send_request(&peer).await,
                Err(error) => Err(error),
            };
            let is_transient = matches!(
                result,
                Err(FetchError::ConnectionLost
                    | FetchError::MemoryTimeout
                    | FetchError::Rejected(ShardError::Overloaded))
            );
            if !is_transient
                || attempt_count == ATTEMPTS_MAX
                || self.is_unreachable.load(Ordering::Relaxed)
            {
                if matches!(result, Err(FetchError::ConnectionLost))
                    && !self.is_unreachable.swap(true, Ordering::Relaxed)
                {
                    tracing::error!(
                        node = self.name,
                        "a node stopped responding while metadata backups were being read from \
                         it; skipping its disks"
                    );
                }
                return result;
            }
            attempt_count += 1;
            sleep(RETRY_INTERVAL.scaled()).await;
        }
    }
}

struct RemoteDisk {
    node: Arc<RemoteNode>,
    id: DiskId,
}

impl RemoteDisk {
    async fn fetch_copy_page(
        &self,
        cursor: Option<ShardKey>,
        limit: usize,
    ) -> Result<CopyPage, FetchError> {
        let disk = self.id;
        let limit = limit.min(usize::from(COPIES_PER_PAGE_MAX)) as u16;
        let response_future = self.node.with_retries(async |peer| {
            match peer
                .request(RESPONSE_TIMEOUT, |request_id| ToNode::ListCopies {
                    request_id,
                    disk,
                    after: cursor,
                    limit,
                })
                .await?
            {
                FromNode::Copies { result, .. } => Ok(result?),
                _ => Err(FetchError::WrongShard),
            }
        });
        let page = response_future.await?;
        let to_stored_copy = |(key, payload_bytes)| StoredCopy {
            key,
            payload_bytes,
            record_bytes: record_bytes(payload_bytes as usize) as u64,
            sequence: 0,
            segment_number: 0,
        };
        Ok(CopyPage {
            copies: page.entries.into_iter().map(to_stored_copy).collect(),
            next_cursor: page.next,
        })
    }

    async fn fetch_payload(&self, copy: &StoredCopy) -> Result<Vec<u8>, FetchError> {
        let shard_ref = ShardRef {
            stripe: copy.key.stripe,
            index: copy.key.index,
            disk: self.id,
            digest: copy.key.digest,
        };
        let payload_len = copy.payload_bytes as usize;
        if payload_len > SHARD_BYTES_MAX {
            return Err(FetchError::WrongShard);
        }
        let payload_future = self.node.with_retries(async |peer| {
            let buffer = self
                .node
                .domain
                .pool()
                .lease(payload_len)
                .await
                .map_err(|_| FetchError::MemoryTimeout)?;
            let (buffer, checksums) = peer
                .fetch_shard(
                    shard_ref,
                    buffer,
                    0..payload_len,
                    None,
                    VerifyMode::EachShard,
                )
                .await?;
            let payload = checksums.and(buffer.get(..payload_len));
            payload.map(<[u8]>::to_vec).ok_or(FetchError::WrongShard)
        });
        payload_future.await
    }
}

impl RecoverySource for RemoteDisk {
    fn node_and_disk_id(&self) -> (NodeId, DiskId) {
        (self.node.id, self.id)
    }
    fn list_copies(
        &self,
        cursor: Option<ShardKey>,
        limit: usize,
    ) -> Result<CopyPage, RecoverySourceError> {
        match self
            .node
            .runtime
            .block_on(self.fetch_copy_page(cursor, limit))
        {
            // Treat the disk of an unreachable node as empty. `with_retries` has already logged the
            // failure.
            Err(FetchError::ConnectionLost) => Ok(CopyPage::default()),
            page_result => page_result.map_err(RecoverySourceError::Remote),
        }
    }
    fn read_shard(&self, copy: &StoredCopy) -> Result<Vec<u8>, RecoverySourceError> {
        self.node
            .runtime
            .block_on(self.fetch_payload(copy))
            .map_err(RecoverySourceError::Remote)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_depends_on_whether_the_node_responded() {
        let refused = ConnectError::Io(std::io::ErrorKind::ConnectionRefused.into());
        assert!(connect_hint(&refused.into()).contains("is running"));
        assert!(connect_hint(&ConnectError::Rejected.into()).contains("same version"));
    }
}
