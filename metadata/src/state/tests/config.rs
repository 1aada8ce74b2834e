//! Tests of the size limits on bucket settings. Also tests fetching the cluster configuration, page
//! by page or as incremental updates.

use super::cluster::GroupZero;
use super::*;
use crate::state::keys::{self, tag};
use crate::state::{cluster_config, cluster_config_from_base, config_page, config_updates, rows};
use tenfour_metadata_client::api::cluster::{
    BucketChange, ClusterCommand, ClusterRejection, ClusterReply, ClusterSuccess, Config,
    IdentityChange, Quota, User,
};
use tenfour_types::limits::{
    BUCKET_SETTINGS_BYTES_MAX, BUCKET_SETTINGS_EXEMPT_BYTES, CONFIG_ENTRIES_MAX,
    CONFIG_LOG_VERSIONS, OWNER_SETTINGS_BYTES_MAX,
};
use tenfour_types::{BucketName, ConfigVersion, Level};

const DONE_REPLY: ClusterReply = Ok(ClusterSuccess::Done);
const OWNER_SETTINGS_FULL_REPLY: ClusterReply = Err(ClusterRejection::OwnerSettingsFull {
    limit_bytes: OWNER_SETTINGS_BYTES_MAX,
});

fn put_user(group_0: &mut GroupZero, name: &str) -> ClusterReply {
    let [access_key, secret_key, display_name] = [name, "secret", name].map(str::to_owned);
    let user = User {
        access_key,
        secret_key,
        display_name,
        enabled: true,
        root: name == "admin",
    };
    group_0.run(ClusterCommand::PutUser { user })
}

fn try_create_bucket(
    group_0: &mut GroupZero,
    name: &str,
    owner_access_key: &str,
) -> Result<BucketId, ClusterRejection> {
    let name = BucketName::new(name).unwrap();
    match group_0.run(ClusterCommand::CreateBucket {
        name,
        owner_access_key: owner_access_key.into(),
        created_ms: 1,
    })? {
        ClusterSuccess::Bucket(bucket) => Ok(bucket.id),
        other => panic!("{other:?}"),
    }
}

fn create_buckets(
    group_0: &mut GroupZero,
    bucket_count: usize,
    owner_access_key: &str,
) -> Vec<BucketId> {
    (0..bucket_count)
        .map(|number| {
            try_create_bucket(
                group_0,
                &format!("{owner_access_key}-{number}"),
                owner_access_key,
            )
            .unwrap()
        })
        .collect()
}

fn remove_bucket(group_0: &mut GroupZero, bucket: BucketId) {
    let Ok(ClusterSuccess::Closing {
        deletion_attempt: attempt_number,
    }) = group_0.run(ClusterCommand::CloseBucket { bucket })
    else {
        panic!()
    };
    group_0
        .run(ClusterCommand::FinishCloseBucket {
            bucket,
            deletion_attempt: attempt_number,
            is_empty: true,
        })
        .unwrap();
}

/// Sets a bucket configuration document whose name and text together take `total_bytes` bytes.
fn set_bucket_document(
    group_0: &mut GroupZero,
    bucket: BucketId,
    name: &str,
    total_bytes: usize,
) -> ClusterReply {
    let change = BucketChange::Document {
        name: name.to_owned(),
        text: Some("x".repeat(total_bytes - name.len())),
    };
    group_0.run(ClusterCommand::ChangeBucket { bucket, change })
}

fn set_identity_document(group_0: &mut GroupZero, name: &str, text: Option<&str>) -> ClusterReply {
    let identities_revision = config_page(&group_0.table, None)
        .unwrap()
        .identities_revision;
    let documents = vec![(name.to_owned(), text.map(str::to_owned))];
    group_0.run(ClusterCommand::ChangeIdentities {
        change: IdentityChange {
            expected_revision: identities_revision,
            documents,
            ..Default::default()
        },
    })
}

#[test]
fn owner_at_settings_limit_can_change_access_control_and_does_not_block_other_owners() {
    let mut group_0 = GroupZero::new();
    for name in ["team", "admin"] {
        put_user(&mut group_0, name).unwrap();
    }
    let team_bucket_ids = create_buckets(&mut group_0, 66, "team");
    let root_bucket_id = create_buckets(&mut group_0, 1, "root")[0];
    let large_document_bytes =
        BUCKET_SETTINGS_EXEMPT_BYTES + OWNER_SETTINGS_BYTES_MAX as usize / 64;
    for bucket in &team_bucket_ids[..64] {
        assert_eq!(
            set_bucket_document(&mut group_0, *bucket, "lifecycle", large_document_bytes),
            DONE_REPLY
        );
    }
    assert_eq!(
        set_bucket_document(
            &mut group_0,
            team_bucket_ids[64],
            "lifecycle",
            BUCKET_SETTINGS_EXEMPT_BYTES
        ),
        DONE_REPLY
    );
    assert_eq!(
        set_bucket_document(&mut group_0, team_bucket_ids[64], "cors", 10),
        OWNER_SETTINGS_FULL_REPLY
    );

    assert_eq!(
        set_bucket_document(&mut group_0, team_bucket_ids[0], "policy", 20 << 10),
        DONE_REPLY
    );
    assert_eq!(
        set_bucket_document(&mut group_0, team_bucket_ids[0], "publicAccessBlock", 300),
        DONE_REPLY
    );
    assert_eq!(
        set_identity_document(&mut group_0, "user/team", Some("a Deny")),
        DONE_REPLY
    );
    assert_eq!(put_user(&mut group_0, "new"), DONE_REPLY);
    assert_eq!(
        set_bucket_document(
            &mut group_0,
            root_bucket_id,
            "lifecycle",
            BUCKET_SETTINGS_BYTES_MAX
        ),
        DONE_REPLY
    );
    assert_eq!(
        set_bucket_document(&mut group_0, root_bucket_id, "cors", 10),
        Err(ClusterRejection::BucketSettingsTooLarge)
    );
    assert_eq!(
        set_bucket_document(&mut group_0, root_bucket_id, "policy", 20 << 10),
        DONE_REPLY
    );

    // Removing a bucket, or shrinking its lifecycle rules, frees exactly the bytes that were
    // counted against the owner's settings limit.
    remove_bucket(&mut group_0, team_bucket_ids[0]);
    assert_eq!(
        set_bucket_document(
            &mut group_0,
            team_bucket_ids[64],
            "lifecycle",
            large_document_bytes + 1
        ),
        OWNER_SETTINGS_FULL_REPLY
    );
    assert_eq!(
        set_bucket_document(
            &mut group_0,
            team_bucket_ids[64],
            "lifecycle",
            large_document_bytes
        ),
        DONE_REPLY
    );
    assert_eq!(
        set_bucket_document(
            &mut group_0,
            team_bucket_ids[1],
            "lifecycle",
            large_document_bytes - 10
        ),
        DONE_REPLY
    );
    assert_eq!(
        set_bucket_document(&mut group_0, team_bucket_ids[2], "cors", 11),
        OWNER_SETTINGS_FULL_REPLY
    );
    assert_eq!(
        set_bucket_document(&mut group_0, team_bucket_ids[2], "cors", 10),
        DONE_REPLY
    );

    // When a user is removed, a root user inherits the buckets. Root users have a higher settings
    // limit. A new user with the removed user's access key starts with nothing counted against the
    // limit.
    group_0
        .run(ClusterCommand::RemoveUser {
            access_key: "team".into(),
        })
        .unwrap();
    assert_eq!(
        set_bucket_document(
            &mut group_0,
            team_bucket_ids[65],
            "lifecycle",
            large_document_bytes
        ),
        DONE_REPLY
    );
    put_user(&mut group_0, "team").unwrap();
    let new_bucket_id = try_create_bucket(&mut group_0, "fresh", "team").unwrap();
    assert_eq!(
        set_bucket_document(
            &mut group_0,
            new_bucket_id,
            "lifecycle",
            large_document_bytes
        ),
        DONE_REPLY
    );
}

#[test]
fn old_limits_and_row_format_apply_until_feature_level_4() {
    let mut group_0 = GroupZero::at_feature_level(Level(3));
    set_identity_document(
        &mut group_0,
        &Quota::user_document_name("root"),
        Some("buckets=20"),
    )
    .unwrap();
    let bucket_ids = create_buckets(&mut group_0, 20, "root");
    assert_eq!(
        set_bucket_document(&mut group_0, bucket_ids[0], "lifecycle", 300 << 10),
        Err(ClusterRejection::ConfigTooLarge)
    );
    let replies: Vec<_> = bucket_ids
        .iter()
        .map(|bucket| set_bucket_document(&mut group_0, *bucket, "lifecycle", 200 << 10))
        .collect();
    assert_eq!(
        replies[16..18],
        [DONE_REPLY, Err(ClusterRejection::ConfigTooLarge)]
    );
    for row_tag in [
        tag::CONFIG_LOG,
        tag::CONFIG_ENTRY_COUNT,
        tag::BUCKET_ID,
        tag::OWNER_USAGE,
    ] {
        rows::scan_prefix(
            &group_0.table,
            Space::State,
            &[row_tag],
            &[row_tag],
            &mut |key, _| panic!("row {key:?} should not exist below feature level 4"),
        )
        .unwrap();
    }

    group_0
        .run(ClusterCommand::RaiseLevel { level: Level(4) })
        .unwrap();
    assert_eq!(
        set_bucket_document(&mut group_0, bucket_ids[19], "lifecycle", 300 << 10),
        DONE_REPLY
    );
    assert_eq!(
        try_create_bucket(&mut group_0, "more", "root"),
        Err(ClusterRejection::TooManyBuckets)
    );
    remove_bucket(&mut group_0, bucket_ids[0]);
    assert!(try_create_bucket(&mut group_0, "more", "root").is_ok());
    let entry_count = rows::get::<u64>(
        &group_0.table,
        Space::State,
        &keys::state(tag::CONFIG_ENTRY_COUNT),
    )
    .unwrap();
    assert_eq!(
        entry_count,
        Some(20 + 17 + 2),
        "the count should include the buckets, their settings, the root user and its quota"
    );
}

#[test]
fn quota_can_raise_bucket_limit() {
    let mut group_0 = GroupZero::new();
    set_identity_document(
        &mut group_0,
        &Quota::user_document_name("root"),
        Some("buckets=1001"),
    )
    .unwrap();
    create_buckets(&mut group_0, 1001, "root");
    assert_eq!(
        try_create_bucket(&mut group_0, "more", "root"),
        Err(ClusterRejection::TooManyBuckets)
    );
}

#[test]
fn full_config_rejects_new_entries_but_allows_changing_existing_ones() {
    let mut group_0 = GroupZero::new();
    let bucket_id = create_buckets(&mut group_0, 1, "root")[0];
    set_identity_document(&mut group_0, "user/a", Some("old")).unwrap();
    rows::put(
        &mut group_0.table,
        Space::State,
        keys::state(tag::CONFIG_ENTRY_COUNT),
        &CONFIG_ENTRIES_MAX,
    )
    .unwrap();
    assert_eq!(
        put_user(&mut group_0, "new"),
        Err(ClusterRejection::TooManyBuckets)
    );
    assert_eq!(
        set_identity_document(&mut group_0, "user/b", Some("new")),
        Err(ClusterRejection::TooManyBuckets)
    );
    assert_eq!(
        try_create_bucket(&mut group_0, "more", "root"),
        Err(ClusterRejection::TooManyBuckets)
    );
    assert_eq!(put_user(&mut group_0, "root"), DONE_REPLY);
    assert_eq!(
        set_identity_document(&mut group_0, "user/a", Some("a longer Deny")),
        DONE_REPLY
    );
    assert_eq!(
        set_identity_document(&mut group_0, "user/a", None),
        DONE_REPLY
    );
    assert_eq!(put_user(&mut group_0, "new"), DONE_REPLY);
    assert_eq!(
        set_bucket_document(&mut group_0, bucket_id, "policy", 100),
        DONE_REPLY
    );
}

#[test]
fn incremental_updates_reproduce_current_config() {
    let mut group_0 = GroupZero::new();
    for name in ["admin", "team"] {
        put_user(&mut group_0, name).unwrap();
    }
    let bucket_ids = create_buckets(&mut group_0, 3, "team");
    type ConfigChangeCase<'a> = (&'a dyn Fn(&mut GroupZero), usize);
    let cases: [ConfigChangeCase<'_>; 7] = [
        (
            &|group_0| drop(set_bucket_document(group_0, bucket_ids[0], "policy", 100)),
            1,
        ),
        (
            &|group_0| {
                drop(set_identity_document(
                    group_0,
                    &Quota::user_document_name("team"),
                    Some("bytes=1"),
                ));
            },
            1,
        ),
        (&|group_0| drop(put_user(group_0, "other")), 1),
        (&|group_0| remove_bucket(group_0, bucket_ids[0]), 2),
        (
            &|group_0| {
                drop(group_0.run(ClusterCommand::RemoveUser {
                    access_key: "team".into(),
                }));
            },
            4,
        ),
        (
            &|group_0| drop(try_create_bucket(group_0, "team-0", "other")),
            2,
        ),
        (
            &|group_0| {
                let child_group = MetaGroupId(3);
                let voters = [1].into();
                group_0
                    .run(ClusterCommand::SplitGroup {
                        group: MetaGroupId(1),
                    })
                    .unwrap();
                group_0
                    .run(ClusterCommand::ReportSplitCopy {
                        child_group,
                        replica_id: 1,
                        has_copy: true,
                    })
                    .unwrap();
                group_0
                    .run(ClusterCommand::TransferKeysToChild {
                        child_group,
                        voters,
                    })
                    .unwrap();
            },
            1,
        ),
    ];
    let initial_config = cluster_config(&group_0.table).unwrap();
    let mut updated_config = initial_config.clone();
    for (apply_change, expected_entry_count) in cases {
        apply_change(&mut group_0);
        assert_eq!(
            config_updates(&group_0.table, updated_config.version)
                .unwrap()
                .unwrap()
                .entries
                .len(),
            expected_entry_count
        );
        updated_config = cluster_config_from_base(&group_0.table, &updated_config).unwrap();
        assert_eq!(updated_config, cluster_config(&group_0.table).unwrap());
        assert_eq!(
            updated_config,
            cluster_config_from_base(&group_0.table, &initial_config).unwrap()
        );
        // The updated and the initial configuration share the in-memory indexes that are used to
        // look up buckets. Query the two alternately, so that the indexes must switch to the newer
        // version and back.
        for config in [
            &updated_config,
            &std::sync::Arc::new(Config::clone(&initial_config)),
        ] {
            for id in (1..6).map(BucketId) {
                assert_eq!(
                    config.bucket_by_id(id),
                    config.buckets.values().find(|bucket| bucket.id == id)
                );
            }
            for owner in ["admin", "team", "other"] {
                let owned_buckets = config
                    .buckets
                    .values()
                    .filter(|bucket| bucket.owner == owner);
                assert_eq!(
                    config.buckets_owned_by(owner),
                    owned_buckets.collect::<Vec<_>>()
                );
            }
            assert!(
                config
                    .buckets_with_document("policy")
                    .keys()
                    .eq(config.settings.keys())
            );
        }
    }
}

#[test]
fn config_pages_and_updates_are_limited_in_size() {
    let mut group_0 = GroupZero::new();
    let initial_config = cluster_config(&group_0.table).unwrap();
    for bucket in create_buckets(&mut group_0, 6, "root") {
        set_bucket_document(&mut group_0, bucket, "lifecycle", 600 << 10).unwrap();
    }
    set_identity_document(&mut group_0, "user/a", Some("text")).unwrap();
    let current_config = cluster_config(&group_0.table).unwrap();

    let mut config = Config::default();
    let mut cursor = None;
    let mut page_count = 0;
    while page_count == 0 || cursor.is_some() {
        let page = config_page(&group_0.table, cursor.as_ref()).unwrap();
        cursor = page
            .entries
            .last()
            .filter(|_| !page.is_last)
            .map(tenfour_metadata_client::api::cluster::ConfigEntry::key);
        (config, page_count) = (config.apply_batch(page), page_count + 1);
    }
    assert!(
        config == *current_config && page_count == 4,
        "reading all pages should reproduce the config and take 4 pages; took {page_count}"
    );

    let mut config = Config::clone(&initial_config);
    let mut batch_count = 0;
    while config.version < current_config.version {
        let update_batch = config_updates(&group_0.table, config.version)
            .unwrap()
            .unwrap();
        assert_eq!(
            update_batch.is_last,
            update_batch.version == current_config.version
        );
        (config, batch_count) = (config.apply_batch(update_batch), batch_count + 1);
    }
    assert!(
        config == *current_config && batch_count >= 3,
        "applying all updates should reproduce the config and take at least 3 batches; took {batch_count}"
    );
}

#[test]
fn config_change_log_is_trimmed_and_reports_gaps() {
    let mut group_0 = GroupZero::new();
    for _ in 0..=CONFIG_LOG_VERSIONS {
        put_user(&mut group_0, "team").unwrap();
    }
    let current_version = cluster_config(&group_0.table).unwrap().version.0;
    let can_update_incrementally_from = |group_0: &GroupZero, known_version| {
        config_updates(&group_0.table, ConfigVersion(known_version))
            .unwrap()
            .is_some()
    };
    assert!(
        can_update_incrementally_from(&group_0, current_version - CONFIG_LOG_VERSIONS)
            && !can_update_incrementally_from(&group_0, current_version - CONFIG_LOG_VERSIONS - 1)
    );
    assert!(
        can_update_incrementally_from(&group_0, current_version)
            && !can_update_incrementally_from(&group_0, current_version + 1)
    );
    crate::state::prepare_restored_state(
        &mut group_0.table,
        &tenfour_metadata_client::backup::UsedIds::default(),
        None,
        1,
    )
    .unwrap();
    assert!(
        !can_update_incrementally_from(&group_0, current_version)
            && !can_update_incrementally_from(&group_0, current_version + 1),
        "a restore should force a full reload"
    );
}
