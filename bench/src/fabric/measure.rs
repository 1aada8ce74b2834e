//! The measuring process of `tenfour bench fabric`. It starts a second process (the peer), and
//! times RDMA operations against it.

use super::cores::AffinityGuard;
use super::peer::{
    ENCODED_REMOTE_BYTES, GRANT_TTL, KEY_ENV_VAR, decode_remote, encode_remote, lease_region_buffer,
};
use super::step::{OperationDriver, OperationKind};
use super::{Encryption, PollMode, RunConfig, listen_endpoint, open_domain};
use crate::processes::cpu_seconds;
use anyhow::{Context, Result, bail};
use hdrhistogram::Histogram;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tenfour_rdma::{
    ClusterKey, Connection, Domain, Endpoint, Frozen, Grant, Provider, Received, Remote, Unsealed,
};
use tenfour_report::units::ByteSize;
use tenfour_types::{Scaled, WireEncryption};
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// How long to wait for the peer process to connect, and later to exit.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of untimed operations before each measurement.
const WARM_UP_OPERATIONS: usize = 200;
/// Number of operations to post between two reads of the clock, when measuring throughput.
const OPERATIONS_PER_CLOCK_CHECK: usize = 32;

/// The result of measuring one operation at one size: one row of the results table.
pub(super) struct Measurement {
    pub(super) provider: Provider,
    pub(super) encryption: Encryption,
    pub(super) poll_mode: PollMode,
    pub(super) operation_kind: OperationKind,
    pub(super) size: ByteSize,
    pub(super) latency_ns: Histogram<u64>,
    cpu_seconds: f64,
    /// Throughput with many operations in flight. `None` if only latency is measured for this kind
    /// of operation.
    pub(super) operations_per_second: Option<f64>,
}

impl Measurement {
    pub(super) fn quantile_us(&self, quantile: f64) -> f64 {
        self.latency_ns.value_at_quantile(quantile) as f64 / 1e3
    }

    pub(super) fn cpu_us_per_operation(&self) -> f64 {
        self.cpu_seconds * 1e6
            / (self.latency_ns.len() * self.operation_kind.operations_per_sample()).max(1) as f64
    }
}

/// Measures every kind of operation at every size, for one transport and one polling mode.
pub(super) async fn measure_all(config: RunConfig) -> Result<Vec<Measurement>> {
    let mut session = BenchSession::start(config).await?;
    let mut measurements = Vec::new();
    for size in &session.config.sizes {
        for kind in OperationKind::ALL
            .into_iter()
            .filter(|kind| kind.supports_size(*size))
        {
            measurements.push(
                session.measure(kind, *size).await.with_context(|| {
                    format!("failed to measure {} with size {size}", kind.name())
                })?,
            );
        }
    }
    session.connection.close().await;
    timeout(PEER_TIMEOUT.scaled(), session.peer_process.wait())
        .await
        .context("timed out waiting for the benchmark's peer process to exit")??;
    Ok(measurements)
}

struct BenchSession {
    config: RunConfig,
    domain: Domain,
    connection: Connection,
    peer_process: Child,
    source_buffer: Frozen,
    /// The peer's memory regions that this process may access: `(writable, readable)`.
    peer_regions: (Remote, Remote),
    /// The grant that lets the peer write to this process's buffer. Dropping it revokes that
    /// access.
    _write_grant: Grant<Unsealed>,
    _socket_dir: tempfile::TempDir,
    _affinity_guard: Option<AffinityGuard>,
}

impl BenchSession {
    async fn start(config: RunConfig) -> Result<Self> {
        let socket_dir = tempfile::tempdir()?;
        let affinity_guard = if config.poll_mode == PollMode::Event {
            None
        } else {
            AffinityGuard::pin_current_thread()?
        };
        let auth_key_bytes: [u8; 32] = rand::random();
        let uses_legacy_records = config.encryption == Encryption::Legacy;
        tenfour_rdma::handshake::use_legacy_records(uses_legacy_records);
        let wire_encryption = match config.encryption {
            Encryption::None => WireEncryption::Never,
            Encryption::Tls | Encryption::Legacy => WireEncryption::Always,
        };
        let domain = open_domain(
            config.provider,
            config.poll_mode.spin_duration(),
            ClusterKey::from_bytes(auth_key_bytes),
            wire_encryption,
        )?;
        let mut listener = domain
            .listen(&listen_endpoint(&config, socket_dir.path()))
            .await?;
        let peer_process = spawn_peer(
            &listener.local_endpoint(),
            config.poll_mode,
            uses_legacy_records,
            affinity_guard.as_ref(),
            &hex::encode(auth_key_bytes),
        )?;
        let accept_result = timeout(PEER_TIMEOUT.scaled(), listener.accept()).await;
        let connection = accept_result
            .context("timed out waiting for the benchmark's peer process to connect")??
            .accept(Vec::new())
            .await?;
        let local_buffer = lease_region_buffer(&domain).await?;
        let buffer_len = local_buffer.len();
        let write_grant = connection.grant_write(local_buffer, 0..buffer_len, GRANT_TTL)?;
        connection
            .send(encode_remote(write_grant.remote()).into())
            .await?;
        let Received::Message(setup_message) = connection.recv().await? else {
            bail!("the first message from the benchmark's peer process is not a setup message")
        };
        let encoded_regions = setup_message.split_at_checked(ENCODED_REMOTE_BYTES);
        let peer_regions = encoded_regions.and_then(|(writable, readable)| {
            Some((decode_remote(writable)?, decode_remote(readable)?))
        });
        let peer_regions =
            peer_regions.context("malformed setup message from the benchmark's peer process")?;
        let source_buffer = lease_region_buffer(&domain).await?.freeze();
        Ok(Self {
            config,
            domain,
            connection,
            peer_process,
            source_buffer,
            peer_regions,
            _write_grant: write_grant,
            _socket_dir: socket_dir,
            _affinity_guard: affinity_guard,
        })
    }

    async fn measure(&self, operation_kind: OperationKind, size: ByteSize) -> Result<Measurement> {
        let RunConfig {
            provider,
            encryption,
            poll_mode,
            measurement_duration,
            ..
        } = self.config;
        let mut driver = OperationDriver::new(
            operation_kind,
            size,
            &self.config,
            &self.domain,
            &self.connection,
            &self.source_buffer,
            self.peer_regions,
        )
        .await?;
        for _ in 0..WARM_UP_OPERATIONS {
            driver.run_one().await?;
        }
        let mut latency_ns = Histogram::new(3)?;
        let initial_cpu_seconds = self.combined_cpu_seconds()?;
        let start_time = Instant::now();
        while start_time.elapsed() < measurement_duration {
            let operation_start = Instant::now();
            driver.run_one().await?;
            latency_ns.record(
                operation_start.elapsed().as_nanos() as u64
                    / operation_kind.operations_per_sample(),
            )?;
        }
        let cpu_seconds = self.combined_cpu_seconds()? - initial_cpu_seconds;
        let operations_per_second = if operation_kind.measures_throughput() {
            Some(measure_throughput(measurement_duration, &mut driver).await?)
        } else {
            None
        };
        driver.drain().await?;
        Ok(Measurement {
            provider,
            encryption,
            poll_mode,
            operation_kind,
            size,
            latency_ns,
            cpu_seconds,
            operations_per_second,
        })
    }

    /// Returns the combined CPU time of both processes.
    fn combined_cpu_seconds(&self) -> Result<f64> {
        let peer_pid = self
            .peer_process
            .id()
            .context("the benchmark's peer process exited before the measurement finished")?;
        Ok(cpu_seconds(std::process::id())? + cpu_seconds(peer_pid)?)
    }
}

/// Measures operations per second, with the driver's full queue depth in flight.
async fn measure_throughput(duration: Duration, driver: &mut OperationDriver) -> Result<f64> {
    let start_time = Instant::now();
    let mut operation_count = 0;
    while start_time.elapsed() < duration {
        for _ in 0..OPERATIONS_PER_CLOCK_CHECK {
            driver.post_next().await?;
        }
        operation_count += OPERATIONS_PER_CLOCK_CHECK;
    }
    Ok(operation_count as f64 / start_time.elapsed().as_secs_f64())
}

fn spawn_peer(
    endpoint: &Endpoint,
    poll_mode: PollMode,
    uses_legacy_records: bool,
    affinity_guard: Option<&AffinityGuard>,
    key_hex: &str,
) -> Result<Child> {
    let spin_us = poll_mode.spin_duration().as_micros().to_string();
    let cpu_argument =
        affinity_guard.map(|affinity_guard| format!("--cpu={}", affinity_guard.peer_core_id));
    Command::new(std::env::current_exe()?)
        .args([
            "bench",
            "fabric-peer",
            "--at",
            &endpoint.to_string(),
            "--spin-us",
            &spin_us,
        ])
        .args(cpu_argument)
        .args(uses_legacy_records.then_some("--legacy-records"))
        .env(KEY_ENV_VAR, key_hex)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .context("failed to start the benchmark's peer process")
}
