//! Finds segments that hold less than the shard index says, because they were truncated or are
//! older than the index. Segments are written in order, so such a segment lacks its newest record.

use crate::store::{DiskStore, StoredCopy};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tenfour_rdma::Buffer;
use tenfour_types::shard_service::ShardError;

const COPIES_PER_PAGE: usize = 4096;

/// Verifies the newest copy of each segment, and returns the segments in which that is damaged.
pub(super) async fn find_segments_with_damaged_tail(
    store: &Arc<DiskStore<Buffer>>,
) -> Result<BTreeSet<u32>, ShardError> {
    let mut newest_copies: BTreeMap<u32, StoredCopy> = BTreeMap::new();
    for_each_copy(store, |copy| {
        let newest = newest_copies.entry(copy.segment_number).or_insert(copy);
        if copy.sequence > newest.sequence {
            *newest = copy;
        }
    })
    .await?;
    let mut segment_numbers = BTreeSet::new();
    for (number, copy) in newest_copies {
        if is_damaged(store, copy).await? {
            segment_numbers.insert(number);
        }
    }
    Ok(segment_numbers)
}

pub(super) async fn copies_in_segments(
    store: &Arc<DiskStore<Buffer>>,
    segment_numbers: &BTreeSet<u32>,
) -> Result<Vec<StoredCopy>, ShardError> {
    let mut copies = Vec::new();
    for_each_copy(store, |copy| {
        if segment_numbers.contains(&copy.segment_number) {
            copies.push(copy);
        }
    })
    .await?;
    Ok(copies)
}

/// Verifies a copy. The store queues a damaged one for repair.
pub(super) async fn is_damaged(
    store: &Arc<DiskStore<Buffer>>,
    copy: StoredCopy,
) -> Result<bool, ShardError> {
    match store.verify_async(copy.key).await {
        Ok(()) | Err(ShardError::NotFound) => Ok(false),
        Err(ShardError::Damaged | ShardError::DiskIo) => Ok(true),
        Err(error) => Err(error),
    }
}

async fn for_each_copy(
    store: &Arc<DiskStore<Buffer>>,
    mut visit: impl FnMut(StoredCopy),
) -> Result<(), ShardError> {
    let mut cursor = None;
    loop {
        let page = store
            .run_blocking(move |store| store.list_copies(cursor, COPIES_PER_PAGE))
            .await??;
        page.copies.into_iter().for_each(&mut visit);
        cursor = page.next_cursor;
        if cursor.is_none() {
            return Ok(());
        }
    }
}
