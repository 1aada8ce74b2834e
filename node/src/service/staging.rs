//! Divides the registered staging memory among peers.

use crate::store::fetch_buffer_bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tenfour_rdma::{Buffer, Domain, LeaseError, Pool};
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::record::RECORD_BYTES_MAX;

/// Minimum size of the registered memory: enough for a slot and a fetch of the largest shard.
pub const STAGING_BYTES_MIN: usize = 4 * (RECORD_BYTES_MAX + fetch_buffer_bytes(SHARD_BYTES_MAX));

/// The registered memory and its number of free staging slots. The last quarter of the slots is
/// handed out one per peer, so that late peers can still connect when there is no longer enough for
/// a full allowance.
#[derive(Clone)]
pub(super) struct Staging {
    pub(super) domain: Domain,
    free_slots: Arc<AtomicUsize>,
    single_slot_threshold: usize,
}

impl Staging {
    pub(super) fn new(domain: Domain) -> Self {
        let slots = domain.pool().capacity_bytes() / 4 * 3 / RECORD_BYTES_MAX;
        Self {
            domain,
            free_slots: Arc::new(AtomicUsize::new(slots)),
            single_slot_threshold: slots / 4,
        }
    }

    /// Reserves up to `max_slots` slots, and at least one unless `max_slots` is zero. Returns
    /// `None` if none is free.
    pub(super) fn reserve(&self, max_slots: u16) -> Option<SlotReservation> {
        let mut slots = 0;
        let result =
            self.free_slots
                .fetch_update(Ordering::AcqRel, Ordering::Acquire, |free_slots| {
                    slots = usize::from(max_slots)
                        .min(free_slots.saturating_sub(self.single_slot_threshold).max(1));
                    free_slots.checked_sub(slots)
                });
        result.ok().map(|_| SlotReservation {
            staging: self.clone(),
            slot_count: slots,
        })
    }
}

/// A peer's share of the staging memory, released on drop.
pub(super) struct SlotReservation {
    staging: Staging,
    slot_count: usize,
}

impl SlotReservation {
    /// Leases as many slot buffers as are available now. Waits for the first buffer, because a peer
    /// gets no further buffers during its connection and cannot store anything without one.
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
            .free_slots
            .fetch_add(self.slot_count, Ordering::AcqRel);
    }
}
