//! Group 0: the cluster map, buckets, users and leases.
//!
//! A change that requests are checked against (a bucket, a user) raises the [`ConfigVersion`] and is answered only after every
//! index group has committed the fence with it; so a gateway that compares the version in an index group's answer with its
//! own notices every change that was acknowledged before its request began, without asking group 0.

#![allow(clippy::large_enum_variant)] // An answer lives from its decoder to whoever asked, and is never kept.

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
use tenfour_types::shard_service::TargetStatus;
use tenfour_types::{
    BucketId, BucketName, ClusterId, ConfigVersion, Epoch, GroupId, LeaseId, Level, MetaGroupId, NodeId,
    ShardIndex, TargetId,
};

/// A change to group 0.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClusterCommand {
    /// The first command of a cluster: who it is. Its index groups are 1 to `index_groups`, and its slots are dealt to them.
    Bootstrap {
        /// The new cluster.
        cluster: ClusterId,
        /// How many index groups it has, at least 1.
        index_groups: u16,
        /// Its first user.
        root: Option<User>,
    },
    /// A node says that it is there, with its targets; repeated at every start. Puts it into the map, or updates it, as Up
    /// (a node that is Out stays so, until `SetNodeState`). Refused as a whole when it lists another node's target; a target
    /// of its own that was poisoned stays poisoned, and the others are registered.
    RegisterNode {
        /// The node.
        node: NodeId,
        /// Where its shard service listens: fabric endpoints in order of preference.
        endpoints: Vec<String>,
        /// Its rack.
        rack: String,
        /// Its targets and their weights (capacity in GiB, at least 1).
        targets: Vec<(TargetId, u32)>,
    },
    /// The failure detector's verdict.
    SetNodeState {
        /// The node.
        node: NodeId,
        /// Up, Down or Out.
        state: NodeState,
    },
    /// A target failed a flush or lost its folder: it is out of service for ever.
    PoisonTarget {
        /// The target.
        target: TargetId,
    },
    /// Lays the placement groups over the targets that are registered; refused when they exist already.
    BuildGroups {
        /// How many; `None` for the default of the map's size.
        count: Option<u32>,
    },
    /// A new bucket of a user.
    CreateBucket {
        /// Its name.
        name: BucketName,
        /// Its owner: a user's access key.
        owner: String,
        /// For listings, milliseconds since 1970.
        created_ms: u64,
    },
    /// Begins to remove a bucket: from the fence on, commits into this incarnation are refused. The reply is
    /// [`ClusterDone::Closing`]; whoever closes a bucket that is closing already joins that round.
    CloseBucket {
        /// The incarnation.
        bucket: BucketId,
    },
    /// Ends it: removed when it was found empty in every group, else opened again.
    FinishCloseBucket {
        /// The incarnation.
        bucket: BucketId,
        /// The round of closing in which the groups were asked: what was found in an earlier round decides nothing.
        round: u64,
        /// Whether every group found it empty after the fence.
        empty: bool,
    },
    /// Creates a user, or changes the one of that access key. A new access key has at most `ACCESS_KEY_BYTES_MAX` bytes.
    PutUser {
        /// The user.
        user: User,
    },
    /// Removes a user; its buckets stay, to be given to another.
    RemoveUser {
        /// Whose access key.
        access_key: String,
    },
    /// A gateway wants a lease. Earlier leases of the same holder end with it, so that a gateway which was killed and comes
    /// back under its name leaves nothing behind that is held for ever.
    GrantLease {
        /// The gateway's name, the same after every restart, and no other gateway's. An empty one takes nothing over: such a
        /// lease lives until it is ended.
        holder: String,
    },
    /// A lease is over (its gateway ended, or is gone): from the fence on, commits under it are refused.
    EndLease {
        /// The lease.
        lease: LeaseId,
    },
    /// An index group has committed all fences up to this one (internal: sent by the fence driver).
    FenceDone {
        /// The group.
        group: MetaGroupId,
        /// The fence's number.
        number: u64,
    },
    /// A target was lost with its folder, and another one takes its place on the same node: which id that one has. The reply is
    /// [`ClusterDone::Target`], and stays the same until that target was registered. With its registration the lost one is
    /// poisoned, in one epoch, so that its slots move once.
    ReplaceTarget {
        /// The node.
        node: NodeId,
        /// Its lost target, or one that this one took the place of.
        target: TargetId,
    },
    /// Repair has found every shard of these slots on the target, by a map whose fences every index group had committed: what
    /// held them before is needed no more. A slot that has moved since is left as it is.
    SlotsRepaired {
        /// The target.
        target: TargetId,
        /// The map's epoch.
        epoch: Epoch,
        /// Its slots.
        slots: Vec<(GroupId, ShardIndex)>,
    },
    /// Gives this state of the metadata service a mark, in the place of another one: it changes nothing when that is not the one that is
    /// there. The reply is [`ClusterDone::StateMark`], with the mark that is there then. Whoever puts an older state in the place of a
    /// newer one has to give it a new mark before nodes speak to it.
    SetStateMark {
        /// The mark that is replaced; `None` when there is none yet.
        replaces: Option<u128>,
        /// The new one.
        state_mark: StateMark,
    },
    /// Everybody speaks this level: what it brought may be sent and stored from now on. A lower one changes nothing. The only command that
    /// may come before `Bootstrap`, so that a new cluster has its level from the beginning.
    RaiseLevel {
        /// The level.
        level: Level,
    },
    /// Somebody wants to take a backup of the metadata, and knows the number that was given out last; the reply is
    /// [`ClusterDone::Backup`].
    BeginBackup {
        /// That number: [`Backups::last_started`](super::Backups::last_started).
        after: u64,
    },
    /// The backup is whole on the disks.
    FinishBackup {
        /// Which.
        backup: BackupInfo,
    },
    /// Every node reads and verifies all its shards, beginning now. The reply is [`ClusterDone::Scrub`].
    Scrub,
    /// Lets nodes in that have registered since the placement groups were laid, or ends their drain: slots move to them. All of
    /// them in one epoch, so that slots move once.
    AdmitNodes {
        /// The nodes.
        nodes: Vec<NodeId>,
    },
    /// Begins to empty a node: it serves what it holds until that is elsewhere.
    DrainNode {
        /// The node.
        node: NodeId,
    },
    /// A node that was not let in yet takes the place of another, slot by slot, and the other is drained by that.
    ReplaceNode {
        /// The one that leaves.
        from: NodeId,
        /// Its successor.
        to: NodeId,
    },
    /// Takes a node out of the map for ever; refused while a slot needs it.
    RemoveNode {
        /// The node.
        node: NodeId,
    },
    /// Slots move to where they belong (internal: sent by the balancer). Refused when there is a newer map.
    MoveSlots {
        /// The epoch of the map by which it was decided.
        epoch: Epoch,
        /// Which, from where, and where to.
        moves: Vec<SlotMove>,
    },
    /// No index group takes a commit any more that has shards on a drained node, once it is answered: whoever looks for some then finds
    /// all that there will ever be. Refused while a slot needs the node; `AdmitNodes` ends it.
    CloseNode {
        /// The node.
        node: NodeId,
    },
    /// How fast slots move from now on, when nothing is lost.
    SetRebalanceRate {
        /// The pace.
        rate: RebalanceRate,
    },
    /// As `CreateBucket`, of a bucket that begins with settings.
    CreateBucketWithSettings {
        /// Its name.
        name: BucketName,
        /// Its owner: a user's access key.
        owner: String,
        /// For listings, milliseconds since 1970.
        created_ms: u64,
        /// How it begins.
        settings: BucketSettings,
    },
    /// Changes how a bucket treats its objects and who may use it.
    ChangeBucket {
        /// The incarnation.
        bucket: BucketId,
        /// What becomes of it.
        change: BucketChange,
    },
    /// What time it is, by the clocks of most nodes (internal: sent by the leader). It never goes back.
    SetTime {
        /// Milliseconds since 1970.
        now_ms: u64,
    },
    /// Changes who there is and what they may do.
    ChangeIdentities {
        /// What becomes of them.
        change: IdentityChange,
    },
    /// Deals a bucket's quota out to the index groups. Refused when it was dealt out anew since, or is another one by now.
    /// Who gives a group more first sees to it that the others have given that up.
    DistributeQuota {
        /// The incarnation.
        bucket: BucketId,
        /// The quota that is dealt out.
        quota: Quota,
        /// The dealing that it was decided by, as the groups tell it.
        revision: u64,
        /// Of each group; one that is not named has no limit.
        shares: Vec<(MetaGroupId, QuotaShare)>,
    },
    /// Begins to split an index group in two: its replicas copy it, and then half of its keys become those of a new group. The reply is
    /// [`ClusterDone::Group`].
    SplitGroup {
        /// The group.
        group: MetaGroupId,
    },
    /// A replica has a copy of the group that is split, which follows it, or has lost it (internal: sent by the replica).
    GroupCopied {
        /// The group that is to come out of it.
        group: MetaGroupId,
        /// The replica.
        replica: u64,
        /// Whether it has one.
        has_copy: bool,
    },
    /// From now on half of the keys are the new group's (internal: sent by the leader). Does nothing unless all of these have their copies.
    DivideGroup {
        /// The new group.
        group: MetaGroupId,
        /// The replicas that vote in the one that is split.
        voters: BTreeSet<u64>,
    },
    /// Neither group has rows of the other's keys any more (internal: sent by the leader).
    SplitDone {
        /// The new group.
        group: MetaGroupId,
    },
    /// Gives up the split that is under way, as long as nothing is divided yet.
    CancelSplit,
    /// Groups with more objects are split by themselves.
    LimitGroups {
        /// How many; 0: none is split. `None`: as by default.
        objects: Option<u64>,
    },
    /// As `BeginBackup`, of a full one: it may take hours, and other backups become whole meanwhile.
    BeginFullBackup {
        /// As there.
        after: u64,
    },
    /// As `FinishBackup`, of a full one or of an increment.
    FinishSeriesBackup(FinishedBackup),
    /// Begins to move an index group from one replica to another: the new one learns it, and then votes in the place of the old one. From the first
    /// time on group 0 knows which replicas have which group.
    MoveGroup {
        /// The group.
        group: MetaGroupId,
        /// The replica that leaves it.
        from: u64,
        /// The replica that takes its place: a member of group 0.
        to: u64,
    },
    /// Who votes in an index group now (internal: sent by the leader). Ends the move that led there.
    GroupLocated {
        /// The group.
        group: MetaGroupId,
        /// Its voters.
        replicas: BTreeSet<u64>,
        /// The index of the entry of the group's log that made them its voters.
        since: u64,
    },
    /// Gives up the move that is under way, unless the new replica votes already.
    CancelMove,
    /// Whether index groups move by themselves to replicas that have fewer. Group 0 knows from then on which replicas have which group.
    SpreadGroups {
        /// Whether they do.
        is_enabled: bool,
    },
}

/// The reply to a [`ClusterCommand`].
pub type ClusterReply = Result<ClusterDone, ClusterRejection>;

/// A change that happened.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClusterDone {
    /// Nothing more to say.
    Done,
    /// The map's epoch after it.
    Epoch(Epoch),
    /// The new bucket.
    Bucket(Bucket),
    /// The new lease.
    Lease(LeaseId),
    /// The bucket is closing, in this round.
    Closing {
        /// What [`ClusterCommand::FinishCloseBucket`] has to repeat.
        round: u64,
    },
    /// The id of a target to be made.
    Target(TargetId),
    /// The mark of this state.
    StateMark(StateMark),
    /// The number of a backup to be taken.
    Backup(u64),
    /// The number of the wish: it is fulfilled when every node's [`ScrubProgress::fulfilled`] has reached it.
    Scrub(u64),
    /// The group that is to come by a split.
    Group(MetaGroupId),
}

/// The mark of a state of the metadata service, by which nodes recognise it: all later states that grew out of it have it too. A
/// service that lost everything and started over has another one, and so has one that was restored. Nodes delete no shard on the word
/// of a state whose mark is not the one that they know.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StateMark {
    /// Random.
    pub mark: u128,
    /// An operator has said that it holds for all shards, also for those that were written under another mark.
    pub adopts_all: bool,
}

/// A bucket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Bucket {
    /// This incarnation of it.
    pub id: BucketId,
    /// Its name.
    pub name: BucketName,
    /// The access key of its owner.
    pub owner: String,
    /// For listings, milliseconds since 1970.
    pub created_ms: u64,
    /// Open or closing.
    pub state: BucketState,
}

/// Whether a bucket takes requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BucketState {
    /// It does.
    Open,
    /// It is being removed.
    Closing,
}

/// A user: one access key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The access key: the user's name in every request.
    pub access_key: String,
    /// The secret key, as SigV4 needs it.
    pub secret_key: String,
    /// For people.
    pub display_name: String,
    /// A disabled user's requests are refused.
    pub enabled: bool,
    /// The administrator: may do everything to every bucket.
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
    /// The map, when it is newer than the one that the asker has.
    Map {
        /// The asker's.
        known: Epoch,
    },
    /// Who the cluster is and how it fares.
    Status,
    /// Buckets, users and slots, when they are newer than those that the asker has.
    ConfigSince {
        /// The asker's.
        known: ConfigVersion,
    },
    /// The mark of this state.
    StateMark,
    /// At which level the cluster is.
    Level,
    /// The backups of the metadata.
    Backups,
    /// How fast slots move.
    Rebalancing,
    /// Whether a lease is still there: asked by its holder every few seconds, and heard as a sign of life.
    LeaseAlive {
        /// The lease.
        lease: LeaseId,
    },
    /// Which backups are older than this state.
    BackupsBefore,
    /// Whether a node was removed from the cluster.
    WasRemoved {
        /// The node.
        node: NodeId,
    },
    /// The numbers of nodes and targets that were removed, which are never used again.
    Removed,
    /// Which index group is being split, and when one is.
    Splits,
    /// What has changed in the map since the asker's; all of it when that is long ago.
    MapSince {
        /// The asker's.
        known: Epoch,
    },
    /// How full the targets are, as their nodes have told last.
    Targets,
    /// What has changed in buckets, users and slots since the asker's; all of them when that is long ago.
    ConfigChangesSince {
        /// The asker's.
        known: ConfigVersion,
    },
    /// The backups of the metadata, and how they build on each other.
    BackupSeries,
    /// Which replicas have which index group.
    Locations,
    /// Asks the leader to commit the cluster time now, ahead of its regular interval. The time still comes from the nodes' clocks.
    RefreshTime,
    /// A page of all entries of the config.
    ConfigPage {
        /// The last key of the previous page.
        after: Option<ConfigKey>,
    },
    /// The entries of the config that changed after a version.
    ConfigUpdates {
        /// The caller's version.
        known: ConfigVersion,
    },
    /// The version of the config and its slots.
    ConfigSlots,
}

/// The answer to a [`ClusterQuery`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClusterResponse {
    /// To `Config`, and to `ConfigSince` when there is something newer.
    Config(Arc<Config>),
    /// To `Map`; `None` when the asker's is the newest.
    Map(Option<Arc<ClusterMap>>),
    /// To `Status`.
    Status(ClusterStatus),
    /// To `ConfigSince`: what the asker has is the newest.
    ConfigUpToDate,
    /// To `StateMark`; `None` when it was not given one yet.
    StateMark(Option<StateMark>),
    /// To `Level`.
    Level(LevelStatus),
    /// To `Backups`.
    Backups(Backups),
    /// To `Rebalancing`.
    Rebalancing(Rebalancing),
    /// To `LeaseAlive`.
    LeaseAlive(bool),
    /// To `BackupsBefore`: up to this number they may be; `None` when the state was never restored from one.
    BackupsBefore(Option<u64>),
    /// To `WasRemoved`.
    WasRemoved(bool),
    /// To `Removed`, in order.
    Removed {
        /// Nodes.
        nodes: Vec<NodeId>,
        /// Targets.
        targets: Vec<TargetId>,
    },
    /// To `Splits`.
    Splits(Splits),
    /// To `MapSince`: the steps from the asker's map to the newest. `Map` when there is none, or too many.
    MapChanges(Vec<Arc<MapDelta>>),
    /// To `Targets`.
    Targets(Vec<TargetStatus>),
    /// To `ConfigChangesSince`: the steps from the asker's, encoded, to the newest. `ConfigUpToDate` when there is none, `Config` when there are too many.
    ConfigChanges(Vec<Arc<Delta>>),
    /// To `BackupSeries`.
    BackupSeries(BackupSeries),
    /// To `Locations`; `None`: every replica has every group.
    Locations(Option<Locations>),
    /// To `RefreshTime`: the request was noted, and the commit follows.
    TimeRequested,
    /// To `ConfigPage`, `ConfigUpdates` and `ConfigSlots`; `None` if the change log does not reach back to the caller's version.
    ConfigBatch(Option<ConfigBatch>),
    /// To `Config`, `ConfigSince` and `ConfigChangesSince` from [`CONFIG_ENTRIES`](tenfour_types::level::CONFIG_ENTRIES) on: the config may not
    /// fit into a response.
    ConfigIsPaged,
}

/// What an operator says of how fast slots move when nothing is lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RebalanceRate {
    /// Slots that may be on their way at once; 0: no more begin to move. `None`: by the size of the table.
    pub slots: Option<u32>,
    /// Bytes a second that each node reads for it, 0 for as many as it can; `None`: what its configuration says.
    pub bytes_per_second: Option<u64>,
}

/// How slots move when nothing is lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Rebalancing {
    /// What the operator said.
    pub pace: RebalanceRate,
    /// Bytes a second that came to be where they belong, over the last minute; `None` while that is not known.
    pub bytes_per_second: Option<u64>,
}

/// How group 0 sees the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The cluster.
    pub cluster: ClusterId,
    /// The newest map.
    pub map: Arc<ClusterMap>,
    /// The leases that live, with their holders.
    pub leases: Vec<(LeaseId, String)>,
    /// Index groups that have not yet committed the newest fence.
    pub fences_pending: Vec<MetaGroupId>,
    /// Milliseconds since each node was last heard of by the leader.
    pub silent_ms: BTreeMap<NodeId, u64>,
    /// Nodes that are up and have been silent for longer than they should: they may be slow, or about to be called down.
    pub suspected: Vec<NodeId>,
    /// What each node that repairs has told of it last.
    pub repair: BTreeMap<NodeId, RepairProgress>,
    /// What each node has told last of the garbage that it collects.
    pub collect: BTreeMap<NodeId, GcProgress>,
    /// What each node has told of its scrubbing last.
    pub scrub: BTreeMap<NodeId, ScrubProgress>,
    /// Milliseconds since the holder of each lease was last heard of, or since the leader listens.
    pub holders_silent_ms: BTreeMap<LeaseId, u64>,
    /// What each node has told of its targets last.
    pub targets: BTreeMap<NodeId, Vec<TargetStatus>>,
    /// The disks that each node did not serve when it was heard of last, and why.
    pub disks_out: BTreeMap<NodeId, Vec<OfflineDisk>>,
    /// How long the disks of each node take, as it has told last.
    pub figures: BTreeMap<NodeId, Vec<DiskMetrics>>,
}

impl ClusterStatus {
    /// The leases of gateways, with their names.
    pub fn gateways(&self) -> impl Iterator<Item = (LeaseId, &str)> {
        let leases = self.leases.iter().map(|(lease, holder)| (*lease, holder.as_str()));
        leases.filter(|(_, holder)| *holder != BACKUP_HOLDER)
    }

    /// The lease that keeps readable what the newest backup names.
    pub fn backup_lease(&self) -> Option<LeaseId> {
        self.leases.iter().find(|(_, holder)| holder == BACKUP_HOLDER).map(|(lease, _)| *lease)
    }
}

/// What a node sends the leader of group 0 every `NODE_HEARTBEAT_MS`. Not a Raft entry: only a change of state becomes one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The node.
    pub node: NodeId,
    /// The epoch it follows.
    pub epoch: Epoch,
    /// Targets that it had to take out of service.
    pub poisoned: Vec<TargetId>,
    /// How far its repair is.
    pub repair: RepairProgress,
    /// What its garbage collection has done.
    pub collect: GcProgress,
    /// How far its scrubbing is.
    pub scrub: ScrubProgress,
    /// Not all its targets are open. Leaders of earlier versions do not know that, and call it up.
    pub is_opening: bool,
    /// How its targets are, and how full.
    pub targets: Vec<TargetStatus>,
    /// Those of them that it does not serve now, and why. Earlier versions do not say.
    pub disks_out: Vec<OfflineDisk>,
    /// What its clock shows, milliseconds since 1970. Earlier versions do not say: 0.
    pub clock_ms: u64,
    /// How long its disks take. Earlier versions do not say.
    pub metrics: Vec<DiskMetrics>,
}

/// What the leader answers to a [`Heartbeat`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HeartbeatResponse {
    /// The epoch that it knows.
    pub epoch: Epoch,
    /// The last wish that everything be read ([`ClusterCommand::Scrub`]); 0 when there was none.
    pub scrub: u64,
}
