//! How wide a row is spread: shards counted per target, node and rack.
//!
//! "Most even" means the smallest sum of squares. The three sums are compared nodes first, then racks, then targets; since the
//! domains nest, a row that no single exchange makes wider is as wide as a row can be (the sums are M-natural-convex over a
//! laminar family: Murota, *Discrete Convex Analysis*, 2003), so looking at single exchanges is enough.

use crate::map::{ClusterMap, NodeState, TargetState};
use std::collections::BTreeMap;
use tenfour_types::TargetId;

/// The targets that may have slots, with their domains as dense numbers.
pub(crate) struct Domains {
    pub(crate) targets: Vec<DomainTarget>,
    nodes: Vec<DomainNode>,
    /// Of each rack, how many nodes have targets that may be given slots.
    open_nodes: Vec<u32>,
}

/// One node: its rack, and its targets that may be given slots.
struct DomainNode {
    rack: usize,
    open: Vec<usize>,
}

/// One target, with the numbers of its node and rack.
#[derive(Clone, Copy)]
pub(crate) struct DomainTarget {
    pub(crate) id: TargetId,
    pub(crate) weight: u64,
    /// Whether it may be given slots.
    pub(crate) is_open: bool,
    node: usize,
    rack: usize,
}

impl Domains {
    /// The targets of a map that shards may live on: not those being replaced, but those of a silent node, which is expected back.
    pub(crate) fn for_eligible_targets(map: &ClusterMap) -> Self {
        Self::new(map, |id| {
            map.targets.get(&id).is_some_and(|target| {
                target.state == TargetState::Up
                    && map.nodes.get(&target.node).is_some_and(|node| node.state != NodeState::Out)
            })
        })
    }

    /// The same, and those that are being emptied or were not let in yet: their slots count, and they get no more.
    pub(crate) fn for_holding_targets(map: &ClusterMap) -> Self {
        Self::new(map, |id| {
            map.targets.get(&id).is_some_and(|target| {
                target.state.is_in_service()
                    && map.nodes.get(&target.node).is_some_and(|node| node.state != NodeState::Out)
            })
        })
    }

    /// The targets of a map that pass a filter, in the order of their ids.
    pub(crate) fn new(map: &ClusterMap, accept: impl Fn(TargetId) -> bool) -> Self {
        let mut node_numbers = BTreeMap::new();
        let mut rack_numbers = BTreeMap::new();
        let mut targets = Vec::new();
        let mut nodes = Vec::new();
        for (&id, target) in &map.targets {
            let Some(node) = map.nodes.get(&target.node).filter(|_| accept(id)) else { continue };
            let next_rack = rack_numbers.len();
            let rack_number = *rack_numbers.entry(node.rack.as_str()).or_insert(next_rack);
            let node_number = *node_numbers.entry(target.node).or_insert_with(|| {
                nodes.push(DomainNode { rack: rack_number, open: Vec::new() });
                nodes.len() - 1
            });
            let weight = u64::from(target.weight.max(1));
            let is_open = target.state == TargetState::Up;
            if is_open {
                nodes[node_number].open.push(targets.len());
            }
            targets.push(DomainTarget { id, weight, is_open, node: node_number, rack: rack_number });
        }
        let mut open_nodes = vec![0; rack_numbers.len()];
        for node in nodes.iter().filter(|node| !node.open.is_empty()) {
            open_nodes[node.rack] += 1;
        }
        Self { targets, nodes, open_nodes }
    }

    /// The targets of each rack, in order, with the number of the rack.
    pub(crate) fn targets_of_racks(&self) -> Vec<(usize, Vec<usize>)> {
        let mut racks: Vec<_> = (0..self.open_nodes.len()).map(|rack| (rack, Vec::new())).collect();
        for (number, target) in self.targets.iter().enumerate() {
            racks[target.rack].1.push(number);
        }
        racks
    }

    fn is_open(&self, node: usize) -> bool {
        !self.nodes[node].open.is_empty()
    }

    /// The number of a target, if it is among them.
    pub(crate) fn find(&self, id: TargetId) -> Option<usize> {
        self.targets.binary_search_by_key(&id, |target| target.id).ok()
    }
}

/// The shards of one row, counted per domain.
pub(crate) struct Counts<'a> {
    domains: &'a Domains,
    target: Vec<u16>,
    node: Vec<u16>,
    rack: Vec<u16>,
    /// Of each rack, how many nodes with open targets have no shard.
    unused: Vec<u32>,
}

/// What one more shard costs in spread: smaller is wider. Shards already on the node, the rack and the target, in that order.
pub(crate) type Crowding = (u16, u16, u16);

impl<'a> Counts<'a> {
    pub(crate) fn new(domains: &'a Domains) -> Self {
        let zeros = |count| vec![0; count];
        Self {
            domains,
            target: zeros(domains.targets.len()),
            node: zeros(domains.nodes.len()),
            rack: zeros(domains.open_nodes.len()),
            unused: domains.open_nodes.clone(),
        }
    }

    pub(crate) fn add(&mut self, target: usize) {
        let at = &self.domains.targets[target];
        if self.node[at.node] == 0 && self.domains.is_open(at.node) {
            self.unused[at.rack] -= 1;
        }
        self.target[target] += 1;
        self.node[at.node] += 1;
        self.rack[at.rack] += 1;
    }

    pub(crate) fn remove(&mut self, target: usize) {
        let at = &self.domains.targets[target];
        self.target[target] -= 1;
        self.node[at.node] -= 1;
        self.rack[at.rack] -= 1;
        if self.node[at.node] == 0 && self.domains.is_open(at.node) {
            self.unused[at.rack] += 1;
        }
    }

    pub(crate) fn crowding(&self, target: usize) -> Crowding {
        let at = &self.domains.targets[target];
        (self.node[at.node], self.rack[at.rack], self.target[target])
    }

    /// Shards in a rack, by its number.
    pub(crate) fn in_rack(&self, rack: usize) -> u16 {
        self.rack[rack]
    }

    /// How much one more shard crowds the open targets that it crowds the least; none when no target is open.
    pub(crate) fn min_crowding(&self) -> Option<Crowding> {
        self.min_crowding_on_unused().or_else(|| self.least_crowded().map(|(least, _)| least))
    }

    /// The same of targets on nodes without a shard; none when every open node has one. Found without a look at all nodes: a row touches few racks.
    pub(crate) fn min_crowding_on_unused(&self) -> Option<Crowding> {
        let mut least = None;
        for (&in_rack, _) in self.rack.iter().zip(&self.unused).filter(|(_, unused)| **unused > 0) {
            if in_rack == 0 {
                return Some((0, 0, 0));
            }
            least = Some(least.map_or(in_rack, |least: u16| least.min(in_rack)));
        }
        least.map(|in_rack| (0, in_rack, 0))
    }

    /// The open targets that one more shard crowds the least, and how much it does; none when no target is open.
    ///
    /// Node by node, since its targets differ in nothing but their own shards: a map has ten times as many targets.
    pub(crate) fn least_crowded(&self) -> Option<(Crowding, impl Iterator<Item = usize> + Clone)> {
        let nodes = self.domains.nodes.iter().zip(&self.node).filter(|(node, _)| !node.open.is_empty());
        let crowds = nodes.map(|(node, &on_node)| (on_node, self.rack[node.rack], &node.open));
        let (on_node, in_rack, _) = crowds.clone().min_by_key(|&(on_node, in_rack, _)| (on_node, in_rack))?;
        let open =
            crowds.filter(move |crowd| (crowd.0, crowd.1) == (on_node, in_rack)).flat_map(|crowd| crowd.2);
        let on_target = open.clone().map(|&target| self.target[target]).min()?;
        let least = open.copied().filter(move |&target| self.target[target] == on_target);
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
                map.nodes.insert(node, Node { endpoints: Vec::new(), rack, state: NodeState::Up });
                let state = if node.0 % 5 == 4 { TargetState::Draining } else { TargetState::Up };
                map.targets.insert(TargetId(id), Target { node, weight: 1, state });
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
                    assert_eq!(counts.min_crowding(), Some(least), "{nodes} nodes in {racks} racks");
                    assert_eq!(counts.min_crowding_on_unused(), Some(least).filter(|least| least.0 == 0));
                    let is_least = |number: &usize| {
                        domains.targets[*number].is_open && counts.crowding(*number) == least
                    };
                    let expected: BTreeSet<usize> = (0..domains.targets.len()).filter(is_least).collect();
                    assert_eq!(targets.collect::<BTreeSet<_>>(), expected, "{nodes} nodes in {racks} racks");
                }
            }
        }
    }
}
