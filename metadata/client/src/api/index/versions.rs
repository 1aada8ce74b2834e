//! Versions of objects, and who is told when they come and go.

use super::Precondition;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tenfour_types::{
    Attributes, BucketId, ChecksumKind, CommandId, ETag, ObjectKey, Retention, VersionId, VersionRef,
    Versioning,
};

/// How something becomes a version of its key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NewVersion {
    /// Whether the bucket keeps the version before.
    pub versioning: Versioning,
    /// Random, not 0: the part of its id that nobody can guess.
    pub nonce: u64,
    /// What it has beside its bytes. Which version it is, and whether a marker, is for the group to say.
    pub attributes: Attributes,
    /// Who is to be told.
    pub notification: Option<EventNotification>,
    /// Its retention is the bucket's default, which counts from when it is stored.
    pub is_retained_by_default: bool,
}

/// What must hold for a version to be deleted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Conditions {
    /// Of what it is.
    pub object: Precondition,
    /// It was modified in this second since 1970.
    pub modified_s: Option<u64>,
    /// It has so many bytes.
    pub size: Option<u64>,
    /// The key has no other version.
    pub is_only_version: bool,
    /// The key has a newer version.
    pub is_noncurrent: bool,
    /// It has these tags.
    pub tags: Option<Vec<(String, String)>>,
}

/// What becomes of a version's attributes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AttributeChange {
    /// These are its tags.
    Tags(Vec<(String, String)>),
    /// It is retained so, or no longer.
    Retention {
        /// How.
        retention: Option<Retention>,
        /// Also when that is less than before, in governance mode.
        bypass_governance: bool,
    },
    /// It is held, or no longer.
    LegalHold(bool),
    /// These are the grants of its access control list.
    Grants(Option<String>),
}

/// Says that a change is an event, and who made it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EventNotification {
    /// What happens; of a deletion, whether it leaves a marker is for the group to say.
    pub kind: EventKind,
    /// The access key of whoever asked; empty for the cluster itself.
    pub user: String,
    /// From which address.
    pub address: String,
    /// The id of the request.
    pub request: String,
    /// When, milliseconds since 1970.
    pub at_ms: u64,
    /// The name of the bucket, which may be gone when this is delivered.
    pub bucket: String,
    /// The bucket's owner.
    pub owner: String,
    /// The rule of the bucket by which this is an event.
    pub rule: String,
    /// Who is told: the name of a target that the gateways know.
    pub target: String,
}

/// What happens to an object.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum EventKind {
    /// `s3:ObjectCreated:Put`
    #[default]
    Put,
    /// `s3:ObjectCreated:Post`
    Post,
    /// `s3:ObjectCreated:Copy`
    Copy,
    /// `s3:ObjectCreated:CompleteMultipartUpload`
    Complete,
    /// `s3:ObjectRemoved:Delete`
    Deleted,
    /// `s3:ObjectRemoved:DeleteMarkerCreated`
    MarkerCreated,
    /// `s3:LifecycleExpiration:Delete`
    Expired,
    /// `s3:LifecycleExpiration:DeleteMarkerCreated`
    ExpiredMarkerCreated,
    /// `s3:ObjectTagging:Put`
    TagsPut,
    /// `s3:ObjectTagging:Delete`
    TagsDeleted,
    /// `s3:ObjectAcl:Put`
    AclPut,
}

/// An event that waits to be delivered.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// Rises with each event of the group.
    pub number: u64,
    /// The bucket.
    pub bucket: BucketId,
    /// The key.
    pub key: ObjectKey,
    /// The version that came or went.
    pub version: VersionId,
    /// Its bytes.
    pub size: u64,
    /// Its ETag; `None` of a marker.
    pub etag: Option<ETag>,
    /// What happened, and who made it.
    pub notification: EventNotification,
}

/// The oldest events that wait for a target, and what waits for all.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EventPage {
    /// In their order.
    pub events: Vec<Event>,
    /// What waits for each target, by its name.
    pub backlogs: BTreeMap<String, Backlog>,
}

/// Events of one group that wait for one target.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Backlog {
    /// How many.
    pub waiting: u64,
    /// How many were dropped: too many waited, or the target refused them for good.
    pub dropped: u64,
    /// Events below this number are delivered.
    pub delivered_below: u64,
    /// Why the next one was not; empty when nothing is wrong.
    pub error: String,
}

/// One page of all versions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VersionsRequest {
    /// The bucket.
    pub bucket: BucketId,
    /// Keys that begin with this.
    pub prefix: String,
    /// Keys that contain it after the prefix are rolled up into common prefixes.
    pub delimiter: Option<String>,
    /// Versions after this key, or after this one of its versions.
    pub after: Option<(String, Option<VersionRef>)>,
    /// At most so many versions and common prefixes together, and at most `LIST_KEYS_MAX`.
    pub limit: u32,
    /// With their tags.
    pub with_tags: bool,
}

/// One page of all versions, in the order of keys, and the newest of a key first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VersionPage {
    /// Versions and common prefixes.
    pub entries: Vec<VersionListEntry>,
    /// Whether there are more after the last entry.
    pub is_truncated: bool,
}

/// One line of a listing of versions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VersionListEntry {
    /// A version.
    Version(VersionEntry),
    /// What several keys have in common up to the delimiter, with it.
    CommonPrefix(String),
}

impl VersionListEntry {
    /// What it is sorted by.
    pub fn sort_key(&self) -> &str {
        match self {
            Self::Version(version) => &version.key,
            Self::CommonPrefix(prefix) => prefix,
        }
    }
}

/// A version as listings show it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VersionEntry {
    /// Its key.
    pub key: String,
    /// It is the newest of its key.
    pub is_latest: bool,
    /// Its size, bytes.
    pub size: u64,
    /// Its ETag.
    pub etag: ETag,
    /// Milliseconds since 1970.
    pub modified_ms: u64,
    /// The kinds of its checksums.
    pub checksums: Vec<ChecksumKind>,
    /// The command that made it.
    pub version: CommandId,
    /// The rest; without its grants, and without its tags unless they were asked for.
    pub attributes: Attributes,
}
