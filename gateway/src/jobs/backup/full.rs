//! The full backup that this gateway stores beside the increments, and when it makes way for another.

use super::BackupError;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tenfour_metadata_client::api::BackupInfo;
use tokio::task::JoinSet;

/// At most one. It ends with this.
#[derive(Default)]
pub(super) struct FullTask {
    task: JoinSet<Result<BackupInfo, BackupError>>,
    /// Its number, once it has one.
    number: Arc<AtomicU64>,
    /// Increments were taken meanwhile when it was begun, so it takes its time.
    is_slow: bool,
}

impl FullTask {
    /// Begins one, which notes its number.
    pub(super) fn begin<F>(is_slow: bool, store: impl FnOnce(Arc<AtomicU64>) -> F) -> Self
    where
        F: Future<Output = Result<BackupInfo, BackupError>> + Send + 'static,
    {
        let (mut task, number) = (JoinSet::new(), Arc::<AtomicU64>::default());
        task.spawn(store(Arc::clone(&number)));
        Self { task, number, is_slow }
    }

    pub(super) fn is_under_way(&self) -> bool {
        !self.task.is_empty()
    }

    /// What became of it, and its number, when it has ended.
    pub(super) fn ended(&mut self) -> Option<(u64, Option<BackupError>)> {
        let ended = self.task.try_join_next()?;
        Some((self.number(), ended.ok().and_then(Result::err)))
    }

    /// Gives up a slow one when no increment can be taken any more, as after a split. Until it was whole there would be no new backup, and none could
    /// follow on it then. Its number.
    pub(super) fn make_way(&mut self, can_follow: bool) -> Option<u64> {
        let is_in_the_way = self.is_slow && !can_follow && self.is_under_way();
        is_in_the_way.then(|| std::mem::take(self).number())
    }

    fn number(&self) -> u64 {
        self.number.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;

    #[tokio::test]
    async fn a_slow_one_makes_way_as_soon_as_no_increment_can_be_taken_beside_it() {
        for is_slow in [true, false] {
            let alive = Arc::new(());
            let held = Arc::clone(&alive);
            let mut full = FullTask::begin(is_slow, |number| async move {
                number.store(7, Ordering::Relaxed);
                let _held = held;
                pending().await
            });
            tokio::task::yield_now().await;
            assert_eq!(full.make_way(true), None, "increments go on");
            assert_eq!(full.make_way(false), is_slow.then_some(7));
            tokio::task::yield_now().await;
            assert_eq!(
                (full.is_under_way(), Arc::strong_count(&alive)),
                (!is_slow, 1 + usize::from(!is_slow))
            );
            assert!(full.ended().is_none());
        }
    }
}
