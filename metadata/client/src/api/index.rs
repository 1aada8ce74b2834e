//! Commands and queries of metadata groups 1..n. These Raft groups form the object index, which
//! holds objects, uploads and one row per stripe. Group 0 holds the cluster configuration.
//!
//! The reply to a command sent under a lease is stored, so that a retransmission is not applied
//! twice. To *release* data is to drop the references to its stripes, so that its shards can be
//! deleted. `docs/ARCHITECTURE.md` defines the other terms.

mod append;
mod crc;
mod import;
mod lifecycle;
mod rejection;
mod repack;
pub mod replication;
mod responses;
mod restripe;
mod usage;
mod versions;

pub use append::{
    Append, AppendRejection, CHUNKS_MAX, Chunk, ExplicitHeaders, MergedChunk, UnmergedObject,
    UnmergedPage,
};
pub use crc::concat_crcs;
pub use import::{
    IMPORT_DOCUMENT, IMPORT_PROGRESS_GROUP, ImportProgress, ImportScan, ImportState,
    KeyImportState, TOMBSTONES_DOCUMENT,
};
pub use lifecycle::LifecycleScanProgress;
pub use rejection::IndexRejection;
pub use repack::{ReclaimCandidate, ReclaimPage, RepackCandidate, RepackPage, is_worth_reclaiming};
pub use responses::{
    IndexResponse, ListEntry, ListPage, ListRequest, ObjectView, PartPage, PendingRelease,
    SEGMENTS_MAX, STRIPE_STATES_MAX, STRIPES_MAX, Segment, StripePage, StripeState,
    UploadPartsPage, UploadView, VersionedIndexResponse,
};
pub use restripe::{RestripedCopy, ShapeCounts};
pub use usage::{BucketUsage, QuotaShare, USAGE_BUCKETS_MAX, Usage};
pub use versions::{
    AttributeChange, DeleteConditions, Event, EventBacklog, EventKind, EventNotification,
    EventPage, ListVersionsRequest, NewVersion, VersionEntry, VersionListEntry, VersionPage,
};

use serde::{Deserialize, Serialize};
use std::num::NonZeroU32;
use tenfour_types::{
    Attributes, BucketId, Checksum, ChecksumKind, CommandId, ConfigVersion, DiskId, ETag,
    Encryption, Epoch, Extent, Headers, LeaseId, Manifest, MetaGroupId, ObjectKey, PartRef,
    PlacementGroupId, ShardIndex, StripeId, StripeRow, UploadId, VersionId, VersionRef,
};

/// A change to one of metadata groups 1..n.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum IndexCommand {
    /// Atomically stores `manifest` as the object, and adds the rows of the stripes that hold its
    /// data.
    PutObject {
        bucket: BucketId,
        key: ObjectKey,
        precondition: Precondition,
        /// The new object's manifest; `manifest.version` must equal this command's id.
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
        /// Headers for the object that the upload will create.
        headers: Headers,
        /// The checksum algorithm that the client chose. The flag is true for a full-object
        /// checksum, and false for a composite one.
        checksum: Option<(ChecksumKind, bool)>,
        created_ms: u64,
    },
    /// Stores a part, replacing any earlier one with the same number.
    PutPart {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
        /// `part.version` must equal this command's id.
        part: Part,
        /// The stripes that the extents reference.
        stripes: Vec<StripeRow>,
    },
    /// Completes an upload. The manifest's body lists each part by its number and by the id of the
    /// command that stored it. The completion is rejected if a listed part has been replaced since.
    /// Parts that are not listed are released. A repeated completion returns the same reply as the
    /// original one.
    CompleteUpload {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
        precondition: Precondition,
        /// The completed object's manifest; `manifest.version` must equal this command's id.
        manifest: Manifest,
    },
    /// Aborts an upload, and releases its parts.
    AbortUpload {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
    },
    /// Applies a change from group 0. Fences are numbered, so repeating one has no effect. Sent
    /// internally by the leader of group 0.
    Fence {
        /// The fence's sequence number in group 0.
        fence_number: u64,
        fence: Fence,
    },
    /// Advances a lease's [`Watermark`], which says which of the gateway's commands, stripe writes
    /// and reads have finished. The stored replies to finished commands are discarded. The data of
    /// overwritten or deleted objects is released once `Watermark::reads_below` shows that no
    /// reader can still see it.
    AdvanceWatermark {
        lease: LeaseId,
        watermark: Watermark,
    },
    /// Removes the overrides of shards that repair has moved back to their home disks. A shard is
    /// skipped if its override or its home disk has changed in the meantime.
    ///
    /// Nodes send this command without a lease, so its reply is not stored.
    ClearOverrides {
        /// Epoch of the cluster map that defines the home disks. Must not be later than the epoch
        /// of the last `Epoch` fence that this group has committed.
        epoch: Epoch,
        shards: Vec<DisplacedShard>,
    },
    /// Adds the next batch of stripe rows to the secondary index that [`StripeSelector`] uses. The
    /// group's leader repeats this command until the index is complete.
    BuildStripeIndex { limit: u32 },
    /// Updates the overrides of shards that repair has moved to other nodes. Repair does this when
    /// one node holds too many shards of a stripe. A shard is skipped if its override has changed
    /// in the meantime.
    SpreadShards {
        /// The shards, and their new disks.
        shards: Vec<(DisplacedShard, DiskId)>,
    },
    /// Like `PutObject`, for an object with attributes or in a versioned bucket.
    PutVersion {
        bucket: BucketId,
        key: ObjectKey,
        precondition: Precondition,
        /// `manifest.version` must equal this command's id. It is not the S3 version id.
        manifest: Manifest,
        /// The stripes that the extents reference.
        stripes: Vec<StripeRow>,
        new_version: NewVersion,
    },
    /// Like `CompleteUpload`, for an object with attributes or in a versioned bucket.
    CompleteVersionedUpload {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
        precondition: Precondition,
        /// `manifest.version` must equal this command's id. It is not the S3 version id.
        manifest: Manifest,
        new_version: NewVersion,
    },
    /// Permanently deletes one version, or deletes the object if no version is named. In a
    /// versioned bucket, deleting the object adds a delete marker.
    DeleteVersion {
        bucket: BucketId,
        key: ObjectKey,
        /// The version to delete permanently; `None` deletes the object.
        version: Option<VersionRef>,
        /// Conditions on the named version, or on the current object.
        conditions: DeleteConditions,
        /// Version parameters of the delete marker, if one is added.
        marker_params: NewVersion,
        /// The delete marker's timestamp, in milliseconds since the Unix epoch.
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
    /// Removes notification events that were delivered or dropped. The command is idempotent. A
    /// gateway sends it without a lease, so its reply is not stored.
    RemoveEvents {
        notification_target: String,
        /// Events below this number are removed.
        below_event_number: u64,
        /// The error from the last attempt to deliver the oldest remaining event; empty if there
        /// was none.
        error: String,
        /// Numbers of the removed events that were dropped rather than delivered.
        dropped_event_numbers: Vec<u64>,
    },
    /// Records the progress of this group's lifecycle scan, unless later progress is already
    /// recorded. A gateway sends this command without a lease, so its reply is not stored.
    RecordLifecycleProgress(LifecycleScanProgress),
    /// Adds the next batch of rows to their buckets' usage counters. The group's leader repeats
    /// this command until all rows are counted.
    CountUsage {
        /// Approximate maximum number of rows.
        limit: u32,
    },
    /// Replaces a version's extents with those of a new copy of its data, and changes nothing else.
    /// Rejected if the version's extents no longer equal `old_extents`.
    Repack {
        bucket: BucketId,
        key: ObjectKey,
        version: VersionRef,
        /// The version's extents when its data was copied.
        old_extents: Vec<Extent>,
        /// The new extents, with the same number of bytes.
        new_extents: Vec<Extent>,
        /// The stripes that `new_extents` reference.
        stripes: Vec<StripeRow>,
    },
    /// Prepares a split by counting the usage of the keys that will move to the new (child) group.
    /// The group's leader sends one command per batch of rows.
    CountUsageMovingToChild {
        /// Approximate maximum number of rows.
        limit: u32,
    },
    /// Removes the next batch of rows whose keys belong to another group after a split. Sent
    /// internally by the group's leader.
    TrimAfterSplit {
        /// Maximum number of rows to scan.
        limit: u32,
    },
    /// Replaces a plaintext version's data with an encrypted copy. The version keeps its id, ETag,
    /// dates, parts and other attributes, and no event is recorded.
    Encrypt {
        bucket: BucketId,
        key: ObjectKey,
        version: VersionRef,
        copy: EncryptedCopy,
    },
    /// Adds the next batch of stripe rows to the [`ShapeCounts`], which count stripes by their
    /// number of data shards. Later changes to a counted row update the counts. Gateways send this
    /// command only in small clusters. They send it without a lease, so its reply is not stored.
    CountShapes { limit: u32 },
    /// Replaces the data of a version, or of one of its parts, with a copy in new stripes. Used to
    /// change the number of data shards per stripe. Nothing else changes.
    Restripe {
        bucket: BucketId,
        key: ObjectKey,
        version: VersionRef,
        copy: RestripedCopy,
    },
    /// Inserts a version or delete marker that was copied from another store. It is placed among
    /// the key's versions in version id order. Its timestamp is kept, and no event is recorded.
    ///
    /// Rejected with `PreconditionFailed` if the key already has this version, so repeating a copy
    /// changes nothing. A null version replaces only an older null version.
    InsertCopiedVersion {
        bucket: BucketId,
        key: ObjectKey,
        /// `manifest.version` must equal this command's id. If the manifest's body lists parts, the
        /// command also completes their multipart upload.
        manifest: Manifest,
        /// The stripes that the extents reference.
        stripes: Vec<StripeRow>,
        /// All attributes, including the version id and the delete-marker flag.
        attributes: Attributes,
    },
    /// Like `DeleteVersion` without a version, but also queues the new delete marker for
    /// replication.
    AddReplicatedMarker {
        bucket: BucketId,
        key: ObjectKey,
        conditions: DeleteConditions,
        marker_params: NewVersion,
        deleted_ms: u64,
    },
    /// Changes a bucket's replication queue. A gateway sends this command without a lease, so its
    /// reply is not stored.
    ChangeReplicationQueue {
        bucket: BucketId,
        change: replication::QueueChange,
    },
    /// Adds an import tombstone for a key. An import copies a bucket from another store. The
    /// tombstone makes `InsertCopiedVersion` reject imported versions of the key, so that the
    /// import cannot bring back a deleted object.
    AddImportTombstone {
        bucket: BucketId,
        key: ObjectKey,
        /// If set, the tombstone takes effect only when a version of the key is deleted
        /// permanently. Until then, the tombstone row only records whether a client has changed the
        /// key's tags or Object Lock settings.
        is_deferred: bool,
    },
    /// Cleans up after an import has ended, by removing its progress record and a batch of its
    /// tombstones. Returns `Deleted`, with `existed` set if any tombstones were removed.
    ///
    /// The gateway sends this command without a lease, but the command's config version is still
    /// checked.
    ClearImport { bucket: BucketId },
    /// Records an import's progress. An import makes numbered passes over the source store. The
    /// command is ignored if the pass in `progress` has already finished, or if a later pass is
    /// recorded. The gateway sends this command without a lease.
    RecordImportProgress {
        bucket: BucketId,
        progress: Box<ImportProgress>,
    },
    /// Keeps an overwritten or deleted version readable until `UnpinVersion`, or until the sender's
    /// lease ends. Rejected with `NoSuchVersion` if the version is still live, or if its data has
    /// already been released.
    PinVersion {
        bucket: BucketId,
        key: ObjectKey,
        /// The command that created the version.
        version_command_id: CommandId,
    },
    UnpinVersion {
        bucket: BucketId,
        key: ObjectKey,
        version_command_id: CommandId,
        /// The id of the `PinVersion` command.
        pin_command_id: CommandId,
    },
    /// Like `ChangeAttributes`, but the version's replication task records which attribute has
    /// changed, so that the replica keeps its other attributes.
    ChangeReplicatedAttributes {
        bucket: BucketId,
        key: ObjectKey,
        version: Option<VersionRef>,
        change: AttributeChange,
        notification: Option<EventNotification>,
    },
    /// Like `Encrypt`, for a multipart object whose stripe rows do not fit into one command. The
    /// ciphertext has been stored as the parts of `upload`, which this command consumes.
    EncryptFromUpload {
        bucket: BucketId,
        key: ObjectKey,
        version: VersionRef,
        /// Has neither extents nor stripes.
        copy: EncryptedCopy,
        upload: UploadId,
        /// The upload's parts. The command is rejected if one of them has been replaced.
        parts: Vec<PartRef>,
    },
    /// Adds bytes to the end of an object, or creates it at offset 0.
    Append {
        bucket: BucketId,
        key: ObjectKey,
        append: Box<Append>,
    },
    /// Replaces adjacent chunks of an appended object with one copy, and changes nothing else.
    /// Rejected with `PreconditionFailed` unless both ends of the copy are still ends of chunks.
    ReplaceChunks {
        bucket: BucketId,
        key: ObjectKey,
        copy: MergedChunk,
    },
    /// Records that the object has been merged as it was listed, with the new `merged_below`. It
    /// leaves the queue unless it has grown since.
    RecordMerge(UnmergedObject),
    /// Removes a batch of a cache bucket's expired objects and uploads, and of the objects beyond its
    /// quota. Sent by the group's leader.
    TrimCache { bucket: BucketId },
    /// Replaces `Append` from level 6 on. It checks `explicit_headers` too, and a retry is also
    /// recognized if the append was empty, or the object has since been encrypted or versioned.
    StrictAppend {
        bucket: BucketId,
        key: ObjectKey,
        append: Box<Append>,
        explicit_headers: ExplicitHeaders,
    },
}

/// An encrypted copy of a version's data. Its shards are durable, but no metadata refers to them
/// yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EncryptedCopy {
    /// The [`Manifest::version`] of the data that was copied. The command fails with
    /// `PreconditionFailed` if the manifest's version has changed since.
    pub source_manifest_version: CommandId,
    /// The wrapped data key.
    pub encryption: Encryption,
    /// The extents of the whole ciphertext, in order. No extent spans two parts of a multipart
    /// object.
    pub extents: Vec<Extent>,
    /// The stripes that the extents reference.
    pub stripes: Vec<StripeRow>,
}

/// A shard that is stored on a disk other than its home, and therefore has an override.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DisplacedShard {
    pub stripe: StripeId,
    pub shard_index: ShardIndex,
    /// The disk that the override names.
    pub disk: DiskId,
}

/// A numbered change in the cluster configuration group (group 0), which every other metadata group
/// also commits, in order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Fence {
    /// Buckets or users changed. Commands authorized under an earlier config version must be
    /// authorized again.
    Config(ConfigVersion),
    /// Announces a new cluster map epoch. If placement group slots moved in that epoch, `Moves`
    /// fences that list those moves come first.
    ///
    /// A stripe that was written under an earlier epoch can still be committed after this fence.
    /// Such a stripe gets an override for each shard whose slot has moved.
    Epoch(Epoch),
    /// A batch of an epoch's slot moves. The epoch's `Epoch` fence follows the last batch.
    Moves {
        epoch: Epoch,
        /// At most [`SLOT_MOVES_PER_FENCE_MAX`] of the epoch's moves.
        moves: Vec<SlotMove>,
    },
    /// The metadata group of each of the 1,024 key slots.
    KeySlotOwners(Vec<MetaGroupId>),
    LeaseGranted(LeaseId),
    /// Commits under the lease are rejected from now on.
    LeaseEnded(LeaseId),
    /// The bucket is being deleted, and commits to it are rejected.
    BucketClosed(BucketId),
    /// The attempt to delete the bucket failed because it was not empty. The bucket accepts commits
    /// again.
    BucketReopened(BucketId),
    /// The bucket was deleted.
    BucketRemoved(BucketId),
    /// Commits that place shards on these disks are rejected from now on. The disks no longer have
    /// placement group slots, so only a write that used an older map can send such a commit.
    DisksClosed(Vec<DiskId>),
    /// Reverses `DisksClosed`.
    DisksOpened(Vec<DiskId>),
    /// The cluster time, as agreed by a majority of machines, in milliseconds since the Unix epoch.
    /// It never decreases.
    Time(u64),
    /// Each group's share of a bucket's quota. Commits that exceed the share are rejected.
    QuotaShares {
        bucket: BucketId,
        /// Incremented each time the quota is redistributed among the groups.
        revision: u64,
        /// A group that is not listed has no limit.
        shares: Vec<(MetaGroupId, QuotaShare)>,
    },
    /// A split has started. Some of the `parent` group's keys will move to the new `child` group.
    SplitStarted {
        parent: MetaGroupId,
        child: MetaGroupId,
        /// The key slots that move to the child, in order.
        moving_key_slots: Vec<u16>,
    },
    /// The split was cancelled, and the parent keeps all its keys.
    SplitCancelled {
        parent: MetaGroupId,
    },
    /// The moving keys now belong to the child, and the parent rejects requests for them.
    Split {
        parent: MetaGroupId,
        child: MetaGroupId,
        /// The metadata group of each of the 1,024 key slots, from now on.
        key_slot_owners: Vec<MetaGroupId>,
        /// The config version that announces the split.
        config_version: ConfigVersion,
    },
    /// Used instead of `Split` from feature level 4 on.
    ///
    /// The two differ only if the quota usage of the moving keys was not counted in advance. In
    /// that case, this fence divides each of the parent's quota shares equally between the parent
    /// and the child. `Split` leaves the child without a limit.
    SplitWithShares {
        parent: MetaGroupId,
        child: MetaGroupId,
        key_slot_owners: Vec<MetaGroupId>,
        config_version: ConfigVersion,
    },
    /// The limits of a cache bucket. Each group derives its share of the quota from its key slots.
    CacheLimits {
        bucket: BucketId,
        expire_after_s: NonZeroU32,
        quota: QuotaShare,
    },
    /// Names the lease that holds data for the newest backup. It does not hold cached data.
    BackupLease(LeaseId),
}

/// Maximum number of slot moves per fence. This keeps the fence's Raft entry far below the size
/// limit.
pub const SLOT_MOVES_PER_FENCE_MAX: usize = 16 << 10;

/// The reassignment of a placement group's slot to another disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SlotMove {
    pub placement_group: PlacementGroupId,
    pub shard_index: ShardIndex,
    pub source_disk: DiskId,
    pub destination_disk: DiskId,
}

/// A gateway's report to one metadata group of which of its commands, stripe writes and reads have
/// finished. Everything below each field's value has finished.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Watermark {
    /// Every command of the lease with a lower sequence number has completed, and the gateway has
    /// received its reply.
    pub commands_below: u64,
    /// Every stripe written under the lease whose id has a lower counter is committed or abandoned.
    pub stripes_below: u64,
    /// The gateway has finished every read that looked up its metadata at a lower Raft log index.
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
    /// The object must have been created by the command with this id (see `Manifest::version`).
    Version(CommandId),
}

/// The reply to an [`IndexCommand`]. It is stored, so that a retransmitted command gets the same
/// reply.
pub type IndexReply = Result<IndexSuccess, IndexRejection>;

/// The result of a successful command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum IndexSuccess {
    Done,
    /// For `DeleteObject`.
    Deleted {
        existed: bool,
    },
    /// For `CompleteUpload`: the id of the command that created the object, and the object's ETag.
    /// If the upload was already completed, both come from the first completion.
    Completed {
        version_command_id: CommandId,
        etag: ETag,
    },
    /// For `PutVersion` and `ChangeAttributes`: the version id.
    Version(VersionId),
    /// For `CompleteVersionedUpload`: like `Completed`, with the version id.
    CompletedVersion {
        version_command_id: CommandId,
        etag: ETag,
        /// The S3 version id.
        version_id: VersionId,
    },
    /// For `DeleteVersion`.
    VersionDeleted {
        /// The new delete marker or the deleted version; `None` if there was neither.
        version_id: Option<VersionId>,
        /// Whether `version_id` identifies a delete marker.
        is_delete_marker: bool,
    },
    /// For `ChangeReplicationQueue`, after one batch of a scan that queues existing versions.
    Scanned {
        is_finished: bool,
    },
    /// For `Append`: the object's ETag after the append.
    Appended(ETag),
}

/// One part of an upload.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Part {
    /// The part number, from 1 to 10,000.
    pub number: u32,
    /// The command that committed the part.
    pub command_id: CommandId,
    pub size: u64,
    /// The MD5 of the part's data.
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
    /// An object's manifest, and the segments of a byte range. A segment is a contiguous range of
    /// the object that is stored in one stripe.
    Object {
        bucket: BucketId,
        key: ObjectKey,
        /// The half-open byte range whose segments are returned; `None` for HEAD.
        range: Option<(u64, u64)>,
    },
    /// More segments of a version that is being read.
    ///
    /// A version that is overwritten or deleted meanwhile remains readable. It is released only
    /// when the reader's `Watermark::reads_below` passes the Raft log index of that change.
    Segments {
        bucket: BucketId,
        key: ObjectKey,
        version_command_id: CommandId,
        /// A half-open byte range.
        range: (u64, u64),
    },
    /// One page of a listing, of this group's keys only.
    List(ListRequest),
    /// A page of this group's uploads in progress. The page starts after the key and upload id in
    /// `after`. It has at most `limit` or `LIST_KEYS_MAX` uploads, whichever is lower. The only
    /// header returned for an upload is its storage class.
    Uploads {
        bucket: BucketId,
        prefix: String,
        after: Option<(String, Option<UploadId>)>,
        limit: u32,
    },
    /// An upload, with up to `limit` of its parts that follow `after_part_number`.
    Parts {
        bucket: BucketId,
        key: ObjectKey,
        upload: UploadId,
        after_part_number: u32,
        limit: u32,
    },
    /// Whether this group holds no versions and no uploads of the bucket.
    IsEmpty { bucket: BucketId },
    /// Stripe rows in id order, for checks and repair. A page is the last one if it has fewer than
    /// min(`limit`, [`STRIPES_MAX`]) rows.
    Stripes { after: Option<StripeId>, limit: u32 },
    /// An object's manifest, and the segments of one part. The manifest's body lists only that
    /// part, and is empty if the part does not exist. For a non-multipart object, the body is empty
    /// and the segments cover the whole object.
    ObjectPart {
        bucket: BucketId,
        key: ObjectKey,
        /// The part's position in the object, starting at 1.
        part_position: u32,
    },
    /// Like `Stripes`, but only rows with overrides.
    StripesWithOverrides { after: Option<StripeId>, limit: u32 },
    /// The state of each of these stripes, in order. Only the first [`STRIPE_STATES_MAX`] are
    /// looked up.
    StripeStates { stripes: Vec<StripeId> },
    /// The oldest overwritten or deleted data that is waiting to be released. A gateway sends this
    /// query to learn whether its own reads are blocking the release.
    PendingRelease,
    /// Like `Stripes`, but only rows that match a selector. A row that matches several selectors is
    /// returned once.
    StripesMatching {
        selectors: Vec<StripeSelector>,
        after: Option<StripeId>,
        /// Approximate maximum number of results.
        limit: u32,
    },
    /// The ids of the stripes in some placement groups.
    StripeIds {
        placement_groups: Vec<PlacementGroupId>,
        after: Option<StripeId>,
        up_to: Option<StripeId>,
        /// Approximate maximum number of results.
        limit: u32,
    },
    /// Like `Object` and `ObjectPart`, for a specific version, which may be a delete marker.
    Version {
        bucket: BucketId,
        key: ObjectKey,
        /// `None` selects the current version, which may be a delete marker.
        version: Option<VersionRef>,
        /// As in `Object`.
        range: Option<(u64, u64)>,
        /// As in `ObjectPart`.
        part_position: Option<u32>,
    },
    /// Like `Segments`, for a version that may be noncurrent.
    VersionSegments {
        bucket: BucketId,
        key: ObjectKey,
        /// The command that created the version.
        version_command_id: CommandId,
        version_id: VersionId,
        /// A half-open byte range.
        range: (u64, u64),
    },
    /// Like `List`, but lists all versions.
    Versions(ListVersionsRequest),
    /// The cluster time, as known to this group.
    Time,
    /// The oldest pending events for one notification target, and the backlogs of all notification
    /// targets.
    Events {
        notification_target: String,
        limit: u32,
    },
    /// A page of a completed multipart object's parts, with the part numbers that the client gave
    /// them.
    ObjectParts {
        bucket: BucketId,
        key: ObjectKey,
        /// The command that created the version.
        version_command_id: CommandId,
        version_id: VersionId,
        after_part_number: u32,
        limit: u32,
    },
    /// The progress of this group's lifecycle scan.
    Lifecycle,
    /// The usage of each of these buckets within this group, in order. Only the first
    /// [`USAGE_BUCKETS_MAX`] are looked up.
    Usage { buckets: Vec<BucketId> },
    /// Small objects that are worth repacking. Repacking rewrites an object into a stripe that it
    /// shares with other objects.
    Repackable {
        /// Resume the scan after this row key.
        after: Option<Vec<u8>>,
        /// Number of rows to scan; capped at 1,000.
        limit: u32,
        /// Maximum object size.
        bytes_max: u32,
    },
    /// The number of stripes of each shape (number of data shards).
    Shapes,
    /// Looks up several keys at once. For each key, returns the current version and the segments of
    /// the given half-open byte range. When the response arrives, the caller must check that no
    /// split has moved these keys to another group.
    Objects {
        bucket: BucketId,
        keys_and_ranges: Vec<(ObjectKey, (u64, u64))>,
    },
    /// The replication backlogs of up to [`replication::BACKLOGS_MAX`] buckets, in order.
    ReplicationBacklogs { after: Option<BucketId> },
    /// One page of a bucket's replication queue.
    ReplicationTasks {
        bucket: BucketId,
        state: replication::TaskState,
        /// The cursor from the previous page.
        after: Option<Vec<u8>>,
    },
    /// The import state of the given keys and prefixes. Returns results for at most `LIST_KEYS_MAX`
    /// keys and as many prefixes.
    ImportState {
        bucket: BucketId,
        keys: Vec<ObjectKey>,
        prefixes: Vec<String>,
    },
    /// The progress of a bucket's import.
    ImportProgress { bucket: BucketId },
    /// An appended object's chunks, from the one that holds the byte at `offset`. Other objects have
    /// none.
    Chunks {
        bucket: BucketId,
        key: ObjectKey,
        version_command_id: CommandId,
        offset: u64,
    },
    /// One page of the objects that have been appended to since they were last merged.
    Unmerged { start: Option<CommandId> },
    /// An object's size, or 0 if it does not exist. While that equals `size`, the leader delays its
    /// response for a fraction of a second. Not linearizable.
    SizeChange {
        bucket: BucketId,
        key: ObjectKey,
        size: u64,
    },
    /// Up to [`STRIPES_MAX`] stripes that cache buckets have freed, from the position `start` on.
    /// Only a hint for garbage collection: old entries are dropped, and another group may still
    /// need a stripe.
    FreedCacheStripes { start: u64 },
    /// Small objects whose stripes would take less space if they held only their live data. The
    /// fields are those of `Repackable`.
    Reclaimable {
        after: Option<Vec<u8>>,
        limit: u32,
        bytes_max: u32,
    },
}

/// Selects stripe rows through the secondary index, without a full scan.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum StripeSelector {
    /// Rows of a placement group.
    PlacementGroup(PlacementGroupId),
    /// Rows of this placement group that have an override for this shard index.
    OverridesOfSlot(PlacementGroupId, ShardIndex),
    /// Rows with an override that points to this disk.
    OverridesToDisk(DiskId),
}
