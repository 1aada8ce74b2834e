//! Sweeps all copies on a disk, and tombstones the garbage.
//!
//! Invariant: from the final metadata query until the tombstones are durable, this node confirms no
//! copy on the disk as good.

use super::classify::MapSource;
use super::misplaced::TargetSlots;
use super::progress::RoundStats;
use super::{CollectError, Worker};
use crate::peer::RESPONSE_TIMEOUT;
use crate::store::{MetadataIncarnation, Page, ShardKey, StoredCopy, Target};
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
    pub(super) target: &'a Arc<Target<Buffer>>,
    /// Notified when the disk does not respond.
    pub(super) stall_signal: &'a Notify,
}

impl Sweep<'_> {
    pub(super) async fn run(&self) -> Result<RoundStats, CollectError> {
        let mut round = RoundStats::default();
        let Some(mut incarnation) = self.trusted_incarnation().await? else {
            round.targets_blocked += 1;
            return Ok(round);
        };
        let initial_incarnation = incarnation.clone();
        let slots = TargetSlots::new(&self.worker.metadata.map(), self.target.id());
        let (mut after, mut candidates) = (None, Vec::new());
        loop {
            let page = self.read_page(after).await?;
            self.worker.limiter.acquire(page.copies.len()).await;
            let misplaced = self.worker.misplaced(&slots, page.copies).await?;
            let classified = self
                .worker
                .classify(self.target.id(), &misplaced, MapSource::Cached)
                .await?;
            round.copies_open += classified.undecided;
            round.copies_unknown += classified.unknown;
            candidates.extend(classified.garbage);
            after = page.next;
            // Batch the tombstones: a record for one copy takes as much space as a record for
            // seventy.
            while candidates.len() >= TOMBSTONE_BATCH || (after.is_none() && !candidates.is_empty())
            {
                let rest = candidates.split_off(candidates.len().min(TOMBSTONE_BATCH));
                self.tombstone_garbage(&std::mem::replace(&mut candidates, rest), &mut incarnation)
                    .await?;
            }
            if after.is_none() {
                break;
            }
        }
        if incarnation != initial_incarnation {
            self.save_incarnation(incarnation).await?;
        }
        Ok(round)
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
        let tombstone_guard = self.await_disk(self.target.lock_for_tombstoning()).await;
        let classified = self
            .worker
            .classify(self.target.id(), candidates, MapSource::Latest)
            .await?;
        // Check after the queries, which proves that their responses came from the known metadata
        // state.
        self.check_metadata_state(&classified.applied, incarnation)
            .await?;
        let keys: Vec<ShardKey> = classified.garbage.iter().map(|copy| copy.key).collect();
        self.await_disk(self.target.delete_async(keys)).await?;
        drop(tombstone_guard);
        let bytes = classified
            .garbage
            .iter()
            .map(|copy| copy.record_bytes)
            .sum();
        self.worker
            .counters
            .record_tombstones(classified.garbage.len(), bytes);
        Ok(())
    }

    async fn read_page(&self, after: Option<ShardKey>) -> Result<Page, CollectError> {
        Ok(self
            .await_disk(
                self.target
                    .run_blocking(move |target| target.copies(after, PAGE_COPIES)),
            )
            .await??)
    }
}
