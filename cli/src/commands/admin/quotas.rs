//! `tenfour admin quota` and `tenfour admin usage`: manage the quotas of buckets and users, and
//! show their usage.

mod shares;

use crate::commands::session::{Session, outln};
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use shares::ShareArguments;
use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::cluster::{BucketChange, IdentityChange, Quota};
use tenfour_metadata_client::api::index::Usage;
use tenfour_metadata_client::api::{Bucket, ClusterCommand, ClusterRejection, Config};
use tenfour_metadata_client::{Metadata, QuotaCheck};
use tenfour_ops::requester::iam_directory;
use tenfour_report::units::ByteSize;
use tenfour_report::usage::{self, BucketUsageReport};
use tenfour_types::level::SHARES_LEVEL;
use tenfour_types::{BucketName, Scaled};
use tokio::time::{Instant, sleep};

/// Maximum number of attempts to update a user's quota. An attempt fails if users or policies
/// change at the same time.
const ATTEMPTS_MAX: usize = 10;
/// Maximum time to wait for the metadata service to finish its initial count of the existing
/// objects and bytes. The timeout is long enough for a new, empty cluster, but not for a large one
/// that has just been upgraded.
const USAGE_COUNT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The bucket or user that the quota applies to.
#[derive(clap::Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub struct QuotaSubject {
    /// Bucket that the quota applies to.
    #[arg(long, value_name = "NAME", value_parser = BucketName::new)]
    bucket: Option<BucketName>,
    /// Name or access key of a user. The quota applies to the total of all buckets that the user
    /// owns. A weight or ceiling applies to the user's requests, and can also be set for a role's ARN,
    /// or for anonymous requests with `'*'`.
    #[arg(long, value_name = "USER")]
    user: Option<String>,
}

/// A limit given on the command line. The value `none` means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuotaLimit<T>(Option<T>);

impl<T: FromStr> FromStr for QuotaLimit<T> {
    type Err = T::Err;
    fn from_str(text: &str) -> Result<Self, T::Err> {
        if text == "none" {
            Ok(Self(None))
        } else {
            text.parse().map(|limit| Self(Some(limit)))
        }
    }
}

/// Subcommands of `tenfour admin quota`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum QuotaCommand {
    /// Set the quota of a bucket, or of all buckets of a user, or a user's weight and ceilings.
    /// Limits that are not given stay unchanged.
    Set {
        /// The bucket or user that the quota applies to.
        #[command(flatten)]
        subject: QuotaSubject,
        /// Maximum total size of the objects, such as 10TiB, or `none` for no limit.
        #[arg(long, value_name = "SIZE")]
        bytes: Option<QuotaLimit<ByteSize>>,
        /// Maximum number of objects, counting all versions.
        #[arg(long, value_name = "N")]
        objects: Option<QuotaLimit<u64>>,
        /// Maximum number of buckets that a user may own.
        #[arg(long, value_name = "N", conflicts_with = "bucket")]
        buckets: Option<QuotaLimit<u64>>,
        #[command(flatten)]
        share: ShareArguments,
    },
    /// Remove all limits from a bucket or a user.
    Remove {
        /// The bucket or user that the quota applies to.
        #[command(flatten)]
        subject: QuotaSubject,
    },
    /// Show all quotas with how much of each is in use, and users' weights and ceilings.
    Show,
}

/// Options of `tenfour admin usage`.
#[derive(clap::Args, Clone, Debug)]
pub struct UsageArguments {
    /// Show only this bucket.
    #[arg(long, value_name = "NAME", value_parser = BucketName::new)]
    bucket: Option<BucketName>,
    /// Show exact sizes in bytes.
    #[arg(long)]
    exact: bool,
}

pub(super) async fn run(session: &Session, command: QuotaCommand) -> Result<()> {
    match command {
        QuotaCommand::Set {
            subject,
            bytes,
            objects,
            buckets,
            share,
        } => {
            ensure!(
                bytes.is_some()
                    || objects.is_some()
                    || buckets.is_some()
                    || share != ShareArguments::default(),
                "specify a limit: --bytes, --objects, or for a user --buckets, --weight, --bytes-per-second or --requests-per-second"
            );
            let metadata = session.metadata().await?;
            let apply_limits = |current_quota: Quota| Quota {
                max_bytes: bytes
                    .map_or(current_quota.max_bytes, |limit| limit.0.map(|size| size.0)),
                max_objects: objects.map_or(current_quota.max_objects, |limit| limit.0),
                max_buckets: buckets.map_or(current_quota.max_buckets, |limit| limit.0),
            };
            change_quota(&metadata, &subject, share, apply_limits).await?;
            print_quotas(session, &metadata, Some(&subject)).await
        }
        QuotaCommand::Remove { subject } => {
            let metadata = session.metadata().await?;
            change_quota(&metadata, &subject, ShareArguments::REMOVE_ALL, |_| {
                Quota::default()
            })
            .await
        }
        QuotaCommand::Show => print_quotas(session, &session.metadata().await?, None).await,
    }
}

async fn change_quota(
    metadata: &Metadata,
    subject: &QuotaSubject,
    share: ShareArguments,
    update_quota: impl Fn(Quota) -> Quota,
) -> Result<()> {
    match (&subject.bucket, &subject.user) {
        (Some(bucket_name), _) => change_bucket_quota(metadata, bucket_name, update_quota).await,
        (None, Some(user_name_or_key)) => {
            change_user_quota(metadata, user_name_or_key, share, update_quota).await
        }
        (None, None) => bail!("specify --bucket or --user"),
    }
}

/// Changes a bucket's quota. The bucket's objects are spread over several Raft groups (metadata
/// groups), and each group enforces a share of the quota. The quota is in effect once every group
/// has received its share.
async fn change_bucket_quota(
    metadata: &Metadata,
    bucket_name: &BucketName,
    update_quota: impl Fn(Quota) -> Quota,
) -> Result<()> {
    let config = metadata.refresh_config().await?;
    let bucket = find_bucket(&config, bucket_name)?.id;
    let quota = update_quota(Quota::from_settings(&config.bucket_settings(bucket)));
    if !quota.is_unlimited() {
        wait_for_usage_reports(metadata, &config, Some(bucket_name)).await?;
    }
    let quota_document = (!quota.is_unlimited()).then(|| quota.to_string());
    let change = BucketChange::Document {
        name: Quota::BUCKET_DOCUMENT_NAME.to_owned(),
        text: quota_document,
    };
    super::commit_cluster_command(metadata, ClusterCommand::ChangeBucket { bucket, change })
        .await?;
    let allocation_result = metadata.allocate_quota(bucket, quota, None).await;
    match allocation_result.context(
        "the quota is set, but some metadata groups do not enforce it yet; run the command again \
         to apply it to all of them",
    )? {
        QuotaCheck::Available(_) | QuotaCheck::Exceeded(_) => Ok(()),
        QuotaCheck::NotCounted if quota.is_unlimited() => Ok(()),
        QuotaCheck::NotCounted => bail!(USAGE_NOT_COUNTED_MESSAGE),
    }
}

async fn change_user_quota(
    metadata: &Metadata,
    user_name_or_key: &str,
    share: ShareArguments,
    update_quota: impl Fn(Quota) -> Quota,
) -> Result<()> {
    for _ in 0..ATTEMPTS_MAX {
        let config = metadata.refresh_config().await?;
        let mut documents = Vec::from_iter(share.changed_document(&config, user_name_or_key)?);
        if !documents.is_empty() {
            metadata.require_level(SHARES_LEVEL).await?;
        }
        match resolve_owner_id(&config, user_name_or_key) {
            Ok(owner_id) => {
                let document_name = Quota::user_document_name(&owner_id);
                let current_quota = config
                    .identities
                    .documents
                    .get(&document_name)
                    .map(|text| Quota::parse(text))
                    .unwrap_or_default();
                let quota = update_quota(current_quota);
                if quota.max_bytes.is_some() || quota.max_objects.is_some() {
                    wait_for_usage_reports(metadata, &config, None).await?;
                }
                if quota != current_quota {
                    documents.push((
                        document_name,
                        (!quota.is_unlimited()).then(|| quota.to_string()),
                    ));
                }
            }
            // IAM users, roles and anonymous clients own no buckets, but can have a share.
            Err(_) if update_quota(Quota::default()).is_unlimited() => {}
            Err(error) => return Err(error),
        }
        if documents.is_empty() {
            return Ok(());
        }
        let expected_revision = config.identities.revision;
        let change = IdentityChange {
            expected_revision,
            documents,
            ..IdentityChange::default()
        };
        match metadata
            .cluster_command(ClusterCommand::ChangeIdentities { change })
            .await?
        {
            Ok(_) => return Ok(()),
            Err(ClusterRejection::IdentitiesChanged) => {}
            Err(error) => bail!("failed to change the user's quota: {error}"),
        }
    }
    bail!(
        "failed to change the user's quota: {}",
        ClusterRejection::IdentitiesChanged
    )
}

/// Returns the id under which a user owns buckets. The user's quota is stored under this id, so
/// that it applies to all of the user's access keys.
fn resolve_owner_id(config: &Config, user_name_or_key: &str) -> Result<String> {
    let access_key = &super::user_names::any_access_key(config, user_name_or_key)?;
    iam_directory(config)
        .bucket_owner_id(access_key)
        .map(str::to_owned)
        .with_context(|| {
            format!(
                "{user_name_or_key} is an IAM user, and IAM users own no buckets; set quotas on the buckets \
                 that this user writes to"
            )
        })
}

fn find_bucket<'a>(config: &'a Config, name: &BucketName) -> Result<&'a Bucket> {
    config
        .buckets
        .get(name)
        .with_context(|| format!("no such bucket: {name}"))
}

const USAGE_NOT_COUNTED_MESSAGE: &str = "bucket usage is still being counted, which happens once after an upgrade; try again in a few \
     minutes";

/// Returns the usage of all buckets, or only of `bucket_name`. Waits up to `USAGE_COUNT_TIMEOUT`
/// for the initial usage count to finish.
pub(super) async fn wait_for_usage_reports(
    metadata: &Metadata,
    config: &Arc<Config>,
    bucket_name: Option<&BucketName>,
) -> Result<Vec<BucketUsageReport>> {
    let deadline = Instant::now() + USAGE_COUNT_TIMEOUT.scaled();
    loop {
        if let Some(reports) = usage::fetch_reports(metadata, config, bucket_name).await? {
            return Ok(reports);
        }
        ensure!(Instant::now() < deadline, USAGE_NOT_COUNTED_MESSAGE);
        sleep(POLL_INTERVAL.scaled()).await;
    }
}

fn format_usage_with_limit(usage_text: String, limit_text: Option<String>) -> String {
    format!(
        "{usage_text} of {}",
        limit_text.unwrap_or_else(|| "unlimited".to_owned())
    )
}

fn usage_json(subject_kind: &str, subject_name: &str, usage: Usage, quota: Quota) -> Value {
    json!({ subject_kind: subject_name, "objects": usage.objects, "bytes": usage.bytes, "quota_objects": quota.max_objects, "quota_bytes": quota.max_bytes })
}

fn format_quota_row(subject_label: String, usage: Usage, quota: Quota) -> Vec<String> {
    let format_size = |bytes| ByteSize(bytes).to_string();
    let format_count = |number: u64| number.to_string();
    vec![
        subject_label,
        format_usage_with_limit(format_size(usage.bytes), quota.max_bytes.map(format_size)),
        format_usage_with_limit(
            format_count(usage.objects),
            quota.max_objects.map(format_count),
        ),
    ]
}

async fn print_quotas(
    session: &Session,
    metadata: &Metadata,
    subject: Option<&QuotaSubject>,
) -> Result<()> {
    let config = metadata.refresh_config().await?;
    let usage_reports = wait_for_usage_reports(metadata, &config, None).await?;
    let selected_owner_id = subject
        .and_then(|subject| subject.user.as_deref())
        .and_then(|user| shares::resolve_account_name(&config, user).ok());
    let is_selected = |bucket_name: Option<&BucketName>, owner_id: Option<&str>| {
        subject.is_none_or(|subject| {
            subject.bucket.as_ref() == bucket_name && selected_owner_id.as_deref() == owner_id
        })
    };
    let mut rows = Vec::new();
    let mut json_rows = Vec::new();
    for BucketUsageReport {
        bucket,
        usage: bucket_usage,
        quota,
    } in usage_reports
        .iter()
        .filter(|report| !report.quota.is_unlimited())
    {
        if is_selected(Some(&bucket.name), None) {
            json_rows.push(usage_json(
                "bucket",
                bucket.name.as_str(),
                *bucket_usage,
                *quota,
            ));
            rows.push(
                [
                    format_quota_row(format!("bucket {}", bucket.name), *bucket_usage, *quota),
                    vec!["-".to_owned()],
                ]
                .concat(),
            );
        }
    }
    let mut reports_by_owner: BTreeMap<&str, Vec<&BucketUsageReport>> = BTreeMap::new();
    usage_reports.iter().for_each(|report| {
        reports_by_owner
            .entry(&report.bucket.owner)
            .or_default()
            .push(report);
    });
    for (owner_id, quota) in Quota::user_quotas(&config.identities)
        .filter(|(owner_id, _)| is_selected(None, Some(owner_id)))
    {
        let owned_bucket_reports = reports_by_owner.remove(owner_id).unwrap_or_default();
        let owner_usage = owned_bucket_reports
            .iter()
            .fold(Usage::default(), |sum, report| {
                sum.saturating_add(report.usage)
            });
        let user_name = config
            .users
            .get(owner_id)
            .map_or(owner_id, |user| &user.display_name);
        let mut user_json = usage_json("user", user_name, owner_usage, quota);
        (user_json["owner"], user_json["buckets"]) =
            (json!(owner_id), json!(owned_bucket_reports.len()));
        user_json["quota_buckets"] = json!(quota.max_buckets);
        json_rows.push(user_json);
        let bucket_count_cell = format_usage_with_limit(
            owned_bucket_reports.len().to_string(),
            quota.max_buckets.map(|limit| limit.to_string()),
        );
        rows.push(
            [
                format_quota_row(format!("user {owner_id}"), owner_usage, quota),
                vec![bucket_count_cell],
            ]
            .concat(),
        );
    }
    if !rows.is_empty() {
        session.print_table(&["quota", "bytes", "objects", "buckets"], &rows);
    }
    json_rows.extend(shares::print_shares(session, &config, |account_name| {
        is_selected(None, Some(account_name))
    }));
    if json_rows.is_empty() {
        outln!(session, "no quotas are set");
    }
    session.set_result(Value::Array(json_rows));
    Ok(())
}

pub(super) async fn show_usage(session: &Session, arguments: UsageArguments) -> Result<()> {
    let metadata = session.metadata().await?;
    let config = metadata.refresh_config().await?;
    if let Some(name) = &arguments.bucket {
        find_bucket(&config, name)?;
    }
    let format_size = |bytes: u64| {
        if arguments.exact {
            bytes.to_string()
        } else {
            ByteSize(bytes).to_string()
        }
    };
    let format_limit = |limit: Option<String>| limit.unwrap_or_else(|| "-".to_owned());
    let format_row = |BucketUsageReport {
                          bucket,
                          usage: bucket_usage,
                          quota,
                      }: BucketUsageReport| {
        vec![
            bucket.name.to_string(),
            bucket_usage.objects.to_string(),
            format_size(bucket_usage.bytes),
            format_limit(quota.max_objects.map(|objects| objects.to_string())),
            format_limit(quota.max_bytes.map(format_size)),
            bucket.owner,
        ]
    };
    let usage_reports =
        wait_for_usage_reports(&metadata, &config, arguments.bucket.as_ref()).await?;
    let report_to_json = |report: &BucketUsageReport| {
        let mut bucket_json = usage_json(
            "bucket",
            report.bucket.name.as_str(),
            report.usage,
            report.quota,
        );
        bucket_json["owner"] = json!(report.bucket.owner);
        bucket_json
    };
    session.set_result(usage_reports.iter().map(report_to_json).collect());
    let rows: Vec<_> = usage_reports.into_iter().map(format_row).collect();
    session.print_table(
        &[
            "bucket",
            "objects",
            "bytes",
            "max objects",
            "max bytes",
            "owner",
        ],
        &rows,
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_parses_number_or_none() {
        assert_eq!("10TiB".parse(), Ok(QuotaLimit(Some(ByteSize(10 << 40)))));
        assert_eq!("none".parse(), Ok(QuotaLimit::<ByteSize>(None)));
        assert_eq!("5".parse(), Ok(QuotaLimit(Some(5u64))));
        assert!("much".parse::<QuotaLimit<u64>>().is_err());
    }
}
