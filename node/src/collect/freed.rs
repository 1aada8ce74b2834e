//! Collects the stripes that cache buckets have freed, while a long round is in progress. A round's
//! duration follows what the node stores, whereas this work follows what was freed.
//!
//! The metadata groups' lists only select candidates, which pass the same checks as in a sweep.
//! Whatever is missed here is left to the next round.

use super::sweep::DiskSweep;
use super::{DisksToSweep, GcError, GcWorker};
use crate::peer::RESPONSE_TIMEOUT;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use tenfour_metadata_client::api::index::STRIPES_MAX;
use tenfour_metadata_client::api::queries::FreedCacheStripes;
use tenfour_metadata_client::jobs::BackgroundTask;
use tenfour_types::{DiskId, MetaGroupId, Scaled, StripeId};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

/// A round counts as long after this many times the pause between rounds.
const LONG_ROUND_PAUSES: u32 = 4;
const PAGES_PER_GROUP_MAX: usize = 64;

#[derive(Default)]
pub(super) struct FreedStripeCollector {
    next_starts: BTreeMap<MetaGroupId, u64>,
    /// Never cancelled, for the same reason as sweeps.
    tasks: BTreeMap<DiskId, BackgroundTask>,
}

impl FreedStripeCollector {
    pub(super) async fn run(&mut self, worker: &Arc<GcWorker>, disks: &DisksToSweep) -> Infallible {
        let pause = worker.pause_between_rounds.scaled();
        sleep(pause * LONG_ROUND_PAUSES).await;
        loop {
            let mut stripe_ids = BTreeSet::new();
            for group_id in worker.metadata.index_groups() {
                if let Err(error) = self.fetch(worker, group_id, &mut stripe_ids).await {
                    tracing::debug!(group = %group_id, %error, "failed to list the stripes that cache buckets have freed; will retry");
                }
            }
            if !stripe_ids.is_empty() {
                self.collect(worker, disks, Arc::new(stripe_ids)).await;
            }
            sleep(pause).await;
        }
    }

    async fn fetch(
        &mut self,
        worker: &GcWorker,
        group_id: MetaGroupId,
        stripe_ids: &mut BTreeSet<StripeId>,
    ) -> Result<(), GcError> {
        let start = self.next_starts.entry(group_id).or_default();
        for _ in 0..PAGES_PER_GROUP_MAX {
            let query = FreedCacheStripes { start: *start };
            let (page, next_start) = worker.metadata.query(group_id, query).await?.response;
            *start = next_start;
            stripe_ids.extend(&page);
            if page.len() < STRIPES_MAX {
                break;
            }
        }
        Ok(())
    }

    async fn collect(
        &mut self,
        worker: &Arc<GcWorker>,
        disks: &DisksToSweep,
        stripe_ids: Arc<BTreeSet<StripeId>>,
    ) {
        self.tasks.retain(|_, task| !task.is_finished());
        for (disk_id, store) in disks
            .iter()
            .filter(|(_, store)| store.is_fully_functional())
        {
            let worker = Arc::clone(worker);
            let store = Arc::clone(store);
            let stripe_ids = Arc::clone(&stripe_ids);
            let collect = async move {
                let stall_signal = &Notify::new();
                let sweep = DiskSweep {
                    worker: &worker,
                    store: &store,
                    stall_signal,
                    saves_incarnation: false,
                };
                if let Err(error) = sweep.run_for_stripes(&stripe_ids).await {
                    tracing::debug!(target_id = %store.id(), %error, "failed to collect freed cache stripes; leaving them to the next round");
                }
            };
            self.tasks
                .entry(*disk_id)
                .or_insert_with(|| BackgroundTask::spawn(collect));
        }
        let deadline = Instant::now() + RESPONSE_TIMEOUT.scaled();
        for task in self.tasks.values_mut() {
            if let Ok(Err(error)) = timeout_at(deadline, task.join()).await
                && let Ok(payload) = error.try_into_panic()
            {
                worker.job.record_panic(payload);
            }
        }
    }
}
