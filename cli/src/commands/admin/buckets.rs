//! `tenfour admin bucket`: buckets without an S3 client. They begin and end as gateways have it.

use anyhow::{Context, Result, anyhow, bail};
use tenfour_access::acl_request::Asked;
use tenfour_daemon::connect::{ClusterArguments, connect};
use tenfour_daemon::internal_gateway::with_internal_gateway;
use tenfour_daemon::table;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::{Bucket, BucketState, ClusterCommand, Config, User};
use tenfour_ops::dates::iso_date;
use tenfour_ops::refusal::Refusal;
use tenfour_ops::requester::{Requester, directory, root};
use tenfour_ops::{acls, buckets, now_ms};
use tenfour_rdma::Fabric;
use tenfour_types::{BucketName, Versioning};

/// Subcommands of `tenfour admin bucket`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum BucketCommand {
    /// Create a bucket.
    Create {
        /// Its name.
        #[arg(value_parser = BucketName::new)]
        name: BucketName,
        /// Whose it is: the name or an access key of a user with buckets [default: root].
        #[arg(long, value_name = "USER")]
        owner: Option<String>,
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
    },
    /// List all buckets.
    List {
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
    },
    /// Remove a bucket without objects; uploads in progress go with it.
    Remove {
        /// Its name.
        #[arg(value_parser = BucketName::new)]
        name: BucketName,
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
    },
}

pub(super) async fn run(command: BucketCommand) -> Result<()> {
    match command {
        BucketCommand::Create { name, owner, which } => create(name, owner.as_deref(), &which).await,
        BucketCommand::List { which } => list(&which).await,
        BucketCommand::Remove { name, which } => remove(name, &which).await,
    }
}

async fn create(name: BucketName, owner: Option<&str>, which: &ClusterArguments) -> Result<()> {
    let section = which.section()?;
    let created = with_internal_gateway(&section, Fabric::Auto, async |gateway| {
        let metadata = gateway.metadata();
        let config = metadata.refresh_config().await?;
        if let Some(bucket) = config.buckets.get(&name) {
            bail!("there is a bucket {name} already; it belongs to {}", shown(&config, &bucket.owner));
        }
        let (owner, owner_id) = owner_of(&config, owner)?;
        let mut settings = BucketSettings::default();
        let who = Requester::new(&owner.access_key, &owner.secret_key);
        acls::begin(gateway, (&who, &name), None, &Asked::default(), &mut settings).await.map_err(told)?;
        let (name, owner, created_ms) = (name.clone(), owner_id, now_ms());
        // What every level understands.
        let command = match settings == BucketSettings::default() {
            true => ClusterCommand::CreateBucket { name, owner, created_ms },
            false => ClusterCommand::CreateBucketWith { name, owner, created_ms, settings },
        };
        super::change(metadata, command).await?;
        Ok(shown(&config, &who.access_key))
    });
    println!("bucket {name} of {}", created.await?);
    Ok(())
}

async fn remove(name: BucketName, which: &ClusterArguments) -> Result<()> {
    let section = which.section()?;
    let removed = with_internal_gateway(&section, Fabric::Auto, async |gateway| {
        let config = gateway.metadata().refresh_config().await?;
        let User { access_key, secret_key, .. } = root(&config).context("the cluster has no root user")?;
        let wants = Requester::new(access_key, secret_key).wants(name.clone(), None);
        let removed = buckets::remove(gateway, &wants.asking(&["s3:DeleteBucket"], None)).await;
        removed.map_err(|error| told(error.into()))
    });
    removed.await.with_context(|| format!("the bucket {name} was not removed"))
}

async fn list(which: &ClusterArguments) -> Result<()> {
    let config = connect(&which.section()?).await?.refresh_config().await?;
    let mut buckets: Vec<&Bucket> = config.buckets.values().collect();
    buckets.sort_by(|a, b| a.name.as_str().cmp(b.name.as_str()));
    let row = |bucket: &Bucket| {
        let versions = match config.settings_of(bucket.id).versioning {
            _ if bucket.state == BucketState::Closing => "being removed",
            Versioning::Off => "-",
            Versioning::Enabled => "kept",
            Versioning::Suspended => "suspended",
        };
        let (name, created) = (bucket.name.to_string(), iso_date(bucket.created_ms));
        vec![name, shown(&config, &bucket.owner), created, versions.to_owned()]
    };
    let rows: Vec<_> = buckets.into_iter().map(row).collect();
    table::print(&["bucket", "owner", "created", "versions"], &rows);
    Ok(())
}

/// A user as `tenfour admin user list` has it, by one of its access keys.
fn shown(config: &Config, access_key: &str) -> String {
    let name = config.users.get(access_key).map_or(access_key, |user| &user.display_name);
    tenfour_access::directory::printable(name).into_owned()
}

/// Credentials and owner id of the user with this access key or name; root's by default.
fn owner_of<'a>(config: &'a Config, named: Option<&str>) -> Result<(&'a User, String)> {
    let Some(named) = named else {
        let root = root(config).context("the cluster has no root user")?;
        return Ok((root, root.access_key.clone()));
    };
    let by_name = || config.users.values().find(|user| user.display_name == named);
    let user = config.users.get(named).or_else(by_name);
    let user = user.with_context(|| {
        format!("no user has the name or access key {named}: see `tenfour admin user list`")
    })?;
    let directory = directory(config);
    let Some(id) = directory.owner_id(&user.access_key) else {
        bail!("{named} is a user of IAM, who owns no buckets: they are root's, and policies let it in");
    };
    let keys = directory.holder_of(id).into_iter().flat_map(|holder| holder.keys.keys());
    let enabled = keys.filter_map(|key| config.users.get(key)).find(|key| key.enabled);
    Ok((enabled.unwrap_or(user), id.to_owned()))
}

fn told(refusal: Refusal) -> anyhow::Error {
    anyhow!("{}: {}", refusal.code(), refusal.message())
}
