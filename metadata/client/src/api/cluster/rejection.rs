//! Errors with which metadata group 0 rejects commands. Group 0 is the Raft group that holds the
//! cluster configuration.

use serde::{Deserialize, Serialize};
use tenfour_types::limits::{
    ACCESS_KEY_BYTES_MAX, BUCKET_SETTINGS_BYTES_MAX, BUCKET_SETTINGS_EXEMPT_BYTES,
};
use tenfour_types::{DiskId, MetaGroupId, NodeId};
use thiserror::Error;

/// A rejected command; nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, Error)]
pub enum ClusterRejection {
    /// The name is taken by another owner.
    #[error("the bucket name is already taken")]
    BucketExists,
    /// The name is taken, by the same owner.
    #[error("the bucket already exists and is owned by you")]
    BucketOwnedByYou,
    #[error("no such bucket")]
    NoSuchBucket,
    /// The command belongs to a bucket deletion attempt that has ended. Either the bucket was
    /// reopened, or a later attempt has started.
    #[error(
        "the bucket deletion was cancelled, or a later attempt to delete the bucket has replaced \
         it"
    )]
    DeletionAttemptSuperseded,
    #[error("the bucket is not empty")]
    BucketNotEmpty,
    #[error(
        "the user's bucket limit, or the cluster's limit on buckets and users, has been reached"
    )]
    TooManyBuckets,
    #[error("no such user")]
    NoSuchUser,
    #[error("no such node")]
    NoSuchNode,
    #[error("no such lease")]
    NoSuchLease,
    #[error("disk {0} is unknown, or belongs to another node")]
    UnknownOrForeignDisk(DiskId),
    #[error("placement groups already exist")]
    PlacementGroupsExist,
    #[error("no disks are registered in the cluster")]
    NoDisks,
    #[error(
        "the command does not apply: either it bootstraps a cluster that is already bootstrapped, \
         or it needs a bootstrap that has not happened yet"
    )]
    WrongBootstrapState,
    #[error("the requested number of placement groups or metadata groups is zero or too large")]
    InvalidGroupCount,
    #[error("an access key must be 1 to {} bytes long", ACCESS_KEY_BYTES_MAX)]
    InvalidAccessKeyLength,
    #[error("cannot start a metadata backup: another one has just been started")]
    BackupAlreadyStarted,
    #[error("this metadata backup is obsolete: a newer one finished first")]
    BackupSuperseded,
    #[error("node {number} is marked out; run `tenfour admin node return {number}` to bring it back", number = .0.0)]
    NodeIsOut(NodeId),
    /// No other node could take over the node's placement group slots. A slot assigns one shard
    /// index of a placement group to a disk.
    #[error("no other node is left to take over this node's shards")]
    LastNode,
    #[error("node {} is not a new node waiting to be admitted; only a new node can replace an existing one", .0.0)]
    NotAwaitingAdmission(NodeId),
    /// The node is in service, and may receive shards at any time.
    #[error("node {} is in service; drain it first", .0.0)]
    NotDrained(NodeId),
    /// Removing the node would lose shards.
    #[error("node {} cannot be removed yet: {slots} placement group slots are still assigned to its \
         disks", .node.0)]
    NodeStillNeeded { node: NodeId, slots: u32 },
    #[error(
        "a node or disk with this id was removed from the cluster, and ids are never reused; use \
         new ids and empty directories"
    )]
    IdWasRemoved,
    #[error("the cluster map changed after this command was prepared; try again")]
    StaleMap,
    #[error("versioning cannot be suspended in a bucket with object lock")]
    CannotSuspendVersioning,
    #[error("object lock requires versioning; enable versioning first")]
    VersioningOff,
    #[error(
        "the configuration is too large: the limits are {} KiB for a bucket's settings, {} KiB for \
         a user, group, role or policy, and 3 MiB for all of them together",
        super::LEGACY_BUCKET_SETTINGS_BYTES_MAX >> 10,
        super::IAM_DOCUMENT_BYTES_MAX >> 10
    )]
    ConfigTooLarge,
    #[error("users, groups, roles or policies were changed concurrently; try again")]
    IdentitiesChanged,
    #[error(
        "the bucket's quota, or its division among the metadata groups, was changed concurrently"
    )]
    QuotaChanged,
    #[error("metadata group {number} is being split; wait until `tenfour status` shows that the split \
         has finished", number = .0.0)]
    SplitInProgress(MetaGroupId),
    /// The group does not exist, or owns only one key slot. A key slot is the smallest unit into
    /// which object keys are partitioned.
    #[error("metadata group {number} does not exist, or cannot be split further", number = .0.0)]
    CannotSplit(MetaGroupId),
    #[error("nothing to cancel: no metadata group is in the copy phase of a split")]
    NoSplitToCancel,
    /// Another move is in progress. Only one metadata group can move at a time, and moves and
    /// splits cannot overlap.
    #[error("metadata group {number} is being moved; wait until `tenfour admin move-group` shows that \
         the move has finished", number = .0.0)]
    MoveInProgress(MetaGroupId),
    /// The group does not exist, is not on the source replica, or is already on the destination.
    #[error("metadata group {number} cannot be moved between these replicas; `tenfour admin \
         move-group` shows which replicas host it", number = .0.0)]
    CannotMove(MetaGroupId),
    #[error("nothing to cancel: no metadata group is being moved")]
    NoMoveToCancel,
    /// The settings of one bucket exceed their size limit.
    #[error(
        "the lifecycle, notification, replication, CORS and tag settings of a bucket are limited to {} KiB \
         together: use fewer or shorter rules",
        BUCKET_SETTINGS_BYTES_MAX >> 10
    )]
    BucketSettingsTooLarge,
    /// The settings of one owner's buckets exceed their total size limit.
    #[error(
        "the buckets of this owner are limited to {} MiB of lifecycle, notification, replication, CORS and tag \
         settings in total, not counting the first {} KiB of each bucket; remove rules from one of the owner's other buckets",
        .limit_bytes >> 20,
        BUCKET_SETTINGS_EXEMPT_BYTES >> 10
    )]
    OwnerSettingsFull { limit_bytes: u64 },
    /// An IAM document exceeds the size limit. The same limit applies to the combined size of a
    /// user's secret key and display name.
    #[error("a user, group, role or policy is limited to {} KiB, including whitespace", super::IAM_DOCUMENT_BYTES_MAX >> 10)]
    IdentityTooLarge,
    #[error(
        "the node failure tolerance of stripes must be between 1 and {}",
        tenfour_placement::NODE_TOLERANCE_MAX
    )]
    InvalidNodeTolerance,
    #[error(
        "a cache bucket cannot have versioning (even suspended), object lock, replication or an import"
    )]
    CacheConflict,
    #[error("another process has claimed node {}", .0.0)]
    NodeClaimed(NodeId),
}
