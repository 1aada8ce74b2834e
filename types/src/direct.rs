//! Direct reads, in which storage nodes write an object's bytes straight into the client's memory.
//! The gateway coordinates the transfer.
//!
//! A *chunk* is the part of the requested byte range that lies in one data shard. Each chunk is
//! transferred separately.
//!
//! The types in this module are part of the client protocol ([`crate::native`]) and of the storage
//! node protocol ([`crate::shard_service`]). `docs/PROTOCOL.md`, section "Direct reads", describes
//! the message flow.

use crate::shard::{ShardError, ShardRef};
use crate::{NodeId, Remote, Wire};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a node may still start an RDMA write after it has told the gateway that the chunk is
/// ready. Applies to clients that use the dynamically connected (DC) transport, whose receiving
/// endpoint is called a DC target.
pub const DC_WRITE_START_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which a node aborts a write to a DC target.
pub const DC_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of endpoints per node that a gateway lists for a client.
pub const NODE_ENDPOINTS_MAX: usize = 16;

const TICKET_KEY_DERIVATION_CONTEXT: &str = "tenfour direct read ticket v1";

/// A credential that lets a client connect to nodes for direct reads. The client cannot send
/// requests on such a connection. It only receives the chunks that its gateway tells the node to
/// deliver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirectReadTicket {
    /// Random id of the client's session with its gateway.
    pub session: u64,
    /// Expiry time, in seconds since the Unix epoch.
    pub expires_s: u64,
    mac: [u8; 32],
}

impl Wire for DirectReadTicket {
    const NAME: &'static str = "direct read ticket";
}

impl DirectReadTicket {
    pub fn issue(cluster_key: &[u8; 32], session_id: u64, expires_s: u64) -> Self {
        let mac = blake3::Hasher::new_keyed(&blake3::derive_key(
            TICKET_KEY_DERIVATION_CONTEXT,
            cluster_key,
        ))
        .update(&session_id.to_le_bytes())
        .update(&expires_s.to_le_bytes())
        .finalize();
        Self {
            session: session_id,
            expires_s,
            mac: *mac.as_bytes(),
        }
    }

    /// Whether the ticket was issued with `cluster_key` and has not expired.
    pub fn is_valid(&self, cluster_key: &[u8; 32], now_s: u64) -> bool {
        let expected = Self::issue(cluster_key, self.session, self.expires_s);
        // Compare as `blake3::Hash`, whose equality check takes constant time.
        blake3::Hash::from_bytes(self.mac) == expected.mac && now_s < self.expires_s
    }
}

/// A node's response to a valid [`DirectReadTicket`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeAdmission {
    pub node: NodeId,
    /// Random id of the client's connection to the node. The client passes this id to the gateway
    /// in an authenticated message, and the node delivers chunks only on the connection with that
    /// id. An attacker who replays the ticket gets a different id, and therefore no data.
    pub connection_id: u64,
}

impl Wire for NodeAdmission {
    const NAME: &'static str = "direct read admission";
}

/// Tells a client that its session may use direct reads. Sent by the gateway.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirectReadOffer {
    pub ticket: DirectReadTicket,
    /// Minimum length of a direct read. Shorter ranges always pass through the gateway.
    pub min_bytes: u64,
}

/// The ways in which a node can deliver data directly to clients.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DirectReadSupport {
    /// The advertised endpoints on which the node accepts connections from clients.
    pub endpoints: Vec<String>,
    /// Whether the node writes to dynamically connected (DC) targets.
    pub can_write_to_dc_targets: bool,
}

/// A range of the client's buffer, and the node or gateway that will write it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Chunk {
    /// Offset from the start of the requested range.
    pub offset: u64,
    pub bytes: u32,
    /// `None` if the gateway writes the chunk.
    pub node: Option<NodeId>,
}

/// The RDMA write access that a client grants for one [`Chunk`] of its buffer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ChunkGrant {
    /// Grants write access to the gateway.
    Gateway(Remote),
    /// Grants write access to the node that holds the chunk, on one connection.
    Node { connection_id: u64, remote: Remote },
}

/// The algorithm of the digest that a node reports for a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DigestKind {
    Blake3,
    /// A [`crate::native::crc64_digest`].
    Crc64,
}

/// A gateway's request that a node verify one chunk of a shard and write it to a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkDelivery {
    pub shard: ShardRef,
    /// Length of the shard's whole payload.
    pub shard_bytes: u32,
    /// Offset of the chunk in the shard's payload. It need not be aligned to a CRC block.
    pub offset: u32,
    pub bytes: u32,
    pub destination: Destination,
    pub digest_kind: DigestKind,
}

/// The client memory that receives a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Destination {
    /// Memory of a client that has a native protocol connection to the node. The client revokes the
    /// node's write access if the node is too slow.
    Connection {
        session: u64,
        connection_id: u64,
        remote: Remote,
    },
    /// Memory behind a dynamically connected (DC) RDMA target. Write access to this memory cannot
    /// be revoked. The node therefore first tells the gateway that the chunk is ready, and writes
    /// only after receiving [`crate::shard_service::ToNode::StartWrite`].
    DcTarget(DcMemory),
}

/// The address of memory behind a DC target.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DcMemory {
    pub target_number: u32,
    pub access_key: u64,
    pub gid: Option<[u8; 16]>,
    pub lid: u16,
    pub address: u64,
    pub remote_key: u32,
}

/// Why a node did not deliver a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum DeliveryError {
    #[error(transparent)]
    Shard(#[from] ShardError),
    #[error("the node has no connection to the client")]
    NotConnected,
    #[error("the node failed to write the data to the client's memory")]
    WriteFailed,
    #[error(
        "the direct read expired: the node discarded the data before the request to send it \
         arrived"
    )]
    Expired,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticket_is_valid_only_unchanged_unexpired_and_in_its_cluster() {
        let ticket = DirectReadTicket::issue(&[1; 32], 7, 100);
        assert!(ticket.is_valid(&[1; 32], 99));
        assert!(!ticket.is_valid(&[1; 32], 100));
        assert!(!ticket.is_valid(&[2; 32], 99));
        let session = 8;
        let expires_s = 101;
        assert!(!DirectReadTicket { session, ..ticket }.is_valid(&[1; 32], 99));
        assert!(
            !DirectReadTicket {
                expires_s,
                ..ticket
            }
            .is_valid(&[1; 32], 99)
        );
    }

    #[test]
    fn largest_ticket_fits_in_rdma_connect_private_data() {
        let ticket = DirectReadTicket::issue(&[1; 32], u64::MAX, u64::MAX);
        assert!(ticket.to_bytes().len() <= 56);
    }
}
