//! Tests of the state machine's support for lifecycle: conditional deletion and scan progress.

use super::{BUCKET, Replica, etag, id, key, put_command};
use tenfour_metadata_client::api::index::{
    DeleteConditions, IndexCommand, IndexDone, IndexQuery, IndexRejection, IndexResponse,
    LifecycleRound, NewVersion, Precondition,
};
use tenfour_types::{ObjectKey, VersionId, VersionRef, Versioning};

#[test]
fn lifecycle_progress_is_monotonic() {
    let mut replica = Replica::new();
    let mut record_progress = |round: &LifecycleRound| {
        let reply = replica.run(id(0, 0), IndexCommand::RecordLifecycle(round.clone()));
        assert_eq!(reply, Ok(IndexDone::Done));
        match replica.query(&IndexQuery::Lifecycle) {
            IndexResponse::Lifecycle(round) => round,
            other => panic!("{other:?}"),
        }
    };
    let cursor = |name: &str| Some(ObjectKey::new(name).expect("a key"));
    let started_round = LifecycleRound {
        midnight_ms: 5,
        bucket: BUCKET,
        after: cursor("b"),
        ..Default::default()
    };
    assert_eq!(record_progress(&started_round), started_round);
    assert_eq!(
        record_progress(&LifecycleRound {
            after: cursor("a"),
            rows: 9,
            ..started_round.clone()
        }),
        started_round
    );
    let finished_round = LifecycleRound {
        is_done: true,
        after: None,
        ..started_round.clone()
    };
    assert_eq!(
        (
            record_progress(&finished_round),
            record_progress(&started_round)
        ),
        (finished_round.clone(), finished_round)
    );
    let next_round = LifecycleRound {
        midnight_ms: 6,
        ..Default::default()
    };
    assert_eq!(record_progress(&next_round), next_round);
}

#[test]
fn promoted_version_is_not_expired_as_noncurrent() {
    let mut replica = Replica::new();
    let new_version = |nonce| NewVersion {
        versioning: Versioning::Enabled,
        nonce,
        ..Default::default()
    };
    let put = |sequence| match put_command(id(1, sequence), "k", 1, etag(1), Precondition::None) {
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
            new_version: new_version(sequence),
        },
        other => panic!("{other:?}"),
    };
    let mut commit_version = |sequence, command| match replica.run(id(1, sequence), command) {
        Ok(IndexDone::Version(version)) => version,
        other => panic!("{other:?}"),
    };
    let [first, second] = [1, 2].map(|sequence| commit_version(sequence, put(sequence)));
    let delete = |version: VersionId, is_noncurrent| IndexCommand::DeleteVersion {
        bucket: BUCKET,
        key: key("k"),
        version: Some(VersionRef::Id(version)),
        conditions: DeleteConditions {
            is_noncurrent,
            ..DeleteConditions::default()
        },
        marker: new_version(9),
        deleted_ms: 1,
        bypass_governance: false,
    };
    assert_eq!(
        replica.run(id(1, 3), delete(second, true)),
        Err(IndexRejection::PreconditionFailed)
    );
    assert!(replica.run(id(1, 4), delete(second, false)).is_ok());
    assert_eq!(
        replica.run(id(1, 5), delete(first, true)),
        Err(IndexRejection::PreconditionFailed)
    );
    assert!(replica.object("k").is_some());
}
