//! S3 operations, independent of the protocol that carries them: authorization, buckets, listings, copies and multipart uploads, and the
//! [`audit`] log, [`counters`] and [`trace`]s that all front ends share.
//!
//! Start with [`Backend`], the interface between the front ends and the data path, and with [`transfer`], the types that cross it.
//! [`requester`] authorizes requests.
//!
//! Invariant: nothing is answered by a version of buckets and users that is older than the answer's own: every command and
//! query is authorised again when a newer version turns up ([`Backend`] does so for what goes to the index groups).

pub mod acls;
pub mod actions;
pub mod amend;
pub mod attributes;
pub mod audit;
pub mod buckets;
pub mod checksum;
pub mod condition_keys;
pub mod conditions;
pub mod copy;
pub mod counters;
pub mod dates;
pub mod delete;
pub mod encryption;
pub mod explain;
pub mod headers;
pub mod key_usage;
pub mod lifecycle;
pub mod listing;
mod not_ready;
pub mod notification;
pub mod pace;
pub mod policy_check;
pub mod reading;
pub mod rejection;
pub mod requester;
pub mod retention;
pub mod sessions;
pub mod stored_acls;
pub mod trace;
pub mod transfer;
pub mod transient;
pub mod transport;
pub mod upload;
pub mod upload_listing;
pub mod users;

pub use not_ready::NotReady;

use crate::counters::Counters;
use crate::transfer::{
    AccessError, Authorise, Destination, OpenBucket, OpenObject, ReadError, ReadRange, Source, Stored,
    WriteError,
};
use encryption::EncryptionRules;
use std::sync::Arc;
use std::time::Duration;
use tenfour_kms::{KeyError, KeyManager};
use tenfour_metadata_client::api::index::{IndexDone, VersionPage, VersionsRequest};
use tenfour_metadata_client::api::{
    ClusterCommand, ClusterRejection, Config, IndexCommand, IndexQuery, IndexRejection, IndexResponse,
    ListPage, ListRequest,
};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_outbound::events::EventTargets;
use tenfour_types::{CommandId, ConfigVersion, Level, MetaGroupId, ObjectKey, VersionRef};
use thiserror::Error;

/// What the operations stand on: the pipelines and the metadata service. `tenfour_gateway::Gateway` is one; a reference model in
/// the tests is another.
#[async_trait::async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Memory of the pipelines that nobody holds now, bytes: asked at the start, when that is all of it.
    fn memory_bytes(&self) -> usize {
        usize::MAX
    }
    /// Whether requests can be served now; else why not.
    async fn readiness(&self) -> Result<(), NotReady> {
        Ok(())
    }
    /// Whether it is about to end: connections are not to be kept.
    fn is_draining(&self) -> bool {
        false
    }
    /// The cluster and this gateway as operators ask about them; nothing where there is but a model of them.
    fn admin_handles(&self) -> Option<AdminHandles<'_>> {
        None
    }
    /// Where events can be sent.
    fn event_targets(&self) -> Arc<EventTargets> {
        Arc::default()
    }
    /// What wraps the keys of objects that are encrypted.
    fn keys(&self) -> Arc<KeyManager> {
        Arc::default()
    }
    /// What is encrypted though nobody asked for it, and what clients may send.
    fn encryption_rules(&self) -> EncryptionRules {
        EncryptionRules::default()
    }
    /// What all processes of the cluster understand.
    fn level(&self) -> Level {
        Level::NEWEST
    }
    /// Buckets and users as they are cached.
    fn config(&self) -> Arc<Config>;
    /// Buckets and users as they are now, linearizably.
    async fn refresh_config(&self) -> Result<Arc<Config>, OpError>;
    /// Rejects a new object under `key` if it would exceed an object quota. Its bytes were counted as they were uploaded.
    async fn admit_completion(
        &self,
        _authoriser: &dyn Authorise,
        _key: &ObjectKey,
    ) -> Result<(), WriteError> {
        Ok(())
    }
    /// Waits briefly for the cluster time in the metadata group of `key` to reach `at_ms`. Returns whether it did.
    async fn wait_for_time(&self, _authoriser: &dyn Authorise, _key: &ObjectKey, _at_ms: u64) -> bool {
        false
    }
    /// Stores an object or a part.
    async fn try_update(
        &self,
        authoriser: &dyn Authorise,
        to: Destination,
        source: &mut dyn Source,
    ) -> Result<Stored, WriteError>;
    /// Reads an object, or one of its versions.
    async fn get(
        &self,
        authoriser: &dyn Authorise,
        key: &ObjectKey,
        version: Option<VersionRef>,
        requested: ReadRange,
    ) -> Result<OpenObject, ReadError>;
    /// Commits one command to the index group of a key. `command` is asked again, with a new id, when the authorisation
    /// turned out to be old.
    async fn commit(
        &self,
        authoriser: &dyn Authorise,
        key: &ObjectKey,
        command: &MakeCommand<'_>,
    ) -> Result<IndexDone, OpError>;
    /// Asks an index group; the answer was authorised by a version not older than its own.
    async fn query(
        &self,
        authoriser: &dyn Authorise,
        group: IndexGroup<'_>,
        query: &MakeQuery<'_>,
    ) -> Result<IndexResponse, OpError>;
    /// One page of a listing over all groups, and the newest version of buckets and users that they knew.
    async fn list(&self, request: ListRequest) -> Result<(ConfigVersion, ListPage), OpError>;
    /// The same, of all versions.
    async fn list_versions(&self, request: VersionsRequest) -> Result<(ConfigVersion, VersionPage), OpError>;
    /// Changes group 0; answered when its fences are committed everywhere.
    async fn cluster(
        &self,
        command: ClusterCommand,
    ) -> Result<tenfour_metadata_client::api::cluster::ClusterDone, OpError>;
    /// The index groups.
    fn index_groups(&self) -> Vec<MetaGroupId>;
    /// How long a day of lifecycle rules is.
    fn lifecycle_day(&self) -> Duration {
        lifecycle::DAY
    }
}

/// Builds the command for [`Backend::commit`].
pub type MakeCommand<'a> = dyn Fn(&OpenBucket, CommandId) -> IndexCommand + Send + Sync + 'a;
/// Builds the query for [`Backend::query`].
pub type MakeQuery<'a> = dyn Fn(&OpenBucket) -> IndexQuery + Send + Sync + 'a;

/// What operators ask about.
#[derive(Clone, Copy)]
pub struct AdminHandles<'a> {
    /// The metadata service, which knows the cluster.
    pub metadata: &'a Metadata,
    /// The name of this gateway.
    pub gateway: &'a str,
    /// What it did.
    pub counters: &'a Counters,
}

/// Which index group a query is for.
#[derive(Debug, Clone, Copy)]
pub enum IndexGroup<'a> {
    /// That of a key, in the bucket that the request is authorised for.
    ForKey(&'a ObjectKey),
    /// This one.
    Id(MetaGroupId),
}

/// Why an operation failed. Nothing happened, unless it says that the outcome is unknown.
#[derive(Debug, Clone, Error)]
pub enum OpError {
    /// May not.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// Reading an object failed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Writing an object failed.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// Group 0 refused.
    #[error(transparent)]
    Cluster(#[from] ClusterRejection),
    /// An object cannot be encrypted or decrypted.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// There are objects or uploads in it.
    #[error("the bucket is not empty")]
    BucketNotEmpty,
    /// It is being removed.
    #[error("the bucket is being deleted")]
    BucketClosing,
    /// No such object.
    #[error("no such key")]
    NoSuchKey,
    /// Its retention or a legal hold keeps the version, or keeps the retention from being shortened.
    #[error("the version is locked")]
    Locked,
    /// A delete marker has no attributes.
    #[error("the version is a delete marker")]
    IsMarker,
    /// No such upload.
    #[error("no such upload")]
    NoSuchUpload,
    /// A precondition does not hold.
    #[error("precondition failed")]
    PreconditionFailed,
    /// A part that Complete names is not there, or is another.
    #[error("part {0} does not match an uploaded part")]
    InvalidPart(u32),
    /// Parts are not in ascending order.
    #[error("the parts are not in ascending order")]
    InvalidPartOrder,
    /// A part that is not the last is too small.
    #[error("part {0} is too small")]
    PartTooSmall(u32),
    /// The object would be too large.
    #[error("the object is too large")]
    TooLarge,
    /// The checksum of the whole is another.
    #[error("the object's {0} does not match the value provided")]
    ChecksumMismatch(&'static str),
    /// Older processes of the cluster would not understand it.
    #[error("{0}")]
    LevelTooLow(String),
    /// The request contradicts itself or asks for what cannot be.
    #[error("{0}")]
    Invalid(String),
    /// Metadata cannot be reached; nothing was changed.
    #[error("metadata service unavailable: {0}")]
    Metadata(String),
    /// No answer came: done wholly or not at all.
    #[error("the outcome is unknown")]
    OutcomeUnknown,
}

impl From<MetadataError> for OpError {
    fn from(error: MetadataError) -> Self {
        match error {
            MetadataError::OutcomeUnknown => Self::OutcomeUnknown,
            MetadataError::Level { .. } => Self::LevelTooLow(error.to_string()),
            other => Self::Metadata(other.to_string()),
        }
    }
}

impl From<IndexRejection> for OpError {
    fn from(error: IndexRejection) -> Self {
        match error {
            IndexRejection::PreconditionFailed => Self::PreconditionFailed,
            IndexRejection::NoSuchKey => Self::NoSuchKey,
            IndexRejection::NoSuchUpload => Self::NoSuchUpload,
            IndexRejection::NoSuchVersion => Self::Read(ReadError::NoSuchVersion),
            IndexRejection::IsMarker => Self::IsMarker,
            IndexRejection::Locked => Self::Locked,
            IndexRejection::InvalidPart(number) => Self::InvalidPart(number),
            IndexRejection::InvalidPartOrder => Self::InvalidPartOrder,
            IndexRejection::PartTooSmall(number) => Self::PartTooSmall(number),
            // It may open again, when it is found not to be empty.
            IndexRejection::BucketClosed => Self::BucketClosing,
            // Its reply is no longer known.
            IndexRejection::BelowWatermark => Self::OutcomeUnknown,
            other => Self::Metadata(other.to_string()),
        }
    }
}

impl OpError {
    /// Whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Metadata(_) | Self::OutcomeUnknown | Self::BucketClosing => true,
            Self::Key(error) => matches!(error, KeyError::Unavailable(_)),
            Self::Read(error) => {
                matches!(error, ReadError::Unavailable(_) | ReadError::Overloaded | ReadError::Metadata(_))
            }
            Self::Write(error) => matches!(
                error,
                WriteError::Unavailable(_)
                    | WriteError::Overloaded
                    | WriteError::Metadata(_)
                    | WriteError::OutcomeUnknown
            ),
            _ => false,
        }
    }

    /// Metadata answered with what it cannot have been asked.
    pub fn unexpected(what: &str) -> Self {
        Self::Metadata(format!("unexpected response to {what}"))
    }
}

/// Now, milliseconds since 1970: for listings and `Last-Modified`; nothing is decided by it.
pub fn now_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
