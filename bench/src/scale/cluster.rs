//! Measures how the metadata service's costs grow with the number of disks. Covers the commands of
//! the cluster group, the size of the cluster map, and heartbeat handling on the Raft leader.
//!
//! Nodes are simulated. They register, send heartbeats and lose disks through the same commands and
//! messages as real nodes. Each node has a single disk. That maximizes the number of nodes, which
//! is the worst case for the map and for the leader.

use super::RunControl;
use super::growth::{GrowthLimit, Measurement};
use crate::output::median;
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata::server::bench::ClusterGroup;
use tenfour_metadata_client::api::cluster::Heartbeat;
use tenfour_metadata_client::api::{ClusterCommand, ClusterQuery, ClusterResponse};
use tenfour_placement::{ClusterMap, NodeState, next_moves};
use tenfour_types::limits::{DATA_SHARDS, NODE_HEARTBEAT_MS, TOTAL_SHARDS};
use tenfour_types::metrics::{DiskMetrics, HistogramSnapshot};
use tenfour_types::shard_service::DiskStatus;
use tenfour_types::{ClusterId, DiskId, Epoch, Level, NodeId, PlacementGroupId, ShardIndex};

const METADATA_GROUP_COUNT: u16 = 2;
/// Times below this are treated as noise.
const NOISE_FLOOR_MS: f64 = 0.01;
/// Number of timed repetitions of a command.
const COMMAND_REPEATS: usize = 9;
/// Number of timed failure detector passes.
const DETECTOR_REPEATS: usize = 21;
/// Number of nodes that stop sending heartbeats (silent nodes). It equals the number of failures
/// that a placement group tolerates.
///
/// Before the leader rebuilds the silent nodes' data elsewhere, it checks that every placement
/// group would keep enough shards without them. With this many silent nodes, all placement groups
/// pass, so the check cannot stop early.
const SILENT_NODE_COUNT: u32 = (TOTAL_SHARDS - DATA_SHARDS) as u32;
/// Simulated time since the leader was elected, at three points of the benchmark:
///
/// 1. All nodes have sent a heartbeat.
/// 2. The silent nodes are due to be marked down, which means unreachable.
/// 3. The silent nodes are due to be marked out, which starts rebuilding their data elsewhere.
const UPTIME_ALL_REPORTED: Duration = Duration::from_secs(1);
const UPTIME_MARKED_DOWN: Duration = Duration::from_secs(60);
const UPTIME_MARKED_OUT: Duration = Duration::from_secs(1200);

/// Measures a cluster with `disk_count` disks.
pub(super) fn measure_cluster_costs(
    run_control: &RunControl<'_>,
    dir: &Path,
    disk_count: u32,
) -> Result<Vec<Measurement>> {
    let mut cluster_group = ClusterGroup::open(dir)?;
    let cluster_id = ClusterId([7; 16]);
    cluster_group.apply_commands(&[
        ClusterCommand::RaiseLevel {
            level: Level::NEWEST,
        },
        ClusterCommand::Bootstrap {
            cluster: cluster_id,
            metadata_group_count: METADATA_GROUP_COUNT,
            root_user: None,
        },
    ])?;
    cluster_group.apply_commands(
        &(0..disk_count)
            .map(register_node_command)
            .collect::<Vec<_>>(),
    )?;
    run_control.check_interrupted()?;
    let build_time =
        cluster_group.apply_commands(&[ClusterCommand::BuildPlacementGroups { count: None }])?;
    let mut measurements = vec![time_measurement(
        "creating the placement groups",
        build_time,
    )];

    let (map, map_bytes) = fetch_newer_map(&cluster_group, Epoch(0))?;
    measurements.push(Measurement::new(
        "cluster map size: kB",
        GrowthLimit::Counted,
        map_bytes as f64 / 1e3,
    ));
    let restart_time = median_time(COMMAND_REPEATS, || {
        Ok(cluster_group.apply_commands(&[register_node_command(0)])?)
    })?;
    measurements.push(time_measurement("node restart", restart_time));

    measurements.extend(measure_heartbeats(&cluster_group, disk_count)?);
    run_control.check_interrupted()?;
    measurements.extend(measure_disk_loss(&mut cluster_group, &map, disk_count)?);
    run_control.check_interrupted()?;
    measurements.push(measure_node_addition(&mut cluster_group, disk_count)?);
    run_control.check_interrupted()?;
    measurements.push(measure_silent_nodes(&mut cluster_group, disk_count)?);
    Ok(measurements)
}

fn time_measurement(label: &str, elapsed: Duration) -> Measurement {
    Measurement::new(
        format!("{label}: ms"),
        GrowthLimit::Proportional,
        elapsed.as_secs_f64() * 1e3,
    )
    .with_noise_floor(NOISE_FLOOR_MS)
}

/// Runs `timed_operation` repeatedly, and returns the median of the durations that it reports.
fn median_time(
    repeat_count: usize,
    mut timed_operation: impl FnMut() -> Result<Duration>,
) -> Result<Duration> {
    let mut times = (0..repeat_count)
        .map(|_| timed_operation())
        .collect::<Result<Vec<_>>>()?;
    Ok(median(&mut times))
}

fn register_node_command(node_id: u32) -> ClusterCommand {
    let [_, high_byte, middle_byte, low_byte] = node_id.to_be_bytes();
    ClusterCommand::RegisterNode {
        node: NodeId(node_id),
        endpoints: vec![format!("tcp:127.{high_byte}.{middle_byte}.{low_byte}:9201")],
        rack: format!("rack-{}", node_id / 12),
        disks: vec![(DiskId(node_id), 18_627)],
    }
}

/// Queries the cluster map as a node or gateway would whose own map is at `known_epoch`. Returns
/// the newer map, and the size of the response in bytes.
fn fetch_newer_map(
    cluster_group: &ClusterGroup,
    known_epoch: Epoch,
) -> Result<(Arc<ClusterMap>, u64)> {
    let reply = cluster_group.query(ClusterQuery::Map { known_epoch })?;
    let ClusterResponse::Map(map) = reply.response else {
        bail!("unexpected response type from the metadata service to a cluster map query")
    };
    Ok((
        map.context("the metadata service returned no newer cluster map")?,
        reply.response_bytes,
    ))
}

fn send_heartbeat_and_get_size(
    cluster_group: &ClusterGroup,
    node_id: u32,
    leader_uptime: Duration,
) -> Result<u64> {
    let disk = DiskId(node_id);
    let used_bytes = 12 << 40;
    let capacity_bytes = 18 << 40;
    let status = DiskStatus {
        disk,
        healthy: true,
        shards: 12 << 20,
        used_bytes,
        capacity_bytes,
        flushes: 1 << 20,
    };
    // Histogram values typical of a disk that has run for weeks.
    let histogram = || HistogramSnapshot {
        counts: HistogramSnapshot::default().counts.map(|_| 1 << 20),
        nanos: 1 << 50,
    };
    let metrics = DiskMetrics {
        disk,
        writes: histogram(),
        flushes: histogram(),
        reads: histogram(),
        ..DiskMetrics::default()
    };
    let heartbeat = Heartbeat {
        node: NodeId(node_id),
        epoch: Epoch(1 << 20),
        disks: vec![status],
        clock_ms: 1_800_000_000_000,
        disk_metrics: vec![metrics],
        ..Heartbeat::default()
    };
    Ok(cluster_group.record_heartbeat(heartbeat, leader_uptime)?)
}

/// Measures heartbeats and their processing by the leader in a healthy cluster.
fn measure_heartbeats(cluster_group: &ClusterGroup, disk_count: u32) -> Result<Vec<Measurement>> {
    let total_heartbeat_bytes = (0..disk_count)
        .map(|node_id| send_heartbeat_and_get_size(cluster_group, node_id, UPTIME_ALL_REPORTED))
        .sum::<Result<u64>>()? as f64;
    let detector_time = median_time(DETECTOR_REPEATS, || {
        let (commands, elapsed) = cluster_group.run_failure_detector(UPTIME_ALL_REPORTED)?;
        ensure!(
            commands.is_empty(),
            "the failure detector tried to change the state of nodes that had sent heartbeats: {commands:?}"
        );
        Ok(elapsed)
    })?;
    let status_reply = cluster_group.query(ClusterQuery::Status)?;
    let bytes_per_second = total_heartbeat_bytes * 1000.0 / NODE_HEARTBEAT_MS as f64;
    Ok(vec![
        Measurement::new(
            "heartbeat size: bytes",
            GrowthLimit::Fixed,
            total_heartbeat_bytes / f64::from(disk_count),
        ),
        Measurement::new(
            "all heartbeats: kB/s",
            GrowthLimit::Counted,
            bytes_per_second / 1e3,
        ),
        time_measurement("failure detector pass", detector_time),
        Measurement::new(
            "`status` response: kB",
            GrowthLimit::Counted,
            status_reply.response_bytes as f64 / 1e3,
        ),
    ])
}

/// Measures the handling of a disk loss: reassigning the disk's placement group slots, distributing
/// the map changes, and recording the completed repairs.
fn measure_disk_loss(
    cluster_group: &mut ClusterGroup,
    previous_map: &ClusterMap,
    disk_count: u32,
) -> Result<Vec<Measurement>> {
    let reassignment_time =
        cluster_group.apply_commands(&[ClusterCommand::PoisonDisk { disk: DiskId(0) }])?;
    let replica_view_refresh_time = cluster_group.measure_view_refresh()?;
    let changes_reply = cluster_group.query(ClusterQuery::MapSince {
        known_epoch: previous_map.epoch,
    })?;
    ensure!(
        matches!(changes_reply.response, ClusterResponse::MapChanges(_)),
        "the query for map changes did not return incremental changes"
    );
    let (map, _) = fetch_newer_map(cluster_group, previous_map.epoch)?;
    let mut reassigned_slots_by_disk: BTreeMap<DiskId, Vec<(PlacementGroupId, ShardIndex)>> =
        BTreeMap::new();
    for (placement_group_id, placement_group) in (0..).zip(&map.groups) {
        for shard_index in
            ShardIndex::all().filter(|index| !placement_group.slot(*index).sources.is_empty())
        {
            reassigned_slots_by_disk
                .entry(placement_group.slot(shard_index).disk)
                .or_default()
                .push((PlacementGroupId(placement_group_id), shard_index));
        }
    }
    ensure!(
        !reassigned_slots_by_disk.is_empty(),
        "no placement group slots were reassigned from the lost disk"
    );
    let epoch = map.epoch;
    let repair_commands = reassigned_slots_by_disk
        .into_iter()
        .map(|(disk, slots)| ClusterCommand::SlotsRepaired { disk, epoch, slots });
    let mut repair_times = repair_commands
        .map(|command| Ok(cluster_group.apply_commands(&[command])?))
        .collect::<Result<Vec<_>>>()?;
    Ok(vec![
        time_measurement("disk loss: reassigning its slots", reassignment_time),
        time_measurement(
            "disk loss: updating a replica's view",
            replica_view_refresh_time,
        ),
        Measurement::new(
            "disk loss: map changes sent to all nodes, MB",
            GrowthLimit::Counted,
            changes_reply.response_bytes as f64 * f64::from(disk_count) / 1e6,
        ),
        time_measurement(
            "recording one disk's completed repair",
            median(&mut repair_times),
        ),
    ])
}

/// Adds a node, and measures how long the balancer takes to choose the next slots to move to it.
fn measure_node_addition(cluster_group: &mut ClusterGroup, disk_count: u32) -> Result<Measurement> {
    cluster_group.apply_commands(&[
        register_node_command(disk_count),
        ClusterCommand::AdmitNodes {
            nodes: vec![NodeId(disk_count)],
        },
    ])?;
    let (map, _) = fetch_newer_map(cluster_group, Epoch(0))?;
    let start_time = Instant::now();
    let moves = next_moves(&map, map.default_max_concurrent_moves());
    let elapsed = start_time.elapsed();
    ensure!(
        !moves.next.is_empty(),
        "rebalancing assigned no placement group slots to the newly added node"
    );
    Ok(time_measurement(
        "node addition: one balancer step",
        elapsed,
    ))
}

/// Measures the failure detector when silent nodes are due to be marked out. Each pass must then
/// check whether enough shards would remain without those nodes.
fn measure_silent_nodes(cluster_group: &mut ClusterGroup, disk_count: u32) -> Result<Measurement> {
    for node_id in SILENT_NODE_COUNT..=disk_count {
        send_heartbeat_and_get_size(cluster_group, node_id, UPTIME_MARKED_DOWN)?;
    }
    let (commands, _) = cluster_group.run_failure_detector(UPTIME_MARKED_DOWN)?;
    let is_mark_down_command = |command: &&ClusterCommand| {
        matches!(
            command,
            ClusterCommand::SetNodeState {
                state: NodeState::Down,
                ..
            }
        )
    };
    let down_count = commands.iter().filter(is_mark_down_command).count();
    ensure!(
        down_count == SILENT_NODE_COUNT as usize,
        "only {down_count} of {SILENT_NODE_COUNT} nodes that stopped sending heartbeats were \
         marked down"
    );
    cluster_group.apply_commands(&commands)?;
    for node_id in SILENT_NODE_COUNT..=disk_count {
        send_heartbeat_and_get_size(cluster_group, node_id, UPTIME_MARKED_OUT)?;
    }
    let elapsed = median_time(COMMAND_REPEATS, || {
        let (commands, elapsed) = cluster_group.run_failure_detector(UPTIME_MARKED_OUT)?;
        ensure!(
            commands.len() == SILENT_NODE_COUNT as usize,
            "some nodes that stopped sending heartbeats were not marked out; the failure detector \
             proposed {commands:?}"
        );
        Ok(elapsed)
    })?;
    Ok(time_measurement(
        &format!("failure detector pass with {SILENT_NODE_COUNT} silent nodes"),
        elapsed,
    ))
}
