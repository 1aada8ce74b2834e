//! Repair: ensures that every shard whose home is on this node is present there.
//!
//! **Division of work.** Each shard has one home, the disk of its slot, and that disk's node
//! repairs it, so no two nodes store the same shard and no coordinator is needed. A lost disk is
//! repaired in parallel by all nodes that its slots moved to. Repair looks for three kinds of
//! shards: those of slots that are moving here, those that were written elsewhere
//! ([`tenfour_types::Override`]), and local copies that a read found damaged. Stripes that survive
//! the fewest further losses come first. Shards whose homes are full stay elsewhere, spread over
//! other nodes ([`spread`]).
//!
//! **Why it is safe** with concurrent PUTs, overwrites, DELETEs and map changes is explained in
//! `docs/adr/0005-repair.md`. In short: a scan of the stripe table counts only if every metadata
//! group had committed the map's fences before it started; shards are immutable and identified by
//! digest, so storing one twice is idempotent; and both of repair's metadata commands (slots are
//! complete, shards are home) are checked against the current state, and against the epoch of the
//! slot's last move, before they apply.
//!
//! A lost shard is usually reconstructed by a node that has another shard of its stripe ([`help`]).
//!
//! Repair keeps no persistent state: after a restart it scans again, and finds the shards that it
//! already stored. It uses the disk and link capacity that clients leave ([`concurrency`]), and a
//! bounded amount of memory. It deletes nothing and does not search for damage, which readers and
//! `scrub` detect.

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

use crate::OpenDisks;
use crate::background::BackgroundTask;
use crate::config::NodeConfig;
use crate::stripe_table::RowsError;
use postponed::PostponedShards;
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

/// Interval between scans for stripes with overrides. A new map triggers a round immediately.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Intervals between scans for shards whose home disks are full: after a scan that found some, and
/// after a scan that found none.
const SPREAD_INTERVALS: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(300));
/// Retry interval while a new map's fences are being committed.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A node's repair task. Dropping it stops the task.
pub struct Repair {
    counters: Arc<Counters>,
    helper: Arc<Helper>,
    _task: BackgroundTask,
}

impl Repair {
    pub(crate) fn start(
        config: &NodeConfig,
        open_disks: watch::Receiver<OpenDisks>,
        metadata: Metadata,
    ) -> Self {
        let counters = Arc::<Counters>::default();
        let resources = Arc::new(RepairResources::new(config, &counters));
        let helper = Helper {
            resources: Arc::clone(&resources),
            open_disks: open_disks.clone(),
            metadata: metadata.clone(),
        };
        let worker = Worker {
            config: config.clone(),
            disks: OpenDisks::default(),
            metadata,
            resources,
            counters: Arc::clone(&counters),
            deferred_slots: DeferredSlots::default(),
            postponed_shards: PostponedShards::default(),
        };
        Self {
            counters,
            helper: Arc::new(helper),
            _task: BackgroundTask::spawn(worker.run(open_disks)),
        }
    }

    /// Returns the handler that reconstructs shards for other nodes.
    pub(crate) fn helper(&self) -> &Arc<Helper> {
        &self.helper
    }

    pub fn progress(&self) -> RepairProgress {
        self.counters.progress()
    }

    /// Returns the number of disks that the last complete round covered; they have all shards that
    /// were obtainable then. 0 before the first round.
    pub fn disks_checked(&self) -> usize {
        self.counters.disks_checked.load(Ordering::Relaxed)
    }
}

/// State shared by all rounds.
struct Worker {
    config: NodeConfig,
    /// The disks that were open when the round started.
    disks: OpenDisks,
    metadata: Metadata,
    resources: Arc<RepairResources>,
    counters: Arc<Counters>,
    deferred_slots: DeferredSlots,
    postponed_shards: PostponedShards,
}

/// Why a round failed.
#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error("metadata request failed: {0}")]
    Metadata(#[from] MetadataError),
    #[error("failed to read the stripe table: {0}")]
    StripeTable(#[from] RowsError),
    #[error("unexpected response type from the metadata service")]
    UnexpectedResponse,
    #[error("failed to allocate fabric memory for repair: {0}")]
    Memory(#[from] tenfour_rdma::OpenError),
    #[error("the repair of a stripe panicked")]
    JobPanicked,
}

impl Worker {
    async fn run(mut self, open_disks: watch::Receiver<OpenDisks>) {
        let mut next_spread_at = Instant::now();
        loop {
            self.disks.clone_from(&open_disks.borrow());
            let disks_in_service = self
                .disks
                .values()
                .filter(|store| store.is_in_service())
                .count();
            let epoch = self.metadata.map().epoch;
            let outcome = Round::new(&self).run().await;
            self.counters.end_round();
            match outcome {
                Ok(Outcome::Retry) => {
                    sleep(RETRY_INTERVAL.scaled()).await;
                    continue;
                }
                Ok(Outcome::Done | Outcome::Incomplete) => {
                    self.counters
                        .disks_checked
                        .store(disks_in_service, Ordering::Relaxed);
                }
                Err(error) => tracing::warn!(%error, "repair round failed; will retry"),
            }
            if Instant::now() >= next_spread_at {
                let shards_spread = spread::spread_shards(&self).await.unwrap_or_else(|error| {
                    tracing::warn!(
                        %error,
                        "failed to spread shards whose home disks are full; will retry"
                    );
                    0
                });
                let pause = if shards_spread > 0 {
                    SPREAD_INTERVALS.0
                } else {
                    SPREAD_INTERVALS.1
                };
                next_spread_at = Instant::now() + pause.scaled();
            }
            self.resources.release_if_idle().await;
            // Wait for a new map, or for the poll interval.
            let _ = timeout(
                POLL_INTERVAL.scaled(),
                self.metadata.wait_for_map_after(epoch),
            )
            .await;
        }
    }
}
