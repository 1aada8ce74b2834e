//! Reclaims the disk space of deleted metadata rows, for example after a metadata group was split
//! or a large bucket was emptied.

use crate::server::ReplicaCore;
use crate::store::LogDatabase;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::{MetaGroupId, Scaled};

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Free disk space that compaction must leave, because the replica exits if it cannot write its
/// log. For comparison, a metadata group split stops copying rows at half of this value.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// Periodically compacts the tables of every local group. Runs until the replica stops.
pub(super) async fn compact_periodically(core: Arc<ReplicaCore>, database: Arc<LogDatabase>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL.scaled()).await;
        let group_ids: Vec<MetaGroupId> = core.groups.iter().map(|group| group.id).collect();
        for group_id in group_ids {
            compact_group(&core, &database, group_id).await;
        }
    }
}

/// Compacts a group's tables in steps, until `compact_deleted_rows` reports no further work. No
/// reference to the group is kept between steps, so that the group can move off this replica.
async fn compact_group(core: &ReplicaCore, database: &LogDatabase, group_id: MetaGroupId) {
    while let Some(tables) = core
        .hosted_group(group_id.0)
        .map(|group| group.state_machine.tables())
    {
        let usable_free_bytes = database
            .free_disk_bytes()
            .unwrap_or_default()
            .saturating_sub(FREE_BYTES_MIN);
        let step_started_at = Instant::now();
        match tokio::task::spawn_blocking(move || tables.compact_deleted_rows(usable_free_bytes))
            .await
        {
            // Pause for as long as the step took, so that compaction runs at most half of the time.
            Ok(Ok(true)) => tokio::time::sleep(step_started_at.elapsed()).await,
            Ok(Err(error)) => {
                tracing::warn!(
                    group = %group_id,
                    %error,
                    "failed to reclaim the disk space of deleted metadata rows"
                );
                return;
            }
            Ok(Ok(false)) | Err(_) => return,
        }
    }
}
