//! Scrub: periodically reads and verifies every shard on this node's disks, to find damage before a
//! stripe needs the shard.
//!
//! Each disk has its own scrubber. One pass over the disk is a *cycle*, which has two phases:
//!
//! 1. Find missing shards, by comparing the metadata service's stripe table with the disk's shard
//!    index.
//! 2. Find damaged shards, by reading every shard in the index.
//!
//! Both kinds are recorded in the disk's store ([`DiskStore::damaged_keys`]), where repair picks
//! them up.
//!
//! A scheduled cycle is paced to take most of [`ScrubConfig::cycle`]. A cycle that an operator
//! requested runs as fast as [`ScrubConfig::bytes_per_second`] allows. While a disk is serving
//! client requests, scrub uses at most a quarter of the disk's time.
//!
//! Scrub writes only a checkpoint, from which it resumes after a restart. Invariant: the checkpoint
//! never advances past a missing or damaged shard that has not been repaired.

mod progress;
mod scrubber;
mod state;

use crate::OpenDisks;
use crate::config::{NodeConfig, ScrubConfig};
use crate::store::DiskStore;
use progress::ScrubCounters;
use scrubber::DiskScrubber;
use state::ScrubState;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::ScrubProgress;
use tenfour_metadata_client::jobs::BackgroundTask;
use tenfour_metadata_client::jobs::JobKind;
use tenfour_rdma::Buffer;
use tenfour_types::DiskId;
use tokio::sync::watch;

/// A node's scrubbers. Dropping this value stops them.
pub struct NodeScrubbers {
    /// Declared first, and therefore dropped first. The scrubbers wait on `latest_request_number`,
    /// so they must be aborted before that sender is dropped.
    _spawner_task: BackgroundTask,
    open_disks: watch::Receiver<OpenDisks>,
    counters: Arc<ScrubCounters>,
    latest_request_number: watch::Sender<u64>,
}

impl NodeScrubbers {
    pub(crate) fn start(
        config: &NodeConfig,
        open_disks: watch::Receiver<OpenDisks>,
        metadata: &Metadata,
    ) -> Self {
        let counters = Arc::<ScrubCounters>::default();
        let latest_request_number = watch::Sender::new(0);
        let spawner = ScrubberSpawner {
            config: config.scrub,
            metadata: metadata.clone(),
            counters: Arc::clone(&counters),
            latest_request_number: latest_request_number.subscribe(),
        };
        // Add the open disks to `counters` now, before the scrubbers start. Otherwise `progress`
        // would briefly see no disks, and would report any scrub request as complete.
        open_disks
            .borrow()
            .keys()
            .for_each(|disk_id| counters.set_state(*disk_id, ScrubState::default(), 0));
        Self {
            _spawner_task: BackgroundTask::spawn(spawner.spawn_as_disks_open(open_disks.clone())),
            open_disks,
            counters,
            latest_request_number,
        }
    }

    /// Forwards an operator's scrub request to the scrubbers. Requests are numbered in increasing
    /// order. Each scrubber that has not yet seen `request_number` starts a cycle immediately.
    pub fn request_cycle(&self, request_number: u64) {
        self.latest_request_number
            .send_if_modified(|current_number| {
                std::mem::replace(current_number, request_number.max(*current_number))
                    < request_number
            });
    }

    pub fn progress(&self) -> ScrubProgress {
        let disks = self.open_disks.borrow().clone();
        let is_in_service = |disk_id| {
            disks
                .get(&disk_id)
                .is_some_and(|store: &Arc<DiskStore<Buffer>>| !store.is_poisoned())
        };
        // Read first, so that a request never counts as complete without its last findings.
        let progress = self
            .counters
            .progress(*self.latest_request_number.borrow(), is_in_service);
        let disks_in_service = disks.values().filter(|store| !store.is_poisoned());
        let pending_rebuild_count = disks_in_service
            .map(|store| store.damaged_keys().len() as u64)
            .sum();
        ScrubProgress {
            pending_rebuilds: pending_rebuild_count,
            ..progress
        }
    }
}

/// Starts a scrubber for each disk as it opens.
#[derive(Clone)]
struct ScrubberSpawner {
    config: ScrubConfig,
    metadata: Metadata,
    counters: Arc<ScrubCounters>,
    latest_request_number: watch::Receiver<u64>,
}

impl ScrubberSpawner {
    async fn spawn_as_disks_open(self, mut open_disks: watch::Receiver<OpenDisks>) {
        let mut scrubber_tasks: BTreeMap<DiskId, BackgroundTask> = BTreeMap::new();
        loop {
            let disks = open_disks.borrow_and_update().clone();
            for (disk_id, store) in disks {
                scrubber_tasks.entry(disk_id).or_insert_with(|| {
                    let spawner = self.clone();
                    self.metadata.job(JobKind::Scrub).spawn(move || {
                        let Self {
                            config,
                            metadata,
                            counters,
                            latest_request_number,
                        } = spawner.clone();
                        DiskScrubber::new(
                            Arc::clone(&store),
                            metadata,
                            config,
                            counters,
                            latest_request_number,
                        )
                        .run()
                    })
                });
            }
            if open_disks.changed().await.is_err() {
                // The node has shut down.
                return;
            }
        }
    }
}
