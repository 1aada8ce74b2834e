//! `tenfour up`: runs a whole cluster on this machine, and supervises its processes until Ctrl-C.

use anyhow::Result;
use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use tenfour_daemon::config::{self, EventsFile, EventsSection, defaults, read_kms_file};
use tenfour_daemon::hosts::parse_listen_address;
use tenfour_daemon::local::cluster::LocalCluster;
use tenfour_daemon::local::console::ConsoleListen;
use tenfour_daemon::local::fabric::FabricArguments;
use tenfour_daemon::local::keys::validate_root_credentials;
use tenfour_daemon::local::layout::LocalClusterOptions;
use tenfour_daemon::log::report_info;
use tenfour_daemon::process::gateway::validate_lifecycle_day;
use tenfour_daemon::process::{codec, console, wait_for_shutdown_signal};
use tenfour_report::units::{ByteSize, Period};
use tenfour_s3::TlsFiles;
use tenfour_types::Level;

/// Options of `tenfour up`.
#[derive(clap::Args, Clone, Debug)]
pub struct UpArguments {
    /// Data directory of the cluster; created if it does not exist.
    #[arg(long, value_name = "DIR", default_value = "tenfour-data")]
    pub data: PathBuf,
    /// Address to serve S3 on. Additional gateways use consecutive ports after this one.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:9000", value_parser = parse_listen_address)]
    pub s3: SocketAddr,
    /// Address to serve the web console on, or `none` to disable it [default: 127.0.0.1:9001, or
    /// the next free port].
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub console_listen: Option<ConsoleListen>,
    /// Also serve S3 over RDMA, on this address and on a local shared-memory socket. Additional
    /// gateways use consecutive ports after this one.
    #[arg(long, value_name = "ADDRESS:PORT", num_args = 0..=1, default_missing_value = "127.0.0.1:9100", value_parser = parse_listen_address)]
    pub rdma: Option<SocketAddr>,
    /// For large reads, let the storage nodes write directly into the memory of RDMA clients,
    /// bypassing the gateway. Each node then listens for clients on an automatically chosen port
    /// and on a local socket.
    #[arg(long, requires = "rdma")]
    pub direct_reads: bool,
    /// Serve S3 over TLS with the certificate in this PEM file. Any intermediate certificates must
    /// follow it in the file.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub tls_certificate: Option<PathBuf>,
    /// The certificate's private key, in PEM.
    #[arg(long, value_name = "FILE", requires = "tls_certificate")]
    pub tls_key: Option<PathBuf>,
    /// Number of storage node processes, if the cluster is new [default: 14].
    #[arg(long, value_name = "N")]
    pub nodes: Option<u32>,
    /// Number of gateway processes.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=16))]
    pub gateways: u16,
    /// Region of a new cluster, which clients must then sign for. Without it, the cluster is in
    /// us-east-1 and accepts any region.
    #[arg(long, value_name = "REGION")]
    pub region: Option<String>,
    /// Accept signatures for any region, even if the cluster was created with --region or by
    /// release 0.4 or earlier.
    #[arg(long)]
    pub any_region: bool,
    /// Base domain for virtual-hosted-style URLs. For example, the bucket `photos` is then served
    /// at photos.DOMAIN. Pass "" to disable such URLs. Path-style requests always work.
    #[arg(long, value_name = "DOMAIN", default_value = "localhost", value_parser = parse_optional_domain)]
    pub domain: String,
    /// Transport that carries shards between gateways and storage nodes.
    #[command(flatten)]
    pub fabric: FabricArguments,
    /// ETag algorithm: `md5` or `fast`. The `fast` algorithm costs no extra CPU time, but breaks
    /// clients that expect the ETag to be the MD5 of the data.
    #[arg(long, value_name = "KIND", default_value = "md5", value_parser = ["md5", "fast"])]
    pub etag: String,
    /// Erasure encoder: auto, cpu, gpu, or the name of a CPU encoder.
    #[arg(long, value_name = "CODEC", default_value = "auto")]
    pub codec: String,
    /// Size of each gateway's cache for frequently read object data. 0 disables the cache. `auto`
    /// means one eighth of the machine's memory, or of the cgroup's limit. Memory is allocated as
    /// data passes through the gateway [default: `auto`, divided among the gateways].
    #[arg(long, value_name = "SIZE", value_parser = tenfour_daemon::config::parse_cache_size)]
    pub cache: Option<ByteSize>,
    /// Access key of a new cluster's root user; generated if omitted.
    #[arg(
        long,
        value_name = "KEY",
        env = "TENFOUR_ACCESS_KEY",
        hide_env_values = true
    )]
    pub access_key: Option<String>,
    /// Secret key of a new cluster's root user; generated if omitted. Prefer the environment
    /// variable, because other users can see command-line options in `ps`.
    #[arg(
        long,
        value_name = "SECRET",
        env = "TENFOUR_SECRET_KEY",
        hide_env_values = true
    )]
    pub secret_key: Option<String>,
    /// Highest feature level that the cluster may reach. Limiting the level keeps a downgrade
    /// possible. See docs/operations/upgrading.md.
    #[arg(long, value_name = "LEVEL", value_parser = clap::value_parser!(u16).range(1..=i64::from(Level::NEWEST.0)))]
    pub level: Option<u16>,
    /// Interval between metadata backups, such as 10min; 0 disables them.
    #[arg(long, value_name = "TIME", default_value_t = Period::default())]
    pub metadata_backup_every: Period,
    /// How long one day lasts in lifecycle rules. Set a short time, such as 10s, to test rules.
    #[arg(long, value_name = "TIME", default_value = "24h")]
    pub lifecycle_day: Period,
    /// Encrypt objects with SSE-S3 unless the request or the bucket specifies its own encryption.
    #[arg(long)]
    pub encrypt: bool,
    /// Accept customer-provided keys (SSE-C) over plain HTTP too, where anyone on the network path
    /// can read them.
    #[arg(long)]
    pub sse_c_without_tls: bool,
    /// Where the legacy Signature Version 2 is accepted. `off` rejects it everywhere. `presigned`
    /// accepts it in URLs and POST forms. `on` also accepts it in headers, which git-annex and
    /// libs3 need.
    #[arg(long, value_name = "WHERE", default_value_t = defaults::sigv2(), value_parser = ["off", "presigned", "on"])]
    pub sigv2: String,
    /// File with `[[events]]` sections that define targets for bucket notifications; see
    /// docs/operations/events.md.
    #[arg(long, value_name = "FILE")]
    pub events: Option<PathBuf>,
    /// File with `[[kms]]` sections that define external key management services for SSE-KMS; see
    /// docs/operations/encryption.md.
    #[arg(long, value_name = "FILE")]
    pub kms: Option<PathBuf>,
    /// Write an audit log to this file. Each request adds one JSON line with the requester, source
    /// address, action and outcome. Additional gateways write their own files in the same
    /// directory.
    #[arg(long, value_name = "FILE")]
    pub audit_log: Option<PathBuf>,
    /// File with the master key, which encrypts the per-object encryption keys. If omitted, a
    /// master key is generated and stored in the cluster's directory.
    #[arg(long, value_name = "FILE")]
    pub master_key_file: Option<PathBuf>,
    /// Size of the segment files in which the nodes store shards.
    #[arg(long, value_name = "SIZE", default_value_t = defaults::segment(), hide = true)]
    pub segment: ByteSize,
    /// Exit when standard input is closed.
    #[arg(long, hide = true)]
    pub end_with_stdin: bool,
}

impl UpArguments {
    fn cache_size_per_gateway(&self) -> Result<ByteSize> {
        if let Some(size) = self.cache {
            return Ok(size);
        }
        let total_cache_size =
            tenfour_daemon::config::parse_cache_size("auto").map_err(anyhow::Error::msg)?;
        Ok(ByteSize::from_mib(
            (total_cache_size.0 >> 20) / u64::from(self.gateways),
        ))
    }

    fn cluster_options(&self) -> Result<LocalClusterOptions> {
        Ok(LocalClusterOptions {
            s3_address: self.s3,
            console: self.console_listen.unwrap_or(ConsoleListen::Auto),
            rdma_address: self.rdma,
            direct_reads: self.direct_reads,
            tls: self.validate_tls_files()?,
            node_count: self.nodes,
            gateway_count: self.gateways,
            region: self.region.clone(),
            any_region: self.any_region,
            domain: Some(self.domain.clone()).filter(|domain| !domain.is_empty()),
            fabric: self.fabric.clone(),
            etag_algorithm: self.etag.clone(),
            codec: self.codec.clone(),
            cache_size: self.cache_size_per_gateway()?,
            credentials: validate_root_credentials(
                self.access_key.as_deref(),
                self.secret_key.as_deref(),
            )?,
            segment_size: self.segment,
            metadata_backup_every: self.metadata_backup_every,
            lifecycle_day: Period(validate_lifecycle_day(self.lifecycle_day)?),
            encrypt_by_default: self.encrypt,
            sse_c_without_tls: self.sse_c_without_tls,
            sigv2_mode: self.sigv2.clone(),
            event_targets: self.read_notification_targets()?,
            kms: self
                .kms
                .as_deref()
                .map(read_kms_file)
                .transpose()?
                .unwrap_or_default(),
            audit_log_path: self
                .audit_log
                .as_deref()
                .map(std::path::absolute)
                .transpose()?,
            master_key_file: self
                .master_key_file
                .as_deref()
                .map(std::path::absolute)
                .transpose()?,
        })
    }

    /// Reads and validates the targets for bucket notifications. Makes the paths of their token
    /// files absolute, because the gateway processes will open those files.
    fn read_notification_targets(&self) -> Result<Vec<EventsSection>> {
        let Some(events_path) = &self.events else {
            return Ok(Vec::new());
        };
        let mut notification_targets = config::read_toml_file::<EventsFile>(events_path)?.events;
        for target in &mut notification_targets {
            target.token_file = target
                .token_file
                .as_deref()
                .map(std::path::absolute)
                .transpose()?;
            target.to_named_target()?;
        }
        Ok(notification_targets)
    }

    /// Validates the TLS files and makes their paths absolute. Symlinks are not resolved, because a
    /// certificate renewal may point them at new files.
    fn validate_tls_files(&self) -> Result<Option<TlsFiles>> {
        let (Some(certificate_path), Some(key_path)) = (&self.tls_certificate, &self.tls_key)
        else {
            return Ok(None);
        };
        let [certificate_path, key_path] = [certificate_path, key_path].map(std::path::absolute);
        let tls_files = TlsFiles {
            certificate: certificate_path?,
            key: key_path?,
        };
        tls_files.check()?;
        Ok(Some(tls_files))
    }
}

/// Validates the value of `--domain`. An empty string means no domain.
fn parse_optional_domain(text: &str) -> Result<String, tenfour_s3::DomainError> {
    if text.trim().is_empty() {
        Ok(String::new())
    } else {
        tenfour_s3::validate_domain(text)
    }
}

/// Starts the cluster and supervises it until shutdown.
pub async fn run(arguments: UpArguments) -> Result<()> {
    arguments.fabric.validate_and_apply()?;
    if let Some(level) = arguments.level {
        Level(level).set_process_max();
    }
    codec::check_codec_available(&arguments.codec)?;
    report_info(&format!(
        "starting a cluster in {} …",
        arguments.data.display()
    ));
    let mut cluster =
        LocalCluster::start(&arguments.data, arguments.cluster_options()?, true).await?;
    print_welcome(&cluster);
    tokio::select! {
        signal_result = wait_for_shutdown_signal(arguments.end_with_stdin) => signal_result?,
        () = cluster.sync_nodes_with_plan() => {}
    }
    report_info("\nstopping …");
    cluster.stop().await;
    report_info("stopped; `tenfour up` starts the same cluster again");
    Ok(())
}

fn print_welcome(cluster: &LocalCluster) {
    let credentials = cluster.credentials();
    let region = &cluster.layout.plan.region;
    let endpoints = cluster.s3_endpoints();
    let first_endpoint = endpoints.first().map_or("", String::as_str);
    let rdma_endpoints_text = cluster.rdma_endpoints().join("  ");
    let rdma_line = if rdma_endpoints_text.is_empty() {
        rdma_endpoints_text
    } else {
        format!("  over RDMA   {rdma_endpoints_text}\n")
    };
    let console_line = cluster
        .layout
        .console_address()
        .map_or_else(String::new, |address| {
            format!(
                "  console     {}\n",
                console::format_url(address, first_endpoint.starts_with("https:"))
            )
        });
    // Ignore write errors: a closed stdout must not stop the cluster.
    let _ = writeln!(
        std::io::stdout(),
        "\ntenfour is up: {} metadata replicas, {} nodes, {} gateway{}\n\n  S3          \
         {}\n{rdma_line}{console_line}  region      {region}\n  access key  {}\n  secret key  {}\n  \
         data        {}\n\nTry it:\n\n  export AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={} \
         AWS_DEFAULT_REGION={region} AWS_ENDPOINT_URL={first_endpoint}\n  aws s3 mb \
         s3://photos\n  aws s3 cp README.md s3://photos/\n  aws s3 ls --recursive \
         s3://photos\n\n`tenfour status --data {}` shows how it fares; Ctrl-C stops it.",
        cluster.meta_replicas.len(),
        cluster.nodes.len(),
        cluster.gateways.len(),
        if cluster.gateways.len() == 1 { "" } else { "s" },
        endpoints.join("  "),
        credentials.access_key,
        credentials.secret_key,
        cluster.layout.cluster_dir.display(),
        credentials.access_key,
        credentials.secret_key,
        cluster.layout.cluster_dir.display(),
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct UpCommand {
        #[command(flatten)]
        arguments: UpArguments,
    }

    #[test]
    fn empty_domain_disables_virtual_hosts() {
        let domain_from_arguments = |arguments: &[&str]| {
            let command = UpCommand::try_parse_from(["up"].iter().chain(arguments))
                .map_err(|error| error.to_string())?;
            command
                .arguments
                .cluster_options()
                .map(|options| options.domain)
                .map_err(|error| error.to_string())
        };
        assert_eq!(domain_from_arguments(&[]), Ok(Some("localhost".to_owned())));
        assert_eq!(domain_from_arguments(&["--domain", ""]), Ok(None));
        assert_eq!(
            domain_from_arguments(&["--domain", "s3.store.lan"]),
            Ok(Some("s3.store.lan".to_owned()))
        );
        assert!(domain_from_arguments(&["--domain", "a b"]).is_err());
    }
}
