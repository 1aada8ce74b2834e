//! Hosts, the failure domain between nodes and racks: which nodes share one, and whether stripes are
//! spread over hosts.
//!
//! A disk's *spread domain* is its host if hosts are failure domains, and otherwise its node. The
//! shape of stripes and the [spread rule](ClusterMap::has_spread_rule) count spread domains.

use crate::capacity::free_capacity;
use crate::map::{ClusterMap, DiskState};
use crate::shape::{NODES_FOR_SPREAD_RULE, widest_shape};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::shard_service::DiskStatus;
use tenfour_types::{DiskId, NodeId};

/// If spreading over hosts costs capacity, the stored data may take at most this percentage of what
/// is left.
const FILL_PERCENT_MAX: u64 = 80;
/// Two estimates of capacity count as equal if one is at least this percentage of the other.
const EQUAL_CAPACITY_PERCENT: u64 = 99;

impl ClusterMap {
    /// Returns a node's host, which is identified by the lowest id of its nodes.
    pub fn host_of(&self, node_id: NodeId) -> NodeId {
        let first_node = self.hosts.first_nodes.get(&node_id);
        first_node.copied().unwrap_or(node_id)
    }

    pub fn host_of_disk(&self, disk_id: DiskId) -> Option<NodeId> {
        self.node_of(disk_id).map(|node_id| self.host_of(node_id))
    }

    pub fn has_shared_hosts(&self) -> bool {
        !self.hosts.first_nodes.is_empty()
    }

    /// Counts the hosts that have been admitted, including those that are down, out or draining.
    pub fn host_count(&self) -> usize {
        let disks = self
            .disks
            .values()
            .filter(|disk| disk.state != DiskState::Held);
        disks
            .map(|disk| self.host_of(disk.node))
            .collect::<BTreeSet<_>>()
            .len()
    }

    pub fn spread_domain_of_node(&self, node_id: NodeId) -> NodeId {
        if self.hosts.are_failure_domains {
            self.host_of(node_id)
        } else {
            node_id
        }
    }

    pub fn spread_domain_of(&self, disk_id: DiskId) -> Option<NodeId> {
        self.node_of(disk_id)
            .map(|node_id| self.spread_domain_of_node(node_id))
    }

    /// Returns what messages call a spread domain.
    pub fn spread_domain_noun(&self) -> &'static str {
        if self.hosts.are_failure_domains {
            "host"
        } else {
            "node"
        }
    }

    /// Whether there are enough hosts for the spread rule, however many of them are down or out.
    pub fn has_enough_hosts(&self) -> bool {
        let host_of = |node_id| self.host_of(node_id);
        self.count_domains_with_disks(NODES_FOR_SPREAD_RULE, host_of, |_| true)
            == NODES_FOR_SPREAD_RULE
    }

    /// Whether the stored data would fit if it were spread over hosts instead of nodes. That costs
    /// capacity if hosts differ in size, or if they are so few that stripes become narrower.
    pub fn fits_when_spread_over_hosts(&self, disks: &[DiskStatus]) -> bool {
        let object_capacity = |domain_of: &dyn Fn(DiskId) -> Option<NodeId>| {
            let mut bytes_by_domain: BTreeMap<Option<NodeId>, u64> = BTreeMap::new();
            for status in disks {
                if self.accepts_substitute_shards(status.disk) {
                    let bytes = bytes_by_domain.entry(domain_of(status.disk)).or_default();
                    *bytes = bytes.saturating_add(status.capacity_bytes);
                }
            }
            let capacities: Vec<u64> = bytes_by_domain.into_values().collect();
            let shape = widest_shape(capacities.len(), self.target_node_tolerance);
            shape.bytes_excluding_parity(free_capacity(&capacities, shape).bytes_at_full_tolerance)
        };
        let bytes_over_nodes = object_capacity(&|disk_id| self.node_of(disk_id));
        let bytes_over_hosts = object_capacity(&|disk_id| self.host_of_disk(disk_id));
        let used_bytes = disks
            .iter()
            .map(|status| status.used_bytes)
            .fold(0, u64::saturating_add);
        bytes_over_hosts >= bytes_over_nodes / 100 * EQUAL_CAPACITY_PERCENT
            || self.shape().bytes_excluding_parity(used_bytes)
                <= bytes_over_hosts / 100 * FILL_PERCENT_MAX
    }
}
