//! Identifier types. Each is a distinct newtype, so that a node id cannot be mistaken for a disk
//! id.

use crate::limits::{DATA_SHARDS, DIGEST_BYTES, KEY_SLOTS, TOTAL_SHARDS};
use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

number_id!(
    /// One storage server.
    NodeId(u32), "n"
);
number_id!(
    /// One disk of one node. The id of a lost disk is never reused.
    DiskId(u32), "t"
);
number_id!(
    /// A placement group: an ordered list of 14 disks.
    PlacementGroupId(u32), "pg"
);
number_id!(
    /// A Raft group of the metadata service. Group 0 holds the cluster state, and the others hold
    /// object metadata.
    MetaGroupId(u16), "mg"
);
number_id!(
    /// A version number of the cluster map.
    Epoch(u64), "e"
);
number_id!(
    /// Identifies a gateway's session with the metadata service (its lease). The gateway numbers
    /// its stripes and commands within that lease.
    LeaseId(u64), "l"
);
number_id!(
    /// One incarnation of a bucket. A deleted and recreated bucket gets a new id.
    BucketId(u64), "b"
);
number_id!(
    /// A version number of the configuration (buckets and users) that requests are authorized
    /// against. Metadata group 0 commits each new version first. It then forwards the version to
    /// the other groups, which append it to their own Raft logs.
    ConfigVersion(u64), "c"
);

/// Identifies a cluster with 16 random bytes. Every superblock and handshake includes the id, so
/// that disks and peers of other clusters are rejected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct ClusterId(pub [u8; 16]);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(f, &self.0)
    }
}
impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(f, &self.0)
    }
}

/// The position of a shard in its stripe: 0..=9 are data, 10..=13 parity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct ShardIndex(u8);

impl ShardIndex {
    /// Returns `None` if `index` is 14 or more.
    pub const fn new(index: usize) -> Option<Self> {
        if index < TOTAL_SHARDS {
            Some(Self(index as u8))
        } else {
            None
        }
    }
    /// Returns all 14 indexes, in order.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..TOTAL_SHARDS as u8).map(Self)
    }
    pub const fn get(self) -> usize {
        self.0 as usize
    }
    /// Whether this is a data shard, as opposed to parity.
    pub const fn is_data(self) -> bool {
        (self.0 as usize) < DATA_SHARDS
    }
}
impl TryFrom<u8> for ShardIndex {
    type Error = &'static str;
    fn try_from(index: u8) -> Result<Self, Self::Error> {
        Self::new(usize::from(index)).ok_or("shard index must be at most 13")
    }
}
impl From<ShardIndex> for u8 {
    fn from(index: ShardIndex) -> Self {
        index.0
    }
}
impl fmt::Display for ShardIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}
impl fmt::Debug for ShardIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.0)
    }
}

/// A stripe's permanent id: its metadata group, the lease of the gateway that wrote the stripe, and
/// a counter within that lease.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StripeId {
    /// The metadata group that first stored the stripe's metadata (its row in the stripe table).
    pub meta_group: MetaGroupId,
    /// The lease of the gateway that wrote the stripe. Only the low 48 bits are stored.
    pub lease: LeaseId,
    /// Increases within the lease.
    pub counter: u64,
}

impl MetaGroupId {
    /// Reserved group id that marks the stripes of metadata backups. These stripes have no rows in
    /// the stripe table.
    pub const BACKUP_STRIPES: Self = Self(u16::MAX);
}

impl StripeId {
    /// Length of [`StripeId::to_bytes`].
    pub const BYTES: usize = 16;

    /// Whether the stripe belongs to a metadata backup. A backup stripe has no row in the stripe
    /// table, so it can be found only by scanning the disks. Garbage collection and consistency
    /// checks ignore such a stripe. It is deleted only when its backup expires.
    pub fn is_backup(self) -> bool {
        self.meta_group == MetaGroupId::BACKUP_STRIPES
    }

    /// Encodes the id in big-endian order, so that encoded ids sort like the ids themselves.
    /// Layout: metadata group (2 bytes), lease id (6), counter (8).
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let group_and_lease = (u64::from(self.meta_group.0) << 48) | (self.lease.0 & LEASE_ID_MASK);
        let mut out = [0; Self::BYTES];
        let (group_and_lease_bytes, counter_bytes) = out.split_at_mut(8);
        group_and_lease_bytes.copy_from_slice(&group_and_lease.to_be_bytes());
        counter_bytes.copy_from_slice(&self.counter.to_be_bytes());
        out
    }

    /// The inverse of [`StripeId::to_bytes`].
    pub fn from_bytes(bytes: [u8; Self::BYTES]) -> Self {
        let value = u128::from_be_bytes(bytes);
        let group_and_lease = (value >> 64) as u64;
        Self {
            meta_group: MetaGroupId((group_and_lease >> 48) as u16),
            lease: LeaseId(group_and_lease & LEASE_ID_MASK),
            counter: value as u64,
        }
    }
}

const LEASE_ID_MASK: u64 = (1 << 48) - 1;

impl fmt::Display for StripeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.meta_group.0, self.lease.0, self.counter)
    }
}
impl fmt::Debug for StripeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stripe {self}")
    }
}

/// The unique id of a metadata command, used to deduplicate retries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CommandId {
    /// The sender's lease.
    pub lease: LeaseId,
    /// Increases within the lease, across all metadata groups.
    pub sequence: u64,
}

impl fmt::Display for CommandId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.lease, self.sequence)
    }
}
impl fmt::Debug for CommandId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command {self}")
    }
}

/// Identifies a multipart upload by the command that created it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct UploadId(pub CommandId);

impl fmt::Display for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:012x}{:016x}", self.0.lease.0, self.0.sequence)
    }
}
impl fmt::Debug for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "upload {self}")
    }
}
impl std::str::FromStr for UploadId {
    type Err = &'static str;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const INVALID_ID_MESSAGE: &str = "invalid upload id";
        // Accept only the canonical form. `from_str_radix` alone would also allow upper-case digits
        // and a sign.
        if text.len() != 28
            || !text
                .bytes()
                .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        {
            return Err(INVALID_ID_MESSAGE);
        }
        let (lease_hex, sequence_hex) = text.split_at(12);
        let parse_hex = |digits| u64::from_str_radix(digits, 16).map_err(|_| INVALID_ID_MESSAGE);
        Ok(Self(CommandId {
            lease: LeaseId(parse_hex(lease_hex)?),
            sequence: parse_hex(sequence_hex)?,
        }))
    }
}

/// The first 16 bytes of a BLAKE3 hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(pub [u8; DIGEST_BYTES]);

impl Digest {
    /// Returns the digest of the bytes fed to `hasher` so far.
    pub fn finalize(hasher: &blake3::Hasher) -> Self {
        let mut out = [0; DIGEST_BYTES];
        hasher.finalize_xof().fill(&mut out);
        Self(out)
    }
}
impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(f, &self.0)
    }
}
impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(f, &self.0)
    }
}

impl BucketId {
    /// Set in the ids of cache buckets. A bucket gets a new id when it becomes a cache, so nothing
    /// that was written to an ordinary bucket can be taken for cached data. Id counters stay far
    /// below this bit, even after a restore.
    pub const CACHE_BIT: u64 = 1 << 59;

    pub const fn is_cache(self) -> bool {
        self.0 & Self::CACHE_BIT != 0
    }
}

/// Hashes a bucket id and an object key to a key slot (0..1024). Each key slot is assigned to one
/// metadata group.
pub fn key_slot(bucket_id: BucketId, key: &str) -> u16 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&bucket_id.0.to_le_bytes());
    hasher.update(key.as_bytes());
    let Digest([low_byte, high_byte, ..]) = Digest::finalize(&hasher);
    u16::from_le_bytes([low_byte, high_byte]) % KEY_SLOTS
}

fn write_hex(f: &mut fmt::Formatter<'_>, bytes: &[u8]) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn stripe_ids_round_trip_and_preserve_order(a in any::<(u16, u64, u64)>(), b in any::<(u16, u64, u64)>()) {
            let make_id = |(group, lease, counter): (u16, u64, u64)| StripeId {
                meta_group: MetaGroupId(group), lease: LeaseId(lease & LEASE_ID_MASK), counter,
            };
            let a = make_id(a);
            let b = make_id(b);
            prop_assert_eq!(StripeId::from_bytes(a.to_bytes()), a);
            prop_assert_eq!(a.cmp(&b), a.to_bytes().cmp(&b.to_bytes()));
        }

        #[test]
        fn upload_ids_round_trip_as_text(lease in 0..=LEASE_ID_MASK, sequence: u64) {
            let id = UploadId(CommandId { lease: LeaseId(lease), sequence });
            prop_assert_eq!(id.to_string().parse::<UploadId>(), Ok(id));
        }

        #[test]
        fn upload_id_parser_never_panics(text in ".*") {
            let _ = text.parse::<UploadId>();
        }
    }

    #[test]
    fn shard_index_is_below_14() {
        assert!(ShardIndex::new(14).is_none());
        assert_eq!(ShardIndex::all().count(), 14);
        assert_eq!(
            ShardIndex::all().filter(|index| index.is_data()).count(),
            10
        );
    }
}
