//! What buckets hold in this group, counted as it changes, and the group's shares of their quotas.
//!
//! Invariant: a bucket's row is the sum over those of its rows that are counted: versions up to a key, and unfinished uploads up to another.
//! [`CountUsage`](tenfour_metadata_client::api::IndexCommand::CountUsage) comes through the rows of a table that was begun without counts. What changes behind it changes the
//! sum at once, what changes before it is counted when it gets there. Before its first command nothing is: an older replica would not count.
//! Rows of keys that are another group's since a split count nowhere but there.

pub(super) mod leaving;

use super::Group;
use super::slots;
use crate::state::keys::{self, tag, upload_tag};
use crate::state::rows::{self, PartHead, VersionRow};
use crate::table::{Scan, Space, Table, TableError, TableMut};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::{
    BucketUsage, IndexDone, IndexRefusal, IndexReply, STRIPES_MAX, Share, USAGE_MAX, Usage,
};
use tenfour_types::{BucketId, MetaGroupId, UploadId};

/// How far the rows are counted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Counted {
    /// Versions up to this key, and no uploads.
    Versions(Vec<u8>),
    /// All versions, and the uploads up to this key.
    Uploads(Vec<u8>),
    /// All.
    All,
}

/// A row that counts.
#[derive(Clone, Copy)]
pub(super) enum Row<'a> {
    /// A version, by its key.
    Version(&'a [u8]),
    /// An unfinished upload, by its key, with its parts.
    Upload(&'a [u8]),
}

impl Counted {
    fn has(&self, row: Row<'_>) -> bool {
        match (self, row) {
            (Self::All, _) | (Self::Uploads(_), Row::Version(_)) => true,
            (Self::Versions(upto), Row::Version(key)) | (Self::Uploads(upto), Row::Upload(key)) => {
                key <= upto.as_slice()
            }
            (Self::Versions(_), Row::Upload(_)) => false,
        }
    }
}

fn counted(table: &dyn Table) -> Result<Option<Counted>, TableError> {
    counted_by(table, tag::COUNTED)
}

fn counted_by(table: &dyn Table, tag: u8) -> Result<Option<Counted>, TableError> {
    rows::get(table, Space::State, &keys::state(tag))
}

/// All rows of one tag, by bucket.
fn all(table: &dyn Table, tag: u8) -> Result<Vec<(BucketId, BucketUsage)>, TableError> {
    let mut found = Vec::new();
    rows::scan_prefix(table, Space::State, &[tag], &[tag], &mut |key, value| {
        let number = key.get(1..).and_then(|number| number.first_chunk()).copied().map(u64::from_be_bytes);
        found.push((BucketId(number.unwrap_or(0)), rows::decode(value)?));
        Ok(Scan::On)
    })?;
    Ok(found)
}

/// How many objects the group has, as far as they are counted.
pub fn objects(table: &dyn Table) -> Result<u64, TableError> {
    let all = all(table, tag::USAGE)?;
    Ok(all.iter().fold(0u64, |sum, (_, usage)| sum.saturating_add(usage.used.objects)))
}

/// Whether all rows are counted.
pub fn is_usage_counted(table: &dyn Table) -> Result<bool, TableError> {
    Ok(counted(table)? == Some(Counted::All))
}

fn load(table: &dyn Table, bucket: BucketId) -> Result<BucketUsage, TableError> {
    Ok(rows::get(table, Space::State, &keys::state_number(tag::USAGE, bucket.0))?.unwrap_or_default())
}

fn save(table: &mut dyn TableMut, bucket: BucketId, usage: &BucketUsage) -> Result<(), TableError> {
    let key = keys::state_number(tag::USAGE, bucket.0);
    if *usage == BucketUsage::default() {
        table.remove(Space::State, &key);
        return Ok(());
    }
    rows::put(table, Space::State, key, usage)
}

fn change(table: &mut dyn TableMut, bucket: BucketId, less: Usage, more: Usage) -> Result<(), TableError> {
    let known = load(table, bucket)?;
    save(table, bucket, &BucketUsage { used: known.used.plus(more).minus(less), ..known })
}

/// A row comes, changes or goes: what it held before, and what it holds now.
pub(super) fn note(
    table: &mut dyn TableMut,
    bucket: BucketId,
    row: Row<'_>,
    before: Usage,
    after: Usage,
) -> Result<(), TableError> {
    if before == after {
        return Ok(());
    }
    leaving::note(table, bucket, row, before, after)?;
    if !counted(table)?.is_some_and(|counted| counted.has(row)) {
        return Ok(());
    }
    change(table, bucket, before, after)
}

/// A version gets another key. That is no change unless only one of them is counted yet.
pub(super) fn moved(
    table: &mut dyn TableMut,
    bucket: BucketId,
    [from, to]: [&[u8]; 2],
    bytes: u64,
) -> Result<(), TableError> {
    leaving::moved(table, bucket, [from, to], bytes)?;
    let Some(counted) = counted(table)? else { return Ok(()) };
    let (was, is) = (counted.has(Row::Version(from)), counted.has(Row::Version(to)));
    let usage = |counts: bool| if counts { Usage::object(bytes) } else { Usage::default() };
    if was == is { Ok(()) } else { change(table, bucket, usage(was), usage(is)) }
}

/// Refuses a change by which the bucket would hold more than the group's share of its quota. One by which it holds less is never refused.
pub(super) fn admit(
    table: &dyn Table,
    bucket: BucketId,
    before: Usage,
    after: Usage,
) -> Result<Result<(), IndexRefusal>, TableError> {
    let BucketUsage { used, share: Share { objects, bytes }, .. } = load(table, bucket)?;
    let (more, then) = (after.minus(before), used.plus(after).minus(before));
    let is_beyond =
        |more: u64, then: u64, limit: Option<u64>| more > 0 && limit.is_some_and(|limit| then > limit);
    let is_refused =
        is_beyond(more.objects, then.objects, objects) || is_beyond(more.bytes, then.bytes, bytes);
    Ok(if is_refused { Err(IndexRefusal::QuotaExceeded(more)) } else { Ok(()) })
}

/// The group has another share of a bucket's quota.
pub(super) fn share(
    group: &mut Group<'_>,
    bucket: BucketId,
    revision: u64,
    shares: &[(MetaGroupId, Share)],
) -> Result<(), TableError> {
    let share = shares.iter().find(|(of, _)| *of == group.head.group).map(|(_, share)| *share);
    let known = load(group.table, bucket)?;
    save(group.table, bucket, &BucketUsage { share: share.unwrap_or_default(), revision, ..known })
}

/// What buckets hold; `None` as long as not all rows are counted.
pub(super) fn of_buckets(
    table: &dyn Table,
    buckets: &[BucketId],
) -> Result<Option<Vec<BucketUsage>>, TableError> {
    if !is_usage_counted(table)? {
        return Ok(None);
    }
    buckets.iter().take(USAGE_MAX).map(|bucket| load(table, *bucket)).collect::<Result<_, _>>().map(Some)
}

/// The bytes of all parts of an upload, and how many rows they have.
pub(super) fn parts_bytes(table: &dyn Table, upload: UploadId) -> Result<(u64, u64), TableError> {
    let (prefix, mut bytes, mut rows) = (keys::command(upload.0), 0u64, 0);
    rows::scan_prefix(table, Space::Parts, &prefix, &prefix, &mut |_, value| {
        bytes = bytes.saturating_add(rows::decode_head::<PartHead>(value)?.size);
        rows += 1;
        Ok(Scan::On)
    })?;
    Ok((bytes, rows))
}

/// Counts the next rows.
pub(super) fn count_more(group: &mut Group<'_>, most: u32) -> Result<IndexReply, TableError> {
    let most = (most as usize).clamp(1, STRIPES_MAX);
    let own = slots::own(group.table)?;
    let is_own = |row: Row<'_>| is_of(own.as_ref(), row);
    let (found, upto) = match counted(group.table)? {
        None => count_versions(group.table, &[], most, &is_own)?,
        Some(Counted::Versions(upto)) => count_versions(group.table, &behind(upto), most, &is_own)?,
        Some(Counted::Uploads(upto)) => count_uploads(group.table, &behind(upto), most, &is_own)?,
        Some(Counted::All) => return Ok(Ok(IndexDone::Done)),
    };
    for (bucket, usage) in found {
        change(group.table, bucket, Usage::default(), usage)?;
    }
    rows::put(group.table, Space::State, keys::state(tag::COUNTED), &upto)?;
    Ok(Ok(IndexDone::Done))
}

/// Whether a row is one of the group's own; all are where no others are left.
fn is_of(own: Option<&slots::Slots>, row: Row<'_>) -> bool {
    own.is_none_or(|own| match row {
        Row::Version(key) => own.has_row(key),
        Row::Upload(key) => own.has_upload(key),
    })
}

fn behind(mut key: Vec<u8>) -> Vec<u8> {
    if !key.is_empty() {
        key.push(0);
    }
    key
}

type Sums = BTreeMap<BucketId, Usage>;
/// Which rows count.
type Wanted<'a> = dyn Fn(Row<'_>) -> bool + 'a;

fn add(sums: &mut Sums, bucket: BucketId, usage: Usage) {
    let sum = sums.entry(bucket).or_default();
    *sum = sum.plus(usage);
}

fn count_versions(
    table: &dyn Table,
    start: &[u8],
    most: usize,
    wanted: &Wanted<'_>,
) -> Result<(Sums, Counted), TableError> {
    let (mut sums, mut last, mut rows, mut is_end) = (Sums::new(), Vec::new(), 0, true);
    table.scan(Space::Objects, start, &mut |key, value| {
        if rows == most {
            is_end = false;
            return Ok(Scan::Stop);
        }
        if let Some(bucket) = keys::bucket_of_version(key).filter(|_| wanted(Row::Version(key))) {
            add(&mut sums, bucket, Usage::object(VersionRow::decode_head(value)?.1.size));
        }
        (last, rows) = (key.to_vec(), rows + 1);
        Ok(Scan::On)
    })?;
    Ok((sums, if is_end { Counted::Uploads(Vec::new()) } else { Counted::Versions(last) }))
}

/// At least one upload: all of its parts are counted in one step.
fn count_uploads(
    table: &dyn Table,
    start: &[u8],
    most: usize,
    wanted: &Wanted<'_>,
) -> Result<(Sums, Counted), TableError> {
    let (mut sums, mut last, mut left, mut is_end) = (Sums::new(), Vec::new(), most as u64, true);
    table.scan(Space::Uploads, start, &mut |key, _| {
        if key.first() != Some(&upload_tag::OPEN) {
            return Ok(Scan::Stop);
        }
        if left == 0 {
            is_end = false;
            return Ok(Scan::Stop);
        }
        let id = keys::parse_upload(key).zip(keys::bucket_of_upload(key));
        let ((_, upload), bucket) = id.ok_or_else(|| TableError::Corrupt("an upload's key".into()))?;
        let (bytes, rows) = if wanted(Row::Upload(key)) { parts_bytes(table, upload)? } else { (0, 0) };
        add(&mut sums, bucket, Usage::parts(bytes));
        left = left.saturating_sub(1 + rows);
        last = key.to_vec();
        Ok(Scan::On)
    })?;
    Ok((sums, if is_end { Counted::All } else { Counted::Uploads(last) }))
}

/// Whether the counts are what a look at all rows gives, as far as they are counted.
#[cfg(any(test, feature = "fuzzing"))]
pub fn is_usage_true(table: &dyn Table) -> Result<bool, TableError> {
    let Some(counted) = counted(table)? else { return Ok(true) };
    let own = slots::own(table)?;
    let counts = |row: Row<'_>| counted.has(row) && is_of(own.as_ref(), row);
    let (mut expected, mut found) = (Sums::new(), Sums::new());
    table.scan(Space::Objects, &[], &mut |key, value| {
        if let Some(bucket) = keys::bucket_of_version(key).filter(|_| counts(Row::Version(key))) {
            add(&mut expected, bucket, Usage::object(VersionRow::decode(value)?.manifest.size));
        }
        Ok(Scan::On)
    })?;
    rows::scan_prefix(table, Space::Uploads, &[upload_tag::OPEN], &[], &mut |key, _| {
        let parsed = keys::parse_upload(key).zip(keys::bucket_of_upload(key));
        if let Some(((_, upload), bucket)) = parsed.filter(|_| counts(Row::Upload(key))) {
            add(&mut expected, bucket, Usage::parts(parts_bytes(table, upload)?.0));
        }
        Ok(Scan::On)
    })?;
    rows::scan_prefix(table, Space::State, &[tag::USAGE], &[tag::USAGE], &mut |key, value| {
        let number = key.get(1..).and_then(|number| number.first_chunk()).copied().map(u64::from_be_bytes);
        found.insert(BucketId(number.unwrap_or(0)), rows::decode::<BucketUsage>(value)?.used);
        Ok(Scan::On)
    })?;
    for sums in [&mut expected, &mut found] {
        sums.retain(|_, usage| *usage != Usage::default());
    }
    Ok(found == expected)
}
