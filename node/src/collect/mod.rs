//! Garbage collection: tombstones the shard copies on this node's disks that are no longer needed.
//!
//! **What is garbage.** A copy is garbage if its stripe has no row and never will: the object was
//! deleted or replaced and has no readers left, or it was never committed. So is a surplus copy of
//! a shard that its row locates elsewhere, left by a hedged write, by repair returning the shard to
//! its home, or by a completed slot move. The metadata alone decides this ([`StripeState`] and the
//! map), never a clock.
//!
//! **Why it is safe** under concurrency is explained in `docs/adr/0006-garbage-collection.md`. In
//! short: candidates are checked again while this node cannot confirm any copy as good
//! ([`DiskStore::lock_for_tombstoning`]), using a map fetched after that check's rows; a copy at
//! its shard's home is kept as long as the row exists, regardless of overrides; and the metadata
//! service is trusted only if it is in the state that the disk knows, or a successor of it
//! (`trust`).
//!
//! The only persistent state is each disk's known metadata incarnation; after a restart, the
//! collector scans again. A round over all copies starts only if something has changed since the
//! last one.
//!
//! [`StripeState`]: tenfour_metadata_client::api::index::StripeState

mod classify;
mod misplaced;
mod progress;
mod sweep;
mod trust;

pub(crate) use trust::find_disk_unknown_to_metadata;

use crate::OpenDisks;
use crate::background::BackgroundTask;
use crate::config::NodeConfig;
use crate::rate_limiter::RateLimiter;
use crate::store::DiskStore;
use progress::{Counters, RoundStats};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use sweep::Sweep;
use tenfour_metadata_client::api::cluster::{GcProgress, StateMark};
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_rdma::Buffer;
use tenfour_types::shard_service::ShardError;
use tenfour_types::{DiskId, Epoch, MetaGroupId, Scaled};
use tokio::sync::{Notify, watch};
use tokio::task::JoinError;
use tokio::time::sleep;

/// A node's garbage collector. Dropping it stops the task.
pub struct Collector {
    counters: Arc<Counters>,
    open_disks: watch::Receiver<OpenDisks>,
    _task: BackgroundTask,
}

impl Collector {
    pub(crate) fn start(
        config: &NodeConfig,
        open_disks: watch::Receiver<OpenDisks>,
        metadata: Metadata,
    ) -> Self {
        let counters = Arc::<Counters>::default();
        let limiter = RateLimiter::new(config.gc.copies_per_second);
        let (pause, worker_counters) = (config.gc.pause, Arc::clone(&counters));
        let worker = Arc::new(Worker {
            metadata,
            limiter,
            pause,
            counters: worker_counters,
        });
        let _task = BackgroundTask::spawn(worker.run(open_disks.clone()));
        Self {
            counters,
            open_disks,
            _task,
        }
    }

    /// Returns the progress counters.
    pub fn progress(&self) -> GcProgress {
        let disks = self.open_disks.borrow().clone();
        let sum =
            |metric: fn(&DiskStore<Buffer>) -> u64| disks.values().map(|store| metric(store)).sum();
        GcProgress {
            bytes_dead: sum(DiskStore::dead_bytes),
            bytes_moved: sum(DiskStore::moved_bytes),
            ..self.counters.progress()
        }
    }
}

/// State shared by all rounds.
struct Worker {
    metadata: Metadata,
    limiter: RateLimiter,
    pause: Duration,
    counters: Arc<Counters>,
}

/// Why a round failed.
#[derive(Debug, thiserror::Error)]
enum CollectError {
    #[error("metadata request failed: {0}")]
    Metadata(#[from] MetadataError),
    #[error("unexpected response type from the metadata service")]
    UnexpectedResponse,
    #[error("the metadata service's state was replaced during the round")]
    MetadataChanged,
    #[error("disk error: {0}")]
    Disk(#[from] ShardError),
    #[error("failed to access the disk's directory: {0}")]
    Directory(#[from] std::io::Error),
    #[error("the sweep of a disk failed: {0}")]
    Sweep(#[from] JoinError),
}

/// The disks of a round: those that were open when it started and have no earlier sweep still
/// running.
type DueDisks = BTreeMap<DiskId, Arc<DiskStore<Buffer>>>;
/// Sweeps of unresponsive disks. They are not cancelled, since a copy with a pending tombstone must
/// not be confirmed as good.
type StalledSweeps = BTreeMap<DiskId, BackgroundTask<Result<RoundStats, CollectError>>>;

/// The inputs of a round. While they are unchanged, another round would find nothing new.
#[derive(Clone, PartialEq, Eq, Debug)]
struct RoundInputs {
    state_mark: StateMark,
    epoch: Epoch,
    applied_indexes: BTreeMap<MetaGroupId, u64>,
    shard_counts: BTreeMap<DiskId, u64>,
}

impl Worker {
    async fn run(self: Arc<Self>, open_disks: watch::Receiver<OpenDisks>) {
        let (mut last_inputs, mut stalled_sweeps) = (None, StalledSweeps::new());
        loop {
            stalled_sweeps.retain(|_, sweep| !sweep.is_finished());
            let disks: DueDisks = open_disks
                .borrow()
                .iter()
                .filter(|(id, _)| !stalled_sweeps.contains_key(*id))
                .map(|(id, store)| (*id, Arc::clone(store)))
                .collect();
            match self
                .run_round_if_due(&disks, last_inputs.as_ref(), &mut stalled_sweeps)
                .await
            {
                Ok(round_inputs) => last_inputs = Some(round_inputs),
                Err(error) => {
                    tracing::warn!(%error, "garbage collection round failed; will retry");
                    last_inputs = None;
                }
            }
            sleep(self.pause.scaled()).await;
        }
    }

    /// Sweeps all disks, unless nothing has changed since the last round. Returns the inputs from
    /// before the sweep.
    async fn run_round_if_due(
        self: &Arc<Self>,
        disks: &DueDisks,
        last_inputs: Option<&RoundInputs>,
        stalled_sweeps: &mut StalledSweeps,
    ) -> Result<RoundInputs, CollectError> {
        let mut round_inputs = self.round_inputs(disks).await?;
        if last_inputs == Some(&round_inputs) {
            self.counters.record_skipped_round();
            return Ok(round_inputs);
        }
        let mut round_stats = RoundStats::default();
        let mut last_error = None;
        // Sweep disks one at a time. A failed or hung disk does not block the others.
        for (id, store) in disks.iter().filter(|(_, store)| store.is_in_service()) {
            let stall_signal = Arc::<Notify>::default();
            let mut sweep = BackgroundTask::spawn(
                Arc::clone(self).sweep(Arc::clone(store), Arc::clone(&stall_signal)),
            );
            let sweep_result = tokio::select! {
                sweep_result = sweep.join() => Some(sweep_result),
                () = stall_signal.notified() => None,
            };
            match sweep_result {
                Some(Ok(Ok(stats))) => round_stats.add(stats),
                Some(Ok(Err(error))) => last_error = Some(error),
                Some(Err(error)) => last_error = Some(error.into()),
                None => {
                    tracing::warn!(
                        target_id = %id,
                        "disk is not responding; garbage collection continues on the other disks"
                    );
                    round_inputs.shard_counts.remove(id);
                    stalled_sweeps.insert(*id, sweep);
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

    async fn sweep(
        self: Arc<Self>,
        store: Arc<DiskStore<Buffer>>,
        stall_signal: Arc<Notify>,
    ) -> Result<RoundStats, CollectError> {
        Sweep {
            worker: &self,
            store: &store,
            stall_signal: &stall_signal,
        }
        .run()
        .await
    }

    async fn round_inputs(&self, disks: &DueDisks) -> Result<RoundInputs, CollectError> {
        let mut applied_indexes = BTreeMap::new();
        for group in self.metadata.index_groups() {
            let response = self
                .metadata
                .query(
                    group,
                    IndexQuery::StripeStates {
                        stripes: Vec::new(),
                    },
                )
                .await?;
            if !matches!(response.response, IndexResponse::StripeStates(_)) {
                return Err(CollectError::UnexpectedResponse);
            }
            applied_indexes.insert(group, response.applied);
        }
        // Only disks in service are swept.
        let disks_in_service = disks.iter().filter(|(_, store)| store.is_in_service());
        let shard_counts = disks_in_service
            .map(|(id, store)| (*id, store.status().shards))
            .collect();
        let state_mark = self.state_mark().await?;
        Ok(RoundInputs {
            state_mark,
            epoch: self.metadata.map().epoch,
            applied_indexes,
            shard_counts,
        })
    }
}
