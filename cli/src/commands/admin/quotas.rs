//! `tenfour admin quota` and `tenfour admin usage`: what buckets and users hold, and how much they may.

use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tenfour_daemon::connect::{ClusterArguments, connect};
use tenfour_daemon::table;
use tenfour_metadata_client::api::cluster::{BucketChange, IdentityChange, Quota};
use tenfour_metadata_client::api::index::Usage;
use tenfour_metadata_client::api::{Bucket, ClusterCommand, ClusterRefusal, Config};
use tenfour_metadata_client::{Metadata, Room};
use tenfour_ops::requester::directory;
use tenfour_report::units::ByteSize;
use tenfour_report::usage::{self, Held};
use tenfour_types::{BucketName, Scaled};
use tokio::time::{Instant, sleep};

/// Somebody else may change users or policies at the same moment, so often.
const TRIES: usize = 10;
/// A new cluster has counted what it holds within this, which is nothing.
const COUNTED_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Whose quota it is.
#[derive(clap::Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub struct Whose {
    /// That of a bucket.
    #[arg(long, value_name = "NAME", value_parser = BucketName::new)]
    bucket: Option<BucketName>,
    /// That of a user, over all buckets that it owns: its access key.
    #[arg(long, value_name = "KEY")]
    user: Option<String>,
}

/// A limit, or `none`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limit<T>(Option<T>);

impl<T: FromStr> FromStr for Limit<T> {
    type Err = T::Err;
    fn from_str(text: &str) -> Result<Self, T::Err> {
        if text == "none" { Ok(Self(None)) } else { text.parse().map(|limit| Self(Some(limit))) }
    }
}

/// Subcommands of `tenfour admin quota`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum QuotaCommand {
    /// Limit what a bucket may hold, or all buckets of a user. Limits that are not named stay.
    Set {
        /// Whose.
        #[command(flatten)]
        whose: Whose,
        /// Bytes, such as 10TiB; none: as many as there are.
        #[arg(long, value_name = "SIZE")]
        bytes: Option<Limit<ByteSize>>,
        /// Objects, with all their versions.
        #[arg(long, value_name = "N")]
        objects: Option<Limit<u64>>,
        /// Buckets that a user may own.
        #[arg(long, value_name = "N", conflicts_with = "bucket")]
        buckets: Option<Limit<u64>>,
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
    },
    /// Take all limits of a bucket or a user away.
    Remove {
        /// Whose.
        #[command(flatten)]
        whose: Whose,
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
    },
    /// Show all quotas, and how much of each is in use.
    Show {
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
    },
}

/// What `tenfour admin usage` is told.
#[derive(clap::Args, Clone, Debug)]
pub struct UsageArguments {
    /// Of this bucket alone.
    #[arg(long, value_name = "NAME", value_parser = BucketName::new)]
    bucket: Option<BucketName>,
    /// In bytes, and not in larger units.
    #[arg(long)]
    exact: bool,
    /// Which cluster.
    #[command(flatten)]
    which: ClusterArguments,
}

pub(super) async fn run(command: QuotaCommand) -> Result<()> {
    match command {
        QuotaCommand::Set { whose, bytes, objects, buckets, which } => {
            ensure!(
                bytes.is_some() || objects.is_some() || buckets.is_some(),
                "say what is limited: --bytes, --objects, or --buckets of a user"
            );
            let metadata = connect(&which.section()?).await?;
            let change = |known: Quota| Quota {
                bytes: bytes.map_or(known.bytes, |limit| limit.0.map(|size| size.0)),
                objects: objects.map_or(known.objects, |limit| limit.0),
                buckets: buckets.map_or(known.buckets, |limit| limit.0),
            };
            change_quota(&metadata, &whose, change).await?;
            show(&metadata, Some(&whose)).await
        }
        QuotaCommand::Remove { whose, which } => {
            let metadata = connect(&which.section()?).await?;
            change_quota(&metadata, &whose, |_| Quota::default()).await
        }
        QuotaCommand::Show { which } => show(&connect(&which.section()?).await?, None).await,
    }
}

async fn change_quota(metadata: &Metadata, whose: &Whose, change: impl Fn(Quota) -> Quota) -> Result<()> {
    match (&whose.bucket, &whose.user) {
        (Some(bucket), _) => change_of_bucket(metadata, bucket, change).await,
        (None, Some(user)) => change_of_user(metadata, user, change).await,
        (None, None) => bail!("say whose quota: --bucket or --user"),
    }
}

/// The limits are in force when the groups have been given their shares.
async fn change_of_bucket(
    metadata: &Metadata,
    name: &BucketName,
    change: impl Fn(Quota) -> Quota,
) -> Result<()> {
    let config = metadata.refresh_config().await?;
    let id = find(&config, name)?.id;
    let quota = change(Quota::of(&config.settings_of(id)));
    if !quota.is_none() {
        held(metadata, &config, Some(name)).await?;
    }
    let text = (!quota.is_none()).then(|| quota.to_string());
    let change = BucketChange::Document { name: Quota::OF_BUCKET.to_owned(), text };
    super::change(metadata, ClusterCommand::ChangeBucket { bucket: id, change }).await?;
    let dealt = metadata.deal_quota(id, quota, None).await;
    match dealt.context("the quota is set, but not in force everywhere: give the command again")? {
        Room::Has(_) | Room::Full(_) => Ok(()),
        Room::NotCounted if quota.is_none() => Ok(()),
        Room::NotCounted => bail!(NOT_COUNTED),
    }
}

async fn change_of_user(
    metadata: &Metadata,
    access_key: &str,
    change: impl Fn(Quota) -> Quota,
) -> Result<()> {
    for _ in 0..TRIES {
        let config = metadata.refresh_config().await?;
        let name = Quota::of_user(&owner_id(&config, access_key)?);
        let known = config.identities.documents.get(&name).map(|text| Quota::read(text)).unwrap_or_default();
        let quota = change(known);
        if quota.bytes.is_some() || quota.objects.is_some() {
            held(metadata, &config, None).await?;
        }
        if quota == known {
            return Ok(());
        }
        let documents = vec![(name, (!quota.is_none()).then(|| quota.to_string()))];
        let revision = config.identities.revision;
        let change = IdentityChange { revision, documents, ..IdentityChange::default() };
        match metadata.cluster(ClusterCommand::ChangeIdentities { change }).await? {
            Ok(_) => return Ok(()),
            Err(ClusterRefusal::IdentitiesChanged) => {}
            Err(refusal) => bail!("refused: {refusal}"),
        }
    }
    bail!("refused: {}", ClusterRefusal::IdentitiesChanged)
}

/// A user's quota is stored under its owner id, whichever of its access keys names it.
fn owner_id(config: &Config, access_key: &str) -> Result<String> {
    ensure!(config.users.contains_key(access_key), "no user has the access key {access_key}");
    directory(config).owner_id(access_key).map(str::to_owned).with_context(|| {
        format!("{access_key} is of a user of IAM, who owns no buckets: limit the buckets that it uses")
    })
}

fn find<'a>(config: &'a Config, name: &BucketName) -> Result<&'a Bucket> {
    config.buckets.get(name).with_context(|| format!("there is no bucket {name}"))
}

const NOT_COUNTED: &str = "the cluster still counts what its buckets hold, as it does once after an upgrade: try again in a few minutes";

/// What buckets hold, or one of them: waits for a new cluster.
async fn held(metadata: &Metadata, config: &Arc<Config>, only: Option<&BucketName>) -> Result<Vec<Held>> {
    let end = Instant::now() + COUNTED_WITHIN.scaled();
    loop {
        if let Some(held) = usage::of_buckets(metadata, config, only).await? {
            return Ok(held);
        }
        ensure!(Instant::now() < end, NOT_COUNTED);
        sleep(LOOK_EVERY.scaled()).await;
    }
}

/// What is in use, and what may be.
fn of(used: String, limit: Option<String>) -> String {
    format!("{used} of {}", limit.unwrap_or_else(|| "any".to_owned()))
}

fn row(name: String, used: Usage, quota: Quota) -> Vec<String> {
    let size = |bytes| ByteSize(bytes).to_string();
    let number = |number: u64| number.to_string();
    vec![
        name,
        of(size(used.bytes), quota.bytes.map(size)),
        of(number(used.objects), quota.objects.map(number)),
    ]
}

async fn show(metadata: &Metadata, whose: Option<&Whose>) -> Result<()> {
    let config = metadata.refresh_config().await?;
    let all = held(metadata, &config, None).await?;
    let owner =
        whose.and_then(|whose| whose.user.as_deref()).map(|key| owner_id(&config, key)).transpose()?;
    let is_meant = |bucket: Option<&BucketName>, user: Option<&str>| {
        whose.is_none_or(|whose| whose.bucket.as_ref() == bucket && owner.as_deref() == user)
    };
    let mut rows = Vec::new();
    for Held { bucket, used, quota } in all.iter().filter(|held| !held.quota.is_none()) {
        if is_meant(Some(&bucket.name), None) {
            rows.push([row(format!("bucket {}", bucket.name), *used, *quota), vec!["-".to_owned()]].concat());
        }
    }
    let mut by_owner: BTreeMap<&str, Vec<&Held>> = BTreeMap::new();
    all.iter().for_each(|held| by_owner.entry(&held.bucket.owner).or_default().push(held));
    for (key, quota) in Quota::of_users(&config.identities).filter(|(key, _)| is_meant(None, Some(key))) {
        let own = by_owner.remove(key).unwrap_or_default();
        let used = own.iter().fold(Usage::default(), |sum, held| sum.plus(held.used));
        let buckets = of(own.len().to_string(), quota.buckets.map(|limit| limit.to_string()));
        rows.push([row(format!("user {key}"), used, quota), vec![buckets]].concat());
    }
    if rows.is_empty() {
        println!("no quotas are set");
    } else {
        table::print(&["quota", "bytes", "objects", "buckets"], &rows);
    }
    Ok(())
}

/// Shows what buckets hold.
pub(super) async fn show_usage(arguments: UsageArguments) -> Result<()> {
    let metadata = connect(&arguments.which.section()?).await?;
    let config = metadata.refresh_config().await?;
    if let Some(name) = &arguments.bucket {
        find(&config, name)?;
    }
    let size = |bytes: u64| if arguments.exact { bytes.to_string() } else { ByteSize(bytes).to_string() };
    let limit = |limit: Option<String>| limit.unwrap_or_else(|| "-".to_owned());
    let row = |Held { bucket, used, quota }: Held| {
        vec![
            bucket.name.to_string(),
            used.objects.to_string(),
            size(used.bytes),
            limit(quota.objects.map(|objects| objects.to_string())),
            limit(quota.bytes.map(size)),
            bucket.owner,
        ]
    };
    let rows: Vec<_> =
        held(&metadata, &config, arguments.bucket.as_ref()).await?.into_iter().map(row).collect();
    table::print(&["bucket", "objects", "bytes", "most objects", "most bytes", "owner"], &rows);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_a_number_or_none() {
        assert_eq!("10TiB".parse(), Ok(Limit(Some(ByteSize(10 << 40)))));
        assert_eq!("none".parse(), Ok(Limit::<ByteSize>(None)));
        assert_eq!("5".parse(), Ok(Limit(Some(5u64))));
        assert!("much".parse::<Limit<u64>>().is_err());
    }
}
