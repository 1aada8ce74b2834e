//! The gateway as a whole: what it is started with, and what can be asked of it.
//!
//! It holds no state that cannot be lost: a lease, caches with their versions, connections. Everything here is cheap to clone.

use crate::cache::Cache;
use crate::etag::{EtagFactory, EtagKind};
use crate::latency::LatencyTracker;
use crate::memory::Memory;
use crate::nodes::{Nodes, NodesConfig};
use crate::pack::Packer;
use crate::readiness::Readiness;
use crate::shared::{LeaseRenewal, Shared};
use crate::single_flight::SingleFlight;
use crate::usage::UsageCache;
use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tenfour_erasure::Codec;
use tenfour_kms::service::ServiceConfigError;
use tenfour_kms::{KeyManager, KeysConfig};
use tenfour_metadata_client::{Lease, Metadata, MetadataConfig, MetadataError};
use tenfour_ops::NotReady;
use tenfour_ops::counters::Counters;
use tenfour_ops::encryption::EncryptionRules;
use tenfour_ops::lifecycle::DAY;
use tenfour_outbound::events::{EventTargets, EventsConfig, EventsConfigError};
use tenfour_placement::ClusterMap;
use tenfour_rdma::{
    Advertised, ClusterKey, Domain, DomainConfig, Fabric, Pool, Provider, SelectionError, Tunables,
};
use tenfour_types::limits::NODE_DOWN_AFTER_MS;
use tenfour_types::{ClusterId, HostPort, Scaled};
use thiserror::Error;

/// Registered memory, unless said otherwise, bytes.
pub const POOL_BYTES_DEFAULT: usize = 256 << 20;
/// The least registered memory: one full stripe, and the spares.
pub const POOL_BYTES_MIN: usize = 32 << 20;
/// Memory for bytes of hot objects, unless said otherwise, bytes.
pub const CACHE_BYTES_DEFAULT: usize = 256 << 20;
/// A gateway that starts waits so long for its first connections to nodes.
const FIRST_CONNECTIONS_WAIT: Duration = Duration::from_secs(3);

/// What a gateway is started with. Times are those of an ordinary machine: they are multiplied by the process's
/// [`tenfour_types::TimeScale`].
#[derive(Clone, Debug)]
pub struct GatewayConfig {
    /// Its name in the cluster: of no other gateway that runs, and the same at every start, since a gateway ends what an
    /// earlier life of its name has left undecided. By default one that is made up, and takes nothing over.
    pub name: String,
    /// The cluster.
    pub cluster: ClusterId,
    /// What its members prove to each other.
    pub cluster_key: ClusterKey,
    /// Metadata replicas.
    pub metadata_peers: Vec<HostPort>,
    /// A request to metadata is given up after this. Default 10 s.
    pub metadata_deadline: Duration,
    /// What carries shards to and from the nodes. Default `auto`: of the endpoints that a node has registered, the first that a
    /// connection can be had to.
    pub fabric: Fabric,
    /// A node that is reached by less than its best endpoint is tried at the better ones every so often. Default 15 s.
    pub fabric_upgrade_interval: Duration,
    /// Registered memory, bytes: what all requests together may hold. Default 256 MiB.
    pub pool_bytes: usize,
    /// Memory for bytes of objects that are read again and again, bytes; 0: none are kept. Default 256 MiB.
    pub cache_bytes: usize,
    /// Who encodes.
    pub codec: Arc<dyn Codec>,
    /// What ETags are. Default MD5.
    pub etag: EtagKind,
    /// A node that left requests unanswered for so long is taken for down until it answers. Default 3 s.
    pub node_down_after: Duration,
    /// A shard is written elsewhere too, or read from others, after at least so long. Default 75 ms.
    pub hedge_min: Duration,
    /// And after at most so long, however slow the nodes are. Default 1 s.
    pub hedge_max: Duration,
    /// The 14 shards of a stripe are durable after so long, or the write fails. Default 30 s.
    pub write_deadline: Duration,
    /// A stripe is read after so long, or the read fails. Default 20 s.
    pub read_deadline: Duration,
    /// A read that lasts sees every so often whether its object is still the same: then it holds back nothing that was deleted
    /// before. Default one minute.
    pub read_renewal_interval: Duration,
    /// An object that was replaced or deleted while it was read can be read on for so long. Default 6 h.
    pub replaced_read_max: Duration,
    /// How long a day of lifecycle rules is: shorter than a day only to try rules. The same on all gateways.
    pub lifecycle_day: Duration,
    /// What is encrypted though nobody asked for it (nothing, by default), and where clients' keys are taken. The same on all gateways.
    pub encryption: EncryptionRules,
    /// A request waits so long for memory before it is refused. Default 15 s: longer than a peer of the fabric that has fallen silent
    /// can hold it.
    pub memory_timeout: Duration,
    /// Where events can be sent. Nowhere by default.
    pub events: EventsConfig,
    /// What wraps the keys of objects. By default only keys that clients send along.
    pub keys: KeysConfig,
    /// Times of the fabric.
    pub tunables: Tunables,
}

impl GatewayConfig {
    /// With defaults for everything that has one.
    pub fn new(
        cluster: ClusterId,
        cluster_key: ClusterKey,
        metadata_peers: Vec<impl Into<HostPort>>,
    ) -> Self {
        Self {
            name: process_name(),
            cluster,
            cluster_key,
            metadata_peers: metadata_peers.into_iter().map(Into::into).collect(),
            metadata_deadline: Duration::from_secs(10),
            fabric: Fabric::Auto,
            fabric_upgrade_interval: Duration::from_secs(15),
            pool_bytes: POOL_BYTES_DEFAULT,
            cache_bytes: CACHE_BYTES_DEFAULT,
            codec: tenfour_erasure::best(),
            etag: EtagKind::Md5,
            node_down_after: Duration::from_millis(NODE_DOWN_AFTER_MS),
            hedge_min: Duration::from_millis(75),
            hedge_max: Duration::from_secs(1),
            write_deadline: Duration::from_secs(30),
            read_deadline: Duration::from_secs(20),
            read_renewal_interval: Duration::from_mins(1),
            replaced_read_max: Duration::from_hours(6),
            lifecycle_day: DAY,
            encryption: EncryptionRules::default(),
            memory_timeout: Duration::from_secs(15),
            events: EventsConfig::default(),
            keys: KeysConfig::default(),
            tunables: Tunables::default(),
        }
    }
}

/// Why a gateway does not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The configuration makes no sense.
    #[error("{0}")]
    Config(&'static str),
    /// The transport that was named cannot be had here.
    #[error(transparent)]
    Fabric(#[from] SelectionError),
    /// No node has the transport that was named.
    #[error(
        "fabric = {requested}: no node listens on this transport (registered: {registered}); use a transport that the nodes offer, or auto"
    )]
    NotOffered {
        /// What was named.
        requested: Provider,
        /// What the nodes have registered.
        registered: String,
    },
    /// Registered memory cannot be had.
    #[error("failed to register memory for the fabric: {0}")]
    Memory(#[from] tenfour_rdma::OpenError),
    /// The threads that hash cannot be started.
    #[error("failed to start the hashing threads: {0}")]
    Threads(std::io::Error),
    /// Events cannot be sent there.
    #[error(transparent)]
    Events(#[from] EventsConfigError),
    /// Key services cannot be asked so.
    #[error(transparent)]
    Keys(#[from] ServiceConfigError),
    /// No metadata.
    #[error("metadata service error: {0}")]
    Metadata(#[from] MetadataError),
}

impl StartError {
    /// Whether the same start can succeed later without anyone's help.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Metadata(error) if error.is_retryable())
    }
}

/// A running gateway. A clone is the same gateway.
#[derive(Clone)]
pub struct Gateway {
    pub(crate) shared: Arc<Shared>,
    pub(crate) packer: Arc<Packer>,
    pub(crate) single_flight: SingleFlight,
    readiness: Arc<Readiness>,
}

impl Gateway {
    /// Takes a lease, registers memory, and connects to the nodes; those that are missing are connected to when they come.
    pub fn start(config: GatewayConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_inner(config))
    }

    async fn start_inner(config: GatewayConfig) -> Result<Self, StartError> {
        if config.pool_bytes < POOL_BYTES_MIN {
            return Err(StartError::Config("the gateway's memory pool must be at least 32 MiB"));
        }
        let events = Arc::new(EventTargets::new(&config.events)?);
        let settings = MetadataConfig {
            deadline: config.metadata_deadline,
            ..MetadataConfig::new(config.cluster, config.cluster_key.clone(), config.metadata_peers.clone())
        };
        let metadata = Metadata::connect(settings).await?;
        check_fabric_offered(config.fabric, &metadata.map())?;
        let keys = Arc::new(KeyManager::for_cluster(metadata.clone(), config.keys.clone())?);
        let domain = open_domain(&config)?;
        let counters = Arc::<Counters>::default();
        let etags = EtagFactory::start(config.etag, counters.clone()).map_err(StartError::Threads)?;
        // After all else that can fail: nobody would end it.
        let lease = metadata.lease(&config.name).await?;
        let memory = Memory::new(domain.pool().clone(), config.memory_timeout.scaled());
        let nodes = Nodes::start(
            NodesConfig {
                cluster: config.cluster,
                upgrade_interval: config.fabric_upgrade_interval.scaled(),
                down_after: config.node_down_after.scaled(),
                stores: LatencyTracker::new(config.hedge_min.scaled(), config.hedge_max.scaled()),
                fetches: LatencyTracker::new(config.hedge_min.scaled(), config.hedge_max.scaled()),
            },
            domain,
            metadata.clone(),
        );
        nodes.wait_for_connections(FIRST_CONNECTIONS_WAIT.scaled()).await;
        let shared = Arc::new(Shared {
            name: config.name,
            cluster: config.cluster,
            cluster_key: config.cluster_key,
            metadata,
            lease: ArcSwap::from_pointee(lease),
            renewal: LeaseRenewal::default(),
            map_refresh_lock: tokio::sync::Mutex::new(()),
            nodes,
            memory,
            cache: Cache::new(config.cache_bytes, counters.clone()),
            codec: config.codec,
            etags,
            counters,
            events,
            keys,
            disk_full_rejections: AtomicU64::new(0),
            write_deadline: config.write_deadline.scaled(),
            read_deadline: config.read_deadline.scaled(),
            read_renewal_interval: config.read_renewal_interval.scaled(),
            replaced_read_max: config.replaced_read_max.scaled(),
            lifecycle_day: config.lifecycle_day,
            encryption: config.encryption,
            usage: UsageCache::default(),
        });
        shared.keys.spawn_maintenance();
        let packer = Packer::new(shared.clone(), config.memory_timeout.scaled());
        let single_flight = SingleFlight::new(shared.counters.clone());
        Ok(Self { shared, packer, single_flight, readiness: Arc::default() })
    }

    /// The metadata service.
    pub fn metadata(&self) -> &Metadata {
        &self.shared.metadata
    }

    /// The lease that commands and stripes are numbered under. One that the cluster has ended is replaced meanwhile: reads under it hold
    /// nothing back any more.
    pub fn lease(&self) -> Arc<Lease> {
        self.shared.lease()
    }

    /// From now on it says that it is not ready. It goes on serving, until load balancers have turned away.
    pub fn start_draining(&self) {
        self.readiness.start_draining();
    }

    /// Whether it is about to end.
    pub fn is_draining(&self) -> bool {
        self.readiness.is_draining()
    }

    /// Whether requests can be served now; else why not.
    pub async fn readiness(&self) -> Result<(), NotReady> {
        self.readiness.check(&self.shared.metadata, &self.shared.nodes).await
    }

    /// What it did so far.
    pub fn counters(&self) -> &Counters {
        &self.shared.counters
    }

    /// What wraps the keys of objects.
    pub fn keys(&self) -> &KeyManager {
        &self.shared.keys
    }

    /// The nodes that answer now.
    pub fn connected_nodes(&self) -> usize {
        self.shared.nodes.ready_count()
    }

    /// The registered memory that stripes are encoded in.
    pub fn pool(&self) -> &Pool {
        self.shared.memory.pool()
    }

    /// Registered memory that nobody holds, bytes.
    pub fn free_bytes(&self) -> usize {
        self.shared.memory.free_bytes()
    }

    /// Staging slots of nodes that may be written to now.
    pub fn free_credits(&self) -> usize {
        self.shared.nodes.credits().free_count()
    }

    /// Ends the lease and the connections. To be called when no request is running.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(self.shutdown_inner())
    }

    async fn shutdown_inner(self) {
        let lease = Lease::clone(&self.lease());
        // Published first: what is decided need not be asked for when the lease is fenced.
        if let Err(error) = lease.publish().await {
            tracing::debug!(%error, "failed to publish the final watermark");
        }
        if let Err(error) = lease.end().await {
            tracing::warn!(%error, "failed to end the lease; the next gateway with this name will end it");
        }
        self.shared.nodes.stop().await;
    }
}

/// The fabric's end of this gateway. `auto` does without verbs when a device that is there cannot be used.
fn open_domain(config: &GatewayConfig) -> Result<Domain, StartError> {
    let providers = config.fabric.providers()?;
    let mut domain =
        DomainConfig::with_providers(providers, "gateway", config.cluster_key.clone(), config.pool_bytes);
    domain.tunables = config.tunables.clone();
    let optional: &[Provider] = if config.fabric == Fabric::Auto { &[Provider::Verbs] } else { &[] };
    Ok(Domain::open_with_fallback(domain, optional)?)
}

/// A transport that was named, and that no node has, is an error now and not a gateway without nodes.
fn check_fabric_offered(fabric: Fabric, map: &ClusterMap) -> Result<(), StartError> {
    let Fabric::Only(requested) = fabric else { return Ok(()) };
    let offered: BTreeSet<String> = map
        .nodes
        .values()
        .flat_map(|node| &node.endpoints)
        .filter_map(|text| Some(text.parse::<Advertised>().ok()?.endpoint.provider().to_string()))
        .collect();
    if offered.is_empty() || offered.contains(&requested.to_string()) {
        return Ok(());
    }
    let registered = offered.into_iter().collect::<Vec<_>>().join(", ");
    Err(StartError::NotOffered { requested, registered })
}

/// A name that no other gateway has, in this process or another.
fn process_name() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("gateway {} pid {} {:016x}", host.trim(), std::process::id(), rand::random::<u64>())
}
