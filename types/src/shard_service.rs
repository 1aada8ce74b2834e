//! What a gateway (or a repairing node) and a node say to each other over the fabric.
//!
//! **Storing a shard** takes one round trip and no request message. The node grants staging slots; the client RDMA-WRITEs a
//! record ([`crate::record`], without the padding at its end) to the beginning of one, with immediate data = the slot's number.
//! The node revokes the grant, verifies, persists, and only then answers [`FromNode::Stored`] with the slot's next grant.
//!
//! **Fetching** is one message: the node RDMA-WRITEs the blocks asked for into the range that the request grants, then
//! answers [`FromNode::Fetched`] with the shard's block table, so that the client verifies against the digest it knows. What it asks for with
//! [`ToNode::FetchUnverified`] only the client verifies. A shard that is lost is asked for with [`ToNode::Reconstruct`], and comes in the same way.
//!
//! **Listing** ([`ToNode::ListCopies`]) and fetching are all that is left when the metadata is lost: who restores it from the backups on the nodes' disks
//! knows neither which node is where nor what it holds, and asks each for both ([`Hello::to_any_node`]). One node is enough to find the
//! others ([`ToNode::Topology`]).
//!
//! The connection's private data is [`Hello`]; both directions are bounded by the fabric's largest SEND
//! (16 KiB) and by the slots granted.

use crate::{
    ClusterId, Digest, Epoch, HostPort, NodeId, Remote, ShardIndex, StripeId, StripeRow, TargetId, Wire,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Nodes are numbered from 1.
const NO_NODE: NodeId = NodeId(0);
/// Copies that one answer names, at most: they fit into one message.
pub const COPIES_MAX: u16 = 320;
/// Maximum bytes of an encoded [`Topology`] in one response, so that it fits into a message.
pub const TOPOLOGY_CHUNK_BYTES: usize = 12 << 10;

/// First words of a client, as the connection's private data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    /// The cluster it belongs to; another one is refused.
    pub cluster: ClusterId,
    /// The node it wants to speak to; a wrong one is refused, so that a reused address is noticed.
    pub node: NodeId,
    /// Whether it will store shards. Who only fetches, as a repairing node does, is granted no slots and takes no staging memory.
    pub will_store: bool,
}

impl Hello {
    /// Of who restores the metadata, and no longer knows which node is where. The answer names the node.
    pub fn to_any_node(cluster: ClusterId) -> Self {
        Self { cluster, node: NO_NODE, will_store: false }
    }

    /// Whether any node of the cluster may answer.
    pub fn accepts_any_node(&self) -> bool {
        self.node == NO_NODE && !self.will_store
    }
}

impl Wire for Hello {
    const NAME: &'static str = "shard service hello";
    const VERSION: u8 = 2;

    /// Version 1 is the hello of those who store, version 2 the same of those who do not.
    fn to_bytes(&self) -> Vec<u8> {
        let version = if self.will_store { 1 } else { 2 };
        postcard::to_extend(&(self.cluster, self.node), vec![version]).unwrap_or_default()
    }

    fn from_body(version: u8, body: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes(body) {
            Ok(((cluster, node), [])) => Some(Self { cluster, node, will_store: version == 1 }),
            _ => None,
        }
    }
}

/// One shard, wherever it lies.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct ShardRef {
    /// The stripe.
    pub stripe: StripeId,
    /// Which of the 14.
    pub index: ShardIndex,
    /// The target that should hold it.
    pub target: TargetId,
    /// Its digest: another shard under the same name is not it.
    pub digest: Digest,
}

/// A message to a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ToNode {
    /// Send me blocks of a shard.
    Fetch {
        /// Echoed in the answer.
        request: u32,
        /// Which shard.
        shard: ShardRef,
        /// First payload byte wanted, a multiple of `CRC_BLOCK_BYTES`.
        offset: u32,
        /// Bytes wanted; up to the end of a block or of the payload.
        bytes: u32,
        /// Where to WRITE them: exactly `bytes` long.
        into: Remote,
    },
    /// Do you hold these shards whole? Reads and verifies each from the disk.
    Verify {
        /// Echoed in the answer.
        request: u32,
        /// At most 256.
        shards: Vec<ShardRef>,
    },
    /// How are you?
    Status {
        /// Echoed in the answer.
        request: u32,
    },
    /// As `Fetch`, of a sender that says by which map it asks: a shard that has gone elsewhere since is told from one that is missing.
    FetchAtEpoch {
        /// Of the sender's map.
        epoch: Epoch,
        /// Echoed in the answer.
        request: u32,
        /// Which shard.
        shard: ShardRef,
        /// First payload byte wanted, a multiple of `CRC_BLOCK_BYTES`.
        offset: u32,
        /// Bytes wanted; up to the end of a block or of the payload.
        bytes: u32,
        /// Where to WRITE them: exactly `bytes` long.
        into: Remote,
    },
    /// As `FetchAtEpoch`, of a sender that verifies the blocks: the node checks header and block table, and blocks only of a copy that it knows to be
    /// damaged. Whose check fails has the node look at its copy with `Verify`.
    FetchUnverified {
        /// Of the sender's map.
        epoch: Epoch,
        /// Echoed in the answer.
        request: u32,
        /// Which shard.
        shard: ShardRef,
        /// First payload byte wanted, a multiple of `CRC_BLOCK_BYTES`.
        offset: u32,
        /// Bytes wanted; up to the end of a block or of the payload.
        bytes: u32,
        /// Where to WRITE them: exactly `bytes` long.
        into: Remote,
    },
    /// Which copies does a target hold? Asked when no metadata says so any more; nodes of earlier levels do not know it.
    ListCopies {
        /// Echoed in the answer.
        request: u32,
        /// The target.
        target: TargetId,
        /// Those behind this one in the order of their names; `None`: from the first one on.
        after: Option<CopyKey>,
        /// How many, at most; never more than [`COPIES_MAX`].
        limit: u16,
    },
    /// Compute a lost shard from ten others, and send it to me, whose target stores it. Answered as a fetch of the whole shard; a node that has no
    /// memory for it now is `Overloaded`, and asked for others later.
    Reconstruct {
        /// Echoed in the answer.
        request: u32,
        /// The stripe, as its index group has it.
        row: Box<StripeRow>,
        /// Which of its shards.
        index: ShardIndex,
        /// Where to WRITE it: exactly as long as it is.
        into: Remote,
    },
    /// Requests a chunk of the node's encoded [`Topology`]. Nodes older than level 4 close the connection.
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
    /// The slots that this connection may write to, sent once, first.
    Slots {
        /// Slot *i* is `slots[i]`.
        slots: Vec<Remote>,
        /// The node's epoch.
        epoch: Epoch,
    },
    /// The record that was written to a slot is durable, or why it is not.
    Stored {
        /// The slot.
        slot: u16,
        /// Durable, or refused; a refused record left nothing behind.
        result: Result<(), ShardError>,
        /// The slot's next grant: a credit. The old one is dead.
        next: Remote,
    },
    /// The blocks are in the client's memory, or why not.
    Fetched {
        /// Of the request.
        request: u32,
        /// The shard's payload length and block table, or what went wrong.
        result: Result<ShardTable, ShardError>,
    },
    /// For each shard asked about: there, whole, and with the right digest, or what is wrong.
    Verified {
        /// Of the request.
        request: u32,
        /// In the order asked.
        results: Vec<Result<(), ShardError>>,
    },
    /// How the node is.
    Status {
        /// Of the request.
        request: u32,
        /// Its targets.
        targets: Vec<TargetStatus>,
    },
    /// What a target holds, or why that cannot be said.
    Copies {
        /// Of the request.
        request: u32,
        /// Some of it.
        result: Result<Copies, ShardError>,
    },
    /// A chunk of the node's encoded [`Topology`].
    Topology {
        /// Of the request.
        request: u32,
        /// Shorter than [`TOPOLOGY_CHUNK_BYTES`] only at the end. Empty at offset 0 if the node has no topology.
        chunk: Vec<u8>,
    },
}

impl Wire for FromNode {
    const NAME: &'static str = "message from a node";
}

impl FromNode {
    /// The number of the request that this answers, if it answers one.
    pub fn request(&self) -> Option<u32> {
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

/// The addresses of all nodes and metadata replicas, as one node last saw them. Used only to restore lost metadata, when configuration files may
/// be older than the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Topology {
    /// When the node first saw this state, in milliseconds since 1970. Epochs cannot order topologies, because a restore rewinds them.
    pub changed_ms: u64,
    /// The advertised endpoints of each node.
    pub nodes: BTreeMap<NodeId, Vec<String>>,
    /// The members of metadata group 0.
    pub replicas: BTreeMap<u64, HostPort>,
}

impl Wire for Topology {
    const NAME: &'static str = "cluster topology";
}

/// The name of a copy: copies are put in order by it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyKey {
    /// The stripe.
    pub stripe: StripeId,
    /// Which of the 14.
    pub index: ShardIndex,
    /// Its digest.
    pub digest: Digest,
}

/// Some of the copies of a target.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Copies {
    /// Their names, in order, and the lengths of their payloads. There may be none though others follow.
    pub entries: Vec<(CopyKey, u32)>,
    /// Behind which name others follow; `None` when these are the last.
    pub next: Option<CopyKey>,
}

/// What a fetched range is verified against.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardTable {
    /// The shard's whole payload.
    pub payload_bytes: u32,
    /// CRC-64/NVME of every block of it.
    pub block_sums: Vec<u64>,
}

/// Why a shard could not be stored or fetched.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum ShardError {
    /// The record or request does not obey the protocol.
    #[error("malformed request")]
    Malformed,
    /// What arrived is not what its header says.
    #[error("checksum mismatch on arrival")]
    ChecksumMismatch,
    /// The target is not on this node.
    #[error("no such disk on this node")]
    UnknownTarget,
    /// The target was poisoned (failed flush, lost folder) or is being closed.
    #[error("the disk is out of service")]
    TargetOut,
    /// No space on the target.
    #[error("the disk is full")]
    TargetFull,
    /// No shard of that name and digest here.
    #[error("not found")]
    NotFound,
    /// Found, but what the disk returned is damaged.
    #[error("damaged on disk")]
    Damaged,
    /// The disk returned an error.
    #[error("disk error")]
    Disk,
    /// Too much at once; try again or elsewhere.
    #[error("overloaded")]
    Overloaded,
    /// What was asked for was moved after the sender's map: a newer one says where to. Not an error of the node, and nothing was stored.
    #[error("the sender's cluster map is stale")]
    StaleEpoch,
}

/// One target as `tenfour status` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TargetStatus {
    /// Which.
    pub target: TargetId,
    /// In service, not poisoned.
    pub healthy: bool,
    /// Shards stored.
    pub shards: u64,
    /// Bytes in records.
    pub used_bytes: u64,
    /// Bytes that shards may take in all, as much as its disk has room for now.
    pub capacity_bytes: u64,
    /// Flushes (`fdatasync`) since the start; a group commit counts once.
    pub flushes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::DIGEST_BYTES;
    use crate::{LeaseId, MetaGroupId};

    #[test]
    fn largest_copy_list_fits_in_a_message() {
        let stripe =
            StripeId { meta_group: MetaGroupId(u16::MAX), lease: LeaseId((1 << 48) - 1), counter: u64::MAX };
        let index = ShardIndex::all().last().unwrap();
        let name = CopyKey { stripe, index, digest: Digest([255; DIGEST_BYTES]) };
        let held = vec![(name, u32::MAX); usize::from(COPIES_MAX)];
        let response =
            FromNode::Copies { request: u32::MAX, result: Ok(Copies { entries: held, next: Some(name) }) };
        assert!(response.to_bytes().len() <= 16 << 10);
        assert_eq!(FromNode::from_bytes(&response.to_bytes()), Ok(response));
    }

    #[test]
    fn hello_to_any_node_is_distinguishable() {
        let cluster = ClusterId([1; 16]);
        let hello = Hello::to_any_node(cluster);
        assert_eq!(Hello::from_bytes(&hello.to_bytes()), Ok(hello.clone()));
        assert!(hello.accepts_any_node());
        assert!(!Hello { node: NodeId(1), ..hello.clone() }.accepts_any_node());
        assert!(!Hello { will_store: true, ..hello }.accepts_any_node());
    }
}
