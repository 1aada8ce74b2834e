//! Lists a disk's shard copies, page by page, for a metadata restore. A copy is a shard as stored
//! on one disk.

use super::responses::{PendingResponse, StorageResponse};
use crate::store::{CopyPage, DiskStore, ShardKey, StoredCopy};
use std::sync::Arc;
use tenfour_rdma::Buffer;
use tenfour_types::shard_service::{COPIES_PER_PAGE_MAX, CopyKey, ShardCopyPage};

/// Maximum number of pending page requests per peer.
pub(super) const PENDING_PAGES_MAX: usize = 64;

/// Looks up a page of copies in a background task, since the disk may be slow.
pub(super) fn spawn_list_page(
    store: Arc<DiskStore<Buffer>>,
    after_key: Option<CopyKey>,
    limit: u16,
    request_id: u32,
    pending_response: PendingResponse,
) {
    let after_key = after_key.map(ShardKey::from);
    let limit = usize::from(limit.clamp(1, COPIES_PER_PAGE_MAX));
    tokio::spawn(async move {
        let listing_result = store
            .run_blocking(move |store| store.list_copies(after_key, limit))
            .await;
        let result = listing_result.and_then(|inner| inner).map(to_wire_page);
        pending_response.send(StorageResponse::ListedCopies { request_id, result });
    });
}

fn to_wire_page(
    CopyPage {
        copies,
        next_cursor,
    }: CopyPage,
) -> ShardCopyPage {
    let entries = copies.iter().map(
        |StoredCopy {
             key, payload_bytes, ..
         }| (CopyKey::from(key), *payload_bytes),
    );
    ShardCopyPage {
        entries: entries.collect(),
        next: next_cursor.as_ref().map(CopyKey::from),
    }
}
