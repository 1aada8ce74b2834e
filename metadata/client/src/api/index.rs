//! Groups 1..n: objects, uploads and the stripe table.

mod lifecycle;
mod rejection;
mod repack;
mod responses;
mod usage;
mod versions;

pub use lifecycle::LifecycleRound;
pub use rejection::IndexRejection;
pub use repack::{RepackPage, Repackable};
pub use responses::{
    IndexResponse, IndexResponseAt, ListEntry, ListPage, ListRequest, ObjectView, PartPage, PartView,
    PendingRelease, SEGMENTS_MAX, STRIPE_STATES_MAX, STRIPES_MAX, Segment, StripePage, StripeState,
    UploadView,
};
pub use usage::{BucketUsage, QuotaShare, USAGE_BUCKETS_MAX, Usage};
pub use versions::{
    AttributeChange, Backlog, Conditions, Event, EventKind, EventNotification, EventPage, NewVersion,
    VersionEntry, VersionListEntry, VersionPage, VersionsRequest,
};

use serde::{Deserialize, Serialize};
use tenfour_types::{
    BucketId, Checksum, ChecksumKind, CommandId, ConfigVersion, ETag, Encryption, Epoch, Extent, GroupId,
    Headers, LeaseId, Manifest, MetaGroupId, ObjectKey, ShardIndex, StripeId, StripeRow, TargetId, UploadId,
    VersionId, VersionRef,
};

/// A change to an index group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum IndexCommand {
    /// Makes `manifest` the object, its stripes known, in one step. The manifest's body is extents of `stripes`.
    PutObject {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// What must hold of the object that is there.
        precondition: Precondition,
        /// The new version; its `version` is the command's id.
        manifest: Manifest,
        /// The stripes that its extents name.
        stripes: Vec<StripeRow>,
    },
    /// Removes the object, if there is one (S3: deleting what is not there succeeds).
    DeleteObject {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// What must hold of the object that is there.
        precondition: Precondition,
    },
    /// Begins a multipart upload; its id is the command's.
    CreateUpload {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// What the object will carry.
        headers: Headers,
        /// The checksum that the client announced: its kind and whether it is of the whole object.
        checksum: Option<(ChecksumKind, bool)>,
        /// For listings, milliseconds since 1970.
        created_ms: u64,
    },
    /// A part has arrived, in place of an earlier one of its number.
    PutPart {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// Its upload.
        upload: UploadId,
        /// The part; its `version` is the command's id.
        part: Part,
        /// The stripes that its extents name.
        stripes: Vec<StripeRow>,
    },
    /// Makes the upload's parts the object. The manifest's body names parts by number and version, all of which must be the
    /// upload's current ones; the upload's other parts are let go. Completing again what was completed returns the first reply.
    CompleteUpload {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// The upload.
        upload: UploadId,
        /// What must hold of the object that is there.
        precondition: Precondition,
        /// The new version; its `version` is the command's id.
        manifest: Manifest,
    },
    /// Lets the upload and its parts go.
    AbortUpload {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// The upload.
        upload: UploadId,
    },
    /// A decision of group 0 reaches this group (internal: sent by the fence driver). Fences are numbered; one that was
    /// committed already changes nothing.
    Fence {
        /// Its number in group 0.
        number: u64,
        /// What was decided.
        fence: Fence,
    },
    /// A gateway's progress: replies below it are forgotten, and what was replaced before every reader's floor is let go.
    Watermark {
        /// Whose.
        lease: LeaseId,
        /// How far.
        watermark: Watermark,
    },
    /// Repair has stored shards at home that were elsewhere, or lost: their overrides go. Sent by a node under no lease, and not
    /// recorded: a shard whose override is another one by now, or whose slot has moved since, is left as it is.
    BringHome {
        /// The epoch of the map that says where home is: no later than the one that this group was fenced to.
        epoch: Epoch,
        /// The shards.
        shards: Vec<DisplacedShard>,
    },
    /// The next rows of the stripe table are taken into the secondary index, by [`StripeSelector`] (internal: the group's leader sends it until all are).
    ListStripes {
        /// At most so many.
        limit: u32,
    },
    /// Repair has stored shards that are away from home on other targets, since too many of their stripe were on one node: their overrides name these
    /// from now on. As with `BringHome`, a shard whose override is another one by now is left as it is.
    SpreadShards {
        /// The shards, and where they are now.
        shards: Vec<(DisplacedShard, TargetId)>,
    },
    /// As `PutObject`, of an object that has attributes, or whose bucket keeps versions.
    PutVersion {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// What must hold of the current object.
        precondition: Precondition,
        /// The new version; its `version` is the command's id.
        manifest: Manifest,
        /// The stripes that its extents name.
        stripes: Vec<StripeRow>,
        /// What becomes of the version before, and what the new one has beside its bytes.
        new: NewVersion,
    },
    /// As `CompleteUpload`, of the same objects as `PutVersion`.
    CompleteVersion {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// The upload.
        upload: UploadId,
        /// What must hold of the current object.
        precondition: Precondition,
        /// The new version; its `version` is the command's id.
        manifest: Manifest,
        /// As of `PutVersion`.
        new: NewVersion,
    },
    /// Deletes the object, which leaves a marker where the bucket keeps versions; or one version for ever.
    DeleteVersion {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// The version that goes for ever; `None`: the object is deleted.
        version: Option<VersionRef>,
        /// What must hold of the version that is named, or of the current object.
        conditions: Conditions,
        /// How the marker becomes a version.
        marker: NewVersion,
        /// When, for the marker: milliseconds since 1970.
        deleted_ms: u64,
        /// Retention in governance mode does not hold it.
        bypass_governance: bool,
    },
    /// Changes what belongs to a version beside its bytes.
    ChangeAttributes {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// Which version; `None` for the current object.
        version: Option<VersionRef>,
        /// What becomes of it.
        change: AttributeChange,
        /// Who is to be told.
        notice: Option<EventNotification>,
    },
    /// Events have been delivered to a target or given up, and are forgotten. Sent by a gateway under no lease, and not recorded: repeated, it changes nothing.
    ForgetEvents {
        /// The target's name.
        target: String,
        /// Those below this number.
        below: u64,
        /// Why the next one could not be delivered; empty when nothing is wrong.
        error: String,
        /// Those of them that were given up, and not delivered.
        dropped: Vec<u64>,
    },
    /// How far lifecycle is with this group's rows. Sent by a gateway under no lease, and not recorded: it changes nothing when a later
    /// round is known.
    RecordLifecycle(LifecycleRound),
    /// The next rows are counted to what their buckets hold (internal: the group's leader sends it until all are).
    CountUsage {
        /// At most about so many.
        limit: u32,
    },
    /// The bytes of a version were stored again, and lie there from now on; nothing else of it changes. Refused when they are not where they were read.
    Repack {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// Which version.
        version: VersionRef,
        /// Where they were read.
        from: Vec<Extent>,
        /// Where they are now: as many.
        to: Vec<Extent>,
        /// The stripes that `to` names.
        stripes: Vec<StripeRow>,
    },
    /// The next rows of the keys that are to leave with a split are counted to what their buckets hold of them (internal: sent by the group's leader).
    CountLeaving {
        /// At most about so many.
        limit: u32,
    },
    /// The next rows of keys that are another group's since a split are removed (internal: sent by the group's leader).
    Trim {
        /// Look at so many at most.
        limit: u32,
    },
    /// Rebinds a plaintext version to an encrypted copy of its bytes. Its id, ETag, dates, parts and other attributes stay, and no event is recorded.
    Encrypt {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// Which version.
        version: VersionRef,
        /// The new bytes.
        copy: EncryptedCopy,
    },
}

/// The ciphertext of a version, durable but not yet committed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EncryptedCopy {
    /// The [`Manifest::version`] that was read. The command fails with `PreconditionFailed` if the version has another one by now.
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
    /// Its stripe.
    pub stripe: StripeId,
    /// Which of the 14.
    pub index: ShardIndex,
    /// The target that its override names.
    pub target: TargetId,
}

/// A decision of group 0.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Fence {
    /// Buckets or users changed: commands authorised by an earlier version are looked at again.
    Config(ConfigVersion),
    /// A new map: shards written by an earlier one whose slot moved become overrides. Its moves came in `Moves` before it.
    Epoch(Epoch),
    /// Some of the slots that move with an epoch; its `Epoch` follows.
    Moves {
        /// The epoch.
        epoch: Epoch,
        /// At most [`MOVES_MAX`] of its moves.
        moves: Vec<SlotMove>,
    },
    /// The metadata group of each of the 1,024 key slots.
    Slots(Vec<MetaGroupId>),
    /// A lease began.
    LeaseGranted(LeaseId),
    /// A lease is dead: commits under it are refused.
    LeaseEnded(LeaseId),
    /// A bucket's incarnation is closing: commits into it are refused.
    BucketClosed(BucketId),
    /// It was not empty: commits are taken again.
    BucketReopened(BucketId),
    /// It is removed for ever.
    BucketRemoved(BucketId),
    /// Commits that have shards on these targets are refused: they were written by a map in which the targets had slots.
    TargetsClosed(Vec<TargetId>),
    /// They are taken again.
    TargetsOpened(Vec<TargetId>),
    /// What time it is, by most machines of the cluster: milliseconds since 1970. It never goes back.
    Time(u64),
    /// How much of a bucket's quota each group has: commits beyond that are refused.
    QuotaShares {
        /// The bucket.
        bucket: BucketId,
        /// Rises with every dealing.
        revision: u64,
        /// Of each group; one that is not named has no limit.
        shares: Vec<(MetaGroupId, QuotaShare)>,
    },
    /// Some of a group's keys are to become those of a new one.
    SplitStarted {
        /// The group.
        parent: MetaGroupId,
        /// The new one.
        child: MetaGroupId,
        /// The key slots that leave, in order.
        slots: Vec<u16>,
    },
    /// They stay.
    SplitCancelled {
        /// The group.
        parent: MetaGroupId,
    },
    /// They are the new one's from here on: the parent refuses them.
    Split {
        /// The group.
        parent: MetaGroupId,
        /// The new one.
        child: MetaGroupId,
        /// The metadata group of each of the 1,024 key slots, from now on.
        slots: Vec<MetaGroupId>,
        /// The version of buckets and users that tells of it.
        since: ConfigVersion,
    },
}

/// Most moves of one fence: a Raft entry with them stays far below its limit.
pub const MOVES_MAX: usize = 16 << 10;

/// A slot of a placement group that has another target from some epoch on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SlotMove {
    /// The placement group.
    pub group: GroupId,
    /// Its slot.
    pub index: ShardIndex,
    /// The target before the epoch.
    pub from: TargetId,
    /// The target since.
    pub to: TargetId,
}

/// How far a gateway is, in one index group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Watermark {
    /// Every command of the lease below this sequence is decided, and its reply was seen.
    pub commands_below: u64,
    /// Every stripe of the lease below this counter is committed or given up.
    pub stripes_below: u64,
    /// Every read of the lease that saw this group at a log index below this one has ended.
    pub reads_below: u64,
}

/// What must hold of the object that is there when a write is applied.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Precondition {
    /// Anything.
    #[default]
    None,
    /// `If-None-Match: *`: there is none.
    Absent,
    /// `If-Match`: it has one of these ETags.
    Match(Vec<ETag>),
    /// `If-Match: *`: there is one.
    Present,
    /// It is exactly this version.
    Version(CommandId),
}

/// The reply to an [`IndexCommand`]; kept for a repeated command.
pub type IndexReply = Result<IndexDone, IndexRejection>;

/// A change that happened.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum IndexDone {
    /// Nothing more to say.
    Done,
    /// `DeleteObject`: whether there was one.
    Deleted {
        /// Whether there was one.
        existed: bool,
    },
    /// `CompleteUpload`: the version that the object has (the first one, if it was completed before).
    Completed {
        /// The version.
        version: CommandId,
        /// Its ETag.
        etag: ETag,
    },
    /// `PutVersion` and `ChangeAttributes`: the version.
    Version(VersionId),
    /// `CompleteVersion`: as `Completed`.
    CompletedVersion {
        /// The version.
        version: CommandId,
        /// Its ETag.
        etag: ETag,
        /// What clients call it.
        id: VersionId,
    },
    /// `DeleteVersion`.
    VersionDeleted {
        /// The marker that was made, or the version that is gone; `None` when there was none.
        id: Option<VersionId>,
        /// Whether that is a marker.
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
    /// Its length.
    pub size: u64,
    /// The MD5 of its bytes.
    pub etag: ETag,
    /// What was verified or computed on the way in.
    pub checksums: Vec<Checksum>,
    /// For listings, milliseconds since 1970.
    pub modified_ms: u64,
    /// Where its bytes are.
    pub extents: Vec<Extent>,
}

/// A linearizable read of an index group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum IndexQuery {
    /// An object's manifest, and where the bytes of a range are.
    Object {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// Segments that overlap this range of object bytes (first, past the last) are wanted; `None` for HEAD.
        range: Option<(u64, u64)>,
    },
    /// More segments of a version that was read before, also when it has been replaced since (until the reader's watermark passes).
    Segments {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// Which version.
        version: CommandId,
        /// The range, first and past the last.
        range: (u64, u64),
    },
    /// One page of a listing, of this group's keys only.
    List(ListRequest),
    /// Uploads in progress, of this group's keys only: those after (key, upload), at most `limit` and `LIST_KEYS_MAX`. Of their
    /// headers they have the storage class alone.
    Uploads {
        /// The bucket.
        bucket: BucketId,
        /// Keys that begin with this.
        prefix: String,
        /// After this one.
        after: Option<(String, Option<UploadId>)>,
        /// At most.
        limit: u32,
    },
    /// One upload with its parts after a number, at most `limit`.
    Parts {
        /// The bucket.
        bucket: BucketId,
        /// The key.
        key: ObjectKey,
        /// The upload.
        upload: UploadId,
        /// After this number.
        after: u32,
        /// At most.
        limit: u32,
    },
    /// Whether the bucket holds no object and no upload in this group.
    IsEmpty {
        /// The bucket.
        bucket: BucketId,
    },
    /// Stripe rows in the order of their ids, for checks and repair. There are no more when fewer come than `limit` and
    /// [`STRIPES_MAX`].
    Stripes {
        /// After this one.
        after: Option<StripeId>,
        /// At most.
        limit: u32,
    },
    /// An object's manifest, and where the bytes of one of its parts are. The manifest's body names this part
    /// alone, or none when there is no such part; of an object that was not uploaded in parts it is left out as ever, and
    /// the segments are those of all its bytes.
    ObjectPart {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// Which of its parts, in their order, from 1 on.
        number: u32,
    },
    /// As `Stripes`, those rows alone that have overrides.
    StripesWithOverrides {
        /// After this one.
        after: Option<StripeId>,
        /// At most.
        limit: u32,
    },
    /// What became of stripes whose shards somebody holds: of the first [`STRIPE_STATES_MAX`] of these, in their order.
    StripeStates {
        /// The stripes.
        stripes: Vec<StripeId>,
    },
    /// Since when something waits to be let go: for holders of leases, whose readers it may wait for.
    PendingRelease,
    /// As `Stripes`, the rows of some selectors alone, each once.
    StripesAt {
        /// The selectors.
        selectors: Vec<StripeSelector>,
        /// After this one.
        after: Option<StripeId>,
        /// About so many.
        limit: u32,
    },
    /// Which stripes some placement groups have.
    StripeIds {
        /// The groups.
        groups: Vec<GroupId>,
        /// After this one.
        after: Option<StripeId>,
        /// Up to this one.
        up_to: Option<StripeId>,
        /// About so many.
        limit: u32,
    },
    /// As `Object` and `ObjectPart`, of one version. Of a delete marker, it says that it is one.
    Version {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// Which; `None` for the current one, which may be a marker.
        version: Option<VersionRef>,
        /// As of `Object`.
        range: Option<(u64, u64)>,
        /// As of `ObjectPart`.
        part: Option<u32>,
    },
    /// As `Segments`, of a version that may have been kept.
    VersionSegments {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// Which version, by the command that made it.
        version: CommandId,
        /// And as clients call it.
        id: VersionId,
        /// The range, first and past the last.
        range: (u64, u64),
    },
    /// One page of all versions, of this group's keys only.
    Versions(VersionsRequest),
    /// What time it is, as this group knows it.
    Time,
    /// The oldest events for a target that were not forgotten, and what waits for all targets.
    Events {
        /// The target's name.
        target: String,
        /// At most.
        limit: u32,
    },
    /// The parts of an object that was uploaded in parts, by the number that they had then.
    ObjectParts {
        /// Its bucket.
        bucket: BucketId,
        /// Its key.
        key: ObjectKey,
        /// Which version, by the command that made it.
        version: CommandId,
        /// And as clients call it.
        id: VersionId,
        /// After this number.
        after: u32,
        /// At most.
        limit: u32,
    },
    /// How far lifecycle is with this group's rows.
    Lifecycle,
    /// What buckets hold in this group: of the first [`USAGE_BUCKETS_MAX`] of these, in their order.
    Usage {
        /// The buckets.
        buckets: Vec<BucketId>,
    },
    /// Small objects that would lie better in a stripe with others.
    Repackable {
        /// After this row of the group.
        after: Option<Vec<u8>>,
        /// Look at so many rows, and at a thousand at most.
        limit: u32,
        /// Of these objects: no longer ones.
        bytes_max: u32,
    },
}

/// Selects rows of the stripe table, by its secondary index: without a look at all of them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum StripeSelector {
    /// Rows of a placement group.
    Group(GroupId),
    /// Rows that have an override for this shard of the group.
    OverrideFrom(GroupId, ShardIndex),
    /// Rows that have an override to this target.
    OverrideOn(TargetId),
}
