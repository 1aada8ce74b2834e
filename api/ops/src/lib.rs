//! S3 operations, independent of the protocol that carries them: authorization, buckets, listings,
//! copies and multipart uploads. The protocol front ends (HTTP and RDMA) call into this crate. They
//! also share its [`audit`] log, [`counters`] and [`trace`]s.
//!
//! Start with [`Backend`], the interface between the front ends and the data path. [`transfer`] has
//! the types used in that interface, and [`requester`] authorizes requests.
//!
//! Invariant: a result is never authorized against an older configuration than the one in effect
//! when the result was produced. A command or query is therefore authorized again whenever its
//! response reveals a newer configuration. [`Backend`] does this for requests to the index groups.

pub mod acls;
pub mod actions;
pub mod amend;
pub mod append;
pub mod attributes;
pub mod audit;
pub mod batch;
pub mod buckets;
pub mod checksum;
pub mod condition_keys;
pub mod conditions;
pub mod copy;
pub mod counters;
pub mod dates;
pub mod delete;
pub mod direct;
pub mod encoded_words;
pub mod encryption;
pub mod explain;
pub mod headers;
pub mod identity;
pub mod key_usage;
pub mod lifecycle;
pub mod listing;
mod not_ready;
pub mod notification;
pub mod pace;
pub mod pinned;
pub mod policy_check;
pub mod reading;
pub mod rejection;
pub mod replication;
pub mod requester;
pub mod retention;
pub mod sessions;
pub mod share;
pub mod stored_acls;
pub mod trace;
pub mod transfer;
pub mod transient;
pub mod transport;
pub mod upload;
pub mod upload_listing;
pub mod user_shares;
pub mod users;

pub use not_ready::NotReady;

use crate::counters::GatewayCounters;
use crate::transfer::{
    AccessError, Authorize, AuthorizedBucket, BatchLookup, BodyStream, ObjectSource, OpenObject,
    PutResult, ReadError, ReadRange, WriteDestination, WriteError,
};
use encryption::EncryptionSettings;
use std::sync::Arc;
use std::time::Duration;
use tenfour_kms::{KeyError, KeyManager};
use tenfour_metadata_client::api::index::{IndexSuccess, ListVersionsRequest, VersionPage};
use tenfour_metadata_client::api::queries::IndexRead;
use tenfour_metadata_client::api::{
    ClusterCommand, ClusterRejection, Config, IndexCommand, IndexQuery, IndexRejection,
    IndexResponse, ListPage, ListRequest,
};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_outbound::events::EventTargets;
use tenfour_types::direct::DirectReadTicket;
use tenfour_types::{CommandId, ConfigVersion, Level, MetaGroupId, ObjectKey, VersionRef};
use thiserror::Error;

/// The services that the operations use: the PUT and GET pipelines, and the metadata service.
/// Implemented by `tenfour_gateway::Gateway`, and by a reference model in the tests.
#[async_trait::async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Returns the free memory of the PUT and GET pipelines, in bytes. Front ends call this at
    /// startup, when no memory is in use, to learn the total budget.
    fn free_memory_bytes(&self) -> usize {
        usize::MAX
    }
    /// Returns `Ok` if requests can be served now, and otherwise the reason.
    async fn check_ready(&self) -> Result<(), NotReady> {
        Ok(())
    }
    /// Whether the gateway is shutting down, in which case connections should not be kept alive.
    fn is_draining(&self) -> bool {
        false
    }
    /// Returns the gateway state that the admin API needs. The tests' reference model returns
    /// `None`.
    fn admin_handles(&self) -> Option<AdminHandles<'_>> {
        None
    }
    /// Returns the configured destinations for bucket notifications, such as webhooks.
    fn event_targets(&self) -> Arc<EventTargets> {
        Arc::default()
    }
    /// Returns the validator for replication destinations, or `None` if this gateway does not run
    /// replication.
    fn replication_destination_validator(
        &self,
    ) -> Option<Arc<dyn replication::DestinationValidator>> {
        None
    }
    /// Returns the manager that wraps the data keys of encrypted objects.
    fn keys(&self) -> Arc<KeyManager> {
        Arc::default()
    }
    /// Returns the gateway's default encryption and SSE-C settings.
    fn encryption_settings(&self) -> EncryptionSettings {
        EncryptionSettings::default()
    }
    /// Returns the limits for direct reads, in which storage nodes write object data straight into
    /// the client's memory.
    fn direct_read_settings(&self) -> direct::DirectReadSettings {
        direct::DirectReadSettings::DISABLED
    }
    /// Returns a ticket that lets a client connect to the storage nodes for direct reads, or `None`
    /// if the backend has no nodes.
    fn issue_direct_read_ticket(&self, _session: u64, _expires_s: u64) -> Option<DirectReadTicket> {
        None
    }
    /// Returns the cluster's feature level, which is the highest level that all of its processes
    /// support.
    fn feature_level(&self) -> Level {
        Level::NEWEST
    }
    /// Returns the cached configuration (buckets and users).
    fn config(&self) -> Arc<Config>;
    /// Fetches the latest configuration with a linearizable read.
    async fn refresh_config(&self) -> Result<Arc<Config>, OpError>;
    /// Fails if completing a multipart upload to `_key` would exceed an object count quota. Byte
    /// quotas are not checked here, because each part was counted when it was uploaded.
    async fn check_quota_for_completion(
        &self,
        _authorizer: &dyn Authorize,
        _key: &ObjectKey,
    ) -> Result<(), WriteError> {
        Ok(())
    }
    /// Waits briefly until the metadata group that holds `_key` has advanced its clock to
    /// `_time_ms`. Returns `false` if the wait times out.
    async fn wait_for_cluster_time(
        &self,
        _authorizer: &dyn Authorize,
        _key: &ObjectKey,
        _time_ms: u64,
    ) -> bool {
        false
    }
    /// Charges requests to a user who has a ceiling. Front ends call [`admit`].
    async fn wait_for_ceilings(
        &self,
        _account: share::AccountId,
        _request_count: usize,
    ) -> Result<(), rejection::Rejection> {
        Ok(())
    }
    /// Stores an object or a part.
    async fn put(
        &self,
        authorizer: &dyn Authorize,
        destination: WriteDestination,
        source: &mut dyn ObjectSource,
    ) -> Result<PutResult, WriteError>;
    /// Reads an object, or one of its versions.
    async fn get(
        &self,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
        version: Option<VersionRef>,
        range: ReadRange,
    ) -> Result<OpenObject, ReadError>;
    /// Opens the current versions of many objects in one bucket, using batched metadata queries.
    ///
    /// The authorizer is used only to resolve the bucket. The caller must authorize each key
    /// against the configuration in the returned [`BatchLookup`]. Front ends use
    /// [`batch::open_many`], which does so.
    async fn look_up_many(
        &self,
        _authorizer: &dyn Authorize,
        reads: &[(&ObjectKey, ReadRange)],
    ) -> Result<BatchLookup, ReadError> {
        Ok(BatchLookup::skipped(self.config(), reads.len()))
    }
    /// Starts fetching the data of several objects, batching the requests to the storage nodes.
    /// `bodies` must not have been read from yet. Returns one result per body. Do not read a body
    /// whose prefetch failed.
    async fn prefetch_bodies(
        &self,
        bodies: Vec<&mut Box<dyn BodyStream>>,
    ) -> Vec<Result<(), ReadError>> {
        vec![Ok(()); bodies.len()]
    }
    /// For a bucket that is being imported from another S3 store, copies one version into this
    /// cluster and waits until the copy is done. Call this if [`OpenObject::is_from_import_source`]
    /// is true.
    async fn ensure_version_imported(
        &self,
        _authorizer: &dyn Authorize,
        _key: &ObjectKey,
        _version: VersionRef,
    ) -> Result<(), AccessError> {
        Ok(())
    }
    /// Commits one command to the metadata group that holds `key`. The group may report that the
    /// request was authorized against a stale configuration. This method then authorizes the
    /// request again, and calls `build_command` with a new command id.
    async fn commit(
        &self,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
        build_command: &CommandBuilder<'_>,
    ) -> Result<IndexSuccess, OpError>;
    /// Queries a metadata group. The request is authorized against a configuration that is at least
    /// as new as the group's.
    async fn query(
        &self,
        authorizer: &dyn Authorize,
        group: GroupSelector<'_>,
        build_query: &QueryBuilder<'_>,
    ) -> Result<IndexResponse, OpError>;
    /// Returns one page of a listing, merged from all index groups. Also returns the newest
    /// configuration version that any of those groups has seen.
    async fn list(&self, request: ListRequest) -> Result<(ConfigVersion, ListPage), OpError>;
    /// Like `list`, for object versions.
    async fn list_versions(
        &self,
        request: ListVersionsRequest,
    ) -> Result<(ConfigVersion, VersionPage), OpError>;
    /// Commits a command to metadata group 0, which holds the cluster configuration. Returns once
    /// every other metadata group has also committed the new configuration version. From then on,
    /// those groups reject requests that were authorized against an older configuration.
    async fn commit_cluster_command(
        &self,
        command: ClusterCommand,
    ) -> Result<tenfour_metadata_client::api::cluster::ClusterSuccess, OpError>;
    fn index_group_ids(&self) -> Vec<MetaGroupId>;
    /// Returns the duration that lifecycle rules treat as one day. Tests can shorten it.
    fn lifecycle_day(&self) -> Duration {
        lifecycle::DEFAULT_DAY_LENGTH
    }
}

/// Waits until the requester's ceilings allow `request_count` more requests. Fails with `SlowDown`
/// if that would take too long. Bytes are charged later, by the data path.
pub async fn admit(
    backend: &dyn Backend,
    requester: &requester::Requester,
    request_count: usize,
) -> Result<(), rejection::Rejection> {
    let shares = share::ShareTable::of(&backend.config());
    if shares.is_empty() {
        return Ok(());
    }
    let account = share::AccountId::new(&requester.share_name(&backend.config()));
    if shares.get(account).has_ceiling() {
        backend.wait_for_ceilings(account, request_count).await?;
    }
    Ok(())
}

/// Like [`Backend::query`], but returns the query's own response type.
pub async fn query<Q: IndexRead>(
    backend: &dyn Backend,
    authorizer: &dyn Authorize,
    group: GroupSelector<'_>,
    build_query: impl Fn(&AuthorizedBucket) -> Q + Send + Sync,
) -> Result<Q::Response, OpError> {
    let build_query = |bucket: &AuthorizedBucket| -> IndexQuery { build_query(bucket).into() };
    let response = backend.query(authorizer, group, &build_query).await?;
    Q::extract(response).ok_or_else(|| OpError::unexpected_response(std::any::type_name::<Q>()))
}

/// Builds the command for [`Backend::commit`].
pub type CommandBuilder<'a> =
    dyn Fn(&AuthorizedBucket, CommandId) -> IndexCommand + Send + Sync + 'a;
/// Builds the query for [`Backend::query`].
pub type QueryBuilder<'a> = dyn Fn(&AuthorizedBucket) -> IndexQuery + Send + Sync + 'a;

/// The state that the admin API reports on.
#[derive(Clone, Copy)]
pub struct AdminHandles<'a> {
    pub metadata: &'a Metadata,
    /// The name of this gateway.
    pub gateway_name: &'a str,
    pub counters: &'a GatewayCounters,
}

/// Selects the metadata group for a query.
#[derive(Debug, Clone, Copy)]
pub enum GroupSelector<'a> {
    /// The metadata group that holds this object key. The query's authorizer determines the bucket.
    ForKey(&'a ObjectKey),
    Id(MetaGroupId),
}

/// The error of a failed operation. The operation had no effect, except possibly after an
/// `OutcomeUnknown` error.
#[derive(Debug, Clone, Error)]
pub enum OpError {
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Write(#[from] WriteError),
    /// Metadata group 0, which holds the cluster configuration, rejected the command.
    #[error(transparent)]
    Cluster(#[from] ClusterRejection),
    /// An object cannot be encrypted or decrypted.
    #[error(transparent)]
    EncryptionKey(#[from] KeyError),
    /// The bucket has objects or uploads.
    #[error("the bucket is not empty")]
    BucketNotEmpty,
    #[error("the bucket is being deleted")]
    BucketClosing,
    #[error("no such key")]
    NoSuchKey,
    /// An Object Lock retention period or legal hold prevents deleting the version or shortening
    /// its retention.
    #[error("the object version is locked by a retention period or legal hold")]
    Locked,
    /// The version is a delete marker, so it lacks the attributes that the operation needs.
    #[error("the version is a delete marker")]
    IsDeleteMarker,
    #[error("no such upload")]
    NoSuchUpload,
    #[error("precondition failed")]
    PreconditionFailed,
    /// A part named in CompleteMultipartUpload is missing or does not match.
    #[error("part {0} does not match an uploaded part")]
    InvalidPart(u32),
    #[error("the parts are not in ascending order")]
    InvalidPartOrder,
    /// A part other than the last is too small.
    #[error("part {0} is too small")]
    PartTooSmall(u32),
    #[error("the object is too large")]
    ObjectTooLarge,
    #[error("the object's {0} does not match the value provided")]
    ChecksumMismatch(&'static str),
    /// The request needs a higher feature level than the cluster has.
    #[error("{0}")]
    InsufficientFeatureLevel(String),
    /// The request is self-contradictory or cannot be satisfied.
    #[error("{0}")]
    InvalidRequest(String),
    /// The metadata service is unreachable; nothing was changed.
    #[error("metadata service unavailable: {0}")]
    Metadata(String),
    /// No response arrived. The operation was applied either completely or not at all.
    #[error(
        "no response from the metadata service; the operation may or may not have been applied"
    )]
    OutcomeUnknown,
}

impl From<MetadataError> for OpError {
    fn from(error: MetadataError) -> Self {
        match error {
            MetadataError::OutcomeUnknown => Self::OutcomeUnknown,
            MetadataError::FeatureLevelTooLow { .. } => {
                Self::InsufficientFeatureLevel(error.to_string())
            }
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
            IndexRejection::IsDeleteMarker => Self::IsDeleteMarker,
            IndexRejection::Locked => Self::Locked,
            IndexRejection::InvalidPart(part_number) => Self::InvalidPart(part_number),
            IndexRejection::InvalidPartOrder => Self::InvalidPartOrder,
            IndexRejection::PartTooSmall(part_number) => Self::PartTooSmall(part_number),
            IndexRejection::ObjectGrew => Self::InvalidRequest(error.to_string()),
            // DeleteBucket has closed the bucket to writes. Report a retryable error, because the
            // bucket is reopened if it turns out not to be empty.
            IndexRejection::BucketClosed => Self::BucketClosing,
            // The command is a retry, and the metadata group has already discarded the reply to the
            // first attempt. That attempt may or may not have been applied.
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
            Self::EncryptionKey(error) => matches!(error, KeyError::Unavailable(_)),
            Self::Read(error) => {
                matches!(
                    error,
                    ReadError::ShardsUnavailable(_)
                        | ReadError::Overloaded
                        | ReadError::MetadataUnavailable(_)
                )
            }
            Self::Write(error) => matches!(
                error,
                WriteError::DisksUnavailable(_)
                    | WriteError::Overloaded
                    | WriteError::MetadataUnavailable(_)
                    | WriteError::OutcomeUnknown
            ),
            _ => false,
        }
    }

    /// Returns the error for a metadata response of the wrong type.
    pub fn unexpected_response(request_name: &str) -> Self {
        Self::Metadata(format!(
            "unexpected response type for the {request_name} request"
        ))
    }
}

/// Returns the local wall-clock time in milliseconds since the Unix epoch, as used for listings and
/// `Last-Modified`.
pub fn now_ms() -> u64 {
    let since_epoch = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}
