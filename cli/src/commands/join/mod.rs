//! `tenfour join`: adds this machine to a running cluster.
//!
//! The machine uses a join token to open an encrypted connection to a metadata replica. The replica
//! returns the join bundle, which holds the cluster's configuration and keys. With those keys, the
//! command registers an unused host id. It then writes the local files, and prints what the
//! operator must do next.

mod assignment;
mod install;

use anyhow::{Context, Result, bail};
use assignment::{HostAssignment, JoinOptions, UsedIds, assign_host};
use serde_json::json;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tenfour_daemon::config::{
    ClusterSection, Host, MetaFile, NodeFile, SharedConfig, expand_ranges, hostname,
};
use tenfour_daemon::joining::tokens::HOST_ROLES;
use tenfour_daemon::joining::{
    BundleRequest, JoinBundle, UPDATE_ATTEMPTS_MAX, host_document_update, try_update_documents,
};
use tenfour_daemon::mounts::require_disk_mounted;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::{JoinToken, Metadata, MetadataClientOptions, request_join};
use tenfour_rdma::ClusterKey;
use tenfour_report::units::ByteSize;
use tenfour_types::{HostPort, is_host_name};

const DEFAULT_REPLICA_PORT: u16 = 9101;
/// This directory exists only if systemd is running.
const SYSTEMD_RUN_DIR: &str = "/run/systemd/system";

/// Options of `tenfour join`.
#[derive(clap::Args, Clone, Debug)]
pub struct JoinArguments {
    /// Address of any running metadata replica of the cluster.
    #[arg(value_name = "ADDRESS", value_parser = parse_replica_address)]
    address: HostPort,
    /// The token printed by `tenfour admin token create`. Prefer the environment variable, because
    /// command-line arguments are visible in `ps`.
    #[arg(
        long,
        value_name = "TOKEN",
        env = "TENFOUR_TOKEN",
        hide_env_values = true
    )]
    token: JoinToken,
    /// Processes to run on this machine. By default, the roles that cluster.toml lists for this
    /// host are used. A host that is not listed runs a storage node. With --replace, the default is
    /// a metadata replica.
    #[arg(long, value_name = "ROLES", value_delimiter = ',', value_parser = HOST_ROLES)]
    roles: Vec<String>,
    /// Disk directories, such as '/mnt/disk-{1...12}/tenfour' [default: the disks in the node
    /// section of cluster.toml].
    #[arg(long, value_name = "DIRS", value_delimiter = ',')]
    disks: Vec<String>,
    /// Capacity to use on each disk, such as 18TiB [default: the capacity in the node section of
    /// cluster.toml].
    #[arg(long, value_name = "SIZE", value_parser = tenfour_daemon::config::parse_capacity)]
    capacity: Option<ByteSize>,
    /// The rack (failure domain) of this machine.
    #[arg(long, value_name = "NAME")]
    rack: Option<String>,
    /// The permanently lost host that this machine replaces. Give its name, its id, or the id of
    /// its metadata replica.
    #[arg(long, value_name = "HOST")]
    replace: Option<String>,
    /// Name of this host, if it differs from what `hostname` prints.
    #[arg(long, value_name = "NAME", env = "TENFOUR_HOST")]
    host: Option<String>,
    /// IP address or DNS name at which other hosts reach this machine [default: the local address
    /// of the connection to the metadata replica].
    #[arg(long = "address", value_name = "ADDRESS")]
    own_address: Option<String>,
    /// Directory to write the configuration and keys to.
    #[arg(
        id = "into",
        long = "into",
        value_name = "DIR",
        default_value = "/etc/tenfour"
    )]
    config_dir: PathBuf,
    /// Enable and start the processes with systemd.
    #[arg(long)]
    start: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Parses a replica's address; the port defaults to `DEFAULT_REPLICA_PORT`.
fn parse_replica_address(text: &str) -> Result<HostPort> {
    let text = text.trim();
    match text
        .trim_start_matches('[')
        .trim_end_matches(']')
        .parse::<IpAddr>()
    {
        Ok(address) => Ok((address, DEFAULT_REPLICA_PORT).into()),
        Err(_) if is_host_name(text) => Ok(format!("{text}:{DEFAULT_REPLICA_PORT}").parse()?),
        Err(_) => Ok(text.parse()?),
    }
}

/// Checks that the packaged systemd units can be used: systemd must be running, and `config_dir`
/// must be the directory that the units read.
fn check_systemd_units(has_systemd: bool, config_dir: &Path) -> Result<()> {
    if !has_systemd {
        bail!("--start requires systemd: omit it, and start the processes by other means");
    }
    if config_dir != Path::new("/etc/tenfour") {
        bail!("--start cannot be used with --into: the systemd units read only /etc/tenfour");
    }
    Ok(())
}

pub async fn run(arguments: JoinArguments) -> Result<()> {
    let has_systemd = Path::new(SYSTEMD_RUN_DIR).exists();
    let config_dir = std::path::absolute(&arguments.config_dir)?;
    let systemd_check = check_systemd_units(has_systemd, &config_dir);
    let can_use_systemd_units = systemd_check.is_ok();
    if arguments.start {
        systemd_check?;
    }
    let mut options = arguments.to_join_options()?;
    let bundle_request = BundleRequest {
        name: options.host_name.clone(),
        roles: options.roles.clone(),
    };
    let (mut bundle, connection_local_address) =
        fetch_bundle(&arguments.address, &arguments.token, &bundle_request).await?;
    if options.address.is_empty() {
        options.address = connection_local_address;
    }
    let base_config_text = install::relocated_config_text(&bundle, &config_dir);
    let shared_config = SharedConfig::from_table(base_config_text.parse()?)
        .context("the cluster's configuration file is invalid")?;
    install::create_config_dir(&config_dir)?;
    install::check_no_conflicts(&config_dir, &shared_config, &bundle)?;

    let metadata = connect_to_metadata(
        &shared_config.cluster_section()?,
        &bundle,
        &arguments.address,
    )
    .await?;
    let assignment = register_host(&metadata, &base_config_text, &options, &config_dir).await?;
    let shared_config = SharedConfig::from_table(assignment.config_text.parse()?)?;
    let this_host = shared_config
        .hosts
        .iter()
        .find(|host| host.id == assignment.host_id)
        .context("this host is missing from the updated cluster configuration")?;
    let roles: Vec<&str> = this_host.roles().collect();
    let replica_addresses: Vec<HostPort> = metadata
        .watch_replicas()
        .borrow()
        .addresses
        .values()
        .cloned()
        .collect();
    let needs_master_key = roles.contains(&"gateway") && shared_config.master_key_file().is_some();
    if needs_master_key && bundle.master_key.is_none() {
        // The master key encrypts objects at rest. Not every replica's host has it, so try the
        // other replicas.
        for other_address in replica_addresses
            .iter()
            .filter(|other_address| **other_address != arguments.address)
        {
            if let Ok((other_bundle, _)) =
                fetch_bundle(other_address, &arguments.token, &bundle_request).await
                && other_bundle.master_key.is_some()
            {
                install::check_no_conflicts(&config_dir, &shared_config, &other_bundle)?;
                bundle = other_bundle;
                break;
            }
        }
    }
    let config_path = install::write_config_and_keys(
        &config_dir,
        &assignment.config_text,
        &shared_config,
        &bundle,
        &replica_addresses,
    )?;

    let mut output = JoinOutput {
        prints_json: arguments.json,
        lines: Vec::new(),
    };
    output.print_or_collect(&format!(
        "{} is host {} of the cluster and runs: {}",
        this_host.name,
        this_host.id,
        roles.join(", ")
    ));
    let missing_master_key_file = shared_config
        .master_key_file()
        .filter(|_| needs_master_key && bundle.master_key.is_none());
    if let Some(key_file) = &missing_master_key_file {
        output.print_or_collect(&format!(
            "before starting the gateway, copy the master key file {} from another gateway's \
             host. It was not copied automatically, because none of the metadata hosts has it",
            key_file.display()
        ));
    }
    start_or_print_instructions(
        &mut output,
        &arguments,
        &config_path,
        &roles,
        can_use_systemd_units,
    )?;
    print_next_steps(&mut output, &shared_config, this_host, &config_path);
    if arguments.json {
        let result = json!({
            "host": this_host.name, "id": this_host.id, "roles": roles, "config": config_path.to_string_lossy(),
            "started": arguments.start, "needs_master_key": missing_master_key_file.is_some(), "messages": output.lines,
        });
        println!("{result:#}");
    }
    Ok(())
}

/// Prints the command's messages. With `--json`, collects them for the JSON result instead.
struct JoinOutput {
    prints_json: bool,
    lines: Vec<String>,
}

impl JoinOutput {
    fn print_or_collect(&mut self, text: &str) {
        if self.prints_json {
            self.lines.extend(text.lines().map(str::to_owned));
        } else {
            println!("{text}");
        }
    }
}

/// If `--start` was given, starts the processes. Otherwise prints the commands that start them.
fn start_or_print_instructions(
    output: &mut JoinOutput,
    arguments: &JoinArguments,
    config_path: &Path,
    roles: &[&str],
    can_use_systemd_units: bool,
) -> Result<()> {
    let systemd_units: Vec<String> = roles.iter().map(|role| format!("tenfour@{role}")).collect();
    if arguments.start {
        let status = Command::new("systemctl")
            .args(["enable", "--now"])
            .args(&systemd_units)
            .status();
        if !status.context("failed to run systemctl")?.success() {
            bail!(
                "some processes failed to start: see `systemctl status {}`",
                systemd_units.join(" ")
            );
        }
        output.print_or_collect(&format!("started: {}", systemd_units.join(" ")));
    } else if can_use_systemd_units {
        output.print_or_collect(&format!(
            "start this host's processes:\n  systemctl enable --now {}",
            systemd_units.join(" ")
        ));
    } else {
        output.print_or_collect("start this host's processes:");
        let host_flag = arguments
            .host
            .as_ref()
            .map(|host| format!(" --host {host}"))
            .unwrap_or_default();
        roles.iter().for_each(|role| {
            output.print_or_collect(&format!(
                "  tenfour {role} --config {}{host_flag}",
                config_path.display()
            ));
        });
    }
    Ok(())
}

/// Prints what the operator must do once the processes are running.
fn print_next_steps(
    output: &mut JoinOutput,
    shared_config: &SharedConfig,
    host: &Host,
    config_path: &Path,
) {
    let displayed_config_path = config_path.display();
    match shared_config
        .expand_process_config(host, "meta")
        .map(|process_config| process_config.get("replaces").cloned())
    {
        Ok(Some(replaced_replica_id)) => {
            output.print_or_collect(&format!(
                "once this host's metadata replica is running, it replaces replica {replaced_replica_id} as a voter"
            ));
        }
        Ok(None) => output.print_or_collect(&format!(
            "once this host's metadata replica is running, make it a voter:\n  tenfour admin replica add \
             {} --config {displayed_config_path}",
            shared_config.replica_address(host)
        )),
        Err(_) => {}
    }
    if host.roles().any(|role| role == "node") {
        output.print_or_collect(&format!(
            "once this host and any other new hosts are running, add their nodes:\n  tenfour admin node \
             add --config {displayed_config_path}"
        ));
    }
}

impl JoinArguments {
    fn to_join_options(&self) -> Result<JoinOptions> {
        let mut roles = self.roles.clone();
        if roles.is_empty() && self.replace.is_some() {
            roles.push("meta".to_owned());
        }
        // Validate ranges such as `{1...12}` in `--disks` before changing anything.
        self.disks
            .iter()
            .try_for_each(|disk_pattern| expand_ranges(disk_pattern).map(drop))?;
        Ok(JoinOptions {
            host_name: self.host.clone().unwrap_or_else(hostname),
            address: self.own_address.clone().unwrap_or_default(),
            rack: self.rack.clone(),
            roles,
            disk_dirs: self.disks.clone(),
            capacity_per_disk: self.capacity,
            host_to_replace: self.replace.clone(),
        })
    }
}

/// Fetches the join bundle from a replica. Also returns the local address of the connection.
async fn fetch_bundle(
    replica_address: &HostPort,
    token: &JoinToken,
    request: &BundleRequest,
) -> Result<(JoinBundle, String)> {
    let response = request_join(replica_address, token, &serde_json::to_vec(request)?).await?;
    let bundle = serde_json::from_slice(&response.payload).context(
        "failed to parse the metadata replica's response to the join request: the replica may \
             run a different version of tenfour",
    )?;
    Ok((bundle, response.local_address.to_string()))
}

/// Connects to the metadata service with the cluster key from the bundle.
async fn connect_to_metadata(
    cluster_section: &ClusterSection,
    bundle: &JoinBundle,
    replica_address: &HostPort,
) -> Result<Metadata> {
    cluster_section.apply_to_process();
    let other_replica_addresses = cluster_section
        .metadata
        .iter()
        .filter(|address| *address != replica_address);
    let client_options = MetadataClientOptions {
        cluster: cluster_section.cluster_id()?,
        cluster_key: ClusterKey::from_hex(&bundle.cluster_key)?,
        replica_addresses: [replica_address]
            .into_iter()
            .chain(other_replica_addresses)
            .cloned()
            .collect(),
        timeout: Duration::from_secs(10),
    };
    Metadata::connect(client_options)
        .await
        .context("failed to connect to the metadata service with the cluster key")
}

/// Assigns a host id, validates the resulting configuration, and records the host in the cluster.
async fn register_host(
    metadata: &Metadata,
    base_config_text: &str,
    options: &JoinOptions,
    config_dir: &Path,
) -> Result<HostAssignment> {
    metadata.status().await?;
    let cluster_map = metadata.refresh_map().await?;
    let removed_node_ids = {
        let (nodes, _) = metadata.cluster_query(queries::RemovedIds).await?;

        nodes.iter().map(|node_id| node_id.0).collect()
    };
    let used_ids = UsedIds {
        node_ids: cluster_map.nodes.keys().map(|node_id| node_id.0).collect(),
        disk_ids: cluster_map.disks.keys().map(|disk_id| disk_id.0).collect(),
        replica_addresses: metadata.watch_replicas().borrow().addresses.clone(),
        removed_node_ids,
    };
    let mut conflict_count = 0;
    loop {
        let config = metadata.refresh_config().await?;
        let assignment = assign_host(base_config_text, &config, &used_ids, options)?;
        let Some(host_section) = &assignment.added_section else {
            validate_and_create_dirs(&assignment, config_dir)?;
            return Ok(assignment);
        };
        validate_and_create_dirs(&assignment, config_dir)?;
        if try_update_documents(
            metadata,
            &config,
            vec![host_document_update(assignment.host_id, host_section)],
        )
        .await?
        {
            return Ok(assignment);
        }
        conflict_count += 1;
        if conflict_count == UPDATE_ATTEMPTS_MAX {
            bail!(
                "failed to register this host because of too many concurrent changes to users, keys or hosts: try again"
            );
        }
    }
}

/// Checks that the host's process configurations are valid and that its disks are mounted. Then
/// creates the missing disk directories.
fn validate_and_create_dirs(assignment: &HostAssignment, config_dir: &Path) -> Result<()> {
    let shared_config = SharedConfig::from_table(assignment.config_text.parse()?)?;
    let this_host = shared_config
        .hosts
        .iter()
        .find(|host| host.id == assignment.host_id)
        .context("this host is missing from the updated cluster configuration")?;
    if this_host.roles().any(|role| role == "meta") {
        let replica_config: MetaFile = shared_config
            .expand_process_config(this_host, "meta")?
            .try_into()
            .context("invalid metadata replica configuration")?;
        require_disk_mounted(&replica_config.dir)?;
    }
    if !this_host.roles().any(|role| role == "node") {
        return Ok(());
    }
    let process_config = shared_config.expand_process_config(this_host, "node")?;
    if !process_config.contains_key("target") {
        bail!(
            "cluster.toml lists no disks for this host's node: pass --disks \
             '/mnt/disk-{{1...12}}/tenfour'"
        );
    }
    let node_config: NodeFile = process_config
        .try_into()
        .context("invalid node configuration")?;
    install::create_disk_dirs(&node_config, config_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_requires_systemd_and_the_default_directory() {
        let check = |has_systemd, dir: &str| check_systemd_units(has_systemd, Path::new(dir));
        assert!(check(true, "/etc/tenfour").is_ok());
        assert!(check(true, "/etc/tenfour/").is_ok());
        assert!(check(false, "/etc/tenfour").is_err());
        let error = check(true, "/srv/tenfour").unwrap_err();
        assert!(error.to_string().contains("--into"), "{error}");
    }

    #[test]
    fn replica_port_has_a_default() {
        for (text, expected_address) in [
            ("10.0.0.1", "10.0.0.1:9101"),
            ("10.0.0.1:9", "10.0.0.1:9"),
            ("[::1]", "[::1]:9101"),
            ("::1", "[::1]:9101"),
            ("meta-1.lan", "meta-1.lan:9101"),
            ("meta-1.lan:9", "meta-1.lan:9"),
        ] {
            assert_eq!(
                parse_replica_address(text).unwrap().to_string(),
                expected_address,
                "{text}"
            );
        }
        assert!(
            parse_replica_address("10.0.0.300")
                .unwrap_err()
                .to_string()
                .contains("expected a host and port")
        );
    }
}
