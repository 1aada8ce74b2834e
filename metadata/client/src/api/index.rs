//! Commands and queries of metadata groups 1..n, which hold objects, uploads and the stripe table.
//!
//! A fence is a numbered decision of group 0 (the cluster configuration group) that every other
//! metadata group commits in order. An override records that a shard is stored on a disk other than
//! its home, the disk that its placement group assigns.

mod lifecycle;
mod rejection;
mod repack;
mod responses;
mod restripe;
mod usage;
mod versions;

pub use lifecycle::LifecycleRound;
pub use rejection::IndexRejection;
pub use repack::{RepackPage, Repackable};
pub use responses::{
    IndexResponse, ListEntry, ListPage, ListRequest, ObjectView, PartPage, PendingRelease,
    SEGMENTS_MAX, STRIPE_STATES_MAX, STRIPES_MAX, Segment, StripePage, StripeState,
    UploadPartsPage, UploadView, VersionedIndexResponse,
};
pub use restripe::{RestripedCopy, ShapeCounts};
pub use usage::{BucketUsage, QuotaShare, USAGE_BUCKETS_MAX, Usage};
pub use versions::{
    AttributeChange, Backlog, DeleteConditions, Event, EventKind, EventNotification, EventPage,
    NewVersion, VersionEntry, VersionListEntry, VersionPage, VersionsRequest,
};

use serde::{Deserialize, Serialize};
use tenfour_types::{
    BucketId, Checksum, ChecksumKind, CommandId, ConfigVersion, DiskId, ETag, Encryption, Epoch,
    Extent, Headers, LeaseId, Manifest, MetaGroupId, ObjectKey, PlacementGroupId, ShardIndex,
    StripeId, StripeRow, UploadId, VersionId, VersionRef,
};

/// A change to one of metadata groups 1..n.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum IndexCommand {
    /// Atomically stores `manifest` as the object, and adds its stripe rows. The manifest's body
    /// consists of extents of `stripes`.
    PutObject {
        bucket: BucketId,
        key: ObjectKey,
        precondition: Precondition,
        /// The new version; its `version` is the command's id.
        manifest: Manifest,
        /// The stripes that the extents reference.
        stripes: Vec<StripeRow>,
    },
    /// Deletes the object. As in S3, deleting a missing object succeeds.
    DeleteObject {
        bucket: BucketId,
        key: ObjectKey,
        precondition: Precondition,
    },
    /// Starts a multipart upload, whose id is the command's id.
    CreateUpload {
        bucket: BucketId,
        key: ObjectKey,
        /// Headers of the future object.
        headers: Headers,
        /// The checksum algorithm that the client chose, and whether it is full-object rather than
        /// composite.
        checksum: Option<(ChecksumKind, bool)>,
        created_ms: u64,
    },
    /// Stores a part, replacing any earlier one with the same number.
    PutPart {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
        /// The part; its `version` is the command's id.
        part: Part,
        /// The stripes that the extents reference.
        stripes: Vec<StripeRow>,
    },
    /// Completes an upload. The manifest's body lists parts by number and version, all of which
    /// must be current; the upload's other parts are released. Completing it again returns the
    /// first reply.
    CompleteUpload {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
        precondition: Precondition,
        /// The new version; its `version` is the command's id.
        manifest: Manifest,
    },
    /// Aborts an upload, and releases its parts.
    AbortUpload {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
    },
    /// Applies a decision of group 0 (internal: sent by the fence driver). Fences are numbered, and
    /// repeating one has no effect.
    Fence {
        /// The fence's sequence number in group 0.
        number: u64,
        fence: Fence,
    },
    /// Advances a lease's watermark. Stored replies below the watermark are discarded, and replaced
    /// data is released once no reader can still see it (`Watermark::reads_below`).
    Watermark {
        lease: LeaseId,
        watermark: Watermark,
    },
    /// Removes the overrides of shards that repair has stored on their home disk. Nodes send this
    /// command without a lease, so its reply is not recorded. A shard is skipped if its override
    /// has changed or its slot has moved in the meantime.
    ClearOverrides {
        /// Epoch of the map that defines the home disks; no later than the last epoch that this
        /// group has committed in a fence.
        epoch: Epoch,
        shards: Vec<DisplacedShard>,
    },
    /// Adds the next stripe rows to the secondary index for [`StripeSelector`] (internal: repeated
    /// by the group's leader until the index is complete).
    IndexStripes { limit: u32 },
    /// Updates the overrides of shards that repair has moved to other disks, because one node held
    /// too many shards of their stripe. A shard whose override has changed in the meantime is
    /// skipped.
    SpreadShards {
        /// The shards, and their new disks.
        shards: Vec<(DisplacedShard, DiskId)>,
    },
    /// Like `PutObject`, for an object with attributes or in a versioned bucket.
    PutVersion {
        bucket: BucketId,
        key: ObjectKey,
        precondition: Precondition,
        /// The new version; its `version` is the command's id.
        manifest: Manifest,
        /// The stripes that the extents reference.
        stripes: Vec<StripeRow>,
        new_version: NewVersion,
    },
    /// Like `CompleteUpload`, for an object with attributes or in a versioned bucket.
    CompleteVersion {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
        precondition: Precondition,
        /// The new version; its `version` is the command's id.
        manifest: Manifest,
        new_version: NewVersion,
    },
    /// Deletes the object, which adds a delete marker in a versioned bucket, or permanently deletes
    /// one version.
    DeleteVersion {
        bucket: BucketId,
        key: ObjectKey,
        /// The version to delete permanently; `None` deletes the object.
        version: Option<VersionRef>,
        /// Conditions on the named version, or on the current object.
        conditions: DeleteConditions,
        /// Version parameters of the delete marker.
        marker: NewVersion,
        /// The marker's timestamp, in milliseconds since the Unix epoch.
        deleted_ms: u64,
        /// Whether to bypass governance-mode retention.
        bypass_governance: bool,
    },
    /// Changes a version's attributes.
    ChangeAttributes {
        bucket: BucketId,
        key: ObjectKey,
        /// `None` selects the current object.
        version: Option<VersionRef>,
        change: AttributeChange,
        /// The event to record, if any.
        notification: Option<EventNotification>,
    },
    /// Removes events that were delivered or dropped. Sent by a gateway without a lease; it is
    /// idempotent, so its reply is not recorded.
    RemoveEvents {
        target: String,
        /// Events below this number are removed.
        below: u64,
        /// The error from the last attempt to deliver the oldest remaining event; empty if there
        /// was none.
        error: String,
        /// Numbers of the removed events that were dropped rather than delivered.
        dropped: Vec<u64>,
    },
    /// Records the progress of this group's lifecycle scan. Sent by a gateway without a lease, and
    /// its reply is not recorded. Ignored if later progress is already known.
    RecordLifecycle(LifecycleRound),
    /// Adds the next batch of rows to their buckets' usage counters (internal: repeated by the
    /// group's leader until all rows are counted).
    CountUsage {
        /// Approximate maximum number of rows.
        limit: u32,
    },
    /// Points a version at a new copy of its data, changing nothing else. Rejected if the version's
    /// extents no longer equal `from`.
    Repack {
        bucket: BucketId,
        key: ObjectKey,
        version: VersionRef,
        /// The extents that were read.
        from: Vec<Extent>,
        /// The new extents, with the same number of bytes.
        to: Vec<Extent>,
        /// The stripes that `to` names.
        stripes: Vec<StripeRow>,
    },
    /// Counts the usage of the next rows whose keys will move to the new group in a split
    /// (internal: sent by the group's leader).
    CountLeavingUsage {
        /// Approximate maximum number of rows.
        limit: u32,
    },
    /// Removes the next rows whose keys belong to another group after a split (internal: sent by
    /// the group's leader).
    Trim {
        /// Maximum number of rows to scan.
        limit: u32,
    },
    /// Rebinds a plaintext version to an encrypted copy of its bytes. Its id, ETag, dates, parts
    /// and other attributes stay, and no event is recorded.
    Encrypt {
        bucket: BucketId,
        key: ObjectKey,
        version: VersionRef,
        copy: EncryptedCopy,
    },
    /// Adds the next stripe rows to the [`ShapeCounts`], which are kept up to date from then on.
    /// Sent by the gateways of a small cluster without a lease, and its reply is not recorded.
    CountShapes { limit: u32 },
    /// Points a version, or one of its parts, at a new copy of its data, changing nothing else.
    Restripe {
        bucket: BucketId,
        key: ObjectKey,
        version: VersionRef,
        copy: RestripedCopy,
    },
}

/// The ciphertext of a version, durable but not yet committed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EncryptedCopy {
    /// The [`Manifest::version`] that was read. The command fails with `PreconditionFailed` if it
    /// has changed since.
    pub source: CommandId,
    /// The wrapped data key.
    pub encryption: Encryption,
    /// All bytes in order. No extent spans two parts of a multipart object.
    pub extents: Vec<Extent>,
    /// The stripes that the extents name.
    pub stripes: Vec<StripeRow>,
}

/// A shard that has an override.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DisplacedShard {
    pub stripe: StripeId,
    pub index: ShardIndex,
    /// The disk that the override names.
    pub disk: DiskId,
}

/// A numbered decision of the cluster configuration group (group 0), which every other metadata
/// group commits in order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Fence {
    /// Buckets or users changed. Commands authorized under an earlier version must be authorized
    /// again.
    Config(ConfigVersion),
    /// A new map epoch. Shards written under an earlier epoch get overrides if their slot has
    /// moved. The slot moves are sent before this fence, in `Moves` fences.
    Epoch(Epoch),
    /// A batch of an epoch's slot moves, followed by its `Epoch` fence.
    Moves {
        epoch: Epoch,
        /// At most [`MOVES_MAX`] of the epoch's moves.
        moves: Vec<SlotMove>,
    },
    /// The metadata group of each of the 1,024 key slots.
    Slots(Vec<MetaGroupId>),
    LeaseGranted(LeaseId),
    /// Commits under the lease are rejected from now on.
    LeaseEnded(LeaseId),
    /// The bucket is closing, and commits to it are rejected.
    BucketClosed(BucketId),
    /// The bucket was not empty, and accepts commits again.
    BucketReopened(BucketId),
    /// The bucket was deleted.
    BucketRemoved(BucketId),
    /// Commits with shards on these disks are rejected; such shards were written under a map in
    /// which the disks still had slots.
    DisksClosed(Vec<DiskId>),
    /// Reverses `DisksClosed`.
    DisksOpened(Vec<DiskId>),
    /// The cluster time, as agreed by a majority of machines, in milliseconds since the Unix epoch.
    /// It never decreases.
    Time(u64),
    /// Each group's share of a bucket's quota. Commits that exceed the share are rejected.
    QuotaShares {
        bucket: BucketId,
        /// Incremented by every redistribution.
        revision: u64,
        /// A group that is not listed has no limit.
        shares: Vec<(MetaGroupId, QuotaShare)>,
    },
    /// Some of the parent's keys will move to a new group.
    SplitStarted {
        parent: MetaGroupId,
        child: MetaGroupId,
        /// The key slots that move to the child, in order.
        slots: Vec<u16>,
    },
    /// The split was cancelled, and the keys stay.
    SplitCancelled {
        parent: MetaGroupId,
    },
    /// The keys now belong to the child, and the parent rejects them.
    Split {
        parent: MetaGroupId,
        child: MetaGroupId,
        /// The metadata group of each of the 1,024 key slots, from now on.
        slots: Vec<MetaGroupId>,
        /// The config version that announces the split.
        config_version: ConfigVersion,
    },
}

/// Maximum number of moves per fence, which keeps its Raft entry far below the size limit.
pub const MOVES_MAX: usize = 16 << 10;

/// The reassignment of a placement group's slot to another disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SlotMove {
    pub group: PlacementGroupId,
    pub index: ShardIndex,
    pub from: DiskId,
    pub to: DiskId,
}

/// A gateway's progress in one metadata group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Watermark {
    /// Every command of the lease below this sequence number has completed, and the gateway has
    /// received its reply.
    pub commands_below: u64,
    /// Every stripe of the lease below this counter is committed or abandoned.
    pub stripes_below: u64,
    /// Every read of the lease that observed this group below this log index has finished.
    pub reads_below: u64,
}

/// A condition on the existing object, checked when a write is applied.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Precondition {
    #[default]
    None,
    /// `If-None-Match: *`: the object must not exist.
    Absent,
    /// `If-Match`: the object must have one of these ETags.
    Match(Vec<ETag>),
    /// `If-Match: *`: the object must exist.
    Present,
    /// The object must be exactly this version.
    Version(CommandId),
}

/// The reply to an [`IndexCommand`]. It is stored, so that a retransmitted command gets the same
/// reply.
pub type IndexReply = Result<IndexDone, IndexRejection>;

/// The result of a successful command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum IndexDone {
    Done,
    /// For `DeleteObject`.
    Deleted {
        existed: bool,
    },
    /// For `CompleteUpload`: the object's version, which is the original one if the upload was
    /// already completed.
    Completed {
        version: CommandId,
        etag: ETag,
    },
    /// For `PutVersion` and `ChangeAttributes`: the version id.
    Version(VersionId),
    /// For `CompleteVersion`: like `Completed`, with the version id.
    CompletedVersion {
        version: CommandId,
        etag: ETag,
        /// The S3 version id.
        id: VersionId,
    },
    /// For `DeleteVersion`.
    VersionDeleted {
        /// The new delete marker or the deleted version; `None` if there was neither.
        id: Option<VersionId>,
        /// Whether `id` is a delete marker.
        is_marker: bool,
    },
}

/// One part of an upload.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Part {
    /// 1 to 10,000.
    pub number: u32,
    /// The command that committed it.
    pub version: CommandId,
    pub size: u64,
    /// The MD5 of its bytes.
    pub etag: ETag,
    /// Checksums verified or computed during the upload.
    pub checksums: Vec<Checksum>,
    /// Milliseconds since the Unix epoch.
    pub modified_ms: u64,
    pub extents: Vec<Extent>,
}

/// A linearizable read of one of metadata groups 1..n.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum IndexQuery {
    /// An object's manifest, and the segments of a byte range.
    Object {
        bucket: BucketId,
        key: ObjectKey,
        /// The half-open byte range whose segments are returned; `None` for HEAD.
        range: Option<(u64, u64)>,
    },
    /// Further segments of a version that is being read. A replaced version remains available until
    /// the reader's watermark passes the replacement.
    Segments {
        bucket: BucketId,
        key: ObjectKey,
        version: CommandId,
        /// A half-open byte range.
        range: (u64, u64),
    },
    /// One page of a listing, of this group's keys only.
    List(ListRequest),
    /// This group's uploads in progress, starting after the (key, upload id) in `after`; at most
    /// `limit` or `LIST_KEYS_MAX`, whichever is lower. Of their headers, only the storage class is
    /// returned.
    Uploads {
        bucket: BucketId,
        prefix: String,
        after: Option<(String, Option<UploadId>)>,
        limit: u32,
    },
    /// An upload, with up to `limit` of its parts after part number `after`.
    Parts {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
        after: u32,
        limit: u32,
    },
    /// Whether the bucket holds no object and no upload in this group.
    IsEmpty { bucket: BucketId },
    /// Stripe rows in id order, for checks and repair. A result shorter than both `limit` and
    /// [`STRIPES_MAX`] is the last.
    Stripes { after: Option<StripeId>, limit: u32 },
    /// An object's manifest, and the segments of one part. The manifest's body lists only this
    /// part, or none if it does not exist. For an object that was not uploaded in parts, the body
    /// is omitted as usual, and the segments cover all its bytes.
    ObjectPart {
        bucket: BucketId,
        key: ObjectKey,
        /// The part's position in the object, starting at 1.
        number: u32,
    },
    /// Like `Stripes`, but only rows with overrides.
    StripesWithOverrides { after: Option<StripeId>, limit: u32 },
    /// The states of the first [`STRIPE_STATES_MAX`] of these stripes, in order.
    StripeStates { stripes: Vec<StripeId> },
    /// The oldest replaced data that is waiting to be released. Lease holders query this because
    /// their readers may be blocking the release.
    PendingRelease,
    /// Like `Stripes`, but only rows that match a selector, each once.
    StripesAt {
        selectors: Vec<StripeSelector>,
        after: Option<StripeId>,
        /// Approximate limit.
        limit: u32,
    },
    /// The ids of the stripes in some placement groups.
    StripeIds {
        groups: Vec<PlacementGroupId>,
        after: Option<StripeId>,
        up_to: Option<StripeId>,
        /// Approximate limit.
        limit: u32,
    },
    /// Like `Object` and `ObjectPart`, for a specific version. A delete marker is reported as such.
    Version {
        bucket: BucketId,
        key: ObjectKey,
        /// `None` selects the current version, which may be a delete marker.
        version: Option<VersionRef>,
        /// As in `Object`.
        range: Option<(u64, u64)>,
        /// As in `ObjectPart`.
        part: Option<u32>,
    },
    /// Like `Segments`, for a version that may be noncurrent.
    VersionSegments {
        bucket: BucketId,
        key: ObjectKey,
        /// The command that created the version.
        version: CommandId,
        /// The S3 version id.
        id: VersionId,
        /// A half-open byte range.
        range: (u64, u64),
    },
    /// One page of all versions, of this group's keys only.
    Versions(VersionsRequest),
    /// The cluster time, as known to this group.
    Time,
    /// The oldest pending events for an event target, and the backlogs of all event targets.
    Events { target: String, limit: u32 },
    /// The parts of a multipart object, by their original part numbers.
    ObjectParts {
        bucket: BucketId,
        key: ObjectKey,
        /// The command that created the version.
        version: CommandId,
        /// The S3 version id.
        id: VersionId,
        after: u32,
        limit: u32,
    },
    /// The progress of this group's lifecycle scan.
    Lifecycle,
    /// This group's usage for the first [`USAGE_BUCKETS_MAX`] of these buckets, in order.
    Usage { buckets: Vec<BucketId> },
    /// Small objects that are worth repacking.
    Repackable {
        /// Resume the scan after this row key.
        after: Option<Vec<u8>>,
        /// Number of rows to scan; capped at 1,000.
        limit: u32,
        /// Maximum object size.
        bytes_max: u32,
    },
    /// The number of stripes of each shape.
    Shapes,
}

/// Selects stripe rows through the secondary index, without a full scan.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum StripeSelector {
    /// Rows of a placement group.
    Group(PlacementGroupId),
    /// Rows that have an override for this shard of the group.
    OverrideFrom(PlacementGroupId, ShardIndex),
    /// Rows that have an override to this disk.
    OverrideOn(DiskId),
}
