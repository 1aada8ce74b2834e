//! The shard service protocol, which a storage node serves over RDMA. Its client is a gateway, or
//! another node that is repairing shards.
//!
//! **Storing a shard** takes one round trip and no request message. The node grants the client
//! write access to several staging slots in advance. Each slot is a buffer for one shard. The
//! client RDMA-WRITEs the shard to the start of a slot, with the slot index as immediate data. The
//! shard is sent in its on-disk layout ([`crate::record`]), without the trailing padding.
//!
//! The node revokes the grant, then verifies and persists the shard. Only then does it respond with
//! [`FromNode::Stored`], which contains a new grant for the slot.
//!
//! **Fetching** takes one request, which grants a range of client memory. The node RDMA-WRITEs the
//! requested blocks of the shard into that range. It then responds with [`FromNode::Fetched`] and
//! the shard's block table, which holds one CRC per block. The client verifies the table against
//! the shard's expected digest. With [`ToNode::FetchUnverified`], the client also checks the
//! blocks' CRCs, and the node skips that check.
//!
//! A client can also ask a node to reconstruct a lost shard ([`ToNode::Reconstruct`]). The node
//! returns the result like a fetched shard.
//!
//! **Direct reads** ([`crate::direct`]): a gateway instructs a node to write a range of a shard to
//! an external S3 client ([`ToNode::Deliver`]).
//!
//! **Restoring lost metadata.** The restore tool reads the metadata backups from the nodes' disks,
//! using only [`ToNode::ListCopies`] and fetches. Without metadata, the tool does not know which
//! node is at an address. It therefore connects with [`Hello::to_any_node`], and the node reports
//! its id. One node's address is enough to find the others ([`ToNode::Topology`]).
//!
//! The client sends [`Hello`] as the private data of its connection request. A message in either
//! direction must fit into one RDMA SEND (16 KiB). The client can write only to the slots that it
//! was granted.

pub use crate::shard::{ShardError, ShardKey, ShardRef};

use crate::direct::{ChunkDelivery, DeliveryError, DirectReadSupport};
use crate::record::shard_digest;
use crate::{ClusterId, DiskId, Epoch, HostPort, NodeId, Remote, ShardIndex, StripeRow, Wire};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Placeholder for an unknown node; real nodes are numbered from 1.
const NO_NODE: NodeId = NodeId(0);
/// Maximum number of entries in one `ListCopies` response, so that the response fits into one
/// message.
pub const COPIES_PER_PAGE_MAX: u16 = 320;
/// Maximum bytes of an encoded [`Topology`] in one response, so that it fits into a message.
pub const TOPOLOGY_CHUNK_BYTES: usize = 12 << 10;
/// Maximum number of ranges in one [`ToNode::FetchMany`], so that it fits into a message.
pub const FETCH_MANY_RANGES_MAX: usize = 200;
/// Maximum total length of the ranges in one [`ToNode::FetchMany`], bytes.
pub const FETCH_MANY_BYTES_MAX: usize = 2 << 20;

/// A client's greeting, sent as the connection's private data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    /// The client's cluster id. The node rejects clients of other clusters.
    pub cluster: ClusterId,
    /// The id of the node that the client expects to reach. A node with another id rejects the
    /// connection, which guards against reassigned addresses.
    pub node: NodeId,
    /// Whether the client will store shards. A fetch-only client, such as a repairing node, is
    /// granted no staging slots, so it uses none of the node's staging memory.
    pub will_store: bool,
}

impl Hello {
    /// Creates a hello that any node of the cluster accepts. The metadata restore tool uses it,
    /// because the tool does not know the node ids. The node responds with its id.
    pub fn to_any_node(cluster: ClusterId) -> Self {
        Self {
            cluster,
            node: NO_NODE,
            will_store: false,
        }
    }

    /// Whether any node of the cluster may accept this hello.
    pub fn accepts_any_node(&self) -> bool {
        self.node == NO_NODE && !self.will_store
    }
}

impl Wire for Hello {
    const NAME: &'static str = "shard service hello";
    const VERSION: u8 = 2;

    /// Encodes `will_store` in the format version byte instead of the body: version 1 means true,
    /// and version 2 means false.
    fn to_bytes(&self) -> Vec<u8> {
        let version = if self.will_store { 1 } else { 2 };
        postcard::to_extend(&(self.cluster, self.node), vec![version]).unwrap_or_default()
    }

    fn from_body(version: u8, body: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes(body) {
            Ok(((cluster, node), [])) => Some(Self {
                cluster,
                node,
                will_store: version == 1,
            }),
            _ => None,
        }
    }
}

/// A byte range of a shard's payload that consists of whole CRC blocks, as in [`ToNode::Fetch`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlockRange {
    pub shard: ShardRef,
    pub offset: u32,
    pub bytes: u32,
}

/// A message to a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ToNode {
    /// Fetches blocks of a shard.
    Fetch {
        /// Echoed in the response.
        request_id: u32,
        shard: ShardRef,
        /// Offset in the payload; a multiple of `CRC_BLOCK_BYTES`.
        offset: u32,
        /// Length of the range, which must end at a block boundary or at the end of the payload.
        bytes: u32,
        /// Destination of the WRITE; exactly `bytes` long.
        destination: Remote,
    },
    /// Asks the node to read these shards from disk and verify them.
    Verify {
        /// Echoed in the response.
        request_id: u32,
        /// The shards to verify, at most 256.
        shards: Vec<ShardRef>,
    },
    /// Requests the status of the node's disks.
    Status {
        /// Echoed in the response.
        request_id: u32,
    },
    /// Like `Fetch`, but includes the epoch of the sender's cluster map. The epoch lets the node
    /// distinguish a shard that has moved from one that is missing.
    FetchAtEpoch {
        epoch: Epoch,
        /// Echoed in the response.
        request_id: u32,
        shard: ShardRef,
        /// Offset in the payload; a multiple of `CRC_BLOCK_BYTES`.
        offset: u32,
        /// Length of the range, which must end at a block boundary or at the end of the payload.
        bytes: u32,
        /// Destination of the WRITE; exactly `bytes` long.
        destination: Remote,
    },
    /// Like `FetchAtEpoch`, but the sender verifies the block CRCs. The node still checks the
    /// shard's header and block table. The node checks the block CRCs only if it has already marked
    /// the shard as damaged. A sender that finds a CRC mismatch sends `Verify` for the shard.
    FetchUnverified {
        /// Epoch of the sender's cluster map.
        epoch: Epoch,
        /// Echoed in the response.
        request_id: u32,
        shard: ShardRef,
        /// Offset in the payload; a multiple of `CRC_BLOCK_BYTES`.
        offset: u32,
        /// Length of the range, which must end at a block boundary or at the end of the payload.
        bytes: u32,
        /// Destination of the WRITE; exactly `bytes` long.
        destination: Remote,
    },
    /// Lists the shards stored on a disk. Each entry is called a copy, because other disks may hold
    /// the same shard. Used to restore lost metadata. Nodes older than feature level 3 do not
    /// support this request.
    ListCopies {
        /// Echoed in the response.
        request_id: u32,
        disk: DiskId,
        /// Start after this key, or at the first copy if `None`.
        after: Option<ShardKey>,
        /// Maximum number of copies; capped at [`COPIES_PER_PAGE_MAX`].
        limit: u16,
    },
    /// Asks the node to reconstruct a lost shard from the stripe's other shards, so that the sender
    /// can store it. The response is the same as for a fetch of the whole shard. A node without
    /// enough free memory responds with `Overloaded`, and the request can be retried later.
    Reconstruct {
        /// Echoed in the response.
        request_id: u32,
        /// The stripe's metadata, which locates its other shards.
        stripe_row: Box<StripeRow>,
        index: ShardIndex,
        /// Destination of the WRITE; exactly the shard's length.
        destination: Remote,
    },
    /// Requests a chunk of the node's encoded [`Topology`]. A node older than feature level 4 does
    /// not know this request, and closes the connection.
    Topology {
        /// Echoed in the response.
        request_id: u32,
        /// Offset of the chunk, in bytes.
        offset: u32,
    },
    /// Fetches several ranges with one WRITE and one response. The sender verifies the block CRCs,
    /// as with `FetchUnverified`. A node that is short of memory responds with `Overloaded` instead
    /// of waiting. Requires feature level 4.
    FetchMany {
        /// Echoed in the response.
        request_id: u32,
        /// The ranges to fetch. The sender must ensure that the block tables of all these shards
        /// fit in one response.
        ranges: Vec<BlockRange>,
        /// Destination of the WRITE, which receives the ranges back to back. It must be exactly as
        /// long as all ranges together.
        destination: Remote,
    },
    /// Asks for the node's endpoints and capabilities for direct reads. This request, `Deliver` and
    /// `StartWrite` need feature level 4.
    DirectReadSupport { request_id: u32 },
    /// Instructs the node to write a range of a shard (a chunk) to an external S3 client.
    Deliver {
        request_id: u32,
        delivery: ChunkDelivery,
    },
    /// Tells the node to start writing a chunk to a client that uses the dynamically connected (DC)
    /// RDMA transport. The node must have reported the chunk as ready in its response to `Deliver`.
    StartWrite {
        request_id: u32,
        /// Id of the `Deliver` request.
        deliver_request_id: u32,
    },
    /// Tests the link with a large message in each direction. Requires feature level 5.
    Echo { request_id: u32, padding: String },
    /// Asks for up to `count` more staging slots of `slot_bytes` each. The node responds with
    /// [`FromNode::SlotsLent`], and from then on may recall slots. This message and `ReturnSlots`
    /// require feature level 5.
    BorrowSlots { count: u16, slot_bytes: u32 },
    /// Gives up staging slots that are not in use. The node revokes their grants.
    ReturnSlots { slot_indexes: Vec<u16> },
}

impl ToNode {
    /// Returns an `Echo` request that is larger than any packet.
    pub fn link_probe(request_id: u32) -> Self {
        Self::Echo {
            request_id,
            padding: " ".repeat(crate::limits::PROBE_PADDING_BYTES),
        }
    }
}

impl Wire for ToNode {
    const NAME: &'static str = "message to a node";
}

/// A message from a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FromNode {
    /// The connection's staging slots. Sent once, as the first message.
    Slots {
        /// Write access to each staging slot, in order of slot index.
        slots: Vec<Remote>,
        /// The epoch of the node's cluster map.
        epoch: Epoch,
    },
    /// The outcome of storing the shard that the client wrote to a staging slot.
    Stored {
        slot_index: u16,
        /// `Ok` means that the shard is durable. On an error, nothing was stored.
        result: Result<(), ShardError>,
        /// New write access to the staging slot. For flow control, the node has revoked the
        /// previous access, so the client cannot reuse the slot until it receives this message.
        next_grant: Remote,
    },
    /// Response to a fetch. On success, the blocks are already in the client's memory.
    Fetched {
        request_id: u32,
        /// On success, the shard's payload length and block table.
        result: Result<ShardChecksums, ShardError>,
    },
    /// Response to `Verify`. `Ok` means that the shard is present, intact and has the right digest.
    Verified {
        request_id: u32,
        /// In request order.
        results: Vec<Result<(), ShardError>>,
    },
    /// Response to `Status`.
    Status {
        request_id: u32,
        disks: Vec<DiskStatus>,
    },
    /// Response to `ListCopies`.
    Copies {
        request_id: u32,
        result: Result<ShardCopyPage, ShardError>,
    },
    /// A chunk of the node's encoded [`Topology`].
    Topology {
        request_id: u32,
        /// Only the last chunk is shorter than [`TOPOLOGY_CHUNK_BYTES`]. An empty chunk at offset 0
        /// means that the node has no topology.
        chunk: Vec<u8>,
    },
    /// Response to `FetchMany`. If a range failed, its part of the destination has unspecified
    /// contents.
    FetchedMany {
        request_id: u32,
        /// In request order.
        results: Vec<Result<ShardChecksums, ShardError>>,
    },
    /// Response to [`ToNode::DirectReadSupport`].
    DirectReadSupport {
        request_id: u32,
        support: DirectReadSupport,
    },
    /// Response to `Deliver` and `StartWrite`, with the chunk's digest. Success normally means that
    /// the chunk is in the client's memory. The exception is a `Deliver` over the dynamically
    /// connected (DC) transport, where success means only that the node is ready for `StartWrite`.
    Delivered {
        request_id: u32,
        result: Result<[u8; 32], DeliveryError>,
    },
    /// Response to [`ToNode::Echo`].
    Echo { request_id: u32, padding: String },
    /// Response to [`ToNode::BorrowSlots`]: the index of each new slot, and write access to it.
    SlotsLent { slots: Vec<(u16, Remote)> },
    /// The node is short of staging memory. The client should return its unused slots, and those
    /// beyond `share_bytes` as they become free.
    RecallSlots { share_bytes: u64 },
}

impl Wire for FromNode {
    const NAME: &'static str = "message from a node";
}

impl FromNode {
    /// Returns the id of the request, if this message is a response to one.
    pub fn request_id(&self) -> Option<u32> {
        match self {
            Self::Fetched { request_id, .. }
            | Self::FetchedMany { request_id, .. }
            | Self::Verified { request_id, .. }
            | Self::Status { request_id, .. }
            | Self::Copies { request_id, .. }
            | Self::Topology { request_id, .. }
            | Self::DirectReadSupport { request_id, .. }
            | Self::Echo { request_id, .. }
            | Self::Delivered { request_id, .. } => Some(*request_id),
            Self::Slots { .. }
            | Self::Stored { .. }
            | Self::SlotsLent { .. }
            | Self::RecallSlots { .. } => None,
        }
    }
}

/// The addresses of all nodes and metadata replicas, as one node last saw them. Used only to
/// restore lost metadata, because the addresses in the configuration files may be out of date.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Topology {
    /// When the node first saw this topology, in milliseconds since the Unix epoch. A restore uses
    /// this time to pick the newest topology. It cannot compare cluster map epochs instead, because
    /// an earlier restore may have reset the epoch to a lower value.
    pub first_seen_ms: u64,
    /// The advertised endpoints of each node.
    pub nodes: BTreeMap<NodeId, Vec<String>>,
    /// The addresses of the Raft members of metadata group 0, by replica id.
    pub replicas: BTreeMap<u64, HostPort>,
}

impl Wire for Topology {
    const NAME: &'static str = "cluster topology";
}

/// One page of the list of shard copies on a disk.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ShardCopyPage {
    /// Keys in order, each with its shard's payload length. May be empty even if more pages follow.
    pub entries: Vec<(ShardKey, u32)>,
    /// The `after` value for the next request. `None` on the last page.
    pub next: Option<ShardKey>,
}

/// The checksums against which a fetched range of a shard is verified.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardChecksums {
    /// Length of the shard's whole payload.
    pub payload_bytes: u32,
    /// CRC-64/NVME of each payload block.
    pub block_sums: Vec<u64>,
}

impl ShardChecksums {
    /// Whether these are the checksums of the shard `key`, whose payload has `payload_bytes`.
    pub fn belong_to(&self, key: ShardKey, payload_bytes: usize) -> bool {
        self.payload_bytes as usize == payload_bytes
            && shard_digest(key.stripe, key.index, self.payload_bytes, &self.block_sums)
                == key.digest
    }
}

/// The status of one disk, as `tenfour status` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskStatus {
    pub disk: DiskId,
    /// Whether the disk is in service, rather than failed.
    pub healthy: bool,
    /// Number of shards stored.
    pub shards: u64,
    /// Bytes used by the stored shards, including their headers and padding.
    pub used_bytes: u64,
    /// Total capacity for shards, in bytes. This is less than the disk's nominal capacity if its
    /// file system currently has too little free space. It excludes the disk's reserve, and equals
    /// `used_bytes` while the disk rejects clients' shards.
    pub capacity_bytes: u64,
    /// Number of flushes (`fdatasync`) since startup. A flush that covers several writes counts
    /// once.
    pub flushes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::DIGEST_BYTES;
    use crate::{Digest, LeaseId, MetaGroupId, StripeId};

    #[test]
    fn largest_copy_page_fits_in_a_message() {
        let stripe = StripeId {
            meta_group: MetaGroupId(u16::MAX),
            lease: LeaseId((1 << 48) - 1),
            counter: u64::MAX,
        };
        let index = ShardIndex::all().last().unwrap();
        let copy_key = ShardKey {
            stripe,
            index,
            digest: Digest([255; DIGEST_BYTES]),
        };
        let entries = vec![(copy_key, u32::MAX); usize::from(COPIES_PER_PAGE_MAX)];
        let response = FromNode::Copies {
            request_id: u32::MAX,
            result: Ok(ShardCopyPage {
                entries,
                next: Some(copy_key),
            }),
        };
        assert!(response.to_bytes().len() <= 16 << 10);
        assert_eq!(FromNode::from_bytes(&response.to_bytes()), Ok(response));
    }

    #[test]
    fn hello_accepts_any_node_only_if_read_only_and_without_node_id() {
        let cluster = ClusterId([1; 16]);
        let hello = Hello::to_any_node(cluster);
        assert_eq!(Hello::from_bytes(&hello.to_bytes()), Ok(hello.clone()));
        assert!(hello.accepts_any_node());
        assert!(
            !Hello {
                node: NodeId(1),
                ..hello.clone()
            }
            .accepts_any_node()
        );
        assert!(
            !Hello {
                will_store: true,
                ..hello
            }
            .accepts_any_node()
        );
    }
}
