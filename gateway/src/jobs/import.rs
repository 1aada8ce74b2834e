//! Runs the background copy of each import on one live gateway.

use crate::gateway::Gateway;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::index::IMPORT_DOCUMENT;
use tenfour_remote::import::{Import, ImportSettings};
use tenfour_types::{BucketId, Scaled as _};
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Interval at which the cached configuration is checked for new imports.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const ASSIGNMENT_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after an outage of the source or of this cluster.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A background task, which stops when this is dropped.
pub struct ImportTask(JoinHandle<()>);

impl Drop for ImportTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Gateway {
    /// Starts running the imports that are assigned to this gateway.
    pub fn start_imports(&self) -> ImportTask {
        let gateway = self.clone();
        ImportTask(tokio::spawn(async move {
            let mut tasks = BTreeMap::new();
            loop {
                gateway.update_import_tasks(&mut tasks);
                sleep(POLL_INTERVAL).await;
            }
        }))
    }

    /// Keeps one task for each import, and replaces it when the import's settings change.
    fn update_import_tasks(
        &self,
        tasks: &mut BTreeMap<BucketId, (Arc<ImportSettings>, ImportTask)>,
    ) {
        let buckets = self
            .metadata()
            .config()
            .buckets_with_document(IMPORT_DOCUMENT);
        tasks.retain(|bucket, _| buckets.contains_key(bucket));
        for import in buckets.keys().filter_map(|bucket| self.import(*bucket)) {
            let (bucket, settings) = (import.bucket.id, import.settings.clone());
            if tasks
                .get(&bucket)
                .is_none_or(|(old_settings, _)| *old_settings != settings)
            {
                let task = tokio::spawn(self.clone().run_import(import));
                tasks.insert(bucket, (settings, ImportTask(task)));
            }
        }
    }

    /// Runs the job whenever it is assigned to this gateway, until this gateway has seen it done.
    async fn run_import(self, import: Import) {
        loop {
            self.wait_for_assignment(import.bucket.id, true).await;
            tokio::select! {
                result = import.run_job() => {
                    let Err(error) = result else { return };
                    tracing::warn!(bucket = %import.bucket.name, %error, "the import is interrupted; will retry");
                    sleep(RETRY_DELAY.scaled()).await;
                }
                () = self.wait_for_assignment(import.bucket.id, false) => {}
            }
        }
    }

    /// An import goes with one of the metadata groups, which spreads several over the gateways.
    async fn wait_for_assignment(&self, bucket: BucketId, is_assigned: bool) {
        loop {
            let groups = self.metadata().index_groups();
            if let Some(&group) = groups.get(bucket.0 as usize % groups.len().max(1))
                && self.is_assigned(group).await == Ok(is_assigned)
            {
                return;
            }
            sleep(ASSIGNMENT_INTERVAL.scaled()).await;
        }
    }
}
