//! Estimates how much can still be stored, given each node's free space.
//!
//! The usable capacity is less than the total free space. Each stripe is spread evenly over up to
//! 14 nodes, so the nodes with the least free space set the limit.
//!
//! A stripe's *tolerance* is the number of node failures that it survives. As nodes fill up, new
//! stripes are spread over fewer nodes, which lowers their tolerance, and then get narrower shapes.
//! Once a stripe would survive no node failure, PUTs are rejected even if a node still has space.

use crate::redundancy::tolerance_with_even_spread;
use crate::shape::{NODES_FOR_SPREAD_RULE, widest_shape_surviving_node_loss};
use crate::tolerance::Tolerance;
use tenfour_types::Shape;

/// Bytes of shards that can still be stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FreeCapacity {
    /// Bytes of shards that can be stored before PUTs are rejected. Narrower stripes count with the
    /// size that their data would have in the cluster's shape.
    pub shard_bytes: u64,
    /// The part of `shard_bytes` that can be stored without reducing the number of node failures
    /// that new stripes tolerate.
    pub bytes_at_full_tolerance: u64,
}

/// Returns the usable capacity for stripes of this `shape` (number of data shards).
/// `free_bytes_per_node` must have an entry for every node, including nodes that are full.
pub fn free_capacity(free_bytes_per_node: &[u64], shape: Shape) -> FreeCapacity {
    let max_tolerance = tolerance_with_even_spread(free_bytes_per_node.len(), shape);
    capacity_of_domains(
        free_bytes_per_node,
        shape,
        max_tolerance,
        |node_count| match max_tolerance {
            0 => Some(shape),
            _ => Some(widest_shape_surviving_node_loss(node_count)?.min(shape)),
        },
    )
}

/// Like [`free_capacity`], but takes the free bytes of each disk, grouped by node.
///
/// On one or two nodes, stripes must also survive a [minimum number of disk
/// failures](Tolerance::required_when_full). A few full disks can then stop writes even though every
/// node has free space.
pub fn free_capacity_by_disk(disk_free_bytes_by_node: &[Vec<u64>], shape: Shape) -> FreeCapacity {
    let node_free_bytes =
        |disk_free_bytes: &Vec<u64>| disk_free_bytes.iter().copied().fold(0, u64::saturating_add);
    let node_estimate = free_capacity(
        &disk_free_bytes_by_node
            .iter()
            .map(node_free_bytes)
            .collect::<Vec<_>>(),
        shape,
    );
    let max_tolerance = Tolerance::for_disks_per_node(
        &disk_free_bytes_by_node
            .iter()
            .map(Vec::len)
            .collect::<Vec<_>>(),
        shape,
    );
    if max_tolerance.disk_losses == max_tolerance.node_losses {
        return node_estimate;
    }
    let min_tolerance = max_tolerance.required_when_full();
    let disk_estimate = capacity_of_domains(
        &disk_free_bytes_by_node.concat(),
        shape,
        max_tolerance.disk_losses,
        |disk_count| {
            (tolerance_with_even_spread(disk_count, shape) >= min_tolerance.disk_losses)
                .then_some(shape)
        },
    );
    if disk_free_bytes_by_node.len() >= NODES_FOR_SPREAD_RULE && max_tolerance.node_losses > 0 {
        return FreeCapacity {
            bytes_at_full_tolerance: node_estimate
                .bytes_at_full_tolerance
                .min(disk_estimate.bytes_at_full_tolerance),
            ..node_estimate
        };
    }
    // Each estimate respects only one limit: a stripe's shards per node, or its shards per disk.
    // Check both limits together, because the disks with free space may all be in one node.
    let stripes_fit = |bytes_per_shard: u64| {
        let bytes_for_shards =
            |shard_count: usize| bytes_per_shard.saturating_mul(shard_count as u64);
        let usable_node_bytes = |disk_free_bytes: &Vec<u64>| {
            let usable_disk_bytes = disk_free_bytes.iter().map(|free_bytes| {
                bytes_for_shards(min_tolerance.max_shards_per_disk()).min(*free_bytes)
            });
            usable_disk_bytes
                .fold(0, u64::saturating_add)
                .min(bytes_for_shards(min_tolerance.max_shards_per_node()))
        };
        disk_free_bytes_by_node
            .iter()
            .map(usable_node_bytes)
            .fold(0, u64::saturating_add)
            >= bytes_for_shards(shape.total_shard_count())
    };
    let upper_bound_bytes = node_estimate.shard_bytes.min(disk_estimate.shard_bytes);
    let shard_bytes = max_satisfying(
        upper_bound_bytes / shape.total_shard_count() as u64,
        stripes_fit,
    ) * shape.total_shard_count() as u64;
    FreeCapacity {
        shard_bytes,
        bytes_at_full_tolerance: shard_bytes
            .min(node_estimate.bytes_at_full_tolerance)
            .min(disk_estimate.bytes_at_full_tolerance),
    }
}

/// Returns the usable capacity, given the free bytes of each failure domain (node or disk).
///
/// In the result, `bytes_at_full_tolerance` is what fits while stripes tolerate `max_tolerance`
/// failures. `shape_for_domains` returns the shape of the stripes that are written while the given
/// number of domains have space, or `None` if PUTs are then rejected.
fn capacity_of_domains(
    free_bytes_per_domain: &[u64],
    cluster_shape: Shape,
    max_tolerance: usize,
    shape_for_domains: impl Fn(usize) -> Option<Shape>,
) -> FreeCapacity {
    let mut remaining_free_bytes = free_bytes_per_domain.to_vec();
    remaining_free_bytes.sort_unstable_by(|a, b| b.cmp(a));
    let mut capacity = FreeCapacity::default();
    while !remaining_free_bytes.is_empty()
        && let Some(shape) = shape_for_domains(remaining_free_bytes.len())
    {
        let mut shard_bytes = fill_with_stripes(&mut remaining_free_bytes, shape);
        if shape != cluster_shape {
            shard_bytes = shape.bytes_excluding_parity(shard_bytes)
                / cluster_shape.data_shard_count() as u64
                * cluster_shape.total_shard_count() as u64;
        }
        capacity.shard_bytes = capacity.shard_bytes.saturating_add(shard_bytes);
        if tolerance_with_even_spread(remaining_free_bytes.len(), cluster_shape) >= max_tolerance {
            capacity.bytes_at_full_tolerance = capacity.shard_bytes;
        }
        // Drop the full failure domains, which are at the end of the list. At least one domain is
        // now full. Also, fewer domains have space left than a stripe has shards, or another stripe
        // would have fit.
        remaining_free_bytes
            .truncate((remaining_free_bytes.len() - 1).min(shape.total_shard_count() - 1));
    }
    capacity
}

/// For an evenly spread stripe, returns the minimum number of shards per node, and the number of
/// nodes that get one extra shard.
fn shards_per_node(node_count: usize, shape: Shape) -> (u64, u64) {
    (
        (shape.total_shard_count() / node_count) as u64,
        (shape.total_shard_count() % node_count) as u64,
    )
}

/// Simulates writing as many evenly spread stripes as fit, and returns the bytes used. Each stripe
/// spans all nodes, or one node per shard if there are more nodes than shards.
///
/// `remaining_free_bytes` holds each node's free bytes, in descending order. This function
/// subtracts the bytes used, and sorts the slice again. The same computation applies to disks
/// instead of nodes.
fn fill_with_stripes(remaining_free_bytes: &mut [u64], shape: Shape) -> u64 {
    let (base_shard_count, extra_shards_per_stripe) =
        shards_per_node(remaining_free_bytes.len(), shape);
    let max_free_bytes = remaining_free_bytes.first().copied().unwrap_or(0);
    let min_free_bytes = remaining_free_bytes.last().copied().unwrap_or(0);
    let total_free_bytes = remaining_free_bytes
        .iter()
        .fold(0, |sum: u64, free_bytes| sum.saturating_add(*free_bytes));
    // Model all the stripes as one large stripe, whose shards have `bytes_per_shard` bytes. Every
    // node stores `base_shard_count` of these shards, plus at most one shard's worth of extra
    // bytes. This closure returns how many extra bytes a node can store while it keeps
    // `reserved_bytes` free.
    let extra_shard_bytes = |free_bytes: u64, bytes_per_shard: u64, reserved_bytes: u64| {
        u128::from(
            free_bytes
                .saturating_sub(bytes_per_shard.saturating_mul(base_shard_count))
                .saturating_sub(reserved_bytes)
                .min(bytes_per_shard),
        )
    };
    let extra_shards_fit = |bytes_per_shard: u64, reserved_bytes: u64| {
        remaining_free_bytes
            .iter()
            .map(|free_bytes| extra_shard_bytes(*free_bytes, bytes_per_shard, reserved_bytes))
            .sum::<u128>()
            >= u128::from(bytes_per_shard) * u128::from(extra_shards_per_stripe)
    };
    let bytes_per_shard_max = (total_free_bytes / shape.total_shard_count() as u64).min(
        min_free_bytes
            .checked_div(base_shard_count)
            .unwrap_or(u64::MAX),
    );
    let bytes_per_shard = max_satisfying(bytes_per_shard_max, |bytes_per_shard| {
        extra_shards_fit(bytes_per_shard, 0)
    });
    // Find the largest `reserved_bytes` for which the extra shards still fit. The extra shards then
    // go to the nodes with the most free space, which evens out the free space.
    let reserved_bytes = max_satisfying(max_free_bytes, |reserved_bytes| {
        extra_shards_fit(bytes_per_shard, reserved_bytes)
    });
    for free_bytes in remaining_free_bytes.iter_mut() {
        let used_bytes = bytes_per_shard
            .saturating_mul(base_shard_count)
            .saturating_add(extra_shard_bytes(*free_bytes, bytes_per_shard, reserved_bytes) as u64);
        *free_bytes = free_bytes.saturating_sub(used_bytes);
    }
    remaining_free_bytes.sort_unstable_by(|a, b| b.cmp(a));
    bytes_per_shard.saturating_mul(shape.total_shard_count() as u64)
}

/// Returns the highest number up to `max` that satisfies `predicate`, by binary search. `predicate`
/// must be true for 0. Once it is false, it must be false for all higher numbers.
fn max_satisfying(max: u64, predicate: impl Fn(u64) -> bool) -> u64 {
    let mut low = 0;
    let mut high = max;
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if predicate(middle) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tenfour_types::limits::TOTAL_SHARDS;

    fn full_shape_capacity(free_bytes: &[u64]) -> FreeCapacity {
        super::free_capacity(free_bytes, Shape::FULL)
    }

    #[test]
    fn two_of_three_nodes_take_narrower_stripes_once_the_third_is_full() {
        let shape = Shape::new(8).unwrap();
        let capacity = super::free_capacity(&[400, 800, 800], shape);
        assert_eq!(capacity.bytes_at_full_tolerance, 1200);
        // 800 bytes as 8+4, and 400 as 4+4.
        assert_eq!(shape.bytes_excluding_parity(capacity.shard_bytes), 1200);
        assert_eq!(super::free_capacity(&[0, 0, 800], shape).shard_bytes, 0);
    }

    #[test]
    fn small_nodes_limit_usable_capacity() {
        let free_per_node = |small_node_count: usize, large_node_count: usize| {
            [vec![640; small_node_count], vec![3072; large_node_count]].concat()
        };
        // Once the small nodes are full, the three large ones take 8+4 stripes.
        assert_eq!(
            full_shape_capacity(&free_per_node(11, 3)),
            FreeCapacity {
                shard_bytes: 640 * 14 + (3072 - 640) * 2 / 10 * 14,
                bytes_at_full_tolerance: 640 * 14
            }
        );
        assert_eq!(
            full_shape_capacity(&[vec![0; 13], vec![3072]].concat()),
            FreeCapacity::default()
        );
        assert_eq!(
            full_shape_capacity(&free_per_node(14, 0)).bytes_at_full_tolerance,
            640 * 14
        );
        // Once the small nodes are full, the seven large ones take two shards of each stripe.
        let mixed_cluster_capacity = full_shape_capacity(&free_per_node(7, 7));
        assert_eq!(
            mixed_cluster_capacity,
            FreeCapacity {
                shard_bytes: 640 * 14 + (3072 - 640) * 7,
                bytes_at_full_tolerance: 640 * 14
            }
        );
        // With more than fourteen nodes, some stripes skip the small ones.
        assert_eq!(
            full_shape_capacity(&free_per_node(13, 3)).bytes_at_full_tolerance,
            13 * 640 / 11 * 14
        );
        // With three nodes, stripes survive no node failure to begin with. The minimum tolerance
        // therefore never stops writes.
        assert_eq!(full_shape_capacity(&[100; 3]).shard_bytes, 21 * 14);
        assert_eq!(
            (
                full_shape_capacity(&[]),
                full_shape_capacity(&[140]).shard_bytes
            ),
            (FreeCapacity::default(), 140)
        );
    }

    #[test]
    fn full_disks_limit_capacity_although_every_node_has_free_space() {
        let usable_bytes = |free_bytes: &[&[u64]]| {
            free_capacity_by_disk(
                &free_bytes
                    .iter()
                    .map(|disks| disks.to_vec())
                    .collect::<Vec<_>>(),
                Shape::FULL,
            )
            .shard_bytes
        };
        assert_eq!(usable_bytes(&[&[700; 4]]), 2800);
        assert_eq!(
            usable_bytes(&[&[0, 700, 700, 700]]),
            0,
            "a stripe on three disks would not survive a disk failure"
        );
        assert_eq!(usable_bytes(&[&[0, 700, 700, 700, 700]]), 2800);
        assert_eq!(
            usable_bytes(&[&[0, 700, 700]]),
            1400,
            "three disks tolerate no disk failure anyway, so writes continue on two"
        );
        assert!(
            usable_bytes(&[&[700; 8], &[700, 0], &[700, 0], &[700, 0]]) >= 2800,
            "with the spread rule, only a node's total free space matters"
        );
    }

    /// Writes stripes one at a time over all nodes with free space, starting with the node that has
    /// the most. Capacities are in shards. Returns the data written, in full stripes.
    fn simulate_fill(shard_capacity_per_node: &[u64]) -> u64 {
        let mut remaining_shard_capacity = shard_capacity_per_node.to_vec();
        let mut data_shard_count = 0;
        loop {
            remaining_shard_capacity.sort_unstable_by(|a, b| b.cmp(a));
            let node_count = remaining_shard_capacity
                .iter()
                .filter(|free_shard_count| **free_shard_count > 0)
                .count();
            let shard_count = match shard_capacity_per_node.len() {
                ..4 => TOTAL_SHARDS,
                _ => TOTAL_SHARDS.min(4 * node_count),
            };
            if node_count == 0 || shard_count == 4 {
                return data_shard_count / 10;
            }
            (0..shard_count).for_each(|shard_index| {
                remaining_shard_capacity[shard_index % node_count] =
                    remaining_shard_capacity[shard_index % node_count].saturating_sub(1);
            });
            data_shard_count += shard_count as u64 - 4;
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(200) })]

        #[test]
        fn estimate_matches_simulated_fill(free in prop::collection::vec(200u64..2000, 1..30)) {
            let estimated_stripes = full_shape_capacity(&free).shard_bytes / TOTAL_SHARDS as u64;
            let stored_stripes = simulate_fill(&free);
            prop_assert!(estimated_stripes.abs_diff(stored_stripes) <= 20 + stored_stripes / 50, "{} stripes estimated, {} stored", estimated_stripes, stored_stripes);
        }
    }
}
