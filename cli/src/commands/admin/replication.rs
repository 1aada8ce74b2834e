//! `tenfour admin replication`: shows the object versions that S3 bucket replication has yet to
//! copy, queues versions to be copied again, and fetches changes from the destination.

use super::MasterKeyArguments;
use crate::commands::discrepancies::print_discrepancies;
use crate::commands::session::{Session, outln};
use anyhow::{Context, Result, bail};
use futures::future::try_join_all;
use serde_json::json;
use std::sync::Arc;
use tenfour_daemon::exit::CheckFailed;
use tenfour_gateway::Gateway;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::replication::{QueueChange, Task, TaskChange, TaskState};
use tenfour_metadata_client::api::{ClusterCommand, Config, IndexRejection};
use tenfour_ops::dates::iso_date;
use tenfour_ops::replication::ReplicationConfig;
use tenfour_rdma::Fabric;
use tenfour_remote::import::failback::FailbackReport;
use tenfour_remote::import::{Import, ImportSettings, Role};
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
    /// Fetch what clients wrote to the destination during a failover. Exits with status 1 if
    /// anything could not be fetched.
    ///
    /// Run this at the source cluster. It adds versions, tags and locks, deletes nothing, and is
    /// safe to repeat. The destination must be a tenfour cluster.
    Failback {
        /// Source bucket.
        #[arg(value_parser = BucketName::new)]
        bucket: BucketName,
        #[command(flatten)]
        master_keys: MasterKeyArguments,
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
            let queued_count = retry_failed_versions(&metadata, bucket_id).await?;
            outln!(
                session,
                "queued {queued_count} failed versions of {bucket} for another replication attempt"
            );
            session.set_result(json!({ "bucket": bucket.as_str(), "queued": queued_count }));
            Ok(())
        }
        ReplicationCommand::Failback {
            bucket,
            master_keys,
        } => {
            let fail_back = async |gateway: &Gateway| fail_back(session, gateway, &bucket).await;
            session
                .with_gateway(Fabric::Auto, master_keys.load(session)?, fail_back)
                .await
        }
        ReplicationCommand::Resync { bucket } => {
            let (bucket_id, replication_config) = find_replication_config(&config, &bucket)?;
            let command = ClusterCommand::ChangeBucket {
                bucket: bucket_id,
                change: replication_config.with_resync().to_bucket_change(),
            };
            super::commit_cluster_command(&metadata, command).await?;
            let destination = replication_config.destination.to_string();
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

async fn fail_back(session: &Session, gateway: &Gateway, bucket_name: &BucketName) -> Result<()> {
    let config = gateway.metadata().refresh_config().await?;
    let (bucket_id, replication_config) = find_replication_config(&config, bucket_name)?;
    session.require_write_access(&config, bucket_name)?;
    let destination = &replication_config.destination;
    let failback = gateway
        .import_with_settings(bucket_id, ImportSettings::for_failback(destination))
        .map(|import| Import {
            role: Role::Failback,
            ..import
        })
        .with_context(|| format!("bucket {bucket_name} does not exist"))?;
    let summarize = |report: &FailbackReport| {
        let FailbackReport {
            checked,
            copied,
            updated,
            failed,
            ..
        } = report;
        format!(
            "{checked} versions checked at {destination}: {copied} copied, {updated} with new tags or locks, {failed} failed"
        )
    };
    let report = failback
        .fail_back(|report| session.report_progress(|| summarize(report)))
        .await
        .with_context(|| format!("failed to fetch changes from {destination}"))?;
    print_discrepancies(session, &report.problems);
    session.print(summarize(&report));
    session.set_result(json!(report));
    if report.failed > 0 {
        return Err(CheckFailed.into());
    }
    Ok(())
}

fn find_replication_config(
    config: &Config,
    bucket_name: &BucketName,
) -> Result<(BucketId, Arc<ReplicationConfig>)> {
    let bucket = config.buckets.get(bucket_name);
    let bucket = bucket.with_context(|| format!("bucket {bucket_name} does not exist"))?;
    let replication_config =
        ReplicationConfig::from_settings(&config.bucket_settings(bucket.id))
            .with_context(|| format!("bucket {bucket_name} has no replication configuration"))?;
    Ok((bucket.id, replication_config))
}

async fn show_status(session: &Session, metadata: &Metadata) -> Result<()> {
    let queue_states = replication::fetch_by_bucket(metadata).await?;
    let config = metadata.config();
    let mut buckets_json = Vec::new();
    for (bucket_name, queue_state) in queue_states {
        // The bucket's replication configuration may have been deleted since the queues were read.
        let Ok((_, replication_config)) =
            find_replication_config(&config, &BucketName::new(&bucket_name)?)
        else {
            continue;
        };
        let destination = replication_config.destination.to_string();
        let mut bucket_json = queue_state.as_json();
        (bucket_json["bucket"], bucket_json["destination"]) =
            (json!(bucket_name), json!(destination));
        bucket_json["enabled"] = json!(replication_config.has_enabled_rule());
        buckets_json.push(bucket_json);
        let description = match (
            replication_config.has_enabled_rule(),
            queue_state.is_up_to_date(),
        ) {
            (true, _) => queue_state.describe(),
            (false, true) => "all rules are disabled".to_owned(),
            (false, false) => format!("all rules are disabled; {}", queue_state.describe()),
        };
        outln!(session, "{bucket_name} to {destination}: {description}");
    }
    if buckets_json.is_empty() {
        outln!(session, "no bucket has a replication configuration");
    }
    session.set_result(json!({ "buckets": buckets_json }));
    Ok(())
}

/// Pages through a bucket's failed replication tasks. A task replicates one object version. The
/// tasks are spread over the Raft groups that hold object metadata, and the pager reads one group
/// at a time.
struct FailedTaskPager<'a> {
    metadata: &'a Metadata,
    bucket_id: BucketId,
    remaining_group_ids: Vec<MetaGroupId>,
    cursor_in_group: Option<Vec<u8>>,
}

impl<'a> FailedTaskPager<'a> {
    fn new(metadata: &'a Metadata, bucket_id: BucketId) -> Self {
        Self {
            metadata,
            bucket_id,
            remaining_group_ids: metadata.index_groups(),
            cursor_in_group: None,
        }
    }

    async fn next_page(&mut self) -> Result<Option<Vec<Task>>> {
        let Some(&group_id) = self.remaining_group_ids.last() else {
            return Ok(None);
        };
        let (page, _) = self
            .metadata
            .replication_tasks(
                group_id,
                self.bucket_id,
                TaskState::Failed,
                self.cursor_in_group.take(),
            )
            .await?;
        self.cursor_in_group = page.next_cursor;
        if self.cursor_in_group.is_none() {
            self.remaining_group_ids.pop();
        }
        Ok(Some(page.tasks.into_iter().map(|view| view.task).collect()))
    }
}

async fn list_failures(
    session: &Session,
    metadata: &Metadata,
    bucket_id: BucketId,
    limit: usize,
) -> Result<()> {
    let mut tasks = Vec::new();
    let mut pager = FailedTaskPager::new(metadata, bucket_id);
    while tasks.len() <= limit
        && let Some(page) = pager.next_page().await?
    {
        tasks.extend(page);
    }
    let is_truncated = tasks.len() > limit;
    tasks.sort_by(|a, b| (&a.key, a.version).cmp(&(&b.key, b.version)));
    tasks.truncate(limit);
    for task in &tasks {
        let key = &task.key;
        let version_id = task.version;
        let size = ByteSize(task.size);
        outln!(
            session,
            "{key:?} (version {version_id}, {size}): {}",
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
            "since": iso_date(task.pending_since_ms), "error": task.error,
        })
    };
    let failures_json: Vec<_> = tasks.iter().map(to_json).collect();
    session.set_result(json!({ "failures": failures_json, "truncated": is_truncated }));
    Ok(())
}

/// Requeues every version that failed to replicate, and returns how many there were.
async fn retry_failed_versions(metadata: &Metadata, bucket_id: BucketId) -> Result<u64> {
    let mut queued_count = 0;
    let mut pager = FailedTaskPager::new(metadata, bucket_id);
    while let Some(tasks) = pager.next_page().await? {
        let retries = tasks.into_iter().map(|Task { key, version, .. }| {
            let group_id = metadata.group_of(bucket_id, &key);
            let change = QueueChange::Task {
                key,
                version,
                change: TaskChange::Retry,
            };
            metadata.change_replication_queue(
                group_id,
                metadata.config().version,
                bucket_id,
                change,
            )
        });
        for retry_result in try_join_all(retries).await? {
            match retry_result {
                Ok(_) => queued_count += 1,
                Err(IndexRejection::NoSuchVersion) => {}
                Err(rejection) => bail!("failed to requeue a version for replication: {rejection}"),
            }
        }
    }
    Ok(queued_count)
}
