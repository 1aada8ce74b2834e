//! Repair: every shard that belongs on a target of this node comes to be there.
//!
//! **Who does what.** Each shard has one home, the target of its slot, and the home's node rebuilds it: no two nodes store the
//! same shard, and nobody has to share out the work. A target that is lost is repaired by all nodes that its slots moved to, side
//! by side. Three kinds of shards are looked for: those of slots that moved here and are not whole yet, those that went elsewhere when
//! they were written ([`tenfour_types::Override`]), and copies here that were found damaged when somebody read them. Stripes that survive the fewest further losses come first.
//! Shards whose homes are full stay away, spread over other nodes ([`spread`]).
//!
//! **Why it is safe** beside PUT, overwrite, DELETE and another change of the map is told in `docs/adr/0005-repair.md`. In short: a
//! look at the stripe table counts only when every index group had committed the map's fences before it began; a shard is
//! immutable and found by its digest, so that the same one stored twice is one; and both words that repair says to metadata
//! (these slots are whole, these shards are at home) are compared with what is there, and with the epoch in which the slot moved
//! last, before they change anything.
//!
//! Who computes a lost shard is another matter: nodes that have others of its stripe do it for its home ([`help`]).
//!
//! It keeps no state: after a restart it looks again, and finds what it has stored already. It takes what clients leave of disks and links
//! ([`concurrency`]), and holds no more than its share of memory. It deletes nothing, and looks for no damage: readers meet it, and `scrub` does.

mod assignment;
mod concurrency;
mod help;
mod latency;
mod peers;
mod postponed;
mod progress;
mod rebuild;
mod resources;
mod round;
mod sources;
mod spread;
mod work;

pub(crate) use help::Helper;

use crate::Targets;
use crate::background::BackgroundTask;
use crate::config::NodeConfig;
use crate::stripe_table::RowsError;
use postponed::Postponed;
use progress::Counters;
use resources::RepairResources;
use round::{DeferredSlots, Outcome, Round};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_metadata_client::api::cluster::RepairProgress;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::Scaled;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Stripes that have shards elsewhere are looked for so often; a new map is looked at when it comes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Shards that cannot go home are looked for so often: after a look that found some, and after one that found none.
const SPREAD_INTERVALS: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(300));
/// While the metadata groups are told of a new map, it is tried again after this.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Repair of a running node. Dropping it ends it; what it stored stays.
pub struct Repair {
    counters: Arc<Counters>,
    helper: Arc<Helper>,
    _task: BackgroundTask,
}

impl Repair {
    pub(crate) fn start(config: &NodeConfig, opened: watch::Receiver<Targets>, metadata: Metadata) -> Self {
        let counters = Arc::<Counters>::default();
        let resources = Arc::new(RepairResources::new(config, &counters));
        let helper =
            Helper { resources: Arc::clone(&resources), opened: opened.clone(), metadata: metadata.clone() };
        let worker = Worker {
            config: config.clone(),
            targets: Targets::default(),
            metadata,
            resources,
            counters: Arc::clone(&counters),
            deferred_slots: DeferredSlots::default(),
            postponed: Postponed::default(),
        };
        Self { counters, helper: Arc::new(helper), _task: BackgroundTask::spawn(worker.run(opened)) }
    }

    /// Who computes shards for other nodes.
    pub(crate) fn helper(&self) -> &Arc<Helper> {
        &self.helper
    }

    /// How far it is.
    pub fn progress(&self) -> RepairProgress {
        self.counters.progress()
    }

    /// How many targets the last complete round covered: they have all shards that could be fetched for them then. 0 before the first one.
    pub fn targets_checked(&self) -> usize {
        self.counters.targets_checked.load(Ordering::Relaxed)
    }
}

/// What every round works with.
struct Worker {
    config: NodeConfig,
    /// The targets that were open when the round began.
    targets: Targets,
    metadata: Metadata,
    resources: Arc<RepairResources>,
    counters: Arc<Counters>,
    deferred_slots: DeferredSlots,
    postponed: Postponed,
}

/// Why a round was not finished.
#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error("metadata request failed: {0}")]
    Metadata(#[from] MetadataError),
    #[error("failed to read the stripe table: {0}")]
    Rows(#[from] RowsError),
    #[error("unexpected response type from the metadata service")]
    UnexpectedResponse,
    #[error("failed to allocate fabric memory for repair: {0}")]
    Memory(#[from] tenfour_rdma::OpenError),
    #[error("the repair of a stripe panicked")]
    JobPanicked,
}

impl Worker {
    async fn run(mut self, opened: watch::Receiver<Targets>) {
        let mut next_spread = Instant::now();
        loop {
            self.targets.clone_from(&opened.borrow());
            let in_service = self.targets.values().filter(|target| target.is_in_service()).count();
            let epoch = self.metadata.map().epoch;
            let outcome = Round::new(&self).run().await;
            self.counters.end_round();
            match outcome {
                Ok(Outcome::Retry) => {
                    sleep(RETRY_INTERVAL.scaled()).await;
                    continue;
                }
                Ok(Outcome::Done | Outcome::Incomplete) => {
                    self.counters.targets_checked.store(in_service, Ordering::Relaxed);
                }
                Err(error) => tracing::warn!(%error, "repair round failed; will retry"),
            }
            if Instant::now() >= next_spread {
                let spread = spread::run(&self).await.unwrap_or_else(|error| {
                    tracing::warn!(%error, "failed to spread shards whose home disks are full; will retry");
                    0
                });
                let pause = if spread > 0 { SPREAD_INTERVALS.0 } else { SPREAD_INTERVALS.1 };
                next_spread = Instant::now() + pause.scaled();
            }
            self.resources.release_if_idle().await;
            // Until there is a new map, and not for ever.
            let _ = timeout(POLL_INTERVAL.scaled(), self.metadata.map_after(epoch)).await;
        }
    }
}
