//! Garbage collection: the copies on this node's targets that nobody needs are buried.
//!
//! **What is garbage.** A copy whose stripe has no row and never gets one: its object was deleted or replaced and nobody reads it any
//! more, or its commit never came. And a copy beside the one that a row names: of a hedged write, of a shard that repair has brought
//! home, of a slot that moved and is whole elsewhere. Metadata decides all that ([`StripeFate`] and the map), never a clock.
//!
//! **Why it is safe** beside everything else is told in `docs/adr/0006-garbage-collection.md`. In short: what was found to be garbage
//! is asked about again while nobody on this node may call a copy good ([`Target::burial`]), by a map that is fetched after that; a
//! copy on the home of its shard is kept while a row exists, whatever the row's overrides say; and a metadata service that is not in
//! the state that the target knows, or in a later one of it, is not believed (`trust`).
//!
//! It keeps no state but which incarnation of the metadata a target knows: after a restart it looks again. A round over all copies begins only when something has
//! changed since the last one.
//!
//! [`StripeFate`]: tenfour_metadata_client::api::index::StripeFate

mod misplaced;
mod progress;
mod sort;
mod sweep;
mod trust;

pub(crate) use trust::forgotten;

use crate::Targets;
use crate::background::Background;
use crate::config::NodeConfig;
use crate::rate_limiter::RateLimiter;
use crate::store::Target;
use progress::{Counters, Round};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use sweep::Sweep;
use tenfour_metadata_client::api::cluster::{CollectProgress, Founding};
use tenfour_metadata_client::api::{IndexAnswer, IndexQuery};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_rdma::Buffer;
use tenfour_types::shard_service::ShardError;
use tenfour_types::{Epoch, MetaGroupId, Scaled, TargetId};
use tokio::sync::{Notify, watch};
use tokio::task::JoinError;
use tokio::time::sleep;

/// Garbage collection of a running node. Dropping it ends it; what it has buried stays buried.
pub struct Collector {
    counters: Arc<Counters>,
    opened: watch::Receiver<Targets>,
    _task: Background,
}

impl Collector {
    pub(crate) fn start(config: &NodeConfig, opened: watch::Receiver<Targets>, metadata: Metadata) -> Self {
        let counters = Arc::<Counters>::default();
        let limiter = RateLimiter::new(config.collect.copies_per_second);
        let (pause, counters_of_worker) = (config.collect.pause, Arc::clone(&counters));
        let worker = Arc::new(Worker { metadata, limiter, pause, counters: counters_of_worker });
        let _task = Background::start(worker.run(opened.clone()));
        Self { counters, opened, _task }
    }

    /// What it has done, and what it knows of.
    pub fn progress(&self) -> CollectProgress {
        let targets = self.opened.borrow().clone();
        let sum = |of: fn(&Target<Buffer>) -> u64| targets.values().map(|target| of(target)).sum();
        CollectProgress {
            bytes_dead: sum(Target::dead_bytes),
            bytes_moved: sum(Target::moved_bytes),
            ..self.counters.progress()
        }
    }
}

/// What every round works with.
struct Worker {
    metadata: Metadata,
    limiter: RateLimiter,
    pause: Duration,
    counters: Arc<Counters>,
}

/// Why a round was not finished.
#[derive(Debug, thiserror::Error)]
enum CollectError {
    #[error("metadata: {0}")]
    Metadata(#[from] MetadataError),
    #[error("metadata answered something else than was asked")]
    Answer,
    #[error("metadata is not in the state any more in which the round began")]
    Changed,
    #[error("the target: {0}")]
    Target(#[from] ShardError),
    #[error("the target's folder: {0}")]
    Folder(#[from] std::io::Error),
    #[error("the look at a target: {0}")]
    Sweep(#[from] JoinError),
}

/// The targets that a round looks at: they were open when it began, and no earlier look at them goes on.
type Due = BTreeMap<TargetId, Arc<Target<Buffer>>>;
/// The looks at targets whose disks do not answer. They go on when these do: what is to be buried must not be called good before.
type Hanging = BTreeMap<TargetId, Background<Result<Round, CollectError>>>;

/// What a round depends on: while it is the same, another round would find what the last one found.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Occasion {
    founding: Founding,
    epoch: Epoch,
    applied: BTreeMap<MetaGroupId, u64>,
    shards: BTreeMap<TargetId, u64>,
}

impl Worker {
    async fn run(self: Arc<Self>, opened: watch::Receiver<Targets>) {
        let (mut done, mut hanging) = (None, Hanging::new());
        loop {
            hanging.retain(|_, sweep| !sweep.has_ended());
            let targets: Due = opened
                .borrow()
                .iter()
                .filter(|(id, _)| !hanging.contains_key(*id))
                .map(|(id, target)| (*id, Arc::clone(target)))
                .collect();
            match self.round_if_due(&targets, done.as_ref(), &mut hanging).await {
                Ok(occasion) => done = Some(occasion),
                Err(error) => {
                    tracing::warn!(%error, "garbage collection goes on later");
                    done = None;
                }
            }
            sleep(self.pause.scaled()).await;
        }
    }

    /// Looks at everything, unless nothing has changed since; what it was like before the look.
    async fn round_if_due(
        self: &Arc<Self>,
        targets: &Due,
        done: Option<&Occasion>,
        hanging: &mut Hanging,
    ) -> Result<Occasion, CollectError> {
        let mut occasion = self.occasion(targets).await?;
        if done == Some(&occasion) {
            self.counters.nothing_new();
            return Ok(occasion);
        }
        let mut round = Round::default();
        let mut failed = None;
        // One after the other. A target that fails, or whose disk hangs, keeps no other from being looked at.
        for (id, target) in targets.iter().filter(|(_, target)| target.is_in_service()) {
            let hangs = Arc::<Notify>::default();
            let mut sweep = Background::start(Arc::clone(self).sweep(Arc::clone(target), Arc::clone(&hangs)));
            let swept = tokio::select! {
                swept = sweep.ended() => Some(swept),
                () = hangs.notified() => None,
            };
            match swept {
                Some(Ok(Ok(swept))) => round.add(swept),
                Some(Ok(Err(error))) => failed = Some(error),
                Some(Err(error)) => failed = Some(error.into()),
                None => {
                    tracing::warn!(target_id = %id, "the disk does not answer: garbage is collected on the others");
                    occasion.shards.remove(id);
                    hanging.insert(*id, sweep);
                }
            }
        }
        match failed {
            Some(error) => Err(error),
            None => {
                self.counters.finished(round);
                Ok(occasion)
            }
        }
    }

    async fn sweep(
        self: Arc<Self>,
        target: Arc<Target<Buffer>>,
        hangs: Arc<Notify>,
    ) -> Result<Round, CollectError> {
        Sweep { worker: &self, target: &target, hangs: &hangs }.run().await
    }

    async fn occasion(&self, targets: &Due) -> Result<Occasion, CollectError> {
        let mut applied = BTreeMap::new();
        for group in self.metadata.index_groups() {
            let answer = self.metadata.query(group, IndexQuery::Fates { stripes: Vec::new() }).await?;
            if !matches!(answer.answer, IndexAnswer::Fates(_)) {
                return Err(CollectError::Answer);
            }
            applied.insert(group, answer.applied);
        }
        // Others are not looked at.
        let in_service = targets.iter().filter(|(_, target)| target.is_in_service());
        let shards = in_service.map(|(id, target)| (*id, target.status().shards)).collect();
        let founding = self.founding().await?;
        Ok(Occasion { founding, epoch: self.metadata.map().epoch, applied, shards })
    }
}
