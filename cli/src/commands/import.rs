//! `tenfour import`: starts, monitors, verifies and finishes the import of a bucket from another
//! object store.

mod iam;
mod start;

use super::admin::MasterKeyArguments;
use super::discrepancies::print_discrepancies;
use super::session::{Session, outln};
use anyhow::{Context, Result, bail};
use serde_json::json;
use start::StartArguments;
use std::time::Duration;
use tenfour_access::directory::escape_unprintable;
use tenfour_daemon::exit::CheckFailed;
use tenfour_gateway::Gateway;
use tenfour_kms::KeysConfig;
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::api::index::TOMBSTONES_DOCUMENT;
use tenfour_rdma::Fabric;
use tenfour_remote::import::verify::ImportComparison;
use tenfour_remote::import::{Import, ImportSettings, disable_tombstones};
use tenfour_report::imports::{self, ImportStatus};
use tenfour_types::BucketName;

const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Subcommands of `tenfour import`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ImportCommand {
    /// Start copying a bucket from another object store. Clients can use the bucket in this cluster
    /// as soon as this command returns.
    ///
    /// Run the command again to change the rate limits of a running import. Once the copy is done,
    /// running the command again retries the keys that failed. Such a rerun also copies any new
    /// versions, tags and Object Lock settings from the source.
    Start(Box<StartArguments>),
    /// Show the progress of imports.
    Status {
        /// Show only this bucket.
        #[arg(long, value_parser = BucketName::new)]
        bucket: Option<BucketName>,
        /// Keep showing the progress until copying has ended. Exits with status 1 if anything could
        /// not be copied.
        #[arg(long)]
        wait: bool,
    },
    /// Compare every object version at the source with its copy. Exits with status 1 if a copy is
    /// missing or differs.
    Verify {
        /// The bucket in this cluster.
        #[arg(long, value_parser = BucketName::new)]
        bucket: BucketName,
        /// Also read all objects on both sides, and compare their bytes, metadata and tags.
        #[arg(long)]
        read_data: bool,
        #[command(flatten)]
        master_keys: MasterKeyArguments,
    },
    /// Verify that everything has been copied, and detach the bucket from its source.
    Finish {
        /// The bucket in this cluster.
        #[arg(long, value_parser = BucketName::new)]
        bucket: BucketName,
        /// Finish even if the source is MinIO and has keys that may hide others from its listings.
        #[arg(long)]
        trust_listing: bool,
        #[command(flatten)]
        master_keys: MasterKeyArguments,
    },
    /// Detach the bucket from its source now. Copied objects stay. Objects that have not been
    /// copied yet are no longer accessible through the bucket.
    ///
    /// The bucket continues to record which keys clients delete, so that a later import does not
    /// bring those keys back.
    Cancel {
        /// The bucket in this cluster.
        #[arg(long, value_parser = BucketName::new)]
        bucket: BucketName,
        /// Discard the record of deleted keys. Also works on an import that was cancelled earlier.
        #[arg(long)]
        forget_deletions: bool,
    },
    /// Import MinIO's users, groups, policies and service accounts, with their access keys. Exits
    /// with status 1 if any of them is skipped.
    ///
    /// Existing users, groups and policies are never overwritten, so the command is safe to repeat.
    Iam(iam::IamArguments),
}

pub async fn run(session: &Session, command: ImportCommand) -> Result<()> {
    match command {
        ImportCommand::Iam(arguments) => iam::run(session, arguments).await,
        ImportCommand::Start(arguments) => start::run(session, *arguments).await,
        ImportCommand::Status { bucket, wait } => show_status(session, bucket.as_ref(), wait).await,
        ImportCommand::Verify {
            bucket,
            read_data,
            master_keys,
        } => {
            let verify_import = async |gateway: &Gateway| {
                verify_and_print(session, &find_import(gateway, &bucket).await?, read_data).await
            };
            let comparison = session
                .with_gateway(Fabric::Auto, master_keys.load(session)?, verify_import)
                .await?;
            session.set_result(json!(comparison));
            if comparison.has_no_problems() {
                Ok(())
            } else {
                Err(CheckFailed.into())
            }
        }
        ImportCommand::Finish {
            bucket,
            trust_listing,
            master_keys,
        } => {
            let finish_import = async |gateway: &Gateway| {
                finish_bucket_import(
                    session,
                    &find_import(gateway, &bucket).await?,
                    trust_listing,
                )
                .await
            };
            session
                .with_gateway(Fabric::Auto, master_keys.load(session)?, finish_import)
                .await
        }
        ImportCommand::Cancel {
            bucket,
            forget_deletions: should_forget_deletions,
        } => {
            let cancel_import = async |gateway: &Gateway| {
                cancel_bucket_import(session, gateway, &bucket, should_forget_deletions).await
            };
            session
                .with_gateway(Fabric::Auto, KeysConfig::default(), cancel_import)
                .await
        }
    }
}

async fn cancel_bucket_import(
    session: &Session,
    gateway: &Gateway,
    bucket_name: &BucketName,
    should_forget_deletions: bool,
) -> Result<()> {
    let config = gateway.metadata().refresh_config().await?;
    let import = config.buckets.get(bucket_name).and_then(|bucket| {
        let settings = ImportSettings::for_bucket(&config, bucket.id)
            .or_else(|| ImportSettings::for_cancelled_import(&config, bucket.id))?;
        gateway.import_with_settings(bucket.id, settings)
    });
    let import =
        import.with_context(|| format!("the bucket {bucket_name} is not being imported"))?;
    import.detach_from_source().await?;
    outln!(
        session,
        "cancelled the import into {bucket_name}; the objects already copied are kept"
    );
    if should_forget_deletions {
        disable_tombstones(gateway, gateway.metadata(), import.bucket.id).await?;
    } else {
        session.print(recorded_deletions_notice(bucket_name));
    }
    Ok(())
}

fn recorded_deletions_notice(bucket_name: &BucketName) -> String {
    format!(
        "{bucket_name} still records deletions, to keep a later import from restoring deleted keys. If \
         you will not import into this bucket again, run `tenfour import cancel --bucket {bucket_name} \
         --forget-deletions`"
    )
}

/// Returns the buckets that still record deleted keys (as tombstones) after their import was
/// cancelled.
fn buckets_with_cancelled_import(config: &Config) -> Vec<BucketName> {
    let buckets = config.buckets_with_document(TOMBSTONES_DOCUMENT);
    buckets
        .keys()
        .filter(|bucket_id| ImportSettings::for_cancelled_import(config, **bucket_id).is_some())
        .filter_map(|bucket_id| config.bucket_by_id(*bucket_id))
        .map(|bucket| bucket.name.clone())
        .collect()
}

async fn find_import(gateway: &Gateway, bucket_name: &BucketName) -> Result<Import> {
    let config = gateway.metadata().refresh_config().await?;
    let import = config
        .buckets
        .get(bucket_name)
        .and_then(|bucket| gateway.import_for_bucket(bucket.id));
    import.with_context(|| format!("the bucket {bucket_name} is not being imported"))
}

async fn show_status(
    session: &Session,
    bucket_name: Option<&BucketName>,
    should_wait: bool,
) -> Result<()> {
    let metadata = session.metadata().await?;
    let import_statuses = loop {
        metadata.refresh_config().await?;
        let mut import_statuses = imports::fetch_statuses(&metadata).await;
        import_statuses.retain(|status| bucket_name.is_none_or(|bucket| *bucket == status.bucket));
        match import_statuses
            .iter()
            .find(|status| should_wait && !status.progress.copy_scan.is_done)
        {
            Some(status) => {
                session.report_progress(|| {
                    status
                        .describe_problem()
                        .unwrap_or_else(|| status.to_text())
                });
            }
            None => break import_statuses,
        }
        tokio::time::sleep(WAIT_POLL_INTERVAL).await;
    };
    let mut cancelled_bucket_names = buckets_with_cancelled_import(&metadata.config());
    cancelled_bucket_names.retain(|name| bucket_name.is_none_or(|bucket| bucket == name));
    for name in &cancelled_bucket_names {
        session.print(format!(
            "import into {name}: cancelled\n  {}",
            recorded_deletions_notice(name)
        ));
    }
    match bucket_name {
        Some(bucket) if import_statuses.is_empty() && cancelled_bucket_names.is_empty() => {
            bail!("the bucket {bucket} is not being imported")
        }
        None if import_statuses.is_empty() => outln!(session, "no bucket is being imported"),
        _ => import_statuses
            .iter()
            .for_each(|status| print_status(session, status)),
    }
    session.set_result(json!({
        "imports": import_statuses.iter().map(ImportStatus::as_json).collect::<Vec<_>>(),
        "cancelled": cancelled_bucket_names.iter().map(BucketName::as_str).collect::<Vec<_>>(),
    }));
    let is_incomplete = import_statuses
        .iter()
        .any(|status| status.state_label() == "incomplete")
        || (bucket_name.is_some() && import_statuses.is_empty());
    if should_wait && is_incomplete {
        return Err(CheckFailed.into());
    }
    Ok(())
}

fn print_status(session: &Session, import_status: &ImportStatus) {
    let progress = &import_status.progress;
    session.print(import_status.to_text());
    if let Some(problem) = import_status.describe_problem() {
        outln!(session, "  {problem}");
    }
    for (key, reason) in &progress.failures {
        outln!(session, "  {}: {reason}", escape_unprintable(key));
    }
    if import_status.state_label() == "copied" {
        outln!(
            session,
            "  once no client uses the source, run `tenfour import finish --bucket {}`",
            import_status.bucket
        );
    }
}

async fn verify_and_print(
    session: &Session,
    import: &Import,
    should_read_data: bool,
) -> Result<ImportComparison> {
    let on_progress = |comparison: &ImportComparison| {
        session.report_progress(|| summarize_comparison(comparison));
    };
    let comparison = import
        .compare_with_source(should_read_data, on_progress)
        .await
        .context("failed to compare the bucket with its source")?;
    print_discrepancies(session, &comparison.problems);
    print_discrepancies(session, &comparison.warnings);
    for key in &comparison.keys_that_may_hide_others {
        let key = escape_unprintable(key);
        outln!(
            session,
            "{key}: while this key has a version, MinIO does not list objects below {key}/"
        );
    }
    session.print(summarize_comparison(&comparison));
    Ok(comparison)
}

fn summarize_comparison(comparison: &ImportComparison) -> String {
    let ImportComparison {
        equal,
        changed_by_clients,
        missing,
        different,
        only_here,
        different_attributes,
        ..
    } = comparison;
    format!(
        "{equal} versions equal, {missing} missing, {different} different, {different_attributes} with tags or locks changed by clients, {changed_by_clients} deleted or replaced by clients, {only_here} no longer at the source"
    )
}

async fn finish_bucket_import(
    session: &Session,
    import: &Import,
    trusts_listing: bool,
) -> Result<()> {
    let bucket_name = &import.bucket.name;
    let progress = import.current_pass_progress().await?;
    if !progress.copy_scan.is_done {
        bail!(
            "the import into {bucket_name} is still copying; wait with `tenfour import status --wait`"
        );
    }
    if progress.count_scan.version_count > progress.copy_scan.version_count {
        bail!(
            "the import counted {} versions at the source, but found only {} while copying; check \
             whether objects were deleted from the source, then run `tenfour import start` again",
            progress.count_scan.version_count,
            progress.copy_scan.version_count
        );
    }
    let comparison = verify_and_print(session, import, false).await?;
    if !comparison.has_no_problems() {
        bail!(
            "the import into {bucket_name} is incomplete: follow the advice above, if any, and run `tenfour import start` again. If versions cannot be copied, delete them at the source, or end the import without them with `tenfour import cancel --forget-deletions`"
        );
    }
    if !trusts_listing && !comparison.keys_that_may_hide_others.is_empty() {
        bail!(
            "the source may have objects that it does not list. To reveal them, delete all versions of the keys above at the source, and run `tenfour import start` again. If nothing is stored below those keys, pass --trust-listing"
        );
    }
    import.detach_from_source().await?;
    disable_tombstones(&*import.backend, &import.metadata, import.bucket.id).await?;
    outln!(
        session,
        "finished the import into {bucket_name}; the source is no longer used"
    );
    session.set_result(json!(comparison));
    Ok(())
}
