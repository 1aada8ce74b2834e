//! Messages from a gateway to a client in the native RDMA protocol.
#![allow(clippy::large_enum_variant)] // Messages are consumed right after decoding, and never stored.

use crate::direct::{Chunk, DirectReadOffer};
use crate::{Checksum, ChecksumKind, DecodeError, ETag, Headers, NodeId, Remote, Wire};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A message to a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ToClient {
    /// Starts the session. Only `Capabilities` and `DirectReads` precede it.
    Welcome(Welcome),
    /// Grants gateway memory for the next chunk of a PUT's body. Chunks are numbered from 0 and
    /// filled in order. The client writes into `remote` until that buffer is full or the body ends.
    /// The client then sends [`super::ToGateway::Written`].
    WriteHere {
        request_id: u32,
        chunk_number: u32,
        remote: Remote,
    },
    /// A batch of listing entries, in order.
    Entries {
        request_id: u32,
        /// Never empty.
        entries: Vec<Entry>,
    },
    /// The final response to a request. After sending it, the gateway no longer accesses any memory
    /// granted for the request.
    Reply {
        request_id: u32,
        /// Renews the client's write access to the [`RequestSlot`] in which the request arrived.
        /// For flow control, the gateway revokes that access until it replies, so the client cannot
        /// reuse the slot earlier.
        slot: Option<RequestSlot>,
        /// The transport (`shm`, `tcp` or `verbs`) over which the gateway exchanges shards with the
        /// nodes.
        fabric: String,
        result: Result<Response, Refusal>,
    },
    /// The gateway is closing the connection. Outstanding requests may or may not have taken
    /// effect.
    Closing(Refusal),
    /// A batch of entries of a version listing, in order.
    Versions {
        request_id: u32,
        /// Never empty.
        entries: Vec<VersionEntry>,
    },
    /// The client must stop one-sided RDMA reads through these object handles, because the gateway
    /// is about to revoke access to the objects' memory. The handles are not necessarily closed.
    /// The client's next request on a handle shows whether it is still open.
    Withdrawn { handle_ids: Vec<u64> },
    /// The results of the next items of a [batch](super::batch) request.
    ItemResults {
        request_id: u32,
        results: Vec<ItemResult>,
    },
    /// Offers direct reads, in which storage nodes write to the client's memory. Sent before
    /// `Welcome`, and only if the client announced support for direct reads when it connected.
    DirectReads(DirectReadOffer),
    /// The endpoints on which a node accepts client connections. Precedes the first `Assign` that
    /// names the node.
    NodeEndpoints {
        node: NodeId,
        endpoints: Vec<String>,
    },
    /// Tells the client which node (or the gateway) will write each chunk of a direct read. The
    /// client responds by granting write access for each chunk ([`super::ToGateway::Grants`]).
    ///
    /// After the first `Assign`, the gateway no longer writes to the request's `destination`. A
    /// chunk is assigned again if its node has failed. The client must then revoke that node's
    /// access.
    Assign { request_id: u32, chunks: Vec<Chunk> },
    /// Reports that consecutive chunks of a direct read have been written, starting at `offset`.
    /// Holds one digest per chunk.
    Delivered {
        request_id: u32,
        offset: u64,
        digests: Vec<[u8; 32]>,
    },
    /// The first message after the login, if the client's greeting asked for it. On such a
    /// connection, a request that the gateway cannot decode gets `NotImplemented`.
    Capabilities(super::Capabilities),
}

impl Wire for ToClient {
    const NAME: &'static str = "message to a client";
}

/// The result of one item of a [batch](super::batch).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ItemResult {
    /// For a successful read, the offset of its data in the client's memory. For a
    /// `BUFFER_TOO_SMALL` error, the number of bytes that the item needs. Otherwise 0.
    pub offset_or_size: u64,
    /// What a single GET or PUT would have returned.
    pub result: Result<Response, Refusal>,
}

/// Decodes a message from a gateway.
pub fn decode(bytes: &[u8]) -> Result<ToClient, DecodeError> {
    ToClient::from_bytes(bytes)
}

/// Connection parameters that the gateway sends after the login.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Welcome {
    /// The request slots granted to the client. Each holds one request at a time.
    pub slots: Vec<RequestSlot>,
    /// Maximum number of outstanding requests.
    pub requests_max: u32,
    /// The transport of this connection: `shm`, `tcp` or `verbs`.
    pub transport: String,
}

/// Gateway memory that receives one request at a time. The client sends the request with an RDMA
/// WRITE whose immediate data is `index`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RequestSlot {
    pub index: u16,
    pub remote: Remote,
}

/// The result of a successful request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Response {
    /// Response to a HEAD.
    Object {
        object: ObjectInfo,
        /// The half-open byte range that a GET would return.
        range: (u64, u64),
    },
    /// Response to a GET. The bytes are already in the client's memory.
    Read {
        object: ObjectInfo,
        /// The half-open range of the object's bytes that was written to the client's memory.
        range: (u64, u64),
        /// BLAKE3 hash of those bytes, or their CRC for [`super::Operation::GetCrc64`]. All zeros
        /// after a direct read, because [`ToClient::Delivered`] has already reported a digest for
        /// each chunk.
        digest: [u8; 32],
    },
    /// Response to a conditional GET or HEAD when the client's copy is current.
    NotModified { object: ObjectInfo },
    /// Response to a PUT or part upload. The object or part is now durable and visible.
    Stored {
        etag: ETag,
        /// The checksums that were verified or computed.
        checksums: Vec<Checksum>,
    },
    /// The object was deleted, or did not exist.
    Deleted,
    /// Ends a listing, after its entries.
    Listed {
        /// Number of keys and common prefixes sent.
        entries: u64,
        /// Continuation token, if the listing is truncated.
        continuation_token: Option<String>,
    },
    /// A multipart upload was created.
    UploadCreated { upload: String },
    /// A multipart upload was completed.
    Completed {
        etag: ETag,
        /// `None` if an earlier request had already completed the upload.
        checksum: Option<Checksum>,
    },
    /// A multipart upload was aborted.
    Aborted,
    /// Like `Stored`, but with the version id. Sent if the request's bucket name had a [version
    /// selector](super::VersionSelector) suffix.
    VersionStored {
        etag: ETag,
        /// The checksums that were verified or computed.
        checksums: Vec<Checksum>,
        /// `None` in an unversioned bucket.
        version: Option<String>,
    },
    /// Like `Deleted`, for a request with a version selector.
    VersionDeleted {
        /// The id of the new delete marker or of the deleted version; `None` in an unversioned
        /// bucket.
        version: Option<String>,
        /// Whether the new or deleted version is a delete marker.
        is_marker: bool,
    },
    /// Like `Completed`, for a request with a version selector.
    VersionCompleted {
        etag: ETag,
        /// `None` if an earlier request had already completed the upload.
        checksum: Option<Checksum>,
        /// `None` in an unversioned bucket.
        version: Option<String>,
    },
    /// An object handle was opened. It pins one object version for repeated reads.
    Opened { handle: u64, object: ObjectInfo },
    /// The handle's object has been loaded into the gateway's memory, and is ready for one-sided
    /// reads.
    Loaded {
        kind: super::block_table::BlockChecksumKind,
        seed: u64,
        access: super::handles::LoadedObjectAccess,
    },
    /// A handle was closed, or was no longer open.
    Closed,
    /// Ends a [batch](super::batch), after its results. Also the response to the request that
    /// probes for batch support.
    BatchDone,
}

/// An object's metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ObjectInfo {
    /// Size in bytes.
    pub size: u64,
    pub etag: ETag,
    /// Milliseconds since the Unix epoch.
    pub modified_ms: u64,
    /// Standard headers and user metadata.
    pub headers: Headers,
    pub checksums: Vec<Checksum>,
    /// The object's part count, if the request asked for a specific part.
    pub parts: Option<u32>,
}

/// The response header that holds the version id.
const VERSION_ID_HEADER: &str = "x-amz-version-id";

impl ObjectInfo {
    /// Returns the version id, if the bucket is versioned.
    pub fn version_id(&self) -> Option<&str> {
        self.headers.get(VERSION_ID_HEADER)
    }
}

/// An entry of an object listing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Entry {
    Object {
        key: String,
        /// Size in bytes.
        size: u64,
        etag: ETag,
        /// Milliseconds since the Unix epoch.
        modified_ms: u64,
        /// The algorithms of the object's checksums.
        checksums: Vec<ChecksumKind>,
    },
    /// A prefix shared by several keys, up to and including the delimiter.
    CommonPrefix(String),
}

/// An entry of a version listing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VersionEntry {
    /// A version or delete marker. A key's versions are listed newest first.
    Version {
        key: String,
        /// The version id.
        version: String,
        /// Whether this is the newest version of its key.
        is_latest: bool,
        /// Whether this is a delete marker.
        is_marker: bool,
        /// Size in bytes.
        size: u64,
        etag: ETag,
        /// Milliseconds since the Unix epoch.
        modified_ms: u64,
    },
    /// A prefix shared by several keys, up to and including the delimiter.
    CommonPrefix(String),
}

/// An error response.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Refusal {
    /// The S3 error code, as over HTTP.
    pub code: String,
    /// The error message, as over HTTP.
    pub message: String,
    pub retry: Retry,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.message)
    }
}

/// Whether a failed request can be retried, and whether it may have taken effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Retry {
    /// A retry would fail in the same way.
    Never,
    /// The request had no effect, and a later retry may succeed.
    Later,
    /// The gateway does not know whether the request took effect. It was applied either completely
    /// or not at all.
    OutcomeUnknown,
}
