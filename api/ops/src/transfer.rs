//! Protocol-independent types that the front ends (HTTP and RDMA) exchange with the gateway's `put`
//! and `get` pipelines.
//!
//! An *import* copies a bucket from another S3 store (the *import source*) while the bucket is in
//! use.

use crate::direct::ClientRoute;
use crate::notification::{DOCUMENT_NAME, NotificationRules, parse_event_target_arn};
use crate::stored_acls;
use crate::transport::TransportSet;
use bytes::Bytes;
use std::ops::Deref;
use std::sync::Arc;
use tenfour_encryption::DataKey;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::index::{
    AppendRejection, EventKind, EventNotification, NewVersion,
};
use tenfour_metadata_client::api::{Bucket, Config, Precondition};
use tenfour_rdma::Buffer;
use tenfour_types::direct::{self, Chunk, DigestKind, DirectReadSupport};
use tenfour_types::{
    Attributes, BucketName, Checksum, ChecksumKind, CommandId, ETag, Headers, LeaseId, Manifest,
    ObjectKey, Retention, UploadId, VersionId, Versioning,
};
use thiserror::Error;

/// Authorizes a request against a given cluster configuration, which holds the buckets and users.
/// The check is repeated whenever that configuration turns out to be stale. A permission is
/// therefore never used after its revocation has been acknowledged.
pub trait Authorize: Send + Sync {
    /// Returns the request's bucket, if access is allowed.
    fn check(&self, config: &Config) -> Result<Bucket, AccessError>;
    /// Returns the bucket's name, if it is known before authorization.
    fn bucket_name(&self) -> Option<&BucketName> {
        None
    }
    /// Returns the name of the queue in which this request waits for gateway resources. Each user
    /// has a queue. The queues are served round-robin, so that no user starves the others. The name
    /// is empty for the cluster's internal requests.
    fn fair_queue_name(&self, _: &Config) -> String {
        String::new()
    }
    /// Whether a read of a missing key may contact the store from which the bucket is being
    /// imported.
    fn may_read_import_source(&self, _: &Config) -> bool {
        true
    }
    /// Returns the requester's details for bucket notification events. Called only for buckets with
    /// a notification configuration.
    fn event_origin(&self) -> EventOrigin {
        EventOrigin::default()
    }
    /// Returns the canonical id of the requester, who becomes the owner of the objects that this
    /// request writes. Called only for buckets with ACLs enabled.
    fn writer(&self, _: &Config) -> Option<String> {
        None
    }
}

/// The requester of a change, as reported in bucket notification events.
#[derive(Clone, Debug, Default)]
pub struct EventOrigin {
    /// The access key; empty for the cluster's internal requests.
    pub access_key: String,
    pub client_ip: String,
    pub request_id: String,
    /// The kind of event raised when the request stores an object.
    pub event_kind: EventKind,
}

/// A bucket that a request has been authorized to use, with its settings from the same
/// configuration version.
#[derive(Clone, Debug)]
pub struct AuthorizedBucket {
    pub bucket: Bucket,
    pub settings: Arc<BucketSettings>,
    /// Set if the bucket has a notification configuration.
    event_origin: Option<Arc<EventOrigin>>,
    /// Canonical id of the user who will own the objects that the request writes. Set only if the
    /// bucket has ACLs enabled.
    pub writer_id: Option<Arc<str>>,
}

impl Deref for AuthorizedBucket {
    type Target = Bucket;

    fn deref(&self) -> &Bucket {
        &self.bucket
    }
}

impl AuthorizedBucket {
    /// Pairs a bucket with its settings in `config`.
    pub fn new(bucket: Bucket, config: &Config) -> Self {
        let settings = config.bucket_settings(bucket.id);
        Self {
            bucket,
            settings,
            event_origin: None,
            writer_id: None,
        }
    }

    /// Fills in `writer_id` if the bucket has ACLs enabled, and `event_origin` if it has a
    /// notification configuration.
    pub fn with_requester_details(mut self, authorizer: &dyn Authorize, config: &Config) -> Self {
        self.writer_id = stored_acls::are_enabled(&self.settings)
            .then(|| authorizer.writer(config))
            .flatten()
            .map(Arc::from);
        self.event_origin = self
            .settings
            .documents
            .contains_key(DOCUMENT_NAME)
            .then(|| Arc::new(authorizer.event_origin()));
        self
    }

    /// Returns the event notification to send, if one of the bucket's notification rules matches
    /// the change.
    pub fn notification_for_change(
        &self,
        kind: EventKind,
        key: &ObjectKey,
        timestamp_ms: u64,
    ) -> Option<EventNotification> {
        let rules = NotificationRules::from_settings(&self.settings)?;
        let rule = rules.find_matching_rule(kind, key)?;
        let (target_name, _) = parse_event_target_arn(&rule.arn)?;
        let EventOrigin {
            access_key: user,
            client_ip,
            request_id,
            ..
        } = self.event_origin.as_deref().cloned().unwrap_or_default();
        let bucket_name = self.name.to_string();
        let bucket_owner = self.owner.clone();
        let target_name = target_name.to_owned();
        Some(EventNotification {
            kind,
            user,
            client_address: client_ip,
            request_id,
            timestamp_ms,
            bucket_name,
            bucket_owner,
            rule_id: rule.id.clone(),
            target_name,
        })
    }

    /// Whether versioning is enabled or suspended.
    pub fn is_versioned(&self) -> bool {
        self.settings.versioning != Versioning::Off
    }

    /// Returns the extra parameters for committing a new object: versioning state, attributes and
    /// event notification.
    ///
    /// Returns `None` for a plain object, which is in an unversioned bucket, has no attributes and
    /// raises no event. At cluster feature level 2, every object is plain.
    pub fn new_version_params(
        &self,
        key: &ObjectKey,
        mut attributes: Attributes,
        now_ms: u64,
    ) -> Option<NewVersion> {
        let has_default_retention = self.apply_default_retention(&mut attributes, now_ms);
        stored_acls::assign_owner(
            &mut attributes,
            &self.bucket,
            &self.settings,
            self.writer_id.as_deref(),
        );
        let event_kind = self
            .event_origin
            .as_ref()
            .map(|event_origin| event_origin.event_kind)
            .unwrap_or_default();
        let notification = self.notification_for_change(event_kind, key, now_ms);
        let is_plain_object =
            !self.is_versioned() && attributes == Attributes::default() && notification.is_none();
        let versioning = self.settings.versioning;
        (!is_plain_object).then(|| NewVersion {
            versioning,
            nonce: rand::random(),
            attributes,
            notification,
            has_default_retention,
        })
    }

    /// Gives a new version the bucket's default retention, unless it has a retention of its own.
    /// Returns whether it did.
    pub fn apply_default_retention(&self, attributes: &mut Attributes, now_ms: u64) -> bool {
        let object_lock = self.settings.object_lock;
        let Some(default_retention) = object_lock
            .and_then(|object_lock| object_lock.default_retention)
            .filter(|_| attributes.retention.is_none())
        else {
            return false;
        };
        attributes.retention = Some(Retention {
            mode: default_retention.mode,
            until_ms: now_ms.saturating_add(default_retention.period_days().saturating_mul(DAY_MS)),
        });
        true
    }
}

const DAY_MS: u64 = 86_400_000;

/// Why a request is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AccessError {
    /// The user is unknown or disabled, or has no access to the bucket.
    #[error("access denied")]
    Denied,
    #[error("the bucket does not exist")]
    NoSuchBucket,
    /// A quota of the bucket or its owner would be exceeded. The message says which quota, and by
    /// how much.
    #[error("{0}")]
    QuotaExceeded(String),
    /// The bucket is being imported. The request needs data that has not been copied yet, and the
    /// import source cannot supply it now.
    #[error(
        "the bucket is being imported, and the requested data could not be fetched from the import source: {0}"
    )]
    ImportSourceUnavailable(String),
}

/// The body of an incoming object. As the body is read, the implementation computes the checksums
/// that the client asked for, except the MD5. The PUT pipeline computes the MD5, because it is
/// faster to hash many objects in parallel.
#[async_trait::async_trait]
pub trait ObjectSource: Send {
    /// Returns the total size in bytes.
    fn size(&self) -> u64;
    /// Whether [`ObjectSource::size`] is exact. If not, `size` returns an upper bound at first, and
    /// the exact size by the time the last byte is read. For an empty body, the size is exact once
    /// [`ObjectSource::wait_for_data`] has returned.
    fn is_size_exact(&self) -> bool {
        true
    }
    /// Waits until the client has sent more data. Returns at once if the source cannot detect new
    /// data without reading it into a buffer. Cancel-safe.
    async fn wait_for_data(&mut self) -> Result<(), SourceError> {
        Ok(())
    }
    /// Announces that the next `_bytes` bytes will be read into one stripe, whose memory is not yet
    /// allocated. A source that needs the gateway's memory itself must fetch them now.
    async fn prefetch(&mut self, _bytes: usize) -> Result<(), SourceError> {
        Ok(())
    }
    /// Reads at least one byte into the buffer, or returns 0 at the end of the body.
    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, SourceError>;
    /// Whether the source may accept [`ObjectSource::offer_buffer`]. Its size is then exact, and its
    /// [`ObjectSource::wait_for_data`] requests data into memory of its own if no buffer is on offer.
    fn receives_in_place(&self) -> bool {
        false
    }
    /// Offers a buffer for the body's bytes from `offset` on. If the source declines, it drops the
    /// buffer and returns false. A source that has already requested those bytes declines, and stops
    /// reading ahead so that it can accept a later offer.
    ///
    /// The caller may abandon accepted buffers, and get their data with [`ObjectSource::read`].
    async fn offer_buffer(&mut self, _offset: u64, _buffer: Buffer) -> bool {
        false
    }
    /// Returns the next filled part of the accepted buffers, in order. The client can no longer
    /// change it.
    async fn receive_in_place(&mut self) -> Result<Buffer, SourceError> {
        Err(SourceError::Truncated)
    }
    /// Whether the MD5 must be computed even if the ETag does not use it.
    fn wants_md5(&self) -> bool {
        false
    }
    /// Whether the PUT pipeline must compute the CRC-64/NVME. For an unencrypted object, the CRC is
    /// derived from the block checksums that the erasure encoder computes anyway. For an encrypted
    /// object, computing it takes an extra pass over the data.
    fn wants_crc64(&self) -> bool {
        true
    }
    /// Whether the client has asked for an ETag that is not an MD5, and costs almost nothing.
    fn wants_fast_etag(&self) -> bool {
        false
    }

    /// Whether the ETag must be random instead of the MD5, as with SSE-KMS and SSE-C.
    fn needs_random_etag(&self) -> bool {
        false
    }
    /// Returns the key with which to encrypt the data, if any. A wrapped (encrypted) copy of this
    /// key is stored in the object's attributes.
    fn data_key(&self) -> Option<&DataKey> {
        None
    }
    /// Verifies the values that the client declared: length, Content-MD5, `x-amz-checksum-*`,
    /// signed payload hash and trailers. Called once, after exactly [`ObjectSource::size`] bytes
    /// have been read. Nothing is committed if verification fails.
    async fn finish(&mut self, digests: ComputedDigests) -> Result<BodySummary, SourceError>;
}

/// Digests that the consumer of an [`ObjectSource`] has computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ComputedDigests {
    pub etag: ETag,
    /// Always set if [`ObjectSource::wants_md5`] is true.
    pub md5: Option<[u8; 16]>,
    /// Always set if [`ObjectSource::wants_crc64`] is true.
    pub crc64: Option<u64>,
}

/// The ETag and checksums of a complete body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BodySummary {
    pub etag: ETag,
    /// Checksums that were verified against the client's values, or computed by the gateway.
    pub checksums: Vec<Checksum>,
}

/// An error in receiving or verifying a request body.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SourceError {
    /// The body has fewer bytes than declared, or the connection broke.
    #[error("the request body is truncated")]
    Truncated,
    #[error("the request body is longer than declared")]
    TooLong,
    #[error("the request body's MD5 does not match the value provided")]
    Md5Mismatch,
    #[error("the request body's {0} does not match the value provided")]
    ChecksumMismatch(&'static str),
    #[error("the payload does not match its signature")]
    SignatureMismatch,
    #[error("malformed body: {0}")]
    Malformed(String),
    #[error("timed out waiting for data from the client")]
    TimedOut,
    #[error("timed out waiting for free gateway memory to receive the request body")]
    NoMemory,
}

/// The object or part that a PUT writes.
#[derive(Debug, Clone)]
pub enum WriteDestination {
    /// A whole object.
    Object {
        key: ObjectKey,
        /// The object's headers, which include its attributes ([`crate::attributes`]).
        headers: Headers,
        /// Condition on the existing object.
        precondition: Precondition,
    },
    /// A part of an upload.
    Part {
        key: ObjectKey,
        upload_id: UploadId,
        /// 1 to 10,000.
        part_number: u32,
    },
    /// The end of an object. The headers are stored only if the append creates the object.
    Append {
        key: ObjectKey,
        headers: Headers,
        precondition: Precondition,
        request: AppendRequest,
    },
}

/// What distinguishes an append from a PUT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppendRequest {
    pub offset: u64,
    /// Makes a retry of this append harmless.
    pub writer: Option<u128>,
    /// Set only if the client chose an algorithm.
    pub checksum_kind: Option<ChecksumKind>,
}

impl WriteDestination {
    pub fn key(&self) -> &ObjectKey {
        match self {
            Self::Object { key, .. } | Self::Part { key, .. } | Self::Append { key, .. } => key,
        }
    }
}

/// The result of a PUT. The object or part is durable and visible.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutResult {
    pub command_id: CommandId,
    /// The S3 version id, in a versioned bucket.
    pub version_id: Option<VersionId>,
    pub summary: BodySummary,
    /// The size of the object or part. After an append, it includes the earlier bytes.
    pub size: u64,
    /// Milliseconds since the Unix epoch.
    pub modified_ms: u64,
    /// The transports (RDMA verbs, shared memory, TCP) that carried the shards to the storage
    /// nodes.
    pub transports: TransportSet,
}

/// The portion of an object that a read requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReadRange {
    /// Metadata only (HEAD).
    Head,
    #[default]
    All,
    /// From a start offset to an optional exclusive end.
    From(u64, Option<u64>),
    /// A suffix of this many bytes.
    Suffix(u64),
    /// One part of a multipart object (`partNumber`).
    Part(u32),
}

impl ReadRange {
    /// Returns the half-open byte range within an object of this size, or `None` if it is
    /// unsatisfiable. Part boundaries are not known here, so a part resolves to the whole object.
    pub fn to_byte_range(self, size: u64) -> Option<(u64, u64)> {
        match self {
            Self::Head | Self::All | Self::Part(_) => Some((0, size)),
            Self::From(start, end) => {
                let end = end.unwrap_or(size).min(size);
                (start < end).then_some((start, end))
            }
            Self::Suffix(suffix_len) => {
                (suffix_len > 0).then(|| (size.saturating_sub(suffix_len), size))
            }
        }
    }
}

/// An object being read.
pub struct OpenObject<B = Box<dyn BodyStream>> {
    pub manifest: Arc<Manifest>,
    pub attributes: Attributes,
    /// The S3 version id, in a versioned bucket.
    pub version_id: Option<VersionId>,
    /// Number of parts, for a multipart object.
    pub part_count: Option<u32>,
    /// The half-open byte range that `body` yields.
    pub range: (u64, u64),
    /// The transports that the read is expected to use to reach the storage nodes. Determined when
    /// the object is opened. If the read falls back to other nodes, it may use other transports.
    pub transports: TransportSet,
    /// Yields verified bytes in order, or an error. It never yields incorrect data.
    pub body: B,
}

/// The `Manifest::version` of an object that has not been imported yet, and so is read from the
/// import source. No real command has this id.
pub const IMPORT_SOURCE_COMMAND_ID: CommandId = CommandId {
    lease: LeaseId(0),
    sequence: 0,
};

impl<B> OpenObject<B> {
    /// Whether the object has not been imported yet, and is read from the import source.
    pub fn is_from_import_source(&self) -> bool {
        self.manifest.version == IMPORT_SOURCE_COMMAND_ID
    }
}

impl<B: BodyStream + 'static> OpenObject<B> {
    /// Erases the type of the body.
    pub fn boxed(self) -> OpenObject {
        let Self {
            manifest,
            attributes,
            version_id,
            part_count,
            range,
            transports,
            body,
        } = self;
        OpenObject {
            manifest,
            attributes,
            version_id,
            part_count,
            range,
            transports,
            body: Box::new(body),
        }
    }
}

/// The result of [`Backend::look_up_many`](crate::Backend::look_up_many).
pub struct BatchLookup {
    /// The configuration to authorize the keys against. It is at least as new as the configuration
    /// of every metadata group that responded to the lookup.
    pub config: Arc<Config>,
    /// One result per key, in request order. `None` if the key was not looked up, so the caller
    /// must read it separately.
    pub open_results: Vec<Option<Result<OpenObject, ReadError>>>,
}

impl BatchLookup {
    /// Returns a result in which all `key_count` keys were skipped.
    pub fn skipped(config: Arc<Config>, key_count: usize) -> Self {
        let open_results = (0..key_count).map(|_| None).collect();
        Self {
            config,
            open_results,
        }
    }
}

/// The body of an outgoing object.
#[async_trait::async_trait]
pub trait BodyStream: Send {
    /// Supplies the data key of an encrypted object. Must be called before the first read.
    fn set_data_key(&mut self, _: DataKey) {}
    /// Lets a backend downcast a body to its concrete type in
    /// [`Backend::prefetch_bodies`](crate::Backend::prefetch_bodies).
    fn as_any(&mut self) -> Option<&mut dyn std::any::Any> {
        None
    }
    /// Returns the next chunk, or `None` at the end.
    async fn next(&mut self) -> Option<Result<Bytes, ReadError>>;
    /// Switches to a direct read. Must be called before the first read. Returns `false` if a direct
    /// read is not possible for this data or its storage nodes. If it returns `true`, the data must
    /// be read with `next_direct_stripe`.
    async fn start_direct_read(&mut self, _: ClientRoute) -> bool {
        false
    }
    /// Returns the next stripe of a direct read, or `None` at the end.
    async fn next_direct_stripe(&mut self) -> Result<Option<Box<dyn DirectStripe>>, ReadError> {
        Ok(None)
    }
    /// Converts the body of a whole object into a [`PinnedBody`]. Must be called before the first
    /// read. Returns `None` if the backend cannot pin versions.
    ///
    /// If `_keeps_key` is true, the pinned body keeps the data key, so its readers need not call
    /// `set_data_key`.
    fn into_pinned(self: Box<Self>, _keeps_key: bool) -> Option<Box<dyn PinnedBody>> {
        None
    }
}

/// The data of a pinned object version. The data stays readable, even if the version is deleted,
/// until this value and its readers are dropped.
pub trait PinnedBody: Send + Sync {
    /// Starts to read a half-open range within the object. Also returns the value for
    /// [`OpenObject::transports`].
    fn read(&self, range: (u64, u64)) -> (Box<dyn BodyStream>, TransportSet);
}

/// One step of a direct read, which covers the requested bytes of one erasure-coded stripe. It
/// covers fewer bytes if they would exceed the limit on bytes in flight.
#[async_trait::async_trait]
pub trait DirectStripe: Send + Sync {
    /// Returns the chunks of this step, adjacent and in order. Each chunk is stored on one node.
    fn chunks(&self) -> &[Chunk];

    /// Returns what the client needs to connect to the node that holds this chunk.
    fn node_connection_details(&self, chunk_index: usize) -> Option<&Arc<DirectReadSupport>>;

    /// Instructs the nodes to write chunks into the client's memory. `destinations` has one entry
    /// per chunk, and a chunk without a destination is skipped. The result also has one entry per
    /// chunk: its digest if it arrived, and otherwise `None`. The caller must send the missing
    /// chunks itself.
    ///
    /// With a [`direct::Destination::Connection`], a slow node may still write after this call
    /// returns. The client must therefore revoke the node's access to that memory.
    ///
    /// With a [`direct::Destination::DcTarget`], the node's permission to write is time-limited.
    /// This call waits until the permission has expired.
    async fn deliver(
        &self,
        destinations: &[Option<direct::Destination>],
        digest_kind: DigestKind,
    ) -> Vec<Option<[u8; 32]>>;

    /// Reads adjacent chunks through the gateway, which reconstructs them if necessary. `range`
    /// holds offsets as in [`Chunk::offset`].
    fn read_through_gateway(&self, range: std::ops::Range<u64>) -> Box<dyn BodyStream>;
}

/// Why a write failed. Nothing became visible, except possibly after `OutcomeUnknown`.
#[derive(Debug, Clone, Error)]
pub enum WriteError {
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Append(#[from] AppendRejection),
    #[error("precondition failed")]
    PreconditionFailed,
    /// `If-Match` on a key that does not exist.
    #[error("no such key")]
    NoSuchKey,
    #[error("no such upload")]
    NoSuchUpload,
    /// The version to be replaced is protected by Object Lock.
    #[error("the object version is protected by object lock")]
    Locked,
    /// The bucket's default encryption changed during the upload, or its key became unusable.
    #[error("the bucket's default encryption or its key changed during the upload")]
    EncryptionChanged,
    /// The object uses a feature that is unavailable until all of the cluster's processes have been
    /// upgraded.
    #[error("{0}")]
    InsufficientFeatureLevel(String),
    #[error("the object exceeds the maximum size of a single PUT")]
    TooLarge,
    /// Not all of a stripe's 14 shards can be made durable at the moment.
    #[error("not enough disks are responding to store all 14 shards: {0}")]
    DisksUnavailable(String),
    /// Too many disks are full. The message lists them.
    #[error("{0}")]
    DisksFull(String),
    /// Too many requests are waiting for memory.
    #[error("the gateway is overloaded; try again")]
    Overloaded,
    /// The metadata service is unreachable; nothing was committed.
    #[error("metadata service unavailable: {0}")]
    MetadataUnavailable(String),
    /// The commit was sent but got no reply. The object is either complete or absent.
    #[error("the outcome of the write is unknown: timed out waiting for the metadata service")]
    OutcomeUnknown,
}

/// Why a read failed.
#[derive(Debug, Clone, Error)]
pub enum ReadError {
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error("no such key")]
    NoSuchKey,
    #[error("no such version")]
    NoSuchVersion,
    /// The version is a delete marker, which has no data.
    #[error("the version is a delete marker")]
    DeleteMarker {
        id: VersionId,
        /// Time of the deletion, in milliseconds since the Unix epoch.
        modified_ms: u64,
        /// Whether the request named the delete marker by its version id.
        has_version_id: bool,
        /// Whether the delete marker was received from another cluster.
        is_replica: bool,
    },
    /// The range starts past the end of the object.
    #[error("the range is not satisfiable: the object has {size} bytes")]
    InvalidRange { size: u64 },
    #[error("no such part")]
    NoSuchPart,
    /// A stripe has fewer readable shards than it has data shards.
    #[error("too few shards are readable to reconstruct the object's data: {0}")]
    ShardsUnavailable(String),
    /// Too many requests are waiting for memory.
    #[error("the gateway is overloaded; try again")]
    Overloaded,
    /// The metadata service is unreachable.
    #[error("metadata service unavailable: {0}")]
    MetadataUnavailable(String),
    /// The object cannot be decrypted. Not retryable.
    #[error("the object cannot be decrypted: {0}")]
    Undecryptable(&'static str),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_clamped_to_size() {
        assert_eq!(ReadRange::All.to_byte_range(10), Some((0, 10)));
        assert_eq!(ReadRange::All.to_byte_range(0), Some((0, 0)));
        assert_eq!(ReadRange::From(3, Some(5)).to_byte_range(10), Some((3, 5)));
        assert_eq!(
            ReadRange::From(3, Some(500)).to_byte_range(10),
            Some((3, 10))
        );
        assert_eq!(ReadRange::From(9, None).to_byte_range(10), Some((9, 10)));
        assert_eq!(ReadRange::From(9, Some(3)).to_byte_range(10), None);
        assert_eq!(ReadRange::From(10, None).to_byte_range(10), None);
        assert_eq!(ReadRange::From(0, None).to_byte_range(0), None);
        assert_eq!(ReadRange::Suffix(3).to_byte_range(10), Some((7, 10)));
        assert_eq!(ReadRange::Suffix(30).to_byte_range(10), Some((0, 10)));
        assert_eq!(ReadRange::Suffix(0).to_byte_range(10), None);
        assert_eq!(ReadRange::Suffix(1).to_byte_range(0), Some((0, 0)));
    }
}
