//! Commits `TrimCache` in the groups that this replica leads, whenever a cache bucket needs it.

use crate::server::ReplicaCore;
use crate::state::is_cache_trim_due;
use futures::future::join_all;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::{Envelope, IndexCommand};
use tenfour_types::{BucketId, MetaGroupId, Scaled};
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

pub(in crate::server) async fn trim_caches(core: Arc<ReplicaCore>) {
    loop {
        let started_at = Instant::now();
        let mut has_trimmed = false;
        for bucket in cache_buckets(&core) {
            let group_ids: Vec<MetaGroupId> = core.groups.iter().map(|group| group.id).collect();
            let trims = group_ids
                .into_iter()
                .filter(|id| id.0 > 0 && core.is_leader(id.0))
                .map(|id| trim_if_due(&core, id, bucket));
            has_trimmed |= join_all(trims).await.contains(&Some(()));
        }
        // While there is a backlog, leave half of the time to the clients' commands.
        sleep(if has_trimmed {
            started_at.elapsed()
        } else {
            POLL_INTERVAL.scaled()
        })
        .await;
    }
}

fn cache_buckets(core: &ReplicaCore) -> Vec<BucketId> {
    let Ok(view) = core.cluster_state.local_view() else {
        return Vec::new();
    };
    let buckets = view
        .config
        .buckets_with_document(BucketSettings::CACHE_DOCUMENT_NAME);
    buckets.keys().copied().collect()
}

/// Returns `None` if nothing was committed. After a failure, the next poll tries again.
async fn trim_if_due(core: &ReplicaCore, group_id: MetaGroupId, bucket: BucketId) -> Option<()> {
    let group = core.hosted_group(group_id.0)?;
    let state_machine = group.state_machine.clone();
    let is_due = move || state_machine.read(|table, _| is_cache_trim_due(table, bucket));
    if !tokio::task::spawn_blocking(is_due).await.ok()?.ok()? {
        return None;
    }
    let envelope = Envelope::without_lease(IndexCommand::TrimCache { bucket });
    let commit = group.commit_and_wait(envelope.encode());
    timeout(COMMIT_TIMEOUT.scaled(), commit)
        .await
        .ok()?
        .ok()
        .map(drop)
}
