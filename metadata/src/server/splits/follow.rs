//! The part of splitting a metadata group that every replica performs, whether or not it is a Raft
//! leader. A split moves half of the keys of a group (the parent) to a new group (the child).
//!
//! The replica keeps a copy of the parent's tables up to date. When the copy reaches the split
//! entry, which is the log entry that divides the keys, the replica starts the child from the copy.
//!
//! Group 0 holds the cluster configuration, including the state of the current split.

use super::copy::{CopyError, ReplayProgress, SplitCopy};
use super::factory::{GroupFactory, GroupFactoryError, remove_dir_if_exists};
use super::{FREE_BYTES_MIN, LogRequirement};
use crate::raft::tables_dir;
use crate::server::ReplicaCore;
use crate::server::cluster::ClusterView;
use crate::server::leader::fences;
use crate::table::TableError;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::{Split, SplitPhase, SplitStatus};
use tenfour_metadata_client::api::{
    ClusterCommand, ClusterQuery, ClusterRejection, ClusterResponse,
};
use tenfour_metadata_client::client::{Metadata, MetadataError};
use tenfour_types::{LogLimiter, MetaGroupId, Scaled};
use tokio::task::{JoinError, JoinSet, spawn_blocking};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Delay before a retry after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for reporting to group 0 whether this replica has a copy. A report that times out is
/// retried.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

pub(in crate::server) async fn run_split_worker(
    core: Arc<ReplicaCore>,
    factory: Arc<GroupFactory>,
) {
    let metadata_client = core.new_client(REPORT_TIMEOUT);
    let mut split_worker = SplitWorker {
        groups_with_fence_driver: core.startup_object_groups().collect(),
        core,
        factory,
        metadata_client,
        parent_copy: None,
        last_copy_failed: false,
        has_removed_stale_copies: false,
        fence_drivers: JoinSet::new(),
    };
    let mut log_limiter = LogLimiter::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL.scaled()).await;
        let result = split_worker.advance_splits().await;
        split_worker.update_log_pin();
        let Err(error) = result else { continue };
        let reason = error.to_string();
        if let Some(suppressed_count) = log_limiter.record_occurrence(&reason, Instant::now()) {
            tracing::warn!(
                reason,
                suppressed = suppressed_count,
                "failed to run the next step of a metadata group split; will retry"
            );
        }
        tokio::time::sleep(RETRY_INTERVAL.scaled()).await;
    }
}

/// Failure of a split step. The step is retried.
#[derive(Debug, thiserror::Error)]
enum SplitError {
    #[error(transparent)]
    Table(#[from] TableError),
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error(transparent)]
    StartGroup(#[from] GroupFactoryError),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error(transparent)]
    Command(#[from] ClusterRejection),
    #[error(transparent)]
    Task(#[from] JoinError),
}

struct SplitWorker {
    core: Arc<ReplicaCore>,
    factory: Arc<GroupFactory>,
    metadata_client: Metadata,
    parent_copy: Option<SplitCopy>,
    /// Whether the last attempt to create a copy failed, for example because the disk is full.
    last_copy_failed: bool,
    /// Whether all copies left on disk by aborted splits or moved groups have been removed.
    has_removed_stale_copies: bool,
    /// The groups that already have a fence driver. A fence is a configuration change that every
    /// group must commit. A fence driver is the task that forwards fences from group 0 to one
    /// group.
    groups_with_fence_driver: BTreeSet<MetaGroupId>,
    /// Fence drivers of the groups added since startup.
    fence_drivers: JoinSet<()>,
}

/// Sets a stop flag when dropped, so that a blocking thread stops once no task waits for it.
#[derive(Default)]
struct StopOnDrop(Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl SplitWorker {
    async fn advance_splits(&mut self) -> Result<(), SplitError> {
        let view = self.core.cluster_state.local_view()?;
        view.overview
            .object_groups
            .iter()
            .for_each(|group_id| self.ensure_fence_driver(*group_id));
        let needs_local_start = |group_id: &&MetaGroupId| {
            self.core.will_be_created_by_split(&view, **group_id)
                && self.core.hosted_group(group_id.0).is_none()
        };
        let missing_group_ids: Vec<MetaGroupId> = view
            .overview
            .object_groups
            .iter()
            .filter(needs_local_start)
            .copied()
            .collect();
        for group_id in missing_group_ids {
            self.start_child_if_ready(&view, group_id).await?;
        }
        match &view.splits.current_split {
            Some(split) if split.phase == SplitPhase::Copying => self.maintain_copy(split).await,
            _ => self.remove_unneeded_copies(&view).await,
        }
    }

    /// Records which part of the parent's log the copy still needs, so that this part is not
    /// purged.
    fn update_log_pin(&self) {
        self.core.split_log_pin.set(match &self.parent_copy {
            Some(copy) => {
                LogRequirement::EntriesAfter(copy.parent_id, copy.child_id, copy.durable_index())
            }
            None if self.last_copy_failed => LogRequirement::Nothing,
            None => LogRequirement::All,
        });
    }

    /// Starts a fence driver for the group, unless it already has one. The leader of group 0 must
    /// run the driver even if it cannot start the group locally. Otherwise every change to a bucket
    /// or user would block, because such a change waits until all groups have committed its fence.
    fn ensure_fence_driver(&mut self, group_id: MetaGroupId) {
        if self.groups_with_fence_driver.insert(group_id) {
            let driver = fences::drive_new_group(Arc::clone(&self.core), group_id);
            self.fence_drivers
                .spawn(Arc::clone(&self.core).run_with_panic_guard("fence driver", driver));
        }
    }

    /// Starts a child group that has taken over half of its parent's keys. Does nothing if the
    /// local copy has not reached the split entry yet.
    async fn start_child_if_ready(
        &mut self,
        view: &ClusterView,
        child_id: MetaGroupId,
    ) -> Result<(), SplitError> {
        let core = Arc::clone(&self.core);
        let Some(_guard) = core.groups.lock_for_start(child_id.0).await else {
            return Ok(());
        };
        // A group without a parent was created at bootstrap. If this replica lacks such a group, it
        // fetches the whole group from other replicas.
        let parent_id = view.config.split_history.parents.get(&child_id).copied();
        match parent_id {
            Some(parent_id) => self.reopen_copy(parent_id, child_id).await?,
            None => self.parent_copy = None,
        }
        let child_group = match self.replay_into_copy().await {
            // The local parent or its copy has not reached the split entry yet.
            Ok(Some(ReplayProgress::CaughtUp | ReplayProgress::Behind)) => return Ok(()),
            Ok(Some(ReplayProgress::ReachedSplitEntry)) => {
                let Some(copy) = self.parent_copy.take() else {
                    return Ok(());
                };
                let tables = run_blocking(move || copy.into_child_tables()).await?;
                self.factory.start_from_tables(child_id, tables).await?
            }
            Ok(None) | Err(CopyError::LogGap) => {
                self.parent_copy = None;
                tracing::warn!(
                    child = %child_id,
                    "this replica has no data for the metadata group created by a split; fetching \
                     the data from the other replicas"
                );
                self.factory.start_empty(child_id).await?
            }
            Err(error) => return Err(error.into()),
        };
        tracing::info!(child = %child_id, "started a new metadata group on this replica");
        self.core.groups.register(child_group);
        Ok(())
    }

    /// Reopens the copy on disk, if there is one and it is not open yet.
    async fn reopen_copy(
        &mut self,
        parent_id: MetaGroupId,
        child_id: MetaGroupId,
    ) -> Result<(), SplitError> {
        // Compare the parent id as well as the child id. If a split is aborted, the next split
        // reuses its child id, possibly with a different parent.
        if self
            .parent_copy
            .as_ref()
            .is_none_or(|copy| (copy.parent_id, copy.child_id) != (parent_id, child_id))
        {
            let factory = Arc::clone(&self.factory);
            self.parent_copy = None;
            self.parent_copy =
                run_blocking(move || SplitCopy::reopen(&factory, parent_id, child_id)).await?;
        }
        Ok(())
    }

    /// Replays new log entries into the copy. Returns `None` if there is no copy.
    ///
    /// An error closes the copy, because tables that have failed once keep failing until they are
    /// reopened. The next call to `advance_splits` reopens the copy and checks whether it is still
    /// usable.
    async fn replay_into_copy(&mut self) -> Result<Option<ReplayProgress>, CopyError> {
        let Some(mut copy) = self.parent_copy.take() else {
            return Ok(None);
        };
        let Some(parent_group) = self.core.hosted_group(copy.parent_id.0) else {
            return Ok(None);
        };
        let metrics = parent_group.raft.metrics();
        let state_machine = parent_group.state_machine.clone();
        let factory = Arc::clone(&self.factory);
        let replay_task = spawn_blocking(move || {
            let last_purged_index = || metrics.borrow().purged.map_or(0, |log_id| log_id.index);
            let replay_result = copy.replay(&state_machine, &factory.database, last_purged_index);
            (replay_result.is_ok().then_some(copy), replay_result)
        });
        let (copy, replay_result) = replay_task.await.map_err(|_| CopyError::Panicked)?;
        self.parent_copy = copy;
        replay_result.map(Some)
    }

    /// Creates the copy of the parent group, and keeps it up to date.
    async fn maintain_copy(&mut self, split: &Split) -> Result<(), SplitError> {
        let parent_id = split.parent;
        let child_id = split.child;
        let core = Arc::clone(&self.core);
        // A replica that is not yet a member of the parent group has nothing to copy.
        let Some(parent_group) = core
            .hosted_group(parent_id.0)
            .filter(|group| group.member(core.id).is_some())
        else {
            return Ok(());
        };
        self.has_removed_stale_copies = false;
        self.reopen_copy(parent_id, child_id).await?;
        let has_reported_copy = split.replicas_with_copy.contains(&core.id);
        let has_space =
            self.factory.database.free_disk_bytes().unwrap_or(u64::MAX) > FREE_BYTES_MIN;
        if has_reported_copy && (self.parent_copy.is_none() || !has_space) {
            return self.report_copy_status(child_id, false).await;
        }
        if self.parent_copy.is_none() {
            // After a power cut, a young group's tables can be empty. Their applied index is then 0,
            // so the copy would skip entry 0, which holds the membership.
            let applied_index = parent_group.state_machine.subscribe_applied_index();
            if *applied_index.borrow() == 0 {
                return Ok(());
            }
            self.last_copy_failed = false;
            self.update_log_pin();
            tracing::info!(parent = %parent_id, child = %child_id, "copying a metadata group for a split");
            let stop_guard = StopOnDrop::default();
            let state_machine = parent_group.state_machine.clone();
            let factory = Arc::clone(&self.factory);
            let stop_flag = Arc::clone(&stop_guard.0);
            let copy_task = run_blocking(move || {
                SplitCopy::create(&factory, &state_machine, (parent_id, child_id), stop_flag)
            });
            let copy_result = tokio::select! {
                create_result = copy_task => create_result.map(Some),
                () = wait_until_copying_phase_ends(&core, (parent_id, child_id)) => Ok(None),
            };
            drop(stop_guard);
            self.last_copy_failed = copy_result.is_err();
            self.parent_copy = copy_result?;
        }
        match self.replay_into_copy().await {
            Ok(Some(ReplayProgress::CaughtUp)) if !has_reported_copy && has_space => {
                self.checkpoint_copy().await?;
                self.report_copy_status(child_id, true).await
            }
            Ok(_)
                if self
                    .parent_copy
                    .as_ref()
                    .is_some_and(SplitCopy::is_checkpoint_due) =>
            {
                self.checkpoint_copy().await
            }
            Ok(_) => Ok(()),
            Err(CopyError::LogGap) => self.remove_copy_files(child_id).await,
            Err(error) => Err(error.into()),
        }
    }

    /// Makes the copy's current state durable.
    async fn checkpoint_copy(&mut self) -> Result<(), SplitError> {
        let Some(mut copy) = self.parent_copy.take() else {
            return Ok(());
        };
        self.parent_copy = Some(run_blocking(move || copy.checkpoint().map(|()| copy)).await?);
        Ok(())
    }

    /// Deletes the files of the copy for `child_id`, which must already be closed. Does nothing if
    /// the child group is running or starting on this replica.
    async fn remove_copy_files(&self, child_id: MetaGroupId) -> Result<(), SplitError> {
        let Some(_guard) = self.core.groups.lock_for_start(child_id.0).await else {
            return Ok(());
        };
        let dir = tables_dir(&self.factory.dir, child_id.0);
        run_blocking(move || Ok(remove_dir_if_exists(&dir)?)).await
    }

    /// Reports to group 0 whether this replica has a durable copy.
    async fn report_copy_status(
        &self,
        child_id: MetaGroupId,
        has_copy: bool,
    ) -> Result<(), SplitError> {
        let command = ClusterCommand::ReportSplitCopy {
            child_group: child_id,
            replica_id: self.core.id,
            has_copy,
        };
        let reply = self
            .metadata_client
            .cluster_command_with_id(None, command)
            .await?;
        Ok(reply.map(drop)?)
    }

    /// Deletes the copies on disk that will never become a child group.
    async fn remove_stale_copies(&mut self, view: &ClusterView) -> Result<(), SplitError> {
        if self.has_removed_stale_copies || view.splits.current_split.is_some() {
            return Ok(());
        }
        // Remove the copies for child groups that moved to other replicas while this replica was
        // down. If such a group moves back, it is fetched from those replicas.
        let is_stale =
            |group_id: &&MetaGroupId| !self.core.will_be_created_by_split(view, **group_id);
        let stale_group_ids: Vec<MetaGroupId> = view
            .overview
            .object_groups
            .iter()
            .filter(is_stale)
            .copied()
            .collect();
        for group_id in stale_group_ids {
            self.remove_copy_files(group_id).await?;
        }
        // An aborted split leaves a copy behind if the copy was still being created, or if this
        // replica was down. Before removing that copy, confirm with the leader of group 0 that no
        // split is in progress, because the local view may be stale.
        let next_child_id = MetaGroupId(view.overview.object_groups.len() as u16 + 1);
        if self.core.hosted_group(next_child_id.0).is_none()
            && tables_dir(&self.factory.dir, next_child_id.0).exists()
        {
            let response = self
                .metadata_client
                .cluster_query(ClusterQuery::Splits)
                .await?;
            if !matches!(
                response,
                ClusterResponse::Splits(SplitStatus {
                    current_split: None,
                    ..
                })
            ) {
                return Ok(());
            }
            self.remove_copy_files(next_child_id).await?;
        }
        self.has_removed_stale_copies = true;
        Ok(())
    }

    /// Closes and deletes the open copy if its split was aborted, or if the child group has moved
    /// to other replicas. Otherwise removes any stale copies from disk.
    async fn remove_unneeded_copies(&mut self, view: &ClusterView) -> Result<(), SplitError> {
        let is_unneeded = |copy: &mut SplitCopy| {
            let child_exists = view.overview.object_groups.contains(&copy.child_id);
            !child_exists || !self.core.will_be_created_by_split(view, copy.child_id)
        };
        let Some(copy) = self.parent_copy.take_if(is_unneeded) else {
            return self.remove_stale_copies(view).await;
        };
        let child_id = copy.child_id;
        run_blocking(move || {
            drop(copy);
            Ok(())
        })
        .await?;
        self.remove_copy_files(child_id).await
    }
}

/// Resolves when this split is no longer in its copying phase.
async fn wait_until_copying_phase_ends(
    core: &ReplicaCore,
    parent_and_child_ids: (MetaGroupId, MetaGroupId),
) {
    let is_copying = |view: Arc<ClusterView>| {
        let is_same_split = |split: &Split| {
            (split.parent, split.child) == parent_and_child_ids
                && split.phase == SplitPhase::Copying
        };
        view.splits
            .current_split
            .as_ref()
            .is_some_and(is_same_split)
    };
    while core.cluster_state.local_view().is_ok_and(is_copying) {
        tokio::time::sleep(RETRY_INTERVAL.scaled()).await;
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, CopyError> + Send + 'static,
) -> Result<T, SplitError> {
    Ok(spawn_blocking(work).await??)
}
