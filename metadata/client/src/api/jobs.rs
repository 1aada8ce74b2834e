//! The settings of background jobs, which group 0 stores, and the processes' reports on their jobs,
//! which its leader keeps in memory. Jobs are identified by name, so that a release can add one.

use super::links::Reporter;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What operators have changed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct JobSettings {
    pub paused: BTreeSet<String>,
    /// The units per second that each process may use for a job. 0 means unlimited. A job that is
    /// not listed follows the process's configuration.
    pub limits: BTreeMap<String, u64>,
    /// No node is marked out before this time, in milliseconds since the Unix epoch.
    pub maintenance_until_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum JobChange {
    Pause {
        job: String,
    },
    Resume {
        job: String,
    },
    /// `None` restores the configured limit.
    Limit {
        job: String,
        per_second: Option<u64>,
    },
    /// 0 ends the maintenance window.
    Maintenance {
        until_ms: u64,
    },
}

impl JobSettings {
    pub fn apply(&mut self, change: JobChange) {
        match change {
            JobChange::Pause { job } => _ = self.paused.insert(job),
            JobChange::Resume { job } => _ = self.paused.remove(&job),
            JobChange::Limit {
                job,
                per_second: Some(limit),
            } => _ = self.limits.insert(job, limit),
            JobChange::Limit {
                job,
                per_second: None,
            } => _ = self.limits.remove(&job),
            JobChange::Maintenance { until_ms } => self.maintenance_until_ms = until_ms,
        }
    }
}

/// The state of one job in one process.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct JobReport {
    /// Units processed per second since the previous report.
    pub rate: u64,
    pub is_waiting_for_space: bool,
    pub panics: Option<Panics>,
    /// The latest reason, if several passes in a row have failed.
    pub failure: Option<String>,
}

/// A job's panics since its process started.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Panics {
    pub count: u64,
    pub last_message: String,
    pub seconds_since_last: u64,
}

pub type JobReports = BTreeMap<String, JobReport>;

/// The state of one job in the whole cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct JobSummary {
    pub process_count: u32,
    pub rate: u64,
    pub is_waiting_for_space: bool,
    pub panics: BTreeMap<Reporter, Panics>,
    /// One of the processes in which the job keeps failing, and the reason.
    pub failure: Option<(Reporter, String)>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct JobsStatus {
    pub settings: JobSettings,
    /// The rest of the maintenance window by the leader's clock, or 0.
    pub maintenance_seconds_left: u64,
    pub summaries: BTreeMap<String, JobSummary>,
}
