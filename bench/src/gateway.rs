//! Selects the S3 server that the `rdma`, `train` and `encryption` benchmarks run against. It is
//! either the gateway of a local cluster, or the endpoint given on the command line.

use super::S3EndpointArguments;
use super::processes::MeasuredProcesses;
use anyhow::{Context, Result, bail};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use tenfour_client::S3;
use tenfour_client::native::ClientConfig;
use tenfour_daemon::config::{self, Credentials, GatewayFile};
use tenfour_daemon::connect::read_local_cluster_section;
use tenfour_daemon::hosts::resolve_listen_address;
use tenfour_daemon::local::layout::metrics_sockets;
use tenfour_daemon::report::counters::{self, Counters};
use tenfour_rdma::{Endpoint, Fabric, Provider};

/// Endpoint and credentials for the benchmark.
#[derive(clap::Args, Clone, Debug)]
pub struct GatewayArguments {
    /// Directory of a local cluster run by `tenfour up`. The benchmark uses that cluster's
    /// endpoints and credentials, and measures its processes. Without this option, pass --endpoint,
    /// --access-key and --secret-key. For S3 over RDMA, also pass --at.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["at", "endpoint", "pids"])]
    pub(super) data: Option<PathBuf>,
    /// The gateway's endpoints for S3 over RDMA: shm:PATH, tcp:ADDRESS:PORT, verbs:ADDRESS:PORT.
    #[arg(long, value_name = "ENDPOINTS", value_delimiter = ',')]
    at: Vec<Endpoint>,
    /// RDMA transports to measure: shm, tcp, verbs [default: all that the gateway serves].
    #[arg(long, value_name = "FABRICS", value_delimiter = ',')]
    pub(super) fabric: Vec<Provider>,
    /// The gateway's HTTP endpoint, such as http://10.0.0.4:9000. It must belong to the same
    /// gateway as the endpoints in --at.
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// PEM file with the CA certificates to trust for an https:// endpoint, instead of the
    /// system's.
    #[arg(long, value_name = "FILE", env = "AWS_CA_BUNDLE")]
    ca_bundle: Option<PathBuf>,
    /// Region to sign requests for.
    #[arg(long, value_name = "REGION", default_value = "us-east-1")]
    region: String,
    /// Bucket to use; created if it does not exist.
    #[arg(long, value_name = "NAME", default_value = "tenfour-bench")]
    bucket: String,
    /// Access key. With --data, the benchmark always runs as the root user: to measure another user,
    /// pass --endpoint and --at instead.
    #[arg(
        long,
        value_name = "KEY",
        env = "AWS_ACCESS_KEY_ID",
        hide_env_values = true
    )]
    access_key: Option<String>,
    /// Secret key. Prefer the environment variable: command-line options are visible in `ps`.
    #[arg(
        long,
        value_name = "SECRET",
        env = "AWS_SECRET_ACCESS_KEY",
        hide_env_values = true
    )]
    secret_key: Option<String>,
    /// Process ids of local servers. They are measured as one total. To report gateways
    /// and storage nodes separately, use --data instead.
    #[arg(long, value_name = "PIDS", value_delimiter = ',')]
    pids: Vec<u32>,
}

impl GatewayArguments {
    /// Whether the user asked for RDMA explicitly, with `--fabric` or `--at`.
    pub(super) fn requests_rdma(&self) -> bool {
        !self.fabric.is_empty() || !self.at.is_empty()
    }
}

/// The gateway under test, and the credentials to use with it.
#[derive(Clone)]
pub(super) struct BenchGateway {
    pub(super) http_endpoint: String,
    /// Endpoints for S3 over RDMA; empty if the gateway does not serve RDMA.
    pub(super) rdma_endpoints: Vec<Endpoint>,
    pub(super) region: String,
    pub(super) credentials: Credentials,
    pub(super) server_processes: MeasuredProcesses,
    local_cluster_dir: Option<PathBuf>,
    ca_bundle: Option<PathBuf>,
    bucket_name: String,
}

impl BenchGateway {
    pub(super) fn select(arguments: &GatewayArguments) -> Result<Self> {
        let mut gateway = match &arguments.data {
            Some(dir) => Self::from_local_cluster(dir, arguments)?,
            None => Self::from_arguments(arguments)?,
        };
        if !arguments.fabric.is_empty() {
            for provider in &arguments.fabric {
                provider
                    .check_available()
                    .with_context(|| format!("cannot use --fabric {provider}"))?;
                if !gateway
                    .rdma_endpoints
                    .iter()
                    .any(|endpoint| endpoint.provider() == *provider)
                {
                    bail!(
                        "--fabric {provider}: the gateway does not serve S3 over this transport{}",
                        gateway.missing_rdma_hint()
                    );
                }
            }
            gateway
                .rdma_endpoints
                .retain(|endpoint| arguments.fabric.contains(&endpoint.provider()));
        }
        Ok(gateway)
    }

    /// Selects the first gateway of a local cluster.
    fn from_local_cluster(dir: &Path, arguments: &GatewayArguments) -> Result<Self> {
        read_local_cluster_section(dir)?
            .timeout_scale
            .set_for_process();
        let gateway_config: GatewayFile =
            config::read_toml_file(&dir.join("gateway-1").join("config.toml"))?;
        let rdma_listeners = match gateway_config.rdma_listen.is_empty() {
            true => Vec::new(),
            false => Fabric::Auto.listen_endpoints(&gateway_config.rdma_listen)?,
        };
        let credentials: Credentials = config::read_toml_file(&dir.join("credentials"))?;
        // Not an error, because the key may come from the environment, for another cluster.
        if arguments
            .access_key
            .as_ref()
            .is_some_and(|key| *key != credentials.access_key)
        {
            eprintln!(
                "warning: --data uses the cluster's root user, not the given access key; for another user, pass --endpoint and --at"
            );
        }
        let scheme = if gateway_config.tls.is_some() {
            "https"
        } else {
            "http"
        };
        let certificate_path = gateway_config.tls.map(|tls| tls.certificate);
        Ok(Self {
            http_endpoint: format!(
                "{scheme}://{}",
                connectable_address(resolve_listen_address(&gateway_config.listen)?)
            ),
            rdma_endpoints: rdma_listeners
                .into_iter()
                .map(|listener| listener.endpoint)
                .collect(),
            region: gateway_config.region,
            credentials,
            server_processes: MeasuredProcesses::from_cluster(dir)?,
            local_cluster_dir: Some(dir.to_owned()),
            ca_bundle: certificate_path.or_else(|| arguments.ca_bundle.clone()),
            bucket_name: arguments.bucket.clone(),
        })
    }

    fn from_arguments(arguments: &GatewayArguments) -> Result<Self> {
        let (Some(http_endpoint), Some(access_key), Some(secret_key)) = (
            arguments.endpoint.clone(),
            arguments.access_key.clone(),
            arguments.secret_key.clone(),
        ) else {
            bail!(
                "missing endpoint or credentials: pass --data DIR for a local cluster, or --endpoint, \
                 --access-key and --secret-key, and --at for S3 over RDMA"
            );
        };
        Ok(Self {
            http_endpoint,
            rdma_endpoints: arguments.at.clone(),
            region: arguments.region.clone(),
            credentials: Credentials {
                access_key,
                secret_key,
            },
            server_processes: MeasuredProcesses::from_pids(&arguments.pids)?,
            local_cluster_dir: None,
            ca_bundle: arguments.ca_bundle.clone(),
            bucket_name: arguments.bucket.clone(),
        })
    }

    /// Fails unless the gateway serves S3 over RDMA.
    pub(super) fn require_rdma(&self) -> Result<()> {
        match self.rdma_endpoints.is_empty() {
            true => bail!(
                "the benchmark needs an endpoint for S3 over RDMA{}",
                self.missing_rdma_hint()
            ),
            false => Ok(()),
        }
    }

    /// Returns an error message suffix that explains how to enable S3 over RDMA, or an empty string
    /// if the gateway already has RDMA endpoints.
    fn missing_rdma_hint(&self) -> String {
        match &self.local_cluster_dir {
            _ if !self.rdma_endpoints.is_empty() => String::new(),
            Some(dir) => {
                format!(
                    ": start the cluster in {} with `tenfour up --rdma`",
                    dir.display()
                )
            }
            None => ": pass the gateway's RDMA endpoint with --at, such as verbs:10.0.0.4:9100"
                .to_owned(),
        }
    }

    /// Creates the bucket if needed, and returns an HTTP client for it.
    pub(super) async fn create_bucket_and_client(&self) -> Result<S3> {
        let arguments = S3EndpointArguments {
            endpoint: self.http_endpoint.clone(),
            ca_bundle: self.ca_bundle.clone(),
            region: self.region.clone(),
            bucket: self.bucket_name.clone(),
            access_key: self.credentials.access_key.clone(),
            secret_key: self.credentials.secret_key.clone(),
        };
        arguments.create_bucket_and_client().await
    }

    /// Retries are disabled, because they would hide a rejection or a restart of the gateway.
    pub(super) fn native_client_config(&self, endpoint: &Endpoint) -> ClientConfig {
        let credentials = &self.credentials;
        let mut config = ClientConfig::new(&credentials.access_key, &credentials.secret_key);
        config.endpoints = vec![endpoint.clone()];
        config.region = self.region.clone();
        config.retry.attempts_max = 1;
        config
    }

    pub(super) fn with_bucket(&self, bucket_name: String) -> Self {
        Self {
            bucket_name,
            ..self.clone()
        }
    }

    pub(super) fn bucket_name(&self) -> &str {
        &self.bucket_name
    }

    /// Returns the metric counters of the local cluster, summed over its gateways. The result is
    /// empty if the gateway is not part of a local cluster.
    pub(super) async fn read_counter_totals(&self) -> Result<Counters> {
        match &self.local_cluster_dir {
            Some(dir) => Ok(counters::read_totals(&metrics_sockets(dir)?)
                .await
                .unwrap_or_default()),
            None => Ok(Counters::new()),
        }
    }
}

/// Converts a listen address into one that a client can connect to.
fn connectable_address(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    address
}
