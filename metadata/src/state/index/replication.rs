//! The queue for bucket replication. An object version is queued atomically with the change that
//! needs replicating. The queue has no size limit, so nothing is lost however long the destination
//! is unavailable.
//!
//! Each queued version has one *task*. A replication worker claims the task, and then reports it as
//! completed or failed. The task's *revision* changes whenever the version is queued again.
//!
//! Each bucket has a *backlog* row. It holds the bucket's task counts, its last error, and the
//! progress of the scan that queues the bucket's existing versions.
//!
//! Invariant: a version has a pending or failed task if and only if its manifest has the
//! replication status `PENDING` or `FAILED`. A version without a replication status has no rows in
//! the queue, so the queue need not be searched for it.

pub(super) use super::replication_queue::{list_backlogs, list_tasks};

use super::replication_hooks::{enqueue_version, is_replica, is_replication_source};
use super::replication_queue::{self as queue, TaskId};
use super::versions::{self, FoundVersion};
use super::{ObjectGroupTxn, check_bucket_and_key, list_versions, malformed, reject};
use crate::state::keys;
use crate::table::TableError;
use tenfour_metadata_client::api::index::replication::{
    ALL_UNCHANGED, ExistingVersionScan, QueueChange, ReplicationStatus, Task, TaskChange, TaskState,
};
use tenfour_metadata_client::api::index::{
    IndexRejection, IndexReply, IndexSuccess, ListVersionsRequest, VersionListEntry,
};
use tenfour_types::{BucketId, ConfigVersion, ObjectKey, VersionId, VersionRef};

/// Maximum number of versions that one command scans, or whose tasks it discards.
const VERSIONS_PER_COMMAND_MAX: usize = 512;
/// Maximum length of a stored error message, in characters.
const ERROR_CHARS_MAX: usize = 300;

pub(super) fn apply_queue_change(
    txn: &mut ObjectGroupTxn<'_>,
    sender_config_version: ConfigVersion,
    bucket_id: BucketId,
    change: &QueueChange,
) -> Result<IndexReply, TableError> {
    if !keys::is_valid_bucket_id(bucket_id) {
        return Ok(Err(malformed("invalid bucket id")));
    }
    match change {
        QueueChange::Task {
            key,
            version,
            change,
        } => return change_task(txn, (bucket_id, key), *version, change),
        QueueChange::Scan { .. } | QueueChange::ScanForMissing { .. } | QueueChange::Discard
            if sender_config_version != txn.head.config_version =>
        {
            let current_config_version = txn.head.config_version;
            return Ok(Err(IndexRejection::StaleConfig {
                current: current_config_version,
            }));
        }
        QueueChange::Scan { scan, now_ms } | QueueChange::ScanForMissing { scan, now_ms } => {
            let resends_attributes = matches!(change, QueueChange::Scan { .. });
            enqueue_next_scan_batch(txn, bucket_id, scan, *now_ms, resends_attributes)?;
            let is_finished = queue::load_backlog(txn.table, bucket_id)?.has_finished_scan(scan.id);
            return Ok(Ok(IndexSuccess::Scanned { is_finished }));
        }
        QueueChange::Discard => discard_task_batch(txn, bucket_id)?,
        QueueChange::SetError(error) => queue::update_backlog(txn.table, bucket_id, |backlog| {
            backlog.error = error.chars().take(ERROR_CHARS_MAX).collect();
        })?,
    }
    Ok(Ok(IndexSuccess::Done))
}

fn change_task(
    txn: &mut ObjectGroupTxn<'_>,
    bucket_and_key: (BucketId, &ObjectKey),
    version_id: VersionId,
    change: &TaskChange,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    let found_version =
        versions::find_version(txn.table, bucket_and_key, Some(VersionRef::Id(version_id)))?;
    let Some(FoundVersion {
        mut row,
        is_current,
    }) = found_version.filter(|found| is_replication_source(&found.row.manifest))
    else {
        return Ok(Err(IndexRejection::NoSuchVersion));
    };
    let bucket_id = bucket_and_key.0;
    let task_id = TaskId::new(bucket_and_key.0, bucket_and_key.1.as_str(), version_id);
    let pending_task = queue::load_task(txn.table, TaskState::Pending, task_id)?;
    let is_pending_at_revision = |revision: &u64| {
        pending_task
            .as_ref()
            .is_some_and(|task| task.revision == *revision)
    };
    let new_status = match change {
        TaskChange::Claim {
            expected_revision,
            expected_claim,
            claim,
        } => {
            let is_current_revision = expected_revision
                .as_ref()
                .is_none_or(is_pending_at_revision);
            // Also accept a retry of a claim that has already succeeded.
            let can_claim = |task: &Task| {
                (is_current_revision && task.claim == *expected_claim)
                    || task.claim.as_ref() == Some(claim)
            };
            let Some(mut task) = pending_task.filter(can_claim) else {
                return Ok(Err(IndexRejection::PreconditionFailed));
            };
            task.claim = Some(claim.clone());
            queue::update_pending_task(txn.table, bucket_id, &task)?;
            return Ok(Ok(IndexSuccess::Done));
        }
        TaskChange::Complete {
            revision,
            destination_version_id,
            now_ms,
        } => {
            queue::set_destination_version_id(txn.table, task_id, destination_version_id.as_ref())?;
            if is_pending_at_revision(revision) {
                queue::take_task(txn.table, task_id)?;
                ReplicationStatus::Completed
            } else {
                // The task changed after the worker read it, so the worker sent outdated attributes
                // to the destination. They may have overwritten newer attributes that another
                // worker sent. Queue the version again to correct that.
                let unchanged_flags = revision & ALL_UNCHANGED;
                enqueue_version(txn, bucket_and_key, &mut row, *now_ms, unchanged_flags)?;
                ReplicationStatus::Pending
            }
        }
        TaskChange::Fail { revision, error } => {
            let is_current_revision = is_pending_at_revision(revision);
            let Some(mut task) = pending_task.filter(|_| is_current_revision) else {
                return Ok(Ok(IndexSuccess::Done));
            };
            queue::take_task(txn.table, task_id)?;
            task.error = error.chars().take(ERROR_CHARS_MAX).collect();
            queue::insert_task(txn.table, bucket_id, TaskState::Failed, &task)?;
            ReplicationStatus::Failed
        }
        TaskChange::Retry => {
            let Some(task) = queue::load_task(txn.table, TaskState::Failed, task_id)? else {
                return Ok(Ok(IndexSuccess::Done));
            };
            enqueue_version(
                txn,
                bucket_and_key,
                &mut row,
                task.pending_since_ms,
                task.revision & ALL_UNCHANGED,
            )?;
            ReplicationStatus::Pending
        }
        TaskChange::Cancel { revision } => {
            if is_pending_at_revision(revision) {
                cancel_task(txn, bucket_and_key, version_id)?;
            }
            return Ok(Ok(IndexSuccess::Done));
        }
    };
    new_status.write_to(&mut row.manifest.headers);
    row.put(txn.table, row.row_key(bucket_and_key, is_current))?;
    Ok(Ok(IndexSuccess::Done))
}

/// Queues the next batch of the bucket's existing versions. This includes versions that were
/// already replicated, since the destination may have lost them.
///
/// The scan follows the order of a version listing. That order stays the same if a version becomes
/// current or noncurrent during the scan, so no version is missed.
fn enqueue_next_scan_batch(
    txn: &mut ObjectGroupTxn<'_>,
    bucket: BucketId,
    scan: &ExistingVersionScan,
    now_ms: u64,
    resends_attributes: bool,
) -> Result<(), TableError> {
    if !scan.filters.iter().any(|filter| filter.includes_existing) {
        return queue::update_backlog(txn.table, bucket, |backlog| {
            (backlog.scan_id, backlog.scan_cursor) = (scan.id, None);
        });
    }
    let backlog = queue::load_backlog(txn.table, bucket)?;
    let mut cursor = match backlog.scan_cursor {
        _ if backlog.scan_id != scan.id => None,
        None => return Ok(()),
        cursor => cursor,
    };
    let request = ListVersionsRequest {
        bucket,
        prefix: String::new(),
        delimiter: None,
        after: cursor
            .take()
            .map(|(key, version_id)| (key, Some(VersionRef::Id(version_id)))),
        limit: VERSIONS_PER_COMMAND_MAX as u32,
        with_tags: true,
    };
    let page = list_versions::list_versions_page(txn.table, &request)?;
    for entry in page.entries {
        let VersionListEntry::Version(entry) = entry else {
            continue;
        };
        let attributes = &entry.attributes;
        let mut filters = scan.filters.iter();
        let is_selected = filters
            .find(|filter| filter.matches(&entry.key, attributes))
            .is_some_and(|filter| {
                filter.includes_existing && filter.includes_version_kind(attributes)
            });
        let version_ref = Some(VersionRef::Id(attributes.id));
        if is_selected
            && let Ok(key) = ObjectKey::new(&entry.key)
            && let Some(FoundVersion {
                mut row,
                is_current,
            }) = versions::find_version(txn.table, (bucket, &key), version_ref)?
            && (scan.includes_replicas || !is_replica(&row.manifest))
        {
            let was_sent = is_replication_source(&row.manifest);
            let unchanged_flags = if was_sent && !resends_attributes {
                ALL_UNCHANGED
            } else {
                0
            };
            enqueue_version(txn, (bucket, &key), &mut row, now_ms, unchanged_flags)?;
            row.put(txn.table, row.row_key((bucket, &key), is_current))?;
        }
        cursor = Some((entry.key, entry.attributes.id));
    }
    queue::update_backlog(txn.table, bucket, |backlog| {
        backlog.scan_id = scan.id;
        backlog.scan_cursor = cursor.filter(|_| page.has_more);
    })
}

/// Removes the next batch of the bucket's tasks. After the last batch, also removes its backlog
/// row.
fn discard_task_batch(txn: &mut ObjectGroupTxn<'_>, bucket_id: BucketId) -> Result<(), TableError> {
    let tasks = queue::first_tasks(txn.table, bucket_id, VERSIONS_PER_COMMAND_MAX)?;
    for task in &tasks {
        cancel_task(txn, (bucket_id, &task.key), task.version)?;
    }
    if tasks.len() < VERSIONS_PER_COMMAND_MAX {
        queue::remove_backlog(txn.table, bucket_id);
    }
    Ok(())
}

/// Removes a version's replication task, even if the version has not reached the destination.
fn cancel_task(
    txn: &mut ObjectGroupTxn<'_>,
    bucket_and_key: (BucketId, &ObjectKey),
    version_id: VersionId,
) -> Result<(), TableError> {
    let task_id = TaskId::new(bucket_and_key.0, bucket_and_key.1.as_str(), version_id);
    queue::take_task(txn.table, task_id)?;
    let Some(FoundVersion {
        mut row,
        is_current,
    }) = versions::find_version(txn.table, bucket_and_key, Some(VersionRef::Id(version_id)))?
    else {
        return Ok(());
    };
    // If the destination already has a copy, mark the version as completed. Otherwise a later
    // replication configuration could send the version again, and create a duplicate.
    if queue::load_destination_version_id(txn.table, task_id)?.is_some() {
        ReplicationStatus::Completed.write_to(&mut row.manifest.headers);
    } else {
        ReplicationStatus::remove_from(&mut row.manifest.headers);
    }
    row.put(txn.table, row.row_key(bucket_and_key, is_current))
}
