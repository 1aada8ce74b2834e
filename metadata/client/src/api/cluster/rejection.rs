//! Why group 0 refuses a change, as operators read it.

use serde::{Deserialize, Serialize};
use tenfour_types::limits::{ACCESS_KEY_BYTES_MAX, BUCKET_ALLOWANCE_BYTES, BUCKET_SETTINGS_BYTES_MAX};
use tenfour_types::{MetaGroupId, NodeId, TargetId};
use thiserror::Error;

/// A change that was refused; nothing happened.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, Error)]
pub enum ClusterRejection {
    /// The name is taken by another owner.
    #[error("the bucket name is already taken")]
    BucketExists,
    /// The name is taken, by the same owner.
    #[error("the bucket already exists and is owned by you")]
    BucketOwnedByYou,
    /// No such bucket.
    #[error("no such bucket")]
    NoSuchBucket,
    /// That round of closing is over: the bucket was opened again, or closes in a later round.
    #[error("the bucket is not being closed in that round")]
    NotClosing,
    /// Not empty.
    #[error("the bucket is not empty")]
    BucketNotEmpty,
    /// Too many buckets of a user, or buckets and users of the cluster.
    #[error("the user's bucket limit, or the cluster's limit on buckets and users, has been reached")]
    TooManyBuckets,
    /// No such user.
    #[error("no such user")]
    NoSuchUser,
    /// No such node.
    #[error("no such node")]
    NoSuchNode,
    /// No such lease.
    #[error("no such lease")]
    NoSuchLease,
    /// The target belongs to another node, or there is none of that id.
    #[error("disk {0} is unknown, or belongs to another node")]
    TargetRejected(TargetId),
    /// There are placement groups already.
    #[error("placement groups already exist")]
    GroupsExist,
    /// No targets yet.
    #[error("no disks are registered")]
    NoTargets,
    /// The cluster exists already, or not yet.
    #[error("the cluster is already bootstrapped, or has not been bootstrapped yet")]
    Bootstrapped,
    /// Too many placement groups or index groups, or none.
    #[error("the number of groups is out of range")]
    GroupCount,
    /// An access key that no client could log in with.
    #[error("an access key must have 1 to {} bytes", ACCESS_KEY_BYTES_MAX)]
    AccessKeyLength,
    /// Somebody else has begun a backup since.
    #[error("another backup of the metadata has just been started")]
    BackupAlreadyStarted,
    /// A later backup was whole first.
    #[error("a newer backup of the metadata finished first")]
    BackupSuperseded,
    /// The node was taken out.
    #[error("node {number} is marked out; run `tenfour admin node return {number}` to bring it back", number = .0.0)]
    NodeIsOut(NodeId),
    /// The last node that may have slots.
    #[error("no other node is left to take over its shards")]
    LastNode,
    /// Only a new node can take another's place.
    #[error("node {} is not a new node waiting to be admitted; only such a node can replace another", .0.0)]
    NotWaiting(NodeId),
    /// It serves, and may be given shards at any time.
    #[error("node {} is in service; drain it first", .0.0)]
    NotDrained(NodeId),
    /// Shards would be lost with it.
    #[error("node {} is still needed by {slots} placement group slots", .node.0)]
    NodeStillNeeded {
        /// The node.
        node: NodeId,
        /// How many slots name it.
        slots: u32,
    },
    /// Its number, or that of one of its targets, was used by one that was removed.
    #[error(
        "a node or disk with this id was removed from the cluster, and ids are never reused; use new ids and empty directories"
    )]
    WasRemoved,
    /// It was decided by a map that is no longer the newest.
    #[error("the cluster map has changed")]
    StaleMap,
    /// Object lock needs every version.
    #[error("versioning cannot be suspended in a bucket with object lock")]
    VersioningNeeded,
    /// Object lock in a bucket that does not keep versions.
    #[error("object lock requires versioning; enable versioning first")]
    VersioningOff,
    /// A text that is too long, or too many of them.
    #[error("settings are limited to {} KiB per bucket, and to 3 MiB for all buckets and users together", super::SETTING_BYTES_MAX >> 10)]
    SettingTooLong,
    /// Somebody else has changed users, groups, roles or policies since: look again.
    #[error("users, groups, roles or policies were changed concurrently; try again")]
    IdentitiesChanged,
    /// Somebody else has dealt the quota out since, or changed it: look again.
    #[error("the bucket's quota was changed or redistributed concurrently")]
    QuotaChanged,
    /// One split at a time.
    #[error("metadata group {number} is being split; wait until `tenfour status` shows that the split has finished", number = .0.0)]
    SplitInProgress(MetaGroupId),
    /// There is no such group, or it has keys of one slot alone.
    #[error("metadata group {number} does not exist, or cannot be split further", number = .0.0)]
    CannotSplit(MetaGroupId),
    /// Nothing is being split that could still be given up.
    #[error("nothing to cancel: no metadata group is in the copy phase of a split")]
    NoSplitToCancel,
    /// One move at a time, and none of a group that is split.
    #[error("metadata group {number} is being moved; wait until `tenfour admin move-group` shows that the move has finished", number = .0.0)]
    MoveInProgress(MetaGroupId),
    /// There is no such group, or it is not where it is to leave, or already where it is to go.
    #[error("metadata group {number} cannot be moved between these replicas; `tenfour admin move-group` shows which replicas host it", number = .0.0)]
    CannotMove(MetaGroupId),
    /// Nothing is being moved.
    #[error("nothing to cancel: no metadata group is being moved")]
    NoMoveToCancel,
    /// The settings of one bucket exceed their limit.
    #[error(
        "the lifecycle, notification, CORS and tag settings of a bucket are limited to {} KiB together: use fewer or shorter rules",
        BUCKET_SETTINGS_BYTES_MAX >> 10
    )]
    BucketSettingsTooLarge,
    /// The settings of one owner's buckets exceed their limit.
    #[error(
        "the buckets of this owner are limited to {} MiB of lifecycle, notification, CORS and tag settings, beyond {} KiB per bucket: remove \
         rules from another of its buckets",
        .limit_bytes >> 20,
        BUCKET_ALLOWANCE_BYTES >> 10
    )]
    OwnerSettingsFull {
        /// The owner's limit.
        limit_bytes: u64,
    },
    /// An identity document or access key exceeds its limit.
    #[error("a user, group, role or policy is limited to {} KiB, including whitespace", super::IDENTITY_BYTES_MAX >> 10)]
    IdentityTooLarge,
}
