//! Shard references and shard errors. Both the storage node protocol and direct reads (from node to
//! client) use them.

use crate::{Digest, DiskId, ShardIndex, StripeId};
use serde::{Deserialize, Serialize};

/// Identifies a shard on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct ShardRef {
    pub stripe: StripeId,
    pub index: ShardIndex,
    /// The disk that should hold the shard.
    pub disk: DiskId,
    /// Distinguishes shards that have the same stripe and index but different contents.
    pub digest: Digest,
}

/// Identifies a shard among those stored on one disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ShardKey {
    pub stripe: StripeId,
    /// The shard's position among the 14 shards of its stripe.
    pub index: ShardIndex,
    pub digest: Digest,
}

impl ShardKey {
    /// Length of [`ShardKey::to_bytes`].
    pub const BYTES: usize = 33;

    /// Encodes the stripe id, shard index and digest, in that order, so that encoded keys sort by
    /// stripe.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        let (stripe, rest) = out.split_at_mut(StripeId::BYTES);
        let (index, digest) = rest.split_at_mut(1);
        stripe.copy_from_slice(&self.stripe.to_bytes());
        index.fill(u8::from(self.index));
        digest.copy_from_slice(&self.digest.0);
        out
    }

    /// The inverse of [`ShardKey::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (stripe, rest) = bytes.split_first_chunk()?;
        let (index, rest) = rest.split_first()?;
        Some(Self {
            stripe: StripeId::from_bytes(*stripe),
            index: ShardIndex::new(usize::from(*index))?,
            digest: Digest(*rest.first_chunk()?),
        })
    }
}

impl From<&ShardRef> for ShardKey {
    fn from(shard: &ShardRef) -> Self {
        Self {
            stripe: shard.stripe,
            index: shard.index,
            digest: shard.digest,
        }
    }
}

/// Why a shard could not be stored or fetched.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum ShardError {
    /// The request, or the shard sent with it, violates the protocol.
    #[error("malformed shard request")]
    Malformed,
    /// The received shard's data does not match the checksums in its header.
    #[error("the received shard does not match its checksums")]
    ChecksumMismatch,
    /// The disk is not on this node.
    #[error("the requested disk is not on this node")]
    UnknownDisk,
    /// The disk is being closed, or was taken out of service after an error such as a failed flush
    /// or a missing directory.
    #[error("the disk is out of service")]
    DiskOutOfService,
    /// No space on the disk.
    #[error("the disk is full")]
    DiskFull,
    /// The disk has no shard with this stripe, index and digest.
    #[error("shard not found on the disk")]
    NotFound,
    /// The shard exists, but failed verification when read from disk.
    #[error("the shard is damaged on disk")]
    Damaged,
    /// The disk returned an error.
    #[error("disk I/O error")]
    DiskIo,
    /// The node is overloaded; retry later or elsewhere.
    #[error("the node is overloaded")]
    Overloaded,
    /// The sender's cluster map is out of date, and the shard is now assigned to another disk.
    /// Nothing was stored. The node has not failed; the sender must fetch a newer map.
    #[error("the sender's cluster map is stale: the shard is now assigned to another disk")]
    StaleEpoch,
}
