//! Reports on background jobs and planned maintenance.

use crate::units::{ByteSize, format_elapsed};
use serde_json::{Value, json};
use tenfour_metadata_client::api::jobs::{JobSummary, JobsStatus};
use tenfour_metadata_client::jobs::{JobKind, JobUnit};

/// A panic is a warning for this long.
const PANIC_WARNING_SECONDS: u64 = 3600;

pub const COLUMN_TITLES: [&str; 6] = [
    "job",
    "state",
    "processes",
    "rate",
    "limit per process",
    "panics",
];

pub fn is_paused(jobs: &JobsStatus, job: JobKind) -> bool {
    jobs.settings.paused.contains(job.name())
}

/// Returns one sentence for each job that needs attention, and for a maintenance window.
pub fn describe_warnings(jobs: &JobsStatus) -> Vec<String> {
    let mut warnings = Vec::new();
    for kind in JobKind::ALL {
        let name = kind.name();
        if jobs.settings.paused.contains(name) {
            warnings.push(format!(
                "The job {name} is paused, so {}: run `tenfour job resume {name}`.",
                kind.effect_of_pause()
            ));
        }
    }
    for (name, summary) in &jobs.summaries {
        if let Some((process, reason)) = &summary.failure {
            warnings.push(format!(
                "The job {name} keeps failing on {process}: {}.",
                reason.trim_end_matches('.')
            ));
        }
        let latest = summary
            .panics
            .iter()
            .min_by_key(|(_, panics)| panics.seconds_since_last);
        if let Some((process, panics)) =
            latest.filter(|(_, panics)| panics.seconds_since_last < PANIC_WARNING_SECONDS)
        {
            warnings.push(format!(
                "The job {name} panicked on {process} {} ago, and was restarted: {}. This is a bug: please report it with the process's log.",
                format_elapsed(panics.seconds_since_last),
                panics.last_message
            ));
        }
    }
    if jobs.maintenance_seconds_left > 0 {
        warnings.push(format!(
            "Maintenance lasts another {}. Until then, the shards of a node that is down are not rebuilt: end it with `tenfour admin maintenance --end`.",
            format_elapsed(jobs.maintenance_seconds_left)
        ));
    }
    warnings
}

pub fn panic_count(summary: &JobSummary) -> u64 {
    summary.panics.values().map(|panics| panics.count).sum()
}

fn state_of(jobs: &JobsStatus, name: &str) -> &'static str {
    match jobs.summaries.get(name) {
        _ if jobs.settings.paused.contains(name) => "paused",
        None => "not started",
        Some(summary) if summary.is_waiting_for_space => "waiting for space",
        Some(summary) if summary.failure.is_some() => "failing",
        Some(_) => "enabled",
    }
}

pub fn format_rate(kind: JobKind, per_second: u64) -> String {
    match kind.unit() {
        None => "-".to_owned(),
        Some(JobUnit::Bytes) => format!("{}/s", ByteSize(per_second)),
        Some(JobUnit::Items(items)) => format!("{per_second} {items}/s"),
    }
}

pub fn format_limit(kind: JobKind, limit: Option<u64>) -> String {
    match limit {
        _ if kind.unit().is_none() => "-".to_owned(),
        None => "default".to_owned(),
        Some(0) => "unlimited".to_owned(),
        Some(limit) => format_rate(kind, limit),
    }
}

/// Returns a row for each job, under [`COLUMN_TITLES`].
pub fn to_rows(jobs: &JobsStatus) -> Vec<Vec<String>> {
    let row_of = |kind: JobKind| {
        let name = kind.name();
        let summary = jobs.summaries.get(name).cloned().unwrap_or_default();
        vec![
            name.to_owned(),
            state_of(jobs, name).to_owned(),
            summary.process_count.to_string(),
            format_rate(kind, summary.rate),
            format_limit(kind, jobs.settings.limits.get(name).copied()),
            panic_count(&summary).to_string(),
        ]
    };
    JobKind::ALL.map(row_of).into()
}

pub fn to_json(jobs: &JobsStatus) -> Value {
    let json_of = |kind: JobKind| {
        let name = kind.name();
        let summary = jobs.summaries.get(name).cloned().unwrap_or_default();
        let panics = summary.panics.iter().map(|(process, panics)| {
            json!({ "process": process.to_string(), "count": panics.count, "message": panics.last_message, "seconds_ago": panics.seconds_since_last })
        });
        let unit = kind.unit().map(|unit| match unit {
            JobUnit::Bytes => "bytes",
            JobUnit::Items(items) => items,
        });
        json!({
            "name": name,
            "state": state_of(jobs, name),
            "processes": summary.process_count,
            "unit": unit,
            "per_second": summary.rate,
            "limit_per_second": jobs.settings.limits.get(name),
            "panics": panics.collect::<Value>(),
        })
    };
    JobKind::ALL.into_iter().map(json_of).collect()
}
