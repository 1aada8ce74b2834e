//! Updates the replication queue when an object version is added, changed or removed. The queue's
//! invariant and its commands are in [`super::replication`].

use super::ObjectGroupTxn;
use super::dates::load_cluster_time_ms;
use super::replication_queue::{self as queue, TaskId};
use crate::state::rows::VersionRow;
use crate::table::TableError;
use tenfour_metadata_client::api::index::AttributeChange;
use tenfour_metadata_client::api::index::replication::{
    ALL_UNCHANGED, LEGAL_HOLD_UNCHANGED, RETENTION_UNCHANGED, ReplicationStatus, TAGS_UNCHANGED,
    Task, TaskState,
};
use tenfour_types::{BucketId, Manifest, ObjectKey, VersionId};

/// Queues a new version if the gateway has set its replication status to pending.
pub(super) fn on_version_added(
    txn: &mut ObjectGroupTxn<'_>,
    (bucket_id, key): (BucketId, &ObjectKey),
    row: &VersionRow,
) -> Result<(), TableError> {
    if ReplicationStatus::from_headers(&row.manifest.headers) != Some(ReplicationStatus::Pending) {
        return Ok(());
    }
    let task = new_task(txn, key, row, change_time_ms(txn, row)?);
    queue::insert_task(txn.table, bucket_id, TaskState::Pending, &task)
}

/// Queues a version for replication again after its tags, retention or legal hold have changed.
/// Updates the replication status in `row`; the caller must write `row` to the table.
///
/// Without `only_change`, all attributes are sent.
pub(super) fn on_attributes_changed(
    txn: &mut ObjectGroupTxn<'_>,
    bucket_and_key: (BucketId, &ObjectKey),
    row: &mut VersionRow,
    only_change: Option<&AttributeChange>,
) -> Result<(), TableError> {
    // A version that was received by replication is queued only if this bucket also replicates to a
    // destination, for example after a failover. Such a bucket has a nonzero `scan_id`, because
    // every replication configuration starts a scan of the existing versions.
    let needs_replication = is_replication_source(&row.manifest)
        || (is_replica(&row.manifest)
            && queue::load_backlog(txn.table, bucket_and_key.0)?.scan_id != 0);
    if !needs_replication {
        return Ok(());
    }
    let now_ms = change_time_ms(txn, row)?;
    let changed_flags = match only_change {
        Some(AttributeChange::Tags(_)) => TAGS_UNCHANGED,
        Some(AttributeChange::LegalHold(_)) => LEGAL_HOLD_UNCHANGED,
        Some(AttributeChange::Retention { .. }) => RETENTION_UNCHANGED,
        _ => ALL_UNCHANGED,
    };
    enqueue_version(
        txn,
        bucket_and_key,
        row,
        now_ms,
        ALL_UNCHANGED & !changed_flags,
    )
}

/// Approximates the time of the current change, as the later of the version's modification time and
/// the cluster time. The cluster time is a clock stored in the Raft state. It lags by up to half a
/// minute, so for a new version the result is its modification time.
fn change_time_ms(txn: &ObjectGroupTxn<'_>, row: &VersionRow) -> Result<u64, TableError> {
    Ok(load_cluster_time_ms(txn.table)?.max(row.manifest.modified_ms))
}

/// Removes a version's replication task, and the record of its version id at the destination.
/// Called when the version is deleted, or when a split has moved it to another metadata group.
pub(super) fn on_version_removed(
    txn: &mut ObjectGroupTxn<'_>,
    (bucket_id, key): (BucketId, &str),
    version_id: VersionId,
    manifest: &Manifest,
) -> Result<(), TableError> {
    if is_replication_source(manifest) {
        let task_id = TaskId::new(bucket_id, key, version_id);
        queue::take_task(txn.table, task_id)?;
        queue::set_destination_version_id(txn.table, task_id, None)?;
    }
    Ok(())
}

/// Whether the version, or its latest change, has not reached the destination yet.
pub(super) fn is_awaiting_replication(manifest: &Manifest) -> bool {
    matches!(
        ReplicationStatus::from_headers(&manifest.headers),
        Some(ReplicationStatus::Pending | ReplicationStatus::Failed)
    )
}

/// Whether the version is replicated from this cluster, and so may have rows in the queue. False
/// for a version that was itself received by replication.
pub(super) fn is_replication_source(manifest: &Manifest) -> bool {
    ReplicationStatus::from_headers(&manifest.headers)
        .is_some_and(|status| status != ReplicationStatus::Replica)
}

pub(super) fn is_replica(manifest: &Manifest) -> bool {
    ReplicationStatus::from_headers(&manifest.headers) == Some(ReplicationStatus::Replica)
}

/// Queues a version as pending, with the current log index as the task's revision. If the version
/// already has a task, the new task inherits its `pending_since_ms`. It also inherits its
/// `attempt`, which is a worker's claim on the task. Of `unchanged_flags`, it gets those that the old
/// task has too.
///
/// Updates the replication status in `row`. The caller must write `row` to the table.
pub(super) fn enqueue_version(
    txn: &mut ObjectGroupTxn<'_>,
    (bucket_id, key): (BucketId, &ObjectKey),
    row: &mut VersionRow,
    now_ms: u64,
    mut unchanged_flags: u64,
) -> Result<(), TableError> {
    let mut task = new_task(txn, key, row, now_ms);
    let task_id = TaskId::new(bucket_id, key.as_str(), row.attributes.id);
    if let Some(old_task) = queue::take_task(txn.table, task_id)? {
        unchanged_flags &= old_task.revision;
        (task.pending_since_ms, task.claim) = (old_task.pending_since_ms, old_task.claim);
    }
    task.revision |= unchanged_flags;
    ReplicationStatus::Pending.write_to(&mut row.manifest.headers);
    queue::insert_task(txn.table, bucket_id, TaskState::Pending, &task)
}

fn new_task(
    txn: &ObjectGroupTxn<'_>,
    key: &ObjectKey,
    row: &VersionRow,
    pending_since_ms: u64,
) -> Task {
    Task {
        key: key.clone(),
        version: row.attributes.id,
        size: row.manifest.size,
        pending_since_ms,
        revision: txn.log_index,
        claim: None,
        error: String::new(),
    }
}
