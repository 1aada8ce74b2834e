//! Responses of metadata groups 1..n. These Raft groups form the object index: they hold objects,
//! uploads and one row per stripe.

use super::Part;
use super::append::{Chunk, UnmergedPage};
use super::import::{ImportProgress, ImportState};
use super::lifecycle::LifecycleScanProgress;
use super::repack::{ReclaimPage, RepackPage};
use super::replication::{BucketBacklog, TaskPage};
use super::restripe::ShapeCounts;
use super::usage::BucketUsage;
use super::versions::{EventPage, VersionPage};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tenfour_types::{
    Attributes, BucketId, ChecksumKind, ConfigVersion, ETag, Extent, Headers, Manifest,
    PlacementGroupId, PlacementOverride, StripeId, StripeRow, UploadId,
};

/// The response to an [`IndexQuery`](super::IndexQuery), with the config version and log index at
/// which it was read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VersionedIndexResponse<Response = IndexResponse> {
    /// The latest config version that this metadata group has committed. If it is newer than the
    /// caller's, the caller must authorize the request again.
    pub config_version: ConfigVersion,
    /// Log index of the state that was read. `Watermark::reads_below` refers to this index.
    pub applied_index: u64,
    pub response: Response,
    /// The config version of the last metadata group split that this group knows of. See
    /// [`SplitHistory`](crate::api::cluster::SplitHistory).
    ///
    /// The caller compares this with the value in its cached config. If the caller's value is
    /// lower, the caller does not know about a new group yet. If it is higher, this group has not
    /// applied the latest split yet.
    pub grouping_version: ConfigVersion,
}

/// The response to an [`IndexQuery`](super::IndexQuery).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant)] // The largest variant is the most frequent; a box would cost each GET an allocation.
pub enum IndexResponse {
    /// For `Object` and `Version`; `None` if the object or version does not exist.
    Object(Option<ObjectView>),
    /// Up to `SEGMENTS_MAX` segments from the start of the range; `None` if the version no longer
    /// exists.
    Segments(Option<Vec<Segment>>),
    List(ListPage),
    Uploads(Vec<UploadView>),
    /// `None` if the upload does not exist.
    Parts(Option<UploadPartsPage>),
    IsEmpty(bool),
    /// For `Stripes` and `StripesWithOverrides`.
    Stripes(Vec<StripeRow>),
    StripeStates(Vec<StripeState>),
    /// `None` if nothing is waiting to be released.
    PendingRelease(Option<PendingRelease>),
    /// `None` until the secondary index of the stripe table is complete.
    StripesMatching(Option<StripePage<StripeRow>>),
    /// `None` until the secondary index is complete.
    StripeIds(Option<StripePage<(StripeId, PlacementGroupId)>>),
    Versions(VersionPage),
    /// Milliseconds since the Unix epoch; 0 if not known yet.
    Time(u64),
    Events(EventPage),
    /// `None` if the version no longer exists.
    ObjectParts(Option<PartPage>),
    Lifecycle(LifecycleScanProgress),
    /// `None` until the group has finished its initial count of the existing rows.
    Usage(Option<Vec<BucketUsage>>),
    Repackable(RepackPage),
    /// Stripe counts by number of data shards. `None` while too many stripe rows remain uncounted.
    Shapes(Option<ShapeCounts>),
    /// One entry per requested key, in order. The list is truncated if it would not fit in the
    /// message.
    Objects(Vec<Option<ObjectView>>),
    ReplicationBacklogs(Vec<BucketBacklog>),
    ReplicationTasks(TaskPage),
    ImportState(ImportState),
    ImportProgress(Option<Box<ImportProgress>>),
    Chunks(Vec<Chunk>),
    Unmerged(UnmergedPage),
    Size(u64),
    FreedCacheStripes {
        stripes: Vec<StripeId>,
        next_start: u64,
    },
    Reclaimable(ReclaimPage),
}

/// A page of results, in stripe order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StripePage<T> {
    pub items: Vec<T>,
    /// The page has all results up to this stripe id, and the next page starts after it. `None` on
    /// the last page.
    pub up_to: Option<StripeId>,
}

/// The oldest overwritten or deleted data that has not been released yet. Releasing data drops the
/// references to its stripes, so that its shards can be deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingRelease {
    /// The Raft log index at which the data was overwritten or deleted. The data is released only
    /// once every gateway has finished all reads from before this index. Gateways report that in
    /// `Watermark::reads_below`.
    pub replaced_at_index: u64,
    /// True once no gateway blocks the release. Each further `AdvanceWatermark` command then
    /// releases a batch of the data.
    pub is_releasable: bool,
}

/// Whether a stripe's shards are still needed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StripeState {
    /// The stripe has no row yet, but a commit may still add one.
    Undecided,
    /// The stripe has no row and never will, so all its shards are garbage.
    Garbage,
    /// The stripe has a row. Each shard is on the disk that the placement group assigns to it,
    /// unless it is listed in `overrides`.
    Referenced {
        placement_group: PlacementGroupId,
        overrides: Vec<PlacementOverride>,
    },
    /// The stripe was written under a lease that this metadata group does not know yet, or the
    /// stripe belongs to another metadata group. With intact metadata, this never happens for a
    /// stored shard.
    Unknown,
}

/// Maximum number of stripes per `StripeStates` query.
pub const STRIPE_STATES_MAX: usize = 1024;

/// Maximum number of segments per response. The reader requests the rest as it needs them.
pub const SEGMENTS_MAX: usize = 256;

/// Maximum number of stripe rows per response.
pub const STRIPES_MAX: usize = 4096;

/// The result of an object lookup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ObjectView {
    /// The object's metadata. `segments` locate the data, so the body is `Omitted`, except that a
    /// lookup of one part lists that part.
    #[serde(deserialize_with = "Manifest::deserialize_looked_up")]
    pub manifest: Manifest,
    /// Number of parts, for a multipart object.
    pub part_count: Option<u32>,
    /// The first `SEGMENTS_MAX` segments that overlap the requested range.
    pub segments: Vec<Segment>,
    /// Not sent by replicas at feature level 2.
    pub attributes: Attributes,
}

/// A contiguous range of an object that is stored in one stripe.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Segment {
    /// Offset of the segment's first byte in the object.
    pub object_offset: u64,
    pub extent: Extent,
    pub stripe_row: Arc<StripeRow>,
}

/// A request for one page of a listing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListRequest {
    pub bucket: BucketId,
    pub prefix: String,
    /// Keys that contain the delimiter after the prefix are rolled up into common prefixes.
    pub delimiter: Option<String>,
    /// Start after this key. A common prefix that sorts at or before this key is skipped, with all
    /// the keys under it.
    pub after: Option<String>,
    /// Maximum number of keys and common prefixes together; capped at `LIST_KEYS_MAX`.
    pub limit: u32,
}

/// One page of a listing, in the order of keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ListPage {
    /// Keys and common prefixes.
    pub entries: Vec<ListEntry>,
    /// Whether more entries follow the last one.
    pub has_more: bool,
}

/// One entry of a listing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ListEntry {
    Object {
        key: String,
        size: u64,
        etag: ETag,
        /// Milliseconds since the Unix epoch.
        modified_ms: u64,
        checksums: Vec<ChecksumKind>,
    },
    /// A common prefix, including the delimiter.
    CommonPrefix(String),
    /// An object with an explicit storage class.
    ObjectWithStorageClass {
        key: String,
        size: u64,
        etag: ETag,
        /// Milliseconds since the Unix epoch.
        modified_ms: u64,
        checksums: Vec<ChecksumKind>,
        storage_class: String,
    },
}

impl ListEntry {
    pub fn sort_key(&self) -> &str {
        match self {
            Self::Object { key, .. } | Self::ObjectWithStorageClass { key, .. } => key,
            Self::CommonPrefix(prefix) => prefix,
        }
    }
}

/// An upload in progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UploadView {
    pub key: String,
    pub upload: UploadId,
    /// Milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The checksum algorithm that the client chose. The flag is true for a full-object checksum,
    /// and false for a composite one.
    pub checksum: Option<(ChecksumKind, bool)>,
    /// Headers for the object that the upload will create.
    pub headers: Headers,
}

/// An upload and some of its parts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UploadPartsPage {
    pub upload: UploadView,
    /// The upload's parts, ordered by number, without their extents.
    pub parts: Vec<Part>,
    pub has_more: bool,
}

/// Some parts of an object.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartPage {
    /// Ordered by number, without extents. Empty if the object was not uploaded in parts.
    pub parts: Vec<Part>,
    pub has_more: bool,
}
