//! Paginated listing of a disk's shard copies in stripe order, for scrub and garbage collection.
//!
//! A page is only a hint: a copy that is stored, deleted or moved concurrently may or may not
//! appear. Look a copy up again before acting on it.

use super::{Index, IndexRow};
use crate::store::record::ShardKey;
use std::collections::BTreeMap;
use tenfour_types::record::record_bytes;

/// A shard copy stored on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredCopy {
    pub key: ShardKey,
    pub payload_bytes: u32,
    /// Size of the record on disk.
    pub record_bytes: u64,
    /// The disk's write sequence number. Copies stored or moved later have a higher one.
    pub sequence: u64,
}

/// One page of a disk's shard copies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// Sorted by key. May be empty even if more pages follow.
    pub copies: Vec<StoredCopy>,
    /// The key after which the next page starts; `None` on the last page.
    pub next: Option<ShardKey>,
}

impl Index {
    /// Returns up to about `limit` copies with keys greater than `after`.
    pub(in crate::store) fn page(
        &self,
        after: Option<ShardKey>,
        limit: usize,
    ) -> Result<Page, fjall::Error> {
        loop {
            let checkpoint_count = self.checkpoint_count();
            let page = self.page_between_checkpoints(after, limit)?;
            // Retry if a checkpoint moved rows from memory to fjall during the read, since both
            // lookups may have missed them. Checkpoints happen only every few thousand rows.
            if self.checkpoint_count() == checkpoint_count {
                return Ok(page);
            }
        }
    }

    fn page_between_checkpoints(
        &self,
        after: Option<ShardKey>,
        limit: usize,
    ) -> Result<Page, fjall::Error> {
        let written_rows = self.written_rows(after, limit)?;
        let mut next_cursor = written_rows
            .last()
            .map(|(key, _)| *key)
            .filter(|_| written_rows.len() == limit);
        let decoded_rows = written_rows
            .into_iter()
            .filter_map(|(key, value)| Some((key, IndexRow::from_bytes(&value)?)));
        let mut rows: BTreeMap<ShardKey, IndexRow> = decoded_rows.collect();
        let is_at_or_before =
            |key: &ShardKey, end: Option<ShardKey>| end.is_none_or(|end| *key <= end);
        let mut unwritten_rows = Vec::new();
        self.for_each_unwritten_row(&mut |key, row| {
            if Some(*key) > after && is_at_or_before(key, next_cursor) {
                unwritten_rows.push((*key, *row));
            }
        });
        // There may be far more unwritten rows than fit in a page, so sort only those that can be
        // in it.
        if unwritten_rows.len() > limit {
            let mut keys: Vec<ShardKey> = unwritten_rows.iter().map(|(key, _)| *key).collect();
            next_cursor = Some(*keys.select_nth_unstable(limit).1);
            rows.retain(|key, _| is_at_or_before(key, next_cursor));
            unwritten_rows.retain(|(key, _)| is_at_or_before(key, next_cursor));
        }
        for (key, row) in unwritten_rows {
            match row {
                Some(row) => rows.insert(key, row),
                None => rows.remove(&key),
            };
        }
        if rows.len() > limit {
            next_cursor = rows.keys().nth(limit.saturating_sub(1)).copied();
        }
        let to_stored_copy = |(key, row): (ShardKey, IndexRow)| StoredCopy {
            key,
            payload_bytes: row.payload_bytes,
            record_bytes: record_bytes(row.payload_bytes as usize) as u64,
            sequence: row.sequence,
        };
        Ok(Page {
            copies: rows.into_iter().take(limit).map(to_stored_copy).collect(),
            next: next_cursor,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::index::{CheckpointMeta, Position};
    use std::sync::atomic::{AtomicBool, Ordering};
    use tenfour_types::{Digest, LeaseId, MetaGroupId, ShardIndex, StripeId};

    #[test]
    fn copy_checkpointed_during_page_read_is_listed() {
        let dir = tempfile::tempdir().unwrap();
        let index = Index::open(dir.path(), 1).unwrap().unwrap();
        let key = |counter| ShardKey {
            stripe: StripeId {
                meta_group: MetaGroupId(1),
                lease: LeaseId(1),
                counter,
            },
            index: ShardIndex::new(0).unwrap(),
            digest: Digest([0; 16]),
        };
        let row = Some(IndexRow {
            segment: 0,
            offset: 0,
            payload_bytes: 64,
            sequence: 1,
        });
        let checkpoint = || {
            let frozen_rows = index
                .freeze(Position::default(), CheckpointMeta::default)
                .unwrap();
            index.write(&frozen_rows).unwrap();
        };
        // Enough rows that listing them takes longer than checkpointing one.
        index.apply((1000..15_000).map(|counter| (key(counter), row)));
        checkpoint();
        for counter in 0..20 {
            index.apply([(key(counter), row)]);
            let has_started = AtomicBool::new(false);
            std::thread::scope(|scope| {
                let page_reader = scope.spawn(|| {
                    has_started.store(true, Ordering::Release);
                    index.page(None, 1 << 20).unwrap()
                });
                while !has_started.load(Ordering::Acquire) {
                    std::thread::yield_now();
                }
                std::thread::sleep(std::time::Duration::from_millis(1));
                checkpoint();
                assert!(
                    page_reader
                        .join()
                        .unwrap()
                        .copies
                        .iter()
                        .any(|copy| copy.key == key(counter)),
                    "{counter}"
                );
            });
        }
    }
}
