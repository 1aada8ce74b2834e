//! Configuration files of the node, metadata and gateway processes.

use super::{
    AuditSection, ClusterSection, EventsSection, IdentityProviderSection, KmsSection,
    ProxiesSection, SignInSection, TracingSection, defaults, is_default,
};
use crate::files::filesystem_size_bytes;
use crate::log::LogFormat;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use tenfour_report::units::{ByteSize, Period};
use tenfour_s3::TlsFiles;
use tenfour_types::{HostPort, WireEncryption};

/// The configuration file of `tenfour node --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFile {
    pub cluster: ClusterSection,
    /// The node id, unique in the cluster and starting at 1.
    pub id: u32,
    /// The node's rack, which is its failure domain.
    #[serde(default = "defaults::rack")]
    pub rack: String,
    /// Name of the machine that the node runs on. Nodes with the same name are lost together. By
    /// default, nodes share a host if they run on the same kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub physical_host: Option<String>,
    /// Transport for shard data: `auto`, `verbs` (RDMA), `shm` (shared memory) or `tcp`. Entries of
    /// `listen` that this transport cannot use are ignored.
    #[serde(default = "defaults::fabric")]
    pub fabric: String,
    /// Endpoints to listen on. Each is one of:
    ///
    /// - an address with a port, for `verbs` and `tcp`;
    /// - an absolute socket path, for `shm`;
    /// - an endpoint with a transport prefix, such as `tcp:10.0.0.4:9201`;
    /// - `auto:PORT`, which expands to the addresses of all active RDMA ports.
    pub listen: Vec<String>,
    /// The node's disks, one `[[target]]` section each.
    #[serde(rename = "target")]
    pub disks: Vec<DiskSection>,
    /// Size of the RDMA-registered buffer pool for incoming and outgoing shards. The default is 64MiB
    /// for each disk, and at least 256MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staging: Option<ByteSize>,
    /// Listen addresses for direct reads, in the same syntax as `listen`. In a direct read, an SDK
    /// client receives data from this node instead of through a gateway. Disabled by default.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub client_listen: Vec<String>,
    /// RDMA-registered memory for direct reads through `client_listen`, in addition to `staging`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_memory: Option<ByteSize>,
    /// Maximum number of direct readers at each address of `client_listen`, per transport.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_connections_max: Option<usize>,
    /// RDMA-registered memory for direct reads by HTTP clients that send `x-amz-rdma-token`; 0
    /// disables these reads. The node writes to such clients over the Dynamically Connected (DC)
    /// transport.
    #[serde(default, skip_serializing_if = "is_default")]
    pub client_token_memory: ByteSize,
    /// Size of the segment files in which shards are stored.
    #[serde(default = "defaults::segment")]
    pub segment: ByteSize,
    /// RDMA-registered memory for repair. It is allocated only while there is repair work.
    #[serde(default = "defaults::repair_memory")]
    pub repair_memory: ByteSize,
    /// Limit on repair reads from other nodes, in bytes per second; 0 for unlimited.
    #[serde(default = "defaults::repair_bandwidth")]
    pub repair_bandwidth: ByteSize,
    /// Limit on the number of stored shards that garbage collection checks per second; 0 for
    /// unlimited.
    #[serde(default = "defaults::collect_rate")]
    pub collect_rate: u64,
    /// Limit on compaction per disk, in bytes per second; 0 for unlimited.
    #[serde(default = "defaults::compact_bandwidth")]
    pub compact_bandwidth: ByteSize,
    /// Length of a scrub cycle, in hours. Each cycle checks every shard once. If 0, scrubs run only
    /// when started with `tenfour admin scrub`.
    #[serde(default = "defaults::scrub_cycle")]
    pub scrub_cycle_hours: u64,
    /// Limit on scrub reads per disk, in bytes per second; 0 for unlimited.
    #[serde(default = "defaults::scrub_bandwidth")]
    pub scrub_bandwidth: ByteSize,
    /// Limit on this node's reads for rebalancing when the cluster grows or shrinks, in bytes per
    /// second; 0 for unlimited.
    #[serde(default = "defaults::rebalance_bandwidth")]
    pub rebalance_bandwidth: ByteSize,
    /// HTTP address of the readiness endpoint, `/-/ready`; disabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_listen: Option<HostPort>,
    /// Log filter, in the same syntax as the `TENFOUR_LOG` environment variable. It overrides that
    /// variable, and is reloaded on SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_level: Option<String>,
    /// Log format: `text` or `json`. Reloaded on SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_format: Option<LogFormat>,
}

impl NodeFile {
    pub fn staging_size(&self) -> ByteSize {
        let size_for_disks = ByteSize::from_mib(64 * self.disks.len() as u64);
        self.staging
            .unwrap_or(size_for_disks.max(defaults::staging()))
    }

    /// Returns `client_memory`, or its default.
    pub fn client_memory_bytes(&self) -> usize {
        self.client_memory.map_or(
            tenfour_node::config::DIRECT_READ_BYTES_DEFAULT,
            ByteSize::as_usize,
        )
    }
}

/// A `[[target]]` section, which configures one disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskSection {
    /// The disk id, unique in the cluster and never reused; 0 lets the node choose it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub id: u32,
    /// Whether a nonzero `id` is only a preference. If true, `id` applies only to a new disk. An
    /// existing disk keeps the id in its superblock. A disk that replaces a lost one gets an unused
    /// id.
    #[serde(default, skip_serializing_if = "is_default")]
    pub automatic_id: bool,
    /// The disk's data directory. In production, it should have a file system of its own.
    #[serde(rename = "folder")]
    pub dir: PathBuf,
    /// Maximum space to use; by default, the size of the file system.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "deserialize_capacity"
    )]
    pub capacity: Option<ByteSize>,
    /// Whether an empty directory means that the disk was lost. If set, the node immediately
    /// reinitializes such a directory as a new disk, with an id assigned by the metadata service.
    /// Do not set this if the directory could be empty because its disk is not mounted.
    #[serde(default)]
    pub replace_lost: bool,
}

impl DiskSection {
    /// Returns whether the node chooses the disk's id, rather than the operator.
    pub fn has_automatic_id(&self) -> bool {
        self.automatic_id || self.id == 0
    }

    /// Returns the configured capacity, or else the size of the directory's file system.
    pub fn capacity_bytes(&self) -> u64 {
        let filesystem_bytes = || {
            let dir = std::path::absolute(&self.dir).ok()?;
            dir.ancestors()
                .find_map(|ancestor| filesystem_size_bytes(ancestor).ok())
        };
        self.capacity
            .map(|capacity| capacity.0)
            .or_else(filesystem_bytes)
            .unwrap_or(0)
    }
}

/// Parses a disk's capacity. Rejects values below 1 MB, which most likely lack a unit.
pub fn parse_capacity(text: &str) -> anyhow::Result<ByteSize> {
    check_minimum_capacity(text.parse()?).map_err(anyhow::Error::msg)
}

fn check_minimum_capacity(capacity: ByteSize) -> Result<ByteSize, String> {
    match capacity.0 {
        bytes @ ..1_000_000 => Err(format!(
            "a capacity of {bytes} bytes is too small: add a unit, as in \"18TB\" or \"500GiB\", \
             or omit the capacity to use the whole file system"
        )),
        _ => Ok(capacity),
    }
}

fn deserialize_capacity<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<ByteSize>, D::Error> {
    let capacity = check_minimum_capacity(ByteSize::deserialize(deserializer)?);
    capacity.map(Some).map_err(serde::de::Error::custom)
}

/// The configuration file of `tenfour meta --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetaFile {
    /// The cluster's settings. Metadata replicas ignore the `metadata` list in this section.
    pub cluster: ClusterSection,
    /// The replica id, starting at 1 and never reused.
    pub id: u64,
    /// Listen address for peers and clients.
    pub listen: HostPort,
    /// Addresses of all replicas by id, including this one.
    pub peers: BTreeMap<String, HostPort>,
    /// The data directory.
    #[serde(rename = "folder")]
    pub dir: PathBuf,
    /// The rack of this replica's host. `tenfour status` needs it to tell whether a rack may be lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// Name of the machine that the replica runs on, as for nodes. `tenfour status` warns if one
    /// host has the majority of the replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub physical_host: Option<String>,
    /// Number of Raft groups that hold object metadata. Group 0, which holds the cluster
    /// configuration, is not counted.
    #[serde(default = "defaults::index_groups")]
    pub index_groups: u16,
    /// Whether this replica may bootstrap the cluster. Set this option on exactly one replica. It
    /// has no effect once the cluster exists.
    #[serde(default)]
    pub bootstrap: bool,
    /// Whether the replica rejoins automatically under a new id if its data is lost or damaged.
    #[serde(default)]
    pub replace_lost: bool,
    /// Id of a permanently lost replica. On startup, this replica replaces the lost one as a Raft
    /// voter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<u64>,
    /// Milliseconds without a heartbeat after which a node is marked suspect; half of
    /// `node_down_after_ms` by default.
    pub node_suspect_after_ms: Option<u64>,
    /// Milliseconds without a heartbeat after which a node is marked down.
    #[serde(default = "defaults::down_after")]
    pub node_down_after_ms: u64,
    /// Milliseconds without a heartbeat after which a node is marked out and its shards are rebuilt
    /// elsewhere; 0 for never.
    #[serde(default = "defaults::out_after")]
    pub node_out_after_ms: u64,
    /// Milliseconds without a heartbeat after which a gateway is marked out; 0 for never. Until a
    /// gateway is marked out, garbage collection keeps deleted data that it could still be reading.
    #[serde(default = "defaults::gateway_out_after")]
    pub gateway_out_after_ms: u64,
    /// Maximum size of the archive of old Raft log entries, from which lagging replicas catch up.
    /// The archive stays smaller if free disk space is low. Set this to 0 to disable the archive.
    #[serde(default = "defaults::log_archive")]
    pub log_archive: ByteSize,
    /// File with the root user's keys (`access_key`, `secret_key`), used at bootstrap.
    pub credentials_file: Option<PathBuf>,
    /// HTTP address of the readiness endpoint, `/-/ready`; disabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_listen: Option<HostPort>,
    /// Log filter, in the same syntax as the `TENFOUR_LOG` environment variable. It overrides that
    /// variable, and is reloaded on SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_level: Option<String>,
    /// Log format: `text` or `json`. Reloaded on SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_format: Option<LogFormat>,
}

/// The configuration file of `tenfour gateway --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatewayFile {
    pub cluster: ClusterSection,
    /// The gateway's name, which must be unique in the cluster and stable across restarts. Defaults
    /// to the host name and `listen`.
    pub name: Option<String>,
    /// Listen address for S3.
    pub listen: HostPort,
    /// Listen address for the console; disabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console: Option<HostPort>,
    /// How long the gateway keeps serving after SIGTERM. During that time `/-/ready` reports not
    /// ready, so that load balancers can take the gateway out of rotation.
    #[serde(default = "defaults::drain")]
    pub drain: Period,
    /// Listeners for S3 over RDMA: addresses with a port (9100 by convention), absolute socket
    /// paths for local clients, or endpoints such as `verbs:10.0.0.4:9100`. Disabled by default.
    #[serde(default)]
    pub rdma_listen: Vec<String>,
    /// RDMA-registered memory for the clients of `rdma_listen`, in addition to `pool`.
    #[serde(default = "defaults::rdma_memory")]
    pub rdma_memory: ByteSize,
    /// Memory for further `shm` clients, once their part of `rdma_memory` is used up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rdma_shm_memory: Option<ByteSize>,
    /// Maximum number of connections to `rdma_listen`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rdma_connections_max: Option<usize>,
    /// Maximum number of one user's connections to `rdma_listen`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rdma_connections_per_user: Option<usize>,
    /// The part of `rdma_memory` that is set aside for HTTP requests whose bodies are transferred
    /// by RDMA (`x-amz-rdma-token`); 0 disables such requests.
    #[serde(default = "defaults::token_memory")]
    pub rdma_token_memory: ByteSize,
    /// Restricts the transfers of HTTP requests with `x-amz-rdma-token` to the RDMA port that has
    /// this address. By default, each client is served on the port that reaches it.
    pub rdma_address: Option<String>,
    /// The key of the RDMA Dynamically Connected (DC) transport (a 64-bit number, unrelated to S3
    /// keys), for clients that use NVIDIA's cuObject library. Must match the clients'
    /// `rdma_dc_key`, and has the same default.
    pub rdma_dc_key: Option<u64>,
    /// Whether to encrypt `tcp` connections from clients to `rdma_listen`: `auto`, `always` or
    /// `never`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rdma_encryption: WireEncryption,
    /// Let RDMA clients on other hosts verify transferred data with a CRC instead of BLAKE3. A CRC
    /// costs less CPU time, and detects corruption but not tampering.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rdma_trusted_network: bool,
    /// Maximum number of object handles (open objects) that one user may hold on this gateway.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handles_per_user: Option<u64>,
    /// Maximum total size in bytes of the objects that one user holds open on this gateway. An
    /// object counts once per handle.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pinned_per_user: Option<ByteSize>,
    /// Memory for caching open objects, so that clients can fetch them with one-sided RDMA READs
    /// without sending a request. Set this to 0 to disable one-sided reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub one_sided_memory: Option<ByteSize>,
    /// Maximum number of objects in `one_sided_memory`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub one_sided_objects: Option<usize>,
    /// Minimum size of a direct read. In a direct read, nodes that have `client_listen` send the
    /// data straight to the client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub direct_read_min: Option<ByteSize>,
    /// Maximum bytes of direct reads in flight to one client; 0 disables direct reads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub direct_read_window: Option<ByteSize>,
    /// Maximum number of concurrent HTTP connections.
    #[serde(default = "defaults::connections")]
    pub connections_max: usize,
    /// The S3 region of the cluster. Clients must sign for it, unless `any_region` is set.
    #[serde(default = "defaults::region")]
    pub region: String,
    /// Accept signatures, and location constraints of new buckets, that name any region. Responses
    /// and policy conditions still use `region`. `tenfour config new` sets this option.
    #[serde(default, skip_serializing_if = "is_default")]
    pub any_region: bool,
    /// Base domain for virtual-hosted-style requests. Without it, only path-style requests work.
    pub domain: Option<String>,
    /// Transport for shards between the gateway and the nodes: `auto`, `verbs`, `shm` or `tcp`.
    #[serde(default = "defaults::fabric")]
    pub fabric: String,
    /// Size of the RDMA-registered buffer pool for stripes that are being read or written.
    #[serde(default = "defaults::pool")]
    pub pool: ByteSize,
    /// Size of the cache for frequently read object data; 0 disables it. `auto` means one eighth of
    /// the machine's memory, or of the cgroup's memory limit if that is lower.
    #[serde(
        default = "defaults::cache",
        deserialize_with = "super::memory::deserialize_cache_size"
    )]
    pub cache: ByteSize,
    /// The erasure encoder: `auto`, `cpu`, `gpu`, or the name of a CPU encoder
    /// (`tenfour bench encode` lists them).
    #[serde(default = "defaults::codec")]
    pub codec: String,
    /// How ETags are computed: `md5`, or `fast` for an ETag that costs no CPU time but is not an
    /// MD5.
    #[serde(default = "defaults::etag")]
    pub etag: String,
    /// Milliseconds after which the gateway stops sending requests to an unresponsive node.
    #[serde(default = "defaults::down_after")]
    pub node_down_after_ms: u64,
    /// Path of a Unix socket that serves the gateway's internal metrics; disabled by default. Only
    /// the user who owns the socket can read them.
    pub counters: Option<PathBuf>,
    /// Address of the unauthenticated Prometheus endpoint, `/metrics`; disabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<HostPort>,
    /// Maximum number of S3 buckets with per-bucket metrics; 0 disables per-bucket metrics.
    #[serde(default, skip_serializing_if = "is_default")]
    pub metrics_buckets: usize,
    /// Log filter, in the same syntax as the `TENFOUR_LOG` environment variable. It overrides that
    /// variable, and is reloaded on SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_level: Option<String>,
    /// Log format: `text` or `json`. Reloaded on SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_format: Option<LogFormat>,
    /// Export of request traces; disabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tracing: Option<TracingSection>,
    /// Interval between metadata backups; 0 disables backups on this gateway.
    #[serde(default = "defaults::backup_every")]
    pub metadata_backup_every: Period,
    /// Retention period of metadata backups. Must be the same on all gateways.
    #[serde(default = "defaults::backups_kept")]
    pub metadata_backups_kept: Period,
    /// Length of a day in lifecycle rules; shorten it only for testing. Must be the same on all
    /// gateways.
    #[serde(default = "defaults::lifecycle_day")]
    pub lifecycle_day: Period,
    /// Encrypt objects with SSE-S3 unless the request or bucket specifies encryption. Must be the
    /// same on all gateways.
    #[serde(default)]
    pub encrypt: bool,
    /// Accept SSE-C keys over plain HTTP, where anyone on the network path can read them. Use this
    /// only in tests, or behind a TLS-terminating proxy.
    #[serde(default)]
    pub sse_c_without_tls: bool,
    /// Which requests may be signed with SigV2: `off`, `presigned` or `on`.
    #[serde(default = "defaults::sigv2")]
    pub sigv2: String,
    /// TLS certificate and key. Without them, S3 is served over plain HTTP.
    pub tls: Option<TlsFiles>,
    /// Allow the host names of identity providers to resolve to loopback and link-local addresses.
    #[serde(default, skip_serializing_if = "is_default")]
    pub local_identity_providers: bool,
    /// Connection settings of identity providers that use a private CA or require a bearer token.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub identity_providers: Vec<IdentityProviderSection>,
    /// Identity providers for console sign-in; none by default.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sign_in: Vec<SignInSection>,
    /// Trusted load balancers in front of the gateway; none by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxies: Option<ProxiesSection>,
    /// File with the master keys, which wrap the cluster's encryption keys. Each line holds one
    /// key, as 64 hexadecimal digits. If unset, the master keys come from the systemd credential
    /// `tenfour-master-key` or from `TENFOUR_MASTER_KEY`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master_key_file: Option<PathBuf>,
    /// Interval at which buffered S3 server access logs are written to their target buckets.
    #[serde(default = "defaults::bucket_logs_every")]
    pub bucket_logs_every: Period,
    /// Targets for bucket notifications.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<EventsSection>,
    /// External key management services for SSE-KMS; none by default.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kms: Vec<KmsSection>,
    /// The audit log; disabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit: Option<AuditSection>,
}

/// The logging options of a process's configuration file.
pub trait LogOptions {
    fn log_level(&self) -> Option<&str>;
    fn log_format(&self) -> Option<LogFormat>;
}

macro_rules! impl_log_options {
    ($($file:ident)*) => {$(
        impl LogOptions for $file {
            fn log_level(&self) -> Option<&str> {
                self.log_level.as_deref()
            }
            fn log_format(&self) -> Option<LogFormat> {
                self.log_format
            }
        }
    )*};
}

impl_log_options!(MetaFile NodeFile GatewayFile);

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::TimeScale;

    #[test]
    fn unknown_option_is_named_in_error() {
        let text = "id = 1\nlisten = []\ntarget = []\nstagging = \"1MiB\"\n[cluster]\nid = \
             \"\"\nkey_file = \"k\"\nmetadata = []\n";
        let error = toml::from_str::<NodeFile>(text)
            .expect_err("`stagging` is not an option")
            .to_string();
        assert!(error.contains("stagging"), "{error}");
    }

    #[test]
    fn omitted_options_get_defaults() {
        let text = "listen = \"127.0.0.1:9000\"\n[cluster]\nid = \"00\"\nkey_file = \"k\"\nmetadata = \
             []\n";
        let file: GatewayFile = toml::from_str(text).expect("the configuration should parse");
        assert_eq!(
            (file.pool, file.codec.as_str()),
            (ByteSize::from_mib(256), "auto")
        );
        assert_eq!(file.connections_max, 1024);
        assert!(
            file.cluster.cluster_id().is_err(),
            "a cluster id shorter than 16 bytes must be rejected"
        );
        assert_eq!(
            (file.fabric.as_str(), file.cluster.timeout_scale),
            ("auto", TimeScale::default())
        );
        let scaled_text = text.replace("[cluster]\n", "[cluster]\ntimeout_scale = 20.0\n");
        assert_eq!(
            toml::from_str::<GatewayFile>(&scaled_text)
                .expect("the configuration should parse")
                .cluster
                .timeout_scale
                .to_string(),
            "20"
        );
        let error = toml::from_str::<GatewayFile>(&scaled_text.replace("20.0", "0.0"))
            .expect_err("a timeout scale of 0 is invalid");
        assert!(error.to_string().contains("timeout scale 0"), "{error}");
        let text_with_service_level = |service_level: u8| {
            format!("{text}rdma_traffic_class = 96\nrdma_service_level = {service_level}\n")
        };
        let cluster = toml::from_str::<GatewayFile>(&text_with_service_level(3))
            .expect("the configuration should parse")
            .cluster;
        assert_eq!(
            (cluster.rdma_traffic_class, cluster.rdma_service_level),
            (Some(96), Some(3))
        );
        let error = toml::from_str::<GatewayFile>(&text_with_service_level(16))
            .expect_err("service level 16 is out of range");
        assert!(error.to_string().contains("between 0 and 15"), "{error}");
        assert_eq!(file.cluster.wire_encryption, WireEncryption::Auto);
        assert!(
            !toml::to_string(&file)
                .expect("the configuration should serialize")
                .contains("encryption"),
            "defaults must be omitted so that older releases can read the file"
        );
        let encrypted_text = text.replace(
            "[cluster]\n",
            "rdma_encryption = \"never\"\n[cluster]\nwire_encryption = \"always\"\n",
        );
        let encrypted_file: GatewayFile =
            toml::from_str(&encrypted_text).expect("the configuration should parse");
        let encryption_modes = (
            encrypted_file.rdma_encryption,
            encrypted_file.cluster.wire_encryption,
        );
        assert_eq!(
            encryption_modes,
            (WireEncryption::Never, WireEncryption::Always)
        );
        let traced_text = format!(
            "log_format = \"json\"\nmetrics = \"127.0.0.1:9015\"\n{text}[tracing]\nendpoint = \
             \"http://c:4318\"\n"
        );
        let traced_file: GatewayFile =
            toml::from_str(&traced_text).expect("the configuration should parse");
        assert_eq!(
            (traced_file.log_format(), traced_file.log_level()),
            (Some(LogFormat::Json), None)
        );
        assert_eq!(
            traced_file
                .tracing
                .map(|section| section.to_config("g").sample_rate),
            Some(0.01)
        );
        let no_backups_text = format!("metadata_backup_every = 0\n{text}");
        assert!(
            toml::from_str::<GatewayFile>(&no_backups_text)
                .expect("the configuration should parse")
                .metadata_backup_every
                .0
                .is_zero()
        );
    }
}
