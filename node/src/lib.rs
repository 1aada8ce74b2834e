//! The storage node. It stores shards on its disks, and serves them to gateways and to other nodes
//! that are repairing shards.
//!
//! The code has three layers:
//!
//! - `service` handles requests from peers.
//! - [`store`] implements the on-disk formats.
//! - `disk` accesses the files.
//!
//! [`Node::start`] opens the disks, registers the memory for shard transfers, and starts listening.
//! The node then serves requests until [`Node::shutdown`]. Background work is started separately:
//!
//! - `repair` rebuilds shards ([`Node::start_repair`]).
//! - `collect` removes garbage ([`Node::start_gc`]).
//! - `backups` removes old metadata backups ([`Node::start_housekeeping`]).
//! - `disk_check` finds the shards that a disk lost while it was closed
//!   ([`Node::start_disk_checks`]).
//! - `scrub` periodically verifies all shards ([`Node::start_scrub`]).
//!
//! `offline_recovery` reads disks without the metadata service.
//!
//! This crate knows nothing of buckets, users or S3. The caller must register the node with the
//! metadata service and send its heartbeats, using [`Node::disk_statuses`],
//! [`Node::watch_poisoned_disks`] and [`Node::set_cluster_map`].

mod backups;
mod collect;
pub mod config;
pub mod disk;
mod disk_check;
mod disk_state;
mod disks;
mod links;
mod missing;
mod missing_shards;
pub mod offline_recovery;
mod peer;
mod repair;
mod scrub;
mod service;
pub mod store;
mod stripe_table;
mod topology;

pub use collect::GarbageCollector;
pub use config::{DiskConfig, GcConfig, NodeConfig, RepairConfig, ScrubConfig};
pub use disk_check::DiskChecks;
pub use missing::wait_for_any_disk;
pub use repair::RepairTask;
pub use scrub::NodeScrubbers;
pub use service::STAGING_BYTES_MIN;

use disk::{Disk, RealDisk};
use disk_state::DiskOpenState;
use disks::{DiskOpener, FIRST_DISK_TIMEOUT};
use futures::future::BoxFuture;
use service::{NodeListeners, SharedNodeState};
use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use store::{DiskStore, OpenError, PoisonCallback};
use tenfour_metadata_client::api::claims::NodeClaim;
use tenfour_metadata_client::api::cluster::OfflineDisk;
use tenfour_metadata_client::jobs::{BackgroundTask, JobKind};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_placement::ClusterMap;
use tenfour_rdma::{Buffer, Endpoint};
use tenfour_types::metrics::DiskMetrics;
use tenfour_types::shard_service::DiskStatus;
use tenfour_types::{DiskId, Level, Scaled};
use tokio::sync::watch;

/// A running node.
pub struct Node {
    state: Arc<SharedNodeState>,
    listeners: NodeListeners,
    disk_opener: DiskOpener,
    poisoned_disks: watch::Receiver<Vec<DiskId>>,
    config: NodeConfig,
}

impl Node {
    /// Opens the disks and starts serving, on the current runtime. A failed, slow or missing disk
    /// does not block the others. A disk that opens late is served from then on. Fails if no disk
    /// can be opened.
    pub fn start(config: NodeConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_with_disks(config, |disk_config| {
            RealDisk::open(&disk_config.dir)
        }))
    }

    /// Like [`Node::start`], but opens each disk's directory with `open_device`.
    pub async fn start_with_disks<D: Disk>(
        config: NodeConfig,
        open_device: impl Fn(&DiskConfig) -> io::Result<D> + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        service::validate_config(&config)?;
        let (poisoned_disks_sender, poisoned_disks) = watch::channel(Vec::new());
        let on_poison: PoisonCallback = Arc::new(move |disk_id| {
            poisoned_disks_sender.send_modify(|disk_ids| disk_ids.push(disk_id));
        });
        let state = Arc::new(SharedNodeState::new(&config));
        state.epoch_check.set_map_if_newer(&config.map);
        let disk_opener = DiskOpener::open(&config, &state, open_device, on_poison);
        disk_opener
            .wait_until_ready(FIRST_DISK_TIMEOUT.scaled())
            .await?;
        let listeners = NodeListeners::start(&config, &state).await?;
        Ok(Self {
            state,
            listeners,
            disk_opener,
            poisoned_disks,
            config,
        })
    }

    /// Returns the shard service's endpoints, with the ports that were actually bound.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.listeners.endpoints
    }

    /// Returns the status of the node's disks.
    pub fn disk_statuses(&self) -> Vec<DiskStatus> {
        self.state.disk_statuses()
    }

    /// Returns the latency metrics of the open disks.
    pub fn metrics(&self) -> Vec<DiskMetrics> {
        let mut metrics: Vec<_> = self
            .state
            .open_disks()
            .values()
            .map(|store| store.metrics())
            .collect();
        metrics.sort_unstable_by_key(|disk_metrics| disk_metrics.disk);
        metrics
    }

    /// Returns why a disk is out of service, or `None` if it is in service.
    pub fn out_of_service_reason(&self, disk_id: DiskId) -> Option<String> {
        match self.state.disk(disk_id) {
            Some(store) => store.poison_reason().map(str::to_owned),
            None => self
                .unopened_disks()
                .into_iter()
                .find(|(unopened_disk_id, _)| *unopened_disk_id == disk_id)
                .map(|(_, reason)| reason),
        }
    }

    /// Returns the disks that failed to open, with the reasons.
    ///
    /// Those that are marked as lost also appear in [`Node::watch_poisoned_disks`]. For each of the
    /// others, an operator must either mount the disk, or correct the configuration and restart the
    /// node.
    pub fn unopened_disks(&self) -> Vec<(DiskId, String)> {
        let failed_disks = self
            .offline_disks()
            .into_iter()
            .filter(|disk| !disk.is_opening);
        let unopened_disks = failed_disks.filter(|disk| self.state.disk(disk.disk).is_none());
        let describe_disk =
            |OfflineDisk {
                 disk, dir, reason, ..
             }| { (disk, format!("disk {disk} in {dir}: {reason}")) };
        unopened_disks.map(describe_disk).collect()
    }

    /// Returns the disks that were found in a directory configured for another disk. Such disks are
    /// neither served nor marked as lost.
    pub fn misplaced_disks(&self) -> Vec<DiskId> {
        let unopened_disk_states = self.state.unopened_disk_states.borrow();
        let disk_ids = unopened_disk_states
            .values()
            .filter_map(|state| match state {
                DiskOpenState::Misplaced(disk_id, _) => Some(*disk_id),
                _ => None,
            });
        disk_ids.collect()
    }

    /// Returns the configured disks that are not fully in service, each with its directory and the
    /// reason.
    pub fn offline_disks(&self) -> Vec<OfflineDisk> {
        disks::offline_disks(&self.config, &self.state)
    }

    /// Returns true if no disk is being served yet, but at least one is still opening. Until a disk
    /// opens, the node cannot serve any request.
    pub fn is_waiting_for_first_disk(&self) -> bool {
        let is_any_disk_served = self
            .state
            .open_disks()
            .values()
            .any(|store| store.is_accepting_requests());
        !is_any_disk_served && self.offline_disks().iter().any(|disk| disk.is_opening)
    }

    /// Resolves if the node started with no disk open, and all disks then failed to open. Otherwise
    /// never resolves.
    pub async fn wait_until_all_disks_failed(&self) -> StartError {
        self.disk_opener.wait_until_all_failed().await
    }

    /// Watches the set of open disks.
    pub fn watch_open_disks(&self) -> watch::Receiver<HashMap<DiskId, Arc<DiskStore<Buffer>>>> {
        self.state.watch_open_disks()
    }

    /// Watches the disks that the node has given up on. These are the disks that were marked as
    /// lost because they did not open, and the open disks that a fatal error took out of service
    /// (poisoned disks). A missing disk is marked as lost only after
    /// [`NodeConfig::missing_disk_timeout`].
    pub fn watch_poisoned_disks(&self) -> watch::Receiver<Vec<DiskId>> {
        self.poisoned_disks.clone()
    }

    /// Applies `map`, unless the node already has a newer cluster map.
    ///
    /// From then on, the node does not serve disks that the map marks as `out`. It also rejects a
    /// request that was based on an older map, if the change of map affects that request (see
    /// `service::epoch_check`).
    pub fn set_cluster_map(&self, map: &Arc<ClusterMap>) {
        self.state.epoch_check.set_map_if_newer(map);
    }

    /// Passes the cluster feature level to the open disks. They may then write the on-disk formats
    /// that this level introduces.
    pub fn set_feature_level(&self, feature_level: Level) {
        self.state
            .open_disks()
            .values()
            .for_each(|store| store.set_feature_level(feature_level));
    }

    /// Returns a disk that has served this cluster before, but is missing from the metadata
    /// service's cluster map. Such a disk shows that the metadata service was reinitialized. In
    /// that case the node must not register with the service, and must stop if it is already
    /// running.
    pub async fn find_disk_unknown_to_metadata(
        &self,
        metadata: &Metadata,
    ) -> Result<Option<DiskId>, MetadataError> {
        collect::find_disk_unknown_to_metadata(&self.state.open_disks(), metadata).await
    }

    /// Returns an open disk, for scrub, repair and garbage collection.
    pub fn disk(&self, disk_id: DiskId) -> Option<Arc<DiskStore<Buffer>>> {
        self.state.disk(disk_id)
    }

    /// Starts repairing this node's shards, and reconstructing shards for other nodes. Runs until
    /// the returned handle is dropped.
    pub fn start_repair(&self, metadata: Metadata) -> RepairTask {
        let repair_task = RepairTask::start(&self.config, self.state.watch_open_disks(), metadata);
        self.state
            .set_reconstruction_helper(repair_task.reconstruction_helper());
        repair_task
    }

    /// Runs garbage collection until the returned handle is dropped.
    pub fn start_gc(&self, metadata: Metadata) -> GarbageCollector {
        GarbageCollector::start(&self.config, self.state.watch_open_disks(), metadata)
    }

    /// Starts three tasks, which run until they are dropped. They remove old metadata backups from
    /// the disks, keep a topology file on each disk, and report broken links to other nodes.
    pub fn start_housekeeping(&self, metadata: &Metadata) -> [BackgroundTask; 3] {
        let job = metadata.job(JobKind::Housekeeping);
        let spawn =
            |run: fn(Arc<SharedNodeState>, NodeConfig, Metadata) -> BoxFuture<'static, ()>| {
                let state = Arc::clone(&self.state);
                let config = self.config.clone();
                let metadata = metadata.clone();
                job.spawn(move || run(Arc::clone(&state), config.clone(), metadata.clone()))
            };
        [
            spawn(|state, _, metadata| {
                Box::pin(backups::remove_forever(state.watch_open_disks(), metadata))
            }),
            spawn(|state, _, metadata| Box::pin(topology::update_files_forever(state, metadata))),
            spawn(|_, config, metadata| Box::pin(links::probe_when_supported(config, metadata))),
        ]
    }

    /// Checks each disk that is not exactly as `previous_claim` recorded it, until the returned
    /// handle is dropped. [`Node::start_repair`] rebuilds the missing shards.
    pub fn start_disk_checks(&self, metadata: &Metadata, previous_claim: NodeClaim) -> DiskChecks {
        let open_disks = self.state.watch_open_disks();
        DiskChecks::start(&self.config, open_disks, metadata, previous_claim)
    }

    /// Periodically verifies all shards, until the returned handle is dropped.
    /// [`Node::start_repair`] rebuilds the damaged shards.
    pub fn start_scrub(&self, metadata: &Metadata) -> NodeScrubbers {
        NodeScrubbers::start(&self.config, self.state.watch_open_disks(), metadata)
    }

    /// Stops listening, closes the connections, commits pending writes, and closes the disks.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(self.shutdown_unboxed())
    }

    async fn shutdown_unboxed(self) {
        self.disk_opener.stop().await;
        self.listeners.stop().await;
        let state = self.state;
        let close_task = tokio::task::spawn_blocking(move || {
            state.open_disks().values().for_each(|store| store.close());
        });
        if close_task.await.is_err() {
            tracing::error!("the thread that closes the node's disks panicked");
        }
    }
}

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// No disk can be opened. Holds the error of the first configured disk that is not missing. If
    /// all disks are missing, holds the first disk's error.
    #[error("failed to open disk {disk} in {}: {source}", dir.display())]
    Disk {
        disk: DiskId,
        dir: PathBuf,
        source: OpenError,
    },
    /// The configuration is invalid.
    #[error("{0}")]
    Config(&'static str),
    /// Failed to allocate and register the RDMA memory for shard transfers.
    #[error("failed to allocate registered memory for shard transfers: {0}")]
    Memory(#[from] tenfour_rdma::OpenError),
    /// Failed to open a listener for cluster peers or for clients.
    #[error(transparent)]
    Listen(tenfour_rdma::ListenError),
    /// A bug: opening a disk panicked.
    #[error("internal error: the thread that opens a disk panicked")]
    Panicked,
}

impl StartError {
    /// Returns whether a retry may succeed without intervention.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Disk { source, .. } if source.is_retryable())
    }

    fn is_data_loss(&self) -> bool {
        matches!(self, Self::Disk { source, .. } if source.is_data_loss())
    }

    fn is_read_only(&self) -> bool {
        matches!(self, Self::Disk { source, .. } if source.is_read_only())
    }

    /// Returns whether the error reports a missing disk. [`Node::start`] returns such an error only
    /// if all disks are missing, for example because they are not mounted yet. The caller can then
    /// call [`wait_for_any_disk`], and retry.
    pub fn is_missing(&self) -> bool {
        matches!(
            self,
            Self::Disk {
                source: OpenError::Missing,
                ..
            }
        )
    }
}

/// The open disks of a node.
pub(crate) type OpenDisks = HashMap<DiskId, Arc<DiskStore<Buffer>>>;
