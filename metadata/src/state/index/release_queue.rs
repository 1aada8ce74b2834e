//! The rows of the two release queues. Cache buckets have a queue of their own, whose floor ignores
//! the hold of the newest backup. A stripe is freed only once neither queue refers to it.

use super::ObjectGroupTxn;
use super::cache_release::CacheReleaseHead;
use crate::state::keys::{self, tag};
use crate::state::rows::{self, GroupHead, ReleaseItem, ReleaseQueueRow};
use crate::table::{ScanControl, Space, Table, TableError};
use tenfour_types::{BucketId, CommandId, invariant};

/// Item number of a cached version, which is queued under its own id because one command may evict
/// many. The command that wrote the version uses lower numbers.
const CACHED_VERSION_ITEM_NUMBER: u8 = u8::MAX;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReleaseQueue {
    Ordinary,
    Cache,
}

impl ReleaseQueue {
    pub(super) fn of(bucket: BucketId) -> Self {
        if bucket.is_cache() {
            Self::Cache
        } else {
            Self::Ordinary
        }
    }

    pub(super) fn space(self) -> Space {
        match self {
            Self::Ordinary => Space::ReleaseQueue,
            Self::Cache => Space::State,
        }
    }

    fn prefix(self) -> &'static [u8] {
        match self {
            Self::Ordinary => &[],
            Self::Cache => &[tag::CACHE_RELEASE_QUEUE],
        }
    }

    /// Returns the log index up to which this queue's data may be freed.
    pub(super) fn floor(self, table: &dyn Table, head: &GroupHead) -> Result<u64, TableError> {
        Ok(match self {
            Self::Ordinary => head.release_floor,
            Self::Cache => CacheReleaseHead::load(table)?.map_or(0, |head| head.release_floor),
        })
    }

    pub(super) fn push(
        self,
        txn: &mut ObjectGroupTxn<'_>,
        command_id: CommandId,
        item_number: u8,
        item: ReleaseItem,
    ) -> Result<(), TableError> {
        invariant!(
            self == Self::Cache || txn.log_index >= txn.head.freed_below_index,
            "an item that is queued behind the release cursor would never be freed"
        );
        let key = match (self, &item) {
            (Self::Cache, ReleaseItem::Version(version)) => {
                keys::release_queue_item(txn.log_index, *version, CACHED_VERSION_ITEM_NUMBER)
            }
            _ => keys::release_queue_item(txn.log_index, command_id, item_number),
        };
        let row = ReleaseQueueRow {
            item,
            freed_count: 0,
        };
        rows::put(
            txn.table,
            self.space(),
            [self.prefix(), &key].concat(),
            &row,
        )
    }

    /// Returns the oldest item, which must not be older than `freed_below_index`.
    pub(super) fn oldest(
        self,
        table: &dyn Table,
        freed_below_index: u64,
    ) -> Result<Option<QueuedItem>, TableError> {
        let prefix = self.prefix();
        let start_key = [prefix, &freed_below_index.to_be_bytes()].concat();
        let mut oldest = None;
        rows::scan_prefix(
            table,
            self.space(),
            prefix,
            &start_key,
            &mut |key, value| {
                let log_index = key
                    .strip_prefix(prefix)
                    .and_then(keys::parse_release_log_index);
                oldest = Some(QueuedItem {
                    row_key: key.to_vec(),
                    log_index: log_index.ok_or_else(|| {
                        TableError::Corrupt("invalid row key in the release queue".into())
                    })?,
                    encoded_row: value.to_vec(),
                });
                Ok(ScanControl::Stop)
            },
        )?;
        Ok(oldest)
    }
}

pub(super) struct QueuedItem {
    pub(super) row_key: Vec<u8>,
    pub(super) log_index: u64,
    pub(super) encoded_row: Vec<u8>,
}
