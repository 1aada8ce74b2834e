//! Garbage collection: tombstones the shards on this node's disks that are no longer needed. Terms:
//!
//! - A *copy* is one shard as stored on one disk.
//! - A *sweep* scans all copies on one disk, and a *round* sweeps all disks.
//!
//! **What is garbage.** There are two kinds:
//!
//! - A copy of a stripe that has no row in the stripe table and never will. Either the stripe was
//!   never committed, or its object was deleted or replaced and has no readers left.
//! - A surplus copy: the stripe's row says that the shard is on another disk. Such copies are left
//!   by hedged writes, by slot moves, and by repairs that return a shard to its home disk.
//!
//! Only the metadata ([`StripeState`] and the map) decides what is garbage, never a clock.
//!
//! **Safety under concurrency** is explained in `docs/adr/0006-garbage-collection.md`. In short:
//!
//! - Copies that look like garbage are checked a second time, with a cluster map fetched after the
//!   stripe rows.
//! - During that check, [`DiskStore::lock_for_tombstoning`] stops this node from telling repair
//!   that a copy on the disk exists.
//! - A copy on its shard's home disk is kept as long as the stripe row exists, even if the row
//!   points to another disk.
//! - Nothing is tombstoned if the metadata service has lost its state or was rolled back since the
//!   last sweep of the disk. To detect this, each disk stores the id of the metadata state and each
//!   metadata group's applied Raft log index (see the `trust` module).
//!
//! A round starts only if the metadata, the cluster map or a disk's shard count has changed since
//! the last round. The collector does not persist its progress, so it scans everything again after
//! a restart.
//!
//! [`StripeState`]: tenfour_metadata_client::api::index::StripeState
//!
//! `docs/ARCHITECTURE.md` defines the terms.

mod classify;
mod freed;
mod misplaced;
mod progress;
mod sweep;
mod trust;

pub(crate) use trust::find_disk_unknown_to_metadata;

use crate::OpenDisks;
use crate::config::NodeConfig;
use crate::store::DiskStore;
use freed::FreedStripeCollector;
use progress::{GcCounters, SweepStats};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use sweep::DiskSweep;
use tenfour_metadata_client::api::cluster::{GcProgress, StateMark};
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::jobs::BackgroundTask;
use tenfour_metadata_client::jobs::{Job, JobKind};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_rdma::Buffer;
use tenfour_types::shard_service::ShardError;
use tenfour_types::{DiskId, Epoch, MetaGroupId, Scaled};
use tokio::sync::{Notify, watch};
use tokio::task::JoinError;
use tokio::time::sleep;

/// A node's garbage collector. Dropping it stops the task.
pub struct GarbageCollector {
    counters: Arc<GcCounters>,
    open_disks: watch::Receiver<OpenDisks>,
    _task: BackgroundTask,
}

impl GarbageCollector {
    pub(crate) fn start(
        config: &NodeConfig,
        open_disks: watch::Receiver<OpenDisks>,
        metadata: Metadata,
    ) -> Self {
        let counters = Arc::<GcCounters>::default();
        let job = metadata
            .job(JobKind::Collect)
            .with_configured_limit(config.gc.copies_per_second);
        let worker = Arc::new(GcWorker {
            metadata,
            job: job.clone(),
            pause_between_rounds: config.gc.pause_between_rounds,
            counters: Arc::clone(&counters),
        });
        let worker_disks = open_disks.clone();
        // The sweeps outlive a pause or a panic of the task that started them.
        let sweeps = Arc::<tokio::sync::Mutex<(RunningSweeps, FreedStripeCollector)>>::default();
        let _task = job.spawn(move || {
            let worker = Arc::clone(&worker);
            let open_disks = worker_disks.clone();
            let sweeps = Arc::clone(&sweeps);
            async move {
                let (running_sweeps, freed_stripes) = &mut *sweeps.lock().await;
                worker
                    .run_rounds_forever(open_disks, running_sweeps, freed_stripes)
                    .await;
            }
        });
        Self {
            counters,
            open_disks,
            _task,
        }
    }

    pub fn progress(&self) -> GcProgress {
        let disks = self.open_disks.borrow().clone();
        let sum_over_disks = |read_metric: fn(&DiskStore<Buffer>) -> u64| {
            disks.values().map(|store| read_metric(store)).sum()
        };
        GcProgress {
            bytes_dead: sum_over_disks(DiskStore::dead_bytes),
            bytes_moved: sum_over_disks(DiskStore::compaction_moved_bytes),
            ..self.counters.progress()
        }
    }
}

/// The collector's state, shared by all rounds.
struct GcWorker {
    metadata: Metadata,
    job: Job,
    pause_between_rounds: Duration,
    counters: Arc<GcCounters>,
}

/// Why a round failed.
#[derive(Debug, thiserror::Error)]
enum GcError {
    #[error("metadata request failed: {0}")]
    Metadata(#[from] MetadataError),
    #[error("unexpected response type from the metadata service")]
    UnexpectedResponse,
    #[error("the cluster's metadata was restored or replaced while garbage collection was running")]
    MetadataChanged,
    #[error("disk error: {0}")]
    Disk(#[from] ShardError),
    #[error("garbage collection failed to access a disk's directory: {0}")]
    Directory(#[from] std::io::Error),
    #[error("the garbage collection task for a disk panicked or was cancelled: {0}")]
    SweepTask(#[from] JoinError),
}

/// The disks that a round sweeps. These are the disks that were open when the round started, except
/// any whose earlier sweep is still running.
type DisksToSweep = BTreeMap<DiskId, Arc<DiskStore<Buffer>>>;
/// Sweeps that have not finished, for example on an unresponsive disk. They are left running, because cancelling one
/// would release its `lock_for_tombstoning` guard. The node could then tell repair that a copy
/// exists while that copy's tombstone is still being written.
type RunningSweeps = BTreeMap<DiskId, BackgroundTask<Result<SweepStats, GcError>>>;

/// Everything that determines a round's result. As long as these values do not change, another
/// round would find no new garbage.
#[derive(Clone, PartialEq, Eq, Debug)]
struct RoundInputs {
    state_mark: StateMark,
    map_epoch: Epoch,
    applied_indexes: BTreeMap<MetaGroupId, u64>,
    shard_counts: BTreeMap<DiskId, u64>,
}

impl GcWorker {
    async fn run_rounds_forever(
        self: Arc<Self>,
        open_disks: watch::Receiver<OpenDisks>,
        running_sweeps: &mut RunningSweeps,
        freed_stripes: &mut FreedStripeCollector,
    ) {
        let mut previous_round_inputs = None;
        loop {
            running_sweeps.retain(|_, sweep_task| !sweep_task.is_finished());
            let disks: DisksToSweep = open_disks
                .borrow()
                .iter()
                .filter(|(disk_id, _)| !running_sweeps.contains_key(*disk_id))
                .map(|(disk_id, store)| (*disk_id, Arc::clone(store)))
                .collect();
            let round = self.run_round_if_inputs_changed(
                &disks,
                previous_round_inputs.as_ref(),
                running_sweeps,
            );
            let result = tokio::select! {
                biased;
                result = round => result,
                never = freed_stripes.run(&self, &disks) => match never {},
            };
            match result {
                Ok(round_inputs) => previous_round_inputs = Some(round_inputs),
                Err(error) => {
                    tracing::warn!(%error, "a garbage collection pass over this node's disks failed; will retry");
                    previous_round_inputs = None;
                }
            }
            sleep(self.pause_between_rounds.scaled()).await;
        }
    }

    /// Sweeps all disks, unless the inputs equal `previous_round_inputs`. Returns the inputs as
    /// they were before the round started.
    async fn run_round_if_inputs_changed(
        self: &Arc<Self>,
        disks: &DisksToSweep,
        previous_round_inputs: Option<&RoundInputs>,
        running_sweeps: &mut RunningSweeps,
    ) -> Result<RoundInputs, GcError> {
        let mut round_inputs = self.fetch_round_inputs(disks).await?;
        if previous_round_inputs == Some(&round_inputs) {
            self.counters.record_skipped_round();
            return Ok(round_inputs);
        }
        let mut round_stats = SweepStats::default();
        let mut last_error = None;
        // Sweep the disks one at a time. A failed or hung disk does not block the others.
        for (disk_id, store) in disks
            .iter()
            .filter(|(_, store)| store.is_fully_functional())
        {
            let stall_signal = Arc::<Notify>::default();
            let sweep_task = BackgroundTask::spawn(
                Arc::clone(self).sweep_disk(Arc::clone(store), Arc::clone(&stall_signal)),
            );
            let sweep_task = running_sweeps.entry(*disk_id).or_insert(sweep_task);
            let sweep_result = tokio::select! {
                sweep_result = sweep_task.join() => Some(sweep_result),
                () = stall_signal.notified() => None,
            };
            match sweep_result {
                Some(Ok(Ok(stats))) => round_stats.add(stats),
                Some(Ok(Err(error))) => last_error = Some(error),
                Some(Err(error)) if error.is_panic() => {
                    std::panic::resume_unwind(error.into_panic())
                }
                Some(Err(error)) => last_error = Some(error.into()),
                None => {
                    tracing::warn!(
                        target_id = %disk_id,
                        "disk is not responding; garbage collection continues on the other disks"
                    );
                    round_inputs.shard_counts.remove(disk_id);
                }
            }
        }
        match last_error {
            Some(error) => Err(error),
            None => {
                self.counters.record_round(round_stats);
                Ok(round_inputs)
            }
        }
    }

    async fn sweep_disk(
        self: Arc<Self>,
        store: Arc<DiskStore<Buffer>>,
        stall_signal: Arc<Notify>,
    ) -> Result<SweepStats, GcError> {
        DiskSweep {
            worker: &self,
            store: &store,
            stall_signal: &stall_signal,
            saves_incarnation: true,
        }
        .run()
        .await
    }

    async fn fetch_round_inputs(&self, disks: &DisksToSweep) -> Result<RoundInputs, GcError> {
        let mut applied_indexes = BTreeMap::new();
        for meta_group_id in self.metadata.index_groups() {
            let response = self
                .metadata
                .query(
                    meta_group_id,
                    queries::StripeStates {
                        stripes: Vec::new(),
                    },
                )
                .await?;
            applied_indexes.insert(meta_group_id, response.applied_index);
        }
        // Count shards only on the disks in service, because the other disks are not swept.
        let disks_in_service = disks
            .iter()
            .filter(|(_, store)| store.is_fully_functional());
        let shard_counts = disks_in_service
            .map(|(disk_id, store)| (*disk_id, store.status().shards))
            .collect();
        let state_mark = self.get_or_assign_state_mark().await?;
        Ok(RoundInputs {
            state_mark,
            map_epoch: self.metadata.map().epoch,
            applied_indexes,
            shard_counts,
        })
    }
}
