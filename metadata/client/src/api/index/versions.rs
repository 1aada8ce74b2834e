//! Object versions, and notifications about their changes.

use super::Precondition;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tenfour_types::{
    Attributes, BucketId, ChecksumKind, CommandId, ETag, ObjectKey, Retention, VersionId,
    VersionRef, Versioning,
};

/// Parameters for creating a version.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NewVersion {
    /// Determines whether the previous version is kept.
    pub versioning: Versioning,
    /// The unguessable part of the version id; random and non-zero.
    pub nonce: u64,
    /// Attributes of the new version. The metadata service fills in the version id and the
    /// delete-marker flag. The version id given here only sets a lower bound for the `sequence` of
    /// the assigned id.
    pub attributes: Attributes,
    /// The event to record, if any.
    pub notification: Option<EventNotification>,
    /// Whether the retention comes from the bucket's default. If so, the retention period starts
    /// when the version is stored.
    pub has_default_retention: bool,
}

/// Conditions for deleting a version.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DeleteConditions {
    pub precondition: Precondition,
    /// Required modification time, in seconds since the Unix epoch.
    pub modified_s: Option<u64>,
    pub size: Option<u64>,
    /// Requires that the key has no other version.
    pub is_only_version: bool,
    /// Requires that the key has a newer version.
    pub is_noncurrent: bool,
    pub tags: Option<Vec<(String, String)>>,
}

/// A change to a version's attributes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AttributeChange {
    Tags(Vec<(String, String)>),
    /// Sets or removes the retention.
    Retention {
        retention: Option<Retention>,
        /// Allows shortening a governance-mode retention.
        bypass_governance: bool,
    },
    LegalHold(bool),
    /// Replaces the ACL grants.
    Grants(Option<String>),
    /// Replaces the tags and Object Lock settings of a version that was imported from another
    /// store. The new values come from that store. Requires feature level 4.
    ///
    /// Fails with `PreconditionFailed` if the version is not imported, or if a client has changed
    /// those attributes on any of the key's imported versions.
    Imported {
        tags: Vec<(String, String)>,
        retention: Option<Retention>,
        legal_hold: bool,
    },
}

/// The S3 event notification to send for a change, with details of the request that made the
/// change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EventNotification {
    /// For a deletion, the metadata service adjusts the kind, depending on whether it created a
    /// delete marker.
    pub kind: EventKind,
    /// The requester's access key; empty if the cluster made the change itself.
    pub user: String,
    pub client_address: String,
    pub request_id: String,
    /// Milliseconds since the Unix epoch.
    pub timestamp_ms: u64,
    /// The bucket's name, stored because the bucket may be deleted before delivery.
    pub bucket_name: String,
    pub bucket_owner: String,
    /// Id of the notification rule that matched.
    pub rule_id: String,
    /// Name of the notification target, which is configured on the gateways.
    pub target_name: String,
}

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

/// An event that has not been delivered yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// Sequence number within the metadata Raft group that recorded the event.
    pub number: u64,
    pub bucket: BucketId,
    pub key: ObjectKey,
    pub version: VersionId,
    pub size: u64,
    /// `None` for a delete marker.
    pub etag: Option<ETag>,
    pub notification: EventNotification,
}

/// The oldest pending events for one notification target, and the backlogs of all targets.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EventPage {
    pub events: Vec<Event>,
    /// Keyed by the name of the notification target.
    pub backlogs: BTreeMap<String, EventBacklog>,
}

/// One metadata group's undelivered events for one notification target.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EventBacklog {
    pub pending_count: u64,
    /// Number of events that were dropped, either because the backlog was full or because the
    /// target rejected them permanently.
    pub dropped_count: u64,
    /// All events with a lower number have been delivered.
    pub delivered_below: u64,
    /// The error from the last attempt to deliver the oldest pending event; empty if there was
    /// none.
    pub error: String,
}

/// A request for one page of a version listing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListVersionsRequest {
    pub bucket: BucketId,
    pub prefix: String,
    /// Keys that contain the delimiter after the prefix are rolled up into common prefixes.
    pub delimiter: Option<String>,
    /// Start after this key, or after this version of it.
    pub after: Option<(String, Option<VersionRef>)>,
    /// Maximum number of versions and common prefixes together; capped at `LIST_KEYS_MAX`.
    pub limit: u32,
    pub with_tags: bool,
}

/// One page of a version listing, in key order, with each key's newest version first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VersionPage {
    /// Versions and common prefixes.
    pub entries: Vec<VersionListEntry>,
    /// Whether more entries follow the last one.
    pub has_more: bool,
}

/// One entry of a version listing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant)] // Nearly all entries are versions.
pub enum VersionListEntry {
    Version(VersionEntry),
    /// A common prefix, including the delimiter.
    CommonPrefix(String),
}

impl VersionListEntry {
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
    pub key: String,
    pub is_latest: bool,
    pub size: u64,
    pub etag: ETag,
    /// Milliseconds since the Unix epoch.
    pub modified_ms: u64,
    pub checksums: Vec<ChecksumKind>,
    /// The command that created the version.
    pub command_id: CommandId,
    /// The version's attributes. Grants are omitted, and tags are included only if they were
    /// requested.
    pub attributes: Attributes,
}
