//! Why group 0 refuses a change, as operators read it.

use serde::{Deserialize, Serialize};
use tenfour_types::limits::{ACCESS_KEY_BYTES_MAX, BUCKET_ALLOWANCE_BYTES, BUCKET_SETTINGS_BYTES_MAX};
use tenfour_types::{MetaGroupId, NodeId, TargetId};
use thiserror::Error;

/// A change that was refused; nothing happened.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, Error)]
pub enum ClusterRejection {
    /// The name is taken by another owner.
    #[error("the bucket name is taken")]
    BucketExists,
    /// The name is taken, by the same owner.
    #[error("the bucket exists and is yours")]
    BucketOwnedByYou,
    /// No such bucket.
    #[error("no such bucket")]
    NoSuchBucket,
    /// That round of closing is over: the bucket was opened again, or closes in a later round.
    #[error("the bucket is not closing in that round")]
    NotClosing,
    /// Not empty.
    #[error("the bucket is not empty")]
    BucketNotEmpty,
    /// Too many buckets of a user, or buckets and users of the cluster.
    #[error("the user has as many buckets, or the cluster as many buckets and users, as it may have")]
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
    #[error("target {0} belongs to another node, or is not known")]
    TargetRejected(TargetId),
    /// There are placement groups already.
    #[error("placement groups exist already")]
    GroupsExist,
    /// No targets yet.
    #[error("no targets are registered")]
    NoTargets,
    /// The cluster exists already, or not yet.
    #[error("the cluster was bootstrapped already, or not yet")]
    Bootstrapped,
    /// Too many placement groups or index groups, or none.
    #[error("there cannot be so many groups")]
    GroupCount,
    /// An access key that no client could log in with.
    #[error("an access key has 1 to {} bytes: choose another", ACCESS_KEY_BYTES_MAX)]
    AccessKeyLength,
    /// Somebody else has begun a backup since.
    #[error("another backup of the metadata was begun a moment ago")]
    BackupAlreadyStarted,
    /// A later backup was whole first.
    #[error("a later backup of the metadata was finished first")]
    BackupSuperseded,
    /// The node was taken out.
    #[error("node {number} was taken out of the cluster: `tenfour admin node return {number}` brings it back", number = .0.0)]
    NodeIsOut(NodeId),
    /// The last node that may have slots.
    #[error("no other node is left that could take its shards")]
    LastNode,
    /// Only a new node can take another's place.
    #[error("node {} is no new node that waits to be let in: only such a one can take the place of another", .0.0)]
    NotWaiting(NodeId),
    /// It serves, and may be given shards at any time.
    #[error("node {} is in service: drain it first", .0.0)]
    NotDrained(NodeId),
    /// Shards would be lost with it.
    #[error("node {} is still needed by {slots} slots of placement groups", .node.0)]
    NodeStillNeeded {
        /// The node.
        node: NodeId,
        /// How many slots name it.
        slots: u32,
    },
    /// Its number, or that of one of its targets, was used by one that was removed.
    #[error(
        "a node or target of this number was removed from the cluster, and its number is never used again: choose others, and empty folders"
    )]
    WasRemoved,
    /// It was decided by a map that is no longer the newest.
    #[error("there is a newer map")]
    StaleMap,
    /// Object lock needs every version.
    #[error("versioning cannot be suspended in a bucket with object lock")]
    VersioningNeeded,
    /// Object lock in a bucket that does not keep versions.
    #[error("object lock needs versioning: enable that first")]
    VersioningOff,
    /// A text that is too long, or too many of them.
    #[error("the settings of a bucket have {} KiB at most, and those of all buckets and users 3 MiB", super::SETTING_BYTES_MAX >> 10)]
    SettingTooLong,
    /// Somebody else has changed users, groups, roles or policies since: look again.
    #[error("users, groups, roles or policies were changed a moment ago: try again")]
    IdentitiesChanged,
    /// Somebody else has dealt the quota out since, or changed it: look again.
    #[error("the bucket's quota was changed or dealt out anew a moment ago")]
    QuotaChanged,
    /// One split at a time.
    #[error("metadata group {number} is being split: wait for its end, which `tenfour status` shows", number = .0.0)]
    SplitInProgress(MetaGroupId),
    /// There is no such group, or it has keys of one slot alone.
    #[error("there is no metadata group {number} that could be split", number = .0.0)]
    CannotSplit(MetaGroupId),
    /// Nothing is being split that could still be given up.
    #[error("no metadata group is being copied to be split: there is nothing to cancel")]
    NoSplitToCancel,
    /// One move at a time, and none of a group that is split.
    #[error("metadata group {number} is being moved: wait for its end, which `tenfour admin move-group` shows", number = .0.0)]
    MoveInProgress(MetaGroupId),
    /// There is no such group, or it is not where it is to leave, or already where it is to go.
    #[error("metadata group {number} cannot move like this: `tenfour admin move-group` shows which replicas have it", number = .0.0)]
    CannotMove(MetaGroupId),
    /// Nothing is being moved.
    #[error("no metadata group is being moved: there is nothing to cancel")]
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
