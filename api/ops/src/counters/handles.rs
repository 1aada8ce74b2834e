//! Counters of open objects and of their copies for one-sided reads.

use std::sync::atomic::AtomicU64;

/// The names of the gauges start with `open_`.
#[derive(Debug, Default)]
pub struct HandleCounters {
    pub open_handles: AtomicU64,
    /// Sum of the sizes of the open handles' objects.
    pub open_pinned_bytes: AtomicU64,
    /// Memory of the loaded copies.
    pub open_loaded_bytes: AtomicU64,
    pub opens: AtomicU64,
    /// Opens that exceeded a user's limits.
    pub rejected_opens: AtomicU64,
    /// Handles that ended because their user lost the right to read the object.
    pub revocations: AtomicU64,
    pub loads: AtomicU64,
    /// Loads for which there was no memory.
    pub declined_loads: AtomicU64,
    /// Copies that were evicted for another user's.
    pub evictions: AtomicU64,
}

impl HandleCounters {
    pub(super) fn named_values(&self) -> [(&'static str, &AtomicU64); 9] {
        [
            ("open_handles", &self.open_handles),
            ("open_pinned_bytes", &self.open_pinned_bytes),
            ("open_loaded_bytes", &self.open_loaded_bytes),
            ("handles_opened", &self.opens),
            ("handles_rejected", &self.rejected_opens),
            ("handles_revoked", &self.revocations),
            ("copies_loaded", &self.loads),
            ("copies_declined", &self.declined_loads),
            ("copies_evicted", &self.evictions),
        ]
    }
}
