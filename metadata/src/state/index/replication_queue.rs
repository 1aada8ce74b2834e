//! Stores the queue for bucket replication, which copies object versions to another S3 store (the
//! destination). The queue has these rows:
//!
//! - one task per queued object version;
//! - an index of the pending tasks by age;
//! - the version ids that the destination assigned;
//! - one backlog per bucket, which holds the bucket's task counts.

use crate::state::index::slots;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::replication::{
    BACKLOGS_MAX, BucketBacklog, ReplicationBacklog, Task, TaskPage, TaskState, TaskTotals,
    TaskWithDestinationIds,
};
use tenfour_types::{BucketId, ObjectKey, VersionId};

/// Maximum number of tasks per response.
const PAGE_TASKS_MAX: usize = 128;

/// The kind of a replication row, stored as the second byte of its row key. The bucket id follows
/// it.
#[derive(Clone, Copy)]
enum RowKind {
    /// The bucket's `ReplicationBacklog`.
    Backlog = 0,
    /// (object key, version) → pending `Task`. An object's oldest version sorts first.
    Pending = 1,
    /// (object key, version) → failed `Task`.
    Failed = 2,
    /// (`Task::pending_since_ms`, object key, version) → object key, for each pending task.
    ByAge = 3,
    /// (object key, version) → the destination's version id, if the destination assigns its own
    /// ids. An object's newest version sorts first.
    DestinationVersionId = 4,
}

impl From<TaskState> for RowKind {
    fn from(state: TaskState) -> Self {
        match state {
            TaskState::Pending => Self::Pending,
            TaskState::Failed => Self::Failed,
        }
    }
}

impl RowKind {
    fn bucket_prefix(self, bucket_id: BucketId) -> Vec<u8> {
        [
            &[tag::REPLICATION, self as u8][..],
            &bucket_id.0.to_be_bytes(),
        ]
        .concat()
    }

    fn object_prefix(self, bucket_id: BucketId, key: &str) -> Vec<u8> {
        keys::with_terminated_text(self.bucket_prefix(bucket_id), key)
    }
}

#[derive(Clone, Copy)]
pub(super) struct TaskId<'a> {
    bucket_id: BucketId,
    key: &'a str,
    version_id: VersionId,
}

impl<'a> TaskId<'a> {
    pub(super) fn new(bucket_id: BucketId, key: &'a str, version_id: VersionId) -> Self {
        Self {
            bucket_id,
            key,
            version_id,
        }
    }

    fn for_task(bucket_id: BucketId, task: &'a Task) -> Self {
        Self::new(bucket_id, task.key.as_str(), task.version)
    }

    fn row_key(self, kind: RowKind) -> Vec<u8> {
        self.append_to_prefix(kind.bucket_prefix(self.bucket_id))
    }

    fn destination_version_id_row_key(self) -> Vec<u8> {
        let prefix = RowKind::DestinationVersionId.object_prefix(self.bucket_id, self.key);
        let mut row_key = self.row_key(RowKind::DestinationVersionId);
        for byte in row_key.iter_mut().skip(prefix.len()) {
            *byte = !*byte;
        }
        row_key
    }

    fn age_index_row_key(self, pending_since_ms: u64) -> Vec<u8> {
        let mut prefix = RowKind::ByAge.bucket_prefix(self.bucket_id);
        prefix.extend(pending_since_ms.to_be_bytes());
        self.append_to_prefix(prefix)
    }

    fn append_to_prefix(self, prefix: Vec<u8>) -> Vec<u8> {
        let mut row_key = keys::with_terminated_text(prefix, self.key);
        let (is_locally_assigned, sequence) = self.version_id.rank();
        row_key.push(u8::from(is_locally_assigned));
        row_key.extend(sequence.to_be_bytes());
        row_key.extend(self.version_id.nonce.to_be_bytes());
        if let Some(foreign_id) = self.version_id.foreign_id {
            row_key.extend(foreign_id.as_str().as_bytes());
        }
        row_key
    }
}

pub(super) fn load_task(
    table: &dyn Table,
    state: TaskState,
    task_id: TaskId<'_>,
) -> Result<Option<Task>, TableError> {
    rows::get(table, Space::State, &task_id.row_key(state.into()))
}

/// Adds a task. The version must not have a task already.
pub(super) fn insert_task(
    table: &mut dyn TableMut,
    bucket_id: BucketId,
    state: TaskState,
    task: &Task,
) -> Result<(), TableError> {
    let task_id = TaskId::for_task(bucket_id, task);
    rows::put(table, Space::State, task_id.row_key(state.into()), task)?;
    if state == TaskState::Pending {
        let age_row_key = task_id.age_index_row_key(task.pending_since_ms);
        rows::put(table, Space::State, age_row_key, &task.key)?;
    }
    update_backlog(table, bucket_id, |backlog| {
        let task_totals = task_totals_mut(backlog, state);
        task_totals.version_count += 1;
        task_totals.bytes = task_totals.bytes.saturating_add(task.size);
    })
}

/// Overwrites a pending task, whose `pending_since_ms` and `size` must be unchanged.
pub(super) fn update_pending_task(
    table: &mut dyn TableMut,
    bucket_id: BucketId,
    task: &Task,
) -> Result<(), TableError> {
    let row_key = TaskId::for_task(bucket_id, task).row_key(RowKind::Pending);
    rows::put(table, Space::State, row_key, task)
}

/// Removes and returns a version's task, whether it is pending or failed.
pub(super) fn take_task(
    table: &mut dyn TableMut,
    task_id: TaskId<'_>,
) -> Result<Option<Task>, TableError> {
    for state in [TaskState::Pending, TaskState::Failed] {
        let Some(task) = load_task(table, state, task_id)? else {
            continue;
        };
        table.remove(Space::State, &task_id.row_key(state.into()));
        if state == TaskState::Pending {
            table.remove(
                Space::State,
                &task_id.age_index_row_key(task.pending_since_ms),
            );
        }
        update_backlog(table, task_id.bucket_id, |backlog| {
            let task_totals = task_totals_mut(backlog, state);
            task_totals.version_count = task_totals.version_count.saturating_sub(1);
            task_totals.bytes = task_totals.bytes.saturating_sub(task.size);
        })?;
        return Ok(Some(task));
    }
    Ok(None)
}

fn task_totals_mut(backlog: &mut ReplicationBacklog, state: TaskState) -> &mut TaskTotals {
    match state {
        TaskState::Pending => &mut backlog.pending,
        TaskState::Failed => &mut backlog.failed,
    }
}

pub(super) fn load_destination_version_id(
    table: &dyn Table,
    task_id: TaskId<'_>,
) -> Result<Option<String>, TableError> {
    rows::get(
        table,
        Space::State,
        &task_id.destination_version_id_row_key(),
    )
}

pub(super) fn set_destination_version_id(
    table: &mut dyn TableMut,
    task_id: TaskId<'_>,
    destination_version_id: Option<&String>,
) -> Result<(), TableError> {
    let row_key = task_id.destination_version_id_row_key();
    match destination_version_id {
        Some(destination_version_id) => {
            rows::put(table, Space::State, row_key, destination_version_id)?;
        }
        // Remove the row only if it exists. A version that keeps its id at the destination has no
        // such row, and removing it anyway would leave a tombstone in the LSM tree.
        None if load_destination_version_id(table, task_id)?.is_some() => {
            table.remove(Space::State, &row_key);
        }
        None => {}
    }
    Ok(())
}

pub(super) fn load_backlog(
    table: &dyn Table,
    bucket_id: BucketId,
) -> Result<ReplicationBacklog, TableError> {
    let row_key = RowKind::Backlog.bucket_prefix(bucket_id);
    Ok(rows::get(table, Space::State, &row_key)?.unwrap_or_default())
}

pub(super) fn update_backlog(
    table: &mut dyn TableMut,
    bucket_id: BucketId,
    update: impl FnOnce(&mut ReplicationBacklog),
) -> Result<(), TableError> {
    let mut backlog = load_backlog(table, bucket_id)?;
    update(&mut backlog);
    // Clear the last error once no task is pending. No worker runs for an empty queue, so nothing
    // else would clear the error.
    if backlog.pending.version_count == 0 {
        backlog.error.clear();
    }
    let row_key = RowKind::Backlog.bucket_prefix(bucket_id);
    rows::put(table, Space::State, row_key, &backlog)
}

pub(super) fn remove_backlog(table: &mut dyn TableMut, bucket_id: BucketId) {
    table.remove(Space::State, &RowKind::Backlog.bucket_prefix(bucket_id));
}

/// Returns up to `limit` (key, value) pairs whose keys start with `prefix` and sort after
/// `start_after`.
fn rows_after<T: DeserializeOwned>(
    table: &dyn Table,
    prefix: &[u8],
    start_after: Option<&[u8]>,
    limit: usize,
) -> Result<Vec<(Vec<u8>, T)>, TableError> {
    let start_key = start_after.map(|row_key| [row_key, &[0]].concat());
    let start_key = start_key.as_deref().unwrap_or_default().max(prefix);
    let mut found_rows = Vec::new();
    rows::scan_prefix(
        table,
        Space::State,
        prefix,
        start_key,
        &mut |row_key, value| {
            found_rows.push((row_key.to_vec(), rows::decode(value)?));
            Ok(if found_rows.len() < limit {
                ScanControl::Continue
            } else {
                ScanControl::Stop
            })
        },
    )?;
    Ok(found_rows)
}

/// Returns up to `limit` of the bucket's tasks: pending tasks first, then failed ones.
pub(super) fn first_tasks(
    table: &dyn Table,
    bucket_id: BucketId,
    limit: usize,
) -> Result<Vec<Task>, TableError> {
    let mut tasks = rows_after(
        table,
        &RowKind::Pending.bucket_prefix(bucket_id),
        None,
        limit,
    )?;
    if tasks.len() < limit {
        let prefix = RowKind::Failed.bucket_prefix(bucket_id);
        tasks.extend(rows_after(table, &prefix, None, limit - tasks.len())?);
    }
    Ok(tasks.into_iter().map(|(_, task)| task).collect())
}

pub(super) fn list_backlogs(
    table: &dyn Table,
    after_bucket_id: Option<BucketId>,
) -> Result<Vec<BucketBacklog>, TableError> {
    let prefix = [tag::REPLICATION, RowKind::Backlog as u8];
    let start_after = after_bucket_id.map(|bucket_id| RowKind::Backlog.bucket_prefix(bucket_id));
    let backlogs: Vec<(_, ReplicationBacklog)> =
        rows_after(table, &prefix, start_after.as_deref(), BACKLOGS_MAX)?;
    let mut backlog_views = Vec::new();
    for (row_key, backlog) in backlogs {
        let bucket_id = BucketId(read_u64_at(&row_key, prefix.len())?);
        let mut oldest_pending_ms = None;
        if backlog.pending.version_count > 0 {
            let age_prefix = RowKind::ByAge.bucket_prefix(bucket_id);
            if let Some((row_key, _)) = rows_after::<ObjectKey>(table, &age_prefix, None, 1)?.pop()
            {
                oldest_pending_ms = Some(read_u64_at(&row_key, age_prefix.len())?);
            }
        }
        backlog_views.push(BucketBacklog {
            bucket: bucket_id,
            backlog,
            oldest_pending_ms,
        });
    }
    Ok(backlog_views)
}

fn read_u64_at(row_key: &[u8], offset: usize) -> Result<u64, TableError> {
    let bytes = row_key.get(offset..).and_then(<[u8]>::first_chunk);
    bytes
        .map(|bytes| u64::from_be_bytes(*bytes))
        .ok_or_else(|| {
            TableError::Corrupt("a row of the replication queue has a truncated key".into())
        })
}

pub(super) fn list_tasks(
    table: &dyn Table,
    bucket_id: BucketId,
    state: TaskState,
    start_after: Option<&[u8]>,
) -> Result<TaskPage, TableError> {
    let mut listed_tasks = match state {
        TaskState::Pending => list_pending_tasks(table, bucket_id, start_after)?,
        TaskState::Failed => {
            let prefix = RowKind::Failed.bucket_prefix(bucket_id);
            rows_after(table, &prefix, start_after, PAGE_TASKS_MAX)?
        }
    };
    let next_cursor = listed_tasks
        .get(PAGE_TASKS_MAX - 1)
        .map(|(cursor, _)| cursor.clone());
    if let Some(owned_key_slots) = slots::ownership_filter(table)? {
        listed_tasks.retain(|(_, task)| owned_key_slots.owns_key(bucket_id, task.key.as_str()));
    }
    let mut tasks = Vec::new();
    for (_, task) in listed_tasks {
        let task_id = TaskId::for_task(bucket_id, &task);
        let prefix = RowKind::DestinationVersionId.object_prefix(bucket_id, task_id.key);
        let newer_destination_id_row = rows_after::<String>(table, &prefix, None, 1)?
            .pop()
            .filter(|(row_key, _)| *row_key < task_id.destination_version_id_row_key());
        tasks.push(TaskWithDestinationIds {
            destination_version_id: load_destination_version_id(table, task_id)?,
            newer_destination_version_id: newer_destination_id_row.map(|(_, id)| id),
            task,
        });
    }
    Ok(TaskPage { tasks, next_cursor })
}

/// Returns a page of pending tasks. Each comes with its pagination cursor, which is a row key of
/// the age index.
///
/// An object's versions must be sent oldest first, because a destination that assigns its own
/// version ids orders them by arrival. An entry of the age index therefore selects only an object
/// key, not a version. For that key, this function adds the oldest pending version that is not in
/// the page yet.
fn list_pending_tasks(
    table: &dyn Table,
    bucket_id: BucketId,
    start_after: Option<&[u8]>,
) -> Result<Vec<(Vec<u8>, Task)>, TableError> {
    let age_prefix = RowKind::ByAge.bucket_prefix(bucket_id);
    let mut tasks = Vec::new();
    let mut last_task_row_keys = BTreeMap::<ObjectKey, Vec<u8>>::new();
    for (cursor, key) in rows_after::<ObjectKey>(table, &age_prefix, start_after, PAGE_TASKS_MAX)? {
        let prefix = RowKind::Pending.object_prefix(bucket_id, key.as_str());
        let last_task_row_key = last_task_row_keys.get(&key).map(Vec::as_slice);
        let Some((row_key, task)) = rows_after(table, &prefix, last_task_row_key, 1)?.pop() else {
            return Err(TableError::Corrupt(
                "the replication queue's age index refers to a missing task".into(),
            ));
        };
        last_task_row_keys.insert(key, row_key);
        tasks.push((cursor, task));
    }
    Ok(tasks)
}
