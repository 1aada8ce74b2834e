//! Counters for *adopted* memory: externally owned memory that the connections of an RDMA `Domain`
//! use in place.

use std::sync::atomic::{AtomicU64, Ordering};

/// A snapshot of a domain's use of externally owned memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AdoptedMemoryStats {
    /// Bytes of externally owned memory that the domain currently uses.
    pub adopted_bytes: u64,
    /// Number of memory registrations with RDMA devices since the domain was opened.
    pub registrations: u64,
    /// Number of zero-copy transfers, in which an RDMA device accesses externally owned memory in
    /// place. On a `verbs` connection, this counts each RDMA WRITE from such memory, and each time
    /// that the peer is granted access to such memory.
    pub device_transfers: u64,
    /// Total bytes moved by the zero-copy transfers (not an amount of device memory).
    pub device_bytes: u64,
}

/// The live counters behind `AdoptedMemoryStats`.
#[derive(Default)]
pub(crate) struct AdoptedMemoryCounters {
    adopted_bytes: AtomicU64,
    registrations: AtomicU64,
    zero_copy_transfer_count: AtomicU64,
    zero_copy_bytes: AtomicU64,
}

impl AdoptedMemoryCounters {
    pub(super) fn record_adopted(&self, bytes: usize) {
        self.adopted_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn record_released(&self, bytes: usize) {
        self.adopted_bytes
            .fetch_sub(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn record_zero_copy_transfer(&self, bytes: usize) {
        self.zero_copy_transfer_count
            .fetch_add(1, Ordering::Relaxed);
        self.zero_copy_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn snapshot(&self) -> AdoptedMemoryStats {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        AdoptedMemoryStats {
            adopted_bytes: load(&self.adopted_bytes),
            registrations: load(&self.registrations),
            device_transfers: load(&self.zero_copy_transfer_count),
            device_bytes: load(&self.zero_copy_bytes),
        }
    }
}

impl AdoptedMemoryCounters {
    pub(crate) fn record_registration(&self) {
        self.registrations.fetch_add(1, Ordering::Relaxed);
    }
}
