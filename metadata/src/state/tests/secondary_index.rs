//! Tests that the stripe table's secondary index agrees with the table itself. The index finds
//! stripes by placement group, or by their overrides. The *backfill* is the scan that adds existing
//! rows to the index.

use super::*;
use crate::state::is_stripe_index_consistent;
use std::cell::Cell;
use std::collections::BTreeSet;
use tenfour_metadata_client::api::index::{DisplacedShard, StripePage, StripeSelector};
use tenfour_types::{DiskId, PlacementOverride, ShardIndex};

const PLACEMENT_GROUP_COUNT: u64 = 16;

fn shard_index(index: usize) -> ShardIndex {
    ShardIndex::new(index).unwrap()
}

/// Stores a one-stripe object, in the placement group that `command_sequence` selects. Every fifth
/// object has an override.
fn put_one_stripe_object(replica: &mut Replica, command_sequence: u64) {
    let key_name = format!("k{command_sequence}");
    let mut command = put_command(
        id(1, command_sequence),
        &key_name,
        5,
        etag(1),
        Precondition::None,
    );
    if let IndexCommand::PutObject { stripes, .. } = &mut command {
        stripes[0].group = PlacementGroupId((command_sequence % PLACEMENT_GROUP_COUNT) as u32);
        if command_sequence.is_multiple_of(5) {
            let index = command_sequence as usize % 14;
            stripes[0].overrides = vec![PlacementOverride {
                index: shard_index(index),
                disk: DiskId(index as u32 % 3),
            }];
        }
    }
    replica
        .run_command(id(1, command_sequence), command)
        .unwrap();
}

fn backfill_stripe_index(replica: &mut Replica, limit: u32) {
    replica
        .run_command(id(0, 0), IndexCommand::BuildStripeIndex { limit })
        .unwrap();
    assert!(is_stripe_index_consistent(&replica.table).unwrap());
}

fn stripe_rows(replica: &Replica) -> Vec<StripeRow> {
    match replica.query(&IndexQuery::Stripes {
        after: None,
        limit: u32::MAX,
    }) {
        IndexResponse::Stripes(rows) => rows,
        other => panic!("{other:?}"),
    }
}

/// Returns the stripe ids from all pages of a `StripesMatching` query, or `None` until the
/// secondary index has been backfilled.
fn matching_stripe_ids(
    table: &dyn Table,
    selectors: &[StripeSelector],
    limit: u32,
) -> Option<Vec<StripeId>> {
    let mut stripe_ids = Vec::new();
    let mut cursor = None;
    loop {
        let query = IndexQuery::StripesMatching {
            selectors: selectors.to_vec(),
            after: cursor,
            limit,
        };
        let IndexResponse::StripesMatching(page) =
            query_object_group(table, 1, &query).unwrap().response
        else {
            panic!()
        };
        let page: StripePage<StripeRow> = page?;
        stripe_ids.extend(page.items.iter().map(|row| row.id));
        cursor = page.up_to;
        if cursor.is_none() {
            return Some(stripe_ids);
        }
    }
}

#[test]
fn stripe_index_is_backfilled_during_concurrent_changes() {
    let mut replica = Replica::new();
    (1..=40).for_each(|sequence| put_one_stripe_object(&mut replica, sequence));
    let selectors = [
        StripeSelector::PlacementGroup(PlacementGroupId(3)),
        StripeSelector::OverridesToDisk(DiskId(1)),
        StripeSelector::OverridesOfSlot(PlacementGroupId(10), shard_index(10)),
    ];
    assert_eq!(matching_stripe_ids(&replica.table, &selectors, 9), None);
    for sequence in 41..=80 {
        backfill_stripe_index(&mut replica, 2);
        put_one_stripe_object(&mut replica, sequence);
        // Delete objects on both sides of the backfill's current position.
        for key_number in [sequence - 40, 100 - sequence] {
            replica
                .run_command(
                    id(2, 2 * sequence + u64::from(key_number > 40)),
                    delete_command(&format!("k{key_number}")),
                )
                .unwrap();
        }
        let row_with_override = stripe_rows(&replica)
            .into_iter()
            .find(|row| !row.overrides.is_empty());
        let displaced_shard =
            row_with_override
                .filter(|_| sequence % 4 == 0)
                .map(|row| DisplacedShard {
                    stripe: row.id,
                    shard_index: row.overrides[0].index,
                    disk: row.overrides[0].disk,
                });
        let clear_overrides = IndexCommand::ClearOverrides {
            epoch: Epoch(0),
            shards: displaced_shard.into_iter().collect(),
        };
        replica.run_command(id(0, 0), clear_overrides).unwrap();
        replica
            .publish_watermark(2, 0, replica.applied_index)
            .unwrap();
        replica
            .publish_watermark(1, 0, replica.applied_index)
            .unwrap();
    }
    backfill_stripe_index(&mut replica, 99);
    replica.drain_release_queue();
    let rows = stripe_rows(&replica);
    assert!(rows.len() > 9 && rows.iter().any(|row| !row.overrides.is_empty()));
    let matches_selector = |row: &StripeRow, selector: &StripeSelector| match *selector {
        StripeSelector::PlacementGroup(placement_group_id) => row.group == placement_group_id,
        StripeSelector::OverridesOfSlot(placement_group_id, index) => {
            row.group == placement_group_id && row.override_for(index).is_some()
        }
        StripeSelector::OverridesToDisk(disk) => row
            .overrides
            .iter()
            .any(|shard_override| shard_override.disk == disk),
    };
    let placement_group_ids = (0..PLACEMENT_GROUP_COUNT as u32).map(PlacementGroupId);
    let slot_selectors = placement_group_ids.clone().flat_map(|placement_group_id| {
        (0..14).map(move |index| {
            StripeSelector::OverridesOfSlot(placement_group_id, shard_index(index))
        })
    });
    let all_selectors: Vec<StripeSelector> = placement_group_ids
        .map(StripeSelector::PlacementGroup)
        .chain(slot_selectors)
        .chain((0..3).map(DiskId).map(StripeSelector::OverridesToDisk))
        .collect();
    for selectors in all_selectors
        .chunks(7)
        .chain(all_selectors.chunks(100))
        .chain([all_selectors.as_slice(), &[]])
    {
        let expected_ids: Vec<StripeId> = rows
            .iter()
            .filter(|row| {
                selectors
                    .iter()
                    .any(|selector| matches_selector(row, selector))
            })
            .map(|row| row.id)
            .collect();
        for limit in [1, 3, 1000] {
            assert_eq!(
                matching_stripe_ids(&replica.table, selectors, limit).as_ref(),
                Some(&expected_ids),
                "{selectors:?}"
            );
        }
    }
}

#[test]
fn stripe_id_query_returns_ids_in_range_for_given_placement_groups() {
    let mut replica = Replica::new();
    backfill_stripe_index(&mut replica, 9);
    (1..=200).for_each(|sequence| put_one_stripe_object(&mut replica, sequence));
    let rows = stripe_rows(&replica);
    let placement_group_ids = vec![
        PlacementGroupId(1),
        PlacementGroupId(4),
        PlacementGroupId(99),
    ];
    let start_after_id = rows[20].id;
    let last_id = rows[170].id;
    let mut stripe_ids = Vec::new();
    let mut cursor = Some(start_after_id);
    while cursor.is_some() {
        let query = IndexQuery::StripeIds {
            placement_groups: placement_group_ids.clone(),
            after: cursor,
            up_to: Some(last_id),
            limit: 4,
        };
        let IndexResponse::StripeIds(Some(page)) = replica.query(&query) else {
            panic!()
        };
        stripe_ids.extend(page.items);
        cursor = page.up_to;
    }
    let expected_rows = rows[21..=170]
        .iter()
        .filter(|row| placement_group_ids.contains(&row.group));
    assert_eq!(
        stripe_ids,
        expected_rows
            .map(|row| (row.id, row.group))
            .collect::<Vec<_>>()
    );
}

/// Wraps a table, and counts the seeks and the rows read.
struct CountingTable<'a> {
    table: &'a MemoryTable,
    row_count: Cell<u64>,
    seek_count: Cell<u64>,
}

impl Table for CountingTable<'_> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, crate::table::TableError> {
        self.row_count.update(|row_count| row_count + 1);
        self.table.get(space, key)
    }
    fn scan(
        &self,
        space: Space,
        start: &[u8],
        visit: &mut crate::table::RowVisitor<'_>,
    ) -> Result<(), crate::table::TableError> {
        self.seek_count.update(|seek_count| seek_count + 1);
        self.table.scan(space, start, &mut |key, value| {
            self.row_count.update(|row_count| row_count + 1);
            visit(key, value)
        })
    }
}

#[test]
fn selector_query_reads_only_matching_rows() {
    let mut replica = Replica::new();
    backfill_stripe_index(&mut replica, 9);
    (1..=8000).for_each(|sequence| put_one_stripe_object(&mut replica, sequence));
    let measure_query = |selectors: &[StripeSelector]| {
        let row_count = Cell::default();
        let seek_count = Cell::default();
        let counting_table = CountingTable {
            table: &replica.table,
            row_count,
            seek_count,
        };
        let stripe_count = matching_stripe_ids(&counting_table, selectors, 512)
            .unwrap()
            .len() as u64;
        (
            stripe_count,
            counting_table.row_count.get(),
            counting_table.seek_count.get(),
        )
    };
    let (stripe_count, row_count, seek_count) =
        measure_query(&[StripeSelector::PlacementGroup(PlacementGroupId(3))]);
    assert_eq!(stripe_count, 500);
    assert!(
        row_count < 3 * stripe_count && seek_count < 5,
        "{row_count} rows and {seek_count} seeks for {stripe_count} stripes"
    );

    // A node repeats this query to find shards that are assigned to it but stored on other disks.
    // Here there are none.
    let slot_selectors: BTreeSet<StripeSelector> = (100..700)
        .map(|placement_group_id| {
            StripeSelector::OverridesOfSlot(
                PlacementGroupId(placement_group_id),
                shard_index(placement_group_id as usize % 14),
            )
        })
        .collect();
    let (stripe_count, row_count, seek_count) =
        measure_query(&slot_selectors.into_iter().collect::<Vec<_>>());
    assert!(
        (stripe_count, seek_count) == (0, 1) && row_count < 10,
        "{row_count} rows and {seek_count} seeks for an empty result"
    );
}
