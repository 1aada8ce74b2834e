//! Messages from a client to a gateway.
#![allow(clippy::large_enum_variant)] // Messages are consumed right after decoding, and never stored.

use crate::{Checksum, ChecksumKind, DecodeError, ETag, Headers, Remote, Wire};
use serde::{Deserialize, Serialize};
use std::fmt;
use zeroize::Zeroize as _;

/// A message to a gateway.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ToGateway {
    /// A request, sent either as a SEND or at the start of a slot, followed by the bytes of a small
    /// object.
    Request {
        /// Unique among the connection's outstanding requests.
        id: u32,
        request: Request,
    },
    /// The client has written a granted chunk.
    Written {
        /// Request id of the PUT.
        id: u32,
        /// The chunk number from the grant.
        chunk: u32,
    },
    /// Continues the part list of an [`Operation::CompleteUpload`].
    MoreParts {
        /// Request id.
        id: u32,
        /// At most [`super::PARTS_PER_MESSAGE_MAX`].
        parts: Vec<NamedPart>,
    },
    /// Grants the gateway credit for more listing messages.
    MoreEntries {
        /// Request id.
        id: u32,
        /// Number of additional messages allowed.
        messages: u32,
    },
    /// A [`ToGateway::Request`] for an object encrypted with a customer key (SSE-C). Sent only over
    /// encrypted connections; every gateway that supports encryption also supports this message.
    RequestWithKey {
        /// Unique among the connection's outstanding requests.
        id: u32,
        /// Must be a request that [takes a key](Request::takes_customer_key).
        request: Request,
        key: CustomerKey,
    },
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

/// An S3 request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Request {
    /// The bucket name, with an optional [version selector](super::VersionSelector).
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
            | Operation::Put { .. }
            | Operation::CreateUpload { .. }
            | Operation::UploadPart { .. } => {
                super::buckets::parse_resource(&self.bucket).is_none()
            }
            Operation::Delete { .. }
            | Operation::List { .. }
            | Operation::CompleteUpload { .. }
            | Operation::AbortUpload { .. } => false,
        }
    }
}

/// An S3 operation and its parameters.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Operation {
    /// Returns an object's metadata.
    Head(Read),
    /// Writes an object's bytes into the client's memory.
    Get {
        read: Read,
        /// The destination, filled from its start. `None` if no bytes are expected, as for an empty
        /// object.
        destination: Option<Remote>,
    },
    /// Stores an object.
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
        /// Number of listing messages that the gateway may send before it needs more credit.
        window: u32,
    },
    /// Starts a multipart upload.
    CreateUpload {
        /// As for `Put`.
        headers: Headers,
        /// The checksum algorithm, and whether it is a full-object checksum.
        checksum: Option<(ChecksumKind, bool)>,
    },
    /// Stores a part.
    UploadPart {
        /// The upload id returned by `CreateUpload`.
        upload: String,
        /// 1 to 10,000.
        number: u32,
        content: Content,
    },
    /// Completes a multipart upload.
    CompleteUpload {
        upload: String,
        /// Total number of parts. Those beyond `parts` follow in [`ToGateway::MoreParts`].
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
    /// Like `Get`, but the response's digest is a [`super::crc64_digest`]. Only for gateways whose
    /// greeting offers it.
    GetCrc64 {
        read: Read,
        destination: Option<Remote>,
    },
}

/// The range and conditions of a GET or HEAD.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Read {
    pub range: Range,
    pub conditions: Conditions,
    /// As in `If-Range`: if the object does not match, all of it is returned.
    pub if_range: Option<IfRange>,
}

/// The bytes of an object to read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Range {
    #[default]
    All,
    /// From the first offset up to the second (exclusive), or to the end.
    From(u64, Option<u64>),
    /// A suffix of this length.
    Last(u64),
    /// A part of a multipart object, 1 to 10,000.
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

/// The value of `If-Match` or `If-None-Match`.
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

/// A condition on the existing object, checked when the write is applied.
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

/// Describes the body of an object or part.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Content {
    /// Size in bytes.
    pub size: u64,
    /// BLAKE3 of the body, which binds it to this message's MAC.
    pub digest: [u8; 32],
    /// As in `Content-MD5`.
    pub md5: Option<[u8; 16]>,
    /// A checksum to verify and store.
    pub checksum: Option<Checksum>,
    /// The algorithm to use if no checksum is given; `None` selects the gateway's default
    /// (CRC-64/NVME).
    pub checksum_kind: Option<ChecksumKind>,
    pub mode: TransferMode,
}

/// How the body of a PUT is transferred.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TransferMode {
    /// In the request's slot, after the message.
    Inline,
    /// The gateway grants memory chunk by chunk ([`super::ToClient::WriteHere`]), and the client
    /// writes to it.
    Push,
    /// The gateway reads these ranges completely, in order.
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
    /// The continuation token of an earlier listing ([`super::Response::Listed`]).
    Token(String),
}

/// A part in a request to complete an upload.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NamedPart {
    /// 1 to 10,000.
    pub number: u32,
    pub etag: ETag,
    pub checksum: Option<Checksum>,
}
