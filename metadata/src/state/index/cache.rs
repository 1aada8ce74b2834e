//! Expiry and eviction in cache buckets (`docs/adr/0031-cache-buckets.md`).
//!
//! A write removes the oldest objects in its own commit. The leader sends `TrimCache` for what is
//! left, and for buckets without writes.

use super::cache_index::{self, CacheRow};
use super::cache_release::CacheReleaseHead;
use super::object::CurrentObject;
use super::release_queue::ReleaseQueue;
use super::slots::KeySlotMap;
use super::usage::{self, UsageRow};
use super::{ObjectGroupTxn, dates, multipart, pins, release};
use crate::state::keys::{self, upload_tag};
use crate::state::rows::{self, GroupHead, ReplacedVersionRow, UploadRow, VersionRow};
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use std::num::NonZeroU32;
use tenfour_metadata_client::api::index::{
    IndexCommand, IndexReply, IndexSuccess, QuotaShare, Usage,
};
use tenfour_metadata_client::command_key;
use tenfour_types::limits::KEY_SLOTS;
use tenfour_types::{BucketId, ObjectKey, UploadId};

const REMOVALS_PER_WRITE_MAX: usize = 32;
const ROWS_PER_BATCH: usize = 256;
/// A multipart upload may take this long even if objects expire sooner.
const UPLOAD_LIFETIME_MIN_MS: u64 = 15 * 60_000;
const UPLOAD_SCAN_INTERVAL_MS: u64 = 60_000;

pub(super) fn set_limits(
    table: &mut dyn TableMut,
    bucket: BucketId,
    expire_after_s: NonZeroU32,
    quota: QuotaShare,
) -> Result<(), TableError> {
    if !is_cache(bucket) {
        return Ok(());
    }
    let mut row = CacheRow::load(table, bucket)?;
    row.expire_after_ms = Some(u64::from(expire_after_s.get()) * 1000);
    row.quota = quota;
    row.save(table, bucket)
}

fn is_cache(bucket: BucketId) -> bool {
    bucket.is_cache() && keys::is_valid_bucket_id(bucket)
}

/// Runs a client's command. In a cache bucket, then updates the age index and evicts.
pub(super) fn apply_and_evict(
    txn: &mut ObjectGroupTxn<'_>,
    command: &IndexCommand,
    apply: impl FnOnce(&mut ObjectGroupTxn<'_>) -> Result<IndexReply, TableError>,
) -> Result<IndexReply, TableError> {
    let Some((bucket, key)) = command_key(command).filter(|(bucket, _)| is_cache(*bucket)) else {
        return apply(txn);
    };
    let old_object = cache_index::load_object(txn.table, bucket, key)?;
    let reply = apply(txn)?;
    let new_object = cache_index::load_object(txn.table, bucket, key)?;
    if reply.is_err()
        || (old_object == new_object && !matches!(command, IndexCommand::PutPart { .. }))
    {
        return Ok(reply);
    }
    if let Some(object) = old_object {
        cache_index::remove(txn.table, bucket, object.modified_ms, key.as_str());
    }
    let mut cache = Cache::load(txn.table, &txn.head, bucket)?;
    // The key has no entry at this point, so a write cannot evict itself, however old its date is.
    cache.remove_due_objects(txn, REMOVALS_PER_WRITE_MAX)?;
    if let Some(object) = new_object {
        cache_index::insert(txn.table, bucket, object.modified_ms, key.as_str())?;
        cache.row.oldest_ms = cache.row.oldest_ms.min(object.modified_ms);
    }
    cache.row.save(txn.table, bucket)?;
    Ok(reply)
}

/// Whether `TrimCache` has anything to do.
pub fn is_cache_trim_due(table: &dyn Table, bucket: BucketId) -> Result<bool, TableError> {
    let cache = Cache::load(table, &GroupHead::load(table)?, bucket)?;
    Ok(cache.is_upload_scan_due()
        || match cache.row.oldest_entry(table, bucket)? {
            Some((modified_ms, _)) => cache.is_due(table, modified_ms)?,
            None => false,
        })
}

pub(super) fn trim(
    txn: &mut ObjectGroupTxn<'_>,
    bucket: BucketId,
) -> Result<IndexReply, TableError> {
    let mut cache = Cache::load(txn.table, &txn.head, bucket)?;
    // Only an existing cache bucket has an expiry.
    if let Some(expire_after_ms) = cache.row.expire_after_ms {
        if cache.is_upload_scan_due() {
            cache.abort_old_uploads(txn, expire_after_ms.max(UPLOAD_LIFETIME_MIN_MS))?;
        }
        cache.remove_due_objects(txn, ROWS_PER_BATCH)?;
        cache.row.save(txn.table, bucket)?;
    }
    Ok(Ok(IndexSuccess::Done))
}

struct Cache {
    bucket: BucketId,
    row: CacheRow,
    now_ms: u64,
    key_slots: Option<KeySlotMap>,
    /// This group's part of the quota.
    share: QuotaShare,
}

impl Cache {
    fn load(table: &dyn Table, head: &GroupHead, bucket: BucketId) -> Result<Self, TableError> {
        let row = CacheRow::load(table, bucket)?;
        let key_slots = KeySlotMap::load(table, head.group_id)?;
        let slot_count = key_slots
            .as_ref()
            .map_or(KEY_SLOTS.into(), KeySlotMap::owned_slot_count);
        let share_of =
            |limit: u64| (u128::from(limit) * slot_count as u128 / u128::from(KEY_SLOTS)) as u64;
        let share = QuotaShare {
            max_objects: row.quota.max_objects.map(share_of),
            max_bytes: row.quota.max_bytes.map(share_of),
        };
        Ok(Self {
            bucket,
            row,
            now_ms: dates::load_cluster_time_ms(table)?,
            key_slots,
            share,
        })
    }

    /// False for the rows that a split has moved away, and that are not trimmed yet.
    fn owns(&self, key: &ObjectKey) -> bool {
        self.key_slots
            .as_ref()
            .is_none_or(|slots| slots.owns_key(self.bucket, key.as_str()))
    }

    /// Whether the oldest object has to go. The last one is never evicted, so that objects larger
    /// than the group's share can be cached too.
    fn is_due(&self, table: &dyn Table, modified_ms: u64) -> Result<bool, TableError> {
        let age_ms = self.now_ms.saturating_sub(modified_ms);
        let used = usage::load_bucket_usage(table, self.bucket)?.used;
        Ok(self
            .row
            .expire_after_ms
            .is_some_and(|limit| age_ms >= limit)
            || (used.objects > 1 && !cache_index::is_within(self.share, used)))
    }

    fn remove_due_objects(
        &mut self,
        txn: &mut ObjectGroupTxn<'_>,
        limit: usize,
    ) -> Result<(), TableError> {
        for _ in 0..limit {
            let Some((modified_ms, key)) = self.row.oldest_entry(txn.table, self.bucket)? else {
                self.row.oldest_ms = u64::MAX;
                break;
            };
            self.row.oldest_ms = modified_ms;
            if !self.is_due(txn.table, modified_ms)? {
                break;
            }
            cache_index::remove(txn.table, self.bucket, modified_ms, key.as_str());
            if self.owns(&key) {
                remove_object(txn, self.bucket, &key)?;
            }
        }
        Ok(())
    }

    fn is_upload_scan_due(&self) -> bool {
        self.row.expire_after_ms.is_some()
            && self.now_ms.saturating_sub(self.row.uploads_scanned_ms) >= UPLOAD_SCAN_INTERVAL_MS
    }

    fn abort_old_uploads(
        &mut self,
        txn: &mut ObjectGroupTxn<'_>,
        lifetime_ms: u64,
    ) -> Result<(), TableError> {
        let prefix = keys::uploads_of_prefix(upload_tag::OPEN, self.bucket, "");
        let start_key = self
            .row
            .next_upload_key
            .take()
            .unwrap_or_else(|| prefix.clone());
        let row_keys = scan_batch(
            txn.table,
            Space::Uploads,
            &start_key,
            &keys::prefix_end(prefix),
        )?;
        match row_keys.get(ROWS_PER_BATCH - 1) {
            Some(last_key) => self.row.next_upload_key = Some([&last_key[..], &[0]].concat()),
            None => self.row.uploads_scanned_ms = self.now_ms,
        }
        for row_key in row_keys {
            let (bucket, key, upload_id) = parse_upload(&row_key)?;
            let upload: Option<UploadRow> = rows::get(txn.table, Space::Uploads, &row_key)?;
            if self.owns(&key)
                && upload.is_some_and(|upload| {
                    self.now_ms.saturating_sub(upload.created_ms) >= lifetime_ms
                })
            {
                multipart::remove_upload(txn, upload_id.0, (bucket, &key), upload_id)?;
            }
        }
        Ok(())
    }
}

fn remove_object(
    txn: &mut ObjectGroupTxn<'_>,
    bucket: BucketId,
    key: &ObjectKey,
) -> Result<(), TableError> {
    assert!(is_cache(bucket), "only cached objects may be evicted");
    let Some(object) = cache_index::load_object(txn.table, bucket, key)? else {
        return Ok(());
    };
    CurrentObject::load(txn.table, (bucket, key))?.replace_or_delete(
        txn,
        object.version,
        (bucket, key),
        None,
    )
}

/// Empties the cache buckets of restored tables, whose shards may have been collected since.
#[derive(Default)]
pub struct CachePurge {
    last_object_key: Option<Vec<u8>>,
}

impl CachePurge {
    /// Removes one batch of rows, and returns whether more may remain.
    pub fn next_batch(
        &mut self,
        table: &mut dyn TableMut,
        applied_index: u64,
    ) -> Result<bool, TableError> {
        let first_id = BucketId(BucketId::CACHE_BIT);
        let end_id = BucketId(BucketId::CACHE_BIT << 1);
        let start_key = self
            .last_object_key
            .get_or_insert_with(|| keys::object(first_id, ""));
        let object_keys = scan_batch(table, Space::Objects, start_key, &keys::object(end_id, ""))?;
        let uploads_of = |bucket| keys::uploads_of_prefix(upload_tag::OPEN, bucket, "");
        let upload_keys = scan_batch(
            table,
            Space::Uploads,
            &uploads_of(first_id),
            &uploads_of(end_id),
        )?;
        let has_rows = !object_keys.is_empty() || !upload_keys.is_empty();
        if !has_rows && CacheReleaseHead::load(table)?.is_none() {
            return Ok(false);
        }
        // A restore ends all leases, so there are no readers.
        let release_head =
            CacheReleaseHead::update(table, |head| head.release_floor = applied_index)?;
        let head = GroupHead::load(table)?;
        let txn = &mut ObjectGroupTxn {
            table,
            head,
            log_index: applied_index,
        };
        for row_key in object_keys {
            let (bucket, key) = keys::parse_version(&row_key).ok_or_else(invalid_row_key)?;
            purge_object(txn, bucket, key, &row_key)?;
            self.last_object_key = Some(row_key);
        }
        for row_key in upload_keys {
            let (bucket, key, upload_id) = parse_upload(&row_key)?;
            multipart::remove_upload(txn, upload_id.0, (bucket, &key), upload_id)?;
        }
        if has_rows {
            return Ok(true);
        }
        pins::remove_cache_pins(txn)?;
        release::free_cached_items(txn, ROWS_PER_BATCH)?;
        let next_item = ReleaseQueue::Cache.oldest(txn.table, release_head.freed_below_index)?;
        Ok(next_item.is_some_and(|item| item.log_index <= applied_index))
    }
}

/// Bypasses the release queue. With all items under one log index, each scan of the queue would
/// have to skip the LSM tombstones of all earlier ones.
fn purge_object(
    txn: &mut ObjectGroupTxn<'_>,
    bucket: BucketId,
    key: String,
    row_key: &[u8],
) -> Result<(), TableError> {
    assert!(is_cache(bucket), "only cached objects may be purged");
    let row = VersionRow::get(txn.table, row_key)?.ok_or_else(invalid_row_key)?;
    usage::record_change(
        txn.table,
        bucket,
        UsageRow::Version(row_key),
        row.usage(),
        Usage::default(),
    )?;
    cache_index::remove(txn.table, bucket, row.manifest.modified_ms, &key);
    txn.table.remove(Space::Objects, row_key);
    let version = row.manifest.version;
    let replaced_row = ReplacedVersionRow {
        replaced_at_index: txn.log_index,
        bucket,
        key,
        manifest: row.manifest,
    };
    rows::put(
        txn.table,
        Space::ReplacedVersions,
        keys::encode_command_id(version),
        &replaced_row,
    )?;
    let mut position = Some(0);
    while let Some(freed_count) = position {
        let mut row_budget = ROWS_PER_BATCH;
        position = release::free_version(txn, version, freed_count, &mut row_budget)?;
    }
    Ok(())
}

fn scan_batch(
    table: &dyn Table,
    space: Space,
    start_key: &[u8],
    end_key: &[u8],
) -> Result<Vec<Vec<u8>>, TableError> {
    let mut row_keys = Vec::new();
    table.scan(space, start_key, &mut |row_key, _| {
        if row_key >= end_key || row_keys.len() == ROWS_PER_BATCH {
            return Ok(ScanControl::Stop);
        }
        row_keys.push(row_key.to_vec());
        Ok(ScanControl::Continue)
    })?;
    Ok(row_keys)
}

fn parse_upload(row_key: &[u8]) -> Result<(BucketId, ObjectKey, UploadId), TableError> {
    let parse = || {
        let (key, upload_id) = keys::parse_upload(row_key)?;
        Some((
            keys::bucket_of_upload(row_key)?,
            ObjectKey::new(&key).ok()?,
            upload_id,
        ))
    };
    parse().ok_or_else(invalid_row_key)
}

fn invalid_row_key() -> TableError {
    TableError::Corrupt("invalid row key in a cache bucket".into())
}
