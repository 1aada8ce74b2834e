//! Prepares a fan-out: chooses the stripe's placement group, picks substitutes for unavailable
//! disks, and reserves all 14 staging slots at once.

use super::FanoutError;
use super::availability::UnavailableTargets;
use crate::nodes::{Credit, DiskFill};
use crate::shared::Shared;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tenfour_placement::{ClusterMap, Tolerance};
use tenfour_types::Scaled;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{GroupId, NodeId, ShardIndex, StripeId, TargetId};
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of placement groups tried in search of a group whose 14 nodes are responsive.
const GROUPS_TRIED_MAX: u64 = 8;
/// Maximum number of placement groups tried when a fully responsive group has been found, but its
/// disks are fuller than other disks of the cluster.
const FULLER_GROUPS_TRIED_MAX: u64 = 64;
/// Retry interval while no placement is available, for up to `PLACEMENT_TIMEOUT`.
const PLACEMENT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before choosing another placement after a node has become unavailable.
const RESERVE_RETRY_DELAY: Duration = Duration::from_millis(1);
/// Minimum interval between node health checks while waiting for staging slots.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The placement and staging slots needed to post all shards of a stripe at once.
pub(super) struct Reservation {
    pub(super) map: Arc<ClusterMap>,
    pub(super) placement: Placement,
    /// The failure tolerance that the placement was required to have. Only enforced while a disk is
    /// full.
    pub(super) min_tolerance: Tolerance,
    /// One staging slot per shard. `None` only if a node has fewer slots than shards to store.
    pub(super) credits: Vec<Option<Credit>>,
}

/// Chooses a placement, and acquires the staging slots for all its shards atomically. Keeps waiting
/// for slots while their nodes are responsive. If a node stops responding, chooses another
/// placement.
pub(super) async fn reserve(
    shared: &Shared,
    stripe: StripeId,
    deadline: Instant,
) -> Result<Reservation, FanoutError> {
    loop {
        let map = shared.metadata.map();
        let (placement, min_tolerance) = Placement::choose(shared, stripe, &map).await?;
        if let Some(credits) = placement.acquire_credits(shared, &map, deadline).await {
            return Ok(Reservation {
                map,
                placement,
                min_tolerance,
                credits,
            });
        }
        if Instant::now() >= deadline {
            return Err(FanoutError::Unavailable(
                "timed out waiting for free staging slots".to_owned(),
            ));
        }
        sleep(RESERVE_RETRY_DELAY).await;
    }
}

/// A placement group, the disks that it assigns to the shards (`home_disks`), and the disks that
/// the shards are first written to (`initial_disks`).
pub(super) struct Placement {
    pub(super) group: GroupId,
    pub(super) home: [TargetId; TOTAL_SHARDS],
    pub(super) initial: [TargetId; TOTAL_SHARDS],
}

impl Placement {
    /// Chooses a placement, preferably one whose 14 disks are all responsive; unavailable disks get
    /// substitutes at once. If too few are healthy, falls back to slow or rejecting disks, and then
    /// retries briefly. Also returns the failure tolerance that the placement had to meet.
    async fn choose(
        shared: &Shared,
        stripe: StripeId,
        map: &ClusterMap,
    ) -> Result<(Self, Tolerance), FanoutError> {
        let seed = rand::random();
        let deadline = Instant::now() + PLACEMENT_TIMEOUT.scaled();
        loop {
            for strict in [true, false] {
                let unavailable = UnavailableTargets::current(stripe, map, &shared.nodes, strict);
                let (fill, max_per_disk) = (shared.nodes.fill(), unavailable.shards_per_disk());
                let placement = Self::best_candidate(
                    map,
                    |target| unavailable.contains(target),
                    &fill,
                    max_per_disk,
                    seed,
                );
                if let Some(placement) = placement.filter(|placement| {
                    unavailable.meets_min_tolerance(&placement.initial.map(Some))
                }) {
                    return Ok((placement, unavailable.min_tolerance()));
                }
            }
            let unavailable = UnavailableTargets::current(stripe, map, &shared.nodes, false);
            if !unavailable.has_enough_space() {
                return Err(unavailable.full_error());
            }
            if Instant::now() >= deadline {
                return Err(FanoutError::Unavailable(
                    no_placement_reason(map).to_owned(),
                ));
            }
            sleep(PLACEMENT_RETRY_INTERVAL).await;
        }
    }

    /// Samples a few placement groups, and picks the group with the fewest unavailable disks,
    /// breaking ties in favour of less full disks. No disk gets more than `max_per_disk` shards.
    fn best_candidate(
        map: &ClusterMap,
        is_unavailable: impl Fn(TargetId) -> bool,
        fill: &DiskFill,
        max_per_disk: usize,
        seed: u64,
    ) -> Option<Self> {
        let mut best: Option<(GroupId, Vec<ShardIndex>, u64)> = None;
        for attempt in 0..FULLER_GROUPS_TRIED_MAX {
            if attempt >= GROUPS_TRIED_MAX
                && best
                    .as_ref()
                    .is_none_or(|(_, unavailable, _)| !unavailable.is_empty())
            {
                break;
            }
            let group = map.choose_group(seed.wrapping_add(attempt))?;
            let row = map.row(group)?;
            let unavailable: Vec<_> = ShardIndex::all()
                .filter(|index| is_unavailable(row.slot(*index).target))
                .collect();
            let excess = row.slots.iter().map(|slot| fill.excess(slot.target)).sum();
            let is_best = unavailable.is_empty() && excess == 0;
            if best
                .as_ref()
                .is_none_or(|(_, best_unavailable, best_excess)| {
                    (unavailable.len(), excess) < (best_unavailable.len(), *best_excess)
                })
            {
                best = Some((group, unavailable, excess));
            }
            if is_best {
                break;
            }
        }
        let (group, mut unavailable, _) = best?;
        let home = map.row(group)?.slots.each_ref().map(|slot| slot.target);
        let mut initial = home;
        let crowded = map.overcrowded_shards(&home, |target| !is_unavailable(target));
        unavailable.extend(
            crowded
                .into_iter()
                .filter(|index| !is_unavailable(home[index.get()])),
        );
        let mut placed: Vec<TargetId> = Vec::with_capacity(TOTAL_SHARDS);
        let is_at_limit = |placed: &[TargetId], target| {
            placed.iter().filter(|other| **other == target).count() >= max_per_disk
        };
        for (index, target) in ShardIndex::all().zip(home) {
            match unavailable.contains(&index) {
                true => {}
                false if is_at_limit(&placed, target) => unavailable.push(index),
                false => placed.push(target),
            }
        }
        for index in unavailable {
            let free_space = |target| {
                if is_unavailable(target) || is_at_limit(&placed, target) {
                    0
                } else {
                    fill.free(target)
                }
            };
            let (_, target) = map
                .substitutes(&placed, &[index], free_space, seed)?
                .first()
                .copied()?;
            initial[index.get()] = target;
            placed.push(target);
        }
        Some(Self {
            group,
            home,
            initial,
        })
    }

    /// Acquires a staging slot for each shard, up to each node's slot count. Returns `None` if a
    /// node has disconnected or now has fewer slots, a disk is slow, or the deadline has passed.
    async fn acquire_credits(
        &self,
        shared: &Shared,
        map: &ClusterMap,
        deadline: Instant,
    ) -> Option<Vec<Option<Credit>>> {
        let (nodes, credits) = (&shared.nodes, shared.nodes.credits());
        let mut requested: Vec<NodeId> = Vec::with_capacity(TOTAL_SHARDS);
        let mut has_slot = [false; TOTAL_SHARDS];
        for (target, has_slot) in self.initial.iter().zip(&mut has_slot) {
            let node = map.node_of(*target)?;
            let earlier_shards = requested.iter().filter(|other| **other == node).count();
            // Usually this is the node's first shard, which needs no lookup of the slot count.
            *has_slot = earlier_shards == 0 || earlier_shards < credits.slot_count(node);
            if *has_slot {
                requested.push(node);
            }
        }
        let mut acquiring = pin!(credits.acquire_all(&requested));
        let acquired = loop {
            let max_wait = nodes.store_hedge_delay().max(HEALTH_CHECK_INTERVAL);
            match timeout(max_wait, &mut acquiring).await {
                Ok(acquired) => break acquired.ok()?,
                Err(_) if Instant::now() >= deadline => return None,
                Err(_) => {
                    let view = nodes.view();
                    let is_ready = |target| {
                        map.node_of(target)
                            .is_some_and(|node| view.is_ready(node, target))
                    };
                    if !self.initial.iter().copied().all(is_ready) {
                        return None;
                    }
                }
            }
        };
        let mut acquired = acquired.into_iter();
        Some(
            has_slot
                .into_iter()
                .map(|has_slot| if has_slot { acquired.next() } else { None })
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
    "no disks are registered, or none is responding"
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeMap, BTreeSet};
    use tenfour_placement::{Node, NodeState, Target, TargetState, free_capacity, plan};
    use tenfour_types::shard_service::TargetStatus;

    /// Places stripes until disks fill up, and returns how many were spread over 14 nodes.
    fn count_wide_stripes(
        map: &ClusterMap,
        capacity: impl Fn(TargetId) -> u64,
        tracks_fill: bool,
    ) -> u64 {
        let mut used: BTreeMap<TargetId, u64> =
            map.targets.keys().map(|target| (*target, 0)).collect();
        let mut fill = DiskFill::default();
        for number in 0.. {
            let is_full = |target: TargetId| used[&target] >= capacity(target);
            let placement =
                Placement::best_candidate(map, is_full, &fill, TOTAL_SHARDS, hash_number(number))
                    .unwrap();
            let nodes: BTreeSet<_> = placement
                .initial
                .iter()
                .map(|target| map.node_of(*target))
                .collect();
            if nodes.len() < TOTAL_SHARDS {
                return number;
            }
            placement
                .initial
                .iter()
                .for_each(|target| *used.get_mut(target).unwrap() += 1);
            if tracks_fill && number % 50 == 0 {
                let statuses: Vec<_> = used
                    .iter()
                    .map(|(id, used)| target_status(*id, *used, capacity(*id)))
                    .collect();
                fill = DiskFill::from_statuses(statuses.iter());
            }
        }
        unreachable!("some disk must eventually fill up")
    }

    fn hash_number(number: u64) -> u64 {
        number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    fn target_status(target: TargetId, used_bytes: u64, capacity_bytes: u64) -> TargetStatus {
        TargetStatus {
            target,
            healthy: true,
            shards: 0,
            used_bytes,
            capacity_bytes,
            flushes: 0,
        }
    }

    #[test]
    fn unequal_disks_keep_stripes_wide_as_long_as_possible() {
        let mut map = ClusterMap::default();
        for id in 0..20 {
            let node = Node {
                endpoints: Vec::new(),
                rack: "r".to_owned(),
                state: NodeState::Up,
            };
            map.nodes.insert(NodeId(id), node);
            map.targets.insert(
                TargetId(id),
                Target {
                    node: NodeId(id),
                    weight: 1,
                    state: TargetState::Up,
                },
            );
        }
        map.groups = plan(&map, 256);
        // Both disk sizes have the same weight in the placement groups.
        let capacity = |target: TargetId| if target.0 < 10 { 1000 } else { 1900 };
        let free: Vec<u64> = map.targets.keys().map(|target| capacity(*target)).collect();
        let optimum = free_capacity(&free).full_tolerance_bytes / TOTAL_SHARDS as u64;
        let [untracked, tracked] =
            [false, true].map(|tracks_fill| count_wide_stripes(&map, capacity, tracks_fill));
        assert!(
            tracked > optimum * 9 / 10 && tracked <= optimum,
            "{tracked} of {optimum} wide stripes with fill tracking, {untracked} without"
        );
    }

    #[test]
    fn missing_placement_groups_error_names_the_command() {
        assert!(no_placement_reason(&ClusterMap::default()).contains("`tenfour admin lay-groups`"));
    }
}
