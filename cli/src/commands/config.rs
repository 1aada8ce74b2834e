//! `tenfour config`: creates, validates and shows the configuration file shared by all hosts of a
//! cluster.

use anyhow::{Context, Result, bail, ensure};
use rand::RngExt;
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use tenfour_daemon::config::{
    self, Credentials, GatewayFile, Host, MetaFile, NodeFile, ProcessFile, SharedConfig,
};
use tenfour_daemon::files::{PathContext, write_private_text};
use tenfour_daemon::local::keys::{create_master_key, generate_access_key, generate_secret_key};
use tenfour_daemon::log::report_info;
use tenfour_daemon::process::validate::{Validate, reject_port_conflicts};
use tenfour_daemon::table;
use tenfour_placement::{NODE_TOLERANCE_DEFAULT, Tolerance, widest_shape};
use tenfour_report::sizing;
use tenfour_types::level::Level;

use toml::Table;

const LOCAL_CHECKS_SKIPPED_NOTICE: &str = "Keys, certificates, disks and addresses were not checked. To check them, run `tenfour config \
     check` on each host, with the file in /etc/tenfour or with --local.";

/// Subcommands of `tenfour config`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ConfigCommand {
    /// Create the files for a new cluster: cluster.toml for all hosts, the cluster key, the master
    /// key for encrypted objects, and the root user's keys.
    New(NewArguments),
    /// Validate a shared or per-process configuration file, and show which processes run on which
    /// hosts.
    Check(CheckArguments),
    /// Show the effective options of a process, including defaults.
    Show(ShowArguments),
}

/// Options of `tenfour config new`.
#[derive(clap::Args, Clone, Debug)]
pub struct NewArguments {
    /// Directory to create the files in.
    #[arg(id = "folder", value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Host names as printed by `hostname`, or IP addresses, such as a,b,c or
    /// 'storage-{1...14}.lan'. May be repeated. Each host runs a storage node.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', required = true)]
    hosts: Vec<String>,
    /// Disk directories on each host: /data or '/mnt/nvme{0...3}n1'. May be repeated.
    #[arg(long, value_name = "DIRS", value_delimiter = ',', required = true)]
    disks: Vec<String>,
    /// Capacity to use on each disk, such as 18TB [default: the size of its file system].
    #[arg(long, value_name = "SIZE")]
    capacity: Option<String>,
    /// Racks, such as a,b,c or 'rack-{1...4}'. The hosts are divided evenly among them, in order.
    /// For any other division, name one rack per host.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    racks: Vec<String>,
    /// Number of metadata replicas [default: 3, or 1 with fewer than three hosts]. They run on the
    /// first hosts of each rack in turn. Five replicas tolerate the loss of two.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=7))]
    replicas: Option<u32>,
    /// Number of gateways, placed on the last hosts in --hosts. By default every host runs one.
    #[arg(long, value_name = "N")]
    gateways: Option<u32>,
    /// Print the paths of the created files, and the processes of each host, as JSON.
    #[arg(long)]
    json: bool,
}

/// Options of `tenfour config check`.
#[derive(clap::Args, Clone, Debug)]
pub struct CheckArguments {
    /// The configuration file to check.
    #[arg(value_name = "FILE", default_value = config::DEFAULT_SHARED_FILE_PATH)]
    file: PathBuf,
    /// Also check the keys, certificates, disks and addresses on this machine. Implied for a file
    /// in /etc/tenfour.
    #[arg(long)]
    local: bool,
    /// Name under which this machine is listed in a shared file [default: its host name]. Implies
    /// --local.
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Print the processes as JSON.
    #[arg(long)]
    json: bool,
}

/// Options of `tenfour config show`.
#[derive(clap::Args, Clone, Debug)]
pub struct ShowArguments {
    /// The process whose options are shown.
    #[arg(value_parser = ["meta", "node", "gateway"])]
    process: String,
    /// The configuration file [default: the one in /etc/tenfour that the process reads].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The host whose options are shown, if the file is shared by all hosts. Defaults to this host.
    #[arg(long, value_name = "NAME", env = "TENFOUR_HOST")]
    host: Option<String>,
    /// Show the default values of all options instead of the effective values.
    #[arg(long)]
    defaults: bool,
    /// Print JSON instead of TOML.
    #[arg(long)]
    json: bool,
}

pub fn run(command: ConfigCommand) -> Result<()> {
    match command {
        ConfigCommand::New(arguments) => create_cluster_files(&arguments),
        ConfigCommand::Check(arguments) => check_config(&arguments),
        ConfigCommand::Show(arguments) => show_options(&arguments),
    }
}

fn create_cluster_files(arguments: &NewArguments) -> Result<()> {
    let NewArguments {
        dir,
        hosts,
        disks,
        capacity,
        racks,
        replicas,
        gateways,
        json,
    } = arguments;
    let [
        config_path,
        cluster_key_path,
        master_key_path,
        credentials_path,
    ] = ["cluster.toml", "cluster.key", "master.key", "credentials"].map(|name| dir.join(name));
    if let Some(existing_path) = [
        &config_path,
        &cluster_key_path,
        &master_key_path,
        &credentials_path,
    ]
    .into_iter()
    .find(|path| path.exists())
    {
        bail!(
            "{} already exists: choose another directory",
            existing_path.display()
        );
    }
    let host_names = expand_name_patterns(hosts).context("invalid --hosts")?;
    let disk_count_per_host = expand_name_patterns(disks)
        .context("invalid --disks")?
        .len();
    if let Some(disk_dir) = disks.iter().find(|dir| !dir.trim().starts_with('/')) {
        bail!("--disks: {disk_dir:?} is not an absolute path");
    }
    let host_count = host_names.len();
    let replica_count = replicas.map_or(if host_count < 3 { 1 } else { 3 }, |count| count as usize);
    if replica_count > host_count {
        bail!("{host_count} hosts are too few for {replica_count} metadata replicas");
    }
    let rack_names = expand_name_patterns(racks).context("invalid --racks")?;
    ensure!(
        rack_names.len() <= host_count,
        "{host_count} hosts are too few for {} racks",
        rack_names.len()
    );
    let host_racks: Vec<Option<&String>> = (0..host_count)
        .map(|host_index| rack_names.get(host_index * rack_names.len() / host_count))
        .collect();
    let replica_host_indexes = spread_over_racks(&host_racks, replica_count);
    let first_gateway_host_index =
        host_count.saturating_sub(gateways.map_or(host_count, |count| count as usize));
    let mut rng = rand::rng();
    let quote_as_toml = |text: &str| toml::Value::String(text.to_owned()).to_string();
    let quoted_disk_dirs: Vec<String> = disks
        .iter()
        .map(|disk_dir| quote_as_toml(disk_dir.trim()))
        .collect();
    let capacity_line = match capacity {
        Some(size) => {
            config::parse_capacity(size).context("invalid --capacity")?;
            format!("capacity = {}", quote_as_toml(size))
        }
        None => "# capacity = \"18TB\"    # of each disk; by default, the size of its file system"
            .to_owned(),
    };
    let has_ipv6_host = host_names.iter().any(|name| name.contains(':'));
    let mut config_text = format!(
        r#"# Use the same file on every host: each process finds its [[host]] section by host name.
# `tenfour config check` shows which processes run on which hosts.

[cluster]
id = "{id}"
key_file = "/etc/tenfour/cluster.key"

[meta]
folder = "/var/lib/tenfour/meta"
credentials_file = "/etc/tenfour/credentials"

[node]
disks = [{disks}]
{capacity_line}

[gateway]
any_region = true    # clients may sign for any region; to require one, replace this with `region`
cache = "auto"
master_key_file = "/etc/tenfour/master.key"
console = "{any_address}:9001"
counters = "/run/tenfour/gateway.sock"    # for `tenfour top` and the exporter
"#,
        id = hex::encode(rng.random::<[u8; 16]>()),
        disks = quoted_disk_dirs.join(", "),
        any_address = if has_ipv6_host { "[::]" } else { "0.0.0.0" },
    );
    for (name, host_index) in host_names.iter().zip(0..) {
        config_text += &format!(
            "\n[[host]]\nname = {}\nid = {}\nnode = true\n",
            quote_as_toml(name),
            host_index + 1
        );
        if let Some(rack) = host_racks[host_index] {
            config_text += &format!("rack = {}\n", quote_as_toml(rack));
        }
        config_text += if replica_host_indexes.contains(&host_index) {
            "meta = true\n"
        } else {
            ""
        };
        config_text += if host_index >= first_gateway_host_index {
            "gateway = true\n"
        } else {
            ""
        };
    }
    let shared_config = SharedConfig::from_table(config_text.parse()?)?;
    let processes = validate_all_processes(&shared_config, |host, role| {
        shared_config.expand_process_config(host, role)
    })?;
    let disks_per_node = vec![disk_count_per_host; host_count];
    fs::create_dir_all(dir).with_path(dir)?;
    create_master_key(&master_key_path)?;
    write_private_text(
        &cluster_key_path,
        &format!("{}\n", hex::encode(rng.random::<[u8; 32]>())),
    )?;
    config::write_private_toml(
        &credentials_path,
        &Credentials {
            access_key: generate_access_key(),
            secret_key: generate_secret_key(),
        },
    )?;
    write_private_text(&config_path, &config_text)?;
    report_info(&format!(
        "Created the files in {}: copy them to /etc/tenfour on every host.\nBack up cluster.key \
         and master.key elsewhere. Without cluster.key the backups of the metadata cannot be \
         read; without master.key encrypted objects cannot be read.\nThen start `tenfour meta`, \
         `node` and `gateway` on the hosts, and run `tenfour admin lay-groups` once on one of them.",
        dir.display()
    ));
    warn_if_low_fault_tolerance(&disks_per_node, replica_count);
    if *json {
        let created_paths = [
            config_path,
            cluster_key_path,
            master_key_path,
            credentials_path,
        ];
        println!(
            "{:#}",
            json!({ "files": created_paths, "processes": processes })
        );
    }
    Ok(())
}

/// Returns the indexes of `count` hosts: the first of each rack, then the second, and so on.
fn spread_over_racks(host_racks: &[Option<&String>], count: usize) -> Vec<usize> {
    let mut host_indexes: Vec<usize> = (0..host_racks.len()).collect();
    host_indexes.sort_by_cached_key(|index| {
        let earlier_racks = host_racks[..*index].iter();
        earlier_racks
            .filter(|rack| **rack == host_racks[*index])
            .count()
    });
    host_indexes.truncate(count);
    host_indexes
}

/// Expands ranges such as `{1...14}` in a list of names.
fn expand_name_patterns(patterns: &[String]) -> Result<Vec<String>> {
    let expand = |pattern: &String| {
        ensure!(
            !pattern.trim().is_empty(),
            "a list of names contains an empty name"
        );
        config::expand_ranges(pattern.trim())
    };
    Ok(patterns
        .iter()
        .map(expand)
        .collect::<Result<Vec<_>>>()?
        .concat())
}

/// Warns if most metadata replicas are in one rack, although there are enough racks to avoid that.
fn warn_if_replicas_share_rack(shared_config: &SharedConfig) {
    let hosts = || shared_config.hosts.iter();
    let racks: BTreeSet<&String> = hosts().filter_map(|host| host.rack.as_ref()).collect();
    let replica_hosts = || hosts().filter(|host| host.replica_id().is_some());
    let holds_half_of_replicas = |rack: &&&String| {
        let in_rack = replica_hosts().filter(|host| host.rack.as_ref() == Some(**rack));
        2 * in_rack.count() >= replica_hosts().count()
    };
    if racks.len() >= 3
        && let Some(rack) = racks.iter().find(holds_half_of_replicas)
    {
        report_info(&format!(
            "warning: the metadata service would stop if rack {rack:?} were lost: set `meta = true` \
             on hosts in different racks"
        ));
    }
}

fn warn_if_low_fault_tolerance(disks_per_node: &[usize], replica_count: usize) {
    // A configuration without nodes stores no data, so it needs no warning about node and disk
    // failures. `Tolerance::MAX` suppresses that warning.
    let tolerance = if disks_per_node.is_empty() {
        Tolerance::MAX
    } else {
        Tolerance::for_disks_per_node(
            disks_per_node,
            widest_shape(disks_per_node.len(), NODE_TOLERANCE_DEFAULT),
        )
    };
    sizing::fault_tolerance_warnings(tolerance, Some(replica_count), Level::NEWEST)
        .iter()
        .for_each(|warning| report_info(warning));
}

/// Summary of one configured process, for the output of `tenfour config`.
#[derive(Serialize)]
struct ProcessSummary {
    host: String,
    role: &'static str,
    listen: Vec<String>,
    /// The addresses on which a node serves direct reads, in which clients bypass the gateway.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    client_listen: Vec<String>,
    disks: Option<usize>,
}

impl ProcessSummary {
    fn new(host: &str, role: &'static str, options: &Table) -> Self {
        let addresses_of_option = |option_name: &str| -> Vec<String> {
            let values = match options.get(option_name) {
                Some(toml::Value::Array(endpoints)) => endpoints.iter().collect(),
                address => Vec::from_iter(address),
            };
            let addresses = values.into_iter().filter_map(toml::Value::as_str);
            addresses.map(str::to_owned).collect()
        };
        Self {
            host: host.to_owned(),
            role,
            listen: addresses_of_option("listen"),
            client_listen: addresses_of_option("client_listen"),
            disks: options
                .get("target")
                .and_then(toml::Value::as_array)
                .map(Vec::len),
        }
    }
}

fn parse_options(role: &str, options: Table) -> Result<Box<dyn Validate>> {
    Ok(match role {
        "meta" => Box::new(options.try_into::<MetaFile>()?),
        "node" => Box::new(options.try_into::<NodeFile>()?),
        _ => Box::new(options.try_into::<GatewayFile>()?),
    })
}

/// Validates every process of every host, using `load_options` to get its options. Also checks for
/// duplicate process or disk ids, and for port conflicts between the processes of a host. Returns a
/// summary of each process.
fn validate_all_processes(
    shared_config: &SharedConfig,
    load_options: impl Fn(&Host, &'static str) -> Result<Table>,
) -> Result<Vec<ProcessSummary>> {
    let mut processes = Vec::new();
    let mut host_by_kind_and_id = BTreeMap::new();
    for host in &shared_config.hosts {
        let mut listen_addresses = Vec::new();
        for role in host.roles() {
            let options = load_options(host, role)?;
            let process_config = parse_options(role, options.clone())?;
            process_config
                .validate_options()
                .with_context(|| format!("invalid {role} options for host {}", host.name))?;
            listen_addresses.extend(process_config.tcp_listen_addresses());
            let disk_entries = options
                .get("target")
                .and_then(toml::Value::as_array)
                .into_iter()
                .flatten();
            let disks_with_fixed_ids = disk_entries.filter(|disk| {
                disk.get("automatic_id").and_then(toml::Value::as_bool) != Some(true)
            });
            let kinds_and_ids = disks_with_fixed_ids
                .map(|disk| ("disk", disk.get("id")))
                .chain([(role, options.get("id"))]);
            for (kind, id) in kinds_and_ids.filter_map(|(kind, id)| Some((kind, id?.as_integer()?)))
            {
                if let Some(other_host_name) = host_by_kind_and_id.insert((kind, id), &host.name) {
                    let hint = if kind == "disk" {
                        ": remove `disk_ids` to let the nodes choose the ids"
                    } else {
                        ""
                    };
                    bail!(
                        "{other_host_name} and {} both have a {kind} with the id {id}{hint}",
                        host.name
                    );
                }
            }
            processes.push(ProcessSummary::new(&host.name, role, &options));
        }
        reject_port_conflicts(&listen_addresses).with_context(|| host.name.clone())?;
    }
    Ok(processes)
}

fn check_config(arguments: &CheckArguments) -> Result<()> {
    let CheckArguments {
        file,
        local,
        host,
        json,
    } = arguments;
    let table = config::read_table(file)?;
    let error_context = || file.display().to_string();
    let is_in_system_config_dir =
        std::path::absolute(file)?.parent() == Path::new(config::DEFAULT_SHARED_FILE_PATH).parent();
    let wants_local_checks = *local || host.is_some();
    let validate_on_this_machine = |role, host_name: Option<&str>| {
        let result = parse_options(role, load_effective_options(role, file, host_name)?)?
            .validate_on_host(file);
        result.with_context(|| format!("the {role} process cannot start on this machine"))
    };
    let processes = if SharedConfig::is_shared_file(&table) {
        let shared_config = SharedConfig::from_table(table)
            .map_err(|error| config::add_hints_to_error(error, file))
            .with_context(error_context)?;
        let processes = validate_all_processes(&shared_config, |host, role| {
            load_effective_options(role, file, Some(&host.name))
        })?;
        if !json {
            print_processes(&processes);
        }
        let disks_per_node: Vec<usize> = processes
            .iter()
            .filter_map(|process| process.disks)
            .collect();
        warn_if_low_fault_tolerance(
            &disks_per_node,
            processes
                .iter()
                .filter(|process| process.role == "meta")
                .count(),
        );
        warn_if_replicas_share_rack(&shared_config);
        let host_name = host.clone().or_else(|| std::env::var("TENFOUR_HOST").ok());
        match host_name.map_or_else(
            || shared_config.this_host(),
            |host_name| shared_config.find_host(&host_name),
        ) {
            Ok(host) if wants_local_checks || is_in_system_config_dir => host
                .roles()
                .try_for_each(|role| validate_on_this_machine(role, Some(&host.name)))?,
            Err(error) if wants_local_checks => return Err(error),
            _ => report_info(LOCAL_CHECKS_SKIPPED_NOTICE),
        }
        processes
    } else {
        let role = match () {
            () if table.contains_key("peers") => "meta",
            () if table.contains_key("target") => "node",
            () => "gateway",
        };
        let options = load_effective_options(role, file, None)?;
        let process_config = parse_options(role, options.clone())?;
        process_config
            .validate_options()
            .with_context(error_context)?;
        reject_port_conflicts(&process_config.tcp_listen_addresses())
            .with_context(error_context)?;
        if wants_local_checks || is_in_system_config_dir {
            validate_on_this_machine(role, None)?;
        } else {
            report_info(LOCAL_CHECKS_SKIPPED_NOTICE);
        }
        report_info(&format!(
            "{} is a valid configuration for `tenfour {role}`",
            file.display()
        ));
        vec![ProcessSummary::new(&config::hostname(), role, &options)]
    };
    if *json {
        println!("{:#}", json!({ "processes": processes }));
    }
    Ok(())
}

fn print_processes(processes: &[ProcessSummary]) {
    let format_row = |process: &ProcessSummary| {
        let disk_count_text = process
            .disks
            .map(|count| count.to_string())
            .unwrap_or_default();
        let mut addresses_text = process.listen.join("  ");
        if !process.client_listen.is_empty() {
            addresses_text += &format!("  direct reads: {}", process.client_listen.join("  "));
        }
        vec![
            process.host.clone(),
            process.role.to_owned(),
            addresses_text,
            disk_count_text,
        ]
    };
    table::print(
        &["host", "process", "listens on", "disks"],
        &processes.iter().map(format_row).collect::<Vec<_>>(),
    );
}

fn show_options(arguments: &ShowArguments) -> Result<()> {
    let role = &arguments.process;
    let options = if arguments.defaults {
        default_options(role)?
    } else {
        let path = arguments
            .config
            .clone()
            .map_or_else(|| config::default_config_path(role), Ok)?;
        load_effective_options(role, &path, arguments.host.as_deref())?
    };
    if arguments.json {
        println!("{:#}", json!(options));
    } else {
        print!("{options}");
    }
    Ok(())
}

/// Returns the options with which a process would run, including defaults.
fn load_effective_options(role: &str, file: &Path, host_name: Option<&str>) -> Result<Table> {
    fn load_as_table<T: ProcessFile + Serialize>(
        file: &Path,
        host_name: Option<&str>,
    ) -> Result<Table> {
        Ok(Table::try_from(config::read_process_config::<T>(
            file, host_name,
        )?)?)
    }
    match role {
        "meta" => load_as_table::<MetaFile>(file, host_name),
        "node" => {
            let mut options = config::read_process_config::<NodeFile>(file, host_name)?;
            options.staging = Some(options.staging_size());
            Ok(Table::try_from(options)?)
        }
        _ => load_as_table::<GatewayFile>(file, host_name),
    }
}

/// Returns the default values of a role's options, leaving out the options that are required.
fn default_options(role: &str) -> Result<Table> {
    let required_options_toml = match role {
        "meta" => "id = 1\nlisten = '127.0.0.1:1'\nfolder = ''\npeers = {}",
        "node" => "id = 1\nlisten = []\ntarget = []",
        _ => "listen = '127.0.0.1:1'",
    };
    let minimal_config: Table =
        format!("{required_options_toml}\n[cluster]\nid = ''\nkey_file = ''\nmetadata = []\n")
            .parse()?;
    let mut options = match role {
        "meta" => Table::try_from(minimal_config.clone().try_into::<MetaFile>()?)?,
        "node" => Table::try_from(minimal_config.clone().try_into::<NodeFile>()?)?,
        _ => Table::try_from(minimal_config.clone().try_into::<GatewayFile>()?)?,
    };
    options.retain(|name, _| !minimal_config.contains_key(name));
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_report::units::ByteSize;

    fn check_file(file: &Path) -> Result<()> {
        check_config(&CheckArguments {
            file: file.to_owned(),
            local: false,
            host: None,
            json: false,
        })
    }

    #[test]
    fn check_rejects_options_that_would_prevent_startup() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cluster.toml");
        for (node_options, gateway_options, expected_error_text) in [
            (
                "disk_ids = { '/data' = 1001 }",
                "",
                "both have a disk with the id 1001",
            ),
            ("segment = '1MiB'", "", "segment"),
            ("capacity = '100MB'", "", "capacity"),
            ("listen = ['0.0.0.0:9201']", "", "wildcard"),
            ("fabric = 'udp'", "", "udp"),
            ("", "pool = '1MiB'", "pool"),
            ("", "etag = 'sha1'", "etag"),
            ("", "console = '0.0.0.0:9101'", "same port"),
        ] {
            let text = format!(
                "[cluster]\nid = '{}'\nkey_file = 'k'\n[meta]\nfolder = '/m'\n[node]\ndisks = ['/data']\n{node_options}\n\
                 [gateway]\n{gateway_options}\n[[host]]\nname = 'h{{1...4}}'\nid = 1\nmeta = true\nnode = true\ngateway = true\n",
                "00".repeat(16)
            );
            fs::write(&file, text).unwrap();
            let error = format!("{:#}", check_file(&file).unwrap_err());
            assert!(error.contains(expected_error_text), "{error}");
        }
    }

    #[test]
    fn generated_config_is_valid_and_lists_processes() {
        let dir = tempfile::tempdir().unwrap();
        let arguments = NewArguments {
            dir: dir.path().to_owned(),
            hosts: vec!["storage-{1...4}.lan".into(), "storage-5.lan".into()],
            disks: vec!["/mnt/disk-{1...2}/tenfour".into()],
            capacity: Some("18TB".into()),
            racks: Vec::new(),
            replicas: None,
            gateways: Some(2),
            json: false,
        };
        create_cluster_files(&arguments).unwrap();
        let file = dir.path().join("cluster.toml");
        check_file(&file).unwrap();
        let shared_config = SharedConfig::from_table(config::read_table(&file).unwrap()).unwrap();
        let gateway_options = shared_config
            .expand_process_config(&shared_config.hosts[4], "gateway")
            .unwrap();
        assert_eq!(gateway_options["any_region"].as_bool(), Some(true));
        let count_hosts_with = |role| {
            shared_config
                .hosts
                .iter()
                .filter(|host| host.roles().any(|host_role| host_role == role))
                .count()
        };
        assert_eq!(
            (
                count_hosts_with("meta"),
                count_hosts_with("node"),
                count_hosts_with("gateway")
            ),
            (3, 5, 2)
        );
        let node_config: NodeFile = config::read_process_config(&file, Some("storage-5")).unwrap();
        assert_eq!(
            (node_config.disks[1].id, node_config.disks[1].capacity),
            (5002, Some(ByteSize(18_000_000_000_000)))
        );
        assert!(
            create_cluster_files(&arguments)
                .unwrap_err()
                .to_string()
                .contains("already exists")
        );
    }

    #[test]
    fn default_options_include_defaults_of_each_role() {
        let defaults_for = |role| default_options(role).unwrap().to_string();
        assert!(
            defaults_for("gateway").contains("pool = \"256MiB\""),
            "{}",
            defaults_for("gateway")
        );
        assert!(
            defaults_for("node").contains("segment = \"64MiB\"")
                && defaults_for("meta").contains("index_groups = 2")
        );
    }
}
