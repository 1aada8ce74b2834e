//! Combined heartbeats: this process sends each peer one heartbeat message for many Raft groups.
//! The message covers every group that this process leads and that the peer belongs to.
//!
//! openraft's own heartbeat is an empty AppendEntries, sent per group and follower several times a
//! second. That costs an idle group about 2 ms of CPU per second across its three replicas. A
//! combined heartbeat carries only each group's vote (term and leader id) and last applied index.
//! The peer replies with the groups that need a real AppendEntries.
//!
//! A group is *quiet* if its leader has applied all entries and its membership is not changing.
//! openraft's heartbeats and timer ticks are off while a group is quiet. The list below gives each
//! job of openraft's heartbeats, and how it is done without them.
//!
//! - *Renewing the leader's lease*, during which a follower neither campaigns nor votes for others.
//!   [`GroupLiveness`] records when the leader was last heard. The `election` module measures
//!   openraft's timeouts from that time. [`GroupLiveness::deny_vote_during_leader_lease`] rejects
//!   candidates as openraft would. Reads never rely on the lease, but confirm leadership with their
//!   own round of messages ([`read_index`]).
//! - *Announcing a new vote to followers, or to a deposed leader.* A follower accepts the heartbeat
//!   only if its persisted vote matches. Otherwise the leader sends a real AppendEntries, and
//!   openraft resolves the difference.
//! - *Propagating the commit index* after a lost message. A follower that has applied fewer entries
//!   than its leader requests a real AppendEntries.
//! - *Resending entries that a follower did not receive.* The leader does not apply entries until a
//!   majority has them. Until then the group is not quiet, so openraft's heartbeats run.
//! - *Detecting a follower that lost log entries.* A follower whose directory was rolled back
//!   either has applied fewer entries than its leader, or has just restarted. In both cases it
//!   requests a real AppendEntries.
//! - *Confirming the leader's quorum.* [`GroupLiveness::has_quorum`] dates each acknowledgement at
//!   the send time of its heartbeat. A follower may acknowledge while it is still persisting a
//!   newer vote. That is harmless, because it is equivalent to responding just before voting.
//! - *Showing that the leader's openraft core task is alive.* The core waits for each log flush, so
//!   a leader with a hung disk goes silent and is replaced. To preserve this, a combined heartbeat
//!   omits a group whose core has stalled for longer than a heartbeat interval. It also omits a
//!   group with a failed task.
//! - *Keeping a removed leader running* until the other members know of its removal. openraft does
//!   that on timer ticks. They stay on, because a group is not quiet during a membership change.
//!
//! Peers below feature level 3 do not support combined heartbeats. A group with such a member uses
//! openraft's heartbeats for all members.

mod read_index;

use super::{GroupNetwork, PeerLinks, TimeoutLogger, postcard_encoder};
use crate::raft::timing::RaftTiming;
use crate::raft_types::{Raft, Replica, Vote};
use openraft::metrics::RaftServerMetrics;
use openraft::raft::VoteResponse;
use openraft::{Membership, ServerState};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tenfour_metadata_client::net::{Frame, FrameKind, GROUP_HEARTBEATS_LEVEL, Link};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{HostPort, Level, Scaled};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

/// A leader's heartbeat for one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct GroupHeartbeat {
    group_id: u16,
    vote: Vote,
    /// The leader's last applied index.
    applied_index: u64,
}

/// A member's state, compared with the leader's heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FollowerStatus {
    UpToDate,
    /// The member follows this leader, but has applied fewer entries.
    Behind,
    /// The member follows another leader, or none yet.
    NotFollowing,
}

/// The response to a combined heartbeat. It lists the ids of the groups for which the responder
/// needs a real AppendEntries. The flag with each id is `true` if the responder follows the sender
/// but is behind. It is `false` if the responder does not follow the sender.
pub(crate) type GroupsNeedingAppend = Vec<(u16, bool)>;

/// Peers' replica ids, each with the link to that peer.
type PeerLinkList = Vec<(u64, Arc<Link>)>;

/// The liveness state of each group in this process.
#[derive(Default)]
pub(super) struct LivenessRegistry(Mutex<BTreeMap<u16, Weak<GroupLiveness>>>);

/// One group's liveness state, maintained by combined heartbeats.
pub(crate) struct GroupLiveness {
    raft: Raft,
    network: Arc<GroupNetwork>,
    /// Receives the index of the last entry that this replica has applied.
    applied_index: watch::Receiver<u64>,
    heartbeat_interval: Duration,
    /// How long after each heartbeat a follower neither campaigns nor votes for another candidate.
    leader_lease_duration: Duration,
    /// Delay between the expiry of the leader's lease and an election. It is random, so that the
    /// replicas do not all campaign at once.
    election_delay: Duration,
    /// When this follower last heard from its leader.
    last_heartbeat_at: Mutex<Option<Instant>>,
    /// When this follower last accepted an AppendEntries.
    last_append_at: Mutex<Option<Instant>>,
    /// Set while this replica is the leader.
    follower_acks: Mutex<Option<FollowerAcks>>,
    /// The replicas that confirmed this replica's leadership in the most recent ReadIndex round.
    last_read_index_quorum: Mutex<BTreeSet<u64>>,
}

/// A leader's record of its followers' acknowledgements.
struct FollowerAcks {
    vote: Vote,
    /// When this leader prepared its first combined heartbeat. Used as the acknowledgement time of
    /// peers that have not responded yet.
    started_at: Instant,
    /// Send time of the last heartbeat that each peer acknowledged.
    acknowledged_at: BTreeMap<u64, Instant>,
}

impl GroupLiveness {
    pub(in crate::raft) fn new_registered(
        raft: Raft,
        network: Arc<GroupNetwork>,
        applied_index: watch::Receiver<u64>,
        timing: RaftTiming,
    ) -> Arc<Self> {
        let heartbeat_interval = timing.heartbeat_interval.scaled();
        let leader_lease_duration = timing.election_timeout_max.scaled();
        let election_delay =
            rand::random_range(timing.election_timeout_min.scaled()..=leader_lease_duration);
        let last_heartbeat_at = Mutex::default();
        let follower_acks = Mutex::default();
        let group_id = network.group_id;
        let liveness = Arc::new(Self {
            raft,
            network,
            applied_index,
            heartbeat_interval,
            leader_lease_duration,
            election_delay,
            last_heartbeat_at,
            last_append_at: Mutex::default(),
            follower_acks,
            last_read_index_quorum: Mutex::default(),
        });
        liveness
            .network
            .links
            .liveness_registry
            .0
            .lock()
            .insert(group_id, Arc::downgrade(&liveness));
        liveness
    }

    /// Returns the time since the leader's last combined heartbeat, or `None` if there is no leader
    /// or the leader sends no combined heartbeats.
    pub(crate) fn time_since_leader_heartbeat(&self) -> Option<Duration> {
        let has_leader = self
            .network
            .persisted_vote
            .lock()
            .is_some_and(|vote| vote.committed);
        self.last_heartbeat_at
            .lock()
            .filter(|_| has_leader)
            .map(|heartbeat_at| heartbeat_at.elapsed())
    }

    pub(crate) fn record_append(&self) {
        *self.last_append_at.lock() = Some(Instant::now());
    }

    /// Whether this follower has heard from a leader within `leader_lease_duration`.
    pub(crate) fn has_live_leader(&self) -> bool {
        let time_since_append = self.last_append_at.lock().map(|at| at.elapsed());
        [self.time_since_leader_heartbeat(), time_since_append]
            .into_iter()
            .flatten()
            .any(|silence| silence <= self.leader_lease_duration)
    }

    /// Whether a follower should campaign if it has not heard from its leader for this long.
    pub(crate) fn is_election_due(&self, leader_silence: Duration) -> bool {
        leader_silence > self.leader_lease_duration + self.election_delay
    }

    /// Clears the time of the last combined heartbeat, and re-enables openraft's own timers.
    pub(crate) fn resume_openraft_timers(&self) {
        *self.last_heartbeat_at.lock() = None;
        self.raft.runtime_config().tick(true);
    }

    /// If this follower has heard from its leader within `leader_lease_duration`, returns a
    /// response that denies a candidate's vote request. Otherwise returns `None`.
    pub(crate) fn deny_vote_during_leader_lease(&self) -> Option<VoteResponse<u64>> {
        self.time_since_leader_heartbeat()
            .filter(|leader_silence| *leader_silence <= self.leader_lease_duration)?;
        let last_log_id = self.raft.data_metrics().borrow().last_log;
        let vote = (*self.network.persisted_vote.lock())?;
        Some(VoteResponse {
            vote,
            vote_granted: false,
            last_log_id,
        })
    }

    /// Whether a majority has acknowledged this leader within `max_age`. Returns `None` if
    /// openraft's own heartbeats are in use.
    pub(crate) fn has_quorum(&self, max_age: Duration) -> Option<bool> {
        let metrics = self.raft.server_metrics().borrow().clone();
        let follower_acks = self.follower_acks.lock();
        let follower_acks = follower_acks.as_ref()?;
        let has_recent_ack = |id: &u64| {
            *id == metrics.id
                || follower_acks
                    .acknowledged_at
                    .get(id)
                    .unwrap_or(&follower_acks.started_at)
                    .elapsed()
                    <= max_age
        };
        Some(has_majority(
            metrics.membership_config.membership(),
            has_recent_ack,
        ))
    }

    /// Whether `leader_vote` equals this replica's persisted vote and belongs to an elected leader.
    /// openraft calls the vote of an elected leader committed.
    pub(crate) fn follows_leader(&self, leader_vote: Vote) -> bool {
        leader_vote.committed && *self.network.persisted_vote.lock() == Some(leader_vote)
    }

    /// Handles a leader's heartbeat.
    fn on_heartbeat(&self, sender_id: u64, heartbeat: &GroupHeartbeat) -> FollowerStatus {
        if heartbeat.vote.leader_id.voted_for() != Some(sender_id)
            || !self.follows_leader(heartbeat.vote)
        {
            return FollowerStatus::NotFollowing;
        }
        *self.last_heartbeat_at.lock() = Some(Instant::now());
        self.raft.runtime_config().tick(false);
        if *self.applied_index.borrow() < heartbeat.applied_index {
            FollowerStatus::Behind
        } else {
            FollowerStatus::UpToDate
        }
    }

    /// Returns why the group has failed in this process, if it has. It fails when openraft's core
    /// task stops, or when another of its tasks fails.
    pub(crate) fn failure_reason(&self) -> Option<String> {
        let task_failure = self
            .network
            .supervisor
            .first_failure()
            .filter(|_| !is_planted(Bug::DeadRaftCoreIgnored));
        let core_error = || {
            self.raft
                .metrics()
                .borrow()
                .running_state
                .as_ref()
                .err()
                .map(ToString::to_string)
        };
        task_failure.map(str::to_owned).or_else(core_error)
    }

    /// Whether openraft is making no progress, because a log write is stuck or the group has
    /// failed. openraft keeps reporting a stalled leader as the leader.
    fn is_stalled(&self) -> bool {
        self.network.log.stall_duration() > self.heartbeat_interval
            || self.failure_reason().is_some()
    }

    /// Returns this group's heartbeat and its recipients. Returns `None` unless this replica is the
    /// leader and all connected members support combined heartbeats.
    ///
    /// Also turns openraft's own heartbeats and timer ticks off if the group is quiet, and on
    /// otherwise.
    fn prepare_heartbeat_and_timers(&self) -> Option<(GroupHeartbeat, PeerLinkList)> {
        if self.failure_reason().is_some() {
            // openraft's core may still be running although a task has failed. Disable its ticks,
            // so that it sends no heartbeats and starts no election.
            self.raft.runtime_config().tick(false);
        }
        if self.is_stalled() || self.network.is_yielding() {
            return None;
        }
        let metrics = self.raft.server_metrics().borrow().clone();
        let is_leading = is_leader(&metrics);
        let recipients = is_leading
            .then(|| self.heartbeat_recipients(&metrics))
            .flatten();
        let mut follower_acks = self.follower_acks.lock();
        let Some(recipients) = recipients else {
            // Fall back to openraft's own timers. A new leader's ticks may still be disabled from
            // when it was a follower.
            if follower_acks.take().is_some() || is_leading {
                self.raft.runtime_config().heartbeat(true);
                self.raft.runtime_config().tick(true);
            }
            return None;
        };
        if follower_acks
            .as_ref()
            .is_none_or(|acks| acks.vote != metrics.vote)
        {
            *follower_acks = Some(FollowerAcks {
                vote: metrics.vote,
                started_at: Instant::now(),
                acknowledged_at: BTreeMap::new(),
            });
        }
        let applied_index = *self.applied_index.borrow();
        let last_index = self
            .raft
            .data_metrics()
            .borrow()
            .last_log
            .map_or(0, |log_id| log_id.index);
        let is_quiet = last_index <= applied_index
            && has_stable_membership(metrics.membership_config.membership(), metrics.id);
        self.raft.runtime_config().heartbeat(!is_quiet);
        self.raft.runtime_config().tick(!is_quiet);
        Some((
            GroupHeartbeat {
                group_id: self.network.group_id,
                vote: metrics.vote,
                applied_index,
            },
            recipients,
        ))
    }

    /// Returns the other members, or `None` if one of them does not support combined heartbeats.
    fn heartbeat_recipients(
        &self,
        metrics: &RaftServerMetrics<u64, Replica>,
    ) -> Option<PeerLinkList> {
        let other_members = metrics
            .membership_config
            .membership()
            .nodes()
            .filter(|(id, _)| **id != metrics.id);
        let links = other_members.filter_map(|(id, replica)| {
            Some((*id, self.network.links.control_link(*id, replica).ok()?))
        });
        let links: PeerLinkList = links.collect();
        let lacks_combined_heartbeats = |link: &Link| {
            link.current_connection()
                .is_some_and(|connection| connection.max_feature_level < GROUP_HEARTBEATS_LEVEL)
        };
        (!links
            .iter()
            .any(|(_, link)| lacks_combined_heartbeats(link)))
        .then_some(links)
    }

    fn record_ack(&self, peer_id: u64, vote: Vote, sent_at: Instant) {
        if let Some(follower_acks) = self
            .follower_acks
            .lock()
            .as_mut()
            .filter(|acks| acks.vote == vote)
        {
            follower_acks.acknowledged_at.insert(peer_id, sent_at);
        }
    }
}

fn is_leader(metrics: &RaftServerMetrics<u64, Replica>) -> bool {
    metrics.state == ServerState::Leader && metrics.vote.committed
}

/// Whether no membership change is in progress and the leader is a voter.
fn has_stable_membership(membership: &Membership<u64, Replica>, leader_id: u64) -> bool {
    matches!(&membership.get_joint_config()[..], [voters] if voters.contains(&leader_id))
}

/// Whether a majority of the voters has acknowledged. A joint configuration needs a majority of
/// each voter set.
pub(in crate::raft) fn has_majority(
    membership: &Membership<u64, Replica>,
    has_acknowledged: impl Fn(&u64) -> bool,
) -> bool {
    let mut voter_sets = membership.get_joint_config().iter();
    voter_sets
        .all(|voters| voters.iter().filter(|id| has_acknowledged(id)).count() > voters.len() / 2)
}

impl PeerLinks {
    /// Handles the combined heartbeats from another process.
    pub(crate) fn on_heartbeats(
        &self,
        sender_id: u64,
        heartbeats: &[GroupHeartbeat],
    ) -> GroupsNeedingAppend {
        let groups_needing_append = heartbeats.iter().filter_map(|heartbeat| {
            let follower_status = self
                .liveness(heartbeat.group_id)
                .map(|liveness| liveness.on_heartbeat(sender_id, heartbeat));
            let is_up_to_date = follower_status == Some(FollowerStatus::UpToDate);
            (!is_up_to_date).then_some((
                heartbeat.group_id,
                follower_status == Some(FollowerStatus::Behind),
            ))
        });
        groups_needing_append.collect()
    }

    fn liveness(&self, group_id: u16) -> Option<Arc<GroupLiveness>> {
        self.liveness_registry.0.lock().get(&group_id)?.upgrade()
    }

    /// Prepares every group's heartbeat, and collects them by peer id and address. The address is
    /// part of the key because groups may temporarily disagree on a member's address.
    fn prepare_heartbeats_by_destination(
        &self,
    ) -> BTreeMap<(u64, HostPort), (Arc<Link>, Vec<GroupHeartbeat>)> {
        let liveness_states: Vec<Arc<GroupLiveness>> = self
            .liveness_registry
            .0
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .collect();
        let mut heartbeats_by_destination = BTreeMap::new();
        for (heartbeat, recipients) in liveness_states
            .iter()
            .filter_map(|liveness| liveness.prepare_heartbeat_and_timers())
        {
            for (peer_id, link) in recipients {
                let destination = (peer_id, link.address().clone());
                heartbeats_by_destination
                    .entry(destination)
                    .or_insert_with(|| (link, Vec::new()))
                    .1
                    .push(heartbeat);
            }
        }
        heartbeats_by_destination
    }

    async fn send_heartbeats_to_peer(
        &self,
        peer_id: u64,
        link: &Link,
        heartbeats: &[GroupHeartbeat],
        timeout: Duration,
    ) {
        let connection = match link.get_or_connect().await {
            Ok(connection) if connection.max_feature_level >= GROUP_HEARTBEATS_LEVEL => connection,
            Ok(_) => return,
            Err(error) => return error.log_rate_limited(Instant::now()),
        };
        let sent_at = Instant::now();
        let timeout_logger = TimeoutLogger::new(link.address(), timeout);
        let response = connection
            .request_with_timeout(
                timeout,
                FrameKind::GroupHeartbeats,
                0,
                postcard_encoder(&heartbeats),
            )
            .await;
        drop(timeout_logger);
        let Some(groups_needing_append) = response
            .ok()
            .as_ref()
            .and_then(decode_groups_needing_append)
        else {
            return;
        };
        for heartbeat in heartbeats {
            let Some(liveness) = self.liveness(heartbeat.group_id) else {
                continue;
            };
            let needed_append = groups_needing_append.get(&heartbeat.group_id);
            if needed_append.is_none_or(|is_following| *is_following) {
                liveness.record_ack(peer_id, heartbeat.vote, sent_at);
            }
            if needed_append.is_some() {
                let _ = liveness.raft.trigger().heartbeat().await;
            }
        }
    }
}

fn decode_groups_needing_append(response: &Frame) -> Option<BTreeMap<u16, bool>> {
    let groups = (response.kind == FrameKind::Success)
        .then(|| response.decode::<GroupsNeedingAppend>())
        .flatten()?;
    Some(groups.into_iter().collect())
}

/// Sends combined heartbeats for the lifetime of the process. Each peer is served by its own task,
/// so that an unresponsive peer does not delay the others.
pub(crate) async fn run_combined_heartbeats(links: Arc<PeerLinks>, timing: RaftTiming) {
    if Level::process_max() < GROUP_HEARTBEATS_LEVEL {
        return std::future::pending().await;
    }
    let heartbeat_interval = timing.heartbeat_interval.scaled();
    let mut send_tasks: BTreeMap<(u64, HostPort), JoinHandle<()>> = BTreeMap::new();
    let mut ticker = tokio::time::interval(heartbeat_interval);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        send_tasks.retain(|_, task| !task.is_finished());
        for (destination, (link, heartbeats)) in links.prepare_heartbeats_by_destination() {
            let peer_id = destination.0;
            let links = Arc::clone(&links);
            send_tasks.entry(destination).or_insert_with(|| {
                tokio::spawn(async move {
                    links
                        .send_heartbeats_to_peer(peer_id, &link, &heartbeats, heartbeat_interval)
                        .await;
                })
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn build_membership(voter_sets: &[&[u64]]) -> Membership<u64, Replica> {
        let voter_sets: Vec<BTreeSet<u64>> = voter_sets
            .iter()
            .map(|voter_ids| voter_ids.iter().copied().collect())
            .collect();
        let member_ids: BTreeSet<u64> = voter_sets.iter().flatten().copied().collect();
        let nodes: BTreeMap<u64, Replica> = member_ids
            .into_iter()
            .map(|id| (id, Replica::default()))
            .collect();
        Membership::new(voter_sets, nodes)
    }

    #[test]
    fn joint_membership_needs_majority_of_each_voter_set() {
        let has_quorum = |voter_sets: &[&[u64]], acknowledged_ids: &[u64]| {
            has_majority(&build_membership(voter_sets), |id| {
                acknowledged_ids.contains(id)
            })
        };
        assert!(
            has_quorum(&[&[1, 2, 3]], &[1, 2])
                && !has_quorum(&[&[1, 2, 3]], &[1])
                && !has_quorum(&[&[1, 2]], &[1])
        );
        assert!(has_quorum(&[&[1]], &[1]));
        let joint_config: &[&[u64]] = &[&[1, 2, 3], &[1, 4, 5]];
        assert!(has_quorum(joint_config, &[1, 2, 4]) && !has_quorum(joint_config, &[1, 2, 3]));
    }

    #[test]
    fn membership_is_unstable_during_change() {
        let is_membership_stable = |voter_sets: &[&[u64]], leader_id| {
            has_stable_membership(&build_membership(voter_sets), leader_id)
        };
        assert!(is_membership_stable(&[&[1, 2, 3]], 1));
        assert!(
            !is_membership_stable(&[&[2, 3]], 1),
            "a removed leader must step down"
        );
        assert!(!is_membership_stable(&[&[1, 2, 3], &[1, 2, 4]], 1));
    }
}
