//! The leader's summary of the processes' reports on their background jobs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tenfour_metadata_client::api::jobs::{JobReports, JobSettings, JobSummary, JobsStatus};
use tenfour_metadata_client::api::links::Reporter;

/// Time after which the report of a process that has stopped is discarded.
const REPORT_TTL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct JobMonitor(BTreeMap<Reporter, (Instant, JobReports)>);

impl JobMonitor {
    pub(super) fn record(&mut self, reporter: Reporter, reports: JobReports) {
        if self.0.insert(reporter, (Instant::now(), reports)).is_none() {
            self.discard_old_reports();
        }
    }

    fn discard_old_reports(&mut self) {
        self.0
            .retain(|_, (received_at, _)| received_at.elapsed() < REPORT_TTL);
    }

    pub(super) fn status(&mut self, settings: &JobSettings) -> JobsStatus {
        self.discard_old_reports();
        let mut summaries = BTreeMap::<String, JobSummary>::new();
        for (reporter, (_, reports)) in &self.0 {
            for (job, report) in reports {
                let summary = summaries.entry(job.clone()).or_default();
                summary.process_count += 1;
                summary.rate = summary.rate.saturating_add(report.rate);
                summary.is_waiting_for_space |= report.is_waiting_for_space;
                if let Some(reason) = &report.failure {
                    summary.failure = Some((reporter.clone(), reason.clone()));
                }
                summary.panics.extend(
                    report
                        .panics
                        .clone()
                        .map(|panics| (reporter.clone(), panics)),
                );
            }
        }
        JobsStatus {
            settings: settings.clone(),
            maintenance_seconds_left: maintenance_seconds_left(settings),
            summaries,
        }
    }
}

/// Returns the rest of the maintenance window, rounded up. A wrong clock changes only when nodes
/// are marked out.
pub(in crate::server) fn maintenance_seconds_left(settings: &JobSettings) -> u64 {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    settings
        .maintenance_until_ms
        .saturating_sub(now.as_millis() as u64)
        .div_ceil(1000)
}
