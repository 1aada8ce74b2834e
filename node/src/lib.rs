//! The storage node: shards on disk, and the shard service.
//!
//! Start at `service` for the handling of requests, and at [`store`] for the storage of shards.
//!
//! [`Node::start`] opens the disks, registers staging memory, listens, and serves gateways and
//! repairing nodes until [`Node::shutdown`]. Only `disk` accesses files, only `store` knows their
//! formats, and only `service` accepts requests from peers. `repair` rebuilds shards
//! ([`Node::start_repair`]), `collect` removes garbage ([`Node::start_gc`]), `backups` removes old
//! metadata backups ([`Node::start_backup_retention`]), and `scrub` periodically verifies all
//! shards ([`Node::start_scrub`]). `offline_recovery` reads disks without the metadata service. The
//! crate knows nothing of buckets, users or S3; the caller registers the node and sends its
//! heartbeats, using [`Node::disk_statuses`], [`Node::watch_poisoned_disks`] and [`Node::set_map`].

mod background;
mod backups;
mod collect;
pub mod config;
pub mod disk;
mod disk_state;
mod disks;
mod missing;
pub mod offline_recovery;
mod peer;
mod rate_limiter;
mod repair;
mod scrub;
mod service;
pub mod store;
mod stripe_table;
mod topology;

pub use backups::BackupRetention;
pub use collect::Collector;
pub use config::{GcConfig, NodeConfig, RepairConfig, ScrubConfig, TargetConfig};
pub use missing::wait_for_any_disk;
pub use repair::Repair;
pub use scrub::Scrub;
pub use service::STAGING_BYTES_MIN;
pub use topology::TopologyRecorder;

use disk::{Disk, RealDisk};
use disk_state::DiskState;
use disks::{DiskOpener, FIRST_DISK_TIMEOUT};
use futures::future::BoxFuture;
use service::{Listeners, NodeState};
use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use store::{OnPoison, OpenError, Target};
use tenfour_metadata_client::api::cluster::OfflineDisk;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_placement::ClusterMap;
use tenfour_rdma::{Buffer, Endpoint};
use tenfour_types::metrics::DiskMetrics;
use tenfour_types::shard_service::TargetStatus;
use tenfour_types::{Level, Scaled, TargetId};
use tokio::sync::watch;

/// A running node.
pub struct Node {
    state: Arc<NodeState>,
    listeners: Listeners,
    disks: DiskOpener,
    poisoned: watch::Receiver<Vec<TargetId>>,
    config: NodeConfig,
}

impl Node {
    /// Opens the disks and starts serving, on the current runtime. A failed, slow or missing disk
    /// does not block the others, and is served once it opens. Fails if no disk can be opened.
    pub fn start(config: NodeConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_on(config, |target| RealDisk::open(&target.dir)))
    }

    /// Like [`Node::start`], with disks supplied by the caller.
    pub async fn start_on<D: Disk>(
        config: NodeConfig,
        disk: impl Fn(&TargetConfig) -> io::Result<D> + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        service::check(&config)?;
        let (report, poisoned) = watch::channel(Vec::new());
        let on_poison: OnPoison =
            Arc::new(move |target| report.send_modify(|targets| targets.push(target)));
        let inner = Arc::new(NodeState::new(&config));
        inner.epoch_check.set_map(&config.map);
        let disks = DiskOpener::open(&config, &inner, disk, on_poison);
        disks.ready(FIRST_DISK_TIMEOUT.scaled()).await?;
        let listeners = Listeners::start(&config, &inner).await?;
        Ok(Self {
            state: inner,
            listeners,
            disks,
            poisoned,
            config,
        })
    }

    /// Returns the shard service's endpoints, with the ports that were actually bound.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.listeners.endpoints
    }

    /// Returns the status of the node's disks.
    pub fn targets(&self) -> Vec<TargetStatus> {
        self.state.statuses()
    }

    /// Returns the latency metrics of the open disks.
    pub fn metrics(&self) -> Vec<DiskMetrics> {
        let mut metrics: Vec<_> = self
            .state
            .targets()
            .values()
            .map(|target| target.metrics())
            .collect();
        metrics.sort_unstable_by_key(|disk| disk.target);
        metrics
    }

    /// Returns why a disk is out of service, or `None` if it is in service.
    pub fn poison_reason(&self, target: TargetId) -> Option<String> {
        match self.state.target(target) {
            Some(open) => open.poison_reason().map(str::to_owned),
            None => self
                .unopened_targets()
                .into_iter()
                .find(|(id, _)| *id == target)
                .map(|(_, reason)| reason),
        }
    }

    /// Returns the disks that failed to open, with the reasons. Those whose shards are lost are
    /// also in [`Node::watch_poisoned_disks`]; the others wait to be mounted, or for a corrected
    /// configuration and a restart.
    pub fn unopened_targets(&self) -> Vec<(TargetId, String)> {
        let unopened_targets = self
            .offline_disks()
            .into_iter()
            .filter(|disk| !disk.is_late);
        let closed = unopened_targets.filter(|disk| self.state.target(disk.target).is_none());
        let describe =
            |OfflineDisk {
                 target,
                 folder: dir,
                 why: reason,
                 ..
             }| { (target, format!("disk {target} in {dir}: {reason}")) };
        closed.map(describe).collect()
    }

    /// Returns disks found in directories that are configured for other disks. They are neither
    /// served nor lost.
    pub fn misplaced(&self) -> Vec<TargetId> {
        let disk_states = self.state.disk_states.borrow();
        let misplaced = disk_states.values().filter_map(|state| match state {
            DiskState::Misplaced(found, _) => Some(*found),
            _ => None,
        });
        misplaced.collect()
    }

    /// Returns the configured disks that are not served, with their directories and the reasons.
    pub fn offline_disks(&self) -> Vec<OfflineDisk> {
        disks::offline_disks(&self.config, &self.state)
    }

    /// Returns whether no disk is served yet but some are opening, so that requests to this node
    /// are pointless for now.
    pub fn is_opening(&self) -> bool {
        let is_any_served = self
            .state
            .targets()
            .values()
            .any(|target| target.is_available());
        !is_any_served && self.offline_disks().iter().any(|disk| disk.is_late)
    }

    /// Resolves if, after startup, none of the disks can be opened.
    pub async fn all_disks_failed(&self) -> StartError {
        self.disks.all_failed().await
    }

    /// Watches the set of open disks.
    pub fn open_targets(&self) -> watch::Receiver<HashMap<TargetId, Arc<Target<Buffer>>>> {
        self.state.watch_targets()
    }

    /// Watches the disks that were lost at startup or poisoned since. A missing disk counts as lost
    /// only after [`NodeConfig::missing_disk_timeout`].
    pub fn poisoned(&self) -> watch::Receiver<Vec<TargetId>> {
        self.poisoned.clone()
    }

    /// Applies a newer map; older maps are ignored. Requests based on older maps are then rejected
    /// where that saves work, and disks that were marked out stop serving.
    pub fn set_map(&self, map: &Arc<ClusterMap>) {
        self.state.epoch_check.set_map(map);
    }

    /// Sets the cluster feature level, which allows that level's storage formats from now on.
    pub fn set_level(&self, level: Level) {
        self.state
            .targets()
            .values()
            .for_each(|target| target.set_level(level));
    }

    /// Returns a disk that served this cluster before, but is unknown to a metadata service that
    /// was reinitialized. If there is such a disk, the node must not join that service or keep
    /// running with it.
    pub async fn unknown_to_metadata(
        &self,
        metadata: &Metadata,
    ) -> Result<Option<TargetId>, MetadataError> {
        collect::unknown_to_metadata(&self.state.targets(), metadata).await
    }

    /// Returns an open disk, for scrub, repair and garbage collection.
    pub fn target(&self, id: TargetId) -> Option<Arc<Target<Buffer>>> {
        self.state.target(id)
    }

    /// Starts repairing this node's shards, and reconstructing shards for other nodes, until the
    /// result is dropped.
    pub fn repair(&self, metadata: Metadata) -> Repair {
        let repair = Repair::start(&self.config, self.state.watch_targets(), metadata);
        self.state.set_helper(repair.helper());
        repair
    }

    /// Runs garbage collection until the result is dropped.
    pub fn collect(&self, metadata: Metadata) -> Collector {
        Collector::start(&self.config, self.state.watch_targets(), metadata)
    }

    /// Removes old metadata backups from the node's disks, until the result is dropped.
    pub fn retain_backups(&self, metadata: Metadata) -> BackupRetention {
        BackupRetention::start(self.state.watch_targets(), metadata)
    }

    /// Records the addresses of all nodes and metadata replicas on the node's disks, until the
    /// result is dropped.
    pub fn record_topology(&self, metadata: Metadata) -> TopologyRecorder {
        TopologyRecorder::start(Arc::clone(&self.state), metadata)
    }

    /// Periodically verifies all shards, until the result is dropped. [`Node::start_repair`]
    /// rebuilds the bad ones.
    pub fn scrub(&self, metadata: &Metadata) -> Scrub {
        Scrub::start(&self.config, self.state.watch_targets(), metadata)
    }

    /// Stops listening, closes the connections, commits pending writes, and closes the disks.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(self.stop())
    }

    async fn stop(self) {
        self.disks.stop().await;
        self.listeners.stop().await;
        let inner = self.state;
        let closed = tokio::task::spawn_blocking(move || {
            inner.targets().values().for_each(|target| target.close());
        });
        if closed.await.is_err() {
            tracing::error!("panicked while closing the disks");
        }
    }
}

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// No disk can be opened. This is the first error, preferring disks that are not merely
    /// missing.
    #[error("failed to open disk {target} in {}: {source}", dir.display())]
    Target {
        target: TargetId,
        dir: PathBuf,
        source: OpenError,
    },
    /// The configuration is invalid.
    #[error("{0}")]
    Config(&'static str),
    /// Registering memory failed.
    #[error("failed to allocate fabric memory: {0}")]
    Memory(#[from] tenfour_rdma::OpenError),
    /// The shard service cannot listen.
    #[error("failed to listen on {endpoint}: {source}")]
    Listen {
        endpoint: Endpoint,
        source: tenfour_rdma::ListenError,
    },
    /// A bug: opening a disk panicked.
    #[error("panicked while opening a disk")]
    Panicked,
}

impl StartError {
    /// Returns whether a retry may succeed without intervention.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Target { source, .. } if source.is_retryable())
    }

    fn is_loss(&self) -> bool {
        matches!(self, Self::Target { source, .. } if source.is_loss())
    }

    fn is_read_only(&self) -> bool {
        matches!(self, Self::Target { source, .. } if source.is_read_only())
    }

    /// Returns whether all disks are merely missing, as when they are not mounted yet.
    /// [`wait_for_any_disk`] waits for them.
    pub fn is_missing(&self) -> bool {
        matches!(
            self,
            Self::Target {
                source: OpenError::Missing,
                ..
            }
        )
    }
}

/// The open disks of a node.
pub(crate) type Targets = HashMap<TargetId, Arc<Target<Buffer>>>;
