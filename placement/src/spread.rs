//! Measures how widely a placement group (a row) is spread, by counting its shards per disk, node,
//! host and rack. Here a *host* is a spread domain: a single node, unless hosts are failure domains.
//!
//! The spread is most even when the sum of the squared shard counts is smallest. There is one such
//! sum each for hosts, nodes, racks and disks, and they are compared in that order.
//!
//! Only single slot moves need to be checked: if none improves a row, the row is optimal. This
//! holds because the failure domains nest, which makes the sums M-natural-convex (Murota, *Discrete
//! Convex Analysis*, 2003). If the nodes of a host name different racks, one of those counts for all.

use crate::map::{ClusterMap, DiskState, NodeState};
use std::collections::BTreeMap;
use tenfour_types::DiskId;

/// The disks that may hold placement group slots, and their nodes, hosts and racks. Each of these
/// is numbered consecutively from 0. A disk is *open* if it may get new slots.
pub(crate) struct FailureDomains {
    pub(crate) disks: Vec<IndexedDisk>,
    nodes: Vec<IndexedNode>,
    hosts: Vec<IndexedHost>,
    /// Per rack, the number of hosts with open disks.
    open_hosts_per_rack: Vec<u32>,
}

struct IndexedHost {
    rack_index: usize,
    has_open_disk: bool,
}

struct IndexedNode {
    host_index: usize,
    rack_index: usize,
    open_disk_indexes: Vec<usize>,
}

/// A disk, with the indexes of its node, host and rack.
#[derive(Clone, Copy)]
pub(crate) struct IndexedDisk {
    pub(crate) id: DiskId,
    pub(crate) weight: u64,
    /// Whether the disk may get new slots.
    pub(crate) accepts_new_slots: bool,
    node_index: usize,
    host_index: usize,
    rack_index: usize,
}

impl FailureDomains {
    /// Returns the failure domains of the disks that may get new slots. Excludes nodes that are
    /// marked out (removed from the cluster). Includes nodes that are down, since they are expected
    /// to return.
    pub(crate) fn for_eligible_disks(map: &ClusterMap) -> Self {
        Self::new(map, |id| {
            map.disks.get(&id).is_some_and(|disk| {
                disk.state == DiskState::Up
                    && map
                        .nodes
                        .get(&disk.node)
                        .is_some_and(|node| node.state != NodeState::Out)
            })
        })
    }

    /// Like `for_eligible_disks`, but also includes `Draining` and `Held` disks. Their existing
    /// slots are counted, but they get no new ones.
    pub(crate) fn for_in_service_disks(map: &ClusterMap) -> Self {
        Self::new(map, |id| {
            map.disks.get(&id).is_some_and(|disk| {
                disk.state.is_in_service()
                    && map
                        .nodes
                        .get(&disk.node)
                        .is_some_and(|node| node.state != NodeState::Out)
            })
        })
    }

    /// Builds the failure domains of the disks that `include_disk` selects, in disk id order.
    pub(crate) fn new(map: &ClusterMap, include_disk: impl Fn(DiskId) -> bool) -> Self {
        let mut node_index_by_id = BTreeMap::new();
        let mut host_index_by_id = BTreeMap::new();
        let mut rack_index_by_name = BTreeMap::new();
        let mut disks = Vec::new();
        let mut nodes = Vec::new();
        let mut hosts = Vec::new();
        for (&id, disk) in &map.disks {
            let Some(node) = map.nodes.get(&disk.node).filter(|_| include_disk(id)) else {
                continue;
            };
            let host_id = map.spread_domain_of_node(disk.node);
            let host_index = *host_index_by_id.entry(host_id).or_insert_with(|| {
                let next_rack_index = rack_index_by_name.len();
                let rack_index = *rack_index_by_name
                    .entry(node.rack.as_str())
                    .or_insert(next_rack_index);
                hosts.push(IndexedHost {
                    rack_index,
                    has_open_disk: false,
                });
                hosts.len() - 1
            });
            let rack_index = hosts[host_index].rack_index;
            let node_index = *node_index_by_id.entry(disk.node).or_insert_with(|| {
                nodes.push(IndexedNode {
                    host_index,
                    rack_index,
                    open_disk_indexes: Vec::new(),
                });
                nodes.len() - 1
            });
            let weight = u64::from(disk.weight.max(1));
            let accepts_new_slots = disk.state == DiskState::Up;
            if accepts_new_slots {
                nodes[node_index].open_disk_indexes.push(disks.len());
                hosts[host_index].has_open_disk = true;
            }
            disks.push(IndexedDisk {
                id,
                weight,
                accepts_new_slots,
                node_index,
                host_index,
                rack_index,
            });
        }
        let mut open_hosts_per_rack = vec![0; rack_index_by_name.len()];
        for host in hosts.iter().filter(|host| host.has_open_disk) {
            open_hosts_per_rack[host.rack_index] += 1;
        }
        Self {
            disks,
            nodes,
            hosts,
            open_hosts_per_rack,
        }
    }

    /// Returns each rack's index and the indexes of its disks, in ascending order.
    pub(crate) fn disks_by_rack(&self) -> Vec<(usize, Vec<usize>)> {
        let mut racks: Vec<_> = (0..self.open_hosts_per_rack.len())
            .map(|rack_index| (rack_index, Vec::new()))
            .collect();
        for (disk_index, disk) in self.disks.iter().enumerate() {
            racks[disk.rack_index].1.push(disk_index);
        }
        racks
    }

    /// Returns a disk's index in `disks`, or `None` if the disk is not included.
    pub(crate) fn disk_index_of(&self, id: DiskId) -> Option<usize> {
        self.disks.binary_search_by_key(&id, |disk| disk.id).ok()
    }
}

/// The number of shards that one placement group has on each disk, node, host and rack.
pub(crate) struct ShardCounts<'a> {
    domains: &'a FailureDomains,
    per_disk: Vec<u16>,
    per_node: Vec<u16>,
    per_host: Vec<u16>,
    per_rack: Vec<u16>,
    /// Per rack, the number of hosts that have open disks and no shard of the row.
    unused_hosts_per_rack: Vec<u32>,
}

/// The cost of adding a shard to a disk. The numbers count the placement group's shards that are
/// already on the disk's host, on its node, in its rack, and on the disk itself. A lower cost gives a
/// more even spread.
pub(crate) type Crowding = (u16, u16, u16, u16);

impl<'a> ShardCounts<'a> {
    pub(crate) fn new(domains: &'a FailureDomains) -> Self {
        let zeros = |count| vec![0; count];
        Self {
            domains,
            per_disk: zeros(domains.disks.len()),
            per_node: zeros(domains.nodes.len()),
            per_host: zeros(domains.hosts.len()),
            per_rack: zeros(domains.open_hosts_per_rack.len()),
            unused_hosts_per_rack: domains.open_hosts_per_rack.clone(),
        }
    }

    pub(crate) fn add_shard(&mut self, disk_index: usize) {
        let disk = &self.domains.disks[disk_index];
        if self.is_open_and_unused(disk.host_index) {
            self.unused_hosts_per_rack[disk.rack_index] -= 1;
        }
        self.per_disk[disk_index] += 1;
        self.per_node[disk.node_index] += 1;
        self.per_host[disk.host_index] += 1;
        self.per_rack[disk.rack_index] += 1;
    }

    pub(crate) fn remove_shard(&mut self, disk_index: usize) {
        let disk = &self.domains.disks[disk_index];
        self.per_disk[disk_index] -= 1;
        self.per_node[disk.node_index] -= 1;
        self.per_host[disk.host_index] -= 1;
        self.per_rack[disk.rack_index] -= 1;
        if self.is_open_and_unused(disk.host_index) {
            self.unused_hosts_per_rack[disk.rack_index] += 1;
        }
    }

    fn is_open_and_unused(&self, host_index: usize) -> bool {
        self.per_host[host_index] == 0 && self.domains.hosts[host_index].has_open_disk
    }

    pub(crate) fn crowding(&self, disk_index: usize) -> Crowding {
        let disk = &self.domains.disks[disk_index];
        (
            self.per_host[disk.host_index],
            self.per_node[disk.node_index],
            self.per_rack[disk.rack_index],
            self.per_disk[disk_index],
        )
    }

    /// Returns the number of the row's shards in a rack.
    pub(crate) fn shards_in_rack(&self, rack_index: usize) -> u16 {
        self.per_rack[rack_index]
    }

    /// Returns the lowest crowding of any open disk, or `None` if no disk is open.
    pub(crate) fn min_crowding(&self) -> Option<Crowding> {
        self.min_crowding_on_unused_hosts()
            .or_else(|| self.least_crowded().map(|(crowding, _)| crowding))
    }

    /// Like `min_crowding`, but considers only hosts that hold no shard of the row. Returns `None`
    /// if every host with an open disk already holds a shard.
    ///
    /// For speed, this scans racks instead of hosts. It stops at the first rack without shards,
    /// which usually comes early because a row uses few racks.
    pub(crate) fn min_crowding_on_unused_hosts(&self) -> Option<Crowding> {
        let mut min_rack_shards = None;
        for (&rack_shards, _) in self
            .per_rack
            .iter()
            .zip(&self.unused_hosts_per_rack)
            .filter(|(_, unused_host_count)| **unused_host_count > 0)
        {
            if rack_shards == 0 {
                return Some((0, 0, 0, 0));
            }
            min_rack_shards =
                Some(min_rack_shards.map_or(rack_shards, |lowest: u16| lowest.min(rack_shards)));
        }
        min_rack_shards.map(|rack_shards| (0, 0, rack_shards, 0))
    }

    /// Returns the lowest crowding and the open disks that have it, or `None` if no disk is open.
    ///
    /// For speed, finds the least crowded nodes first, and then compares only their disks. This is
    /// valid because all disks of a node have the same host, node and rack counts. It saves time
    /// because a map has about ten times as many disks as nodes.
    pub(crate) fn least_crowded(&self) -> Option<(Crowding, impl Iterator<Item = usize> + Clone)> {
        let open_nodes = self
            .domains
            .nodes
            .iter()
            .zip(&self.per_node)
            .filter(|(node, _)| !node.open_disk_indexes.is_empty());
        let counts_and_disks_per_node = open_nodes.map(|(node, &node_shards)| {
            let counts = (
                self.per_host[node.host_index],
                node_shards,
                self.per_rack[node.rack_index],
            );
            (counts, &node.open_disk_indexes)
        });
        let min_counts = counts_and_disks_per_node
            .clone()
            .map(|(counts, _)| counts)
            .min()?;
        let (host_shards, node_shards, rack_shards) = min_counts;
        let open_disks = counts_and_disks_per_node
            .filter(move |(counts, _)| *counts == min_counts)
            .flat_map(|(_, disk_indexes)| disk_indexes);
        let min_disk_shards = open_disks
            .clone()
            .map(|&disk_index| self.per_disk[disk_index])
            .min()?;
        let least_crowded_disks = open_disks
            .copied()
            .filter(move |&disk_index| self.per_disk[disk_index] == min_disk_shards);
        Some((
            (host_shards, node_shards, rack_shards, min_disk_shards),
            least_crowded_disks,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hash_numbers;
    use crate::map::{Disk, Node};
    use std::collections::BTreeSet;
    use tenfour_types::NodeId;

    #[test]
    fn min_crowding_matches_scan_of_all_disks() {
        for (node_count, rack_count) in
            [(1, 1), (5, 2), (14, 1), (16, 3), (40, 1), (40, 7), (40, 40)]
        {
            let mut map = ClusterMap::default();
            for disk_id in 0..3 * node_count {
                let node = NodeId(disk_id % node_count);
                let rack = format!("r{}", disk_id % node_count % rack_count);
                map.nodes.insert(
                    node,
                    Node {
                        endpoints: Vec::new(),
                        rack,
                        state: NodeState::Up,
                    },
                );
                let disk_state = if node.0 % 5 == 4 {
                    DiskState::Draining
                } else {
                    DiskState::Up
                };
                map.disks.insert(
                    DiskId(disk_id),
                    Disk {
                        node,
                        weight: 1,
                        state: disk_state,
                    },
                );
            }
            // Every third node shares the host of the node before it.
            let sharing_nodes = (2..node_count).step_by(3);
            map.hosts.first_nodes = sharing_nodes
                .map(|id| (NodeId(id), NodeId(id - 1)))
                .collect();
            map.hosts.are_failure_domains = node_count != 14;
            let domains = FailureDomains::for_in_service_disks(&map);
            for seed in 0..50 {
                let mut shard_counts = ShardCounts::new(&domains);
                let mut shard_disk_indexes = Vec::new();
                for step in 0..28 {
                    let random_value = hash_numbers(&[seed, step]) as usize;
                    if step % 3 == 2 {
                        shard_counts.remove_shard(
                            shard_disk_indexes.swap_remove(random_value % shard_disk_indexes.len()),
                        );
                    } else {
                        shard_disk_indexes.push(random_value % domains.disks.len());
                        shard_counts.add_shard(random_value % domains.disks.len());
                    }
                    let (min_crowding, least_crowded_disks) = shard_counts.least_crowded().unwrap();
                    assert_eq!(
                        shard_counts.min_crowding(),
                        Some(min_crowding),
                        "{node_count} nodes in {rack_count} racks"
                    );
                    assert_eq!(
                        shard_counts.min_crowding_on_unused_hosts(),
                        Some(min_crowding).filter(|crowding| crowding.0 == 0)
                    );
                    let is_least_crowded = |disk_index: &usize| {
                        domains.disks[*disk_index].accepts_new_slots
                            && shard_counts.crowding(*disk_index) == min_crowding
                    };
                    let expected: BTreeSet<usize> =
                        (0..domains.disks.len()).filter(is_least_crowded).collect();
                    assert_eq!(
                        least_crowded_disks.collect::<BTreeSet<_>>(),
                        expected,
                        "{node_count} nodes in {rack_count} racks"
                    );
                }
            }
        }
    }
}
