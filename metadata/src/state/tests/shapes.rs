//! Tests of shortened stripes, which have fewer than 10 data shards. The tests cover:
//!
//! - the validation of shortened stripes;
//! - the stripe counts by shape, and the scan that adds existing stripes to them (the backfill);
//! - restriping, which rewrites an object into new stripes;
//! - the cluster feature level that enables shortened stripes.

use super::cluster::GroupZero;
use super::*;
use crate::state::cluster_map;
use tenfour_metadata_client::api::cluster::{ClusterCommand, ClusterRejection};
use tenfour_metadata_client::api::index::{IndexRejection, RestripedCopy, SlotMove};
use tenfour_types::{DiskId, Level, Shape, ShardIndex};

fn shorten_stripe(row: &mut StripeRow, data_shard_count: usize) {
    row.digests[data_shard_count..10].fill(StripeRow::OMITTED_DIGEST);
}

/// Stores a one-stripe object, after applying `change_row` to its stripe row.
fn put_with_row_change(
    replica: &mut Replica,
    command_sequence: u64,
    size: u64,
    change_row: impl Fn(&mut StripeRow),
) -> IndexReply {
    let key_name = command_sequence.to_string();
    let mut command = put_command(
        id(1, command_sequence),
        &key_name,
        size,
        etag(1),
        Precondition::None,
    );
    if let IndexCommand::PutObject { stripes, .. } = &mut command {
        stripes.iter_mut().for_each(change_row);
    }
    replica.run_command(id(1, command_sequence), command)
}

/// Returns how many stripes have 8 data shards and how many have 10, or `None` if too many stripes
/// are still uncounted.
fn shape_counts(replica: &Replica) -> Option<[u64; 2]> {
    let IndexResponse::Shapes(counts) = replica.query(&IndexQuery::Shapes) else {
        panic!("unexpected response type")
    };
    counts.map(|counts| {
        [8, 10].map(|data_shard_count| counts.get(Shape::new(data_shard_count).unwrap()))
    })
}

#[test]
fn stripe_row_with_invalid_shard_layout_is_rejected() {
    let mut replica = Replica::new();
    let replies = [
        put_with_row_change(&mut replica, 1, MIB + 1, |row| shorten_stripe(row, 1)),
        put_with_row_change(&mut replica, 2, 9, |row| shorten_stripe(row, 0)),
        put_with_row_change(&mut replica, 3, 9, |row| {
            row.digests[4] = StripeRow::OMITTED_DIGEST;
        }),
        put_with_row_change(&mut replica, 4, 9, |row| {
            row.digests[13] = StripeRow::OMITTED_DIGEST;
        }),
    ];
    assert!(
        replies
            .iter()
            .all(|reply| matches!(reply, Err(IndexRejection::Malformed(_))))
    );
    put_with_row_change(&mut replica, 5, MIB, |row| shorten_stripe(row, 1)).unwrap();
}

#[test]
fn commit_from_old_map_gets_no_override_for_an_omitted_shard() {
    let mut replica = Replica::new();
    let epoch = Epoch(2);
    let moves = [0, 9].map(|shard_index| SlotMove {
        placement_group: PlacementGroupId(0),
        shard_index: ShardIndex::new(shard_index).unwrap(),
        source_disk: DiskId(1),
        destination_disk: DiskId(2),
    });
    replica.apply_fence(Fence::Moves {
        epoch,
        moves: moves.into(),
    });
    replica.apply_fence(Fence::Epoch(epoch));
    put_with_row_change(&mut replica, 1, 9, |row| shorten_stripe(row, 8)).unwrap();
    let IndexResponse::Stripes(rows) = replica.query(&IndexQuery::Stripes {
        after: None,
        limit: 9,
    }) else {
        panic!("unexpected response type")
    };
    let overridden_shard_indexes: Vec<usize> = rows[0]
        .overrides
        .iter()
        .map(|shard_override| shard_override.index.get())
        .collect();
    assert_eq!(overridden_shard_indexes, [0]);
}

#[test]
fn shape_counts_stay_exact_while_rows_change_during_backfill() {
    let mut replica = Replica::new();
    for sequence in 10..610 {
        put_with_row_change(&mut replica, sequence, 9, |_| {}).unwrap();
    }
    assert_eq!(shape_counts(&replica), None);
    for step in 0..5 {
        replica
            .run_command(id(0, 0), IndexCommand::CountShapes { limit: 200 })
            .unwrap();
        for (inserted_sequence, deleted_sequence) in
            [(1 + step, 10 + step), (700 + step, 600 + step)]
        {
            put_with_row_change(&mut replica, inserted_sequence, 9, |row| {
                shorten_stripe(row, 8);
            })
            .unwrap();
            replica
                .run_command(
                    id(2, deleted_sequence),
                    delete_command(&deleted_sequence.to_string()),
                )
                .unwrap();
        }
        replica.drain_release_queue();
        assert_eq!(shape_counts(&replica), Some([2 + 2 * step, 598 - 2 * step]));
    }
}

#[test]
fn restriping_replaces_one_part_unless_the_object_has_changed() {
    let mut replica = Replica::new();
    let upload_id = UploadId(id(1, 1));
    replica
        .run_command(id(1, 1), create_upload_command("parts"))
        .unwrap();
    let parts = [(2, id(1, 2), 6 * MIB), (5, id(1, 3), 9)];
    for (part_number, command_id, size) in parts {
        replica
            .run_command(
                command_id,
                put_part_command(command_id, "parts", upload_id, part_number, size),
            )
            .unwrap();
    }
    replica
        .run_command(
            id(1, 4),
            complete_upload_command(id(1, 4), "parts", upload_id, &parts),
        )
        .unwrap();
    let object_before_restripe = replica.object_version_and_size("parts");
    let mut restripe = |sequence, source_manifest_version, part_number, size| {
        let (mut stripes, extents) = stripes_with_extents(id(1, sequence), size);
        stripes.iter_mut().for_each(|row| shorten_stripe(row, 8));
        let restriped_copy = RestripedCopy {
            source_manifest_version,
            part_number,
            extents,
            stripes,
        };
        let key = key("parts");
        let version = VersionRef::Null;
        replica.run_command(
            id(1, sequence),
            IndexCommand::Restripe {
                bucket: BUCKET,
                key,
                version,
                copy: restriped_copy,
            },
        )
    };
    assert_eq!(
        restripe(5, id(1, 3), Some(5), 9),
        Err(IndexRejection::PreconditionFailed)
    );
    for (sequence, part_number, size) in [(6, None, 9), (7, Some(1), 9), (8, Some(5), 10)] {
        let reply = restripe(sequence, id(1, 4), part_number, size);
        assert!(
            matches!(reply, Err(IndexRejection::Malformed(_))),
            "{reply:?}"
        );
    }
    restripe(9, id(1, 4), Some(5), 9).unwrap();
    assert_eq!(
        shape_counts(&replica),
        Some([1, 2]),
        "the old stripe should be kept for reads in progress"
    );
    replica.drain_release_queue();
    assert_eq!(
        (
            shape_counts(&replica),
            replica.object_version_and_size("parts")
        ),
        (Some([1, 1]), object_before_restripe)
    );
}

#[test]
fn cluster_map_allows_shortened_stripes_only_from_feature_level_4() {
    let mut group_0 = GroupZero::at_feature_level(Level(3));
    for node_id in 1..=3 {
        group_0.register_node(node_id, &[node_id]).unwrap();
    }
    group_0
        .run(ClusterCommand::BuildPlacementGroups { count: Some(8) })
        .unwrap();
    let set_node_losses_command =
        |node_losses| ClusterCommand::SetToleratedNodeLosses { node_losses };
    let data_shard_range = |group_0: &GroupZero| {
        let shapes = cluster_map(&group_0.table).unwrap().allowed_shapes();
        shapes.start().data_shard_count()..=shapes.end().data_shard_count()
    };
    assert_eq!(
        group_0.run(set_node_losses_command(1)),
        Err(ClusterRejection::InvalidNodeTolerance)
    );
    assert_eq!(data_shard_range(&group_0), 10..=10);
    group_0
        .run(ClusterCommand::RaiseLevel { level: Level(4) })
        .unwrap();
    assert_eq!(data_shard_range(&group_0), 1..=8);
    for invalid_node_losses in [0, 3] {
        assert_eq!(
            group_0.run(set_node_losses_command(invalid_node_losses)),
            Err(ClusterRejection::InvalidNodeTolerance)
        );
    }
    group_0.run(set_node_losses_command(2)).unwrap();
    assert_eq!(data_shard_range(&group_0), 1..=2);
}
