//! Connects this process's background jobs to group 0.

use super::Metadata;
use crate::api::links::{REPORT_INTERVAL, Reporter};
use crate::api::queries;
use crate::jobs::BackgroundTask;
use tenfour_types::Scaled as _;
use tenfour_types::level::JOB_CONTROL_LEVEL;
use tokio::time::{Instant, sleep};

impl Metadata {
    /// Reports on this process's jobs and applies the operators' settings, until the returned task
    /// is dropped. Call this before starting the jobs.
    pub fn start_job_reports(&self, reporter: Reporter) -> BackgroundTask {
        self.inner.jobs.await_settings();
        let metadata = self.clone();
        BackgroundTask::spawn(async move {
            let registry = &metadata.inner.jobs;
            let mut reported_at = Instant::now();
            loop {
                let mut settings = None;
                if metadata.level() >= JOB_CONTROL_LEVEL {
                    let reports = registry.take_reports(reported_at.elapsed());
                    reported_at = Instant::now();
                    let query = queries::ReportJobs {
                        reporter: reporter.clone(),
                        reports,
                    };
                    settings = metadata.cluster_query(query).await.ok();
                }
                registry.apply_settings(settings);
                sleep(REPORT_INTERVAL.scaled()).await;
            }
        })
    }
}
