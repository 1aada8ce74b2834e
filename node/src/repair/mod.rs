//! Repair: ensures that every shard that belongs on this node is present here.
//!
//! **Division of work.** The node with a shard's home disk repairs that shard. No two nodes repair
//! the same shard, so no coordinator is needed. When a disk is lost, its slots move to other disks,
//! whose nodes rebuild the shards in parallel.
//!
//! A *round* is one pass over the shards that belong on this node. It looks for three kinds of
//! shards:
//!
//! - Shards of slots that are moving to this node.
//! - Shards that were written to a disk other than their home disk
//!   ([`tenfour_types::PlacementOverride`]).
//! - Local shards that a read found damaged.
//!
//! Stripes that can survive the fewest further losses are repaired first. A lost shard is usually
//! reconstructed by a node that holds another shard of its stripe ([`help`]).
//!
//! A shard whose home disk is full stays on another disk. If a stripe has several such shards,
//! [`spread`] keeps them on different nodes.
//!
//! The shards of metadata backups have no home disks. [`backups`] repairs them.
//!
//! **Safety under concurrency.** `docs/adr/0005-repair.md` explains why repair is safe during PUTs,
//! overwrites, DELETEs and map changes. In short:
//!
//! - After a map change, a scan of the stripe table is trusted only if every metadata group had
//!   committed the change before the scan started.
//! - Shards are immutable and identified by digest, so storing one twice is harmless.
//! - Repair changes the metadata with three commands. `SlotsRepaired` marks slot moves as complete,
//!   `ClearOverrides` records that shards are back on their home disks, and `SpreadShards` records
//!   copies that [`spread`] moved. The metadata service validates each command
//!   against its current state. It does not apply a command to a slot that has moved since the
//!   command's map epoch.
//!
//! Repair keeps no persistent state. After a restart it scans again, and skips the shards that it
//! has already stored. It uses a bounded amount of memory, and only the disk and network capacity
//! that clients leave idle ([`concurrency`]).
//!
//! Repair deletes nothing. It also does not search for damage, which is left to readers and
//! `scrub`.
//!
//! `docs/ARCHITECTURE.md` defines the terms.

mod assignment;
mod backups;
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

pub(crate) use help::ReconstructionHelper;

use crate::OpenDisks;
use crate::config::NodeConfig;
use postponed::PostponedShards;
use progress::RepairCounters;
use resources::RepairResources;
use round::{DeferredSlots, RepairRound, RoundOutcome};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_metadata_client::api::cluster::RepairProgress;
use tenfour_metadata_client::jobs::BackgroundTask;
use tenfour_metadata_client::jobs::JobKind;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::Scaled;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Interval between repair rounds while the cluster map is unchanged. A new cluster map triggers a
/// round immediately.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// Delay until the next run of `spread_shards`, which relocates shards whose home disks are full,
/// if the last run moved any shards.
const SPREAD_INTERVAL_AFTER_MOVES: Duration = Duration::from_secs(10);
/// Delay until the next run of `spread_shards` if the last run moved no shards.
const SPREAD_INTERVAL_IDLE: Duration = Duration::from_secs(300);
/// Retry interval while the metadata groups are still committing a map change.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A node's repair task. Dropping it stops the task.
pub struct RepairTask {
    counters: Arc<RepairCounters>,
    helper: Arc<ReconstructionHelper>,
    _tasks: [BackgroundTask; 2],
}

impl RepairTask {
    pub(crate) fn start(
        config: &NodeConfig,
        open_disks: watch::Receiver<OpenDisks>,
        metadata: Metadata,
    ) -> Self {
        let counters = Arc::<RepairCounters>::default();
        let resources = Arc::new(RepairResources::new(
            config,
            &counters,
            metadata.job(JobKind::Repair),
        ));
        let helper = ReconstructionHelper {
            resources: Arc::clone(&resources),
            open_disks: open_disks.clone(),
            metadata: metadata.clone(),
        };
        let backups_task = {
            let config = config.clone();
            let metadata = metadata.clone();
            let open_disks = open_disks.clone();
            let job = resources.job.clone();
            resources.job.spawn(move || {
                backups::repair_forever(
                    config.clone(),
                    open_disks.clone(),
                    metadata.clone(),
                    job.clone(),
                )
            })
        };
        let config = config.clone();
        let task = resources.job.clone().spawn(move || {
            let worker = RepairWorker {
                config: config.clone(),
                disks: OpenDisks::default(),
                metadata: metadata.clone(),
                resources: Arc::clone(&resources),
                counters: Arc::clone(&resources.counters),
                deferred_slots: DeferredSlots::default(),
                postponed_shards: PostponedShards::default(),
            };
            worker.run_rounds_forever(open_disks.clone())
        });
        Self {
            counters,
            helper: Arc::new(helper),
            _tasks: [task, backups_task],
        }
    }

    /// Returns the handler that reconstructs shards for other nodes.
    pub(crate) fn reconstruction_helper(&self) -> &Arc<ReconstructionHelper> {
        &self.helper
    }

    pub fn progress(&self) -> RepairProgress {
        self.counters.progress()
    }

    /// Returns the number of disks that the last complete round covered, or 0 before the first
    /// round. When that round ended, these disks held every shard that could be repaired.
    pub fn checked_disk_count(&self) -> usize {
        self.counters.checked_disk_count.load(Ordering::Relaxed)
    }
}

/// The repair task's state, shared by all rounds.
struct RepairWorker {
    config: NodeConfig,
    /// The disks that were open when the round started.
    disks: OpenDisks,
    metadata: Metadata,
    resources: Arc<RepairResources>,
    counters: Arc<RepairCounters>,
    deferred_slots: DeferredSlots,
    postponed_shards: PostponedShards,
}

/// Why a round failed.
#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error("metadata request failed: {0}")]
    Metadata(#[from] MetadataError),
    #[error("failed to allocate registered memory for repair: {0}")]
    Memory(#[from] tenfour_rdma::OpenError),
    #[error("the repair of a stripe panicked")]
    StripeRepairPanicked,
}

impl RepairWorker {
    async fn run_rounds_forever(mut self, open_disks: watch::Receiver<OpenDisks>) {
        // A pause or a panic may have interrupted a round.
        self.counters.end_round();
        let mut next_spread_at = Instant::now();
        loop {
            self.disks.clone_from(&open_disks.borrow());
            let in_service_disk_count = self
                .disks
                .values()
                .filter(|store| store.is_fully_functional())
                .count();
            let map_epoch = self.metadata.map().epoch;
            let round_result = RepairRound::new(&self).run().await;
            self.counters.end_round();
            match round_result {
                Ok(RoundOutcome::Retry) => {
                    sleep(RETRY_INTERVAL.scaled()).await;
                    continue;
                }
                Ok(RoundOutcome::Done | RoundOutcome::Incomplete) => {
                    self.counters
                        .checked_disk_count
                        .store(in_service_disk_count, Ordering::Relaxed);
                }
                Err(error) => {
                    tracing::warn!(%error, "a repair pass over this node's shards failed; will retry");
                }
            }
            if Instant::now() >= next_spread_at {
                let moved_shard_count = spread::spread_shards(&self).await.unwrap_or_else(|error| {
                    tracing::warn!(
                        %error,
                        "failed to spread shards over separate nodes while their assigned disks are \
                         full; will retry"
                    );
                    0
                });
                let spread_interval = if moved_shard_count > 0 {
                    SPREAD_INTERVAL_AFTER_MOVES
                } else {
                    SPREAD_INTERVAL_IDLE
                };
                next_spread_at = Instant::now() + spread_interval.scaled();
            }
            self.resources.release_pool_if_idle().await;
            // Wait for a new map, or until `ROUND_INTERVAL` has passed.
            let _ = timeout(
                ROUND_INTERVAL.scaled(),
                self.metadata.wait_for_map_after(map_epoch),
            )
            .await;
        }
    }
}
