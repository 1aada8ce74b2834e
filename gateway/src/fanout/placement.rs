//! Prepares the write of a stripe's shards, in three steps:
//!
//! 1. Chooses the stripe's placement group, which assigns a disk to each shard.
//! 2. Picks substitutes for the disks that are unavailable.
//! 3. Reserves a staging slot for every shard, all at once.
//!
//! A staging slot is a receive buffer on a storage node, and a `Credit` reserves one.

use super::FanoutError;
use super::availability::{ShardLimits, UnavailableDisks, write_shape};
use crate::nodes::{Credit, DiskFillLevels};
use crate::shared::GatewayState;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tenfour_placement::{ClusterMap, Tolerance};
use tenfour_types::Scaled;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{DiskId, NodeId, PlacementGroupId, Shape, ShardIndex, StripeId};
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of placement groups sampled in search of one whose disks are all available.
const GROUPS_TRIED_FOR_HEALTH_MAX: u64 = 8;
/// Maximum number of placement groups sampled in search of emptier disks. This higher limit applies
/// only after sampling has found a group whose disks are all available.
const GROUPS_TRIED_FOR_BALANCE_MAX: u64 = 64;
/// Interval between attempts to find a placement. The attempts stop after `PLACEMENT_TIMEOUT`.
const PLACEMENT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a write that finds no placement waits for a newer map before it fails.
const MAP_REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before choosing another placement after a node has become unavailable.
const RESERVE_RETRY_DELAY: Duration = Duration::from_millis(1);
/// Minimum interval between node health checks while waiting for staging slots.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The placement and staging slots needed to send all shards of a stripe together.
pub(super) struct PlacementReservation {
    pub(super) map: Arc<ClusterMap>,
    pub(super) placement: Placement,
    /// The failure tolerance (nodes and disks) that was required of the placement.
    pub(super) min_tolerance: Tolerance,
    pub(super) has_spread_rule: bool,
    /// One credit per shard, in shard order. A shard gets `None` only if its node receives more
    /// shards of this stripe than the node has staging slots.
    pub(super) credits: Vec<Option<Credit>>,
}

/// Chooses a placement, and acquires the staging slots for all its shards atomically. Keeps waiting
/// for slots while their nodes are responsive. If a node stops responding, chooses another
/// placement.
pub(super) async fn reserve_placement(
    gateway_state: &GatewayState,
    stripe_id: StripeId,
    shape: Shape,
    record_bytes: usize,
    deadline: Instant,
) -> Result<PlacementReservation, FanoutError> {
    loop {
        let reservation = Placement::choose(gateway_state, stripe_id, shape).await?;
        if let Some(credits) = reservation
            .placement
            .acquire_credits(gateway_state, &reservation.map, record_bytes, deadline)
            .await
        {
            return Ok(PlacementReservation {
                credits,
                ..reservation
            });
        }
        if Instant::now() >= deadline {
            return Err(FanoutError::Unavailable(
                "timed out waiting for free staging slots (write buffers) on the storage nodes"
                    .to_owned(),
            ));
        }
        sleep(RESERVE_RETRY_DELAY).await;
    }
}

/// The disks to which a stripe's shards are written.
///
/// `home_disks` are the disks that the placement group assigns to the shards. `initial_disks` are
/// the disks that the shards are sent to first. The two differ where a substitute replaces a home
/// disk. If the stripe has fewer than 14 shards, the remaining array entries are unused.
pub(super) struct Placement {
    shape: Shape,
    pub(super) group_id: PlacementGroupId,
    pub(super) home_disks: [DiskId; TOTAL_SHARDS],
    pub(super) initial_disks: [DiskId; TOTAL_SHARDS],
}

impl Placement {
    /// Returns each of the stripe's shards, and the disk that it is first written to.
    pub(super) fn initial_locations(&self) -> impl Iterator<Item = (ShardIndex, DiskId)> + '_ {
        self.shape
            .shards()
            .map(|index| (index, self.initial_disks[index.get()]))
    }

    /// Chooses a placement, and returns it as a reservation without credits.
    ///
    /// Prefers a placement group whose disks are all responsive. Any unavailable disk is replaced
    /// by a substitute before the first write. If too few disks are healthy, the search also
    /// accepts disks that are slow or have rejected writes. If it still finds no placement, it
    /// retries with the newest map for up to `PLACEMENT_TIMEOUT`.
    async fn choose(
        gateway_state: &GatewayState,
        stripe_id: StripeId,
        shape: Shape,
    ) -> Result<PlacementReservation, FanoutError> {
        let seed = rand::random();
        let deadline = Instant::now() + PLACEMENT_TIMEOUT.scaled();
        let mut has_refreshed_map = false;
        loop {
            let newest_map = gateway_state.metadata.map();
            let map = &*newest_map;
            for avoids_degraded_disks in [true, false] {
                let unavailable_disks = UnavailableDisks::with_current_health(
                    stripe_id,
                    map,
                    &gateway_state.nodes,
                    avoids_degraded_disks,
                );
                // Prefer a narrower stripe to one that waits for a stalled node.
                if !avoids_degraded_disks
                    && unavailable_disks.has_spread_rule()
                    && write_shape(gateway_state) < shape
                {
                    return Err(FanoutError::too_wide(shape));
                }
                let fill_levels = gateway_state.nodes.disk_fill_levels();
                let placement = Self::best_of_sampled_groups(
                    map,
                    shape,
                    |disk| unavailable_disks.contains(disk),
                    &fill_levels,
                    unavailable_disks.shard_limits(),
                    seed,
                );
                if let Some(placement) = placement.filter(|placement| {
                    // A stripe with fewer shards than the cluster's default could still fit into a
                    // full cluster. Check for free space anyway, so that a full cluster rejects
                    // objects of every size.
                    (shape >= map.shape() || unavailable_disks.has_enough_space())
                        && unavailable_disks
                            .meets_min_tolerance(&placement.initial_disks.map(Some), shape)
                }) {
                    return Ok(PlacementReservation {
                        map: Arc::clone(&newest_map),
                        placement,
                        min_tolerance: unavailable_disks.min_tolerance(),
                        has_spread_rule: unavailable_disks.has_spread_rule(),
                        credits: Vec::new(),
                    });
                }
            }
            let unavailable_disks =
                UnavailableDisks::with_current_health(stripe_id, map, &gateway_state.nodes, false);
            if !unavailable_disks.has_enough_space() {
                return Err(unavailable_disks.disks_full_error());
            }
            if Instant::now() >= deadline {
                // The cached map lags while the gateway polls a replica that has become
                // unreachable, and may show nodes as down that are up again.
                if !std::mem::replace(&mut has_refreshed_map, true) {
                    let refresh = gateway_state.fetch_newer_map(map.epoch);
                    let result = tokio::time::timeout(MAP_REFRESH_TIMEOUT.scaled(), refresh).await;
                    if matches!(result, Ok(Some(_))) {
                        continue;
                    }
                }
                return Err(FanoutError::Unavailable(
                    no_placement_reason(map).to_owned(),
                ));
            }
            sleep(PLACEMENT_RETRY_INTERVAL).await;
        }
    }

    /// Samples a few placement groups, and picks the one with the fewest unavailable disks. Ties go
    /// to the group with emptier disks. No node or disk gets more shards than `limits` allows.
    fn best_of_sampled_groups(
        map: &ClusterMap,
        shape: Shape,
        is_unavailable: impl Fn(DiskId) -> bool,
        fill_levels: &DiskFillLevels,
        limits: ShardLimits,
        seed: u64,
    ) -> Option<Self> {
        let mut best_group: Option<(PlacementGroupId, Vec<ShardIndex>, u64)> = None;
        for sample_index in 0..GROUPS_TRIED_FOR_BALANCE_MAX {
            if sample_index >= GROUPS_TRIED_FOR_HEALTH_MAX
                && best_group
                    .as_ref()
                    .is_none_or(|(_, unavailable_shards, _)| !unavailable_shards.is_empty())
            {
                break;
            }
            let group_id = map.choose_placement_group(seed.wrapping_add(sample_index))?;
            let sampled_group = map.placement_group(group_id)?;
            let unavailable_shards: Vec<_> = shape
                .shards()
                .filter(|index| is_unavailable(sampled_group.slot(*index).disk))
                .collect();
            let excess_fill = shape
                .shards()
                .map(|index| fill_levels.excess_units(sampled_group.slot(index).disk))
                .sum();
            let is_ideal = unavailable_shards.is_empty() && excess_fill == 0;
            if best_group
                .as_ref()
                .is_none_or(|(_, best_unavailable_shards, best_excess)| {
                    (unavailable_shards.len(), excess_fill)
                        < (best_unavailable_shards.len(), *best_excess)
                })
            {
                best_group = Some((group_id, unavailable_shards, excess_fill));
            }
            if is_ideal {
                break;
            }
        }
        let (group_id, mut shards_to_substitute, _) = best_group?;
        let home_disks = map
            .placement_group(group_id)?
            .slots
            .each_ref()
            .map(|slot| slot.disk);
        let mut initial_disks = home_disks;
        // Also move shards off nodes that hold too many of them. If this stripe has fewer shards
        // than the cluster's default, use the per-node limit of the default shape. A narrow stripe
        // need not be spread more evenly than the others.
        let overcrowded_shards =
            map.overcrowded_shards(&home_disks, shape.max(map.shape()), |disk| {
                !is_unavailable(disk)
            });
        shards_to_substitute.extend(overcrowded_shards.into_iter().filter(|index| {
            shape.stores_shard(*index) && !is_unavailable(home_disks[index.get()])
        }));
        let mut used_disks: Vec<DiskId> = Vec::with_capacity(TOTAL_SHARDS);
        let has_max_shards = |used_disks: &[DiskId], disk| !limits.allows(map, used_disks, disk);
        for index in shape.shards() {
            let disk = home_disks[index.get()];
            match shards_to_substitute.contains(&index) {
                true => {}
                false if has_max_shards(&used_disks, disk) => shards_to_substitute.push(index),
                false => used_disks.push(disk),
            }
        }
        for index in shards_to_substitute {
            let substitute_weight = |disk| {
                if is_unavailable(disk) || has_max_shards(&used_disks, disk) {
                    0
                } else {
                    fill_levels.free_units(disk)
                }
            };
            let (_, disk) = map
                .choose_substitutes(&used_disks, &[index], substitute_weight, seed)?
                .first()
                .copied()?;
            initial_disks[index.get()] = disk;
            used_disks.push(disk);
        }
        Some(Self {
            shape,
            group_id,
            home_disks,
            initial_disks,
        })
    }

    /// Reserves a staging slot for each shard. If a node receives more shards than it has staging
    /// slots, the extra shards get no credit.
    ///
    /// Returns `None` if a node disconnects, a node reduces its number of slots, a disk becomes
    /// slow, or the deadline passes.
    async fn acquire_credits(
        &self,
        gateway_state: &GatewayState,
        map: &ClusterMap,
        record_bytes: usize,
        deadline: Instant,
    ) -> Option<Vec<Option<Credit>>> {
        let nodes = &gateway_state.nodes;
        let credit_pool = gateway_state.nodes.credit_pool();
        let mut requested_nodes: Vec<NodeId> = Vec::with_capacity(TOTAL_SHARDS);
        let mut gets_credit_by_shard = [false; TOTAL_SHARDS];
        for ((_, disk), gets_credit) in self.initial_locations().zip(&mut gets_credit_by_shard) {
            let node = map.node_of(disk)?;
            let earlier_shard_count = requested_nodes
                .iter()
                .filter(|other| **other == node)
                .count();
            // A node's first shard always gets a staging slot, so the usual case skips the
            // `slot_count` lookup.
            *gets_credit =
                earlier_shard_count == 0 || earlier_shard_count < credit_pool.slot_count(node);
            if *gets_credit {
                requested_nodes.push(node);
            }
        }
        let mut acquire_future = pin!(credit_pool.acquire_all(&requested_nodes, record_bytes));
        let acquired_credits = loop {
            let max_wait = nodes.store_hedge_delay().max(HEALTH_CHECK_INTERVAL);
            match timeout(max_wait, &mut acquire_future).await {
                Ok(result) => break result.ok()?,
                Err(_) if Instant::now() >= deadline => return None,
                Err(_) => {
                    let health_view = nodes.view_for_writing();
                    let is_ready = |disk| {
                        map.node_of(disk)
                            .is_some_and(|node| health_view.is_ready(node, disk))
                    };
                    if !self.initial_locations().all(|(_, disk)| is_ready(disk)) {
                        return None;
                    }
                }
            }
        };
        let mut acquired_credits = acquired_credits.into_iter();
        Some(
            gets_credit_by_shard
                .into_iter()
                .take(self.shape.total_shard_count())
                .map(|gets_credit| {
                    if gets_credit {
                        acquired_credits.next()
                    } else {
                        None
                    }
                })
                .collect(),
        )
    }
}

/// Explains why no placement is available.
fn no_placement_reason(map: &ClusterMap) -> &'static str {
    if map.groups.is_empty() {
        return "no placement groups exist yet: once all nodes have registered, run `tenfour admin \
             lay-groups`";
    }
    if map.hosts.are_failure_domains {
        return "too few hosts are reachable and writable: a new object would not survive the loss of \
             one host; `tenfour status` shows the nodes and links that are down";
    }
    if map.has_spread_rule() {
        return "too few nodes are reachable and writable: a new object would not survive the loss of \
             one node; `tenfour status` shows the nodes and links that are down";
    }
    "no disks are registered, or too few are responding"
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeMap, BTreeSet};
    use tenfour_placement::fixtures::add_nodes;
    use tenfour_placement::{free_capacity, plan};
    use tenfour_types::shard_service::DiskStatus;

    /// Places stripes until one spans fewer than 14 nodes. Returns the number of stripes placed
    /// before that one.
    fn count_stripes_on_14_nodes(
        map: &ClusterMap,
        disk_capacity: impl Fn(DiskId) -> u64,
        tracks_fill: bool,
    ) -> u64 {
        let mut used_bytes_by_disk: BTreeMap<DiskId, u64> =
            map.disks.keys().map(|disk| (*disk, 0)).collect();
        let mut fill_levels = DiskFillLevels::default();
        for stripe_count in 0.. {
            let is_full = |disk: DiskId| used_bytes_by_disk[&disk] >= disk_capacity(disk);
            let placement = Placement::best_of_sampled_groups(
                map,
                Shape::FULL,
                is_full,
                &fill_levels,
                ShardLimits::UNLIMITED,
                scramble_seed(stripe_count),
            )
            .unwrap();
            let nodes: BTreeSet<_> = placement
                .initial_disks
                .iter()
                .map(|disk| map.node_of(*disk))
                .collect();
            if nodes.len() < TOTAL_SHARDS {
                return stripe_count;
            }
            placement
                .initial_disks
                .iter()
                .for_each(|disk| *used_bytes_by_disk.get_mut(disk).unwrap() += 1);
            if tracks_fill && stripe_count % 50 == 0 {
                let disk_statuses: Vec<_> = used_bytes_by_disk
                    .iter()
                    .map(|(id, used_bytes)| disk_status(*id, *used_bytes, disk_capacity(*id)))
                    .collect();
                fill_levels = DiskFillLevels::from_statuses(disk_statuses.iter());
            }
        }
        unreachable!("some disk must eventually fill up")
    }

    fn scramble_seed(number: u64) -> u64 {
        number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    fn disk_status(disk: DiskId, used_bytes: u64, capacity_bytes: u64) -> DiskStatus {
        DiskStatus {
            disk,
            healthy: true,
            shards: 0,
            used_bytes,
            capacity_bytes,
            flushes: 0,
        }
    }

    #[test]
    fn stripes_span_14_nodes_as_long_as_possible_on_unequal_disks() {
        let mut map = ClusterMap::default();
        add_nodes(&mut map, 0..20);
        map.groups = plan(&map, 256);
        // The disks differ in capacity but have equal weights, so the placement groups alone would
        // fill the small disks first.
        let disk_capacity = |disk: DiskId| if disk.0 < 10 { 1000 } else { 1900 };
        let free_bytes_per_disk: Vec<u64> =
            map.disks.keys().map(|disk| disk_capacity(*disk)).collect();
        let max_stripe_count = free_capacity(&free_bytes_per_disk, Shape::FULL)
            .bytes_at_full_tolerance
            / TOTAL_SHARDS as u64;
        let [count_without_tracking, count_with_tracking] = [false, true]
            .map(|tracks_fill| count_stripes_on_14_nodes(&map, disk_capacity, tracks_fill));
        assert!(
            count_with_tracking > max_stripe_count * 9 / 10
                && count_with_tracking <= max_stripe_count,
            "{count_with_tracking} of {max_stripe_count} possible stripes span 14 nodes with fill tracking, {count_without_tracking} without"
        );
    }

    #[test]
    fn missing_placement_groups_error_names_the_command() {
        assert!(no_placement_reason(&ClusterMap::default()).contains("`tenfour admin lay-groups`"));
    }
}
