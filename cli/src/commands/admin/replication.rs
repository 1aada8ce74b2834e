//! `tenfour admin replication`: shows the bucket replication queues, and requeues object versions
//! for replication.

use crate::commands::session::{Session, outln};
use anyhow::{Context, Result, bail};
use futures::future::try_join_all;
use serde_json::json;
use std::sync::Arc;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::replication::{QueueChange, Task, TaskChange, TaskState};
use tenfour_metadata_client::api::{ClusterCommand, Config, IndexRejection};
use tenfour_ops::dates::iso_date;
use tenfour_ops::replication::ReplicationConfig;
use tenfour_report::replication;
use tenfour_report::units::ByteSize;
use tenfour_types::{BucketId, BucketName, MetaGroupId};

/// Subcommands of `tenfour admin replication`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ReplicationCommand {
    /// Show the replication lag of each replicated bucket.
    Status,
    /// List the versions that could not be replicated, with the reasons.
    Failures {
        /// Source bucket.
        #[arg(value_parser = BucketName::new)]
        bucket: BucketName,
        /// Maximum number of versions to list.
        #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
        limit: u32,
    },
    /// Requeue the versions that failed to replicate.
    Retry {
        /// Source bucket.
        #[arg(value_parser = BucketName::new)]
        bucket: BucketName,
    },
    /// Check every object version that matches the bucket's replication rules, and send those that
    /// the destination lacks.
    ///
    /// This includes versions that were stored before the rules were created. Use this command
    /// after the destination has lost data.
    Resync {
        /// Source bucket.
        #[arg(value_parser = BucketName::new)]
        bucket: BucketName,
    },
}

pub(super) async fn run(session: &Session, command: ReplicationCommand) -> Result<()> {
    let metadata = session.metadata().await?;
    let config = metadata.refresh_config().await?;
    match command {
        ReplicationCommand::Status => show_status(session, &metadata).await,
        ReplicationCommand::Failures { bucket, limit } => {
            let (bucket_id, _) = find_replication_config(&config, &bucket)?;
            list_failures(session, &metadata, bucket_id, limit as usize).await
        }
        ReplicationCommand::Retry { bucket } => {
            let (bucket_id, _) = find_replication_config(&config, &bucket)?;
            let count = retry_failed_versions(&metadata, bucket_id).await?;
            outln!(
                session,
                "queued {count} failed versions of {bucket} for another replication attempt"
            );
            session.set_result(json!({ "bucket": bucket.as_str(), "queued": count }));
            Ok(())
        }
        ReplicationCommand::Resync { bucket } => {
            let (bucket_id, replication) = find_replication_config(&config, &bucket)?;
            let command = ClusterCommand::ChangeBucket {
                bucket: bucket_id,
                change: replication.with_resync().to_bucket_change(),
            };
            super::commit_cluster_command(&metadata, command).await?;
            let destination = replication.destination.to_string();
            outln!(
                session,
                "comparing {bucket} with {destination}; `tenfour admin replication status` shows \
                 the progress"
            );
            session.set_result(json!({ "bucket": bucket.as_str(), "destination": destination }));
            Ok(())
        }
    }
}

fn find_replication_config(
    config: &Config,
    name: &BucketName,
) -> Result<(BucketId, Arc<ReplicationConfig>)> {
    let bucket = config.buckets.get(name);
    let bucket = bucket.with_context(|| format!("bucket {name} does not exist"))?;
    let replication = ReplicationConfig::for_bucket(&config.bucket_settings(bucket.id))
        .with_context(|| format!("bucket {name} has no replication configuration"))?;
    Ok((bucket.id, replication))
}

async fn show_status(session: &Session, metadata: &Metadata) -> Result<()> {
    let buckets = replication::fetch(metadata).await?;
    let (config, mut results) = (metadata.config(), Vec::new());
    for (name, state) in buckets {
        // The bucket's replication configuration may have been deleted since the queues were read.
        let Ok((_, replication)) = find_replication_config(&config, &BucketName::new(&name)?)
        else {
            continue;
        };
        let (destination, mut result) = (replication.destination.to_string(), state.as_json());
        (result["bucket"], result["destination"]) = (json!(name), json!(destination));
        result["enabled"] = json!(replication.has_enabled_rule());
        results.push(result);
        let description = match (replication.has_enabled_rule(), state.is_up_to_date()) {
            (true, _) => state.describe(),
            (false, true) => "all rules are disabled".to_owned(),
            (false, false) => format!("all rules are disabled; {}", state.describe()),
        };
        outln!(session, "{name} to {destination}: {description}");
    }
    if results.is_empty() {
        outln!(session, "no bucket has a replication configuration");
    }
    session.set_result(json!({ "buckets": results }));
    Ok(())
}

/// Pages through a bucket's failed replication tasks, one metadata group after another.
struct FailurePages<'a> {
    metadata: &'a Metadata,
    bucket: BucketId,
    remaining_groups: Vec<MetaGroupId>,
    cursor: Option<Vec<u8>>,
}

impl<'a> FailurePages<'a> {
    fn new(metadata: &'a Metadata, bucket: BucketId) -> Self {
        Self {
            metadata,
            bucket,
            remaining_groups: metadata.index_groups(),
            cursor: None,
        }
    }

    async fn next_page(&mut self) -> Result<Option<Vec<Task>>> {
        let Some(&group) = self.remaining_groups.last() else {
            return Ok(None);
        };
        let (page, _) = self
            .metadata
            .replication_tasks(group, self.bucket, TaskState::Failed, self.cursor.take())
            .await?;
        self.cursor = page.next;
        if self.cursor.is_none() {
            self.remaining_groups.pop();
        }
        Ok(Some(page.tasks.into_iter().map(|view| view.task).collect()))
    }
}

async fn list_failures(
    session: &Session,
    metadata: &Metadata,
    bucket: BucketId,
    limit: usize,
) -> Result<()> {
    let (mut tasks, mut pages) = (Vec::new(), FailurePages::new(metadata, bucket));
    while tasks.len() <= limit
        && let Some(page) = pages.next_page().await?
    {
        tasks.extend(page);
    }
    let is_truncated = tasks.len() > limit;
    tasks.sort_by(|a, b| (&a.key, a.version).cmp(&(&b.key, b.version)));
    tasks.truncate(limit);
    for task in &tasks {
        let (key, version, size) = (&task.key, task.version, ByteSize(task.size));
        outln!(
            session,
            "{key:?} (version {version}, {size}): {}",
            task.error
        );
    }
    if tasks.is_empty() {
        outln!(session, "no version has failed to replicate");
    }
    if is_truncated {
        outln!(
            session,
            "more versions have failed; raise --limit to list them"
        );
    }
    let to_json = |task: &Task| {
        json!({
            "key": task.key.as_str(), "version_id": task.version.to_string(), "bytes": task.size,
            "since": iso_date(task.since_ms), "error": task.error,
        })
    };
    let failures: Vec<_> = tasks.iter().map(to_json).collect();
    session.set_result(json!({ "failures": failures, "truncated": is_truncated }));
    Ok(())
}

/// Returns the number of versions that were queued.
async fn retry_failed_versions(metadata: &Metadata, bucket: BucketId) -> Result<u64> {
    let (mut queued_count, mut pages) = (0, FailurePages::new(metadata, bucket));
    while let Some(tasks) = pages.next_page().await? {
        let retries = tasks.into_iter().map(|Task { key, version, .. }| {
            let group = metadata.group_of(bucket, &key);
            let change = QueueChange::Task {
                key,
                version,
                change: TaskChange::Retry,
            };
            metadata.change_replication_queue(group, metadata.config().version, bucket, change)
        });
        for reply in try_join_all(retries).await? {
            match reply {
                Ok(_) => queued_count += 1,
                Err(IndexRejection::NoSuchVersion) => {}
                Err(rejection) => bail!("failed to requeue a version for replication: {rejection}"),
            }
        }
    }
    Ok(queued_count)
}
