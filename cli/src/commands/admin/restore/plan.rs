//! Plans a metadata restore: decides which replicas to build, and which disks to read. Covers both
//! a single-machine cluster and a metadata host of a multi-host cluster.

use super::live_replicas::{self, RestoreSourceKind};
use super::{DiskSource, RestoreArguments, RestoreJob};
use crate::commands::session::{Session, noteln, outln};
use anyhow::{Context, Result, bail};
use rustix::process::geteuid;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use tenfour_daemon::config::{self, ClusterSection, MetaFile, NodeFile, SharedConfig, read_table};
use tenfour_daemon::connect::read_local_cluster_section;
use tenfour_daemon::local::keys::read_last_key_settings;
use tenfour_daemon::local::lost_metadata::ensure_no_intact_majority;
use tenfour_daemon::local::stopped::StoppedCluster;
use tenfour_daemon::mounts::{require_declared_mounts_present, require_disk_mounted};
use tenfour_metadata::restore::ReplicaLocation;
use tenfour_node::offline_recovery::{NodeAddress, discover_cluster};
use tenfour_node::store::read_topology_from_dir;
use tenfour_rdma::{Endpoint, Fabric};
use tenfour_types::HostPort;
use tenfour_types::shard_service::Topology;

/// Plans the restore of a cluster created by `tenfour up`.
pub(super) fn for_local_cluster(
    session: &Session,
    arguments: &RestoreArguments,
    data_dir: &Path,
) -> Result<RestoreJob> {
    let cluster_config = read_local_cluster_section(data_dir)?;
    check_running_as_owner(&data_dir.join("cluster.toml"))?;
    let stopped_cluster = StoppedCluster::lock(data_dir)?;
    let replicas =
        stopped_cluster
            .replica_locations()
            .into_iter()
            .map(|(replica_id, address, dir)| {
                (
                    replica_id,
                    ReplicaLocation {
                        address: address.into(),
                        dir,
                    },
                )
            });
    let replicas: BTreeMap<_, _> = replicas.collect();
    if arguments.from_replica.is_some() && !arguments.replace {
        ensure_no_intact_majority(replicas.values().map(|location| &*location.dir))?;
    }
    Ok(RestoreJob {
        session: session.clone(),
        cluster_config,
        replicas_to_build: replicas,
        joining_replicas: BTreeMap::new(),
        disk_source: if arguments.skip_disks {
            DiskSource::Skipped
        } else {
            DiskSource::Directories(stopped_cluster.disk_dirs())
        },
        mismatch_log_path: data_dir.join("restored-metadata.txt"),
        master_keys: Some(
            read_last_key_settings(data_dir)
                .and_then(|keys| keys.load_master_keys())
                .unwrap_or_default(),
        ),
        next_steps: format!(
            "start the cluster: tenfour up --data {}",
            data_dir.display()
        ),
        local_cluster_lock: Some(stopped_cluster),
    })
}

/// Plans the restore of a multi-host cluster. By default, this host's replica is restored in place.
/// With `--into`, all replicas are built under one directory, and the operator copies them to their
/// hosts.
pub(super) async fn for_multi_host_cluster(
    session: &Session,
    arguments: &RestoreArguments,
    config_path: &Path,
) -> Result<RestoreJob> {
    let mut replica_config: MetaFile =
        config::read_process_config(config_path, arguments.host.as_deref())?;
    replica_config.cluster.add_known_replicas(config_path);
    replica_config.cluster.apply_to_process();
    let parse_replica_entry = |(replica_id_text, address): (&String, &HostPort)| {
        let replica_id: u64 = replica_id_text
            .parse()
            .with_context(|| format!("invalid replica id {replica_id_text:?} in `peers`"))?;
        Ok((replica_id, address.clone()))
    };
    let configured_replicas = replica_config
        .peers
        .iter()
        .map(parse_replica_entry)
        .collect::<Result<BTreeMap<u64, HostPort>>>()?;
    let own_address = configured_replicas
        .get(&replica_config.id)
        .cloned()
        .unwrap_or_else(|| replica_config.listen.clone());
    let (disk_source, topology) =
        find_disks_and_topology(arguments, config_path, &replica_config.cluster).await?;
    // Add the replica addresses from the `peers` option to the last known addresses, so that
    // `probe_replicas` below tries both.
    replica_config
        .cluster
        .metadata
        .extend(configured_replicas.values().cloned());
    if topology.is_none() && !arguments.skip_disks {
        noteln!(
            session,
            "  no node reported the cluster's current addresses; using those in {}, which may be out of date",
            config_path.display()
        );
    }
    // Prefer the replica addresses in `topology`, which the nodes store on their disks. That list
    // is empty until the Raft membership first changes. Until then, the addresses in the
    // configuration file are correct.
    let replica_addresses = topology
        .map(newest_replica_per_address)
        .filter(|replicas| !replicas.is_empty())
        .unwrap_or(configured_replicas);
    let mut job = RestoreJob {
        session: session.clone(),
        cluster_config: replica_config.cluster,
        replicas_to_build: BTreeMap::new(),
        joining_replicas: BTreeMap::new(),
        disk_source,
        mismatch_log_path: "restored-metadata.txt".into(),
        master_keys: None,
        next_steps: String::new(),
        local_cluster_lock: None,
    };
    if arguments.list {
        return Ok(job);
    }
    if let Some(output_dir) = &arguments.output_dir {
        require_declared_mounts_present(output_dir)?;
        std::fs::create_dir_all(output_dir)
            .with_context(|| format!("failed to create {}", output_dir.display()))?;
        let replica_addresses_text = format_replicas(&replica_addresses);
        let to_location = |(replica_id, address)| {
            (
                replica_id,
                ReplicaLocation {
                    address,
                    dir: output_dir.join(format!("replica-{replica_id}")),
                },
            )
        };
        job.replicas_to_build = replica_addresses.into_iter().map(to_location).collect();
        job.mismatch_log_path = output_dir.join("restored-metadata.txt");
        job.next_steps = format!(
            "for each replica N: 1. copy {}/replica-N to its host ({replica_addresses_text}); 2. \
             set `folder` in that host's configuration to the copied directory; 3. if the id in \
             that configuration is not N, set `replace_lost = true`. Then start all replicas",
            output_dir.display()
        );
        return Ok(job);
    }
    if !arguments.disk_dirs.is_empty() && arguments.from_replica.is_none() {
        bail!(
            "--targets requires --into DIR. The restore creates one data directory per metadata \
             replica in DIR, which you then copy to the replicas' machines"
        );
    }
    check_running_as_owner(&replica_config.dir)?;
    require_disk_mounted(&replica_config.dir)?;
    let source_kind = if arguments.from_replica.is_some() {
        RestoreSourceKind::Replica
    } else {
        RestoreSourceKind::Backup
    };
    live_replicas::probe_replicas(
        &job.cluster_config,
        &replica_addresses,
        Some(&own_address),
        source_kind,
    )
    .await?;
    job.mismatch_log_path = replica_config.dir.with_file_name("restored-metadata.txt");
    job.joining_replicas = replica_addresses
        .into_iter()
        .filter(|(replica_id, address)| *replica_id != replica_config.id && *address != own_address)
        .collect();
    if arguments.from_replica.is_none() && !job.joining_replicas.is_empty() {
        outln!(
            session,
            "metadata replicas that must rejoin after the restore: {}",
            format_replicas(&job.joining_replicas)
        );
    }
    job.replicas_to_build = BTreeMap::from([(
        replica_config.id,
        ReplicaLocation {
            address: own_address,
            dir: replica_config.dir,
        },
    )]);
    job.next_steps =
        "start this replica (`systemctl start tenfour@meta`), then start the other replicas with empty \
         directories and `replace_lost = true` in the `meta` options; they join automatically. \
         Until then, this replica holds the only copy of the metadata"
            .to_owned();
    Ok(job)
}

/// Returns the disks to read, and the newest topology stored on them. A topology lists the
/// addresses of the nodes and replicas.
///
/// The nodes in the configuration file serve only as seeds for discovery, since hosts may have
/// joined or been replaced after the file was written.
async fn find_disks_and_topology(
    arguments: &RestoreArguments,
    config_path: &Path,
    cluster_config: &ClusterSection,
) -> Result<(DiskSource, Option<Topology>)> {
    if !arguments.disk_dirs.is_empty() {
        let stored_topologies = arguments
            .disk_dirs
            .iter()
            .filter_map(|dir| read_topology_from_dir(dir, cluster_config.cluster_id().ok()?));
        let topology = stored_topologies.max_by_key(|topology| topology.first_seen_ms);
        let disk_source = if arguments.skip_disks {
            DiskSource::Skipped
        } else {
            DiskSource::Directories(arguments.disk_dirs.clone())
        };
        return Ok((disk_source, topology));
    }
    let seeds = match seed_nodes(arguments, config_path) {
        Err(_) if arguments.skip_disks => Vec::new(),
        seeds => seeds?,
    };
    let cluster_id = cluster_config.cluster_id()?;
    let cluster_key = cluster_config.read_cluster_key()?;
    let discovery = discover_cluster(cluster_id, &cluster_key, seeds)
        .await
        .context("failed to connect to the storage nodes that hold the metadata backups")?;
    Ok((
        if arguments.skip_disks {
            DiskSource::Skipped
        } else {
            DiskSource::Nodes(discovery.nodes)
        },
        discovery.topology,
    ))
}

/// Returns one replica id per address. A replica that is rejoining after losing its data is a Raft
/// member under both its old id and a new, higher id. Only the new id is returned.
fn newest_replica_per_address(topology: Topology) -> BTreeMap<u64, HostPort> {
    let id_by_address: BTreeMap<HostPort, u64> = topology
        .replicas
        .into_iter()
        .map(|(id, address)| (address, id))
        .collect();
    id_by_address
        .into_iter()
        .map(|(address, id)| (id, address))
        .collect()
}

fn format_replicas(replica_addresses: &BTreeMap<u64, HostPort>) -> String {
    replica_addresses
        .iter()
        .map(|(id, address)| format!("{id} at {address}"))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Fails if `path` belongs to another user. The restored files will belong to the user who runs
/// this command, and a metadata service that runs as a different user could not open them.
fn check_running_as_owner(path: &Path) -> Result<()> {
    let existing_ancestor = path
        .ancestors()
        .find_map(|ancestor| Some((ancestor, ancestor.metadata().ok()?)));
    let Some((existing_ancestor, file_metadata)) = existing_ancestor else {
        return Ok(());
    };
    let owner_uid = file_metadata.uid();
    let current_uid = geteuid().as_raw();
    // If `path` does not exist yet, accept any non-root user, because a user who can create it is
    // probably the metadata service's user. Root can create it anywhere, so accept root only if
    // root owns the nearest existing ancestor.
    if owner_uid != current_uid && (existing_ancestor == path || current_uid == 0) {
        bail!(
            "{} is owned by user {owner_uid}; run the restore as that user, not as user {current_uid}, \
             or the metadata service cannot open the restored files",
            existing_ancestor.display()
        );
    }
    Ok(())
}

/// Returns the seed nodes for discovery: those given by `--nodes`, or else all nodes in a shared
/// `cluster.toml`.
fn seed_nodes(arguments: &RestoreArguments, config_path: &Path) -> Result<Vec<NodeAddress>> {
    if !arguments.nodes.is_empty() {
        let resolve_node = |address: &String| {
            let endpoints = resolve_endpoints(std::slice::from_ref(address))?;
            Ok(NodeAddress::new(address.clone(), endpoints))
        };
        return arguments.nodes.iter().map(resolve_node).collect();
    }
    let config_table = read_table(config_path)?;
    if !SharedConfig::is_shared_file(&config_table) {
        bail!(
            "{} lists no nodes; pass the address of at least one with --nodes ADDRESS:PORT,…, or, \
             if no node is running, their disk directories with --targets DIR,…",
            config_path.display()
        );
    }
    let shared_config = SharedConfig::from_table(config_table)?;
    let mut node_addresses = Vec::new();
    for host in shared_config
        .hosts
        .iter()
        .filter(|host| host.roles().any(|role| role == "node"))
    {
        let node_config: NodeFile = shared_config
            .expand_process_config(host, "node")?
            .try_into()?;
        // Only the node's own host can resolve a listen address of the form `auto:PORT`. Use the
        // host's configured address with that port instead.
        let listen_addresses = node_config.listen.iter().map(|address| {
            match address.strip_prefix("auto:").map(str::parse) {
                Some(Ok(port)) => host.address_with_port(port),
                _ => address.clone(),
            }
        });
        // If a node's address cannot be resolved, give it no endpoints, so that it is reported as
        // unresponsive.
        let endpoints =
            resolve_endpoints(&listen_addresses.collect::<Vec<_>>()).unwrap_or_default();
        node_addresses.push(NodeAddress::new(host.name.clone(), endpoints));
    }
    Ok(node_addresses)
}

fn resolve_endpoints(addresses: &[String]) -> Result<Vec<Endpoint>> {
    Ok(Fabric::Auto
        .listen_endpoints(addresses)?
        .into_iter()
        .map(|resolved_endpoint| resolved_endpoint.endpoint)
        .collect())
}
