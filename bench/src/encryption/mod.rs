//! `tenfour bench encryption`: measures the CPU time that SSE-S3 adds to a PUT and a GET, and
//! compares it with `openssl speed` for the same number of bytes.
//!
//! The benchmark uses two buckets that differ only in their default encryption. Each round measures
//! both buckets and OpenSSL in turn, so that background load affects all three alike. Differences
//! and ratios are computed within each round, and the report shows their medians.

mod cipher;
mod report;

use super::gateway::{BenchGateway, GatewayArguments};
use super::load::{self, LoadMeasurement, ObjectSet, Operation};
use super::processes::MeasuredProcesses;
use super::transport::{Transport, Worker};
use crate::output::write_json;
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use cipher::CipherThroughput;
use indicatif::ProgressBar;
use std::path::PathBuf;
use std::time::Duration;
use tenfour_client::S3;
use tenfour_report::units::ByteSize;
use tenfour_types::WireEncryption;

/// Duration of each run against a bucket. Must be well above 10 ms, the resolution of the kernel's
/// CPU time accounting.
const RUN_DURATION: Duration = Duration::from_secs(1);
/// Maximum total size of the objects that the benchmark stores in each bucket.
const STORED_BYTES_MAX: ByteSize = ByteSize::from_mib(1024);
const SSE_HEADER: &str = "x-amz-server-side-encryption";
const DEFAULT_ENCRYPTION_XML: &str = "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>\
    <SSEAlgorithm>AES256</SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>";

/// Options of `tenfour bench encryption`.
#[derive(clap::Args, Clone, Debug)]
pub struct EncryptionArguments {
    #[command(flatten)]
    gateway: GatewayArguments,
    /// Object size. Unencrypted objects are stored in --bucket. Encrypted objects are stored in a
    /// second bucket, whose name has the suffix `-sse` and whose default encryption is SSE-S3.
    #[arg(long, value_name = "SIZE", default_value = "64MiB")]
    size: ByteSize,
    /// Requests in flight.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    concurrency: u16,
    /// Number of rounds. For each bucket and transport, a round runs PUTs for one second and GETs
    /// for one second.
    #[arg(long, value_name = "COUNT", default_value_t = 11, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Also write the results to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The objects and workers that generate load on one bucket over one transport.
struct BucketLoad {
    objects: ObjectSet,
    workers: Vec<Worker>,
}

/// Results of one operation over one transport. Each round has a pair of measurements, ordered as
/// `[unencrypted, encrypted]`.
struct OperationResults {
    operation: Operation,
    transport_name: String,
    measurements_by_round: Vec<[LoadMeasurement; 2]>,
}

pub async fn run(arguments: EncryptionArguments) -> Result<()> {
    let min_size = ByteSize(1);
    let max_size = ByteSize::from_mib(1024);
    if !(min_size..=max_size).contains(&arguments.size) {
        bail!(
            "invalid --size {}: must be between {min_size} and {max_size}",
            arguments.size
        );
    }
    let plain_gateway = BenchGateway::select(&arguments.gateway)?;
    if plain_gateway.server_processes.is_empty() {
        bail!(
            "no processes to measure: pass --data DIR for a cluster on this machine, or the \
             gateway's process id with --pids"
        );
    }
    check_bucket_is_unencrypted(&plain_gateway.create_bucket_and_client().await?).await?;
    let encrypted_gateway =
        plain_gateway.with_bucket(format!("{}-sse", plain_gateway.bucket_name()));
    enable_default_encryption(&encrypted_gateway.create_bucket_and_client().await?).await?;
    let mut results_by_transport = Vec::new();
    let mut loads_by_transport = Vec::new();
    let plain_transports = connect_transports(&plain_gateway, &arguments).await?;
    for transport_pair in plain_transports
        .into_iter()
        .zip(connect_transports(&encrypted_gateway, &arguments).await?)
    {
        let empty_results = |operation| OperationResults {
            operation,
            transport_name: transport_pair.0.name.clone(),
            measurements_by_round: Vec::new(),
        };
        results_by_transport.push([Operation::Put, Operation::Get].map(empty_results));
        loads_by_transport.push([
            BucketLoad::create_and_warm_up(&transport_pair.0, &arguments).await?,
            BucketLoad::create_and_warm_up(&transport_pair.1, &arguments).await?,
        ]);
    }
    let progress_bar = ProgressBar::new(arguments.rounds.into());
    let mut cipher_throughputs = Vec::new();
    for round_index in progress_bar.wrap_iter(0..arguments.rounds) {
        for (transport_results, bucket_loads) in
            results_by_transport.iter_mut().zip(&mut loads_by_transport)
        {
            for operation_results in transport_results {
                operation_results.measurements_by_round.push(
                    run_both_loads(
                        bucket_loads,
                        operation_results.operation,
                        round_index,
                        &plain_gateway.server_processes,
                    )
                    .await?,
                );
            }
        }
        cipher_throughputs.push(tokio::task::spawn_blocking(CipherThroughput::measure).await??);
    }
    progress_bar.finish_and_clear();
    let report = report::EncryptionReport::new(
        results_by_transport.as_flattened(),
        &cipher_throughputs,
        arguments.size,
    );
    report.print();
    if let Some(path) = &arguments.json {
        write_json(path, &report)?;
    }
    Ok(())
}

async fn enable_default_encryption(bucket_client: &S3) -> Result<()> {
    let configuration_xml = Bytes::from_static(DEFAULT_ENCRYPTION_XML.as_bytes());
    let result = bucket_client
        .ask("PUT", None, &[("encryption", "")], &[], configuration_xml)
        .await;
    result.map(drop).with_context(|| {
        format!(
            "failed to enable default encryption on bucket {}",
            bucket_client.bucket()
        )
    })
}

async fn check_bucket_is_unencrypted(plain_bucket_client: &S3) -> Result<()> {
    let response = plain_bucket_client
        .ask(
            "PUT",
            Some("bench/encryption/probe"),
            &[],
            &[],
            Bytes::new(),
        )
        .await?;
    if response.header(SSE_HEADER).is_some() {
        bail!(
            "the benchmark needs an unencrypted bucket as its baseline, but new objects in bucket {} \
             are encrypted, by the bucket's default encryption or the gateway's `encrypt` option",
            plain_bucket_client.bucket()
        );
    }
    Ok(())
}

/// Connects over HTTP and over each requested RDMA transport.
async fn connect_transports(
    gateway: &BenchGateway,
    arguments: &EncryptionArguments,
) -> Result<Vec<Transport>> {
    let mut transports = vec![Transport::http(gateway.create_bucket_and_client().await?)];
    let buffer_count_and_size = (arguments.concurrency.into(), arguments.size.as_usize());
    for endpoint in gateway
        .rdma_endpoints
        .iter()
        .filter(|_| arguments.gateway.requests_rdma())
    {
        let transport = Transport::connect_native(
            gateway,
            endpoint,
            buffer_count_and_size,
            WireEncryption::Auto,
        )
        .await;
        transports.push(transport.with_context(|| format!("failed to connect to {endpoint}"))?);
    }
    Ok(transports)
}

/// Runs the unencrypted load and the encrypted load, and returns their measurements in that order.
/// The order in which the two loads run alternates from one round to the next.
async fn run_both_loads(
    [plain_load, encrypted_load]: &mut [BucketLoad; 2],
    operation: Operation,
    round_index: u32,
    processes: &MeasuredProcesses,
) -> Result<[LoadMeasurement; 2]> {
    if round_index.is_multiple_of(2) {
        return Ok([
            plain_load.run(operation, processes).await?,
            encrypted_load.run(operation, processes).await?,
        ]);
    }
    let encrypted_measurement = encrypted_load.run(operation, processes).await?;
    Ok([
        plain_load.run(operation, processes).await?,
        encrypted_measurement,
    ])
}

impl BucketLoad {
    /// Creates the load and runs PUTs once without timing them. Those PUTs set up connections and
    /// memory, and store the objects that the GETs will read.
    async fn create_and_warm_up(
        transport: &Transport,
        arguments: &EncryptionArguments,
    ) -> Result<Self> {
        let objects = ObjectSet::new(
            format!("bench/encryption/{}", arguments.size),
            arguments.size,
        );
        let objects = objects.limited_to(STORED_BYTES_MAX);
        let mut bucket_load = Self {
            objects,
            workers: transport.create_workers(arguments.concurrency.into()),
        };
        bucket_load
            .run(Operation::Put, &MeasuredProcesses::default())
            .await?;
        Ok(bucket_load)
    }

    async fn run(
        &mut self,
        operation: Operation,
        processes: &MeasuredProcesses,
    ) -> Result<LoadMeasurement> {
        let workers = std::mem::take(&mut self.workers);
        let length = load::RunLength::Time(RUN_DURATION);
        let (measurement, workers) =
            load::run(operation, &self.objects, workers, length, processes).await?;
        self.workers = workers;
        match &measurement.first_failure {
            Some(failure) => bail!(
                "{} requests failed; first error: {failure}",
                measurement.failure_count
            ),
            None => Ok(measurement),
        }
    }
}
