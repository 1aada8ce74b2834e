//! Tracks which staging slots are free. A *credit* is the right to write to one of them once.
//!
//! A request takes all its credits at once, or waits without holding any
//! ([`CreditPool::acquire_all`]), so requests cannot deadlock. A granted credit must be used
//! immediately or dropped. Dropping it frees its slot.
//!
//! Invariant: a slot is always in one of three states: free, held by one `Credit`, or waiting for
//! the node to respond to a write. The credits of a closed connection are discarded.
//!
//! `docs/ARCHITECTURE.md` defines the terms.

use super::dormancy::Dormancy;
use super::link::{Link, StoreResponse};
use super::slots::NodeSlots;
use super::wait_queue::WaitQueue;
use super::{Inbox, NodeError};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tenfour_rdma::{Frozen, Provider, Remote};
use tenfour_types::flow::Flow;
use tenfour_types::{DiskId, NodeId};
use tokio::sync::oneshot;

#[derive(Default)]
pub(crate) struct CreditPool {
    table: Mutex<CreditTable>,
}

#[derive(Default)]
struct CreditTable {
    credits_by_node: HashMap<NodeId, NodeCredits>,
    /// Requests that are waiting for credits, with the size of their records. Each stripe that is being written has at most one
    /// request here.
    queue: WaitQueue<(usize, oneshot::Sender<Vec<Credit>>)>,
}

struct NodeCredits {
    connection_state: ConnectionState,
    slots: NodeSlots,
}

impl NodeCredits {
    /// Sends the messages about loans. Those that find the send queue full stay for the next call.
    fn flush_outbox(&mut self) {
        if let ConnectionState::Connected(link) = &self.connection_state {
            let sent_count = self
                .slots
                .outbox
                .iter()
                .take_while(|message| link.try_send(message))
                .count();
            self.slots.outbox.drain(..sent_count);
        }
    }
}

enum ConnectionState {
    Connected(Arc<Link>),
    /// The node is connected only on demand, and currently has no connection or free slots. A
    /// request for its slots starts the connection.
    Dormant(Arc<Dormancy>),
}

impl ConnectionState {
    fn is_connected_via(&self, link: &Link) -> bool {
        matches!(self, Self::Connected(current_link) if current_link.id() == link.id())
    }
}

/// A waiter's channel, and the credits to send on it.
type CreditGrant = (oneshot::Sender<Vec<Credit>>, Vec<Credit>);

/// The right to write once to one of a node's staging slots.
pub(crate) struct Credit {
    link: Arc<Link>,
    slot_number: u16,
    slot_address: Remote,
    return_to_on_drop: Option<Arc<CreditPool>>,
}

/// A requested node is not connected, or now has fewer slots than were requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NodeUnavailable;

impl CreditPool {
    /// Waits until it can take one credit per entry of `nodes`, all at once. `nodes` must not be
    /// empty, and may repeat a node. The credits are returned in the same order. Dropping the
    /// future removes the request from the queue.
    pub(crate) async fn acquire_all(
        self: &Arc<Self>,
        nodes: &[NodeId],
        record_bytes: usize,
    ) -> Result<Vec<Credit>, NodeUnavailable> {
        let (sender, receiver) = oneshot::channel();
        let (queue_ticket, grants) = {
            let mut table = self.table.lock();
            if nodes
                .iter()
                .any(|node| !table.credits_by_node.contains_key(node))
            {
                return Err(NodeUnavailable);
            }
            for node in nodes {
                if let Some(NodeCredits {
                    connection_state: ConnectionState::Dormant(dormancy),
                    ..
                }) = table.credits_by_node.get(node)
                {
                    dormancy.wake();
                }
            }
            (
                table.queue.enqueue(nodes, (record_bytes, sender)),
                table.serve_waiters(self, nodes.to_vec()),
            )
        };
        deliver_credits(grants);
        let _guard = QueueGuard {
            credit_pool: self,
            queue_ticket,
        };
        receiver.await.map_err(|_| NodeUnavailable)
    }

    /// Returns the number of a node's staging slots that one request can count on.
    pub(crate) fn slot_count(&self, node: NodeId) -> usize {
        self.table
            .lock()
            .credits_by_node
            .get(&node)
            .map_or(0, |node_credits| node_credits.slots.kept_count())
    }

    pub(super) fn handle_connection_opened(
        self: &Arc<Self>,
        link: Arc<Link>,
        slot_addresses: &[Remote],
    ) {
        let grants = {
            let mut table = self.table.lock();
            let node = link.node();
            table.credits_by_node.insert(
                node,
                NodeCredits {
                    connection_state: ConnectionState::Connected(link),
                    slots: NodeSlots::new(slot_addresses),
                },
            );
            table.serve_waiters(self, vec![node])
        };
        deliver_credits(grants);
    }

    /// Marks a node as dormant until its slots are requested. Returns false, and changes nothing,
    /// if a request is waiting for the node's slots.
    pub(super) fn set_dormant(&self, node: NodeId, dormancy: &Arc<Dormancy>) -> bool {
        let mut table = self.table.lock();
        if table.queue.first_ticket(node).is_some() {
            return false;
        }
        let slots = table
            .credits_by_node
            .get(&node)
            .map(|node_credits| node_credits.slots.disconnected())
            .unwrap_or_default();
        let connection_state = ConnectionState::Dormant(Arc::clone(dormancy));
        table.credits_by_node.insert(
            node,
            NodeCredits {
                connection_state,
                slots,
            },
        );
        true
    }

    /// Fails the requests that are waiting for the slots of a closed connection. This may unblock
    /// requests that are queued behind them. Does nothing if the node already has a newer
    /// connection.
    pub(super) fn handle_connection_closed(self: &Arc<Self>, link: &Link) {
        self.remove_node_if(link.node(), |state| state.is_connected_via(link));
    }

    /// Handles a failure to connect to a dormant node, in the same way as a closed connection.
    pub(super) fn handle_wake_failure(self: &Arc<Self>, node: NodeId) {
        self.remove_node_if(node, |state| matches!(state, ConnectionState::Dormant(_)));
    }

    fn remove_node_if(
        self: &Arc<Self>,
        node: NodeId,
        should_remove: impl Fn(&ConnectionState) -> bool,
    ) {
        let grants = {
            let mut table = self.table.lock();
            if !table
                .credits_by_node
                .get(&node)
                .is_some_and(|node_credits| should_remove(&node_credits.connection_state))
            {
                return;
            }
            table.credits_by_node.remove(&node);
            let mut changed_nodes = Vec::new();
            while let Some(entry) = table
                .queue
                .first_ticket(node)
                .and_then(|ticket| table.queue.remove_waiter(ticket))
            {
                changed_nodes.extend(entry.nodes);
            }
            table.serve_waiters(self, changed_nodes)
        };
        deliver_credits(grants);
    }

    /// Returns a slot to the free list.
    pub(super) fn release_slot(
        self: &Arc<Self>,
        link: &Link,
        slot_number: u16,
        slot_address: Remote,
    ) {
        self.update_slots(link, |slots, _| slots.release(slot_number, slot_address));
    }

    /// Changes the slots of `link`, unless it has been replaced, and serves the node's waiters.
    /// `update` also learns whether there are any.
    pub(super) fn update_slots(
        self: &Arc<Self>,
        link: &Link,
        update: impl FnOnce(&mut NodeSlots, bool),
    ) {
        let grants = {
            let mut table = self.table.lock();
            let has_waiters = table.queue.first_ticket(link.node()).is_some();
            let node_credits = table.credits_by_node.get_mut(&link.node());
            let Some(node_credits) =
                node_credits.filter(|credits| credits.connection_state.is_connected_via(link))
            else {
                return;
            };
            update(&mut node_credits.slots, has_waiters);
            node_credits.flush_outbox();
            table.serve_waiters(self, vec![link.node()])
        };
        deliver_credits(grants);
    }

    /// Returns the number of free credits on all nodes.
    pub(crate) fn free_credit_count(&self) -> usize {
        self.table
            .lock()
            .credits_by_node
            .values()
            .map(|node_credits| node_credits.slots.free_count(0))
            .sum()
    }
}

/// Removes a request from the wait queue when dropped, which may unblock later requests.
struct QueueGuard<'a> {
    credit_pool: &'a Arc<CreditPool>,
    queue_ticket: u64,
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        let grants = {
            let mut table = self.credit_pool.table.lock();
            let Some(cancelled_entry) = table.queue.remove_waiter(self.queue_ticket) else {
                return;
            };
            table.serve_waiters(self.credit_pool, cancelled_entry.nodes)
        };
        deliver_credits(grants);
    }
}

/// Sends credits to their waiters. The caller must not hold the table's lock. If a waiter is gone,
/// its credits are dropped, and dropping a credit takes that lock.
fn deliver_credits(grants: Vec<CreditGrant>) {
    for (sender, credits) in grants {
        drop(sender.send(credits));
    }
}

impl CreditTable {
    /// Grants credits to the requests that are waiting for `changed_nodes`. A node counts as
    /// changed if it has gained free slots, or if one of its waiters has left the queue.
    ///
    /// A waiter that needs more slots than a node has in total gets an error, so that it does not
    /// block others.
    fn serve_waiters(
        &mut self,
        credit_pool: &Arc<CreditPool>,
        mut changed_nodes: Vec<NodeId>,
    ) -> Vec<CreditGrant> {
        let mut grants = Vec::new();
        while let Some(node) = changed_nodes.pop() {
            let Some((ticket, nodes)) = self.queue.ready_waiter_for(node) else {
                continue;
            };
            let record_bytes = self
                .queue
                .waiter(ticket)
                .map_or(0, |(record_bytes, _)| *record_bytes);
            let credits = take_credits(&mut self.credits_by_node, nodes, record_bytes, credit_pool);
            if credits.is_none() && self.has_enough_total_slots(nodes) {
                continue;
            }
            if let Some(entry) = self.queue.remove_waiter(ticket) {
                grants.extend(credits.map(|credits| (entry.waiter.1, credits)));
                changed_nodes.extend(entry.nodes);
            }
        }
        grants
    }

    /// Returns whether each node has at least as many slots as requested, free or not. After a
    /// reconnect, a node may offer fewer slots than before.
    fn has_enough_total_slots(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().all(|node| {
            let requested_slot_count = nodes.iter().filter(|other| *other == node).count();
            let node_credits = self.credits_by_node.get(node).filter(|node_credits| {
                matches!(node_credits.connection_state, ConnectionState::Connected(_))
            });
            node_credits
                .is_none_or(|node_credits| requested_slot_count <= node_credits.slots.kept_count())
        })
    }
}

/// Takes one credit per entry of `nodes`, or none at all. Borrows slots from the nodes that have too
/// few.
fn take_credits(
    credits_by_node: &mut HashMap<NodeId, NodeCredits>,
    nodes: &[NodeId],
    record_bytes: usize,
    credit_pool: &Arc<CreditPool>,
) -> Option<Vec<Credit>> {
    let mut has_enough_free_slots = true;
    for node in nodes {
        let node_credits = credits_by_node.get_mut(node)?;
        if node_credits.slots.free_count(record_bytes)
            < nodes.iter().filter(|other| *other == node).count()
        {
            has_enough_free_slots = false;
            node_credits.slots.borrow(record_bytes);
            node_credits.flush_outbox();
        }
    }
    if !has_enough_free_slots {
        return None;
    }
    nodes
        .iter()
        .map(|node| {
            let node_credits = credits_by_node.get_mut(node)?;
            let ConnectionState::Connected(link) = &node_credits.connection_state else {
                return None;
            };
            let (slot_number, slot_address) = node_credits.slots.take(record_bytes)?;
            Some(Credit {
                link: link.clone(),
                slot_number,
                slot_address,
                return_to_on_drop: Some(credit_pool.clone()),
            })
        })
        .collect()
}

impl Credit {
    /// Returns the transport of this credit's connection.
    pub(crate) fn provider(&self) -> Provider {
        self.link.provider()
    }

    /// Writes a record (a shard with its header) for `disk` into the slot. Returns an error only if
    /// the write could not be posted. Otherwise `inbox` later receives the node's response or a
    /// failure, labelled with `tag`.
    pub(crate) fn write_record(
        mut self,
        flow: Flow,
        disk: DiskId,
        record: Frozen,
        inbox: &Arc<Inbox<StoreResponse>>,
        tag: usize,
    ) -> Result<(), NodeError> {
        match self.link.send_store(
            flow,
            disk,
            (self.slot_number, self.slot_address),
            record,
            inbox,
            tag,
        ) {
            // Nothing was posted, so the slot is unused, and dropping `self` returns it.
            Err(failure @ NodeError::Busy) => Err(failure),
            result => {
                self.return_to_on_drop = None;
                result
            }
        }
    }
}

impl Drop for Credit {
    fn drop(&mut self) {
        if let Some(credit_pool) = self.return_to_on_drop.take() {
            credit_pool.release_slot(&self.link, self.slot_number, self.slot_address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::poll;
    use std::pin::pin;
    use std::task::Poll;
    use tenfour_rdma::{ClusterKey, ConnectOptions, Domain, DomainConfig, Endpoint};

    /// Connects a node that offers `slot_count` slots.
    async fn connect_node(
        credit_pool: &Arc<CreditPool>,
        node_id: u32,
        slot_count: usize,
    ) -> Arc<Link> {
        let config = DomainConfig::new(Provider::Tcp, "credits", ClusterKey::generate(), 1 << 20);
        let domain = Domain::open(config).unwrap();
        let endpoint: Endpoint = "tcp:127.0.0.1:0".parse().unwrap();
        let mut listener = domain.listen(&endpoint).await.unwrap();
        let endpoint = listener.local_endpoint();
        let accept_future = async {
            listener
                .accept()
                .await
                .unwrap()
                .accept(Vec::new())
                .await
                .unwrap()
        };
        let (connection, _) = tokio::join!(
            domain.connect(&endpoint, ConnectOptions::default()),
            accept_future
        );
        let link = Arc::new(Link::new(NodeId(node_id), connection.unwrap(), slot_count));
        credit_pool.handle_connection_opened(
            link.clone(),
            &vec![
                Remote {
                    address: 0,
                    bytes: 1,
                    key: 1
                };
                slot_count
            ],
        );
        link
    }

    #[tokio::test]
    async fn slots_are_used_round_robin() {
        let credit_pool = Arc::new(CreditPool::default());
        connect_node(&credit_pool, 1, 3).await;
        let mut used_slots = Vec::new();
        for _ in 0..6 {
            let acquired_credits = credit_pool.acquire_all(&[NodeId(1)], 0).await.unwrap();
            used_slots.extend(acquired_credits.iter().map(|credit| credit.slot_number));
        }
        assert_eq!(used_slots, [0, 1, 2, 0, 1, 2]);
    }

    #[tokio::test]
    async fn waiter_is_served_when_slots_are_freed_or_earlier_waiters_cancel() {
        let credit_pool = Arc::new(CreditPool::default());
        let first_link = connect_node(&credit_pool, 1, 1).await;
        connect_node(&credit_pool, 2, 1).await;
        let held_credits = credit_pool.acquire_all(&[NodeId(1)], 0).await.unwrap();
        let mut first_waiter = pin!(credit_pool.acquire_all(&[NodeId(1), NodeId(2)], 0));
        assert!(poll!(&mut first_waiter).is_pending());
        {
            let mut second_waiter = pin!(credit_pool.acquire_all(&[NodeId(2)], 0));
            assert!(
                poll!(&mut second_waiter).is_pending(),
                "the second waiter overtook the first"
            );
            drop(held_credits);
            assert!(poll!(&mut first_waiter).is_ready() && poll!(&mut second_waiter).is_ready());
        }
        assert_eq!(credit_pool.free_credit_count(), 2);

        let _held_credits = credit_pool.acquire_all(&[NodeId(1)], 0).await.unwrap();
        let mut first_waiter = Box::pin(credit_pool.acquire_all(&[NodeId(1), NodeId(2)], 0));
        let mut second_waiter = Box::pin(credit_pool.acquire_all(&[NodeId(1), NodeId(2)], 0));
        let mut third_waiter = pin!(credit_pool.acquire_all(&[NodeId(2)], 0));
        assert!(poll!(&mut first_waiter).is_pending() && poll!(&mut second_waiter).is_pending());
        assert!(poll!(&mut third_waiter).is_pending());
        drop(first_waiter);
        assert!(poll!(&mut third_waiter).is_pending());
        credit_pool.handle_connection_closed(&first_link);
        assert!(matches!(
            poll!(&mut second_waiter),
            Poll::Ready(Err(NodeUnavailable))
        ));
        assert!(
            poll!(&mut third_waiter).is_ready(),
            "no earlier waiter should remain"
        );
    }

    #[tokio::test]
    async fn unsatisfiable_waiter_fails_without_blocking_others() {
        let credit_pool = Arc::new(CreditPool::default());
        connect_node(&credit_pool, 1, 2).await;
        let _held_credits = credit_pool.acquire_all(&[NodeId(1)], 0).await.unwrap();
        let mut two_slot_request = pin!(credit_pool.acquire_all(&[NodeId(1), NodeId(1)], 0));
        let mut one_slot_request = pin!(credit_pool.acquire_all(&[NodeId(1)], 0));
        assert!(
            poll!(&mut two_slot_request).is_pending() && poll!(&mut one_slot_request).is_pending()
        );
        connect_node(&credit_pool, 1, 1).await;
        assert!(matches!(
            poll!(&mut two_slot_request),
            Poll::Ready(Err(NodeUnavailable))
        ));
        assert!(matches!(poll!(&mut one_slot_request), Poll::Ready(Ok(_))));
        // A new request for two slots fails as well.
        assert!(matches!(
            poll!(pin!(credit_pool.acquire_all(&[NodeId(1), NodeId(1)], 0))),
            Poll::Ready(Err(NodeUnavailable))
        ));
    }

    #[tokio::test]
    async fn acquire_wakes_dormant_node() {
        let credit_pool = Arc::new(CreditPool::default());
        let dormancy = Arc::new(Dormancy::new(&Arc::default()));
        connect_node(&credit_pool, 2, 1).await;
        dormancy.mark_dormant();
        assert!(credit_pool.set_dormant(NodeId(1), &dormancy));
        let mut two_node_request = Box::pin(credit_pool.acquire_all(&[NodeId(1), NodeId(2)], 0));
        assert!(poll!(&mut two_node_request).is_pending());
        assert!(
            poll!(pin!(dormancy.wait_until_woken())).is_ready(),
            "the dormant node should be woken"
        );
        let link = connect_node(&credit_pool, 1, 1).await;
        assert_eq!(two_node_request.await.unwrap().len(), 2);

        let held_credits = credit_pool.acquire_all(&[NodeId(1)], 0).await.unwrap();
        let mut waiter = Box::pin(credit_pool.acquire_all(&[NodeId(1)], 0));
        assert!(poll!(&mut waiter).is_pending());
        assert!(
            !credit_pool.set_dormant(NodeId(1), &dormancy),
            "a node with a waiter must not become dormant"
        );
        drop(held_credits);
        drop(waiter.await.unwrap());
        assert!(credit_pool.set_dormant(NodeId(1), &dormancy));
        assert_eq!(credit_pool.slot_count(NodeId(1)), 1);
        credit_pool.handle_connection_closed(&link);
        let mut one_slot_request = pin!(credit_pool.acquire_all(&[NodeId(1)], 0));
        assert!(
            poll!(&mut one_slot_request).is_pending(),
            "closing the old connection should not affect the waiter"
        );
        credit_pool.handle_wake_failure(NodeId(1));
        assert!(matches!(
            poll!(&mut one_slot_request),
            Poll::Ready(Err(NodeUnavailable))
        ));
    }
}
