//! The failure detector, run by the leader of the cluster configuration group (group 0). It marks
//! storage nodes as up, down or out, based on their heartbeats. It also takes poisoned (failed)
//! disks out of service, and ends the leases of gateways that send no heartbeats.
//!
//! A node that sends no heartbeats is called silent, and passes through three states:
//!
//! 1. *Suspect*: this is only shown in status reports.
//! 2. *Down*: the node gets no requests, but keeps its shards.
//! 3. *Out*: its shards are rebuilt elsewhere. Only an operator can bring it back.
//!
//! A node that sends heartbeats but is *isolated*, because gateways cannot reach it, is marked down
//! at once, and out after the same time as a silent one.
//!
//! Node states are only placement hints. Safety never depends on them.
//!
//! Heartbeats are kept in memory, and only state changes are written to the Raft log. A new leader
//! has received no heartbeats, so all timeouts restart at its election. A node's down timeout is
//! doubled until its first heartbeat arrives, because the node must first discover the new leader.
//!
//! A node is marked out only if every placement group still has ten shards in service without it.
//! Decoding a 10+4 stripe takes ten shards. With fewer, nothing can be rebuilt. Assigning the
//! node's shards to other disks would then only make the existing shards harder to find.
//!
//! Opening large disks at startup can take a long time. Meanwhile, the node sends heartbeats but is
//! not serving, so it is marked down. It is not marked out while its heartbeats continue, because
//! the node itself detects a hung disk and reports it as poisoned. A node of an older release
//! reports no per-disk status, so a hung disk would go unnoticed. Such a node is marked out if it
//! is still opening its disks after six times the normal out timeout.
//!
//! Each gateway holds a lease, which is its session with the metadata service. The lease delays
//! garbage collection of everything deleted since the gateway's last heartbeat, so a silent
//! gateway's lease must be ended. This is safe even if the gateway was only suspended. Its later
//! commits under that lease are rejected, and it then acquires a new lease.

use crate::server::ReplicaCore;
use crate::server::cluster::{ActivityMonitor, LastHeartbeat, LinkMonitor};
use std::cell::LazyCell;
use std::collections::{BTreeMap, HashSet};
use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::jobs::JobKind;
use tenfour_placement::{ClusterMap, Disk, DiskState, Node, NodeState, PlacementGroup, Slot};
use tenfour_types::limits::DATA_SHARDS;
use tenfour_types::{DiskId, LeaseId, Level, NodeId, Scaled};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Factor applied to `HeartbeatTimeouts::out_timeout` for a node that is opening its disks and
/// reports no per-disk status. Such a node must still be marked out eventually, since one of its
/// disks may be hung.
const OPENING_TIMEOUT_FACTOR: u32 = 6;
/// Factor applied to `HeartbeatTimeouts::down_timeout` for a node that has not yet sent a heartbeat
/// to this leader.
const NO_HEARTBEAT_TIMEOUT_FACTOR: u32 = 2;

/// Heartbeat timeouts. The suspect timeout is not here, since it only affects status reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::server) struct HeartbeatTimeouts {
    /// Time without a heartbeat after which a node is marked down.
    pub(in crate::server) down_timeout: Duration,
    /// Time without a heartbeat after which a node is marked out; `None` disables this.
    pub(in crate::server) out_timeout: Option<Duration>,
    /// Time without a heartbeat after which a gateway's lease is ended; `None` disables this.
    pub(in crate::server) lease_timeout: Option<Duration>,
}

pub(in crate::server) async fn run(core: Arc<ReplicaCore>) {
    let mut elected_at: Option<Instant> = None;
    let mut ticker = tokio::time::interval(POLL_INTERVAL.scaled());
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        if !core.is_leader(0) {
            elected_at = None;
            core.cluster_state.node_heartbeats.lock().clear();
            core.cluster_state.lease_heartbeats.lock().clear();
            *core.cluster_state.link_monitor.lock() = LinkMonitor::default();
            *core.cluster_state.activity_monitor.lock() = ActivityMonitor::default();
            core.cluster_state.reset_claim_monitor();
            continue;
        }
        let leadership_started_at = *elected_at.get_or_insert_with(Instant::now);
        let Ok(view) = core.cluster_state.local_view() else {
            continue;
        };
        let mut commands = {
            let node_heartbeats = core.cluster_state.node_heartbeats.lock();
            let observations = HeartbeatObservations {
                heartbeats: &node_heartbeats,
                leadership_started_at,
                now: Instant::now(),
            };
            let mut timeouts = core.heartbeat_timeouts;
            if crate::server::cluster::maintenance_seconds_left(&view.job_settings) > 0 {
                timeouts.out_timeout = None;
            }
            let mut link_monitor = core.cluster_state.link_monitor.lock();
            link_monitor.update(
                &node_heartbeats,
                timeouts.down_timeout / 2,
                observations.now,
            );
            core.cluster_state.activity_monitor.lock().update(
                &node_heartbeats,
                link_monitor.gateway_reports(),
                view.job_settings.paused.contains(JobKind::Repair.name()),
                observations.now,
            );
            let isolated_since = link_monitor.isolated_since();
            let mut commands = plan_node_and_disk_changes(&view.map, &observations, timeouts);
            commands.retain(|command| {
                !matches!(command, ClusterCommand::SetNodeState { node, .. } if isolated_since.contains_key(node))
            });
            commands.extend(plan_isolated_nodes(
                &view.map,
                &observations,
                isolated_since,
                timeouts,
            ));
            commands
        };
        // At the first feature level, gateways send no heartbeats, so leases must not expire.
        let lease_timeout = core
            .heartbeat_timeouts
            .lease_timeout
            .filter(|_| view.overview.feature_level > Level::FIRST);
        commands.extend(plan_lease_expiries(
            &mut core.cluster_state.lease_heartbeats.lock(),
            &view.overview.leases,
            Instant::now(),
            lease_timeout,
        ));
        for command in commands {
            tracing::info!(
                ?command,
                "the failure detector is proposing to change the state of a node, a disk or a gateway's lease"
            );
            core.try_commit(command).await;
        }
    }
}

/// The storage nodes' heartbeats that the leader has received, and the times needed to measure each
/// node's silence.
struct HeartbeatObservations<'a> {
    heartbeats: &'a BTreeMap<NodeId, LastHeartbeat>,
    leadership_started_at: Instant,
    now: Instant,
}

impl HeartbeatObservations<'_> {
    fn time_since(&self, last_seen_at: Option<Instant>) -> Duration {
        self.now
            .saturating_duration_since(last_seen_at.unwrap_or(self.leadership_started_at))
    }
}

fn plan_node_and_disk_changes(
    map: &ClusterMap,
    observations: &HeartbeatObservations<'_>,
    timeouts: HeartbeatTimeouts,
) -> Vec<ClusterCommand> {
    let mut commands = Vec::new();
    // This check scans every placement group, so evaluate it lazily and at most once.
    let has_enough_shards = LazyCell::new(|| can_rebuild_all_shards(map, observations.heartbeats));
    // `map.nodes` and the heartbeats are both sorted by node id, so they can be joined in one pass.
    let mut heartbeats = observations.heartbeats.iter().peekable();
    for (&node, node_info) in &map.nodes {
        while heartbeats
            .next_if(|(other_node_id, _)| **other_node_id < node)
            .is_some()
        {}
        let last_heartbeat = heartbeats
            .next_if(|(other_node_id, _)| **other_node_id == node)
            .map(|(_, last_heartbeat)| last_heartbeat);
        let last_serving_at = last_heartbeat.and_then(|heartbeat| heartbeat.last_serving_at);
        let time_since_heartbeat =
            observations.time_since(last_heartbeat.map(|heartbeat| heartbeat.received_at));
        let time_not_serving = observations.time_since(last_serving_at);
        let reports_disk_status =
            last_heartbeat.is_some_and(|heartbeat| !heartbeat.offline_disks.is_empty());
        let is_stuck_opening = |out_timeout: Duration| {
            !reports_disk_status && time_not_serving > out_timeout * OPENING_TIMEOUT_FACTOR
        };
        let is_past_out_timeout = timeouts.out_timeout.is_some_and(|out_timeout| {
            time_since_heartbeat > out_timeout || is_stuck_opening(out_timeout)
        });
        let down_timeout = if last_heartbeat.is_some() {
            timeouts.down_timeout
        } else {
            timeouts.down_timeout * NO_HEARTBEAT_TIMEOUT_FACTOR
        };
        let new_state = match node_info.state {
            NodeState::Up if time_not_serving > down_timeout => Some(NodeState::Down),
            NodeState::Down
                if time_not_serving <= timeouts.down_timeout && last_serving_at.is_some() =>
            {
                Some(NodeState::Up)
            }
            NodeState::Down if is_past_out_timeout && *has_enough_shards => Some(NodeState::Out),
            _ => None,
        };
        commands.extend(new_state.map(|state| ClusterCommand::SetNodeState { node, state }));
        let poisoned_disks = last_heartbeat
            .into_iter()
            .flat_map(|heartbeat| &heartbeat.poisoned_disks)
            .filter(|disk_id| {
                let disk = map.disks.get(disk_id);
                disk.is_some_and(|disk| disk.node == node && disk.state != DiskState::Poisoned)
            });
        commands
            .extend(poisoned_disks.map(|&disk_id| ClusterCommand::PoisonDisk { disk: disk_id }));
    }
    commands
}

fn plan_isolated_nodes(
    map: &ClusterMap,
    observations: &HeartbeatObservations<'_>,
    isolated_since: &BTreeMap<NodeId, Instant>,
    timeouts: HeartbeatTimeouts,
) -> Vec<ClusterCommand> {
    let plan_node = |(&node, &since): (&NodeId, &Instant)| {
        let is_past_out_timeout = timeouts
            .out_timeout
            .is_some_and(|timeout| observations.time_since(Some(since)) > timeout);
        let state = match map.nodes.get(&node)?.state {
            NodeState::Up => NodeState::Down,
            NodeState::Down
                if is_past_out_timeout && can_rebuild_all_shards(map, observations.heartbeats) =>
            {
                NodeState::Out
            }
            _ => return None,
        };
        Some(ClusterCommand::SetNodeState { node, state })
    };
    isolated_since.iter().filter_map(plan_node).collect()
}

/// Runs one detector pass on the given heartbeats and times, for benchmarks.
#[cfg(feature = "bench")]
pub(in crate::server) fn detect(
    map: &ClusterMap,
    heartbeats: &BTreeMap<NodeId, LastHeartbeat>,
    leadership_started_at: Instant,
    now: Instant,
    timeouts: HeartbeatTimeouts,
) -> Vec<ClusterCommand> {
    plan_node_and_disk_changes(
        map,
        &HeartbeatObservations {
            heartbeats,
            leadership_started_at,
            now,
        },
        timeouts,
    )
}

/// Returns commands that end the leases of silent gateways. For a lease that is seen for the first
/// time, the timeout starts at `now`.
fn plan_lease_expiries(
    last_heartbeat_by_lease: &mut BTreeMap<LeaseId, Instant>,
    leases: &[(LeaseId, String)],
    now: Instant,
    lease_timeout: Option<Duration>,
) -> Vec<ClusterCommand> {
    last_heartbeat_by_lease.retain(|lease_id, _| {
        leases
            .iter()
            .any(|(active_lease_id, _)| active_lease_id == lease_id)
    });
    let is_expired = |lease_id: &LeaseId| {
        let last_heartbeat_at = *last_heartbeat_by_lease.entry(*lease_id).or_insert(now);
        lease_timeout
            .is_some_and(|timeout| now.saturating_duration_since(last_heartbeat_at) > timeout)
    };
    let lease_ids = leases.iter().map(|(lease_id, _)| *lease_id);
    lease_ids
        .filter(is_expired)
        .map(|lease| ClusterCommand::EndLease { lease })
        .collect()
}

/// Returns whether every placement group has at least ten shards in service, which is enough to
/// rebuild the other four. Shards on down nodes or on unhealthy disks do not count.
///
/// A slot is one of a placement group's 14 shard positions. All slots are checked, because older
/// stripes may use them all even if new stripes use fewer.
fn can_rebuild_all_shards(map: &ClusterMap, heartbeats: &BTreeMap<NodeId, LastHeartbeat>) -> bool {
    let serving_disks = serving_disks(map, heartbeats);
    // A slot that is being moved counts only if its new disk and all its source disks are serving.
    // Shards written since the move started are only on the new disk. Older shards may be on any of
    // the source disks.
    let is_slot_available = |slot: &&Slot| {
        iter::once(&slot.disk)
            .chain(&slot.sources)
            .all(|disk_id| serving_disks.contains(disk_id))
    };
    let available_shard_count = |placement_group: &PlacementGroup| {
        placement_group
            .slots
            .iter()
            .filter(is_slot_available)
            .count()
    };
    map.groups
        .iter()
        .all(|placement_group| available_shard_count(placement_group) >= DATA_SHARDS)
}

/// Returns the disks that can serve reads. Building this set once is cheaper than checking the disk
/// of every slot, since there are a hundred times as many slots as disks.
///
/// A node that has not sent this leader a heartbeat yet is assumed to have failed together with the
/// previous leader, even if the map still shows it as up.
fn serving_disks(
    map: &ClusterMap,
    heartbeats: &BTreeMap<NodeId, LastHeartbeat>,
) -> HashSet<DiskId> {
    let reported_disks = heartbeats
        .values()
        .flat_map(|heartbeat| &heartbeat.disk_statuses);
    let unhealthy_disks: HashSet<DiskId> = reported_disks
        .filter(|disk_status| !disk_status.healthy)
        .map(|disk_status| disk_status.disk)
        .collect();
    let is_node_available =
        |(id, node): &(&NodeId, &Node)| node.state == NodeState::Up && heartbeats.contains_key(id);
    let available_nodes: HashSet<NodeId> = map
        .nodes
        .iter()
        .filter(is_node_available)
        .map(|(id, _)| *id)
        .collect();
    let is_serving = |(id, disk): &(&DiskId, &Disk)| {
        disk.state.is_in_service()
            && available_nodes.contains(&disk.node)
            && !unhealthy_disks.contains(id)
    };
    map.disks
        .iter()
        .filter(is_serving)
        .map(|(id, _)| *id)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::cluster::{
        GcProgress, OfflineDisk, RepairProgress, ScrubProgress,
    };
    use tenfour_placement::{plan, rebalance};
    use tenfour_types::shard_service::DiskStatus;

    const TIMEOUTS: HeartbeatTimeouts = HeartbeatTimeouts {
        down_timeout: Duration::from_secs(3),
        out_timeout: Some(Duration::from_secs(60)),
        lease_timeout: None,
    };

    /// A leader with a manual clock, whose commands are applied immediately.
    struct MockLeader {
        map: ClusterMap,
        heartbeats: BTreeMap<NodeId, LastHeartbeat>,
        leadership_started_at: Instant,
        now: Instant,
    }

    impl MockLeader {
        fn new(node_count: u32) -> Self {
            let mut map = ClusterMap::default();
            for id in 1..=node_count {
                let node = Node {
                    endpoints: Vec::new(),
                    rack: "r".to_owned(),
                    state: NodeState::Up,
                };
                map.nodes.insert(NodeId(id), node);
                let disk = Disk {
                    node: NodeId(id),
                    weight: 1,
                    state: DiskState::Up,
                };
                map.disks.insert(DiskId(id), disk);
            }
            map.groups = plan(&map, 16);
            let now = Instant::now();
            Self {
                map,
                heartbeats: BTreeMap::new(),
                leadership_started_at: now,
                now,
            }
        }

        fn receive_heartbeat(&mut self, node_id: u32, poisoned_disk_ids: &[u32]) {
            let poisoned_disks = poisoned_disk_ids.iter().map(|id| DiskId(*id)).collect();
            let repair = RepairProgress::default();
            let gc = GcProgress::default();
            let scrub = ScrubProgress::default();
            let received_at = self.now;
            let last_serving_at = Some(self.now);
            let disk_statuses = Vec::new();
            let offline_disks = Vec::new();
            let clock_reading = None;
            let heartbeat = LastHeartbeat {
                received_at,
                last_serving_at,
                poisoned_disks,
                repair,
                gc,
                scrub,
                disk_statuses,
                offline_disks,
                disk_metrics: Vec::new(),
                clock_reading,
            };
            self.heartbeats.insert(NodeId(node_id), heartbeat);
        }

        /// Advances the clock while `node_id` is opening its disks and reports `offline_disks`.
        fn advance_while_opening(
            &mut self,
            seconds: u64,
            node_id: u32,
            offline_disks: &[OfflineDisk],
        ) {
            for _ in 0..seconds {
                self.advance_clock(1, &[node_id]);
                let heartbeat = self.heartbeats.get_mut(&NodeId(node_id)).unwrap();
                (heartbeat.received_at, heartbeat.offline_disks) =
                    (self.now, offline_disks.to_vec());
            }
        }

        /// Advances the clock while all nodes except `silent_node_ids` send heartbeats.
        fn advance_clock(&mut self, seconds: u64, silent_node_ids: &[u32]) {
            for _ in 0..seconds * 2 {
                self.now += Duration::from_millis(500);
                let node_ids: Vec<u32> = self.map.nodes.keys().map(|node_id| node_id.0).collect();
                node_ids
                    .into_iter()
                    .filter(|node_id| !silent_node_ids.contains(node_id))
                    .for_each(|node_id| self.receive_heartbeat(node_id, &[]));
                self.detect_and_apply();
            }
        }

        fn detect_and_apply(&mut self) {
            let observations = HeartbeatObservations {
                heartbeats: &self.heartbeats,
                leadership_started_at: self.leadership_started_at,
                now: self.now,
            };
            for command in plan_node_and_disk_changes(&self.map, &observations, TIMEOUTS) {
                match command {
                    ClusterCommand::SetNodeState { node, state } => {
                        let node_info = self.map.nodes.get_mut(&node).unwrap();
                        let is_marked_out = state == NodeState::Out;
                        node_info.state = state;
                        if is_marked_out {
                            self.map.groups = rebalance(&self.map.groups, &self.map);
                        }
                    }
                    ClusterCommand::PoisonDisk { disk } => {
                        self.map.disks.get_mut(&disk).unwrap().state = DiskState::Poisoned;
                    }
                    other => panic!("{other:?}"),
                }
            }
        }

        fn node_state(&self, node_id: u32) -> NodeState {
            self.map.nodes[&NodeId(node_id)].state
        }

        fn count_in_state(&self, state: NodeState) -> usize {
            self.map
                .nodes
                .values()
                .filter(|node| node.state == state)
                .count()
        }
    }

    #[test]
    fn silent_node_is_marked_down_then_out() {
        let mut leader = MockLeader::new(14);
        leader.advance_clock(10, &[]);
        assert_eq!(leader.count_in_state(NodeState::Up), 14);
        leader.advance_clock(3, &[5]);
        assert_eq!(leader.node_state(5), NodeState::Up);
        leader.advance_clock(1, &[5]);
        assert_eq!(leader.node_state(5), NodeState::Down);
        leader.advance_clock(1, &[]);
        assert_eq!(
            leader.node_state(5),
            NodeState::Up,
            "a briefly silent node is up again"
        );
        leader.advance_clock(60, &[5]);
        assert_eq!(leader.node_state(5), NodeState::Down);
        leader.advance_clock(1, &[5]);
        assert_eq!(leader.node_state(5), NodeState::Out);
        leader.advance_clock(10, &[]);
        assert_eq!(
            leader.node_state(5),
            NodeState::Out,
            "only an operator can bring back a node that is out"
        );
    }

    #[test]
    fn opening_node_is_down_with_longer_out_timeout() {
        let mut leader = MockLeader::new(14);
        leader.advance_clock(10, &[]);
        leader.advance_while_opening(3, 5, &[]);
        assert_eq!(
            leader.node_state(5),
            NodeState::Up,
            "a short delay does not mark the node down"
        );
        leader.advance_while_opening(350, 5, &[]);
        assert_eq!(leader.node_state(5), NodeState::Down);
        leader.advance_clock(1, &[]);
        assert_eq!(leader.node_state(5), NodeState::Up);
        leader.advance_while_opening(361, 5, &[]);
        assert_eq!(
            leader.node_state(5),
            NodeState::Out,
            "a node that never finishes opening its disks is marked out"
        );
    }

    #[test]
    fn opening_node_that_reports_disks_is_never_marked_out() {
        let mut leader = MockLeader::new(14);
        leader.advance_clock(10, &[]);
        leader.advance_while_opening(
            7200,
            5,
            &[OfflineDisk {
                disk: DiskId(5),
                is_opening: true,
                ..OfflineDisk::default()
            }],
        );
        assert_eq!(leader.node_state(5), NodeState::Down);
        leader.advance_clock(61, &[5]);
        assert_eq!(
            leader.node_state(5),
            NodeState::Out,
            "a silent node is marked out"
        );
    }

    #[test]
    fn no_node_is_marked_out_if_too_few_shards_would_remain() {
        let mut leader = MockLeader::new(14);
        leader.advance_clock(120, &[1, 2, 3, 4, 5]);
        assert_eq!(
            (
                leader.count_in_state(NodeState::Down),
                leader.count_in_state(NodeState::Out)
            ),
            (5, 0)
        );
        leader.advance_clock(1, &[1, 2, 3, 4]);
        assert_eq!(
            (leader.node_state(5), leader.count_in_state(NodeState::Out)),
            (NodeState::Up, 4),
            "ten shards remain"
        );
        // Nothing has been rebuilt yet, so marking a fifth node out would remove shards that repair
        // needs.
        leader.advance_clock(120, &[1, 2, 3, 4, 6]);
        assert_eq!(leader.node_state(6), NodeState::Down);
        leader
            .map
            .groups
            .iter_mut()
            .flat_map(|placement_group| &mut placement_group.slots)
            .for_each(|slot| slot.sources.clear());
        leader.advance_clock(1, &[1, 2, 3, 4, 6]);
        assert_eq!(leader.node_state(6), NodeState::Out);
    }

    #[test]
    fn unhealthy_disk_is_not_a_repair_source() {
        let unhealthy_disk = DiskStatus {
            disk: DiskId(14),
            healthy: false,
            shards: 9,
            used_bytes: 9,
            capacity_bytes: 9,
            flushes: 0,
        };
        for (disk_statuses, expected_state) in [
            (vec![], NodeState::Out),
            (vec![unhealthy_disk], NodeState::Down),
        ] {
            let mut leader = MockLeader::new(14);
            leader.advance_clock(10, &[1, 2, 3, 4]);
            let silent_since = leader.now;
            leader.now += Duration::from_secs(61);
            (5..=14).for_each(|node_id| leader.receive_heartbeat(node_id, &[]));
            leader
                .heartbeats
                .get_mut(&NodeId(14))
                .unwrap()
                .disk_statuses = disk_statuses;
            assert!(leader.heartbeats[&NodeId(13)].received_at > silent_since);
            leader.detect_and_apply();
            assert!(
                (1..=4).all(|node| leader.node_state(node) == expected_state),
                "{expected_state:?}"
            );
        }
    }

    #[test]
    fn node_lost_with_previous_leader_is_not_a_repair_source() {
        let mut leader = MockLeader::new(14);
        leader.advance_clock(10, &[1, 2, 3, 4]);
        (leader.leadership_started_at, leader.heartbeats) = (leader.now, BTreeMap::new());
        leader.now += Duration::from_secs(61);
        (6..=14).for_each(|node_id| leader.receive_heartbeat(node_id, &[]));
        leader.detect_and_apply();
        assert_eq!(
            (
                leader.count_in_state(NodeState::Down),
                leader.count_in_state(NodeState::Out)
            ),
            (5, 0),
            "only nine shards remain"
        );
    }

    #[test]
    fn three_node_cluster_marks_no_node_out() {
        let mut leader = MockLeader::new(3);
        leader.advance_clock(120, &[3]);
        assert_eq!(
            leader.node_state(3),
            NodeState::Down,
            "nine shards are left"
        );
    }

    #[test]
    fn node_holding_the_only_copies_of_new_shards_is_not_marked_out() {
        let mut leader = MockLeader::new(14);
        let placement_group = &mut leader.map.groups[0];
        let source_disk = placement_group.slots[13].disk;
        let new_disk = placement_group.slots[0].disk;
        for slot in &mut placement_group.slots[..5] {
            (slot.disk, slot.sources) = (new_disk, vec![source_disk]);
        }
        leader.advance_clock(120, &[new_disk.0]);
        assert_eq!(leader.node_state(new_disk.0), NodeState::Down);
    }

    #[test]
    fn new_leader_restarts_all_timeouts() {
        let mut leader = MockLeader::new(14);
        leader.advance_clock(59, &[5]);
        assert_eq!(leader.node_state(5), NodeState::Down);
        (leader.leadership_started_at, leader.heartbeats) = (leader.now, BTreeMap::new());
        leader.detect_and_apply();
        assert_eq!(
            leader.node_state(5),
            NodeState::Down,
            "the node has sent no heartbeat"
        );
        leader.advance_clock(60, &[5]);
        assert_eq!(leader.node_state(5), NodeState::Down);
        leader.advance_clock(1, &[5]);
        assert_eq!(leader.node_state(5), NodeState::Out);
    }

    #[test]
    fn new_leader_waits_for_discovery_before_marking_nodes_down() {
        let mut leader = MockLeader::new(14);
        let all_node_ids: Vec<u32> = (1..=14).collect();
        leader.advance_clock(5, &all_node_ids);
        assert_eq!(leader.count_in_state(NodeState::Up), 14);
        leader.advance_clock(2, &[5]);
        assert_eq!(
            (leader.node_state(5), leader.count_in_state(NodeState::Up)),
            (NodeState::Down, 13),
            "a node that never contacts the new leader is marked down"
        );
        leader.advance_clock(4, &[6]);
        assert_eq!(
            leader.node_state(6),
            NodeState::Down,
            "the normal timeout applies after the first heartbeat"
        );
    }

    #[test]
    fn only_silent_gateway_loses_its_lease() {
        let started_at = Instant::now();
        let lease_timeout = Some(Duration::from_secs(60));
        let instant_at = |seconds| started_at + Duration::from_secs(seconds);
        let leases = [(LeaseId(1), "a".to_owned()), (LeaseId(2), "b".to_owned())];
        let mut last_heartbeat_by_lease = BTreeMap::from([(LeaseId(9), started_at)]);
        assert_eq!(
            plan_lease_expiries(
                &mut last_heartbeat_by_lease,
                &leases,
                instant_at(0),
                lease_timeout
            ),
            []
        );
        assert_eq!(
            last_heartbeat_by_lease.len(),
            2,
            "ended leases are forgotten"
        );
        last_heartbeat_by_lease.insert(LeaseId(2), instant_at(50));
        assert_eq!(
            plan_lease_expiries(
                &mut last_heartbeat_by_lease,
                &leases,
                instant_at(60),
                lease_timeout
            ),
            []
        );
        assert_eq!(
            plan_lease_expiries(&mut last_heartbeat_by_lease, &leases, instant_at(61), None),
            []
        );
        let expected = [ClusterCommand::EndLease { lease: LeaseId(1) }];
        assert_eq!(
            plan_lease_expiries(
                &mut last_heartbeat_by_lease,
                &leases,
                instant_at(61),
                lease_timeout
            ),
            expected
        );
    }

    #[test]
    fn node_can_poison_only_its_own_disks() {
        let mut leader = MockLeader::new(14);
        leader.receive_heartbeat(5, &[5, 6, 99]);
        leader.detect_and_apply();
        let poisoned_disks = leader
            .map
            .disks
            .iter()
            .filter(|(_, disk)| disk.state == DiskState::Poisoned);
        assert_eq!(poisoned_disks.map(|(id, _)| id.0).collect::<Vec<_>>(), [5]);
    }
}
