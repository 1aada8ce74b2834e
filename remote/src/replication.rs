//! Sends object versions to their buckets' replication destinations.
//!
//! Object metadata is spread over several Raft groups (metadata groups). Each group stores a queue
//! for each replicated bucket, with one task for each version to send.
//!
//! Each metadata group is assigned to one gateway. That gateway runs one `QueueWorker` for each
//! bucket that has work in the group.
//!
//! A task leaves the queue only after the destination has confirmed the version, so a gateway may
//! be killed at any point. The version is then sent again, which creates no duplicate (see
//! `transfer.rs`).

mod adoption;
mod attributes;
mod claim;
mod destination;
mod failure;
mod lane;
mod source;
mod transfer;
mod upload;

pub use destination::DestinationChecker;
pub use source::ReplicationHost;

use lane::QueueWorker;
use source::SharedReplicationState;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::api::index::replication::{
    DOCUMENT_NAME, QueueChange, ReplicationBacklog,
};
use tenfour_metadata_client::jobs::{BackgroundTask, JobKind};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_ops::replication::ReplicationConfig;
use tenfour_types::level::REMOTE_STORES_LEVEL;
use tenfour_types::{BucketId, MetaGroupId, Scaled as _};
use tokio::task::JoinError;
use tokio::time::{Instant, sleep};

/// Interval between polls of the queues. While no bucket is replicated, only `run_queue_cleanup`
/// reads the queues.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the assignment of metadata groups to gateways is cached.
const ASSIGNMENT_TTL: Duration = Duration::from_secs(3);
/// Maximum interval between scans for orphaned queues. A queue is orphaned if its bucket is no
/// longer replicated.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

/// Replicates forever, in cooperation with the cluster's other gateways.
pub async fn run(host: Arc<dyn ReplicationHost>) {
    let shared_state = Arc::new(SharedReplicationState::new(host));
    tokio::join!(
        run_queue_workers(&shared_state),
        run_queue_cleanup(shared_state.host.metadata())
    );
}

async fn run_queue_workers(shared_state: &Arc<SharedReplicationState>) {
    let metadata = shared_state.host.metadata();
    let mut workers = HashMap::<(MetaGroupId, BucketId), BackgroundTask>::new();
    let mut assigned_group_ids = Vec::new();
    let mut assignment_expiry = Instant::now();
    loop {
        sleep(POLL_INTERVAL.scaled()).await;
        let config = metadata.config();
        if config.buckets_with_document(DOCUMENT_NAME).is_empty() {
            workers.clear();
            continue;
        }
        if Instant::now() >= assignment_expiry
            && let Ok(new_group_ids) = shared_state.host.assigned_groups().await
        {
            (assigned_group_ids, assignment_expiry) =
                (new_group_ids, Instant::now() + ASSIGNMENT_TTL.scaled());
        }
        workers.retain(|(group_id, _), worker| {
            let result = futures::FutureExt::now_or_never(worker.join());
            let is_running = result.is_none();
            if let Some(Ok(payload)) = result.and_then(Result::err).map(JoinError::try_into_panic) {
                metadata.job(JobKind::Replication).record_panic(payload);
            }
            is_running && assigned_group_ids.contains(group_id)
        });
        let backlog_queries = assigned_group_ids
            .iter()
            .map(|group_id| buckets_with_work(metadata, &config, *group_id));
        for (&group_id, result) in assigned_group_ids
            .iter()
            .zip(futures::future::join_all(backlog_queries).await)
        {
            let backlogs_with_work = result.unwrap_or_else(|error| {
                tracing::debug!(%error, group = %group_id, "failed to read the replication queues");
                Vec::new()
            });
            for (bucket_id, backlog) in backlogs_with_work {
                workers.entry((group_id, bucket_id)).or_insert_with(|| {
                    BackgroundTask::spawn(
                        QueueWorker::new(shared_state.clone(), group_id, bucket_id, backlog).run(),
                    )
                });
            }
        }
    }
}

/// Returns the buckets that have work in this metadata group, each with a summary of its queue (its
/// backlog). A bucket has work if it has a pending task, or if its existing versions are still
/// being added to the queue.
async fn buckets_with_work(
    metadata: &Metadata,
    config: &Config,
    group_id: MetaGroupId,
) -> Result<Vec<(BucketId, ReplicationBacklog)>, MetadataError> {
    let bucket_backlogs = metadata.replication_backlogs(group_id).await?.into_iter();
    let mut backlogs: HashMap<_, _> = bucket_backlogs
        .map(|view| (view.bucket, view.backlog))
        .collect();
    let backlog_with_work = |bucket_id: &BucketId| {
        let replication_config =
            ReplicationConfig::from_settings(&config.bucket_settings(*bucket_id))?;
        let backlog = backlogs.remove(bucket_id).unwrap_or_default();
        let has_work = backlog.pending.version_count > 0
            || !backlog.has_finished_scan(replication_config.scan_id());
        has_work.then_some((*bucket_id, backlog))
    };
    Ok(config
        .buckets_with_document(DOCUMENT_NAME)
        .keys()
        .filter_map(backlog_with_work)
        .collect())
}

/// Discards the queues of buckets that are no longer replicated. Lifecycle rules wait for a
/// version's replication, so leftover tasks would block them forever.
///
/// Every gateway does this for all metadata groups, so the cleanup does not depend on group
/// assignments.
async fn run_queue_cleanup(metadata: &Metadata) {
    let mut previous_bucket_count = 0;
    let mut next_cleanup_at = Instant::now() + CLEANUP_INTERVAL.scaled();
    loop {
        sleep(POLL_INTERVAL.scaled()).await;
        let bucket_count = metadata.config().buckets_with_document(DOCUMENT_NAME).len();
        let is_due = bucket_count < previous_bucket_count || Instant::now() >= next_cleanup_at;
        previous_bucket_count = bucket_count;
        if !is_due || metadata.level() < REMOTE_STORES_LEVEL {
            continue;
        }
        next_cleanup_at = Instant::now() + CLEANUP_INTERVAL.scaled();
        for group_id in metadata.index_groups() {
            if let Err(error) = discard_orphaned_queues(metadata, group_id).await {
                tracing::debug!(%error, group = %group_id, "failed to discard the replication queues of buckets that are no longer replicated");
            }
        }
    }
}

async fn discard_orphaned_queues(
    metadata: &Metadata,
    group_id: MetaGroupId,
) -> Result<(), MetadataError> {
    loop {
        let bucket_backlogs = metadata.replication_backlogs(group_id).await?;
        if bucket_backlogs.is_empty() {
            return Ok(());
        }
        // Read the configuration after the queues, so that it is at least as new as they are.
        let config = metadata.refresh_config().await?;
        let replicated_buckets = config.buckets_with_document(DOCUMENT_NAME);
        let mut queued_bucket_ids = bucket_backlogs.iter().map(|view| view.bucket);
        let Some(orphaned_bucket_id) =
            queued_bucket_ids.find(|bucket_id| !replicated_buckets.contains_key(bucket_id))
        else {
            return Ok(());
        };
        let discard_future = metadata.change_replication_queue(
            group_id,
            config.version,
            orphaned_bucket_id,
            QueueChange::Discard,
        );
        if discard_future.await?.is_err() {
            sleep(POLL_INTERVAL.scaled()).await;
        }
    }
}
