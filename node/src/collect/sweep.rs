//! Sweeps one disk: scans all its stored shards (*copies*), and tombstones the garbage in batches.
//!
//! Invariant: the sweep holds the disk's tombstoning lock from the last metadata query for a batch
//! until that batch's tombstones are durable. While the lock is held, this node cannot tell repair
//! that a copy on the disk exists.

use super::classify::MapSource;
use super::misplaced::DiskSlots;
use super::progress::SweepStats;
use super::{GcError, GcWorker};
use crate::peer::RESPONSE_TIMEOUT;
use crate::store::{CopyPage, DiskStore, MetadataIncarnation, ShardKey, StoredCopy};
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use tenfour_rdma::Buffer;
use tenfour_types::{Digest, Scaled, ShardIndex, StripeId};
use tokio::sync::Notify;
use tokio::time::timeout;

/// Number of copies read from the shard index per page. Larger pages need fewer metadata queries in
/// `find_copies_needing_lookup`.
const COPIES_PER_PAGE: usize = 4096;
/// The same when looking for given stripes, which mostly have neighbouring ids.
const COPIES_PER_SEEK: usize = 64;
/// Copies per tombstone batch.
const TOMBSTONE_BATCH_SIZE: usize = 512;

pub(super) struct DiskSweep<'a> {
    pub(super) worker: &'a GcWorker,
    pub(super) store: &'a Arc<DiskStore<Buffer>>,
    /// Notified when a disk operation exceeds `RESPONSE_TIMEOUT`, so that the collector can move on
    /// to the next disk.
    pub(super) stall_signal: &'a Notify,
    /// False beside the disk's full sweep, which must remain the only writer of that file.
    pub(super) saves_incarnation: bool,
}

impl DiskSweep<'_> {
    pub(super) async fn run(&self) -> Result<SweepStats, GcError> {
        let mut sweep_stats = SweepStats::default();
        let Some(mut metadata_incarnation) = self.load_or_adopt_incarnation().await? else {
            sweep_stats.suspended_disk_count += 1;
            return Ok(sweep_stats);
        };
        let initial_incarnation = metadata_incarnation.clone();
        let home_slots = DiskSlots::new(&self.worker.metadata.map(), self.store.id());
        let mut cursor = None;
        let mut garbage_candidates = Vec::new();
        loop {
            let page = self.read_copy_page(cursor, COPIES_PER_PAGE).await?;
            self.worker.job.throttle(page.copies.len()).await;
            let copies_needing_lookup = self
                .worker
                .find_copies_needing_lookup(&home_slots, page.copies)
                .await?;
            let classification = self
                .worker
                .classify_copies(self.store.id(), &copies_needing_lookup, MapSource::Cached)
                .await?;
            sweep_stats.undecided_copy_count += classification.undecided_count;
            sweep_stats.unknown_copy_count += classification.unknown_count;
            garbage_candidates.extend(classification.garbage_copies);
            cursor = page.next_cursor;
            // Write tombstones in batches to save space: an on-disk tombstone record has a fixed
            // size, and can list about seventy copies.
            while garbage_candidates.len() >= TOMBSTONE_BATCH_SIZE
                || (cursor.is_none() && !garbage_candidates.is_empty())
            {
                let remaining_candidates = garbage_candidates
                    .split_off(garbage_candidates.len().min(TOMBSTONE_BATCH_SIZE));
                self.tombstone_garbage(
                    &std::mem::replace(&mut garbage_candidates, remaining_candidates),
                    &mut metadata_incarnation,
                )
                .await?;
            }
            if cursor.is_none() {
                break;
            }
        }
        if metadata_incarnation != initial_incarnation {
            self.save_incarnation(metadata_incarnation).await?;
        }
        Ok(sweep_stats)
    }

    /// Like `run`, but skips the parts of the shard index that hold none of these stripes.
    pub(super) async fn run_for_stripes(
        &self,
        stripe_ids: &BTreeSet<StripeId>,
    ) -> Result<(), GcError> {
        let Some(mut incarnation) = self.load_or_adopt_incarnation().await? else {
            return Ok(());
        };
        let mut candidates = Vec::new();
        let mut cursor = None;
        let mut next_stripe = stripe_ids.first();
        while let Some(&stripe) = next_stripe {
            let digest = Digest([0; 16]);
            let stripe_start = ShardIndex::new(0).map(|index| ShardKey {
                stripe,
                index,
                digest,
            });
            let mut page = self
                .read_copy_page(cursor.max(stripe_start), COPIES_PER_SEEK)
                .await?;
            page.copies
                .retain(|copy| stripe_ids.contains(&copy.key.stripe));
            candidates.append(&mut page.copies);
            cursor = page.next_cursor;
            next_stripe = cursor.and_then(|key| stripe_ids.range(key.stripe..).next());
        }
        for batch in candidates.chunks(TOMBSTONE_BATCH_SIZE) {
            self.tombstone_garbage(batch, &mut incarnation).await?;
        }
        Ok(())
    }

    /// Waits for a disk operation, and notifies `stall_signal` after `RESPONSE_TIMEOUT`. Keeps
    /// waiting after that, since the operation may still take effect.
    pub(super) async fn await_reporting_stall<T>(&self, operation: impl Future<Output = T>) -> T {
        let mut operation = pin!(operation);
        match timeout(RESPONSE_TIMEOUT.scaled(), operation.as_mut()).await {
            Ok(output) => output,
            Err(_) => {
                self.stall_signal.notify_one();
                operation.await
            }
        }
    }

    /// Takes the disk's tombstoning lock, checks the candidates again, and tombstones those that
    /// are still garbage.
    async fn tombstone_garbage(
        &self,
        garbage_candidates: &[StoredCopy],
        metadata_incarnation: &mut MetadataIncarnation,
    ) -> Result<(), GcError> {
        let tombstone_guard = self
            .await_reporting_stall(self.store.lock_for_tombstoning())
            .await;
        let classification = self
            .worker
            .classify_copies(self.store.id(), garbage_candidates, MapSource::Latest)
            .await?;
        // Check for a metadata reset or rollback only now, after the queries. A check before them
        // would miss a reset between the check and the queries.
        self.verify_and_advance_incarnation(&classification.applied_indexes, metadata_incarnation)
            .await?;
        let keys: Vec<ShardKey> = classification
            .garbage_copies
            .iter()
            .map(|copy| copy.key)
            .collect();
        self.await_reporting_stall(self.store.delete_async(keys))
            .await?;
        drop(tombstone_guard);
        let tombstoned_bytes = classification
            .garbage_copies
            .iter()
            .map(|copy| copy.record_bytes)
            .sum();
        self.worker
            .counters
            .record_tombstones(classification.garbage_copies.len(), tombstoned_bytes);
        Ok(())
    }

    async fn read_copy_page(
        &self,
        cursor: Option<ShardKey>,
        limit: usize,
    ) -> Result<CopyPage, GcError> {
        Ok(self
            .await_reporting_stall(
                self.store
                    .run_blocking(move |store| store.list_copies(cursor, limit)),
            )
            .await??)
    }
}
