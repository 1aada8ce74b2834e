//! Scrub: periodically reads and verifies every shard on this node's disks, to find damage before a
//! stripe needs the shard.
//!
//! Each disk has its own scrubber. A cycle first compares the stripe table with the disk's index,
//! to find missing shards, and then reads every indexed copy, to find damaged ones. Findings are
//! marked on the disk ([`DiskStore::damaged_keys`]) for repair. A scheduled cycle is spread over
//! most of [`ScrubConfig::cycle`]; a cycle that an operator requested runs as fast as
//! [`ScrubConfig::bytes_per_second`] allows. While a disk serves requests, scrub takes at most a
//! quarter of its time.
//!
//! Scrub writes only a checkpoint, from which a restart resumes. Invariant: the checkpoint is never
//! past a finding that has not been repaired.

mod progress;
mod scrubber;
mod state;

use crate::OpenDisks;
use crate::background::BackgroundTask;
use crate::config::{NodeConfig, ScrubConfig};
use crate::store::DiskStore;
use progress::Counters;
use scrubber::Scrubber;
use state::ScrubState;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::ScrubProgress;
use tenfour_rdma::Buffer;
use tenfour_types::DiskId;
use tokio::sync::watch;

/// A node's scrubbers. Dropping it stops them.
pub struct Scrub {
    /// Dropped first, since the scrubbers wait on `latest_request`.
    _scrubbers: BackgroundTask,
    open_disks: watch::Receiver<OpenDisks>,
    counters: Arc<Counters>,
    latest_request: watch::Sender<u64>,
}

impl Scrub {
    pub(crate) fn start(
        config: &NodeConfig,
        open_disks: watch::Receiver<OpenDisks>,
        metadata: &Metadata,
    ) -> Self {
        let (counters, latest_request) = (Arc::<Counters>::default(), watch::Sender::new(0));
        let spawner = ScrubberSpawner {
            config: config.scrub,
            metadata: metadata.clone(),
            counters: Arc::clone(&counters),
            latest_request: latest_request.subscribe(),
        };
        // Register the disks now, so that they count as not having completed any request.
        open_disks
            .borrow()
            .keys()
            .for_each(|disk_id| counters.set_state(*disk_id, ScrubState::default(), 0));
        Self {
            _scrubbers: BackgroundTask::spawn(spawner.run(open_disks.clone())),
            open_disks,
            counters,
            latest_request,
        }
    }

    /// Sets the number of the latest scrub request. A disk that has not seen it starts a cycle
    /// immediately.
    pub fn request_cycle(&self, request_number: u64) {
        self.latest_request.send_if_modified(|current| {
            std::mem::replace(current, request_number.max(*current)) < request_number
        });
    }

    pub fn progress(&self) -> ScrubProgress {
        let disks = self.open_disks.borrow().clone();
        let is_serving = |id| {
            disks
                .get(&id)
                .is_some_and(|store: &Arc<DiskStore<Buffer>>| !store.is_poisoned())
        };
        let disks_in_service = disks.values().filter(|store| !store.is_poisoned());
        let pending_repairs = disks_in_service
            .map(|store| store.damaged_keys().len() as u64)
            .sum();
        ScrubProgress {
            pending_rebuilds: pending_repairs,
            ..self
                .counters
                .progress(*self.latest_request.borrow(), is_serving)
        }
    }
}

/// Starts a scrubber for each disk as it opens.
struct ScrubberSpawner {
    config: ScrubConfig,
    metadata: Metadata,
    counters: Arc<Counters>,
    latest_request: watch::Receiver<u64>,
}

impl ScrubberSpawner {
    async fn run(self, mut open_disks: watch::Receiver<OpenDisks>) {
        let mut scrubbers: BTreeMap<DiskId, BackgroundTask> = BTreeMap::new();
        loop {
            let disks = open_disks.borrow_and_update().clone();
            for (id, store) in disks {
                scrubbers.entry(id).or_insert_with(|| {
                    let (metadata, counters) = (self.metadata.clone(), Arc::clone(&self.counters));
                    let scrubber = Scrubber::new(
                        store,
                        metadata,
                        self.config,
                        counters,
                        self.latest_request.clone(),
                    );
                    BackgroundTask::spawn(scrubber.run())
                });
            }
            if open_disks.changed().await.is_err() {
                // The node has shut down.
                return;
            }
        }
    }
}
