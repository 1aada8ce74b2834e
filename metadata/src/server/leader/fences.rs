//! The fence driver. A fence is a numbered notification of a change in the cluster configuration
//! group (group 0), such as a new map epoch or configuration version. The driver commits fences to
//! the other metadata groups, in order, and reports their completion to group 0.
//!
//! Every replica runs one task for each of those groups, but only the leader of group 0 acts.
//! Fences are idempotent, so an old and a new leader may both send the same fence.

use crate::server::Core;
use crate::state::pending_fences;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::{ClusterCommand, ClusterEnvelope, Envelope, IndexCommand};
use tenfour_metadata_client::client::{Metadata, MetadataConfig};
use tenfour_types::{CommandId, ConfigVersion, LeaseId, MetaGroupId};
use tokio::task::JoinSet;

/// Poll interval after a failure or while idle.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum number of fences per batch.
const BATCH_FENCES: usize = 64;
/// Timeout for committing one fence, after which it is retried.
const FENCE_TIMEOUT: Duration = Duration::from_secs(5);

pub(in crate::server) fn spawn(core: &Arc<Core>, tasks: &mut JoinSet<()>) {
    let metadata = metadata_client(core);
    for group in core.index_groups() {
        let task = run_driver(Arc::clone(core), metadata.clone(), group);
        tasks.spawn(Arc::clone(core).supervise("fence driver", task));
    }
}

/// Runs the fence driver for a group that was created after startup.
pub(in crate::server) async fn drive_new_group(core: Arc<Core>, group: MetaGroupId) {
    let metadata = metadata_client(&core);
    run_driver(core, metadata, group).await;
}

fn metadata_client(core: &Core) -> Metadata {
    Metadata::unconnected(&MetadataConfig {
        cluster: core.hello.cluster,
        cluster_key: core.identity.key.clone(),
        peers: core.peers.values().cloned().collect(),
        timeout: FENCE_TIMEOUT,
    })
}

async fn run_driver(core: Arc<Core>, metadata: Metadata, group: MetaGroupId) {
    let mut applied = core.cluster_group().state_machine.subscribe_applied();
    loop {
        applied.mark_unchanged();
        let made_progress =
            core.is_leader(0) && commit_pending_fences(&core, &metadata, group).await;
        if !made_progress {
            let _ = tokio::time::timeout(RETRY_INTERVAL, applied.changed()).await;
        }
    }
}

/// Commits a batch of the group's pending fences. Returns whether it made progress.
async fn commit_pending_fences(core: &Core, metadata: &Metadata, group: MetaGroupId) -> bool {
    let machine = core.cluster_group().state_machine.clone();
    let pending = tokio::task::spawn_blocking(move || {
        machine.read(|table, _| pending_fences(table, group, BATCH_FENCES))
    });
    let pending = match pending.await {
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        pending => pending,
    };
    let Ok(Ok(pending)) = pending else {
        return false;
    };
    let mut last_committed = None;
    for (number, fence) in pending {
        let envelope = Envelope {
            id: CommandId {
                lease: LeaseId(0),
                sequence: number,
            },
            config: ConfigVersion(u64::MAX),
            command: IndexCommand::Fence { number, fence },
        };
        match metadata.commit(group, envelope).await {
            Ok(Ok(_)) => last_committed = Some(number),
            Ok(Err(rejection)) => {
                tracing::error!(%group, number, refusal = %rejection, "fence was rejected");
                break;
            }
            Err(error) => {
                tracing::warn!(%group, number, %error, "failed to commit a fence; will retry");
                break;
            }
        }
    }
    let Some(number) = last_committed else {
        return false;
    };
    let done_envelope = ClusterEnvelope {
        id: None,
        command: ClusterCommand::FenceDone { group, number },
    };
    let Ok(done_envelope) = postcard::to_stdvec(&done_envelope) else {
        return false;
    };
    core.cluster_group()
        .commit_local(Bytes::from(done_envelope))
        .await
        .is_ok()
}
