//! Heartbeats: one message to each peer for all groups that are led here and that it is a member of.
//!
//! openraft sends an empty `AppendEntries` for each group and follower, several times a second, which costs a group that does nothing some 2 ms of CPU a
//! second over its three replicas. Here a leader's process tells each peer the vote and the last applied entry of its groups, and the peer answers with those
//! that need the real thing. openraft's heartbeats and ticks are off while a group is quiet. What an empty `AppendEntries` does, and who does it instead:
//!
//! - *It renews the leader's lease*, by which a follower neither stands for election nor votes for others. [`GroupLiveness`] notes when the leader was heard, `election`
//!   stands by that, with openraft's bounds, and [`GroupLiveness::lease_rejection`] says what openraft says to candidates meanwhile. A lease says nothing about data: what is read is
//!   confirmed by a round of messages of its own ([`read_index`]), each sent after the question came.
//! - *It tells a new leader's vote, or a replaced leader of a newer one.* Only a follower whose vote on the disk is that of the message is content; to
//!   any other the leader sends the real thing, and openraft draws the conclusion.
//! - *It tells what is committed*, where that message was lost. A follower that has applied less than its leader asks for the real thing.
//! - *It sends again what a follower did not take.* So a leader with entries that it has not applied, which a majority may lack, is not quiet.
//! - *It finds a follower whose log is not what it was.* One that was rolled back has applied less, or has just started, and asks for the real thing.
//! - *It tells the leader that it is followed.* [`GroupLiveness::has_quorum`] counts the answers, by when their questions were sent. A vote that was
//!   just given and is not on the disk yet makes no difference: who gives one may as well have answered just before.
//! - *It shows that the leader's core goes on.* That waits for each flush of its log, so a leader whose disk hangs falls silent and is replaced. Here nothing is
//!   said of a group whose core has waited for longer than a heartbeat, or that has lost a task.
//! - *It lets a leader go on that is no member any more* until others know: that is a tick's work, and a leader whose members change is not quiet.
//!
//! Peers below level 3 know no such message. A group with one of them has openraft's heartbeats, for all of its members.

mod read_index;

use super::{GroupNetwork, PeerLinks, TimeoutLogger, encode};
use crate::raft::timing::RaftTiming;
use crate::raft_types::{Raft, Replica, Vote};
use openraft::metrics::RaftServerMetrics;
use openraft::raft::VoteResponse;
use openraft::{Membership, ServerState};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tenfour_metadata_client::net::{Frame, GROUP_HEARTBEATS, Kind, Link};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{HostPort, Level, Scaled};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

/// What a leader says of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct GroupHeartbeat {
    group: u16,
    vote: Vote,
    /// The index of the last entry that it applied.
    applied: u64,
}

/// What a member says to its leader's heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum HeartbeatReply {
    UpToDate,
    /// It follows, and has applied less.
    Behind,
    /// It follows another, or nobody yet.
    NotFollowing,
}

/// The groups that need openraft's own heartbeat, and whether they follow the leader nevertheless.
pub(crate) type FallbackGroups = Vec<(u16, bool)>;

/// By id.
type Peers = Vec<(u64, Arc<Link>)>;

/// The groups of this process.
#[derive(Default)]
pub(super) struct LivenessRegistry(Mutex<BTreeMap<u16, Weak<GroupLiveness>>>);

/// What a group knows by these heartbeats.
pub(crate) struct GroupLiveness {
    raft: Raft,
    network: Arc<GroupNetwork>,
    /// The index of the last entry that was applied.
    applied: watch::Receiver<u64>,
    /// Between two of them.
    heartbeat: Duration,
    /// A leader is followed for so long after it was heard.
    lease: Duration,
    /// Beyond its lease: another time for each replica, so that not all stand at once.
    election_delay: Duration,
    /// When a follower heard its leader.
    last_heard: Mutex<Option<Instant>>,
    /// Where this replica leads.
    leadership: Mutex<Option<Leadership>>,
}

/// Who follows.
struct Leadership {
    vote: Vote,
    /// A majority elected it not long before.
    since: Instant,
    /// By peer: when the last question was sent that it answered.
    acknowledged_at: BTreeMap<u64, Instant>,
}

impl GroupLiveness {
    pub(in crate::raft) fn start(
        raft: Raft,
        network: Arc<GroupNetwork>,
        applied: watch::Receiver<u64>,
        timing: RaftTiming,
    ) -> Arc<Self> {
        let (heartbeat, lease) = (timing.heartbeat.scaled(), timing.election_max.scaled());
        let election_delay = rand::random_range(timing.election_min.scaled()..=lease);
        let (last_heard, leadership, group) = (Mutex::default(), Mutex::default(), network.group);
        let this = Arc::new(Self {
            raft,
            network,
            applied,
            heartbeat,
            lease,
            election_delay,
            last_heard,
            leadership,
        });
        this.network.links.liveness.0.lock().insert(group, Arc::downgrade(&this));
        this
    }

    /// For how long the leader has not been heard by these heartbeats; `None` when there is no leader, or none that sends them.
    pub(crate) fn leader_silence(&self) -> Option<Duration> {
        let has_leader = self.network.vote.lock().is_some_and(|vote| vote.committed);
        self.last_heard.lock().filter(|_| has_leader).map(|last_heard| last_heard.elapsed())
    }

    /// Whether a follower that has not heard its leader for so long stands for election.
    pub(crate) fn is_overdue(&self, leader_silence: Duration) -> bool {
        leader_silence > self.lease + self.election_delay
    }

    /// From now on openraft's own clocks count again.
    pub(crate) fn reset(&self) {
        *self.last_heard.lock() = None;
        self.raft.runtime_config().tick(true);
    }

    /// The answer to a candidate while a leader has its lease.
    pub(crate) fn lease_rejection(&self) -> Option<VoteResponse<u64>> {
        self.leader_silence().filter(|leader_silence| *leader_silence <= self.lease)?;
        let last_log_id = self.raft.data_metrics().borrow().last_log;
        let vote = (*self.network.vote.lock())?;
        Some(VoteResponse { vote, vote_granted: false, last_log_id })
    }

    /// Whether a majority has followed this leader within this time; `None` where openraft's own heartbeats tell.
    pub(crate) fn has_quorum(&self, within: Duration) -> Option<bool> {
        let metrics = self.raft.server_metrics().borrow().clone();
        let leadership = self.leadership.lock();
        let leadership = leadership.as_ref()?;
        let follows = |id: &u64| {
            *id == metrics.id
                || leadership.acknowledged_at.get(id).unwrap_or(&leadership.since).elapsed() <= within
        };
        Some(has_majority(metrics.membership_config.membership(), follows))
    }

    /// Whether this replica follows who leads by this vote: it has no other one on its disk.
    pub(crate) fn follows(&self, leader: Vote) -> bool {
        leader.committed && *self.network.vote.lock() == Some(leader)
    }

    /// A leader's heartbeat: what this replica has to say to it.
    fn on_heartbeat(&self, from: u64, heartbeat: &GroupHeartbeat) -> HeartbeatReply {
        if heartbeat.vote.leader_id.voted_for() != Some(from) || !self.follows(heartbeat.vote) {
            return HeartbeatReply::NotFollowing;
        }
        *self.last_heard.lock() = Some(Instant::now());
        self.raft.runtime_config().tick(false);
        if *self.applied.borrow() < heartbeat.applied {
            HeartbeatReply::Behind
        } else {
            HeartbeatReply::UpToDate
        }
    }

    /// Why the group cannot continue in this process: its core has stopped, or one of its tasks has failed.
    pub(crate) fn failure(&self) -> Option<String> {
        let failed = self.network.supervisor.failure().filter(|_| !is_planted(Bug::DeadCoreIgnored));
        let stopped = || self.raft.metrics().borrow().running_state.as_ref().err().map(ToString::to_string);
        failed.map(str::to_owned).or_else(stopped)
    }

    /// Whether openraft does nothing for the group, because its log is not written, or because it has ended: then it goes on to say that it leads.
    fn is_stalled(&self) -> bool {
        self.network.log.stall_duration() > self.heartbeat || self.failure().is_some()
    }

    /// Where this replica leads, and all members that are connected know these heartbeats: what it says, and to whom. Has openraft do what is left.
    fn next_heartbeat(&self) -> Option<(GroupHeartbeat, Peers)> {
        if self.failure().is_some() {
            // The core may have outlived the failed task. Without ticks it sends no heartbeats and starts no election.
            self.raft.runtime_config().tick(false);
        }
        if self.is_stalled() {
            return None;
        }
        let metrics = self.raft.server_metrics().borrow().clone();
        let leads = is_leader(&metrics);
        let peers = leads.then(|| self.peers(&metrics)).flatten();
        let mut leadership = self.leadership.lock();
        let Some(peers) = peers else {
            // Who leads may have followed before, without a clock of its own.
            if leadership.take().is_some() || leads {
                self.raft.runtime_config().heartbeat(true);
                self.raft.runtime_config().tick(true);
            }
            return None;
        };
        if leadership.as_ref().is_none_or(|leadership| leadership.vote != metrics.vote) {
            *leadership = Some(Leadership {
                vote: metrics.vote,
                since: Instant::now(),
                acknowledged_at: BTreeMap::new(),
            });
        }
        let applied = *self.applied.borrow();
        let last = self.raft.data_metrics().borrow().last_log.map_or(0, |last| last.index);
        let is_quiet = last <= applied && is_stable(metrics.membership_config.membership(), metrics.id);
        self.raft.runtime_config().heartbeat(!is_quiet);
        self.raft.runtime_config().tick(!is_quiet);
        Some((GroupHeartbeat { group: self.network.group, vote: metrics.vote, applied }, peers))
    }

    /// The other members; `None` when one of them does not know these heartbeats.
    fn peers(&self, metrics: &RaftServerMetrics<u64, Replica>) -> Option<Peers> {
        let others = metrics.membership_config.membership().nodes().filter(|(id, _)| **id != metrics.id);
        let links =
            others.filter_map(|(id, replica)| Some((*id, self.network.links.link(*id, replica).ok()?)));
        let links: Peers = links.collect();
        let is_older =
            |link: &Link| link.connected().is_some_and(|connection| connection.max_level < GROUP_HEARTBEATS);
        (!links.iter().any(|(_, link)| is_older(link))).then_some(links)
    }

    fn record_ack(&self, peer: u64, vote: Vote, sent: Instant) {
        if let Some(leadership) = self.leadership.lock().as_mut().filter(|leadership| leadership.vote == vote)
        {
            leadership.acknowledged_at.insert(peer, sent);
        }
    }
}

fn is_leader(metrics: &RaftServerMetrics<u64, Replica>) -> bool {
    metrics.state == ServerState::Leader && metrics.vote.committed
}

/// Whether the members do not change just now, and the leader stays one of them.
fn is_stable(membership: &Membership<u64, Replica>, leader: u64) -> bool {
    matches!(&membership.get_joint_config()[..], [voters] if voters.contains(&leader))
}

/// Of each set of voters, while they change.
fn has_majority(membership: &Membership<u64, Replica>, is_present: impl Fn(&u64) -> bool) -> bool {
    let mut sets = membership.get_joint_config().iter();
    sets.all(|voters| voters.iter().filter(|id| is_present(id)).count() > voters.len() / 2)
}

impl PeerLinks {
    /// Takes the heartbeats of another process.
    pub(crate) fn on_heartbeats(&self, from: u64, heartbeats: &[GroupHeartbeat]) -> FallbackGroups {
        let fallbacks = heartbeats.iter().filter_map(|heartbeat| {
            let reply = self.liveness(heartbeat.group).map(|liveness| liveness.on_heartbeat(from, heartbeat));
            let is_up_to_date = reply == Some(HeartbeatReply::UpToDate);
            (!is_up_to_date).then_some((heartbeat.group, reply == Some(HeartbeatReply::Behind)))
        });
        fallbacks.collect()
    }

    fn liveness(&self, group: u16) -> Option<Arc<GroupLiveness>> {
        self.liveness.0.lock().get(&group)?.upgrade()
    }

    /// What is to be sent, by peer and address: not all groups may have heard yet where a member is.
    fn heartbeats(&self) -> BTreeMap<(u64, HostPort), (Arc<Link>, Vec<GroupHeartbeat>)> {
        let groups: Vec<Arc<GroupLiveness>> =
            self.liveness.0.lock().values().filter_map(Weak::upgrade).collect();
        let mut messages = BTreeMap::new();
        for (heartbeat, peers) in groups.iter().filter_map(|liveness| liveness.next_heartbeat()) {
            for (peer, link) in peers {
                let to = (peer, link.address().clone());
                messages.entry(to).or_insert_with(|| (link, Vec::new())).1.push(heartbeat);
            }
        }
        messages
    }

    async fn send(&self, peer: u64, link: &Link, heartbeats: &[GroupHeartbeat], timeout: Duration) {
        let connection = match link.connection().await {
            Ok(connection) if connection.max_level >= GROUP_HEARTBEATS => connection,
            Ok(_) => return,
            Err(error) => return error.log(Instant::now()),
        };
        let sent = Instant::now();
        let timeout_logger = TimeoutLogger::new(link.address(), timeout);
        let response =
            connection.request_with_timeout(timeout, Kind::GroupHeartbeats, 0, encode(&heartbeats)).await;
        drop(timeout_logger);
        let Some(fallbacks) = response.ok().as_ref().and_then(fallback_groups) else { return };
        for heartbeat in heartbeats {
            let Some(liveness) = self.liveness(heartbeat.group) else { continue };
            let fallback = fallbacks.get(&heartbeat.group);
            if fallback.is_none_or(|follows| *follows) {
                liveness.record_ack(peer, heartbeat.vote, sent);
            }
            if fallback.is_some() {
                let _ = liveness.raft.trigger().heartbeat().await;
            }
        }
    }
}

fn fallback_groups(response: &Frame) -> Option<BTreeMap<u16, bool>> {
    let groups = (response.kind == Kind::Done).then(|| response.decode::<FallbackGroups>()).flatten()?;
    Some(groups.into_iter().collect())
}

/// Sends heartbeats for as long as the process runs, to each peer by itself: one that does not answer keeps no other waiting.
pub(crate) async fn send_heartbeats(links: Arc<PeerLinks>, timing: RaftTiming) {
    if Level::process_max() < GROUP_HEARTBEATS {
        return std::future::pending().await;
    }
    let timeout = timing.heartbeat.scaled();
    let mut in_flight: BTreeMap<(u64, HostPort), JoinHandle<()>> = BTreeMap::new();
    let mut ticks = tokio::time::interval(timeout);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        in_flight.retain(|_, sending| !sending.is_finished());
        for (to, (link, heartbeats)) in links.heartbeats() {
            let (peer, links) = (to.0, Arc::clone(&links));
            in_flight.entry(to).or_insert_with(|| {
                tokio::spawn(async move { links.send(peer, &link, &heartbeats, timeout).await })
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn membership(sets: &[&[u64]]) -> Membership<u64, Replica> {
        let sets: Vec<BTreeSet<u64>> = sets.iter().map(|set| set.iter().copied().collect()).collect();
        let all: BTreeSet<u64> = sets.iter().flatten().copied().collect();
        let nodes: BTreeMap<u64, Replica> = all.into_iter().map(|id| (id, Replica::default())).collect();
        Membership::new(sets, nodes)
    }

    #[test]
    fn joint_membership_needs_majority_of_each_voter_set() {
        let has_quorum =
            |sets: &[&[u64]], ids: &[u64]| has_majority(&membership(sets), |id| ids.contains(id));
        assert!(
            has_quorum(&[&[1, 2, 3]], &[1, 2])
                && !has_quorum(&[&[1, 2, 3]], &[1])
                && !has_quorum(&[&[1, 2]], &[1])
        );
        assert!(has_quorum(&[&[1]], &[1]));
        let changing: &[&[u64]] = &[&[1, 2, 3], &[1, 4, 5]];
        assert!(has_quorum(changing, &[1, 2, 4]) && !has_quorum(changing, &[1, 2, 3]));
    }

    #[test]
    fn membership_is_unstable_during_change() {
        let settled = |sets: &[&[u64]], leader| is_stable(&membership(sets), leader);
        assert!(settled(&[&[1, 2, 3]], 1));
        assert!(!settled(&[&[2, 3]], 1), "a removed leader must step down");
        assert!(!settled(&[&[1, 2, 3], &[1, 2, 4]], 1));
    }
}
