//! Starts metadata Raft groups that move to this replica, and removes those that move away.
//!
//! **Rejoining safely.** A replica that leaves a group keeps only its persisted Raft vote. If it
//! returned as a voter with an empty log, it could help elect a leader that lacks entries which the
//! replica had acknowledged. To prevent this, the replica records its *departure index*: the log
//! index of a membership entry that excludes it. It takes no part in elections until its log has a
//! later entry that makes it a member again (`RaftGroup::may_vote`).
//!
//! **Removing safely.** The replica first pauses the group. A paused group accepts no messages from
//! peers, and so acknowledges no further entries. The replica then asks the group's leader for the
//! member list, and removes the group only if the list omits this replica. If the leader still
//! relied on one of the replica's earlier acknowledgements, it would list the replica as a member.
//! No needed data is therefore ever removed.

use crate::raft::RaftGroup;
use crate::server::ReplicaCore;
use crate::server::cluster::ClusterView;
use crate::server::splits::{GroupFactory, GroupFactoryError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::client::{Metadata, MetadataError};
use tenfour_types::{LogLimiter, MetaGroupId, Scaled};
use tokio::task::JoinSet;

const INCOMING_GROUP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between checks for groups that have moved away. It is short because a removed replica
/// no longer hears from the group's leader, and so starts elections. Each election raises the
/// replica's term. A high term would disrupt the group if it later moved back to this replica.
const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a membership query to a group's leader.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Poll interval while waiting for readers to release a removed group's tables. Only backup exports
/// hold the tables for long.
const TABLES_IN_USE_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(in crate::server) async fn manage_hosted_groups(
    core: Arc<ReplicaCore>,
    factory: Arc<GroupFactory>,
) {
    futures::join!(
        start_incoming_groups(&core, &factory),
        remove_departed_groups(&core, &factory)
    );
}

/// Starts the groups that are moving to this replica.
async fn start_incoming_groups(core: &ReplicaCore, factory: &GroupFactory) {
    let mut log_limiter = LogLimiter::default();
    loop {
        tokio::time::sleep(INCOMING_GROUP_POLL_INTERVAL.scaled()).await;
        let requested_groups = core.groups.startable_groups();
        let Some(view) = core
            .cluster_state
            .local_view()
            .ok()
            .filter(|_| !requested_groups.is_empty())
        else {
            continue;
        };
        for group in requested_groups
            .into_iter()
            .filter(|group| view.overview.object_groups.contains(group))
        {
            if let Err(error) = start_empty_group(core, factory, &view, group).await
                && let Some(suppressed_count) =
                    log_limiter.record_occurrence(&error.to_string(), Instant::now())
            {
                tracing::warn!(
                    %group,
                    reason = error.to_string(),
                    suppressed = suppressed_count,
                    "failed to start a metadata group on this replica; will retry"
                );
            }
        }
    }
}

/// Removes the groups that have moved away.
async fn remove_departed_groups(core: &Arc<ReplicaCore>, factory: &Arc<GroupFactory>) {
    let metadata = core.new_client(QUERY_TIMEOUT);
    // Resume removals that a restart interrupted.
    let mut removal_tasks = JoinSet::new();
    for group_id in core.groups.groups_pending_cleanup() {
        removal_tasks.spawn(stop_and_delete_group(
            Arc::clone(core),
            Arc::clone(factory),
            group_id,
            None,
        ));
    }
    loop {
        tokio::time::sleep(MEMBERSHIP_CHECK_INTERVAL.scaled()).await;
        while let Some(join_result) = removal_tasks.try_join_next() {
            if let Err(error) = join_result {
                core.report_fatal_error(format!(
                    "failed to remove the local data of a metadata group that has moved to \
                     another replica: {error}"
                ));
            }
        }
        let Some(view) = core
            .cluster_state
            .local_view()
            .ok()
            .filter(|view| view.group_locations.is_some())
        else {
            continue;
        };
        let is_hosted_elsewhere = |group: &Arc<RaftGroup>| {
            let locations = view.group_locations.as_ref();
            group.id.0 > 0
                && locations
                    .is_some_and(|locations| locations.is_hosted_elsewhere(group.id, core.id))
        };
        for group in core.groups.iter().filter(is_hosted_elsewhere) {
            // If the leader does not respond, keep the group and retry later.
            if let Ok(Some(departure_index)) = leave_if_not_member(core, &metadata, &group).await {
                let group_id = group.id;
                let core = Arc::clone(core);
                let factory = Arc::clone(factory);
                removal_tasks.spawn(stop_and_delete_group(
                    core,
                    factory,
                    group_id,
                    Some((group, departure_index)),
                ));
            }
        }
    }
}

/// Starts a group with empty tables and an empty log, after its leader has contacted this replica.
/// Does nothing if a split will create the group on this replica, because such a group starts from
/// the local copy of its parent's tables.
async fn start_empty_group(
    core: &ReplicaCore,
    factory: &GroupFactory,
    view: &ClusterView,
    group: MetaGroupId,
) -> Result<(), GroupFactoryError> {
    if core.will_be_created_by_split(view, group) {
        return Ok(());
    }
    let Some(_guard) = core.groups.lock_for_start(group.0).await else {
        return Ok(());
    };
    let started_group = factory.start_empty(group).await?;
    tracing::info!(%group, "started copying a metadata group that is moving to this replica");
    core.groups.register(started_group);
    Ok(())
}

/// Unregisters the group if its leader confirms that this replica is not a member. In that case,
/// returns the departure index.
///
/// The leader is asked twice. The first query avoids pausing the group needlessly. The second is
/// sent while the group is paused, which makes the removal safe.
async fn leave_if_not_member(
    core: &ReplicaCore,
    metadata: &Metadata,
    group: &RaftGroup,
) -> Result<Option<u64>, MetadataError> {
    if query_departure_index(core, metadata, group.id)
        .await?
        .is_none()
    {
        return Ok(None);
    }
    group.set_being_removed(true);
    let departure_index_result = query_departure_index(core, metadata, group.id).await;
    match departure_index_result {
        Ok(Some(_)) => core.groups.mark_departed(group.id.0),
        _ => group.set_being_removed(false),
    }
    departure_index_result
}

async fn query_departure_index(
    core: &ReplicaCore,
    metadata: &Metadata,
    group_id: MetaGroupId,
) -> Result<Option<u64>, MetadataError> {
    let members = metadata.confirmed_members(group_id).await?;
    Ok(members
        .filter(|members| !members.contains(core.id))
        .map(|members| members.membership_index))
}

/// Stops a group that has moved away, and deletes its data. `departed_group` holds the running
/// group and the departure index. It is `None` when resuming a removal after a restart.
async fn stop_and_delete_group(
    core: Arc<ReplicaCore>,
    factory: Arc<GroupFactory>,
    group_id: MetaGroupId,
    departed_group: Option<(Arc<RaftGroup>, u64)>,
) {
    let departure_index_result = match departed_group {
        Some((group, departure_index)) => {
            group.stop().await;
            let tables = group.state_machine.tables();
            drop(group);
            while tables.is_in_use() {
                tokio::time::sleep(TABLES_IN_USE_POLL_INTERVAL).await;
            }
            let _ = tokio::task::spawn_blocking(move || drop(tables)).await;
            Ok(departure_index)
        }
        None => factory.departure_index(group_id),
    };
    let removal_result = match departure_index_result {
        Ok(departure_index) => factory.remove_group(group_id, departure_index).await,
        Err(error) => Err(error),
    };
    match removal_result {
        Ok(()) => {
            tracing::info!(group = %group_id, "removed the local data of a metadata group that has moved to another replica");
            core.groups.mark_cleaned_up(group_id.0);
        }
        Err(error) => core.report_fatal_error(format!(
            "failed to remove the remaining data of metadata group {group_id}: {error}"
        )),
    }
}
