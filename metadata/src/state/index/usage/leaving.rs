//! What buckets hold of the keys that are about to leave with a split, so that both groups know what is theirs from its first moment on.
//!
//! Invariant: as for the group's own counts, of those rows alone.

use super::{Counted, Row, Sums, behind, count_uploads, count_versions, counted_by};
use crate::state::index::Group;
use crate::state::index::slots::Leaving;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::index::{BucketUsage, IndexDone, IndexReply, STRIPES_MAX, Share, Usage};
use tenfour_types::BucketId;

fn counted(table: &dyn Table) -> Result<Option<Counted>, TableError> {
    counted_by(table, tag::LEAVING_COUNTED)
}

/// Whether what leaves is counted.
pub(in crate::state::index) fn is_counted(table: &dyn Table) -> Result<bool, TableError> {
    Ok(counted(table)? == Some(Counted::All))
}

/// Begins to count.
pub(in crate::state::index) fn begin(table: &mut dyn TableMut) -> Result<(), TableError> {
    forget(table)?;
    rows::put(table, Space::State, keys::state(tag::LEAVING_COUNTED), &Counted::Versions(Vec::new()))
}

/// Forgets what was counted.
pub(in crate::state::index) fn forget(table: &mut dyn TableMut) -> Result<(), TableError> {
    for (bucket, _) in all(table)? {
        table.remove(Space::State, &keys::state_number(tag::LEAVING_USAGE, bucket.0));
    }
    table.remove(Space::State, &keys::state(tag::LEAVING_COUNTED));
    Ok(())
}

fn all(table: &dyn Table) -> Result<Vec<(BucketId, BucketUsage)>, TableError> {
    super::all(table, tag::LEAVING_USAGE)
}

fn load(table: &dyn Table, bucket: BucketId) -> Result<BucketUsage, TableError> {
    let key = keys::state_number(tag::LEAVING_USAGE, bucket.0);
    Ok(rows::get(table, Space::State, &key)?.unwrap_or_default())
}

fn change(table: &mut dyn TableMut, bucket: BucketId, less: Usage, more: Usage) -> Result<(), TableError> {
    if less == more {
        return Ok(());
    }
    let known = load(table, bucket)?;
    let changed = BucketUsage { used: known.used.plus(more).minus(less), ..known };
    rows::put(table, Space::State, keys::state_number(tag::LEAVING_USAGE, bucket.0), &changed)
}

fn leaves(leaving: &Leaving, row: Row<'_>) -> bool {
    let place = match row {
        Row::Version(key) => keys::place_of(key),
        Row::Upload(key) => keys::bucket_of_upload(key).zip(keys::parse_upload(key).map(|(key, _)| key)),
    };
    place.is_some_and(|(bucket, key)| leaving.has_key(bucket, &key))
}

/// A row comes, changes or goes.
pub(super) fn note(
    table: &mut dyn TableMut,
    bucket: BucketId,
    row: Row<'_>,
    before: Usage,
    after: Usage,
) -> Result<(), TableError> {
    let Some(leaving) = Leaving::load(table)? else { return Ok(()) };
    if !leaves(&leaving, row) || !counted(table)?.is_some_and(|counted| counted.has(row)) {
        return Ok(());
    }
    change(table, bucket, before, after)
}

/// A version gets another key of the table.
pub(super) fn moved(
    table: &mut dyn TableMut,
    bucket: BucketId,
    [from, to]: [&[u8]; 2],
    bytes: u64,
) -> Result<(), TableError> {
    if Leaving::load(table)?.is_none_or(|leaving| !leaves(&leaving, Row::Version(from))) {
        return Ok(());
    }
    let Some(counted) = counted(table)? else { return Ok(()) };
    let usage = |key| if counted.has(Row::Version(key)) { Usage::object(bytes) } else { Usage::default() };
    change(table, bucket, usage(from), usage(to))
}

/// Counts the next rows.
pub(in crate::state::index) fn count_more(
    group: &mut Group<'_>,
    most: u32,
) -> Result<IndexReply, TableError> {
    let most = (most as usize).clamp(1, STRIPES_MAX);
    let (Some(leaving), Some(counted)) = (Leaving::load(group.table)?, counted(group.table)?) else {
        return Ok(Ok(IndexDone::Done));
    };
    let wanted = |row: Row<'_>| leaves(&leaving, row);
    let (found, upto): (Sums, Counted) = match counted {
        Counted::Versions(upto) => count_versions(group.table, &behind(upto), most, &wanted)?,
        Counted::Uploads(upto) => count_uploads(group.table, &behind(upto), most, &wanted)?,
        Counted::All => return Ok(Ok(IndexDone::Done)),
    };
    for (bucket, usage) in found {
        change(group.table, bucket, Usage::default(), usage)?;
    }
    rows::put(group.table, Space::State, keys::state(tag::LEAVING_COUNTED), &upto)?;
    Ok(Ok(IndexDone::Done))
}

/// What was counted is no longer this group's; what the other one holds and may hold stays noted for it. Together they may hold what the group might.
pub(in crate::state::index) fn hand_over(table: &mut dyn TableMut) -> Result<(), TableError> {
    for (bucket, known) in super::all(table, tag::USAGE)? {
        let leaves = load(table, bucket)?.used;
        let stays = known.used.minus(leaves);
        let (objects, its_objects) = divide(known.share.objects, stays.objects, leaves.objects);
        let (bytes, its_bytes) = divide(known.share.bytes, stays.bytes, leaves.bytes);
        super::save(table, bucket, &BucketUsage { used: stays, share: Share { objects, bytes }, ..known })?;
        let share = Share { objects: its_objects, bytes: its_bytes };
        let its = BucketUsage { used: leaves, share, ..known };
        rows::put(table, Space::State, keys::state_number(tag::LEAVING_USAGE, bucket.0), &its)?;
    }
    table.remove(Space::State, &keys::state(tag::LEAVING_COUNTED));
    Ok(())
}

/// A share, divided: each gets what it holds, as far as that goes, and half of what is left.
fn divide(share: Option<u64>, stays: u64, leaves: u64) -> (Option<u64>, Option<u64>) {
    let Some(share) = share else { return (None, None) };
    let free = share.saturating_sub(stays.saturating_add(leaves));
    let first = share.min(stays) + free / 2;
    (Some(first), Some(share - first))
}

/// In the tables of the group that has come: what was noted for it is what it holds.
pub(in crate::state::index) fn take_over(table: &mut dyn TableMut) -> Result<(), TableError> {
    for (bucket, _) in super::all(table, tag::USAGE)? {
        table.remove(Space::State, &keys::state_number(tag::USAGE, bucket.0));
    }
    for (bucket, usage) in all(table)? {
        super::save(table, bucket, &usage)?;
    }
    forget(table)
}

/// Counts all of the group's own rows anew: nobody had counted what leaves.
pub(in crate::state::index) fn recount(table: &mut dyn TableMut) -> Result<(), TableError> {
    forget(table)?;
    for (bucket, known) in super::all(table, tag::USAGE)? {
        super::save(table, bucket, &BucketUsage { used: Usage::default(), ..known })?;
    }
    rows::put(table, Space::State, keys::state(tag::COUNTED), &Counted::Versions(Vec::new()))
}

#[cfg(test)]
mod tests {
    use super::divide;

    #[test]
    fn two_halves_may_hold_what_the_whole_might() {
        for (share, stays, leaves) in
            [(100, 30, 20), (100, 0, 0), (10, 30, 20), (0, 3, 2), (51, 25, 25), (u64::MAX, 1, 1)]
        {
            let (first, second) = divide(Some(share), stays, leaves);
            assert_eq!(first.unwrap() + second.unwrap(), share);
            assert!(share < stays + leaves || (first.unwrap() >= stays && second.unwrap() >= leaves));
        }
        assert_eq!(divide(None, 1, 1), (None, None));
    }
}
