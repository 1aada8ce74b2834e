//! The balancer, run by the leader of the cluster configuration group (group 0). It moves slots to
//! their desired disks, a few at a time. A slot is one shard position of a placement group. It
//! holds one shard of every stripe in that placement group.
//!
//! The balancer works in steps. Each step is one `MoveSlots` command, whose moves are chosen by
//! `tenfour_placement::next_moves`. The command carries the map epoch that it was planned for. That
//! keeps a slot from being moved twice if two leaders plan the same step, or if the map changes
//! concurrently. The balancer has no persistent state, so a new leader continues from the cluster
//! map.
//!
//! Before each step, the balancer waits until all metadata groups have committed the last map
//! change.
//!
//! The number of concurrent moves is limited. While more than half of that limit is in use, a new
//! move is started only if its destination disk has few incoming moves.

use crate::server::ReplicaCore;
use crate::server::repair_rate::RepairRate;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::RebalanceRate;
use tenfour_metadata_client::api::index::SlotMove;
use tenfour_placement::{ClusterMap, moves_beyond_limit, next_moves};
use tenfour_types::{Level, Scaled};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Upper limit on the configured number of concurrent slot moves, so that one `MoveSlots` command
/// fits in a Raft log entry.
const SLOT_MOVES_PER_STEP_MAX: usize = 32 << 10;

pub(in crate::server) async fn run_balancer(core: Arc<ReplicaCore>) {
    let mut inputs_with_no_moves = None;
    let mut ticker = tokio::time::interval(POLL_INTERVAL.scaled());
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        if !core.is_leader(0) {
            (inputs_with_no_moves, *core.cluster_state.repair_rate.lock()) =
                (None, RepairRate::default());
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
        let plan_inputs = Some((view.map.epoch, view.rebalance_rate));
        // At feature level 1, some replica may not support `MoveSlots`. It would not apply the
        // moves, so its cluster map would diverge.
        let is_feature_level_too_low = view.overview.feature_level == Level::FIRST;
        if inputs_with_no_moves == plan_inputs
            || is_feature_level_too_low
            || !view.overview.groups_with_pending_fences.is_empty()
        {
            continue;
        }
        let map = Arc::clone(&view.map);
        let rate_limits = view.rebalance_rate;
        // Plan on a blocking thread, since a large map takes a while.
        let Ok(command) = tokio::task::spawn_blocking(move || plan_step(&map, rate_limits)).await
        else {
            continue;
        };
        let Some(command) = command else {
            inputs_with_no_moves = plan_inputs;
            continue;
        };
        core.try_commit(command).await;
    }
}

/// Plans the next slot moves, if any.
fn plan_step(map: &ClusterMap, rate_limits: RebalanceRate) -> Option<ClusterCommand> {
    let max_concurrent_moves = rate_limits.max_moving_slots.map_or_else(
        || map.default_max_concurrent_moves(),
        |max_moving_slots| (max_moving_slots as usize).min(SLOT_MOVES_PER_STEP_MAX),
    );
    if max_concurrent_moves == 0 || map.groups.is_empty() {
        return None;
    }
    let has_many_moves_in_progress = map.moving_slot_count() > max_concurrent_moves / 2;
    let move_plan = if has_many_moves_in_progress {
        moves_beyond_limit(map, max_concurrent_moves)
    } else {
        next_moves(map, max_concurrent_moves)
    };
    let moves: Vec<SlotMove> = move_plan
        .next
        .iter()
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
        remaining = move_plan.unstarted_count,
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
    use tenfour_types::{DiskId, Epoch, NodeId};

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
        let disks: std::collections::BTreeMap<_, _> = draining_disks.chain(new_disks).collect();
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
            target_node_tolerance: 0,
        };
        let command = plan_step(
            &map,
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
