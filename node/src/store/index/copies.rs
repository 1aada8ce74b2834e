//! Paginated listing of a disk's shard copies in stripe order, for scrub and garbage collection. A
//! copy is one shard as it is stored on this disk.
//!
//! A page is not a snapshot: a copy that is stored, deleted or moved concurrently may or may not
//! appear. Look a copy up again before acting on it.

use super::{Index, IndexRow};
use crate::store::record::ShardKey;
use std::collections::BTreeMap;
use tenfour_types::record::record_bytes;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredCopy {
    pub key: ShardKey,
    pub payload_bytes: u32,
    /// Size of the record on disk.
    pub record_bytes: u64,
    /// The record's sequence number, which is its position in the disk's write order. Copies that
    /// were stored or moved later have a higher number.
    pub sequence: u64,
    pub segment_number: u32,
}

/// One page of a disk's shard copies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CopyPage {
    /// Sorted by key. May be empty even if more pages follow.
    pub copies: Vec<StoredCopy>,
    /// The key after which the next page starts; `None` on the last page.
    pub next_cursor: Option<ShardKey>,
}

impl Index {
    /// Returns at most `limit` copies with keys greater than `after_key`.
    pub(in crate::store) fn list_copies(
        &self,
        after_key: Option<ShardKey>,
        limit: usize,
    ) -> Result<CopyPage, fjall::Error> {
        loop {
            let checkpoint_count = self.checkpoint_count();
            let page = self.read_page_once(after_key, limit)?;
            // Retry if a checkpoint moved rows from memory to the on-disk database during the read.
            // The read scans the database first and memory second, so it may have missed those
            // rows. Retries are rare, because thousands of rows are written between two
            // checkpoints.
            if self.checkpoint_count() == checkpoint_count {
                return Ok(page);
            }
        }
    }

    fn read_page_once(
        &self,
        after_key: Option<ShardKey>,
        limit: usize,
    ) -> Result<CopyPage, fjall::Error> {
        let checkpointed_rows = self.checkpointed_rows(after_key, limit)?;
        let mut page_end_key = checkpointed_rows
            .last()
            .map(|(key, _)| *key)
            .filter(|_| checkpointed_rows.len() == limit);
        let decoded_rows = checkpointed_rows
            .into_iter()
            .filter_map(|(key, value)| Some((key, IndexRow::from_bytes(&value)?)));
        let mut rows: BTreeMap<ShardKey, IndexRow> = decoded_rows.collect();
        let is_at_or_before = |key: &ShardKey, last_key: Option<ShardKey>| {
            last_key.is_none_or(|last_key| *key <= last_key)
        };
        let mut in_memory_rows = Vec::new();
        self.for_each_in_memory_row(&mut |key, row| {
            if Some(*key) > after_key && is_at_or_before(key, page_end_key) {
                in_memory_rows.push((*key, *row));
            }
        });
        // There may be far more in-memory rows than fit in a page, so keep only the smallest keys
        // before sorting.
        if in_memory_rows.len() > limit {
            let mut keys: Vec<ShardKey> = in_memory_rows.iter().map(|(key, _)| *key).collect();
            page_end_key = Some(*keys.select_nth_unstable(limit).1);
            rows.retain(|key, _| is_at_or_before(key, page_end_key));
            in_memory_rows.retain(|(key, _)| is_at_or_before(key, page_end_key));
        }
        for (key, row) in in_memory_rows {
            match row {
                Some(row) => rows.insert(key, row),
                None => rows.remove(&key),
            };
        }
        if rows.len() > limit {
            page_end_key = rows.keys().nth(limit.saturating_sub(1)).copied();
        }
        let to_stored_copy = |(key, row): (ShardKey, IndexRow)| StoredCopy {
            key,
            payload_bytes: row.payload_bytes,
            record_bytes: record_bytes(row.payload_bytes as usize) as u64,
            sequence: row.sequence,
            segment_number: row.segment_number,
        };
        Ok(CopyPage {
            copies: rows.into_iter().take(limit).map(to_stored_copy).collect(),
            next_cursor: page_end_key,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::index::{CheckpointMeta, LogPosition};
    use std::sync::atomic::{AtomicBool, Ordering};
    use tenfour_types::{Digest, LeaseId, MetaGroupId, ShardIndex, StripeId};

    #[test]
    fn copy_checkpointed_during_page_read_is_listed() {
        let dir = tempfile::tempdir().unwrap();
        let index = Index::open(dir.path(), 1).unwrap().unwrap();
        let make_key = |counter| ShardKey {
            stripe: StripeId {
                meta_group: MetaGroupId(1),
                lease: LeaseId(1),
                counter,
            },
            index: ShardIndex::new(0).unwrap(),
            digest: Digest([0; 16]),
        };
        let row = Some(IndexRow {
            segment_number: 0,
            offset: 0,
            payload_bytes: 64,
            sequence: 1,
        });
        let write_checkpoint = || {
            let frozen_rows = index
                .freeze_recent_rows(LogPosition::default(), CheckpointMeta::default)
                .unwrap();
            index.write_checkpoint(&frozen_rows).unwrap();
        };
        // Add enough rows that listing them takes longer than a checkpoint of one row.
        index.apply_row_changes((1000..15_000).map(|counter| (make_key(counter), row)));
        write_checkpoint();
        for counter in 0..20 {
            index.apply_row_changes([(make_key(counter), row)]);
            let has_started = AtomicBool::new(false);
            std::thread::scope(|scope| {
                let page_reader_thread = scope.spawn(|| {
                    has_started.store(true, Ordering::Release);
                    index.list_copies(None, 1 << 20).unwrap()
                });
                while !has_started.load(Ordering::Acquire) {
                    std::thread::yield_now();
                }
                std::thread::sleep(std::time::Duration::from_millis(1));
                write_checkpoint();
                assert!(
                    page_reader_thread
                        .join()
                        .unwrap()
                        .copies
                        .iter()
                        .any(|copy| copy.key == make_key(counter)),
                    "the page should list the shard with stripe counter {counter}"
                );
            });
        }
    }
}
