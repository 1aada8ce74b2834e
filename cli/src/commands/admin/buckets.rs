//! `tenfour admin bucket`: manages buckets without an S3 client, using the same create and delete
//! logic as gateways.

use super::cache::format_expiry;
use super::user_names::any_access_key;
use crate::commands::session::{Session, outln};
use anyhow::{Context, Result, anyhow, bail};
use serde_json::json;
use tenfour_access::acl_request::RequestedAcl;
use tenfour_gateway::Gateway;
use tenfour_kms::KeysConfig;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::{Bucket, BucketState, ClusterCommand, Config, User};
use tenfour_ops::dates::iso_date;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::requester::{Requester, iam_directory, root_user};
use tenfour_ops::{acls, buckets, now_ms};
use tenfour_rdma::Fabric;
use tenfour_types::{BucketName, Versioning};

/// Subcommands of `tenfour admin bucket`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum BucketCommand {
    /// Create a bucket.
    Create {
        /// Bucket name.
        #[arg(value_parser = BucketName::new)]
        name: BucketName,
        /// Name or access key of the user who will own the bucket. IAM users cannot own buckets
        /// [default: root].
        #[arg(long, value_name = "USER")]
        owner: Option<String>,
    },
    /// List all buckets.
    List,
    /// Remove an empty bucket, aborting its multipart uploads.
    Remove {
        /// Bucket name.
        #[arg(value_parser = BucketName::new)]
        name: BucketName,
    },
}

pub(super) async fn run(session: &Session, command: BucketCommand) -> Result<()> {
    match command {
        BucketCommand::Create { name, owner } => run_create(name, owner.as_deref(), session).await,
        BucketCommand::List => run_list(session).await,
        BucketCommand::Remove { name } => run_remove(name, session).await,
    }
}

async fn run_create(
    name: BucketName,
    owner_name_or_key: Option<&str>,
    session: &Session,
) -> Result<()> {
    let create_future =
        session.with_gateway(Fabric::Auto, KeysConfig::default(), async |gateway| {
            create_bucket(gateway, &name, owner_name_or_key).await
        });
    let owner_name = create_future.await?;
    outln!(session, "created bucket {name}, owned by {owner_name}");
    session.set_result(json!({ "name": name.as_str(), "owner": owner_name }));
    Ok(())
}

/// Creates a bucket with the default settings. Returns the name of its owner.
pub(crate) async fn create_bucket(
    gateway: &Gateway,
    name: &BucketName,
    owner_name_or_key: Option<&str>,
) -> Result<String> {
    let metadata = gateway.metadata();
    let config = metadata.refresh_config().await?;
    if let Some(bucket) = config.buckets.get(name) {
        bail!(
            "bucket {name} already exists; it is owned by {}",
            user_display_name(&config, &bucket.owner)
        );
    }
    let (owner_credentials, owner_id) = resolve_owner(&config, owner_name_or_key)?;
    let mut settings = BucketSettings::default();
    let requester = Requester::new(&owner_credentials.access_key, &owner_credentials.secret_key);
    acls::authorize_and_init_bucket(
        gateway,
        &requester,
        name,
        None,
        &RequestedAcl::default(),
        &mut settings,
    )
    .await
    .map_err(rejection_to_error)?;
    let name = name.clone();
    let created_ms = now_ms();
    // Use `CreateBucket` if the settings are the defaults, because a cluster that has not finished
    // its upgrade may reject the newer `CreateBucketWithSettings`.
    let command = match settings == BucketSettings::default() {
        true => ClusterCommand::CreateBucket {
            name,
            owner_access_key: owner_id,
            created_ms,
        },
        false => ClusterCommand::CreateBucketWithSettings {
            name,
            owner_access_key: owner_id,
            created_ms,
            settings,
        },
    };
    super::commit_cluster_command(metadata, command).await?;
    Ok(user_display_name(&config, &requester.access_key))
}

async fn run_remove(name: BucketName, session: &Session) -> Result<()> {
    let remove_future =
        session.with_gateway(Fabric::Auto, KeysConfig::default(), async |gateway| {
            let config = gateway.metadata().refresh_config().await?;
            let User {
                access_key,
                secret_key,
                ..
            } = root_user(&config).context("the cluster has no root user")?;
            let access_request =
                Requester::new(access_key, secret_key).access_request(name.clone(), None);
            let remove_result = buckets::delete_bucket(
                gateway,
                &access_request.for_actions(&["s3:DeleteBucket"], None),
            )
            .await;
            remove_result.map_err(|error| rejection_to_error(error.into()))
        });
    remove_future
        .await
        .with_context(|| format!("failed to remove the bucket {name}"))
}

async fn run_list(session: &Session) -> Result<()> {
    let config = session.metadata().await?.refresh_config().await?;
    let mut buckets: Vec<&Bucket> = config.buckets.values().collect();
    buckets.sort_by(|a, b| a.name.as_str().cmp(b.name.as_str()));
    let format_row = |bucket: &Bucket| {
        let versioning = match config.bucket_settings(bucket.id).versioning {
            _ if bucket.state == BucketState::Closing => "being removed",
            Versioning::Off => "-",
            Versioning::Enabled => "enabled",
            Versioning::Suspended => "suspended",
        };
        let name = bucket.name.to_string();
        let creation_date = iso_date(bucket.created_ms);
        vec![
            name,
            user_display_name(&config, &bucket.owner),
            creation_date,
            versioning.to_owned(),
            config
                .bucket_settings(bucket.id)
                .cache_expiry_s()
                .map_or("-".to_owned(), format_expiry),
        ]
    };
    let bucket_to_json = |bucket: &&Bucket| {
        let versioning = match config.bucket_settings(bucket.id).versioning {
            Versioning::Off => "off",
            Versioning::Enabled => "enabled",
            Versioning::Suspended => "suspended",
        };
        json!({
            "name": bucket.name.as_str(), "owner": user_display_name(&config, &bucket.owner), "created": iso_date(bucket.created_ms),
            "versioning": versioning, "being_removed": bucket.state == BucketState::Closing,
            "cache_expire_after_s": config.bucket_settings(bucket.id).cache_expiry_s(),
        })
    };
    session.set_result(buckets.iter().map(bucket_to_json).collect());
    let rows: Vec<_> = buckets.into_iter().map(format_row).collect();
    session.print_table(&["bucket", "owner", "created", "versions", "cache"], &rows);
    Ok(())
}

/// Returns the name of the user with this access key, as `tenfour admin user list` shows it.
fn user_display_name(config: &Config, access_key: &str) -> String {
    let name = config
        .users
        .get(access_key)
        .map_or(access_key, |user| &user.display_name);
    tenfour_access::directory::escape_unprintable(name).into_owned()
}

/// Finds the user who will own a new bucket, by name or access key. The default is the root user.
/// Returns the user's credentials, and the id to record as the bucket's owner. If the user has
/// several access keys, an enabled one is preferred.
fn resolve_owner<'a>(config: &'a Config, name_or_key: Option<&str>) -> Result<(&'a User, String)> {
    let Some(name_or_key) = name_or_key else {
        let root_credentials = root_user(config).context("the cluster has no root user")?;
        return Ok((root_credentials, root_credentials.access_key.clone()));
    };
    let user = config
        .users
        .get(&any_access_key(config, name_or_key)?)
        .context("the specified bucket owner is not a known user name or access key")?;
    let directory = iam_directory(config);
    let Some(owner_id) = directory.bucket_owner_id(&user.access_key) else {
        bail!(
            "{name_or_key} is an IAM user, and IAM users cannot own buckets; create the bucket as \
             root and grant access with a policy"
        );
    };
    let access_keys = directory
        .user_for_key(owner_id)
        .into_iter()
        .flat_map(|owner| owner.keys.keys());
    let enabled_credentials = access_keys
        .filter_map(|access_key| config.users.get(access_key))
        .find(|credentials| credentials.enabled);
    Ok((enabled_credentials.unwrap_or(user), owner_id.to_owned()))
}

fn rejection_to_error(rejection: Rejection) -> anyhow::Error {
    anyhow!("{}: {}", rejection.code(), rejection.message())
}
