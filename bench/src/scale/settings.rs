//! Measures the cost of a policy change, a request, a gateway start and a backup as the number of
//! users and buckets grows.
//!
//! A real metadata replica runs in this process, together with a gateway's metadata client and
//! caches. Times are their combined CPU time.

use super::ScaleRun;
use super::growth::{GrowthLimit, Measurement};
use anyhow::{Context, Result, ensure};
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::io::{Cursor, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::time::{Duration, Instant};
use tenfour_access::directory::{self, Entity, PolicyHolder};
use tenfour_metadata::restore::{ReplicaLocation, RestoreFrom, RestoreInput, restore};
use tenfour_metadata::server::bench::{ClusterGroup, IndexGroup};
use tenfour_metadata::{MetadataServer, MetadataServerConfig};
use tenfour_metadata_client::api::cluster::{BucketChange, BucketSettings, IdentityChange};
use tenfour_metadata_client::api::{ClusterCommand, Config, User};
use tenfour_metadata_client::backup::{Backup, Catalogue, Chain, GroupSnapshot, UsedIds};
use tenfour_metadata_client::{Metadata, MetadataConfig};
use tenfour_ops::requester::{POLICY, Requester, directory};
use tenfour_ops::transfer::Authorize as _;
use tenfour_rdma::ClusterKey;
use tenfour_types::{BucketName, ClusterId, Scaled};

const CLUSTER: ClusterId = ClusterId([7; 16]);
const SECRET: &str = "a secret key as long as a real one: 40 B";
const BUCKETS_PER_USER: u64 = 2;
/// Number of users created per command.
const USERS_PER_BATCH: u64 = 200;
/// Number of measured changes of each kind. An extra 10% run first, as a warm-up.
const CHANGES: u64 = 200;
const REQUESTS: u64 = 20_000;
/// Number of users that send the requests.
const ACTIVE_USERS: u64 = 20;
const START_TIMEOUT: Duration = Duration::from_secs(120);
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the measurements on a cluster with `user_count` users. Blocks, so it must run on a blocking
/// thread of a Tokio runtime.
pub(super) fn measure(run: &ScaleRun<'_>, dir: &Path, users: u64) -> Result<Vec<Measurement>> {
    let runtime = tokio::runtime::Handle::current();
    let listen: SocketAddr = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
    let (key, peers) = (ClusterKey::generate(), BTreeMap::from([(1, listen)]));
    let client = MetadataConfig::new(CLUSTER, key.clone(), vec![listen]);
    let mut replica =
        MetadataServerConfig::new(1, CLUSTER, key, peers, listen, dir.join("replica"));
    replica.index_groups = 1;
    let root_user = Some(User {
        root: true,
        ..credential(users)
    });
    let bootstrap_config = MetadataServerConfig {
        bootstrap: true,
        root_user,
        ..replica.clone()
    };
    std::fs::create_dir_all(dir)?;
    runtime.block_on(with_replica(bootstrap_config, &client, async |_| Ok(())))?;
    populate_replica(run, &replica.dir, users)?;

    let (mut metrics, backup) =
        runtime.block_on(with_replica(replica.clone(), &client, async |_| {
            let started = cpu_time();
            let metadata = Metadata::connect(client.clone()).await?;
            ensure!(
                may_read(&metadata.config(), 0)?,
                "a user cannot read its own bucket"
            );
            let gateway_start = cpu_time_measurement("a gateway starts", started);
            let mut metrics = vec![
                measure_policy_change(
                    "a user's policy changes",
                    &metadata,
                    users,
                    user_policy_command,
                )
                .await?,
                measure_policy_change(
                    "a bucket's policy changes",
                    &metadata,
                    users,
                    bucket_policy_command,
                )
                .await?,
                measure_authorization(&metadata.config(), users)?,
                gateway_start,
            ];
            run.check_interrupted()?;
            let started = cpu_time();
            let backup = back_up(&metadata).await?;
            metrics.push(cpu_time_measurement("a backup is read", started));
            let bytes: u64 = backup.0.parts.iter().map(|part| part.bytes).sum();
            metrics.push(Measurement::new(
                "the backup: MB",
                GrowthLimit::Counted,
                bytes as f64 / 1e6,
            ));
            Ok((metrics, backup))
        }))?;

    let (started, restored) = (
        cpu_time(),
        MetadataServerConfig {
            dir: dir.join("restored"),
            ..replica
        },
    );
    restore_to(&restored, backup)?;
    runtime.block_on(with_replica(restored, &client, async |metadata| {
        let config = metadata.config();
        let counts = (config.users.len() as u64, config.settings.len() as u64);
        ensure!(
            counts == (users + 1, users * BUCKETS_PER_USER),
            "the restored replica has {counts:?} users and buckets"
        );
        Ok(())
    }))?;
    metrics.push(cpu_time_measurement(
        "it is restored, started and read",
        started,
    ));
    std::fs::remove_dir_all(dir)?;
    Ok(metrics)
}

fn cpu_time() -> Duration {
    read_clock(ClockId::ProcessCPUTime)
}

fn read_clock(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().unwrap_or_default()
}

fn cpu_time_measurement(label: &str, started: Duration) -> Measurement {
    Measurement::new(
        format!("{label}: ms"),
        GrowthLimit::Proportional,
        (cpu_time() - started).as_secs_f64() * 1e3,
    )
}

/// Runs a replica while `work` runs.
async fn with_replica<T>(
    replica: MetadataServerConfig,
    client: &MetadataConfig,
    work: impl AsyncFnOnce(Metadata) -> Result<T>,
) -> Result<T> {
    let server = MetadataServer::start(replica).await?;
    let deadline = Instant::now() + START_TIMEOUT.scaled();
    let result = loop {
        match Metadata::connect(client.clone()).await {
            Ok(metadata) if !metadata.index_groups().is_empty() => break work(metadata).await,
            _ if Instant::now() > deadline => {
                break Err(anyhow::anyhow!("the metadata replica did not start"));
            }
            _ => tokio::time::sleep(START_POLL_INTERVAL).await,
        }
    };
    server.shutdown().await;
    result
}

fn credential(user: u64) -> User {
    let (access_key, display_name) = (format!("AKIA{user:016}"), format!("user-{user}"));
    User {
        access_key,
        secret_key: SECRET.to_owned(),
        display_name,
        enabled: true,
        root: false,
    }
}

fn bucket_name(user: u64, number: u64) -> Result<BucketName> {
    Ok(BucketName::new(&format!("bucket-{number}-of-user-{user}"))?)
}

/// Returns a policy for a user's first bucket that denies GetObject if `denies_get`, and
/// DeleteObject otherwise. `principal` is either empty, or the `Principal` element followed by a
/// comma.
fn policy(user: u64, is_denied: bool, principal: &str) -> Result<String> {
    let (action, bucket) = (
        if is_denied {
            "s3:GetObject"
        } else {
            "s3:DeleteObject"
        },
        bucket_name(user, 0)?,
    );
    let statement = format!(
        r#"{principal}"Effect":"Deny","Action":"{action}","Resource":"arn:aws:s3:::{bucket}/*""#
    );
    Ok(format!(
        r#"{{"Version":"2012-10-17","Statement":[{{{statement}}}]}}"#
    ))
}

fn bucket_policy(user: u64, is_denied: bool) -> Result<String> {
    policy(user, is_denied, r#""Principal":"*","#)
}

/// Creates the users and buckets, each with a policy, directly in the tables of a stopped replica.
/// Through Raft, every bucket would wait for a flush.
fn populate_replica(run: &ScaleRun<'_>, replica: &Path, users: u64) -> Result<()> {
    let (mut cluster, mut index) = (ClusterGroup::open(replica)?, IndexGroup::open(replica)?);
    for (revision, first) in (0..).zip((0..users).step_by(USERS_PER_BATCH as usize)) {
        run.check_interrupted()?;
        let (mut change, mut buckets) = (
            IdentityChange {
                revision,
                ..IdentityChange::default()
            },
            Vec::new(),
        );
        for number in first..users.min(first + USERS_PER_BATCH) {
            let key = credential(number);
            let entity = Entity {
                name: key.display_name.clone(),
                id: key.access_key.clone(),
                ..Entity::default()
            };
            let (keys, owner) = (
                [(key.access_key.clone(), 1)].into(),
                Some(key.access_key.clone()),
            );
            let mut user = directory::User {
                entity,
                keys,
                owner,
                ..directory::User::default()
            };
            user.rights
                .inline
                .insert(POLICY.to_owned(), policy(number, false, "")?);
            let name = directory::key::<directory::User>(&key.display_name);
            change
                .documents
                .push((name, Some(serde_json::to_string(&user)?)));
            for bucket in 0..BUCKETS_PER_USER {
                let documents = [(POLICY.to_owned(), bucket_policy(number, false)?)].into();
                buckets.push(ClusterCommand::CreateBucketWithSettings {
                    name: bucket_name(number, bucket)?,
                    owner: key.access_key.clone(),
                    created_ms: 1_800_000_000_000,
                    settings: BucketSettings {
                        documents,
                        ..BucketSettings::default()
                    },
                });
            }
            change.put_users.push(key);
        }
        cluster.apply(&[ClusterCommand::ChangeIdentities { change }])?;
        cluster.apply(&buckets)?;
        cluster.apply_fences(&mut index)?;
    }
    cluster.checkpoint()?;
    Ok(index.checkpoint()?)
}

/// Authorizes a GET as a gateway does.
fn may_read(config: &Config, user: u64) -> Result<bool> {
    let access = Requester::new(&credential(user).access_key, SECRET)
        .access_request(bucket_name(user, 0)?, None);
    Ok(access
        .for_actions(&["s3:GetObject"], Some("key"))
        .check(config)
        .is_ok())
}

fn user_policy_command(config: &Config, user: u64, is_denied: bool) -> Result<ClusterCommand> {
    let (name, text) = (credential(user).display_name, policy(user, is_denied, "")?);
    let documents = directory(config)
        .put_inline_policy(PolicyHolder::User(&name), POLICY, &text)?
        .documents;
    let change = IdentityChange {
        revision: config.identities.revision,
        documents,
        ..IdentityChange::default()
    };
    Ok(ClusterCommand::ChangeIdentities { change })
}

fn bucket_policy_command(config: &Config, user: u64, is_denied: bool) -> Result<ClusterCommand> {
    let bucket = config
        .buckets
        .get(&bucket_name(user, 0)?)
        .context("a bucket is missing")?
        .id;
    let change = BucketChange::Document {
        name: POLICY.to_owned(),
        text: Some(bucket_policy(user, is_denied)?),
    };
    Ok(ClusterCommand::ChangeBucket { bucket, change })
}

/// Alternately denies and allows users' GETs. Each change is timed from building the command to the
/// first request that it affects.
async fn measure_policy_change(
    label: &str,
    metadata: &Metadata,
    users: u64,
    command: fn(&Config, u64, bool) -> Result<ClusterCommand>,
) -> Result<Measurement> {
    let (warm_up, mut started) = (CHANGES / 10, Duration::ZERO);
    for number in 0..warm_up + CHANGES {
        if number == warm_up {
            started = cpu_time();
        }
        let (user, is_denied) = (number / 2 * users / CHANGES, number % 2 == 0);
        let change = command(&metadata.config(), user, is_denied)?;
        metadata.cluster(change).await??;
        ensure!(
            may_read(&*metadata.refresh_config().await?, user)? != is_denied,
            "a change had no effect"
        );
    }
    let milliseconds = (cpu_time() - started).as_secs_f64() * 1e3 / CHANGES as f64;
    Ok(Measurement::new(
        format!("{label}: ms"),
        GrowthLimit::Flat,
        milliseconds,
    ))
}

/// Measures authorization, the only part of a GET that reads users and buckets.
fn measure_authorization(config: &Config, users: u64) -> Result<Measurement> {
    let started = read_clock(ClockId::ThreadCPUTime);
    for number in 0..REQUESTS {
        ensure!(
            may_read(config, number % ACTIVE_USERS * users / ACTIVE_USERS)?,
            "a GET was denied"
        );
    }
    let microseconds =
        (read_clock(ClockId::ThreadCPUTime) - started).as_secs_f64() * 1e6 / REQUESTS as f64;
    Ok(Measurement::new(
        "a GET is authorized: µs",
        GrowthLimit::Constant,
        microseconds,
    ))
}

/// Returns a backup's catalogue and the snapshot of each group.
async fn back_up(metadata: &Metadata) -> Result<(Catalogue, Vec<Vec<u8>>)> {
    let (mut parts, mut snapshots) = (Vec::new(), Vec::new());
    for mut export in metadata.export_all().await? {
        let mut snapshot = Vec::new();
        while let Some(chunk) = export.next().await? {
            snapshot.extend_from_slice(&chunk);
        }
        let bytes = snapshot.len() as u64;
        parts.push(GroupSnapshot {
            group: export.group,
            applied: export.applied,
            first_chunk: 1,
            chunks: 1,
            bytes,
        });
        snapshots.push(snapshot);
    }
    Ok((
        Catalogue {
            cluster: CLUSTER,
            number: 1,
            taken_ms: 1,
            parts,
        },
        snapshots,
    ))
}

fn restore_to(
    replica: &MetadataServerConfig,
    (catalogue, snapshots): (Catalogue, Vec<Vec<u8>>),
) -> Result<()> {
    let location = ReplicaLocation {
        address: replica.listen.into(),
        dir: replica.dir.clone(),
    };
    let mut open = |_: u64, part: &GroupSnapshot| {
        let snapshot = snapshots
            .get(usize::from(part.group.0))
            .cloned()
            .unwrap_or_default();
        Ok(Box::new(Cursor::new(snapshot)) as Box<dyn Read + Send>)
    };
    let source = RestoreInput {
        state: RestoreFrom::Backup {
            chain: &Chain::from(Backup::from(catalogue)),
            open: &mut open,
        },
        others: &BTreeMap::new(),
        in_use: &UsedIds::default(),
        shards: None,
        on_mismatch: &mut |_| {},
    };
    let (restored, _) = restore(&BTreeMap::from([(1, location)]), source)?;
    Ok(restored.publish()?)
}
