//! `tenfour config`: creates, validates and shows the configuration file shared by all hosts of a
//! cluster.

use anyhow::{Context, Result, bail};
use rand::RngExt;
use serde::Serialize;
use std::fs;
use std::path::{Path, PathBuf};
use tenfour_daemon::config::{
    self, Credentials, GatewayFile, MetaFile, NodeFile, ProcessFile, SharedConfig,
};
use tenfour_daemon::files::{PathContext, write_private_text};
use tenfour_daemon::local::keys::{create_master_key, generate_access_key, generate_secret_key};
use tenfour_daemon::log::notice;
use tenfour_daemon::table;
use tenfour_placement::Tolerance;
use tenfour_report::sizing;
use tenfour_report::units::ByteSize;
use toml::Table;

/// Subcommands of `tenfour config`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ConfigCommand {
    /// Create the files for a new cluster: cluster.toml for all hosts, the cluster key, the master
    /// key for encrypted objects, and the root user's keys.
    New(NewArguments),
    /// Validate a configuration file for any hosts and processes, and show what runs where.
    Check(CheckArguments),
    /// Show the effective options of a process, including defaults.
    Show(ShowArguments),
}

/// Options of `tenfour config new`.
#[derive(clap::Args, Clone, Debug)]
pub struct NewArguments {
    /// Directory to create the files in.
    #[arg(value_name = "DIR", default_value = ".")]
    folder: PathBuf,
    /// Host names as printed by `hostname`, such as 'storage-{1...14}.lan'. Each host runs a node.
    #[arg(long, value_name = "NAMES")]
    hosts: String,
    /// Disk directories on each host, such as '/mnt/disk-{1...12}/tenfour'.
    #[arg(long, value_name = "FOLDERS")]
    disks: String,
    /// Capacity to use on each disk, such as 18TiB.
    #[arg(long, value_name = "SIZE")]
    capacity: ByteSize,
    /// Number of metadata replicas, placed on the first hosts: 3, or 5 to survive the loss of two.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=7))]
    replicas: u32,
    /// Number of gateways, placed on the last hosts. By default every host runs one.
    #[arg(long, value_name = "N")]
    gateways: Option<u32>,
}

/// Options of `tenfour config check`.
#[derive(clap::Args, Clone, Debug)]
pub struct CheckArguments {
    /// The configuration file to check.
    #[arg(value_name = "FILE", default_value = config::SHARED_FILE)]
    file: PathBuf,
}

/// Options of `tenfour config show`.
#[derive(clap::Args, Clone, Debug)]
pub struct ShowArguments {
    /// The process whose options are shown.
    #[arg(value_parser = ["meta", "node", "gateway"])]
    process: String,
    /// The configuration file.
    #[arg(long, value_name = "FILE", default_value = config::SHARED_FILE)]
    config: PathBuf,
    /// The host to show, if the file covers all hosts. Defaults to this host.
    #[arg(long, value_name = "NAME", env = "TENFOUR_HOST")]
    host: Option<String>,
    /// Show the default values of all options instead of the effective values.
    #[arg(long)]
    defaults: bool,
}

pub fn run(command: ConfigCommand) -> Result<()> {
    match command {
        ConfigCommand::New(arguments) => create(&arguments),
        ConfigCommand::Check(CheckArguments { file }) => check(&file),
        ConfigCommand::Show(arguments) => show(&arguments),
    }
}

fn create(arguments: &NewArguments) -> Result<()> {
    let NewArguments {
        folder: dir,
        hosts,
        disks,
        capacity,
        replicas,
        gateways,
    } = arguments;
    fs::create_dir_all(dir).with_path(dir)?;
    let [
        config_file,
        cluster_key_file,
        master_key_file,
        credentials_file,
    ] = ["cluster.toml", "cluster.key", "master.key", "credentials"].map(|name| dir.join(name));
    if let Some(existing_path) = [
        &config_file,
        &cluster_key_file,
        &master_key_file,
        &credentials_file,
    ]
    .into_iter()
    .find(|path| path.exists())
    {
        bail!(
            "{} already exists: choose another directory",
            existing_path.display()
        );
    }
    let host_names = config::expand_ranges(hosts)?;
    let (replica_count, host_count) = (*replicas as usize, host_names.len());
    if replica_count > host_count {
        bail!(
            "{hosts:?} expands to {host_count} hosts, too few for {replica_count} metadata replicas"
        );
    }
    let first_gateway =
        host_count.saturating_sub(gateways.map_or(host_count, |count| count as usize));
    let mut rng = rand::rng();
    let toml_string = |text: &str| toml::Value::String(text.to_owned()).to_string();
    let mut text = format!(
        "# The same file on every host: each process finds its part by the name of its host.\n# \
         `tenfour config check` says what runs where.\n\n[cluster]\nid = \"{}\"\nkey_file = \
         \"/etc/tenfour/cluster.key\"\n\n[meta]\nfolder = \
         \"/var/lib/tenfour/meta\"\ncredentials_file = \
         \"/etc/tenfour/credentials\"\n\n[node]\ndisks = [{}]\ncapacity = \
         \"{capacity}\"\n\n[gateway]\nmaster_key_file = \"/etc/tenfour/master.key\"\n",
        hex::encode(rng.random::<[u8; 16]>()),
        toml_string(disks)
    );
    for (name, position) in host_names.iter().zip(0..) {
        text += &format!(
            "\n[[host]]\nname = {}\nid = {}\nnode = true\n",
            toml_string(name),
            position + 1
        );
        text += if position < replica_count {
            "meta = true\n"
        } else {
            ""
        };
        text += if position >= first_gateway {
            "gateway = true\n"
        } else {
            ""
        };
    }
    SharedConfig::from_table(text.parse()?)?;
    let disks_per_node = vec![config::expand_ranges(disks)?.len(); host_count];
    create_master_key(&master_key_file)?;
    write_private_text(
        &cluster_key_file,
        &format!("{}\n", hex::encode(rng.random::<[u8; 32]>())),
    )?;
    config::write_private(
        &credentials_file,
        &Credentials {
            access_key: generate_access_key(),
            secret_key: generate_secret_key(),
        },
    )?;
    write_private_text(&config_file, &text)?;
    notice(&format!(
        "Created the files in {}: copy them to /etc/tenfour on every host.\nBack up cluster.key \
         and master.key elsewhere. Without cluster.key the backups of the metadata cannot be \
         read; without master.key encrypted objects cannot be read.",
        dir.display()
    ));
    warn_if_small(&disks_per_node, replica_count);
    Ok(())
}

fn warn_if_small(disks_per_node: &[usize], replica_count: usize) {
    // A file may describe no nodes at all.
    let tolerance = if disks_per_node.is_empty() {
        Tolerance::MAX
    } else {
        Tolerance::for_layout(disks_per_node)
    };
    sizing::warnings(tolerance, Some(replica_count))
        .iter()
        .for_each(|warning| notice(warning));
}

fn check(file: &Path) -> Result<()> {
    let table = config::read_table(file)?;
    if !SharedConfig::is_shared(&table) {
        let role = match () {
            () if table.contains_key("peers") => "meta",
            () if table.contains_key("target") => "node",
            () => "gateway",
        };
        effective_options(role, file, None)?;
        notice(&format!(
            "{} is a valid configuration for `tenfour {role}`",
            file.display()
        ));
        return Ok(());
    }
    let shared_config =
        SharedConfig::from_table(table).with_context(|| file.display().to_string())?;
    let (mut rows, mut disks_per_node, mut replica_count) = (Vec::new(), Vec::new(), 0);
    for host in &shared_config.hosts {
        for role in host.roles() {
            let options = effective_options(role, file, Some(&host.name))?;
            let listen = match options.get("listen") {
                Some(toml::Value::Array(endpoints)) => endpoints
                    .iter()
                    .filter_map(toml::Value::as_str)
                    .collect::<Vec<_>>()
                    .join("  "),
                Some(address) => address.as_str().unwrap_or_default().to_owned(),
                None => String::new(),
            };
            let disk_count = options
                .get("target")
                .and_then(toml::Value::as_array)
                .map_or(0, Vec::len);
            disks_per_node.extend((role == "node").then_some(disk_count));
            replica_count += usize::from(role == "meta");
            let disks_cell = if role == "node" {
                disk_count.to_string()
            } else {
                String::new()
            };
            rows.push(vec![host.name.clone(), role.to_owned(), listen, disks_cell]);
        }
    }
    table::print(&["host", "process", "listens on", "disks"], &rows);
    warn_if_small(&disks_per_node, replica_count);
    Ok(())
}

fn show(arguments: &ShowArguments) -> Result<()> {
    let text = if arguments.defaults {
        default_options(&arguments.process)?.to_string()
    } else {
        effective_options(
            &arguments.process,
            &arguments.config,
            arguments.host.as_deref(),
        )?
        .to_string()
    };
    notice(text.trim_end());
    Ok(())
}

/// Returns a process's options as it would load them, including defaults.
fn effective_options(role: &str, file: &Path, host: Option<&str>) -> Result<Table> {
    fn load<T: ProcessFile + Serialize>(file: &Path, host: Option<&str>) -> Result<Table> {
        Ok(Table::try_from(config::read_process_config::<T>(
            file, host,
        )?)?)
    }
    match role {
        "meta" => load::<MetaFile>(file, host),
        "node" => load::<NodeFile>(file, host),
        _ => load::<GatewayFile>(file, host),
    }
}

/// Returns the optional settings with their default values.
fn default_options(role: &str) -> Result<Table> {
    let required_options = match role {
        "meta" => "id = 1\nlisten = '127.0.0.1:1'\nfolder = ''\npeers = {}",
        "node" => "id = 1\nlisten = []\ntarget = []",
        _ => "listen = '127.0.0.1:1'",
    };
    let minimal_config: Table =
        format!("{required_options}\n[cluster]\nid = ''\nkey_file = ''\nmetadata = []\n")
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

    #[test]
    fn generated_config_is_valid_and_lists_processes() {
        let dir = tempfile::tempdir().unwrap();
        let arguments = NewArguments {
            folder: dir.path().to_owned(),
            hosts: "storage-{1...5}.lan".into(),
            disks: "/mnt/disk-{1...2}/tenfour".into(),
            capacity: ByteSize(18 << 40),
            replicas: 3,
            gateways: Some(2),
        };
        create(&arguments).unwrap();
        let file = dir.path().join("cluster.toml");
        check(&file).unwrap();
        let shared_config = SharedConfig::from_table(config::read_table(&file).unwrap()).unwrap();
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
            (node_config.targets[1].id, node_config.targets[1].capacity),
            (5002, ByteSize(18 << 40))
        );
        assert!(
            create(&arguments)
                .unwrap_err()
                .to_string()
                .contains("already exists")
        );
    }

    #[test]
    fn defaults_are_shown() {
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
