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

/// Interval at which imports and their assignment are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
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
            let mut jobs = BTreeMap::new();
            loop {
                gateway.update_import_jobs(&mut jobs).await;
                sleep(POLL_INTERVAL).await;
            }
        }))
    }

    async fn update_import_jobs(
        &self,
        jobs: &mut BTreeMap<BucketId, (Arc<ImportSettings>, ImportTask)>,
    ) {
        let buckets: Vec<BucketId> = self
            .metadata()
            .config()
            .buckets_with_document(IMPORT_DOCUMENT)
            .keys()
            .copied()
            .collect();
        jobs.retain(|bucket, _| buckets.contains(bucket));
        for import in buckets.into_iter().filter_map(|bucket| self.import(bucket)) {
            // An import goes with one of the groups, which spreads several over the gateways.
            let (bucket, groups) = (import.bucket.id, self.metadata().index_groups());
            let Some(&group) = groups.get(bucket.0 as usize % groups.len().max(1)) else {
                continue;
            };
            match self.is_assigned(group).await {
                Ok(true)
                    if jobs
                        .get(&bucket)
                        .is_none_or(|(settings, _)| *settings != import.settings) =>
                {
                    jobs.insert(
                        bucket,
                        (
                            import.settings.clone(),
                            ImportTask(tokio::spawn(run(import))),
                        ),
                    );
                }
                Ok(false) => drop(jobs.remove(&bucket)),
                _ => {}
            }
        }
    }
}

async fn run(import: Import) {
    while let Err(error) = import.run_job().await {
        tracing::warn!(bucket = %import.bucket.name, %error, "the import is interrupted; will retry");
        sleep(RETRY_DELAY.scaled()).await;
    }
}
