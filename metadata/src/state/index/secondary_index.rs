//! Secondary index of the stripe table, which lets a node find the stripes of a disk without a full
//! scan. An index entry pairs a stripe id with a *selector*. A selector is a search key, such as a
//! placement group.
//!
//! The index is built in batches, by
//! [`BuildStripeIndex`](tenfour_metadata_client::api::index::IndexCommand::BuildStripeIndex)
//! commands. From the first such command on, every row change also updates the index. The index
//! does not exist before that command, because a replica that runs an older release would not
//! maintain it.
//!
//! Invariant: once the commands have covered the whole table, the index matches the rows exactly.

use super::ObjectGroupTxn;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::index::{
    IndexReply, IndexSuccess, STRIPES_MAX, StripePage, StripeSelector,
};
use tenfour_types::{PlacementGroupId, StripeId, StripeRow};

/// Lower bound on the per-selector entry limit in the first pass of `scan_index_page`. It is small,
/// because with many selectors a few entries from each are enough to fill a page.
const ENTRIES_PER_SELECTOR_MIN: usize = 16;

/// Returns the selectors under which a stripe row is indexed. One is the stripe's placement group.
/// Each override (a shard that is not on its assigned disk) adds two more:
///
/// - the shard's position (slot) in the placement group;
/// - the disk that holds the shard.
fn selectors_of(row: &StripeRow) -> Vec<StripeSelector> {
    let overrides = row.overrides.iter();
    let override_selectors = overrides.flat_map(|shard_override| {
        [
            StripeSelector::OverridesOfSlot(row.group, shard_override.index),
            StripeSelector::OverridesToDisk(shard_override.disk),
        ]
    });
    let mut selectors: Vec<StripeSelector> =
        std::iter::once(StripeSelector::PlacementGroup(row.group))
            .chain(override_selectors)
            .collect();
    selectors.sort_unstable();
    selectors.dedup();
    selectors
}

/// Returns how far the index has been built: `None` if building has not started, `Some(None)` if it
/// is complete, and otherwise the last stripe indexed.
fn load_backfill_progress(table: &dyn Table) -> Result<Option<Option<StripeId>>, TableError> {
    rows::get_singleton(table, tag::STRIPE_INDEX_PROGRESS)
}

/// Whether stripes can be queried by selector.
pub fn is_stripe_index_complete(table: &dyn Table) -> Result<bool, TableError> {
    Ok(load_backfill_progress(table)? == Some(None))
}

/// Maintains the `keys::stripe_with_overrides` entry, which flags a stripe that has overrides.
/// Writes the entry if `new_row` has overrides, and removes it if only `old_row` had any.
fn update_overrides_flag(
    table: &mut dyn TableMut,
    old_row: Option<&StripeRow>,
    new_row: Option<&StripeRow>,
) -> Result<(), TableError> {
    let [old_row, new_row] =
        [old_row, new_row].map(|row| row.filter(|row| !row.overrides.is_empty()));
    match (old_row, new_row) {
        (_, Some(row)) => rows::put(
            table,
            Space::State,
            keys::stripe_with_overrides(row.id),
            &(),
        ),
        (Some(row), None) => {
            table.remove(Space::State, &keys::stripe_with_overrides(row.id));
            Ok(())
        }
        (None, None) => Ok(()),
    }
}

/// Updates the index for a stripe row that is about to be inserted, changed or removed.
pub(super) fn update_stripe_index(
    table: &mut dyn TableMut,
    old_row: Option<&StripeRow>,
    new_row: Option<&StripeRow>,
) -> Result<(), TableError> {
    update_overrides_flag(table, old_row, new_row)?;
    if load_backfill_progress(table)?.is_none() {
        return Ok(());
    }
    let [old_selectors, new_selectors] =
        [old_row, new_row].map(|row| row.map_or_else(Vec::new, selectors_of));
    let Some(stripe_id) = old_row.or(new_row).map(|row| row.id) else {
        return Ok(());
    };
    for selector in old_selectors
        .iter()
        .filter(|selector| !new_selectors.contains(selector))
    {
        table.remove(
            Space::State,
            &keys::stripe_index_entry(*selector, Some(stripe_id)),
        );
    }
    for selector in new_selectors
        .iter()
        .filter(|selector| !old_selectors.contains(selector))
    {
        rows::put(
            table,
            Space::State,
            keys::stripe_index_entry(*selector, Some(stripe_id)),
            &(),
        )?;
    }
    Ok(())
}

/// Adds the next batch of existing stripe rows to the index, for tables that were created before
/// the index existed.
pub(super) fn backfill_next_batch(
    txn: &mut ObjectGroupTxn<'_>,
    limit: u32,
) -> Result<IndexReply, TableError> {
    let last_indexed_id = match load_backfill_progress(txn.table)? {
        Some(None) => return Ok(Ok(IndexSuccess::Done)),
        Some(last_indexed_id) => last_indexed_id,
        None => None,
    };
    let limit = (limit as usize).clamp(1, STRIPES_MAX);
    let stripe_rows = rows::list_stripes(txn.table, last_indexed_id, limit as u32)?;
    let new_last_indexed_id = stripe_rows
        .last()
        .map(|row| row.id)
        .filter(|_| stripe_rows.len() == limit);
    rows::put_singleton(txn.table, tag::STRIPE_INDEX_PROGRESS, &new_last_indexed_id)?;
    for row in &stripe_rows {
        update_stripe_index(txn.table, None, Some(row))?;
    }
    Ok(Ok(IndexSuccess::Done))
}

/// Returns a page of the stripe rows that match any of the selectors, or `None` while the index is
/// incomplete.
pub(super) fn list_matching_stripes(
    table: &dyn Table,
    selectors: &[StripeSelector],
    start_after: Option<StripeId>,
    limit: u32,
) -> Result<Option<StripePage<StripeRow>>, TableError> {
    if !is_stripe_index_complete(table)? {
        return Ok(None);
    }
    let StripePage {
        items: mut matching_entries,
        up_to: page_end_id,
    } = scan_index_page(table, selectors, (start_after, None), limit)?;
    matching_entries.dedup_by_key(|(stripe_id, _)| *stripe_id);
    let load_row = |(stripe_id, _): (StripeId, StripeSelector)| {
        rows::get(table, Space::Stripes, &stripe_id.to_bytes())
    };
    let matching_rows: Result<_, TableError> = matching_entries
        .into_iter()
        .map(load_row)
        .filter_map(Result::transpose)
        .collect();
    Ok(Some(StripePage {
        items: matching_rows?,
        up_to: page_end_id,
    }))
}

/// Returns the ids of the stripes in the given placement groups, without reading the stripe rows.
/// Returns `None` while the index is incomplete.
pub(super) fn stripes_in_placement_groups(
    table: &dyn Table,
    placement_group_ids: &[PlacementGroupId],
    stripe_id_range: (Option<StripeId>, Option<StripeId>),
    limit: u32,
) -> Result<Option<StripePage<(StripeId, PlacementGroupId)>>, TableError> {
    if !is_stripe_index_complete(table)? {
        return Ok(None);
    }
    let selectors: Vec<StripeSelector> = placement_group_ids
        .iter()
        .copied()
        .map(StripeSelector::PlacementGroup)
        .collect();
    let StripePage {
        items: entries,
        up_to: page_end_id,
    } = scan_index_page(table, &selectors, stripe_id_range, limit)?;
    let to_group_entry = |(stripe_id, selector)| match selector {
        StripeSelector::PlacementGroup(placement_group_id) => Some((stripe_id, placement_group_id)),
        StripeSelector::OverridesOfSlot(..) | StripeSelector::OverridesToDisk(_) => None,
    };
    Ok(Some(StripePage {
        items: entries.into_iter().filter_map(to_group_entry).collect(),
        up_to: page_end_id,
    }))
}

/// Returns about `limit` index entries for the selectors, with stripe ids in `(start_after,
/// end_id]`, sorted by id.
fn scan_index_page(
    table: &dyn Table,
    selectors: &[StripeSelector],
    (start_after, end_id): (Option<StripeId>, Option<StripeId>),
    limit: u32,
) -> Result<StripePage<(StripeId, StripeSelector)>, TableError> {
    let mut selectors = selectors.to_vec();
    selectors.sort_unstable();
    selectors.dedup();
    let limit = (limit as usize).clamp(1, STRIPES_MAX);
    let mut per_selector_limit =
        (2 * limit / selectors.len().max(1)).clamp(ENTRIES_PER_SELECTOR_MIN.min(limit), limit);
    loop {
        let mut page = scan_selectors(table, &selectors, start_after, end_id, per_selector_limit)?;
        // If most selectors have no entries, the few that do reach their limit before the page is
        // full. Retry with a higher limit per selector.
        if page.up_to.is_some() && page.items.len() < limit / 2 && per_selector_limit < limit {
            per_selector_limit = (4 * per_selector_limit).min(limit);
            continue;
        }
        page.items.sort_unstable();
        if page.items.len() > limit
            && let Some((last_stripe_id, _)) = page.items.get(limit - 1).copied()
        {
            page.items
                .retain(|(stripe_id, _)| *stripe_id <= last_stripe_id);
            page.up_to = Some(last_stripe_id);
        }
        return Ok(page);
    }
}

/// Scans at most `per_selector_limit` entries per selector. If a selector has more entries than
/// that, the page is cut off at the last stripe id scanned for that selector. The lowest such
/// cutoff applies, so the page misses no entry before its end.
fn scan_selectors(
    table: &dyn Table,
    selectors: &[StripeSelector],
    start_after: Option<StripeId>,
    end_id: Option<StripeId>,
    per_selector_limit: usize,
) -> Result<StripePage<(StripeId, StripeSelector)>, TableError> {
    let mut entries: Vec<(StripeId, StripeSelector)> = Vec::new();
    let mut cutoff_id = None;
    let mut selector_index = 0;
    while let Some(selector) = selectors.get(selector_index).copied() {
        let mut start_key = keys::stripe_index_entry(selector, start_after);
        if start_after.is_some() {
            start_key.push(0);
        }
        let mut entry_count = 0;
        let mut next_selector_index = selectors.len();
        table.scan(Space::State, &start_key, &mut |key, _| {
            let Some((entry_selector, stripe_id)) = keys::parse_stripe_index_entry(key) else {
                return Ok(ScanControl::Stop);
            };
            if entry_selector != selector {
                // The scan has reached the entries of `entry_selector`. Requested selectors that
                // sort before `entry_selector` therefore have no further entries, so skip them all
                // at once.
                next_selector_index = selectors
                    .partition_point(|selector| *selector < entry_selector)
                    .max(selector_index + 1);
                return Ok(ScanControl::Stop);
            }
            next_selector_index = selector_index + 1;
            if cutoff_id
                .or(end_id)
                .is_some_and(|last_allowed_id| stripe_id > last_allowed_id)
            {
                return Ok(ScanControl::Stop);
            }
            if entry_count == per_selector_limit {
                cutoff_id = entries.last().map(|(stripe_id, _)| *stripe_id);
                return Ok(ScanControl::Stop);
            }
            entries.push((stripe_id, selector));
            entry_count += 1;
            Ok(ScanControl::Continue)
        })?;
        selector_index = next_selector_index;
    }
    entries.retain(|(stripe_id, _)| {
        cutoff_id.is_none_or(|last_allowed_id| *stripe_id <= last_allowed_id)
    });
    Ok(StripePage {
        items: entries,
        up_to: cutoff_id,
    })
}

/// Whether the index matches the rows exactly. During the backfill, checks only that it has no
/// stale entries.
#[cfg(any(test, feature = "fuzzing"))]
pub fn is_stripe_index_consistent(table: &dyn Table) -> Result<bool, TableError> {
    let Some(last_indexed_id) = load_backfill_progress(table)? else {
        return Ok(true);
    };
    let mut expected_keys = Vec::new();
    table.scan(Space::Stripes, &[], &mut |_, value| {
        let row: StripeRow = rows::decode(value)?;
        expected_keys.extend(
            selectors_of(&row)
                .into_iter()
                .map(|selector| keys::stripe_index_entry(selector, Some(row.id))),
        );
        Ok(ScanControl::Continue)
    })?;
    let actual_keys = rows::first_keys(table, Space::State, &[tag::STRIPE_INDEX], usize::MAX)?;
    expected_keys.sort_unstable();
    Ok(if last_indexed_id.is_none() {
        actual_keys == expected_keys
    } else {
        actual_keys.iter().all(|key| expected_keys.contains(key))
    })
}
