//! tenfour: shards on disk and the shard service.
//!
//! [`Node::start`] opens the targets, registers staging memory, listens, and serves gateways and repairing nodes until
//! [`Node::shutdown`]. `disk` is the only room that touches files, `store` the only one that knows their formats, `service` the only
//! one that peers speak to, `repair` asks metadata and other nodes ([`Node::repair`]), `collect` asks metadata what may be buried
//! ([`Node::collect`]), `backups` which backups of it are old ([`Node::retain_backups`]), `scrub` reads everything again and again ([`Node::scrub`]).
//! `offline_recovery` reads disks without metadata. The crate knows nothing of buckets, users or S3: whoever wires it up registers the node and its
//! heartbeats with [`Node::targets`], [`Node::poisoned`] and [`Node::set_map`].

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
    inner: Arc<NodeState>,
    listeners: Listeners,
    disks: DiskOpener,
    poisoned: watch::Receiver<Vec<TargetId>>,
    config: NodeConfig,
}

impl Node {
    /// Opens what can be opened, and serves from then on, on the runtime that this is called from. A target that cannot be opened
    /// keeps no other from being served, nor does one that takes long, or whose disk is missing: it is served when it is open. That none
    /// can be opened is an error.
    pub fn start(config: NodeConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_on(config, |target| RealDisk::open(&target.dir)))
    }

    /// As [`Node::start`], on disks that the caller makes.
    pub async fn start_on<D: Disk>(
        config: NodeConfig,
        disk: impl Fn(&TargetConfig) -> io::Result<D> + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        service::check(&config)?;
        let (report, poisoned) = watch::channel(Vec::new());
        let on_poison: OnPoison = Arc::new(move |target| report.send_modify(|targets| targets.push(target)));
        let inner = Arc::new(NodeState::new(&config));
        inner.epoch_check.set_map(&config.map);
        let disks = DiskOpener::open(&config, &inner, disk, on_poison);
        disks.ready(FIRST_DISK_TIMEOUT.scaled()).await?;
        let listeners = Listeners::start(&config, &inner).await?;
        Ok(Self { inner, listeners, disks, poisoned, config })
    }

    /// Where the shard service listens, with the ports that were chosen.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.listeners.endpoints
    }

    /// How its targets are.
    pub fn targets(&self) -> Vec<TargetStatus> {
        self.inner.statuses()
    }

    /// How long the disks take that are open.
    pub fn metrics(&self) -> Vec<DiskMetrics> {
        let mut metrics: Vec<_> = self.inner.targets().values().map(|target| target.metrics()).collect();
        metrics.sort_unstable_by_key(|disk| disk.target);
        metrics
    }

    /// Why a target is not in service, if it is not.
    pub fn poison_reason(&self, target: TargetId) -> Option<String> {
        match self.inner.target(target) {
            Some(open) => open.poison_reason().map(str::to_owned),
            None => {
                self.unopened_targets().into_iter().find(|(id, _)| *id == target).map(|(_, reason)| reason)
            }
        }
    }

    /// The targets that could not be opened, and why: they are not served. Those of them whose shards are lost are
    /// [`Node::poisoned`] too; the others wait for their disks, or for somebody who mends the configuration, and for the next start.
    pub fn unopened_targets(&self) -> Vec<(TargetId, String)> {
        let unopened_targets = self.offline_disks().into_iter().filter(|disk| !disk.is_late);
        let closed = unopened_targets.filter(|disk| self.inner.target(disk.target).is_none());
        let describe = |OfflineDisk { target, folder: dir, why: reason, .. }| {
            (target, format!("disk {target} in {dir}: {reason}"))
        };
        closed.map(describe).collect()
    }

    /// Targets in folders that are configured as others': not served, and not lost.
    pub fn misplaced(&self) -> Vec<TargetId> {
        let disk_states = self.inner.disk_states.borrow();
        let misplaced = disk_states.values().filter_map(|state| match state {
            DiskState::Misplaced(found, _) => Some(*found),
            _ => None,
        });
        misplaced.collect()
    }

    /// The configured disks that are not served now: where they are, and why.
    pub fn offline_disks(&self) -> Vec<OfflineDisk> {
        disks::offline_disks(&self.config, &self.inner)
    }

    /// Whether none of its disks is served, and some will be: nobody need ask it for anything meanwhile.
    pub fn is_opening(&self) -> bool {
        let is_any_served = self.inner.targets().values().any(|target| target.is_available());
        !is_any_served && self.offline_disks().iter().any(|disk| disk.is_late)
    }

    /// Resolves when it turns out, after the start, that none of the disks can be opened.
    pub async fn all_disks_failed(&self) -> StartError {
        self.disks.all_failed().await
    }

    /// The targets that are open: changes when another one is.
    pub fn open_targets(&self) -> watch::Receiver<HashMap<TargetId, Arc<Target<Buffer>>>> {
        self.inner.watch_targets()
    }

    /// The targets that were lost at the start or poisoned since; changes the moment another one is. One whose disk is missing is lost
    /// only after [`NodeConfig::missing_for`].
    pub fn poisoned(&self) -> watch::Receiver<Vec<TargetId>> {
        self.poisoned.clone()
    }

    /// The newest map: from now on, requests by older ones are refused where that spares work, and a target that was taken out serves
    /// nobody. An older one changes nothing.
    pub fn set_map(&self, map: &Arc<ClusterMap>) {
        self.inner.epoch_check.set_map(map);
    }

    /// The level that the cluster is at: what is stored from now on may be in formats that this level brought.
    pub fn set_level(&self, level: Level) {
        self.inner.targets().values().for_each(|target| target.set_level(level));
    }

    /// A target that served this cluster before, when the metadata service has started over since and knows nothing of it: the node is not to
    /// join that, nor to go on beside it.
    pub async fn unknown_to_metadata(&self, metadata: &Metadata) -> Result<Option<TargetId>, MetadataError> {
        collect::unknown_to_metadata(&self.inner.targets(), metadata).await
    }

    /// An open target, for scrub, repair and garbage collection.
    pub fn target(&self, id: TargetId) -> Option<Arc<Target<Buffer>>> {
        self.inner.target(id)
    }

    /// Repairs what belongs on its targets, and computes shards for other nodes, from now on, for as long as that is held.
    pub fn repair(&self, metadata: Metadata) -> Repair {
        let repair = Repair::start(&self.config, self.inner.watch_targets(), metadata);
        self.inner.set_helper(repair.helper());
        repair
    }

    /// Buries what nobody needs on its targets, from now on, for as long as that is held.
    pub fn collect(&self, metadata: Metadata) -> Collector {
        Collector::start(&self.config, self.inner.watch_targets(), metadata)
    }

    /// Removes old backups of the metadata from its targets, from now on, for as long as that is held.
    pub fn retain_backups(&self, metadata: Metadata) -> BackupRetention {
        BackupRetention::start(self.inner.watch_targets(), metadata)
    }

    /// Keeps the addresses of all nodes and metadata replicas on its targets, until the result is dropped.
    pub fn record_topology(&self, metadata: Metadata) -> TopologyRecorder {
        TopologyRecorder::start(Arc::clone(&self.inner), metadata)
    }

    /// Reads and verifies all its shards again and again, from now on, for as long as that is held. What is bad is rebuilt by
    /// [`Node::repair`].
    pub fn scrub(&self, metadata: &Metadata) -> Scrub {
        Scrub::start(&self.config, self.inner.watch_targets(), metadata)
    }

    /// Stops listening, ends the connections, commits what was handed in, closes the targets.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(self.stop())
    }

    async fn stop(self) {
        self.disks.stop().await;
        self.listeners.stop().await;
        let inner = self.inner;
        let closed =
            tokio::task::spawn_blocking(move || inner.targets().values().for_each(|target| target.close()));
        if closed.await.is_err() {
            tracing::error!("panicked while closing the disks");
        }
    }
}

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// No target can be opened; this is the first, or the first whose disk is not merely missing.
    #[error("failed to open disk {target} in {}: {source}", dir.display())]
    Target {
        /// Which.
        target: TargetId,
        /// Its folder.
        dir: PathBuf,
        /// Why.
        source: OpenError,
    },
    /// The configuration makes no sense.
    #[error("{0}")]
    Config(&'static str),
    /// Registered memory cannot be had.
    #[error("failed to allocate fabric memory: {0}")]
    Memory(#[from] tenfour_rdma::OpenError),
    /// The shard service cannot listen.
    #[error("failed to listen on {endpoint}: {source}")]
    Listen {
        /// Where.
        endpoint: Endpoint,
        /// Why.
        source: tenfour_rdma::ListenError,
    },
    /// A bug: opening a target panicked.
    #[error("panicked while opening a disk")]
    Panicked,
}

impl StartError {
    /// Whether the same start can succeed later without anyone's help.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Target { source, .. } if source.is_retryable())
    }

    fn is_loss(&self) -> bool {
        matches!(self, Self::Target { source, .. } if source.is_loss())
    }

    fn is_read_only(&self) -> bool {
        matches!(self, Self::Target { source, .. } if source.is_read_only())
    }

    /// Whether all that is wrong is that no disk is there: that is how disks look that are not mounted yet. [`wait_for_any_disk`] waits for them.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Target { source: OpenError::Missing, .. })
    }
}

/// The open targets of a node.
pub(crate) type Targets = HashMap<TargetId, Arc<Target<Buffer>>>;
