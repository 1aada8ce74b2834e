//! Divides the RDMA-registered staging memory into staging slots, and allots them to peers. A
//! staging slot is a buffer into which a peer writes one shard at a time.

use crate::store::fetch_buffer_bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tenfour_rdma::{Buffer, Domain, LeaseError, Pool};
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::record::RECORD_BYTES_MAX;

/// Minimum size of the registered memory: enough for four staging slots and four fetch buffers,
/// each sized for the largest shard.
pub const STAGING_BYTES_MIN: usize = 4 * (RECORD_BYTES_MAX + fetch_buffer_bytes(SHARD_BYTES_MAX));

/// The registered staging memory, and the number of unreserved staging slots in it.
///
/// Once only a quarter of the slots remain, each new peer gets a single slot. This leaves slots for
/// peers that connect later.
#[derive(Clone)]
pub(super) struct StagingMemory {
    pub(super) domain: Domain,
    free_slot_count: Arc<AtomicUsize>,
    single_slot_threshold: usize,
}

impl StagingMemory {
    pub(super) fn new(domain: Domain) -> Self {
        let slot_count = domain.pool().capacity_bytes() / 4 * 3 / RECORD_BYTES_MAX;
        Self {
            domain,
            free_slot_count: Arc::new(AtomicUsize::new(slot_count)),
            single_slot_threshold: slot_count / 4,
        }
    }

    /// Reserves up to `max_slots` slots, and at least one unless `max_slots` is zero. Returns
    /// `None` if no slot is free.
    pub(super) fn reserve_slots(&self, max_slots: u16) -> Option<SlotReservation> {
        let mut slot_count = 0;
        let result = self.free_slot_count.fetch_update(
            Ordering::AcqRel,
            Ordering::Acquire,
            |free_slot_count| {
                slot_count = usize::from(max_slots).min(
                    free_slot_count
                        .saturating_sub(self.single_slot_threshold)
                        .max(1),
                );
                free_slot_count.checked_sub(slot_count)
            },
        );
        result.ok().map(|_| SlotReservation {
            staging: self.clone(),
            slot_count,
        })
    }
}

/// A peer's share of the staging memory, released on drop.
pub(super) struct SlotReservation {
    staging: StagingMemory,
    slot_count: usize,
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
}

impl Drop for SlotReservation {
    fn drop(&mut self) {
        self.staging
            .free_slot_count
            .fetch_add(self.slot_count, Ordering::AcqRel);
    }
}
