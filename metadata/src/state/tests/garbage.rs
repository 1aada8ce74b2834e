//! Tests of garbage collection. Storage nodes ask the metadata service for the state of each
//! stripe, and delete the shards of stripes that are reported as garbage.
//!
//! Also tests the `StateMark`, a random id by which nodes detect that the metadata was restored or
//! recreated.

use super::cluster::GroupZero;
use super::*;
use crate::state::cluster_overview;
use tenfour_metadata_client::api::cluster::{ClusterCommand, ClusterSuccess, StateMark};
use tenfour_metadata_client::api::index::{PendingRelease, StripeState};
use tenfour_types::{DiskId, PlacementOverride, ShardIndex};

fn stripe_id(lease_id: u64, counter: u64) -> StripeId {
    StripeId {
        meta_group: GROUP,
        lease: LeaseId(lease_id),
        counter,
    }
}

fn query_stripe_states(replica: &Replica, stripe_ids: &[StripeId]) -> Vec<StripeState> {
    match replica.query(&IndexQuery::StripeStates {
        stripes: stripe_ids.to_vec(),
    }) {
        IndexResponse::StripeStates(states) => states,
        other => panic!("{other:?}"),
    }
}

#[test]
fn stripe_is_garbage_only_when_no_commit_can_reference_it() {
    let mut replica = Replica::new();
    let mut put = put_command(id(1, 3), "k", 5, etag(1), Precondition::None);
    let shard_override = PlacementOverride {
        index: ShardIndex::new(4).unwrap(),
        disk: DiskId(77),
    };
    if let IndexCommand::PutObject { stripes, .. } = &mut put {
        stripes[0].overrides = vec![shard_override];
    }
    let referenced_state = StripeState::Referenced {
        placement_group: PlacementGroupId(0),
        overrides: vec![shard_override],
    };
    assert_eq!(
        query_stripe_states(&replica, &[stripe_id(1, 3000), stripe_id(1, 1)]),
        [StripeState::Undecided, StripeState::Undecided]
    );
    replica.run_command(id(1, 3), put).unwrap();
    assert_eq!(
        query_stripe_states(&replica, &[stripe_id(1, 3000), stripe_id(1, 1)]),
        [referenced_state.clone(), StripeState::Undecided]
    );

    // The gateway that holds lease 1 (its session) publishes a watermark. The watermark promises
    // that the gateway will commit no more stripes with a counter below 4000. Any such stripe that
    // is not yet committed is then garbage.
    replica.publish_watermark(1, 4, 0).unwrap();
    let stripe_ids = [
        stripe_id(1, 3000),
        stripe_id(1, 2999),
        stripe_id(1, 3999),
        stripe_id(1, 4000),
        stripe_id(2, 1),
    ];
    let undecided_state = StripeState::Undecided;
    let garbage_state = StripeState::Garbage;
    assert_eq!(
        query_stripe_states(&replica, &stripe_ids),
        [
            referenced_state.clone(),
            garbage_state.clone(),
            garbage_state.clone(),
            undecided_state.clone(),
            undecided_state
        ]
    );
    let late_put = put_command(id(1, 5), "l", 5, etag(1), Precondition::None);
    let IndexCommand::PutObject {
        bucket,
        key,
        precondition,
        mut manifest,
        mut stripes,
    } = late_put
    else {
        panic!()
    };
    stripes[0].id = stripe_id(1, 3999);
    manifest.body = Body::Extents(vec![Extent {
        stripe: stripe_id(1, 3999),
        offset: 0,
        bytes: 5,
    }]);
    let late_put = IndexCommand::PutObject {
        bucket,
        key,
        precondition,
        manifest,
        stripes,
    };
    assert!(
        replica.run_command(id(1, 5), late_put).is_err(),
        "a stripe reported as garbage must never be committed"
    );

    // A deleted object's stripe row stays for as long as the object may have readers.
    replica.run_command(id(1, 6), delete_command("k")).unwrap();
    assert_eq!(
        query_stripe_states(&replica, &[stripe_id(1, 3000)]),
        [referenced_state]
    );
    replica.drain_release_queue();
    assert_eq!(
        query_stripe_states(&replica, &[stripe_id(1, 3000)]),
        [garbage_state]
    );
}

#[test]
fn uncommitted_stripes_of_ended_lease_are_garbage_but_unknown_stripes_are_not() {
    let mut replica = Replica::new();
    replica
        .run_command(
            id(1, 3),
            put_command(id(1, 3), "k", 5, etag(1), Precondition::None),
        )
        .unwrap();
    replica.apply_fence(Fence::LeaseEnded(LeaseId(1)));
    let referenced_state = StripeState::Referenced {
        placement_group: PlacementGroupId(0),
        overrides: Vec::new(),
    };
    let stripe_ids = [
        stripe_id(1, 3000),
        stripe_id(1, u64::MAX),
        stripe_id(2, 1),
        stripe_id(3, 1),
    ];
    assert_eq!(
        query_stripe_states(&replica, &stripe_ids),
        [
            referenced_state,
            StripeState::Garbage,
            StripeState::Undecided,
            StripeState::Unknown
        ]
    );
    let other_group_stripe = StripeId {
        meta_group: MetaGroupId(2),
        ..stripe_id(1, 1)
    };
    assert_eq!(
        query_stripe_states(&replica, &[other_group_stripe]),
        [StripeState::Unknown],
        "a stripe of another metadata group should be reported as unknown"
    );
    // The stripes of an ended lease are still garbage after the lease's row has been pruned.
    for lease_id in 3..200 {
        replica.apply_fence(Fence::LeaseGranted(LeaseId(lease_id)));
        replica.apply_fence(Fence::LeaseEnded(LeaseId(lease_id)));
    }
    replica.drain_release_queue();
    assert_eq!(
        query_stripe_states(
            &replica,
            &[stripe_id(3, 1), stripe_id(1, 1), stripe_id(2, 1)]
        ),
        [
            StripeState::Garbage,
            StripeState::Garbage,
            StripeState::Undecided
        ]
    );
    assert_eq!(
        query_stripe_states(&replica, &[stripe_id(200, 1)]),
        [StripeState::Unknown]
    );
}

#[test]
fn state_mark_is_replaced_only_by_compare_and_swap() {
    let mut group_0 = GroupZero::new();
    let load_state_mark =
        |group_0: &GroupZero| cluster_overview(&group_0.table).unwrap().state_mark;
    assert_eq!(load_state_mark(&group_0), None);
    let [first_mark, second_mark, first_mark_adopting_shards] = [(1, false), (2, false), (1, true)]
        .map(|(mark_id, adopts_all_shards)| StateMark {
            id: mark_id,
            adopts_all_shards,
        });
    let mut set_mark = |expected_mark_id, state_mark| {
        group_0.run(ClusterCommand::SetStateMark {
            expected_mark_id,
            state_mark,
        })
    };
    assert_eq!(
        set_mark(None, first_mark),
        Ok(ClusterSuccess::StateMark(first_mark))
    );
    assert_eq!(
        set_mark(None, second_mark),
        Ok(ClusterSuccess::StateMark(first_mark)),
        "a second attempt to set the initial mark should return the first mark"
    );
    assert_eq!(
        set_mark(Some(9), second_mark),
        Ok(ClusterSuccess::StateMark(first_mark))
    );
    assert_eq!(
        set_mark(Some(1), first_mark_adopting_shards),
        Ok(ClusterSuccess::StateMark(first_mark_adopting_shards))
    );
    assert_eq!(
        set_mark(Some(1), second_mark),
        Ok(ClusterSuccess::StateMark(second_mark))
    );
    assert_eq!(load_state_mark(&group_0), Some(second_mark));
}

#[test]
fn deleted_data_is_freed_only_after_all_read_watermarks_pass_the_delete() {
    let mut replica = Replica::new();
    let query_pending_release = |replica: &Replica| match replica.query(&IndexQuery::PendingRelease)
    {
        IndexResponse::PendingRelease(pending_release) => pending_release,
        other => panic!("{other:?}"),
    };
    replica
        .run_command(
            id(1, 1),
            put_command(id(1, 1), "k", 9000 * MIB, etag(1), Precondition::None),
        )
        .unwrap();
    assert_eq!(query_pending_release(&replica), None);
    replica.run_command(id(1, 2), delete_command("k")).unwrap();
    let delete_log_index = replica.applied_index;
    let blocked_release = Some(PendingRelease {
        replaced_at_index: delete_log_index,
        is_releasable: false,
    });
    assert_eq!(query_pending_release(&replica), blocked_release);
    replica.publish_watermark(1, 0, delete_log_index).unwrap();
    assert_eq!(
        query_pending_release(&replica),
        blocked_release,
        "the data should not be freed yet, because the other lease's gateway may still be reading the object"
    );
    replica.publish_watermark(2, 0, delete_log_index).unwrap();
    let mut batch_count = 0;
    while let Some(release) = query_pending_release(&replica) {
        assert_eq!(
            release,
            PendingRelease {
                replaced_at_index: delete_log_index,
                is_releasable: true
            }
        );
        replica.publish_watermark(2, 0, delete_log_index).unwrap();
        batch_count += 1;
    }
    assert!(
        (2..9).contains(&batch_count),
        "900 stripes should be freed in 2 to 8 batches, but it took {batch_count}"
    );
    assert_eq!(replica.live_bytes_per_stripe(), []);
}
