//! A FIFO queue of waiters, each of which needs resources on a set of storage nodes. A waiter is
//! identified by its *ticket*, an increasing number that gives its place in the queue.
//!
//! Invariant: a waiter is ready only if no earlier waiter needs any of its nodes.
//!
//! Readiness is checked on every response from a node, so the check must be cheap. Its cost depends
//! on how many nodes the waiter needs, and not on the length of the queue.

use std::collections::{BTreeSet, HashMap};
use tenfour_types::NodeId;

pub(super) struct WaitQueue<T> {
    last_ticket: u64,
    entries_by_ticket: HashMap<u64, QueueEntry<T>>,
    /// A `(node, ticket)` pair for each node that a waiter needs.
    tickets_by_node: BTreeSet<(NodeId, u64)>,
}

pub(super) struct QueueEntry<T> {
    pub(super) nodes: Vec<NodeId>,
    pub(super) waiter: T,
}

impl<T> Default for WaitQueue<T> {
    fn default() -> Self {
        Self {
            last_ticket: 0,
            entries_by_ticket: HashMap::new(),
            tickets_by_node: BTreeSet::new(),
        }
    }
}

impl<T> WaitQueue<T> {
    /// Enqueues a waiter for one or more nodes, and returns its ticket.
    pub(super) fn enqueue(&mut self, nodes: &[NodeId], waiter: T) -> u64 {
        self.last_ticket += 1;
        self.tickets_by_node
            .extend(nodes.iter().map(|node| (*node, self.last_ticket)));
        self.entries_by_ticket.insert(
            self.last_ticket,
            QueueEntry {
                nodes: nodes.to_vec(),
                waiter,
            },
        );
        self.last_ticket
    }

    /// Removes a waiter. Returns `None` if it has already been removed.
    pub(super) fn remove_waiter(&mut self, ticket: u64) -> Option<QueueEntry<T>> {
        let entry = self.entries_by_ticket.remove(&ticket)?;
        for node in &entry.nodes {
            self.tickets_by_node.remove(&(*node, ticket));
        }
        Some(entry)
    }

    /// Returns the ticket and nodes of the earliest waiter that needs `node`, provided that no
    /// earlier waiter needs any of its other nodes.
    pub(super) fn ready_waiter_for(&self, node: NodeId) -> Option<(u64, &[NodeId])> {
        let ticket = self.first_ticket(node)?;
        let nodes = &self.entries_by_ticket.get(&ticket)?.nodes;
        nodes
            .iter()
            .all(|node| self.first_ticket(*node) == Some(ticket))
            .then_some((ticket, nodes))
    }

    pub(super) fn waiter(&self, ticket: u64) -> Option<&T> {
        self.entries_by_ticket
            .get(&ticket)
            .map(|entry| &entry.waiter)
    }

    /// Returns the ticket of the earliest waiter that needs `node`.
    pub(super) fn first_ticket(&self, node: NodeId) -> Option<u64> {
        self.tickets_by_node
            .range((node, 0)..=(node, u64::MAX))
            .next()
            .map(|(_, ticket)| *ticket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready_ticket(queue: &WaitQueue<()>, node_id: u32) -> Option<u64> {
        queue
            .ready_waiter_for(NodeId(node_id))
            .map(|(ticket, _)| ticket)
    }

    #[test]
    fn waiters_for_the_same_node_are_served_in_order() {
        let mut queue = WaitQueue::default();
        let first_ticket = queue.enqueue(&[NodeId(1), NodeId(2), NodeId(1)], ());
        let second_ticket = queue.enqueue(&[NodeId(2), NodeId(3)], ());
        let third_ticket = queue.enqueue(&[NodeId(3)], ());
        let unrelated_ticket = queue.enqueue(&[NodeId(4)], ());
        assert_eq!(
            [1, 2, 3, 4, 5].map(|node| ready_ticket(&queue, node)),
            [
                Some(first_ticket),
                Some(first_ticket),
                None,
                Some(unrelated_ticket),
                None
            ]
        );
        assert!(
            queue.remove_waiter(first_ticket).is_some()
                && queue.remove_waiter(first_ticket).is_none()
        );
        assert_eq!(
            [1, 2, 3].map(|node| ready_ticket(&queue, node)),
            [None, Some(second_ticket), Some(second_ticket)]
        );
        queue.remove_waiter(second_ticket);
        assert_eq!(
            [2, 3].map(|node| ready_ticket(&queue, node)),
            [None, Some(third_ticket)]
        );
        queue.remove_waiter(third_ticket);
        queue.remove_waiter(unrelated_ticket);
        assert!(queue.entries_by_ticket.is_empty() && queue.tickets_by_node.is_empty());
    }
}
