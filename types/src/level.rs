//! Feature levels, which define what a cluster's processes may send and store during a rolling
//! upgrade.
//!
//! Every process reports the newest level that it supports. The cluster's level is raised once all
//! processes support a newer level. A feature is used only after the cluster has reached that
//! feature's level.
//!
//! The cluster's level is never lowered, because older processes may be unable to read data that
//! was stored at the higher level.
//!
//! Level 2 is release d270f17, level 3 is be64bb09, level 4 is d580d240 and level 5 is f04d70f5.
//! All are frozen; new features go into level 6.
//!
//! **To add a metadata command or query**, append the new variant to its enum. [`VariantCounts`]
//! records how many variants the enum had at each released level. A variant appended since the last
//! release therefore belongs to the newest level. Metadata clients do not send a variant until the
//! cluster has reached its level.
//!
//! **At each release**, record the variant counts here and start the next level.
//!
//! **To add a field**, introduce a new format version (`crate::Wire`). The writer must choose the
//! format version according to the cluster's level.
//!
//! **To add a message to storage nodes**, make the sender check the cluster's level, because there
//! is no automatic check. [`ToNode::FetchAtEpoch`](crate::shard_service::ToNode::FetchAtEpoch) is
//! an example.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::atomic::{AtomicU16, Ordering};

static PROCESS_MAX_LEVEL: AtomicU16 = AtomicU16::new(Level::NEWEST.0);

/// A feature level. Processes of adjacent levels can run together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Level(pub u16);

impl Level {
    /// The level of a cluster that was never raised. Every release supports level 2, but can be
    /// held at this one.
    pub const FIRST: Self = Self(1);
    /// The newest level that this build supports.
    pub const NEWEST: Self = Self(6);

    /// Returns the newest level that this process supports.
    pub fn process_max() -> Self {
        Self(PROCESS_MAX_LEVEL.load(Ordering::Relaxed))
    }

    /// Caps this process's supported level at `self`, so that the process behaves like an older
    /// release.
    pub fn set_process_max(self) {
        PROCESS_MAX_LEVEL.store(
            self.0.clamp(Self::FIRST.0, Self::NEWEST.0),
            Ordering::Relaxed,
        );
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}
impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}
impl fmt::Debug for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "level {}", self.0)
    }
}

/// From this level on, the addresses of nodes and metadata replicas may be host names.
pub const HOST_NAMES_LEVEL: Level = Level(3);

/// From this level on, a process that fetches shards may verify their block CRCs itself, and ask
/// nodes to skip that check
/// ([`ToNode::FetchUnverified`](crate::shard_service::ToNode::FetchUnverified)).
pub const VERIFY_AT_READER_LEVEL: Level = Level(3);

/// From this level on, a node that has to replace a lost shard may ask another node to reconstruct
/// that shard ([`ToNode::Reconstruct`](crate::shard_service::ToNode::Reconstruct)).
pub const REMOTE_RECONSTRUCTION_LEVEL: Level = Level(3);

/// From this level on, object versions can have attributes (such as tags) and buckets may be
/// versioned.
pub const OBJECT_VERSIONING_LEVEL: Level = Level(3);

/// From this level on, a disk's shard index checkpoint also stores the headers of the segment
/// files. An older release cannot use such a checkpoint and has to rebuild the index.
pub const CHECKPOINTED_HEADERS_LEVEL: Level = Level(3);

/// From this level on, small objects may be repacked into other stripes.
pub const REPACKING_LEVEL: Level = Level(3);

/// From this level on, metadata backups may be incremental.
pub const INCREMENTAL_BACKUPS_LEVEL: Level = Level(3);

/// From this level on, clients of metadata group 0 (which holds the cluster state) accept responses
/// that exceed the normal message size limit, up to
/// [`RESPONSE_BYTES_MAX`](crate::limits::RESPONSE_BYTES_MAX).
pub const LARGE_RESPONSES_LEVEL: Level = Level(3);

/// From this level on, a cluster may have more than 16,384 placement groups, because the cluster
/// map is no longer bound by the normal message size limit.
pub const MANY_PLACEMENT_GROUPS_LEVEL: Level = LARGE_RESPONSES_LEVEL;

/// From this level on, a metadata group may run on a subset of the metadata servers, and may move
/// to other servers.
pub const MOVABLE_METADATA_GROUPS_LEVEL: Level = Level(3);

/// From this level on, nodes store the cluster's [`Topology`](crate::shard_service::Topology) on
/// their disks.
pub const STORED_TOPOLOGY_LEVEL: Level = Level(4);

/// From this level on, the data of a plaintext object version can be replaced by an encrypted copy.
pub const ENCRYPT_IN_PLACE_LEVEL: Level = Level(4);

/// From this level on, changes to buckets, users and their settings are distributed one entry at a
/// time, so the configuration need not fit into one message. Its size is limited per bucket owner
/// instead.
pub const CONFIG_ENTRIES_LEVEL: Level = Level(4);

/// From this level on, stripes may have fewer than 10 data shards ([`Shape`](crate::Shape)).
/// Writers need not check the level, because the cluster map allows only 10+4 stripes at lower
/// levels.
pub const SHORTENED_STRIPES_LEVEL: Level = Level(4);

/// From this level on, a gateway may look up many objects with one query, and fetch from many
/// shards with one message ([`ToNode::FetchMany`](crate::shard_service::ToNode::FetchMany)).
pub const BATCHED_READS_LEVEL: Level = Level(4);

/// From this level on, buckets may be replicated to or imported from other S3 stores. An object
/// version may keep the version id that the other store assigned ([`ForeignId`](crate::ForeignId)).
pub const REMOTE_STORES_LEVEL: Level = Level(4);

/// From this level on, gateways may instruct nodes to write directly to clients
/// ([`crate::direct`]).
pub const DIRECT_READS_LEVEL: Level = Level(4);

/// From this level on, splitting a metadata group always divides the group's share of each quota
/// with the new group. If the quota usage of the moving keys is unknown, each group gets half.
pub const SPLIT_QUOTA_SHARES_LEVEL: Level = Level(4);

/// From this level on, processes probe their network links and report the broken ones. Metadata
/// replicas that support it also hold pre-votes, and relay requests to the leader.
pub const LINK_PROBES_LEVEL: Level = Level(5);

/// From this level on, processes report on their background jobs, and operators can pause and limit
/// them.
pub const JOB_CONTROL_LEVEL: Level = Level(5);

/// From this level on, users can have weights and ceilings, and requests to nodes can name a flow.
pub const SHARES_LEVEL: Level = Level(5);

/// From this level on, objects of more than 5 GiB can be encrypted in place.
pub const STAGED_ENCRYPTION_LEVEL: Level = Level(5);

/// From this level on, replication leaves alone what the destination has done by itself. A scan of
/// existing versions does not resend unchanged attributes, and a replica's date does not age the
/// version that it replaces.
pub const CAUTIOUS_REPLICATION_LEVEL: Level = Level(5);

/// From this level on, clients can append to objects.
pub const APPEND_LEVEL: Level = Level(5);

/// From this level on, a bucket can be a cache.
pub const CACHE_BUCKETS_LEVEL: Level = Level(5);

/// From this level on, the metadata service records each disk's progress, and which process serves
/// each node. It thereby detects disks that went back in time, and cloned nodes.
pub const DISK_PROGRESS_LEVEL: Level = Level(6);

/// From this level on, the cluster map records which host each node runs on.
pub const HOSTS_LEVEL: Level = Level(6);

/// From this level on, a slot whose move cannot finish may be redirected to another disk, and work
/// that frees space may use the space that disks reserve for it.
pub const SPACE_RECOVERY_LEVEL: Level = Level(6);

/// From this level on, metadata backups are repaired and moved.
pub const DURABLE_BACKUPS_LEVEL: Level = Level(6);

/// From this level on, an append's ACL and storage class are checked even if they are the defaults,
/// and its retry is recognized after the object was encrypted or versioned.
pub const STRICT_APPEND_LEVEL: Level = Level(6);

/// The number of variants of a serialized enum at each released feature level, starting with
/// [`Level::FIRST`].
#[derive(Clone, Copy, Debug)]
pub struct VariantCounts(&'static [u32]);

/// Commands of metadata group 0, which holds the cluster state.
pub const CLUSTER_COMMAND_COUNTS: VariantCounts = VariantCounts(&[15, 27, 44, 45, 48]);
/// Queries of metadata group 0.
pub const CLUSTER_QUERY_COUNTS: VariantCounts = VariantCounts(&[4, 11, 18, 23, 27]);
/// Commands of the other metadata groups, which hold the object metadata (the object index).
pub const INDEX_COMMAND_COUNTS: VariantCounts = VariantCounts(&[9, 10, 21, 32, 38]);
/// Queries of the metadata groups that hold the object index.
pub const INDEX_QUERY_COUNTS: VariantCounts = VariantCounts(&[9, 13, 22, 28, 32]);

/// An enum that grows from level to level. Implemented for each type with [`variant_index`], so that
/// the enum's serializer is compiled only in the crate that defines it.
pub trait Variant {
    fn index(&self) -> u32;
}

impl VariantCounts {
    /// Returns the feature level that introduced the enum variant of `value`.
    pub fn level_of(self, value: &impl Variant) -> Level {
        let value_variant_index = value.index();
        let earlier_level_count = self
            .0
            .iter()
            .filter(|count| value_variant_index >= **count)
            .count();
        Level(Level::FIRST.0 + earlier_level_count as u16)
    }
}

/// Returns the index of an enum value's variant, read from the start of the value's postcard
/// encoding.
pub fn variant_index(value: &impl Serialize) -> u32 {
    let mut encoded_prefix = [0; 5];
    // Only the first bytes are needed, so ignore the error that the buffer is too small.
    let _ = postcard::to_slice(value, &mut encoded_prefix);
    postcard::take_from_bytes(&encoded_prefix).map_or(u32::MAX, |(variant, _)| variant)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    enum GrowingEnum {
        Old { large_payload: [u64; 8] },
        Newer(Vec<u8>),
        Newest,
    }

    impl Variant for GrowingEnum {
        fn index(&self) -> u32 {
            variant_index(self)
        }
    }

    #[test]
    fn appended_variants_belong_to_later_levels() {
        let samples = [
            GrowingEnum::Old {
                large_payload: [u64::MAX; 8],
            },
            GrowingEnum::Newer(vec![9; 99]),
            GrowingEnum::Newest,
        ];
        let sample_levels =
            |counts: VariantCounts| samples.each_ref().map(|value| counts.level_of(value).0);
        assert_eq!(sample_levels(VariantCounts(&[3])), [1, 1, 1]);
        assert_eq!(sample_levels(VariantCounts(&[1])), [1, 2, 2]);
        assert_eq!(sample_levels(VariantCounts(&[1, 2])), [1, 2, 3]);
    }
}
