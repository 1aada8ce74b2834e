//! Which copies a target holds, page by page in the order of their stripes: for scrubbing, and for finding what nobody needs.
//!
//! A page is a hint, not a promise: a copy that is stored, buried or moved meanwhile is in it or not. Who acts on one looks it up again.

use super::{Index, IndexRow};
use crate::store::record::ShardKey;
use std::collections::BTreeMap;
use tenfour_types::record::record_bytes;

/// A copy that a target holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredCopy {
    /// Its name.
    pub key: ShardKey,
    /// Length of its payload.
    pub payload_bytes: u32,
    /// What its record takes on the disk, bytes.
    pub record_bytes: u64,
    /// Counts what a target writes: copies that are stored or moved later have a higher one.
    pub sequence: u64,
}

/// Some of the copies of a target.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// In the order of their names; there may be none though others follow.
    pub copies: Vec<StoredCopy>,
    /// After which name the next page begins; `None` when this is the last.
    pub next: Option<ShardKey>,
}

impl Index {
    /// The copies after a name, about `most` of them.
    pub(in crate::store) fn page(&self, after: Option<ShardKey>, limit: usize) -> Result<Page, fjall::Error> {
        loop {
            let checkpoints = self.checkpoints();
            let page = self.page_between_checkpoints(after, limit)?;
            // Rows that left the memory while fjall was read may have been met in neither. A checkpoint comes every few thousand rows.
            if self.checkpoints() == checkpoints {
                return Ok(page);
            }
        }
    }

    fn page_between_checkpoints(&self, after: Option<ShardKey>, limit: usize) -> Result<Page, fjall::Error> {
        let written = self.written_rows(after, limit)?;
        let mut next = written.last().map(|(key, _)| *key).filter(|_| written.len() == limit);
        let decoded =
            written.into_iter().filter_map(|(key, value)| Some((key, IndexRow::from_bytes(&value)?)));
        let mut rows: BTreeMap<ShardKey, IndexRow> = decoded.collect();
        let is_before = |key: &ShardKey, end: Option<ShardKey>| end.is_none_or(|end| *key <= end);
        let mut new = Vec::new();
        self.for_each_unwritten_row(&mut |key, row| {
            if Some(*key) > after && is_before(key, next) {
                new.push((*key, *row));
            }
        });
        // There may be many times what a page holds: only those that can be in it are put in order.
        if new.len() > limit {
            let mut keys: Vec<ShardKey> = new.iter().map(|(key, _)| *key).collect();
            next = Some(*keys.select_nth_unstable(limit).1);
            rows.retain(|key, _| is_before(key, next));
            new.retain(|(key, _)| is_before(key, next));
        }
        for (key, row) in new {
            match row {
                Some(row) => rows.insert(key, row),
                None => rows.remove(&key),
            };
        }
        if rows.len() > limit {
            next = rows.keys().nth(limit.saturating_sub(1)).copied();
        }
        let copy = |(key, row): (ShardKey, IndexRow)| StoredCopy {
            key,
            payload_bytes: row.payload_bytes,
            record_bytes: record_bytes(row.payload_bytes as usize) as u64,
            sequence: row.sequence,
        };
        Ok(Page { copies: rows.into_iter().take(limit).map(copy).collect(), next })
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
            stripe: StripeId { meta_group: MetaGroupId(1), lease: LeaseId(1), counter },
            index: ShardIndex::new(0).unwrap(),
            digest: Digest([0; 16]),
        };
        let row = Some(IndexRow { segment: 0, offset: 0, payload_bytes: 64, sequence: 1 });
        let checkpoint = || {
            let frozen = index.freeze(Position::default(), CheckpointMeta::default).unwrap();
            index.write(&frozen).unwrap();
        };
        // Enough that reading them takes longer than writing one.
        index.apply((1000..15_000).map(|counter| (key(counter), row)));
        checkpoint();
        for counter in 0..20 {
            index.apply([(key(counter), row)]);
            let started = AtomicBool::new(false);
            std::thread::scope(|scope| {
                let page = scope.spawn(|| {
                    started.store(true, Ordering::Release);
                    index.page(None, 1 << 20).unwrap()
                });
                while !started.load(Ordering::Acquire) {
                    std::thread::yield_now();
                }
                std::thread::sleep(std::time::Duration::from_millis(1));
                checkpoint();
                assert!(page.join().unwrap().copies.iter().any(|copy| copy.key == key(counter)), "{counter}");
            });
        }
    }
}
