//! Tracks each bucket's usage (objects and bytes) in this metadata group. Also stores the group's
//! quota share, which is the part of the bucket's quota that this group may use.
//!
//! Usage is updated with every change. A scan, called the backfill, adds the rows that existed
//! before counting started. It visits object versions first and unfinished uploads second, in key
//! order. Each [`CountUsage`](tenfour_metadata_client::api::index::IndexCommand::CountUsage)
//! command scans one batch. Nothing is counted before the first such command, because a replica
//! that runs an older release would not keep the usage up to date.
//!
//! Invariant: a bucket's usage is the sum over the rows that the backfill has covered. A change to
//! a covered row updates the sum immediately. Any other row is counted when the backfill reaches
//! it. After a group is split, each row is counted only in the group that owns its key.

pub(super) mod leaving;

use super::ObjectGroupTxn;
use super::{cache_index, slots};
use crate::state::keys::{self, tag, upload_tag};
use crate::state::rows::{self, PartHead, VersionRow};
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::{
    BucketUsage, IndexRejection, IndexReply, IndexSuccess, QuotaShare, STRIPES_MAX,
    USAGE_BUCKETS_MAX, Usage,
};
use tenfour_types::{BucketId, MetaGroupId, UploadId, invariant};

/// Progress of the usage backfill.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum UsageBackfillProgress {
    /// Versions are counted up to this row key. Counting of uploads has not started.
    Versions(Vec<u8>),
    /// All versions are counted. Uploads are counted up to this row key.
    Uploads(Vec<u8>),
    Complete,
}

/// A row that contributes to usage, identified by its row key.
#[derive(Clone, Copy)]
pub(super) enum UsageRow<'a> {
    Version(&'a [u8]),
    /// An unfinished upload, including its parts.
    Upload(&'a [u8]),
}

impl UsageBackfillProgress {
    fn has_covered(&self, row: UsageRow<'_>) -> bool {
        match (self, row) {
            (Self::Complete, _) | (Self::Uploads(_), UsageRow::Version(_)) => true,
            (Self::Versions(last_key), UsageRow::Version(key))
            | (Self::Uploads(last_key), UsageRow::Upload(key)) => key <= last_key.as_slice(),
            (Self::Versions(_), UsageRow::Upload(_)) => false,
        }
    }
}

fn load_backfill_progress(table: &dyn Table) -> Result<Option<UsageBackfillProgress>, TableError> {
    load_backfill_progress_row(table, tag::USAGE_BACKFILL_PROGRESS)
}

fn load_backfill_progress_row(
    table: &dyn Table,
    row_tag: u8,
) -> Result<Option<UsageBackfillProgress>, TableError> {
    rows::get_singleton(table, row_tag)
}

/// Returns each bucket's usage, from the state rows whose key starts with `row_tag`. `tag::USAGE`
/// selects the group's own usage. `tag::LEAVING_USAGE` selects the usage of the keys that a split
/// will move to another group.
fn load_all_usage(
    table: &dyn Table,
    row_tag: u8,
) -> Result<Vec<(BucketId, BucketUsage)>, TableError> {
    let mut usage_rows = Vec::new();
    rows::scan_prefix(
        table,
        Space::State,
        &[row_tag],
        &[row_tag],
        &mut |key, value| {
            let bucket_id = key
                .get(1..)
                .and_then(|id_bytes| id_bytes.first_chunk())
                .copied()
                .map(u64::from_be_bytes);
            usage_rows.push((BucketId(bucket_id.unwrap_or(0)), rows::decode(value)?));
            Ok(ScanControl::Continue)
        },
    )?;
    Ok(usage_rows)
}

/// Returns the number of objects in the group, counting only the rows that the backfill has
/// covered.
pub fn object_count(table: &dyn Table) -> Result<u64, TableError> {
    let usage_rows = load_all_usage(table, tag::USAGE)?;
    Ok(usage_rows.iter().fold(0u64, |sum, (_, usage)| {
        sum.saturating_add(usage.used.objects)
    }))
}

/// Whether the usage backfill has finished.
pub fn is_usage_backfill_complete(table: &dyn Table) -> Result<bool, TableError> {
    Ok(load_backfill_progress(table)? == Some(UsageBackfillProgress::Complete))
}

pub(super) fn load_bucket_usage(
    table: &dyn Table,
    bucket: BucketId,
) -> Result<BucketUsage, TableError> {
    Ok(rows::get(
        table,
        Space::State,
        &keys::state_with_number(tag::USAGE, bucket.0),
    )?
    .unwrap_or_default())
}

fn save_bucket_usage(
    table: &mut dyn TableMut,
    bucket: BucketId,
    usage: &BucketUsage,
) -> Result<(), TableError> {
    let key = keys::state_with_number(tag::USAGE, bucket.0);
    if *usage == BucketUsage::default() {
        table.remove(Space::State, &key);
        return Ok(());
    }
    rows::put(table, Space::State, key, usage)
}

fn adjust_usage(
    table: &mut dyn TableMut,
    bucket: BucketId,
    removed_usage: Usage,
    added_usage: Usage,
) -> Result<(), TableError> {
    let stored_usage = load_bucket_usage(table, bucket)?;
    invariant!(
        stored_usage.used.saturating_add(added_usage).objects >= removed_usage.objects,
        "a bucket's usage must count each object that is removed from it"
    );
    save_bucket_usage(
        table,
        bucket,
        &BucketUsage {
            used: stored_usage
                .used
                .saturating_add(added_usage)
                .saturating_sub(removed_usage),
            ..stored_usage
        },
    )
}

/// Records that a row's usage changed from `old_usage` to `new_usage`. For an inserted or removed
/// row, one of the two is zero.
pub(super) fn record_change(
    table: &mut dyn TableMut,
    bucket: BucketId,
    row: UsageRow<'_>,
    old_usage: Usage,
    new_usage: Usage,
) -> Result<(), TableError> {
    if old_usage == new_usage {
        return Ok(());
    }
    leaving::record_change(table, bucket, row, old_usage, new_usage)?;
    if !load_backfill_progress(table)?.is_some_and(|progress| progress.has_covered(row)) {
        return Ok(());
    }
    adjust_usage(table, bucket, old_usage, new_usage)
}

/// Records that an object version moved to another row key, as when it becomes noncurrent. The
/// counted usage changes only if the backfill has covered exactly one of the two row keys.
pub(super) fn record_move(
    table: &mut dyn TableMut,
    bucket: BucketId,
    [old_row_key, new_row_key]: [&[u8]; 2],
    object_bytes: u64,
) -> Result<(), TableError> {
    leaving::record_row_key_change(table, bucket, [old_row_key, new_row_key], object_bytes)?;
    let Some(progress) = load_backfill_progress(table)? else {
        return Ok(());
    };
    let was_counted = progress.has_covered(UsageRow::Version(old_row_key));
    let is_counted = progress.has_covered(UsageRow::Version(new_row_key));
    let usage_or_zero = |is_included: bool| {
        if is_included {
            Usage::of_object(object_bytes)
        } else {
            Usage::default()
        }
    };
    if was_counted == is_counted {
        Ok(())
    } else {
        adjust_usage(
            table,
            bucket,
            usage_or_zero(was_counted),
            usage_or_zero(is_counted),
        )
    }
}

/// Rejects a change that would take the bucket's usage in this group above the group's quota share.
/// A change that reduces usage is never rejected.
pub(super) fn check_quota(
    table: &dyn Table,
    bucket: BucketId,
    old_usage: Usage,
    new_usage: Usage,
) -> Result<Result<(), IndexRejection>, TableError> {
    let BucketUsage {
        used,
        share:
            QuotaShare {
                max_objects: objects_limit,
                max_bytes: bytes_limit,
            },
        ..
    } = load_bucket_usage(table, bucket)?;
    let added_usage = new_usage.saturating_sub(old_usage);
    let total_usage = used.saturating_add(new_usage).saturating_sub(old_usage);
    let exceeds_limit = |added_amount: u64, total_amount: u64, limit: Option<u64>| {
        added_amount > 0 && limit.is_some_and(|limit| total_amount > limit)
    };
    let exceeds_quota_share = if bucket.is_cache() {
        !cache_index::fits_after_eviction(table, bucket, total_usage, new_usage)?
    } else {
        exceeds_limit(added_usage.objects, total_usage.objects, objects_limit)
            || exceeds_limit(added_usage.bytes, total_usage.bytes, bytes_limit)
    };
    Ok(if exceeds_quota_share {
        Err(IndexRejection::QuotaExceeded(added_usage))
    } else {
        Ok(())
    })
}

/// Stores this group's entry in `shares` as its quota share for the bucket. If there is no such
/// entry, the group has no limit.
pub(super) fn set_quota_share(
    txn: &mut ObjectGroupTxn<'_>,
    bucket: BucketId,
    share_revision: u64,
    shares: &[(MetaGroupId, QuotaShare)],
) -> Result<(), TableError> {
    let share = shares
        .iter()
        .find(|(share_group, _)| *share_group == txn.head.group_id)
        .map(|(_, share)| *share);
    let stored_usage = load_bucket_usage(txn.table, bucket)?;
    save_bucket_usage(
        txn.table,
        bucket,
        &BucketUsage {
            share: share.unwrap_or_default(),
            share_revision,
            ..stored_usage
        },
    )
}

/// Returns the usage of each of `buckets`, or `None` while the backfill is incomplete.
pub(super) fn usage_of_buckets(
    table: &dyn Table,
    buckets: &[BucketId],
) -> Result<Option<Vec<BucketUsage>>, TableError> {
    if !is_usage_backfill_complete(table)? {
        return Ok(None);
    }
    buckets
        .iter()
        .take(USAGE_BUCKETS_MAX)
        .map(|bucket| load_bucket_usage(table, *bucket))
        .collect::<Result<_, _>>()
        .map(Some)
}

/// Returns the total size of an upload's parts, and how many parts it has.
pub(super) fn parts_size_and_count(
    table: &dyn Table,
    upload_id: UploadId,
) -> Result<(u64, u64), TableError> {
    let prefix = keys::encode_command_id(upload_id.0);
    let mut total_bytes = 0u64;
    let mut part_count = 0;
    rows::scan_prefix(table, Space::Parts, &prefix, &prefix, &mut |_, value| {
        total_bytes =
            total_bytes.saturating_add(rows::decode_leading_fields::<PartHead>(value)?.size);
        part_count += 1;
        Ok(ScanControl::Continue)
    })?;
    Ok((total_bytes, part_count))
}

/// Adds the next batch of existing rows to the usage counts.
pub(super) fn backfill_next_batch(
    txn: &mut ObjectGroupTxn<'_>,
    max_rows: u32,
) -> Result<IndexReply, TableError> {
    let max_rows = (max_rows as usize).clamp(1, STRIPES_MAX);
    let key_ownership = slots::ownership_filter(txn.table)?;
    let is_owned_row = |row: UsageRow<'_>| is_owned(key_ownership.as_ref(), row);
    let (batch_usage, new_progress) = match load_backfill_progress(txn.table)? {
        None => sum_version_usage(txn.table, &[], max_rows, &is_owned_row)?,
        Some(UsageBackfillProgress::Versions(last_key)) => sum_version_usage(
            txn.table,
            &backfill_resume_key(last_key),
            max_rows,
            &is_owned_row,
        )?,
        Some(UsageBackfillProgress::Uploads(last_key)) => sum_upload_usage(
            txn.table,
            &backfill_resume_key(last_key),
            max_rows,
            &is_owned_row,
        )?,
        Some(UsageBackfillProgress::Complete) => return Ok(Ok(IndexSuccess::Done)),
    };
    for (bucket, usage) in batch_usage {
        adjust_usage(txn.table, bucket, Usage::default(), usage)?;
    }
    rows::put_singleton(txn.table, tag::USAGE_BACKFILL_PROGRESS, &new_progress)?;
    Ok(Ok(IndexSuccess::Done))
}

/// Whether the group owns the row. If `key_ownership` is `None`, the group owns all rows.
fn is_owned(key_ownership: Option<&slots::KeySlotMap>, row: UsageRow<'_>) -> bool {
    key_ownership.is_none_or(|key_ownership| match row {
        UsageRow::Version(key) => key_ownership.owns_object_row(key),
        UsageRow::Upload(key) => key_ownership.owns_upload_row(key),
    })
}

fn backfill_resume_key(mut last_key: Vec<u8>) -> Vec<u8> {
    if !last_key.is_empty() {
        last_key.push(0);
    }
    last_key
}

type UsageByBucket = BTreeMap<BucketId, Usage>;
/// Selects the rows to count.
type RowFilter<'a> = dyn Fn(UsageRow<'_>) -> bool + 'a;

fn add_to_bucket_total(usage_by_bucket: &mut UsageByBucket, bucket: BucketId, usage: Usage) {
    let sum = usage_by_bucket.entry(bucket).or_default();
    *sum = sum.saturating_add(usage);
}

fn sum_version_usage(
    table: &dyn Table,
    start_key: &[u8],
    max_rows: usize,
    should_count: &RowFilter<'_>,
) -> Result<(UsageByBucket, UsageBackfillProgress), TableError> {
    let mut usage_by_bucket = UsageByBucket::new();
    let mut last_key = Vec::new();
    let mut row_count = 0;
    let mut reached_end = true;
    table.scan(Space::Objects, start_key, &mut |key, value| {
        if row_count == max_rows {
            reached_end = false;
            return Ok(ScanControl::Stop);
        }
        if let Some(bucket) =
            keys::bucket_of_version(key).filter(|_| should_count(UsageRow::Version(key)))
        {
            add_to_bucket_total(
                &mut usage_by_bucket,
                bucket,
                Usage::of_object(VersionRow::decode_head(value)?.1.size),
            );
        }
        (last_key, row_count) = (key.to_vec(), row_count + 1);
        Ok(ScanControl::Continue)
    })?;
    Ok((
        usage_by_bucket,
        if reached_end {
            UsageBackfillProgress::Uploads(Vec::new())
        } else {
            UsageBackfillProgress::Versions(last_key)
        },
    ))
}

/// Sums the usage of the next batch of uploads. Each upload and each part counts as one row toward
/// `max_rows`. An upload is always counted with all its parts, even if that exceeds `max_rows`.
fn sum_upload_usage(
    table: &dyn Table,
    start_key: &[u8],
    max_rows: usize,
    should_count: &RowFilter<'_>,
) -> Result<(UsageByBucket, UsageBackfillProgress), TableError> {
    let mut usage_by_bucket = UsageByBucket::new();
    let mut last_key = Vec::new();
    let mut row_budget = max_rows as u64;
    let mut reached_end = true;
    table.scan(Space::Uploads, start_key, &mut |key, _| {
        if key.first() != Some(&upload_tag::OPEN) {
            return Ok(ScanControl::Stop);
        }
        if row_budget == 0 {
            reached_end = false;
            return Ok(ScanControl::Stop);
        }
        let parsed_key = keys::parse_upload(key).zip(keys::bucket_of_upload(key));
        let ((_, upload_id), bucket) = parsed_key
            .ok_or_else(|| TableError::Corrupt("invalid row key in the uploads table".into()))?;
        let (upload_bytes, part_count) = if should_count(UsageRow::Upload(key)) {
            parts_size_and_count(table, upload_id)?
        } else {
            (0, 0)
        };
        add_to_bucket_total(&mut usage_by_bucket, bucket, Usage::of_parts(upload_bytes));
        row_budget = row_budget.saturating_sub(1 + part_count);
        last_key = key.to_vec();
        Ok(ScanControl::Continue)
    })?;
    Ok((
        usage_by_bucket,
        if reached_end {
            UsageBackfillProgress::Complete
        } else {
            UsageBackfillProgress::Uploads(last_key)
        },
    ))
}

/// Whether the stored usage matches a full scan of the rows counted so far.
#[cfg(any(test, feature = "fuzzing"))]
pub fn is_usage_consistent(table: &dyn Table) -> Result<bool, TableError> {
    let Some(progress) = load_backfill_progress(table)? else {
        return Ok(true);
    };
    let key_ownership = slots::ownership_filter(table)?;
    let is_counted =
        |row: UsageRow<'_>| progress.has_covered(row) && is_owned(key_ownership.as_ref(), row);
    let mut scanned_usage = UsageByBucket::new();
    let mut stored_usage = UsageByBucket::new();
    table.scan(Space::Objects, &[], &mut |key, value| {
        if let Some(bucket) =
            keys::bucket_of_version(key).filter(|_| is_counted(UsageRow::Version(key)))
        {
            add_to_bucket_total(
                &mut scanned_usage,
                bucket,
                Usage::of_object(VersionRow::decode(value)?.manifest.size),
            );
        }
        Ok(ScanControl::Continue)
    })?;
    rows::scan_prefix(
        table,
        Space::Uploads,
        &[upload_tag::OPEN],
        &[],
        &mut |key, _| {
            let parsed_key = keys::parse_upload(key).zip(keys::bucket_of_upload(key));
            if let Some(((_, upload_id), bucket)) =
                parsed_key.filter(|_| is_counted(UsageRow::Upload(key)))
            {
                add_to_bucket_total(
                    &mut scanned_usage,
                    bucket,
                    Usage::of_parts(parts_size_and_count(table, upload_id)?.0),
                );
            }
            Ok(ScanControl::Continue)
        },
    )?;
    for (bucket, usage) in load_all_usage(table, tag::USAGE)? {
        stored_usage.insert(bucket, usage.used);
    }
    for usage_by_bucket in [&mut scanned_usage, &mut stored_usage] {
        usage_by_bucket.retain(|_, usage| *usage != Usage::default());
    }
    Ok(stored_usage == scanned_usage)
}
