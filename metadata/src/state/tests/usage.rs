//! Tests of bucket usage and quota shares. A share is the part of a bucket's quota that one
//! metadata group enforces. The *backfill* is the scan that adds existing rows to the usage
//! counters. `model.rs` checks the usage after arbitrary command sequences.

use super::cluster::{GroupZero, empty_replica};
use super::versions::{delete_version_command, put_version_command};
use super::*;
use crate::state::{cluster_config, is_usage_consistent};
use tenfour_metadata_client::api::cluster::{
    BucketChange, ClusterCommand, ClusterRejection, ClusterSuccess, Identities, IdentityChange,
    Quota, User,
};
use tenfour_metadata_client::api::index::{IndexRejection, IndexSuccess, QuotaShare};
use tenfour_types::{Attributes, BucketName, VersionRef, Versioning};

fn set_quota_share(replica: &mut Replica, max_objects: Option<u64>, max_bytes: Option<u64>) {
    let shares = vec![
        (MetaGroupId(2), QuotaShare::default()),
        (
            GROUP,
            QuotaShare {
                max_objects,
                max_bytes,
            },
        ),
    ];
    replica.apply_fence(Fence::QuotaShares {
        bucket: BUCKET,
        revision: 1,
        shares,
    });
}

fn quota_exceeded(added_objects: u64, added_bytes: u64) -> IndexReply {
    Err(IndexRejection::QuotaExceeded(Usage {
        objects: added_objects,
        bytes: added_bytes,
    }))
}

fn put_object(replica: &mut Replica, sequence: u64, key_name: &str, size: u64) -> IndexReply {
    replica.apply_envelope(&put_envelope(id(1, sequence), key_name, size, etag(1)))
}

#[test]
fn quota_share_is_enforced_to_the_byte() {
    let mut replica = Replica::new();
    replica.backfill_usage(u32::MAX);
    set_quota_share(&mut replica, Some(2), Some(10));
    assert_eq!(put_object(&mut replica, 1, "a", 11), quota_exceeded(1, 11));
    put_object(&mut replica, 2, "a", 7).unwrap();
    assert_eq!(put_object(&mut replica, 3, "b", 4), quota_exceeded(1, 4));
    assert_eq!(
        replica.row_count(Space::Stripes),
        1,
        "a rejected PUT should leave no stripe row"
    );
    put_object(&mut replica, 4, "a", 10).unwrap();
    assert_eq!(put_object(&mut replica, 5, "a", 11), quota_exceeded(0, 1));
    put_object(&mut replica, 6, "b", 0).unwrap();
    assert_eq!(put_object(&mut replica, 7, "c", 0), quota_exceeded(1, 0));
    assert_eq!(
        put_object(&mut replica, 5, "a", 11),
        quota_exceeded(0, 1),
        "a retried command should get its original rejection"
    );

    // When usage already exceeds the group's quota share, writes that do not increase usage are
    // still accepted.
    set_quota_share(&mut replica, Some(0), Some(0));
    put_object(&mut replica, 8, "a", 9).unwrap();
    assert_eq!(put_object(&mut replica, 9, "a", 10), quota_exceeded(0, 1));
    replica.run_command(id(1, 10), delete_command("a")).unwrap();
    assert_eq!(replica.usage(), Some(Usage::of_object(0)));
    replica.apply_fence(Fence::QuotaShares {
        bucket: BUCKET,
        revision: 2,
        shares: Vec::new(),
    });
    put_object(&mut replica, 11, "a", 100).unwrap();
}

#[test]
fn parts_are_counted_when_uploaded_and_not_again_on_completion() {
    let mut replica = Replica::new();
    replica.backfill_usage(u32::MAX);
    set_quota_share(&mut replica, Some(1), Some(10 * MIB));
    let upload_id = UploadId(id(1, 1));
    replica
        .run_command(upload_id.0, create_upload_command("k"))
        .unwrap();
    let mut put_part = |sequence, part_number, size| {
        replica.run_command(
            id(1, sequence),
            put_part_command(id(1, sequence), "k", upload_id, part_number, size),
        )
    };
    put_part(2, 1, 6 * MIB).unwrap();
    assert_eq!(put_part(3, 2, 5 * MIB), quota_exceeded(0, 5 * MIB));
    put_part(4, 2, 4 * MIB).unwrap();
    put_part(5, 1, 5 * MIB).unwrap();
    assert_eq!(replica.usage(), Some(Usage::of_parts(9 * MIB)));
    let complete_command =
        complete_upload_command(id(1, 6), "k", upload_id, &[(1, id(1, 5), 5 * MIB)]);
    replica.run_command(id(1, 6), complete_command).unwrap();
    assert_eq!(replica.usage(), Some(Usage::of_object(5 * MIB)));
    let other_upload_id = UploadId(id(1, 7));
    replica
        .run_command(other_upload_id.0, create_upload_command("l"))
        .unwrap();
    replica
        .run_command(
            id(1, 8),
            put_part_command(id(1, 8), "l", other_upload_id, 1, 3),
        )
        .unwrap();
    let complete_command =
        complete_upload_command(id(1, 9), "l", other_upload_id, &[(1, id(1, 8), 3)]);
    assert_eq!(
        replica.run_command(id(1, 9), complete_command),
        quota_exceeded(1, 0),
        "the completion should be rejected, and the upload's parts should be kept"
    );
    replica.run_command(id(1, 10), delete_command("k")).unwrap();
    replica
        .run_command(
            id(1, 11),
            complete_upload_command(id(1, 11), "l", other_upload_id, &[(1, id(1, 8), 3)]),
        )
        .unwrap();
    assert_eq!(replica.usage(), Some(Usage::of_object(3)));
}

#[test]
fn noncurrent_versions_count_against_quota_and_delete_is_never_rejected() {
    let mut replica = Replica::new();
    replica.backfill_usage(u32::MAX);
    set_quota_share(&mut replica, Some(2), Some(10));
    let put_new_version = |replica: &mut Replica, sequence| {
        let command_id = id(1, sequence);
        replica.run_command(
            command_id,
            put_version_command(command_id, "k", Versioning::Enabled, Attributes::default()),
        )
    };
    let Ok(IndexSuccess::Version(first_version_id)) = put_new_version(&mut replica, 1) else {
        panic!()
    };
    put_new_version(&mut replica, 2).unwrap();
    assert_eq!(put_new_version(&mut replica, 3), quota_exceeded(1, 5));
    replica
        .run_command(id(1, 4), delete_version_command("k", None))
        .unwrap();
    assert_eq!(
        replica.usage(),
        Some(Usage {
            objects: 3,
            bytes: 10
        }),
        "a delete marker should count as an object of zero bytes"
    );
    replica
        .run_command(
            id(1, 5),
            delete_version_command("k", Some(VersionRef::Id(first_version_id))),
        )
        .unwrap();
    assert_eq!(
        replica.usage(),
        Some(Usage {
            objects: 2,
            bytes: 5
        })
    );
}

#[test]
fn usage_is_backfilled_during_concurrent_changes() {
    let mut replica = Replica::new();
    for sequence in 1..=40 {
        put_object(&mut replica, sequence, &format!("k{sequence}"), sequence).unwrap();
    }
    let upload_id = UploadId(id(1, 41));
    replica
        .run_command(upload_id.0, create_upload_command("u"))
        .unwrap();
    replica
        .run_command(
            id(1, 42),
            put_part_command(id(1, 42), "u", upload_id, 1, 1000),
        )
        .unwrap();
    assert_eq!(replica.usage(), None);
    let mut iterations_during_backfill = 0;
    for sequence in 43..=82 {
        iterations_during_backfill += u64::from(replica.usage().is_none());
        replica.backfill_usage(1);
        put_object(
            &mut replica,
            sequence,
            &format!("k{}", 3 * sequence % 60),
            1,
        )
        .unwrap();
        replica
            .run_command(
                id(2, sequence),
                delete_command(&format!("k{}", 7 * sequence % 60)),
            )
            .unwrap();
        replica
            .run_command(
                id(2, 100 + sequence),
                put_part_command(id(2, 100 + sequence), "u", upload_id, 2, 5),
            )
            .unwrap();
        assert!(is_usage_consistent(&replica.table).unwrap());
    }
    assert!(
        iterations_during_backfill > 9,
        "only {iterations_during_backfill} iterations overlapped the backfill"
    );
    replica.backfill_usage(u32::MAX);
    assert!(
        replica
            .usage()
            .is_some_and(|usage| usage.bytes > 1005 && usage.objects > 10)
    );
    assert!(is_usage_consistent(&replica.table).unwrap());
}

#[test]
fn upload_with_many_parts_takes_a_whole_backfill_step() {
    let mut replica = Replica::new();
    for (first_sequence, key_name) in [(1, "a"), (11, "b")] {
        let upload_id = UploadId(id(1, first_sequence));
        replica
            .run_command(upload_id.0, create_upload_command(key_name))
            .unwrap();
        for part_number in 1..=3 {
            let command_id = id(1, first_sequence + u64::from(part_number));
            replica
                .run_command(
                    command_id,
                    put_part_command(command_id, key_name, upload_id, part_number, 1),
                )
                .unwrap();
        }
    }
    // The first backfill step finds no object versions to count. The second counts only the first
    // upload.
    replica.backfill_usage(4);
    replica.backfill_usage(4);
    assert_eq!(replica.usage(), None);
    replica.backfill_usage(4);
    assert_eq!(replica.usage(), Some(Usage::of_parts(6)));
}

#[test]
fn quota_distribution_requires_current_revision_and_ends_with_bucket() {
    let mut group_0 = GroupZero::new();
    let mut replica = empty_replica(GROUP);
    let name = BucketName::new("photos").unwrap();
    let create_command = ClusterCommand::CreateBucket {
        name,
        owner_access_key: "root".into(),
        created_ms: 1,
    };
    let Ok(ClusterSuccess::Bucket(bucket)) = group_0.run(create_command) else {
        panic!("CreateBucket did not return a bucket")
    };
    let bucket_id = bucket.id;
    let distribute_quota_command = |expected_quota, bucket_id, expected_revision, share_bytes| {
        let quota_share = QuotaShare {
            max_objects: None,
            max_bytes: Some(share_bytes),
        };
        ClusterCommand::DistributeQuota {
            bucket: bucket_id,
            expected_quota,
            expected_revision,
            shares: vec![(GROUP, quota_share)],
        }
    };
    let old_quota = Quota {
        max_bytes: Some(100),
        ..Quota::default()
    };
    let new_quota = Quota {
        max_bytes: Some(60),
        ..Quota::default()
    };
    for quota in [old_quota, new_quota] {
        let name = Quota::BUCKET_DOCUMENT_NAME.to_owned();
        let text = Some(quota.to_string());
        let change = BucketChange::Document { name, text };
        group_0
            .run(ClusterCommand::ChangeBucket {
                bucket: bucket_id,
                change,
            })
            .unwrap();
    }
    let distribute_new_quota = |bucket_id, expected_revision, share_bytes| {
        distribute_quota_command(new_quota, bucket_id, expected_revision, share_bytes)
    };
    assert_eq!(
        group_0.run(distribute_quota_command(old_quota, bucket_id, 0, 100)),
        Err(ClusterRejection::QuotaChanged),
        "shares computed from the old quota should be rejected"
    );
    assert_eq!(
        group_0.run(distribute_new_quota(bucket_id, 0, 5)),
        Ok(ClusterSuccess::Done)
    );
    assert_eq!(
        group_0.run(distribute_new_quota(bucket_id, 0, 50)),
        Err(ClusterRejection::QuotaChanged)
    );
    assert_eq!(
        group_0.run(distribute_new_quota(bucket_id, 1, 6)),
        Ok(ClusterSuccess::Done)
    );
    assert_eq!(
        group_0.run(distribute_new_quota(BucketId(99), 0, 5)),
        Err(ClusterRejection::NoSuchBucket)
    );
    group_0.deliver_pending_fences(GROUP, &mut replica);
    replica.backfill_usage(u32::MAX);
    let revision_and_byte_share = |replica: &Replica| match replica.query(&IndexQuery::Usage {
        buckets: vec![bucket_id],
    }) {
        IndexResponse::Usage(Some(usage_per_bucket)) => (
            usage_per_bucket[0].share_revision,
            usage_per_bucket[0].share.max_bytes,
        ),
        other => panic!("{other:?}"),
    };
    assert_eq!(revision_and_byte_share(&replica), (2, Some(6)));

    let Ok(ClusterSuccess::Closing {
        deletion_attempt: attempt_number,
    }) = group_0.run(ClusterCommand::CloseBucket { bucket: bucket_id })
    else {
        panic!()
    };
    group_0
        .run(ClusterCommand::FinishCloseBucket {
            bucket: bucket_id,
            deletion_attempt: attempt_number,
            is_empty: true,
        })
        .unwrap();
    group_0.deliver_pending_fences(GROUP, &mut replica);
    assert_eq!(revision_and_byte_share(&replica), (0, None));
}

#[test]
fn bucket_limit_of_user_is_enforced_and_removed_with_the_user() {
    let mut group_0 = GroupZero::new();
    let new_user = || {
        let [access_key, secret_key, display_name] = ["eve", "secret", "eve"].map(str::to_owned);
        User {
            access_key,
            secret_key,
            display_name,
            enabled: true,
            root: false,
        }
    };
    group_0
        .run(ClusterCommand::PutUser { user: new_user() })
        .unwrap();
    let quota = Quota {
        max_buckets: Some(1),
        ..Quota::default()
    };
    let documents = vec![(Quota::user_document_name("eve"), Some(quota.to_string()))];
    let change = IdentityChange {
        documents,
        ..IdentityChange::default()
    };
    group_0
        .run(ClusterCommand::ChangeIdentities { change })
        .unwrap();
    let create_bucket = |group_0: &mut GroupZero, name: &str| {
        let name = BucketName::new(name).unwrap();
        group_0.run(ClusterCommand::CreateBucket {
            name,
            owner_access_key: "eve".into(),
            created_ms: 1,
        })
    };
    create_bucket(&mut group_0, "one").unwrap();
    assert_eq!(
        create_bucket(&mut group_0, "two"),
        Err(ClusterRejection::TooManyBuckets)
    );
    group_0
        .run(ClusterCommand::RemoveUser {
            access_key: "eve".into(),
        })
        .unwrap();
    group_0
        .run(ClusterCommand::PutUser { user: new_user() })
        .unwrap();
    let quota_count = |identities: &Identities| Quota::user_quotas(identities).count();
    assert_eq!(
        quota_count(&cluster_config(&group_0.table).unwrap().identities),
        0
    );
    for bucket_name in ["two", "three"] {
        create_bucket(&mut group_0, bucket_name).unwrap();
    }
}
