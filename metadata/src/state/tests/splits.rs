//! Tests of metadata group splits. Object keys are hashed into *key slots*, and a split moves half
//! of a parent group's key slots to a new child group. The child starts with a copy of the parent's
//! rows. Each group then *trims* (deletes) the rows that belong to the other.
//!
//! Every row must end up in exactly one of the two groups, and each group must serve its half of
//! the keys.

use super::cluster::GroupZero;
use super::{
    BUCKET, GROUP, MIB, Replica, complete_upload_command, create_upload_command, delete_command,
    etag, id, key, manifest, put_command, put_part_command, stripe_with_extent,
};
use crate::state::{
    convert_to_child_tables, is_leaving_usage_counted, is_stripe_index_consistent, is_trimmed,
    is_usage_consistent, pending_fences, split_log_index,
};
use crate::table::Space;
use std::collections::BTreeMap;
use tenfour_metadata_client::api::cluster::ClusterCommand;
use tenfour_metadata_client::api::index::{
    BucketUsage, Fence, IndexCommand, IndexQuery, IndexRejection, IndexResponse, ListEntry,
    ListRequest, Precondition, QuotaShare, StripeState, Usage,
};
use tenfour_types::limits::KEY_SLOTS;
use tenfour_types::{
    Body, ConfigVersion, Extent, Level, MetaGroupId, ObjectKey, StripeId, UploadId, key_slot,
};

const CHILD_GROUP: MetaGroupId = MetaGroupId(2);

fn child_key_slots() -> Vec<u16> {
    (0..KEY_SLOTS).skip(1).step_by(2).collect()
}

fn moves_to_child(key_name: &str) -> bool {
    key_slot(BUCKET, key_name) % 2 == 1
}

/// Returns `count` object keys. If `is_moved_to_child` is set, they are keys that the split moves
/// to the child. Otherwise they are keys that stay in the parent.
pub(super) fn find_key_names(count: usize, is_moved_to_child: bool) -> Vec<String> {
    (0..)
        .map(|number| format!("key-{number:03}"))
        .filter(|key_name| moves_to_child(key_name) == is_moved_to_child)
        .take(count)
        .collect()
}

fn list_keys(replica: &Replica) -> Vec<String> {
    let request = ListRequest {
        bucket: BUCKET,
        prefix: String::new(),
        delimiter: None,
        after: None,
        limit: 1000,
    };
    let IndexResponse::List(page) = replica.query(&IndexQuery::List(request)) else {
        panic!("unexpected response type")
    };
    page.entries
        .iter()
        .map(ListEntry::sort_key)
        .map(str::to_owned)
        .collect()
}

fn sum_live_bytes_per_stripe(replicas: &[&Replica]) -> BTreeMap<StripeId, u32> {
    let mut live_bytes_by_stripe = BTreeMap::new();
    for (stripe_id, bytes) in replicas
        .iter()
        .flat_map(|replica| replica.live_bytes_per_stripe())
    {
        *live_bytes_by_stripe.entry(stripe_id).or_default() += bytes;
    }
    live_bytes_by_stripe
}

fn bucket_usage(replica: &Replica) -> BucketUsage {
    let IndexResponse::Usage(Some(usage)) = replica.query(&IndexQuery::Usage {
        buckets: vec![BUCKET],
    }) else {
        panic!("the usage has not been counted yet")
    };
    usage[0]
}

fn assert_consistent(replica: &Replica) {
    assert!(is_usage_consistent(&replica.table).unwrap());
    assert!(is_stripe_index_consistent(&replica.table).unwrap());
}

/// Splits the group and returns the child. `concurrent_writes` runs while the parent is counting
/// the usage of the keys that will move to the child.
pub(super) fn split_off_child(
    parent: &mut Replica,
    concurrent_writes: impl FnOnce(&mut Replica),
) -> Replica {
    parent.apply_fence(Fence::SplitStarted {
        parent: GROUP,
        child: CHILD_GROUP,
        moving_key_slots: child_key_slots(),
    });
    parent
        .run_command(id(0, 0), IndexCommand::CountUsageMovingToChild { limit: 3 })
        .unwrap();
    concurrent_writes(parent);
    while !is_leaving_usage_counted(&parent.table, CHILD_GROUP).unwrap() {
        parent
            .run_command(id(0, 0), IndexCommand::CountUsageMovingToChild { limit: 3 })
            .unwrap();
    }
    assert_eq!(split_log_index(&parent.table, CHILD_GROUP).unwrap(), None);
    let key_slot_owners = (0..KEY_SLOTS)
        .map(|slot| if slot % 2 == 1 { CHILD_GROUP } else { GROUP })
        .collect();
    parent.apply_fence(Fence::Split {
        parent: GROUP,
        child: CHILD_GROUP,
        key_slot_owners,
        config_version: ConfigVersion(0),
    });
    assert_eq!(
        split_log_index(&parent.table, CHILD_GROUP).unwrap(),
        Some(parent.applied_index)
    );
    let mut child = Replica {
        table: parent.table.clone(),
        applied_index: parent.applied_index,
        last_fence_number: parent.last_fence_number,
        changes_per_command: Vec::new(),
    };
    for _ in 0..2 {
        convert_to_child_tables(&mut child.table, CHILD_GROUP).unwrap();
    }
    child
}

pub(super) fn trim_after_split(replica: &mut Replica) {
    for _ in 0..1000 {
        if is_trimmed(&replica.table, ConfigVersion(0)).unwrap() {
            return;
        }
        replica
            .run_command(id(0, 0), IndexCommand::TrimAfterSplit { limit: 3 })
            .unwrap();
        assert_consistent(replica);
    }
    panic!(
        "the rows that belong to the other group were not all removed after 1,000 `TrimAfterSplit` commands"
    );
}

#[test]
fn split_partitions_keys_without_loss_or_duplicates() {
    let mut parent = Replica::new();
    parent.apply_fence(Fence::KeySlotOwners(vec![GROUP; usize::from(KEY_SLOTS)]));
    parent
        .run_command(id(0, 0), IndexCommand::BuildStripeIndex { limit: 9 })
        .unwrap();
    parent.backfill_usage(u32::MAX);
    let parent_keys = find_key_names(9, false);
    let child_keys = find_key_names(9, true);
    let mut last_sequence = 0;
    let mut next_command_id = || {
        last_sequence += 1;
        id(1, last_sequence)
    };
    for key_name in parent_keys.iter().chain(&child_keys) {
        let put_command_id = next_command_id();
        parent
            .run_command(
                put_command_id,
                put_command(put_command_id, key_name, 7, etag(1), Precondition::None),
            )
            .unwrap();
    }
    // Two objects share a stripe: one stays in the parent, and the other moves to the child.
    let (shared_stripe, _) = stripe_with_extent(id(1, 500), 0, 100);
    for (key_name, offset) in [(&parent_keys[0], 0), (&child_keys[0], 40)] {
        let put_command_id = next_command_id();
        let extent = Extent {
            stripe: shared_stripe.id,
            offset,
            bytes: 40,
        };
        let manifest = manifest(put_command_id, 40, etag(2), Body::Extents(vec![extent]));
        let precondition = Precondition::None;
        let stripes = vec![shared_stripe.clone()];
        let command = IndexCommand::PutObject {
            bucket: BUCKET,
            key: key(key_name),
            precondition,
            manifest,
            stripes,
        };
        parent.run_command(put_command_id, command).unwrap();
    }
    // Start three multipart uploads. Complete the first, and leave the other two in progress.
    let upload_ids: Vec<UploadId> = [&child_keys[1], &child_keys[2], &parent_keys[2]]
        .map(|key_name| {
            let create_id = next_command_id();
            let put_part_id = next_command_id();
            parent
                .run_command(create_id, create_upload_command(key_name))
                .unwrap();
            let upload_id = UploadId(create_id);
            parent
                .run_command(
                    put_part_id,
                    put_part_command(put_part_id, key_name, upload_id, 1, 11 * MIB),
                )
                .unwrap();
            if *key_name == child_keys[1] {
                let complete_id = next_command_id();
                let parts = [(1, put_part_id, 11 * MIB)];
                parent
                    .run_command(
                        complete_id,
                        complete_upload_command(complete_id, key_name, upload_id, &parts),
                    )
                    .unwrap();
            }
            upload_id
        })
        .into();

    let concurrent_put_id = next_command_id();
    let mut child = split_off_child(&mut parent, |parent| {
        parent
            .run_command(
                concurrent_put_id,
                put_command(
                    concurrent_put_id,
                    &child_keys[3],
                    9,
                    etag(3),
                    Precondition::None,
                ),
            )
            .unwrap();
    });
    let mut untrimmed_replica = Replica {
        table: parent.table.clone(),
        applied_index: parent.applied_index,
        last_fence_number: parent.last_fence_number,
        changes_per_command: Vec::new(),
    };
    untrimmed_replica.drain_release_queue();
    let expected_live_bytes = sum_live_bytes_per_stripe(&[&untrimmed_replica]);
    for replica in [&parent, &child] {
        assert_consistent(replica);
    }
    let parent_usage = bucket_usage(&parent).used;
    let child_usage = bucket_usage(&child).used;
    assert_eq!((parent_usage.objects, child_usage.objects), (9, 9));
    assert_eq!(parent_usage.bytes, 8 * 7 + 40 + 11 * MIB);
    assert_eq!(child_usage.bytes, 6 * 7 + 40 + 9 + 22 * MIB);
    for _ in 0..2 {
        assert_eq!(
            (list_keys(&parent), list_keys(&child)),
            (parent_keys.clone(), child_keys.clone())
        );
        assert_eq!(
            child.object_version_and_size(&child_keys[3]),
            Some((concurrent_put_id, 9))
        );
        trim_after_split(&mut parent);
        trim_after_split(&mut child);
    }
    for replica in [&mut parent, &mut child] {
        replica.drain_release_queue();
        assert_consistent(replica);
    }
    assert_eq!(
        sum_live_bytes_per_stripe(&[&parent, &child]),
        expected_live_bytes,
        "every extent should be counted in exactly one group"
    );
    assert_eq!(
        (bucket_usage(&parent).used, bucket_usage(&child).used),
        (parent_usage, child_usage)
    );
    assert_eq!(
        (
            parent.row_count(Space::Parts),
            child.row_count(Space::Parts)
        ),
        (1, 2)
    );

    // An upload continues in the child, which now owns its object key. This works even if the new
    // part's stripe ids contain the parent's group id.
    let put_part_id = next_command_id();
    let command = put_part_command(put_part_id, &child_keys[2], upload_ids[1], 2, 5);
    child.run_command(put_part_id, command.clone()).unwrap();
    let misrouted_command_id = next_command_id();
    let misrouted_command =
        put_part_command(misrouted_command_id, &child_keys[2], upload_ids[1], 2, 5);
    // The parent rejects a part for a key that has moved. It does not record the rejection, so the
    // same command can be resent to the child.
    for _ in 0..2 {
        let rejection = parent
            .run_command(misrouted_command_id, misrouted_command.clone())
            .unwrap_err();
        assert!(
            matches!(
                rejection,
                IndexRejection::Malformed(_) | IndexRejection::KeyMoved
            ),
            "{rejection}"
        );
    }
}

#[test]
fn recorded_replies_survive_split_and_child_accepts_new_commands() {
    let mut parent = Replica::new();
    parent.backfill_usage(u32::MAX);
    let key_name = &find_key_names(1, true)[0];
    let put_command_id = id(1, 1);
    let delete_command_id = id(1, 2);
    let put = put_command(put_command_id, key_name, 7, etag(1), Precondition::Absent);
    let original_reply = parent.run_command(put_command_id, put.clone());
    let mut child = split_off_child(&mut parent, |_| {});
    assert_eq!(
        [
            parent.run_command(put_command_id, put.clone()),
            child.run_command(put_command_id, put)
        ],
        [original_reply.clone(), original_reply]
    );
    child
        .run_command(delete_command_id, delete_command(key_name))
        .unwrap();
    assert_eq!(child.object_version_and_size(key_name), None);
    assert_eq!(
        child.readable_bytes(key_name, put_command_id),
        Some(7),
        "a read that started in the parent should be able to continue"
    );
    let stripe_ids = vec![stripe_with_extent(put_command_id, 0, 7).0.id];
    let query_stripe_states = |replica: &Replica| match replica.query(&IndexQuery::StripeStates {
        stripes: stripe_ids.clone(),
    }) {
        IndexResponse::StripeStates(states) => states,
        other => panic!("{other:?}"),
    };
    assert!(matches!(
        query_stripe_states(&child)[..],
        [StripeState::Referenced { .. }]
    ));
    for replica in [&mut parent, &mut child] {
        trim_after_split(replica);
        replica.drain_release_queue();
        replica.publish_watermark(1, 3, 0).unwrap();
        assert_eq!(query_stripe_states(replica), [StripeState::Garbage]);
    }
}

#[test]
fn split_preserves_total_quota() {
    let mut parent = Replica::new();
    parent.backfill_usage(u32::MAX);
    for (sequence, key_name) in (1..).zip(
        find_key_names(2, false)
            .iter()
            .chain(&find_key_names(4, true)),
    ) {
        let put_command_id = id(1, sequence);
        parent
            .run_command(
                put_command_id,
                put_command(put_command_id, key_name, 10, etag(1), Precondition::None),
            )
            .unwrap();
    }
    let share = QuotaShare {
        max_objects: Some(10),
        max_bytes: None,
    };
    parent.apply_fence(Fence::QuotaShares {
        bucket: BUCKET,
        revision: 4,
        shares: vec![(GROUP, share)],
    });
    let child = split_off_child(&mut parent, |_| {});
    let expected_usage = |object_count, max_objects| BucketUsage {
        used: Usage {
            objects: object_count,
            bytes: 10 * object_count,
        },
        share: QuotaShare {
            max_objects: Some(max_objects),
            max_bytes: None,
        },
        share_revision: 4,
    };
    assert_eq!(
        [bucket_usage(&parent), bucket_usage(&child)],
        [expected_usage(2, 4), expected_usage(4, 6)]
    );
}

#[test]
fn both_groups_recount_if_usage_of_moved_keys_is_unknown() {
    let mut parent = Replica::new();
    parent.backfill_usage(u32::MAX);
    for (sequence, key_name) in (1..).zip(
        find_key_names(2, false)
            .iter()
            .chain(&find_key_names(3, true)),
    ) {
        let put_command_id = id(1, sequence);
        parent
            .run_command(
                put_command_id,
                put_command(put_command_id, key_name, 10, etag(1), Precondition::None),
            )
            .unwrap();
    }
    let key_slot_owners = (0..KEY_SLOTS)
        .map(|slot| if slot % 2 == 1 { CHILD_GROUP } else { GROUP })
        .collect();
    parent.apply_fence(Fence::Split {
        parent: GROUP,
        child: CHILD_GROUP,
        key_slot_owners,
        config_version: ConfigVersion(7),
    });
    let mut child = Replica {
        table: parent.table.clone(),
        applied_index: parent.applied_index,
        last_fence_number: parent.last_fence_number,
        changes_per_command: Vec::new(),
    };
    convert_to_child_tables(&mut child.table, CHILD_GROUP).unwrap();
    assert_eq!(parent.usage(), None);
    for (replica, objects) in [(&mut parent, 2), (&mut child, 3)] {
        replica.backfill_usage(u32::MAX);
        assert_eq!(
            replica.usage(),
            Some(Usage {
                objects,
                bytes: 10 * objects
            })
        );
        assert_consistent(replica);
    }
    let moved_key = ObjectKey::new(&find_key_names(1, true)[0]).unwrap();
    let command = IndexCommand::DeleteObject {
        bucket: BUCKET,
        key: moved_key,
        precondition: Precondition::None,
    };
    let envelope = tenfour_metadata_client::api::Envelope {
        id: id(1, 99),
        config_version: ConfigVersion(7),
        command,
    };
    assert_eq!(
        parent.apply_envelope(&envelope),
        Err(IndexRejection::KeyMoved)
    );
    assert!(
        child.apply_envelope(&envelope).is_ok(),
        "the child should accept the command that the parent rejected, under the same id"
    );
}

#[test]
fn split_with_unknown_usage_halves_quota_shares_from_level_4() {
    // Below feature level 4, the split must give the same quota shares as in older releases. There,
    // the parent keeps the whole share and the child gets no limit.
    for (level, expected_object_limits) in [(3, [Some(11), None]), (4, [Some(5), Some(6)])] {
        let mut group_0 = GroupZero::at_feature_level(Level(level));
        let child_group = MetaGroupId(3);
        for command in [
            ClusterCommand::SplitGroup { group: GROUP },
            ClusterCommand::ReportSplitCopy {
                child_group,
                replica_id: 1,
                has_copy: true,
            },
            ClusterCommand::TransferKeysToChild {
                child_group,
                voters: [1].into(),
            },
        ] {
            group_0.run(command).unwrap();
        }
        let (_, split_fence) = pending_fences(&group_0.table, GROUP, usize::MAX)
            .unwrap()
            .into_iter()
            .find(|(_, fence)| matches!(fence, Fence::Split { .. } | Fence::SplitWithShares { .. }))
            .unwrap();

        let mut parent = Replica::new();
        parent.backfill_usage(u32::MAX);
        let share = QuotaShare {
            max_objects: Some(11),
            max_bytes: None,
        };
        parent.apply_fence(Fence::QuotaShares {
            bucket: BUCKET,
            revision: 4,
            shares: vec![(GROUP, share)],
        });
        parent.apply_fence(split_fence);
        let mut child = Replica {
            table: parent.table.clone(),
            applied_index: parent.applied_index,
            last_fence_number: parent.last_fence_number,
            changes_per_command: Vec::new(),
        };
        convert_to_child_tables(&mut child.table, child_group).unwrap();
        let object_limits = [parent, child].map(|mut replica| {
            replica.backfill_usage(u32::MAX);
            bucket_usage(&replica).share.max_objects
        });
        assert_eq!(object_limits, expected_object_limits, "level {level}");
    }
}
