//! Counts the stripes that were encoded or rebuilt on the GPU (the *device*) and on the CPU. The
//! counts are used only for reporting.

use std::sync::atomic::{AtomicU64, Ordering};

/// Cumulative counts of where stripes were processed.
#[derive(Debug, Default)]
pub(crate) struct OffloadCounters {
    /// Stripes encoded or rebuilt on the device.
    pub(crate) stripes: AtomicU64,
    /// Data bytes in the stripes that the device processed.
    pub(crate) bytes: AtomicU64,
    /// Stripes that ran on the CPU because the device was disabled or had no free stripe buffer.
    pub(crate) gpu_unavailable_stripes: AtomicU64,
    /// Stripes that were submitted to the device, but had to be redone on the CPU because the
    /// device failed.
    pub(crate) gpu_failed_stripes: AtomicU64,
    /// Stripes that were sent straight to the CPU, without trying the device.
    pub(crate) direct_cpu_stripes: AtomicU64,
}

impl OffloadCounters {
    /// Returns each counter's metric name and value.
    pub(crate) fn snapshot(&self) -> [(&'static str, u64); 5] {
        let value_of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        [
            ("gpu_stripes", value_of(&self.stripes)),
            ("gpu_bytes", value_of(&self.bytes)),
            ("gpu_declined", value_of(&self.gpu_unavailable_stripes)),
            ("gpu_taken_over", value_of(&self.gpu_failed_stripes)),
            ("gpu_not_chosen", value_of(&self.direct_cpu_stripes)),
        ]
    }
}
