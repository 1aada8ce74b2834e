//! The NUMA nodes that this process may run on, and their distances to devices. The topology is
//! read from `/sys/devices/system/node`. Tests can substitute another root directory for `/`.
//!
//! If the process can run on only one NUMA node, as on most machines, `current_node` and
//! `cpus_of_node` return `None` without any system call.

use rustix::process::getpid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_getcpu};
use std::fs::read_to_string;
use std::path::Path;
use std::sync::OnceLock;

/// The distance that the kernel reports from a NUMA node to itself.
const LOCAL_DISTANCE: u32 = 10;
/// Exclusive upper bound for CPU and NUMA node ids. Larger ids are treated as invalid.
const CPU_OR_NODE_ID_MAX: usize = 1 << 16;

#[derive(Debug)]
pub(crate) struct NumaTopology {
    nodes: Vec<NumaNode>,
}

#[derive(Debug)]
struct NumaNode {
    id: usize,
    /// The node's CPUs that the process may use.
    allowed_cpus: Vec<usize>,
    /// Pairs of (node id, distance from this node), one for each online NUMA node.
    distances_by_node: Vec<(usize, u32)>,
}

impl NumaTopology {
    /// Returns the topology for this process's CPU affinity, computed once.
    pub(crate) fn for_process() -> &'static Self {
        static TOPOLOGY: OnceLock<NumaTopology> = OnceLock::new();
        TOPOLOGY.get_or_init(|| {
            // Use the main thread's affinity, since other threads may be pinned. The call fails on
            // machines with more CPUs than a `CpuSet` holds. In that case, assume that all CPUs are
            // allowed.
            let allowed_cpus = sched_getaffinity(Some(getpid())).ok();
            Self::read(Path::new("/"), |cpu| {
                allowed_cpus
                    .as_ref()
                    .is_none_or(|allowed_cpus| cpu < CpuSet::MAX_CPU && allowed_cpus.is_set(cpu))
            })
        })
    }

    /// Reads the topology under `root_dir`, restricted to the CPUs that `is_cpu_allowed` accepts.
    pub(crate) fn read(root_dir: &Path, is_cpu_allowed: impl Fn(usize) -> bool) -> Self {
        let nodes_dir = root_dir.join("sys/devices/system/node");
        let read_file = |name: &str| read_to_string(nodes_dir.join(name)).unwrap_or_default();
        let online_node_ids = parse_id_list(&read_file("online"));
        let read_node = |node_id: usize| {
            let mut allowed_cpus = parse_id_list(&read_file(&format!("node{node_id}/cpulist")));
            allowed_cpus.retain(|cpu| is_cpu_allowed(*cpu));
            let distance_text = read_file(&format!("node{node_id}/distance"));
            let distance_values = distance_text
                .split_whitespace()
                .filter_map(|distance| distance.parse().ok());
            let distances_by_node = online_node_ids
                .iter()
                .copied()
                .zip(distance_values)
                .collect();
            (!allowed_cpus.is_empty()).then_some(NumaNode {
                id: node_id,
                allowed_cpus,
                distances_by_node,
            })
        };
        Self {
            nodes: online_node_ids
                .iter()
                .copied()
                .filter_map(read_node)
                .collect(),
        }
    }

    /// Returns the shortest NUMA distance from any of the process's CPUs to the NUMA node of an
    /// RDMA device. Returns `LOCAL_DISTANCE` if that node is unknown.
    pub(crate) fn distance_to(&self, device_node_id: Option<usize>) -> u32 {
        let distance_from = |node: &NumaNode| {
            node.distances_by_node
                .iter()
                .find(|(other_node_id, _)| Some(*other_node_id) == device_node_id)
                .map(|(_, distance)| *distance)
        };
        self.nodes
            .iter()
            .filter_map(distance_from)
            .min()
            .unwrap_or(LOCAL_DISTANCE)
    }

    /// Returns the NUMA node that the calling thread is running on, or `None` if the process can
    /// run on only one node.
    pub(crate) fn current_node(&self) -> Option<usize> {
        if self.nodes.len() < 2 {
            return None;
        }
        let current_cpu = sched_getcpu();
        self.nodes
            .iter()
            .find(|node| node.allowed_cpus.contains(&current_cpu))
            .map(|node| node.id)
    }

    /// Returns the CPUs of a NUMA node that the process may use, or `None` if the process can run
    /// on only one node.
    pub(crate) fn cpus_of_node(&self, node_id: usize) -> Option<&[usize]> {
        let matching_node = self.nodes.iter().find(|node| node.id == node_id);
        matching_node
            .filter(|_| self.nodes.len() > 1)
            .map(|node| &*node.allowed_cpus)
    }
}

/// Parses a kernel list of CPU or node ids, such as `0-3,8`.
fn parse_id_list(list_text: &str) -> Vec<usize> {
    let parse_range = |range_text: &str| {
        let (first, last) = range_text
            .split_once('-')
            .unwrap_or((range_text, range_text));
        let first = first.parse::<usize>().ok()?;
        let last = last.parse::<usize>().ok()?;
        (last < CPU_OR_NODE_ID_MAX).then_some(first..=last)
    };
    list_text
        .trim()
        .split(',')
        .filter_map(parse_range)
        .flatten()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::port::{TWO_NIC_SYSFS, mock_sysfs};

    #[test]
    fn distance_is_that_of_nearest_cpu() {
        let root_dir = mock_sysfs(TWO_NIC_SYSFS);
        let topology_for_cpus = |cpus: &'static [usize]| {
            NumaTopology::read(root_dir.path(), move |cpu| cpus.contains(&cpu))
        };
        let two_node_topology = topology_for_cpus(&[0, 1, 2, 3]);
        assert_eq!(
            [Some(0), Some(1), None].map(|device_node| two_node_topology.distance_to(device_node)),
            [10, 10, 10]
        );
        let node_1_topology = topology_for_cpus(&[3]);
        assert_eq!(
            [Some(0), Some(1)].map(|device_node| node_1_topology.distance_to(device_node)),
            [21, 10]
        );
        assert_eq!(
            node_1_topology.current_node(),
            None,
            "a process on a single NUMA node must have no preferred node"
        );
    }

    #[test]
    fn parses_kernel_cpu_lists() {
        assert_eq!(parse_id_list("0-2,8,10-11\n"), [0, 1, 2, 8, 10, 11]);
        assert_eq!(parse_id_list("\n"), [0; 0]);
        assert_eq!(parse_id_list("0-99999999999"), [0; 0]);
    }
}
