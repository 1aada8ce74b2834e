//! The shard service, which gateways and repairing nodes use (`tenfour_types::shard_service`).
//!
//! Each connection has one task, to whose queue the disk threads send their results. Staging memory
//! is divided among peers as they connect. Invariant: whatever a peer sends, and however it fails,
//! its slots return to the pool and other peers are unaffected.

mod copies;
mod epoch_check;
mod listen;
mod responses;
mod session;
mod staging;

pub(crate) use listen::Listeners;
pub(crate) use listen::check;
pub use staging::STAGING_BYTES_MIN;

use crate::Targets;
use crate::config::NodeConfig;
use crate::disk_state::{DiskState, DiskStates};
use crate::repair::Helper;
use crate::store::Target;
use epoch_check::EpochCheck;
use parking_lot::RwLock;
use std::sync::{Arc, Weak};
use tenfour_rdma::Buffer;
use tenfour_types::shard_service::{ShardError, TargetStatus, Topology};
use tenfour_types::{ClusterId, NodeId, TargetId};
use tokio::sync::watch;

/// State shared by all connections.
pub(crate) struct NodeState {
    /// The open disks.
    targets: watch::Sender<Targets>,
    /// The status to report for each configured disk while it is not open.
    configured_statuses: Vec<TargetStatus>,
    /// The state of the disks that are not open.
    pub(crate) disk_states: watch::Sender<DiskStates>,
    pub(crate) epoch_check: EpochCheck,
    /// Reconstructs shards for other nodes, while repair is running.
    helper: RwLock<Weak<Helper>>,
    /// The topology that the metadata service reported last.
    topology: RwLock<Option<Arc<Topology>>>,
    cluster: ClusterId,
    node: NodeId,
    slots_per_peer: u16,
    /// Serve only metadata restores.
    backups_only: bool,
}

impl NodeState {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        let configured = config.targets.iter().map(|target| TargetStatus {
            target: target.id,
            healthy: false,
            shards: 0,
            used_bytes: 0,
            capacity_bytes: target.capacity_bytes,
            flushes: 0,
        });
        let configured = configured.collect();
        let NodeConfig {
            cluster,
            node,
            slots_per_peer,
            backups_only,
            ..
        } = *config;
        let opening = config
            .targets
            .iter()
            .map(|target| (target.id, DiskState::Opening(Arc::default())));
        let (targets, disk_states) = (
            watch::Sender::default(),
            watch::Sender::new(opening.collect()),
        );
        Self {
            targets,
            configured_statuses: configured,
            disk_states,
            epoch_check: EpochCheck::new(node),
            helper: RwLock::default(),
            topology: RwLock::default(),
            cluster,
            node,
            slots_per_peer,
            backups_only,
        }
    }

    /// Starts serving a disk.
    pub(crate) fn add_target(&self, target: Target<Buffer>) {
        let id = target.id();
        self.targets
            .send_modify(|targets| drop(targets.insert(id, Arc::new(target))));
        self.disk_states
            .send_modify(|disk_states| drop(disk_states.remove(&id)));
    }

    /// Resolves when any disk is open.
    pub(crate) async fn wait_for_any_target(&self) {
        // Cannot fail: `self` holds the sender.
        let _ = self
            .targets
            .subscribe()
            .wait_for(|targets| !targets.is_empty())
            .await;
    }

    /// Watches the set of open disks.
    pub(crate) fn watch_targets(&self) -> watch::Receiver<Targets> {
        self.targets.subscribe()
    }

    pub(crate) fn targets(&self) -> Targets {
        self.targets.borrow().clone()
    }

    pub(crate) fn target(&self, id: TargetId) -> Option<Arc<Target<Buffer>>> {
        self.targets.borrow().get(&id).cloned()
    }

    /// Enables reconstruction for other nodes, for as long as `helper` lives.
    pub(crate) fn set_helper(&self, helper: &Arc<Helper>) {
        *self.helper.write() = Arc::downgrade(helper);
    }

    /// Returns the last topology from the metadata service or, if there has been none since
    /// startup, the newest one on the open disks.
    pub(crate) fn topology(&self) -> Option<Arc<Topology>> {
        let live = self.topology.read().clone();
        live.or_else(|| {
            self.targets()
                .values()
                .filter_map(|target| target.topology())
                .max_by_key(|stored| stored.changed_ms)
        })
    }

    pub(crate) fn set_topology(&self, topology: Arc<Topology>) {
        *self.topology.write() = Some(topology);
    }

    fn helper(&self) -> Option<Arc<Helper>> {
        self.helper.read().upgrade()
    }

    /// Returns the error for a disk that is not open; retryable if the disk is still opening.
    fn unavailable_error(&self, id: TargetId) -> ShardError {
        match self.disk_states.borrow().get(&id) {
            Some(DiskState::Opening(_)) => ShardError::Overloaded,
            _ => ShardError::UnknownTarget,
        }
    }

    pub(crate) fn statuses(&self) -> Vec<TargetStatus> {
        let targets = self.targets();
        let mut statuses: Vec<_> = targets.values().map(|target| target.status()).collect();
        let unopened = self
            .configured_statuses
            .iter()
            .filter(|status| !targets.contains_key(&status.target));
        statuses.extend(unopened.cloned());
        statuses.sort_unstable_by_key(|status| status.target);
        statuses
    }
}
