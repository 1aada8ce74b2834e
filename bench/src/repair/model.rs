//! Estimates the time to rebuild a lost disk in clusters too large to test. The production
//! placement code decides where shards move and which disks are read. The costs per byte are
//! measured, or given as options.
//!
//! When a disk is lost, its slots move to other disks.
//!
//! The model assumes that disks, network links and cores are otherwise idle, and that the slowest
//! resource determines the time.

use anyhow::Result;
use clap::{Args as _, Command, FromArgMatches as _};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_daemon::table;
use tenfour_placement::{
    ClusterMap, Disk, DiskState, Node, NodeState, moves_between, plan, reassign_lost_slots,
    recommended_group_count,
};
use tenfour_report::units::ByteSize;
use tenfour_types::limits::{DATA_SHARDS, TOTAL_SHARDS};
use tenfour_types::{DiskId, Level, NodeId};

/// Number of stripes simulated for each placement group that included the lost disk. Rebuilding one
/// stripe reads only ten of the group's thirteen surviving disks, so it takes many stripes to
/// spread the reads evenly.
const SIMULATED_STRIPES_PER_GROUP: usize = 26;

/// Cluster sizes and hardware for the model.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct ModelArguments {
    /// Do not start a cluster; only estimate the time to rebuild a lost disk, for each cluster size
    /// in --nodes.
    #[arg(long)]
    pub(super) model: bool,
    /// Node counts of the clusters to model.
    #[arg(long, value_name = "N", value_delimiter = ',', default_values_t = [14, 200])]
    nodes: Vec<u32>,
    /// Disks per node.
    #[arg(long, value_name = "N", default_value_t = 12)]
    disks: u32,
    /// Number of placement groups [default: the number that `tenfour admin lay-groups` would
    /// choose].
    #[arg(long, value_name = "N")]
    groups: Option<usize>,
    /// Amount of data on the lost disk.
    #[arg(long, value_name = "SIZE", default_value = "18.2TiB")]
    disk_size: ByteSize,
    /// Read throughput of a disk for scattered shards, in bytes per second.
    #[arg(long, value_name = "SIZE", default_value = "80MiB")]
    disk_reads: ByteSize,
    /// Rate at which a disk stores shards, in bytes per second. Use half the disk's write
    /// throughput, because a node first zeroes the space and then writes the shards.
    #[arg(long = "disk-stores", value_name = "SIZE", default_value = "90MiB")]
    disk_write_rate: ByteSize,
    /// Network bandwidth of a node in each direction, in bytes per second.
    #[arg(long, value_name = "SIZE", default_value = "2.8GiB")]
    link: ByteSize,
    /// Cores per node.
    #[arg(long, value_name = "N", default_value_t = 16)]
    cores: u32,
    /// CPU seconds, summed over all nodes, per GiB rebuilt. The default is a measured value.
    #[arg(long, value_name = "SECONDS", default_value_t = 13.2)]
    pub(super) cpu: f64,
}

/// Bytes that the busiest disk and the busiest network link transfer during a rebuild, as fractions
/// of the data on the lost disk.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
struct PeakLoad {
    disk_read_fraction: f64,
    disk_write_fraction: f64,
    network_fraction: f64,
    /// Number of nodes that hold surviving shards and share the work of reconstructing the lost
    /// ones.
    helper_node_count: usize,
}

/// Hours that the rebuild would take if limited by each resource alone.
#[derive(Clone, Copy, PartialEq, Debug)]
struct RebuildHoursByResource {
    disk_reads: f64,
    disk_writes: f64,
    network: f64,
    cpu: f64,
}

impl RebuildHoursByResource {
    /// The resources work in parallel, so the slowest determines the rebuild time.
    fn bottleneck_hours(&self) -> f64 {
        self.disk_reads
            .max(self.disk_writes)
            .max(self.network)
            .max(self.cpu)
    }
}

fn build_map_without_groups(node_count: u32, disks_per_node: u32) -> ClusterMap {
    let mut map = ClusterMap::default();
    for node_id in 0..node_count {
        let endpoints = Vec::new();
        let rack = "rack".to_owned();
        map.nodes.insert(
            NodeId(node_id),
            Node {
                endpoints,
                rack,
                state: NodeState::Up,
            },
        );
        for disk_index in 0..disks_per_node {
            let disk = Disk {
                node: NodeId(node_id),
                weight: 1,
                state: DiskState::Up,
            };
            map.disks
                .insert(DiskId(node_id * disks_per_node + disk_index), disk);
        }
    }
    map
}

/// Simulates the loss of the first disk in a cluster of this size.
fn simulate_disk_loss(
    node_count: u32,
    disks_per_node: u32,
    group_count: Option<usize>,
) -> PeakLoad {
    let mut map = build_map_without_groups(node_count, disks_per_node);
    map.groups = plan(
        &map,
        group_count.unwrap_or_else(|| recommended_group_count(map.disks.len(), Level::NEWEST)),
    );
    let lost_disk_id = DiskId(0);
    if let Some(disk) = map.disks.get_mut(&lost_disk_id) {
        disk.state = DiskState::Poisoned;
    }
    let slot_moves = moves_between(&map.groups, &reassign_lost_slots(&map.groups, &map));
    let mut read_fraction_by_disk = BTreeMap::<DiskId, f64>::new();
    let mut write_fraction_by_disk = BTreeMap::<DiskId, f64>::new();
    let mut inbound_fraction_by_node = BTreeMap::<NodeId, f64>::new();
    let mut outbound_fraction_by_node = BTreeMap::<NodeId, f64>::new();
    let mut helper_node_ids = BTreeSet::new();
    let data_fraction_per_slot = 1.0 / slot_moves.len().max(1) as f64;
    let surviving_disk_ids = |group_id| {
        let slots = map
            .placement_group(group_id)
            .into_iter()
            .flat_map(|placement_group| &placement_group.slots);
        slots
            .map(|slot| slot.disk)
            .filter(|disk_id| *disk_id != lost_disk_id)
            .collect::<Vec<_>>()
    };
    for slot_move in &slot_moves {
        *write_fraction_by_disk.entry(slot_move.to_disk).or_default() += data_fraction_per_slot;
        if let Some(destination_node_id) = map.node_of(slot_move.to_disk) {
            *inbound_fraction_by_node
                .entry(destination_node_id)
                .or_default() += data_fraction_per_slot;
        }
        // Each node with a surviving shard (a helper) reconstructs an equal share of the lost
        // shards. For each shard that it reconstructs, a helper reads one input shard locally and
        // receives nine from other helpers. It sends the result to the destination node, and on
        // average also supplies nine input shards to other helpers. So it receives nine shards and
        // sends ten.
        let source_disk_ids = surviving_disk_ids(slot_move.group_id);
        let data_fraction_per_helper = data_fraction_per_slot / source_disk_ids.len().max(1) as f64;
        for node_id in source_disk_ids
            .iter()
            .filter_map(|disk_id| map.node_of(*disk_id))
        {
            *inbound_fraction_by_node.entry(node_id).or_default() +=
                data_fraction_per_helper * (DATA_SHARDS - 1) as f64;
            *outbound_fraction_by_node.entry(node_id).or_default() +=
                data_fraction_per_helper * DATA_SHARDS as f64;
            helper_node_ids.insert(node_id);
        }
    }
    for slot_move in slot_moves
        .iter()
        .cycle()
        .take(slot_moves.len() * SIMULATED_STRIPES_PER_GROUP)
    {
        let mut source_disk_ids = surviving_disk_ids(slot_move.group_id);
        // Repair prefers the fastest source disks, which are modelled here as the least loaded
        // ones.
        let read_fraction = |disk_id: &DiskId| {
            read_fraction_by_disk
                .get(disk_id)
                .copied()
                .unwrap_or_default()
        };
        source_disk_ids.sort_by(|left_disk, right_disk| {
            read_fraction(left_disk).total_cmp(&read_fraction(right_disk))
        });
        for source_disk_id in source_disk_ids.into_iter().take(DATA_SHARDS) {
            *read_fraction_by_disk.entry(source_disk_id).or_default() +=
                data_fraction_per_slot / SIMULATED_STRIPES_PER_GROUP as f64;
        }
    }
    let max_fraction = |fractions: Vec<f64>| fractions.into_iter().fold(0.0, f64::max);
    PeakLoad {
        disk_read_fraction: max_fraction(read_fraction_by_disk.into_values().collect()),
        disk_write_fraction: max_fraction(write_fraction_by_disk.into_values().collect()),
        network_fraction: max_fraction(
            inbound_fraction_by_node
                .into_values()
                .chain(outbound_fraction_by_node.into_values())
                .collect(),
        ),
        helper_node_count: helper_node_ids.len(),
    }
}

impl ModelArguments {
    pub(crate) fn with_defaults() -> Result<Self> {
        let command = Self::augment_args(Command::new("model").no_binary_name(true));
        Ok(Self::from_arg_matches(
            &command.try_get_matches_from::<_, &str>([])?,
        )?)
    }

    /// Returns the hours to rebuild a lost disk in a cluster of `node_count` nodes.
    pub(crate) fn rebuild_hours(&self, node_count: u32) -> f64 {
        self.hours_by_resource(node_count).bottleneck_hours()
    }

    fn hours_by_resource(&self, node_count: u32) -> RebuildHoursByResource {
        let peak_load = simulate_disk_loss(node_count, self.disks, self.groups);
        let lost_bytes = self.disk_size.0 as f64;
        let hours_for = |data_fraction: f64, bytes_per_second: ByteSize| {
            data_fraction * lost_bytes / bytes_per_second.0.max(1) as f64 / 3600.0
        };
        let helper_core_count = peak_load.helper_node_count as f64 * f64::from(self.cores.max(1));
        RebuildHoursByResource {
            disk_reads: hours_for(peak_load.disk_read_fraction, self.disk_reads),
            disk_writes: hours_for(peak_load.disk_write_fraction, self.disk_write_rate),
            network: hours_for(peak_load.network_fraction, self.link),
            cpu: lost_bytes / f64::from(1 << 30) * self.cpu / helper_core_count.max(1.0) / 3600.0,
        }
    }

    /// Prints the estimated hours, by resource.
    pub(super) fn print_estimates(&self) {
        let format_row = |&node_count: &u32| {
            let hours = self.hours_by_resource(node_count);
            let hour_columns = [
                hours.disk_reads,
                hours.disk_writes,
                hours.network,
                hours.cpu,
                hours.bottleneck_hours(),
            ];
            let counts = [node_count, self.disks].map(|count| count.to_string());
            counts
                .into_iter()
                .chain(hour_columns.map(|hours| format!("{hours:.2}")))
                .collect::<Vec<_>>()
        };
        let rows: Vec<_> = self
            .nodes
            .iter()
            .filter(|node_count| **node_count >= TOTAL_SHARDS as u32)
            .map(format_row)
            .collect();
        println!(
            "estimated hours to rebuild a lost disk of {}:",
            self.disk_size
        );
        table::print(
            &[
                "nodes",
                "disks per node",
                "disk reads",
                "disk writes",
                "network",
                "CPU",
                "rebuild time",
            ],
            &rows,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        size: ModelArguments,
    }

    fn parse_model_arguments(arguments: &[&str]) -> ModelArguments {
        TestCli::parse_from(std::iter::once(&"model").chain(arguments)).size
    }

    #[test]
    fn fourteen_node_rebuild_takes_under_12_hours() {
        let peak_load = simulate_disk_loss(14, 12, None);
        // With 14 nodes, the lost shards can move only to the eleven other disks of the same node.
        // The thirteen other nodes reconstruct them.
        assert!(
            (1.0 / 11.0..1.2 / 11.0).contains(&peak_load.disk_write_fraction),
            "{peak_load:?}"
        );
        assert!(
            (10.0 / 156.0..11.0 / 156.0).contains(&peak_load.disk_read_fraction),
            "{peak_load:?}"
        );
        assert!(
            (0.99..1.01).contains(&peak_load.network_fraction) && peak_load.helper_node_count == 13,
            "{peak_load:?}"
        );
        let hours = parse_model_arguments(&[]).hours_by_resource(14);
        assert!(
            hours.bottleneck_hours() < 12.0 && hours.bottleneck_hours() == hours.disk_writes,
            "{hours:?}"
        );
        assert!(
            parse_model_arguments(&["--link", "1.1GiB"])
                .hours_by_resource(14)
                .bottleneck_hours()
                < 12.0,
            "the rebuild should also take under 12 hours with 10 Gbit/s links"
        );
    }

    #[test]
    fn rebuild_is_faster_with_more_nodes() {
        let [small_cluster_hours, large_cluster_hours] = [14, 56].map(|node_count| {
            parse_model_arguments(&["--disks", "4"])
                .hours_by_resource(node_count)
                .bottleneck_hours()
        });
        assert!(
            large_cluster_hours < small_cluster_hours / 3.0,
            "{small_cluster_hours} and {large_cluster_hours}"
        );
    }

    #[test]
    fn large_clusters_rebuild_a_disk_within_an_hour() {
        for node_count in [2400, 6000] {
            let hours = parse_model_arguments(&["--disks", "1"]).hours_by_resource(node_count);
            assert!(
                hours.bottleneck_hours() < 1.0,
                "{node_count} nodes: {hours:?}"
            );
        }
    }
}
