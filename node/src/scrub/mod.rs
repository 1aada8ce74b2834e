//! Scrub: every shard on this node's targets is read and verified, again and again, before its stripe needs it.
//!
//! Each target has a scrubber of its own, and each of its cycles looks both ways: first the stripe table is compared with the target's index,
//! which finds what should be here and is not; then every copy that the index lists is read, which finds what is here and is bad. What it
//! finds is marked in the target ([`Target::damaged`]), and repair rebuilds it from its stripe. A cycle is spread over most of
//! [`ScrubConfig::cycle`]; one that an operator wishes goes as fast as [`ScrubConfig::bytes_per_second`] allows. Beside requests it takes no more than a
//! quarter of a target's time.
//!
//! It writes nothing but a note of where it is, which a restart goes on from. Invariant: the note is never ahead of a finding that has not been
//! mended yet.

mod progress;
mod scrubber;
mod state;

use crate::Targets;
use crate::background::BackgroundTask;
use crate::config::{NodeConfig, ScrubConfig};
use crate::store::Target;
use progress::Counters;
use scrubber::Scrubber;
use state::ScrubState;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::ScrubProgress;
use tenfour_rdma::Buffer;
use tenfour_types::TargetId;
use tokio::sync::watch;

/// The scrubbers of a running node. Dropping it ends them.
pub struct Scrub {
    /// Dropped first: they wait for wishes.
    _scrubbers: BackgroundTask,
    opened: watch::Receiver<Targets>,
    counters: Arc<Counters>,
    requested: watch::Sender<u64>,
}

impl Scrub {
    pub(crate) fn start(config: &NodeConfig, opened: watch::Receiver<Targets>, metadata: &Metadata) -> Self {
        let (counters, requested) = (Arc::<Counters>::default(), watch::Sender::new(0));
        let all = ScrubberSpawner {
            config: config.scrub,
            metadata: metadata.clone(),
            counters: Arc::clone(&counters),
            requested: requested.subscribe(),
        };
        // From the beginning they are ones that have fulfilled no wish.
        opened.borrow().keys().for_each(|target| counters.set_state(*target, ScrubState::default(), 0));
        Self { _scrubbers: BackgroundTask::spawn(all.run(opened.clone())), opened, counters, requested }
    }

    /// The number of the last wish that everything be read: a newer one than a target's last begins a cycle on it at once.
    pub fn request_cycle(&self, number: u64) {
        self.requested.send_if_modified(|known| std::mem::replace(known, number.max(*known)) < number);
    }

    /// How far it is, and what it has found.
    pub fn progress(&self) -> ScrubProgress {
        let targets = self.opened.borrow().clone();
        let is_serving =
            |id| targets.get(&id).is_some_and(|target: &Arc<Target<Buffer>>| !target.is_poisoned());
        let in_service = targets.values().filter(|target| !target.is_poisoned());
        let left = in_service.map(|target| target.damaged().len() as u64).sum();
        ScrubProgress { left, ..self.counters.progress(*self.requested.borrow(), is_serving) }
    }
}

/// What all scrubbers begin with.
struct ScrubberSpawner {
    config: ScrubConfig,
    metadata: Metadata,
    counters: Arc<Counters>,
    requested: watch::Receiver<u64>,
}

impl ScrubberSpawner {
    /// A scrubber for each target, as soon as that is open.
    async fn run(self, mut opened: watch::Receiver<Targets>) {
        let mut scrubbers: BTreeMap<TargetId, BackgroundTask> = BTreeMap::new();
        loop {
            let targets = opened.borrow_and_update().clone();
            for (id, target) in targets {
                scrubbers.entry(id).or_insert_with(|| {
                    let (metadata, counters) = (self.metadata.clone(), Arc::clone(&self.counters));
                    let scrubber =
                        Scrubber::new(target, metadata, self.config, counters, self.requested.clone());
                    BackgroundTask::spawn(scrubber.run())
                });
            }
            if opened.changed().await.is_err() {
                // The node has ended.
                return;
            }
        }
    }
}
