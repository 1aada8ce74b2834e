//! Scenario tests for the state machine of the metadata groups that store objects. Each test covers
//! one rule.
//!
//! - Group 0 is the one metadata group that stores the cluster configuration instead.
//! - A *slot move* reassigns one shard position of a placement group to another disk.

use super::*;
use tenfour_metadata_client::api::index::{IndexRejection, IndexSuccess, SlotMove};
use tenfour_types::{DiskId, PlacementOverride, ShardIndex};

#[test]
fn duplicate_commit_after_another_put_applies_once() {
    let mut replica = Replica::new();
    let first_put = put_envelope(id(1, 1), "k", 100, etag(1));
    assert_eq!(replica.apply_envelope(&first_put), Ok(IndexSuccess::Done));
    assert_eq!(
        replica.apply_envelope(&put_envelope(id(2, 1), "k", 200, etag(2))),
        Ok(IndexSuccess::Done)
    );
    let table_before = replica.table.clone();
    assert_eq!(
        replica.apply_envelope(&first_put),
        Ok(IndexSuccess::Done),
        "a duplicate should get the original reply"
    );
    assert_eq!(
        replica.object_version_and_size("k"),
        Some((id(2, 1), 200)),
        "the key should still have the second PUT's object"
    );
    assert_eq!(
        replica.table, table_before,
        "a duplicate should change no rows"
    );
}

#[test]
fn repeated_command_returns_original_reply() {
    let mut replica = Replica::new();
    let put_if_absent = put_command(id(1, 1), "k", 5, etag(1), Precondition::Absent);
    assert_eq!(
        replica.run_command(id(1, 1), put_if_absent.clone()),
        Ok(IndexSuccess::Done)
    );
    assert_eq!(
        replica.run_command(id(1, 1), put_if_absent),
        Ok(IndexSuccess::Done)
    );
    let rejected_put = put_command(id(1, 2), "k", 5, etag(1), Precondition::Absent);
    assert_eq!(
        replica.run_command(id(1, 2), rejected_put.clone()),
        Err(IndexRejection::PreconditionFailed)
    );
    assert_eq!(
        replica.run_command(id(1, 3), delete_command("k")),
        Ok(IndexSuccess::Deleted { existed: true })
    );
    assert_eq!(
        replica.run_command(id(1, 2), rejected_put),
        Err(IndexRejection::PreconditionFailed),
        "a duplicate should get the recorded rejection, although the precondition now holds"
    );
    assert_eq!(replica.object_version_and_size("k"), None);
    assert_eq!(
        replica.run_command(id(1, 4), delete_command("k")),
        Ok(IndexSuccess::Deleted { existed: false })
    );
}

#[test]
fn late_duplicate_is_not_applied_after_bucket_reopens() {
    let mut replica = Replica::new();
    replica.apply_fence(Fence::BucketClosed(BUCKET));
    let put = put_envelope(id(1, 1), "k", 5, etag(1));
    assert_eq!(
        replica.apply_envelope(&put),
        Err(IndexRejection::BucketClosed)
    );
    replica.apply_fence(Fence::BucketReopened(BUCKET));
    assert_eq!(
        replica.apply_envelope(&put),
        Err(IndexRejection::BucketClosed),
        "a duplicate should get the recorded rejection"
    );
    assert_eq!(
        replica.apply_envelope(&put_envelope(id(1, 2), "k", 5, etag(1))),
        Ok(IndexSuccess::Done)
    );
    replica.apply_fence(Fence::BucketRemoved(BUCKET));
    assert_eq!(
        replica.apply_envelope(&put_envelope(id(1, 3), "k", 5, etag(1))),
        Err(IndexRejection::BucketClosed)
    );
}

#[test]
fn stale_config_is_rejected_without_recording_reply() {
    let mut replica = Replica::new();
    replica.apply_fence(Fence::Config(ConfigVersion(3)));
    let mut put = put_envelope(id(1, 1), "k", 5, etag(1));
    put.config_version = ConfigVersion(2);
    let stale_config_error = Err(IndexRejection::StaleConfig {
        current: ConfigVersion(3),
    });
    let table_before = replica.table.clone();
    assert_eq!(replica.apply_envelope(&put), stale_config_error);
    assert_eq!(replica.table, table_before);
    put.config_version = ConfigVersion(3);
    assert_eq!(replica.apply_envelope(&put), Ok(IndexSuccess::Done));
}

#[test]
fn after_lease_ends_duplicates_get_recorded_replies_and_new_commands_fail() {
    let mut replica = Replica::new();
    let committed_put = put_envelope(id(1, 1), "k", 5, etag(1));
    assert_eq!(
        replica.apply_envelope(&committed_put),
        Ok(IndexSuccess::Done)
    );
    replica.apply_fence(Fence::LeaseEnded(LeaseId(1)));
    assert_eq!(
        replica.apply_envelope(&committed_put),
        Ok(IndexSuccess::Done)
    );
    assert_eq!(
        replica.apply_envelope(&put_envelope(id(1, 2), "k", 5, etag(1))),
        Err(IndexRejection::LeaseEnded)
    );
    assert_eq!(
        replica.publish_watermark(1, 9, 9),
        Err(IndexRejection::LeaseEnded)
    );
    assert_eq!(
        replica.apply_envelope(&put_envelope(id(77, 1), "k", 5, etag(1))),
        Err(IndexRejection::LeaseEnded)
    );
    // After 64 more leases have ended, lease 1's row and recorded replies are pruned. Its commands,
    // including duplicates, are then rejected.
    for lease_id in 100..164 {
        replica.apply_fence(Fence::LeaseGranted(LeaseId(lease_id)));
        replica.apply_fence(Fence::LeaseEnded(LeaseId(lease_id)));
    }
    replica.drain_release_queue();
    assert_eq!(
        replica.apply_envelope(&committed_put),
        Err(IndexRejection::LeaseEnded)
    );
}

#[test]
fn watermark_prunes_replies_and_rejects_older_command_ids() {
    let mut replica = Replica::new();
    for sequence in 1..=10 {
        replica
            .apply_envelope(&put_envelope(id(1, sequence), "k", 5, etag(1)))
            .unwrap();
    }
    assert_eq!(replica.row_count(Space::Replies), 10);
    replica.publish_watermark(1, 8, 0).unwrap();
    assert_eq!(replica.row_count(Space::Replies), 3);
    assert_eq!(
        replica.apply_envelope(&put_envelope(id(1, 7), "k", 5, etag(1))),
        Err(IndexRejection::BelowWatermark)
    );
    assert_eq!(
        replica.apply_envelope(&put_envelope(id(1, 8), "k", 5, etag(1))),
        Ok(IndexSuccess::Done),
        "the reply for the command id equal to the watermark should not have been pruned"
    );
    let mut put_with_old_stripe = put_envelope(id(1, 11), "k", 5, etag(1));
    if let IndexCommand::PutObject {
        manifest, stripes, ..
    } = &mut put_with_old_stripe.command
    {
        let (stripe_row, extent) = stripe_with_extent(id(1, 7), 5, 5);
        (*stripes, manifest.body) = (vec![stripe_row], Body::Extents(vec![extent]));
    }
    assert!(
        matches!(
            replica.apply_envelope(&put_with_old_stripe),
            Err(IndexRejection::Malformed(_))
        ),
        "a stripe whose id is below the watermark should be rejected"
    );
    // Publishing a lower watermark changes nothing.
    let table_before = replica.table.clone();
    replica.publish_watermark(1, 3, 0).unwrap();
    assert_eq!(replica.table, table_before);
}

#[test]
fn put_preconditions_are_enforced() {
    let mut replica = Replica::new();
    let mut last_sequence = 0;
    let mut put_with_precondition = |replica: &mut Replica, precondition| {
        last_sequence += 1;
        replica.run_command(
            id(1, last_sequence),
            put_command(id(1, last_sequence), "k", 5, etag(1), precondition),
        )
    };
    for precondition in [Precondition::Present, Precondition::Match(vec![etag(1)])] {
        assert_eq!(
            put_with_precondition(&mut replica, precondition),
            Err(IndexRejection::NoSuchKey)
        );
    }
    assert_eq!(
        put_with_precondition(&mut replica, Precondition::Version(id(1, 1))),
        Err(IndexRejection::PreconditionFailed)
    );
    assert_eq!(
        put_with_precondition(&mut replica, Precondition::Absent),
        Ok(IndexSuccess::Done)
    );
    let (manifest_version, _) = replica.object_version_and_size("k").unwrap();
    for (precondition, is_satisfied) in [
        (Precondition::Absent, false),
        (Precondition::Match(vec![etag(2)]), false),
        (Precondition::Version(id(1, 1)), false),
        (Precondition::Version(manifest_version), true),
        (Precondition::Match(vec![etag(2), etag(1)]), true),
        (Precondition::Present, true),
        (Precondition::None, true),
    ] {
        let expected_reply = if is_satisfied {
            Ok(IndexSuccess::Done)
        } else {
            Err(IndexRejection::PreconditionFailed)
        };
        assert_eq!(
            put_with_precondition(&mut replica, precondition.clone()),
            expected_reply,
            "{precondition:?}"
        );
    }
}

#[test]
fn key_of_another_group_is_rejected_once_key_slots_are_assigned() {
    let mut replica = Replica::new();
    replica
        .apply_envelope(&put_envelope(id(1, 1), "a", 5, etag(1)))
        .unwrap();
    replica.apply_fence(Fence::KeySlotOwners(
        (0..1024).map(|slot| MetaGroupId(slot % 2 + 1)).collect(),
    ));
    let is_owned_per_key: Vec<bool> = (2..40)
        .map(|sequence| {
            let object_key = format!("key-{sequence}");
            let belongs_to_this_group =
                tenfour_types::key_slot(BUCKET, &object_key).is_multiple_of(2);
            let reply =
                replica.apply_envelope(&put_envelope(id(1, sequence), &object_key, 5, etag(1)));
            assert_eq!(reply.is_ok(), belongs_to_this_group, "{object_key}");
            belongs_to_this_group
        })
        .collect();
    assert!(is_owned_per_key.contains(&true) && is_owned_per_key.contains(&false));
}

#[test]
fn inconsistent_commands_are_rejected() {
    type CommandMutation = fn(&mut Manifest, &mut Vec<StripeRow>);
    let mutations: [(&str, CommandMutation); 9] = [
        (
            "a manifest version that is not the command id",
            |manifest, _| manifest.version = id(9, 9),
        ),
        (
            "a manifest size that differs from the total size of the extents",
            |manifest, _| manifest.size += 1,
        ),
        ("a missing stripe", |_, stripes| stripes.clear()),
        ("a duplicate stripe", |_, stripes| {
            stripes.extend_from_within(..);
        }),
        ("a stripe of another group", |_, stripes| {
            stripes[0].id.meta_group = MetaGroupId(2);
        }),
        ("a stripe of another lease", |_, stripes| {
            stripes[0].id.lease = LeaseId(2);
        }),
        ("a stripe that no extent references", |_, stripes| {
            stripes.push(stripe_with_extent(id(1, 50), 0, 5).0);
        }),
        (
            "an extent that ends beyond its stripe's data",
            |_, stripes| {
                stripes[0].data_bytes -= 1;
            },
        ),
        ("an empty list of parts", |manifest, _| {
            manifest.body = Body::Parts {
                upload: UploadId(id(1, 1)),
                parts: Vec::new(),
            };
        }),
    ];
    let mut replica = Replica::new();
    for (case_index, (description, mutate)) in mutations.into_iter().enumerate() {
        let command_id = id(1, case_index as u64 + 1);
        let mut command = put_command(command_id, "k", 5, etag(1), Precondition::None);
        if let IndexCommand::PutObject {
            manifest, stripes, ..
        } = &mut command
        {
            mutate(manifest, stripes);
        }
        assert!(
            matches!(
                replica.run_command(command_id, command),
                Err(IndexRejection::Malformed(_))
            ),
            "{description}"
        );
    }
    assert_eq!(
        (
            replica.row_count(Space::Stripes),
            replica.row_count(Space::Objects)
        ),
        (0, 0)
    );
}

#[test]
fn objects_can_share_a_stripe() {
    let mut replica = Replica::new();
    let (stripe_row, extent) = stripe_with_extent(id(1, 1), 0, 30);
    for (object_index, key_name) in ["a", "b", "c"].into_iter().enumerate() {
        let command_id = id(1, object_index as u64 + 1);
        let extent = Extent {
            offset: object_index as u32 * 10,
            bytes: 10,
            ..extent
        };
        let manifest = manifest(command_id, 10, etag(1), Body::Extents(vec![extent]));
        let key = key(key_name);
        let stripes = vec![stripe_row.clone()];
        let put = IndexCommand::PutObject {
            bucket: BUCKET,
            key,
            precondition: Precondition::None,
            manifest,
            stripes,
        };
        assert_eq!(replica.run_command(command_id, put), Ok(IndexSuccess::Done));
    }
    assert_eq!(replica.live_bytes_per_stripe(), [(stripe_row.id, 30)]);
    for (delete_index, (key_name, expected_live_bytes)) in [
        ("b", vec![(stripe_row.id, 20)]),
        ("a", vec![(stripe_row.id, 10)]),
        ("c", Vec::new()),
    ]
    .into_iter()
    .enumerate()
    {
        replica
            .run_command(id(1, delete_index as u64 + 10), delete_command(key_name))
            .unwrap();
        replica.drain_release_queue();
        assert_eq!(replica.live_bytes_per_stripe(), expected_live_bytes);
    }
}

#[test]
fn commit_from_old_map_gets_overrides_for_moved_slots() {
    let mut replica = Replica::new();
    let shard_index = |index| ShardIndex::new(index).unwrap();
    let slot_move = |placement_group_id, index, source_disk_id, destination_disk_id| SlotMove {
        placement_group: PlacementGroupId(placement_group_id),
        shard_index: shard_index(index),
        source_disk: DiskId(source_disk_id),
        destination_disk: DiskId(destination_disk_id),
    };
    let apply_moves = |replica: &mut Replica, epoch, moves| {
        replica.apply_fence(Fence::Moves {
            epoch: Epoch(epoch),
            moves,
        });
        replica.apply_fence(Fence::Epoch(Epoch(epoch)));
    };
    apply_moves(
        &mut replica,
        2,
        vec![slot_move(0, 3, 30, 31), slot_move(1, 3, 5, 6)],
    );
    apply_moves(
        &mut replica,
        5,
        vec![
            slot_move(0, 3, 31, 32),
            slot_move(0, 4, 40, 41),
            slot_move(0, 9, 90, 91),
        ],
    );
    apply_moves(
        &mut replica,
        6,
        vec![slot_move(0, 4, 41, 40), slot_move(2, 1, 1, 2)],
    );
    let mut commit_and_get_overrides =
        |sequence, stripe_epoch, command_overrides: Vec<PlacementOverride>| {
            let command_id = id(1, sequence);
            let mut command = put_command(command_id, "k", 5, etag(1), Precondition::None);
            if let IndexCommand::PutObject { stripes, .. } = &mut command {
                (stripes[0].epoch, stripes[0].overrides) = (Epoch(stripe_epoch), command_overrides);
            }
            replica.run_command(command_id, command).unwrap();
            let stripe_id = StripeId {
                meta_group: GROUP,
                lease: LeaseId(1),
                counter: sequence * 1000,
            };
            let stripe_row: StripeRow =
                crate::state::rows::get(&replica.table, Space::Stripes, &stripe_id.to_bytes())
                    .unwrap()
                    .unwrap();
            stripe_row
                .overrides
                .iter()
                .map(|shard_override| (shard_override.index.get(), shard_override.disk.0))
                .collect::<Vec<_>>()
        };
    assert_eq!(
        commit_and_get_overrides(1, 1, Vec::new()),
        [(3, 30), (9, 90)],
        "shard 4 was reassigned back to its old disk, so it should get no override"
    );
    assert_eq!(
        commit_and_get_overrides(2, 2, Vec::new()),
        [(3, 31), (9, 90)]
    );
    assert_eq!(commit_and_get_overrides(3, 5, Vec::new()), [(4, 41)]);
    assert_eq!(commit_and_get_overrides(4, 6, Vec::new()), []);
    assert_eq!(
        commit_and_get_overrides(5, 9, Vec::new()),
        [],
        "a commit should get no overrides if its map epoch is newer than any that the metadata group knows"
    );
    let command_overrides = vec![
        PlacementOverride {
            index: shard_index(3),
            disk: DiskId(77),
        },
        PlacementOverride {
            index: shard_index(13),
            disk: DiskId(78),
        },
    ];
    assert_eq!(
        commit_and_get_overrides(6, 1, command_overrides),
        [(3, 77), (9, 90), (13, 78)],
        "the command's own overrides should be kept"
    );
    // The metadata group keeps the slot moves of recent epochs only. It rejects a commit that is
    // based on an older epoch, and does not record the reply.
    for epoch in 10..10 + 256 {
        apply_moves(&mut replica, epoch, vec![slot_move(7, 0, 1, 2)]);
    }
    let mut command = put_command(id(1, 7), "k", 5, etag(1), Precondition::None);
    if let IndexCommand::PutObject { stripes, .. } = &mut command {
        stripes[0].epoch = Epoch(5);
    }
    let table_before = replica.table.clone();
    assert_eq!(
        replica.run_command(id(1, 7), command),
        Err(IndexRejection::StaleEpoch { oldest: Epoch(6) })
    );
    assert_eq!(replica.table, table_before);
}

#[test]
fn duplicate_fence_is_ignored_and_skipped_fence_number_is_rejected() {
    let mut replica = Replica::new();
    let table_before = replica.table.clone();
    let fence_command = |fence_number, fence| IndexCommand::Fence {
        fence_number,
        fence,
    };
    let duplicate_fence_reply =
        replica.run_command(id(0, 0), fence_command(1, Fence::BucketRemoved(BUCKET)));
    assert_eq!(
        (duplicate_fence_reply, &replica.table),
        (Ok(IndexSuccess::Done), &table_before)
    );
    let gap_reply = replica.run_command(id(0, 0), fence_command(4, Fence::BucketRemoved(BUCKET)));
    assert!(matches!(gap_reply, Err(IndexRejection::Malformed(_))));
    assert_eq!(replica.table, table_before);
    assert_eq!(
        crate::state::load_last_fence_number(&replica.table).unwrap(),
        2
    );
}

#[test]
fn shared_stripe_lives_until_last_object_is_deleted() {
    let mut replica = Replica::new();
    let (stripe_row, whole_stripe_extent) = stripe_with_extent(id(1, 9), 0, 39_040);
    let put_into_shared_stripe = |sequence, key_name, offset, bytes, precondition| {
        let command_id = id(1, sequence);
        let body = Body::Extents(vec![Extent {
            offset,
            bytes,
            ..whole_stripe_extent
        }]);
        let manifest = manifest(command_id, u64::from(bytes), etag(1), body);
        let stripes = vec![stripe_row.clone()];
        envelope(
            command_id,
            IndexCommand::PutObject {
                bucket: BUCKET,
                key: key(key_name),
                precondition,
                manifest,
                stripes,
            },
        )
    };
    let first_put = put_into_shared_stripe(1, "a", 0, 10, Precondition::None);
    assert_eq!(replica.apply_envelope(&first_put), Ok(IndexSuccess::Done));
    let rejected_put = put_into_shared_stripe(2, "b", 3904, 20, Precondition::Present);
    assert_eq!(
        replica.apply_envelope(&rejected_put),
        Err(IndexRejection::NoSuchKey)
    );
    assert_eq!(
        replica.apply_envelope(&put_into_shared_stripe(
            3,
            "c",
            7808,
            30,
            Precondition::None
        )),
        Ok(IndexSuccess::Done)
    );
    assert_eq!(
        replica.apply_envelope(&first_put),
        Ok(IndexSuccess::Done),
        "a duplicate should get the original reply"
    );
    assert_eq!(replica.live_bytes_per_stripe(), [(stripe_row.id, 40)]);
    for (sequence, key_name) in [(4, "a"), (5, "c")] {
        replica
            .run_command(id(1, sequence), delete_command(key_name))
            .unwrap();
    }
    replica.drain_release_queue();
    assert_eq!(replica.live_bytes_per_stripe(), []);
    // Another object can still be committed to the stripe after all earlier objects in it have been
    // deleted and their data freed.
    assert_eq!(
        replica.apply_envelope(&put_into_shared_stripe(
            6,
            "d",
            11_712,
            50,
            Precondition::None
        )),
        Ok(IndexSuccess::Done)
    );
    assert_eq!(replica.live_bytes_per_stripe(), [(stripe_row.id, 50)]);
    assert_eq!(replica.object_version_and_size("d"), Some((id(1, 6), 50)));
    let mut conflicting_put = put_into_shared_stripe(7, "e", 0, 1, Precondition::None);
    if let IndexCommand::PutObject { stripes, .. } = &mut conflicting_put.command {
        stripes[0].digests[3].0[0] ^= 1;
    }
    assert!(
        matches!(
            replica.apply_envelope(&conflicting_put),
            Err(IndexRejection::Malformed(_))
        ),
        "a stripe whose digests differ from those in its stored row should be rejected"
    );
}
