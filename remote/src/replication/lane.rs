//! Processes one bucket's replication queue in one metadata group (a Raft group that stores object
//! metadata). The queue holds one task for each object version to send. Different keys are sent
//! concurrently, but the versions of one key are sent in order.

use super::destination::DestinationBucket;
use super::failure::ReplicationFailure;
use super::source::{SharedReplicationState, SourceBucket};
use super::transfer::VersionTransfer;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::index::IndexSuccess;
use tenfour_metadata_client::api::index::replication::{
    QueueChange, ReplicationBacklog, TaskState, TaskWithDestinationIds,
};
use tenfour_ops::replication::ReplicationConfig;
use tenfour_types::level::CAUTIOUS_REPLICATION_LEVEL;
use tenfour_types::{BucketId, MetaGroupId, ObjectKey, Scaled as _};
use tokio::task::{self, JoinError, JoinSet};
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of keys that are sent concurrently.
const KEYS_IN_FLIGHT_MAX: usize = 16;
/// Delay after a temporary failure. For a key that keeps failing, it doubles up to the maximum.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const KEY_RETRY_DELAY_MAX: Duration = Duration::from_secs(8);
/// Interval between reads of the queue while every queued key is already in flight.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks that the destination still has versioning enabled.
const DESTINATION_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum interval between updates of the error shown in the replication status. An error is also
/// kept for at least this long before a success clears it.
const ERROR_UPDATE_INTERVAL: Duration = Duration::from_secs(10);

/// The result of sending a key's versions.
type KeyTransferResult = Result<(), ReplicationFailure>;

pub(super) struct QueueWorker {
    shared_state: Arc<SharedReplicationState>,
    bucket_id: BucketId,
    group_id: MetaGroupId,
    backlog: ReplicationBacklog,
    /// The destination bucket, and when this cache entry expires. Its versioning status is then
    /// checked again.
    cached_destination: Option<(Arc<DestinationBucket>, Instant)>,
    transfers: JoinSet<KeyTransferResult>,
    key_by_transfer_id: HashMap<task::Id, ObjectKey>,
    /// For each key that must wait, the time until which it waits and its latest delay. A waiting
    /// key takes no slot from the others. It is sent only in a pass over the queue that starts
    /// after that time, so that its oldest version comes first.
    waiting_keys: HashMap<ObjectKey, (Instant, Duration)>,
    pass_started_at: Instant,
    /// The message and time of the last temporary failure.
    last_error: Option<(String, Instant)>,
    error_reported_at: Option<Instant>,
}

impl QueueWorker {
    pub(super) fn new(
        shared_state: Arc<SharedReplicationState>,
        group_id: MetaGroupId,
        bucket_id: BucketId,
        backlog: ReplicationBacklog,
    ) -> Self {
        let previous_worker_error = Some(backlog.error.clone()).filter(|error| !error.is_empty());
        Self {
            shared_state,
            bucket_id,
            group_id,
            backlog,
            cached_destination: None,
            transfers: JoinSet::new(),
            key_by_transfer_id: HashMap::new(),
            waiting_keys: HashMap::new(),
            pass_started_at: Instant::now(),
            last_error: previous_worker_error.map(|error| (error, Instant::now())),
            error_reported_at: None,
        }
    }

    /// Sends queued versions until the queue is empty, or the bucket is no longer replicated.
    pub(super) async fn run(mut self) {
        let mut queue_cursor = None;
        loop {
            match self.process_next_page(&mut queue_cursor).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => {
                    tracing::debug!(%error, "failed to access a replication queue; will retry");
                    sleep(RETRY_DELAY.scaled()).await;
                }
            }
        }
    }

    /// Starts sending the next page of tasks. Returns whether there may be more work.
    async fn process_next_page(
        &mut self,
        queue_cursor: &mut Option<Vec<u8>>,
    ) -> Result<bool, MetadataError> {
        let metadata = self.shared_state.host.metadata().clone();
        let bucket_id = self.bucket_id;
        let config = metadata.config();
        let Some(replication_config) =
            ReplicationConfig::from_settings(&config.bucket_settings(bucket_id))
        else {
            return Ok(false);
        };
        // The bucket's existing versions are added to the queue by a scan. Finish that scan before
        // sending, so that each key's versions are sent oldest first.
        if !self.backlog.has_finished_scan(replication_config.scan_id()) {
            let scan = replication_config.existing_version_scan();
            let now_ms = tenfour_ops::now_ms();
            // Only a resync overwrites the tags and locks of existing replicas. Clients may have
            // changed them at the destination.
            let change = if replication_config.is_resync()
                || metadata.level() < CAUTIOUS_REPLICATION_LEVEL
            {
                QueueChange::Scan { scan, now_ms }
            } else {
                QueueChange::ScanForMissing { scan, now_ms }
            };
            match metadata
                .change_replication_queue(self.group_id, config.version, bucket_id, change)
                .await?
            {
                Ok(IndexSuccess::Scanned { is_finished: true }) => {
                    (self.backlog.scan_id, self.backlog.scan_cursor) =
                        (replication_config.scan_id(), None);
                }
                Ok(_) => {}
                Err(_) => {
                    sleep(POLL_INTERVAL.scaled()).await;
                    metadata.refresh_config().await?;
                }
            }
            return Ok(true);
        }
        // Collect finished transfers before reading the page, and not after. A transfer that
        // finishes after the read may have completed tasks that the page still lists. Its key must
        // stay in `key_by_transfer_id`, so that those tasks are skipped below.
        while let Some(result) = self.transfers.try_join_next_with_id() {
            self.record_transfer_result(result);
        }
        self.publish_last_error().await?;
        let is_first_page = queue_cursor.is_none();
        if is_first_page {
            self.pass_started_at = Instant::now();
            self.waiting_keys
                .retain(|_, (until, _)| until.elapsed() < KEY_RETRY_DELAY_MAX.scaled());
        }
        let (page, group_config_version) = metadata
            .replication_tasks(
                self.group_id,
                bucket_id,
                TaskState::Pending,
                queue_cursor.clone(),
            )
            .await?;
        // If the metadata group has seen a newer configuration than `config`, the page may hold
        // tasks for another destination or for other rules. Start over if the bucket's replication
        // settings have changed.
        if group_config_version > config.version {
            let settings = metadata.refresh_config().await?.bucket_settings(bucket_id);
            if ReplicationConfig::from_settings(&settings).as_ref() != Some(&replication_config) {
                return Ok(true);
            }
        }
        if is_first_page
            && page.tasks.is_empty()
            && page.next_cursor.is_none()
            && self.transfers.is_empty()
        {
            return Ok(false);
        }
        let Some(destination_bucket) = self.open_destination(&replication_config).await else {
            self.publish_last_error().await?;
            sleep(RETRY_DELAY.scaled()).await;
            return Ok(true);
        };
        let mut tasks_by_key = BTreeMap::<ObjectKey, Vec<TaskWithDestinationIds>>::new();
        for queued_task in page.tasks {
            tasks_by_key
                .entry(queued_task.task.key.clone())
                .or_default()
                .push(queued_task);
        }
        for key in self.key_by_transfer_id.values() {
            if tasks_by_key.remove(key).is_some() {
                let wait = self.waiting_keys.entry(key.clone());
                wait.or_insert((self.pass_started_at, Duration::ZERO)).0 = Instant::now();
            }
        }
        tasks_by_key.retain(|key, _| {
            let wait = self.waiting_keys.get(key);
            wait.is_none_or(|(until, _)| *until < self.pass_started_at)
        });
        let has_nothing_to_start = tasks_by_key.is_empty() && page.next_cursor.is_none();
        for (key, queued_tasks) in tasks_by_key {
            while self.transfers.len() >= KEYS_IN_FLIGHT_MAX {
                self.wait_for_transfer().await;
                self.publish_last_error().await?;
            }
            let transfer_future = send_key_versions(
                SourceBucket {
                    shared_state: self.shared_state.clone(),
                    bucket_id,
                    budget: self
                        .shared_state
                        .budget_of(&replication_config.destination.remote),
                },
                destination_bucket.clone(),
                replication_config.clone(),
                queued_tasks,
            );
            self.key_by_transfer_id
                .insert(self.transfers.spawn(transfer_future).id(), key);
        }
        *queue_cursor = page.next_cursor;
        if has_nothing_to_start && self.transfers.is_empty() {
            sleep(POLL_INTERVAL.scaled()).await;
        } else if has_nothing_to_start {
            let _ = timeout(POLL_INTERVAL.scaled(), self.wait_for_transfer()).await;
        }
        Ok(true)
    }

    async fn wait_for_transfer(&mut self) {
        if let Some(result) = self.transfers.join_next_with_id().await {
            self.record_transfer_result(result);
        }
    }

    fn record_transfer_result(&mut self, result: Result<(task::Id, KeyTransferResult), JoinError>) {
        let (tokio_task_id, result) = result.unwrap_or_else(|error| {
            (
                error.id(),
                Err(ReplicationFailure::Temporary(error.to_string())),
            )
        });
        let key = self.key_by_transfer_id.remove(&tokio_task_id);
        if let (Err(_), Some(key)) = (&result, &key) {
            let last_delay = self
                .waiting_keys
                .get(key)
                .map_or(Duration::ZERO, |(_, delay)| *delay);
            let delay = (2 * last_delay).clamp(RETRY_DELAY, KEY_RETRY_DELAY_MAX);
            self.waiting_keys
                .insert(key.clone(), (Instant::now() + delay.scaled(), delay));
        }
        match (result, key) {
            (Err(ReplicationFailure::Temporary(error)), Some(key)) => {
                self.last_error = Some((format!("{error} (key {key:?})"), Instant::now()));
                // Force a new check of the destination before sending more, so that an outage does
                // not cause a failed attempt for every key.
                self.cached_destination = None;
            }
            (Ok(()), _) => {
                // Clear the error only if it is old. A key that keeps failing is then still
                // reported while other keys succeed.
                self.last_error
                    .take_if(|(_, failed_at)| failed_at.elapsed() > ERROR_UPDATE_INTERVAL.scaled());
            }
            _ => {}
        }
    }

    /// Returns the destination bucket. If the cached one has expired, opens the bucket again, which
    /// checks that versioning is enabled. If the bucket cannot receive replicas, records the error
    /// and returns `None`.
    async fn open_destination(
        &mut self,
        replication_config: &ReplicationConfig,
    ) -> Option<Arc<DestinationBucket>> {
        if let Some((destination_bucket, expiry)) = &self.cached_destination
            && destination_bucket.destination == replication_config.destination
            && Instant::now() < *expiry
        {
            return Some(destination_bucket.clone());
        }
        let shared_state = &self.shared_state;
        let destination = &replication_config.destination;
        let key_manager = shared_state.host.keys();
        let config = shared_state.host.config();
        match DestinationBucket::open(
            &shared_state.remote_clients,
            &key_manager,
            &config,
            destination,
        )
        .await
        {
            Ok(destination_bucket) => {
                let destination_bucket = Arc::new(destination_bucket);
                self.cached_destination = Some((
                    destination_bucket.clone(),
                    Instant::now() + DESTINATION_CHECK_INTERVAL.scaled(),
                ));
                Some(destination_bucket)
            }
            Err(error) => {
                self.last_error = Some((error.to_string(), Instant::now()));
                None
            }
        }
    }

    /// Stores the last error with the bucket's `ReplicationBacklog` in the metadata group, so that
    /// the replication status shows it. Stores at most one update per `ERROR_UPDATE_INTERVAL`.
    async fn publish_last_error(&mut self) -> Result<(), MetadataError> {
        let error = self
            .last_error
            .as_ref()
            .map_or("", |(error, _)| error)
            .to_owned();
        let is_recent =
            |reported_at: Instant| reported_at.elapsed() < ERROR_UPDATE_INTERVAL.scaled();
        if error == self.backlog.error || self.error_reported_at.is_some_and(is_recent) {
            return Ok(());
        }
        let metadata = self.shared_state.host.metadata();
        let bucket_id = self.bucket_id;
        if self.backlog.error.is_empty() {
            tracing::warn!(bucket_id = bucket_id.0, group = %self.group_id, %error, "failed to replicate a bucket to its destination; will retry");
        }
        let config_version = metadata.config().version;
        let change = QueueChange::SetError(error.clone());
        if metadata
            .change_replication_queue(self.group_id, config_version, bucket_id, change)
            .await?
            .is_ok()
        {
            self.backlog.error = error;
            self.error_reported_at = Some(Instant::now());
        }
        Ok(())
    }
}

/// Sends a key's versions, oldest first. Stops at the first version that stays pending, so that no
/// newer version overtakes it.
async fn send_key_versions(
    source: SourceBucket,
    destination_bucket: Arc<DestinationBucket>,
    replication_config: Arc<ReplicationConfig>,
    queued_tasks: Vec<TaskWithDestinationIds>,
) -> KeyTransferResult {
    for queued_task in &queued_tasks {
        let transfer = VersionTransfer {
            source: &source,
            destination_bucket: &destination_bucket,
            replication_config: &replication_config,
            queued_task,
        };
        Box::pin(transfer.replicate_and_record()).await?;
    }
    Ok(())
}
