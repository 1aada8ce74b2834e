//! What lifecycle stands on: deletions on condition, and how far it is.

use super::{BUCKET, Replica, etag, id, key, put_command};
use tenfour_metadata_client::api::index::{
    Conditions, IndexAnswer, IndexCommand, IndexDone, IndexQuery, IndexRefusal, LifecycleRound, NewVersion,
    Precondition,
};
use tenfour_types::{ObjectKey, VersionId, VersionRef, Versioning};

#[test]
fn a_round_only_goes_on() {
    let mut replica = Replica::new();
    let mut note = |round: &LifecycleRound| {
        let noted = replica.run(id(0, 0), IndexCommand::NoteLifecycle(round.clone()));
        assert_eq!(noted, Ok(IndexDone::Done));
        match replica.query(&IndexQuery::Lifecycle) {
            IndexAnswer::Lifecycle(round) => round,
            other => panic!("{other:?}"),
        }
    };
    let after = |name: &str| Some(ObjectKey::new(name).expect("a key"));
    let begun = LifecycleRound { midnight_ms: 5, bucket: BUCKET, after: after("b"), ..Default::default() };
    assert_eq!(note(&begun), begun);
    assert_eq!(note(&LifecycleRound { after: after("a"), rows: 9, ..begun.clone() }), begun);
    let done = LifecycleRound { is_done: true, after: None, ..begun.clone() };
    assert_eq!((note(&done), note(&begun)), (done.clone(), done));
    let next = LifecycleRound { midnight_ms: 6, ..Default::default() };
    assert_eq!(note(&next), next);
}

#[test]
fn a_version_that_is_the_newest_again_is_not_removed_as_a_replaced_one() {
    let mut replica = Replica::new();
    let new = |nonce| NewVersion { versioning: Versioning::Enabled, nonce, ..Default::default() };
    let put = |sequence| match put_command(id(1, sequence), "k", 1, etag(1), Precondition::None) {
        IndexCommand::PutObject { bucket, key, precondition, manifest, stripes } => {
            IndexCommand::PutVersion { bucket, key, precondition, manifest, stripes, new: new(sequence) }
        }
        other => panic!("{other:?}"),
    };
    let mut version = |sequence, command| match replica.run(id(1, sequence), command) {
        Ok(IndexDone::Version(version)) => version,
        other => panic!("{other:?}"),
    };
    let [first, second] = [1, 2].map(|sequence| version(sequence, put(sequence)));
    let delete = |version: VersionId, is_replaced| IndexCommand::DeleteVersion {
        bucket: BUCKET,
        key: key("k"),
        version: Some(VersionRef::Id(version)),
        conditions: Conditions { is_replaced, ..Conditions::default() },
        marker: new(9),
        deleted_ms: 1,
        bypass_governance: false,
    };
    assert_eq!(replica.run(id(1, 3), delete(second, true)), Err(IndexRefusal::PreconditionFailed));
    assert!(replica.run(id(1, 4), delete(second, false)).is_ok());
    assert_eq!(replica.run(id(1, 5), delete(first, true)), Err(IndexRefusal::PreconditionFailed));
    assert!(replica.object("k").is_some());
}
