//! Implements `tenfour config check`, which finds configuration errors without starting the
//! process.
//!
//! Options can be validated on any machine. Keys, certificates, disks and addresses can be checked
//! only on the process's own host.

use super::{codec, disks, gateway, host, meta, node};
use crate::config::limits::Machine;
use crate::config::{
    AuditSection, ClusterSection, EventsSection, GatewayFile, LogOptions, MetaFile, NodeFile,
    SignInSection,
};
use crate::hosts::resolve_listen_address;
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use tenfour_api_rdma::CLIENT_MEMORY_BYTES_MIN;
use tenfour_gateway::POOL_BYTES_MIN;
use tenfour_metadata_client::api::cluster::METADATA_GROUPS_MAX;
use tenfour_node::STAGING_BYTES_MIN;
use tenfour_node::config::{DIRECT_READ_BYTES_MIN, REPAIR_BYTES_MIN};
use tenfour_node::disk::BLOCK_BYTES;
use tenfour_rdma::{Endpoint, Fabric};
use tenfour_report::units::ByteSize;
use tenfour_types::HostPort;
use tenfour_types::record::RECORD_BYTES_MAX;

/// The size of `sockaddr_un.sun_path`, without the terminating NUL.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// A process's configuration that can be checked before the process starts.
pub trait Validate {
    /// Checks the syntax and range of each option. Works on any machine.
    fn validate_options(&self) -> Result<()>;
    /// Checks the files, disks and addresses that the options refer to. Works only on the process's
    /// own host.
    fn validate_on_host(&self, config_path: &Path) -> Result<()>;
    fn tcp_listen_addresses(&self) -> Vec<HostPort>;
}

fn validate_common_options(cluster: &ClusterSection, log_options: &impl LogOptions) -> Result<()> {
    cluster.cluster_id()?;
    log_options
        .log_level()
        .map_or(Ok(()), crate::log::validate_log_filter)
}

fn require_min_size(option_name: &str, size: ByteSize, min_bytes: usize) -> Result<()> {
    let min_size = ByteSize((min_bytes as u64).next_multiple_of(1 << 20));
    ensure!(
        size.as_usize() >= min_bytes,
        "{option_name} = {size} is too small: it must be at least {min_size}"
    );
    Ok(())
}

/// Checks the syntax of all entries in a `listen`, `client_listen` or `rdma_listen` option. Returns
/// only the TCP `HOST:PORT` entries.
fn parse_tcp_entries(option_name: &str, entries: &[String]) -> Result<Vec<HostPort>> {
    let mut host_ports = Vec::new();
    for entry in entries {
        let is_auto_address = entry
            .strip_prefix("auto:")
            .is_some_and(|port| port.parse::<u16>().is_ok());
        if let Ok(host_port) = entry.strip_prefix("tcp:").unwrap_or(entry).parse()
            && !is_auto_address
        {
            host_ports.push(host_port);
            continue;
        }
        ensure!(
            is_auto_address || entry.starts_with('/') || entry.parse::<Endpoint>().is_ok(),
            "{option_name}: {entry:?} is neither ADDRESS:PORT nor the absolute path of a socket"
        );
    }
    Ok(host_ports)
}

/// Fails if two of a host's listeners would take the same port.
pub fn reject_port_conflicts(listen_addresses: &[HostPort]) -> Result<()> {
    let is_wildcard = |address: &HostPort| matches!(address, HostPort::Ip(socket) if socket.ip().is_unspecified());
    let port_of = |address: &HostPort| match address {
        HostPort::Ip(socket_address) => socket_address.port(),
        HostPort::Name(name) => name.port(),
    };
    for (position, address) in listen_addresses.iter().enumerate() {
        let conflicts_with_address = |other: &&HostPort| {
            port_of(other) == port_of(address)
                && port_of(address) != 0
                && (*other == address || is_wildcard(other) || is_wildcard(address))
        };
        if let Some(other) = listen_addresses
            .iter()
            .take(position)
            .find(conflicts_with_address)
        {
            bail!("the listen addresses {other} and {address} use the same port");
        }
    }
    Ok(())
}

/// Fails if one of `addresses` is a Unix socket path that is too long to be bound.
fn require_short_socket_paths(option_name: &str, addresses: &[String]) -> Result<()> {
    for address in addresses {
        let path = address.strip_prefix("shm:").unwrap_or(address);
        ensure!(
            !path.starts_with('/') || path.len() <= SOCKET_PATH_BYTES_MAX,
            "{option_name}: the path {path} is too long: a socket's path may have at most \
             {SOCKET_PATH_BYTES_MAX} bytes"
        );
    }
    Ok(())
}

/// Fails if an IP address does not belong to this machine. Ports are not checked, because the
/// process may already be running and using them.
fn require_local_addresses(addresses: &[HostPort]) -> Result<()> {
    for address in addresses {
        let ip = crate::hosts::resolve_or_use_wildcard(address)?.ip();
        std::net::UdpSocket::bind(SocketAddr::new(ip, 0))
            .with_context(|| format!("{address} is not an address of this machine"))?;
    }
    Ok(())
}

impl Validate for MetaFile {
    fn validate_options(&self) -> Result<()> {
        validate_common_options(&self.cluster, self)?;
        host::validate_option(self.physical_host.as_deref())?;
        let peers = meta::parse_peers(self)?;
        meta::validate_timeouts(self)?;
        ensure!(self.id > 0, "`id` must be at least 1");
        ensure!(
            peers.contains_key(&self.id),
            "`peers` must include this replica's id, {}",
            self.id
        );
        ensure!(
            (1..=METADATA_GROUPS_MAX).contains(&self.index_groups),
            "`index_groups` must be between 1 and {METADATA_GROUPS_MAX}"
        );
        Ok(())
    }

    fn validate_on_host(&self, config_path: &Path) -> Result<()> {
        meta::build_server_config(self, meta::may_bootstrap(config_path, self))?;
        if tenfour_metadata::restore::is_vacant(&self.dir).unwrap_or(false) {
            crate::mounts::require_disk_mounted(&self.dir)?;
        }
        require_local_addresses(&self.tcp_listen_addresses())
    }

    fn tcp_listen_addresses(&self) -> Vec<HostPort> {
        self.ready_listen
            .iter()
            .chain([&self.listen])
            .cloned()
            .collect()
    }
}

impl Validate for NodeFile {
    fn validate_options(&self) -> Result<()> {
        validate_common_options(&self.cluster, self)?;
        host::validate_option(self.physical_host.as_deref())?;
        self.fabric.parse::<Fabric>()?;
        ensure!(
            !self.listen.is_empty(),
            "`listen` must contain at least one address"
        );
        for address in parse_tcp_entries("listen", &self.listen)? {
            ensure!(
                !matches!(address, HostPort::Ip(socket) if socket.ip().is_unspecified()),
                "listen: {address} is a wildcard address; specify the address that gateways should connect to"
            );
        }
        for address in parse_tcp_entries("client_listen", &self.client_listen)? {
            ensure!(
                !matches!(address, HostPort::Ip(socket) if socket.ip().is_unspecified()),
                "client_listen: {address} is a wildcard address; specify the address that clients should connect to"
            );
        }
        if ["auto", "shm"].contains(&self.fabric.as_str()) {
            require_short_socket_paths("listen", &self.listen)?;
        }
        require_short_socket_paths("client_listen", &self.client_listen)?;
        self.client_connection_limit(Machine::of_this_process())?;
        if let Some(size) = self.client_memory {
            require_min_size("client_memory", size, DIRECT_READ_BYTES_MIN)?;
        }
        if self.client_token_memory.0 > 0 {
            require_min_size(
                "client_token_memory",
                self.client_token_memory,
                DIRECT_READ_BYTES_MIN,
            )?;
        }
        require_min_size("staging", self.staging_size(), STAGING_BYTES_MIN)?;
        require_min_size("segment", self.segment, 4 * RECORD_BYTES_MAX)?;
        ensure!(
            self.segment <= ByteSize::from_mib(1024)
                && self.segment.as_usize().is_multiple_of(BLOCK_BYTES),
            "`segment` must be a multiple of 4KiB, and at most 1GiB"
        );
        if self.repair_memory.0 > 0 {
            require_min_size("repair_memory", self.repair_memory, REPAIR_BYTES_MIN)?;
        }
        ensure!(!self.disks.is_empty(), "the node has no disks");
        let mut seen_dirs = BTreeSet::new();
        let mut seen_ids = BTreeSet::new();
        for disk in &self.disks {
            ensure!(
                seen_dirs.insert(&disk.dir),
                "the disk directory {} is listed twice",
                disk.dir.display()
            );
            ensure!(
                disk.has_automatic_id() || seen_ids.insert(disk.id),
                "two disks have the id {}",
                disk.id
            );
            if let Some(capacity) = disk.capacity {
                require_min_size("capacity", capacity, 2 * self.segment.as_usize())?;
            }
        }
        Ok(())
    }

    fn validate_on_host(&self, _: &Path) -> Result<()> {
        self.cluster.read_cluster_key()?;
        node::listen_endpoints(self)?;
        node::client_listen_endpoints(self)?;
        node::client_dc_memory_bytes(self)?;
        self.disks
            .iter()
            .try_for_each(disks::check_new_disk_is_mounted)?;
        require_local_addresses(&self.tcp_listen_addresses())
    }

    fn tcp_listen_addresses(&self) -> Vec<HostPort> {
        let addresses = parse_tcp_entries("listen", &self.listen).unwrap_or_default();
        addresses
            .into_iter()
            .chain(parse_tcp_entries("client_listen", &self.client_listen).unwrap_or_default())
            .chain(self.ready_listen.clone())
            .collect()
    }
}

impl Validate for GatewayFile {
    fn validate_options(&self) -> Result<()> {
        validate_common_options(&self.cluster, self)?;
        self.fabric.parse::<Fabric>()?;
        gateway::parse_etag_kind(&self.etag)?;
        gateway::parse_sigv2(&self.sigv2)?;
        gateway::direct_read_settings(self)?;
        gateway::validate_lifecycle_day(self.lifecycle_day)?;
        gateway::validate_bucket_log_interval(self.bucket_logs_every)?;
        if !["auto", "cpu", "gpu"].contains(&self.codec.as_str()) {
            codec::open_encoder(&self.codec)?;
        }
        require_min_size("pool", self.pool, POOL_BYTES_MIN)?;
        parse_tcp_entries("rdma_listen", &self.rdma_listen)?;
        self.client_limits(Machine::of_this_process())?;
        require_short_socket_paths("rdma_listen", &self.rdma_listen)?;
        if !self.rdma_listen.is_empty() {
            require_min_size("rdma_memory", self.rdma_memory, CLIENT_MEMORY_BYTES_MIN)?;
        }
        if let Some(proxies) = &self.proxies {
            proxies.to_trusted_proxies()?;
        }
        for section in self.events.iter().cloned() {
            EventsSection {
                token_file: None,
                ..section
            }
            .to_named_target()?;
        }
        for section in self.sign_in.iter().cloned() {
            SignInSection {
                client_secret_file: None,
                ..section
            }
            .to_config()?;
        }
        if let Some(section) = self.audit.clone() {
            AuditSection {
                token_file: None,
                ..section
            }
            .to_audit_config()?;
        }
        self.kms
            .iter()
            .try_for_each(|section| section.to_service_config().map(drop))
    }

    fn validate_on_host(&self, _: &Path) -> Result<()> {
        let config = gateway::gateway_config(self, &codec::open_encoder(&self.codec)?)?;
        tenfour_outbound::events::EventTargets::new(&config.events)?;
        gateway::build_http_config(self)?;
        gateway::build_admin_config(self)?;
        gateway::build_rdma_config(self)?;
        if let Some(tls) = &self.tls {
            tls.check()?;
        }
        if let Some(section) = &self.audit {
            section.to_audit_config()?;
            let audit_log_dir = section.file.as_deref().map(crate::files::parent_dir);
            ensure!(
                audit_log_dir.is_none_or(Path::is_dir),
                "invalid `file` option in [audit]: the directory that should contain the audit log does \
                 not exist"
            );
        }
        for section in &self.sign_in {
            section.to_config()?;
        }
        for address in self.console.iter().chain(&self.metrics) {
            resolve_listen_address(address)?;
        }
        require_local_addresses(&self.tcp_listen_addresses())
    }

    fn tcp_listen_addresses(&self) -> Vec<HostPort> {
        let rdma_addresses =
            parse_tcp_entries("rdma_listen", &self.rdma_listen).unwrap_or_default();
        let http_addresses = self
            .console
            .iter()
            .chain(&self.metrics)
            .chain([&self.listen]);
        http_addresses.cloned().chain(rdma_addresses).collect()
    }
}
