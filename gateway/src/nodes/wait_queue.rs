//! Who waits for something of which nodes, in order of arrival.
//!
//! Invariant: it is somebody's turn only when nobody who came before wants of the same nodes. Finding out costs as much as the nodes that
//! are wanted, however many wait: it is asked for each answer of a node.

use std::collections::{BTreeSet, HashMap};
use tenfour_types::NodeId;

pub(super) struct WaitQueue<T> {
    last_ticket: u64,
    waiting: HashMap<u64, QueueEntry<T>>,
    /// Each node that is wanted, with the turn of who wants it.
    by_node: BTreeSet<(NodeId, u64)>,
}

pub(super) struct QueueEntry<T> {
    pub(super) nodes: Vec<NodeId>,
    pub(super) waiter: T,
}

impl<T> Default for WaitQueue<T> {
    fn default() -> Self {
        Self { last_ticket: 0, waiting: HashMap::new(), by_node: BTreeSet::new() }
    }
}

impl<T> WaitQueue<T> {
    /// Waits behind everybody for some nodes, at least one; the number of the turn.
    pub(super) fn join(&mut self, nodes: &[NodeId], waiter: T) -> u64 {
        self.last_ticket += 1;
        self.by_node.extend(nodes.iter().map(|node| (*node, self.last_ticket)));
        self.waiting.insert(self.last_ticket, QueueEntry { nodes: nodes.to_vec(), waiter });
        self.last_ticket
    }

    /// Waits no longer; `None` when that was so already.
    pub(super) fn leave(&mut self, ticket: u64) -> Option<QueueEntry<T>> {
        let left = self.waiting.remove(&ticket)?;
        for node in &left.nodes {
            self.by_node.remove(&(*node, ticket));
        }
        Some(left)
    }

    /// Whose turn it is at a node, and what they want: nobody's while the first there waits for others at another node.
    pub(super) fn ready_at(&self, node: NodeId) -> Option<(u64, &[NodeId])> {
        let ticket = self.first(node)?;
        let nodes = &self.waiting.get(&ticket)?.nodes;
        nodes.iter().all(|node| self.first(*node) == Some(ticket)).then_some((ticket, nodes))
    }

    /// The first who wants something of a node.
    pub(super) fn first(&self, node: NodeId) -> Option<u64> {
        self.by_node.range((node, 0)..=(node, u64::MAX)).next().map(|(_, ticket)| *ticket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(queue: &WaitQueue<()>, node: u32) -> Option<u64> {
        queue.ready_at(NodeId(node)).map(|(ticket, _)| ticket)
    }

    #[test]
    fn waiters_for_the_same_node_are_served_in_order() {
        let mut queue = WaitQueue::default();
        let first = queue.join(&[NodeId(1), NodeId(2), NodeId(1)], ());
        let second = queue.join(&[NodeId(2), NodeId(3)], ());
        let third = queue.join(&[NodeId(3)], ());
        let other = queue.join(&[NodeId(4)], ());
        assert_eq!(
            [1, 2, 3, 4, 5].map(|node| at(&queue, node)),
            [Some(first), Some(first), None, Some(other), None]
        );
        assert!(queue.leave(first).is_some() && queue.leave(first).is_none());
        assert_eq!([1, 2, 3].map(|node| at(&queue, node)), [None, Some(second), Some(second)]);
        queue.leave(second);
        assert_eq!([2, 3].map(|node| at(&queue, node)), [None, Some(third)]);
        queue.leave(third);
        queue.leave(other);
        assert!(queue.waiting.is_empty() && queue.by_node.is_empty());
    }
}
