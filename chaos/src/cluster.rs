//! A cluster under test. It runs under the supervisor `tenfour up`, and its processes are
//! discovered through `/proc`.
//!
//! `tenfour up` restarts processes that die, so the harness need not restart a process that it
//! kills. `tenfour up` also stops the whole cluster when its standard input closes, so the cluster
//! stops no matter how the harness exits.
//!
//! `tenfour up` starts each process through a launcher script that this module writes. The script
//! enters the process's network namespace, if it has one. It also applies any environment variable
//! set by [`Cluster::set_env_for_next_start`].

use crate::net::TestNetwork;
use crate::schedule::SMALL_DISK_NODE_COUNT;
use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tenfour_client::S3;
use tenfour_daemon::config::{ClusterSection, read_gateway_key_settings};
use tenfour_daemon::internal_gateway::default_gateway_config;
use tenfour_gateway::GatewayConfig;
use tenfour_gateway::jobs::COMMAND_GATEWAY_SUFFIX;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

/// The value of `TENFOUR_LOG` with which gateways log the nodes of every durable stripe.
pub const LOG_FILTER: &str = "info,tenfour_spread=debug";

const START_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for a graceful shutdown. `tenfour up` stops the gateways, nodes and metadata replicas
/// one role at a time, and allows 30 s per role.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// Access key and secret key of the root user.
pub const ROOT_CREDENTIALS: (&str, &str) = ("chaos-harness", "chaos-harness-secret");
/// Process roles, as named on the command line.
const PROCESS_ROLES: [&str; 3] = ["meta", "node", "gateway"];
/// Capacity of the small disks that some nodes get, so that the harness can fill them to inject a
/// disk-full fault. The disks are tmpfs mounts, so only the used part takes memory.
pub const SMALL_DISK_BYTES: u64 = 4 << 30;
/// Interval between metadata backups. Data that is overwritten after a backup is retained until the
/// next backup, so an idle cluster keeps garbage for at most this long.
pub const BACKUP_INTERVAL: &str = "20s";
/// Number of metadata replicas that `tenfour up` starts.
pub const META_REPLICA_COUNT: u32 = 3;

#[derive(Clone, Debug)]
pub struct ClusterOptions {
    pub tenfour_binary: PathBuf,
    pub node_count: u32,
    pub gateway_count: u16,
    /// Whether each process gets its own network namespace, and some nodes get small disks. Network
    /// partitions and disk-full faults need this. The harness itself must then run in private
    /// namespaces.
    pub is_isolated: bool,
    /// Whether the gateways' read cache is enabled.
    pub is_cache_enabled: bool,
    /// Shortened length of a day for lifecycle rules; `None` keeps 24 hours.
    pub lifecycle_day_length: Option<Duration>,
    /// Whether gateways encrypt all objects.
    pub should_encrypt_objects: bool,
    /// Interval between metadata backups.
    pub backup_interval: &'static str,
    /// Whether TCP connections between network namespaces are left unencrypted.
    pub is_wire_encryption_disabled: bool,
}

impl ClusterOptions {
    /// Returns the names of all processes.
    pub fn process_names(&self) -> Vec<String> {
        let replica_names =
            (1..=META_REPLICA_COUNT).map(|replica_number| format!("meta-{replica_number}"));
        let node_names = (1..=self.node_count).map(|node_number| format!("node-{node_number:02}"));
        replica_names
            .chain(node_names)
            .chain(
                (1..=self.gateway_count).map(|gateway_number| format!("gateway-{gateway_number}")),
            )
            .collect()
    }
}

/// A running cluster.
pub struct Cluster {
    /// Directory that holds the cluster's data and logs.
    pub dir: PathBuf,
    /// S3 HTTP endpoints, one per gateway.
    pub http_endpoints: Vec<String>,
    /// One endpoint per gateway for tenfour's native (RDMA) client protocol. The transport
    /// alternates: TCP for gateways at even indexes, and shared memory for the others.
    pub rdma_endpoints: Vec<String>,
    /// Each gateway's native-protocol endpoint over TCP.
    pub tcp_endpoints: Vec<String>,
    /// Each gateway's native-protocol endpoint over shared memory.
    pub shm_endpoints: Vec<String>,
    /// Names of all processes.
    pub process_names: Vec<String>,
    /// The network used to inject partitions; `None` unless the cluster is isolated.
    pub network: Option<TestNetwork>,
    /// Holds at most one shell script per process. When the process next starts, the launcher
    /// sources that script and then deletes it.
    next_start_scripts_dir: PathBuf,
    supervisor_log_path: PathBuf,
    supervisor_process: Child,
    /// Kept open because `tenfour up` keeps writing to its standard output.
    _stdout: BufReader<ChildStdout>,
}

impl Cluster {
    /// Starts a cluster in `dir`, creating it if needed, and waits until it is serving. Reusing a
    /// directory restarts the same cluster.
    pub async fn start(dir: &Path, options: &ClusterOptions) -> Result<Self> {
        std::fs::create_dir_all(dir)
            .with_context(|| format!("failed to create {}", dir.display()))?;
        let dir = dir.canonicalize()?;
        let data_dir = dir.join("cluster");
        let supervisor_log_path = dir.join("up.log");
        let next_start_scripts_dir = dir.join("next");
        std::fs::create_dir_all(&next_start_scripts_dir)?;
        let process_names = options.process_names();
        let network = options
            .is_isolated
            .then(|| TestNetwork::create(&process_names))
            .transpose()?;
        let first_s3_port = find_free_port_range(2 * options.gateway_count)?;
        let first_rdma_port = first_s3_port + options.gateway_count;
        let mut command = Command::new(&options.tenfour_binary);
        command.args([
            "up",
            "--end-with-stdin",
            "--direct-reads",
            "--segment",
            "8MiB",
        ]);
        command
            .args(["--metadata-backup-every", options.backup_interval, "--data"])
            .arg(&data_dir)
            .args([
                "--nodes",
                &options.node_count.to_string(),
                "--gateways",
                &options.gateway_count.to_string(),
            ]);
        if let Some(day_length) = options.lifecycle_day_length {
            command.args(["--lifecycle-day", &format!("{}s", day_length.as_secs())]);
        }
        if options.should_encrypt_objects {
            command.arg("--encrypt");
        }
        if options.is_wire_encryption_disabled {
            command.args(["--wire-encryption", "never"]);
        }
        // Set the cache size explicitly, because its default depends on the machine. The
        // `resources` module checks each process against a fixed memory limit.
        command.args([
            "--cache",
            if options.is_cache_enabled {
                "256MiB"
            } else {
                "0"
            },
        ]);
        let bind_address = if network.is_some() {
            "0.0.0.0"
        } else {
            "127.0.0.1"
        };
        command.args([
            "--s3",
            &format!("{bind_address}:{first_s3_port}"),
            "--rdma",
            &format!("{bind_address}:{first_rdma_port}"),
        ]);
        if let Some(network) = &network {
            // Use TCP, because shared-memory traffic would bypass network partitions.
            command.args([
                "--fabric",
                "tcp",
                "--node-addresses",
                &network.comma_separated_addresses("node"),
            ]);
            command.args([
                "--metadata-addresses",
                &network.comma_separated_addresses("meta"),
            ]);
        }
        let mut supervisor_process = command
            .env(
                "TENFOUR_LAUNCHER",
                write_launcher(&dir, &next_start_scripts_dir, options)?,
            )
            .env("TENFOUR_LOG", LOG_FILTER)
            .env("TENFOUR_ACCESS_KEY", ROOT_CREDENTIALS.0)
            .env("TENFOUR_SECRET_KEY", ROOT_CREDENTIALS.1)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(&supervisor_log_path)?)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("failed to start {}", options.tenfour_binary.display()))?;
        let mut stdout = BufReader::new(
            supervisor_process
                .stdout
                .take()
                .context("failed to capture the standard output of tenfour up")?,
        );
        let endpoints = timeout(START_TIMEOUT, read_endpoints(&mut stdout))
            .await
            .context("timed out waiting for the cluster to start")?;
        let Some(endpoints) = endpoints else {
            let log_text = std::fs::read_to_string(&supervisor_log_path).unwrap_or_default();
            bail!("the cluster did not start: {}", log_text.trim());
        };
        let endpoints_with_scheme = |scheme: &str| {
            endpoints
                .iter()
                .filter(|endpoint| endpoint.starts_with(scheme))
                .cloned()
                .collect::<Vec<_>>()
        };
        let http_endpoints = endpoints_with_scheme("http:");
        let tcp_endpoints = endpoints_with_scheme("tcp:");
        let shm_endpoints = endpoints_with_scheme("shm:");
        let replace_wildcard_addresses = |endpoints: Vec<String>| match &network {
            Some(network) => (1..)
                .zip(endpoints)
                .filter_map(|(gateway_number, endpoint)| {
                    let address = network.address(&format!("gateway-{gateway_number}"))?;
                    Some(endpoint.replace("0.0.0.0", &address.to_string()))
                })
                .collect(),
            None => endpoints,
        };
        let http_endpoints = replace_wildcard_addresses(http_endpoints);
        let tcp_endpoints = replace_wildcard_addresses(tcp_endpoints);
        let endpoint_pairs = tcp_endpoints.iter().zip(&shm_endpoints).enumerate();
        let rdma_endpoints = endpoint_pairs
            .map(|(index, (tcp_endpoint, shm_endpoint))| {
                if index % 2 == 0 {
                    tcp_endpoint
                } else {
                    shm_endpoint
                }
                .clone()
            })
            .collect();
        Ok(Self {
            dir: data_dir,
            http_endpoints,
            rdma_endpoints,
            tcp_endpoints,
            shm_endpoints,
            process_names,
            network,
            next_start_scripts_dir,
            supervisor_log_path,
            supervisor_process,
            _stdout: stdout,
        })
    }

    /// Returns the pids of the running processes, by name.
    pub fn running_pids(&self) -> BTreeMap<String, i32> {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        entries
            .filter_map(|entry| {
                let pid: i32 = entry.file_name().to_str()?.parse().ok()?;
                let cmdline_bytes = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
                let cmdline = String::from_utf8_lossy(&cmdline_bytes).into_owned();
                let args: Vec<&str> = cmdline.split('\0').collect();
                let role = args.get(1)?;
                let config_path = Path::new(args.get(3)?);
                let name = config_path.parent()?.strip_prefix(&self.dir).ok()?;
                PROCESS_ROLES
                    .contains(role)
                    .then(|| (name.display().to_string(), pid))
            })
            .collect()
    }

    /// Sets an environment variable that applies only to the next start of `process_name`.
    pub fn set_env_for_next_start(
        &self,
        process_name: &str,
        variable_name: &str,
        value: &str,
    ) -> Result<()> {
        Ok(std::fs::write(
            self.next_start_scripts_dir.join(process_name),
            format!("export {variable_name}='{value}'\n"),
        )?)
    }

    /// Prevents a process from restarting after it exits, until `allow_restart` is called.
    pub fn block_restart(&self, process_name: &str) -> Result<()> {
        Ok(std::fs::write(
            self.next_start_scripts_dir
                .join(format!("{process_name}.hold")),
            "",
        )?)
    }

    /// Undoes `block_restart`.
    pub fn allow_restart(&self, process_name: &str) -> Result<()> {
        Ok(std::fs::remove_file(
            self.next_start_scripts_dir
                .join(format!("{process_name}.hold")),
        )?)
    }

    /// Returns the supervisor's log lines about processes that exited or had to be killed.
    pub fn exit_log_lines(&self) -> Vec<String> {
        let log = std::fs::read_to_string(&self.supervisor_log_path).unwrap_or_default();
        let is_exit_line = |line: &&str| {
            line.contains("a process exited unexpectedly")
                || line.contains("a process did not stop")
        };
        log.lines()
            .filter(is_exit_line)
            .map(str::to_owned)
            .collect()
    }

    /// Returns the log of each process, by name.
    pub fn logs(&self) -> BTreeMap<String, String> {
        let entries = std::fs::read_dir(self.dir.join("logs"))
            .into_iter()
            .flatten()
            .flatten();
        let process_name_of = |path: &Path| {
            path.file_stem()
                .map(|name| name.to_string_lossy().into_owned())
        };
        let read_log = |path: PathBuf| {
            Some((
                process_name_of(&path)?,
                std::fs::read_to_string(&path).ok()?,
            ))
        };
        entries.filter_map(|entry| read_log(entry.path())).collect()
    }

    /// Stops the cluster gracefully, and kills it on timeout.
    pub async fn stop(&mut self) -> Result<()> {
        drop(self.supervisor_process.stdin.take());
        if timeout(STOP_TIMEOUT, self.supervisor_process.wait())
            .await
            .is_err()
        {
            self.supervisor_process.kill().await?;
            bail!(
                "the cluster did not stop within {} s",
                STOP_TIMEOUT.as_secs()
            );
        }
        Ok(())
    }
}

/// Writes the launcher script, and returns its path. `tenfour up` passes the script a process's
/// name, followed by its command line.
fn write_launcher(
    dir: &Path,
    next_start_scripts_dir: &Path,
    options: &ClusterOptions,
) -> Result<PathBuf> {
    let path = dir.join("launcher");
    let next_start_scripts_dir = next_start_scripts_dir.display();
    let enter_netns_prefix = if options.is_isolated {
        "nsenter --net=/run/netns/$name -- "
    } else {
        ""
    };
    let first_small_disk_node =
        options.node_count + 1 - SMALL_DISK_NODE_COUNT.min(options.node_count);
    let small_disk_node_names: Vec<String> = (first_small_disk_node..=options.node_count)
        .map(|node_number| format!("node-{node_number:02}"))
        .collect();
    let mount_script = if options.is_isolated {
        let disk_dir_arg = format!("'{}'/cluster/$name/target", dir.display());
        format!(
            "case $name in {})\n    mkdir -p {disk_dir_arg}\n    mountpoint -q {disk_dir_arg} || \
             mount -t tmpfs -o size={SMALL_DISK_BYTES} none {disk_dir_arg} ;;\nesac\n",
            small_disk_node_names.join("|")
        )
    } else {
        String::new()
    };
    let script = format!(
        "#!/bin/sh\nname=$1\nshift\nwhile [ -f '{next_start_scripts_dir}'/$name.hold ]; do sleep 0.2; \
         done\nif [ -f '{next_start_scripts_dir}'/$name ]; then\n    . '{next_start_scripts_dir}'/$name\n    rm \
         '{next_start_scripts_dir}'/$name\nfi\n{mount_script}exec {enter_netns_prefix}\"$@\"\n"
    );
    std::fs::write(&path, script)?;
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755))?;
    Ok(path)
}

/// Parses the endpoints that `tenfour up` prints once it is serving. Returns `None` if the process
/// exits first.
async fn read_endpoints(stdout: &mut BufReader<ChildStdout>) -> Option<Vec<String>> {
    let mut endpoints = Vec::new();
    let mut lines = stdout.lines();
    while let Ok(Some(line)) = lines.next_line().await {
        if line.starts_with("  S3 ") || line.starts_with("  over RDMA ") {
            endpoints.extend(
                line.split_whitespace()
                    .filter(|word| word.contains(':'))
                    .map(str::to_owned),
            );
        }
        if line.starts_with("  data ") {
            return Some(endpoints);
        }
    }
    None
}

/// Returns the first of `count` consecutive free ports.
fn find_free_port_range(count: u16) -> Result<u16> {
    let is_port_range_free = |first_port: &u16| {
        (0..count).all(|offset| TcpListener::bind(("127.0.0.1", first_port + offset)).is_ok())
    };
    let mut candidate_first_ports = (0..1000).map(|_| rand::random_range(10_000..19_000u16));
    candidate_first_ports
        .find(is_port_range_free)
        .context("failed to find enough consecutive free ports for the gateways")
}

/// Returns the configuration of a gateway inside the harness. It has the master keys of the gateway
/// at `gateway_config_path`, and is assigned no background work.
pub fn harness_gateway_config(
    section: &ClusterSection,
    gateway_config_path: &Path,
) -> Result<GatewayConfig> {
    let mut config = default_gateway_config(section, "tcp".parse()?)?;
    config.keys = read_gateway_key_settings(gateway_config_path)?.load_keys_config()?;
    config.name.push_str(COMMAND_GATEWAY_SUFFIX);
    Ok(config)
}

/// Creates a bucket as the root user.
pub async fn create_bucket(http_endpoint: &str, bucket: &str) -> Result<()> {
    let (access_key, secret_key) = ROOT_CREDENTIALS;
    let client = S3::new(http_endpoint, "us-east-1", bucket, access_key, secret_key)?;
    client.create_bucket().await?;
    Ok(())
}
