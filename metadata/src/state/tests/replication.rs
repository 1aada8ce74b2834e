//! Tests of the queue of object versions that await S3 bucket replication. Each queued version has
//! a *task*. A task's *revision* changes when the version's attributes change.
//!
//! "Replica" has two meanings here. The `Replica` type is a Raft replica of a metadata group.
//! `ReplicationStatus::Replica` is S3's term, and marks a version that was received from another
//! bucket.

use super::splits::{find_key_names, split_off_child, trim_after_split};
use super::{BUCKET, GROUP, Replica, etag, id, key, manifest, stripes_with_extents};
use tenfour_metadata_client::api::Envelope;
use tenfour_metadata_client::api::index::replication::{
    BucketBacklog, ExistingVersionScan, QueueChange, ReplicationStatus, RuleFilter, Task,
    TaskChange, TaskClaim, TaskState, TaskWithDestinationIds,
};
use tenfour_metadata_client::api::index::{
    AttributeChange, DeleteConditions, Fence, IndexCommand, IndexQuery, IndexRejection, IndexReply,
    IndexResponse, IndexSuccess, NewVersion, Precondition,
};
use tenfour_types::limits::KEY_SLOTS;
use tenfour_types::{Body, CommandId, ConfigVersion, LeaseId, VersionId, VersionRef, Versioning};

use ReplicationStatus::{Completed, Failed, Pending};

/// Returns an unused command id. The `manifest` helper uses the id's sequence number as the
/// modification time, so later versions are newer.
fn next_command_id(replica: &Replica) -> CommandId {
    id(1, replica.applied_index)
}

fn new_version_params() -> NewVersion {
    NewVersion {
        versioning: Versioning::Enabled,
        nonce: 9,
        ..NewVersion::default()
    }
}

fn put_version_with_status(
    replica: &mut Replica,
    key_name: &str,
    status: Option<ReplicationStatus>,
) -> VersionId {
    let command_id = next_command_id(replica);
    let (stripes, extents) = stripes_with_extents(command_id, 10);
    let mut manifest = manifest(command_id, 10, etag(1), Body::Extents(extents));
    if let Some(status) = status {
        status.write_to(&mut manifest.headers);
    }
    let command = IndexCommand::PutVersion {
        bucket: BUCKET,
        key: key(key_name),
        precondition: Precondition::None,
        manifest,
        stripes,
        new_version: new_version_params(),
    };
    match replica.run_command(command_id, command) {
        Ok(IndexSuccess::Version(version_id)) => version_id,
        other => panic!("{other:?}"),
    }
}

fn delete_version(
    replica: &mut Replica,
    key_name: &str,
    version_id: VersionId,
    is_lifecycle_expiry: bool,
) -> IndexReply {
    let command = IndexCommand::DeleteVersion {
        bucket: BUCKET,
        key: key(key_name),
        version: Some(VersionRef::Id(version_id)),
        conditions: DeleteConditions {
            is_noncurrent: is_lifecycle_expiry,
            ..DeleteConditions::default()
        },
        marker_params: new_version_params(),
        deleted_ms: 0,
        bypass_governance: false,
    };
    replica.run_command(next_command_id(replica), command)
}

fn set_legal_hold(replica: &mut Replica, key_name: &str) {
    let command = IndexCommand::ChangeAttributes {
        bucket: BUCKET,
        key: key(key_name),
        version: None,
        change: AttributeChange::LegalHold(true),
        notification: None,
    };
    replica
        .run_command(next_command_id(replica), command)
        .unwrap();
}

fn change_queue(replica: &mut Replica, change: QueueChange) -> IndexReply {
    let bucket = BUCKET;
    replica.run_command(
        id(0, 0),
        IndexCommand::ChangeReplicationQueue { bucket, change },
    )
}

fn change_task(replica: &mut Replica, task: &Task, change: TaskChange) -> IndexReply {
    let change = QueueChange::Task {
        key: task.key.clone(),
        version: task.version,
        change,
    };
    change_queue(replica, change)
}

fn complete_task(replica: &mut Replica, task: &Task, destination_version_id: &str) {
    let change = TaskChange::Complete {
        revision: task.revision,
        destination_version_id: Some(destination_version_id.to_owned()),
        now_ms: 1000,
    };
    change_task(replica, task, change).unwrap();
}

fn list_tasks(replica: &Replica, state: TaskState) -> Vec<TaskWithDestinationIds> {
    let mut task_views = Vec::new();
    let mut cursor = None;
    loop {
        let bucket = BUCKET;
        let query = IndexQuery::ReplicationTasks {
            bucket,
            state,
            after: cursor,
        };
        let IndexResponse::ReplicationTasks(page) = replica.query(&query) else {
            panic!("unexpected response type")
        };
        task_views.extend(page.tasks);
        cursor = page.next_cursor;
        if cursor.is_none() {
            return task_views;
        }
    }
}

fn pending_tasks(replica: &Replica) -> Vec<Task> {
    let task_views = list_tasks(replica, TaskState::Pending);
    task_views
        .into_iter()
        .map(|task_view| task_view.task)
        .collect()
}

fn query_backlog(replica: &Replica) -> Option<BucketBacklog> {
    match replica.query(&IndexQuery::ReplicationBacklogs { after: None }) {
        IndexResponse::ReplicationBacklogs(mut views) => views.pop(),
        other => panic!("{other:?}"),
    }
}

/// Returns the numbers of pending and of failed versions.
fn pending_and_failed_counts(replica: &Replica) -> (u64, u64) {
    let backlog = query_backlog(replica).unwrap().backlog;
    (backlog.pending.version_count, backlog.failed.version_count)
}

fn replication_status(replica: &Replica, key_name: &str) -> Option<ReplicationStatus> {
    let query = IndexQuery::Version {
        bucket: BUCKET,
        key: key(key_name),
        version: None,
        range: None,
        part_position: None,
    };
    let IndexResponse::Object(Some(object_view)) = replica.query(&query) else {
        panic!("{key_name} is missing")
    };
    ReplicationStatus::from_headers(&object_view.manifest.headers)
}

#[test]
fn versions_that_are_not_pending_create_no_replication_backlog() {
    let mut replica = Replica::new();
    put_version_with_status(&mut replica, "plain", None);
    put_version_with_status(&mut replica, "copy", Some(ReplicationStatus::Replica));
    set_legal_hold(&mut replica, "plain");
    set_legal_hold(&mut replica, "copy");
    assert_eq!(query_backlog(&replica), None);
}

#[test]
fn attribute_change_during_replication_keeps_the_version_pending() {
    let mut replica = Replica::new();
    put_version_with_status(&mut replica, "a", Some(Pending));
    let first_task = pending_tasks(&replica).remove(0);
    set_legal_hold(&mut replica, "a");
    complete_task(&mut replica, &first_task, "remote-1");
    assert_eq!(replication_status(&replica, "a"), Some(Pending));
    assert_eq!(
        query_backlog(&replica).unwrap().oldest_pending_ms,
        Some(first_task.pending_since_ms)
    );

    let task_view = list_tasks(&replica, TaskState::Pending).remove(0);
    assert_eq!(
        task_view.destination_version_id.as_deref(),
        Some("remote-1")
    );
    complete_task(&mut replica, &task_view.task, "remote-1");
    assert_eq!(
        (
            replication_status(&replica, "a"),
            pending_and_failed_counts(&replica)
        ),
        (Some(Completed), (0, 0))
    );
    set_legal_hold(&mut replica, "a");
    assert_eq!(
        (
            replication_status(&replica, "a"),
            pending_and_failed_counts(&replica)
        ),
        (Some(Pending), (1, 0))
    );
}

#[test]
fn failed_version_is_counted_until_it_is_retried_or_deleted() {
    let mut replica = Replica::new();
    let version_id = put_version_with_status(&mut replica, "a", Some(Pending));
    let task = pending_tasks(&replica).remove(0);
    let failure = TaskChange::Fail {
        revision: task.revision,
        error: "too large".into(),
    };
    for _ in 0..2 {
        change_task(&mut replica, &task, failure.clone()).unwrap();
    }
    assert_eq!(
        (
            replication_status(&replica, "a"),
            pending_and_failed_counts(&replica)
        ),
        (Some(Failed), (0, 1))
    );
    assert_eq!(
        list_tasks(&replica, TaskState::Failed)[0].task.error,
        "too large"
    );
    change_task(&mut replica, &task, TaskChange::Retry).unwrap();
    assert_eq!(
        (
            replication_status(&replica, "a"),
            pending_and_failed_counts(&replica)
        ),
        (Some(Pending), (1, 0))
    );
    delete_version(&mut replica, "a", version_id, false).unwrap();
    assert_eq!(
        (pending_and_failed_counts(&replica), pending_tasks(&replica)),
        ((0, 0), Vec::new())
    );
}

#[test]
fn task_includes_destination_id_of_newer_replicated_version() {
    let mut replica = Replica::new();
    for _ in 0..3 {
        put_version_with_status(&mut replica, "a", Some(Pending));
    }
    let initial_tasks = pending_tasks(&replica);
    for (task, destination_version_id) in initial_tasks.iter().zip(["oldest", "middle", "newest"]) {
        // Complete each task twice. The second completion finds no pending task at its revision, so
        // it queues the version again.
        for _ in 0..2 {
            complete_task(&mut replica, task, destination_version_id);
        }
    }
    let task_views = list_tasks(&replica, TaskState::Pending);
    let destination_version_ids: Vec<_> = task_views
        .iter()
        .map(|task_view| {
            (
                task_view.destination_version_id.as_deref(),
                task_view.newer_destination_version_id.as_deref(),
            )
        })
        .collect();
    assert_eq!(
        destination_version_ids,
        [
            (Some("oldest"), Some("newest")),
            (Some("middle"), Some("newest")),
            (Some("newest"), None)
        ]
    );
}

#[test]
fn cancel_is_ignored_if_task_revision_is_stale() {
    let mut replica = Replica::new();
    put_version_with_status(&mut replica, "a", Some(Pending));
    let cancel_and_get_state = |replica: &mut Replica, task: &Task| {
        let revision = task.revision;
        change_task(replica, task, TaskChange::Cancel { revision }).unwrap();
        (
            replication_status(replica, "a"),
            pending_and_failed_counts(replica),
        )
    };
    let outdated_task = pending_tasks(&replica).remove(0);
    set_legal_hold(&mut replica, "a");
    assert_eq!(
        cancel_and_get_state(&mut replica, &outdated_task),
        (Some(Pending), (1, 0))
    );
    let task = pending_tasks(&replica).remove(0);
    assert_eq!(cancel_and_get_state(&mut replica, &task), (None, (0, 0)));
}

#[test]
fn only_one_of_two_gateways_claims_a_task() {
    let mut replica = Replica::new();
    put_version_with_status(&mut replica, "a", Some(Pending));
    let task = pending_tasks(&replica).remove(0);
    let claim_change = |holder_lease_id| TaskChange::Claim {
        expected_revision: Some(task.revision),
        expected_claim: None,
        claim: TaskClaim {
            holder_lease: LeaseId(holder_lease_id),
            expires_ms: 5,
            previous_destination_version_id: None,
            upload_id: None,
        },
    };
    let rejection_per_claim = [1, 2, 1].map(|holder_lease_id| {
        change_task(&mut replica, &task, claim_change(holder_lease_id)).err()
    });
    assert_eq!(
        rejection_per_claim,
        [None, Some(IndexRejection::PreconditionFailed), None]
    );
}

#[test]
fn lifecycle_expiry_is_rejected_while_replication_is_pending() {
    let mut replica = Replica::new();
    let noncurrent_version_id = put_version_with_status(&mut replica, "a", Some(Pending));
    put_version_with_status(&mut replica, "a", Some(Pending));
    let try_expire =
        |replica: &mut Replica| delete_version(replica, "a", noncurrent_version_id, true).err();
    assert_eq!(
        try_expire(&mut replica),
        Some(IndexRejection::PreconditionFailed)
    );
    let task = pending_tasks(&replica).remove(0);
    complete_task(&mut replica, &task, "remote-1");
    assert_eq!(try_expire(&mut replica), None);
}

#[test]
fn scan_queues_matching_versions_and_older_version_is_listed_first() {
    let mut replica = Replica::new();
    for key_number in 0..600 {
        put_version_with_status(&mut replica, &format!("in/{key_number:03}"), None);
    }
    put_version_with_status(&mut replica, "in/copy", Some(ReplicationStatus::Replica));
    put_version_with_status(&mut replica, "out", None);
    let older_version_id = put_version_with_status(&mut replica, "in/twice", None);
    let newer_version_id = put_version_with_status(&mut replica, "in/twice", Some(Pending));
    let filter = RuleFilter {
        prefix: "in/".into(),
        includes_existing: true,
        ..RuleFilter::default()
    };
    let scan_change = QueueChange::Scan {
        scan: ExistingVersionScan {
            id: 7,
            filters: vec![filter],
            includes_replicas: false,
        },
        now_ms: 5000,
    };
    change_queue(&mut replica, scan_change.clone()).unwrap();
    assert!(
        query_backlog(&replica)
            .unwrap()
            .backlog
            .scan_cursor
            .is_some()
    );
    change_queue(&mut replica, scan_change).unwrap();
    assert_eq!(query_backlog(&replica).unwrap().backlog.scan_cursor, None);
    assert_eq!(pending_and_failed_counts(&replica), (602, 0));

    // The newer version was queued first, but the older one is listed first.
    let first_task = pending_tasks(&replica).remove(0);
    assert_eq!(first_task.version, older_version_id);
    complete_task(&mut replica, &first_task, "remote-1");
    assert_eq!(pending_tasks(&replica)[0].version, newer_version_id);
}

#[test]
fn received_version_in_replicated_bucket_is_queued_by_change_or_rescan() {
    let mut replica = Replica::new();
    for key_name in ["changed", "unchanged"] {
        put_version_with_status(&mut replica, key_name, Some(ReplicationStatus::Replica));
    }
    let run_scan = |replica: &mut Replica, scan_id, includes_replicas| {
        let filter = RuleFilter {
            includes_existing: true,
            ..RuleFilter::default()
        };
        let scan = ExistingVersionScan {
            id: scan_id,
            filters: vec![filter],
            includes_replicas,
        };
        change_queue(replica, QueueChange::Scan { scan, now_ms: 5000 }).unwrap();
        pending_and_failed_counts(replica)
    };
    assert_eq!(run_scan(&mut replica, 1, false), (0, 0));
    set_legal_hold(&mut replica, "changed");
    assert_eq!(replication_status(&replica, "changed"), Some(Pending));
    assert_eq!(run_scan(&mut replica, 2, true), (2, 0));
}

#[test]
fn discarding_the_queue_is_rejected_if_config_version_is_stale() {
    let mut replica = Replica::new();
    put_version_with_status(&mut replica, "a", Some(Pending));
    replica.apply_fence(Fence::Config(ConfigVersion(2)));
    let mut discard_queue = |config_version| {
        let bucket = BUCKET;
        let change = QueueChange::Discard;
        replica.apply_envelope(&Envelope {
            id: id(0, 0),
            config_version: ConfigVersion(config_version),
            command: IndexCommand::ChangeReplicationQueue { bucket, change },
        })
    };
    assert!(matches!(
        discard_queue(1),
        Err(IndexRejection::StaleConfig { .. })
    ));
    discard_queue(2).unwrap();
    assert_eq!(
        (replication_status(&replica, "a"), query_backlog(&replica)),
        (None, None)
    );
}

#[test]
fn split_leaves_each_task_in_the_group_of_its_key() {
    let mut parent_replica = Replica::new();
    parent_replica.apply_fence(Fence::KeySlotOwners(vec![GROUP; usize::from(KEY_SLOTS)]));
    parent_replica
        .run_command(id(0, 0), IndexCommand::BuildStripeIndex { limit: 9 })
        .unwrap();
    parent_replica.backfill_usage(u32::MAX);
    let parent_keys = find_key_names(5, false);
    let child_keys = find_key_names(7, true);
    for key_name in parent_keys.iter().chain(&child_keys) {
        put_version_with_status(&mut parent_replica, key_name, Some(Pending));
    }
    let add_delete_marker_command = IndexCommand::AddReplicatedMarker {
        bucket: BUCKET,
        key: key(&child_keys[0]),
        conditions: DeleteConditions::default(),
        marker_params: new_version_params(),
        deleted_ms: 900,
    };
    parent_replica
        .run_command(next_command_id(&parent_replica), add_delete_marker_command)
        .unwrap();
    let mut child_replica = split_off_child(&mut parent_replica, |_| {});
    for (replica, task_count) in [(&mut parent_replica, 5), (&mut child_replica, 8)] {
        assert_eq!(pending_tasks(replica).len(), task_count);
        trim_after_split(replica);
        assert_eq!(pending_tasks(replica).len(), task_count);
        assert_eq!(pending_and_failed_counts(replica), (task_count as u64, 0));
    }
}
