//! Messages from a client to a gateway in the native RDMA protocol.
#![allow(clippy::large_enum_variant)] // Messages are consumed right after decoding, and never stored.

use super::Target;
use crate::direct::ChunkGrant;
use crate::{Checksum, ChecksumKind, DecodeError, ETag, Headers, Remote, Wire};
use serde::{Deserialize, Serialize};
use std::fmt;
use zeroize::Zeroize as _;

/// A message to a gateway. Every variant starts with a request id.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ToGateway {
    /// A request. The client sends it as an RDMA SEND, or writes it to the start of a request slot.
    /// In a slot, the data of a small object may follow the request.
    Request {
        /// Unique among the connection's outstanding requests.
        request_id: u32,
        request: Request,
    },
    /// The client has finished writing one chunk of a PUT's body into gateway memory.
    Written {
        request_id: u32,
        /// The chunk number from [`super::ToClient::WriteHere`].
        chunk_number: u32,
    },
    /// Continues the part list of an [`Operation::CompleteUpload`].
    MoreParts {
        request_id: u32,
        /// The next parts, at most [`super::PARTS_PER_MESSAGE_MAX`] of them.
        parts: Vec<NamedPart>,
    },
    /// Allows the gateway to send more messages of a listing (flow control).
    MoreEntries {
        request_id: u32,
        /// Number of additional messages allowed.
        message_count: u32,
    },
    /// A [`ToGateway::Request`] for an object encrypted with a customer key (SSE-C). Sent only over
    /// encrypted connections. It needs no separate negotiation, because every gateway that can
    /// encrypt connections supports it.
    RequestWithKey {
        /// Unique among the connection's outstanding requests.
        request_id: u32,
        /// Must be a request for which [`Request::takes_customer_key`] is true.
        request: Request,
        key: CustomerKey,
    },
    /// The next items of an [`Operation::GetMany`] or [`Operation::HeadMany`] request.
    ReadItems {
        request_id: u32,
        items: Vec<ReadItem>,
    },
    /// The next items of an [`Operation::PutMany`] request.
    WriteItems {
        request_id: u32,
        items: Vec<WriteItem>,
    },
    /// A [`ToGateway::Request`] that the gateway may serve as a direct read, in which storage nodes
    /// write to the client's memory. Sent only if the gateway has offered
    /// [`super::ToClient::DirectReads`].
    DirectRequest { request_id: u32, request: Request },
    /// The response to [`super::ToClient::Assign`] in a direct read. Grants write access to the
    /// client's memory for each assigned chunk. An empty list cancels the read.
    Grants {
        request_id: u32,
        grants: Vec<ChunkGrant>,
    },
    /// A request with options. Sent only if the gateway has the capability for each. The gateway
    /// responds with `NotImplemented` to an option that it does not know, or that does not apply.
    RequestWithOptions {
        request_id: u32,
        request: Request,
        options: RequestOptions,
    },
    /// The digest of a body that was sent with [`RequestOptions::DIGEST_LAST`].
    Digest { request_id: u32, digest: [u8; 32] },
    /// Sent only if the gateway has [`Capabilities::TARGETS`](super::Capabilities::TARGETS).
    Targeted(TargetedRequest),
}

/// The general form of a request. A gateway converts all other forms to it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TargetedRequest {
    pub request_id: u32,
    pub request: Request,
    pub target: Target,
    pub options: RequestOptions,
    /// As in [`ToGateway::DirectRequest`]. A read with options is never direct.
    pub allows_direct_read: bool,
}

/// The options of a [`ToGateway::RequestWithOptions`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RequestOptions {
    /// As in [`ToGateway::RequestWithKey`].
    pub customer_key: Option<CustomerKey>,
    /// A set of the flags that this type defines.
    pub flags: u64,
    /// For `Get`, `GetCrc64` and `Head` of the current version with a [`Range::From`]: wait up to
    /// this many milliseconds while the object ends at the range's start. At most
    /// [`WAIT_MS_MAX`](crate::append::WAIT_MS_MAX).
    pub wait_ms: u32,
}

impl RequestOptions {
    /// For `Put` and `UploadPart`: derive the ETag from the block checksums, instead of an MD5.
    pub const FAST_ETAG: u64 = 1;
    /// For `Put` and `UploadPart` in push or pull mode: [`ToGateway::Digest`] follows the body. The
    /// request has the digest of no bytes, which only selects the algorithm.
    pub const DIGEST_LAST: u64 = 1 << 1;

    /// Returns the flags that apply to an operation.
    pub fn flags_for(operation: &Operation) -> u64 {
        match operation {
            Operation::Put { content, .. } | Operation::UploadPart { content, .. } => match content
                .mode
            {
                TransferMode::Inline => Self::FAST_ETAG,
                TransferMode::Push | TransferMode::Pull(_) => Self::FAST_ETAG | Self::DIGEST_LAST,
            },
            _ => 0,
        }
    }
}

impl ToGateway {
    /// Returns `None` for a follow-up message.
    pub fn into_request(self) -> Option<TargetedRequest> {
        let allows_direct_read = matches!(self, Self::DirectRequest { .. });
        let with_key = |customer_key| RequestOptions {
            customer_key,
            ..RequestOptions::default()
        };
        let (request_id, mut request, options) = match self {
            Self::Targeted(request) => return Some(request),
            Self::Request {
                request_id,
                request,
            }
            | Self::DirectRequest {
                request_id,
                request,
            } => (request_id, request, with_key(None)),
            Self::RequestWithKey {
                request_id,
                request,
                key,
            } => (request_id, request, with_key(Some(key))),
            Self::RequestWithOptions {
                request_id,
                request,
                options,
            } => (request_id, request, options),
            _ => return None,
        };
        Some(TargetedRequest {
            request_id,
            target: super::suffixes::take_target(&mut request.bucket),
            request,
            options,
            allows_direct_read,
        })
    }
}

/// An item of a `GetMany` request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadItem {
    pub key: String,
    pub range: Range,
}

/// An item of a `PutMany` request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WriteItem {
    pub key: String,
    pub headers: Headers,
    pub precondition: Precondition,
    /// The transfer mode must be `Inline`, but no request slot is involved. The client concatenates
    /// the bodies of all items in one buffer that the gateway grants.
    pub content: Content,
}

/// A customer-provided AES-256 key (SSE-C), which the cluster never stores. Hidden from `Debug`,
/// and zeroed on drop.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomerKey(pub [u8; 32]);

impl Drop for CustomerKey {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for CustomerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CustomerKey(…)")
    }
}

impl Wire for ToGateway {
    const NAME: &'static str = "message to a gateway";
}

/// Decodes a message from a client.
pub fn decode(bytes: &[u8]) -> Result<ToGateway, DecodeError> {
    ToGateway::from_bytes(bytes)
}

/// Returns the request id of a message, even if the rest cannot be decoded.
pub fn peek_request_id(bytes: &[u8]) -> Option<u32> {
    let ((_version, _variant, request_id), _) =
        postcard::take_from_bytes::<(u8, u32, u32)>(bytes).ok()?;
    Some(request_id)
}

/// An S3 request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Request {
    /// The bucket name. Outside a [`TargetedRequest`], it may end in a [suffix](super::suffixes).
    pub bucket: String,
    /// The object key; empty for a listing.
    pub key: String,
    /// As in `x-amz-expected-bucket-owner`.
    pub expected_owner: Option<String>,
    pub operation: Operation,
}

impl Request {
    /// Whether the operation needs the [`CustomerKey`] of an SSE-C object.
    pub fn takes_customer_key(&self) -> bool {
        match self.operation {
            Operation::Head(_)
            | Operation::Get { .. }
            | Operation::GetCrc64 { .. }
            | Operation::GetMany { .. }
            | Operation::HeadMany { .. }
            | Operation::PutMany { .. }
            | Operation::Put { .. }
            | Operation::CreateUpload { .. }
            | Operation::UploadPart { .. } => {
                super::suffixes::parse_bucket_field(&self.bucket).is_none()
            }
            Operation::Delete { .. }
            | Operation::List { .. }
            | Operation::CompleteUpload { .. }
            | Operation::Handle(_)
            | Operation::AbortUpload { .. } => false,
        }
    }
}

/// An S3 operation and its parameters.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Operation {
    /// Returns an object's metadata.
    Head(Read),
    /// Reads an object. The gateway writes the data into the client's memory.
    Get {
        read: Read,
        /// Client memory that receives the data, starting at offset 0. `None` if no bytes are
        /// expected, as for an empty object.
        destination: Option<Remote>,
    },
    /// Stores an object, or appends to it if `headers` has an [offset](crate::append).
    Put {
        /// Standard headers and user metadata, with lower-case names.
        headers: Headers,
        precondition: Precondition,
        content: Content,
    },
    /// Deletes an object.
    Delete { precondition: Precondition },
    /// Lists keys.
    List {
        prefix: String,
        /// Empty for no delimiter.
        delimiter: String,
        start: From,
        /// Maximum number of keys and common prefixes.
        limit: u64,
        /// Number of listing messages that the gateway may send before it must wait for
        /// [`ToGateway::MoreEntries`].
        window: u32,
    },
    /// Starts a multipart upload.
    CreateUpload {
        /// Standard headers and user metadata, with lower-case names.
        headers: Headers,
        /// The checksum algorithm, and whether the checksum is full-object (`true`) or composite
        /// (`false`).
        checksum: Option<(ChecksumKind, bool)>,
    },
    /// Stores a part.
    UploadPart {
        /// The upload id that `CreateUpload` returned.
        upload: String,
        /// The part number, 1 to 10,000.
        number: u32,
        content: Content,
    },
    /// Completes a multipart upload.
    CompleteUpload {
        upload: String,
        /// Total number of parts. Parts that do not fit into `parts` follow in
        /// [`ToGateway::MoreParts`] messages.
        count: u32,
        /// The first parts, in ascending order.
        parts: Vec<NamedPart>,
        precondition: Precondition,
        /// Expected checksum of the completed object.
        checksum: Option<Checksum>,
        /// Whether `checksum` is a full-object checksum, as opposed to a composite one.
        full_object: Option<bool>,
        /// Expected size of the completed object.
        size: Option<u64>,
    },
    /// Aborts a multipart upload.
    AbortUpload { upload: String },
    /// Like `Get`, but the response's digest is a [`super::crc64_digest`]. Sent only if the
    /// gateway's greeting offers CRC digests.
    GetCrc64 {
        read: Read,
        destination: Option<Remote>,
    },
    /// An operation on an object handle, which pins one object version for repeated reads. Sent
    /// only after the gateway has opened a handle in this session.
    Handle(super::HandleOperation),
    /// Reads a [batch](super::batch) of objects into the client's memory, back to back. The
    /// results' digests are CRCs if the gateway's greeting offers CRC digests.
    GetMany {
        count: u32,
        destination: Option<Remote>,
    },
    /// Stores a [batch](super::batch) of objects. Unless all objects are empty, the gateway grants
    /// one buffer into which the client writes all their bodies.
    PutMany { count: u32 },
    /// Returns the metadata of a [batch](super::batch) of objects. The items have no ranges.
    HeadMany { count: u32 },
}

/// The range and conditions of a GET or HEAD.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Read {
    pub range: Range,
    pub conditions: Conditions,
    /// As in `If-Range`: if the object does not match, the range is ignored and the whole object is
    /// returned.
    pub if_range: Option<IfRange>,
}

/// The bytes of an object to read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Range {
    #[default]
    All,
    /// A start offset and an exclusive end offset. Without an end offset, the range extends to the
    /// end of the object.
    From(u64, Option<u64>),
    /// The last N bytes of the object.
    Last(u64),
    /// One part of a multipart object, selected by its part number (1 to 10,000).
    Part(u32),
}

/// HTTP conditional headers (RFC 9110, section 13).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Conditions {
    /// `If-Match`
    pub matches: Option<Tag>,
    /// `If-None-Match`
    pub none_matches: Option<Tag>,
    /// `If-Modified-Since`, in seconds since the Unix epoch.
    pub modified_since: Option<i64>,
    /// `If-Unmodified-Since`, in seconds since the Unix epoch.
    pub unmodified_since: Option<i64>,
}

/// The ETags that an `If-Match` or `If-None-Match` condition lists. Unrelated to object tags.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Tag {
    /// `*`
    Any,
    OneOf(Vec<ETag>),
}

/// The value of `If-Range`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum IfRange {
    /// The object has this ETag.
    Is(ETag),
    /// The object was last modified at exactly this time, in seconds since the Unix epoch.
    Date(i64),
}

/// A condition on the existing object, checked when the write is committed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Precondition {
    /// Unconditional.
    #[default]
    None,
    /// The object does not exist (`If-None-Match: *`).
    Absent,
    /// The object exists (`If-Match: *`).
    Present,
    /// The object has one of these ETags (`If-Match`).
    Match(Vec<ETag>),
}

/// The size, checksums and transfer mode of the body of an object or part.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Content {
    /// Size in bytes.
    pub size: u64,
    /// BLAKE3 digest of the body, or a [`super::crc64_digest`] if the gateway accepts CRC digests.
    /// The digest is part of the message, so the message's MAC also covers the body.
    pub digest: [u8; 32],
    /// As in `Content-MD5`.
    pub md5: Option<[u8; 16]>,
    /// A checksum to verify and store.
    pub checksum: Option<Checksum>,
    /// The algorithm with which the gateway computes a checksum if `checksum` is `None`. The
    /// default is CRC-64/NVME.
    pub checksum_kind: Option<ChecksumKind>,
    pub mode: TransferMode,
}

/// How the body of a PUT is transferred.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TransferMode {
    /// The body follows the message in the request slot to which the client wrote the request.
    Inline,
    /// The gateway grants its memory one chunk at a time ([`super::ToClient::WriteHere`]), and the
    /// client RDMA-writes the body into the chunks.
    Push,
    /// The gateway RDMA-reads the body from these ranges of client memory, each in full and in
    /// order.
    Pull(Vec<Remote>),
}

/// Where a listing begins.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum From {
    /// At the beginning.
    #[default]
    Start,
    /// After this key or common prefix.
    After(String),
    /// At the position given by the continuation token of an earlier listing
    /// ([`super::Response::Listed`]).
    Token(String),
}

/// A part, as listed in a request to complete a multipart upload.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NamedPart {
    /// The part number, 1 to 10,000.
    pub number: u32,
    pub etag: ETag,
    pub checksum: Option<Checksum>,
}
