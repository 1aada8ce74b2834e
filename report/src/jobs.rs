//! Reports on background jobs and planned maintenance.

use crate::links::list_processes;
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

pub(crate) fn describe_paused(jobs: &JobsStatus) -> Vec<String> {
    let describe = |kind: JobKind| {
        format!(
            "the job {0} is paused, so {1}: run `tenfour job resume {0}`",
            kind.name(),
            kind.effect_of_pause()
        )
    };
    let kinds = JobKind::ALL.into_iter();
    kinds
        .filter(|kind| is_paused(jobs, *kind))
        .map(describe)
        .collect()
}

pub(crate) fn describe_failing(jobs: &JobsStatus) -> Vec<String> {
    let describe = |(name, summary): (&String, &JobSummary)| {
        let (process, reason) = summary.failure.as_ref()?;
        Some(format!(
            "the job {name} keeps failing on {process}: {reason}"
        ))
    };
    jobs.summaries.iter().filter_map(describe).collect()
}

/// Returns one line for each job that has panicked recently, which names all its processes.
pub(crate) fn describe_panics(jobs: &JobsStatus) -> Vec<String> {
    let describe = |(name, summary): (&String, &JobSummary)| {
        let recent = summary
            .panics
            .iter()
            .filter(|(_, panics)| panics.seconds_since_last < PANIC_WARNING_SECONDS);
        let (_, latest) = recent
            .clone()
            .min_by_key(|(_, panics)| panics.seconds_since_last)?;
        Some(format!(
            "the job {name} panicked on {}, most recently {} ago, and was restarted: {}. This is a \
             bug: please report it with the process's log",
            list_processes(recent.map(|(process, _)| process.to_string()).collect()),
            format_elapsed(latest.seconds_since_last),
            latest.last_message
        ))
    };
    jobs.summaries.iter().filter_map(describe).collect()
}

pub(crate) fn describe_maintenance(jobs: &JobsStatus) -> Option<String> {
    (jobs.maintenance_seconds_left > 0).then(|| {
        format!(
            "maintenance lasts another {}. Until then, the shards of a node that is down are not \
             rebuilt: end it with `tenfour admin maintenance --end`",
            format_elapsed(jobs.maintenance_seconds_left)
        )
    })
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
            "effect_of_pause": kind.effect_of_pause(),
            "panics": panics.collect::<Value>(),
            "failure": summary.failure.as_ref().map(|(process, reason)| json!({ "process": process.to_string(), "reason": reason })),
        })
    };
    JobKind::ALL.into_iter().map(json_of).collect()
}
