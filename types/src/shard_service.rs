//! The shard service protocol between a gateway (or a repairing node) and a node, over the fabric.
//!
//! **Storing a shard** takes one round trip and no request message. The node grants staging slots.
//! The client RDMA-WRITEs a record ([`crate::record`], without its trailing padding) to the start
//! of one, with the slot number as immediate data. The node revokes the grant, verifies and
//! persists the record, and only then responds with [`FromNode::Stored`] and the slot's next grant.
//!
//! **Fetching** takes one request. The node RDMA-WRITEs the requested blocks into the range that
//! the request grants, then responds with [`FromNode::Fetched`] and the shard's block table, which
//! the client verifies against the digest it knows. With [`ToNode::FetchUnverified`], only the
//! client verifies the blocks. A lost shard is requested with [`ToNode::Reconstruct`], and
//! delivered in the same way.
//!
//! **Listing** ([`ToNode::ListCopies`]) and fetching are enough to restore lost metadata from the
//! backups on the nodes' disks. The restore does not know which node is at which address or what it
//! holds, so it queries each node for both ([`Hello::to_any_node`]). One node is enough to find the
//! others ([`ToNode::Topology`]).
//!
//! The connection's private data is [`Hello`]. Traffic in both directions is bounded by the
//! fabric's largest SEND (16 KiB) and by the slots granted.

use crate::{
    ClusterId, Digest, DiskId, Epoch, HostPort, NodeId, Remote, ShardIndex, StripeId, StripeRow,
    Wire,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Placeholder for an unknown node; real nodes are numbered from 1.
const NO_NODE: NodeId = NodeId(0);
/// Maximum number of copies per response, so that it fits into one message.
pub const COPIES_MAX: u16 = 320;
/// Maximum bytes of an encoded [`Topology`] in one response, so that it fits into a message.
pub const TOPOLOGY_CHUNK_BYTES: usize = 12 << 10;

/// A client's greeting, sent as the connection's private data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    /// The client's cluster. The node rejects any other than its own.
    pub cluster: ClusterId,
    /// The node that the client expects. A mismatch is rejected, which detects reused addresses.
    pub node: NodeId,
    /// Whether the client will store shards. A fetch-only client, such as a repairing node, gets no
    /// slots and uses no staging memory.
    pub will_store: bool,
}

impl Hello {
    /// Creates a hello for a metadata restore, which does not know the node's id. The node's
    /// response contains the id.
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

    /// The version byte encodes `will_store`: 1 if it is set, and 2 if not.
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

/// Identifies a shard on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct ShardRef {
    pub stripe: StripeId,
    pub index: ShardIndex,
    /// The disk that should hold the shard.
    pub disk: DiskId,
    /// Distinguishes different contents under the same stripe and index.
    pub digest: Digest,
}

/// A message to a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ToNode {
    /// Fetches blocks of a shard.
    Fetch {
        /// Echoed in the response.
        request: u32,
        shard: ShardRef,
        /// Offset in the payload; a multiple of `CRC_BLOCK_BYTES`.
        offset: u32,
        /// Length of the range, which must end at a block boundary or at the end of the payload.
        bytes: u32,
        /// Destination of the WRITE; exactly `bytes` long.
        destination: Remote,
    },
    /// Reads these shards from disk and verifies them.
    Verify {
        /// Echoed in the response.
        request: u32,
        /// At most 256.
        shards: Vec<ShardRef>,
    },
    /// Requests the status of the node's disks.
    Status {
        /// Echoed in the response.
        request: u32,
    },
    /// Like `Fetch`, with the sender's map epoch, so that the node can distinguish a moved shard
    /// from a missing one.
    FetchAtEpoch {
        /// Epoch of the sender's map.
        epoch: Epoch,
        /// Echoed in the response.
        request: u32,
        shard: ShardRef,
        /// Offset in the payload; a multiple of `CRC_BLOCK_BYTES`.
        offset: u32,
        /// Length of the range, which must end at a block boundary or at the end of the payload.
        bytes: u32,
        /// Destination of the WRITE; exactly `bytes` long.
        destination: Remote,
    },
    /// Like `FetchAtEpoch`, but the sender verifies the blocks. The node checks the header and
    /// block table, and checks blocks only if the copy is marked damaged. If the sender's check
    /// fails, it sends `Verify` for the copy.
    FetchUnverified {
        /// Epoch of the sender's map.
        epoch: Epoch,
        /// Echoed in the response.
        request: u32,
        shard: ShardRef,
        /// Offset in the payload; a multiple of `CRC_BLOCK_BYTES`.
        offset: u32,
        /// Length of the range, which must end at a block boundary or at the end of the payload.
        bytes: u32,
        /// Destination of the WRITE; exactly `bytes` long.
        destination: Remote,
    },
    /// Lists the copies on a disk. Used when the metadata is lost. Nodes of earlier feature levels
    /// do not support this request.
    ListCopies {
        /// Echoed in the response.
        request: u32,
        disk: DiskId,
        /// Start after this key, or at the first copy if `None`.
        after: Option<CopyKey>,
        /// Maximum number of copies; capped at [`COPIES_MAX`].
        limit: u16,
    },
    /// Reconstructs a lost shard from ten others, for the sender to store. The response is the same
    /// as for a fetch of the whole shard. A node that lacks the memory responds `Overloaded`, and
    /// the request can be retried later.
    Reconstruct {
        /// Echoed in the response.
        request: u32,
        /// The stripe's row from its metadata group.
        row: Box<StripeRow>,
        index: ShardIndex,
        /// Destination of the WRITE; exactly the shard's length.
        destination: Remote,
    },
    /// Requests a chunk of the node's encoded [`Topology`]. Nodes older than feature level 4 close
    /// the connection.
    Topology {
        /// Echoed in the response.
        request: u32,
        /// Offset of the chunk, in bytes.
        offset: u32,
    },
}

impl Wire for ToNode {
    const NAME: &'static str = "message to a node";
}

/// A message from a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FromNode {
    /// The connection's staging slots. Sent once, as the first message.
    Slots {
        /// Slot *i* is `slots[i]`.
        slots: Vec<Remote>,
        /// The node's epoch.
        epoch: Epoch,
    },
    /// The outcome of storing the record that was written to a slot.
    Stored {
        slot: u16,
        /// `Ok` means durable. A rejected record leaves nothing behind.
        result: Result<(), ShardError>,
        /// The slot's next grant, which acts as a flow control credit. The old grant is revoked.
        next_grant: Remote,
    },
    /// Response to a fetch. On success, the blocks are already in the client's memory.
    Fetched {
        /// Id of the request.
        request: u32,
        /// On success, the shard's payload length and block table.
        result: Result<ShardTable, ShardError>,
    },
    /// Response to `Verify`. `Ok` means that the shard is present, intact and has the right digest.
    Verified {
        /// Id of the request.
        request: u32,
        /// In request order.
        results: Vec<Result<(), ShardError>>,
    },
    /// Response to `Status`.
    Status {
        /// Id of the request.
        request: u32,
        disks: Vec<DiskStatus>,
    },
    /// Response to `ListCopies`.
    Copies {
        /// Id of the request.
        request: u32,
        result: Result<Copies, ShardError>,
    },
    /// A chunk of the node's encoded [`Topology`].
    Topology {
        /// Id of the request.
        request: u32,
        /// Shorter than [`TOPOLOGY_CHUNK_BYTES`] only at the end. Empty at offset 0 if the node has
        /// no topology.
        chunk: Vec<u8>,
    },
}

impl Wire for FromNode {
    const NAME: &'static str = "message from a node";
}

impl FromNode {
    /// Returns the id of the request, if this message is a response to one.
    pub fn request_id(&self) -> Option<u32> {
        match self {
            Self::Fetched { request, .. }
            | Self::Verified { request, .. }
            | Self::Status { request, .. }
            | Self::Copies { request, .. }
            | Self::Topology { request, .. } => Some(*request),
            Self::Slots { .. } | Self::Stored { .. } => None,
        }
    }
}

/// The addresses of all nodes and metadata replicas, as one node last saw them. Used only to
/// restore lost metadata, when configuration files may be older than the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Topology {
    /// When the node first saw this state, in milliseconds since the Unix epoch. Map epochs cannot
    /// order topologies, because a restore rewinds them.
    pub changed_ms: u64,
    /// The advertised endpoints of each node.
    pub nodes: BTreeMap<NodeId, Vec<String>>,
    /// The members of metadata group 0.
    pub replicas: BTreeMap<u64, HostPort>,
}

impl Wire for Topology {
    const NAME: &'static str = "cluster topology";
}

/// The key that identifies and orders the copies on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyKey {
    pub stripe: StripeId,
    pub index: ShardIndex,
    pub digest: Digest,
}

/// One page of a disk's copies.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Copies {
    /// Keys in order, with their payload lengths. May be empty even if more follow.
    pub entries: Vec<(CopyKey, u32)>,
    /// Cursor for the next page; `None` on the last.
    pub next: Option<CopyKey>,
}

/// The checksums that a fetched range is verified against.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardTable {
    /// Length of the shard's whole payload.
    pub payload_bytes: u32,
    /// CRC-64/NVME of each payload block.
    pub block_sums: Vec<u64>,
}

/// Why a shard could not be stored or fetched.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum ShardError {
    /// The record or request violates the protocol.
    #[error("malformed request")]
    Malformed,
    /// The received data does not match its header.
    #[error("checksum mismatch on arrival")]
    ChecksumMismatch,
    /// The disk is not on this node.
    #[error("no such disk on this node")]
    UnknownDisk,
    /// The disk was taken out of service after an error (failed flush, lost directory), or is being
    /// closed.
    #[error("the disk is out of service")]
    DiskOut,
    /// No space on the disk.
    #[error("the disk is full")]
    DiskFull,
    /// The disk has no shard with this stripe, index and digest.
    #[error("not found")]
    NotFound,
    /// The shard exists, but failed verification when read from disk.
    #[error("damaged on disk")]
    Damaged,
    /// The disk returned an error.
    #[error("disk error")]
    Disk,
    /// The node is overloaded; retry later or elsewhere.
    #[error("overloaded")]
    Overloaded,
    /// The placement group's slot has moved since the sender's map epoch, so the sender must fetch
    /// a newer map. This is not a node failure, and nothing was stored.
    #[error("the sender's cluster map is stale")]
    StaleEpoch,
}

/// The status of one disk, as `tenfour status` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskStatus {
    pub disk: DiskId,
    /// Whether the disk is in service, rather than failed.
    pub healthy: bool,
    /// Number of shards stored.
    pub shards: u64,
    /// Bytes used by records.
    pub used_bytes: u64,
    /// Total bytes available for shards, limited by the disk's current free space.
    pub capacity_bytes: u64,
    /// Number of flushes (`fdatasync`) since startup; a group commit counts once.
    pub flushes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::DIGEST_BYTES;
    use crate::{LeaseId, MetaGroupId};

    #[test]
    fn largest_copy_list_fits_in_a_message() {
        let stripe = StripeId {
            meta_group: MetaGroupId(u16::MAX),
            lease: LeaseId((1 << 48) - 1),
            counter: u64::MAX,
        };
        let index = ShardIndex::all().last().unwrap();
        let copy_key = CopyKey {
            stripe,
            index,
            digest: Digest([255; DIGEST_BYTES]),
        };
        let entries = vec![(copy_key, u32::MAX); usize::from(COPIES_MAX)];
        let response = FromNode::Copies {
            request: u32::MAX,
            result: Ok(Copies {
                entries,
                next: Some(copy_key),
            }),
        };
        assert!(response.to_bytes().len() <= 16 << 10);
        assert_eq!(FromNode::from_bytes(&response.to_bytes()), Ok(response));
    }

    #[test]
    fn hello_to_any_node_is_distinguishable() {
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
