//! Commands and queries of metadata group 0. The metadata is partitioned among several Raft groups.
//! Group 0 holds the cluster map, buckets, users and leases. The other groups hold objects.
//!
//! The *config* is the set of buckets and users that requests are authorized against. Each change
//! to it increments the [`ConfigVersion`]. Group 0 forwards the change to every other group as a
//! *fence*, which is a numbered entry in that group's own Raft log. The change is acknowledged only
//! after all groups have committed the fence.
//!
//! Every response from a metadata group carries that group's config version, which the gateway
//! compares with its cached version. The gateway thus notices every change that was acknowledged
//! before its request started. It does not need to query group 0 for that.

#![allow(clippy::large_enum_variant)] // Responses are short-lived and never stored, so their size does not matter.

mod config;
mod hosts;
mod identities;
mod locations;
mod quota;
mod rejection;
mod settings;
mod splitting;

pub use crate::api::progress::{GcProgress, OfflineDisk, RepairProgress, ScrubProgress};
pub use config::{Config, ConfigBatch, ConfigEntry, ConfigKey};
pub use hosts::{HostIdentity, HostReports};
pub use identities::{IAM_DOCUMENT_BYTES_MAX, Identities, IdentityChange};
pub use locations::{GroupLocation, GroupLocations, GroupMove};
pub use quota::Quota;
pub use rejection::ClusterRejection;
pub use settings::{
    BucketChange, BucketSettings, DefaultRetention, LEGACY_BUCKET_SETTINGS_BYTES_MAX, ObjectLock,
};
pub use splitting::{
    METADATA_GROUPS_MAX, SPLIT_THRESHOLD_OBJECTS_DEFAULT, Split, SplitHistory, SplitPhase,
    SplitStatus,
};

use super::claims::{ClaimStatus, ClaimsReport, NodeClaim, UnverifiedDisk};
use super::endpoints::GatewayEndpoints;
use super::handles::HandleUsage;
use crate::api::backup::{
    BACKUP_LEASE_HOLDER, BackupAudit, BackupCatalog, BackupInfo, BackupSeries, FinishedBackup,
};
use crate::api::delta::Delta;
use crate::api::index::{QuotaShare, SlotMove};
use crate::api::jobs::{JobChange, JobReports, JobSettings, JobsStatus};
use crate::api::level::LevelStatus;
use crate::api::links::{LinkReport, LinkStatus, Reporter};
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
    /// Creates the cluster, with metadata groups 1 to `metadata_group_count`. The key slots are
    /// distributed among those groups.
    Bootstrap {
        cluster: ClusterId,
        /// Number of metadata groups besides group 0; at least 1.
        metadata_group_count: u16,
        /// The root user to create, if any.
        root_user: Option<User>,
    },
    /// Registers a node and its disks. A node sends this at every startup.
    ///
    /// Adds the node to the cluster map, or updates its entry, and marks it `Up`. However, a node
    /// that is `Out` stays `Out` until `SetNodeState` changes that. Disks that `PoisonDisk` took
    /// out of service stay out of service. The whole command is rejected if it lists another node's
    /// disk.
    RegisterNode {
        node: NodeId,
        /// Network endpoints of the node's shard service, in order of preference.
        endpoints: Vec<String>,
        rack: String,
        /// Disks and their weights (capacity in GiB, at least 1).
        disks: Vec<(DiskId, u32)>,
    },
    /// Sets a node's state, usually as decided by the failure detector.
    SetNodeState {
        node: NodeId,
        state: NodeState,
    },
    /// Takes a disk out of service, after a failed flush or the loss of its directory. Only
    /// `ReturnDisks` undoes this.
    PoisonDisk {
        disk: DiskId,
    },
    /// Creates the placement groups and assigns their slots to the registered disks. Rejected if
    /// placement groups already exist.
    BuildPlacementGroups {
        /// Number of placement groups. `None` selects a default based on the size of the cluster.
        count: Option<u32>,
    },
    CreateBucket {
        name: BucketName,
        owner_access_key: String,
        /// Milliseconds since the Unix epoch.
        created_ms: u64,
    },
    /// Starts deleting a bucket. Once a metadata group has committed the resulting fence, it
    /// rejects commits to this bucket id.
    ///
    /// The reply is [`ClusterSuccess::Closing`], which carries the number of this deletion attempt.
    /// If a deletion is already in progress, the reply carries the number of that attempt.
    CloseBucket {
        bucket: BucketId,
    },
    /// Finishes a bucket deletion. The bucket is removed if every metadata group found it empty.
    /// Otherwise it is reopened.
    FinishCloseBucket {
        bucket: BucketId,
        /// The deletion attempt during which the metadata groups were checked. Results from an
        /// earlier attempt are rejected.
        deletion_attempt: u64,
        /// Whether every metadata group found the bucket empty after committing the fence.
        is_empty: bool,
    },
    /// Creates or updates the user with this access key. A new access key has at most
    /// `ACCESS_KEY_BYTES_MAX` bytes.
    PutUser {
        user: User,
    },
    /// Removes a user. The user's buckets are kept, and can be reassigned to another owner.
    RemoveUser {
        access_key: String,
    },
    /// Grants a lease to a gateway. A lease prevents the deletion of stripes that its holder is
    /// reading, or has written but not yet committed.
    ///
    /// The command also ends the gateway's earlier leases. If the gateway crashed, that releases
    /// the stripes which those leases still protect.
    GrantLease {
        /// The gateway's name, which must be unique and stable across restarts. If the name is
        /// empty, no earlier lease is ended, and the new one lasts until it is ended explicitly.
        holder: String,
    },
    /// Ends the lease of a gateway that has stopped or disappeared. Once a metadata group has
    /// committed the resulting fence, it rejects commits under that lease.
    EndLease {
        lease: LeaseId,
    },
    /// Records that a metadata group has committed all fences up to `number`. Sent internally by
    /// the leader of group 0, which delivers the fences.
    FenceDone {
        group: MetaGroupId,
        fence_number: u64,
    },
    /// Allocates the id for a disk that replaces a lost disk on the same node. The reply is
    /// [`ClusterSuccess::Disk`]. Repeating the command returns the same id until the new disk is
    /// registered.
    ///
    /// Registering the new disk also poisons the lost disk. Both changes take effect in one map
    /// epoch, so that the lost disk's placement group slots move only once.
    ReplaceDisk {
        node: NodeId,
        /// The id of the lost disk. If that disk was itself a replacement, the id of any earlier
        /// disk in the chain of replacements also works.
        disk: DiskId,
    },
    /// Records that repair has stored every shard of these placement group slots on `disk`. The
    /// slots' previous disks are then no longer needed.
    ///
    /// Before sending this, repair must ensure that every metadata group has committed the fence
    /// for map `epoch`. Slots that have moved since that epoch are skipped.
    SlotsRepaired {
        disk: DiskId,
        /// Epoch of the map that repair used.
        epoch: Epoch,
        slots: Vec<(PlacementGroupId, ShardIndex)>,
    },
    /// Sets the [`StateMark`], if the current mark's id is `expected_mark_id`. Nodes use the mark
    /// to detect that the metadata was replaced. The reply is [`ClusterSuccess::StateMark`], with
    /// the mark that is in effect afterwards.
    ///
    /// After a restore from an older backup, the mark must be replaced before nodes connect.
    SetStateMark {
        /// Id of the expected current mark; `None` if no mark is expected to exist yet.
        expected_mark_id: Option<u128>,
        state_mark: StateMark,
    },
    /// Raises the cluster feature level, which enables that level's messages and formats. A level
    /// below the current one is ignored. This is the only command allowed before `Bootstrap`. It is
    /// allowed so that a new cluster can start at the intended level.
    RaiseLevel {
        level: Level,
    },
    /// Allocates a number for a metadata backup. The reply is [`ClusterSuccess::BackupNumber`].
    StartBackup {
        /// The value of [`BackupCatalog::last_started_number`] that the caller last read. The
        /// command is rejected if that value is out of date, so only one of several concurrent
        /// callers succeeds.
        last_known_number: u64,
    },
    /// Records that a backup is completely stored.
    FinishBackup {
        backup: BackupInfo,
    },
    /// Requests that every node verify all its shards now. The reply is
    /// [`ClusterSuccess::ScrubRequestNumber`].
    Scrub,
    /// Makes nodes eligible to receive placement group slots. A node needs this if it registered
    /// after the placement groups were created. For a draining node, this cancels the drain.
    ///
    /// All the nodes are admitted in one map epoch, so that slots move only once.
    AdmitNodes {
        nodes: Vec<NodeId>,
    },
    /// Starts moving all placement group slots off a node. The node keeps serving its shards until
    /// they have moved.
    DrainNode {
        node: NodeId,
    },
    /// Drains `old_node` by moving its placement group slots to `new_node`, which must not have
    /// been admitted yet.
    ReplaceNode {
        old_node: NodeId,
        new_node: NodeId,
    },
    /// Removes a node from the map permanently. Rejected while any placement group slot is on the
    /// node or still moving off it.
    RemoveNode {
        node: NodeId,
    },
    /// Moves placement group slots to other disks. Rejected if the map has changed since `epoch`.
    /// Sent internally by the balancer.
    MoveSlots {
        /// Epoch of the map from which the moves were planned.
        epoch: Epoch,
        moves: Vec<SlotMove>,
    },
    /// Makes all metadata groups reject commits that place shards on a drained node. After the
    /// reply, a scan of all stripes therefore finds every shard that the node will ever hold.
    ///
    /// Rejected while any placement group slot is on the node or still moving off it. `AdmitNodes`
    /// undoes this command.
    CloseNodeToWrites {
        node: NodeId,
    },
    /// Limits the rate of rebalancing. Rebalancing means all moves of placement group slots that
    /// are not caused by data loss.
    SetRebalanceRate {
        rate: RebalanceRate,
    },
    /// Like `CreateBucket`, with initial settings.
    CreateBucketWithSettings {
        name: BucketName,
        owner_access_key: String,
        /// Milliseconds since the Unix epoch.
        created_ms: u64,
        settings: BucketSettings,
    },
    /// Changes one of a bucket's settings.
    ChangeBucket {
        bucket: BucketId,
        change: BucketChange,
    },
    /// Advances the cluster time, which never decreases. Sent internally by the leader, which
    /// derives the time from the clocks of a majority of nodes.
    SetTime {
        /// Milliseconds since the Unix epoch.
        now_ms: u64,
    },
    /// Changes IAM users, groups, roles and policies.
    ChangeIdentities {
        change: IdentityChange,
    },
    /// Divides a bucket's quota into shares, one for each metadata group. Rejected if the quota or
    /// its shares have changed since the caller read them. Before raising one group's share, the
    /// caller must ensure that the other groups' shares have been lowered by the same amount.
    DistributeQuota {
        bucket: BucketId,
        expected_quota: Quota,
        /// Revision of the current shares, as the metadata groups reported it. The caller computed
        /// the new shares from that revision.
        expected_revision: u64,
        /// Each metadata group's share. A group that is not listed has no limit.
        shares: Vec<(MetaGroupId, QuotaShare)>,
    },
    /// Starts splitting a metadata group (the parent). Each of its replicas first makes a local
    /// copy of the parent's state. `TransferKeysToChild` then moves half of the keys to a new group
    /// (the child). The reply is [`ClusterSuccess::ChildGroup`].
    SplitGroup {
        group: MetaGroupId,
    },
    /// Reports whether a replica has an up-to-date copy of the group being split. Sent internally
    /// by that replica.
    ReportSplitCopy {
        /// The child group that the split creates.
        child_group: MetaGroupId,
        replica_id: u64,
        has_copy: bool,
    },
    /// Transfers half of the parent group's keys to the child group. Does nothing unless every
    /// replica in `voters` has an up-to-date copy of the parent. Sent internally by the leader.
    TransferKeysToChild {
        /// The child group that the split creates.
        child_group: MetaGroupId,
        /// The voters of the group being split.
        voters: BTreeSet<u64>,
    },
    /// Finishes a split, once the parent and the child have each deleted the rows that now belong
    /// to the other. Sent internally by the leader.
    SplitDone {
        /// The child group that the split creates.
        child_group: MetaGroupId,
    },
    /// Cancels the current split, unless keys have already been transferred to the child.
    CancelSplit,
    /// Sets the object count above which groups are split automatically.
    SetSplitThreshold {
        /// 0 disables automatic splitting; `None` restores the default.
        max_objects: Option<u64>,
    },
    /// Like `StartBackup`, but for a full backup. A full backup may take hours, and incremental
    /// backups can complete in the meantime.
    StartFullBackup {
        last_known_number: u64,
    },
    /// Used instead of `FinishBackup` from feature level 3 on. Unlike that command, it
    /// distinguishes full and incremental backups.
    FinishSeriesBackup(FinishedBackup),
    /// Starts moving a metadata group between replicas. The destination replica becomes a learner,
    /// and then replaces the source replica as a voter. From the first move on, group 0 tracks
    /// which replicas host which group.
    MoveGroup {
        group: MetaGroupId,
        source_replica: u64,
        /// The destination replica, which must be a member of group 0.
        destination_replica: u64,
    },
    /// Records a metadata group's current voters. If they show that the current `MoveGroup` has
    /// reached its goal, this also ends that move. Sent internally by the leader.
    GroupLocated {
        group: MetaGroupId,
        voters: BTreeSet<u64>,
        /// Index of the membership entry in the group's log.
        membership_index: u64,
    },
    /// Cancels the current `MoveGroup`, unless the destination replica is already a voter.
    CancelGroupMove,
    /// Enables or disables automatic moves of metadata groups to replicas that host fewer groups.
    /// After this command, group 0 tracks which replicas host which group.
    SetAutoSpread {
        is_enabled: bool,
    },
    /// Sets the number of node losses that stripes must survive. Small clusters achieve this by
    /// using stripes with fewer data shards.
    SetToleratedNodeLosses {
        node_losses: u8,
    },
    /// Returns poisoned disks of a node to service, with the shards that they still hold. The caller
    /// must ensure that the node has opened them again.
    ReturnDisks {
        node: NodeId,
        disks: Vec<DiskId>,
    },
    ChangeJobs {
        change: JobChange,
    },
    /// Sets a cache bucket's expiry, or with `None` makes the bucket an ordinary one.
    SetCache {
        bucket: BucketId,
        expire_after_s: Option<std::num::NonZeroU32>,
        /// Needed to turn an ordinary bucket into a cache or back: the `CloseBucket` attempt during
        /// which all groups found it empty. The bucket is then reopened under a new id.
        deletion_attempt: Option<u64>,
    },
    /// Takes, renews or releases the right to serve a node, and records its disks' progress.
    /// Rejected unless the claim is newer than the stored one, or a retransmission of it.
    ClaimNode {
        node: NodeId,
        claim: NodeClaim,
    },
    /// Records which metadata backups can be restored. Sent by the node that repairs them.
    RecordBackupAudit(BackupAudit),
    /// Records the host that a node runs on. A new node sends this before it registers.
    SetNodeHost {
        node: NodeId,
        host: HostIdentity,
    },
    /// Makes hosts the failure domains of a cluster whose stripes were spread over nodes, if it has
    /// enough hosts. Sent internally by the leader, once the stored data fits.
    SpreadOverHosts,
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
    /// The bucket is being deleted.
    Closing {
        /// Must be passed to [`ClusterCommand::FinishCloseBucket`].
        deletion_attempt: u64,
    },
    /// The id for a replacement disk.
    Disk(DiskId),
    /// The current state mark.
    StateMark(StateMark),
    /// The number allocated to a backup.
    BackupNumber(u64),
    /// The number of the scrub request. The scrub is complete when every node's
    /// [`ScrubProgress::completed_request`] has reached this number.
    ScrubRequestNumber(u64),
    /// The group that a split will create.
    ChildGroup(MetaGroupId),
}

/// An id by which nodes detect that the metadata was replaced.
///
/// The mark changes when the metadata service is restored, or is reinitialised after losing its
/// state. Each node records the mark. It deletes shards only while the service still has that same
/// mark.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StateMark {
    /// A random id.
    pub id: u128,
    /// Set by an operator to declare that this metadata is authoritative for all shards, including
    /// those written under another mark. Nodes then accept this mark, and may delete any shard that
    /// the metadata does not reference.
    pub adopts_all_shards: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Bucket {
    /// Unique id. A bucket that is recreated under the same name gets a new id.
    pub id: BucketId,
    pub name: BucketName,
    /// The access key of the bucket's owner.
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
    /// Stored in plain text, because SigV4 verification needs the secret itself.
    pub secret_key: String,
    pub display_name: String,
    /// Requests of a disabled user are rejected.
    pub enabled: bool,
    /// Whether this is a root user, who has all permissions on all buckets.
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
    /// The config: buckets, users and the assignment of key slots to metadata groups.
    Config,
    /// The map, if it is newer than `known_epoch`.
    Map {
        known_epoch: Epoch,
    },
    /// The cluster's identity and health.
    Status,
    /// The config, if it is newer than `known_version`.
    ConfigSince {
        known_version: ConfigVersion,
    },
    StateMark,
    Level,
    /// The backups of the metadata.
    Backups,
    /// The configured limits on rebalancing, and its observed rate.
    Rebalancing,
    /// Whether a lease still exists. The lease's holder sends this query every few seconds, which
    /// also counts as the holder's heartbeat.
    LeaseAlive {
        lease: LeaseId,
    },
    /// The highest backup number that may have been allocated before the most recent restore of the
    /// metadata.
    BackupsBeforeRestore,
    /// Whether a node was removed from the cluster.
    WasRemoved {
        node: NodeId,
    },
    /// The ids of removed nodes and disks, which are never reused.
    RemovedIds,
    /// The split in progress, and the threshold for automatic splits.
    Splits,
    /// The map's changes since `known_epoch`, or the whole map if that epoch is too old.
    MapSince {
        known_epoch: Epoch,
    },
    /// The disks' usage, as last reported by their nodes.
    DiskStatuses,
    /// The config's changes since `known_version`, or the whole config if that version is too old.
    ConfigChangesSince {
        known_version: ConfigVersion,
    },
    /// The metadata backups, including which full backups the incremental ones build on.
    BackupSeries,
    /// The replicas that host each metadata group.
    Locations,
    /// Requests that the leader commit the cluster time now, ahead of its regular interval. The
    /// time still comes from the nodes' clocks.
    RefreshTime,
    /// One page of the full config.
    ConfigPage {
        /// The last key of the previous page.
        after: Option<ConfigKey>,
    },
    /// The entries of the config that changed after a version.
    ConfigUpdates {
        /// The caller's version.
        known_version: ConfigVersion,
    },
    /// The config's version, and the assignment of key slots to metadata groups.
    ConfigKeySlots,
    /// Reports how many objects a gateway's clients hold open for reading. An open object is called
    /// a *handle*. Unlike the other queries, this one reads nothing. The leader keeps the report in
    /// memory and includes it in `Status`.
    ReportHandles {
        gateway: String,
        usage: HandleUsage,
    },
    /// Reports a process's broken links and its clock. Like `ReportHandles`, this reads nothing.
    ReportLinks {
        reporter: Reporter,
        report: LinkReport,
    },
    /// Reports on a process's background jobs, and reads their settings.
    ReportJobs {
        reporter: Reporter,
        reports: JobReports,
    },
    /// Like `ReportHandles`, this reads nothing.
    ReportEndpoints {
        gateway: String,
        endpoints: GatewayEndpoints,
    },
    /// The recent `ReportEndpoints`, by gateway name.
    Endpoints,
    NodeClaim {
        node: NodeId,
    },
    /// Whether a node need not send [`ClusterCommand::SetNodeHost`].
    IsHostRecorded {
        node: NodeId,
        host: HostIdentity,
    },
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
    Backups(BackupCatalog),
    Rebalancing(RebalanceStatus),
    LeaseAlive(bool),
    /// Backups up to this number may predate the last restore; `None` if the metadata was never
    /// restored from a backup.
    BackupsBeforeRestore(Option<u64>),
    WasRemoved(bool),
    /// Both lists are sorted.
    RemovedIds {
        nodes: Vec<NodeId>,
        disks: Vec<DiskId>,
    },
    Splits(SplitStatus),
    /// For `MapSince`: the deltas from the caller's map to the newest map. `Map` is returned
    /// instead if there are no deltas, or too many.
    MapChanges(Vec<Arc<MapDelta>>),
    DiskStatuses(Vec<DiskStatus>),
    /// For `ConfigChangesSince`: binary deltas from the caller's serialized config to the newest.
    /// `ConfigUpToDate` is returned instead if there are no deltas, and `Config` if there are too
    /// many.
    ConfigChanges(Vec<Arc<Delta>>),
    BackupSeries(BackupSeries),
    /// `None` if every replica hosts every group.
    Locations(Option<GroupLocations>),
    /// For `RefreshTime`: the request was accepted, and the leader will commit the time shortly.
    TimeRequested,
    /// For `ConfigPage`, `ConfigUpdates` and `ConfigKeySlots`. `None` if the caller's version is so
    /// old that group 0 no longer knows which entries have changed since.
    ConfigBatch(Option<ConfigBatch>),
    /// Tells the caller to fetch the config in pages, because it may not fit into one response.
    /// Returned for `Config`, `ConfigSince` and `ConfigChangesSince` from feature level
    /// [`CONFIG_ENTRIES_LEVEL`](tenfour_types::level::CONFIG_ENTRIES_LEVEL) on.
    ConfigIsPaged,
    HandlesReported,
    LinksReported {
        /// How far the reporter's clock is ahead of the cluster's. `None` unless a majority of at
        /// least three nodes agrees on the time.
        clock_offset_ms: Option<i64>,
    },
    JobSettings(JobSettings),
    EndpointsReported,
    Endpoints(BTreeMap<String, GatewayEndpoints>),
    NodeClaim(ClaimStatus),
    IsHostRecorded(bool),
}

/// The operator's limits on placement group slot moves that are not caused by data loss.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RebalanceRate {
    /// Maximum number of slots moving at once. With 0, no new moves start. With `None`, the limit
    /// depends on the number of placement groups.
    pub max_moving_slots: Option<u32>,
    /// Read rate limit per node. 0 means unlimited; `None` uses the node's configuration.
    pub max_bytes_per_second: Option<u64>,
}

/// The configured and the observed rebalancing rate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RebalanceStatus {
    /// The operator's limits.
    pub limits: RebalanceRate,
    /// Average rate at which moved data was written to its new disks over the last minute, if
    /// known.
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
    pub node_silence_ms: BTreeMap<NodeId, u64>,
    /// Nodes that are up but whose heartbeat is overdue. They may be slow, or about to be marked
    /// down.
    pub suspected_nodes: Vec<NodeId>,
    /// The last reported progress of each node that is repairing.
    pub repair: BTreeMap<NodeId, RepairProgress>,
    /// Each node's last reported garbage collection progress.
    pub gc: BTreeMap<NodeId, GcProgress>,
    /// Each node's last reported scrub progress.
    pub scrub: BTreeMap<NodeId, ScrubProgress>,
    /// Time since each lease holder's last heartbeat. If a holder has sent no heartbeat to this
    /// leader, the time counts from the leader's election.
    pub holder_silence_ms: BTreeMap<LeaseId, u64>,
    /// Each node's last reported disk status.
    pub disks: BTreeMap<NodeId, Vec<DiskStatus>>,
    /// The disks that each node last reported as offline.
    pub offline_disks: BTreeMap<NodeId, Vec<OfflineDisk>>,
    /// Each node's last reported disk latencies.
    pub disk_metrics: BTreeMap<NodeId, Vec<DiskMetrics>>,
    /// A node that sends no heartbeat for this long is marked `Out`; 0 means never. `None` if the
    /// leader runs an older release.
    pub node_out_after_ms: Option<u64>,
    /// Open object handles and their limits, by gateway name. Lists only gateways whose clients
    /// hold objects open.
    pub handles: BTreeMap<String, HandleUsage>,
    /// Empty below feature level 5.
    pub links: LinkStatus,
    /// Empty below feature level 5.
    pub jobs: JobsStatus,
    pub activity: super::activity::RecentActivity,
    pub claims: ClaimsReport,
    /// Empty below feature level 6.
    pub hosts: HostReports,
}

impl ClusterStatus {
    /// Returns the leases that gateways hold, with each gateway's name.
    pub fn gateway_leases(&self) -> impl Iterator<Item = (LeaseId, &str)> {
        let leases = self
            .leases
            .iter()
            .map(|(lease, holder)| (*lease, holder.as_str()));
        leases.filter(|(_, holder)| *holder != BACKUP_LEASE_HOLDER)
    }

    /// Returns the lease that protects the object data referenced by the newest metadata backup.
    pub fn backup_lease(&self) -> Option<LeaseId> {
        self.leases
            .iter()
            .find(|(_, holder)| holder == BACKUP_LEASE_HOLDER)
            .map(|(lease, _)| *lease)
    }
}

/// Sent by a node to the leader of group 0 every `NODE_HEARTBEAT_MS`. Heartbeats are not written to
/// the Raft log. The leader logs only the changes of a node's state that they cause.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Heartbeat {
    pub node: NodeId,
    /// Epoch of the node's map.
    pub epoch: Epoch,
    /// Disks that the node has taken out of service since it started.
    pub poisoned_disks: Vec<DiskId>,
    pub repair: RepairProgress,
    pub gc: GcProgress,
    pub scrub: ScrubProgress,
    /// Set while some of the node's disks are still opening. A leader running an older release
    /// ignores this field, and marks the node as up.
    pub is_opening: bool,
    pub disks: Vec<DiskStatus>,
    /// Disks that the node is not serving. Not sent by older releases.
    pub offline_disks: Vec<OfflineDisk>,
    /// The node's clock, in milliseconds since the Unix epoch. 0 if the node runs an older release.
    pub clock_ms: u64,
    /// Disk latencies. Not sent by older releases.
    pub disk_metrics: Vec<DiskMetrics>,
    /// The serial number of the sender's [`NodeClaim`]; 0 if it has none.
    pub claim_serial: u64,
    /// Set by a process that does not serve, because another one holds the node's claim.
    pub is_rejected_copy: bool,
    pub unverified_disks: Vec<UnverifiedDisk>,
}

/// The leader's response to a [`Heartbeat`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HeartbeatResponse {
    /// Epoch of the leader's map.
    pub epoch: Epoch,
    /// Number of the latest [`ClusterCommand::Scrub`] request; 0 if there was none.
    pub latest_scrub_request: u64,
    /// The heartbeat was ignored, because the node has a newer claim than the sender's.
    pub is_claim_stale: bool,
    /// Another process has served the node at the same time, so the disks need a check.
    pub had_rival: bool,
}
