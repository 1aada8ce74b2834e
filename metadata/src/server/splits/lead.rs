//! The part of splitting a metadata group (the parent) that Raft leaders perform. A split moves
//! half of the parent's keys to a new child group, in three steps:
//!
//! 1. Count the bucket usage (objects and bytes) that moves to the child group.
//! 2. Divide the keys, once every voter has its own copy of the parent's tables.
//! 3. Trim: delete from each of the two groups the rows that now belong to the other.
//!
//! The parent's leader coordinates the split. The leader of group 0 (the cluster configuration
//! group) cannot coordinate it, because that replica may not host the parent. After an election,
//! the parent's new leader resumes the split from the state in the tables.
//!
//! A group is split automatically when its object count exceeds the split threshold.

use crate::server::ReplicaCore;
use crate::server::cluster::ClusterView;
use crate::state::{
    cluster_level, is_leaving_usage_counted, is_stripe_index_complete, is_trimmed,
    is_usage_backfill_complete, object_count,
};
use crate::table::{Table, TableError};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::{METADATA_GROUPS_MAX, Split, SplitPhase};
use tenfour_metadata_client::api::{ClusterCommand, Envelope, IndexCommand};
use tenfour_metadata_client::client::Metadata;
use tenfour_types::level::CLUSTER_COMMAND_COUNTS;
use tenfour_types::{MetaGroupId, Scaled};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for a group 0 command, after which it is retried.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks of the groups' sizes.
const SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of rows that one counting or trimming command processes. Applying such a command
/// takes about 10 ms, during which client commands wait. With smaller batches, a large group would
/// spend most of its split waiting for commits.
const BATCH_ROWS: u32 = 2048;
/// Number of counting or trimming commands in flight at once.
const PIPELINE_DEPTH: usize = 4;
/// The keys are divided only after the leaders of the parent and of group 0 have been unchanged for
/// this long. A leader change may indicate a power loss, which can destroy table copies that
/// replicas have already reported to group 0. The delay gives those replicas time to report the
/// loss.
const LEADER_TENURE_MIN: Duration = Duration::from_secs(3);

pub(in crate::server) async fn coordinate_splits(core: Arc<ReplicaCore>) {
    let metadata_client = core.new_client(COMMIT_TIMEOUT);
    let mut last_size_check_at = Instant::now();
    let mut elected_at_by_group = BTreeMap::new();
    let mut cluster_leader_and_election_time = (None, last_size_check_at);
    loop {
        let iteration_started_at = Instant::now();
        let Ok(view) = core.cluster_state.local_view() else {
            tokio::time::sleep(POLL_INTERVAL.scaled()).await;
            continue;
        };
        elected_at_by_group.retain(|group_id, _| core.is_leader(*group_id));
        for group in core
            .groups
            .iter()
            .filter(|group| core.is_leader(group.id.0))
        {
            elected_at_by_group
                .entry(group.id.0)
                .or_insert(iteration_started_at);
        }
        let cluster_leader_id = core
            .leader_id_and_address(0)
            .map(|(leader_id, _)| leader_id);
        if cluster_leader_id != cluster_leader_and_election_time.0 {
            cluster_leader_and_election_time = (cluster_leader_id, iteration_started_at);
        }
        let made_progress = match &view.splits.current_split {
            Some(split) => {
                let parent_elected_at = elected_at_by_group
                    .get(&split.parent.0)
                    .filter(|_| cluster_leader_id.is_some());
                let are_leaders_stable = parent_elected_at.is_some_and(|parent_elected_at| {
                    iteration_started_at
                        - cluster_leader_and_election_time.1.max(*parent_elected_at)
                        >= LEADER_TENURE_MIN.scaled()
                });
                advance_split(&core, &metadata_client, &view, split, are_leaders_stable).await
            }
            None if last_size_check_at.elapsed() >= SIZE_CHECK_INTERVAL.scaled() => {
                last_size_check_at = Instant::now();
                split_largest_if_oversized(&core, &metadata_client, &view).await;
                false
            }
            None => false,
        };
        // Pause for as long as the step took, so that split work runs at most half of the time.
        let pause_duration = if made_progress {
            iteration_started_at.elapsed()
        } else {
            POLL_INTERVAL.scaled()
        };
        tokio::time::sleep(pause_duration).await;
    }
}

/// Takes the next step of the split. Returns whether more work may be ready immediately.
async fn advance_split(
    core: &ReplicaCore,
    metadata_client: &Metadata,
    view: &ClusterView,
    split: &Split,
    are_leaders_stable: bool,
) -> bool {
    let parent_id = split.parent;
    let child_id = split.child;
    let split_version = view.config.split_history.last_split_version;
    match split.phase {
        SplitPhase::Bootstrapping => false,
        SplitPhase::Copying => {
            let is_moving_usage_counted = check_local_tables(core, parent_id, move |table| {
                is_leaving_usage_counted(table, child_id)
            })
            .await;
            if is_moving_usage_counted == Some(false) && core.is_leader(parent_id.0) {
                return commit_row_batches(
                    core,
                    parent_id,
                    IndexCommand::CountUsageMovingToChild { limit: BATCH_ROWS },
                )
                .await;
            }
            let are_backfills_complete = |table: &dyn Table| {
                Ok(is_usage_backfill_complete(table)? && is_stripe_index_complete(table)?)
            };
            let voter_ids = local_voter_ids(core, parent_id);
            // With a copy on every voter, the child is as redundant as its parent from the start.
            let all_voters_have_copies =
                !voter_ids.is_empty() && voter_ids.is_subset(&split.replicas_with_copy);
            let is_ready_to_divide = are_leaders_stable
                && is_moving_usage_counted == Some(true)
                && all_voters_have_copies;
            if is_ready_to_divide
                && check_local_tables(core, parent_id, are_backfills_complete).await == Some(true)
            {
                tracing::info!(parent = %parent_id, child = %child_id, "splitting a metadata group: assigning half of its keys to the new group");
                try_commit_cluster_command(
                    metadata_client,
                    ClusterCommand::TransferKeysToChild {
                        child_group: child_id,
                        voters: voter_ids,
                    },
                )
                .await;
            }
            false
        }
        SplitPhase::Trimming => {
            let mut commit_futures = Vec::new();
            let mut is_done = true;
            for group_id in [parent_id, child_id] {
                let is_group_trimmed = check_local_tables(core, group_id, move |table| {
                    is_trimmed(table, split_version)
                })
                .await
                    == Some(true);
                // If the usage that moves to the child was not counted before the split, both
                // groups must recount their usage.
                let is_usage_count_complete =
                    check_local_tables(core, group_id, is_usage_backfill_complete).await
                        == Some(true);
                is_done &= is_group_trimmed && is_usage_count_complete;
                let command = match (is_group_trimmed, is_usage_count_complete) {
                    (false, _) => IndexCommand::TrimAfterSplit { limit: BATCH_ROWS },
                    (true, false) => IndexCommand::CountUsage { limit: BATCH_ROWS },
                    (true, true) => continue,
                };
                if core.is_leader(group_id.0) {
                    commit_futures.push(commit_row_batches(core, group_id, command));
                }
            }
            let made_progress = join_all(commit_futures).await.contains(&true);
            if is_done && core.is_leader(parent_id.0) {
                tracing::info!(parent = %parent_id, child = %child_id, "finished splitting a metadata group");
                try_commit_cluster_command(
                    metadata_client,
                    ClusterCommand::SplitDone {
                        child_group: child_id,
                    },
                )
                .await;
            }
            made_progress
        }
    }
}

/// Returns a group's voters according to the local membership.
fn local_voter_ids(core: &ReplicaCore, group_id: MetaGroupId) -> BTreeSet<u64> {
    let Some(group) = core.hosted_group(group_id.0) else {
        return BTreeSet::new();
    };
    group.membership().voter_ids().collect()
}

/// Evaluates `predicate` on this replica's tables for the group, which may lag behind the leader.
/// Returns `None` if the group is not hosted here or the read fails.
async fn check_local_tables(
    core: &ReplicaCore,
    group_id: MetaGroupId,
    predicate: impl FnOnce(&dyn Table) -> Result<bool, TableError> + Send + 'static,
) -> Option<bool> {
    let state_machine = core.hosted_group(group_id.0)?.state_machine.clone();
    tokio::task::spawn_blocking(move || state_machine.read(|table, _| predicate(table)))
        .await
        .ok()?
        .ok()
}

/// Submits a counting or trimming command `PIPELINE_DEPTH` times concurrently. Each submission
/// processes the next batch of rows, or does nothing if none are left. Returns whether any of them
/// was committed.
///
/// Concurrent commands share one log flush. Without that, splitting a large group would spend most
/// of its time waiting for flushes.
async fn commit_row_batches(
    core: &ReplicaCore,
    group_id: MetaGroupId,
    command: IndexCommand,
) -> bool {
    let Some(group) = core.hosted_group(group_id.0) else {
        return false;
    };
    let encoded_command = Envelope::without_lease(command).encode();
    let commit_futures =
        (0..PIPELINE_DEPTH).map(|_| group.commit_and_wait(encoded_command.clone()));
    join_all(commit_futures).await.iter().any(Result::is_ok)
}

/// Sends a command to the leader of group 0. Errors are ignored, because `coordinate_splits` later
/// resends any command that did not take effect.
async fn try_commit_cluster_command(metadata_client: &Metadata, command: ClusterCommand) {
    let _ = metadata_client.cluster_command_with_id(None, command).await;
}

/// Starts splitting the largest group that this replica leads, if its object count exceeds the
/// split threshold.
async fn split_largest_if_oversized(
    core: &ReplicaCore,
    metadata_client: &Metadata,
    view: &ClusterView,
) {
    let Some(split_threshold_objects) = view.splits.objects_max else {
        return;
    };
    if view.overview.object_groups.len() >= usize::from(METADATA_GROUPS_MAX) {
        return;
    }
    // Split only once the cluster's feature level supports it: older releases cannot locate keys
    // that a split has moved.
    let required_level = CLUSTER_COMMAND_COUNTS.level_of(&ClusterCommand::SplitGroup {
        group: MetaGroupId(1),
    });
    if check_local_tables(core, MetaGroupId(0), move |table| {
        Ok(cluster_level(table)? >= required_level)
    })
    .await
        != Some(true)
    {
        return;
    }
    let mut largest_group = None;
    for group_id in &view.overview.object_groups {
        let led_group = core
            .hosted_group(group_id.0)
            .filter(|_| core.is_leader(group_id.0));
        let Some(state_machine) = led_group.map(|group| group.state_machine.clone()) else {
            continue;
        };
        let count_task =
            tokio::task::spawn_blocking(move || state_machine.read(|table, _| object_count(table)));
        let Ok(Ok(group_object_count)) = count_task.await else {
            return;
        };
        largest_group = largest_group.max(Some((group_object_count, *group_id)));
    }
    if let Some((largest_object_count, group_id)) =
        largest_group.filter(|(count, _)| *count > split_threshold_objects)
    {
        tracing::info!(
            group = %group_id,
            objects = largest_object_count,
            objects_max = split_threshold_objects,
            "splitting a metadata group whose object count exceeds the split threshold"
        );
        try_commit_cluster_command(
            metadata_client,
            ClusterCommand::SplitGroup { group: group_id },
        )
        .await;
    }
}
