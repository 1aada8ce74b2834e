//! The directory of a single-machine cluster, which `tenfour up` creates once and then reuses.
//!
//! ```text
//! tenfour-data/
//!   cluster.toml      the `Plan`: addresses, number of nodes, region
//!   cluster.key       authenticates internal connections                 (0600)
//!   credentials       the root user's access and secret key              (0600)
//!   master.key        wraps the objects' encryption keys                 (0600)
//!   lock              held while a cluster runs here
//!   meta-1 .. meta-3  configuration and data of each metadata replica
//!   node-01 .. 14     configuration and data directory of each node
//!   gateway-1 ..      configuration of each gateway
//!   run               Unix sockets of the processes
//!   logs              one file per process
//! ```

mod create;
mod plan;

pub use plan::{add_nodes, node_dir, remove_node};

use crate::config::{
    self, AuditSection, ClusterSection, Credentials, DiskSection, EventsSection, GatewayFile,
    KmsSection, LocalClusterPlan, MetaFile, NodeFile, defaults,
};
use crate::connect::cluster_section_from_plan;
use crate::files::PathContext;
use crate::local::addresses::{
    assign_ips_round_robin, find_free_addresses, find_free_loopback_addresses,
};
use crate::local::console::{ConsoleListen, PortReservation};
use crate::local::fabric::FabricArguments;
use crate::local::keys;
use crate::local::lost_metadata::initialized_node_count;
use crate::local::rdma_endpoints::{RdmaEndpoints, rdma_endpoints};
use crate::mounts::require_declared_mounts_present;
use anyhow::{Context, Result, bail};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use tenfour_metadata_client::dir::create_private;
use tenfour_rdma::{Fabric, Provider};
use tenfour_report::units::{ByteSize, Period};
use tenfour_s3::TlsFiles;
use tenfour_types::HostPort;

/// Number of metadata replicas. With three, the cluster tolerates the loss of one.
const METADATA_REPLICAS: usize = 3;
/// Maximum length of a Unix socket path, in bytes.
const SOCKET_PATH_BYTES_MAX: usize = 100;

/// Options of a single-machine cluster.
#[derive(Clone, Debug)]
pub struct LocalClusterOptions {
    /// S3 address of the first gateway. Each further gateway uses the next port.
    pub s3_address: SocketAddr,
    /// Console address, served by the first gateway.
    pub console: ConsoleListen,
    /// RDMA address of the first gateway, if RDMA is enabled. Each further gateway uses the next
    /// port.
    pub rdma_address: Option<SocketAddr>,
    /// Whether nodes accept connections from RDMA clients and send the data of large reads directly
    /// to them, bypassing the gateway.
    pub direct_reads: bool,
    /// Certificate and private key for serving S3 over TLS.
    pub tls: Option<TlsFiles>,
    /// Number of nodes in a new cluster; 14 if `None`.
    pub node_count: Option<u32>,
    /// Number of gateways.
    pub gateway_count: u16,
    /// Region of a new cluster.
    pub region: Option<String>,
    /// Whether to accept any region although the cluster's plan does not.
    pub any_region: bool,
    /// Base domain for virtual-hosted-style requests.
    pub domain: Option<String>,
    /// Shard transport, node addresses and timeout scale.
    pub fabric: FabricArguments,
    /// Name of the ETag algorithm: "md5" or "fast".
    pub etag_algorithm: String,
    /// The gateways' erasure encoder: `auto`, `cpu`, `gpu`, or the name of a CPU encoder.
    pub codec: String,
    /// Size of each gateway's object cache.
    pub cache_size: ByteSize,
    /// Root credentials of a new cluster.
    pub credentials: Option<Credentials>,
    /// Size of the segment files in which nodes store shards.
    pub segment_size: ByteSize,
    /// Interval between metadata backups; 0 disables them.
    pub metadata_backup_every: Period,
    /// How long a "day" in lifecycle rules lasts.
    pub lifecycle_day: Period,
    pub encrypt_by_default: bool,
    /// Whether SSE-C keys are accepted over plain HTTP.
    pub sse_c_without_tls: bool,
    /// Which requests may use Signature Version 2: `off` (none), `presigned` (presigned URLs only)
    /// or `on` (all).
    pub sigv2_mode: String,
    /// Targets for bucket event notifications.
    pub event_targets: Vec<EventsSection>,
    /// Key services for SSE-KMS.
    pub kms: Vec<KmsSection>,
    pub audit_log_path: Option<PathBuf>,
    /// Master key file to use instead of the one in the cluster's directory.
    pub master_key_file: Option<PathBuf>,
}

impl LocalClusterOptions {
    /// Options for 14 nodes and one gateway on free ports, without periodic metadata backups. The
    /// gateway's cache is disabled, so that all reads reach the nodes.
    pub fn temporary(fabric: &FabricArguments, serves_rdma: bool) -> Result<Self> {
        let address_count = if serves_rdma { 2 } else { 1 };
        let mut free_addresses = find_free_loopback_addresses(address_count, &[])?.into_iter();
        Ok(Self {
            s3_address: free_addresses
                .next()
                .context("failed to find a free TCP port for the temporary cluster")?,
            console: ConsoleListen::Disabled,
            rdma_address: free_addresses.next(),
            direct_reads: false,
            tls: None,
            node_count: None,
            gateway_count: 1,
            region: None,
            any_region: false,
            domain: None,
            fabric: fabric.clone(),
            etag_algorithm: "md5".to_owned(),
            codec: "auto".to_owned(),
            credentials: None,
            segment_size: ByteSize::from_mib(64),
            cache_size: ByteSize::default(),
            metadata_backup_every: Period::default(),
            lifecycle_day: defaults::lifecycle_day(),
            encrypt_by_default: false,
            sse_c_without_tls: false,
            sigv2_mode: defaults::sigv2(),
            event_targets: Vec::new(),
            audit_log_path: None,
            master_key_file: None,
            kms: Vec::new(),
        })
    }
}

/// The directory and settings of a single-machine cluster. The directory stays locked while this
/// value exists.
pub struct ClusterLayout {
    pub cluster_dir: PathBuf,
    pub plan: LocalClusterPlan,
    /// The root user's keys.
    pub credentials: Credentials,
    console_address_and_reservation: Option<(SocketAddr, Option<PortReservation>)>,
    options: LocalClusterOptions,
    master_key_file: Option<PathBuf>,
    _dir_lock: File,
}

impl ClusterLayout {
    /// Opens or creates the cluster in `cluster_dir`, and writes the configuration of every
    /// process.
    pub fn open_or_create(cluster_dir: &Path, options: LocalClusterOptions) -> Result<Self> {
        if options.s3_address.port() == 0
            || options
                .s3_address
                .port()
                .checked_add(options.gateway_count.saturating_sub(1))
                .is_none()
        {
            bail!(
                "invalid --s3 {}: the port must be the first of {} consecutive ports, one per gateway",
                options.s3_address,
                options.gateway_count
            );
        }
        if !cluster_dir.join("cluster.toml").exists() {
            require_declared_mounts_present(cluster_dir)?;
        }
        fs::create_dir_all(cluster_dir)
            .with_context(|| format!("failed to create {}", cluster_dir.display()))?;
        let cluster_dir = cluster_dir.canonicalize().with_path(cluster_dir)?;
        let lock = lock_cluster_dir(&cluster_dir)?;
        let plan_path = cluster_dir.join("cluster.toml");
        let plan = if plan_path.exists() {
            let plan: LocalClusterPlan = config::read_toml_file(&plan_path)?;
            plan::check_options_match_cluster(&plan, &options, &cluster_dir)?;
            plan
        } else {
            create::create_cluster(&cluster_dir, &options)?
        };
        let credentials = config::read_toml_file(&cluster_dir.join("credentials"))?;
        let master_key_file =
            keys::ensure_master_key_file(&cluster_dir, options.master_key_file.as_deref())?;
        let mut layout = Self {
            cluster_dir,
            plan,
            credentials,
            console_address_and_reservation: None,
            options,
            master_key_file,
            _dir_lock: lock,
        };
        layout.console_address_and_reservation = layout
            .options
            .console
            .choose_address(&layout.fixed_listen_addresses()?);
        layout.write_all_configs()?;
        Ok(layout)
    }

    /// Returns the console's address, if it is enabled.
    pub fn console_address(&self) -> Option<SocketAddr> {
        self.console_address_and_reservation
            .as_ref()
            .map(|(address, _)| *address)
    }

    /// Returns the names of all metadata replicas, in order.
    pub fn replica_names(&self) -> Vec<String> {
        (1..=self.plan.metadata.len())
            .map(|number| format!("meta-{number}"))
            .collect()
    }
    /// Returns the names of all nodes, in order.
    pub fn node_names(&self) -> Vec<String> {
        self.plan.node_ids().into_iter().map(node_name).collect()
    }
    /// Returns the names of all gateways, in order.
    pub fn gateway_names(&self) -> Vec<String> {
        (1..=self.options.gateway_count)
            .map(|number| format!("gateway-{number}"))
            .collect()
    }
    /// Returns the gateways' S3 addresses, in order.
    pub fn s3_addresses(&self) -> Vec<SocketAddr> {
        let first_address = self.options.s3_address;
        (0..self.options.gateway_count)
            .map(|offset| {
                SocketAddr::new(
                    first_address.ip(),
                    first_address.port().saturating_add(offset),
                )
            })
            .collect()
    }
    /// Returns the S3 addresses as URLs.
    pub fn s3_endpoints(&self) -> Vec<String> {
        let scheme = if self.options.tls.is_some() {
            "https"
        } else {
            "http"
        };
        self.s3_addresses()
            .iter()
            .map(|address| format!("{scheme}://{address}"))
            .collect()
    }
    /// Returns the gateways' RDMA endpoints in order, or an empty list if RDMA is disabled.
    pub fn gateway_rdma_endpoints(&self) -> Result<Vec<RdmaEndpoints>> {
        Ok(rdma_endpoints(
            self.options.rdma_address,
            &self.gateway_names(),
            &create_socket_dir(&self.cluster_dir, &self.plan)?,
        ))
    }
    /// Returns the cluster's fixed listen addresses: S3, RDMA and metadata.
    fn fixed_listen_addresses(&self) -> Result<Vec<SocketAddr>> {
        let rdma_addresses = self
            .gateway_rdma_endpoints()?
            .into_iter()
            .map(|endpoint| endpoint.address);
        Ok(self
            .s3_addresses()
            .into_iter()
            .chain(rdma_addresses)
            .chain(self.plan.metadata.iter().copied())
            .collect())
    }
    /// Returns the path of a process's configuration file.
    pub fn config_file(&self, process_name: &str) -> PathBuf {
        self.cluster_dir.join(process_name).join("config.toml")
    }
    /// Returns the path of a process's log file.
    pub fn log_file(&self, process_name: &str) -> PathBuf {
        self.cluster_dir
            .join("logs")
            .join(format!("{process_name}.log"))
    }
    /// Returns the `[cluster]` section common to all processes.
    pub fn cluster_section(&self) -> ClusterSection {
        cluster_section_from_plan(
            &self.cluster_dir,
            &self.plan,
            self.options.fabric.timeout_scale,
        )
    }

    fn write_all_configs(&self) -> Result<()> {
        let socket_directory = create_socket_dir(&self.cluster_dir, &self.plan)?;
        let log_dir = self.cluster_dir.join("logs");
        fs::create_dir_all(&log_dir).with_path(&log_dir)?;
        for (replica_id, replica_name) in (1u64..).zip(self.replica_names()) {
            let replica_config = self.build_replica_config(replica_id);
            if replica_config.bootstrap {
                self.remove_bootstrap_markers(&replica_name, &replica_config.dir)?;
            }
            self.write_process_config(&replica_name, &replica_config)?;
        }
        self.write_node_configs(&self.plan.node_ids(), &socket_directory)?;
        let mut rdma_endpoints = self.gateway_rdma_endpoints()?.into_iter();
        for (address, gateway_name) in self.s3_addresses().into_iter().zip(self.gateway_names()) {
            let rdma_listen_option = rdma_endpoints
                .next()
                .map(|endpoint| endpoint.to_listen_option())
                .unwrap_or_default();
            let mut gateway_config =
                self.build_gateway_config(&gateway_name, address, &socket_directory);
            gateway_config.rdma_listen = rdma_listen_option;
            self.write_process_config(&gateway_name, &gateway_config)?;
        }
        Ok(())
    }

    fn write_node_configs(&self, node_ids: &[u32], socket_directory: &Path) -> Result<()> {
        for (node_id, listen_endpoints) in node_ids
            .iter()
            .zip(self.shard_listen_endpoints(node_ids, socket_directory)?)
        {
            self.write_process_config(
                &node_name(*node_id),
                &self.build_node_config(*node_id, listen_endpoints, socket_directory),
            )?;
        }
        Ok(())
    }

    fn write_process_config<T: Serialize>(
        &self,
        process_name: &str,
        process_config: &T,
    ) -> Result<()> {
        create_private(&self.cluster_dir.join(process_name))?;
        config::write_private_toml(&self.config_file(process_name), process_config)
    }

    fn build_replica_config(&self, replica_id: u64) -> MetaFile {
        let addresses_by_replica_id = (1u64..).zip(self.plan.metadata.iter().copied());
        let peers: BTreeMap<u64, HostPort> = addresses_by_replica_id
            .map(|(replica_id, address)| (replica_id, address.into()))
            .collect();
        MetaFile {
            cluster: self.cluster_section(),
            id: replica_id,
            rack: None,
            physical_host: None,
            listen: peers
                .get(&replica_id)
                .cloned()
                .unwrap_or_else(|| (Ipv4Addr::LOCALHOST, 0).into()),
            peers: peers
                .into_iter()
                .map(|(replica_id, address)| (replica_id.to_string(), address))
                .collect(),
            dir: meta_dir(&self.cluster_dir, replica_id),
            index_groups: defaults::index_groups(),
            bootstrap: replica_id == 1
                && initialized_node_count(&self.cluster_dir, &self.node_names()) == 0,
            replace_lost: true,
            replaces: None,
            node_suspect_after_ms: None,
            node_down_after_ms: defaults::down_after(),
            node_out_after_ms: defaults::out_after(),
            gateway_out_after_ms: defaults::gateway_out_after(),
            log_archive: defaults::log_archive(),
            credentials_file: Some(self.cluster_dir.join("credentials")),
            ready_listen: None,
            log_level: None,
            log_format: None,
        }
    }

    /// Returns the endpoints on which each node listens for shard traffic. A node gets a Unix
    /// socket path, a network address, or both.
    fn shard_listen_endpoints(
        &self,
        node_ids: &[u32],
        socket_directory: &Path,
    ) -> Result<Vec<Vec<String>>> {
        let fabric = self.options.fabric.fabric;
        let mut endpoints_per_node = vec![Vec::new(); node_ids.len()];
        if matches!(fabric, Fabric::Auto | Fabric::Only(Provider::Shm)) {
            for (endpoints_of_node, node_id) in endpoints_per_node.iter_mut().zip(node_ids) {
                endpoints_of_node.push(
                    socket_directory
                        .join(node_name(*node_id))
                        .with_extension("sock")
                        .display()
                        .to_string(),
                );
            }
        }
        if fabric != Fabric::Only(Provider::Shm) {
            // Assign addresses by node id, so that a node added later continues the round-robin
            // order.
            let ips_by_node_index = assign_ips_round_robin(
                &self.options.fabric.node_addresses,
                node_ids.iter().max().map_or(0, |max_id| *max_id as usize),
            );
            let node_ips: Vec<_> = node_ids
                .iter()
                .filter_map(|node_id| ips_by_node_index.get(*node_id as usize - 1).copied())
                .collect();
            let reserved_addresses = [&self.plan.metadata[..], &self.s3_addresses()].concat();
            for (endpoints_of_node, address) in endpoints_per_node
                .iter_mut()
                .zip(find_free_addresses(&node_ips, &reserved_addresses)?)
            {
                endpoints_of_node.push(address.to_string());
            }
        }
        Ok(endpoints_per_node)
    }

    /// Returns a node's `client_listen` option, which says where RDMA clients connect for direct
    /// reads. It lists the node's IP address with port 0 (any free port), and a Unix socket.
    fn node_client_listen_option(&self, node_id: u32, socket_directory: &Path) -> Vec<String> {
        let node_ips =
            assign_ips_round_robin(&self.options.fabric.node_addresses, node_id as usize);
        let network_address = node_ips
            .last()
            .map(|ip| SocketAddr::new(*ip, 0).to_string());
        let socket_path = socket_directory
            .join(node_name(node_id))
            .with_extension("s3");
        network_address
            .into_iter()
            .chain([socket_path.display().to_string()])
            .collect()
    }

    fn build_node_config(
        &self,
        node_id: u32,
        listen_endpoints: Vec<String>,
        socket_directory: &Path,
    ) -> NodeFile {
        let direct_reads = self.options.direct_reads;
        NodeFile {
            cluster: self.cluster_section(),
            id: node_id,
            rack: defaults::rack(),
            physical_host: None,
            fabric: self.options.fabric.fabric.to_string(),
            listen: listen_endpoints,
            disks: vec![DiskSection {
                id: node_id,
                automatic_id: false,
                dir: disk_dir(&self.cluster_dir, node_id),
                capacity: Some(self.plan.node_capacity),
                replace_lost: true,
            }],
            // Use a smaller shard buffer pool than the default, because all nodes share this
            // machine's memory.
            staging: Some(ByteSize::from_mib(96)),
            client_listen: if direct_reads {
                self.node_client_listen_option(node_id, socket_directory)
            } else {
                Vec::new()
            },
            client_memory: direct_reads.then(|| ByteSize::from_mib(128)),
            client_token_memory: ByteSize::default(),
            client_connections_max: None,
            segment: self.options.segment_size,
            repair_memory: defaults::repair_memory(),
            repair_bandwidth: defaults::repair_bandwidth(),
            collect_rate: defaults::collect_rate(),
            compact_bandwidth: defaults::compact_bandwidth(),
            scrub_cycle_hours: defaults::scrub_cycle(),
            scrub_bandwidth: defaults::scrub_bandwidth(),
            rebalance_bandwidth: defaults::rebalance_bandwidth(),
            ready_listen: None,
            log_level: None,
            log_format: None,
        }
    }

    fn build_gateway_config(
        &self,
        gateway_name: &str,
        listen_address: SocketAddr,
        socket_directory: &Path,
    ) -> GatewayFile {
        GatewayFile {
            cluster: self.cluster_section(),
            name: Some(gateway_name.to_owned()),
            listen: listen_address.into(),
            console: self
                .console_address()
                .filter(|_| gateway_name == "gateway-1")
                .map(Into::into),
            drain: defaults::drain(),
            rdma_listen: Vec::new(),
            rdma_memory: defaults::rdma_memory(),
            rdma_token_memory: defaults::token_memory(),
            rdma_address: None,
            rdma_dc_key: None,
            rdma_encryption: self.options.fabric.wire_encryption,
            rdma_trusted_network: false,
            handles_per_user: None,
            pinned_per_user: None,
            one_sided_memory: None,
            one_sided_objects: None,
            rdma_shm_memory: None,
            rdma_connections_max: None,
            rdma_connections_per_user: None,
            direct_read_min: None,
            direct_read_window: None,
            connections_max: defaults::connections(),
            region: self.plan.region.clone(),
            any_region: self.plan.any_region || self.options.any_region,
            domain: self.options.domain.clone(),
            fabric: self.options.fabric.fabric.to_string(),
            etag: self.options.etag_algorithm.clone(),
            pool: defaults::pool(),
            cache: self.options.cache_size,
            codec: self.options.codec.clone(),
            node_down_after_ms: defaults::down_after(),
            counters: Some(
                socket_directory
                    .join(gateway_name)
                    .with_extension("counters"),
            ),
            metrics: None,
            metrics_buckets: 0,
            log_level: None,
            log_format: None,
            tracing: None,
            metadata_backup_every: self.options.metadata_backup_every,
            metadata_backups_kept: defaults::backups_kept(),
            lifecycle_day: self.options.lifecycle_day,
            encrypt: self.options.encrypt_by_default,
            sse_c_without_tls: self.options.sse_c_without_tls,
            sigv2: self.options.sigv2_mode.clone(),
            tls: self.options.tls.clone(),
            local_identity_providers: false,
            identity_providers: Vec::new(),
            sign_in: Vec::new(),
            proxies: None,
            master_key_file: self.master_key_file.clone(),
            bucket_logs_every: defaults::bucket_logs_every(),
            events: self.options.event_targets.clone(),
            kms: self.options.kms.clone(),
            audit: self.options.audit_log_path.as_deref().map(|log_path| {
                AuditSection::for_file(gateway_audit_log_path(log_path, gateway_name))
            }),
        }
    }
}

/// Returns a gateway's audit log path. The first gateway uses `log_path`; the others prefix the
/// file name with their own name, as in `gateway-2-audit.log`.
fn gateway_audit_log_path(log_path: &Path, gateway_name: &str) -> PathBuf {
    let file_name = log_path.file_name().unwrap_or_default().to_string_lossy();
    if gateway_name == "gateway-1" {
        log_path.to_owned()
    } else {
        log_path.with_file_name(format!("{gateway_name}-{file_name}"))
    }
}

fn node_name(node_id: u32) -> String {
    format!("node-{node_id:02}")
}

pub(crate) fn meta_dir(cluster_dir: &Path, replica_id: u64) -> PathBuf {
    cluster_dir.join(format!("meta-{replica_id}")).join("data")
}

pub(crate) fn disk_dir(cluster_dir: &Path, node_id: u32) -> PathBuf {
    node_dir(cluster_dir, node_id).join("target")
}

/// Returns the Unix sockets on which the gateways of the cluster in `cluster_dir` serve their
/// metrics.
pub fn metrics_sockets(cluster_dir: &Path) -> Result<Vec<PathBuf>> {
    let plan = config::read_toml_file(&cluster_dir.join("cluster.toml"))?;
    let socket_directory = socket_dir(&cluster_dir.canonicalize().with_path(cluster_dir)?, &plan);
    let entries = match fs::read_dir(&socket_directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_path(&socket_directory)?,
    };
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    Ok(paths
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "counters")
        })
        .collect())
}

/// Locks the cluster's directory against other processes until the returned file is dropped.
pub fn lock_cluster_dir(cluster_dir: &Path) -> Result<File> {
    let path = cluster_dir.join("lock");
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .with_path(&path)?;
    if file.try_lock().is_err() {
        bail!(
            "a cluster is already running in {}; stop it first, or choose another directory with \
             --data",
            cluster_dir.display()
        );
    }
    Ok(file)
}

/// Returns the directory for the cluster's Unix sockets. This is normally `run` in the cluster's
/// directory. If that would make the socket paths too long, it is `tenfour-<cluster id>` in the
/// system's temporary directory.
fn socket_dir(cluster_dir: &Path, plan: &LocalClusterPlan) -> PathBuf {
    let run_dir = cluster_dir.join("run");
    if run_dir.join("node-00.sock").as_os_str().len() <= SOCKET_PATH_BYTES_MAX {
        run_dir
    } else {
        std::env::temp_dir().join(format!("tenfour-{}", plan.cluster))
    }
}

/// Creates the directory that `socket_dir` returns, and returns its path. Only the process that
/// runs the cluster may call this.
fn create_socket_dir(cluster_dir: &Path, plan: &LocalClusterPlan) -> Result<PathBuf> {
    let dir = socket_dir(cluster_dir, plan);
    create_private(&dir).context("failed to create the directory for the cluster's sockets")?;
    Ok(dir)
}
