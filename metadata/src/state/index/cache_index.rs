//! A cache bucket's limits, and the index of its objects by age.
//!
//! Invariant: each object that the group owns has exactly one entry, under its modification time.

use crate::state::keys::{self, tag};
use crate::state::rows::{self, ManifestHead, VersionRow};
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use serde::{Deserialize, Serialize};
use tenfour_metadata_client::api::index::{QuotaShare, Usage};
use tenfour_types::{BucketId, ObjectKey};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct CacheRow {
    /// `None` if an object has arrived before the fence with the limits.
    pub(super) expire_after_ms: Option<u64>,
    /// The quota of the whole bucket.
    pub(super) quota: QuotaShare,
    /// No entry is older. Scans start here, past the LSM tombstones of removed entries.
    pub(super) oldest_ms: u64,
    /// The cluster time of the last complete scan for abandoned uploads.
    pub(super) uploads_scanned_ms: u64,
    /// The row key at which an unfinished scan continues.
    pub(super) next_upload_key: Option<Vec<u8>>,
}

impl CacheRow {
    pub(super) fn load(table: &dyn Table, bucket: BucketId) -> Result<Self, TableError> {
        Ok(rows::get(table, Space::State, &bucket_key(bucket))?.unwrap_or_default())
    }

    pub(super) fn save(
        &self,
        table: &mut dyn TableMut,
        bucket: BucketId,
    ) -> Result<(), TableError> {
        rows::put(table, Space::State, bucket_key(bucket), self)
    }

    /// Returns the modification time and key of the oldest entry.
    pub(super) fn oldest_entry(
        &self,
        table: &dyn Table,
        bucket: BucketId,
    ) -> Result<Option<(u64, ObjectKey)>, TableError> {
        let prefix = bucket_key(bucket);
        let parse = |row_key: &[u8]| {
            let (time, key) = row_key.get(prefix.len()..)?.split_first_chunk()?;
            Some((
                u64::from_be_bytes(*time),
                ObjectKey::new(str::from_utf8(key).ok()?).ok()?,
            ))
        };
        let start_key = entry_key(bucket, self.oldest_ms, "");
        let mut oldest = None;
        rows::scan_prefix(
            table,
            Space::State,
            &prefix,
            &start_key,
            &mut |row_key, _| {
                let entry = parse(row_key).ok_or_else(|| {
                    TableError::Corrupt("invalid row key in a cache's age index".into())
                })?;
                oldest = Some(entry);
                Ok(ScanControl::Stop)
            },
        )?;
        Ok(oldest)
    }
}

pub(super) fn bucket_key(bucket: BucketId) -> Vec<u8> {
    keys::state_with_number(tag::CACHE, bucket.0)
}

fn entry_key(bucket: BucketId, modified_ms: u64, key: &str) -> Vec<u8> {
    [
        &bucket_key(bucket)[..],
        &modified_ms.to_be_bytes(),
        key.as_bytes(),
    ]
    .concat()
}

/// The caller must keep [`CacheRow::oldest_ms`] at or below `modified_ms`.
pub(super) fn insert(
    table: &mut dyn TableMut,
    bucket: BucketId,
    modified_ms: u64,
    key: &str,
) -> Result<(), TableError> {
    rows::put(
        table,
        Space::State,
        entry_key(bucket, modified_ms, key),
        &(),
    )
}

pub(super) fn remove(table: &mut dyn TableMut, bucket: BucketId, modified_ms: u64, key: &str) {
    table.remove(Space::State, &entry_key(bucket, modified_ms, key));
}

pub(super) fn load_object(
    table: &dyn Table,
    bucket: BucketId,
    key: &ObjectKey,
) -> Result<Option<ManifestHead>, TableError> {
    let encoded_row = table.get(Space::Objects, &keys::object(bucket, key.as_str()))?;
    encoded_row
        .map(|row| Ok(VersionRow::decode_head(&row)?.1))
        .transpose()
}

pub(super) fn is_within(limits: QuotaShare, usage: Usage) -> bool {
    limits.max_bytes.is_none_or(|limit| usage.bytes <= limit)
        && limits
            .max_objects
            .is_none_or(|limit| usage.objects <= limit)
}

/// Whether the whole bucket's quota could hold an object or part. `total_usage` is the group's usage
/// with it. Parts cannot be evicted, so they count together once eviction has done what it can.
pub(super) fn fits_after_eviction(
    table: &dyn Table,
    bucket: BucketId,
    total_usage: Usage,
    written_usage: Usage,
) -> Result<bool, TableError> {
    let cache = CacheRow::load(table, bucket)?;
    if written_usage.objects > 0 || total_usage.objects > 1 {
        return Ok(is_within(cache.quota, written_usage));
    }
    let last_object = match cache.oldest_entry(table, bucket)? {
        Some((_, key)) => load_object(table, bucket, &key)?,
        None => None,
    };
    let last_usage = Usage::of_object(last_object.map_or(0, |object| object.size));
    Ok(is_within(
        cache.quota,
        total_usage.saturating_sub(last_usage),
    ))
}
