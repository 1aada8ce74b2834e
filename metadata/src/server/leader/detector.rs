//! The failure detector: the leader of group 0 marks silent nodes down, heard ones up, takes out those that stay away, takes
//! poisoned targets out, and ends the leases of gateways that never came back.
//!
//! Signs of life are kept in memory; only a verdict becomes a log entry. A fresh leader has heard of nobody and gives everyone
//! the full time from the moment it began to lead, and twice the time until a node is down: nodes have to find it first. Its verdicts are hints for placement: nothing relies on them for safety.
//!
//! A node goes *suspect* (shown, nothing else), then *down* (not asked; its shards stay its own), then *out* (they are rebuilt
//! elsewhere). It is taken out only while ten shards of every row are in service without it: with fewer nothing can be rebuilt,
//! and moving slots away from where the shards are would only hide them. Who was taken out is brought back by an operator.
//!
//! A node none of whose disks is open yet says so. That takes long where they are large: it is down meanwhile, and not out, since it judges its
//! disks itself: one that does not answer it calls poisoned. Nodes of earlier versions do not, and have six times as long as a silent one.
//!
//! A gateway's lease holds back what was deleted since its last word. One that ends while its gateway sleeps is fenced like any other: what
//! is committed under it later is refused, and the gateway takes another one.

use crate::server::Core;
use crate::server::cluster::LastHeartbeat;
use bytes::Bytes;
use std::cell::LazyCell;
use std::collections::{BTreeMap, HashSet};
use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::{ClusterCommand, ClusterEnvelope};
use tenfour_placement::{ClusterMap, Node, NodeState, PlacementGroup, Slot, Target, TargetState};
use tenfour_types::limits::DATA_SHARDS;
use tenfour_types::{LeaseId, Level, NodeId, Scaled, TargetId};

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A node that opens its targets and says nothing of each is out after so many times as long as a silent one: a disk may hang.
const OPENING_FACTOR: u32 = 6;
/// A node that this leader has not heard of yet is down after so many times as long as one that fell silent.
const UNHEARD_FACTOR: u32 = 2;

/// For how long a node may be silent (who is suspected is the business of whoever shows it).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::server) struct SilenceLimits {
    /// Until it is down.
    pub(in crate::server) down: Duration,
    /// Until it is out; `None`: it never is by itself.
    pub(in crate::server) out: Option<Duration>,
    /// Until a gateway's lease is ended; `None`: it never is by itself.
    pub(in crate::server) gateway_out: Option<Duration>,
}

pub(in crate::server) async fn run(core: Arc<Core>) {
    let mut leading_since: Option<Instant> = None;
    let mut ticks = tokio::time::interval(LOOK_EVERY.scaled());
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if !core.leads(0) {
            leading_since = None;
            core.cluster.heard.lock().clear();
            core.cluster.holders.lock().clear();
            continue;
        }
        let since = *leading_since.get_or_insert_with(Instant::now);
        let Ok(view) = core.cluster.local() else { continue };
        let mut commands = {
            let heard = core.cluster.heard.lock();
            verdicts(&view.map, &Signs { heard: &heard, since, now: Instant::now() }, core.patience)
        };
        // Before that level no gateway says that it lives.
        let patience = core.patience.gateway_out.filter(|_| view.overview.level > Level::FIRST);
        commands.extend(over(
            &mut core.cluster.holders.lock(),
            &view.overview.leases,
            Instant::now(),
            patience,
        ));
        for command in commands {
            tracing::info!(?command, "the failure detector decided");
            let Ok(envelope) = postcard::to_stdvec(&ClusterEnvelope { id: None, command }) else { continue };
            let _ = core.cluster_group().commit_here(Bytes::from(envelope)).await;
        }
    }
}

/// What the leader has heard, and when.
struct Signs<'a> {
    heard: &'a BTreeMap<NodeId, LastHeartbeat>,
    /// Since when this replica leads.
    since: Instant,
    now: Instant,
}

impl Signs<'_> {
    fn since(&self, sign: Option<Instant>) -> Duration {
        self.now.saturating_duration_since(sign.unwrap_or(self.since))
    }
}

fn verdicts(map: &ClusterMap, signs: &Signs<'_>, patience: SilenceLimits) -> Vec<ClusterCommand> {
    let mut commands = Vec::new();
    // It looks at every row, so it is asked once for all who stay away.
    let leaves_enough = LazyCell::new(|| leaves_enough(map, signs.heard));
    // Both are in the order of nodes.
    let mut heard = signs.heard.iter().peekable();
    for (&node, known) in &map.nodes {
        while heard.next_if(|(other, _)| **other < node).is_some() {}
        let last = heard.next_if(|(other, _)| **other == node).map(|(_, last)| last);
        let served = last.and_then(|heard| heard.served);
        let (silence, absence) = (signs.since(last.map(|heard| heard.at)), signs.since(served));
        let judges_disks = last.is_some_and(|heard| !heard.disks_out.is_empty());
        let hangs = |out: Duration| !judges_disks && absence > out * OPENING_FACTOR;
        let stays_away = patience.out.is_some_and(|out| silence > out || hangs(out));
        let down = if last.is_some() { patience.down } else { patience.down * UNHEARD_FACTOR };
        let state = match known.state {
            NodeState::Up if absence > down => Some(NodeState::Down),
            NodeState::Down if absence <= patience.down && served.is_some() => Some(NodeState::Up),
            NodeState::Down if stays_away && *leaves_enough => Some(NodeState::Out),
            _ => None,
        };
        commands.extend(state.map(|state| ClusterCommand::SetNodeState { node, state }));
        let poisoned = last.into_iter().flat_map(|heard| &heard.poisoned).filter(|target| {
            let known = map.targets.get(target);
            known.is_some_and(|known| known.node == node && known.state != TargetState::Poisoned)
        });
        commands.extend(poisoned.map(|&target| ClusterCommand::PoisonTarget { target }));
    }
    commands
}

/// What it decides when all that is known of the nodes, and what time it is, come from the caller.
#[cfg(feature = "bench")]
pub(in crate::server) fn judge(
    map: &ClusterMap,
    heard: &BTreeMap<NodeId, LastHeartbeat>,
    (since, now): (Instant, Instant),
    patience: SilenceLimits,
) -> Vec<ClusterCommand> {
    verdicts(map, &Signs { heard, since, now }, patience)
}

/// Ends the leases whose holders were silent for too long. One that is new here is heard of with this.
fn over(
    holders: &mut BTreeMap<LeaseId, Instant>,
    leases: &[(LeaseId, String)],
    now: Instant,
    patience: Option<Duration>,
) -> Vec<ClusterCommand> {
    holders.retain(|lease, _| leases.iter().any(|(known, _)| known == lease));
    let is_over = |lease: &LeaseId| {
        let heard = *holders.entry(*lease).or_insert(now);
        patience.is_some_and(|patience| now.saturating_duration_since(heard) > patience)
    };
    let leases = leases.iter().map(|(lease, _)| *lease);
    leases.filter(is_over).map(|lease| ClusterCommand::EndLease { lease }).collect()
}

/// Whether ten shards of every row are in service without those nodes that are down, and without the disks that others do not serve.
fn leaves_enough(map: &ClusterMap, heard: &BTreeMap<NodeId, LastHeartbeat>) -> bool {
    let served = served(map, heard);
    // Those written since a slot moved are on its target alone, and the others on any of its sources.
    let is_there =
        |slot: &&Slot| iter::once(&slot.target).chain(&slot.sources).all(|target| served.contains(target));
    let there = |row: &PlacementGroup| row.slots.iter().filter(is_there).count();
    map.groups.iter().all(|row| there(row) >= DATA_SHARDS)
}

/// The targets that can be asked. They are found once, since there are a hundred times as many slots. A node that this leader has not heard of by now died
/// with the last one, though the map may still call it up.
fn served(map: &ClusterMap, heard: &BTreeMap<NodeId, LastHeartbeat>) -> HashSet<TargetId> {
    let told = heard.values().flat_map(|heard| &heard.targets);
    let out: HashSet<TargetId> = told.filter(|target| !target.healthy).map(|target| target.target).collect();
    let is_there = |(id, node): &(&NodeId, &Node)| node.state == NodeState::Up && heard.contains_key(id);
    let nodes: HashSet<NodeId> = map.nodes.iter().filter(is_there).map(|(id, _)| *id).collect();
    let is_served = |(id, target): &(&TargetId, &Target)| {
        target.state.is_in_service() && nodes.contains(&target.node) && !out.contains(id)
    };
    map.targets.iter().filter(is_served).map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::cluster::{CollectProgress, DiskOut, RepairProgress, ScrubProgress};
    use tenfour_placement::{plan, rebalance};
    use tenfour_types::shard_service::TargetStatus;

    const PATIENCE: SilenceLimits =
        SilenceLimits { down: Duration::from_secs(3), out: Some(Duration::from_secs(60)), gateway_out: None };

    /// A leader whose clock the test moves, and whose verdicts are done at once.
    struct Leader {
        map: ClusterMap,
        heard: BTreeMap<NodeId, LastHeartbeat>,
        since: Instant,
        now: Instant,
    }

    impl Leader {
        fn of(nodes: u32) -> Self {
            let mut map = ClusterMap::default();
            for id in 1..=nodes {
                let node = Node { endpoints: Vec::new(), rack: "r".to_owned(), state: NodeState::Up };
                map.nodes.insert(NodeId(id), node);
                let target = Target { node: NodeId(id), weight: 1, state: TargetState::Up };
                map.targets.insert(TargetId(id), target);
            }
            map.groups = plan(&map, 16);
            let now = Instant::now();
            Self { map, heard: BTreeMap::new(), since: now, now }
        }

        fn beat(&mut self, node: u32, poisoned: &[u32]) {
            let poisoned = poisoned.iter().map(|id| TargetId(*id)).collect();
            let (repair, collect) = (RepairProgress::default(), CollectProgress::default());
            let scrub = ScrubProgress::default();
            let (at, served, targets, disks_out) = (self.now, Some(self.now), Vec::new(), Vec::new());
            let clock = None;
            let heard = LastHeartbeat {
                at,
                served,
                poisoned,
                repair,
                collect,
                scrub,
                targets,
                disks_out,
                figures: Vec::new(),
                clock,
            };
            self.heard.insert(NodeId(node), heard);
        }

        /// So many seconds pass, in which a node opens its targets, and says so of each or not.
        fn open(&mut self, seconds: u64, node: u32, disks_out: &[DiskOut]) {
            for _ in 0..seconds {
                self.pass(1, &[node]);
                let heard = self.heard.get_mut(&NodeId(node)).unwrap();
                (heard.at, heard.disks_out) = (self.now, disks_out.to_vec());
            }
        }

        /// So many seconds pass, in which all but some nodes beat.
        fn pass(&mut self, seconds: u64, silent: &[u32]) {
            for _ in 0..seconds * 2 {
                self.now += Duration::from_millis(500);
                let beating: Vec<u32> = self.map.nodes.keys().map(|node| node.0).collect();
                beating
                    .into_iter()
                    .filter(|node| !silent.contains(node))
                    .for_each(|node| self.beat(node, &[]));
                self.judge();
            }
        }

        fn judge(&mut self) {
            let signs = Signs { heard: &self.heard, since: self.since, now: self.now };
            for command in verdicts(&self.map, &signs, PATIENCE) {
                match command {
                    ClusterCommand::SetNodeState { node, state } => {
                        let known = self.map.nodes.get_mut(&node).unwrap();
                        let moves = state == NodeState::Out;
                        known.state = state;
                        if moves {
                            self.map.groups = rebalance(&self.map.groups, &self.map);
                        }
                    }
                    ClusterCommand::PoisonTarget { target } => {
                        self.map.targets.get_mut(&target).unwrap().state = TargetState::Poisoned;
                    }
                    other => panic!("{other:?}"),
                }
            }
        }

        fn state(&self, node: u32) -> NodeState {
            self.map.nodes[&NodeId(node)].state
        }

        fn count(&self, state: NodeState) -> usize {
            self.map.nodes.values().filter(|node| node.state == state).count()
        }
    }

    #[test]
    fn a_silent_node_goes_down_and_then_out_and_one_that_beats_comes_up_but_not_back() {
        let mut leader = Leader::of(14);
        leader.pass(10, &[]);
        assert_eq!(leader.count(NodeState::Up), 14);
        leader.pass(3, &[5]);
        assert_eq!(leader.state(5), NodeState::Up);
        leader.pass(1, &[5]);
        assert_eq!(leader.state(5), NodeState::Down);
        leader.pass(1, &[]);
        assert_eq!(leader.state(5), NodeState::Up, "it was away for a moment");
        leader.pass(60, &[5]);
        assert_eq!(leader.state(5), NodeState::Down);
        leader.pass(1, &[5]);
        assert_eq!(leader.state(5), NodeState::Out);
        leader.pass(10, &[]);
        assert_eq!(leader.state(5), NodeState::Out, "only an operator brings it back");
    }

    #[test]
    fn a_node_that_opens_its_targets_is_down_and_not_out_before_long() {
        let mut leader = Leader::of(14);
        leader.pass(10, &[]);
        leader.open(3, 5, &[]);
        assert_eq!(leader.state(5), NodeState::Up, "it was away for a moment");
        leader.open(350, 5, &[]);
        assert_eq!(leader.state(5), NodeState::Down);
        leader.pass(1, &[]);
        assert_eq!(leader.state(5), NodeState::Up);
        leader.open(361, 5, &[]);
        assert_eq!(leader.state(5), NodeState::Out, "a disk hangs");
    }

    #[test]
    fn a_node_that_judges_its_disks_is_not_out_however_long_one_takes() {
        let mut leader = Leader::of(14);
        leader.pass(10, &[]);
        leader.open(7200, 5, &[DiskOut { target: TargetId(5), is_late: true, ..DiskOut::default() }]);
        assert_eq!(leader.state(5), NodeState::Down);
        leader.pass(61, &[5]);
        assert_eq!(leader.state(5), NodeState::Out, "it is silent");
    }

    #[test]
    fn nobody_is_taken_out_when_too_little_would_be_left_to_make_its_shards_of() {
        let mut leader = Leader::of(14);
        leader.pass(120, &[1, 2, 3, 4, 5]);
        assert_eq!((leader.count(NodeState::Down), leader.count(NodeState::Out)), (5, 0));
        leader.pass(1, &[1, 2, 3, 4]);
        assert_eq!((leader.state(5), leader.count(NodeState::Out)), (NodeState::Up, 4), "ten are left");
        // Nothing has been rebuilt yet: a fifth one would take shards that are needed for it.
        leader.pass(120, &[1, 2, 3, 4, 6]);
        assert_eq!(leader.state(6), NodeState::Down);
        leader.map.groups.iter_mut().flat_map(|row| &mut row.slots).for_each(|slot| slot.sources.clear());
        leader.pass(1, &[1, 2, 3, 4, 6]);
        assert_eq!(leader.state(6), NodeState::Out);
    }

    #[test]
    fn a_disk_that_its_node_does_not_serve_is_none_to_make_shards_of() {
        let late = TargetStatus {
            target: TargetId(14),
            healthy: false,
            shards: 9,
            used_bytes: 9,
            capacity_bytes: 9,
            flushes: 0,
        };
        for (targets, state) in [(vec![], NodeState::Out), (vec![late], NodeState::Down)] {
            let mut leader = Leader::of(14);
            leader.pass(10, &[1, 2, 3, 4]);
            let silent = leader.now;
            leader.now += Duration::from_secs(61);
            (5..=14).for_each(|node| leader.beat(node, &[]));
            leader.heard.get_mut(&NodeId(14)).unwrap().targets = targets;
            assert!(leader.heard[&NodeId(13)].at > silent);
            leader.judge();
            assert!((1..=4).all(|node| leader.state(node) == state), "{state:?}");
        }
    }

    #[test]
    fn a_node_that_died_with_the_last_leader_is_none_to_make_shards_of() {
        let mut leader = Leader::of(14);
        leader.pass(10, &[1, 2, 3, 4]);
        (leader.since, leader.heard) = (leader.now, BTreeMap::new());
        leader.now += Duration::from_secs(61);
        (6..=14).for_each(|node| leader.beat(node, &[]));
        leader.judge();
        assert_eq!((leader.count(NodeState::Down), leader.count(NodeState::Out)), (5, 0), "nine are left");
    }

    #[test]
    fn of_three_nodes_none_is_taken_out() {
        let mut three = Leader::of(3);
        three.pass(120, &[3]);
        assert_eq!(three.state(3), NodeState::Down, "nine shards are left");
    }

    #[test]
    fn a_node_that_alone_has_what_was_written_since_its_slots_moved_there_is_not_taken_out() {
        let mut leader = Leader::of(14);
        let row = &mut leader.map.groups[0];
        let source = row.slots[13].target;
        let new = row.slots[0].target;
        for slot in &mut row.slots[..5] {
            (slot.target, slot.sources) = (new, vec![source]);
        }
        leader.pass(120, &[new.0]);
        assert_eq!(leader.state(new.0), NodeState::Down);
    }

    #[test]
    fn a_fresh_leader_gives_everyone_the_full_time() {
        let mut leader = Leader::of(14);
        leader.pass(59, &[5]);
        assert_eq!(leader.state(5), NodeState::Down);
        (leader.since, leader.heard) = (leader.now, BTreeMap::new());
        leader.judge();
        assert_eq!(leader.state(5), NodeState::Down, "it was not heard");
        leader.pass(60, &[5]);
        assert_eq!(leader.state(5), NodeState::Down);
        leader.pass(1, &[5]);
        assert_eq!(leader.state(5), NodeState::Out);
    }

    #[test]
    fn a_fresh_leader_calls_nobody_down_before_nodes_can_have_found_it() {
        let mut leader = Leader::of(14);
        let all: Vec<u32> = (1..=14).collect();
        leader.pass(5, &all);
        assert_eq!(leader.count(NodeState::Up), 14);
        leader.pass(2, &[5]);
        assert_eq!(
            (leader.state(5), leader.count(NodeState::Up)),
            (NodeState::Down, 13),
            "it died with the last one"
        );
        leader.pass(4, &[6]);
        assert_eq!(leader.state(6), NodeState::Down, "this one was heard before");
    }

    #[test]
    fn a_gateway_that_stays_silent_loses_its_lease_and_no_other_does() {
        let (began, patience) = (Instant::now(), Some(Duration::from_secs(60)));
        let at = |seconds| began + Duration::from_secs(seconds);
        let leases = [(LeaseId(1), "a".to_owned()), (LeaseId(2), "b".to_owned())];
        let mut holders = BTreeMap::from([(LeaseId(9), began)]);
        assert_eq!(over(&mut holders, &leases, at(0), patience), []);
        assert_eq!(holders.len(), 2, "one that has ended is not remembered");
        holders.insert(LeaseId(2), at(50));
        assert_eq!(over(&mut holders, &leases, at(60), patience), []);
        assert_eq!(over(&mut holders, &leases, at(61), None), []);
        let ended = [ClusterCommand::EndLease { lease: LeaseId(1) }];
        assert_eq!(over(&mut holders, &leases, at(61), patience), ended);
    }

    #[test]
    fn a_node_tells_of_its_own_targets_alone() {
        let mut leader = Leader::of(14);
        leader.beat(5, &[5, 6, 99]);
        leader.judge();
        let poisoned = leader.map.targets.iter().filter(|(_, target)| target.state == TargetState::Poisoned);
        assert_eq!(poisoned.map(|(id, _)| id.0).collect::<Vec<_>>(), [5]);
    }
}
