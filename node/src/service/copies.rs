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

fn to_wire_page(store: &DiskStore<Buffer>, page: &CopyPage) -> Result<ShardCopyPage, ShardError> {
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
