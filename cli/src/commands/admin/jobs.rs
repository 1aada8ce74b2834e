//! `tenfour job` and `tenfour admin maintenance`: control background work without a restart.

use super::commit_cluster_command;
use crate::commands::session::{Session, outln};
use anyhow::{Result, anyhow, bail};
use serde_json::json;
use std::time::Duration;
use tenfour_daemon::table;
use tenfour_metadata_client::api::jobs::{JobChange, JobsStatus};
use tenfour_metadata_client::api::{ClusterCommand, queries};
use tenfour_metadata_client::jobs::{JobKind, JobUnit};
use tenfour_report::jobs;
use tenfour_report::units::{ByteSize, Period, format_elapsed, now_ms};
use tenfour_types::level::JOB_CONTROL_LEVEL;

/// A window must end by itself, because a forgotten one would prevent repairs.
const MAINTENANCE_MAX: Duration = Duration::from_hours(7 * 24);

/// Subcommands of `tenfour job`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum JobCommand {
    /// List the background jobs, with their state, rate, limit and panics.
    List,
    /// Stop a job in all processes until it is resumed. `status` warns while a job is paused.
    Pause {
        /// The job, as `tenfour job list` names it.
        job: JobKind,
    },
    /// Resume a paused job.
    Resume {
        /// The job, as `tenfour job list` names it.
        job: JobKind,
    },
    /// Limit the rate of a job in each process that runs it.
    Limit {
        /// The job, as `tenfour job list` names it.
        job: JobKind,
        /// Bytes per second, such as 50MiB. For `collect` and `lifecycle`, the number of shards or
        /// versions to scan per second. `unlimited` removes all limits, and `default` restores the
        /// configured one.
        rate: String,
    },
}

pub async fn run(session: &Session, command: JobCommand) -> Result<()> {
    let name_of = |kind: JobKind| kind.name().to_owned();
    let (change, message) = match command {
        JobCommand::List => (None, None),
        JobCommand::Pause {
            job: JobKind::Housekeeping,
        } => {
            bail!(
                "housekeeping cannot be paused, because the cluster's health depends on its reports"
            )
        }
        JobCommand::Pause { job } => (
            Some(JobChange::Pause { job: name_of(job) }),
            Some(format!("paused {}: {}", job.name(), job.effect_of_pause())),
        ),
        JobCommand::Resume { job } => (
            Some(JobChange::Resume { job: name_of(job) }),
            Some(format!("{} is enabled", job.name())),
        ),
        JobCommand::Limit { job, rate } => {
            let per_second = parse_limit(job, &rate)?;
            let message = format!(
                "limit of {} per process: {}",
                job.name(),
                jobs::format_limit(job, per_second)
            );
            (
                Some(JobChange::Limit {
                    job: name_of(job),
                    per_second,
                }),
                Some(message),
            )
        }
    };
    let status = change_and_read(session, change).await?;
    let text =
        message.unwrap_or_else(|| table::render(&jobs::COLUMN_TITLES, &jobs::to_rows(&status)));
    outln!(session, "{}", text.trim_end());
    session.set_result(json!({ "jobs": jobs::to_json(&status) }));
    Ok(())
}

fn parse_limit(job: JobKind, text: &str) -> Result<Option<u64>> {
    let Some(unit) = job.unit() else {
        bail!("the job {} has no rate to limit", job.name());
    };
    let number = text.trim().trim_end_matches("/s");
    let limit = match unit {
        _ if number.eq_ignore_ascii_case("default") => return Ok(None),
        _ if number.eq_ignore_ascii_case("unlimited") => return Ok(Some(0)),
        JobUnit::Bytes => number.parse::<ByteSize>()?.0,
        JobUnit::Items(items) => number.parse().map_err(|_| {
            anyhow!("invalid rate {text:?}: give a whole number of {items} per second")
        })?,
    };
    if limit == 0 {
        bail!(
            "the rate must be at least 1: use `unlimited` for no limit, or `tenfour job pause {}`",
            job.name()
        );
    }
    Ok(Some(limit))
}

/// Starts, ends or shows the maintenance window.
pub(super) async fn maintain(session: &Session, period: Option<Period>, end: bool) -> Result<()> {
    let until_ms = match period {
        Some(Period(period)) if period.as_secs() == 0 || period > MAINTENANCE_MAX => {
            bail!("--for must be between 1s and 7d; --end ends the maintenance")
        }
        Some(Period(period)) => Some(now_ms() + period.as_millis() as u64),
        None => end.then_some(0),
    };
    let change = until_ms.map(|until_ms| JobChange::Maintenance { until_ms });
    let seconds_left = change_and_read(session, change)
        .await?
        .maintenance_seconds_left;
    if seconds_left > 0 {
        outln!(
            session,
            "maintenance lasts another {}: until then, no node is taken out of the cluster",
            format_elapsed(seconds_left)
        );
    } else if period.is_some() {
        bail!(
            "the window has already ended by the metadata leader's clock: check this machine's time"
        );
    } else {
        outln!(
            session,
            "no maintenance: nodes that stay down are taken out, and their shards are rebuilt"
        );
    }
    session.set_result(json!({ "maintenance_seconds_left": seconds_left }));
    Ok(())
}

async fn change_and_read(session: &Session, change: Option<JobChange>) -> Result<JobsStatus> {
    let metadata = session.metadata().await?;
    metadata.require_level(JOB_CONTROL_LEVEL).await?;
    if let Some(change) = change {
        commit_cluster_command(&metadata, ClusterCommand::ChangeJobs { change }).await?;
    }
    Ok(metadata.cluster_query(queries::Status).await?.jobs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_parsed_in_the_unit_of_the_job() {
        assert_eq!(
            parse_limit(JobKind::Repair, "2MiB/s").unwrap(),
            Some(2 << 20)
        );
        assert_eq!(parse_limit(JobKind::Collect, "500").unwrap(), Some(500));
        assert_eq!(parse_limit(JobKind::Scrub, "Unlimited").unwrap(), Some(0));
        assert_eq!(parse_limit(JobKind::Scrub, "default").unwrap(), None);
        for (job, text) in [
            (JobKind::Collect, "2MiB"),
            (JobKind::Repair, "0"),
            (JobKind::Events, "5"),
        ] {
            parse_limit(job, text).unwrap_err();
        }
    }
}
