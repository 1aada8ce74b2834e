//! Measures how the costs of the following operations grow with the number of users and buckets:
//! changing a policy, authorizing a request, starting a gateway, and backing up and restoring the
//! metadata.
//!
//! A real metadata replica runs in this process, together with a gateway's metadata client and
//! caches. Each reported time is the combined CPU time of the replica and the client.

use super::RunControl;
use super::growth::{GrowthLimit, Measurement};
use anyhow::{Context, Result, ensure};
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::io::{Cursor, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::time::{Duration, Instant};
use tenfour_access::directory::{self, Entity, PolicyHolder};
use tenfour_metadata::restore::{ReplicaLocation, RestoreInput, RestoreSource, stage_restore};
use tenfour_metadata::server::bench::{ClusterGroup, ObjectGroup};
use tenfour_metadata::{MetadataServer, MetadataServerConfig};
use tenfour_metadata_client::api::cluster::{BucketChange, BucketSettings, IdentityChange};
use tenfour_metadata_client::api::{ClusterCommand, Config, User};
use tenfour_metadata_client::backup::{Backup, BackupChain, Catalogue, GroupSnapshot, UsedIds};
use tenfour_metadata_client::{Metadata, MetadataClientOptions};
use tenfour_ops::requester::{POLICY_DOCUMENT, Requester, iam_directory};
use tenfour_ops::transfer::Authorize as _;
use tenfour_rdma::ClusterKey;
use tenfour_types::{BucketName, ClusterId, Scaled};

const CLUSTER_ID: ClusterId = ClusterId([7; 16]);
const SECRET_KEY: &str = "a secret key as long as a real one: 40 B";
const BUCKETS_PER_USER: u64 = 2;
/// Number of users created per command.
const USERS_PER_BATCH: u64 = 200;
/// Number of policy changes measured for each kind of policy (user and bucket). Another 10% run
/// first, unmeasured, as a warm-up.
const MEASURED_CHANGES: u64 = 200;
const MEASURED_AUTHORIZATIONS: u64 = 20_000;
/// Number of distinct users whose requests `measure_authorization` authorizes.
const ACTIVE_USERS: u64 = 20;
const START_TIMEOUT: Duration = Duration::from_secs(120);
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the measurements on a cluster with `user_count` users. Blocks, so it must run on a blocking
/// thread of a Tokio runtime.
pub(super) fn measure_user_costs(
    run_control: &RunControl<'_>,
    dir: &Path,
    user_count: u64,
) -> Result<Vec<Measurement>> {
    let runtime = tokio::runtime::Handle::current();
    let listen_address: SocketAddr = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
    let cluster_key = ClusterKey::generate();
    let peers = BTreeMap::from([(1, listen_address)]);
    let client_options =
        MetadataClientOptions::new(CLUSTER_ID, cluster_key.clone(), vec![listen_address]);
    let mut replica_config = MetadataServerConfig::new(
        1,
        CLUSTER_ID,
        cluster_key,
        peers,
        listen_address,
        dir.join("replica"),
    );
    replica_config.index_group_count = 1;
    let root_user = Some(User {
        root: true,
        ..credentials_for_user(user_count)
    });
    let bootstrap_config = MetadataServerConfig {
        may_bootstrap: true,
        root_user,
        ..replica_config.clone()
    };
    std::fs::create_dir_all(dir)?;
    runtime.block_on(with_replica(
        bootstrap_config,
        &client_options,
        async |_| Ok(()),
    ))?;
    populate_replica(run_control, &replica_config.dir, user_count)?;

    let (mut measurements, backup) = runtime.block_on(with_replica(
        replica_config.clone(),
        &client_options,
        async |_| {
            let initial_cpu_time = process_cpu_time();
            let metadata_client = Metadata::connect(client_options.clone()).await?;
            ensure!(
                may_get_object(&metadata_client.config(), 0)?,
                "a user cannot read its own bucket"
            );
            let gateway_start_measurement =
                cpu_time_measurement_since("gateway start", initial_cpu_time);
            let mut measurements = vec![
                measure_policy_change(
                    "user policy change",
                    &metadata_client,
                    user_count,
                    user_policy_command,
                )
                .await?,
                measure_policy_change(
                    "bucket policy change",
                    &metadata_client,
                    user_count,
                    bucket_policy_command,
                )
                .await?,
                measure_authorization(&metadata_client.config(), user_count)?,
                gateway_start_measurement,
            ];
            run_control.check_interrupted()?;
            let initial_cpu_time = process_cpu_time();
            let backup = back_up(&metadata_client).await?;
            measurements.push(cpu_time_measurement_since("backup", initial_cpu_time));
            let backup_bytes: u64 = backup
                .0
                .snapshots
                .iter()
                .map(|snapshot| snapshot.bytes)
                .sum();
            measurements.push(Measurement::new(
                "backup size: MB",
                GrowthLimit::Counted,
                backup_bytes as f64 / 1e6,
            ));
            Ok((measurements, backup))
        },
    ))?;

    let initial_cpu_time = process_cpu_time();
    let restored_config = MetadataServerConfig {
        dir: dir.join("restored"),
        ..replica_config
    };
    restore_replica(&restored_config, backup)?;
    runtime.block_on(with_replica(
        restored_config,
        &client_options,
        async |metadata_client| {
            let config = metadata_client.config();
            let user_and_bucket_counts = (config.users.len() as u64, config.settings.len() as u64);
            ensure!(
                user_and_bucket_counts == (user_count + 1, user_count * BUCKETS_PER_USER),
                "the restored replica has the wrong number of (users, buckets): {user_and_bucket_counts:?}"
            );
            Ok(())
        },
    ))?;
    measurements.push(cpu_time_measurement_since(
        "restore, replica start and first read",
        initial_cpu_time,
    ));
    std::fs::remove_dir_all(dir)?;
    Ok(measurements)
}

fn process_cpu_time() -> Duration {
    read_clock(ClockId::ProcessCPUTime)
}

fn read_clock(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().unwrap_or_default()
}

fn cpu_time_measurement_since(label: &str, initial_cpu_time: Duration) -> Measurement {
    Measurement::new(
        format!("{label}: ms"),
        GrowthLimit::Proportional,
        (process_cpu_time() - initial_cpu_time).as_secs_f64() * 1e3,
    )
}

/// Starts a replica, runs `use_client` with a client connected to it, and shuts the replica down.
async fn with_replica<T>(
    replica_config: MetadataServerConfig,
    client_options: &MetadataClientOptions,
    use_client: impl AsyncFnOnce(Metadata) -> Result<T>,
) -> Result<T> {
    let server = MetadataServer::start(replica_config).await?;
    let deadline = Instant::now() + START_TIMEOUT.scaled();
    let result = loop {
        match Metadata::connect(client_options.clone()).await {
            Ok(metadata_client) if !metadata_client.index_groups().is_empty() => {
                break use_client(metadata_client).await;
            }
            _ if Instant::now() > deadline => {
                break Err(anyhow::anyhow!("the metadata replica did not start"));
            }
            _ => tokio::time::sleep(START_POLL_INTERVAL).await,
        }
    };
    server.shutdown().await;
    result
}

fn credentials_for_user(user_number: u64) -> User {
    let access_key = format!("AKIA{user_number:016}");
    let display_name = format!("user-{user_number}");
    User {
        access_key,
        secret_key: SECRET_KEY.to_owned(),
        display_name,
        enabled: true,
        root: false,
    }
}

fn bucket_name(user_number: u64, bucket_number: u64) -> Result<BucketName> {
    Ok(BucketName::new(&format!(
        "bucket-{bucket_number}-of-user-{user_number}"
    ))?)
}

/// Returns a policy for a user's first bucket. The policy denies GetObject if `denies_get` is set,
/// and DeleteObject otherwise. `principal_json_prefix` is either empty, or the `Principal` element
/// followed by a comma.
fn build_policy(user_number: u64, denies_get: bool, principal_json_prefix: &str) -> Result<String> {
    let action = if denies_get {
        "s3:GetObject"
    } else {
        "s3:DeleteObject"
    };
    let bucket = bucket_name(user_number, 0)?;
    let statement_fields = format!(
        r#"{principal_json_prefix}"Effect":"Deny","Action":"{action}","Resource":"arn:aws:s3:::{bucket}/*""#
    );
    Ok(format!(
        r#"{{"Version":"2012-10-17","Statement":[{{{statement_fields}}}]}}"#
    ))
}

fn bucket_policy(user_number: u64, denies_get: bool) -> Result<String> {
    build_policy(user_number, denies_get, r#""Principal":"*","#)
}

/// Creates the users and buckets, each with a policy, directly in the tables of a stopped replica.
/// Creating them through Raft would be slow, because each bucket would wait for a log flush.
fn populate_replica(
    run_control: &RunControl<'_>,
    replica_dir: &Path,
    user_count: u64,
) -> Result<()> {
    let mut cluster_group = ClusterGroup::open(replica_dir)?;
    let mut object_group = ObjectGroup::open(replica_dir)?;
    for (identity_revision, first_user_number) in
        (0..).zip((0..user_count).step_by(USERS_PER_BATCH as usize))
    {
        run_control.check_interrupted()?;
        let mut identity_change = IdentityChange {
            expected_revision: identity_revision,
            ..IdentityChange::default()
        };
        let mut bucket_commands = Vec::new();
        for user_number in first_user_number..user_count.min(first_user_number + USERS_PER_BATCH) {
            let credentials = credentials_for_user(user_number);
            let entity = Entity {
                name: credentials.display_name.clone(),
                id: credentials.access_key.clone(),
                ..Entity::default()
            };
            let keys = [(credentials.access_key.clone(), 1)].into();
            let owner = Some(credentials.access_key.clone());
            let mut user = directory::User {
                entity,
                keys,
                owner,
                ..directory::User::default()
            };
            user.rights.inline.insert(
                POLICY_DOCUMENT.to_owned(),
                build_policy(user_number, false, "")?,
            );
            let document_key =
                directory::document_key::<directory::User>(&credentials.display_name);
            identity_change
                .documents
                .push((document_key, Some(serde_json::to_string(&user)?)));
            for bucket_number in 0..BUCKETS_PER_USER {
                let documents = [(
                    POLICY_DOCUMENT.to_owned(),
                    bucket_policy(user_number, false)?,
                )]
                .into();
                bucket_commands.push(ClusterCommand::CreateBucketWithSettings {
                    name: bucket_name(user_number, bucket_number)?,
                    owner_access_key: credentials.access_key.clone(),
                    created_ms: 1_800_000_000_000,
                    settings: BucketSettings {
                        documents,
                        ..BucketSettings::default()
                    },
                });
            }
            identity_change.put_users.push(credentials);
        }
        cluster_group.apply_commands(&[ClusterCommand::ChangeIdentities {
            change: identity_change,
        }])?;
        cluster_group.apply_commands(&bucket_commands)?;
        cluster_group.apply_fences(&mut object_group)?;
    }
    cluster_group.checkpoint()?;
    Ok(object_group.checkpoint()?)
}

/// Returns whether the user may GET an object from their first bucket. Uses the same check as a
/// gateway.
fn may_get_object(config: &Config, user_number: u64) -> Result<bool> {
    let access_request = Requester::new(&credentials_for_user(user_number).access_key, SECRET_KEY)
        .access_request(bucket_name(user_number, 0)?, None);
    Ok(access_request
        .for_actions(&["s3:GetObject"], Some("key"))
        .check(config)
        .is_ok())
}

fn user_policy_command(
    config: &Config,
    user_number: u64,
    denies_get: bool,
) -> Result<ClusterCommand> {
    let name = credentials_for_user(user_number).display_name;
    let policy_text = build_policy(user_number, denies_get, "")?;
    let documents = iam_directory(config)
        .put_inline_policy(PolicyHolder::User(&name), POLICY_DOCUMENT, &policy_text)?
        .documents;
    let change = IdentityChange {
        expected_revision: config.identities.revision,
        documents,
        ..IdentityChange::default()
    };
    Ok(ClusterCommand::ChangeIdentities { change })
}

fn bucket_policy_command(
    config: &Config,
    user_number: u64,
    denies_get: bool,
) -> Result<ClusterCommand> {
    let bucket = config
        .buckets
        .get(&bucket_name(user_number, 0)?)
        .context("a benchmark bucket is missing from the cluster configuration")?
        .id;
    let change = BucketChange::Document {
        name: POLICY_DOCUMENT.to_owned(),
        text: Some(bucket_policy(user_number, denies_get)?),
    };
    Ok(ClusterCommand::ChangeBucket { bucket, change })
}

/// Alternates between a policy that denies a user's GETs and one that allows them. Each change is
/// timed from building the command until an authorization check reflects it.
async fn measure_policy_change(
    label: &str,
    metadata_client: &Metadata,
    user_count: u64,
    build_command: fn(&Config, u64, bool) -> Result<ClusterCommand>,
) -> Result<Measurement> {
    let warm_up_count = MEASURED_CHANGES / 10;
    let mut initial_cpu_time = Duration::ZERO;
    for iteration in 0..warm_up_count + MEASURED_CHANGES {
        if iteration == warm_up_count {
            initial_cpu_time = process_cpu_time();
        }
        let user_number = iteration / 2 * user_count / MEASURED_CHANGES;
        let denies_get = iteration % 2 == 0;
        let command = build_command(&metadata_client.config(), user_number, denies_get)?;
        metadata_client.cluster_command(command).await??;
        ensure!(
            may_get_object(&*metadata_client.refresh_config().await?, user_number)? != denies_get,
            "a policy change did not affect the user's access"
        );
    }
    let cpu_ms_per_change =
        (process_cpu_time() - initial_cpu_time).as_secs_f64() * 1e3 / MEASURED_CHANGES as f64;
    Ok(Measurement::new(
        format!("{label}: ms"),
        GrowthLimit::Flat,
        cpu_ms_per_change,
    ))
}

/// Measures authorization, the only part of a GET that uses the user and bucket configuration.
fn measure_authorization(config: &Config, user_count: u64) -> Result<Measurement> {
    let initial_cpu_time = read_clock(ClockId::ThreadCPUTime);
    for request_number in 0..MEASURED_AUTHORIZATIONS {
        ensure!(
            may_get_object(
                config,
                request_number % ACTIVE_USERS * user_count / ACTIVE_USERS
            )?,
            "a user was denied a GET on its own bucket"
        );
    }
    let cpu_us_per_request = (read_clock(ClockId::ThreadCPUTime) - initial_cpu_time).as_secs_f64()
        * 1e6
        / MEASURED_AUTHORIZATIONS as f64;
    Ok(Measurement::new(
        "GET authorization: µs",
        GrowthLimit::Constant,
        cpu_us_per_request,
    ))
}

/// Backs up the metadata. Returns the backup's catalogue (its list of snapshots), and the snapshot
/// of each Raft group.
async fn back_up(metadata_client: &Metadata) -> Result<(Catalogue, Vec<Vec<u8>>)> {
    let mut catalogue_entries = Vec::new();
    let mut snapshots = Vec::new();
    for mut export in metadata_client.export_all().await? {
        let mut snapshot = Vec::new();
        while let Some(chunk) = export.next_chunk().await? {
            snapshot.extend_from_slice(&chunk);
        }
        let snapshot_bytes = snapshot.len() as u64;
        catalogue_entries.push(GroupSnapshot {
            group: export.group,
            applied_index: export.applied_index,
            first_chunk_number: 1,
            chunk_count: 1,
            bytes: snapshot_bytes,
        });
        snapshots.push(snapshot);
    }
    Ok((
        Catalogue {
            cluster: CLUSTER_ID,
            number: 1,
            created_ms: 1,
            snapshots: catalogue_entries,
        },
        snapshots,
    ))
}

fn restore_replica(
    replica_config: &MetadataServerConfig,
    (catalogue, snapshots): (Catalogue, Vec<Vec<u8>>),
) -> Result<()> {
    let location = ReplicaLocation {
        address: replica_config.listen_address.into(),
        dir: replica_config.dir.clone(),
    };
    let mut open_snapshot = |_: u64, group_snapshot: &GroupSnapshot| {
        let snapshot = snapshots
            .get(usize::from(group_snapshot.group.0))
            .cloned()
            .unwrap_or_default();
        Ok(Box::new(Cursor::new(snapshot)) as Box<dyn Read + Send>)
    };
    let restore_input = RestoreInput {
        source: RestoreSource::Backup {
            chain: &BackupChain::from(Backup::from(catalogue)),
            open_snapshot: &mut open_snapshot,
            later_backups: None,
        },
        other_replica_addresses: &BTreeMap::new(),
        used_ids: &UsedIds::default(),
        shards_on_disks: None,
        on_mismatch: &mut |_| {},
    };
    let (restored_state, _) = stage_restore(&BTreeMap::from([(1, location)]), restore_input)?;
    Ok(restored_state.install()?)
}
