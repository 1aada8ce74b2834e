//! The mover is the task that moves metadata Raft groups between replicas. It runs on the leader of
//! group 0 (the cluster configuration group). It also records each group's location, which is the
//! set of replicas that host the group.
//!
//! The mover has no persistent state of its own. It derives each step from the moved group's
//! current membership, as reported by that group's leader. A new leader of group 0 can therefore
//! resume a move after any failure. Late or duplicate requests have no effect.
//!
//! In memory, the mover tracks only which moves have stalled ([`StalledMoves`]). It cancels a
//! stalled move with `CancelGroupMove`, as an operator would.

use super::plan::{self, MoveStep};
use super::stalled::StalledMoves;
use crate::server::ReplicaCore;
use crate::server::cluster::ClusterView;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::{GroupLocations, GroupMove};
use tenfour_metadata_client::client::{GroupStatus, Metadata, MetadataError};
use tenfour_types::{HostPort, LogLimiter, MetaGroupId, Scaled};

const MOVER_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Interval between refreshes of the group locations while no move is in progress.
const LOCATION_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for a request to a group's leader, after which it is retried.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between automatic moves, so that the replicas have capacity for client requests.
const MOVE_COOLDOWN: Duration = Duration::from_secs(10);

pub(in crate::server) async fn run_mover(core: Arc<ReplicaCore>) {
    let metadata = core.new_client(QUERY_TIMEOUT);
    let mut last_refresh_at = None;
    let mut idle_since = Instant::now();
    let mut log_limiter = LogLimiter::default();
    let mut stalled_moves = StalledMoves::default();
    loop {
        tokio::time::sleep(MOVER_POLL_INTERVAL.scaled()).await;
        let Ok(view) = core.cluster_state.local_view() else {
            continue;
        };
        let Some(locations) = view.group_locations.as_ref().filter(|_| core.is_leader(0)) else {
            (last_refresh_at, idle_since, stalled_moves) =
                (None, Instant::now(), StalledMoves::default());
            continue;
        };
        let result = if let Some(group_move) = &locations.current_move {
            idle_since = Instant::now();
            advance_move(&core, &metadata, group_move, &mut stalled_moves, idle_since).await
        } else if last_refresh_at.is_none_or(|refreshed_at: Instant| {
            refreshed_at.elapsed() >= LOCATION_REFRESH_INTERVAL.scaled()
        }) {
            last_refresh_at = Some(Instant::now());
            update_recorded_locations(&core, &metadata, &view, locations).await
        } else if idle_since.elapsed() >= MOVE_COOLDOWN.scaled() {
            idle_since = Instant::now();
            start_move_if_unbalanced(&core, &metadata, &view, locations, &stalled_moves).await
        } else {
            Ok(())
        };
        if let Err(reason) = result.map_err(|error| error.to_string())
            && let Some(suppressed_count) = log_limiter.record_occurrence(&reason, Instant::now())
        {
            tracing::warn!(
                reason,
                suppressed = suppressed_count,
                "failed to update the assignment of metadata groups to replicas; will retry"
            );
        }
    }
}

/// Takes the next step of a move. Cancels the move if its steps have been rejected continuously for
/// ten minutes.
async fn advance_move(
    core: &ReplicaCore,
    metadata: &Metadata,
    group_move: &GroupMove,
    stalled_moves: &mut StalledMoves,
    now: Instant,
) -> Result<(), MetadataError> {
    let result = execute_next_step(core, metadata, group_move, stalled_moves).await;
    if stalled_moves.record_step_and_check_abort(group_move, &result, now)
        && is_move_active(core, group_move)
        && let Err(reason) = &result
    {
        let GroupMove {
            group,
            source_replica,
            destination_replica,
            ..
        } = *group_move;
        tracing::warn!(
            %group, from = source_replica, to = destination_replica, %reason,
            "aborting the move of a metadata group: its next step has been rejected for ten minutes"
        );
        core.try_commit(ClusterCommand::CancelGroupMove).await;
    }
    result
}

async fn execute_next_step(
    core: &ReplicaCore,
    metadata: &Metadata,
    group_move: &GroupMove,
    stalled_moves: &StalledMoves,
) -> Result<(), MetadataError> {
    let GroupMove {
        group,
        source_replica,
        destination_replica,
        ..
    } = *group_move;
    // `confirmed_members` returns `None` during a membership change. Try again later, once the
    // change has completed.
    let Some(members) = metadata.confirmed_members(group).await? else {
        return Ok(());
    };
    match plan::next_step(&members, group_move) {
        MoveStep::AddReplica => {
            let address = replica_address(core, destination_replica)?;
            if !stalled_moves.was_last_step_rejected() {
                tracing::info!(%group, from = source_replica, to = destination_replica, "moving a metadata group");
            }
            // The destination joins as a Raft learner, and may take a long time to catch up with a
            // large group. Stop waiting if the move ends meanwhile, for example because it is
            // cancelled.
            tokio::select! {
                result = metadata.add_learner_to_group(group, destination_replica, address) => result?,
                () = wait_until_move_ends(core, group_move) => return Ok(()),
            }
            // The membership may have changed while the learner caught up, so read it again. The
            // voter change below applies only if the membership is still the one read here.
            let latest_members = metadata
                .confirmed_members(group)
                .await?
                .filter(|latest_members| latest_members.learners.contains(&destination_replica));
            if let Some(latest_members) = latest_members.filter(|latest_members| {
                plan::next_step(latest_members, group_move) == MoveStep::AddReplica
            }) && is_move_active(core, group_move)
            {
                metadata
                    .change_voters_if_unchanged(
                        group,
                        latest_members.membership_index,
                        Some(destination_replica),
                        source_replica,
                    )
                    .await?;
            }
        }
        MoveStep::RollBack => {
            metadata
                .change_voters_if_unchanged(
                    group,
                    members.membership_index,
                    None,
                    destination_replica,
                )
                .await?;
        }
        MoveStep::Finish => {
            tracing::info!(
                %group,
                voters = ?members.voters,
                "finished the move of a metadata group"
            );
            core.try_commit(ClusterCommand::GroupLocated {
                group,
                voters: members.voters,
                membership_index: members.membership_index,
            })
            .await;
        }
    }
    Ok(())
}

fn replica_address(core: &ReplicaCore, replica_id: u64) -> Result<HostPort, MetadataError> {
    let unknown_replica_error = || {
        MetadataError::Rejected(format!(
            "replica {replica_id} is not a member of metadata group 0: add it with `tenfour admin \
             replica add` first"
        ))
    };
    core.member(replica_id)
        .and_then(|member| member.address.parse().ok())
        .ok_or_else(unknown_replica_error)
}

/// Returns whether the move is still in progress and this replica still leads group 0.
fn is_move_active(core: &ReplicaCore, group_move: &GroupMove) -> bool {
    let is_same_move = |view: Arc<ClusterView>| {
        view.group_locations
            .as_ref()
            .and_then(|locations| locations.current_move.as_ref())
            == Some(group_move)
    };
    core.is_leader(0) && core.cluster_state.local_view().is_ok_and(is_same_move)
}

async fn wait_until_move_ends(core: &ReplicaCore, group_move: &GroupMove) {
    while is_move_active(core, group_move) {
        tokio::time::sleep(MOVER_POLL_INTERVAL.scaled()).await;
    }
}

/// Updates group 0's record of which replicas host each group. The record becomes stale if an
/// operator changes a group's members, or if a replica is replaced after losing its database.
async fn update_recorded_locations(
    core: &ReplicaCore,
    metadata: &Metadata,
    view: &ClusterView,
    locations: &GroupLocations,
) -> Result<(), MetadataError> {
    let mut result = Ok(());
    for group in view.overview.object_groups.iter().copied() {
        let members = match metadata.confirmed_members(group).await {
            Ok(Some(members)) => members,
            Ok(None) => continue,
            Err(error) => {
                result = Err(error);
                continue;
            }
        };
        if locations
            .groups
            .get(&group)
            .is_none_or(|location| location.voter_ids != members.voters)
        {
            core.try_commit(ClusterCommand::GroupLocated {
                group,
                voters: members.voters,
                membership_index: members.membership_index,
            })
            .await;
        }
    }
    result
}

/// If some replicas host more groups than others, starts one move to even out the difference.
async fn start_move_if_unbalanced(
    core: &ReplicaCore,
    metadata: &Metadata,
    view: &ClusterView,
    locations: &GroupLocations,
    stalled_moves: &StalledMoves,
) -> Result<(), MetadataError> {
    let has_all_locations = view
        .overview
        .object_groups
        .iter()
        .all(|group| locations.groups.contains_key(group));
    if !locations.is_auto_spread_enabled
        || !has_all_locations
        || view.splits.current_split.is_some()
    {
        return Ok(());
    }
    let status = metadata.status().await?;
    // A replica may receive a group if it responds and has caught up with group 0.
    let purged_index = status
        .group_status(MetaGroupId(0))
        .map_or(0, |group_status| group_status.purged_index);
    let has_caught_up_with_group_0 = |group_statuses: &[GroupStatus]| {
        group_statuses.iter().any(|group_status| {
            group_status.group.0 == 0
                && group_status.applied_index >= purged_index
                && !group_status.voters.is_empty()
        })
    };
    let caught_up_replicas = status
        .replicas
        .iter()
        .filter(|(_, replica)| has_caught_up_with_group_0(&replica.groups));
    let is_eligible = |id: &u64| {
        core.member(*id).is_some() && !stalled_moves.should_avoid_destination(*id, Instant::now())
    };
    let eligible_replica_ids: BTreeSet<u64> = caught_up_replicas
        .map(|(_, replica)| replica.replica_id)
        .filter(is_eligible)
        .collect();
    if let Some((group, source_replica, destination_replica)) =
        plan::next_move(&locations.groups, &eligible_replica_ids)
    {
        core.try_commit(ClusterCommand::MoveGroup {
            group,
            source_replica,
            destination_replica,
        })
        .await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::testing::{POLL_INTERVAL, TIMEOUT, free_address, start_test_replica};
    use std::collections::BTreeMap;
    use tenfour_metadata_client::MetadataClientOptions;
    use tokio::time::{sleep, timeout};

    fn current_locations(core: &ReplicaCore) -> GroupLocations {
        core.cluster_state
            .local_view()
            .unwrap()
            .group_locations
            .clone()
            .unwrap_or_default()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn move_to_unresponsive_replica_is_aborted_after_ten_minutes() {
        let dir = tempfile::tempdir().unwrap();
        let replica_addresses = BTreeMap::from([(1, free_address()), (2, free_address())]);
        let server_1 =
            start_test_replica(1, &BTreeMap::from([(1, replica_addresses[&1])]), dir.path()).await;
        let server_2 = start_test_replica(2, &replica_addresses, dir.path()).await;
        let core = &server_1.core;
        let group = MetaGroupId(1);
        let cluster_key = core.link_identity.cluster_key.clone();
        let metadata = Metadata::unconnected(&MetadataClientOptions::new(
            core.hello.cluster,
            cluster_key,
            vec![replica_addresses[&1]],
        ));
        let scenario = async {
            while metadata
                .add_learner_to_group(MetaGroupId(0), 2, replica_addresses[&2].into())
                .await
                .is_err()
            {
                sleep(POLL_INTERVAL).await;
            }
            server_2.shutdown().await;
            let group_move = loop {
                core.try_commit(ClusterCommand::MoveGroup {
                    group,
                    source_replica: 1,
                    destination_replica: 2,
                })
                .await;
                match current_locations(core).current_move {
                    Some(group_move) => break group_move,
                    None => sleep(POLL_INTERVAL).await,
                }
            };
            let mut stalled_moves = StalledMoves::default();
            let started_at = Instant::now();
            let mut elapsed_minutes = 0u32;
            while current_locations(core).current_move.as_ref() == Some(&group_move) {
                let now = started_at + elapsed_minutes * Duration::from_secs(60);
                let _step_result =
                    advance_move(core, &metadata, &group_move, &mut stalled_moves, now).await;
                elapsed_minutes += 1;
            }
            // The server's background mover task, which runs on the real clock, completes the
            // rollback.
            while current_locations(core).current_move.is_some() {
                sleep(POLL_INTERVAL).await;
            }
            elapsed_minutes
        };
        let elapsed_minutes = timeout(TIMEOUT, scenario).await.unwrap();
        assert!(elapsed_minutes > 10, "after {elapsed_minutes} minutes");
        assert_eq!(
            current_locations(core).groups[&group].voter_ids,
            BTreeSet::from([1])
        );
        server_1.shutdown().await;
    }
}
