//! Membership changes of the metadata Raft groups. Group 0 holds the cluster configuration, and
//! groups 1..n (the object groups) hold object metadata. A new replica joins a group as a learner,
//! and becomes a voter once it has caught up.
//!
//! Only the group's leader knows the current membership, so it makes all changes, one at a time.
//!
//! A replica's *store* is its data on disk. Each store has a random id, its *incarnation*. A
//! learner must start with an empty store and a replica id that has never been used. A replica that
//! lost its store therefore rejoins as a learner under a new replica id. A single membership change
//! then promotes the new id to voter and removes the old id.

use crate::raft::{RaftGroup, RequestError};
use crate::raft_types::{LogId, Replica};
use crate::server::ReplicaCore;
use crate::server::greeting::{self, PeerGreeting};
use crate::server::service::request::InboundRequest;
use futures::future::{OptionFuture, join_all};
use openraft::error::{ChangeMembershipError, ClientWriteError, Fatal, RaftError};
use openraft::{ChangeMembers, RaftMetrics, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::net::{ConfirmedMembers, LinkError, MembersRequest, VersionedMembers};
use tenfour_types::{HostPort, MetaGroupId, Scaled};
use tokio::sync::{Mutex, MutexGuard};

/// How long a membership change waits for the previous change to commit. If the wait times out, the
/// new change is rejected.
const PENDING_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const PENDING_CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for a membership change. Clients keep retrying, so without a timeout their requests
/// would pile up behind a replica that never catches up.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);
const CONFIRM_LEADERSHIP_TIMEOUT: Duration = Duration::from_millis(1500);

type MembershipChangeError = RaftError<u64, ClientWriteError<u64, Replica>>;

fn members_with_addresses(group: &RaftGroup) -> Vec<(u64, String)> {
    group
        .membership()
        .nodes()
        .map(|(id, replica)| (*id, replica.address.clone()))
        .collect()
}

/// Returns the term and index of the current membership entry.
fn membership_log_id(group: &RaftGroup) -> (u64, u64) {
    let metrics = group.raft.metrics();
    let log_id = *metrics.borrow().membership_config.log_id();
    log_id.map_or((0, 0), |log_id| (log_id.leader_id.term, log_id.index))
}

/// Returns the current voter sets. There is normally one. During a membership change, or after an
/// interrupted one, Raft is in joint consensus. This function then returns the old set, followed by
/// the new one.
fn current_voter_sets(group: &RaftGroup) -> Vec<BTreeSet<u64>> {
    group.membership().get_joint_config().clone()
}

/// Returns the voters that result from adding `added_voter_id` and removing `removed_ids`.
///
/// If an interrupted change left two voter sets, the result is normally based on the new set. A
/// rollback is based on the old set instead, so that the replica that was being replaced stays a
/// voter. A request is a rollback if it adds no voter, and removes a replica that the interrupted
/// change was adding.
fn voters_after_change(
    voter_sets: &[BTreeSet<u64>],
    added_voter_id: Option<u64>,
    removed_ids: &BTreeSet<u64>,
) -> BTreeSet<u64> {
    let (Some(old_voters), Some(new_voters)) = (voter_sets.first(), voter_sets.last()) else {
        return added_voter_id.into_iter().collect();
    };
    let is_rollback = added_voter_id.is_none()
        && removed_ids
            .iter()
            .any(|id| new_voters.contains(id) && !old_voters.contains(id));
    let base_voters = if is_rollback { old_voters } else { new_voters };
    base_voters
        .difference(removed_ids)
        .copied()
        .chain(added_voter_id)
        .collect()
}

/// Returns whether this replica leads the group and is still a member.
fn is_leader(group: &RaftGroup) -> bool {
    group.raft.metrics().borrow().state == ServerState::Leader
}

pub(in crate::server) async fn handle_members_request(request: &InboundRequest) {
    let Some(members_request) = request.frame.decode::<MembersRequest>() else {
        return request.reject("failed to decode the membership change request");
    };
    let Some(group) = request.core.hosted_group(request.frame.group_id) else {
        return;
    };
    let group = &*group;
    match members_request {
        MembersRequest::List => return request.respond(&members_with_addresses(group)),
        MembersRequest::ListVersioned => {
            return request.respond(&VersionedMembers {
                membership_log_id: membership_log_id(group),
                members: members_with_addresses(group),
            });
        }
        _ => {}
    }
    // Only the leader validates changes: a follower's membership may be stale.
    let not_leader_error =
        || RequestError::NotLeader(request.core.leader_id_and_address(request.frame.group_id));
    if !is_leader(group) {
        return request.respond_with_error(&not_leader_error());
    }
    let change_future = tokio::time::timeout(
        CHANGE_TIMEOUT.scaled(),
        apply_membership_change(&request.core, group, members_request),
    );
    match change_future
        .await
        .unwrap_or(Err(RequestError::OutcomeUnknown))
    {
        Ok(()) => request.respond(&()),
        Err(RequestError::Rejected(_)) if !is_leader(group) => {
            request.respond_with_error(&not_leader_error());
        }
        Err(error) => request.respond_with_error(&error),
    }
}

/// Responds with the current membership, read linearizably.
pub(in crate::server) async fn handle_confirm_members_request(request: &InboundRequest) {
    let Some(group) = request.core.hosted_group(request.frame.group_id) else {
        return;
    };
    match read_confirmed_members(&group).await {
        Ok(members) => request.respond(&members),
        Err(()) => request.respond_with_error(&RequestError::NotLeader(
            request.core.leader_id_and_address(request.frame.group_id),
        )),
    }
}

/// Returns the current membership, after a majority has confirmed that this replica is the leader.
/// Returns `None` during a membership change. Fails if this replica is not the leader.
async fn read_confirmed_members(group: &RaftGroup) -> Result<Option<ConfirmedMembers>, ()> {
    let read_committed_membership = async {
        group.raft.ensure_linearizable().await.map_err(drop)?;
        // Query openraft's core task directly, because its metrics may lag behind the entries
        // already sent to followers. A stale result is dangerous: a replica that is reported as a
        // non-member deletes its data.
        let membership_query = group.raft.with_raft_state(|state| {
            let membership_state = &state.membership_state;
            let is_committed =
                membership_state.committed().log_id() == membership_state.effective().log_id();
            is_committed.then(|| Arc::clone(membership_state.effective()))
        });
        membership_query.await.map_err(drop)
    };
    let Some(effective_membership) = tokio::time::timeout(
        CONFIRM_LEADERSHIP_TIMEOUT.scaled(),
        read_committed_membership,
    )
    .await
    .map_err(drop)??
    else {
        return Ok(None);
    };
    let membership = effective_membership.membership();
    let [voters] = &membership.get_joint_config()[..] else {
        return Ok(None);
    };
    let learners = membership.learner_ids().collect();
    let to_members = |log_id: LogId| ConfirmedMembers {
        membership_index: log_id.index,
        voters: voters.clone(),
        learners,
    };
    Ok((*effective_membership.log_id()).map(to_members))
}

async fn apply_membership_change(
    core: &ReplicaCore,
    group: &RaftGroup,
    members_request: MembersRequest,
) -> Result<(), RequestError> {
    let result = match members_request {
        MembersRequest::AddLearner { id, address } => {
            let learner = validate_new_member(core, group, id, &address.into()).await?;
            add_learner_and_wait(group, id, learner).await
        }
        MembersRequest::AddLearnerByName { id, address } => {
            let learner = validate_new_member(core, group, id, &address).await?;
            add_learner_and_wait(group, id, learner).await
        }
        MembersRequest::SetVoters(voters) => set_voters_remove_learners(core, group, voters).await,
        MembersRequest::ChangeVoters {
            added_voter,
            removed_replica: removed_id,
        } => change_voters(core, group, added_voter, removed_id.into_iter().collect()).await,
        MembersRequest::ChangeVotersIfUnchanged {
            membership_index: expected_index,
            added_voter,
            removed_replica: removed_id,
        } => {
            let _guard = lock_membership(core, group).await;
            match membership_log_id(group) {
                (_, current_index) if current_index == expected_index => {
                    change_voters_locked(group, added_voter, BTreeSet::from([removed_id])).await
                }
                _ => Ok(()),
            }
        }
        MembersRequest::Rejoin { id } => match find_replacement(core, group, id).await? {
            Some(replacement) => apply_replacement(core, group, id, replacement).await,
            None => Ok(()),
        },
        MembersRequest::List | MembersRequest::ListVersioned => Ok(()),
    };
    result.map_err(|error| match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            RequestError::redirect(forward)
        }
        RaftError::APIError(error) => RequestError::Rejected(error.to_string()),
        RaftError::Fatal(_) => RequestError::OutcomeUnknown,
    })
}

/// Checks that the replica at `address` has the id `replica_id` and may join the group. Returns its
/// address and incarnation.
async fn validate_new_member(
    core: &ReplicaCore,
    group: &RaftGroup,
    replica_id: u64,
    address: &HostPort,
) -> Result<Replica, RequestError> {
    let learner = identify_and_validate_replica(core, replica_id, address).await?;
    if group
        .member(replica_id)
        .is_some_and(|member| member.incarnation != learner.incarnation)
    {
        return Err(MemberError::IdInUse(replica_id).into());
    }
    Ok(learner)
}

/// Retries `attempt_change` while openraft rejects it because an earlier membership change is
/// uncommitted. The earlier change may come from another operator, or from the previous leader's
/// log.
async fn retry_while_change_pending<T, F: Future<Output = Result<T, MembershipChangeError>>>(
    group: &RaftGroup,
    attempt_change: impl Fn() -> F,
) -> Result<(), MembershipChangeError> {
    let deadline = Instant::now() + PENDING_CHANGE_TIMEOUT.scaled();
    loop {
        match attempt_change().await {
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_),
            ))) if is_leader(group) && Instant::now() < deadline => {
                tokio::time::sleep(PENDING_CHANGE_POLL_INTERVAL.scaled()).await;
            }
            result => return result.map(drop),
        }
    }
}

async fn change_members(
    group: &RaftGroup,
    change: impl Into<ChangeMembers<u64, Replica>>,
) -> Result<(), MembershipChangeError> {
    let change = change.into();
    retry_while_change_pending(group, || {
        group.raft.change_membership(change.clone(), false)
    })
    .await
}

async fn set_voters_remove_learners(
    core: &ReplicaCore,
    group: &RaftGroup,
    voter_ids: BTreeSet<u64>,
) -> Result<(), MembershipChangeError> {
    let _guard = lock_membership(core, group).await;
    change_members(group, voter_ids).await?;
    let learner_ids = group.membership().learner_ids().collect();
    remove_learners(group, learner_ids).await
}

async fn change_voters(
    core: &ReplicaCore,
    group: &RaftGroup,
    added_voter_id: Option<u64>,
    removed_ids: BTreeSet<u64>,
) -> Result<(), MembershipChangeError> {
    let _guard = lock_membership(core, group).await;
    change_voters_locked(group, added_voter_id, removed_ids).await
}

/// Applies a voter change. The caller must hold the membership lock.
async fn change_voters_locked(
    group: &RaftGroup,
    added_voter_id: Option<u64>,
    removed_ids: BTreeSet<u64>,
) -> Result<(), MembershipChangeError> {
    change_members(
        group,
        voters_after_change(&current_voter_sets(group), added_voter_id, &removed_ids),
    )
    .await?;
    remove_learners(group, removed_ids).await
}

/// Serializes a group's membership changes, so that each starts from the result of the previous
/// one.
async fn lock_membership<'a>(
    core: &'a ReplicaCore,
    group: &RaftGroup,
) -> Option<MutexGuard<'a, ()>> {
    OptionFuture::from(
        core.membership_locks
            .get(usize::from(group.id.0))
            .map(Mutex::lock),
    )
    .await
}

/// Removes the replicas in `removed_ids` that are learners. This is a separate step, because
/// openraft keeps learners when the voters change.
async fn remove_learners(
    group: &RaftGroup,
    mut removed_ids: BTreeSet<u64>,
) -> Result<(), MembershipChangeError> {
    removed_ids.retain(|id| group.member(*id).is_some());
    if removed_ids.is_empty() {
        return Ok(());
    }
    change_members(group, ChangeMembers::RemoveNodes(removed_ids)).await
}

/// A new replica and the members that it replaces, which have lost their stores.
struct MemberReplacement {
    new_replica: Replica,
    lost_member_ids: BTreeSet<u64>,
}

async fn apply_replacement(
    core: &ReplicaCore,
    group: &RaftGroup,
    new_replica_id: u64,
    replacement: MemberReplacement,
) -> Result<(), MembershipChangeError> {
    add_learner_and_wait(group, new_replica_id, replacement.new_replica.clone()).await?;
    if group
        .member(new_replica_id)
        .is_some_and(|member| member != replacement.new_replica)
    {
        // Another replica claimed the same id first. No error is needed, because the replica that
        // asked to rejoin detects the conflict on its own.
        return Ok(());
    }
    let voter_sets = current_voter_sets(group);
    let is_voter = |lost_id: &u64| voter_sets.iter().any(|voters| voters.contains(lost_id));
    // If the lost member was only a learner, its replacement stays a learner too. That requires the
    // cluster to allow hosting a group on a subset of the replicas. Otherwise, for example after a
    // restore from backup, all replicas host every group, so every joining replica must become a
    // voter.
    if !replacement.lost_member_ids.is_empty()
        && !replacement.lost_member_ids.iter().any(is_voter)
        && allows_partial_group_hosting(core)
    {
        return remove_learners(group, replacement.lost_member_ids).await;
    }
    change_voters(
        core,
        group,
        Some(new_replica_id),
        replacement.lost_member_ids,
    )
    .await
}

/// Returns whether groups may be hosted on a subset of the replicas.
fn allows_partial_group_hosting(core: &ReplicaCore) -> bool {
    core.cluster_state
        .local_view()
        .is_ok_and(|view| view.group_locations.is_some())
}

/// Adds a learner and waits until it has caught up. An existing learner is not added again. Adding
/// it again would make openraft restart all of the group's replication, including any snapshot
/// transfer to the learner.
///
/// A learner counts as caught up only once it has the log entry that added it. openraft's own check
/// only requires a lag of at most a few entries, which even an empty learner meets in a new group.
/// Such a learner could be promoted before it has started its Raft instance for the group, or
/// before it is allowed to vote. One more failure would then cost the group its majority.
async fn add_learner_and_wait(
    group: &RaftGroup,
    learner_id: u64,
    learner: Replica,
) -> Result<(), MembershipChangeError> {
    let max_lag_entries = group.raft.config().replication_lag_threshold;
    loop {
        if !is_leader(group) || group.member(learner_id).as_ref() != Some(&learner) {
            // On a follower, this fails with a redirect to the leader.
            retry_while_change_pending(group, || {
                group.raft.add_learner(learner_id, learner.clone(), false)
            })
            .await?;
        }
        // Query openraft's core task directly, because its metrics may not show the new learner
        // yet.
        let learner_added_log_id = group
            .raft
            .with_raft_state(|state| *state.membership_state.effective().log_id())
            .await?;
        let should_stop_waiting = |metrics: &RaftMetrics<u64, Replica>| {
            let Some(replication_progress) = &metrics.replication else {
                return true;
            };
            let Some(matched_log_id) = replication_progress.get(&learner_id) else {
                // Either the metrics do not show the learner yet, or it has since been removed.
                // Stop waiting only in the latter case.
                return *metrics.membership_config.log_id() >= learner_added_log_id;
            };
            let last_index = metrics.last_log_index.unwrap_or(0);
            *matched_log_id >= learner_added_log_id
                && matched_log_id.is_some_and(|log_id| log_id.index + max_lag_entries >= last_index)
        };
        let wait_result = group
            .raft
            .wait(None)
            .metrics(should_stop_waiting, "the learner has caught up")
            .await;
        if wait_result
            .map_err(|_| MembershipChangeError::Fatal(Fatal::Stopped))?
            .replication
            .is_some()
        {
            return Ok(());
        }
        tokio::time::sleep(PENDING_CHANGE_POLL_INTERVAL.scaled()).await;
    }
}

/// Reason for rejecting a replica as a member.
#[derive(Debug, thiserror::Error)]
enum MemberError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(
        "replica id {0} is already used by a cluster member that was created with a different \
         data directory: use a new id"
    )]
    IdInUse(u64),
    #[error(
        "metadata replica {id} is not a member of metadata group 0 according to replica {reporter_id}: if it was \
         removed, stop it"
    )]
    NotMemberOfGroupZero { id: u64, reporter_id: u64 },
    #[error(
        "metadata replica {0} is not a cluster member, and no member has its address: add it with \
         `tenfour admin replica`"
    )]
    NoMemberAtAddress(u64),
    #[error(
        "metadata replica {0} has left the cluster: to let it rejoin, rename its data directory so that it starts empty"
    )]
    Removed(u64),
    #[error("found metadata replica {actual_id} at {address}, expected replica {id}")]
    UnexpectedReplicaId {
        id: u64,
        actual_id: u64,
        address: HostPort,
    },
    #[error(
        "the new replica has {replica_group_count} metadata groups for objects, but the cluster has only {cluster_group_count}"
    )]
    TooManyGroups {
        replica_group_count: u16,
        cluster_group_count: usize,
    },
}

impl From<MemberError> for RequestError {
    fn from(error: MemberError) -> Self {
        Self::Rejected(error.to_string())
    }
}

/// Finds the member that the new replica `new_replica_id` replaces. That member has lost its store,
/// and the new replica now responds at its address. Returns `None` if the group needs no change.
///
/// Several replicas may lose their stores at the same time and choose the same new id. Group 0
/// admits only one of them, and the object groups follow its decision:
///
/// - They accept the admitted replica, even if the member that it replaces has already left the
///   group.
/// - They reject any other replica. This matters because a removed replica keeps trying to rejoin
///   for as long as it runs.
async fn find_replacement(
    core: &ReplicaCore,
    group: &RaftGroup,
    new_replica_id: u64,
) -> Result<Option<MemberReplacement>, MemberError> {
    let member_greetings = find_members_responding_as(core, group, new_replica_id).await;
    let is_object_group = group.id != MetaGroupId(0);
    let incarnation_in_group_zero = core.member(new_replica_id).map(|member| member.incarnation);
    if is_object_group && incarnation_in_group_zero.is_none() {
        return Err(MemberError::NotMemberOfGroupZero {
            id: new_replica_id,
            reporter_id: core.id,
        });
    }
    let is_admitted = |greeting: &PeerGreeting| {
        incarnation_in_group_zero.is_none_or(|incarnation| incarnation == greeting.incarnation)
    };
    let greetings_from_other_addresses = || {
        member_greetings
            .iter()
            .filter(|(member_id, ..)| *member_id != new_replica_id)
    };
    let Some((_, lost_member, new_replica_greeting)) =
        greetings_from_other_addresses().find(|(.., greeting)| is_admitted(greeting))
    else {
        let greeting_at_own_address = member_greetings
            .iter()
            .find(|(member_id, _, greeting)| *member_id == new_replica_id && is_admitted(greeting));
        return if greetings_from_other_addresses().next().is_some() {
            Err(MemberError::IdInUse(new_replica_id))
        } else if (is_object_group && allows_partial_group_hosting(core))
            || current_voter_sets(group)
                .iter()
                .any(|voters| voters.contains(&new_replica_id))
        {
            // Either the new replica is already a voter, or the lost replica did not host this
            // group.
            Ok(None)
        } else if let Some((_, replica, _)) = greeting_at_own_address.filter(|_| is_object_group) {
            Ok(Some(MemberReplacement {
                new_replica: replica.clone(),
                lost_member_ids: BTreeSet::new(),
            }))
        } else {
            Err(MemberError::NoMemberAtAddress(new_replica_id))
        };
    };
    let already_lists_itself_as_member = new_replica_greeting
        .greeting
        .member_ids_and_incarnations
        .iter()
        .any(|(member_id, _)| *member_id == new_replica_id);
    if incarnation_in_group_zero.is_none() && already_lists_itself_as_member {
        return Err(MemberError::Removed(new_replica_id));
    }
    let new_replica = Replica {
        address: lost_member.address.clone(),
        incarnation: new_replica_greeting.incarnation,
    };
    let same_incarnation_greetings = greetings_from_other_addresses()
        .filter(|(.., greeting)| greeting.incarnation == new_replica_greeting.incarnation);
    let lost_member_ids = same_incarnation_greetings
        .map(|(member_id, ..)| *member_id)
        .collect();
    Ok(Some(MemberReplacement {
        new_replica,
        lost_member_ids,
    }))
}

/// Asks the process at each member's address to identify itself with a greeting. Also asks at the
/// address that group 0 has recorded for `replica_id`. Returns the members at whose address replica
/// `replica_id` responded, each with that greeting.
async fn find_members_responding_as(
    core: &ReplicaCore,
    group: &RaftGroup,
    replica_id: u64,
) -> Vec<(u64, Replica, PeerGreeting)> {
    let membership = group.membership();
    let members = membership
        .nodes()
        .map(|(member_id, replica)| (*member_id, replica.clone()));
    let mut members: BTreeMap<u64, Replica> = members.collect();
    members.extend(core.member(replica_id).map(|replica| (replica_id, replica)));
    members.remove(&core.id);
    let greeting_futures = members.into_iter().map(|(member_id, replica)| async move {
        let peer_greeting =
            greeting::fetch_greeting(&core.link_identity, &replica.address.parse().ok()?)
                .await
                .ok()?;
        (peer_greeting.replica_id == replica_id).then_some((member_id, replica, peer_greeting))
    });
    join_all(greeting_futures)
        .await
        .into_iter()
        .flatten()
        .collect()
}

async fn identify_and_validate_replica(
    core: &ReplicaCore,
    expected_id: u64,
    address: &HostPort,
) -> Result<Replica, MemberError> {
    let peer_greeting = greeting::fetch_greeting(&core.link_identity, address).await?;
    if peer_greeting.replica_id != expected_id {
        return Err(MemberError::UnexpectedReplicaId {
            id: expected_id,
            actual_id: peer_greeting.replica_id,
            address: address.clone(),
        });
    }
    // The replica may have fewer groups than the cluster, because it starts the groups created by
    // splits only after it joins.
    let known_group_count = core
        .cluster_state
        .local_view()
        .map_or(0, |view| view.overview.object_groups.len());
    let replica_group_count = peer_greeting.greeting.object_group_count;
    let cluster_group_count = core.startup_object_groups().count().max(known_group_count);
    if usize::from(replica_group_count) > cluster_group_count {
        return Err(MemberError::TooManyGroups {
            replica_group_count,
            cluster_group_count,
        });
    }
    Ok(Replica {
        address: address.to_string(),
        incarnation: peer_greeting.incarnation,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::testing::{POLL_INTERVAL, TIMEOUT, free_address, start_test_replica};
    use std::net::SocketAddr;
    use tenfour_metadata_client::api::ClusterCommand;
    use tenfour_metadata_client::client::{Metadata, MetadataClientOptions};
    use tokio::time::{sleep, timeout};

    #[test]
    fn interrupted_replacement_is_rolled_back_or_resumed() {
        let id_set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<_>>();
        let joint_config_replacing_3_with_4 = [id_set(&[1, 2, 3]), id_set(&[1, 2, 4])];
        assert_eq!(
            voters_after_change(&joint_config_replacing_3_with_4, None, &id_set(&[4])),
            id_set(&[1, 2, 3])
        );
        assert_eq!(
            voters_after_change(&joint_config_replacing_3_with_4, None, &id_set(&[3])),
            id_set(&[1, 2, 4])
        );
        assert_eq!(
            voters_after_change(&joint_config_replacing_3_with_4, Some(5), &id_set(&[4])),
            id_set(&[1, 2, 5])
        );
        let joint_config_removing_4 = [id_set(&[1, 2, 3, 4]), id_set(&[1, 2, 3])];
        assert_eq!(
            voters_after_change(&joint_config_removing_4, None, &id_set(&[3])),
            id_set(&[1, 2])
        );
        assert_eq!(
            voters_after_change(
                &joint_config_replacing_3_with_4[..1],
                Some(4),
                &id_set(&[3])
            ),
            id_set(&[1, 2, 4])
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn object_groups_admit_only_members_of_group_0() {
        let dir = tempfile::tempdir().unwrap();
        let replica_addresses = BTreeMap::from([(1, free_address()), (3, free_address())]);
        let server_1 =
            start_test_replica(1, &BTreeMap::from([(1, replica_addresses[&1])]), dir.path()).await;
        let server_3 = start_test_replica(3, &replica_addresses, dir.path()).await;
        let group_handle = server_1.core.hosted_group(1).unwrap();
        let core = &server_1.core;
        let group = &*group_handle;
        let scenario = async {
            while !is_leader(core.cluster_group()) || !is_leader(group) {
                sleep(POLL_INTERVAL).await;
            }
            // Replica 3 responds at the address of a member whose store was lost.
            let lost_member = Replica {
                address: replica_addresses[&3].to_string(),
                incarnation: 1,
            };
            retry_while_change_pending(group, || {
                group.raft.add_learner(2, lost_member.clone(), false)
            })
            .await
            .unwrap();
            let error = find_replacement(core, group, 3).await.err().unwrap();
            assert!(
                matches!(error, MemberError::NotMemberOfGroupZero { id: 3, .. }),
                "{error}"
            );

            let add_request = MembersRequest::AddLearner {
                id: 3,
                address: replica_addresses[&3],
            };
            while apply_membership_change(core, core.cluster_group(), add_request.clone())
                .await
                .is_err()
            {
                sleep(POLL_INTERVAL).await;
            }
            let wait_for_replacement = async || loop {
                match find_replacement(core, group, 3).await {
                    Ok(replacement) => return replacement.unwrap(),
                    Err(_) => sleep(POLL_INTERVAL).await,
                }
            };
            assert_eq!(
                wait_for_replacement().await.lost_member_ids,
                BTreeSet::from([2])
            );
            // The replacement is still accepted if an operator has already removed the lost member.
            change_voters(core, group, None, BTreeSet::from([2]))
                .await
                .unwrap();
            let replacement = wait_for_replacement().await;
            assert_eq!(
                (Some(replacement.new_replica), replacement.lost_member_ids),
                (core.member(3), BTreeSet::new())
            );
        };
        timeout(TIMEOUT, scenario).await.unwrap();
        drop(group_handle);
        futures::join!(server_1.shutdown(), server_3.shutdown());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn replica_is_replaced_in_groups_unknown_to_client() {
        let dir = tempfile::tempdir().unwrap();
        let replica_addresses: BTreeMap<u64, SocketAddr> =
            (1..=3).map(|id| (id, free_address())).collect();
        let initial_addresses =
            BTreeMap::from([(1, replica_addresses[&1]), (2, replica_addresses[&2])]);
        let (server_1, server_2) = futures::join!(
            start_test_replica(1, &initial_addresses, dir.path()),
            start_test_replica(2, &initial_addresses, dir.path())
        );
        let server_3 = start_test_replica(3, &replica_addresses, dir.path()).await;
        let core = &server_1.core;
        let cluster_id = core.hello.cluster;
        let cluster_key = core.link_identity.cluster_key.clone();
        let client_options = MetadataClientOptions::new(
            cluster_id,
            cluster_key,
            replica_addresses.values().copied().collect(),
        );
        // `stale_client` caches its list of groups before the split, so it does not know the new
        // group.
        let stale_client = Metadata::unconnected(&client_options);
        let up_to_date_client = Metadata::unconnected(&client_options);
        let scenario = async {
            while stale_client.refresh_config().await.is_err()
                || stale_client.index_groups().is_empty()
            {
                sleep(POLL_INTERVAL).await;
            }
            let split_command = ClusterCommand::SplitGroup {
                group: MetaGroupId(1),
            };
            let group_ids = loop {
                let _result = up_to_date_client
                    .cluster_command(split_command.clone())
                    .await;
                let view = core.cluster_state.local_view().unwrap();
                if view.overview.object_groups.len() > stale_client.index_groups().len() {
                    break view.overview.object_groups.clone();
                }
                sleep(POLL_INTERVAL).await;
            };
            while core
                .cluster_state
                .local_view()
                .unwrap()
                .splits
                .current_split
                .is_some()
            {
                sleep(POLL_INTERVAL).await;
            }
            stale_client
                .replace_replica(2, 3, replica_addresses[&3])
                .await
                .unwrap();
            for group_id in group_ids {
                let members = loop {
                    match up_to_date_client.confirmed_members(group_id).await {
                        Ok(Some(members)) => break members,
                        _ => sleep(POLL_INTERVAL).await,
                    }
                };
                assert_eq!(members.voters, BTreeSet::from([1, 3]), "{group_id}");
            }
        };
        timeout(TIMEOUT, scenario).await.unwrap();
        futures::join!(
            server_1.shutdown(),
            server_2.shutdown(),
            server_3.shutdown()
        );
    }
}
