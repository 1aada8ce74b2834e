//! Counters for object handles, and for objects loaded into gateway memory.
//!
//! In the native RDMA protocol, a client opens a handle to read an object repeatedly. The gateway
//! can also load a copy of the object into its memory. The client then reads that copy with
//! one-sided RDMA.

use std::sync::atomic::AtomicU64;

/// Fields whose names start with `open_` are gauges. The others are cumulative counters.
#[derive(Debug, Default)]
pub struct HandleCounters {
    pub open_handles: AtomicU64,
    /// Total size of the objects that open handles refer to.
    pub pinned_object_bytes: AtomicU64,
    /// Gateway memory currently used by in-memory object copies.
    pub in_memory_copy_bytes: AtomicU64,
    pub handles_opened_total: AtomicU64,
    /// Requests to open a handle that were rejected because they exceeded the user's limits.
    pub rejected_opens: AtomicU64,
    /// Handles that were closed because their user lost permission to read the object.
    pub revoked_handles: AtomicU64,
    pub loaded_copies: AtomicU64,
    /// Requests to load an object into gateway memory that were declined for lack of memory.
    pub declined_loads: AtomicU64,
    /// In-memory object copies that were evicted to make space for another user's copy.
    pub evicted_copies: AtomicU64,
}

impl HandleCounters {
    pub(super) fn named_values(&self) -> [(&'static str, &AtomicU64); 9] {
        [
            ("open_handles", &self.open_handles),
            ("open_pinned_bytes", &self.pinned_object_bytes),
            ("open_loaded_bytes", &self.in_memory_copy_bytes),
            ("handles_opened", &self.handles_opened_total),
            ("handles_rejected", &self.rejected_opens),
            ("handles_revoked", &self.revoked_handles),
            ("copies_loaded", &self.loaded_copies),
            ("copies_declined", &self.declined_loads),
            ("copies_evicted", &self.evicted_copies),
        ]
    }
}
