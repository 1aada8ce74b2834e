//! The background task that takes a full backup while incremental backups continue.

use super::BackupError;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tenfour_metadata_client::api::BackupInfo;
use tokio::task::JoinSet;

/// Holds at most one running full backup, which is aborted on drop.
#[derive(Default)]
pub(super) struct FullBackupTask {
    join_set: JoinSet<Result<BackupInfo, BackupError>>,
    /// The running backup's number, or 0 until that number is allocated.
    backup_number: Arc<AtomicU64>,
    /// Whether the backup runs at a low rate. A backup is throttled if incremental backups were
    /// possible when it started, because they protect new changes while it runs.
    is_throttled: bool,
}

impl FullBackupTask {
    /// Spawns `run_backup`, which must write the backup's number to the `AtomicU64` that it is
    /// given.
    pub(super) fn start<F>(is_throttled: bool, run_backup: impl FnOnce(Arc<AtomicU64>) -> F) -> Self
    where
        F: Future<Output = Result<BackupInfo, BackupError>> + Send + 'static,
    {
        let mut join_set = JoinSet::new();
        let backup_number = Arc::<AtomicU64>::default();
        join_set.spawn(run_backup(Arc::clone(&backup_number)));
        Self {
            join_set,
            backup_number,
            is_throttled,
        }
    }

    pub(super) fn is_running(&self) -> bool {
        !self.join_set.is_empty()
    }

    /// If the backup has finished, returns its number and its error, if any.
    pub(super) fn try_join(&mut self) -> Option<(u64, Option<BackupError>)> {
        let result = self.join_set.try_join_next()?;
        Some((self.backup_number(), result.ok().and_then(Result::err)))
    }

    /// Cancels a throttled backup if incremental backups have become impossible, for example after
    /// a metadata group split. Returns the cancelled backup's number.
    ///
    /// Letting the slow backup continue would leave the cluster without new backups until it
    /// completed. Even then, it could not serve as the base of later incremental backups.
    pub(super) fn cancel_if_blocking_other_backups(
        &mut self,
        can_take_incremental: bool,
    ) -> Option<u64> {
        let is_blocking = self.is_throttled && !can_take_incremental && self.is_running();
        is_blocking.then(|| std::mem::take(self).backup_number())
    }

    fn backup_number(&self) -> u64 {
        self.backup_number.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;

    #[tokio::test]
    async fn throttled_backup_is_cancelled_when_increments_are_impossible() {
        for is_throttled in [true, false] {
            let drop_probe = Arc::new(());
            let task_probe = Arc::clone(&drop_probe);
            let mut full_backup = FullBackupTask::start(is_throttled, |backup_number| async move {
                backup_number.store(7, Ordering::Relaxed);
                let _probe = task_probe;
                pending().await
            });
            tokio::task::yield_now().await;
            assert_eq!(
                full_backup.cancel_if_blocking_other_backups(true),
                None,
                "the backup must keep running while incremental backups are possible"
            );
            assert_eq!(
                full_backup.cancel_if_blocking_other_backups(false),
                is_throttled.then_some(7)
            );
            tokio::task::yield_now().await;
            assert_eq!(
                (full_backup.is_running(), Arc::strong_count(&drop_probe)),
                (!is_throttled, 1 + usize::from(!is_throttled))
            );
            assert!(full_backup.try_join().is_none());
        }
    }
}
