//! Has tables give back what rows took on the disk that were removed: after a split, or when a large bucket was emptied.

use crate::server::Core;
use crate::store::Database;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::{MetaGroupId, Scaled};

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// What is merged may fill the disk up to this, bytes: copies for a split need half of it, and without room for its log the replica ends.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// Goes on for as long as the replica runs.
pub(super) async fn run(core: Arc<Core>, database: Arc<Database>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL.scaled()).await;
        let groups: Vec<MetaGroupId> = core.groups.iter().map(|group| group.id).collect();
        for group in groups {
            shrink(&core, &database, group).await;
        }
    }
}

/// Merges the tables of a group, part by part, while that is worth it. None is held between two parts: it may have to leave this replica.
async fn shrink(core: &Core, database: &Database, id: MetaGroupId) {
    while let Some(tables) = core.group(id.0).map(|group| group.machine.tables()) {
        let free_bytes = database.free_disk_bytes().unwrap_or_default().saturating_sub(FREE_BYTES_MIN);
        let started = Instant::now();
        match tokio::task::spawn_blocking(move || tables.compact_deleted(free_bytes)).await {
            // Clients have half of the time.
            Ok(Ok(true)) => tokio::time::sleep(started.elapsed()).await,
            Ok(Err(error)) => {
                tracing::warn!(group = %id, %error, "failed to reclaim the disk space of deleted rows");
                return;
            }
            Ok(Ok(false)) | Err(_) => return,
        }
    }
}
