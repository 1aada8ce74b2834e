//! Measures how widely a row (placement group) is spread, by counting its shards per disk, node and
//! rack.
//!
//! "Most even" means the smallest sum of squares. The three sums are compared in the order nodes,
//! racks, disks. Since the domains nest, a row that no single exchange can widen is optimal (the
//! sums are M-natural-convex over a laminar family: Murota, *Discrete Convex Analysis*, 2003), so
//! checking single exchanges is enough.

use crate::map::{ClusterMap, NodeState, TargetState};
use std::collections::BTreeMap;
use tenfour_types::TargetId;

/// The disks that may hold slots, and their failure domains, as dense indexes. A disk is *open* if
/// it may get new slots.
pub(crate) struct Domains {
    pub(crate) targets: Vec<DomainTarget>,
    nodes: Vec<DomainNode>,
    /// Per rack, the number of nodes with open disks.
    open_nodes: Vec<u32>,
}

/// A node's rack and its open disks.
struct DomainNode {
    rack: usize,
    open_targets: Vec<usize>,
}

/// A disk, with the indexes of its node and rack.
#[derive(Clone, Copy)]
pub(crate) struct DomainTarget {
    pub(crate) id: TargetId,
    pub(crate) weight: u64,
    /// Whether the disk may get new slots.
    pub(crate) is_open: bool,
    node: usize,
    rack: usize,
}

impl Domains {
    /// Returns the disks eligible for slots. Excludes nodes that are out, but includes nodes that
    /// are down, since those are expected back.
    pub(crate) fn for_eligible_targets(map: &ClusterMap) -> Self {
        Self::new(map, |id| {
            map.targets.get(&id).is_some_and(|target| {
                target.state == TargetState::Up
                    && map
                        .nodes
                        .get(&target.node)
                        .is_some_and(|node| node.state != NodeState::Out)
            })
        })
    }

    /// Like `for_eligible_disks`, plus draining and held disks. Their slots count, but they get no
    /// new ones.
    pub(crate) fn for_holding_targets(map: &ClusterMap) -> Self {
        Self::new(map, |id| {
            map.targets.get(&id).is_some_and(|target| {
                target.state.is_in_service()
                    && map
                        .nodes
                        .get(&target.node)
                        .is_some_and(|node| node.state != NodeState::Out)
            })
        })
    }

    /// Returns the disks that `accept` selects, in id order.
    pub(crate) fn new(map: &ClusterMap, accept: impl Fn(TargetId) -> bool) -> Self {
        let mut node_numbers = BTreeMap::new();
        let mut rack_numbers = BTreeMap::new();
        let mut targets = Vec::new();
        let mut nodes = Vec::new();
        for (&id, target) in &map.targets {
            let Some(node) = map.nodes.get(&target.node).filter(|_| accept(id)) else {
                continue;
            };
            let next_rack = rack_numbers.len();
            let rack_number = *rack_numbers.entry(node.rack.as_str()).or_insert(next_rack);
            let node_number = *node_numbers.entry(target.node).or_insert_with(|| {
                nodes.push(DomainNode {
                    rack: rack_number,
                    open_targets: Vec::new(),
                });
                nodes.len() - 1
            });
            let weight = u64::from(target.weight.max(1));
            let is_open = target.state == TargetState::Up;
            if is_open {
                nodes[node_number].open_targets.push(targets.len());
            }
            targets.push(DomainTarget {
                id,
                weight,
                is_open,
                node: node_number,
                rack: rack_number,
            });
        }
        let mut open_nodes = vec![0; rack_numbers.len()];
        for node in nodes.iter().filter(|node| !node.open_targets.is_empty()) {
            open_nodes[node.rack] += 1;
        }
        Self {
            targets,
            nodes,
            open_nodes,
        }
    }

    /// Returns each rack's index and its disks, in order.
    pub(crate) fn targets_of_racks(&self) -> Vec<(usize, Vec<usize>)> {
        let mut racks: Vec<_> = (0..self.open_nodes.len())
            .map(|rack| (rack, Vec::new()))
            .collect();
        for (number, target) in self.targets.iter().enumerate() {
            racks[target.rack].1.push(number);
        }
        racks
    }

    fn is_open(&self, node: usize) -> bool {
        !self.nodes[node].open_targets.is_empty()
    }

    /// Returns a disk's dense index, if it is included.
    pub(crate) fn find(&self, id: TargetId) -> Option<usize> {
        self.targets
            .binary_search_by_key(&id, |target| target.id)
            .ok()
    }
}

/// The shards of one row, counted per domain.
pub(crate) struct Counts<'a> {
    domains: &'a Domains,
    target: Vec<u16>,
    node: Vec<u16>,
    rack: Vec<u16>,
    /// Per rack, the number of nodes that have open disks and no shard of the row.
    unused_nodes: Vec<u32>,
}

/// The cost of adding a shard to a disk: the shards already on its node, in its rack and on the
/// disk itself. A lower cost gives a wider row.
pub(crate) type Crowding = (u16, u16, u16);

impl<'a> Counts<'a> {
    pub(crate) fn new(domains: &'a Domains) -> Self {
        let zeros = |count| vec![0; count];
        Self {
            domains,
            target: zeros(domains.targets.len()),
            node: zeros(domains.nodes.len()),
            rack: zeros(domains.open_nodes.len()),
            unused_nodes: domains.open_nodes.clone(),
        }
    }

    pub(crate) fn add(&mut self, target: usize) {
        let location = &self.domains.targets[target];
        if self.node[location.node] == 0 && self.domains.is_open(location.node) {
            self.unused_nodes[location.rack] -= 1;
        }
        self.target[target] += 1;
        self.node[location.node] += 1;
        self.rack[location.rack] += 1;
    }

    pub(crate) fn remove(&mut self, target: usize) {
        let location = &self.domains.targets[target];
        self.target[target] -= 1;
        self.node[location.node] -= 1;
        self.rack[location.rack] -= 1;
        if self.node[location.node] == 0 && self.domains.is_open(location.node) {
            self.unused_nodes[location.rack] += 1;
        }
    }

    pub(crate) fn crowding(&self, target: usize) -> Crowding {
        let location = &self.domains.targets[target];
        (
            self.node[location.node],
            self.rack[location.rack],
            self.target[target],
        )
    }

    /// Returns the number of shards in a rack.
    pub(crate) fn in_rack(&self, rack: usize) -> u16 {
        self.rack[rack]
    }

    /// Returns the lowest crowding of any open disk, or `None` if there is none.
    pub(crate) fn min_crowding(&self) -> Option<Crowding> {
        self.min_crowding_on_unused()
            .or_else(|| self.least_crowded().map(|(least, _)| least))
    }

    /// Like `min_crowding`, for nodes without a shard; `None` if every open node has one. Scans
    /// racks instead of nodes, and can stop early because a row uses few racks.
    pub(crate) fn min_crowding_on_unused(&self) -> Option<Crowding> {
        let mut least = None;
        for (&in_rack, _) in self
            .rack
            .iter()
            .zip(&self.unused_nodes)
            .filter(|(_, unused)| **unused > 0)
        {
            if in_rack == 0 {
                return Some((0, 0, 0));
            }
            least = Some(least.map_or(in_rack, |least: u16| least.min(in_rack)));
        }
        least.map(|in_rack| (0, in_rack, 0))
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
            .zip(&self.node)
            .filter(|(node, _)| !node.open_targets.is_empty());
        let node_crowding =
            nodes.map(|(node, &on_node)| (on_node, self.rack[node.rack], &node.open_targets));
        let (on_node, in_rack, _) = node_crowding
            .clone()
            .min_by_key(|&(on_node, in_rack, _)| (on_node, in_rack))?;
        let open = node_crowding
            .filter(move |entry| (entry.0, entry.1) == (on_node, in_rack))
            .flat_map(|entry| entry.2);
        let on_target = open.clone().map(|&target| self.target[target]).min()?;
        let least = open
            .copied()
            .filter(move |&target| self.target[target] == on_target);
        Some(((on_node, in_rack, on_target), least))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::{Node, Target};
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
                    TargetState::Draining
                } else {
                    TargetState::Up
                };
                map.targets.insert(
                    TargetId(id),
                    Target {
                        node,
                        weight: 1,
                        state,
                    },
                );
            }
            let domains = Domains::for_holding_targets(&map);
            for row in 0..50 {
                let (mut counts, mut shards) = (Counts::new(&domains), Vec::new());
                for step in 0..28 {
                    let drawn = mix(&[row, step]) as usize;
                    if step % 3 == 2 {
                        counts.remove(shards.swap_remove(drawn % shards.len()));
                    } else {
                        shards.push(drawn % domains.targets.len());
                        counts.add(drawn % domains.targets.len());
                    }
                    let (least, targets) = counts.least_crowded().unwrap();
                    assert_eq!(
                        counts.min_crowding(),
                        Some(least),
                        "{nodes} nodes in {racks} racks"
                    );
                    assert_eq!(
                        counts.min_crowding_on_unused(),
                        Some(least).filter(|least| least.0 == 0)
                    );
                    let is_least = |number: &usize| {
                        domains.targets[*number].is_open && counts.crowding(*number) == least
                    };
                    let expected: BTreeSet<usize> =
                        (0..domains.targets.len()).filter(is_least).collect();
                    assert_eq!(
                        targets.collect::<BTreeSet<_>>(),
                        expected,
                        "{nodes} nodes in {racks} racks"
                    );
                }
            }
        }
    }
}
