//! Sweeps all copies on a disk, and tombstones the garbage.
//!
//! Invariant: from the final metadata query until the tombstones are durable, this node confirms no
//! copy on the disk as good.

use super::classify::MapSource;
use super::misplaced::DiskSlots;
use super::progress::RoundStats;
use super::{CollectError, Worker};
use crate::peer::RESPONSE_TIMEOUT;
use crate::store::{DiskStore, MetadataIncarnation, Page, ShardKey, StoredCopy};
use std::pin::pin;
use std::sync::Arc;
use tenfour_rdma::Buffer;
use tenfour_types::Scaled;
use tokio::sync::Notify;
use tokio::time::timeout;

/// Copies per page. Larger pages need fewer metadata queries to filter out the copies that are on
/// their home disk.
const PAGE_COPIES: usize = 4096;
/// Copies per tombstone batch.
const TOMBSTONE_BATCH: usize = 512;

pub(super) struct Sweep<'a> {
    pub(super) worker: &'a Worker,
    pub(super) store: &'a Arc<DiskStore<Buffer>>,
    /// Notified when the disk does not respond.
    pub(super) stall_signal: &'a Notify,
}

impl Sweep<'_> {
    pub(super) async fn run(&self) -> Result<RoundStats, CollectError> {
        let mut round_stats = RoundStats::default();
        let Some(mut incarnation) = self.trusted_incarnation().await? else {
            round_stats.disks_blocked += 1;
            return Ok(round_stats);
        };
        let initial_incarnation = incarnation.clone();
        let slots = DiskSlots::new(&self.worker.metadata.map(), self.store.id());
        let (mut cursor, mut candidates) = (None, Vec::new());
        loop {
            let page = self.read_page(cursor).await?;
            self.worker.limiter.acquire(page.copies.len()).await;
            let misplaced_copies = self.worker.find_misplaced(&slots, page.copies).await?;
            let classification = self
                .worker
                .classify(self.store.id(), &misplaced_copies, MapSource::Cached)
                .await?;
            round_stats.copies_undecided += classification.undecided_count;
            round_stats.copies_unknown += classification.unknown_count;
            candidates.extend(classification.garbage);
            cursor = page.next;
            // Batch the tombstones: a record for one copy takes as much space as a record for
            // seventy.
            while candidates.len() >= TOMBSTONE_BATCH
                || (cursor.is_none() && !candidates.is_empty())
            {
                let rest = candidates.split_off(candidates.len().min(TOMBSTONE_BATCH));
                self.tombstone_garbage(&std::mem::replace(&mut candidates, rest), &mut incarnation)
                    .await?;
            }
            if cursor.is_none() {
                break;
            }
        }
        if incarnation != initial_incarnation {
            self.save_incarnation(incarnation).await?;
        }
        Ok(round_stats)
    }

    /// Waits for a disk operation however long it takes, since it may still take effect. Signals a
    /// stall after the timeout.
    pub(super) async fn await_disk<T>(&self, operation: impl Future<Output = T>) -> T {
        let mut operation = pin!(operation);
        match timeout(RESPONSE_TIMEOUT.scaled(), operation.as_mut()).await {
            Ok(response) => response,
            Err(_) => {
                self.stall_signal.notify_one();
                operation.await
            }
        }
    }

    /// Rechecks the candidates under the lock, and tombstones those that are still garbage.
    async fn tombstone_garbage(
        &self,
        candidates: &[StoredCopy],
        incarnation: &mut MetadataIncarnation,
    ) -> Result<(), CollectError> {
        let tombstone_guard = self.await_disk(self.store.lock_for_tombstoning()).await;
        let classification = self
            .worker
            .classify(self.store.id(), candidates, MapSource::Latest)
            .await?;
        // Check after the queries, which proves that their responses came from the known metadata
        // state.
        self.check_metadata_state(&classification.applied_indexes, incarnation)
            .await?;
        let keys: Vec<ShardKey> = classification.garbage.iter().map(|copy| copy.key).collect();
        self.await_disk(self.store.delete_async(keys)).await?;
        drop(tombstone_guard);
        let bytes = classification
            .garbage
            .iter()
            .map(|copy| copy.record_bytes)
            .sum();
        self.worker
            .counters
            .record_tombstones(classification.garbage.len(), bytes);
        Ok(())
    }

    async fn read_page(&self, cursor: Option<ShardKey>) -> Result<Page, CollectError> {
        Ok(self
            .await_disk(
                self.store
                    .run_blocking(move |store| store.copies(cursor, PAGE_COPIES)),
            )
            .await??)
    }
}
