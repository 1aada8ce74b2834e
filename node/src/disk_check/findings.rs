//! Carries a disk's *findings* across restarts. These are the shards that were found damaged or
//! missing, and have not been rebuilt. Nothing but reading a shard again would rediscover its damage.

use super::{POLL_INTERVAL, wait_until};
use crate::store::{DiskStore, ShardKey};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_rdma::Buffer;
use tenfour_types::Scaled;
use tenfour_types::level::DISK_PROGRESS_LEVEL;
use tenfour_types::shard_service::ShardError;
use tokio::time::sleep;

const SAVE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Verifies the saved findings again, since their cause may have been a cable or a controller. The
/// store queues those that are still bad for repair. Returns the saved findings.
pub(super) async fn restore(store: &Arc<DiskStore<Buffer>>) -> BTreeSet<ShardKey> {
    let result = run_file_operation(store, DiskStore::load_findings).await;
    let keys = result.unwrap_or_else(|error| {
        tracing::error!(target_id = %store.id(), %error, "failed to read a disk's list of bad shards; run `tenfour admin scrub` to find them again");
        BTreeSet::new()
    });
    for key in &keys {
        while let Err(error) = verify(store, *key).await {
            tracing::debug!(target_id = %store.id(), %error, "failed to verify a bad shard again; will retry");
            sleep(POLL_INTERVAL.scaled()).await;
            wait_until(|| store.is_fully_functional()).await;
        }
    }
    keys
}

async fn verify(store: &Arc<DiskStore<Buffer>>, key: ShardKey) -> Result<(), ShardError> {
    match store.verify_async(key).await {
        Ok(()) | Err(ShardError::Damaged | ShardError::DiskIo) => {}
        Err(ShardError::NotFound) => store.mark_missing(key),
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Saves the findings whenever they differ from `saved_keys`.
pub(super) async fn save_forever(
    store: &Arc<DiskStore<Buffer>>,
    metadata: &Metadata,
    mut saved_keys: BTreeSet<ShardKey>,
) -> Infallible {
    let mut previous_keys = BTreeSet::new();
    loop {
        let current_keys = store.findings();
        // A mark is cleared when the shard's rewrite starts, so it is saved for one more interval.
        let keys = &current_keys | &previous_keys;
        previous_keys = current_keys;
        if keys.is_empty() && saved_keys.is_empty() {
            store.wait_for_new_finding().await;
            continue;
        }
        if keys != saved_keys && metadata.level() >= DISK_PROGRESS_LEVEL {
            let new_keys = keys.clone();
            if save(store, move |store| store.save_findings(&new_keys)).await {
                saved_keys = keys;
            } else {
                sleep(SAVE_RETRY_INTERVAL.scaled()).await;
            }
        }
        sleep(SAVE_INTERVAL_MIN.scaled()).await;
    }
}

/// Adds the current findings to the saved ones, which [`restore`] may not have gone through yet.
pub(super) async fn save_now(store: &Arc<DiskStore<Buffer>>) {
    let keys = store.findings();
    if !keys.is_empty() {
        save(store, move |store| {
            store.save_findings(&(&keys | &store.load_findings().unwrap_or_default()))
        })
        .await;
    }
}

/// Returns whether `write` succeeded.
async fn save(
    store: &Arc<DiskStore<Buffer>>,
    write: impl FnOnce(&DiskStore<Buffer>) -> io::Result<()> + Send + 'static,
) -> bool {
    let result = run_file_operation(store, write).await;
    if let Err(error) = &result {
        tracing::warn!(target_id = %store.id(), %error, "failed to save a disk's list of bad shards; if the node restarts before they are rebuilt, run `tenfour admin scrub`");
    }
    result.is_ok()
}

async fn run_file_operation<T: Send + 'static>(
    store: &Arc<DiskStore<Buffer>>,
    operation: impl FnOnce(&DiskStore<Buffer>) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let result = store.run_blocking(operation).await;
    result.map_err(io::Error::other)?
}
