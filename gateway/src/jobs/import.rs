//! Runs bucket imports. An import copies a bucket's objects from another S3 store, called the
//! source. Each import has a copy job, which runs in the background on one live gateway.

use crate::gateway::Gateway;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::index::{IMPORT_DOCUMENT, TOMBSTONES_DOCUMENT};
use tenfour_metadata_client::jobs::{BackgroundTask, JobKind};
use tenfour_remote::import::{Import, ImportSettings, clear_tombstones};
use tenfour_types::{BucketId, Scaled as _};
use tokio::time::sleep;

const ASSIGNMENT_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before an import is retried after an outage of its source store or of this cluster.
const RETRY_DELAY: Duration = Duration::from_secs(5);

impl Gateway {
    /// Runs the imports that are assigned to this gateway.
    pub(super) async fn run_imports(self) {
        let mut tasks = BTreeMap::new();
        let mut buckets_with_tombstones = BTreeSet::new();
        let mut config_changes = self.metadata().watch_config();
        loop {
            self.update_import_tasks(&mut tasks);
            self.clear_tombstones_of_deleted_buckets(&mut buckets_with_tombstones);
            if config_changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Keeps one task for each import, and replaces it when the import's settings change.
    fn update_import_tasks(
        &self,
        tasks: &mut BTreeMap<BucketId, (Arc<ImportSettings>, BackgroundTask)>,
    ) {
        let importing_buckets = self
            .metadata()
            .config()
            .buckets_with_document(IMPORT_DOCUMENT);
        tasks.retain(|bucket_id, _| importing_buckets.contains_key(bucket_id));
        for import in importing_buckets
            .keys()
            .filter_map(|bucket_id| self.import_for_bucket(*bucket_id))
        {
            let bucket_id = import.bucket.id;
            let settings = import.settings.clone();
            if tasks
                .get(&bucket_id)
                .is_none_or(|(old_settings, _)| *old_settings != settings)
            {
                let task = self.spawn_job(JobKind::Import, move |gateway| {
                    gateway.run_import(import.clone())
                });
                tasks.insert(bucket_id, (settings, task));
            }
        }
    }

    /// Removes the import tombstones of deleted buckets. An import tombstone marks a key that was
    /// deleted during an import, so that the key is not imported again.
    ///
    /// `buckets_with_tombstones` holds the buckets that had tombstones at the previous call, and is
    /// updated for the next call.
    ///
    /// Errors are only logged. Bucket ids are not reused, so leftover tombstones do no harm beyond
    /// taking up space.
    fn clear_tombstones_of_deleted_buckets(
        &self,
        buckets_with_tombstones: &mut BTreeSet<BucketId>,
    ) {
        let config = self.metadata().config();
        let buckets = config.buckets_with_document(TOMBSTONES_DOCUMENT);
        for bucket_id in
            std::mem::replace(buckets_with_tombstones, buckets.keys().copied().collect())
        {
            if config.bucket_by_id(bucket_id).is_none() {
                let metadata = self.metadata().clone();
                tokio::spawn(async move {
                    if let Err(error) = clear_tombstones(&metadata, bucket_id).await {
                        tracing::warn!(%error, "failed to remove the import tombstones of a deleted bucket");
                    }
                });
            }
        }
    }

    /// Runs the import's copy job while the import is assigned to this gateway, and stops the job
    /// otherwise. Returns when this gateway finds the job complete.
    async fn run_import(self, import: Import) {
        loop {
            self.wait_for_assignment(import.bucket.id, true).await;
            tokio::select! {
                result = import.run_job() => {
                    let Err(error) = result else { return };
                    tracing::warn!(bucket = %import.bucket.name, %error, "a bucket import was interrupted by an error; will retry");
                    sleep(RETRY_DELAY.scaled()).await;
                }
                () = self.wait_for_assignment(import.bucket.id, false) => {}
            }
        }
    }

    /// Waits until the bucket's import is assigned to this gateway. If `should_be_assigned` is
    /// false, waits until the import is no longer assigned to it.
    ///
    /// To spread imports over the gateways, each bucket id is mapped to a metadata group. The
    /// import is assigned to the gateway that does that group's background work.
    async fn wait_for_assignment(&self, bucket_id: BucketId, should_be_assigned: bool) {
        loop {
            let groups = self.metadata().index_groups();
            if let Some(&group_id) = groups.get(bucket_id.0 as usize % groups.len().max(1))
                && self.is_group_assigned(group_id).await == Ok(should_be_assigned)
            {
                return;
            }
            sleep(ASSIGNMENT_POLL_INTERVAL.scaled()).await;
        }
    }
}
