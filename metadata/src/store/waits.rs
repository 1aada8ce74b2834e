//! Since when a group's Raft core waits for its log: it does nothing else meanwhile, and a leader whose disk hangs has to be replaced.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Of one group. A clone is the same.
#[derive(Clone, Default)]
pub(super) struct StallTracker(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    count: usize,
    since: Option<Instant>,
}

/// Something is waited for until this is dropped.
pub(crate) struct StallGuard(StallTracker);

impl StallTracker {
    pub(super) fn begin(&self) -> StallGuard {
        let mut state = self.0.lock();
        state.count += 1;
        state.since.get_or_insert_with(Instant::now);
        StallGuard(self.clone())
    }

    /// For how long it has waited without a pause.
    pub(super) fn duration(&self) -> Duration {
        self.0.lock().since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Drop for StallGuard {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.count -= 1;
        state.since = (state.count > 0).then(Instant::now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_lasts_until_all_guards_drop() {
        let waits = StallTracker::default();
        assert_eq!(waits.duration(), Duration::ZERO);
        let (first, second) = (waits.begin(), waits.begin());
        std::thread::sleep(Duration::from_millis(2));
        assert!(waits.duration() >= Duration::from_millis(2));
        drop(first);
        assert!(waits.0.lock().since.is_some());
        drop(second);
        assert_eq!(waits.duration(), Duration::ZERO);
    }
}
