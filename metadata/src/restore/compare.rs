//! Compares the restored stripe table with the shards on the data disks. Both are read in stripe id
//! order and merged, so only the ids of unreadable stripes are kept in memory.
//!
//! If a shard is not where the restored metadata expects it, the row's overrides are corrected.
//!
//! Stripes that are on the disks but have no row are counted and reported, but never modified.

use super::later::Relocations;
use super::{RestoreError, backup_error};
use crate::raft::GroupTables;
use crate::state::{
    LostData, find_lost_data, may_hold_stripes_of, replace_overrides, was_garbage_before_backup,
};
use crate::table::{Overlay, ScanControl, Space, TableError};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::Peekable;
use std::sync::Arc;
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::backup::StoredShard;
use tenfour_placement::ClusterMap;
use tenfour_types::limits::{DATA_SHARDS, SHARD_BYTES_MAX};
use tenfour_types::{
    BucketName, DiskId, MetaGroupId, PlacementOverride, StripeId, StripeRow, Wire,
};

/// Number of stripe rows that are read and corrected at a time.
const ROWS_PER_PAGE: usize = 1024;

/// The result of comparing the disks with the restored stripe table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ComparisonTotals {
    /// Number of stripes in the table.
    pub stripe_count: u64,
    /// Number of stripes that are needed, but cannot be read from these disks.
    pub unreadable_stripe_count: u64,
    /// Number of versions and uploads with data in those stripes.
    pub lost_count: u64,
    pub relocations: Relocations,
    /// Number of shards found at a location other than the one recorded in the table.
    pub moved_shard_count: u64,
    /// Number of stripes that are on the disks but not in the table, because they were written
    /// during or after the backup.
    pub newer_stripe_count: u64,
    /// Upper bound on the readable data in the stripes counted by `newer_stripe_count`, in bytes.
    pub newer_stripe_bytes: u64,
    /// The restored buckets and users.
    pub config: Arc<Config>,
}

/// A difference between the restored metadata and the shards on the disks.
pub enum Mismatch<'a> {
    Lost(&'a BucketName, &'a LostData),
    /// The stripe has data of something lost: too few of its shards were found.
    Unreadable(StripeId),
    /// The stripe is on the disks, but not in the table.
    NewerThanBackup(StripeId),
}

/// Starts a listing of the shards of all disks, in stripe order.
pub type ListShards<'a> = dyn Fn() -> Box<dyn Iterator<Item = StoredShard> + 'a> + 'a;

type ShardsOnDisks<'a> = Peekable<Box<dyn Iterator<Item = StoredShard> + 'a>>;

/// Iterates over a metadata group's stripe rows, page by page.
struct RowCursor<'a> {
    group: MetaGroupId,
    tables: &'a GroupTables,
    buffered_rows: VecDeque<StripeRow>,
    last_read_stripe_id: Option<StripeId>,
    is_exhausted: bool,
    /// Rows of the current page whose shard locations are wrong, each with its corrected overrides.
    pending_corrections: Vec<(StripeRow, Vec<PlacementOverride>)>,
}

impl RowCursor<'_> {
    /// Returns the next row's stripe id. Writes pending corrections before it reads a new page.
    fn peek_next_stripe_id(&mut self) -> Result<Option<StripeId>, TableError> {
        if self.buffered_rows.is_empty() && !self.is_exhausted {
            self.write_corrections()?;
            self.buffered_rows = self
                .tables
                .read(|table| read_stripe_row_page(table, self.last_read_stripe_id))?
                .into();
            self.last_read_stripe_id = self.buffered_rows.back().map(|last_row| last_row.id);
            self.is_exhausted = self.buffered_rows.is_empty();
        }
        Ok(self.buffered_rows.front().map(|row| row.id))
    }

    fn write_corrections(&mut self) -> Result<(), TableError> {
        let corrections = std::mem::take(&mut self.pending_corrections);
        let changes = self.tables.read(|table| {
            let mut overlay = Overlay::new(table);
            for (row, overrides) in corrections {
                replace_overrides(&mut overlay, &row, overrides)?;
            }
            Ok(overlay.into_changes())
        })?;
        self.tables.commit(changes)
    }
}

/// Compares the disks with the stripe tables, and corrects the rows' overrides. `tables_by_group`
/// starts at metadata group 1, since group 0 has no stripes. Returns the unreadable stripes, sorted.
///
/// The rows of all groups are merged in one pass, because after a group split a stripe can have
/// rows in several groups.
pub(super) fn reconcile_with_disks(
    tables_by_group: &[GroupTables],
    map: &ClusterMap,
    list_shards: &ListShards<'_>,
    on_mismatch: &mut dyn FnMut(Mismatch<'_>),
    totals: &mut ComparisonTotals,
) -> Result<Vec<StripeId>, RestoreError> {
    let shards_on_disks = &mut list_shards().peekable();
    let mut unreadable_stripes = Vec::new();
    let new_cursor = |(group, tables)| RowCursor {
        group,
        tables,
        buffered_rows: VecDeque::new(),
        last_read_stripe_id: None,
        is_exhausted: false,
        pending_corrections: Vec::new(),
    };
    let mut cursors: Vec<RowCursor<'_>> = (1..)
        .map(MetaGroupId)
        .zip(tables_by_group)
        .map(new_cursor)
        .collect();
    loop {
        let mut lowest_stripe_id: Option<StripeId> = None;
        for cursor in &mut cursors {
            let stripe_id = cursor
                .peek_next_stripe_id()
                .map_err(|error| backup_error(cursor.group.0, error))?;
            lowest_stripe_id = lowest_stripe_id.into_iter().chain(stripe_id).min();
        }
        report_newer_stripes(
            tables_by_group,
            lowest_stripe_id,
            shards_on_disks,
            on_mismatch,
            totals,
        )?;
        let Some(stripe_id) = lowest_stripe_id else {
            return Ok(unreadable_stripes);
        };
        let mut shards = Vec::new();
        while let Some(shard) = shards_on_disks.next_if(|shard| shard.stripe == stripe_id) {
            shards.push(shard);
        }
        let mut is_stripe_counted = false;
        for cursor in &mut cursors {
            let Some(row) = cursor.buffered_rows.pop_front_if(|row| row.id == stripe_id) else {
                continue;
            };
            let mut discarded_totals = ComparisonTotals::default();
            let stripe_totals = if is_stripe_counted {
                &mut discarded_totals
            } else {
                &mut *totals
            };
            let (overrides, readable_shard_count) =
                compute_corrected_overrides(map, &row, &shards, stripe_totals);
            stripe_totals.stripe_count += 1;
            if readable_shard_count < row.shape().data_shard_count() && !is_stripe_counted {
                unreadable_stripes.push(stripe_id);
            }
            is_stripe_counted = true;
            if overrides != row.overrides {
                cursor.pending_corrections.push((row, overrides));
            }
        }
    }
}

/// Reports the versions and uploads with data in `unreadable_stripes`, and then their stripes. The
/// other stripes held only garbage.
pub(super) fn report_losses(
    tables_by_group: &[GroupTables],
    unreadable_stripes: &[StripeId],
    on_mismatch: &mut dyn FnMut(Mismatch<'_>),
    totals: &mut ComparisonTotals,
) -> Result<(), RestoreError> {
    let buckets = totals.config.buckets.values();
    let bucket_names: BTreeMap<_, _> = buckets.map(|bucket| (bucket.id, &bucket.name)).collect();
    let mut needed_stripes = BTreeSet::new();
    let mut report = |data: LostData, stripes: Vec<StripeId>| {
        // An upload may outlive its bucket.
        if let Some(bucket_name) = bucket_names.get(&data.bucket) {
            totals.lost_count += 1;
            needed_stripes.extend(stripes);
            on_mismatch(Mismatch::Lost(bucket_name, &data));
        }
    };
    for (group_id, tables) in (1..).zip(tables_by_group) {
        tables
            .read(|table| find_lost_data(table, unreadable_stripes, &mut report))
            .map_err(|error| backup_error(group_id, error))?;
    }
    totals.unreadable_stripe_count = needed_stripes.len() as u64;
    for stripe_id in needed_stripes {
        on_mismatch(Mismatch::Unreadable(stripe_id));
    }
    Ok(())
}

/// Returns the row's corrected overrides and its number of readable shards. A shard that was not
/// found keeps its override, since its disk may only be temporarily absent.
fn compute_corrected_overrides(
    map: &ClusterMap,
    row: &StripeRow,
    shards: &[StoredShard],
    totals: &mut ComparisonTotals,
) -> (Vec<PlacementOverride>, usize) {
    let mut overrides = Vec::new();
    let mut readable_shard_count = 0;
    for shard_index in row.shards() {
        let holds_shard = |disk: DiskId| {
            let digest = row.digests.get(shard_index.get());
            shards.iter().any(|shard| {
                (shard.shard_index, shard.disk) == (shard_index, disk)
                    && Some(&shard.digest) == digest
            })
        };
        let found_disk = shards
            .iter()
            .map(|shard| shard.disk)
            .find(|disk| holds_shard(*disk));
        readable_shard_count += usize::from(found_disk.is_some());
        let current_override_disk = row.override_for(shard_index);
        let new_override_disk = match found_disk {
            None => current_override_disk,
            Some(_) if map.shard_locations(row, shard_index).any(holds_shard) => {
                current_override_disk
            }
            Some(found_disk) => {
                totals.moved_shard_count += 1;
                let home_disk_with_shard = map
                    .home_disk_of(row, shard_index)
                    .filter(|home_disk| holds_shard(*home_disk));
                if home_disk_with_shard.is_some() {
                    None
                } else {
                    Some(found_disk)
                }
            }
        };
        overrides.extend(new_override_disk.map(|disk| PlacementOverride {
            index: shard_index,
            disk,
        }));
    }
    (overrides, readable_shard_count)
}

/// Reports the stripes that are on the disks but have no row, except those that the tables show to
/// be garbage. Stops before `end_stripe_id`. If that is `None`, consumes all of `shards_on_disks`.
fn report_newer_stripes(
    tables_by_group: &[GroupTables],
    end_stripe_id: Option<StripeId>,
    shards_on_disks: &mut ShardsOnDisks<'_>,
    on_mismatch: &mut dyn FnMut(Mismatch<'_>),
    totals: &mut ComparisonTotals,
) -> Result<(), RestoreError> {
    while let Some(first_shard) =
        shards_on_disks.next_if(|shard| end_stripe_id.is_none_or(|end| shard.stripe < end))
    {
        let mut found_shard_mask = 1u16 << first_shard.shard_index.get();
        while let Some(shard) = shards_on_disks.next_if(|shard| shard.stripe == first_shard.stripe)
        {
            found_shard_mask |= 1 << shard.shard_index.get();
        }
        let origin_group = first_shard.stripe.meta_group;
        // Stripes that store metadata backups have a reserved group id, and never have rows. Do not
        // report them.
        let is_from_object_metadata_group =
            (1..=tables_by_group.len()).contains(&usize::from(origin_group.0));
        let mut is_known_garbage = true;
        for (group_id, tables) in (1..)
            .zip(tables_by_group)
            .filter(|_| is_from_object_metadata_group)
        {
            let is_garbage_result = tables.read(|table| {
                Ok(!may_hold_stripes_of(table, origin_group)?
                    || was_garbage_before_backup(table, first_shard.stripe)?)
            });
            is_known_garbage &= is_garbage_result.map_err(|error| backup_error(group_id, error))?;
        }
        let freed_stripes = &totals.relocations.freed_stripes;
        if !is_known_garbage && !freed_stripes.contains(&first_shard.stripe) {
            totals.newer_stripe_count += 1;
            // Without its row, the stripe's number of data shards is unknown. A readable stripe has
            // no more data shards than the number of shards found, so use that as an upper bound.
            let data_shards_max = u64::from(found_shard_mask.count_ones()).min(DATA_SHARDS as u64);
            totals.newer_stripe_bytes +=
                data_shards_max * u64::from(first_shard.bytes.min(SHARD_BYTES_MAX as u32));
            on_mismatch(Mismatch::NewerThanBackup(first_shard.stripe));
        }
    }
    Ok(())
}

fn read_stripe_row_page(
    table: &dyn crate::table::Table,
    start_after: Option<StripeId>,
) -> Result<Vec<StripeRow>, TableError> {
    let mut start_key = start_after
        .map(|stripe_id| stripe_id.to_bytes().to_vec())
        .unwrap_or_default();
    if start_after.is_some() {
        start_key.push(0);
    }
    let mut rows = Vec::new();
    table.scan(Space::Stripes, &start_key, &mut |_, value| {
        rows.push(
            StripeRow::from_bytes(value).map_err(|error| TableError::Corrupt(error.to_string()))?,
        );
        Ok(if rows.len() == ROWS_PER_PAGE {
            ScanControl::Stop
        } else {
            ScanControl::Continue
        })
    })?;
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{PlacementGroup, Slot};
    use tenfour_types::Digest;
    use tenfour_types::limits::TOTAL_SHARDS;
    use tenfour_types::{Epoch, LeaseId, PlacementGroupId, ShardIndex};

    #[test]
    fn row_overrides_are_updated_to_actual_shard_locations() {
        let make_slot = |id: usize| Slot {
            disk: DiskId(id as u32),
            sources: Vec::new(),
        };
        let map = ClusterMap {
            groups: vec![PlacementGroup {
                slots: std::array::from_fn(make_slot),
            }],
            ..ClusterMap::default()
        };
        let to_shard_index = |index| ShardIndex::new(index).unwrap();
        let override_at = |index, disk| PlacementOverride {
            index: to_shard_index(index),
            disk: DiskId(disk),
        };
        let row = StripeRow {
            id: StripeId {
                meta_group: MetaGroupId(1),
                lease: LeaseId(1),
                counter: 1,
            },
            group: PlacementGroupId(0),
            epoch: Epoch(1),
            data_bytes: 1,
            live_bytes: 1,
            digests: std::array::from_fn(|index| Digest([index as u8; 16])),
            overrides: vec![override_at(4, 40), override_at(5, 50), override_at(6, 60)],
        };
        let stored_shard = |index: usize, disk, digest_byte: usize| StoredShard {
            stripe: row.id,
            shard_index: to_shard_index(index),
            digest: Digest([digest_byte as u8; 16]),
            disk: DiskId(disk),
            bytes: 64,
        };
        let mut shards: Vec<StoredShard> = (0..TOTAL_SHARDS)
            .map(|index| stored_shard(index, index as u32, index))
            .collect();
        // Set up these cases, by shard index:
        // - 1 has moved;
        // - 2 is on another disk and has the wrong digest;
        // - 3 is on its home disk and has the wrong digest;
        // - 4 is on its override's disk;
        // - 5 has an override, but is back on its home disk;
        // - 6 has an override to an absent disk.
        shards[1] = stored_shard(1, 91, 1);
        shards[2] = stored_shard(2, 92, 77);
        shards[3] = stored_shard(3, 3, 77);
        shards[4] = stored_shard(4, 40, 4);
        shards.remove(6);
        let mut totals = ComparisonTotals::default();
        let (overrides, readable_shard_count) =
            compute_corrected_overrides(&map, &row, &shards, &mut totals);
        assert_eq!(
            overrides,
            [override_at(1, 91), override_at(4, 40), override_at(6, 60)]
        );
        assert_eq!(
            (readable_shard_count, totals.moved_shard_count),
            (TOTAL_SHARDS - 3, 2)
        );
    }
}
