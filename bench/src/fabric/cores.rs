//! Pins each process of the benchmark to its own core. If two busy-polling processes share a core,
//! even briefly, one cannot respond until the other has stopped spinning, which inflates the
//! latency.

use anyhow::Result;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Restores this thread's previous CPU affinity when dropped.
pub(super) struct AffinityGuard {
    previous_affinity: CpuSet,
    pub(super) peer_core: usize,
}

impl AffinityGuard {
    /// Pins this thread to its first allowed core, and picks the second one for the peer process.
    /// Returns `None` if only one core is allowed.
    pub(super) fn pin_current_thread() -> Result<Option<Self>> {
        let previous_affinity = sched_getaffinity(None)?;
        let mut allowed_cores = (0..CpuSet::MAX_CPU).filter(|cpu| previous_affinity.is_set(*cpu));
        let (Some(own_core), Some(peer_core)) = (allowed_cores.next(), allowed_cores.next()) else {
            return Ok(None);
        };
        pin_to_core(own_core)?;
        Ok(Some(Self {
            previous_affinity,
            peer_core,
        }))
    }
}

impl Drop for AffinityGuard {
    fn drop(&mut self) {
        // On failure the thread stays pinned, which only affects performance.
        let _ = sched_setaffinity(None, &self.previous_affinity);
    }
}

/// Pins this thread to a core.
pub(super) fn pin_to_core(core_id: usize) -> Result<()> {
    let mut cpu_set = CpuSet::new();
    cpu_set.set(core_id);
    Ok(sched_setaffinity(None, &cpu_set)?)
}
