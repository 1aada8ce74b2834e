//! Tests of bucket settings and cluster time.

use super::cluster::{GroupZero, empty_replica};
use super::*;
use crate::state::{cluster_config, query_cluster};
use tenfour_metadata_client::api::cluster::{
    Bucket, BucketChange, BucketSettings, ClusterCommand, ClusterDone, ClusterRejection,
    ClusterReply, DefaultRetention, ObjectLock,
};
use tenfour_types::{BucketName, RetentionMode, Versioning};

fn create(
    group_0: &mut GroupZero,
    name: &str,
    settings: BucketSettings,
) -> Result<Bucket, ClusterRejection> {
    let name = BucketName::new(name).unwrap();
    let create = ClusterCommand::CreateBucketWithSettings {
        name,
        owner: "root".into(),
        created_ms: 1,
        settings,
    };
    match group_0.run(create)? {
        ClusterDone::Bucket(bucket) => Ok(bucket),
        other => panic!("{other:?}"),
    }
}

fn change(group_0: &mut GroupZero, bucket: BucketId, change: BucketChange) -> ClusterReply {
    group_0.run(ClusterCommand::ChangeBucket { bucket, change })
}

fn settings(group_0: &GroupZero, bucket: BucketId) -> BucketSettings {
    (*cluster_config(&group_0.table).unwrap().settings_of(bucket)).clone()
}

fn document(name: &str, text: Option<&str>) -> BucketChange {
    BucketChange::Document {
        name: name.to_owned(),
        text: text.map(str::to_owned),
    }
}

#[test]
fn object_lock_and_its_versioning_cannot_be_disabled() {
    let mut group_0 = GroupZero::new();
    let locked = |versioning| BucketSettings {
        versioning,
        object_lock: Some(ObjectLock::default()),
        ..BucketSettings::default()
    };
    for versioning in [Versioning::Off, Versioning::Suspended] {
        assert_eq!(
            create(&mut group_0, "vault", locked(versioning)),
            Err(ClusterRejection::VersioningOff)
        );
    }
    let vault = create(&mut group_0, "vault", locked(Versioning::Enabled))
        .unwrap()
        .id;
    let year = DefaultRetention {
        mode: RetentionMode::Compliance,
        count: 1,
        is_years: true,
    };
    let lock = |default| BucketChange::ObjectLock(ObjectLock { default });
    assert_eq!(
        change(&mut group_0, vault, lock(Some(year))),
        Ok(ClusterDone::Done)
    );
    for versioning in [Versioning::Off, Versioning::Suspended] {
        let rejected = change(&mut group_0, vault, BucketChange::Versioning(versioning));
        assert_eq!(rejected, Err(ClusterRejection::VersioningNeeded));
    }
    assert_eq!(
        change(&mut group_0, vault, lock(None)),
        Ok(ClusterDone::Done)
    );
    assert_eq!(
        settings(&group_0, vault),
        locked(Versioning::Enabled),
        "only the default retention should be removed"
    );

    // Object Lock can also be enabled later, if versioning is enabled.
    let plain = create(&mut group_0, "plain", BucketSettings::default())
        .unwrap()
        .id;
    assert_eq!(
        change(&mut group_0, plain, lock(None)),
        Err(ClusterRejection::VersioningOff)
    );
    change(
        &mut group_0,
        plain,
        BucketChange::Versioning(Versioning::Enabled),
    )
    .unwrap();
    change(
        &mut group_0,
        plain,
        BucketChange::Versioning(Versioning::Off),
    )
    .unwrap();
    assert_eq!(
        settings(&group_0, plain).versioning,
        Versioning::Suspended,
        "versioning should be suspended rather than off"
    );
    assert_eq!(
        change(&mut group_0, plain, lock(None)),
        Err(ClusterRejection::VersioningOff)
    );
    change(
        &mut group_0,
        plain,
        BucketChange::Versioning(Versioning::Enabled),
    )
    .unwrap();
    assert_eq!(
        change(&mut group_0, plain, lock(None)),
        Ok(ClusterDone::Done)
    );
}

#[test]
fn only_effective_changes_are_fenced() {
    let mut group_0 = GroupZero::new();
    let mut replica = empty_replica(GROUP);
    let bucket = create(&mut group_0, "photos", BucketSettings::default())
        .unwrap()
        .id;
    let version = |group_0: &GroupZero| cluster_config(&group_0.table).unwrap().version;
    let before = version(&group_0);
    change(&mut group_0, bucket, document("cors", Some("<all/>"))).unwrap();
    let after = version(&group_0);
    assert!(after > before);
    change(&mut group_0, bucket, document("cors", Some("<all/>"))).unwrap();
    change(&mut group_0, bucket, document("lifecycle", None)).unwrap();
    assert_eq!(version(&group_0), after);
    group_0.apply_fences(GROUP, &mut replica);
    assert_eq!(
        crate::state::rows::GroupHead::load(&replica.table)
            .unwrap()
            .config,
        after
    );

    assert_eq!(
        change(&mut group_0, BucketId(99), document("cors", None)),
        Err(ClusterRejection::NoSuchBucket)
    );
}

#[test]
fn settings_are_removed_with_their_bucket() {
    let mut group_0 = GroupZero::new();
    let versioned = BucketSettings {
        versioning: Versioning::Enabled,
        ..BucketSettings::default()
    };
    let bucket = create(&mut group_0, "photos", versioned.clone())
        .unwrap()
        .id;
    let Ok(ClusterDone::Closing { round }) = group_0.run(ClusterCommand::CloseBucket { bucket })
    else {
        panic!()
    };
    assert_eq!(
        settings(&group_0, bucket),
        versioned,
        "a closing bucket should keep its settings"
    );
    group_0
        .run(ClusterCommand::FinishCloseBucket {
            bucket,
            round,
            empty: true,
        })
        .unwrap();
    assert!(cluster_config(&group_0.table).unwrap().settings.is_empty());
    let next = create(&mut group_0, "photos", BucketSettings::default())
        .unwrap()
        .id;
    assert_eq!(settings(&group_0, next), BucketSettings::default());
}

#[test]
fn duplicate_change_applies_once() {
    let mut group_0 = GroupZero::new();
    let bucket = create(&mut group_0, "photos", BucketSettings::default())
        .unwrap()
        .id;
    let set = ClusterCommand::ChangeBucket {
        bucket,
        change: document("cors", Some("one")),
    };
    let send = |group_0: &mut GroupZero, command: &ClusterCommand| {
        crate::state::apply_cluster(&mut group_0.table, Some(id(7, 7)), command).unwrap()
    };
    let first = send(&mut group_0, &set);
    change(&mut group_0, bucket, document("cors", None)).unwrap();
    assert_eq!(send(&mut group_0, &set), first);
    assert!(
        settings(&group_0, bucket).documents.is_empty(),
        "a late duplicate should not restore the setting"
    );
}

#[test]
fn cluster_time_is_fenced_and_monotonic() {
    let mut group_0 = GroupZero::new();
    let mut replica = empty_replica(GROUP);
    let time = |group_0: &GroupZero| query_cluster(&group_0.table).unwrap().time_ms;
    assert_eq!(time(&group_0), 0);
    for (now_ms, expected) in [(500, 500), (400, 500), (500, 500), (501, 501)] {
        let fences = query_cluster(&group_0.table).unwrap().last_fence;
        let before = time(&group_0);
        group_0.run(ClusterCommand::SetTime { now_ms }).unwrap();
        let new_fences = query_cluster(&group_0.table).unwrap().last_fence - fences;
        assert_eq!(
            (time(&group_0), new_fences),
            (expected, u64::from(expected > before))
        );
        group_0.apply_fences(GROUP, &mut replica);
        assert_eq!(
            replica.query(&IndexQuery::Time),
            IndexResponse::Time(expected)
        );
    }
}
