//! The balancer, run by the leader of the cluster configuration group (group 0). It moves slots to
//! their desired disks, a few at a time. A slot is one shard position of a placement group. It
//! holds one shard of every stripe in that placement group.
//!
//! The balancer works in steps. Each step is one `MoveSlots` command, whose moves are chosen by
//! [`MovePlanner`]. The command carries the map epoch that it was planned for. That
//! keeps a slot from being moved twice if two leaders plan the same step, or if the map changes
//! concurrently. The balancer has no persistent state, so a new leader continues from the cluster
//! map.
//!
//! Before each step, the balancer waits until all metadata groups have committed the last map
//! change.
//!
//! The number of concurrent moves is limited. While more than half of that limit is in use, a new
//! move is started only if its destination disk has few incoming moves.
//!
//! From [`SPACE_RECOVERY_LEVEL`] on, the planner also gets the disks' usage from the heartbeats. It
//! then moves no slot to a disk without space for it, and takes slots off disks that block repair.

use crate::server::ReplicaCore;
use crate::server::cluster::LastHeartbeat;
use crate::server::repair_rate::RepairRate;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::RebalanceRate;
use tenfour_metadata_client::api::index::SlotMove;
use tenfour_placement::{ClusterMap, DiskUsage, MovePlanner};
use tenfour_types::level::SPACE_RECOVERY_LEVEL;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{DiskId, Epoch, Level, NodeId, Scaled};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between plans while moves wait for free space.
const REPLAN_INTERVAL: Duration = Duration::from_secs(3);
/// A full disk blocks repair only after this long, since compaction may be about to free space.
const BLOCKED_AFTER: Duration = Duration::from_secs(5);
/// Upper limit on the configured number of concurrent slot moves, so that one `MoveSlots` command
/// fits in a Raft log entry.
const SLOT_MOVES_PER_STEP_MAX: usize = 32 << 10;

pub(in crate::server) async fn run_balancer(core: Arc<ReplicaCore>) {
    // The inputs of the last plan that had no moves, and its time.
    let mut idle_plan: Option<((Epoch, RebalanceRate), Instant)> = None;
    let mut planner = MovePlanner::default();
    let mut full_disks = FullDisks::default();
    let mut ticker = tokio::time::interval(POLL_INTERVAL.scaled());
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        if !core.is_leader(0) {
            idle_plan = None;
            planner = MovePlanner::default();
            full_disks = FullDisks::default();
            *core.cluster_state.repair_rate.lock() = RepairRate::default();
            continue;
        }
        {
            let node_heartbeats = core.cluster_state.node_heartbeats.lock();
            let bytes_rebuilt = node_heartbeats
                .iter()
                .map(|(node_id, heartbeat)| (*node_id, heartbeat.repair.bytes_rebuilt));
            core.cluster_state
                .repair_rate
                .lock()
                .record_sample(Instant::now(), bytes_rebuilt);
        }
        let Ok(view) = core.cluster_state.local_view() else {
            continue;
        };
        let level = view.overview.feature_level;
        let mut usage = BTreeMap::new();
        if level >= SPACE_RECOVERY_LEVEL {
            let node_heartbeats = core.cluster_state.node_heartbeats.lock();
            usage = full_disks.observe(&view.map, &node_heartbeats, Instant::now());
        }
        let plan_inputs = (view.map.epoch, view.rebalance_rate);
        // Free space changes without a new epoch.
        let depends_on_space =
            planner.is_waiting_for_space() || usage.values().any(|disk| disk.is_blocked);
        let is_plan_current = idle_plan.is_some_and(|(inputs, planned_at)| {
            inputs == plan_inputs
                && (!depends_on_space || Instant::now() < planned_at + REPLAN_INTERVAL.scaled())
        });
        // At feature level 1, some replica may not support `MoveSlots`. It would not apply the
        // moves, so its cluster map would diverge.
        if is_plan_current
            || level == Level::FIRST
            || !view.overview.groups_with_pending_fences.is_empty()
        {
            continue;
        }
        let map = Arc::clone(&view.map);
        let rate_limits = view.rebalance_rate;
        let mut step_planner = std::mem::take(&mut planner);
        // Plan on a blocking thread, since a large map takes a while.
        let planning = tokio::task::spawn_blocking(move || {
            let command = plan_step(&mut step_planner, &map, &usage, rate_limits);
            (step_planner, command)
        });
        let Ok((step_planner, command)) = planning.await else {
            continue;
        };
        planner = step_planner;
        let Some(command) = command else {
            idle_plan = Some((plan_inputs, Instant::now()));
            continue;
        };
        core.try_commit(command).await;
    }
}

/// Since when disks have been full while their nodes have shards to repair.
#[derive(Default)]
struct FullDisks(BTreeMap<DiskId, Instant>);

impl FullDisks {
    /// Returns the usage of the disks that are in service.
    fn observe(
        &mut self,
        map: &ClusterMap,
        heartbeats: &BTreeMap<NodeId, LastHeartbeat>,
        now: Instant,
    ) -> BTreeMap<DiskId, DiskUsage> {
        let earlier_times = std::mem::take(&mut self.0);
        let mut usage = BTreeMap::new();
        for heartbeat in heartbeats.values() {
            let disks = heartbeat.disk_statuses.iter();
            for disk in disks.filter(|disk| disk.healthy && map.is_usable(disk.disk)) {
                let mut is_blocked = false;
                if disk.used_bytes >= disk.capacity_bytes && heartbeat.repair.shards_left > 0 {
                    let full_since = earlier_times.get(&disk.disk).copied().unwrap_or(now);
                    self.0.insert(disk.disk, full_since);
                    is_blocked = now >= full_since + BLOCKED_AFTER.scaled();
                }
                let disk_usage = DiskUsage {
                    used_bytes: disk.used_bytes,
                    capacity_bytes: disk.capacity_bytes,
                    is_blocked,
                };
                usage.insert(disk.disk, disk_usage);
            }
        }
        usage
    }
}

/// Plans the next slot moves, if any.
fn plan_step(
    planner: &mut MovePlanner,
    map: &ClusterMap,
    usage: &BTreeMap<DiskId, DiskUsage>,
    rate_limits: RebalanceRate,
) -> Option<ClusterCommand> {
    let max_concurrent_moves = rate_limits.max_moving_slots.map_or_else(
        || map.default_max_concurrent_moves(),
        |max_moving_slots| (max_moving_slots as usize).min(SLOT_MOVES_PER_STEP_MAX),
    );
    if map.groups.is_empty() {
        return None;
    }
    let moves: Vec<SlotMove> = planner
        .plan(map, usage, max_concurrent_moves)
        .iter()
        // Only relief can exceed this, and its moves are independent.
        .take(SLOT_MOVES_PER_STEP_MAX + TOTAL_SHARDS)
        .map(|planned_move| SlotMove {
            placement_group: planned_move.group_id,
            shard_index: planned_move.index,
            source_disk: planned_move.from,
            destination_disk: planned_move.to_disk,
        })
        .collect();
    if moves.is_empty() {
        return None;
    }
    tracing::info!(
        slots = moves.len(),
        full_disks = usage.values().filter(|disk| disk.is_blocked).count(),
        epoch = %map.epoch,
        "rebalancing: started moving placement group slots to other disks"
    );
    Some(ClusterCommand::MoveSlots {
        epoch: map.epoch,
        moves,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::ENVELOPE_BYTES_MAX;
    use tenfour_metadata_client::api::ClusterEnvelope;
    use tenfour_placement::{Disk, DiskState, Node, NodeState, PlacementGroup, Slot};
    use tenfour_types::shard_service::DiskStatus;

    #[test]
    fn disk_is_blocked_after_staying_full_with_shards_to_repair() {
        let mut map = ClusterMap::default();
        tenfour_placement::fixtures::add_nodes(&mut map, [1]);
        let started_at = Instant::now();
        let mut full_disks = FullDisks::default();
        let mut is_blocked = |period_count: u32, used_bytes, shards_left| {
            let now = started_at + BLOCKED_AFTER.scaled() * period_count;
            let mut heartbeat = LastHeartbeat::without_details(now);
            heartbeat.repair.shards_left = shards_left;
            heartbeat.disk_statuses = vec![DiskStatus {
                disk: DiskId(1),
                healthy: true,
                shards: 1,
                used_bytes,
                capacity_bytes: 100,
                flushes: 0,
            }];
            full_disks.observe(&map, &[(NodeId(1), heartbeat)].into(), now)[&DiskId(1)].is_blocked
        };
        assert!(!is_blocked(0, 100, 0) && !is_blocked(1, 100, 0));
        assert!(!is_blocked(2, 100, 7) && is_blocked(3, 100, 7));
        assert!(!is_blocked(4, 99, 7) && !is_blocked(5, 100, 7));
    }

    #[test]
    fn move_command_fits_log_entry_at_any_rate() {
        let make_node = |state| Node {
            endpoints: Vec::new(),
            rack: "r".to_owned(),
            state,
        };
        let make_disk = |disk_id: u32, state| {
            (
                DiskId(disk_id),
                Disk {
                    node: NodeId(disk_id),
                    weight: 1,
                    state,
                },
            )
        };
        let draining_disks = (1..=14).map(|index| make_disk(u32::MAX - index, DiskState::Draining));
        let new_disks = (1..=14).map(|index| make_disk(u32::MAX / 2 - index, DiskState::Up));
        let disks: BTreeMap<_, _> = draining_disks.chain(new_disks).collect();
        let make_slot = |index: usize| Slot {
            disk: DiskId(u32::MAX - 1 - index as u32),
            sources: Vec::new(),
        };
        let map = ClusterMap {
            epoch: Epoch(u64::MAX),
            nodes: disks
                .values()
                .map(|disk| (disk.node, make_node(NodeState::Up)))
                .collect(),
            disks,
            groups: vec![
                PlacementGroup {
                    slots: std::array::from_fn(make_slot)
                };
                8192
            ],
            ..ClusterMap::default()
        };
        let command = plan_step(
            &mut MovePlanner::default(),
            &map,
            &BTreeMap::new(),
            RebalanceRate {
                max_moving_slots: Some(u32::MAX),
                max_bytes_per_second: None,
            },
        )
        .unwrap();
        let envelope_bytes = ClusterEnvelope { id: None, command }.encode();
        assert!(
            (100_000..ENVELOPE_BYTES_MAX).contains(&envelope_bytes.len()),
            "{}",
            envelope_bytes.len()
        );
    }
}
