//! Measures how widely a row (placement group) is spread, by counting its shards per disk, node and
//! rack.
//!
//! "Most even" means the smallest sum of squares. The three sums are compared in the order nodes,
//! racks, disks. Since the domains nest, a row that no single exchange can widen is optimal (the
//! sums are M-natural-convex over a laminar family: Murota, *Discrete Convex Analysis*, 2003), so
//! checking single exchanges is enough.

use crate::map::{ClusterMap, DiskState, NodeState};
use std::collections::BTreeMap;
use tenfour_types::DiskId;

/// The disks that may hold slots, and their failure domains, as dense indexes. A disk is *open* if
/// it may get new slots.
pub(crate) struct FailureDomains {
    pub(crate) disks: Vec<DomainDisk>,
    nodes: Vec<DomainNode>,
    /// Per rack, the number of nodes with open disks.
    open_nodes_per_rack: Vec<u32>,
}

/// A node's rack and its open disks.
struct DomainNode {
    rack: usize,
    open_disks: Vec<usize>,
}

/// A disk, with the indexes of its node and rack.
#[derive(Clone, Copy)]
pub(crate) struct DomainDisk {
    pub(crate) id: DiskId,
    pub(crate) weight: u64,
    /// Whether the disk may get new slots.
    pub(crate) is_open: bool,
    node: usize,
    rack: usize,
}

impl FailureDomains {
    /// Returns the disks eligible for slots. Excludes nodes that are out, but includes nodes that
    /// are down, since those are expected back.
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

    /// Like `for_eligible_disks`, plus draining and held disks. Their slots count, but they get no
    /// new ones.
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

    /// Returns the disks that `accept` selects, in id order.
    pub(crate) fn new(map: &ClusterMap, accept: impl Fn(DiskId) -> bool) -> Self {
        let mut node_numbers = BTreeMap::new();
        let mut rack_numbers = BTreeMap::new();
        let mut disks = Vec::new();
        let mut nodes = Vec::new();
        for (&id, disk) in &map.disks {
            let Some(node) = map.nodes.get(&disk.node).filter(|_| accept(id)) else {
                continue;
            };
            let next_rack = rack_numbers.len();
            let rack_number = *rack_numbers.entry(node.rack.as_str()).or_insert(next_rack);
            let node_number = *node_numbers.entry(disk.node).or_insert_with(|| {
                nodes.push(DomainNode {
                    rack: rack_number,
                    open_disks: Vec::new(),
                });
                nodes.len() - 1
            });
            let weight = u64::from(disk.weight.max(1));
            let is_open = disk.state == DiskState::Up;
            if is_open {
                nodes[node_number].open_disks.push(disks.len());
            }
            disks.push(DomainDisk {
                id,
                weight,
                is_open,
                node: node_number,
                rack: rack_number,
            });
        }
        let mut open_nodes = vec![0; rack_numbers.len()];
        for node in nodes.iter().filter(|node| !node.open_disks.is_empty()) {
            open_nodes[node.rack] += 1;
        }
        Self {
            disks,
            nodes,
            open_nodes_per_rack: open_nodes,
        }
    }

    /// Returns each rack's index and its disks, in order.
    pub(crate) fn disks_by_rack(&self) -> Vec<(usize, Vec<usize>)> {
        let mut racks: Vec<_> = (0..self.open_nodes_per_rack.len())
            .map(|rack| (rack, Vec::new()))
            .collect();
        for (disk_index, disk) in self.disks.iter().enumerate() {
            racks[disk.rack].1.push(disk_index);
        }
        racks
    }

    fn is_open(&self, node: usize) -> bool {
        !self.nodes[node].open_disks.is_empty()
    }

    /// Returns a disk's dense index, if it is included.
    pub(crate) fn find(&self, id: DiskId) -> Option<usize> {
        self.disks.binary_search_by_key(&id, |disk| disk.id).ok()
    }
}

/// The shards of one row, counted per domain.
pub(crate) struct ShardCounts<'a> {
    domains: &'a FailureDomains,
    per_disk: Vec<u16>,
    per_node: Vec<u16>,
    per_rack: Vec<u16>,
    /// Per rack, the number of nodes that have open disks and no shard of the row.
    unused_nodes_per_rack: Vec<u32>,
}

/// The cost of adding a shard to a disk: the shards already on its node, in its rack and on the
/// disk itself. A lower cost gives a wider row.
pub(crate) type Crowding = (u16, u16, u16);

impl<'a> ShardCounts<'a> {
    pub(crate) fn new(domains: &'a FailureDomains) -> Self {
        let zeros = |count| vec![0; count];
        Self {
            domains,
            per_disk: zeros(domains.disks.len()),
            per_node: zeros(domains.nodes.len()),
            per_rack: zeros(domains.open_nodes_per_rack.len()),
            unused_nodes_per_rack: domains.open_nodes_per_rack.clone(),
        }
    }

    pub(crate) fn add(&mut self, disk: usize) {
        let location = &self.domains.disks[disk];
        if self.per_node[location.node] == 0 && self.domains.is_open(location.node) {
            self.unused_nodes_per_rack[location.rack] -= 1;
        }
        self.per_disk[disk] += 1;
        self.per_node[location.node] += 1;
        self.per_rack[location.rack] += 1;
    }

    pub(crate) fn remove(&mut self, disk: usize) {
        let location = &self.domains.disks[disk];
        self.per_disk[disk] -= 1;
        self.per_node[location.node] -= 1;
        self.per_rack[location.rack] -= 1;
        if self.per_node[location.node] == 0 && self.domains.is_open(location.node) {
            self.unused_nodes_per_rack[location.rack] += 1;
        }
    }

    pub(crate) fn crowding(&self, disk: usize) -> Crowding {
        let location = &self.domains.disks[disk];
        (
            self.per_node[location.node],
            self.per_rack[location.rack],
            self.per_disk[disk],
        )
    }

    /// Returns the number of shards in a rack.
    pub(crate) fn in_rack(&self, rack: usize) -> u16 {
        self.per_rack[rack]
    }

    /// Returns the lowest crowding of any open disk, or `None` if there is none.
    pub(crate) fn min_crowding(&self) -> Option<Crowding> {
        self.min_crowding_on_unused()
            .or_else(|| self.least_crowded().map(|(crowding, _)| crowding))
    }

    /// Like `min_crowding`, for nodes without a shard; `None` if every open node has one. Scans
    /// racks instead of nodes, and can stop early because a row uses few racks.
    pub(crate) fn min_crowding_on_unused(&self) -> Option<Crowding> {
        let mut min_in_rack = None;
        for (&in_rack, _) in self
            .per_rack
            .iter()
            .zip(&self.unused_nodes_per_rack)
            .filter(|(_, unused)| **unused > 0)
        {
            if in_rack == 0 {
                return Some((0, 0, 0));
            }
            min_in_rack = Some(min_in_rack.map_or(in_rack, |lowest: u16| lowest.min(in_rack)));
        }
        min_in_rack.map(|in_rack| (0, in_rack, 0))
    }

    /// Returns the lowest crowding and the open disks that have it, or `None` if no disk is open.
    ///
    /// Compares nodes first, since a node's disks differ only in their own shard counts, and a map
    /// has about ten times as many disks as nodes.
    pub(crate) fn least_crowded(&self) -> Option<(Crowding, impl Iterator<Item = usize> + Clone)> {
        let nodes = self
            .domains
            .nodes
            .iter()
            .zip(&self.per_node)
            .filter(|(node, _)| !node.open_disks.is_empty());
        let node_crowding =
            nodes.map(|(node, &on_node)| (on_node, self.per_rack[node.rack], &node.open_disks));
        let (on_node, in_rack, _) = node_crowding
            .clone()
            .min_by_key(|&(on_node, in_rack, _)| (on_node, in_rack))?;
        let open_disks = node_crowding
            .filter(move |entry| (entry.0, entry.1) == (on_node, in_rack))
            .flat_map(|entry| entry.2);
        let on_disk = open_disks.clone().map(|&disk| self.per_disk[disk]).min()?;
        let least_crowded_disks = open_disks
            .copied()
            .filter(move |&disk| self.per_disk[disk] == on_disk);
        Some(((on_node, in_rack, on_disk), least_crowded_disks))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::{Disk, Node};
    use crate::mix;
    use std::collections::BTreeSet;
    use tenfour_types::NodeId;

    #[test]
    fn fast_path_matches_full_scan() {
        for (nodes, racks) in [(1, 1), (5, 2), (14, 1), (16, 3), (40, 1), (40, 7), (40, 40)] {
            let mut map = ClusterMap::default();
            for id in 0..3 * nodes {
                let (node, rack) = (NodeId(id % nodes), format!("r{}", id % nodes % racks));
                map.nodes.insert(
                    node,
                    Node {
                        endpoints: Vec::new(),
                        rack,
                        state: NodeState::Up,
                    },
                );
                let state = if node.0 % 5 == 4 {
                    DiskState::Draining
                } else {
                    DiskState::Up
                };
                map.disks.insert(
                    DiskId(id),
                    Disk {
                        node,
                        weight: 1,
                        state,
                    },
                );
            }
            let domains = FailureDomains::for_in_service_disks(&map);
            for seed in 0..50 {
                let (mut counts, mut shards) = (ShardCounts::new(&domains), Vec::new());
                for step in 0..28 {
                    let draw = mix(&[seed, step]) as usize;
                    if step % 3 == 2 {
                        counts.remove(shards.swap_remove(draw % shards.len()));
                    } else {
                        shards.push(draw % domains.disks.len());
                        counts.add(draw % domains.disks.len());
                    }
                    let (min_crowding, disks) = counts.least_crowded().unwrap();
                    assert_eq!(
                        counts.min_crowding(),
                        Some(min_crowding),
                        "{nodes} nodes in {racks} racks"
                    );
                    assert_eq!(
                        counts.min_crowding_on_unused(),
                        Some(min_crowding).filter(|least| least.0 == 0)
                    );
                    let is_least_crowded = |disk_index: &usize| {
                        domains.disks[*disk_index].is_open
                            && counts.crowding(*disk_index) == min_crowding
                    };
                    let expected: BTreeSet<usize> =
                        (0..domains.disks.len()).filter(is_least_crowded).collect();
                    assert_eq!(
                        disks.collect::<BTreeSet<_>>(),
                        expected,
                        "{nodes} nodes in {racks} racks"
                    );
                }
            }
        }
    }
}
