//! The shard service, through which gateways and repairing nodes store and fetch shards. Its
//! protocol is defined in `tenfour_types::shard_service`.
//!
//! Each connection is served by one task. The disks' threads send their results to that task's
//! queue.
//!
//! Peers write shards into *staging slots*, which are buffers of registered memory. Each peer gets
//! its own slots when it connects.
//!
//! Invariant: a peer that misbehaves or fails does not affect other peers. Its staging slots always
//! return to the pool.

mod clients;
mod copies;
mod delivery;
mod epoch_check;
mod listen;
mod responses;
mod session;
mod staging;

pub(crate) use listen::NodeListeners;
pub(crate) use listen::validate_config;
pub use staging::STAGING_BYTES_MIN;

use crate::OpenDisks;
use crate::config::NodeConfig;
use crate::disk_state::{DiskOpenState, DiskOpenStates};
use crate::repair::ReconstructionHelper;
use crate::store::DiskStore;
use clients::DirectReadClients;
use epoch_check::EpochCheck;
use parking_lot::RwLock;
use std::sync::{Arc, OnceLock, Weak};
use tenfour_rdma::Buffer;
use tenfour_types::shard_service::{DiskStatus, ShardError, ShardRef, Topology};
use tenfour_types::{ClusterId, DiskId, NodeId};
use tokio::sync::watch;

/// State shared by all connections.
pub(crate) struct SharedNodeState {
    open_disks: watch::Sender<OpenDisks>,
    /// The status to report for each configured disk while it is not open.
    placeholder_statuses: Vec<DiskStatus>,
    /// The state of the disks that are not open.
    pub(crate) unopened_disk_states: watch::Sender<DiskOpenStates>,
    pub(crate) epoch_check: EpochCheck,
    /// Reconstructs shards on behalf of other nodes. The weak reference is valid only while this
    /// node's repair task is running.
    reconstruction_helper: RwLock<Weak<ReconstructionHelper>>,
    /// The addresses of all nodes and metadata replicas, as last reported by the metadata service.
    topology: RwLock<Option<Arc<Topology>>>,
    /// The state for direct reads to clients. Set before the shard service accepts connections.
    direct_read_clients: OnceLock<Arc<DirectReadClients>>,
    cluster_id: ClusterId,
    node_id: NodeId,
    slots_per_peer: u16,
    /// Whether the node serves only the shards of metadata backups. Set during a metadata restore.
    backups_only: bool,
}

impl SharedNodeState {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        let placeholder_statuses = config.disks.iter().map(|disk_config| DiskStatus {
            disk: disk_config.id,
            healthy: false,
            shards: 0,
            used_bytes: 0,
            capacity_bytes: disk_config.capacity_bytes,
            flushes: 0,
        });
        let placeholder_statuses = placeholder_statuses.collect();
        let NodeConfig {
            cluster: cluster_id,
            node,
            slots_per_peer,
            backups_only,
            ..
        } = *config;
        let initial_states = config
            .disks
            .iter()
            .map(|disk_config| (disk_config.id, DiskOpenState::Opening(Arc::default())));
        let open_disks = watch::Sender::default();
        let unopened_disk_states = watch::Sender::new(initial_states.collect());
        Self {
            open_disks,
            placeholder_statuses,
            unopened_disk_states,
            epoch_check: EpochCheck::new(node),
            reconstruction_helper: RwLock::default(),
            topology: RwLock::default(),
            direct_read_clients: OnceLock::new(),
            cluster_id,
            node_id: node,
            slots_per_peer,
            backups_only,
        }
    }

    /// Starts serving a disk.
    pub(crate) fn add_disk(&self, store: DiskStore<Buffer>) {
        let disk_id = store.id();
        self.open_disks
            .send_modify(|open_disks| drop(open_disks.insert(disk_id, Arc::new(store))));
        self.unopened_disk_states
            .send_modify(|disk_states| drop(disk_states.remove(&disk_id)));
    }

    /// Resolves when any disk is open.
    pub(crate) async fn wait_for_any_open_disk(&self) {
        // Cannot fail: `self` keeps the watch channel's sender alive.
        let _ = self
            .open_disks
            .subscribe()
            .wait_for(|open_disks| !open_disks.is_empty())
            .await;
    }

    pub(crate) fn watch_open_disks(&self) -> watch::Receiver<OpenDisks> {
        self.open_disks.subscribe()
    }

    pub(crate) fn open_disks(&self) -> OpenDisks {
        self.open_disks.borrow().clone()
    }

    pub(crate) fn disk(&self, disk_id: DiskId) -> Option<Arc<DiskStore<Buffer>>> {
        self.open_disks.borrow().get(&disk_id).cloned()
    }

    /// Returns the shard's disk, or an error if peers may not read the shard from that disk.
    fn disk_for_reading(&self, shard: &ShardRef) -> Result<Arc<DiskStore<Buffer>>, ShardError> {
        let store = self
            .disk(shard.disk)
            .ok_or_else(|| self.unopened_disk_error(shard.disk))?;
        if !self.epoch_check.can_serve_reads(shard.disk)
            || self.backups_only && !shard.stripe.is_backup()
        {
            return Err(ShardError::DiskOutOfService);
        }
        Ok(store)
    }

    /// Enables reconstruction for other nodes, for as long as `reconstruction_helper` lives.
    pub(crate) fn set_reconstruction_helper(
        &self,
        reconstruction_helper: &Arc<ReconstructionHelper>,
    ) {
        *self.reconstruction_helper.write() = Arc::downgrade(reconstruction_helper);
    }

    /// Returns the topology that the metadata service last reported. If it has reported none since
    /// startup, returns the newest topology that is stored on an open disk.
    pub(crate) fn topology(&self) -> Option<Arc<Topology>> {
        let live_topology = self.topology.read().clone();
        live_topology.or_else(|| {
            self.open_disks()
                .values()
                .filter_map(|store| store.topology())
                .max_by_key(|topology| topology.first_seen_ms)
        })
    }

    pub(crate) fn set_topology(&self, topology: Arc<Topology>) {
        *self.topology.write() = Some(topology);
    }

    fn reconstruction_helper(&self) -> Option<Arc<ReconstructionHelper>> {
        self.reconstruction_helper.read().upgrade()
    }

    /// Returns the error for a request to a disk that is not open. The error is retryable if the
    /// disk is still opening.
    fn unopened_disk_error(&self, disk_id: DiskId) -> ShardError {
        match self.unopened_disk_states.borrow().get(&disk_id) {
            Some(DiskOpenState::Opening(_)) => ShardError::Overloaded,
            _ => ShardError::UnknownDisk,
        }
    }

    pub(crate) fn disk_statuses(&self) -> Vec<DiskStatus> {
        let open_disks = self.open_disks();
        let mut statuses: Vec<_> = open_disks.values().map(|store| store.status()).collect();
        let unopened_statuses = self
            .placeholder_statuses
            .iter()
            .filter(|status| !open_disks.contains_key(&status.disk));
        statuses.extend(unopened_statuses.cloned());
        statuses.sort_unstable_by_key(|status| status.disk);
        statuses
    }
}
