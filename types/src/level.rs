//! Levels: what the processes of a cluster may say to each other and store while they are upgraded one after the other.
//!
//! Every process tells the newest level that it speaks. The cluster has a level too, the lowest of all, raised when everybody speaks a
//! newer one and never lowered: from then on there may be things in the stores that older processes cannot read. What a level
//! brought is sent and stored from that level on, and not before.
//!
//! Level 2 is release d270f17 and level 3 is release be64bb09. Both are closed; level 4 is open.
//!
//! **To add something**, put the new variant at the end of its enum. That is all: whatever stands behind the variants counted in [`VariantCounts`] is of the
//! newest level, and the handles that send it hold it back until the cluster is there. Who releases a version adds the counts of its
//! level here and opens the next. A new *field* needs a version step of its own (`crate::Wire`), written by the cluster's level.
//!
//! Messages to nodes are not held back: who sends a newer one asks for the cluster's level first, as for
//! [`ToNode::FetchAtEpoch`](crate::shard_service::ToNode::FetchAtEpoch).

use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::atomic::{AtomicU16, Ordering};

static PROCESS_MAX: AtomicU16 = AtomicU16::new(Level::NEWEST.0);

/// A level. Two that are adjacent run side by side.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Level(pub u16);

impl Level {
    /// The level of processes which say nothing of levels.
    pub const FIRST: Self = Self(1);
    /// The newest that this build speaks.
    pub const NEWEST: Self = Self(4);

    /// The newest that this process speaks.
    pub fn process_max() -> Self {
        Self(PROCESS_MAX.load(Ordering::Relaxed))
    }

    /// From now on this process speaks no newer one, as if it were of an older version.
    pub fn set_process_max(self) {
        PROCESS_MAX.store(self.0.clamp(Self::FIRST.0, Self::NEWEST.0), Ordering::Relaxed);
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

/// From this level on everybody takes the name of a host for an address, of nodes in the map and of metadata replicas.
pub const HOST_NAMES: Level = Level(3);

/// From this level on nodes leave the blocks of a shard to be verified by who reads them, when asked to
/// ([`ToNode::FetchUnverified`](crate::shard_service::ToNode::FetchUnverified)).
pub const VERIFY_AT_READER: Level = Level(3);

/// From this level on nodes compute lost shards for the node where these belong ([`ToNode::Reconstruct`](crate::shard_service::ToNode::Reconstruct)).
pub const REMOTE_RECONSTRUCTION: Level = Level(3);

/// From this level on objects have attributes, and buckets may keep versions.
pub const VERSIONS: Level = Level(3);

/// From this level on the checkpoints of a disk's index say what the headers of its segments say: an earlier version rebuilds the index.
pub const CHECKPOINTED_HEADERS: Level = Level(3);

/// From this level on the bytes of small objects may be stored again in other stripes.
pub const REPACKING: Level = Level(3);

/// From this level on a backup of the metadata may hold only what changed since another one.
pub const INCREMENTAL_BACKUPS: Level = Level(3);

/// From this level on who reads group 0 takes answers of up to [`RESPONSE_BYTES_MAX`](crate::limits::RESPONSE_BYTES_MAX), and not of a message alone.
pub const LARGE_RESPONSES: Level = Level(3);

/// From this level on a cluster may have more than 16,384 placement groups: its map no longer has to fit into a message.
pub const MANY_GROUPS: Level = LARGE_RESPONSES;

/// From this level on groups of the metadata may be on some of its replicas, and move between them.
pub const GROUPS_MOVE: Level = Level(3);

/// From this level on, nodes store the cluster's [`Topology`](crate::shard_service::Topology) on their disks.
pub const STORED_TOPOLOGY: Level = Level(4);

/// From this level on a plaintext version can be rebound to an encrypted copy of its bytes.
pub const ENCRYPT_IN_PLACE: Level = Level(4);

/// From this level on buckets, users and their settings are distributed entry by entry and limited per owner, and need not fit into one message.
pub const CONFIG_ENTRIES: Level = Level(4);

/// An enum that is sent or stored, and how many variants it had when each level was complete, from [`Level::FIRST`] on.
#[derive(Clone, Copy, Debug)]
pub struct VariantCounts(&'static [u32]);

/// Commands of group 0.
pub const CLUSTER_COMMANDS: VariantCounts = VariantCounts(&[15, 27, 44]);
/// Reads of group 0.
pub const CLUSTER_QUERIES: VariantCounts = VariantCounts(&[4, 11, 18]);
/// Commands of the index groups.
pub const INDEX_COMMANDS: VariantCounts = VariantCounts(&[9, 10, 21]);
/// Reads of the index groups.
pub const INDEX_QUERIES: VariantCounts = VariantCounts(&[9, 13, 22]);

impl VariantCounts {
    /// The level that brought a value's variant.
    pub fn level_of(self, value: &impl Serialize) -> Level {
        let variant = variant_index(value);
        let before = self.0.iter().filter(|count| variant >= **count).count();
        Level(Level::FIRST.0 + before as u16)
    }
}

/// The position of an enum value's variant: what its encoding begins with.
fn variant_index(value: &impl Serialize) -> u32 {
    let mut head = [0; 5];
    // What does not fit is left out, with an error: only the beginning is wanted.
    let _ = postcard::to_slice(value, &mut head);
    postcard::take_from_bytes(&head).map_or(u32::MAX, |(variant, _)| variant)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    enum Sample {
        Old { long: [u64; 8] },
        Newer(Vec<u8>),
        Newest,
    }

    #[test]
    fn appended_variants_belong_to_later_levels() {
        let all = [Sample::Old { long: [u64::MAX; 8] }, Sample::Newer(vec![9; 99]), Sample::Newest];
        let levels = |counts: VariantCounts| all.each_ref().map(|value| counts.level_of(value).0);
        assert_eq!(levels(VariantCounts(&[3])), [1, 1, 1]);
        assert_eq!(levels(VariantCounts(&[1])), [1, 2, 2]);
        assert_eq!(levels(VariantCounts(&[1, 2])), [1, 2, 3]);
    }
}
