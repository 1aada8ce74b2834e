//! The gateway's background jobs, which [`tenfour_metadata_client::jobs`] supervises:
//!
//! - `backup` backs up the metadata.
//! - `delivery` sends bucket event notifications.
//! - `import` copies buckets from other S3 stores.
//! - `lifecycle` expires objects and uploads.
//! - `link_reports` reports broken network links.
//! - `reclaim` is the part of repacking that frees space in a nearly full cluster.
//! - `replication` replicates buckets to other S3 stores.
//! - `rewrite` copies objects into new stripes, under one of four policies: `repack` combines
//!   small objects, `merge` combines small appends, `restripe` applies the cluster's current shape,
//!   and `encrypt` encrypts.
//!
//! The `assignment` module gives each metadata group's work to one live gateway.

mod assignment;
pub(crate) mod backup;
mod delivery;
pub mod encrypt;
mod import;
mod lifecycle;
mod link_reports;
mod merge;
mod prefault;
mod reclaim;
mod repack;
mod replication;
pub(crate) mod restripe;
mod rewrite;

pub use assignment::COMMAND_GATEWAY_SUFFIX;
pub use merge::MergePass;

use crate::gateway::Gateway;
use crate::nodes::reserve;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::jobs::{BackgroundTask, JobKind};
use tenfour_types::flow::ReserveAccess;

impl Gateway {
    /// Starts all jobs, which run until the returned tasks are dropped. The arguments are those of
    /// [`Self::schedule_backups`].
    pub fn start_jobs(
        &self,
        backup_interval: Duration,
        retention: Duration,
    ) -> Vec<BackgroundTask> {
        let has_automatic_backups = !backup_interval.is_zero();
        vec![
            self.schedule_backups(backup_interval, retention),
            self.start_lifecycle(),
            self.start_event_delivery(),
            self.spawn_job(JobKind::Repack, move |gateway| {
                gateway.repack_forever(has_automatic_backups)
            }),
            self.spawn_job(JobKind::Merge, move |gateway| {
                let merging = gateway.merge_continuously(has_automatic_backups);
                reserve::with_access(ReserveAccess::Half, merging)
            }),
            self.spawn_job(JobKind::Restripe, move |gateway| {
                gateway.restripe_when_needed(has_automatic_backups)
            }),
            self.spawn_job(JobKind::Import, Self::run_imports),
            self.spawn_job(JobKind::Replication, |gateway| {
                tenfour_remote::replication::run(Arc::new(gateway))
            }),
            self.spawn_job(JobKind::Housekeeping, Self::report_links),
        ]
    }

    fn spawn_job<F: Future<Output = ()> + Send + 'static>(
        &self,
        kind: JobKind,
        run: impl Fn(Self) -> F + Send + 'static,
    ) -> BackgroundTask {
        let gateway = self.clone();
        self.metadata()
            .job(kind)
            .spawn(move || run(gateway.clone()))
    }
}
