//! The registered memory, divided among the peers.

use crate::store::fetch_buffer_bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tenfour_rdma::{Buffer, Domain, LeaseError, Pool};
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::record::RECORD_BYTES_MAX;

/// The least registered memory: a slot, and a fetch of the largest shard.
pub const STAGING_BYTES_MIN: usize = 4 * (RECORD_BYTES_MAX + fetch_buffer_bytes(SHARD_BYTES_MAX));

/// The registered memory, and how many more staging slots it has room for. The last quarter of them goes to as many peers, so that far more
/// are let in than get all that they may have.
#[derive(Clone)]
pub(super) struct Staging {
    pub(super) domain: Domain,
    free_slots: Arc<AtomicUsize>,
    single_slot_threshold: usize,
}

impl Staging {
    pub(super) fn new(domain: Domain) -> Self {
        let slots = domain.pool().capacity_bytes() / 4 * 3 / RECORD_BYTES_MAX;
        Self { domain, free_slots: Arc::new(AtomicUsize::new(slots)), single_slot_threshold: slots / 4 }
    }

    /// Reserves memory for at most `most` slots; for none only who wants none.
    pub(super) fn reserve(&self, max_slots: u16) -> Option<SlotReservation> {
        let mut slots = 0;
        let taken = self.free_slots.fetch_update(Ordering::AcqRel, Ordering::Acquire, |free_slots| {
            slots = usize::from(max_slots).min(free_slots.saturating_sub(self.single_slot_threshold).max(1));
            free_slots.checked_sub(slots)
        });
        taken.ok().map(|_| SlotReservation { staging: self.clone(), slots })
    }
}

/// A peer's share of the staging memory; given back when dropped.
pub(super) struct SlotReservation {
    staging: Staging,
    slots: usize,
}

impl SlotReservation {
    /// The memory of the slots, as far as there is some now. That of the first one is waited for: a peer gets no more as long as its connection
    /// lasts, and without any it could store nothing.
    pub(super) async fn memory(&self, pool: &Pool) -> Result<Vec<Buffer>, LeaseError> {
        let mut memory = Vec::with_capacity(self.slots);
        if self.slots > 0 {
            memory.push(pool.lease(RECORD_BYTES_MAX).await?);
        }
        while memory.len() < self.slots
            && let Some(more) = pool.try_lease(RECORD_BYTES_MAX)
        {
            memory.push(more);
        }
        Ok(memory)
    }
}

impl Drop for SlotReservation {
    fn drop(&mut self) {
        self.staging.free_slots.fetch_add(self.slots, Ordering::AcqRel);
    }
}
