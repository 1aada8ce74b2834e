//! What an index group answers, as readers need it.

use super::Part;
use super::lifecycle::LifecycleRound;
use super::repack::RepackPage;
use super::usage::BucketUsage;
use super::versions::{EventPage, VersionPage};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tenfour_types::{
    Attributes, BucketId, ChecksumKind, ConfigVersion, ETag, Extent, GroupId, Headers, Manifest, Override,
    StripeId, StripeRow, UploadId,
};

/// The answer to an [`IndexQuery`], and when it was true.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IndexResponseAt {
    /// The group's fenced version of buckets and users: when it is above the asker's, the asker authorises again.
    pub config: ConfigVersion,
    /// The log index of the state that was read (what a reader's floor is counted in).
    pub applied: u64,
    /// The answer.
    pub response: IndexResponse,
    /// Since which version of buckets and users the index groups are those that this group knows ([`Grouping::since`](crate::api::cluster::Grouping)).
    /// Who knows others has not asked all, or one that has not got its keys yet.
    pub grouping_version: ConfigVersion,
}

/// The answer to an [`IndexQuery`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum IndexResponse {
    /// To `Object` and `Version`: `None` when there is none.
    Object(Option<ObjectView>),
    /// To `Segments`: `None` when the version is no longer known. At most `SEGMENTS_MAX` of them, from the range's first byte on.
    Segments(Option<Vec<Segment>>),
    /// To `List`.
    List(ListPage),
    /// To `Uploads`.
    Uploads(Vec<UploadView>),
    /// To `Parts`: `None` when there is no such upload.
    Parts(Option<PartView>),
    /// To `IsEmpty`.
    IsEmpty(bool),
    /// To `Stripes` and `StripesWithOverrides`.
    Stripes(Vec<StripeRow>),
    /// To `StripeStates`.
    StripeStates(Vec<StripeState>),
    /// To `PendingRelease`; `None` when nothing waits.
    PendingRelease(Option<PendingRelease>),
    /// To `StripesAt`; `None` as long as the secondary index is not complete.
    StripesAt(Option<StripePage<StripeRow>>),
    /// To `StripeIds`; `None` as long as the secondary index is not complete.
    StripeIds(Option<StripePage<(StripeId, GroupId)>>),
    /// To `Versions`.
    Versions(VersionPage),
    /// To `Time`: milliseconds since 1970, 0 as long as it does not know.
    Time(u64),
    /// To `Events`.
    Events(EventPage),
    /// To `ObjectParts`: `None` when the version is no longer known.
    ObjectParts(Option<PartPage>),
    /// To `Lifecycle`.
    Lifecycle(LifecycleRound),
    /// To `Usage`; `None` as long as not all rows are counted.
    Usage(Option<Vec<BucketUsage>>),
    /// To `Repackable`.
    Repackable(RepackPage),
}

/// Some of what was asked for, in the order of stripes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StripePage<T> {
    /// Of these stripes.
    pub items: Vec<T>,
    /// There may be more after this one, and none is left out before; `None`: that was all.
    pub up_to: Option<StripeId>,
}

/// The oldest thing that was replaced and not let go yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingRelease {
    /// The log index at which it was replaced: it waits for every lease whose `reads_below` is lower.
    pub since: u64,
    /// It waits for nobody: the next watermarks let go of it, a part each.
    pub is_releasable: bool,
}

/// What became of a stripe.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StripeState {
    /// No row names it yet: a commit may still do so.
    Undecided,
    /// No row names it, and none ever will: all its shards are garbage.
    Garbage,
    /// A row names it: its shards are on the targets of the group's row, but for these.
    Referenced {
        /// Its placement group.
        group: GroupId,
        /// The shards that are elsewhere.
        overrides: Vec<Override>,
    },
    /// Its lease is newer than any that this group has heard of, or it is another group's. A service whose state is whole never says
    /// so of a shard that somebody stored.
    Unknown,
}

/// Most stripes that one query asks about.
pub const STRIPE_STATES_MAX: usize = 1024;

/// Most segments of one answer; the reader asks for the rest as it comes to them.
pub const SEGMENTS_MAX: usize = 256;

/// Most stripe rows of one answer.
pub const STRIPES_MAX: usize = 4096;

/// An object as a reader needs it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ObjectView {
    /// The manifest. Its body is left out (`Body::Extents` of none): `segments` say where the bytes are.
    pub manifest: Manifest,
    /// Number of parts, for a multipart object.
    pub parts: Option<u32>,
    /// The first `SEGMENTS_MAX` segments that overlap the range asked for.
    pub segments: Vec<Segment>,
    /// What belongs to it beside that. Replicas of level 2 do not say.
    pub attributes: Attributes,
}

/// A run of object bytes in one stripe.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Segment {
    /// The first object byte of it.
    pub object_offset: u64,
    /// Where in the stripe.
    pub extent: Extent,
    /// The stripe.
    pub row: Arc<StripeRow>,
}

/// One page of a listing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListRequest {
    /// The bucket.
    pub bucket: BucketId,
    /// Keys that begin with this.
    pub prefix: String,
    /// Keys that contain it after the prefix are rolled up into common prefixes.
    pub delimiter: Option<String>,
    /// Entries after this key; an entry that is a common prefix of it is left out as well when it is not above it.
    pub after: Option<String>,
    /// At most so many keys and common prefixes together, and at most `LIST_KEYS_MAX`.
    pub limit: u32,
}

/// One page of a listing, in the order of keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ListPage {
    /// Keys and common prefixes.
    pub entries: Vec<ListEntry>,
    /// Whether there are more after the last entry.
    pub has_more: bool,
}

/// One line of a listing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ListEntry {
    /// An object.
    Object {
        /// Its key.
        key: String,
        /// Its size, bytes.
        size: u64,
        /// Its ETag.
        etag: ETag,
        /// Milliseconds since 1970.
        modified_ms: u64,
        /// The kinds of its checksums.
        checksums: Vec<ChecksumKind>,
    },
    /// What several keys have in common up to the delimiter, with it.
    CommonPrefix(String),
    /// An object of a storage class that its client chose.
    ObjectInClass {
        /// Its key.
        key: String,
        /// Its size, bytes.
        size: u64,
        /// Its ETag.
        etag: ETag,
        /// Milliseconds since 1970.
        modified_ms: u64,
        /// The kinds of its checksums.
        checksums: Vec<ChecksumKind>,
        /// The class.
        class: String,
    },
}

impl ListEntry {
    /// What it is sorted by.
    pub fn sort_key(&self) -> &str {
        match self {
            Self::Object { key, .. } | Self::ObjectInClass { key, .. } => key,
            Self::CommonPrefix(prefix) => prefix,
        }
    }
}

/// An upload in progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UploadView {
    /// Its key.
    pub key: String,
    /// Its id.
    pub upload: UploadId,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// The checksum that was announced.
    pub checksum: Option<(ChecksumKind, bool)>,
    /// What the object will carry.
    pub headers: Headers,
}

/// An upload and some of its parts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PartView {
    /// The upload.
    pub upload: UploadView,
    /// Its parts, by number, without their extents.
    pub parts: Vec<Part>,
    /// Whether there are more.
    pub has_more: bool,
}

/// Some parts of an object.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartPage {
    /// By number, without their extents. None of an object that was not uploaded in parts.
    pub parts: Vec<Part>,
    /// Whether there are more.
    pub has_more: bool,
}
