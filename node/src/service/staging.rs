//! Divides the RDMA-registered staging memory into staging slots, and allots them to peers. A
//! staging slot is a buffer into which a peer writes one shard at a time.

use crate::store::fetch_buffer_bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tenfour_rdma::Connection;
use tenfour_rdma::{Buffer, Domain, LeaseError, Pool};
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::record::RECORD_BYTES_MAX;
use tokio::sync::watch;
use tokio::time::Instant;

/// Minimum size of the registered memory: enough for four staging slots and four fetch buffers,
/// each sized for the largest shard.
pub const STAGING_BYTES_MIN: usize = 4 * (RECORD_BYTES_MAX + fetch_buffer_bytes(SHARD_BYTES_MAX));

/// A peer counts as busy for this long after it has asked for more slots.
const DEMAND_TTL: Duration = Duration::from_secs(1);

/// The registered staging memory, and how much of it is allotted to peers.
///
/// A new peer gets several slots, or a single one once only a quarter of the memory is left. It can
/// then borrow more, up to an equal share among the busy peers. If memory runs short, all peers that
/// have borrowed before are asked to return what they can spare.
#[derive(Clone)]
pub(super) struct StagingMemory {
    pub(super) domain: Domain,
    /// Three quarters of the pool. The rest serves fetches.
    budget_bytes: usize,
    free_bytes: Arc<AtomicUsize>,
    /// When each busy peer last asked for slots, by connection id.
    demands: Arc<Mutex<HashMap<u64, Instant>>>,
    /// Announces a shortage, with the share of a busy peer in bytes.
    recalls: watch::Sender<u64>,
}

impl StagingMemory {
    pub(super) fn new(domain: Domain) -> Self {
        let budget_bytes = domain.pool().capacity_bytes() / 4 * 3;
        Self {
            domain,
            budget_bytes,
            free_bytes: Arc::new(AtomicUsize::new(budget_bytes)),
            demands: Arc::default(),
            recalls: watch::Sender::new(0),
        }
    }

    /// Reserves up to `max_slots` slots, and at least one unless `max_slots` is zero. Returns `None`
    /// if no slot is free.
    pub(super) fn reserve_slots(&self, max_slots: u16) -> Option<SlotReservation> {
        let max_slots = usize::from(max_slots);
        let single_slot_threshold = self.budget_bytes / RECORD_BYTES_MAX / 4 * RECORD_BYTES_MAX;
        let mut slot_count = self.take(max_slots, RECORD_BYTES_MAX, single_slot_threshold);
        if slot_count < max_slots {
            self.recall(self.share_bytes(None));
        }
        if slot_count == 0 {
            slot_count = self.take(max_slots.min(1), RECORD_BYTES_MAX, 0);
        }
        (slot_count > 0 || max_slots == 0).then(|| SlotReservation {
            staging: self.clone(),
            slot_count,
            bytes: slot_count * RECORD_BYTES_MAX,
        })
    }

    /// Takes up to `max_count` slots, leaving `bytes_to_leave` free. Returns how many it took.
    fn take(&self, max_count: usize, slot_bytes: usize, bytes_to_leave: usize) -> usize {
        let mut count = 0;
        let _ = self
            .free_bytes
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, |free_bytes| {
                count = max_count.min(free_bytes.saturating_sub(bytes_to_leave) / slot_bytes);
                Some(free_bytes - count * slot_bytes)
            });
        count
    }

    /// Returns a busy peer's share, after recording that `connection_id` is busy.
    fn share_bytes(&self, connection_id: Option<u64>) -> usize {
        let mut demands = self.demands.lock();
        demands.retain(|_, asked_at| asked_at.elapsed() < DEMAND_TTL);
        demands.extend(connection_id.map(|id| (id, Instant::now())));
        self.budget_bytes / 4 * 3 / demands.len().max(1)
    }

    fn recall(&self, share_bytes: usize) {
        self.recalls.send_replace(share_bytes as u64);
    }
}

/// A peer's share of the staging memory, released on drop.
pub(super) struct SlotReservation {
    staging: StagingMemory,
    /// The number of slots that the peer got when it connected.
    slot_count: usize,
    bytes: usize,
}

impl SlotReservation {
    /// Allocates buffers for the reserved slots. Waits for the first buffer, but takes the others
    /// only if they are free now.
    ///
    /// The wait is needed because a peer gets buffers only when it connects. A peer that got none
    /// could never store a shard.
    pub(super) async fn lease_buffers(&self, pool: &Pool) -> Result<Vec<Buffer>, LeaseError> {
        let mut buffers = Vec::with_capacity(self.slot_count);
        if self.slot_count > 0 {
            buffers.push(pool.lease(RECORD_BYTES_MAX).await?);
        }
        while buffers.len() < self.slot_count
            && let Some(buffer) = pool.try_lease(RECORD_BYTES_MAX)
        {
            buffers.push(buffer);
        }
        Ok(buffers)
    }

    /// Allocates up to `max_count` more slots, within the peer's share. If other peers hold the
    /// memory, asks them to return some.
    pub(super) fn borrow(
        &mut self,
        connection: &Connection,
        max_count: usize,
        slot_bytes: usize,
    ) -> Vec<Buffer> {
        let staging = &self.staging;
        let share_bytes = staging.share_bytes(Some(connection.id()));
        let wanted_count = max_count.min(share_bytes.saturating_sub(self.bytes) / slot_bytes);
        // Loans leave a sixteenth for peers that connect later.
        let count = staging.take(wanted_count, slot_bytes, staging.budget_bytes / 16);
        if count < wanted_count {
            staging.recall(share_bytes);
        }
        let buffers: Vec<Buffer> = (0..count)
            .map_while(|_| connection.pool().try_lease(slot_bytes))
            .collect();
        self.bytes += count * slot_bytes;
        self.release((count - buffers.len()) * slot_bytes);
        buffers
    }

    pub(super) fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.staging.free_bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    pub(super) fn subscribe_to_recalls(&self) -> watch::Receiver<u64> {
        self.staging.recalls.subscribe()
    }
}

impl Drop for SlotReservation {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}
