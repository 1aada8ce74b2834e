//! Reads the configuration to find the processes that this host runs, and each process's listen
//! addresses, disks and resource requirements.

use anyhow::Result;
use std::path::{Path, PathBuf};
use tenfour_daemon::config::limits::CONNECTION_DESCRIPTORS;
use tenfour_daemon::config::{
    self, ClusterSection, GatewayFile, MetaFile, NodeFile, ProcessFile, RoleNotOnHostError,
    SharedConfig, default_config_path,
};
use tenfour_daemon::process::validate::{Validate, reject_port_conflicts};
use tenfour_daemon::process::{meta, node};
use tenfour_node::RepairConfig;
use tenfour_rdma::TRAFFIC_CLASS_DEFAULT;
use tenfour_types::HostPort;

/// The processes configured for this host. Empty if there is no configuration.
#[derive(Default)]
pub struct HostConfig {
    pub roles: Vec<Role>,
    /// The `[cluster]` section: the metadata replicas' addresses and the cluster key file.
    pub cluster_section: Option<ClusterSection>,
    /// Whether any of the processes needs an RDMA device in order to start.
    pub needs_rdma: bool,
    /// The errors that `tenfour config check` would report for these processes.
    pub option_errors: Vec<String>,
}

/// A process that this host is configured to run (metadata replica, node or gateway), and its
/// requirements.
#[derive(Default)]
pub struct Role {
    /// The subcommand, such as `node`.
    pub name: &'static str,
    /// Listen addresses, excluding Unix sockets.
    pub endpoints: Vec<ListenEndpoint>,
    /// A node's `client_listen` addresses, on which clients read from it directly, bypassing the
    /// gateway. Not included in `endpoints`.
    pub client_endpoints: Vec<ListenEndpoint>,
    pub disks: Vec<Disk>,
    /// Memory that the process allocates with its configured options, in bytes.
    pub memory_bytes: u64,
    /// The part of `memory_bytes` that is registered with the RDMA device, and so locked in RAM.
    pub rdma_registered_bytes: u64,
    /// Number of file descriptors that the process may need.
    pub file_descriptor_count: u64,
}

impl Role {
    pub fn all_endpoints(&self) -> impl Iterator<Item = &ListenEndpoint> {
        self.endpoints.iter().chain(&self.client_endpoints)
    }
}

/// A listen address of a process.
#[derive(Clone, Debug)]
pub struct ListenEndpoint {
    pub address: HostPort,
    /// Whether the endpoint accepts TCP connections.
    pub is_tcp: bool,
    /// Whether the endpoint can accept RDMA connections.
    pub is_rdma: bool,
}

impl ListenEndpoint {
    fn tcp(address: &HostPort) -> Self {
        Self {
            address: address.clone(),
            is_tcp: true,
            is_rdma: false,
        }
    }

    /// Parses a listen address for shard traffic or RDMA clients. An address may name its transport
    /// with a `verbs:` or `tcp:` prefix; otherwise `default_transport` applies. Returns `None` for
    /// a Unix socket.
    fn parse_fabric_endpoint(text: &str, default_transport: &str) -> Option<Self> {
        let (transport, address) = match text.split_once(':') {
            Some((transport @ ("verbs" | "tcp"), address)) => (transport, address),
            _ => (default_transport, text),
        };
        let address = address.parse().ok()?;
        Some(Self {
            address,
            is_tcp: transport != "verbs",
            is_rdma: transport != "tcp",
        })
    }

    pub fn port(&self) -> u16 {
        match &self.address {
            HostPort::Ip(address) => address.port(),
            HostPort::Name(name) => name.port(),
        }
    }
}

/// A data directory and its configured capacity.
pub struct Disk {
    pub dir: PathBuf,
    /// `None` for a metadata directory, and for a node's disk that has no `capacity` option.
    pub capacity_bytes: Option<u64>,
}

impl HostConfig {
    /// Reads `config_path`, or by default the files in `/etc/tenfour`. Skips roles that this host
    /// does not run.
    pub fn read(config_path: Option<&Path>, host_name: Option<&str>) -> Result<Self> {
        let mut host_config = Self::default();
        let tcp_addresses_by_role = [
            host_config.add_role_if_configured::<MetaFile>(config_path, host_name)?,
            host_config.add_role_if_configured::<NodeFile>(config_path, host_name)?,
            host_config.add_role_if_configured::<GatewayFile>(config_path, host_name)?,
        ];
        if let Err(error) = reject_port_conflicts(&tcp_addresses_by_role.concat()) {
            host_config.option_errors.push(format!("{error:#}"));
        }
        Ok(host_config)
    }

    /// Adds the role that `T` configures, if this host runs it. Returns the role's TCP listen
    /// addresses.
    fn add_role_if_configured<T: ProcessFile + ProcessRequirements + Validate>(
        &mut self,
        config_path: Option<&Path>,
        host_name: Option<&str>,
    ) -> Result<Vec<HostPort>> {
        let path = match config_path {
            Some(config_path) if configures_role::<T>(config_path)? => config_path.to_owned(),
            Some(_) => return Ok(Vec::new()),
            None => match default_config_path(T::ROLE) {
                Ok(default_path) => default_path,
                Err(_) => return Ok(Vec::new()),
            },
        };
        let process_config: T = match config::read_process_config(&path, host_name) {
            Err(error) if error.is::<RoleNotOnHostError>() => return Ok(Vec::new()),
            process_config => process_config?,
        };
        if let Err(error) = process_config.validate_options() {
            self.option_errors
                .push(format!("invalid {} options: {error:#}", T::ROLE));
        }
        self.needs_rdma |= process_config.needs_rdma();
        self.roles.push(Role {
            name: T::ROLE,
            ..process_config.to_role()
        });
        self.cluster_section
            .get_or_insert_with(|| process_config.cluster().clone());
        Ok(process_config.tcp_listen_addresses())
    }

    /// The traffic class of RDMA packets (DSCP and ECN bits).
    pub fn traffic_class(&self) -> u8 {
        self.cluster_section
            .as_ref()
            .and_then(|cluster| cluster.rdma_traffic_class)
            .unwrap_or(TRAFFIC_CLASS_DEFAULT)
    }
}

/// Returns whether the file at `config_path` can configure the role `T::ROLE`. The file shared by
/// all hosts can configure every role. A single process's file configures only one role, which is
/// inferred from the options in the file.
fn configures_role<T: ProcessFile>(config_path: &Path) -> Result<bool> {
    let table = config::read_table(config_path)?;
    let file_role = match () {
        () if SharedConfig::is_shared_file(&table) => T::ROLE,
        () if table.contains_key("peers") => "meta",
        () if table.contains_key("target") => "node",
        () => "gateway",
    };
    Ok(file_role == T::ROLE)
}

/// Extracts a process's requirements from its configuration.
trait ProcessRequirements {
    fn to_role(&self) -> Role;
    fn cluster(&self) -> &ClusterSection;
    fn needs_rdma(&self) -> bool;
}

/// Returns whether any of these addresses is unusable without an RDMA device.
fn requires_rdma_device(listen_addresses: &[String]) -> bool {
    listen_addresses
        .iter()
        .any(|address| address.starts_with("verbs:") || address.starts_with("auto:"))
}

fn disk_with_absolute_path(dir: &Path, capacity_bytes: Option<u64>) -> Disk {
    Disk {
        dir: std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()),
        capacity_bytes,
    }
}

impl ProcessRequirements for MetaFile {
    fn to_role(&self) -> Role {
        Role {
            endpoints: vec![ListenEndpoint::tcp(&self.listen)],
            disks: vec![disk_with_absolute_path(&self.dir, None)],
            file_descriptor_count: (meta::required_descriptor_count(self) + CONNECTION_DESCRIPTORS)
                as u64,
            ..Role::default()
        }
    }

    fn cluster(&self) -> &ClusterSection {
        &self.cluster
    }

    fn needs_rdma(&self) -> bool {
        false
    }
}

impl ProcessRequirements for NodeFile {
    fn to_role(&self) -> Role {
        let repair_config = RepairConfig {
            memory_bytes: self.repair_memory.as_usize(),
            ..RepairConfig::default()
        };
        let client_memory_bytes = if self.client_listen.is_empty() {
            0
        } else {
            self.client_memory_bytes() as u64
        };
        let memory_bytes = self.staging_size().0
            + repair_config.memory_bytes_for_disks(self.disks.len()) as u64
            + client_memory_bytes
            + self.client_token_memory.0;
        let client_endpoints = self
            .client_listen
            .iter()
            .filter_map(|text| ListenEndpoint::parse_fabric_endpoint(text, "auto"));
        Role {
            endpoints: self
                .listen
                .iter()
                .filter_map(|text| ListenEndpoint::parse_fabric_endpoint(text, &self.fabric))
                .collect(),
            client_endpoints: client_endpoints.collect(),
            disks: self
                .disks
                .iter()
                .map(|section| {
                    disk_with_absolute_path(
                        &section.dir,
                        section.capacity.map(|capacity| capacity.0),
                    )
                })
                .collect(),
            memory_bytes,
            rdma_registered_bytes: memory_bytes,
            file_descriptor_count: (node::required_descriptor_count(self) + CONNECTION_DESCRIPTORS)
                as u64,
            ..Role::default()
        }
    }

    fn cluster(&self) -> &ClusterSection {
        &self.cluster
    }

    fn needs_rdma(&self) -> bool {
        self.fabric == "verbs"
            || requires_rdma_device(&self.listen)
            || requires_rdma_device(&self.client_listen)
            || self.client_token_memory.0 > 0
    }
}

impl ProcessRequirements for GatewayFile {
    fn to_role(&self) -> Role {
        let client_memory_bytes = if self.rdma_listen.is_empty() {
            0
        } else {
            self.rdma_memory.0
        };
        let rdma_endpoints = self
            .rdma_listen
            .iter()
            .filter_map(|text| ListenEndpoint::parse_fabric_endpoint(text, "auto"));
        Role {
            endpoints: [ListenEndpoint::tcp(&self.listen)]
                .into_iter()
                .chain(rdma_endpoints)
                .collect(),
            memory_bytes: self.pool.0 + self.cache.0 + client_memory_bytes,
            rdma_registered_bytes: self.pool.0 + client_memory_bytes,
            file_descriptor_count: (self.required_descriptor_count() + CONNECTION_DESCRIPTORS)
                as u64,
            ..Role::default()
        }
    }

    fn cluster(&self) -> &ClusterSection {
        &self.cluster
    }

    fn needs_rdma(&self) -> bool {
        self.fabric == "verbs" || requires_rdma_device(&self.rdma_listen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARED_CONFIG_TOML: &str = r#"
[cluster]
id = "5f0c2e7a91d84b36a2c4e6f801357bd9"
key_file = "/etc/tenfour/cluster.key"
rdma_traffic_class = 96
[meta]
folder = "/var/lib/tenfour/meta"
[node]
disks = ["/mnt/disk-{1...2}/tenfour"]
capacity = "1TiB"
staging = "1GiB"
[gateway]
rdma_listen = ["/run/tenfour/rdma.sock", "verbs:10.0.0.2:9100"]
[[host]]
name = "storage-{1...3}"
id = 1
address = "10.0.0.{1...3}"
meta = true
node = true
[[host]]
name = "edge"
id = 9
gateway = true
"#;

    #[test]
    fn shared_file_yields_roles_per_host() {
        let dir = tempfile::tempdir().unwrap();
        let config_path = dir.path().join("cluster.toml");
        std::fs::write(&config_path, SHARED_CONFIG_TOML).unwrap();
        let storage_config = HostConfig::read(Some(&config_path), Some("storage-2")).unwrap();
        let [meta_role, node_role] = &storage_config.roles[..] else {
            panic!("expected 2 roles, found {}", storage_config.roles.len())
        };
        assert_eq!(
            (
                meta_role.name,
                node_role.name,
                storage_config.traffic_class()
            ),
            ("meta", "node", 96)
        );
        assert_eq!(
            (meta_role.endpoints[0].port(), node_role.endpoints[0].port()),
            (9101, 9201)
        );
        assert!(
            node_role.endpoints[0].is_rdma
                && node_role.endpoints[0].is_tcp
                && !storage_config.needs_rdma
        );
        assert_eq!(
            (node_role.disks.len(), node_role.disks[1].capacity_bytes),
            (2, Some(1 << 40))
        );
        assert_eq!(
            node_role.rdma_registered_bytes,
            (1 << 30) + 2 * (32 << 20),
            "the registered memory should include repair memory for each disk"
        );
        assert!(node_role.file_descriptor_count > 1300);
        let edge_config = HostConfig::read(Some(&config_path), Some("edge")).unwrap();
        let endpoints = &edge_config.roles[0].endpoints;
        assert!(
            edge_config.needs_rdma && endpoints.len() == 2 && !endpoints[1].is_tcp,
            "{endpoints:?}"
        );
        assert!(HostConfig::read(Some(&config_path), Some("nobody")).is_err());
    }

    #[test]
    fn direct_reads_add_listen_port_memory_and_file_descriptors() {
        let dir = tempfile::tempdir().unwrap();
        let config_path = dir.path().join("cluster.toml");
        let text = SHARED_CONFIG_TOML.replace("[node]", "[node]\nclient_listen = [':9203']");
        std::fs::write(&config_path, text).unwrap();
        let host_config = HostConfig::read(Some(&config_path), Some("storage-2")).unwrap();
        let node_role = &host_config.roles[1];
        let last_endpoint = node_role.all_endpoints().last().unwrap();
        assert_eq!(last_endpoint.address.to_string(), "10.0.0.2:9203");
        assert!(last_endpoint.is_rdma && last_endpoint.is_tcp && !host_config.needs_rdma);
        assert_eq!(
            (
                node_role.rdma_registered_bytes,
                node_role.file_descriptor_count
            ),
            ((1024 + 2 * 32 + 256) << 20, 1024 + 2 * 150 + 4096)
        );
    }

    #[test]
    fn invalid_options_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let config_path = dir.path().join("cluster.toml");
        let errors_with_node_option = |node_option: &str| {
            let text = SHARED_CONFIG_TOML.replace("[node]", &format!("[node]\n{node_option}"));
            std::fs::write(&config_path, text).unwrap();
            let host_config = HostConfig::read(Some(&config_path), Some("storage-2")).unwrap();
            host_config.option_errors
        };
        assert_eq!(errors_with_node_option(""), Vec::<String>::new());
        let long_socket_option = format!("client_listen = ['/{}']", "x".repeat(107));
        for (node_option, expected_text) in [
            ("client_listen = ['0.0.0.0:9203']", "client_listen"),
            ("client_listen = [':9201']", "10.0.0.2:9201"),
            ("client_memory = '1KiB'", "client_memory"),
            (long_socket_option.as_str(), "client_listen"),
        ] {
            let errors = errors_with_node_option(node_option);
            assert!(
                errors.len() == 1 && errors[0].contains(expected_text),
                "{errors:?}"
            );
        }
    }

    #[test]
    fn single_process_file_yields_one_role() {
        let dir = tempfile::tempdir().unwrap();
        let config_path = dir.path().join("g.toml");
        let cluster_section = "[cluster]\nid = '00'\nkey_file = 'k'\nmetadata = []\n";
        std::fs::write(
            &config_path,
            format!("listen = '10.0.0.7:9000'\n{cluster_section}"),
        )
        .unwrap();
        let host_config = HostConfig::read(Some(&config_path), None).unwrap();
        let role_names: Vec<_> = host_config.roles.iter().map(|role| role.name).collect();
        assert_eq!(
            (role_names, host_config.traffic_class()),
            (vec!["gateway"], TRAFFIC_CLASS_DEFAULT)
        );
    }
}
