//! The fence driver, which forwards changes from the cluster configuration group (group 0) to the
//! other metadata groups.
//!
//! A fence is a numbered notification of such a change, for example a new map epoch or
//! configuration version. The driver commits the fences to each other group, in order. It then
//! records in group 0 the last fence that the group has committed.
//!
//! Every replica runs one driver task per destination group. The tasks are idle unless the replica
//! leads group 0. Fences are idempotent, so an old and a new leader may both send the same fence.

use crate::server::ReplicaCore;
use crate::state::pending_fences;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::{ClusterCommand, Envelope, IndexCommand};
use tenfour_metadata_client::client::Metadata;
use tenfour_types::{CommandId, LeaseId, MetaGroupId};
use tokio::task::JoinSet;

/// Maximum wait before checking for fences again, after a failure or while idle.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const FENCES_PER_BATCH_MAX: usize = 64;
/// Timeout for committing one fence, after which it is retried.
const FENCE_TIMEOUT: Duration = Duration::from_secs(5);

pub(in crate::server) fn spawn_fence_drivers(core: &Arc<ReplicaCore>, tasks: &mut JoinSet<()>) {
    let metadata = core.new_client(FENCE_TIMEOUT);
    for group_id in core.startup_object_groups() {
        let task = run_fence_driver(Arc::clone(core), metadata.clone(), group_id);
        tasks.spawn(Arc::clone(core).run_with_panic_guard("fence driver", task));
    }
}

/// Runs the fence driver for a group that was created after startup.
pub(in crate::server) async fn drive_new_group(core: Arc<ReplicaCore>, group_id: MetaGroupId) {
    let metadata = core.new_client(FENCE_TIMEOUT);
    run_fence_driver(core, metadata, group_id).await;
}

async fn run_fence_driver(core: Arc<ReplicaCore>, metadata: Metadata, group_id: MetaGroupId) {
    let mut applied_index_receiver = core.cluster_group().state_machine.subscribe_applied_index();
    loop {
        applied_index_receiver.mark_unchanged();
        let made_progress =
            core.is_leader(0) && commit_pending_fences(&core, &metadata, group_id).await;
        if !made_progress {
            let _ = tokio::time::timeout(POLL_INTERVAL, applied_index_receiver.changed()).await;
        }
    }
}

/// Commits a batch of the group's pending fences. Returns whether it made progress.
async fn commit_pending_fences(
    core: &ReplicaCore,
    metadata: &Metadata,
    group: MetaGroupId,
) -> bool {
    let state_machine = core.cluster_group().state_machine.clone();
    let read_task = tokio::task::spawn_blocking(move || {
        state_machine.read(|table, _| pending_fences(table, group, FENCES_PER_BATCH_MAX))
    });
    let read_result = match read_task.await {
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        join_result => join_result,
    };
    let Ok(Ok(fences)) = read_result else {
        return false;
    };
    let mut last_committed_fence_number = None;
    for (fence_number, fence) in fences {
        let envelope = Envelope::internal(
            CommandId {
                lease: LeaseId(0),
                sequence: fence_number,
            },
            IndexCommand::Fence {
                fence_number,
                fence,
            },
        );
        match metadata.commit(group, envelope).await {
            Ok(Ok(_)) => last_committed_fence_number = Some(fence_number),
            Ok(Err(rejection)) => {
                tracing::error!(group = %group, number = fence_number, error = %rejection, "a metadata group rejected a change to the cluster map, leases, buckets or \
                     users that was forwarded from group 0");
                break;
            }
            Err(error) => {
                tracing::warn!(group = %group, number = fence_number, %error, "failed to forward a change to the cluster map, leases, buckets or users from \
                     group 0 to another metadata group; will retry");
                break;
            }
        }
    }
    let Some(last_fence_number) = last_committed_fence_number else {
        return false;
    };
    let command = ClusterCommand::FenceDone {
        group,
        fence_number: last_fence_number,
    };
    core.try_commit(command).await
}
