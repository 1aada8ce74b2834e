//! The files of single processes.

use super::{
    AuditSection, ClusterSection, EventsSection, IdentityProviderSection, KmsSection, ProxiesSection,
    SignInSection, TracingSection, defaults, is_default,
};
use crate::log::LogFormat;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use tenfour_report::units::{ByteSize, Period};
use tenfour_s3::TlsFiles;
use tenfour_types::{HostPort, WireEncryption};

/// `tenfour node --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFile {
    /// Which cluster.
    pub cluster: ClusterSection,
    /// The node's number, unique in the cluster, from 1.
    pub id: u32,
    /// Its rack: what fails together.
    #[serde(default = "defaults::rack")]
    pub rack: String,
    /// `auto`, `verbs`, `shm` or `tcp`: which of the places below are listened at.
    #[serde(default = "defaults::fabric")]
    pub fabric: String,
    /// Addresses with a port (for verbs and tcp), absolute paths of sockets (for shm), or endpoints with their provider; `auto:PORT` for the
    /// addresses of all active ports of RDMA devices.
    pub listen: Vec<String>,
    /// Its disks.
    #[serde(rename = "target")]
    pub targets: Vec<TargetSection>,
    /// Registered memory for shards that arrive and leave.
    #[serde(default = "defaults::staging")]
    pub staging: ByteSize,
    /// Size of a segment file.
    #[serde(default = "defaults::segment")]
    pub segment: ByteSize,
    /// Registered memory for repair, while there is something to repair.
    #[serde(default = "defaults::repair_memory")]
    pub repair_memory: ByteSize,
    /// Bytes a second that repair reads from other nodes; 0 for as many as it can.
    #[serde(default = "defaults::repair_bandwidth")]
    pub repair_bandwidth: ByteSize,
    /// Copies a second that garbage collection looks at; 0 for as many as it can.
    #[serde(default = "defaults::collect_rate")]
    pub collect_rate: u64,
    /// Bytes a second that each target moves to make space out of what is dead; 0 for as many as it can.
    #[serde(default = "defaults::compact_bandwidth")]
    pub compact_bandwidth: ByteSize,
    /// Every shard is read and verified within so many hours; 0: only when `tenfour admin scrub` wishes it.
    #[serde(default = "defaults::scrub_cycle")]
    pub scrub_cycle_hours: u64,
    /// Bytes a second that this reads from each disk at most; 0 for as many as it can.
    #[serde(default = "defaults::scrub_bandwidth")]
    pub scrub_bandwidth: ByteSize,
    /// Bytes a second that this node reads for shards that are not lost and move, since the cluster grows or
    /// shrinks; 0 for as many as it can.
    #[serde(default = "defaults::rebalance_bandwidth")]
    pub rebalance_bandwidth: ByteSize,
    /// Where `/-/ready` is served over HTTP; nowhere by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_listen: Option<HostPort>,
    /// What is logged, as in `TENFOUR_LOG`, which it counts for more than. Read again on SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_level: Option<String>,
    /// `text` or `json`: how the lines look. Read again on SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_format: Option<LogFormat>,
}

/// One disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TargetSection {
    /// Its number, unique in the cluster, never used again.
    pub id: u32,
    /// Its folder, on a file system of its own in production.
    pub folder: PathBuf,
    /// What it may fill.
    pub capacity: ByteSize,
    /// An empty folder means that the disk was lost: it becomes another target at once, under an id that metadata gives. Only for a
    /// folder that cannot be a mount point whose disk is not mounted.
    #[serde(default)]
    pub replace_lost: bool,
}

/// `tenfour meta --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetaFile {
    /// Which cluster; its `metadata` list is not used here.
    pub cluster: ClusterSection,
    /// The replica's number, from 1, never used again.
    pub id: u64,
    /// Where it listens, for peers and clients.
    pub listen: HostPort,
    /// All replicas, this one included, by number.
    pub peers: BTreeMap<String, HostPort>,
    /// Its folder.
    pub folder: PathBuf,
    /// Groups that index objects, beside group 0.
    #[serde(default = "defaults::index_groups")]
    pub index_groups: u16,
    /// Whether this replica may found the cluster: true on exactly one, and refused once a cluster exists.
    #[serde(default)]
    pub bootstrap: bool,
    /// When the replica's store is lost or damaged, it joins the others again by itself, under another number.
    #[serde(default)]
    pub replace_lost: bool,
    /// The number of a replica, gone for good, in whose place this new one votes as soon as it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<u64>,
    /// A node that was silent for so long is suspected, milliseconds; half of `node_down_after_ms` by default.
    pub node_suspect_after_ms: Option<u64>,
    /// A node that was silent for so long is marked down, milliseconds.
    #[serde(default = "defaults::down_after")]
    pub node_down_after_ms: u64,
    /// A node that was silent for so long is taken out, and its shards are rebuilt on others, milliseconds; 0 for never.
    #[serde(default = "defaults::out_after")]
    pub node_out_after_ms: u64,
    /// What a gateway holds back that was silent for so long is let go, milliseconds; 0 for never.
    #[serde(default = "defaults::gateway_out_after")]
    pub gateway_out_after_ms: u64,
    /// What is kept of the log for replicas that were away, where the disk has room; 0 for nothing.
    #[serde(default = "defaults::log_archive")]
    pub log_archive: ByteSize,
    /// A file with the root user's keys (`access_key`, `secret_key`), used when the cluster is founded.
    pub credentials_file: Option<PathBuf>,
    /// Where `/-/ready` is served over HTTP; nowhere by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_listen: Option<HostPort>,
    /// What is logged, as in `TENFOUR_LOG`, which it counts for more than. Read again on SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_level: Option<String>,
    /// `text` or `json`: how the lines look. Read again on SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_format: Option<LogFormat>,
}

/// `tenfour gateway --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatewayFile {
    /// Which cluster.
    pub cluster: ClusterSection,
    /// Its name, of no other gateway of the cluster and the same at every start; by default its host's name and `listen`.
    pub name: Option<String>,
    /// Where S3 is served.
    pub listen: HostPort,
    /// Where the console is served; nowhere by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console: Option<HostPort>,
    /// Once it is asked to end (SIGTERM), `/-/ready` says so for so long while requests are served as ever: load balancers turn away.
    #[serde(default = "defaults::drain")]
    pub drain: Period,
    /// Where S3 is served over RDMA: addresses with their port (9100 is the custom), absolute paths of sockets for clients on this host,
    /// or endpoints such as `verbs:10.0.0.4:9100`. Nowhere by default.
    #[serde(default)]
    pub rdma_listen: Vec<String>,
    /// Registered memory for clients over RDMA, beside `pool`.
    #[serde(default = "defaults::rdma_memory")]
    pub rdma_memory: ByteSize,
    /// What of `rdma_memory` is for bodies that are moved by RDMA and steered by HTTP headers (`x-amz-rdma-token`); 0: none are.
    #[serde(default = "defaults::token_memory")]
    pub rdma_token_memory: ByteSize,
    /// The address of the RDMA device for those; by default the first one of `rdma_listen` that is a device's, else the first device.
    pub rdma_address: Option<String>,
    /// The key of the DC targets of cuObject's clients, as their own `rdma_dc_key` has it; by default what that is by default.
    pub rdma_dc_key: Option<u64>,
    /// `auto`, `always` or `never`: whether connections of RDMA clients over `tcp` are encrypted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rdma_encryption: WireEncryption,
    /// Connections at once over HTTP.
    #[serde(default = "defaults::connections")]
    pub connections_max: usize,
    /// The region that clients sign for.
    #[serde(default = "defaults::region")]
    pub region: String,
    /// The domain whose subdomains are buckets; without it, buckets are the first part of the path.
    pub domain: Option<String>,
    /// `auto`, `verbs`, `shm` or `tcp`: what carries shards to and from the nodes.
    #[serde(default = "defaults::fabric")]
    pub fabric: String,
    /// Registered memory for stripes on their way.
    #[serde(default = "defaults::pool")]
    pub pool: ByteSize,
    /// Memory for bytes of objects that are read again and again; 0: none are kept.
    #[serde(default = "defaults::cache")]
    pub cache: ByteSize,
    /// Who encodes: `auto`, `cpu`, `gpu`, or the name of an encoder of the CPU (`tenfour bench encode` lists them).
    #[serde(default = "defaults::codec")]
    pub codec: String,
    /// `md5`, or `fast`: an ETag that costs nothing and is no MD5.
    #[serde(default = "defaults::etag")]
    pub etag: String,
    /// A node that leaves requests unanswered for so long is no longer asked, milliseconds.
    #[serde(default = "defaults::down_after")]
    pub node_down_after_ms: u64,
    /// A Unix socket that shows the gateway's counters to its owner; none by default.
    pub counters: Option<PathBuf>,
    /// Where the gateway shows what it has counted to Prometheus, at `/metrics`: to everybody who reaches this address. Nowhere by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<HostPort>,
    /// So many buckets are counted for themselves; 0: none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub metrics_buckets: usize,
    /// What is logged, as in `TENFOUR_LOG`, which it counts for more than. Read again on SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_level: Option<String>,
    /// `text` or `json`: how the lines look. Read again on SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_format: Option<LogFormat>,
    /// Where traces of requests go; nowhere by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tracing: Option<TracingSection>,
    /// The newest backup of the metadata is not much older than this; 0: this gateway takes none.
    #[serde(default = "defaults::backup_every")]
    pub metadata_backup_every: Period,
    /// For so long it stays possible to go back to each backup of the metadata. The same on all gateways.
    #[serde(default = "defaults::backups_kept")]
    pub metadata_backups_kept: Period,
    /// How long a day of lifecycle rules is: shorter than a day only to try rules. The same on all gateways.
    #[serde(default = "defaults::lifecycle_day")]
    pub lifecycle_day: Period,
    /// Encrypt (SSE-S3) what neither its request nor its bucket says anything of. The same on all gateways.
    #[serde(default)]
    pub encrypt: bool,
    /// Take the keys that clients send along (SSE-C) over plain HTTP too, where anybody on the way can read them: for tests, or behind a proxy
    /// that speaks TLS.
    #[serde(default)]
    pub sse_c_without_tls: bool,
    /// `off`, `presigned` or `on`: where signatures of version 2 are taken.
    #[serde(default = "defaults::sigv2")]
    pub sigv2: String,
    /// The files for TLS; without them, S3 is served over plain HTTP.
    pub tls: Option<TlsFiles>,
    /// The names of identity providers' hosts may stand for loopback and link-local addresses.
    #[serde(default, skip_serializing_if = "is_default")]
    pub local_identity_providers: bool,
    /// Connection settings of identity providers with a private CA or a token.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub identity_providers: Vec<IdentityProviderSection>,
    /// Identity providers that people sign in with at the console; none by default.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sign_in: Vec<SignInSection>,
    /// Load balancers in front of it; none by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxies: Option<ProxiesSection>,
    /// A file with the keys that seal the cluster's encryption keys, 64 hexadecimal digits a line. Without it, they come from the systemd credential
    /// `tenfour-master-key` or from `TENFOUR_MASTER_KEY`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master_key_file: Option<PathBuf>,
    /// What is gathered of S3's logs of buckets is stored so often.
    #[serde(default = "defaults::bucket_logs_every")]
    pub bucket_logs_every: Period,
    /// Where events of buckets can be sent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<EventsSection>,
    /// Services that have keys for SSE-KMS; none by default.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kms: Vec<KmsSection>,
    /// Where requests are logged; nowhere by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit: Option<AuditSection>,
}

/// What a process's file says of its log.
pub trait LogOptions {
    /// The option `log_level`.
    fn log_level(&self) -> Option<&str>;
    /// The option `log_format`.
    fn log_format(&self) -> Option<LogFormat>;
}

macro_rules! log_options {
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

log_options!(MetaFile NodeFile GatewayFile);

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::TimeScale;

    #[test]
    fn unknown_option_is_named_in_error() {
        let text = "id = 1\nlisten = []\ntarget = []\nstagging = \"1MiB\"\n[cluster]\nid = \"\"\nkey_file = \"k\"\nmetadata = []\n";
        let error = toml::from_str::<NodeFile>(text).expect_err("`stagging` is not an option").to_string();
        assert!(error.contains("stagging"), "{error}");
    }

    #[test]
    fn omitted_options_get_defaults() {
        let text = "listen = \"127.0.0.1:9000\"\n[cluster]\nid = \"00\"\nkey_file = \"k\"\nmetadata = []\n";
        let file: GatewayFile = toml::from_str(text).expect("valid");
        assert_eq!((file.pool, file.codec.as_str()), (ByteSize::mib(256), "auto"));
        assert_eq!(file.connections_max, 1024);
        assert!(file.cluster.cluster_id().is_err(), "an id has 16 bytes");
        assert_eq!((file.fabric.as_str(), file.cluster.timeout_scale), ("auto", TimeScale::default()));
        let slow = text.replace("[cluster]\n", "[cluster]\ntimeout_scale = 20.0\n");
        assert_eq!(
            toml::from_str::<GatewayFile>(&slow).expect("valid").cluster.timeout_scale.to_string(),
            "20"
        );
        let error = toml::from_str::<GatewayFile>(&slow.replace("20.0", "0.0"))
            .expect_err("a timeout scale of 0 is invalid");
        assert!(error.to_string().contains("timeout scale 0"), "{error}");
        let marked = |level: u8| format!("{text}rdma_traffic_class = 96\nrdma_service_level = {level}\n");
        let cluster = toml::from_str::<GatewayFile>(&marked(3)).expect("valid").cluster;
        assert_eq!((cluster.rdma_traffic_class, cluster.rdma_service_level), (Some(96), Some(3)));
        let error = toml::from_str::<GatewayFile>(&marked(16)).expect_err("service level 16 is out of range");
        assert!(error.to_string().contains("between 0 and 15"), "{error}");
        assert_eq!(file.cluster.wire_encryption, WireEncryption::Auto);
        assert!(
            !toml::to_string(&file).expect("text").contains("encryption"),
            "defaults must be omitted so that older versions can read the file"
        );
        let encrypted = text
            .replace("[cluster]\n", "rdma_encryption = \"never\"\n[cluster]\nwire_encryption = \"always\"\n");
        let encrypted: GatewayFile = toml::from_str(&encrypted).expect("valid");
        let both = (encrypted.rdma_encryption, encrypted.cluster.wire_encryption);
        assert_eq!(both, (WireEncryption::Never, WireEncryption::Always));
        let traced = format!(
            "log_format = \"json\"\nmetrics = \"127.0.0.1:9015\"\n{text}[tracing]\nendpoint = \"http://c:4318\"\n"
        );
        let traced: GatewayFile = toml::from_str(&traced).expect("valid");
        assert_eq!((traced.log_format(), traced.log_level()), (Some(LogFormat::Json), None));
        assert_eq!(traced.tracing.map(|section| section.config("g").sample), Some(0.01));
        let without = format!("metadata_backup_every = 0\n{text}");
        assert!(toml::from_str::<GatewayFile>(&without).expect("valid").metadata_backup_every.0.is_zero());
    }
}
