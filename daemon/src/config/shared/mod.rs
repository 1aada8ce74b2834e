//! A configuration file shared by all hosts of a cluster. Each process finds its `[[host]]` section
//! by host name.
//!
//! A host runs up to three roles, each in its own process: metadata replica, storage node and
//! gateway. Instead of the shared file, a process can use a file of its own (a per-process file).
//! The shared file is expanded into the per-process format, so both kinds of file accept the same
//! options.

mod disks;
mod environment;
mod ranges;

use super::{ClusterSection, GatewayFile, MetaFile, NodeFile, add_hints_to_error, strip_bom};
use anyhow::{Context, Result, bail};
use disks::{DISK_ID_RANGE_PER_NODE, expand_disks};
pub use ranges::expand_ranges;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// Default path of the shared configuration file.
pub const DEFAULT_SHARED_FILE_PATH: &str = "/etc/tenfour/cluster.toml";

/// Default listen ports of metadata replicas, nodes and gateways.
const META_PORT: u16 = 9101;
const NODE_PORT: u16 = 9201;
const GATEWAY_PORT: u16 = 9000;
/// Unix socket on which a storage node serves the gateway that runs on the same host.
const NODE_SOCKET: &str = "/run/tenfour/node.sock";

/// The configuration of one role, as parsed from a per-process file. `ROLE` selects the part of a
/// shared file that supplies the same options.
pub trait ProcessFile: DeserializeOwned {
    /// The role's subcommand name, as in `tenfour node`.
    const ROLE: &'static str;
}

impl ProcessFile for MetaFile {
    const ROLE: &'static str = "meta";
}
impl ProcessFile for NodeFile {
    const ROLE: &'static str = "node";
}
impl ProcessFile for GatewayFile {
    const ROLE: &'static str = "gateway";
}

/// The shared file before expansion and validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawSharedFile {
    cluster: Table,
    /// Default options for every metadata replica.
    #[serde(default)]
    meta: Table,
    /// Default options for every node.
    #[serde(default)]
    node: Table,
    /// Default options for every gateway.
    #[serde(default)]
    gateway: Table,
    #[serde(rename = "host", default)]
    hosts: Vec<HostSection>,
}

/// A `[[host]]` section. If `name` contains a range such as `{1...3}`, the section describes
/// several hosts, with consecutive ids starting at `id`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HostSection {
    name: String,
    id: u32,
    address: Option<String>,
    rack: Option<String>,
    /// Id of the permanently lost host that this one replaces.
    replaces: Option<u32>,
    #[serde(default)]
    meta: RoleSetting,
    #[serde(default)]
    node: RoleSetting,
    #[serde(default)]
    gateway: RoleSetting,
}

/// A role's entry in a host section. A boolean enables or disables the role. A table enables the
/// role and gives its options for this host.
#[derive(Deserialize, Clone)]
#[serde(untagged)]
enum RoleSetting {
    Enabled(bool),
    Options(Table),
}

impl Default for RoleSetting {
    fn default() -> Self {
        Self::Enabled(false)
    }
}

impl RoleSetting {
    fn options_if_enabled(&self) -> Option<Table> {
        match self {
            Self::Enabled(false) => None,
            Self::Enabled(true) => Some(Table::new()),
            Self::Options(table) => Some(table.clone()),
        }
    }
}

pub struct Host {
    pub name: String,
    pub id: u32,
    address: String,
    pub rack: Option<String>,
    replaced_host_id: Option<u32>,
    /// Host-specific options of each role that the host runs.
    role_options: BTreeMap<&'static str, Table>,
}

impl Host {
    /// Returns the roles that the host runs.
    pub fn roles(&self) -> impl Iterator<Item = &'static str> {
        self.role_options.keys().copied()
    }

    /// Returns the id of the host's metadata replica, if it runs one.
    pub fn replica_id(&self) -> Option<u64> {
        let explicit_id = self
            .role_options
            .get("meta")?
            .get("id")
            .and_then(Value::as_integer);
        Some(
            explicit_id
                .and_then(|id| id.try_into().ok())
                .unwrap_or_else(|| self.id.into()),
        )
    }

    /// Formats the host's address and `port` as `HOST:PORT`. Peers connect to this address even if
    /// the process's `listen` option names a different one.
    pub fn address_with_port(&self, port: u16) -> String {
        let host = if self.address.contains(':') {
            format!("[{}]", self.address)
        } else {
            self.address.clone()
        };
        format!("{host}:{port}")
    }
}

/// A validated shared configuration file.
pub struct SharedConfig {
    cluster: Table,
    role_defaults: BTreeMap<&'static str, Table>,
    /// The hosts that have not been replaced, in file order.
    pub hosts: Vec<Host>,
    /// Hosts that another host has replaced.
    replaced_hosts: Vec<Host>,
}

impl SharedConfig {
    /// Whether `table` is a shared file, that is, whether it has `[[host]]` sections.
    pub fn is_shared_file(table: &Table) -> bool {
        table.contains_key("host")
    }

    /// Expands and validates a shared file.
    pub fn from_table(table: Table) -> Result<Self> {
        let RawSharedFile {
            cluster,
            meta,
            node,
            gateway,
            hosts: host_sections,
        } = table.try_into()?;
        let mut hosts = Vec::new();
        for section in host_sections {
            hosts.extend(section.expand_hosts()?);
        }
        let mut seen_names = BTreeSet::new();
        let mut seen_ids = BTreeSet::new();
        for host in &hosts {
            if !seen_ids.insert(host.id) {
                bail!(
                    "duplicate host id {}, used by {:?} and another host",
                    host.id,
                    host.name
                );
            }
        }
        let replaced_ids: BTreeSet<u32> = hosts
            .iter()
            .filter_map(|host| host.replaced_host_id)
            .collect();
        let (replaced_hosts, hosts): (Vec<_>, Vec<_>) = hosts
            .into_iter()
            .partition(|host| replaced_ids.contains(&host.id));
        for host in &hosts {
            if !seen_names.insert(&host.name) {
                bail!("duplicate host name {:?}", host.name);
            }
        }
        let role_defaults = BTreeMap::from([("meta", meta), ("node", node), ("gateway", gateway)]);
        let shared_config = Self {
            cluster,
            role_defaults,
            hosts,
            replaced_hosts,
        };
        if shared_config.replica_hosts().next().is_none()
            && !shared_config.cluster.contains_key("metadata")
        {
            bail!("no host has `meta = true`: set it on three or five hosts");
        }
        Ok(shared_config)
    }

    /// Returns all host ids, including those of replaced hosts, since ids are never reused.
    pub fn host_ids(&self) -> impl Iterator<Item = u32> {
        self.hosts
            .iter()
            .chain(&self.replaced_hosts)
            .map(|host| host.id)
    }

    /// Returns the id and host name of every storage node.
    pub fn node_ids_and_names(&self) -> impl Iterator<Item = (u32, &str)> {
        self.hosts.iter().filter_map(|host| {
            let explicit_id = host
                .role_options
                .get("node")?
                .get("id")
                .and_then(Value::as_integer);
            Some((
                explicit_id
                    .and_then(|id| id.try_into().ok())
                    .unwrap_or(host.id),
                host.name.as_str(),
            ))
        })
    }

    fn replica_hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts
            .iter()
            .filter(|host| host.role_options.contains_key("meta"))
    }

    /// Returns the address at which peers reach the host's metadata replica.
    pub fn replica_address(&self, host: &Host) -> String {
        let get_listen_option = |options: &Table| {
            options
                .get("listen")
                .and_then(Value::as_str)
                .map(str::to_owned)
        };
        let host_listen_address = host.role_options.get("meta").and_then(get_listen_option);
        let listen_address = host_listen_address
            .or_else(|| self.role_defaults.get("meta").and_then(get_listen_option));
        let port = listen_address.and_then(|address| address.rsplit_once(':')?.1.parse().ok());
        host.address_with_port(port.unwrap_or(META_PORT))
    }

    /// Returns the gateways' `master_key_file`, if one is configured.
    pub fn master_key_file(&self) -> Option<PathBuf> {
        let per_host_options = self
            .hosts
            .iter()
            .filter_map(|host| host.role_options.get("gateway"));
        let mut gateway_options = self
            .role_defaults
            .get("gateway")
            .into_iter()
            .chain(per_host_options);
        gateway_options.find_map(|options| Some(options.get("master_key_file")?.as_str()?.into()))
    }

    /// Returns the parsed `[cluster]` section.
    pub fn cluster_section(&self) -> Result<ClusterSection> {
        Value::Table(self.cluster_table())
            .try_into()
            .context("invalid [cluster] section")
    }

    /// Returns the `[cluster]` table, with `metadata` defaulting to the replicas' addresses.
    fn cluster_table(&self) -> Table {
        let mut cluster = self.cluster.clone();
        let replica_addresses = || {
            self.replica_hosts()
                .map(|host| Value::String(self.replica_address(host)))
                .collect()
        };
        cluster
            .entry("metadata")
            .or_insert_with(|| Value::Array(replica_addresses()));
        cluster
    }

    /// Finds the entry for this machine by its host name. If no name matches, looks for a host
    /// whose name is one of this machine's IP addresses. That fallback must match exactly one host.
    pub fn this_host(&self) -> Result<&Host> {
        self.find_host(&hostname()).or_else(|error| {
            let mut local_hosts = self.hosts.iter().filter(|host| {
                let address = strip_brackets(&host.name).parse::<IpAddr>();
                address.is_ok_and(|address| UdpSocket::bind((address, 0)).is_ok())
            });
            match (local_hosts.next(), local_hosts.next()) {
                (Some(host), None) => Ok(host),
                _ => Err(error),
            }
        })
    }

    /// Finds a host by its full name or, if unambiguous, by its name without the domain.
    pub fn find_host(&self, name: &str) -> Result<&Host> {
        let strip_domain = |name: &str| {
            // An IP address has no domain.
            if name.parse::<IpAddr>().is_ok() {
                return name.to_owned();
            }
            name.split('.')
                .next()
                .unwrap_or_default()
                .to_ascii_lowercase()
        };
        let exact_match = self
            .hosts
            .iter()
            .find(|host| host.name.eq_ignore_ascii_case(name));
        let mut matches_without_domain = self
            .hosts
            .iter()
            .filter(|host| strip_domain(&host.name) == strip_domain(name));
        match (
            exact_match,
            matches_without_domain.next(),
            matches_without_domain.next(),
        ) {
            (Some(host), ..) | (None, Some(host), None) => Ok(host),
            _ => {
                let known_names: Vec<&str> = self
                    .hosts
                    .iter()
                    .take(20)
                    .map(|host| host.name.as_str())
                    .collect();
                bail!(
                    "no host is named {name:?} in the configuration file: select a host with --host (its hosts include {})",
                    known_names.join(", ")
                )
            }
        }
    }

    /// Returns the options of `role` on `host`, in the form of a per-process file.
    pub fn expand_process_config(&self, host: &Host, role: &'static str) -> Result<Table> {
        let Some(host_options) = host.role_options.get(role) else {
            return Err(RoleNotOnHostError {
                host: host.name.clone(),
                role,
            }
            .into());
        };
        let mut config = self.role_defaults.get(role).cloned().unwrap_or_default();
        config.extend(host_options.clone());
        let mut set_default = |name: &str, value: Value| {
            config.entry(name).or_insert(value);
        };
        match role {
            "meta" => {
                set_default("id", Value::Integer(host.id.into()));
                set_default("listen", Value::String(self.replica_address(host)));
                if let Some(rack) = &host.rack {
                    set_default("rack", Value::String(rack.clone()));
                }
                let peers = self.replica_hosts().map(|peer| {
                    (
                        peer.replica_id().unwrap_or_default().to_string(),
                        Value::String(self.replica_address(peer)),
                    )
                });
                set_default("peers", Value::Table(peers.collect()));
                if let Some(replaced_id) = host.replaced_host_id {
                    let replaced_host = self
                        .replaced_hosts
                        .iter()
                        .find(|host| host.id == replaced_id);
                    let replica_id =
                        replaced_host.map_or(Some(replaced_id.into()), Host::replica_id);
                    let replica_id = replica_id.and_then(|id| i64::try_from(id).ok());
                    replica_id
                        .into_iter()
                        .for_each(|replica_id| set_default("replaces", Value::Integer(replica_id)));
                }
                // Only the replica on the host with the lowest id bootstraps the cluster. Replaced
                // hosts count when finding that id, so that no other host ever inherits this task.
                // A replica with an explicit `id` option replaces a lost one, so it never
                // bootstraps. Once the cluster exists, the `bootstrap` option is ignored.
                let lowest_host_id = self
                    .replica_hosts()
                    .chain(&self.replaced_hosts)
                    .map(|host| host.id)
                    .min();
                set_default(
                    "bootstrap",
                    Value::Boolean(
                        lowest_host_id == Some(host.id) && !host_options.contains_key("id"),
                    ),
                );
            }
            "node" => {
                set_default("id", Value::Integer(host.id.into()));
                let mut listen_addresses = vec![Value::String(host.address_with_port(NODE_PORT))];
                if host.role_options.contains_key("gateway") {
                    listen_addresses.insert(0, Value::String(NODE_SOCKET.to_owned()));
                }
                set_default("listen", Value::Array(listen_addresses));
                host.rack
                    .iter()
                    .for_each(|rack| set_default("rack", Value::String(rack.clone())));
                expand_disks(&mut config, host.id)?;
                expand_client_ports(&mut config, host);
            }
            _ => set_default(
                "listen",
                Value::String(host.address_with_port(GATEWAY_PORT)),
            ),
        }
        config.insert("cluster".to_owned(), Value::Table(self.cluster_table()));
        Ok(config)
    }
}

/// Expands each `:PORT` entry of a node's `client_listen` to `HOST:PORT`, using the host's address.
fn expand_client_ports(config: &mut Table, host: &Host) {
    let client_listen_addresses = config
        .get_mut("client_listen")
        .and_then(Value::as_array_mut);
    for address in client_listen_addresses.into_iter().flatten() {
        let port = address.as_str().and_then(|text| text.strip_prefix(':'));
        if let Some(Ok(port)) = port.map(str::parse) {
            *address = Value::String(host.address_with_port(port));
        }
    }
}

/// Removes the brackets around an IPv6 address.
fn strip_brackets(address: &str) -> &str {
    let unbracketed = address
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    unbracketed.unwrap_or(address)
}

impl HostSection {
    fn expand_hosts(self) -> Result<Vec<Host>> {
        let names = expand_ranges(&self.name)?;
        let addresses = match &self.address {
            Some(address) => expand_ranges(address)?,
            None => names.clone(),
        };
        if addresses.len() != names.len() {
            bail!(
                "host name {:?} expands to {} hosts, but its `address` expands to {} addresses",
                self.name,
                names.len(),
                addresses.len()
            );
        }
        let role_options = [
            ("meta", &self.meta),
            ("node", &self.node),
            ("gateway", &self.gateway),
        ];
        let role_options = role_options
            .into_iter()
            .filter_map(|(role, setting)| Some((role, setting.options_if_enabled()?)));
        let role_options: BTreeMap<_, _> = role_options.collect();
        if role_options.is_empty() {
            bail!(
                "host {:?} has no roles: set `meta = true`, `node = true` or `gateway = true`",
                self.name
            );
        }
        if self.replaces.is_some() && names.len() > 1 {
            bail!(
                "host name {:?} expands to {} hosts, but `replaces` applies to a single host",
                self.name,
                names.len()
            );
        }
        let build_host = |((name, address), id): ((String, String), u32)| Host {
            name,
            id,
            address: strip_brackets(&address).to_owned(),
            rack: self.rack.clone(),
            replaced_host_id: self.replaces,
            role_options: role_options.clone(),
        };
        if self.id == 0 || self.id as usize + names.len() > DISK_ID_RANGE_PER_NODE as usize {
            bail!(
                "host {:?}: host ids must be between 1 and {}",
                self.name,
                DISK_ID_RANGE_PER_NODE - 1
            );
        }
        Ok(names
            .into_iter()
            .zip(addresses)
            .zip(self.id..)
            .map(build_host)
            .collect())
    }
}

/// The host is not configured to run the requested role. This is not a failure, so systemd should
/// not restart the process.
#[derive(Clone, Debug)]
pub struct RoleNotOnHostError {
    host: String,
    role: &'static str,
}

impl std::error::Error for RoleNotOnHostError {}

impl fmt::Display for RoleNotOnHostError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, role } = self;
        write!(
            formatter,
            "{host} does not run `tenfour {role}`: its [[host]] section has no `{role} = true`"
        )
    }
}

/// No configuration file was given, and none exists at the default paths.
#[derive(Clone, Copy, Debug)]
pub struct NoConfigFileError;

impl std::error::Error for NoConfigFileError {}

impl fmt::Display for NoConfigFileError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{DEFAULT_SHARED_FILE_PATH} does not exist: pass a configuration file with --config"
        )
    }
}

/// Returns the default configuration file of a role: `/etc/tenfour/<role>.toml` if it exists,
/// otherwise the shared file.
pub fn default_config_path(role: &str) -> Result<PathBuf, NoConfigFileError> {
    let shared_path = Path::new(DEFAULT_SHARED_FILE_PATH);
    let role_path = shared_path.with_file_name(format!("{role}.toml"));
    [role_path, shared_path.to_owned()]
        .into_iter()
        .find(|file| file.exists())
        .ok_or(NoConfigFileError)
}

/// Reads a process's configuration from a per-process or shared file, and applies environment
/// overrides.
pub fn read_process_config<T: ProcessFile>(path: &Path, host_name: Option<&str>) -> Result<T> {
    let table = read_table(path)?;
    let display_path = path.display();
    let mut config = if SharedConfig::is_shared_file(&table) {
        let shared_config = SharedConfig::from_table(table)
            .map_err(|error| add_hints_to_error(error, path))
            .with_context(|| format!("{display_path} is not a valid configuration"))?;
        let host_result = host_name.map_or_else(
            || shared_config.this_host(),
            |name| shared_config.find_host(name),
        );
        host_result
            .and_then(|host| shared_config.expand_process_config(host, T::ROLE))
            .with_context(|| display_path.to_string())?
    } else {
        table
    };
    environment::apply_overrides(&mut config, T::ROLE, std::env::vars())?;
    config
        .try_into()
        .map_err(|error| add_hints_to_error(error.into(), path))
        .with_context(|| {
            format!(
                "{display_path} is not a valid configuration for `tenfour {}`",
                T::ROLE
            )
        })
}

/// Reads the `[cluster]` section from a per-process or shared file, and applies environment
/// overrides.
pub fn read_cluster_section(path: &Path) -> Result<ClusterSection> {
    let mut table = read_table(path)?;
    let display_path = path.display();
    let error_context = || format!("{display_path} is not a valid configuration");
    if SharedConfig::is_shared_file(&table) {
        let cluster = SharedConfig::from_table(table)
            .map_err(|error| add_hints_to_error(error, path))
            .with_context(error_context)?
            .cluster_table();
        table = Table::from_iter([("cluster".to_owned(), Value::Table(cluster))]);
    }
    environment::apply_overrides(&mut table, "", std::env::vars())?;
    let section = table
        .remove("cluster")
        .context("missing [cluster] section")
        .with_context(error_context)?;
    section
        .try_into()
        .map_err(|error| add_hints_to_error(error.into(), path))
        .with_context(error_context)
}

/// Returns this machine's host name.
pub fn hostname() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// Reads a configuration file as an untyped TOML table.
pub fn read_table(path: &Path) -> Result<Table> {
    let text = std::fs::read_to_string(path)
        .with_context(|| format!("failed to read {}", path.display()))?;
    strip_bom(&text)
        .parse()
        .with_context(|| format!("{} is not a valid configuration", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_SHARED_FILE: &str = r#"
[cluster]
id = "5f0c2e7a91d84b36a2c4e6f801357bd9"
key_file = "/etc/tenfour/cluster.key"

[meta]
folder = "/var/lib/tenfour/meta"
credentials_file = "/etc/tenfour/credentials"

[node]
disks = ["/mnt/disk-{1...2}/tenfour"]
capacity = "18TiB"

[gateway]
region = "eu-1"

[[host]]
name = "storage-{1...3}"
id = 1
address = "10.0.0.{1...3}"
rack = "a"
meta = true
node = true

[[host]]
name = "edge.lan"
id = 20
node = { disks = ["/ssd"], capacity = "1TiB", disk_ids = { "/ssd" = 77 } }
gateway = { region = "us-1" }
"#;

    fn parse_role_config<T: ProcessFile>(host_name: &str) -> Result<T> {
        let shared_config = SharedConfig::from_table(SAMPLE_SHARED_FILE.parse().unwrap())?;
        Ok(shared_config
            .expand_process_config(shared_config.find_host(host_name)?, T::ROLE)?
            .try_into()?)
    }

    #[test]
    fn client_port_without_an_address_gets_the_hosts_address() {
        let shared_config = SharedConfig::from_table(SAMPLE_SHARED_FILE.parse().unwrap()).unwrap();
        let host = shared_config.find_host("storage-2").unwrap();
        let mut config = r#"client_listen = [":9203", "/run/node.s3"]"#.parse().unwrap();
        expand_client_ports(&mut config, host);
        let expected_addresses = vec![host.address_with_port(9203), "/run/node.s3".to_owned()];
        assert_eq!(config["client_listen"], Value::from(expected_addresses));
    }

    #[test]
    fn each_process_gets_its_config() {
        let meta_config: MetaFile = parse_role_config("storage-2").unwrap();
        assert_eq!(
            (
                meta_config.id,
                meta_config.listen.to_string(),
                meta_config.bootstrap
            ),
            (2, "10.0.0.2:9101".into(), false)
        );
        assert_eq!(meta_config.peers["3"].to_string(), "10.0.0.3:9101");
        assert!(
            parse_role_config::<MetaFile>("STORAGE-1.lan")
                .unwrap()
                .bootstrap
        );
        let node_config: NodeFile = parse_role_config("storage-2").unwrap();
        assert_eq!(
            (
                node_config.id,
                node_config.rack.as_str(),
                node_config.listen
            ),
            (2, "a", vec!["10.0.0.2:9201".to_owned()])
        );
        let disks: Vec<_> = node_config
            .disks
            .iter()
            .map(|disk| (disk.id, disk.dir.to_str().unwrap()))
            .collect();
        assert_eq!(
            disks,
            [(2001, "/mnt/disk-1/tenfour"), (2002, "/mnt/disk-2/tenfour")]
        );
        assert_eq!(node_config.cluster.metadata.len(), 3);
        let edge_node: NodeFile = parse_role_config("edge").unwrap();
        assert_eq!(
            (
                edge_node.disks.len(),
                edge_node.disks[0].id,
                edge_node.listen[0].as_str()
            ),
            (1, 77, NODE_SOCKET)
        );
        let gateway_config: GatewayFile = parse_role_config("edge").unwrap();
        assert_eq!(
            (
                gateway_config.region.as_str(),
                gateway_config.listen.to_string()
            ),
            ("us-1", "edge.lan:9000".into())
        );
    }

    #[test]
    fn ipv6_address_may_have_brackets() {
        for address in ["2001:db8::{1...3}", "[2001:db8::{1...3}]"] {
            let text = SAMPLE_SHARED_FILE.replace("10.0.0.{1...3}", address);
            let shared_config = SharedConfig::from_table(text.parse().unwrap()).unwrap();
            let replica_addresses = shared_config.cluster_section().unwrap().metadata;
            assert_eq!(replica_addresses[0].to_string(), "[2001:db8::1]:9101");
        }
    }

    #[test]
    fn replacement_host_may_reuse_name() {
        let replacement_section = "[[host]]\nname = \"storage-1\"\nid = 21\naddress = \"10.0.1.1\"\nreplaces = 1\nmeta \
             = true\n";
        let shared_config = SharedConfig::from_table(
            format!("{SAMPLE_SHARED_FILE}\n{replacement_section}")
                .parse()
                .unwrap(),
        )
        .unwrap();
        assert_eq!(
            (shared_config.hosts.len(), shared_config.host_ids().max()),
            (4, Some(21))
        );
        let parse_meta_config = |host_name| {
            shared_config
                .expand_process_config(shared_config.find_host(host_name).unwrap(), "meta")
                .unwrap()
                .try_into::<MetaFile>()
        };
        let replacement_config = parse_meta_config("storage-1").unwrap();
        assert_eq!(
            (
                replacement_config.id,
                replacement_config.replaces,
                replacement_config.bootstrap
            ),
            (21, Some(1), false)
        );
        let peers: Vec<_> = replacement_config
            .peers
            .into_iter()
            .map(|(id, address)| format!("{id} {address}"))
            .collect();
        assert_eq!(
            peers,
            ["2 10.0.0.2:9101", "21 10.0.1.1:9101", "3 10.0.0.3:9101"]
        );
        let other_replica_config = parse_meta_config("storage-2").unwrap();
        assert!(
            !other_replica_config.bootstrap && other_replica_config.replaces.is_none(),
            "the bootstrap host was replaced, so no host may bootstrap"
        );
        let cluster_section = shared_config.cluster_section().unwrap();
        assert!(
            cluster_section
                .metadata
                .iter()
                .all(|address| address.to_string() != "10.0.0.1:9101"),
            "{cluster_section:?}"
        );
        assert!(
            shared_config
                .expand_process_config(shared_config.find_host("storage-1").unwrap(), "node")
                .is_err()
        );
    }

    #[test]
    fn invalid_shared_file_gives_specific_error() {
        let error_after_edit = |old_text: &str, new_text: &str| {
            let text = SAMPLE_SHARED_FILE.replacen(old_text, new_text, 1);
            assert_ne!(text, SAMPLE_SHARED_FILE);
            let shared_config = text
                .parse::<Table>()
                .map_err(Into::into)
                .and_then(SharedConfig::from_table);
            let result = shared_config.and_then(|shared_config| {
                let host = shared_config.find_host("edge")?;
                shared_config
                    .expand_process_config(host, "node")
                    .and_then(|table| Ok(table.try_into::<NodeFile>()?))
            });
            format!("{:#}", result.err().unwrap())
        };
        assert!(error_after_edit("id = 20", "id = 3").contains("duplicate host id 3"));
        assert!(error_after_edit("edge.lan", "storage-1").contains("duplicate host name"));
        assert!(error_after_edit("id = 20", "id = 1000").contains("between 1 and 999"));
        assert!(
            error_after_edit("{1...3}\"\nrack", "{1...2}\"\nrack").contains("expands to 3 hosts")
        );
        assert!(error_after_edit("\"/ssd\" = 77", "\"/sdd\" = 77").contains("disk_ids"));
        assert!(
            error_after_edit("capacity = \"1TiB\"", "capacityy = \"1TiB\"").contains("capacityy")
        );
        assert!(error_after_edit("rack = \"a\"", "rakc = \"a\"").contains("rakc"));
        assert!(error_after_edit("meta = true\n", "").contains("no host has `meta = true`"));
        let unknown_host_error = parse_role_config::<NodeFile>("other")
            .err()
            .unwrap()
            .to_string();
        assert!(
            unknown_host_error.contains("--host") && unknown_host_error.contains("edge.lan"),
            "{unknown_host_error}"
        );
        assert!(
            parse_role_config::<GatewayFile>("storage-1")
                .err()
                .unwrap()
                .is::<RoleNotOnHostError>()
        );
    }

    #[test]
    fn host_named_by_ip_address_matches_only_in_full() {
        let text = SAMPLE_SHARED_FILE.replace("edge.lan", "10.0.0.20");
        let shared_config = SharedConfig::from_table(text.parse().unwrap()).unwrap();
        assert_eq!(shared_config.find_host("10.0.0.20").unwrap().id, 20);
        assert!(shared_config.find_host("10.0.0.9").is_err());
        assert!(shared_config.find_host("10").is_err());
    }
}
