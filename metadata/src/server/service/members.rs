//! Who the replicas are, and how that changes: a new one joins as a learner, and becomes a voter when it has caught up.
//!
//! One change at a time, asked of the group's leader, who alone knows the members of now. A learner has to be empty and new: an id is never used
//! twice. A replica that lost its store comes as such a one, and the member that it was leaves in the same change in which it becomes a voter.

use crate::raft::{Failure, Group};
use crate::raft_types::{LogId, Replica};
use crate::server::Core;
use crate::server::greeting::{self, Greeted};
use crate::server::service::request::Request;
use futures::future::{OptionFuture, join_all};
use openraft::error::{ChangeMembershipError, ClientWriteError, Fatal, RaftError};
use openraft::{ChangeMembers, RaftMetrics, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::net::{LinkError, Members, MembersAt, MembersRequest};
use tenfour_types::{HostPort, MetaGroupId, Scaled};
use tokio::sync::{Mutex, MutexGuard};

/// An earlier change is committed within this, or the next one is refused.
const EARLIER_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const EARLIER_CHANGE_PAUSE: Duration = Duration::from_millis(20);
/// Whoever asked for a change waits no longer, and asks again: for a replica that does not catch up, ever more requests would wait.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(120);
/// Leadership is confirmed within this.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(1500);

type ChangeError = RaftError<u64, ClientWriteError<u64, Replica>>;

fn members_of(group: &Group) -> Vec<(u64, String)> {
    let metrics = group.raft.metrics();
    let metrics = metrics.borrow();
    let members = metrics.membership_config.membership().nodes();
    members.map(|(id, replica)| (*id, replica.address.clone())).collect()
}

/// Term and index of the entry that made them members.
fn since(group: &Group) -> (u64, u64) {
    let metrics = group.raft.metrics();
    let entry = *metrics.borrow().membership_config.log_id();
    entry.map_or((0, 0), |entry| (entry.leader_id.term, entry.index))
}

/// The voters of now; two sets while a change is under way, or when it was cut off halfway.
fn voters_of(group: &Group) -> Vec<BTreeSet<u64>> {
    group.raft.metrics().borrow().membership_config.membership().get_joint_config().clone()
}

/// Who votes after a change. It goes on from where an earlier one leads that was cut off halfway; only who takes out the one that was to join then
/// takes the earlier change back, and who was to leave for it stays.
fn changed(voters: &[BTreeSet<u64>], joins: Option<u64>, leaves: &BTreeSet<u64>) -> BTreeSet<u64> {
    let (Some(old), Some(new)) = (voters.first(), voters.last()) else { return joins.into_iter().collect() };
    let takes_back = joins.is_none() && leaves.iter().any(|id| new.contains(id) && !old.contains(id));
    let before = if takes_back { old } else { new };
    before.difference(leaves).copied().chain(joins).collect()
}

/// Whether this replica leads the group, and is still a member of it.
fn leads(group: &Group) -> bool {
    group.raft.metrics().borrow().state == ServerState::Leader
}

pub(in crate::server) async fn change(asked: &Request) {
    let Some(request) = asked.frame.decode::<MembersRequest>() else {
        return asked.refuse("the change of members is not readable");
    };
    let Some(group) = asked.core.group(asked.frame.group) else { return };
    let group = &*group;
    match request {
        MembersRequest::List => return asked.done(&members_of(group)),
        MembersRequest::ListAt => {
            return asked.done(&MembersAt { since: since(group), members: members_of(group) });
        }
        _ => {}
    }
    // Who does not lead judges nothing: what it knows of the members may be long out of date.
    let not_leader = || Failure::NotLeader(asked.core.leader_of(asked.frame.group));
    if !leads(group) {
        return asked.fail(&not_leader());
    }
    let carried_out = tokio::time::timeout(GIVEN_UP_AFTER.scaled(), carry_out(&asked.core, group, request));
    match carried_out.await.unwrap_or(Err(Failure::Undecided)) {
        Ok(()) => asked.done(&()),
        Err(Failure::Refused(_)) if !leads(group) => asked.fail(&not_leader()),
        Err(failure) => asked.fail(&failure),
    }
}

/// Tells who the members are now, for sure.
pub(in crate::server) async fn confirm(asked: &Request) {
    let Some(group) = asked.core.group(asked.frame.group) else { return };
    match confirmed(&group).await {
        Ok(members) => asked.done(&members),
        Err(()) => asked.fail(&Failure::NotLeader(asked.core.leader_of(asked.frame.group))),
    }
}

/// The members by the word of a majority, unless they change just now; an error where this replica does not lead.
async fn confirmed(group: &Group) -> Result<Option<Members>, ()> {
    let asked = async {
        group.raft.ensure_linearizable().await.map_err(drop)?;
        // The core itself says it. Its metrics may lag behind what it has sent, and whoever hears that it is no member forgets what it has taken.
        let known = group.raft.with_raft_state(|state| {
            let known = &state.membership_state;
            let is_committed = known.committed().log_id() == known.effective().log_id();
            is_committed.then(|| Arc::clone(known.effective()))
        });
        known.await.map_err(drop)
    };
    let Some(known) = tokio::time::timeout(CONFIRM_TIMEOUT.scaled(), asked).await.map_err(drop)?? else {
        return Ok(None);
    };
    let membership = known.membership();
    let [voters] = &membership.get_joint_config()[..] else { return Ok(None) };
    let learners = membership.learner_ids().collect();
    let members = |entry: LogId| Members { since: entry.index, voters: voters.clone(), learners };
    Ok((*known.log_id()).map(members))
}

async fn carry_out(core: &Core, group: &Group, request: MembersRequest) -> Result<(), Failure> {
    let changed = match request {
        MembersRequest::AddLearner { id, address } => {
            let learner = newcomer(core, group, id, &address.into()).await?;
            add_learner(group, id, learner).await
        }
        MembersRequest::AddLearnerAt { id, address } => {
            let learner = newcomer(core, group, id, &address).await?;
            add_learner(group, id, learner).await
        }
        MembersRequest::SetVoters(voters) => set_voters(core, group, voters).await,
        MembersRequest::ChangeVoters { joins, leaves } => {
            change_voters(core, group, joins, leaves.into_iter().collect()).await
        }
        MembersRequest::ChangeAt { since: index, joins, leaves } => {
            let _turn = turn_of(core, group).await;
            match since(group) {
                (_, now) if now == index => replace_voters(group, joins, BTreeSet::from([leaves])).await,
                _ => Ok(()),
            }
        }
        MembersRequest::TakePlace { id } => match replacement_by(core, group, id).await? {
            Some(place) => take(core, group, id, place).await,
            None => Ok(()),
        },
        MembersRequest::List | MembersRequest::ListAt => Ok(()),
    };
    changed.map_err(|error| match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            let address = forward.leader_node.map(|node| node.address).unwrap_or_default();
            Failure::NotLeader(forward.leader_id.map(|id| (id, address)))
        }
        RaftError::APIError(error) => Failure::Refused(error.to_string()),
        RaftError::Fatal(_) => Failure::Undecided,
    })
}

/// The replica that answers at an address under this id, if the group may have it.
async fn newcomer(core: &Core, group: &Group, id: u64, address: &HostPort) -> Result<Replica, Failure> {
    let learner = greet(core, id, address).await?;
    if group.member(id).is_some_and(|known| known.incarnation != learner.incarnation) {
        return Err(MemberError::IdInUse(id).into());
    }
    Ok(learner)
}

/// openraft refuses a change while an earlier one is not committed: that of another operator, or one that a new leader has found in its log.
async fn after_earlier_changes<T, F: Future<Output = Result<T, ChangeError>>>(
    group: &Group,
    change: impl Fn() -> F,
) -> Result<(), ChangeError> {
    let deadline = Instant::now() + EARLIER_CHANGE_TIMEOUT.scaled();
    loop {
        match change().await {
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_),
            ))) if leads(group) && Instant::now() < deadline => {
                tokio::time::sleep(EARLIER_CHANGE_PAUSE.scaled()).await;
            }
            changed => return changed.map(drop),
        }
    }
}

async fn change_members(
    group: &Group,
    change: impl Into<ChangeMembers<u64, Replica>>,
) -> Result<(), ChangeError> {
    let change = change.into();
    after_earlier_changes(group, || group.raft.change_membership(change.clone(), false)).await
}

async fn set_voters(core: &Core, group: &Group, voters: BTreeSet<u64>) -> Result<(), ChangeError> {
    let _turn = turn_of(core, group).await;
    change_members(group, voters).await?;
    let learners = group.raft.metrics().borrow().membership_config.membership().learner_ids().collect();
    remove_learners(group, learners).await
}

async fn change_voters(
    core: &Core,
    group: &Group,
    joins: Option<u64>,
    leaves: BTreeSet<u64>,
) -> Result<(), ChangeError> {
    let _turn = turn_of(core, group).await;
    replace_voters(group, joins, leaves).await
}

/// To be called by who has the turn.
async fn replace_voters(group: &Group, joins: Option<u64>, leaves: BTreeSet<u64>) -> Result<(), ChangeError> {
    change_members(group, changed(&voters_of(group), joins, &leaves)).await?;
    remove_learners(group, leaves).await
}

/// Held while the voters of a group change: each change begins with those that the one before has left.
async fn turn_of<'a>(core: &'a Core, group: &Group) -> Option<MutexGuard<'a, ()>> {
    OptionFuture::from(core.voters_change.get(usize::from(group.id.0)).map(Mutex::lock)).await
}

/// A member that never came to vote does not leave with the voters.
async fn remove_learners(group: &Group, mut gone: BTreeSet<u64>) -> Result<(), ChangeError> {
    gone.retain(|id| group.member(*id).is_some());
    if gone.is_empty() {
        return Ok(());
    }
    change_members(group, ChangeMembers::RemoveNodes(gone)).await
}

/// What a replica becomes that takes the place of a lost one, and who is no member any more then.
struct Replacement {
    replica: Replica,
    lost: BTreeSet<u64>,
}

async fn take(core: &Core, group: &Group, id: u64, place: Replacement) -> Result<(), ChangeError> {
    add_learner(group, id, place.replica.clone()).await?;
    if group.member(id).is_some_and(|member| member != place.replica) {
        // Another that chose the same id was first, as this one finds out by itself.
        return Ok(());
    }
    let voters = voters_of(group);
    let has_voted = |lost: &u64| voters.iter().any(|voters| voters.contains(lost));
    // A host of groups that only learned group 0 goes on to do so; after a restoration all become voters that come.
    if !place.lost.is_empty() && !place.lost.iter().any(has_voted) && has_locations(core) {
        return remove_learners(group, place.lost).await;
    }
    change_voters(core, group, Some(id), place.lost).await
}

/// Whether groups may be on some of the replicas.
fn has_locations(core: &Core) -> bool {
    core.cluster.local().is_ok_and(|view| view.locations.is_some())
}

/// Adds a learner and waits until it has caught up. One that is there already is only waited for: openraft would write the membership once
/// more, and with it begin all replication of the group again, and so the snapshot that is on its way to the learner.
///
/// openraft's own test, a lag of few entries, is passed by a learner of a young group that has nothing at all. It would become a voter that does not run the
/// group or may not vote yet, and one more failure would leave the group without a majority. So it must also have the entry that made it a member.
async fn add_learner(group: &Group, id: u64, learner: Replica) -> Result<(), ChangeError> {
    let lag = group.raft.config().replication_lag_threshold;
    loop {
        if !leads(group) || group.member(id).as_ref() != Some(&learner) {
            // Who does not lead says who does.
            after_earlier_changes(group, || group.raft.add_learner(id, learner.clone(), false)).await?;
        }
        // From the core, because its metrics may not show the change yet.
        let added = group.raft.with_raft_state(|state| *state.membership_state.effective().log_id()).await?;
        let is_over = |metrics: &RaftMetrics<u64, Replica>| {
            let Some(members) = &metrics.replication else { return true };
            let Some(matching) = members.get(&id) else {
                // It was removed again.
                return *metrics.membership_config.log_id() >= added;
            };
            let last = metrics.last_log_index.unwrap_or(0);
            *matching >= added && matching.is_some_and(|matching| matching.index + lag >= last)
        };
        let waited = group.raft.wait(None).metrics(is_over, "the learner has caught up").await;
        if waited.map_err(|_| ChangeError::Fatal(Fatal::Stopped))?.replication.is_some() {
            return Ok(());
        }
        tokio::time::sleep(EARLIER_CHANGE_PAUSE.scaled()).await;
    }
}

/// Why a replica cannot become a member.
#[derive(Debug, thiserror::Error)]
enum MemberError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error("id {0} is a member's, in another life of its store: take a new id")]
    IdInUse(u64),
    #[error("replica {id} is not in group 0, as replica {seen_by} knows it: if it was taken out, stop it")]
    NotInClusterGroup { id: u64, seen_by: u64 },
    #[error("replica {0} answers at no member's address: an operator has to add it")]
    UnknownAddress(u64),
    #[error("replica {0} has left the cluster: move its folder aside, and it joins again")]
    Removed(u64),
    #[error("replica {found} answers at {address}, not replica {id}")]
    WrongReplica { id: u64, found: u64, address: HostPort },
    #[error("it has {theirs} index groups, the cluster {ours}")]
    TooManyGroups { theirs: u16, ours: usize },
}

impl From<MemberError> for Failure {
    fn from(error: MemberError) -> Self {
        Self::Refused(error.to_string())
    }
}

/// The place that a replica under a new id takes: that of the member whose address it answers at. `None` when it has it already. Of several
/// that lost their stores together and chose the same id, one gets it, in every group that which group 0 took in. The index groups let in nobody
/// else, and that one also when the member that it was has left them: a replica that was taken out goes on to ask for as long as it runs.
async fn replacement_by(core: &Core, group: &Group, id: u64) -> Result<Option<Replacement>, MemberError> {
    let answers = answers_of(core, group, id).await;
    let follows = group.id != MetaGroupId(0);
    let known = core.member(id).map(|known| known.incarnation);
    if follows && known.is_none() {
        return Err(MemberError::NotInClusterGroup { id, seen_by: core.id });
    }
    let is_known = |answer: &Greeted| known.is_none_or(|known| known == answer.incarnation);
    let elsewhere = || answers.iter().filter(|(member, ..)| *member != id);
    let Some((_, lost, newcomer)) = elsewhere().find(|(.., answer)| is_known(answer)) else {
        let itself = answers.iter().find(|(member, _, answer)| *member == id && is_known(answer));
        return if elsewhere().next().is_some() {
            Err(MemberError::IdInUse(id))
        } else if (follows && has_locations(core))
            || voters_of(group).iter().any(|voters| voters.contains(&id))
        {
            // Where groups need not be on all replicas, the one that was lost had not this one.
            Ok(None)
        } else if let Some((_, replica, _)) = itself.filter(|_| follows) {
            Ok(Some(Replacement { replica: replica.clone(), lost: BTreeSet::new() }))
        } else {
            Err(MemberError::UnknownAddress(id))
        };
    };
    let was_member = newcomer.greeting.members.iter().any(|(member, _)| *member == id);
    if known.is_none() && was_member {
        return Err(MemberError::Removed(id));
    }
    let replica = Replica { address: lost.address.clone(), incarnation: newcomer.incarnation };
    let its = elsewhere().filter(|(.., answer)| answer.incarnation == newcomer.incarnation);
    let lost = its.map(|(member, ..)| *member).collect();
    Ok(Some(Replacement { replica, lost }))
}

/// The members at whose addresses a replica answers under this id. Itself is asked where group 0 has it, too.
async fn answers_of(core: &Core, group: &Group, id: u64) -> Vec<(u64, Replica, Greeted)> {
    let membership = group.raft.metrics().borrow().membership_config.membership().clone();
    let members = membership.nodes().map(|(member, known)| (*member, known.clone()));
    let mut members: BTreeMap<u64, Replica> = members.collect();
    members.extend(core.member(id).map(|itself| (id, itself)));
    members.remove(&core.id);
    let asked = members.into_iter().map(|(member, known)| async move {
        let answer = greeting::greet(&core.introduction, &known.address.parse().ok()?).await.ok()?;
        (answer.id == id).then_some((member, known, answer))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

async fn greet(core: &Core, id: u64, address: &HostPort) -> Result<Replica, MemberError> {
    let answer = greeting::greet(&core.introduction, address).await?;
    if answer.id != id {
        return Err(MemberError::WrongReplica { id, found: answer.id, address: address.clone() });
    }
    // It begins those by itself that came by splits.
    let known = core.cluster.local().map_or(0, |view| view.overview.index_groups.len());
    let (theirs, ours) = (answer.greeting.index_groups, core.index_groups().count().max(known));
    if usize::from(theirs) > ours {
        return Err(MemberError::TooManyGroups { theirs, ours });
    }
    Ok(Replica { address: address.to_string(), incarnation: answer.incarnation })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::testing::{PATIENCE, PAUSE, free_address, start};
    use std::net::SocketAddr;
    use tenfour_metadata_client::api::ClusterCommand;
    use tenfour_metadata_client::client::{Metadata, MetadataConfig};
    use tokio::time::{sleep, timeout};

    #[test]
    fn a_replacement_that_was_cut_off_halfway_is_taken_back_or_goes_on() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<_>>();
        let replacing = [set(&[1, 2, 3]), set(&[1, 2, 4])];
        assert_eq!(changed(&replacing, None, &set(&[4])), set(&[1, 2, 3]));
        assert_eq!(changed(&replacing, None, &set(&[3])), set(&[1, 2, 4]));
        assert_eq!(changed(&replacing, Some(5), &set(&[4])), set(&[1, 2, 5]));
        let removing = [set(&[1, 2, 3, 4]), set(&[1, 2, 3])];
        assert_eq!(changed(&removing, None, &set(&[3])), set(&[1, 2]));
        assert_eq!(changed(&replacing[..1], Some(4), &set(&[3])), set(&[1, 2, 4]));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_index_groups_let_in_whom_group_0_has_and_nobody_else() {
        let folder = tempfile::tempdir().unwrap();
        let peers = BTreeMap::from([(1, free_address()), (3, free_address())]);
        let one = start(1, &BTreeMap::from([(1, peers[&1])]), folder.path()).await;
        let three = start(3, &peers, folder.path()).await;
        let held = one.core.group(1).unwrap();
        let (core, group) = (&one.core, &*held);
        let checked = async {
            while !leads(core.cluster_group()) || !leads(group) {
                sleep(PAUSE).await;
            }
            // Replica 3 answers where the group believes another one, whose store was lost.
            let lost = Replica { address: peers[&3].to_string(), incarnation: 1 };
            after_earlier_changes(group, || group.raft.add_learner(2, lost.clone(), false)).await.unwrap();
            let why = replacement_by(core, group, 3).await.err().unwrap();
            assert!(matches!(why, MemberError::NotInClusterGroup { id: 3, .. }), "{why}");

            let joins = MembersRequest::AddLearner { id: 3, address: peers[&3] };
            while carry_out(core, core.cluster_group(), joins.clone()).await.is_err() {
                sleep(PAUSE).await;
            }
            let place = async || loop {
                match replacement_by(core, group, 3).await {
                    Ok(place) => return place.unwrap(),
                    Err(_) => sleep(PAUSE).await,
                }
            };
            assert_eq!(place().await.lost, BTreeSet::from([2]));
            // An operator was faster, and took the lost one out.
            change_voters(core, group, None, BTreeSet::from([2])).await.unwrap();
            let place = place().await;
            assert_eq!((Some(place.replica), place.lost), (core.member(3), BTreeSet::new()));
        };
        timeout(PATIENCE, checked).await.unwrap();
        drop(held);
        futures::join!(one.shutdown(), three.shutdown());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_replica_is_replaced_also_in_a_group_of_which_the_handle_has_not_heard() {
        let folder = tempfile::tempdir().unwrap();
        let peers: BTreeMap<u64, SocketAddr> = (1..=3).map(|id| (id, free_address())).collect();
        let founding = BTreeMap::from([(1, peers[&1]), (2, peers[&2])]);
        let (one, two) =
            futures::join!(start(1, &founding, folder.path()), start(2, &founding, folder.path()));
        let three = start(3, &peers, folder.path()).await;
        let core = &one.core;
        let (cluster, key) = (core.hello.cluster, core.introduction.key.clone());
        let config = MetadataConfig::new(cluster, key, peers.values().copied().collect());
        // The first has looked before the split.
        let (metadata, other) = (Metadata::unconnected(&config), Metadata::unconnected(&config));
        let replaced = async {
            while metadata.refresh_config().await.is_err() || metadata.index_groups().is_empty() {
                sleep(PAUSE).await;
            }
            let split = ClusterCommand::SplitGroup { group: MetaGroupId(1) };
            let groups = loop {
                let _refused_while_it_is_split = other.cluster(split.clone()).await;
                let view = core.cluster.local().unwrap();
                if view.overview.index_groups.len() > metadata.index_groups().len() {
                    break view.overview.index_groups.clone();
                }
                sleep(PAUSE).await;
            };
            while core.cluster.local().unwrap().splits.current.is_some() {
                sleep(PAUSE).await;
            }
            metadata.replace_replica(2, 3, peers[&3]).await.unwrap();
            for group in groups {
                let members = loop {
                    match other.members_of(group).await {
                        Ok(Some(members)) => break members,
                        _ => sleep(PAUSE).await,
                    }
                };
                assert_eq!(members.voters, BTreeSet::from([1, 3]), "{group}");
            }
        };
        timeout(PATIENCE, replaced).await.unwrap();
        futures::join!(one.shutdown(), two.shutdown(), three.shutdown());
    }
}
