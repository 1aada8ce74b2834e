//! Tests of bucket settings, and of the cluster time. Metadata group 0 stores both, and propagates
//! the time to the other groups.

use super::cluster::{GroupZero, empty_replica};
use super::*;
use crate::state::{cluster_config, cluster_overview};
use tenfour_metadata_client::api::cluster::{
    Bucket, BucketChange, BucketSettings, ClusterCommand, ClusterRejection, ClusterReply,
    ClusterSuccess, DefaultRetention, ObjectLock,
};
use tenfour_types::{BucketName, RetentionMode, Versioning};

fn create_bucket(
    group_0: &mut GroupZero,
    name: &str,
    settings: BucketSettings,
) -> Result<Bucket, ClusterRejection> {
    let name = BucketName::new(name).unwrap();
    let command = ClusterCommand::CreateBucketWithSettings {
        name,
        owner_access_key: "root".into(),
        created_ms: 1,
        settings,
    };
    match group_0.run(command)? {
        ClusterSuccess::Bucket(bucket) => Ok(bucket),
        other => panic!("{other:?}"),
    }
}

fn change_bucket(group_0: &mut GroupZero, bucket: BucketId, change: BucketChange) -> ClusterReply {
    group_0.run(ClusterCommand::ChangeBucket { bucket, change })
}

fn load_settings(group_0: &GroupZero, bucket_id: BucketId) -> BucketSettings {
    (*cluster_config(&group_0.table)
        .unwrap()
        .bucket_settings(bucket_id))
    .clone()
}

fn document_change(name: &str, text: Option<&str>) -> BucketChange {
    BucketChange::Document {
        name: name.to_owned(),
        text: text.map(str::to_owned),
    }
}

#[test]
fn object_lock_requires_versioning_and_neither_can_then_be_disabled() {
    let mut group_0 = GroupZero::new();
    let settings_with_object_lock = |versioning| BucketSettings {
        versioning,
        object_lock: Some(ObjectLock::default()),
        ..BucketSettings::default()
    };
    for versioning in [Versioning::Off, Versioning::Suspended] {
        assert_eq!(
            create_bucket(&mut group_0, "vault", settings_with_object_lock(versioning)),
            Err(ClusterRejection::VersioningOff)
        );
    }
    let locked_bucket_id = create_bucket(
        &mut group_0,
        "vault",
        settings_with_object_lock(Versioning::Enabled),
    )
    .unwrap()
    .id;
    let one_year_default_retention = DefaultRetention {
        mode: RetentionMode::Compliance,
        period: 1,
        is_years: true,
    };
    let object_lock_change =
        |default_retention| BucketChange::ObjectLock(ObjectLock { default_retention });
    assert_eq!(
        change_bucket(
            &mut group_0,
            locked_bucket_id,
            object_lock_change(Some(one_year_default_retention))
        ),
        Ok(ClusterSuccess::Done)
    );
    for versioning in [Versioning::Off, Versioning::Suspended] {
        let reply = change_bucket(
            &mut group_0,
            locked_bucket_id,
            BucketChange::Versioning(versioning),
        );
        assert_eq!(reply, Err(ClusterRejection::CannotSuspendVersioning));
    }
    assert_eq!(
        change_bucket(&mut group_0, locked_bucket_id, object_lock_change(None)),
        Ok(ClusterSuccess::Done)
    );
    assert_eq!(
        load_settings(&group_0, locked_bucket_id),
        settings_with_object_lock(Versioning::Enabled),
        "only the default retention should be removed"
    );

    // Object Lock can also be enabled later, if versioning is enabled.
    let plain_bucket_id = create_bucket(&mut group_0, "plain", BucketSettings::default())
        .unwrap()
        .id;
    assert_eq!(
        change_bucket(&mut group_0, plain_bucket_id, object_lock_change(None)),
        Err(ClusterRejection::VersioningOff)
    );
    change_bucket(
        &mut group_0,
        plain_bucket_id,
        BucketChange::Versioning(Versioning::Enabled),
    )
    .unwrap();
    change_bucket(
        &mut group_0,
        plain_bucket_id,
        BucketChange::Versioning(Versioning::Off),
    )
    .unwrap();
    assert_eq!(
        load_settings(&group_0, plain_bucket_id).versioning,
        Versioning::Suspended,
        "versioning should be suspended rather than off"
    );
    assert_eq!(
        change_bucket(&mut group_0, plain_bucket_id, object_lock_change(None)),
        Err(ClusterRejection::VersioningOff)
    );
    change_bucket(
        &mut group_0,
        plain_bucket_id,
        BucketChange::Versioning(Versioning::Enabled),
    )
    .unwrap();
    assert_eq!(
        change_bucket(&mut group_0, plain_bucket_id, object_lock_change(None)),
        Ok(ClusterSuccess::Done)
    );
}

#[test]
fn only_actual_changes_advance_the_config_version() {
    let mut group_0 = GroupZero::new();
    let mut replica = empty_replica(GROUP);
    let bucket_id = create_bucket(&mut group_0, "photos", BucketSettings::default())
        .unwrap()
        .id;
    let config_version = |group_0: &GroupZero| cluster_config(&group_0.table).unwrap().version;
    let old_config_version = config_version(&group_0);
    change_bucket(
        &mut group_0,
        bucket_id,
        document_change("cors", Some("<all/>")),
    )
    .unwrap();
    let new_config_version = config_version(&group_0);
    assert!(new_config_version > old_config_version);
    change_bucket(
        &mut group_0,
        bucket_id,
        document_change("cors", Some("<all/>")),
    )
    .unwrap();
    change_bucket(&mut group_0, bucket_id, document_change("lifecycle", None)).unwrap();
    assert_eq!(config_version(&group_0), new_config_version);
    group_0.deliver_pending_fences(GROUP, &mut replica);
    assert_eq!(
        crate::state::rows::GroupHead::load(&replica.table)
            .unwrap()
            .config_version,
        new_config_version
    );

    assert_eq!(
        change_bucket(&mut group_0, BucketId(99), document_change("cors", None)),
        Err(ClusterRejection::NoSuchBucket)
    );
}

#[test]
fn settings_are_removed_with_their_bucket() {
    let mut group_0 = GroupZero::new();
    let versioned_settings = BucketSettings {
        versioning: Versioning::Enabled,
        ..BucketSettings::default()
    };
    let bucket = create_bucket(&mut group_0, "photos", versioned_settings.clone())
        .unwrap()
        .id;
    let Ok(ClusterSuccess::Closing {
        deletion_attempt: attempt_number,
    }) = group_0.run(ClusterCommand::CloseBucket { bucket })
    else {
        panic!()
    };
    assert_eq!(
        load_settings(&group_0, bucket),
        versioned_settings,
        "a bucket should keep its settings while it is being deleted"
    );
    group_0
        .run(ClusterCommand::FinishCloseBucket {
            bucket,
            deletion_attempt: attempt_number,
            is_empty: true,
        })
        .unwrap();
    assert!(cluster_config(&group_0.table).unwrap().settings.is_empty());
    let recreated_bucket_id = create_bucket(&mut group_0, "photos", BucketSettings::default())
        .unwrap()
        .id;
    assert_eq!(
        load_settings(&group_0, recreated_bucket_id),
        BucketSettings::default()
    );
}

#[test]
fn duplicate_change_applies_once() {
    let mut group_0 = GroupZero::new();
    let bucket = create_bucket(&mut group_0, "photos", BucketSettings::default())
        .unwrap()
        .id;
    let set_cors = ClusterCommand::ChangeBucket {
        bucket,
        change: document_change("cors", Some("one")),
    };
    let send_with_fixed_command_id = |group_0: &mut GroupZero, command: &ClusterCommand| {
        crate::state::apply_cluster_command(&mut group_0.table, Some(id(7, 7)), command).unwrap()
    };
    let first_outcome = send_with_fixed_command_id(&mut group_0, &set_cors);
    change_bucket(&mut group_0, bucket, document_change("cors", None)).unwrap();
    assert_eq!(
        send_with_fixed_command_id(&mut group_0, &set_cors),
        first_outcome
    );
    assert!(
        load_settings(&group_0, bucket).documents.is_empty(),
        "a late duplicate should not restore the setting"
    );
}

#[test]
fn cluster_time_is_monotonic_and_reaches_other_groups() {
    let mut group_0 = GroupZero::new();
    let mut replica = empty_replica(GROUP);
    let cluster_time_ms = |group_0: &GroupZero| cluster_overview(&group_0.table).unwrap().time_ms;
    assert_eq!(cluster_time_ms(&group_0), 0);
    for (now_ms, expected_time_ms) in [(500, 500), (400, 500), (500, 500), (501, 501)] {
        let previous_fence_number = cluster_overview(&group_0.table).unwrap().last_fence_number;
        let previous_time_ms = cluster_time_ms(&group_0);
        group_0.run(ClusterCommand::SetTime { now_ms }).unwrap();
        let new_fence_count =
            cluster_overview(&group_0.table).unwrap().last_fence_number - previous_fence_number;
        assert_eq!(
            (cluster_time_ms(&group_0), new_fence_count),
            (
                expected_time_ms,
                u64::from(expected_time_ms > previous_time_ms)
            )
        );
        group_0.deliver_pending_fences(GROUP, &mut replica);
        assert_eq!(
            replica.query(&IndexQuery::Time),
            IndexResponse::Time(expected_time_ms)
        );
    }
}
