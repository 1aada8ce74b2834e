//! `tenfour join`: brings this machine into a cluster that runs.
//!
//! A token opens an encrypted connection to a metadata replica, which hands out the cluster's file and keys. With these the machine is a member, and
//! does the rest itself: it takes an id that no host ever had, writes its files, and says what is left to do.

mod assignment;
mod install;

use anyhow::{Context, Result, bail};
use assignment::{HostAssignment, JoinOptions, UsedIds, assign};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tenfour_daemon::config::{ClusterSection, Host, MetaFile, NodeFile, SharedConfig, expand, hostname};
use tenfour_daemon::joining::tokens::ROLES;
use tenfour_daemon::joining::{ATTEMPTS_MAX, BundleRequest, JoinBundle, host_document, try_update};
use tenfour_daemon::mounts::require_mounted;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse};
use tenfour_metadata_client::{JoinToken, Metadata, MetadataConfig, request_join};
use tenfour_rdma::ClusterKey;
use tenfour_report::units::ByteSize;
use tenfour_types::{HostPort, is_host_name};

/// Where metadata replicas listen, if nothing else is said.
const DEFAULT_REPLICA_PORT: u16 = 9101;
/// Systemd runs where this is.
const SYSTEMD_RUN_DIR: &str = "/run/systemd/system";

/// Options of `tenfour join`.
#[derive(clap::Args, Clone, Debug)]
pub struct JoinArguments {
    /// Any metadata replica of the cluster that runs.
    #[arg(value_name = "ADDRESS", value_parser = parse_replica)]
    address: HostPort,
    /// What `tenfour admin token create` printed. `ps` does not show it when it comes from the environment.
    #[arg(long, value_name = "TOKEN", env = "TENFOUR_TOKEN", hide_env_values = true)]
    token: JoinToken,
    /// What the machine runs [default: what cluster.toml says of it, else a node; with --replace a metadata replica].
    #[arg(long, value_name = "ROLES", value_delimiter = ',', value_parser = ROLES)]
    roles: Vec<String>,
    /// The folders of its disks, such as '/mnt/disk-{1...12}/tenfour' [default: those of all nodes].
    #[arg(long, value_name = "FOLDERS", value_delimiter = ',')]
    disks: Vec<String>,
    /// What each disk may fill, such as 18TiB [default: as on all nodes].
    #[arg(long, value_name = "SIZE")]
    capacity: Option<ByteSize>,
    /// What fails together with it.
    #[arg(long, value_name = "NAME")]
    rack: Option<String>,
    /// The host that is gone for good, and in whose place this one comes: its name or id, or the number of its metadata replica.
    #[arg(long, value_name = "HOST")]
    replace: Option<String>,
    /// Its name, when it is not what `hostname` says.
    #[arg(long, value_name = "NAME", env = "TENFOUR_HOST")]
    host: Option<String>,
    /// Where the others reach it, by address or name [default: the address by which it reaches them].
    #[arg(long = "address", value_name = "ADDRESS")]
    own_address: Option<String>,
    /// The folder for its files.
    #[arg(long, value_name = "DIR", default_value = "/etc/tenfour")]
    into: PathBuf,
    /// Start its processes by systemd, now and after each boot.
    #[arg(long)]
    start: bool,
}

/// With the usual port, where none is said.
fn parse_replica(text: &str) -> Result<HostPort> {
    let text = text.trim();
    match text.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
        Ok(address) => Ok((address, DEFAULT_REPLICA_PORT).into()),
        Err(_) if is_host_name(text) => Ok(format!("{text}:{DEFAULT_REPLICA_PORT}").parse()?),
        Err(_) => Ok(text.parse()?),
    }
}

/// Joins.
pub async fn run(arguments: JoinArguments) -> Result<()> {
    let has_systemd = Path::new(SYSTEMD_RUN_DIR).exists();
    if arguments.start && !has_systemd {
        bail!("--start is for machines with systemd: leave it out, and start the processes as you do here");
    }
    let into = std::path::absolute(&arguments.into)?;
    let mut options = arguments.options()?;
    let request = BundleRequest { name: options.name.clone(), roles: options.roles.clone() };
    let (mut bundle, own_address) = fetch_bundle(&arguments.address, &arguments.token, &request).await?;
    if options.address.is_empty() {
        options.address = own_address;
    }
    let base = install::relocated_config(&bundle, &into);
    let shared =
        SharedConfig::read(base.parse()?).context("the cluster's file is not a valid configuration")?;
    install::create_config_dir(&into)?;
    install::check_no_conflicts(&into, &shared, &bundle)?;

    let metadata = connect(&shared.section()?, &bundle, &arguments.address).await?;
    let assignment = register_host(&metadata, &base, &options, &into).await?;
    let shared = SharedConfig::read(assignment.text.parse()?)?;
    let this_host =
        shared.hosts.iter().find(|host| host.id == assignment.id).context("the place was not kept")?;
    let roles: Vec<&str> = this_host.roles().collect();
    let replicas: Vec<HostPort> = metadata.replicas().borrow().addresses.values().cloned().collect();
    let needs_master = roles.contains(&"gateway") && shared.master_key_file().is_some();
    if needs_master && bundle.master_key.is_none() {
        // It may be on the hosts of some replicas only.
        for other in replicas.iter().filter(|other| **other != arguments.address) {
            if let Ok((more, _)) = fetch_bundle(other, &arguments.token, &request).await
                && more.master_key.is_some()
            {
                bundle = more;
                break;
            }
        }
    }
    let file = install::write_files(&into, &assignment.text, &shared, &bundle, &replicas)?;

    println!("{} is host {} of the cluster, and runs: {}", this_host.name, this_host.id, roles.join(", "));
    if let Some(key) = shared.master_key_file().filter(|_| needs_master && bundle.master_key.is_none()) {
        println!(
            "first copy {} from the host of another gateway: no metadata replica's host has it",
            key.display()
        );
    }
    start(&arguments, &file, &roles, has_systemd && into == Path::new("/etc/tenfour"))?;
    print_next_steps(&shared, this_host, &file);
    Ok(())
}

/// Starts the processes, or says how.
fn start(arguments: &JoinArguments, file: &Path, roles: &[&str], has_units: bool) -> Result<()> {
    let units: Vec<String> = roles.iter().map(|role| format!("tenfour@{role}")).collect();
    if arguments.start {
        let started = Command::new("systemctl").args(["enable", "--now"]).args(&units).status();
        if !started.context("cannot run systemctl")?.success() {
            bail!("not all of it started: `systemctl status {}` says why", units.join(" "));
        }
        println!("started: {}", units.join(" "));
    } else if has_units {
        println!("start it:\n  systemctl enable --now {}", units.join(" "));
    } else {
        println!("start it:");
        let host = arguments.host.as_ref().map(|host| format!(" --host {host}")).unwrap_or_default();
        roles.iter().for_each(|role| println!("  tenfour {role} --config {}{host}", file.display()));
    }
    Ok(())
}

/// What the cluster waits for, once the processes run.
fn print_next_steps(shared: &SharedConfig, host: &Host, file: &Path) {
    let file = file.display();
    match shared.process_config(host, "meta").map(|part| part.get("replaces").cloned()) {
        Ok(Some(old)) => println!("once it runs, its metadata replica votes in the place of replica {old}"),
        Ok(None) => println!(
            "once it runs, let its metadata replica vote:\n  tenfour admin replica add {} --config {file}",
            shared.replica(host)
        ),
        Err(_) => {}
    }
    if host.roles().any(|role| role == "node") {
        println!("once it and others that join run, let them in:\n  tenfour admin node add --config {file}");
    }
}

impl JoinArguments {
    fn options(&self) -> Result<JoinOptions> {
        let mut roles = self.roles.clone();
        if roles.is_empty() && self.replace.is_some() {
            roles.push("meta".to_owned());
        }
        // A slip in a range is better found before anything is done.
        self.disks.iter().try_for_each(|disks| expand(disks).map(drop))?;
        Ok(JoinOptions {
            name: self.host.clone().unwrap_or_else(hostname),
            address: self.own_address.clone().unwrap_or_default(),
            rack: self.rack.clone(),
            roles,
            disks: self.disks.clone(),
            capacity: self.capacity,
            replaces: self.replace.clone(),
        })
    }
}

/// What a replica hands out, and the address by which this machine reached it.
async fn fetch_bundle(
    at: &HostPort,
    token: &JoinToken,
    request: &BundleRequest,
) -> Result<(JoinBundle, String)> {
    let welcome = request_join(at, token, &serde_json::to_vec(request)?).await?;
    let bundle =
        serde_json::from_slice(&welcome.payload).context("the replica answers as another version does")?;
    Ok((bundle, welcome.local_address.to_string()))
}

/// As a member, which this machine is from now on.
async fn connect(section: &ClusterSection, bundle: &JoinBundle, at: &HostPort) -> Result<Metadata> {
    section.apply_to_process();
    let others = section.metadata.iter().filter(|other| *other != at);
    let config = MetadataConfig {
        cluster: section.cluster_id()?,
        cluster_key: ClusterKey::from_hex(&bundle.cluster_key)?,
        peers: [at].into_iter().chain(others).cloned().collect(),
        deadline: Duration::from_secs(10),
    };
    Metadata::connect(config).await.context("no metadata replica answers this machine as a member")
}

/// Finds a place, sees that it can be filled, and has the cluster remember it.
async fn register_host(
    metadata: &Metadata,
    base: &str,
    options: &JoinOptions,
    into: &Path,
) -> Result<HostAssignment> {
    metadata.status().await?;
    let map = metadata.refresh_map().await?;
    let removed = match metadata.cluster_query(ClusterQuery::Removed).await? {
        ClusterResponse::Removed { nodes, .. } => nodes.iter().map(|node| node.0).collect(),
        _ => bail!("the metadata service gave another answer than was asked for"),
    };
    let used_ids = UsedIds {
        nodes: map.nodes.keys().map(|node| node.0).collect(),
        disks: map.targets.keys().map(|target| target.0).collect(),
        replicas: metadata.replicas().borrow().addresses.clone(),
        removed,
    };
    let mut attempts = 0;
    loop {
        let config = metadata.refresh_config().await?;
        let assignment = assign(base, &config, &used_ids, options)?;
        let Some(section) = &assignment.section else {
            validate(&assignment, into)?;
            return Ok(assignment);
        };
        validate(&assignment, into)?;
        if try_update(metadata, &config, vec![host_document(assignment.id, section)]).await? {
            return Ok(assignment);
        }
        attempts += 1;
        if attempts == ATTEMPTS_MAX {
            bail!("users, keys and hosts are being changed all the time: try again");
        }
    }
}

/// Whether the processes can be configured like this, and their disks are there.
fn validate(assignment: &HostAssignment, into: &Path) -> Result<()> {
    let shared = SharedConfig::read(assignment.text.parse()?)?;
    let this_host =
        shared.hosts.iter().find(|host| host.id == assignment.id).context("the place was not kept")?;
    if this_host.roles().any(|role| role == "meta") {
        let replica: MetaFile =
            shared.process_config(this_host, "meta")?.try_into().context("the metadata replica")?;
        require_mounted(&replica.folder)?;
    }
    if !this_host.roles().any(|role| role == "node") {
        return Ok(());
    }
    let part = shared.process_config(this_host, "node")?;
    if !part.contains_key("target") {
        bail!(
            "the cluster's file names no disks: say --disks '/mnt/disk-{{1...12}}/tenfour' --capacity 18TiB"
        );
    }
    let node: NodeFile = part.try_into().context("the node")?;
    install::create_disk_dirs(&node, into)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_port_has_a_default() {
        for (text, address) in [
            ("10.0.0.1", "10.0.0.1:9101"),
            ("10.0.0.1:9", "10.0.0.1:9"),
            ("[::1]", "[::1]:9101"),
            ("::1", "[::1]:9101"),
            ("meta-1.lan", "meta-1.lan:9101"),
            ("meta-1.lan:9", "meta-1.lan:9"),
        ] {
            assert_eq!(parse_replica(text).unwrap().to_string(), address, "{text}");
        }
        assert!(parse_replica("10.0.0.300").unwrap_err().to_string().contains("write it like"));
    }
}
