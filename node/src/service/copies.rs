//! Lists a disk's shard copies, page by page, for a metadata restore and for the repair of metadata
//! backups. A backup's shards that are known to be damaged are left out, so they count as missing.

use super::responses::{PendingResponse, StorageResponse};
use crate::store::{CopyPage, DiskStore, ShardKey};
use std::sync::Arc;
use tenfour_rdma::Buffer;
use tenfour_types::shard_service::{COPIES_PER_PAGE_MAX, ShardCopyPage};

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
        let listing_result = store
            .run_blocking(move |store| store.list_copies(after_key, limit))
            .await;
        let result = listing_result
            .and_then(|inner| inner)
            .map(|page| to_wire_page(&store, &page));
        pending_response.send(StorageResponse::ListedCopies { request_id, result });
    });
}

fn to_wire_page(store: &DiskStore<Buffer>, page: &CopyPage) -> ShardCopyPage {
    let copies = page
        .copies
        .iter()
        .filter(|copy| !(copy.key.stripe.is_backup() && store.is_marked_damaged(&copy.key)));
    ShardCopyPage {
        entries: copies.map(|copy| (copy.key, copy.payload_bytes)).collect(),
        next: page.next_cursor,
    }
}
