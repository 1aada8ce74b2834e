//! Staging credits: which slots of which node may be written to now.
//!
//! Who needs several takes them all at one moment or waits holding none ([`Credits::acquire_all`]), so requests cannot block each other in a ring. Whoever
//! was granted credits writes at once or drops them, which puts them back.
//!
//! Invariant: a credit is free, or in one `Credit`, or its slot is written to and the node has not answered; a credit of a
//! connection that ended is nowhere.

use super::dormancy::Dormancy;
use super::link::{Link, StoreResponse};
use super::wait_queue::WaitQueue;
use super::{Inbox, NodeError};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use tenfour_rdma::{Frozen, Provider, Remote};
use tenfour_types::{NodeId, TargetId};
use tokio::sync::oneshot;

#[derive(Default)]
pub(crate) struct Credits {
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    nodes: HashMap<NodeId, NodeCredits>,
    /// One per stripe that is being written, at most.
    queue: WaitQueue<oneshot::Sender<Vec<Credit>>>,
}

struct NodeCredits {
    link_state: LinkState,
    /// As many as it granted when it was connected last.
    slots: usize,
    /// The one that was used last comes last: a node of an older version ends the grant of a slot after 7 days without a record, and the
    /// connection when somebody writes there then. In turn, none is so old as long as more records than slots come in that time.
    free: VecDeque<(u16, Remote)>,
}

/// How a node is reached.
enum LinkState {
    Connected(Arc<Link>),
    /// When somebody wants its slots. Until then none is free.
    Dormant(Arc<Dormancy>),
}

impl LinkState {
    fn is(&self, link: &Link) -> bool {
        matches!(self, Self::Connected(known) if known.id() == link.id())
    }
}

/// Credits for somebody whose turn it was.
type Allocation = (oneshot::Sender<Vec<Credit>>, Vec<Credit>);

/// One slot of a node, ours to write to once.
pub(crate) struct Credit {
    link: Arc<Link>,
    slot: u16,
    remote: Remote,
    owner: Option<Arc<Credits>>,
}

/// A node that credits were wanted of is not connected, or has fewer slots by now than were wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NodeUnavailable;

impl Credits {
    /// One credit of each node named (at least one; a node may be named several times), in that order, as soon as all are free at
    /// once. Dropping the future gives up the turn.
    pub(crate) async fn acquire_all(
        self: &Arc<Self>,
        nodes: &[NodeId],
    ) -> Result<Vec<Credit>, NodeUnavailable> {
        let (grant, granted) = oneshot::channel();
        let (number, served) = {
            let mut table = self.table.lock();
            if nodes.iter().any(|node| !table.nodes.contains_key(node)) {
                return Err(NodeUnavailable);
            }
            for node in nodes {
                if let Some(NodeCredits { link_state: LinkState::Dormant(dormancy), .. }) =
                    table.nodes.get(node)
                {
                    dormancy.wake();
                }
            }
            (table.queue.join(nodes, grant), table.serve(self, nodes.to_vec()))
        };
        deliver(served);
        let _guard = QueueGuard { credits: self, number };
        granted.await.map_err(|_| NodeUnavailable)
    }

    /// How many slots a node has granted altogether.
    pub(crate) fn slots_of(&self, node: NodeId) -> usize {
        self.table.lock().nodes.get(&node).map_or(0, |known| known.slots)
    }

    /// A connection stands, with these slots.
    pub(super) fn open(self: &Arc<Self>, link: Arc<Link>, slots: &[Remote]) {
        let free = slots.iter().enumerate().map(|(slot, remote)| (slot as u16, *remote)).collect();
        let served = {
            let mut table = self.table.lock();
            let node = link.node();
            table.nodes.insert(
                node,
                NodeCredits { link_state: LinkState::Connected(link), slots: slots.len(), free },
            );
            table.serve(self, vec![node])
        };
        deliver(served);
    }

    /// A node has no connection from now on until its slots are wanted. `false`, and nothing changes, when somebody waits for them.
    pub(super) fn set_dormant(&self, node: NodeId, dormancy: &Arc<Dormancy>) -> bool {
        let mut table = self.table.lock();
        if table.queue.first(node).is_some() {
            return false;
        }
        let slots: usize = table.nodes.get(&node).map_or(0, |known| known.slots);
        let link_state = LinkState::Dormant(Arc::clone(dormancy));
        table.nodes.insert(node, NodeCredits { link_state, slots, free: VecDeque::new() });
        true
    }

    /// A connection ended: who waits for the node is told, and those behind them may be served.
    pub(super) fn close(self: &Arc<Self>, link: &Link) {
        self.remove_node(link.node(), |at| at.is(link));
    }

    /// A node that rested cannot be connected: as if its connection had ended.
    pub(super) fn wake_failed(self: &Arc<Self>, node: NodeId) {
        self.remove_node(node, |at| matches!(at, LinkState::Dormant(_)));
    }

    fn remove_node(self: &Arc<Self>, node: NodeId, matches: impl Fn(&LinkState) -> bool) {
        let served = {
            let mut table = self.table.lock();
            if !table.nodes.get(&node).is_some_and(|known| matches(&known.link_state)) {
                return;
            }
            table.nodes.remove(&node);
            let mut changed = Vec::new();
            while let Some(waiting) = table.queue.first(node).and_then(|ticket| table.queue.leave(ticket)) {
                changed.extend(waiting.nodes);
            }
            table.serve(self, changed)
        };
        deliver(served);
    }

    /// A slot may be written to again.
    pub(super) fn put(self: &Arc<Self>, link: &Link, slot: u16, remote: Remote) {
        let served = {
            let mut table = self.table.lock();
            match table.nodes.get_mut(&link.node()).filter(|known| known.link_state.is(link)) {
                Some(known) => known.free.push_back((slot, remote)),
                None => return,
            }
            table.serve(self, vec![link.node()])
        };
        deliver(served);
    }

    /// Credits that are free now.
    pub(crate) fn free_count(&self) -> usize {
        self.table.lock().nodes.values().map(|known| known.free.len()).sum()
    }
}

/// A place in the queue; when it is given up, those behind it may be served.
struct QueueGuard<'a> {
    credits: &'a Arc<Credits>,
    number: u64,
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        let served = {
            let mut table = self.credits.table.lock();
            let Some(cancelled) = table.queue.leave(self.number) else { return };
            table.serve(self.credits, cancelled.nodes)
        };
        deliver(served);
    }
}

/// Outside the lock: what a waiter that has gone does not take comes back by being dropped, which takes the lock.
fn deliver(served: Vec<Allocation>) {
    for (grant, credits) in served {
        drop(grant.send(credits));
    }
}

impl Table {
    /// Serves whom it can, after something changed at some nodes: credits came, or somebody left the queue. Who wants more than can ever be free at
    /// once is told, and holds nobody up.
    fn serve(&mut self, owner: &Arc<Credits>, mut changed: Vec<NodeId>) -> Vec<Allocation> {
        let mut served = Vec::new();
        while let Some(node) = changed.pop() {
            let Some((ticket, nodes)) = self.queue.ready_at(node) else { continue };
            let credits = take(&mut self.nodes, nodes, owner);
            if credits.is_none() && self.has_slots_for(nodes) {
                continue;
            }
            if let Some(waiting) = self.queue.leave(ticket) {
                served.extend(credits.map(|credits| (waiting.waiter, credits)));
                changed.extend(waiting.nodes);
            }
        }
        served
    }

    /// Whether each node has as many slots as are wanted of it, free or not. The connection that replaces another one may have fewer.
    fn has_slots_for(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().all(|node| {
            let requested = nodes.iter().filter(|other| *other == node).count();
            let known =
                self.nodes.get(node).filter(|known| matches!(known.link_state, LinkState::Connected(_)));
            known.is_none_or(|known| requested <= known.slots)
        })
    }
}

/// A credit for each node named, or none.
fn take(
    free: &mut HashMap<NodeId, NodeCredits>,
    nodes: &[NodeId],
    owner: &Arc<Credits>,
) -> Option<Vec<Credit>> {
    let enough = nodes.iter().enumerate().all(|(position, node)| {
        let before = nodes.get(..position).unwrap_or_default().iter().filter(|other| *other == node).count();
        free.get(node).is_some_and(|known| known.free.len() > before)
    });
    if !enough {
        return None;
    }
    nodes
        .iter()
        .map(|node| {
            let known = free.get_mut(node)?;
            let LinkState::Connected(link) = &known.link_state else { return None };
            let (slot, remote) = known.free.pop_front()?;
            Some(Credit { link: link.clone(), slot, remote, owner: Some(owner.clone()) })
        })
        .collect()
}

impl Credit {
    /// What the record will go by.
    pub(crate) fn provider(&self) -> Provider {
        self.link.provider()
    }

    /// Writes a record for a target into the slot. The answer, or the failure, comes to the inbox under `tag`; an error is one of posting.
    pub(crate) fn post(
        mut self,
        target: TargetId,
        record: Frozen,
        inbox: &Arc<Inbox<StoreResponse>>,
        tag: usize,
    ) -> Result<(), NodeError> {
        match self.link.store(target, self.slot, self.remote, record, inbox, tag) {
            // Nothing was posted: the slot is as it was, and comes back with `self`.
            Err(failure @ NodeError::Busy) => Err(failure),
            posted => {
                self.owner = None;
                posted
            }
        }
    }
}

impl Drop for Credit {
    fn drop(&mut self) {
        if let Some(owner) = self.owner.take() {
            owner.put(&self.link, self.slot, self.remote);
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

    /// A node that grants so many slots.
    async fn open(credits: &Arc<Credits>, node: u32, slots: usize) -> Arc<Link> {
        let config = DomainConfig::new(Provider::Tcp, "credits", ClusterKey::generate(), 1 << 20);
        let domain = Domain::open(config).unwrap();
        let at: Endpoint = "tcp:127.0.0.1:0".parse().unwrap();
        let mut listener = domain.listen(&at).await.unwrap();
        let at = listener.local_endpoint();
        let accepted = async { listener.accept().await.unwrap().accept(Vec::new()).await.unwrap() };
        let (connection, _) = tokio::join!(domain.connect(&at, ConnectOptions::default()), accepted);
        let link = Arc::new(Link::new(NodeId(node), connection.unwrap(), slots));
        credits.open(link.clone(), &vec![Remote { address: 0, bytes: 1, key: 1 }; slots]);
        link
    }

    #[tokio::test]
    async fn slots_are_used_round_robin() {
        let credits = Arc::new(Credits::default());
        open(&credits, 1, 3).await;
        let mut used = Vec::new();
        for _ in 0..6 {
            let one = credits.acquire_all(&[NodeId(1)]).await.unwrap();
            used.extend(one.iter().map(|credit| credit.slot));
        }
        assert_eq!(used, [0, 1, 2, 0, 1, 2]);
    }

    #[tokio::test]
    async fn waiter_is_served_when_slots_free_or_predecessors_cancel() {
        let credits = Arc::new(Credits::default());
        let first_link = open(&credits, 1, 1).await;
        open(&credits, 2, 1).await;
        let held = credits.acquire_all(&[NodeId(1)]).await.unwrap();
        let mut first = pin!(credits.acquire_all(&[NodeId(1), NodeId(2)]));
        assert!(poll!(&mut first).is_pending());
        {
            let mut second = pin!(credits.acquire_all(&[NodeId(2)]));
            assert!(poll!(&mut second).is_pending(), "the second waiter overtook the first");
            drop(held);
            assert!(poll!(&mut first).is_ready() && poll!(&mut second).is_ready());
        }
        assert_eq!(credits.free_count(), 2);

        let _held = credits.acquire_all(&[NodeId(1)]).await.unwrap();
        let mut first = Box::pin(credits.acquire_all(&[NodeId(1), NodeId(2)]));
        let mut second = Box::pin(credits.acquire_all(&[NodeId(1), NodeId(2)]));
        let mut third = pin!(credits.acquire_all(&[NodeId(2)]));
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        assert!(poll!(&mut third).is_pending());
        drop(first);
        assert!(poll!(&mut third).is_pending());
        credits.close(&first_link);
        assert!(matches!(poll!(&mut second), Poll::Ready(Err(NodeUnavailable))));
        assert!(poll!(&mut third).is_ready(), "no earlier waiter should remain");
    }

    #[tokio::test]
    async fn unsatisfiable_waiter_fails_without_blocking_others() {
        let credits = Arc::new(Credits::default());
        open(&credits, 1, 2).await;
        let _held = credits.acquire_all(&[NodeId(1)]).await.unwrap();
        let mut two = pin!(credits.acquire_all(&[NodeId(1), NodeId(1)]));
        let mut one = pin!(credits.acquire_all(&[NodeId(1)]));
        assert!(poll!(&mut two).is_pending() && poll!(&mut one).is_pending());
        open(&credits, 1, 1).await;
        assert!(matches!(poll!(&mut two), Poll::Ready(Err(NodeUnavailable))));
        assert!(matches!(poll!(&mut one), Poll::Ready(Ok(_))));
        // So is who comes now, and had seen two.
        assert!(matches!(
            poll!(pin!(credits.acquire_all(&[NodeId(1), NodeId(1)]))),
            Poll::Ready(Err(NodeUnavailable))
        ));
    }

    #[tokio::test]
    async fn acquire_wakes_dormant_node() {
        let credits = Arc::new(Credits::default());
        let dormancy = Arc::new(Dormancy::new(&Arc::default()));
        open(&credits, 2, 1).await;
        dormancy.enter();
        assert!(credits.set_dormant(NodeId(1), &dormancy));
        let mut both = Box::pin(credits.acquire_all(&[NodeId(1), NodeId(2)]));
        assert!(poll!(&mut both).is_pending());
        assert!(poll!(pin!(dormancy.woken())).is_ready(), "the dormant node should be woken");
        let link = open(&credits, 1, 1).await;
        assert_eq!(both.await.unwrap().len(), 2);

        let held = credits.acquire_all(&[NodeId(1)]).await.unwrap();
        let mut waiting = Box::pin(credits.acquire_all(&[NodeId(1)]));
        assert!(poll!(&mut waiting).is_pending());
        assert!(!credits.set_dormant(NodeId(1), &dormancy), "a node with a waiter must not become dormant");
        drop(held);
        drop(waiting.await.unwrap());
        assert!(credits.set_dormant(NodeId(1), &dormancy));
        assert_eq!(credits.slots_of(NodeId(1)), 1);
        credits.close(&link);
        let mut one = pin!(credits.acquire_all(&[NodeId(1)]));
        assert!(poll!(&mut one).is_pending(), "closing the old connection should not affect the waiter");
        credits.wake_failed(NodeId(1));
        assert!(matches!(poll!(&mut one), Poll::Ready(Err(NodeUnavailable))));
    }
}
