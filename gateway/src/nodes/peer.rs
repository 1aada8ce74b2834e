//! Keeps one node connected: connects, listens, and connects again, for as long as the map knows the node. In a large cluster only while it is used
//! ([`Rest`]).

use super::link::{Answered, Link};
use super::path::{Connected, Paths};
use super::rest::{KEPT_CONNECTED, Rest, UNUSED_AFTER};
use super::{Shared, credits::Credits};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tenfour_placement::{Node, NodeState};
use tenfour_rdma::{Domain, Endpoint, Received};
use tenfour_types::Scaled;
use tenfour_types::backoff::{Backoff, spread};
use tenfour_types::limits::SLOTS_PER_PEER;
use tenfour_types::shard_service::{FromNode, Hello};
use tenfour_types::{NodeId, Wire};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// A gateway that starts in a large cluster connects to all nodes within so long, to those that it needs at once.
const FIRST_WITHIN: Duration = Duration::from_secs(10);
/// How often a node that rests looks whether the gateway is still there.
const REST_LOOK: Duration = Duration::from_mins(1);
/// Pauses between attempts: doubled from the first to the last.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(640));
/// How often a connection that was replaced is looked at, and how long it may take to answer what it was asked.
const RETIRE_LOOK: Duration = Duration::from_millis(250);
const RETIRE_WITHIN: Duration = Duration::from_secs(60);
/// How often it is looked whether a node still answers over its link, and how long it has to say so.
const SILENCE_LOOK: Duration = Duration::from_millis(250);
/// Looks for a better connection, at most, until a node that had no more slots is asked for them again.
const SLOTS_LOOKS_MAX: u64 = 16;

pub(super) struct Peer {
    id: NodeId,
    node: Mutex<Node>,
    link: Mutex<Option<Arc<Link>>>,
    rest: Arc<Rest>,
    task: Mutex<Option<JoinHandle<()>>>,
}

impl Peer {
    /// With `rests` it is connected when it is needed first, or a little later.
    pub(super) fn start(id: NodeId, node: &Node, shared: &Arc<Shared>, rests: bool) -> Arc<Self> {
        let peer = Arc::new(Self {
            id,
            node: Mutex::new(node.clone()),
            link: Mutex::new(None),
            rest: Arc::new(Rest::new(&shared.resting)),
            task: Mutex::new(None),
        });
        if rests {
            peer.go_to_rest(&shared.credits);
        }
        let task = tokio::spawn(keep_connected(peer.clone(), Arc::downgrade(shared)));
        *peer.task.lock() = Some(task);
        peer
    }

    /// The connection, if there is one.
    pub(super) fn link(&self) -> Option<Arc<Link>> {
        self.link.lock().clone()
    }

    pub(super) fn rest(&self) -> &Rest {
        &self.rest
    }

    /// It needs no connection until somebody wants one. `false` when somebody does now.
    fn go_to_rest(&self, credits: &Credits) -> bool {
        self.rest.begin();
        let rests: bool = credits.rest(self.id, &self.rest);
        if !rests {
            self.rest.end();
        }
        rests
    }

    fn endpoints(&self) -> Vec<String> {
        self.node.lock().endpoints.clone()
    }

    /// Whether the map calls the node up.
    pub(super) fn is_expected(&self) -> bool {
        self.node.lock().state == NodeState::Up
    }

    /// What the map says of it now.
    pub(super) fn update(&self, node: &Node) {
        let mut known = self.node.lock();
        if *known != *node {
            known.clone_from(node);
        }
    }

    /// Nobody needs it any more. What is left of it is its connection.
    pub(super) fn abandon(&self, credits: &Arc<Credits>) -> Option<Arc<Link>> {
        if let Some(task) = self.task.lock().take() {
            task.abort();
        }
        if self.rest.end() {
            credits.not_woken(self.id);
        }
        let link = self.link.lock().take()?;
        credits.close(&link);
        link.fail();
        Some(link)
    }
}

/// What a peer's task works with; taken again for each connection, so that it ends with the gateway.
struct Surroundings {
    domain: Domain,
    credits: Arc<Credits>,
    hello: Hello,
    turn: usize,
    better_every: Duration,
    down_after: Duration,
}

impl Surroundings {
    fn of(peer: &Peer, shared: &Weak<Shared>) -> Option<Self> {
        let shared = shared.upgrade()?;
        Some(Self {
            domain: shared.domain.clone(),
            credits: shared.credits.clone(),
            hello: Hello { cluster: shared.config.cluster, node: peer.id, stores: true },
            turn: shared.turn + peer.id.0 as usize,
            better_every: shared.config.better_every,
            down_after: shared.config.down_after,
        })
    }
}

async fn keep_connected(peer: Arc<Peer>, shared: Weak<Shared>) {
    let mut pauses = Backoff::new(PAUSES.0, PAUSES.1);
    let Some(around) = Surroundings::of(&peer, &shared) else { return };
    let mut paths = Paths::new(peer.id, around.turn, around.better_every);
    drop(around);
    // That it can be reached is found out before it is needed.
    let _ = timeout(spread(FIRST_WITHIN, rand::random()).scaled(), peer.rest.woken()).await;
    peer.rest.wake();
    loop {
        while timeout(REST_LOOK, peer.rest.woken()).await.is_err() && shared.strong_count() > 0 {}
        let Some(around) = Surroundings::of(&peer, &shared) else { return };
        match paths.connect(&peer.endpoints(), &around.domain, &around.hello).await {
            Ok(connected) => {
                pauses.reset();
                let mut next = Some(connected);
                while let Some(connected) = next {
                    next = serve(&peer, &around, &shared, &mut paths, connected).await;
                }
            }
            Err(why) => {
                tracing::debug!(node = %peer.id, why = why.to_string(), "not connected");
                if peer.rest.end() {
                    around.credits.not_woken(peer.id);
                }
            }
        }
        drop(around);
        if !peer.rest.is_resting() {
            sleep(pauses.pause(rand::random())).await;
        }
    }
}

/// A connection's life. It ends when it breaks, when nobody has used it for long, or when a better one is had, which is returned.
async fn serve(
    peer: &Peer,
    around: &Surroundings,
    shared: &Weak<Shared>,
    paths: &mut Paths,
    connected: Connected,
) -> Option<Connected> {
    let (endpoint, since, slots) = (connected.endpoint().clone(), connected.since(), connected.slots.len());
    let link = Arc::new(Link::new(peer.id, connected.connection, slots));
    *peer.link.lock() = Some(link.clone());
    around.credits.open(link.clone(), &connected.slots);
    peer.rest.end();
    let mut listening = Box::pin(listen(link.clone(), around.credits.clone(), shared.clone()));
    let why = tokio::select! {
        why = &mut listening => why,
        better = improve(peer, around, paths, &link, (&endpoint, slots)) => {
            // Requests that are on their way are answered over the old one; new ones go over the new one from now on.
            tokio::spawn(retire(link, listening, around.down_after));
            return Some(better);
        }
        () = unused(peer, around, shared, &link) => {
            peer.link.lock().take();
            tokio::spawn(retire(link, listening, around.down_after));
            return None;
        }
    };
    peer.link.lock().take();
    around.credits.close(&link);
    link.fail();
    tracing::info!(node = %peer.id, why, "the connection ended");
    paths.broke(&endpoint, since, &why, &peer.endpoints(), &around.domain);
    link.connection().close().await;
    None
}

/// Resolves when there is a better connection than this one: by a better way, over another link when nothing comes over this one any more, or with
/// more slots where it got few. A node grants slots when a connection comes about, and others may have had them then; or it never has more, so it is
/// asked less and less often.
async fn improve(
    peer: &Peer,
    around: &Surroundings,
    paths: &mut Paths,
    link: &Link,
    (current, slots): (&Endpoint, usize),
) -> Connected {
    let (mut looks, mut next_look) = (0_u64, Instant::now() + around.better_every);
    // It takes two looks to call a link silent, however often better ones are looked for meanwhile.
    let mut silent = Box::pin(silence(link, around.down_after));
    loop {
        let advertised = peer.endpoints();
        let has_alternatives = !paths.alternatives(current, &advertised, &around.domain).is_empty();
        tokio::select! {
            () = sleep_until(next_look) => {}
            () = &mut silent, if has_alternatives => {
                silent.set(silence(link, around.down_after));
                if let Some(other) = paths.go_around(current, &advertised, &around.domain, &around.hello).await {
                    return other;
                }
                continue;
            }
        }
        looks += 1;
        next_look = Instant::now() + around.better_every;
        let advertised = peer.endpoints();
        if paths.may_improve(current, &advertised, &around.domain)
            && let Some(better) = paths.improve(current, &advertised, &around.domain, &around.hello).await
        {
            return better;
        }
        if slots < usize::from(SLOTS_PER_PEER)
            && is_time_to_ask_for_slots(looks)
            && let Some(better) = Paths::with_more_slots(current, slots, &around.domain, &around.hello).await
        {
            return better;
        }
    }
}

/// Resolves when nobody has used a connection for long, in a cluster that is too large for connections to all nodes. From then on the node rests.
async fn unused(peer: &Peer, around: &Surroundings, shared: &Weak<Shared>, link: &Link) {
    loop {
        sleep(UNUSED_AFTER / 10).await;
        let nodes: usize = shared.upgrade().map_or(0, |shared| shared.peers.read().len());
        if nodes > KEPT_CONNECTED && link.is_unused(UNUSED_AFTER) && peer.go_to_rest(&around.credits) {
            return;
        }
    }
}

/// Whether it is asked for more slots at this look, the first being 1: the pauses double, up to the longest.
fn is_time_to_ask_for_slots(looks: u64) -> bool {
    looks.is_power_of_two() || looks.is_multiple_of(SLOTS_LOOKS_MAX)
}

/// Resolves when nothing at all has come from a node for so long that it is taken for down.
async fn silence(link: &Link, down_after: Duration) {
    loop {
        sleep(SILENCE_LOOK.scaled()).await;
        if link.is_silent(down_after) {
            // One whose disk hangs says how it is.
            link.probe();
            sleep(SILENCE_LOOK.scaled()).await;
            if link.is_silent(down_after) {
                return;
            }
        }
    }
}

/// Lets a connection that was replaced answer what it was asked, for as long as a request may take and anything comes.
async fn retire(link: Arc<Link>, listening: impl Future<Output = String>, down_after: Duration) {
    let answered = async {
        // Whoever was granted a credit of it before it was replaced may still be about to use it.
        sleep(RETIRE_LOOK).await;
        while !link.is_idle() && !link.is_silent(down_after) {
            link.probe();
            sleep(RETIRE_LOOK).await;
        }
    };
    tokio::select! {
        _ = listening => {}
        () = answered => {}
        () = sleep(RETIRE_WITHIN.scaled()) => {}
    }
    link.fail();
    link.connection().close().await;
}

/// Passes on what the node says, until the connection ends or the node breaks the protocol.
async fn listen(link: Arc<Link>, credits: Arc<Credits>, shared: Weak<Shared>) -> String {
    loop {
        let message = match link.connection().recv().await {
            Ok(Received::Message(message)) => message,
            Ok(Received::Immediate { .. }) => return "an immediate, which no node sends".to_owned(),
            Err(error) => return error.to_string(),
        };
        let answered = match FromNode::from_bytes(&message) {
            Ok(FromNode::Stored { slot, result, next }) => {
                let answered = link.stored(slot, result);
                credits.put(&link, slot, next);
                answered
            }
            Ok(
                message @ (FromNode::Fetched { request, .. }
                | FromNode::Verified { request, .. }
                | FromNode::Status { request, .. }
                | FromNode::Copies { request, .. }
                | FromNode::Topology { request, .. }),
            ) => link.answered(request, message),
            Ok(FromNode::Slots { .. }) => return "slots a second time".to_owned(),
            Err(error) => return error.to_string(),
        };
        let Some(shared) = shared.upgrade() else { return "the gateway stops".to_owned() };
        match answered {
            Answered::Store(took) => shared.config.stores.record(took),
            Answered::Fetch(took) => shared.config.fetches.record(took),
            Answered::Other => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::latency::Latency;
    use crate::nodes::NodesConfig;
    use bytes::Bytes;
    use std::sync::atomic::Ordering;
    use tenfour_rdma::{ClusterKey, DomainConfig, Provider, Remote};
    use tenfour_types::{ClusterId, Epoch};
    use tokio::sync::mpsc;

    fn domain(name: &str, key: &ClusterKey) -> Domain {
        Domain::open(DomainConfig::new(Provider::Tcp, name, key.clone(), 1 << 20)).unwrap()
    }

    /// A node that grants each peer two slots, and where it listens.
    async fn node(key: &ClusterKey) -> Node {
        let domain = domain("node", key);
        let mut listener = domain.listen(&"tcp:127.0.0.1:0".parse().unwrap()).await.unwrap();
        let endpoints = vec![listener.local_endpoint().to_string()];
        tokio::spawn(async move {
            let (_domain, mut connections) = (domain, Vec::new());
            while let Ok(incoming) = listener.accept().await {
                let hello = incoming.private_data().to_vec();
                let connection = incoming.accept(hello).await.unwrap();
                let slots = vec![Remote { address: 0, bytes: 1, key: 1 }; 2];
                let message = FromNode::Slots { slots, epoch: Epoch(1) }.to_bytes();
                drop(connection.post_send(Bytes::from(message)).await.unwrap());
                connections.push(connection);
            }
        });
        Node { endpoints, rack: String::new(), state: NodeState::Up }
    }

    /// Something else listens where a node was.
    async fn stranger() -> Node {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoints = vec![format!("tcp:{}", listener.local_addr().unwrap())];
        tokio::spawn(async move { while listener.accept().await.map(drop).is_ok() {} });
        Node { endpoints, rack: String::new(), state: NodeState::Up }
    }

    #[tokio::test]
    async fn a_node_that_rests_is_connected_when_it_is_wanted() {
        let key = ClusterKey::generate();
        let latency = || Latency::new(Duration::from_millis(75), Duration::from_secs(1));
        let config = NodesConfig {
            cluster: ClusterId([1; 16]),
            better_every: Duration::from_secs(3600),
            down_after: Duration::from_secs(3),
            stores: latency(),
            fetches: latency(),
        };
        let shared = Arc::new(Shared::new(config, domain("gateway", &key), mpsc::channel(1).0));
        let resting = || shared.resting.load(Ordering::Relaxed);
        let there = Peer::start(NodeId(1), &node(&key).await, &shared, true);
        let gone = Peer::start(NodeId(2), &stranger().await, &shared, true);
        assert_eq!((resting(), there.link().is_none(), gone.link().is_none()), (2, true, true));

        let slots = shared.credits.all(&[NodeId(1), NodeId(1)]).await;
        assert_eq!((slots.map(|slots| slots.len()), there.link().is_some()), (Ok(2), true));
        assert!(shared.credits.all(&[NodeId(2)]).await.is_err(), "it cannot be connected");
        assert!(gone.link().is_none());
        while resting() > 0 {
            sleep(Duration::from_millis(1)).await;
        }

        assert!(there.go_to_rest(&shared.credits));
        there.abandon(&shared.credits).unwrap();
        assert!(shared.credits.all(&[NodeId(1)]).await.is_err(), "the map knows it no more");
    }

    #[test]
    fn a_node_that_has_no_more_slots_is_asked_ever_less_often_and_never_given_up() {
        let asked: Vec<u64> = (1..=64).filter(|looks| is_time_to_ask_for_slots(*looks)).collect();
        assert_eq!(asked, [1, 2, 4, 8, 16, 32, 48, 64]);
    }
}
