//! Commands and queries of group 0, the cluster configuration group, which holds the cluster map,
//! buckets, users and leases.
//!
//! A change that requests are authorized against (a bucket, a user) raises the [`ConfigVersion`],
//! and is acknowledged only after every metadata group has committed a fence: a log entry that
//! records the change in that group. A gateway that compares the version in a metadata group's
//! response with its own therefore notices every change acknowledged before its request started,
//! without querying group 0.

#![allow(clippy::large_enum_variant)] // Responses are short-lived and never stored, so their size does not matter.

mod config;
mod identities;
mod locations;
mod quota;
mod rejection;
mod settings;
mod splitting;

pub use crate::api::progress::{GcProgress, OfflineDisk, RepairProgress, ScrubProgress};
pub use config::{Config, ConfigBatch, ConfigEntry, ConfigKey};
pub use identities::{IDENTITY_BYTES_MAX, Identities, IdentityChange};
pub use locations::{GroupMove, Location, Locations};
pub use quota::Quota;
pub use rejection::ClusterRejection;
pub use settings::{BucketChange, BucketSettings, DefaultRetention, ObjectLock, SETTING_BYTES_MAX};
pub use splitting::{Grouping, INDEX_GROUPS_MAX, OBJECTS_MAX_DEFAULT, Split, SplitPhase, Splits};

use crate::api::backup::{BACKUP_HOLDER, BackupInfo, BackupSeries, Backups, FinishedBackup};
use crate::api::delta::Delta;
use crate::api::index::{QuotaShare, SlotMove};
use crate::api::level::LevelStatus;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tenfour_placement::{ClusterMap, MapDelta, NodeState};
use tenfour_types::metrics::DiskMetrics;
use tenfour_types::shard_service::DiskStatus;
use tenfour_types::{
    BucketId, BucketName, ClusterId, ConfigVersion, DiskId, Epoch, LeaseId, Level, MetaGroupId,
    NodeId, PlacementGroupId, ShardIndex,
};

/// A change to group 0.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClusterCommand {
    /// Creates the cluster, with metadata groups 1 to `index_groups`, and distributes the key slots
    /// among them.
    Bootstrap {
        cluster: ClusterId,
        /// Number of metadata groups besides group 0; at least 1.
        index_groups: u16,
        /// The first user.
        root: Option<User>,
    },
    /// Registers a node and its disks; sent at every start. Adds or updates the node in the map as
    /// Up, except that an Out node stays Out until `SetNodeState`. Rejected entirely if it lists
    /// another node's disk. Poisoned disks stay poisoned, while the others are registered.
    RegisterNode {
        node: NodeId,
        /// Fabric endpoints of the node's shard service, in order of preference.
        endpoints: Vec<String>,
        rack: String,
        /// Disks and their weights (capacity in GiB, at least 1).
        disks: Vec<(DiskId, u32)>,
    },
    /// Records the failure detector's decision.
    SetNodeState { node: NodeId, state: NodeState },
    /// Takes a disk out of service permanently, after a failed flush or the loss of its directory.
    PoisonDisk { disk: DiskId },
    /// Creates the placement groups over the registered disks. Rejected if the groups already
    /// exist.
    BuildGroups {
        /// `None` selects the default for the size of the map.
        count: Option<u32>,
    },
    CreateBucket {
        name: BucketName,
        /// The owner's access key.
        owner: String,
        /// Milliseconds since the Unix epoch.
        created_ms: u64,
    },
    /// Starts deleting a bucket: after the fence, commits to this incarnation are rejected. The
    /// reply is [`ClusterSuccess::Closing`]. Closing a bucket that is already closing joins the
    /// current round.
    CloseBucket { bucket: BucketId },
    /// Finishes closing a bucket: removes it if every group found it empty, and otherwise reopens
    /// it.
    FinishCloseBucket {
        bucket: BucketId,
        /// The round of closing in which the groups were checked. Results from an earlier round are
        /// not accepted.
        round: u64,
        /// Whether every group found it empty after the fence.
        is_empty: bool,
    },
    /// Creates or updates the user with this access key. A new access key has at most
    /// `ACCESS_KEY_BYTES_MAX` bytes.
    PutUser { user: User },
    /// Removes a user. Its buckets remain, to be reassigned.
    RemoveUser { access_key: String },
    /// Grants a lease to a gateway, and ends the holder's earlier leases, so that a gateway that
    /// restarts after a crash leaves nothing held forever.
    GrantLease {
        /// The gateway's name, which must be unique and stable across restarts. With an empty name
        /// no earlier lease is ended, and the new one lasts until it is ended explicitly.
        holder: String,
    },
    /// Ends the lease of a gateway that has stopped or disappeared. After the fence, commits under
    /// it are rejected.
    EndLease { lease: LeaseId },
    /// Records that a metadata group has committed all fences up to `number` (internal: sent by the
    /// fence driver).
    FenceDone { group: MetaGroupId, number: u64 },
    /// Allocates the id of a disk that replaces a lost disk on the same node. The reply is
    /// [`ClusterSuccess::Disk`], and stays the same until the new disk is registered. The
    /// registration poisons the lost disk in the same epoch, so that its slots move only once.
    ReplaceDisk {
        node: NodeId,
        /// The lost disk, or a disk that the lost disk had itself replaced.
        disk: DiskId,
    },
    /// Records that repair has found every shard of these slots on the disk, so the slots' previous
    /// disks are no longer needed. Repair must have used a map whose fences all metadata groups had
    /// committed. Slots that have moved since are skipped.
    SlotsRepaired {
        disk: DiskId,
        /// Epoch of the map that repair used.
        epoch: Epoch,
        slots: Vec<(PlacementGroupId, ShardIndex)>,
    },
    /// Replaces the state mark, provided that the current one is `expected_mark`. The reply is
    /// [`ClusterSuccess::StateMark`], with the mark then in effect. A state that is restored over a
    /// newer one must get a new mark before nodes connect to it.
    SetStateMark {
        /// The expected current mark; `None` if there is none yet.
        expected_mark: Option<u128>,
        state_mark: StateMark,
    },
    /// Raises the cluster feature level, which enables that level's messages and formats. A lower
    /// level is ignored. This is the only command allowed before `Bootstrap`, so that a new cluster
    /// starts at its level.
    RaiseLevel { level: Level },
    /// Allocates a number for a metadata backup. The reply is [`ClusterSuccess::Backup`].
    StartBackup {
        /// The last allocated number that the caller knows:
        /// [`Backups::last_started`](super::Backups::last_started).
        last_known_number: u64,
    },
    /// Records that a backup is completely stored.
    FinishBackup { backup: BackupInfo },
    /// Requests that every node verify all its shards now. The reply is [`ClusterSuccess::Scrub`].
    Scrub,
    /// Admits nodes that registered after the placement groups were created, or cancels their
    /// drain, so that slots move to them. All are admitted in one epoch, so that slots move only
    /// once.
    AdmitNodes { nodes: Vec<NodeId> },
    /// Starts draining a node. It serves its shards until they have moved.
    DrainNode { node: NodeId },
    /// Replaces a node, slot by slot, with a node that has not been admitted yet. The old node is
    /// drained.
    ReplaceNode { from: NodeId, to: NodeId },
    /// Removes a node from the map permanently. Rejected while any slot needs it.
    RemoveNode { node: NodeId },
    /// Moves slots to other disks (internal: sent by the balancer). Rejected if the map has
    /// changed.
    MoveSlots {
        /// Epoch of the map from which the moves were planned.
        epoch: Epoch,
        moves: Vec<SlotMove>,
    },
    /// Makes all metadata groups reject commits with shards on a drained node, so that a scan after
    /// the reply finds every shard that the node will ever hold. Rejected while any slot needs the
    /// node; undone by `AdmitNodes`.
    CloseNode { node: NodeId },
    /// Sets the rate of slot moves that are not caused by data loss.
    SetRebalanceRate { rate: RebalanceRate },
    /// Like `CreateBucket`, with initial settings.
    CreateBucketWithSettings {
        name: BucketName,
        /// The owner's access key.
        owner: String,
        /// Milliseconds since the Unix epoch.
        created_ms: u64,
        settings: BucketSettings,
    },
    /// Changes one of a bucket's settings.
    ChangeBucket {
        bucket: BucketId,
        change: BucketChange,
    },
    /// Advances the cluster time, according to the clocks of most nodes (internal: sent by the
    /// leader). It never decreases.
    SetTime {
        /// Milliseconds since the Unix epoch.
        now_ms: u64,
    },
    /// Changes IAM users, groups, roles and policies.
    ChangeIdentities { change: IdentityChange },
    /// Distributes a bucket's quota among the metadata groups. Rejected if the quota has been
    /// changed or redistributed in the meantime. Before raising one group's share, the caller must
    /// ensure that the others have given up theirs.
    DistributeQuota {
        bucket: BucketId,
        quota: Quota,
        /// Revision of the distribution that this one is based on, as reported by the groups.
        revision: u64,
        /// A group that is not listed has no limit.
        shares: Vec<(MetaGroupId, QuotaShare)>,
    },
    /// Starts splitting a metadata group: its replicas copy it, and half of its keys then pass to a
    /// new group. The reply is [`ClusterSuccess::Group`].
    SplitGroup { group: MetaGroupId },
    /// Reports that a replica has, or has lost, an up-to-date copy of the group being split
    /// (internal: sent by the replica).
    GroupCopied {
        /// The new group.
        group: MetaGroupId,
        replica: u64,
        has_copy: bool,
    },
    /// Hands half of the keys to the new group (internal: sent by the leader). Does nothing unless
    /// all `voters` have their copies.
    DivideGroup {
        /// The new group.
        group: MetaGroupId,
        /// The voters of the group being split.
        voters: BTreeSet<u64>,
    },
    /// Records that both groups have removed the rows of the other's keys (internal: sent by the
    /// leader).
    SplitDone {
        /// The new group.
        group: MetaGroupId,
    },
    /// Cancels the current split, if the keys have not been divided yet.
    CancelSplit,
    /// Sets the object count above which groups are split automatically.
    SetSplitThreshold {
        /// 0 disables automatic splitting; `None` restores the default.
        objects: Option<u64>,
    },
    /// Like `StartBackup`, for a full backup, which may take hours while other backups complete.
    StartFullBackup { last_known_number: u64 },
    /// Like `FinishBackup`, for a full or incremental backup of a series.
    FinishSeriesBackup(FinishedBackup),
    /// Starts moving a metadata group between replicas: the new replica becomes a learner, and then
    /// replaces the old one as a voter. From the first move on, group 0 tracks which replicas host
    /// which group.
    MoveGroup {
        group: MetaGroupId,
        /// The source replica.
        from: u64,
        /// The destination replica, which must be a member of group 0.
        to: u64,
    },
    /// Records a metadata group's current voters, and ends the move that led to them (internal:
    /// sent by the leader).
    GroupLocated {
        group: MetaGroupId,
        replicas: BTreeSet<u64>,
        /// Index of the membership entry in the group's log.
        membership_index: u64,
    },
    /// Cancels the current move, unless the new replica is already a voter.
    CancelMove,
    /// Enables or disables automatic moves of metadata groups to replicas that host fewer groups.
    /// From then on, group 0 tracks which replicas host which group.
    SpreadGroups { is_enabled: bool },
    /// Sets the number of node losses that stripes are shortened to survive.
    SetNodeLosses { node_losses: u8 },
}

/// The reply to a [`ClusterCommand`].
pub type ClusterReply = Result<ClusterSuccess, ClusterRejection>;

/// The result of a successful command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClusterSuccess {
    Done,
    /// The map's epoch after the command.
    Epoch(Epoch),
    Bucket(Bucket),
    Lease(LeaseId),
    /// The bucket is closing, in this round.
    Closing {
        /// Must be passed to [`ClusterCommand::FinishCloseBucket`].
        round: u64,
    },
    /// The id for a replacement disk.
    Disk(DiskId),
    /// The current state mark.
    StateMark(StateMark),
    /// The number allocated to a backup.
    Backup(u64),
    /// The number of the scrub request, which is complete when every node's
    /// [`ScrubProgress::completed_request`] has reached it.
    Scrub(u64),
    /// The group that a split will create.
    Group(MetaGroupId),
}

/// Identifies a lineage of metadata states to the nodes. A service that was restored, or that lost
/// its state and was reinitialised, has a different mark. A node deletes shards only if the
/// metadata service presents the mark that the node knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StateMark {
    /// A random id.
    pub mark: u128,
    /// Set by an operator to make this state authoritative for all shards, including those written
    /// under another mark.
    pub adopts_all: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Bucket {
    /// Identifies this incarnation of the name.
    pub id: BucketId,
    pub name: BucketName,
    /// The access key of its owner.
    pub owner: String,
    /// Milliseconds since the Unix epoch.
    pub created_ms: u64,
    pub state: BucketState,
}

/// Whether a bucket accepts requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BucketState {
    Open,
    /// The bucket is being deleted.
    Closing,
}

/// A user with one access key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Identifies the user in requests.
    pub access_key: String,
    /// Stored as is, because SigV4 needs it.
    pub secret_key: String,
    pub display_name: String,
    /// Requests of a disabled user are rejected.
    pub enabled: bool,
    /// Root may do everything in every bucket.
    pub root: bool,
}

impl std::fmt::Debug for User {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("User")
            .field("access_key", &self.access_key)
            .field("enabled", &self.enabled)
            .field("root", &self.root)
            .finish_non_exhaustive()
    }
}

/// A linearizable read of group 0.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClusterQuery {
    /// Buckets, users and slots.
    Config,
    /// The map, if it is newer than `known_epoch`.
    Map {
        known_epoch: Epoch,
    },
    /// The cluster's identity and health.
    Status,
    /// Buckets, users and slots, if they are newer than `known_version`.
    ConfigSince {
        known_version: ConfigVersion,
    },
    StateMark,
    Level,
    /// The backups of the metadata.
    Backups,
    /// The rebalancing rate.
    Rebalancing,
    /// Whether a lease still exists. Its holder sends this every few seconds, and it also counts as
    /// a heartbeat.
    LeaseAlive {
        lease: LeaseId,
    },
    /// Queries the highest backup number that may predate the restore of this state.
    BackupsBeforeRestore,
    /// Whether a node was removed from the cluster.
    WasRemoved {
        node: NodeId,
    },
    /// The ids of removed nodes and disks, which are never reused.
    RemovedIds,
    /// The split in progress, and the threshold for automatic splits.
    Splits,
    /// The map's changes since `known_epoch`, or the whole map if that is too old.
    MapSince {
        known_epoch: Epoch,
    },
    /// The disks' usage, as last reported by their nodes.
    DiskStatuses,
    /// The changes to buckets, users and slots since `known_version`, or all of them if that is too
    /// old.
    ConfigChangesSince {
        known_version: ConfigVersion,
    },
    /// The backups of the metadata, and how they build on each other.
    BackupSeries,
    /// Queries the replicas that host each metadata group.
    Locations,
    /// Requests that the leader commit the cluster time now, ahead of its regular interval. The
    /// time still comes from the nodes' clocks.
    RefreshTime,
    /// A page of all entries of the config.
    ConfigPage {
        /// The last key of the previous page.
        after: Option<ConfigKey>,
    },
    /// The entries of the config that changed after a version.
    ConfigUpdates {
        /// The caller's version.
        known_version: ConfigVersion,
    },
    /// The version of the config and its slots.
    ConfigSlots,
}

/// The response to a [`ClusterQuery`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClusterResponse {
    /// For `Config`, and for `ConfigSince` if there is a newer version.
    Config(Arc<Config>),
    /// `None` if the caller's map is the newest.
    Map(Option<Arc<ClusterMap>>),
    Status(ClusterStatus),
    /// For `ConfigSince`: the caller's version is the newest.
    ConfigUpToDate,
    /// `None` if no mark has been set yet.
    StateMark(Option<StateMark>),
    Level(LevelStatus),
    Backups(Backups),
    Rebalancing(Rebalancing),
    LeaseAlive(bool),
    /// Backups up to this number may predate the restore; `None` if the state was never restored
    /// from a backup.
    BackupsBeforeRestore(Option<u64>),
    WasRemoved(bool),
    /// Both lists are sorted.
    RemovedIds {
        nodes: Vec<NodeId>,
        disks: Vec<DiskId>,
    },
    Splits(Splits),
    /// For `MapSince`: the deltas from the caller's map to the newest. `Map` is returned instead if
    /// there are none, or too many.
    MapChanges(Vec<Arc<MapDelta>>),
    DiskStatuses(Vec<DiskStatus>),
    /// For `ConfigChangesSince`: the deltas from the caller's encoded config to the newest.
    /// `ConfigUpToDate` is returned instead if there are none, and `Config` if there are too many.
    ConfigChanges(Vec<Arc<Delta>>),
    BackupSeries(BackupSeries),
    /// `None` if every replica hosts every group.
    Locations(Option<Locations>),
    /// For `RefreshTime`: the request was accepted, and the commit follows.
    TimeRequested,
    /// For `ConfigPage`, `ConfigUpdates` and `ConfigSlots`; `None` if the change log does not reach
    /// back to the caller's version.
    ConfigBatch(Option<ConfigBatch>),
    /// For `Config`, `ConfigSince` and `ConfigChangesSince`, from feature level
    /// [`CONFIG_ENTRIES`](tenfour_types::level::CONFIG_ENTRIES) on: the config may not fit into one
    /// response, so it must be fetched in pages.
    ConfigIsPaged,
}

/// The operator's limits on slot moves that are not caused by data loss.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RebalanceRate {
    /// Maximum number of slots moving at once. 0 starts no new moves; `None` derives the limit from
    /// the size of the placement table.
    pub slots: Option<u32>,
    /// Read rate limit per node. 0 means unlimited; `None` uses the node's configuration.
    pub bytes_per_second: Option<u64>,
}

/// The configured and the observed rebalancing rate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Rebalancing {
    /// The operator's limits.
    pub limits: RebalanceRate,
    /// Rate at which data has reached its new disks over the last minute, if known.
    pub bytes_per_second: Option<u64>,
}

/// The cluster's status, as seen by the leader of group 0.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClusterStatus {
    pub cluster: ClusterId,
    /// The newest map.
    pub map: Arc<ClusterMap>,
    /// Live leases, with their holders.
    pub leases: Vec<(LeaseId, String)>,
    /// Metadata groups that have not yet committed the newest fence.
    pub fences_pending: Vec<MetaGroupId>,
    /// Time since the leader last heard from each node.
    pub silent_ms: BTreeMap<NodeId, u64>,
    /// Nodes that are up but overdue: they may be slow, or about to be marked down.
    pub suspected_nodes: Vec<NodeId>,
    /// The last reported progress of each node that is repairing.
    pub repair: BTreeMap<NodeId, RepairProgress>,
    /// Each node's last reported garbage collection progress.
    pub gc: BTreeMap<NodeId, GcProgress>,
    /// Each node's last reported scrub progress.
    pub scrub: BTreeMap<NodeId, ScrubProgress>,
    /// Time since the leader last heard from each lease's holder, or since it became leader.
    pub holders_silent_ms: BTreeMap<LeaseId, u64>,
    /// Each node's last reported disk status.
    pub disks: BTreeMap<NodeId, Vec<DiskStatus>>,
    /// The disks that each node last reported as offline.
    pub offline_disks: BTreeMap<NodeId, Vec<OfflineDisk>>,
    /// Each node's last reported disk latencies.
    pub disk_metrics: BTreeMap<NodeId, Vec<DiskMetrics>>,
    /// The silence after which the leader takes a node out; 0 means never. `None` from leaders of
    /// earlier releases.
    pub node_out_after_ms: Option<u64>,
}

impl ClusterStatus {
    /// Returns the gateways' leases and names.
    pub fn gateways(&self) -> impl Iterator<Item = (LeaseId, &str)> {
        let leases = self
            .leases
            .iter()
            .map(|(lease, holder)| (*lease, holder.as_str()));
        leases.filter(|(_, holder)| *holder != BACKUP_HOLDER)
    }

    /// Returns the lease that keeps the newest backup's data readable.
    pub fn backup_lease(&self) -> Option<LeaseId> {
        self.leases
            .iter()
            .find(|(_, holder)| holder == BACKUP_HOLDER)
            .map(|(lease, _)| *lease)
    }
}

/// Sent by a node to the leader of group 0 every `NODE_HEARTBEAT_MS`. Heartbeats are not Raft
/// entries; only changes of state are.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Heartbeat {
    pub node: NodeId,
    /// Epoch of the node's map.
    pub epoch: Epoch,
    /// Disks that the node has taken out of service.
    pub poisoned_disks: Vec<DiskId>,
    pub repair: RepairProgress,
    pub gc: GcProgress,
    pub scrub: ScrubProgress,
    /// Set while some of the node's disks are still opening. Leaders of earlier versions ignore
    /// this, and mark the node as up.
    pub is_opening: bool,
    pub disks: Vec<DiskStatus>,
    /// Disks that the node is not serving. Not sent by earlier versions.
    pub offline_disks: Vec<OfflineDisk>,
    /// The node's clock, in milliseconds since the Unix epoch; 0 from earlier versions.
    pub clock_ms: u64,
    /// Disk latencies. Not sent by earlier versions.
    pub metrics: Vec<DiskMetrics>,
}

/// The leader's response to a [`Heartbeat`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HeartbeatResponse {
    /// Epoch of the leader's map.
    pub epoch: Epoch,
    /// Number of the latest [`ClusterCommand::Scrub`] request; 0 if there was none.
    pub latest_scrub_request: u64,
}
