//! Tests of the state machine's support for lifecycle rules: conditional deletion and scan
//! progress.

use super::{BUCKET, Replica, etag, id, key, put_command};
use tenfour_metadata_client::api::index::{
    DeleteConditions, IndexCommand, IndexQuery, IndexRejection, IndexResponse, IndexSuccess,
    LifecycleScanProgress, NewVersion, Precondition,
};
use tenfour_types::{ObjectKey, VersionId, VersionRef, Versioning};

#[test]
fn lifecycle_scan_progress_never_moves_backwards() {
    let mut replica = Replica::new();
    let mut record_progress = |progress: &LifecycleScanProgress| {
        let reply = replica.run_command(
            id(0, 0),
            IndexCommand::RecordLifecycleProgress(progress.clone()),
        );
        assert_eq!(reply, Ok(IndexSuccess::Done));
        match replica.query(&IndexQuery::Lifecycle) {
            IndexResponse::Lifecycle(progress) => progress,
            other => panic!("{other:?}"),
        }
    };
    let cursor_at = |key_name: &str| {
        Some(ObjectKey::new(key_name).expect("the test's object key should be valid"))
    };
    let started_scan = LifecycleScanProgress {
        midnight_ms: 5,
        bucket: BUCKET,
        after_key: cursor_at("b"),
        ..Default::default()
    };
    assert_eq!(record_progress(&started_scan), started_scan);
    assert_eq!(
        record_progress(&LifecycleScanProgress {
            after_key: cursor_at("a"),
            scanned_count: 9,
            ..started_scan.clone()
        }),
        started_scan
    );
    let finished_scan = LifecycleScanProgress {
        is_done: true,
        after_key: None,
        ..started_scan.clone()
    };
    assert_eq!(
        (
            record_progress(&finished_scan),
            record_progress(&started_scan)
        ),
        (finished_scan.clone(), finished_scan)
    );
    let next_scan = LifecycleScanProgress {
        midnight_ms: 6,
        ..Default::default()
    };
    assert_eq!(record_progress(&next_scan), next_scan);
}

#[test]
fn version_that_became_current_again_is_not_expired_as_noncurrent() {
    let mut replica = Replica::new();
    let new_version_params = |nonce| NewVersion {
        versioning: Versioning::Enabled,
        nonce,
        ..Default::default()
    };
    let put_version_command =
        |sequence| match put_command(id(1, sequence), "k", 1, etag(1), Precondition::None) {
            IndexCommand::PutObject {
                bucket,
                key,
                precondition,
                manifest,
                stripes,
            } => IndexCommand::PutVersion {
                bucket,
                key,
                precondition,
                manifest,
                stripes,
                new_version: new_version_params(sequence),
            },
            other => panic!("{other:?}"),
        };
    let mut commit_version = |sequence, command| match replica.run_command(id(1, sequence), command)
    {
        Ok(IndexSuccess::Version(version_id)) => version_id,
        other => panic!("{other:?}"),
    };
    let [first_version_id, second_version_id] =
        [1, 2].map(|sequence| commit_version(sequence, put_version_command(sequence)));
    let delete_version_command =
        |version_id: VersionId, only_if_noncurrent| IndexCommand::DeleteVersion {
            bucket: BUCKET,
            key: key("k"),
            version: Some(VersionRef::Id(version_id)),
            conditions: DeleteConditions {
                is_noncurrent: only_if_noncurrent,
                ..DeleteConditions::default()
            },
            marker_params: new_version_params(9),
            deleted_ms: 1,
            bypass_governance: false,
        };
    assert_eq!(
        replica.run_command(id(1, 3), delete_version_command(second_version_id, true)),
        Err(IndexRejection::PreconditionFailed)
    );
    assert!(
        replica
            .run_command(id(1, 4), delete_version_command(second_version_id, false))
            .is_ok()
    );
    assert_eq!(
        replica.run_command(id(1, 5), delete_version_command(first_version_id, true)),
        Err(IndexRejection::PreconditionFailed)
    );
    assert!(replica.object_version_and_size("k").is_some());
}
