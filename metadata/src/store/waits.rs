//! Tracks how long a metadata group's Raft core (openraft's main task) has been blocked on log I/O.
//! Such a period is a *stall*. The core does no other work during a stall, so a leader with a hung
//! disk must be replaced.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Tracks the stalls of one group. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct StallTracker(Arc<Mutex<StallState>>);

#[derive(Default)]
struct StallState {
    pending_operation_count: usize,
    stalled_since: Option<Instant>,
}

/// Counts as a pending log operation until dropped.
pub(crate) struct StallGuard(StallTracker);

impl StallTracker {
    pub(super) fn start_operation(&self) -> StallGuard {
        let mut state = self.0.lock();
        state.pending_operation_count += 1;
        state.stalled_since.get_or_insert_with(Instant::now);
        StallGuard(self.clone())
    }

    /// Returns how long log operations have been pending without any of them completing, or zero if
    /// none is pending.
    pub(super) fn stall_duration(&self) -> Duration {
        self.0
            .lock()
            .stalled_since
            .map_or(Duration::ZERO, |stall_start| stall_start.elapsed())
    }
}

impl Drop for StallGuard {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.pending_operation_count -= 1;
        state.stalled_since = (state.pending_operation_count > 0).then(Instant::now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_lasts_until_all_guards_drop() {
        let tracker = StallTracker::default();
        assert_eq!(tracker.stall_duration(), Duration::ZERO);
        let first_guard = tracker.start_operation();
        let second_guard = tracker.start_operation();
        std::thread::sleep(Duration::from_millis(2));
        assert!(tracker.stall_duration() >= Duration::from_millis(2));
        drop(first_guard);
        assert!(tracker.0.lock().stalled_since.is_some());
        drop(second_guard);
        assert_eq!(tracker.stall_duration(), Duration::ZERO);
    }
}
