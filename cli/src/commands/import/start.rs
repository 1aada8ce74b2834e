//! The `tenfour import start` command. Creates the bucket, copies the source bucket's settings to
//! it, and starts importing the objects.

use crate::commands::admin::{MasterKeyArguments, create_bucket};
use crate::commands::session::{Session, outln};
use anyhow::{Context, Result, bail};
use serde_json::json;
use std::net::Ipv4Addr;
use std::sync::Arc;
use tenfour_admin::AdminConfig;
use tenfour_admin::commands::CallerPermissions;
use tenfour_gateway::Gateway;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_ops::dates::parse_http_date;
use tenfour_ops::replication::replica::{FINGERPRINT_HEADER, bucket_fingerprint};
use tenfour_ops::requester::root_user;
use tenfour_ops::{Backend, now_ms};
use tenfour_rdma::Fabric;
use tenfour_remote::client::{Endpoint, ListQuery, RemoteClient, RemoteError};
use tenfour_remote::import::settings::{S3Bucket, SettingOutcome, copy_settings};
use tenfour_remote::import::{ImportSettings, StartTime};
use tenfour_remote::remotes::Remote;
use tenfour_report::units::ByteSize;
use tenfour_s3::{HttpConfig, Server};
use tenfour_types::{BucketName, Versioning};

const DEFAULT_CONCURRENCY: u16 = 32;

/// Options for starting an import.
#[derive(clap::Args, Clone, Debug)]
pub struct StartArguments {
    /// The source bucket, as REMOTE/BUCKET or as the URL of a bucket on a remote. A remote is
    /// another object store that was added with `tenfour remote add`. If BUCKET is omitted, the
    /// name given by --bucket is used.
    #[arg(long, value_name = "URL")]
    from: String,
    /// The bucket in this cluster. It is created if it does not exist.
    #[arg(long, value_parser = BucketName::new)]
    bucket: BucketName,
    /// Owner of the bucket, if this command creates it [default: root].
    #[arg(long, value_name = "USER")]
    owner: Option<String>,
    /// Rate limit of the background copy, in bytes per second. 0 means unlimited [default: 0].
    #[arg(long, value_name = "SIZE")]
    bandwidth: Option<ByteSize>,
    /// Number of keys that are copied concurrently [default: 32].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    concurrency: Option<u16>,
    /// Accept objects whose ETag is not the MD5 of their data. Some stores produce such ETags.
    /// These objects are verified by their checksum, or by a second read if they have no checksum.
    #[arg(long)]
    opaque_etags: bool,
    #[command(flatten)]
    master_keys: MasterKeyArguments,
}

pub(super) async fn run(session: &Session, arguments: StartArguments) -> Result<()> {
    let master_keys = arguments.master_keys.load(session)?;
    session
        .with_gateway(Fabric::Auto, master_keys, async |gateway| {
            start_import(session, gateway, &arguments).await
        })
        .await
}

async fn start_import(
    session: &Session,
    gateway: &Gateway,
    arguments: &StartArguments,
) -> Result<()> {
    let bucket_name = &arguments.bucket;
    let config = gateway.metadata().refresh_config().await?;
    let (remote, source_bucket_name) = resolve_source(&config, &arguments.from, bucket_name)?;
    let source_client = remote
        .create_client(&Backend::keys(gateway), &config)
        .await?;
    let source_bucket = S3Bucket {
        client: &source_client,
        name: &source_bucket_name,
    };
    let source_label = format!("{}/{source_bucket_name}", remote.name);
    let existing_bucket = config.buckets.get(bucket_name);
    if existing_bucket.is_some() && arguments.owner.is_some() {
        bail!(
            "the bucket {bucket_name} already exists, so --owner cannot be used: it sets the owner of a \
             new bucket only"
        );
    }
    if existing_bucket.is_some() {
        session.require_write_access(&config, bucket_name)?;
    }
    let running_import = existing_bucket.and_then(|bucket| gateway.import_for_bucket(bucket.id));
    let is_source_outage = |error: &anyhow::Error| {
        error
            .downcast_ref::<RemoteError>()
            .is_some_and(RemoteError::is_transient)
    };
    let (is_versioned, started) = match (
        probe_source(source_bucket, existing_bucket).await,
        &running_import,
    ) {
        // Tolerate an outage of the source, so that a running import's bandwidth and concurrency
        // can still be changed.
        (Err(error), Some(import)) if is_source_outage(&error) => {
            (import.settings.is_versioned, None)
        }
        (result, _) => result.with_context(|| format!("cannot import from {source_label}"))?,
    };
    let cancelled_import_settings =
        existing_bucket.and_then(|bucket| ImportSettings::for_cancelled_import(&config, bucket.id));
    // Each scan of the source is called a pass, and has a number. A cancelled import leaves its
    // progress record behind. Only a pass with a higher number can replace that record.
    let min_pass_number = cancelled_import_settings
        .as_ref()
        .map_or(0, |settings| settings.pass + 1);
    let mut import_settings = ImportSettings {
        pass: now_ms().max(min_pass_number),
        remote: remote.name,
        bucket: source_bucket_name.clone(),
        is_versioned,
        has_opaque_etags: false,
        bytes_per_second: None,
        concurrency: DEFAULT_CONCURRENCY,
        started: cancelled_import_settings
            .as_ref()
            .and_then(|settings| settings.started)
            .or(started),
    };
    let mut bucket_setting_outcomes = Vec::new();
    if let Some(import) = &running_import {
        if import.settings.source_label() != source_label {
            bail!(
                "the bucket {bucket_name} is being imported from {}; finish or cancel that import first",
                import.settings.source_label()
            );
        }
        if import.settings.is_versioned != is_versioned {
            bail!(
                "versioning was enabled at the source during the import; cancel the import, and start it again"
            );
        }
        import_settings = ImportSettings::clone(&import.settings);
        if import.current_pass_progress().await?.copy_scan.is_done {
            import_settings.pass = now_ms().max(import_settings.pass + 1);
        }
    } else {
        let existing_bucket_settings =
            existing_bucket.map(|bucket| config.bucket_settings(bucket.id));
        if existing_bucket.is_none() {
            create_bucket(gateway, bucket_name, arguments.owner.as_deref()).await?;
        }
        bucket_setting_outcomes = copy_source_bucket_settings(
            gateway,
            source_bucket,
            bucket_name,
            existing_bucket_settings.as_deref(),
            &session.caller_permissions(),
        )
        .await
        .context("failed to copy the bucket's settings; the import has not started")?;
    }
    import_settings.has_opaque_etags |= arguments.opaque_etags;
    import_settings.concurrency = arguments.concurrency.unwrap_or(import_settings.concurrency);
    if let Some(ByteSize(bytes_per_second)) = arguments.bandwidth {
        import_settings.bytes_per_second = (bytes_per_second > 0).then_some(bytes_per_second);
    }
    let config = gateway.metadata().refresh_config().await?;
    let import = config
        .buckets
        .get(bucket_name)
        .and_then(|bucket| gateway.import_with_settings(bucket.id, import_settings));
    let import = import.with_context(|| {
        format!("cannot start the import: the bucket {bucket_name} was deleted")
    })?;
    if is_versioned && config.bucket_settings(import.bucket.id).versioning == Versioning::Off {
        bail!("the source gave conflicting answers about its versioning; run the command again");
    }
    import.start().await?;

    for SettingOutcome {
        name: setting_name,
        problem,
    } in &bucket_setting_outcomes
    {
        match problem {
            None => outln!(session, "setting {setting_name}: copied"),
            Some(problem) => outln!(session, "setting {setting_name}: NOT copied: {problem}"),
        }
    }
    if running_import.is_some() {
        outln!(
            session,
            "the import of {source_label} into {bucket_name} continues"
        );
    } else {
        if cancelled_import_settings.is_some() {
            outln!(
                session,
                "an earlier import was cancelled; keys that clients have deleted since it started will not be copied"
            );
        } else if existing_bucket.is_some() {
            outln!(
                session,
                "the bucket already existed: its objects hide those of the source with the same keys, and keys that were deleted from it earlier will reappear if the source has them"
            );
        }
        outln!(
            session,
            "quotas, object ACLs and unfinished multipart uploads are not imported"
        );
        outln!(
            session,
            "importing {source_label} into {bucket_name}; clients can use the bucket now. See `tenfour import status`"
        );
    }
    session.set_result(
        json!({ "bucket": bucket_name.as_str(), "source": source_label, "settings": bucket_setting_outcomes }),
    );
    Ok(())
}

/// Returns the remote and the bucket name that `--from` refers to. A URL must match a configured
/// remote, so that the caller cannot make the cluster contact an arbitrary address.
fn resolve_source(
    config: &Config,
    source_argument: &str,
    default_bucket_name: &BucketName,
) -> Result<(Remote, String)> {
    let mut matching_remotes = Remote::list(config).into_iter().filter_map(|remote| {
        let path = [&remote.name, &remote.endpoint.url]
            .into_iter()
            .find_map(|prefix| {
                source_argument
                    .strip_prefix(prefix.as_str())
                    .filter(|path| path.is_empty() || path.starts_with('/'))
            })?;
        Some((remote, path.trim_matches('/')))
    });
    let Some((remote, bucket_name)) = matching_remotes.next() else {
        bail!(
            "--from does not match any configured remote: add the remote with `tenfour remote add`"
        );
    };
    if matching_remotes.next().is_some() {
        bail!("several remotes have the URL given in --from: use --from REMOTE/BUCKET");
    }
    if !bucket_name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    {
        bail!(
            "--from must name a whole bucket, as in {}/BUCKET",
            remote.name
        );
    }
    let bucket_name = if bucket_name.is_empty() {
        default_bucket_name.as_str()
    } else {
        bucket_name
    };
    Ok((remote, bucket_name.to_owned()))
}

/// Checks that the source bucket can be listed, and that it is not `destination_bucket` itself.
/// Returns whether the source is versioned, and the time on both sides.
async fn probe_source(
    source_bucket: S3Bucket<'_>,
    destination_bucket: Option<&Bucket>,
) -> Result<(bool, Option<StartTime>)> {
    let headers = source_bucket.identifying_headers().await?;
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    if destination_bucket
        .is_some_and(|bucket| header(FINGERPRINT_HEADER) == Some(&bucket_fingerprint(bucket)))
    {
        bail!("a bucket cannot be imported from itself");
    }
    let local_ms = now_ms();
    let source_ms = header("date").and_then(parse_http_date).unwrap_or(local_ms) + 1000;
    let is_versioned = source_bucket.is_versioned().await?;
    source_bucket
        .client
        .list(
            source_bucket.name,
            &ListQuery {
                with_versions: is_versioned,
                max_keys: 1,
                is_for_import: true,
                ..ListQuery::default()
            },
        )
        .await?;
    Ok((
        is_versioned,
        Some(StartTime {
            local_ms,
            source_ms,
        }),
    ))
}

/// Copies the source bucket's settings to the bucket `bucket_name`. Starts a temporary S3 server on
/// loopback, and applies the settings by sending it S3 requests.
async fn copy_source_bucket_settings(
    gateway: &Gateway,
    source_bucket: S3Bucket<'_>,
    bucket_name: &BucketName,
    existing_settings: Option<&BucketSettings>,
    caller: &CallerPermissions,
) -> Result<Vec<SettingOutcome>> {
    let config = gateway.metadata().refresh_config().await?;
    let root = root_user(&config).context("the cluster has no root user")?;
    let http_config = HttpConfig {
        listen: (Ipv4Addr::LOCALHOST, 0).into(),
        ..HttpConfig::default()
    };
    let region = http_config.region.clone();
    let server = Server::bind(
        Arc::new(gateway.clone()),
        http_config,
        &AdminConfig::default(),
    )
    .await?;
    let endpoint = Endpoint::new(
        &format!("http://{}", server.local_addr()),
        &region,
        &root.access_key,
    )?;
    let client = RemoteClient::new(endpoint, &root.secret_key)?;
    let destination_bucket = S3Bucket {
        client: &client,
        name: bucket_name.as_str(),
    };
    let is_allowed = |action| caller.allows(&config, action, bucket_name, None);
    tokio::select! {
        outcomes = copy_settings(source_bucket, destination_bucket, existing_settings, &is_allowed) => Ok(outcomes?),
        () = server.run(std::future::pending()) => bail!("the temporary S3 server that applies the bucket's settings stopped unexpectedly"),
    }
}
