//! The gateway's configuration, startup, shutdown and top-level handle.
//!
//! A gateway stores nothing durably. Its state consists of caches, connections and a lease. The
//! lease is the gateway's registration with the metadata service.
//!
//! The fabric is the transport for shard traffic between the gateway and the storage nodes.

use crate::cache::ReadCache;
use crate::etag::{EtagFactory, EtagKind};
use crate::latency::LatencyTracker;
use crate::memory::MemoryAllocator;
use crate::nodes::{NodeRegistry, NodesConfig};
use crate::pack::Packer;
use crate::readiness::ReadinessChecker;
use crate::shared::{GatewayState, LeaseReplacement, PIN_COMMITS_MAX};
use crate::shares::ShareScheduler;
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
use tenfour_metadata_client::api::links::Reporter;
use tenfour_metadata_client::{Lease, Metadata, MetadataClientOptions, MetadataError};
use tenfour_ops::NotReady;
use tenfour_ops::counters::GatewayCounters;
use tenfour_ops::direct::DirectReadSettings;
use tenfour_ops::encryption::EncryptionSettings;
use tenfour_ops::lifecycle::DEFAULT_DAY_LENGTH;
use tenfour_outbound::events::{EventTargets, EventsConfig, EventsConfigError};
use tenfour_placement::ClusterMap;
use tenfour_rdma::{
    AdvertisedEndpoint, ClusterKey, Domain, DomainConfig, Fabric, FabricConfigError, Pool,
    Provider, Tunables,
};
use tenfour_types::limits::NODE_DOWN_AFTER_MS;
use tenfour_types::{ClusterId, HostPort, Scaled};
use thiserror::Error;

/// Default size of the pool of RDMA-registered memory that holds stripe buffers.
pub const POOL_BYTES_DEFAULT: usize = 256 << 20;
/// Minimum size of the registered memory pool. It holds one full stripe, plus the spare buffers
/// that are reserved for resending shards.
pub const POOL_BYTES_MIN: usize = 32 << 20;
/// Default size of the cache for hot objects.
pub const CACHE_BYTES_DEFAULT: usize = 256 << 20;
/// How long a starting gateway waits for its first connections to nodes.
const INITIAL_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Gateway configuration. Timeouts and delays are nominal values, which are multiplied by the
/// process's [`tenfour_types::TimeScale`].
#[derive(Clone, Debug)]
pub struct GatewayConfig {
    /// Must be unique among running gateways and stable across restarts. A starting gateway aborts
    /// the unfinished operations of the previous gateway with the same name. The default is a
    /// random name, which matches no previous gateway.
    pub name: String,
    pub cluster: ClusterId,
    /// The secret with which cluster members authenticate each other.
    pub cluster_key: ClusterKey,
    /// Addresses of the metadata replicas.
    pub metadata_peers: Vec<HostPort>,
    /// Timeout of a metadata request. Default 10 s.
    pub metadata_timeout: Duration,
    /// The transport for shard traffic. The default, `auto`, tries a node's advertised endpoints in
    /// order, and uses the first that accepts a connection.
    pub fabric: Fabric,
    /// Interval between attempts to move a node's connection to a faster transport. Default 15 s.
    pub fabric_upgrade_interval: Duration,
    /// Size of the registered memory pool that all requests share. Default 256 MiB.
    pub pool_bytes: usize,
    /// Size of the cache for hot objects; 0 disables it. Default 256 MiB.
    pub cache_bytes: usize,
    /// The erasure codec.
    pub codec: Arc<dyn Codec>,
    /// How ETags are computed. Default MD5.
    pub etag: EtagKind,
    /// A node that has not responded to requests for this long is treated as down until it responds
    /// again. Default 3 s.
    pub node_down_timeout: Duration,
    /// Minimum delay before a slow shard write or read is hedged with a request to another disk.
    /// Default 75 ms.
    pub min_hedge_delay: Duration,
    /// Maximum delay before hedging, however slow the nodes are. Default 1 s.
    pub max_hedge_delay: Duration,
    /// Timeout for making all 14 shards of a stripe durable. Default 30 s.
    pub write_timeout: Duration,
    /// Timeout for reading a stripe. Default 20 s.
    pub read_timeout: Duration,
    /// Interval at which a long read renews its read ticket. Default 1 min.
    ///
    /// A read ticket protects the data being read from garbage collection. It also delays the
    /// collection of all other data deleted since the ticket was taken, and renewal limits that
    /// delay. A read keeps renewing its ticket for as long as its object version is current.
    pub read_renewal_interval: Duration,
    /// How long a read may continue after its object was replaced or deleted. Default 6 h.
    pub replaced_read_timeout: Duration,
    /// Length of a day in lifecycle rules. Shorten it only to test rules. Must be the same on all
    /// gateways.
    pub lifecycle_day: Duration,
    /// Controls whether objects are encrypted by default, and whether SSE-C keys are accepted
    /// without TLS. Default encryption is off unless set here. Must be the same on all gateways.
    pub encryption: EncryptionSettings,
    /// Limits for direct reads, in which nodes write the data straight into a client's memory.
    /// Direct reads work only if the nodes listen for client connections.
    pub direct_reads: DirectReadSettings,
    /// How long a request waits for memory before it is rejected. Default 15 s, which is longer
    /// than an unresponsive node can keep a buffer in use.
    pub memory_timeout: Duration,
    /// Event notification targets. None by default.
    pub events: EventsConfig,
    /// The master keys and key services that encrypt (wrap) each object's data key. By default,
    /// only keys supplied by clients (SSE-C) are available.
    pub keys: KeysConfig,
    /// Timeouts of the fabric.
    pub tunables: Tunables,
}

impl GatewayConfig {
    /// Creates a configuration with all defaults.
    pub fn new(
        cluster_id: ClusterId,
        cluster_key: ClusterKey,
        metadata_peers: Vec<impl Into<HostPort>>,
    ) -> Self {
        Self {
            name: random_gateway_name(),
            cluster: cluster_id,
            cluster_key,
            metadata_peers: metadata_peers.into_iter().map(Into::into).collect(),
            metadata_timeout: Duration::from_secs(10),
            fabric: Fabric::Auto,
            fabric_upgrade_interval: Duration::from_secs(15),
            pool_bytes: POOL_BYTES_DEFAULT,
            cache_bytes: CACHE_BYTES_DEFAULT,
            codec: tenfour_erasure::best_codec(),
            etag: EtagKind::Md5,
            node_down_timeout: Duration::from_millis(NODE_DOWN_AFTER_MS),
            min_hedge_delay: Duration::from_millis(75),
            max_hedge_delay: Duration::from_secs(1),
            write_timeout: Duration::from_secs(30),
            read_timeout: Duration::from_secs(20),
            read_renewal_interval: Duration::from_mins(1),
            replaced_read_timeout: Duration::from_hours(6),
            lifecycle_day: DEFAULT_DAY_LENGTH,
            encryption: EncryptionSettings::default(),
            direct_reads: DirectReadSettings::default(),
            memory_timeout: Duration::from_secs(15),
            events: EventsConfig::default(),
            keys: KeysConfig::default(),
            tunables: Tunables::default(),
        }
    }
}

/// Why a gateway failed to start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(&'static str),
    /// The configured transport is not available on this machine.
    #[error(transparent)]
    Fabric(#[from] FabricConfigError),
    /// No node offers the configured transport.
    #[error(
        "fabric = {requested_transport}: no node listens on this transport (the nodes offer: {offered_transports}); \
         set `fabric` to one of those, or to auto"
    )]
    TransportNotOffered {
        requested_transport: Provider,
        /// The transports that the nodes offer, separated by commas.
        offered_transports: String,
    },
    #[error("failed to register memory for shard transfers: {0}")]
    Memory(#[from] tenfour_rdma::OpenError),
    #[error("failed to start the hashing threads: {0}")]
    HashingThreads(std::io::Error),
    /// The event configuration is invalid.
    #[error(transparent)]
    Events(#[from] EventsConfigError),
    /// The key service configuration is invalid.
    #[error(transparent)]
    KeyServiceConfig(#[from] ServiceConfigError),
    #[error("metadata service error: {0}")]
    Metadata(#[from] MetadataError),
}

impl StartError {
    /// Returns whether a retry can succeed without operator action.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Metadata(error) if error.is_retryable())
    }
}

/// A handle to a running gateway. Clones refer to the same gateway.
#[derive(Clone)]
pub struct Gateway {
    pub(crate) state: Arc<GatewayState>,
    pub(crate) packer: Arc<Packer>,
    pub(crate) single_flight: SingleFlight,
    pub(crate) readiness_checker: Arc<ReadinessChecker>,
}

impl Gateway {
    /// Registers memory, acquires a lease and connects to the nodes. Connections to unreachable
    /// nodes are retried in the background.
    pub fn start(config: GatewayConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_inner(config))
    }

    async fn start_inner(config: GatewayConfig) -> Result<Self, StartError> {
        if config.pool_bytes < POOL_BYTES_MIN {
            return Err(StartError::Config(
                "the gateway's memory pool must be at least 32 MiB",
            ));
        }
        let event_targets = Arc::new(EventTargets::new(&config.events)?);
        let metadata_options = MetadataClientOptions {
            timeout: config.metadata_timeout,
            ..MetadataClientOptions::new(
                config.cluster,
                config.cluster_key.clone(),
                config.metadata_peers.clone(),
            )
        };
        let metadata = Metadata::connect(metadata_options).await?;
        check_transport_offered(config.fabric, &metadata.map())?;
        let key_manager = Arc::new(KeyManager::for_cluster(
            metadata.clone(),
            config.keys.clone(),
        )?);
        let domain = open_domain(&config)?;
        let counters = Arc::<GatewayCounters>::default();
        let etag_factory = EtagFactory::start(config.etag, counters.clone())
            .map_err(StartError::HashingThreads)?;
        // Acquiring the lease must be the last step that can fail, because a later error would
        // leave the lease open.
        let lease = metadata.acquire_lease(&config.name).await?;
        let memory = MemoryAllocator::new(domain.pool().clone(), config.memory_timeout.scaled());
        let nodes = NodeRegistry::start(
            NodesConfig {
                cluster_id: config.cluster,
                endpoint_upgrade_interval: config.fabric_upgrade_interval.scaled(),
                node_down_timeout: config.node_down_timeout.scaled(),
                store_latency: LatencyTracker::new(
                    config.min_hedge_delay.scaled(),
                    config.max_hedge_delay.scaled(),
                ),
                // A delivery is a node's direct write into a client's memory. Deliveries get longer
                // timeouts than other requests, because giving up on one closes the client's
                // connection to that node.
                delivery_latency: LatencyTracker::new(
                    4 * config.min_hedge_delay.scaled(),
                    2 * config.max_hedge_delay.scaled(),
                ),
                fetch_latency: LatencyTracker::new(
                    config.min_hedge_delay.scaled(),
                    config.max_hedge_delay.scaled(),
                ),
            },
            domain,
            metadata.clone(),
        );
        nodes
            .wait_for_connections(INITIAL_CONNECT_TIMEOUT.scaled())
            .await;
        let gateway_state = Arc::new(GatewayState {
            _job_report_task: metadata.start_job_reports(Reporter::Gateway(config.name.clone())),
            shares: ShareScheduler::new(metadata.clone(), counters.clone()),
            name: config.name,
            cluster_id: config.cluster,
            cluster_key: config.cluster_key,
            metadata,
            lease: ArcSwap::from_pointee(lease),
            lease_replacement: LeaseReplacement::default(),
            map_refresh_lock: tokio::sync::Mutex::new(()),
            nodes,
            memory,
            cache: ReadCache::new(config.cache_bytes, counters.clone()),
            codec: config.codec,
            etag_factory,
            counters,
            event_targets,
            key_manager,
            disk_full_rejections: AtomicU64::new(0),
            write_timeout: config.write_timeout.scaled(),
            read_timeout: config.read_timeout.scaled(),
            read_renewal_interval: config.read_renewal_interval.scaled(),
            replaced_read_timeout: config.replaced_read_timeout.scaled(),
            pin_commit_permits: tokio::sync::Semaphore::new(PIN_COMMITS_MAX),
            lifecycle_day_length: config.lifecycle_day,
            encryption: config.encryption,
            direct_reads: config.direct_reads,
            usage_cache: UsageCache::default(),
            import_state: Arc::default(),
        });
        gateway_state.key_manager.spawn_maintenance();
        let packer = Packer::new(gateway_state.clone(), config.memory_timeout.scaled());
        let single_flight = SingleFlight::new(gateway_state.counters.clone());
        Ok(Self {
            state: gateway_state,
            packer,
            single_flight,
            readiness_checker: Arc::default(),
        })
    }

    pub fn metadata(&self) -> &Metadata {
        &self.state.metadata
    }

    /// Returns the gateway's lease, from which command and stripe ids are allocated. If the cluster
    /// has revoked the lease, a new one is acquired in the background. Reads that started under the
    /// old lease are then no longer protected from garbage collection.
    pub fn lease(&self) -> Arc<Lease> {
        self.state.lease()
    }

    /// Makes the readiness check fail, so that load balancers stop sending requests. The gateway
    /// keeps serving the requests that it receives.
    pub fn start_draining(&self) {
        self.readiness_checker.start_draining();
    }

    /// Returns whether the gateway is draining before shutdown.
    pub fn is_draining(&self) -> bool {
        self.readiness_checker.is_draining()
    }

    /// Returns `Ok` if the gateway can serve requests, or the reason why it cannot.
    pub async fn readiness(&self) -> Result<(), NotReady> {
        self.readiness_checker
            .check(&self.state.metadata, &self.state.nodes)
            .await
    }

    pub fn counters(&self) -> &GatewayCounters {
        &self.state.counters
    }

    /// Returns the manager that wraps and unwraps the data keys of objects.
    pub fn key_manager(&self) -> &KeyManager {
        &self.state.key_manager
    }

    /// Returns the number of nodes that are currently responsive.
    pub fn responsive_node_count(&self) -> usize {
        self.state.nodes.responsive_node_count()
    }

    /// Returns the registered memory pool in which stripes are encoded.
    pub fn pool(&self) -> &Pool {
        self.state.memory.pool()
    }

    /// Returns the unused bytes of the registered memory pool.
    pub fn free_bytes(&self) -> usize {
        self.state.memory.free_bytes()
    }

    pub fn free_staging_slot_count(&self) -> usize {
        self.state.nodes.credit_pool().free_credit_count()
    }

    /// Ends the lease and closes the connections. Call only when no request is in progress.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(self.shutdown_inner())
    }

    async fn shutdown_inner(self) {
        let lease = Lease::clone(&self.lease());
        // First publish the lease's watermark, which is the id below which every operation has a
        // known outcome. When the metadata service ends the lease, it can then skip those
        // operations.
        if let Err(error) = lease.publish_watermarks().await {
            tracing::debug!(%error, "failed to publish the lease's final watermark during shutdown");
        }
        if let Err(error) = lease.end().await {
            tracing::warn!(
                %error,
                "failed to end the gateway's lease (its registration with the cluster) during \
                 shutdown; the lease ends when a gateway with the same name starts"
            );
        }
        self.state.nodes.stop().await;
    }
}

/// Opens the gateway's fabric domain, which holds its transports and registered memory. With
/// `fabric = auto`, falls back to other transports if an RDMA device is present but unusable.
fn open_domain(config: &GatewayConfig) -> Result<Domain, StartError> {
    let providers = config.fabric.providers()?;
    let mut domain_config = DomainConfig::with_providers(
        providers,
        "gateway",
        config.cluster_key.clone(),
        config.pool_bytes,
    );
    domain_config.tunables = config.tunables.clone();
    let optional_providers: &[Provider] = if config.fabric == Fabric::Auto {
        &[Provider::Verbs]
    } else {
        &[]
    };
    Ok(Domain::open_with_fallback(
        domain_config,
        optional_providers,
    )?)
}

/// Fails if no node offers the configured transport, rather than starting a gateway that can reach
/// no nodes.
fn check_transport_offered(fabric: Fabric, map: &ClusterMap) -> Result<(), StartError> {
    let Fabric::Only(requested_transport) = fabric else {
        return Ok(());
    };
    let offered_transports: BTreeSet<String> = map
        .nodes
        .values()
        .flat_map(|node| &node.endpoints)
        .filter_map(|text| {
            Some(
                text.parse::<AdvertisedEndpoint>()
                    .ok()?
                    .endpoint
                    .provider()
                    .to_string(),
            )
        })
        .collect();
    if offered_transports.is_empty()
        || offered_transports.contains(&requested_transport.to_string())
    {
        return Ok(());
    }
    let offered_transport_list = offered_transports
        .into_iter()
        .collect::<Vec<_>>()
        .join(", ");
    Err(StartError::TransportNotOffered {
        requested_transport,
        offered_transports: offered_transport_list,
    })
}

/// Generates a unique gateway name.
fn random_gateway_name() -> String {
    let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!(
        "gateway {} pid {} {:016x}",
        hostname.trim(),
        std::process::id(),
        rand::random::<u64>()
    )
}
