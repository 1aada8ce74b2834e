//! Compares a restored stripe table with the shards on the disks, by a merge in stripe order that
//! uses bounded memory.
//!
//! Rows are corrected if their shards are not where the restored map expects them. Stripes without
//! a row are counted and reported, but never modified.

use super::{RestoreError, group_error};
use crate::raft::Tables;
use crate::state::{may_hold_stripes_of, relocate, was_decided};
use crate::table::{Overlay, Scan, Space, TableError};
use std::collections::VecDeque;
use std::iter::Peekable;
use std::sync::Arc;
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::backup::StoredShard;
use tenfour_placement::ClusterMap;
use tenfour_types::limits::{DATA_SHARDS, SHARD_BYTES_MAX};
use tenfour_types::{MetaGroupId, Override, ShardIndex, StripeId, StripeRow, TargetId, Wire};

/// Number of rows read and corrected per batch.
const BATCH_ROWS: usize = 1024;

/// Totals from comparing the disks with the restored table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Comparison {
    /// Number of stripes in the table.
    pub stripes: u64,
    /// Number of stripes that cannot be read from these disks.
    pub unreadable: u64,
    /// Number of shards found at a location other than the one recorded in the table.
    pub moved_shards: u64,
    /// Number of stripes written during or after the backup.
    pub newer: u64,
    /// Upper bound on the data in the newer stripes, in bytes.
    pub newer_bytes: u64,
    /// The restored buckets and users.
    pub config: Arc<Config>,
}

/// A stripe on which the table and the disks disagree.
pub enum Mismatch {
    /// The stripe is in the table, but fewer than ten of its shards were found.
    Unreadable(StripeId),
    /// The stripe is on the disks, but not in the table.
    Newer(StripeId),
}

/// The shards of all disks, in stripe order.
pub type Inventory<'a> = Peekable<&'a mut dyn Iterator<Item = StoredShard>>;

/// Iterates over a metadata group's stripe rows, page by page.
struct RowCursor<'a> {
    group: MetaGroupId,
    tables: &'a Tables,
    buffered: VecDeque<StripeRow>,
    after: Option<StripeId>,
    is_done: bool,
    /// Rows of the current page that need new overrides.
    corrected: Vec<(StripeRow, Vec<Override>)>,
}

impl RowCursor<'_> {
    /// Returns the next row's stripe id. Writes pending corrections before it reads a new page.
    fn peek(&mut self) -> Result<Option<StripeId>, TableError> {
        if self.buffered.is_empty() && !self.is_done {
            self.write_corrections()?;
            self.buffered = self
                .tables
                .read(|table| read_page(table, self.after))?
                .into();
            self.after = self.buffered.back().map(|last| last.id);
            self.is_done = self.buffered.is_empty();
        }
        Ok(self.buffered.front().map(|row| row.id))
    }

    fn write_corrections(&mut self) -> Result<(), TableError> {
        let corrected = std::mem::take(&mut self.corrected);
        let changes = self.tables.read(|table| {
            let mut overlay = Overlay::new(table);
            for (row, overrides) in corrected {
                relocate(&mut overlay, &row, overrides)?;
            }
            Ok(overlay.into_changes())
        })?;
        self.tables.commit(changes)
    }
}

/// Compares metadata groups 1..n together, because after a split a stripe can have rows in several.
pub(super) fn compare(
    groups: &[Tables],
    map: &ClusterMap,
    inventory: &mut Inventory<'_>,
    on_mismatch: &mut dyn FnMut(Mismatch),
    totals: &mut Comparison,
) -> Result<(), RestoreError> {
    let cursor = |(group, tables)| RowCursor {
        group,
        tables,
        buffered: VecDeque::new(),
        after: None,
        is_done: false,
        corrected: Vec::new(),
    };
    let mut cursors: Vec<RowCursor<'_>> = (1..).map(MetaGroupId).zip(groups).map(cursor).collect();
    loop {
        let mut next_stripe: Option<StripeId> = None;
        for cursor in &mut cursors {
            let stripe = cursor
                .peek()
                .map_err(|error| group_error(cursor.group.0, error))?;
            next_stripe = next_stripe.into_iter().chain(stripe).min();
        }
        report_unknown_stripes(groups, next_stripe, inventory, on_mismatch, totals)?;
        let Some(stripe) = next_stripe else {
            return Ok(());
        };
        let mut shards = Vec::new();
        while let Some(shard) = inventory.next_if(|shard| shard.stripe == stripe) {
            shards.push(shard);
        }
        let mut is_counted = false;
        for cursor in &mut cursors {
            let Some(row) = cursor.buffered.pop_front_if(|row| row.id == stripe) else {
                continue;
            };
            let mut discarded = Comparison::default();
            let counts = if is_counted {
                &mut discarded
            } else {
                &mut *totals
            };
            let (overrides, readable) = locate_shards(map, &row, &shards, counts);
            counts.stripes += 1;
            if readable < DATA_SHARDS && !is_counted {
                counts.unreadable += 1;
                on_mismatch(Mismatch::Unreadable(stripe));
            }
            is_counted = true;
            if overrides != row.overrides {
                cursor.corrected.push((row, overrides));
            }
        }
    }
}

/// Returns the row's corrected overrides and its number of readable shards. A shard that was not
/// found keeps its override, since its disk may only be temporarily absent.
fn locate_shards(
    map: &ClusterMap,
    row: &StripeRow,
    shards: &[StoredShard],
    totals: &mut Comparison,
) -> (Vec<Override>, usize) {
    let (mut overrides, mut readable) = (Vec::new(), 0);
    for index in ShardIndex::all() {
        let holds_shard = |target: TargetId| {
            let digest = row.digests.get(index.get());
            shards.iter().any(|shard| {
                (shard.index, shard.target) == (index, target) && Some(&shard.digest) == digest
            })
        };
        let found_disk = shards
            .iter()
            .map(|shard| shard.target)
            .find(|target| holds_shard(*target));
        readable += usize::from(found_disk.is_some());
        let recorded = row.override_for(index);
        let target = match found_disk {
            None => recorded,
            Some(_) if map.holders(row, index).any(holds_shard) => recorded,
            Some(found_disk) => {
                totals.moved_shards += 1;
                let home = map.home(row, index).filter(|home| holds_shard(*home));
                if home.is_some() {
                    None
                } else {
                    Some(found_disk)
                }
            }
        };
        overrides.extend(target.map(|target| Override { index, target }));
    }
    (overrides, readable)
}

/// Reports the stripes that are in no table, up to but excluding `end_stripe`, or all remaining
/// ones if it is `None`.
fn report_unknown_stripes(
    groups: &[Tables],
    limit: Option<StripeId>,
    inventory: &mut Inventory<'_>,
    on_mismatch: &mut dyn FnMut(Mismatch),
    totals: &mut Comparison,
) -> Result<(), RestoreError> {
    while let Some(first) =
        inventory.next_if(|shard| limit.is_none_or(|limit| shard.stripe < limit))
    {
        while inventory
            .next_if(|shard| shard.stripe == first.stripe)
            .is_some()
        {}
        let origin_group = first.stripe.meta_group;
        // Stripes of metadata backups are in no table.
        let is_from_index_group = (1..=groups.len()).contains(&usize::from(origin_group.0));
        let mut is_decided = true;
        for (group, tables) in (1..).zip(groups).filter(|_| is_from_index_group) {
            let decided = tables.read(|table| {
                Ok(!may_hold_stripes_of(table, origin_group)? || was_decided(table, first.stripe)?)
            });
            is_decided &= decided.map_err(|error| group_error(group, error))?;
        }
        if !is_decided {
            totals.newer += 1;
            totals.newer_bytes +=
                DATA_SHARDS as u64 * u64::from(first.bytes.min(SHARD_BYTES_MAX as u32));
            on_mismatch(Mismatch::Newer(first.stripe));
        }
    }
    Ok(())
}

fn read_page(
    table: &dyn crate::table::Table,
    after: Option<StripeId>,
) -> Result<Vec<StripeRow>, TableError> {
    let mut start = after
        .map(|after| after.to_bytes().to_vec())
        .unwrap_or_default();
    if after.is_some() {
        start.push(0);
    }
    let mut rows = Vec::new();
    table.scan(Space::Stripes, &start, &mut |_, value| {
        rows.push(
            StripeRow::from_bytes(value).map_err(|error| TableError::Corrupt(error.to_string()))?,
        );
        Ok(if rows.len() == BATCH_ROWS {
            Scan::Stop
        } else {
            Scan::Continue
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
    use tenfour_types::{Epoch, GroupId, LeaseId};

    #[test]
    fn row_overrides_are_updated_to_actual_shard_locations() {
        let slot = |id: usize| Slot {
            target: TargetId(id as u32),
            sources: Vec::new(),
        };
        let map = ClusterMap {
            groups: vec![PlacementGroup {
                slots: std::array::from_fn(slot),
            }],
            ..ClusterMap::default()
        };
        let shard_index = |index| ShardIndex::new(index).unwrap();
        let override_at = |index, target| Override {
            index: shard_index(index),
            target: TargetId(target),
        };
        let row = StripeRow {
            id: StripeId {
                meta_group: MetaGroupId(1),
                lease: LeaseId(1),
                counter: 1,
            },
            group: GroupId(0),
            epoch: Epoch(1),
            data_bytes: 1,
            live_bytes: 1,
            digests: std::array::from_fn(|index| Digest([index as u8; 16])),
            overrides: vec![override_at(4, 40), override_at(5, 50), override_at(6, 60)],
        };
        let stored_shard = |index: usize, target, digest: usize| StoredShard {
            stripe: row.id,
            index: shard_index(index),
            digest: Digest([digest as u8; 16]),
            target: TargetId(target),
            bytes: 64,
        };
        let mut shards: Vec<StoredShard> = (0..TOTAL_SHARDS)
            .map(|index| stored_shard(index, index as u32, index))
            .collect();
        // Shard 1 has moved, 2 is missing, 3 has the wrong digest, 4 is at its override, 5 is back
        // home, and 6 is on an absent disk.
        shards[1] = stored_shard(1, 91, 1);
        shards[2] = stored_shard(2, 92, 77);
        shards[3] = stored_shard(3, 3, 77);
        shards[4] = stored_shard(4, 40, 4);
        shards.remove(6);
        let mut totals = Comparison::default();
        let (overrides, readable) = locate_shards(&map, &row, &shards, &mut totals);
        assert_eq!(
            overrides,
            [override_at(1, 91), override_at(4, 40), override_at(6, 60)]
        );
        assert_eq!((readable, totals.moved_shards), (TOTAL_SHARDS - 3, 2));
    }
}
