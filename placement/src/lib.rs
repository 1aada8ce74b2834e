//! The cluster map, failure domains and placement groups, as pure functions.
//!
//! Start with [`ClusterMap`]. The modules `choose` and `plan` hold the main algorithms.
//!
//! The *placement table* has one *row* per placement group. A row has 14 *slots*. Slot *i* names
//! the disk that stores shard *i* of each of the group's stripes. These rows are unrelated to
//! `StripeRow`, which is the metadata of one stripe.
//!
//! This crate computes the initial rows ([`plan`]). It updates the rows when disks are lost
//! ([`reassign_lost_slots`]), and when disks are added or removed ([`rebalance`], or step by step
//! with [`next_moves`]). Map changes are sent as [`MapDelta`]s.
//!
//! For a single stripe, the crate chooses the placement group
//! ([`ClusterMap::choose_placement_group`]) and substitutes for unavailable disks
//! ([`ClusterMap::choose_substitutes`]). It also lists the disks from which to read a shard
//! ([`ClusterMap::shard_locations`]).
//!
//! A small cluster writes *shortened* stripes, which have fewer than 10 data shards
//! ([`ClusterMap::shape`]). The data shards that such a stripe does not store are called *omitted*,
//! and their slots are unused.
//!
//! The same map must give the same rows on every machine, so the crate uses no I/O, clocks,
//! floating point or global random number generator. Random choices take a `seed`.
//!
//! **Failure domains** nest: rack > host > node > disk. The *widest* row is the one that spreads
//! its 14 shards most evenly over hosts, then over nodes, then over racks, then over disks. Unless
//! [hosts are failure domains](SharedHosts), each node counts as a host of its own.
//!
//! Hosts and nodes have priority because they fail more often. Consider one small and one large
//! rack. Balancing racks first would pile shards on the small rack's few nodes. One node failure
//! could then destroy more than the four shards that a stripe can afford to lose.

mod capacity;
mod choose;
mod count;
mod difference;
mod encoding;
#[doc(hidden)]
pub mod fixtures;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod growth;
mod hosts;
mod map;
mod misplaced;
mod moves;
mod plan;
mod racks;
mod ranking;
mod redundancy;
mod shape;
mod spread;
mod tolerance;

pub use capacity::{FreeCapacity, free_capacity, free_capacity_by_disk};
pub use count::{default_group_count, group_count_max, recommended_group_count};
pub use difference::{DeltaError, MapDelta};
pub use growth::{
    DiskUsage, MovePlanner, PendingMoves, move_slots_back_to_node, next_moves, replace_node,
};
pub use map::{ClusterMap, Disk, DiskState, Node, NodeState, PlacementGroup, SharedHosts, Slot};
pub use moves::{PlannedMove, moves_between};
pub use plan::{plan, reassign_lost_slots, rebalance};
pub use redundancy::{Redundancy, node_tolerance, tolerance_with_even_spread};
pub use shape::{NODE_TOLERANCE_DEFAULT, NODE_TOLERANCE_MAX, widest_shape};
pub use tolerance::Tolerance;

/// Hashes a few numbers with the splitmix64 finalizer. The result is the same on every machine.
pub(crate) fn hash_numbers(numbers: &[u64]) -> u64 {
    numbers
        .iter()
        .fold(0x9e37_79b9_7f4a_7c15, |state, &number| {
            hash_combine(state, number)
        })
}

/// Mixes one more number into a hash. For a given `state`, different numbers give different
/// results.
pub(crate) fn hash_combine(state: u64, number: u64) -> u64 {
    let mut hash = (state ^ number).wrapping_add(0x9e37_79b9_7f4a_7c15);
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}
