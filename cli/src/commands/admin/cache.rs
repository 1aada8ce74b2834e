//! `tenfour admin cache`: turns buckets into caches, and lists them.

use super::quotas::wait_for_usage_reports;
use crate::commands::session::{Session, outln};
use anyhow::{Context, Result, bail};
use serde_json::json;
use std::num::NonZeroU32;
use std::time::Duration;
use tenfour_metadata_client::api::ClusterRejection;
use tenfour_metadata_client::api::cluster::{ClusterSuccess, Quota};
use tenfour_report::units::{ByteSize, Period};
use tenfour_types::BucketName;

/// Subcommands of `tenfour admin cache`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum CacheCommand {
    /// Make an empty bucket a cache, or change a cache's expiry.
    ///
    /// The cluster deletes a cache's objects by itself: when they expire, when the bucket is at its
    /// quota (`tenfour admin quota set`), and when the metadata is restored.
    Set {
        /// Bucket name.
        #[arg(value_parser = BucketName::new)]
        bucket: BucketName,
        /// Time from an object's last write until its deletion, such as 10m.
        #[arg(long, value_name = "PERIOD")]
        expire_after: Period,
    },
    /// Make an empty cache an ordinary bucket again.
    Disable {
        /// Bucket name.
        #[arg(value_parser = BucketName::new)]
        bucket: BucketName,
    },
    /// List the cache buckets, with their expiry, usage and quota.
    List,
}

pub(super) async fn run(session: &Session, command: CacheCommand) -> Result<()> {
    match command {
        CacheCommand::Set {
            bucket,
            expire_after: Period(period),
        } => {
            let seconds = u32::try_from(period.as_secs())
                .ok()
                .and_then(NonZeroU32::new)
                .filter(|_| period.subsec_nanos() == 0)
                .context(
                    "--expire-after must be a whole number of seconds, from 1s to 49710days",
                )?;
            set(session, &bucket, Some(seconds)).await
        }
        CacheCommand::Disable { bucket } => set(session, &bucket, None).await,
        CacheCommand::List => list(session).await,
    }
}

pub(super) fn format_expiry(seconds: NonZeroU32) -> String {
    Period(Duration::from_secs(seconds.get().into())).to_string()
}

async fn set(
    session: &Session,
    name: &BucketName,
    expire_after_s: Option<NonZeroU32>,
) -> Result<()> {
    let metadata = session.metadata().await?;
    let bucket = match metadata.set_cache(name, expire_after_s).await? {
        Ok(ClusterSuccess::Bucket(bucket)) => bucket,
        Ok(_) => bail!("unexpected response type from the metadata service"),
        Err(ClusterRejection::BucketNotEmpty) => bail!(
            "bucket {name} has objects or multipart uploads; only an empty bucket can become a \
             cache or stop being one"
        ),
        Err(error) => bail!("failed to change the bucket {name}: {error}"),
    };
    let quota = Quota::from_settings(&metadata.refresh_config().await?.bucket_settings(bucket.id));
    if let Some(seconds) = expire_after_s {
        outln!(
            session,
            "bucket {name} is a cache: objects expire after {}",
            format_expiry(seconds)
        );
        if quota.is_unlimited() {
            outln!(
                session,
                "to limit its size, run `tenfour admin quota set --bucket {name} --bytes SIZE`"
            );
        }
    } else {
        metadata.allocate_quota(bucket.id, quota, None).await?;
        outln!(session, "bucket {name} is an ordinary bucket");
    }
    session.set_result(json!({ "bucket": name.as_str(), "cache_expire_after_s": expire_after_s }));
    Ok(())
}

async fn list(session: &Session) -> Result<()> {
    let metadata = session.metadata().await?;
    let config = metadata.refresh_config().await?;
    let mut rows = Vec::new();
    let mut results = Vec::new();
    for report in wait_for_usage_reports(&metadata, &config, None).await? {
        let Some(seconds) = config.bucket_settings(report.bucket.id).cache_expiry_s() else {
            continue;
        };
        let Quota {
            max_bytes,
            max_objects,
            ..
        } = report.quota;
        rows.push(vec![
            report.bucket.name.to_string(),
            format_expiry(seconds),
            report.usage.objects.to_string(),
            max_objects.map_or("-".to_owned(), |count| count.to_string()),
            ByteSize(report.usage.bytes).to_string(),
            max_bytes.map_or("-".to_owned(), |bytes| ByteSize(bytes).to_string()),
        ]);
        results.push(json!({
            "bucket": report.bucket.name.as_str(), "cache_expire_after_s": seconds, "objects": report.usage.objects,
            "bytes": report.usage.bytes, "quota_objects": max_objects, "quota_bytes": max_bytes,
        }));
    }
    session.set_result(results.into());
    session.print_table(
        &[
            "bucket",
            "expiry",
            "objects",
            "max objects",
            "size",
            "max size",
        ],
        &rows,
    );
    Ok(())
}
