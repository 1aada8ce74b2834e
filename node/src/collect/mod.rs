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

pub(crate) use trust::unknown_to_metadata;

use crate::Targets;
use crate::background::BackgroundTask;
use crate::config::NodeConfig;
use crate::rate_limiter::RateLimiter;
use crate::store::Target;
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
use tenfour_types::{Epoch, MetaGroupId, Scaled, TargetId};
use tokio::sync::{Notify, watch};
use tokio::task::JoinError;
use tokio::time::sleep;

/// A node's garbage collector. Dropping it stops the task.
pub struct Collector {
    counters: Arc<Counters>,
    open_disks: watch::Receiver<Targets>,
    _task: BackgroundTask,
}

impl Collector {
    pub(crate) fn start(
        config: &NodeConfig,
        open_disks: watch::Receiver<Targets>,
        metadata: Metadata,
    ) -> Self {
        let counters = Arc::<Counters>::default();
        let limiter = RateLimiter::new(config.collect.copies_per_second);
        let (pause, worker_counters) = (config.collect.pause, Arc::clone(&counters));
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
        let targets = self.open_disks.borrow().clone();
        let sum = |metric: fn(&Target<Buffer>) -> u64| {
            targets.values().map(|target| metric(target)).sum()
        };
        GcProgress {
            bytes_dead: sum(Target::dead_bytes),
            bytes_moved: sum(Target::moved_bytes),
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
    Target(#[from] ShardError),
    #[error("failed to access the disk's directory: {0}")]
    Directory(#[from] std::io::Error),
    #[error("the sweep of a disk failed: {0}")]
    Sweep(#[from] JoinError),
}

/// The disks of a round: those that were open when it started and have no earlier sweep still
/// running.
type DueTargets = BTreeMap<TargetId, Arc<Target<Buffer>>>;
/// Sweeps of unresponsive disks. They are not cancelled, since a copy with a pending tombstone must
/// not be confirmed as good.
type StalledSweeps = BTreeMap<TargetId, BackgroundTask<Result<RoundStats, CollectError>>>;

/// The inputs of a round. While they are unchanged, another round would find nothing new.
#[derive(Clone, PartialEq, Eq, Debug)]
struct RoundInputs {
    mark: StateMark,
    epoch: Epoch,
    applied: BTreeMap<MetaGroupId, u64>,
    shards: BTreeMap<TargetId, u64>,
}

impl Worker {
    async fn run(self: Arc<Self>, open_disks: watch::Receiver<Targets>) {
        let (mut last_inputs, mut stalled) = (None, StalledSweeps::new());
        loop {
            stalled.retain(|_, sweep| !sweep.is_finished());
            let targets: DueTargets = open_disks
                .borrow()
                .iter()
                .filter(|(id, _)| !stalled.contains_key(*id))
                .map(|(id, target)| (*id, Arc::clone(target)))
                .collect();
            match self
                .round_if_due(&targets, last_inputs.as_ref(), &mut stalled)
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
    async fn round_if_due(
        self: &Arc<Self>,
        targets: &DueTargets,
        last_inputs: Option<&RoundInputs>,
        stalled: &mut StalledSweeps,
    ) -> Result<RoundInputs, CollectError> {
        let mut round_inputs = self.round_inputs(targets).await?;
        if last_inputs == Some(&round_inputs) {
            self.counters.record_skipped_round();
            return Ok(round_inputs);
        }
        let mut round = RoundStats::default();
        let mut last_error = None;
        // Sweep disks one at a time. A failed or hung disk does not block the others.
        for (id, target) in targets.iter().filter(|(_, target)| target.is_in_service()) {
            let stall_signal = Arc::<Notify>::default();
            let mut sweep = BackgroundTask::spawn(
                Arc::clone(self).sweep(Arc::clone(target), Arc::clone(&stall_signal)),
            );
            let sweep_result = tokio::select! {
                sweep_result = sweep.join() => Some(sweep_result),
                () = stall_signal.notified() => None,
            };
            match sweep_result {
                Some(Ok(Ok(sweep_result))) => round.add(sweep_result),
                Some(Ok(Err(error))) => last_error = Some(error),
                Some(Err(error)) => last_error = Some(error.into()),
                None => {
                    tracing::warn!(
                        target_id = %id,
                        "disk is not responding; garbage collection continues on the other disks"
                    );
                    round_inputs.shards.remove(id);
                    stalled.insert(*id, sweep);
                }
            }
        }
        match last_error {
            Some(error) => Err(error),
            None => {
                self.counters.record_round(round);
                Ok(round_inputs)
            }
        }
    }

    async fn sweep(
        self: Arc<Self>,
        target: Arc<Target<Buffer>>,
        stall_signal: Arc<Notify>,
    ) -> Result<RoundStats, CollectError> {
        Sweep {
            worker: &self,
            target: &target,
            stall_signal: &stall_signal,
        }
        .run()
        .await
    }

    async fn round_inputs(&self, targets: &DueTargets) -> Result<RoundInputs, CollectError> {
        let mut applied = BTreeMap::new();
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
            applied.insert(group, response.applied);
        }
        // Only disks in service are swept.
        let in_service = targets.iter().filter(|(_, target)| target.is_in_service());
        let shards = in_service
            .map(|(id, target)| (*id, target.status().shards))
            .collect();
        let mark = self.state_mark().await?;
        Ok(RoundInputs {
            mark,
            epoch: self.metadata.map().epoch,
            applied,
            shards,
        })
    }
}
