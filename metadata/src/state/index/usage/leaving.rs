//! Per-bucket usage of the keys that a pending split will move, so that both groups know their
//! usage as soon as the split takes effect.
//!
//! The invariant is the same as for the group's own usage, restricted to these keys.

use super::{
    CountProgress, UsageByBucket, UsageRow, count_uploads, count_versions, progress_with_tag,
    successor,
};
use crate::state::index::IndexTxn;
use crate::state::index::slots::LeavingKeys;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::index::{
    BucketUsage, IndexDone, IndexReply, QuotaShare, STRIPES_MAX, Usage,
};
use tenfour_types::BucketId;

fn count_progress(table: &dyn Table) -> Result<Option<CountProgress>, TableError> {
    progress_with_tag(table, tag::LEAVING_COUNTED)
}

/// Whether all leaving rows have been counted.
pub(in crate::state::index) fn is_counted(table: &dyn Table) -> Result<bool, TableError> {
    Ok(count_progress(table)? == Some(CountProgress::All))
}

/// Starts counting from zero.
pub(in crate::state::index) fn begin(table: &mut dyn TableMut) -> Result<(), TableError> {
    clear(table)?;
    rows::put(
        table,
        Space::State,
        keys::state(tag::LEAVING_COUNTED),
        &CountProgress::Versions(Vec::new()),
    )
}

/// Discards the counts.
pub(in crate::state::index) fn clear(table: &mut dyn TableMut) -> Result<(), TableError> {
    for (bucket, _) in all_usage(table)? {
        table.remove(
            Space::State,
            &keys::state_number(tag::LEAVING_USAGE, bucket.0),
        );
    }
    table.remove(Space::State, &keys::state(tag::LEAVING_COUNTED));
    Ok(())
}

fn all_usage(table: &dyn Table) -> Result<Vec<(BucketId, BucketUsage)>, TableError> {
    super::all_usage(table, tag::LEAVING_USAGE)
}

fn load(table: &dyn Table, bucket: BucketId) -> Result<BucketUsage, TableError> {
    let key = keys::state_number(tag::LEAVING_USAGE, bucket.0);
    Ok(rows::get(table, Space::State, &key)?.unwrap_or_default())
}

fn change(
    table: &mut dyn TableMut,
    bucket: BucketId,
    removed: Usage,
    added: Usage,
) -> Result<(), TableError> {
    if removed == added {
        return Ok(());
    }
    let stored = load(table, bucket)?;
    let changed = BucketUsage {
        used: stored.used.plus(added).minus(removed),
        ..stored
    };
    rows::put(
        table,
        Space::State,
        keys::state_number(tag::LEAVING_USAGE, bucket.0),
        &changed,
    )
}

fn is_leaving(leaving: &LeavingKeys, row: UsageRow<'_>) -> bool {
    let bucket_and_key = match row {
        UsageRow::Version(key) => keys::parse_bucket_and_key(key),
        UsageRow::Upload(key) => {
            keys::bucket_of_upload(key).zip(keys::parse_upload(key).map(|(key, _)| key))
        }
    };
    bucket_and_key.is_some_and(|(bucket, key)| leaving.has_key(bucket, &key))
}

/// Records a change in a row's usage, if its key is leaving.
pub(super) fn record_change(
    table: &mut dyn TableMut,
    bucket: BucketId,
    row: UsageRow<'_>,
    before: Usage,
    after: Usage,
) -> Result<(), TableError> {
    let Some(leaving) = LeavingKeys::load(table)? else {
        return Ok(());
    };
    if !is_leaving(&leaving, row)
        || !count_progress(table)?.is_some_and(|progress| progress.covers(row))
    {
        return Ok(());
    }
    change(table, bucket, before, after)
}

/// Records that a version moved to another row key.
pub(super) fn record_move(
    table: &mut dyn TableMut,
    bucket: BucketId,
    [from, to]: [&[u8]; 2],
    bytes: u64,
) -> Result<(), TableError> {
    if LeavingKeys::load(table)?
        .is_none_or(|leaving| !is_leaving(&leaving, UsageRow::Version(from)))
    {
        return Ok(());
    }
    let Some(progress) = count_progress(table)? else {
        return Ok(());
    };
    let usage = |key| {
        if progress.covers(UsageRow::Version(key)) {
            Usage::object(bytes)
        } else {
            Usage::default()
        }
    };
    change(table, bucket, usage(from), usage(to))
}

/// Counts the next batch of rows.
pub(in crate::state::index) fn backfill(
    group: &mut IndexTxn<'_>,
    limit: u32,
) -> Result<IndexReply, TableError> {
    let limit = (limit as usize).clamp(1, STRIPES_MAX);
    let (Some(leaving), Some(progress)) = (
        LeavingKeys::load(group.table)?,
        count_progress(group.table)?,
    ) else {
        return Ok(Ok(IndexDone::Done));
    };
    let filter = |row: UsageRow<'_>| is_leaving(&leaving, row);
    let (batch_usage, up_to): (UsageByBucket, CountProgress) = match progress {
        CountProgress::Versions(up_to) => {
            count_versions(group.table, &successor(up_to), limit, &filter)?
        }
        CountProgress::Uploads(up_to) => {
            count_uploads(group.table, &successor(up_to), limit, &filter)?
        }
        CountProgress::All => return Ok(Ok(IndexDone::Done)),
    };
    for (bucket, usage) in batch_usage {
        change(group.table, bucket, Usage::default(), usage)?;
    }
    rows::put(
        group.table,
        Space::State,
        keys::state(tag::LEAVING_COUNTED),
        &up_to,
    )?;
    Ok(Ok(IndexDone::Done))
}

/// Subtracts the leaving usage from the parent, and stores the child's usage and quota share for
/// `adopt_child_usage`. The two shares add up to the original one.
pub(in crate::state::index) fn hand_over(table: &mut dyn TableMut) -> Result<(), TableError> {
    for (bucket, stored) in super::all_usage(table, tag::USAGE)? {
        let leaving_usage = load(table, bucket)?.used;
        let staying = stored.used.minus(leaving_usage);
        let (objects, child_objects) =
            split_share(stored.share.objects, staying.objects, leaving_usage.objects);
        let (bytes, child_bytes) =
            split_share(stored.share.bytes, staying.bytes, leaving_usage.bytes);
        super::save(
            table,
            bucket,
            &BucketUsage {
                used: staying,
                share: QuotaShare { objects, bytes },
                ..stored
            },
        )?;
        let share = QuotaShare {
            objects: child_objects,
            bytes: child_bytes,
        };
        let child_usage = BucketUsage {
            used: leaving_usage,
            share,
            ..stored
        };
        rows::put(
            table,
            Space::State,
            keys::state_number(tag::LEAVING_USAGE, bucket.0),
            &child_usage,
        )?;
    }
    table.remove(Space::State, &keys::state(tag::LEAVING_COUNTED));
    Ok(())
}

/// Splits a quota share: each group gets its current usage, as far as the share allows, plus half
/// of the remainder.
fn split_share(share: Option<u64>, staying: u64, leaving: u64) -> (Option<u64>, Option<u64>) {
    let Some(share) = share else {
        return (None, None);
    };
    let free = share.saturating_sub(staying.saturating_add(leaving));
    let parent_share = share.min(staying) + free / 2;
    (Some(parent_share), Some(share - parent_share))
}

/// In the child's tables, replaces the parent's usage with the usage that `split_usage` stored.
pub(in crate::state::index) fn take_over(table: &mut dyn TableMut) -> Result<(), TableError> {
    for (bucket, _) in super::all_usage(table, tag::USAGE)? {
        table.remove(Space::State, &keys::state_number(tag::USAGE, bucket.0));
    }
    for (bucket, usage) in all_usage(table)? {
        super::save(table, bucket, &usage)?;
    }
    clear(table)
}

/// Restarts the usage count from zero, for a split whose leaving keys were not counted in advance.
pub(in crate::state::index) fn recount(table: &mut dyn TableMut) -> Result<(), TableError> {
    clear(table)?;
    for (bucket, stored) in super::all_usage(table, tag::USAGE)? {
        super::save(
            table,
            bucket,
            &BucketUsage {
                used: Usage::default(),
                ..stored
            },
        )?;
    }
    rows::put(
        table,
        Space::State,
        keys::state(tag::COUNT_PROGRESS),
        &CountProgress::Versions(Vec::new()),
    )
}

#[cfg(test)]
mod tests {
    use super::split_share;

    #[test]
    fn split_shares_add_up_to_the_original() {
        for (share, staying, leaving) in [
            (100, 30, 20),
            (100, 0, 0),
            (10, 30, 20),
            (0, 3, 2),
            (51, 25, 25),
            (u64::MAX, 1, 1),
        ] {
            let (first, second) = split_share(Some(share), staying, leaving);
            assert_eq!(first.unwrap() + second.unwrap(), share);
            assert!(
                share < staying + leaving
                    || (first.unwrap() >= staying && second.unwrap() >= leaving)
            );
        }
        assert_eq!(split_share(None, 1, 1), (None, None));
    }
}
