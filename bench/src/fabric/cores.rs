//! Pins each of the benchmark's two busy-polling processes to its own core. On a shared core, one
//! process could not respond until the other had stopped spinning, which would inflate the latency.

use anyhow::Result;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Restores this thread's previous CPU affinity when dropped.
pub(super) struct AffinityGuard {
    previous_affinity: CpuSet,
    pub(super) peer_core_id: usize,
}

impl AffinityGuard {
    /// Pins this thread to its first allowed core, and picks the second one for the peer process.
    /// Returns `None` if only one core is allowed.
    pub(super) fn pin_current_thread() -> Result<Option<Self>> {
        let previous_affinity = sched_getaffinity(None)?;
        let mut allowed_core_ids =
            (0..CpuSet::MAX_CPU).filter(|cpu| previous_affinity.is_set(*cpu));
        let (Some(own_core_id), Some(peer_core_id)) =
            (allowed_core_ids.next(), allowed_core_ids.next())
        else {
            return Ok(None);
        };
        pin_to_core(own_core_id)?;
        Ok(Some(Self {
            previous_affinity,
            peer_core_id,
        }))
    }
}

impl Drop for AffinityGuard {
    fn drop(&mut self) {
        // On failure the thread stays pinned, which only affects performance.
        let _ = sched_setaffinity(None, &self.previous_affinity);
    }
}

pub(super) fn pin_to_core(core_id: usize) -> Result<()> {
    let mut cpu_set = CpuSet::new();
    cpu_set.set(core_id);
    Ok(sched_setaffinity(None, &cpu_set)?)
}
