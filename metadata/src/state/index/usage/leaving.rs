//! Tracks the per-bucket usage of the *leaving* keys. These are the object keys that a pending
//! split will move from this metadata group (the parent) to a new group (the child). Their usage is
//! counted in advance, so that both groups know their usage as soon as the split takes effect.
//!
//! A scan, called the backfill, counts the existing rows in batches.
//!
//! Invariant: the stored usage is the sum over those rows that belong to leaving keys and that the
//! backfill has covered.

use super::{
    UsageBackfillProgress, UsageByBucket, UsageRow, backfill_resume_key,
    load_backfill_progress_row, sum_upload_usage, sum_version_usage,
};
use crate::state::index::ObjectGroupTxn;
use crate::state::index::slots::LeavingKeys;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::index::{
    BucketUsage, IndexReply, IndexSuccess, QuotaShare, STRIPES_MAX, Usage,
};
use tenfour_types::BucketId;

fn load_backfill_progress(table: &dyn Table) -> Result<Option<UsageBackfillProgress>, TableError> {
    load_backfill_progress_row(table, tag::LEAVING_BACKFILL_PROGRESS)
}

/// Whether all rows of the leaving keys have been counted.
pub(in crate::state::index) fn is_backfill_complete(table: &dyn Table) -> Result<bool, TableError> {
    Ok(load_backfill_progress(table)? == Some(UsageBackfillProgress::Complete))
}

/// Starts counting the usage of the leaving keys, from zero.
pub(in crate::state::index) fn start_backfill(table: &mut dyn TableMut) -> Result<(), TableError> {
    clear_leaving_usage(table)?;
    rows::put_singleton(
        table,
        tag::LEAVING_BACKFILL_PROGRESS,
        &UsageBackfillProgress::Versions(Vec::new()),
    )
}

/// Discards the usage counted for the leaving keys, and the backfill's progress.
pub(in crate::state::index) fn clear_leaving_usage(
    table: &mut dyn TableMut,
) -> Result<(), TableError> {
    for (bucket, _) in load_all_leaving_usage(table)? {
        table.remove(
            Space::State,
            &keys::state_with_number(tag::LEAVING_USAGE, bucket.0),
        );
    }
    table.remove(Space::State, &keys::state(tag::LEAVING_BACKFILL_PROGRESS));
    Ok(())
}

fn load_all_leaving_usage(table: &dyn Table) -> Result<Vec<(BucketId, BucketUsage)>, TableError> {
    super::load_all_usage(table, tag::LEAVING_USAGE)
}

fn load_leaving_usage(table: &dyn Table, bucket: BucketId) -> Result<BucketUsage, TableError> {
    let key = keys::state_with_number(tag::LEAVING_USAGE, bucket.0);
    Ok(rows::get(table, Space::State, &key)?.unwrap_or_default())
}

fn adjust_leaving_usage(
    table: &mut dyn TableMut,
    bucket: BucketId,
    removed_usage: Usage,
    added_usage: Usage,
) -> Result<(), TableError> {
    if removed_usage == added_usage {
        return Ok(());
    }
    let stored_usage = load_leaving_usage(table, bucket)?;
    let new_usage = BucketUsage {
        used: stored_usage
            .used
            .saturating_add(added_usage)
            .saturating_sub(removed_usage),
        ..stored_usage
    };
    rows::put(
        table,
        Space::State,
        keys::state_with_number(tag::LEAVING_USAGE, bucket.0),
        &new_usage,
    )
}

fn is_leaving(leaving_keys: &LeavingKeys, row: UsageRow<'_>) -> bool {
    let bucket_and_key = match row {
        UsageRow::Version(key) => keys::parse_bucket_and_key(key),
        UsageRow::Upload(key) => {
            keys::bucket_of_upload(key).zip(keys::parse_upload(key).map(|(key, _)| key))
        }
    };
    bucket_and_key.is_some_and(|(bucket, key)| leaving_keys.moves_key(bucket, &key))
}

/// Records a change in a row's usage, if the row belongs to a leaving key.
pub(super) fn record_change(
    table: &mut dyn TableMut,
    bucket: BucketId,
    row: UsageRow<'_>,
    old_usage: Usage,
    new_usage: Usage,
) -> Result<(), TableError> {
    let Some(leaving_keys) = LeavingKeys::load(table)? else {
        return Ok(());
    };
    if !is_leaving(&leaving_keys, row)
        || !load_backfill_progress(table)?.is_some_and(|progress| progress.has_covered(row))
    {
        return Ok(());
    }
    adjust_leaving_usage(table, bucket, old_usage, new_usage)
}

/// Records that a version moved to another row key, if it belongs to a leaving key.
pub(super) fn record_row_key_change(
    table: &mut dyn TableMut,
    bucket: BucketId,
    [old_row_key, new_row_key]: [&[u8]; 2],
    object_bytes: u64,
) -> Result<(), TableError> {
    if LeavingKeys::load(table)?
        .is_none_or(|leaving_keys| !is_leaving(&leaving_keys, UsageRow::Version(old_row_key)))
    {
        return Ok(());
    }
    let Some(progress) = load_backfill_progress(table)? else {
        return Ok(());
    };
    let counted_usage = |key| {
        if progress.has_covered(UsageRow::Version(key)) {
            Usage::of_object(object_bytes)
        } else {
            Usage::default()
        }
    };
    adjust_leaving_usage(
        table,
        bucket,
        counted_usage(old_row_key),
        counted_usage(new_row_key),
    )
}

/// Adds the next batch of existing rows to the usage of the leaving keys.
pub(in crate::state::index) fn backfill_next_batch(
    txn: &mut ObjectGroupTxn<'_>,
    max_rows: u32,
) -> Result<IndexReply, TableError> {
    let max_rows = (max_rows as usize).clamp(1, STRIPES_MAX);
    let (Some(leaving_keys), Some(progress)) = (
        LeavingKeys::load(txn.table)?,
        load_backfill_progress(txn.table)?,
    ) else {
        return Ok(Ok(IndexSuccess::Done));
    };
    let should_count = |row: UsageRow<'_>| is_leaving(&leaving_keys, row);
    let (batch_usage, new_progress): (UsageByBucket, UsageBackfillProgress) = match progress {
        UsageBackfillProgress::Versions(last_key) => sum_version_usage(
            txn.table,
            &backfill_resume_key(last_key),
            max_rows,
            &should_count,
        )?,
        UsageBackfillProgress::Uploads(last_key) => sum_upload_usage(
            txn.table,
            &backfill_resume_key(last_key),
            max_rows,
            &should_count,
        )?,
        UsageBackfillProgress::Complete => return Ok(Ok(IndexSuccess::Done)),
    };
    for (bucket, usage) in batch_usage {
        adjust_leaving_usage(txn.table, bucket, Usage::default(), usage)?;
    }
    rows::put_singleton(txn.table, tag::LEAVING_BACKFILL_PROGRESS, &new_progress)?;
    Ok(Ok(IndexSuccess::Done))
}

/// Divides each bucket's usage and quota share between the parent and the child. A quota share is
/// the part of a bucket's quota that one metadata group may use. The two new shares add up to the
/// original one.
///
/// The parent's values take effect immediately. The child's values are kept in the
/// `tag::LEAVING_USAGE` rows until `adopt_child_usage` applies them.
pub(in crate::state::index) fn split_usage(table: &mut dyn TableMut) -> Result<(), TableError> {
    for (bucket, stored_usage) in super::load_all_usage(table, tag::USAGE)? {
        let leaving_usage = load_leaving_usage(table, bucket)?.used;
        let parent_usage = stored_usage.used.saturating_sub(leaving_usage);
        let (parent_object_share, child_object_share) = split_share(
            stored_usage.share.max_objects,
            parent_usage.objects,
            leaving_usage.objects,
        );
        let (parent_byte_share, child_byte_share) = split_share(
            stored_usage.share.max_bytes,
            parent_usage.bytes,
            leaving_usage.bytes,
        );
        super::save_bucket_usage(
            table,
            bucket,
            &BucketUsage {
                used: parent_usage,
                share: QuotaShare {
                    max_objects: parent_object_share,
                    max_bytes: parent_byte_share,
                },
                ..stored_usage
            },
        )?;
        let child_share = QuotaShare {
            max_objects: child_object_share,
            max_bytes: child_byte_share,
        };
        let child_usage = BucketUsage {
            used: leaving_usage,
            share: child_share,
            ..stored_usage
        };
        rows::put(
            table,
            Space::State,
            keys::state_with_number(tag::LEAVING_USAGE, bucket.0),
            &child_usage,
        )?;
    }
    table.remove(Space::State, &keys::state(tag::LEAVING_BACKFILL_PROGRESS));
    Ok(())
}

/// Splits a quota share, and returns the parent's part and the child's part. If the share covers
/// the current usage of both, each gets its usage plus half of the remainder. `None` means
/// unlimited.
fn split_share(
    share: Option<u64>,
    parent_used: u64,
    child_used: u64,
) -> (Option<u64>, Option<u64>) {
    let Some(share) = share else {
        return (None, None);
    };
    let unused_share = share.saturating_sub(parent_used.saturating_add(child_used));
    let parent_share = share.min(parent_used) + unused_share / 2;
    (Some(parent_share), Some(share - parent_share))
}

/// Applies the usage that `split_usage` stored for the child. Called on the child's tables, which
/// start as a copy of the parent's and so still hold the parent's usage.
pub(in crate::state::index) fn adopt_child_usage(
    table: &mut dyn TableMut,
) -> Result<(), TableError> {
    for (bucket, _) in super::load_all_usage(table, tag::USAGE)? {
        table.remove(Space::State, &keys::state_with_number(tag::USAGE, bucket.0));
    }
    for (bucket, usage) in load_all_leaving_usage(table)? {
        super::save_bucket_usage(table, bucket, &usage)?;
    }
    clear_leaving_usage(table)
}

/// Resets the usage of the whole group to zero, and restarts the backfill of all its keys. Needed
/// after a split whose leaving keys were not counted in advance.
pub(in crate::state::index) fn restart_usage_backfill(
    table: &mut dyn TableMut,
) -> Result<(), TableError> {
    clear_leaving_usage(table)?;
    for (bucket, stored_usage) in super::load_all_usage(table, tag::USAGE)? {
        super::save_bucket_usage(
            table,
            bucket,
            &BucketUsage {
                used: Usage::default(),
                ..stored_usage
            },
        )?;
    }
    rows::put_singleton(
        table,
        tag::USAGE_BACKFILL_PROGRESS,
        &UsageBackfillProgress::Versions(Vec::new()),
    )
}

#[cfg(test)]
mod tests {
    use super::split_share;

    #[test]
    fn split_shares_add_up_to_the_original() {
        for (share, parent_used, child_used) in [
            (100, 30, 20),
            (100, 0, 0),
            (10, 30, 20),
            (0, 3, 2),
            (51, 25, 25),
            (u64::MAX, 1, 1),
        ] {
            let (parent_share, child_share) = split_share(Some(share), parent_used, child_used);
            assert_eq!(parent_share.unwrap() + child_share.unwrap(), share);
            assert!(
                share < parent_used + child_used
                    || (parent_share.unwrap() >= parent_used && child_share.unwrap() >= child_used)
            );
        }
        assert_eq!(split_share(None, 1, 1), (None, None));
    }
}
