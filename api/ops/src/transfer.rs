//! What a front (HTTP or RDMA) hands to the pipelines `put` and `get`, and what it gets back. No protocol's types in here.

use crate::notification::{DOCUMENT, NotificationRules, parse_arn};
use crate::stored_acls;
use crate::transport::Transports;
use bytes::Bytes;
use std::ops::Deref;
use std::sync::Arc;
use tenfour_encryption::DataKey;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::index::{EventKind, EventNotification, NewVersion};
use tenfour_metadata_client::api::{Bucket, Config, Precondition};
use tenfour_types::{
    Attributes, BucketName, Checksum, CommandId, ETag, Headers, Manifest, ObjectKey, Retention, UploadId,
    VersionId, Versioning,
};
use thiserror::Error;

/// Decides, by a given version of buckets and users, whether this request may be done. Asked again whenever that version turns
/// out to be old, so a decision is never acted on after its revocation was acknowledged.
pub trait Authorise: Send + Sync {
    /// The bucket that the request may work on, or why not.
    fn check(&self, config: &Config) -> Result<Bucket, AccessError>;
    /// The name of that bucket, where it is known before anything is decided.
    fn bucket_name(&self) -> Option<&BucketName> {
        None
    }
    /// Who it is, for events: asked only in a bucket that has some.
    fn event_origin(&self) -> EventOrigin {
        EventOrigin::default()
    }
    /// To whom what it writes belongs, where that is not the bucket's owner: asked only in a bucket that has lists of grants.
    fn writer(&self, _: &Config) -> Option<String> {
        None
    }
}

/// Who asks for a change, as events tell it.
#[derive(Clone, Debug, Default)]
pub struct EventOrigin {
    /// The access key; empty for the cluster itself.
    pub user: String,
    /// From which address.
    pub address: String,
    /// The id of the request.
    pub request: String,
    /// What it is when an object is stored.
    pub event_kind: EventKind,
}

/// A bucket as a request may use it, with its settings of the same version.
#[derive(Clone, Debug)]
pub struct OpenBucket {
    /// The bucket.
    pub bucket: Bucket,
    /// How it treats its objects.
    pub settings: Arc<BucketSettings>,
    /// Who asks, in a bucket that has events.
    event_origin: Option<Arc<EventOrigin>>,
    /// Who owns what is written, in a bucket that has lists of grants.
    pub writer: Option<Arc<str>>,
}

impl Deref for OpenBucket {
    type Target = Bucket;

    fn deref(&self) -> &Bucket {
        &self.bucket
    }
}

impl OpenBucket {
    /// With its settings of that version.
    pub fn new(bucket: Bucket, config: &Config) -> Self {
        let settings = config.settings_of(bucket.id);
        Self { bucket, settings, event_origin: None, writer: None }
    }

    /// The same, for this request.
    pub fn for_request(mut self, authoriser: &dyn Authorise, config: &Config) -> Self {
        self.writer = stored_acls::are_enabled(&self.settings)
            .then(|| authoriser.writer(config))
            .flatten()
            .map(Arc::from);
        self.event_origin =
            self.settings.documents.contains_key(DOCUMENT).then(|| Arc::new(authoriser.event_origin()));
        self
    }

    /// Says that a change is an event, if the bucket wants to be told of it.
    pub fn notification(&self, kind: EventKind, key: &ObjectKey, at_ms: u64) -> Option<EventNotification> {
        let rules = NotificationRules::for_bucket(&self.settings)?;
        let rule = rules.find(kind, key)?;
        let (target, _) = parse_arn(&rule.arn)?;
        let EventOrigin { user, address, request, .. } =
            self.event_origin.as_deref().cloned().unwrap_or_default();
        let (bucket, owner) = (self.name.to_string(), self.owner.clone());
        let target = target.to_owned();
        Some(EventNotification {
            kind,
            user,
            address,
            request,
            at_ms,
            bucket,
            owner,
            rule: rule.id.clone(),
            target,
        })
    }

    /// Whether versions have ids here, or had some once.
    pub fn has_versions(&self) -> bool {
        self.settings.versioning != Versioning::Off
    }

    /// How an object becomes a version here; `None` when it is the only one of its key, has nothing beside its bytes and nobody is told, as
    /// in every bucket of level 2.
    pub fn new_version(
        &self,
        key: &ObjectKey,
        mut attributes: Attributes,
        now_ms: u64,
    ) -> Option<NewVersion> {
        let default = self.settings.object_lock.and_then(|lock| lock.default);
        let default = default.filter(|_| attributes.retention.is_none());
        if let Some(default) = default {
            let until_ms = now_ms.saturating_add(default.days().saturating_mul(DAY_MS));
            attributes.retention = Some(Retention { mode: default.mode, until_ms });
        }
        stored_acls::assign_owner(&mut attributes, &self.bucket, &self.settings, self.writer.as_deref());
        let event_kind =
            self.event_origin.as_ref().map(|event_origin| event_origin.event_kind).unwrap_or_default();
        let notice = self.notification(event_kind, key, now_ms);
        let is_plain = !self.has_versions() && attributes == Attributes::default() && notice.is_none();
        let versioning = self.settings.versioning;
        (!is_plain).then(|| NewVersion {
            versioning,
            nonce: rand::random(),
            attributes,
            notification: notice,
            is_retained_by_default: default.is_some(),
        })
    }
}

const DAY_MS: u64 = 86_400_000;

/// A request that may not be done.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AccessError {
    /// Unknown or disabled user, or somebody else's bucket.
    #[error("access denied")]
    Denied,
    /// No such bucket.
    #[error("the bucket does not exist")]
    NoSuchBucket,
    /// A quota of the bucket or its owner would be exceeded: which, and by how much.
    #[error("{0}")]
    QuotaExceeded(String),
}

/// The bytes of an object on their way in, in order. The checksums that the client gave are computed as they pass; the MD5 is
/// not, since that is better done for many objects side by side.
#[async_trait::async_trait]
pub trait Source: Send {
    /// How many there will be.
    fn size(&self) -> u64;
    /// If not, [`Source::size`] is an upper bound. It shrinks to the real size before the last byte is read, or in [`Source::ready`] if
    /// there are no bytes.
    fn is_size_exact(&self) -> bool {
        true
    }
    /// Waits until the client has sent more, where that can be told before memory is there for it. Nothing is lost when this is dropped.
    async fn ready(&mut self) -> Result<(), SourceError> {
        Ok(())
    }
    /// Fills the beginning of `into`: at least one byte unless the end was reached, then 0.
    async fn read(&mut self, into: &mut [u8]) -> Result<usize, SourceError>;
    /// Whether the MD5 of the bytes has to be known, whatever the ETag is.
    fn wants_md5(&self) -> bool {
        false
    }
    /// Whether their CRC-64/NVME has to be known. Of what is encrypted it is computed for this alone.
    fn wants_crc64(&self) -> bool {
        true
    }
    /// Whether the ETag is to tell nothing of the bytes, as that of an object under SSE-KMS or SSE-C: then it is random.
    fn hides_md5(&self) -> bool {
        false
    }
    /// By which the bytes are encrypted before they are stored; `None`: not at all. What wraps it is among the object's attributes.
    fn data_key(&self) -> Option<&DataKey> {
        None
    }
    /// Called once, after exactly [`Source::size`] bytes: verifies what the client said of them (length, Content-MD5,
    /// `x-amz-checksum-*`, signed payload hash, trailers). Nothing is committed when this fails.
    async fn finish(&mut self, digested: ComputedDigests) -> Result<Summary, SourceError>;
}

/// What whoever took the bytes of a [`Source`] found them to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ComputedDigests {
    /// Their ETag.
    pub etag: ETag,
    /// Their MD5: always there when [`Source::wants_md5`] says so.
    pub md5: Option<[u8; 16]>,
    /// Their CRC-64/NVME, which the encoder's block checksums give: always there when [`Source::wants_crc64`] says so.
    pub crc64: Option<u64>,
}

/// What is known of the bytes when all have passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// Of all bytes.
    pub etag: ETag,
    /// Verified or computed.
    pub checksums: Vec<Checksum>,
}

/// The client did not send what it said it would.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SourceError {
    /// Fewer bytes than announced, or the connection broke.
    #[error("the request body is truncated")]
    Truncated,
    /// More bytes than announced.
    #[error("the request body is longer than declared")]
    TooLong,
    /// Content-MD5 is another.
    #[error("the body's MD5 does not match the value provided")]
    Md5Mismatch,
    /// A checksum is another.
    #[error("the body's {0} does not match the value provided")]
    ChecksumMismatch(&'static str),
    /// The signed SHA-256 of the payload, or a chunk's signature, is another.
    #[error("the payload does not match its signature")]
    SignatureMismatch,
    /// Anything else that is wrong with how it was sent.
    #[error("malformed body: {0}")]
    Malformed(String),
    /// No byte for too long.
    #[error("timed out waiting for data")]
    TimedOut,
    /// No memory to receive it in became free in time.
    #[error("timed out waiting for memory to receive the body")]
    NoMemory,
}

/// What to make of the bytes.
#[derive(Debug, Clone)]
pub enum Destination {
    /// An object.
    Object {
        /// Its key.
        key: ObjectKey,
        /// What it carries, with its attributes among it ([`crate::attributes`]).
        headers: Headers,
        /// What must hold of the object there.
        precondition: Precondition,
    },
    /// A part of an upload.
    Part {
        /// Its key.
        key: ObjectKey,
        /// The upload.
        upload: UploadId,
        /// 1 to 10,000.
        number: u32,
    },
}

impl Destination {
    /// The key of the object.
    pub fn key(&self) -> &ObjectKey {
        match self {
            Self::Object { key, .. } | Self::Part { key, .. } => key,
        }
    }
}

/// Durable and visible.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    /// The version.
    pub version: CommandId,
    /// What clients call it, where versions have ids.
    pub version_id: Option<VersionId>,
    /// As in [`Summary`].
    pub summary: Summary,
    /// Milliseconds since 1970.
    pub modified_ms: u64,
    /// What carried its shards.
    pub transports: Transports,
}

/// What part of an object is wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReadRange {
    /// Only what is known about it (HEAD).
    Head,
    /// All bytes.
    #[default]
    All,
    /// From the first to before the second.
    From(u64, Option<u64>),
    /// The last so many.
    Last(u64),
    /// One part of a multipart object (`partNumber`).
    Part(u32),
}

impl ReadRange {
    /// The bytes that are wanted of an object of this size, first and past the last; `None` when there are none such. Where a part lies
    /// is not known here: it counts as all.
    pub fn resolve(self, size: u64) -> Option<(u64, u64)> {
        match self {
            Self::Head | Self::All | Self::Part(_) => Some((0, size)),
            Self::From(first, end) => {
                let end = end.unwrap_or(size).min(size);
                (first < end).then_some((first, end))
            }
            Self::Last(bytes) => (bytes > 0).then(|| (size.saturating_sub(bytes), size)),
        }
    }
}

/// An object being read.
pub struct OpenObject<B = Box<dyn Sink>> {
    /// What is known about it.
    pub manifest: Arc<Manifest>,
    /// What belongs to it beside that.
    pub attributes: Attributes,
    /// What clients call it, where versions have ids.
    pub version_id: Option<VersionId>,
    /// Number of parts, for a multipart object.
    pub parts: Option<u32>,
    /// The range that `body` yields, first and past the last.
    pub range: (u64, u64),
    /// What carries the shards that will be asked first, as it is known when the object is opened. A reading that has to go to other
    /// nodes may use others as well.
    pub transports: Transports,
    /// Yields verified bytes in order, or breaks off: never a wrong one.
    pub body: B,
}

impl<B: Sink + 'static> OpenObject<B> {
    /// Erases the type of the body.
    pub fn boxed(self) -> OpenObject {
        let Self { manifest, attributes, version_id, parts, range, transports, body } = self;
        OpenObject { manifest, attributes, version_id, parts, range, transports, body: Box::new(body) }
    }
}

/// The bytes of an object on their way out.
#[async_trait::async_trait]
pub trait Sink: Send {
    /// Gives the key of an object that is encrypted, before its first bytes are asked for.
    fn unlock(&mut self, _: DataKey) {}
    /// The next bytes; `None` at the end.
    async fn next(&mut self) -> Option<Result<Bytes, ReadError>>;
}

/// Why a write failed. Nothing is visible, unless it says that the outcome is unknown.
#[derive(Debug, Clone, Error)]
pub enum WriteError {
    /// May not.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The client's fault.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// The precondition does not hold.
    #[error("precondition failed")]
    PreconditionFailed,
    /// `If-Match` on what is not there.
    #[error("no such key")]
    NoSuchKey,
    /// No such upload.
    #[error("no such upload")]
    NoSuchUpload,
    /// What it would replace is locked.
    #[error("the version is locked")]
    Locked,
    /// The bucket's default encryption is not the one any more by which it was stored, or its key is refused by now.
    #[error("the bucket's default encryption or its key changed during the upload")]
    EncryptionChanged,
    /// It has what older processes of the cluster do not know.
    #[error("{0}")]
    LevelTooLow(String),
    /// Larger than one PUT may be.
    #[error("the object exceeds the maximum size of a single PUT")]
    TooLarge,
    /// All 14 shards cannot be made durable now.
    #[error("not enough disks are responding to store all 14 shards: {0}")]
    Unavailable(String),
    /// Too many disks are full: which ones.
    #[error("{0}")]
    Full(String),
    /// Too many requests wait for memory.
    #[error("overloaded, try again")]
    Overloaded,
    /// Metadata cannot be reached; nothing was committed.
    #[error("metadata service unavailable: {0}")]
    Metadata(String),
    /// The commit was sent and no answer came: wholly there or wholly absent.
    #[error("the outcome is unknown: timed out waiting for the metadata service")]
    OutcomeUnknown,
}

/// Why a read failed.
#[derive(Debug, Clone, Error)]
pub enum ReadError {
    /// May not.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// No such object.
    #[error("no such key")]
    NoSuchKey,
    /// No such version.
    #[error("no such version")]
    NoSuchVersion,
    /// A delete marker has no bytes.
    #[error("the version is a delete marker")]
    Marker {
        /// Which.
        id: VersionId,
        /// When the object was deleted, milliseconds since 1970.
        modified_ms: u64,
        /// Whether it was asked for by its id.
        has_version_id: bool,
    },
    /// The range begins past the end.
    #[error("the range is not satisfiable: the object has {size} bytes")]
    Range {
        /// Its size.
        size: u64,
    },
    /// No such part.
    #[error("no such part")]
    NoSuchPart,
    /// Fewer than 10 good shards can be read now.
    #[error("fewer than 10 of 14 shards are readable: {0}")]
    Unavailable(String),
    /// Too many requests wait for memory.
    #[error("overloaded, try again")]
    Overloaded,
    /// Metadata cannot be reached.
    #[error("metadata service unavailable: {0}")]
    Metadata(String),
    /// It is encrypted, and cannot be read: why. To try again does not help.
    #[error("the object cannot be decrypted: {0}")]
    Encrypted(&'static str),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_clamped_to_size() {
        assert_eq!(ReadRange::All.resolve(10), Some((0, 10)));
        assert_eq!(ReadRange::All.resolve(0), Some((0, 0)));
        assert_eq!(ReadRange::From(3, Some(5)).resolve(10), Some((3, 5)));
        assert_eq!(ReadRange::From(3, Some(500)).resolve(10), Some((3, 10)));
        assert_eq!(ReadRange::From(9, None).resolve(10), Some((9, 10)));
        assert_eq!(ReadRange::From(9, Some(3)).resolve(10), None);
        assert_eq!(ReadRange::From(10, None).resolve(10), None);
        assert_eq!(ReadRange::From(0, None).resolve(0), None);
        assert_eq!(ReadRange::Last(3).resolve(10), Some((7, 10)));
        assert_eq!(ReadRange::Last(30).resolve(10), Some((0, 10)));
        assert_eq!(ReadRange::Last(0).resolve(10), None);
        assert_eq!(ReadRange::Last(1).resolve(0), Some((0, 0)));
    }
}
