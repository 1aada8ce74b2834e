//! Targets that are read through their nodes: those wait for metadata meanwhile, or go on without it.
//!
//! What passes is waited for: a disk that is busy or still being opened, a connection that broke. A node that stays away is given up once, and its
//! disks hold nothing from then on.

use super::{Disks, Readable, TargetError};
use crate::peer::{ANSWER_DEADLINE, FetchError, Peer, PeerError};
use crate::store::{Held, Page, ShardKey};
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
    COPIES_MAX, CopyName, FromNode, Hello, ShardError, ShardRef, TargetStatus, ToNode,
};
use tenfour_types::{ClusterId, NodeId, Scaled, TargetId};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::sleep;

/// Registered memory: one shard is read at a time.
const POOL_BYTES: usize = 4 * SHARD_BYTES_MAX;
/// What passes is tried so often, with this pause in between.
const TRIES: u32 = 20;
const AGAIN_AFTER: Duration = Duration::from_millis(500);

/// A node, and where it may answer.
#[derive(Clone, Debug)]
pub struct NodePlace {
    /// What operators call it.
    pub name: String,
    /// Tried in this order.
    pub endpoints: Vec<Endpoint>,
}

impl NodePlace {
    /// A node that listens at these endpoints. Sockets are used only if there is nothing else, since they work only on the node's own host.
    pub fn new(name: String, endpoints: impl IntoIterator<Item = Endpoint>) -> Self {
        let (sockets, mut network): (Vec<_>, Vec<_>) =
            endpoints.into_iter().partition(|endpoint| endpoint.provider() == Provider::Shm);
        // TCP needs no special hardware on either end.
        network.sort_by_key(|endpoint| endpoint.provider() != Provider::Tcp);
        Self { name, endpoints: if network.is_empty() { sockets } else { network } }
    }
}

impl Disks {
    /// Finds the targets of these nodes, and says of which there is no answer, and why. What is read from them later on blocks, and needs the runtime
    /// that this is called on.
    pub async fn of_nodes(
        cluster: ClusterId,
        key: ClusterKey,
        places: &[NodePlace],
    ) -> Result<(Self, Vec<(String, String)>), OpenError> {
        let domain = domain_for(&key, places)?;
        let found = join_all(places.iter().map(|place| targets_of(&domain, cluster, place))).await;
        let (mut targets, mut failed) = (Vec::<Box<dyn Readable>>::new(), Vec::new());
        let mut known = BTreeSet::new();
        for (place, found) in places.iter().zip(found) {
            match found {
                Ok((open, closed)) => {
                    // One that was named twice counts once.
                    let new = open.into_iter().filter(|target| known.insert(target.id()));
                    targets.extend(new.map(|target| Box::new(target) as Box<dyn Readable>));
                    failed.extend(closed.into_iter().map(|why| (place.name.clone(), why)));
                }
                Err(error) => failed.push((place.name.clone(), error.to_string())),
            }
        }
        Ok((Self { cluster, key, targets }, failed))
    }
}

/// A fabric domain with the providers that these nodes need.
pub(super) fn domain_for(key: &ClusterKey, places: &[NodePlace]) -> Result<Domain, OpenError> {
    let endpoints = || places.iter().flat_map(|place| &place.endpoints);
    let mut providers: Vec<Provider> = Vec::new();
    for provider in endpoints().map(Endpoint::provider) {
        if !providers.contains(&provider) {
            providers.push(provider);
        }
    }
    // Whoever can be reached over TCP need not be by a device.
    let optional: Vec<_> =
        providers.iter().copied().filter(|provider| *provider == Provider::Verbs).collect();
    let config = DomainConfig::carrying(providers, "restore", key.clone(), POOL_BYTES);
    Domain::open_without(config, &optional)
}

/// Why a node's targets cannot be listed.
#[derive(Debug, thiserror::Error)]
enum NodeError {
    #[error("there is no way to it from here")]
    NoRoute,
    #[error(
        "{endpoint}: {error}; a node offers its backups 10 s after it started without metadata, and only if it runs this version"
    )]
    Connect { endpoint: String, error: PeerError },
    #[error(transparent)]
    Fetch(#[from] FetchError),
}

/// The targets of a node, and why others cannot be read.
async fn targets_of(
    domain: &Domain,
    cluster: ClusterId,
    place: &NodePlace,
) -> Result<(Vec<RemoteTarget>, Vec<String>), NodeError> {
    let (hello, mut why) = (Hello::to_whoever_answers(cluster), NodeError::NoRoute);
    for endpoint in place.endpoints.iter().filter(|endpoint| domain.carries(endpoint.provider())) {
        let peer = match Peer::connect(domain, endpoint, &hello).await {
            Ok(peer) => peer,
            Err(error) => {
                why = NodeError::Connect { endpoint: endpoint.to_string(), error };
                continue;
            }
        };
        let node = Arc::new(RemoteNode {
            id: peer.node(),
            name: place.name.clone(),
            endpoint: endpoint.clone(),
            hello,
            domain: domain.clone(),
            peer: Mutex::new(Some(Arc::new(peer))),
            is_given_up: AtomicBool::new(false),
            runtime: Handle::current(),
        });
        let asked = node.asked(async |peer| {
            match peer.ask(ANSWER_DEADLINE, |request| ToNode::Status { request }).await? {
                FromNode::Status { targets, .. } => Ok(targets),
                _ => Err(FetchError::Wrong),
            }
        });
        let looked = asked.await?.into_iter();
        let looked = looked.map(|TargetStatus { target, .. }| {
            let target = RemoteTarget { node: Arc::clone(&node), id: target };
            async move {
                match target.page(None, 1).await {
                    Ok(_) => Ok(target),
                    Err(error) => Err(format!("target {}: {error}", target.id)),
                }
            }
        });
        let (open, closed): (Vec<_>, Vec<_>) = join_all(looked).await.into_iter().partition(Result::is_ok);
        return Ok((
            open.into_iter().flatten().collect(),
            closed.into_iter().filter_map(Result::err).collect(),
        ));
    }
    Err(why)
}

/// A node, connected to again when that breaks.
struct RemoteNode {
    id: NodeId,
    name: String,
    endpoint: Endpoint,
    hello: Hello,
    domain: Domain,
    peer: Mutex<Option<Arc<Peer>>>,
    is_given_up: AtomicBool,
    runtime: Handle,
}

impl RemoteNode {
    async fn peer(&self) -> Result<Arc<Peer>, FetchError> {
        let mut peer = self.peer.lock().await;
        if let Some(peer) = peer.as_ref().filter(|peer| peer.is_alive()) {
            return Ok(Arc::clone(peer));
        }
        let connected = Peer::connect(&self.domain, &self.endpoint, &self.hello).await;
        let new = connected.ok().filter(|new| new.node() == self.id).map(Arc::new);
        peer.clone_from(&new);
        new.ok_or(FetchError::Lost)
    }

    /// The answer to a question, asked again while the reason for none may pass.
    async fn asked<T>(&self, ask: impl AsyncFn(&Peer) -> Result<T, FetchError>) -> Result<T, FetchError> {
        let mut tries = 1;
        loop {
            let answer = match self.peer().await {
                Ok(peer) => ask(&peer).await,
                Err(error) => Err(error),
            };
            let passes = matches!(
                answer,
                Err(FetchError::Lost | FetchError::Memory | FetchError::Refused(ShardError::Overloaded))
            );
            if !passes || tries == TRIES || self.is_given_up.load(Ordering::Relaxed) {
                if matches!(answer, Err(FetchError::Lost)) && !self.is_given_up.swap(true, Ordering::Relaxed)
                {
                    tracing::error!(node = self.name, "the node no longer answers: its disks are left out");
                }
                return answer;
            }
            tries += 1;
            sleep(AGAIN_AFTER.scaled()).await;
        }
    }
}

struct RemoteTarget {
    node: Arc<RemoteNode>,
    id: TargetId,
}

impl RemoteTarget {
    async fn page(&self, after: Option<ShardKey>, most: usize) -> Result<Page, FetchError> {
        let (target, after) = (self.id, after.as_ref().map(CopyName::from));
        let most = most.min(usize::from(COPIES_MAX)) as u16;
        let asked = self.node.asked(async |peer| {
            match peer.ask(ANSWER_DEADLINE, |request| ToNode::Copies { request, target, after, most }).await?
            {
                FromNode::Copies { result, .. } => Ok(result?),
                _ => Err(FetchError::Wrong),
            }
        });
        let listed = asked.await?;
        let held = |(name, payload_bytes)| Held {
            key: ShardKey::from(name),
            payload_bytes,
            record_bytes: record_bytes(payload_bytes as usize) as u64,
            sequence: 0,
        };
        Ok(Page {
            copies: listed.held.into_iter().map(held).collect(),
            next: listed.next.map(ShardKey::from),
        })
    }

    async fn payload(&self, held: &Held) -> Result<Vec<u8>, FetchError> {
        let Held { key: ShardKey { stripe, index, digest }, payload_bytes, .. } = *held;
        let (shard, bytes) = (ShardRef { stripe, index, target: self.id, digest }, payload_bytes as usize);
        if bytes > SHARD_BYTES_MAX {
            return Err(FetchError::Wrong);
        }
        let asked = self.node.asked(async |peer| {
            let memory = self.node.domain.pool().lease(bytes).await.map_err(|_| FetchError::Memory)?;
            let ask = |request, into| ToNode::Fetch { request, shard, offset: 0, bytes: payload_bytes, into };
            let (memory, table) = peer.fetch(memory, 0..bytes, ANSWER_DEADLINE, ask).await?;
            let payload = memory.get(..bytes).ok_or(FetchError::Wrong)?;
            let is_it = table.payload_bytes == payload_bytes
                && shard_digest(stripe, index, payload_bytes, &table.block_sums) == digest
                && verify_blocks(payload, 0, &table.block_sums).is_ok();
            if is_it { Ok(payload.to_vec()) } else { Err(FetchError::Wrong) }
        });
        asked.await
    }
}

impl Readable for RemoteTarget {
    fn id(&self) -> (NodeId, TargetId) {
        (self.node.id, self.id)
    }
    fn copies(&self, after: Option<ShardKey>, most: usize) -> Result<Page, TargetError> {
        match self.node.runtime.block_on(self.page(after, most)) {
            // The log has said so.
            Err(FetchError::Lost) => Ok(Page::default()),
            page => page.map_err(TargetError::Remote),
        }
    }
    fn read(&self, held: &Held) -> Result<Vec<u8>, TargetError> {
        self.node.runtime.block_on(self.payload(held)).map_err(TargetError::Remote)
    }
}
