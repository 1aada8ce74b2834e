//! Lists a disk's shard copies, page by page, for a metadata restore and for the repair of metadata
//! backups. A backup's shards that are known to be damaged, or whose segment is gone, are left out,
//! so they count as missing.

use super::responses::{PendingResponse, StorageResponse};
use crate::store::{CopyPage, DiskStore, ShardKey};
use std::sync::Arc;
use tenfour_rdma::Buffer;
use tenfour_types::shard_service::{COPIES_PER_PAGE_MAX, ShardCopyPage, ShardError};

/// Maximum number of pending page requests per peer.
pub(super) const PENDING_PAGES_MAX: usize = 64;

/// Looks up a page of copies in a background task, since the disk may be slow.
pub(super) fn spawn_list_page(
    store: Arc<DiskStore<Buffer>>,
    after_key: Option<ShardKey>,
    limit: u16,
    request_id: u32,
    pending_response: PendingResponse,
) {
    let limit = usize::from(limit.clamp(1, COPIES_PER_PAGE_MAX));
    tokio::spawn(async move {
        let result = store
            .run_blocking(move |store| to_wire_page(store, &store.list_copies(after_key, limit)?))
            .await
            .and_then(|inner| inner);
        pending_response.send(StorageResponse::ListedCopies { request_id, result });
    });
}

fn to_wire_page<M>(store: &DiskStore<M>, page: &CopyPage) -> Result<ShardCopyPage, ShardError> {
    let keys = page.copies.iter().map(|copy| copy.key);
    let missing_keys = store.find_missing(keys.filter(|key| key.stripe.is_backup()).collect())?;
    let is_lost = |key: &ShardKey| {
        key.stripe.is_backup() && (missing_keys.contains(key) || store.is_marked_damaged(key))
    };
    let copies = page.copies.iter().filter(|copy| !is_lost(&copy.key));
    Ok(ShardCopyPage {
        entries: copies.map(|copy| (copy.key, copy.payload_bytes)).collect(),
        next: page.next_cursor,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backups::tests::{SETTINGS, create_store};
    use crate::disk::{AlignedBuffer, Disk as _, FaultyDisk};
    use crate::store::segment_file_name;

    #[tokio::test]
    async fn backup_shards_that_are_damaged_or_whose_segment_is_gone_are_not_listed() {
        let count_indexed_and_listed = |store: &DiskStore<AlignedBuffer>| {
            let page = store.list_copies(None, 10).unwrap();
            let listed_count = to_wire_page(store, &page).unwrap().entries.len();
            (page.copies.len(), listed_count)
        };
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(dir.path());
        let store = create_store(disk.clone()).await;
        assert_eq!(count_indexed_and_listed(&store), (4, 4));
        store.mark_missing(store.list_copies(None, 1).unwrap().copies[0].key);
        assert_eq!(count_indexed_and_listed(&store), (4, 3));
        drop(store);

        disk.remove(&segment_file_name(0)).unwrap();
        let store = DiskStore::open(disk, SETTINGS, Arc::new(|_| {})).unwrap();
        assert_eq!(count_indexed_and_listed(&store), (4, 0));
    }
}
